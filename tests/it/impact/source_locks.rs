//! Reads at a source give way. In each test the read cannot end by itself, so no time is asserted.

use super::{Setup, Site, replicating, until_reported};
use crate::green::until_true;
use std::time::Duration;
use untorn_pg_client::Target;
use untorn_pg_client::lock_guard::GuardedName;
use untorn_support::postgres::{Postgres, execute};

const IS_READ: &str = "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE relation = 't'::regclass AND granted AND usename = 'untorn_reader' AND query ~ '^COPY')";

/// Runs a statement that would wait for good unless untorn gave way.
async fn migrate(source: &Postgres, statement: &str) {
    let session = source.connect().await;
    execute(&session, "SET lock_timeout = '60s'").await;
    execute(&session, statement).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_yields_and_starts_again() {
    let mut site =
        Site::new(Setup { source_keys: "copy_rate = '128KiB'", ..Setup::default() }).await;
    site.at_source(
        "CREATE TABLE t (id int PRIMARY KEY, body text); CREATE TABLE other (n int);
         INSERT INTO t SELECT n, repeat('x', 100000) FROM generate_series(1, 300) n",
    )
    .await;
    site.start();
    let source = &site.sources[0];
    until_true(source, IS_READ).await;
    let builder = source.connect().await;
    let build =
        tokio::spawn(
            async move { execute(&builder, "CREATE INDEX CONCURRENTLY ON other (n)").await },
        );
    until_reported(&site, "delays the concurrent index build").await;

    site.daemon.signal("STOP");
    migrate(source, "VACUUM FULL t").await;
    site.daemon.signal("CONT");
    site.until_problem("read-yielded", Some("public.t")).await;
    build.await.unwrap();

    // Somebody takes the guard for a runaway query.
    until_true(source, IS_READ).await;
    source.execute("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query ~ '^DO'").await;
    migrate(source, "ALTER TABLE t ALTER body DROP DEFAULT").await;
    until_reported(&site, "2 times in a row").await;

    until_true(source, IS_READ).await;
    migrate(source, "ALTER TABLE t ALTER body TYPE text USING left(body, 3)").await;
    site.green("the last copy").await;
    until_true(source, "SELECT count(*) = 0 FROM pg_stat_activity WHERE query ~ '^DO'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_yields_and_starts_again() {
    let site = replicating(Setup::default(), "CREATE TABLE t (id int PRIMARY KEY)").await;
    // The verification has its lock at the source while it waits for the stream to catch up.
    site.sources[0].signal_walsender("untorn_shard_a", "STOP").await;
    site.at_source("INSERT INTO t VALUES (1)").await;
    let mut command = site.daemon.program();
    command.args(["verify", "--table", "public.t", "--config"]).arg(site.daemon.config());
    let verify = tokio::task::spawn_blocking(move || command.output().unwrap());
    let source = &site.sources[0];
    until_true(source, &IS_READ.replace("query ~ '^COPY'", "application_name ~ 'read'")).await;
    migrate(source, "BEGIN; LOCK t; COMMIT").await;
    source.signal_walsender("untorn_shard_a", "CONT").await;
    let output = verify.await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(source.log().contains("terminating connection"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_catalog_read_yields() {
    let source = Postgres::start().await;
    source.execute("CREATE TABLE t (n int); CREATE VIEW v AS TABLE t").await;
    let target = Target::parse("a", &source.url("postgres"), None).unwrap();
    let name = GuardedName::random();
    let mut sql = target.sql().await.unwrap();
    sql.text(&format!("BEGIN; {}; SELECT pg_get_viewdef('v')", name.set_sql())).await.unwrap();
    let read = tokio::time::timeout(
        Duration::from_secs(90),
        name.read_catalog(&target, sql.text("SELECT pg_sleep(600)")),
    );
    let (result, ()) = tokio::join!(read, migrate(&source, "ALTER TABLE t ADD m int"));
    assert!(result.unwrap().is_err());
}
