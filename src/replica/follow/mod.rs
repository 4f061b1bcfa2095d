//! `replica.follow_schema`: runs the migrations of [`untorn_schema`] between the rows.
//!
//! `rows` changes only what the rows at hand need. This file changes everything else, once the rows
//! have caught up with the sources' catalogs. `alterations` makes the changes that would otherwise
//! need a copy.

mod alter_table;
mod alterations;
mod dropped_parts;
mod labels;
mod notes;
mod rows;
mod with_rows;

pub(crate) use rows::Copies;
pub(crate) use with_rows::Definitions;

use crate::error::problem;
use crate::limits::{SCHEMA_READ_TIMEOUT, SCHEMA_RETRY_AFTER, SEQUENCES_ADVANCE_EVERY};
use crate::locks::{DETECT_DEADLOCKS_FIRST, LockWait, Worker};
use crate::promotion::sequences::{self, Readings};
use crate::sessions::session::ReplicaSession;
use crate::sessions::take_over::{Owner, to_bigint};
use crate::state::{PostgresReplica, ServerState};
use crate::tables::names::quoted;
use async_trait::async_trait;
use futures::future::join_all;
use notes::Notes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tracing::{debug, info};
use untorn_api::source::SchemaChange;
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::{
    DecidedRows, NotedChange, Readiness, ReplicaSchema, SchemaFollower,
};
use untorn_core::definition::{ColumnDefinition, TableDefinition};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_pg_client::{Failure, Target, literal, quote};
use untorn_schema::{
    Baseline, Build, Catalog, Comparison, Describer, Extent, OtherNames, Outcome, Published,
    SourceCatalogs, Sources, Stage, Watch, compare_changed, migrate,
};
use untorn_store::store::Store;
use with_rows::Due;

pub(crate) struct Follower {
    target: Target,
    sources: tokio::sync::Mutex<Vec<Watch>>,
    replica: tokio::sync::Mutex<Watch>,
    state: Mutex<State>,
    notes: Mutex<Notes>,
    /// Emptied when they are finished.
    builds: watch::Sender<Vec<Build>>,
    pub(crate) migration_locks: LockWait,
    build_locks: LockWait,
    pub(crate) sequences_changed: Notify,
}

#[derive(Default)]
struct State {
    /// The last reading of each source, and how often any of them has changed.
    sources: SourceCatalogs,
    version: u64,
    published: Arc<Published>,
    /// The columns of each published table, from the source that reported it last.
    columns: BTreeMap<String, Vec<ColumnDefinition>>,
    settled: Option<Settled>,
    due: Option<Due>,
    /// The definitions that belong to the transaction which is being applied, or has just failed.
    noted: Option<Schemas>,
    warning: Option<String>,
    /// What is wrong with generated columns, by table and column.
    generated: BTreeMap<String, BTreeMap<String, String>>,
    has_generated_changed: bool,
    /// Whether a migration has affected sequences since they were last advanced.
    are_sequences_changed: bool,
    /// The server's reason for the last rejection.
    rejection: Option<Failure>,
    /// The columns that must accept any value until the rows have caught up, by table.
    as_text: BTreeMap<String, BTreeSet<String>>,
    /// The tables that are not redefined until then, because their copies may be older than the
    /// sources' definitions. No remedy can change a definition that is rolled back with its copy.
    outdated_copies: BTreeSet<String>,
    other_names: Arc<[OtherNames]>,
    /// The newest description of the replica, which may include uncommitted changes.
    describer: Option<Describer>,
    baseline: Option<Arc<Baseline>>,
}

/// What a migration leads toward.
#[derive(Clone)]
pub(crate) struct Schemas {
    catalogs: SourceCatalogs,
    /// The quoted names of the objects to migrate. `None` stands for all that may have changed.
    names: Option<BTreeSet<String>>,
    /// Whether they came from the streams. Otherwise they may be ahead of the rows.
    are_noted: bool,
}

impl Schemas {
    fn read(catalogs: SourceCatalogs) -> Self {
        Self { catalogs, names: None, are_noted: false }
    }
}

/// The schemas with which the last migration began. Another would do the same.
struct Settled {
    version: u64,
    replica: Arc<Catalog>,
    at: Instant,
}

