//! Migrations that look instant in the catalog, but change or misplace values.

use crate::migrations::follow_schema::{POLLING, Site, until_followed};

/// Each case runs on a table of its own, whose name replaces `#`.
const CASES: [&str; 14] = [
    "ALTER TABLE # RENAME a TO x; ALTER TABLE # RENAME b TO a; ALTER TABLE # RENAME x TO b; UPDATE # SET a = 5",
    "ALTER TABLE # RENAME a TO x; ALTER TABLE # RENAME b TO a; ALTER TABLE # RENAME x TO b; UPDATE # SET a = 5;
     ALTER TABLE # RENAME a TO x; ALTER TABLE # RENAME b TO a; ALTER TABLE # RENAME x TO b",
    "ALTER TABLE # RENAME b TO old; ALTER TABLE # ADD b int DEFAULT 9; INSERT INTO # VALUES (3, 3, 3)",
    "ALTER TABLE # ADD c int; UPDATE # SET c = 1; ALTER TABLE # DROP c; ALTER TABLE # ADD c int",
    "ALTER TABLE # DROP b; ALTER TABLE # ADD b int DEFAULT 4; UPDATE # SET b = 8 WHERE id = 1; ALTER TABLE # RENAME b TO c",
    "ALTER TABLE # ADD c int DEFAULT 4; ALTER TABLE # ALTER c TYPE int USING c + id",
    "ALTER TABLE # DROP b; ALTER TABLE # ADD b bigint DEFAULT 4; UPDATE # SET b = 8; ALTER TABLE # RENAME b TO c",
    "ALTER TABLE # DROP b; ALTER TABLE # ADD b int; UPDATE # SET b = 8; ALTER TABLE # RENAME b TO c",
    "BEGIN; ALTER TABLE # DROP a; ALTER TABLE # RENAME b TO a; UPDATE # SET a = 7; ALTER TABLE # RENAME a TO c;
     PREPARE TRANSACTION 'p'",
    "BEGIN; ALTER TABLE # RENAME a TO x; UPDATE # SET x = 7; ALTER TABLE # RENAME x TO a; PREPARE TRANSACTION 'p'",
    // A domain's default is not the column's.
    "CREATE DOMAIN five AS int DEFAULT 5; ALTER TABLE # ADD n five DEFAULT NULL, ADD c int DEFAULT 1",
    "CREATE DOMAIN six AS int DEFAULT 6; ALTER TABLE # ADD n six DEFAULT NULL",
    // These rows use a name that the catalog never shows.
    "ALTER TABLE # ADD x int; UPDATE # SET x = id; ALTER TABLE # RENAME x TO c",
    "ALTER TABLE # RENAME a TO x; UPDATE # SET x = 7; ALTER TABLE # RENAME x TO a",
];

