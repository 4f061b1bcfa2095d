//! `untorn check` looks at the data folder and the ports as `run` would, and changes nothing.

use crate::support::daemon::{Daemon, binary, free_port, source_of};
use crate::support::postgres::{Postgres, as_server};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant, SystemTime};

/// A configuration without a source, and how `check` judges it: its exit code, and what it says.
fn check(mut command: Command, folder: &Path, data_dir: &Path, admin: u16) -> (i32, String) {
    let metrics = free_port();
    let text = format!(
        "data_dir = {data_dir:?}\n[admin]\nlisten = \"127.0.0.1:{admin}\"\n[metrics]\nlisten = \"127.0.0.1:{metrics}\"\n"
    );
    let file = folder.join("untorn.toml");
    std::fs::write(&file, text).unwrap();
    said(&command.arg("check").arg("--config").arg(file).output().unwrap())
}

fn said(output: &Output) -> (i32, String) {
    let text = [&output.stderr[..], &output.stdout].concat();
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

/// Every file below a folder, with its length and when it was changed.
fn files(folder: &Path) -> Vec<(String, u64, SystemTime)> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = entries
        .flat_map(|path| {
            let data = path.metadata().unwrap();
            let below = if data.is_dir() { files(&path) } else { Vec::new() };
            [vec![(path.display().to_string(), data.len(), data.modified().unwrap())], below].concat()
        })
        .collect();
    found.sort();
    found
}

#[test]
fn a_folder_or_port_that_run_could_not_take_is_a_fault() {
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path();
    let (code, told) = check(binary(), here, &here.join("new/data"), free_port());
    assert_eq!(code, 0, "{told}");
    assert!(told.contains("source: ") && told.contains("nothing is replicated"), "{told}");
    assert!(!here.join("new").exists(), "it only looks");

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    std::fs::write(here.join("file"), "").unwrap();
    let (code, told) = check(binary(), here, &here.join("file"), taken.local_addr().unwrap().port());
    assert_eq!(code, 64, "{told}");
    let line = |key: &str, what: &str| told.lines().any(|line| line.starts_with(key) && line.contains(what));
    assert!(line("data_dir: ", "is a file") && line("admin.listen: ", "in use"), "both at once: {told}");

    // Root may write everywhere, so it is looked at by somebody else.
    let closed = here.join("closed");
    std::fs::create_dir(&closed).unwrap();
    for path in [here, &closed] {
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o555)).unwrap();
    }
    std::fs::set_permissions(here, PermissionsExt::from_mode(0o755)).unwrap();
    // A directory that is not there yet may be created by the user who runs untorn.
    for (data, expected) in [(closed.join("data"), 0), (closed.clone(), 64)] {
        let (code, told) = check(as_server(binary()), here, &data, free_port());
        assert_eq!(code, expected, "{told}");
        assert!(told.contains("data_dir: ") && told.contains("Permission denied"), "{told}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_of_another_configuration_is_a_fault_and_a_running_daemon_is_none() {
    let mut daemon = Daemon::new("");
    daemon.start();
    daemon.until("it runs", || daemon.log().contains("untorn runs").then_some(())).await;
    let (code, told) = said(&daemon.configured(&["check"]));
    assert!(code == 0 && told.contains("untorn runs with this data folder"), "{told}");
    let (code, told) = said(&daemon.beside("").configured(&["check"]));
    assert!(code == 64 && told.contains("data_dir: ") && told.contains("is in use by untorn"), "{told}");
    assert!(daemon.terminate().success());

    let before = files(&daemon.data());
    let (code, told) = said(&daemon.configured(&["check"]));
    assert_eq!(code, 0, "{told}");
    daemon.reconfigure("[replica]\ntablet_count = 2\n");
    let (code, told) = said(&daemon.configured(&["check"]));
    assert!(code == 64 && told.contains("replica: ") && told.contains("3 replica tablets"), "{told}");
    assert_eq!(files(&daemon.data()), before, "it only looks");
    daemon.start();
    assert_eq!(daemon.ended().await.code(), Some(64), "run says the same");

    // The log's own head is not one any more.
    std::fs::write(daemon.data().join("log/witness"), [7; 1024]).unwrap();
    let (code, told) = said(&daemon.configured(&["check"]));
    assert!(code == 64 && told.contains("data_dir: ") && told.contains("witness"), "{told}");
}

/// Whoever starts untorn in a new folder is not told first to drop the slots of the one that is in use.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_of_another_folder_is_left_to_it() {
    let server = Postgres::start().await;
    server.execute("CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let servers = [server];
    let mut first = Daemon::new(&source_of(&servers));
    first.start();
    first.until_ready().await;
    assert!(first.terminate().success());

    let mut second = Daemon::new(&source_of(&servers));
    let folder = second.data().display().to_string();
    let leaves_it = |told: &str| {
        let [elsewhere, drop] = ["start untorn where its data is", "untorn source drop"].map(|part| told.find(part));
        told.contains(&folder) && elsewhere.is_some() && elsewhere < drop
    };
    let (code, told) = said(&second.configured(&["check", "--connect"]));
    assert!(code == 64 && leaves_it(&told), "{told}");
    second.start();
    let stopped = |status: &serde_json::Value| status["streams"][0]["cause"].as_str().is_some_and(leaves_it);
    second.until_status("it says whose the slot is", stopped).await;

    let (code, told) = said(&first.configured(&["check", "--connect"]));
    assert_eq!(code, 0, "its own slot: {told}");
}

/// A table whose GRANT was forgotten: the status has the statement, and `retry` copies it at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_grant_is_told_and_tried_again_at_once() {
    let server = Postgres::start().await;
    server
        .execute(
            "CREATE ROLE reader LOGIN REPLICATION; CREATE TABLE t (id int PRIMARY KEY); GRANT SELECT ON t TO reader;
             CREATE PUBLICATION untorn FOR TABLE t",
        )
        .await;
    let url = server.url("postgres");
    let servers = [server];
    let mut daemon = Daemon::new(&source_of(&servers).replace(&url, &url.replace("postgres@", "reader@")));
    daemon.start();
    daemon.until_ready().await;
    servers[0]
        .execute("CREATE TABLE late (id int PRIMARY KEY); INSERT INTO late VALUES (7); ALTER PUBLICATION untorn ADD TABLE late")
        .await;
    let grant = "GRANT SELECT ON \"public\".\"late\" TO \"reader\";";
    let says = |status: &serde_json::Value| {
        status["streams"][0]["copy"]["cause"].as_str().is_some_and(|cause| cause.contains(grant))
    };
    let replication = &daemon.until_status("it says what to run", says).await["replication"];
    assert_eq!(replication["headline"], "replication degraded: 1 of 1 stream cannot copy a table");
    assert_eq!(replication["troubles"][0]["sql"], grant);
    assert!(daemon.log().contains(&grant.replace('"', "\\\"")) || daemon.log().contains(grant), "{}", daemon.log());

    servers[0].execute(grant).await;
    let granted = Instant::now();
    let (code, told) = said(&daemon.ask(&["retry"]));
    assert!(code == 0 && told.contains("shard-a") && told.contains("public.late"), "{told}");
    daemon.until("its rows", || daemon.scan("public.late", "safe", "csv").ok().filter(|rows| rows == "7\n")).await;
    let took = granted.elapsed();
    assert!(took < Duration::from_secs(10), "without it, half a minute: {took:?}");
}

