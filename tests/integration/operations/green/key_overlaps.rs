//! Two source servers have a row with the same key, and the PostgreSQL replica's schema does not
//! follow. No row is lost, and readers are held while the rows differ.

use super::setup::Setup;
use super::site::Site;
use untorn_support::installation::Variant;

/// Makes the replica write the table row by row.
pub const TRIGGER: &str =
    "CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE TRIGGER nothing AFTER INSERT ON customers FOR EACH ROW EXECUTE FUNCTION nothing();
    ALTER TABLE customers ENABLE ALWAYS TRIGGER nothing";

fn setup() -> Setup {
    Setup { sources: 2, ..Setup::new(Variant::Manual) }
}

/// The first server has the keys 1 to 1,000, and the second has 5,000.
async fn site(at_replica: &str) -> Site {
    let mut site = Site::new(setup()).await;
    site.everywhere("CREATE TABLE customers (id int PRIMARY KEY, name text)").await;
    site.at_source("INSERT INTO customers SELECT id, 'a' FROM generate_series(1, 1000) id").await;
    site.sources[1].execute("INSERT INTO customers VALUES (5000, 'b')").await;
    site.at_sources("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.configure();
    site.at_replica(at_replica).await;
    site.start();
    site.green("the first copy").await;
    site
}

/// Writes a conflicting row on the second server, and deletes the rows matching `deleted` on the
/// first.
async fn overlap(site: &Site, at_second: &str, deleted: &str) {
    let rows = "SELECT count(*), string_agg(name, '' ORDER BY id) FROM customers";
    let before = site.replica().execute(rows).await;
    site.sources[1].execute(at_second).await;
    site.until_problem("key-overlap", Some("public.customers")).await;
    assert_eq!(site.replica().execute(rows).await, before);
    site.at_source(&format!("DELETE FROM customers WHERE {deleted}")).await;
    site.green("one row is left").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_names_the_conflict_that_holds_readers() {
    let site = site("SELECT").await;
    site.sources[1].execute("INSERT INTO customers VALUES (1, 'b')").await;
    site.until_problem("key-overlap", Some("public.customers")).await;
    let output = site.daemon.admin_command(&["verify"]);
    let text = crate::tablets::cdc_source::output_text(&output);
    assert!(!output.status.success(), "{text}");
    assert!(text.contains("different rows with one key in table public.customers"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_move_by_insert_and_then_delete() {
    let site = site("SELECT").await;
    overlap(&site, "INSERT INTO customers VALUES (1, 'b')", "id = 1").await;

    // Enough inserts to be applied with COPY, mixed with updates, and only one key conflicts.
    let many =
        "UPDATE customers SET name = 'c'; INSERT INTO customers SELECT generate_series(1000, 1500)";
    overlap(&site, many, "id = 1000").await;

    // A move that is abandoned.
    site.sources[1]
        .execute("INSERT INTO customers VALUES (2, 'b'); DELETE FROM customers WHERE id = 2")
        .await;
    site.green("the first server's row stays").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_moves_in_a_table_with_a_trigger() {
    overlap(&site(TRIGGER).await, "INSERT INTO customers VALUES (1, 'b')", "id = 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overlap_is_still_known_after_a_restart() {
    let mut site = site("SELECT").await;
    site.sources[1].execute("INSERT INTO customers VALUES (1, 'b')").await;
    site.until_problem("key-overlap", Some("public.customers")).await;
    site.restart();
    overlap(&site, "SELECT", "id = 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_while_both_have_the_key_chooses_no_row() {
    let site = site("SELECT").await;
    site.sources[1].execute("INSERT INTO customers VALUES (1, 'b')").await;
    site.until_problem("key-overlap", Some("public.customers")).await;

    // Only the copy can bring this row back.
    site.tamper("DELETE FROM customers WHERE id = 2").await;
    site.run(&["recopy", "--table", "public.customers"]);
    let copies = || site.daemon.log().matches("finished copying a table").count();
    site.daemon.until("the copies", || (copies() >= 4).then_some(())).await;
    site.assert_wait_fails();
    overlap(&site, "SELECT", "id = 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moves_that_lose_nothing_are_no_alarm() {
    let site = site("SELECT").await;

    // A move by delete and then insert.
    site.at_source("DELETE FROM customers WHERE id = 1").await;
    site.green("the row has left").await;
    site.sources[1].execute("INSERT INTO customers VALUES (1, 'b')").await;
    site.green("the row has arrived").await;

    // A move back in one distributed transaction.
    site.at_source("BEGIN; INSERT INTO customers VALUES (1, 'a'); PREPARE TRANSACTION 'back'")
        .await;
    site.sources[1]
        .execute("BEGIN; DELETE FROM customers WHERE id = 1; PREPARE TRANSACTION 'back'")
        .await;
    site.at_sources("COMMIT PREPARED 'back'").await;
    site.green("a move in one transaction").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overlap_in_the_first_copy_is_reported() {
    let mut site = Site::new(setup()).await;
    site.everywhere("CREATE TABLE customers (id int PRIMARY KEY, name text)").await;
    site.at_sources(
        "INSERT INTO customers VALUES (1, inet_server_port()), (2, 'equal');
         CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    overlap(&site, "SELECT", "true").await;
}
