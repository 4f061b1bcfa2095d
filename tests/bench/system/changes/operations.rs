//! The part `operations` of `changes`: measures a new partition, a rebuild and a hold, with one
//! source.
//!
//! A *rebuild* copies all tables again, and rewrites the rows that differ. During a *hold*, the
//! replica queues transactions instead of showing them, until a copy has finished.

use super::{ChangesArgs, NAME};
use crate::memory::{peak_memory_bytes, reset_peak};
use crate::ratio::Ratio;
use std::io::{self, Write};
use std::time::Instant;
use untorn_control::admin::client::AdminClient;
use untorn_harness::server::DELAY_COPIES;
use untorn_tools::bench::daemon::{Daemon, Installation};
use untorn_tools::bench::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use untorn_tools::bench::wait::{median, milliseconds_since, until, until_true};

const TABLES: &str = "
    CREATE TABLE items (id int PRIMARY KEY, n int, body text);
    CREATE TABLE migrated (id int PRIMARY KEY);
    CREATE TABLE events (id int, month int, PRIMARY KEY (id, month)) PARTITION BY LIST (month);
    CREATE TABLE events_0 PARTITION OF events FOR VALUES IN (0)";
const PARTITIONS: u32 = 21;

/// The median milliseconds until an inserted row is visible.
struct PartitionDelays {
    new_partition: f64,
    old_partition: f64,
}

/// Whether a migration holds the replica back while the transactions are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hold {
    Without,
    With,
}

struct UpdateCost {
    /// The daemon's peak memory.
    peak_megabytes: f64,
    /// The time from the first transaction until all are visible.
    seconds: f64,
}

struct Site {
    source: BenchSession,
    replica: BenchSession,
    admin: AdminClient,
    daemon: Daemon,
}

pub(super) async fn run(args: &ChangesArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let mut report = |ratio: Ratio<'_>| ratio.print(args.output.format, out);
    let dir = args.output.scratch_dir(NAME);
    let start = async |name: &str| {
        BenchServer::start(&args.pg_bin, &dir.path.join(name), &PUBLISHER_SETTINGS).await
    };
    let source_servers = [start("source").await?];
    let replica_server = start("replica").await?;
    let source = source_servers[0].connect("postgres").await?;
    let rows =
        format!("SELECT n, 0, repeat(md5(n::text), 3) FROM generate_series(1, {}) n", args.rows);
    source.run(&format!("{TABLES}; INSERT INTO items {rows}")).await?;
    let admin =
        Installation::new(NAME, &source_servers, &replica_server).install(&dir.path).await?;
    let replica = replica_server.connect(NAME).await?;
    let empty = wal_megabytes(&replica).await?;
    let daemon = Daemon::start(NAME, &dir.path)?;
    until_true(&replica, "SELECT EXISTS (TABLE items)").await?;
    let first_copy = wal_megabytes(&replica).await? - empty;
    let admin = AdminClient::connect(admin.as_str()).await.map_err(io::Error::other)?;
    let mut site = Site { source, replica, admin, daemon };

    let delays = site.partitions().await?;
    report(Ratio {
        name: "first row of a new partition",
        value: delays.new_partition,
        baseline_name: "row of an old one",
        baseline: delays.old_partition,
        unit: "ms",
    })?;

    let rebuild = site.rebuild().await?;
    report(Ratio {
        name: "WAL of a rebuild in which 1% differ",
        value: rebuild,
        baseline_name: "first copy",
        baseline: first_copy,
        unit: "MB",
    })?;

    let plain = site.update(args, 1, Hold::Without).await?;
    let held = site.update(args, 2, Hold::With).await?;
    report(Ratio {
        name: "peak memory with a hold",
        value: held.peak_megabytes,
        baseline_name: "without",
        baseline: plain.peak_megabytes,
        unit: "MB",
    })?;
    report(Ratio {
        name: "time to write and apply with a hold",
        value: held.seconds,
        baseline_name: "without",
        baseline: plain.seconds,
        unit: "s",
    })
}

