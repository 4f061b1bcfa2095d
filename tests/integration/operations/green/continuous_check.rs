//! The continuous check finds rows that were changed by hand, and raises no false alarm.

use super::setup::Setup;
use super::site::{Site, until_true};
use untorn_support::postgres::execute;

/// Starts the daemon with a check that compares each table about once a second.
fn start_checking(site: &mut Site) {
    site.configure();
    site.daemon.add_keys("replica", "check_rate = 600000");
    site.daemon.start();
}

async fn change_by_hand(site: &Site, changes: &str) {
    site.at_replica(&format!("SET session_replication_role = replica; {changes}")).await;
}

/// Waits until a pass that begins after this call has compared each of these tables.
async fn until_compared(site: &Site, tables: &[&str]) {
    let now = site.replica().execute("SELECT now()").await.remove(0);
    let query = format!(
        "SELECT count(*) = {} FROM untorn.comparisons
         WHERE compared_at > '{now}' AND substr(name, 8) = ANY ('{{{}}}')",
        tables.len(),
        tables.join(",")
    );
    until_true(site.replica(), &query).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_were_changed_by_hand_make_their_table_different() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TABLE orders (id int PRIMARY KEY, total int); CREATE TABLE lines (line text);
         CREATE TABLE prices (price numeric PRIMARY KEY); CREATE TABLE pruned (id int PRIMARY KEY)",
    )
    .await;
    site.at_source(
        "INSERT INTO orders SELECT n, n FROM generate_series(1, 25000) n;
         INSERT INTO lines VALUES ('a'), ('a'); INSERT INTO prices VALUES (1.50);
         INSERT INTO pruned VALUES (1), (2)",
    )
    .await;
    start_checking(&mut site);
    site.daemon.until_green();
    until_compared(&site, &["orders", "lines", "prices", "pruned"]).await;
    let status = site.daemon.status().unwrap();
    assert_eq!(status["continuous_check"]["omitted_tables"], 0, "{status:#}");
    assert!(site.daemon.metrics().contains("\nuntorn_oldest_comparison_seconds"));

    change_by_hand(
        &site,
        "UPDATE orders SET total = 0 WHERE id = 24000; DELETE FROM orders WHERE id = 7;
         INSERT INTO orders VALUES (0, 0); INSERT INTO lines VALUES ('a');
         INSERT INTO prices VALUES (2); DELETE FROM pruned WHERE id = 1",
    )
    .await;
    until_compared(&site, &["orders", "lines", "prices", "pruned"]).await;

    // The findings outlast a restart, even with the check at its usual rate.
    site.restart();
    let problem = site.until_problem("rows-differ", Some("public.orders")).await;
    let message = problem["message"].as_str().unwrap();
    for example in ["3 rows", "extra (id 0)", "missing (id 7)", "changed (id 24000)"] {
        assert!(message.contains(example), "{message}");
    }
    site.assert_wait_fails();
    assert_eq!(site.replica().execute("SELECT total FROM orders WHERE id = 24000").await, ["0"]);

    site.stop();
    start_checking(&mut site);
    for table in ["public.orders", "public.lines", "public.prices"] {
        let problem = site.until_problem("rows-differ", Some(table)).await;
        site.apply_remedy(&problem).await;
    }
    site.until_problem("rows-differ", Some("public.pruned")).await;
    site.run(&["skip", "--table", "public.pruned"]);
    site.daemon.until_green();
    until_compared(&site, &["orders", "lines", "prices"]).await;
    site.until("one table is omitted", |status| {
        (status["continuous_check"]["omitted_tables"] == 1).then_some(())
    })
    .await;
    site.run(&["recopy", "--table", "public.pruned"]);
    site.green("the repairs").await;
    until_compared(&site, &["pruned"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_load_nor_shards_that_differ_raise_an_alarm() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE moods (id int PRIMARY KEY, mood mood);
         CREATE TABLE flags (id int PRIMARY KEY, is_set bool, old text, amount int);
         CREATE TABLE countries (code text PRIMARY KEY); INSERT INTO countries VALUES ('no')",
    )
    .await;
    for (shard, source) in site.sources.iter().enumerate() {
        let insert = format!(
            "INSERT INTO moods VALUES ({shard}, 'sad'); INSERT INTO flags VALUES ({shard}, false, 'x', 1)"
        );
        source.execute(&insert).await;
    }
    start_checking(&mut site);
    site.daemon.until_green();

    // This row has the same value at both ends of many comparisons, and another one in between.
    let writer = site.sources[0].connect().await;
    let load = tokio::spawn(async move {
        loop {
            execute(&writer, "UPDATE flags SET is_set = NOT is_set; SELECT pg_sleep(0.002)").await;
        }
    });
    for migration in [
        "ALTER TABLE flags DROP old",
        "ALTER TABLE flags ADD new text DEFAULT 'y'",
        "ALTER TABLE flags ALTER amount TYPE int USING amount * 100",
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'",
    ] {
        site.sources[1].execute(migration).await;
        until_compared(&site, &["flags", "countries", "moods"]).await;
    }
    load.abort();

    // The second shard's row keeps its last value at the replica, which is not the default.
    site.at_sources("ALTER TABLE moods ADD n int DEFAULT 5").await;
    site.at_sources("UPDATE moods SET n = 7").await;
    until_true(site.replica(), "SELECT count(*) = 2 FROM moods WHERE to_json(moods) ->> 'n' = '7'")
        .await;
    site.sources[1].execute("ALTER TABLE moods DROP n").await;
    let is_paused = "SELECT count(*) = 1 FROM untorn.comparisons WHERE note ~ 'dropped a column'";
    until_true(site.replica(), is_paused).await;
    assert!(!site.daemon.log().contains("rows that differ"), "{}", site.daemon.log());
}
