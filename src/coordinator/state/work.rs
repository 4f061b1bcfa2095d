//! What the replica tablets have to do, in log order, until every one that it concerns has durably done it.

use super::transaction::tablets_of;
use super::{Branch, State, TableSwitch, Work};
use crate::coordinator::log::{LocalItem, Outcome};
use crate::planted::{Bug, planted};
use crate::record::{BranchId, LogPosition, ReplicaTabletId, SourceTabletId, TableId, TransactionId};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// Something that the replica tablets must do, in log order.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Piece {
    /// Carry out a transaction's decision.
    Decided(TransactionId),
    /// Throw away one branch of a transaction that goes on, or that was aborted before the branch was heard of.
    Discarded {
        branch: BranchId,
        tablets: SmallVec<[ReplicaTabletId; 4]>,
    },
    /// Apply a branch that was heard of after its transaction's decision: only without the gate.
    Late {
        transaction: TransactionId,
        branch: BranchId,
    },
    /// Change what readers see of one stream's part of a table.
    Switched {
        stream: SourceTabletId,
        table: TableId,
        switch: TableSwitch,
    },
    /// Throw away what a stream that left had stored, but for these branches; sorted.
    Left {
        stream: SourceTabletId,
        kept: Vec<BranchId>,
    },
    /// Commit these transactions as one.
    Together(Box<[TransactionId]>),
    Local(Box<LocalItem>),
}

impl Piece {
    /// The transaction that it belongs to, where one is known by it.
    pub(crate) fn transaction(&self) -> Option<TransactionId> {
        self.transactions().first().copied()
    }

    fn transactions(&self) -> &[TransactionId] {
        match self {
            Self::Decided(transaction) | Self::Late { transaction, .. } => std::slice::from_ref(transaction),
            Self::Together(transactions) => transactions,
            Self::Discarded { .. } | Self::Switched { .. } | Self::Left { .. } | Self::Local(_) => &[],
        }
    }
}

/// What is to be done, and how far each replica tablet is.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReplicaWork {
    /// The log position up to which each replica tablet has durably applied the log.
    applied: BTreeMap<ReplicaTabletId, LogPosition>,
    /// In log order.
    queue: VecDeque<(LogPosition, Piece)>,
}

impl ReplicaWork {
    /// The replica has these tablets.
    pub(super) fn expect(&mut self, tablets: impl Iterator<Item = ReplicaTabletId>) {
        tablets.for_each(|tablet| _ = self.applied.entry(tablet).or_default());
    }

    pub(super) fn push(&mut self, position: LogPosition, piece: Piece) {
        self.queue.push_back((position, piece));
    }

    /// How far a tablet has durably applied the log, as far as the log knows.
    pub(crate) fn applied(&self, tablet: ReplicaTabletId) -> Option<LogPosition> {
        self.applied.get(&tablet).copied()
    }

    pub(crate) fn all(&self) -> &VecDeque<(LogPosition, Piece)> {
        &self.queue
    }

    /// What entries above this position ask for.
    pub(crate) fn after(&self, position: LogPosition) -> impl Iterator<Item = &(LogPosition, Piece)> {
        self.queue.range(self.queue.partition_point(|(at, _)| *at <= position)..)
    }

    /// What one entry asks for.
    pub(crate) fn at(&self, position: LogPosition) -> impl Iterator<Item = &(LogPosition, Piece)> {
        let first = self.queue.partition_point(|(at, _)| *at < position);
        self.queue.range(first..).take_while(move |(at, _)| *at == position)
    }

    /// A tablet has durably applied the log up to here. Answers what stands behind the place where it was before: of that, some may
    /// be over now.
    fn advance(&mut self, tablet: ReplicaTabletId, through: LogPosition) -> VecDeque<(LogPosition, Piece)> {
        let applied = self.applied.entry(tablet).or_default();
        let before = std::mem::replace(applied, through.max(*applied));
        self.queue.split_off(self.queue.partition_point(|(position, _)| *position <= before))
    }
}

