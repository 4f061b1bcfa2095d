//! `copies`: a large table is copied in steps and backfilled while it is written and migrated, and
//! while untorn and its servers are interrupted. A reader checks each state that it sees.
//!
//! A seed selects the table, the options and the disturbances. It does not fix the timing.

use crate::trial::{Counts, count, run_all};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;
use untorn_harness::init::Init;
use untorn_report::{Options, Report};
use untorn_support::daemon::Daemon;
use untorn_support::installation::{Variant, init_of, run_init};
use untorn_support::postgres::Postgres;

/// A type of key, and the key with a given `number`.
const KEYS: [[&str; 2]; 3] =
    [["int8", "number"], ["uuid", "md5(number::text)::uuid"], ["text", "E'k''\\\\é' || number"]];
/// A type with a value. The second makes COPY use its text format.
const NOTES: [[&str; 2]; 2] = [["text", "repeat('x', 300)"], ["text[]", "ARRAY[repeat('x', 300)]"]];
/// With these, a shard's table has two ranges.
const ROWS: u64 = 90_000;
const DISTURBANCES_PER_COPY: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    KillDaemon,
    EndSourceSessions,
    EndReplicaSessions,
    RestartReplica,
    CrashReplica,
    /// Loses the last commits, which are asynchronous.
    CrashSource,
    /// Leaves an update of a row with a large value undecided until the next disturbance.
    Prepare,
    /// Runs on all shards. `:n` counts the migrations.
    Migrate(&'static str),
}

const DISTURBANCES: [Disturbance; 14] = [
    Disturbance::KillDaemon,
    Disturbance::KillDaemon,
    Disturbance::KillDaemon,
    Disturbance::EndSourceSessions,
    Disturbance::EndReplicaSessions,
    Disturbance::RestartReplica,
    Disturbance::CrashReplica,
    Disturbance::CrashSource,
    Disturbance::Prepare,
    Disturbance::Migrate("ALTER TABLE accounts ADD added_:n int DEFAULT :n"),
    Disturbance::Migrate("ALTER TABLE accounts DROP IF EXISTS old"),
    Disturbance::Migrate(
        "DO $$ BEGIN EXECUTE format('ALTER TABLE accounts RENAME %I TO renamed_:n', attname)
         FROM pg_attribute WHERE attrelid = 'accounts'::regclass AND attnum = 3; END $$",
    ),
    Disturbance::Migrate("CREATE INDEX ON accounts (balance)"),
    Disturbance::Migrate("VACUUM FULL accounts"),
];

/// New columns whose values are in no stream. The first needs no rewrite.
const BACKFILLED: [&str; 3] = [
    "timestamptz NOT NULL DEFAULT now()",
    "uuid NOT NULL UNIQUE DEFAULT gen_random_uuid()",
    "float DEFAULT random()",
];

/// Phrases in the log, and the names under which they are counted.
const EVENTS: [(&str, &str); 3] = [
    ("continuing a copy", "resumed"),
    ("copy starts again", "restarted"),
    ("finished a backfill", "backfills"),
];

/// The totals according to both tables, which are empty before the first cut.
const TOTALS: &str = "SELECT (SELECT (coalesce(sum(balance), 0), count(*)) FROM accounts)::text,
    (SELECT (coalesce(sum(balance), 0), coalesce(sum(count), 0)) FROM totals)::text";

/// Runs the campaign.
pub fn run(options: &Options) -> Report {
    let variants = [Variant::Init, Variant::LocalLog];
    run_all(options, &variants, options.n.unwrap_or(20), 1, async |seed, variant, _, counts| {
        let mut site = Site::start(SmallRng::seed_from_u64(seed), variant, options).await;
        site.disturb_copy(options, counts).await;
        let rewrite = "ALTER TABLE accounts ALTER balance TYPE int8 USING balance + 0";
        site.sources[0].execute(rewrite).await;
        site.disturb_copy(options, counts).await;

        site.add_backfilled_column().await;
        site.disturb_copy(options, counts).await;

        let log = site.daemon.log();
        assert!(!log.contains("panicked at"), "{log}");
        for (phrase, name) in EVENTS {
            log.matches(phrase).for_each(|_| count(counts, name));
        }
    })
}

struct Site {
    // Declared first, so that the daemon is dropped before its servers.
    daemon: Daemon,
    sources: Vec<Postgres>,
    replica: Postgres,
    random: SmallRng,
    /// Whether updates change the keys of rows with large values.
    changes_keys: bool,
    migrations: usize,
}

