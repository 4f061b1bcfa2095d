//! Large transactions are written to a PostgreSQL replica while still in progress, and stay
//! invisible until they commit.

use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT};
use untorn_support::installation::init;
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{by_hand, until_equal};

const TABLES: &str = "CREATE TABLE big (id int PRIMARY KEY, body text); CREATE TABLE small (id \
     int PRIMARY KEY, n int)";
/// Finds the sessions that have written such uncommitted rows.
const EARLY: &str = "SELECT pid FROM pg_stat_activity WHERE application_name = 'untorn early' \
     AND backend_xid IS NOT NULL";

/// Starts a source that streams large in-progress transactions, its replica, and a daemon that has
/// passed its first cut.
async fn pair() -> ([Postgres; 1], Postgres, Daemon) {
    let source = [Postgres::start_with(&["logical_decoding_work_mem=64kB"]).await];
    let replica = Postgres::start_replica().await;
    source[0].execute(TABLES).await;
    source[0]
        .execute(
            "INSERT INTO small SELECT i, 0 FROM generate_series(1, 99) i; CREATE PUBLICATION \
             untorn FOR ALL TABLES",
        )
        .await;
    let mut daemon = init(&source, &replica);
    daemon.start();
    // The first comparison of the schemas would abandon early writes.
    daemon.until_green();
    until_equal(&daemon, &replica, &source, &["small"]).await;
    (source, replica, daemon)
}

async fn until(daemon: &Daemon, server: &Postgres, query: &str, what: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while server.execute(query).await.is_empty() {
        assert!(Instant::now() < deadline, "{what}\n{}", daemon.log());
        sleep(Duration::from_millis(50)).await;
    }
}

fn rows(from: u32, to: u32) -> String {
    format!(
        "INSERT INTO big SELECT i, repeat(md5(i::text), 32) FROM generate_series({from}, {to}) i"
    )
}

