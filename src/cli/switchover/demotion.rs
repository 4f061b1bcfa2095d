//! Makes the old primary the replica, while the application already works on the new one.

use super::flow::Flow;
use super::handover::lift_lock_out;
use super::preflight::{Plan, borrowed};
use super::reversal::{Reversal, drop_slot};
use super::unfinished;
use crate::limits::{REJOIN_CONNECT_TIMEOUT, WAIT_POLL_INTERVAL_MAX};
use crate::promote::write_steps;
use crate::{CommandError, direction};
use std::collections::BTreeSet;
use std::io::Write;
use std::time::Instant;
use untorn_api::promotion::PromoteAction;
use untorn_replica::way_back;
use untorn_schema::failover::Step;
use untorn_schema::{History, SourceCatalogs, failover};
use untorn_source::postgres::StartingPoint;

pub(super) struct Demotion {
    /// The new primary's schemas.
    pub(super) catalogs: SourceCatalogs,
    /// The new primary's slots, if they begin where both sides had the same rows.
    pub(super) starts: Option<Vec<StartingPoint>>,
    pub(super) keeps_lock_out: bool,
    pub(super) accepts_loss: bool,
}

pub(super) struct Outcome {
    pub(super) needs_rebuild: bool,
    /// How many of the old primary's transactions the new one lacks.
    missing: u64,
}

