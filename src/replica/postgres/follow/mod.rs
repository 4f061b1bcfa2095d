//! `replica.follow_schema`: runs the migrations of [`untorn_schema`] between the rows.
//!
//! The machine of [`untorn_follow`] decides when a migration runs, and to which schemas.
//!
//! A migration may run at three points. `rows` and `rejections` change only what the rows being
//! written need. `with_rows` changes everything else, in the transaction that ends a hold. Failing
//! that, `catch_up` does so once the rows have caught up with the sources' catalogs. `alterations`
//! makes the changes that would otherwise need a copy.
//!
//! The sources' schemas are known from *readings*, which are queries of their catalogs, and from
//! *notes*, which event triggers write into the streams.
//!
//! For example, a source transaction adds a column and an index, and then updates some rows:
//!
//! 1. The stream announces the new definitions, and the transaction leader starts a hold.
//! 2. The replica's transaction that ends the hold adds the column (`alterations`).
//! 3. The same transaction writes the rows, and migrates the rest of the schema (`with_rows`).
//! 4. If the table is large, its index is built afterward in another session (`builds`).

mod alterations;
mod builds;
mod catch_up;
mod concessions;
mod dropped_parts;
mod gaps;
mod guard;
mod keys;
mod readiness;

mod locking;
mod migrator;
mod model;
mod moved_rows;
mod probes;
mod readings;
mod rejections;
mod rekeyed;
mod roles;
mod rows;
mod rules;
mod server;
mod settings;
mod stored;
mod tried;
mod unaltered;
mod unsent;
mod views;
mod with_rows;

pub(crate) use alterations::Alterations;
pub(crate) use alterations::log_alterations;
pub(crate) use catch_up::CatchUp;
pub(crate) use dropped_parts::{DroppedParts, empty_existing};
pub(crate) use guard::AccessGuard;
pub(crate) use keys::KeyChanges;
pub(crate) use migrator::Migrator;
pub(crate) use model::Definitions;
pub(crate) use rejections::RejectionAdapter;
pub(crate) use rows::Copies;
pub(crate) use rows::CopyMigrations;
pub(crate) use rules::{LOGINS, Precaution};
pub(crate) use settings::Ask;
pub(crate) use stored::drop_unused_records;
pub(crate) use stored::take_over_notes;
pub(crate) use tried::TriedRemedies;
pub(crate) use unaltered::UnalteredTables;
pub(crate) use views::Occasion;

use crate::comparisons::backfills::backfilled_columns;
use crate::limits::{SCHEMA_READ_TIMEOUT, SEQUENCES_ADVANCE_DELAY, SEQUENCES_ADVANCE_EVERY};
use crate::locks::LockWait;
use crate::options::ReplicaOptions;
use crate::promotion::guard::guard_new_tables;
use crate::promotion::sequences::{self, Readings};
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::state::followed_schema::FollowedSchema;
use crate::tables::cache::Change;
use crate::tables::layout::forget_layouts_of;
use crate::tables::names::quoted;
use async_trait::async_trait;
use concessions::Concessions;
use futures::future::join_all;
use guard::Guard;
use model::{Postgres, Schemas};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use roles::{FollowedRoles, RoleReadings};
use rules::Rules;
use server::FollowedServer;
use settings::FollowedSettings;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;
use stored::Stored;
use stored::description::StoredDescription;
use tokio::sync::{Notify, OnceCell};
use tokio_postgres::error::SqlState;
use tracing::debug;
use untorn_core::definition::{ColumnDefinition, TableDefinition};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::TableSchema;
use untorn_follow::{Machine, Origin};
use untorn_pg_client::growing_timeout::GrowingTimeout;
use untorn_pg_client::{Failure, Target, quote};
use untorn_schema::roles::Roles;
use untorn_schema::unreadable::mark_wrong_values;
use untorn_schema::{
    Baseline, Catalog, DifferingReaders, Extent, OtherNames, Outcome, Published, SchemaInputs,
    SourceCatalogs, Stage, Watch, migrate,
};
use untorn_store::staging::Staging;

