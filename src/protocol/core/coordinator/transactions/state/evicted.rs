//! Transactions that are evicted while a backup cut is being taken. They are retained because they
//! may still straddle the cut.

use super::{Marked, Transaction};
use crate::limits::CUT_TRANSACTIONS_MAX;

/// The retained transactions; `None` while no cut is being taken, or once there were too many.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvictedTransactions {
    retained: Option<RetainedForCut>,
}

/// The kinds of transactions that a cut could split (`backup_cut.rs`).
#[derive(Clone, Debug, Default)]
pub(crate) struct RetainedForCut {
    pub(crate) two_phase: Vec<Transaction>,
    pub(crate) marked: Vec<Marked>,
}

impl EvictedTransactions {
    /// Starts or stops retaining. Both discard what was retained so far.
    pub(crate) fn set_retaining(&mut self, keep: bool) {
        self.retained = keep.then(RetainedForCut::default);
    }

    /// Retains a transaction if it has or may have several branches, so that a cut can split it.
    pub(super) fn push(&mut self, transaction: &Transaction) {
        if let Some(retained) = self.within_limit()
            && (transaction.branches.len() > 1 || transaction.guess.is_some())
        {
            retained.two_phase.push(transaction.clone());
        }
    }

    pub(super) fn push_marked(&mut self, marked: Marked) {
        if let Some(retained) = self.within_limit() {
            retained.marked.push(marked);
        }
    }

    /// Returns the retained transactions. At the limit it discards them all and stops retaining,
    /// because a cut that is computed from only some of them could be wrong.
    fn within_limit(&mut self) -> Option<&mut RetainedForCut> {
        self.retained.take_if(|retained| {
            retained.two_phase.len() + retained.marked.len() >= CUT_TRANSACTIONS_MAX
        });
        self.retained.as_mut()
    }

    pub(crate) fn retained(&self) -> Option<&RetainedForCut> {
        self.retained.as_ref()
    }
}
