//! The errors of tablet calls, and how the status reports them.

use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::{Epoch, LogPosition, OpId, SourceTabletId, TableId, TransactionId};

/// The error of a tablet call. "Determinate" means that the call's outcome is known.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum TabletError {
    /// Determinate: the batch does not follow the stored position, and nothing was stored. Resend
    /// from the stored position.
    #[error("the tablet is at {stored}, but the batch follows {follows}")]
    OutOfOrder {
        /// The position up to which the tablet has stored the stream.
        stored: OpId,
        /// The position that the batch follows.
        follows: OpId,
    },
    /// Determinate: the apply batch does not follow the received log position, and nothing was
    /// applied. Resend from that position.
    #[error(
        "the tablet has received the transaction log up to {received}, but the batch follows \
         {follows}"
    )]
    ApplyOutOfOrder {
        /// How far the tablet has received the transaction log.
        received: LogPosition,
        /// The position that the batch follows.
        follows: LogPosition,
    },
    /// Determinate: the tablet has seen a higher epoch (of an owner, or of this stream's puller).
    /// Nothing was done.
    #[error("fenced: the tablet has seen epoch {epoch}")]
    Fenced { epoch: Epoch },
    /// Determinate: the chunk or the adoption does not match the staged chunks. The connection must
    /// be restarted.
    #[error("staged chunks do not match: {0}")]
    ChunksLost(String),
    /// Determinate: the request can never succeed (wrong transaction log, malformed batch, unknown
    /// table, …).
    #[error("the tablet refused the request: {0}")]
    Refused(Problem),
    /// Determinate: the replica rejected a write of a decided transaction. The same batch is
    /// retried, and succeeds once the cause is fixed or an operator skips the transaction.
    #[error("{0}")]
    RefusedWrite(Box<RefusedWrite>),
    /// Determinate: the replica rejected the initial copies, regardless of which decisions
    /// accompany them.
    #[error("the tablet refused the request: {0}")]
    RefusedCopies(Problem),
    /// Determinate: a write needs a row that the tablet does not have, such as one that was added
    /// with a partition or by a wider row filter, which no source sends. A copy of the table
    /// supplies the row, and the write may then wait for it ([`super::ApplyBatch::awaited`]).
    #[error(
        "row {key} of table {table} is missing, but stream {stream} needs it to fill in unchanged \
         columns"
    )]
    MissingRow {
        stream: SourceTabletId,
        table: TableId,
        /// The row's key, in human-readable form.
        key: String,
    },
    /// Determinate: this stream put a row under a key where another stream had one, and their order
    /// is unknown. Nothing more is accepted from this stream while the other row exists. A
    /// read gets this error while two streams have different rows with one key in its table.
    #[error("several sources have a row with key {key} in table {table}; see untorn status")]
    WrittenTwice {
        table: String,
        /// The key, in human-readable form.
        key: String,
        /// The stream whose row already existed.
        first: SourceTabletId,
    },
    /// Determinate: the read point is older than the oldest one that the tablet retains.
    #[error("the read point {requested} is before {oldest}, the oldest that is retained")]
    TooOld {
        /// The requested read point.
        requested: String,
        /// The oldest available read point.
        oldest: String,
    },
    /// The outcome is unknown. Retry with the same batch: the watermarks make that harmless.
    #[error("the tablet did not respond: {0}")]
    Indeterminate(Problem),
    /// An I/O error or a failed sync. Fatal for the process that hosts the tablet
    /// (rule "failed barrier").
    #[error("the tablet's storage failed: {0}")]
    Poisoned(String),
}

/// A write that a replica refuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedWrite {
    pub transaction: TransactionId,
    /// The log position of the transaction's decision.
    pub position: LogPosition,
    /// The row's table and key. Empty if the error is not about a single row.
    pub key: String,
    pub problem: Problem,
}

impl std::fmt::Display for RefusedWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.problem.fmt(f)
    }
}

impl TabletError {
    /// Returns the error for a call that precedes the owner's announcement, as a puller's may at the
    /// start. The call only has to be retried.
    #[must_use]
    pub fn unannounced() -> Self {
        Self::Indeterminate(Problem::new(Kind::Starting, "no owner has announced itself yet"))
    }

    /// Converts the error to the problem that status reports for the named tablet.
    #[must_use]
    pub fn problem(&self, tablet: &str) -> Problem {
        let tablet = Server::tablet(tablet);
        match self {
            Self::RefusedCopies(problem) => problem.clone(),
            Self::RefusedWrite(write) => write.problem.clone(),
            // A problem that names a server is more precise than the tablet's name, so it is kept.
            Self::Refused(problem) if problem.server.is_some() => problem.clone(),
            Self::Indeterminate(problem) if problem.server.is_some() => {
                problem.clone().or_kind(Kind::ReplicaUnavailable)
            }
            Self::Indeterminate(problem) if problem.kind.is_handled() => {
                problem.clone().at(&tablet)
            }
            Self::Indeterminate(_) => tablet.problem(Kind::ReplicaUnavailable, self.to_string()),
            Self::Refused(problem) => problem.clone().at(&tablet),
            _ => tablet.problem(Kind::Other, self.to_string()),
        }
    }
}
