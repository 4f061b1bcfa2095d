//! The replica tablets' work queue, in log order. An item stays until every affected tablet has
//! durably applied it.
//!
//! A `WorkItem` is stored once for all tablets, and mostly just refers to a transaction.
//! `delivery.rs` calls `work_for` to expand it into the `Work` for one tablet.

use super::transaction::tablets_of;
use super::{Branch, CommitState, HoldChange, TableSwitch, Work};
use crate::coordinator::log::{LocalItem, Outcome};
use crate::coordinator::tables::Alteration;
use crate::planted::{Bug, planted};
use crate::record::{
    BranchId, LogPosition, ReplicaTabletId, SourceTabletId, TableId, TransactionId,
};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// One item of work for the replica tablets.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WorkItem {
    /// Apply a transaction's decision.
    Decided(TransactionId),
    /// Discard one branch of a transaction that continues without it, or that was aborted before
    /// the branch arrived.
    Discarded { branch: BranchId, tablets: SmallVec<ReplicaTabletId, 4> },
    /// Apply a branch that arrived after its transaction's decision. Happens only without the gate.
    Late { transaction: TransactionId, branch: BranchId },
    /// Change which rows of one stream's part of a table are visible.
    Switched { stream: SourceTabletId, table: TableId, switch: TableSwitch },
    /// Discard what a stream that left had stored, except for the `retained` branches, which are
    /// sorted.
    Left { stream: SourceTabletId, retained: Vec<BranchId> },
    /// Commit these transactions as one.
    Together(Box<[TransactionId]>),
    /// Apply a change to the local tables.
    Local(Box<LocalItem>),
    /// Begin or end a hold on a replica that is read directly.
    Hold(HoldChange),
    /// Alter tables without a copy.
    Alter(Vec<Alteration>),
}

impl WorkItem {
    /// Returns the transaction that the item refers to, if any. A group is known by its first
    /// member.
    pub(crate) fn transaction(&self) -> Option<TransactionId> {
        self.transactions().first().copied()
    }

    fn transactions(&self) -> &[TransactionId] {
        match self {
            Self::Decided(transaction) | Self::Late { transaction, .. } => {
                std::slice::from_ref(transaction)
            }
            Self::Together(transactions) => transactions,
            Self::Discarded { .. }
            | Self::Switched { .. }
            | Self::Left { .. }
            | Self::Local(_)
            | Self::Hold(_)
            | Self::Alter(_) => &[],
        }
    }
}

/// The outstanding work, and each replica tablet's progress.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct ReplicaWork {
    /// The log position up to which each replica tablet has durably applied the log.
    applied: BTreeMap<ReplicaTabletId, LogPosition>,
    /// In log order.
    queue: VecDeque<(LogPosition, WorkItem)>,
}

impl ReplicaWork {
    /// Registers the replica's tablets.
    pub(super) fn add_tablets(&mut self, tablets: impl Iterator<Item = ReplicaTabletId>) {
        for tablet in tablets {
            self.applied.entry(tablet).or_default();
        }
    }

    pub(crate) fn push(&mut self, position: LogPosition, item: WorkItem) {
        self.queue.push_back((position, item));
    }

    /// Returns how far a tablet has durably applied the log, according to the log.
    pub fn applied(&self, tablet: ReplicaTabletId) -> Option<LogPosition> {
        self.applied.get(&tablet).copied()
    }

    pub(crate) fn all(&self) -> &VecDeque<(LogPosition, WorkItem)> {
        &self.queue
    }

    /// Returns the work of the entries after this position.
    pub(crate) fn after(
        &self,
        position: LogPosition,
    ) -> impl Iterator<Item = &(LogPosition, WorkItem)> {
        self.queue.range(self.queue.partition_point(|(at, _)| *at <= position)..)
    }

    /// Returns the work of one entry.
    pub(crate) fn at(
        &self,
        position: LogPosition,
    ) -> impl Iterator<Item = &(LogPosition, WorkItem)> {
        let first = self.queue.partition_point(|(at, _)| *at < position);
        self.queue.range(first..).take_while(move |(at, _)| *at == position)
    }

    /// Records that a tablet has durably applied the log up to `through`. Removes and returns the
    /// work after its previous position, some of which may now be complete.
    fn advance(
        &mut self,
        tablet: ReplicaTabletId,
        through: LogPosition,
    ) -> VecDeque<(LogPosition, WorkItem)> {
        let applied = self.applied.entry(tablet).or_default();
        let before = std::mem::replace(applied, through.max(*applied));
        self.queue.split_off(self.queue.partition_point(|(position, _)| *position <= before))
    }
}

impl CommitState {
    /// Counts the undecided records, and the decisions that some tablet has not applied durably.
    #[must_use]
    pub fn unapplied(&self) -> usize {
        self.undecided.len() + self.work.all().len()
    }

    /// Returns the branches of the transactions that a work item refers to.
    fn branches_of<'a>(&'a self, work_item: &'a WorkItem) -> impl Iterator<Item = &'a Branch> {
        work_item
            .transactions()
            .iter()
            .filter_map(|id| self.transactions.get(*id))
            .flat_map(|found| &found.branches)
    }

