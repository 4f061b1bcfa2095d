//! Deciding the transactions that are ready, advancing safe time, and publishing read points.
//!
//! Applying an item puts the transactions whose gate may have opened on the agenda. `settle` asks
//! `state/gate.rs` what each of them lacks, and logs a decision for those that lack nothing. A
//! decision is an item too, so it may put further transactions on the agenda.

use super::cuts::CutFinder;
use super::groups::{Groups, Readiness};
use super::reading::ReadPoints;
use super::state::{CommitState, Missing, ReadPoint, StartPhase, Transaction, Undecided};
use super::time_order;
use crate::coordinator::Coordinator;
use crate::coordinator::invariants;
use crate::coordinator::log::{CommitOrder, Item, Outcome};
use crate::coordinator::pending_log::PendingLog;
use crate::limits::{CUT_SEARCHED_AT_ONCE, LOCAL_HORIZON_EVERY};
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, OpId, SourceTabletId, TransactionId};
use std::collections::BTreeMap;

/// For each stream, the transaction that last blocked a copy, and the position that was checked. It
/// is checked first, to avoid scanning all transactions.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(crate) struct Blockers {
    by_stream: BTreeMap<SourceTabletId, (OpId, TransactionId)>,
}

impl Blockers {
    /// Whether every transaction that committed in the stream at or before the position is decided.
    pub(crate) fn is_decided_upto(
        &mut self,
        state: &CommitState,
        stream: SourceTabletId,
        position: OpId,
    ) -> bool {
        // A transaction that blocked an earlier position also blocks this one.
        if let Some(&(checked_at, blocker)) = self.by_stream.get(&stream)
            && checked_at <= position
            && state.is_undecided(blocker)
        {
            return false;
        }

        let found = state.undecided_upto(stream, position);
        if let Undecided::Transaction(id) = found {
            self.by_stream.insert(stream, (position, id));
        }
        found == Undecided::None
    }
}

impl Coordinator {
    /// Decides every transaction that is ready, advances safe time, and opens the replica to
    /// readers.
    pub(crate) fn settle(&mut self, now: HybridTime) {
        self.settle_searching(now, CUT_SEARCHED_AT_ONCE);
    }

    /// Like [`Self::settle`], and searches for cuts unless more than `undecided_max` transactions
    /// are waiting.
    pub(crate) fn settle_searching(&mut self, now: HybridTime, undecided_max: usize) {
        let in_time_order = self.decides_in_time_order();
        let mut decider = Decider {
            log: &mut self.log,
            groups: &mut self.groups,
            read_points: &mut self.read_points,
            in_time_order,
            has_gate: self.settings.gate,
            is_without_source: self.settings.is_without_source,
        };
        decider.settle(now, undecided_max);
        debug_assert_eq!(invariants::broken(self), None);
    }
}

/// The state that deciding reads and changes.
struct Decider<'a> {
    log: &'a mut PendingLog,
    groups: &'a mut Groups,
    read_points: &'a mut ReadPoints,
    /// Whether commits are left to [`time_order`].
    in_time_order: bool,
    /// See [`crate::coordinator::Settings::gate`].
    has_gate: bool,
    /// See [`crate::coordinator::Settings::is_without_source`].
    is_without_source: bool,
}

