//! Determines whether an application would work on the replica after a promotion. Only the last
//! known state of the sources is used, because a source may be gone.
//!
//! A *gap* is a reason why the application would not work, such as a missing role or a difference
//! in the schema. `update_gaps` maintains a list for the status, and `find_gaps` makes a fresh list
//! for a promotion.

use super::readiness::Readiness;
use super::roles::RoleReadings;
use super::{FollowedServer, Follower};
use crate::comparisons::backfills::backfilled_columns;
use crate::promotion::acknowledged::gap_id;
use crate::promotion::jobs;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::promotion::{Gap, Report};
use untorn_core::problem::{Problem, Severity};
use untorn_pg_client::{Failure, Sql};
use untorn_schema::distribution::omissions;
use untorn_schema::failover::{self, Step};
use untorn_schema::roles::lock_out::LockOut;
use untorn_schema::roles::{Obstacle, Roles, application_logins, left_behind, obstacles};
use untorn_schema::{Catalog, Difference, Selection, SourceCatalogs, compare_changed};
use untorn_store::staging::Staging;

/// A server's last result, and what it was computed from.
pub(super) struct FoundGaps {
    gaps: Vec<Problem>,
    inputs: Inputs,
}

/// What a server's gaps depend on. They are collected again when any of this changes.
#[derive(PartialEq)]
struct Inputs {
    /// The version of the sources' schemas.
    version: u64,
    replica: Arc<Catalog>,
    roles: RoleReadings,
    differences: Arc<[Difference]>,
    failed_views: Vec<String>,
    readiness: Readiness,
}

fn gap(description: String, remedy: &str, sql: Option<String>) -> Problem {
    Problem::from(description).with_remedy(remedy).with_sql(sql.unwrap_or_default())
}

/// No application uses the replica's own objects.
fn is_gap(difference: &Difference) -> bool {
    !difference.is_own && (!difference.harmless || difference.is_left_to_promotion)
}

fn gap_for_difference(difference: &Difference) -> Problem {
    if difference.is_left_to_promotion {
        let remedy = "the promotion creates it, unless two sources have the same value";
        return gap(difference.to_string(), remedy, None).with_severity(Severity::Warning);
    }
    let remedy = match difference.sql {
        _ if difference.probe.is_some() => {
            "correct those rows at their sources; untorn then creates it by itself"
        }
        _ if difference.awaits_backfill => "before a promotion, wait for the backfill",
        Some(_) => "unless a migration is under way, run this at the replica",
        None => "wait until a migration has ended on all servers, or see `untorn verify --schema`",
    };
    gap(difference.to_string(), remedy, difference.sql.clone())
}

fn gap_for_obstacle(Obstacle { description, remedy, sql }: Obstacle) -> Problem {
    gap(description, remedy, sql)
}

/// Returns `None` for a step that can be left out without consequence for the application.
fn gap_for_step(step: Step) -> Option<Problem> {
    let remedy = "promote with --administrator, or run this afterward";
    Some(gap(step.consequence?, remedy, Some(step.sql)).with_severity(Severity::Warning))
}

/// Lists what the configuration changes about the sources' objects on purpose.
fn translation_gaps(selection: &Selection) -> Vec<Problem> {
    // All sources have the same settings.
    let Some(translation) = selection.translations.values().next() else { return Vec::new() };
    let mut gaps = Vec::new();
    for pattern in translation.excluded.iter().flat_map(|excluded| &excluded.policy().excluded) {
        let description = format!("the replica lacks the excluded column {pattern}");
        let remedy = "remove it from source.exclude_columns, and restart; `untorn verify \
                      --schema` lists the objects that need it";
        gaps.push(gap(description, remedy, None));
    }
    let all = selection.translations.values().flat_map(|translation| &translation.excluded);
    for column in BTreeSet::from_iter(all.flat_map(|excluded| excluded.withheld())) {
        let description = format!("the replica lacks the withheld column {}", column.to_pattern());
        gaps.push(gap(description, "add it to source.admit_columns, and restart", None));
    }
    for (from, to) in &translation.mapping.extension_schemas {
        let description =
            format!("the replica has the extensions of the schema {from:?} in {to:?} instead");
        gaps.push(gap(description, "check that the application does not name that schema", None));
    }
    gaps
}

