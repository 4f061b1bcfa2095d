//! Tables that are partitioned at the server otherwise than at the source.

use super::names::parts;
use crate::postgres::{Failure, Sql, quote};
use crate::problem::{Kind, Problem};
use crate::record::TableSchema;

/// A partitioned table of the server's with the columns of one that is missing. The source does not say what is a partition: made as a
/// table of its own, its rows are missing in the whole until somebody attaches it.
pub(crate) async fn alike(sql: &mut Sql, schema: &TableSchema) -> Result<Option<String>, Failure> {
    let alike = "SELECT pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname)
                 FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 WHERE c.relkind = 'p' AND (SELECT pg_catalog.array_agg(a.attname::text ORDER BY a.attname::text COLLATE \"C\")
                                            FROM pg_catalog.pg_attribute a
                                            WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped) = $1
                 ORDER BY n.nspname <> $2, c.oid LIMIT 1";
    let mut names: Vec<&str> = schema.columns.iter().map(|column| &*column.name).collect();
    names.sort_unstable();
    Ok(sql.query(alike, &[&names, &&*parts(&schema.name).0]).await?.first().map(|row| row.get(0)))
}

/// What is said of a missing table that may be a partition of that one.
pub(crate) fn maybe(quoted: &str, whole: &str) -> String {
    format!(
        "{whole}, which is partitioned here, has the same columns: where the table is a partition at the source, create it as one \
         (CREATE TABLE {quoted} PARTITION OF {whole} FOR VALUES …), with the bounds that it has there"
    )
}

/// What is said of a table whose partitions go by a column that is not of the source's key: no index over that can be unique.
pub(crate) fn otherwise(schema: &TableSchema, quoted: &str, by: &str) -> Problem {
    let (by, key) = (quote(by), schema.columns.iter().filter(|column| column.key));
    let key: Vec<String> = key.map(|column| quote(&column.name)).chain([by.clone()]).collect();
    let (index, key) = (quote(&format!("{}_parted", parts(&schema.name).1)), key.join(", "));
    let message = format!(
        "table {quoted} is partitioned by {by} here, which is not of the source's key, so nothing can tell its rows apart"
    );
    // Its steps are at two servers, and change the source's table: nothing to run unseen.
    Problem::new(Kind::TableDefinition, message).with_remedy(format!(
        "partition it by its key, or give both tables a key with {by}; run here: CREATE UNIQUE INDEX ON {quoted} ({key}); and at \
         the source: ALTER TABLE {quoted} ALTER COLUMN {by} SET NOT NULL; CREATE UNIQUE INDEX {index} ON {quoted} ({key}); \
         ALTER TABLE {quoted} REPLICA IDENTITY USING INDEX {index};"
    ))
}
