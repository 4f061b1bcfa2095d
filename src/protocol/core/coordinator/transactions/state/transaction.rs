//! The record of one transaction: what is known about it, and its life cycle on the replica.
//!
//! A transaction has a *branch* for each source tablet's share of it. A branch is complete with its
//! *Applying record*, which says that the stream has carried all its writes. The writes themselves
//! are at the replica tablets; this record has only counts and positions.

use super::{Guess, Span};
use crate::coordinator::log::{ApplyingFact, InvolvedStream, Outcome};
use crate::record::{
    BranchId, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId,
    TransactionId,
};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::fmt;

/// A transaction's status on the replica. It is not stored, but derived from the facts and the
/// decision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum TransactionStatus {
    /// Set by a Created record or a first write; waits for the first Applying or Commit record.
    Created,
    /// Set by a Pending record; waits as `Created` does.
    Pending,
    /// Set by the first Applying or Commit record; waits for its gate, and for its cut if there is
    /// no common clock.
    WaitingToCommit,
    /// Set by the decision; waits for the replica tablets to apply it.
    Committed,
    /// Set when every involved replica tablet has durably applied it; waits to be evicted
    /// (rule "forgetting").
    Applied,
    /// Set by the decision to abort, or once every branch was rolled back; waits to be evicted.
    Aborted,
}

impl fmt::Display for TransactionStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One source tablet's part of a transaction, as far as its stream has been received.
#[derive(Clone, Debug, Default, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    pub stream: SourceTabletId,
    /// Where it opened in the stream.
    pub opened: OpId,
    /// The position of its last record in the stream, which must be acknowledged before it may be
    /// evicted.
    pub last_position: OpId,
    /// How many Write records were received.
    pub records: u64,
    /// When it was prepared (PostgreSQL), otherwise zero.
    pub prepared_at: HybridTime,
    /// The replica tablets that store its writes.
    pub tablets: SmallVec<ReplicaTabletId, 4>,
    /// Fields that most branches do not need.
    pub extra: Option<Box<BranchExtra>>,
    /// Whether its Applying record has arrived.
    pub applying: bool,
    /// Whether the stream carried the Created record, and so will carry the Commit or Aborted
    /// record.
    pub carrier: bool,
    /// Whether the stream has carried only records of the transaction itself (Created, Commit), and
    /// none of a branch.
    pub bystander: bool,
    /// Whether its end has arrived in the stream: COMMIT PREPARED, an ordinary commit or, with a
    /// common clock, the Applying record.
    pub ended: bool,
    /// Whether its PREPARE is inside the cut (`release = "ordered"`), or precedes everything in the
    /// stream because it was prepared before the slot existed and arrived with its COMMIT PREPARED.
    pub inside_cut: bool,
    /// Whether it is in its stream's queue of positions that are not acknowledged yet.
    pub unacknowledged: bool,
}

/// Fields that most branches do not need. They are stored separately because a million branches may
/// be waiting.
#[derive(Clone, Debug, Hash, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchExtra {
    /// The branch's full gid, if a pattern has taken the transaction's ID from it.
    pub label: Option<Box<str>>,
    /// Earlier undecided branches of its stream that wrote one of its keys (`release = "atomic"`).
    pub after: Vec<BranchId>,
}

/// The contents of a Commit record.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitRecord {
    /// The source's commit time; with several COMMIT PREPARED, the first one's.
    pub time: HybridTime,
    /// The streams that it lists; `None` if they are found by discovery, or only its own stream is
    /// involved.
    pub listed: Option<Box<[InvolvedStream]>>,
    /// Whether all involved streams are known: immediately, or once discovery has finished.
    pub discovered: bool,
}

/// A decision, and its position in the log.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub outcome: Outcome,
    pub position: LogPosition,
}

