//! Replicates several servers into one, with subscriptions and with untorn, both at their defaults.
//! Only one of them runs at a time, and they take turns in going first.
//!
//! `untorn bench servers` times the first copy, single commits, a restart and two backlogs. To see
//! when a system has caught up, it commits a *mark*, a row in the table `marks`, at each source. A
//! *line* is a network path with simulated network latency.

use super::CommonArgs;
use super::daemon::{Daemon, Installation, write_sections};
use super::line::Line;
use super::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use super::transfers::{TELLERS, start_sources, transfers};
use super::wait::{POLL_INTERVAL, TIMEOUT, milliseconds_since, percentile, until_true};
use clap::{Args, value_parser};
use futures::future::try_join_all;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use untorn_daemon::terminal::Format;

/// `untorn bench servers`.
#[derive(Args, Debug)]
pub struct ServersArgs {
    /// Numbers of source servers; each value is one run
    #[arg(long, value_delimiter = ',', default_values_t = [2, 4, 20])]
    #[arg(value_parser = value_parser!(u16).range(2..=100))]
    pub servers: Vec<u16>,
    /// Rows to copy from all servers together, about 110 bytes each
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub rows: u32,
    /// Two-phase transfers in one backlog, and ordinary transactions in another
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub transfers: u64,
    /// Round-trip time to the sources in milliseconds, such as 80; untorn is then 1 ms from the
    /// replica
    #[arg(long, value_name = "MS", default_value_t = 0)]
    pub distance: u64,
    /// How often to repeat each measurement
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = value_parser!(u16).range(1..)
    )]
    pub turns: u16,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

const TABLES: &str = "CREATE TABLE items (id int8 PRIMARY KEY, n int, body text);
    CREATE TABLE marks (id int8 PRIMARY KEY)";
const INDEXES: &str = "CREATE INDEX ON items (n)";

/// With `--distance`, the round-trip time between untorn and the replica. Subscriptions run in the
/// replica's server, so for them it adds to the sources' distance.
const REPLICA_DISTANCE: Duration = Duration::from_millis(1);

/// Subscriptions get enough workers, and their launcher does not pause between starting them.
const REPLICA_SETTINGS: [&str; 4] = [
    "max_logical_replication_workers=310",
    "max_worker_processes=320",
    "max_replication_slots=400",
    "wal_retrieve_retry_interval=50ms",
];
const LONE_COMMITS: usize = 100;
/// The measure whose baseline is not the subscriptions.
const DUMPED: &str = "first copy beside pg_dump";

#[derive(Clone, Copy, PartialEq, Eq)]
enum System {
    /// PostgreSQL's own tools: subscriptions, or `pg_dump` for [`DUMPED`].
    Native,
    Untorn,
}

/// The milliseconds of one measure in each turn.
#[derive(Default)]
struct Timings {
    native: Vec<f64>,
    untorn: Vec<f64>,
}

#[derive(Default)]
struct Samples {
    by_measure: BTreeMap<&'static str, Timings>,
}

impl Samples {
    fn record(&mut self, measure: &'static str, system: System, milliseconds: f64) {
        let timings = self.by_measure.entry(measure).or_default();
        match system {
            System::Native => timings.native.push(milliseconds),
            System::Untorn => timings.untorn.push(milliseconds),
        }
    }

    fn print(self, servers: u16, format: Format, out: &mut impl Write) -> io::Result<()> {
        for (measure, mut timings) in self.by_measure {
            let native = Spread::of(&mut timings.native);
            let untorn = Spread::of(&mut timings.untorn);
            let speed = native.median / untorn.median;
            let baseline = if measure == DUMPED { "pg_dump" } else { "subscriptions" };
            if format == Format::Json {
                let line = serde_json::json!({
                    "servers": servers,
                    "measure": measure,
                    "speed": speed,
                    "untorn_ms": untorn.median,
                    format!("{baseline}_ms"): native.median,
                });
                writeln!(out, "{line}")?;
            } else {
                writeln!(
                    out,
                    "{servers} servers, {measure}: untorn {untorn}, {baseline} {native}; \
                     speed {speed:.2}"
                )?;
            }
        }
        out.flush()
    }
}

