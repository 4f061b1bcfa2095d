//! What `status --wait`, `check` and `version` promise.

use super::setup::{Replica, Setup};
use super::site::Site;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use untorn_support::daemon::{binary, free_port};
use untorn_support::postgres::as_server;

#[tokio::test(flavor = "multi_thread")]
async fn status_wait_waits_for_a_recopy() {
    let mut site =
        Site::new(Setup { source_keys: "copy_rate = '16KiB'", ..Setup::new(Replica::Postgres) })
            .await;
    site.everywhere("CREATE TABLE hashes (id int PRIMARY KEY, hash text)").await;
    site.at_source(
        "INSERT INTO hashes SELECT id, md5(id::text) FROM generate_series(1, 1200) id;
         CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    site.at_replica("DELETE FROM hashes WHERE id = 600").await;
    site.run(&["recopy", "--table", "public.hashes"]);
    site.green("the second copy").await;
    site.run(&["verify"]);
}

#[test]
fn check_only_warns_if_its_own_user_cannot_create_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let (read_only, config) =
        (directory.path().join("closed"), directory.path().join("untorn.toml"));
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
