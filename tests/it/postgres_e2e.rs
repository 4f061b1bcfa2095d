//! The daemon against real PostgreSQL servers: money is transferred between them, and no scan of
//! the replica is torn, no matter when the daemon is killed.

use crate::support::daemon::{Daemon, postgres_replica, source_of};
use crate::support::pace::throttle;
use crate::support::postgres::{Postgres, execute};
use crate::support::tables::until_equal;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The number of accounts per server, and each account's initial balance.
pub(crate) const ACCOUNTS: i64 = 50;
pub(crate) const BALANCE: i64 = 1000;

/// Starts servers with accounts, a table for the legs of transfers, and `filler` rows that make the
/// copy take longer.
pub(crate) async fn bank(servers: usize, filler: u32) -> Vec<Postgres> {
    let mut bank = Vec::new();
    for server in 0..servers as i64 {
        let postgres = Postgres::start().await;
        let first = server * 1000;
        postgres
            .execute(&format!(
                "CREATE TABLE accounts (id int PRIMARY KEY, balance int8 NOT NULL);
                 INSERT INTO accounts SELECT {first} + n, {BALANCE} FROM generate_series(1, {ACCOUNTS}) n;
                 CREATE TABLE legs (transfer text, server int, of int NOT NULL, PRIMARY KEY (transfer, server));
                 CREATE TABLE filler (id int PRIMARY KEY, body text);
                 INSERT INTO filler SELECT {first} * 1000 + n, repeat(md5(n::text), 10) FROM generate_series(1, {filler}) n;
                 ANALYZE;
                 CREATE PUBLICATION untorn FOR ALL TABLES"
            ))
            .await;
        bank.push(postgres);
    }
    bank
}

/// Transfers money between accounts until `stop` is set: across two servers by two-phase commit,
/// committed in either order, or within one server. Some transfers are rolled back.
async fn move_money(servers: &[String], teller: u64, stop: &AtomicBool, moved: &AtomicU64) {
    let mut rng = SmallRng::seed_from_u64(teller);
    let mut sessions = Vec::new();
    for url in servers {
        let (session, connection) =
            tokio_postgres::connect(url, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        // Two tellers may deadlock across two servers, which neither server can detect.
        execute(&session, "SET lock_timeout = '200ms'").await;
        sessions.push(session);
    }
    for number in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let transfer = format!("pay-{teller}-{number}");
        let from = rng.random_range(0..sessions.len());
        let to = rng.random_range(0..sessions.len());
        let amount: i64 = rng.random_range(1..50);
        let legs = usize::from(from != to) + 1;
        let account = |server: usize, rng: &mut SmallRng| {
            server as i64 * 1000 + rng.random_range(1..=ACCOUNTS)
        };
        let leg = |server: usize, amount: i64, rng: &mut SmallRng| {
            format!(
                "UPDATE accounts SET balance = balance + {amount} WHERE id = {};",
                account(server, rng)
            )
        };
        let written =
            |server: usize| format!("INSERT INTO legs VALUES ('{transfer}', {server}, {legs});");
        let done = if from == to {
            let sql = format!(
                "BEGIN; {} {} {} COMMIT",
                leg(from, -amount, &mut rng),
                leg(from, amount, &mut rng),
                written(from)
            );
            sessions[from].simple_query(&sql).await.is_ok()
        } else {
            let mut prepared = Vec::new();
            for (server, amount) in [(from, -amount), (to, amount)] {
                let sql = format!(
                    "BEGIN; {} {} PREPARE TRANSACTION '{transfer}'",
                    leg(server, amount, &mut rng),
                    written(server)
                );
                if sessions[server].simple_query(&sql).await.is_err() {
                    break;
                }
                prepared.push(server);
            }
            let commits = prepared.len() == 2 && rng.random_bool(0.9);
            if rng.random_bool(0.5) {
                prepared.reverse();
            }
            for &server in &prepared {
                let end = if commits { "COMMIT" } else { "ROLLBACK" };
                execute(&sessions[server], &format!("{end} PREPARED '{transfer}'")).await;
            }
            commits
        };
        if done {
            moved.fetch_add(1, Ordering::Relaxed);
        } else {
            for session in &sessions {
                execute(session, "ROLLBACK").await;
            }
        }
        // Every audit reads all legs, so at a constant rate a long test would keep getting slower.
        sleep(Duration::from_millis((20 + number / 10).min(200))).await;
    }
}

/// Background tasks that transfer money until they are stopped.
pub(crate) struct Tellers {
    stop: Arc<AtomicBool>,
    moved: Arc<AtomicU64>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Tellers {
    pub(crate) fn start(bank: &[Postgres], count: u64) -> Self {
        let urls: Arc<[String]> = bank.iter().map(|server| server.url("postgres")).collect();
        let (stop, moved) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let teller = |teller| {
            let (urls, stop, moved) = (Arc::clone(&urls), Arc::clone(&stop), Arc::clone(&moved));
            tokio::spawn(async move { move_money(&urls, teller, &stop, &moved).await })
        };
        let tasks = (0..count).map(teller).collect();
        Self { stop, moved, tasks }
    }

    /// Returns how many transfers have committed so far. The crash tests in `tests/laboratory` wait
    /// for this to grow.
    #[allow(dead_code, reason = "the laboratory uses it")]
    pub(crate) fn moved(&self) -> u64 {
        self.moved.load(Ordering::Relaxed)
    }

    pub(crate) async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        self.moved.load(Ordering::Relaxed)
    }
}