/// The median and the range of some timings, in milliseconds.
struct Spread {
    median: f64,
    least: f64,
    most: f64,
}

impl Spread {
    fn of(timings: &mut [f64]) -> Self {
        Self {
            median: percentile(timings, 0.5),
            least: percentile(timings, 0.0),
            most: percentile(timings, 1.0),
        }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { median, least, most } = self;
        write!(f, "{median:.1} ms ({least:.1} to {most:.1})")
    }
}

/// The servers of one run, which all of its turns share.
struct Site<'a> {
    sources: Vec<BenchServer>,
    sessions: Vec<BenchSession>,
    replica: BenchServer,
    /// The lines through which untorn reaches all servers.
    untorn_lines: Vec<Line>,
    /// The lines through which the subscriptions reach the sources.
    subscription_lines: Vec<Line>,
    dir: &'a Path,
    /// The number of rows in `marks`, at all sources together.
    last_mark: Cell<u64>,
}

/// One system with its database at the replica, for one turn.
struct Competitor {
    system: System,
    database: String,
    session: BenchSession,
    daemon: Option<Daemon>,
    /// The milliseconds that a start without a backlog takes.
    start: f64,
}

impl Competitor {
    /// Subtracts the time of a start. The result is at least one poll interval, because a backlog
    /// may be so small that the variation between two starts hides it.
    fn without_start(&self, milliseconds: f64) -> f64 {
        (milliseconds - self.start).max(POLL_INTERVAL.as_secs_f64() * 1e3)
    }
}

/// Runs `untorn bench servers`, and prints its results to `out`.
///
/// # Errors
/// Fails if a server or a competitor fails, or if rows differ.
pub async fn servers(args: &ServersArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    for &servers in &args.servers {
        let dir = args.output.scratch_dir("servers");
        let site = Site::start(args, servers, &dir.path).await?;
        let mut samples = Samples::default();
        for turn in 0..args.turns {
            site.turn(args, turn, &mut samples).await?;
        }
        samples.print(servers, args.output.format, out)?;
    }
    Ok(())
}

impl<'a> Site<'a> {
    async fn start(args: &ServersArgs, servers: u16, dir: &'a Path) -> io::Result<Self> {
        let sources = start_sources(&args.pg_bin, servers, dir).await?;
        let sessions =
            try_join_all(sources.iter().map(|source| source.connect("postgres"))).await?;
        let each = u64::from(args.rows) / u64::from(servers);
        for (index, session) in (0..).zip(&sessions) {
            let fill = format!(
                "{TABLES};
                 INSERT INTO items
                 SELECT {index} * {each}::int8 + n, hashint4(n::int) % 100000,
                        repeat(md5(n::text), 3)
                 FROM generate_series(1, {each}) n;
                 {INDEXES}"
            );
            session.run(&fill).await?;
            session.run("VACUUM ANALYZE").await?;
        }

        let mut settings = [&PUBLISHER_SETTINGS[..], &REPLICA_SETTINGS].concat();
        if sessions[0].version().await? >= 180_000 {
            settings.push("max_active_replication_origins=400");
        }

        let replica = BenchServer::start(&args.pg_bin, &dir.join("replica"), &settings).await?;
        let distance = Duration::from_millis(args.distance);
        let replica_distance = REPLICA_DISTANCE.min(distance);
        let mut untorn_lines = vec![Line::to(&replica, replica_distance).await?];
        let mut subscription_lines = Vec::new();
        for source in &sources {
            untorn_lines.push(Line::to(source, distance).await?);
            subscription_lines.push(Line::to(source, distance + replica_distance).await?);
        }
        Ok(Self {
            sources,
            sessions,
            replica,
            untorn_lines,
            subscription_lines,
            dir,
            last_mark: Cell::new(0),
        })
    }

