//! Tables and servers change on a live installation. Money is transferred by two-phase commit while
//! a populated table is added to the publication, copied again, given a column and renamed, and
//! while a third server joins. The daemon is killed in each step.

use futures::future::join_all;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_postgres::Client;
use untorn_harness::server::DELAY_COPIES;
use untorn_support::bank::{ACCOUNTS, BALANCE, Tellers, audit, bank};
use untorn_support::daemon::{Daemon, source_of};
use untorn_support::pace::throttle;
use untorn_support::postgres::{Postgres, execute};
use untorn_support::tables::until_equal;

async fn on_all(servers: &[Postgres], sql: &str) {
    for server in servers {
        server.execute(sql).await;
    }
}

/// Keeps copies from taking their snapshots.
pub(crate) struct BlockedCopies(Vec<Client>);

impl BlockedCopies {
    pub(crate) async fn at(servers: &[Postgres]) -> Self {
        Self(join_all(servers.iter().map(Postgres::delay_copies)).await)
    }

    async fn release(self) {
        for session in &self.0 {
            execute(session, "ROLLBACK").await;
        }
    }

    /// Kills the daemon while a copy is blocked, and again during or shortly after that copy.
    /// Restarts it each time.
    pub(crate) async fn kill_during_copy(self, daemon: &mut Daemon) {
        let copying = |status: &Value| {
            let streams = status["streams"].as_array().unwrap();
            streams.iter().any(|stream| stream["copy"]["state"] != "done")
        };
        daemon.until_status("a table is copied again", copying).await;
        daemon.kill();
        daemon.start();
        daemon.until_status("the copy is still pending after the kill", copying).await;
        self.release().await;
        sleep(Duration::from_millis(rand::random_range(0..500))).await;
        daemon.kill();
        daemon.start();
    }
}