/// The SQLSTATE of a migration that only some servers accept. Rows wait, as they do for a server
/// that is down.
const SERVERS_DISAGREE: SqlState = SqlState::OBJECT_IN_USE;

/// Keeps the schemas and roles of the replica's servers equal to those of the sources.
pub(crate) struct Follower {
    /// The replica's servers, of which there is at least one.
    pub(crate) servers: Vec<FollowedServer>,
    pub(crate) source_targets: Vec<Target>,
    staging: Arc<dyn Staging>,
    /// See [`ReplicaOptions::own_consumers`].
    own_consumers: Vec<String>,
    /// Whether rows that violate a unique constraint stop replication, instead of removing it.
    keeps_constraints: bool,
    /// Whether a new table rejects other clients' writes.
    guards_tables: bool,
    differing_readers: Arc<DifferingReaders>,
    readiness: Mutex<readiness::Readiness>,
    readiness_read_at: Mutex<readiness::ReadAt>,
    /// The readers of the sources' catalogs, in the order of `source_targets`. Each has its own
    /// lock, so that one source's rows never wait for another source.
    sources: Vec<tokio::sync::Mutex<Watch>>,
    /// Held while all sources are being read.
    reading_all: tokio::sync::Mutex<()>,
    /// How long a reading may take at a source that responds.
    read_timeout: GrowingTimeout,
    state: Mutex<State>,
    /// Empty until the notes of the previous process have been loaded.
    stored: OnceCell<Mutex<Stored>>,
    /// The stored description of the replica's schema. `None` until it has been loaded.
    description: tokio::sync::Mutex<Option<StoredDescription>>,
    guard: Mutex<Guard>,
    rules: Mutex<Rules>,
    /// Ends a wait for a source's access rules.
    access_waived: Notify,
    followed_roles: tokio::sync::Mutex<FollowedRoles>,
    /// The sources' roles that this process has stored.
    stored_roles: Mutex<Vec<Option<Arc<Roles>>>>,
    settings: FollowedSettings,
    /// Tracks the locks that migrations wait for.
    pub(crate) migration_locks: LockWait,

    /// Wakes the task that keeps the sequences ahead of the sources'.
    pub(crate) sequences_changed: Notify,
}

/// What the follower knows about the sources, and about the migration that is under way.
#[derive(Default)]
struct State {
    /// Decides when to migrate, and to which schemas.
    machine: Machine<Postgres>,
    /// The published columns and keys, including former ones that older rows may still need.
    published: Arc<Published>,
    publications: Publications,
    /// The columns that each published table has had at any source, as they were last reported.
    columns: BTreeMap<String, Vec<ColumnDefinition>>,
    /// Whether a migration has affected sequences since they were last advanced.
    are_sequences_changed: bool,
    /// The server's reason for the last rejection.
    rejection: Option<Failure>,
    concessions: Concessions,
    /// The quoted tables that were migrated for their copies, and may need a further migration. A
    /// partition's column is `text` while its siblings can have rows of the former type.
    changed_for_copies: BTreeSet<String>,
    /// The names that the replica's tables and columns have at the sources, according to the
    /// mappings.
    other_names: Arc<[OtherNames]>,
    role_readings: RoleReadings,
    /// When the reading that the machine has of each source was made, by the source's name.
    read_at: BTreeMap<String, Instant>,
    selection: Arc<crate::Selection>,
}

/// The result of a migration on each server.
struct Outcomes(Vec<Outcome>);

impl Outcomes {
    /// Returns a result for each server: an error if it has rejected what another has accepted.
    fn check_agreement(&self) -> Vec<Result<(), Failure>> {
        let check = |own: &Outcome| {
            let Some(cause) = self.0.iter().find_map(|other| own.lags_behind(other)) else {
                return Ok(());
            };
            let message =
                format!("all servers wait, because this one rejects a migration: {cause}");
            Err(Failure::new(SERVERS_DISAGREE.code(), message))
        };
        self.0.iter().map(check).collect()
    }

