//! Tables and servers are added, and tables are copied again, while clients read a PostgreSQL
//! replica. They never see a partial copy, nor a transaction that a copy has torn.

use crate::rows::postgres_copies::BlockedCopies;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use untorn_support::bank::{ACCOUNTS, BALANCE, Tellers, bank};
use untorn_support::daemon::{Daemon, json_lines};
use untorn_support::pace::throttle;
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{Auditor, by_hand, empty_bank, until_equal};

/// A task that repeats one query on the replica, and asserts that every result is allowed.
struct Watcher {
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Vec<String>>,
}

impl Watcher {
    async fn start(
        replica: &Postgres,
        sql: &str,
        allowed: impl Fn(&str) -> bool + Send + 'static,
    ) -> Self {
        let client = replica.connect().await;
        let sql = sql.to_owned();
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut seen: Vec<String> = Vec::new();
            while !stopping.load(Ordering::Relaxed) {
                let started_at = Instant::now();
                let result = execute(&client, &sql).await.remove(0);
                assert!(allowed(&result), "{sql}: {result}, after {seen:?}");
                if seen.last() != Some(&result) {
                    seen.push(result);
                }
                throttle(started_at).await;
            }
            seen
        });
        Self { stop, task }
    }

    /// Stops the task and returns the successive results that it saw.
    async fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("readers should see only the expected states")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "sustained load: tests/prove long"]
