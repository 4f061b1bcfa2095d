//! The transaction log on servers that are slow, silent, or set up dangerously.

use crate::tablets::cdc_source::output_text;
use axum::http::{Method, StatusCode};
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use untorn_api::txn_log::{LogError, Snapshot, TransactionLog};
use untorn_core::record::{Epoch, LogPosition};
use untorn_pg_client::Target;
use untorn_support::authority::TestCa;
use untorn_support::daemon::{Daemon, source_of};
use untorn_support::log_server::{LogKind, LogServer, log_config};
use untorn_support::postgres::{Postgres, execute};
use untorn_txn_log::limits::{LOG_ETCD_REVISIONS_MAX, LOG_RETRY_PAUSE};
use untorn_txn_log::{self as txn_log, EngineConfig, engine};

const REQUESTS: usize = 0;
const RESPONSES: usize = 1;

/// A proxy that can hold back one direction of the connections that exist, as a slow route does.
struct Proxy {
    address: String,
    accepted: Arc<AtomicUsize>,
    /// For each direction, the number of connections that are held back.
    held: watch::Sender<[usize; 2]>,
    /// How many of the held pieces of data are still to be delivered.
    pending: watch::Sender<usize>,
}

impl Proxy {
    async fn to(server: &str) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = server.to_owned();
        let (accepted, held, pending) = Default::default();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = Arc::new(Self { address, accepted, held, pending });
        let this = Arc::clone(&proxy);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let number = this.accepted.fetch_add(1, Ordering::SeqCst);
                let server = TcpStream::connect(&server).await.unwrap();
                client.set_nodelay(true).and(server.set_nodelay(true)).unwrap();
                let (requests, to_client) = client.into_split();
                let (responses, to_server) = server.into_split();
                tokio::spawn(Arc::clone(&this).copy(number, REQUESTS, requests, to_server));
                tokio::spawn(Arc::clone(&this).copy(number, RESPONSES, responses, to_client));
            }
        });
        proxy
    }

    async fn copy(
        self: Arc<Self>,
        number: usize,
        direction: usize,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
    ) {
        let mut buffer = vec![0; 64 << 10];
        let mut was_held = false;
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if number < self.held.borrow()[direction] && !std::mem::replace(&mut was_held, true) {
                self.pending.send_modify(|pending| *pending += 1);
            }
            self.held.subscribe().wait_for(|held| number >= held[direction]).await.unwrap();
            to.write_all(&buffer[..length]).await.ok();
        }
        self.pending.send_modify(|pending| *pending -= usize::from(was_held));
    }

    fn hold(&self, direction: usize) {
        self.held.send_modify(|held| held[direction] = self.accepted.load(Ordering::SeqCst));
    }

    /// Delivers what was held back, on connections that their clients have abandoned.
    async fn release(&self) {
        assert!(*self.pending.borrow() > 0);
        self.held.send_replace([0; 2]);
        self.pending.subscribe().wait_for(|pending| *pending == 0).await.unwrap();
    }
}

async fn opened(section: &str) -> (Box<dyn TransactionLog>, Epoch) {
    let mut log = engine(log_config(section)).unwrap();
    let epoch = log.open("owner").await.unwrap().epoch;
    (log, epoch)
}

async fn entries(section: &str, from: u64) -> Vec<Bytes> {
    let records = engine(log_config(section)).unwrap().read(LogPosition(from), usize::MAX).await;
    records.unwrap().into_iter().map(|record| record.entry).collect()
}

async fn hazards(section: &str) -> String {
    let found = txn_log::hazards(&log_config(section)).await.unwrap();
    let level = |is_error| if is_error { "error" } else { "warning" };
    Vec::from_iter(found.iter().map(|found| format!("{}: {found}", level(found.is_error))))
        .join("\n")
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in: {text}");
}

