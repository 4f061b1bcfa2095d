//! Marked transactions, for applications without two-phase commit, on real servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use untorn_support::daemon::{Daemon, postgres_replica, source_of};
use untorn_support::postgres::{Postgres, execute};

/// Starts two servers with the accounts 0 to 49 and 100 to 149, all with balance 0. Some notes are
/// stored in TOAST, so updates omit them.
async fn servers() -> Vec<Postgres> {
    let servers = futures::future::join_all([Postgres::start(), Postgres::start()]).await;
    for (first, server) in [0, 100].into_iter().zip(&servers) {
        let sql = format!(
            "CREATE TABLE t (id int PRIMARY KEY, n int, note text); ALTER TABLE t ALTER note SET STORAGE EXTERNAL;
             INSERT INTO t SELECT {first} + s, 0, repeat('x', CASE WHEN s % 5 = 0 THEN 3000 ELSE 1 END) FROM generate_series(0, 49) s;
             CREATE PUBLICATION untorn FOR TABLE t"
        );
        server.execute(&sql).await;
    }
    servers
}

fn start(servers: &[Postgres], replica: &str) -> Daemon {
    let mut daemon = Daemon::new(&format!("{}[replica]\n{replica}\n", source_of(servers)));
    daemon.start();
    daemon
}

/// Starts a second daemon on the same servers, with different slots.
fn start_second(servers: &[Postgres], replica: &str) -> Daemon {
    let source = source_of(servers).replace("shard_", "second_");
    let mut daemon = Daemon::new(&format!("{source}[replica]\n{replica}\n"));
    daemon.start();
    daemon
}

fn marked(id: &str, part: usize, sql: &str) -> String {
    format!(
        r#"BEGIN; {sql}; SELECT pg_logical_emit_message(true, 'untorn.part', '{{"id": "{id}", "part": {part}, "of": 2}}'); COMMIT"#
    )
}

fn add(account: usize, amount: i64) -> String {
    format!("UPDATE t SET n = n + {amount} WHERE id = {account}")
}

fn rows(daemon: &Daemon) -> Option<Vec<String>> {
    let mut rows =
        Vec::from_iter(daemon.scan("public.t", "safe", "csv").ok()?.lines().map(str::to_owned));
    rows.sort();
    Some(rows)
}

fn sum(daemon: &Daemon) -> Option<i64> {
    Some(
        rows(daemon)?
            .iter()
            .map(|row| row.split(',').nth(1).unwrap().parse::<i64>().unwrap())
            .sum(),
    )
}

async fn until_sum(daemon: &Daemon, expected: i64) {
    daemon
        .until(&format!("the sum {expected}"), || sum(daemon).filter(|sum| *sum == expected))
        .await;
}

async fn until_equal(daemon: &Daemon, servers: &[Postgres]) {
    let all = futures::future::join_all(
        servers.iter().map(|server| server.execute("SELECT concat_ws(',', id, n, note) FROM t")),
    );
    let mut expected = all.await.concat();
    expected.sort();
    daemon.until("the source's rows", || rows(daemon).filter(|rows| *rows == expected)).await;
}

async fn until_reported(daemon: &Daemon, cause: &str, message: &str) {
    daemon.until(message, || daemon.log().contains(message).then_some(())).await;
    assert!(
        daemon.metrics().contains(&format!("untorn_marker_faults_total{{cause=\"{cause}\"}} 1\n")),
        "{cause}"
    );
}

/// Waits until a part is overdue, and runs the `untorn skip` that the status suggests.
async fn skip_overdue(daemon: &Daemon) {
    let name = || {
        let status = String::from_utf8(daemon.admin_command(&["status"]).stdout).unwrap();
        let (_, rest) = status.split_once("untorn skip ")?;
        Some(rest.split(|c: char| !c.is_alphanumeric()).next()?.to_owned())
    };
    let name = daemon.until("an overdue part", name).await;
    assert!(daemon.admin_command(&["skip", &name]).status.success(), "{name}");
}

