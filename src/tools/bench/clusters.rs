//! Applies the same rows from a PostgreSQL server and from a CDC service, and to one replica server and to several.

use super::CommonArgs;
use super::backlog::{Backlog, BacklogSpec, TABLETS_PER_TRANSACTION, VALUE_BYTES};
use super::daemon::{Daemon, Installation, write_sections};
use super::embedded::with_server;
use super::process::{cpu_seconds, memory_bytes};
use super::report::ratio_printer;
use super::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use super::wait::{percentile, until, until_true};
use clap::{Args, value_parser};
use futures::future::try_join_all;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// `untorn bench clusters`.
#[derive(Args, Debug)]
pub struct ClustersArgs {
    /// Transactions in the backlog; each inserts four rows
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = value_parser!(u64).range(1..))]
    pub transactions: u64,
    /// Tablets of the CDC service
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u64).range(1..=64))]
    pub tablets: u64,
    /// Servers of the distributed replica
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u16).range(2..=16))]
    pub servers: u16,
    /// The daemon's memory_budget while one tablet is silent, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    pub memory_budget: u32,
    /// How often to repeat each measurement of time
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    pub turns: u16,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// The daemon counts as idle once it uses less than a tenth of a core for this long.
const IDLE: Duration = Duration::from_secs(2);

/// What a backlog has cost, with the daemon's start.
struct Cost {
    milliseconds: f64,
    /// Of the daemon and the replica's servers.
    cpu_microseconds_per_row: f64,
}

struct Site<'a> {
    spec: BacklogSpec,
    sources: [BenchServer; 1],
    source: BenchSession,
    replicas: Vec<BenchServer>,
    dir: &'a Path,
}

/// # Errors
/// Fails if a server or the daemon fails, or if rows are missing.
pub async fn clusters(args: &ClustersArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let scratch = args.output.scratch_dir("clusters");
    let site = Site::start(args, &scratch.path).await?;
    let mut one = Vec::new();
    let mut several = Vec::new();
    let mut cdc = Vec::new();
    for turn in 0..args.turns {
        one.push(site.postgres_backlog(&format!("one_{turn}"), 1).await?);
        several.push(site.postgres_backlog(&format!("several_{turn}"), site.replicas.len()).await?);
        cdc.push(site.cdc_backlog(&format!("cdc_{turn}")).await?);
    }
    let memory = site.silent_tablet(args.memory_budget).await?;

    let time = |costs: &[Cost]| {
        percentile(&mut Vec::from_iter(costs.iter().map(|cost| cost.milliseconds)), 0.5)
    };
    let cpu = |costs: &[Cost]| {
        percentile(&mut Vec::from_iter(costs.iter().map(|cost| cost.cpu_microseconds_per_row)), 0.5)
    };
    let mut print = ratio_printer(args.output.format, out);
    print("backlog from a CDC service", time(&cdc), "from PostgreSQL", time(&one), "ms")?;
    print(
        &format!("backlog to {} servers", args.servers),
        time(&several),
        "to one",
        time(&one),
        "ms",
    )?;
    print(
        &format!("CPU time per row with {} servers", args.servers),
        cpu(&several),
        "with one",
        cpu(&one),
        "µs",
    )?;
    print(
        "memory while a tablet is silent",
        memory,
        "memory_budget",
        args.memory_budget.into(),
        "MiB",
    )
}

impl<'a> Site<'a> {
    async fn start(args: &ClustersArgs, dir: &'a Path) -> io::Result<Self> {
        let sources =
            [BenchServer::start(&args.pg_bin, &dir.join("source"), &PUBLISHER_SETTINGS).await?];
        let source = sources[0].connect("postgres").await?;
        source.run("CREATE TABLE items (id text PRIMARY KEY, body text); CREATE TABLE marks (n int PRIMARY KEY); INSERT INTO marks VALUES (1)").await?;
        let mut replicas = Vec::new();
        for index in 0..args.servers {
            replicas.push(
                BenchServer::start(
                    &args.pg_bin,
                    &dir.join(format!("replica-{index}")),
                    &PUBLISHER_SETTINGS,
                )
                .await?,
            );
        }
        let spec = BacklogSpec {
            tablets: args.tablets,
            waiting: 0,
            transactions: args.transactions,
            rows: TABLETS_PER_TRANSACTION,
        };
        Ok(Self { spec, sources, source, replicas, dir })
    }

