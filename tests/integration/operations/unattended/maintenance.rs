//! `verify` and `recopy` on an installation that is in use.

use super::site::{Site, collect_statistics, number};
use untorn_support::daemon::json_lines;
use untorn_support::postgres::{Postgres, execute};

const TABLES: usize = 24;

/// Counts the tables that a source has listed. The daemon's periodic checks return single rows.
const LISTED_TABLES: &str = "SELECT coalesce(sum(rows), 0) FROM pg_stat_statements
    WHERE query ~ 'pg_(get_)?publication' AND rows > calls";

#[tokio::test(flavor = "multi_thread")]
async fn verify_reuses_its_sessions_and_accepts_a_half_committed_row() {
    let mut site = Site::prepare(2, "CREATE TABLE accounts (id int PRIMARY KEY, sum int)").await;
    for server in site.sources.iter().chain([&site.replica]) {
        server.execute("ALTER SYSTEM SET log_connections = on").await;
        server.execute("SELECT pg_reload_conf()").await;
    }
    let statistics = collect_statistics(&mut site.sources[0]).await;
    let create = |index| format!("CREATE TABLE t{index} (id int PRIMARY KEY)");
    site.sources[0].execute(&Vec::from_iter((1..TABLES).map(create)).join(";")).await;
    site.launch();

    let servers = [&site.sources[0], &site.sources[1], &site.replica];
    let before = servers.map(logins);
    execute(&statistics, "SELECT pg_stat_statements_reset()").await;
    site.run("verify");
    let added = [0, 1, 2].map(|index| logins(servers[index]) - before[index]);
    let listed = number(&statistics, LISTED_TABLES).await;
    println!("{TABLES} tables took {added:?} logins, and {listed} rows of the publication");

    assert_half_committed_row_is_no_difference(&site).await;
    assert!(added.iter().all(|count| *count < TABLES), "verify logs in for each table");
    assert!(listed < TABLES * TABLES, "verify lists all tables for each table");
}

fn logins(server: &Postgres) -> usize {
    let count = server.log().matches("connection authorized: user=untorn_").count();
    assert_ne!(count, 0, "the server does not log the daemon's connections");
    count
}

async fn assert_half_committed_row_is_no_difference(site: &Site) {
    for (id, source) in site.sources.iter().enumerate() {
        source.execute(&format!("INSERT INTO accounts VALUES ({id}, 0)")).await;
        let prepare = format!("PREPARE TRANSACTION '__pgdog_2pc_bonus_{id}'");
        source.execute(&format!("BEGIN; UPDATE accounts SET sum = 5; {prepare}")).await;
    }
    // PgDog's gids are unique, so the first commit shows both parts.
    site.sources[0].execute("COMMIT PREPARED '__pgdog_2pc_bonus_0'").await;
    site.replica.until_rows("SELECT 1 FROM accounts HAVING sum(sum) = 10").await;
    let differences = || {
        let output =
            site.daemon.admin_command(&["verify", "--table=public.accounts", "--format=json"]);
        let report = json_lines(&output).pop().unwrap_or_else(|| panic!("{output:?}"));
        report["tables"][0]["differences"].as_array().unwrap().clone()
    };
    let found = differences();
    assert!(found.iter().all(|row| row["kind"] == "inconclusive"), "{found:?}");

    // Without a prepared transaction, the same difference is real.
    site.sources[1].execute("COMMIT PREPARED '__pgdog_2pc_bonus_1'").await;
    site.replica.tamper("UPDATE accounts SET sum = 6 WHERE id = 1").await;
    let found = differences();
    assert!(found.len() == 1 && found[0]["kind"] == "changed", "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replica_stays_current_while_recopy_reads_a_valid_table() {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, body text);
        CREATE TABLE other (id int PRIMARY KEY)";
    let mut site = Site::prepare(2, schema).await;
    let rows = "INSERT INTO t SELECT n, repeat('x', 1500) FROM generate_series(1, 3000) n";
    site.sources[0].execute(rows).await;
    site.sources[1].execute("INSERT INTO t VALUES (5000, 'old')").await;
    site.launch();
    let unthrottled = site.daemon.sections();

    // At this rate, the first shard's copy outlasts the test. The second shard's ends at once.
    site.stop();
    site.daemon.add_keys("source", "copy_rate = '4KiB'");
    site.launch();
    site.replica.tamper("UPDATE t SET body = 'damaged' WHERE id = 2000").await;
    site.run("recopy --table public.t");
    let reading = "SELECT 1 FROM pg_stat_activity WHERE query ~ '^COPY'";
    site.sources[0].until_rows(reading).await;

    // Each round changes rows at both ends of the table, of which the copy has read only one.
    for round in 1..=3 {
        let changes = format!(
            "UPDATE t SET body = 'new' WHERE id IN ({round}, 3000 - {round});
             DELETE FROM t WHERE id IN (10 + {round}, 2990 - {round});
             INSERT INTO t VALUES (-{round}, 'new'); INSERT INTO other VALUES ({round})"
        );
        site.sources[0].execute(&changes).await;
        site.sources[1].execute("UPDATE t SET id = id + 1").await;
        site.replica.until_rows(&format!("SELECT 1 FROM t WHERE id = 5000 + {round}")).await;
        site.replica.until_rows(&format!("SELECT 1 FROM other WHERE id = {round}")).await;
        let summary = "SELECT count(*), sum(id) FILTER (WHERE body = 'new') FROM t WHERE id < 5000";
        assert_eq!(site.replica.execute(summary).await, site.sources[0].execute(summary).await);
    }
    assert_eq!(site.replica.execute("SELECT id FROM t WHERE body = 'damaged'").await, ["2000"]);

    site.stop();
    site.daemon.reconfigure(&unthrottled);
    site.launch();
    site.until_equal(&["t", "other"]).await;
}
