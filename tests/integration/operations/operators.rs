//! Operating a running daemon: it shuts down in time under load, logs at the requested level, and
//! writes an audit log.

use rusqlite::Connection;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use untorn_support::daemon::{Daemon, source_of};
use untorn_support::postgres::Postgres;
use untorn_support::tables::until_equal;

const TABLE: &str =
    "CREATE TABLE t (id text PRIMARY KEY, v text); CREATE PUBLICATION untorn FOR ALL TABLES";
/// How long the kubelet waits after SIGTERM before it kills the process: the chart's
/// `terminationGracePeriodSeconds`.
const GRACE: Duration = Duration::from_secs(45);

async fn servers() -> [Postgres; 2] {
    let servers = [Postgres::start().await, Postgres::start().await];
    for server in &servers {
        server.execute(TABLE).await;
    }
    servers
}

/// Runs two-phase transactions across both servers and large single-server ones until `stop` is
/// set. No transaction is left prepared.
fn load(servers: &Arc<[Postgres; 2]>, stop: &Arc<AtomicBool>) -> JoinSet<()> {
    let mut writers = JoinSet::new();
    for writer in 0..3 {
        let servers = Arc::clone(servers);
        let stop = Arc::clone(stop);
        writers.spawn(async move {
            for number in 0.. {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                sleep(Duration::from_millis(if writer == 0 { 500 } else { 20 })).await;
                let gid = format!("{writer}-{number}");
                if writer == 0 {
                    let rows = format!(
                        "INSERT INTO t SELECT '{gid}-' || n, 'x' FROM generate_series(1, 1000) n"
                    );
                    servers[number % 2].execute(&rows).await;
                    continue;
                }
                for (shard, server) in servers.iter().enumerate() {
                    let row = format!("INSERT INTO t VALUES ('{gid}-{shard}', 'x')");
                    server.execute(&format!("BEGIN; {row}; PREPARE TRANSACTION '{gid}'")).await;
                }
                for server in servers.iter() {
                    server.execute(&format!("COMMIT PREPARED '{gid}'")).await;
                }
            }
        });
    }
    writers
}

#[tokio::test(flavor = "multi_thread")]
async fn under_load_a_daemon_ends_within_its_grace_and_loses_nothing() {
    let servers = Arc::new(servers().await);
    let mut daemon = Daemon::new(&source_of(&*servers));
    daemon.start();
    daemon.until_ready().await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = load(&servers, &stop);
    for _ in 0..2 {
        let before = daemon.status().unwrap()["transactions"]["committed_total"].as_u64().unwrap();
        daemon
            .until_status("transactions arrive", |status| {
                status["transactions"]["committed_total"].as_u64().unwrap() > before + 50
            })
            .await;
        daemon.signal("TERM");
        let exit_status = timeout(GRACE, daemon.until_exit())
            .await
            .expect("the daemon should exit within the grace period");
        assert!(exit_status.success(), "{}", daemon.log());
        daemon.start();
        daemon.until_ready().await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(writer) = writers.join_next().await {
        writer.unwrap();
    }
    until_equal(&daemon, &*servers, "public.t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_daemon_changes_its_log_level_and_writes_an_audit_log() {
    let servers = servers().await;
    servers[0].execute("INSERT INTO t VALUES ('a', 'x')").await;
    let mut daemon =
        Daemon::new(&format!("{}[tracing]\nfilter = \"error\"\n", source_of(&servers)));
    daemon.start();
    daemon.until_ready().await;
    let log_level = |arguments: &[&str]| {
        let output = daemon.admin_command(&[&["log-level"], arguments].concat());
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    assert_eq!(log_level(&[]), (0, "error\n".into()));
    assert_eq!(daemon.log(), "", "only errors should be logged");

    let (code, text) = log_level(&["untorn=loud"]);
    assert!(code == 1 && text.contains("\"untorn=loud\" is not a valid log filter"), "{text}");
    assert_eq!(log_level(&["debug"]), (0, "debug\n".into()));
    daemon.until("the daemon logs more", || daemon.log().contains(" DEBUG ").then_some(())).await;
    assert_eq!(log_level(&["error"]), (0, "error\n".into()));
    let verified = daemon.config_command(&["verify"]);
    assert!(verified.status.success(), "{verified:?}");
    assert!(daemon.admin_command(&["verify", "--table", "public.t"]).status.success());
    let refused = daemon.admin_command(&["verify", "--table", "public.none"]);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let nothing = daemon.admin_command(&["retry"]);
    assert!(nothing.status.success(), "{nothing:?}");
    let skipped = daemon.admin_command(&["skip", "none-such"]);
    assert_eq!(skipped.status.code(), Some(1), "{skipped:?}");

    let log = daemon.log();
    let audited = |what: &str, subject: &str, outcome: &str| {
        let fields = [
            format!("what=\"{what}\""),
            format!("subject=\"{subject}\""),
            format!("outcome=\"{outcome}\""),
        ];
        log.lines()
            .filter(|line| line.contains("untorn::audit: who=\"the token's holder at 127.0.0.1:"))
            .filter(|line| fields.iter().all(|field| line.contains(field)))
            .count()
    };
    assert_eq!(audited("log-level", "untorn=loud", "failed"), 1, "{log}");
    assert_eq!(audited("log-level", "debug", "done"), 1, "{log}");
    assert_eq!(
        audited("log-level", "error", "done"),
        1,
        "no filter may hide who changed the level: {log}"
    );
    assert_eq!(audited("verify", "public.t", "done"), 2, "{log}");
    assert_eq!(audited("retry", "", "done"), 1, "{log}");
    assert_eq!(audited("skip", "none-such", "failed"), 1, "{log}");
}

/// Receiving nothing from an unreachable server does not mean that its stream is caught up.
#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_unreachable_since_the_start_lags_more_and_more() {
    let mut servers = [Postgres::start().await];
    servers[0]
        .execute("CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    assert!(daemon.terminate().success());
    servers[0].stop();
    daemon.start();
    daemon
        .until_status("the stream lags", |status| {
            status["streams"][0]["lag_seconds"].as_f64() > Some(4.0)
        })
        .await;
}

/// Downgrades: if a newer untorn wrote a format that this one does not know, this one reports that
/// and changes nothing, so the newer one can resume.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_newer_untorn_wrote_is_refused_explicitly_and_left_alone() {
    let servers = servers().await;
    servers[0].execute("INSERT INTO t VALUES ('a', 'x')").await;
    let mut daemon = Daemon::new(&format!("{}[log]\nkind = \"sqlite\"\n", source_of(&servers)));
    daemon.start();
    daemon.until_ready().await;
    assert!(daemon.terminate().success());
    let file = daemon.data().join("log.sqlite");
    let rewrite = |table: &str, version: &str| {
        let log = Connection::open(&file).unwrap();
        let sql =
            format!("UPDATE {table} SET value = CAST(x'{version}' || substr(value, 2) AS BLOB)");
        assert!(log.execute(&sql, []).unwrap() > 0, "{table} is empty");
    };
    for table in ["head", "entry"] {
        rewrite(table, "02");
        let before = std::fs::read(&file).unwrap();
        daemon.start();
        assert_eq!(daemon.until_exit().await.code(), Some(1));
        let log = daemon.log();
        let expected = "format version 2 is newer than 1, the newest that this untorn can read; run a newer untorn";
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains(expected) && last.contains("log.sqlite"), "{log}");
        assert!(std::fs::read(&file).unwrap() == before, "{table}: the file was modified");
        rewrite(table, "01");
    }
    daemon.start();
    daemon.until_ready().await;
    until_equal(&daemon, &servers, "public.t").await;
}
