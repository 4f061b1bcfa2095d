//! The commands that call a running daemon: `status`, `top`, `explain`, `scan`, `skip`, `retry`,
//! `trim`, `recopy` and `log-level`.

use super::{
    AdminArgs, CommandError, ExplainArgs, Format, LogLevelArgs, RecopyArgs, RowFormat, ScanArgs,
    SkipArgs, StatusArgs, WaitArgs,
};
use crate::limits::{WAIT_CHECK_INTERVAL_MIN, WAIT_POLL_INTERVAL_MAX, WAIT_POLL_INTERVAL_MIN};
use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;
use untorn_api::proto::admin::{SkipRequest, StatusRequest};
use untorn_daemon::admin::Trimmed;
use untorn_daemon::admin::client::ClientError;
use untorn_daemon::admin::local::LocalClient;
use untorn_daemon::admin::scan::{JsonRows, ScanAt, csv_row};
use untorn_daemon::admin::status::Status;
use untorn_daemon::admin::top::Top;

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        Self::Failed(format!("standard output: {error}"))
    }
}

impl From<serde_json::Error> for CommandError {
    fn from(error: serde_json::Error) -> Self {
        Self::Failed(format!("standard output: {error}"))
    }
}

/// Prints the daemon's status.
///
/// # Errors
/// The daemon does not respond, or `--wait` times out. Otherwise, a daemon that is not ready is not
/// an error.
pub async fn status(args: &WaitArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let WaitArgs { status: args, wait, timeout } = args;
    let daemon = args.admin.daemon()?;
    let fetch_status = async |request| daemon.connect().await?.status_with(request).await;
    let status = if *wait {
        until_running(fetch_status, *timeout).await?
    } else {
        fetch_status(StatusRequest::default()).await?
    };
    match args.format {
        Format::Text => write!(out, "{status}")?,
        Format::Json => writeln!(out, "{}", serde_json::to_string(&status)?)?,
    }
    Ok(out.flush()?)
}

/// Polls until every stream is running and earlier commits are visible to readers. Prints what is
/// missing whenever that changes. It also waits for a stopped stream, which resumes by itself once
/// an operator has fixed its error.
pub(super) async fn until_running(
    fetch_status: impl AsyncFn(StatusRequest) -> Result<Status, ClientError>,
    timeout: Option<Duration>,
) -> Result<Status, CommandError> {
    let started_at = Instant::now();
    let mut last_printed = String::new();
    let polling = async {
        // Only a check that begins after the daemon has accepted a request covers asynchronous
        // commits.
        let mut accepted_at: Option<Instant> = None;
        let mut next_check_at = started_at;
        loop {
            let now = Instant::now();
            let request_check = now >= next_check_at;
            let missing = match (fetch_status(StatusRequest { request_check }).await, accepted_at) {
                (Ok(_), None) => {
                    accepted_at = Some(Instant::now());
                    continue;
                }
                // `now` precedes the request: the ages in a status do not include its time in transit.
                (Ok(status), Some(accepted_at)) => {
                    let waited = now - accepted_at;
                    let Some(missing) = status.missing(waited) else { return Ok(status) };
                    if request_check {
                        // A copy may take hours, and each check queries every source.
                        next_check_at = now + (waited / 4).max(WAIT_CHECK_INTERVAL_MIN);
                    }
                    missing
                }
                (Err(error @ ClientError::OtherInstallation(_)), _) => return Err(error.into()),
                (Err(error), _) => error.to_string(),
            };
            if missing != last_printed {
                eprintln!("waiting: {missing}");
                last_printed = missing;
            }
            let pause = started_at.elapsed() / 4;
            tokio::time::sleep(pause.clamp(WAIT_POLL_INTERVAL_MIN, WAIT_POLL_INTERVAL_MAX)).await;
        }
    };
    let Some(timeout) = timeout else { return polling.await };
    let status = tokio::time::timeout(timeout, polling).await;
    // The full text has already been printed.
    let missing = last_printed.lines().next().unwrap_or("no response");
    status.map_err(|_| CommandError::Failed(format!("timed out after {timeout:?}: {missing}")))?
}

/// Displays the daemon's status once a second, until the user quits or standard output is closed.
///
/// # Errors
/// The daemon does not respond. Once the screen is active, it waits for the daemon instead.
pub async fn top(args: &StatusArgs) -> Result<(), CommandError> {
    let daemon = args.admin.daemon()?;
    daemon.connect().await?;
    Ok(Top::new(daemon.address, args.format).run().await?)
}

