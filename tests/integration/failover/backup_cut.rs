//! `untorn cut`, and point-in-time recovery of real servers to the cuts that it saves.

use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio_postgres::Client;
use untorn_pg_client::literal;
use untorn_support::daemon::{Daemon, json_lines, source_of, source_tablet};
use untorn_support::postgres::{Postgres, chown_to_server, execute};

/// Starts a server with WAL archiving, and returns it with its archive directory.
async fn start_with_archive() -> (Postgres, TempDir) {
    let archive = tempfile::tempdir().unwrap();
    chown_to_server(archive.path());
    let command = format!("archive_command=cp --sparse=always %p {}/%f", archive.path().display());
    (Postgres::start_with(&["archive_mode=on", &command]).await, archive)
}

/// Creates and publishes a table of ten accounts with a zero balance.
async fn open_accounts(session: &Client, shard: usize) {
    let sql = format!(
        "CREATE TABLE accounts (shard int DEFAULT {shard}, id int, balance int DEFAULT 0, PRIMARY KEY (shard, id));
         INSERT INTO accounts (id) SELECT generate_series(0, 9); CREATE PUBLICATION untorn FOR ALL TABLES"
    );
    execute(session, &sql).await;
}

async fn prepare(sessions: &[Client; 2], account: usize, gids: &[String; 2]) {
    for ((session, gid), amount) in sessions.iter().zip(gids).zip([-1, 1]) {
        let update =
            format!("UPDATE accounts SET balance = balance + {amount} WHERE id = {account}");
        execute(session, &format!("BEGIN; {update}; PREPARE TRANSACTION {}", literal(gid))).await;
    }
}

