//! The heartbeats between a puller and the transaction leader.

use super::context::StreamContext;
use super::source_queries::check_running;
use crate::limits::{PULLER_HEARTBEAT_MS, PULLER_SILENT_MS};
use futures::future::{BoxFuture, OptionFuture};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::leader::{LeaderError, TransactionLeader};

/// Periodically sends the puller's state to the leader, because a silent puller counts as dead and
/// a restarted leader needs the state. Records the leader's directives, and checks with the source
/// the transactions that the leader asks about (rule "aborts are facts").
pub(super) async fn send_heartbeats(
    context: Arc<StreamContext>,
    leader: Arc<dyn TransactionLeader>,
) {
    let mut checking: OptionFuture<BoxFuture<'_, ()>> = None.into();
    let mut busy = false;
    let mut responded_at = Instant::now();
    loop {
        tokio::select! {
            biased;
            Some(()) = &mut checking, if busy => busy = false,
            () = tokio::time::sleep(Duration::from_millis(PULLER_HEARTBEAT_MS)) => {
                if let Some((puller, state)) = context.last_state() {
                    let result = leader.stream_state(puller.stream, puller.epoch, state).await;
                    if !matches!(result, Err(LeaderError::Unavailable(_))) {
                        responded_at = Instant::now();
                    } else if context.pause_for().is_some()
                        && responded_at.elapsed() > Duration::from_millis(PULLER_SILENT_MS)
                    {
                        // Another puller may own the stream by now. A paused puller would not
                        // notice, and would keep the slot in use.
                        context.request_reopen("the transaction leader is not responding".into());
                    }
                    context.on_reply(puller, result);
                }
                let to_check = if busy { Vec::new() } else { context.take_to_check() };
                if !to_check.is_empty() {
                    checking = Some(check_running(&context, to_check)).into();
                    busy = true;
                }
            }
        }
    }
}
