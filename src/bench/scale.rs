//! Whether cost grows as the work does: each dimension of an installation small and ten times larger in one run.
//!
//! Embedded tablets, one server; several sources are databases of it. Time is from the daemon's start, or from the changes' first
//! commit, until readers see all of it. What matters are the ratios: about as much as the size, or less.

use super::ScaleArgs;
use super::daemon::{Daemon, write_embedded_config};
use super::process::{cpu_seconds, forget_peak, peak_memory_bytes};
use super::server::{BenchServer, Folder, PUBLISHER};
use super::wait::until;
use crate::admin::Format;
use crate::admin::client::AdminClient;
use crate::admin::status::{CopyPhase, Status, StreamCondition};
use clap::ValueEnum;
use serde::Serialize;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The daemon's name, and its slots'.
const NAME: &str = "untorn";
/// How often the daemon is asked how far it is.
const LOOK: Duration = Duration::from_millis(20);
/// How long an idle installation is watched.
const IDLE: Duration = Duration::from_secs(6);

/// What grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Dimension {
    /// Published tables, of ten rows each
    Tables,
    /// Columns of a table of 1,000 rows
    Columns,
    /// Source databases, with 200 transactions on each
    Sources,
    /// Rows of a table, and then of one transaction
    Rows,
    /// Transactions of one row
    Transactions,
    /// KiB of each of five values
    Values,
    /// Updates of each of 1,000 rows, before they are scanned
    History,
}

/// What a dimension comes to at one size.
struct ScaledWork {
    sources: u64,
    /// Makes the tables and their rows.
    before: String,
    /// What is done then, and in how many transactions.
    changes: String,
    transactions: u64,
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
        let each = |count: u64, change: &str| {
            format!("DO $$ BEGIN FOR t IN 1..{count} LOOP {change}; COMMIT; END LOOP; END $$")
        };
        let one = "UPDATE items SET n = n + 1 WHERE id = 1 + t % 1000";
        let all = "UPDATE items SET n = n + 1";
        let work = |before, changes, transactions| ScaledWork { sources: 1, before, changes, transactions };
        match self {
            Self::Tables => {
                let table = "EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY, n int, body text)', t);
                     EXECUTE format('INSERT INTO t%s SELECT s, 0, md5(s::text) FROM generate_series(1, 10) s', t)";
                work(each(size, table), each(size, "EXECUTE format('UPDATE t%s SET n = 1 WHERE id = 1', t)"), size)
            }
            Self::Columns => {
                let columns: Vec<_> = (0..size).map(|number| format!("c{number} text DEFAULT 'some text'")).collect();
                let before = format!(
                    "CREATE TABLE items (id int PRIMARY KEY, n int, {});
                     INSERT INTO items (id, n) SELECT s, 0 FROM generate_series(1, 1000) s",
                    columns.join(", ")
                );
                work(before, all.into(), 1)
            }
            Self::Sources => ScaledWork { sources: size, ..work(rows(1_000), each(200, one), 200 * size) },
            Self::Rows => work(rows(size), all.into(), 1),
            Self::Transactions => work(rows(1_000), each(size, one), size),
            Self::Values => {
                let before = format!(
                    "CREATE TABLE items (id int PRIMARY KEY, n int, body text);
                     INSERT INTO items SELECT s, 0, repeat(md5(s::text), {size} * 32) FROM generate_series(1, 5) s"
                );
                work(before, each(5, "UPDATE items SET body = body || '.' WHERE id = t"), 5)
            }
            Self::History => work(rows(1_000), each(size, all), size),
        }
    }
}

/// What one thing took at one size.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Cost {
    /// The size.
    pub size: u64,
    /// Seconds until readers saw all of it.
    pub seconds: f64,
    /// Processor seconds of the daemon.
    pub cpu_seconds: f64,
    /// Processor seconds of the source's server.
    pub source_cpu_seconds: f64,
    /// The most memory that the daemon had meanwhile.
    pub memory_bytes: u64,
}

/// One thing that was done at both sizes.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Grown {
    /// What grew.
    pub dimension: Dimension,
    /// `copy`, `changes`, `scan`, or `idle`, which lasts as long at both.
    pub step: &'static str,
    /// What it took at the smaller size.
    pub small: Cost,
    /// And at the larger one.
    pub large: Cost,
}

/// The daemon and the server under measurement.
struct ScaleRig<'a> {
    daemon: &'a Daemon,
    server: &'a BenchServer,
    size: u64,
    begun: Instant,
    /// Processor seconds of both until then.
    cpu: (f64, f64),
}

impl<'a> ScaleRig<'a> {
    fn begin(daemon: &'a Daemon, server: &'a BenchServer, size: u64) -> Self {
        forget_peak(daemon.pid());
        let cpu = (cpu_seconds(daemon.pid()), cpu_seconds(server.pid()));
        Self { daemon, server, size, begun: Instant::now(), cpu }
    }

    fn end(&self) -> Cost {
        Cost {
            size: self.size,
            seconds: self.begun.elapsed().as_secs_f64(),
            cpu_seconds: cpu_seconds(self.daemon.pid()) - self.cpu.0,
            source_cpu_seconds: cpu_seconds(self.server.pid()) - self.cpu.1,
            memory_bytes: peak_memory_bytes(self.daemon.pid()),
        }
    }
}

