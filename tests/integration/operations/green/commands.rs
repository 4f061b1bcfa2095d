//! What `status --wait`, `check` and `version` promise.

use super::setup::Setup;
use super::site::Site;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use untorn_support::daemon::{binary, free_port};
use untorn_support::installation::Variant;
use untorn_support::postgres::as_server;

#[tokio::test(flavor = "multi_thread")]
async fn status_wait_waits_for_a_recopy() {
    let mut site =
        Site::new(Setup { source_keys: "copy_rate = '16KiB'", ..Setup::default() }).await;
    site.everywhere("CREATE TABLE hashes (id int PRIMARY KEY, hash text)").await;
    site.at_source(
        "INSERT INTO hashes SELECT id, md5(id::text) FROM generate_series(1, 1200) id;
         CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    // The copy is throttled, so the row would still be missing if the wait returned early.
    site.tamper("DELETE FROM hashes WHERE id = 600").await;
    site.run(&["recopy", "--table", "public.hashes"]);
    site.green("the second copy").await;
    site.run(&["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_wait_covers_asynchronous_commits() {
    let mut site = Site::new(Setup::default()).await;
    site.everywhere("CREATE TABLE events (id int PRIMARY KEY)").await;
    site.at_source("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    // With this delay, an asynchronous commit stays unflushed, and thus unsent, for a long time.
    site.at_source("ALTER SYSTEM SET wal_writer_delay = '10s'").await;
    site.at_source("SELECT pg_reload_conf()").await;
    site.start();
    site.green("the first copy").await;

    for id in 1..=5 {
        site.at_source(&format!("SET synchronous_commit = off; INSERT INTO events VALUES ({id})"))
            .await;
        site.green("an asynchronous commit").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_wait_returns_although_untorn_may_not_flush() {
    let mut site =
        Site::new(Setup { source_role: "reader", ..Setup::new(Variant::Embedded) }).await;
    site.at_source(
        "CREATE TABLE events (id serial PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES;
         CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data;
         REVOKE EXECUTE ON FUNCTION pg_logical_emit_message(bool, text, text) FROM PUBLIC",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    // Some WAL is unflushed at almost any time.
    let script = site.sources[0].socket_dir().join("load.sql");
    std::fs::write(&script, "SET synchronous_commit = off;\nINSERT INTO events DEFAULT VALUES;")
        .unwrap();
    let _load =
        site.sources[0].pgbench(&["-n", "-R", "200", "-T", "600", "-f", script.to_str().unwrap()]);
    let was_refused = || {
        site.daemon.until_green();
        site.sources[0].log().contains("permission denied for function").then_some(())
    };
    site.daemon.until("a refused flush", was_refused).await;
}

#[test]
fn check_only_warns_if_its_own_user_cannot_create_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let read_only = directory.path().join("closed");
    let config = directory.path().join("untorn.toml");
    let listeners = ["admin", "metrics"]
        .map(|section| format!("{section}.listen = '127.0.0.1:{}'\n", free_port()));
    fs::write(&config, format!("data_dir = {:?}\n{}", read_only.join("data"), listeners.concat()))
        .unwrap();
    fs::create_dir(&read_only).unwrap();
    for (path, mode) in [(directory.path(), 0o755), (&config, 0o644), (&read_only, 0o555)] {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    // Root can write anywhere, so the check runs as another user.
    let output = as_server(binary()).arg("check").arg("--config").arg(&config).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{printed}");
    assert!(printed.lines().any(|line| line.starts_with("warning: data_dir")), "{printed}");
}

#[test]
fn version_names_commit_features_and_formats() {
    let output = binary().arg("version").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}");
    for part in [env!("CARGO_PKG_VERSION"), "commit", "features", "formats"] {
        assert!(printed.contains(part), "no {part}: {printed}");
    }
    assert_eq!(printed.contains("kafka"), cfg!(feature = "kafka"), "{printed}");
}
