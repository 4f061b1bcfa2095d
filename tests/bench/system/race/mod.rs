//! Compares how fast untorn and a native subscription apply a backlog.
//!
//! A *competitor* is one of the two systems, with or without synchronous commit. A *point* is one
//! workload. Each competitor has its own database on one replica server, and its slot is created
//! before the workload runs. So they all drain the same WAL, one after the other, while the source
//! is idle. A result counts only if the rows match the source.

mod ceiling;
mod latency;
mod report;
mod workload;

use crate::memory::memory_bytes;
use clap::Args;
use report::{Drain, Latency, latency_table, table};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;
use untorn_control::terminal::Format;
use untorn_tools::bench::CommonArgs;
use untorn_tools::bench::daemon::{Daemon, Installation};
use untorn_tools::bench::process::cpu_seconds;
use untorn_tools::bench::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use untorn_tools::bench::wait::{POLL_INTERVAL, TIMEOUT, until, until_true};
use workload::{RaceWorkload, TABLES, initial_rows};

/// The options of `race`.
#[derive(Args, Debug)]
pub struct RaceArgs {
    /// Workloads to run
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = [
            RaceWorkload::Small,
            RaceWorkload::Hot,
            RaceWorkload::Rows,
            RaceWorkload::Inserts,
        ]
    )]
    pub points: Vec<RaceWorkload>,
    /// Rows changed by each workload
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200_000,
        value_parser = clap::value_parser!(u64).range(1_000..)
    )]
    pub rows: u64,
    /// Seconds to measure latency after `small`: each competitor at half of its own throughput, and
    /// untorn also at half of the subscription's; 0 skips this
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(..=3600)
    )]
    pub latency_seconds: u64,
    /// Set untorn up with `init --local-log`
    #[arg(long)]
    pub local_log: bool,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// The first `server_version_num` at which a subscription applies large transactions while they are
/// being streamed.
const PARALLEL_SINCE: u32 = 160_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Competitor {
    name: &'static str,
    /// The name of the database, and of the subscription or installation.
    database: &'static str,
    /// Whether this is untorn rather than a subscription.
    untorn: bool,
    /// Whether commits wait for the WAL flush.
    durable: bool,
}

/// Each untorn installation directly follows the subscription that it is compared with.
const COMPETITORS: [Competitor; 4] = [
    Competitor { name: "postgres", database: "native_on", untorn: false, durable: true },
    Competitor { name: "untorn", database: "untorn_on", untorn: true, durable: true },
    Competitor { name: "postgres, off", database: "native_off", untorn: false, durable: false },
    Competitor { name: "untorn, off", database: "untorn_off", untorn: true, durable: false },
];

/// Runs the benchmark.
///
/// # Errors
/// Fails if a server or a competitor fails, or if a competitor's rows differ from the source's.
pub async fn race(args: &RaceArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let dir = args.output.scratch_dir("race");
    let mut all = Vec::new();
    let mut latencies = Vec::new();
    for &point in &args.points {
        let (drains, measured) = run_point(args, point, &dir.path.join(point.name())).await?;
        for drain in &drains {
            match args.output.format {
                Format::Json => writeln!(out, "{}", serde_json::to_string(drain)?)?,
                Format::Text => eprintln!(
                    "{} {}: {:.0} rows/s",
                    drain.point, drain.competitor, drain.rows_per_second
                ),
            }
            out.flush()?;
        }
        if args.output.format == Format::Json {
            for latency in &measured {
                writeln!(out, "{}", serde_json::to_string(latency)?)?;
            }
        }
        all.extend(drains);
        latencies.extend(measured);
    }
    if args.output.format == Format::Text {
        write!(out, "{}{}", table(&all), latency_table(&latencies))?;
    }
    out.flush()?;
    match all.iter().find(|drain| !drain.equal) {
        Some(drain) => Err(io::Error::other(format!(
            "{}: the replica differs from the source after workload {}",
            drain.competitor, drain.point
        ))),
        None => Ok(()),
    }
}

