//! The queries of a start are linear in tables and prepared transactions (rule "linear").

use serde_json::Value;
use tokio_postgres::Client;
use untorn_support::postgres::{Postgres, execute};

const PREPARED_CREATOR: &str =
    include_str!("../../../src/source/postgres/tables/prepared_creator.sql");
const WRITERS: &str = include_str!("../../../src/source/postgres/tables/writers.sql");
const EMPTIED: &str = include_str!("../../../src/replica/postgres/tables/emptied.sql");
const PROPERTIES: &str = include_str!("../../../src/replica/postgres/tables/properties.sql");

/// The number of tables, and of prepared transactions.
const SIZE: usize = 300;
/// How many rows a query may visit for each of those. A quadratic one visits at least [`SIZE`].
const ROWS_EACH: usize = 50;

/// Returns the rows that a plan has produced or discarded, in all its nodes.
fn visited_rows(plan: &Value) -> f64 {
    let number = |name: &str| plan[name].as_f64().unwrap_or_default();
    let discarded = number("Rows Removed by Filter") + number("Rows Removed by Join Filter");
    let below: f64 = plan["Plans"].as_array().into_iter().flatten().map(visited_rows).sum();
    (number("Actual Rows") + discarded) * number("Actual Loops") + below
}

/// Returns a query's rows, and asserts that neither of its plans visits more than `limit` rows.
async fn run_within(session: &Client, query: &str, arguments: &str, limit: usize) -> Vec<String> {
    execute(session, &format!("DEALLOCATE ALL; PREPARE query AS {query}")).await;
    let statement = format!("EXECUTE query ({arguments})");
    for mode in ["force_custom_plan", "force_generic_plan"] {
        execute(session, &format!("SET jit = off; SET plan_cache_mode = {mode}")).await;
        let explain = format!("EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) {statement}");
        let plan = execute(session, &explain).await.concat();
        let visited = visited_rows(&serde_json::from_str::<Value>(&plan).unwrap()[0]["Plan"]);
        assert!(visited <= limit as f64, "{visited} rows with {mode}: {query}");
    }
    execute(session, &statement).await
}

async fn create_tables(session: &Client) {
    let create = |number| format!("CREATE TABLE t{number} (id int PRIMARY KEY);");
    execute(session, &String::from_iter((1..=SIZE).map(create))).await;
}

#[tokio::test]
async fn queries_of_locks_are_linear_in_prepared_transactions() {
    let server = Postgres::start_with(&["max_prepared_transactions=400"]).await;
    let session = server.connect().await;
    create_tables(&session).await;
    for number in 1..=SIZE {
        let write = format!("INSERT INTO t{number} VALUES (1)");
        execute(&session, &format!("BEGIN; {write}; PREPARE TRANSACTION 'p{number}'")).await;
    }
    let tables = "SELECT quote_literal(array_agg(oid)) FROM pg_class WHERE relname ~ '^t[0-9]+$'";
    let tables = execute(&session, tables).await.concat();
    let limit = SIZE * ROWS_EACH;

    for tables in ["NULL", &tables] {
        assert_eq!(run_within(&session, PREPARED_CREATOR, tables, limit).await, [""; 0]);
        assert_eq!(run_within(&session, WRITERS, tables, limit).await.len(), SIZE);
    }
    let writers = run_within(&session, WRITERS, "ARRAY['t7'::regclass::oid]", limit).await;
    assert!(matches!(&writers[..], [writer] if writer.contains("|p7|")), "{writers:?}");

    let create = "CREATE TABLE fresh (id int); INSERT INTO fresh VALUES (1)";
    execute(&session, &format!("BEGIN; {create}; PREPARE TRANSACTION 'creator'")).await;
    assert_eq!(run_within(&session, PREPARED_CREATOR, "NULL", limit).await, ["creator"]);
}

#[tokio::test]
async fn queries_of_the_replica_s_catalog_are_linear_in_tables() {
    let server = Postgres::start_replica().await;
    let session = server.connect().await;
    create_tables(&session).await;
    // The first table is unlogged and still has its mark. The second has lost it, as has the third,
    // which has an unlogged partition. The owner's session avoids sequential scans.
    let set_up = format!(
        "CREATE SCHEMA untorn;
         CREATE TABLE untorn.writers (table_id int8 PRIMARY KEY);
         CREATE UNLOGGED TABLE untorn.unlogged (table_id int8 PRIMARY KEY);
         INSERT INTO untorn.writers SELECT generate_series(1, {SIZE});
         INSERT INTO untorn.unlogged VALUES (1);
         ALTER TABLE t1 SET UNLOGGED; ALTER TABLE t2 SET UNLOGGED;
         DROP TABLE t3; CREATE TABLE t3 (id int) PARTITION BY LIST (id);
         CREATE UNLOGGED TABLE part PARTITION OF t3 DEFAULT;
         SET enable_seqscan = off"
    );
    execute(&session, &set_up).await;

    let ids = Vec::from_iter((1..=SIZE).map(|id| id.to_string())).join(",");
    let names = Vec::from_iter((1..=SIZE).map(|id| format!("t{id}"))).join(",");
    let arguments = format!("'{{{ids}}}', '{{{names}}}'");
    assert_eq!(run_within(&session, EMPTIED, &arguments, SIZE * ROWS_EACH).await, ["2", "3"]);

    // This one runs once for each table.
    assert_eq!(run_within(&session, PROPERTIES, "'t7'", SIZE / 2).await.len(), 1);
}
