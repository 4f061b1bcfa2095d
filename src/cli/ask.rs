//! Commands that ask a running daemon: `status`, `top`, `explain`, `scan`, `recopy`, `log-level`.

use super::{
    AdminArgs, CommandError, ExplainArgs, Format, LogLevelArgs, RecopyArgs, RowFormat, ScanArgs, SkipArgs, StatusArgs,
    WaitArgs,
};
use crate::admin::Trimmed;
use crate::admin::client::{AdminClient, ClientError};
use crate::admin::local::LocalClient;
use crate::admin::scan::{JsonRows, ScanAt, csv_row};
use crate::admin::status::Status;
use crate::admin::top::Top;
use crate::proto::admin::SkipRequest;
use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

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

/// Prints what the daemon does.
///
/// # Errors
/// When it does not answer. A daemon that is not ready is an answer, unless it is waited for and the time for that is over.
pub async fn status(args: &WaitArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let WaitArgs { status: args, wait, timeout } = args;
    let address = args.admin.address()?;
    let ask = async || AdminClient::connect(address.clone()).await?.status().await;
    let status = if *wait { until_running(ask, *timeout).await? } else { ask().await? };
    match args.format {
        Format::Text => write!(out, "{status}")?,
        Format::Json => writeln!(out, "{}", serde_json::to_string(&status)?)?,
    }
    Ok(out.flush()?)
}

