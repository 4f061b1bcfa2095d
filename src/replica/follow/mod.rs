//! `replica.follow_schema`: runs the migrations of [`untorn_schema`] between the rows.
//!
//! `rows` and `rejections` change only what the rows at hand need. Everything else changes with the rows that end a hold
//! (`with_rows`), or else once they have caught up with the sources' catalogs (`catch_up`). `alterations`
//! makes the changes that would otherwise need a copy.

mod alter_table;
mod alterations;
mod builds;
mod catch_up;
mod concessions;
mod dropped_parts;
mod gaps;
mod guard;
mod keys;
mod labels;
mod moved_rows;
mod notes;
mod readings;
mod rejections;
mod roles;
mod rows;
mod stored;
mod untouched;
mod views;
mod with_rows;

pub(crate) use alterations::Span;
pub(crate) use rows::Copies;
pub(crate) use views::Occasion;
pub(crate) use with_rows::Definitions;

use crate::error::problem;
use crate::limits::{SCHEMA_RETRY_AFTER, SEQUENCES_ADVANCE_DELAY, SEQUENCES_ADVANCE_EVERY};
use crate::locks::LockWait;
use crate::promotion::sequences::{self, Readings};
use crate::sessions::session::ReplicaSession;
use crate::tables::layout::forget_layouts_of;
use crate::tables::names::quoted;
use builds::Builds;
use concessions::Concessions;
use guard::Guard;
use notes::Notes;
use parking_lot::Mutex;
use roles::{FollowedRoles, RoleReadings};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use stored::Stored;
use stored::description::StoredDescription;
use tokio::sync::{Notify, OnceCell};
use tracing::debug;
use untorn_core::definition::{ColumnDefinition, TableDefinition};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_pg_client::{Failure, Target, quote};
use untorn_schema::roles::RoleState;
use untorn_schema::{
    Baseline, Catalog, Comparison, Describer, Difference, Extent, OtherNames, Outcome, Published,
    SourceCatalogs, Sources, Stage, Watch, migrate,
};
use with_rows::Due;

pub(crate) struct Follower {
    target: Target,
    source_targets: Vec<Target>,
    sources: tokio::sync::Mutex<Vec<Watch>>,
    state: Mutex<State>,
    notes: Mutex<Notes>,
    /// Empty until the notes of the previous process have been loaded.
    stored: OnceCell<Mutex<Stored>>,
    description: tokio::sync::Mutex<Option<StoredDescription>>,
    guard: Mutex<Guard>,
    followed_roles: tokio::sync::Mutex<FollowedRoles>,
    builds: Builds,
    views: views::Views,
    gaps: Mutex<gaps::KnownGaps>,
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
    /// The last argument and result of [`Self::published_in`].
    last_published: (Vec<Arc<[TableDefinition]>>, Arc<Published>),
    /// The columns of each published table, from the source that reported it last.
    columns: BTreeMap<String, Vec<ColumnDefinition>>,
    settled: Option<Settled>,
    due: Option<Due>,
    /// The definitions that belong to the transaction which is being applied, or has just failed.
    noted: Option<Schemas>,
    warning: Option<String>,
    /// What the last comparison has found, apart from the harmless.
    differences: Option<Arc<[Difference]>>,
    /// Whether the last migration was refused, so that all changes wait for an operator.
    is_refused: bool,
    /// What is wrong with the columns whose values a source does not send, by table and column.
    generated: BTreeMap<String, BTreeMap<String, String>>,
    has_generated_changed: bool,
    /// Whether a migration has affected sequences since they were last advanced.
    are_sequences_changed: bool,
    /// The server's reason for the last rejection.
    rejection: Option<Failure>,
    concessions: Concessions,
    other_names: Arc<[OtherNames]>,
    /// The newest description of the replica, which may include uncommitted changes.
    describer: Option<Describer>,
    /// The last description from the replica's watcher.
    watched: Arc<Catalog>,
    /// The description with which the last migration ended. It is empty after one that failed.
    migrated: Arc<Catalog>,
    /// The value of [`Notes::generation`] at which all sources were last read.
    read_generation: Option<u64>,
    baseline: Option<Arc<Baseline>>,
    role_readings: RoleReadings,
    roles: Arc<RoleState>,
    /// Whether that is the result of a comparison.
    has_roles: bool,
    selection: Arc<crate::Selection>,
    /// The replica has the types that the alterations up to this position need.
    prerequisites_through: LogPosition,
}

/// What a migration leads toward.
#[derive(Clone)]
pub(crate) struct Schemas {
    catalogs: SourceCatalogs,
    /// The quoted names of the objects to migrate. `None` stands for all that may have changed.
    names: Option<BTreeSet<String>>,
    origin: Origin,
}

#[derive(Clone, Copy, PartialEq)]
enum Origin {
    /// The notes in the streams, up to the last of the rows at hand.
    Stream,
    /// A reading of the catalogs that has seen exactly the migrations among those rows.
    ExactReading,
    /// A reading that may be ahead of them.
    Reading,
}

impl Schemas {
    fn read(catalogs: SourceCatalogs) -> Self {
        Self { catalogs, names: None, origin: Origin::Reading }
    }

