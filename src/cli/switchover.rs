//! `untorn switchover` and `untorn rejoin`: the replica becomes the primary, and the primary its replica.
//!
//! A reversal has four parts: the `preflight`, the `handover` during which nobody can write, the `demotion` of the old
//! primary, and the record that makes the daemon change its direction. The servers show how far it has come, so a
//! command that is repeated continues there. The replica accepts writes only after the old primary has been closed.

mod access;
mod administrators;
mod back_file;
mod demotion;
mod first_cut;
mod flow;
mod handover;
mod preflight;
mod reversal;

use super::signals::Signals;
use super::{AdminArgs, CommandError, ConfirmArgs, duration};
pub(super) use access::close_sources;
use clap::Args;
use demotion::Demotion;
use reversal::{Reversal, Stage};
use std::io::{LineWriter, Write};
use std::path::PathBuf;
use std::time::Duration;
use untorn_api::promotion::PromoteAction;
use untorn_daemon::config::{self, Configuration, DaemonConfig};

/// The options of both commands.
#[derive(Args, Debug)]
struct ReversalArgs {
    /// A database of either side with an administrator's login, for the steps that untorn's role may not take.
    /// It may be repeated. env:VARIABLE and file:PATH read the URL from there
    #[arg(long, value_name = "URL")]
    administrator: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// How long to wait for the writers to stop, and for the backlog, such as 30s or 5m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    admin: AdminArgs,
}

impl ReversalArgs {
    fn load(&self) -> Result<Box<DaemonConfig>, CommandError> {
        let file = &self.admin.config.config;
        let configured = Configuration::load(file, &config::process_vars())?.daemon()?;
        if configured.way_back.is_none() {
            return Err(CommandError::of(format!(
                "{} has no way back; run `untorn init` again with --way-back, and restart the daemon",
                file.display()
            )));
        }
        Ok(Box::new(configured))
    }
}

/// `untorn switchover`.
#[derive(Args, Debug)]
pub struct SwitchoverArgs {
    /// The name of the server that is to be the primary. If it is already, nothing is changed [default: the replica]
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// End the application's sessions at the old primary, and keep it out, instead of waiting until it has stopped
    #[arg(long)]
    lock_out: bool,
    /// Only let the application connect again where it is locked out
    #[arg(long, conflicts_with_all = ["to", "lock_out", "check", "accept_gaps"])]
    unlock: bool,
    /// With --unlock, if the replica was lost during a switchover: let the old primary accept writes again
    #[arg(long, requires = "unlock")]
    force: bool,
    /// Switch over although the application may not work there
    #[arg(long)]
    accept_gaps: bool,
    /// Only check whether a switchover is possible
    #[arg(long)]
    check: bool,
    /// Without `untorn init --way-back`: the configuration of the opposite direction, which has not run yet
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "lock_out", "unlock", "accept_gaps", "administrator"])]
    back: Option<PathBuf>,
    #[command(flatten)]
    common: ReversalArgs,
}

/// `untorn rejoin`.
#[derive(Args, Debug)]
pub struct RejoinArgs {
    /// Rejoin although the old primary's last commits cannot be saved, as when its slot is lost
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    common: ReversalArgs,
}

/// Flushes after each write. Whoever reads the output may be waiting to move the application.
struct Flushing<W>(W);

impl<W: Write> Write for Flushing<W> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        // A closed pipe must not stop the command while nobody can write.
        self.0.write_all(bytes).and_then(|()| self.0.flush()).ok();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn unfinished(error: CommandError) -> CommandError {
    CommandError::of(format!("{error}\nrun this command again to finish"))
}

pub(super) async fn switchover(
    args: &SwitchoverArgs,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    if let Some(file) = &args.back {
        return Box::pin(back_file::switchover(file, args.check, &args.common, out)).await;
    }
    let out = &mut LineWriter::new(Flushing(out));
    if args.force {
        return Box::pin(access::reopen(&args.common, out)).await;
    } else if args.unlock {
        return access::unlock(&args.common, out).await;
    }
    let (mut reversal, stage) = Box::pin(Reversal::connect(&args.common)).await?;
    let [old, new] = reversal.names();
    let is_to_old = match &args.to {
        Some(name) => reversal.is_old(name)?,
        None => false,
    };
    match stage {
        Stage::Replicating if reversal.old[0].rejects_writes().await? => {
            Err(CommandError::of(format!(
                "{old} is recorded as the primary, but rejects writes, as if its server had lost the promotion; run \
             `untorn promote --accept-loss` to return to {new}, and then `untorn rejoin`"
            )))
        }
        Stage::Replicating if is_to_old => {
            reversal.let_application_back(out).await?;
            Ok(writeln!(out, "the primary is already {old}")?)
        }
        Stage::Replicating => Box::pin(begin(&mut reversal, args, out)).await,
        _ if is_to_old || args.check => Err(CommandError::of(format!(
            "{new} has been promoted, and {old} is not its replica yet; finish with `untorn switchover`, or after a \
             failover with `untorn rejoin`"
        ))),
        Stage::Promoted => Box::pin(resume(&mut reversal, args, out)).await,
        Stage::Recorded { needs_rebuild } => reversal.finish(needs_rebuild, out).await,
    }
}