/// Runs two-phase transfers between the two accounts with this ID. The servers take turns finishing
/// first, and some transfers roll back.
async fn transfers(sessions: [Client; 2], account: usize, stop: Arc<AtomicBool>) {
    for n in (0_usize..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let gids = [0, 1].map(|shard| format!("__pgdog_2pc_{account}_{n}_{shard}"));
        prepare(&sessions, account, &gids).await;
        for shard in [n % 2, 1 - n % 2] {
            let end = if n % 7 == 0 { "ROLLBACK" } else { "COMMIT" };
            execute(&sessions[shard], &format!("{end} PREPARED '{}'", gids[shard])).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn cut(daemon: &Daemon, dir: &Path, options: &[&str]) -> Result<Value, String> {
    let output = daemon.admin_command(
        &[&["cut", "--format", "json", "--dir", dir.to_str().unwrap()], options].concat(),
    );
    if output.status.success() {
        Ok(json_lines(&output).remove(0))
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

fn file(cut: &Value, name: &str) -> PathBuf {
    Path::new(cut["dir"].as_str().unwrap()).join(name)
}

async fn balances(server: &Postgres, database: &str) -> Vec<i64> {
    assert_eq!(server.execute("SELECT gid FROM pg_prepared_xacts").await, [""; 0]);
    let rows =
        execute(&server.connect_to(database).await, "SELECT balance FROM accounts ORDER BY id")
            .await;
    rows.iter().map(|balance| balance.parse().unwrap()).collect()
}

/// The variable `RESTORES` sets the number of cuts to take and restore (default 3).
#[tokio::test(flavor = "multi_thread")]
async fn two_servers_under_transfers_are_restored_to_one_consistent_cut() {
    let ((a, archive_a), (b, archive_b)) = tokio::join!(start_with_archive(), start_with_archive());
    let servers = [a, b];
    let archives = [archive_a, archive_b];
    let dir = tempfile::tempdir().unwrap();
    let connect = async || [servers[0].connect().await, servers[1].connect().await];
    let sessions = connect().await;
    tokio::join!(open_accounts(&sessions[0], 0), open_accounts(&sessions[1], 1));
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    // Two transactions whose coordinators died: one between its commits, one before them.
    let odd = [0, 1].map(|shard| format!("__pgdog_2pc_it's $$ \\gexec :x\r-- ü_{shard}"));
    prepare(&sessions, 8, &odd).await;
    execute(&sessions[0], &format!("COMMIT PREPARED {}", literal(&odd[0]))).await;
    prepare(&sessions, 9, &["undecided".into(), "undecided".into()]).await;

    let stop = Arc::new(AtomicBool::new(false));
    let mut load = tokio::task::JoinSet::new();
    for account in 0..4 {
        load.spawn(transfers(connect().await, account, Arc::clone(&stop)));
    }
    let backups = servers.each_ref().map(Postgres::base_backup);
    let restores = std::env::var("RESTORES").map_or(3, |count| count.parse().unwrap());
    let mut cuts: Vec<Value> =
        (1..restores).map(|_| cut(&daemon, dir.path(), &[]).unwrap()).collect();
    stop.store(true, Ordering::Relaxed);
    load.join_all().await;
    // The last cut is taken of idle servers, by a restarted daemon that has only its transaction
    // log.
    daemon.kill();
    daemon.start();
    daemon.until_ready().await;
    cuts.push(cut(&daemon, dir.path(), &[]).unwrap());
    let refused = servers[1].psql("postgres", &file(&cuts[0], "shard-b.sql")).unwrap_err();
    assert!(refused.contains("was not recovered to this cut"), "{refused}");
    let committed = servers[0].execute("SELECT balance FROM accounts ORDER BY id").await;
    drop((daemon, servers));

    let mut restored = Vec::new();
    for cut in &cuts {
        let restore = async |shard: usize, name: &str| {
            let settings = file(cut, &format!("{name}.conf"));
            let server =
                Postgres::recover(backups[shard].path(), archives[shard].path(), &settings).await;
            if let Some(other) = cuts.iter().find(|other| *other != cut) {
                server.psql("postgres", &file(other, &format!("{name}.sql"))).unwrap_err();
            }
            server.psql("postgres", &file(cut, &format!("{name}.sql"))).unwrap();
            balances(&server, "postgres").await
        };
        let (a, b) = tokio::join!(restore(0, "shard-a"), restore(1, "shard-b"));
        println!("restored {b:?}: {}", cut["servers"]);
        assert!(a.iter().zip(&b).all(|(a, b)| a + b == 0) && b[8..] == [1, 0], "{a:?} {b:?} {cut}");
        restored = a.iter().map(i64::to_string).collect();
    }
    assert_eq!(restored, committed, "a cut should contain everything that committed before it");
}

#[tokio::test(flavor = "multi_thread")]
async fn databases_of_one_server_share_a_position_also_in_atomic_commit_order() {
    let (server, archive) = start_with_archive().await;
    let dir = tempfile::tempdir().unwrap();
    server.execute("CREATE DATABASE second").await;
    let sessions = [server.connect().await, server.connect_to("second").await];
    tokio::join!(open_accounts(&sessions[0], 0), open_accounts(&sessions[1], 1));
    // Transactions on tables that are not replicated are restored atomically too.
    execute(
        &sessions[1],
        "DROP PUBLICATION untorn; CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION untorn \
         FOR TABLE t",
    )
    .await;
    let sources =
        source_tablet("a", &server.url("postgres")) + &source_tablet("b", &server.url("second"));
    let mut daemon = Daemon::new(&format!(
        "[replica]\nrelease = 'atomic'\n[source]\nkind = 'postgres'\n{sources}"
    ));
    daemon.start();
    daemon.until_ready().await;
    let backup = server.base_backup();
    prepare(&sessions, 0, &["__pgdog_2pc_x_0".into(), "__pgdog_2pc_x_1".into()]).await;
    execute(&sessions[0], "COMMIT PREPARED '__pgdog_2pc_x_0'").await;
    let cut = cut(&daemon, dir.path(), &[]).unwrap();
    assert_eq!(cut["servers"][0]["position"], cut["servers"][1]["position"]);
    assert_eq!(cut["servers"][1]["commit"], json!(["__pgdog_2pc_x_1"]));

    let mut restored =
        Postgres::recover(backup.path(), archive.path(), &file(&cut, "a.conf")).await;
    restored.restart().await;
    assert!(
        restored
            .psql("second", &file(&cut, "a.sql"))
            .unwrap_err()
            .contains("another server or database")
    );
    for (database, script) in [("postgres", "a.sql"), ("second", "b.sql"), ("second", "b.sql")] {
        restored.psql(database, &file(&cut, script)).unwrap();
    }
    assert_eq!(
        (balances(&restored, "postgres").await[0], balances(&restored, "second").await[0]),
        (-1, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_cut_is_saved_while_it_may_split_a_transaction() {
    let servers = <[Postgres; 2]>::from(tokio::join!(Postgres::start(), Postgres::start()));
    let dir = tempfile::tempdir().unwrap();
    let sessions = [servers[0].connect().await, servers[1].connect().await];
    tokio::join!(open_accounts(&sessions[0], 0), open_accounts(&sessions[1], 1));
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;

    // The transaction has committed at the first server, and `end` completes it at the second.
    let waits_for = async |end: &str, why: &str| {
        let refusal = || {
            let options = ["--no-archive-wait", "--timeout", "1s"];
            Some(cut(&daemon, dir.path(), &options).unwrap_err()).filter(|it| it.contains(why))
        };
        daemon.until(why, refusal).await;
        execute(&sessions[1], end).await;
        let saved = cut(&daemon, dir.path(), &["--no-archive-wait"]).unwrap();
        assert_eq!(saved["servers"][1]["commit"], json!([]), "{why}");
    };

    let part = |number: u32| {
        format!(
            r#"BEGIN; UPDATE accounts SET balance = 1 WHERE id = 0;
            SELECT pg_logical_emit_message(true, 'untorn.part', '{{"id": "m", "part": {number}, "of": 2}}'); COMMIT"#
        )
    };
    execute(&sessions[0], &part(1)).await;
    waits_for(&part(2), "marked transaction \"m\" would be split").await;

    prepare(&sessions, 1, &["one".into(), "other".into()]).await;
    execute(&sessions[0], "COMMIT PREPARED 'one'").await;
    waits_for("COMMIT PREPARED 'other'", "under another gid").await;

    // Two unrelated transactions have one gid.
    prepare(&sessions, 2, &["same".into(), "same".into()]).await;
    execute(&sessions[0], "COMMIT PREPARED 'same'").await;
    waits_for("ROLLBACK PREPARED 'same'", "has not ended on every server").await;

    // The second server's branch may belong to either of the first server's.
    prepare(&sessions, 3, &["again".into(), "again".into()]).await;
    for sql in [
        "COMMIT PREPARED 'again'",
        "BEGIN; UPDATE accounts SET balance = 1 WHERE id = 4; PREPARE TRANSACTION 'again'",
        "COMMIT PREPARED 'again'",
    ] {
        execute(&sessions[0], sql).await;
    }
    waits_for("COMMIT PREPARED 'again'", "the uses of gid").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_is_not_saved_unless_its_wal_is_archived() {
    let mut server = Postgres::start().await;
    let dir = tempfile::tempdir().unwrap();
    server.execute("CREATE ROLE replicator LOGIN REPLICATION IN ROLE pg_read_all_data").await;
    open_accounts(&server.connect().await, 0).await;
    let source = source_of(std::slice::from_ref(&server)).replace("postgres@", "replicator@");
    let mut daemon = Daemon::new(&source);
    daemon.start();
    daemon.until_ready().await;
    let refused = async |why: &str| {
        daemon
            .until(why, || {
                Some(cut(&daemon, dir.path(), &["--timeout", "1s"]).unwrap_err())
                    .filter(|error| error.contains(why))
            })
            .await
    };
    refused("archive_mode is off").await;
    server.set("archive_mode=on");
    server.set("archive_command=false");
    server.restart().await;
    server
        .execute(refused("lacks the privilege to switch WAL files").await.lines().last().unwrap())
        .await;
    refused("failed; see the server's log").await;
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    assert_eq!(cut(&daemon, dir.path(), &["--no-archive-wait"]).unwrap()["archived"], false);
}
