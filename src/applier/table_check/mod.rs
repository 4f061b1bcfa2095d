//! Verifies that the replica has every published table as its source currently defines it, even
//! while nothing is written.
//!
//! Each copier reads its publication every two seconds, and the leader requests any copies that are
//! needed. This task then compares the definitions with the replica's, and checks what happened to
//! the tables that left the publication. A table without a result does not count as replicated.
//! Nothing is compared while neither catalog changes.
//!
//! The same task drives the replica's migrations (`schema_driver`). It publishes
//! its results as `TableChecks`, which the status reads through the `Inspector`.

mod compare;
mod guard;
mod incidents;
mod unlogged;

pub(crate) use guard::guard_known_tables;

use super::host::Clock;
use super::inspector::LeaderView;
use super::leader::LeaderCommand;
use super::pull::StreamContext;
use crate::limits::{PUBLICATION_POLL_MS, PUBLICATION_WAIT, TABLE_CHECK_TICK};
use crate::positions::prove_visible;
use crate::schema_driver::{Publications, SchemaDriver, awaited_change, give_up_overdue_holds};
use futures::future::{OptionFuture, join_all, join4};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use guard::WriteGuard;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;
use unlogged::UnloggedTables;
use untorn_api::leader::StreamState;
use untorn_api::tablet::schema::{Freshness, ReplicaSchema};
use untorn_core::coordinator::{Coordinator, Mappings, TableCopy, TableIncident};
use untorn_core::definition::TableDefinition;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{HybridTime, LogPosition, OpId, SourceTabletId};
use untorn_follow::{Input, Pace};

/// The result for one stream's part of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TableCheck {
    Same,
    /// The replica's table has a different definition.
    Different(Problem),
    /// The table has left the publication or lacks changes: see
    /// [`untorn_core::coordinator::TableEvent`].
    Incident(Problem),
}

/// The results of a comparison, by stream name and table name.
type CheckResults = BTreeMap<String, BTreeMap<String, TableCheck>>;

/// The results for one stream's tables.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamCheck {
    /// The results are valid for the source's catalog as of this time or later.
    pub as_of: HybridTime,
    /// When the results were last known to be valid at the stream's position. While the stream
    /// lags, this may be later than `as_of`.
    pub known_at: HybridTime,
    /// The server's flush position, read at `as_of` or later.
    pub flushed: OpId,
    pub tables: Arc<BTreeMap<String, TableCheck>>,
}

/// The latest results, on which the status relies (rule "green is proved").
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TableChecks {
    /// The results, by stream name.
    pub streams: BTreeMap<String, StreamCheck>,
    /// By stream name, the time of the last check whose flush position is visible.
    pub visible_as_of: BTreeMap<String, HybridTime>,
    /// Why the last check failed.
    pub error: Option<Problem>,
    /// Why the replica's schema differs from the sources', although it is configured to follow
    /// them.
    pub schema_warning: Option<String>,
    /// Which copied tables accept other clients' writes, although they should not.
    pub guard_warnings: Vec<String>,
}

/// A stream's tables as its source defines them.
///
/// `as_of`, `known_at` and `flushed` have the same meaning as in `StreamCheck`.
#[derive(Clone)]
struct SourceDefinitions {
    context: Arc<StreamContext>,
    stream: SourceTabletId,
    as_of: HybridTime,
    known_at: HybridTime,
    flushed: OpId,
    /// When the leader received that reading of the publication.
    received_at: HybridTime,
    /// The definitions, under the source's names for tables and columns.
    tables: Arc<[TableDefinition]>,
}

impl SourceDefinitions {
    /// Returns the tables under the replica's names.
    fn bound(&self, bound: &Mappings) -> Arc<[TableDefinition]> {
        bound.bind_definitions(self.stream, &self.tables)
    }
}

/// What is new about the sources since the previous check.
#[derive(Default)]
struct SourceChanges {
    /// Whether a source's definitions are known for a later time, even if they are the same.
    has_new_reading: bool,
    /// Whether a source's definitions may differ, so that they must be compared again.
    is_redefined: bool,
}

impl SourceChanges {
    fn between(
        before: &BTreeMap<String, SourceDefinitions>,
        after: &BTreeMap<String, SourceDefinitions>,
    ) -> Self {
        let mut changes = Self::default();
        for (name, new) in after {
            let Some(old) = before.get(name) else {
                return Self { has_new_reading: true, is_redefined: true };
            };
            if old.as_of != new.as_of || old.known_at != new.known_at {
                changes.has_new_reading = true;
            }

            // A source returns the same allocation for as long as its definitions are unchanged.
            if !Arc::ptr_eq(&old.tables, &new.tables) {
                changes.is_redefined = true;
            }
        }
        changes
    }
}

