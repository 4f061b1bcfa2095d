//! Decides what happens to the own objects that a migration's statement would destroy
//! (rule "own objects").
//!
//! | the own object | rows or readers need the statement | they do not |
//! |---|---|---|
//! | can be created again | it is created again | it is created again |
//! | cannot | it is suspended | the statement waits |
//! | has data of its own | the statement waits | the statement waits |
//!
//! Whether an object can be created again is known only at the end. So a migration that finds out
//! that a statement has to wait is rolled back, and repeated without it.

use super::attempt;
use super::passes::{Abort, Migration};
use crate::catalog::Catalog;
use crate::goal::Stage;
use crate::ledger::{Ledger, PROVISIONAL_PREFIX};
use crate::object::{Id, Kind, Schema};
use crate::own::dependents::{Dependent, Nature, Reach, Target};
use crate::own::{self, Saved, State};
use crate::steps::{Attempt, Build};
use crate::tokens::tokens;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::warn;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, literal};

/// How often the dependents are locked and listed again, while somebody keeps adding to them.
const LISTINGS_MAX: usize = 5;

/// The OIDs of the objects that this transaction may have dropped or changed.
const LOCKED_OBJECTS: &str = "SELECT coalesce(relation, objid) AS oid FROM pg_catalog.pg_locks
    WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'AccessExclusiveLock'
        AND locktype IN ('relation', 'object')";

/// The followed objects whose changes wait for own objects, each with the reason.
pub type Waiting = BTreeMap<String, String>;

/// What a migration has done about own objects so far.
#[derive(Default)]
pub(super) struct OwnObjects {
    /// The changes that an earlier attempt at this migration has found impossible.
    postponed: Waiting,
    /// The changes that have had to wait in the last pass.
    pub(super) waiting: Waiting,
    /// The objects that have been set aside or given up. No step creates them.
    pub(super) removed: BTreeSet<Id>,
    /// The followed objects for which any have been set aside, each with whether it must change.
    causes: BTreeMap<String, bool>,
    /// The objects for which a drop has waited, each with the followed object of that drop.
    obstacles: BTreeSet<(String, String)>,
    /// The numbers of the objects that were saved before this migration.
    earlier: BTreeSet<i32>,
    /// Whether own objects may have been created since the last description.
    pub(super) is_involved: bool,
}

impl OwnObjects {
    pub(super) fn without(postponed: Waiting) -> Self {
        Self { postponed, ..Self::default() }
    }
}

fn would_drop(subject: &str) -> String {
    format!("it would drop {subject}")
}

/// The error of a step that waits.
fn waits(reason: &str) -> Failure {
    Failure::new(SqlState::DEPENDENT_OBJECTS_STILL_EXIST.code(), reason)
}

/// Whether `goal` has anything of this name that could serve a dropped object's dependents.
fn has_successor(goal: &Schema, id: &Id) -> bool {
    match id.kind {
        Kind::Sequence | Kind::Type => goal.has_named(&id.name),
        // Another key or another overload may do.
        _ => true,
    }
}

