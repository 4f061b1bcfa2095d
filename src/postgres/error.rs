//! What a server, or the way to it, said.

use super::quote;
use std::fmt;

/// What a server or the way to it said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The SQLSTATE; empty where the connection failed instead.
    pub code: String,
    /// The message, with detail and hint, but no value of a row: it is logged and shown.
    pub message: String,
    pub origin: Box<Origin>,
}

/// The fields of an error that are the same in every language. Each is empty where the server did not send it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Origin {
    /// The function in the server's source code that raised it.
    pub routine: String,
    pub schema: String,
    pub table: String,
    pub column: String,
    pub constraint: String,
}

impl Failure {
    /// A connection that failed.
    pub fn lost(what: impl fmt::Display) -> Self {
        Self::new("", what.to_string())
    }

    /// An error that untorn finds itself, under the SQLSTATE that describes it.
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into(), origin: Box::default() }
    }

    /// The quoted name of the table that the error is about.
    #[must_use]
    pub fn table(&self) -> Option<String> {
        let Origin { schema, table, .. } = &*self.origin;
        (!table.is_empty()).then(|| format!("{}.{}", quote(schema), quote(table)))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::lost(error)
    }
}
