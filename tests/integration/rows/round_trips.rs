//! The number of connections and statements does not grow with that of tables or transactions, and
//! what is sent together still fails together.

use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_postgres::Client;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

const STATISTICS: &[&str] = &["shared_preload_libraries=pg_stat_statements"];
const ITEMS: &str = "CREATE TABLE items (id int PRIMARY KEY, n int UNIQUE)";

struct Site {
    daemon: Daemon,
    sources: Vec<Postgres>,
    replica: Postgres,
}

impl Site {
    async fn new(servers: usize, schema: &str) -> Self {
        let mut sources = Vec::new();
        for _ in 0..servers {
            let source = Postgres::start_with(STATISTICS).await;
            source.execute(schema).await;
            sources.push(source);
        }
        let replica = Postgres::start_replica_with(STATISTICS).await;
        let daemon = Daemon::new("");
        assert_eq!(run_init(&daemon, init_of(&daemon, &sources, &replica)).errors, None);
        Self { daemon, sources, replica }
    }

    fn start(&mut self) {
        self.daemon.start();
        self.daemon.until_green();
    }

    async fn insert_and_wait(&self, id: u32) {
        self.sources[0].execute(&format!("INSERT INTO items VALUES ({id}, {id})")).await;
        self.replica.until_rows(&format!("SELECT id FROM items WHERE id = {id}")).await;
    }

    fn assert_equal(&self) {
        self.daemon.until_green();
        let verified = self.daemon.admin_command(&["verify"]);
        assert!(verified.status.success(), "{verified:?}");
    }
}

/// Counts a server's statements from now on.
struct Statements(Client);

impl Statements {
    async fn at(server: &Postgres) -> Self {
        let session = server.connect_to("template1").await;
        let reset =
            "CREATE EXTENSION IF NOT EXISTS pg_stat_statements; SELECT pg_stat_statements_reset()";
        session.batch_execute(reset).await.unwrap();
        Self(session)
    }

