//! A new column of a large table gets its values range by range, while readers go on.

use super::setup::Setup;
use super::site::{Site, until_true};
use crate::migrations::unreadable::error_of;
use tokio_postgres::Client;
use untorn_support::postgres::execute;

/// The first range has 2,000 rows, and the second all others.
const ROWS: u64 = 12_000;
const IS_RECORDED: &str = "SELECT count(*) > 0 FROM untorn.backfills";

/// Returns a site whose sources claim that their `orders` are large.
async fn site_with_orders(sources: usize, columns: &str) -> Site {
    let mut site = Site::new(Setup { sources, ..Setup::default() }).await;
    site.at_sources(&format!(
        "CREATE TYPE state AS ENUM ('open');
         CREATE TABLE orders (total int, state state DEFAULT 'open', id int, tenant text, {columns})
             WITH (autovacuum_enabled = off);
         CREATE TABLE beats (id int PRIMARY KEY);
         INSERT INTO orders (total, id, tenant)
         SELECT 0, n, inet_server_port() || E'o''\\\\é' || n / 1000 FROM generate_series(1, {ROWS}) n"
    ))
    .await;
    site.start();
    site.green("the first copy").await;
    site
}

/// Runs a migration in which `orders` is large. A rewrite counts the rows again.
fn as_large(migration: &str) -> String {
    format!(
        "{migration}; UPDATE pg_class SET reltuples = 1e9 WHERE oid = 'orders'::regclass;
         ALTER TABLE orders ALTER total SET DEFAULT 1"
    )
}

/// Keeps a backfill from writing, and nothing else.
async fn block_backfills(site: &Site, source: usize) -> Client {
    let session = site.sources[source].connect().await;
    execute(&session, "BEGIN; SELECT pg_current_xact_id()").await;
    session
}

async fn until_beat(site: &Site, id: u32) {
    site.at_source(&format!("INSERT INTO beats VALUES ({id})")).await;
    until_true(site.replica(), &format!("SELECT count(*) = 1 FROM beats WHERE id = {id}")).await;
}

async fn assert_fails(site: &Site, query: &str, cause: &str) {
    let error = error_of(site.replica(), query).await;
    assert!(error.contains(cause), "{query}: {error}");
}

