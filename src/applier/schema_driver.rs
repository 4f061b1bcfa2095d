//! Carries out the outputs of the machine that decides when the replica's schema is migrated
//! ([`untorn_follow`]), and tells it the results. The table checker's task runs all of this.
//!
//! A *note* is a message in which a source's event trigger describes a schema change. The stream
//! *announces* the change to the leader (see `pull::notes`), which begins a *hold*: readers stay at
//! the last consistent point until the replica can apply the change.

use crate::host::Clock;
use crate::inspector::LeaderView;
use crate::limits::SCHEMA_OVERDUE_POLL;
use crate::pull::StreamContext;
use futures::TryFutureExt;
use futures::future::{select_all, try_join_all};
use std::sync::Arc;
use tokio::time::Instant;
use tracing::warn;
use untorn_api::leader::StreamState;
use untorn_api::source::SourceError;
use untorn_api::tablet::schema::{DecidedRows, Readiness, ReplicaSchema, SchemaFollower};
use untorn_core::coordinator::{
    Awaited, Coordinator, Mappings, Promise, SourcePositions, TableCopy,
};
use untorn_core::definition::TableDefinition;
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, LogPosition, SourceTabletId};
use untorn_follow::{Decided, Input, Output};

/// The tables of all streams, and the time of the oldest reading.
#[derive(Default)]
pub(super) struct Publications {
    pub(super) tables: Vec<Arc<[TableDefinition]>>,
    pub(super) as_of: HybridTime,
}

/// What the machine's outputs act on.
pub(super) struct SchemaDriver<'a> {
    pub(super) follower: &'a dyn SchemaFollower,
    pub(super) view: &'a LeaderView,
    pub(super) streams: &'a [Arc<StreamContext>],
    pub(super) clock: &'a Clock,
}

