//! Tables that are partitioned differently on the replica than on the source.

use super::names::parts;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::TableSchema;
use untorn_pg_client::{Failure, Sql, quote};

/// Finds a partitioned table on the server with the same columns as a missing table. The stream
/// does not identify partitions, and if one is created as a standalone table, its parent lacks its
/// rows until a user attaches it.
pub(crate) async fn find_possible_parent(
    sql: &mut Sql,
    schema: &TableSchema,
) -> Result<Option<String>, Failure> {
    let (namespace, _) = parts(&schema.name);
    let mut names: Vec<&str> = schema.columns.iter().map(|column| &*column.name).collect();
    names.sort_unstable();

    let rows = sql.query(include_str!("possible_parent.sql"), &[&names, &&*namespace]).await?;
    Ok(rows.first().map(|row| row.get("quoted_name")))
}

/// Returns the hint for a missing table that may be a partition of `parent`.
pub(crate) fn partition_hint(quoted: &str, parent: &str) -> String {
    format!(
        "the partitioned table {parent} has the same columns: if the table is a partition at the \
         source, create it as one (CREATE TABLE {quoted} PARTITION OF {parent} FOR VALUES …), \
         with the same bounds"
    )
}

/// Returns the problem for a table that is partitioned by the column `by`, which is outside the
/// source's key. No unique index on the key is possible then.
pub(crate) fn partition_key_problem(schema: &TableSchema, quoted: &str, by: &str) -> Problem {
    let by = quote(by);
    let key = schema.columns.iter().filter(|column| column.key);
    let key: Vec<String> = key.map(|column| quote(&column.name)).chain([by.clone()]).collect();
    let index = quote(&format!("{}_parted", parts(&schema.name).1));
    let key = key.join(", ");
    let message = format!(
        "table {quoted} is partitioned by {by} on the replica, which is not part of the source's \
         key, so it cannot have a unique index on that key"
    );
    // The steps involve two servers and change the source's table, so they are not offered as
    // ready-to-run SQL.
    Problem::new(Kind::TableDefinition, message).with_remedy(format!(
        "partition it by its key, or give both tables a key with {by}; run here: CREATE UNIQUE \
         INDEX ON {quoted} ({key}); and at the source: ALTER TABLE {quoted} ALTER COLUMN {by} \
         SET NOT NULL; CREATE UNIQUE INDEX {index} ON {quoted} ({key}); ALTER TABLE {quoted} \
         REPLICA IDENTITY USING INDEX {index};"
    ))
}
