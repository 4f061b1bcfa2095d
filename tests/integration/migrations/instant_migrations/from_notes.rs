//! Notes describe the published tables that a migration changes. So the transaction leader follows
//! each migration at its place in the stream, without querying the source.

use crate::migrations::follow_schema::{Site, until_followed};
use untorn_capture::published::{ALL_ENTRIES, SOME_ENTRIES};
use untorn_support::postgres::Postgres;
use untorn_support::schema::definitions;

const TABLES: &str = "CREATE TABLE log (id serial PRIMARY KEY); CREATE TYPE mood AS ENUM ('calm');
    CREATE TABLE t (id int PRIMARY KEY, a text, b text, m mood); INSERT INTO t VALUES (1, 'a', 'b', 'calm');
    CREATE TABLE lines (what text); INSERT INTO lines VALUES ('x'), ('x');
    CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id)";

/// Each is one transaction. A reading that showed several of them at once would need copies.
const MIGRATIONS: [&str; 22] = [
    "ALTER TABLE t ADD flag boolean NOT NULL DEFAULT true; INSERT INTO t VALUES (2, 'a', 'b', 'calm', false)",
    "CREATE TABLE fresh (id int PRIMARY KEY, old int); INSERT INTO fresh VALUES (1, 1)",
    "ALTER TABLE fresh ADD size int DEFAULT 5; INSERT INTO fresh VALUES (2, 2, 2)",
    "ALTER TABLE fresh DROP old; UPDATE fresh SET size = 3 WHERE id = 2",
    "ALTER TABLE fresh RENAME TO used; DELETE FROM used WHERE id = 2",
    "CREATE TABLE selected AS SELECT id, m FROM t",
    "UPDATE t SET a = 'before'; ALTER TABLE t RENAME a TO c; UPDATE t SET c = 'after' WHERE id = 1",
    "ALTER TABLE t RENAME b TO a; UPDATE t SET a = 'was b' WHERE id = 2",
    "ALTER TYPE mood ADD VALUE 'cross'",
    "UPDATE t SET m = 'cross' WHERE id = 1; ALTER TABLE t ALTER c TYPE varchar",
    "ALTER TABLE lines ADD unit text DEFAULT 'kg'; INSERT INTO lines VALUES ('y', 'g')",
    "DELETE FROM lines WHERE ctid = (SELECT min(ctid) FROM lines); CREATE INDEX ON lines (what)",
    "CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (9); INSERT INTO events VALUES (1)",
    "ALTER TABLE events ADD weight int DEFAULT 3; INSERT INTO events VALUES (2, 4)",
    "ALTER TABLE events DETACH PARTITION events_1; INSERT INTO events_1 VALUES (10)",
    "ALTER TABLE events ATTACH PARTITION events_1 FOR VALUES FROM (0) TO (99); INSERT INTO events VALUES (20)",
    "CREATE TABLE work AS SELECT id FROM t; UPDATE t SET a = 'worked' WHERE id IN (TABLE work); DROP TABLE work",
    "TRUNCATE lines; ALTER TABLE lines ADD n int DEFAULT 1; INSERT INTO lines VALUES ('z')",
    "ALTER TABLE t ADD late int DEFAULT 7",
    "CREATE TABLE brief (id int PRIMARY KEY)",
    "DROP TABLE brief",
    "UPDATE selected SET id = id + 10; INSERT INTO t (id) SELECT id FROM selected; DROP TABLE selected",
];
const LOG: &str = "INSERT INTO log DEFAULT VALUES";