/// Measures every dimension that is asked for.
///
/// # Errors
/// A server or the daemon fails.
pub async fn scale(args: &ScaleArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let name = format!("untorn-scale-{}", std::process::id());
    let folder = Folder(args.output.dir.clone().unwrap_or_else(std::env::temp_dir).join(name));
    if args.output.format == Format::Text {
        writeln!(
            out,
            "{:<13} {:<8} {:>19}  {:>16} {:>6}  {:>16} {:>6}  {:>16}  {:>13} {:>6}",
            "dimension", "step", "size", "seconds", "times", "cpu s", "times", "source's cpu s", "MiB", "times"
        )?;
    }
    for &dimension in &args.only {
        let small = measure(args, dimension, dimension.small(), &folder.0.join("small")).await?;
        let large = measure(args, dimension, dimension.small() * args.times, &folder.0.join("large")).await?;
        for ((step, small), (_, large)) in small.into_iter().zip(large) {
            say(args.output.format, out, &Grown { dimension, step, small, large })?;
        }
    }
    Ok(())
}

/// What the steps of one size take.
async fn measure(
    args: &ScaleArgs,
    dimension: Dimension,
    size: u64,
    folder: &Path,
) -> io::Result<Vec<(&'static str, Cost)>> {
    let folder = Folder(folder.to_owned());
    let work = dimension.work(size);
    let slots = format!("max_replication_slots={}", 2 * work.sources + 10);
    let senders = format!("max_wal_senders={}", 2 * work.sources + 10);
    let settings = [&PUBLISHER[..], &[&slots, &senders, "max_connections=400", "fsync=off"]].concat();
    let server = BenchServer::start(&args.pg_bin, &folder.0.join("source"), &settings).await?;
    let at_server = server.connect("postgres").await?;
    let databases: Vec<String> = (0..work.sources).map(|number| format!("source_{number}")).collect();
    // A key has one writer: each source has a table of its own.
    let own = |sql: &str, database: &str| match work.sources {
        1 => sql.to_owned(),
        _ => sql.replace("items", &format!("items_of_{database}")),
    };
    for database in &databases {
        at_server.run(&format!("CREATE DATABASE {database}")).await?;
        let at_source = server.connect(database).await?;
        at_source.run("SET synchronous_commit = off").await?;
        at_source.run(&own(&work.before, database)).await?;
        at_source.run("CREATE PUBLICATION untorn FOR ALL TABLES; ANALYZE").await?;
    }
    let urls: Vec<String> = databases.iter().map(|database| server.url(database)).collect();
    let admin = write_embedded_config(NAME, &urls, &folder.0)?;
    let mut daemon = Daemon::start(NAME, &folder.0)?;
    let mut steps = Vec::new();

    let step = ScaleRig::begin(&daemon, &server, size);
    let copied = |status: &Status| status.ready && status.streams.iter().all(|s| s.copy.state == CopyPhase::Done);
    until_status(&admin, copied).await?;
    steps.push(("copy", step.end()));

    let step = ScaleRig::begin(&daemon, &server, size);
    for database in &databases {
        let at_source = server.connect(database).await?;
        at_source.run("SET synchronous_commit = off").await?;
        at_source.run(&own(&work.changes, database)).await?;
    }
    let seen = |status: &Status| {
        status.transactions.committed_total >= work.transactions && status.transactions.committed_not_applied == 0
    };
    until_status(&admin, seen).await?;
    steps.push(("changes", step.end()));

    if dimension == Dimension::History {
        let step = ScaleRig::begin(&daemon, &server, size);
        let mut scan = Command::new(std::env::current_exe()?);
        scan.args(["scan", "--admin", &admin, "--table", "public.items"]).stdout(Stdio::null());
        let scanned = scan.status()?;
        if !scanned.success() {
            return Err(io::Error::other(format!("untorn scan: {scanned}")));
        }
        steps.push(("scan", step.end()));
    }
    if matches!(dimension, Dimension::Tables | Dimension::Sources) {
        let step = ScaleRig::begin(&daemon, &server, size);
        tokio::time::sleep(IDLE).await;
        steps.push(("idle", step.end()));
    }
    daemon.stop()?;
    Ok(steps)
}

/// Waits until the daemon's status says so.
async fn until_status(admin: &str, is_so: impl Fn(&Status) -> bool) -> io::Result<()> {
    let mut client = None;
    until(async || {
        tokio::time::sleep(LOOK).await;
        if client.is_none() {
            client = AdminClient::connect(admin).await.ok();
        }
        let Some(asked) = &mut client else { return Ok(false) };
        let status = asked.status().await.map_err(io::Error::other)?;
        match status.streams.iter().find(|stream| stream.state == StreamCondition::Stopped) {
            Some(stopped) => Err(io::Error::other(format!(
                "{} is stopped: {}",
                stopped.name,
                stopped.cause.clone().unwrap_or_default()
            ))),
            None => Ok(is_so(&status)),
        }
    })
    .await
}

fn say(format: Format, out: &mut impl Write, grown: &Grown) -> io::Result<()> {
    let Grown { dimension, step, small, large } = grown;
    let mib = |cost: &Cost| cost.memory_bytes as f64 / f64::from(1 << 20);
    // Below a hundredth of a second there is nothing to compare.
    let times = |small: f64, large: f64| if small < 0.01 { "-".to_owned() } else { format!("{:.1}", large / small) };
    let both = |small: f64, large: f64| format!("{small:.2} → {large:.2}");
    match format {
        Format::Json => writeln!(out, "{}", serde_json::to_string(grown)?)?,
        Format::Text => writeln!(
            out,
            "{:<13} {step:<8} {:>19}  {:>16} {:>6}  {:>16} {:>6}  {:>16}  {:>13} {:>6}",
            dimension.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default(),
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
