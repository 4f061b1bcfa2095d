//! Questions to the source's servers: rounds, the start fence, prepared and running transactions, nudges. One of a kind is
//! out at a time; one that failed is asked again at the next tick. No decision waits for the clock.

use super::marked_parts::PartsTimer;
use super::pending_log::PendingLog;
use super::{Coordinator, Output};
use crate::coordinator::log::{CommitOrder, Fence, Item};
use crate::coordinator::state::{Start, State, Transaction};
use crate::limits::{NUDGE_AFTER_MS, ORPHAN_CHECK_AFTER_MS, ORPHAN_CHECK_MAX};
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId, SourceTransactionId, TransactionId};
use std::collections::{BTreeMap, VecDeque};

/// What the source's servers were asked.
#[derive(Clone, Debug, Hash, PartialEq, Default)]
pub(super) struct Questions {
    round: QuestionState,
    fence: QuestionState,
    prepared: QuestionState,
    /// A server did not say how far it is when it was asked last.
    unanswered: bool,
    /// When a stream was last nudged.
    nudged: HybridTime,
    /// When orphans were last asked for.
    orphans_asked: HybridTime,
    /// Asks for rounds, too.
    pub(super) parts: PartsTimer,
}

impl Questions {
    /// See [`Questions::unanswered`].
    pub(super) fn is_unanswered(&self) -> bool {
        self.unanswered
    }

    /// A server that may have answered the round on its way is followed no more.
    pub(super) fn outdate_round(&mut self) {
        if self.round == QuestionState::OnItsWay {
            self.round = QuestionState::Outdated;
        }
    }

    /// Questions that failed may be asked again.
    pub(super) fn retry(&mut self) {
        for asked in [&mut self.round, &mut self.fence, &mut self.prepared] {
            if *asked == QuestionState::Failed {
                *asked = QuestionState::No;
            }
        }
    }

    /// What is asked when time has passed.
    pub(super) fn ask_what_is_due(&mut self, state: &State, now: HybridTime, outputs: &mut VecDeque<Output>) {
        if millis_since(self.nudged, now) >= NUDGE_AFTER_MS
            && let Some(stream) = state.lagging_stream()
        {
            self.nudged = now;
            outputs.push_back(Output::Nudge { stream });
        }
        if self.prepared == QuestionState::No
            && let Some((stream, transactions)) = state.still_prepared()
        {
            self.prepared = QuestionState::OnItsWay;
            outputs.push_back(Output::CheckPrepared { stream, transactions });
        }
        let is_due = millis_since(self.orphans_asked, now) >= ORPHAN_CHECK_AFTER_MS;
        if state.commit_order == CommitOrder::CommonClock && is_due {
            self.orphans_asked = now;
            ask_for_orphans(state, now, outputs);
        }
    }

    /// A round or the start fence, where one is wanted and not on its way.
    pub(super) fn next_question(&mut self, log: &mut PendingLog) -> Option<Output> {
        let state = log.state();
        if (!state.discovery.unproved.is_empty() || self.parts.wants_round(state))
            && self.round == QuestionState::No
            && matches!(state.start, Start::FirstCut { .. } | Start::Over)
        {
            self.round = QuestionState::OnItsWay;
            self.parts.round_asked(state);
            // What is heard from here on stands in a later entry: this round does not prove it.
            log.seal();
            let state = log.state();
            return Some(Output::TakeRound { begun_after: state.position, of: state.counted().collect() });
        }
        let mut live = state.streams.iter().filter(|stream| !stream.left).peekable();
        let starts = state.start == Start::Slots && live.peek().is_some() && live.all(|s| s.slot.is_some());
        // Every round that does not ask it began before this: one that is on its way names too few streams by now.
        if self.fence == QuestionState::No && (starts || !state.to_be_fenced().is_empty()) {
            self.fence = QuestionState::OnItsWay;
            return Some(Output::TakeFence { of: state.counted().collect() });
        }
        None
    }
}

/// A question that is out once at a time.
#[derive(Clone, Copy, Debug, Hash, Default, PartialEq, Eq)]
enum QuestionState {
    #[default]
    No,
    /// The answer has not come.
    OnItsWay,
    /// Its answer will not count.
    Outdated,
    /// The last one failed: asked again at the next tick.
    Failed,
}

