//! What `untorn promote --check` finds, and what a promotion finishes.

use super::Site;
use super::application::{connect, order};
use serde_json::Value;
use untorn_support::postgres::execute;

/// With `SCHEMA`, this leaves three *gaps*, which the application would miss after a promotion: its
/// login, a superuser's SECURITY DEFINER function, and an event trigger.
const SCRIPT: &str = "INSERT INTO orders DEFAULT VALUES;
    CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM orders;
    CREATE MATERIALIZED VIEW doubled AS SELECT 2 * count AS count FROM totals;
    RESET ROLE;
    CREATE FUNCTION directory() RETURNS text SECURITY DEFINER RETURN current_setting('data_directory');
    CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no drops''; END';
    CREATE EVENT TRIGGER no_drops ON ddl_command_start WHEN TAG IN ('DROP MATERIALIZED VIEW') EXECUTE FUNCTION refuse()";

#[tokio::test(flavor = "multi_thread")]
async fn the_gaps_are_known_without_the_source_and_their_remedies_work() {
    let mut site = Site::prepare(&[SCRIPT], &[]).await;
    site.launch();
    site.replica
        .until_rows("SELECT true FROM pg_class WHERE relname = 'doubled' AND relispopulated")
        .await;
    let refresh = "INSERT INTO orders DEFAULT VALUES; REFRESH MATERIALIZED VIEW totals; REFRESH MATERIALIZED VIEW doubled";
    site.sources[0].execute(refresh).await;
    site.replica.until_rows("SELECT count FROM doubled WHERE count = 4").await;
    site.daemon.until_status("three gaps", |status| status["failover"]["gap_count"] == 3).await;
    let gauge = "untorn_promotion_gaps{kind=\"application\"} 3";
    site.daemon.until(gauge, || site.daemon.metrics().contains(gauge).then_some(())).await;

    // The gaps are still known after a restart without the source.
    site.sources[0].kill();
    site.daemon.kill();
    site.daemon.start();
    let check = || site.daemon.config_command(&["promote", "--check", "--format=json"]);
    let report: Value =
        site.daemon.until("a report", || serde_json::from_slice(&check().stdout).ok()).await;
    let gaps = report["gaps"].as_array().unwrap();
    assert_eq!(gaps.len(), 3, "{report}");
    for (gap, subject) in gaps.iter().zip(["app", "directory", "no_drops"]) {
        assert!(gap["description"].as_str().unwrap().contains(subject), "{report}");
    }
    site.run("promote --check", 1, "the application may not work");

    // The printed SQL closes the first gap. `--administrator` closes the others, if it names the
    // right database.
    site.run("promote --accept-loss", 0, "left to an administrator");
    site.replica.execute(gaps[0]["sql"].as_str().unwrap()).await;
    site.run(
        &format!("promote --administrator {}", site.replica.url("template1")),
        1,
        "not the daemon's replica",
    );
    let report = site.run(
        &format!("promote --administrator {}", site.replica.url("postgres")),
        0,
        "promoted at",
    );
    assert!(!report.contains("gap:") && !report.contains("left to"), "{report}");

    // The application can now log in and call the function, and the event trigger fires.
    order(&site.replica).await.unwrap();
    let client = connect(site.replica.port()).await.unwrap();
    execute(
        &client,
        "SELECT directory(); ALTER TABLE orders ADD note text; REFRESH MATERIALIZED VIEW totals",
    )
    .await;
    let refusal = client.batch_execute("DROP MATERIALIZED VIEW doubled").await.unwrap_err();
    assert_eq!(refusal.as_db_error().unwrap().message(), "no drops");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_consumers_and_changed_passwords_are_gaps_until_acknowledged() {
    let mut site = Site::start("ALTER ROLE app PASSWORD 'first'").await;
    site.run("switchover --check", 0, "can take over");
    // A copied password follows without any row, and one of the replica's own stays.
    site.sources[0].execute("ALTER ROLE app PASSWORD 'second'").await;
    let password = "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'";
    let second = site.sources[0].execute(password).await.remove(0);
    site.replica.until_rows(&format!("{password} AND rolpassword = '{second}'")).await;
    site.run("switchover --check", 0, "can take over");
    site.replica.execute("ALTER ROLE app PASSWORD 'own'").await;
    site.sources[0].execute("ALTER ROLE app PASSWORD 'third'").await;
    site.run("switchover --check", 1, "the password of role app has changed");
    site.run(&format!("init {}", site.servers()), 0, "let 1 role log in");
    site.run("switchover --check", 0, "can take over");

    site.sources[0].execute("CREATE PUBLICATION feed").await;
    site.sources[0].execute("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')").await;
    site.daemon.until_status("two gaps", |status| status["failover"]["gap_count"] == 2).await;
    let report = site.daemon.config_command(&["promote", "--check", "--format=json"]);
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    let id = report["gaps"][0]["id"].as_str().unwrap();
    site.run("promote --check --acknowledge 123", 1, "no gap has the ID");
    let rest = site.run(&format!("promote --check --acknowledge {id}"), 1, "replication slot");
    assert!(!rest.contains("publication"), "{rest}");

    site.daemon.kill();
    site.launch();
    site.daemon.until_status("one gap", |status| status["failover"]["gap_count"] == 1).await;
    site.run("switchover --check --acknowledge all", 0, "can take over");

    // An earlier installation has no record of the passwords, and gets only a warning.
    site.replica.execute("DROP TABLE untorn.logins").await;
    site.run("switchover --check", 0, "warning: the password of role app could not be compared");
}