fn add_published(published: &mut Published, table: &TableDefinition) {
    let entry = published.entry(quoted(&table.name)).or_default();
    entry.columns.extend(table.logged_columns().map(|column| quote(&column.name)));
    let key: BTreeSet<_> = table
        .logged_columns()
        .filter(|column| column.key)
        .map(|column| quote(&column.name))
        .collect();
    entry.keys.extend(Some(key).filter(|key| !key.is_empty()));
}

impl State {
    /// Returns what a migration to these catalogs depends on.
    fn inputs(&self, catalogs: &SourceCatalogs) -> (Sources, Option<Arc<Baseline>>) {
        let sources = Sources {
            catalogs: catalogs.clone(),
            published: Arc::clone(&self.published),
            other_names: Arc::clone(&self.other_names),
        };
        (sources, self.baseline.clone())
    }

    /// Forgets what only older rows needed.
    fn catch_up(&mut self, tables: &[Arc<[TableDefinition]>]) {
        let mut published = Published::new();
        tables
            .iter()
            .flat_map(|tables| tables.iter())
            .for_each(|table| add_published(&mut published, table));
        self.columns.retain(|table, _| published.contains_key(&quoted(table)));
        self.as_text.clear();
        self.outdated_copies.clear();
        self.published = Arc::new(published);
    }
}

impl Follower {
    pub(crate) fn new(
        target: Target,
        sources: Vec<Target>,
        cancel_after: Option<Duration>,
    ) -> Self {
        Self {
            migration_locks: LockWait::new(vec![target.clone()], cancel_after),
            build_locks: LockWait::new(vec![target.clone()], cancel_after),
            notes: Notes::new(sources.iter().map(|source| source.name().to_owned())).into(),
            sources: sources.into_iter().map(Watch::new).collect::<Vec<_>>().into(),
            replica: Watch::of_replica(target.clone()).into(),
            target,
            state: Mutex::default(),
            builds: watch::Sender::default(),
            sequences_changed: Notify::new(),
        }
    }

    pub(crate) fn define(&self, tables: &[TableDefinition]) {
        let mut state = self.state.lock();
        for table in tables {
            add_published(Arc::make_mut(&mut state.published), table);
            state.columns.insert(table.name.clone(), table.columns.clone());
        }
    }

    fn problem(&self, failure: &Failure) -> Problem {
        problem(failure, &self.target.label(), self.target.user())
    }

    /// Returns the version of the sources' schemas. After an error, the others are still updated.
    async fn read_sources(&self) -> Result<u64, Problem> {
        let mut watches = self.sources.lock().await;
        let restarts = self.notes.lock().restarts;
        let results = join_all(
            watches.iter_mut().map(|watch| tokio::time::timeout(SCHEMA_READ_TIMEOUT, watch.read())),
        )
        .await;
        for (watch, result) in watches.iter().zip(&results) {
            let mut notes = self.notes.lock();
            // A stream that was opened meanwhile may have passed a transaction that this has not seen.
            if let (Ok(Ok(_)), Some(reading)) = (result, watch.reading())
                && notes.restarts == restarts
            {
                notes.add_reading(watch.target.name(), reading);
            }
        }
        let (mut state, mut error) = (self.state.lock(), None);
        for (Watch { target, .. }, result) in watches.iter().zip(results) {
            match result.unwrap_or_else(|_| Err(Failure::connection("timed out"))) {
                Ok(schema) => {
                    let before =
                        state.sources.insert(target.name().to_owned(), Arc::clone(&schema));
                    state.version +=
                        u64::from(before.is_none_or(|before| !Arc::ptr_eq(&before, &schema)));
                }
                Err(Failure { message, .. }) => {
                    error = Some(target.label().problem(
                        Kind::SourceError,
                        format!("could not read the schema: {message}"),
                    ))
                }
            }
        }
        error.map_or(Ok(state.version), Err)
    }

