//! Checks how cost grows with size: each dimension of an installation is measured small and ten
//! times larger in one run.
//!
//! The replica is embedded, and all sources are databases on one server. Time runs from the
//! daemon's start, or from the first commit of the changes, until everything is visible. What
//! matters is the ratio: cost should grow no faster than size.

use crate::memory::{peak_memory_bytes, reset_peak};
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use untorn_control::admin::client::AdminClient;
use untorn_control::status::{CopyPhase, Status, StreamHealth};
use untorn_control::terminal::Format;
use untorn_tools::bench::CommonArgs;
use untorn_tools::bench::daemon::{Daemon, program, write_sections};
use untorn_tools::bench::process::cpu_seconds;
use untorn_tools::bench::server::{BenchServer, PUBLISHER_SETTINGS, ScratchDir};
use untorn_tools::bench::wait::until;

/// The name of the daemon.
const NAME: &str = "untorn";
/// How often the daemon's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an idle installation is measured.
const IDLE: Duration = Duration::from_secs(6);

/// The options of `scale`.
#[derive(Args, Debug)]
pub struct ScaleArgs {
    /// Dimensions to scale
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = Dimension::value_variants().to_vec()
    )]
    pub only: Vec<Dimension>,
    /// Size of the large run, as a multiple of the small one
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(2..=100)
    )]
    pub times: u64,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// The quantity that is scaled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Dimension {
    /// Published tables, with ten rows each
    Tables,
    /// Columns in a table of 1,000 rows
    Columns,
    /// Source databases, with 200 transactions each
    Sources,
    /// Rows in a table, which one transaction then updates
    Rows,
    /// Single-row transactions
    Transactions,
    /// Size in KiB of each of five values
    Values,
    /// Updates to each of 1,000 rows before they are scanned
    History,
}

/// The workload for one dimension at one size.
struct ScaledWork {
    sources: u64,
    /// The SQL that creates and fills the tables.
    setup: String,
    /// The SQL that then changes them, in `transactions` transactions.
    changes: String,
    transactions: u64,
}

impl ScaledWork {
    /// Adapts SQL to one source. A key may have only one writer, so each of several sources gets a
    /// separate table.
    fn for_database(&self, sql: &str, database: &str) -> String {
        if self.sources == 1 {
            return sql.to_owned();
        }
        sql.replace("items", &format!("items_of_{database}"))
    }
}

impl Dimension {
    /// The smaller size.
    fn small(self) -> u64 {
        match self {
            Self::Tables => 40,
            Self::Columns => 30,
            Self::Sources => 2,
            Self::Rows => 20_000,
            Self::Transactions => 2_000,
            Self::Values => 2_048,
            Self::History => 10,
        }
    }

    fn work(self, size: u64) -> ScaledWork {
        let rows = |rows: u64| {
            format!(
                "CREATE TABLE items (id int PRIMARY KEY, n int, body text);
                 INSERT INTO items SELECT s, 0, md5(s::text) FROM generate_series(1, {rows}) s"
            )
        };
        let repeat = |count: u64, change: &str| {
            format!("DO $$ BEGIN FOR t IN 1..{count} LOOP {change}; COMMIT; END LOOP; END $$")
        };
        let one = "UPDATE items SET n = n + 1 WHERE id = 1 + t % 1000";
        let all = "UPDATE items SET n = n + 1";
        let work =
            |setup, changes, transactions| ScaledWork { sources: 1, setup, changes, transactions };
        match self {
            Self::Tables => {
                let table = "
                    EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY, n int, body text)', t);
                    EXECUTE format('INSERT INTO t%s SELECT s, 0, md5(s::text)
                                    FROM generate_series(1, 10) s', t)";
                work(
                    repeat(size, table),
                    repeat(size, "EXECUTE format('UPDATE t%s SET n = 1 WHERE id = 1', t)"),
                    size,
                )
            }
            Self::Columns => {
                let columns: Vec<_> =
                    (0..size).map(|index| format!("c{index} text DEFAULT 'some text'")).collect();
                let setup = format!(
                    "CREATE TABLE items (id int PRIMARY KEY, n int, {});
                     INSERT INTO items (id, n) SELECT s, 0 FROM generate_series(1, 1000) s",
                    columns.join(", ")
                );
                work(setup, all.into(), 1)
            }
            Self::Sources => {
                ScaledWork { sources: size, ..work(rows(1_000), repeat(200, one), 200 * size) }
            }
            Self::Rows => work(rows(size), all.into(), 1),
            Self::Transactions => work(rows(1_000), repeat(size, one), size),
            Self::Values => {
                // An MD5 hash has 32 characters, so 32 of them make one KiB.
                let setup = format!(
                    "CREATE TABLE items (id int PRIMARY KEY, n int, body text);
                     INSERT INTO items SELECT s, 0, repeat(md5(s::text), {size} * 32)
                     FROM generate_series(1, 5) s"
                );
                work(setup, repeat(5, "UPDATE items SET body = body || '.' WHERE id = t"), 5)
            }
            Self::History => work(rows(1_000), repeat(size, all), size),
        }
    }
}

