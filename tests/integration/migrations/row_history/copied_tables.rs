//! A table that is copied after a gap gets the definition that its copy needs, with its ancestors.

use crate::migrations::follow_schema::{POLLING, Site};

const EVENTS: &str = "CREATE TABLE events (id int PRIMARY KEY, note text,
        size text GENERATED ALWAYS AS (length(note)::text) STORED) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF events FOR VALUES FROM (0) TO (100) PARTITION BY RANGE (id);
    CREATE TABLE lowest PARTITION OF low DEFAULT;
    CREATE TABLE high PARTITION OF events DEFAULT;
    INSERT INTO events VALUES (1, 'a'), (101, 'b')";

async fn start_with_source_column(tables: &str) -> Site {
    Site::start_with(1, tables, &[POLLING, &["--source-column"]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_partitions_stay_with_their_parent() {
    let mut site = start_with_source_column(EVENTS).await;
    let plain = "UPDATE events SET note = 'c'; ALTER TABLE events DROP size, ADD size text;
        UPDATE events SET size = 'large'";
    let renamed = "UPDATE events SET note = 'd'; ALTER TABLE events DROP size, ADD size text;
        UPDATE events SET size = 'small'; ALTER TABLE events RENAME TO happenings";
    let replaced = "ALTER TABLE happenings DETACH PARTITION high;
        CREATE TABLE archive (LIKE high INCLUDING ALL) PARTITION BY RANGE (id);
        ALTER TABLE archive ATTACH PARTITION high DEFAULT";
    for (script, parent) in [(plain, "events"), (renamed, "happenings"), (replaced, "archive")] {
        site.play_unseen(script).await;
        let query = format!("SELECT id, note, size FROM {parent} ORDER BY id");
        let expected = site.sources[0].execute(&query).await;
        assert_eq!(site.replica.execute(&query).await, expected, "{script}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_partition_does_not_make_a_rename_cost_a_copy() {
    let site = Site::streaming(EVENTS, &[]).await;
    site.play("ALTER TABLE events ADD former text, ADD latest text").await;
    site.play("UPDATE events SET former = 'f', latest = 'l'; ALTER TABLE events DROP former").await;
    site.play("CREATE TABLE added PARTITION OF events FOR VALUES FROM (200) TO (300)").await;
    site.play("INSERT INTO events VALUES (200, 'c')").await;
    let copied = site.daemon.copied_rows();
    site.play("ALTER TABLE events RENAME latest TO former").await;
    assert_eq!(site.daemon.copied_rows(), copied, "{}", site.daemon.log());

    // `verify` must not take the generated column for the one that had its name before.
    site.play("ALTER TABLE events ADD latest text GENERATED ALWAYS AS (note || '!') STORED").await;
    let verified = site.daemon.config_command(&["verify"]);
    assert!(verified.status.success(), "{}", String::from_utf8_lossy(&verified.stdout));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_brings_a_key_that_the_old_rows_violate() {
    let names = "CREATE TABLE names (name text NOT NULL, number int);
        ALTER TABLE names REPLICA IDENTITY FULL; INSERT INTO names VALUES ('a', 1), ('a', 2)";
    let mut site = start_with_source_column(names).await;
    site.play_unseen(
        "UPDATE names SET name = name || number; ALTER TABLE names ADD CONSTRAINT k UNIQUE (name);
         ALTER TABLE names REPLICA IDENTITY USING INDEX k",
    )
    .await;
    assert_eq!(site.replica.execute("SELECT name FROM names ORDER BY 1").await, ["a1", "a2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_rollback_nor_a_generated_column_makes_a_rename_cost_a_copy() {
    let users = "CREATE TABLE users (id int PRIMARY KEY, former text,
        twice int GENERATED ALWAYS AS (2 * id) STORED); INSERT INTO users VALUES (1)";
    let site = Site::streaming(users, &[]).await;
    site.play("UPDATE users SET former = 'f'; ALTER TABLE users DROP former").await;
    // The rewrite for the renamed generated column also alters a column with such a default.
    site.play("ALTER TABLE users ADD rank int DEFAULT 5").await;
    let copied = site.daemon.copied_rows();
    site.play(
        "BEGIN; ALTER TABLE users ADD former text;
         INSERT INTO users (id, former) SELECT n, 'n' FROM generate_series(100, 5000) n;
         \\meanwhile \\meanwhile ROLLBACK",
    )
    .await;
    site.play("ALTER TABLE users RENAME twice TO doubled").await;
    site.play("ALTER TABLE users RENAME rank TO level").await;
    assert_eq!(site.daemon.copied_rows(), copied, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filtered_table_keeps_the_values_of_a_column_that_is_renamed_before_its_first_reading() {
    let mut site = Site::streaming("CREATE TABLE things (id int PRIMARY KEY)", &[]).await;
    let publication = site.sources[0].execute("SELECT pubname FROM pg_publication").await.remove(0);
    site.play_unseen(&format!(
        "DROP PUBLICATION {publication};
         CREATE PUBLICATION {publication} FOR TABLE things WHERE (id > 0), ticks"
    ))
    .await;

    let migration = |name: &str, id: u32| {
        format!(
            "ALTER TABLE things ADD new text; INSERT INTO things (id, new) VALUES ({id}, 'value');
             ALTER TABLE things RENAME new TO {name}"
        )
    };
    site.play_unseen(&migration("a", 1)).await;
    assert_eq!(site.replica.execute("TABLE things").await, ["1|value"]);

    // The rows of a prepared transaction arrive before any reading can show their column.
    site.sources[0]
        .execute(&format!("BEGIN; {}; PREPARE TRANSACTION 'b'", migration("b", 2)))
        .await;
    let waits = |status: &serde_json::Value| status["transactions"]["waiting_to_commit"] == 1;
    site.daemon.until_status("the prepared transaction has arrived", waits).await;
    site.play("COMMIT PREPARED 'b'").await;
    assert_eq!(site.replica.execute("SELECT b FROM things WHERE id = 2").await, ["value"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_keeps_the_values_of_an_expression_that_it_drops() {
    let site = Site::streaming("", &[]).await;
    site.play(
        "CREATE TABLE sums (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED);
         INSERT INTO sums VALUES (1); ALTER TABLE sums ALTER twice DROP EXPRESSION;
         INSERT INTO sums VALUES (2, 5)",
    )
    .await;
    assert_eq!(site.replica.execute("TABLE sums ORDER BY id").await, ["1|2", "2|5"]);
}