/// The first address accepts connections and never responds. The second loses a response, and
/// delays requests until the log has moved on.
async fn slow_requests_take_effect_once(kind: LogKind) {
    let mut server = LogServer::start(kind).await;
    let direct = server.fresh().await;
    let proxy = Proxy::to(&server.address).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let scheme = if kind == LogKind::S3 { "http://" } else { "" };
    let both = format!("{},{scheme}{}", silent.local_addr().unwrap(), proxy.address);
    let (mut log, epoch) = opened(&direct.replace(&server.address, &both)).await;

    proxy.hold(RESPONSES);
    log.append(LogPosition(1), epoch, "response lost".into()).await.unwrap();
    proxy.hold(REQUESTS);
    log.append(LogPosition(2), epoch, "request late".into()).await.unwrap();
    assert_eq!(entries(&direct, 1).await, ["response lost", "request late"]);

    let (mut successor, next_epoch) = opened(&direct).await;
    let snapshot = Snapshot { position: LogPosition(2), state: "state".into() };
    successor.write_snapshot(next_epoch, snapshot.clone()).await.unwrap();
    successor.trim(next_epoch, snapshot.position).await.unwrap();
    successor.append(LogPosition(3), next_epoch, "successor".into()).await.unwrap();
    proxy.hold(REQUESTS);
    let fenced = log.append(LogPosition(3), epoch, "fenced".into()).await;
    assert!(matches!(fenced, Err(LogError::Fenced { .. })), "{fenced:?}");
    proxy.release().await;
    let (mut last, _) = opened(&direct).await;
    assert_eq!(last.read_snapshot().await.unwrap(), Some(snapshot));
    assert_eq!(entries(&direct, 3).await, ["successor"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_postgresql_slow_requests_take_effect_once() {
    slow_requests_take_effect_once(LogKind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_etcd_slow_requests_take_effect_once() {
    slow_requests_take_effect_once(LogKind::Etcd).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_s3_slow_requests_take_effect_once() {
    slow_requests_take_effect_once(LogKind::S3).await;
}

/// Sources and replicas connect this way. The silent host's timeout would outlast the test.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_passes_a_silent_host_and_follows_a_promotion() {
    let primary = Postgres::start().await;
    let standby = primary.standby().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hosts = format!("{},127.0.0.1:{}", silent.local_addr().unwrap(), standby.port());
    let url = format!("postgres://postgres@{hosts}/postgres?connect_timeout=3600");
    let target = Target::parse("a", &url, None).unwrap();
    let (session, _) = tokio::join!(target.sql(), async {
        let _unanswered = silent.accept().await.map(std::mem::forget);
        standby.until_rows("SELECT 1 WHERE pg_promote()").await
    });
    let mut session = session.unwrap();
    // A reload must not change what the session has set, even to the value that it had anyway.
    standby.execute("ALTER SYSTEM SET bytea_output = escape").await;
    standby.execute("SELECT pg_reload_conf()").await;
    standby.until_rows("SELECT 1 WHERE current_setting('bytea_output') = 'escape'").await;
    assert_eq!(session.text("SHOW bytea_output").await.unwrap().unwrap(), "hex");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_is_not_used_again() {
    let old = Postgres::start().await;
    let mut new = old.standby().await;
    let proxy = Proxy::to(&format!("127.0.0.1:{}", old.port())).await;
    let hosts = format!("127.0.0.1:{},{}", new.port(), proxy.address);
    let section = format!("[log]\nkind = 'postgres'\nurl = 'postgres://postgres@{hosts}/postgres'");
    assert_contains(&hazards(&section).await, "warning: the primary has no synchronous standby");
    new.execute("SELECT pg_promote()").await;
    let config = log_config(&section);
    proxy.held.send_replace([usize::MAX; 2]);
    engine(config.clone()).unwrap().open("owner").await.unwrap();
    new.kill();
    proxy.held.send_replace([0; 2]);
    let refusal = engine(config).unwrap().inspect().await.unwrap_err().to_string();
    assert_contains(&refusal, "former primary, on timeline 1 instead of 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_wait_for_the_standby_is_cancelled_is_not_confirmed() {
    let primary = Postgres::start().await;
    let mut standby = primary.standby().await;
    let section = format!("[log]\nkind = 'postgres'\nurl = '{}'", primary.url("postgres"));
    primary.until_rows("SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'").await;
    assert_contains(&hazards(&section).await, "warning: the primary has no synchronous standby");
    let (mut log, epoch) = opened(&section).await;
    primary.execute("ALTER SYSTEM SET synchronous_standby_names = '*'").await;
    primary.execute("SELECT pg_reload_conf()").await;
    primary.execute("CHECKPOINT").await;
    standby.stop();

    let cancel = async {
        loop {
            primary.until_rows("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await;
        }
    };
    let write = async {
        // The second attempt finds the first one's row.
        for _ in 0..2 {
            let result = log.append(LogPosition(1), epoch, "entry".into()).await;
            assert!(matches!(result, Err(LogError::Indeterminate(_))), "{result:?}");
        }
        log.read(LogPosition(1), usize::MAX).await.unwrap_err();
        log.open("successor").await.unwrap_err();
    };
    tokio::select! { () = write => {}, () = cancel => {} }
    standby.start_server().await;
    primary.until_rows("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'").await;
    assert_eq!(log.read(LogPosition(1), usize::MAX).await.unwrap()[0].entry, "entry");
}

/// A canceled write would become visible to other daemons, although the standby lacks it.
#[tokio::test(flavor = "multi_thread")]
async fn without_its_standby_a_write_keeps_waiting_but_its_confirmations_do_not_pile_up() {
    let primary = Postgres::start().await;
    let url = primary.url("postgres");
    let section = format!("[log]\nkind = 'postgres'\nname = 'log'\nurl = '{url}'");
    let (mut log, epoch) = opened(&section).await;
    primary.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'").await;
    primary.execute("SELECT pg_reload_conf()").await;
    primary.execute("CHECKPOINT").await;

    let write = async {
        log.append(LogPosition(1), epoch, "entry".into()).await.unwrap_err();
        loop {
            log.read(LogPosition(1), usize::MAX).await.unwrap_err();
        }
    };
    let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let observe = async {
        let first = primary.until_rows(&format!("{waiting} AND query ~ '^SELECT'")).await.remove(0);
        primary.until_rows(&format!("SELECT 1 WHERE {first} NOT IN ({waiting})")).await;
    };
    tokio::select! { () = write => {}, () = observe => {} }
    assert_eq!(primary.execute(&format!("{waiting} AND query ~ 'INSERT'")).await.len(), 1);
    assert_eq!(primary.execute("SELECT count(*) FROM log.entry").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_commits_synchronously_and_its_hazards_are_named() {
    let server = LogServer::start(LogKind::Postgres).await;
    let postgres = server.postgres.as_ref().unwrap();
    let section = server.section("log");
    let guest = section.replace("postgres@", "guest@");
    postgres.execute("CREATE ROLE guest LOGIN").await;
    assert_contains(&hazards(&guest).await, "error: the user cannot create the tables");
    let (mut log, epoch) = opened(&section).await;
    let only_fsync = "warning: fsync is off, so a power failure loses the log; set fsync = on";
    assert_eq!(hazards(&section).await, only_fsync);

    postgres
        .execute(
            "ALTER TABLE log.entry ADD mode text DEFAULT current_setting('synchronous_commit')",
        )
        .await;
    postgres.execute("ALTER SYSTEM SET synchronous_commit = off").await;
    postgres.execute("SELECT pg_reload_conf()").await;
    postgres.until_rows("SELECT 1 WHERE current_setting('synchronous_commit') = 'off'").await;
    log.append(LogPosition(1), epoch, "entry".into()).await.unwrap();
    assert_eq!(postgres.execute("SELECT mode FROM log.entry").await, ["on"]);

    postgres
        .execute(
            "GRANT USAGE ON SCHEMA log TO guest; GRANT ALL ON ALL TABLES IN SCHEMA log TO guest",
        )
        .await;
    assert_contains(&hazards(&guest).await, "warning: the user cannot vacuum");
    postgres.execute("REVOKE DELETE ON log.entry FROM guest").await;
    assert_contains(&hazards(&guest).await, "error: the user lacks DELETE on entry;");

    let long = postgres.connect().await;
    let pid =
        execute(&long, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_backend_pid()").await;
    let mut heartbeats = txn_log::watch(&log_config(&section)).unwrap().unwrap();
    for _ in 0..500 {
        heartbeats.put_heartbeat("a", vec![0; 400].into()).await.unwrap();
    }
    assert_contains(&hazards(&section).await, &format!("of process {} blocks vacuum", pid[0]));
    execute(&long, "SET application_name = 'untorn'").await;
    assert_eq!(hazards(&section).await, only_fsync, "untorn's own transaction ends by itself");
    execute(&long, "ROLLBACK").await;
    assert_eq!(hazards(&section).await, only_fsync);
}

/// Calls etcd's JSON gateway.
async fn post(server: &LogServer, path: &str, body: &str) {
    let mut socket = TcpStream::connect(&server.address).await.unwrap();
    let mut response = String::new();
    let request =
        format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.read_to_string(&mut response).await.unwrap();
    assert_contains(&response, "200 OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hazards_of_etcd_are_named() {
    let server = LogServer::start_with(LogKind::Etcd, &["--bcrypt-cost=4"]).await;
    let section = server.section("log");
    let uncompacted = format!("{section}compact = false");
    assert_eq!([hazards(&section).await, hazards(&uncompacted).await], ["", ""]);
    let writers = (0..100).map(async |_| {
        let mut heartbeats = txn_log::watch(&log_config(&uncompacted)).unwrap().unwrap();
        for _ in 0..LOG_ETCD_REVISIONS_MAX / 100 {
            heartbeats.put_heartbeat("a", "1".into()).await.unwrap();
        }
    });
    join_all(writers).await;
    assert_contains(&hazards(&uncompacted).await, "has never been compacted");
    post(&server, "kv/compaction", r#"{"revision": 2}"#).await;
    assert_eq!(hazards(&uncompacted).await, "");

    for name in ["root", "reader"] {
        post(&server, "auth/user/add", &format!(r#"{{"name": "{name}", "password": "secret"}}"#))
            .await;
        post(&server, "auth/role/add", &format!(r#"{{"name": "{name}"}}"#)).await;
        post(&server, "auth/user/grant", &format!(r#"{{"user": "{name}", "role": "{name}"}}"#))
            .await;
    }
    // The keys from `log/` to `log0`.
    let grant = r#"{"name": "reader", "perm": {"permType": "READ", "key": "bG9nLw==", "range_end": "bG9nMA=="}}"#;
    post(&server, "auth/role/grant", grant).await;

    let file = server.dir.path().join("password");
    std::fs::write(&file, "secret").unwrap();
    let login = |user: &str| format!("{section}user = '{user}'\npassword_file = {file:?}");
    assert_eq!(hazards(&login("reader")).await, "");
    post(&server, "auth/enable", "{}").await;
    assert_eq!(hazards(&login("root")).await, "");
    assert_contains(&hazards(&login("reader")).await, "error: the user cannot write");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hazards_of_a_bucket_are_named() {
    let server = LogServer::start(LogKind::S3).await;
    let section = server.section("log");
    assert_eq!(hazards(&section).await, "");
    for (allowed, expected) in [
        (Method::GET, &["error: the key cannot write"][..]),
        (Method::PUT, &["warning: the bucket is versioned", "warning: the key cannot delete"]),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let strict = section.replace(&server.address, &listener.local_addr().unwrap().to_string());
        // It also limits the rate, by refusing the first two requests.
        let requests = Arc::new(AtomicUsize::new(0));
        let respond = async move |method: Method, _: Bytes| {
            let status = match requests.fetch_add(1, Ordering::SeqCst) {
                0 | 1 => StatusCode::TOO_MANY_REQUESTS,
                _ if method == allowed => StatusCode::OK,
                _ => StatusCode::FORBIDDEN,
            };
            (status, [("etag", "\"1\""), ("x-amz-version-id", "7")])
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        let found = hazards(&strict).await;
        expected.iter().for_each(|expected| assert_contains(&found, expected));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hazards_of_kafka_are_named() {
    let mut broker = LogServer::start_broker();
    let section = broker.fresh().await;
    assert_eq!(hazards(&section).await, "");
    for (change, expected) in [
        ("denied=write", "error: the user cannot write to topic"),
        ("denied=delete", "_heartbeats will grow without limit"),
        ("denied=describe", "warning: could not read the settings"),
        ("replicas=1", "has one replica"),
    ] {
        broker.ask_mock(change);
        assert_contains(&hazards(&section).await, expected);
    }
    broker.ask_mock("denied=");
    let settings = [
        "retention.ms=604800000",
        "retention.bytes=1000000",
        "cleanup.policy=compact,delete",
        "compression.type=zstd",
        "max.message.bytes=100000",
        "unclean.leader.election.enable=true",
        "min.insync.replicas=1",
    ];
    settings.iter().for_each(|setting| drop(broker.ask_mock(setting)));
    let checked = Daemon::new(&section).config_command(&["check", "--connect"]);
    assert_eq!(checked.status.code(), Some(64));
    settings.iter().for_each(|setting| assert_contains(&output_text(&checked), setting));
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_works_with_tls_sasl_quotas_and_lost_responses() {
    let mut broker = LogServer::start_broker();
    let ca = TestCa::new();
    let plain = broker.fresh().await;
    let dir = broker.dir.path().to_owned();
    ca.issue(&dir, "broker", &["127.0.0.1"], 2100);
    std::fs::write(dir.join("trusted.crt"), &ca.pem).unwrap();
    std::fs::write(dir.join("password"), "secret").unwrap();
    broker.ask_mock(&format!("certificate={}/broker", dir.display()));
    broker.ask_mock("password=secret");
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let secure =
        plain.replace("kafka://", &format!("kafka+tls://{},", silent.local_addr().unwrap()));
    let password = dir.join("password");
    let trusted = dir.join("trusted.crt");
    let secure =
        format!("{secure}user = 'u'\npassword_file = {password:?}\ntls.ca = {trusted:?}\n");
    for mechanism in ["plain", "scram-sha-256", "scram-sha-512"] {
        opened(&format!("{secure}sasl = '{mechanism}'")).await;
    }

    let (mut log, epoch) = opened(&secure).await;
    broker.ask_mock("swallow=next");
    log.append(LogPosition(1), epoch, "response lost".into()).await.unwrap();
    let repeats = broker.ask_mock("repeats");
    assert_ne!(repeats, "0");

    broker.ask_mock("throttle=50");
    let patient = log_config(&format!("{secure}request_timeout = '1m'"));
    let mut log = engine(patient.clone()).unwrap();
    log.append(LogPosition(2), epoch, "throttled".into()).await.unwrap();
    assert_eq!(entries(&secure, 1).await, ["response lost", "throttled"]);
    assert_eq!(broker.ask_mock("repeats"), repeats);
    let EngineConfig::Shared(patient) = patient else { unreachable!() };
    assert_contains(&patient.observed.failures().concat(), "raise its quota");

    broker.ask_mock("throttle=0");
    broker.ask_mock("lagging=2");
    assert_eq!(entries(&secure, 1).await, ["response lost", "throttled"]);

    drop(silent);
    broker.ask_mock("password=changed");
    let refusal = engine(log_config(&secure)).unwrap().inspect().await.unwrap_err().to_string();
    assert_contains(&refusal, "wrong password; check log.user");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_follows_its_topic_from_broker_to_broker() {
    let mut cluster = LogServer::start(LogKind::Kafka).await;
    if !cluster.is_mock() {
        return;
    }
    cluster.create_topic("log", 1).await;
    let section = cluster.section("log");
    let mut change = |request: String| assert_eq!(cluster.ask_mock(&request), "0", "{request}");
    change("leader log 1".into());
    let (mut log, epoch) = opened(&section).await;
    let mut reader = engine(log_config(&section)).unwrap();
    // Each broker in turn hands the topic over. Then each dies, and the topic briefly has no leader.
    for position in 1..=6 {
        let old = (position - 1) % 3 + 1;
        let new = position % 3 + 1;
        if position > 3 {
            change(format!("down {old}"));
            change("leader log -1".into());
        } else {
            change(format!("leader log {new}"));
        }
        let append = log.append(LogPosition(position), epoch, position.to_string().into());
        let (appended, ()) = tokio::join!(append, async {
            tokio::time::sleep(LOG_RETRY_PAUSE / 2).await;
            change(format!("leader log {new}"));
        });
        appended.unwrap();
        assert_eq!(reader.read(LogPosition(position), usize::MAX).await.unwrap().len(), 1);
        change(format!("up {old}"));
    }
    assert_eq!(entries(&section, 1).await, ["1", "2", "3", "4", "5", "6"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_kafka_leader_is_not_used_again() {
    let mut broker = LogServer::start_broker();
    let (mut log, epoch) = opened(&broker.fresh().await).await;
    broker.ask_mock("epoch=4");
    broker.ask_mock("swallow=next");
    let refusal = log.append(LogPosition(1), epoch, "entry".into()).await.unwrap_err();
    assert_contains(&refusal.to_string(), "names a former leader");
    broker.ask_mock("epoch=6");
    assert_eq!(log.inspect().await.unwrap().unwrap().last, LogPosition(1));
}

fn has_warning(status: &serde_json::Value, expected: &str) -> bool {
    status["log_warnings"].to_string().contains(expected)
}

async fn source_with_table() -> [Postgres; 1] {
    let source = Postgres::start().await;
    source
        .execute("CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    [source]
}

async fn insert_and_wait(source: &Postgres, daemon: &Daemon, id: u32) {
    source.execute(&format!("INSERT INTO t VALUES ({id})")).await;
    let scan = || daemon.scan("public.t", "safe", "csv").ok();
    daemon.until("the row", || scan().filter(|rows| rows.contains(&id.to_string()))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_retention_has_emptied_keeps_its_owner() {
    let mut broker = LogServer::start_broker();
    let section = broker.fresh().await;
    let (mut log, epoch) = opened(&section).await;
    let mut watch = txn_log::watch(&log_config(&section)).unwrap().unwrap();
    let owner = watch.poll().await.unwrap().owner.unwrap();
    log.append(LogPosition(1), epoch, "unread".into()).await.unwrap();
    broker.ask_mock("retain=0");
    assert_eq!(watch.poll().await.unwrap().owner, Some(owner));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_replaces_what_retention_has_deleted() {
    let mut broker = LogServer::start_broker();
    let source = source_with_table().await;
    let mut daemon = Daemon::new(&(source_of(&source) + &broker.fresh().await));
    broker.ask_mock("retention.ms=604800000");
    broker.ask_mock("denied=delete");
    daemon.start();
    insert_and_wait(&source[0], &daemon, 1001).await;
    daemon
        .until_status("the setting", |status| has_warning(status, "retention.ms=604800000"))
        .await;
    broker.ask_mock("retain=0");
    for id in 1002.. {
        insert_and_wait(&source[0], &daemon, id).await;
        // The refused deletion is the last step of the snapshot.
        if has_warning(&daemon.status().unwrap(), "could not delete trimmed entries") {
            break;
        }
        assert!(id < 1500, "no snapshot was written");
    }
    assert_contains(&daemon.log(), "retention has deleted records");
    assert!(daemon.terminate().success());
    broker.ask_mock("denied=");
    daemon.start();
    insert_and_wait(&source[0], &daemon, 2000).await;

    assert!(daemon.terminate().success());
    broker.ask_mock("retain=1");
    daemon.start();
    assert!(!daemon.until_exit().await.success());
    assert_contains(daemon.log().lines().last().unwrap(), "retention");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_daemon_reports_an_outage_and_does_not_resign() {
    let (mut server, source) =
        tokio::join!(LogServer::start(LogKind::Postgres), source_with_table());
    let section = format!("{}resign_after = '10ms'\n", server.section("log"));
    let mut daemon = Daemon::new(&(source_of(&source) + &section));
    daemon.start();
    insert_and_wait(&source[0], &daemon, 1001).await;
    let postgres = server.postgres.as_mut().unwrap();
    postgres.kill();
    daemon.until_status("the outage", |status| has_warning(status, "the log is unavailable")).await;
    assert_contains(&output_text(&daemon.admin_command(&["status"])), "warning: transaction log: ");
    postgres.start_server().await;
    insert_and_wait(&source[0], &daemon, 1002).await;
    assert_eq!(daemon.status().unwrap()["epoch"], "1");
}
