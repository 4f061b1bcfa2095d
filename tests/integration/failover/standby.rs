//! Several daemons on one transaction log, and moving a log to another engine.

use crate::tablets::cdc_source::{balanced_rows, cause, output_text};
use futures::future::join_all;
use std::time::Duration;
use tokio::task::{JoinSet, block_in_place};
use untorn_applier::limits::LOG_STALLED_AFTER;
use untorn_support::daemon::{Daemon, binary, free_port, json_lines, source_of, source_tablet};
use untorn_support::log_server::{LogKind, LogServer};
use untorn_support::postgres::{Postgres, execute};

/// Runs the takeover benchmark. It checks the sum of every read from both daemons, and waits until
/// the daemon that was frozen or disconnected is a standby again.
async fn the_standby_takes_over(kind: LogKind) {
    let mut server = LogServer::start(kind).await;
    let file = server.dir.path().join("log.toml");
    let quick = "heartbeat_interval = '200ms'\ntakeover_after = '1500ms'\nresign_after = '2s'";
    std::fs::write(&file, server.fresh().await + quick).unwrap();
    let cuts = usize::from(kind != LogKind::Kafka);
    let arguments = format!(
        "bench takeover --kills 1 --freezes 1 --cuts {cuts} --rest-ms 300 --steady-seconds 0 \
         --format json --log"
    );
    let output =
        block_in_place(|| binary().args(arguments.split(' ')).arg(&file).output().unwrap());
    assert!(output.status.success(), "{}", output_text(&output));
    let lines = json_lines(&output);
    assert_eq!(lines.len(), 4 + cuts);
    assert!(lines[3 + cuts]["whole_reads"].as_u64() > Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn on_postgresql_the_standby_takes_over() {
    the_standby_takes_over(LogKind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn on_etcd_the_standby_takes_over() {
    the_standby_takes_over(LogKind::Etcd).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn on_s3_the_standby_takes_over() {
    the_standby_takes_over(LogKind::S3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn on_kafka_the_standby_takes_over() {
    the_standby_takes_over(LogKind::Kafka).await;
}

/// Runs the benchmark with members of the log's cluster that are killed, frozen and cut off, in
/// random order. Each of `victims` fails `times` times in each way.
fn commits_resume_after_member_faults(cluster: &str, victims: &[&str], times: usize) {
    let arguments = format!(
        "bench takeover --cluster {cluster} --member-faults {} --kills 0 --freezes 0 --cuts 0 \
         --rest-ms 300 --steady-seconds 0 --format json",
        3 * victims.len() * times
    );
    let output = binary().args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    let mut lines = json_lines(&output).into_iter().skip(1);
    for victim in victims {
        for fault in ["killed", "frozen", "cut-off"] {
            let line = lines.next().unwrap();
            let fault = format!("{victim}-{fault}");
            assert_eq!((&line["fault"], &line["times"]), (&fault.into(), &times.into()));
        }
    }
    assert!(lines.next().unwrap()["whole_reads"].as_u64() > Some(0));
}

#[test]
#[ignore = "sustained load: tests/prove long"]
fn commits_resume_while_each_etcd_member_fails_in_each_way() {
    commits_resume_after_member_faults("etcd", &["member"], 3);
}

#[test]
#[ignore = "sustained load: tests/prove long"]
fn commits_resume_while_each_postgresql_server_fails_in_each_way() {
    commits_resume_after_member_faults("postgres", &["member", "standby"], 1);
}

/// Two servers with continuous transfers between them, and a tablet server.
struct Bank {
    _transfers: JoinSet<()>,
    servers: Vec<Postgres>,
    tablets: (Daemon, u16),
}

impl Bank {
    async fn open() -> Self {
        let servers = join_all([Postgres::start(), Postgres::start()]).await;
        let sessions = join_all(servers.iter().map(Postgres::connect)).await;
        for (id, session) in sessions.iter().enumerate() {
            let table = "CREATE TABLE accounts (id int PRIMARY KEY, balance int); CREATE PUBLICATION \
                 untorn FOR ALL TABLES";
            execute(session, &format!("{table}; INSERT INTO accounts VALUES ({id}, 0)")).await;
        }
        let mut transfers = JoinSet::new();
        transfers.spawn(async move {
            for n in 0..i32::MAX {
                for (session, by) in sessions.iter().zip([1, -1]) {
                    execute(
                        session,
                        &format!(
                            "BEGIN; UPDATE accounts SET balance = balance + {by}; PREPARE \
                             TRANSACTION 't{n}'"
                        ),
                    )
                    .await;
                }
                for session in &sessions {
                    execute(session, &format!("COMMIT PREPARED 't{n}'")).await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Self { _transfers: transfers, servers, tablets: Daemon::tablets(&["r0"]) }
    }

    /// Returns the configuration, with `source` inserted into the `[source]` section and `more`
    /// appended.
    fn sections(&self, source: &str, more: &str) -> String {
        let source =
            source_of(&self.servers).replace("[source]\n", &format!("[source]\n{source}\n"));
        let port = self.tablets.1;
        format!(
            "{source}[replica]\nkind = 'grpc'\n[[replica.tablets]]\nname = 'r0'\nurl = \
             'http://127.0.0.1:{port}'\n{more}"
        )
    }
}

fn started(sections: &str) -> Daemon {
    let mut daemon = Daemon::new(sections);
    daemon.start();
    daemon
}

/// Waits until new transfers become visible on one of `daemons`, and returns its index.
async fn until_progress(daemons: &[Daemon]) -> usize {
    let read = || {
        daemons
            .iter()
            .enumerate()
            .find_map(|(index, daemon)| Some((balanced_rows(daemon, 0)?, index)))
    };
    let mut last = daemons[0].until("a read", read).await;
    for _ in 0..2 {
        last =
            daemons[0].until("more transfers", || read().filter(|(rows, _)| *rows != last.0)).await;
    }
    last.1
}

fn copy(from: &Daemon, to: &Daemon) -> String {
    output_text(&block_in_place(|| {
        binary().args(["log", "copy"]).args([from.config(), to.config()]).output().unwrap()
    }))
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in: {text}");
}

/// Asserts that both `check` and `run` refuse the daemon's configuration with the `expected`
/// message.
async fn assert_refused(daemon: &mut Daemon, expected: &str) {
    let checked = daemon.config_command(&["check", "--connect"]);
    assert_eq!(checked.status.code(), Some(64), "{}", output_text(&checked));
    assert_contains(&output_text(&checked), expected);
    daemon.start();
    assert!(!daemon.until_exit().await.success());
    assert_contains(&daemon.log(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_moves_from_sled_to_etcd_and_under_its_leader_to_postgresql() {
    let (bank, mut etcd, postgres) = tokio::join!(
        Bank::open(),
        LogServer::start(LogKind::Etcd),
        LogServer::start(LogKind::Postgres)
    );
    let mut sled = [started(&bank.sections("", ""))];
    let mut pair = [(); 2].map(|()| Daemon::new(&bank.sections("", &etcd.section("log"))));
    until_progress(&sled).await;
    sled[0].kill();
    assert_refused(&mut pair[0], "there is no transaction log here").await;
    assert_contains(&copy(&sled[0], &pair[0]), "continues after epoch 2");
    assert_contains(&copy(&sled[0], &pair[0]), "already");
    assert_refused(&mut sled[0], "it has moved to etcd").await;
    pair.iter_mut().for_each(Daemon::start);
    until_progress(&pair).await;
    etcd.restart().await;
    until_progress(&pair).await;

    let mut last = [Daemon::new(&bank.sections("", &postgres.section("log")))];
    assert_contains(&copy(&sled[0], &last[0]), "copy it from there");
    last[0]
        .until("the move", || copy(&pair[0], &last[0]).contains("continues after").then_some(()))
        .await;
    for daemon in &mut pair {
        assert!(!daemon.until_exit().await.success());
        assert_contains(&daemon.log(), "it has moved to postgres");
    }
    // Simulate an interruption of the command after it marked the old log as moved.
    let server = postgres.postgres.as_ref().unwrap();
    server.execute("DROP SCHEMA log CASCADE").await;
    assert_contains(&copy(&pair[0], &last[0]), "continues after");
    last[0].start();
    until_progress(&last).await;
    server.execute("ALTER TABLE log.entry ADD CONSTRAINT full_up CHECK (false) NOT VALID").await;
    let refusal = last[0]
        .until("the status reports it", || cause(&last[0].status()?, "waiting", "full_up"))
        .await;
    assert_contains(&refusal, "the transaction log is not accepting writes");
    assert!(
        last[0].status().unwrap()["safe_time_lag_seconds"].as_f64()
            >= Some(LOG_STALLED_AFTER.as_secs_f64())
    );
    server.execute("ALTER TABLE log.entry DROP CONSTRAINT full_up").await;
    until_progress(&last).await;
    assert!(last[0].admin_command(&["verify"]).status.success());
    for daemon in [&sled[0], &pair[0], &last[0]] {
        assert_contains(
            &output_text(&daemon.config_command(&["log", "verify"])),
            "every invariant holds",
        );
    }
    assert_contains(&output_text(&sled[0].config_command(&["log", "dump"])), "Decision");
    assert!(json_lines(&last[0].config_command(&["log", "dump", "--format", "json"]))[0]["items"][0]["Opened"].is_object());

    // A clean stop may take a snapshot, and leave no entry to lose.
    last[0].kill();
    server
        .execute("DELETE FROM log.entry WHERE position > (SELECT min(position) FROM log.entry)")
        .await;
    assert_refused(&mut last[0], "such as a restored backup").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_who_leads_and_a_poller_follows_the_successor() {
    let (bank, log) = tokio::join!(Bank::open(), LogServer::start(LogKind::Directory));
    let ports = [free_port(), free_port()];
    let section = log.section("log");
    let mut pair = ports.map(|port| {
        started(&bank.sections(
            "poll = ['shard-a']",
            &format!("{section}[leader]\nlisten = '127.0.0.1:{port}'\n"),
        ))
    });
    let urls = ports.map(|port| format!("http://127.0.0.1:{port}")).join(",");
    let _poller =
        started(&bank.sections("poll = ['shard-b']", &format!("[leader]\nurl = '{urls}'\n")));
    let leader = until_progress(&pair).await;
    pair.swap(0, leader);
    for daemon in &pair {
        daemon
            .until("the roster", || {
                output_text(&daemon.admin_command(&["status"]))
                    .contains(") is next in line")
                    .then_some(())
            })
            .await;
        daemon
            .until("its metric", || {
                daemon.metrics().contains("untorn_eligible_standbys 1").then_some(())
            })
            .await;
    }
    for command in [&["retry"][..], &["explain", "t1"], &["scan", "--table", "accounts"]] {
        let output = pair[1].admin_command(command);
        assert!(!output.status.success());
        assert_contains(&output_text(&output), "this is a standby");
    }
    pair[0].signal("STOP");
    until_progress(&pair[1..]).await;
    pair[0].signal("CONT");
    pair[0]
        .until("the status reports it", || pair[0].log().contains("leads no more").then_some(()))
        .await;
    assert!(pair[1].terminate().success());
    until_progress(&pair[..1]).await;

    let embedded = log.section("embedded");
    let first = started(&embedded);
    first.until_ready().await;
    assert_refused(&mut Daemon::new(&embedded), "a second daemon cannot use this transaction log")
        .await;
    assert_refused(
        &mut Daemon::new(&bank.sections("", &embedded)),
        "found a different transaction log",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_takes_the_log_without_the_tablets_or_with_too_few_servers() {
    let (mut bank, log) = tokio::join!(Bank::open(), LogServer::start(LogKind::Directory));
    let until_status_contains = async |daemon: &Daemon, expected: &str| {
        daemon
            .until(expected, || {
                output_text(&daemon.admin_command(&["status"])).contains(expected).then_some(())
            })
            .await;
    };
    let section = log.section("log");
    bank.tablets.0.kill();
    let mut leader = [started(&bank.sections("", &section))];
    until_status_contains(&leader[0], "cannot take over: no replica tablet responds").await;
    assert_contains(
        &output_text(&leader[0].config_command(&["log", "verify"])),
        "there is no transaction log",
    );
    bank.tablets.0.start();
    until_progress(&leader).await;

    let stale = started(
        &bank
            .sections("", &section)
            .replace(&source_tablet("shard-b", &bank.servers[1].url("postgres")), ""),
    );
    until_status_contains(&stale, "the configuration is missing source server shard-b").await;
    assert!(leader[0].terminate().success());
    until_status_contains(&stale, "leader:  none").await;
    leader[0].start();
    until_progress(&leader).await;
    assert!(!stale.log().contains("this daemon is now the leader"), "{}", stale.log());
}
