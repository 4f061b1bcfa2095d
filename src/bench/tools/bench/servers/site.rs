//! The servers of a run, and the two competitors on them.
//!
//! To see when a competitor has caught up, the benchmark commits a *mark*, a row in the table
//! `marks`, at each source. A *line* is a network path with simulated latency.

use super::cost::{Clocks, Cost};
use super::workload::Workload;
use crate::bench::daemon::{Daemon, Installation, write_sections};
use crate::bench::line::Line;
use crate::bench::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS, conninfo, password};
use crate::bench::transfers::start_sources;
use crate::bench::wait::{milliseconds_since, until_true};
use futures::future::try_join_all;
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use untorn_harness::server::Server;
use untorn_harness::slow_disk::SlowDisk;

const MARKS: &str = "CREATE TABLE marks (id int8 PRIMARY KEY);";
const INDEX_COUNT: &str = "SELECT count(*) FROM pg_index JOIN pg_class AS c ON c.oid = indrelid
    WHERE indisvalid AND relnamespace = 'public'::regnamespace";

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

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// PostgreSQL's own tools: subscriptions, or `pg_dump`.
    Native,
    Untorn,
}

/// The size of a site.
#[derive(Clone, Copy)]
pub struct Layout<'a> {
    pub pg_bin: &'a Path,
    pub servers: u16,
    /// The rows of all sources together.
    pub rows: u32,
    /// The round-trip time to the sources, in milliseconds.
    pub distance: u64,
}

/// The servers of one run, which all of its turns share.
pub struct Site<'a> {
    pub workload: Workload,
    pub sources: Vec<BenchServer>,
    pub sessions: Vec<BenchSession>,
    replica: BenchServer,
    replica_settings: Vec<&'static str>,
    /// The lines through which untorn reaches all servers.
    untorn_lines: Vec<Line>,
    /// The lines through which the subscriptions reach the sources.
    subscription_lines: Vec<Line>,
    dir: &'a Path,
    /// The number of rows in `marks`, at all sources together.
    last_mark: Cell<u64>,
    /// The number of ordinary transactions that each source has committed.
    pub transactions: Cell<u64>,
}

/// One system with its database at the replica, for one turn.
pub struct Competitor {
    pub system: System,
    database: String,
    pub session: BenchSession,
    daemon: Option<Daemon>,
    /// The cost of a start without a backlog.
    pub start: Cost,
}

/// The counters at the beginning of a job.
pub struct Meter {
    next_xid: u64,
    clocks: Clocks,
    started_at: Instant,
}

/// Returns the first key of a source's rows.
pub(super) fn first_key(source: u64) -> u64 {
    source << 40
}

