//! Times a new partition, a rebuild, and a hold, with one source.

use super::{ChangesArgs, NAME};
use crate::bench::daemon::{Daemon, Installation};
use crate::bench::process::{peak_memory_bytes, reset_peak};
use crate::bench::report::ratio_printer;
use crate::bench::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use crate::bench::wait::{percentile, until, until_true};
use std::io::{self, Write};
use std::time::Instant;
use untorn_daemon::admin::client::AdminClient;
use untorn_harness::server::DELAY_COPIES;

const TABLES: &str = "
    CREATE TABLE items (id int PRIMARY KEY, n int, body text);
    CREATE TABLE migrated (id int PRIMARY KEY);
    CREATE TABLE events (id int, month int, PRIMARY KEY (id, month)) PARTITION BY LIST (month);
    CREATE TABLE events_0 PARTITION OF events FOR VALUES IN (0)";
const PARTITIONS: u32 = 21;

struct Site {
    source: BenchSession,
    replica: BenchSession,
    admin: AdminClient,
    daemon: Daemon,
}

pub(super) async fn run(args: &ChangesArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let mut report = ratio_printer(args.output.format, out);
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

    let (new, old) = site.partitions().await?;
    report("first row of a new partition", new, "row of an old one", old, "ms")?;
    report(
        "WAL of a rebuild in which 1% differ",
        site.rebuild().await?,
        "first copy",
        first_copy,
        "MB",
    )?;
    let (plain_memory, plain_seconds) = site.update(args, 1, false).await?;
    let (memory, seconds) = site.update(args, 2, true).await?;
    report("peak memory with a hold", memory, "without", plain_memory, "MB")?;
    report("time to write and apply with a hold", seconds, "without", plain_seconds, "s")
}

impl Site {
    /// Returns the median milliseconds until a row is visible, in a new and in an old partition.
    async fn partitions(&self) -> io::Result<(f64, f64)> {
        let mut samples = [Vec::new(), Vec::new()];
        for id in 1..=PARTITIONS {
            let create =
                format!("CREATE TABLE events_{id} PARTITION OF events FOR VALUES IN ({id})");
            self.source.run(&create).await?;
            for (samples, month) in samples.iter_mut().zip([id, 0]) {
                self.source.run(&format!("INSERT INTO events VALUES ({id}, {month})")).await?;
                let started_at = Instant::now();
                let visible =
                    format!("SELECT count(*) = 1 FROM events WHERE id = {id} AND month = {month}");
                until_true(&self.replica, &visible).await?;
                samples.push(started_at.elapsed().as_secs_f64() * 1e3);
            }
        }
        Ok(samples.map(|mut samples| percentile(&mut samples, 0.5)).into())
    }

    /// Returns the megabytes of WAL that a rebuild writes.
    async fn rebuild(&mut self) -> io::Result<f64> {
        self.replica.run("UPDATE items SET n = -1 WHERE id % 100 = 0").await?;
        let before = wal_megabytes(&self.replica).await?;
        self.admin.recopy(None, None).await.map_err(io::Error::other)?;
        until_true(&self.replica, "SELECT n = 0 FROM items WHERE id = 100").await?;
        Ok(wal_megabytes(&self.replica).await? - before)
    }

    /// Commits the transactions, and returns the daemon's peak megabytes and the seconds until all
    /// are visible.
    async fn update(
        &mut self,
        args: &ChangesArgs,
        n: u32,
        is_held: bool,
    ) -> io::Result<(f64, f64)> {
        if is_held {
            // The migration needs a copy, whose snapshot waits for the prepared transaction.
            self.source.run(&format!("{DELAY_COPIES}; PREPARE TRANSACTION 'open'")).await?;
            self.source.run("ALTER TABLE migrated ADD r float8 DEFAULT random(); INSERT INTO migrated VALUES (1)").await?;
            until(async || Ok(self.admin.status().await.map_err(io::Error::other)?.hold.is_some()))
                .await?;
        }
        reset_peak(self.daemon.pid());
        let started_at = Instant::now();
        let ChangesArgs { rows, transactions, .. } = args;
        self.source.run("SET synchronous_commit = off").await?;
        let updates = format!(
            "DO $$ BEGIN FOR t IN 1..{transactions} LOOP UPDATE items SET n = t WHERE id = 1 + t % {rows}; COMMIT; END LOOP; END $$"
        );
        self.source.run(&updates).await?;
        self.source.run(&format!("INSERT INTO events VALUES (-{n}, 0)")).await?;
        if is_held {
            let end = self.source.run("SELECT pg_current_wal_insert_lsn() - 1000").await?;
            let received = format!(
                "SELECT bool_or(confirmed_flush_lsn >= '{}') FROM pg_replication_slots WHERE NOT temporary",
                end.unwrap_or_default()
            );
            until_true(&self.source, &received).await?;
            self.source.run("ROLLBACK PREPARED 'open'").await?;
        }
        until_true(&self.replica, &format!("SELECT count(*) = 1 FROM events WHERE id = -{n}"))
            .await?;
        Ok((peak_memory_bytes(self.daemon.pid()) as f64 / 1e6, started_at.elapsed().as_secs_f64()))
    }
}

async fn wal_megabytes(server: &BenchSession) -> io::Result<f64> {
    let text = server.run("SELECT (pg_current_wal_insert_lsn() - '0/0') / 1e6").await?;
    text.unwrap_or_default().parse().map_err(io::Error::other)
}