async fn assert_absent(site: &Site, query: &str) {
    assert_fails(site, query, "does not exist").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_column_holds_no_readers_and_needs_no_copy() {
    let mut site = site_with_orders(2, "PRIMARY KEY (tenant, id)").await;
    let add = as_large(
        "ALTER TABLE orders ADD created timestamptz NOT NULL DEFAULT now(),
             ADD code char(6) DEFAULT inet_server_port()",
    );
    site.at_source(&add).await;
    site.daemon.until_green();
    let blocker = block_backfills(&site, 0).await;
    site.sources[1].execute(&add).await;
    until_true(site.replica(), IS_RECORDED).await;
    until_beat(&site, 1).await;

    let shows_backfill = || {
        let status = site.daemon.status()?.to_string();
        status.contains("backfilling columns created, code").then_some(status)
    };
    let status = site.daemon.until("the status names the columns", shows_backfill).await;
    assert!(!status.contains("schema differences"), "{status}");
    site.assert_wait_fails();
    let refusal = site.daemon.admin_command(&["promote", "--yes"]);
    assert!(!refusal.status.success(), "{refusal:?}");
    assert!(format!("{refusal:?}").contains("loses values"), "{refusal:?}");
    let is_required = "SELECT attnotnull FROM pg_attribute
        WHERE attrelid = 'orders'::regclass AND attname ~ '(created|made)$'";
    assert_eq!(site.replica().execute(is_required).await, ["f"]);
    assert_absent(&site, "SELECT count(created) FROM orders").await;

    // The stream's values win, also where they equal the first server's.
    let first = site.sources[0].execute("SELECT min(code) FROM orders").await.remove(0);
    let write = format!(
        "UPDATE orders SET code = '{first}' WHERE id % 7 = 0; DELETE FROM orders WHERE id % 11 = 0;
         UPDATE orders SET id = -id WHERE id % 13 = 0"
    );
    site.sources[1].execute(&write).await;
    site.at_sources("ALTER TABLE orders RENAME created TO made").await;
    until_beat(&site, 2).await;
    assert_absent(&site, "SELECT count(made) FROM orders").await;
    let moved = "SELECT count(*) FROM orders WHERE id < 0";
    assert_eq!(site.replica().execute(moved).await, site.sources[1].execute(moved).await);
    assert_eq!(site.daemon.copied_rows(), 2 * ROWS, "{}", site.daemon.log());

    site.daemon.kill();
    execute(&blocker, "ROLLBACK").await;
    site.start();
    site.green("the backfill").await;
    until_true(site.replica(), is_required).await;
    assert_eq!(site.daemon.copied_rows(), 0, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volatile_default_is_backfilled_and_its_constraints_wait() {
    let site = site_with_orders(2, "PRIMARY KEY (tenant, id)").await;
    let blocker = block_backfills(&site, 0).await;
    site.at_sources(&as_large(
        "ALTER TABLE orders ADD token uuid NOT NULL UNIQUE DEFAULT gen_random_uuid(),
             ADD number bigint GENERATED ALWAYS AS IDENTITY;
         CREATE TABLE visits (token uuid PRIMARY KEY REFERENCES orders (token))",
    ))
    .await;
    until_true(site.replica(), "SELECT count(*) = 2 FROM untorn.backfills").await;
    site.at_source("INSERT INTO orders (total, id, tenant) VALUES (5, 0, 'new')").await;
    until_true(site.replica(), "SELECT sum(total) = 5 FROM orders").await;
    assert_absent(&site, "SELECT count(token) FROM orders").await;

    // A transaction that rolls back makes its rows busy, and gives them no values.
    let writer = site.sources[1].connect().await;
    execute(&writer, "BEGIN; UPDATE orders SET total = 1; PREPARE TRANSACTION 'undone'").await;
    execute(&blocker, "ROLLBACK").await;
    until_beat(&site, 2).await;
    execute(&writer, "ROLLBACK PREPARED 'undone'").await;
    site.green("the backfill").await;
    let constraints = "SELECT count(*) = 2 FROM pg_constraint
        WHERE conname IN ('orders_token_key', 'visits_token_fkey')";
    until_true(site.replica(), constraints).await;
    assert_eq!(site.daemon.copied_rows(), 2 * ROWS, "{}", site.daemon.log());
    assert!(!site.daemon.log().contains("WARN untorn_replica"), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_hides_or_stores_rows_by_the_column_waits_for_its_values() {
    let site = site_with_orders(2, "PRIMARY KEY (tenant, id)").await;
    let migrate = |is_hidden: bool| {
        as_large(&format!(
            "CREATE ROLE clerk; ALTER TABLE orders ADD hidden bool DEFAULT {is_hidden};
             CREATE VIEW shown WITH (security_barrier) AS SELECT id FROM orders WHERE NOT hidden;
             CREATE VIEW plain AS SELECT id FROM orders;
             CREATE FUNCTION is_shown(orders) RETURNS bool LANGUAGE sql AS 'SELECT NOT $1.hidden';
             CREATE POLICY shown ON orders TO clerk USING (is_shown(orders));
             ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
             CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM orders WHERE hidden;
             GRANT SELECT ON orders, shown, beats TO clerk"
        ))
    };
    site.at_source(&migrate(false)).await;
    site.daemon.until_green();
    let blocker = block_backfills(&site, 0).await;
    site.sources[1].execute(&migrate(true)).await;
    until_true(site.replica(), IS_RECORDED).await;
    until_beat(&site, 1).await;

    let count = "SELECT count(*) = 24000 FROM orders";
    until_true(site.replica(), "SELECT pg_get_viewdef('shown') ~ 'suspended'").await;
    until_true(site.replica(), "SELECT to_regclass('counted') IS NULL").await;
    until_true(site.replica(), count).await;
    assert_fails(&site, "SET ROLE clerk; TABLE shown", "a new column lacks its values").await;
    assert_fails(&site, "SET ROLE clerk; TABLE orders", "hidden").await;

    // New and changed definitions wait too.
    site.at_sources(
        "CREATE VIEW later AS SELECT hidden FROM orders;
         CREATE OR REPLACE VIEW plain AS SELECT id FROM orders WHERE NOT hidden;
         CREATE POLICY also ON orders USING (hidden AND id < 0)",
    )
    .await;
    until_true(site.replica(), "SELECT true FROM pg_policy WHERE polname = 'also'").await;
    assert_absent(&site, "TABLE later").await;
    assert_fails(&site, "TABLE plain", "a new column lacks its values").await;
    assert_eq!(site.replica().execute(count).await, ["t"]);

    execute(&blocker, "ROLLBACK").await;
    site.green("the backfill").await;
    until_true(site.replica(), "SELECT to_regclass('later') IS NOT NULL").await;
    let shown = site
        .replica()
        .execute("SET ROLE clerk; SELECT count(*) FROM shown, orders WHERE orders.id = 1")
        .await;
    assert_eq!(shown, [ROWS.to_string()]);
    until_true(site.replica(), "SELECT relispopulated FROM pg_class WHERE relname = 'counted'")
        .await;
    until_true(site.replica(), &format!("SELECT count = {ROWS} FROM counted")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_own_view_of_the_column_makes_its_table_unreadable() {
    let site = site_with_orders(2, "PRIMARY KEY (tenant, id)").await;
    let add = as_large("ALTER TABLE orders ADD port int DEFAULT inet_server_port()");
    site.at_source(&add).await;
    site.daemon.until_green();
    site.at_replica("CREATE VIEW own AS SELECT count(DISTINCT port) FROM orders").await;
    let blocker = block_backfills(&site, 0).await;
    site.sources[1].execute(&add).await;
    until_true(site.replica(), IS_RECORDED).await;
    assert_fails(&site, "TABLE own", "a new column lacks its values").await;
    execute(&blocker, "ROLLBACK").await;
    site.green("the backfill").await;
    assert_eq!(site.replica().execute("TABLE own").await, ["2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_column_gets_new_partitions_and_its_name_with_a_promotion() {
    let mut site = site_with_orders(1, "PRIMARY KEY (id)").await;
    site.at_source(
        "CREATE TABLE parent (LIKE orders INCLUDING INDEXES) PARTITION BY RANGE (id);
         ALTER TABLE parent ATTACH PARTITION orders FOR VALUES FROM (1) TO (MAXVALUE)",
    )
    .await;
    site.green("the attachment").await;
    let blocker = block_backfills(&site, 0).await;
    site.at_source(&as_large("ALTER TABLE parent ADD token uuid DEFAULT gen_random_uuid()")).await;
    until_true(site.replica(), IS_RECORDED).await;
    site.at_source(
        "CREATE TABLE refunds PARTITION OF parent FOR VALUES FROM (MINVALUE) TO (1);
         INSERT INTO parent (total, id) VALUES (7, 0)",
    )
    .await;
    until_true(site.replica(), "SELECT sum(total) = 7 FROM parent").await;
    assert_absent(&site, "SELECT token FROM parent").await;

    site.sources[0].kill();
    let promoted = site.daemon.admin_command(&["promote", "--yes", "--accept-loss"]);
    assert!(promoted.status.success(), "{promoted:?}");
    assert!(format!("{promoted:?}").contains("orders loses values"), "{promoted:?}");
    drop(blocker);
    let insert = "INSERT INTO parent (id) VALUES (-1); SELECT count(token) FROM parent";
    assert_eq!(site.replica().execute(insert).await, ["2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attachment_that_needs_the_values_does_not_stop_their_backfill() {
    let site = site_with_orders(1, "PRIMARY KEY (id)").await;
    let blocker = block_backfills(&site, 0).await;
    site.at_source(&as_large("ALTER TABLE orders ADD number bigserial")).await;
    until_true(site.replica(), IS_RECORDED).await;
    site.at_source(
        "CREATE TABLE parent (LIKE orders) PARTITION BY RANGE (id);
         ALTER TABLE parent ATTACH PARTITION orders DEFAULT",
    )
    .await;
    until_beat(&site, 1).await;
    execute(&blocker, "ROLLBACK").await;
    site.green("the attachment").await;
    assert_eq!(
        site.replica().execute("SELECT count(number) FROM parent").await,
        [ROWS.to_string()]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_on_a_column_without_its_values_needs_a_copy() {
    let site = site_with_orders(1, "PRIMARY KEY (id)").await;
    let blocker = block_backfills(&site, 0).await;
    site.at_source(&as_large("ALTER TABLE orders ADD number bigserial")).await;
    until_true(site.replica(), IS_RECORDED).await;
    site.at_source(
        "ALTER TABLE orders DROP CONSTRAINT orders_pkey, ADD PRIMARY KEY (number);
         UPDATE orders SET total = 1 WHERE id % 2 = 0; DELETE FROM orders WHERE id % 3 = 0",
    )
    .await;
    execute(&blocker, "ROLLBACK").await;
    site.green("the new key").await;
    assert_eq!(site.replica().execute(IS_RECORDED).await, ["f"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_that_is_impossible_copies_only_its_server() {
    let site = site_with_orders(2, "PRIMARY KEY (tenant, id)").await;
    site.at_replica(
        "CREATE SCHEMA own; GRANT USAGE ON SCHEMA own TO PUBLIC;
         CREATE FUNCTION own.keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER keep BEFORE UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION own.keep();
         ALTER TABLE orders ENABLE ALWAYS TRIGGER keep",
    )
    .await;
    site.at_sources(&as_large("ALTER TABLE orders ADD created timestamptz DEFAULT now()")).await;
    site.green("the copy").await;
    assert_eq!(site.daemon.copied_rows(), 3 * ROWS, "{}", site.daemon.log());
    assert!(site.daemon.log().contains("cannot be backfilled"), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewrite_that_also_changes_older_values_is_copied() {
    let site = site_with_orders(1, "PRIMARY KEY (id)").await;
    let migrations = [
        "ALTER TABLE orders ADD drawn float DEFAULT random(), ALTER total TYPE int USING total + 1",
        "ALTER TABLE orders ADD long text DEFAULT md5(random()::text)",
    ];
    for (copies, migration) in (2..).zip(migrations) {
        site.at_source(&as_large(migration)).await;
        site.green(migration).await;
        assert_eq!(site.daemon.copied_rows(), copies * ROWS, "{}", site.daemon.log());
    }
}
