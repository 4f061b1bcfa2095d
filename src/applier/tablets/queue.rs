//! The queue of decisions from the transaction leader to one replica tablet.
//!
//! The leader's task fills it without waiting, so a slow tablet never blocks that task. The
//! tablet's executor empties it. The queue also carries the executor's state to other tasks: its
//! backlog to the pullers, and its failure to the status.

use crate::limits::DECISIONS_AHEAD;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::{Notify, watch};
use untorn_api::tablet::RefusedWrite;
use untorn_core::coordinator::{Decided, ReadPoint};
use untorn_core::problem::Problem;
use untorn_core::record::LogPosition;

/// The decisions queued for one replica tablet. The coordinator's apply window bounds their number.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    state: Mutex<QueuedDecisions>,
    /// Wakes the executor when `state` has changed.
    changed: Notify,
    /// Set by the executor while the tablet does not accept decisions. `status` and `explain`
    /// display it.
    failure: watch::Sender<Option<ApplyFailure>>,
    /// Ends the executor's delay after a failure.
    retry: Notify,
    /// The number of queued decisions that the tablet has not received.
    undelivered: watch::Sender<usize>,
    /// The number of undelivered decisions above which streams are throttled.
    ahead_max: usize,
}

/// Why a replica tablet does not accept decisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyFailure {
    pub tablet: String,
    pub cause: Problem,
    /// Whether the tablet accepts nothing at all until an operator fixes it. This is `false` for a
    /// transient error, and for a refused decision, for which the leader stops the affected
    /// streams.
    pub stopped: bool,
    /// The refused write, if that is the cause.
    pub refused: Option<RefusedWrite>,
}

/// The decisions that accumulated while the tablet was busy.
#[derive(Debug, Default)]
pub(crate) struct QueuedDecisions {
    /// The decisions, in log order.
    pub(crate) work: VecDeque<Decided>,
    /// Every decision for this tablet at or before this position has been queued.
    pub(crate) through: LogPosition,
    /// The newest safe read point at or before `through`.
    pub(crate) safe: Option<ReadPoint>,
    /// Whether readers are held at the durable end of the log.
    pub(crate) is_held: bool,
    /// The queue is closed: no more decisions will arrive.
    pub(crate) closing: bool,
}

impl ApplyQueue {
    /// Creates the queue for a tablet that applies this many batches in one call.
    pub(crate) fn new(concurrency: usize) -> Self {
        Self { ahead_max: DECISIONS_AHEAD * concurrency, ..Self::default() }
    }

    /// Enqueues decisions, which must be all those up to `through`.
    pub(crate) fn hand_over(
        &self,
        work: &mut Vec<Decided>,
        through: LogPosition,
        safe: Option<ReadPoint>,
        is_held: bool,
    ) {
        let mut state = self.state.lock();
        // The leader calls this on every turn of its loop, which must not wake the executor.
        if work.is_empty() && state.through == through {
            return;
        }
        self.undelivered.send_modify(|undelivered| *undelivered += work.len());
        state.work.extend(work.drain(..));
        state.through = through;
        state.safe = safe;
        state.is_held = is_held;
        drop(state);
        self.changed.notify_one();
    }

    /// Closes the queue. The executor exits once the tablet has durably applied everything.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.changed.notify_one();
    }

    /// Moves all queued decisions to the end of `pending`. Returns the queue's state at that
    /// moment, with an empty `work`.
    pub(crate) fn take_into(&self, pending: &mut VecDeque<Decided>) -> QueuedDecisions {
        let mut state = self.state.lock();
        pending.append(&mut state.work);
        QueuedDecisions { work: VecDeque::new(), ..*state }
    }

    /// Records how many of the dequeued decisions the tablet has not received.
    pub(crate) fn set_undelivered(&self, count: usize) {
        // The leader may have queued more since. The lock keeps it from adding to the count now.
        let state = self.state.lock();
        self.undelivered.send_replace(count + state.work.len());
    }

    /// Returns the number of decisions that the tablet has not received, or 0 while it is failing.
    ///
    /// A failing tablet thus throttles no stream, and the sources need not retain WAL for it.
    pub(crate) fn undelivered(&self) -> usize {
        if self.failure.borrow().is_some() { 0 } else { *self.undelivered.borrow() }
    }

    /// Whether more decisions are undelivered than the tablet's current and next call take.
    pub(crate) fn is_long(&self) -> bool {
        self.undelivered() > self.ahead_max
    }

    /// Waits until the queue is not long.
    pub(crate) async fn shortened(&self) {
        // This cannot fail, because `self` owns the sender.
        self.undelivered.subscribe().wait_for(|count| *count <= self.ahead_max).await.ok();
    }

    /// Waits until decisions are enqueued or the queue is closed.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Sets or clears the reason why the tablet does not accept decisions. Returns whether it
    /// changed.
    pub(crate) fn set_failure(&self, failure: Option<ApplyFailure>) -> bool {
        // Lock conflicts are compared by their remedy, which names the blocking process. Their
        // message contains an age, and so differs at every attempt.
        let blocker = |failure: &Option<ApplyFailure>| match failure {
            Some(failure) if failure.cause.is_lock_conflict => failure.cause.remedy.clone(),
            _ => None,
        };
        self.failure.send_if_modified(|current| {
            let is_same_wait = blocker(&failure).is_some() && blocker(&failure) == blocker(current);
            let changed = *current != failure && !is_same_wait;
            *current = failure;
            changed
        })
    }

    /// Returns why the tablet does not accept decisions, if it does not.
    pub(crate) fn failure(&self) -> Option<ApplyFailure> {
        self.failure.borrow().clone()
    }

    /// Requests an immediate retry of what the tablet refused.
    pub(crate) fn request_retry(&self) {
        self.retry.notify_one();
    }

    /// Waits for [`Self::request_retry`].
    pub(crate) async fn retry_requested(&self) {
        self.retry.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_api::limits::APPLY_BATCH_DECISIONS;

    #[test]
    fn streams_can_fill_the_next_call_while_one_is_applied() {
        for concurrency in [1, 4, 8] {
            let queue = ApplyQueue::new(concurrency);
            let call = concurrency * APPLY_BATCH_DECISIONS;
            queue.set_undelivered(2 * call);
            assert!(!queue.is_long());
            queue.set_undelivered(3 * call);
            assert!(queue.is_long());
        }
    }
}