/// Runs one workload on new servers, with every competitor.
async fn run_point(
    args: &RaceArgs,
    point: RaceWorkload,
    dir: &Path,
) -> io::Result<(Vec<Drain>, Vec<Latency>)> {
    let source = BenchServer::start(&args.pg_bin, &dir.join("source"), &PUBLISHER_SETTINGS).await?;
    let replica = BenchServer::start(
        &args.pg_bin,
        &dir.join("replica"),
        // Otherwise the launcher may wait 5 s before it starts the second subscription.
        &["autovacuum=off", "max_wal_size=16GB", "wal_retrieve_retry_interval=50ms"],
    )
    .await?;
    let at_source = source.connect("postgres").await?;
    at_source.run(TABLES).await?;
    at_source.run(&initial_rows()).await?;
    at_source.run("CREATE PUBLICATION untorn FOR ALL TABLES").await?;
    for competitor in COMPETITORS {
        prepare(args, competitor, &source, &replica, dir).await?;
    }

    // The copies come last, or one installation's backlog would begin with the DDL of the next.
    for Competitor { database, .. } in COMPETITORS.iter().filter(|competitor| competitor.untorn) {
        let at_replica = replica.connect(database).await?;
        let mut daemon = Daemon::start(database, dir)?;
        until(async || Ok(count(&at_replica, "race").await? > 0)).await?;
        daemon.stop()?;
    }

    // Write the backlog while all competitors are stopped.
    at_source.run(&create_slot(ceiling::SLOT)).await?;
    at_source.run("SET synchronous_commit = off").await?;
    for sql in point.sql(args.rows) {
        at_source.run(&sql).await?;
    }

    let expected = hash(&at_source).await?;
    let mut drains: Vec<Drain> = Vec::new();
    for competitor in COMPETITORS {
        let at_replica = replica.connect(competitor.database).await?;
        at_replica.run("CHECKPOINT").await?;
        let wal_end = async || {
            let bytes = at_replica.run("SELECT pg_current_wal_insert_lsn() - '0/0'").await?;
            bytes.unwrap_or_default().parse::<u64>().map_err(io::Error::other)
        };
        let wal_start = wal_end().await?;
        let mut drain = drain(args, point, competitor, &source, &replica, dir).await?;
        drain.wal_bytes = wal_end().await? - wal_start;
        drain.equal = hash(&at_replica).await? == expected;
        if competitor.untorn
            && let Some(native) = drains.last()
        {
            drain.times_native = Some(drain.rows_per_second / native.rows_per_second);
        }
        drains.push(drain);
    }

    // The ceiling is measured last, with warm caches, so that no competitor had better conditions.
    let source_seconds = ceiling::seconds(&source).await?;
    for drain in &mut drains {
        drain.times_source = source_seconds / drain.seconds;
    }

    let mut latencies = Vec::new();
    if point == RaceWorkload::Small && args.latency_seconds > 0 {
        latencies =
            measure_latencies(args.latency_seconds, &drains, &source, &replica, dir).await?;
    }
    Ok((drains, latencies))
}

/// Measures each competitor's latency at half of the throughput that it reached in `drains`.
async fn measure_latencies(
    seconds: u64,
    drains: &[Drain],
    source: &BenchServer,
    replica: &BenchServer,
    dir: &Path,
) -> io::Result<Vec<Latency>> {
    let mut latencies = Vec::new();
    let mut native_load = None;
    for (competitor, drain) in COMPETITORS.into_iter().zip(drains) {
        let half = (drain.transactions_per_second / 2.0).max(1.0) as u64;
        // untorn also runs at the preceding subscription's load, because latencies are comparable
        // only at equal load.
        let loads = match native_load {
            Some(native_load) if competitor.untorn => vec![native_load, half],
            _ => vec![half],
        };
        native_load = Some(half);
        let at_replica = replica.connect(competitor.database).await?;
        let daemon = start(competitor, &at_replica, dir).await?;
        for load in loads {
            let latency =
                latency::measure(competitor.name, source, &at_replica, load, seconds).await?;
            latencies.push(latency);
        }
        stop(competitor, daemon, &at_replica, source).await?;
    }
    Ok(latencies)
}

/// Creates a competitor's database, and a subscription's slot.
async fn prepare(
    args: &RaceArgs,
    competitor: Competitor,
    source: &BenchServer,
    replica: &BenchServer,
    dir: &Path,
) -> io::Result<()> {
    let Competitor { database, untorn, durable, .. } = competitor;
    if untorn {
        let installation = Installation {
            options: if args.local_log { &["--local-log"] } else { &[] },
            replica_keys: if durable { "" } else { "synchronous_commit = false" },
            ..Installation::new(database, std::slice::from_ref(source), replica)
        };
        return installation.install(dir).await.map(drop);
    }
    replica.connect("postgres").await?.run(&format!("CREATE DATABASE {database}")).await?;
    let at_replica = replica.connect(database).await?;
    at_replica.run(TABLES).await?;
    at_replica.run(&initial_rows()).await?;
    let commit = if durable { "on" } else { "off" };
    let streaming = if at_replica.version().await? >= PARALLEL_SINCE { "parallel" } else { "on" };
    let subscribe = format!(
        "CREATE SUBSCRIPTION {database} CONNECTION '{}' PUBLICATION untorn \
         WITH (copy_data = false, enabled = false, create_slot = false, slot_name = '{database}', \
               streaming = {streaming}, synchronous_commit = {commit})",
        source.conninfo("postgres")
    );
    source.connect("postgres").await?.run(&create_slot(database)).await?;
    at_replica.run(&subscribe).await?;
    Ok(())
}