/// The part of the transaction log's state that the results depend on.
#[derive(Clone, PartialEq, Default)]
struct LoggedTables {
    visible_copies: usize,
    /// The position of the entry that made the last copy visible, or altered the last table.
    last_visible_at: LogPosition,
    incidents: Vec<OpenIncident>,
}

/// An unresolved problem that the transaction log has recorded for one stream's table.
#[derive(Clone, PartialEq)]
struct OpenIncident {
    stream: SourceTabletId,
    table: String,
    incident: TableIncident,
}

impl LoggedTables {
    fn of(coordinator: &Coordinator, _: HybridTime) -> Self {
        let state = coordinator.state();
        let mut logged =
            Self { last_visible_at: state.tables.mappings.last_altered_at(), ..Self::default() };
        for (_, copy) in copies(coordinator) {
            if copy.is_complete() {
                logged.visible_copies += 1;
                logged.last_visible_at = logged.last_visible_at.max(copy.visible_at);
            }
        }

        for ((stream, table), incident) in state.parts.incidents.tables.iter() {
            if incident.is_open {
                logged.incidents.push(OpenIncident {
                    stream: *stream,
                    table: table.clone(),
                    incident: incident.clone(),
                });
            }
        }
        logged
    }
}

/// Iterates over the table copies of the streams that have not left.
fn copies(coordinator: &Coordinator) -> impl Iterator<Item = (SourceTabletId, &TableCopy)> {
    let live = coordinator.state().commits.streams.iter().filter(|record| !record.left);
    live.flat_map(|record| {
        coordinator.state().copies(record.stream).iter().map(|copy| (record.stream, copy))
    })
}

/// Whether a stream has stopped at a missing type, and its problem lacks the SQL that creates it.
fn awaits_type_definition(state: &StreamState) -> bool {
    let StreamState::Stopped { cause } = state else { return false };
    cause.kind == Kind::TypeMissing && cause.sql.is_none()
}

/// The task that checks the tables. It runs in the leader's process.
pub(super) struct TableChecker {
    view: LeaderView,
    streams: Vec<Arc<StreamContext>>,
    clock: Clock,
    checks: watch::Sender<TableChecks>,
    /// The sources' latest definitions, by stream name.
    definitions: BTreeMap<String, SourceDefinitions>,
    /// The log's state at the last comparison for which the replica had applied that state.
    logged: LoggedTables,
    /// Whether the last comparison produced a result for every table.
    is_complete: bool,
    /// Whether the leader has accepted all columns that the last comparison found to be new.
    has_logged_columns: bool,
    /// Since when each table has lacked something that the replica's schema has yet to follow.
    lagging_since: BTreeMap<String, Instant>,
    /// When the last check began.
    checked_at: Instant,
    /// The dropped tables whose rows this task has asked the replica to delete, each with the log
    /// position of that request.
    deletions: Vec<(OpenIncident, LogPosition)>,
    /// By stream name.
    unlogged: BTreeMap<String, UnloggedTables>,
    guard: WriteGuard,
}

impl TableChecker {
    pub(super) fn new(
        view: LeaderView,
        streams: Vec<Arc<StreamContext>>,
        clock: Clock,
        checks: watch::Sender<TableChecks>,
    ) -> Self {
        Self {
            view,
            streams,
            clock,
            checks,
            definitions: BTreeMap::new(),
            logged: LoggedTables::default(),
            is_complete: false,
            has_logged_columns: true,
            lagging_since: BTreeMap::new(),
            checked_at: Instant::now(),
            deletions: Vec::new(),
            unlogged: BTreeMap::new(),
            guard: WriteGuard::default(),
        }
    }

    /// Checks the tables and lets the replica's schema follow, for as long as it is polled.
    pub(super) async fn run(self) {
        let view = self.view.clone();
        let streams = self.streams.clone();
        let checks = self.checks.clone();
        let proofs = streams.iter().map(|context| prove_visible(&view, context, &checks));
        let clock = self.clock.clone();
        let follower = view.reader.replica_schema().and_then(ReplicaSchema::follower);
        let driver = follower.map(|follower| SchemaDriver {
            follower,
            view: &view,
            streams: &streams,
            clock: &clock,
        });
        if let Some(driver) = &driver {
            driver.decide(Input::Started);
        }
        let notes = OptionFuture::from(driver.as_ref().map(SchemaDriver::follow_notes));
        join4(self.check_periodically(), join_all(proofs), notes, give_up_overdue_holds(&view))
            .await;
    }

