//! The list of transactions to evaluate again.
//!
//! Applying a log item never decides anything. It puts the transactions that may have become ready
//! on the agenda, and `deciding.rs` takes them from there. This avoids scanning all
//! transactions after every input.

use super::MarkerError;
use super::evicted::EvictedTransactions;
use crate::record::{TableId, TransactionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};

/// Transient work lists. They are not part of the state: after a restore, every open transaction is
/// evaluated, which rebuilds them. Ignored when states are compared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Agenda {
    /// Transactions whose gate may have opened.
    candidates: VecDeque<TransactionId>,
    /// For each transaction, those that wait for its earlier write (`release = "atomic"`) or its
    /// earlier use of an ID.
    waiters: BTreeMap<TransactionId, BTreeSet<TransactionId>>,
    /// The undecided transactions of PostgreSQL servers that have no Commit record.
    pub(crate) uncommitted: BTreeSet<TransactionId>,
    /// Tables whose schema has changed since the set was last taken; `None` until it is first
    /// taken.
    changed_tables: Option<BTreeSet<TableId>>,
    /// Evicted transactions that a backup cut needs.
    pub(crate) evicted: EvictedTransactions,
    /// Marker errors to report to operators.
    pub(crate) marker_errors: VecDeque<(MarkerError, String)>,
}

impl Agenda {
    /// Schedules a transaction whose gate may have opened.
    pub(crate) fn push(&mut self, id: TransactionId) {
        // Only consecutive duplicates are dropped. Evaluating a transaction twice is harmless.
        if self.candidates.back() != Some(&id) {
            self.candidates.push_back(id);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<TransactionId> {
        self.candidates.pop_front()
    }

    /// Records that a transaction waits for an earlier one.
    pub(crate) fn await_earlier(&mut self, earlier: TransactionId, id: TransactionId) {
        self.waiters.entry(earlier).or_default().insert(id);
    }

    /// Schedules the transactions that wait for this one.
    pub(super) fn wake_waiters(&mut self, id: TransactionId) {
        let woken = self.waiters.remove(&id).unwrap_or_default();
        for id in woken {
            self.push(id);
        }
    }

    /// Returns the number of transactions that others wait for.
    pub(crate) fn awaited_count(&self) -> usize {
        self.waiters.len()
    }

    /// Records that a table's schema has changed.
    pub(crate) fn schema_changed(&mut self, table: TableId) {
        if let Some(changed) = &mut self.changed_tables {
            changed.insert(table);
        }
    }

    /// Whether [`Self::take_changed_tables`] has been called.
    pub(crate) fn were_tables_taken(&self) -> bool {
        self.changed_tables.is_some()
    }

    /// Returns the tables whose schema has changed since the last call; `None` on the first call.
    pub(crate) fn take_changed_tables(&mut self) -> Option<BTreeSet<TableId>> {
        self.changed_tables.replace(BTreeSet::new())
    }
}

impl PartialEq for Agenda {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Hash for Agenda {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
