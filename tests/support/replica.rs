//! A PostgreSQL replica: its configuration, an audit by SQL, and comparison with the sources.

use crate::bank::BALANCE;
use crate::daemon::{Daemon, WAIT_TIMEOUT, source_of};
use crate::pace::{back_off, throttle};
use crate::postgres::Postgres;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Returns the configuration sections that replicate `servers` into `replica`, in the variant
/// [`Manual`](crate::installation::Variant::Manual).
pub fn by_hand(replica: &Postgres, servers: &[Postgres], more: &str) -> String {
    let url = replica.url("postgres");
    format!(
        "{}[replica]\nkind = \"postgres\"\n{more}[[replica.tablets]]\nname = \"reports\"\nurl = \
         \"{url}\"\n",
        source_of(servers)
    )
}

/// Starts a server with the bank's tables, empty.
pub async fn empty_bank(settings: &[&str]) -> Postgres {
    let replica = Postgres::start_replica_with(settings).await;
    replica
        .execute(
            "CREATE TABLE accounts (id int PRIMARY KEY, balance int8 NOT NULL);
             CREATE TABLE legs (transfer text, server int, of int NOT NULL, PRIMARY KEY (transfer, server));
             CREATE TABLE filler (id int PRIMARY KEY, body text)",
        )
        .await;
    replica
}

/// A PostgreSQL client that repeatedly sums up all accounts and transfers, and asserts that no read
/// is torn.
pub struct Auditor {
    stop: Arc<AtomicBool>,
    seen: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl Auditor {
    pub fn start(url: String, accounts: i64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::new(AtomicU64::new(0));
        let stopping = Arc::clone(&stop);
        let counting = Arc::clone(&seen);
        let task = tokio::spawn(async move {
            let sums = "SELECT (SELECT count(*) || ',' || coalesce(sum(balance), 0) FROM accounts),
                               (SELECT count(*) FROM (SELECT transfer FROM legs GROUP BY transfer
                                                      HAVING count(*) <> max(of)) torn)";
            // The tables are empty until the first copy is visible, and never again afterward.
            let none = "0,0|0".to_owned();
            let complete = format!("{accounts},{}|0", accounts * BALANCE);

            // Tests may restart the replica, so the auditor reconnects after any error.
            while !stopping.load(Ordering::Relaxed) {
                let Ok((session, connection)) =
                    tokio_postgres::connect(&url, tokio_postgres::NoTls).await
                else {
                    sleep(Duration::from_millis(50)).await;
                    continue;
                };
                tokio::spawn(connection);
                while !stopping.load(Ordering::Relaxed) {
                    let polled_at = Instant::now();
                    let Ok(rows) = session.simple_query(sums).await else { break };
                    let row = rows.iter().find_map(|row| match row {
                        tokio_postgres::SimpleQueryMessage::Row(row) => {
                            Some(format!("{}|{}", row.get(0).unwrap(), row.get(1).unwrap()))
                        }
                        _ => None,
                    });
                    let row = row.expect("a row");
                    let seen = counting.load(Ordering::Relaxed);
                    assert!(row == complete || seen == 0 && row == none, "torn read: {row}");
                    if row == complete {
                        counting.fetch_add(1, Ordering::Relaxed);
                    }
                    throttle(polled_at).await;
                }
            }
        });
        Self { stop, seen, task }
    }

    /// Stops reading, and returns how many reads showed all accounts.
    pub async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("no read should be torn");
        self.seen.load(Ordering::Relaxed)
    }
}

/// Returns a table's rows from all of `servers`, sorted.
async fn rows(servers: &[&Postgres], table: &str) -> Vec<String> {
    let mut rows = Vec::new();
    for server in servers {
        rows.extend(server.execute(&format!("SELECT t::text FROM {table} t")).await);
    }
    rows.sort_unstable();
    rows
}

/// Returns a table's row count and the sum of its rows' hashes over all of `servers`. While two
/// digests differ, there is no need to fetch the rows.
async fn digest(servers: &[&Postgres], table: &str) -> (i64, i128) {
    let sql =
        format!("SELECT count(*), coalesce(sum(hashtextextended(t::text, 0)), 0) FROM {table} t");
    let mut digest = (0, 0);
    for server in servers {
        let result = server.execute(&sql).await.remove(0);
        let (count, sum) = result.split_once('|').unwrap();
        digest =
            (digest.0 + count.parse::<i64>().unwrap(), digest.1 + sum.parse::<i128>().unwrap());
    }
    digest
}

/// Waits until the replica's tables equal those of the source servers.
pub async fn until_equal(
    daemon: &Daemon,
    replica: &Postgres,
    servers: &[Postgres],
    tables: &[&str],
) {
    until_equal_over(daemon, &[replica], servers, tables).await;
}

/// Like `until_equal`, for tables that are spread over several replica servers.
pub async fn until_equal_over(
    daemon: &Daemon,
    replica: &[&Postgres],
    servers: &[Postgres],
    tables: &[&str],
) {
    let servers: Vec<&Postgres> = servers.iter().collect();
    for table in tables {
        let started_at = Instant::now();
        let expected = digest(&servers, table).await;
        loop {
            let polled_at = Instant::now();
            if digest(replica, table).await == expected
                && rows(replica, table).await == rows(&servers, table).await
            {
                break;
            }
            if started_at.elapsed() > WAIT_TIMEOUT {
                let actual = rows(replica, table).await;
                let expected = rows(&servers, table).await;
                let differs = actual.iter().zip(&expected).find(|(held, wanted)| held != wanted);
                let actual = actual.len();
                let expected = expected.len();
                panic!(
                    "{table}: {actual} rows on the replica, {expected} on the source, \
                     {differs:.200?}\n{}",
                    daemon.log()
                );
            }
            back_off(started_at, polled_at).await;
        }
    }
}

/// Waits until the status lists a stream in `state` whose cause contains `cause`.
pub async fn until_stream(daemon: &Daemon, state: &str, cause: &str) {
    daemon
        .until_status(&format!("a stream is {state}: {cause}"), |status| {
            let streams = status["streams"].as_array().expect("streams");
            let fits = |stream: &serde_json::Value| {
                stream["cause"].as_str().is_some_and(|text| text.contains(cause))
            };
            streams.iter().any(|stream| stream["state"] == state && fits(stream))
        })
        .await;
}

/// Returns the ID of the transaction that the replica rejects.
pub fn refused(daemon: &Daemon) -> String {
    let status = daemon.status().expect("a status");
    let cause = status["streams"][0]["cause"].as_str().expect("a cause");
    let named = cause.split("transaction ").nth(1).and_then(|rest| rest.split([',', ':']).next());
    named.expect("the transaction's ID").to_owned()
}
