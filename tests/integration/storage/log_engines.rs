//! The transaction log on real servers.

use bytes::Bytes;
use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::time::Duration;
use untorn_api::txn_log::{LogError, Snapshot, TransactionLog};
use untorn_core::record::{Epoch, LogPosition};
use untorn_support::log_server::{LogKind, LogServer, log_config};
use untorn_support::process::free_port;
use untorn_txn_log::conformance::{CASES, Storage, Suite};
use untorn_txn_log::{EngineConfig, FaultRates, MemoryLog, engine, watch};

struct Shared(EngineConfig);

impl Storage for Shared {
    fn log(&self) -> Box<dyn TransactionLog> {
        engine(self.0.clone()).unwrap()
    }

    fn shared(&self) -> bool {
        true
    }
}

async fn fresh(server: &mut LogServer) -> Shared {
    Shared(log_config(&server.fresh().await))
}

async fn conforms(kind: LogKind) {
    let server = &mut LogServer::start(kind).await;
    for (name, case) in CASES {
        let is_large =
            ["entries_of_any_size_come_back", "a_snapshot_replaces_the_one_before"].contains(name);
        for faults in [FaultRates::NONE, FaultRates::MANY] {
            if !(is_large && kind == LogKind::Kafka && server.is_mock()) {
                println!("{name}, {faults:?}");
                case(Suite { storage: &fresh(server).await, faults, seed: 37 }).await;
            }
        }
    }
    behaves_like_compare_and_set(&fresh(server).await).await;
    one_contender_takes_over_and_has_all_acknowledged_entries(&fresh(server).await).await;
    heartbeats_are_seen_without_taking_the_log(&fresh(server).await).await;
    what_was_acknowledged_outlives_the_server(&fresh(server).await, server).await;
    if kind != LogKind::Directory {
        let nowhere =
            server.section("log").replace(&server.address, &format!("127.0.0.1:{}", free_port()));
        assert_refused(&nowhere, "check its address in [log]").await;
    }
}

/// Several owners that are unaware of each other act on their own last known state. Every result
/// must match that of an in-memory log.
async fn behaves_like_compare_and_set(storage: &Shared) {
    let random = &mut SmallRng::seed_from_u64(1);
    let mut model = MemoryLog::default();
    let mut owners = [(); 3].map(|()| (storage.log(), Epoch(0), LogPosition(0)));
    for step in 0..200 {
        let (log, epoch, last) = &mut owners[random.random_range(0..3)];
        let action = if *epoch == Epoch(0) { 0 } else { random.random_range(0..12) };
        let bytes = Bytes::from(step.to_string());
        let mut results = Vec::new();
        let own_epoch = *epoch;
        let position = *last;
        for log in [log.as_mut(), &mut model as &mut dyn TransactionLog] {
            results.push(match action {
                0 => format!(
                    "{:?}",
                    log.open("owner")
                        .await
                        .map(|opened| (opened.epoch, opened.last))
                        .inspect(|now| (*epoch, *last) = *now)
                ),
                1 | 2 => format!(
                    "{:?}",
                    (
                        log.write_snapshot(own_epoch, Snapshot { position, state: bytes.clone() })
                            .await,
                        log.trim(own_epoch, position).await
                    )
                ),
                3 => format!(
                    "{:?}",
                    (log.read_snapshot().await, log.read(position, usize::MAX).await)
                ),
                4 => format!("{:?}", log.append(position, own_epoch, bytes.clone()).await),
                _ => format!(
                    "{:?}",
                    log.append(position.next(), own_epoch, bytes.clone())
                        .await
                        .inspect(|position| *last = *position)
                ),
            });
        }
        assert_eq!(results[0], results[1], "step {step}");
    }
}

/// An owner keeps appending while three contenders try to take over at once.
async fn one_contender_takes_over_and_has_all_acknowledged_entries(storage: &Shared) {
    let mut owner = storage.log();
    let mut opened = owner.open_after("owner", None).await.unwrap();
    for _ in 0..8 {
        let acknowledged = Cell::new(opened.last);
        let appending = async {
            for count in 0.. {
                // Each contender reads the entire log, and the mock cluster serves one record per
                // request.
                if count > 50 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                match owner.append(acknowledged.get().next(), opened.epoch, "entry".into()).await {
                    Ok(at) => acknowledged.set(at),
                    Err(error) => {
                        return assert!(matches!(error, LogError::Fenced { .. }), "{error}");
                    }
                }
            }
        };
        let contend = async |mut log: Box<dyn TransactionLog>| match log
            .open_after("rival", Some(opened.epoch))
            .await
        {
            Err(LogError::Fenced { .. }) => None,
            won => Some((log, won.unwrap())),
        };
        let ((), contenders) =
            tokio::join!(appending, join_all([(); 3].map(|()| contend(storage.log()))));
        let mut winners = Vec::from_iter(contenders.into_iter().flatten());
        assert_eq!(winners.len(), 1);
        (owner, opened) = winners.remove(0);
        assert_eq!(opened.last, acknowledged.get());
    }
}

async fn heartbeats_are_seen_without_taking_the_log(storage: &Shared) {
    let [mut one, mut other] = [(); 2].map(|()| watch(&storage.0).unwrap().unwrap());
    assert_eq!(one.poll().await.unwrap(), Default::default());
    for (daemon, heartbeat) in [("a", "1"), ("b", "2"), ("a", "3")] {
        other.put_heartbeat(daemon, heartbeat.into()).await.unwrap();
    }
    other.remove_heartbeat("b").await.unwrap();
    storage.log().open_after("a", None).await.unwrap();
    let seen = one.poll().await.unwrap();
    assert_eq!(
        (seen.owner, seen.heartbeats),
        (Some((Epoch(1), "a".into())), [("a".into(), "3".into())].into())
    );
}