/// The cost of one step at one size.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Cost {
    pub size: u64,
    /// Seconds until everything was visible.
    pub seconds: f64,
    /// CPU seconds of the daemon.
    pub cpu_seconds: f64,
    /// CPU seconds of the source server.
    pub source_cpu_seconds: f64,
    /// The daemon's peak memory during the step.
    pub memory_bytes: u64,
}

/// The cost of one step at both sizes.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct ScaleResult {
    pub dimension: Dimension,
    /// `copy`, `changes`, `scan`, or `idle` (which has the same duration at both sizes).
    pub step: &'static str,
    /// The cost at the smaller size.
    pub small: Cost,
    /// The cost at the larger size.
    pub large: Cost,
}

/// Measures the cost of one step for the daemon and the source server.
struct CostMeter<'a> {
    daemon: &'a Daemon,
    server: &'a BenchServer,
    size: u64,
    started_at: Instant,
    /// The daemon's CPU seconds when the step started.
    daemon_cpu: f64,
    /// The server's CPU seconds when the step started.
    server_cpu: f64,
}

impl<'a> CostMeter<'a> {
    fn begin(daemon: &'a Daemon, server: &'a BenchServer, size: u64) -> Self {
        reset_peak(daemon.pid());
        let daemon_cpu = cpu_seconds(daemon.pid());
        let server_cpu = cpu_seconds(server.pid());
        Self { daemon, server, size, started_at: Instant::now(), daemon_cpu, server_cpu }
    }

    fn end(&self) -> Cost {
        Cost {
            size: self.size,
            seconds: self.started_at.elapsed().as_secs_f64(),
            cpu_seconds: cpu_seconds(self.daemon.pid()) - self.daemon_cpu,
            source_cpu_seconds: cpu_seconds(self.server.pid()) - self.server_cpu,
            memory_bytes: peak_memory_bytes(self.daemon.pid()),
        }
    }
}

/// Measures every requested dimension.
///
/// # Errors
/// Fails if a server or the daemon fails.
pub async fn scale(args: &ScaleArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let dir = args.output.scratch_dir("scale");
    if args.output.format == Format::Text {
        writeln!(
            out,
            "{:<13} {:<8} {:>19}  {:>16} {:>6}  {:>16} {:>6}  {:>16}  {:>13} {:>6}",
            "dimension",
            "step",
            "size",
            "seconds",
            "ratio",
            "CPU s",
            "ratio",
            "source CPU s",
            "MiB",
            "ratio"
        )?;
    }

    for &dimension in &args.only {
        let small = measure(args, dimension, dimension.small(), &dir.path.join("small")).await?;
        let large =
            measure(args, dimension, dimension.small() * args.times, &dir.path.join("large"))
                .await?;
        for ((step, small), (_, large)) in small.into_iter().zip(large) {
            print(args.output.format, out, &ScaleResult { dimension, step, small, large })?;
        }
    }
    Ok(())
}

