//! Ends the hold for a schema change as soon as its transaction is decided, if its definitions have
//! arrived in the stream. The replica then applies both in one transaction.
//!
//! This module never queries a source. What it cannot finish is left to `schema_pacer`, which reads
//! the catalogs.
//!
//! A *note* is a message in which a source's event trigger describes a schema change. The stream
//! *announces* the change to the leader (see `pull::notes`), which begins a *hold*: readers stay at
//! the last consistent point. The table checker's task runs `follow_notes` to end such holds.

use crate::inspector::LeaderView;
use crate::limits::{NOTED_CHANGE_POLL_FIRST, NOTED_CHANGE_POLL_MAX, NOTED_CHANGES_QUIET};
use crate::pull::StreamContext;
use crate::schema_pacer::end_hold;
use futures::future::select_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;
use untorn_api::leader::StreamState;
use untorn_api::tablet::schema::{DecidedRows, Readiness, ReplicaSchema, SchemaFollower};
use untorn_core::coordinator::{Coordinator, Mappings, Promise};
use untorn_core::record::SourceTabletId;

/// Tells the table checker that the replica is being migrated from notes. The checker then pauses,
/// because reading the catalogs would only delay the migration.
#[derive(Default)]
pub(super) struct NotedActivity {
    /// When the last change became ready to apply, or `None` if its notes were not enough.
    due_at: Mutex<Option<Instant>>,
    /// Whether an announced change is being waited for.
    is_waiting: AtomicBool,
}

impl NotedActivity {
    /// Whether a change has just been handled from notes, so that another is likely to follow.
    pub(super) fn is_recent(&self) -> bool {
        self.due_at.lock().is_some_and(|at| at.elapsed() < NOTED_CHANGES_QUIET)
    }

    /// Whether the current hold may end without a reading of the catalogs.
    pub(super) fn may_end_hold(&self, streams: &[Arc<StreamContext>]) -> bool {
        self.is_waiting.load(Ordering::Acquire)
            || streams.iter().any(|context| context.notes.is_open())
    }
}

/// Follows each change that a stream announces with its definitions. Runs for as long as it is
/// polled.
pub(super) async fn follow_notes(
    view: &LeaderView,
    streams: &[Arc<StreamContext>],
    activity: &NotedActivity,
) {
    // `select_all` panics on an empty list.
    if streams.is_empty() {
        return;
    }
    let Some(follower) = view.reader.replica_schema().and_then(ReplicaSchema::follower) else {
        return;
    };
    loop {
        select_all(streams.iter().map(|context| Box::pin(context.notes.arrived()))).await;
        activity.is_waiting.store(true, Ordering::Release);
        let readiness = wait_for_change(follower, view, streams).await;
        *activity.due_at.lock() = (readiness == Readiness::Due).then(Instant::now);
        activity.is_waiting.store(false, Ordering::Release);
    }
}

/// Polls until the announced changes are due, or their notes turn out not to be enough.
async fn wait_for_change(
    follower: &dyn SchemaFollower,
    view: &LeaderView,
    streams: &[Arc<StreamContext>],
) -> Readiness {
    let mut pause = NOTED_CHANGE_POLL_FIRST;
    let mut has_woken_copiers = false;
    loop {
        // The counts are read first, so that a later announcement is not marked as examined.
        let counts: Vec<u64> = streams.iter().map(|context| context.notes.count()).collect();
        let readiness = try_end_hold(follower, view, streams).await;

        // A stream delays its next announcement until the previous ones have been examined.
        if readiness != Readiness::Undecided {
            for (context, count) in streams.iter().zip(counts) {
                context.notes.set_examined(count);
            }
        }
        if matches!(readiness, Readiness::Due | Readiness::Unknown) {
            return readiness;
        }

        // A new table appears only once every server has reported whether it has one too.
        if readiness == Readiness::Copying && !has_woken_copiers {
            has_woken_copiers = true;
            for context in streams {
                context.wake_copier();
            }
        }

        tokio::time::sleep(pause).await;
        pause = NOTED_CHANGE_POLL_MAX.min(pause * 2);
    }
}

