//! Changes the objects of one scope.
//!
//! A migration first follows the sources' renames, and then repeats passes: it plans steps, tries
//! each under a savepoint, and describes the replica again. If a statement turns out to affect an
//! object outside the scope, as `DROP … CASCADE` can, everything is rolled back and repeated with a
//! wider scope. The same happens without a step that must wait for an own object or for a lock.

use super::own_objects::{OwnObjects, Waiting};
use super::{Outcome, StepResults, attempt};
use crate::catalog::{Catalog, Unit};
use crate::citus;
use crate::ddl::rename_sql;
use crate::describe::Describer;
use crate::exact_casts::exactly_cast_tables;
use crate::goal::{Goal, Situation, Stage};
use crate::ledger::{Ledger, Origins};
use crate::merge::{Merged, SourceSchemas, merge};
use crate::object::{Facts, Id, Kind, Object, Schema};
use crate::renames::RENAMED_KINDS;
use crate::roles::{Change, named_roles};
use crate::scope::{ObjectScope, SchemaInputs};
use crate::settings::as_source;
use crate::steps::{Attempt, Build, Phase, Planner, Step};
use crate::weak_forms::{Forms, Violation};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::warn;
use untorn_core::naming::lexer::{paths, tokenize};
use untorn_pg_client::{Failure, Sql, quote};

/// A pass resolves at least one level of dependencies. What remains is left to the next migration.
const PASSES_MAX: usize = 12;

/// How often a migration is repeated with a wider scope, before it looks at everything.
const WIDENINGS_MAX: usize = 3;

/// How many locked objects a migration leaves out, before it waits for them. Each costs a timeout.
const SKIPPED_MAX: usize = 8;

/// How many steps share a round trip while the tables are empty.
const FIRST_BUILD_STEPS: usize = 100;

/// Returns those of the tables `$1`, given as OIDs, that exceed 4 MiB. Building an index on such a
/// table would delay rows noticeably.
const LARGE_TABLES: &str = "SELECT origin FROM pg_catalog.unnest($1::text[]) AS origin
    WHERE pg_catalog.pg_relation_size(origin::oid) > 4 << 20";

/// Runs the steps, and widens the scope as they require. The describer is up to date before and
/// after.
pub(super) async fn change(
    sql: &mut Sql,
    describer: &mut Describer,
    sources: &SchemaInputs,
    scope: &mut ObjectScope,
    stage: &Stage,
) -> Result<Outcome, Failure> {
    let mut initial = Arc::clone(describer.catalog());
    // The replica's sessions turn sequential scans off. DDL may read whole tables, so they are
    // enabled until the migration ends.
    let scans = sql.text("SHOW enable_seqscan").await?.unwrap_or_default();
    let mut widenings = 0;
    let mut postponed = Waiting::new();
    let mut locked = BTreeSet::new();
    loop {
        // Function bodies are not checked, because they may use objects that are created later.
        sql.text(
            "SAVEPOINT migration; SET LOCAL check_function_bodies = off; \
             SET LOCAL enable_seqscan = on",
        )
        .await?;

        let bound = scope.of_sources(sources, &initial);
        let mut ledger = Ledger::load_scope(sql, sources, scope, &initial).await?;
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
            merged,
            replica: before.clone(),
            ledger,
            failures: BTreeMap::new(),
            results: StepResults::default(),
            stage,
            own: OwnObjects::without(postponed.clone()),
            locked: &locked,
            has_new_violations: false,
        };

        match migration.run().await {
            Err(Abort::Locked(name, _)) if sources.skips_locked && locked.len() < SKIPPED_MAX => {
                roll_back(sql, describer).await?;
                initial = Arc::clone(describer.catalog());
                locked.insert(name);
            }
            Err(Abort::Server(failure) | Abort::Locked(_, failure)) => return Err(failure),
            Err(Abort::Postponed(more)) => {
                roll_back(sql, describer).await?;
                initial = Arc::clone(describer.catalog());
                postponed.extend(more);
            }
            Err(Abort::OutOfScope(names)) => {
                roll_back(sql, describer).await?;
                initial = Arc::clone(describer.catalog());
                widenings += 1;
                *scope = if widenings > WIDENINGS_MAX {
                    ObjectScope::ALL
                } else {
                    scope.clone().with(names, sources, &initial)
                };
            }
            Err(Abort::Refused(cause)) => {
                roll_back(sql, describer).await?;
                return Ok(Outcome { refusal: Some(cause), ..Outcome::default() });
            }
            Ok(builds) => {
                let outcome = migration.finish(&before, builds).await?;
                sql.text(&format!("RELEASE migration; SET LOCAL enable_seqscan = {scans}")).await?;
                return Ok(outcome);
            }
        }
    }
}

