//! Queries to the source servers: rounds, the start fence, prepared and running transactions, and
//! nudges. At most one query of each kind is in flight; a failed one is retried at the next tick.
//! No decision waits for the clock.
//!
//! The coordinator does no I/O, so a query is an `Output`, and the applier returns the result to a
//! `handle_*` method. A *round* reads every server's flush position, and a *fence* also lists their
//! prepared transactions (`state/discovery.rs`). A *nudge* makes an idle stream advance. An
//! *orphan* is a CDC transaction whose Commit record may never arrive.

use super::marked_parts::PartsTimer;
use super::state::{StartPhase, Transaction};
use crate::coordinator::log::{CommitOrder, Fence, Item};
use crate::coordinator::pending_log::PendingLog;
use crate::coordinator::{Coordinator, Output, Promise, State};
use crate::limits::{
    DISCOVERY_INTERVAL_PER_SERVER, NUDGE_AFTER_MS, ORPHAN_CHECK_AFTER_MS, ORPHAN_CHECK_MAX,
};
use crate::record::{
    HybridTime, LogPosition, OpId, SourceTabletId, SourceTransactionId, TransactionId,
};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The state of the queries to the source servers.
#[derive(Clone, Debug, Hash, PartialEq, Default)]
pub(crate) struct SourceQueries {
    round: QueryState,
    fence: QueryState,
    prepared: QueryState,
    /// Whether a server failed to report its position when last queried.
    has_unresponsive_server: bool,
    /// When a stream was last nudged.
    nudged_at: HybridTime,
    /// When orphaned transactions were last checked.
    orphans_checked_at: HybridTime,
    /// The timer for marked transactions, which also requests rounds.
    pub(super) parts: PartsTimer,
}

impl SourceQueries {
    /// Whether a server failed to report its position when last queried.
    pub(super) fn has_unresponsive_server(&self) -> bool {
        self.has_unresponsive_server
    }

    /// Invalidates the round in flight, because a server that may have responded to it has been
    /// replaced.
    pub(crate) fn invalidate_round(&mut self) {
        if self.round == QueryState::InFlight {
            self.round = QueryState::Outdated;
        }
    }

    /// Allows failed queries to be retried.
    pub(crate) fn retry(&mut self) {
        for query in [&mut self.round, &mut self.fence, &mut self.prepared] {
            if *query == QueryState::Failed {
                *query = QueryState::Idle;
            }
        }
    }

    /// Issues the periodic queries that are due.
    pub(crate) fn issue_due(
        &mut self,
        state: &State,
        awaited: Option<SourceTabletId>,
        now: HybridTime,
        outputs: &mut VecDeque<Output>,
    ) {
        if millis_since(self.nudged_at, now) >= NUDGE_AFTER_MS
            && let Some(stream) = awaited
        {
            self.nudged_at = now;
            outputs.push_back(Output::Nudge { stream });
        }

        if self.prepared == QueryState::Idle
            && let Some((stream, transactions)) = state.commits.still_prepared()
        {
            self.prepared = QueryState::InFlight;
            outputs.push_back(Output::CheckPrepared { stream, transactions });
        }

        let is_due = millis_since(self.orphans_checked_at, now) >= ORPHAN_CHECK_AFTER_MS;
        if state.commits.commit_order == CommitOrder::CommonClock && is_due {
            self.orphans_checked_at = now;
            check_orphans(state, now, outputs);
        }
    }

    /// Returns a request for a round or the start fence, if one is needed and not already in
    /// flight.
    pub(crate) fn next_query(&mut self, log: &mut PendingLog) -> Option<Output> {
        let state = log.state();
        let needs_round = !state.commits.discovery.unproved.is_empty()
            || state.commits.guesses.needs_round()
            || self.parts.needs_round(&state.commits)
            || state.parts.removals.needs_round();
        let is_fence_passed =
            matches!(state.commits.start, StartPhase::FirstCut { .. } | StartPhase::Complete);
        if needs_round && is_fence_passed && self.round == QueryState::Idle {
            self.round = QueryState::InFlight;
            self.parts.round_requested(&state.commits);
            // Commits that arrive from now on go into a later entry, because this round does not
            // prove them.
            log.close_entry();
            let state = log.state();
            return Some(Output::TakeRound {
                begun_after: state.commits.position,
                streams: state.commits.counted_streams().collect(),
            });
        }

        // The first fence is taken once every stream has its slot.
        let mut live = state.live_streams().peekable();
        let is_ready_to_start = state.commits.start == StartPhase::Slots
            && live.peek().is_some()
            && live.all(|s| s.slot.is_some());

        // A joining stream's fence need not wait for the round in flight. If that round omits the
        // stream, `counted_positions` rejects its result.
        if self.fence == QueryState::Idle
            && (is_ready_to_start || !state.commits.awaiting_fence().is_empty())
        {
            self.fence = QueryState::InFlight;
            return Some(Output::TakeFence { streams: state.commits.counted_streams().collect() });
        }
        None
    }
}

/// The state of a query of which at most one is in flight.
#[derive(Clone, Copy, Debug, Hash, Default, PartialEq, Eq)]
enum QueryState {
    #[default]
    Idle,
    /// The response has not arrived yet.
    InFlight,
    /// The response will be ignored.
    Outdated,
    /// The last query failed, and is retried at the next tick.
    Failed,
}

