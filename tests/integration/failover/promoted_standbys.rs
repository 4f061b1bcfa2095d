//! A source or replica server dies or freezes, and its streaming standby is promoted.

use crate::operations::green::until_true;
use serde_json::Value;
use std::process::Command;
use untorn_pg_client::Target;
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, postgres_replica, source_of, source_tablet};
use untorn_support::postgres::Postgres;

fn url_of(primary: &Postgres, standby: &Postgres) -> String {
    format!(
        "postgres://postgres@127.0.0.1:{},127.0.0.1:{}/postgres?sslmode=disable",
        standby.port(),
        primary.port()
    )
}

/// Starts a primary with one table, its standby, and a daemon that is configured with both.
async fn pair() -> (Postgres, Postgres, Daemon) {
    let primary = Postgres::start().await;
    primary.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    primary.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let standby = primary.standby().await;
    let tablet = source_tablet("shard-a", &url_of(&primary, &standby));
    let mut daemon = Daemon::new(&format!("[source]\nkind = \"postgres\"\n{tablet}"));
    daemon.start();
    daemon.until_ready().await;
    (primary, standby, daemon)
}

async fn until_replicated(daemon: &Daemon, rows: usize) {
    let seen =
        || daemon.scan("public.t", "safe", "json").ok().filter(|text| text.lines().count() == rows);
    daemon.until(&format!("{rows} rows"), seen).await;
}

