//! What the coordinator asks of the world, and what it answers.

use super::Terms;
use crate::coordinator::state::Decided;
use crate::record::{Epoch, LogPosition, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId};

/// Something to do. An output is yielded only once everything that it rests on is durable, so it may run at once.
/// Outputs for one tablet come in log order. After a crash all of them come again that may not have happened.
#[derive(Clone, PartialEq, Debug, Hash)]
pub enum Output {
    /// Hand a decision to a replica tablet.
    Apply {
        tablet: ReplicaTabletId,
        /// The decision and its position.
        decided: Decided,
    },
    /// Read these servers' flush positions, then call `handle_round` with this `begun_after`. At most one is on its way.
    TakeRound {
        /// The last entry that was closed when it was asked for.
        begun_after: LogPosition,
        /// The streams whose servers are asked.
        of: Vec<SourceTabletId>,
    },
    /// Every slot stands: read each server's flush position, then what is prepared there, then the flush position again,
    /// and call `handle_fence`.
    TakeFence {
        /// The streams whose servers are asked.
        of: Vec<SourceTabletId>,
    },
    /// Transactions of the fence's list that have not ended in the stream: if they are gone from the server, read its
    /// flush position after that and call `handle_fence_resolved`.
    CheckPrepared { stream: SourceTabletId, transactions: Vec<SourceTransactionId> },
    /// Ask the source whether it knows these transactions as running; report a `NotRunning` fact once the stream has
    /// passed the position that it answers.
    CheckRunning {
        /// The stream that would carry their Commit record.
        stream: SourceTabletId,
        transactions: Vec<SourceTransactionId>,
    },
    /// The stream must move past a position that its server has flushed: ping it, then nudge it.
    Nudge { stream: SourceTabletId },
}

/// An answer that may be given only once the log is durable up to `after`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Promise<T> {
    /// The log position to wait for.
    pub after: LogPosition,
    pub value: T,
}

/// What a puller needs to open its stream.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamOpening {
    pub stream: SourceTabletId,
    pub puller: Epoch,
    /// Resume strictly after this position.
    pub checkpoint: OpId,
    pub last_commit: Option<crate::record::LastCommit>,
    /// See [`crate::coordinator::State::relied_on`].
    pub relied_on: OpId,
    /// What the log says was stored at each tablet.
    pub stored: Vec<(ReplicaTabletId, OpId)>,
    /// Branches that were reported and have not ended.
    pub open_branches: Vec<OpenBranchView>,
    /// Where the slot starts, once it stands.
    pub slot: Option<OpId>,
    /// What tells the stream's server from another; before the slot stands, that of the generation before, if any.
    pub identity: String,
    pub terms: Terms,
}

/// A branch that was reported and has not ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenBranchView {
    /// The transaction's id as the stream named it.
    pub transaction: SourceTransactionId,
    /// What the source will end it by, where that is not the transaction's id.
    pub label: Option<String>,
    pub opened: OpId,
    /// How many of its Write records were reported.
    pub records: u64,
    /// Whether its Applying record was.
    pub applying: bool,
}
