//! Connections to PostgreSQL servers.
//!
//! **Owns** libpq-compatible connection [`parameters`], authentication and TLS, and a session that
//! drives its own I/O ([`Sql`]). The sources, the replica and the transaction log share this crate,
//! and each of them interprets a [`Failure`] in its own way.
//!
//! To connect, parse a URL into a `Target`, and call `Target::sql`. The clones of a `Target` share
//! what they know about changes of the server's catalog ([`catalog_changes`]). The crate also has
//! the queries that sources and replicas share, such as those of [`ranges`] and [`column_types`].
//! [`own_schema`] has the migrations of the replica's schema `untorn`, which several crates use.
//!
//! **Uses** `untorn-core`.

pub mod abandon;
pub mod catalog_changes;
mod certificate;
mod chain;
mod citus;
pub mod column_types;
pub mod connect;
pub mod copy_text;
pub mod default_times;
pub mod error;
pub mod growing_timeout;
pub mod health;
pub mod hosts;
pub mod idle;
pub mod limits;
pub mod lock_guard;
pub mod login;
mod open_sql;
pub mod own_schema;
pub mod parameters;
mod password;
pub mod pipelined;
pub mod planning;
pub mod pool;
pub mod ranges;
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

/// Makes a transaction look each key of a [`key_condition`] up in the index. The planner would
/// otherwise scan a whole table for a small part of its rows.
pub const BY_KEYS: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_hashjoin = off;
    SET LOCAL enable_mergejoin = off";

/// Builds a condition that matches the rows with these keys. `table` and `columns` must be quoted
/// already, and a column may be followed by a cast.
///
/// The keys are a `VALUES` list, which the server joins. It would turn a plain list of composite
/// keys or arrays into nested `OR`s, which take quadratic time and exceed its stack at 8,000 keys.
#[must_use]
pub fn key_condition(table: &str, columns: &[String], keys: &[Key]) -> String {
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
        return "false".to_owned();
    }
    if columns.is_empty() {
        return "true".to_owned();
    }

    // The first row matches nothing. It gives the untyped literals the types of the columns.
    let types = Vec::from_iter(columns.iter().map(|column| format!("(NULL::{table}).{column}")));
    format!("({}) IN (VALUES ({}), {})", columns.join(", "), types.join(", "), rows.join(", "))
}

/// Quotes the name that a table has in the transaction log, and qualifies it with its schema.
#[must_use]
pub fn quote_table(name: &str) -> String {
    let (schema, table) =
        untorn_core::record::split_table_name(name).unwrap_or_else(|| ("public".into(), name));
    format!("{}.{}", quote(&schema), quote(table))
}
