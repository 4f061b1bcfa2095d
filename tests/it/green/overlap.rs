//! Several sessions write a backlog, and readers see the same states as with one.

use super::setup::Setup;
use super::site::{Site, until_true};
use std::time::Duration;
use untorn_support::postgres::execute;

/// Each transaction writes a key that all write, keys that few write, a unique value that moves,
/// and a table without a key. It also deletes a row of an earlier group.
const BACKLOG: &str = "DO $$ DECLARE step int; BEGIN FOR i IN 1..600 LOOP
    SET LOCAL synchronous_commit = off;
    UPDATE accounts SET amount = amount - 100 WHERE id = 0 RETURNING -amount / 100 INTO step;
    INSERT INTO accounts SELECT step * 100 + n, 1 FROM generate_series(0, 99) n;
    DELETE FROM accounts WHERE id = (step - 90) * 100 + 1;
    UPDATE accounts SET amount = 2 WHERE id = (step - 90) * 100 + 2;
    DELETE FROM leader; INSERT INTO leader VALUES (step, true);
    INSERT INTO history VALUES (step);
    COMMIT;
END LOOP; END $$";
/// After exactly N transactions of `BACKLOG`, this returns `0|N|N`.
const STATE: &str =
    "SELECT sum(amount), (SELECT id FROM leader), (SELECT count(*) FROM history) FROM accounts";
/// The additional sessions that write groups.
const ASSISTANTS: &str = "FROM pg_stat_activity WHERE application_name = 'untorn assistant'";

/// Runs a script while the replica is locked, and releases the lock once untorn has staged it all.
async fn stage_backlog(site: &Site, script: &str) {
    let blocker = site.replica().connect().await;
    execute(&blocker, "BEGIN; LOCK accounts IN SHARE MODE").await;
    site.at_source(script).await;
    let end =
        site.sources[0].execute("SELECT pg_logical_emit_message(true, '', '')").await.remove(0);
    until_true(
        &site.sources[0],
        &format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots"),
    )
    .await;
}

/// Checks each state until the replica has this many transactions.
async fn read_until(site: &Site, last: u32) {
    let reader = site.replica().connect().await;
    let mut seen = 0;
    while seen < last {
        let state = execute(&reader, STATE).await.remove(0);
        let step = state.rsplit('|').next().unwrap().parse().unwrap();
        assert_eq!(state, format!("0|{step}|{step}"));
        assert!(step >= seen);
        seen = step;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_commit_in_order_despite_rejections_and_kills() {
    let mut site = Site::new(Setup::default()).await;
    site.at_source(
        "CREATE TABLE accounts (id int PRIMARY KEY, amount int); INSERT INTO accounts VALUES (0, 0);
         CREATE TABLE leader (id int PRIMARY KEY, leads bool UNIQUE); INSERT INTO leader VALUES (0, true);
         CREATE TABLE history (step int)",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    stage_backlog(&site, BACKLOG).await;
    read_until(&site, 600).await;
    let is_idle = format!("SELECT count(*) > 0 AND bool_and(state = 'idle') {ASSISTANTS}");
    assert_eq!(site.replica().execute(&is_idle).await, ["t"], "an error would have closed them");

    // A later group inserts a key that the replica already has.
    site.at_replica(
        "SET session_replication_role = replica; INSERT INTO accounts VALUES (100050, 0)",
    )
    .await;
    stage_backlog(&site, BACKLOG).await;
    read_until(&site, 1200).await;

    // The daemon is killed while a group waits for this key, and later ones have written their
    // rows.
    site.restart();
    let blocker = site.replica().connect().await;
    stage_backlog(&site, BACKLOG).await;
    execute(
        &blocker,
        "BEGIN; SET session_replication_role = replica; INSERT INTO accounts VALUES (165050, 0)",
    )
    .await;
    until_true(site.replica(), &format!("SELECT count(backend_xid) > 0 {ASSISTANTS}")).await;
    site.daemon.kill();
    drop(blocker);
    site.start();
    read_until(&site, 1800).await;
    site.green("the backlogs").await;
    until_true(site.replica(), &format!("SELECT count(*) = 0 {ASSISTANTS}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_of_wide_rows_overlap_too() {
    let mut site = Site::new(Setup::default()).await;
    site.at_source("CREATE TABLE accounts (id serial PRIMARY KEY, note text)").await;
    site.start();
    site.green("the first copy").await;

    // By their number alone, these rows would be one group, which is too large for one run.
    let script = "DO $$ BEGIN FOR i IN 1..120 LOOP
        SET LOCAL synchronous_commit = off;
        INSERT INTO accounts (note) SELECT repeat('x', 10000) FROM generate_series(1, 10);
        COMMIT;
    END LOOP; END $$";
    stage_backlog(&site, script).await;
    site.green("the backlog that shows the rows' size").await;
    stage_backlog(&site, script).await;
    until_true(site.replica(), &format!("SELECT count(*) > 0 {ASSISTANTS}")).await;
    site.green("the second backlog").await;
}