impl Site {
    /// Asserts that every migration's definitions came from the stream, and that the count of
    /// copies is still `copies`.
    fn assert_all_from_notes(&self, copies: usize) {
        self.assert_no_copy(copies, "the migrations");
        let log = self.daemon.log();
        assert_eq!(
            log.matches("definitions=\"from the stream\"").count(),
            MIGRATIONS.len(),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_arrive_while_their_source_answers_no_query() {
    let site = Site::start(1, TABLES).await;
    let source = &site.sources[0];
    let copies = site.copies();

    // Leave untorn with only its replication connection.
    source.execute("ALTER ROLE untorn_reader CONNECTION LIMIT 0").await;
    let sessions =
        "FROM pg_stat_activity WHERE usename = 'untorn_reader' AND backend_type = 'client backend'";
    source.execute(&format!("SELECT pg_terminate_backend(pid) {sessions}")).await;

    for (count, migration) in (1..).zip(MIGRATIONS) {
        source.execute(&format!("{migration}; {LOG}")).await;
        let is_visible = format!("SELECT 1 FROM log WHERE id = {count}");
        site.replica.until_rows(&is_visible).await;
        assert_eq!(
            definitions(&site.replica),
            definitions(source),
            "{migration}\n{}",
            site.daemon.log()
        );
        site.assert_rows(migration).await;
    }

    source.execute("ALTER ROLE untorn_reader CONNECTION LIMIT -1").await;
    until_followed(&site.daemon).await;
    site.assert_all_from_notes(copies);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_followed_one_migration_at_a_time() {
    let mut site = Site::start(1, TABLES).await;
    let copies = site.copies();

    site.daemon.kill();
    for migration in MIGRATIONS {
        // VACUUM FULL writes no note, so the migration's note is the first to show the new file.
        if migration.contains("ALTER TABLE t ") {
            site.sources[0].execute("VACUUM FULL t").await;
        }
        site.sources[0].execute(migration).await;
    }
    site.sources[0].execute("VACUUM FULL t").await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("the backlog").await;
    site.assert_all_from_notes(copies);

    // A reading that has been held back still finds what no note has announced.
    site.daemon.kill();
    let triggers = |state: &str| {
        let statement =
            |name| format!("ALTER EVENT TRIGGER untorn_notes_untorn_reader_{name} {state};");
        ["ddl", "rewrite"].map(statement).concat()
    };
    let unannounced = "ALTER TABLE t ALTER c TYPE text USING c || '!'";
    site.sources[0]
        .execute(&format!("{} {unannounced}; {}", triggers("DISABLE"), triggers("ENABLE ALWAYS")))
        .await;
    site.sources[0]
        .execute("ALTER TABLE used ADD late int DEFAULT 1; INSERT INTO used VALUES (7)")
        .await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("a change without notes").await;
}

/// Only the catalog shows that a dropped table's name belongs to one that is not published.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_replaced_by_an_unpublished_one_is_reported() {
    let site = Site::start(1, TABLES).await;
    site.sources[0]
        .execute(
            "CREATE UNLOGGED TABLE next AS TABLE t; DROP TABLE t; ALTER TABLE next RENAME TO t",
        )
        .await;
    site.daemon
        .until_status("the problem", |status| status.to_string().contains("table-unpublished"))
        .await;
}

/// The triggers and the polls find a table's entry without the server's own list.
#[tokio::test(flavor = "multi_thread")]
async fn the_entries_of_some_tables_are_those_of_the_whole_publication() {
    let server = Postgres::start().await;
    server
        .execute(
            "CREATE SCHEMA shop; CREATE TABLE shop.plain (id int PRIMARY KEY, g int GENERATED ALWAYS AS (id) STORED);
             CREATE UNLOGGED TABLE shop.scratch (id int); CREATE TABLE outside (id int PRIMARY KEY, n int);
             CREATE TABLE shop.root (id int) PARTITION BY LIST (id);
             CREATE TABLE middle PARTITION OF shop.root FOR VALUES IN (1, 2) PARTITION BY LIST (id);
             CREATE TABLE leaf PARTITION OF middle FOR VALUES IN (1);
             CREATE UNLOGGED TABLE unlogged_leaf PARTITION OF middle DEFAULT;
             CREATE TABLE child () INHERITS (outside); CREATE VIEW shop.v AS SELECT 1",
        )
        .await;
    let session = server.connect().await;
    // As in untorn's sessions. Compiling these queries takes many seconds.
    session.batch_execute("SET jit = off").await.unwrap();
    let all_oids = session.query("SELECT oid FROM pg_class", &[]).await.unwrap();
    let all_oids: Vec<u32> = all_oids.iter().map(|row| row.get(0)).collect();

    for definition in [
        "ALL TABLES",
        "ALL TABLES WITH (publish_via_partition_root)",
        "TABLES IN SCHEMA shop",
        "TABLE ONLY outside, middle",
        "TABLE outside, leaf, TABLES IN SCHEMA shop",
        "TABLE outside (id) WHERE (id > 0), shop.plain",
    ] {
        server
            .execute(&format!(
                "DROP PUBLICATION IF EXISTS p; CREATE PUBLICATION p FOR {definition}"
            ))
            .await;
        let sorted = |rows: Vec<tokio_postgres::Row>| {
            std::collections::BTreeSet::from_iter(rows.iter().map(|row| row.get::<_, String>(0)))
        };
        let all = sorted(session.query(&**ALL_ENTRIES, &[&"p"]).await.unwrap());
        let some = sorted(session.query(&**SOME_ENTRIES, &[&"p", &all_oids]).await.unwrap());
        assert!(!all.is_empty(), "{definition}");
        assert_eq!(some, all, "{definition}");
    }
}