async fn copies_become_visible_atomically_while_clients_read() {
    let servers = bank(3, 3_000).await;
    let (old, _) = servers.split_at(2);
    for server in &servers {
        server
            .execute("DROP PUBLICATION untorn; CREATE PUBLICATION untorn FOR TABLE accounts, legs")
            .await;
    }
    let replica = empty_bank(&[]).await;
    let mut daemon = Daemon::new(&by_hand(&replica, old, "missing_tables = \"create\"\n"));
    daemon.start();
    daemon.until_ready().await;
    let auditor = Auditor::start(replica.url("postgres"), ACCOUNTS * 2);
    let tellers = Tellers::start(old, 2);

    // A populated table that both servers have is published on one server after the other.
    for (number, server) in old.iter().enumerate() {
        let blocked = BlockedCopies::at(std::slice::from_ref(server)).await;
        server.execute("ALTER PUBLICATION untorn ADD TABLE filler").await;
        blocked.kill_during_copy(&mut daemon).await;
        server.execute("UPDATE filler SET body = 'changed' WHERE id % 7 = 0").await;
        server.execute("DELETE FROM filler WHERE id % 11 = 0").await;
        until_equal(&daemon, &replica, &old[..=number], &["filler"]).await;
    }

    // A table that only the first server has, and the replica lacks: it is created and becomes
    // visible atomically. It has 8 MB, because from 16 MB on `recopy` would repair it range by range.
    old[0]
        .execute(
            "CREATE TABLE notes (id int PRIMARY KEY, body text, large text);
             INSERT INTO notes SELECT id, 'note ' || id,
                    (SELECT string_agg(md5(n::text || id), '') FROM generate_series(1, 100) n)
                    FROM generate_series(1, 2000) id;
             ALTER PUBLICATION untorn ADD TABLE notes",
        )
        .await;
    let body = |round: usize| {
        format!(
            "UPDATE notes SET body = 'round {round} ' || id WHERE id > 100 AND id % 3 = {}",
            round % 3
        )
    };
    for round in 0..20 {
        // The large values are not sent, so they are filled in from the copied rows.
        old[0].execute(&body(round)).await;
    }
    while replica.execute("SELECT to_regclass('public.notes') IS NULL").await == ["t"] {
        sleep(Duration::from_millis(50)).await;
    }
    until_equal(&daemon, &replica, &old[..1], &["notes"]).await;

    // The table is damaged at the replica, and copied again.
    replica
        .tamper(
            "UPDATE notes SET body = 'damaged' WHERE id = 5; DELETE FROM notes WHERE id = 7;
             INSERT INTO notes VALUES (-1, 'nobody wrote this', NULL)",
        )
        .await;
    let verified = daemon.admin_command(&["verify", "--table", "public.notes", "--format", "json"]);
    let report = &json_lines(&verified)[0]["tables"][0];
    let found = report["differences"].as_array().unwrap().iter();
    let mut found: Vec<String> =
        found.map(|one| format!("{} {}", one["kind"], one["key"])).collect();
    found.sort_unstable();
    let all =
        [r#""changed" [["id","5"]]"#, r#""extra" [["id","-1"]]"#, r#""missing" [["id","7"]]"#];
    assert!(!verified.status.success() && found == all, "{verified:?}");
    let count_watcher =
        Watcher::start(&replica, "SELECT count(*) FROM notes", |count| count == "2000").await;
    for round in 0..3 {
        let blocked = if round == 1 { Some(BlockedCopies::at(&old[..1]).await) } else { None };
        let output = daemon.admin_command(&["recopy", "--table", "public.notes"]);
        assert!(output.status.success(), "{output:?}");
        if let Some(blocked) = blocked {
            blocked.kill_during_copy(&mut daemon).await;
            daemon.until_ready().await;
        }
        for update in 0..10 {
            old[0].execute(&body(round * 10 + update)).await;
            // Keys change, and change back.
            old[0]
                .execute("UPDATE notes SET id = id + 10000 WHERE id > 100 AND id % 100 = 3")
                .await;
            old[0].execute("UPDATE notes SET id = id - 10000 WHERE id > 10000").await;
        }
        until_equal(&daemon, &replica, &old[..1], &["notes"]).await;
    }
    assert_eq!(count_watcher.stop().await, ["2000"]);

    // A table that several servers have is replaced atomically on all of them, whichever one the
    // recopy names. Transfers continue meanwhile.
    replica.tamper("INSERT INTO filler VALUES (-1, 'nobody')").await;
    for target in [["--tablet", "shard-a"], ["--table", "public.accounts"]] {
        let blocked = BlockedCopies::at(old).await;
        let output = daemon.admin_command(&["recopy", target[0], target[1], "--format", "json"]);
        let of_b = |line: &serde_json::Value| {
            line["tablet"] == "shard-b" && line["table"] == "public.accounts"
        };
        assert!(json_lines(&output).iter().any(of_b), "{output:?}");
        blocked.kill_during_copy(&mut daemon).await;
        daemon.until_ready().await;
    }
    until_equal(&daemon, &replica, old, &["filler"]).await;

    // Add a column whose values no stream reports for existing rows, and replace a table with
    // another of the same name.
    old[0].execute("ALTER TABLE notes ADD COLUMN kind text NOT NULL DEFAULT 'plain'").await;
    replica.execute("ALTER TABLE notes ADD COLUMN kind text").await;
    until_equal(&daemon, &replica, &old[..1], &["notes"]).await;
    // The other server gets the table, too, while the first one's part is copied again.
    assert!(daemon.admin_command(&["recopy", "--table", "public.notes"]).status.success());
    old[1]
        .execute(
            "CREATE TABLE notes (id int PRIMARY KEY, body text, large text, kind text);
             INSERT INTO notes SELECT id, 'another', NULL, NULL FROM generate_series(50001, 50010) id;
             ALTER PUBLICATION untorn ADD TABLE notes",
        )
        .await;
    until_equal(&daemon, &replica, old, &["notes"]).await;
    replica.execute("ALTER TABLE filler ADD COLUMN kind text").await;
    for server in old {
        server.execute("ALTER TABLE filler ADD COLUMN kind text NOT NULL DEFAULT 'plain'").await;
        server.execute("UPDATE filler SET body = 'with a kind' WHERE id % 17 = 0").await;
    }
    until_equal(&daemon, &replica, old, &["filler"]).await;
    for server in old {
        server
            .execute(
                "ALTER TABLE filler RENAME TO before;
                 CREATE TABLE filler (id int PRIMARY KEY, body text, kind text);
                 INSERT INTO filler SELECT id, 'anew', kind FROM before WHERE id % 2 = 0;
                 ALTER PUBLICATION untorn DROP TABLE before;
                 ALTER PUBLICATION untorn ADD TABLE filler",
            )
            .await;
        server.execute("UPDATE filler SET body = 'changed' WHERE id % 8 = 0").await;
    }
    until_equal(&daemon, &replica, old, &["filler"]).await;

    assert!(tellers.stop().await > 0);
    until_equal(&daemon, &replica, old, &["accounts", "legs", "filler"]).await;
    assert!(auditor.stop().await > 0);

    // A third server joins while money is transferred from and to it. All of its rows become
    // visible atomically.
    for server in &servers {
        server.execute("DELETE FROM legs").await;
    }
    until_equal(&daemon, &replica, old, &["legs"]).await;
    let three = format!("{},{}", 3 * ACCOUNTS, 3 * ACCOUNTS * BALANCE);
    let expected = three.clone();
    let two = format!("{},", 2 * ACCOUNTS);
    let watcher = Watcher::start(
        &replica,
        "SELECT count(*) || ',' || coalesce(sum(balance), 0) FROM accounts",
        move |seen| seen == three || seen.starts_with(&two),
    )
    .await;
    let tellers = Tellers::start(&servers, 3);
    daemon.reconfigure(&by_hand(&replica, &servers, "missing_tables = \"create\"\n"));
    for _ in 0..3 {
        daemon.kill();
        daemon.start();
        sleep(Duration::from_millis(900)).await;
    }
    daemon.until_ready().await;
    daemon
        .until_status("the third server is visible", |status| {
            let streams = status["streams"].as_array().unwrap();
            streams.len() == 3 && streams.iter().all(|stream| stream["state"] == "running")
        })
        .await;
    sleep(Duration::from_secs(1)).await;
    assert!(tellers.stop().await > 0);
    until_equal(&daemon, &replica, &servers, &["accounts", "legs"]).await;
    assert_eq!(watcher.stop().await.last(), Some(&expected));
    let verified = daemon.admin_command(&["verify"]);
    assert!(verified.status.success(), "{verified:?}");
    assert!(daemon.terminate().success(), "{}", daemon.log());
}
