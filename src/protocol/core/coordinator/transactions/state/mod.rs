//! The state of the transactions, and of the streams that carry them.
//!
//! | subject | files |
//! |---|---|
//! | applying log items to the state | `apply`, `apply_facts` |
//! | validating reports | `check`, `contradiction`, `refused` |
//! | transactions and their branches | `transaction`, `transactions` |
//! | ordinary transactions that are decided together | `span` |
//! | IDs that a source uses again | `uses`, `later_uses` |
//! | gids that may not be unique | `guesses` |
//! | what a transaction still lacks | `gate`, `counts` |
//! | which streams are involved in it | `discovery`, `fence` |
//! | marked transactions and their parts | `markers`, `marked`, `recent_ids`, `apply_markers` |
//! | streams, and how they join | `stream`, `joining` |
//! | with a common clock: copies as of one time | `generation` |
//! | with a common clock: records that contradict each other | `disputes` |
//! | local tables | `local` |
//! | problems that outlive a restart | `incidents` |
//! | work for the replica tablets | `work`, `decided` |
//! | evicting finished transactions, and what remains of them | `eviction`, `evicted`, `names` |
//! | what to evaluate again | `agenda` |

mod agenda;
mod apply;
mod apply_facts;
mod apply_markers;
mod check;
mod contradiction;
mod counts;
mod decided;
mod discovery;
mod disputes;
mod evicted;
mod eviction;
mod fence;
mod gate;
mod generation;
mod guesses;
mod incidents;
mod joining;
mod later_uses;
mod local;
mod marked;
mod markers;
mod names;
mod recent_ids;
mod refused;
mod span;
mod stream;
mod transaction;
mod transactions;
mod uses;
mod work;

use crate::coordinator::log::{Adoption, CommitOrder, JointCommitId, TabletMap};
use crate::record::{
    BranchId, Epoch, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, TransactionId,
};
pub(crate) use agenda::Agenda;
pub use decided::{Applied, Decided, HoldChange, ReadPoint, TableSwitch, Work};
pub use discovery::{Discovery, Round, StartPhase, UnprovedCommit};
pub use disputes::Disputes;
pub use fence::OpenFence;
pub use gate::Missing;
pub use generation::Generation;
pub(crate) use generation::{JoiningGeneration, SourceCopy};
pub use guesses::Guess;
pub(crate) use guesses::Guesses;
pub use incidents::{Incidents, PartialTransactions};
pub use joining::Joining;
pub(crate) use later_uses::LaterUses;
pub use local::{LocalOutcome, LocalState};
pub use marked::{Marked, MarkedPart, MarkerError};
pub(crate) use markers::Markers;
pub use names::OpenBranchName;
pub use refused::{ForeignSlot, Refused};
pub use span::Span;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
pub(crate) use stream::Undecided;
pub use stream::{CutEvent, StreamRecord};
pub use transaction::{
    Branch, BranchExtra, CommitRecord, Decision, Transaction, TransactionStatus,
};
pub use transactions::Transactions;
pub(crate) use work::{ReplicaWork, WorkItem};

use byteview::ByteView;