impl Decider<'_> {
    fn settle(&mut self, now: HybridTime, undecided_max: usize) {
        self.work_through_agenda(now);
        if (1..=undecided_max).contains(&self.log.commits().undecided.len()) {
            self.commit_cuts(now);
        }
        if self.in_time_order {
            time_order::decide(self.log, self.read_points, now);
        }

        // Safe time comes after the decisions, because an undecided commit holds it back.
        if let Some(time) = self.safe_time(now)
            && self.log.commits().safe.is_none_or(|(_, known)| known < time)
        {
            self.log.add(now, Item::SafeTime { time });
            self.read_points.establish(ReadPoint { position: self.log.commits().position, time });
        }

        if self.may_serve_readers() {
            self.read_points.open_from(self.log.commits().position);
        }
        if planted(Bug::ReadersBeforeFirstCut)
            && matches!(self.log.commits().start, StartPhase::FirstCut { .. })
        {
            self.read_points.open_from(self.log.commits().position);
        }
    }

    /// A decision can put further transactions on the agenda, so this runs until it is empty.
    fn work_through_agenda(&mut self, now: HybridTime) {
        while let Some(id) = self.log.agenda().pop().or_else(|| self.next_to_fill()) {
            self.evaluate(now, id);
        }
    }

    /// Commits the sets of transactions that wait only for each other (`cuts.rs`).
    fn commit_cuts(&mut self, now: HybridTime) {
        let mut finder = CutFinder::default();
        let state = self.log.commits();
        match state.commit_order {
            CommitOrder::CommonClock => {}
            CommitOrder::Ordered => {
                while let Some(members) = finder.next_in_order(self.log.commits()) {
                    self.commit_cut(now, &members);
                }
            }
            CommitOrder::Atomic => {
                // `groups` finds the cycles that contain no guess.
                let all = state.undecided.iter().filter_map(|(_, id)| state.transactions.get(*id));
                let mut seeds: Vec<_> = all.filter(|t| t.guess.is_some()).map(|t| t.id).collect();
                seeds.sort_unstable();
                for seed in seeds {
                    if let Some(members) = finder.around(self.log.commits(), seed) {
                        self.commit_cut(now, &members);
                    }
                }
            }
        }
    }

    fn commit_cut(&mut self, now: HybridTime, members: &[TransactionId]) {
        self.groups.forget(members);
        self.commit_together(now, members);
        self.work_through_agenda(now);
    }

    /// Decides a transaction, or records what it waits for.
    fn evaluate(&mut self, now: HybridTime, id: TransactionId) {
        let state = self.log.commits();
        let Some(transaction) = state.transactions.get(id).filter(|t| t.decision.is_none()) else {
            return;
        };

        let mut must_abort = transaction.doomed;
        if planted(Bug::AbortIsCommit) {
            must_abort = false;
        }
        if must_abort {
            self.abort(now, id);
            return;
        }

        // In time order, only aborts are decided here. `time_order::decide` makes the commits.
        if self.in_time_order {
            return;
        }
        // Once there are markers, transactions can wait for each other in cycles, and so are
        // decided in groups (rule "markers").
        if state.markers.total() > 0 && state.commit_order == CommitOrder::Atomic {
            match self.groups.examine(state, id) {
                Readiness::Ready(members) => self.commit_together(now, &members),
                Readiness::Needs(need) => self.log.agenda().await_earlier(need, id),
                Readiness::Lacks(member, missing) => self.await_other(member, missing),
            }
            return;
        }

        let mut missing = state.missing(transaction);
        if !self.has_gate && matches!(missing, Some(Missing::Applying(_))) {
            missing = None;
        }
        if planted(Bug::AbortIsCommit) && transaction.doomed {
            missing = None;
        }

        match missing {
            None => self.decide(now, id, Outcome::Commit(self.commit_time(transaction, now))),
            Some(missing) => self.await_other(id, missing),
        }
    }

    /// If a transaction is waiting for another one, registers it to be woken when the other
    /// changes.
    fn await_other(&mut self, id: TransactionId, missing: Missing) {
        let state = self.log.commits();
        let other = match missing {
            Missing::EarlierWrite(earlier) => Some(earlier),
            Missing::GidInUse(_) => {
                state.transactions.get(id).and_then(|t| state.earlier_use(t)).map(|t| t.id)
            }
            // The other waits end with an item that puts the transaction on the agenda again.
            _ => None,
        };
        if let Some(other) = other {
            self.log.agenda().await_earlier(other, id);
        }
    }

    fn decide(&mut self, now: HybridTime, transaction: TransactionId, outcome: Outcome) {
        self.log.add(now, Item::Decision { transaction, outcome });
        if planted(Bug::DecidedAgain) {
            self.log.add(now, Item::Decision { transaction, outcome });
        }
    }

    fn abort(&mut self, now: HybridTime, id: TransactionId) {
        self.decide(now, id, Outcome::Abort);
        // A member of a group is aborted only if its Commit record turned out to belong to another
        // use of its gid.
        if self.groups.contains(id) {
            *self.groups = Groups::default();
            self.log.wake_all();
        }
    }

    /// Commits a group in one item, at the latest of its members' commit times.
    fn commit_together(&mut self, now: HybridTime, members: &[TransactionId]) {
        let all = members.iter().filter_map(|id| self.log.commits().transactions.get(*id));
        let Some(time) = all.map(|member| self.commit_time(member, now)).max() else { return };
        match members {
            [alone] => self.decide(now, *alone, Outcome::Commit(time)),
            _ => {
                self.log.add(now, Item::CommittedTogether { transactions: members.to_vec(), time })
            }
        }
    }

    /// With a common clock: returns the oldest undecided transaction, if it was only waiting for
    /// all earlier ones.
    fn next_to_fill(&self) -> Option<TransactionId> {
        let state = self.log.commits();
        if state.commit_order != CommitOrder::CommonClock || self.in_time_order {
            return None;
        }
        let (_, id) = state.undecided.first()?;
        let first = state.transactions.get(*id).filter(|first| first.filling_stream().is_some())?;
        state.missing(first).is_none().then_some(*id)
    }

    /// Whether readers may be served: the start phase is complete, and every table has been copied
    /// once. Tables that are copied later are hidden individually.
    fn may_serve_readers(&self) -> bool {
        let state = self.log.commits();
        state.start == StartPhase::Complete
            && (state.safe.is_some()
                || !self.log.state().is_held() && self.log.state().are_copies_visible())
    }

    /// Returns the source's commit time if there is a common clock; otherwise a time after every
    /// time in the log, close to the source's.
    fn commit_time(&self, transaction: &Transaction, now: HybridTime) -> HybridTime {
        let source_time = transaction.commit.as_ref().map_or(now, |commit| commit.time);
        if planted(Bug::SourceClocksTrusted) {
            return source_time;
        }
        if let Some(span) = &transaction.span {
            return span.commit_time(self.log.commits().last_time, now);
        }
        match self.log.commits().commit_order {
            CommitOrder::CommonClock => source_time,
            // The servers' clocks may disagree, but commit times must increase in log order. The
            // limit of `now` keeps one fast clock from moving all later times into the future.
            CommitOrder::Ordered | CommitOrder::Atomic => {
                self.log.commits().last_time.next().max(source_time.min(now))
            }
        }
    }

    /// Returns the largest hybrid time at which a read is complete (rule "safe time"). Without a
    /// common clock this is the time of the last commit or, before the first commit, the time at
    /// which the start phase completed: later commits are assigned later times.
    fn safe_time(&self, now: HybridTime) -> Option<HybridTime> {
        let state = self.log.commits();
        // Readers stay where they are during a hold (rule "hold").
        if self.log.state().is_held() {
            return None;
        }
        if self.is_without_source && state.streams.is_empty() {
            return self.local_safe_time(now);
        }
        if state.commit_order != CommitOrder::CommonClock {
            if !self.may_serve_readers() || state.streams.is_empty() {
                return None;
            }
            return Some(if state.last_time == HybridTime::MIN { now } else { state.last_time });
        }
        self.common_clock_safe_time()
    }

    /// Returns the smallest SafeTime of all streams, limited to just before the oldest undecided
    /// commit.
    fn common_clock_safe_time(&self) -> Option<HybridTime> {
        let state = self.log.commits();
        // A joining generation lacks its copy, and a doubted stream may have delivered transactions
        // that its source has lost (`state/generation.rs`).
        if state.generation.is_joining() || !state.generation.doubted.is_empty() {
            return None;
        }

        // A stream that has reported nothing gives `None`, which is less than any time.
        let by_stream = || state.live_streams().map(|s| s.has_safe_time.then_some(s.safe_time));
        let mut reported = by_stream().min()?;
        if planted(Bug::SafeTimeIsLargest) {
            reported = by_stream().max()?;
        }
        if planted(Bug::SafeTimeIgnoresSilentStreams) {
            reported = by_stream().flatten().min();
        }
        let reported = reported?;
        let undecided = state.undecided.first().map(|(time, _)| time.previous());
        Some(undecided.map_or(reported, |time| time.min(reported)))
    }

    /// Returns safe time when there is no source. A downstream replica of the local tables needs
    /// one that advances even while nothing commits.
    fn local_safe_time(&self, now: HybridTime) -> Option<HybridTime> {
        let state = self.log.commits();
        if state.local.created == 0 {
            return None;
        }

        let last_commit = state.local.last().time;
        let is_stale = state
            .safe
            .is_none_or(|(_, safe)| safe.seconds_behind(now) >= LOCAL_HORIZON_EVERY.as_secs_f64());
        Some(if is_stale { last_commit.max(now) } else { last_commit })
    }
}