impl Site {
    /// Creates partitions, and times a row in each of them and a row in the original partition.
    async fn partitions(&self) -> io::Result<PartitionDelays> {
        let mut in_new = Vec::new();
        let mut in_old = Vec::new();
        for id in 1..=PARTITIONS {
            let create =
                format!("CREATE TABLE events_{id} PARTITION OF events FOR VALUES IN ({id})");
            self.source.run(&create).await?;
            in_new.push(self.event_delay(id, id).await?);
            in_old.push(self.event_delay(id, 0).await?);
        }
        Ok(PartitionDelays {
            new_partition: median(&mut in_new),
            old_partition: median(&mut in_old),
        })
    }

    /// Inserts an event, and returns the milliseconds until it is visible.
    async fn event_delay(&self, id: u32, month: u32) -> io::Result<f64> {
        self.source.run(&format!("INSERT INTO events VALUES ({id}, {month})")).await?;
        let started_at = Instant::now();
        let is_visible =
            format!("SELECT count(*) = 1 FROM events WHERE id = {id} AND month = {month}");
        until_true(&self.replica, &is_visible).await?;
        Ok(milliseconds_since(started_at))
    }

    /// Returns the megabytes of WAL that a rebuild writes.
    async fn rebuild(&mut self) -> io::Result<f64> {
        // Damage one row in a hundred at the replica, for the rebuild to repair.
        self.replica.run("SET session_replication_role = replica").await?;
        self.replica.run("UPDATE items SET n = -1 WHERE id % 100 = 0").await?;
        let before = wal_megabytes(&self.replica).await?;
        self.admin.recopy(None, None).await.map_err(io::Error::other)?;
        until_true(&self.replica, "SELECT n = 0 FROM items WHERE id = 100").await?;
        Ok(wal_megabytes(&self.replica).await? - before)
    }

    /// Commits the transactions, followed by an event with the ID `-round` that marks their end,
    /// and waits until that event is visible.
    async fn update(
        &mut self,
        args: &ChangesArgs,
        round: u32,
        hold: Hold,
    ) -> io::Result<UpdateCost> {
        if hold == Hold::With {
            self.begin_hold().await?;
        }

        reset_peak(self.daemon.pid());
        let started_at = Instant::now();
        let ChangesArgs { rows, transactions, .. } = args;
        self.source.run("SET synchronous_commit = off").await?;
        let updates = format!(
            "DO $$ BEGIN FOR t IN 1..{transactions} LOOP
                 UPDATE items SET n = t WHERE id = 1 + t % {rows};
                 COMMIT;
             END LOOP; END $$"
        );
        self.source.run(&updates).await?;
        self.source.run(&format!("INSERT INTO events VALUES (-{round}, 0)")).await?;

        if hold == Hold::With {
            self.end_hold().await?;
        }

        let is_visible = format!("SELECT count(*) = 1 FROM events WHERE id = -{round}");
        until_true(&self.replica, &is_visible).await?;
        Ok(UpdateCost {
            peak_megabytes: peak_memory_bytes(self.daemon.pid()) as f64 / 1e6,
            seconds: started_at.elapsed().as_secs_f64(),
        })
    }

    async fn begin_hold(&mut self) -> io::Result<()> {
        // The migration needs a copy, whose snapshot waits for the prepared transaction.
        self.source.run(&format!("{DELAY_COPIES}; PREPARE TRANSACTION 'open'")).await?;
        let migration =
            "ALTER TABLE migrated ADD r float8 DEFAULT random(); INSERT INTO migrated VALUES (1)";
        self.source.run(migration).await?;
        until(async || {
            let status = self.admin.status().await.map_err(io::Error::other)?;
            Ok(status.hold.is_some())
        })
        .await
    }

    /// Waits until the daemon has received the transactions, and then lets the copy proceed.
    async fn end_hold(&self) -> io::Result<()> {
        let end = self.source.run("SELECT pg_current_wal_insert_lsn() - 1000").await?;
        let is_received = format!(
            "SELECT bool_or(confirmed_flush_lsn >= '{}')
             FROM pg_replication_slots WHERE NOT temporary",
            end.unwrap_or_default()
        );
        until_true(&self.source, &is_received).await?;
        self.source.run("ROLLBACK PREPARED 'open'").await?;
        Ok(())
    }
}

async fn wal_megabytes(server: &BenchSession) -> io::Result<f64> {
    let text = server.run("SELECT (pg_current_wal_insert_lsn() - '0/0') / 1e6").await?;
    text.unwrap_or_default().parse().map_err(io::Error::other)
}
