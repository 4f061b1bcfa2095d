//! The migrations of the schema `untorn`. The campaign `upgrade` runs them on what the released
//! programs leave.

use serde_json::{Value, json};
use std::collections::BTreeSet;
use untorn_pg_client::own_schema::{self, Version};
use untorn_pg_client::{Sql, Target, literal};
use untorn_schema::{SourceCatalogs, vanished_tables};
use untorn_support::installation::{init, init_of};
use untorn_support::postgres::{Postgres, default_programs, execute};

const TABLE: &str = r#""s"."t""#;
const PROMOTED_FORMAT: i32 = 2;

async fn session(server: &Postgres) -> Sql {
    Target::parse("replica", &server.url("postgres"), None).unwrap().sql().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_migrations_run_once_and_all_or_none() {
    let server = Postgres::start_replica().await;
    let (mut first, mut second) = tokio::join!(session(&server), session(&server));

    // The fourth migration cannot read this row.
    let damaged = "CREATE SCHEMA untorn;
        CREATE TABLE untorn.schema_ledger (digest bytea PRIMARY KEY, entries text NOT NULL);
        INSERT INTO untorn.schema_ledger VALUES ('', 'damaged')";
    server.execute(damaged).await;
    let failure = own_schema::migrate(&mut first).await.unwrap_err();
    assert!(failure.message.starts_with("could not set up the schema untorn"), "{failure:?}");
    assert!(!own_schema::has_table(&first, "progress").await.unwrap());

    server.execute("DROP SCHEMA untorn CASCADE").await;
    tokio::try_join!(own_schema::migrate(&mut first), own_schema::migrate(&mut second)).unwrap();
    assert_eq!(Version::read(&first).await.unwrap(), Version::LATEST);

    first.text("SET default_transaction_read_only = on").await.unwrap();
    own_schema::migrate(&mut first).await.unwrap();
}

/// `untorn init` and a standby may migrate the schema while a daemon of 0.5.0 is the leader.
#[tokio::test(flavor = "multi_thread")]
async fn numbering_the_schema_waits_for_no_writer() {
    let server = Postgres::start_replica().await;
    let mut sql = session(&server).await;
    own_schema::migrate(&mut sql).await.unwrap();
    server.execute("DROP FUNCTION untorn.schema_version").await;

    let tables = "SELECT 'untorn.' || tablename FROM pg_tables WHERE schemaname = 'untorn'";
    let tables = server.execute(tables).await.join(", ");
    let leader = server.connect().await;
    execute(&leader, &format!("BEGIN; LOCK {tables} IN ROW EXCLUSIVE MODE")).await;
    sql.text("SET lock_timeout = '1ms'").await.unwrap();
    own_schema::migrate(&mut sql).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_a_reader_delays_says_so() {
    let server = Postgres::start_replica().await;
    let mut sql = session(&server).await;
    own_schema::migrate(&mut sql).await.unwrap();
    let before_0_4 = "DROP FUNCTION untorn.schema_version;
        DROP INDEX untorn.progress_position, untorn.progress_first";
    server.execute(before_0_4).await;

    let reader = server.connect().await;
    execute(&reader, "BEGIN; TABLE untorn.progress").await;
    let failure = own_schema::migrate(&mut sql).await.unwrap_err();
    assert!(failure.message.ends_with("wait for that transaction, or end it"), "{failure:?}");
    execute(&reader, "COMMIT").await;
    own_schema::migrate(&mut sql).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_jobs_of_a_replica_are_moved_but_not_those_of_a_promoted_server() {
    let settings = ["shared_preload_libraries=pg_cron"];
    let server = Postgres::start_from(default_programs(), &settings).await;
    let mut sql = session(&server).await;
    own_schema::migrate(&mut sql).await.unwrap();
    let left_by_0_2 = r#"CREATE EXTENSION pg_cron; SELECT cron.schedule('0 0 1 1 *', 'SELECT 1');
        INSERT INTO untorn.relations VALUES (1, '"cron"."job"', 0, '');
        INSERT INTO untorn.progress (format, log_id, tablet, epoch, started, position)
        VALUES (1, '', 1, 1, true, 1)"#;
    server.execute(left_by_0_2).await;

    for (format, jobs) in [(PROMOTED_FORMAT, "1"), (1, "0")] {
        let unnumbered = "DROP FUNCTION untorn.schema_version";
        server
            .execute(&format!("{unnumbered}; UPDATE untorn.progress SET format = {format}"))
            .await;
        own_schema::migrate(&mut sql).await.unwrap();
        assert_eq!(server.execute("SELECT count(*) FROM cron.job").await, [jobs]);
    }
    assert_eq!(server.execute("SELECT command FROM untorn.cron_job").await, ["SELECT 1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_schema_is_refused() {
    let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    source.execute("CREATE TABLE t (id int PRIMARY KEY)").await;
    let sources = [source];
    let mut daemon = init(&sources, &replica);
    let newer = "CREATE OR REPLACE FUNCTION untorn.schema_version() RETURNS integer LANGUAGE sql
        AS 'SELECT 1000'";
    replica.execute(newer).await;
    let expected = "the schema untorn has version 1000, but this program knows only";

    let checked = daemon.config_command(&["check", "--connect"]);
    assert!(!checked.status.success());
    let printed = String::from_utf8([checked.stdout, checked.stderr].concat()).unwrap();
    assert!(printed.contains(expected), "{printed}");
    let repeated = init_of(&daemon, &sources, &replica).run(daemon.directory());
    let error = repeated.err().expect("init has accepted the schema").to_string();
    assert!(error.contains(expected), "{error}");

    daemon.start();
    daemon.until("the refusal", || daemon.log().contains(expected).then_some(())).await;
    assert!(replica.execute("TABLE untorn.progress").await.is_empty());
}

/// Returns IDs as a kind, an old phrase, and the aspect and the name that the phrase stands for.
fn phrases() -> Vec<(&'static str, &'static str, Value, &'static str)> {
    let c = r#""c""#;
    let odd_role = r#"" on the sequence of ""#;
    let of_sequence = json!({ "sequence_privileges": { "grantee": r#""r""# } });
    let of_index = json!({ "index_statistics": { "position": 2 } });
    let attached = json!({ "attached_to": r#""s"." of INDEX ""# });
    let vacuum = "toast.vacuum_truncate";
    vec![
        ("column", c, json!("itself"), c),
        ("version", "VERSION", json!("itself"), ""),
        ("restriction", r#"NOT NULL of " of ""#, json!("not_null"), r#"" of ""#),
        ("restriction", "NOT NULL", json!("not_null"), ""),
        ("restriction", r#"CONSTRAINT "c""#, json!("itself"), c),
        ("default", "DEFAULT", json!("default"), ""),
        ("default", r#"IDENTITY of "c""#, json!("identity"), c),
        ("owner", "OWNER", json!("itself"), ""),
        ("owner", r#"OWNER of STATISTICS "c""#, json!("statistics_owner"), c),
        ("privileges", "for PUBLIC", json!("itself"), "PUBLIC"),
        ("privileges", r#"for " on the sequence of ""#, json!("itself"), odd_role),
        ("privileges", r#"for "r" on the sequence of "c""#, of_sequence, c),
        ("property", "COMMENT", json!("comment"), ""),
        ("property", r#"COMMENT on "c""#, json!({ "comment_on": "column" }), c),
        ("property", r#"COMMENT on RULE "c""#, json!({ "comment_on": "rule" }), c),
        ("property", r#"STATISTICS "c""#, json!("statistics"), c),
        ("property", r#"STATISTICS of "c""#, json!("column_statistics"), c),
        ("property", r#"STATISTICS of column 2 of INDEX "c""#, of_index, c),
        ("property", vacuum, json!({ "parameter": vacuum }), ""),
        ("property", r#"n_distinct of "c""#, json!({ "parameter": "n_distinct" }), c),
        ("detail", r#""s"."c""#, json!("extension_table"), r#""s"."c""#),
        ("detail", r#"the attachment to "s"." of INDEX " of INDEX "c""#, attached, c),
        ("detail", r#"the inheritance of column "c""#, json!("inherited_column"), c),
        ("detail", r#"the local copy of NOT NULL of "c""#, json!("local_not_null"), c),
        ("detail", r#"the mirror in "s"."c""#, json!("mirror"), r#""s"."c""#),
        ("detail", "worker", json!("citus_worker"), ""),
        ("detail", "an unknown phrase", json!("itself"), "an unknown phrase"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ledger_of_one_row_and_with_phrases_keeps_its_entries() {
    let collation = r#"collation "s"."ü""#;
    let mut old = Vec::new();
    let mut expected = Vec::new();
    let mut add = |parent, (kind, phrase, aspect, name)| {
        let entry = json!({ "origins": { "a": old.len().to_string() } });
        old.push(json!([{ "parent": parent, "kind": kind, "name": phrase }, entry]));
        let id = json!({ "parent": parent, "kind": kind, "aspect": aspect, "name": name });
        expected.push(json!([id, entry]));
    };
    add("", ("type", collation, json!("collation"), collation));
    add("", ("table", TABLE, json!("itself"), TABLE));
    for phrase in phrases() {
        add(TABLE, phrase);
    }

    let server = Postgres::start_replica().await;
    let ledger = format!(
        "CREATE SCHEMA untorn;
         CREATE TABLE untorn.schema_ledger (one boolean PRIMARY KEY, entries text NOT NULL);
         INSERT INTO untorn.schema_ledger VALUES (true, {})",
        literal(&json!(old).to_string())
    );
    server.execute(&ledger).await;
    let mut sql = session(&server).await;
    own_schema::migrate(&mut sql).await.unwrap();

    let mut found: Vec<Value> = Vec::new();
    for name in [collation, TABLE] {
        let row = format!(
            "SELECT entries FROM untorn.schema_ledger WHERE digest = sha256(convert_to({}, 'UTF8'))",
            literal(name)
        );
        found.extend(serde_json::from_str::<Vec<Value>>(&server.execute(&row).await[0]).unwrap());
    }
    found.sort_by_key(|pair| pair[1].to_string());
    expected.sort_by_key(|pair| pair[1].to_string());
    assert_eq!(found, expected);

    // The planner can read the result.
    let names = BTreeSet::from([collation, TABLE]);
    vanished_tables(&mut sql, &SourceCatalogs::new(), &names).await.unwrap();
}
