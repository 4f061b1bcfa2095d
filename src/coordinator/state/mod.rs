//! The fold's state: everything that the log says, and nothing else.
//!
//! | what | files |
//! |---|---|
//! | each item of the log changes the state; what a report may not say | `fold`, `check` (`refused`) |
//! | transactions, their branches, and ids that are used again | `transaction`, `transactions`, `uses`, `later_uses` |
//! | what a transaction still lacks, and who is involved | `gate`, `counts`, `discovery`, `fence` |
//! | marked transactions and their parts | `markers`, `marked`, `recent_ids`, `fold_markers` |
//! | streams, their copies, and how they join | `stream`, `copies`, `joining` |
//! | with a common clock: copies at one time; records that contradict each other | `generation`; `disputes` |
//! | tables and their columns; tables of one's own | `tables`; `local` |
//! | problems that outlive a restart | `incidents` |
//! | what the replica tablets must do | `work`, `decided` |
//! | what may be forgotten, and what is left of it | `forget`, `forgotten`, `names` |
//! | what to look at again; the state as bytes | `agenda`, `snapshot` |

mod agenda;
mod check;
mod copies;
mod counts;
mod decided;
mod discovery;
mod disputes;
mod fence;
mod fold;
mod fold_markers;
mod forget;
mod forgotten;
mod gate;
mod generation;
mod incidents;
mod joining;
mod later_uses;
mod local;
mod marked;
mod markers;
mod names;
mod recent_ids;
mod refused;
mod snapshot;
mod stream;
mod tables;
mod transaction;
mod transactions;
mod uses;
mod work;

use crate::coordinator::log::{Adoption, CommitOrder, ReleaseId, TabletMap};
use crate::record::{BranchId, Epoch, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, TransactionId};
pub(crate) use agenda::Agenda;
pub use copies::TableCopy;
pub(crate) use copies::Undecided;
pub use decided::{Applied, Decided, ReadPoint, TableSwitch, Work};
pub use discovery::{Discovery, Start, Unproved};
pub use disputes::Disputes;
pub use fence::OpenFence;
pub use gate::Missing;
pub use generation::Generation;
pub use incidents::{Incidents, PartialTransactions, TableEvent, TableIncident};
pub use joining::{Absence, Joining};
pub use local::{LocalOutcome, LocalState};
pub use marked::{Marked, MarkedPart, MarkerFault};
pub use names::OpenName;
pub use refused::{ForeignSlot, Refused};
pub use snapshot::SNAPSHOT_VERSION;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
pub use stream::{Place, StreamRecord};
pub(crate) use tables::Tables;
use transaction::Carried;
pub use transaction::{Branch, BranchExtra, CommitRecord, Decision, Transaction, TransactionStatus};
pub use transactions::Transactions;
pub(crate) use work::{Piece, ReplicaWork};

use byteview::ByteView;
use serde::{Deserialize, Serialize};