/// Returns the cost of each step at one size.
async fn measure(
    args: &ScaleArgs,
    dimension: Dimension,
    size: u64,
    dir: &Path,
) -> io::Result<Vec<(&'static str, Cost)>> {
    let dir = ScratchDir { path: dir.to_owned() };
    let work = dimension.work(size);
    let slots = format!("max_replication_slots={}", 2 * work.sources + 10);
    let senders = format!("max_wal_senders={}", 2 * work.sources + 10);
    let settings =
        [&PUBLISHER_SETTINGS[..], &[&slots, &senders, "max_connections=400", "fsync=off"]].concat();
    let server = BenchServer::start(&args.pg_bin, &dir.path.join("source"), &settings).await?;
    let at_server = server.connect("postgres").await?;
    let databases: Vec<String> = (0..work.sources).map(|index| format!("source_{index}")).collect();
    for database in &databases {
        at_server.run(&format!("CREATE DATABASE {database}")).await?;
        let at_source = server.connect(database).await?;
        at_source.run("SET synchronous_commit = off").await?;
        at_source.run(&work.for_database(&work.setup, database)).await?;
        at_source.run("CREATE PUBLICATION untorn FOR ALL TABLES; ANALYZE").await?;
    }

    let admin = write_sections(NAME, &sections(&server, &databases), &dir.path)?;
    let mut daemon = Daemon::start(NAME, &dir.path)?;
    let mut steps = Vec::new();

    let step = CostMeter::begin(&daemon, &server, size);
    let copied = |status: &Status| {
        status.ready && status.streams.iter().all(|s| s.copy.state == CopyPhase::Done)
    };
    until_status(&admin, copied).await?;
    steps.push(("copy", step.end()));

    let step = CostMeter::begin(&daemon, &server, size);
    for database in &databases {
        let at_source = server.connect(database).await?;
        at_source.run("SET synchronous_commit = off").await?;
        at_source.run(&work.for_database(&work.changes, database)).await?;
    }

    let is_visible = |status: &Status| {
        status.transactions.committed_total >= work.transactions
            && status.transactions.committed_not_applied == 0
    };
    until_status(&admin, is_visible).await?;
    steps.push(("changes", step.end()));

    if dimension == Dimension::History {
        let step = CostMeter::begin(&daemon, &server, size);
        let mut scan = program()?;
        scan.args(["scan", "--admin", &admin, "--table", "public.items"]).stdout(Stdio::null());
        let scanned = scan.status()?;
        if !scanned.success() {
            return Err(io::Error::other(format!("untorn scan: {scanned}")));
        }
        steps.push(("scan", step.end()));
    }

    // These dimensions can cost something even while nothing is written.
    if matches!(dimension, Dimension::Tables | Dimension::Sources) {
        let step = CostMeter::begin(&daemon, &server, size);
        tokio::time::sleep(IDLE).await;
        steps.push(("idle", step.end()));
    }
    daemon.stop()?;
    Ok(steps)
}

/// Returns the sections of a configuration that replicates these databases into embedded tablets.
fn sections(server: &BenchServer, databases: &[String]) -> String {
    let mut sections = "[source]\nkind = 'postgres'\n".to_owned();
    for database in databases {
        let url = server.url(database);
        sections += &format!(
            "[[source.servers]]\nname = '{database}'\nurl = '{url}'\n\
             publication = 'untorn'\nslot = '{database}'\n"
        );
    }
    sections + "[replica]\nkind = 'embedded'"
}

/// Waits until the daemon's status satisfies `is_done`.
async fn until_status(admin: &str, is_done: impl Fn(&Status) -> bool) -> io::Result<()> {
    let mut client = None;
    until(async || {
        tokio::time::sleep(POLL_INTERVAL).await;
        if client.is_none() {
            client = AdminClient::connect(admin).await.ok();
        }
        let Some(connected) = &mut client else { return Ok(false) };
        let status = connected.status().await.map_err(io::Error::other)?;
        match status.streams.iter().find(|stream| stream.state == StreamHealth::Stopped) {
            Some(stopped) => Err(io::Error::other(format!(
                "{} is stopped: {}",
                stopped.name,
                stopped.cause.clone().unwrap_or_default()
            ))),
            None => Ok(is_done(&status)),
        }
    })
    .await
}

fn print(format: Format, out: &mut impl Write, result: &ScaleResult) -> io::Result<()> {
    let ScaleResult { dimension, step, small, large } = result;
    let mib = |cost: &Cost| cost.memory_bytes as f64 / f64::from(1 << 20);
    // Values below 0.01 are too small for a meaningful ratio.
    let times = |small: f64, large: f64| {
        if small < 0.01 { "-".to_owned() } else { format!("{:.1}", large / small) }
    };
    let both = |small: f64, large: f64| format!("{small:.2} → {large:.2}");
    match format {
        Format::Json => writeln!(out, "{}", serde_json::to_string(result)?)?,
        Format::Text => writeln!(
            out,
            "{:<13} {step:<8} {:>19}  {:>16} {:>6}  {:>16} {:>6}  {:>16}  {:>13} {:>6}",
            dimension
                .to_possible_value()
                .map(|value| value.get_name().to_owned())
                .unwrap_or_default(),
            format!("{} → {}", small.size, large.size),
            both(small.seconds, large.seconds),
            times(small.seconds, large.seconds),
            both(small.cpu_seconds, large.cpu_seconds),
            times(small.cpu_seconds, large.cpu_seconds),
            both(small.source_cpu_seconds, large.source_cpu_seconds),
            format!("{:.0} → {:.0}", mib(small), mib(large)),
            times(mib(small), mib(large)),
        )?,
    }
    out.flush()
}