/// Returns the number of accounts that `scan` sees, and the sum of their balances.
fn accounts(daemon: &Daemon, at: &str) -> Option<(i64, i64)> {
    let rows = daemon.scan("public.accounts", at, "csv").ok()?;
    let balances: Vec<i64> =
        rows.lines().map(|line| line.split(',').nth(1).unwrap().parse().unwrap()).collect();
    Some((balances.len() as i64, balances.iter().sum()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "sustained load: tests/prove long"]
async fn tables_and_servers_come_and_go_while_money_moves() {
    let servers = bank(3, 5_000).await;
    let (old, _) = servers.split_at(2);
    on_all(&servers, "DROP PUBLICATION untorn; CREATE PUBLICATION untorn FOR TABLE accounts, legs")
        .await;
    let tellers = Tellers::start(old, 2);
    let mut daemon = Daemon::new(&source_of(old));
    daemon.start();
    daemon.until_ready().await;
    assert!(daemon.scan("public.filler", "safe", "csv").unwrap_err().contains("no table"));

    // A populated table is added, on one server after the other, and the daemon is killed
    // meanwhile.
    for server in old {
        let blocked = BlockedCopies::at(std::slice::from_ref(server)).await;
        server.execute("ALTER PUBLICATION untorn ADD TABLE filler").await;
        blocked.kill_during_copy(&mut daemon).await;
        server
            .execute(
                "UPDATE filler SET body = 'changed' WHERE id % 7 = 0; DELETE FROM filler WHERE \
                 id % 11 = 0",
            )
            .await;
        audit(&daemon, old.len());
    }
    until_equal(&daemon, old, "public.filler").await;

    // A visible table is copied again. The other tables keep replicating, and no scan is torn.
    let safe = daemon.safe_time();
    let blocked = BlockedCopies::at(old).await;
    let output =
        daemon.admin_command(&["recopy", "--table", "public.accounts", "--format", "json"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 2, "{output:?}");
    assert!(!daemon.admin_command(&["recopy", "--tablet", "nowhere"]).status.success());
    blocked.kill_during_copy(&mut daemon).await;
    daemon.until_ready().await;
    assert!(audit(&daemon, old.len()) > 0);
    assert!(daemon.safe_time().parse::<u64>().unwrap() > safe.parse::<u64>().unwrap());
    assert!(daemon.log().contains("what=\"recopy\" subject=\"public.accounts\""));

    // Add a column with a default, which no stream reports for existing rows, and rename the table.
    on_all(old, "ALTER TABLE filler ADD COLUMN note text NOT NULL DEFAULT 'as ever'").await;
    until_equal(&daemon, old, "public.filler").await;
    let blocked = BlockedCopies::at(&old[..1]).await;
    old[0].execute("ALTER TABLE filler RENAME TO stuffing").await;
    old[0].execute("UPDATE stuffing SET body = 'renamed' WHERE id % 13 = 0").await;
    blocked.kill_during_copy(&mut daemon).await;
    until_equal(&daemon, &old[..1], "public.stuffing").await;
    old[1].execute("ALTER TABLE filler RENAME TO stuffing").await;
    until_equal(&daemon, old, "public.stuffing").await;
    daemon
        .until("the old name is gone", || daemon.scan("public.filler", "safe", "csv").err())
        .await;
    let moved = tellers.stop().await;
    assert!(moved > 0);

    // The next tellers number their transfers from zero again.
    on_all(&servers, "DELETE FROM legs").await;
    until_equal(&daemon, old, "public.legs").await;

    // A third server joins while money is transferred from and to it. Once it is visible, no scan
    // is torn.
    let tellers = Tellers::start(&servers, 3);
    daemon.reconfigure(&source_of(&servers));
    daemon.kill();
    daemon.start();
    for _ in 0..2 {
        sleep(Duration::from_millis(700)).await;
        daemon.kill();
        daemon.start();
    }
    daemon
        .until("the third server is visible", || {
            let (count, sum) = accounts(&daemon, "safe")?;
            assert!([2 * ACCOUNTS, 3 * ACCOUNTS].contains(&count), "{count} accounts");
            if count == 3 * ACCOUNTS {
                assert_eq!(sum, 3 * ACCOUNTS * BALANCE, "torn scan when the third server joins");
            }
            (count == 3 * ACCOUNTS).then_some(())
        })
        .await;
    for _ in 0..10 {
        audit(&daemon, servers.len());
    }
    daemon.until_ready().await;

    // A slot is lost while transfers continue: its stream stops and reports the remedy. During the
    // recovery, no scan lacks that server's rows.
    daemon.kill();
    servers[1].drop_slot("shard_b").await;
    daemon.start();
    let of_b = |status: &Value| status["streams"].as_array().unwrap()[1].clone();
    let stopped = daemon
        .until_status("the stream stops with an explicit error", |status| {
            of_b(status)["state"] == "stopped"
        })
        .await;
    assert!(
        of_b(&stopped)["cause"].as_str().unwrap().contains("untorn recopy --server shard-b"),
        "{stopped}"
    );
    sleep(Duration::from_millis(500)).await;
    let blocked = BlockedCopies::at(&servers[1..2]).await;
    assert!(daemon.admin_command(&["recopy", "--tablet", "shard-b"]).status.success());
    daemon.until_status("readers are held", |status| status["hold"]["is_held"] == true).await;
    let held: u64 = daemon.safe_time().parse().unwrap();
    assert!(audit(&daemon, servers.len()) > 0);
    blocked.release().await;
    let all_run = |status: &Value| {
        audit(&daemon, servers.len());
        let all = status["streams"].as_array().unwrap();
        status["hold"].is_null()
            && all.iter().all(|stream| stream["state"] == "running" && stream["cause"].is_null())
    };
    daemon.until_status("the stream is active again", all_run).await;
    // Neither does a scan at a past time: if that server's rows are missing, the scan is refused
    // with an explicit error.
    let after: u64 = daemon.safe_time().parse().unwrap();
    let safe_times: Vec<_> =
        (0..=20).map(|step| (held + (after - held) / 20 * step).to_string()).collect();
    let refused = |time: &&String| match daemon.scan("public.accounts", time, "csv") {
        Ok(_) => {
            assert_eq!(
                accounts(&daemon, time),
                Some((3 * ACCOUNTS, 3 * ACCOUNTS * BALANCE)),
                "torn at {time}"
            );
            false
        }
        Err(error) => {
            assert!(error.contains("it was held for a copy"), "{error}");
            true
        }
    };
    assert!(safe_times.iter().filter(refused).count() > 0, "{safe_times:?}");
    assert!(audit(&daemon, servers.len()) > 0);
    assert!(tellers.stop().await > 0);
    for table in ["public.accounts", "public.legs"] {
        until_equal(&daemon, &servers, table).await;
    }

    // The third server is removed: its rows are no longer visible, and no transaction waits for it.
    daemon.reconfigure(&source_of(old));
    let checked = daemon.config_command(&["check", "--connect"]);
    let stderr = String::from_utf8_lossy(&checked.stderr);
    assert!(
        checked.status.success()
            && stderr.contains("\"shard-c\", which is not in this configuration"),
        "{checked:?}"
    );
    assert!(!stderr.contains("\"shard-b\", which"), "{stderr}");
    daemon.kill();
    daemon.start();
    assert_eq!(daemon.until_exit().await.code(), Some(64));
    assert!(daemon.log().contains("`untorn run --remove shard-c`, which deletes its rows"));
    daemon.remove_source("shard-c");
    daemon.start();
    for table in ["public.accounts", "public.stuffing"] {
        until_equal(&daemon, old, table).await;
    }
    let status = daemon
        .until_status("no transaction is waiting", |s| s["transactions"]["waiting_to_commit"] == 0)
        .await;
    assert_eq!(status["streams"].as_array().unwrap().len(), 2);
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

/// A table is not locked while it waits for another table's copy. PostgreSQL may rewrite it in the
/// meantime, and an older snapshot then sees no rows. Rows that row-level security hides must not
/// be silently omitted either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_table_is_copied_as_empty_because_its_rows_are_not_seen() {
    let servers = [Postgres::start().await];
    servers[0]
        .execute(
            "CREATE TABLE first (id int PRIMARY KEY, body text);
             INSERT INTO first SELECT n, repeat(md5(n::text), 100) FROM generate_series(1, 1500) n;
             CREATE TABLE prices (id int PRIMARY KEY, price numeric(10, 2));
             INSERT INTO prices SELECT n, n / 10.0 FROM generate_series(1, 100) n;
             CREATE TABLE sizes (id int PRIMARY KEY, size numeric(10, 2)) PARTITION BY RANGE (id);
             CREATE TABLE small PARTITION OF sizes FOR VALUES FROM (0) TO (50);
             CREATE TABLE large PARTITION OF sizes FOR VALUES FROM (50) TO (1000);
             INSERT INTO sizes SELECT * FROM prices;
             CREATE PUBLICATION untorn FOR TABLE first, prices, sizes WITH (publish_via_partition_root);
             CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader",
        )
        .await;
    let slowly = "kind = \"postgres\"\ncopy_parallel = 1\ncopy_rate = \"1MiB\"\n";
    let source = source_of(&servers)
        .replace("//postgres@", "//reader@")
        .replace("kind = \"postgres\"\n", slowly);
    let mut daemon = Daemon::new(&source);
    daemon.start();
    let has_started = |status: &Value| status["streams"][0]["copy"]["rows"].as_u64() > Some(0);
    daemon.until_status("the first table is being copied", has_started).await;
    for table in ["prices ALTER price", "sizes ALTER size"] {
        servers[0].execute(&format!("ALTER TABLE {table} TYPE numeric(12, 4)")).await;
    }
    for table in ["public.first", "public.prices", "public.sizes"] {
        until_equal(&daemon, &servers, table).await;
    }

    servers[0].execute("ALTER TABLE prices ENABLE ROW LEVEL SECURITY").await;
    assert!(daemon.admin_command(&["recopy", "--table", "public.prices"]).status.success());
    let cause = |status: &Value| status["streams"][0]["copy"]["cause"].as_str().map(str::to_owned);
    let refused = |status: &Value| cause(status).is_some_and(|cause| cause.contains("BYPASSRLS"));
    daemon.until_status("the copy reports the problem", refused).await;
    until_equal(&daemon, &servers, "public.prices").await;
    servers[0].execute("ALTER ROLE reader BYPASSRLS").await;
    daemon.until_ready().await;
    until_equal(&daemon, &servers, "public.prices").await;
}

/// Identical rows are inserted and deleted while their table is added to the publication, and while
/// it is copied again. A long transaction delays each snapshot, so the copy contains much of what
/// the stream delivers after the copy started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_without_a_key_is_copied_while_its_rows_come_and_go() {
    let servers = [Postgres::start().await];
    servers[0]
        .execute(
            "CREATE TABLE held (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR TABLE held;
             CREATE TABLE bag (what text, n int); ALTER TABLE bag REPLICA IDENTITY FULL;
             INSERT INTO bag SELECT 'w' || n % 3, n % 5 FROM generate_series(1, 3000) n",
        )
        .await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    let busy = servers[0].connect().await;
    let slow = servers[0].connect().await;
    // An interrupted statement may still commit, so the writer is asked to stop instead of being
    // aborted.
    let stop = Arc::new(AtomicBool::new(false));
    let writer_stop = Arc::clone(&stop);
    let load = tokio::spawn(async move {
        for n in (0..).take_while(|_| !writer_stop.load(Ordering::Relaxed)) {
            let one = "(SELECT ctid FROM bag ORDER BY random() LIMIT 1)";
            let changes = format!(
                "INSERT INTO bag VALUES ('w' || {n} % 3, {n} % 5), ('w0', 0); DELETE FROM bag WHERE ctid = {one};
                 UPDATE bag SET n = {n} % 5 WHERE ctid = {one}"
            );
            let started_at = Instant::now();
            busy.batch_execute(&changes).await.unwrap();
            throttle(started_at).await;
        }
    });
    let long = tokio::spawn(async move {
        for n in 0..i32::MAX {
            let sql = format!(
                "{DELAY_COPIES}; INSERT INTO held VALUES ({n}); SELECT pg_sleep(1); ROLLBACK"
            );
            slow.batch_execute(&sql).await.unwrap();
        }
    });
    servers[0].execute("ALTER PUBLICATION untorn ADD TABLE bag").await;
    let copied = |status: &Value| {
        let copy = &status["streams"][0]["copy"];
        copy["state"] == "done" && copy["tables"] == 2
    };
    daemon.until_status("the table is copied", copied).await;
    let rows = || daemon.scan("public.bag", "safe", "csv").map_or(0, |rows| rows.lines().count());
    daemon.until("the table is visible", || (rows() >= 3000).then_some(())).await;
    assert!(daemon.admin_command(&["recopy", "--table", "public.bag"]).status.success());
    sleep(Duration::from_secs(2)).await;
    daemon.until("the table is visible again", || (rows() >= 3000).then_some(())).await;
    stop.store(true, Ordering::Relaxed);
    load.await.unwrap();
    long.abort();
    until_equal(&daemon, &servers, "public.bag").await;
    // Every delete finds its row.
    servers[0].execute("DELETE FROM bag WHERE n < 4").await;
    until_equal(&daemon, &servers, "public.bag").await;
}

/// Rows without a key are identified by their values. Once a column is dropped, the server no
/// longer sends its old value.
#[tokio::test(flavor = "multi_thread")]
async fn rows_without_a_key_go_after_a_column_of_theirs_was_dropped() {
    let servers = [Postgres::start().await];
    servers[0]
        .execute(
            "CREATE PUBLICATION untorn FOR ALL TABLES;
             CREATE TABLE bag (what text, n int, note text); ALTER TABLE bag REPLICA IDENTITY FULL;
             INSERT INTO bag SELECT 'w' || n % 3, n % 5, 'note ' || n FROM generate_series(1, 300) n",
        )
        .await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    servers[0].execute("INSERT INTO bag VALUES ('w1', 1, 'later'), ('w2', 2, NULL)").await;
    until_equal(&daemon, &servers, "public.bag").await;
    servers[0].execute("ALTER TABLE bag DROP COLUMN note").await;
    servers[0].execute("DELETE FROM bag WHERE n = 1; UPDATE bag SET n = 7 WHERE n = 2").await;
    until_equal(&daemon, &servers, "public.bag").await;
    // The daemon does not check the table between ADD COLUMN and DROP COLUMN.
    servers[0]
        .execute(
            "ALTER TABLE bag ADD COLUMN passing int; UPDATE bag SET passing = n; ALTER TABLE bag DROP COLUMN passing;
             DELETE FROM bag WHERE n = 3",
        )
        .await;
    let remaining =
        servers[0].execute("SELECT count(*) FROM bag").await[0].parse::<usize>().unwrap();
    let are_deleted = || {
        let rows = daemon.scan("public.bag", "safe", "csv").ok()?;
        let of_three = rows.lines().filter(|row| row.split(',').nth(1) == Some("3")).count();
        (of_three == 0 && (remaining..=remaining + 1).contains(&rows.lines().count())).then_some(())
    };
    daemon.until("the deleted rows are gone", are_deleted).await;
}

/// When more columns or rows of a table are published, the server sends nothing for the existing
/// rows.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_published_later_of_a_table_is_copied() {
    let server = Postgres::start().await;
    server
        .execute(
            "CREATE TABLE t (id int PRIMARY KEY, a text, b text);
             INSERT INTO t SELECT n, 'a', 'b' FROM generate_series(1, 100) n;
             CREATE PUBLICATION untorn FOR TABLE t (id, a) WHERE (id > 50)",
        )
        .await;
    let servers = [server];
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    let rows = |like: &str| {
        let scanned = daemon.scan("public.t", "safe", "csv").ok()?;
        Some(scanned.lines().filter(|line| line.ends_with(like)).count())
    };
    assert_eq!(rows(",a"), Some(50));
    for (published, like, count) in [
        ("t (id, a, b) WHERE (id > 50)", ",a,b", 50),
        ("t", ",a,b", 100),
        ("t WHERE (id > 90)", ",a,b", 10),
    ] {
        servers[0].execute(&format!("ALTER PUBLICATION untorn SET TABLE {published}")).await;
        daemon.until(published, || (rows(like)? == count).then_some(())).await;
    }
}

/// The server sends nothing for rows that a table rewrite changes, nor for changes made while a
/// table is not published. A deferrable key does not identify rows while a transaction swaps its
/// values.
#[tokio::test(flavor = "multi_thread")]
async fn what_went_by_unsent_is_copied() {
    let server = Postgres::start().await;
    server
        .execute(
            "CREATE TABLE t (id int PRIMARY KEY, a numeric(9, 4));
             CREATE TABLE swapped (id int PRIMARY KEY DEFERRABLE, a text);
             ALTER TABLE swapped REPLICA IDENTITY FULL;
             INSERT INTO t VALUES (1, 1.2345);
             INSERT INTO swapped VALUES (1, 'one'), (2, 'two'), (3, 'three');
             CREATE PUBLICATION untorn FOR TABLE t, swapped",
        )
        .await;
    let servers = [server];
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    let becomes = async |what: &str, sql: &str, table: &str, rows: &[&str]| {
        servers[0].execute(sql).await;
        let is_visible = || {
            let scanned = daemon.scan(table, "safe", "csv").ok()?;
            let mut found: Vec<_> = scanned.lines().collect();
            found.sort_unstable();
            (found == rows).then_some(())
        };
        daemon.until(what, is_visible).await;
    };
    becomes(
        "keys are swapped",
        "UPDATE swapped SET id = id % 3 + 1",
        "public.swapped",
        &["1,three", "2,one", "3,two"],
    )
    .await;
    becomes(
        "a column is rounded",
        "ALTER TABLE t ALTER a TYPE numeric(9, 2)",
        "public.t",
        &["1,1.23"],
    )
    .await;
    let unpublished = "ALTER PUBLICATION untorn DROP TABLE t; INSERT INTO t VALUES (2, 2);
                       ALTER PUBLICATION untorn ADD TABLE t";
    becomes(
        "a row written between two publication checks",
        unpublished,
        "public.t",
        &["1,1.23", "2,2.00"],
    )
    .await;
}
