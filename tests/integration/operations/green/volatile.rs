//! A large transaction is written to the replica's server once, and survives a crash all the same.

use super::setup::Setup;
use super::site::{Site, until_true};
use untorn_support::postgres::execute;

const TABLES: &str = "CREATE TABLE files (id int PRIMARY KEY, body text);
    CREATE TABLE ends (id int PRIMARY KEY)";
/// While `closed` has a row, the replica cannot finish a transaction that writes to `ends`. It does
/// not wait for a lock then, so it counts as applying that transaction.
const GATE: &str = "CREATE SCHEMA own; CREATE TABLE own.closed ();
    CREATE FUNCTION own.wait() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
        WHILE EXISTS (SELECT FROM own.closed) LOOP PERFORM pg_sleep(0.02); END LOOP; RETURN NULL;
    END $$;
    CREATE TRIGGER wait AFTER INSERT ON ends FOR EACH ROW EXECUTE FUNCTION own.wait();
    ALTER TABLE ends ENABLE ALWAYS TRIGGER wait";
const READS_AGAIN: &str = "reading a large transaction again";

/// Returns a transaction with 25 MB of rows that do not compress.
fn load(number: u32) -> String {
    format!(
        "INSERT INTO files SELECT {number} * 100000 + n,
             (SELECT string_agg(encode(sha512(int8send(18 * n + i)), 'base64'), '')
              FROM generate_series(1, 18) AS i)
         FROM generate_series(1::int8, 15000) AS n;
         INSERT INTO ends VALUES ({number})"
    )
}

async fn start(sources: usize) -> Site {
    let mut site = Site::new(Setup { sources, ..Setup::default() }).await;
    site.at_sources(TABLES).await;
    site.start();
    site.green("the first copy").await;
    site
}

/// Kills the daemon while it applies a large transaction of the last source.
async fn lose(site: &mut Site, number: u32) {
    site.at_replica("INSERT INTO own.closed DEFAULT VALUES").await;
    site.sources.last().unwrap().execute(&load(number)).await;
    let waits = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    until_true(site.replica(), waits).await;
    site.daemon.kill();
    site.at_replica(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'untorn_writer';
         DELETE FROM own.closed",
    )
    .await;
    std::fs::remove_dir_all(site.daemon.data()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn it_is_journaled_only_if_it_cannot_be_applied() {
    let mut site = start(1).await;
    let wal = async |site: &Site| -> f64 {
        let position = "SELECT pg_current_wal_insert_lsn() - '0/0'";
        site.replica().execute(position).await[0].parse().unwrap()
    };
    let before = wal(&site).await;
    site.at_source(&load(1)).await;
    site.green("a large transaction").await;
    let once = wal(&site).await - before;

    // The source may forget a transaction that waits for a lock, so it needs no source after a crash.
    let blocker = site.replica().connect().await;
    execute(&blocker, "BEGIN; LOCK files IN SHARE MODE").await;
    site.at_source(&load(2)).await;
    let end = site.sources[0].execute("SELECT pg_current_wal_flush_lsn()").await.remove(0);
    let is_acknowledged =
        format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots");
    until_true(&site.sources[0], &is_acknowledged).await;
    site.daemon.kill();
    site.sources[0].stop();
    execute(&blocker, "ROLLBACK").await;
    site.daemon.start();
    until_true(site.replica(), "SELECT count(*) = 30000 FROM files").await;
    let twice = wal(&site).await - before - once;
    assert!(once < 0.75 * twice, "{once} bytes of WAL, and {twice} with the journal");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_crash_it_is_read_again_in_its_place() {
    let mut site = start(2).await;
    site.at_replica(GATE).await;
    lose(&mut site, 1).await;
    site.at_sources("UPDATE files SET body = 'later' WHERE id % 100 = 0").await;
    site.at_sources("ALTER TABLE files RENAME body TO text; DELETE FROM files WHERE id % 7 = 0")
        .await;

    // Without its source, the replica waits and says why.
    site.sources[1].stop();
    site.daemon.start();
    assert_eq!(site.until_problem("transaction-awaited", None).await["server"], "shard-b");
    assert_eq!(site.replica().execute("SELECT count(*) FROM files").await, ["0"]);

    site.sources[1].start_server().await;
    site.green("the source is back").await;
    assert!(site.daemon.log().contains(READS_AGAIN), "{}", site.daemon.log());
    assert_eq!(site.daemon.copied_rows(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_one_is_given_up_with_its_slot_or_its_server() {
    let mut site = start(2).await;
    site.at_replica(GATE).await;
    lose(&mut site, 1).await;
    site.sources[1].drop_slot(&site.sources[1].slot().await).await;
    site.daemon.start();
    let problem = site.until_problem("slot-lost", None).await;
    site.apply_remedy(&problem).await;
    site.green("a new slot").await;

    lose(&mut site, 2).await;
    site.sources.pop();
    site.daemon.remove_source("shard-b");
    site.at_source("INSERT INTO ends VALUES (3)").await;
    let sections = site.daemon.sections();
    let kept = sections.split("\n[").filter(|section| !section.contains("\"shard-b\""));
    site.daemon.reconfigure(&Vec::from_iter(kept).join("\n["));
    site.daemon.start();
    until_true(site.replica(), "SELECT count(*) = 1 FROM ends WHERE id = 3").await;
    let of_lost =
        "SELECT id FROM ends WHERE id = 2 UNION ALL SELECT id FROM files WHERE id > 200000";
    assert!(site.replica().execute(of_lost).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_loses_only_the_lost_one() {
    let mut site = start(2).await;
    site.at_replica(GATE).await;
    lose(&mut site, 1).await;
    site.sources[1].stop();
    site.at_source("INSERT INTO ends VALUES (2)").await;
    site.daemon.start();
    site.until_problem("transaction-awaited", None).await;

    let promoted = site.daemon.admin_command(&["promote", "--accept-loss", "--yes"]);
    assert!(promoted.status.success(), "{promoted:?}");
    assert!(String::from_utf8_lossy(&promoted.stdout).contains("was not received"), "{promoted:?}");
    let rows = "SELECT id FROM ends UNION ALL SELECT id FROM files";
    assert_eq!(site.replica().execute(rows).await, ["2"]);
}
