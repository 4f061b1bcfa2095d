//! `untorn switchover --back FILE`: a reversal into a direction that was set up by hand, and gets its own daemon.

mod direction;

use super::ReversalArgs;
use super::reversal::drop_slot;
use crate::CommandError;
use crate::components::log_engine;
use crate::init::read_catalog;
use crate::limits::{SWITCHOVER_LOCK_TIMEOUT, SWITCHOVER_POLL_INTERVAL};
use crate::promote::write_text;
use direction::Direction;
use futures::future::try_join_all;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use untorn_api::promotion::{PromoteAction, Report};
use untorn_api::source::Source;
use untorn_core::problem::command;
use untorn_daemon::admin::client::AdminClient;
use untorn_daemon::config::{self, Vars};
use untorn_replica::way_back::{self, Standstill};
use untorn_schema::{History, SourceCatalogs, Watch};

pub(super) async fn switchover(
    file: &Path,
    only_checks: bool,
    args: &ReversalArgs,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    let vars = config::process_vars();
    // These variables override the running direction's keys.
    let others: Vars = vars
        .clone()
        .into_iter()
        .filter(|(name, _)| !name.to_uppercase().starts_with("UNTORN__"))
        .collect();
    let forward = Box::pin(Direction::load(&args.admin.config.config, &vars)).await;
    let (forward, back) = match (forward, Box::pin(Direction::load(file, &others)).await) {
        // One cause, such as a revoked privilege, may need a fix for each of them.
        (Err(CommandError::Failed(first)), Err(second)) => {
            return Err(CommandError::of(format!("{first}\n{second}")));
        }
        (forward, back) => (forward?, back?),
    };
    back.require_opposite_servers(&forward)?;
    let mut daemon = args.admin.connect().await?;
    let report = daemon.promote(PromoteAction::Check, args.timeout).await?;
    if !forward.belongs_to(&report.log_id).await? {
        return Err(CommandError::of(format!(
            "the daemon does not run {}; correct --admin",
            forward.file
        )));
    }
    let log = log_engine(&back.flow.log)?.inspect().await.map_err(CommandError::of)?;
    match (report.promoted_at.is_empty(), log) {
        (true, None) => {
            back.check_way_back(&forward).await?;
            writeln!(out, "{} can replicate back without a copy", back.file)?;
            if forward.flow.replica.follow_schema && !back.flow.replica.follow_schema {
                writeln!(
                    out,
                    "warning: {} lacks replica.follow_schema, so migrations will not follow back",
                    back.file
                )?;
            }
            if only_checks {
                return Ok(write_text(&report, out)?);
            }
            out.flush()?;
            args.confirm.ask_about(
                &forward.flow.config,
                "Promote its replica, and make its sources the new replica?",
            )?;
            Box::pin(reverse(&forward, &back, &mut daemon, args.timeout, out)).await?;
        }
        (false, _) if only_checks => return Ok(write_text(&report, out)?),
        // An earlier run has done everything but its last step.
        (false, Some(log))
            if back.belongs_to(&log.log_id).await? && !back.is_promoted().await? => {}
        (_, Some(_)) => {
            return Err(CommandError::of(format!(
                "{} has a transaction log; use a new data_dir or log.name in {}",
                back.flow.log, back.file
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
    if forward.flow.replica.follow_schema {
        writeln!(
            out,
            "dropped the old direction's slots and event triggers; `untorn init` creates the triggers again"
        )?;
    }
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
    let started_at = Instant::now();
    let mut printed = Vec::new();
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
    back.flow.scratch_dir()?;
    until_lossless(daemon, timeout, out).await?;
    let stopped_at = Instant::now();
    let servers = back.readers.values().zip(forward.writers.values());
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
        let starts = back.flow.create_slots().await?;
        try_join_all(standstills.into_iter().map(Standstill::end)).await?;
        if back.flow.replica.follow_schema {
            adopt_schema(forward, back).await?;
        }
        let tables = back.flow.table_names().await?;
        back.flow.adopt_rows(starts, &tables, timeout.max(SWITCHOVER_LOCK_TIMEOUT)).await
    };
    Box::pin(prepared).await.map_err(|error| needs_rebuild(back, error))?;
    write_text(&report, out)?;
    writeln!(out, "applications can write to the new primary, after {:.2?}", stopped_at.elapsed())?;
    Ok(out.flush()?)
}

async fn adopt_schema(forward: &Direction, back: &Direction) -> Result<(), CommandError> {
    let mut catalogs = SourceCatalogs::new();
    for reader in back.readers.values() {
        let catalog = read_catalog(&mut Watch::new(reader.target.clone())).await?;
        catalogs.insert(reader.target.name().to_owned(), catalog);
    }
    for (target, successor) in back.writers.values().zip(forward.writers.values()) {
        way_back::adopt_schema(target, &catalogs, successor, History::Same).await?;
    }
    Ok(())
}

/// Drops the old direction's slots, unless they reveal a writer that has returned.
async fn drop_slots(forward: &Direction, report: &Report) -> Result<(), CommandError> {
    if report.missing_committed + report.missing_prepared > 0 {
        return Err(CommandError::of(
            "the old sources have been written to since the promotion, so their slots are kept; \
             review untorn.missing, and run `untorn recopy --all` for the way back",
        ));
    }
    for source in &forward.flow.sources {
        let is_read =
            report.sources.iter().any(|read| read.name == source.name() && read.is_read_to_end);
        if !is_read && source.describe_slot().await.map_err(CommandError::of)?.is_some() {
            return Err(CommandError::of(format!(
                "{} was not read to its end, so its slot is kept; see `untorn status`, and run \
                 this command again",
                source.name()
            )));
        }
        drop_slot(source)
            .await
            .map_err(|error| CommandError::of(format!("{error}; run the command again")))?;
        source.drop_event_triggers().await;
    }
    Ok(())
}
