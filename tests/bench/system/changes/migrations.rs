//! Counts the rows that are copied and the WAL that is written when one table is migrated.
//!
//! These are the parts `instant` and `rewrite` of `changes`. A migration is *free* if untorn
//! follows it without copying rows, and with little WAL at the replica.

use super::figure::{Figure, Limit, Printer};
use super::site::{self, Node, Site};
use super::{ChangesArgs, Part};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

/// The table has no TOAST table until its column becomes `text`, so a rewrite leaves few traces.
const SCHEMA: &str = "
    CREATE SCHEMA shop; CREATE SCHEMA archive;
    CREATE TYPE state AS ENUM ('open', 'closed');
    CREATE FUNCTION bucket(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1 / 100';
    CREATE TABLE shop.items (id int PRIMARY KEY, n int, state state, body varchar(100));
    CREATE INDEX ON shop.items (bucket(id))";
const FIRST_NAME: &str = "shop.items";
const WAL_BYTES_MAX: f64 = 1e6;

enum Action {
    Sql(&'static str),
    Repack,
}

/// The setups in which a change must copy nothing.
enum FreeWith {
    Any,
    Triggers,
    TriggersAndOneSource,
}

struct Change {
    name: &'static str,
    action: Action,
    /// The table's name afterward.
    table: &'static str,
    free_with: FreeWith,
}

/// The changes that leave the rows as they are. They run in this order, and each uses the names
/// that the earlier ones have given.
const INSTANT: [Change; 13] = [
    Change {
        name: "VACUUM FULL",
        action: Action::Sql("VACUUM FULL shop.items"),
        table: FIRST_NAME,
        free_with: FreeWith::Triggers,
    },
    Change {
        name: "CLUSTER",
        action: Action::Sql("CLUSTER shop.items USING items_pkey"),
        table: FIRST_NAME,
        free_with: FreeWith::Triggers,
    },
    Change {
        name: "pg_repack",
        action: Action::Repack,
        table: FIRST_NAME,
        free_with: FreeWith::Triggers,
    },
    Change {
        name: "constant default",
        action: Action::Sql("ALTER TABLE shop.items ADD archived boolean NOT NULL DEFAULT false"),
        table: FIRST_NAME,
        free_with: FreeWith::Any,
    },
    Change {
        name: "varchar to text",
        action: Action::Sql("ALTER TABLE shop.items ALTER body TYPE text"),
        table: FIRST_NAME,
        free_with: FreeWith::Triggers,
    },
    Change {
        name: "replaced function",
        action: Action::Sql(
            "CREATE OR REPLACE FUNCTION bucket(int) RETURNS int IMMUTABLE LANGUAGE sql
             AS 'SELECT $1 / 100 /* rounded down */'",
        ),
        table: FIRST_NAME,
        free_with: FreeWith::Triggers,
    },
    Change {
        name: "renamed column",
        action: Action::Sql("ALTER TABLE shop.items RENAME body TO remark"),
        table: FIRST_NAME,
        free_with: FreeWith::Any,
    },
    Change {
        name: "reused column names",
        action: Action::Sql(
            "ALTER TABLE shop.items RENAME remark TO old; ALTER TABLE shop.items ADD remark text;
             ALTER TABLE shop.items DROP archived, ADD archived boolean DEFAULT true",
        ),
        table: FIRST_NAME,
        free_with: FreeWith::TriggersAndOneSource,
    },
    Change {
        name: "renamed table",
        action: Action::Sql("ALTER TABLE shop.items RENAME TO products"),
        table: "shop.products",
        free_with: FreeWith::Any,
    },
    Change {
        name: "renamed schema",
        action: Action::Sql("ALTER SCHEMA shop RENAME TO store"),
        table: "store.products",
        free_with: FreeWith::Any,
    },
    Change {
        name: "SET SCHEMA",
        action: Action::Sql("ALTER TABLE store.products SET SCHEMA archive"),
        table: "archive.products",
        free_with: FreeWith::Triggers,
    },
    Change {
        name: "renamed enum label",
        action: Action::Sql("ALTER TYPE state RENAME VALUE 'open' TO 'pending'"),
        table: "archive.products",
        free_with: FreeWith::TriggersAndOneSource,
    },
    Change {
        name: "renamed type",
        action: Action::Sql("ALTER TYPE state RENAME TO status"),
        table: "archive.products",
        free_with: FreeWith::Triggers,
    },
];

/// The changes for which each row may be copied once, as clauses of `ALTER TABLE`.
const COPIED_ONCE: [(&str, &str); 3] = [
    ("rewrite", "ADD token uuid DEFAULT gen_random_uuid()"),
    ("DEFAULT now()", "ADD created timestamptz DEFAULT now()"),
    ("new primary key", "DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (id, token)"),
];

/// What a migration has cost. WAL is in bytes.
struct Cost {
    copied_rows: f64,
    replica_wal: f64,
    source_wal: f64,
}

pub(super) async fn run(
    args: &ChangesArgs,
    servers: u32,
    printer: &mut Printer<'_, impl Write + Send>,
) -> io::Result<()> {
    let repack = Some(args.pg_bin.join("pg_repack")).filter(|program| program.exists());
    let extension = if repack.is_some() { "CREATE EXTENSION pg_repack;" } else { "" };
    let setup = |index| {
        format!(
            "{extension} {SCHEMA};
             INSERT INTO {FIRST_NAME} SELECT n, 0, 'open', repeat(md5(n::text), 3)
             FROM generate_series({index}, {} - 1, {servers}) n",
            args.rows
        )
    };
    let site = Site::start(args, servers, setup).await?;
    let has_triggers = !args.no_event_triggers;
    let once = has_triggers.then_some(Limit::AtMost(args.rows.into()));
    let mut table = FIRST_NAME;
    if args.has(Part::Instant) {
        for change in &INSTANT {
            let name = change.name;
            table = change.table;
            let cost = match (&change.action, &repack) {
                (Action::Sql(statement), _) => roll_statement(&site, table, statement).await,
                (Action::Repack, Some(program)) => {
                    roll(&site, table, async |source| run_repack(program, source).await).await
                }
                (Action::Repack, None) => continue,
            };
            let cost = cost.map_err(|error| io::Error::other(format!("{name}: {error}")))?;

            let must_be_free = match change.free_with {
                FreeWith::Any => true,
                FreeWith::Triggers => has_triggers,
                FreeWith::TriggersAndOneSource => has_triggers && servers == 1,
            };
            let rows_limit = if must_be_free { Some(Limit::AtMost(0.0)) } else { once };
            let wal_limit = must_be_free.then_some(Limit::Below(WAL_BYTES_MAX));
            cost.print(name, rows_limit, wal_limit, printer)?;
        }
    }

    if args.has(Part::Rewrite) {
        for (name, clauses) in COPIED_ONCE {
            let cost =
                roll_statement(&site, table, &format!("ALTER TABLE {table} {clauses}")).await?;
            cost.print(name, once, None, printer)?;
        }

        // Widening an integer also rewrites the table, but needs no copy (rule "exact casts").
        let statement = format!("ALTER TABLE {table} ALTER n TYPE bigint");
        let cost = roll_statement(&site, table, &statement).await?;
        let rows_limit = has_triggers.then_some(Limit::AtMost(0.0));
        cost.print("wider integer", rows_limit, None, printer)?;
    }
    Ok(())
}

async fn run_repack(program: &Path, source: &Node) -> io::Result<()> {
    let mut command = Command::new(program);
    let port = source.server.port.to_string();
    command.args(["-h", "127.0.0.1", "-U", "postgres", "-p", &port]);
    command.env("PGPASSWORD", untorn_tools::bench::server::password());
    command.args(["--table", FIRST_NAME, "postgres"]);
    site::run(command).await
}

/// Like [`roll`], for a migration that is one statement.
async fn roll_statement(site: &Site, table: &str, statement: &str) -> io::Result<Cost> {
    roll(site, table, async |source| source.sql.run(statement).await.map(drop)).await
}

/// Migrates one source after the other, and waits for the replica after each.
async fn roll(
    site: &Site,
    table: &str,
    migrate: impl AsyncFn(&Node) -> io::Result<()>,
) -> io::Result<Cost> {
    let before = Cost::so_far(site).await?;
    for (index, source) in site.sources.iter().enumerate() {
        migrate(source).await?;
        // A stream describes a table only before a change to its rows.
        source.sql.run(&format!("UPDATE {table} SET n = n + 1 WHERE id = {index}")).await?;
        site.until_followed().await?;
    }
    let after = Cost::so_far(site).await?;
    site.verify(table).await?;
    Ok(Cost {
        copied_rows: after.copied_rows - before.copied_rows,
        replica_wal: after.replica_wal - before.replica_wal,
        source_wal: after.source_wal - before.source_wal,
    })
}

impl Cost {
    async fn so_far(site: &Site) -> io::Result<Self> {
        Ok(Self {
            copied_rows: site.copied_rows().await?,
            replica_wal: site.replica.wal_bytes().await?,
            source_wal: site.at_sources(Node::wal_bytes).await?,
        })
    }

    fn print(
        &self,
        name: &str,
        rows_limit: Option<Limit>,
        wal_limit: Option<Limit>,
        printer: &mut Printer<'_, impl Write>,
    ) -> io::Result<()> {
        printer.print(&Figure {
            name,
            value: self.copied_rows,
            unit: "rows copied",
            baseline: None,
            required: rows_limit,
        })?;
        printer.print(&Figure {
            name,
            value: self.replica_wal,
            unit: "bytes of WAL at the replica",
            baseline: Some(("at the sources", self.source_wal)),
            required: wal_limit,
        })
    }
}
