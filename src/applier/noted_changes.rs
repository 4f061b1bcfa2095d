//! Ends the hold for a schema change as soon as its transaction is decided, if its definitions have
//! arrived in the stream. The replica then applies both in one transaction.
//!
//! This asks no source anything. What it cannot finish is left to `schema_pacer`, which reads the
//! catalogs.

use crate::inspector::LeaderView;
use crate::limits::NOTED_CHANGE_POLL;
use crate::pull::StreamContext;
use crate::schema_pacer::end_hold;
use futures::future::select_all;
use std::sync::Arc;
use untorn_api::tablet::schema::{DecidedRows, Readiness, ReplicaSchema, SchemaFollower};
use untorn_core::coordinator::{BoundTables, Coordinator};
use untorn_core::record::SourceTabletId;

/// Runs for as long as it is polled.
pub(super) async fn follow_notes(view: &LeaderView, streams: &[Arc<StreamContext>]) {
    if streams.is_empty() {
        return;
    }
    let Some(follower) = view.reader.replica_schema().and_then(ReplicaSchema::follower) else {
        return;
    };
    loop {
        select_all(streams.iter().map(|context| Box::pin(context.notes.arrived()))).await;
        let (mut pause, longest) = NOTED_CHANGE_POLL;
        let mut has_woken = false;
        loop {
            let counts: Vec<u64> = streams.iter().map(|context| context.notes.count()).collect();
            let readiness = step(follower, view, streams).await;
            if readiness != Readiness::Undecided {
                for (context, count) in streams.iter().zip(counts) {
                    context.notes.set_examined(count);
                }
            }
            if matches!(readiness, Readiness::Due | Readiness::Unknown) {
                break;
            }
            // A new table appears only once every server has reported whether it has one too.
            if readiness == Readiness::Copying && !std::mem::replace(&mut has_woken, true) {
                streams.iter().for_each(|context| context.wake_copier());
            }
            tokio::time::sleep(pause).await;
            pause = longest.min(pause * 2);
        }
    }
}

/// The part of the transaction log's state that an awaited change depends on.
struct Awaiting {
    change: u64,
    decided: DecidedRows,
    bound: BoundTables,
    streams: Vec<(String, SourceTabletId)>,
}

impl Awaiting {
    fn of(coordinator: &Coordinator) -> Option<Self> {
        let change = coordinator.awaited_schema_change()?;
        let state = coordinator.state();
        let live = || state.streams.iter().filter(|record| !record.left);
        // Only a server can tell whether it has dropped a shared table, or stopped publishing it.
        if live().any(|record| record.joining.is_some()) || !coordinator.leftover_parts().is_empty()
        {
            return None;
        }
        let copying = live().flat_map(|record| &record.copies).filter(|copy| !copy.is_complete());
        let decided = DecidedRows {
            position: state.position,
            reached: coordinator.decided_positions(),
            copying: copying.map(|copy| copy.table.clone()).collect(),
        };
        let streams = live().map(|record| (record.name.clone(), record.stream)).collect();
        Some(Self { change, decided, bound: state.bound.clone(), streams })
    }
}

async fn step(
    follower: &dyn SchemaFollower,
    view: &LeaderView,
    streams: &[Arc<StreamContext>],
) -> Readiness {
    let awaiting = view.leader.query(|coordinator, _| Awaiting::of(coordinator)).await;
    let Ok(Some(Awaiting { change, decided, bound, streams: ids })) = awaiting else {
        return Readiness::Unknown;
    };
    // A stream that announces a change after this check gives it another number.
    if streams.iter().any(|context| context.is_announcing()) {
        return Readiness::Undecided;
    }
    let published = |context: &Arc<StreamContext>| {
        let (_, stream) = ids.iter().find(|(name, _)| *name == context.name)?;
        Some(bound.bind_definitions(*stream, &context.source.tables()?.last_definitions()?))
    };
    let Some(published) = streams.iter().map(published).collect::<Option<Vec<_>>>() else {
        return Readiness::Unknown;
    };
    let readiness = follower.catch_up_with_notes(&decided, &published);
    if readiness == Readiness::Due {
        end_hold(view, Some(change)).await;
    }
    readiness
}