    /// Returns the tablets that a work item affects.
    pub(crate) fn affected_tablets(&self, work_item: &WorkItem) -> Vec<ReplicaTabletId> {
        match work_item {
            WorkItem::Discarded { tablets, .. } => tablets.to_vec(),
            WorkItem::Switched { .. }
            | WorkItem::Left { .. }
            | WorkItem::Hold(_)
            | WorkItem::Alter(_) => self.map.tablets.iter().map(|tablet| tablet.id).collect(),
            WorkItem::Local(item) => self
                .map
                .tablets
                .iter()
                .map(|tablet| tablet.id)
                .filter(|id| item.concerns(*id))
                .collect(),
            WorkItem::Decided(_) | WorkItem::Late { .. } | WorkItem::Together(_) => {
                tablets_of(self.branches_of(work_item)).to_vec()
            }
        }
    }

    /// Passes a tablet's share of a work item to `deliver`, unless it has durably applied it. A
    /// span yields a decision for each of its transactions.
    pub(crate) fn work_for(
        &self,
        position: LogPosition,
        work_item: &WorkItem,
        tablet: ReplicaTabletId,
        mut deliver: impl FnMut(Work),
    ) {
        if self.work.applied(tablet).is_some_and(|applied| applied >= position) {
            return;
        }
        let Some(work) = self.share_of(work_item, tablet) else { return };
        // In a group, a span's transactions are a part of one decision.
        let span = match work_item {
            WorkItem::Decided(id) => self.transactions.get(*id).and_then(|t| t.span.as_ref()),
            _ => None,
        };
        match (work, span) {
            (Work::Commit { transaction, time, branches, tablets }, Some(span)) => {
                for ((id, time), branch) in (transaction.0..).zip(span.times(time)).zip(branches) {
                    deliver(Work::Commit {
                        transaction: TransactionId(id),
                        time,
                        branches: vec![branch],
                        tablets: tablets.clone(),
                    });
                }
            }
            (work, _) => deliver(work),
        }
    }

    fn share_of(&self, work_item: &WorkItem, tablet: ReplicaTabletId) -> Option<Work> {
        match work_item {
            WorkItem::Discarded { branch, tablets } => {
                tablets.contains(&tablet).then(|| Work::Discard { branches: vec![*branch] })
            }
            WorkItem::Switched { stream, table, switch } => {
                Some(Work::TableSwitch { stream: *stream, table: *table, switch: *switch })
            }
            WorkItem::Left { stream, retained } => {
                Some(Work::Left { stream: *stream, retained: retained.clone() })
            }
            WorkItem::Local(item) => {
                item.concerns(tablet).then(|| Work::Local(LocalItem::clone(item)))
            }
            WorkItem::Hold(change) => Some(Work::Hold(*change)),
            WorkItem::Alter(alterations) => Some(Work::Alter(alterations.clone())),
            WorkItem::Decided(_) | WorkItem::Together(_) => {
                self.decision_for(work_item, tablet, None)
            }
            WorkItem::Late { branch, .. } => self.decision_for(work_item, tablet, Some(*branch)),
        }
    }

    /// Returns the decision on the branches that wrote to a tablet, or only on the `late` one.
    fn decision_for(
        &self,
        work_item: &WorkItem,
        tablet: ReplicaTabletId,
        late: Option<BranchId>,
    ) -> Option<Work> {
        let transaction = self.transactions.get(work_item.transaction()?)?;
        let here =
            |b: &&Branch| b.tablets.contains(&tablet) && late.is_none_or(|late| b.id() == late);
        let mut branches: Vec<BranchId> = Vec::new();
        for member in work_item.transactions().iter().filter_map(|id| self.transactions.get(*id)) {
            for branch in member.branches.iter().filter(here) {
                branches.extend(member.stored_branches(branch));
            }
        }
        if branches.is_empty() {
            return None;
        }

        // This puts each stream's branches in the order in which they opened.
        branches.sort_unstable();
        Some(match transaction.decision?.outcome {
            Outcome::Abort => Work::Discard { branches },
            Outcome::Commit(time) => Work::Commit {
                transaction: transaction.id,
                time,
                branches,
                tablets: self.affected_tablets(work_item),
            },
        })
    }

    /// Whether every affected tablet has durably applied a work item.
    fn is_done(&self, position: LogPosition, work_item: &WorkItem) -> bool {
        let done = |tablet: &ReplicaTabletId| {
            self.work.applied(*tablet).is_none_or(|applied| applied >= position)
        };
        match work_item {
            WorkItem::Discarded { tablets, .. } => tablets.iter().all(done),
            WorkItem::Switched { .. }
            | WorkItem::Left { .. }
            | WorkItem::Hold(_)
            | WorkItem::Alter(_) => self.map.tablets.iter().all(|tablet| done(&tablet.id)),
            WorkItem::Local(item) => {
                self.map.tablets.iter().all(|tablet| !item.concerns(tablet.id) || done(&tablet.id))
            }
            WorkItem::Decided(_) | WorkItem::Late { .. } | WorkItem::Together(_) => {
                let mut tablets = self.branches_of(work_item).flat_map(|b| &b.tablets);
                if planted(Bug::EvictedWhenOneApplied) {
                    return tablets.any(done);
                }
                tablets.all(done)
            }
        }
    }

    /// Records that a tablet has durably applied the log up to `through`, and removes the work that
    /// was waiting only for this tablet.
    pub(super) fn apply_tablet_progress(&mut self, tablet: ReplicaTabletId, through: LogPosition) {
        // `advance` takes the tail off the queue, so pushing the unfinished items back keeps the
        // log order.
        for (position, work_item) in self.work.advance(tablet, through) {
            if position > through || !self.is_done(position, &work_item) {
                self.work.push(position, work_item);
            } else if !matches!(work_item, WorkItem::Late { .. }) {
                for id in work_item.transactions() {
                    self.mark_applied(*id);
                }
            }
        }
    }
}