/// A new table beside a PostgreSQL replica, with every step forgotten.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_new_table_lacks_is_told_at_once_and_once_and_costs_no_slot() {
    let (servers, replica) = ([Postgres::start().await, Postgres::start().await], Postgres::start().await);
    let table = "CREATE TABLE t (id int PRIMARY KEY)";
    replica.execute(table).await;
    for server in &servers {
        server.execute(table).await;
        server.execute("CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON t TO reader").await;
        server.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    }
    let (source, url) = (source_of(&servers).replace("postgres@", "reader@"), replica.url("postgres"));
    let replica = format!("[replica]\nkind = 'postgres'\n[[replica.servers]]\nname = 'reports'\nurl = '{url}'\n");
    let mut daemon = Daemon::new(&format!("{source}{replica}"));
    daemon.start();
    daemon.until_ready().await;
    servers[0].execute("CREATE TABLE late (id int PRIMARY KEY)").await;
    let (_, told) = said(&daemon.configured(&["check", "--connect"]));
    assert!(told.contains("GRANT SELECT ON") && told.contains("CREATE TABLE"), "{told}");

    servers[0].execute("GRANT SELECT ON late TO reader; INSERT INTO late VALUES (7)").await;
    assert!(daemon.ask(&["retry"]).status.success());
    let held = |status: &serde_json::Value| {
        status["streams"][0]["state"] == "stopped" && status["streams"][1]["state"] == "waiting"
    };
    let status = daemon.until_status("both streams are held up", held).await;
    let text = status["replication"]["troubles"][0]["text"].as_str().unwrap();
    assert!(text.starts_with("shard-a is stopped, shard-b is waiting: reports ("), "{status}");

    let (code, told) = said(&daemon.configured(&["source", "drop"]));
    assert!(code == 1 && told.contains("2 of 2 slots were not dropped"), "{told}");
}
