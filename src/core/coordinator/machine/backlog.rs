//! Discovery within a backlog. After an outage the only round is at the backlog's end, and waiting
//! for it would keep every transaction until there in memory.
//!
//! Later transactions can take its place. Suppose that T committed on server A before U was prepared
//! there, and that U has committed on server B. All branches are prepared before any commits, so a
//! branch of T on B precedes that commit in B's stream. In case U is really two transactions with
//! one gid, the servers' clocks must confirm the order.

use super::Coordinator;
use crate::coordinator::log::Item;
use crate::coordinator::state::{StartPhase, State, Transaction};
use crate::record::{HybridTime, OpId, SourceTabletId};

/// What the transactions in memory show about one stream.
#[derive(Clone)]
struct Progress {
    /// For each stream, a position up to which it was written before this stream's head.
    follows: Vec<OpId>,
    last_prepared_at: HybridTime,
    branches: usize,
}

/// Returns the progress of every stream, indexed by its ID.
fn progress(state: &State) -> Vec<Progress> {
    let follows = vec![OpId::ZERO; state.streams.len()];
    let none = Progress { follows, last_prepared_at: HybridTime::MIN, branches: 0 };
    let mut all = vec![none; state.streams.len()];
    for Transaction { branches, commit, .. } in state.transactions.iter() {
        for branch in branches {
            let progress = &mut all[branch.stream.0 as usize];
            progress.branches += 1;
            progress.last_prepared_at = progress.last_prepared_at.max(branch.prepared_at);
            // A PREPARE from before the slot arrives at the position of its commit.
            let prepared =
                branches.iter().filter(|b| !b.ended || b.opened.term < b.last_position.term);
            for other in prepared.filter(|_| branch.ended && commit.is_some()) {
                let follows = &mut progress.follows[other.stream.0 as usize];
                *follows = other.opened.max(*follows);
            }
        }
    }
    all
}

impl Progress {
    /// Whether this stream has carried its branch of a committed transaction, if there is one.
    fn has_passed(&self, stream: SourceTabletId, transaction: &Transaction, state: &State) -> bool {
        let is_later = transaction.commit.as_ref().is_some_and(|commit| {
            self.last_prepared_at.micros()
                > commit.time.micros().saturating_add(state.clock_skew_micros)
        });
        transaction.branches.iter().filter(|branch| branch.ended).any(|branch| {
            branch.stream == stream
                || is_later && branch.last_position < self.follows[branch.stream.0 as usize]
        })
    }
}

impl Coordinator {
    /// Completes discovery where later transactions allow it. Returns the streams that fill the
    /// memory, and that the oldest remaining transaction does not need. Scans every transaction.
    pub(super) fn discover_in_backlog(&mut self, now: HybridTime) -> Vec<SourceTabletId> {
        let state = self.state();
        if state.discovery.rounds.is_empty() || state.start != StartPhase::Complete {
            return Vec::new();
        }
        let progress = progress(state);
        let (mut discovered, mut needed) = (Vec::new(), Vec::new());
        for round in &state.discovery.rounds {
            for transaction in
                round.waiting.iter().filter_map(|id| state.transactions.undiscovered(*id))
            {
                let mut behind = round
                    .positions
                    .iter()
                    .filter(|&&(stream, at)| {
                        state.head(stream).is_some_and(|head| head < at)
                            && !progress[stream.0 as usize].has_passed(stream, transaction, state)
                    })
                    .peekable();
                if behind.peek().is_none() {
                    discovered.push(transaction.id);
                } else if needed.is_empty() {
                    needed.extend(behind.map(|(stream, _)| *stream));
                }
            }
        }
        if state.undecided.len() * 2 < state.transactions.len() {
            // Most transactions wait only for the replica.
            needed.clear();
        }
        let share = self.settings.max_transactions / state.live_streams().count().max(1) / 2;
        let ahead = state.live_streams().map(|record| record.stream).filter(|stream| {
            progress[stream.0 as usize].branches > share && !needed.contains(stream)
        });
        let ahead = ahead.collect();
        discovered.into_iter().for_each(|id| self.log.add(now, Item::Discovered(id)));
        ahead
    }
}