    /// Takes every measurement once for each system.
    async fn turn(&self, args: &ServersArgs, turn: u16, samples: &mut Samples) -> io::Result<()> {
        let order = if turn % 2 == 1 {
            [System::Untorn, System::Native]
        } else {
            [System::Native, System::Untorn]
        };
        let mut competitors = Vec::new();
        for system in order {
            let mut competitor = self.prepare(system, turn).await?;
            self.measure_without_backlog(args, &mut competitor, samples).await?;
            competitors.push(competitor);
        }

        // Both competitors are stopped while a backlog is written, so they apply the same one.
        self.write_ordinary(args).await?;
        for competitor in &mut competitors {
            let total = self.catch_up(competitor).await?;
            samples.record("backlog of ordinary transactions", competitor.system, total);
            samples.record(
                "backlog of ordinary transactions, after the start",
                competitor.system,
                competitor.without_start(total),
            );
            self.stop_replication(competitor).await?;
        }

        self.write_transfers(args).await?;
        for mut competitor in competitors {
            let total = self.catch_up(&mut competitor).await?;
            samples.record("backlog of transfers", competitor.system, total);
            samples.record(
                "backlog of transfers, after the start",
                competitor.system,
                competitor.without_start(total),
            );
            self.stop_replication(&mut competitor).await?;
            self.verify(&competitor).await?;
            self.for_subscriptions(&competitor, |name, _| format!("DROP SUBSCRIPTION {name}"))
                .await?;
        }

        // The next turn sets up new competitors, with their own slots.
        let drop_slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        for session in &self.sessions {
            session.run(drop_slots).await?;
        }
        Ok(())
    }

    /// Measures the first copy, lone commits and a restart, and leaves the competitor stopped.
    async fn measure_without_backlog(
        &self,
        args: &ServersArgs,
        competitor: &mut Competitor,
        samples: &mut Samples,
    ) -> io::Result<()> {
        let system = competitor.system;
        let copied = self.catch_up(competitor).await?;
        samples.record("first copy", system, copied);

        // `pg_dump` connects directly, so it is comparable only without simulated latency.
        if args.distance == 0 {
            let dumped = match system {
                System::Untorn => copied,
                System::Native => self.dump_and_load(args).await?,
            };
            samples.record(DUMPED, system, dumped);
        }

        let mut delays = self.lone_commits(competitor).await?;
        samples.record("lone commit, median", system, percentile(&mut delays, 0.5));
        samples.record("lone commit, 99th percentile", system, percentile(&mut delays, 0.99));
        self.stop_replication(competitor).await?;

        // Time a start without a backlog, which is later subtracted from the backlogs' times.
        competitor.start = self.catch_up(competitor).await?;
        samples.record("start", system, competitor.start);
        self.stop_replication(competitor).await
    }

    /// Fails unless the competitor's database has the rows of all sources.
    async fn verify(&self, competitor: &Competitor) -> io::Result<()> {
        let expected = hash(&self.sessions).await?;
        let found = hash(std::slice::from_ref(&competitor.session)).await?;
        if found == expected {
            return Ok(());
        }
        Err(io::Error::other(format!("{} differs from its sources", competitor.database)))
    }

    async fn write_transfers(&self, args: &ServersArgs) -> io::Result<()> {
        let count = Cell::new(0);
        let tellers = (0..TELLERS).map(|teller| {
            transfers(&self.sources, teller, async || count.get() < args.transfers, &count)
        });
        try_join_all(tellers).await?;
        Ok(())
    }