/// The part of the state that the commit protocol owns.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub struct CommitState {
    /// How transactions are decided.
    pub commit_order: CommitOrder,
    /// The epoch of the log's current owner.
    pub epoch: Epoch,
    /// See [`crate::coordinator::Item::Opened`].
    pub(crate) clock_skew_micros: u64,
    /// The last entry applied.
    pub position: LogPosition,
    /// The owner's clock at that entry; never decreases.
    pub time: HybridTime,
    /// The key → tablet map.
    pub map: TabletMap,
    /// The streams, indexed by ID.
    pub streams: Vec<StreamRecord>,
    /// The transactions that have not been evicted.
    pub transactions: Transactions,
    /// Later incarnations of reused IDs, oldest first.
    pub(crate) reused: BTreeMap<ByteView, later_uses::LaterUses>,
    /// Discovery rounds, and the transactions that wait for them.
    pub discovery: Discovery,
    /// The progress of the start phase.
    pub start: StartPhase,
    /// The outstanding work for the replica tablets.
    pub work: ReplicaWork,
    /// Transactions whose Commit record is known and that are not decided, by commit time.
    pub undecided: BTreeSet<(HybridTime, TransactionId)>,
    /// Finished transactions that safe time has not passed yet (common clock): their Commit record
    /// may still be repeated.
    pub(crate) above_safe: BTreeSet<(HybridTime, TransactionId)>,
    /// The largest hybrid time decided.
    pub last_time: HybridTime,
    /// Safe time, and the entry that established it.
    pub safe: Option<(LogPosition, HybridTime)>,
    /// The transactions of undecided branches (`release = "atomic"`). Later branches that write the
    /// same keys may have to wait for them.
    pub(crate) by_branch: BTreeMap<BranchId, TransactionId>,
    /// For transactions whose Commit record could arrive on any stream: the streams that have
    /// passed a position at which the source reported the transaction as not running.
    pub(crate) not_running: BTreeMap<TransactionId, BTreeSet<SourceTabletId>>,
    /// The last decided joint commit of each replica tablet.
    pub joint_commits: BTreeMap<ReplicaTabletId, JointCommitId>,
    /// Branch names that outlive their transactions, by stream, oldest first.
    pub(crate) open_names: BTreeMap<SourceTabletId, VecDeque<OpenBranchName>>,
    /// With a common clock: the streams that started together.
    pub generation: Generation,
    /// Streams that their service announced, and that are not in the configuration.
    pub adopted: BTreeMap<String, Adoption>,
    /// A CDC service's contradictory and skipped transactions.
    pub disputes: Disputes,
    /// The undecided marked transactions, and which of their parts have arrived.
    pub(crate) markers: markers::Markers,
    /// What the gids prove, and what was decided without proof.
    pub(crate) guesses: Guesses,
    /// The local tables and their recent commits.
    pub local: LocalState,
    /// Problems that must outlive a restart.
    pub incidents: Incidents,
    /// Transient bookkeeping that is not derived from the log.
    pub(crate) agenda: Agenda,
}

impl CommitState {
    /// Returns the stream with this ID.
    #[must_use]
    pub fn stream(&self, stream: SourceTabletId) -> Option<&StreamRecord> {
        self.streams.get(stream.0 as usize)
    }

    pub(crate) fn stream_mut(&mut self, stream: SourceTabletId) -> Option<&mut StreamRecord> {
        self.streams.get_mut(stream.0 as usize)
    }

    /// Returns the streams that have not left.
    pub(crate) fn live_streams(&self) -> impl Iterator<Item = &StreamRecord> + Clone {
        self.streams.iter().filter(|record| !record.left)
    }

    /// Returns the stream of this name that has not left, or else the last one that had the name.
    #[must_use]
    pub fn stream_named(&self, name: &str) -> Option<&StreamRecord> {
        let named = || self.streams.iter().rev().filter(|stream| stream.name == name);
        named().find(|stream| !stream.left).or_else(|| named().next())
    }

    /// Returns a stream's name, for messages.
    #[must_use]
    pub fn stream_name(&self, stream: SourceTabletId) -> &str {
        self.stream(stream).map_or("?", |record| &record.name)
    }

    /// Returns the name, ID and stored position of each active stream at a replica tablet,
    /// according to the log.
    #[must_use]
    pub fn stored_at(&self, tablet: ReplicaTabletId) -> Vec<(String, SourceTabletId, OpId)> {
        let stored = |record: &StreamRecord| {
            record.stored.iter().find(|(at, _)| *at == tablet).map(|(_, upto)| *upto)
        };
        self.live_streams()
            .filter_map(|record| Some((record.name.clone(), record.stream, stored(record)?)))
            .collect()
    }

    /// Returns the position that a stream has reached according to the log, or `None` if the stream
    /// is unknown or has left.
    pub(crate) fn head(&self, stream: SourceTabletId) -> Option<OpId> {
        self.stream(stream).filter(|record| !record.left).map(|record| record.head)
    }

    /// Returns the stream that would carry the transaction's Commit record, if it is known and has
    /// not left.
    pub(crate) fn carrier(&self, transaction: &Transaction) -> Option<SourceTabletId> {
        transaction
            .carrier()
            .filter(|stream| self.stream(*stream).is_some_and(|record| !record.left))
    }

