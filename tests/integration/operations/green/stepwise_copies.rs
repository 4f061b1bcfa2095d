//! The copy of a large table needs no long snapshot, and continues after an interruption.

use super::setup::Setup;
use super::site::{Site, until_true};
use untorn_support::postgres::execute;

const ROWS: u64 = 100_000;
const COPY_TABLES: &str = "FROM pg_tables WHERE schemaname = 'untorn' AND tablename LIKE 'copy%'";

/// Returns a site that has copied about half of a table of 24 MB. Each hundredth row has a large
/// value, and only the first blocks have free space, so an update moves its row there.
async fn half_copied_site(uses_copy_table: bool) -> Site {
    let mut site =
        Site::uncached(Setup { source_keys: "copy_rate = '4MiB'", ..Setup::default() }).await;
    site.at_source(&format!(
        "CREATE TABLE orders (id int PRIMARY KEY, total int, note text, body text)
             WITH (autovacuum_enabled = off);
         ALTER TABLE orders ALTER body SET STORAGE EXTERNAL;
         INSERT INTO orders SELECT n, 0, repeat('x', 150),
             CASE WHEN n % 100 = 0 THEN repeat(md5(n::text), 100) END
         FROM generate_series(-9999, {ROWS}) n;
         DELETE FROM orders WHERE id <= 0"
    ))
    .await;
    site.at_source("VACUUM orders").await;
    if uses_copy_table {
        // untorn uses no replacement if the replica seems to have a standby.
        site.at_replica("SELECT pg_create_physical_replication_slot('standby')").await;
    }
    site.start();
    until_copied(&site, ROWS / 2).await;
    site
}

async fn until_copied(site: &Site, rows: u64) {
    site.daemon.until("the daemon responds", || site.daemon.status()).await;
    site.daemon.until("the copy", || (site.daemon.copied_rows() >= rows).then_some(())).await;
}

fn start_at_full_speed(site: &mut Site) {
    site.setup.source_keys = "";
    site.start();
}

fn count_in_log(site: &Site, phrase: &str) -> usize {
    site.daemon.log().matches(phrase).count()
}