/// The fold's state. Recovery is "read and fold": two folds of one log are equal, whoever folds.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// How transactions are decided.
    #[serde(rename = "release")]
    pub commit_order: CommitOrder,
    /// The log's current owner.
    pub epoch: Epoch,
    /// How far the source servers' clocks may differ.
    pub clock_skew_micros: u64,
    /// The last entry folded.
    pub position: LogPosition,
    /// The owner's clock at that entry; it only rises.
    pub time: HybridTime,
    /// The key → tablet map.
    pub map: TabletMap,
    /// The streams, by number.
    pub streams: Vec<StreamRecord>,
    pub(crate) tables: Tables,
    /// The transactions that are not forgotten.
    pub transactions: Transactions,
    /// Later incarnations of ids that were used again, oldest first.
    pub(crate) reused: BTreeMap<ByteView, later_uses::LaterUses>,
    /// Rounds and who waits for them.
    pub discovery: Discovery,
    /// How far the start is.
    pub start: Start,
    /// What the replica tablets have to do.
    pub(crate) work: ReplicaWork,
    /// Transactions whose Commit record is known and that are not decided, by commit time.
    pub undecided: BTreeSet<(HybridTime, TransactionId)>,
    /// Finished transactions that safe time has not passed yet (common clock): a Commit record of theirs may come again.
    pub(crate) above_safe: BTreeSet<(HybridTime, TransactionId)>,
    /// The largest hybrid time decided.
    pub last_time: HybridTime,
    /// Safe time, and the entry that established it.
    pub safe: Option<(LogPosition, HybridTime)>,
    /// Undecided branches by name (`release = "atomic"`): whose keys later ones may have to wait for.
    pub(crate) by_branch: BTreeMap<BranchId, TransactionId>,
    /// Which streams have passed a place at which the source did not know the transaction as running, where it is not known
    /// which of them would carry its Commit record.
    pub(crate) not_running: BTreeMap<TransactionId, BTreeSet<SourceTabletId>>,
    /// The last release of each replica tablet that was decided. Beside the rest in a snapshot.
    #[serde(skip)]
    pub released: BTreeMap<ReplicaTabletId, ReleaseId>,
    /// When the rows of streams that joined anew were missed, oldest first: one for each time, as streams are. Beside the
    /// rest in a snapshot.
    #[serde(skip)]
    pub absences: Vec<Absence>,
    /// Names that outlive their transactions, by stream, oldest first. Beside the rest in a snapshot.
    #[serde(skip)]
    pub(crate) open_names: BTreeMap<SourceTabletId, VecDeque<OpenName>>,
    /// How each stream's tables are published ([`crate::coordinator::Scope`]). Beside the rest in a
    /// snapshot.
    #[serde(skip)]
    pub(super) scopes: BTreeMap<SourceTabletId, BTreeMap<String, String>>,
    /// With a common clock: the streams that began together. Beside the rest in a snapshot, as the next three are.
    #[serde(skip)]
    pub generation: Generation,
    /// Streams that their service named, and no configuration.
    #[serde(skip)]
    pub(crate) adopted: BTreeMap<String, Adoption>,
    #[serde(skip)]
    pub disputes: Disputes,
    #[serde(skip)]
    pub(crate) markers: markers::Markers,
    #[serde(skip)]
    pub local: LocalState,
    #[serde(skip)]
    pub incidents: Incidents,
    /// What the log does not say.
    #[serde(skip)]
    pub(crate) agenda: Agenda,
}

impl State {
    /// A stream by number.
    #[must_use]
    pub fn stream(&self, stream: SourceTabletId) -> Option<&StreamRecord> {
        self.streams.get(stream.0 as usize)
    }

    pub(crate) fn stream_mut(&mut self, stream: SourceTabletId) -> Option<&mut StreamRecord> {
        self.streams.get_mut(stream.0 as usize)
    }

    /// The stream of this name that has not left; else the last one that had it.
    #[must_use]
    pub fn stream_named(&self, name: &str) -> Option<&StreamRecord> {
        let named = || self.streams.iter().rev().filter(|stream| stream.name == name);
        named().find(|stream| !stream.left).or_else(|| named().next())
    }

    /// A stream's name, for people.
    #[must_use]
    pub fn stream_name(&self, stream: SourceTabletId) -> &str {
        self.stream(stream).map_or("?", |record| &record.name)
    }

    /// What a replica tablet has stored of each stream that has not left, as the log says: names, numbers and positions.
    #[must_use]
    pub fn stored_at(&self, tablet: ReplicaTabletId) -> Vec<(String, SourceTabletId, OpId)> {
        let stored = |record: &StreamRecord| record.stored.iter().find(|(at, _)| *at == tablet).map(|(_, upto)| *upto);
        let live = self.streams.iter().filter(|record| !record.left);
        live.filter_map(|record| Some((record.name.clone(), record.stream, stored(record)?))).collect()
    }

