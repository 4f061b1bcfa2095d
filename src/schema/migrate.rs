//! Runs the statements that bring the replica to its goal.

use crate::access::{self, Access};
use crate::catalog::{Catalog, Unit};
use crate::citus;
use crate::describe::Describer;
use crate::differences::{Comparison, compare_scope};
use crate::focus::relations_of;
use crate::goal::{Goal, Published, Situation, Stage};
use crate::integers::widened_tables;
use crate::ledger::Ledger;
use crate::merge::{Merged, SourceSchemas, merge};
use crate::object::{Id, Kind, Object, Schema};
use crate::renames::RENAMED_KINDS;
use crate::roles::{Change, RoleState, named_roles};
use crate::scope::{Baseline, Extent, Scope, Sources};
use crate::steps::{Build, Phase, Planner, Step, rename_sql};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::debug;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql};

/// A pass resolves at least one level of dependencies. What remains is left to the next migration.
const PASSES_MAX: usize = 12;

/// How often a migration is repeated with a wider scope, before it looks at everything.
const WIDENINGS_MAX: usize = 3;

/// How many steps share a round trip while the tables are empty.
const FIRST_BUILD_STEPS: usize = 100;

/// Those of these tables on which building an index would delay rows noticeably.
const LARGE_TABLES: &str = "SELECT origin FROM pg_catalog.unnest($1::text[]) AS origin
    WHERE pg_catalog.pg_relation_size(origin::oid) > 4 << 20";

#[derive(Default)]
pub struct Outcome {
    pub has_changed: bool,
    /// Whether a sequence may be new, or feed other columns than before.
    pub affects_sequences: bool,
    /// The OIDs of the tables that were rewritten for wider integers, and have kept their values.
    pub widened: BTreeSet<u32>,
    /// What remains to be done by [`crate::build`], after the commit.
    pub builds: Vec<Build>,
    /// Why nothing was changed, and how to fix that.
    pub refusal: Option<String>,
    /// What still differs, if the replica has caught up and nothing more can be done about it.
    pub comparison: Option<Comparison>,
    /// Lets later migrations skip what is equal now. It is valid once the transaction has committed.
    pub baseline: Option<Baseline>,
    /// `None` before copies, whose transaction must end with [`Stage::Access`] or another migration.
    pub access: Option<Access>,
    /// The objects whose access has then yet to be compared.
    pub unguarded: BTreeSet<String>,
    steps: StepResults,
}

#[derive(Default)]
struct StepResults {
    done: BTreeSet<Id>,
    /// The server's reasons, unless its rows are in the way.
    rejected: BTreeMap<Id, String>,
}

impl Outcome {
    /// Returns why this server has rejected a change that another one has made.
    #[must_use]
    pub fn lags_behind(&self, other: &Self) -> Option<String> {
        if self.refusal.is_some() && other.has_changed {
            return self.refusal.clone();
        }
        let (id, cause) =
            self.steps.rejected.iter().find(|(id, _)| other.steps.done.contains(id))?;
        Some(format!("{id}: {cause}"))
    }
}