    async fn matching(&self, pattern: &str) -> u64 {
        let query = "SELECT coalesce(sum(calls), 0)::int8 FROM pg_stat_statements WHERE userid <> 10 AND query ~ $1";
        let calls: i64 = self.0.query_one(query, &[&pattern]).await.unwrap().get(0);
        calls.try_into().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_share_the_sessions_that_copy_them() {
    let mut schema = "CREATE TYPE mood AS ENUM ('ok');
        CREATE TABLE keyless (mood mood, body text); INSERT INTO keyless VALUES ('ok', E'a\\tb\\n'), (NULL, ''), (NULL, '');
        CREATE TABLE no_columns (); INSERT INTO no_columns DEFAULT VALUES;
        CREATE TABLE empty (id int PRIMARY KEY);"
        .to_owned();
    for n in 0..20 {
        schema += &format!(
            "CREATE TABLE small{n} (id int PRIMARY KEY); INSERT INTO small{n} VALUES ({n});"
        );
    }
    for n in 0..5 {
        schema += &format!(
            "CREATE TABLE large{n} (id int PRIMARY KEY, pad char(500)) WITH (fillfactor = 10);
             INSERT INTO large{n} SELECT generate_series(1, 150), '';"
        );
    }
    let mut site = Site::new(1, &schema).await;
    let statements = Statements::at(&site.sources[0]).await;
    site.start();
    // Two sessions copy, and they and the slot's owner import the snapshot.
    assert!((1..=3).contains(&statements.matching("^SET TRANSACTION SNAPSHOT").await));
    // That begins each batch, each large table, and the table without columns.
    assert_eq!(statements.matching("^SET row_security").await, 7);

    // This table is small on disk, but its text is more than a batch may keep in memory.
    let compressed =
        "INSERT INTO keyless SELECT 'ok', repeat('x', 1000000) FROM generate_series(1, 9)";
    site.sources[0].execute(compressed).await;
    site.assert_equal();
    site.replica
        .execute("SET session_replication_role = replica; DELETE FROM keyless; DELETE FROM small7")
        .await;
    let recopied = site.daemon.admin_command(&["recopy", "--all", "--yes"]);
    assert!(recopied.status.success(), "{recopied:?}");
    site.replica.until_rows("TABLE small7").await;
    site.assert_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipelined_group_commits_or_fails_as_a_whole() {
    let mut site = Site::new(1, ITEMS).await;
    site.start();
    site.insert_and_wait(1).await;
    let statements = Statements::at(&site.replica).await;
    for id in 2..7 {
        site.insert_and_wait(id).await;
    }
    assert_eq!(statements.matching("^WITH written AS .INSERT").await, 5);

    // The pipeline expects each updated row to exist, each inserted one to be new, and no unique
    // value to move.
    let source = &site.sources[0];
    source.execute("INSERT INTO items SELECT i, i FROM generate_series(10, 99) i").await;
    site.insert_and_wait(100).await;
    let damage = "SET session_replication_role = replica; UPDATE items SET id = 101 WHERE id = 50";
    site.replica.execute(damage).await;
    for (change, result) in [
        ("UPDATE items SET n = -n", "(50, -50)"),
        ("INSERT INTO items VALUES (101, 101)", "(101, 101)"),
        (
            "UPDATE items SET n = 0 WHERE id = 1; UPDATE items SET n = -1 WHERE id = 2; UPDATE items SET n = -2 WHERE id = 1",
            "(1, -2)",
        ),
    ] {
        source.execute(change).await;
        site.replica.until_rows(&format!("SELECT id FROM items WHERE (id, n) = {result}")).await;
    }
    let rows = "SELECT * FROM items ORDER BY id";
    assert_eq!(site.replica.execute(rows).await, source.execute(rows).await);
    assert_eq!(site.replica.execute("SELECT key FROM untorn.missing_rows").await, ["(50)"]);

    // Another owner takes over while the whole group is on its way, COMMIT included.
    site.insert_and_wait(102).await;
    let successor = site.replica.connect().await;
    successor
        .batch_execute("BEGIN; UPDATE untorn.progress SET epoch = epoch + 1000000")
        .await
        .unwrap();
    source.execute("INSERT INTO items VALUES (103)").await;
    let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'UPDATE untorn.progress'";
    let old_owner = site.replica.until_rows(waiting).await.remove(0);
    successor.batch_execute("COMMIT").await.unwrap();
    let has_ended =
        format!("SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = {old_owner})");
    site.replica.until_rows(&has_ended).await;
    assert_eq!(site.replica.execute("SELECT max(id) FROM items").await, ["102"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_tables_are_not_described_again() {
    let mut site = Site::new(1, &format!("{ITEMS}; CREATE TABLE other (id int PRIMARY KEY)")).await;
    site.start();
    site.insert_and_wait(1).await;
    let at_replica = Statements::at(&site.replica).await;
    site.sources[0].execute("CREATE INDEX by_id ON other (id)").await;
    site.replica.until_rows("SELECT 1 WHERE to_regclass('by_id') IS NOT NULL").await;
    site.insert_and_wait(2).await;
    // The check for missing guards reads the ancestors too, but does not number them.
    assert_eq!(at_replica.matching("pg_partition_ancestors[^ ]* WITH ORDINALITY").await, 0);

    // The descriptions are stored once the stream has passed a reading.
    site.daemon.until_green();
    site.daemon.until_green();
    assert!(site.daemon.terminate().success());
    let descriptions = "pg_get_viewdef|AS exact_types";
    let at_source = Statements::at(&site.sources[0]).await;
    let at_replica = Statements::at(&site.replica).await;
    site.start();
    assert_eq!(at_source.matching(descriptions).await, 0);
    assert_eq!(at_replica.matching(descriptions).await, 0);

    // No note tells of this change.
    assert!(site.daemon.terminate().success());
    let unnoted = "UPDATE pg_class SET relname = 'renamed' WHERE relname = 'by_id'";
    site.sources[0].execute(unnoted).await;
    site.start();
    site.replica.until_rows("SELECT 1 WHERE to_regclass('renamed') IS NOT NULL").await;
    assert!(at_source.matching(descriptions).await >= 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_opens_three_sessions_at_a_source() {
    let mut site = Site::new(1, ITEMS).await;
    site.start();
    site.insert_and_wait(1).await;
    site.daemon.until_green();
    assert!(site.daemon.terminate().success());

    let source = &site.sources[0];
    source.execute("ALTER SYSTEM SET log_connections = on").await;
    source.execute("SELECT pg_reload_conf(); INSERT INTO items VALUES (2, 2)").await;
    site.start();
    site.insert_and_wait(3).await;
    let log = site.sources[0].log();
    let logins =
        Vec::from_iter(log.lines().filter(|line| line.contains("authorized: user=untorn")));
    assert!((2..=3).contains(&logins.len()), "{logins:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_and_a_paced_load_arrive_over_one_connection_although_it_is_lost() {
    let mut site = Site::new(1, &format!("{ITEMS}; CREATE TABLE wide (pad char(1000))")).await;
    site.daemon.add_keys("replica", "batch_interval = '1s'");
    site.start();
    assert!(site.daemon.terminate().success());

    // This backlog has three blocks, and so needs the control session.
    let backlog = "DO $$ BEGIN FOR i IN 1..200 LOOP
        INSERT INTO wide SELECT '' FROM generate_series(1, 100); COMMIT; END LOOP; END $$";
    site.sources[0].execute(backlog).await;
    site.start();
    site.insert_and_wait(0).await;
    assert!(!site.daemon.log().contains("reopening the stream"), "{}", site.daemon.log());

    // The last commits still wait for their cycle when the server dies.
    let load = "DO $$ BEGIN FOR i IN 1..150 LOOP
        INSERT INTO items VALUES (i); COMMIT; PERFORM pg_sleep(0.01); END LOOP; END $$";
    site.sources[0].execute(load).await;
    let sent = "SELECT 1 FROM pg_stat_replication WHERE sent_lsn >= pg_current_wal_flush_lsn()";
    site.sources[0].until_rows(sent).await;
    site.sources[0].kill();
    site.replica.until_rows("SELECT 1 FROM items HAVING count(*) = 151").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_prepared_transaction_does_not_lower_a_servers_position() {
    let mut site = Site::new(1, ITEMS).await;
    site.start();
    site.sources[0].execute("BEGIN; INSERT INTO items VALUES (1); PREPARE TRANSACTION 'old'").await;
    site.insert_and_wait(2).await;
    let position = "SELECT value FROM untorn.progress, jsonb_each_text(streams)";
    let before = site.replica.execute(position).await;
    assert_eq!(before.len(), 1);
    site.sources[0].execute("COMMIT PREPARED 'old'").await;
    site.replica.until_rows("SELECT id FROM items WHERE id = 1").await;
    assert_eq!(site.replica.execute(position).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_servers_are_asked_at_a_bounded_rate() {
    let mut site = Site::new(2, ITEMS).await;
    site.daemon.add_keys("source", "discovery_interval = '1s'");
    site.start();
    let started_at = Instant::now();
    let busy = Statements::at(&site.sources[0]).await;
    let uninvolved = Statements::at(&site.sources[1]).await;
    let session = site.sources[0].connect().await;
    for id in 0..100 {
        let prepare =
            format!("BEGIN; INSERT INTO items VALUES ({id}); PREPARE TRANSACTION 't{id}'");
        session.batch_execute(&prepare).await.unwrap();
        session.batch_execute(&format!("COMMIT PREPARED 't{id}'")).await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    site.replica.until_rows("SELECT 1 FROM items HAVING count(*) = 100").await;
    let rounds = uninvolved.matching("^SELECT pg_catalog.pg_current_wal_flush_lsn.. [|]").await;
    let scans = busy.matching("hashtidextended").await;
    let seconds = started_at.elapsed().as_secs();
    // The lag and the sequences also need a position now and then.
    assert!((1..=2 * seconds).contains(&rounds), "{rounds} rounds in {seconds} s");
    // The publication is polled every two seconds, and the schema uses the same scan of the
    // catalog.
    assert!((1..=seconds / 2 + 3).contains(&scans), "{scans} scans in {seconds} s");
}
