//! Completes discovery for the transactions of a backlog, without waiting for a round.
//!
//! Normally, all branches of a transaction are known once every stream has passed a *round*: the
//! servers' flush positions, read after the commit (`state/discovery.rs`). After an outage, the
//! only round is at the end of the backlog. Waiting for it would keep the whole backlog in memory,
//! so `handle_tick` looks for other evidence when many transactions are waiting.
//!
//! Later transactions provide that evidence. Suppose that T committed on server A before U was
//! prepared there, and that U has committed on server B. All branches are prepared before any
//! commits, so a branch of T on B precedes U's commit in B's stream.
//!
//! That takes U for one transaction. If its gid may not be unique, it therefore counts only if T's
//! gid is of that kind too, all its branches have committed, no gid is seen to be reused, and the
//! servers' clocks do not contradict the order. Without evidence, transactions wait until memory is
//! full, and are then decided under a hold (`stalls.rs`).

use super::staging_limit::Pause;
use super::state::{Branch, CommitState, Round, StartPhase, Transaction};
use crate::coordinator::Coordinator;
use crate::coordinator::log::Item;
use crate::coordinator::transactions::state::Span;
use crate::record::{HybridTime, OpId, SourceTabletId, TransactionId};

/// What the transactions in memory show about one stream.
#[derive(Clone)]
pub(super) struct Progress {
    /// Indexed by stream ID: a position that the other server had already written when this
    /// stream's server wrote its head.
    follows: Vec<OpId>,
    /// The same, according to the gids that may not be unique.
    seems_to_follow: Vec<OpId>,
    /// The latest time that the stream has carried, by its server's clock.
    time: HybridTime,
    /// How many of its branches are in memory.
    branches: usize,
    /// How many of those branches are undecided.
    pub(super) undecided: usize,
}

/// Returns the progress of every stream, indexed by its ID.
fn progress(state: &CommitState) -> Vec<Progress> {
    let none = Progress {
        follows: vec![OpId::ZERO; state.streams.len()],
        seems_to_follow: vec![OpId::ZERO; state.streams.len()],
        time: HybridTime::MIN,
        branches: 0,
        undecided: 0,
    };
    let may_confuse_uses = state.may_confuse_uses();
    let mut all = vec![none; state.streams.len()];
    for transaction @ Transaction { branches, commit, decision, .. } in state.transactions.iter() {
        for branch in branches {
            let progress = &mut all[branch.stream.0 as usize];
            progress.branches += transaction.count();
            if decision.is_none() {
                progress.undecided += transaction.count();
            }

            // With several branches, the commit time may come from another server's clock.
            let time = match commit {
                Some(commit) if branch.ended && branches.len() == 1 => {
                    transaction.span.as_deref().and_then(Span::last_time).unwrap_or(commit.time)
                }
                _ => branch.prepared_at,
            };
            progress.time = progress.time.max(time);
            let is_guessed = transaction.guess.is_some();
            let is_doubtful = || may_confuse_uses || branches.iter().any(|b| !b.ended);
            if !branch.ended || commit.is_none() || is_guessed && is_doubtful() {
                continue;
            }
            let positions =
                if is_guessed { &mut progress.seems_to_follow } else { &mut progress.follows };

            // This branch has committed, so the stream follows every PREPARE of its transaction.
            // Not all positions show that: a PREPARE from before the slot arrives at the position
            // of its commit.
            let prepared =
                branches.iter().filter(|b| !b.ended || b.opened.term < b.last_position.term);
            for other in prepared {
                let follows = &mut positions[other.stream.0 as usize];
                *follows = other.opened.max(*follows);
            }
        }
    }
    all
}

/// Returns the streams that have not passed a round.
fn behind(state: &CommitState, round: &Round) -> impl Iterator<Item = SourceTabletId> {
    let is_behind = |(stream, at): &&(_, OpId)| state.head(*stream).is_some_and(|head| head < *at);
    round.positions.iter().filter(is_behind).map(|(stream, _)| *stream)
}

