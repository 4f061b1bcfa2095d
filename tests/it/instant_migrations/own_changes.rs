//! What untorn does to the replica's tables causes no further rewrite or copy.

use crate::follow_schema::{Site, until_followed};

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
