//! Rows change while PostgreSQL does not send them under their table's name. No operator is needed.

use super::setup::Setup;
use super::site::Site;
use untorn_support::installation::Variant;

/// Each case is the statement that unpublishes `shop.stock`, the table's name in the meantime, and
/// the statement that undoes it.
const ABSENCES: [(&str, &str, &str); 5] = [
    (
        "ALTER TABLE shop.stock SET SCHEMA staging",
        "staging.stock",
        "ALTER TABLE staging.stock SET SCHEMA shop",
    ),
    ("ALTER TABLE shop.stock SET UNLOGGED", "shop.stock", "ALTER TABLE shop.stock SET LOGGED"),
    (
        "ALTER PUBLICATION untorn SET (publish = 'insert')",
        "shop.stock",
        "ALTER PUBLICATION untorn SET (publish = 'insert, update, delete, truncate')",
    ),
    (
        "ALTER TABLE shop.stock RENAME TO loading",
        "shop.loading",
        "ALTER TABLE shop.loading RENAME TO stock",
    ),
    ("ALTER SCHEMA shop RENAME TO closed", "closed.stock", "ALTER SCHEMA closed RENAME TO shop"),
];

async fn running_site(variant: Variant) -> Site {
    let mut site = Site::uncached(Setup::new(variant)).await;
    site.everywhere("CREATE SCHEMA shop; CREATE TABLE shop.stock (id int PRIMARY KEY, n int)")
        .await;
    site.at_source(
        "CREATE SCHEMA staging; INSERT INTO shop.stock SELECT id, 0 FROM generate_series(1, 9) id;
         CREATE PUBLICATION untorn FOR TABLES IN SCHEMA shop",
    )
    .await;
    site.start();
    site.green("the first copy").await;
    site
}

fn changes(table: &str) -> String {
    format!(
        "UPDATE {table} SET n = n + 1; DELETE FROM {table} WHERE id = (SELECT min(id) FROM {table});
         INSERT INTO {table} SELECT max(id) + 1, 0 FROM {table}"
    )
}

on_both_replicas!(within_one_transaction);
async fn within_one_transaction(variant: Variant) {
    let site = running_site(variant).await;
    for (unpublish, name, republish) in ABSENCES {
        // No catalog check can observe the table while it is unpublished.
        site.at_source(&format!("BEGIN; {unpublish}; {}; {republish}; COMMIT", changes(name)))
            .await;
        site.green(unpublish).await;
    }
}

on_both_replicas!(while_untorn_is_stopped);
async fn while_untorn_is_stopped(variant: Variant) {
    let mut site = running_site(variant).await;
    for (unpublish, name, republish) in ABSENCES {
        site.stop();
        for sql in [unpublish, &changes(name), republish] {
            site.at_source(sql).await;
        }
        site.start();
        site.green(unpublish).await;
    }
}

/// Without event triggers, a TOAST table and a row count, the catalog looks as after `TRUNCATE`.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_emptied_or_has_no_index_while_it_is_unlogged() {
    let site = running_site(Variant::Manual).await;
    site.everywhere("CREATE TABLE shop.counts (n int)").await;
    site.green("a table without an index").await;
    for (table, change) in [
        ("shop.stock", "DELETE FROM shop.stock"),
        ("shop.counts", "INSERT INTO shop.counts VALUES (1)"),
    ] {
        site.at_source(&format!(
            "BEGIN; ALTER TABLE {table} SET UNLOGGED; {change}; ALTER TABLE {table} SET LOGGED; COMMIT"
        ))
        .await;
        site.green(change).await;
    }
}

on_both_replicas!(partitions_come_and_go_under_a_published_root);
async fn partitions_come_and_go_under_a_published_root(variant: Variant) {
    let mut site = Site::uncached(Setup::new(variant)).await;
    site.by_hand("CREATE TABLE events (id int PRIMARY KEY)").await;
    site.at_source(
        "CREATE TABLE events (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE events_1 PARTITION OF events FOR VALUES IN (1);
         CREATE TABLE events_2 PARTITION OF events FOR VALUES IN (2); INSERT INTO events VALUES (1), (2);
         CREATE TABLE events_3 (id int PRIMARY KEY); INSERT INTO events_3 VALUES (3);
         CREATE PUBLICATION untorn FOR TABLE events WITH (publish_via_partition_root)",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    for sql in [
        "ALTER TABLE events ATTACH PARTITION events_3 FOR VALUES IN (3)",
        "DROP TABLE events_1",
        "TRUNCATE events_3",
        "BEGIN; ALTER TABLE events_3 SET UNLOGGED; INSERT INTO events VALUES (3);
         ALTER TABLE events_3 SET LOGGED; COMMIT",
        "BEGIN; CREATE TABLE events_4 (id int PRIMARY KEY); INSERT INTO events_4 VALUES (4);
         ALTER TABLE events ATTACH PARTITION events_4 FOR VALUES IN (4); COMMIT",
        "BEGIN; CREATE TABLE events_5 PARTITION OF events FOR VALUES IN (5);
         INSERT INTO events VALUES (5); ALTER TABLE events DETACH PARTITION events_5; COMMIT",
        "BEGIN; CREATE TABLE events_6 PARTITION OF events FOR VALUES IN (6);
         INSERT INTO events VALUES (6); DROP TABLE events_6; COMMIT",
    ] {
        site.at_source(sql).await;
        site.green(sql).await;
    }

    site.stop();
    site.at_source("ALTER TABLE events DETACH PARTITION events_2").await;
    site.at_source(
        "DELETE FROM events_2; ALTER TABLE events ATTACH PARTITION events_2 FOR VALUES IN (2)",
    )
    .await;
    site.start();
    site.green("a partition was emptied while it was detached").await;

    for (id, end) in [(7, "TRUNCATE"), (8, "DROP TABLE")] {
        site.stop();
        let create = format!("CREATE TABLE events_{id} PARTITION OF events FOR VALUES IN ({id})");
        site.at_source(&create).await;
        site.at_source(&format!("INSERT INTO events VALUES ({id})")).await;
        site.at_source(&format!("{end} events_{id}")).await;
        site.start();
        site.green(end).await;
    }
}