    /// Whether these are the schemas after the last of the rows at hand.
    fn are_exact(&self) -> bool {
        self.origin != Origin::Reading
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
            roles: Arc::clone(&self.roles),
            selection: Arc::clone(&self.selection),
            ..Sources::default()
        };
        (sources, self.baseline.clone())
    }

    /// Whether another migration would change nothing.
    fn is_settled(&self, replica: &Arc<Catalog>) -> bool {
        self.settled.as_ref().is_some_and(|settled| {
            settled.version == self.version
                && Arc::ptr_eq(&settled.replica, replica)
                && (self.warning.is_none() || settled.at.elapsed() < SCHEMA_RETRY_AFTER)
        })
    }

    /// Returns the same `Arc` for the same readings of the publications.
    fn published_in(&mut self, tables: &[Arc<[TableDefinition]>]) -> Arc<Published> {
        if self.last_published.0.iter().map(Arc::as_ptr).ne(tables.iter().map(Arc::as_ptr)) {
            let mut published = Published::new();
            for table in tables.iter().flat_map(|tables| tables.iter()) {
                add_published(&mut published, table);
            }
            self.last_published = (tables.to_vec(), Arc::new(published));
        }
        Arc::clone(&self.last_published.1)
    }

    /// Forgets what only older rows needed.
    fn catch_up(&mut self, published: Arc<Published>) {
        self.concessions = Concessions::default();
        if !Arc::ptr_eq(&self.published, &published) {
            self.columns.retain(|table, _| published.contains_key(&quoted(table)));
            self.published = published;
        }
    }
}

impl Follower {
    pub(crate) fn new(
        target: Target,
        (sources, selection): (Vec<Target>, Arc<crate::Selection>),
        cancel_after: Option<Duration>,
    ) -> Self {
        Self {
            migration_locks: LockWait::new(vec![target.clone()], cancel_after),
            build_locks: LockWait::new(vec![target.clone()], cancel_after),
            notes: Notes::new(sources.iter().map(|source| source.name().to_owned())).into(),
            stored: OnceCell::new(),
            description: None.into(),
            source_targets: sources.clone(),
            sources: sources.into_iter().map(Watch::new).collect::<Vec<_>>().into(),
            state: State {
                roles: Arc::new(RoleState::new(target.user())),
                selection,
                ..State::default()
            }
            .into(),
            target,
            guard: Mutex::default(),
            followed_roles: None.into(),
            builds: Builds::default(),
            views: views::Views::default(),
            gaps: Mutex::default(),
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

    /// Saves the next migration from describing again what has changed outside of one.
    pub(crate) fn keep_describer(&self, describer: Describer) {
        self.state.lock().describer = Some(describer);
    }

    pub(crate) fn describer(&self) -> Describer {
        self.state.lock().describer.clone().unwrap_or_else(Describer::of_replica)
    }

    /// Migrates in the session's open transaction.
    async fn migrate(
        &self,
        session: &mut ReplicaSession,
        Schemas { catalogs, names, origin }: &Schemas,
        stage: &Stage,
    ) -> Result<Outcome, Failure> {
        let (mut sources, baseline) = self.state.lock().inputs(catalogs);
        sources.building = self.builds.running();
        sources.suspects.clone_from(&self.guard.lock().suspects);
        let mut describer = self.describer();
        session.forget_statements();
        let inputs =
            (&sources, names.as_ref().map_or(Extent::Changed(baseline.as_deref()), Extent::Named));
        let migration =
            migrate(&mut session.sql, &mut describer, inputs, self.target.user(), stage);
        let outcome = Box::pin(migration).await;
        if let Ok(outcome) = &outcome {
            self.guard.lock().record(outcome);
            if outcome.has_changed {
                session.forget_dropped_columns().await?;
                forget_layouts_of(&session.sql, &outcome.widened).await?;
            }
        }
        if *origin != Origin::Stream && outcome.as_ref().is_ok_and(|done| done.has_changed) {
            self.notes.lock().mark_readings_used();
            self.save_notes().await.map_err(Failure::connection)?;
        }
        let mut state = self.state.lock();
        state.migrated =
            if outcome.is_ok() { Arc::clone(describer.catalog()) } else { Arc::default() };
        state.describer = Some(describer);
        state.are_sequences_changed |= outcome.as_ref().is_ok_and(|done| done.affects_sequences);
        outcome
    }

    fn summarize(&self, comparison: Comparison, refusal: Option<String>) {
        let Comparison { differences: mut found, other_names, .. } = comparison;
        found.retain(|difference| !difference.harmless);
        let mut generated = BTreeMap::<_, BTreeMap<_, _>>::new();
        for difference in &found {
            if let Some((table, column)) = difference.incomplete.clone() {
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
        state.differences = Some(found.into());
        state.is_refused = refusal.is_some();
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

    async fn keep_sequences_ahead(&self, readings: &Readings) {
        loop {
            self.sequences_changed.notified().await;
            tokio::time::sleep(SEQUENCES_ADVANCE_DELAY).await;
            if let Err(cause) = sequences::keep_ahead(&self.target, readings).await {
                // `untorn promote --check` reports a lasting cause.
                debug!(?cause, "could not advance the sequences");
                self.sequences_changed.notify_one();
            }
            tokio::time::sleep(SEQUENCES_ADVANCE_EVERY).await;
        }
    }
}