    async fn read_replica(&self) -> Result<Arc<Catalog>, Problem> {
        let mut watch = self.replica.lock().await;
        let before = Arc::clone(watch.describer().catalog());
        let catalog = watch.read().await.map_err(|failure| self.problem(&failure))?;
        // Only this session reads in one snapshot, so its description replaces the migrations' own.
        if !Arc::ptr_eq(&before, &catalog) {
            self.state.lock().describer = Some(watch.describer().clone());
        }
        Ok(catalog)
    }

    fn describer(&self) -> Describer {
        self.state.lock().describer.clone().unwrap_or_else(Describer::of_replica)
    }

    /// Migrates in the session's open transaction.
    async fn migrate(
        &self,
        session: &mut ReplicaSession,
        Schemas { catalogs, names, are_noted }: &Schemas,
        stage: &Stage,
    ) -> Result<Outcome, Failure> {
        let (sources, baseline) = self.state.lock().inputs(catalogs);
        let mut describer = self.describer();
        session.forget_statements();
        let inputs =
            (&sources, names.as_ref().map_or(Extent::Changed(baseline.as_deref()), Extent::Named));
        let migration =
            migrate(&mut session.sql, &mut describer, inputs, self.target.user(), stage);
        let outcome = Box::pin(migration).await;
        if !are_noted && outcome.as_ref().is_ok_and(|done| done.has_changed) {
            self.notes.lock().mark_readings_used();
        }
        let mut state = self.state.lock();
        state.describer = Some(describer);
        state.are_sequences_changed |= outcome.as_ref().is_ok_and(|done| done.affects_sequences);
        outcome
    }

    fn summarize(&self, comparison: Comparison, refusal: Option<String>) {
        let Comparison { differences: mut found, other_names, .. } = comparison;
        found.retain(|difference| !difference.harmless);
        let mut generated = BTreeMap::<_, BTreeMap<_, _>>::new();
        for difference in &found {
            if let Some((table, column)) = difference.generated.clone() {
                generated.entry(table).or_default().insert(column, difference.to_string());
            }
        }
        let mut state = self.state.lock();
        state.has_generated_changed |= state.generated != generated;
        state.generated = generated;
        let count = found.len() + other_names.len();
        let first = found.first().map(ToString::to_string).or(other_names.into_iter().next());
        let summary = first.map(|first| {
            format!("schema differences: {count}, such as {first}; see `untorn verify --schema`")
        });
        state.warning =
            refusal.map(|cause| format!("the schema is not followed: {cause}")).or(summary);
    }

    /// Whether [`Self::generated_problem`] has other results than at the last call.
    pub(crate) fn take_generated_changed(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_generated_changed)
    }

    /// Reports a column whose values the source does not send, and the replica does not generate.
    pub(crate) fn generated_problem(&self, table: &TableDefinition) -> Option<Problem> {
        let state = self.state.lock();
        let mut columns = state.generated.get(&quoted(&table.name))?.iter();
        let (_, message) = columns
            .find(|(name, _)| table.logged_columns().all(|sent| quote(&sent.name) != **name))?;
        let problem = self.target.label().problem(Kind::ColumnMissing, message);
        Some(
            problem
                .with_table(&table.name)
                .with_remedy("fix the differences that `untorn verify --schema` lists"),
        )
    }

    /// Builds indexes and advances sequences, for as long as it is polled.
    pub(crate) async fn run(&self, readings: &Readings) {
        tokio::join!(self.run_builds(), self.keep_sequences_ahead(readings));
    }

    async fn run_builds(&self) {
        let mut requests = self.builds.subscribe();
        while let Ok(builds) =
            requests.wait_for(|builds| !builds.is_empty()).await.map(|builds| builds.clone())
        {
            let built = async {
                // Otherwise the build would continue after untorn is killed.
                let mut sql =
                    self.target.sql_with(&[("client_connection_check_interval", "1s")]).await?;
                sql.text(DETECT_DEADLOCKS_FIRST).await?;
                let mut describer = self.describer();
                untorn_schema::build(&mut sql, &mut describer, &builds, &self.build_locks).await?;
                let (sources, baseline) = {
                    let state = self.state.lock();
                    state.inputs(&state.sources)
                };
                let inputs = (&sources, baseline.as_deref());
                sql.text("SET lock_timeout = '5s'").await?;
                let role = Some(self.target.user());
                self.summarize(
                    compare_changed(&mut sql, &mut describer, inputs, role).await?,
                    None,
                );
                Ok::<_, Failure>(())
            };
            if let Err(failure) = built.await {
                debug!(cause = failure.message, "a build was interrupted");
                self.state.lock().settled = None;
            }
            self.builds.send_replace(Vec::new());
        }
    }

    async fn keep_sequences_ahead(&self, readings: &Readings) {
        loop {
            self.sequences_changed.notified().await;
            if let Err(cause) = sequences::keep_ahead(&self.target, readings).await {
                // `untorn promote --check` reports a lasting cause.
                debug!(?cause, "could not advance the sequences");
                self.sequences_changed.notify_one();
            }
            tokio::time::sleep(SEQUENCES_ADVANCE_EVERY).await;
        }
    }
}

