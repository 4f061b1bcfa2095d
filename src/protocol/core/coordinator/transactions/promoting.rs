//! Deciding what can still be decided when a promotion finds that source servers do not respond.
//!
//! A discovery round needs a response from every server. Without one, committed two-phase
//! transactions would wait forever, even if all their branches have arrived. The promotion lists
//! them with `undiscovered`, reads the remaining servers to the end of their WAL, and then calls
//! `handle_last_round`. Nothing will end a branch that is still prepared, so a transaction with a
//! matched gid is decided by its first commit.

use super::state::{StartPhase, StreamRecord, Transaction};
use crate::coordinator::log::Item;
use crate::coordinator::{Coordinator, Promise};
use crate::record::{HybridTime, TransactionId};

impl Coordinator {
    /// Returns the committed transactions that wait for a discovery round, or for an outcome.
    #[must_use]
    pub fn undiscovered(&self) -> Vec<TransactionId> {
        let state = self.commits();
        let committed = state.undecided.iter().filter_map(|(_, id)| state.transactions.get(*id));
        let waits = |t: &&Transaction| {
            t.is_guessed() || t.commit.as_ref().is_some_and(|commit| !commit.discovered)
        };
        committed.filter(waits).map(|t| t.id).collect()
    }

    /// Omits the transactions that only a promotion may decide, because replication would continue
    /// with a branch that can still be rolled back, or that belongs to another use of its gid.
    pub fn retain_certain(&self, committed: &mut Vec<TransactionId>) {
        let state = self.commits();
        let is_certain = |transaction: &Transaction| {
            state.unended_branch(transaction).is_none() && !state.is_ambiguous(transaction)
        };
        committed.retain(|id| state.transactions.get(*id).is_some_and(is_certain));
    }

    /// Completes discovery without a round. The servers in `passed` were read to the end of their
    /// WAL after these transactions had committed. Every other server must already have sent its
    /// branch.
    pub fn handle_last_round(
        &mut self,
        now: HybridTime,
        mut committed: Vec<TransactionId>,
        passed: &[String],
    ) -> Promise<()> {
        let state = self.commits();
        // A gid is unique on its server, so a branch under the transaction's own gid is the only
        // branch there. If the branch has a gid of its own, the server may have others.
        let has_only_branch = |transaction: &Transaction, stream| {
            transaction.branches.iter().any(|branch| {
                branch.stream == stream
                    && branch.applying
                    && transaction.gid_of(branch).as_bytes() == &*transaction.source.id
            })
        };
        let is_complete = |transaction: &Transaction| {
            let is_known = |record: &StreamRecord| {
                passed.contains(&record.name) || has_only_branch(transaction, record.stream)
            };
            // Nothing says which prepared branches belong to an unmatched gid.
            !state.is_unmatched(transaction) && state.live_streams().all(is_known)
        };

        // During the start phase, a stream may still send a branch that was prepared before its
        // slot existed.
        committed.retain(|id| {
            state.start == StartPhase::Complete
                && state.transactions.get(*id).is_some_and(is_complete)
        });
        for id in committed {
            self.log.add(now, Item::Discovered(id));
        }
        self.settle_searching(now, usize::MAX);
        self.log.promise(())
    }
}
