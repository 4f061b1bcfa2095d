//! A wider integer type changes no value, so the replica rewrites its own table instead of copying
//! it.

use crate::migrations::follow_schema::{Site, until_followed};
use untorn_support::schema::definitions;

/// Both servers have the key 1.
const TABLES: &str = "
    CREATE TABLE t (id int PRIMARY KEY, n smallint, price numeric); CREATE TABLE lines (n int, what text);
    INSERT INTO t VALUES (1, 1, 1.5), (inet_server_port(), 2, 2.5); INSERT INTO lines VALUES (1, 'a'), (1, 'a'), (2, 'b');
    ALTER TABLE t ADD paid boolean DEFAULT false; CREATE VIEW numbers AS SELECT n FROM lines;
    CREATE TABLE events (day int, n int) PARTITION BY LIST (day);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES IN (1); CREATE TABLE events_2 PARTITION OF events DEFAULT;
    INSERT INTO events VALUES (1, 1), (2, 2)";

const MIGRATIONS: [&str; 3] = [
    r#"UPDATE t SET n = 3; ALTER TABLE t ALTER COLUMN "id" TYPE bigint USING "id"::bigint, ALTER n TYPE int;
       UPDATE t SET id = id + 5000000000, n = 70000 WHERE id > 1; DELETE FROM t WHERE id = 1"#,
    "INSERT INTO lines VALUES (3, 'c'); DROP VIEW numbers; ALTER TABLE lines ALTER n TYPE bigint;
     CREATE VIEW numbers AS SELECT n FROM lines;
     DELETE FROM lines WHERE n > 1; INSERT INTO lines VALUES (5000000000, 'd')",
    "ALTER TABLE events ALTER n TYPE bigint",
];

#[tokio::test(flavor = "multi_thread")]
async fn no_server_is_copied_and_each_table_is_rewritten_once() {
    let mut site = Site::start(2, TABLES).await;

    // An event trigger records each table that the replica rewrites.
    let recorder = "CREATE SCHEMA untorn_notes_test; CREATE TABLE untorn_notes_test.rewrites (name text);
        CREATE FUNCTION untorn_notes_test.record() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS
            'BEGIN INSERT INTO untorn_notes_test.rewrites SELECT pg_event_trigger_table_rewrite_oid()::regclass; END';
        CREATE EVENT TRIGGER untorn_notes_test ON table_rewrite EXECUTE FUNCTION untorn_notes_test.record();
        ALTER EVENT TRIGGER untorn_notes_test ENABLE ALWAYS";
    site.replica.execute(recorder).await;

    // The first server migrates while the daemon runs.
    let before = site.copies();
    for migration in MIGRATIONS {
        site.sources[0].execute(migration).await;
        site.daemon.until_green();
        site.assert_rows(migration).await;
        site.assert_no_copy(before, migration);
    }

    // Subtransactions have different XIDs, but share their transaction's commit time.
    let times = "SELECT count(DISTINCT pg_xact_commit_timestamp(xmin)) FROM (SELECT xmin FROM lines WHERE what = 'd'
        UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = 'lines'::regclass AND attname = 'n') written";
    assert_eq!(
        site.replica.execute(times).await,
        ["1"],
        "the type arrives with the rows that need it"
    );

    // The second server's migrations arrive as a backlog, and must rewrite nothing again.
    assert!(site.daemon.terminate().success());
    for migration in MIGRATIONS {
        site.sources[1].execute(migration).await;
    }
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("the backlog").await;
    site.assert_no_copy(before, "the backlog");
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
    let rewrites = "SELECT name::regclass::text FROM untorn_notes_test.rewrites WHERE name !~ 'untorn' ORDER BY 1";
    assert_eq!(site.replica.execute(rewrites).await, ["events_1", "events_2", "lines", "t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_else_the_rewrite_changes_is_copied() {
    let table = "CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int, d int, e int, f int, price numeric);
        INSERT INTO t VALUES (1, 1, 1, 1, 1, 16777217, 1, 1.55); ALTER TABLE t ADD rate numeric DEFAULT 1.555";
    let site = Site::start(1, table).await;
    for migration in [
        // In the catalog, this looks like VACUUM FULL.
        "ALTER TABLE t ALTER rate TYPE numeric(8, 1); ALTER TABLE t ALTER rate TYPE numeric;
         ALTER TABLE t ALTER rate SET NOT NULL",
        "ALTER TABLE t ALTER a TYPE bigint USING a + 1",
        "ALTER TABLE t ALTER b TYPE bigint, ADD filled int DEFAULT 5",
        "ALTER TABLE t ALTER c TYPE bigint, ALTER price TYPE numeric(5, 1)",
        "ALTER TABLE t ALTER price TYPE bigint",
        "ALTER TABLE t ALTER d TYPE bigint; ALTER TABLE t SET UNLOGGED; UPDATE t SET d = 2; ALTER TABLE t SET LOGGED",
        "ALTER TABLE t ALTER e TYPE real; ALTER TABLE t ALTER e TYPE bigint",
        "SELECT pg_logical_emit_message(true, 'untorn_notes_untorn_reader', 'rewrite ' || 't'::regclass::oid || ' cast');
         ALTER TABLE t ALTER f TYPE bigint USING 7",
    ] {
        let before = site.copies();
        site.sources[0].execute(migration).await;
        site.daemon.until_green();
        site.assert_rows(migration).await;
        assert!(site.copies() > before, "{migration}");
    }
}
