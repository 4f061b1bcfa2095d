//! `replica.hold = false` lets readers pass a copy. Each migration costs what it costs with holds.

use super::moved_rows::start_with_keys;
use crate::migrations::follow_schema::{Site, until_followed};

const TABLES: &str = "
    CREATE TABLE t (id int PRIMARY KEY, note text, n int); CREATE TABLE log (id int PRIMARY KEY);
    INSERT INTO t SELECT inet_server_port() * 100 + i, 'n' || i, i FROM generate_series(1, 20) i";

/// It names no column that migrates.
const WRITE: &str = "INSERT INTO t SELECT max(id) + 1, 'new' FROM t;
    DELETE FROM t WHERE id = (SELECT min(id) FROM t)";

impl Site {
    async fn migrate_and_write(&self, server: usize, migration: &str) {
        self.sources[server].execute(&format!("{WRITE}; {migration}; {WRITE}")).await;
        self.sources[1 - server].execute(WRITE).await;
        self.daemon.until_green();
    }

    fn restart_with_hold(&mut self, hold: bool) {
        self.daemon.kill();
        let sections = self.daemon.sections();
        let switched = sections.replace(&format!("hold = {}", !hold), &format!("hold = {hold}"));
        self.daemon.reconfigure(&switched);
        self.daemon.start();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_need_no_more_copies_and_readers_pass_those() {
    let mut site = start_with_keys(TABLES, &[], "hold = false").await;
    let before = site.copies();

    // The switch changes in either direction while only one shard has migrated.
    for (migration, hold) in [
        ("ALTER TABLE t RENAME note TO memo; ALTER TABLE t ADD extra int DEFAULT 7", true),
        ("ALTER TABLE t RENAME memo TO label; ALTER TABLE log RENAME TO events", false),
    ] {
        site.migrate_and_write(0, migration).await;
        site.restart_with_hold(hold);
        site.migrate_and_write(1, migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
        site.assert_no_copy(before, migration);
    }

    // While a rewritten part waits for its copy, another table is altered and gets rows.
    let delay = site.sources[0].delay_copies().await;
    let rewrite = "ALTER TABLE t ALTER n TYPE bigint USING n * 2";
    site.sources[0].execute(&format!("{rewrite}; {WRITE}")).await;
    site.until_logged("a table needs a new copy").await;
    for (id, source) in site.sources.iter().enumerate() {
        let migration = "ALTER TABLE events RENAME id TO number";
        source.execute(&format!("{migration}; INSERT INTO events VALUES ({id})")).await;
    }
    let renamed = "SELECT 1 FROM events e WHERE to_jsonb(e) ? 'number' HAVING count(*) = 2";
    site.replica.until_rows(renamed).await;
    let is_incomplete = |status: &serde_json::Value| status["hold"]["is_held"] == false;
    site.daemon.until_status("reads may be incomplete", is_incomplete).await;

    drop(delay);
    site.daemon.until_green();
    site.assert_rows(rewrite).await;
    site.assert_no_copy(before + 1, "only the rewritten part");

    // The other shard's keys are needed, which shows before the copy or only after it.
    for migration in [
        "ALTER TABLE t ALTER id TYPE int USING -id",
        "ALTER TABLE t ALTER label SET NOT NULL; CLUSTER t USING t_pkey;
         ALTER TABLE t ALTER label DROP NOT NULL",
        "TRUNCATE t; INSERT INTO t VALUES (1), (2)",
    ] {
        site.migrate_and_write(0, migration).await;
        site.assert_rows(migration).await;
    }
    assert!(!site.daemon.log().contains("from all servers"), "{}", site.daemon.log());
}
