//! Why a call on the tables of one's own was refused.

/// What a program tells errors apart by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// Another transaction wrote the key first. This one is aborted.
    Conflict,
    /// It was open for longer than `local.max_transaction_duration`, and is aborted.
    Expired,
    /// It was rolled back, or aborted by a failure.
    Aborted,
    AlreadyCommitted,
    /// The commit may have happened: ask by the id.
    OutcomeUnknown,
    UnknownTransaction,
    UnknownTable,
    TableExists,
    /// The table is one that a source brings.
    Replicated,
    /// The replica is a PostgreSQL server.
    PostgresReplica,
    DuplicateKey,
    NullValue,
    BadValue,
    /// A number that its type cannot hold.
    OutOfRange,
    /// A text that its type cannot hold.
    TooLong,
    /// A key or row above the limit.
    TooLarge,
    BadRequest,
    /// The versions of that time were collected, or it has not come yet.
    TimeNotKept,
    /// Too many transactions are open, or their writes take too much memory.
    Exhausted,
    ClockOffset,
    /// Another process leads, the replica is not ready, or a tablet does not answer.
    Unavailable,
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct LocalError {
    pub reason: Reason,
    pub message: String,
    /// Of a conflict: the texts of the key, and who wrote it first, unless that is too long ago to say.
    pub conflict: Option<Box<(Vec<String>, Option<String>)>>,
}

impl Reason {
    #[must_use]
    pub fn error(self, message: impl Into<String>) -> LocalError {
        LocalError { reason: self, message: message.into(), conflict: None }
    }
}
