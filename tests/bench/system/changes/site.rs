//! The installation that `changes` measures: sources, a replica and a daemon, with counters for
//! their statements, WAL, CPU time and copied rows.

use super::{ChangesArgs, NAME};
use std::io;
use std::process::Command;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use untorn_api::metrics::STREAM_COPIED_ROWS;
use untorn_harness::init::Init;
use untorn_harness::ports::free_port;
use untorn_harness::process;
use untorn_tools::bench::daemon::{Daemon, Installation, config_file, program, write_with_metrics};
use untorn_tools::bench::line::Line;
use untorn_tools::bench::process::cpu_seconds;
use untorn_tools::bench::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS, ScratchDir};
use untorn_tools::bench::wait::TIMEOUT;

const SETTINGS: [&str; 6] = [
    "fsync=off",
    // Full-page images after a checkpoint would count as the WAL of a change.
    "checkpoint_timeout=1d",
    // `init` creates all tables in one transaction.
    "max_locks_per_transaction=1024",
    "shared_preload_libraries=pg_stat_statements",
    // An evicted statement would lose its count.
    "pg_stat_statements.max=50000",
    "pg_stat_statements.save=off",
];
/// The database for `pg_stat_statements`. It is separate, so that the extension is not replicated.
const STATISTICS: &str = "statistics";
/// Counts untorn's statements. The benchmark itself connects as `postgres`, whereas untorn has the
/// roles that `init` creates.
const STATEMENTS: &str =
    "SELECT sum(calls) FROM pg_stat_statements(false) WHERE userid <> 'postgres'::regrole";

/// A source or the replica, with the benchmark's sessions on it.
pub(super) struct Node {
    /// A session in the replicated database.
    pub sql: BenchSession,
    statistics: BenchSession,
    pub server: BenchServer,
}

impl Node {
    async fn start(args: &ChangesArgs, dir: &ScratchDir, name: &str) -> io::Result<Self> {
        let settings = [&PUBLISHER_SETTINGS[..], &SETTINGS].concat();
        let server = BenchServer::start(&args.pg_bin, &dir.path.join(name), &settings).await?;
        let sql = server.connect("postgres").await?;
        sql.run(&format!("CREATE DATABASE {STATISTICS}")).await?;
        let statistics = server.connect(STATISTICS).await?;
        statistics.run("CREATE EXTENSION pg_stat_statements").await?;
        Ok(Self { sql, statistics, server })
    }

    /// Returns the number of statements that untorn has run.
    pub(super) async fn statements(&self) -> io::Result<f64> {
        number(&self.statistics, STATEMENTS).await
    }

    /// Returns the number of untorn's connections, including that of its stream.
    pub(super) async fn connections(&self) -> io::Result<f64> {
        let query = "SELECT count(*) FROM pg_stat_activity WHERE usename <> 'postgres'";
        number(&self.statistics, query).await
    }

    pub(super) async fn wal_bytes(&self) -> io::Result<f64> {
        number(&self.statistics, "SELECT pg_current_wal_insert_lsn() - '0/0'").await
    }
}

/// Runs a query that returns a number. NULL counts as 0.
async fn number(session: &BenchSession, query: &str) -> io::Result<f64> {
    session.run(query).await?.map_or(Ok(0.0), |text| text.parse().map_err(io::Error::other))
}

fn init_options(args: &ChangesArgs) -> &'static [&'static str] {
    if args.no_event_triggers { &["--no-event-triggers"] } else { &[] }
}

/// A running installation. Dropping it stops its processes and removes their files.
pub(super) struct Site {
    // Fields are dropped in order: the daemon before its servers, and those before their directory.
    daemon: Daemon,
    pub sources: Vec<Node>,
    pub replica: Node,
    _lines: Vec<Line>,
    admin: String,
    metrics: String,
    dir: ScratchDir,
}

impl Site {
    /// Starts an installation, and waits for the first copy. `setup` returns the SQL that creates
    /// the tables of the source with a given index.
    pub(super) async fn start(
        args: &ChangesArgs,
        servers: u32,
        setup: impl Fn(u32) -> String,
    ) -> io::Result<Self> {
        Self::start_at_distance(args, servers, setup, Duration::ZERO).await
    }