impl<'a> Site<'a> {
    pub async fn start(layout: Layout<'_>, workload: Workload, dir: &'a Path) -> io::Result<Self> {
        let Layout { pg_bin, servers, rows, distance } = layout;
        let sources = start_sources(pg_bin, servers, dir).await?;
        let sessions =
            try_join_all(sources.iter().map(|source| source.connect("postgres"))).await?;
        let rows = (u64::from(rows) / u64::from(servers)).max(1);
        let fills = (0..).zip(&sessions).map(async |(index, session)| {
            session.run(&(workload.schema() + MARKS + &workload.function(rows))).await?;
            session.run(&workload.fill(first_key(index), rows)).await?;
            session.run("VACUUM ANALYZE").await
        });
        try_join_all(fills).await?;

        let mut settings = [&PUBLISHER_SETTINGS[..], &REPLICA_SETTINGS].concat();
        if sessions[0].version().await? >= 180_000 {
            settings.push("max_active_replication_origins=400");
        }

        let replica = BenchServer::start(pg_bin, &dir.join("replica"), &settings).await?;
        let distance = Duration::from_millis(distance);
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
            replica_settings: settings,
            untorn_lines,
            subscription_lines,
            dir,
            workload,
            last_mark: Cell::new(0),
            transactions: Cell::new(0),
        })
    }

    /// Restarts the replica on a disk with one more setting, and connects the competitors again.
    pub(super) async fn restart_replica(
        self,
        setting: &str,
        disk: &SlowDisk,
        competitors: &mut [Competitor],
    ) -> io::Result<Self> {
        let BenchServer { port, pg_bin, process } = self.replica;
        process.stop()?;
        let settings = [&self.replica_settings[..], &[setting]].concat();
        let dir = self.dir.join("replica");
        let process =
            Server::start_with(&disk.environment(), &pg_bin, &dir, port, &settings).await?;
        let replica = BenchServer { port, pg_bin, process };
        for competitor in competitors {
            competitor.session = replica.connect(&competitor.database).await?;
        }
        Ok(Self { replica, ..self })
    }

    /// Returns the milliseconds that one `pg_dump | psql` per server takes, with the index built
    /// afterward.
    pub(super) async fn dump_and_load(&self) -> io::Result<f64> {
        let session = self.replica.connect("postgres").await?;
        session.run("CREATE TABLE items (id int8, n int, body text); CHECKPOINT").await?;
        let started_at = Instant::now();
        let pipe = r#""$0/pg_dump" -a -t items "$1" | "$0/psql" -qX -v ON_ERROR_STOP=1 "$2""#;
        let load = |source: &BenchServer| {
            let mut command = tokio::process::Command::new("bash");
            // Without `pipefail`, a failed dump would count as a very fast load.
            command
                .env("PGPASSWORD", password())
                .args(["-o", "pipefail", "-c", pipe])
                .arg(&self.replica.pg_bin)
                .arg(source.url("postgres"))
                .arg(self.replica.url("postgres"))
                .output()
        };
        let outputs = try_join_all(self.sources.iter().map(load)).await?;
        if let Some(failed) = outputs.iter().find(|output| !output.status.success()) {
            return Err(io::Error::other(String::from_utf8_lossy(&failed.stderr)));
        }
        session.run("ALTER TABLE items ADD PRIMARY KEY (id); CREATE INDEX ON items (n)").await?;
        let milliseconds = milliseconds_since(started_at);
        session.run("DROP TABLE items").await?;
        Ok(milliseconds)
    }

    /// Sets a system up with a new database at the replica, without starting it.
    pub async fn prepare(&self, system: System, turn: u16) -> io::Result<Competitor> {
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
            return Ok(Competitor {
                system,
                database,
                session,
                daemon: None,
                start: Cost::default(),
            });
        }

        self.replica.connect("postgres").await?.run(&format!("CREATE DATABASE {database}")).await?;
        let session = self.replica.connect(&database).await?;
        session.run(&(self.workload.schema() + MARKS)).await?;
        session.run("CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL)").await?;
        let competitor =
            Competitor { system, database, session, daemon: None, start: Cost::default() };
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
            let source = conninfo(line.port(), "postgres");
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
    pub async fn stop_replication(&self, competitor: &mut Competitor) -> io::Result<()> {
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

    /// Commits a mark, and returns the query for whether it and all earlier ones are visible.
    pub(super) async fn mark(&self, source: &BenchSession) -> io::Result<String> {
        self.last_mark.update(|mark| mark + 1);
        source.run(&format!("INSERT INTO marks VALUES ({})", self.last_mark.get())).await?;
        Ok(format!("SELECT count(*) = {} FROM marks", self.last_mark.get()))
    }

    /// Starts a competitor, and returns the cost until all rows are visible.
    pub async fn catch_up(&self, competitor: &mut Competitor) -> io::Result<Cost> {
        let mut visible = String::new();
        for session in &self.sessions {
            // This gives the slot a recent restart point, as it would have after an outage.
            session.run("CHECKPOINT").await?;
            visible = self.mark(session).await?;
        }
        let indexes: u64 = number(&self.sessions[0], INDEX_COUNT).await?;
        competitor.session.run("CHECKPOINT").await?;
        let meter = self.start_meter(competitor).await?;
        self.start_replication(competitor).await?;
        until_true(&competitor.session, &visible).await?;

        // A subscription copies each table separately, so the marks may be visible before the other
        // tables. The states `i` and `d` mean that a copy is pending or running.
        let copied = "SELECT count(*) = 0 FROM pg_subscription_rel WHERE srsubstate IN ('i', 'd')";
        until_true(&competitor.session, copied).await?;
        // untorn may build secondary indexes after the rows have become visible.
        until_true(&competitor.session, &format!("SELECT ({INDEX_COUNT}) >= {indexes}")).await?;
        self.cost_since(&meter, competitor).await
    }

    pub async fn start_meter(&self, competitor: &Competitor) -> io::Result<Meter> {
        let next_xid =
            number(&competitor.session, "SELECT pg_snapshot_xmax(pg_current_snapshot())").await?;
        let daemon = competitor.daemon.as_ref().map(Daemon::pid);
        let clocks = Clocks::read(daemon, &self.replica, &self.sources);
        Ok(Meter { next_xid, clocks, started_at: Instant::now() })
    }

    pub async fn cost_since(&self, before: &Meter, competitor: &Competitor) -> io::Result<Cost> {
        let milliseconds = milliseconds_since(before.started_at);
        let now = self.start_meter(competitor).await?;
        Ok(Cost {
            milliseconds,
            cpu: now.clocks.since(&before.clocks),
            commits: now.next_xid - before.next_xid,
        })
    }

    /// Fails unless each competitor arrives at the rows of all sources. Then removes the
    /// competitors, so that the next turn can set up its own.
    pub async fn verify_and_remove(&self, competitors: Vec<Competitor>) -> io::Result<()> {
        let expected: i128 = try_join_all(self.sessions.iter().map(hash)).await?.iter().sum();
        for mut competitor in competitors {
            self.catch_up(&mut competitor).await?;
            self.stop_replication(&mut competitor).await?;
            if hash(&competitor.session).await? != expected {
                return Err(io::Error::other(format!(
                    "{} differs from its sources",
                    competitor.database
                )));
            }
            self.for_subscriptions(&competitor, |name, _| format!("DROP SUBSCRIPTION {name}"))
                .await?;
        }
        let drop_slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        try_join_all(self.sessions.iter().map(|session| session.run(drop_slots))).await.map(drop)
    }
}

pub(super) async fn number<T: std::str::FromStr>(
    session: &BenchSession,
    query: &str,
) -> io::Result<T> {
    let value = session.run(query).await?.and_then(|text| text.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("a query returned no number: {query}")))
}

/// Returns a hash of the workload's rows. Those of several servers can be added.
async fn hash(session: &BenchSession) -> io::Result<i128> {
    let sums = "SELECT string_agg(
            format('(SELECT coalesce(sum(hash_record_extended(t, 0)), 0) FROM %I t)', tablename),
            ' + ')
        FROM pg_tables WHERE schemaname = 'public' AND tablename <> 'marks'";
    number(session, &format!("SELECT {}", session.run(sums).await?.unwrap_or_default())).await
}