impl State {
    /// The branches of the transactions that a piece of work is about.
    fn branches_of<'a>(&'a self, piece: &'a Piece) -> impl Iterator<Item = &'a Branch> {
        piece.transactions().iter().filter_map(|id| self.transactions.get(*id)).flat_map(|found| &found.branches)
    }

    /// The tablets that a piece of work concerns.
    pub(crate) fn concerned(&self, piece: &Piece) -> Vec<ReplicaTabletId> {
        match piece {
            Piece::Discarded { tablets, .. } => tablets.to_vec(),
            Piece::Switched { .. } | Piece::Left { .. } => self.map.tablets.iter().map(|tablet| tablet.id).collect(),
            Piece::Local(item) => {
                self.map.tablets.iter().map(|tablet| tablet.id).filter(|id| item.concerns(*id)).collect()
            }
            Piece::Decided(_) | Piece::Late { .. } | Piece::Together(_) => tablets_of(self.branches_of(piece)).to_vec(),
        }
    }

    /// What a piece of work asks of a tablet; `None` where nothing, or where it has durably done it.
    pub(crate) fn asks(&self, position: LogPosition, piece: &Piece, tablet: ReplicaTabletId) -> Option<Work> {
        if self.work.applied(tablet).is_some_and(|applied| applied >= position) {
            return None;
        }
        let late = match piece {
            Piece::Discarded { branch, tablets } => {
                return tablets.contains(&tablet).then(|| Work::Discard { branches: vec![*branch] });
            }
            Piece::Switched { stream, table, switch } => {
                return Some(Work::TableSwitch { stream: *stream, table: *table, switch: *switch });
            }
            Piece::Left { stream, kept } => return Some(Work::Left { stream: *stream, kept: kept.clone() }),
            Piece::Local(item) => return item.concerns(tablet).then(|| Work::Local(LocalItem::clone(item))),
            Piece::Decided(_) | Piece::Together(_) => None,
            Piece::Late { branch, .. } => Some(*branch),
        };
        let transaction = self.transactions.get(piece.transaction()?)?;
        let here = |b: &&Branch| b.tablets.contains(&tablet) && late.is_none_or(|late| b.id() == late);
        let mut branches: Vec<BranchId> = self.branches_of(piece).filter(here).map(Branch::id).collect();
        if branches.is_empty() {
            return None;
        }
        branches.sort_unstable();
        Some(match transaction.decision?.outcome {
            Outcome::Abort => Work::Discard { branches },
            Outcome::Commit(time) => {
                Work::Commit { transaction: transaction.id, time, branches, tablets: self.concerned(piece) }
            }
        })
    }

    /// Whether every tablet that a piece of work concerns has durably done it.
    fn is_done(&self, position: LogPosition, piece: &Piece) -> bool {
        let done = |tablet: &ReplicaTabletId| self.work.applied(*tablet).is_none_or(|applied| applied >= position);
        match piece {
            Piece::Discarded { tablets, .. } => tablets.iter().all(done),
            Piece::Switched { .. } | Piece::Left { .. } => self.map.tablets.iter().all(|tablet| done(&tablet.id)),
            Piece::Local(item) => self.map.tablets.iter().all(|tablet| !item.concerns(tablet.id) || done(&tablet.id)),
            Piece::Decided(_) | Piece::Late { .. } | Piece::Together(_) => {
                let mut tablets = self.branches_of(piece).flat_map(|b| &b.tablets);
                if planted(Bug::ForgottenWhenOneApplied) { tablets.any(done) } else { tablets.all(done) }
            }
        }
    }

    /// A tablet has durably applied the log up to here: the work that only it was waited for is over.
    pub(super) fn fold_applied(&mut self, tablet: ReplicaTabletId, through: LogPosition) {
        for (position, piece) in self.work.advance(tablet, through) {
            if position > through || !self.is_done(position, &piece) {
                self.work.push(position, piece);
            } else if !matches!(piece, Piece::Late { .. }) {
                piece.transactions().iter().for_each(|id| self.fold_all_applied(*id));
            }
        }
    }
}
