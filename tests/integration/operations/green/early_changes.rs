//! Migrations that the stream receives before other sessions see them in the catalog.
//!
//! A commit that waits for a synchronous standby is in the WAL, but is not visible yet. The tests
//! prolong that state by naming a standby that does not exist, and end it by canceling the wait.

use super::setup::Setup;
use super::site::{Site, until_true};
use std::time::Duration;
use untorn_support::postgres::execute;

const TYPE: &str = "CREATE TYPE phase AS ENUM ('open', 'done')";
const MIGRATION: &str = "
    INSERT INTO migrations VALUES (1);
    ALTER TABLE tasks ADD phase phase; INSERT INTO tasks SELECT generate_series(1, 3000), 'open';
    CREATE TABLE events (phase phase); ALTER TABLE events REPLICA IDENTITY FULL;
    INSERT INTO events VALUES ('open'), ('open'), (NULL)";
/// Its note carries no definitions, so untorn needs the catalog for the whole transaction.
const UNDESCRIBED: &str = "GRANT SELECT ON tasks TO PUBLIC";
const WAITS_FOR_STANDBY: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Starts a site whose source has `standby` as its `synchronous_standby_names`. Only sessions that
/// turn on `synchronous_commit` wait for it. The migration is streamed before its end if it exceeds
/// `decoding_memory`.
async fn running_site(decoding_memory: &str, standby: &str) -> Site {
    let mut site = Site::new(Setup { creates_tables: true, ..Setup::default() }).await;
    site.everywhere("CREATE TABLE migrations (id int); CREATE TABLE tasks (id int PRIMARY KEY)")
        .await;
    site.by_hand(TYPE).await;
    site.at_source(&format!(
        "ALTER DATABASE postgres SET logical_decoding_work_mem = '{decoding_memory}';
         ALTER DATABASE postgres SET synchronous_commit = local;
         CREATE PUBLICATION untorn FOR ALL TABLES"
    ))
    .await;
    site.at_source(&format!("ALTER SYSTEM SET synchronous_standby_names = '{standby}'")).await;
    site.at_source("SELECT pg_reload_conf()").await;
    site.start();
    site.green("the first copy").await;
    site
}

/// Gives untorn the time to read the publication twice. A slow machine can only make a test pass.
async fn let_untorn_poll(site: &Site) {
    site.at_source("CHECKPOINT").await;
    tokio::time::sleep(Duration::from_secs(5)).await;
}

async fn assert_nothing_arrives(site: &Site) {
    let_untorn_poll(site).await;
    assert_eq!(site.replica().execute("SELECT count(*) FROM migrations").await, ["0"]);
}

async fn assert_migrated(site: &Site) {
    site.green("the migration").await;
    let types = "SELECT udt_name FROM information_schema.columns
                 WHERE table_schema = 'public' AND column_name = 'phase'";
    assert_eq!(site.replica().execute(types).await, ["phase", "phase"]);
    site.at_source("INSERT INTO events VALUES ('open'); UPDATE events SET phase = 'done'").await;
    site.green("later changes").await;
}

