//! Counts torn reads, while two-phase commits transfer money between servers as fast as they can.

use super::CommonArgs;
use super::contest::{Contest, Pauses, Reads, UNTORN};
use super::daemon::{Daemon, Installation};
use clap::Args;
use serde::Serialize;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use untorn_control::terminal::Format;

/// `untorn bench torn`.
#[derive(Args, Debug)]
pub struct TornArgs {
    /// Numbers of source servers; each value is one run
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [2, 4],
        value_parser = clap::value_parser!(u16).range(2..=8)
    )]
    pub servers: Vec<u16>,
    /// How long to run transfers, in seconds
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    pub seconds: u64,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// What a competitor's reader saw.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TornResult {
    pub servers: u16,
    pub competitor: &'static str,
    /// Transfers committed during the run.
    pub transactions: u64,
    #[serde(flatten)]
    pub seen: Reads,
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if a server or a competitor fails, if untorn's replica has a torn read, or if rows differ
/// at the end.
pub async fn torn(args: &TornArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let dir = args.output.scratch_dir("torn");
    if args.output.format == Format::Text {
        writeln!(out, "servers  system      transfers      reads  torn reads  max error  equal")?;
    }

    let mut failed = false;
    for &servers in &args.servers {
        for result in run(args, servers, &dir.path.join(servers.to_string())).await? {
            let TornResult { competitor, transactions, seen, .. } = result;
            let Reads { reads, torn_reads, worst, equal } = seen;
            failed |= !equal || (competitor == "untorn" && torn_reads > 0);
            match args.output.format {
                Format::Json => writeln!(out, "{}", serde_json::to_string(&result)?)?,
                Format::Text => writeln!(
                    out,
                    "{servers:>7}  {competitor:<10}  {transactions:>9}  {reads:>9}  \
                     {torn_reads:>10}  {worst:>9}  {equal}"
                )?,
            }
            out.flush()?;
        }
    }
    if failed {
        Err(io::Error::other(
            "untorn's replica had a torn read, or a replica differs from its sources",
        ))
    } else {
        Ok(())
    }
}

/// Runs the transfers on this many source servers, and returns a result for each competitor.
async fn run(args: &TornArgs, servers: u16, dir: &Path) -> io::Result<Vec<TornResult>> {
    let contest = Contest::start(&args.pg_bin, servers, dir).await?;
    Installation::new(UNTORN, &contest.sources, &contest.replica).install(dir).await?;
    let mut daemon = Daemon::start(UNTORN, dir)?;
    contest.subscribe().await?;
    let duration = async {
        tokio::time::sleep(Duration::from_secs(args.seconds)).await;
        Ok(())
    };
    let outcome = contest.run(Pauses::default(), duration).await?;
    daemon.stop()?;

    let transactions = outcome.transfers;
    let result = |competitor, seen| TornResult { servers, competitor, transactions, seen };
    Ok(vec![result("postgres", outcome.subscriptions), result("untorn", outcome.untorn)])
}
