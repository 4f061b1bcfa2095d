//! A rewrite at one of several servers copies only that server's rows, if it has kept their keys.

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// The servers' keys interleave, and their other values are equal, so that a row with a shifted key
/// looks exactly like another server's. Server number `n` has the keys `n`, `n + 3`, and so on.
async fn start(count: usize, rows: usize, options: &[&str]) -> Site {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, n int, note text, code int UNIQUE);
        CREATE TABLE log (id int PRIMARY KEY)";
    let site = Site::start_with(count, tables, options).await;
    for (number, source) in site.sources.iter().enumerate() {
        let insert = format!(
            "INSERT INTO t SELECT 3 * i + {number}, 7, repeat('x', 600) FROM generate_series(0, {rows} - 1) i"
        );
        source.execute(&insert).await;
    }
    site.daemon.until_green();
    site
}

impl Site {
    /// Runs statements at one server, and returns how many parts of tables that has copied.
    async fn copies_for(&self, server: usize, statements: &str) -> usize {
        let before = self.copies();
        self.sources[server].execute(statements).await;
        self.until_equal(statements).await;
        self.copies() - before
    }

    async fn until_equal(&self, case: &str) {
        self.daemon.until_green();
        self.assert_rows(&format!("{case}\n{}", self.daemon.log())).await;
    }

