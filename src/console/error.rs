//! Errors in the form that PostgreSQL clients expect.

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct SqlError {
    /// The SQLSTATE.
    pub code: &'static str,
    pub message: String,
    pub detail: Option<String>,
    /// How to fix the error.
    pub hint: Option<String>,
    /// The position in the statement, in characters, starting at 1.
    pub position: Option<usize>,
}

pub type Result<T = (), E = SqlError> = std::result::Result<T, E>;

const STALE: &str = "cached plan must not change result type";

impl SqlError {
    /// Returns the error for a prepared statement whose result columns have changed.
    #[must_use]
    pub fn stale() -> Self {
        Self::new("0A000", STALE).with_hint("Prepare the statement again.")
    }

    /// Returns the PostgreSQL routine that raises this error, if drivers depend on it: asyncpg and
    /// JDBC use it to re-prepare a statement automatically.
    #[must_use]
    pub fn routine(&self) -> Option<&'static str> {
        (self.message == STALE).then_some("RevalidateCachedQuery")
    }

    #[must_use]
    pub fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), detail: None, hint: None, position: None }
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}