#[tokio::test(flavor = "multi_thread")]
async fn no_value_ends_up_in_another_column() {
    let table = "CREATE TABLE # (id int PRIMARY KEY, a int, b int); INSERT INTO # VALUES (1, 10, 100), (2, 20, 200);";
    let named = |sql: &str, number: usize| sql.replace('#', &format!("t{number}"));
    let tables: String = (0..CASES.len()).map(|number| named(table, number)).collect();
    let site = Site::start(1, &format!("{tables} CREATE TABLE log (id int PRIMARY KEY)")).await;

    // The prepared ones come first, so that no earlier case still holds the readers.
    let mut cases = Vec::from_iter(CASES.iter().enumerate());
    cases.sort_by_key(|(_, case)| !case.contains("PREPARE"));
    for (number, case) in cases {
        site.sources[0].execute(&named(case, number)).await;
        if case.contains("PREPARE") {
            // The stream reads the catalog while the prepared transaction is still invisible there.
            site.sources[0].execute(&format!("INSERT INTO log VALUES ({number})")).await;
            site.replica.until_rows(&format!("SELECT 1 FROM log WHERE id = {number}")).await;
            site.sources[0].execute("COMMIT PREPARED 'p'").await;
            until_followed(&site.daemon).await;
        }
    }

    until_followed(&site.daemon).await;
    site.assert_rows("all cases").await;
    let log = site.daemon.log();
    let is_copied = |number: &usize| {
        log.contains(&format!("a table needs a new copy table=\"public.t{number}\""))
    };
    // Only the rewrite needs a copy. The rows of the prepared cases arrive before the catalog shows
    // their columns, but after the notes that describe those.
    assert_eq!(Vec::from_iter((0..CASES.len()).filter(is_copied)), [5], "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewrite_is_not_mistaken_for_vacuum_full() {
    let site =
        Site::start(1, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)").await;
    let source = &site.sources[0];
    let migrate = async |statements: &str| {
        source.execute(statements).await;
        until_followed(&site.daemon).await;
        site.assert_rows(statements).await;
    };

    // These migrations change rows that the stream does not carry, so the replica must get them in
    // another way.
    let trigger = "ALTER EVENT TRIGGER untorn_notes_untorn_reader_rewrite";
    let unlogged = "ALTER TABLE t SET UNLOGGED; INSERT INTO t SELECT max(id) + 1 FROM t; ALTER TABLE t SET LOGGED";
    migrate(unlogged).await;
    migrate(&format!("{trigger} DISABLE; {unlogged}; {trigger} ENABLE ALWAYS")).await;
    migrate("ALTER TABLE t ADD n int DEFAULT 1").await;
    migrate("ALTER TABLE t ALTER n TYPE int USING n + id; ALTER TABLE t ALTER n SET NOT NULL")
        .await;
    source.execute(&format!("BEGIN; {unlogged}; PREPARE TRANSACTION 'p'")).await;
    migrate("COMMIT PREPARED 'p'").await;

    let before = site.copies();
    migrate("SELECT pg_logical_emit_message(true, 'untorn_notes_untorn_reader', 'rewrite ' || 't'::regclass::oid)").await;
    migrate("BEGIN; SAVEPOINT s; ALTER TABLE t ALTER n TYPE bigint; ROLLBACK TO s; UPDATE t SET n = 0; COMMIT").await;
    site.assert_no_copy(before, "a forged and a rolled-back note");

    // The copy waits for this transaction, so that the status shows it.
    let _open = source.delay_copies().await;
    source.execute("ALTER TABLE t ADD r float8 DEFAULT random()").await;
    let has_reason = |status: &serde_json::Value| {
        status["streams"][0]["tables"][0]["copy_reason"] == "the source rewrote its rows"
    };
    site.daemon.until_status("the reason", has_reason).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_does_not_get_the_default_of_its_namesake() {
    let site = Site::start(2, "CREATE TABLE kept (id int PRIMARY KEY)").await;
    let create = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (inet_server_port())";
    for (server, statements) in [
        (0, create.to_owned()),
        (0, "ALTER TABLE t ADD c int DEFAULT 4".to_owned()),
        (0, "DROP TABLE t".to_owned()),
        (0, format!("{create}; ALTER TABLE t ADD c int")),
        (0, "ALTER TABLE t ADD d int DEFAULT 5".to_owned()),
        (
            1,
            format!(
                "{create}; ALTER TABLE t ADD c int, ADD d int; ALTER TABLE t ALTER d SET DEFAULT 5"
            ),
        ),
    ] {
        site.sources[server].execute(&statements).await;
        until_followed(&site.daemon).await;
        site.assert_rows(&statements).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_attribute_does_not_get_the_values_of_a_dropped_one() {
    let site = Site::start(1, "CREATE TYPE price AS (net int, discount int)").await;
    let migration = "CREATE TABLE offers (id int PRIMARY KEY, prices price[]);
        INSERT INTO offers VALUES (1, ARRAY[(100, 15)::price]);
        ALTER TYPE price DROP ATTRIBUTE discount, ADD ATTRIBUTE tax int";
    site.sources[0].execute(migration).await;
    until_followed(&site.daemon).await;
    site.assert_rows(migration).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_column_does_not_get_the_values_of_one_that_no_reading_has_shown() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE TABLE log (LIKE t INCLUDING ALL)";
    let site = Site::start_with(1, tables, POLLING).await;
    let source = &site.sources[0];
    // The lock keeps the replica from dropping the column in between.
    let reader = site.replica.connect().await;
    source.execute("ALTER TABLE t ADD x int; UPDATE t SET x = 1; ALTER TABLE t DROP x; INSERT INTO log VALUES (1)").await;
    site.replica.until_rows("TABLE log").await;
    reader.batch_execute("BEGIN; TABLE t").await.unwrap();
    source.execute("ALTER TABLE t ADD x int").await;
    let is_waiting = |status: &serde_json::Value| status.to_string().contains("needs a lock on");
    site.daemon.until_status("the lock", is_waiting).await;
    drop(reader);
    until_followed(&site.daemon).await;
    site.assert_rows("added again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_renamed_while_its_type_changes_is_copied() {
    let tables = "CREATE SCHEMA archive; CREATE TYPE pair AS (a int, b text);
        CREATE TABLE t (id int PRIMARY KEY, p pair, c int); INSERT INTO t VALUES (1, (1, 'x'), 1), (2, (2, 'y'), 2)";
    let mut site = Site::start(1, tables).await;
    for migration in [
        "ALTER TYPE pair ADD ATTRIBUTE c int; ALTER TABLE t DROP c; ALTER TABLE t SET SCHEMA archive;
         UPDATE archive.t SET p.c = 3 WHERE id = 1",
        "ALTER TYPE pair DROP ATTRIBUTE b; ALTER TABLE archive.t RENAME TO u; INSERT INTO archive.u VALUES (3, (3, 3))",
        "ALTER TYPE pair ADD ATTRIBUTE d int; ALTER TABLE archive.u RENAME p TO q; UPDATE archive.u SET q.d = 4",
        "ALTER TYPE pair ADD ATTRIBUTE e int; ALTER TABLE archive.u RENAME q TO r; ALTER TABLE archive.u SET SCHEMA public",
    ] {
        site.daemon.kill();
        site.sources[0].execute(migration).await;
        site.daemon.start();
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_column_moves_to_the_end_as_at_the_source() {
    let tables =
        "CREATE TABLE t (id int PRIMARY KEY, payer text, payee int, price int NOT NULL, n int);
        CREATE INDEX by_price ON t (price); INSERT INTO t VALUES (1, 'x', 2, 100, 3)";
    let site = Site::start(1, tables).await;
    for migration in [
        "ALTER TABLE t DROP payer, ADD payer int; UPDATE t SET payer = 9",
        "ALTER TABLE t ADD new_price bigint; UPDATE t SET new_price = price; ALTER TABLE t DROP price;
         ALTER TABLE t RENAME new_price TO price; CREATE INDEX by_price ON t (price)",
    ] {
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        let expected = site.sources[0].execute("TABLE t").await;
        assert_eq!(site.replica.execute("TABLE t").await, expected, "{migration}\n{}", site.daemon.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_series_of_columns_with_new_types_needs_no_copy() {
    let site =
        Site::start(1, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    let before = site.copies();
    let session = site.sources[0].connect().await;
    for number in 0..30 {
        let migration = format!(
            "CREATE DOMAIN d{number} AS int; ALTER TABLE t ADD c{number} d{number} DEFAULT 1"
        );
        session.batch_execute(&migration).await.unwrap();
        // Some arrive while the replica creates the type of an earlier one.
        tokio::time::sleep(std::time::Duration::from_millis(number * 10)).await;
    }
    until_followed(&site.daemon).await;
    site.assert_rows("all").await;
    site.assert_no_copy(before, "new types");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_altered_type_arrives_with_one_copy_of_each_table() {
    let tables = "CREATE TYPE mood AS ENUM ('a', 'b'); CREATE TYPE pair AS (n int, m mood); CREATE DOMAIN pairs AS pair[];
        CREATE TABLE t (id int PRIMARY KEY, p pair); CREATE TABLE u (id int PRIMARY KEY, p pairs); CREATE VIEW v AS TABLE t;
        INSERT INTO t VALUES (1, (1, 'a')); INSERT INTO u SELECT id, ARRAY[p] FROM t";
    let site = Site::start(1, tables).await;
    for migration in [
        "ALTER TYPE pair ADD ATTRIBUTE added int; UPDATE t SET p.added = 2",
        "ALTER TYPE mood RENAME VALUE 'a' TO 'c'; ALTER TYPE mood RENAME VALUE 'b' TO 'a'",
        "ALTER TYPE pair DROP ATTRIBUTE n",
    ] {
        let before = site.daemon.copied_rows();
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        let log = site.daemon.log();
        assert!(!log.contains("storing columns as text"), "{migration}: {log}");
        assert_eq!(site.daemon.copied_rows() - before, 2, "{migration}: {log}");
    }
}

/// A copy has no generated columns, so it does not show which of them are older than its rows.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_does_not_bring_the_generated_columns_of_a_later_migration() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, name varchar(20),
            old int GENERATED ALWAYS AS (-id) STORED);
        INSERT INTO t VALUES (1); CREATE TABLE log (id int PRIMARY KEY)";
    let site = Site::start(1, tables).await;
    let source = &site.sources[0];

    // The replica applies the copy only after the source has migrated.
    let blocker = site.replica.connect().await;
    blocker.batch_execute("BEGIN; LOCK log").await.unwrap();
    source.execute("INSERT INTO log VALUES (1)").await;
    site.replica.tamper("DELETE FROM t").await;
    let copies = site.copies();
    assert!(site.daemon.admin_command(&["recopy", "--table=public.t"]).status.success());
    site.daemon.until("the copy", || (site.copies() > copies).then_some(())).await;

    // The copy is decided once the stream has passed its snapshot.
    source.execute("INSERT INTO log VALUES (2)").await;
    let end = source.execute("SELECT pg_current_wal_flush_lsn()").await.concat();
    let slots = "SELECT 1 FROM pg_replication_slots WHERE NOT temporary";
    source.until_rows(&format!("{slots} AND confirmed_flush_lsn >= '{end}'")).await;

    let delay = source.delay_copies().await;
    let migration = "ALTER TABLE t ALTER name TYPE varchar(40), DROP old,
            ADD new int GENERATED ALWAYS AS (2 * id) STORED;
        INSERT INTO t VALUES (2)";
    source.execute(migration).await;
    site.until_logged("a transaction changed the schema").await;
    drop(blocker);
    let rows = "SELECT to_jsonb(t) - 'name' FROM t ORDER BY id";
    assert_eq!(site.replica.until_rows(rows).await, [r#"{"id": 1, "old": -1}"#]);

    drop(delay);
    until_followed(&site.daemon).await;
    assert_eq!(
        site.replica.execute(rows).await,
        [r#"{"id": 1, "new": 2}"#, r#"{"id": 2, "new": 4}"#]
    );
}
