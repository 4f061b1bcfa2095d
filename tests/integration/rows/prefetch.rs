//! On a slow disk, many sessions read at once: those of a window, or read-only ones ahead of a writer.

use std::time::Duration;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::{Postgres, execute};

/// Each table needs another kind of lookup. None of them may fail at the server.
const TABLES: &str = r#"
    CREATE TABLE "Odd ""name" (id int PRIMARY KEY, "the text" text UNIQUE);
    CREATE INDEX ON "Odd ""name" (lower("the text") COLLATE "C" DESC, id) WHERE id % 2 = 0;
    CREATE TABLE parts (id int PRIMARY KEY, "the text" text) PARTITION BY HASH (id);
    CREATE TABLE part_0 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE part_1 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    CREATE INDEX ON parts ("the text" text_pattern_ops);
    CREATE INDEX ON parts USING hash ("the text");
    CREATE TABLE keyless (id int, "the text" text);
    ALTER TABLE keyless REPLICA IDENTITY FULL"#;
const NAMES: [&str; 3] = [r#""Odd ""name""#, "parts", "keyless"];
const PREFETCHING: &str = "SELECT count(*) FROM pg_stat_activity
    WHERE application_name = 'untorn prefetch' AND query LIKE 'SELECT pg_catalog.count(%'";

/// Commits one transaction, so that no second session writes.
async fn change(source: &Postgres, step: u32) {
    let script = NAMES.map(|table| {
        format!(
            r#"UPDATE {table} SET "the text" = md5(random()::text) WHERE id % 50 = {step};
               DELETE FROM {table} WHERE id % 100 = 10 + {step};
               INSERT INTO {table} SELECT -1000 * {step} - n, md5(random()::text)
               FROM generate_series(1, 200) AS n;"#
        )
    });
    source.execute(&script.concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_writer_gets_help_only_on_a_slow_disk() {
    let sources = [Postgres::start().await];
    let [source] = &sources;
    source.execute(TABLES).await;
    for table in NAMES {
        let rows = "SELECT n, md5(n::text) FROM generate_series(1, 20000) AS n";
        source.execute(&format!("INSERT INTO {table} {rows}")).await;
    }
    let mut replica = Postgres::start_replica_with(&["shared_buffers=32MB"]).await;
    let mut daemon = Daemon::new("");
    run_init(&daemon, init_of(&daemon, &sources, &replica));
    daemon.start();
    daemon.until_green();

    change(source, 1).await;
    daemon.until_green();
    assert_eq!(replica.execute(PREFETCHING).await, ["0"]);

    // The restart empties the cache.
    daemon.terminate();
    replica.restart_on_slow_disk().await;
    daemon.start();
    daemon.until_green();
    replica.set_disk_delay(Duration::from_millis(5));
    let logged = replica.log().len();
    change(source, 2).await;
    replica.until_rows(&format!("{PREFETCHING} HAVING count(*) > 2")).await;
    replica.until_rows("SELECT 1 FROM parts WHERE id = -2001").await;
    replica.set_disk_delay(Duration::ZERO);
    assert!(!replica.log()[logged..].contains("ERROR"), "{}", replica.log());

    let verified = daemon.config_command(&["verify"]);
    assert!(verified.status.success(), "{}", String::from_utf8_lossy(&verified.stdout));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_backlog_on_a_slow_disk_occupies_many_sessions() {
    let sources = [Postgres::start().await];
    let [source] = &sources;
    source
        .execute(
            "CREATE TABLE items (id int PRIMARY KEY, text text);
             INSERT INTO items SELECT n, repeat('a', 200) FROM generate_series(0, 29999) AS n",
        )
        .await;
    let settings = ["shared_buffers=2MB", "max_connections=200"];
    let mut replica = Postgres::start_replica_with(&settings).await;
    replica.restart_on_slow_disk().await;
    let mut daemon = Daemon::new("");
    run_init(&daemon, init_of(&daemon, &sources, &replica));
    daemon.start();
    daemon.until_green();

    // The lock makes the backlog one batch. It has the rows of fewer than four usual groups.
    let blocker = replica.connect().await;
    execute(&blocker, "BEGIN; LOCK items IN SHARE MODE").await;
    source
        .execute(
            "DO $$ BEGIN FOR n IN 0..7499 LOOP
                 UPDATE items SET text = repeat('b', 200)
                 WHERE id = ANY (ARRAY(SELECT (4 * n + i) * 7919 % 30000 FROM generate_series(0, 3) i));
                 COMMIT;
             END LOOP; END $$",
        )
        .await;
    let end = source.execute("SELECT pg_logical_emit_message(true, '', '')").await.remove(0);
    let is_staged = format!("confirmed_flush_lsn >= '{end}' AND NOT temporary");
    source.until_rows(&format!("SELECT 1 FROM pg_replication_slots WHERE {is_staged}")).await;
    replica.set_disk_delay(Duration::from_millis(15));
    execute(&blocker, "ROLLBACK").await;

    let is_wide = "SELECT 1 FROM pg_stat_activity
        WHERE application_name = 'untorn assistant' AND backend_xid IS NOT NULL HAVING count(*) >= 8";
    replica.until_rows(is_wide).await;
    replica.set_disk_delay(Duration::ZERO);
    daemon.until_green();
    let changed = "SELECT count(*) FROM items WHERE text LIKE 'b%'";
    assert_eq!(replica.execute(changed).await, ["30000"]);
}