    pub(crate) fn is_undecided(&self, id: TransactionId) -> bool {
        self.transactions.get(id).is_some_and(|found| found.decision.is_none())
    }

    /// Schedules every undecided transaction for evaluation, oldest first.
    pub(crate) fn wake_all(&mut self) {
        let mut undecided = Vec::new();
        for transaction in self.transactions.iter().filter(|t| t.decision.is_none()) {
            undecided.push(transaction.id);
            if transaction.commit.is_none() && self.commit_order != CommitOrder::CommonClock {
                self.agenda.uncommitted.insert(transaction.id);
            }
        }
        undecided.sort_unstable();
        for id in undecided {
            self.agenda.push(id);
        }
    }

    /// Schedules the transactions that wait for this one's writes or ID for evaluation.
    pub(super) fn wake_waiters(&mut self, id: TransactionId) {
        if !self.reused.is_empty()
            && let Some(later) =
                self.transactions.get(id).and_then(|found| self.reused.get_mut(&found.source.id))
        {
            later.skip_ended(&self.transactions);
        }
        self.agenda.wake_waiters(id);
    }

    /// Records the latest position at which a stream carried a record of a branch. The transaction
    /// may be evicted only once that position is acknowledged.
    pub(super) fn record_position(
        &mut self,
        id: TransactionId,
        stream: SourceTabletId,
        opened: Option<OpId>,
        at: OpId,
    ) {
        let Some(transaction) = self.transactions.get_mut(id) else { return };
        let found = match opened {
            Some(opened) => {
                transaction.branches.iter_mut().find(|b| b.stream == stream && b.opened == opened)
            }
            None => transaction.branches.iter_mut().find(|b| b.stream == stream),
        };
        let branch = match found {
            Some(branch) => branch,
            None => {
                // The stream has carried no branch, but a record such as Commit. A placeholder
                // tracks the acknowledgement of that record.
                let bystander = Branch { bystander: true, ..Branch::new(stream, at) };
                transaction.branches.push(bystander);
                let last = transaction.branches.len() - 1;
                &mut transaction.branches[last]
            }
        };
        branch.last_position = branch.last_position.max(at);

        // A branch is queued only once. `apply_acknowledged` requeues it if it has advanced.
        if branch.unacknowledged {
            return;
        }

        // A stream that has left acknowledges nothing; its branch may still turn out to belong to
        // another use of the ID.
        if let Some(record) = self.streams.get_mut(stream.0 as usize)
            && !record.left
            && at > record.acknowledged
        {
            branch.unacknowledged = true;
            record.unacknowledged.push_back((at, id));
        }
    }

    /// Advances the cut as far as possible in one stream, and schedules the transaction that blocks
    /// it for evaluation.
    pub(super) fn advance_cut(&mut self, stream: SourceTabletId) {
        while let Some(record) = self.streams.get_mut(stream.0 as usize) {
            let Some(&event) = record.cut_queue.front() else { return };
            match event {
                CutEvent::Prepare { transaction, opened } => {
                    record.cut_queue.pop_front();
                    if let Some(found) = self.transactions.get_mut(transaction)
                        && let Some(branch) = found.branch_mut(stream, opened)
                    {
                        branch.inside_cut = true;
                        if found.commit.is_some() {
                            self.agenda.push(transaction);
                        }
                    }
                }
                CutEvent::Commit { transaction } => {
                    // The cut stops at an undecided commit. Its decision calls this function again.
                    if self.transactions.get(transaction).is_some_and(|t| t.decision.is_none()) {
                        self.agenda.push(transaction);
                        return;
                    }
                    record.cut_queue.pop_front();
                }
            }
        }
    }

    /// Whether the transaction's commit is at the front of some stream's cut queue.
    pub(crate) fn is_at_cut(&self, transaction: &Transaction) -> bool {
        let commit = CutEvent::Commit { transaction: transaction.id };
        transaction.branches.iter().any(|branch| {
            branch.ended
                && self.stream(branch.stream).and_then(|s| s.cut_queue.front()) == Some(&commit)
        })
    }
}
