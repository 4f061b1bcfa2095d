//! With `replica.source_column`, whatever happens to one server touches only its own rows.

use super::setup::{Setup, WRITER_ROLE};
use super::site::{Site, until_true};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use untorn_support::installation::Variant;

const SETTING: &str = "source_column = true";
const TABLES: &str =
    "CREATE TABLE customers (id int PRIMARY KEY, email text UNIQUE, n int, big json);
    ALTER TABLE customers ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE visits (page text); ALTER TABLE visits REPLICA IDENTITY FULL";
/// Changes if a row of the second server is written again.
const VERSIONS: &str =
    "SELECT count(*), sum(xmin::text::int8) FROM customers WHERE untorn_source = 'shard-b'
    UNION ALL SELECT count(*), sum(xmin::text::int8) FROM visits WHERE untorn_source = 'shard-b'";

fn setup() -> Setup {
    Setup { sources: 2, replica_keys: SETTING, ..Setup::default() }
}

/// Each server has 1,000 customers, and the same two visits.
async fn site(setup: Setup) -> Site {
    let site = Site::new(setup).await;
    site.everywhere(TABLES).await;
    for (source, first) in site.sources.iter().zip([1000, 2000, 3000]) {
        source
            .execute(&format!(
                "INSERT INTO customers SELECT generate_series({first}, {first} + 999)"
            ))
            .await;
    }
    site.at_sources(
        "INSERT INTO visits VALUES ('/'), ('/'); CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_a_truncation_a_lost_slot_and_a_removal_spare_the_other_server() {
    let mut site = site(setup()).await;
    site.start();
    site.green("the first copy").await;
    let versions = site.replica().execute(VERSIONS).await;
    assert!(versions[0].starts_with("1000|") && versions[1].starts_with("2|"), "{versions:?}");

    // Everything up to the next comparison of `VERSIONS` happens to the first server.
    site.tamper("DELETE FROM customers WHERE id = 1000").await;
    site.run(&["recopy", "--server", "shard-a"]);
    site.green("a copy").await;
    site.at_source("DELETE FROM visits; INSERT INTO visits VALUES ('/')").await;
    site.green("identical rows").await;
    site.at_source("TRUNCATE customers, visits; INSERT INTO customers VALUES (1)").await;
    site.green("a truncation").await;

    site.stop();
    until_true(&site.sources[0], "SELECT NOT active FROM pg_replication_slots").await;
    site.at_source("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots; UPDATE customers SET id = 2").await;
    site.start();
    let problem = site.until_problem("slot-lost", None).await;
    site.apply_remedy(&problem).await;
    site.green("a lost slot").await;
    assert_eq!(site.replica().execute(VERSIONS).await, versions);

    // A removed server's rows stay untouched, with a warning, until a rebuild.
    site.sources.pop();
    site.daemon.remove_source("shard-b");
    site.restart();
    site.at_replica("ALTER TABLE customers ADD vip bool").await;
    site.at_source("ALTER TABLE customers ADD vip bool DEFAULT true").await;
    until_true(site.replica(), "SELECT vip FROM customers WHERE id = 2").await;
    assert_eq!(site.replica().execute(VERSIONS).await, versions);
    site.until("a warning", |status| status["warnings"][0].as_str()?.find("shard-b")).await;
    assert!(!site.daemon.admin_command(&["recopy", "--all"]).status.success());
    site.run(&["recopy", "--all", "--delete-removed-rows"]);
    site.green("a rebuild").await;
}

/// Three servers write the same few keys at random. Whenever each key is left on only one of them,
/// the replica must have that server's row.
async fn contested_keys(at_replica: &str) {
    let mut site = site(Setup { sources: 3, ..setup() }).await;
    site.configure();
    site.at_replica(at_replica).await;
    site.at_sources("INSERT INTO customers VALUES (0, NULL, inet_server_port(), 'null')").await;
    site.start();
    site.until_problem("key-overlap", Some("public.customers")).await;

    let mut rng = SmallRng::seed_from_u64(1);
    for round in 0..4 {
        // A backlog is applied in one transaction.
        if round == 1 {
            site.stop();
        }
        for n in 0..50 {
            let id = rng.random_range(1..6);
            let other = rng.random_range(1..6);
            let sql = match rng.random_range(0..7) {
                0..3 => format!("INSERT INTO customers VALUES ({id}, {id}, {n}, ({n} || repeat(' ', 4000))::json)
                     ON CONFLICT DO NOTHING"),
                3..5 => format!("UPDATE customers SET n = {n} WHERE id = {id}"),
                5 => format!("DELETE FROM customers WHERE id = {id}"),
                _ => format!("DELETE FROM customers WHERE id = {other};
                     UPDATE customers SET id = {other}, email = {other} WHERE id = {id}"),
            };
            site.sources[rng.random_range(0..3)].execute(&sql).await;
        }
        match round {
            1 => site.start(),
            2 => {
                site.tamper("DELETE FROM customers WHERE id = 2000").await;
                site.run(&["recopy", "--server", "shard-b"]);
            }
            3 => site.at_source("TRUNCATE customers").await,
            _ => {}
        }

        // Leave each key on at most one server.
        for (index, source) in site.sources.iter().enumerate() {
            source
                .execute(&format!(
                    "DELETE FROM customers WHERE id < 9 AND (id + {round}) % 3 <> {index}"
                ))
                .await;
        }
        site.green(&format!("round {round}")).await;
    }
    assert_eq!(site.replica().execute("SELECT count(*) FROM untorn.displaced_rows").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_survive_moving_between_servers() {
    Box::pin(contested_keys("SELECT")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn rows_survive_moving_in_a_table_with_a_trigger() {
    Box::pin(contested_keys(super::key_overlaps::TRIGGER)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_displaced_row_is_reported_only_while_it_differs() {
    let mut site = site(setup()).await;
    site.at_sources("INSERT INTO customers VALUES (0, 'copied', 1, '{}')").await;
    site.start();
    site.green("equal copied rows").await;
    site.at_sources("INSERT INTO customers VALUES (1, 'streamed', 1, NULL)").await;
    site.green("equal streamed rows").await;

    // The server whose row is visible writes first, and then the other one does.
    for (first, second) in [(1, 0), (1, 0)] {
        site.sources[first].execute("UPDATE customers SET n = n + 1 WHERE id < 2").await;
        site.until_problem("key-overlap", Some("public.customers")).await;
        site.sources[second].execute("UPDATE customers SET n = n + 1 WHERE id < 2").await;
        site.green("they agree again").await;
    }
    site.run(&["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_replica_gets_the_column_with_a_rebuild() {
    let mut site = site(Setup {
        variant: Variant::Manual,
        replica_keys: "",
        replica_role: "writer",
        ..setup()
    })
    .await;
    site.by_hand(&format!("{WRITER_ROLE}; GRANT ALL ON customers, visits TO writer")).await;
    site.start();
    site.green("the first copy").await;

    // The setting has no effect until a rebuild.
    site.setup.replica_keys = SETTING;
    site.restart();
    site.until("a warning", |status| status["warnings"][0].as_str()?.find("recopy --all")).await;
    site.at_source("TRUNCATE customers").await;
    let problem = site.until_problem("shared-truncate", None).await;
    assert!(problem["remedy"].as_str().unwrap().contains("replica.source_column"), "{problem:#}");
    site.run(&["recopy", "--all"]);
    site.fix_all("column-missing").await;
    site.at_source("TRUNCATE visits").await;
    site.green("a truncation").await;

    // Turning it off takes a rebuild too.
    site.setup.replica_keys = "";
    site.restart();
    site.until("a warning", |status| status["warnings"][0].as_str()?.find("recopy --all")).await;
    site.run(&["recopy", "--all"]);
    site.green("a rebuild without the column").await;
    site.at_replica("ALTER TABLE visits DROP untorn_source").await;
    site.at_source("INSERT INTO visits VALUES ('/')").await;
    site.green("the column is dropped").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn displaced_rows_and_those_of_a_dropped_table_outlast_migrations() {
    let mut site = site(Setup { variant: Variant::Manual, ..setup() }).await;
    site.everywhere("CREATE TABLE prices (id numeric PRIMARY KEY)").await;
    site.start();
    site.green("the first copy").await;
    site.at_replica("SELECT untorn_source FROM prices").await;

    // The keys are equal, so one row displaces the other. Both must have the new column once the
    // keys differ.
    site.at_source("INSERT INTO prices VALUES (1.0)").await;
    site.sources[1].execute("INSERT INTO prices VALUES (1.00)").await;
    site.until_problem("key-overlap", Some("public.prices")).await;
    site.at_replica("ALTER TABLE prices ADD n int NOT NULL DEFAULT 7").await;
    site.at_source("UPDATE prices SET id = 2").await;
    let both = "SELECT string_agg(id || ':' || n, ' ' ORDER BY id) FROM prices";
    until_true(site.replica(), &format!("SELECT ({both}) = '1.00:7 2:7'")).await;

    // The copy for the first server's new column must keep the row of the second server's dropped
    // table.
    site.sources[1].execute("DROP TABLE prices").await;
    site.until_problem("table-dropped", Some("public.prices")).await;
    site.at_source("ALTER TABLE prices ADD n int DEFAULT 8").await;
    until_true(site.replica(), &format!("SELECT ({both}) = '1.00:7 2:8'")).await;
    site.fix("table-dropped", "public.prices").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_ends_when_its_table_is_dropped() {
    let mut site = site(setup()).await;
    site.start();
    site.green("the first copy").await;
    site.at_sources("INSERT INTO customers VALUES (0, NULL, inet_server_port())").await;
    site.until_problem("key-overlap", Some("public.customers")).await;

    site.at_sources("DROP TABLE customers; INSERT INTO visits VALUES ('/later')").await;
    site.green("the table is dropped").await;
    let counts = "SELECT (SELECT count(*) FROM untorn.displaced_rows), count(*) FROM visits";
    assert_eq!(site.replica().execute(counts).await, ["0|6"]);
}
