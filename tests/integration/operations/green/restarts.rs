//! A source that restarts or crashes must not be reported as rewound, although its slot may have
//! moved back.

use super::setup::Setup;
use super::site::{Site, until_true};
use untorn_support::installation::Variant;

/// Large enough to be streamed before it commits.
const LARGE: &str =
    "INSERT INTO entries (note) SELECT md5(n::text) FROM generate_series(1, 1000) n";
const SMALL: &str = "INSERT INTO entries (note) VALUES ('small')";

/// Returns the kinds of last transaction that a source may have run. Each string is sent
/// separately.
fn last_transactions() -> Vec<Vec<String>> {
    let prepared = |sql: &str| format!("BEGIN; {sql}; PREPARE TRANSACTION 'last'");
    let commit = "COMMIT PREPARED 'last'".to_owned();
    let roll_back = "ROLLBACK PREPARED 'last'".to_owned();
    vec![
        vec![prepared(SMALL)],
        vec![commit.clone()],
        vec![prepared(SMALL), roll_back],
        vec!["INSERT INTO scratch VALUES (1)".to_owned()],
        vec![LARGE.to_owned()],
        vec![format!("BEGIN; {LARGE}; ROLLBACK")],
        vec![prepared(LARGE), commit],
        vec!["TRUNCATE entries".to_owned()],
    ]
}

async fn running_site(variant: Variant) -> Site {
    let mut site =
        Site::new(Setup { excluded: Some("public.scratch"), ..Setup::new(variant) }).await;
    site.everywhere("CREATE TABLE entries (id serial PRIMARY KEY, note text)").await;
    site.at_source(
        "ALTER DATABASE postgres SET logical_decoding_work_mem = '64kB'; CREATE TABLE scratch (n int);
         CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;
    site
}

async fn run_and_replicate(site: &Site, statements: &[String]) {
    for sql in statements {
        site.at_source(sql).await;
    }
    site.green(&format!("{statements:?}")).await;
}

/// Asserts that the stream still runs: one that had stopped with an alarm would never deliver this
/// row.
async fn assert_still_replicates(site: &Site, case: &str) {
    site.at_source(SMALL).await;
    site.green(case).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_after_any_transaction_is_no_alarm() {
    let mut site = running_site(Variant::Embedded).await;
    for statements in last_transactions() {
        run_and_replicate(&site, &statements).await;
        site.sources[0].kill();
        site.sources[0].start_server().await;
        // This only avoids waiting for the next attempt.
        site.daemon.admin_command(&["retry"]);
        assert_still_replicates(&site, &format!("a crash after {statements:?}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_both_after_any_transaction_is_no_alarm() {
    let mut site = running_site(Variant::Init).await;
    for statements in last_transactions() {
        run_and_replicate(&site, &statements).await;
        site.stop();
        site.sources[0].restart().await;
        site.start();
        assert_still_replicates(&site, &format!("a restart after {statements:?}")).await;
    }
}

on_both_replicas!(a_crash_under_load_is_no_alarm);
async fn a_crash_under_load_is_no_alarm(variant: Variant) {
    let mut site = running_site(variant).await;
    let script = site.sources[0].socket_dir().join("load.sql");
    std::fs::write(
        &script,
        format!("{SMALL};\nINSERT INTO scratch VALUES (1);\nBEGIN;\n{SMALL};\nROLLBACK;\n"),
    )
    .unwrap();

    // The source crashes or shuts down in turn. In the last two rounds, the daemon is killed too.
    for round in 0..4 {
        let source = &mut site.sources[0];
        let target = source.execute("SELECT count(*) + 50 FROM entries").await.remove(0);
        let _load = source.pgbench(&[
            "-n",
            "-c",
            "2",
            "-R",
            "100",
            "-T",
            "600",
            "-f",
            script.to_str().unwrap(),
        ]);
        until_true(source, &format!("SELECT count(*) >= {target} FROM entries")).await;
        if round % 2 == 0 {
            source.kill();
        } else {
            source.stop();
        }
        if round >= 2 {
            site.daemon.kill();
            site.start();
        }
        site.sources[0].start_server().await;
        site.daemon.admin_command(&["retry"]);
        assert_still_replicates(&site, &format!("round {round}")).await;
    }
}