async fn roll_back(sql: &mut Sql, describer: &mut Describer) -> Result<(), Failure> {
    sql.text("ROLLBACK TO migration; RELEASE migration").await?;
    describer.end_focus();
    describer.describe(sql).await?;
    Ok(())
}

/// Whether a definition differs, or a table has been dropped and created again.
fn has_changed(before: &Schema, after: &Schema) -> bool {
    after.0.len() != before.0.len()
        || before.iter().any(|(id, object)| {
            !after.has_like(id, object)
                || id.kind == Kind::Table && after.0[id].origin != object.origin
        })
}

/// Returns the OIDs of the tables that are gone, and whose names no other table has taken.
fn dropped_tables(before: &Schema, after: &Schema) -> BTreeSet<u32> {
    let kept = BTreeSet::from_iter(after.of_kind("", Kind::Table).map(|(_, table)| &table.origin));
    let mut dropped = BTreeSet::new();
    for (id, table) in before.of_kind("", Kind::Table) {
        if !after.has(id) && !kept.contains(&table.origin) {
            dropped.extend(table.origin.parse::<u32>().ok());
        }
    }
    dropped
}

/// Whether a sequence may be new, or feed other columns than before.
fn affects_sequences(before: &Schema, after: &Schema) -> bool {
    let mut changed = after.iter().filter(|(id, object)| before.get(id) != Some(object));
    changed.any(|(id, _)| match id.kind {
        Kind::Sequence | Kind::Default | Kind::Property | Kind::ForeignKey | Kind::Parent => true,
        Kind::Column => before.has(id),
        _ => false,
    })
}

/// Returns the object that a remedy may change: any column of the first table that it names.
fn subject_of(remedy: &str) -> Id {
    let tokens = tokenize(remedy);
    let table = paths(&tokens).into_iter().find_map(|path| match &path.names[..] {
        [schema, name] => Some(format!("{}.{}", quote(schema), quote(name))),
        _ => None,
    });
    Id::new(&table.unwrap_or_default(), Kind::Column, "")
}

/// Why a migration has stopped before its end.
pub(super) enum Abort {
    Server(Failure),
    /// The migration would be unsafe. The text tells the user why.
    Refused(String),
    /// A statement has also changed or dropped these objects, which the plan knew nothing of.
    OutOfScope(BTreeSet<String>),
    /// These changes must wait, because own objects do not fit them.
    Postponed(Waiting),
    /// A step for the top-level object of this name could not get a lock.
    Locked(String, Failure),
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

/// One attempt to migrate the objects of a scope.
pub(super) struct Migration<'a> {
    pub(super) sql: &'a mut Sql,
    pub(super) describer: &'a mut Describer,
    pub(super) stage: &'a Stage,
    /// The whole replica before the first step.
    initial: &'a Catalog,
    scope: &'a ObjectScope,
    pub(super) inputs: &'a SchemaInputs,
    /// The sources' objects that are in scope, under the replica's names.
    sources: &'a SourceSchemas,
    pub(super) merged: Merged,
    /// The replica's objects that are in scope, after the last step.
    pub(super) replica: Schema,
    pub(super) ledger: Ledger,
    /// The followed columns that somebody else has dropped at the replica.
    lost: BTreeSet<Id>,
    /// The errors of the last pass.
    pub(super) failures: BTreeMap<Id, String>,
    results: StepResults,
    pub(super) own: OwnObjects,
    /// The top-level objects that are left as they are, because somebody has locked them.
    locked: &'a BTreeSet<String>,
    /// Whether a step has found that rows violate its constraint.
    has_new_violations: bool,
}

