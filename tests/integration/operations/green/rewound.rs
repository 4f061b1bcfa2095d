//! A source is rewound to an earlier state, and keeps its slot.

use super::setup::{Setup, WRITER_ROLE};
use super::site::{Site, until_true};
use std::process::Command;
use untorn_support::installation::Variant;
use untorn_support::postgres::Postgres;

/// Creates the site without starting its daemon.
async fn new_site(variant: Variant) -> Site {
    let site = Site::new(Setup { replica_role: "writer", ..Setup::new(variant) }).await;
    site.everywhere("CREATE TABLE entries (id int PRIMARY KEY)").await;
    site.by_hand(&format!(
        "{WRITER_ROLE}; GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON entries TO writer"
    ))
    .await;
    site.at_source(
        "CREATE TABLE unpublished (filler text); INSERT INTO entries VALUES (1);
         CREATE PUBLICATION untorn FOR TABLE entries",
    )
    .await;
    site
}

async fn running_site(variant: Variant) -> Site {
    let mut site = new_site(variant).await;
    site.start();
    site.green("the first copy").await;
    site
}

/// Copies the data directory, as a disk snapshot does.
async fn take_image(server: &mut Postgres) {
    server.stop();
    let mut copy = Command::new("cp");
    assert!(
        copy.args(["-a", "data", "image"])
            .current_dir(server.socket_dir())
            .status()
            .unwrap()
            .success()
    );
    server.start_server().await;
}

async fn restore_image(server: &mut Postgres) {
    server.stop();
    let data = server.socket_dir().join("data");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(server.socket_dir().join("image"), data).unwrap();
    server.start_server().await;
}

async fn flushed(server: &Postgres) -> String {
    server.execute("SELECT pg_current_wal_flush_lsn()").await.remove(0)
}

/// Writes WAL that contains no published changes.
async fn write_filler(server: &Postgres) {
    server
        .execute("INSERT INTO unpublished SELECT md5(n::text) FROM generate_series(1, 3000) n")
        .await;
}

/// Writes WAL until the server is past `position`, so that its position alone no longer reveals the
/// rewind.
async fn write_past(server: &Postgres, position: &str) {
    while server.execute(&format!("SELECT pg_current_wal_flush_lsn() > '{position}'")).await
        != ["t"]
    {
        write_filler(server).await;
    }
}

/// Waits until the rewind is reported, and asserts that the remedy restores replication for good.
async fn assert_copied_again(site: &mut Site) {
    let problem = site.until_problem("source-rewound", None).await;
    assert_eq!(problem["server"], "shard-a");
    site.apply_remedy(&problem).await;
    site.green(&format!("after {problem:#}")).await;
    site.at_source("INSERT INTO entries VALUES (100)").await;
    site.restart();
    site.green("the stop is lifted permanently").await;
}

on_both_replicas!(the_stop_outlasts_new_wal_and_a_restart);
async fn the_stop_outlasts_new_wal_and_a_restart(variant: Variant) {
    let mut site = running_site(variant).await;

    take_image(&mut site.sources[0]).await;
    write_filler(&site.sources[0]).await;
    site.at_source("INSERT INTO entries VALUES (2)").await;
    site.green("a commit that will be lost").await;
    let position = flushed(&site.sources[0]).await;
    restore_image(&mut site.sources[0]).await;
    site.until_problem("source-rewound", None).await;

    // The server passes its old position again. Neither a retry nor a restart may resume the
    // stream.
    site.at_source("INSERT INTO entries VALUES (3)").await;
    write_past(&site.sources[0], &position).await;
    site.at_source("INSERT INTO entries VALUES (4)").await;
    site.daemon.admin_command(&["retry"]);
    site.assert_wait_fails();
    site.until_problem("source-rewound", None).await;
    site.daemon.kill();
    site.start();
    assert_copied_again(&mut site).await;
}