    pub(crate) fn head(&self, stream: SourceTabletId) -> Option<OpId> {
        self.stream(stream).filter(|record| !record.left).map(|record| record.head)
    }

    /// The stream that would carry the transaction's Commit record, where that is known and the stream goes on.
    pub(crate) fn carrier(&self, transaction: &Transaction) -> Option<SourceTabletId> {
        transaction.carrier().filter(|stream| self.stream(*stream).is_some_and(|record| !record.left))
    }

    pub(crate) fn is_undecided(&self, id: TransactionId) -> bool {
        self.transactions.get(id).is_some_and(|found| found.decision.is_none())
    }

    /// Looks again at every undecided transaction, the oldest first.
    pub(crate) fn wake_all(&mut self) {
        let undecided = self.transactions.iter().filter(|t| t.decision.is_none());
        let mut undecided: Vec<TransactionId> = undecided.map(|t| t.id).collect();
        undecided.sort_unstable();
        undecided.into_iter().for_each(|id| self.agenda.push(id));
    }

    /// Looks again at those who wait for this transaction: for its writes, or for its id.
    pub(super) fn wake_waiters(&mut self, id: TransactionId) {
        if !self.reused.is_empty()
            && let Some(later) = self.transactions.get(id).and_then(|found| self.reused.get_mut(&found.source.id))
        {
            later.pass_ended(&self.transactions);
        }
        self.agenda.wake_waiters(id);
    }

    /// The newest place at which a stream spoke of a branch: it may be forgotten only once that is acknowledged.
    pub(super) fn mention(&mut self, id: TransactionId, stream: SourceTabletId, opened: Option<OpId>, at: OpId) {
        let Some(transaction) = self.transactions.get_mut(id) else { return };
        let found = match opened {
            Some(opened) => transaction.branches.iter_mut().find(|b| b.stream == stream && b.opened == opened),
            None => transaction.branches.iter_mut().find(|b| b.stream == stream),
        };
        let branch = match found {
            Some(branch) => branch,
            None => {
                let bystander = Branch { bystander: true, ..Branch::new(stream, at) };
                transaction.branches.push(bystander);
                let last = transaction.branches.len() - 1;
                &mut transaction.branches[last]
            }
        };
        branch.mentioned = branch.mentioned.max(at);
        if branch.unacknowledged {
            return;
        }
        // One that has left acknowledges nothing any more; its branch may still turn out to be of another use of the id.
        if let Some(record) = self.streams.get_mut(stream.0 as usize)
            && !record.left
            && at > record.acknowledged
        {
            branch.unacknowledged = true;
            record.unacknowledged.push_back((at, id));
        }
    }

    /// Passes every place of a stream that the cut may pass, and names the transaction at the first that it may not.
    pub(super) fn advance_cut(&mut self, stream: SourceTabletId) {
        while let Some(record) = self.streams.get_mut(stream.0 as usize) {
            let Some(&place) = record.places.front() else { return };
            match place {
                Place::Prepare { transaction, opened } => {
                    record.places.pop_front();
                    if let Some(found) = self.transactions.get_mut(transaction)
                        && let Some(branch) = found.branch_mut(stream, opened)
                    {
                        branch.inside = true;
                        if found.commit.is_some() {
                            self.agenda.push(transaction);
                        }
                    }
                }
                Place::Commit { transaction } => {
                    if self.transactions.get(transaction).is_some_and(|t| t.decision.is_none()) {
                        self.agenda.push(transaction);
                        return;
                    }
                    record.places.pop_front();
                }
            }
        }
    }

    /// Whether the transaction's commit is the first place that the cut has not passed, in some stream.
    pub(super) fn at_cut(&self, transaction: &Transaction) -> bool {
        transaction.branches.iter().any(|branch| {
            branch.ended
                && self.stream(branch.stream).and_then(|s| s.places.front()).is_some_and(
                    |place| matches!(place, Place::Commit { transaction: first } if *first == transaction.id),
                )
        })
    }
}
