//! The first part of a switchover: checks and plans as much as possible while the application is
//! still writing, to keep the later pause short.
//!
//! A *risk* of losing transactions always stops the switchover. A *gap* is something that the
//! application may miss on the new primary, and `--accept-gaps` overrides it.

use super::options::{Clients, SwitchoverOptions};
use super::reversal::Reversal;
use crate::gaps::acknowledge;
use crate::promotion_text::write_gaps;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use untorn_api::promotion::{Gap, PromoteAction};
use untorn_api::source::wal::Wal;
use untorn_core::problem::Kind;
use untorn_pg_client::literal;
use untorn_replica::side::Side;
use untorn_replica::way_back;
use untorn_schema::failover::{self, Step};
use untorn_schema::{Catalog, SourceCatalogs};
use untorn_service::components::{replica_servers, source_targets};
use untorn_setup::SetupError;
use untorn_setup::catalog::read_catalog;
use untorn_setup::names::first_names;
use untorn_source::postgres::StartingPoint;
use untorn_source::postgres::is_migration_history;

/// What a reversal has to do at the new primary.
pub(super) struct Plan {
    /// The old primary's schemas. The rest is valid for as long as they do not change.
    pub(super) old_catalogs: Vec<Arc<Catalog>>,
    pub(super) new_catalogs: SourceCatalogs,
    /// The steps that complete the promotion, for each server of the new primary.
    pub(super) steps: Vec<Vec<Step>>,
    /// The replica identities that each of those servers needs before it publishes its tables.
    pub(super) identities: Vec<Vec<Step>>,
}

/// What happens to the old primary's rows when it becomes the replica.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OldRows {
    Kept,
    Replaced,
}

pub(super) fn borrowed<'a>(
    catalogs: impl IntoIterator<Item = &'a Arc<Catalog>>,
) -> Vec<&'a Catalog> {
    catalogs.into_iter().map(|catalog| &**catalog).collect()
}

