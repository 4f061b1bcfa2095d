//! The replica as the next one's source: a publication there may forbid what is replicated.

use crate::postgres::{Failure, Sql};
use crate::record::TableSchema;

/// What the server says of a table whose publication asks for more than its replica identity has: it has none, or a column that
/// the publication's list or filter needs is not of it.
const FORBIDDEN: [&str; 2] = ["55000", "42P10"];

/// The SQL that lets a publication of the server's allow a statement that it has forbidden.
pub(crate) async fn remedy(sql: &mut Sql, failure: &Failure, quoted: &str) -> Result<Option<String>, Failure> {
    if !FORBIDDEN.contains(&&*failure.code) || failure.origin.routine != "CheckCmdReplicaIdentity" {
        return Ok(None);
    }
    // With a column list, the whole row would ask for still more.
    let listed =
        "SELECT FROM pg_catalog.pg_publication_rel WHERE prrelid = pg_catalog.to_regclass($1) AND prattrs IS NOT NULL";
    Ok(sql.query(listed, &[&quoted]).await?.is_empty().then(|| format!("ALTER TABLE {quoted} REPLICA IDENTITY FULL;")))
}

/// Whether a publication of the server's refuses changes of a table: whether that is a fault, what it is, and the SQL against it.
/// Nothing is changed, nor does the open transaction fail.
///
/// # Errors
/// What else the server said.
pub(crate) async fn refuses(
    sql: &mut Sql,
    table: &TableSchema,
    quoted: &str,
    rows: &str,
) -> Result<Option<(bool, String, String)>, Failure> {
    // Rows without a key are only inserted and deleted.
    let has_key = table.columns.iter().any(|column| column.key);
    let column = table.columns.first().map(|column| crate::postgres::quote(&column.name)).unwrap_or_default();
    let change =
        if has_key { format!("UPDATE {rows} AS t SET {column} = t.{column}") } else { format!("DELETE FROM {rows}") };
    // The server looks at its publications when it plans to run a statement.
    let planned = sql.text(&format!("SAVEPOINT planned; EXPLAIN {change}")).await;
    sql.text("ROLLBACK TO planned").await?;
    let Err(failure) = planned else { return Ok(None) };
    if !FORBIDDEN.contains(&&*failure.code) {
        return Ok(None);
    }
    let what = if has_key { "" } else { ", if the source deletes or updates any" };
    let text = format!("a publication here refuses changes of rows of table {quoted}{what}: {}", failure.message);
    Ok(Some((has_key, text, remedy(sql, &failure, quoted).await?.unwrap_or_default())))
}