impl Coordinator {
    /// What `TakeFence` found; nothing when a server did not answer (it will be asked for again).
    pub fn handle_fence(&mut self, now: HybridTime, fence: Option<Fence>) {
        self.questions.unanswered = fence.is_none();
        let Some(fence) = fence.and_then(|fence| Some(Fence { positions: self.of_counted(fence.positions)?, ..fence }))
        else {
            self.questions.fence = QuestionState::Failed;
            return;
        };
        self.questions.fence = QuestionState::No;
        let joining = self.state().to_be_fenced();
        if self.state().start == Start::Slots {
            self.log.add(now, Item::Fence(fence));
        } else if !joining.is_empty() {
            self.log.add(now, Item::JoinFence { streams: joining, fence });
        }
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);
    }

    /// The positions of the streams that rounds ask; none if one was left out, whose server could hold a branch.
    fn of_counted(&self, mut positions: Vec<(SourceTabletId, OpId)>) -> Option<Vec<(SourceTabletId, OpId)>> {
        let counted: Vec<_> = self.state().counted().collect();
        positions.retain(|(stream, _)| counted.contains(stream));
        counted.iter().all(|stream| positions.iter().any(|(named, _)| named == stream)).then_some(positions)
    }

    /// What `CheckPrepared` found to be gone, and a flush position read after that.
    pub fn handle_fence_resolved(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        transactions: Vec<SourceTransactionId>,
        position: OpId,
    ) {
        self.questions.prepared = QuestionState::No;
        if !transactions.is_empty() {
            self.log.add(now, Item::FenceResolved { stream, transactions, position });
            self.pullers.flush_heads(&mut self.log, now);
            self.settle(now);
        }
    }

    /// What `TakeRound` found; no positions when a server did not answer (it will be asked for again).
    pub fn handle_round(
        &mut self,
        now: HybridTime,
        begun_after: LogPosition,
        positions: Option<Vec<(SourceTabletId, OpId)>>,
    ) {
        self.questions.unanswered = positions.is_none();
        let positions = positions.filter(|_| self.questions.round != QuestionState::Outdated);
        let Some(positions) = positions.and_then(|positions| self.of_counted(positions)) else {
            self.questions.round = QuestionState::Failed;
            self.questions.parts.round_failed();
            return;
        };
        self.questions.round = QuestionState::No;
        self.questions.parts.round_answered(&positions);
        self.log.add(now, Item::Round { begun_after, positions });
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);
    }
}

/// Asks about transactions that have been open for long and have no Commit record (rule "aborts are facts"). Age only makes us ask.
fn ask_for_orphans(state: &State, now: HybridTime, outputs: &mut VecDeque<Output>) {
    let old = |t: &&Transaction| {
        t.commit.is_none() && t.decision.is_none() && millis_since(t.since, now) >= ORPHAN_CHECK_AFTER_MS
    };
    let mut asked: BTreeMap<SourceTabletId, Vec<(TransactionId, SourceTransactionId)>> = BTreeMap::new();
    for transaction in state.transactions.iter().filter(old) {
        // Without its Created record nobody knows which stream would carry its Commit record: all are asked.
        let passed = state.not_running.get(&transaction.id);
        let carrier = state.carrier(transaction);
        let carries = |stream: SourceTabletId| carrier.is_none_or(|carrier| carrier == stream);
        let live = state.streams.iter().filter(|s| !s.left).map(|s| s.stream);
        for stream in live.filter(|s| carries(*s) && !passed.is_some_and(|passed| passed.contains(s))) {
            asked.entry(stream).or_default().push((transaction.id, transaction.source.clone()));
        }
    }
    for (stream, mut transactions) in asked {
        transactions.sort_unstable_by_key(|(id, _)| *id);
        transactions.truncate(ORPHAN_CHECK_MAX);
        let transactions = transactions.into_iter().map(|(_, source)| source).collect();
        outputs.push_back(Output::CheckRunning { stream, transactions });
    }
}

/// How long ago that was. A clock that was set back says nothing of it: then long enough.
fn millis_since(then: HybridTime, now: HybridTime) -> u64 {
    now.micros().checked_sub(then.micros()).map_or(u64::MAX, |micros| micros / 1000)
}
