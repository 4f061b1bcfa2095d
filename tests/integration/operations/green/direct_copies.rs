//! Copies that go from the source's COPY to a table on the replica's server.

use super::setup::Setup;
use super::site::{Site, until_true};
use std::collections::BTreeSet;
use untorn_support::installation::Variant;

/// `docs` is sent in binary and `tagged` as text. untorn may not read `gate` until `open_gate` is
/// called, so the first cut waits until then.
const TABLES: &str = "
    CREATE TABLE docs (id int, kind char(3), open bool, n numeric, body text, PRIMARY KEY (id, kind, open));
    ALTER TABLE docs ALTER body SET STORAGE EXTERNAL;
    CREATE INDEX by_n ON docs (n DESC) WITH (fillfactor = 70);
    CREATE TABLE tagged (id int PRIMARY KEY, tags text[], name varchar(9) UNIQUE);
    CREATE TABLE gate (id int PRIMARY KEY)";
const COPY_TABLES: &str = "FROM pg_tables WHERE schemaname = 'untorn' AND tablename LIKE 'copy%'";
const INDEXES: &str = "SELECT pg_get_indexdef(indexrelid) || indisprimary FROM pg_index
    WHERE indrelid IN ('docs'::regclass, 'tagged'::regclass) ORDER BY 1";
/// None of the updates sends `body`.
const CHANGES: &str = "UPDATE docs SET n = n + 1 WHERE id % 3 = 0; UPDATE docs SET id = -id WHERE id % 5 = 0;
    DELETE FROM docs WHERE id = (SELECT max(id) FROM docs); UPDATE tagged SET tags = NULL WHERE id % 7 = 0";

