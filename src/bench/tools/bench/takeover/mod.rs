//! Measures takeover time. The leader is killed, frozen, or disconnected from the transaction log
//! while transfers run. Each source server then commits a row, and the time is measured until both
//! are visible on the standby. The baseline is the same without a fault. The balances are read and
//! summed on both daemons throughout. With `--cluster`, members of the log's server fail too.

mod cluster;
mod etcd;
mod pair;
mod postgres;

use super::CommonArgs;
use super::daemon::Daemon;
use super::server::{BenchServer, BenchSession};
use super::transfers::{ACCOUNTS, BALANCE, TELLERS, start_sources, transfers};
use super::wait::{POLL_INTERVAL, percentile};
use clap::Args;
use cluster::{Cluster, ClusterKind};
use futures::future::try_join_all;
use pair::{NAMES, Pair};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::iter::repeat_n;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use untorn_control::status::DaemonRole;
use untorn_control::terminal::Format;
use untorn_harness::proxy::Proxy;

const TIMEOUT: Duration = Duration::from_secs(120);
/// How long the log server's standby is absent: from less than a request's timeout to more than it
/// takes a leader to resign.
const STANDBY_ABSENT_MS: std::ops::Range<u64> = 200..5_000;
const READ_EVERY: Duration = Duration::from_millis(200);

/// `untorn bench takeover`.
#[derive(Args, Debug)]
pub struct TakeoverArgs {
    /// Number of times to kill the leader
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub kills: usize,
    /// Number of times to freeze the leader
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub freezes: usize,
    /// Number of times to disconnect the leader from the transaction log, whose server must be on
    /// this machine and must not be Kafka
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub cuts: usize,
    /// Milliseconds that each of the four clients pauses between transfers while faults are
    /// injected
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rest_ms: u64,
    /// Seconds of full load without faults at the end, during which takeovers are counted
    #[arg(long, value_name = "N", default_value_t = 60)]
    pub steady_seconds: u64,
    /// A file with only a `[log]` section, which names an unused log [default: a temporary
    /// PostgreSQL server]
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Start a cluster for the transaction log, and make its members fail as well
    #[arg(long, value_enum, value_name = "KIND", conflicts_with = "log")]
    pub cluster: Option<ClusterKind>,
    /// Number of times to kill, freeze or cut off a member of that cluster
    #[arg(long, value_name = "N", default_value_t = 45, requires = "cluster")]
    pub member_faults: usize,
    /// Replicate into PostgreSQL without data directories, instead of into a tablet server
    #[arg(long)]
    pub postgres_replica: bool,
    /// Keep a transaction open at a source, so that each new leader makes it decode all WAL since
    #[arg(long)]
    pub open_transaction: bool,
    /// Selects the order and timing of the faults
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    None,

    // These faults affect the leading daemon.
    Killed,
    Frozen,
    CutOff,

    // These affect the log's cluster: a member of etcd, or PostgreSQL's primary.
    MemberKilled,
    MemberFrozen,
    MemberCutOff,

    // These affect the synchronous standby of the log's PostgreSQL server.
    StandbyKilled,
    StandbyFrozen,
    StandbyCutOff,
}

impl Fault {
    fn affects_cluster(self) -> bool {
        !matches!(self, Self::None | Self::Killed | Self::Frozen | Self::CutOff)
    }

    fn affects_cluster_standby(self) -> bool {
        matches!(self, Self::StandbyKilled | Self::StandbyFrozen | Self::StandbyCutOff)
    }
}

struct TakeoverBench<'a> {
    pair: &'a Pair,
    dir: &'a Path,
    cluster: Option<Cluster>,
    daemons: [Daemon; 2],
    sources: Vec<BenchSession>,
    /// The sum of the counters in the table `probe`, at all sources together.
    probes: i64,
    /// The seconds until a commit was visible, for each trial of each fault.
    seconds: BTreeMap<Fault, Vec<f64>>,
}

