//! A partitioned table shows every shard's rows, also while the shards' bounds differ (rule
//! "mirrors"). `verify` compares what readers see.

use super::setup::Setup;
use super::site::{Site, until_true};
use crate::migrations::follow_schema::until_followed;
use untorn_support::installation::Variant;
use untorn_support::tables::query_rows;

const PARENTS: [&str; 5] = ["events", "logs", "spread", "nested", "nested_a"];

const TABLES: &str = "
    CREATE TABLE events (id int, day int, note text, twice int GENERATED ALWAYS AS (2 * id) STORED,
        PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
    CREATE TABLE events_0 PARTITION OF events FOR VALUES FROM (0) TO (10);
    CREATE TABLE events_default PARTITION OF events DEFAULT;
    CREATE TABLE remarks (id int PRIMARY KEY, day int, FOREIGN KEY (id, day) REFERENCES events);
    CREATE VIEW all_events AS TABLE events;
    CREATE TABLE logs (day int, note text) PARTITION BY RANGE (day);
    CREATE TABLE spread (id int PRIMARY KEY) PARTITION BY HASH (id);
    CREATE TABLE nested (id int, kind int, PRIMARY KEY (id, kind)) PARTITION BY LIST (kind);";

/// What each shard has from the start: overlapping ranges, other moduli under the same names, and
/// other bounds on both levels of a tree.
const PARTITIONS: [&str; 2] = [
    "CREATE TABLE logs_all PARTITION OF logs FOR VALUES FROM (0) TO (100);
     CREATE TABLE spread_0 PARTITION OF spread FOR VALUES WITH (modulus 2, remainder 0);
     CREATE TABLE spread_1 PARTITION OF spread FOR VALUES WITH (modulus 2, remainder 1);
     CREATE TABLE nested_a PARTITION OF nested FOR VALUES IN (1) PARTITION BY RANGE (id);
     CREATE TABLE nested_a_0 PARTITION OF nested_a FOR VALUES FROM (0) TO (100);
     INSERT INTO logs VALUES (1, 'a'), (1, 'a'), (60, 'b');
     INSERT INTO spread SELECT generate_series(1, 20); INSERT INTO nested VALUES (1, 1), (70, 1)",
    "CREATE TABLE logs_low PARTITION OF logs FOR VALUES FROM (0) TO (50);
     CREATE TABLE logs_high PARTITION OF logs FOR VALUES FROM (50) TO (100);
     CREATE TABLE spread_0 PARTITION OF spread FOR VALUES WITH (modulus 3, remainder 0);
     CREATE TABLE spread_1 PARTITION OF spread FOR VALUES WITH (modulus 3, remainder 1);
     CREATE TABLE spread_2 PARTITION OF spread FOR VALUES WITH (modulus 3, remainder 2);
     CREATE TABLE nested_a PARTITION OF nested FOR VALUES IN (1, 2) PARTITION BY RANGE (id);
     CREATE TABLE nested_a_0 PARTITION OF nested_a FOR VALUES FROM (0) TO (200);
     INSERT INTO logs VALUES (1, 'a'), (70, 'c');
     INSERT INTO spread SELECT generate_series(21, 40); INSERT INTO nested VALUES (2, 2), (150, 1);
     INSERT INTO events VALUES (2, 15), (3, 5); INSERT INTO remarks VALUES (2, 15)",
];

impl Site {
    async fn assert_parents(&self, case: &str) {
        self.green(case).await;
        for parent in PARENTS.into_iter().chain(["all_events"]) {
            let query = format!("SELECT t::text FROM {parent} t");
            let mut expected = query_rows(&self.sources, &query).await;
            let mut shown = query_rows(std::slice::from_ref(self.replica()), &query).await;
            expected.sort();
            shown.sort();
            assert_eq!(shown, expected, "{case}: {parent}");
        }
    }

    /// Returns the output of a `verify` that must find a difference.
    fn failed_verify(&self) -> String {
        let output = self.daemon.admin_command(&["verify"]);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_shows_all_rows_while_the_bounds_differ() {
    let mut site = Site::uncached(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(TABLES).await;
    for (source, sql) in site.sources.iter().zip(PARTITIONS) {
        source.execute(sql).await;
    }
    site.start();
    site.assert_parents("the first copy").await;

    // One shard creates a partition for rows that the other has in its default partition.
    site.at_source(
        "CREATE TABLE events_10 PARTITION OF events FOR VALUES FROM (10) TO (20);
         INSERT INTO events VALUES (1, 15);
         CREATE TABLE events_20 PARTITION OF events FOR VALUES FROM (20) TO (30);
         INSERT INTO events VALUES (4, 25)",
    )
    .await;
    site.assert_parents("new partitions").await;
    site.sources[1].execute("INSERT INTO events VALUES (5, 25), (6, 99)").await;
    site.assert_parents("a row within the bounds of an attached partition").await;
    let attached = "SELECT relispartition FROM pg_class WHERE relname = 'events_0'";
    assert_eq!(site.replica().execute(attached).await, ["t"]);

    // A row moves between the shards, and so between tables.
    site.at_source("INSERT INTO events VALUES (5, 25)").await;
    site.sources[1].execute("DELETE FROM events WHERE id = 5").await;
    site.at_sources(
        "UPDATE events SET note = 'changed'; UPDATE events SET day = 7 WHERE id = 6;
         DELETE FROM logs WHERE ctid = (SELECT min(ctid) FROM logs WHERE day = 1) AND day = 1;
         UPDATE spread SET id = id + 100 WHERE id % 3 = 0; UPDATE nested SET id = id + 1",
    )
    .await;
    site.assert_parents("updates and deletes").await;
    site.at_sources("ALTER TABLE logs RENAME note TO remark; ALTER TABLE logs ADD n int DEFAULT 3")
        .await;
    site.at_source("TRUNCATE spread_0; INSERT INTO logs VALUES (2, 'd', 4)").await;
    site.sources[1].execute("DROP TABLE logs_high").await;
    site.assert_parents("migrations, a truncation and a drop").await;
    site.run(&["verify"]);

    site.at_replica("SET session_replication_role = replica; DELETE FROM logs WHERE day = 60")
        .await;
    assert!(site.failed_verify().contains("its parent differs from its partitions in 1 rows"));

    // The second shard catches up, and every table becomes a partition again.
    site.sources[1]
        .execute(
            "DELETE FROM remarks; CREATE TABLE kept AS SELECT id, day FROM events_default;
             DELETE FROM events_default;
             DROP TABLE logs_low, spread_0, spread_1, spread_2, nested_a;
             CREATE TABLE events_10 PARTITION OF events FOR VALUES FROM (10) TO (20);
             CREATE TABLE events_20 PARTITION OF events FOR VALUES FROM (20) TO (30);
             INSERT INTO events TABLE kept; DROP TABLE kept",
        )
        .await;
    site.sources[1].execute(PARTITIONS[0].split("INSERT").next().unwrap()).await;
    let is_clean = "SELECT NOT EXISTS (SELECT FROM pg_class WHERE relname ~ '^untorn_overflow')
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgname ~ '^untorn_mirror')";
    until_true(site.replica(), is_clean).await;
    site.assert_parents("the same bounds").await;
    until_followed(&site.daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_compares_parents_and_generated_columns() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::new(Variant::Manual) }).await;
    let tables = "
        CREATE TABLE events (day int PRIMARY KEY) PARTITION BY RANGE (day);
        CREATE TABLE events_default PARTITION OF events DEFAULT;
        CREATE TABLE sums (id int PRIMARY KEY, next int GENERATED ALWAYS AS (id + 1) STORED,
            same int GENERATED ALWAYS AS (id) STORED)";
    site.at_sources(&format!("{tables}; CREATE PUBLICATION untorn FOR ALL TABLES")).await;
    site.at_replica(&format!(
        "{}; ALTER TABLE sums DROP same; CREATE TABLE events_10 (day int PRIMARY KEY)",
        tables.replace("id + 1", "id * 2")
    ))
    .await;
    site.at_source(
        "CREATE TABLE events_10 PARTITION OF events FOR VALUES FROM (10) TO (20);
         INSERT INTO events VALUES (11); INSERT INTO sums VALUES (1), (2)",
    )
    .await;
    site.sources[1].execute("INSERT INTO events VALUES (12)").await;
    site.start();

    // ATTACH would fail. The status knows that once it has the second source's partitions.
    site.until_problem("partition-detached", Some("public.events_10")).await;
    site.until("the remedy has no ATTACH", |status| {
        let text = status["replication"]["troubles"].to_string();
        (text.contains("their bounds may conflict") && !text.contains("ATTACH")).then_some(())
    })
    .await;
    until_true(site.replica(), "SELECT count(*) = 2 FROM sums").await;
    let report = site.failed_verify();
    for line in [
        "  public.events lacks these rows at the replica",
        "public.sums: 1 rows differ",
        "  changed: id 2 (shard-a): next differ",
        "  not compared: column same, which the replica does not generate",
    ] {
        assert!(report.contains(line), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_column_shows_through_two_levels_of_mirrors() {
    let setup = Setup { sources: 2, replica_keys: "source_column = true", ..Setup::default() };
    let mut site = Site::uncached(setup).await;
    site.at_sources(TABLES).await;
    for (source, sql) in site.sources.iter().zip(PARTITIONS) {
        source.execute(sql).await;
    }
    site.at_sources("CREATE TABLE nested_rest PARTITION OF nested DEFAULT").await;
    site.start();
    site.green("the first copy").await;
    let shown = "SELECT id, untorn_source FROM nested ORDER BY id";
    let expected = ["1|shard-a", "2|shard-b", "70|shard-a", "150|shard-b"];
    assert_eq!(site.replica().execute(shown).await, expected);
    site.run(&["verify"]);
}
