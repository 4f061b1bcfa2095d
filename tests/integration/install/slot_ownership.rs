//! An installation drops its own slots when it is retired or a server is removed, and never
//! another's.

use std::time::Duration;
use untorn_support::daemon::{Daemon, source_of};
use untorn_support::log_server::{LogKind, LogServer};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::tables::until_equal;

pub async fn servers<const N: usize>() -> [Postgres; N] {
    let mut servers = Vec::new();
    for id in 0..N {
        let server = Postgres::start().await;
        server
            .execute(&format!("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES ({id})"))
            .await;
        server.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
        servers.push(server);
    }
    servers.try_into().ok().unwrap()
}

pub fn on_tablet_server(port: u16) -> String {
    format!(
        "[replica]\nkind = 'grpc'\n[[replica.tablets]]\nname = 'r0'\nurl = 'http://127.0.0.1:{port}'\n"
    )
}

/// Starts a daemon as the chart does.
fn start(daemon: &mut Daemon) {
    daemon.start_under(&["env".into(), "UNTORN_DROP_REMOVED_SLOTS=true".into()]);
}

async fn started(sections: &str) -> Daemon {
    let mut daemon = Daemon::new(sections);
    start(&mut daemon);
    daemon
}

fn restart(daemon: &mut Daemon, sections: &str) {
    assert!(daemon.terminate().success());
    daemon.reconfigure(sections);
    start(daemon);
}

pub async fn until_state(daemon: &Daemon, state: &str) -> serde_json::Value {
    daemon.until_status(state, |status| status["replication"]["state"] == state).await
}

/// Asserts the exit code of a command with the daemon's configuration, and part of its output.
#[track_caller]
pub fn assert_prints(daemon: &Daemon, command: &str, code: i32, part: &str) -> String {
    let output = daemon.config_command(&command.split(' ').collect::<Vec<_>>());
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && text.contains(part), "{}: {text}", output.status);
    text
}

async fn slot_count(server: &Postgres) -> usize {
    server.execute("SELECT slot_name FROM pg_replication_slots").await.len()
}

async fn until_slots_are(servers: &[Postgres], condition: &str) {
    for server in servers {
        server.until_rows(&format!("SELECT FROM pg_replication_slots WHERE {condition}")).await;
    }
}

