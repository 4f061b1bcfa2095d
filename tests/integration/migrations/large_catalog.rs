//! The work for a schema change depends on what it changes, and not on the rest of the catalog.

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use crate::migrations::unreadable::error_of;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;
use untorn_support::schema::definitions;

const TABLES: u32 = 60;
const STATISTICS: &[&str] = &["shared_preload_libraries=pg_stat_statements"];

#[tokio::test(flavor = "multi_thread")]
async fn only_changed_objects_are_described() {
    changed_objects_are_described(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn polling_describes_only_changed_objects() {
    changed_objects_are_described(POLLING).await;
}

async fn changed_objects_are_described(options: &[&str]) {
    let sources = [Postgres::start_with(STATISTICS).await];
    let replica = Postgres::start_replica_with(STATISTICS).await;
    let servers = [&sources[0], &replica];
    let mut statistics = Vec::new();
    for server in servers {
        server.execute("CREATE DATABASE statistics").await;
        let session = server.connect_to("statistics").await;
        session.batch_execute("CREATE EXTENSION pg_stat_statements").await.unwrap();
        statistics.push(session);
    }
    let create = |n| format!("CREATE TABLE t{n} (id int PRIMARY KEY, n int);");
    sources[0].execute(&(0..TABLES).map(create).collect::<String>()).await;
    sources[0].execute("CREATE VIEW v AS SELECT n FROM t1").await;
    let mut daemon = Daemon::new("");
    let init = Init { options, ..init_of(&daemon, &sources, &replica) };
    assert_eq!(run_init(&daemon, init).errors, None);
    daemon.start();
    until_followed(&daemon).await;

    // A migration also describes the objects on which the last two polls of the replica disagree.
    // If one of them ran during the first copy, those are all tables. Only a poll finds a comment
    // that was changed at the replica, so its repair proves that there has been a later one.
    let has_comment = "SELECT 1 WHERE obj_description('t3'::regclass) = 'source'";
    sources[0].execute("COMMENT ON TABLE t3 IS 'source'").await;
    replica.until_rows(has_comment).await;
    replica.execute("COMMENT ON TABLE t3 IS 'replica'").await;
    replica.until_rows(has_comment).await;

    let ledger = "SELECT xmin FROM untorn.schema_ledger WHERE entries LIKE '%\"t2\\\\\"%'";
    let untouched = replica.execute(ledger).await;
    assert_eq!(untouched.len(), 1);
    for session in &statistics {
        session.batch_execute("SELECT pg_stat_statements_reset()").await.unwrap();
    }
    sources[0]
        .execute("ALTER TABLE t1 RENAME n TO m; CREATE INDEX by_m ON t1 (m); DROP TABLE t0")
        .await;
    replica
        .until_rows("SELECT 1 WHERE to_regclass('by_m') IS NOT NULL AND to_regclass('t0') IS NULL")
        .await;
    daemon.until_green();
    // Describing every table would return more rows than this, in any one of the statements.
    let most_rows =
        "SELECT rows / calls, query FROM pg_stat_statements
        WHERE userid <> 10 AND calls > 0 AND query !~ 'FROM untorn.writers' ORDER BY 1 DESC LIMIT 1";
    for session in &statistics {
        let most = session.query_one(most_rows, &[]).await.unwrap();
        let rows: i64 = most.get(0);
        let query: &str = most.get(1);
        assert!(rows < i64::from(TABLES / 2), "{rows} rows: {query}");
    }
    assert_eq!(replica.execute(ledger).await, untouched);
    assert_eq!(definitions(&replica), definitions(&sources[0]));

    // Version 0.2.0 stored the whole ledger in one row.
    assert!(daemon.terminate().success());
    let former = "CREATE TABLE untorn.former (one boolean PRIMARY KEY, entries text NOT NULL);
        INSERT INTO untorn.former SELECT true, json_agg(entry) FROM untorn.schema_ledger, json_array_elements(entries::json) entry;
        DROP TABLE untorn.schema_ledger; ALTER TABLE untorn.former RENAME TO schema_ledger;
        ALTER TABLE untorn.schema_ledger OWNER TO untorn_writer; DROP FUNCTION untorn.schema_version;
        CREATE VIEW own AS SELECT 1";
    replica.execute(former).await;
    sources[0].execute("DROP VIEW v").await;
    daemon.start();
    until_followed(&daemon).await;
    assert_eq!(
        replica.execute("SELECT to_regclass('v') IS NULL, to_regclass('own')").await,
        ["t|own"]
    );
    assert_eq!(replica.execute(ledger).await.len(), 1);
    assert_eq!(
        replica.execute("SELECT count(digest) >= 59 FROM untorn.schema_ledger").await,
        ["t"]
    );
}

/// All rows wait for a migration's transaction, so it must not take longer among more tables.
#[tokio::test(flavor = "multi_thread")]
async fn the_transaction_of_a_migration_does_not_scan_the_catalog() {
    let site =
        Site::start(1, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1)")
            .await;
    for setting in ["log_statement = 'all'", "log_line_prefix = '@%v '"] {
        site.replica.execute(&format!("ALTER SYSTEM SET {setting}")).await;
    }
    site.replica.execute("SELECT pg_reload_conf()").await;
    // The first one after a start compares all objects.
    site.sources[0].execute("COMMENT ON TABLE t IS 'first'").await;
    until_followed(&site.daemon).await;

    for (migration, at_replica) in [
        ("ALTER TABLE t ADD paid boolean DEFAULT false", r#"ADD "paid""#),
        ("ALTER TABLE t RENAME n TO m", r#"RENAME "n" TO "m""#),
        (
            "CREATE TABLE u (id serial PRIMARY KEY, t int REFERENCES t)",
            r#"CREATE TABLE "public"."u""#,
        ),
        ("CREATE INDEX by_t ON u (t)", r#"CREATE INDEX "by_t""#),
    ] {
        let before = site.replica.log().len();
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        let log = site.replica.log();
        let entries = || log[before..].split("\n@").filter_map(|entry| entry.split_once(' '));
        let (transaction, _) =
            entries().find(|(_, text)| text.contains(at_replica)).expect(at_replica);
        let scans: Vec<_> =
            entries().filter(|(_, text)| text.contains("hashtidextended")).collect();
        assert!(!scans.is_empty(), "the watcher's scans should be recognized");
        assert!(scans.iter().all(|(id, _)| *id != transaction), "{migration}");
    }
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));

    // The watcher has had no time to see this view.
    site.replica.execute("CREATE VIEW own AS SELECT paid FROM t").await;
    site.sources[0].execute("ALTER TABLE t DROP paid; INSERT INTO u DEFAULT VALUES").await;
    site.replica.until_rows("TABLE u").await;
    site.until_warning("is suspended").await;
    assert!(error_of(&site.replica, "TABLE own").await.contains("is suspended"));
}
