//! A name passes from one column to another, and rows are attributed by their attribute numbers.

use crate::migrations::follow_schema::{Site, until_followed};
use untorn_support::schema::definitions;

const TABLES: &str = "
    CREATE TABLE t (id int PRIMARY KEY, a int NOT NULL UNIQUE, b int, large text);
    ALTER TABLE t ALTER large SET STORAGE EXTERNAL; CREATE VIEW v AS SELECT id, b FROM t;
    INSERT INTO t SELECT n, 10 * n, 100 * n, repeat(n::text, 9000) FROM generate_series(1, 5) n;
    CREATE TABLE keyless (a int, b text); INSERT INTO keyless VALUES (1, 'x'), (1, 'y'), (2, 'z');
    CREATE TABLE p (id int PRIMARY KEY, a int) PARTITION BY LIST (id);
    CREATE TABLE p_1 PARTITION OF p FOR VALUES IN (1); CREATE TABLE p_2 PARTITION OF p DEFAULT;
    INSERT INTO p VALUES (1, 1), (2, 2)";

/// Each is one transaction.
const MIGRATIONS: [&str; 10] = [
    "UPDATE t SET a = -a WHERE id = 1; ALTER TABLE t RENAME a TO x; ALTER TABLE t RENAME b TO a;
     ALTER TABLE t RENAME x TO b; UPDATE t SET a = 7 WHERE id = 2",
    "ALTER TABLE t ADD wide bigint; UPDATE t SET wide = b + 1; ALTER TABLE t DROP b;
     ALTER TABLE t RENAME wide TO b; INSERT INTO t (id, b) VALUES (6, 5000000000)",
    // The stream describes the table exactly as before.
    "UPDATE t SET b = 1 WHERE id = 3; ALTER TABLE t DROP b, ADD b bigint DEFAULT 4; UPDATE t SET b = 2 WHERE id = 4",
    "ALTER TABLE t DROP b",
    "ALTER TABLE t ADD b text; UPDATE t SET b = 'again' WHERE id = 1",
    "ALTER TABLE t RENAME large TO body",
    "ALTER TABLE t ADD large boolean DEFAULT true; UPDATE t SET large = false WHERE id = 5",
    "ALTER TABLE t ADD passing int; UPDATE t SET passing = id; ALTER TABLE t ADD c int;
     UPDATE t SET c = 2 * passing; ALTER TABLE t DROP passing",
    "DELETE FROM keyless WHERE b = 'x'; INSERT INTO keyless VALUES (3, 'w');
     ALTER TABLE keyless DROP a, ADD a date; UPDATE keyless SET a = '2020-02-02' WHERE b > 'x'",
    "UPDATE p SET a = 3; ALTER TABLE p RENAME a TO former; ALTER TABLE p ADD a text DEFAULT 'new';
     UPDATE p SET a = 'newer' WHERE id = 2",
];

#[tokio::test(flavor = "multi_thread")]
async fn none_is_copied() {
    let site = Site::start(1, TABLES).await;
    let before = site.copies();
    for migration in MIGRATIONS {
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        site.assert_no_copy(before, migration);
    }
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
    assert!(site.daemon.admin_command(&["verify"]).status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn none_is_copied_from_a_backlog() {
    let mut site = Site::start(1, TABLES).await;
    let before = site.copies();
    for migrations in [&MIGRATIONS[..3], &MIGRATIONS[3..]] {
        site.daemon.kill();
        for migration in migrations {
            site.sources[0].execute(migration).await;
        }
        site.daemon.start();
        until_followed(&site.daemon).await;
        site.assert_rows(migrations[0]).await;
        site.assert_no_copy(before, migrations[0]);
    }
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_missing_or_repeated_note_causes_a_copy() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, a int, b int); INSERT INTO t VALUES (1, 1, 1), (2, 2, 2)";
    let site = Site::start(1, tables).await;
    let trigger = "ALTER EVENT TRIGGER untorn_notes_untorn_reader_drop";
    let forged = "SELECT pg_logical_emit_message(true, 'untorn_notes_untorn_reader',
        format('dropped %s %s f', attrelid, attnum)) FROM pg_attribute WHERE attrelid = 't'::regclass AND attname = 'b'";
    let replace = "UPDATE t SET b = 7 WHERE id = 1; ALTER TABLE t DROP b, ADD b int; UPDATE t SET b = 8 WHERE id = 2";
    for migration in [
        format!("{forged}; ALTER TABLE t ALTER a SET DEFAULT 0; {replace}"),
        format!("BEGIN; {forged}; COMMIT; {replace}"),
        format!("{trigger} DISABLE; {replace}; {trigger} ENABLE ALWAYS"),
    ] {
        let before = site.copies();
        site.sources[0].execute(&migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(&migration).await;
        assert!(site.copies() > before, "{migration}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_arrive_before_their_commit_do_not_go_to_a_dropped_namesake() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, c text); INSERT INTO t SELECT generate_series(1, 3000);
        CREATE TABLE log (id int PRIMARY KEY); ALTER DATABASE postgres SET logical_decoding_work_mem = '64kB'";
    let site = Site::start(1, tables).await;
    let source = &site.sources[0];
    source.execute("ALTER TABLE t DROP c").await;
    until_followed(&site.daemon).await;

    // The large update is streamed before its commit. The row in `log` shows that it has arrived.
    let migration = source.connect().await;
    migration
        .batch_execute("BEGIN; ALTER TABLE t ADD c text; UPDATE t SET c = 'new'")
        .await
        .unwrap();
    source.execute("INSERT INTO log VALUES (1)").await;
    site.replica.until_rows("TABLE log").await;
    migration.batch_execute("COMMIT").await.unwrap();
    until_followed(&site.daemon).await;
    site.assert_rows("added again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replicas_own_objects_pass_to_a_successor() {
    let tables = |more: &str| {
        format!(
            "CREATE TABLE t (id int PRIMARY KEY {more}, a int); CREATE TABLE p (id int {more}, a int) PARTITION BY LIST (id);
             CREATE TABLE p_1 PARTITION OF p DEFAULT; INSERT INTO p VALUES (1);"
)
    };
    let site = Site::start(
        1,
        &(tables("")
            + "CREATE TABLE w (id int PRIMARY KEY, c text); INSERT INTO w VALUES (1, 'old')"),
    )
    .await;

    site.replica.execute("CREATE INDEX own_index ON t (a); CREATE VIEW own AS SELECT id, c FROM p JOIN w USING (id)").await;
    let replace = "ALTER TABLE w DROP c, ADD c text DEFAULT 'new'";
    site.sources[0].execute(&format!("DROP TABLE t, p; {} {replace}", tables(", b int"))).await;
    until_followed(&site.daemon).await;
    assert_eq!(
        site.replica.execute("SELECT *, 'own_index'::regclass FROM own").await,
        ["1|new|own_index"]
    );
}
