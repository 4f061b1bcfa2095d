//! Accounts on several source servers, two-phase transfers between them, and an audit by scans.
//!
//! A *teller* is a task that makes transfers. A *leg* is the row that a transfer writes on each of
//! its servers; the column `of` says how many legs the transfer has. A read is *torn* if it shows
//! only a part of a transfer: a leg is missing, or the balances do not add up.

use crate::daemon::Daemon;
use crate::postgres::{Postgres, execute};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The number of accounts per server, and each account's initial balance.
pub const ACCOUNTS: i64 = 50;
pub const BALANCE: i64 = 1000;

/// Starts servers with accounts, a table for the legs of transfers, and `filler` rows that make the
/// copy take longer.
pub async fn bank(servers: usize, filler: u32) -> Vec<Postgres> {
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

            // Nine in ten fully prepared transfers commit.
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
            // A lock timeout leaves the session in an aborted transaction.
            for session in &sessions {
                execute(session, "ROLLBACK").await;
            }
        }
        // Every audit reads all legs, so at a constant rate a long test would keep getting slower.
        sleep(Duration::from_millis((20 + number / 10).min(200))).await;
    }
}

/// Background tasks that transfer money until they are stopped.
pub struct Tellers {
    stop: Arc<AtomicBool>,
    moved: Arc<AtomicU64>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Tellers {
    pub fn start(bank: &[Postgres], count: u64) -> Self {
        let urls: Arc<[String]> = bank.iter().map(|server| server.url("postgres")).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let moved = Arc::new(AtomicU64::new(0));
        let teller = |teller| {
            let urls = Arc::clone(&urls);
            let stop = Arc::clone(&stop);
            let moved = Arc::clone(&moved);
            tokio::spawn(async move { move_money(&urls, teller, &stop, &moved).await })
        };
        let tasks = (0..count).map(teller).collect();
        Self { stop, moved, tasks }
    }

    /// Returns how many transfers have committed so far.
    pub fn moved(&self) -> u64 {
        self.moved.load(Ordering::Relaxed)
    }

    /// Lets each teller finish its transfer, and returns how many have committed.
    pub async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        self.moved.load(Ordering::Relaxed)
    }
}

/// Scans the replica at `safe` and `latest`, and asserts that no visible transfer is torn. Returns
/// how many scans succeeded.
pub fn audit(daemon: &Daemon, servers: usize) -> u64 {
    let mut scans = 0;
    for at in ["safe", "latest"] {
        if let Ok(rows) = daemon.scan("public.accounts", at, "csv") {
            let balances: Vec<i64> =
                rows.lines().map(|line| line.split_once(',').unwrap().1.parse().unwrap()).collect();
            assert_eq!(balances.len() as i64, ACCOUNTS * servers as i64, "accounts at {at}");
            assert_eq!(
                balances.iter().sum::<i64>(),
                BALANCE * ACCOUNTS * servers as i64,
                "torn scan at {at}"
            );
            scans += 1;
        }
        if let Ok(rows) = daemon.scan("public.legs", at, "csv") {
            // For each transfer: the number of visible legs, and the number that it wrote.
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
