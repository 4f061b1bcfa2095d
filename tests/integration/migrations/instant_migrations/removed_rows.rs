//! When one server drops, replaces or truncates a shared table, untorn reads only the keys of the
//! other servers, not their rows.

use crate::migrations::follow_schema::{Site, until_followed};
use crate::migrations::unreadable::error_of;
use serde_json::Value;

/// `large` needs a direct copy.
const TABLES: &str = "CREATE DOMAIN required AS text NOT NULL;
    CREATE TABLE small (id int, kind char(3), note required, PRIMARY KEY (kind, id));
    CREATE TABLE large (id int PRIMARY KEY, note text); CREATE TABLE moved (LIKE large INCLUDING ALL);
    CREATE TABLE unused (id int PRIMARY KEY); CREATE TABLE lines (server int);
    INSERT INTO small SELECT inet_server_port() * 10 + i, 'a', 'first' FROM generate_series(1, 3) i;
    INSERT INTO large SELECT inet_server_port() * 10000 + i, repeat('x', 1000) FROM generate_series(1, 2000) i;
    INSERT INTO lines VALUES (inet_server_port())";

/// Changes keys in every way, whatever has run before.
const WRITES: &str = "DELETE FROM large WHERE id = (SELECT max(id) FROM large);
    UPDATE large SET id = -id WHERE id = (SELECT max(id) FROM large); UPDATE large SET note = 'changed' WHERE id % 100 = 0;
    INSERT INTO small SELECT max(id), 'b' || count(*), 'later' FROM small; DELETE FROM small WHERE id % 10 = 1;
    ANALYZE large, small";

impl Site {
    /// Counts the copies that have read only a table's keys.
    fn key_copies(&self) -> usize {
        self.daemon.log().matches("finished reading a table's keys").count()
    }

    async fn until_reason(&self, phrase: &str) {
        self.daemon
            .until_status(phrase, |status: &Value| status.to_string().contains(phrase))
            .await;
    }

