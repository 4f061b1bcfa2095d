//! Deciding: what may be decided is, safe time moves, and readers are told how far they may read.

use super::groups::{Groups, Readiness};
use super::pending_log::PendingLog;
use super::reading::ReadPoints;
use super::{Coordinator, invariants};
use crate::coordinator::log::{CommitOrder, Item, Outcome};
use crate::coordinator::state::{Missing, ReadPoint, Start, State, Transaction, Undecided};
use crate::limits::LOCAL_HORIZON_EVERY;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, OpId, SourceTabletId, TransactionId};
use std::collections::BTreeMap;

/// For each stream a transaction that held up a copy the last time one was looked for, and up to where: it is asked for again
/// before all are looked through.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct Blockers(BTreeMap<SourceTabletId, (OpId, TransactionId)>);

impl Blockers {
    /// Whether everything is decided that committed in the stream at or below the position.
    pub(super) fn is_decided_upto(&mut self, state: &State, stream: SourceTabletId, position: OpId) -> bool {
        if self.0.get(&stream).is_some_and(|(at, id)| *at <= position && state.is_undecided(*id)) {
            return false;
        }
        let found = state.undecided_upto(stream, position);
        if let Undecided::Transaction(id) = found {
            self.0.insert(stream, (position, id));
        }
        found == Undecided::None
    }
}

impl Coordinator {
    /// Decides what may be decided, moves safe time, and opens the replica to readers.
    pub(super) fn settle(&mut self, now: HybridTime) {
        let Self { log, groups, read_points, settings, .. } = self;
        Decider { log, groups, read_points, has_gate: settings.gate, is_without_source: settings.is_without_source }
            .settle(now);
        debug_assert_eq!(invariants::broken(self), None);
    }
}

/// All that deciding reads and changes.
struct Decider<'a> {
    log: &'a mut PendingLog,
    groups: &'a mut Groups,
    read_points: &'a mut ReadPoints,
    /// See [`super::Settings::gate`].
    has_gate: bool,
    /// See [`super::Settings::is_without_source`].
    is_without_source: bool,
}