impl Migration<'_> {
    /// Whether rows would be rejected or changed, or readers would get outdated ones, unless this
    /// change is made.
    fn must_change(&self, Target { id, reach }: &Target) -> bool {
        match id.kind {
            _ if matches!(reach, Reach::Retyped | Reach::Displaced) => true,
            Kind::Table | Kind::Column | Kind::Generated | Kind::View | Kind::MaterializedView => {
                true
            }
            Kind::Function => self.has_namesake(id),
            kind => kind.examines_rows() && !matches!(self.stage, Stage::CaughtUp),
        }
    }

    /// Whether a wanted function has the name of this one, which would take its calls.
    pub(super) fn has_namesake(&self, function: &Id) -> bool {
        let name = tokens(&function.name).next();
        let mut wanted = self.merged.wanted.of_kind("", Kind::Function);
        wanted.any(|(other, _)| tokens(&other.name).next() == name)
    }

    /// Runs an attempt's statements or none, after setting aside the own objects in their way.
    pub(super) async fn attempt_around_own(
        &mut self,
        targets: &[Target],
        statements: &str,
    ) -> Result<Result<(), Failure>, Failure> {
        if targets.is_empty() || self.inputs.is_first_build {
            return attempt(self.sql, statements).await;
        }

        self.sql.text(&briefly("SAVEPOINT own")).await?;
        let mut removed = Vec::new();
        let mut result = Ok(());
        for target in targets {
            if let Err(reason) = self.clear_way(target, &mut removed).await? {
                result = Err(waits(&reason));
                // No source has a type that has been displaced, so no migration is missing.
                if target.id.kind != Kind::Type || !target.id.name.contains(PROVISIONAL_PREFIX) {
                    self.own.waiting.insert(target.id.to_string(), reason);
                }
                break;
            }
        }
        if result.is_ok() {
            result = attempt(self.sql, statements).await?;
        }
        if result.is_err() {
            self.sql.text("ROLLBACK TO own; RELEASE own").await?;
            return Ok(result);
        }

        self.sql.text("RELEASE own").await?;
        for target in targets {
            self.own.waiting.remove(&target.id.to_string());
        }
        if !removed.is_empty() {
            self.describer.end_focus();
            self.own.removed.extend(removed.into_iter().flatten());
        }
        Ok(Ok(()))
    }

    /// Sets aside the own dependents of a target, and adds their IDs to `removed`. The inner error
    /// says why the target cannot change now.
    async fn clear_way(
        &mut self,
        target: &Target,
        removed: &mut Vec<Option<Id>>,
    ) -> Result<Result<(), String>, Failure> {
        let cause = target.id.to_string();
        if let Some(reason) = self.own.postponed.get(&cause) {
            return Ok(Err(reason.clone()));
        }
        let must_change = self.must_change(target);
        let own = match self.lock_dependents(target, must_change).await? {
            Ok(own) => own,
            Err(reason) => return Ok(Err(reason)),
        };

        let mut aside = Vec::new();
        for (dependent, id) in own {
            // As for any user, a table's or a column's own indexes and triggers end with it.
            let is_part = target.reach == Reach::Dropped && !dependent.needs_cascade;
            if is_part || dependent.nature == Nature::Temporary {
                let known = dependent.find_in(self.describer.catalog());
                let definition = known.map(|(_, object)| &*object.definition);
                warn!(parent: None, definition, "{} is dropped with {cause}", dependent.subject());
            }
            removed.push(id);
            if dependent.needs_cascade || !is_part && dependent.nature == Nature::Restorable {
                aside.push(dependent);
            }
        }
        let Some(first) = aside.last() else { return Ok(Ok(())) };

        if self.own.causes.is_empty() {
            self.own.earlier = Saved::load(self.sql).await?.iter().map(|it| it.number).collect();
        }
        if let Err(failure) = attempt(self.sql, &set_aside_sql(&aside, &cause)).await? {
            return Ok(Err(format!(
                "{}, and untorn may not create that again ({}); run `untorn init` again as a \
                 role that may",
                would_drop(&first.subject()),
                failure.message
            )));
        }
        self.own.causes.insert(cause, must_change);
        Ok(Ok(()))
    }

    /// Locks a target and its views, so that nobody can add a dependent. Returns the own dependents
    /// with their IDs. A change that is sure to wait takes no lock.
    async fn lock_dependents(
        &mut self,
        target: &Target,
        must_change: bool,
    ) -> Result<Result<Vec<(Dependent, Option<Id>)>, String>, Failure> {
        let is_final =
            target.reach == Reach::Dropped && !has_successor(&self.merged.wanted, &target.id);
        let Some(mut listed) = target.dependents(self.sql, &self.replica).await? else {
            return Ok(Ok(Vec::new()));
        };
        for _ in 0..LISTINGS_MAX {
            let mut own = self.own_among(&listed).await?;
            if target.reach == Reach::Displaced {
                // These can stay with the old object, whose drop then waits for them.
                own.retain(|(dependent, _)| dependent.nature != Nature::Irreplaceable);
            }
            let is_obstacle = |dependent: &&Dependent| match dependent.nature {
                Nature::Irreplaceable => true,
                Nature::Restorable => is_final && !must_change && dependent.needs_cascade,
                Nature::Temporary => false,
            };
            let obstacles = own.iter().map(|(dependent, _)| dependent).filter(is_obstacle);
            let obstacles = Vec::from_iter(obstacles.map(Dependent::subject));
            if let Some(lowest) = obstacles.last() {
                let reason = would_drop(lowest);
                let cause = target.id.to_string();
                self.own.obstacles.extend(obstacles.into_iter().map(|it| (it, cause.clone())));
                return Ok(Err(reason));
            }
            if !own.is_empty() {
                own::install_if_missing(self.sql).await?;
            }

            let mut locks = Vec::from_iter(listed.iter().filter_map(|it| it.lock.clone()));
            locks.extend(target.locks(&self.replica));
            if locks.is_empty() {
                return Ok(Ok(own));
            }
            // If a view is gone, the next listing differs. Any other error recurs in the step.
            attempt(self.sql, &locks.join("; ")).await?.ok();
            let now = target.dependents(self.sql, &self.replica).await?.unwrap_or_default();
            if now == listed {
                return Ok(Ok(own));
            }
            listed = now;
        }
        Err(target.keeps_changing())
    }

    /// Returns those of the dependents that have not come from a source.
    async fn own_among(
        &mut self,
        dependents: &[Dependent],
    ) -> Result<Vec<(Dependent, Option<Id>)>, Failure> {
        // An earlier step or another session may have created one since the last description.
        if dependents.iter().any(|it| it.find_in(self.describer.catalog()).is_none()) {
            self.describer.end_focus();
            self.describer.describe(self.sql).await?;
        }
        let catalog = Arc::clone(self.describer.catalog());
        let id_of = |dependent: &Dependent| dependent.find_in(&catalog).map(|(id, _)| id);
        let own = self.without_entries(dependents.iter().filter_map(id_of).collect()).await?;
        let mut found = Vec::new();
        for dependent in dependents {
            let id = id_of(dependent);
            if id.is_none_or(|id| own.contains(id)) {
                found.push((dependent.clone(), id.cloned()));
            }
        }
        Ok(found)
    }

    /// Returns those of the objects that the ledger lacks, even if they are out of scope.
    async fn without_entries<'a>(
        &mut self,
        mut ids: BTreeSet<&'a Id>,
    ) -> Result<BTreeSet<&'a Id>, Failure> {
        ids.retain(|id| !self.ledger.has(id) && !id.top_name().contains(PROVISIONAL_PREFIX));
        if !ids.is_empty() {
            let names = ids.iter().map(|id| id.top_name()).collect();
            let stored = Ledger::load(self.sql, Some(&names)).await?;
            ids.retain(|id| !(stored.has(id) && self.inputs.selection.covers(id)));
        }
        Ok(ids)
    }

    /// Returns the names of those units that this migration may have changed without knowing it.
    /// The others are own objects that it has set aside, or that their users have changed.
    pub(super) async fn changed_by_steps(
        &mut self,
        catalog: &Catalog,
        names: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, Failure> {
        if names.is_empty() {
            return Ok(names);
        }
        let mut tops = BTreeMap::new();
        for (unit_id, unit) in catalog.units() {
            if unit.name.as_ref().is_some_and(|name| names.contains(name)) {
                tops.extend(unit.objects.children("").map(|(id, _)| (id, unit_id.oid)));
            }
        }
        let own = self.without_entries(tops.keys().copied().collect()).await?;
        let mut locked = BTreeSet::new();
        if !own.is_empty() {
            for row in self.sql.query_cached(LOCKED_OBJECTS, &[]).await? {
                locked.insert(row.try_get::<_, u32>("oid")?);
            }
        }

        let mut names = names;
        for id in own {
            let is_expected = self.own.removed.iter().any(|other| other.top_name() == id.name);
            if is_expected || !locked.contains(&tops[id]) {
                names.remove(&id.name);
            }
        }
        Ok(names)
    }

    /// Removes the builds that would have to drop a key on which an own object depends. They run
    /// outside the migration, where nothing can be set aside.
    pub(super) async fn retain_harmless(&mut self, builds: &mut Vec<Build>) -> Result<(), Failure> {
        for build in std::mem::take(builds) {
            let target = Target { id: build.id.clone(), reach: Reach::Replaced };
            let dependents = target.dependents(self.sql, &self.replica).await?.unwrap_or_default();
            match self.own_among(&dependents).await?.last() {
                Some((dependent, _)) => {
                    let reason = would_drop(&dependent.subject());
                    self.own.waiting.insert(build.id.to_string(), reason.clone());
                    self.failures.insert(build.id, reason);
                }
                None => builds.push(build),
            }
        }
        Ok(())
    }

    /// Creates the objects that have been set aside, and tries the suspended ones again. Returns
    /// the refreshes that materialized views need.
    pub(super) async fn restore_own(&mut self, has_changed: bool) -> Result<Vec<Build>, Abort> {
        let has_set_aside = !self.own.causes.is_empty();
        if !has_set_aside && !has_changed && !matches!(self.stage, Stage::CaughtUp) {
            return Ok(Vec::new());
        }
        if has_set_aside
            && let Err(failure) = attempt(self.sql, "SELECT untorn_notes_own.restore()").await?
        {
            let cause = format!("its own objects could not be restored: {}", failure.message);
            return Err(Abort::Refused(cause));
        }

        let mut saved = Saved::load(self.sql).await?;
        self.check_suspended(&saved)?;
        let has_saved = !saved.is_empty();
        if has_saved {
            let retry = format!("SELECT untorn_notes_own.retry({has_changed})");
            attempt(self.sql, &retry).await?.ok();
            saved = Saved::load(self.sql).await?;
        }
        self.own.is_involved = has_set_aside || has_saved;
        if self.own.is_involved {
            self.describer.end_focus();
        }
        Ok(saved.iter().filter_map(Saved::refill).collect())
    }

    /// Fails if an object has just been suspended for a change that can wait.
    fn check_suspended(&self, saved: &[Saved]) -> Result<(), Abort> {
        let is_new = |it: &&Saved| {
            it.state == State::Suspended
                && it.replaces.is_none()
                && !self.own.earlier.contains(&it.number)
                && self.own.causes.contains_key(&it.cause)
        };
        let mut postponed = Waiting::new();
        for object in saved.iter().filter(is_new).filter(|it| !self.own.causes[&it.cause]) {
            let reason = format!("{}, which would not fit: {}", object.subject(), object.error);
            postponed.entry(object.cause.clone()).or_insert_with(|| would_drop(&reason));
        }
        // A drop may have gone ahead because another change has set its obstacle aside.
        let suspended = BTreeSet::from_iter(saved.iter().filter(is_new).map(Saved::subject));
        for (obstacle, cause) in &self.own.obstacles {
            if suspended.contains(obstacle) && !self.own.waiting.contains_key(cause) {
                postponed.entry(cause.clone()).or_insert_with(|| would_drop(obstacle));
            }
        }
        postponed.retain(|cause, _| !self.own.postponed.contains_key(cause));
        if !postponed.is_empty() {
            return Err(Abort::Postponed(postponed));
        }
        for object in saved.iter().filter(is_new) {
            let Saved { cause, error, .. } = object;
            warn!(parent: None, change = cause, cause = error, "suspending {}", object.subject());
        }
        Ok(())
    }

    /// Returns a remedy's statements, with the followed keys that they may drop with CASCADE.
    pub(super) fn remedy(&self, statements: &str, names: &BTreeSet<String>) -> Attempt {
        let mut attempt = Attempt::from(statements.to_owned());
        if statements.contains("CASCADE") {
            for id in self.replica.ids() {
                let is_key = matches!(id.kind, Kind::Key | Kind::UniqueIndex);
                if is_key && names.contains(&id.name) && self.ledger.has(id) {
                    attempt = attempt.with(id, Reach::Replaced);
                }
            }
        }
        attempt
    }
}

fn set_aside_sql(objects: &[Dependent], cause: &str) -> String {
    let list = |field: fn(&(u32, u32, i32)) -> i64| {
        Vec::from_iter(objects.iter().map(|it| field(&it.address).to_string())).join(",")
    };
    format!(
        "SELECT untorn_notes_own.set_aside('{{{}}}', '{{{}}}', '{{{}}}', {})",
        list(|(catalog, ..)| (*catalog).into()),
        list(|(_, object, _)| (*object).into()),
        list(|(.., part)| (*part).into()),
        literal(cause)
    )
}
