//! `untorn log`: reads the configured transaction log without taking it over, or moves it.

mod copy;

use super::components::{log_engine, settings};
use super::{CommandError, ConfigArgs, Format};
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::Write;
use std::path::Path;
use untorn_api::txn_log::{LogError, LogRecord, TransactionLog};
use untorn_applier::{RecoveryError, ReplayedLog};
use untorn_core::coordinator::{Coordinator, Entry, Settings, invariants};
use untorn_core::pg_text::timestamp;
use untorn_daemon::config::{self, Configuration, DaemonConfig, LeaderConfig};
use untorn_txn_log::EngineConfig;
use untorn_txn_log::limits::LOG_RACE_ATTEMPTS;

/// The operations on a transaction log.
#[derive(Subcommand, Debug)]
pub enum LogTool {
    /// Print the entries after the newest snapshot
    Dump(ReadLogArgs),
    /// Replay the transaction log and check every invariant; exit with 1 if one is violated
    Verify(ReadLogArgs),
    /// Move the transaction log to a new location, and mark the old one as moved. If interrupted,
    /// run it again
    Copy(copy::CopyLogArgs),
}

/// `untorn log dump` and `untorn log verify`.
#[derive(Args, Debug)]
pub struct ReadLogArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Output format: text, or one JSON object per line
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

impl From<RecoveryError> for CommandError {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::Log(LogError::Conflict { .. }) => Self::Trimmed,
            error => Self::of(error),
        }
    }
}

/// The transaction log that a configuration file specifies.
struct ConfiguredLog {
    config: DaemonConfig,
    location: EngineConfig,
    engine: Box<dyn TransactionLog>,
    settings: Settings,
}

impl ConfiguredLog {
    async fn of(file: &Path) -> Result<Self, CommandError> {
        Self::new(file, crate::direction::load(file).await?)
    }

    /// Loads the destination of a move. Environment variables for `[log]` are ignored, because they
    /// describe the current location.
    fn destination(file: &Path) -> Result<Self, CommandError> {
        let mut vars = config::process_vars();
        vars.retain(|name, _| !name.to_uppercase().starts_with("UNTORN__LOG__"));
        let config = Configuration::load(file, &vars)?.daemon()?;
        if config.way_back.is_some() {
            return Err(CommandError::of(
                "a transaction log cannot be moved into a configuration with [way_back]; add that afterward",
            ));
        }
        Self::new(file, config)
    }

    fn new(file: &Path, config: DaemonConfig) -> Result<Self, CommandError> {
        match &config.leader {
            LeaderConfig::InProcess { log, .. } if *log != EngineConfig::Memory => Ok(Self {
                location: log.clone(),
                engine: log_engine(log)?,
                settings: settings(&config),
                config,
            }),
            _ => Err(CommandError::Failed(format!(
                "{} does not configure a persistent transaction log; use the leader's \
                 configuration",
                file.display()
            ))),
        }
    }

    async fn replay(
        &mut self,
        on_entry: impl FnMut(&LogRecord, &Entry, &Coordinator) -> Result<(), CommandError>,
    ) -> Result<ReplayedLog, CommandError> {
        let opened = self.engine.inspect().await.map_err(CommandError::of)?;
        let opened = opened.ok_or_else(|| {
            CommandError::Failed(format!(
                "there is no transaction log in {}; check [log] and data_dir",
                self.location
            ))
        })?;
        let mut replay =
            ReplayedLog::from_snapshot(self.engine.as_mut(), opened, &self.settings).await?;
        replay.replay_remaining(self.engine.as_mut(), on_entry).await?;
        Ok(replay)
    }

    /// Replays the transaction log, and returns the result if every invariant holds.
    async fn verified(&mut self) -> Result<ReplayedLog, CommandError> {
        for _ in 1..LOG_RACE_ATTEMPTS {
            match self.verified_once().await {
                Err(CommandError::Trimmed) => {}
                result => return result,
            }
        }
        self.verified_once().await
    }

    async fn verified_once(&mut self) -> Result<ReplayedLog, CommandError> {
        // Some invariants examine every transaction. Check them only at intervals, so that their
        // cost is proportional to the size of the entries.
        let mut bytes = 0;
        let check = |record: &LogRecord, entry: &Entry, coordinator: &Coordinator| {
            bytes += record.entry.len();
            let mut broken = Vec::from_iter(invariants::broken(coordinator));
            if bytes >= coordinator.state().transactions.len() {
                (bytes, broken) = (0, invariants::all_broken(coordinator));
            }
            let owner = coordinator.state().epoch;
            // The entry that creates the transaction log is started before its owner is set.
            if record.epoch != owner || entry.epoch > owner {
                broken.push(format!(
                    "it was appended in epoch {}, but epoch {} owns the log",
                    record.epoch.0, owner.0
                ));
            }
            require_invariants(coordinator, &broken)
        };
        let replay = self.replay(check).await?;
        require_invariants(&replay.coordinator, &invariants::all_broken(&replay.coordinator))?;
        Ok(replay)
    }
}

fn require_invariants(coordinator: &Coordinator, broken: &[String]) -> Result<(), CommandError> {
    if broken.is_empty() {
        return Ok(());
    }
    let at = coordinator.state().position.0;
    let broken = broken.join("; ");
    Err(CommandError::Failed(format!(
        "the transaction log is inconsistent at entry {at}: {broken}; check the replica with \
         untorn verify, and keep the log for a bug report"
    )))
}

pub(super) async fn log(tool: &LogTool, out: &mut impl Write) -> Result<(), CommandError> {
    match tool {
        LogTool::Copy(args) => Box::pin(copy::copy(args, out)).await,
        LogTool::Dump(ReadLogArgs { config, format }) => {
            let replay = ConfiguredLog::of(&config.config)
                .await?
                .replay(|_, entry, _| print_entry(entry, *format, out))
                .await?;
            print_summary(&replay, *format, "", out)
        }
        LogTool::Verify(ReadLogArgs { config, format }) => print_summary(
            &ConfiguredLog::of(&config.config).await?.verified().await?,
            *format,
            "every invariant holds in ",
            out,
        ),
    }
}

fn print_entry(entry: &Entry, format: Format, out: &mut impl Write) -> Result<(), CommandError> {
    if format == Format::Json {
        return Ok(writeln!(out, "{}", serde_json::to_string(entry)?)?);
    }
    writeln!(
        out,
        "entry {}, epoch {}, {}",
        entry.position.0,
        entry.epoch.0,
        timestamp::utc(entry.time.micros())
    )?;
    Ok(entry.items.iter().try_for_each(|item| writeln!(out, "  {item:?}"))?)
}

fn print_summary(
    replay: &ReplayedLog,
    format: Format,
    prefix: &str,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let id = &replay.opened.log_id;
    let epoch = replay.opened.epoch.0;
    let base = replay.base.0;
    let last = replay.position().0;
    let transaction_count = replay.coordinator.state().transactions.len();
    let moved_to = replay.moved.as_ref().map(|seal| &seal.to);
    if format == Format::Json {
        let summary = json!({
            "log_id": id,
            "epoch": epoch,
            "snapshot": base,
            "last": last,
            "transactions": transaction_count,
            "moved_to": moved_to,
        });
        return Ok(writeln!(out, "{summary}")?);
    }
    let sealed =
        moved_to.map(|to| format!("; it is sealed, and has moved to {to}")).unwrap_or_default();
    Ok(writeln!(
        out,
        "{prefix}log {id}: epoch {epoch}, snapshot at {base}, last entry {last}, \
         {transaction_count} transactions tracked{sealed}"
    )?)
}
