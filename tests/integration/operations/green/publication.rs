//! A table, or a kind of change, is no longer published.

use super::setup::Setup;
use super::site::Site;
use super::status::states_of;
use untorn_support::installation::Variant;

on_both_replicas!(a_table_leaves_the_publication);
async fn a_table_leaves_the_publication(variant: Variant) {
    let mut site = Site::uncached(Setup::new(variant)).await;
    site.everywhere(
        "CREATE TABLE bills (id int PRIMARY KEY, total int); CREATE TABLE drafts (id int PRIMARY KEY);
         CREATE TABLE kept (id int PRIMARY KEY)",
    )
    .await;
    site.at_source(
        "INSERT INTO bills VALUES (1, 5), (2, 6); INSERT INTO drafts VALUES (1);
         CREATE PUBLICATION untorn FOR TABLE bills, drafts, kept",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    // The table that takes over the name is not in the publication. The problem survives a restart.
    site.at_source(
        "CREATE TABLE shadow (LIKE bills INCLUDING ALL); INSERT INTO shadow VALUES (1, 7), (3, 8);
         DROP TABLE bills; ALTER TABLE shadow RENAME TO bills",
    )
    .await;
    site.until_problem("table-unpublished", Some("public.bills")).await;
    site.restart();
    site.until_problem("table-unpublished", Some("public.bills")).await;
    assert_eq!(states_of(&site.daemon.status().unwrap(), "public.bills"), ["unpublished"]);
    site.fix("table-unpublished", "public.bills").await;
    assert_eq!(states_of(&site.daemon.status().unwrap(), "public.bills"), ["running"]);

    // Instead of publishing a table again, the operator may accept its removal.
    site.at_source("ALTER PUBLICATION untorn DROP TABLE drafts").await;
    site.until_problem("table-unpublished", Some("public.drafts")).await;
    site.run(&["skip", "--table", "public.drafts"]);
    site.green("its removal is accepted").await;
    site.restart();
    site.green("it stays accepted").await;
}

on_both_replicas!(a_table_leaves_the_publication_before_it_is_visible);
async fn a_table_leaves_the_publication_before_it_is_visible(variant: Variant) {
    let mut site = Site::uncached(Setup::new(variant)).await;
    site.everywhere(
        "CREATE TABLE bills (id int PRIMARY KEY); CREATE TABLE kept (id int PRIMARY KEY)",
    )
    .await;
    site.at_source("INSERT INTO bills VALUES (1); CREATE PUBLICATION untorn FOR TABLE kept").await;
    site.start();
    site.green("the first copy").await;

    // The copy's snapshot waits for this transaction.
    let blocker = site.sources[0].delay_copies().await;
    blocker.batch_execute("INSERT INTO kept VALUES (1)").await.unwrap();
    site.at_source("ALTER PUBLICATION untorn ADD TABLE bills").await;
    site.until("the table is listed", |status| {
        states_of(status, "public.bills").first().map(|_| ())
    })
    .await;
    site.at_source("ALTER PUBLICATION untorn DROP TABLE bills").await;
    blocker.batch_execute("COMMIT").await.unwrap();
    site.fix("table-unpublished", "public.bills").await;
}

/// The publication is read before the stream reaches the table's last change.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_leaves_the_publication_after_a_backlog() {
    let mut site = Site::uncached(Setup::new(Variant::Embedded)).await;
    site.at_source(
        "CREATE TABLE bills (id int PRIMARY KEY); CREATE TABLE bulk (id int PRIMARY KEY)",
    )
    .await;
    site.at_source("CREATE PUBLICATION untorn FOR TABLE bills, bulk").await;
    site.start();
    site.green("the first copy").await;

    site.stop();
    site.at_source("INSERT INTO bulk SELECT generate_series(1, 50000)").await;
    site.at_source("TRUNCATE bulk; INSERT INTO bills VALUES (1)").await;
    site.at_source("ALTER PUBLICATION untorn DROP TABLE bills").await;
    site.start();
    site.until_problem("table-unpublished", Some("public.bills")).await;
    let waited = site.daemon.admin_command(&["status", "--wait", "--timeout", "10s"]);
    assert_eq!(waited.status.code(), Some(1), "{waited:?}");
    site.fix("table-unpublished", "public.bills").await;
}

