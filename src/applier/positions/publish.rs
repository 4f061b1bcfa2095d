//! Writes the source servers' positions to a replica that clients read directly: immediately while
//! a reader is waiting, otherwise rarely.
//!
//! A client of a PostgreSQL replica calls `untorn.wait_for` there to wait until its write at a
//! source is visible. That function relies on the table of positions that this task maintains. A
//! position is written only after the rows before it are visible.

use super::{PositionsAt, poll_positions};
use crate::leader::LeaderHandle;
use crate::limits::{
    POSITIONS_FAILURE_LOGGED_AFTER, POSITIONS_FLUSH_AFTER, POSITIONS_IDLE_EVERY,
    POSITIONS_POLL_INTERVAL, POSITIONS_QUEUED_MAX, POSITIONS_WRITE_EVERY,
};
use crate::pull::StreamContext;
use futures::future::join_all;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;
use untorn_api::leader::LeaderError;
use untorn_api::source::wal::Wal;
use untorn_api::tablet::TabletLeader;
use untorn_api::tablet::positions::PositionTable;

/// Why the positions at the replica could not be updated.
#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error(transparent)]
    Leader(#[from] LeaderError),
    #[error("{0}")]
    Replica(Box<dyn std::error::Error + Send + Sync>),
}

impl PublishError {
    fn replica(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Replica(error.into())
    }
}

/// Keeps the replica's positions current for `untorn.wait_for`. Runs for as long as it is polled.
pub(crate) async fn publish(
    tablet: Arc<dyn TabletLeader>,
    leader: LeaderHandle,
    streams: Vec<Arc<StreamContext>>,
) {
    let awaited = watch::Sender::new(false);
    let wals = streams.iter().filter_map(|context| context.source.wal());
    let flushes = join_all(wals.map(|wal| flush_while_awaited(wal, awaited.subscribe())));
    tokio::select! {
        biased;
        // Completes immediately if no source has a WAL.
        _ = flushes => {}
        () = write_with_retries(&*tablet, &leader, &awaited) => {}
    }
}

/// Opens the replica's table of positions and keeps it current, again after each failure.
async fn write_with_retries(
    tablet: &dyn TabletLeader,
    leader: &LeaderHandle,
    awaited: &watch::Sender<bool>,
) {
    let mut last_logged = String::new();
    let mut failing_since = None;
    while let Some(opened) = tablet.position_table().await {
        let opened_at = Instant::now();
        let Err(error) = match opened {
            Ok(mut table) => keep_current(&mut *table, leader, awaited).await,
            Err(error) => Err(PublishError::replica(error)),
        };
        awaited.send_replace(false);

        // A session that has worked for a while ends the previous series of failures.
        failing_since.take_if(|_| opened_at.elapsed() > 2 * POSITIONS_WRITE_EVERY);
        let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
        let cause = error.to_string();
        if cause != last_logged && failing_for >= POSITIONS_FAILURE_LOGGED_AFTER {
            warn!(cause, "could not update the positions for untorn.wait_for; retrying");
            last_logged = cause;
        }
        sleep(POSITIONS_WRITE_EVERY).await;
    }
}

/// Writes positions once their rows are visible, and sets `awaited` while a reader is waiting.
async fn keep_current(
    table: &mut dyn PositionTable,
    leader: &LeaderHandle,
    awaited: &watch::Sender<bool>,
) -> Result<!, PublishError> {
    // Positions whose rows are not visible on the replica yet, oldest first.
    let mut queue: VecDeque<PositionsAt> = VecDeque::new();

    // The last positions that were queued, even if they have been written since.
    let mut newest: Option<PositionsAt> = None;
    let mut due = Instant::now();
    let mut poll_fast_until = Instant::now();
    loop {
        let is_awaited = table.has_waiters().await.map_err(PublishError::replica)?;
        let now = Instant::now();
        if *awaited.borrow() != is_awaited {
            awaited.send_replace(is_awaited);
        }

        // Keep polling fast for a while after a reader has left, so that the next is noticed soon.
        if is_awaited {
            leader.pace.suspend();
            poll_fast_until = now + POSITIONS_WRITE_EVERY;
        }

        let mut pause =
            if now < poll_fast_until { POSITIONS_POLL_INTERVAL } else { POSITIONS_IDLE_EVERY };
        if is_awaited || now >= due {
            let (polled, min_pause) = poll_positions(leader).await?;
            due = now + POSITIONS_WRITE_EVERY;
            pause = pause.max(min_pause);

            // Without a waiting reader, new positions alone are no reason to write. If a source
            // shares the replica's server, each write advances its WAL, and would cause the next
            // write.
            let has_changed = |polled: &PositionsAt| {
                let Some(newest) = &newest else { return true };
                newest.point != polled.point || (is_awaited && newest.positions != polled.positions)
            };
            if let Some(polled) = polled.filter(has_changed) {
                // A full queue loses its newest entry, which the new one covers.
                queue.truncate(POSITIONS_QUEUED_MAX - 1);
                queue.push_back(polled.clone());
                newest = Some(polled);
            }
        }

        // Only the newest of the visible entries is written, because it covers the others.
        let visible = table.visible_position();
        let visible_count = queue.partition_point(|queued| queued.point.position <= visible);
        let ready = queue.drain(..visible_count).next_back();
        if let Some(ready) = ready {
            table.write(&ready.positions).await.map_err(PublishError::replica)?;
        }
        let idle_pause = if queue.is_empty() { POSITIONS_WRITE_EVERY } else { pause };
        leader.pace.activity.pause(pause, idle_pause).await;
    }
}

/// Flushes the source's WAL while readers keep waiting. A reader may be waiting for a position that
/// its server has not flushed, and the position is not known here.
async fn flush_while_awaited(wal: &dyn Wal, mut awaited: watch::Receiver<bool>) {
    while awaited.wait_for(|awaited| *awaited).await.is_ok() {
        let still_waiting =
            tokio::time::timeout(POSITIONS_FLUSH_AFTER, awaited.changed()).await.is_err();
        if still_waiting && wal.flush().await.is_err() {
            // The stream reports the server's problem.
            sleep(POSITIONS_WRITE_EVERY).await;
        }
    }
}
