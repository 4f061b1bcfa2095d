//! untorn as several processes: a leader served over gRPC, pullers, and tablet servers on both
//! sides, each killed at a random time. Readers must always see transactions atomically, and in the
//! end everything must be present exactly once.

use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use untorn_api::limits::GRPC_KEEPALIVE_MS;
use untorn_control::admin::client::{AdminClient, ClientError};
use untorn_control::admin::scan::ScanAt;
use untorn_control::status::explain::Cause;
use untorn_control::status::{Status, StreamHealth, StreamStatus};
use untorn_core::record::HybridTime;
use untorn_support::constellation::Deployment;
use untorn_support::process::Process;
use untorn_support::upstream::{ACCOUNTS, History, TABLE, TOTAL, Transaction, home};

/// Each account's balance and its commit time.
type Balances = BTreeMap<usize, (i64, HybridTime)>;

async fn scan(url: &str, at: ScanAt) -> Result<Balances, ClientError> {
    let mut rows = AdminClient::connect(url).await?.scan(TABLE, at).await?;
    let mut seen = Balances::new();
    while let Some(page) = rows.next().await? {
        for row in page {
            let number = |cell: usize| {
                std::str::from_utf8(row.cells[cell].as_ref().unwrap())
                    .unwrap()
                    .parse::<i64>()
                    .unwrap()
            };
            assert!(
                seen.insert(number(0) as usize, (number(1), row.time)).is_none(),
                "a row appears twice"
            );
        }
    }
    Ok(seen)
}

/// Checks that `safe` returns the source's state after some transaction, and never an earlier state
/// than before.
fn check_safe(seen: &Balances, before: &mut HybridTime, history: &History) {
    let newest = seen.values().map(|(_, time)| *time).max().unwrap_or(HybridTime::MIN);
    assert!(newest >= *before, "safe time moved backward from {before} to {newest}");
    *before = newest;
    let balances: BTreeMap<_, _> =
        seen.iter().map(|(account, (balance, _))| (*account, *balance)).collect();
    assert_eq!(
        balances,
        history.at(newest),
        "a safe read returned a state that the source never had"
    );
    assert!(seen.is_empty() || (seen.len() == ACCOUNTS && balances.values().sum::<i64>() == TOTAL));
}

/// Checks that `latest` is atomic, although it promises no order: if one write of a transaction is
/// visible, no account that it wrote has an older version. A later read must never return an older
/// version either.
fn check_latest(seen: &Balances, before: &mut Balances, history: &History) {
    for (account, (_, time)) in seen {
        let Some(written) = history.written_at(*time) else {
            panic!("nothing was committed at {time}")
        };
        for other in written {
            let visible_time = seen.get(&other).map_or(HybridTime::MIN, |(_, time)| *time);
            assert!(
                visible_time >= *time,
                "torn: account {account} is at {time}, account {other} at {visible_time}"
            );
        }
    }
    for (account, (_, time)) in &*before {
        let visible_time = seen.get(account).map_or(HybridTime::MIN, |(_, time)| *time);
        assert!(
            visible_time >= *time,
            "latest moved backward: account {account} was at {time}, now at {visible_time}"
        );
    }
    before.clone_from(seen);
}