impl Decider<'_> {
    fn settle(&mut self, now: HybridTime) {
        while let Some(id) = self.log.agenda().pop().or_else(|| self.next_to_fill()) {
            self.look_at(now, id);
        }
        if let Some(time) = self.safe_time(now)
            && self.log.state().safe.is_none_or(|(_, known)| known < time)
        {
            self.log.add(now, Item::SafeTime { time });
            self.read_points.establish(ReadPoint { position: self.log.state().position, time });
        }
        let over = self.is_over()
            || (planted(Bug::ReadersBeforeFirstCut) && matches!(self.log.state().start, Start::FirstCut { .. }));
        if over {
            self.read_points.open_from(self.log.state().position);
        }
    }

    /// Decides a transaction, or notes whom it waits for.
    fn look_at(&mut self, now: HybridTime, id: TransactionId) {
        let state = self.log.state();
        let Some(transaction) = state.transactions.get(id).filter(|t| t.decision.is_none()) else { return };
        if transaction.doomed && !planted(Bug::AbortIsCommit) {
            return self.abort(now, id);
        }
        if state.markers.heard() > 0 {
            return match self.groups.examine(state, id) {
                Readiness::Ready(members) => self.commit_together(now, &members),
                Readiness::Needs(need) => self.log.agenda().await_earlier(need, id),
                Readiness::Lacks(member, missing) => self.await_other(member, missing),
            };
        }
        let holds =
            |missing: &Missing| !transaction.doomed && (self.has_gate || !matches!(missing, Missing::Applying(_)));
        match state.missing(transaction).filter(holds) {
            None => self.decide(now, id, Outcome::Commit(self.commit_time(transaction, now))),
            Some(missing) => self.await_other(id, missing),
        }
    }

    /// Where a transaction lacks something of another, that one's news wake it.
    fn await_other(&mut self, id: TransactionId, missing: Missing) {
        let state = self.log.state();
        let other = match missing {
            Missing::EarlierWrite(earlier) => Some(earlier),
            Missing::GidInUse(_) => state.transactions.get(id).and_then(|t| state.earlier_use(t)).map(|t| t.id),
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
        // Only where its Commit record turned out to be that of another use of its gid.
        if self.groups.contains(id) {
            *self.groups = Groups::default();
            self.log.wake_all();
        }
    }

    fn commit_together(&mut self, now: HybridTime, members: &[TransactionId]) {
        let all = members.iter().filter_map(|id| self.log.state().transactions.get(*id));
        let Some(time) = all.map(|member| self.commit_time(member, now)).max() else { return };
        match members {
            [alone] => self.decide(now, *alone, Outcome::Commit(time)),
            _ => self.log.add(now, Item::CommittedTogether { transactions: members.to_vec(), time }),
        }
    }

    /// With a common clock: the oldest undecided transaction, if it only waited for all before it.
    fn next_to_fill(&self) -> Option<TransactionId> {
        let state = self.log.state();
        let (_, id) = state.undecided.first().filter(|_| state.commit_order == CommitOrder::CommonClock)?;
        let first = state.transactions.get(*id).filter(|first| first.filling_stream().is_some())?;
        state.missing(first).is_none().then_some(*id)
    }

    /// Whether readers may be served: the start is over, and once every table was copied. What is copied later is hidden
    /// from them by itself.
    fn is_over(&self) -> bool {
        self.log.state().start == Start::Over
            && (self.log.state().safe.is_some() || self.log.state().copies_are_shown())
    }

    /// The source's commit time where it has a common clock; else a time above every one in the log, close to the
    /// source's.
    fn commit_time(&self, transaction: &Transaction, now: HybridTime) -> HybridTime {
        let said = transaction.commit.as_ref().map_or(now, |commit| commit.time);
        match self.log.state().commit_order {
            CommitOrder::CommonClock => said,
            CommitOrder::Ordered | CommitOrder::Atomic if planted(Bug::TimesOfServers) => said,
            CommitOrder::Ordered | CommitOrder::Atomic => self.log.state().last_time.next().max(said.min(now)),
        }
    }

    /// The largest hybrid time at which a read is complete (rule "safe time"). Without a common clock it is the last commit's, and before
    /// the first one the time at which the start was over: later commits are given later ones.
    fn safe_time(&self, now: HybridTime) -> Option<HybridTime> {
        if self.is_without_source && self.log.state().streams.is_empty() {
            return self.local_safe_time(now);
        }
        if self.log.state().commit_order != CommitOrder::CommonClock {
            let nothing_yet = self.log.state().last_time == HybridTime::MIN;
            let time = if nothing_yet { now } else { self.log.state().last_time };
            return (self.is_over() && !self.log.state().streams.is_empty()).then_some(time);
        }
        if self.log.state().generation.is_joining() || !self.log.state().generation.doubted.is_empty() {
            return None;
        }
        let mut live = self.log.state().streams.iter().filter(|stream| !stream.left).peekable();
        live.peek()?;
        let heard = live.map(|s| s.safe_time_heard.then_some(s.safe_time));
        let heard = if planted(Bug::SafeTimeIsLargest) {
            heard.max()??
        } else if planted(Bug::SafeTimeWithoutSilent) {
            heard.flatten().min()?
        } else {
            heard.min()??
        };
        let undecided = self.log.state().undecided.first().map(|(time, _)| time.previous());
        Some(undecided.map_or(heard, |time| time.min(heard)))
    }

    /// Without a source: a next replica of the tables of one's own needs one, which also moves while nothing commits.
    fn local_safe_time(&self, now: HybridTime) -> Option<HybridTime> {
        let state = self.log.state();
        let is_stale = |(_, safe): (_, HybridTime)| safe.seconds_behind(now) >= LOCAL_HORIZON_EVERY.as_secs_f64();
        let idle = if state.safe.is_none_or(is_stale) { now } else { HybridTime::MIN };
        (state.local.created > 0).then(|| state.local.last().time.max(idle))
    }
}
