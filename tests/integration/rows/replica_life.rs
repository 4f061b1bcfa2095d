//! A PostgreSQL replica in operation: it is temporarily unreachable, temporarily read-only, and a
//! second daemon is started on it.

use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_store::limits::{STORE_CACHE_BYTES, STORE_UNWRITTEN_BYTES_MAX};
use untorn_support::bank::{ACCOUNTS, Tellers, bank};
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, json_lines};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{Auditor, by_hand, empty_bank, until_equal, until_stream};
use untorn_support::tables::noise;

const MIB: u64 = 1 << 20;
const BUDGET: &str = "memory_budget = \"64MiB\"
";
/// The most memory that a daemon may use: that budget, its store's cache and write buffers, and 128
/// MiB.
const MEMORY_MAX: u64 = (64 << 20) + STORE_CACHE_BYTES + STORE_UNWRITTEN_BYTES_MAX + (128 << 20);

/// Waits until the source's slots have been confirmed past everything that it has written so far.
async fn until_confirmed(daemon: &Daemon, server: &Postgres) {
    let head = server.execute("SELECT pg_current_wal_insert_lsn()").await.remove(0);
    let unconfirmed =
        format!("SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn < '{head}'");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !server.execute(&unconfirmed).await.is_empty() {
        assert!(
            Instant::now() < deadline,
            "the source retains WAL that is already stored here\n{}",
            daemon.log()
        );
        sleep(Duration::from_millis(100)).await;
    }
}

