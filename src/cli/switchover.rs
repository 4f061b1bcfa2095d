//! `untorn switchover`: a promotion without loss, after which the sources become the replica.
//!
//! The opposite direction makes its first cut in this process, from an empty copy, in a temporary
//! directory. Its transaction log is created from that last. So it exists only if both sides are
//! proved equal, and after any interruption a rebuild is both required and sufficient.

mod direction;

use super::components::{components, log_engine, postgres, settings, source_targets};
use super::limits::{SWITCHOVER_LOCK_TIMEOUT, SWITCHOVER_POLL_INTERVAL};
use super::program::spawn_worker;
use super::promote::write_text;
use super::{AdminArgs, CommandError, ConfirmArgs, duration, staging};
use clap::Args;
use direction::Direction;
use futures::future::try_join_all;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use untorn_api::access::{Keyring, audit};
use untorn_api::leader::StreamState;
use untorn_api::promotion::{PromoteAction, Report};
use untorn_api::source::Source;
use untorn_api::txn_log::Snapshot;
use untorn_applier::{Applier, Components, ExitReason, Leadership, recover};
use untorn_core::problem::command;
use untorn_core::record::LogPosition;
use untorn_daemon::admin::client::AdminClient;
use untorn_daemon::config::{self, DaemonConfig, LeaderConfig, Vars};
use untorn_replica::way_back::{self, Standstill};
use untorn_txn_log::{EngineConfig, MemoryLog};

/// `untorn switchover`.
#[derive(Args, Debug)]
pub struct SwitchoverArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// The configuration of the opposite direction, which has not run yet
    #[arg(long, value_name = "FILE")]
    back: PathBuf,
    /// Only check that configuration and its servers
    #[arg(long)]
    check: bool,
    /// How long to wait for the writers to stop, and for the backlog, such as 30s or 5m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) async fn switchover(
    args: &SwitchoverArgs,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let vars = config::process_vars();
    // These variables override the running direction's keys.
    let others: Vars = vars
        .clone()
        .into_iter()
        .filter(|(name, _)| !name.to_uppercase().starts_with("UNTORN__"))
        .collect();
    let forward = Box::pin(Direction::load(&args.admin.config.config, &vars)).await?;
    let back = Box::pin(Direction::load(&args.back, &others)).await?;
    back.require_opposite_servers(&forward)?;
    let mut daemon = args.admin.connect().await?;
    let report = daemon.promote(PromoteAction::Check, args.timeout).await?;
    if !forward.belongs_to(&report.log_id).await? {
        return Err(CommandError::of(format!(
            "the daemon does not run {}; correct --admin",
            forward.file
        )));
    }
    let log = log_engine(&back.log)?.inspect().await.map_err(CommandError::of)?;
    match (report.promoted_at.is_empty(), log) {
        (true, None) => {
            back.check_way_back(&forward).await?;
            writeln!(out, "{} can replicate back without a copy", back.file)?;
            if args.check {
                return Ok(write_text(&report, out)?);
            }
            out.flush()?;
            args.confirm.ask_about(
                &forward.config,
                "Promote its replica, and make its sources the new replica?",
            )?;
            Box::pin(reverse(&forward, &back, &mut daemon, args.timeout, out)).await?;
        }
        (false, _) if args.check => return Ok(write_text(&report, out)?),
        // An earlier run has done everything but its last step.
        (false, Some(log))
            if back.belongs_to(&log.log_id).await? && !back.is_promoted().await? => {}
        (_, Some(_)) => {
            return Err(CommandError::of(format!(
                "{} has a transaction log; use a new data_dir or log.name in {}",
                back.log, back.file
            )));
        }

        (false, None) => {
            try_join_all(back.writers.values().map(way_back::forget_promotion)).await?;
            return Err(needs_rebuild(&back, "rows may have changed since"));
        }
    }
    let report = daemon.promote(PromoteAction::UpdateMissing, args.timeout).await?;
    report.risks.iter().try_for_each(|risk| writeln!(out, "warning: {risk}"))?;
    drop_slots(&forward, &report).await?;
    Ok(writeln!(out, "stop the old daemon, and start: {}", command("run --config", &back.file))?)
}

fn needs_rebuild(back: &Direction, cause: impl std::fmt::Display) -> CommandError {
    CommandError::of(format!(
        "the replica is promoted and usable, but the way back needs a rebuild: {cause}\n\
         review `untorn promote --update-missing`, stop the old daemon, and run `untorn source \
         drop` for it; then start `{}`, and run `untorn recopy --all` there",
        command("run --config", &back.file)
    ))
}

async fn until_lossless(
    daemon: &mut AdminClient,
    timeout: Duration,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let (started_at, mut printed) = (Instant::now(), Vec::new());
    loop {
        out.flush()?;
        let report = daemon.promote(PromoteAction::Check, timeout).await?;
        if report.is_lossless() && report.promoted_at.is_empty() {
            return Ok(());
        } else if started_at.elapsed() >= timeout || !report.promoted_at.is_empty() {
            return Err(not_promoted(&report, out));
        }
        let prepared =
            (report.missing_prepared > 0).then(|| "transactions are prepared".to_owned());
        for risk in report.risks.into_iter().chain(prepared) {
            if !printed.contains(&risk) {
                writeln!(out, "waiting: {risk}")?;
                printed.push(risk);
            }
        }
        sleep(10 * SWITCHOVER_POLL_INTERVAL).await;
    }
}

