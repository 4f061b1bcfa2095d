//! A replica that is behind applies many migrations in one transaction, and runs only the
//! definitions after the last. The rows from between them need not satisfy those.

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;
use untorn_support::daemon::WAIT_TIMEOUT;
use untorn_support::schema::definitions;

const MARKS: &str = "CREATE TABLE marks (id serial PRIMARY KEY)";

impl Site {
    /// Keeps the replica from advancing until the result is dropped.
    async fn block_replica(&self) -> Client {
        let source = &self.sources[0];
        let blocker = self.replica.connect().await;
        blocker.batch_execute("BEGIN; LOCK marks IN SHARE MODE").await.unwrap();
        source.execute("INSERT INTO marks DEFAULT VALUES").await;
        self.replica.until_rows("SELECT 1 FROM pg_locks WHERE NOT granted").await;
        blocker
    }

    /// Runs each statement as a transaction that the daemon receives alone.
    async fn migrate_each(&self, statements: &[&str]) {
        let announced = || self.daemon.log().matches("a transaction changed the schema").count();
        let session = self.sources[0].connect().await;
        for statement in statements {
            let before = announced();
            session.batch_execute(statement).await.unwrap();
            self.daemon.until(statement, || (announced() > before).then_some(())).await;
        }
    }

    async fn migrate_while_behind(&self, statements: &[&str]) {
        let _blocker = self.block_replica().await;
        self.migrate_each(statements).await;
    }