on_both_replicas!(commits_were_lost_while_untorn_was_stopped);
async fn commits_were_lost_while_untorn_was_stopped(variant: Variant) {
    let mut site = running_site(variant).await;
    take_image(&mut site.sources[0]).await;
    site.at_source("INSERT INTO entries VALUES (2)").await;
    site.green("a commit that will be lost").await;
    site.stop();
    let position = flushed(&site.sources[0]).await;

    restore_image(&mut site.sources[0]).await;
    // A commit of the same size may get the lost one's position and xid.
    site.at_source("INSERT INTO entries VALUES (3)").await;
    write_past(&site.sources[0], &position).await;
    site.start();
    assert_copied_again(&mut site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_was_lost_but_new_commits_precede_the_position() {
    let mut site = running_site(Variant::Embedded).await;
    site.at_source("INSERT INTO entries VALUES (2)").await;
    site.green("the last commit, which the image has").await;

    // Only unpublished WAL moves the stream's position beyond the image.
    take_image(&mut site.sources[0]).await;
    write_filler(&site.sources[0]).await;
    let filled = flushed(&site.sources[0]).await;
    let has_moved = format!(
        "SELECT confirmed_flush_lsn >= '{filled}' FROM pg_replication_slots WHERE NOT temporary"
    );
    until_true(&site.sources[0], &has_moved).await;
    site.stop();
    let position = flushed(&site.sources[0]).await;

    // A stream that resumed at that position would skip this commit.
    restore_image(&mut site.sources[0]).await;
    site.at_source("INSERT INTO entries VALUES (3)").await;
    write_past(&site.sources[0], &position).await;
    site.start();
    assert_copied_again(&mut site).await;
}

async fn promote(standby: &mut Postgres) {
    standby.start_server().await;
    assert_eq!(standby.execute("SELECT pg_promote()").await, ["t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_promotions_choose_the_same_timeline() {
    let mut site = new_site(Variant::Embedded).await;
    let mut standbys = [site.sources[0].standby().await, site.sources[0].standby().await];
    site.start();
    site.green("the first copy").await;

    site.stop();
    // A primary that shuts down first sends all its WAL to its standbys.
    site.sources[0].stop();
    for standby in &mut standbys {
        standby.stop();
        standby.take_over_slot(&site.sources[0], "shard_a");
    }
    let [first, second] = standbys;

    site.sources[0] = first;
    promote(&mut site.sources[0]).await;
    site.at_source("INSERT INTO entries VALUES (2)").await;
    site.start();
    site.green("an ordinary failover").await;
    site.stop();
    let position = flushed(&site.sources[0]).await;

    // The second standby gets the same timeline number as the first, but lacks row 2.
    site.sources[0] = second;
    promote(&mut site.sources[0]).await;
    site.at_source("INSERT INTO entries VALUES (3)").await;
    write_past(&site.sources[0], &position).await;
    site.start();
    assert_copied_again(&mut site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewound_server_proves_nothing_about_a_two_phase_commit() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.everywhere("CREATE TABLE entries (id int PRIMARY KEY)").await;
    site.at_sources(
        "CREATE TABLE unpublished (filler text); CREATE PUBLICATION untorn FOR TABLE entries",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    take_image(&mut site.sources[0]).await;
    write_filler(&site.sources[0]).await;
    site.at_source("INSERT INTO entries VALUES (2)").await;
    site.green("a commit that will be lost").await;
    restore_image(&mut site.sources[0]).await;
    site.until_problem("source-rewound", None).await;

    // The stopped stream's position is ahead of its server. That must not count as proof that the
    // server has no part in this transaction.
    for (id, source) in (10..).zip(&site.sources) {
        source
            .execute(&format!(
                "BEGIN; INSERT INTO entries VALUES ({id}); PREPARE TRANSACTION 'both'"
            ))
            .await;
    }
    site.at_sources("COMMIT PREPARED 'both'").await;
    // A slow machine can only make this pass, never fail.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert_eq!(site.replica().execute("TABLE entries").await, ["2"]);
    assert_copied_again(&mut site).await;
}
