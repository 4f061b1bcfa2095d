//! Decides when the replica's schema may catch up with the sources': once the rows have. Until
//! then, rows may arrive that need the old columns, or violate the new constraints.
//!
//! If an event trigger announced the change, readers are held, and it is enough that those rows are
//! decided: the replica then applies them and the definitions in one transaction. `noted_changes`
//! does that sooner if the definitions are in the stream.
//!
//! The table checker calls `SchemaPacer::step` repeatedly. When a step sees a new version of the
//! sources' schemas, it records where each server's WAL ends. All rows of the old schema precede
//! those positions, so later steps wait for them and then migrate the replica.

use crate::host::Clock;
use crate::inspector::LeaderView;
use crate::limits::{SCHEMA_FAST_POLL, SCHEMA_OVERDUE_POLL, SCHEMA_PENDING_MAX};
use crate::noted_changes::advance_notes;
use crate::pull::StreamContext;
use futures::TryFutureExt;
use futures::future::try_join_all;
use std::sync::Arc;
use tracing::warn;
use untorn_api::source::SourceError;
use untorn_api::tablet::schema::{Freshness, ReplicaSchema, SchemaFollower};
use untorn_core::coordinator::{Awaited, Coordinator, SourcePositions, TableCopy};
use untorn_core::definition::TableDefinition;
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, LogPosition};

/// The tables of all streams, and the time of the oldest reading.
pub(super) struct Publications {
    pub(super) tables: Vec<Arc<[TableDefinition]>>,
    pub(super) as_of: HybridTime,
}

/// A version of the sources' schemas.
struct Version {
    /// The number that the replica's `SchemaFollower` has given this version.
    number: u64,
    /// The schema change for which readers were held when this version was read, if any.
    change: Option<u64>,
    seen_at: HybridTime,
    /// The end of each server's WAL, read after `seen_at`.
    wal: SourcePositions,
    /// The first position of the log that is known to include that WAL.
    position: Option<LogPosition>,
}

impl Version {
    /// Records where each server's WAL ends, and has the publications read again.
    async fn new(
        number: u64,
        change: Option<u64>,
        streams: &[Arc<StreamContext>],
        clock: &Clock,
    ) -> Result<Self, Problem> {
        let seen_at = clock.now();
        for context in streams {
            context.wake_copier();
        }
        let mut ends = Vec::new();
        for context in streams {
            if let Some(wal) = context.source.wal() {
                ends.push(wal.flush().map_ok(|end| (context.name.clone(), end)));
            }
        }
        let wal =
            try_join_all(ends).await.map_err(SourceError::into_problem)?.into_iter().collect();
        Ok(Self { number, change, seen_at, wal, position: None })
    }

    /// Returns a log position that includes all rows written before this version was seen, and the
    /// copies that the version causes. Returns `None` if there is no such position yet.
    async fn decided_at(
        &mut self,
        view: &LeaderView,
        publications: &Publications,
    ) -> Result<Option<LogPosition>, Problem> {
        let found = view.leader.query(|coordinator, _| {
            let state = coordinator.state();
            // Nothing is due before the first cut.
            state.commits.safe?;
            let copied = last_copy(coordinator)?;
            Some((state.commits.position, coordinator.decided_positions(), copied))
        });
        let Some((position, reached, copied)) = found.await.map_err(|error| error.to_string())?
        else {
            return Ok(None);
        };

        // Only a later reading of the publications shows which copies this version causes.
        let are_copies_known = publications.as_of > self.seen_at;
        let are_rows_decided =
            self.wal.iter().all(|(server, end)| reached.get(server) >= Some(end));
        if !are_copies_known || !are_rows_decided {
            return Ok(None);
        }

        // Keep the first position that qualified. A busy replica would never catch up with a target
        // that moved with the end of the log.
        let position = *self.position.get_or_insert(position);
        Ok(Some(position.max(copied)))
    }
}

/// Tracks a version of the sources' schemas until the replica has it. The table checker drives it.
#[derive(Default)]
pub(super) struct SchemaPacer {
    version: Option<Version>,
    /// Set while the replica's schema is behind.
    pending_since: Option<HybridTime>,
    /// Whether a migration has run since the schema fell behind.
    has_migrated: bool,
    failed_steps: Failures,
    /// These are counted apart, because the steps between two migrations succeed by waiting.
    failed_migrations: Failures,
}

/// When a series of consecutive failures began, and its last error.
#[derive(Default)]
struct Failures(Option<(HybridTime, Problem)>);

impl Failures {
    fn record(&mut self, result: Result<(), Problem>, began_at: HybridTime) {
        let since = self.0.take().map_or(began_at, |(since, _)| since);
        self.0 = result.err().map(|error| (since, error));
    }