impl Migration<'_> {
    fn situation(&self) -> Situation<'_> {
        let Self { sources, merged, replica, ledger, lost, .. } = self;
        let published = &self.inputs.published;
        Situation { sources, merged, replica, ledger, published, lost }
    }

    /// Describes the part of the replica that is in scope, and whatever the steps have added. Fails
    /// with `OutOfScope` if any other object has changed.
    pub(super) async fn describe(&mut self, created: &[(&Id, &Object)]) -> Result<Schema, Abort> {
        let Self { initial, scope, .. } = *self;
        let now = self.describer.describe(self.sql).await?;
        let changed = initial.differing_from(&now).map(|(_, unit)| unit);
        let outside = changed.filter(|unit| !scope.includes(unit));
        let names: BTreeSet<String> = outside.filter_map(|unit| unit.name.clone()).collect();
        let names = self.changed_by_steps(initial, names).await?;
        if !names.is_empty() {
            return Err(Abort::OutOfScope(names));
        }

        let is_included = |id, _: &Unit| initial.unit(id).is_none_or(|unit| scope.includes(unit));
        Ok(self.ledger.respell(now.select(is_included), created))
    }

    /// Saves the ledger, without the objects that neither exist nor are expected.
    async fn finish(self, before: &Schema, builds: Vec<Build>) -> Result<Outcome, Failure> {
        let Self { sql, replica, mut ledger, lost, results, own, .. } = self;
        let built: BTreeSet<_> = builds.iter().map(|build| &build.id).collect();
        ledger.entries.retain(|id, entry| {
            replica.has(id) || entry.explains_absence() || built.contains(id) || lost.contains(id)
        });
        ledger.save(sql).await?;

        Ok(Outcome {
            has_changed: has_changed(before, &replica),
            affects_sequences: affects_sequences(before, &replica),
            exactly_cast: exactly_cast_tables(before, &replica),
            dropped_tables: dropped_tables(before, &replica),
            builds,
            steps: results,
            waiting: own.waiting,
            ..Outcome::default()
        })
    }

    async fn large_tables(&mut self) -> Result<BTreeSet<String>, Failure> {
        let tables = self.replica.of_kind("", Kind::Table);
        let names: BTreeMap<&str, &String> =
            tables.map(|(id, table)| (&*table.origin, &id.name)).collect();
        let rows = self.sql.query(LARGE_TABLES, &[&Vec::from_iter(names.keys())]).await?;
        let mut large = BTreeSet::new();
        for row in rows {
            let origin: &str = row.try_get("origin")?;
            if let Some(&name) = names.get(origin) {
                large.insert(name.clone());
            }
        }
        Ok(large)
    }

    /// Makes all changes that the stage allows, and returns the builds that remain.
    async fn run(&mut self) -> Result<Vec<Build>, Abort> {
        let stage = self.stage;
        let first = self.replica.clone();
        self.refuse_superuser()?;
        self.ledger.adopt(self.sources, &self.replica, Origins::Keep);
        self.choose_forms();
        self.create_roles().await?;
        // The planner matches objects by name, so the names must be right before it starts.
        self.follow_renames(stage).await?;

        let initial = self.replica.clone();
        let mut builds = if let Stage::Remedy(statements) = stage {
            self.apply_remedy(statements).await?;
            Vec::new()
        } else {
            self.reach_goal_of(stage).await?
        };

        self.retain_harmless(&mut builds).await?;

        // Only at this stage has every wanted object been tried, so the failures are complete.
        if let Stage::CaughtUp = stage {
            self.suspend_outdated().await?;
            self.ledger.adopt(self.sources, &self.replica, Origins::Replace);
            for (id, entry) in &mut self.ledger.entries {
                entry.failure = self.failures.remove(id);
            }
        } else {
            self.restore(&initial).await?;
        }
        self.note_copied_columns();

        builds.extend(self.restore_own(has_changed(&first, &self.replica)).await?);
        if self.own.is_involved {
            self.replica = self.describe(&[]).await?;
        }
        self.refuse_lost_objects(&initial).await?;
        Ok(builds)
    }

    /// Puts the weak forms of violated constraints into the wanted schema.
    fn choose_forms(&mut self) {
        let is_caught_up = matches!(self.stage, Stage::CaughtUp);
        let Self { sources: schemas, inputs, replica, ledger, merged, .. } = self;
        let mut forms = Forms { schemas, inputs, replica, ledger };
        if is_caught_up {
            forms.forget_outdated(&merged.wanted);
            forms.limit_deferred(&mut merged.wanted);
        }
        forms.weaken(&mut merged.wanted);
    }

    async fn apply_remedy(&mut self, statements: &str) -> Result<(), Abort> {
        let tokens = tokenize(statements);
        let names = paths(&tokens).into_iter().filter_map(|path| Some(quote(path.names.last()?)));
        let Attempt { targets, .. } = self.remedy(statements, &names.collect());
        let statements = as_source(self.sql, &subject_of(statements), statements);
        self.attempt_around_own(&targets, &statements).await?.ok();

        let now = self.describe(&[]).await?;
        for (id, entry) in &mut self.ledger.entries {
            entry.rejects_rows |= id.kind == Kind::Check && self.replica.has(id) && !now.has(id);
        }
        self.replica = now;
        Ok(())
    }

    /// Records that the copies of this stage replace the values of columns that were the replica's.
    fn note_copied_columns(&mut self) {
        let Stage::Copies { tables, .. } = self.stage else { return };
        let copied: BTreeSet<&str> =
            tables.keys().flat_map(|name| self.replica.lineage(name)).collect();
        for (id, entry) in &mut self.ledger.entries {
            let is_copied = copied.contains(&*id.parent)
                || self.replica.ancestors(&id.parent).any(|above| tables.contains_key(above));
            if entry.has_own_values && is_copied {
                warn!(parent: None, "the replica's own {id} gets the values of a source's column");
                entry.has_own_values = false;
            }
        }
    }

    fn refuse_superuser(&self) -> Result<(), Abort> {
        let mut roles = self.replica.of_kind("", Kind::Role);
        if roles.any(|(_, role)| {
            matches!(role.facts, Facts::Role { is_superuser: true, is_member: true, .. })
        }) {
            let cause = "untorn's role is a superuser or can become one, so whoever defines a \
                         table at a source could too; use an ordinary role";
            return Err(Abort::Refused(cause.into()));
        }
        Ok(())
    }

    /// Frees the names that other objects need, and renames what the sources have renamed.
    async fn follow_renames(&mut self, stage: &Stage) -> Result<(), Abort> {
        self.rename(self.situation().displacements(stage)).await?;
        // A displaced object has taken its entry along, so its successor needs a new one.
        self.ledger.adopt(self.sources, &self.replica, Origins::Keep);

        self.rename(self.renames(Kind::Table, stage)).await?;
        self.rename(self.renames(Kind::Column, stage)).await?;
        for kind in RENAMED_KINDS {
            self.rename(self.situation().object_renames(kind, stage)).await?;
        }

        let displaced = self.situation().displaced_types(stage);
        if !displaced.is_empty() {
            self.rename(displaced).await?;
            self.ledger.adopt(self.sources, &self.replica, Origins::Keep);
        }
        Ok(())
    }

    async fn reach_goal_of(&mut self, stage: &Stage) -> Result<Vec<Build>, Abort> {
        let mut goal = self.situation().goal(stage);
        self.suspend_misreading(&mut goal)?;
        self.inputs.backfills.postpone(&mut goal.schema, &self.replica, &self.ledger);
        // Provisional objects must be dropped later, which happens only to objects in the ledger.
        for id in &goal.provisional {
            self.ledger.add(id);
        }
        for id in &goal.deferred {
            self.ledger.entries.entry(id.clone()).or_default().is_deferred = true;
        }
        self.drop_misplaced(&goal).await?;
        let mut builds = self.reach(&goal).await?;

        if self.has_new_violations && matches!(stage, Stage::CaughtUp) {
            let Self { sources: schemas, inputs, replica, ledger, merged, .. } = self;
            Forms { schemas, inputs, replica, ledger }.weaken(&mut merged.wanted);
            goal = self.situation().goal(stage);
            self.suspend_misreading(&mut goal)?;
            self.inputs.backfills.postpone(&mut goal.schema, &self.replica, &self.ledger);
            builds = self.reach(&goal).await?;
        }

        // At other stages, a table may still need changes that Citus allows only on the
        // coordinator.
        if matches!(stage, Stage::CaughtUp | Stage::Copies { .. }) {
            self.failures.extend(citus::distribute(self.sql, self.inputs, &self.replica).await?);
        }
        Ok(builds)
    }

    /// Fails if the statements have dropped one of the replica's own objects unexpectedly.
    async fn refuse_lost_objects(&mut self, initial: &Schema) -> Result<(), Abort> {
        let mut lost = Vec::new();
        for id in initial.ids() {
            if self.replica.has(id) || self.ledger.has(id) || self.own.removed.contains(id) {
                continue;
            }
            let is_protected = match id.kind {
                Kind::Role | Kind::Sequence => false,
                Kind::Trigger | Kind::Rule | Kind::Policy => true,
                // A remedy must not drop a constraint that is meant to reject rows.
                kind if kind.examines_rows() => matches!(self.stage, Stage::Remedy(_)),
                _ => id.parent.is_empty(),
            };
            if is_protected && self.replica.has_parent_of(id) {
                lost.push(id);
            }
        }

        let names = lost.iter().map(|id| id.top_name().to_owned()).collect();
        let names = self.changed_by_steps(self.initial, names).await?;
        match lost.into_iter().find(|id| names.contains(id.top_name())) {
            Some(id) => Err(would_drop(id)),
            None => Ok(()),
        }
    }

    /// Creates the roles that a source's objects name, without a login. If that fails, so do their
    /// steps.
    async fn create_roles(&mut self) -> Result<(), Abort> {
        let Merged { wanted, untrusted } = &self.merged;
        let missing: BTreeSet<Change> = (wanted.iter().chain(&untrusted.0))
            .flat_map(|(id, object)| named_roles(id, object))
            .filter(|role| {
                !self.replica.has(&Id::new("", Kind::Role, role))
                    && self.inputs.roles.may_create(role)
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

    /// Returns the statements that rename tables or columns.
    fn renames(&self, kind: Kind, stage: &Stage) -> Vec<String> {
        let statement = |(old, new): &(Id, Id)| {
            let sql = rename_sql(old, new, &self.replica);
            match (kind, stage) {
                // The copy brings all of the table's rows again, under the new name.
                (Kind::Table, Stage::Copies { writers, .. }) if writers.contains_key(&old.name) => {
                    format!("{}; {sql}", self.replica.delete_sql(&old.name))
                }
                _ => sql,
            }
        };
        self.situation().renames(kind, stage).iter().map(statement).collect()
    }

    /// Runs renaming statements, and moves the ledger's entries to the new names.
    async fn rename(&mut self, renames: Vec<impl Into<Attempt>>) -> Result<(), Abort> {
        let has_renames = !renames.is_empty();
        for Attempt { statements, targets } in renames.into_iter().map(Into::into) {
            // If a rename fails, the planner creates the new object and drops the old one.
            self.attempt_around_own(&targets, &statements).await?.ok();
        }
        if has_renames {
            // A rename may also create a schema, or concern another kind of object.
            self.describer.end_focus();
            let renamed = self.describe(&[]).await?;
            self.ledger.note_renames(&self.replica, &renamed);
            self.replica = renamed;
        }
        Ok(())
    }

    /// Drops the columns that the goal has in another place, so that they are added again. One that
    /// a view depends on stays where it is.
    async fn drop_misplaced(&mut self, goal: &Goal) -> Result<(), Abort> {
        for Id { parent, name, .. } in &goal.misplaced {
            attempt(self.sql, &format!("ALTER TABLE {parent} DROP {name}")).await?.ok();
        }
        if !goal.misplaced.is_empty() {
            self.replica = self.describe(&[]).await?;
        }
        Ok(())
    }

    /// Restores the views, policies and similar objects that were dropped as dependents, and whose
    /// old definitions no longer fit. They get their wanted definitions instead.
    async fn restore(&mut self, initial: &Schema) -> Result<(), Abort> {
        let mut goal = Goal::unchanged(&self.replica);
        for (id, object) in self.merged.wanted.iter() {
            if id.kind >= Kind::View && initial.has(id) && !self.replica.has(id) {
                goal.schema.put(id, object);
            }
        }
        self.inputs.backfills.postpone(&mut goal.schema, &self.replica, &self.ledger);
        self.reach(&goal).await?;
        Ok(())
    }

    /// Repeats passes until one changes nothing, and returns the builds that remain.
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
        let building = &self.inputs.building;
        let earlier = self.own.waiting.clone();

        for _ in 0..PASSES_MAX {
            self.failures.clear();
            self.own.waiting.retain(|cause, _| earlier.contains_key(cause));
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

    /// Tries each step's attempts in turn, and returns the objects whose steps have succeeded.
    async fn attempt_steps(&mut self, steps: &[Step], goal: &Goal) -> Result<Vec<Id>, Abort> {
        // Trying all first attempts together saves round trips. If any fails, all are rolled back.
        let first_attempts: Option<Vec<&str>> =
            steps.iter().map(|step| Some(&*step.attempts.first()?.statements)).collect();
        if steps.len() > 1
            && let Some(statements) = first_attempts
            && attempt(self.sql, &statements.join("\n;")).await?.is_ok()
        {
            return Ok(steps.iter().map(|step| step.id.clone()).collect());
        }

        let mut done = Vec::new();
        for Step { id, attempts } in steps {
            // This is the result of a step that has no attempts.
            let mut result =
                Err(Failure::new(SqlState::DATA_EXCEPTION.code(), "its rows would be lost"));
            for Attempt { statements, targets } in attempts {
                let statements = as_source(self.sql, id, statements);
                result = match self.attempt_around_own(targets, &statements).await {
                    Err(failure) if failure.is_lock_conflict() => {
                        return Err(Abort::Locked(id.top_name().to_owned(), failure));
                    }
                    result => result?,
                };
                // Adding a constraint again cannot help where validating it has failed.
                let is_final = |failure: &Failure| {
                    matches!(id.kind, Kind::Check | Kind::ForeignKey)
                        && failure.code.starts_with("23")
                };
                if result.as_ref().err().is_none_or(is_final) {
                    break;
                }
            }
            if let Err(failure) = &result
                && matches!(self.stage, Stage::CaughtUp)
                && let Some(violation) =
                    goal.schema.get(id).and_then(|it| Violation::of(id, it, failure))
                && let Some(entry) = self.ledger.entries.get_mut(id)
            {
                entry.violation = Some(violation);
                self.has_new_violations = true;
            }
            match result {
                Ok(()) => {
                    self.results.rejected.remove(id);
                    self.results.done.insert(id.clone());
                    done.push(id.clone());
                }
                Err(Failure { code, message, .. }) => {
                    self.results.done.remove(id);
                    // An error of class 22 (data) or 23 (constraint) is caused by this server's
                    // rows. The replica's other servers may rightly succeed.
                    if !code.starts_with("22") && !code.starts_with("23") {
                        self.results.rejected.insert(id.clone(), message.clone());
                    }
                    self.failures.insert(id.clone(), message);
                }
            }
        }
        Ok(done)
    }

    /// Runs the steps of one phase, and returns whether the replica has changed.
    async fn run_steps(&mut self, mut steps: Vec<Step>, goal: &Goal) -> Result<bool, Abort> {
        steps.retain(|Step { id, .. }| self.is_due(id, goal));
        for step in &mut steps {
            self.inputs.backfills.reveal_for(step, &self.replica);
        }
        let mut done = Vec::new();
        let steps_at_once = if self.inputs.is_first_build { FIRST_BUILD_STEPS } else { 1 };

        // Citus refuses many changes to a distributed table, but a foreign key restricts how it can
        // distribute one. So the tables are distributed after all other steps, and before those.
        let follows_distribution =
            |step: &Step| self.inputs.selection.is_for_citus && step.id.kind == Kind::ForeignKey;
        let (others, tables): (Vec<_>, Vec<_>) = steps.into_iter().partition(follows_distribution);
        for steps in tables.chunks(steps_at_once) {
            done.extend(self.attempt_steps(steps, goal).await?);
        }
        if !others.is_empty() {
            citus::distribute(self.sql, self.inputs, &goal.schema).await?;
        }

        for steps in others.chunks(steps_at_once) {
            done.extend(self.attempt_steps(steps, goal).await?);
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
        self.adopt_side_effects(&done, &now);
        self.refuse_lost_values(&done, &now, goal)?;

        let has_changed = now != self.replica;
        self.replica = now;
        Ok(has_changed)
    }

    /// Whether a planned step is to be tried.
    fn is_due(&self, id: &Id, goal: &Goal) -> bool {
        // The goal has the own objects as they were, but their users may have changed them since.
        let top = goal.schema.named(id.top_name()).map_or(id, |(top, _)| top);
        let is_own = goal.schema.has(id)
            && !self.ledger.has(id)
            && (self.own.removed.contains(id) || top.kind.is_numerous() && !self.ledger.has(top));
        let violation = goal.schema.get(id).and_then(|wanted| self.ledger.violation(id, wanted));
        !is_own && violation.is_none() && !self.locked.contains(id.top_name())
    }

    /// Adds to the ledger what the server has created by itself during the steps.
    fn adopt_side_effects(&mut self, done: &[Id], now: &Schema) {
        self.ledger.adopt_defaults(self.sources, &self.replica, now);
        self.ledger.adopt_inherited(&self.replica, now);
        // A detached partition keeps its parent's foreign keys as its own.
        for link in done.iter().filter(|id| id.kind == Kind::Parent) {
            for (id, _) in now.of_kind(&link.parent, Kind::ForeignKey) {
                if !self.replica.has(id) {
                    self.ledger.add(id);
                }
            }
        }
    }

    /// Fails if the steps have dropped an object of the goal that had values. The next pass would
    /// create it again, but empty.
    fn refuse_lost_values(&self, done: &[Id], now: &Schema, goal: &Goal) -> Result<(), Abort> {
        for id in self.replica.ids() {
            if now.has(id) || !goal.schema.has(id) {
                continue;
            }
            let table = id.top_name();
            let had_values = id.kind.stores_values()
                && self.ledger.has(&Id::table(table))
                && goal.schema.has_named(table)
                && !goal.may_replace(table);
            if had_values && !self.was_dropped_with_ancestor(id, done) {
                return Err(would_drop(id));
            }
        }
        Ok(())
    }

    /// Whether an unwanted column has disappeared because of a step for an ancestor's column.
    fn was_dropped_with_ancestor(&self, id: &Id, done: &[Id]) -> bool {
        let mut ancestors = self.replica.ancestors(&id.parent);
        ancestors.any(|ancestor| done.contains(&id.under(ancestor))) && !self.merged.wanted.has(id)
    }
}