impl Reversal<'_> {
    pub(super) async fn describe_old(&mut self) -> Result<Vec<Arc<Catalog>>, SetupError> {
        Ok(try_join_all(self.old.iter_mut().map(Side::describe)).await?)
    }

    pub(super) async fn read_new_catalogs(&mut self) -> Result<SourceCatalogs, SetupError> {
        let catalogs = try_join_all(self.watches.iter_mut().map(read_catalog)).await?;
        Ok(self.watches.iter().map(|watch| watch.target.name().to_owned()).zip(catalogs).collect())
    }

    pub(super) async fn has_old_catalog_changed(&mut self) -> Result<bool, SetupError> {
        Ok(try_join_all(self.old.iter_mut().map(Side::has_catalog_changed)).await?.contains(&true))
    }

    pub(super) async fn identity_steps(&mut self) -> Result<Vec<Vec<Step>>, SetupError> {
        let servers = self.new.iter_mut().zip(&self.after.source.tablets);
        Ok(try_join_all(servers.map(|(side, server)| side.identity_steps(&server.publication)))
            .await?)
    }

    /// Computes the plan. The replica must have applied the migrations that `old_catalogs` show.
    pub(super) async fn plan(
        &mut self,
        old_catalogs: Vec<Arc<Catalog>>,
    ) -> Result<Plan, SetupError> {
        let new_catalogs = self.read_new_catalogs().await?;
        let mut steps = Vec::new();
        for side in &mut self.new {
            let catalog = side.describe().await?;
            steps.push(failover::promotion_steps(
                &borrowed(&old_catalogs),
                &catalog,
                side.target.user(),
            ));
        }
        Ok(Plan { old_catalogs, new_catalogs, steps, identities: self.identity_steps().await? })
    }

    /// Checks that a switchover can succeed, and returns its plan. Changes nothing, except that
    /// outdated materialized views are refreshed.
    pub(super) async fn preflight(
        &mut self,
        options: &SwitchoverOptions,
        out: &mut dyn Write,
    ) -> Result<Plan, SetupError> {
        self.check_way_back(out).await?;
        if options.clients == Clients::Redirect {
            for side in &mut self.old {
                side.text("BEGIN").await?;
                let rehearsed = side.make_read_only().await;
                side.text("ROLLBACK").await?;
                rehearsed?;
            }
        }
        // This call sets the baseline with which the handover compares the catalog.
        self.has_old_catalog_changed().await?;
        let old_catalogs = self.describe_old().await?;

        let report = self.ask_daemon(PromoteAction::Check).await?;
        for warning in &report.warnings {
            writeln!(out, "warning: {warning}")?;
        }
        if !report.risks.is_empty() {
            return Err(SetupError::other(format!(
                "{}\nnothing was changed; see `untorn status`, and try again",
                report.risks.join("\n")
            )));
        }

        // The demotion runs after the point of no return, so its privileges are checked now.
        let plan = self.plan(old_catalogs).await?;
        for (side, catalog) in self.old.iter().zip(&plan.old_catalogs) {
            let steps = failover::demotion_steps(
                catalog,
                &borrowed(plan.new_catalogs.values()),
                side.target.user(),
            );
            self.administrators.check(side, &steps).await?;
        }

        let mut gaps = report.gaps;
        if self.new.iter().all(|side| self.administrators.has(side)) {
            // The administrators will take the steps that close these gaps.
            gaps.retain(|gap| !gap.has_step);
        }
        gaps.extend(self.gaps_of_shards(&plan));
        // A gap may be a migration that is still under way.
        self.is_catalog_unchanged = gaps.is_empty();
        gaps.extend(self.unreplicated_data().await?);
        if options.clients.are_terminated() {
            gaps.extend(self.privileged_clients().await?);
        }

        if !gaps.is_empty() || !options.acknowledge.is_empty() {
            acknowledge(&self.new[0].target, &options.acknowledge, &mut gaps).await?;
        }
        if !options.acknowledge.is_empty() {
            // A check makes the daemon read the list again.
            self.ask_daemon(PromoteAction::Check).await?;
        }

        self.warn_of_own_objects(&plan, out)?;
        write_gaps(&gaps, out)?;
        if !gaps.is_empty() && !options.accept_gaps {
            return Err(SetupError::other(
                "nothing was changed, because the application may not work there; close the gaps \
                 above, or add --accept-gaps",
            ));
        }
        Ok(plan)
    }

    /// Finds the clients that would connect again after their sessions have been ended.
    async fn privileged_clients(&mut self) -> Result<Vec<Gap>, SetupError> {
        let mut gaps = Vec::new();
        for (side, source) in self.old.iter_mut().zip(&self.before.sources) {
            for role in source.other_clients().await.map_err(SetupError::other)? {
                let is_privileged = format!(
                    "SELECT true WHERE pg_has_role({}, session_user, 'USAGE')",
                    literal(&role)
                );
                if side.text(&is_privileged).await?.is_none() {
                    continue;
                }
                gaps.push(Gap {
                    description: format!(
                        "{role} is connected to {}, and an administrator cannot be locked out",
                        side.target.name()
                    ),
                    remedy: "if that client writes, stop it yourself".to_owned(),
                    ..Gap::default()
                });
            }
        }
        Ok(gaps)
    }

    /// Returns a gap for each server of the old primary that has data outside the replicated
    /// tables.
    async fn unreplicated_data(&mut self) -> Result<Vec<Gap>, SetupError> {
        let tables = self.before.table_names().await?;
        let mut gaps = Vec::new();
        for side in &mut self.old {
            let names = side.data_outside(&tables).await?;
            if names.is_empty() {
                continue;
            }
            gaps.push(Gap {
                description: format!(
                    "this data is not replicated, and stays at {}: {}",
                    side.target.name(),
                    first_names(&names, 5)
                ),
                remedy: "replicate it, or copy it yourself".to_owned(),
                ..Gap::default()
            });
        }
        Ok(gaps)
    }

    /// Warns about objects that only the new primary has.
    fn warn_of_own_objects(&self, plan: &Plan, out: &mut dyn Write) -> std::io::Result<()> {
        let old = self.old_name();
        let new = self.new_name();
        let others = borrowed(&plan.old_catalogs);
        let own: Vec<String> = plan
            .new_catalogs
            .values()
            .flat_map(|catalog| failover::missing_at_shards(catalog, &others))
            .collect();
        if own.is_empty() {
            return Ok(());
        }
        writeln!(
            out,
            "warning: what only {new} has will be replicated to {old} too: {}",
            first_names(&own, 5)
        )
    }

    /// Finds the objects that the new primary's shards lack. Without a distribution column,
    /// migrations do not follow to several servers, so the daemon does not compare their schemas.
    fn gaps_of_shards(&self, plan: &Plan) -> Vec<Gap> {
        if self.before.replica.follow_schema {
            return Vec::new();
        }
        let Some(primary) = plan.old_catalogs.first() else { return Vec::new() };
        let gap = |object| Gap {
            description: format!("{object} is missing or different at a shard"),
            remedy: "run the migration at the shards too".to_owned(),
            ..Gap::default()
        };
        failover::missing_at_shards(primary, &borrowed(plan.new_catalogs.values()))
            .into_iter()
            .map(gap)
            .collect()
    }

    /// Rehearses what the opposite direction needs: its transaction log, its publication and its
    /// slots.
    async fn check_way_back(&mut self, out: &mut dyn Write) -> Result<(), SetupError> {
        self.before.require_all_rows().await?;
        self.after.require_usable_log().await?;
        // A lack of scratch space must be noticed before the promotion.
        self.after.scratch_dir()?;
        for side in &mut self.new {
            way_back::require_none_skipped(&side.target).await?;
            side.text("BEGIN").await?;
            let rehearsed = side.set_publishing(true).await;
            side.text("ROLLBACK").await?;
            rehearsed.map_err(|problem| {
                problem.with_remedy("have its owner publish all kinds of changes")
            })?;
        }
        for source in &self.after.sources {
            StartingPoint::rehearse(source).await.map_err(SetupError::other)?;
        }
        self.check_shards(OldRows::Kept, out).await
    }

    /// Checks that the old primary's shards can be a replica, and that each row is on the shard
    /// that the configured sharding rule selects.
    pub(super) async fn check_shards(
        &mut self,
        rows: OldRows,
        out: &mut dyn Write,
    ) -> Result<(), SetupError> {
        if self.old.len() == 1 {
            return Ok(());
        }
        for side in &mut self.old {
            if side.text("SHOW max_prepared_transactions").await?.as_deref() == Some("0") {
                let message = "a replica on several servers uses two-phase commit; raise \
                    max_prepared_transactions, and restart the server";
                return Err(SetupError::at(&side.target, message));
            }
        }

        // Several shards list the same table, so keep one definition for each name.
        let tables = self.before.tables().await?.into_iter().flatten();
        let tables: BTreeMap<_, _> = tables.map(|table| (table.name.clone(), table)).collect();
        let servers = replica_servers(&self.after.replica)?;
        let readers = source_targets(&self.before.config)?;
        let tables = Vec::from_iter(tables.into_values());
        if rows == OldRows::Kept {
            way_back::check_undistributed(&servers, &readers, &tables).await?;

            // No copy follows, so each server keeps the rows that it has now. Migration histories
            // always differ in their times.
            let mut compared = tables.clone();
            compared.retain(|table| !is_migration_history(&table.name));
            for (table, server) in
                way_back::find_unequal_shared(&servers, &readers, &compared).await?
            {
                let first = readers[0].name();
                let other = readers[server].name();
                writeln!(
                    out,
                    "warning: the shared table {table} has other rows on {other} than on {first}. \
                     Only those of {first} are replicated, and {other} keeps its own; make them \
                     equal if other tables refer to them"
                )?;
            }
        }

        let remedy = if self.after.replica.distribution.is_some() {
            "state the application's rule in way_back.distribution_hash, or in [[way_back.sharded]]"
        } else {
            "state the application's rule in [[way_back.sharded]], or list the table in \
             [[source.shared]]"
        };
        match way_back::check_placement(&servers, &readers, &tables, |_, _| false).await {
            Err(problem) if problem.kind == Kind::TableDefinition => {
                Err(problem.with_remedy(remedy).into())
            }
            result => Ok(result?),
        }
    }
}