async fn migrate_synchronously(site: &Site, end: &str) {
    site.at_source(&format!("SET synchronous_commit = on; BEGIN; {TYPE}; {MIGRATION}; {end}"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_described_migration_arrives_before_the_catalog_shows_it() {
    let site = running_site("64MB", "absent").await;
    tokio::join!(migrate_synchronously(&site, "COMMIT"), async {
        until_true(site.replica(), "SELECT count(*) = 1 FROM migrations").await;
        let counts = "SELECT (SELECT count(phase) FROM tasks) || ' ' || count(*) FROM events";
        assert_eq!(site.replica().execute(counts).await, ["3000 3"]);
        // These readings lack the new column and table, and must not undo them.
        let_untorn_poll(&site).await;
        assert_eq!(site.replica().execute(counts).await, ["3000 3"]);
        let cancel = format!("SELECT pg_cancel_backend(pid) {WAITS_FOR_STANDBY}");
        assert_eq!(site.sources[0].execute(&cancel).await, ["t"]);
    });
    assert_migrated(&site).await;
}

/// Runs a migration without definitions, which ends with the statement `end`. Nothing of it may
/// arrive while it waits for the standby.
async fn wait_for_standby(decoding_memory: &str, end: &str) -> Site {
    let site = running_site(decoding_memory, "absent").await;
    let end = format!("{UNDESCRIBED}; {end}");
    tokio::join!(migrate_synchronously(&site, &end), async {
        until_true(&site.sources[0], &format!("SELECT count(*) = 1 {WAITS_FOR_STANDBY}")).await;
        assert_nothing_arrives(&site).await;
        site.until_problem("source-waits-for-standby", None).await;
        site.at_source(&format!("SELECT pg_cancel_backend(pid) {WAITS_FOR_STANDBY}")).await;
    });
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_waits_for_a_standby() {
    assert_migrated(&wait_for_standby("64MB", "COMMIT").await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn a_streamed_commit_waits_for_a_standby() {
    assert_migrated(&wait_for_standby("64kB", "COMMIT").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepare_waits_for_a_standby() {
    let site = wait_for_standby("64MB", "PREPARE TRANSACTION 'migration'").await;
    assert_nothing_arrives(&site).await;
    site.at_source("COMMIT PREPARED 'migration'").await;
    assert_migrated(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn untorn_confirms_no_commit_in_a_standby_s_place() {
    // `*` also matches untorn's replication connection, which comes first here.
    let site = running_site("64MB", "untorn, *").await;
    let source = &site.sources[0];
    let standby = source.standby().await;
    until_true(source, "SELECT count(*) = 1 FROM pg_stat_replication WHERE flush_lsn > '0/0'")
        .await;

    let frozen = standby.freeze();
    let insert = async |id: u32, level: &str| {
        let sql = format!("SET synchronous_commit = {level}; INSERT INTO tasks VALUES (-{id})");
        site.at_source(&sql).await;
    };
    tokio::join!(insert(1, "on"), insert(2, "remote_write"), async {
        until_true(site.replica(), "SELECT count(*) = 2 FROM tasks").await;
        // This outlasts the interval at which untorn looks for a position to confirm.
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert_eq!(source.execute(&format!("SELECT count(*) {WAITS_FOR_STANDBY}")).await, ["2"]);
        drop(frozen);
    });

    // The slot still advances, and the real standby confirms the commits.
    let lsn = source.execute("SELECT pg_current_wal_lsn()").await.concat();
    migrate_synchronously(&site, &format!("{UNDESCRIBED}; COMMIT")).await;
    assert_migrated(&site).await;
    let has_advanced =
        format!("SELECT bool_or(confirmed_flush_lsn > '{lsn}') FROM pg_replication_slots");
    until_true(source, &has_advanced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn untorn_confirms_no_commit_before_it_has_noticed_a_wildcard() {
    let site = running_site("64MB", "").await;
    let source = &site.sources[0];
    let set_standbys = async |names: &str| {
        source.execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await;
        source.execute("SELECT pg_reload_conf()").await;
        let is_loaded = format!("SELECT current_setting('synchronous_standby_names') = '{names}'");
        until_true(source, &is_loaded).await;
        // A commit waits only once the checkpointer has loaded the setting too.
        source.execute("CHECKPOINT").await;
    };
    let insert = async |id: u32, level: &str| {
        let sql = format!("SET synchronous_commit = {level}; INSERT INTO tasks VALUES (-{id})");
        site.at_source(&sql).await;
    };

    set_standbys("*").await;
    tokio::join!(insert(1, "on"), insert(2, "remote_write"), async {
        until_true(site.replica(), "SELECT count(*) = 2 FROM tasks").await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(source.execute(&format!("SELECT count(*) {WAITS_FOR_STANDBY}")).await, ["2"]);
        set_standbys("").await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_transaction_is_rolled_back_and_repeated() {
    let site = running_site("64kB", "").await;
    let session = site.sources[0].connect().await;
    // The replica never gets the type of the first attempt.
    let first = "CREATE TYPE stage AS ENUM ('open'); CREATE DOMAIN phase AS stage";
    for (types, end) in [(first, "ROLLBACK"), (TYPE, "COMMIT")] {
        execute(&session, &format!("BEGIN; {types}; {MIGRATION}")).await;
        assert_nothing_arrives(&site).await;
        execute(&session, end).await;
        site.green(end).await;
        site.run(&["recopy", "--table", "public.tasks"]);
        site.green("a copy").await;
    }
    assert_migrated(&site).await;
}