async fn until_no_slot(server: &Postgres) {
    server.until_rows("SELECT WHERE NOT EXISTS (SELECT FROM pg_replication_slots)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_installation_retires_only_its_own_slots_and_only_all_of_them() {
    let mut shards: [_; 2] = servers().await;
    let mut first = started(&source_of(&shards)).await;
    until_state(&first, "running").await;
    assert_prints(&first, "source retire --timeout 1s", 1, "untorn is running");

    // The same configuration on another volume, while the first is running and while it is paused.
    let mut twin = started(&source_of(&shards)).await;
    until_state(&twin, "stopped").await;
    twin.kill();
    assert_prints(&twin, "source retire", 0, "slot \"shard_b\": not created by this installation");
    assert!(first.terminate().success());
    until_slots_are(&shards, "NOT active").await;
    assert_prints(&twin, "source retire", 1, "has no record of creating it");

    shards[1].stop();
    let text = assert_prints(&first, "source retire", 1, "2 of 2 slots were not dropped");
    assert!(text.contains("SELECT pg_drop_replication_slot('shard_b');"), "{text}");
    shards[1].start_server().await;
    shards[0].execute("INSERT INTO t VALUES (7)").await;
    start(&mut first);
    until_equal(&first, &shards, "public.t").await;
    first.kill();
    assert_prints(&first, "source retire", 0, "slot \"shard_a\": dropped");
    assert_eq!((slot_count(&shards[0]).await, slot_count(&shards[1]).await), (0, 0));

    // The first one's log still lists slots of these names.
    start(&mut twin);
    until_state(&twin, "running").await;
    assert!(twin.terminate().success());
    until_slots_are(&shards, "NOT active").await;
    assert_prints(&first, "source retire", 1, "has no record of creating it");
    assert_eq!((slot_count(&shards[0]).await, slot_count(&shards[1]).await), (1, 1));

    let missing = format!("{}password_file = '/nonexistent'\n", source_of(&shards));
    assert_prints(&Daemon::new(&missing), "source retire", 0, "nothing to drop");
    twin.reconfigure(&missing);
    assert_prints(&twin, "source retire", 64, "SELECT pg_drop_replication_slot('shard_a');");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_a_killed_daemon_was_creating_is_retired() {
    let shards: [_; 1] = servers().await;
    let open = shards[0].connect().await;
    execute(&open, "BEGIN; INSERT INTO t VALUES (7)").await;
    let mut daemon = started(&source_of(&shards)).await;
    until_slots_are(&shards, "confirmed_flush_lsn IS NULL").await;
    daemon.kill();
    shards[0]
        .until_rows("SELECT WHERE NOT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory')")
        .await;
    assert_prints(&daemon, "source retire", 0, "slot \"shard_a\"");
    execute(&open, "COMMIT").await;
    assert_eq!(slot_count(&shards[0]).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_server_s_slot_is_dropped_or_reported() {
    let mut shards: [_; 3] = servers().await;
    let mut daemon = started(&source_of(&shards).replace("postgres@", "postgres:hunter2@")).await;
    until_state(&daemon, "running").await;
    assert!(
        !std::fs::read_to_string(daemon.data().join("slots.json")).unwrap().contains("hunter2")
    );

    shards[1].stop();
    shards[2].stop();
    daemon.remove_source("shard-b");
    daemon.remove_source("shard-c");
    restart(&mut daemon, &source_of(&shards[..1]));
    let left = |status: &serde_json::Value| {
        let problems = status["replication"]["troubles"].as_array().unwrap().iter();
        let left = problems.filter(|problem| problem["kind"] == "slot-left");
        left.map(|problem| problem["server"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    daemon.until_status("both are reported", |status| left(status) == ["shard-b", "shard-c"]).await;
    until_state(&daemon, "degraded").await;
    let series = "untorn_server_problems{kind=\"slot-left\",server=\"shard-b\"} 1";
    assert!(daemon.metrics().contains(series), "{}", daemon.metrics());

    shards[1].start_server().await;
    until_no_slot(&shards[1]).await;
    assert_prints(&daemon, "source forget --server shard-a", 1, "is not a removed server");
    assert_prints(&daemon, "source forget --server shard-c", 0, "forgotten");
    until_state(&daemon, "running").await;
    assert!(!daemon.metrics().contains("untorn_server_problems{"), "{}", daemon.metrics());

    // The last server's stream remains in the log, and needs its slot when it is configured again.
    restart(&mut daemon, "");
    daemon.until_status("it is reported", |status| left(status) == ["shard-a"]).await;
    restart(&mut daemon, &source_of(&shards[..2]));
    shards[0].execute("INSERT INTO t VALUES (7)").await;
    until_equal(&daemon, &shards[..2], "public.t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_removes_a_server_and_a_shared_log_proves_no_ownership() {
    let shards: [_; 2] = servers().await;
    let mut server = LogServer::start(LogKind::Etcd).await;
    let log = server.fresh().await;
    let (_tablets, port) = Daemon::tablets(&["r0"]);
    let config = |count: usize, port| {
        format!("{}{}{}", source_of(&shards[..count]), on_tablet_server(port), log)
    };
    let mut one = started(&config(2, port)).await;
    until_state(&one, "running").await;
    let mut two = started(&config(2, port)).await;
    until_state(&two, "standby").await;

    two.remove_source("shard-b");
    restart(&mut two, &config(1, port));
    let is_eligible = |status: &serde_json::Value| {
        let standbys = status["leadership"]["standbys"].as_array().unwrap();
        status["leadership"]["leader"].is_object()
            && standbys.iter().any(|one| one["obstacle"].is_null())
    };
    two.until_status("it could take over", is_eligible).await;
    // Longer than its attempts are apart.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(is_eligible(&two.status().unwrap()));
    assert_eq!(slot_count(&shards[1]).await, 1, "the leader still reads it");
    one.remove_source("shard-b");
    restart(&mut one, &config(1, port));
    until_no_slot(&shards[1]).await;
    let list = one.data().join("slots.json");
    let is_forgotten = || !std::fs::read_to_string(&list).unwrap().contains("shard-b");
    one.until("the standby's list is current", || is_forgotten().then_some(())).await;

    assert!(one.terminate().success());
    until_state(&two, "running").await;
    assert_prints(&one, "source retire --timeout 1s", 1, "is still running");
    assert!(two.terminate().success());
    until_slots_are(&shards[..1], "NOT active").await;

    // The same values in another namespace: the same log, but other tablet servers.
    let (_other_tablets, other_port) = Daemon::tablets(&["r0"]);
    let mut twin = started(&config(1, other_port)).await;
    assert!(!twin.until_exit().await.success());
    assert_prints(&twin, "source retire", 1, "has no record of creating it");
    assert_prints(&one, "source retire", 0, "slot \"shard_a\": dropped");
}
