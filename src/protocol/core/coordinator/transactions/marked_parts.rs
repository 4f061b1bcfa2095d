//! Determines when a part of a marked transaction is overdue (rule "markers").
//!
//! The leader's clock alone would blame parts that are merely in a backlog, or in the WAL of an
//! unreachable server. So the clock only determines when to take a round: `parts_within` after the
//! first part arrived. Once every stream has passed that round, a part that has not arrived was not
//! committed in time. The timer restarts while a server does not respond, and in a new leader.
//! An overdue part is reported, and its transaction waits until an operator skips it.
//!
//! A server's first copy may contain a part whose marker no stream carries. So the copy becomes
//! visible only once everything is decided up to such a round, taken `parts_within` after the
//! server's slot was created. A marker does not say which server has a missing part. So the overdue
//! parts of the transactions that began before that round are taken to be in the copy. Those of
//! later transactions cannot be, however long the copy takes.

use super::backlog::Progress;
use super::state::{CommitState, Joining, Marked, MarkerError, StreamRecord};
use crate::coordinator::Coordinator;
use crate::coordinator::log::{Awaited, CLOCKS_UNRELATED, CommitOrder, GuessItem, Item};
use crate::limits::{PARTS_WITHIN, WAITING_LISTED};
use crate::problem::{Kind, Problem, command};
use crate::record::{HybridTime, OpId, SourceTabletId};
use std::collections::VecDeque;
use std::time::Duration;

/// The maximum time that one tick counts for, so that a clock jump does not abandon any part.
const TICK_MAX: Duration = Duration::from_secs(1);

type RoundPositions = Vec<(SourceTabletId, OpId)>;

/// How many marked transactions and slots the log had recorded at one point in time. No count ever
/// decreases.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
struct ObservedCounts {
    marked: u64,
    /// Slots of servers that rounds include, or once included.
    slots: usize,
    /// Like `slots`, but also of the joining servers that are still being copied.
    all_slots: usize,
}

impl ObservedCounts {
    fn now(state: &CommitState) -> Self {
        let counts = |record: &&StreamRecord| {
            record.slot.is_some() && record.joining != Some(Joining::Copying)
        };
        Self {
            marked: state.markers.total(),
            slots: state.streams.iter().filter(counts).count(),
            all_slots: state.streams.iter().filter(|record| record.slot.is_some()).count(),
        }
    }
}

/// Tracks the deadlines of marked transactions and first copies.
///
/// Instead of a timer for each, it observes their counts on every tick. An observation moves from
/// `recent` to `due` after `parts_within`, to `requested` when a round is requested, and to
/// `completed` when the round's positions arrive. Once every stream has passed those positions,
/// everything that the observation counted has timed out.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct PartsTimer {
    last_tick: Option<HybridTime>,
    /// The timer's own clock: the sum of the ticks, each limited to `TICK_MAX`.
    elapsed: Duration,
    /// Observations that are younger than `parts_within`, each with the value of `elapsed` when it
    /// was made.
    recent: VecDeque<(Duration, ObservedCounts)>,
    /// The newest observation that is older than `parts_within`.
    due: ObservedCounts,
    /// The value of `due` when the round in flight was requested.
    requested: Option<ObservedCounts>,
    /// The same for a completed round that some stream has not passed yet, with the round's
    /// positions.
    completed: Option<(ObservedCounts, RoundPositions)>,
    /// The highest slot count for which a round was passed.
    passed_slots: usize,
    /// The first round that was passed for that many slots.
    passed_round: RoundPositions,
    /// The highest count of all slots for which a round was passed.
    passed_all_slots: usize,
    /// The number of the last marked transaction when that round was passed.
    last_near_slots: u64,
    /// Whether a server failed to respond to the last round.
    is_stopped: bool,
    /// The number up to which the missing parts of marked transactions are overdue.
    overdue: u64,
    /// When this leader took over from a release that ignored this log's markers.
    ignored_until: Option<HybridTime>,
}

impl PartsTimer {
    /// Advances the timer, and makes the observations that are older than `within` due.
    fn tick(&mut self, now: HybridTime, observed: ObservedCounts, within: Duration) {
        let micros = self
            .last_tick
            .replace(now)
            .map_or(0, |then| now.micros().saturating_sub(then.micros()));
        self.elapsed += Duration::from_micros(micros).min(TICK_MAX);

        let newest = self.recent.back().map_or(self.due, |(_, newest)| *newest);
        if !self.is_stopped && observed != newest {
            self.recent.push_back((self.elapsed, observed));
        }
        while let Some((_, expired)) =
            self.recent.pop_front_if(|(at, _)| self.elapsed - *at >= within)
        {
            self.due = expired;
        }
    }

