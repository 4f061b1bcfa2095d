//! Tables of one's own, and which local transactions have committed. Those that are open are not in the log.

use super::{Piece, ReadPoint, State};
use crate::coordinator::log::{CommitOrder, LocalItem};
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, LocalHorizon, LocalTable, LocalTransactionId, LogPosition, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct LocalState {
    /// Those that are not dropped.
    pub tables: BTreeMap<TableId, LocalTable>,
    /// How many there have been.
    pub created: u32,
    pub horizon: LocalHorizon,
    /// The last commit or drop. Their times rise with their positions.
    last: (LogPosition, HybridTime),
    /// When each transaction committed, until it has aged.
    committed: BTreeMap<LocalTransactionId, HybridTime>,
    /// The highest id that has left `committed`.
    forgotten: LocalTransactionId,
}

/// What the log knows of a local transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LocalOutcome {
    Committed(HybridTime),
    /// Whoever gave its id says whether it still may.
    NotCommitted,
    TooLongAgo,
}

impl LocalState {
    #[must_use]
    pub fn last(&self) -> ReadPoint {
        ReadPoint { position: self.last.0, time: self.last.1 }
    }

    #[must_use]
    pub fn outcome(&self, transaction: LocalTransactionId) -> LocalOutcome {
        match self.committed.get(&transaction) {
            Some(time) => LocalOutcome::Committed(*time),
            None if transaction <= self.forgotten && !planted(Bug::ForgottenIsAborted) => LocalOutcome::TooLongAgo,
            None => LocalOutcome::NotCommitted,
        }
    }

    /// Who committed at this time, if that was a short while ago.
    #[must_use]
    pub fn committed_at(&self, time: HybridTime) -> Option<LocalTransactionId> {
        self.committed.iter().rev().find(|(_, at)| **at == time).map(|(transaction, _)| *transaction)
    }

    /// Whether outcomes or versions wait for a later horizon.
    #[must_use]
    pub fn is_aging(&self) -> bool {
        !self.committed.is_empty() || self.horizon.aged < self.last.1
    }
}

impl State {
    pub(super) fn fold_local(&mut self, item: &LocalItem) {
        match item {
            LocalItem::Created(table) => {
                self.local.created += 1;
                self.local.tables.insert(table.id, table.clone());
            }
            LocalItem::Dropped { table, time, .. } => {
                self.local.tables.remove(table);
                self.fold_local_time(*time);
            }
            LocalItem::Committed { transaction, time, .. } => {
                self.local.committed.insert(*transaction, *time);
                self.fold_local_time(*time);
            }
            LocalItem::Horizon(horizon) => {
                let local = &mut self.local;
                local.horizon = *horizon;
                while let Some(first) = local.committed.first_entry().filter(|first| first.key().time < horizon.aged) {
                    local.forgotten = local.forgotten.max(first.remove_entry().0);
                }
            }
        }
        // A tablet server that is too old for these items never hears one: it refuses before the first table is created.
        if self.local.created > 0 {
            self.work.push(self.position, Piece::Local(Box::new(item.clone())));
        }
    }

    fn fold_local_time(&mut self, time: HybridTime) {
        self.local.last = (self.position, time);
        // Where the leader gives all times, safe time follows this one as it does any other commit's.
        if self.commit_order != CommitOrder::CommonClock {
            self.last_time = self.last_time.max(time);
        }
    }
}
