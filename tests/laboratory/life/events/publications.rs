//! Changes of what is published, and of what untorn may read and write.

use super::super::schedule::Action::{AtReplica, Migrate};
use super::super::schedule::{Event, On};
use super::{Draw, Kind, event, write};

pub const KINDS: &[Kind] = &[
    ("unpublish", unpublish),
    ("set-schema", set_schema),
    ("rename", rename),
    ("insert-only", insert_only),
    ("revoke", revoke),
    ("row-security", row_security),
    ("revoke-at-replica", revoke_at_replica),
];

/// A listed table cannot become unlogged, and only a listed one can be dropped from the publication.
fn unpublish(draw: &mut Draw) -> Event {
    let table = draw.table();
    if !draw.lists_tables() {
        let set = |persistence| format!("ALTER TABLE {table} SET {persistence}");
        return draw.away_and_back(table, set("UNLOGGED"), table, set("LOGGED"));
    }
    let alter = |verb| format!("ALTER PUBLICATION untorn {verb} TABLE {table}");
    let mut event = draw.away_and_back(table, alter("DROP"), table, alter("ADD"));
    if draw.coin() {
        // The way back is forgotten.
        event.later.clear();
    }
    event
}

fn set_schema(draw: &mut Draw) -> Event {
    let table = draw.table();
    let moved = format!("attic.{table}");
    let (away, back) =
        (format!("ALTER TABLE {table} SET SCHEMA attic"), format!("ALTER TABLE {moved} SET SCHEMA public"));
    draw.away_and_back(table, away, &moved, back)
}

fn rename(draw: &mut Draw) -> Event {
    let (table, other) = (draw.table(), draw.name("renamed"));
    let rename = |from: &str, to: &str| format!("ALTER TABLE {from} RENAME TO {to}");
    draw.away_and_back(table, rename(table, &other), &other, rename(&other, table))
}

fn insert_only(draw: &mut Draw) -> Event {
    let table = draw.table();
    let publish = |what| format!("ALTER PUBLICATION untorn SET (publish = '{what}')");
    draw.away_and_back("publish", publish("insert"), table, publish("insert, update, delete, truncate"))
}

fn revoke(draw: &mut Draw) -> Event {
    let table = draw.table();
    unreadable(draw, table, format!("REVOKE SELECT ON {table} FROM replicator"))
}

fn row_security(draw: &mut Draw) -> Event {
    let table = draw.table();
    unreadable(draw, table, format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"))
}

/// Only a copy reads the table, so a migration that needs one follows.
fn unreadable(draw: &mut Draw, table: &str, sql: String) -> Event {
    let migration = format!("ALTER TABLE {table} ADD {} int DEFAULT 1", draw.name("extra"));
    event(table, [Migrate(draw.one_or_all(), sql), Migrate(On::All, migration), write(On::All, table)], [])
}

fn revoke_at_replica(draw: &mut Draw) -> Event {
    let (table, right) = (draw.table(), draw.pick(&["INSERT", "UPDATE", "DELETE", "ALL"]));
    event(table, [AtReplica(format!("REVOKE {right} ON {table} FROM untorn")), write(On::All, table)], [])
}