/// Changes that arrive while the replica is unreachable go to disk: the source's slot advances, and
/// memory does not grow. Once the replica is back, all of them become visible.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "sustained load: tests/prove long"]
async fn an_unreachable_replica_costs_disk_and_nothing_else() {
    let bank = bank(2, 1_000).await;
    let mut replica = empty_bank(&[]).await;
    // The data is random, so the servers should not try to compress it.
    for server in bank.iter().chain([&replica]) {
        server.execute("ALTER TABLE filler ALTER body SET STORAGE EXTERNAL").await;
    }
    let mut daemon = Daemon::new(&format!("{BUDGET}{}", by_hand(&replica, &bank, "")));
    daemon.start();
    daemon.until_ready().await;
    until_equal(&daemon, &replica, &bank, &["accounts", "filler"]).await;
    let before = daemon.resident();
    let on_disk = daemon.on_disk();
    replica.stop();
    let tellers = Tellers::start(&bank, 2);
    // 420 MiB of noise, in transactions of many sizes.
    for round in 0..30 {
        let server = &bank[round % 2];
        let from = 5_000_000 + round * 2_500;
        for (first, last) in [(0, 2_499), (3, 3), (25, 1_000)] {
            let first = from + first;
            let last = from + last;
            server
                .execute(&format!(
                    "INSERT INTO filler {} ON CONFLICT (id) DO UPDATE SET body = 'changed ' || \
                     excluded.id",
                    noise(first, last)
                ))
                .await;
        }
    }
    let moved = tellers.stop().await;
    for server in &bank {
        until_confirmed(&daemon, server).await;
    }
    let while_down = daemon.resident();
    let stored = daemon.on_disk();
    until_stream(&daemon, "waiting", "reports").await;
    assert!(while_down < MEMORY_MAX, "from {} to {} MiB", before / MIB, while_down / MIB);
    // A restart in this state reads back only what the daemon needs.
    daemon.kill();
    daemon.start();
    replica.start_server().await;
    let back = Instant::now();
    until_equal(&daemon, &replica, &bank, &["accounts", "legs", "filler"]).await;
    let caught_up = daemon.resident();
    assert!(caught_up < MEMORY_MAX, "from {} to {} MiB", before / MIB, caught_up / MIB);
    eprintln!(
        "{moved} transfers; memory {} MiB, {} while the replica was down, {} once it had caught \
         up after {:?}; disk from {} to {} MiB",
        before / MIB,
        while_down / MIB,
        caught_up / MIB,
        back.elapsed(),
        on_disk / MIB,
        stored / MIB
    );
    assert!(moved > 0);
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

/// A second daemon on the same replica and sources is refused with an explicit error, whether it
/// has its own data directory or shares one, and the first daemon continues. The first also
/// survives the replica server being temporarily read-only.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_second_daemon_is_refused_and_the_first_goes_on() {
    let bank = bank(2, 1_000).await;
    let replica = empty_bank(&[]).await;
    let sections = by_hand(&replica, &bank, "");
    let mut daemon = Daemon::new(&sections);
    let auditor = Auditor::start(replica.url("postgres"), ACCOUNTS * 2);
    daemon.start();
    daemon.until_ready().await;
    let tellers = Tellers::start(&bank, 2);

    let mut second = Daemon::new(&sections);
    second.start();
    let another = "was not created by this untorn";
    until_stream(&second, "stopped", another).await;
    second
        .until("the replica belongs to another daemon", || {
            second.log().contains("belongs to another untorn").then_some(())
        })
        .await;
    assert!(second.status().is_none_or(|status| status["ready"] == false), "{}", second.log());
    let same = daemon.with_same_data_dir(&sections).config_command(&["run"]);
    let stderr = String::from_utf8_lossy(&same.stderr);
    assert!(
        !same.status.success()
            && stderr.contains("is in use by another process; stop it, or use another directory"),
        "{stderr}"
    );
    // The slots are refused to the second daemon even while no process reads them, and even after
    // it restarts.
    daemon.kill();
    second.kill();
    second.start();
    until_stream(&second, "stopped", another).await;
    sleep(Duration::from_secs(2)).await;
    daemon.start();

    replica.execute("ALTER DATABASE postgres SET default_transaction_read_only = on").await;
    let sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'client backend'
                    AND pid <> pg_backend_pid()";
    replica.execute(sessions).await;
    until_stream(&daemon, "waiting", "read-only").await;
    let session = replica.connect().await;
    execute(&session, "SET default_transaction_read_only = off").await;
    execute(&session, "ALTER DATABASE postgres RESET default_transaction_read_only").await;
    execute(&session, sessions).await;

    let moved = tellers.stop().await;
    until_equal(&daemon, &replica, &bank, &["accounts", "legs", "filler"]).await;
    second.kill();
    let seen = auditor.stop().await;
    eprintln!("{moved} transfers, {seen} reads");
    assert!(moved > 0 && seen > 0);
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

/// In a table without a primary key, each update and delete affects exactly one row. If that row is
/// missing, the stream stops with an explicit error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_without_a_key_are_changed_one_by_one() {
    let source = [Postgres::start().await];
    let replica = Postgres::start().await;
    let [server] = &source;
    let table =
        "CREATE TABLE lines (line text, n int, more json, at timestamptz, price numeric(8, 2))";
    server
        .execute(&format!(
            "{table}; ALTER TABLE lines REPLICA IDENTITY FULL; CREATE TABLE items (id int PRIMARY KEY);
             CREATE PUBLICATION untorn FOR ALL TABLES;
             INSERT INTO lines SELECT 'a' || n % 3, nullif(n % 4, 0), '{{\"b\": [1, null]}}', '2026-02-28 12:00+02', 1.5
             FROM generate_series(1, 60) n;
             INSERT INTO lines VALUES ('', NULL, NULL, NULL, NULL), (NULL, NULL, NULL, NULL, NULL)"
        ))
        .await;
    replica
        .execute(&format!(
            "{table}; CREATE TABLE items (id int PRIMARY KEY); CREATE INDEX ON lines (n)"
        ))
        .await;
    let mut daemon = Daemon::new(&by_hand(&replica, &source, ""));
    daemon.start();
    daemon.until_ready().await;
    let one = |n: &str| {
        format!("(SELECT ctid FROM lines WHERE n IS NOT DISTINCT FROM {n} ORDER BY line LIMIT 1)")
    };
    let changes = format!(
        "BEGIN; DELETE FROM lines WHERE ctid = {}; DELETE FROM lines WHERE ctid = {};
         UPDATE lines SET n = 7 WHERE ctid = {}; INSERT INTO lines VALUES ('new', 1); UPDATE lines SET n = 2 WHERE line = 'new';
         INSERT INTO items VALUES (1); COMMIT;
         DELETE FROM lines WHERE line IS NULL;
         UPDATE lines SET price = price * 2, more = '{{}}' WHERE n = 3;
         BEGIN; TRUNCATE lines; INSERT INTO lines SELECT 'x', n % 2 FROM generate_series(1, 300) n;
         DELETE FROM lines WHERE n = 0; COMMIT;
         UPDATE lines SET line = 'y' WHERE ctid = {}",
        one("1"),
        one("1"),
        one("NULL"),
        one("1")
    );
    for change in changes.split_inclusive("COMMIT;") {
        server.execute(change).await;
        until_equal(&daemon, &replica, &source, &["lines", "items"]).await;
    }
    // Another client inserts one row at the replica and deletes another.
    replica
        .tamper("INSERT INTO lines VALUES ('nobody', 1); DELETE FROM lines WHERE line = 'y'")
        .await;
    let verified = daemon.admin_command(&["verify", "--table", "public.lines", "--format", "json"]);
    let report = &json_lines(&verified)[0]["tables"][0];
    let found = report["differences"].as_array().unwrap().iter();
    let mut found: Vec<String> =
        found.map(|one| format!("{} {}", one["kind"], one["key"][0][1])).collect();
    found.sort_unstable();
    assert_eq!(found, [r#""extra" "nobody""#, r#""missing" "y""#], "{verified:?}");
    replica
        .tamper("DELETE FROM lines WHERE line = 'nobody'; INSERT INTO lines VALUES ('y', 1)")
        .await;
    // A large transaction, whose old rows conflict with its new ones in a unique index.
    replica.execute("CREATE UNIQUE INDEX ON lines (n) WHERE line = 'large'").await;
    server
        .execute(
            "INSERT INTO lines SELECT 'large', n, to_json(repeat('x', 900)) FROM \
             generate_series(10, 9000) n",
        )
        .await;
    server.execute("UPDATE lines SET price = 1 WHERE line = 'large'").await;
    until_equal(&daemon, &replica, &source, &["lines"]).await;
    server.execute("DELETE FROM lines WHERE line = 'large'").await;
    // Add a column with a default for existing rows, and drop another.
    server.execute("ALTER TABLE lines ADD COLUMN later int DEFAULT 7, DROP COLUMN more").await;
    replica.execute("ALTER TABLE lines ADD COLUMN later int").await;
    server
        .execute(
            "DELETE FROM lines WHERE line = 'y'; UPDATE lines SET n = 5 WHERE ctid = (SELECT \
             min(ctid) FROM lines)",
        )
        .await;
    server
        .execute(
            "BEGIN; INSERT INTO lines VALUES ('z', 1), ('z', 2); ALTER TABLE lines DROP COLUMN at;
             DELETE FROM lines WHERE line = 'z' AND n = 1; COMMIT",
        )
        .await;
    let copied = async |column: &str| {
        let query = format!("SELECT count(*) FROM lines WHERE line = 'z' AND {column} IS NULL");
        for _ in 0..600 {
            if replica.execute(&query).await == ["1"] {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        panic!("the table is not copied again: {:?}\n{}", daemon.status(), daemon.log());
    };
    copied("at").await;
    // The columns also change within a single transaction.
    replica.execute("ALTER TABLE lines ADD COLUMN last int, ADD COLUMN first int").await;
    server
        .execute(
            "BEGIN; INSERT INTO lines VALUES ('q', 1), ('r', 1), ('s', 1); DELETE FROM lines WHERE line = 'q';
             ALTER TABLE lines ADD COLUMN last int; INSERT INTO lines (line, n, last) VALUES ('q', 1, 5);
             DELETE FROM lines WHERE line = 'r'; ALTER TABLE lines ADD COLUMN first int DEFAULT 9;
             UPDATE lines SET n = 3 WHERE line = 's'; COMMIT",
        )
        .await;
    copied("first = 9 AND at").await;
    replica.execute("ALTER TABLE lines DROP COLUMN more, DROP COLUMN at").await;
    until_equal(&daemon, &replica, &source, &["lines"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

/// A row is deleted at the replica, and the source then changes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_without_a_key_that_is_not_there_has_its_table_copied_again() {
    let source = [Postgres::start().await];
    let replica = Postgres::start().await;
    let [server] = &source;
    let table = "CREATE TABLE lines (line text, n int)";
    server
        .execute(&format!(
            "{table}; ALTER TABLE lines REPLICA IDENTITY FULL; INSERT INTO lines VALUES ('a', 1), ('a', 1), ('b', NULL);
             CREATE TABLE items (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES;
             CREATE TABLE prices (price numeric); ALTER TABLE prices REPLICA IDENTITY FULL; INSERT INTO prices VALUES (1.5), (1.5)"
        ))
        .await;
    let others =
        "CREATE TABLE items (id int PRIMARY KEY); CREATE TABLE prices (price numeric(8, 2))";
    replica.execute(&format!("{table}; {others}")).await;
    let mut daemon = Daemon::new(&by_hand(&replica, &source, ""));
    daemon.start();
    daemon.until_ready().await;
    server
        .execute(
            "DELETE FROM prices WHERE ctid = (SELECT min(ctid) FROM prices); INSERT INTO items \
             VALUES (0)",
        )
        .await;
    until_equal(&daemon, &replica, &source, &["lines", "items"]).await;
    assert_eq!(
        replica.execute("SELECT price FROM prices").await,
        ["1.50"],
        "the row should be matched at the replica's precision"
    );
    replica.tamper("DELETE FROM lines WHERE line = 'b'").await;
    server
        .execute("BEGIN; INSERT INTO items VALUES (1); DELETE FROM lines WHERE line = 'b'; COMMIT")
        .await;
    until_equal(&daemon, &replica, &source, &["lines", "items"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}