    async fn check_periodically(mut self) {
        // The first cut needs the sources' schemas, so they are read while the slots are created.
        if self.view.reader.safe().is_err()
            && let Some(follower) = self.replica().and_then(ReplicaSchema::follower)
        {
            follower.version(Freshness::Now).await.ok();
        }
        loop {
            self.until_due().await;
            if self.may_rest().await {
                continue;
            }
            self.checked_at = Instant::now();
            if let Err(problem) = self.check().await {
                // The published results keep their old times, and the next check compares
                // everything.
                self.is_complete = false;
                self.checks.send_modify(|checks| checks.error = Some(problem));
                sleep(4 * TABLE_CHECK_TICK).await;
            }
        }
    }

    /// Waits for the next tick. While everything is settled, only a new reading of a publication
    /// can change a result, so there is no tick without one (rule "idle").
    async fn until_due(&self) {
        let activity = &self.view.leader.pace.activity;
        // A stream that another process pulls announces no readings here.
        let is_settled = self.is_complete
            && self.pace().is_settled()
            && !self.streams.iter().any(|context| context.is_elsewhere());
        if !is_settled || !activity.is_idle() {
            return sleep(TABLE_CHECK_TICK).await;
        }

        let readings = self.streams.iter().map(|context| context.publication_known.notified());
        let poll_interval = Duration::from_millis(PUBLICATION_POLL_MS);
        tokio::select! {
            biased;
            (Some(()), _) = StreamExt::into_future(FuturesUnordered::from_iter(readings)) => {}
            () = activity.pause(TABLE_CHECK_TICK, 2 * poll_interval) => {}
        }
        // One check covers the readings of all streams that are polled at about the same time.
        sleep(TABLE_CHECK_TICK / 2).await;
        sleep_until(self.checked_at + TABLE_CHECK_TICK).await;
        for context in &self.streams {
            context.publication_known.notified().now_or_never();
        }
    }

    /// Whether this tick's check can be skipped, because the replica is being migrated from notes
    /// and a check would delay that. One check still runs for each poll of the publications.
    async fn may_rest(&self) -> bool {
        if self.checked_at.elapsed() >= Duration::from_millis(PUBLICATION_POLL_MS) {
            return false;
        }
        if awaited_change(&self.view).await.is_none() {
            return self.pace().expects_notes(Instant::now().into_std());
        }
        self.pace().is_examining_notes()
            || self.streams.iter().any(|context| context.notes.is_open())
    }

    /// Returns how the replica's schema is catching up. One that does not follow is settled.
    fn pace(&self) -> Pace {
        let follower = self.replica().and_then(ReplicaSchema::follower);
        follower.map(|follower| follower.pace()).unwrap_or_default()
    }