fn create_slot(name: &str) -> String {
    format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")
}

/// Lets a competitor drain its backlog.
async fn drain(
    args: &RaceArgs,
    point: RaceWorkload,
    competitor: Competitor,
    source: &BenchServer,
    replica: &BenchServer,
    dir: &Path,
) -> io::Result<Drain> {
    let at_replica = replica.connect(competitor.database).await?;
    let cpu_before = cpu_seconds(replica.pid());
    let started_at = Instant::now();
    let daemon = start(competitor, &at_replica, dir).await?;

    // This query finds the backend that applies the changes, whose memory is sampled.
    let applying = if competitor.untorn {
        "SELECT backend FROM untorn.progress"
    } else {
        "SELECT pid FROM pg_stat_subscription"
    };
    let mut peak = 0;
    let daemon_pid = daemon.as_ref().map(|daemon| daemon.pid());

    // The workload's last transaction inserts a row into `over`.
    while count(&at_replica, "over").await? == 0 {
        let pid = at_replica.run(applying).await?.and_then(|pid| pid.parse::<u32>().ok());
        peak = peak.max([pid, daemon_pid].into_iter().flatten().map(memory_bytes).sum());
        if started_at.elapsed() > TIMEOUT {
            return Err(io::Error::other(format!(
                "{} timed out on workload {}",
                competitor.name,
                point.name()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let seconds = started_at.elapsed().as_secs_f64();
    let daemon_cpu = daemon_pid.map_or(0.0, cpu_seconds);
    let cpu = cpu_seconds(replica.pid()) - cpu_before + daemon_cpu;
    stop(competitor, daemon, &at_replica, source).await?;
    let transactions = point.transactions(args.rows);
    let rows = point.transactions(args.rows) * point.rows_per_transaction(args.rows);
    Ok(Drain {
        point: point.name(),
        competitor: competitor.name,
        transactions,
        rows,
        seconds,
        transactions_per_second: transactions as f64 / seconds,
        rows_per_second: rows as f64 / seconds,
        cpu_seconds_per_million_rows: cpu * 1e6 / rows as f64,
        peak_memory_bytes: peak,
        // The caller fills in the remaining fields.
        equal: false,
        wal_bytes: 0,
        times_native: None,
        times_source: 0.0,
    })
}

/// Starts a competitor. Returns the daemon if the competitor is untorn.
async fn start(
    competitor: Competitor,
    at_replica: &BenchSession,
    dir: &Path,
) -> io::Result<Option<Daemon>> {
    if competitor.untorn {
        return Daemon::start(competitor.database, dir).map(Some);
    }
    at_replica.run(&format!("ALTER SUBSCRIPTION {} ENABLE", competitor.database)).await?;
    Ok(None)
}

/// Stops a competitor, and waits until its slot at the source is inactive.
async fn stop(
    Competitor { database, .. }: Competitor,
    daemon: Option<Daemon>,
    at_replica: &BenchSession,
    source: &BenchServer,
) -> io::Result<()> {
    match daemon {
        Some(mut daemon) => daemon.stop()?,
        None => {
            at_replica.run(&format!("ALTER SUBSCRIPTION {database} DISABLE")).await?;
        }
    }
    let at_source = source.connect("postgres").await?;
    until_true(&at_source, "SELECT NOT bool_or(active) FROM pg_replication_slots").await
}

/// Returns the row count and an order-independent hash of the rows.
async fn hash(session: &BenchSession) -> io::Result<Option<String>> {
    session
        .run(
            "SELECT count(*) || ' ' || coalesce(sum(hashtextextended(race::text, 0)), 0) FROM race",
        )
        .await
}

async fn count(session: &BenchSession, table: &str) -> io::Result<u64> {
    let result = session.run(&format!("SELECT count(*) FROM {table}")).await?;
    Ok(result.and_then(|answer| answer.parse().ok()).unwrap_or_default())
}