    async fn assert_equal(&self, case: &str) {
        until_followed(&self.daemon).await;
        self.assert_rows(case).await;
        let log = self.daemon.log();
        assert_eq!(definitions(&self.replica), definitions(&self.sources[0]), "{case}\n{log}");
        assert!(!log.contains("the stream stopped"), "{case}\n{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_gets_its_columns_in_the_order_of_the_source() {
    let tables = format!("{MARKS}; CREATE TABLE parent (a int, b int) PARTITION BY LIST (b)");
    let site = Site::start(1, &tables).await;
    let before = site.copies();
    site.migrate_while_behind(&[
        "CREATE TABLE t (id int PRIMARY KEY, gone int); INSERT INTO t VALUES (1, 1)",
        "ALTER TABLE t ADD plain int; ALTER TABLE t ALTER plain SET DEFAULT 9",
        "ALTER TABLE t ADD z int DEFAULT 1",
        "ALTER TABLE t ADD a text DEFAULT 'x'",
        "ALTER TABLE t DROP gone",
        "CREATE TABLE part (LIKE parent); INSERT INTO part VALUES (1, 2)",
        "ALTER TABLE part DROP a",
        "ALTER TABLE part ADD a int",
        "ALTER TABLE parent ATTACH PARTITION part FOR VALUES IN (2)",
    ])
    .await;
    site.assert_equal("new tables").await;
    site.assert_no_copy(before, "new tables");
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_new_table_may_violate_its_later_bounds_and_checks() {
    let site = Site::start(1, MARKS).await;
    // The changes of a row are merged unless a table is created between them.
    let cases = [
        [
            "CREATE TABLE t (n int) PARTITION BY LIST (n); CREATE TABLE t_rest PARTITION OF t DEFAULT;
             CREATE TABLE t_3 (LIKE t); INSERT INTO t VALUES (1), (2); INSERT INTO t_3 VALUES (3), (4)",
            "CREATE TABLE t_1 (LIKE t)",
            "DELETE FROM t WHERE n = 1; ALTER TABLE t ATTACH PARTITION t_1 FOR VALUES IN (1);
             DELETE FROM t_3 WHERE n = 4; ALTER TABLE t ATTACH PARTITION t_3 FOR VALUES IN (3)",
        ],
        [
            "CREATE TABLE u (n int, m int) PARTITION BY LIST (n);
             CREATE TABLE u_1 PARTITION OF u FOR VALUES IN (1); INSERT INTO u VALUES (1, -1), (1, NULL)",
            "CREATE TABLE u_2 PARTITION OF u FOR VALUES IN (2)",
            "UPDATE u SET m = 1; ALTER TABLE u ADD CHECK (m > 0), ALTER m SET NOT NULL",
        ],
    ];
    for statements in cases {
        site.migrate_while_behind(&statements).await;
        site.assert_equal(statements[0]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_is_detached_only_by_the_transaction_of_its_rows() {
    let tables = "CREATE TABLE t (n int) PARTITION BY RANGE (n); CREATE TABLE t_rest PARTITION OF t DEFAULT;
        CREATE TABLE t_low PARTITION OF t FOR VALUES FROM (0) TO (10); INSERT INTO t VALUES (1), (99)";
    let site = Site::start(1, tables).await;

    // A reader could miss a short state, so this records each transaction that moves a partition.
    let recorder = "CREATE SCHEMA untorn_notes_test; CREATE TABLE untorn_notes_test.altering (id xid8);
        CREATE FUNCTION untorn_notes_test.record() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
            AS 'BEGIN INSERT INTO untorn_notes_test.altering SELECT pg_current_xact_id()
                WHERE current_query() ~ ''TACH PARTITION''; END';
        CREATE EVENT TRIGGER untorn_notes_test ON ddl_command_end EXECUTE FUNCTION untorn_notes_test.record();
        ALTER EVENT TRIGGER untorn_notes_test ENABLE ALWAYS";
    site.replica.execute(recorder).await;

    let before = site.copies();
    for migration in [
        "ALTER TABLE t DETACH PARTITION t_low; INSERT INTO t_low VALUES (15);
         ALTER TABLE t ATTACH PARTITION t_low FOR VALUES FROM (0) TO (20)",
        "INSERT INTO t VALUES (25); CREATE TABLE t_next (LIKE t);
         WITH moved AS (DELETE FROM t WHERE n = 25 RETURNING n) INSERT INTO t_next TABLE moved;
         ALTER TABLE t ATTACH PARTITION t_next FOR VALUES FROM (20) TO (30)",
        "ALTER TABLE t DETACH PARTITION t_low; INSERT INTO t VALUES (2); ALTER TABLE t ADD m int DEFAULT 1",
    ] {
        site.sources[0].execute(migration).await;
        site.assert_equal(migration).await;
        let transactions = "WITH taken AS (DELETE FROM untorn_notes_test.altering RETURNING id)
            SELECT count(DISTINCT id) FROM taken";
        assert_eq!(
            site.replica.execute(transactions).await,
            ["1"],
            "{migration}\n{}",
            site.daemon.log()
        );
        site.assert_no_copy(before, migration);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_referenced_partition_gets_a_new_name_and_bounds_while_its_parent_is_read() {
    let tables = "CREATE TABLE t (n int PRIMARY KEY) PARTITION BY RANGE (n);
        CREATE TABLE t_10 PARTITION OF t FOR VALUES FROM (0) TO (10); INSERT INTO t VALUES (1);
        CREATE TABLE uses (n int REFERENCES t); INSERT INTO uses VALUES (1)";
    let site = Site::start(1, tables).await;
    let migration = "ALTER TABLE uses DROP CONSTRAINT uses_n_fkey; ALTER TABLE t DETACH PARTITION t_10;
        ALTER TABLE t_10 RENAME TO t_20; INSERT INTO t_20 VALUES (15);
        ALTER TABLE t ATTACH PARTITION t_20 FOR VALUES FROM (0) TO (20); ALTER TABLE uses ADD FOREIGN KEY (n) REFERENCES t";

    // The count must go straight from 1 to 2. It would be 0 if the reader saw the partition
    // detached.
    let reader = site.replica.connect().await;
    let read = async {
        loop {
            let count: i64 = reader.query_one("SELECT count(*) FROM t", &[]).await.unwrap().get(0);
            if count != 1 {
                return count;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    let (count, _) = tokio::join!(timeout(WAIT_TIMEOUT, read), site.sources[0].execute(migration));
    assert_eq!(count, Ok(2), "{}", site.daemon.log());
    site.assert_equal(migration).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_constant_default_does_not_overtake_a_column_that_needs_a_copy() {
    let tables =
        format!("{MARKS}; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)");
    let site = Site::start(1, &tables).await;
    let blocker = site.block_replica().await;
    let before = site.copies();
    site.migrate_each(&["ALTER TABLE t ADD r float8 DEFAULT random()"]).await;
    site.daemon.until("the copy", || (site.copies() > before).then_some(())).await;
    site.migrate_each(&["ALTER TABLE t ADD n int DEFAULT 1; UPDATE t SET n = 2 WHERE id = 2"])
        .await;
    drop(blocker);
    site.assert_equal("two new columns").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_written_and_then_displaced_within_one_hold() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (0);
        CREATE TABLE shadow (id int PRIMARY KEY); CREATE TABLE other (id int PRIMARY KEY)";
    let site = Site::start(1, tables).await;
    let source = &site.sources[0];
    let delay = source.delay_copies().await;
    site.migrate_each(&["ALTER TABLE other ADD r float DEFAULT random()"]).await;

    // The rows must be decided before untorn learns that their table is gone.
    let write = "INSERT INTO t VALUES (1); INSERT INTO shadow VALUES (2);
        SELECT pg_current_wal_insert_lsn()";
    let end = source.execute(write).await.concat();
    let is_read = format!("SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{end}'");
    source.until_rows(&is_read).await;
    site.migrate_each(&["DROP TABLE t; ALTER TABLE shadow RENAME TO t"]).await;
    drop(delay);
    site.assert_equal("a displaced table").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_the_replica_lacks_displaces_another() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (0)";
    let site = Site::start(1, &format!("{MARKS}; {tables}")).await;
    let delay = site.sources[0].delay_copies().await;
    site.migrate_each(&[
        "ALTER TABLE marks ADD r float DEFAULT random()",
        "CREATE TABLE shadow (id int PRIMARY KEY, n int); INSERT INTO shadow VALUES (1, 2)",
        "DROP TABLE t; ALTER TABLE shadow RENAME TO t",
    ])
    .await;
    drop(delay);
    site.assert_equal("a new table in place of another").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_is_copied_if_its_type_changes_after_its_rows() {
    tokio::join!(change_types_of_new_tables(&[]), change_types_of_new_tables(POLLING));
}

async fn change_types_of_new_tables(options: &[&str]) {
    let types = "CREATE TYPE pair AS (a int); CREATE TYPE mood AS ENUM ('sad')";
    let site = Site::start_with(1, &format!("{MARKS}; {types}"), options).await;
    // The first report of each table has the changed type already. After a savepoint, that change
    // has an earlier XID than the table.
    for migration in [
        "CREATE TABLE s (id int PRIMARY KEY, p pair); INSERT INTO s VALUES (1, ROW(2));
         ALTER TYPE pair ADD ATTRIBUTE b int",
        "BEGIN; SAVEPOINT s; CREATE TABLE t (id int PRIMARY KEY, p pair);
         INSERT INTO t VALUES (1, (2, 3)); RELEASE s; ALTER TYPE pair ADD ATTRIBUTE c int; COMMIT",
        "BEGIN; SAVEPOINT s; CREATE TABLE u (id int PRIMARY KEY, m mood);
         INSERT INTO u VALUES (1, 'sad'); RELEASE s;
         ALTER TYPE mood RENAME VALUE 'sad' TO 'glad'; COMMIT",
    ] {
        site.sources[0].execute(migration).await;
        site.assert_equal(migration).await;
    }
}
