//! Citus as the replica. The imitation stores all rows on its coordinator, so it only shows that
//! the statements and locks for Citus work. Only a real cluster shows that Citus accepts them.

use super::bank::{
    assert_balanced, balanced_rows, check_errors, kills, replica_at, until_status_contains,
    until_verified, watch,
};
use super::cluster::{Cluster, IDS};
use std::time::Duration;
use untorn_support::daemon::{Daemon, source_of};
use untorn_support::postgres::{Postgres, execute};

const TABLES: [&str; 3] = [
    "CREATE TABLE kinds (id int PRIMARY KEY, name text UNIQUE)",
    "CREATE TABLE accounts (id int PRIMARY KEY, balance int, kind int, opened timestamptz, body \
     text)",
    "CREATE TABLE events (id int, note text)",
];

/// A transfer that also changes an account's key, usually to one of another shard. The account's
/// TOASTed value is not sent.
const TRANSFER: &str = "UPDATE accounts SET balance = balance - 7, opened = now() WHERE id = (SELECT id FROM accounts ORDER BY random() LIMIT 1);
     UPDATE accounts SET balance = balance + 7, id = (SELECT max(id) + 1 FROM accounts) WHERE id = (SELECT min(id) FROM accounts)";

/// Starts a source, a Citus replica with `TABLES`, and a daemon that has made its first copy.
async fn replicating() -> (Postgres, Cluster, Daemon) {
    let (source, cluster) = tokio::join!(Postgres::start(), Cluster::start());
    let rows = format!(
        "ALTER TABLE accounts ALTER body SET STORAGE EXTERNAL; ALTER TABLE events REPLICA IDENTITY FULL;
         INSERT INTO kinds VALUES (1, 'a'), (2, 'b'); CREATE PUBLICATION untorn FOR ALL TABLES;
         INSERT INTO accounts SELECT n, 100, 1, now(), repeat(n::text, 3000) FROM generate_series(1, {IDS}) n"
    );
    source.execute(&format!("{}; {rows}", TABLES.join(";"))).await;

    let distribute = match cluster.is_real {
        true => {
            "SELECT create_reference_table('kinds'), create_distributed_table('accounts', 'id'), \
             create_distributed_table('events', 'id')"
        }
        false => "INSERT INTO pg_dist_partition VALUES ('kinds'), ('accounts'), ('events')",
    };
    let cascade = "ALTER TABLE accounts ADD FOREIGN KEY (kind) REFERENCES kinds ON DELETE CASCADE";
    let privileges = [
        "CREATE SCHEMA untorn AUTHORIZATION untorn",
        "GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON kinds, accounts, events TO untorn",
    ];
    for sql in TABLES.iter().chain(&[distribute, cascade]).chain(&privileges) {
        cluster.nodes[0].execute(sql).await;
    }
    cluster.everywhere("GRANT SET ON PARAMETER session_replication_role TO untorn").await;

    let mut daemon =
        Daemon::new(&(source_of(std::slice::from_ref(&source)) + &replica_at(&cluster.url(0))));
    assert_eq!(check_errors(&daemon), "");
    daemon.start();
    daemon.until_ready().await;
    (source, cluster, daemon)
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_move_between_shards_and_readers_see_one_cut() {
    let (source, cluster, mut daemon) = replicating().await;
    let writer = source.connect().await;
    let reader = cluster.nodes[0].connect().await;
    let transfers = tokio::spawn(async move {
        loop {
            execute(&writer, TRANSFER).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });

    // Readers that were written for 0.5.0 share an advisory lock with untorn.
    let locked = "BEGIN; SELECT pg_advisory_xact_lock_shared(1970173039, 2); SELECT balance FROM accounts \
         ORDER BY id; COMMIT";
    let mut reads = 0;
    for _ in 0..kills() {
        daemon.kill();
        daemon.start();
        let read = || {
            for query in [locked, "SELECT balance FROM accounts"] {
                let balances = tokio::task::block_in_place(|| {
                    futures::executor::block_on(execute(&reader, query))
                });
                assert_balanced(balances.iter().map(String::as_str));
            }
            balanced_rows(&daemon, "accounts")
        };
        reads += watch(&daemon, read).await;
    }

    // Keep the lock until untorn waits for it. No row may change meanwhile.
    let before = execute(&reader, &locked.replace("COMMIT", "")).await;
    while execute(&reader, "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
        .await
        .is_empty()
    {
        assert_eq!(execute(&reader, "SELECT balance FROM accounts ORDER BY id").await, before);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    execute(&reader, "COMMIT").await;
    transfers.abort();

    // Two rows swap a unique value, so both are deleted first; the foreign key must not act on
    // that.
    let more = "UPDATE kinds SET name = NULL; UPDATE kinds SET name = CASE id WHEN 1 THEN 'b' ELSE 'a' END;
         INSERT INTO accounts (id) SELECT generate_series(-200, -1); INSERT INTO events SELECT n % 9 FROM generate_series(1, 99) n";
    source.execute(more).await;
    until_verified(&daemon).await;
    println!("{} kills, {reads} scans and as many queries, none torn", kills());

    // `events` has no key, and has identical rows.
    source.execute("DELETE FROM events").await;
    until_status_contains(&daemon, "Citus cannot update or delete one of the identical rows").await;
}

/// Writes to two tables.
const CHANGE: &str =
    "UPDATE kinds SET name = 'new' WHERE id = 1; UPDATE accounts SET balance = 0 WHERE id = 1";
const IS_CHANGED: &str = "SELECT 1 FROM accounts WHERE balance = 0";

#[tokio::test(flavor = "multi_thread")]
async fn a_report_delays_commits_and_no_other_reader() {
    let (source, cluster, mut daemon) = replicating().await;
    let replica = &cluster.nodes[0];
    let report = replica.connect().await;
    let process = execute(&report, "SELECT pg_backend_pid()").await.remove(0);
    execute(&report, "BEGIN; SELECT count(*) FROM accounts").await;

    source.execute(CHANGE).await;
    until_status_contains(&daemon, &format!("held by process {process} ")).await;
    assert_eq!(replica.execute(IS_CHANGED).await, [""; 0]);
    assert_eq!(execute(&report, "SELECT name FROM kinds WHERE id = 1").await, ["a"]);
    execute(&report, "COMMIT").await;
    replica.until_rows(IS_CHANGED).await;

    assert!(daemon.terminate().success());
    daemon.add_keys("replica", "citus_table_locks = false");
    execute(&report, "BEGIN; SELECT count(*) FROM accounts").await;
    source.execute("UPDATE accounts SET balance = 1 WHERE id = 1").await;
    daemon.start();
    replica.until_rows("SELECT 1 FROM accounts WHERE balance = 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_readers_that_always_overlap_do_not_stop_commits() {
    let (source, cluster, _daemon) = replicating().await;
    let replica = &cluster.nodes[0];
    let read_until_changed = async |table: &str| {
        let reader = replica.connect().await;
        let pause = format!("SELECT count(*) FROM {table}; SELECT pg_sleep(0.02)");
        while execute(&reader, IS_CHANGED).await.is_empty() {
            execute(&reader, &pause).await;
        }
    };
    let readers = (0..8).map(|nth| read_until_changed(["accounts", "kinds"][nth % 2]));
    let change = async {
        replica.until_rows("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await;
        source.execute(CHANGE).await;
    };
    tokio::join!(futures::future::join_all(readers), change);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_written_while_a_worker_has_not_finished_its_branch() {
    let (source, cluster, mut daemon) = replicating().await;
    daemon.kill();
    if cluster.is_real {
        // Otherwise Citus would end the prepared transaction itself.
        cluster.ddl("ALTER SYSTEM SET citus.recover_2pc_interval = -1").await;
        cluster.ddl("SELECT pg_reload_conf()").await;
    }

    // Leave a prepared transaction behind, as if untorn's last commit had not reached a worker.
    let worker = &cluster.nodes[usize::from(cluster.is_real)];
    worker.execute("SET ROLE untorn; BEGIN; PREPARE TRANSACTION 'citus_0_1_1_1'").await;
    source.execute("DELETE FROM accounts").await;
    daemon.start();
    until_status_contains(&daemon, "has not ended citus_0_1_1_1").await;
    assert_eq!(cluster.nodes[0].execute("SELECT id FROM accounts").await.len(), IDS);

    worker.execute("COMMIT PREPARED 'citus_0_1_1_1'").await;
    until_verified(&daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_source_keeps_its_version_of_a_row() {
    let (first, cluster, mut daemon) = replicating().await;
    let second = Postgres::start().await;
    let rows = "ALTER TABLE accounts ALTER body SET STORAGE EXTERNAL;
        CREATE PUBLICATION untorn FOR ALL TABLES; INSERT INTO kinds VALUES (1, 'a'), (9, 'own')";
    second.execute(&format!("{}; {}; {rows}", TABLES[0], TABLES[1])).await;
    assert!(daemon.terminate().success());
    let sources = [first, second];
    daemon.reconfigure(&(source_of(&sources) + &replica_at(&cluster.url(0))));
    daemon.start();
    let replica = &cluster.nodes[0];
    replica.until_rows("SELECT 1 FROM kinds WHERE id = 9").await;

    // Equal rows come from a copy or an insert, and stay while one source has them.
    let account = "INSERT INTO accounts VALUES (-1, 0, 1, '2020-01-01', repeat('x', 3000))";
    for source in &sources {
        source.execute(account).await;
    }
    until_verified(&daemon).await;
    let leave = "UPDATE accounts SET id = -2 WHERE id = -1; DELETE FROM kinds WHERE id = 1;
        INSERT INTO kinds VALUES (2, 'b'), (3, 'c')";
    sources[1].execute(leave).await;
    replica.until_rows("SELECT 1 FROM kinds WHERE id = 3").await;
    assert_eq!(replica.execute("SELECT id FROM kinds ORDER BY id").await, ["1", "2", "3", "9"]);
    let accounts = "SELECT id, length(body) FROM accounts WHERE id < 0 ORDER BY id";
    assert_eq!(replica.execute(accounts).await, ["-2|3000", "-1|3000"]);

    // One source's update holds readers until the rows agree.
    let rename = "UPDATE kinds SET name = 'other' WHERE id = 2";
    sources[1].execute(rename).await;
    until_status_contains(&daemon, "readers are held until").await;
    let name = "SELECT name FROM kinds WHERE id = 2";
    assert_eq!(replica.execute(name).await, ["b"]);
    sources[0].execute(rename).await;
    replica.until_rows(&format!("{name} AND name = 'other'")).await;

    // So does a duplicate within one transaction.
    for source in &sources {
        let insert = "INSERT INTO accounts VALUES (-3, inet_server_port())";
        source.execute(&format!("BEGIN; {insert}; PREPARE TRANSACTION 'twice'")).await;
    }
    for source in &sources {
        source.execute("COMMIT PREPARED 'twice'").await;
    }
    until_status_contains(&daemon, "in these columns: balance").await;
    assert_eq!(replica.execute("SELECT 1 FROM accounts WHERE id = -3").await, [""; 0]);
    sources[1].execute("DELETE FROM accounts WHERE id = -3").await;
    until_verified(&daemon).await;
}
