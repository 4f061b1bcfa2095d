//! Facts: what a puller reports about its stream, and the log stores. They never contain rows.
//!
//! A *branch* is one stream's share of a transaction, and is identified by the position at which it
//! opened. Its *Applying record* says that the stream has carried all of the branch's writes.
//! `transactions/state/check.rs` validates the facts, and `transactions/state/apply_facts.rs`
//! applies them.

use crate::record::{
    BranchId, Epoch, HybridTime, Marker, OpId, OrdinaryCommit, ReplicaTabletId, SourceTabletId,
    SourceTransactionId,
};
use serde::{Deserialize, Serialize};

/// A source tablet that a Commit record lists as involved, identified by its ID in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct InvolvedStream {
    pub stream: SourceTabletId,
    /// How many Write records that stream carries for the transaction, if the source knows.
    pub records: Option<u64>,
}

/// The streams involved in a transaction, according to its Commit record
/// ([`crate::record::Involved`] with the log's IDs).
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum Involvement {
    /// The record lists them.
    Listed(Vec<InvolvedStream>),
    /// Only the stream that carries the record.
    OnlyThisStream,
    /// Determined by discovery: every server that had prepared a branch when the first COMMIT
    /// PREPARED was seen. The gid identifies one transaction.
    Discovered,
    /// Determined by discovery too, but other transactions may have the same gid, and other
    /// branches may have another one.
    Guessed,
}

impl Involvement {
    /// Whether the record belongs to a two-phase commit of PostgreSQL servers.
    #[must_use]
    pub fn is_two_phase(&self) -> bool {
        matches!(self, Self::Discovered | Self::Guessed)
    }
}

/// One fact about one stream. A stream's facts are reported in stream order, and may repeat earlier
/// information.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum Fact {
    /// The source began a transaction; this stream will carry its Commit or Aborted record.
    Created {
        transaction: SourceTransactionId,
        /// The record's position.
        at: OpId,
    },
    /// The transaction was still running at this point in the stream.
    Pending { transaction: SourceTransactionId },
    /// Records of a branch were received, and all of them are durable at the listed replica
    /// tablets.
    Branch {
        /// The transaction that the branch belongs to, according to the stream.
        transaction: SourceTransactionId,
        /// Where the branch opened in this stream.
        opened: OpId,
        /// How many of the branch's Write records this report covers, whether stored now or
        /// earlier.
        records: u64,
        /// The replica tablets that store the branch's writes covered by this report.
        tablets: Vec<ReplicaTabletId>,
        /// Earlier undecided branches that wrote one of its keys, as reported by the tablets
        /// (`release = "atomic"`). With a common clock: [`BranchId::every_earlier`] if the branch
        /// omits unchanged columns.
        after: Vec<BranchId>,
        /// The branch's Applying record, set once the stream has carried all of the branch's
        /// records.
        applying: Option<ApplyingFact>,
    },
    /// The source committed the transaction. If the transaction already has its Commit record, this
    /// only ends the branch.
    Commit {
        transaction: SourceTransactionId,
        /// The branch of this stream that the record ends (PostgreSQL), identified by the position
        /// where it opened.
        branch: Option<OpId>,
        /// The record's position.
        at: OpId,
        /// The source's commit time.
        time: HybridTime,
        involved: Involvement,
    },
    /// The source aborted the transaction or, if `branch` is set, only that branch.
    Aborted {
        transaction: SourceTransactionId,
        /// The branch of this stream that the record ends (PostgreSQL), identified by the position
        /// where it opened.
        branch: Option<OpId>,
        /// The record's position.
        at: OpId,
    },
    /// The stream's SafeTime record.
    SafeTime { time: HybridTime },
    /// The source reported that these transactions are not running, at a position that this stream
    /// has passed: their Commit record can no longer arrive on this stream
    /// (rule "aborts are facts").
    NotRunning { transactions: Vec<SourceTransactionId> },
    /// The source tablet was split; its stream ends here and the children's streams continue.
    Split {
        children: Vec<SourceTabletId>,
        /// The record's position.
        at: OpId,
    },
    /// An ordinary transaction is a part of a marked one. Its Commit record follows in the same
    /// report.
    Marked {
        transaction: SourceTransactionId,
        /// The record's position, which has the same term as its commit.
        at: OpId,
        marker: Marker,
    },
    /// The last commit at or before the report's checkpoint.
    LastCommit(crate::record::LastCommit),
    /// Consecutive ordinary transactions have committed, and all their writes are durable
    /// (rule "spans").
    Span {
        /// The ID of the first transaction.
        first: SourceTransactionId,
        /// The replica tablets that each of them wrote to.
        tablets: Vec<ReplicaTabletId>,
        commits: Vec<OrdinaryCommit>,
    },
}

impl Fact {
    /// Returns the transaction that the fact refers to, and the fact's position in the stream.
    /// Returns `None` for a fact that lacks either.
    #[must_use]
    pub fn subject(&self) -> Option<(&SourceTransactionId, OpId)> {
        match self {
            Self::Branch { transaction, opened, applying, .. } => {
                Some((transaction, applying.as_ref().map_or(*opened, |applying| applying.at)))
            }
            Self::Created { transaction, at }
            | Self::Commit { transaction, at, .. }
            | Self::Marked { transaction, at, .. }
            | Self::Aborted { transaction, at, .. } => Some((transaction, *at)),
            Self::Pending { .. }
            | Self::SafeTime { .. }
            | Self::NotRunning { .. }
            | Self::Split { .. }
            | Self::Span { .. }
            | Self::LastCommit(_) => None,
        }
    }
}

/// A stream's Applying record of a branch.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default, Serialize, Deserialize)]
pub struct ApplyingFact {
    pub at: OpId,
    /// How many Write records the stream claims to have carried, if it counts them.
    pub records: Option<u64>,
    /// When the branch was prepared (PostgreSQL), otherwise zero.
    pub prepared_at: HybridTime,
    /// The name under which the source will end the branch (a full gid), if a pattern has taken
    /// the transaction's ID from it.
    pub label: Option<String>,
}

/// The facts of one run of a stream, which a puller reports once the whole run is durable at the
/// replica tablets. The report is logged in one entry, together with its checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default, Serialize, Deserialize)]
pub struct Report {
    pub stream: SourceTabletId,
    /// The puller's epoch, assigned by the log.
    pub puller: Epoch,
    /// The checkpoint that this report follows: the `upto` of the previous report.
    pub follows: OpId,
    /// The new checkpoint.
    pub upto: OpId,
    /// The position that the stream is known to have reached (from a keepalive): zero if unknown,
    /// otherwise at least `upto`.
    pub head: OpId,
    /// The position acknowledged to the source so far; the source will never resend anything up to
    /// it.
    pub acknowledged: OpId,
    /// The highest position stored at each replica tablet that this run wrote to.
    pub stored: Vec<(ReplicaTabletId, OpId)>,
    /// The facts in stream order.
    pub facts: Vec<Fact>,
}