/// Asks until readers see what was committed before, and every stream runs. What is missing is said each time that it is something
/// else. A stopped stream is waited for, too: it goes on by itself once an operator has fixed its error.
async fn until_running(
    ask: impl AsyncFn() -> Result<Status, ClientError>,
    timeout: Option<Duration>,
) -> Result<Status, CommandError> {
    let (mut said, begun) = (String::new(), Instant::now());
    let asked = async {
        loop {
            let missing = match ask().await {
                Ok(status) => match status.missing(begun.elapsed()) {
                    Some(missing) => missing,
                    None => return status,
                },
                Err(error) => error.to_string(),
            };
            if missing != said {
                eprintln!("waiting: {missing}");
                said = missing;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let Some(timeout) = timeout else { return Ok(asked.await) };
    let status = tokio::time::timeout(timeout, asked).await;
    // All of it was said already.
    let missing = said.lines().next().unwrap_or("no answer");
    status.map_err(|_| CommandError::Failed(format!("gave up after {timeout:?}: {missing}")))
}

/// Shows what the daemon does, once a second, until somebody quits or reads no more.
///
/// # Errors
/// When the daemon does not answer; the screen then waits for it.
pub async fn top(args: &StatusArgs) -> Result<(), CommandError> {
    Ok(Top::new(args.admin.address()?, args.format).run().await?)
}

/// Prints what is logged, after a change where one is asked for.
///
/// # Errors
/// When it is no filter, or the daemon does not answer.
pub async fn log_level(args: &LogLevelArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let mut client = AdminClient::connect(args.admin.address()?).await?;
    writeln!(out, "{}", client.log_filter(args.filter.as_deref()).await?)?;
    Ok(out.flush()?)
}

/// Prints every transaction that fits.
///
/// # Errors
/// When none fits, or the daemon does not answer.
pub async fn explain(args: &ExplainArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let explanations = AdminClient::connect(args.admin.address()?).await?.explain(&args.transaction).await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = u64::try_from(now.as_micros()).unwrap_or_default();
    for (i, explanation) in explanations.iter().enumerate() {
        match args.format {
            Format::Text => write!(out, "{}{}", if i > 0 { "\n" } else { "" }, explanation.told_at(now))?,
            Format::Json => writeln!(out, "{}", serde_json::to_string(explanation)?)?,
        }
    }
    Ok(out.flush()?)
}

/// Gives up the transaction that the replica refuses, and prints which depend on it.
///
/// # Errors
/// When it refuses no such transaction, or the daemon does not answer.
pub async fn skip(args: &SkipArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let request = SkipRequest { transaction: args.transaction.clone().unwrap_or_default(), table: args.table.clone() };
    let skipped = AdminClient::connect(args.admin.address()?).await?.skip(request).await?;
    if !skipped.accepted.is_empty() {
        skipped.accepted.iter().try_for_each(|name| writeln!(out, "accepted as it is: {name}"))?;
        return Ok(out.flush()?);
    }
    for (number, given) in skipped.transaction.iter().chain(&skipped.dependents).enumerate() {
        let what = if number == 0 { "skipped" } else { "depends on it" };
        writeln!(out, "{what}: {} ({})", given.transaction, given.source_id)?;
    }
    for part in &skipped.left_out {
        writeln!(out, "left out at {part}")?;
    }
    writeln!(out, "the replica lacks the skipped writes; untorn recopy --table NAME or --server NAME brings them")?;
    Ok(out.flush()?)
}

/// Has what the replica refused, and streams that stopped, tried again at once.
///
/// # Errors
/// When the daemon does not answer.
pub async fn retry(args: &AdminArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let retried = AdminClient::connect(args.address()?).await?.retry().await?;
    if retried.tablets.is_empty() && retried.streams.is_empty() {
        writeln!(out, "nothing is refused, and no stream or copy of this process waits to be tried again")?;
    }
    for name in retried.tablets.iter().chain(&retried.streams) {
        writeln!(out, "tries again: {name}")?;
    }
    Ok(out.flush()?)
}

/// Collects old versions, and prints what went and what is left.
///
/// # Errors
/// When the daemon or a tablet does not answer.
pub async fn trim(args: &StatusArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    // Only this one says what to do when there is no daemon.
    AdminClient::connect(args.admin.address()?).await?;
    let client = LocalClient::new(args.admin.address()?).map_err(CommandError::of)?;
    let trimmed = client.trim().await.map_err(CommandError::of)?;
    if args.format == Format::Json {
        writeln!(out, "{}", serde_json::json!(trimmed))?;
    } else {
        let Trimmed { versions, bytes, recent, pinned, pinned_by } = trimmed;
        writeln!(out, "collected {versions} versions, {bytes} bytes")?;
        writeln!(
            out,
            "{recent} old versions stay by local.max_versions, until twice local.max_transaction_duration has passed"
        )?;
        writeln!(out, "{pinned} more are pinned")?;
        pinned_by.iter().try_for_each(|who| writeln!(out, "  by {who}"))?;
    }
    Ok(out.flush()?)
}

/// Asks for new copies, and prints of what.
///
/// # Errors
/// When there is nothing of that name, or the daemon does not answer.
pub async fn recopy(args: &RecopyArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let mut client = AdminClient::connect(args.admin.address()?).await?;
    for (tablet, table) in client.recopy(args.tablet.as_deref(), args.table.as_deref()).await? {
        match args.format {
            Format::Text => writeln!(out, "{table} of {tablet} is copied again; untorn status shows how far it is")?,
            Format::Json => writeln!(out, "{}", serde_json::json!({ "tablet": tablet, "table": table }))?,
        }
    }
    Ok(out.flush()?)
}

/// Prints all rows of a table. What was printed counts only if this succeeds.
///
/// # Errors
/// When the daemon is not ready, does not answer, or stops answering before the last row.
pub async fn scan(args: &ScanArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let mut client = AdminClient::connect(args.admin.address()?).await?;
    if !args.after.is_empty() {
        if matches!(args.at, ScanAt::Time(_)) {
            return Err(CommandError::of(
                "--at TIME may lie before the commit that --after waits for; leave one of them out",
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
    use crate::admin::status::{StreamCondition, tests::sample};
    use std::cell::Cell;

    /// Waits for a daemon whose second stream is stopped until a look.
    async fn waited(timeout: Option<Duration>, fixed_at: usize) -> Result<Status, CommandError> {
        let looks = Cell::new(0);
        let ask = async || {
            looks.set(looks.get() + 1);
            let mut status = Status { ready: true, ..sample() };
            if looks.get() >= fixed_at {
                status.streams[1].state = StreamCondition::Running;
            }
            Ok(status)
        };
        until_running(ask, timeout).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_stream_is_waited_for_until_it_is_fixed_or_the_time_is_over() {
        assert_eq!(waited(None, 3).await.unwrap().streams[1].state, StreamCondition::Running);
        let failure = waited(Some(Duration::from_secs(30)), usize::MAX).await.unwrap_err();
        assert_eq!(failure.exit_code(), 1);
        assert_eq!(failure.to_string(), "gave up after 30s: replication stopped: 1 of 2 streams stopped");
    }
}