/// What the log knows about one source transaction, from its first record until it is evicted.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    pub id: TransactionId,
    /// The source's ID. If the source does not provide the incarnation, the coordinator infers it.
    pub source: SourceTransactionId,
    /// When it first appeared in the log, by the leader's clock.
    pub since: HybridTime,
    /// Whether a Pending record has arrived.
    pub pending: bool,
    /// Its branches. There are seldom more than four, and often only the first while it waits.
    pub branches: SmallVec<Branch, 1>,
    /// Its Commit record, once received.
    pub commit: Option<CommitRecord>,
    /// The decision, once there is one.
    pub decision: Option<Decision>,
    /// Whether every replica tablet has durably applied the decision.
    pub applied: bool,
    /// Whether it is known that it will never commit, so that it only waits for the decision to
    /// abort.
    pub doomed: bool,
    /// Whether it was already committed at the source when the start fence was passed. Nothing is
    /// visible until it is decided.
    pub in_first_cut: bool,
    /// Set if the record also stands for the transactions that follow it. Snapshots store this
    /// separately, because the record's format is older.
    #[serde(skip)]
    pub span: Option<Box<Span>>,
    /// Set by its first commit, if its gid may not be unique. Snapshots store this separately too.
    #[serde(skip)]
    pub guess: Option<Guess>,
}

/// What a stream has carried of a transaction.
#[derive(Clone, Copy, Default)]
pub(super) struct Carried {
    /// The number of Write records.
    pub(crate) records: u64,
    /// Whether the Applying record has arrived.
    pub(crate) complete: bool,
}

impl Carried {
    pub(super) fn is_empty(self) -> bool {
        self.records == 0 && !self.complete
    }
}

impl Transaction {
    /// Returns what a stream has carried of the transaction.
    pub(super) fn carried_by(&self, stream: SourceTabletId) -> Carried {
        let parts = self.branches.iter().filter(|b| b.stream == stream && !b.bystander);
        parts.fold(Carried::default(), |sum, branch| Carried {
            records: sum.records + branch.records,
            complete: sum.complete || branch.applying,
        })
    }

    pub(crate) fn new(id: TransactionId, source: SourceTransactionId, since: HybridTime) -> Self {
        Self {
            id,
            source,
            since,
            pending: false,
            branches: SmallVec::new(),
            commit: None,
            decision: None,
            applied: false,
            doomed: false,
            in_first_cut: false,
            span: None,
            guess: None,
        }
    }

    #[must_use]
    pub fn status(&self) -> TransactionStatus {
        match self.decision.map(|d| d.outcome) {
            Some(Outcome::Abort) => TransactionStatus::Aborted,
            Some(Outcome::Commit(_)) if self.applied => TransactionStatus::Applied,
            Some(Outcome::Commit(_)) => TransactionStatus::Committed,
            None if self.commit.is_some() || self.branches.iter().any(|b| b.applying) => {
                TransactionStatus::WaitingToCommit
            }
            None if self.pending => TransactionStatus::Pending,
            None => TransactionStatus::Created,
        }
    }

    /// Returns the stream that will carry its Commit or Aborted record, once a Created record has
    /// identified it.
    #[must_use]
    pub fn carrier(&self) -> Option<SourceTabletId> {
        self.branches.iter().find(|b| b.carrier).map(|b| b.stream)
    }

    /// With a common clock: returns a stream whose writes omit unchanged columns.
    pub(crate) fn filling_stream(&self) -> Option<SourceTabletId> {
        self.branches.iter().find(|branch| !branch.after().is_empty()).map(|branch| branch.stream)
    }

    /// Returns the name under which the source will end one of its branches.
    pub(crate) fn gid_of<'a>(&'a self, branch: &'a Branch) -> Cow<'a, str> {
        branch.label().map_or_else(|| String::from_utf8_lossy(&self.source.id), Cow::Borrowed)
    }

    /// Whether neither a write nor a Commit record of it is known.
    pub(super) fn is_bare(&self) -> bool {
        self.commit.is_none() && self.branches.iter().all(|b| b.records == 0)
    }

