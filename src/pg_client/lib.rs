//! Connections to PostgreSQL servers.
//!
//! **Owns** libpq-compatible connection [`parameters`], authentication and TLS, and a session that
//! drives its own I/O ([`Sql`]). The sources, the replica and the transaction log share this crate,
//! and each of them interprets a [`Failure`] in its own way.
//!
//! To connect, parse a URL into a `Target`, and call `Target::sql`. The crate also finds changes in
//! a server's catalog (`catalog_changes`), describes `published` tables, and installs the sources'
//! event `triggers`.
//!
//! **Uses** `untorn-core`.

pub mod catalog_changes;
mod certificate;
mod chain;
mod citus;
pub mod column_types;
pub mod connect;
pub mod copy_text;
pub mod error;
pub mod excluded_columns;
pub mod growing_timeout;
pub mod health;
pub mod hosts;
pub mod idle;
pub mod limits;
pub mod lock_guard;
pub mod login;
mod open_sql;
pub mod parameters;
mod password;
pub mod pool;
pub mod published;
pub mod raw;
pub mod read_gate;
mod require_auth;
pub mod row_security;
mod server_message;
mod service;
pub mod settings;
mod silence;
pub mod socket;
pub mod source_settings;
pub mod sql;
pub mod timeline;
pub mod tls;
pub mod triggers;

pub use connect::Target;
pub use error::Failure;
pub use server_message::ServerMessage;
pub use sql::Sql;

use untorn_core::record::Key;

pub use citus::CitusNode;

/// Returns the version of Citus in the session's database, if the extension is installed.
pub async fn citus_version(sql: &Sql) -> Result<Option<String>, Failure> {
    sql.shared_text("SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'citus'").await
}

/// Quotes an identifier for SQL.
#[must_use]
pub fn quote(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}

/// Quotes a string literal for SQL, independently of `standard_conforming_strings`.
#[must_use]
pub fn literal(text: &str) -> String {
    let escape = if text.contains('\\') { "E" } else { "" };
    format!("{escape}'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Quotes bytes as a string literal. If they are not UTF-8, only a `SQL_ASCII` database accepts the
/// literal.
#[must_use]
pub fn bytes_literal(bytes: &[u8]) -> String {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return literal(text);
    }
    let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    format!("E'{escaped}'")
}

/// Builds a condition that matches the rows with these keys. `columns` must be quoted already. The
/// values are untyped literals, so they take on the column types.
#[must_use]
pub fn key_condition(columns: &[String], keys: &[Key]) -> String {
    let mut rows = Vec::new();
    for key in keys {
        let Some(texts) = key.columns() else { continue };
        let values: Vec<String> = texts.iter().map(|text| bytes_literal(text)).collect();
        if values.len() == columns.len() {
            rows.push(format!("({})", values.join(", ")));
        }
    }

    // SQL allows an empty list on neither side of IN.
    if rows.is_empty() {
        "false".to_owned()
    } else if columns.is_empty() {
        "true".to_owned()
    } else {
        format!("({}) IN ({})", columns.join(", "), rows.join(", "))
    }
}

/// Quotes the name that a table has in the transaction log, and qualifies it with its schema.
#[must_use]
pub fn quote_table(name: &str) -> String {
    let (schema, table) =
        untorn_core::record::split_table_name(name).unwrap_or_else(|| ("public".into(), name));
    format!("{}.{}", quote(&schema), quote(table))
}