async fn begin(
    reversal: &mut Reversal<'_>,
    args: &SwitchoverArgs,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let [old, new] = reversal.names();
    if !args.check {
        reversal.let_application_back(out).await?;
    }
    let plan = Box::pin(reversal.preflight(args, out)).await?;
    writeln!(out, "{new} can take over from {old}, and replicate back without a copy")?;
    if args.check {
        return Ok(());
    }
    args.common.confirm.ask_about(
        &reversal.before.config,
        &format!("Make {new} the primary, and {old} its replica?"),
    )?;
    let mut signals = Signals::new()?;
    let paused_at = reversal.promote(args.lock_out, &mut signals, out).await?;
    let starts = reversal.open(&plan, paused_at, out).await.map_err(unfinished)?;
    tokio::select! {
        result = Box::pin(reversal.complete(plan, starts, args.lock_out, out)) => result,
        () = signals.terminated() => Err(unfinished(CommandError::of("interrupted"))),
    }
}

/// Continues after a promotion without loss.
async fn resume(
    reversal: &mut Reversal<'_>,
    args: &SwitchoverArgs,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let [old, new] = reversal.names();
    let paused_at = std::time::Instant::now();
    args.common.confirm.ask_about(
        &reversal.before.config,
        &format!("{new} has been promoted. Make {old} its replica?"),
    )?;
    // While it is locked out, nobody may be able to write, so the daemon is asked only later.
    if !reversal.old[0].is_locked_out().await? {
        let report = reversal.ask_daemon(PromoteAction::UpdateMissing).await?;
        if report.missing_committed + report.missing_prepared > 0 {
            return Err(CommandError::of(format!(
                "{new} has been promoted, and lacks transactions of {old}, which are in untorn.missing. \
                 `untorn rejoin` removes them at {old} too; to keep that as the primary, see \"After an \
                 interruption\" in docs/guides/disaster-recovery.md"
            )));
        }
    }
    reversal.lock_out().await?;
    let old_catalogs = reversal.describe_old().await?;
    let plan = reversal.plan(old_catalogs).await?;
    let starts = reversal.open(&plan, paused_at, out).await.map_err(unfinished)?;
    Box::pin(reversal.complete(plan, starts, args.lock_out, out)).await
}

pub(super) async fn rejoin(args: &RejoinArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let out = &mut LineWriter::new(Flushing(out));
    let (mut reversal, stage) = Box::pin(Reversal::connect(&args.common)).await?;
    let [old, new] = reversal.names();
    match stage {
        Stage::Replicating => {
            return Ok(writeln!(
                out,
                "nothing to do: the primary is {old}, and {new} has not been promoted"
            )?);
        }
        Stage::Recorded { needs_rebuild } => return reversal.finish(needs_rebuild, out).await,
        Stage::Promoted => {}
    }
    reversal.check_shards(false).await?;
    let question =
        format!("Lock the application out of {old}, and replace its rows with those of {new}?");
    args.common.confirm.ask_about(&reversal.before.config, &question)?;
    let demote = async {
        reversal.lock_out().await?;
        writeln!(out, "locked the application out of {old}")?;
        let old_catalogs = reversal.describe_old().await?;
        let mut steps = reversal.plan(old_catalogs).await?.steps;
        if !reversal.new[0].rejects_writes().await? {
            // `untorn promote` has taken the others, and migrations may have changed their objects since.
            steps.iter_mut().for_each(|steps| steps.retain(|step| step.needs_administrator));
        }
        reversal.finish_primary(&steps, out).await?;
        reversal.accept_writes(out).await?;
        let catalogs = reversal.read_new_catalogs().await?;
        let demotion = Demotion {
            catalogs,
            starts: None,
            keeps_lock_out: true,
            accepts_loss: args.accept_loss,
        };
        reversal.demote(demotion, out).await
    };
    let outcome = Box::pin(demote).await.map_err(unfinished)?;
    reversal.finish(outcome.needs_rebuild, out).await
}