impl<S: Store> PostgresReplica<S> {
    /// Migrates in a transaction of its own, if this process still owns the server.
    async fn migrate(
        &self,
        follower: &Follower,
        server: &mut ServerState,
        sources: &Schemas,
        stage: &Stage,
    ) -> Result<Outcome, TabletError> {
        let Owner { log_id, epoch, .. } = server.owner()?;
        let mut session = self.take_sessions(server).await?;
        let begin = format!(
            "BEGIN; SET LOCAL synchronous_commit = on;
             SELECT true FROM untorn.progress WHERE log_id = {} AND epoch = {} FOR UPDATE",
            literal(&log_id),
            to_bigint(epoch.0)
        );
        self.large_transactions.clear();
        let migrated = async {
            let replica = session.first();
            replica
                .sql
                .text(&begin)
                .await?
                .ok_or_else(|| Failure::connection("another process owns the server"))?;
            let outcome = follower.migrate(replica, sources, stage).await?;
            replica.commit().await.map(|()| outcome)
        };
        let result = migrated.await.map_err(|failure| session.tablet_error(&failure));
        self.clear_table_cache();
        if result.is_ok() || session.roll_back().await.is_ok() {
            server.session = Some(session);
        }
        result
    }
}

#[async_trait]
impl<S: Store> SchemaFollower for PostgresReplica<S> {
    fn restart_notes(&self, server: &str) {
        if let Some(follower) = &self.follower {
            follower.notes.lock().restart(server);
        }
    }

    fn add_notes(
        &self,
        server: &str,
        position: LogPosition,
        changes: &[SchemaChange],
    ) -> NotedChange {
        let Some(follower) = &self.follower else { return NotedChange::Undescribed };
        follower.notes.lock().announce(server, position, changes)
    }

    fn catch_up_with_notes(
        &self,
        decided: &DecidedRows,
        published: &[Arc<[TableDefinition]>],
    ) -> Readiness {
        let Some(follower) = &self.follower else { return Readiness::Unknown };
        let copying = decided.copying.iter().map(|table| quoted(table)).collect();
        follower.notes.lock().make_due(decided, &copying, published)
    }

    fn builds(&self) -> usize {
        self.follower.as_ref().map_or(0, |follower| follower.builds.borrow().len())
    }

    fn catch_up_with_rows(
        &self,
        position: LogPosition,
        version: u64,
        tables: &[Arc<[TableDefinition]>],
    ) {
        if let Some(follower) = &self.follower {
            follower.state.lock().due = Some(Due { position, version, tables: tables.to_vec() });
        }
    }

    async fn version(&self) -> Result<(u64, bool), Problem> {
        let Some(follower) = &self.follower else { return Ok((0, true)) };
        let (version, replica) = (follower.read_sources().await?, follower.read_replica().await?);
        let state = follower.state.lock();
        let is_settled = state.settled.as_ref().is_some_and(|settled| {
            settled.version == version
                && Arc::ptr_eq(&settled.replica, &replica)
                && (state.warning.is_none() || settled.at.elapsed() < SCHEMA_RETRY_AFTER)
        });
        if is_settled {
            follower.migration_locks.clear();
        }
        Ok((version, is_settled))
    }