impl Coordinator {
    /// Handles the result of `TakeFence`. `None` means that a server did not respond; the query
    /// will be retried.
    pub fn handle_fence(&mut self, now: HybridTime, fence: Option<Fence>) {
        self.queries.has_unresponsive_server = fence.is_none();
        let complete = fence.and_then(|fence| {
            let positions = self.counted_positions(fence.positions)?;
            Some(Fence { positions, ..fence })
        });
        let Some(fence) = complete else {
            self.queries.fence = QueryState::Failed;
            return;
        };

        self.queries.fence = QueryState::Idle;
        let joining = self.state().commits.awaiting_fence();
        if self.state().commits.start == StartPhase::Slots {
            self.log.add(now, Item::Fence(fence));
        } else if !joining.is_empty() {
            self.log.add(now, Item::JoinFence { streams: joining, fence });
        }

        // A stream may have passed the fence already, in a report that was not worth logging.
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);
    }

    /// Keeps only the positions of the streams that rounds include. Returns `None` if such a stream
    /// has no position, because a branch on its server could then be missed.
    fn counted_positions(
        &self,
        mut positions: Vec<(SourceTabletId, OpId)>,
    ) -> Option<Vec<(SourceTabletId, OpId)>> {
        let counted: Vec<_> = self.state().commits.counted_streams().collect();
        positions.retain(|(stream, _)| counted.contains(stream));
        counted
            .iter()
            .all(|stream| positions.iter().any(|(named, _)| named == stream))
            .then_some(positions)
    }

    /// Handles the result of `CheckPrepared`: the transactions that are no longer prepared, and a
    /// flush position read afterwards.
    pub fn handle_fence_resolved(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        transactions: Vec<SourceTransactionId>,
        position: OpId,
    ) {
        self.queries.prepared = QueryState::Idle;
        if !transactions.is_empty() {
            self.log.add(now, Item::FenceResolved { stream, transactions, position });
            self.pullers.flush_heads(&mut self.log, now);
            self.settle(now);
        }
    }

    /// The least time between the beginnings of two rounds. Each asks all servers, so without a
    /// pause their cost would grow with the number of servers times the number of transactions.
    #[must_use]
    pub fn discovery_interval(&self) -> Duration {
        let servers =
            u32::try_from(self.state().commits.counted_streams().count()).unwrap_or(u32::MAX);
        self.settings.discovery_interval.unwrap_or(DISCOVERY_INTERVAL_PER_SERVER * servers)
    }

    /// Returns a new `begun_after` for a requested round that has asked no server yet. That round
    /// then also proves the commits that have arrived since the request.
    pub fn begin_delayed_round(&mut self) -> Promise<LogPosition> {
        self.log.close_entry();
        // The round's result follows this position in the log, so it need not be durable first.
        Promise { after: LogPosition(0), value: self.state().commits.position }
    }

    /// Handles the result of `TakeRound`. No positions means that a server did not respond; the
    /// query will be retried.
    pub fn handle_round(
        &mut self,
        now: HybridTime,
        begun_after: LogPosition,
        positions: Option<Vec<(SourceTabletId, OpId)>>,
    ) {
        self.queries.has_unresponsive_server = positions.is_none();
        let is_outdated = self.queries.round == QueryState::Outdated;
        let usable = match positions {
            Some(positions) if !is_outdated => self.counted_positions(positions),
            _ => None,
        };
        let Some(positions) = usable else {
            self.queries.round = QueryState::Failed;
            self.queries.parts.round_failed();
            return;
        };

        self.queries.round = QueryState::Idle;
        self.queries.parts.round_completed(&positions);
        self.log.add(now, Item::Round { begun_after, positions });
        // A stream may have passed the round already, in a report that was not worth logging.
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);
    }
}

/// Queries transactions that have been open for a long time without a Commit record
/// (rule "aborts are facts"). Age only triggers the query; it never aborts.
fn check_orphans(state: &State, now: HybridTime, outputs: &mut VecDeque<Output>) {
    let old = |t: &&Transaction| {
        t.commit.is_none()
            && t.decision.is_none()
            && millis_since(t.since, now) >= ORPHAN_CHECK_AFTER_MS
    };
    let mut by_stream: BTreeMap<SourceTabletId, Vec<(TransactionId, SourceTransactionId)>> =
        BTreeMap::new();
    for transaction in state.commits.transactions.iter().filter(old) {
        // Without a Created record it is unknown which stream would carry the Commit record, so all
        // are queried.
        let passed = state.commits.not_running.get(&transaction.id);
        let carrier = state.commits.carrier(transaction);
        for stream in state.live_streams().map(|record| record.stream) {
            let may_carry = carrier.is_none_or(|carrier| carrier == stream);
            let has_answered = passed.is_some_and(|passed| passed.contains(&stream));
            if may_carry && !has_answered {
                by_stream
                    .entry(stream)
                    .or_default()
                    .push((transaction.id, transaction.source.clone()));
            }
        }
    }

    // The size of a query is limited, so the oldest transactions go first.
    for (stream, mut transactions) in by_stream {
        transactions.sort_unstable_by_key(|(id, _)| *id);
        transactions.truncate(ORPHAN_CHECK_MAX);
        let transactions = transactions.into_iter().map(|(_, source)| source).collect();
        outputs.push_back(Output::CheckRunning { stream, transactions });
    }
}

/// Returns the milliseconds elapsed since `then`, or `u64::MAX` if the clock was set back.
fn millis_since(then: HybridTime, now: HybridTime) -> u64 {
    now.micros().checked_sub(then.micros()).map_or(u64::MAX, |micros| micros / 1000)
}