async fn a_killed_copy_continues(uses_copy_table: bool) {
    let mut site = half_copied_site(uses_copy_table).await;
    site.daemon.kill();

    // These rows leave the unread blocks, and the stream does not send their large values. The
    // prepared update leaves its row where it is.
    let moved = "WITH moved AS (UPDATE orders SET total = 1, note = repeat('y', 400)
        WHERE id > 90000 AND id % 100 = 0 RETURNING ctid)
        SELECT count(*) > 50 FROM moved WHERE ctid < '(1000,0)'";
    assert_eq!(site.sources[0].execute(moved).await, ["t"]);
    site.at_source(
        "DELETE FROM orders WHERE id % 1000 = 1; UPDATE orders SET id = -id WHERE id % 1000 = 2;
         ALTER TABLE orders ADD added int DEFAULT 7",
    )
    .await;
    site.at_source("BEGIN; UPDATE orders SET total = 2 WHERE id = 100; PREPARE TRANSACTION 'open'")
        .await;

    start_at_full_speed(&mut site);
    site.daemon.until_green();
    site.at_source("ROLLBACK PREPARED 'open'").await;
    site.green("the resumed copy").await;
    assert_eq!(count_in_log(&site, "continuing a copy"), 1, "{}", site.daemon.log());
    assert!(site.daemon.copied_rows() < ROWS * 6 / 10, "{}", site.daemon.log());
    until_true(site.replica(), &format!("SELECT count(*) = 0 {COPY_TABLES}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_copy_continues_in_its_replacement() {
    a_killed_copy_continues(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_copy_continues_in_its_copy_table() {
    a_killed_copy_continues(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_outlives_its_snapshots_and_its_connections() {
    let site = half_copied_site(false).await;
    let source = &site.sources[0];
    let oldest = "SELECT min(backend_xmin::text::int8) FROM pg_stat_activity WHERE query ~ '^COPY'";
    let exporters = "SELECT count(*) FROM pg_stat_activity WHERE query ~ 'pg_current_snapshot'
        AND state = 'idle in transaction' AND xact_start < now() - interval '2 s'";
    assert_eq!(source.execute(exporters).await, ["0"]);

    let now = source.execute("SELECT pg_current_xact_id()").await.remove(0);
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query ~ '^COPY'";
    source.execute(end).await;
    site.at_replica(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'untorn_writer'",
    )
    .await;
    until_true(source, &format!("SELECT coalesce(({oldest}) >= {now}, true)")).await;

    // A migration makes the step give way. During the interruption, it would restart the copy.
    let is_resumed = || (count_in_log(&site, "continuing a copy") > 0).then_some(());
    site.daemon.until("the copy continues", is_resumed).await;
    until_copied(&site, site.daemon.copied_rows() + 1).await;
    execute(&source.connect().await, "ALTER TABLE orders DROP note").await;
    site.green("the interrupted copy").await;
    assert!(site.daemon.copied_rows() <= ROWS, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_starts_again_if_its_rows_may_be_wrong() {
    let mut site = half_copied_site(true).await;
    site.daemon.kill();
    site.crash_replica().await;
    site.start();
    until_copied(&site, ROWS / 20).await;
    assert_eq!(count_in_log(&site, "continuing a copy"), 0);

    let obstacles = [
        ("VACUUM FULL orders", "the table was rewritten"),
        ("UPDATE orders SET id = -id WHERE id = 99000", "has changed the key of a row"),
    ];
    for (statement, cause) in obstacles {
        site.daemon.kill();
        site.at_source(statement).await;
        site.start();
        site.daemon.until(cause, || (count_in_log(&site, cause) > 0).then_some(())).await;
        until_copied(&site, ROWS / 20).await;
    }
    site.green("the last attempt").await;
    until_true(site.replica(), &format!("SELECT count(*) = 0 {COPY_TABLES}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn column_privileges_make_a_copy_use_one_snapshot() {
    let mut site = half_copied_site(false).await;
    site.daemon.kill();
    site.at_source(
        "REVOKE pg_read_all_data FROM untorn_reader; GRANT USAGE ON SCHEMA public TO untorn_reader;
         GRANT SELECT (id, total, note, body) ON orders TO untorn_reader",
    )
    .await;
    start_at_full_speed(&mut site);
    site.green("the narrowed privileges").await;
    assert_eq!(count_in_log(&site, "may read only some"), 1, "{}", site.daemon.log());

    site.restart();
    site.at_source("ALTER TABLE orders ALTER total TYPE int8 USING total + 1").await;
    site.green("a new copy").await;
    assert_eq!(count_in_log(&site, "a copy starts again"), 1, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_a_copy_can_be_repeated() {
    let mut site = half_copied_site(false).await;
    site.daemon.kill();
    site.at_source(
        "UPDATE orders SET total = 1, note = repeat('y', 400) WHERE id > 90000 AND id % 100 = 0",
    )
    .await;

    // A backup locks the progress table, but must not keep the copy from finishing.
    let progress =
        format!("SELECT 'untorn.' || tablename {COPY_TABLES} AND tablename ~ 'progress'");
    let progress = site.replica().execute(&progress).await.remove(0);
    let backup = site.replica().connect().await;
    execute(&backup, &format!("BEGIN; LOCK {progress} IN ACCESS SHARE MODE")).await;

    // The daemon is killed while the commit that records the last step waits for this trigger.
    site.at_replica(&format!(
        "CREATE SCHEMA own; GRANT USAGE ON SCHEMA own TO PUBLIC;
         CREATE FUNCTION own.linger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             SET LOCAL lock_timeout = 0; SET LOCAL client_connection_check_interval = 0;
             PERFORM pg_advisory_xact_lock(1); RETURN NULL;
         END $$;
         CREATE CONSTRAINT TRIGGER linger AFTER UPDATE OF spare_rows ON {progress}
             INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION own.linger();
         ALTER TABLE {progress} ENABLE ALWAYS TRIGGER linger"
    ))
    .await;
    execute(&backup, "SELECT pg_advisory_lock(1)").await;
    start_at_full_speed(&mut site);
    let is_waiting = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'advisory'";
    until_true(site.replica(), is_waiting).await;
    site.daemon.kill();
    execute(&backup, "ROLLBACK; SELECT pg_advisory_unlock(1)").await;
    until_true(site.replica(), &format!("SELECT bool_and(spare_rows > 0) IS TRUE FROM {progress}"))
        .await;
    site.at_replica("DROP SCHEMA own CASCADE").await;

    site.start();
    site.green("the repeated end").await;
    assert_eq!(site.daemon.copied_rows(), 0, "{}", site.daemon.log());
    assert_eq!(count_in_log(&site, "written twice"), 0, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_with_more_digits_leaves_no_rounded_rows() {
    let mut site =
        Site::uncached(Setup { source_keys: "copy_rate = '3MiB'", ..Setup::default() }).await;
    site.at_source(
        "CREATE TABLE readings (at timestamp(0) PRIMARY KEY, note text)
             WITH (autovacuum_enabled = off);
         INSERT INTO readings SELECT timestamp '2020-01-01' + n * interval '1s', repeat('x', 900)
         FROM generate_series(1, 22000) n;
         DELETE FROM readings WHERE at BETWEEN '2020-01-01 06:00' AND '2020-01-01 06:05'",
    )
    .await;
    site.at_source("VACUUM (INDEX_CLEANUP ON, ANALYZE) readings").await;
    site.start();
    until_copied(&site, 1).await;

    // The new rows fill the free space, which the copy has yet to read.
    site.at_source(
        "ALTER TABLE readings ALTER at TYPE timestamp(6);
         INSERT INTO readings
         SELECT timestamp '2021-01-01 00:00:00.25' + n * interval '1s', repeat('y', 900)
         FROM generate_series(1, 100) n",
    )
    .await;
    site.green("the widened key").await;
}
