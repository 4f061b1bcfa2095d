//! Runs the statements that bring the replica to its goal.

use crate::goal::{Goal, Published, Situation, Stage};
use crate::ledger::Ledger;
use crate::merge::{Merged, SourceSchemas, merge};
use crate::object::{Id, Kind, Schema};
use crate::renames::RENAMED_KINDS;
use crate::steps::{Build, Phase, Planner, Step, rename_sql, set_aside_sql};
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::error::SqlState;
use tracing::debug;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, quote};

/// A pass resolves at least one level of dependencies. What remains is left to the next migration.
const PASSES_MAX: usize = 12;

/// The policy that denies all rows while a restrictive policy cannot be created.
const DENY_ALL: &str = "\"untorn_deny_all\"";

/// The tables on which building an index would delay rows noticeably.
const LARGE_TABLES: &str = "
    SELECT nspname::text, relname::text FROM pg_catalog.pg_class c
    JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE CASE WHEN relkind = 'r' AND relpersistence <> 't' AND c.oid >= 16384
        THEN pg_catalog.pg_relation_size(c.oid) > 4 << 20 END";

#[derive(Default)]
pub struct Outcome {
    pub has_changed: bool,
    /// What remains to be done by [`build`], after the commit.
    pub builds: Vec<Build>,
    /// Why nothing was changed, and how to fix that.
    pub refusal: Option<String>,
}

/// Changes the replica's schema as far as the stage allows, in the open transaction. An object that
/// cannot be changed is recorded for [`crate::differences()`], and is no error.
pub async fn migrate(
    sql: &mut Sql,
    sources: &SourceSchemas,
    published: &Published,
    stage: &Stage,
) -> Result<Outcome, Failure> {
    let scans = sql.text("SHOW enable_seqscan").await?.unwrap_or_default();
    sql.text(
        "SAVEPOINT migration; SET LOCAL check_function_bodies = off; SET LOCAL enable_seqscan = on",
    )
    .await?;
    let stored = Ledger::load(sql).await?;
    let mut ledger = stored.clone();
    let replica = ledger.describe(sql, &[]).await?;
    let sources = &ledger.without_conflicts(sources, &replica, published);
    let (merged, before) = (merge(sources, &replica), replica.clone());
    let had =
        stored.0.iter().filter(|(id, entry)| id.kind == Kind::Column && entry.failure.is_none());
    let lost = had
        .map(|(id, _)| id)
        .filter(|id| !replica.has(id) && merged.wanted.has(id))
        .cloned()
        .collect();
    let mut migration = Migration {
        sql,
        lost,
        sources,
        published,
        merged,
        replica,
        ledger,
        failures: BTreeMap::new(),
        attempted: BTreeSet::new(),
    };
    match migration.run(stage).await {
        Err(Abort::Server(failure)) => Err(failure),
        Err(Abort::Refused(cause)) => {
            sql.text("ROLLBACK TO migration; RELEASE migration").await?;
            Ok(Outcome { refusal: Some(cause), ..Outcome::default() })
        }
        Ok(builds) => {
            let Migration { replica, mut ledger, lost, .. } = migration;
            let built: BTreeSet<_> = builds.iter().map(|build| &build.id).collect();
            ledger.0.retain(|id, entry| {
                replica.has(id)
                    || entry.failure.is_some()
                    || built.contains(id)
                    || lost.contains(id)
            });
            if ledger != stored {
                ledger.save(sql).await?;
            }
            sql.text(&format!("RELEASE migration; SET LOCAL enable_seqscan = {scans}")).await?;
            let is_same = replica.0.len() == before.0.len()
                && before.0.iter().all(|(id, object)| replica.has_like(id, object));
            Ok(Outcome { has_changed: !is_same, builds, refusal: None })
        }
    }
}

/// Records which of the replica's objects came from the sources, in the open transaction.
pub async fn adopt(sql: &mut Sql, sources: &SourceSchemas) -> Result<(), Failure> {
    let mut ledger = Ledger::default();
    let replica = ledger.describe(sql, &[]).await?;
    ledger.adopt(sources, &replica, true);
    ledger.0.retain(|id, _| replica.has(id));
    ledger.save(sql).await
}

