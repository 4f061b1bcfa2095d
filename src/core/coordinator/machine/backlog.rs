//! Discovery within a backlog. After an outage the only round is at the backlog's end, and waiting
//! for it would keep every transaction until there in memory.
//!
//! Later transactions can take its place. Suppose that T committed on server A before U was prepared
//! there, and that U has committed on server B. All branches are prepared before any commits, so a
//! branch of T on B precedes that commit in B's stream. In case U is really two transactions with
//! one gid, the servers' clocks must confirm the order.
//!
//! Two servers that share no transactions give no such evidence. So once memory is full, their clocks alone
//! decide, with a margin. That assumes nothing new: a branch that was prepared later than a commit by those
//! clocks belongs to another use of its gid anyway (`state/uses.rs`).

use super::Coordinator;
use crate::coordinator::log::Item;
use crate::coordinator::state::{CommitRecord, Round, StartPhase, State, Transaction};
use crate::limits::CLOCKS_ALONE_MARGIN_MICROS;
use crate::record::{HybridTime, OpId, SourceTabletId};
use std::time::Duration;

/// What the transactions in memory show about one stream.
#[derive(Clone)]
pub(super) struct Progress {
    /// For each stream, a position up to which it was written before this stream's head.
    follows: Vec<OpId>,
    /// The latest time that the stream has carried, by its server's clock.
    time: HybridTime,
    /// The position and time of its last branch. Unlike `time`, this recovers from a clock that has jumped.
    last: (OpId, HybridTime),
    branches: usize,
    undecided: usize,
}

/// Returns the progress of every stream, indexed by its ID.
fn progress(state: &State) -> Vec<Progress> {
    let follows = vec![OpId::ZERO; state.streams.len()];
    let none = Progress {
        follows,
        time: HybridTime::MIN,
        last: (OpId::ZERO, HybridTime::MIN),
        branches: 0,
        undecided: 0,
    };
    let mut all = vec![none; state.streams.len()];
    for Transaction { branches, commit, decision, .. } in state.transactions.iter() {
        for branch in branches {
            let progress = &mut all[branch.stream.0 as usize];
            progress.branches += 1;
            progress.undecided += usize::from(decision.is_none());
            let own = commit.as_ref().filter(|_| branch.ended && branches.len() == 1);
            let time = own.map_or(branch.prepared_at, |commit| commit.time);
            progress.time = progress.time.max(time);
            if time > HybridTime::MIN {
                progress.last = progress.last.max((branch.opened, time));
            }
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

/// Returns the streams that have not passed a round.
fn behind(state: &State, round: &Round) -> impl Iterator<Item = SourceTabletId> {
    let is_behind = |(stream, at): &&(_, OpId)| state.head(*stream).is_some_and(|head| head < *at);
    round.positions.iter().filter(is_behind).map(|(stream, _)| *stream)
}

impl Progress {
    /// Whether the clocks show that this stream has carried everything up to some time after another server's commit.
    pub(super) fn is_well_past(&self, commit: HybridTime, after: Duration, state: &State) -> bool {
        let (_, time) = self.last;
        let ahead = time.micros().saturating_sub(commit.micros());
        let uncertainty = state.clock_skew_micros.saturating_add(CLOCKS_ALONE_MARGIN_MICROS);
        Duration::from_micros(ahead.saturating_sub(uncertainty)) > after
    }

    /// Whether this stream has carried its branch of a committed transaction, if there is one.
    fn has_passed(&self, stream: SourceTabletId, transaction: &Transaction, state: &State) -> bool {
        let is_later = transaction.commit.as_ref().is_some_and(|commit| {
            self.time.micros() > commit.time.micros().saturating_add(state.clock_skew_micros)
        });
        transaction.branches.iter().filter(|branch| branch.ended).any(|branch| {
            branch.stream == stream
                || is_later && branch.last_position < self.follows[branch.stream.0 as usize]
        })
    }
}

impl Coordinator {
    /// Decides what need not wait for the end of a backlog, and finds the streams that may pause. Scans every
    /// transaction.
    pub(super) fn scan_backlog(&mut self, now: HybridTime) {
        let state = self.state();
        if state.start != StartPhase::Complete
            || state.discovery.rounds.is_empty() && state.markers.oldest_open().is_none()
        {
            return;
        }
        let progress = progress(state);
        let is_full = self.backpressure.is_full(state.transactions.len());
        self.backpressure.scan.ahead = self.discover_in_backlog(now, &progress, is_full);
        if is_full {
            self.backpressure.scan.may_have_part = self.abandon_parts_in_backlog(now, &progress);
        }
    }

    /// Completes discovery where later transactions allow it. Returns the streams that fill the
    /// memory, except one that the oldest remaining transaction needs.
    fn discover_in_backlog(
        &mut self,
        now: HybridTime,
        progress: &[Progress],
        is_full: bool,
    ) -> Vec<SourceTabletId> {
        let state = self.state();
        if state.discovery.rounds.is_empty() {
            return Vec::new();
        }
        let of = |stream: &SourceTabletId| &progress[stream.0 as usize];
        let has_passed = |stream: SourceTabletId, transaction: &Transaction| {
            let is_well_past = |commit: &CommitRecord| {
                of(&stream).is_well_past(commit.time, Duration::ZERO, state)
            };
            of(&stream).has_passed(stream, transaction, state)
                || is_full && transaction.commit.as_ref().is_some_and(is_well_past)
        };
        let mut discovered = Vec::new();
        let mut oldest = None;
        for round in &state.discovery.rounds {
            for transaction in
                round.waiting.iter().filter_map(|id| state.transactions.undiscovered(*id))
            {
                let time = |t: &Transaction| t.commit.as_ref().map(|commit| commit.time);
                if behind(state, round).all(|stream| has_passed(stream, transaction)) {
                    discovered.push(transaction.id);
                } else if oldest.is_none_or(|(_, oldest)| time(transaction) < time(oldest)) {
                    oldest = Some((round, transaction));
                }
            }
        }
        let share = self.settings.max_transactions / state.live_streams().count().max(1) / 2;
        // If most transactions are decided, they wait only for the replica.
        let oldest = oldest.filter(|_| state.undecided.len() * 2 >= state.transactions.len());
        let needed = oldest.and_then(|(round, oldest)| {
            // Best is a missing stream whose own transactions do not pile up.
            let is_cheap =
                |stream: &_| of(stream).undecided <= share && !has_passed(*stream, oldest);
            behind(state, round).min_by_key(|stream| (!is_cheap(stream), of(stream).time))
        });
        let streams = state.live_streams().map(|record| record.stream);
        let ahead = streams
            .filter(|stream| of(stream).branches > share && needed != Some(*stream))
            .collect();
        discovered.into_iter().for_each(|id| self.log.add(now, Item::Discovered(id)));
        ahead
    }
}
