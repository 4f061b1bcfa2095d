//! Converts the failures of the SQLite engine to the transaction log's errors.

use rusqlite::ErrorCode;
use std::path::Path;
use untorn_api::txn_log::LogError;

/// An error inside a SQLite transaction. The caller adds the file name.
pub(super) enum Failure {
    /// The log rejected the call, for example because the caller is fenced.
    Refused(LogError),
    /// The stored data is invalid.
    Damaged(String),
    Sqlite(rusqlite::Error),
}

impl Failure {
    /// Converts the failure to a `LogError`, adding the file's name unless it is a refusal.
    pub(super) fn at(self, file: &Path) -> LogError {
        match self {
            Self::Refused(error) => error,
            Self::Damaged(message) => LogError::Damaged(format!("{}: {message}", file.display())),
            Self::Sqlite(error) => sqlite_error(file, &error),
        }
    }
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        Self::Refused(error)
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl From<rusqlite::types::FromSqlError> for Failure {
    fn from(error: rusqlite::types::FromSqlError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// Converts a SQLite error. It is never `Indeterminate`: only an I/O error leaves a commit in
/// doubt, and that is fatal.
pub(super) fn sqlite_error(file: &Path, error: &rusqlite::Error) -> LogError {
    let message = format!("{}: {error}", file.display());
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            LogError::Unavailable(format!("{message}; another process holds the file's write lock"))
        }
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => LogError::Damaged(message),
        _ => LogError::Poisoned(message),
    }
}