    /// Returns the last error, unless an attempt has succeeded recently. During a long series of
    /// migrations, single readings fail on their locks, which may be untorn's own.
    fn lasting(&self, now: HybridTime) -> Option<&Problem> {
        let (since, error) = self.0.as_ref()?;
        (since.seconds_behind(now) >= SCHEMA_PENDING_MAX.as_secs_f64()).then_some(error)
    }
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
/// This is separate from the pacer, whose step may be blocked by an unresponsive source.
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
            Ok(true) => "a migration has dropped a table or a column, or moved a partition".into(),
            Err(problem) => problem,
        };
        if !is_logged {
            is_logged = true;
            warn!(parent: None, %cause, "readers keep waiting for the sources' definitions");
        }
    }
}

impl SchemaPacer {
    /// Whether the next step should not wait for the next reading of the publications.
    pub(super) fn polls_fast(&self, now: HybridTime) -> bool {
        self.pending_since
            .is_some_and(|since| since.seconds_behind(now) < SCHEMA_FAST_POLL.as_secs_f64())
    }

    /// Whether the replica's schema has followed the sources' as far as it can.
    pub(super) fn is_settled(&self) -> bool {
        self.pending_since.is_none()
    }

    /// Whether differences between the tables are about to disappear, and need no report.
    pub(super) fn is_migrating(&self, now: HybridTime) -> bool {
        self.pending_since
            .is_some_and(|since| since.seconds_behind(now) < SCHEMA_PENDING_MAX.as_secs_f64())
    }

    /// Returns why the replica's schema differs from the sources'. Except for a lock conflict, an
    /// error is reported only if it outlasts a normal migration.
    pub(super) fn warning(&self, follower: &dyn SchemaFollower, now: HybridTime) -> Option<String> {
        let lasting = self.failed_steps.lasting(now).or(self.failed_migrations.lasting(now));
        let conflict = follower.lock_conflict().filter(|conflict| !conflict.kind.is_handled());
        let Some(error) = conflict.as_ref().or(lasting) else { return follower.warning() };
        Some(format!("the replica's schema may be behind: {}", error.sentence()))
    }

    /// Brings the replica's schema as close to the sources' as its rows allow.
    pub(super) async fn step(
        &mut self,
        follower: &dyn SchemaFollower,
        view: &LeaderView,
        streams: &[Arc<StreamContext>],
        publications: &Publications,
        clock: &Clock,
    ) {
        let began_at = clock.now();
        let result = self.try_step(follower, view, streams, publications, clock).await;
        self.failed_steps.record(result, began_at);
        advance_notes(follower, view, streams).await;
    }

    async fn try_step(
        &mut self,
        follower: &dyn SchemaFollower,
        view: &LeaderView,
        streams: &[Arc<StreamContext>],
        publications: &Publications,
        clock: &Clock,
    ) -> Result<(), Problem> {
        // The schema counts as behind until it is shown to be current, so also after an error.
        let was_settled = self.pending_since.is_none();
        self.pending_since.get_or_insert_with(|| clock.now());

        let change = awaited_change(view).await;

        // The last poll of the catalogs is recent enough only while no change is under way.
        let freshness =
            if was_settled && change.is_none() { Freshness::LastPoll } else { Freshness::Now };
        let (number, is_settled) = follower.version(freshness).await?;

        // During a hold, continue even if the schema is unchanged: the migration may have rewritten
        // a table, and its hold must still be ended.
        if is_settled && change.is_none() {
            self.failed_migrations = Failures::default();
            let count = follower.builds();
            if count > 0 {
                return Err(format!("indexes and constraints are being built: {count}").into());
            }

            self.pending_since = None;
            self.has_migrated = false;
            return Ok(());
        }

        // Keep the recorded WAL positions unless the schema has changed again.
        let is_current = |known: &Version| {
            known.number == number && (change.is_none() || known.change == change)
        };
        let version = match self.version.take() {
            Some(known) if is_current(&known) => known,
            _ => Version::new(number, change, streams, clock).await?,
        };
        let version = self.version.insert(version);
        let Some(position) = version.decided_at(view, publications).await? else { return Ok(()) };

        if let Some(change) = change {
            // Readers are held, so the replica applies the rows and the definitions together.
            follower.catch_up_with_rows(position, number, &publications.tables);
            self.failed_migrations = Failures::default();
            end_hold(view, change).await;
        } else if view.reader.is_visible(position) {
            // Without a hold, the migration runs on its own, after the old rows are applied.
            let began_at = clock.now();
            let result = follower.catch_up(number, &publications.tables).await;
            self.failed_migrations.record(result.clone(), began_at);
            result?;

            // The timer restarts because the rows may have taken long. It does so only once, so
            // that frequent DDL cannot postpone the checks forever.
            if !self.has_migrated {
                self.has_migrated = true;
                self.pending_since = Some(clock.now());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_that_lasts_is_reported() {
        let hour = |number: u64| HybridTime::from_micros(number * 3_600_000_000);
        let mut failures = Failures::default();
        failures.record(Err("locked".into()), hour(1));
        failures.record(Ok(()), hour(2));
        failures.record(Err("locked".into()), hour(3));
        assert!(failures.lasting(hour(3)).is_none());
        failures.record(Err("locked".into()), hour(4));
        assert!(failures.lasting(hour(4)).is_some());
    }
}