    async fn catch_up(
        &self,
        version: u64,
        tables: &[Arc<[TableDefinition]>],
    ) -> Result<(), Problem> {
        let Some(follower) = &self.follower else { return Ok(()) };
        let replica = follower.read_replica().await?;
        let mut server = self.server.lock().await;
        // No rows are applied now, so if the version is unchanged, none is newer than it.
        if follower.read_sources().await? != version || server.is_held() {
            return Ok(());
        }
        follower.state.lock().catch_up(tables);
        let sources = Schemas::read(follower.state.lock().sources.clone());
        let migrated = {
            let migration = pin!(self.migrate(follower, &mut server, &sources, &Stage::CaughtUp));
            follower.migration_locks.attempt(Worker::Owner, migration).await
        };
        drop(server);
        let Outcome { has_changed, builds, refusal, comparison, baseline, .. } =
            migrated.map_err(|error| error.problem(follower.target.name()))?;
        if has_changed {
            // That causes another migration, which finds what remains.
            info!(parent: None, "migrated the replica's schema");
        }
        if std::mem::take(&mut follower.state.lock().are_sequences_changed) {
            follower.sequences_changed.notify_one();
        }
        if let Some(comparison) = comparison {
            follower.summarize(comparison, refusal);
        }
        if let Some(baseline) = baseline {
            follower.state.lock().baseline = Some(Arc::new(baseline));
        }
        follower.state.lock().settled = Some(Settled { version, replica, at: Instant::now() });
        follower.builds.send_replace(builds);
        Ok(())
    }

    async fn delete_leftover_rows(&self, table: &str, source: &str) -> Result<(), Problem> {
        let found = self.leftover_rows(table, source).await?;
        let (Some(follower), Some(delete)) =
            (&self.follower, found.and_then(|problem| problem.sql.clone()))
        else {
            return Ok(());
        };
        let mut server = self.server.lock().await;
        let schemas = self.staging.known_schemas().await.map_err(|error| error.problem(source))?;
        let (hidden, sources) = (self.incomplete.hidden(), self.sources());
        // The source may have created the table again meanwhile.
        let is_part = |(id, stream): &(_, _)| {
            sources.live.contains(stream)
                && sources.names[stream] == source
                && schemas.iter().any(|schema| schema.table == *id && schema.name == table)
        };
        if hidden.iter().any(is_part) {
            let mut session =
                self.take_sessions(&mut server).await.map_err(|error| error.problem(source))?;
            session.run_on_all(&delete).await.map_err(|failure| follower.problem(&failure))?;
            server.session = Some(session);
        }
        Ok(())
    }

    async fn empty_unpublished(&self, table: &str, source: &str) -> Result<bool, Problem> {
        let Some(follower) = &self.follower else { return Ok(false) };
        let (name, is_read) = (quoted(table), follower.read_sources().await.is_ok());
        let remains = follower.state.lock().sources.values().any(|schema| schema.has_named(&name));
        let schemas = self.staging.known_schemas().await.map_err(|error| error.problem(source))?;
        let found = schemas.iter().find(|schema| is_read && remains && schema.name == table);
        let Some(id) = found.map(|schema| schema.table) else { return Ok(false) };
        let mut server = self.server.lock().await;
        let mut session =
            self.take_sessions(&mut server).await.map_err(|error| error.problem(source))?;
        let (hidden, sources) = (self.incomplete.hidden(), self.sources());
        let has_dropped = |stream: &_| {
            hidden.contains(&(id, *stream))
                && sources.names.get(stream).is_some_and(|name| name == source)
        };
        let emptied = async {
            let is_alone = session.first().all_writers_of(id).await?.iter().all(has_dropped);
            if is_alone {
                session.run_on_all(&format!("DELETE FROM ONLY {name}")).await?;
            }
            Ok(is_alone)
        };
        let emptied = emptied.await.map_err(|failure| follower.problem(&failure))?;
        server.session = Some(session);
        Ok(emptied)
    }

    fn lock_conflict(&self) -> Option<Problem> {
        let follower = self.follower.as_ref()?;
        follower.migration_locks.problem().or_else(|| follower.build_locks.problem())
    }

    fn warning(&self) -> Option<String> {
        self.follower.as_ref()?.state.lock().warning.clone()
    }
}