/// Runs a statement that readers or rows would queue behind while it waits for its lock.
pub trait GiveWay {
    /// Repeats it until it gets the lock without waiting long.
    fn run(
        &self,
        sql: &mut Sql,
        statement: &str,
    ) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Creates indexes and constraints while rows are written. The session must be in no transaction.
pub async fn build(sql: &mut Sql, builds: &[Build], waiter: &impl GiveWay) -> Result<(), Failure> {
    let mut failures = BTreeMap::new();
    for Build { id, statements, cleanup, .. } in builds {
        for statement in statements {
            let Err(failure) = run_build_step(sql, statement, waiter).await else { continue };
            if is_transient(&failure) {
                return Err(failure);
            }
            // The name may belong to one of the replica's own objects.
            if !matches!(
                SqlState::from_code(&failure.code),
                SqlState::DUPLICATE_TABLE | SqlState::DUPLICATE_OBJECT
            ) {
                // This fails if nothing was left.
                run_build_step(sql, cleanup, waiter).await.ok();
            }
            failures.insert(id, failure.message);
            break;
        }
    }
    sql.text("SET lock_timeout = 0; BEGIN; SELECT FROM untorn.progress FOR UPDATE").await?;
    let mut ledger = Ledger::load(sql).await?;
    for Build { id, .. } in builds {
        ledger.0.entry(id.clone()).or_default().failure = failures.get(id).cloned();
    }
    let built = builds.iter().filter(|build| !failures.contains_key(&build.id));
    let built: Vec<_> = built.map(|build| (&build.id, &build.object)).collect();
    ledger.describe(sql, &built).await?;
    ledger.save(sql).await?;
    sql.text("COMMIT").await.map(drop)
}

async fn run_build_step(
    sql: &mut Sql,
    statement: &str,
    waiter: &impl GiveWay,
) -> Result<(), Failure> {
    // A concurrent build or drop waits for other transactions without blocking any.
    if statement.starts_with("CREATE") || statement.starts_with("DROP INDEX CONCURRENTLY") {
        sql.text("SET lock_timeout = 0").await?;
        return sql.text(statement).await.map(drop);
    }
    waiter.run(sql, statement).await
}

/// Whether an error says nothing about the statement.
fn is_transient(failure: &Failure) -> bool {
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
    sources: &'a SourceSchemas,
    published: &'a Published,
    merged: Merged,
    replica: Schema,
    ledger: Ledger,
    lost: BTreeSet<Id>,
    /// The errors of the last pass.
    failures: BTreeMap<Id, String>,
    /// The objects of all steps.
    attempted: BTreeSet<Id>,
}

impl Migration<'_> {
    fn situation(&self) -> Situation<'_> {
        let Self { sources, merged, replica, ledger, published, lost, .. } = self;
        Situation { sources, merged, replica, ledger, published, lost }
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
        let displaced = self.situation().displaced(stage).map(set_aside_sql).collect();
        self.rename(displaced).await?;
        self.rename(self.renames(Kind::Table, stage)).await?;
        self.rename(self.renames(Kind::Column, stage)).await?;
        for kind in RENAMED_KINDS {
            self.rename(self.situation().object_renames(kind, stage)).await?;
        }
        let initial = self.replica.clone();
        let builds = if let Stage::Remedy(statements) = stage {
            self.attempt(statements).await?.ok();
            self.replica = self.ledger.describe(self.sql, &[]).await?;
            Vec::new()
        } else {
            self.reach(&self.situation().goal(stage)).await?
        };
        if let Stage::CaughtUp = stage {
            self.ledger.adopt(self.sources, &self.replica, true);
            self.ledger
                .0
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
        let mut dropped =
            initial.0.keys().filter(|id| !self.replica.has(id) && !self.ledger.0.contains_key(id));
        match dropped.find(|id| {
            is_protected(id)
                && !matches!(id.kind, Kind::Role | Kind::Sequence)
                && self.replica.has_parent_of(id)
        }) {
            Some(id) => Err(would_drop(id)),
            None => Ok(self.deny_unprotected(stage).await.map(|()| builds)?),
        }
    }

