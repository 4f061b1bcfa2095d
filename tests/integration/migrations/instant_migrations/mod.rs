//! A migration that changes only a source's catalog changes only the replica's.

mod digits;
mod from_notes;
mod integers;
mod keys;
mod labels;
mod merged;
mod moved_rows;
mod needs_copy;
mod own_changes;
mod random;
mod readings;
mod removed_rows;
mod reused_names;
mod rewrites;
mod rolled_swaps;
mod several_servers;
mod without_holds;

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use untorn_support::schema::definitions;

impl Site {
    /// Counts the copies that have read a table at a source.
    fn copies(&self) -> usize {
        self.daemon.log().matches("finished copying a table").count()
    }

    /// Asserts that no table has been copied since there were `before` copies.
    fn assert_no_copy(&self, before: usize, case: &str) {
        assert_eq!(self.copies(), before, "{case}\n{}", self.daemon.log());
    }

    /// Returns the files of the replica's tables and indexes. A rewrite replaces them.
    async fn files(&self) -> Vec<String> {
        let query = "SELECT relfilenode FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'i')
            AND relnamespace::regnamespace::text NOT IN ('untorn', 'pg_toast') ORDER BY 1";
        self.replica.execute(query).await
    }
}

const TABLES: &str = "
    CREATE SCHEMA shop; CREATE SCHEMA archive; CREATE DOMAIN amount AS int;
    CREATE TABLE shop.orders (id int PRIMARY KEY, note varchar(20), total amount CHECK (total > 0));
    CREATE INDEX by_note ON shop.orders (note) WHERE total IN (1, 2);
    CREATE VIEW shop.notes AS SELECT id, total FROM shop.orders;
    INSERT INTO shop.orders SELECT i, 'n' || i, i FROM generate_series(1, 50) i;
    CREATE TABLE lines (what text, n int); INSERT INTO lines VALUES ('a', 1), ('a', 1), ('b', 2), ('c', 3);
    CREATE TABLE events (id int PRIMARY KEY, kind text) PARTITION BY RANGE (id);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (10);
    CREATE TABLE events_2 PARTITION OF events FOR VALUES FROM (10) TO (99);
    INSERT INTO events VALUES (1, 'x'), (11, 'y');
    CREATE TABLE base (id int PRIMARY KEY, v int); CREATE TABLE child () INHERITS (base);
    INSERT INTO base VALUES (1, 1); INSERT INTO child VALUES (2, 2)";

/// Each is one transaction, with rows on both sides of its DDL.
const MIGRATIONS: [&str; 14] = [
    "INSERT INTO shop.orders VALUES (51, 'before', 1);
     ALTER TABLE shop.orders ADD remark text, ADD archived boolean NOT NULL DEFAULT false;
     ALTER TABLE shop.orders ALTER archived SET DEFAULT true;
     INSERT INTO shop.orders VALUES (52, 'after', 1); UPDATE shop.orders SET archived = true WHERE id = 1",
    "ALTER TABLE shop.orders ADD seen timestamptz DEFAULT now(), ADD tags text[] DEFAULT '{\"it''s\",\"a\\\\b\"}',
         ADD \"Empty \"\"one\"\"\" text DEFAULT '', ADD later int;
     ALTER TABLE shop.orders ALTER later SET DEFAULT 5",
    "CREATE TYPE mood AS ENUM ('calm', 'cross'); ALTER TABLE shop.orders ADD mood mood DEFAULT 'cross';
     INSERT INTO shop.orders (id, mood) VALUES (53, 'calm')",
    "UPDATE shop.orders SET note = 'old' WHERE id = 2; ALTER TABLE shop.orders RENAME note TO memo;
     UPDATE shop.orders SET memo = 'passing' WHERE id = 3; ALTER TABLE shop.orders RENAME memo TO label;
     UPDATE shop.orders SET label = 'new' WHERE id = 4",
    "DELETE FROM shop.orders WHERE id = 5; ALTER TABLE shop.orders RENAME id TO number;
     DELETE FROM shop.orders WHERE number = 6; UPDATE shop.orders SET number = 60 WHERE number = 7",
    "ALTER TABLE shop.orders ALTER label TYPE text; UPDATE shop.orders SET label = repeat('x', 99) WHERE number = 8",
    "INSERT INTO shop.orders VALUES (54); ALTER TABLE shop.orders RENAME TO purchases;
     UPDATE shop.purchases SET total = 9 WHERE number = 54",
    "ALTER SCHEMA shop RENAME TO store; DELETE FROM store.purchases WHERE number = 9",
    "ALTER TABLE store.purchases SET SCHEMA archive; INSERT INTO archive.purchases VALUES (55)",
    "INSERT INTO lines VALUES ('d', 4); DELETE FROM lines WHERE what = 'c'; ALTER TABLE lines RENAME what TO item;
     ALTER TABLE lines ADD unit text DEFAULT 'kg'; DELETE FROM lines WHERE item IN ('b', 'd');
     INSERT INTO lines VALUES ('e', 5, 'g')",
    "INSERT INTO events VALUES (2, 'z'); ALTER TABLE events RENAME kind TO sort;
     ALTER TABLE events ADD weight int DEFAULT 3; INSERT INTO events VALUES (12, 'w', 4)",
    "ALTER TABLE base ALTER v TYPE amount; UPDATE base SET v = v + 1; ALTER TABLE events RENAME TO happenings",
    "ALTER TABLE base RENAME v TO w; ALTER TABLE base ADD shared int DEFAULT 1; ALTER TABLE child ADD own int DEFAULT 2;
     UPDATE base SET w = w + 1",
    "ALTER TABLE archive.purchases RENAME TO orders; ALTER TABLE archive.orders DROP CONSTRAINT orders_total_check;
     INSERT INTO archive.orders VALUES (56, 'negative', -1)",
];

