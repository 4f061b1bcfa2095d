//! A table gets another key, with rows on both sides of the change.

use crate::migrations::follow_schema::{Site, until_followed};
use untorn_support::schema::definitions;

/// `#` stands for the table's name. `id` and `a` have the same values in different rows, so a
/// delete by the wrong key would remove the wrong row.
const TABLE: &str = "CREATE TABLE # (id int PRIMARY KEY, a int NOT NULL, b int NOT NULL DEFAULT 0);
    INSERT INTO # SELECT n, 10 - n FROM generate_series(1, 9) n;";

/// Each is one transaction on a table of its own.
const MIGRATIONS: [&str; 7] = [
    "DELETE FROM # WHERE id = 1; ALTER TABLE # DROP id, ADD PRIMARY KEY (a); DELETE FROM # WHERE a = 2; INSERT INTO # VALUES (20)",
    "UPDATE # SET id = 11 WHERE id = 1; ALTER TABLE # DROP CONSTRAINT #_pkey, ADD PRIMARY KEY (id, b);
     INSERT INTO # VALUES (2, 2, 1), (3, 3, 1); DELETE FROM # WHERE id = 2 AND b = 0",
    // The rows in between have no key.
    "INSERT INTO # VALUES (10, 1); ALTER TABLE # DROP CONSTRAINT #_pkey; INSERT INTO # VALUES (2, 30);
     DELETE FROM # WHERE id = 9; ALTER TABLE # ADD PRIMARY KEY (a); UPDATE # SET b = 1 WHERE a = 1",
    "DELETE FROM # WHERE id = 1; ALTER TABLE # DROP CONSTRAINT #_pkey; INSERT INTO # TABLE #; DELETE FROM # WHERE id = 2",
    "CREATE UNIQUE INDEX #_a ON # (a); DELETE FROM # WHERE id = 1; ALTER TABLE # REPLICA IDENTITY USING INDEX #_a; DELETE FROM # WHERE a = 2",
    // This is how a key becomes a bigint without a rewrite.
    "ALTER TABLE # ADD wide bigint NOT NULL DEFAULT 0; UPDATE # SET wide = id; CREATE UNIQUE INDEX #_wide ON # (wide);
     ALTER TABLE # RENAME id TO x; ALTER TABLE # RENAME wide TO id; ALTER TABLE # RENAME x TO wide;
     ALTER TABLE # DROP CONSTRAINT #_pkey, ADD CONSTRAINT #_pkey PRIMARY KEY USING INDEX #_wide;
     INSERT INTO # VALUES (1, 40, 0, 5000000000)",
    "ALTER TABLE # DROP CONSTRAINT #_pkey, ADD PRIMARY KEY (a)",
];

fn named(sql: &str, number: usize) -> String {
    sql.replace('#', &format!("t{number}"))
}

fn for_all_tables(sql: &str) -> String {
    (0..MIGRATIONS.len()).map(|number| named(sql, number)).collect()
}

async fn none_is_copied(is_backlog: bool) {
    let mut site = Site::start(1, &for_all_tables(TABLE)).await;
    let before = site.copies();

    if is_backlog {
        site.daemon.kill();
    }
    for (number, migration) in MIGRATIONS.into_iter().enumerate() {
        site.sources[0].execute(&named(migration, number)).await;
        if !is_backlog {
            site.daemon.until_green();
        }
    }
    if is_backlog {
        site.daemon.start();
    }
    until_followed(&site.daemon).await;
    site.assert_rows("after the change").await;

    // The new keys must still be known after a restart.
    site.daemon.kill();
    site.sources[0].execute(&for_all_tables("DELETE FROM # WHERE a = 4;")).await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("after a restart").await;
    site.assert_no_copy(before, "new keys");
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
    assert!(site.daemon.admin_command(&["verify"]).status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_needs_no_copy() {
    none_is_copied(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_in_a_backlog_needs_no_copy() {
    none_is_copied(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_whose_key_is_in_doubt_are_copied() {
    let site = Site::start(1, &for_all_tables(TABLE)).await;
    let key = |column| format!("ALTER TABLE # DROP CONSTRAINT #_pkey, ADD PRIMARY KEY ({column});");
    let [by_a, by_id] = ["a", "id"].map(key);
    let migrations = [
        format!(
            "{by_a} DELETE FROM # WHERE a = 1; {by_id} INSERT INTO # VALUES (20, 1); {by_a} DELETE FROM # WHERE a = 2"
        ),
        format!("TRUNCATE #; INSERT INTO # VALUES (1, 2); {by_a} INSERT INTO # VALUES (1, 3)"),
        format!(
            "ALTER TABLE # REPLICA IDENTITY FULL; INSERT INTO # VALUES (20, 1); DELETE FROM # WHERE id = 9; {by_a}"
        ),
        format!(
            "CREATE TABLE new AS TABLE #; DELETE FROM new WHERE id = 1; ALTER TABLE new ADD PRIMARY KEY (a); {by_a}"
        ),
    ];
    for (number, migration) in migrations.iter().enumerate() {
        site.sources[0].execute(&named(migration, number)).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_transaction_leaves_no_rows_under_the_earlier_key() {
    let site = Site::start(1, &for_all_tables(TABLE)).await;

    // The replica rejects the update of `t1`. Skipping the transaction must also discard its update
    // of `t0`, which precedes the change of key.
    site.replica.execute("ALTER TABLE t1 ADD CONSTRAINT own CHECK (b = 0)").await;
    site.sources[0].execute("UPDATE t0 SET b = 1; UPDATE t1 SET b = 1; ALTER TABLE t0 DROP CONSTRAINT t0_pkey, ADD PRIMARY KEY (a)").await;
    let command = regex::Regex::new(r"untorn skip (x\d+)").unwrap();
    let refused = || Some(command.captures(&site.daemon.status()?.to_string())?[1].to_owned());
    let transaction = site.daemon.until("a refused transaction", refused).await;
    assert!(site.daemon.admin_command(&["skip", &transaction]).status.success());

    site.sources[0].execute("INSERT INTO t2 VALUES (10, 10)").await;
    site.replica
        .until_rows("SELECT 1 FROM t2 WHERE id = 10 AND NOT EXISTS (SELECT FROM t0 WHERE b = 1)")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_delete_names_the_key_that_it_was_sent_with() {
    let mut site =
        Site::start(1, &named(&format!("{TABLE} CREATE UNIQUE INDEX by_a ON # (a)"), 0)).await;
    // The key changes to `a`, and back to `id`.
    for identity in ["USING INDEX by_a", "DEFAULT"] {
        site.sources[0]
            .execute(&format!(
                "ALTER TABLE t0 REPLICA IDENTITY {identity}; UPDATE t0 SET b = b + 1"
            ))
            .await;
        until_followed(&site.daemon).await;
    }

    // The delete stays prepared, so the promotion lists it. The later row shows that it has
    // arrived.
    site.sources[0].execute("BEGIN; DELETE FROM t0 WHERE id = 1; PREPARE TRANSACTION 'p'").await;
    site.sources[0].execute("INSERT INTO t0 VALUES (10, 10)").await;
    site.replica.until_rows("SELECT 1 FROM t0 WHERE id = 10").await;
    site.sources[0].kill();
    let promoted = site.daemon.admin_command(&["promote", "--accept-loss"]);
    assert!(promoted.status.success(), "{promoted:?}");
    site.replica
        .until_rows(r#"SELECT 1 FROM untorn.missing WHERE statement LIKE 'DELETE % "id" = ''1'';'"#)
        .await;
}
