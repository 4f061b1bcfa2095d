//! A healthy run has no warning and no advice, so that an operator can take each one seriously.

use super::site::{APPLICATION_PASSWORD, Site, application};
use crate::operations::green::status::problems;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio_postgres::Client;
use untorn_support::daemon::{Daemon, status_at};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::remedy::is_actionable;
use untorn_support::warnings::unexpected;

/// Without this limit, untorn rightly warns that a slot can fill the disk.
const SETTINGS: &[&str] = &["max_slot_wal_keep_size=2GB"];
const PAUSE: Duration = Duration::from_millis(100);
const WAIT: &str = "status --wait --timeout=120s";
const ORDER: &str = "INSERT INTO orders (total) VALUES (1)";

/// The commands rightly warn that the test's servers are clones, and of what a way back to several
/// shards needs.
const EXPECTED: [&str; 3] = [
    "has the same system identifier",
    "see [[way_back.sharded]]",
    "migrations do not follow to several shards",
];

const WAY_BACK: &str = "[[way_back.sharded]]
tables = ['public.orders', 'public.visits', 'public.refunds']
servers = ['shard-a', 'shard-b']
from_keys = ['200000']
";

/// The first changes only the catalog. The new key and the new values of the others need copies.
const MIGRATIONS: [&str; 3] = [
    "ALTER TABLE orders RENAME note TO remark;
     ALTER TABLE orders ADD state varchar(9) DEFAULT 'new'",
    "CREATE TABLE refunds (id int PRIMARY KEY REFERENCES orders); CREATE INDEX ON orders (state);
     INSERT INTO refunds SELECT min(id) FROM orders; ALTER TABLE visits ADD PRIMARY KEY (id);
     ALTER TABLE orders DROP remark",
    "ALTER TABLE orders ALTER total TYPE int8 USING total * 100",
];

async fn shard(first_id: u32) -> Postgres {
    let server = Postgres::start_with(SETTINGS).await;
    let last_id = first_id + 99_999;
    let schema = format!(
        "CREATE ROLE app LOGIN PASSWORD '{APPLICATION_PASSWORD}';
         ALTER DATABASE postgres OWNER TO app; SET ROLE app;
         CREATE TABLE orders (
             id int GENERATED ALWAYS AS IDENTITY (MINVALUE {first_id} MAXVALUE {last_id}),
             total int, note text, PRIMARY KEY (id));
         INSERT INTO orders (total) SELECT generate_series(1, 200);
         CREATE TABLE visits AS SELECT id FROM orders"
    );
    server.execute(&schema).await;
    server
}

/// Places orders until the switchover ends the session.
async fn write(session: Client) {
    while session.batch_execute(ORDER).await.is_ok() {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Polls the status until the sender of the steps is dropped, and returns its warnings and advice.
async fn watch_status(port: u16, step: watch::Receiver<String>) -> BTreeSet<String> {
    let mut noise = BTreeSet::new();
    while step.has_changed().is_ok() {
        tokio::time::sleep(PAUSE).await;
        let Some(status) = status_at(port) else { continue };
        let step = step.borrow().clone();
        for problem in problems(&status) {
            if problem["needs_operator"] == true || is_actionable(problem) {
                noise.insert(format!("{step}: problem {}: {}", problem["kind"], problem["text"]));
            }
        }
        for warning in status["warnings"].as_array().into_iter().flatten() {
            for line in unexpected(&format!("warning: {warning}"), &[]) {
                noise.insert(format!("{step}: the status has a {line}"));
            }
        }
    }
    noise
}

#[tokio::test(flavor = "multi_thread")]
async fn from_init_through_migrations_to_a_switchover() {
    let (first, second, replica) =
        tokio::join!(shard(100_000), shard(200_000), Postgres::start_replica_with(SETTINGS));
    let mut site = Site { daemon: Daemon::new(""), sources: vec![first, second], replica };
    site.daemon.forbid_warnings();
    let mut writers = Vec::new();
    for source in &site.sources {
        writers.push(tokio::spawn(write(application(source, "postgres").await)));
    }
    let step = watch::Sender::new("the first copy".to_owned());
    let watcher = tokio::spawn(watch_status(site.daemon.admin_port(), step.subscribe()));

    let mut printed = site.init(&["--way-back"]);
    site.daemon.reconfigure(&format!("{}\n{WAY_BACK}", site.daemon.sections()));
    site.daemon.start();
    printed += &site.run(WAIT);

    for (index, migration) in MIGRATIONS.iter().enumerate() {
        for (shard, source) in site.sources.iter().enumerate() {
            step.send_replace(format!("migration {index} at shard {shard}"));
            execute(&application(source, "postgres").await, migration).await;
            printed += &site.run(WAIT);
        }
    }

    step.send_replace("recopy".to_owned());
    printed += &site.run("recopy --table public.orders");
    printed += &site.run(WAIT);

    step.send_replace("the restart".to_owned());
    site.stop();
    site.daemon.start();
    printed += &site.run(WAIT);
    crate::migrations::follow_schema::until_followed(&site.daemon).await;

    step.send_replace("the switchover".to_owned());
    assert!(writers.iter().all(|writer| !writer.is_finished()), "an order has failed");
    printed += &site.run("switchover --lock-out");
    execute(&application(&site.replica, "postgres").await, ORDER).await;
    printed += &site.run(WAIT);
    printed += &site.run("verify");
    drop(step);
    let mut noise = Vec::from_iter(watcher.await.unwrap());
    site.stop();

    let expected = EXPECTED.map(str::to_owned);
    noise.extend(unexpected(&printed, &expected).iter().map(|line| format!("printed: {line}")));
    assert!(noise.is_empty(), "{}", noise.join("\n"));
}

#[test]
#[should_panic(
    expected = "unexpected warnings:\n12:03  WARN untorn: third\n12:04 ERROR untorn: last\n\n"
)]
fn the_fixture_fails_on_the_warnings_that_a_test_has_not_declared() {
    let mut daemon = Daemon::new("");
    daemon.forbid_warnings();
    daemon.expect_warning("second");
    let log = [
        "12:00  INFO untorn: no ERROR so far",
        "12:01  WARN untorn: fsync is off",
        "12:02  WARN untorn: second",
        "12:03  WARN untorn: third",
        "12:04 ERROR untorn: last",
    ];
    std::fs::write(daemon.directory().join("log"), log.join("\n")).unwrap();
}
