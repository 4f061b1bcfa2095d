//! A migration that moves rows to another table shows each of them exactly once to every reader.

use crate::follow_schema::{Site, until_followed};
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_loses_its_rows_at_once_with_a_source_column() {
    let tables =
        "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE old (LIKE orders INCLUDING ALL);
        INSERT INTO old VALUES (inet_server_port())";
    let sources = vec![Postgres::start().await, Postgres::start().await];
    let replica = Postgres::start_replica().await;
    let mut daemon = Daemon::new("");
    for source in &sources {
        source.execute(tables).await;
    }
    assert_eq!(run_init(&daemon, init_of(&daemon, &sources, &replica)).errors, None);
    daemon.add_keys("replica", "source_column = true");
    daemon.start();
    daemon.until_green();
    let site = Site { daemon, sources, replica };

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
