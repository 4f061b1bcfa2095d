//! What untorn does to the replica's tables causes no further rewrite or copy.

use crate::migrations::follow_schema::{Site, until_followed};

const TABLES: &str = "CREATE TYPE e AS ENUM ('a', 'z', 'old');
    CREATE TABLE t (id int PRIMARY KEY, s e); CREATE TABLE u (id int PRIMARY KEY)";

#[tokio::test(flavor = "multi_thread")]
async fn a_new_column_gets_its_exact_type_while_another_shard_lags() {
    let site = Site::start(2, TABLES).await;
    let file = "SELECT pg_relation_filenode('t')";
    let before = site.replica.execute(file).await;

    // The replica applies nothing until both shards have reported their tables.
    let blocker = site.replica.connect().await;
    blocker.batch_execute("BEGIN; LOCK u IN SHARE MODE").await.unwrap();
    site.sources[0].execute("INSERT INTO u VALUES (1)").await;
    let migrations = [
        "ALTER TABLE t ADD at timestamp(3); INSERT INTO t VALUES (1, 'a', now())",
        "ALTER TABLE u ADD n int",
    ];
    let changes = || site.daemon.log().matches("a transaction changed the schema").count();
    for (source, migration) in site.sources.iter().zip(migrations) {
        let seen = changes();
        source.execute(migration).await;
        site.daemon.until("the migration is read", || (changes() > seen).then_some(())).await;
    }
    blocker.batch_execute("COMMIT").await.unwrap();

    site.replica.until_rows("SELECT 1 FROM t").await;
    site.sources[0].execute("ALTER TABLE u ADD n int").await;
    site.sources[1].execute("ALTER TABLE t ADD at timestamp(3)").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute(file).await, before);
}

/// Runs each list of migrations on one shard after the other.
async fn assert_nobody_is_blamed(deployments: &[&[&str]]) {
    let site = Site::start(2, TABLES).await;
    for migrations in deployments {
        for (shard, source) in site.sources.iter().enumerate() {
            for migration in *migrations {
                source.execute(&migration.replace("$shard", &shard.to_string())).await;
                assert!(site.daemon.admin_command(&["status", "--wait"]).status.success());
            }
        }
    }
    until_followed(&site.daemon).await;
    let log = site.daemon.log();
    site.assert_rows(&log).await;
    assert!(!log.contains("was replaced or rewritten"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reordered_enum_causes_no_further_copy() {
    let replace = "CREATE TYPE next AS ENUM ('a', 'new', 'z');
        ALTER TABLE t ALTER s TYPE next USING s::text::next;
        DROP TYPE e; ALTER TYPE next RENAME TO e";
    let insert = "INSERT INTO t VALUES ($shard, 'z')";
    assert_nobody_is_blamed(&[&[insert], &["ALTER TYPE e ADD VALUE 'new'", replace]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_dropped_table_causes_no_further_copy() {
    let remove = ["INSERT INTO u VALUES ($shard)", "DROP TABLE u"];
    let create = ["CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES ($shard)"];
    assert_nobody_is_blamed(&[&remove, &create]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_after_a_rewrite_by_somebody_else_has_that_reason() {
    let site = Site::start(1, TABLES).await;
    site.replica.until_rows("SELECT 1 FROM untorn.layouts WHERE name = 'public.u'").await;
    site.replica.execute("ALTER TABLE u ALTER id TYPE int USING id + 1").await;
    let is_logged = || site.daemon.log().contains("reason=\"the replica").then_some(());
    site.daemon.until("the copy has a reason", is_logged).await;
}