    /// Whether the migration has changed any server.
    fn has_changed(&self) -> bool {
        self.0.iter().any(|outcome| outcome.has_changed)
    }

    fn is_refused(&self) -> bool {
        self.0.iter().any(|outcome| outcome.refusal.is_some())
    }
}

/// Adds a table's columns and key to those that are already known to be published.
fn add_published(published: &mut Published, table: &TableDefinition) {
    let entry = published.entry(quoted(&table.name)).or_default();
    entry.unpublished.extend(table.unpublished.iter().map(|column| quote(column)));
    entry.columns.extend(table.logged_columns().map(|column| quote(&column.name)));
    let key: BTreeSet<_> = table
        .logged_columns()
        .filter(|column| column.key)
        .map(|column| quote(&column.name))
        .collect();
    if !key.is_empty() {
        entry.keys.insert(key);
    }
}

/// Returns a reader for the catalog of a source.
fn watch_of(source: Target, selection: &crate::Selection) -> Watch {
    let translation = selection.translations.get(source.name());
    let mut watch = Watch::new(source);
    watch.translate(translation);
    watch
}

/// The last readings of the sources' publications, and the result of merging them.
#[derive(Default)]
struct Publications {
    readings: Vec<Arc<[TableDefinition]>>,
    merged: Arc<Published>,
}

impl Publications {
    /// Merges these readings. Returns the same `Arc` for the same readings.
    fn merge(&mut self, tables: &[Arc<[TableDefinition]>]) -> Arc<Published> {
        let known = self.readings.iter().map(Arc::as_ptr);
        if known.ne(tables.iter().map(Arc::as_ptr)) {
            let mut published = Published::new();
            for table in tables.iter().flat_map(|tables| tables.iter()) {
                add_published(&mut published, table);
            }
            self.readings = tables.to_vec();
            self.merged = Arc::new(published);
        }
        Arc::clone(&self.merged)
    }
}

impl State {
    /// Forgets the concessions and the published columns that only older rows needed.
    fn catch_up(&mut self, published: Arc<Published>) {
        self.concessions = Concessions::default();
        self.changed_for_copies.clear();
        if !Arc::ptr_eq(&self.published, &published) {
            self.columns.retain(|table, _| published.contains_key(&quoted(table)));
            self.published = published;
        }
    }
}

impl Follower {
    /// Whether the sources' schemas may differ from each other.
    pub(crate) fn do_sources_differ(&self) -> bool {
        self.servers.iter().any(|server| server.do_sources_differ())
    }

    pub(crate) fn new(
        targets: Vec<Target>,
        (sources, selection): (Vec<Target>, Arc<crate::Selection>),
        options: &ReplicaOptions,
        staging: Arc<dyn Staging>,
    ) -> Self {
        let cancel_after = options.cancel_readers_after;
        let watches = sources.iter().map(|source| watch_of(source.clone(), &selection).into());
        let watches = watches.collect();
        let source_count = sources.len();
        let machine = Machine::new(sources.iter().map(|source| source.name().to_owned()));
        Self {
            own_consumers: options.own_consumers.clone(),
            keeps_constraints: options.was_primary && sources.len() > 1,
            guards_tables: options.missing.guards_tables,
            differing_readers: Arc::default(),
            readiness: Mutex::default(),
            readiness_read_at: Mutex::default(),
            migration_locks: LockWait::new(targets.clone(), cancel_after),
            stored: OnceCell::new(),
            description: None.into(),
            source_targets: sources,
            staging,
            sources: watches,
            reading_all: tokio::sync::Mutex::default(),
            read_timeout: GrowingTimeout::new(SCHEMA_READ_TIMEOUT),
            state: State {
                machine,
                role_readings: RoleReadings {
                    sources: vec![None; source_count],
                    replica: vec![None; targets.len()],
                },
                selection,
                ..State::default()
            }
            .into(),
            servers: targets
                .into_iter()
                .enumerate()
                .map(|(index, target)| FollowedServer::new(index, target, cancel_after))
                .collect(),
            guard: Mutex::default(),
            rules: Rules::new(source_count).into(),
            access_waived: Notify::new(),
            followed_roles: None.into(),
            stored_roles: Mutex::default(),
            settings: FollowedSettings::default(),
            sequences_changed: Notify::new(),
        }
    }

