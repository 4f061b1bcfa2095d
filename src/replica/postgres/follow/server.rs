//! The follower's state for one of the replica's servers. Even if the rows are sharded, every
//! server gets all objects of the sources' schemas.

use super::builds::Builds;
use super::gaps::FoundGaps;
use super::views::Views;
use crate::error::problem;
use crate::locks::LockWait;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use untorn_core::limits::ROLLING_MIGRATION_EXPECTED;
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::{Failure, Target};
use untorn_schema::roles::RoleState;
use untorn_schema::{Baseline, Build, Catalog, Comparison, Describer, Difference, Probe, Waiting};

/// One of the replica's servers, with its schema and its background work.
pub(crate) struct FollowedServer {
    /// Its place among the replica's servers.
    pub(super) index: usize,
    pub(super) target: Target,
    /// No other lock is taken while this one is held.
    pub(super) schema: Mutex<ServerSchema>,
    pub(super) builds: Builds,
    /// Tracks the locks that the background builds wait for.
    pub(super) build_locks: LockWait,
    pub(super) views: Views,
    /// What would keep an application from working here. `None` until the first check.
    pub(super) gaps: Mutex<Option<FoundGaps>>,
}

/// The last descriptions of a server, and the results of comparing it with the sources.
#[derive(Default)]
pub(super) struct ServerSchema {
    /// The newest description, which may include uncommitted changes.
    pub(super) describer: Option<Describer>,
    /// The last description from the server's watcher.
    pub(super) watched: Arc<Catalog>,
    /// The description with which the last migration ended. It is empty after one that failed.
    pub(super) migrated: Arc<Catalog>,
    /// The last state in which a migration found nothing to do. Later migrations compare only what
    /// has changed since.
    pub(super) baseline: Option<Arc<Baseline>>,
    pub(super) roles: Arc<RoleState>,
    /// Whether `roles` is the result of a comparison.
    pub(super) has_roles: bool,
    pub(super) warning: Option<String>,
    /// Names a source's setting that this server rejects.
    pub(super) settings_warning: Option<String>,
    /// Since when the warning has only said that the sources differ from each other.
    rolling_since: Option<Instant>,
    /// The differences from the sources, except harmless ones. `None` until the first comparison.
    pub(super) differences: Option<Arc<[Difference]>>,
    /// Whether the last migration was refused, so that all changes wait for an operator.
    pub(super) is_refused: bool,
    /// What is wrong with the columns whose values a source does not send, by table and column.
    pub(super) generated: BTreeMap<String, BTreeMap<String, String>>,
    /// Whether `generated` has changed since `Follower::take_generated_changed` was called.
    pub(super) has_generated_changed: bool,
    /// The tables whose columns have values from before a source added them, each with whether its
    /// copy has been requested.
    pub(super) with_own_values: BTreeMap<String, bool>,
    /// The refreshes that begin when the transaction of a migration has committed.
    pub(super) refills: Vec<Build>,
    /// The changes that wait for own objects.
    pub(super) waiting: Waiting,
    /// The violated constraints that the next migration tries again.
    pub(super) retried: BTreeSet<Probe>,
    /// Some of the keys that violate each unique constraint.
    pub(super) duplicates: BTreeMap<Probe, String>,
    /// The constraints that only a promotion creates.
    pub(super) left_to_promotion: Arc<[Difference]>,
}

impl FollowedServer {
    pub(super) fn new(index: usize, target: Target, cancel_after: Option<Duration>) -> Self {
        let roles = Arc::new(RoleState::new(target.user()));
        Self {
            index,
            schema: ServerSchema { roles, ..ServerSchema::default() }.into(),
            builds: Builds::default(),
            build_locks: LockWait::new(vec![target.clone()], cancel_after),
            views: Views::default(),
            gaps: None.into(),
            target,
        }
    }

    pub(super) fn problem(&self, failure: &Failure) -> Problem {
        problem(failure, &self.target.label(), self.target.user())
    }

    /// Keeps a newer description of the server, so that the next migration need not read those
    /// changes again.
    pub(crate) fn keep_describer(&self, describer: Describer) {
        self.schema.lock().describer = Some(describer);
    }

    /// Returns a describer that continues from the newest description of this server.
    pub(crate) fn describer(&self) -> Describer {
        self.schema.lock().describer.clone().unwrap_or_else(Describer::of_replica)
    }