    /// Returns the branch that opened at this position.
    #[must_use]
    pub fn branch(&self, stream: SourceTabletId, opened: OpId) -> Option<&Branch> {
        self.branches.iter().find(|b| b.stream == stream && b.opened == opened && !b.bystander)
    }

    /// Returns the branch that opened at this position, creating it if needed. The stream's
    /// bystander entry, if any, becomes that branch.
    pub(super) fn branch_or_new(&mut self, stream: SourceTabletId, opened: OpId) -> &mut Branch {
        let is_known = |b: &Branch| b.stream == stream && b.opened == opened && !b.bystander;
        if let Some(index) = self.branches.iter().position(is_known) {
            return &mut self.branches[index];
        }
        if let Some(index) = self.branches.iter().position(|b| b.stream == stream && b.bystander) {
            let branch = &mut self.branches[index];
            branch.opened = opened;
            branch.bystander = false;
            return branch;
        }

        let index = self.branches.len();
        self.branches.push(Branch::new(stream, opened));
        &mut self.branches[index]
    }

    pub(super) fn branch_mut(
        &mut self,
        stream: SourceTabletId,
        opened: OpId,
    ) -> Option<&mut Branch> {
        self.branches.iter_mut().find(|b| b.stream == stream && b.opened == opened && !b.bystander)
    }

    /// Returns the replica tablets that store its writes, sorted and without duplicates.
    #[must_use]
    pub fn tablets(&self) -> SmallVec<ReplicaTabletId, 8> {
        tablets_of(self.branches.iter())
    }
}

/// Returns the replica tablets that store these branches' writes, sorted and without duplicates.
pub(super) fn tablets_of<'a>(
    branches: impl Iterator<Item = &'a Branch>,
) -> SmallVec<ReplicaTabletId, 8> {
    let mut tablets = SmallVec::new();
    for tablet in branches.flat_map(|b| &b.tablets) {
        if !tablets.contains(tablet) {
            tablets.push(*tablet);
        }
    }
    tablets.sort_unstable();
    tablets
}

impl Branch {
    pub(crate) fn new(stream: SourceTabletId, opened: OpId) -> Self {
        Self { stream, opened, last_position: opened, ..Self::default() }
    }

    /// Records that its stream carried some of its writes to these tablets.
    pub(super) fn add_writes(
        &mut self,
        records: u64,
        tablets: &[ReplicaTabletId],
        after: &[BranchId],
    ) {
        self.records += records;
        for tablet in tablets {
            if !self.tablets.contains(tablet) {
                self.tablets.push(*tablet);
            }
        }
        if !after.is_empty() {
            self.extra.get_or_insert_default().after.extend_from_slice(after);
        }
    }

    /// Records its Applying record. Returns whether it is the first one.
    pub(super) fn complete(&mut self, applying: &ApplyingFact) -> bool {
        if let Some(label) = applying.label.as_deref() {
            self.extra.get_or_insert_default().label = Some(label.into());
        }
        !std::mem::replace(&mut self.applying, true)
    }

    /// With a common clock: whether the count in its Applying record differs from the writes
    /// received, so that the record is ignored.
    pub(super) fn is_miscounted(&self) -> bool {
        self.ended && !self.applying
    }

    /// Returns the branch's full gid, if a pattern has taken the transaction's ID from it.
    #[must_use]
    pub fn label(&self) -> Option<&str> {
        self.extra.as_ref()?.label.as_deref()
    }

    /// Returns the earlier undecided branches of its stream that wrote one of its keys
    /// (`release = "atomic"`).
    #[must_use]
    pub fn after(&self) -> &[BranchId] {
        self.extra.as_ref().map_or(&[], |extra| &extra.after)
    }

    /// Returns the ID by which replica tablets know the branch.
    #[must_use]
    pub fn id(&self) -> BranchId {
        BranchId { stream: self.stream, opened: self.opened }
    }
}
