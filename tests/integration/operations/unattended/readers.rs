//! Migrations arrive at a replica that is being read.

use super::site::{Site, mentions};
use crate::operations::green::status::problems;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use serde_json::Value;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_postgres::Client;
use untorn_support::postgres::execute;

const TABLES: usize = 12;
const JOINED_TABLES: usize = 6;
const READERS: u64 = 6;

/// Repeats statements for each table, whose name replaces `:table`.
fn for_each_table(statements: &str) -> String {
    (0..TABLES).map(|index| statements.replace(":table", &format!("t{index}")) + ";").collect()
}

/// Joins random tables in random orders. Each migration raises the version in all tables, so a join
/// finds no row if it sees only a part of one.
async fn read(session: Client, seed: u64, stop: watch::Receiver<bool>) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut tables = Vec::from_iter(0..TABLES);
    while !*stop.borrow() {
        tables.shuffle(&mut random);
        let mut query = format!("SELECT count(*), pg_sleep(0.1) FROM t{}", tables[0]);
        for table in &tables[1..JOINED_TABLES] {
            query += &format!(" JOIN t{table} USING (id, version)");
        }
        assert_eq!(execute(&session, &query).await, ["1|"], "{query}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_of_many_tables_arrives_under_joins_in_any_order() {
    let table = "CREATE TABLE :table (id int PRIMARY KEY, version int, note text);
        INSERT INTO :table VALUES (1, 0)";
    let site = Site::start(1, &for_each_table(table)).await;
    let (stop, stopped) = watch::channel(false);
    let mut readers = JoinSet::new();
    for seed in 0..READERS {
        readers.spawn(read(site.replica.connect().await, seed, stopped.clone()));
    }

    // The first changes only the catalog, and the second needs copies.
    for change in ["RENAME note TO remark", "ADD token uuid DEFAULT gen_random_uuid()"] {
        let migration =
            format!("ALTER TABLE :table {change}; UPDATE :table SET version = version + 1");
        site.sources[0].execute(&for_each_table(&migration)).await;
        site.daemon.until_green();
    }
    stop.send_replace(true);
    readers.join_all().await;
    site.run("verify");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_migration_names_the_reader_and_advises_no_ddl() {
    let schema = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)";
    let site = Site::start(1, schema).await;
    let reader = site.replica.connect().await;
    let process = execute(&reader, "BEGIN; TABLE a; SELECT pg_backend_pid()").await.concat();
    for statement in [
        "ALTER TABLE a ADD code varchar(10)",
        "INSERT INTO a VALUES (1, 'one')",
        "ALTER TABLE b ADD code varchar(10)",
        "INSERT INTO b VALUES (1, 'one')",
        "CREATE TABLE c (id int PRIMARY KEY); INSERT INTO c VALUES (1)",
    ] {
        site.sources[0].execute(statement).await;
    }

    // Advice would come from a comparison of the catalogs, so this also waits for one of those.
    let migrated_at = std::time::Instant::now();
    let names_the_reader = |status: &Value| {
        assert_no_ddl(&status.to_string());
        let age = status["streams"][0]["tables_checked_seconds"].as_f64();
        let is_compared = age.is_some_and(|age| age + 5.0 < migrated_at.elapsed().as_secs_f64());
        is_compared && problems(status).iter().any(|problem| mentions(problem, &process))
    };
    site.daemon.until_status("the reader is named", names_the_reader).await;
    let printed = site.run("status");
    assert!(printed.contains(&process), "{printed}");
    assert_no_ddl(&printed);

    execute(&reader, "COMMIT").await;
    site.until_healthy().await;
    site.until_equal(&["a", "b", "c"]).await;
}

fn assert_no_ddl(status: &str) {
    assert!(!status.contains("ADD COLUMN") && !status.contains("CREATE TABLE"), "{status}");
}

/// The migration reaches tables through their type, and no sample catches so brief a query.
#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_that_replaces_a_type_arrives_under_brief_queries() {
    let schema = "CREATE TYPE state AS ENUM ('old');
        CREATE TABLE a (id int PRIMARY KEY, s state); INSERT INTO a VALUES (inet_server_port(), 'old');
        CREATE TABLE b (LIKE a INCLUDING ALL); INSERT INTO b TABLE a; CREATE TABLE c AS TABLE a";
    let mut site = Site::start(2, schema).await;
    site.daemon.kill();
    for source in &site.sources {
        source
            .execute("ALTER TABLE c ADD t text; ALTER TABLE c DROP s; ALTER TABLE c RENAME t TO s")
            .await;
        source.execute("ALTER TYPE state RENAME VALUE 'old' TO 'new'").await;
    }

    let session = site.replica.connect().await;
    let (stop, stopped) = watch::channel(false);
    let reader = tokio::spawn(async move {
        while !*stopped.borrow() {
            assert_eq!(execute(&session, "SELECT count(*) FROM a, b, c").await, ["8"]);
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
    });
    site.daemon.start();
    site.daemon.until_green();
    stop.send_replace(true);
    reader.await.unwrap();
    site.run("verify");
}
