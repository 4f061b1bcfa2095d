//! The statements that let a table accept rows which it has rejected, or which it could alter.
//!
//! The replica finds out what is in the way. If its schema follows, it passes the statements to a
//! migration as [`crate::Stage::Remedy`], which refuses to drop the replica's own objects.
//! Otherwise the status shows them to an administrator. Names are quoted unless noted.

use crate::ledger::PROVISIONAL_PREFIX;
use crate::outline::{Outline, Runner};
use std::collections::BTreeSet;
use tokio_postgres::Row;
use untorn_pg_client::{Failure, Sql, literal, quote};

/// A constraint or a unique index.
pub struct Constraint {
    /// The unquoted columns of its index.
    pub columns: BTreeSet<String>,
    /// The statement that drops it.
    pub removal: String,
}

/// Looks up a table's constraint or unique index by its unquoted name. For an inherited one, it
/// returns the original, because only that can be dropped.
pub async fn find_constraint(
    sql: &mut Sql,
    table: &str,
    name: &str,
) -> Result<Option<Constraint>, Failure> {
    let rows = sql.query(include_str!("drop_constraint.sql"), &[&table, &name]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let columns: Vec<String> = row.try_get("columns")?;
    Ok(Some(Constraint {
        columns: columns.into_iter().collect(),
        removal: row.try_get("statement")?,
    }))
}

fn statements(rows: &[Row]) -> Result<Vec<&str>, Failure> {
    Ok(rows.iter().map(|row| row.try_get("statement")).collect::<Result<_, _>>()?)
}

/// Drops a domain's constraint, or its NOT NULL if the unquoted name is empty.
#[must_use]
pub fn drop_domain_constraint(domain: &str, name: &str) -> String {
    match name {
        "" => format!("ALTER DOMAIN {domain} DROP NOT NULL;"),
        _ => format!("ALTER DOMAIN {domain} DROP CONSTRAINT {};", quote(name)),
    }
}

/// Allows NULL in an unquoted column. A primary key with that column becomes a unique index.
pub async fn allow_null(sql: &mut Sql, table: &str, column: &str) -> Result<String, Failure> {
    let demotion =
        sql.query(include_str!("demote_key.sql"), &[&table, &column, &PROVISIONAL_PREFIX]).await?;
    let mut found = Outline::new(table);
    found.add_not_null(&quote(column));
    Ok(statements(&demotion)?.concat() + &removal(table, &found))
}

/// Returns the statements that remove what an outline has.
fn removal(table: &str, found: &Outline) -> String {
    Outline::new(table).alter(found, Runner::Administrator).concat()
}

/// Makes a partition a table of its own.
#[must_use]
pub fn detach(table: &str, parent: &str) -> String {
    let mut found = Outline::new(table);
    found.add_parent(parent, "");
    removal(table, &found)
}

/// Like [`detach`], after dropping the foreign keys to the ancestors, which would prevent that.
pub async fn detach_referenced(
    sql: &mut Sql,
    table: &str,
    parent: &str,
) -> Result<String, Failure> {
    let references = sql.query(include_str!("drop_references.sql"), &[&parent]).await?;
    Ok(statements(&references)?.concat() + &detach(table, parent))
}

#[must_use]
pub fn add_default_partition(table: &str, parent: &str) -> String {
    let mut wanted = Outline::new(table);
    wanted.add_parent(parent, "DEFAULT");
    wanted.create(Runner::Administrator).concat()
}

/// Adds those of the values that their enum types lack. The two slices are parallel.
pub async fn add_labels(
    sql: &mut Sql,
    types: &[String],
    values: &[String],
) -> Result<String, Failure> {
    let rows = sql.query(include_str!("add_labels.sql"), &[&types, &values]).await?;
    Ok(statements(&rows)?.join("\n"))
}

/// Gives a column a type that stores all its values.
#[must_use]
pub fn widen(table: &str, column: &str, sql_type: &str) -> String {
    format!("ALTER TABLE {table} ALTER COLUMN {column} TYPE {sql_type};")
}

/// Returns the condition that this type would change a text's spaces or fractions. A modifier cuts
/// and rounds those without an error, even within a domain or a composite type.
#[must_use]
pub fn changes_value_sql(text: &str, sql_type: &str) -> String {
    let spaces = |text: &str| {
        format!(
            "pg_catalog.length({text}) - pg_catalog.length(pg_catalog.replace({text}, ' ', ''))"
        )
    };
    let fractions =
        |text: &str| format!(r"pg_catalog.regexp_replace({text}, '([.][0-9]+)|.', E'\\1', 'g')");
    let stored = format!("pg_catalog.concat({text}::{sql_type})");
    format!(
        "({} > {} OR {} <> {})",
        spaces(text),
        spaces(&stored),
        fractions(text),
        fractions(&stored)
    )
}

/// Changes a column from the unquoted type `from` to any other type.
#[must_use]
pub fn convert(table: &str, (column, from): (&str, &str), to: &str) -> String {
    // Every type can be cast through text. But the text of a float may have an exponent, and that
    // of `money` has a currency sign, so they are cast to exact numbers through `numeric`.
    let is_decorated = ["real", "double precision", "float4", "float8", "money"].contains(&from);
    let exact = ["smallint", "integer", "bigint", "int2", "int4", "int8", "numeric"];
    let is_exact = to.trim_matches('"').split('(').next().is_some_and(|name| exact.contains(&name));
    let via = if is_decorated && is_exact { "numeric" } else { "text" };
    format!("ALTER TABLE {table} ALTER COLUMN {column} TYPE {to} USING {column}::{via}::{to};")
}

/// Gives a column a collation under which different strings are never equal.
#[must_use]
pub fn compare_by_bytes(table: &str, column: &str, sql_type: &str) -> String {
    widen(table, column, &format!("{sql_type} COLLATE \"C\""))
}

/// How a column that is `GENERATED ALWAYS` gets its values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Generation {
    Identity,
    Stored,
    Virtual,
}

/// Makes a generated column accept the source's values.
#[must_use]
pub fn make_writable(table: &str, column: &str, sql_type: &str, generation: Generation) -> String {
    let action = match generation {
        Generation::Identity => format!("ALTER COLUMN {column} SET GENERATED BY DEFAULT"),
        Generation::Stored => format!("ALTER COLUMN {column} DROP EXPRESSION"),
        Generation::Virtual => format!("DROP COLUMN {column}, ADD COLUMN {column} {sql_type}"),
    };
    format!("ALTER TABLE {table} {action};")
}

/// Keeps a trigger from firing on replicated changes. It still fires in other sessions.
#[must_use]
pub fn skip_trigger(table: &str, trigger: &str) -> String {
    format!("ALTER TABLE {table} ENABLE TRIGGER {trigger};")
}

/// Lets a publication on the replica send the updates and deletes of a table.
#[must_use]
pub fn identify_by_all_columns(table: &str) -> String {
    format!("ALTER TABLE {table} REPLICA IDENTITY FULL;")
}

/// Moves a Citus table's rows to the coordinator.
#[must_use]
pub fn undistribute(table: &str) -> String {
    format!("SELECT undistribute_table({});", literal(table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_planner_attaches_and_detaches_partitions() {
        assert_eq!(detach("s.t", "s.p"), "ALTER TABLE s.p DETACH PARTITION s.t;");
        assert_eq!(
            add_default_partition("s.t", "s.p"),
            "CREATE TABLE s.t PARTITION OF s.p DEFAULT;"
        );
    }
}