fn as_list(catalogs: &SourceCatalogs) -> Vec<&Catalog> {
    catalogs.values().map(|catalog| &**catalog).collect()
}

impl FollowedServer {
    /// Returns the differences of the last comparison that may be gaps.
    fn gap_differences(&self) -> Option<Arc<[Difference]>> {
        let schema = self.schema.lock();
        let all = schema.differences.as_ref()?.iter().chain(&*schema.left_to_promotion);
        Some(all.filter(|found| is_gap(found)).cloned().collect())
    }

    pub(super) async fn session(&self) -> Result<Sql, Failure> {
        self.target.borrow_sql(&[("lock_timeout", "5s")]).await
    }
}

impl Follower {
    /// Returns the newest known schema of every source, or fails if one is unknown.
    fn last_catalogs(&self) -> Result<SourceCatalogs, Failure> {
        let catalogs = self.machine().latest();
        match self.source_targets.iter().find(|source| !catalogs.contains_key(source.name())) {
            Some(source) => {
                Err(Failure::connection(format!("the schema of {} is unknown", source.name())))
            }
            None => Ok(catalogs),
        }
    }

    /// Lists a server's gaps in roles, jobs, schema and views, and the steps that a promotion must
    /// take.
    async fn collect_gaps(
        &self,
        server: &FollowedServer,
        staging: &dyn Staging,
        inputs: &Inputs,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Problem>, Failure> {
        let writer = server.target.user();
        let sources = self.last_roles(staging).await?;
        let roles = inputs.roles.replica[server.index]
            .as_ref()
            .ok_or_else(|| Failure::connection("its roles are unknown"))?;
        let mut found = obstacles(&sources, roles, &LockOut::default(), writer);
        if !found.is_empty() {
            // A lock-out may explain the obstacles.
            let mut sql = server.session().await?;
            let lock_out = LockOut::read(&mut sql).await?;
            server.target.give_back(sql);
            found = obstacles(&sources, roles, &lock_out, writer);
        }

        if inputs.replica.has_extension(jobs::EXTENSION) {
            let mut sql = server.session().await?;
            found.extend(jobs::obstacles(&mut sql).await?);
            server.target.give_back(sql);
        }

        let mut gaps: Vec<Problem> = found.into_iter().map(gap_for_obstacle).collect();
        gaps.extend(
            inputs.differences.iter().filter(|found| is_gap(found)).map(gap_for_difference),
        );
        let remedy = "fix the cause; untorn tries again every minute";
        gaps.extend(inputs.failed_views.iter().map(|failure| gap(failure.clone(), remedy, None)));

        let steps =
            failover::essential_steps(&as_list(&self.last_catalogs()?), &inputs.replica, writer);
        gaps.extend(steps.into_iter().filter_map(gap_for_step));
        let attribute = |gap: Problem| {
            let message = self.attribute(server, gap.message.clone());
            gap.with_message(message)
        };
        let mut gaps: Vec<Problem> = gaps.into_iter().map(attribute).collect();
        if server.index == 0 {
            gaps.extend(self.common_gaps(&sources, roles, &inputs.readiness, warnings)?);
        }
        gaps.retain(|gap| !inputs.readiness.acknowledged.contains(&gap_id(&gap.description())));
        Ok(gaps)
    }

    /// Lists the gaps that all servers have. `roles` are the first server's.
    fn common_gaps(
        &self,
        sources: &[Arc<Roles>],
        roles: &Roles,
        readiness: &Readiness,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Problem>, Failure> {
        let selection = self.selection();
        let remedy = "add the distribution column to it at the sources, or change the placement";
        let omitted = omissions(&self.last_catalogs()?, &selection);
        let mut gaps = Vec::from_iter(omitted.iter().map(|one| gap(one.to_string(), remedy, None)));
        gaps.extend(translation_gaps(&selection));
        let unreplicated = left_behind(sources, roles, &self.own_consumers);
        gaps.extend(unreplicated.into_iter().map(gap_for_obstacle));

        let logins = application_logins(sources, roles, self.first().target.user());
        gaps.extend(readiness.worker_gaps(&logins));
        let doubts = readiness.doubts(&logins);
        if readiness.is_strict() {
            gaps.extend(doubts);
        } else {
            warnings.extend(doubts.iter().map(Problem::description));
        }
        Ok(gaps)
    }

    /// Returns the last gaps of all servers, or `None` until each has been examined. Having found
    /// no gaps says nothing once a later comparison has found new differences.
    pub(crate) fn known_gaps(&self) -> Option<Arc<[Problem]>> {
        let mut gaps = Vec::new();
        let mut has_new_differences = false;
        for server in &self.servers {
            let differences = server.gap_differences()?;
            let last = server.gaps.lock();
            let found = last.as_ref()?;
            gaps.extend_from_slice(&found.gaps);
            has_new_differences |=
                !differences.is_empty() && differences != found.inputs.differences;
        }
        if gaps.is_empty() && has_new_differences {
            return None;
        }
        Some(gaps.into())
    }

    /// Updates a server's gaps from the comparison that its last migration ended with.
    pub(crate) async fn update_gaps(
        &self,
        server: &FollowedServer,
        staging: &dyn Staging,
    ) -> Result<(), Failure> {
        let replica = Arc::clone(server.describer().catalog());
        let failed_views = server.views.failures();
        let readiness = self.readiness.lock().clone();
        let inputs = {
            let state = self.state.lock();
            let Some(differences) = server.gap_differences() else { return Ok(()) };
            Inputs {
                version: state.machine.version(),
                replica,
                roles: state.role_readings.clone(),
                differences,
                failed_views,
                readiness,
            }
        };
        let is_current = server.gaps.lock().as_ref().is_some_and(|last| last.inputs == inputs);

        // Jobs are rows, and so change without a trace in the catalog.
        if !is_current || inputs.replica.has_extension(jobs::EXTENSION) {
            let gaps = self.collect_gaps(server, staging, &inputs, &mut Vec::new()).await?;
            *server.gaps.lock() = Some(FoundGaps { gaps, inputs });
        }
        Ok(())
    }

    /// Compares a server's current schema and roles with the sources', and adds the gaps to
    /// `report`.
    pub(crate) async fn find_gaps(
        &self,
        server: &FollowedServer,
        staging: &dyn Staging,
        report: &mut Report,
    ) {
        let compare = async {
            if server.index == 0 {
                self.update_readiness(true).await?;
            }
            let mut sql = server.session().await?;
            let catalogs = self.last_catalogs()?;
            let (mut sources, baseline) = self.inputs(server, &catalogs);
            sources.backfills = backfilled_columns(&sql).await?;
            let mut describer = server.describer();
            let inputs = (&sources, baseline.as_deref());
            let comparison =
                compare_changed(&mut sql, &mut describer, inputs, Some(server.target.user()))
                    .await?;
            report
                .warnings
                .extend(failover::extension_warnings(&as_list(&catalogs), describer.catalog()));
            let roles = Arc::new(Roles::read(&mut sql).await?);

            // These inputs are not cached, so only what `collect_gaps` reads has to be accurate.
            let inputs = Inputs {
                version: 0,
                replica: Arc::clone(describer.catalog()),
                roles: RoleReadings {
                    sources: Vec::new(),
                    replica: vec![Some(roles); self.servers.len()],
                },
                differences: comparison.differences.into(),
                failed_views: server.views.failures(),
                readiness: self.readiness.lock().clone(),
            };
            self.collect_gaps(server, staging, &inputs, &mut report.warnings).await
        };

        // A failed comparison is itself a gap, so that the replica does not appear ready.
        let gaps = Box::pin(compare).await.unwrap_or_else(|failure| {
            let description =
                format!("the replica could not be compared with its sources: {}", failure.message);
            vec![gap(self.attribute(server, description), "see `untorn status`", None)]
        });
        report.gaps.extend(gaps.into_iter().map(Gap::from));
    }

    /// Returns what remains to be done for the promoted replica.
    pub(crate) async fn promotion_steps(
        &self,
        server: &FollowedServer,
        sql: &mut Sql,
    ) -> Result<Vec<Step>, Failure> {
        let catalogs = self.last_catalogs()?;
        sql.text("BEGIN").await?;
        let replica = server.describer().describe(sql).await?;
        sql.text("COMMIT").await?;
        Ok(failover::promotion_steps(&as_list(&catalogs), &replica, server.target.user()))
    }
}