    /// Keeps a failed step from showing readers more than the sources do. A view or function that
    /// lacks its owner would run with the privileges of untorn's role.
    async fn deny_unprotected(&mut self, stage: &Stage) -> Result<(), Failure> {
        let attempted =
            self.attempted.iter().filter_map(|id| self.merged.wanted.0.get_key_value(id));
        let (mut statements, mut denied) = (Vec::new(), BTreeSet::new());
        for (Id { parent, kind, .. }, object) in
            attempted.filter(|(id, object)| !self.replica.has_like(id, object))
        {
            let runs_code = [Kind::View, Kind::Function]
                .into_iter()
                .any(|kind| self.replica.has(&Id::new("", kind, parent)));
            if *kind == Kind::Owner && runs_code {
                statements.extend(
                    self.replica
                        .of_kind(parent, Kind::Privileges)
                        .map(|(_, granted)| granted.removal.clone()),
                );
            } else if *kind == Kind::Policy && object.has_part("restrictive") {
                denied.insert(Id::new(parent, Kind::Policy, DENY_ALL));
            }
        }
        for Id { parent, .. } in denied.iter().filter(|id| !self.replica.has(id)) {
            statements
                .push(format!("CREATE POLICY {DENY_ALL} ON {parent} AS RESTRICTIVE USING (false)"));
        }
        if let Stage::CaughtUp = stage {
            let ended = self.replica.0.iter().filter(|(id, _)| {
                id.kind == Kind::Policy && id.name == DENY_ALL && !denied.contains(id)
            });
            statements.extend(ended.map(|(_, policy)| policy.removal.clone()));
        }
        for statement in &statements {
            // It fails only on an object that untorn may not change at all.
            self.attempt(statement).await?.ok();
        }
        if !statements.is_empty() {
            self.replica = self.ledger.describe(self.sql, &[]).await?;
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

    async fn rename(&mut self, statements: Vec<String>) -> Result<(), Failure> {
        for statement in &statements {
            // Otherwise one is created and the other dropped.
            self.attempt(statement).await?.ok();
        }
        if !statements.is_empty() {
            let renamed = self.ledger.describe(self.sql, &[]).await?;
            self.ledger.note_renames(&self.replica, &renamed);
            self.replica = renamed;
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
        let rows = self.sql.query(LARGE_TABLES, &[]).await?;
        let large_tables = &rows
            .iter()
            .map(|row| format!("{}.{}", quote(row.get(0)), quote(row.get(1))))
            .collect();
        let initial = &self.replica.clone();
        for _ in 0..PASSES_MAX {
            self.failures.clear();
            let mut has_advanced = false;
            for phase in [Phase::Rename, Phase::Drop, Phase::Create, Phase::CleanUp] {
                let steps =
                    Planner { goal, replica: &self.replica, initial, large_tables }.steps(phase);
                has_advanced |= self.run_steps(steps, goal).await?;
            }
            if !has_advanced {
                break;
            }
        }
        Ok(Planner { goal, replica: &self.replica, initial, large_tables }.builds())
    }

    /// Returns whether the replica has changed.
    async fn run_steps(&mut self, steps: Vec<Step>, goal: &Goal) -> Result<bool, Abort> {
        let mut done = Vec::new();
        for Step { id, attempts } in steps {
            self.attempted.insert(id.clone());
            let mut result = Err("its rows would be lost".to_owned());
            for statements in attempts {
                result = self.attempt(&statements).await?;
                if result.is_ok() {
                    break;
                }
            }
            match result {
                Ok(()) => done.push(id),
                Err(cause) => _ = self.failures.insert(id, cause),
            }
        }
        if done.is_empty() {
            return Ok(false);
        }
        let created: Vec<_> =
            done.iter().filter_map(|id| goal.schema.0.get_key_value(id)).collect();
        let now = self.ledger.describe(self.sql, &created).await?;
        // The next pass would create these again, but without their values.
        let has_values = |id: &Id| {
            let table = id.top_name();
            let is_own_view = id.kind == Kind::MaterializedView && !self.ledger.0.contains_key(id);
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

    /// Runs all of the statements or none. The inner error is the server's reason for refusing.
    async fn attempt(&mut self, statements: &str) -> Result<Result<(), String>, Failure> {
        // A syntax error would prevent a savepoint in the same message.
        self.sql.text(&briefly("SAVEPOINT step")).await?;
        let result = match self.sql.text(&format!("{statements}\n; RELEASE step")).await {
            Ok(_) => Ok(()),
            Err(failure) if is_transient(&failure) => return Err(failure),
            Err(failure) => {
                self.sql.text("ROLLBACK TO step; RELEASE step").await?;
                Err(failure.message)
            }
        };
        debug!(statements, error = result.as_ref().err(), "ran DDL at the replica");
        Ok(result)
    }
}