    /// Whether a round is needed to confirm that a deadline has passed, or to restart the timer.
    pub(super) fn needs_round(&self, state: &CommitState) -> bool {
        if self.is_stopped {
            return true;
        }
        let mut due = state.markers.open().take_while(|(number, _)| *number <= self.due.marked);
        let lacks_parts = self.due.marked > self.overdue && due.next().is_some();
        let has_new_slot =
            self.due.slots > self.passed_slots || self.due.all_slots > self.passed_all_slots;
        self.completed.is_none() && (has_new_slot || lacks_parts)
    }

    /// Records that a round was requested. It can confirm only the deadlines that are due by now.
    pub(super) fn round_requested(&mut self, state: &CommitState) {
        self.requested = self.needs_round(state).then_some(self.due);
    }

    /// Records a round's positions, and restarts the timer if it was stopped.
    pub(super) fn round_completed(&mut self, positions: &[(SourceTabletId, OpId)]) {
        self.is_stopped = false;
        if let Some(requested) = self.requested.take() {
            // Keep an earlier round, because the streams will pass it sooner.
            self.completed.get_or_insert_with(|| (requested, positions.to_vec()));
        }
    }

    /// Stops the timer, because a server has not responded. Every deadline starts again afterward.
    pub(super) fn round_failed(&mut self) {
        // A timer that has never ticked is not in use, and must not start asking for rounds.
        self.is_stopped = self.last_tick.is_some();
        self.due = ObservedCounts::default();
        self.requested = None;
        self.recent.clear();
    }

    /// Whether a stream has passed a round that began after the deadline of this marked
    /// transaction.
    fn is_past_deadline(&self, number: u64, stream: SourceTabletId, state: &CommitState) -> bool {
        let Some((observed, positions)) = &self.completed else { return false };
        number <= observed.marked
            && positions.iter().all(|(of, at)| *of != stream || state.head(stream) >= Some(*at))
    }

    /// Makes room for another round, if the completed one is too early for this marked transaction.
    fn discard_round_before(&mut self, number: u64) {
        self.completed
            .take_if(|(observed, _)| observed.marked < number && number <= self.due.marked);
    }

    /// Once every stream has passed the completed round, records what has timed out.
    fn pass_round(&mut self, state: &CommitState) {
        let is_passed = |(stream, at): &(SourceTabletId, OpId)| {
            state.head(*stream).is_none_or(|head| head >= *at)
        };
        let passed = self.completed.take_if(|(_, positions)| positions.iter().all(is_passed));
        let Some((observed, positions)) = passed else { return };
        if observed.slots > self.passed_slots {
            self.passed_slots = observed.slots;
            self.passed_round = positions;
        }
        if observed.all_slots > self.passed_all_slots {
            self.passed_all_slots = observed.all_slots;
            self.last_near_slots = state.markers.total();
        }
        self.overdue = self.overdue.max(observed.marked);
    }

    /// Returns the number of the last marked transaction that may have a part from before a slot.
    fn last_in_copies(&self, state: &CommitState) -> u64 {
        let is_past_all_slots = state.live_streams().all(|record| record.slot.is_some())
            && self.passed_all_slots == ObservedCounts::now(state).all_slots;
        if is_past_all_slots { self.last_near_slots } else { u64::MAX }
    }
}

impl Coordinator {
    /// Whether markers are configured, or one has arrived.
    fn expects_markers(&self) -> bool {
        self.settings.parts_within.is_some() || self.commits().markers.total() > 0
    }

    /// Notes whether the log's last owner ignored markers, as untorn 0.5 did in stream order.
    pub(crate) fn note_ignored_markers(&mut self, now: HybridTime) {
        let state = self.log.commits();
        let were_ignored = state.commit_order == CommitOrder::Ordered
            && state.safe.is_some()
            && state.clock_skew_micros != CLOCKS_UNRELATED;
        self.queries.parts.ignored_until = were_ignored.then_some(now);
    }

