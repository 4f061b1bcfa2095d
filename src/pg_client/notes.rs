//! Event triggers at a source, which write a **note** into each transaction that changes the schema.
//!
//! A note is a logical message that says only that. Any role can write a message, so it contains a
//! secret. That is kept in a materialized view, which no publication includes.

use crate::{Failure, Sql, quote};

/// Followed by untorn's role, it names the triggers' schema, and is the prefix of their messages.
pub const PREFIX: &str = "untorn_notes_";
/// The roles that may create event triggers.
pub const ADMINISTRATORS: &str = "SELECT r.oid FROM pg_catalog.pg_roles r WHERE rolsuper OR EXISTS (
    SELECT FROM pg_catalog.pg_roles g WHERE g.rolname = 'rds_superuser' AND pg_catalog.pg_has_role(r.oid, g.oid, 'USAGE'))";

/// The role's name must need no quotes.
#[must_use]
pub fn install_sql(role: &str) -> String {
    include_str!("notes.sql")
        .trim_end()
        .replace(":schema", &format!("{PREFIX}{role}"))
        .replace(":role", role)
}

/// Returns the quoted schema, if an administrator created it. Another could run code as this role.
async fn schema(sql: &mut Sql) -> Result<Option<String>, Failure> {
    let query = format!(
        "SELECT nspname FROM pg_catalog.pg_namespace
         WHERE nspname = '{PREFIX}' || current_user AND nspowner IN ({ADMINISTRATORS})"
    );
    Ok(sql.text(&query).await?.as_deref().map(quote))
}

pub async fn secret(sql: &mut Sql) -> Result<Option<String>, Failure> {
    let Some(schema) = schema(sql).await? else { return Ok(None) };
    sql.text(&format!("SET LOCAL lock_timeout = '100ms'; TABLE {schema}.secret")).await
}

/// Drops the triggers for the session's role, if there are any.
pub async fn uninstall(sql: &mut Sql) -> Result<(), Failure> {
    let Some(schema) = schema(sql).await? else { return Ok(()) };
    sql.text(&format!("SET TRANSACTION READ WRITE; SELECT {schema}.uninstall()")).await.map(drop)
}
