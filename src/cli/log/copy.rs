//! `untorn log copy`. The old transaction log is sealed (closed with a final entry that names the
//! new location) before the new one exists, so the two never accept appends at the same time.

use super::ConfiguredLog;
use crate::{CommandError, staging};
use clap::Args;
use std::io::Write;
use std::path::PathBuf;
use untorn_api::access::audit;
use untorn_api::txn_log::{LogError, Snapshot};
use untorn_applier::{MovedEntry, ReplayedLog, Succession, recover};
use untorn_txn_log as txn_log;

const OWNER: &str = "untorn-log-copy";

/// `untorn log copy`.
#[derive(Args, Debug)]
pub struct CopyLogArgs {
    /// The configuration file that specifies the current transaction log
    from: PathBuf,
    /// The configuration file that specifies the new, empty location
    to: PathBuf,
    /// Copy a log that is already marked as moved to another location. Use this only if no daemon
    /// has ever run on that location
    #[arg(long)]
    force: bool,
}

pub(super) async fn copy(args: &CopyLogArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let mut from = ConfiguredLog::of(&args.from).await?;
    let mut to = ConfiguredLog::destination(&args.to)?;
    let mut replay = from.verified().await?;
    let destination = to.location.to_string();
    let moves_rows = from.config.staging.is_some() || to.config.staging.is_some();
    if moves_rows && !staging::exists(&from.config).await.map_err(CommandError::of)? {
        return Err(CommandError::of(format!(
            "{} has no staged rows; use the configuration and the machine of the last leader",
            args.from.display()
        )));
    }
    match (to.engine.inspect().await.map_err(CommandError::of)?, &replay.moved) {
        (Some(existing), Some(seal))
            if existing.log_id == replay.opened.log_id
                && existing.epoch >= seal.epoch
                && from.location != to.location =>
        {
            return Ok(writeln!(out, "the transaction log has already moved to {destination}")?);
        }
        (Some(existing), _) => {
            return Err(CommandError::Failed(format!(
                "{destination} already contains transaction log {}; specify an empty location",
                existing.log_id
            )));
        }
        (None, Some(seal)) if seal.to != destination && !args.force => {
            return Err(CommandError::Failed(format!(
                "the transaction log is sealed, and has moved to {}; copy it from there, or see \
                 --force",
                seal.to
            )));
        }
        (None, Some(_)) => {}
        (None, None) => {
            try_writing(&to).await.map_err(CommandError::of)?;
            replay = Box::pin(seal(&mut from, replay, &destination)).await?;
        }
    }
    if moves_rows {
        staging::copy(&from.config, &to.config).await.map_err(|error| {
            CommandError::of(format!("{error}; the old log is sealed, so run the command again"))
        })?;
    }
    let (position, state) = replay.coordinator.snapshot().map_err(CommandError::of)?;
    let id = &replay.opened.log_id;
    let epoch = replay.opened.epoch;
    let restored = to.engine.restore(id, epoch, Snapshot { position, state: state.into() }).await;
    audit(None, "log copy", &format!("{} to {destination}", from.location), &restored);
    restored.map_err(|error| {
        CommandError::Failed(format!(
            "{error}; the old log is sealed, so run the command again, or use --force to copy it \
             to another location"
        ))
    })?;
    to.verified().await?;
    writeln!(
        out,
        "log {id} has moved to {destination} at entry {}, and continues after epoch {}",
        position.0, epoch.0
    )?;
    Ok(writeln!(out, "start every daemon with the [log] of {}", args.to.display())?)
}

/// Tests write access to the destination, so that missing privileges are detected while the old log
/// still works.
async fn try_writing(to: &ConfiguredLog) -> Result<(), LogError> {
    let Some(mut heartbeats) = txn_log::watch(&to.location)? else { return Ok(()) };
    heartbeats.put_heartbeat(OWNER, "{}".into()).await?;
    heartbeats.remove_heartbeat(OWNER).await
}

/// Takes the log over, which fences its leader, and appends the final entry that names the new
/// location.
async fn seal(
    log: &mut ConfiguredLog,
    replay: ReplayedLog,
    to: &str,
) -> Result<ReplayedLog, CommandError> {
    let retry_error = |error: &dyn std::fmt::Display| {
        CommandError::Failed(format!("{error}; run the command again"))
    };
    let succession =
        Box::new(Succession { after: Some(replay.opened.epoch), replayed: Some(replay) });
    let replay = recover(log.engine.as_mut(), OWNER, log.settings.clone(), Some(succession))
        .await
        .map_err(|error| retry_error(&error))?;
    let seal = MovedEntry { to: to.to_owned(), epoch: replay.opened.epoch };
    let entry = seal.encode().map_err(CommandError::of)?.into();
    log.engine
        .append(replay.position().next(), seal.epoch, entry)
        .await
        .map_err(|error| retry_error(&error))?;
    Ok(replay)
}
