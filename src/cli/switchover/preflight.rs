//! Everything that can be checked and computed while the application is still writing.

use super::SwitchoverArgs;
use super::reversal::Reversal;
use crate::CommandError;
use crate::administrator::{error_at, first_names};
use crate::components::replica_servers;
use crate::components::source_targets;
use crate::init::read_catalog;
use crate::promote::write_gaps;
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
use untorn_source::postgres::StartingPoint;

pub(super) struct Plan {
    /// The old primary's schemas. The rest is valid for as long as they do not change.
    pub(super) old_catalogs: Vec<Arc<Catalog>>,
    pub(super) new_catalogs: SourceCatalogs,
    /// What finishes each server of the new primary.
    pub(super) steps: Vec<Vec<Step>>,
    /// What each of them needs before it publishes its tables.
    pub(super) identities: Vec<Vec<Step>>,
}

pub(super) fn borrowed<'a>(
    catalogs: impl IntoIterator<Item = &'a Arc<Catalog>>,
) -> Vec<&'a Catalog> {
    catalogs.into_iter().map(|catalog| &**catalog).collect()
}

impl Reversal<'_> {
    pub(super) async fn describe_old(&mut self) -> Result<Vec<Arc<Catalog>>, CommandError> {
        Ok(try_join_all(self.old.iter_mut().map(Side::describe)).await?)
    }

    pub(super) async fn read_new_catalogs(&mut self) -> Result<SourceCatalogs, CommandError> {
        let catalogs = try_join_all(self.watches.iter_mut().map(read_catalog)).await?;
        Ok(self.watches.iter().map(|watch| watch.target.name().to_owned()).zip(catalogs).collect())
    }

    pub(super) async fn has_old_catalog_changed(&mut self) -> Result<bool, CommandError> {
        Ok(try_join_all(self.old.iter_mut().map(Side::has_catalog_changed)).await?.contains(&true))
    }

    pub(super) async fn identity_steps(&mut self) -> Result<Vec<Vec<Step>>, CommandError> {
        let servers = self.new.iter_mut().zip(&self.after.source.tablets);
        Ok(try_join_all(servers.map(|(side, server)| side.identity_steps(&server.publication)))
            .await?)
    }

    /// The replica must have applied the migrations that `old_catalogs` show.
    pub(super) async fn plan(
        &mut self,
        old_catalogs: Vec<Arc<Catalog>>,
    ) -> Result<Plan, CommandError> {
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

    /// Changes nothing, except that outdated materialized views are refreshed.
    pub(super) async fn preflight(
        &mut self,
        args: &SwitchoverArgs,
        out: &mut impl Write,
    ) -> Result<Plan, CommandError> {
        self.check_way_back().await?;
        self.has_old_catalog_changed().await?;
        let old_catalogs = self.describe_old().await?;
        let report = self.ask_daemon(PromoteAction::Check).await?;
        report.warnings.iter().try_for_each(|warning| writeln!(out, "warning: {warning}"))?;
        if !report.risks.is_empty() {
            return Err(CommandError::of(format!(
                "{}\nnothing was changed; see `untorn status`, and try again",
                report.risks.join("\n")
            )));
        }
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
        gaps.retain(|gap| {
            !(gap.has_step && self.new.iter().all(|side| self.administrators.has(side)))
        });
        gaps.extend(self.gaps_of_shards(&plan));
        // A gap may be a migration that is still under way.
        self.is_catalog_unchanged = gaps.is_empty();
        gaps.extend(self.unreplicated_data().await?);
        if args.lock_out {
            gaps.extend(self.privileged_clients().await?);
        }
        self.warn_of_own_objects(&plan, out)?;
        write_gaps(&gaps, out)?;
        if !gaps.is_empty() && !args.accept_gaps {
            return Err(CommandError::of(
                "nothing was changed, because the application may not work there; close the gaps above, or add --accept-gaps",
            ));
        }
        Ok(plan)
    }

    /// Finds the clients that would connect again after their sessions have been ended.
    async fn privileged_clients(&mut self) -> Result<Vec<Gap>, CommandError> {
        let mut gaps = Vec::new();
        for (side, source) in self.old.iter_mut().zip(&self.before.sources) {
            for role in source.other_clients().await.map_err(CommandError::of)? {
                let is_privileged = format!(
                    "SELECT true WHERE pg_has_role({}, session_user, 'USAGE')",
                    literal(&role)
                );
                gaps.extend(side.text(&is_privileged).await?.map(|_| Gap {
                    description: format!(
                        "{role} is connected to {}, and an administrator cannot be locked out",
                        side.target.name()
                    ),
                    remedy: "if that client writes, stop it yourself".to_owned(),
                    ..Gap::default()
                }));
            }
        }
        Ok(gaps)
    }

    async fn unreplicated_data(&mut self) -> Result<Vec<Gap>, CommandError> {
        let tables = self.before.table_names().await?;
        let mut gaps = Vec::new();
        for side in &mut self.old {
            let names = side.data_outside(&tables).await?;
            gaps.extend((!names.is_empty()).then(|| Gap {
                description: format!(
                    "this data is not replicated, and stays at {}: {}",
                    side.target.name(),
                    first_names(&names, 5)
                ),
                remedy: "replicate it, or copy it yourself".to_owned(),
                ..Gap::default()
            }));
        }
        Ok(gaps)
    }

    fn warn_of_own_objects(&self, plan: &Plan, out: &mut impl Write) -> std::io::Result<()> {
        let [old, new] = self.names();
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

    /// Without a distribution column, migrations do not follow to several servers, so the daemon does not compare those.
    fn gaps_of_shards(&self, plan: &Plan) -> Vec<Gap> {
        let ([primary, ..], false) = (&plan.old_catalogs[..], self.before.replica.follow_schema)
        else {
            return Vec::new();
        };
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

    async fn check_way_back(&mut self) -> Result<(), CommandError> {
        self.before.require_all_rows().await?;
        self.after.require_usable_log().await?;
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
            StartingPoint::rehearse(source).await.map_err(CommandError::of)?;
        }
        self.check_shards(true).await
    }

    /// Checks that the old primary's shards can be a replica, and that the rule describes their rows.
    pub(super) async fn check_shards(&mut self, keeps_rows: bool) -> Result<(), CommandError> {
        if self.old.len() == 1 {
            return Ok(());
        }
        for side in &mut self.old {
            if side.text("SHOW max_prepared_transactions").await?.as_deref() == Some("0") {
                let message = "a replica on several servers uses two-phase commit; raise max_prepared_transactions, and restart the server";
                return Err(error_at(&side.target, message));
            }
        }
        let tables = self.before.tables().await?.into_iter().flatten();
        let tables: BTreeMap<_, _> = tables.map(|table| (table.name.clone(), table)).collect();
        let servers = replica_servers(&self.after.replica)?;
        let readers = source_targets(&self.before.config)?;
        let tables = Vec::from_iter(tables.into_values());
        if keeps_rows {
            way_back::check_undistributed(&servers, &readers, &tables).await?;
        }
        let remedy = if self.after.replica.distribution.is_some() {
            "state the application's rule in way_back.distribution_hash, or in [[way_back.sharded]]"
        } else {
            "state the application's rule in [[way_back.sharded]], or list the table in [[source.shared]]"
        };
        match way_back::check_placement(&servers, &readers, &tables, |_, _| false).await {
            Err(problem) if problem.kind == Kind::TableDefinition => {
                Err(problem.with_remedy(remedy).into())
            }
            result => Ok(result?),
        }
    }
}