impl SchemaDriver<'_> {
    /// Brings the replica's schema as close to the sources' as its rows allow.
    pub(super) async fn poll(&self, publications: &Publications) {
        let began_at = self.clock.now();
        let hold = awaited_change(self.view).await;
        self.run(self.follower.decide(began_at, Input::Tick { hold }), publications).await;
        self.advance_notes().await;
    }

    /// Follows each change that a stream announces with its definitions, without a query of any
    /// source. Runs for as long as it is polled.
    pub(super) async fn follow_notes(&self) {
        // `select_all` panics on an empty list.
        while !self.streams.is_empty() {
            select_all(self.streams.iter().map(|context| Box::pin(context.notes.arrived()))).await;
            self.run(self.decide(Input::Announced), &Publications::default()).await;
        }
    }

    pub(super) fn decide(&self, input: Input) -> Output {
        self.follower.decide(self.clock.now(), input)
    }

    /// Carries out an output and those that follow from it, until the machine waits.
    async fn run(&self, mut output: Output, publications: &Publications) {
        let Publications { tables, as_of } = publications;
        loop {
            let input = match output {
                Output::Read(freshness) => match self.follower.version(freshness).await {
                    Ok((version, is_settled)) => {
                        Input::Read { version, is_settled, builds: self.follower.builds() }
                    }
                    Err(problem) => Input::Failed(problem),
                },
                Output::FindWalEnds => {
                    self.wake_copiers();
                    self.wal_ends().await.map_or_else(Input::Failed, Input::WalEnds)
                }
                Output::AskLeader => {
                    self.decided(*as_of).await.map_or_else(Input::Failed, Input::Decided)
                }
                Output::AskReplica(position) => {
                    Input::Applied(self.view.reader.is_visible(position))
                }
                Output::Migrate { version } => {
                    Input::Migrated(self.follower.catch_up(version, tables).await)
                }
                Output::MigrateWithRows { version, position, hold } => {
                    let scheduled = self.follower.catch_up_with_rows(position, version, tables);
                    if scheduled.is_ok() {
                        end_hold(self.view, hold).await;
                    }
                    Input::Scheduled(scheduled)
                }
                Output::ExamineNotes { wakes_copiers, pause } => {
                    if wakes_copiers {
                        self.wake_copiers();
                    }
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                    Input::Examined(self.examine_notes().await, Instant::now().into_std())
                }
                Output::Wait(_) => return,
            };
            output = self.decide(input);
        }
    }

    /// Has the publications read again.
    fn wake_copiers(&self) {
        for context in self.streams {
            context.wake_copier();
        }
    }

    async fn wal_ends(&self) -> Result<SourcePositions, Problem> {
        let mut ends = Vec::new();
        for context in self.streams {
            if let Some(wal) = context.source.wal() {
                ends.push(wal.flush().map_ok(|end| (context.name.clone(), end)));
            }
        }
        Ok(try_join_all(ends).await.map_err(SourceError::into_problem)?.into_iter().collect())
    }

    async fn decided(&self, published_as_of: HybridTime) -> Result<Option<Decided>, Problem> {
        let decided = self.view.leader.query(move |coordinator, _| {
            let commits = &coordinator.state().commits;
            // Nothing is due before the first cut.
            commits.safe?;
            let last_copy = last_copy(coordinator)?;
            let reached = coordinator.decided_positions();
            Some(Decided { position: commits.position, reached, last_copy, published_as_of })
        });
        Ok(decided.await.map_err(|error| error.to_string())?)
    }

    async fn examine_notes(&self) -> Readiness {
        // The counts are read first, so that a later announcement is not marked as examined.
        let counts: Vec<u64> = self.streams.iter().map(|context| context.notes.count()).collect();
        let readiness = self.try_end_hold().await;

        // A stream delays its next announcement until the previous ones have been examined.
        if readiness != Readiness::Undecided {
            for (context, count) in self.streams.iter().zip(counts) {
                context.notes.set_examined(count);
            }
        }
        readiness
    }

    /// Tells the replica what is decided, and ends the hold if the replica can apply the change.
    async fn try_end_hold(&self) -> Readiness {
        let awaiting = query_durable(self.view, Awaiting::of).await;
        let Some(Awaiting { change, decided, bound, streams: ids }) = awaiting else {
            return Readiness::Unknown;
        };

        // The hold must not end in the middle of an announcement. An announcement that begins after
        // this check is safe: it changes the awaited number, so that ending `change` has no effect.
        if self.streams.iter().any(|context| context.is_announcing()) {
            return Readiness::Undecided;
        }
        let published = |context: &Arc<StreamContext>| {
            let (_, stream) = ids.iter().find(|(name, _)| *name == context.name)?;
            Some(bound.bind_definitions(*stream, &context.source.tables()?.last_definitions()?))
        };
        let published = self.streams.iter().map(published).collect::<Option<Vec<_>>>();

        let has_announced = self.streams.iter().any(|context| context.notes.count() > 0);
        let readiness = self.follower.catch_up_with_notes(&decided, published.as_deref()).await;
        if readiness.ends_hold(has_announced) {
            end_hold(self.view, change).await;
        }
        readiness
    }

    /// Tells the replica which readings of the catalogs the streams have passed, so that it stores
    /// them.
    async fn advance_notes(&self) {
        let settled = |coordinator: &Coordinator| {
            coordinator.awaited_schema_change().is_none().then(|| coordinator.decided_positions())
        };
        let Some(mut reached) = query_durable(self.view, settled).await else { return };

        // Omit the streams that are not running. Their catalog may have been read from a different
        // server than the one that the stream came from.
        let is_open =
            |context: &&Arc<StreamContext>| context.progress().state == StreamState::Running;
        reached.retain(|name, _| {
            self.streams.iter().filter(is_open).any(|context| context.name == *name)
        });

        // The error can be ignored here, because a failure of the storage ends the process.
        self.follower.advance_notes(&reached).await.ok();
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

/// Returns the position of the last copy or alteration, unless a copy is under way.
fn last_copy(coordinator: &Coordinator) -> Option<LogPosition> {
    let state = coordinator.state();
    let live = || state.commits.streams.iter().filter(|record| !record.left);
    let is_settled = state.still_awaited().all(|awaited| *awaited == Awaited::Schema)
        && live().all(|record| {
            record.joining.is_none()
                && state.copies(record.stream).iter().all(TableCopy::is_complete)
        });
    let last_copy =
        live().flat_map(|record| state.copies(record.stream)).map(|copy| copy.visible_at).max();
    is_settled.then(|| last_copy.unwrap_or_default().max(state.tables.mappings.last_altered_at()))
}

/// Returns the number of the schema change for which readers are held, if the schema follows.
pub(super) async fn awaited_change(view: &LeaderView) -> Option<u64> {
    view.reader.replica_schema()?.follower()?;
    view.leader.query(|coordinator, _| coordinator.awaited_schema_change()).await.ok()?
}

/// Tells the leader that readers need no longer wait for this schema change.
pub(super) async fn end_hold(view: &LeaderView, change: u64) {
    view.leader
        .update(move |coordinator, now| coordinator.handle_schema_ready(now, change))
        .await
        .ok();
}

/// Ends holds that have waited too long for the sources' definitions, unless readers would then see
/// rows twice or miss them. Runs for as long as it is polled.
///
/// This is separate from the polls, which may be blocked by an unresponsive source.
pub(super) async fn give_up_overdue_holds(view: &LeaderView) {
    let Some(follower) = view.reader.replica_schema().and_then(ReplicaSchema::follower) else {
        return;
    };
    let mut is_logged = false;
    loop {
        tokio::time::sleep(SCHEMA_OVERDUE_POLL).await;
        let is_overdue = view.leader.query(|coordinator, now| coordinator.is_schema_overdue(now));
        if is_overdue.await != Ok(true) {
            is_logged = false;
            continue;
        }

        let cause = match follower.has_moved_rows().await {
            Ok(false) => {
                view.leader.update(|coordinator, now| coordinator.give_up_schema(now)).await.ok();
                continue;
            }
            Ok(true) => "a migration has changed a view, a function, or what a table shows".into(),
            Err(problem) => problem,
        };
        if !is_logged {
            is_logged = true;
            warn!(parent: None, %cause, "readers keep waiting for the sources' definitions");
        }
    }
}