/// Sets the daemon's log filter if one is given, and prints the filter in effect.
///
/// # Errors
/// The filter is invalid, or the daemon does not respond.
pub async fn log_level(
    args: &LogLevelArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let mut client = args.admin.connect().await?;
    writeln!(out, "{}", client.log_filter(args.filter.as_deref()).await?)?;
    Ok(out.flush()?)
}

/// Explains every transaction that matches.
///
/// # Errors
/// None matches, or the daemon does not respond.
pub async fn explain(
    args: &ExplainArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let explanations = args.admin.connect().await?.explain(&args.transaction).await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = u64::try_from(now.as_micros()).unwrap_or_default();
    for (i, explanation) in explanations.iter().enumerate() {
        match args.format {
            Format::Text => {
                write!(out, "{}{}", if i > 0 { "\n" } else { "" }, explanation.format_at(now))?
            }
            Format::Json => writeln!(out, "{}", serde_json::to_string(explanation)?)?,
        }
    }
    Ok(out.flush()?)
}

/// Skips a transaction that the replica rejects, and prints the transactions that depend on it.
///
/// # Errors
/// The replica is not rejecting that transaction, or the daemon does not respond.
pub async fn skip(args: &SkipArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let request = SkipRequest {
        transaction: args.transaction.clone().unwrap_or_default(),
        table: args.table.clone(),
    };
    let question = match &args.table {
        Some(table) => format!("Accept for good that table {table} differs from its source?"),
        None => {
            format!("Skip transaction {}? The replica will lack its writes.", request.transaction)
        }
    };
    let skipped =
        args.admin.connect_confirmed(&args.confirm, &question).await?.skip(request).await?;
    if !skipped.accepted.is_empty() {
        skipped.accepted.iter().try_for_each(|name| writeln!(out, "accepted as is: {name}"))?;
        return Ok(out.flush()?);
    }
    for (index, entry) in skipped.transaction.iter().chain(&skipped.dependents).enumerate() {
        let what = if index == 0 { "skipped" } else { "depends on it" };
        writeln!(out, "{what}: {} ({})", entry.transaction, entry.source_id)?;
    }
    for part in &skipped.left_out {
        writeln!(out, "omitted on {part}")?;
    }
    writeln!(
        out,
        "the replica lacks the skipped writes; to restore them, run untorn recopy with --table \
         NAME or --server NAME"
    )?;
    Ok(out.flush()?)
}

/// Immediately retries whatever the replica rejected, and the streams that stopped.
///
/// # Errors
/// The daemon does not respond.
pub async fn retry(args: &AdminArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let retried = args.connect().await?.retry().await?;
    if retried.tablets.is_empty() && retried.streams.is_empty() {
        writeln!(
            out,
            "nothing to retry: no transaction is rejected, and no stream or copy in this process \
             is waiting for a retry"
        )?;
    }
    for name in retried.tablets.iter().chain(&retried.streams) {
        writeln!(out, "retrying: {name}")?;
    }
    Ok(out.flush()?)
}

/// Garbage-collects old row versions, and prints what was removed and what remains.
///
/// # Errors
/// The daemon or a tablet does not respond.
pub async fn trim(args: &StatusArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    // Connect with the admin client first, because only its error says what to do when no daemon is
    // running.
    args.admin.connect().await?;
    let client = LocalClient::new(args.admin.daemon()?.address).map_err(CommandError::of)?;
    let trimmed = client.trim().await.map_err(CommandError::of)?;
    if args.format == Format::Json {
        writeln!(out, "{}", serde_json::json!(trimmed))?;
    } else {
        let Trimmed { versions, bytes, recent, pinned, pinned_by } = trimmed;
        writeln!(out, "collected {versions} versions, {bytes} bytes")?;
        writeln!(
            out,
            "{recent} old versions are retained under local.max_versions, until twice \
             local.max_transaction_duration has passed"
        )?;
        writeln!(out, "{pinned} more are pinned")?;
        pinned_by.iter().try_for_each(|who| writeln!(out, "  by {who}"))?;
    }
    Ok(out.flush()?)
}

