//! Writes the source servers' positions to a replica that clients read directly: immediately while
//! a reader is waiting, otherwise rarely.

use super::poll_positions;
use crate::leader::LeaderHandle;
use crate::limits::{
    POSITIONS_FLUSH_AFTER, POSITIONS_IDLE_EVERY, POSITIONS_POLL_INTERVAL, POSITIONS_QUEUED_MAX,
    POSITIONS_WRITE_EVERY,
};
use crate::pull::StreamContext;
use futures::future::join_all;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;
use untorn_api::source::wal::Wal;
use untorn_api::tablet::TabletLeader;
use untorn_api::tablet::positions::PositionTable;
use untorn_core::coordinator::{ReadPoint, SourcePositions};

/// Runs for as long as it is polled.
pub(crate) async fn publish(
    tablet: Arc<dyn TabletLeader>,
    leader: LeaderHandle,
    streams: Vec<Arc<StreamContext>>,
) {
    let awaited = watch::Sender::new(false);
    let write = async {
        let mut last_logged = String::new();
        while let Some(opened) = tablet.position_table().await {
            let Err(cause) = async { keep_current(&mut *opened?, &leader, &awaited).await }.await;
            awaited.send_replace(false);
            if cause != last_logged {
                warn!(cause, "could not update the positions for untorn.wait_for; retrying");
                last_logged = cause;
            }
            sleep(POSITIONS_WRITE_EVERY).await;
        }
    };
    let wals = streams.iter().filter_map(|context| context.source.wal());
    let flushes = join_all(wals.map(|wal| flush_while_awaited(wal, awaited.subscribe())));
    tokio::select! {
        biased;
        // Completes immediately if no source has a WAL.
        _ = flushes => {}
        () = write => {}
    }
}

async fn keep_current(
    table: &mut dyn PositionTable,
    leader: &LeaderHandle,
    awaited: &watch::Sender<bool>,
) -> Result<Infallible, String> {
    // Positions whose rows are not visible on the replica yet, oldest first.
    let mut queue: VecDeque<(ReadPoint, SourcePositions)> = VecDeque::new();
    let mut newest: Option<(ReadPoint, SourcePositions)> = None;
    let mut due = Instant::now();
    let mut poll_fast_until = Instant::now();
    loop {
        let is_awaited = table.has_waiters().await?;
        let now = Instant::now();
        awaited.send_if_modified(|was| std::mem::replace(was, is_awaited) != is_awaited);
        if is_awaited {
            poll_fast_until = now + POSITIONS_WRITE_EVERY;
        }
        let mut pause =
            if now < poll_fast_until { POSITIONS_POLL_INTERVAL } else { POSITIONS_IDLE_EVERY };
        if is_awaited || now >= due {
            let (polled, min_pause) = poll_positions(leader).await?;
            (due, pause) = (now + POSITIONS_WRITE_EVERY, pause.max(min_pause));
            // If no reader is waiting, write only after a decision. Each write advances the WAL of
            // a source that shares the replica's server.
            let has_changed = |(point, positions): &(ReadPoint, SourcePositions)| {
                newest.as_ref().is_none_or(|(newest_point, newest_positions)| {
                    newest_point != point || is_awaited && newest_positions != positions
                })
            };
            if let Some(polled) = polled.filter(has_changed) {
                queue.truncate(POSITIONS_QUEUED_MAX - 1);
                queue.push_back(newest.insert(polled).clone());
            }
        }
        let visible = table.visible_position();
        let ready = queue
            .drain(..queue.partition_point(|(point, _)| point.position <= visible))
            .next_back();
        if let Some((_, positions)) = ready {
            table.write(&positions).await?;
        }
        sleep(pause).await;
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