impl Reversal<'_> {
    /// Does everything that follows the pause of a switchover.
    pub(super) async fn complete(
        &mut self,
        mut plan: Plan,
        starts: Option<Vec<StartingPoint>>,
        keeps_lock_out: bool,
        out: &mut impl Write,
    ) -> Result<(), CommandError> {
        let demote = async {
            let old_catalogs = self.describe_old().await?;
            if old_catalogs != plan.old_catalogs {
                plan = self.plan(old_catalogs).await?;
            }
            self.finish_primary(&plan.steps, out).await?;
            self.demote(
                Demotion {
                    catalogs: plan.new_catalogs,
                    starts,
                    keeps_lock_out,
                    accepts_loss: false,
                },
                out,
            )
            .await
        };
        let Outcome { needs_rebuild, missing } = Box::pin(demote).await.map_err(unfinished)?;
        self.finish(needs_rebuild, out).await?;
        if missing > 0 {
            return Err(CommandError::of(
                "the switchover is finished, but the old primary had transactions that never arrived; review untorn.missing",
            ));
        }
        Ok(())
    }

    /// It must precede the demotion, which removes the last trace of what these steps restore.
    pub(super) async fn finish_primary(
        &mut self,
        steps: &[Vec<Step>],
        out: &mut impl Write,
    ) -> Result<(), CommandError> {
        for (side, steps) in self.new.iter_mut().zip(steps) {
            let remaining = self.administrators.run(side, steps).await?;
            write_steps(side.target.name(), &remaining, out)?;
        }
        // The promotion has created tables of untorn's own since the preflight.
        let identities = self.identity_steps().await?;
        self.publish(&identities).await
    }

    /// The tables of lost migrations would be in the way when those are run again.
    async fn set_lost_tables_aside(&mut self, out: &mut impl Write) -> Result<(), CommandError> {
        for side in &mut self.old {
            let catalog = side.describe().await?;
            for table in self.new[0].never_received(&catalog, &self.before.replica.schemas).await? {
                let name = side.set_aside(&table).await?;
                writeln!(
                    out,
                    "table {table} never arrived; {} keeps it as {name}",
                    side.target.name()
                )?;
            }
        }
        Ok(())
    }

    /// Ends with the record of the new direction. Until then, it changes none of the application's rows.
    pub(super) async fn demote(
        &mut self,
        demotion: Demotion,
        out: &mut impl Write,
    ) -> Result<Outcome, CommandError> {
        let Demotion { catalogs, starts, keeps_lock_out, accepts_loss } = demotion;
        let tables = self.before.table_names().await?;
        if keeps_lock_out {
            self.end_sessions().await?;
        }
        self.reject_writes(&tables, &catalogs).await?;
        let missing = self.save_missing(accepts_loss, out).await?;
        for side in &mut self.old {
            if !keeps_lock_out {
                lift_lock_out(side, out).await?;
            }
            side.adopt_lock_out(&mut self.new[0]).await?;
        }
        self.forget_earlier_terms().await?;
        let starts = if missing == 0 { starts } else { None };
        if starts.is_none() && self.before.replica.follow_schema {
            self.set_lost_tables_aside(out).await?;
        }
        if self.after.replica.follow_schema {
            let history = if starts.is_some() { History::Same } else { History::Diverged };
            for side in &self.old {
                way_back::adopt_schema(&side.target, &catalogs, &self.new[0].target, history)
                    .await?;
            }
        } else {
            writeln!(
                out,
                "warning: migrations do not follow to several shards; run them there too"
            )?;
        }
        let mut needs_rebuild = starts.is_none();
        if let Some(starts) = starts
            && let Err(error) =
                Box::pin(self.after.adopt_rows(starts, &tables, self.args.timeout)).await
        {
            writeln!(out, "warning: the rows must be compared: {error}")?;
            self.forget_earlier_terms().await?;
            needs_rebuild = true;
        }
        if needs_rebuild {
            for source in &self.after.sources {
                drop_slot(source).await?;
            }
        }
        self.record(false, needs_rebuild).await?;
        Ok(Outcome { needs_rebuild, missing })
    }

    /// Lets only untorn write to the old primary's tables.
    async fn reject_writes(
        &mut self,
        tables: &BTreeSet<String>,
        successors: &SourceCatalogs,
    ) -> Result<(), CommandError> {
        for side in &mut self.old {
            side.require_none_prepared().await?;
            side.set_event_triggers(false).await?;
            let catalog = side.describe().await?;
            let steps = failover::demotion_steps(
                &catalog,
                &borrowed(successors.values()),
                side.target.user(),
            );
            self.administrators.require(side, &steps).await?;
            side.guard(tables).await?;
        }
        Ok(())
    }

    /// Reads the old primary to its end, and returns how many transactions `untorn.missing` lists then.
    async fn save_missing(
        &mut self,
        accepts_loss: bool,
        out: &mut impl Write,
    ) -> Result<u64, CommandError> {
        let [old, new] = self.names();
        let started_at = Instant::now();
        let cause = loop {
            let cause = match self.ask_daemon(PromoteAction::UpdateMissing).await {
                Ok(report) if report.sources.iter().all(|source| source.is_read_to_end) => {
                    let missing = report.missing_committed + report.missing_prepared;
                    if missing == 0 {
                        writeln!(
                            out,
                            "{old} rejects writes, and {new} has all of its transactions"
                        )?;
                    } else {
                        report
                            .risks
                            .iter()
                            .try_for_each(|risk| writeln!(out, "warning: {risk}"))?;
                        writeln!(
                            out,
                            "{old} rejects writes; transactions saved in untorn.missing at {new}: {missing}"
                        )?;
                    }
                    return Ok(missing);
                }
                Ok(report) => report.risks.join("; "),
                Err(error) => error.to_string(),
            };
            if started_at.elapsed() >= self.args.timeout.min(REJOIN_CONNECT_TIMEOUT) {
                break cause;
            }
            tokio::time::sleep(WAIT_POLL_INTERVAL_MAX).await;
        };
        let message = format!("the last commits of {old} could not be saved: {cause}");
        if !accepts_loss {
            return Err(CommandError::of(format!(
                "{message}\nsee `untorn status`. If that cannot be fixed, take a dump, and run `untorn rejoin --accept-loss`"
            )));
        }
        writeln!(out, "warning: {message}")?;
        Ok(0)
    }

    /// Removes what the old primary has from its last time as the replica, and from an interrupted attempt.
    async fn forget_earlier_terms(&mut self) -> Result<(), CommandError> {
        self.after.drop_log().await?;
        if let Some(earlier) = self.number.checked_sub(2) {
            Flow::new(direction::after(&self.configured, earlier)?)?.drop_log().await?;
        }
        for side in &mut self.old {
            side.reset(self.number - 1).await?;
        }
        Ok(())
    }
}