    /// Locks the state, for its machine.
    fn machine(&self) -> MappedMutexGuard<'_, Machine<Postgres>> {
        MutexGuard::map(self.state.lock(), |state| &mut state.machine)
    }

    /// Adds these definitions to the published tables.
    pub(crate) fn define(&self, tables: &[TableDefinition]) {
        let mut state = self.state.lock();
        for table in tables {
            add_published(Arc::make_mut(&mut state.published), table);
            // A shard that lags must not erase the exact type of another shard's new column.
            let known = state.columns.entry(table.name.clone()).or_default();
            known.retain(|old| table.columns.iter().all(|new| new.column != old.column));
            known.extend(table.columns.iter().cloned());
        }
    }

    pub(crate) fn selection(&self) -> Arc<crate::Selection> {
        Arc::clone(&self.state.lock().selection)
    }

    pub(crate) fn first(&self) -> &FollowedServer {
        &self.servers[0]
    }

    /// Names the server that a message is about, if there are several.
    fn attribute(&self, server: &FollowedServer, message: String) -> String {
        if self.servers.len() > 1 {
            format!("{}: {message}", server.target.name())
        } else {
            message
        }
    }

    /// Returns what a server's migration to these catalogs depends on.
    fn inputs(
        &self,
        server: &FollowedServer,
        catalogs: &SourceCatalogs,
    ) -> (SchemaInputs, Option<Arc<Baseline>>) {
        let state = self.state.lock();
        let schema = server.schema.lock();
        let sources = SchemaInputs {
            catalogs: catalogs.clone(),
            differing_readers: Arc::clone(&self.differing_readers),
            published: Arc::clone(&state.published),
            other_names: Arc::clone(&state.other_names),
            roles: Arc::clone(&schema.roles),
            selection: Arc::clone(&state.selection),
            keeps_constraints: self.keeps_constraints,
            retried: schema.retried.clone(),
            ..SchemaInputs::default()
        };
        (sources, schema.baseline.clone())
    }

    /// Makes the next poll migrate again if the last migration has left differences.
    pub(crate) fn retry_differences(&self) {
        if self.servers.iter().any(FollowedServer::has_differences) {
            self.machine().unsettle();
        }
    }

    fn has_schema_warning(&self) -> bool {
        self.servers.iter().any(|server| server.schema.lock().warning.is_some())
    }

    /// Whether another migration would change nothing.
    fn is_settled(&self, replica: &[Arc<Catalog>]) -> bool {
        let has_warning = self.has_schema_warning();
        self.machine().is_settled(Instant::now(), replica, has_warning)
    }

    /// Migrates every server in its open transaction, and reports the changes to the cache of
    /// tables.
    async fn migrate(
        &self,
        sessions: &mut Sessions,
        schemas: &Schemas,
        stage: &Stage,
    ) -> Result<Outcomes, Failure> {
        let migrated = |server: &FollowedServer| Arc::clone(&server.schema.lock().migrated);
        let earlier = Vec::from_iter(self.servers.iter().map(migrated));
        let outcomes = self.migrate_servers(sessions, schemas, stage).await?;
        for ((server, earlier), outcome) in self.servers.iter().zip(earlier).zip(&outcomes.0) {
            // The first difference is what others have changed since the last migration.
            sessions.note_change(&Change::between(&earlier, &outcome.initial));
            sessions.note_change(&Change::between(&outcome.initial, &migrated(server)));
        }
        Ok(outcomes)
    }

    /// Like [`Self::migrate`], without the report.
    async fn migrate_servers(
        &self,
        sessions: &mut Sessions,
        schemas: &Schemas,
        stage: &Stage,
    ) -> Result<Outcomes, Failure> {
        let migrations = self
            .servers
            .iter()
            .zip(sessions.iter_mut())
            .map(|(server, session)| self.migrate_server(server, session, schemas, stage));
        let results = join_all(Vec::from_iter(migrations)).await;
        let outcomes = Outcomes(sessions.first_error(results)?);

        // The servers must keep the same schema, so a change that only some accept fails on all.
        sessions.first_error(outcomes.check_agreement())?;
        Box::pin(sessions.hide_added()).await?;

        self.guard.lock().record(&outcomes.0);
        // A reading may be ahead of the streams, whose older notes must not undo these changes.
        if schemas.origin != Origin::Stream && outcomes.has_changed() {
            self.machine().notes.mark_readings_used();
            self.save_notes().await.map_err(Failure::connection)?;
        }

        self.state.lock().are_sequences_changed |=
            outcomes.0.iter().any(|done| done.affects_sequences);
        Ok(outcomes)
    }

    /// Migrates one server in its open transaction, and keeps the resulting description.
    async fn migrate_server(
        &self,
        server: &FollowedServer,
        session: &mut ReplicaSession,
        Schemas { catalogs, names, skips_locked, .. }: &Schemas,
        stage: &Stage,
    ) -> Result<Outcome, Failure> {
        let (mut sources, baseline) = self.inputs(server, catalogs);
        sources.skips_locked = *skips_locked;
        sources.building = server.builds.running();
        sources.backfills = backfilled_columns(&session.sql).await?;
        sources.suspects.clone_from(&self.guard.lock().suspects);
        let mut describer = server.describer();

        // Prepared statements fail once the types of their columns have changed.
        session.forget_statements();
        let inputs =
            (&sources, names.as_ref().map_or(Extent::Changed(baseline.as_deref()), Extent::Named));
        let migration =
            migrate(&mut session.sql, &mut describer, inputs, server.target.user(), stage);
        let mut outcome = Box::pin(migration).await;
        if let Ok(outcome) = &outcome
            && outcome.has_changed
        {
            session.forget_dropped_columns().await?;

            // Otherwise the new types would look like somebody else's migration, and cause a copy.
            forget_layouts_of(&session.sql, &outcome.exactly_cast).await?;
            // So would a later table with the name of a dropped one.
            forget_layouts_of(&session.sql, &outcome.dropped_tables).await?;

            if self.guards_tables {
                let mut new = describer.catalog().new_names(&outcome.initial);
                new.retain(|name| sources.published.contains_key(name));
                Box::pin(guard_new_tables(&mut session.sql, &new)).await?;
            }
        }
        if session.sql.has_citus()
            && let Ok(done) = &outcome
        {
            let initial = Arc::clone(&done.initial);
            let replica = describer.catalog();
            let marked =
                unsent::mark_partial(&mut session.sql, &sources, (&*initial, stage), replica);
            if let Err(failure) = Box::pin(marked).await {
                outcome = Err(failure);
            }
        }
        // Rows become visible only after one of these stages.
        if outcome.is_ok()
            && matches!(stage, Stage::CaughtUp | Stage::Copies { .. } | Stage::Access)
        {
            let marked = self.update_marks(&mut session.sql, &sources, describer.catalog());
            if let Err(failure) = Box::pin(marked).await {
                outcome = Err(failure);
            }
        }

        if let Ok(done) = &outcome
            && matches!(stage, Stage::CaughtUp | Stage::Copies { .. } | Stage::Access)
        {
            let catalogs = (&sources.catalogs, &**describer.catalog());
            let marked = mark_wrong_values(&mut session.sql, catalogs, stage, &done.waiting);
            let result = Box::pin(marked).await;
            outcome = result.and(outcome);
        }

        let mut schema = server.schema.lock();
        if let Ok(outcome) = &outcome {
            // Only such a migration has tried everything that differs.
            if names.is_none() && matches!(stage, Stage::CaughtUp) && !sources.skips_locked {
                schema.waiting.clear();
                schema.retried.retain(|probe| !sources.retried.contains(probe));
            }
            schema.waiting.extend(outcome.waiting.clone());
        }
        schema.migrated =
            if outcome.is_ok() { Arc::clone(describer.catalog()) } else { Arc::default() };
        schema.describer = Some(describer);
        outcome
    }

    /// Whether [`Self::generated_problem`] has other results than at the last call.
    pub(crate) fn take_generated_changed(&self) -> bool {
        let mut has_changed = false;
        for server in &self.servers {
            has_changed |= std::mem::take(&mut server.schema.lock().has_generated_changed);
        }
        has_changed
    }

    /// Returns whether a table needs a copy, because a source has added a column with the name of
    /// one that the replica had of its own. Only the first call says so.
    pub(crate) fn take_own_values(&self, table: &str) -> bool {
        let table = quoted(table);
        let mut needs_copy = false;
        for server in &self.servers {
            if let Some(is_requested) = server.schema.lock().with_own_values.get_mut(&table) {
                needs_copy |= !std::mem::replace(is_requested, true);
            }
        }
        needs_copy
    }

    /// Reports a column whose values the source does not send, and the replica does not generate.
    pub(crate) fn generated_problem(&self, table: &TableDefinition) -> Option<Problem> {
        self.servers.iter().find_map(|server| {
            let schema = server.schema.lock();
            let mut columns = schema.generated.get(&quoted(&table.name))?.iter();
            let (_, message) = columns
                .find(|(name, _)| table.logged_columns().all(|sent| quote(&sent.name) != **name))?;
            let problem =
                server.target.label().problem(Kind::ColumnMissing, message).with_table(&table.name);
            Some(problem.with_remedy("fix the differences that `untorn verify --schema` lists"))
        })
    }

    /// Builds indexes and advances sequences, for as long as it is polled.
    pub(crate) async fn run(&self, readings: &Readings) {
        let builds = join_all(self.servers.iter().map(|server| self.run_builds(server)));
        tokio::join!(builds, self.keep_sequences_ahead(readings));
    }

    /// Advances the replica's sequences whenever they are reported as changed, at most once per
    /// `SEQUENCES_ADVANCE_EVERY`.
    async fn keep_sequences_ahead(&self, readings: &Readings) {
        loop {
            self.sequences_changed.notified().await;
            tokio::time::sleep(SEQUENCES_ADVANCE_DELAY).await;
            let selection = self.selection();
            let columns =
                if selection.is_for_citus { None } else { selection.distribution.as_ref() };
            for server in &self.servers {
                match sequences::keep_ahead(&server.target, readings, columns).await {
                    Ok(colliding) => self.readiness.lock().colliding_sequences = colliding,
                    Err(cause) => {
                        // `untorn promote --check` reports a lasting cause.
                        debug!(?cause, "could not advance the sequences");
                        self.sequences_changed.notify_one();
                    }
                }
            }
            tokio::time::sleep(SEQUENCES_ADVANCE_EVERY).await;
        }
    }
}

#[async_trait]
impl FollowedSchema for Follower {
    fn column_types(&self, schema: &TableSchema) -> BTreeMap<String, String> {
        self.exact_column_types(schema)
    }

    async fn relax(&self, session: &mut Sessions, table: &str) -> Result<bool, Failure> {
        self.make_concessions(session, table).await
    }

    fn set_other_names(&self, names: Arc<[OtherNames]>) {
        self.state.lock().other_names = names;
    }

    fn lock_timeout_ms(&self) -> u64 {
        self.migration_locks.timeout_ms()
    }

    fn is_lock_timeout_exhausted(&self) -> bool {
        self.migration_locks.is_exhausted()
    }
}