    /// Commits transactions on all servers. Each inserts a row, and updates an indexed column of
    /// another.
    async fn write_ordinary(&self, args: &ServersArgs) -> io::Result<()> {
        let servers = self.sessions.len() as u64;
        let transactions = args.transfers / servers;
        let rows = (u64::from(args.rows) / servers).max(1);
        let mut writers = Vec::new();
        for (index, session) in (0..).zip(&self.sessions) {
            // The new keys differ between servers and between turns.
            let first_new = (self.last_mark.get() * servers + index) << 32;
            let script = format!(
                "DO $$ BEGIN FOR i IN 1..{transactions} LOOP
                     SET LOCAL synchronous_commit = off;
                     INSERT INTO items VALUES ({first_new} + i, i, repeat(md5(i::text), 3));
                     UPDATE items SET n = n + 1
                     WHERE id = {index} * {rows}::int8 + 1 + i * 7919::int8 % {rows};
                     COMMIT;
                 END LOOP; END $$"
            );
            writers.push(async move { session.run(&script).await });
        }
        try_join_all(writers).await.map(drop)
    }

    /// Returns the milliseconds that one `pg_dump | psql` per server takes, with the index built
    /// afterward.
    async fn dump_and_load(&self, args: &ServersArgs) -> io::Result<f64> {
        let session = self.replica.connect("postgres").await?;
        session.run(&format!("{}; CHECKPOINT", TABLES.replace("PRIMARY KEY", ""))).await?;
        let started_at = Instant::now();
        let pipe = r#""$0/pg_dump" -a -t items "$1" | "$0/psql" -qX -v ON_ERROR_STOP=1 "$2""#;
        let load = |source: &BenchServer| {
            let mut command = tokio::process::Command::new("bash");
            // Without `pipefail`, a failed dump would count as a very fast load.
            command
                .args(["-o", "pipefail", "-c", pipe])
                .arg(&args.pg_bin)
                .arg(source.url("postgres"))
                .arg(self.replica.url("postgres"))
                .output()
        };
        let outputs = try_join_all(self.sources.iter().map(load)).await?;
        if let Some(failed) = outputs.iter().find(|output| !output.status.success()) {
            return Err(io::Error::other(String::from_utf8_lossy(&failed.stderr)));
        }
        session.run(&format!("ALTER TABLE items ADD PRIMARY KEY (id); {INDEXES}")).await?;
        let milliseconds = milliseconds_since(started_at);
        session.run("DROP TABLE items, marks").await?;
        Ok(milliseconds)
    }

    /// Sets a system up with a new database at the replica, without starting it.
    async fn prepare(&self, system: System, turn: u16) -> io::Result<Competitor> {
        let database = match system {
            System::Untorn => format!("untorn_{turn}"),
            System::Native => format!("native_{turn}"),
        };
        if system == System::Untorn {
            let mut sections =
                Installation::new(&database, &self.sources, &self.replica).init(self.dir).await?;
            for line in &self.untorn_lines {
                sections = line.redirect(&sections)?;
            }
            write_sections(&database, &sections, self.dir)?;
            let session = self.replica.connect(&database).await?;
            return Ok(Competitor { system, database, session, daemon: None, start: 0.0 });
        }

        self.replica.connect("postgres").await?.run(&format!("CREATE DATABASE {database}")).await?;
        let session = self.replica.connect(&database).await?;
        session.run(&format!("{TABLES}; {INDEXES}")).await?;
        session.run("CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL)").await?;
        let competitor = Competitor { system, database, session, daemon: None, start: 0.0 };
        let create = |name: &str, source: &str| {
            format!(
                "CREATE SUBSCRIPTION {name} CONNECTION '{source}' PUBLICATION untorn \
                 WITH (enabled = false)"
            )
        };
        self.for_subscriptions(&competitor, create).await?;
        Ok(competitor)
    }

    /// Runs a statement for each of the competitor's subscriptions, of which untorn has none.
    /// `statement` receives the subscription's name and its connection string.
    async fn for_subscriptions(
        &self,
        competitor: &Competitor,
        statement: impl Fn(&str, &str) -> String,
    ) -> io::Result<()> {
        if competitor.system == System::Untorn {
            return Ok(());
        }
        for (index, line) in self.subscription_lines.iter().enumerate() {
            let source =
                format!("host=127.0.0.1 port={} user=postgres dbname=postgres", line.port());
            competitor.session.run(&statement(&format!("native_{index}"), &source)).await?;
        }
        Ok(())
    }

