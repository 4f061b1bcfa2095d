//! Counts torn reads. Two-phase commits transfer money between accounts on different servers.
//! Native subscriptions and untorn replicate them concurrently into two databases on one server,
//! and a reader in each database repeatedly sums all balances. The sum never changes at the source,
//! so a read with a different sum has seen a partial transfer.

use super::TornArgs;
use super::daemon::{Daemon, Installation};
use super::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use super::transfers::{ACCOUNTS, BALANCE, TELLERS, start_sources, transfers};
use super::wait::until;
use futures::future::{join3, try_join_all};
use serde::Serialize;
use std::cell::Cell;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};
use untorn_daemon::terminal::Format;

struct Competitor {
    name: &'static str,
    /// Its database on the replica's server.
    database: &'static str,
}

const COMPETITORS: [Competitor; 2] = [
    Competitor { name: "postgres", database: "native" },
    Competitor { name: "untorn", database: "untorn" },
];

/// What a competitor's reader saw.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TornResult {
    pub servers: u16,
    pub competitor: &'static str,
    /// Transfers committed during the run.
    pub transactions: u64,
    pub reads: u64,
    /// Reads whose sum was wrong.
    pub torn_reads: u64,
    /// The largest deviation from the correct sum.
    pub worst: u64,
    /// Whether the rows matched the sources at the end.
    pub equal: bool,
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
            failed |= !result.equal || (result.competitor == "untorn" && result.torn_reads > 0);
            let TornResult { competitor, transactions, reads, torn_reads, worst, equal, .. } =
                &result;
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
    let sources = start_sources(&args.pg_bin, servers, dir).await?;
    let workers = [
        "max_logical_replication_workers=30",
        "max_worker_processes=40",
        "max_sync_workers_per_subscription=1",
    ];
    let settings = [&PUBLISHER_SETTINGS[..], &workers[..]].concat();
    let replica = BenchServer::start(&args.pg_bin, &dir.join("replica"), &settings).await?;
    Installation::new("untorn", &sources, &replica).install(dir).await?;
    let mut daemon = Daemon::start("untorn", dir)?;
    replica.connect("postgres").await?.run("CREATE DATABASE native").await?;
    let native = replica.connect("native").await?;
    native.run("CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL)").await?;
    let readers =
        try_join_all(COMPETITORS.map(|competitor| replica.connect(competitor.database))).await?;
    for (index, source) in sources.iter().enumerate() {
        let subscribe = format!(
            "CREATE SUBSCRIPTION native_{index} CONNECTION '{}' PUBLICATION untorn WITH \
             (two_phase = true)",
            source.conninfo("postgres")
        );
        native.run(&subscribe).await?;
    }

    // The transfers wait for both copies, and for the subscriptions to enable two-phase decoding,
    // which they do only after their copy.
    let total = u64::from(servers) * ACCOUNTS * BALANCE;
    until(async || {
        let enabled = "SELECT count(*) FROM pg_subscription WHERE subtwophasestate = 'e'";
        let mut ready = native.run(enabled).await? == Some(servers.to_string());
        for reader in &readers {
            ready &= sum(reader).await? == total;
        }
        Ok(ready)
    })
    .await?;

    let stop = Cell::new(false);
    let transferred = Cell::new(0);
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let tellers = (0..TELLERS).map(|teller| {
        transfers(&sources, teller, async || Instant::now() < deadline, &transferred)
    });
    let writing = async {
        // The readers continue until the replicas have caught up, and must stop after an error too.
        let equal = match try_join_all(tellers).await {
            Ok(_) => wait_until_equal(&sources, &replica).await,
            Err(error) => Err(error),
        };
        stop.set(true);
        equal
    };
    let (equal, first, second) =
        join3(writing, read(&readers[0], total, &stop), read(&readers[1], total, &stop)).await;
    let equal = equal?;
    let seen = [first?, second?];
    daemon.stop()?;
    for index in 0..servers {
        native.run(&format!("DROP SUBSCRIPTION native_{index}")).await?;
    }

    let mut results = Vec::new();
    for ((competitor, counts), equal) in COMPETITORS.iter().zip(seen).zip(equal) {
        results.push(TornResult {
            servers,
            competitor: competitor.name,
            transactions: transferred.get(),
            reads: counts.reads,
            torn_reads: counts.torn_reads,
            worst: counts.worst,
            equal,
        });
    }
    Ok(results)
}

/// Waits for each competitor's rows to match the sources', and returns for each whether they did.
async fn wait_until_equal(sources: &[BenchServer], replica: &BenchServer) -> io::Result<Vec<bool>> {
    let expected = hash(sources, "postgres").await?;
    let replica = std::slice::from_ref(replica);
    let mut equal = Vec::new();
    for Competitor { database, .. } in COMPETITORS {
        let waited = until(async || Ok(hash(replica, database).await? == expected)).await;
        equal.push(waited.is_ok());
    }
    Ok(equal)
}

#[derive(Default)]
struct ReadCounts {
    reads: u64,
    torn_reads: u64,
    /// The largest deviation from the correct sum.
    worst: u64,
}

/// Sums the balances until `stop` is set.
async fn read(session: &BenchSession, total: u64, stop: &Cell<bool>) -> io::Result<ReadCounts> {
    let mut counts = ReadCounts::default();
    while !stop.get() {
        let deviation = sum(session).await?.abs_diff(total);
        counts.reads += 1;
        if deviation > 0 {
            counts.torn_reads += 1;
        }
        counts.worst = counts.worst.max(deviation);
    }
    Ok(counts)
}

async fn sum(session: &BenchSession) -> io::Result<u64> {
    let sum = session.run("SELECT coalesce(sum(balance), 0) FROM accounts").await?;
    Ok(sum.and_then(|sum| sum.parse().ok()).unwrap_or_default())
}

/// Returns an order-independent hash of the rows on several servers.
async fn hash(servers: &[BenchServer], database: &str) -> io::Result<i128> {
    let mut hash = 0;
    for server in servers {
        let session = server.connect(database).await?;
        let part = session
            .run("SELECT coalesce(sum(hashtextextended(accounts::text, 0)), 0) FROM accounts")
            .await?;
        hash += part.and_then(|part| part.parse::<i128>().ok()).unwrap_or_default();
    }
    Ok(hash)
}
