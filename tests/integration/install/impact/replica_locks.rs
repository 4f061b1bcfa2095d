//! The replica's readers neither queue behind untorn nor lose a deadlock to it.

use super::{Setup, Site, open_transaction, replicating, until_reported};
use crate::operations::green::until_true;
use untorn_support::postgres::execute;

const TABLES: &str =
    "CREATE TABLE customers (id int PRIMARY KEY); CREATE TABLE orders (id int PRIMARY KEY)";

/// Counts the lock requests that have timed out at the replica.
fn attempts(site: &Site) -> usize {
    site.replica().log().matches("due to lock timeout").count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_is_named_and_waited_for_without_a_request() {
    let site = replicating(Setup::default(), TABLES).await;
    let defaults = "SELECT count(*) FROM pg_attrdef WHERE pg_get_expr(adbin, adrelid) = '2'";
    for migration in [
        "ALTER TABLE customers ADD a int DEFAULT 1; ALTER TABLE orders ADD a int DEFAULT 1; INSERT INTO orders VALUES (1)",
        // No row needs this one.
        "ALTER TABLE customers ALTER a SET DEFAULT 2; ALTER TABLE orders ALTER a SET DEFAULT 2",
    ] {
        // The status must name the session that blocks the migration, and no other.
        let (bystander, other) = open_transaction(site.replica(), "TABLE pg_am").await;
        let (report, process) = open_transaction(site.replica(), "TABLE orders").await;
        site.at_source(migration).await;
        let status = until_reported(&site, &format!("held by process {process} ")).await;
        assert!(
            status.contains("its query began") && !status.contains(&format!("process {other} ")),
            "{status}"
        );

        // As it reports the wait, untorn makes one more attempt, which finds the locked objects
        // and migrates the others.
        if migration.contains("SET DEFAULT") {
            until_true(site.replica(), &format!("SELECT ({defaults}) = 1")).await;
        }

        // While the report runs, untorn must not request the lock again. NOWAIT would fail if
        // untorn held a lock or were queued for one.
        let before = attempts(&site);
        for _ in 0..30 {
            site.at_replica(
                "SELECT pg_sleep(0.1); LOCK customers, orders IN ACCESS SHARE MODE NOWAIT",
            )
            .await;
        }
        assert_eq!(attempts(&site), before, "{migration}");

        execute(&report, "TABLE customers; COMMIT").await;
        drop(bystander);
        site.green(migration).await;
    }
    until_true(site.replica(), &format!("SELECT ({defaults}) = 2")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_are_canceled_only_on_request_and_writers_never() {
    let site = replicating(
        Setup { replica_keys: "cancel_readers_after = '0s'", ..Setup::default() },
        TABLES,
    )
    .await;
    let (idle, _) = open_transaction(site.replica(), "TABLE orders").await;
    let (active, _) = open_transaction(site.replica(), "TABLE orders").await;
    let write = "SET session_replication_role = replica; DELETE FROM orders";
    let (writer, process) = open_transaction(site.replica(), write).await;
    let (bystander, _) = open_transaction(site.replica(), "TABLE customers").await;
    let active = tokio::spawn(async move { active.simple_query("SELECT pg_sleep(600)").await });

    // untorn waits for the writer, cancels both readers of `orders`, and leaves the bystander
    // alone.
    site.at_source("ALTER TABLE orders ADD a int; INSERT INTO orders VALUES (1, 1)").await;
    until_reported(&site, &format!("process {process} ")).await;
    execute(&writer, "COMMIT").await;
    site.green("the migration").await;
    assert!(active.await.unwrap().is_err() && idle.simple_query("COMMIT").await.is_err());
    execute(&bystander, "COMMIT").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn untorn_loses_a_deadlock_whoever_closes_it() {
    let site = replicating(Setup::default(), TABLES).await;

    // The user closes the cycle: it requests `customers` while untorn holds that table and waits
    // for `orders`.
    let (user, _) = open_transaction(site.replica(), "LOCK orders IN SHARE MODE").await;
    let lock_while_untorn_waits = "DO $$ BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND waitstart < clock_timestamp() - interval '0.2 s')
        LOOP PERFORM pg_sleep(0.01); END LOOP;
        LOCK customers IN SHARE MODE; END $$; COMMIT";
    tokio::join!(
        execute(&user, lock_while_untorn_waits),
        site.at_source("INSERT INTO customers VALUES (1); INSERT INTO orders VALUES (1)")
    );
    site.green("the first rows").await;

    // Now untorn's request closes the cycle, after the user has waited for most of
    // `deadlock_timeout`.
    site.at_replica(
        "CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            WHILE EXISTS (SELECT FROM pg_locks WHERE relation = 'orders'::regclass AND mode = 'ShareLock')
                AND NOT EXISTS (SELECT FROM pg_locks WHERE waitstart < clock_timestamp() - interval '2.3 s')
            LOOP PERFORM pg_sleep(0.01); END LOOP; RETURN NULL; END $$;
         CREATE TRIGGER linger AFTER UPDATE OF position ON untorn.progress EXECUTE FUNCTION linger();
         ALTER TABLE untorn.progress ENABLE ALWAYS TRIGGER linger",
    ).await;
    let (user, _) =
        open_transaction(site.replica(), "SET deadlock_timeout = '3s'; LOCK orders IN SHARE MODE")
            .await;
    site.at_source("INSERT INTO orders VALUES (2)").await;
    until_true(
        site.replica(),
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
    )
    .await;
    execute(&user, "SELECT FROM untorn.progress FOR UPDATE; COMMIT").await;
    site.green("the second row").await;
    assert!(site.replica().log().contains("deadlock detected"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_autovacuum_gives_way_even_without_the_privilege_for_deadlock_timeout() {
    let mut site = Site::uncached(Setup::default()).await;
    // These settings make the table's autovacuum so slow that it outlasts the test.
    site.at_source(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (fillfactor = 10, autovacuum_vacuum_cost_delay = 100,
             autovacuum_vacuum_cost_limit = 1);
         INSERT INTO t SELECT generate_series(1, 20000)",
    ).await;
    site.configure();
    for statement in [
        "REVOKE SET ON PARAMETER deadlock_timeout FROM untorn_writer",
        "ALTER SYSTEM SET autovacuum_naptime = 1",
        "SELECT pg_reload_conf()",
    ] {
        site.at_replica(statement).await;
    }
    site.start();
    site.green("the first copy").await;

    until_true(
        site.replica(),
        "SELECT count(*) > 0 FROM pg_stat_progress_vacuum WHERE relid = 't'::regclass",
    )
    .await;
    site.at_source("ALTER TABLE t ADD a int; INSERT INTO t VALUES (0, 0)").await;
    site.green("the migration").await;
    assert!(site.replica().log().contains("canceling autovacuum task"));
}

#[tokio::test(flavor = "multi_thread")]
async fn short_queries_that_always_overlap_do_not_stop_replication() {
    let site = replicating(Setup::default(), TABLES).await;
    let mut readers = tokio::task::JoinSet::<()>::new();
    for offset in [0.0, 0.1, 0.2, 0.3] {
        let session = site.replica().connect().await;
        readers.spawn(async move {
            // Each query lasts until its next tick, so that a wait for untorn does not align them.
            let query = format!("TABLE orders; SELECT pg_sleep(0.4 - (extract(epoch FROM clock_timestamp()) + {offset}) % 0.4)");
            loop { execute(&session, &query).await; }
        });
    }

    site.at_source("ALTER TABLE orders ADD a int; INSERT INTO orders VALUES (1, 1)").await;
    site.green("the migration").await;
    assert!(readers.try_join_next().is_none(), "a reader has failed");
}