impl Progress {
    /// Whether this stream has carried its branch of a committed transaction, if there is one.
    fn has_passed(&self, stream: SourceTabletId, transaction: &Transaction) -> bool {
        let is_plausible = transaction.guess.is_some()
            && transaction.commit.as_ref().is_some_and(|commit| self.time > commit.time);

        // Either the branch has committed in this very stream, or this stream follows a position
        // after its commit on another server (T and U in the module documentation).
        let follows = |branch: &Branch| {
            let index = branch.stream.0 as usize;
            branch.stream == stream
                || branch.last_position < self.follows[index]
                || is_plausible && branch.last_position < self.seems_to_follow[index]
        };
        let mut branches = transaction.branches.iter();
        if !transaction.is_guessed() {
            return branches.any(|branch| branch.ended && follows(branch));
        }
        // Each branch may really belong to another transaction, and each outcome is needed.
        branches.all(|branch| if branch.ended { follows(branch) } else { branch.stream != stream })
    }
}

/// The progress of all streams during one scan.
struct Backlog<'a> {
    state: &'a CommitState,
    progress: &'a [Progress],
}

impl<'a> Backlog<'a> {
    /// Returns the transactions that every stream has passed, and the oldest of the others.
    fn discover(&self) -> (Vec<TransactionId>, Option<(&'a Round, &'a Transaction)>) {
        let state = self.state;
        let commit_time =
            |transaction: &Transaction| transaction.commit.as_ref().map(|commit| commit.time);
        let mut discovered = Vec::new();
        let mut oldest = None;
        for round in &state.discovery.rounds {
            for &id in &round.waiting {
                let Some(transaction) = state.transactions.undiscovered(id) else { continue };
                if self.is_discovered(round, transaction) {
                    discovered.push(id);
                } else if oldest
                    .is_none_or(|(_, oldest)| commit_time(transaction) < commit_time(oldest))
                {
                    oldest = Some((round, transaction));
                }
            }
        }
        // A guessed transaction is listed once for each commit.
        discovered.sort_unstable();
        discovered.dedup();
        (discovered, oldest)
    }

    fn is_discovered(&self, round: &Round, transaction: &Transaction) -> bool {
        if !transaction.is_guessed() {
            return behind(self.state, round).all(|stream| self.has_passed(stream, transaction));
        }

        // Its other commits may wait for later rounds, so passing this one is not enough.
        let has_passed = |stream| {
            self.has_passed(stream, transaction)
                || self.state.discovery.has_proved(transaction, stream, self.state.head(stream))
        };
        transaction.branches.iter().all(|branch| branch.ended)
            && !self.state.is_ambiguous(transaction)
            && self.state.counted_streams().all(has_passed)
    }

    /// Pauses the streams that have passed the oldest undiscovered transaction, and are ahead of
    /// the others. One that is not ahead may yet bring the evidence by which the others pass it.
    fn pause_for(&self, round: &Round, oldest: &Transaction) -> Option<Pause> {
        let undecided = |stream: &SourceTabletId| self.progress(*stream).undecided;
        let needed: Vec<_> =
            behind(self.state, round).filter(|stream| !self.has_passed(*stream, oldest)).collect();
        let awaited = needed.iter().copied().max_by_key(undecided)?;
        let streams = self.state.live_streams().map(|record| record.stream);
        let paused = streams.filter(|stream| undecided(stream) > undecided(&awaited)).collect();
        Some(Pause::Stream { awaited, paused })
    }

    fn progress(&self, stream: SourceTabletId) -> &Progress {
        &self.progress[stream.0 as usize]
    }

    /// Whether a stream can bring no further branch of a committed transaction.
    fn has_passed(&self, stream: SourceTabletId, transaction: &Transaction) -> bool {
        self.progress(stream).has_passed(stream, transaction)
    }

