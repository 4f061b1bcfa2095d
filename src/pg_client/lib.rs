//! Connections to PostgreSQL servers.
//!
//! **Owns** libpq-compatible connection [`parameters`], authentication and TLS, and a session that
//! drives its own I/O ([`Sql`]). The sources, the replica and the transaction log share this crate,
//! and each of them interprets a [`Failure`] in its own way.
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
pub mod failover;
pub mod hosts;
pub mod limits;
pub mod lock_guard;
pub mod login;
mod open_sql;
pub mod parameters;
mod password;
pub mod pool;
pub mod published;
pub mod raw;
mod require_auth;
pub mod row_security;
mod server_message;
mod service;
pub mod settings;
pub mod socket;
pub mod sql;
pub mod timeline;
pub mod tls;
pub mod triggers;

pub use connect::Target;
pub use error::Failure;
pub use server_message::ServerMessage;
pub use sql::Sql;

use untorn_core::record::Key;

/// What `untorn check --connect` found on a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// Whether this is an error that must be fixed before anything works. Otherwise it is only a
    /// warning.
    pub is_error: bool,
    /// One line that names the server and describes the problem.
    pub text: String,
    /// Ready-to-run SQL that fixes the problem, one statement per line. Empty if SQL cannot fix it.
    pub sql: String,
}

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
    let escaped =
        |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    std::str::from_utf8(bytes).map_or_else(|_| format!("E'{}'", escaped(bytes)), literal)
}

/// Builds a condition that matches the rows with these keys. `columns` must be quoted already. The
/// values are untyped literals, so they take on the column types.
#[must_use]
pub fn key_condition(columns: &[String], keys: &[Key]) -> String {
    let row = |key: &Key| {
        let texts = key.columns()?;
        let values: Vec<String> = texts.iter().map(|text| bytes_literal(text)).collect();
        (values.len() == columns.len()).then(|| format!("({})", values.join(", ")))
    };
    let rows: Vec<String> = keys.iter().filter_map(row).collect();
    match (columns.is_empty(), rows.is_empty()) {
        (_, true) => "false".to_owned(),
        (true, _) => "true".to_owned(),
        _ => format!("({}) IN ({})", columns.join(", "), rows.join(", ")),
    }
}
