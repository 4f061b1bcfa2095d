//! Citus as the source.

use super::bank::{
    assert_balanced, balanced_rows, check_errors, kills, replica_at, until_status_contains,
    until_verified, watch,
};
use super::cluster::{Cluster, IDS, NODES};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use untorn_support::daemon::{Daemon, source_tablet};
use untorn_support::postgres::{Postgres, execute};

/// Starts a cluster with the distributed table `accounts` and the reference table `branches`.
async fn bank(publishes: &str) -> Arc<Cluster> {
    let cluster = Cluster::start().await;
    cluster.create("accounts", false).await;
    cluster.create("branches", true).await;
    cluster.ddl(&format!("CREATE PUBLICATION untorn FOR {publishes}")).await;
    Arc::new(cluster)
}

/// Returns a `[source]` section for the nodes with these indexes, with `more` as additional keys.
fn source(cluster: &Cluster, nodes: &[usize], more: &str) -> String {
    let servers = nodes
        .iter()
        .enumerate()
        .map(|(nth, node)| source_tablet(&format!("node-{nth}"), &cluster.url(*node)));
    format!("[source]\nkind = 'postgres'\n{more}\n{}", servers.collect::<String>())
}

/// Runs transfers from one node until `stop` is set, and returns their count.
async fn transfer(cluster: Arc<Cluster>, at: usize, stop: Arc<AtomicBool>) -> usize {
    let sessions = cluster.sessions().await;
    if at == 1 {
        // This node's own part is then flushed after the other nodes' parts.
        execute(&sessions[at], "SET synchronous_commit = off").await;
    }
    let mut rng = SmallRng::seed_from_u64(at as u64);
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let table = if count % 8 == 0 { "branches" } else { "accounts" };
        let add = |id, amount: i32| {
            (
                table,
                Some(id),
                format!("UPDATE {{}} SET balance = balance + {amount} WHERE id = {id}"),
            )
        };
        // Update the lower ID first, to avoid deadlocks.
        let from = rng.random_range(0..IDS - 1);
        let amount = rng.random_range(1..50);
        cluster
            .write(
                &sessions,
                at,
                &[add(from, -amount), add(rng.random_range(from + 1..IDS), amount)],
            )
            .await;
        count += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    count
}