    /// Chooses the stream that must keep running for the oldest undiscovered transaction.
    fn needed_stream(
        &self,
        round: &Round,
        oldest: &Transaction,
        share: usize,
    ) -> Option<SourceTabletId> {
        behind(self.state, round).min_by_key(|&stream| {
            // Prefer a stream that has not passed the transaction, and that is within its share of
            // memory. Among equals, choose the stream that is furthest behind in time.
            let progress = self.progress(stream);
            let is_preferred = progress.undecided <= share && !self.has_passed(stream, oldest);
            (!is_preferred, progress.time)
        })
    }
}

impl Coordinator {
    /// Decides what need not wait for the end of a backlog, and finds the streams that may pause.
    /// Scans every transaction.
    pub(crate) fn scan_backlog(&mut self, now: HybridTime) {
        let state = self.commits();
        let has_waits = !state.discovery.rounds.is_empty() || state.markers.oldest_open().is_some();
        let is_full = self.backpressure.is_full(state.transactions.len());
        if state.start == StartPhase::Complete && has_waits {
            let progress = progress(state);
            self.backpressure.scan.ahead = self.discover_in_backlog(now, &progress);
            if is_full {
                self.backpressure.scan.may_have_part = self.streams_with_part(&progress);
            }
        }
        if is_full {
            self.settle_searching(now, usize::MAX);
            self.force_if_full(now);
        }
    }

    /// Returns how many transactions in memory one stream may account for. Backpressure ends at
    /// half the limit, and each stream gets an equal share of that half.
    pub(super) fn memory_share(&self) -> usize {
        self.settings.max_transactions / self.commits().live_streams().count().max(1) / 2
    }

    /// Completes discovery as far as the streams allow, and finds those that may pause for the
    /// staging limit.
    pub(super) fn pause_for_discovery(&mut self, now: HybridTime) -> Option<Pause> {
        let state = self.commits();
        // While memory is full, `scan_backlog` chooses. Two choices could together pause every
        // stream.
        if state.discovery.rounds.is_empty() || self.backpressure.is_full(state.transactions.len())
        {
            return None;
        }
        let backlog = Backlog { state, progress: &progress(state) };
        let (discovered, oldest) = backlog.discover();
        let pause = oldest.and_then(|(round, oldest)| backlog.pause_for(round, oldest));
        for id in discovered {
            self.log.add(now, Item::Discovered(id));
        }
        pause
    }

    pub(super) fn streams_with_undecided(&self) -> Vec<SourceTabletId> {
        let progress = progress(self.commits());
        let streams = self.commits().live_streams().map(|record| record.stream);
        streams.filter(|stream| progress[stream.0 as usize].undecided > 0).collect()
    }

    /// Completes discovery where later transactions allow it. Returns the streams that fill the
    /// memory, except one that the oldest remaining transaction needs.
    fn discover_in_backlog(
        &mut self,
        now: HybridTime,
        progress: &[Progress],
    ) -> Vec<SourceTabletId> {
        let state = self.commits();
        if state.discovery.rounds.is_empty() {
            return Vec::new();
        }
        let backlog = Backlog { state, progress };
        let (discovered, oldest) = backlog.discover();

        let share = self.memory_share();
        // If most transactions are decided, they wait only for the replica.
        let undecided = state.undecided.iter().filter_map(|(_, id)| state.transactions.get(*id));
        let are_most_decided =
            undecided.map(Transaction::count).sum::<usize>() * 2 < state.transactions.len();
        let needed = match oldest {
            Some((round, oldest)) if !are_most_decided => {
                backlog.needed_stream(round, oldest, share)
            }
            _ => None,
        };

        let ahead = state
            .live_streams()
            .map(|record| record.stream)
            .filter(|&stream| backlog.progress(stream).branches > share && needed != Some(stream))
            .collect();

        for id in discovered {
            self.log.add(now, Item::Discovered(id));
        }
        ahead
    }
}