    /// Returns `id` and `xmin` for a sample of the replica's rows of `large`, excluding the first
    /// source's. The result changes if those rows are written again.
    async fn writers_of_other_rows(&self) -> Vec<String> {
        let port = self.sources[0].port();
        let query = format!(
            "SELECT id, xmin FROM large WHERE id / 10000 NOT IN (0, {port}) AND id % 100 = 1 ORDER BY 1"
        );
        self.replica.execute(&query).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_at_the_replica_does_not_keep_the_rows_of_a_dropped_table() {
    let tables = "CREATE TABLE old (id int PRIMARY KEY); INSERT INTO old VALUES (1), (2);
        CREATE TABLE moved (id int PRIMARY KEY)";
    let site = Site::start(1, tables).await;
    site.replica.execute("CREATE VIEW own AS TABLE old").await;
    site.sources[0].execute("INSERT INTO moved TABLE old; DROP TABLE old").await;
    site.replica.until_rows("SELECT 1 WHERE to_regclass('old') IS NULL").await;
    assert!(error_of(&site.replica, "TABLE own").await.contains("is suspended"));
    site.daemon.until_green();

    // The view works again once its table is back.
    site.sources[0].execute("CREATE TABLE old AS SELECT 3 AS id").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute("TABLE own").await, ["3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_drop_copies_no_rows() {
    let mut site = Site::start(3, TABLES).await;
    let before = site.copies();
    let writers = site.writers_of_other_rows().await;

    // The first server drops the tables while the third one's keys cannot be read yet.
    let migration =
        "UPDATE large SET note = 'last' WHERE id % 100 = 2; INSERT INTO moved TABLE large;
        DROP TABLE large, small, unused";
    let delay = site.sources[2].delay_copies().await;
    site.sources[0].execute(migration).await;
    site.until_reason("only the keys are read").await;
    site.daemon.until("the second server's keys", || (site.key_copies() == 2).then_some(())).await;

    // The second server's changes follow its snapshot, and the third one's precede it.
    site.sources[1].execute(WRITES).await;
    site.sources[2].execute(WRITES).await;
    site.daemon.kill();
    site.daemon.start();
    drop(delay);

    // Of the 6,000 rows, `WRITES` has deleted two. The moved rows must not be counted twice.
    let total =
        "SELECT count(*) FROM (TABLE moved UNION ALL TABLE large) t HAVING EXISTS (TABLE moved)";
    assert_eq!(site.replica.until_rows(total).await, ["5998"], "{}", site.daemon.log());
    site.daemon.until_green();
    site.assert_rows("dropped at one server").await;
    assert_eq!(site.writers_of_other_rows().await, writers);
    assert_eq!(site.key_copies(), 4, "{}", site.daemon.log());

    for source in &site.sources[1..] {
        source.execute(migration).await;
        site.daemon.until_green();
        site.assert_rows("dropped at another server").await;
    }
    until_followed(&site.daemon).await;
    site.assert_no_copy(before, "a rolled drop");
    assert_eq!(site.daemon.copied_rows(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_or_replaced_table_is_copied_from_its_server_alone() {
    let site = Site::start(2, TABLES).await;
    let writers = site.writers_of_other_rows().await;
    let refill = "INSERT INTO large VALUES (inet_server_port() * 10000 + 1, 'again'), (1, 'new')";
    for migration in [
        format!("TRUNCATE large; {refill}"),
        format!("TRUNCATE large; ALTER TABLE large ADD n int; {refill}"),
        format!("DROP TABLE large; CREATE TABLE large (id int PRIMARY KEY, note text); {refill}"),
    ] {
        let before = site.daemon.copied_rows();
        site.sources[0].execute(&migration).await;
        site.daemon.until_green();
        site.assert_rows(&migration).await;
        assert_eq!(site.writers_of_other_rows().await, writers, "{migration}");
        let copied = site.daemon.copied_rows() - before;
        assert!(copied < 2000, "{migration}: {copied}\n{}", site.daemon.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_key_loses_only_the_version_of_the_server_that_drops_it() {
    let site = Site::start(3, "CREATE TABLE t (id int PRIMARY KEY)").await;
    let before = site.copies();
    // The server of a key's first version is not recorded.
    for (server, ids) in [(1, "2, 4"), (0, "1, 2, 3, 4, 5"), (2, "1, 3, 4, 6"), (1, "3")] {
        site.sources[server].execute(&format!("INSERT INTO t SELECT unnest(ARRAY[{ids}])")).await;
        site.daemon.until_green();
    }

    // Only keys 3 and 4 remain shared. Keys 5 and 6 each had one server, so their absence shows
    // that a step has arrived.
    site.sources[0].execute("DROP TABLE t").await;
    let rows = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM t";
    let without = |id| format!("{rows} HAVING every(id <> {id})");
    assert_eq!(site.replica.until_rows(&without(5)).await, ["1 2 3 4 6"]);
    let versions = "SELECT key, count(*) FROM untorn.shared_keys GROUP BY 1 ORDER BY 1";
    assert_eq!(site.replica.execute(versions).await, ["(3)|2", "(4)|2"]);
    site.sources[2].execute("DELETE FROM t").await;
    assert_eq!(site.replica.until_rows(&without(6)).await, ["2 3 4"]);
    site.daemon.until_green();
    site.assert_verified("one server's rows remain").await;
    site.assert_no_copy(before, "shared keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_copied_if_keys_are_not_enough() {
    let site = Site::start(3, TABLES).await;
    site.sources[0].execute("DROP TABLE lines").await;
    site.until_logged("it is copied from all servers, because it has no key").await;

    // The replica lacks rows of the other servers, which their keys cannot restore.
    site.replica.tamper("DELETE FROM small WHERE id % 10 = 1").await;
    site.sources[0].execute("DROP TABLE small").await;
    site.until_logged("the table lacks a key that another server has").await;
    site.daemon.until_green();
    site.assert_rows("a lacking key").await;

    // The second server's keys have been read when it rewrites the table.
    let before = site.key_copies();
    let delay = site.sources[2].delay_copies().await;
    site.sources[0].execute("DROP TABLE large").await;
    site.daemon.until("its keys", || (site.key_copies() > before).then_some(())).await;
    site.sources[1].execute("ALTER TABLE large ALTER note TYPE text USING note || id").await;
    site.until_reason("another server has changed it meanwhile").await;
    drop(delay);
    site.daemon.until_green();
    site.assert_rows("a rewrite meanwhile").await;
}