/// Scans the replica at `safe` and `latest`, and asserts that no visible transfer is torn. Returns
/// how many scans succeeded.
pub(crate) fn audit(daemon: &Daemon, servers: usize) -> u64 {
    let mut scans = 0;
    for at in ["safe", "latest"] {
        if let Ok(rows) = daemon.scan("public.accounts", at, "csv") {
            let balances: Vec<i64> =
                rows.lines().map(|line| line.split_once(',').unwrap().1.parse().unwrap()).collect();
            assert_eq!(balances.len() as i64, ACCOUNTS * servers as i64, "accounts at {at}");
            assert_eq!(
                balances.iter().sum::<i64>(),
                BALANCE * ACCOUNTS * servers as i64,
                "a torn scan at {at}"
            );
            scans += 1;
        }
        if let Ok(rows) = daemon.scan("public.legs", at, "csv") {
            let mut legs: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
            for line in rows.lines() {
                let cells: Vec<&str> = line.split(',').collect();
                let seen = legs.entry(cells[0]).or_default();
                *seen = (seen.0 + 1, cells[2].parse().unwrap());
            }
            let torn: Vec<_> =
                legs.iter().filter(|(_, (seen, expected))| seen != expected).collect();
            assert!(torn.is_empty(), "torn transfers at {at}: {torn:?}");
            scans += 1;
        }
    }
    scans
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn money_moves_between_servers_and_no_scan_is_torn() {
    let bank = bank(3, 20_000).await;
    let tellers = Tellers::start(&bank, 2);
    // The copy is throttled until it has been killed often enough.
    let mut daemon = Daemon::new(&source_of(&bank).replacen('\n', "\ncopy_rate = \"256KiB\"\n", 1));
    let mut rng = SmallRng::seed_from_u64(7);

    for kill in 0..5 {
        daemon.start();
        daemon
            .until_status(&format!("rows are copied before kill {kill}"), |status| {
                assert_eq!(status["ready"], false, "the copy is over before it could be killed");
                let streams = status["streams"].as_array().unwrap();
                streams.iter().any(|stream| {
                    stream["state"] == "copying" && stream["copy"]["rows"].as_u64() > Some(0)
                })
            })
            .await;
        audit(&daemon, bank.len());
        daemon.kill();
    }
    daemon.reconfigure(&source_of(&bank));
    daemon.start();
    daemon.until_ready().await;
    assert_eq!(audit(&daemon, bank.len()), 4);
    daemon.kill();

    for _ in 0..5 {
        daemon.start();
        sleep(Duration::from_millis(rng.random_range(0..400))).await;
        daemon.kill();
    }
    let mut scans = 0;
    for _ in 0..12 {
        daemon.start();
        let until = Instant::now() + Duration::from_millis(rng.random_range(500..3000));
        while Instant::now() < until {
            let started_at = Instant::now();
            scans += audit(&daemon, bank.len());
            throttle(started_at).await;
        }
        daemon.kill();
    }
    daemon.start();
    daemon.until_ready().await;
    scans += audit(&daemon, bank.len());
    let moved = tellers.stop().await;
    for table in ["public.accounts", "public.legs", "public.filler"] {
        until_equal(&daemon, &bank, table).await;
    }
    eprintln!("{moved} transfers, {scans} scans after the copy");
    assert!(moved > 0 && scans > 0);
    let status =
        daemon.until_status("nothing waits", |s| s["transactions"]["waiting_to_commit"] == 0).await;
    assert_eq!(status["transactions"]["pending"], 0);
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_known_after_a_large_prepared_transaction_described_it_first() {
    let servers = [Postgres::start_with(&["logical_decoding_work_mem=64kB"]).await];
    servers[0]
        .execute("CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    let large = "BEGIN; INSERT INTO t SELECT generate_series(1, 2000); PREPARE TRANSACTION 'large'";
    for sql in [large, "COMMIT PREPARED 'large'", "INSERT INTO t VALUES (0)"] {
        servers[0].execute(sql).await;
    }
    let all = || {
        daemon.scan("public.t", "latest", "csv").ok().filter(|rows| rows.lines().count() == 2001)
    };
    daemon.until("all rows", all).await;
    assert!(!daemon.log().contains("the stream stops"));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_waits_for_a_backlog() {
    let (server, replica) = tokio::join!(Postgres::start(), Postgres::start());
    server
        .execute("CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    let source = source_of(std::slice::from_ref(&server));
    let mut daemon = Daemon::new(&format!("{source}[replica]\n{}", postgres_replica(&replica)));
    for rows in [1, 30_000] {
        server
            .execute(&format!(
                "INSERT INTO t SELECT generate_series(1, {rows}) ON CONFLICT DO NOTHING"
            ))
            .await;
        daemon.start();
        assert!(
            daemon.admin_command(&["status", "--wait", "--timeout", "100s"]).status.success(),
            "{}",
            daemon.log()
        );
        assert_eq!(replica.execute("SELECT count(*) FROM t").await, [rows.to_string()]);
        daemon.terminate();
    }
}