    async fn postgres_backlog(&self, name: &str, servers: usize) -> io::Result<Cost> {
        let mut options = Vec::from_iter(
            self.replicas[1..servers].iter().map(|replica| format!("--to={}", replica.url(name))),
        );
        options.extend((servers > 1).then(|| "--distribute-by=id".to_owned()));
        let options = &Vec::from_iter(options.iter().map(String::as_str));
        Installation { options, ..Installation::new(name, &self.sources, &self.replicas[0]) }
            .install(self.dir)
            .await?;
        let mut daemon = Daemon::start(name, self.dir)?;
        until_true(&self.replicas[0].connect(name).await?, "SELECT EXISTS (TABLE marks)").await?;
        daemon.stop()?;

        for transactions in Vec::from_iter(0..self.spec.transactions).chunks(10_000) {
            let keys =
                transactions.iter().map(|&number| Vec::from_iter(self.spec.keys(number)).join(","));
            let inserts = format!(
                "DO $$ DECLARE keys text; BEGIN FOREACH keys IN ARRAY string_to_array('{}', ' ') LOOP
                 SET LOCAL synchronous_commit = off;
                 INSERT INTO items SELECT string_to_table(keys, ','), repeat('x', {VALUE_BYTES}); COMMIT; END LOOP; END $$",
                Vec::from_iter(keys).join(" ")
            );
            self.source.run(&inserts).await?;
        }
        self.source.run("CHECKPOINT").await?;
        let cost = self.drain(name, servers).await?;
        self.source.run("TRUNCATE items; SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active").await?;
        Ok(cost)
    }

    /// Gives a CDC service the replica that `untorn init` sets up, and serves it while `measure` runs.
    async fn with_cdc_service<T>(
        &self,
        name: &str,
        keys: &str,
        measure: impl AsyncFnOnce(&Backlog) -> io::Result<T>,
    ) -> io::Result<T> {
        let sections =
            Installation::new(name, &self.sources, &self.replicas[0]).init(self.dir).await?;
        let (_, replica) = sections.split_once("[replica]").unwrap_or_default();
        with_server(Backlog::new(self.spec), self.dir, async |backlog: Arc<Backlog>, plan| {
            let mut text = format!("{keys}\n[source]\nkind = 'cdc'\n");
            for tablet in backlog.names() {
                text += &format!(
                    "[[source.tablets]]\nname = '{tablet}'\nurl = 'http://{}'\n",
                    plan.source
                );
            }
            write_sections(name, &format!("{text}[replica]{replica}"), self.dir)?;
            let mut daemon = Daemon::start(name, self.dir)?;
            let session = self.replicas[0].connect(name).await?;
            until_true(&session, "SELECT to_regclass('untorn.progress') IS NOT NULL").await?;
            until_true(&session, "SELECT position > 0 FROM untorn.progress").await?;
            daemon.stop()?;
            backlog.open();
            measure(&backlog).await
        })
        .await
    }

    async fn cdc_backlog(&self, name: &str) -> io::Result<Cost> {
        self.with_cdc_service(name, "", async |_| self.drain(name, 1).await).await
    }

    /// Returns the daemon's largest private memory in MiB, until it has read what it will from the other tablets.
    async fn silent_tablet(&self, budget: u32) -> io::Result<f64> {
        let name = "silent";
        self.with_cdc_service(name, &format!("memory_budget = '{budget}MiB'"), async |backlog| {
            backlog.set_first_tablet_silent(true);
            let mut daemon = Daemon::start(name, self.dir)?;
            let mut peak = 0;
            loop {
                let cpu_before = cpu_seconds(daemon.pid());
                let started_at = Instant::now();
                until(async || {
                    peak = peak.max(memory_bytes(daemon.pid()));
                    Ok(started_at.elapsed() > IDLE)
                })
                .await?;
                if cpu_seconds(daemon.pid()) - cpu_before < IDLE.as_secs_f64() / 10.0 {
                    break;
                }
            }
            daemon.stop()?;
            backlog.set_first_tablet_silent(false);
            self.drain(name, 1).await?;
            Ok(peak as f64 / f64::from(1 << 20))
        })
        .await
    }

    /// Runs the daemon until the last transaction is visible.
    async fn drain(&self, name: &str, servers: usize) -> io::Result<Cost> {
        let replicas = &self.replicas[..servers];
        let sessions = try_join_all(replicas.iter().map(|replica| replica.connect(name))).await?;
        try_join_all(sessions.iter().map(|session| session.run("CHECKPOINT"))).await?;
        let servers_cpu = || replicas.iter().map(|replica| cpu_seconds(replica.pid())).sum::<f64>();
        let cpu_before = servers_cpu();
        let started_at = Instant::now();
        let mut daemon = Daemon::start(name, self.dir)?;
        let last = self.spec.keys(self.spec.transactions - 1).next().unwrap_or_default();
        let is_there = format!("SELECT true FROM items WHERE id = '{last}'");
        // One server is asked at a time, so that polling costs the same for any number of them.
        let mut turns = sessions.iter().cycle();
        until(async || Ok(turns.next().unwrap_or(&sessions[0]).run(&is_there).await?.is_some()))
            .await?;
        let rows = self.spec.transactions * self.spec.rows;
        let cost = Cost {
            milliseconds: started_at.elapsed().as_secs_f64() * 1e3,
            cpu_microseconds_per_row: (servers_cpu() - cpu_before + cpu_seconds(daemon.pid()))
                * 1e6
                / rows as f64,
        };
        daemon.stop()?;

        let counts =
            try_join_all(sessions.iter().map(|session| session.run("SELECT count(*) FROM items")))
                .await?;
        let found: u64 =
            counts.iter().flatten().filter_map(|count| count.parse::<u64>().ok()).sum();
        if found != rows {
            return Err(io::Error::other(format!("{name} has {found} rows instead of {rows}")));
        }
        Ok(cost)
    }
}
