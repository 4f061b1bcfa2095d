//! Several sessions write a backlog, and readers see the same states as with one.

use super::setup::Setup;
use super::site::{Site, until_true};
use std::time::Duration;
use untorn_support::postgres::execute;

/// Each transaction writes a key that all write, keys that few write, a unique value that moves,
/// and a table without a key. It also deletes a row of an earlier group.
const BACKLOG: &str = "DO $$ DECLARE step int; BEGIN FOR i IN 1..100 LOOP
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

/// Makes each group last until an assistant exists, or for two seconds. A replica that writes a group
/// faster than a busy daemon reads the next one would need no assistant.
///
/// The group that writes a key in the table `paused` also waits until that is deleted.
async fn slow_down_groups(site: &Site) {
    site.at_replica(&format!(
        "CREATE SCHEMA test; CREATE TABLE test.paused (id numeric);
         CREATE FUNCTION test.wait(key numeric) RETURNS bool LANGUAGE plpgsql SECURITY DEFINER AS $$
         BEGIN
             WHILE key IN (TABLE test.paused) OR clock_timestamp() < now() + '2 s'
                 AND NOT EXISTS (SELECT {ASSISTANTS})
             LOOP
                 PERFORM pg_sleep(0.02), pg_stat_clear_snapshot();
             END LOOP;
             RETURN true;
         END $$;
         -- A mutable function would make untorn write the rows one by one.
         CREATE FUNCTION test.passes(key numeric) RETURNS bool IMMUTABLE LANGUAGE plpgsql
             AS 'BEGIN RETURN test.wait(key); END';
         ALTER TABLE accounts ADD CHECK (id % 100 <> 50 OR test.passes(id)) NOT VALID"
    ))
    .await;
}

/// Runs a script six times while the replica is locked, and releases the lock once untorn has staged
/// it all.
///
/// An entry of the transaction log is never divided among groups, and a busy daemon puts hundreds of
/// transactions into one. Each run is therefore staged before the next begins.
async fn stage_backlog(site: &Site, script: &str) {
    let blocker = site.replica().connect().await;
    execute(&blocker, "BEGIN; LOCK accounts IN SHARE MODE").await;
    let source = &site.sources[0];
    for _ in 0..6 {
        site.at_source(script).await;
        let end = source.execute("SELECT pg_logical_emit_message(true, '', '')").await.remove(0);
        let is_staged =
            format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots");
        until_true(source, &is_staged).await;
    }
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
    site.at_source(BACKLOG).await;
    site.green("the transactions that show their size").await;

    slow_down_groups(&site).await;
    stage_backlog(&site, BACKLOG).await;
    read_until(&site, 700).await;
    // The last group may still be finishing.
    let is_idle = format!("SELECT count(*) > 0 AND bool_and(state = 'idle') {ASSISTANTS}");
    until_true(site.replica(), &is_idle).await;

    // A later group inserts a key that the replica already has.
    site.at_replica(
        "SET session_replication_role = replica; INSERT INTO accounts VALUES (100050, 0)",
    )
    .await;
    stage_backlog(&site, BACKLOG).await;
    read_until(&site, 1300).await;

    // The daemon is killed while a group waits for this key, and later ones have written their
    // rows.
    site.restart();
    site.at_source(BACKLOG).await;
    site.green("the transactions that show their size to the new process").await;
    site.at_replica("INSERT INTO test.paused VALUES (175050)").await;
    stage_backlog(&site, BACKLOG).await;
    until_true(site.replica(), &format!("SELECT count(backend_xid) > 0 {ASSISTANTS}")).await;
    site.daemon.kill();
    site.at_replica("DELETE FROM test.paused").await;
    site.start();
    read_until(&site, 2000).await;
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
    let script = "DO $$ BEGIN FOR i IN 1..20 LOOP
        SET LOCAL synchronous_commit = off;
        INSERT INTO accounts (note) SELECT repeat('x', 10000) FROM generate_series(1, 10);
        COMMIT;
    END LOOP; END $$";
    stage_backlog(&site, script).await;
    site.green("the backlog that shows the rows' size").await;
    slow_down_groups(&site).await;
    stage_backlog(&site, script).await;
    until_true(site.replica(), &format!("SELECT count(*) > 0 {ASSISTANTS}")).await;
    site.green("the second backlog").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spelling_that_came_and_went_deletes_no_row() {
    let mut site = Site::new(Setup::default()).await;
    site.at_source("CREATE TABLE accounts (id numeric PRIMARY KEY, note text)").await;
    site.start();
    site.green("the first copy").await;

    // Small rows could all arrive in one report, and would then be one group.
    let script = "DO $$ DECLARE last int; BEGIN FOR i IN 1..20 LOOP
        SET LOCAL synchronous_commit = off;
        last := (SELECT coalesce(max(id), 0) FROM accounts);
        INSERT INTO accounts SELECT last + n, repeat('x', 10000) FROM generate_series(1, 10) n;
        UPDATE accounts SET id = round(id, 1) WHERE id = last + 1;
        COMMIT;
    END LOOP; END $$";
    stage_backlog(&site, script).await;
    site.green("the backlog that shows the rows' size").await;
    slow_down_groups(&site).await;
    stage_backlog(&site, script).await;
    until_true(site.replica(), &format!("SELECT count(*) > 0 {ASSISTANTS}")).await;
    site.green("the second backlog").await;
}
