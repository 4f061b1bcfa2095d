//! Measures the replica's staged bytes for the coordinator, which chooses the streams that pause.

use crate::inspector::LeaderView;
use crate::limits::{IDLE_POLL_INTERVAL, TICK_MS};
use crate::pull::Streams;
use std::time::Duration;
use untorn_api::leader::{LeaderError, StreamState};
use untorn_core::coordinator::Promise;
use untorn_core::problem::Kind;
use untorn_core::record::LogPosition;

/// Runs until the leader has exited, or returns at once if there is no limit.
pub(crate) async fn enforce(view: &LeaderView, streams: &Streams) -> Result<(), LeaderError> {
    let limit = view.leader.query(|coordinator, _| coordinator.staging_limit()).await?;
    let Some(limit) = limit else { return Ok(()) };
    // The first measurement is made at once, and is always passed on.
    let mut was_exceeded = true;
    let mut ticks = 0;
    loop {
        // The grace periods of an exceeded limit are counted in measurements.
        let pause = Duration::from_millis(TICK_MS) * ticks;
        let idle_pause = if was_exceeded { pause } else { IDLE_POLL_INTERVAL };
        view.leader.pace.activity.pause(pause, idle_pause).await;
        let is_waived = view.staging_waiver.try_write().is_err();
        let is_exceeded = !is_waived && staged_bytes(view).await > limit;
        if !is_exceeded && !was_exceeded {
            continue;
        }
        was_exceeded = is_exceeded;
        let unavailable = unavailable(streams);

        // The result is not logged, so it need not wait for the log.
        let update = view.leader.update(move |coordinator, now| {
            let has_changed = coordinator.handle_staged(now, is_exceeded, &unavailable);
            Promise { after: LogPosition(0), value: (has_changed, coordinator.ticks_per_scan()) }
        });
        let has_changed;
        (has_changed, ticks) = update.await?;
        if has_changed {
            // A stream can bring many times the limit between two regular heartbeats.
            for context in streams.iter() {
                context.heartbeat_due.notify_one();
            }
        }
    }
}

async fn staged_bytes(view: &LeaderView) -> u64 {
    let mut bytes = 0;
    for tablet in view.reader.tablets.named() {
        // A tablet that does not respond stores nothing more either.
        bytes += tablet.leader.stats().await.map_or(0, |stats| stats.provisional_bytes);
    }
    bytes
}

/// Returns the streams that cannot be pulled or copied, because of their servers.
fn unavailable(streams: &Streams) -> Vec<String> {
    let mut names = Vec::new();
    for context in streams.iter() {
        let progress = context.progress();
        let cause = match progress.state {
            StreamState::Waiting { cause } => Some(cause),
            _ if progress.copy.rate == 0 => progress.copy.cause,
            _ => None,
        };
        if cause
            .is_some_and(|cause| matches!(cause.kind, Kind::SourceUnavailable | Kind::CopyBlocked))
        {
            names.push(context.name.clone());
        }
    }
    names
}
