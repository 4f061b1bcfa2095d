//! Lets rows flow after a restart, before the sources' catalogs are examined.
//!
//! A new session needs a tenth of a second to plan the catalog queries, on every server, and the
//! catalogs are usually unchanged. So polling begins once the backlog is applied. A stream that
//! needs a reading still gets it at once, and the status is not green before the first one.

use crate::inspector::LeaderView;
use crate::limits::{FIRST_ROWS_POLL, FIRST_ROWS_WAIT, FIRST_ROWS_WAITING};
use crate::pull::StreamContext;
use std::sync::Arc;
use tokio::time::{sleep, timeout};
use untorn_api::leader::StreamState;
use untorn_core::coordinator::{Coordinator, TableCopy};

/// Waits until the backlog is applied, or needs more than the streams to be applied.
pub(crate) async fn until_applied(view: &LeaderView, streams: &[Arc<StreamContext>]) {
    let applied = async {
        while is_flowing(view, streams).await {
            sleep(FIRST_ROWS_POLL).await;
        }
    };
    timeout(FIRST_ROWS_WAIT, applied).await.ok();
}

async fn is_flowing(view: &LeaderView, streams: &[Arc<StreamContext>]) -> bool {
    let mut is_opening = false;
    let mut ends = Vec::new();
    for context in streams {
        let progress = context.progress();
        match progress.state {
            StreamState::Waiting { .. } | StreamState::Stopped { .. } => return false,
            StreamState::NotPolled => is_opening = true,
            // Without notes, only polling shows what has changed.
            _ if !knows_its_tables(context) => return false,
            _ => ends.push((context.name.clone(), progress.backlog_end)),
        }
    }
    if view.queues.iter().any(|queue| queue.failure().is_some()) {
        return false;
    }

    let is_applying = view.queues.iter().any(|queue| queue.undelivered() > 0);
    let query = view.leader.query(move |coordinator, _| {
        let is_reading = ends.iter().any(|(name, end)| coordinator.head(name) < Some(*end));
        // A two-phase backlog is in no queue while it waits for discovery, or for the log.
        let is_deciding = coordinator.state().commits.unapplied() > FIRST_ROWS_WAITING;
        !needs_catalogs(coordinator) && (is_opening || is_reading || is_deciding || is_applying)
    });
    query.await == Ok(true)
}

fn knows_its_tables(context: &StreamContext) -> bool {
    context.source.tables().is_some_and(|tables| tables.publication().is_current())
}

/// Whether a copy or a migration is under way.
fn needs_catalogs(coordinator: &Coordinator) -> bool {
    let state = coordinator.state();
    let is_copying = state.commits.streams.iter().filter(|record| !record.left).any(|record| {
        record.slot.is_none() || !state.copies(record.stream).iter().all(TableCopy::is_complete)
    });
    is_copying || state.commits.safe.is_none() || state.is_held()
}