/// Runs `untorn bench takeover`, and prints its results to `out`.
///
/// # Errors
/// Fails if a server fails, no daemon takes over, or a read is torn.
pub async fn takeover(args: &TakeoverArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let dir = args.output.scratch_dir("takeover");
    let sources = start_sources(&args.pg_bin, 2, &dir.path).await?;
    let cluster = match args.cluster {
        Some(kind) => Some(Cluster::start(kind, &args.pg_bin, &dir.path.join("log")).await?),
        None => None,
    };
    let mut log = match &args.log {
        Some(file) => Some(std::fs::read_to_string(file)?),
        None => cluster.as_ref().map(Cluster::section),
    };

    // One more server is the replica, or keeps the transaction log if nothing else does.
    let mut server = None;
    let mut replica = None;
    if log.is_none() || args.postgres_replica {
        let server =
            server.insert(BenchServer::start(&args.pg_bin, &dir.path.join("server"), &[]).await?);
        if args.postgres_replica {
            replica = Some(&*server);
        } else {
            log = Some(format!("[log]\nkind = 'postgres'\nurl = {:?}", server.url("postgres")));
        }
    }

    let pair = Pair::prepare(&sources, replica, log.as_deref(), &dir.path).await?;
    if pair.links[0].is_empty() && args.cuts > 0 {
        return Err(io::Error::other(
            "cannot disconnect a leader from this transaction log; add --cuts 0",
        ));
    }

    let mut bench = TakeoverBench::start(&pair, &sources, cluster, &dir.path).await?;
    let idle = sources[0].connect("postgres").await?;
    if args.open_transaction {
        idle.run("BEGIN; SELECT pg_logical_emit_message(true, 'open', '')").await?;
    }

    let pause = Cell::new(Duration::from_millis(args.rest_ms));
    let transferred = Cell::new(0);
    let reads = Cell::new(0);
    let after_pause = async || {
        if !pause.get().is_zero() {
            sleep(pause.get()).await;
        }
        true
    };
    let tellers =
        (0..TELLERS).map(|teller| transfers(&sources, teller, &after_pause, &transferred));
    // The tellers and the auditors run until they fail, or until the benchmark ends.
    let spurious = tokio::select! {
        Err(error) = try_join_all(tellers) => Err(error),
        Err(error) = try_join_all([0, 1].map(|daemon| audit(&pair, daemon, &reads))) => Err(error),
        spurious = Box::pin(bench.run(args, &pause)) => spurious,
    }?;

    for (&fault, seconds) in &mut bench.seconds {
        print_trials(fault, seconds, args.output.format, out)?;
    }

    let transferred = transferred.get();
    let reads = reads.get();
    let steady = args.steady_seconds;
    match args.output.format {
        Format::Json => writeln!(
            out,
            "{}",
            serde_json::json!({
                "transfers": transferred,
                "whole_reads": reads,
                "steady_takeovers": spurious,
            })
        ),
        Format::Text => {
            writeln!(
                out,
                "{transferred} transfers, {reads} reads, none torn; {spurious} takeovers in \
                 {steady} s of full load"
            )
        }
    }
}

fn print_trials(
    fault: Fault,
    seconds: &mut [f64],
    format: Format,
    out: &mut impl Write,
) -> io::Result<()> {
    let p50 = percentile(seconds, 0.5);
    let p99 = percentile(seconds, 0.99);
    let max = percentile(seconds, 1.0);
    let times = seconds.len();
    let line = serde_json::json!({
        "fault": fault,
        "times": times,
        "p50_seconds": p50,
        "p99_seconds": p99,
        "max_seconds": max,
    });
    let fault = line["fault"].as_str().unwrap_or_default();
    match format {
        Format::Json => writeln!(out, "{line}"),
        Format::Text => writeln!(
            out,
            "{fault:<15} {times:>4} trials: visible after {p50:.2} s (p50), {p99:.2} s (p99), \
             {max:.2} s (max)"
        ),
    }
}

/// Sums the balances that a daemon serves, and fails as soon as a sum is wrong.
async fn audit(pair: &Pair, daemon: usize, reads: &Cell<u64>) -> io::Result<()> {
    loop {
        match pair.sum(daemon, "public.accounts").await {
            Some(sum) if sum.cast_unsigned() != 2 * ACCOUNTS * BALANCE => {
                return Err(io::Error::other(format!("torn read: the balances add up to {sum}")));
            }
            Some(_) => reads.set(reads.get() + 1),
            // The daemon serves no reads at the moment, which is expected during a fault.
            None => {}
        }
        sleep(READ_EVERY).await;
    }
}

impl<'a> TakeoverBench<'a> {
    async fn start(
        pair: &'a Pair,
        servers: &[BenchServer],
        cluster: Option<Cluster>,
        dir: &'a Path,
    ) -> io::Result<Self> {
        let sources = try_join_all(servers.iter().map(|server| server.connect("postgres"))).await?;
        for (index, source) in sources.iter().enumerate() {
            let create = format!(
                "CREATE TABLE probe (id int PRIMARY KEY, n int); \
                 INSERT INTO probe VALUES ({index}, 0)"
            );
            source.run(&create).await?;
        }
        let daemons = [Daemon::start(NAMES[0], dir)?, Daemon::start(NAMES[1], dir)?];
        Ok(Self { pair, dir, cluster, daemons, sources, probes: 0, seconds: BTreeMap::new() })
    }

