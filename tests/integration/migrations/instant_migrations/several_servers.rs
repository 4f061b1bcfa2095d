//! Migrations that are rolled over several servers while all of them are written to.

use crate::migrations::follow_schema::{Site, until_followed};
use crate::tablets::cdc_source::output_text;

impl Site {
    pub(super) async fn assert_verified(&self, case: &str) {
        let verified = self.daemon.admin_command(&["verify"]);
        assert!(verified.status.success(), "{case}: {}", output_text(&verified));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_is_a_rename_while_only_some_servers_have_made_it() {
    let tables = "CREATE SCHEMA app; CREATE TYPE app.size AS ENUM ('s', 'l');
        CREATE TABLE app.t (id int PRIMARY KEY, note text NOT NULL CHECK (note <> ''), size app.size);
        CREATE INDEX by_note ON app.t (note); CREATE TABLE app.u (id int PRIMARY KEY REFERENCES app.t)";
    let mut site = Site::start(3, tables).await;
    for (id, source) in (1..).zip(&site.sources) {
        source.execute(&format!("INSERT INTO app.t VALUES ({id}, 'first')")).await;
    }
    site.daemon.until_green();

    // A true rename keeps the replica's files, and the OIDs of its constraints.
    let before = site.copies();
    let files = site.files().await;
    let constraints = "SELECT oid FROM pg_constraint WHERE oid >= 16384 AND contype IN ('c', 'f', 'p') ORDER BY 1";
    let kept = site.replica.execute(constraints).await;

    // After each server's migration, every server writes under the names that it has then. All rows
    // must arrive under the new names.
    let migration = "ALTER TABLE app.t RENAME note TO remark; ALTER TABLE app.t RENAME id TO number;
        ALTER TABLE app.t ADD paid boolean NOT NULL DEFAULT false; ALTER TABLE app.t ALTER paid DROP DEFAULT;
        ALTER TABLE app.t RENAME TO orders; ALTER SCHEMA app RENAME TO shop";
    let mut expected = vec!["1|first|f".to_owned(), "2|first|f".to_owned(), "3|first|f".to_owned()];
    for migrated in 0..3 {
        site.sources[migrated].execute(migration).await;
        site.daemon.until_green();
        for (index, source) in site.sources.iter().enumerate() {
            let id = 10 * (migrated + 1) + index;
            let is_migrated = index <= migrated;
            let insert = match is_migrated {
                true => format!("INSERT INTO shop.orders VALUES ({id}, 'new', 's', true)"),
                false => format!("INSERT INTO app.t VALUES ({id}, 'old', 'l')"),
            };
            source.execute(&insert).await;
            expected.push(format!("{id}|{}", if is_migrated { "new|t" } else { "old|f" }));
        }

        site.daemon.until_green();
        let rows =
            site.replica.execute("SELECT number, remark, paid FROM shop.orders ORDER BY 1").await;
        assert_eq!(rows, expected, "{}", site.daemon.log());
        assert_eq!(site.replica.execute("SELECT to_regnamespace('app') IS NULL").await, ["t"]);
        site.assert_verified("during the roll").await;
        if migrated == 0 {
            site.until_gap("differs between shard-a and shard-b, shard-c").await;
            site.daemon.kill();
            site.daemon.start();
        }
    }

    until_followed(&site.daemon).await;
    site.assert_rows("all have migrated").await;
    site.assert_no_copy(before, "all have migrated");
    assert_eq!(site.files().await, files);
    assert_eq!(site.replica.execute(constraints).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_type_that_only_some_servers_have_renamed_rewrites_no_table() {
    let tables = "CREATE TYPE mood AS ENUM ('calm'); CREATE DOMAIN temper AS mood;
        CREATE TYPE pair AS (a int, m mood);
        CREATE TABLE t (id int, m mood DEFAULT 'calm', all_ mood[], t temper, p pair, PRIMARY KEY (id, m));
        CREATE INDEX ON t (id) WHERE m = 'calm'; CREATE VIEW calm AS SELECT id FROM t WHERE m = 'calm';
        INSERT INTO t VALUES (inet_server_port(), 'calm', '{calm}', 'calm', '(1,calm)')";
    let mut site = Site::start(2, tables).await;
    site.daemon.forbid_warnings();
    let before = site.copies();
    let files = site.files().await;

    // The first server gets ahead by two names, and the second then takes the same steps.
    let migrations = [
        "ALTER TYPE mood RENAME TO feeling; ALTER TYPE pair RENAME TO couple",
        "ALTER TYPE feeling ADD VALUE 'cross'; ALTER TABLE t ADD later feeling",
        "CREATE SCHEMA kinds; ALTER TYPE feeling SET SCHEMA kinds; ALTER DOMAIN temper RENAME TO nature",
    ];
    let mut id = 0;
    for (server, migrated) in site.sources.iter().enumerate() {
        for (step, migration) in migrations.iter().enumerate() {
            migrated.execute(migration).await;
            for source in &site.sources {
                id += 1;
                let write = format!(
                    "INSERT INTO t VALUES ({id}, 'calm', '{{calm}}', 'calm', '(2,calm)');
                     UPDATE t SET all_ = NULL WHERE id < {id}"
                );
                source.execute(&write).await;
            }
            site.daemon.until_green();
            let case = format!("server {server}: {migration}");
            site.assert_verified(&case).await;
            assert_eq!(site.files().await, files, "{case}\n{}", site.daemon.log());
            let name = site.replica.execute("SELECT DISTINCT pg_typeof(m) FROM t").await;
            assert_eq!(name, [if server == 0 && step < 2 { "feeling" } else { "kinds.feeling" }]);
        }
        site.daemon.kill();
        site.daemon.start();
    }

    until_followed(&site.daemon).await;
    site.assert_no_copy(before, "both have migrated");
    assert_eq!(site.files().await, files);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_lags_may_use_the_former_name_of_a_type() {
    let tables = "CREATE TYPE mood AS ENUM ('calm');
        CREATE TABLE t (id int PRIMARY KEY, m mood) PARTITION BY RANGE (id);
        CREATE TABLE old PARTITION OF t FOR VALUES FROM (9) TO (MAXVALUE);
        INSERT INTO t VALUES (inet_server_port(), 'calm')";
    let mut site = Site::start(2, tables).await;
    site.daemon.forbid_warnings();
    let before = site.copies();
    let files = site.files().await;
    site.sources[0].execute("ALTER TYPE mood RENAME TO feeling").await;
    site.daemon.until_green();

    // After this restart, no source has the replica's name for the type.
    site.daemon.kill();
    site.sources[0].execute("ALTER TYPE feeling RENAME TO emotion").await;
    site.daemon.start();
    site.daemon.until_green();
    for migration in [
        "ALTER TABLE t ADD more mood[] DEFAULT '{calm}'",
        "CREATE TABLE new PARTITION OF t FOR VALUES FROM (0) TO (9); INSERT INTO t VALUES (1, 'calm')",
    ] {
        site.sources[1].execute(migration).await;
        site.daemon.until_green();
        site.assert_no_copy(before, migration);
        let now = site.files().await;
        assert!(files.iter().all(|file| now.contains(file)), "{migration}\n{}", site.daemon.log());
    }
    let rows = site.replica.execute("SELECT pg_typeof(more), count(more) FROM t GROUP BY 1").await;
    assert_eq!(rows, ["emotion[]|3"]);

    let compared = output_text(&site.daemon.config_command(&["verify", "--schema"]));
    assert!(compared.contains(r#"is called "public"."mood" at shard-b"#), "{compared}");
    assert!(!compared.contains("CREATE TYPE"), "{compared}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_lags_is_copied_under_the_new_names() {
    // The table is large enough for a direct copy.
    let tables = "CREATE TABLE t (id int PRIMARY KEY, note text); CREATE TABLE small (LIKE t INCLUDING ALL);
        INSERT INTO t SELECT inet_server_port() * 10000 + i, repeat('x', 1000) FROM generate_series(1, 2000) i;
        INSERT INTO small VALUES (inet_server_port(), 'y')";
    let site = Site::start(2, tables).await;
    for table in ["t", "small"] {
        let migration = format!(
            "ALTER TABLE {table} RENAME note TO remark; ALTER TABLE {table} ADD n int DEFAULT 7;
             ALTER TABLE {table} RENAME TO {table}_renamed"
        );
        site.sources[0].execute(&migration).await;
    }
    site.daemon.until_green();

    for table in ["public.t_renamed", "public.small_renamed"] {
        assert!(site.daemon.admin_command(&["recopy", "--table", table]).status.success());
    }
    site.daemon.until_green();
    let counts = "SELECT count(*), count(remark), sum(n) FROM (TABLE t_renamed UNION ALL TABLE small_renamed) t";
    assert_eq!(site.replica.execute(counts).await, ["4002|4002|28014"]);
    site.assert_verified("after the copy").await;

    // The other server's rows belong in a new table with the name that it still uses.
    site.sources[0]
        .execute("CREATE TABLE small (id int PRIMARY KEY, note text); INSERT INTO small VALUES (1)")
        .await;
    site.replica.until_rows("SELECT 1 FROM pg_class WHERE relname = 'small'").await;
    site.replica.until_rows("SELECT 1 FROM small WHERE note = 'y'").await;
    site.sources[1].execute("INSERT INTO small VALUES (2)").await;
    site.daemon.until_green();
    let counts = "SELECT (SELECT count(*) FROM small), (SELECT count(*) FROM small_renamed)";
    assert_eq!(site.replica.execute(counts).await, ["3|1"], "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_with_different_defaults_or_partitions_get_the_right_values() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (inet_server_port());
        CREATE TABLE p (id int PRIMARY KEY, a int) PARTITION BY LIST (id)";
    let site = Site::start(2, tables).await;
    for (id, source) in (1..).zip(&site.sources) {
        let partition = format!(
            "CREATE TABLE p{id} PARTITION OF p FOR VALUES IN ({id}, {id}0); INSERT INTO p VALUES ({id}, 5)"
        );
        source.execute(&partition).await;
    }
    site.daemon.until_green();

    for (id, source) in (1..).zip(&site.sources) {
        source.execute(&format!("INSERT INTO p VALUES ({id}0, 6)")).await;
        site.daemon.until_green();
        // The servers give their old rows different values in `own` and `first`.
        let default = if id == 1 { "DEFAULT 1" } else { "" };
        let migration = format!(
            "ALTER TABLE t ADD own int DEFAULT {id}, ADD first int {default}; ALTER TABLE t ALTER own DROP DEFAULT;
             ALTER TABLE t ALTER first DROP DEFAULT; ALTER TABLE p RENAME a TO b; ALTER TABLE p ADD c int DEFAULT 3"
        );
        source.execute(&migration).await;
        site.daemon.until_green();
        site.assert_rows(&migration).await;
    }
    until_followed(&site.daemon).await;
    site.assert_rows("both have migrated").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_one_server_drops_loses_its_rows_with_that_transaction() {
    let tables =
        "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE old (LIKE orders INCLUDING ALL);
        INSERT INTO old VALUES (inet_server_port())";
    let site = Site::start(2, tables).await;
    site.sources[0].execute("INSERT INTO orders TABLE old; DROP TABLE old").await;
    let moved =
        "SELECT count(*) FROM (TABLE orders UNION ALL TABLE old) t HAVING EXISTS (TABLE orders)";
    assert_eq!(site.replica.until_rows(moved).await, ["2"]);
    site.daemon.until_green();
    site.assert_rows("dropped at one server").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_keeps_its_tables_while_another_swaps_them() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE t_new (LIKE t INCLUDING ALL);
        INSERT INTO t VALUES (inet_server_port()); INSERT INTO t_new VALUES (-inet_server_port())";
    let site = Site::start(2, tables).await;
    site.sources[0].execute("ALTER TABLE t RENAME TO t_old").await;
    site.daemon.until_green();

    // Each of the four rows must be in exactly one of the tables at all times.
    let reader = site.replica.connect().await;
    let read = async {
        let count =
            "SELECT count(*) FROM (TABLE t_old UNION ALL TABLE t_new UNION ALL TABLE t) rows";
        loop {
            // The query fails while one of the names does not exist.
            if let Ok(row) = reader.query_one(count, &[]).await {
                assert_eq!(row.get::<_, i64>(0), 4, "{}", site.daemon.log());
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };

    let migrate = async {
        site.sources[0].execute("ALTER TABLE t_new RENAME TO t").await;
        site.replica.until_rows("SELECT 1 FROM pg_class WHERE relname = 't'").await;
        site.replica.until_rows("SELECT 1 FROM t WHERE id > 0").await;
        site.replica.until_rows("SELECT 1 FROM t_old HAVING count(*) = 1").await;
    };
    tokio::select! {
        () = read => {}
        () = migrate => {}
    }

    site.daemon.until_green();
    site.assert_rows("swapped at one server").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_twin_is_readable_while_only_one_server_has_swapped_it_in() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (inet_server_port());
        CREATE TABLE twin (LIKE t INCLUDING ALL) PARTITION BY RANGE (id);
        CREATE TABLE rest PARTITION OF twin DEFAULT; INSERT INTO twin TABLE t";
    let site = Site::start(2, tables).await;
    for source in &site.sources {
        source.execute("ALTER TABLE t RENAME TO retired; ALTER TABLE twin RENAME TO t").await;
        site.replica
            .until_rows("SELECT 1 FROM pg_class WHERE relname = 't' AND relkind = 'p'")
            .await;
        site.daemon.until_green();
        assert_eq!(site.replica.execute("SELECT count(*) FROM t").await, ["2"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_without_a_key_are_found_while_only_some_servers_have_dropped_a_column() {
    let site = Site::start(2, "CREATE TABLE t (id int, n int, plain int)").await;
    let before = site.copies();

    // The rows with ID 0 differ only in the columns that will be dropped. The second server's comes
    // first, so the first server's update would remove it in place of its own.
    for (number, source) in [(2, &site.sources[1]), (1, &site.sources[0])] {
        source.execute("ALTER TABLE t ADD filled int DEFAULT 5").await;
        let rows = format!("({number}, 0, {number}, {number}), (0, 0, {number}, {number})");
        source.execute(&format!("INSERT INTO t VALUES {rows}")).await;
        site.daemon.until_green();
    }

    site.sources[0].execute("ALTER TABLE t DROP plain, DROP filled").await;
    site.sources[0].execute("UPDATE t SET n = 9 WHERE id = 1").await;
    site.daemon.until_green();
    site.assert_no_copy(before, "only one row matches");
    for (n, source) in (1..).zip(&site.sources) {
        source.execute(&format!("UPDATE t SET n = {n}")).await;
        site.daemon.until_green();
        let kept = "SELECT count(*) FROM t WHERE plain = 2 AND filled = 2";
        assert_eq!(site.replica.execute(kept).await, ["2"], "{}", site.daemon.log());
    }
    let rows = site.replica.execute("SELECT id, n FROM t ORDER BY 1, 2").await;
    assert_eq!(rows, ["0|1", "0|2", "1|1", "2|2"], "{}", site.daemon.log());
    let before = site.copies();

    // Both servers get a row whose only difference is a column that the second one has yet to add.
    // The second server's is the longer one, because of the dropped column.
    let added = "ALTER TABLE t ADD later int; INSERT INTO t VALUES (7, 7, 7)";
    site.sources[1].execute("INSERT INTO t VALUES (7, 7, 1000000, 5)").await;
    site.sources[0].execute(added).await;
    site.daemon.until_green();
    site.sources[1].execute("ALTER TABLE t DROP plain; DELETE FROM t WHERE id = 7").await;
    site.daemon.until_green();
    assert_eq!(site.replica.execute("SELECT later FROM t WHERE id = 7").await, ["7"]);

    site.sources[1].execute("ALTER TABLE t DROP filled, ADD later int; UPDATE t SET n = 3").await;
    until_followed(&site.daemon).await;
    site.assert_rows("both have dropped them").await;
    site.assert_no_copy(before, "both have dropped them");
}
