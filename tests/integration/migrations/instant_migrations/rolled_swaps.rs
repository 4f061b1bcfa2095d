//! A column's name passes to another column on one server after the other. Every row shows what its
//! own server has under that name, and what reads the column is right or raises an error.

use crate::migrations::follow_schema::{Site, until_followed};
use crate::migrations::unreadable::{assert_suspended, error_of, until_only_a_view_waits};
use std::collections::BTreeSet;

const TABLES: &str = "
    CREATE TABLE keyed (id int PRIMARY KEY, x int NOT NULL CHECK (x = 1), y bigint);
    CREATE INDEX by_x ON keyed (x);
    CREATE VIEW first AS SELECT x FROM keyed;
    CREATE TABLE keyless (id int, x int, y bigint);
    CREATE TABLE parted (id int PRIMARY KEY, x int, y bigint) PARTITION BY HASH (id);
    CREATE TABLE even PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE odd PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 1)";
const NAMES: [&str; 3] = ["keyed", "keyless", "parted"];
const WRITE: &str = "
    INSERT INTO @ SELECT coalesce((SELECT max(id) FROM @), inet_server_port() * 1000) + i, 1, 2 FROM generate_series(1, 3) i;
    DELETE FROM @ WHERE id = (SELECT min(id) FROM @);";
const SWAP: &str = "ALTER TABLE @ RENAME x TO spare; ALTER TABLE @ RENAME y TO x; ALTER TABLE @ RENAME spare TO y;";
const REPLACE: &str = "ALTER TABLE @ RENAME x TO x_old; ALTER TABLE @ ADD x numeric;";

/// Repeats statements for each table, with its name in place of `@`.
fn for_all_tables(statements: &str) -> String {
    NAMES.map(|name| statements.replace('@', name)).concat()
}

impl Site {
    async fn write_everywhere(&self) {
        for source in &self.sources {
            source.execute(&for_all_tables(WRITE)).await;
        }
    }

    /// Asserts that each server's rows have its values under its names, and that no row is missing.
    async fn assert_names(&self, case: &str) {
        // The view keeps reading the same column, whatever that is called.
        let mut definitions = BTreeSet::new();
        for source in &self.sources {
            definitions.insert(source.execute("SELECT pg_get_viewdef('first')").await);
        }
        if definitions.len() == 1 {
            self.daemon.until_green();
        } else {
            until_only_a_view_waits(&self.daemon).await;
        }
        self.assert_rows(case).await;
        self.assert_verified(case).await;

        let query = "SELECT DISTINCT * FROM first";
        if definitions.len() == 1 {
            self.replica.until_rows("SELECT 1 WHERE pg_get_viewdef('first') !~ 'suspended'").await;
            assert_eq!(self.replica.execute(query).await, ["1"], "{case}");
        } else {
            assert_suspended(&self.replica, query).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_swap_or_replacement_keeps_the_values_of_servers_that_lag() {
    let mut site = Site::start(3, TABLES).await;
    site.write_everywhere().await;
    site.daemon.until_green();

    // The second server always migrates while the daemon is down.
    let through_successor =
        "ALTER TABLE @ ADD wide numeric NOT NULL DEFAULT 0; UPDATE @ SET wide = id;
        ALTER TABLE @ DROP x; ALTER TABLE @ RENAME wide TO x;";
    for migration in [SWAP, REPLACE, through_successor] {
        for server in 0..3 {
            if server == 1 {
                site.daemon.kill();
            }
            site.sources[server]
                .execute(&for_all_tables(&format!("{WRITE} {migration} {WRITE}")))
                .await;
            site.write_everywhere().await;
            if server == 1 {
                site.daemon.start();
            }
            site.assert_names(migration).await;
        }
        until_followed(&site.daemon).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_lags_may_be_copied_or_migrate_in_another_way() {
    let site = Site::start(2, TABLES).await;
    site.write_everywhere().await;
    site.sources[0].execute(&for_all_tables(SWAP)).await;
    site.assert_names("one swap").await;

    assert!(site.daemon.admin_command(&["recopy", "--server", "shard-b"]).status.success());
    for _ in 0..10 {
        site.write_everywhere().await;
    }
    site.assert_names("a copy").await;

    // The stream sends these rows before any reading shows their names.
    let swap = for_all_tables(&format!("{WRITE} {SWAP} {WRITE}"));
    site.sources[1].execute(&format!("BEGIN; {swap} PREPARE TRANSACTION 'p'")).await;
    site.sources[1].execute("COMMIT PREPARED 'p'").await;
    site.write_everywhere().await;
    until_followed(&site.daemon).await;
    site.assert_names("both swaps").await;

    // The second server gets the same names by another migration.
    site.sources[0].execute(&for_all_tables(REPLACE)).await;
    site.assert_names("one replacement").await;
    site.sources[1]
        .execute(&for_all_tables("ALTER TABLE @ ADD x_old bigint; UPDATE @ SET x_old = 7;"))
        .await;
    site.write_everywhere().await;
    site.assert_names("another migration").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_else_that_reads_a_swapped_column_gives_a_wrong_result() {
    let tables = "CREATE ROLE ann;
        CREATE TABLE t (id int PRIMARY KEY, x int, y int, twice int GENERATED ALWAYS AS (2 * x) STORED);
        INSERT INTO t VALUES (inet_server_port(), 1, 2), (-inet_server_port(), 3, 1);
        CREATE INDEX ON t ((x + 1));
        CREATE FUNCTION total() RETURNS bigint BEGIN ATOMIC SELECT sum(x) FROM t; END;
        CREATE MATERIALIZED VIEW stored AS SELECT sum(x) FROM t;
        CREATE VIEW checked WITH (check_option = local) AS SELECT id, x FROM t WHERE x = 1;
        ALTER TABLE t ENABLE ROW LEVEL SECURITY; GRANT SELECT ON t TO ann;
        CREATE POLICY ones ON t USING (x = 1)";
    let site = Site::start(2, tables).await;
    let swap = format!(
        "{} INSERT INTO t VALUES (inet_server_port() + 100000, 2, 0)",
        SWAP.replace('@', "t")
    );
    let expected = [
        ("SELECT sum(twice) FROM t", "24"),
        ("SELECT total()", "12"),
        ("TABLE stored", "12"),
        ("SELECT count(*) FROM checked WHERE id > 0", "2"),
        ("SET ROLE ann; SELECT count(*) FROM t WHERE id > 0", "2"),
    ];

    site.sources[0].execute(&swap).await;
    site.replica.until_rows("SELECT 1 FROM t HAVING count(*) = 5").await;
    for (query, _) in expected {
        error_of(&site.replica, query).await;
    }
    assert_eq!(site.replica.execute("SELECT count(*) FROM t WHERE x + 1 = 3").await, ["1"]);

    // A migration that names only the view must leave it suspended.
    for source in &site.sources {
        source.execute("COMMENT ON VIEW checked IS 'noted'").await;
    }
    site.replica.until_rows("SELECT 1 WHERE obj_description('checked'::regclass) = 'noted'").await;
    assert_suspended(&site.replica, "TABLE checked").await;

    site.sources[1].execute(&swap).await;
    until_followed(&site.daemon).await;
    site.replica.until_rows("SELECT 1 FROM pg_matviews WHERE ispopulated").await;
    for (query, value) in expected {
        assert_eq!(site.replica.execute(query).await, [value], "{query}");
    }
}
