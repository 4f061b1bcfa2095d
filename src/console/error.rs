//! Errors in the form that PostgreSQL clients expect.

pub use tokio_postgres::error::SqlState;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct SqlError {
    pub code: SqlState,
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
        Self::new(SqlState::FEATURE_NOT_SUPPORTED, STALE).with_hint("Prepare the statement again.")
    }

    /// Returns the PostgreSQL routine that raises this error, if drivers depend on it: asyncpg and
    /// JDBC use it to re-prepare a statement automatically.
    #[must_use]
    pub fn routine(&self) -> Option<&'static str> {
        (self.message == STALE).then_some("RevalidateCachedQuery")
    }

    #[must_use]
    pub fn new(code: SqlState, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), detail: None, hint: None, position: None }
    }

    /// Returns a notice, which reports no failure.
    #[must_use]
    pub fn notice(message: impl Into<String>) -> Self {
        Self::new(SqlState::SUCCESSFUL_COMPLETION, message)
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}
