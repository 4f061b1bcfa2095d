//! Local tables alongside a source, under `kill -9`, and as the source of a downstream replica.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use untorn_control::admin::local::{LocalClient, RemoteTransaction};
use untorn_core::local::{LocalError, Reason, TransactionOutcome};
use untorn_support::daemon::{Daemon, postgres_replica, source_of};
use untorn_support::local::{client_of, columns, eventually, put, refused, rows, started};
use untorn_support::postgres::Postgres;

const ACCOUNTS: u64 = 8;

fn entries(side: &str, port: u16) -> String {
    ["r0", "r1"]
        .map(|name| {
            format!("[[{side}.tablets]]\nname = '{name}'\nurl = 'http://127.0.0.1:{port}'\n")
        })
        .concat()
}

/// Transfers money, and appends `tag` to both accounts' lists.
async fn transfer(transaction: &RemoteTransaction, from: u64, tag: &str) -> Result<(), LocalError> {
    for (id, change) in [(from, -1), ((from + 3) % ACCOUNTS, 1)] {
        let row: Vec<String> = transaction
            .get("bank", &[&id.to_string()])
            .await?
            .unwrap()
            .into_iter()
            .flatten()
            .collect();
        let balance = row[1].parse::<i64>().unwrap() + change;
        transaction
            .put(
                "bank",
                &rows([[row[0].clone(), balance.to_string(), format!("{} {tag}", row[2])]]),
            )
            .await?;
    }
    transaction.commit().await.map(drop)
}

/// Runs transfers and returns the tags of those that committed. Between transfers it checks that
/// the sum is correct and that no list has lost an element.
async fn run_transfers(
    client: LocalClient,
    name: u64,
    stop: &AtomicBool,
    commits: &AtomicU64,
) -> Vec<String> {
    let mut committed = Vec::new();
    let mut seen = vec![String::new(); ACCOUNTS as usize];
    for number in (0..).take_while(|_| !stop.load(Relaxed)) {
        let transaction = eventually("a leader", async || client.begin().await.ok()).await;
        let tag = format!("{name}.{number}");
        if let Ok(all) = transaction.scan("bank", &[], &[], 0).await {
            assert_eq!(
                all.iter().map(|row| row[1].as_ref().unwrap().parse::<i64>().unwrap()).sum::<i64>(),
                0
            );
            for (list, before) in
                all.into_iter().map(|mut row| row.pop().flatten().unwrap()).zip(&mut seen)
            {
                assert!(list.starts_with(&*before), "{list:?} came after {before:?}");
                *before = list;
            }
        }
        let has_committed = match transfer(&transaction, (name + number) % ACCOUNTS, &tag).await {
            Err(error) if error.reason == Reason::OutcomeUnknown => {
                // A commit request that never arrived leaves the transaction open.
                let finished = async || {
                    transaction.rollback().await.err().map_or(Some(()), |error| {
                        (error.reason == Reason::AlreadyCommitted).then_some(())
                    })
                };
                eventually("the transaction has ended", finished).await;
                matches!(
                    eventually("the transaction's outcome", async || transaction
                        .outcome()
                        .await
                        .ok())
                    .await,
                    TransactionOutcome::Committed(_)
                )
            }
            Err(_) => {
                transaction.rollback().await.ok();
                false
            }
            Ok(()) => true,
        };
        commits.fetch_add(has_committed.into(), Relaxed);
        committed.extend(has_committed.then_some(tag));
    }
    committed
}