    /// Returns the catalog of a PostgreSQL replica, or `None` for the built-in store.
    fn replica(&self) -> Option<&dyn ReplicaSchema> {
        self.view.reader.replica_schema()
    }

    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator, HybridTime) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.view.leader.query(query).await.map_err(|error| error.to_string().into())
    }

    /// Returns how the sources' names map to the replica's (rule "column IDs").
    async fn mappings(&self) -> Result<Mappings, Problem> {
        self.query(|coordinator, _| coordinator.state().tables.mappings.clone()).await
    }

    /// Runs one check, and skips each step whose inputs have not changed.
    async fn check(&mut self) -> Result<(), Problem> {
        self.define_missing_types().await;
        let before = self.definitions.clone();
        self.refresh_definitions().await?;
        let SourceChanges { has_new_reading, is_redefined } =
            SourceChanges::between(&before, &self.definitions);
        if is_redefined {
            self.view.reader.catalog_changed_at.send_replace(self.clock.now());
        }

        // Most ticks end here, because the publications are read far less often.
        let is_due = self.pace().polls_fast(self.clock.now())
            || awaited_change(&self.view).await.is_some()
            || has_new_reading;
        if !is_due && self.is_complete {
            return Ok(());
        }

        self.report_unlogged_tables().await?;
        let logged = self.query(LoggedTables::of).await?;
        let log_changed = logged != self.logged;
        // A copy that is not visible on the replica yet is checked again as soon as it is.
        let is_due = is_due || (log_changed && self.view.reader.is_visible(logged.last_visible_at));
        if !is_due {
            return Ok(());
        }

        // Migrate the replica before comparing it.
        self.hold_for_dropped_parts().await?;
        let is_migrating = Box::pin(self.follow_schema()).await;
        if is_migrating {
            // A comparison now would report differences that the migration is about to remove.
            self.is_complete = false;
            return Ok(());
        }

        // Someone may also have altered the replica's tables directly.
        let is_altered = match self.replica() {
            Some(replica) => replica.refresh().await?,
            None => false,
        };
        let has_changed = is_redefined || log_changed || is_altered;
        if has_changed
            || !self.is_complete
            || !self.has_logged_columns
            || !logged.incidents.is_empty()
        {
            self.update_results(logged).await?;
        }
        self.guard_tables().await?;
        self.confirm_results();
        Ok(())
    }

    /// Makes the copied tables reject writes, if they have changed or another attempt is due.
    async fn guard_tables(&mut self) -> Result<(), Problem> {
        let Some(replica) = self.view.reader.replica_schema() else { return Ok(()) };
        self.guard.run_if_due(replica, &self.checks).await
    }

    /// Compares the tables, reviews the open incidents, and publishes the results.
    async fn update_results(&mut self, logged: LoggedTables) -> Result<(), Problem> {
        // This is read first, because the comparison may miss what becomes visible while it runs.
        let is_visible = self.view.reader.is_visible(logged.last_visible_at);
        let mut results = self.compare().await?;
        // A table rejects writes before its result is published.
        self.guard_tables().await?;
        self.omit_lagging(&mut results);
        self.is_complete = self
            .definitions
            .iter()
            .all(|(name, definitions)| results[name].len() == definitions.tables.len());
        self.review_incidents(&logged, &mut results).await?;
        self.log_new_problems(&results);
        self.checks.send_modify(|checks| {
            let check = |(name, tables): (String, _)| {
                let SourceDefinitions { as_of, known_at, flushed, .. } = self.definitions[&name];
                (name, StreamCheck { as_of, known_at, flushed, tables: Arc::new(tables) })
            };
            checks.streams = results.into_iter().map(check).collect();
        });

        // If the replica has not applied this state of the log yet, keep the old value, so that the
        // next check sees a change and compares again.
        if is_visible {
            self.logged = logged;
        }
        Ok(())
    }

    /// Marks the published results as valid for the latest readings of the sources.
    fn confirm_results(&self) {
        self.checks.send_modify(|checks| {
            checks.error = None;
            for (name, check) in &mut checks.streams {
                let SourceDefinitions { as_of, known_at, flushed, .. } = self.definitions[name];
                check.as_of = as_of;
                check.known_at = known_at;
                check.flushed = flushed;
            }
        });
    }

    /// Gives the replica the definitions of the streams that have stopped at a missing type.
    ///
    /// A stopped stream does not read its publication, from which the replica learns how to create
    /// a missing type. It may even have stopped before its first reading.
    async fn define_missing_types(&self) {
        for context in self.streams.iter() {
            let Some(replica) = self.replica() else { return };
            let Some(source) = context.source.tables() else { continue };
            if !awaits_type_definition(&context.progress().state) {
                continue;
            }
            let read = tokio::time::timeout(PUBLICATION_WAIT, source.definitions()).await;
            if let Ok(Ok(tables)) = read {
                replica.define(&tables);
            }
        }
    }

    /// Lets the replica's schema follow the sources', and returns whether it is about to change.
    async fn follow_schema(&mut self) -> bool {
        let Some(follower) = self.view.reader.replica_schema().and_then(ReplicaSchema::follower)
        else {
            return false;
        };
        let read_at =
            |context: &Arc<StreamContext>| Some(self.definitions.get(&context.name)?.as_of);
        let bound = self.mappings().await.unwrap_or_default();
        let publications = Publications {
            tables: self.definitions.values().map(|known| known.bound(&bound)).collect(),
            // The oldest reading counts, and a stream without any is older than all others.
            as_of: self.streams.iter().map(read_at).min().flatten().unwrap_or(HybridTime::MIN),
        };

        let Self { view, streams, clock, .. } = &*self;
        SchemaDriver { follower, view, streams, clock }.poll(&publications).await;

        // Except for a lock conflict, an error is reported only if it outlasts a normal migration.
        let pace = follower.pace();
        let conflict = follower.lock_conflict().filter(|conflict| !conflict.kind.is_handled());
        let warning = match conflict.as_ref().or(pace.lasting_failure(clock.now())) {
            Some(error) => {
                Some(format!("the replica's schema may be behind: {}", error.sentence()))
            }
            None => follower.warning(),
        };
        self.checks.send_modify(|checks| checks.schema_warning = warning);
        pace.is_migrating(clock.now())
    }

    /// Updates the definitions of the streams whose publications the leader has received again.
    async fn refresh_definitions(&mut self) -> Result<(), Problem> {
        let mut outdated = self.view.pullers.borrow().published.clone();
        outdated.retain(|stream, received_at| self.is_outdated(*stream, *received_at));

        for (stream, received_at) in outdated {
            let name = self.query(move |coordinator, _| {
                let record = coordinator.state().stream(stream).filter(|record| !record.left)?;
                Some(record.name.clone())
            });
            let name = name.await?;
            let Some(context) =
                self.streams.iter().find(|context| Some(&context.name) == name.as_ref())
            else {
                continue;
            };
            if let Some(definitions) = self.newer_definitions(context, stream, received_at).await {
                self.definitions.insert(context.name.clone(), definitions);
            }
        }
        Ok(())
    }

    /// Whether this task has no definitions of a stream, or older ones than the leader.
    fn is_outdated(&self, stream: SourceTabletId, received_at: HybridTime) -> bool {
        // `all` is also true if the stream has no definitions yet.
        self.definitions.values().filter(|known| known.stream == stream).all(|known| {
            known.received_at < received_at
                || Some(known.known_at) < known.context.progress().publication_known_at
        })
    }

    /// Returns a stream's definitions, unless they are known already or not available yet.
    async fn newer_definitions(
        &self,
        context: &Arc<StreamContext>,
        stream: SourceTabletId,
        received_at: HybridTime,
    ) -> Option<SourceDefinitions> {
        let source = context.source.tables()?;
        let progress = context.progress();
        let last = self.definitions.get(&context.name).map(|known| (known.as_of, known.known_at));
        let (as_of, known_at, tables) = match progress.publication_known_at {
            // This process's copier has reported the publication, so its reading can be reused.
            Some(at) if !context.is_elsewhere() => {
                let read_at = progress.publication_read_at.unwrap_or(HybridTime::MIN);
                if last == Some((read_at, at)) {
                    return None;
                }
                (read_at, at, source.last_definitions()?)
            }
            // This process pulls the stream, but its copier has not recorded a report yet.
            _ if context.opened().is_some() => return None,
            // Another process pulls the stream, so the source must be queried here.
            _ => {
                let at = received_at.min(self.clock.now());
                (at, at, source.definitions().await.ok()?)
            }
        };

        // The position is read after `as_of`, so that it is not from an earlier report.
        let flushed = *self.view.pullers.borrow().flushed.get(&stream)?;
        let context = Arc::clone(context);
        Some(SourceDefinitions { context, stream, as_of, known_at, flushed, received_at, tables })
    }

    /// Requests a copy of a table from all servers, and returns whether that was accepted.
    async fn recopy(&self, table: &str, reason: &'static str) -> Result<bool, Problem> {
        let reason = Some(reason);
        let table = Some(table.to_owned());
        let request = self.view.leader.request(|reply| LeaderCommand::Recopy {
            stream: None,
            table,
            reason,
            reply,
        });
        Ok(request.await.map_err(|error| error.to_string())?.is_ok())
    }

    /// Logs each problem once.
    fn log_new_problems(&self, results: &CheckResults) {
        if self.streams.iter().any(|context| context.is_retired()) {
            return;
        }
        let known = self.checks.borrow();
        let mut logged = std::collections::HashSet::new();
        for (stream, tables) in results {
            for (table, check) in tables {
                let problem = match check {
                    TableCheck::Same => continue,
                    TableCheck::Different(problem) | TableCheck::Incident(problem) => problem,
                };
                let previous = known.streams.get(stream).and_then(|known| known.tables.get(table));

                // Skip what the last check had already found, and what another stream has just
                // logged.
                if previous == Some(check) || logged.contains(problem) {
                    continue;
                }

                logged.insert(problem);
                warn!(
                    stream,
                    table,
                    kind = problem.kind.name(),
                    cause = %problem,
                    "a table differs from its source"
                );
            }
        }
    }
}