/// Requests new copies, and prints which tables are affected.
///
/// # Errors
/// Nothing has that name, or the daemon does not respond.
pub async fn recopy(args: &RecopyArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let mut client = if args.all {
        args.admin
            .connect_confirmed(&args.confirm, "Replace all replicated rows in its replica?")
            .await?
    } else {
        args.admin.connect().await?
    };
    let copies = client.recopy(args.tablet.as_deref(), args.table.as_deref()).await?;
    if args.all && args.format == Format::Text {
        writeln!(out, "rebuilding the replica; untorn status shows the progress")?;
        return Ok(out.flush()?);
    }
    for (tablet, table) in copies {
        match args.format {
            Format::Text => writeln!(
                out,
                "copying {table} from {tablet} again; untorn status shows the progress"
            )?,
            Format::Json => {
                writeln!(out, "{}", serde_json::json!({ "tablet": tablet, "table": table }))?
            }
        }
    }
    Ok(out.flush()?)
}

/// Prints all rows of a table. The output is complete only if this succeeds.
///
/// # Errors
/// The daemon is not ready, does not respond, or stops responding before the last row.
pub async fn scan(args: &ScanArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let mut client = args.admin.connect().await?;
    if !args.after.is_empty() {
        if matches!(args.at, ScanAt::Time(_)) {
            return Err(CommandError::of(
                "--at TIME cannot be combined with --after, because the time may precede the \
                 commit that --after waits for",
            ));
        }
        client.wait_for(&args.after, args.timeout).await?;
    }
    let at = match args.at {
        ScanAt::Time(_) => args.at.or_safe(client.status().await?.safe_time),
        at => at,
    };
    let mut rows = client.scan(&args.table, at).await?;
    let json = JsonRows::new(&rows.columns, args.with_time);
    while let Some(page) = rows.next().await? {
        match args.format {
            RowFormat::Json => {
                let mut text = String::new();
                for row in &page {
                    json.row(row, &mut text).map_err(CommandError::of)?;
                }
                out.write_all(text.as_bytes())?;
            }
            RowFormat::Csv => {
                let mut bytes = Vec::new();
                for row in &page {
                    csv_row(row, args.with_time, &mut bytes);
                }
                out.write_all(&bytes)?;
            }
        }
    }
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use untorn_daemon::admin::sample_status::sample;
    use untorn_daemon::admin::status::StreamHealth;

    /// Waits for a daemon whose second stream is stopped until poll number `fixed_at`.
    async fn wait_for_daemon(
        timeout: Option<Duration>,
        fixed_at: usize,
    ) -> Result<Status, CommandError> {
        let polls = Cell::new(0);
        let fetch_status = async |_| {
            polls.set(polls.get() + 1);
            let mut status = Status { ready: true, ..sample() };
            if polls.get() >= fixed_at {
                status.streams[1].state = StreamHealth::Running;
            }
            Ok(status)
        };
        until_running(fetch_status, timeout).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_does_not_hide_an_invisible_commit() {
        let started_at = Instant::now();
        let fetch_status = async |_| {
            let mut status = Status { ready: true, ..sample() };
            status.streams[1].state = StreamHealth::Running;
            status.streams[0].durable = untorn_daemon::admin::status::Position::Lsn(1);
            // It committed shortly before the wait began.
            status.safe_time_lag_seconds = started_at.elapsed().as_secs_f64() + 0.1;
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(status)
        };
        assert!(until_running(fetch_status, Some(Duration::from_secs(600))).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_requests_few_checks() {
        let checks = Cell::new(0);
        let fetch_status = async |request: StatusRequest| {
            checks.set(checks.get() + u32::from(request.request_check));
            Ok(sample())
        };
        assert!(until_running(fetch_status, Some(Duration::from_secs(3600))).await.is_err());
        assert!((2..50).contains(&checks.get()), "{checks:?}");
    }

    #[test]
    fn a_lag_of_zero_does_not_prove_that_commits_are_visible() {
        let mut status = Status { ready: true, safe_time_lag_seconds: 0.0, ..sample() };
        status.streams[1].state = StreamHealth::Running;
        status.streams[0].tables_checked_seconds = Some(0.0);
        for (age, is_done) in [(None, false), (Some(3.0), false), (Some(1.0), true)] {
            status.streams[0].visible_as_of_seconds = age;
            assert_eq!(status.missing(Duration::from_secs(2)).is_none(), is_done, "{age:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_stopped_stream_until_it_is_fixed_or_times_out() {
        assert_eq!(wait_for_daemon(None, 3).await.unwrap().streams[1].state, StreamHealth::Running);
        let failure = wait_for_daemon(Some(Duration::from_secs(30)), usize::MAX).await.unwrap_err();
        assert_eq!(failure.exit_code(), 1);
        assert_eq!(
            failure.to_string(),
            "timed out after 30s: replication stopped: 1 of 2 streams stopped"
        );
    }
}