/// Detects early writes by the table's size: the rows take up space even while invisible.
const IS_WRITTEN: &str = "SELECT 1 WHERE pg_relation_size('big') > 10000000";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_transaction_is_written_before_it_ends_and_seen_after() {
    let (source, replica, daemon) = pair().await;
    let large = source[0].connect().await;
    execute(&large, &format!("BEGIN; UPDATE small SET n = 1 WHERE id = 7; {}", rows(1, 20_000)))
        .await;
    // Other transactions are not blocked by the large one.
    source[0]
        .execute("UPDATE small SET n = 2 WHERE id = 8; UPDATE small SET n = id WHERE id > 50")
        .await;
    until(&daemon, &replica, IS_WRITTEN, "nothing is written before the transaction ends").await;
    until(
        &daemon,
        &replica,
        "SELECT 1 FROM small WHERE id = 99 AND n = 99",
        "other transactions wait for the large one",
    )
    .await;
    assert_eq!(replica.execute("SELECT count(*) FROM big").await, ["0"]);
    assert_eq!(replica.execute("SELECT n FROM small WHERE id = 7").await, ["0"]);
    execute(
        &large,
        &format!("{}; DELETE FROM big WHERE id % 100 = 0; COMMIT", rows(20_001, 22_000)),
    )
    .await;
    until_equal(&daemon, &replica, &source, &["big", "small"]).await;
    assert!(replica.execute(EARLY).await.is_empty(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_rolled_back_of_it_is_not_there() {
    let (source, replica, daemon) = pair().await;
    let large = source[0].connect().await;
    execute(&large, &format!("BEGIN; {}; SAVEPOINT a; {}", rows(1, 15_000), rows(15_001, 30_000)))
        .await;
    until(&daemon, &replica, IS_WRITTEN, "nothing is written before the transaction ends").await;
    execute(&large, "ROLLBACK TO a; UPDATE big SET body = 'short' WHERE id < 100; COMMIT").await;
    until_equal(&daemon, &replica, &source, &["big"]).await;
    execute(&large, &format!("BEGIN; UPDATE small SET n = 5; {}", rows(40_001, 60_000))).await;
    until(&daemon, &replica, EARLY, "the next transaction is not written early").await;
    execute(&large, "ROLLBACK; UPDATE small SET n = 6 WHERE id = 1").await;
    until_equal(&daemon, &replica, &source, &["big", "small"]).await;
    until(
        &daemon,
        &replica,
        "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = \
         'untorn early')",
        "a rolled-back transaction keeps its session",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_waits_for_it() {
    let (source, replica, daemon) = pair().await;
    let large = source[0].connect().await;
    execute(&large, &format!("BEGIN; {}", rows(1, 20_000))).await;
    until(&daemon, &replica, IS_WRITTEN, "nothing is written before the transaction ends").await;
    // A session at the replica needs an exclusive lock on the table.
    replica.execute("ALTER TABLE big ADD COLUMN seen boolean").await;
    assert!(replica.execute(EARLY).await.is_empty(), "{}", daemon.log());
    execute(&large, &format!("{}; COMMIT", rows(20_001, 21_000))).await;
    replica.execute("ALTER TABLE big DROP COLUMN seen").await;
    until_equal(&daemon, &replica, &source, &["big"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "sustained load: tests/prove long"]
async fn it_arrives_atomically_whichever_process_dies_in_the_middle() {
    let (source, mut replica, mut daemon) = pair().await;
    let large = source[0].connect().await;
    for round in 0..3 {
        let from = round * 30_000;
        execute(
            &large,
            &format!("BEGIN; UPDATE small SET n = n + 1; {}", rows(from, from + 20_000)),
        )
        .await;
        until(&daemon, &replica, EARLY, "the transaction is not written early").await;
        match round {
            0 => daemon.kill(),
            1 => replica.restart().await,
            _ => {}
        }
        if round == 0 {
            daemon.start();
        }
        execute(&large, &format!("{}; COMMIT", rows(from + 20_001, from + 21_000))).await;
        if round == 2 {
            // Try to kill the daemon while the transaction is being applied.
            sleep(Duration::from_millis(150)).await;
            daemon.kill();
            daemon.start();
        }
        until_equal(&daemon, &replica, &source, &["big", "small"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_came_with_it_is_known_to_write_to_the_table() {
    let source =
        [Postgres::start().await, Postgres::start_with(&["logical_decoding_work_mem=64kB"]).await];
    let replica = Postgres::start().await;
    for server in source.iter().chain([&replica]) {
        server.execute(TABLES).await;
    }
    for server in &source {
        server.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    }
    source[0].execute("INSERT INTO big VALUES (0, 'first')").await;
    let mut daemon = Daemon::new(&by_hand(&replica, &source, ""));
    daemon.start();
    until_equal(&daemon, &replica, &source, &["big"]).await;
    source[0].execute("INSERT INTO big VALUES (-1, 'second')").await;
    let large = source[1].connect().await;
    execute(&large, &format!("BEGIN; {}", rows(1, 20_000))).await;
    until(&daemon, &replica, IS_WRITTEN, "nothing is written before the transaction ends").await;
    execute(&large, "COMMIT").await;
    until_equal(&daemon, &replica, &source, &["big"]).await;
    source[0].execute("TRUNCATE big").await;
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !daemon
        .status()
        .is_some_and(|status| status.to_string().contains("several source servers write"))
    {
        assert!(Instant::now() < deadline, "the TRUNCATE was not rejected\n{}", daemon.log());
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(replica.execute("SELECT count(*) FROM big").await, ["20002"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_ended_before_the_first_cut_is_in_no_other_s_way() {
    let source = [Postgres::start_with(&["logical_decoding_work_mem=64kB"]).await];
    let replica = Postgres::start().await;
    replica.execute(TABLES).await;
    source[0].execute(TABLES).await;
    source[0]
        .execute("INSERT INTO small VALUES (1, 1); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    let lock = replica.connect().await;
    execute(&lock, "BEGIN; LOCK TABLE small IN ACCESS EXCLUSIVE MODE").await;
    let mut daemon = Daemon::new(&by_hand(&replica, &source, ""));
    daemon.start();
    until(
        &daemon,
        &replica,
        "SELECT 1 FROM pg_locks WHERE NOT granted",
        "the first cut is not written",
    )
    .await;
    source[0].execute(&rows(1, 20_000)).await;
    execute(&lock, "COMMIT").await;
    until_equal(&daemon, &replica, &source, &["big", "small"]).await;
    let large = source[0].connect().await;
    execute(&large, &format!("BEGIN; {}", rows(20_001, 40_000))).await;
    until(
        &daemon,
        &replica,
        "SELECT 1 WHERE pg_relation_size('big') > 35000000",
        "the next transaction is not written early",
    )
    .await;
    execute(&large, "COMMIT").await;
    until_equal(&daemon, &replica, &source, &["big"]).await;
}