on_both_replicas!(the_publication_is_restricted_to_inserts);
async fn the_publication_is_restricted_to_inserts(variant: Variant) {
    let mut site = Site::uncached(Setup::new(variant)).await;
    site.everywhere("CREATE TABLE stock (id int PRIMARY KEY, n int)").await;
    site.at_source(
        "INSERT INTO stock VALUES (1, 0), (2, 0); CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    site.at_source("ALTER PUBLICATION untorn SET (publish = 'insert')").await;
    site.at_source(
        "UPDATE stock SET n = 1; DELETE FROM stock WHERE id = 2; INSERT INTO stock VALUES (3, 0)",
    )
    .await;
    site.until_problem("publication-restricted", None).await;
    site.restart();
    site.fix_all("publication-restricted").await;
}

async fn two_sources(variant: Variant) -> Site {
    let mut site = Site::uncached(Setup { sources: 2, ..Setup::new(variant) }).await;
    site.everywhere(
        "CREATE TABLE totals (id int PRIMARY KEY); CREATE TABLE kept (id int PRIMARY KEY)",
    )
    .await;
    site.at_sources("CREATE PUBLICATION untorn FOR TABLE totals, kept").await;
    site.at_source("INSERT INTO totals VALUES (1), (2); INSERT INTO kept VALUES (1)").await;
    site.sources[1].execute("INSERT INTO totals VALUES (11)").await;
    site.start();
    site.green("the first copy").await;
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_dropped_at_one_source_and_then_at_the_other() {
    let mut site = two_sources(Variant::Manual).await;
    site.at_source("DROP TABLE totals").await;
    site.fix("table-dropped", "public.totals").await;
    assert_eq!(site.replica().execute("TABLE totals").await, ["11"]);

    site.sources[1].execute("DROP TABLE totals").await;
    site.fix("table-dropped", "public.totals").await;
    assert_eq!(site.replica().execute("SELECT to_regclass('totals')").await, ["NULL"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_built_in_store_shows_no_table_that_lacks_a_sources_rows() {
    let mut site = two_sources(Variant::Embedded).await;
    let before = site.daemon.safe_time();
    let create = |kind: &str, id: u32| {
        format!("CREATE {kind} TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES ({id})")
    };
    site.sources[1].execute(&create("UNLOGGED", 11)).await;
    site.at_source(&create("", 1)).await;
    site.at_source("ALTER PUBLICATION untorn ADD TABLE later").await;
    let problem = site.until_problem("table-unpublished", Some("public.later")).await;

    // The transaction log remembers it.
    site.restart();
    let refusal = || {
        let error = site.daemon.scan("public.later", "safe", "csv").unwrap_err();
        error.contains("lacks the rows of").then_some(())
    };
    site.daemon.until("the read is refused", refusal).await;

    site.apply_remedy(&problem).await;
    let rows = || site.daemon.scan("public.later", "safe", "csv").ok();
    assert_eq!(site.daemon.until("the table is complete", rows).await.lines().count(), 2);

    let too_early = site.daemon.scan("public.later", &before, "csv").unwrap_err();
    assert!(too_early.contains("has no data as of"), "{too_early}");
    assert_eq!(site.daemon.scan("public.kept", &before, "csv").unwrap(), "1\n");
}

on_both_replicas!(a_table_of_one_of_two_sources_comes_back, manual = Manual);
async fn a_table_of_one_of_two_sources_comes_back(variant: Variant) {
    let site = two_sources(variant).await;
    let create = |id: u32| {
        format!(
            "CREATE TABLE totals (id int PRIMARY KEY); INSERT INTO totals VALUES ({id});
             ALTER PUBLICATION untorn ADD TABLE totals"
        )
    };
    site.at_source(&format!("DROP TABLE totals; {}", create(3))).await;
    site.green("it is created again at once").await;

    site.at_source("DROP TABLE totals").await;
    match variant {
        Variant::Embedded => site.green("it is dropped").await,
        _ => drop(site.until_problem("table-dropped", Some("public.totals")).await),
    }
    site.at_source(&create(4)).await;
    site.green("it is created again after untorn saw the drop").await;

    site.at_source("ALTER PUBLICATION untorn DROP TABLE totals").await;
    site.until_problem("table-unpublished", Some("public.totals")).await;
    site.at_source("UPDATE totals SET id = 5; ALTER PUBLICATION untorn ADD TABLE totals").await;
    site.green("it is published again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filtered_table_s_columns_swap_their_names_and_swap_back() {
    let mut site = Site::new(Setup::default()).await;
    site.everywhere("CREATE TABLE t (id int PRIMARY KEY, a int, b int)").await;
    site.at_source("CREATE PUBLICATION untorn FOR TABLE t WHERE (id > 0)").await;
    site.start();
    site.green("the first copy").await;

    let swap =
        "ALTER TABLE t RENAME a TO x; ALTER TABLE t RENAME b TO a; ALTER TABLE t RENAME x TO b";
    site.at_source(&format!("{swap}; INSERT INTO t VALUES (1, 10, 20); {swap}")).await;
    site.green("the swaps").await;
    assert_eq!(site.replica().execute("SELECT a, b FROM t").await, ["10|20"]);
}
