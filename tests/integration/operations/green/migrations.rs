//! Migrations that run at the source only, and need no operator.

use super::setup::Setup;
use super::site::{Site, until_true};
use super::status::states_of;
use untorn_support::installation::Variant;
use untorn_support::postgres::execute;

/// Starts a site whose replica has these tables and creates later tables and columns itself.
async fn running_site(variant: Variant, tables: &str, at_source: &str) -> Site {
    let mut site = Site::new(Setup { creates_tables: true, ..Setup::new(variant) }).await;
    site.everywhere(tables).await;
    site.at_source(&format!("{at_source}; CREATE PUBLICATION untorn FOR ALL TABLES")).await;
    site.start();
    site.green("the first copy").await;
    site
}

on_both_replicas!(nothing_is_written_to_a_new_table_or_column);
async fn nothing_is_written_to_a_new_table_or_column(variant: Variant) {
    let site = running_site(
        variant,
        "CREATE TABLE pages (id int PRIMARY KEY)",
        "INSERT INTO pages VALUES (1); CREATE TABLE unwritten (id int PRIMARY KEY)",
    )
    .await;
    site.run(&["verify"]);

    site.at_source("ALTER TABLE pages ADD heading text").await;
    site.green("a column without a default").await;
    // The comparison treats a column that an embedded replica lacks as NULL, so check it
    // explicitly.
    let row: serde_json::Value =
        serde_json::from_str(&site.daemon.scan("public.pages", "safe", "json").unwrap()).unwrap();
    assert_eq!(row, serde_json::json!({"id": 1, "heading": null}));

    site.at_source("ALTER TABLE pages ADD views int DEFAULT 7").await;
    site.green("a column with a default").await;
    site.run(&["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_column_is_the_key_or_replaces_one_that_is_not_null() {
    let site = running_site(
        Variant::Init,
        "CREATE TABLE votes (choice text); CREATE TABLE posts (id int PRIMARY KEY, body text NOT \
         NULL)",
        "INSERT INTO votes VALUES ('yes'), ('yes'); INSERT INTO posts VALUES (1, 'old')",
    )
    .await;
    for migration in [
        "ALTER TABLE votes ADD id serial PRIMARY KEY; INSERT INTO votes VALUES ('no')",
        "UPDATE votes SET choice = 'no' WHERE id = 1",
        "ALTER TABLE posts RENAME body TO content; INSERT INTO posts VALUES (2, 'new')",
    ] {
        site.at_source(migration).await;
        site.green(migration).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_created_again_with_another_key() {
    let create = |table: &str| {
        format!(
            "CREATE TABLE {table} (a int PRIMARY KEY, b int); INSERT INTO {table} VALUES (1, 1)"
        )
    };
    // The second row does not fit the old key.
    let recreate = |table: &str| {
        format!(
            "INSERT INTO {table} VALUES (2, 2); DROP TABLE {table};
             CREATE TABLE {table} (a int, b int, PRIMARY KEY (a, b)); INSERT INTO {table} VALUES (5, 1), (5, 2)"
        )
    };
    let site =
        running_site(Variant::Init, "CREATE TABLE queue (id int PRIMARY KEY)", &create("early"))
            .await;
    site.at_source(&recreate("early")).await;
    site.green("the replica had the first table").await;

    // Block the replica, so that a table is created and replaced before either change is applied.
    let reader = site.replica().connect().await;
    execute(&reader, "BEGIN; LOCK queue").await;
    site.at_source("INSERT INTO queue VALUES (1)").await;
    until_true(site.replica(), "SELECT bool_or(NOT granted) FROM pg_locks").await;
    site.at_source(&create("late")).await;
    site.until("the table is known", |status| states_of(status, "public.late").pop().map(drop))
        .await;
    site.at_source(&recreate("late")).await;
    execute(&reader, "COMMIT").await;
    site.green("the replica was busy with older changes").await;
}

/// Each migration runs on the replica after untorn has already replicated its effect, so it
/// corrupts rows that were correct.
#[tokio::test(flavor = "multi_thread")]
async fn a_migration_is_run_at_the_replica_afterwards() {
    let mut site = Site::new(Setup::new(Variant::Manual)).await;
    site.everywhere(
        "CREATE TABLE blue (id int PRIMARY KEY, a int, b int); CREATE TABLE green (LIKE blue \
         INCLUDING ALL)",
    )
    .await;
    site.at_source("INSERT INTO blue VALUES (1, 2, 3); INSERT INTO green VALUES (4, 5, 6)").await;
    site.at_source("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("the first copy").await;

    for migration in [
        "ALTER TABLE blue RENAME TO t; ALTER TABLE green RENAME TO blue; ALTER TABLE t RENAME TO \
         green",
        "ALTER TABLE blue RENAME a TO t; ALTER TABLE blue RENAME b TO a; ALTER TABLE blue RENAME \
         t TO b",
        "ALTER TABLE green ALTER a TYPE int USING a * 100",
        "ALTER TABLE green DROP b, ADD b int; UPDATE green SET b = pg_backend_pid()",
    ] {
        site.at_source(migration).await;
        site.green(&format!("at the source: {migration}")).await;
        site.tamper(migration).await;
        site.green(&format!("at the replica: {migration}")).await;
    }

    // Changes at the replica that keep the values must not cause a copy.
    let written_by = "SELECT xmin::text FROM blue";
    let before = site.replica().execute(written_by).await;
    for harmless in ["VACUUM FULL blue", "ALTER TABLE blue ALTER a SET NOT NULL, ADD own int"] {
        site.at_replica(harmless).await;
        site.green(harmless).await;
    }
    assert_eq!(site.replica().execute(written_by).await, before, "the table was copied again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyless_row_is_never_read_twice_after_its_type_has_changed() {
    let mut site = Site::new(Setup::new(Variant::Embedded)).await;
    site.at_source(
        "CREATE TYPE pair AS (a int); CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE t (n text, p pair, m mood[]); ALTER TABLE t REPLICA IDENTITY FULL;
         INSERT INTO t VALUES ('row', '(1)', '{sad}'); CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();

    // Each change alters the row's text, by which a table without a key identifies the row.
    for (step, change) in
        ["pair ADD ATTRIBUTE b int", "mood RENAME VALUE 'sad' TO 'glad'"].iter().enumerate()
    {
        site.green(change).await;
        site.at_source(&format!("ALTER TYPE {change}; COMMIT; UPDATE t SET n = 'row{step}'")).await;
        let updated = || {
            site.daemon
                .scan("public.t", "latest", "csv")
                .ok()
                .filter(|rows| rows.contains(&format!("row{step}")))
        };
        let rows = site.daemon.until("the update", updated).await;
        assert_eq!(rows.matches("row").count(), 1, "{rows}");
    }
}

on_both_replicas!(an_enum_label_in_a_key_is_renamed);
async fn an_enum_label_in_a_key_is_renamed(variant: Variant) {
    let mut site = Site::new(Setup::new(variant)).await;
    site.everywhere("CREATE TYPE mood AS ENUM ('sad', 'ok'); CREATE TABLE counts (mood mood PRIMARY KEY, n int)").await;
    site.at_source(
        "INSERT INTO counts VALUES ('sad', 1), ('ok', 1); CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    site.everywhere("ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'").await;
    site.at_source("UPDATE counts SET n = 2").await;
    if variant == Variant::Embedded {
        let updated = || {
            site.daemon
                .scan("public.counts", "latest", "csv")
                .ok()
                .filter(|rows| rows.contains("blue"))
        };
        let rows = site.daemon.until("the update", updated).await;
        assert!(!rows.contains("sad"), "{rows}");
    }
    site.green("a renamed label").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_another_shards_rows_violate_has_a_remedy() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources("CREATE TABLE names (name text NOT NULL, n int)").await;
    site.at_source("INSERT INTO names VALUES ('a', 1), ('a', 2)").await;
    site.start();
    site.green("the first copy").await;

    let migration = "UPDATE names SET name = n; ALTER TABLE names ADD PRIMARY KEY (name)";
    site.sources[1].execute(&format!("INSERT INTO names VALUES ('b', 3); {migration}")).await;
    let problem = site.until_problem("row-refused", None).await;
    site.at_source(migration).await;
    site.apply_remedy(&problem).await;
    site.green("the rebuild").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_replaces_a_generated_one_has_none_of_its_values() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TABLE prices (id int PRIMARY KEY, gross int GENERATED ALWAYS AS (2 * id) STORED);
         CREATE TABLE costs (LIKE prices INCLUDING ALL);
         CREATE TABLE taxes (LIKE prices INCLUDING ALL) PARTITION BY HASH (id);
         CREATE TABLE all_taxes PARTITION OF taxes FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         INSERT INTO prices VALUES (inet_server_port());
         INSERT INTO costs VALUES (inet_server_port());
         INSERT INTO taxes VALUES (inet_server_port())",
    )
    .await;
    site.start();
    site.green("the first copy").await;
    let is_checked = "SELECT count(*) = 1 FROM untorn.layouts WHERE name ~ 'prices'";
    until_true(site.replica(), is_checked).await;

    // Only `costs` gets a row with the new column.
    site.at_sources(
        "ALTER TABLE prices DROP gross, ADD gross int; ALTER TABLE taxes DROP gross, ADD gross int;
         ALTER TABLE costs DROP gross, ADD gross int;
         INSERT INTO costs VALUES (-inet_server_port(), 7)",
    )
    .await;
    site.green("the migration").await;
    let has_column =
        format!("{is_checked} AND layout::jsonb #>> '{{columns, gross, number}}' = '3'");
    until_true(site.replica(), &has_column).await;
    assert_eq!(site.daemon.copied_rows(), 6, "{}", site.daemon.log());
    assert!(!site.daemon.log().contains("was replaced"), "{}", site.daemon.log());
}
