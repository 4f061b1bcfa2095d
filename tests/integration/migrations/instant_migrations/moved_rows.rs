//! A migration that moves rows to another table shows each of them exactly once to every reader.
//!
//! A query that ends in `HAVING EXISTS (TABLE target)` returns no row until the target table has
//! rows. Polling it thus yields the first observed state in which the move is visible.

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use crate::migrations::unreadable::AS_UNTORN;
use std::collections::BTreeMap;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

const OLD_ORDERS: &str =
    "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE old (LIKE orders INCLUDING ALL);
    INSERT INTO old VALUES (inet_server_port())";

/// Starts two sources, with additional keys for the replica.
pub(super) async fn start_with_keys(tables: &str, options: &[&str], keys: &str) -> Site {
    let sources = vec![Postgres::start().await, Postgres::start().await];
    let replica = Postgres::start_replica().await;
    let mut daemon = Daemon::new("");
    for source in &sources {
        source.execute(tables).await;
    }
    let init = Init { options, ..init_of(&daemon, &sources, &replica) };
    assert_eq!(run_init(&daemon, init).errors, None);
    daemon.add_keys("replica", keys);
    daemon.start();
    daemon.until_green();
    Site { daemon, sources, replica }
}

/// Drops a table at the first source, and reads it until it has `remaining` rows. The number of
/// rows may change only together with the replica's position.
async fn drop_while_reading(site: &Site, table: &str, remaining: i64) {
    let reader = site.replica.connect().await;
    reader.batch_execute(AS_UNTORN).await.unwrap();
    let query = format!("SELECT position, (SELECT count(*) FROM {table}) FROM untorn.progress");
    let read = async {
        let mut counts = BTreeMap::new();
        loop {
            let row = reader.query_one(&query, &[]).await.unwrap();
            let count: i64 = row.get("count");
            let first = counts.entry(row.get::<_, i64>("position")).or_insert(count);
            assert_eq!(*first, count, "{}", site.daemon.log());
            if count == remaining {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    let migrate = async {
        site.sources[0].execute(&format!("DROP TABLE {table}")).await;
        let done = format!("{AS_UNTORN} SELECT 1 FROM {table} HAVING count(*) = {remaining}");
        site.replica.until_rows(&done).await;
    };
    tokio::join!(read, migrate);
    site.daemon.until_green();
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_rows_leave_with_the_progress_without_triggers_or_holds() {
    for keys in ["source_column = true", "source_column = true\nhold = false"] {
        let site = start_with_keys(OLD_ORDERS, POLLING, keys).await;
        site.sources[1].execute("CREATE UNLOGGED TABLE alone (id int PRIMARY KEY)").await;
        site.sources[0]
            .execute("CREATE TABLE alone (id int PRIMARY KEY); INSERT INTO alone VALUES (1)")
            .await;
        site.daemon.until_green();
        drop_while_reading(&site, "old", 1).await;
        drop_while_reading(&site, "alone", 0).await;
        site.assert_rows(keys).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_loses_its_rows_at_once_with_a_source_column() {
    let site = start_with_keys(OLD_ORDERS, &[], "source_column = true").await;
    let before = site.copies();
    let migration = "INSERT INTO old VALUES (1); INSERT INTO orders TABLE old; DROP TABLE old";
    site.sources[0].execute(migration).await;
    let moved =
        "SELECT count(*) FROM (TABLE orders UNION ALL TABLE old) t HAVING EXISTS (TABLE orders)";
    assert_eq!(site.replica.until_rows(moved).await, ["3"], "{}", site.daemon.log());
    site.daemon.until_green();
    site.assert_rows("dropped at one server").await;

    site.sources[1].execute(&migration.replace("(1)", "(2)")).await;
    site.replica.until_rows("SELECT 1 WHERE to_regclass('old') IS NULL").await;
    site.daemon.until_green();
    site.assert_rows("dropped at both").await;
    site.assert_no_copy(before, "dropped at both");
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_leave_the_default_partition_stay_visible() {
    let tables = "CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE rest PARTITION OF events DEFAULT; INSERT INTO events SELECT generate_series(0, 899)";
    let site = Site::start(1, tables).await;

    let reader = site.replica.connect().await;
    let read = async {
        loop {
            let row = reader.query_one("SELECT count(*) FROM events", &[]).await.unwrap();
            assert_eq!(row.get::<_, i64>(0), 900, "{}", site.daemon.log());
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };

    let split = async {
        for n in 1..4 {
            let migration = format!(
                "LOCK events; CREATE TEMP TABLE moved ON COMMIT DROP AS SELECT * FROM rest WHERE id / 100 = {n};
                 DELETE FROM rest WHERE id / 100 = {n};
                 CREATE TABLE events_{n} PARTITION OF events FOR VALUES FROM ({n}00) TO ({n}00 + 100);
                 INSERT INTO events TABLE moved"
            );
            site.sources[0].execute(&migration).await;
            site.replica
                .until_rows(&format!(
                    "SELECT 1 FROM pg_inherits WHERE inhrelid = to_regclass('events_{n}')"
                ))
                .await;
        }
    };

    tokio::select! {
        () = read => {}
        () = split => {}
    }
    until_followed(&site.daemon).await;
    site.assert_rows("split").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_is_not_torn_because_one_of_its_tables_is_dropped_later() {
    let tables =
        "CREATE TABLE dropped (id int PRIMARY KEY); CREATE TABLE kept (LIKE dropped INCLUDING ALL)";
    let mut site = Site::start(1, tables).await;
    site.daemon.kill();
    let source = &site.sources[0];

    // The daemon reads the catalog long before its stream reaches the second transaction, and then
    // the drop.
    let backlog = |from: i32| {
        format!(
            "DO $$ BEGIN FOR n IN {from}..{from} + 9999 LOOP INSERT INTO kept VALUES (n); COMMIT; END LOOP; END $$"
        )
    };
    source.execute(&backlog(1)).await;
    source.execute("INSERT INTO dropped VALUES (0); INSERT INTO kept VALUES (0)").await;
    source.execute(&backlog(20_000)).await;
    source.execute("DROP TABLE dropped").await;
    site.daemon.start();

    // Read until the query fails, which it does once the table is dropped.
    let reader = site.replica.connect().await;
    let is_torn = "SELECT EXISTS (SELECT FROM kept WHERE id = 0) <> EXISTS (TABLE dropped)";
    while let Ok(row) = reader.query_one(is_torn, &[]).await {
        assert!(!row.get::<_, bool>(0));
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(site.replica.execute("SELECT count(*) FROM kept").await, ["20001"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_loses_its_rows_although_the_migration_is_postponed() {
    let tables = "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE busy (LIKE orders INCLUDING ALL);
        CREATE TABLE parted (LIKE orders) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parted DEFAULT;
        CREATE TABLE large (id int PRIMARY KEY, filler text); CREATE TABLE unlogged AS SELECT 1 AS id;
        INSERT INTO parted VALUES (1), (2); INSERT INTO large SELECT generate_series(1, 5000), repeat('x', 1000)";
    let site = Site::start(1, tables).await;

    // The reader's locks postpone the DDL at the replica.
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; TABLE busy; TABLE parted").await.unwrap();
    let source = &site.sources[0];
    let migration = "INSERT INTO orders TABLE parted; TRUNCATE parted; DROP TABLE parted; ALTER TABLE busy ADD n int";
    source.execute(migration).await;
    let left = "SELECT count(*) FROM parted HAVING EXISTS (TABLE orders)";
    assert_eq!(site.replica.until_rows(left).await, ["0"], "{}", site.daemon.log());

    // After a GRANT, the definitions come from the catalog.
    let migration =
        "INSERT INTO orders VALUES (3); DROP TABLE large; ALTER TABLE unlogged SET UNLOGGED;
        GRANT SELECT ON orders TO PUBLIC";
    source.execute(migration).await;
    site.replica.until_rows("SELECT 1 FROM orders WHERE id = 3").await;
    // The dropped table has been emptied. The table that only became unlogged keeps its row.
    let left = format!("{AS_UNTORN} SELECT pg_relation_size('large'), count(*) FROM unlogged");
    assert_eq!(site.replica.execute(&left).await, ["0|1"], "{}", site.daemon.log());

    drop(reader);
    source.execute("DROP TABLE unlogged").await;
    until_followed(&site.daemon).await;
    site.assert_rows("after the reader").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_leaves_no_rows_to_an_unpublished_namesake() {
    let tables = "CREATE TABLE t AS SELECT 1 AS id; CREATE TABLE orders (id int PRIMARY KEY)";
    let site = Site::start(1, tables).await;
    site.sources[0]
        .execute("INSERT INTO orders TABLE t; DROP TABLE t; CREATE UNLOGGED TABLE t (other int)")
        .await;
    let left = format!("{AS_UNTORN} SELECT count(*) FROM t HAVING EXISTS (TABLE orders)");
    assert_eq!(site.replica.until_rows(&left).await, ["0"]);
}

const EVENTS: &str = "CREATE TABLE events (id int PRIMARY KEY) PARTITION BY LIST (id);
    CREATE TABLE first PARTITION OF events FOR VALUES IN (1); CREATE TABLE archive (id int PRIMARY KEY);
    INSERT INTO events VALUES (1)";
const DETACH: &str = "ALTER TABLE events DETACH PARTITION first; INSERT INTO archive TABLE first";
const ARCHIVED: &str = "SELECT count(*) FROM events HAVING EXISTS (TABLE archive)";

#[tokio::test(flavor = "multi_thread")]
async fn rows_wait_for_a_reader_if_their_migration_moves_rows_or_values() {
    let tables = format!(
        "{EVENTS}; CREATE TABLE t (id int PRIMARY KEY, price int); CREATE TABLE prices (LIKE t INCLUDING ALL);
         INSERT INTO t VALUES (1, 5); CREATE TABLE costs AS SELECT 5 AS n; CREATE VIEW euros AS TABLE costs"
    );
    let site = Site::start(1, &tables).await;
    let source = &site.sources[0];
    let attach = "ALTER TABLE events ATTACH PARTITION first FOR VALUES IN (1); DELETE FROM archive";

    // Each case has the table that a reader locks, the migration, and a query. That query has no
    // row until the migration's rows are visible, and then counts what is in the wrong place.
    for (read, migration, remaining) in [
        (
            "t",
            "INSERT INTO prices TABLE t; ALTER TABLE t DROP price",
            "SELECT count(to_jsonb(t) -> 'price') FROM t HAVING EXISTS (TABLE prices)",
        ),
        (
            "euros",
            "UPDATE costs SET n = n * 100; CREATE OR REPLACE VIEW euros AS SELECT n / 100 AS n FROM costs",
            "SELECT n - 5 FROM euros WHERE EXISTS (SELECT FROM costs WHERE n = 500)",
        ),
        ("events", DETACH, ARCHIVED),
        ("first", attach, "SELECT 1 - count(*) FROM events HAVING NOT EXISTS (TABLE archive)"),
    ] {
        let reader = site.replica.connect().await;
        reader.batch_execute(&format!("BEGIN; TABLE {read}")).await.unwrap();
        let process: i32 = reader.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
        source.execute(migration).await;
        let names_reader =
            |status: &serde_json::Value| status.to_string().contains(&format!("process {process}"));
        site.daemon.until_status("the reader", names_reader).await;
        assert!(site.replica.execute(remaining).await.is_empty(), "{migration}");
        // A further migration makes the source's catalog newer than the one that is waiting.
        source
            .execute(&format!(
                "CREATE VIEW view_of_{read} AS SELECT 1; GRANT SELECT ON t TO PUBLIC"
            ))
            .await;
        drop(reader);
        assert_eq!(site.replica.until_rows(remaining).await, ["0"], "{migration}");
        until_followed(&site.daemon).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_outlasts_an_unreachable_server_only_if_the_migration_moves_rows() {
    let mut site = Site::start(2, "CREATE TABLE log (id int PRIMARY KEY)").await;
    site.sources[0].execute(EVENTS).await;
    site.daemon.until_green();
    site.sources[1].stop();
    site.sources[0].execute("GRANT SELECT ON log TO PUBLIC; INSERT INTO log VALUES (1)").await;
    site.replica.until_rows("TABLE log").await;

    // The grant leaves the transaction without definitions.
    site.sources[0].execute(&format!("{DETACH}; GRANT SELECT ON archive TO PUBLIC")).await;
    site.until_logged("readers keep waiting").await;
    assert!(site.replica.execute(ARCHIVED).await.is_empty());
    site.sources[1].start_server().await;
    assert_eq!(site.replica.until_rows(ARCHIVED).await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_partitions_appear_with_their_new_type() {
    let tables = "CREATE TYPE pair AS (a int, b text); CREATE TABLE log (id int PRIMARY KEY);
        CREATE TABLE t (id int PRIMARY KEY, p pair) PARTITION BY HASH (id);
        CREATE TABLE t0 PARTITION OF t FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE t1 PARTITION OF t FOR VALUES WITH (MODULUS 2, REMAINDER 1);
        INSERT INTO t SELECT n, (n, 'b')::pair FROM generate_series(1, 9) n";
    let site = Site::start(1, tables).await;
    // After a first migration, the next one examines only the objects that its notes name.
    site.sources[0].execute("COMMENT ON TABLE log IS 'first'").await;
    until_followed(&site.daemon).await;
    let reader = site.replica.connect().await;
    site.sources[0].execute("ALTER TYPE pair DROP ATTRIBUTE b; INSERT INTO log VALUES (1)").await;

    let query = "SELECT to_jsonb(p)::text FROM t WHERE id = 1 AND EXISTS (TABLE log)";
    let first = loop {
        // The query fails if the type is replaced while it runs.
        if let Ok(row) = reader.query_one(query, &[]).await {
            break row.get::<_, String>(0);
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };
    assert_eq!(first, r#"{"a": 1}"#, "{}", site.daemon.log());
}
