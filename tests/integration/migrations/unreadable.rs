//! A table whose rows the replica lacks raises an error, and a promotion makes it usable.

use super::follow_schema::{Site, until_followed};
use crate::operations::green::{self, setup::Setup};
use crate::tablets::cdc_source::output_text;
use serde_json::Value;
use std::time::Instant;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{Variant, init};
use untorn_support::postgres::Postgres;

/// Lets the rest of a session read the rows that an unreadable table has.
pub const AS_UNTORN: &str = "SET ROLE untorn_writer;";

/// Returns the server's message about a query that must fail.
pub async fn error_of(server: &Postgres, query: &str) -> String {
    let result = server.connect().await.batch_execute(query).await;
    result.expect_err(query).as_db_error().unwrap().message().to_owned()
}

/// Waits as `status --wait` does, but with the problem of a view that waits for the other sources.
pub async fn until_only_a_view_waits(daemon: &Daemon) {
    let started_at = Instant::now();
    let has_caught_up = || {
        let waited = started_at.elapsed().as_secs_f64();
        // The command makes the daemon check the tables at once.
        daemon.admin_command(&["status", "--wait", "--timeout=1s"]);
        let status = daemon.status()?;
        let is_recent = |age: &Value| age.as_f64().is_some_and(|age| age <= waited);
        let is_running = |it: &Value| it["state"] == "running";
        let is_current = |stream: &Value| {
            is_running(stream)
                && stream["tables"].as_array().into_iter().flatten().all(is_running)
                && is_recent(&stream["tables_checked_seconds"])
                && is_recent(&stream["visible_as_of_seconds"])
        };
        let [problem] = &status["replication"]["troubles"].as_array()?[..] else { return None };
        (problem["kind"] == "migration-waits"
            && problem.to_string().contains("because the sources read different columns")
            && status["hold"].is_null()
            && status["streams"].as_array()?.iter().all(is_current))
        .then_some(())
    };
    daemon.until("only a view waits", has_caught_up).await;
}

pub async fn assert_unreadable(server: &Postgres, query: &str) {
    let error = error_of(server, query).await;
    assert!(error.ends_with("is not replicated"), "{query}: {error}");
}

pub async fn assert_suspended(server: &Postgres, query: &str) {
    let error = error_of(server, query).await;
    assert!(error.contains("untorn has suspended this view"), "{query}: {error}");
}