/// Runs transfers in both directions until stopped. Each transfer's second part commits ten
/// transfers after its first.
async fn transfer(sessions: Vec<tokio_postgres::Client>, stop: Arc<AtomicBool>) {
    let part = async |n: usize, part: usize| {
        let server = (n + part) % 2;
        let sql = add(
            server * 100 + (n * n + part * n / 3) % 47,
            if part == 1 { -(n as i64) } else { n as i64 },
        );
        execute(&sessions[server], &marked(&n.to_string(), part, &sql)).await;
    };
    let mut started = 0;
    while started < 10 || !stop.load(Ordering::Relaxed) {
        part(started, 1).await;
        if started >= 10 {
            part(started - 10, 2).await;
        }
        started += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for n in started - 10..started {
        part(n, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sustained load: tests/prove long"]
async fn marked_transfers_are_atomic_from_the_first_read_on_and_through_kills() {
    let (servers, replica) = tokio::join!(servers(), Postgres::start());
    let stop = Arc::new(AtomicBool::new(false));
    let sessions = futures::future::join_all(servers.iter().map(Postgres::connect)).await;
    let transfers = tokio::spawn(transfer(sessions, Arc::clone(&stop)));
    let atomic = "release = 'atomic'\nparts_within = '8s'\n";
    let mut daemons = [
        start(&servers, atomic),
        start_second(&servers, &format!("{atomic}{}", postgres_replica(&replica))),
    ];
    for round in 0..12 {
        for daemon in &mut daemons {
            assert_eq!(daemon.until("a read", || sum(daemon)).await, 0);
            let before = rows(daemon);
            daemon
                .until("more transfers", || rows(daemon).filter(|now| Some(now) != before.as_ref()))
                .await;
            if round % 5 == 2 {
                daemon.kill();
                daemon.start();
            }
        }
        assert_eq!(replica.execute("SELECT sum(n) FROM t").await, ["0"]);
    }
    stop.store(true, Ordering::Relaxed);
    transfers.await.unwrap();

    // Rows move in both directions, one of them there and back, in transactions that wait for each
    // other.
    let [a, b] = &servers[..] else { unreachable!() };
    let insert = |id| format!("INSERT INTO t VALUES ({id}, 0, 'moved')");
    let delete = |id| format!("DELETE FROM t WHERE id = {id}");
    b.execute(&marked("around", 1, &[add(148, 0), add(149, 0)].join(";"))).await;
    a.execute(&marked("there", 1, &[delete(48), insert(148), delete(49)].join(";"))).await;
    b.execute(&marked("there", 2, &[insert(48), delete(148), insert(49)].join(";"))).await;
    b.execute(&marked("back", 1, &delete(48))).await;
    a.execute(&marked("back", 2, &insert(48))).await;
    a.execute(&marked("around", 2, &add(48, 0))).await;
    for daemon in &daemons {
        until_equal(daemon, &servers).await;
    }
    b.execute("UPDATE t SET n = n + 1").await;
    for daemon in &daemons {
        until_equal(daemon, &servers).await;
        assert!(!daemon.log().contains("is abandoned"), "{}", daemon.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_that_are_missing_late_twice_or_wrong_are_named_and_counted() {
    let mut servers = servers().await;
    let daemon = start(&servers, "release = 'atomic'\nparts_within = '1s'");
    daemon.until_ready().await;
    servers[1].stop();
    for sql in [marked("lost", 1, &add(1, 1)), add(1, 10), add(2, 100)] {
        servers[0].execute(&sql).await;
    }
    until_sum(&daemon, 100).await;
    daemon.until_waits_for("lost", "part", None).await;
    let is_explained = || {
        daemon.explain("lost")[0]
            .to_string()
            .contains("is missing part 2 of 2; a server is not responding")
            .then_some(())
    };
    daemon.until("the server is reported as unreachable", is_explained).await;
    assert_eq!(sum(&daemon), Some(100));
    servers[1].start_server().await;
    skip_overdue(&daemon).await;
    until_reported(&daemon, "given-up", "is missing part 2 of 2, which is abandoned").await;
    until_sum(&daemon, 111).await;

    let b = servers[1].connect().await;
    execute(&b, &marked("lost", 2, &add(101, -1))).await;
    until_reported(&daemon, "late", "arrived late").await;
    let single_part =
        r#"SELECT pg_logical_emit_message(true, 'untorn.part', '{"id": 7, "part": 1, "of": 1}')"#;
    execute(
        &b,
        &format!(
            "BEGIN; {single_part}; ROLLBACK; BEGIN; {single_part}; COMMIT; {}; {single_part}",
            add(101, 1000)
        ),
    )
    .await;
    until_reported(&daemon, "twice", "arrived twice").await;
    execute(
        &b,
        &format!("{}; SELECT pg_logical_emit_message(true, 'untorn.part', 'x 1/2')", add(102, 1)),
    )
    .await;
    until_reported(&daemon, "wrong", "is not of the form").await;
    skip_overdue(&daemon).await;
    execute(
        &b,
        &format!(
            "SELECT pg_logical_emit_message(false, 'outbox', '\\xff00'::bytea); {}",
            single_part.replace("true", "false")
        ),
    )
    .await;
    until_reported(&daemon, "ignored", "a marker has no effect").await;
    until_equal(&daemon, &servers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_part_waits_like_a_small_one_and_delays_a_cut() {
    let servers = servers().await;
    servers[0].execute("ALTER DATABASE postgres SET logical_decoding_work_mem = '64kB'").await;
    let mut daemon = start(&servers, "release = 'atomic'");
    daemon.until_ready().await;
    daemon.terminate();
    daemon.reconfigure(&format!(
        "{}[replica]\nrelease = 'atomic'\nparts_within = '1h'\n",
        source_of(&servers)
    ));
    daemon.start();
    servers[0]
        .execute(&marked(
            "large",
            1,
            "INSERT INTO t SELECT s, 1, 'x' FROM generate_series(1001, 6000) s",
        ))
        .await;
    servers[0].execute(&marked("whole", 1, "SELECT")).await;
    servers[1].execute(&marked("whole", 2, &add(101, 7))).await;
    until_sum(&daemon, 7).await;
    let dir = tempfile::tempdir().unwrap();
    let cut = daemon.admin_command(&[
        "cut",
        "--no-archive-wait",
        "--timeout",
        "3s",
        "--dir",
        dir.path().to_str().unwrap(),
    ]);
    let refusal = String::from_utf8(cut.stderr).unwrap();
    assert!(refusal.contains("marked transaction \"large\" would be split"), "{refusal}");
    servers[1].execute(&marked("large", 2, "SELECT")).await;
    until_sum(&daemon, 5007).await;
}