    /// Stops waiting for overdue parts that may have become visible before an upgrade, without
    /// their markers.
    fn skip_ignored_parts(&mut self, now: HybridTime, within: Duration) {
        let state = self.log.commits();
        let timer = &self.queries.parts;
        let Some(ignored_until) = timer.ignored_until else { return };
        let mut early = Vec::new();
        for (number, marked) in state.markers.open().take_while(|(n, _)| *n <= timer.overdue) {
            let first = marked.parts.first().and_then(|p| state.transactions.get(p.transaction));
            if let Some(commit) = first.and_then(|first| first.commit.as_ref())
                && ignored_until.seconds_behind(commit.time) <= within.as_secs_f64()
            {
                early.push(number);
            }
        }
        for number in early {
            self.log.add(now, Item::Guess(GuessItem::PartsSkipped { number }));
        }
    }

    /// Advances the timer, and abandons the overdue parts that may be in a first copy.
    pub(crate) fn abandon_overdue_parts(&mut self, now: HybridTime) {
        if !self.expects_markers() {
            return;
        }
        let state = self.log.commits();
        let timer = &mut self.queries.parts;
        let within = self.settings.parts_within.unwrap_or(PARTS_WITHIN);
        timer.tick(now, ObservedCounts::now(state), within);
        timer.pass_round(state);

        let upto = timer.overdue.min(timer.last_in_copies(state));
        let joining = state.live_streams().filter(|record| record.joining.is_some());
        let joining = Vec::from_iter(joining.map(|record| record.name.clone()));
        let is_copying = state.safe.is_none() || !joining.is_empty();
        if is_copying && state.markers.oldest_open().is_some_and(|oldest| oldest <= upto) {
            // The other parts may have arrived before the server joined, and so without a hold.
            for name in joining {
                self.log.hold_for(now, Awaited::Server(name));
            }
            self.log.add(now, Item::PartsGivenUp { upto });
        }
        self.skip_ignored_parts(now, within);
    }

    /// Returns the streams that may still bring the part which the oldest marked transaction lacks,
    /// and that have memory for it.
    pub(super) fn streams_with_part(&mut self, progress: &[Progress]) -> Vec<SourceTabletId> {
        let share = self.memory_share();
        let state = self.log.commits();
        let timer = &mut self.queries.parts;
        let Some(oldest) = state.markers.oldest_open() else { return Vec::new() };
        // If most transactions are decided, they wait only for the replica.
        if state.undecided.len() * 2 < state.transactions.len()
            || timer.is_stopped
            || oldest <= timer.overdue
        {
            return Vec::new();
        }

        timer.discard_round_before(oldest);
        let may_have_part = |stream: &SourceTabletId| {
            progress[stream.0 as usize].undecided <= share
                && !timer.is_past_deadline(oldest, *stream, state)
        };
        state.counted_streams().filter(may_have_part).collect()
    }

    /// Returns a problem for each of the oldest marked transactions whose parts are overdue.
    pub(super) fn overdue_parts(&self) -> Vec<Problem> {
        let state = self.commits();
        let overdue = state.markers.open().take_while(|(n, _)| *n <= self.queries.parts.overdue);
        let problem = |(_, marked): (u64, &Marked)| {
            let message = format!("readers wait, because {}", marked.describe_missing());
            Problem::new(Kind::TransactionUndecided, message)
                .with_remedy("commit the missing parts, or show the others without them")
                .with_command(command("skip", &marked.name()))
        };
        overdue.take(WAITING_LISTED).map(problem).collect()
    }

    /// Stops waiting for the missing parts of the marked transaction with this name. Returns
    /// whether there is one.
    pub(crate) fn skip_missing_parts(&mut self, now: HybridTime, name: &str) -> bool {
        let named = self.commits().markers.open().find(|(_, marked)| marked.name() == name);
        let Some((number, _)) = named else { return false };
        self.log.add(now, Item::Guess(GuessItem::PartsSkipped { number }));
        self.settle(now);
        true
    }

    /// Whether a server's first copy may contain a part of a marked transaction whose other parts
    /// are not decided.
    pub(crate) fn first_copies_wait_for_parts(&mut self) -> bool {
        if !self.expects_markers() {
            return false;
        }
        let state = self.log.commits();
        let timer = &self.queries.parts;

        // A round must have been passed since the newest slot's deadline, and everything up to that
        // round must be decided.
        let mut live =
            timer.passed_round.iter().filter(|(stream, _)| state.head(*stream).is_some());
        timer.passed_slots < ObservedCounts::now(state).slots
            || !live.all(|(stream, at)| self.blockers.is_decided_upto(state, *stream, *at))
    }

    /// Returns the next marker error to report to operators.
    pub fn poll_marker_error(&mut self) -> Option<(MarkerError, String)> {
        self.log.agenda().marker_errors.pop_front()
    }
}
