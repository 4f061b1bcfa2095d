//! A stream's puller: its dependencies, and how it reports its state to the leader.
//! [`super::sessions`] has its main loop.

use super::backlog::ApplyBacklog;
use super::budget::SharedBudget;
use super::context::StreamContext;
use crate::host::Clock;
use crate::pace::SharedPace;
use crate::tablets::Tablets;
use futures::future::{BoxFuture, Shared};
use std::sync::Arc;
use tokio::sync::watch;
use untorn_api::leader::{LeaderError, PullerId, StreamOpened, StreamState, TransactionLeader};

/// The task that reads one stream, stores its writes and reports its transactions.
#[derive(Clone)]
pub(crate) struct Puller {
    pub(crate) context: Arc<StreamContext>,
    /// The stream's index in the memory budget.
    pub(crate) index: usize,
    pub(crate) leader: Arc<dyn TransactionLeader>,
    pub(crate) tablets: Tablets,
    pub(crate) budget: Arc<SharedBudget>,
    /// The replica tablets' queues, whose length can throttle the stream.
    pub(crate) backlog: Arc<ApplyBacklog>,
    pub(crate) pace: Arc<SharedPace>,
    /// Completes when the source's catalog may be polled; see `first_rows`.
    pub(crate) may_poll: Shared<BoxFuture<'static, ()>>,
    /// Becomes `true` when the applier begins a clean shutdown.
    pub(crate) draining: watch::Receiver<bool>,
    /// The human-readable name of this process.
    pub(crate) puller: String,
    pub(crate) clock: Clock,
    /// Whether the log is shared, so that other daemons may have used the stream's slot or be using
    /// it now.
    pub(crate) has_shared_log: bool,
}

/// How a session ended without an error.
pub(crate) enum SessionEnd {
    /// The session only did preparatory work, and the stream must be reopened.
    Reopen,
    /// A requested drain has completed.
    Drained,
}

impl Puller {
    /// Reports this puller's state to the leader without waiting for the next heartbeat, and
    /// records the directives in the reply.
    pub(crate) async fn report_state(
        &self,
        puller: PullerId,
        state: StreamState,
    ) -> Result<(), LeaderError> {
        self.context.set_state(state.clone());
        let state = self.context.unless_silent(state);
        let result = self.leader.stream_state(puller.stream, puller.epoch, state).await;
        self.context.on_reply(puller, result.clone());
        result.map(|_| ())
    }
}

/// Identifies the puller that opened a stream.
pub(super) fn puller_id(opened: &StreamOpened) -> PullerId {
    PullerId { stream: opened.stream, epoch: opened.puller }
}

/// Completes when a drain is requested.
pub(crate) async fn drain_requested(draining: &mut watch::Receiver<bool>) {
    if draining.wait_for(|draining| *draining).await.is_err() {
        // The applier was dropped, which also aborts this task.
        std::future::pending().await
    }
}