#[tokio::test(flavor = "multi_thread")]
async fn sums_and_lists_outlive_kills_of_the_leader_and_the_tablets() {
    let (mut tablets, port) = Daemon::tablets(&["r0", "r1"]);
    let (mut daemon, client) =
        started(&format!("[replica]\nkind = 'grpc'\n{}", entries("replica", port))).await;
    client.create_table("bank", columns("id int*, balance int, list text")).await.unwrap();
    put(
        &client,
        "bank",
        &rows((0..ACCOUNTS).map(|id| [id.to_string(), "0".into(), String::new()])),
    )
    .await;
    let stop = AtomicBool::new(false);
    let commits = AtomicU64::new(0);
    let clients = futures::future::join_all(
        (0..4).map(|name| run_transfers(client.clone(), name, &stop, &commits)),
    );
    let kills = async {
        for round in 1..=9 {
            eventually("more commits", async || {
                (commits.load(Relaxed) >= round * 15).then_some(())
            })
            .await;
            tokio::time::sleep(Duration::from_micros(round * 1_700)).await;
            let victim = if round % 3 == 0 { &mut tablets } else { &mut daemon };
            victim.kill();
            victim.start();
        }
        stop.store(true, Relaxed);
    };
    let mut expected: Vec<String> = tokio::join!(clients, kills).0.concat();
    expected.extend(expected.clone());
    expected.sort();
    let all =
        eventually("a read", async || client.transaction("").scan("bank", &[], &[], 0).await.ok())
            .await;
    let mut tags: Vec<&str> =
        all.iter().flat_map(|row| row[2].as_ref().unwrap().split_whitespace()).collect();
    tags.sort_unstable();
    assert_eq!(tags, expected, "each commit should appear in two lists, and nothing else should");
    let is_clean = |metrics: &String| {
        metrics
            .lines()
            .filter(|line| line.starts_with("untorn_provisional_records{"))
            .all(|line| line.ends_with(" 0"))
    };
    daemon.until("no provisional record is left", || Some(daemon.metrics()).filter(is_clean)).await;
    tablets.kill();
    let status = daemon
        .until_status("the tablets are reported as unreachable", |status| {
            status["replication"]["state"] == "degraded"
        })
        .await;
    assert!(status["warnings"][0].as_str().unwrap().contains("replica tablet r"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn they_are_read_with_replicated_tables_and_wait_for_no_source() {
    let (mut server, replica) = tokio::join!(Postgres::start(), Postgres::start());
    server
        .execute(
            "CREATE TABLE t AS SELECT 1 id, 10 n; ALTER TABLE t ADD PRIMARY KEY (id); CREATE \
         PUBLICATION untorn FOR ALL TABLES",
        )
        .await;
    // The source is added when there are already local commits.
    let (mut daemon, client) = started("").await;
    client.create_table("notes", columns("id int*")).await.unwrap();
    put(&client, "notes", &rows([[1]])).await;
    daemon.terminate();
    daemon.reconfigure(&source_of(std::slice::from_ref(&server)));
    daemon.start();
    daemon.until_ready().await;

    let (client, now) = (client_of(&daemon).await, async |table| {
        client.transaction("").scan(table, &[], &[], 0).await.unwrap()
    });
    let open = client.begin().await.unwrap();
    open.put("notes", &rows([[2]])).await.unwrap();
    refused(open.put("public.t", &rows([[1, 0]])).await, Reason::Replicated, "write to the source");
    refused(client.drop_table("public.t").await, Reason::Replicated, "is replicated");
    server.execute("UPDATE t SET n = 11").await;
    eventually("an open writer holds nothing back", async || {
        (now("public.t").await == rows([[1, 11]])).then_some(())
    })
    .await;
    assert_eq!(open.get("t", &["1"]).await.unwrap(), rows([[1, 10]]).pop());

    server.stop();
    let safe = daemon.safe_time();
    open.commit().await.unwrap();
    assert_eq!(now("notes").await, rows([[1], [2]]));
    assert!(daemon.safe_time() > safe);
    assert_eq!(
        daemon.scan("local.notes", &safe, "csv").unwrap(),
        "1\n",
        "a read at a past time should be repeatable"
    );
    server.start_server().await;
    server
        .execute(
            "CREATE SCHEMA local; CREATE TABLE local.other (id int PRIMARY KEY); INSERT INTO \
             local.other VALUES (1)",
        )
        .await;
    daemon
        .until_status("the schema name is in use", |status| {
            status.to_string().contains("set local.schema")
        })
        .await;

    let (_daemon, client) = started(&format!(
        "{}[replica]\n{}",
        source_of(std::slice::from_ref(&server)).replace("shard_a", "other"),
        postgres_replica(&replica)
    ))
    .await;
    refused(client.begin().await, Reason::PostgresReplica, "has its own tables");
}

/// Starts a second replica after the first has restarted and collected garbage. It must follow a
/// large transaction, a dropped table and a new table.
async fn follow(mut first: Daemon, client: LocalClient, source: &str) {
    client.create_table("t", columns("id numeric*, note text")).await.unwrap();
    for round in 0..5 {
        put(&client, "t", &rows((1..50).map(|id| [id, round]))).await;
    }
    client.trim().await.unwrap();
    first.kill();
    first.start();
    let client = client_of(&first).await;
    let mut second = Daemon::new(&format!("[source]\nkind = 'cdc'\n{source}"));
    let checked = second.config_command(&["check", "--connect"]);
    assert!(checked.status.success(), "{checked:?}");
    second.start();
    let sorted = |daemon: &Daemon| {
        let mut lines: Vec<_> =
            daemon.scan("local.t", "safe", "csv").ok()?.lines().map(str::to_owned).collect();
        lines.sort();
        Some(lines)
    };
    let equal = async |count: usize| {
        second
            .until("equal", || {
                sorted(&second)
                    .filter(|rows| rows.len() == count && Some(rows) == sorted(&first).as_ref())
            })
            .await
    };
    equal(49).await;
    let large = client.begin().await.unwrap();
    large.put("t", &rows((40..4_000).map(|id| [id.to_string(), "x".repeat(100)]))).await.unwrap();
    large.delete("t", &["7.00"]).await.unwrap();
    large.commit().await.unwrap();
    equal(3_998).await;
    refused(
        client_of(&second).await.create_table("u", columns("id int*")).await,
        Reason::Replicated,
        "set local.schema",
    );
    client.drop_table("t").await.unwrap();
    client.create_table("t", columns("name text*, flag bool")).await.unwrap();
    put(&client, "t", &rows([["a", "yes"]])).await;
    assert_eq!(equal(1).await, ["a,t"]);
    client.drop_table("t").await.unwrap();
    client.create_table("t", columns("id numeric*, note text")).await.unwrap();
    put(&client, "t", &rows([[1, 2], [3, 4]])).await;
    assert_eq!(equal(2).await, ["1,2", "3,4"], "the table should have its original columns again");
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_tablets_are_a_source() {
    let (first, client) = started("").await;
    let source = format!("[[source.tablets]]\nname = 'r0'\nurl = '{}'\n", first.admin_url());
    follow(first, client, &source).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tablet_servers_are_a_source() {
    let (_tablets, port) = Daemon::tablets(&["r0", "r1"]);
    let (first, client) =
        started(&format!("[replica]\nkind = 'grpc'\n{}", entries("replica", port))).await;
    follow(first, client, &entries("source", port)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_added_after_local_commits_becomes_visible_atomically() {
    let ((first, upstream), (mut second, client)) =
        tokio::join!(started(""), started("[local]\nschema = 'mine'\n"));
    for client in [&upstream, &client] {
        client.create_table("t", columns("id int*")).await.unwrap();
        put(client, "t", &rows((0..100).map(|id| [id]))).await;
    }
    second.terminate();
    second.reconfigure(&format!(
        "[source]\nkind = 'cdc'\n[[source.tablets]]\nname = 'r0'\nurl = '{}'\n",
        first.admin_url()
    ));
    second.start();
    // The first daemon commits nothing more.
    let visible = eventually("the copy", async || {
        client.transaction("").scan("local.t", &[], &[], 0).await.ok()
    })
    .await;
    assert_eq!(visible.len(), 100);
}