/// Waits until the standby has received everything.
async fn until_received(primary: &Postgres, standby: &Postgres) {
    let flushed = primary.execute("SELECT pg_current_wal_flush_lsn()").await;
    while standby.execute(&format!("SELECT pg_last_wal_replay_lsn() >= '{}'", flushed[0])).await
        != ["t"]
    {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn promote(standby: &mut Postgres) {
    standby.start_server().await;
    assert_eq!(standby.execute("SELECT pg_promote()").await, ["t"]);
}

async fn until_stopped(daemon: &Daemon) -> String {
    let stopped = |status: &Value| status["streams"][0]["state"] == "stopped";
    let status = daemon.until_status("the stream stops", stopped).await;
    status["streams"][0]["cause"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_standby_with_the_slot_continues_and_losing_the_slot_stops_the_stream() {
    let (mut primary, mut standby, mut daemon) = pair().await;
    // The slot must not need WAL from before the standby was created.
    primary.execute("CHECKPOINT").await;
    primary.execute("BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'over'").await;
    primary.execute("INSERT INTO t VALUES (3)").await;
    until_replicated(&daemon, 2).await;
    until_received(&primary, &standby).await;
    primary.stop();
    standby.stop();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    standby.execute("INSERT INTO t VALUES (4)").await;
    standby.execute("COMMIT PREPARED 'over'").await;
    until_replicated(&daemon, 4).await;
    assert!(daemon.log().contains("the source server failed over"), "{}", daemon.log());
    standby.execute("CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (1)").await;
    let later =
        || daemon.scan("public.later", "safe", "csv").ok().filter(|rows| rows.trim() == "1");
    daemon.until("a table that only the new primary has", later).await;
    // The new timeline is now stored, so the old primary is not mistaken for the current one.
    daemon.kill();
    standby.stop();
    primary.start_server().await;
    daemon.start();
    assert!(
        until_stopped(&daemon)
            .await
            .contains("it is on timeline 1, but the stream has already followed timeline 2")
    );
    // The old primary's publication is ignored, however often it is polled.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert_eq!(daemon.scan("public.later", "safe", "csv").unwrap().trim(), "1");
    primary.stop();
    standby.start_server().await;
    standby.execute("INSERT INTO t VALUES (5)").await;
    daemon.kill();
    daemon.start();
    until_replicated(&daemon, 5).await;
    daemon.kill();
    standby.drop_slot("shard_a").await;
    daemon.start();
    let cause = until_stopped(&daemon).await;
    assert!(
        cause.contains("slot \"shard_a\" no longer exists")
            && cause.contains("untorn recopy --server shard-a"),
        "{cause}"
    );
    standby.execute("INSERT INTO t VALUES (6)").await;
    assert!(daemon.admin_command(&["recopy", "--tablet", "shard-a"]).status.success());
    until_replicated(&daemon, 6).await;
    standby.execute("INSERT INTO t VALUES (7)").await;
    until_replicated(&daemon, 7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_source_is_left_for_its_promoted_standby() {
    let (primary, mut standby, daemon) = pair().await;
    // The checkpoint saves the slot.
    primary.execute("INSERT INTO t VALUES (2)").await;
    until_replicated(&daemon, 2).await;
    primary.execute("CHECKPOINT").await;
    until_received(&primary, &standby).await;
    let _frozen = primary.freeze();
    standby.stop();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    standby.execute("INSERT INTO t VALUES (3)").await;
    until_replicated(&daemon, 3).await;
    // The stream has not waited for its own timeout.
    assert!(!daemon.log().contains("has not responded for"), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_replica_is_left_for_its_promoted_standby() {
    let (source, primary) = tokio::join!(Postgres::start(), Postgres::start());
    source.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    source.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let sources = [source];
    let standby = primary.standby().await;
    primary.execute("ALTER SYSTEM SET synchronous_standby_names = '*'").await;
    primary.execute("SELECT pg_reload_conf()").await;
    let replica =
        postgres_replica(&primary).replace(&primary.url("postgres"), &url_of(&primary, &standby));
    let mut daemon = Daemon::new(&format!("{}[replica]\n{replica}", source_of(&sources)));
    daemon.start();
    daemon.until_ready().await;
    sources[0].execute("INSERT INTO t VALUES (2)").await;
    primary.until_rows("SELECT 1 FROM t WHERE id = 2").await;
    let mut session =
        Target::parse("r", &url_of(&primary, &standby), None).unwrap().sql().await.unwrap();
    let _frozen = primary.freeze();
    sources[0].execute("INSERT INTO t VALUES (3)").await;
    assert_eq!(standby.execute("SELECT pg_promote()").await, ["t"]);
    standby.until_rows("SELECT 1 FROM t HAVING sum(id) = 6").await;
    // Nothing else wakes this task, unlike the daemon's.
    let query = tokio::spawn(async move { session.text("SELECT 1").await });
    let failure = tokio::time::timeout(WAIT_TIMEOUT, query).await.unwrap().unwrap().unwrap_err();
    assert!(failure.message.contains("accepts writes"), "{failure:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_writes_no_commit_that_a_failover_loses() {
    let (mut primary, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    primary
        .execute(
            "CREATE TABLE t (id int PRIMARY KEY, balance int, note text);
             INSERT INTO t SELECT generate_series(1, 12000), 100, repeat('x', 1500);
             CREATE PUBLICATION untorn FOR ALL TABLES; ANALYZE t",
        )
        .await;
    let mut standby = primary.standby().await;
    let source = source_tablet("shard-a", &url_of(&primary, &standby));
    let mut daemon = Daemon::new(&format!(
        "[source]\nkind = 'postgres'\n{source}[replica]\ncheck_rate = 0\n{}",
        postgres_replica(&replica)
    ));
    daemon.start();
    daemon.until_ready().await;
    daemon.until_green();
    replica
        .execute("SET session_replication_role = replica; UPDATE t SET balance = 0 WHERE id = 1")
        .await;

    // The repair waits for this transfer. Neither the stream nor the standby gets its commit.
    let writer = primary.connect().await;
    let transfer = "BEGIN; UPDATE t SET balance = balance + (2 * id - 3) * 30 WHERE id <= 2";
    writer.batch_execute(transfer).await.unwrap();
    primary.execute("CHECKPOINT").await;
    primary.execute("ALTER SYSTEM SET log_statement = 'all'").await;
    primary.execute("SELECT pg_reload_conf()").await;
    assert!(daemon.admin_command(&["recopy", "--table", "public.t"]).status.success());
    let logged = |phrase: &str| primary.log().matches(phrase).count();
    daemon.until("the repair waits", || (logged("pg_snapshot_xmin(s)") > 0).then_some(())).await;
    let sender = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'shard_a'";
    let sender = primary.execute(sender).await.concat();
    assert!(Command::new("kill").args(["-STOP", &sender]).status().unwrap().success());
    until_received(&primary, &standby).await;
    standby.stop();
    let reads = logged("IN (VALUES");
    writer.batch_execute("COMMIT").await.unwrap();
    daemon.until("the repair reads", || (logged("IN (VALUES") > reads).then_some(())).await;
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;

    primary.kill();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    standby.execute("SELECT pg_logical_emit_message(true, 'x', repeat('x', 500000))").await;
    let is_repaired = || daemon.log().contains("finished repairing a table").then_some(());
    daemon.until("the repair ends", is_repaired).await;
    assert_eq!(replica.execute("SELECT balance FROM t WHERE id <= 2").await, ["100", "100"]);
}

/// With a slow disk, the copier reads the publication before the puller has opened the stream.
#[tokio::test(flavor = "multi_thread")]
async fn the_publication_of_an_old_primary_is_ignored_from_the_start() {
    let (mut primary, mut standby, mut daemon) = pair().await;
    primary.execute("CHECKPOINT").await;
    until_received(&primary, &standby).await;
    primary.stop();
    standby.stop();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    standby.execute("CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (1)").await;
    let later =
        || daemon.scan("public.later", "safe", "csv").ok().filter(|rows| rows.trim() == "1");
    daemon.until("a table that only the new primary has", later).await;
    daemon.kill();
    standby.stop();
    primary.start_server().await;
    let slow_disk = "strace -D -f --seccomp-bpf -qqq -o /dev/null -e trace=fsync,fdatasync \
                     -e inject=fsync,fdatasync:delay_enter=300ms";
    daemon.start_under(&slow_disk.split(' ').map(str::to_owned).collect::<Vec<_>>());
    assert!(until_stopped(&daemon).await.contains("connected to an old primary"));
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(daemon.scan("public.later", "latest", "csv").unwrap().trim(), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_lacks_what_the_replica_has_is_refused_explicitly() {
    let (mut primary, mut standby, daemon) = pair().await;
    primary.execute("CHECKPOINT").await;
    until_received(&primary, &standby).await;
    standby.stop();
    primary.execute("INSERT INTO t VALUES (2)").await;
    until_replicated(&daemon, 2).await;
    primary.stop();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    // The standby writes until its WAL position is past what was read from the old primary, so only
    // its timeline history reveals the gap.
    standby.execute("SELECT pg_switch_wal()").await;
    standby.execute("INSERT INTO t VALUES (3)").await;
    let cause = until_stopped(&daemon).await;
    assert!(cause.contains("had not received everything: timeline 2 begins at"), "{cause}");
    let refused = daemon.admin_command(&["verify"]);
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(1)
            && stderr.contains("a different server than the stream follows"),
        "{stderr}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn positions_that_only_the_old_primary_had_tear_nothing() {
    const MUCH_WAL: &str = "SELECT pg_logical_emit_message(true, 'x', repeat('x', 500000))";
    let (mut primary, mut standby, mut daemon) = pair().await;
    let other = Postgres::start().await;
    other.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (2)").await;
    other.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let tablets = [("shard-a", url_of(&primary, &standby)), ("shard-b", other.url("postgres"))];
    let tablets: String = tablets.iter().map(|(name, url)| source_tablet(name, url)).collect();
    daemon.kill();
    daemon.reconfigure(&format!("[source]\nkind = \"postgres\"\n{tablets}"));
    daemon.start();
    until_replicated(&daemon, 2).await;
    let commit = async |parts: &[(&Postgres, u32)]| {
        let gid = parts[0].1;
        for (server, id) in parts {
            server
                .execute(&format!(
                    "BEGIN; INSERT INTO t VALUES ({id}); PREPARE TRANSACTION 'g{gid}'"
                ))
                .await;
        }
        for (server, _) in parts {
            server.execute(&format!("COMMIT PREPARED 'g{gid}'")).await;
        }
    };
    let waits_for_a = async |gid: &str| {
        let explanation = || {
            String::from_utf8(daemon.admin_command(&["explain", gid]).stdout)
                .ok()
                .filter(|told| told.contains("shard-a"))
        };
        daemon.until("the daemon waits for the first server", explanation).await;
    };

    // A discovery round reads a position far beyond what the stream and the standby have received.
    primary.execute("CHECKPOINT").await;
    primary.signal_walsender("shard_a", "STOP").await;
    // Let the daemon consume what the walsender had already sent.
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    until_received(&primary, &standby).await;
    standby.stop();
    primary.execute(MUCH_WAL).await;
    // The first of two discovery rounds appears to cover a later commit, and the second appears to
    // confirm that.
    for id in [3, 4] {
        commit(&[(&other, id)]).await;
        waits_for_a(&format!("g{id}")).await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    primary.kill();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    daemon
        .until("the standby is followed", || {
            daemon.log().contains("the source server failed over").then_some(())
        })
        .await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    // The new primary commits before that position, while the other server's branch is delayed.
    other.signal_walsender("shard_b", "STOP").await;
    commit(&[(&standby, 5), (&other, 6)]).await;
    standby.execute(MUCH_WAL).await;
    for _ in 0..10 {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let rows = daemon.scan("public.t", "latest", "csv").unwrap();
        assert!(!rows.contains('5'), "half of a transaction: {rows}");
    }
    other.signal_walsender("shard_b", "CONT").await;
    until_replicated(&daemon, 6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_without_its_snapshot_stops_the_stream_before_anything_is_lost() {
    // Close to the end of the server's WAL the daemon streams; far behind, it starts by reading in
    // blocks. With a slot that is behind its checkpoint, it first checks the server's history.
    for (wal_bytes, is_slot_behind) in [(1, false), (20_000_000, false), (1, true)] {
        let (mut primary, mut standby, mut daemon) = pair().await;
        // Decoding must restart at a point where a transaction was running. A transaction without
        // changes does not hold back `restart_lsn`.
        let running = primary.connect().await;
        running.batch_execute("BEGIN; SELECT txid_current()").await.unwrap();
        let before = primary.execute("SELECT pg_current_wal_insert_lsn()").await;
        primary.execute("INSERT INTO t VALUES (2)").await;
        until_replicated(&daemon, 2).await;
        let has_moved = format!("SELECT restart_lsn >= '{}' FROM pg_replication_slots", before[0]);
        while primary.execute(&has_moved).await != ["t"] {
            primary.execute("UPDATE t SET id = id").await;
            primary.execute("CHECKPOINT").await;
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        }
        if is_slot_behind {
            primary.execute("CHECKPOINT").await;
            standby.stop();
            daemon.kill();
            until_true(&primary, "SELECT NOT active FROM pg_replication_slots").await;
            standby.take_over_bare_slot(&primary, "shard_a");
            standby.start_server().await;
            daemon.start();
            primary.execute("DELETE FROM t WHERE id = 2").await;
            until_replicated(&daemon, 1).await;
            primary.execute("INSERT INTO t VALUES (2)").await;
            until_replicated(&daemon, 2).await;
        }
        daemon.kill();
        primary.execute("BEGIN; INSERT INTO t VALUES (3); PREPARE TRANSACTION 'over'").await;
        until_received(&primary, &standby).await;
        primary.kill();
        standby.stop();
        if !is_slot_behind {
            standby.take_over_bare_slot(&primary, "shard_a");
        }
        promote(&mut standby).await;
        standby.execute("INSERT INTO t VALUES (4)").await;
        standby
            .execute(&format!(
                "SELECT pg_logical_emit_message(true, 'x', repeat('x', {wal_bytes}))"
            ))
            .await;
        standby.execute("COMMIT PREPARED 'over'").await;
        standby.execute("CHECKPOINT").await;
        standby.execute("INSERT INTO t VALUES (5)").await;
        daemon.start();
        let cause = until_stopped(&daemon).await;
        assert!(
            cause.contains("the slot's snapshot is missing")
                && cause.contains("recopy --server shard-a"),
            "{cause}"
        );
        until_replicated(&daemon, 2).await;
        assert!(daemon.admin_command(&["recopy", "--server", "shard-a"]).status.success());
        until_replicated(&daemon, 5).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_is_ahead_of_the_standby_stops_the_stream() {
    let (mut primary, mut standby, daemon) = pair().await;
    primary.execute("CHECKPOINT").await;
    primary.signal_walsender("shard_a", "STOP").await;
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    until_received(&primary, &standby).await;
    standby.stop();
    primary.execute("INSERT INTO t VALUES (2)").await;
    assert!(daemon.admin_command(&["recopy", "--table", "public.t"]).status.success());
    daemon.until("the row is copied", || daemon.log().contains("rows=2").then_some(())).await;
    primary.kill();
    standby.take_over_slot(&primary, "shard_a");
    promote(&mut standby).await;
    let cause = until_stopped(&daemon).await;
    assert!(cause.contains("had not received everything"), "{cause}");
}
