//! `replica.staging = "log"`: daemons whose directories are only scratch space.

use crate::operations::green::until_true;
use crate::tablets::cdc_source::output_text;
use tokio::task::block_in_place;
use untorn_support::bank::{ACCOUNTS, Tellers, bank};
use untorn_support::daemon::{Daemon, binary, json_lines};
use untorn_support::installation::init;
use untorn_support::postgres::Postgres;
use untorn_support::replica::{Auditor, by_hand, empty_bank, until_equal};

const TABLES: &[&str] = &["accounts", "legs", "filler"];

async fn diskless(replica: &Postgres, sources: &[Postgres]) -> String {
    replica.execute("CREATE DATABASE log").await;
    let sections = by_hand(replica, sources, "staging = 'log'\n");
    let url = replica.url("log");
    format!("{sections}[log]\nkind = 'postgres'\nurl = '{url}'\n")
}

fn lose_machine(daemon: &mut Daemon) {
    daemon.kill();
    std::fs::remove_dir_all(daemon.data()).ok();
    daemon.start();
}

async fn until_more_transfers(replica: &Postgres) {
    let count = &replica.execute("SELECT count(*) FROM legs").await[0];
    until_true(replica, &format!("SELECT count(*) > {count} + 20 FROM legs")).await;
}

/// Prepares a row, and waits until the source has been told that it need not send it again.
async fn stage_row(source: &Postgres, id: i32) {
    source
        .execute(&format!("BEGIN; INSERT INTO filler VALUES ({id}); PREPARE TRANSACTION 'row'"))
        .await;
    let end = &source.execute("SELECT pg_current_wal_flush_lsn()").await[0];
    until_true(source, &format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots"))
        .await;
}

#[test]
fn the_standby_takes_over_from_a_killed_frozen_or_disconnected_leader() {
    let arguments = "bench takeover --postgres-replica --kills 1 --freezes 1 --cuts 1 \
                     --rest-ms 300 --steady-seconds 0 --format json";
    let output = binary().args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    assert!(json_lines(&output)[4]["whole_reads"].as_u64() > Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_with_the_machine_in_a_copy_or_when_the_server_crashes() {
    let (sources, mut replica) = tokio::join!(bank(2, 3_000), Postgres::start_replica());
    let mut daemon = init(&sources, &replica);
    let tellers = Tellers::start(&sources, 1);
    let auditor = Auditor::start(replica.url("postgres"), 2 * ACCOUNTS);
    daemon.start();
    sources[0].until_rows("SELECT 1 FROM pg_replication_slots").await;
    lose_machine(&mut daemon);
    until_more_transfers(&replica).await;

    // The log says that this copy is visible, but the replica has not got it.
    let blocker = replica.connect().await;
    replica.tamper("DELETE FROM filler").await;
    blocker.batch_execute("BEGIN; LOCK filler IN SHARE MODE").await.unwrap();
    assert!(daemon.admin_command(&["recopy", "--table", "public.filler"]).status.success());
    replica
        .until_rows("SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'filler'::regclass")
        .await;
    lose_machine(&mut daemon);
    drop(blocker);
    until_more_transfers(&replica).await;
    assert!(auditor.stop().await > 0);

    replica.kill();
    daemon
        .until_status("a warning", |status| {
            status["log_warnings"].to_string().contains("each source retains up to")
        })
        .await;
    replica.start_server().await;
    until_more_transfers(&replica).await;
    tellers.stop().await;
    until_equal(&daemon, &replica, &sources, TABLES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_rows_move_to_the_server_outlast_compaction_and_are_listed_by_a_promotion() {
    let (mut sources, replica) = tokio::join!(bank(1, 10), empty_bank(&[]));
    let mut old = Daemon::new(&by_hand(&replica, &sources, ""));
    let mut new = Daemon::new(&diskless(&replica, &sources).await);
    old.start();
    old.until_ready().await;
    stage_row(&sources[0], -1).await;
    old.kill();
    let log = replica.connect_to("log").await;
    // The second time, as if the first had been interrupted before its last step.
    for _ in 0..2 {
        log.batch_execute("DROP SCHEMA IF EXISTS untorn_log CASCADE").await.unwrap();
        let copied = block_in_place(|| {
            binary().args(["log", "copy"]).args([old.config(), new.config()]).output().unwrap()
        });
        assert!(copied.status.success(), "{}", output_text(&copied));
    }
    let checked = new.config_command(&["check", "--connect"]);
    assert!(checked.status.success(), "{}", output_text(&checked));
    new.start();
    sources[0].execute("UPDATE filler SET body = repeat('x', 1000000)").await;
    let first = "SELECT FROM untorn_log_staging.entry WHERE position = 1";
    let is_trimmed = || {
        block_in_place(|| futures::executor::block_on(log.query(first, &[])))
            .unwrap()
            .is_empty()
            .then_some(())
    };
    new.until("a compaction", is_trimmed).await;
    lose_machine(&mut new);
    sources[0].execute("COMMIT PREPARED 'row'").await;
    until_equal(&new, &replica, &sources, TABLES).await;

    stage_row(&sources[0], -2).await;
    sources[0].kill();
    lose_machine(&mut new);
    new.until("a promotion", || {
        new.admin_command(&["promote", "--accept-loss"]).status.success().then_some(())
    })
    .await;
    assert_eq!(
        replica.execute("SELECT state, columns ->> 'id' FROM untorn.missing").await,
        ["prepared|-2"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_log_database_is_refused_and_a_rebuild_recovers() {
    let (sources, replica) = tokio::join!(bank(1, 10), empty_bank(&[]));
    let sections = diskless(&replica, &sources).await;
    let mut daemon = Daemon::new(&sections);
    for backup in ["older", "newest"] {
        sources[0].execute("UPDATE accounts SET balance = balance + 1").await;
        daemon.start();
        until_equal(&daemon, &replica, &sources, TABLES).await;
        assert!(daemon.terminate().success());
        replica.execute(&format!("CREATE DATABASE {backup} TEMPLATE log")).await;
    }
    replica
        .connect_to("newest")
        .await
        .batch_execute("DROP SCHEMA untorn_log_staging CASCADE")
        .await
        .unwrap();
    for (database, refusal) in [("older", "is an older copy"), ("newest", "no rows are staged")] {
        daemon.reconfigure(&sections.replace(&replica.url("log"), &replica.url(database)));
        daemon.start();
        assert!(!daemon.until_exit().await.success());
        assert!(daemon.log().contains(refusal), "{}", daemon.log());
    }
    // The refused daemon has left nothing that could pass for staged rows.
    assert!(
        output_text(&daemon.config_command(&["check", "--connect"])).contains("no rows are staged")
    );

    sources[0].execute("DELETE FROM filler").await;
    daemon.reconfigure(&format!("{sections}name = 'new'\n"));
    daemon.start();
    daemon
        .until("a rebuild", || {
            daemon.admin_command(&["recopy", "--all"]).status.success().then_some(())
        })
        .await;
    until_equal(&daemon, &replica, &sources, TABLES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_group_causes_no_takeover_and_a_standby_outlasts_a_server_crash() {
    let (sources, mut replica) = tokio::join!(bank(2, 10), Postgres::start_replica());
    let first = init(&sources, &replica);
    let second = Daemon::new(&first.sections());
    for file in ["untorn_reader.password", "untorn_writer.password"] {
        std::fs::copy(first.directory().join(file), second.directory().join(file)).unwrap();
    }
    let mut daemons = [first, second];
    let tellers = Tellers::start(&sources, 1);
    daemons[0].start();
    until_more_transfers(&replica).await;
    daemons[1].start();
    daemons[1].until("the standby responds", || daemons[1].status()).await;

    let epoch = replica.execute("SELECT epoch FROM untorn.progress").await;
    replica.execute("BEGIN; LOCK legs IN SHARE MODE; SELECT pg_sleep(7); COMMIT").await;
    until_more_transfers(&replica).await;
    assert_eq!(replica.execute("SELECT epoch FROM untorn.progress").await, epoch);

    replica.kill();
    daemons[0].kill();
    replica.start_server().await;
    until_more_transfers(&replica).await;
    tellers.stop().await;
    until_equal(&daemons[1], &replica, &sources, TABLES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_went_back_with_its_log_stops_until_a_rebuild() {
    let (sources, replica) = tokio::join!(bank(1, 10), Postgres::start_replica());
    let mut daemon = init(&sources, &replica);
    let sections = daemon.sections();
    daemon.start();
    until_equal(&daemon, &replica, &sources, TABLES).await;
    let older = replica.standby().await;
    older.execute("SELECT pg_promote()").await;
    stage_row(&sources[0], -1).await;
    sources[0].execute("COMMIT PREPARED 'row'").await;
    daemon.reconfigure(
        &sections.replace(&format!(":{}/", replica.port()), &format!(":{}/", older.port())),
    );
    lose_machine(&mut daemon);
    let status =
        daemon.until_status("a stop", |status| status["streams"][0]["state"] == "stopped").await;
    assert!(status["replication"].to_string().contains("untorn recopy"), "{status:#}");
    assert!(daemon.admin_command(&["recopy", "--all"]).status.success());
    until_equal(&daemon, &older, &sources, TABLES).await;
}