/// The part of the transaction log's state that an awaited change depends on.
struct Awaiting {
    /// The number of the schema change for which readers are held.
    change: u64,
    decided: DecidedRows,
    /// How the sources' names for tables and columns map to the replica's (rule "column IDs").
    bound: Mappings,
    streams: Vec<(String, SourceTabletId)>,
}

impl Awaiting {
    /// Returns `None` if no change is awaited, or if notes alone cannot end its hold.
    fn of(coordinator: &Coordinator) -> Option<Self> {
        let change = coordinator.awaited_schema_change()?;
        let state = coordinator.state();
        let live = || state.commits.streams.iter().filter(|record| !record.left);

        // Only a server can tell whether it has dropped a shared table, or stopped publishing it.
        if live().any(|record| record.joining.is_some()) || !coordinator.leftover_parts().is_empty()
        {
            return None;
        }

        let copying = live()
            .flat_map(|record| state.copies(record.stream))
            .filter(|copy| !copy.is_complete());
        let decided = DecidedRows {
            position: state.commits.position,
            reached: coordinator.decided_positions(),
            copying: copying.map(|copy| copy.table.clone()).collect(),
        };
        let streams = live().map(|record| (record.name.clone(), record.stream)).collect();
        Some(Self { change, decided, bound: state.tables.mappings.clone(), streams })
    }
}

/// Queries the coordinator, and waits until the state that it saw is durable. The replica stores
/// the result, so a later leader must not be able to contradict it.
async fn query_durable<T: Send + 'static>(
    view: &LeaderView,
    query: fn(&Coordinator) -> Option<T>,
) -> Option<T> {
    let promised = view.leader.update(move |coordinator, _| Promise {
        after: coordinator.state().commits.position,
        value: query(coordinator),
    });
    promised.await.ok()?
}

/// Tells the replica which readings of the catalogs the streams have passed, so that it stores
/// them.
pub(super) async fn advance_notes(
    follower: &dyn SchemaFollower,
    view: &LeaderView,
    streams: &[Arc<StreamContext>],
) {
    let settled = |coordinator: &Coordinator| {
        coordinator.awaited_schema_change().is_none().then(|| coordinator.decided_positions())
    };
    let Some(mut reached) = query_durable(view, settled).await else { return };

    // Omit the streams that are not running. Their catalog may have been read from a different
    // server than the one that the stream came from.
    let is_open = |context: &&Arc<StreamContext>| context.progress().state == StreamState::Running;
    reached.retain(|name, _| streams.iter().filter(is_open).any(|context| context.name == *name));

    // The error can be ignored here, because a failure of the storage ends the process.
    follower.advance_notes(&reached).await.ok();
}

/// Tells the replica what is decided, and ends the hold if the replica can apply the change.
async fn try_end_hold(
    follower: &dyn SchemaFollower,
    view: &LeaderView,
    streams: &[Arc<StreamContext>],
) -> Readiness {
    let awaiting = query_durable(view, Awaiting::of).await;
    let Some(Awaiting { change, decided, bound, streams: ids }) = awaiting else {
        return Readiness::Unknown;
    };

    // The hold must not end in the middle of an announcement. An announcement that begins after
    // this check is safe: it changes the awaited number, so that ending `change` has no effect.
    if streams.iter().any(|context| context.is_announcing()) {
        return Readiness::Undecided;
    }
    let published = |context: &Arc<StreamContext>| {
        let (_, stream) = ids.iter().find(|(name, _)| *name == context.name)?;
        Some(bound.bind_definitions(*stream, &context.source.tables()?.last_definitions()?))
    };
    let published = streams.iter().map(published).collect::<Option<Vec<_>>>();

    // If this process has announced nothing, the hold is from a previous process. It must then
    // stay, because the stream may have yet to resend the change.
    let has_announced = streams.iter().any(|context| context.notes.count() > 0);
    let readiness = follower.catch_up_with_notes(&decided, published.as_deref()).await;
    if readiness == Readiness::Due && has_announced {
        end_hold(view, change).await;
    }
    readiness
}
