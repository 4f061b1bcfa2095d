//! Periodic work, in the order in which it runs.

use super::transactions::backpressure::Laggards;
use super::{Coordinator, StreamRecord};
use crate::record::{HybridTime, SourceTabletId};

impl Coordinator {
    /// Runs the periodic work; called about every 100 ms, and less often while
    /// [`Self::is_at_rest`]. Needed for nudges, orphans, missing parts and failed queries, and to
    /// log the tablets' progress when there is no other input.
    pub fn handle_tick(&mut self, now: HybridTime) {
        // These steps can let transactions be decided or evicted, so they precede `settle`.
        self.queries.retry();
        self.delivery.add_applied(&mut self.log, now);
        self.abandon_overdue_parts(now);
        if self.backpressure.is_scan_due(self.state().commits.transactions.len()) {
            self.scan_backlog(now);
        }

        if self.is_search_due() {
            self.settle_searching(now, usize::MAX);
            self.watch_stalls(now);
        } else {
            self.settle(now);
        }

        // Copies and joins wait for decisions, and a hold waits for copies and joins. Safe time can
        // advance again once the hold has ended.
        self.make_copies_visible(now);
        self.admit_streams(now);
        self.finish_removals(now);
        self.end_hold(now);
        self.forget_copy_reasons();
        self.settle(now);

        // Backpressure and queries come last, so that they see only what is still waiting.
        self.backpressure.update(Laggards {
            state: self.log.commits(),
            delivery: &self.delivery,
            queries: &self.queries,
        });
        let awaited = self.stream_to_nudge();
        self.queries.issue_due(self.log.state(), awaited, now, &mut self.outputs);
    }

    /// Whether no transaction, copy, hold or change of the streams is under way.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let state = self.state();
        let is_stream_settled = |record: &StreamRecord| {
            record.joining.is_none() && !self.has_unfinished_copies(record.stream)
        };
        state.commits.safe.is_some()
            && state.commits.transactions.is_empty()
            && state.commits.work.all().is_empty()
            && !state.is_held()
            && state.parts.removals.leaving.is_empty()
            && state.live_streams().all(is_stream_settled)
            && state.lagging_stream().is_none()
    }

    /// Returns the stream that must advance first. A paused stream cannot, so the one that it waits
    /// for takes its place. Otherwise that one might never reach its server's position.
    fn stream_to_nudge(&self) -> Option<SourceTabletId> {
        let lagging = self.state().lagging_stream()?;
        let awaited = self.must_pause(lagging).and_then(|name| self.state().stream_named(name));
        Some(awaited.map_or(lagging, |record| record.stream))
    }
}