    /// Injects the faults in random order, then runs the steady load. Returns the number of
    /// takeovers under that load.
    async fn run(&mut self, args: &TakeoverArgs, pause: &Cell<Duration>) -> io::Result<u64> {
        let mut faults = Vec::new();
        faults.extend(repeat_n((Fault::Killed, 0), args.kills));
        faults.extend(repeat_n((Fault::Frozen, 0), args.freezes));
        faults.extend(repeat_n((Fault::CutOff, 0), args.cuts));
        if let Some(cluster) = &self.cluster {
            faults.extend(cluster.faults().into_iter().cycle().take(args.member_faults));
        }
        let mut random = SmallRng::seed_from_u64(args.seed);
        faults.shuffle(&mut random);
        for (fault, member) in faults {
            // Each fault is preceded by a trial without one, as the baseline.
            self.inject(Fault::None, 0, &mut random).await?;
            // Avoid running in phase with the heartbeats.
            sleep(Duration::from_millis(random.random_range(0..200))).await;
            self.inject(fault, member, &mut random).await?;
        }
        // Every takeover begins a new epoch.
        let epoch = async || {
            let leader = self.pair.leader().await?;
            let status = self.pair.status(leader).await?;
            Some(status.epoch.0)
        };
        let before = self.until("a leader and a standby", &epoch).await?;
        pause.set(Duration::ZERO);
        sleep(Duration::from_secs(args.steady_seconds)).await;
        Ok(self.until("a leader and a standby", &epoch).await? - before)
    }

    /// Injects a fault, records the time until a new commit is visible, and repairs the fault.
    async fn inject(
        &mut self,
        fault: Fault,
        member: usize,
        random: &mut SmallRng,
    ) -> io::Result<()> {
        let leader =
            self.until("a leader and a standby", async || self.pair.leader().await).await?;
        if fault.affects_cluster()
            && let Some(cluster) = &mut self.cluster
        {
            cluster.fail(fault, member).await?;
            // Nothing commits without a synchronous standby, so the time runs from its return.
            if fault.affects_cluster_standby() {
                sleep(Duration::from_millis(random.random_range(STANDBY_ABSENT_MS))).await;
                cluster.repair().await?;
            }
        }

        let started_at = Instant::now();
        match fault {
            Fault::Killed => self.daemons[leader].signal("KILL")?,
            Fault::Frozen => self.daemons[leader].signal("STOP")?,
            Fault::CutOff => self.pair.links[leader].iter().for_each(Proxy::cut),
            _ => {}
        }

        // Commit at each source, and wait until the daemon that should lead now shows the commits.
        let updates = self.sources.iter().map(|source| source.run("UPDATE probe SET n = n + 1"));
        try_join_all(updates).await?;
        self.probes += self.sources.len() as i64;

        let visible = async || {
            let reader = match fault {
                Fault::None => self.pair.leader().await?,
                Fault::Killed | Fault::Frozen | Fault::CutOff => 1 - leader,
                // After a fault in the log's cluster, either daemon may be the leader.
                _ if self.pair.status(1).await?.role == DaemonRole::Leader => 1,
                _ => 0,
            };
            self.pair.sum(reader, "public.probe").await.filter(|sum| *sum == self.probes)
        };
        self.until("a new commit", visible).await?;
        self.seconds.entry(fault).or_default().push(started_at.elapsed().as_secs_f64());

        // Undo the fault, so that the next trial has a leader and a standby again.
        match fault {
            Fault::Killed => self.daemons[leader] = Daemon::start(NAMES[leader], self.dir)?,
            Fault::Frozen => self.daemons[leader].signal("CONT")?,
            Fault::CutOff => self.pair.links[leader].iter().for_each(Proxy::restore),
            _ => {}
        }
        if fault.affects_cluster()
            && let Some(cluster) = &mut self.cluster
        {
            cluster.repair().await?;
        }
        Ok(())
    }

    /// Polls until there is a value. After a timeout, the error includes the end of the daemons'
    /// log.
    async fn until<T>(&self, awaited: &str, poll: impl AsyncFn() -> Option<T>) -> io::Result<T> {
        let started_at = Instant::now();
        while started_at.elapsed() < TIMEOUT {
            if let Some(value) = poll().await {
                return Ok(value);
            }
            sleep(3 * POLL_INTERVAL).await;
        }
        let log = std::fs::read_to_string(self.dir.join("untorn.log"))?;
        let lines: Vec<_> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(20)..].join("\n");
        Err(io::Error::other(format!(
            "timed out after {TIMEOUT:?} waiting for {awaited}; the daemons' log ends with:\n{last}"
        )))
    }
}
