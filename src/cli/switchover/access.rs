//! Changes who can use one side, outside of a reversal. The other side may be gone.

use super::ReversalArgs;
use super::handover::lift_lock_out;
use super::reversal::{Reversal, Stage};
use crate::limits::DIRECTION_READ_TIMEOUT;
use crate::promote::belongs_to_log;
use crate::{CommandError, direction};
use std::io::Write;
use std::path::Path;
use tokio::time::timeout;
use untorn_api::promotion::Report;
use untorn_daemon::config::{self, Configuration};
use untorn_replica::side::Side;

/// `untorn switchover --unlock`.
pub(super) async fn unlock(args: &ReversalArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let (mut reversal, stage) = Box::pin(Reversal::connect(args)).await?;
    if stage == Stage::Promoted {
        return Err(CommandError::of(
            "both sides would accept writes; finish with `untorn switchover` or `untorn rejoin` first",
        ));
    }
    for side in reversal.old.iter_mut().chain(&mut reversal.new) {
        let state = if lift_lock_out(side, out).await? { "no longer" } else { "not" };
        writeln!(out, "the application is {state} locked out of {}", side.target.name())?;
    }
    Ok(())
}

/// `untorn switchover --unlock --force`: reopens the primary of a switchover whose replica has been lost.
pub(super) async fn reopen(args: &ReversalArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let configured = args.load()?;
    let reversals = direction::reversals(&configured).await?;
    let current = direction::after(&configured, reversals)?;
    let mut is_replica_lost = false;
    for target in direction::writers(&current)? {
        is_replica_lost |=
            !matches!(timeout(DIRECTION_READ_TIMEOUT, target.sql()).await, Ok(Ok(_)));
    }
    if !is_replica_lost {
        return Err(CommandError::of(
            "the replica responds, so omit --force; if the primary is lost, use `untorn promote --accept-loss`",
        ));
    }
    args.confirm.ask_about(
        &current,
        "Let its sources accept writes, although its replica may have been promoted?",
    )?;
    for target in direction::writers(&direction::after(&configured, reversals + 1)?)? {
        let mut side = Side::connect(target).await?;
        side.set_event_triggers(true).await?;
        side.open().await?.iter().try_for_each(|warning| writeln!(out, "warning: {warning}"))?;
        writeln!(out, "applications can write to {}", side.target.name())?;
    }
    Ok(writeln!(
        out,
        "warning: keep applications away from the replica when it returns. If `untorn status` then says that it was \
         promoted, do not rejoin: see \"After an interruption\" in docs/guides/disaster-recovery.md"
    )?)
}

/// After `untorn promote` with a way back: locks the application out of the sources that still respond.
pub(crate) async fn close_sources(
    file: &Path,
    reversals: u32,
    report: &mut Report,
) -> Result<(), CommandError> {
    let configured = Box::new(Configuration::load(file, &config::process_vars())?.daemon()?);
    let replica = direction::writers(&direction::after(&configured, reversals)?)?;
    let Some(replica) = replica.first() else { return Ok(()) };
    if !belongs_to_log(replica, &report.log_id).await? {
        return Err(CommandError::of(format!("the daemon does not run {}", file.display())));
    }
    for target in direction::writers(&direction::after(&configured, reversals + 1)?)? {
        let name = target.name().to_owned();
        let Ok(Ok(mut side)) = timeout(DIRECTION_READ_TIMEOUT, Side::connect(target)).await else {
            continue;
        };
        side.lock_out().await?;
        side.end_sessions().await?;
        side.close().await?;
        report
            .warnings
            .retain(|warning| !warning.starts_with(&format!("{name} still accepts writes")));
        report.warnings.push(format!(
            "locked the application out of {name}; `untorn rejoin` makes it the replica"
        ));
    }
    Ok(())
}