/// Changes the replica's schema as far as the stage allows, in the open transaction. An object that
/// cannot be changed is recorded for [`crate::differences()`], and is no error.
pub async fn migrate(
    sql: &mut Sql,
    describer: &mut Describer,
    (sources, extent): (&Sources, Extent<'_>),
    role: &str,
    stage: &Stage,
) -> Result<Outcome, Failure> {
    let migrated = describe_and_change(sql, describer, (sources, extent), stage).await;
    describer.end_focus();
    let (initial, scope, mut outcome) = migrated?;
    let changed = access::changed_names(&initial, describer.catalog());
    let guarded = match stage {
        Stage::CaughtUp | Stage::Access => scope.clone(),
        Stage::Copies { tables, .. } => {
            outcome.unguarded = changed.into_iter().chain(tables.keys().cloned()).collect();
            return Ok(outcome);
        }
        // These catalogs may be ahead of the rows, so what the migration has left alone stays open.
        _ => Scope(Some(changed)),
    };
    let is_caught_up = matches!(stage, Stage::CaughtUp);
    let migrated = Arc::clone(describer.catalog());
    outcome.access = Some(access::restrict(sql, describer, sources, guarded, is_caught_up).await?);
    let replica = Arc::clone(describer.catalog());
    if is_caught_up && !Arc::ptr_eq(&migrated, &replica) {
        // The privileges on a closed object have been granted and revoked again.
        outcome.has_changed = replica != initial;
    }
    let is_complete = is_caught_up && matches!(extent, Extent::Changed(_));
    if is_complete
        && !outcome.has_changed
        && outcome.builds.is_empty()
        && sources.building.is_empty()
    {
        let comparison = compare_scope(sql, (sources, &scope), &initial, Some(role)).await?;
        if outcome.refusal.is_none() {
            let open = comparison.open.clone();
            outcome.baseline = Some(Baseline { sources: sources.clone(), replica: initial, open });
        }
        outcome.comparison = Some(comparison);
    }
    Ok(outcome)
}

/// Returns the replica's former description, the objects that were examined, and the result of the steps.
async fn describe_and_change(
    sql: &mut Sql,
    describer: &mut Describer,
    (sources, extent): (&Sources, Extent<'_>),
    stage: &Stage,
) -> Result<(Arc<Catalog>, Scope, Outcome), Failure> {
    if let (Extent::Named(_), Stage::CaughtUp | Stage::Copies { .. }) = (extent, stage) {
        let mut scope = Scope::new(extent, sources, describer.catalog(), stage);
        if let Some(names) = relations_of(&scope, sources, describer.catalog()) {
            describer.focus_on(names);
            let initial = describer.describe(sql).await?;
            if scope == Scope::new(extent, sources, &initial, stage) {
                let outcome =
                    Box::pin(change(sql, describer, (sources, &mut scope), stage)).await?;
                return Ok((initial, scope, outcome));
            }
            describer.end_focus();
        }
    }
    let initial = describer.describe(sql).await?;
    let mut scope = Scope::new(extent, sources, &initial, stage);
    let outcome = match stage {
        Stage::Access => Outcome::default(),
        _ => Box::pin(change(sql, describer, (sources, &mut scope), stage)).await?,
    };
    Ok((initial, scope, outcome))
}

/// Runs the steps, and widens the scope as they require. The describer is up to date before and after.
async fn change(
    sql: &mut Sql,
    describer: &mut Describer,
    (sources, scope): (&Sources, &mut Scope),
    stage: &Stage,
) -> Result<Outcome, Failure> {
    let mut initial = Arc::clone(describer.catalog());
    let scans = sql.text("SHOW enable_seqscan").await?.unwrap_or_default();
    let mut widenings = 0;
    loop {
        sql.text("SAVEPOINT migration; SET LOCAL check_function_bodies = off; SET LOCAL enable_seqscan = on")
            .await?;
        let bound = scope.of_sources(sources);
        let mut ledger = Ledger::load_scope(sql, (sources, scope), &initial).await?;
        let before = ledger.respell(initial.select(|_, unit| scope.includes(unit)), &[]);
        let followed = &ledger.without_conflicts(&bound.sources, &before, &sources.published);
        let merged = merge(followed, &before);
        let mut migration = Migration {
            sql,
            describer,
            initial: &initial,
            scope,
            lost: ledger.lost_columns(&before, &merged.wanted),
            inputs: sources,
            sources: followed,
            published: &sources.published,
            building: &sources.building,
            roles: &sources.roles,
            steps_at_once: if sources.is_first_build { FIRST_BUILD_STEPS } else { 1 },
            merged,
            replica: before.clone(),
            ledger,
            failures: BTreeMap::new(),
            results: StepResults::default(),
        };
        match migration.run(stage).await {
            Err(Abort::Server(failure)) => return Err(failure),
            Err(Abort::OutOfScope(names)) => {
                roll_back(sql, describer).await?;
                initial = Arc::clone(describer.catalog());
                widenings += 1;
                *scope = match widenings > WIDENINGS_MAX {
                    true => Scope::ALL,
                    false => scope.clone().with(names, sources, &initial),
                };
            }
            Err(Abort::Refused(cause)) => {
                roll_back(sql, describer).await?;
                return Ok(Outcome { refusal: Some(cause), ..Outcome::default() });
            }
            Ok(builds) => {
                let has_changed = has_changed(&before, &migration.replica);
                let affects_sequences = affects_sequences(&before, &migration.replica);
                let widened = widened_tables(&before, &migration.replica);
                let steps = std::mem::take(&mut migration.results);
                migration.into_ledger(&builds).save(sql).await?;
                sql.text(&format!("RELEASE migration; SET LOCAL enable_seqscan = {scans}")).await?;
                return Ok(Outcome {
                    has_changed,
                    affects_sequences,
                    widened,
                    builds,
                    steps,
                    ..Outcome::default()
                });
            }
        }
    }
}

async fn roll_back(sql: &mut Sql, describer: &mut Describer) -> Result<(), Failure> {
    sql.text("ROLLBACK TO migration; RELEASE migration").await?;
    describer.end_focus();
    describer.describe(sql).await.map(drop)
}

fn has_changed(before: &Schema, after: &Schema) -> bool {
    after.0.len() != before.0.len()
        || before.0.iter().any(|(id, object)| {
            !after.has_like(id, object)
                || id.kind == Kind::Table && after.0[id].origin != object.origin
        })
}

fn affects_sequences(before: &Schema, after: &Schema) -> bool {
    let mut changed = after.0.iter().filter(|(id, object)| before.0.get(id) != Some(object));
    changed.any(|(id, _)| match id.kind {
        Kind::Sequence | Kind::Default | Kind::Property | Kind::ForeignKey | Kind::Parent => true,
        Kind::Column => before.has(id),
        _ => false,
    })
}

/// Whether an error says nothing about the statement.
pub(crate) fn is_transient(failure: &Failure) -> bool {
    failure.code.is_empty()
        || matches!(
            SqlState::from_code(&failure.code),
            SqlState::LOCK_NOT_AVAILABLE
                | SqlState::T_R_DEADLOCK_DETECTED
                | SqlState::QUERY_CANCELED
                | SqlState::ADMIN_SHUTDOWN
        )
}

enum Abort {
    Server(Failure),
    Refused(String),
    /// A statement has also changed or dropped these objects, which the plan knew nothing of.
    OutOfScope(BTreeSet<String>),
}

impl From<Failure> for Abort {
    fn from(failure: Failure) -> Self {
        Self::Server(failure)
    }
}

fn would_drop(id: &Id) -> Abort {
    Abort::Refused(format!(
        "the sources' changes would drop the replica's {id}; change or drop that first"
    ))
}

struct Migration<'a> {
    sql: &'a mut Sql,
    describer: &'a mut Describer,
    /// The whole replica before the first step.
    initial: &'a Catalog,
    scope: &'a Scope,
    inputs: &'a Sources,
    sources: &'a SourceSchemas,
    published: &'a Published,
    building: &'a [Build],
    roles: &'a RoleState,
    steps_at_once: usize,
    merged: Merged,
    replica: Schema,
    ledger: Ledger,
    lost: BTreeSet<Id>,
    /// The errors of the last pass.
    failures: BTreeMap<Id, String>,
    results: StepResults,
}

impl Migration<'_> {
    fn situation(&self) -> Situation<'_> {
        let Self { sources, merged, replica, ledger, published, lost, .. } = self;
        Situation { sources, merged, replica, ledger, published, lost }
    }

    /// Describes the part of the replica that is in scope, and whatever the steps have added to it.
    async fn describe(&mut self, created: &[(&Id, &Object)]) -> Result<Schema, Abort> {
        let Self { initial, scope, .. } = *self;
        let now = self.describer.describe(self.sql).await?;
        let changed = initial.differing_from(&now).map(|(_, unit)| unit);
        let outside = changed.filter(|unit| !scope.includes(unit));
        let names: BTreeSet<String> = outside.filter_map(|unit| unit.name.clone()).collect();
        if !names.is_empty() {
            return Err(Abort::OutOfScope(names));
        }
        let is_included = |oid, _: &Unit| initial.unit(oid).is_none_or(|unit| scope.includes(unit));
        Ok(self.ledger.respell(now.select(is_included), created))
    }

    /// Returns the ledger without the objects that neither exist nor are expected.
    fn into_ledger(self, builds: &[Build]) -> Ledger {
        let Self { replica, mut ledger, lost, .. } = self;
        let built: BTreeSet<_> = builds.iter().map(|build| &build.id).collect();
        ledger.entries.retain(|id, entry| {
            replica.has(id) || entry.failure.is_some() || built.contains(id) || lost.contains(id)
        });
        ledger
    }

    async fn large_tables(&mut self) -> Result<BTreeSet<String>, Failure> {
        let tables = self.replica.of_kind("", Kind::Table);
        let names: BTreeMap<&str, &String> =
            tables.map(|(id, table)| (&*table.origin, &id.name)).collect();
        let rows = self.sql.query(LARGE_TABLES, &[&Vec::from_iter(names.keys())]).await?;
        Ok(rows
            .iter()
            .filter_map(|row| names.get(row.get::<_, &str>(0)).copied())
            .cloned()
            .collect())
    }

    async fn run(&mut self, stage: &Stage) -> Result<Vec<Build>, Abort> {
        if self
            .replica
            .of_kind("", Kind::Role)
            .any(|(_, role)| role.has_part("superuser") && role.has_part("member"))
        {
            let cause = "untorn's role is a superuser or can become one, so whoever defines a table at a \
                source could too; use an ordinary role";
            return Err(Abort::Refused(cause.into()));
        }
        self.ledger.adopt(self.sources, &self.replica, false);
        self.create_roles().await?;
        self.rename(self.situation().displacements(stage)).await?;
        self.ledger.adopt(self.sources, &self.replica, false);
        self.rename(self.renames(Kind::Table, stage)).await?;
        self.rename(self.renames(Kind::Column, stage)).await?;
        for kind in RENAMED_KINDS {
            self.rename(self.situation().object_renames(kind, stage)).await?;
        }
        let displaced = self.situation().displaced_types(stage);
        if !displaced.is_empty() {
            self.rename(displaced).await?;
            self.ledger.adopt(self.sources, &self.replica, false);
        }
        let initial = self.replica.clone();
        let builds = if let Stage::Remedy(statements) = stage {
            attempt(self.sql, statements).await?.ok();
            self.replica = self.describe(&[]).await?;
            Vec::new()
        } else {
            let goal = self.situation().goal(stage);
            for id in &goal.provisional {
                self.ledger.entries.entry(id.clone()).or_default();
            }
            self.drop_misplaced(&goal).await?;
            let builds = self.reach(&goal).await?;
            // Until then, a table may need changes that Citus allows only on the coordinator.
            if matches!(stage, Stage::CaughtUp | Stage::Copies { .. }) {
                citus::distribute(self.sql, self.inputs, &self.replica).await?;
            }
            builds
        };
        if let Stage::CaughtUp = stage {
            self.ledger.adopt(self.sources, &self.replica, true);
            self.ledger
                .entries
                .iter_mut()
                .for_each(|(id, entry)| entry.failure = self.failures.remove(id));
        } else {
            self.restore(&initial).await?;
        }
        // Indexes and constraints disappear with their columns, as they would for a user.
        let is_protected = |id: &Id| {
            matches!(stage, Stage::Remedy(_))
                || id.parent.is_empty()
                || matches!(id.kind, Kind::Trigger | Kind::Rule | Kind::Policy)
        };
        let mut dropped = initial
            .0
            .keys()
            .filter(|id| !self.replica.has(id) && !self.ledger.entries.contains_key(id));
        match dropped.find(|id| {
            is_protected(id)
                && !matches!(id.kind, Kind::Role | Kind::Sequence)
                && self.replica.has_parent_of(id)
        }) {
            Some(id) => Err(would_drop(id)),
            None => Ok(builds),
        }
    }

    /// Creates the roles that a source's objects name, without a login. If that fails, so do their steps.
    async fn create_roles(&mut self) -> Result<(), Abort> {
        let Merged { wanted, untrusted } = &self.merged;
        let missing: BTreeSet<Change> = (wanted.0.iter().chain(&untrusted.0))
            .flat_map(|(id, object)| named_roles(id, object))
            .filter(|role| {
                !self.replica.has(&Id::new("", Kind::Role, role)) && self.roles.may_create(role)
            })
            .map(|role| Change::Create(role.to_owned()))
            .collect();
        for role in &missing {
            attempt(self.sql, &role.call_sql()).await?.ok();
        }
        if !missing.is_empty() {
            self.replica = self.describe(&[]).await?;
        }
        Ok(())
    }

    fn renames(&self, kind: Kind, stage: &Stage) -> Vec<String> {
        let statement = |(old, new): &(Id, Id)| {
            let sql = rename_sql((old, &self.replica.0[old]), (new, &self.merged.wanted.0[new]));
            match (kind, stage) {
                (Kind::Table, Stage::Copies { writers, .. }) if writers.contains_key(&old.name) => {
                    format!("{}; {sql}", self.replica.delete_sql(&old.name))
                }
                _ => sql,
            }
        };
        self.situation().renames(kind, stage).iter().map(statement).collect()
    }

    async fn rename(&mut self, statements: Vec<String>) -> Result<(), Abort> {
        for statement in &statements {
            // Otherwise one is created and the other dropped.
            attempt(self.sql, statement).await?.ok();
        }
        if !statements.is_empty() {
            // A rename may also create a schema, or concern another kind of object.
            self.describer.end_focus();
            let renamed = self.describe(&[]).await?;
            self.ledger.note_renames(&self.replica, &renamed);
            self.replica = renamed;
        }
        Ok(())
    }

    /// Drops the columns that the goal has in another place, so that they are added again. One that a
    /// view depends on stays where it is.
    async fn drop_misplaced(&mut self, goal: &Goal) -> Result<(), Abort> {
        for Id { parent, name, .. } in &goal.misplaced {
            attempt(self.sql, &format!("ALTER TABLE {parent} DROP {name}")).await?.ok();
        }
        if !goal.misplaced.is_empty() {
            self.replica = self.describe(&[]).await?;
        }
        Ok(())
    }

    /// Creates the views and policies whose old definitions no longer fit, from their new ones.
    async fn restore(&mut self, initial: &Schema) -> Result<(), Abort> {
        let mut goal = Goal::unchanged(&self.replica);
        let is_lost = |id: &Id| id.kind >= Kind::View && initial.has(id) && !self.replica.has(id);
        self.merged
            .wanted
            .0
            .iter()
            .filter(|(id, _)| is_lost(id))
            .for_each(|object| goal.schema.put(object));
        self.reach(&goal).await.map(drop)
    }

    async fn reach(&mut self, goal: &Goal) -> Result<Vec<Build>, Abort> {
        if goal.schema == self.replica {
            return Ok(Vec::new());
        }
        let mut large_tables = self.large_tables().await?;
        if self.sql.has_citus() {
            large_tables.extend(citus::large_tables(self.sql, &goal.schema, &self.replica).await?);
        }
        let large_tables = &large_tables;
        let initial = &self.replica.clone();
        let building = self.building;
        for _ in 0..PASSES_MAX {
            self.failures.clear();
            let mut has_advanced = false;
            for phase in [Phase::Rename, Phase::Drop, Phase::Create, Phase::CleanUp] {
                let steps =
                    Planner { goal, replica: &self.replica, initial, large_tables, building }
                        .steps(phase);
                has_advanced |= self.run_steps(steps, goal).await?;
            }
            if !has_advanced {
                break;
            }
        }
        Ok(Planner { goal, replica: &self.replica, initial, large_tables, building }.builds())
    }

    /// Returns the objects whose steps have succeeded.
    async fn attempt_steps(&mut self, steps: &[Step]) -> Result<Vec<Id>, Failure> {
        let first_attempts: Option<Vec<&str>> =
            steps.iter().map(|step| step.attempts.first().map(String::as_str)).collect();
        if steps.len() > 1
            && let Some(statements) = first_attempts
            && attempt(self.sql, &statements.join("\n;")).await?.is_ok()
        {
            return Ok(steps.iter().map(|step| step.id.clone()).collect());
        }
        let mut done = Vec::new();
        for Step { id, attempts } in steps {
            let mut result =
                Err(Failure::new(SqlState::DATA_EXCEPTION.code(), "its rows would be lost"));
            for statements in attempts {
                result = try_statements(self.sql, statements).await?;
                if result.is_ok() {
                    break;
                }
            }
            match result {
                Ok(()) => {
                    self.results.rejected.remove(id);
                    self.results.done.insert(id.clone());
                    done.push(id.clone());
                }
                Err(Failure { code, message, .. }) => {
                    self.results.done.remove(id);
                    // These classes are about values and constraints.
                    if !code.starts_with("22") && !code.starts_with("23") {
                        self.results.rejected.insert(id.clone(), message.clone());
                    }
                    self.failures.insert(id.clone(), message);
                }
            }
        }
        Ok(done)
    }

    /// Returns whether the replica has changed.
    async fn run_steps(&mut self, steps: Vec<Step>, goal: &Goal) -> Result<bool, Abort> {
        let mut done = Vec::new();
        // A foreign key restricts how its tables can be distributed, so that is done first.
        let first_link = steps.iter().position(|step| step.id.kind == Kind::ForeignKey);
        let (tables, others) = steps.split_at(first_link.unwrap_or(steps.len()));
        for steps in tables.chunks(self.steps_at_once) {
            done.extend(self.attempt_steps(steps).await?);
        }
        if !others.is_empty() {
            citus::distribute(self.sql, self.inputs, &goal.schema).await?;
        }
        for steps in others.chunks(self.steps_at_once) {
            done.extend(self.attempt_steps(steps).await?);
        }
        if done.is_empty() {
            return Ok(false);
        }
        for id in &done {
            self.describer.note_change(id);
        }
        let created: Vec<_> =
            done.iter().filter_map(|id| goal.schema.0.get_key_value(id)).collect();
        let now = self.describe(&created).await?;
        self.ledger.adopt_defaults(self.sources, &self.replica, &now);
        self.ledger.adopt_inherited(&self.replica, &now);
        // A detached partition keeps its parent's foreign keys as its own.
        for link in done.iter().filter(|id| id.kind == Kind::Parent) {
            for (id, _) in
                now.of_kind(&link.parent, Kind::ForeignKey).filter(|(id, _)| !self.replica.has(id))
            {
                self.ledger.entries.entry(id.clone()).or_default();
            }
        }
        // The next pass would create these again, but without their values.
        let has_values = |id: &Id| {
            let table = id.top_name();
            let is_own_view =
                id.kind == Kind::MaterializedView && !self.ledger.entries.contains_key(id);
            (id.kind.stores_values() || is_own_view)
                && goal.schema.has_named(table)
                && !goal.may_replace(table)
        };
        let is_from_parent = |id: &Id| {
            let mut ancestors = self.replica.lineage(&id.parent).into_iter().skip(1);
            ancestors.any(|ancestor| done.contains(&Id::new(ancestor, id.kind, &id.name)))
                && !self.merged.wanted.has(id)
        };
        if let Some(id) =
            self.replica.0.keys().find(|id| {
                !now.has(id) && goal.schema.has(id) && has_values(id) && !is_from_parent(id)
            })
        {
            return Err(would_drop(id));
        }
        Ok(std::mem::replace(&mut self.replica, now) != self.replica)
    }
}

/// Runs all of the statements or none. The inner error is the server's reason for refusing.
pub(crate) async fn attempt(
    sql: &mut Sql,
    statements: &str,
) -> Result<Result<(), String>, Failure> {
    Ok(try_statements(sql, statements).await?.map_err(|failure| failure.message))
}

async fn try_statements(sql: &mut Sql, statements: &str) -> Result<Result<(), Failure>, Failure> {
    // A syntax error would prevent a savepoint in the same message.
    sql.text(&briefly("SAVEPOINT step")).await?;
    let result = match sql.text(&format!("{statements}\n; RELEASE step")).await {
        Ok(_) => Ok(()),
        Err(failure) if is_transient(&failure) => return Err(failure),
        Err(failure) => {
            sql.text("ROLLBACK TO step; RELEASE step").await?;
            Err(failure)
        }
    };
    debug!(
        statements,
        error = result.as_ref().err().map(|failure| &failure.message),
        "ran DDL at the replica"
    );
    Ok(result)
}