#[tokio::test(flavor = "multi_thread")]
async fn none_is_copied_with_event_triggers() {
    let site = none_is_copied(&[]).await;

    // These commands give the tables new files, but change no value.
    let before = site.copies();
    for statement in
        ["VACUUM FULL archive.orders", "CLUSTER base USING base_pkey", "VACUUM FULL happenings"]
    {
        site.sources[0].execute(statement).await;
        until_followed(&site.daemon).await;
        site.assert_no_copy(before, statement);
    }
    assert!(site.daemon.admin_command(&["verify"]).status.success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn none_is_copied_by_polling() {
    none_is_copied(POLLING).await;
}

async fn none_is_copied(options: &[&str]) -> Site {
    let site = Site::start_with(1, TABLES, options).await;
    let before = site.copies();
    let files = site.files().await;
    for migration in MIGRATIONS {
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        site.assert_no_copy(before, migration);
    }

    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
    // As at the source, a new type rebuilds the partial index.
    let now = site.files().await;
    let replaced = files.iter().filter(|file| !now.contains(file)).count();
    assert!(replaced <= 1, "{files:?} {now:?}\n{}", site.daemon.log());
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn none_is_copied_from_a_backlog() {
    let mut site = Site::start(1, TABLES).await;
    let before = site.copies();
    site.daemon.kill();
    for migration in MIGRATIONS {
        site.sources[0].execute(migration).await;
    }
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("the backlog").await;
    site.assert_no_copy(before, "the backlog");

    // The mappings outlive the process, and old rows need them.
    site.daemon.kill();
    site.sources[0]
        .execute("UPDATE archive.orders SET number = -number; DELETE FROM lines WHERE n = 1")
        .await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("after a restart").await;
    site.assert_no_copy(before, "after a restart");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_appears_with_its_transaction_and_in_older_snapshots() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2); CREATE TABLE log (LIKE t INCLUDING ALL)";
    for options in [&[], POLLING] {
        let site = Site::start_with(1, tables, options).await;

        // This snapshot predates the migration, and must see the default in both old rows.
        let report = site.replica.connect().await;
        report.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
        let migration = "SET LOCAL synchronous_commit = off; ALTER TABLE t ADD paid boolean NOT NULL DEFAULT false;
            UPDATE t SET paid = true WHERE id = 1; INSERT INTO log VALUES (1)";
        site.sources[0].execute(migration).await;
        site.replica.until_rows("TABLE log").await;

        // Equal commit times show that the column and the rows came in one transaction.
        let times = "SELECT count(DISTINCT pg_xact_commit_timestamp(xmin)) FROM (
            SELECT xmin FROM log UNION ALL SELECT xmin FROM t WHERE paid
            UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = 't'::regclass AND attname = 'paid') written";
        let unpaid = report.query_one("SELECT count(*) FROM t WHERE NOT paid", &[]).await.unwrap();
        assert_eq!(unpaid.get::<_, i64>(0), 2);
        assert_eq!(site.replica.execute("TABLE t ORDER BY id").await, ["1|t", "2|f"]);
        drop(report);
        // Without triggers, NOT NULL follows later and changes the column's catalog row again.
        if options.is_empty() {
            assert_eq!(site.replica.execute(times).await, ["1"]);
        }

        // A prepared migration arrives before the source's catalog shows its column.
        let before = site.copies();
        let source = &site.sources[0];
        source.execute("BEGIN; ALTER TABLE t ADD n int DEFAULT 4; INSERT INTO t VALUES (3); PREPARE TRANSACTION 'p'").await;
        source.execute("INSERT INTO log VALUES (2)").await;
        site.replica.until_rows("SELECT 1 FROM log WHERE id = 2").await;
        source.execute("COMMIT PREPARED 'p'").await;
        let sum = "SELECT sum((to_jsonb(t) ->> 'n')::int) FROM t HAVING count(*) = 3";
        assert_eq!(site.replica.until_rows(sum).await, ["12"]);
        site.assert_no_copy(before, "a prepared transaction");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_default_stays_out_of_the_first_rows_of_a_new_table() {
    let tables =
        "CREATE DOMAIN seven AS int DEFAULT 7; CREATE TABLE replaced (id int, c int DEFAULT 5)";
    let site = Site::start(1, tables).await;

    // In each case, row 1 predates the column and must keep its NULL.
    let default = "ADD c int, ALTER c SET DEFAULT 5";
    for (table, create, change) in [
        ("plain", "CREATE TABLE plain (id int PRIMARY KEY)", default),
        ("replaced", "DROP TABLE replaced; CREATE TABLE replaced (id int)", default),
        (
            "parted",
            "CREATE TABLE parted (id int) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parted DEFAULT",
            default,
        ),
        (
            "typed",
            "CREATE TABLE typed (id int)",
            "ADD c seven DEFAULT NULL; ALTER TABLE typed ALTER c DROP DEFAULT",
        ),
    ] {
        let migration = format!(
            "{create}; INSERT INTO {table} VALUES (1); ALTER TABLE {table} {change}; INSERT INTO {table} VALUES (2)"
        );
        site.sources[0].execute(&migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(&migration).await;
    }

    // Several new tables are created at once, and an old one is altered before its rows are
    // applied.
    let typed = |table| {
        format!(
            "INSERT INTO {table} VALUES (3); ALTER TABLE {table} ADD d int; ALTER TABLE {table} ALTER d TYPE seven;
             INSERT INTO {table} VALUES (4);"
        )
    };
    let migration = format!(
        "CREATE TABLE one (id int); CREATE TABLE other (id int PRIMARY KEY); {}",
        ["one", "other", "plain", "parted"].map(typed).concat()
    );
    site.sources[0].execute(&migration).await;
    until_followed(&site.daemon).await;
    site.assert_rows(&migration).await;
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
}

/// A reading of the publication can show a table before the stream has sent its rows. With notes,
/// it is held back.
#[tokio::test(flavor = "multi_thread")]
async fn a_later_default_stays_out_of_rows_that_the_stream_sends_late() {
    for options in [&[], POLLING] {
        let tables = "CREATE DOMAIN seven AS int DEFAULT 7; CREATE TABLE t (id int PRIMARY KEY)";
        let site = Site::start_with(1, tables, options).await;
        let source = &site.sources[0];
        let slot = source.slot().await;
        for (table, change) in [
            ("early", "ADD c int, ALTER c SET DEFAULT 5"),
            ("retyped", "ADD d int; ALTER TABLE retyped ALTER d TYPE seven"),
        ] {
            source.signal_walsender(&slot, "STOP").await;
            let migration = format!(
                "CREATE TABLE {table} (id int); INSERT INTO {table} VALUES (1); ALTER TABLE {table} {change}"
            );
            source.execute(&migration).await;
            let exists = format!("SELECT 1 FROM pg_class WHERE relname = '{table}'");
            if options == POLLING {
                site.replica.until_rows(&exists).await;
            } else {
                // A slow machine can only make this pass.
                tokio::time::sleep(std::time::Duration::from_secs(4)).await;
                assert!(site.replica.execute(&exists).await.is_empty());
            }
            source.signal_walsender(&slot, "CONT").await;
            until_followed(&site.daemon).await;
            site.assert_rows(&migration).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_type_or_key_is_rewritten_unless_the_source_has() {
    let tables = "CREATE EXTENSION citext; ALTER DATABASE postgres SET timezone = 'UTC';
        CREATE TABLE t (id int PRIMARY KEY, at timestamp, mail varchar(30), net cidr, page xml, bits bit(2));
        CREATE UNIQUE INDEX built ON t (id);
        INSERT INTO t VALUES (inet_server_port(), '2020-06-01 12:00', 'A@b', '10.0.0.1/32', '<?xml version=\"1.0\"?><p/>', '01')";
    for servers in [1, 2] {
        let mut site = Site::start(servers, tables).await;

        // Between `timestamp` and `timestamptz`, PostgreSQL avoids a rewrite only under UTC. The
        // time zone of untorn's role must not matter.
        site.daemon.kill();
        site.replica.execute("ALTER ROLE untorn_writer SET timezone = 'Asia/Tokyo'; ALTER ROLE postgres SET timezone = 'UTC'").await;
        site.daemon.start();

        let before = site.copies();
        let files = site.files().await;
        let write = "INSERT INTO t SELECT max(id) + 100000, '2021-06-01 12:00', 'C@d', '10.1.0.0/16' FROM t";
        for change in [
            "ALTER at TYPE timestamptz, ALTER mail TYPE citext, ALTER net TYPE inet, ALTER bits TYPE varbit",
            "ALTER at TYPE timestamp, ALTER mail TYPE text",
            "DROP CONSTRAINT t_pkey, ADD CONSTRAINT t_pkey PRIMARY KEY USING INDEX built",
        ] {
            for source in &site.sources {
                source.execute(&format!("{write}; ALTER TABLE t {change}; {write}")).await;
                site.daemon.until_green();
            }
            until_followed(&site.daemon).await;
            site.assert_rows(change).await;
            site.assert_no_copy(before, change);
        }
        let now = site.files().await;
        assert!(now.iter().all(|file| files.contains(file)), "{files:?} {now:?}");

        // This needs no rewrite either. But the text includes the XML declaration, which the
        // replica's value lacks.
        for source in &site.sources {
            source.execute("ALTER TABLE t ALTER page TYPE text").await;
        }
        until_followed(&site.daemon).await;
        site.assert_rows("xml as text").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_without_a_key_are_found_after_a_change_of_type_without_a_rewrite() {
    let tables = "ALTER DATABASE postgres SET timezone = 'UTC'; CREATE TABLE t (server int, at timestamp, net cidr);
        INSERT INTO t SELECT inet_server_port(), '2020-06-01'::date + i % 6, '10.0.0.1/32' FROM generate_series(0, 11) i";
    let mut site = Site::start(2, tables).await;
    site.daemon.kill();
    site.replica.execute("ALTER ROLE untorn_writer SET timezone = 'Asia/Tokyo'; ALTER ROLE postgres SET timezone = 'UTC'").await;
    site.daemon.start();

    let before = site.copies();
    let write = "UPDATE t SET at = at + '1 hour' WHERE at < '2020-06-04'; DELETE FROM t WHERE ctid = (SELECT min(ctid) FROM t)";
    for change in ["ALTER at TYPE timestamptz, ALTER net TYPE inet", "ALTER at TYPE timestamp"] {
        for (source, other) in site.sources.iter().zip(site.sources.iter().rev()) {
            source.execute(&format!("{write}; ALTER TABLE t {change}; {write}")).await;
            other.execute(write).await;
            site.daemon.until_green();
        }
        until_followed(&site.daemon).await;
        site.assert_rows(change).await;
        site.assert_no_copy(before, change);
        for source in &site.sources {
            source.execute("INSERT INTO t SELECT inet_server_port(), '2020-06-02', '10.0.0.2/32' FROM generate_series(1, 6)").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_takes_the_place_of_another() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'old');
        CREATE TABLE t_new (id bigint PRIMARY KEY, v text); INSERT INTO t_new VALUES (2, 'new');
        CREATE TABLE t_newer (id bigint PRIMARY KEY); INSERT INTO t_newer VALUES (3);
        CREATE SCHEMA app; CREATE TABLE app.a (id int PRIMARY KEY); CREATE TABLE app.b (id int PRIMARY KEY);
        INSERT INTO app.a VALUES (1); INSERT INTO app.b VALUES (2);
        CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p_1 PARTITION OF p DEFAULT;
        CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO p VALUES (1); INSERT INTO plain VALUES (2)";
    let site = Site::start(1, tables).await;
    let before = site.copies();
    for migration in [
        "UPDATE t SET v = 'last'; ALTER TABLE t RENAME TO t_old; ALTER TABLE t_new RENAME TO t; INSERT INTO t VALUES (4)",
        "DROP TABLE t; ALTER TABLE t_newer RENAME TO t; INSERT INTO t VALUES (5)",
        "ALTER SCHEMA app RENAME TO shop; ALTER TABLE shop.a RENAME TO a_old; ALTER TABLE shop.b RENAME TO a",
        "ALTER TABLE p RENAME TO p_old; ALTER TABLE plain RENAME TO p; INSERT INTO p_old VALUES (3)",
        "DROP TABLE t_old",
        "ALTER TABLE t RENAME TO t_old; INSERT INTO t_old VALUES (6)",
    ] {
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        site.assert_no_copy(before, migration);
    }

    // The replica has its own table of the new name. untorn must report that, and leave it alone.
    site.replica.execute("CREATE TABLE own AS SELECT 'kept' AS what").await;
    site.sources[0].execute("ALTER TABLE t_old RENAME TO own; INSERT INTO own VALUES (7)").await;
    let is_reported =
        |status: &serde_json::Value| status.to_string().contains("its own object of that name");
    site.daemon.until_status("the conflict", is_reported).await;
    assert_eq!(site.replica.execute("TABLE own").await, ["kept"]);
    site.replica.execute("ALTER TABLE own RENAME TO aside").await;
    site.daemon.admin_command(&["retry"]);
    until_followed(&site.daemon).await;
    site.assert_rows("after the conflict").await;
}
