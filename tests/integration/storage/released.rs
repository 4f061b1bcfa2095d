//! Data that a released version stored opens intact with the current code, without its source
//! servers.

use std::path::{Path, PathBuf};
use std::process::Command;
use untorn_support::daemon::{Daemon, free_port};

/// Asserts that the replica has every row that the released version printed, in any order.
async fn assert_has_every_row(daemon: &Daemon, dir: &Path, tables: &[&str]) {
    for name in tables {
        let (_, table) = name.split_once('.').unwrap();
        let expected = std::fs::read_to_string(dir.join(format!("{table}.jsonl"))).unwrap();
        let rows = daemon
            .until(&format!("{table} can be read"), || daemon.scan(name, "safe", "json").ok())
            .await;
        let mut rows: Vec<&str> = rows.lines().collect();
        rows.sort_unstable();
        let mut expected: Vec<&str> = expected.lines().collect();
        expected.sort_unstable();
        assert!(
            !expected.is_empty() && rows == expected,
            "{table}: {} rows instead of {}",
            rows.len(),
            expected.len()
        );
    }
}

/// The data directory contains a transaction that waits for its other server. Checks that it is
/// still waiting.
async fn still_waits(daemon: &Daemon) {
    let waits = |status: &serde_json::Value| {
        status["transactions"]["waiting_to_commit"].as_u64() == Some(1)
    };
    daemon.until_status("one transaction waits", waits).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_a3343b6_opens_and_has_every_row() {
    assert_opens("a3343b6", &["public.orders", "public.log_lines"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_cfca353_opens_and_has_every_row() {
    assert_opens("cfca353", &["public.orders", "public.log_lines", "local.notes"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_5e291dd_opens_and_has_every_row() {
    assert_opens("5e291dd", &["public.orders", "public.log_lines"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_408fb93_opens_and_has_every_row() {
    assert_opens("408fb93", &["public.orders", "public.log_lines", "local.notes"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_9f66e6c_opens_and_has_every_row() {
    assert_opens("9f66e6c", &["public.orders", "public.log_lines", "local.notes"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_35bbff4_opens_and_has_every_row() {
    assert_opens("35bbff4", &["public.orders", "public.log_lines", "local.notes"]).await;
}

async fn assert_opens(commit: &str, tables: &[&str]) {
    let archive = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/compatibility/released/{commit}.tar.gz"));
    let unpacked = tempfile::tempdir().unwrap();
    let tar = Command::new("tar")
        .arg("xzf")
        .arg(&archive)
        .arg("-C")
        .arg(unpacked.path())
        .status()
        .unwrap();
    assert!(tar.success(), "could not unpack {}", archive.display());
    let dir = unpacked.path().join(commit);
    // The test chooses the directory and the listeners. Nothing listens on the sources' ports.
    let config = std::fs::read_to_string(dir.join("untorn.toml")).unwrap();
    let sections = config[config.find("[source]").unwrap()..].split("[admin]").next().unwrap();
    let sections = regex::Regex::new(r":\d+/")
        .unwrap()
        .replace_all(sections, |_: &regex::Captures<'_>| format!(":{}/", free_port()));
    let mut daemon = Daemon::new(&sections);
    std::fs::rename(dir.join("data"), daemon.data()).unwrap();
    for _ in ["as it was released", "as the current code leaves it"] {
        daemon.start();
        assert_has_every_row(&daemon, &dir, tables).await;
        still_waits(&daemon).await;
        assert!(daemon.terminate().success());
    }
}