/// Writes to a shard until the task is aborted, and reconnects after errors.
async fn write(url: String, changes_keys: bool) {
    let call = format!("SET synchronous_commit = off; CALL write_accounts({changes_keys})");
    loop {
        if let Ok((client, connection)) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await
        {
            tokio::spawn(connection);
            while client.batch_execute(&call).await.is_ok() {
                sleep(Duration::from_millis(10)).await;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

impl Site {
    async fn start(mut random: SmallRng, variant: Variant, options: &Options) -> Self {
        let [key, key_of_number] = *KEYS.choose(&mut random).unwrap();
        let [note, note_value] = *NOTES.choose(&mut random).unwrap();
        let has_large_values = random.random_bool(0.8);
        let mut sources = Vec::new();
        for shard in 1..=random.random_range(1..=2) {
            let source = Postgres::start().await;
            let schema = include_str!("schema.sql")
                .replace(":key_of_number", key_of_number)
                .replace(":key", key)
                .replace(":note_value", note_value)
                .replace(":note", note)
                .replace(":has_large_values", &has_large_values.to_string())
                .replace(":rows", &ROWS.to_string())
                .replace(":shard", &shard.to_string());
            source.execute(&schema).await;
            source.execute("VACUUM accounts").await;
            sources.push(source);
        }

        let replica = Postgres::start_replica().await;
        let mut init_options = variant.init_options().unwrap().to_vec();
        if random.random_bool(0.4) {
            init_options.push("--source-column");
        }
        let mut daemon = Daemon::new("");
        run_init(&daemon, Init { options: &init_options, ..init_of(&daemon, &sources, &replica) });
        daemon.add_keys("source", "copy_rate = '8MiB'");
        daemon.start();
        let changes_keys = random.random_bool(0.15);
        options.log(&format!(
            "{} shards, keys of {key}, notes of {note}, large values: {has_large_values}, changes \
             their keys: {changes_keys}, {init_options:?}",
            sources.len()
        ));
        Self { daemon, sources, replica, random, changes_keys, migrations: 0 }
    }

    /// The table claims to be large enough for a backfill.
    async fn add_backfilled_column(&mut self) {
        let column = BACKFILLED.choose(&mut self.random).unwrap();
        for source in &self.sources {
            let migration = format!(
                "ALTER TABLE accounts ADD drawn {column};
                 UPDATE pg_class SET reltuples = 1e9 WHERE oid = 'accounts'::regclass;
                 ALTER TABLE accounts ALTER balance SET DEFAULT 0"
            );
            source.execute(&migration).await;
        }
    }

    /// Disturbs the copy or backfill that is about to begin, and compares the rows when it has ended.
    async fn disturb_copy(&mut self, options: &Options, counts: &mut Counts) {
        let mut writers = JoinSet::new();
        for source in &self.sources {
            writers.spawn(write(source.url("postgres"), self.changes_keys));
        }
        for _ in 0..DISTURBANCES_PER_COPY {
            let disturbance = *DISTURBANCES.choose(&mut self.random).unwrap();
            let delay = Duration::from_millis(self.random.random_range(300..2_000));
            options.log(&format!("{disturbance:?} after {delay:?}"));
            sleep(delay).await;
            self.end_prepared().await;
            self.disturb(disturbance).await;
            self.check_state(counts).await;
        }
        sleep(Duration::from_secs(3)).await;
        self.end_prepared().await;

        self.daemon.until_green();
        self.check_state(counts).await;
        // No interruption may leave a column hidden.
        let hidden = "SELECT attname FROM pg_attribute WHERE attname ~ '^untorn_unfilled_'";
        assert_eq!(self.replica.execute(hidden).await, [""; 0]);
        writers.shutdown().await;
        let verified = self.daemon.config_command(&["verify"]);
        let report = String::from_utf8_lossy(&verified.stdout);
        assert!(verified.status.success(), "{report}\n{}", self.daemon.log());
    }

    async fn check_state(&self, counts: &mut Counts) {
        let state = self.replica.execute(TOTALS).await.remove(0);
        let (rows, totals) = state.split_once('|').unwrap();
        assert_eq!(rows, totals, "{}", self.daemon.log());
        count(counts, "states");
    }

    async fn end_prepared(&mut self) {
        for source in &self.sources {
            for gid in source.execute("SELECT gid FROM pg_prepared_xacts").await {
                let outcome = if self.random.random_bool(0.5) { "COMMIT" } else { "ROLLBACK" };
                source.execute(&format!("{outcome} PREPARED '{gid}'")).await;
            }
        }
    }

    async fn disturb(&mut self, disturbance: Disturbance) {
        let end =
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename ~ '^untorn'";
        let shard = self.random.random_range(0..self.sources.len());
        let source = &mut self.sources[shard];
        match disturbance {
            Disturbance::KillDaemon => {
                self.daemon.kill();
                self.daemon.start();
            }
            Disturbance::EndSourceSessions => drop(source.execute(end).await),
            Disturbance::EndReplicaSessions => drop(self.replica.execute(end).await),
            Disturbance::RestartReplica => self.replica.restart().await,
            Disturbance::CrashReplica => {
                self.replica.kill();
                self.replica.start_server().await;
            }
            Disturbance::CrashSource => {
                source.kill();
                source.start_server().await;
            }
            Disturbance::Prepare => {
                let (number, gid) =
                    (20 * self.random.random_range(1..1_000), self.random.random::<u32>());
                let update =
                    format!("UPDATE accounts SET balance = balance WHERE id = own({number})");
                source.execute(&format!("BEGIN; {update}; PREPARE TRANSACTION 'g{gid}'")).await;
            }
            Disturbance::Migrate(statement) => {
                self.migrations += 1;
                for source in &self.sources {
                    source.execute(&statement.replace(":n", &self.migrations.to_string())).await;
                }
            }
        }
    }
}
