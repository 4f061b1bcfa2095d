//! untorn's reads at a source give way to the application's locks. In each test the read cannot end
//! by itself, so no time is asserted. The *guard* is a session at the source that runs a DO block,
//! and ends a read that blocks somebody.

use super::{Setup, Site, open_transaction, replicating, until_reported};
use crate::operations::green::until_true;
use std::time::Duration;
use untorn_pg_client::Target;
use untorn_pg_client::lock_guard::GuardedName;
use untorn_support::postgres::{Postgres, execute};

/// Whether untorn is copying the table `t`, and holds its lock.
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
        Site::uncached(Setup { source_keys: "copy_rate = '128KiB'", ..Setup::default() }).await;
    site.at_source(
        "CREATE TABLE t (id int PRIMARY KEY, body text); CREATE TABLE other (n int);
         INSERT INTO t SELECT n, repeat('x', 100000) FROM generate_series(1, 300) n",
    )
    .await;
    site.start();
    let source = &site.sources[0];
    until_true(source, IS_READ).await;

    // An index build on another table waits for the copy's snapshot. That is only reported.
    let builder = source.connect().await;
    let build =
        tokio::spawn(
            async move { execute(&builder, "CREATE INDEX CONCURRENTLY ON other (n)").await },
        );
    until_reported(&site, "delays the concurrent index build").await;

    // The guard works even while the daemon is frozen.
    site.daemon.signal("STOP");
    migrate(source, "VACUUM FULL t").await;
    site.daemon.signal("CONT");
    site.until_problem("read-yielded", Some("public.t")).await;
    build.await.unwrap();

    // An administrator mistakes the guard for a runaway query, and cancels it.
    until_true(source, IS_READ).await;
    source.execute("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query ~ '^DO'").await;
    migrate(source, "ALTER TABLE t ALTER body DROP DEFAULT").await;
    until_reported(&site, "2 times in a row").await;

    // This migration makes the table small enough for the throttled copy to finish.
    until_true(source, IS_READ).await;
    migrate(source, "ALTER TABLE t ALTER body TYPE text USING left(body, 3)").await;
    site.green("the last copy").await;
    until_true(source, "SELECT count(*) = 0 FROM pg_stat_activity WHERE query ~ '^DO'").await;
}

/// Migrates a table of 40 MB during its copy, each time after more of its rows have arrived.
async fn resumes(columns: &str, is_first: bool, migrations: &[&str]) {
    const ROWS: u64 = 40_000;
    const WRITTEN_ROWS: u64 = 5;
    let mut site =
        Site::uncached(Setup { source_keys: "copy_rate = '4MiB'", ..Setup::default() }).await;
    site.at_source(&format!(
        "CREATE TABLE t ({columns}, n int NOT NULL, body text);
         INSERT INTO t SELECT n, n, repeat('x', 999) || chr(9) FROM generate_series(1, {ROWS}) n"
    ))
    .await;
    site.start();

    let mut before = 0;
    if !is_first {
        site.green("the first copy").await;
        before = ROWS;
        site.at_source("ALTER TABLE t ALTER n TYPE bigint USING n + 1").await;
    }

    let source = &site.sources[0];
    for (index, migration) in migrations.iter().enumerate() {
        let copied = site.daemon.copied_rows();
        site.daemon.until("more rows", || (site.daemon.copied_rows() > copied).then_some(())).await;
        migrate(source, migration).await;
        let resumed = || site.daemon.log().matches("and has resumed").count();
        site.daemon.until(migration, || (resumed() > index).then_some(())).await;
    }

    // A copy that had started over would have read a page twice. Later steps see the migrations'
    // few rows in their new places.
    site.green("the resumed copy").await;
    let copied = site.daemon.copied_rows() - before;
    assert!(copied.abs_diff(ROWS) <= WRITTEN_ROWS, "{copied}: {}", site.daemon.log());
}

/// Each migration locks the table. The low IDs have been copied by then, and the high ones have
/// not.
const DURING_COPY: [&str; 3] = [
    "BEGIN; LOCK t; UPDATE t SET id = -id WHERE id IN (1, 39000); DELETE FROM t WHERE id IN (2, 39001); COMMIT",
    "ALTER TABLE t ADD paid boolean NOT NULL DEFAULT false; UPDATE t SET paid = true WHERE id IN (3, 39002)",
    "ALTER TABLE t DROP n; INSERT INTO t VALUES (0, 'new')",
];

#[tokio::test(flavor = "multi_thread")]
async fn a_first_copy_resumes() {
    resumes("id int PRIMARY KEY", true, &DURING_COPY).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_copy_resumes() {
    resumes("id int PRIMARY KEY", false, &DURING_COPY).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_of_a_table_without_a_key_resumes() {
    resumes("id int", true, &[DURING_COPY[0], "ALTER TABLE t ALTER n SET DEFAULT 1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_waits_only_for_the_writers_of_its_table() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE other (LIKE t INCLUDING ALL); INSERT INTO t VALUES (1)";
    let site = replicating(Setup::default(), tables).await;
    let source = &site.sources[0];

    // Two open transactions have written only `other`, so the copy of `t` goes ahead.
    let (writer, process) = open_transaction(source, "INSERT INTO other VALUES (1)").await;
    source.execute("BEGIN; INSERT INTO other VALUES (2); PREPARE TRANSACTION 'p'").await;
    source
        .execute("ALTER TABLE t ADD r float8 DEFAULT random(); INSERT INTO other VALUES (3)")
        .await;
    site.replica().until_rows("TABLE other").await;
    assert_eq!(site.replica().execute("TABLE t").await, source.execute("TABLE t").await);

    // A copy of `other` waits for both, and the status names them.
    site.run(&["recopy", "--table", "public.other"]);
    let status =
        until_reported(&site, &format!("waits for the transaction of process {process}")).await;
    until_reported(&site, "copy-blocked").await;
    assert!(status.contains("COMMIT PREPARED 'p'"), "{status}");
    execute(&writer, "COMMIT").await;
    source.execute("COMMIT PREPARED 'p'").await;
    site.green("the copy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_yields_and_starts_again() {
    let site = replicating(Setup::default(), "CREATE TABLE t (id int)").await;

    // A table without a key is read as a whole. So the verification has its lock at the source while
    // it waits for the stream to catch up.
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
    // `pg_get_viewdef` locks the view's table until the transaction ends.
    sql.text(&format!("BEGIN; {}; SELECT pg_get_viewdef('v')", name.set_sql())).await.unwrap();
    let read = tokio::time::timeout(
        Duration::from_secs(90),
        name.read_catalog(&target, sql.text("SELECT pg_sleep(600)")),
    );
    let (result, ()) = tokio::join!(read, migrate(&source, "ALTER TABLE t ADD m int"));
    assert!(result.unwrap().is_err());
}