/// Runs transfers from every node while untorn is killed and shards move. `read` checks the total
/// of what it reads.
async fn assert_stays_atomic(
    cluster: &Arc<Cluster>,
    daemon: &mut Daemon,
    read: impl Fn(&Daemon) -> Option<String>,
) {
    assert_eq!(check_errors(daemon), "");
    let stop = Arc::new(AtomicBool::new(false));
    let writers = Vec::from_iter(
        (0..NODES).map(|at| tokio::spawn(transfer(cluster.clone(), at, stop.clone()))),
    );
    daemon.start();
    daemon.until_ready().await;
    let mut reads = watch(daemon, || read(daemon)).await;

    for round in 0..kills() {
        daemon.kill();
        if round % 4 == 3 {
            // The placement ends up unchanged, but another stream now carries changes of the shard.
            cluster.move_shard("accounts", 0, 2).await;
            cluster.move_shard("accounts", 2, 0).await;
        }
        daemon.start();
        reads += watch(daemon, || read(daemon)).await;
        if round % 4 == 0 {
            // Move a shard while the daemon runs, and keep reading during the move.
            let cluster = cluster.clone();
            let (from, to) = [(1, 0), (2, 1), (1, 2)][round / 4 % 3];
            let moving =
                tokio::spawn(async move { cluster.move_shard("accounts", from, to).await });
            while !moving.is_finished() {
                reads += watch(daemon, || read(daemon)).await;
            }
            moving.await.unwrap();
            reads += watch(daemon, || read(daemon)).await;
        }
    }

    stop.store(true, Ordering::Relaxed);
    let transfers: usize = futures::future::try_join_all(writers).await.unwrap().iter().sum();
    until_verified(daemon).await;
    assert!(balanced_rows(daemon, "branches").is_some());
    println!("{transfers} transfers, {} kills, {reads} reads, none torn", kills());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sustained load: tests/prove long"]
async fn transfers_from_every_node_are_atomic_while_shards_move() {
    let cluster = bank("ALL TABLES").await;
    let mut daemon = Daemon::new(
        &(source(&cluster, &[0, 1, 2], "") + "[replica]\nkind = 'embedded'\nrelease = 'atomic'\n"),
    );
    cluster.ddl("ALTER ROLE untorn SET citus.enable_change_data_capture = on").await;
    assert!(check_errors(&daemon).contains("SET ON PARAMETER dynamic_library_path"));
    cluster.everywhere("GRANT SET ON PARAMETER dynamic_library_path TO untorn").await;
    assert_stays_atomic(&cluster, &mut daemon, |daemon| balanced_rows(daemon, "accounts")).await;
    cluster.create("later", false).await;
    daemon.until("the new table", || balanced_rows(&daemon, "later")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postgresql_replica_follows_moves_and_truncations() {
    let (cluster, replica) = tokio::join!(bank("ALL TABLES"), Postgres::start());
    let mut daemon =
        Daemon::new(&(source(&cluster, &[0, 1, 2], "") + &replica_at(&replica.url("postgres"))));
    let reader = replica.connect().await;
    let rows =
        |sql| tokio::task::block_in_place(|| futures::executor::block_on(execute(&reader, sql)));
    let read = |_: &Daemon| {
        let balances = rows("SELECT balance FROM accounts ORDER BY id");
        assert_balanced(balances.iter().map(String::as_str));
        Some(balances.join(" "))
    };
    assert_stays_atomic(&cluster, &mut daemon, read).await;

    // All shards are truncated in one transaction, so the first changed read must be the final
    // state.
    let refill = [
        ("accounts", None, "TRUNCATE {}".into()),
        ("accounts", Some(7), "INSERT INTO {} VALUES (7, 1)".into()),
    ];
    cluster.write(&cluster.sessions().await, 0, &refill).await;
    let left = daemon
        .until("the truncation", || Some(rows("TABLE accounts")).filter(|rows| rows.len() != IDS))
        .await;
    assert_eq!(left, ["7|1"]);
    // The shards have no tables of their own at the replica.
    assert_eq!(
        rows("SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1"),
        ["accounts", "branches"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_are_followed_once_their_schema_is_no_longer_excluded() {
    let cluster = bank("ALL TABLES").await;
    cluster.ddl("CREATE SCHEMA other").await;
    cluster.ddl("CREATE TABLE other.marks (id int PRIMARY KEY)").await;
    let mut daemon = Daemon::new(&source(&cluster, &[0, 1, 2], "exclude = ['public.*']"));
    daemon.start();
    daemon.until_ready().await;

    // The connections get their descriptions of the shards under the excluded name.
    let sessions = cluster.sessions().await;
    let transfer = [
        ("accounts", Some(0), "UPDATE {} SET balance = balance - 1 WHERE id = 0".into()),
        ("accounts", Some(15), "UPDATE {} SET balance = balance + 1 WHERE id = 15".into()),
    ];
    cluster.write(&sessions, 0, &transfer).await;
    until_verified(&daemon).await;

    cluster.ddl("ALTER SCHEMA public RENAME TO live").await;
    let rows = || daemon.scan("live.accounts", "latest", "csv").ok();
    let before = daemon.until("the copy", rows).await;
    for session in &sessions {
        execute(session, "SET search_path = live").await;
    }
    cluster.write(&sessions, 0, &transfer).await;
    daemon.until("a later transfer", || rows().filter(|rows| *rows != before)).await;
    until_verified(&daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_missing_or_named_twice_never_shows_part_of_a_table() {
    let cluster = bank("ALL TABLES").await;
    let mut daemon = Daemon::new(&source(&cluster, &[0, 1], ""));
    let errors = check_errors(&daemon);
    assert!(
        errors.contains(&format!(
            "public.accounts in Citus group 2 (127.0.0.1:{})",
            cluster.nodes[2].port()
        )),
        "{errors}"
    );

    // Each stage has the configured nodes and the expected problem, if any. With a problem, readers
    // see nothing at first, and later the last complete state.
    let missing = "no source server provides the shards of Citus group 2";
    let stages: [(&[usize], _); 4] = [
        (&[0, 1], missing),
        (&[0, 1, 2], ""),
        (&[0, 1], missing),
        (&[0, 1, 1], "are both Citus group 1"),
    ];
    daemon.remove_source("node-2");
    for (stage, (nodes, cause)) in stages.into_iter().enumerate() {
        daemon.reconfigure(&source(&cluster, nodes, ""));
        daemon.start();
        if cause.is_empty() {
            daemon.until("all shards", || balanced_rows(&daemon, "accounts")).await;
        } else {
            until_status_contains(&daemon, cause).await;
            if stage == 0 {
                assert_eq!(balanced_rows(&daemon, "accounts"), None);
            } else {
                daemon
                    .until("the last complete state", || balanced_rows(&daemon, "accounts"))
                    .await;
                daemon
                    .until_status("readers are held", |status| status["hold"]["is_held"] == true)
                    .await;
            }
        }
        daemon.kill();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_would_corrupt_the_replica_is_reported() {
    let cluster = bank("TABLE accounts").await;
    let mut daemon = Daemon::new(&source(&cluster, &[0, 1, 2], "gid_pattern = 'xa'"));

    // `check` finds the wrong gid pattern, and prints the SQL that completes the publication.
    let errors = check_errors(&daemon);
    assert!(errors.contains("does not group Citus's gids"), "{errors}");
    cluster
        .everywhere(errors.lines().find(|line| line.contains("ALTER PUBLICATION")).expect(&errors))
        .await;
    daemon.reconfigure(&source(&cluster, &[0, 1, 2], ""));
    assert_eq!(check_errors(&daemon), "");

    // Damage one node by hand, in several ways. No damaged table may become visible.
    let shard = format!("accounts_{}", cluster.shard_at("accounts", 1).await);
    let other = cluster.shard_at("accounts", 2).await;
    let id =
        cluster.nodes[2].execute(&format!("SELECT min(id) FROM accounts_{other}")).await.concat();
    let version = |to| format!("UPDATE pg_extension SET extversion = {to} WHERE extname = 'citus'");
    let rename = |from: &str, to: &str| format!("ALTER TABLE {from} RENAME TO {to}");
    let twice = format!("INSERT INTO {shard} VALUES ({id}, 1)");
    let once = format!("DELETE FROM {shard} WHERE id = {id}");
    let by_hand = cluster.nodes[1].connect().await;
    execute(
        &by_hand,
        "SET citus.enable_manual_changes_to_shards = on; SET citus.enable_version_checks = off",
    )
    .await;
    // Real Citus refuses to run if the extension's version differs from its library's, so only the
    // imitation gets this case.
    let unknown = (
        version("'9' || extversion"),
        version("substr(extversion, 2)"),
        "untorn supports 12 to 14",
    );
    let others = [
        (rename(&shard, "lost"), rename("lost", &shard), "is missing"),
        (twice, once, "a row may exist in both"),
    ];

    for (damage, repair, cause) in (!cluster.is_real).then_some(unknown).into_iter().chain(others) {
        execute(&by_hand, &damage).await;
        daemon.start();
        until_status_contains(&daemon, cause).await;
        assert_eq!(balanced_rows(&daemon, "accounts"), None);
        daemon.kill();
        execute(&by_hand, &repair).await;
    }

    daemon.start();
    daemon.until("all problems are fixed", || balanced_rows(&daemon, "accounts")).await;
}
