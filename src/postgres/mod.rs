//! How a PostgreSQL server is reached: by libpq's words, over TLS where asked for, with a session that moves its own
//! bytes. Sources and replicas share it; what a failure means to each stands with them.

pub mod catalog_version;
mod certificate;
mod chain;
pub mod column_types;
pub mod connect;
pub mod copied;
pub mod definition;
pub mod error;
pub mod login;
mod methods;
mod open_sql;
pub mod parameters;
mod password;
pub mod pool;
pub mod raw;
mod said;
mod service;
pub mod settings;
pub mod socket;
pub mod sql;
pub mod timestamp;
pub mod tls;

pub use connect::Target;
pub use error::Failure;
pub use said::Said;
pub use sql::Sql;

use crate::record::Key;

/// What `untorn check --connect` found on a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// Whether nothing works until it is mended; otherwise it is only worth a mention.
    pub fault: bool,
    /// The server and what is the matter with it, one line.
    pub text: String,
    /// The SQL that mends it, statements that can be run as they stand, one a line; empty where SQL does not.
    pub sql: String,
}

/// The version of Citus in the session's database, if it has that extension.
///
/// # Errors
/// What the server said.
pub async fn citus_version(sql: &mut Sql) -> Result<Option<String>, Failure> {
    sql.text("SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'citus'").await
}

/// An identifier as SQL takes it.
#[must_use]
pub fn quote(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}

/// A text literal as SQL takes it, whatever `standard_conforming_strings` says.
#[must_use]
pub fn literal(text: &str) -> String {
    let escape = if text.contains('\\') { "E" } else { "" };
    format!("{escape}'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// A literal of these bytes, which only a database without an encoding takes where they are no UTF-8.
fn literal_of(bytes: &[u8]) -> String {
    let escaped = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    std::str::from_utf8(bytes).map_or_else(|_| format!("E'{}'", escaped(bytes)), literal)
}

/// A condition that holds for the rows with these keys, in these quoted columns. The values are literals of no type yet,
/// which take the columns'.
#[must_use]
pub fn one_of(columns: &[String], keys: &[Key]) -> String {
    let row = |key: &Key| {
        let texts = key.columns()?;
        let values: Vec<String> = texts.iter().map(|text| literal_of(text)).collect();
        (values.len() == columns.len()).then(|| format!("({})", values.join(", ")))
    };
    let rows: Vec<String> = keys.iter().filter_map(row).collect();
    match (columns.is_empty(), rows.is_empty()) {
        (_, true) => "false".to_owned(),
        (true, _) => "true".to_owned(),
        _ => format!("({}) IN ({})", columns.join(", "), rows.join(", ")),
    }
}
