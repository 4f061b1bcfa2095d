//! The part of a switchover during which the application cannot write. It does only what cannot be done earlier or later.

use super::preflight::Plan;
use super::reversal::Reversal;
use super::unfinished;
use crate::CommandError;
use crate::limits::{LOCK_OUT_WAIT_MAX, SWITCHOVER_POLL_INTERVAL};
use crate::signals::Signals;
use futures::future::{join_all, try_join_all};
use std::io::Write;
use std::time::Instant;
use untorn_api::promotion::PromoteAction;
use untorn_api::source::Source;
use untorn_api::source::wal::Wal;
use untorn_replica::side::Side;
use untorn_schema::failover::Step;
use untorn_source::postgres::StartingPoint;

/// Returns whether the application was locked out.
pub(super) async fn lift_lock_out(
    side: &mut Side,
    out: &mut impl Write,
) -> Result<bool, CommandError> {
    let was_locked_out = side.is_locked_out().await?;
    for warning in side.lift_lock_out().await? {
        writeln!(out, "warning: {}: {warning}", side.target.name())?;
    }
    Ok(was_locked_out)
}

impl Reversal<'_> {
    /// Keeps new sessions out of the old primary.
    pub(super) async fn revoke_connect(&mut self) -> Result<(), CommandError> {
        // A session must finish what it has begun, even if another server fails.
        let results = join_all(self.old.iter_mut().map(Side::lock_out)).await;
        Ok(results.into_iter().collect::<Result<(), _>>()?)
    }

    pub(super) async fn lock_out(&mut self) -> Result<(), CommandError> {
        self.revoke_connect().await?;
        self.end_sessions().await
    }

    pub(super) async fn end_sessions(&mut self) -> Result<(), CommandError> {
        try_join_all(self.old.iter_mut().map(Side::end_sessions)).await?;
        Ok(())
    }

    /// Undoes the lock-out of a switchover that has not reached the promotion.
    pub(super) async fn let_application_back(
        &mut self,
        out: &mut impl Write,
    ) -> Result<(), CommandError> {
        for side in &mut self.new {
            // A replica that does not respond accepts no writes either, because it has not been opened.
            if side.is_fenced().await.unwrap_or(false) {
                return Ok(());
            }
        }
        for side in &mut self.old {
            if lift_lock_out(side, out).await? {
                writeln!(out, "the application can connect to {} again", side.target.name())?;
            }
        }
        Ok(())
    }

    async fn clients(&self) -> Result<Vec<String>, CommandError> {
        let ask = self.before.sources.iter().map(async |source| {
            let roles = source.other_clients().await.map_err(CommandError::of)?.join(", ");
            Ok::<_, CommandError>(
                (!roles.is_empty())
                    .then(|| format!("clients are connected to {}: {roles}", source.name())),
            )
        });
        Ok(try_join_all(ask).await?.into_iter().flatten().collect())
    }

    /// Waits until the old primary has no clients, and promotes the replica, which still rejects writes then. Returns
    /// when the pause began. If it fails, the application can use the old primary again.
    pub(super) async fn promote(
        &mut self,
        locks_out: bool,
        signals: &mut Signals,
        out: &mut impl Write,
    ) -> Result<Instant, CommandError> {
        let error = match self.until_promoted(locks_out, signals, out).await {
            Ok(paused_at) => return Ok(paused_at),
            Err(error) => error,
        };
        let [old, _] = self.names();
        let undone = self.let_application_back(out).await;
        match (undone, self.new[0].is_fenced().await, self.old[0].is_locked_out().await) {
            (Ok(()), Ok(false), Ok(false)) => {
                Err(CommandError::of(format!("{error}\nthe primary is still {old}")))
            }
            _ => Err(unfinished(error)),
        }
    }

    async fn until_promoted(
        &mut self,
        locks_out: bool,
        signals: &mut Signals,
        out: &mut impl Write,
    ) -> Result<Instant, CommandError> {
        // This opens its sessions before the pause.
        self.clients().await?;
        let started_at = Instant::now();
        let mut paused_at = None;
        if locks_out {
            self.lock_out().await?;
            writeln!(out, "locked the application out of {}", self.names()[0])?;
            paused_at = Some(started_at);
        }
        let mut printed = Vec::new();
        loop {
            let mut obstacles = self.clients().await?;
            if obstacles.is_empty() {
                if paused_at.is_none() {
                    // A client that returns before the tables reject writes would lose its commits.
                    paused_at = Some(Instant::now());
                    self.revoke_connect().await?;
                }
                self.is_catalog_unchanged &= !self.has_old_catalog_changed().await?;
                let report = self.ask_daemon(PromoteAction::WithoutLoss).await?;
                if !report.promoted_at.is_empty() {
                    report
                        .warnings
                        .iter()
                        .try_for_each(|warning| writeln!(out, "warning: {warning}"))?;
                    return Ok(paused_at.unwrap_or(started_at));
                }
                obstacles = report.risks;
                if report.missing_committed + report.missing_prepared > 0 {
                    obstacles.push(
                        "transactions are prepared, or incomplete; see `untorn explain`".to_owned(),
                    );
                }
            } else if locks_out {
                self.end_sessions().await?;
            }
            // Sessions need a moment to end.
            if obstacles != printed
                && (!locks_out || started_at.elapsed() > 50 * SWITCHOVER_POLL_INTERVAL)
            {
                obstacles.iter().try_for_each(|obstacle| writeln!(out, "waiting: {obstacle}"))?;
                printed.clone_from(&obstacles);
            }
            if started_at.elapsed() >= self.args.timeout
                || paused_at.is_some_and(|at| at.elapsed() >= LOCK_OUT_WAIT_MAX)
            {
                return Err(CommandError::of(format!("timed out: {}", obstacles.join("; "))));
            }
            if tokio::time::timeout(SWITCHOVER_POLL_INTERVAL, signals.terminated()).await.is_ok() {
                return Err(CommandError::of("interrupted"));
            }
        }
    }

    /// Makes the new primary a source, in an order in which no table ever rejects an update.
    pub(super) async fn publish(&mut self, identities: &[Vec<Step>]) -> Result<(), CommandError> {
        for (side, steps) in self.new.iter_mut().zip(identities) {
            self.administrators.require(side, steps).await?;
            side.set_event_triggers(true).await?;
            side.set_publishing(true).await?;
        }
        Ok(())
    }

    pub(super) async fn accept_writes(&mut self, out: &mut impl Write) -> Result<(), CommandError> {
        let warnings = try_join_all(self.new.iter_mut().map(Side::open)).await?;
        Ok(warnings.iter().flatten().try_for_each(|warning| writeln!(out, "warning: {warning}"))?)
    }

    /// Returns the slots of the way back, unless the new primary has accepted writes without them.
    async fn prepare_way_back(
        &mut self,
        plan: &Plan,
    ) -> Result<Option<Vec<StartingPoint>>, CommandError> {
        for (side, steps) in self.new.iter_mut().zip(&plan.steps) {
            let essential: Vec<Step> =
                steps.iter().filter(|step| step.consequence.is_some()).cloned().collect();
            // Those that remain are tried again, and reported, with the others.
            self.administrators.run(side, &essential).await?;
        }
        let identities = if self.is_catalog_unchanged {
            plan.identities.clone()
        } else {
            self.identity_steps().await?
        };
        self.publish(&identities).await?;
        // Superusers are not locked out. The demotion closes the tables again, and reports an error.
        let (starts, _) =
            tokio::join!(self.after.create_slots(), join_all(self.old.iter_mut().map(Side::close)));
        let starts = starts?;
        let is_closed = try_join_all(self.new.iter_mut().map(Side::rejects_writes)).await?;
        Ok((!is_closed.contains(&false)).then_some(starts))
    }

    /// Ends the pause, even if the way back then needs a rebuild.
    pub(super) async fn open(
        &mut self,
        plan: &Plan,
        paused_at: Instant,
        out: &mut impl Write,
    ) -> Result<Option<Vec<StartingPoint>>, CommandError> {
        let starts = self.prepare_way_back(plan).await;
        self.accept_writes(out).await?;
        writeln!(
            out,
            "applications can write to {}, after {:.2} s",
            self.names()[1],
            paused_at.elapsed().as_secs_f64()
        )?;
        starts
    }
}