async fn site(source_keys: &'static str) -> Site {
    let setup = Setup {
        sources: 2,
        source_role: "reader",
        source_keys,
        replica_keys: "direct_copy_from = '32kB'",
        ..Setup::default()
    };
    let site = Site::uncached(setup).await;
    site.everywhere(TABLES).await;
    site.at_sources(
        "CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON docs, tagged TO reader;
        CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    for (first, source) in (1..).zip(&site.sources) {
        let ids = format!("FROM generate_series({first}, 1500, 2) i");
        source
            .execute(&format!(
                "INSERT INTO docs SELECT i, 'ü', true, 1.50, repeat(md5(i::text), 130) {ids};
             INSERT INTO tagged SELECT i, ARRAY[E'a\\tb\\\\', NULL], i || ' ' {ids}"
            ))
            .await;
    }
    site
}

/// Counts a table's finished copies in the daemon's log. Each source's part counts as one.
fn copies_of(site: &Site, table: &str) -> usize {
    site.daemon
        .log()
        .lines()
        .filter(|line| line.contains("finished copying") && line.contains(table))
        .count()
}

async fn until_copied(site: &Site, count: usize) {
    let are_copied =
        || (copies_of(site, "docs").min(copies_of(site, "tagged")) >= count).then_some(());
    site.daemon.until("the copies", are_copied).await;
}

/// Makes the first copy use copy tables, which a crash discards, instead of a replacement table.
/// untorn uses no replacement if the replica seems to have a standby.
async fn use_copy_tables(site: &Site) {
    site.at_replica("SELECT pg_create_physical_replication_slot('standby')").await;
}

async fn open_gate(site: &Site) {
    site.at_sources("GRANT SELECT ON gate TO reader").await;
    site.daemon.admin_command(&["retry"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_merged_and_a_kill_repeats_no_finished_table() {
    let mut site = site("copy_rate = '1MB'").await;
    site.start();

    // Rows change during the throttled copies, after them, and after a kill.
    until_true(site.replica(), &format!("SELECT count(*) = 4 {COPY_TABLES}")).await;
    site.at_sources(CHANGES).await;
    until_copied(&site, 2).await;
    site.at_sources(CHANGES).await;
    site.at_source("TRUNCATE tagged; INSERT INTO tagged VALUES (1)").await;
    site.daemon.kill();
    assert_eq!(site.replica().tamper("SELECT count(*) FROM docs").await, ["0"]);
    site.start();
    site.at_sources(CHANGES).await;

    // Each source was copied only once, the indexes are complete, and no copy table is left.
    open_gate(&site).await;
    site.green("the first copy").await;
    assert_eq!(copies_of(&site, "docs"), 2);
    assert_eq!(site.replica().execute(INDEXES).await, site.sources[0].execute(INDEXES).await);
    until_true(site.replica(), &format!("SELECT count(*) = 0 {COPY_TABLES}")).await;

    // A recopy repairs damaged rows while the changes go on.
    site.tamper("UPDATE docs SET body = 'wrong' WHERE id % 4 = 0").await;
    site.run(&["recopy", "--table", "public.docs"]);
    while copies_of(&site, "docs") < 4 {
        site.at_sources(&format!("{CHANGES}; SELECT pg_sleep(0.2)")).await;
    }
    site.green("a recopy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_that_a_crash_discards_are_repeated() {
    let mut site = site("").await;
    // At first there is only one source. The replica crashes before its copy is visible.
    let second = site.sources.split_off(1);
    use_copy_tables(&site).await;
    site.start();
    until_copied(&site, 1).await;
    site.crash_replica().await;
    site.at_sources(CHANGES).await;
    open_gate(&site).await;
    site.green("the first copy").await;
    assert_eq!(copies_of(&site, "docs"), 2);

    // The same happens while the second source joins.
    site.sources.extend(second);
    site.restart();
    until_copied(&site, 3).await;
    site.crash_replica().await;
    site.at_sources(CHANGES).await;
    // The second attempt cannot finish, so nothing of the new server may be visible.
    site.sources[1].execute("INSERT INTO gate VALUES (1); REVOKE SELECT ON docs FROM reader").await;
    open_gate(&site).await;
    let problem = site.until_problem("source-privilege", Some("public.docs")).await;
    assert_eq!(site.replica().execute("SELECT count(*) FROM gate").await, ["0"]);
    site.apply_remedy(&problem).await;
    site.green("a joining server").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_rows_and_overlapping_keys_are_reported() {
    let mut site = site("").await;
    site.configure();
    site.at_replica("ALTER TABLE docs ADD CHECK (id <> 77)").await;
    site.at_sources("INSERT INTO tagged VALUES (0, NULL, inet_server_port())").await;
    open_gate(&site).await;
    site.start();
    let problem = site.until_problem("row-refused", Some("public.docs")).await;
    site.apply_remedy(&problem).await;
    site.until_problem("key-overlap", Some("public.tagged")).await;
    site.at_source("DELETE FROM tagged WHERE id = 0").await;
    site.green("one row is left").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_table_is_read_in_ranges() {
    let mut site =
        Site::uncached(Setup { source_keys: "copy_parallel = 3", ..Setup::default() }).await;
    site.everywhere("CREATE TABLE sparse (id int PRIMARY KEY, pad char(500))").await;
    // The low fill factor spreads few rows over many pages. The server's log shows each COPY.
    site.at_source("ALTER ROLE ALL SET log_statement = 'all'; ALTER TABLE sparse SET (fillfactor = 10);
        INSERT INTO sparse SELECT i, i FROM generate_series(1, 7000) i; CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("ranges").await;
    // Each range has its own session, whose process ID is in brackets.
    let log = site.sources[0].log();
    let steps = log.lines().filter(|line| line.contains("ctid") && line.contains("FORMAT binary"));
    let sessions = BTreeSet::from_iter(steps.filter_map(|line| line.split(['[', ']']).nth(1)));
    assert_eq!(sessions.len(), 3, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_attempt_wins_over_older_staged_changes() {
    let mut site = site("").await;
    use_copy_tables(&site).await;
    site.configure();

    // The lock blocks the first cut, so the update to `{old}` stays staged.
    let lock = site.replica().connect().await;
    lock.batch_execute("BEGIN; LOCK docs IN SHARE MODE").await.unwrap();
    site.start();
    until_copied(&site, 2).await;
    site.at_source("UPDATE tagged SET tags = '{old}'").await;
    open_gate(&site).await;
    site.until_problem("replica-unavailable", None).await;

    let slot = site.sources[0].slot().await;
    // This update is in the second copy, and reaches the staging store after it.
    site.sources[0].signal_walsender(&slot, "STOP").await;
    site.at_source("UPDATE tagged SET tags = '{new}'").await;
    site.crash_replica().await;
    until_copied(&site, 4).await;
    site.sources[0].signal_walsender(&slot, "CONT").await;
    site.green("the second attempt").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_narrower_domain_truncates_nothing() {
    let mut site = Site::uncached(Setup {
        replica_keys: "direct_copy_from = '0'",
        ..Setup::new(Variant::Manual)
    })
    .await;
    site.at_replica("CREATE DOMAIN code AS varchar(3)").await;
    site.at_source("CREATE DOMAIN code AS varchar(9); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    site.everywhere("CREATE TABLE t (id int PRIMARY KEY, c code)").await;
    site.at_source("INSERT INTO t VALUES (1, 'abcdef')").await;
    site.start();
    site.until("a rejection", |status| status.to_string().contains("value too long").then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_narrower_array_loses_no_spaces() {
    let mut site = Site::uncached(Setup {
        replica_keys: "direct_copy_from = '0'",
        ..Setup::new(Variant::Manual)
    })
    .await;
    site.at_replica("CREATE TABLE t (id int PRIMARY KEY, codes varchar(3)[])").await;
    site.at_source(
        r#"CREATE TABLE t (id int PRIMARY KEY, codes varchar(9)[]); CREATE PUBLICATION untorn FOR ALL TABLES;
         INSERT INTO t VALUES (1, '{a,"abc   "}'), (2, NULL), (3, '{NULL}')"#,
    )
    .await;
    site.start();
    site.until("a rejection", |status| status.to_string().contains("value too long").then_some(()))
        .await;
    site.at_replica("ALTER TABLE t ALTER codes TYPE varchar(9)[]").await;
    site.green("a column that is wide enough").await;
}