fn promote(site: &Site, options: &[&str], is_success: bool) -> String {
    let output = site.daemon.admin_command(&[&["promote", "--yes"], options].concat());
    let text = output_text(&output);
    assert_eq!(output.status.success(), is_success, "{text}\n{}", site.daemon.log());
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn unlogged_and_excluded_tables_fail_until_they_are_copied() {
    let tables = "CREATE ROLE ann; CREATE TABLE accounts AS SELECT generate_series(1, 2) AS id;
        CREATE UNLOGGED TABLE blocked AS SELECT 2 AS id;
        CREATE VIEW payable AS TABLE accounts EXCEPT TABLE blocked;
        CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM blocked;
        ALTER TABLE accounts ENABLE ROW LEVEL SECURITY; GRANT SELECT ON accounts, blocked TO ann;
        CREATE POLICY unblocked ON accounts USING (id NOT IN (TABLE blocked));
        CREATE TABLE parted (id int) PARTITION BY LIST (id);
        CREATE TABLE kept PARTITION OF parted FOR VALUES IN (1);
        CREATE UNLOGGED TABLE lost PARTITION OF parted DEFAULT; INSERT INTO parted VALUES (1), (2);
        CREATE TABLE pending AS SELECT 100 AS amount; CREATE TABLE paid (LIKE pending)";
    let mut site = Site::start(1, tables).await;
    for query in ["TABLE blocked", "TABLE payable", "SET ROLE ann; TABLE accounts", "TABLE parted"]
    {
        assert_unreadable(&site.replica, query).await;
    }
    site.until_logged("could not refresh a materialized view").await;
    assert!(error_of(&site.replica, "TABLE counted").await.contains("not been populated"));
    let like_citus = "SELECT worker_split_copy FROM blocked AS worker_split_copy";
    assert_unreadable(&site.replica, like_citus).await;
    assert_eq!(site.replica.execute("SELECT id FROM parted WHERE id = 1").await, ["1"]);
    for maintenance in ["ANALYZE", "VACUUM FULL blocked", "CREATE INDEX own ON blocked (id)"] {
        site.replica.execute(maintenance).await;
    }
    site.replica.tamper("DELETE FROM blocked; TRUNCATE blocked").await;

    // An unreadable table follows its migrations, and a copy makes it readable.
    site.sources[0]
        .execute("ALTER TABLE blocked RENAME TO barred; ALTER TABLE barred ADD n int")
        .await;
    until_followed(&site.daemon).await;
    assert_unreadable(&site.replica, "SELECT n FROM barred").await;
    site.sources[0].execute("ALTER TABLE barred SET LOGGED").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute("SET ROLE ann; TABLE accounts").await, ["1"]);

    // The row moves while the daemon is down, and so arrives before any migration.
    let sections = site.daemon.sections();
    let exclude = |site: &mut Site| {
        site.daemon.kill();
        site.daemon.add_keys("source", "exclude = ['public.pending']");
    };
    exclude(&mut site);
    site.sources[0].execute("INSERT INTO paid TABLE pending; UPDATE pending SET amount = 0").await;
    site.daemon.start();
    site.replica.until_rows("TABLE paid").await;
    assert_unreadable(&site.replica, "TABLE pending").await;
    let refusal = site.daemon.scan("public.pending", "safe", "csv").unwrap_err();
    assert!(refusal.contains("no longer replicated"), "{refusal}");
    // A dump reads the table in spite of that.
    site.replica
        .until_rows(&format!("{AS_UNTORN} SELECT 1 WHERE NOT EXISTS (TABLE pending)"))
        .await;

    site.daemon.kill();
    site.daemon.reconfigure(&sections);
    site.daemon.start();
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute("TABLE pending").await, ["0"]);

    exclude(&mut site);
    site.daemon.start();
    until_followed(&site.daemon).await;
    promote(&site, &[], true);
    let status = output_text(&site.daemon.admin_command(&["status"]));
    assert!(status.contains("replication ended"), "{status}");
    let rows = "INSERT INTO pending VALUES (7); SELECT sum(amount), (SELECT sum(id) FROM parted) FROM pending";
    assert_eq!(site.replica.execute(rows).await, ["7|3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_copies_unlogged_rows_and_large_objects_or_names_their_loss() {
    let tables = r#"CREATE ROLE "a%p"; CREATE ROLE clerk; CREATE TABLE t (id int PRIMARY KEY);
        ALTER TABLE t OWNER TO "a%p"; GRANT SELECT ON t TO clerk;
        CREATE UNLOGGED TABLE sessions (id int PRIMARY KEY, next int GENERATED ALWAYS AS (id + 1) STORED)"#;
    let site = Site::start(2, tables).await;
    site.sources[0]
        .execute(
            r#"INSERT INTO sessions VALUES (1); SELECT lo_from_bytea(1, 'superuser');
            SET ROLE clerk; SELECT lo_from_bytea(2, 'no owner of a table');
            SET ROLE "a%p"; SELECT lo_from_bytea(3, convert_to(repeat('contract', 600000), 'UTF8'));
            SELECT lo_create(4), lo_put(4, 10000, 'sparse'), lo_create(5);
            GRANT SELECT ON LARGE OBJECT 4 TO clerk"#,
        )
        .await;
    site.sources[1].execute("INSERT INTO sessions VALUES (1); SELECT lo_create(5)").await;
    let refusal = promote(&site, &[], false);
    for cause in ["unlogged table \"public\".\"sessions\" cannot be copied", "with the OID 5"] {
        assert!(refusal.contains(cause), "{refusal}");
    }
    assert_unreadable(&site.replica, "TABLE sessions").await;
    assert_eq!(site.replica.execute("SELECT count(*) FROM pg_largeobject_metadata").await, ["0"]);

    site.sources[1].execute("UPDATE sessions SET id = 2; SELECT lo_unlink(5), lo_create(6)").await;
    promote(&site, &[], true);
    assert_eq!(site.replica.execute("TABLE sessions ORDER BY id").await, ["1|2", "2|3"]);
    for query in [
        "SELECT oid, md5(lo_get(oid)) FROM pg_largeobject_metadata WHERE oid < 6 ORDER BY 1",
        "SELECT lomowner::regrole, lomacl FROM pg_largeobject_metadata WHERE oid IN (3, 4) ORDER BY oid",
        "SET ROLE clerk; SELECT lo_put(2, 0, 'a'), lo_get(2), length(lo_get(4))",
    ] {
        assert_eq!(site.replica.execute(query).await, site.sources[0].execute(query).await);
    }
    assert_eq!(site.replica.execute("SELECT length(lo_get(6))").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unplanned_promotion_loses_them_and_leaves_usable_tables() {
    let tables =
        "CREATE TABLE t (id int PRIMARY KEY); CREATE UNLOGGED TABLE cache AS SELECT 1 AS n";
    let mut site = Site::start(1, tables).await;
    site.sources[0].kill();
    assert!(promote(&site, &[], false).contains("large objects and unlogged rows of shard-a"));
    promote(&site, &["--accept-loss"], true);
    assert_eq!(site.replica.execute("INSERT INTO cache VALUES (2); TABLE cache").await, ["2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_fails_while_one_server_has_the_table_unlogged() {
    let site = Site::start(2, "CREATE TABLE kept (id int PRIMARY KEY)").await;
    site.sources[1].execute("CREATE UNLOGGED TABLE t AS SELECT 2 AS id").await;
    site.sources[0].execute("CREATE TABLE t AS SELECT 1 AS id").await;
    site.daemon.until_green();
    site.replica.until_rows(&format!("{AS_UNTORN} TABLE t")).await;
    let scan = || site.daemon.scan("public.t", "safe", "csv").err();
    site.daemon
        .until("the scan fails", || scan().filter(|it| it.contains("is not replicated")))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_one_server_excludes_later_loses_that_server_s_rows() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (inet_server_port())";
    let mut site = Site::start(2, tables).await;
    site.daemon.kill();
    let second = "name = \"shard-b\"\n";
    let sections = site.daemon.sections();
    site.daemon
        .reconfigure(&sections.replace(second, &format!("{second}exclude = ['public.t']\n")));
    site.daemon.start();
    site.replica.until_rows("SELECT 1 FROM t HAVING count(*) = 1").await;
    assert_eq!(site.replica.execute("TABLE t").await, [site.sources[0].port().to_string()]);
    site.daemon.until_green();
}

#[tokio::test(flavor = "multi_thread")]
async fn without_follow_schema_an_excluded_table_is_reported() {
    let mut site = green::site::Site::uncached(Setup::new(Variant::Manual)).await;
    site.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE kept (LIKE t INCLUDING ALL)",
    )
    .await;
    site.at_source("INSERT INTO t VALUES (1); CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("the first copy").await;
    site.setup.excluded = Some("public.t");
    site.restart();
    site.fix("table-dropped", "public.t").await;
    assert_eq!(site.replica().execute("SELECT to_regclass('t')").await, ["NULL"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_fail_until_the_first_copy() {
    let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    // These are more tables than the first cut itself makes readable.
    let tables = "CREATE ROLE ann; CREATE TABLE t AS SELECT 1 AS id; CREATE VIEW v AS TABLE t;
        GRANT SELECT ON v TO ann; CREATE TABLE parted (id int) PARTITION BY LIST (id);
        CREATE TABLE part PARTITION OF parted DEFAULT;
        DO $$ BEGIN FOR n IN 1..510 LOOP EXECUTE format('CREATE TABLE e%s (id int)', n); END LOOP; END $$";
    source.execute(tables).await;
    let mut daemon = init(std::slice::from_ref(&source), &replica);
    for query in ["TABLE t", "TABLE parted", "SET ROLE ann; TABLE v"] {
        let error = error_of(&replica, query).await;
        assert!(error.ends_with("awaits the first copy"), "{query}: {error}");
    }

    daemon.start();
    assert_eq!(replica.execute("SET ROLE ann; TABLE v").await, ["1"]);
    daemon.until_green();
    assert_eq!(replica.execute("SELECT count(*) FROM pg_statistic_ext").await, ["0"]);
}
