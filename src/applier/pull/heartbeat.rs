//! The heartbeats between a puller and the transaction leader.

use super::context::StreamContext;
use super::source_queries::check_running;
use crate::limits::{PULLER_HEARTBEAT_MS, PULLER_SILENT_MS};
use futures::future::{BoxFuture, OptionFuture};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::leader::{LeaderError, TransactionLeader};

/// Periodically sends the puller's state to the leader. Never returns.
///
/// The state is sent even if it is unchanged, because a silent puller counts as dead, and a
/// restarted leader does not know it. The reply may list transactions that have been open for long.
/// The source is then asked whether they are still running (rule "aborts are facts").
pub(super) async fn send_heartbeats(
    context: Arc<StreamContext>,
    leader: Arc<dyn TransactionLeader>,
) {
    // The check runs between heartbeats, so that a slow source does not make the puller look dead.
    let mut check: OptionFuture<BoxFuture<'_, ()>> = None.into();
    let mut is_checking = false;
    let mut responded_at = Instant::now();
    loop {
        let interval = Duration::from_millis(PULLER_HEARTBEAT_MS);
        tokio::select! {
            biased;
            Some(()) = &mut check, if is_checking => is_checking = false,
            _ = tokio::time::timeout(interval, context.heartbeat_due.notified()) => {
                send_heartbeat(&context, &*leader, &mut responded_at).await;
                if is_checking {
                    continue;
                }
                let to_check = context.take_to_check();
                if !to_check.is_empty() {
                    check = Some(check_running(&context, to_check)).into();
                    is_checking = true;
                }
            }
        }
    }
}

/// Sends one heartbeat, if the puller owns its stream. `responded_at` tracks when the leader last
/// responded.
async fn send_heartbeat(
    context: &StreamContext,
    leader: &dyn TransactionLeader,
    responded_at: &mut Instant,
) {
    let Some((puller, state)) = context.last_state() else { return };
    let result = leader.stream_state(puller.stream, puller.epoch, state).await;

    if let Err(LeaderError::Unavailable(_)) = result {
        // Another puller may own the stream by now. A paused puller sends no reports, so it would
        // not notice that, and would keep the slot in use.
        let is_paused = context.pause_for().is_some();
        if is_paused && responded_at.elapsed() > Duration::from_millis(PULLER_SILENT_MS) {
            context.request_reopen("the transaction leader is not responding".into());
        }
    } else {
        *responded_at = Instant::now();
    }
    context.on_reply(puller, result);
}
