//! A key's own index decides which keys are equal, and a key's spelling is a value like any other
//! (rule "equal keys").

use super::setup::Setup;
use super::site::{Site, until_true};
use untorn_support::tables::query_rows;

/// Each table with its key's type, and three spellings of one key.
const KEYS: [(&str, &str, [&str; 3]); 3] = [
    ("names", "citext", ["Ann", "ann", "ANN"]),
    ("words", "text COLLATE any_case", ["Ann", "ann", "ANN"]),
    ("numbers", "numeric", ["1.0", "1.00", "1.000"]),
];

async fn site(setup: Setup) -> Site {
    let site = Site::uncached(setup).await;
    site.at_sources(
        "CREATE EXTENSION citext; CREATE TABLE marks (id uuid PRIMARY KEY);
         CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
    )
    .await;
    for (table, key, _) in KEYS {
        site.at_sources(&format!(
            "CREATE TABLE {table} (id {key} PRIMARY KEY, n int, big text);
             ALTER TABLE {table} ALTER big SET STORAGE EXTERNAL"
        ))
        .await;
    }
    site
}

impl Site {
    /// Runs SQL on each table at a source. `$t` stands for the table, and `$0` to `$2` for the
    /// spellings.
    async fn on_each_key(&self, source: usize, sql: &str) {
        let mut statements = String::new();
        for (table, _, spellings) in KEYS {
            let mut own = sql.replace("$t", table);
            for (index, spelling) in spellings.iter().enumerate() {
                own = own.replace(&format!("${index}"), &format!("'{spelling}'"));
            }
            statements += &format!("{own};");
        }
        self.sources[source].execute(&statements).await;
    }

    /// Waits for the sources' changes, and asserts that each table has one row with this spelling.
    async fn assert_spelling(&self, spelling: usize, case: &str) {
        self.at_sources("INSERT INTO marks VALUES (gen_random_uuid())").await;
        let count = query_rows(&self.sources, "SELECT id FROM marks").await.len();
        until_true(self.replica(), &format!("SELECT count(*) = {count} FROM marks")).await;
        for (table, _, spellings) in KEYS {
            let shown = self.replica().execute(&format!("SELECT id FROM {table}")).await;
            assert_eq!(shown, [spellings[spelling]], "{case}: {table}");
        }
    }
}

async fn each_shard_keeps_its_spelling(replica_keys: &'static str) {
    const INSERT: &str = "INSERT INTO $t VALUES ($?, 0, repeat('x', 4000))";
    let insert = |spelling: &str| INSERT.replace('?', spelling);
    let mut site = site(Setup { sources: 3, replica_keys, ..Setup::default() }).await;
    for (source, spelling) in ["0", "1", "2"].into_iter().enumerate() {
        site.on_each_key(source, &insert(spelling)).await;
    }
    site.start();
    site.until_problem("key-overlap", Some("public.words")).await;
    assert!(!site.daemon.admin_command(&["verify"]).status.success());

    // Whichever row the first copy has shown, the one that remains has its own spelling.
    site.on_each_key(2, "DELETE FROM $t").await;
    site.on_each_key(1, "UPDATE $t SET id = $2").await;
    site.on_each_key(0, "DELETE FROM $t").await;
    site.assert_spelling(2, "a shared key is respelled").await;
    site.green("one version is left").await;

    // With the daemon stopped, the streams' writes to one key meet in a run.
    assert!(site.daemon.terminate().success());
    site.on_each_key(1, "UPDATE $t SET id = $0; UPDATE $t SET id = $2, n = 1").await;
    site.on_each_key(0, &insert("0")).await;
    site.on_each_key(2, &insert("1")).await;
    site.start();
    site.until_problem("key-overlap", Some("public.numbers")).await;
    site.run(&["recopy", "--table", "public.names"]);
    site.on_each_key(0, "DELETE FROM $t").await;
    site.on_each_key(1, "TRUNCATE $t").await;
    site.green("the other versions have left").await;
    site.assert_spelling(1, "after a backlog and copies").await;

    site.on_each_key(2, "UPDATE $t SET id = $0").await;
    site.assert_spelling(0, "an update only respells the key").await;

    // One run deletes two spellings of a key, of which the table shows another source's row.
    site.on_each_key(1, &insert("0")).await;
    site.run(&["status", "--wait"]);
    site.on_each_key(2, "UPDATE $t SET n = 5").await;
    site.until_problem("key-overlap", Some("public.numbers")).await;
    assert!(site.daemon.terminate().success());
    site.on_each_key(1, "UPDATE $t SET id = $1; DELETE FROM $t").await;
    site.start();
    site.green("two spellings have left").await;
    site.run(&["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_version_of_a_shared_key_has_its_own_spelling() {
    each_shard_keeps_its_spelling("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_displaced_row_has_its_own_spelling() {
    each_shard_keeps_its_spelling("source_column = true").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_a_new_collation_keeps_apart_are_not_merged() {
    let mut site = site(Setup::default()).await;
    site.at_source("INSERT INTO words VALUES ('Ann', 1)").await;
    site.start();
    site.green("the first copy").await;
    site.at_source(
        "ALTER TABLE words ALTER id TYPE text COLLATE \"C\"; INSERT INTO words VALUES ('ann', 2)",
    )
    .await;
    site.green("both keys").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_temporal_key_needs_no_other_index() {
    let mut site = Site::uncached(Setup { sources: 2, ..Setup::default() }).await;
    let has_temporal_keys = "SELECT current_setting('server_version_num')::int >= 180000";
    if site.replica().execute(has_temporal_keys).await != ["t"] {
        return;
    }
    site.at_sources(
        "CREATE EXTENSION btree_gist;
         CREATE TABLE prices (id int, valid numrange, amount int, PRIMARY KEY (id, valid WITHOUT OVERLAPS));
         INSERT INTO prices VALUES (0, '[0,)', 0), (inet_server_port(), '[0,)', 1)",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    site.at_sources(
        "UPDATE prices SET valid = '[0,5)' WHERE id > 0;
         INSERT INTO prices VALUES (inet_server_port(), '[5,)', 2)",
    )
    .await;
    site.at_sources("UPDATE prices SET amount = amount + 1").await;
    site.at_sources("UPDATE prices SET valid = '[0.0,5)' WHERE id > 0 AND valid @> 1.0").await;
    site.at_source("DELETE FROM prices WHERE id = 0 OR valid @> 6.0").await;
    site.green("periods are split, updated and deleted").await;
    let indexes = "SELECT indexname FROM pg_indexes WHERE tablename = 'prices'";
    assert_eq!(site.replica().execute(indexes).await, ["prices_pkey"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_matches_keys_whose_columns_the_shards_have_in_different_orders() {
    let mut site = Site::uncached(Setup { sources: 2, ..Setup::default() }).await;
    for (index, columns) in ["id int, day int", "day int, id int"].into_iter().enumerate() {
        let sql = format!(
            "CREATE TABLE visits ({columns}, note text, PRIMARY KEY (id, day));
             INSERT INTO visits VALUES (1, 2, 'from {index}')"
        );
        site.sources[index].execute(&sql).await;
    }
    site.start();
    until_true(site.replica(), "SELECT to_regclass('visits') IS NOT NULL").await;
    site.run(&["status", "--wait"]);
    site.run(&["verify"]);

    site.tamper("UPDATE visits SET note = 'spoiled' WHERE id = 2").await;
    let verified = site.daemon.admin_command(&["verify"]);
    let report = String::from_utf8_lossy(&verified.stdout);
    assert!(!verified.status.success() && report.contains("id 2, day 1"), "{report}");
}