    fn assert_logged(&self, phrase: &str) {
        let log = self.daemon.log();
        assert!(log.contains(phrase), "{phrase}\n{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_and_its_child_are_copied_once() {
    let tables = "CREATE TABLE parent (id int PRIMARY KEY, v text); CREATE TABLE child (w int) INHERITS (parent);
        INSERT INTO parent VALUES (1, 'x'); INSERT INTO child VALUES (2, 'yy', 1)";
    let site = Site::start(1, tables).await;
    let before = site.copies();
    site.copies_for(0, "ALTER TABLE parent ALTER v TYPE int USING length(v)").await;
    until_followed(&site.daemon).await;
    site.assert_no_copy(before + 2, "after one copy of each");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_rewrite_copies_each_row_once() {
    // The parts are large enough for direct copies.
    let site = start(3, 2000, &[]).await;
    for source in &site.sources {
        source
            .execute("ALTER TABLE t RENAME note TO remark; ALTER TABLE t ADD paid int DEFAULT 0")
            .await;
    }
    until_followed(&site.daemon).await;

    // Each migration comes with the number of times that the replica may rewrite its table.
    let file = "SELECT relfilenode FROM pg_class WHERE relname = 't'";
    for (migration, rewrites) in [
        ("ALTER TABLE t ADD token uuid DEFAULT gen_random_uuid()", 0),
        (
            "ALTER TABLE t ALTER id TYPE bigint, ADD r float8 DEFAULT random(); CREATE INDEX ON t USING btree (n)",
            1,
        ),
        ("ALTER TABLE t ALTER paid TYPE bigint USING paid + id", 1),
        ("ALTER TABLE t ADD seen timestamptz DEFAULT now()", 0),
        // The column is text while the servers differ.
        ("ALTER TABLE t ALTER n TYPE boolean USING id % 2 = 0", 2),
    ] {
        let before = site.daemon.copied_rows();
        let mut files = site.replica.execute(file).await;
        for server in 0..3 {
            site.copies_for(server, migration).await;
            files.extend(site.replica.execute(file).await);
        }
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        files.extend(site.replica.execute(file).await);
        files.dedup();
        // `now()` gives each server its own constant. All old rows get the first server's, so only
        // the other two servers are copied.
        let expected = if migration.contains("now()") { 4000 } else { 6000 };
        let found = (site.daemon.copied_rows() - before, files.len() - 1);
        assert_eq!(found, (expected, rewrites), "{migration}\n{}", site.daemon.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_during_the_copy_are_kept_and_survive_a_kill() {
    let mut site = start(2, 20, &[]).await;
    site.sources[0].execute("UPDATE t SET code = id").await;
    site.daemon.until_green();

    // Delay the rewrite's copy, and change rows on both servers meanwhile.
    let before = site.copies();
    let open = site.sources[0].delay_copies().await;
    let migration = r#"DELETE FROM t WHERE id = 0; UPDATE t SET id = 300 WHERE id = 3;
        ALTER TABLE "t" ALTER COLUMN "id" TYPE bigint USING "id"::bigint, ALTER n TYPE numeric;
        DELETE FROM t WHERE id = 6; INSERT INTO t VALUES (5000000000), (5000000003); INSERT INTO log VALUES (1)"#;
    site.sources[0].execute(migration).await;
    site.until_logged("a table needs a new copy").await;
    for (server, statements) in [
        (0, "DELETE FROM t WHERE id IN (9, 12, 5000000003); UPDATE t SET n = 8 WHERE id = 15"),
        // A key and a unique value move to the other server, and a key moves here.
        (1, "INSERT INTO t VALUES (9, 1, 'moved', 12); DELETE FROM t WHERE id = 1"),
        (0, "INSERT INTO t VALUES (1, 2, 'moved'); UPDATE t SET id = 303 WHERE id = 18"),
        (1, "UPDATE t SET n = 9 WHERE id = 4"),
    ] {
        site.sources[server].execute(statements).await;
    }

    // Readers still see the state from before the migration, also after a kill.
    site.daemon.kill();
    site.daemon.start();
    assert_eq!(site.replica.execute("SELECT count(*), (TABLE log) FROM t").await, ["40|NULL"]);

    drop(open);
    site.until_equal(migration).await;
    assert_eq!(site.copies() - before, 1, "{}", site.daemon.log());

    // The replica gets two copies of this part in one transaction.
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; LOCK t").await.unwrap();
    for (column, deleted) in [("a", 21), ("b", 24)] {
        let copies = site.copies();
        let statements = format!(
            "DELETE FROM t WHERE id = {deleted}; ALTER TABLE t ADD {column} float8 DEFAULT random()"
        );
        site.sources[0].execute(&statements).await;
        site.daemon.until("the copy", || (site.copies() > copies).then_some(())).await;
    }
    site.daemon.kill();
    drop(reader);
    site.daemon.start();
    site.until_equal("two rewrites").await;
    assert_eq!(site.copies_for(0, "DELETE FROM t; ALTER TABLE t ALTER n TYPE int").await, 1);
    assert!(!site.daemon.log().contains("from all servers"), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewrite_that_may_change_keys_reads_only_the_keys_of_other_servers() {
    let site = start(2, 5, &[]).await;
    let changes_keys = "because the statement may have changed the keys";
    let other_rows = "because rows may have been added or deleted unseen";
    let trigger = "ALTER EVENT TRIGGER untorn_notes_untorn_reader_rewrite";

    // Each case has the reason that untorn must log for not trusting the keys.
    for (statements, cause) in [
        ("ALTER TABLE t ALTER id TYPE int USING id + 300; UPDATE t SET n = 1", changes_keys),
        (
            "ALTER TABLE t ALTER id TYPE bigint -- wider;\n USING id + 300; DELETE FROM t WHERE id = 600",
            changes_keys,
        ),
        (
            "DO $$ BEGIN EXECUTE 'ALTER TABLE t ALTER id TYPE int US' || 'ING id + 300'; END $$",
            changes_keys,
        ),
        (
            "ALTER TABLE t SET UNLOGGED; DELETE FROM t WHERE id = 903; ALTER TABLE t SET LOGGED;
             ALTER TABLE t ADD r float8 DEFAULT random()",
            other_rows,
        ),
        (
            &format!(
                "{trigger} DISABLE; ALTER TABLE t ALTER id TYPE int USING id + 300; {trigger} ENABLE ALWAYS"
            ),
            "because only the event triggers can tell",
        ),
        (
            "ALTER TABLE t ALTER n SET NOT NULL; CLUSTER t USING t_pkey; ALTER TABLE t ALTER n DROP NOT NULL",
            "because no event trigger has reported",
        ),
        ("ALTER TABLE t ALTER id TYPE numeric USING id / 10.0", "because its key has another type"),
    ] {
        let logged = site.daemon.log().len();
        assert!(site.copies_for(0, statements).await >= 1, "{statements}");
        let log = site.daemon.log();
        assert!(log[logged..].contains("finished reading a table's keys"), "{statements}\n{log}");
        assert!(!log.contains("from all servers"), "{statements}\n{log}");
        assert!(log[logged..].contains(cause), "{statements}\n{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_become_those_of_another_server_are_reported() {
    let site = start(2, 5, &[]).await;
    let before = site.replica.execute("TABLE t ORDER BY id").await;
    site.sources[0]
        .execute("ALTER TABLE t ALTER id TYPE bigint USING id + 1, ALTER n TYPE int USING 8")
        .await;
    let is_reported = |status: &serde_json::Value| status.to_string().contains("key-overlap");
    site.daemon.until_status("the overlap", is_reported).await;
    assert_eq!(site.replica.execute("TABLE t ORDER BY id").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replica_asks_for_all_servers_if_it_lacks_a_key() {
    let site = start(2, 5, &[]).await;
    site.replica.tamper("DELETE FROM t WHERE id IN (3, 4)").await;
    let migration = "DO $$ BEGIN ALTER TABLE t ALTER id TYPE bigint, ALTER n TYPE numeric; END $$";
    // First the rewritten server is copied, and then both servers are.
    assert_eq!(site.copies_for(0, migration).await, 3);
    site.assert_logged("the server's copy has other keys than its old rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_key_or_triggers_the_other_servers_are_read_too() {
    let site = start(2, 5, POLLING).await;
    let migration = "ALTER TABLE t ALTER id TYPE int USING id + 300";
    site.sources[0].execute(migration).await;
    site.until_logged("because only the event triggers can tell").await;
    site.until_equal(migration).await;

    let site = Site::start(2, "CREATE TABLE t (n int); INSERT INTO t VALUES (1), (1)").await;
    assert_eq!(site.copies_for(0, "ALTER TABLE t ALTER n TYPE bigint USING n + 1").await, 2);
    site.assert_logged("because it has no key");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewrite_may_come_with_other_changes() {
    let site = start(2, 5, &[]).await;
    let prepare = "CREATE TYPE size AS ENUM ('s'); ALTER TABLE t ADD size size, ADD CHECK (n < 10)";
    for source in &site.sources {
        source.execute(prepare).await;
    }
    until_followed(&site.daemon).await;

    for (statements, copies) in [
        ("ALTER TABLE t DROP CONSTRAINT t_n_check, ALTER n TYPE int USING n * 10", 1),
        ("ALTER TYPE size ADD VALUE 'l'; COMMIT; ALTER TABLE t ALTER size TYPE size USING 'l'", 1),
        ("ALTER TABLE t DROP note, ALTER id TYPE bigint, ALTER code TYPE numeric", 1),
        ("ALTER TABLE t ADD remark text", 0),
    ] {
        assert_eq!(site.copies_for(0, statements).await, copies, "{}", site.daemon.log());
    }

    let prepared =
        "BEGIN; ALTER TABLE t ALTER id TYPE bigint USING id + 300; PREPARE TRANSACTION 'p'";
    site.sources[0].execute(prepared).await;
    site.copies_for(0, "COMMIT PREPARED 'p'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_and_referencing_tables_are_copied_once() {
    let tables = "CREATE TABLE p (id serial, day int, note text, PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
        CREATE TABLE low PARTITION OF p FOR VALUES FROM (0) TO (10); CREATE TABLE high PARTITION OF p DEFAULT;
        CREATE TABLE child (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, parent int, day int,
            FOREIGN KEY (parent, day) REFERENCES p);
        CREATE VIEW notes AS SELECT note FROM p;
        INSERT INTO p VALUES (inet_server_port(), 20, 'x');
        INSERT INTO child OVERRIDING SYSTEM VALUE SELECT id, id, day FROM p";
    let site = Site::start(2, tables).await;
    // The first server has no rows in this partition.
    site.copies_for(1, "INSERT INTO p VALUES (1, 1, 'y')").await;

    let before = site.daemon.copied_rows();
    let migration = "ALTER TABLE p ALTER id TYPE bigint, ADD r float8 DEFAULT random();
        ALTER TABLE child ALTER id TYPE bigint, ALTER parent TYPE bigint, ADD r float8 DEFAULT random()";
    for server in 0..2 {
        site.copies_for(server, migration).await;
    }
    until_followed(&site.daemon).await;
    assert_eq!(site.daemon.copied_rows() - before, 5, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn rewrites_under_load_keep_every_row() {
    let site = start(2, 2000, &[]).await;
    let is_done = AtomicBool::new(false);
    let write = async |server: usize| {
        let session = site.sources[server].connect().await;
        let mut round = 0;
        while !is_done.load(Relaxed) {
            let id = 3 * (round % 2000) + server;
            let statements = format!(
                "UPDATE t SET n = n + 1 WHERE id = {id} + 30; DELETE FROM t WHERE id = {id};
                 INSERT INTO t (id, n) VALUES ({id} + 6000 * (1 + {round} / 2000) * 2, 0);
                 UPDATE t SET id = id + 6000 WHERE id = {id} + 3 AND id % 5 = 0"
            );
            session.batch_execute(&statements).await.unwrap();
            round += 1;
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };

    let before = site.copies();
    let migrate = async {
        for change in
            ["ALTER id TYPE bigint, ALTER code TYPE numeric", "ALTER n TYPE numeric USING n * 2"]
        {
            for source in &site.sources {
                let copies = site.copies();
                source.execute(&format!("ALTER TABLE t {change}")).await;
                site.daemon.until("the copy", || (site.copies() > copies).then_some(())).await;
            }
        }
        is_done.store(true, Relaxed);
    };

    tokio::join!(write(0), write(1), migrate);
    site.until_equal("under load").await;
    assert_eq!(site.copies() - before, 4, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_altered_table_is_not_locked_while_another_ones_copy_is_written() {
    let site = start(1, 2000, &[]).await;
    let source = &site.sources[0];
    source.execute("CREATE VIEW joined AS SELECT id, note FROM log JOIN t USING (id)").await;
    until_followed(&site.daemon).await;

    // Delay the copy of `t`, so that it and the migration of `log` end the same hold.
    let before = site.copies();
    let open = source.delay_copies().await;
    source
        .execute("DELETE FROM t WHERE id = 0; ALTER TABLE t ALTER n TYPE bigint USING n + 1")
        .await;
    source.execute("INSERT INTO log VALUES (1); ALTER TABLE log ADD paid int DEFAULT 1; ALTER TABLE log RENAME id TO number").await;
    source.execute("UPDATE t SET n = 0 WHERE id = 3").await;
    drop(open);
    until_followed(&site.daemon).await;
    site.assert_rows("one hold").await;

    // Subtransactions get their XIDs in order, and a table's row in the catalog changes with a new
    // column.
    let is_copy_first =
        "SELECT age(t.xmin) > age(c.xmin) FROM t, pg_class c WHERE id = 6 AND relname = 'log'";
    assert_eq!(site.replica.execute(is_copy_first).await, ["t"], "{}", site.daemon.log());

    // A reader of `log` makes the replica's transaction fail after it has written the copy. The
    // retry must not read the source again.
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; TABLE log").await.unwrap();
    let pid: i32 = reader.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    source
        .execute(
            "ALTER TABLE t ALTER n TYPE int USING n + 1; ALTER TABLE log ADD sent int DEFAULT 2",
        )
        .await;
    site.daemon
        .until_status("the reader", |status| status.to_string().contains(&format!("process {pid}")))
        .await;
    drop(reader);
    until_followed(&site.daemon).await;
    site.assert_rows("after a reader").await;
    assert_eq!(site.copies() - before, 2, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_rewrite_of_keys_or_names_copies_each_row_once() {
    let site = start(3, 10, &[]).await;
    for source in &site.sources {
        source.execute("ALTER TABLE t ADD paid int DEFAULT 0, ADD state text DEFAULT 'open'").await;
    }
    until_followed(&site.daemon).await;

    let write =
        "UPDATE t SET code = id WHERE id % 2 = 0; DELETE FROM t WHERE id = (SELECT min(id) FROM t);
        INSERT INTO t (id) SELECT max(id) + 3 FROM t";
    for (migration, rows) in [
        ("ALTER TABLE t ALTER id TYPE bigint USING id + 300", 30),
        ("ALTER TABLE t RENAME note TO remark; ALTER TABLE t ADD r float8 DEFAULT random()", 30),
        ("ALTER TABLE t DROP n; ALTER TABLE t ADD n int; UPDATE t SET n = id WHERE id % 5 = 0", 30),
        ("ALTER TABLE t ALTER state DROP DEFAULT, ALTER state TYPE int USING length(state)", 30),
        // The column's first default would not fit its type now.
        ("ALTER TABLE t DROP state", 0),
        ("ALTER TABLE t ALTER id TYPE numeric", 30),
    ] {
        let before = site.daemon.copied_rows();
        for source in &site.sources {
            source.execute(migration).await;
            for writer in &site.sources {
                writer.execute(write).await;
            }
            site.daemon.until_green();
        }
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        assert_eq!(site.daemon.copied_rows() - before, rows, "{migration}\n{}", site.daemon.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_column_does_not_return_with_its_values_after_a_reading_of_keys() {
    let site = start(2, 5, &[]).await;
    for (server, statement) in
        [(1, "ALTER TABLE t DROP note"), (0, "TRUNCATE t"), (1, "ALTER TABLE t ADD note text")]
    {
        site.sources[server].execute(statement).await;
        site.daemon.until_green();
    }
    assert_eq!(site.replica.execute("SELECT count(*), count(note) FROM t").await, ["5|0"]);
}
