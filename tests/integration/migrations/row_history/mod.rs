//! A row is read by its table's definition at its own place in the stream, whatever the catalog says
//! by then (rule "history").

mod copied_tables;
pub mod excluded;

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use untorn_support::postgres::execute;

/// Divides a script into what one session runs first, what another runs meanwhile, and the rest.
const MEANWHILE: &str = "\\meanwhile";

impl Site {
    /// Starts one source that sends a transaction of a few thousand rows before its end.
    async fn streaming(tables: &str, options: &[&str]) -> Self {
        let tables = format!("CREATE TABLE ticks (id serial PRIMARY KEY); {tables}");
        let site = Self::start_with(1, &tables, options).await;
        site.sources[0].execute("ALTER SYSTEM SET logical_decoding_work_mem = '64kB'").await;
        site.sources[0].execute("SELECT pg_reload_conf()").await;
        site
    }

    /// Runs a script, and waits for the replica. The daemon receives all that precedes the second
    /// [`MEANWHILE`] before the rest runs.
    async fn play(&self, script: &str) {
        let source = &self.sources[0];
        let session = source.connect().await;
        for (index, part) in script.split(MEANWHILE).enumerate() {
            if index % 2 == 0 {
                execute(&session, part).await;
            } else {
                source.execute(&format!("{part}; INSERT INTO ticks DEFAULT VALUES")).await;
                self.daemon.until_green();
            }
        }
        until_followed(&self.daemon).await;
    }

    /// Runs a script while the daemon is stopped, so that it reads the catalog before the rows.
    async fn play_unseen(&mut self, script: &str) {
        self.daemon.terminate();
        self.sources[0].execute(script).await;
        self.daemon.start();
        until_followed(&self.daemon).await;
    }
}

/// Only PostgreSQL 18 sends the generated column.
const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, name text,
        search text GENERATED ALWAYS AS (lower(name)) STORED, mail text, phone text);
    INSERT INTO users (id, name, mail, phone) VALUES (1, 'Ann', 'ann@example.org', '111')";

const STEPS: &str = "CREATE TABLE steps (id int PRIMARY KEY, name text);
    ALTER TABLE steps REPLICA IDENTITY FULL; INSERT INTO steps VALUES (1, 'a'), (2, 'b'), (3, 'c')";

/// In the middle of the update, two rows have the same `id`.
const RENUMBER: &str = "ALTER TABLE steps DROP CONSTRAINT steps_pkey; UPDATE steps SET id = id + 1;
    ALTER TABLE steps ADD PRIMARY KEY (id)";

#[tokio::test(flavor = "multi_thread")]
async fn generated_columns_and_keys_change_among_rows() {
    let mut site = Site::streaming(&format!("{USERS}; {STEPS}"), &[]).await;
    let copied = site.daemon.copied_rows();
    let rolled_back = "BEGIN; SAVEPOINT first; ALTER TABLE users DROP search, ADD note text;
        INSERT INTO users (id, note) SELECT n, 'n' FROM generate_series(100, 5000) n;
        \\meanwhile \\meanwhile ROLLBACK TO first; UPDATE users SET phone = '222'; COMMIT";
    let replaced = "UPDATE users SET phone = '333'; ALTER TABLE users DROP search, ADD note text;
        INSERT INTO users VALUES (2, 'Bob', 'bob@example.org', '444', 'new')";
    for script in [rolled_back, replaced] {
        site.play(script).await;
        site.assert_rows(script).await;
    }
    assert_eq!(site.daemon.copied_rows(), copied, "{}", site.daemon.log());

    // After a GRANT, only a reading shows the definitions, and that is ahead of the rows.
    site.play(
        "ALTER TABLE users ADD size int GENERATED ALWAYS AS (length(name)) STORED, ADD city text",
    )
    .await;
    let granted = "GRANT SELECT ON users TO PUBLIC; UPDATE users SET city = 'Rome';
        ALTER TABLE users DROP size, ADD country text";
    for script in [granted, RENUMBER] {
        site.play_unseen(script).await;
        site.assert_rows(script).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_in_the_history_costs_a_copy_and_no_value() {
    let mut site = Site::start_with(1, &format!("{USERS}; {STEPS}"), POLLING).await;
    let script = format!(
        "UPDATE users SET phone = '222'; ALTER TABLE users DROP search, ADD note text; {RENUMBER}"
    );
    site.play_unseen(&script).await;
    site.assert_rows(&script).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_description_rolls_back_with_its_transaction() {
    let staging = "CREATE SCHEMA staging CREATE TABLE t (id int PRIMARY KEY)";
    let site = Site::streaming(staging, &["--exclude=staging.*"]).await;
    site.play("INSERT INTO staging.t VALUES (1); ALTER SCHEMA staging RENAME TO live").await;
    site.play(
        "BEGIN; INSERT INTO live.t SELECT generate_series(1000, 9999); \\meanwhile \\meanwhile
         ROLLBACK; INSERT INTO live.t VALUES (2)",
    )
    .await;
    assert_eq!(site.replica.execute("TABLE live.t ORDER BY id").await, ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_a_later_transaction_has_filled_is_not_new() {
    let events = "CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (100)";
    let listed = "CREATE PUBLICATION listed FOR TABLE events, ticks; DROP PUBLICATION untorn;
        ALTER PUBLICATION listed RENAME TO untorn";
    let site = Site::streaming(&format!("{events}; {listed}"), &[]).await;
    site.play(
        "BEGIN; INSERT INTO ticks DEFAULT VALUES; \\meanwhile
         CREATE TABLE events_2 (id int PRIMARY KEY); INSERT INTO events_2 VALUES (100) \\meanwhile
         ALTER TABLE events ATTACH PARTITION events_2 FOR VALUES FROM (100) TO (200); COMMIT",
    )
    .await;
    assert_eq!(site.replica.execute("TABLE events").await, ["100"]);
}