/// Spawns a task that reads and checks continuously. Also returns a counter of successful reads.
fn audit(url: String, history: Arc<History>) -> (JoinHandle<()>, Arc<AtomicU64>) {
    let reads = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&reads);
    let auditor = tokio::spawn(async move {
        let mut safe = HybridTime::MIN;
        let mut latest = Balances::new();
        loop {
            if let Ok(seen) = scan(&url, ScanAt::Safe).await {
                check_safe(&seen, &mut safe, &history);
                counted.fetch_add(1, Ordering::Relaxed);
            }
            if let Ok(seen) = scan(&url, ScanAt::Latest).await {
                check_latest(&seen, &mut latest, &history);
                counted.fetch_add(1, Ordering::Relaxed);
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    (auditor, reads)
}

/// Asserts that nothing is lost or duplicated, and that the final state equals the source's.
async fn assert_equal(world: &Deployment) {
    let versions = world.upstream.history.versions();
    assert!(
        world.upstream.stored().await == versions,
        "the source tablets do not contain what was committed"
    );
    let replicated = world.replicated().await;
    let lost: Vec<_> =
        versions.iter().filter(|(at, balance)| replicated.get(at) != Some(balance)).collect();
    let spurious: Vec<_> =
        replicated.iter().filter(|(at, balance)| versions.get(at) != Some(balance)).collect();
    assert!(lost.is_empty() && spurious.is_empty(), "lost: {lost:?}\nspurious: {spurious:?}");
    assert_all_visible(world, &world.at.admin_url()).await;
}

/// Asserts that `safe` and `latest` equal the source's final state, row by row and including commit
/// times.
async fn assert_all_visible(world: &Deployment, url: &str) {
    let mut newest = Balances::new();
    for ((account, time), balance) in world.upstream.history.versions() {
        newest.insert(account, (balance, time));
    }
    assert_eq!(scan(url, ScanAt::Safe).await.unwrap(), newest);
    assert_eq!(scan(url, ScanAt::Latest).await.unwrap(), newest);
}

/// Waits until transaction `number` is waiting because of `cause`, and returns the tablet that it
/// waits for.
async fn until_waits_for(url: &str, number: u64, cause: Cause) -> Option<String> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let mut client = AdminClient::connect(url).await.unwrap();
        // The source names each transaction by its number, as eight bytes.
        let found = client.explain(&format!("{number:016x}")).await;
        if let Ok(found) = &found
            && let Some(waits_for) = found
                .iter()
                .find_map(|known| known.waits_for.as_ref().filter(|waits| waits.cause == cause))
        {
            return waits_for.tablet.clone();
        }
        assert!(Instant::now() < deadline, "no transaction ever waited for {cause:?}: {found:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

fn random_duration(max_ms: u64) -> Duration {
    Duration::from_millis(rand::rng().random_range(0..max_ms))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "sustained load: tests/prove long"]
async fn every_process_may_be_killed_and_nothing_is_torn_lost_or_repeated() {
    let mut world = Deployment::start();
    world.chain();
    let first = world.at.admin_url();
    let second = world.at.chained_url();
    world.caught_up(&first).await;
    let auditors =
        [&first, &second].map(|url| audit(url.clone(), Arc::clone(&world.upstream.history)));
    let check = |world: &Deployment| {
        assert!(
            auditors.iter().all(|(task, _)| !task.is_finished()),
            "an auditor found a violation\n{}",
            world.log_tails()
        );
    };
    for killed in 0..world.processes.len() {
        world.processes[killed].kill();
        sleep(random_duration(800)).await;
        world.processes[killed].start();
        sleep(random_duration(1_500)).await;
        check(&world);
    }
    // Two at once: the leader and a replica tablet, a puller and its source, …
    for pair in [[0, 8], [1, 4], [0, 2], [6, 9], [0, 1], [7, 10]] {
        pair.iter().for_each(|killed| world.processes[*killed].kill());
        sleep(random_duration(400)).await;
        pair.iter().for_each(|killed| world.processes[*killed].start());
        sleep(random_duration(1_500)).await;
        check(&world);
    }
    world.upstream.pause(true);
    for url in [&first, &second] {
        world.caught_up(url).await;
        world.all_run(url).await;
    }
    check(&world);
    for (auditor, reads) in auditors {
        auditor.abort();
        assert!(reads.load(Ordering::Relaxed) > 0, "nothing could be read");
    }
    assert_equal(&world).await;
    assert_all_visible(&world, &second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_source_does_not_hide_who_pulls_it_and_lets_everything_be_forgotten() {
    let mut world = Deployment::start();
    let url = world.at.admin_url();
    world.all_run(&url).await;
    world.upstream.pause(true);
    world.caught_up(&url).await;

    // A transaction that every stream has acknowledged is garbage-collected, even if no record
    // follows it.
    let last = world.upstream.history.committed().len();
    let deadline = Instant::now() + Duration::from_secs(60);
    for number in last.saturating_sub(20)..=last {
        let mut client = AdminClient::connect(&url).await.unwrap();
        while let Ok(known) = client.explain(&format!("x{number}")).await {
            assert!(Instant::now() < deadline, "still known: {known:?}\n{}", world.log_tails());
            sleep(Duration::from_millis(100)).await;
        }
    }

    // A restarted leader learns of pullers even if they have nothing to report.
    world.processes[0].kill();
    world.processes[0].start();
    world.all_run(&url).await;

    // The streams of a dead process are no longer pulled.
    world.processes[2].kill();
    let is_waiting = |status: &Status| {
        status
            .streams
            .iter()
            .map(|stream| stream.state == StreamHealth::Waiting)
            .eq([false, false, true, true])
    };
    world.status(&url, "a dead puller is reported", is_waiting).await;
    world.upstream.pause(false);
    let is_blocked =
        |status: &Status| matches!(status.held_by.as_deref(), Some("shard-2" | "shard-3"));
    world.status(&url, "the streams without a puller hold back safe time", is_blocked).await;
    let committed = world.upstream.history.committed();
    let half_pulled = |one: &&Transaction| {
        let pulled = |account: &usize| home(*account) < 2;
        one.writes.keys().any(pulled) && !one.writes.keys().all(pulled)
    };
    let waits = committed[last..]
        .iter()
        .find(half_pulled)
        .expect("some transaction should write to both sides");
    let tablet = until_waits_for(&url, waits.number, Cause::NotPolled).await;
    assert!(matches!(tablet.as_deref(), Some("shard-2" | "shard-3")), "{tablet:?}");
    world.processes[2].start();
    world.upstream.pause(true);
    world.caught_up(&url).await;
    world.all_run(&url).await;
    assert_equal(&world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_slept_through_a_takeover_changes_nothing_and_ends() {
    let mut world = Deployment::start();
    world.all_run(&world.at.admin_url()).await;
    // A process that is suspended during a write would retain SQLite's lock, so suspend it between
    // writes.
    world.upstream.pause(true);
    world.caught_up(&world.at.admin_url()).await;
    sleep(Duration::from_secs(3)).await;
    world.processes[0].signal("STOP");
    world.processes[1].kill();
    world.processes[2].kill();

    world.at = world.at.other_leader();
    let url = world.at.admin_url();
    let home = world.home.path();
    let others = [
        Process::new(home, "other-leader", "run", &world.at.leading(&home.join("log.sqlite"))),
        Process::new(home, "other-puller-0", "run", &world.at.polling(&[0, 1])),
        Process::new(home, "other-puller-1", "run", &world.at.polling(&[2, 3])),
    ];
    world.processes.extend(others);
    world.upstream.pause(false);
    world.all_run(&url).await;
    let (auditor, _) = audit(url.clone(), Arc::clone(&world.upstream.history));
    // Longer than the suspended leader's own keepalive timeouts.
    sleep(Duration::from_millis(GRPC_KEEPALIVE_MS * 2 + 2_000)).await;

    world.processes[0].signal("CONT");
    let exit_status = world.processes[0].ended().await;
    let log = world.processes[0].log_tail();
    assert_eq!(exit_status.code(), Some(1), "{log}");
    assert!(log.lines().last().unwrap().starts_with("another process has taken over: "), "{log}");

    world.upstream.pause(true);
    world.caught_up(&url).await;
    assert!(!auditor.is_finished(), "the auditor found a violation\n{}", world.log_tails());
    assert_equal(&world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_hangs_is_named_and_what_does_not_need_it_goes_on() {
    let world = Deployment::start();
    let url = world.at.admin_url();
    world.all_run(&url).await;
    let (auditor, _) = audit(url.clone(), Arc::clone(&world.upstream.history));

    // A replica tablet hangs: the streams that write to it report it as the cause.
    world.processes[8].signal("STOP");
    let named = |status: &Status| {
        let waits = |stream: &StreamStatus| {
            stream.cause.as_ref().is_some_and(|cause| cause.to_string().contains("replica-1"))
        };
        status.streams.iter().any(waits)
    };
    world.status(&url, "the hung replica tablet is reported", named).await;
    world.processes[8].signal("CONT");
    let end = world.upstream.history.end();
    world
        .status(&url, "replication resumes", |status| {
            status.safe_time.is_some_and(|safe| safe >= end)
        })
        .await;

    // A source tablet hangs: it holds back safe time, and the other streams advance.
    world.processes[5].signal("STOP");
    let named = |status: &Status| {
        let cause = status.streams[2]
            .cause
            .as_ref()
            .is_some_and(|cause| cause.to_string().contains("shard-2"));
        cause && status.held_by.as_deref() == Some("shard-2")
    };
    let before = world.status(&url, "the hung source tablet is reported", named).await;
    let index = |status: &Status, stream: usize| status.streams[stream].durable.gauge();
    let others = |status: &Status| {
        [0, 1, 3].iter().all(|other| index(status, *other) > index(&before, *other))
    };
    world.status(&url, "the other streams continue", others).await;
    let committed = world.upstream.history.committed();
    let half_arrived = |one: &&Transaction| {
        let hung = |account: &usize| home(*account) == 2;
        let after = before.safe_time.is_some_and(|safe| one.time > safe);
        after && one.writes.keys().any(hung) && !one.writes.keys().all(hung)
    };
    let waits = committed
        .iter()
        .rfind(half_arrived)
        .expect("some transaction should also write to the hung tablet");
    // On a busy machine the transaction first waits for other streams, whose records are merely in
    // flight.
    let waits_for_the_hung = async {
        while until_waits_for(&url, waits.number, Cause::NotPolled).await.as_deref()
            != Some("shard-2")
        {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(60), waits_for_the_hung)
        .await
        .expect("the transaction should wait for the hung tablet");
    world.processes[5].signal("CONT");

    world.upstream.pause(true);
    world.caught_up(&url).await;
    world.all_run(&url).await;
    assert!(!auditor.is_finished(), "the auditor found a violation\n{}", world.log_tails());
    assert_equal(&world).await;
}