    /// Like [`Self::start`], with this round-trip time between the daemon and each source.
    pub(super) async fn start_at_distance(
        args: &ChangesArgs,
        servers: u32,
        setup: impl Fn(u32) -> String,
        distance: Duration,
    ) -> io::Result<Self> {
        let dir = args.output.scratch_dir(NAME);
        let mut source_servers = Vec::new();
        let mut sessions = Vec::new();
        for index in 0..servers {
            let Node { sql, statistics, server } =
                Node::start(args, &dir, &format!("source-{index}")).await?;
            sql.run(&setup(index)).await?;
            source_servers.push(server);
            sessions.push((sql, statistics));
        }

        let mut replica = Node::start(args, &dir, "replica").await?;
        let options = init_options(args);
        let installation =
            Installation { options, ..Installation::new(NAME, &source_servers, &replica.server) };
        let mut sections = installation.init(&dir.path).await?;
        let mut lines = Vec::new();
        for server in &source_servers {
            let line = Line::to(server, distance).await?;
            sections = line.redirect(&sections)?;
            lines.push(line);
        }

        // The replicated database did not exist when the node was started.
        replica.sql = replica.server.connect(NAME).await?;
        let metrics = format!("127.0.0.1:{}", free_port()?);
        let admin = write_with_metrics(NAME, &sections, &metrics, &dir.path)?;
        let daemon = Daemon::start(NAME, &dir.path)?;
        let sources = source_servers
            .into_iter()
            .zip(sessions)
            .map(|(server, (sql, statistics))| Node { sql, statistics, server })
            .collect();
        let site = Self { daemon, sources, replica, _lines: lines, admin, metrics, dir };
        site.until_followed().await?;
        Ok(site)
    }

    /// Starts another source, runs `setup` and `untorn init` there, and restarts the daemon.
    pub(super) async fn add_source(&mut self, args: &ChangesArgs, setup: &str) -> io::Result<()> {
        let node = Node::start(args, &self.dir, &format!("source-{}", self.sources.len())).await?;
        node.sql.run(setup).await?;

        let init = Init {
            program: program()?,
            pg_bin: &args.pg_bin,
            sources: vec![format!("added={}", node.server.url("postgres"))],
            replica: Some(self.replica.server.url(NAME)),
            options: &[&["--yes", "--prefix", NAME], init_options(args)].concat(),
        };
        self.daemon.stop()?;
        run(init.command(&config_file(NAME, &self.dir.path))).await?;
        self.sources.push(node);
        self.daemon = Daemon::start(NAME, &self.dir.path)?;
        Ok(())
    }

    /// Waits until the replica shows all that the sources have committed, including their copies.
    pub(super) async fn until_followed(&self) -> io::Result<()> {
        let mut status = program()?;
        status.args(["status", "--wait", "--admin", &self.admin, "--timeout"]);
        status.arg(format!("{}s", TIMEOUT.as_secs()));
        run(status).await
    }

    /// Fails unless the replica's table has exactly the rows of all sources, in any order of
    /// columns.
    pub(super) async fn verify(&self, table: &str) -> io::Result<()> {
        // Each row adds at most 2^20, so the sum stays far below 2^53, and is exact as an `f64`.
        let checksum =
            format!("SELECT sum(1 + (hashtext(to_jsonb(t)::text) & 1048575)) FROM {table} t");
        let mut expected = 0.0;
        for source in &self.sources {
            expected += number(&source.sql, &checksum).await?;
        }
        if number(&self.replica.sql, &checksum).await? == expected {
            return Ok(());
        }
        Err(io::Error::other(format!("the replica's rows of {table} differ from the sources'")))
    }

    /// Returns the rows that the daemon's copies have read since it started.
    pub(super) async fn copied_rows(&self) -> io::Result<f64> {
        let mut socket = TcpStream::connect(&self.metrics).await?;
        socket.write_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        let counters = response.lines().filter(|line| line.starts_with(STREAM_COPIED_ROWS));
        let rows = counters.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        let total: f64 = rows.sum();
        // The first copy always reads rows, so a total of zero means that the metric is missing.
        // Every change would then seem to be free.
        if total > 0.0 {
            Ok(total)
        } else {
            Err(io::Error::other(format!("the daemon has no {STREAM_COPIED_ROWS}")))
        }
    }

    /// Returns the CPU seconds of the daemon and of all servers.
    pub(super) fn cpu_seconds(&self) -> f64 {
        let servers = self.sources.iter().chain([&self.replica]).map(|node| node.server.pid());
        servers.chain([self.daemon.pid()]).map(cpu_seconds).sum()
    }

    pub(super) fn daemon_cpu_seconds(&self) -> f64 {
        cpu_seconds(self.daemon.pid())
    }

    /// Returns the sum of a counter over the sources.
    pub(super) async fn at_sources(
        &self,
        counter: impl AsyncFn(&Node) -> io::Result<f64>,
    ) -> io::Result<f64> {
        let mut sum = 0.0;
        for source in &self.sources {
            sum += counter(source).await?;
        }
        Ok(sum)
    }
}

/// Runs a command that must succeed.
pub(super) async fn run(mut command: Command) -> io::Result<()> {
    tokio::task::spawn_blocking(move || process::run(&mut command)).await?.map(drop)
}