    /// Returns one warning for the status: about the schema, the roles, a setting or a view.
    pub(super) fn warning(&self) -> Option<String> {
        let failed_view = self.views.failures().pop();
        let schema = self.schema.lock();
        let is_expected =
            schema.rolling_since.is_some_and(|since| since.elapsed() < ROLLING_MIGRATION_EXPECTED);
        let mut warning = if is_expected { None } else { schema.warning.clone() };
        if let Some(warning) = &mut warning {
            for (probe, keys) in schema.duplicates.iter().take(3) {
                *warning += &format!("; duplicates in {probe}: {keys}");
            }
        }
        let warning = warning.or_else(|| schema.roles.warning().map(str::to_owned));
        warning.or_else(|| schema.settings_warning.clone()).or(failed_view)
    }

    /// Returns the problem if a migration waits for an operator.
    pub(super) fn migration_problem(&self) -> Option<Problem> {
        let schema = self.schema.lock();
        let server = self.target.label();
        if schema.is_refused
            && let Some(warning) = &schema.warning
        {
            return Some(server.problem(Kind::MigrationWaits, warning));
        }
        let Some((object, reason)) = schema.waiting.first_key_value() else {
            let view = schema.differences.as_ref()?.iter().find(|found| found.awaits_sources)?;
            let problem = server.problem(Kind::MigrationWaits, view.to_string());
            return Some(problem.with_remedy("`untorn verify --schema` lists all such views"));
        };
        let mut message = format!("the migration of {object} waits, because {reason}");
        if schema.waiting.len() > 1 {
            message += &format!(" (changes that wait: {})", schema.waiting.len());
        }
        let remedy = "change or drop that object; `untorn verify --schema` lists all that wait";
        Some(server.problem(Kind::MigrationWaits, message).with_remedy(remedy))
    }

    /// Returns the probes of the constraints that the rows violate.
    pub(super) fn probes(&self) -> Vec<Probe> {
        let differences = self.schema.lock().differences.clone().unwrap_or_default();
        differences.iter().filter_map(|found| found.probe.clone()).collect()
    }

    /// Whether the last migration was refused, or has left differences.
    pub(super) fn has_differences(&self) -> bool {
        let schema = self.schema.lock();
        schema.warning.is_some() || schema.differences.as_ref().is_some_and(|all| !all.is_empty())
    }

    /// Whether the sources' schemas differed from each other at the last comparison.
    pub(super) fn do_sources_differ(&self) -> bool {
        let differences = self.schema.lock().differences.clone();
        differences.is_none_or(|all| all.iter().any(|found| found.is_among_sources))
    }

    /// Stores the result of a comparison with the sources. `refusal` is the cause if the migration
    /// was refused.
    pub(super) fn summarize(&self, comparison: Comparison, refusal: Option<String>) {
        let Comparison { differences: mut found, other_names, with_own_values, .. } = comparison;
        let left_to_promotion =
            found.iter().filter(|it| it.is_left_to_promotion).cloned().collect();
        found.retain(|difference| !difference.harmless);
        let mut generated = BTreeMap::<_, BTreeMap<_, _>>::new();
        for difference in &found {
            if let Some((table, column)) = difference.incomplete.clone() {
                generated.entry(table).or_default().insert(column, difference.to_string());
            }
        }

        let mut schema = self.schema.lock();
        schema.has_generated_changed |= schema.generated != generated;
        schema.generated = generated;
        schema.left_to_promotion = left_to_promotion;
        schema.with_own_values.retain(|table, _| with_own_values.contains(table));
        for table in with_own_values {
            let is_requested = *schema.with_own_values.entry(table).or_default();
            schema.has_generated_changed |= !is_requested;
        }
        // The status shows a backfill by itself.
        let unexplained = Vec::from_iter(found.iter().filter(|found| !found.awaits_backfill));
        let count = unexplained.len() + other_names.len();
        let first = unexplained.first().map(ToString::to_string).or(other_names.into_iter().next());
        let summary = first.map(|first| {
            format!("schema differences: {count}, such as {first}; see `untorn verify --schema`")
        });
        let is_rolling = count > 0
            && refusal.is_none()
            && unexplained.iter().all(|found| found.is_among_sources);
        schema.rolling_since =
            is_rolling.then(|| schema.rolling_since.unwrap_or_else(Instant::now));
        schema.differences = Some(found.into());
        self.builds.compared.notify_one();
        schema.is_refused = refusal.is_some();
        schema.warning =
            refusal.map(|cause| format!("the schema is not followed: {cause}")).or(summary);
    }
}