async fn what_was_acknowledged_outlives_the_server(storage: &Shared, server: &mut LogServer) {
    let mut log = storage.log();
    let epoch = log.open("owner").await.unwrap().epoch;
    log.append(LogPosition(1), epoch, "before".into()).await.unwrap();
    server.restart().await;
    for _ in 0..100 {
        match log.append(LogPosition(2), epoch, "after".into()).await {
            Err(LogError::Indeterminate(_) | LogError::Unavailable(_)) => {
                tokio::time::sleep(Duration::from_millis(100)).await
            }
            _ => break,
        }
    }
    let entries = storage.log().read(LogPosition(1), usize::MAX).await.unwrap();
    assert_eq!(Vec::from_iter(entries.into_iter().map(|record| record.entry)), ["before", "after"]);
}

async fn assert_refused(section: &str, expected: &str) {
    let message = engine(log_config(section)).unwrap().open("owner").await.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

/// Appends `mib` MiB. If `trims` is set, writes a snapshot and trims the log after each MiB.
async fn fill(section: &str, mib: u64, trims: bool) -> Result<(), LogError> {
    let mut log = engine(log_config(section))?;
    let entry = Bytes::from(vec![7; 256 << 10]);
    let epoch = log.open("owner").await?.epoch;
    for position in (1..=mib * 4).map(LogPosition) {
        log.append(position, epoch, entry.clone()).await?;
        if trims && position.0 % 4 == 0 {
            log.write_snapshot(epoch, Snapshot { position, state: entry.clone() }).await?;
            log.trim(epoch, position).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_conforms() {
    conforms(LogKind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_conforms() {
    conforms(LogKind::Etcd).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_conforms() {
    conforms(LogKind::S3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_objects_conforms() {
    conforms(LogKind::Directory).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_conforms() {
    conforms(LogKind::Kafka).await;
}

/// Covers what librdkafka's mock cluster cannot: large values, and trimming.
#[tokio::test(flavor = "multi_thread")]
async fn kafka_conforms_on_a_broker_that_deletes_records() {
    let broker = &mut LogServer::start_broker();
    for (name, case) in CASES {
        println!("{name}");
        case(Suite { storage: &fresh(broker).await, faults: FaultRates::NONE, seed: 37 }).await;
    }
    behaves_like_compare_and_set(&fresh(broker).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_stays_small_and_reports_errors() {
    let server = LogServer::start(LogKind::Postgres).await;
    let postgres = server.postgres.as_ref().unwrap();
    fill(&server.section("log"), 24, true).await.unwrap();
    assert_eq!(
        postgres.execute("SELECT pg_total_relation_size('log.entry') + pg_total_relation_size('log.part') < 8e6").await,
        ["t"]
    );
    postgres
        .execute(
            "CREATE ROLE guest LOGIN; CREATE SCHEMA blog; CREATE TABLE blog.entry (title text)",
        )
        .await;
    assert_refused(&server.section("blog"), "specify a different log.name").await;
    for name in ["log", "new"] {
        assert_refused(
            &server.section(name).replace("postgres@", "guest@"),
            "make the user the owner of the schema",
        )
        .await;
    }
    assert_refused(&server.section("log").replace("postgres@", "nobody@"), "check the user").await;
    assert_refused(&server.section("log").replace("/postgres?", "/other?"), "create the database")
        .await;
    postgres.execute("UPDATE log.head SET manifest = set_byte(manifest, 4, 200)").await;
    assert_refused(&server.section("log"), "newer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_stays_below_its_quota_and_nospace_is_named() {
    let server = LogServer::start_with(LogKind::Etcd, &["--quota-backend-bytes=33554432"]).await;
    fill(&server.section("trimmed"), 48, true).await.unwrap();
    let message = fill(&server.section("growing"), 128, false).await.unwrap_err().to_string();
    assert!(message.contains("alarm disarm"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_stays_small_and_reports_errors() {
    let mut server = LogServer::start(LogKind::S3).await;
    let section = server.section("log");
    fill(&section, 6, true).await.unwrap();
    let counts = ["log/entry", "log/part", "log/root"].map(|dir| server.count_objects(dir));
    assert_eq!(counts, [0, 1, 4]);
    assert_refused(&section.replace("s3://logs", "s3://others"), "create the bucket").await;
    // The mock server does not check signatures.
    if !server.is_mock() {
        std::fs::write(server.dir.path().join("password"), "wrong").unwrap();
        assert_refused(&section, "check log.user and log.password_file").await;
    }

    // An object store that lists nothing and accepts every PUT.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let careless = section.replace(&server.address, &listener.local_addr().unwrap().to_string());
    let routes =
        axum::Router::new().fallback(async |_: Bytes| ([("etag", "\"1\"")], "<ListBucketResult/>"));
    tokio::spawn(axum::serve(listener, routes).into_future());
    assert_refused(&careless, "does not support conditional put").await;
    let heartbeat_result =
        watch(&log_config(&careless)).unwrap().unwrap().put_heartbeat("a", "1".into()).await;
    assert!(matches!(heartbeat_result, Err(LogError::Unusable(_))), "{heartbeat_result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_missing_or_has_two_partitions_is_refused() {
    let mut server = LogServer::start(LogKind::Kafka).await;
    let name = format!("wide{}", rand::random::<u32>());
    server.fresh().await;
    assert_refused(&server.section(&name), "--create --topic").await;
    server.create_topic(&name, 2).await;
    assert_refused(&server.section(&name), "has 2 partitions").await;
}
