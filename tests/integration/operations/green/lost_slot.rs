//! A source's replication slot has been dropped.

use super::setup::{Setup, WRITER_ROLE};
use super::site::{Site, until_true};
use untorn_support::installation::Variant;

/// One table leaves the publication before the slot is lost, the other just before the recopy.
#[tokio::test(flavor = "multi_thread")]
async fn unpublished_tables_are_still_reported_after_a_recopy() {
    let mut site = Site::new(Setup::new(Variant::Embedded)).await;
    for table in ["early", "late", "kept"] {
        site.at_source(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} VALUES (1)"
        ))
        .await;
    }
    site.at_source("CREATE PUBLICATION untorn FOR TABLE early, late, kept").await;
    site.start();
    site.green("the first copy").await;
    site.at_source("ALTER PUBLICATION untorn DROP TABLE early").await;
    site.until_problem("table-unpublished", Some("public.early")).await;

    site.stop();
    until_true(&site.sources[0], "SELECT NOT bool_or(active) FROM pg_replication_slots").await;
    site.at_source("SELECT pg_drop_replication_slot('shard_a')").await;
    site.start();
    let problem = site.until_problem("slot-lost", None).await;
    site.at_source("ALTER PUBLICATION untorn DROP TABLE late").await;
    site.apply_remedy(&problem).await;
    site.until("the new slot", |status| (status["streams"][0]["state"] == "running").then_some(()))
        .await;
    site.until_problem("table-unpublished", Some("public.early")).await;
    site.until_problem("table-unpublished", Some("public.late")).await;
    site.fix_all("table-unpublished").await;
}

on_both_replicas!(one_of_two_slots_is_dropped);
async fn one_of_two_slots_is_dropped(variant: Variant) {
    let mut site =
        Site::new(Setup { sources: 2, replica_role: "writer", ..Setup::new(variant) }).await;
    site.everywhere(
        "CREATE TABLE owners (id int PRIMARY KEY); CREATE TABLE pets (id int PRIMARY KEY, owner \
         int REFERENCES owners)",
    )
    .await;
    site.by_hand(&format!(
        "{WRITER_ROLE}; GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON owners, pets TO writer"
    ))
    .await;
    for (source, id) in site.sources.iter().zip([1, 11]) {
        source
            .execute(&format!(
                "INSERT INTO owners VALUES ({id}); INSERT INTO pets VALUES ({id}, {id})"
            ))
            .await;
    }
    site.at_sources("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("the first copy").await;

    // The update is in no slot, so only a copy can deliver it.
    site.stop();
    site.sources[1].drop_slot(&site.sources[1].slot().await).await;
    site.sources[1].execute("UPDATE pets SET id = 12").await;
    site.start();
    let problem = site.until_problem("slot-lost", None).await;
    assert_eq!(problem["server"], "shard-b");
    assert_eq!(problem["offline"], false, "{problem:#}");
    site.apply_remedy(&problem).await;
    site.green(&format!("after {problem:#}")).await;

    site.at_sources("UPDATE pets SET id = id + 1").await;
    site.green("both streams run").await;
}
