//! `untorn promote`: ends replication for good, and says what is missing.

use super::{AdminArgs, CommandError, ConfirmArgs, Format, duration};
use crate::administrator::{Address, Administrator};
use crate::limits::DIRECTION_READ_TIMEOUT;
use crate::switchover::close_sources;
use clap::Args;
use serde_json::json;
use std::io::{self, Write};
use std::time::Duration;
use untorn_api::promotion::{
    Gap, PromoteAction, PromoteRequest, PromotedSequence, PromotedSource, RemainingStep, Report,
};
use untorn_core::pg_text::lsn::lsn;
use untorn_pg_client::Target;
use untorn_replica::{steps, way_back};

/// The number of sequences that the text lists.
const SEQUENCES_LISTED: usize = 10;

/// `untorn promote`.
#[derive(Args, Debug)]
pub struct PromoteArgs {
    /// Only report what a promotion would lose right now, and fail if the application would not work afterward
    #[arg(long, group = "action")]
    check: bool,
    /// Promote although transactions are missing, or may be
    #[arg(long, group = "action")]
    accept_loss: bool,
    /// After a promotion: complete untorn.missing from the source servers that have returned
    #[arg(long, group = "action")]
    update_missing: bool,
    /// After a loss: how far to move each sequence past its last known value [default: from its observed rate]
    #[arg(long, value_name = "N", conflicts_with = "update_missing")]
    sequence_margin: Option<u64>,
    /// The replica's database with an administrator's login, for the steps that untorn's role may not take.
    /// Repeat it for each server of the replica.
    /// env:VARIABLE and file:PATH read the URL from there
    #[arg(long, value_name = "URL", conflicts_with = "update_missing")]
    administrator: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// How long to wait for the backlog to be read, and to be applied, such as 30s or 5m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    admin: AdminArgs,
    /// Output format: text, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

pub(super) async fn promote(
    args: &PromoteArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let action = match args {
        PromoteArgs { check: true, .. } => PromoteAction::Check,
        PromoteArgs { accept_loss: true, .. } => PromoteAction::AcceptLoss,
        PromoteArgs { update_missing: true, .. } => PromoteAction::UpdateMissing,
        _ => PromoteAction::WithoutLoss,
    };
    let mut client = if args.check || args.update_missing {
        args.admin.connect().await?
    } else {
        args.admin
            .connect_confirmed(&args.confirm, "Promote its replica? Replication ends for good.")
            .await?
    };
    if let Some(url) = args.administrator.first()
        && is_promoted(url).await
        && client.promote(PromoteAction::Check, args.timeout).await?.promoted_at.is_empty()
    {
        return Err(CommandError::of(
            "nothing was changed: the database of --administrator is a primary, and this would promote another one",
        ));
    }
    let running = client.identify().await?.filter(|running| running.has_way_back);
    let request = PromoteRequest {
        action: action.into(),
        sequence_margin: args.sequence_margin,
        ..PromoteRequest::default()
    };
    let mut report = client.promote_with(request, args.timeout).await?;
    let has_promoted = !args.check && !args.update_missing && !report.promoted_at.is_empty();
    if has_promoted
        && let Some(running) = running
        && let Err(error) =
            Box::pin(close_sources(&args.admin.config.config, running.reversals, &mut report)).await
    {
        report
            .warnings
            .push(format!("the application is not locked out of the old primary: {error}"));
    }
    // A wrong URL must not prevent the promotion, or hide its report.
    let finished = finish_as_administrator(&args.administrator, &mut report).await;
    match args.format {
        Format::Text => write_text(&report, out)?,
        Format::Json => writeln!(out, "{}", to_json(&report))?,
    }
    out.flush()?;
    if report.promoted_at.is_empty() && !args.check {
        return Err(CommandError::of(
            "the replica was not promoted, because transactions may be lost; remove the causes \
             above, or run `untorn promote --accept-loss`",
        ));
    }
    finished.map_err(|error| {
        CommandError::of(format!("{error}; fix --administrator, and run this command again"))
    })?;
    if args.check && !report.gaps.is_empty() {
        return Err(CommandError::of(
            "the application may not work on the replica; close the gaps above",
        ));
    }
    Ok(())
}

/// Whether a database is the replica of this transaction log, or was until its promotion.
pub(super) async fn belongs_to_log(target: &Target, log_id: &str) -> Result<bool, CommandError> {
    Ok(way_back::progress(target).await?.is_some_and(|(found, _)| found == log_id))
}

/// Whether an administrator's URL leads to a database that has been promoted.
async fn is_promoted(url: &str) -> bool {
    let Ok(target) = Address::parse(url, "administrator").and_then(|address| address.target())
    else {
        return false;
    };
    matches!(
        tokio::time::timeout(DIRECTION_READ_TIMEOUT, way_back::is_promoted(&target)).await,
        Ok(Ok(true))
    )
}

/// Takes the remaining steps, and removes the gaps that they close, or will close at a promotion.
async fn finish_as_administrator(urls: &[String], report: &mut Report) -> Result<(), CommandError> {
    if urls.is_empty() {
        return Ok(());
    }
    let mut remaining = Vec::new();
    for url in urls {
        let mut server = Administrator::connect(Address::parse(url, "administrator")?).await?;
        if !belongs_to_log(&server.target, &report.log_id).await? {
            return Err(server.error("this database is not the daemon's replica"));
        }
        let failed = steps::run(&mut server.sql, &report.remaining_steps).await;
        remaining.extend(failed.map_err(|failure| server.error(&failure.message))?);
    }
    report.remaining_steps = remaining;
    report.gaps.retain(|gap| {
        !gap.has_step || report.remaining_steps.iter().any(|step| step.sql == gap.sql)
    });
    Ok(())
}

pub(super) fn write_gaps(gaps: &[Gap], out: &mut impl Write) -> io::Result<()> {
    for Gap { description, remedy, sql, .. } in gaps {
        writeln!(out, "gap: {description}; {remedy}{}", if sql.is_empty() { "" } else { ":" })?;
        sql.lines().try_for_each(|line| writeln!(out, "    {line}"))?;
    }
    Ok(())
}

pub(super) fn write_steps(
    server: &str,
    steps: &[RemainingStep],
    out: &mut impl Write,
) -> io::Result<()> {
    if !steps.is_empty() {
        writeln!(out, "left to an administrator of {server} (see --administrator):")?;
    }
    for RemainingStep { sql, error } in steps {
        error.lines().try_for_each(|line| writeln!(out, "    -- failed: {line}"))?;
        writeln!(out, "    {sql}")?;
    }
    Ok(())
}

pub(super) fn write_text(report: &Report, out: &mut impl Write) -> io::Result<()> {
    let Report { promoted_at, missing_committed, missing_prepared, .. } = report;
    let (state, listed) = match &promoted_at[..] {
        "" => ("not promoted".to_owned(), ""),
        at => (format!("promoted at {at}"), " (see untorn.missing)"),
    };
    match report.is_lossless() {
        true => writeln!(out, "{state}; no transaction is missing")?,
        false => writeln!(
            out,
            "{state}; transactions received and not applied: {missing_committed} committed, \
             {missing_prepared} only prepared{listed}"
        )?,
    }
    for PromotedSource { name, complete_through, is_read_to_end } in &report.sources {
        match (complete_through, is_read_to_end) {
            (0, _) => writeln!(out, "{name}: its position is unknown")?,
            (&at, true) => {
                writeln!(out, "{name}: accounted for up to {}, the end of its WAL", lsn(at))?
            }
            (&at, false) => writeln!(out, "{name}: accounted for up to {}", lsn(at))?,
        }
    }
    for PromotedSequence { name, value, margin } in report.sequences.iter().take(SEQUENCES_LISTED) {
        writeln!(out, "sequence {name}: continues after {value}, with a margin of {margin}")?;
    }
    if report.sequences.len() > SEQUENCES_LISTED {
        writeln!(out, "--format json lists all {} sequences", report.sequences.len())?;
    }
    report.risks.iter().try_for_each(|risk| writeln!(out, "risk: {risk}"))?;
    report.warnings.iter().try_for_each(|warning| writeln!(out, "warning: {warning}"))?;
    write_gaps(&report.gaps, out)?;
    write_steps("the replica", &report.remaining_steps, out)
}

fn to_json(report: &Report) -> serde_json::Value {
    let source = |PromotedSource { name, complete_through, is_read_to_end }: &PromotedSource| {
        let through = (*complete_through > 0).then(|| lsn(*complete_through));
        json!({ "name": name, "complete_through": through, "is_read_to_end": is_read_to_end })
    };
    let sequence = |PromotedSequence { name, value, margin }: &PromotedSequence| json!({ "name": name, "value": value, "margin": margin });
    let gap = |Gap { description, remedy, sql, .. }: &Gap| json!({ "description": description, "remedy": remedy, "sql": (!sql.is_empty()).then_some(sql) });
    let step = |RemainingStep { sql, error }: &RemainingStep| json!({ "sql": sql, "error": (!error.is_empty()).then_some(error) });
    json!({
        "promoted_at": Some(&report.promoted_at).filter(|at| !at.is_empty()),
        "is_lossless": report.is_lossless(),
        "missing_committed": report.missing_committed,
        "missing_prepared": report.missing_prepared,
        "sources": Vec::from_iter(report.sources.iter().map(source)),
        "sequences": Vec::from_iter(report.sequences.iter().map(sequence)),
        "risks": report.risks,
        "warnings": report.warnings,
        "gaps": Vec::from_iter(report.gaps.iter().map(gap)),
        "remaining_steps": Vec::from_iter(report.remaining_steps.iter().map(step)),
    })
}
