//! A PostgreSQL replica refuses a row or a TRUNCATE.

use super::setup::Setup;
use super::site::{Site, until_true};
use super::status::states_of;
use serde_json::Value;
use std::time::Duration;
use untorn_support::installation::Variant;
use untorn_support::postgres::execute;

/// Asserts that the remedy is not the failed statement: an operator who ran that would change rows
/// without untorn's knowledge.
fn assert_writes_no_rows(problem: &Value) {
    let writes =
        regex::Regex::new(r"(?im)(^|;)\s*(INSERT|UPDATE|DELETE|TRUNCATE|COPY|MERGE|WITH)\b")
            .unwrap();
    assert!(!writes.is_match(problem["sql"].as_str().unwrap_or_default()), "{problem:#}");
}

async fn refused(site: &Site, table: &str) -> Value {
    let problem = site.until_problem("row-refused", Some(table)).await;
    assert_writes_no_rows(&problem);
    problem
}

async fn fix_refused(site: &mut Site, table: &str) {
    let problem = refused(site, table).await;
    site.apply_remedy(&problem).await;
    site.green(&format!("after {problem:#}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_does_not_fit() {
    let mut site = Site::new(Setup::new(Variant::Manual)).await;
    site.everywhere(
        "CREATE SCHEMA kinds; CREATE TYPE kinds.size AS ENUM ('small');
         CREATE TABLE shirts (id int PRIMARY KEY, size kinds.size);
         CREATE TABLE codes (id int PRIMARY KEY, code varchar(3)); CREATE TABLE padded (LIKE codes INCLUDING ALL);
         CREATE TABLE lists (id int PRIMARY KEY, codes varchar(3)[])",
    )
    .await;
    site.at_source("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("equal tables").await;

    site.at_source("ALTER TYPE kinds.size ADD VALUE 'large'").await;
    site.at_source("INSERT INTO shirts VALUES (1, 'large')").await;
    fix_refused(&mut site, "public.shirts").await;

    site.at_source(
        "ALTER TABLE codes ALTER code TYPE varchar(9); INSERT INTO codes VALUES (1, 'abcdef')",
    )
    .await;
    fix_refused(&mut site, "public.codes").await;

    // PostgreSQL truncates trailing spaces without an error.
    site.at_source(
        "ALTER TABLE padded ALTER code TYPE varchar(9); INSERT INTO padded VALUES (1, 'abc   ')",
    )
    .await;
    fix_refused(&mut site, "public.padded").await;

    site.at_source(
        r#"ALTER TABLE lists ALTER codes TYPE varchar[]; INSERT INTO lists VALUES (1, '{a,"abc   "}')"#,
    )
    .await;
    fix_refused(&mut site, "public.lists").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_constraint_of_the_replica_is_in_the_way() {
    let mut site = Site::new(Setup::new(Variant::Manual)).await;
    site.everywhere(
        "CREATE TABLE stock (id int PRIMARY KEY, n int); CREATE TABLE people (id int PRIMARY KEY, fax text NOT NULL);
         CREATE TABLE carts (id int PRIMARY KEY, shop int NOT NULL)",
    )
    .await;
    site.at_source("INSERT INTO stock VALUES (1, -1); INSERT INTO carts VALUES (1, 1)").await;
    // The source keeps its older row that violates the check, but the copy must insert that row.
    site.everywhere("ALTER TABLE stock ADD CHECK (n >= 0) NOT VALID").await;
    site.at_source("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    fix_refused(&mut site, "public.stock").await;

    site.at_source("ALTER TABLE people DROP fax; INSERT INTO people VALUES (1)").await;
    fix_refused(&mut site, "public.people").await;

    // The new row violates the old key, which the replica still has.
    site.at_source("ALTER TABLE carts DROP CONSTRAINT carts_pkey, ADD PRIMARY KEY (shop, id)")
        .await;
    site.at_source("INSERT INTO carts VALUES (1, 2)").await;
    let problem = site.until_problem("key-missing", Some("public.carts")).await;
    site.apply_remedy(&problem).await;
    // That remedy may have dropped the old key as well.
    if site
        .replica()
        .execute(
            "SELECT 1 FROM pg_constraint WHERE pg_get_constraintdef(oid) = 'PRIMARY KEY (id)'
                               AND conrelid = 'carts'::regclass",
        )
        .await
        .is_empty()
    {
        site.green("the key is replaced").await;
    } else {
        fix_refused(&mut site, "public.carts").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_sources_truncates() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::new(Variant::Manual) }).await;
    site.everywhere(
        "CREATE TABLE hits (id int PRIMARY KEY); CREATE TABLE purges (id int PRIMARY KEY)",
    )
    .await;
    site.at_sources("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.at_source("INSERT INTO hits VALUES (1), (2)").await;
    site.sources[1].execute("INSERT INTO hits VALUES (11), (12)").await;
    site.start();
    site.green("the first copy").await;

    // The skipped transaction also writes another table, which must not be left incomplete.
    site.at_source("TRUNCATE hits; INSERT INTO hits VALUES (3); INSERT INTO purges VALUES (1)")
        .await;
    let problem = site.until_problem("shared-truncate", Some("public.hits")).await;
    assert_writes_no_rows(&problem);
    site.apply_remedy(&problem).await;
    site.fix("transaction-skipped", "public.purges").await;
    assert_eq!(site.replica().execute("SELECT id FROM hits ORDER BY id").await, ["3", "11", "12"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_transaction_leaves_its_tables_incomplete() {
    let mut site = Site::new(Setup::default()).await;
    site.everywhere(
        "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE lines (id int PRIMARY KEY);
         CREATE TABLE others (id int PRIMARY KEY)",
    )
    .await;
    site.configure();
    site.at_replica("ALTER TABLE lines ADD CONSTRAINT few CHECK (id < 10)").await;
    site.start();
    site.green("the first copy").await;

    // The operator skips the rejected transaction instead of applying the remedy.
    site.at_source("INSERT INTO orders VALUES (1); INSERT INTO lines VALUES (10)").await;
    let problem = refused(&site, "public.lines").await;
    let transaction =
        regex::Regex::new(r"\bx\d+\b").unwrap().find(problem["text"].as_str().unwrap());
    site.run(&["skip", transaction.expect("the transaction's name").as_str()]);
    site.until_problem("transaction-skipped", None).await;
    site.at_replica("ALTER TABLE lines DROP CONSTRAINT few").await;

    // The skip is remembered across a restart, until the remedies have been applied.
    site.restart();
    let expected = [
        ("public.orders", "incomplete"),
        ("public.lines", "incomplete"),
        ("public.others", "running"),
    ];
    let has_states =
        |status: &Value| expected.iter().all(|(table, state)| states_of(status, table) == [*state]);
    site.until("only the transaction's tables are incomplete", |status| {
        has_states(status).then_some(())
    })
    .await;
    site.assert_wait_fails();
    site.fix_all("transaction-skipped").await;
    site.restart();
    site.green("the problem does not come back").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_copy_is_refused_while_commits_keep_coming() {
    let mut site = Site::new(Setup::new(Variant::Manual)).await;
    site.everywhere("CREATE TABLE stock (id int PRIMARY KEY); CREATE TABLE ticks (at timestamptz)")
        .await;
    // The check rejects every row, and is so slow that more commits arrive during each attempt.
    site.at_replica("ALTER TABLE stock ADD CHECK (pg_sleep(0.5) IS NULL)").await;
    site.at_source("INSERT INTO stock VALUES (1); CREATE PUBLICATION untorn FOR ALL TABLES").await;

    let session = site.sources[0].connect().await;
    let load = async move {
        loop {
            execute(&session, "INSERT INTO ticks VALUES (now())").await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    site.start();
    let load = tokio::spawn(load);
    let problem = refused(&site, "public.stock").await;
    load.abort();
    load.await.unwrap_err();

    site.apply_remedy(&problem).await;
    // The last INSERT may still be running.
    until_true(
        &site.sources[0],
        "SELECT count(*) = 0 FROM pg_stat_activity WHERE query LIKE 'INSERT INTO ticks%'",
    )
    .await;
    site.green("without the constraint").await;
}
