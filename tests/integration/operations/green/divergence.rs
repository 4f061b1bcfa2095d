//! The replica differs from its sources, or the sources from each other.

use crate::migrations::follow_schema::{Site, until_followed};
use serde_json::Value;
use std::collections::BTreeSet;
use untorn_support::prepared::Prepared;

/// Waits until exactly these tables have a problem of this kind.
async fn until_reported(site: &Site, kind: &str, tables: &[&str]) {
    let is_reported = |status: &Value| {
        let problems = status["replication"]["troubles"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|problem| problem["kind"] == kind);
        let found =
            problems.filter_map(|problem| problem["table"].as_str()?.strip_prefix("public."));
        BTreeSet::from_iter(found) == tables.iter().copied().collect()
    };
    site.daemon.until_status(kind, is_reported).await;
}

async fn at_sources(site: &Site, sql: &str) {
    for source in &site.sources {
        source.execute(sql).await;
    }
}

fn succeeds(site: &Site, arguments: &[&str]) -> bool {
    site.daemon.admin_command(arguments).status.success()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_misses_its_row_makes_the_table_different() {
    let cases = [
        ("one", "UPDATE one SET n = 1 WHERE id = 7"),
        ("many", "UPDATE many SET n = 1"),
        ("deleted", "DELETE FROM deleted WHERE id < 9"),
        ("rekeyed", "UPDATE rekeyed SET id = -7 WHERE id = 7"),
        ("replaced", "DELETE FROM replaced WHERE id = 7; INSERT INTO replaced VALUES (7)"),
    ];
    let tables = cases.map(|(table, _)| table);
    let create =
        "CREATE TABLE @ (id int PRIMARY KEY, n int); INSERT INTO @ SELECT generate_series(1, 200);";
    let mut site = Site::start(1, &tables.map(|table| create.replace('@', table)).concat()).await;

    for (index, (table, change)) in cases.into_iter().enumerate() {
        // A row that comes and goes within one transaction is not missed.
        let harmless =
            "INSERT INTO @ VALUES (0); UPDATE @ SET n = 0 WHERE id < 2; DELETE FROM @ WHERE id = 0";
        site.sources[0].execute(&harmless.replace('@', table)).await;
        site.replica.until_rows(&format!("SELECT 1 FROM {table} WHERE n = 0")).await;
        until_reported(&site, "row-missing", &tables[..index]).await;

        site.replica.tamper(&format!("DELETE FROM {table} WHERE id IN (7, 100)")).await;
        site.sources[0].execute(change).await;
        until_reported(&site, "row-missing", &tables[..=index]).await;
    }

    site.daemon.kill();
    site.daemon.start();
    until_reported(&site, "row-missing", &tables).await;

    // An accepted difference is reported again when another row is missing.
    assert!(succeeds(&site, &["skip", "--table", "public.one"]));
    until_reported(&site, "row-missing", &tables[1..]).await;
    assert!(!succeeds(&site, &["skip", "--table", "public.one"]), "nothing is left to accept");
    site.sources[0].execute("DELETE FROM one WHERE id = 100").await;
    until_reported(&site, "row-missing", &tables).await;

    for table in tables {
        assert!(succeeds(&site, &["recopy", "--table", &format!("public.{table}")]));
    }
    until_followed(&site.daemon).await;
    site.assert_rows("after the copies").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_are_held_while_a_row_without_a_key_has_other_values() {
    let tables =
        "CREATE TABLE keyless (note text, balance int); INSERT INTO keyless VALUES ('a', 100);
        CREATE TABLE keyed (id int PRIMARY KEY, balance int); INSERT INTO keyed VALUES (1, 100)";
    let mut site = Site::start(1, tables).await;
    let balances = "SELECT balance FROM keyless UNION ALL SELECT balance FROM keyed ORDER BY 1";
    let transfer =
        "UPDATE keyless SET balance = balance - 1; UPDATE keyed SET balance = balance + 1";
    site.replica.tamper("UPDATE keyless SET note = 'other'").await;

    // The replica does not store that the hold begins earlier, so a new daemon must find that out.
    let delay = site.sources[0].delay_copies().await;
    for attempts in 1..=2 {
        site.sources[0].execute(transfer).await;
        let is_reported =
            || site.daemon.log().matches("a changed row is missing").count() >= attempts;
        site.daemon.until("the missing row", || is_reported().then_some(())).await;
        let is_held = |status: &Value| status["hold"]["seconds"].as_f64() > Some(1.0);
        site.daemon.until_status("a hold", is_held).await;
        assert_eq!(site.replica.execute(balances).await, ["100", "100"], "{}", site.daemon.log());
        site.daemon.kill();
        site.daemon.start();
    }

    drop(delay);
    site.daemon.until_green();
    assert_eq!(site.replica.execute(balances).await, ["98", "102"], "{}", site.daemon.log());
    site.assert_rows("after the copy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_settle_the_versions_of_seed_rows() {
    let tables =
        "CREATE TABLE models (id int PRIMARY KEY, name text, created timestamptz DEFAULT now(),
            updated timestamp(3) DEFAULT CURRENT_TIMESTAMP);
        INSERT INTO models VALUES (0, 'built-in'), (inet_server_port(), 'own')";
    let Prepared { daemon, sources, replica } = Prepared::with_schema(2, tables, &[]).await;
    let mut site = Site { daemon, sources, replica };
    let restart_with = |site: &mut Site, rule: &str| {
        site.daemon.kill();
        site.daemon.reconfigure(&(site.daemon.sections() + rule));
        site.daemon.start();
    };

    // Only the times differ, but the configuration does not name the table.
    site.daemon.start();
    until_reported(&site, "key-overlap", &["models"]).await;
    restart_with(&mut site, "\n[[replica.seeded]]\ntables = ['public.models']\n");
    until_followed(&site.daemon).await;
    assert!(succeeds(&site, &["verify"]), "only the times differ");

    site.sources[1].execute("UPDATE models SET name = 'second' WHERE id = 0").await;
    until_reported(&site, "key-overlap", &["models"]).await;
    let rule = "\n[[replica.preferred]]\ntables = ['public.models']\nserver = 'shard-a'\n";
    restart_with(&mut site, rule);

    for (server, statement, visible) in [
        (1, "SELECT", "built-in"),
        (1, "UPDATE models SET name = 'third' WHERE id = 0", "built-in"),
        (0, "UPDATE models SET name = 'first' WHERE id = 0", "first"),
        (0, "DELETE FROM models WHERE id = 0", "third"),
    ] {
        site.sources[server].execute(statement).await;
        site.daemon.until_green();
        assert_eq!(
            site.replica.execute("SELECT name FROM models ORDER BY id").await,
            [visible, "own", "own"]
        );
        assert!(succeeds(&site, &["verify"]), "{statement}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_ignores_default_times_only_in_the_tables_that_are_merged() {
    let tables = "CREATE TABLE roles (id int PRIMARY KEY, created timestamptz DEFAULT now());
        CREATE TABLE sales (LIKE roles INCLUDING ALL)";
    let mut site = Site::start(2, tables).await;
    let sections = site.daemon.sections();

    // Recreate what 0.5.0 leaves: merged rows, its key, and a schema without a version.
    site.daemon.kill();
    site.daemon.reconfigure(&format!("{sections}\n[[replica.seeded]]\ntables = ['*']\n"));
    site.daemon.start();
    at_sources(&site, "INSERT INTO roles VALUES (1)").await;
    site.daemon.until_green();
    site.daemon.kill();
    site.replica
        .execute("DROP TABLE untorn.merged_tables; DROP FUNCTION untorn.schema_version")
        .await;
    site.daemon.reconfigure(&sections);
    site.daemon.add_keys("replica", "ignore_default_times = true");
    site.daemon.start();

    at_sources(&site, "INSERT INTO roles VALUES (2); ALTER TABLE roles RENAME TO kinds").await;
    until_followed(&site.daemon).await;
    assert!(succeeds(&site, &["verify"]), "the merged table keeps its rule");
    at_sources(&site, "INSERT INTO sales VALUES (1)").await;
    until_reported(&site, "key-overlap", &["sales"]).await;
}