    async fn start_replication(&self, competitor: &mut Competitor) -> io::Result<()> {
        self.for_subscriptions(competitor, |name, _| format!("ALTER SUBSCRIPTION {name} ENABLE"))
            .await?;
        if competitor.system == System::Untorn {
            competitor.daemon = Some(Daemon::start(&competitor.database, self.dir)?);
        }
        Ok(())
    }

    /// Stops a competitor, and waits until its slots are inactive.
    async fn stop_replication(&self, competitor: &mut Competitor) -> io::Result<()> {
        self.for_subscriptions(competitor, |name, _| format!("ALTER SUBSCRIPTION {name} DISABLE"))
            .await?;
        if let Some(mut daemon) = competitor.daemon.take() {
            daemon.stop()?;
        }
        for session in &self.sessions {
            until_true(session, "SELECT NOT bool_or(active) FROM pg_replication_slots").await?;
        }
        Ok(())
    }

    /// Commits a row, and returns the query for whether it and all earlier marks are visible.
    async fn mark(&self, source: &BenchSession) -> io::Result<String> {
        self.last_mark.update(|mark| mark + 1);
        source.run(&format!("INSERT INTO marks VALUES ({})", self.last_mark.get())).await?;
        Ok(format!("SELECT count(*) = {} FROM marks", self.last_mark.get()))
    }

    /// Starts a competitor, and returns the milliseconds until all rows are visible.
    async fn catch_up(&self, competitor: &mut Competitor) -> io::Result<f64> {
        let mut visible = String::new();
        for session in &self.sessions {
            visible = self.mark(session).await?;
        }
        competitor.session.run("CHECKPOINT").await?;
        let started_at = Instant::now();
        self.start_replication(competitor).await?;
        until_true(&competitor.session, &visible).await?;

        // A subscription copies each table separately, so the marks may be visible before the other
        // tables. The states `i` and `d` mean that a copy is pending or running.
        let copied = "SELECT count(*) = 0 FROM pg_subscription_rel WHERE srsubstate IN ('i', 'd')";
        until_true(&competitor.session, copied).await?;
        // untorn may build the secondary index after the rows have become visible.
        let indexed =
            "SELECT count(*) = 2 FROM pg_index WHERE indrelid = 'items'::regclass AND indisvalid";
        until_true(&competitor.session, indexed).await?;
        Ok(milliseconds_since(started_at))
    }

    /// Commits single rows at an idle source, and returns the milliseconds until each was visible.
    async fn lone_commits(&self, competitor: &Competitor) -> io::Result<Vec<f64>> {
        // Both systems clean up after a copy, which should not count as delay.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let mut delays = Vec::new();
        for _ in 0..LONE_COMMITS {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let visible = self.mark(&self.sessions[0]).await?;
            let committed_at = Instant::now();

            // Poll without sleeping, because the usual interval would dominate the result.
            while competitor.session.run(&visible).await?.as_deref() != Some("t") {
                if committed_at.elapsed() > TIMEOUT {
                    return Err(io::Error::other("a commit did not become visible"));
                }
            }
            delays.push(milliseconds_since(committed_at));
        }
        Ok(delays)
    }
}

/// Returns an order-independent hash of the rows in several databases.
async fn hash(sessions: &[BenchSession]) -> io::Result<i128> {
    let query = "SELECT sum(hashtextextended(text, 0))
        FROM (SELECT a::text FROM accounts a UNION ALL SELECT i::text FROM items i) AS rows (text)";
    let sums = try_join_all(sessions.iter().map(|session| session.run(query))).await?;
    sums.iter().flatten().map(|sum| sum.parse::<i128>().map_err(io::Error::other)).sum()
}
