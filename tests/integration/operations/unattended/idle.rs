//! An idle installation sends few statements, and still notices every change (rule "idle").

use untorn_support::daemon::Daemon;
use untorn_support::postgres::Postgres;
use untorn_support::prepared::Prepared;

// Parts of the statements, as the server logs them.
const HEARTBEAT: &str = "INSERT INTO heartbeat";
const CATALOG_POLL: &str =
    "pg_current_snapshot()::text AS snapshot,\n\t    pg_catalog.pg_postmaster";
const CATALOG_READING: &str = "untorn.known_total = ";
const READER_POLL: &str = "pg_try_advisory_xact_lock(";

/// The length of a quiet period. Heartbeats measure it, so that the machine's speed does not matter.
const HEARTBEATS: usize = 25;

/// Waits for a period in which the replica's catalog is polled but not read, and in which waiting
/// readers are looked for less often than heartbeats are written.
async fn until_quiet(daemon: &Daemon, replica: &Postgres) {
    let logged_before = replica.log().len();
    let is_quiet = || {
        let log = replica.log();
        let log = &log[logged_before..];
        let (start, _) = log.rmatch_indices(HEARTBEAT).nth(HEARTBEATS)?;
        let count = |statement| log[start..].matches(statement).count();
        let is_only_polled = count(CATALOG_POLL) > 0 && count(CATALOG_READING) == 0;
        (is_only_polled && count(READER_POLL) < HEARTBEATS / 2).then_some(())
    };
    daemon.until("the replica gets few statements", is_quiet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_only_polls_until_something_changes() {
    let schema = "CREATE TABLE notes (id int PRIMARY KEY, body text);
        CREATE ROLE analyst; GRANT SELECT ON notes TO analyst; CREATE ROLE ada IN ROLE analyst;
        GRANT INSERT ON notes TO ada";
    let Prepared { mut daemon, sources, replica } = Prepared::with_schema(1, schema, &[]).await;
    replica.execute("ALTER SYSTEM SET log_statement = 'all'").await;
    replica.execute("SELECT pg_reload_conf()").await;
    daemon.start();
    daemon.until_green();

    // A reader wakes nothing by itself, so its write must.
    until_quiet(&daemon, &replica).await;
    sources[0].execute("SET synchronous_commit = off; INSERT INTO notes VALUES (1)").await;
    let position = sources[0].execute("SELECT pg_current_wal_insert_lsn()").await.remove(0);
    let status = daemon.status().unwrap();
    let server = status["streams"][0]["name"].as_str().unwrap();
    let wait = format!("SELECT untorn.wait_for('{server}', '{position}', '2 min'); TABLE notes");
    assert_eq!(replica.execute(&wait).await, ["1|NULL"]);

    // Roles fire no event trigger, so only a poll finds this membership.
    until_quiet(&daemon, &replica).await;
    let membership = "SELECT 1 WHERE pg_has_role('ada', 'analyst', 'MEMBER')";
    assert_eq!(replica.execute(membership).await, ["1"]);
    sources[0].execute("REVOKE analyst FROM ada").await;
    replica.until_rows(&format!("SELECT 1 WHERE NOT EXISTS ({membership})")).await;

    // This commit is between two heartbeats, and must not be taken for one.
    until_quiet(&daemon, &replica).await;
    let logged_before = replica.log().len();
    replica.execute("CREATE TABLE own (id int)").await;
    let is_read = || replica.log()[logged_before..].contains(CATALOG_READING).then_some(());
    daemon.until("the replica's catalog is read", is_read).await;
}