fn not_promoted(report: &Report, out: &mut impl Write) -> CommandError {
    match write_text(report, out).and_then(|()| out.flush()) {
        Ok(()) if !report.promoted_at.is_empty() => {
            CommandError::of("somebody else has promoted the replica; run this command again")
        }
        Ok(()) => CommandError::of("nothing was changed; remove the causes above, and try again"),
        Err(error) => error.into(),
    }
}

async fn reverse(
    forward: &Direction,
    back: &Direction,
    daemon: &mut AdminClient,
    timeout: Duration,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let data_dir = &back.config.data_dir;
    let dir = std::fs::create_dir_all(data_dir).and_then(|()| tempfile::tempdir_in(data_dir));
    let dir = dir.map_err(|error| CommandError::of(format!("{}: {error}", data_dir.display())))?;
    let leader = LeaderConfig::InProcess { log: EngineConfig::Memory, listen: None };
    let temporary =
        DaemonConfig { data_dir: dir.path().into(), leader, staging: None, ..back.adopting() };
    let (mut log, settings) = (MemoryLog::default(), settings(&back.config));
    let sources = postgres(&back.source)?
        .into_iter()
        .map(|source| Arc::new(source.without_first_copy()) as _);
    let components = Components {
        leadership: Leadership::Local { log: Box::new(log.clone()), settings: settings.clone() },
        sources: sources.collect(),
        ..components(&temporary, &mut Keyring::default(), &spawn_worker)?
    };

    until_lossless(daemon, timeout, out).await?;
    let (stopped_at, servers) =
        (Instant::now(), back.readers.values().zip(forward.writers.values()));
    let mut standstills =
        try_join_all(servers.map(|(reader, writer)| Standstill::begin(&reader.target, writer)))
            .await?;
    let report = daemon.promote(PromoteAction::WithoutLoss, timeout).await?;
    if report.promoted_at.is_empty() || !report.is_lossless() {
        return Err(not_promoted(&report, out));
    }
    let prepared = async {
        let deadline = Instant::now() + SWITCHOVER_LOCK_TIMEOUT;
        let locks = standstills.iter_mut().zip(back.readers.values());
        let locked = try_join_all(locks.map(|(standstill, reader)| {
            standstill.lock(&reader.publication, &reader.tables, deadline)
        }))
        .await;
        try_join_all(back.writers.values().map(way_back::forget_promotion)).await?;
        locked?;
        first_cut(components, deadline).await?;
        try_join_all(standstills.into_iter().map(Standstill::end)).await?;

        for target in back.writers.values().filter(|_| back.replica.follow_schema) {
            way_back::adopt_schema(target, &source_targets(&back.config)?).await?;
        }
        staging::copy(&temporary, &back.config).await?;
        let mut replayed = recover(&mut log, "untorn-switchover", settings, None).await?;
        let (position, state) = replayed.coordinator.snapshot().map_err(CommandError::of)?;
        let (opened, snapshot) = (replayed.opened, Snapshot { position, state: state.into() });
        log_engine(&back.log)?
            .restore(&opened.log_id, opened.epoch, snapshot)
            .await
            .map_err(CommandError::of)
    };
    Box::pin(prepared).await.map_err(|error| needs_rebuild(back, error))?;
    write_text(&report, out)?;
    writeln!(out, "applications can write to the new primary, after {:.2?}", stopped_at.elapsed())?;
    Ok(out.flush()?)
}

/// Runs an applier until its first cut is durable.
async fn first_cut(components: Components, deadline: Instant) -> Result<(), CommandError> {
    let mut applier = Applier::start(components).await.map_err(CommandError::of)?;
    let inspector = applier.inspector();
    while !inspector.is_visible(LogPosition(1)) {
        // Writers are waiting, so no error is worth a retry.
        if let Some(failure) = inspector.apply_failures().pop() {
            return Err(failure.cause.into());
        }
        for (_, progress) in inspector.all_progress() {
            if let StreamState::Stopped { cause } = progress.state {
                return Err(cause.into());
            }
        }
        if Instant::now() >= deadline {
            return Err(CommandError::of("timed out creating its slots"));
        }
        if let Ok(exit) = tokio::time::timeout(SWITCHOVER_POLL_INTERVAL, applier.wait()).await {
            return Err(CommandError::of(exit));
        }
    }
    match applier.drain().await {
        ExitReason::Drained => Ok(()),
        exit => Err(CommandError::of(exit)),
    }
}

/// Drops the old direction's slots, unless they reveal a writer that has returned.
async fn drop_slots(forward: &Direction, report: &Report) -> Result<(), CommandError> {
    if report.missing_committed + report.missing_prepared > 0 {
        return Err(CommandError::of(
            "the old sources have been written to since the promotion, so their slots are kept; \
             review untorn.missing, and run `untorn recopy --all` for the way back",
        ));
    }
    for source in postgres(&forward.source)? {
        let is_read =
            report.sources.iter().any(|read| read.name == source.name() && read.is_read_to_end);
        if !is_read && source.describe_slot().await.map_err(CommandError::of)?.is_some() {
            return Err(CommandError::of(format!(
                "{} was not read to its end, so its slot is kept; see `untorn status`, and run \
                 this command again",
                source.name()
            )));
        }
        let outcome = source.drop_slot(true).await;
        audit(
            None,
            "source drop",
            &format!("slot {} of {}", source.slot(), source.name()),
            &outcome,
        );
        outcome.map_err(|error| CommandError::of(format!("{error}; run the command again")))?;
        source.drop_event_triggers().await;
    }
    Ok(())
}
