//! `untorn demo --prefer-postgres`: the installation that users run, on temporary servers.
//!
//! It runs `untorn init` and `untorn run` as separate processes, and moves money between two shards
//! through a migration and a crash. Plain subscriptions replicate the same shards for comparison.

mod installation;
pub(super) mod programs;

use super::directory::DemoDir;
use super::{DemoArgs, DemoError};
use crate::bench::contest::{Contest, NATIVE, Outcome, Pauses};
use installation::Installation;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use untorn_control::terminal::Format;

const SHARDS: u16 = 2;
/// How long the transfers run by default, apart from the migration and the restart.
const SECONDS: u64 = 9;
/// An unoptimized build keeps up with this load on two cores.
const PAUSES: Pauses =
    Pauses { transfer: Duration::from_millis(20), read: Duration::from_millis(2) };
/// How long a replica may take to catch up.
const TIMEOUT: Duration = Duration::from_secs(120);
const MIGRATION: &str = "ALTER TABLE accounts ADD currency text NOT NULL DEFAULT 'EUR'";
/// How long a signal may take to be noticed, after it has already ended a child process.
const SIGNAL_DELAY: Duration = Duration::from_millis(200);

/// Runs the demo, prints its result, and returns whether untorn has kept its guarantees.
pub(super) async fn run(args: &DemoArgs, pg_bin: &Path) -> Result<bool, DemoError> {
    // The handlers come first, so that no signal leaves a server or a directory behind.
    let mut interrupted = std::pin::pin!(interruption()?);
    let dir = DemoDir::open(None)?;
    // For root, the servers run as another user, who must reach their directories.
    fs::set_permissions(dir.path(), Permissions::from_mode(0o711))?;

    // Dropping this future stops all processes, before the directory is removed.
    let result = tokio::select! {
        result = Box::pin(replicate(args, pg_bin, dir.path())) => result,
        () = &mut interrupted => return Err(DemoError::Interrupted),
    };
    // A terminal sends Ctrl-C to the servers too, and their errors would only be confusing.
    if result.is_err() && timeout(SIGNAL_DELAY, interrupted).await.is_ok() {
        return Err(DemoError::Interrupted);
    }

    let outcome = result?;
    print_outcome(&outcome, args.format)?;
    Ok(outcome.untorn.torn_reads == 0 && outcome.untorn.equal)
}

/// Returns a future that completes when the process is asked to end.
fn interruption() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

async fn replicate(args: &DemoArgs, pg_bin: &Path, dir: &Path) -> io::Result<Outcome> {
    let announce = |step: &str| match args.format {
        Format::Text => writeln!(io::stdout(), "{step}"),
        Format::Json => writeln!(io::stderr(), "{step}"),
    };

    announce("Starting two shards and a replica, as temporary PostgreSQL servers")?;
    let contest = Contest { timeout: TIMEOUT, ..Contest::start(pg_bin, SHARDS, dir).await? };
    announce("Setting them up: untorn init SHARD_1 SHARD_2 --to REPLICA")?;
    let installation = Installation::init(&contest, pg_bin, dir)?;
    announce("Copying the accounts: untorn run, and plain subscriptions for comparison")?;
    let mut daemon = Some(installation.start_daemon()?);
    installation.catch_up().await?;
    contest.subscribe().await?;
    // Subscriptions replicate no DDL. During the transfers, this would wait for a prepared
    // transaction, and block the worker that has to commit it.
    contest.replica.connect(NATIVE).await?.run(MIGRATION).await?;

    announce(&format!(
        "Moving money between the shards, while readers check that the total is {}",
        contest.total()
    ))?;
    let phase = Duration::from_secs(args.seconds.unwrap_or(SECONDS)) / 3;
    let events = async {
        sleep(phase).await;
        announce(
            "Adding a column on one shard after the other (the subscriptions got it by hand)",
        )?;
        for shard in &contest.sources {
            shard.connect("postgres").await?.run(MIGRATION).await?;
            installation.catch_up().await?;
        }

        sleep(phase).await;
        announce("Killing the daemon with SIGKILL, and starting it again")?;
        drop(daemon.take());
        daemon = Some(installation.start_daemon()?);
        installation.catch_up().await?;
        sleep(phase).await;
        Ok(())
    };
    let outcome = Box::pin(contest.run(PAUSES, events)).await?;

    announce("Comparing the replica's rows and schema with the shards': untorn verify")?;
    installation.verify().await?;
    Ok(outcome)
}

fn print_outcome(outcome: &Outcome, format: Format) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if format == Format::Json {
        return writeln!(out, "{}", serde_json::to_string(outcome)?);
    }
    let transfers = format!("{} transfers", outcome.transfers);
    writeln!(out, "\n{transfers:<18}  reads  torn reads  rows at the end")?;
    for (name, seen) in [("subscriptions", outcome.subscriptions), ("untorn", outcome.untorn)] {
        let rows = if seen.equal { "equal" } else { "DIFFERENT" };
        writeln!(out, "{name:<16}{:>9}  {:>10}  {rows}", seen.reads, seen.torn_reads)?;
    }
    writeln!(out, "\nA torn read saw half a transfer, and so a total that never existed.")
}
