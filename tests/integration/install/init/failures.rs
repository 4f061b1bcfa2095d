//! A failure gives one clear error and leaves the sources alone, and another run finishes the job.

use super::{Trial, start_pair};
use crate::migrations::follow_schema::until_followed;
use untorn_support::postgres::{Postgres, execute};
use untorn_support::schema::definitions;

/// Asserts that a server has nothing that `init` creates or alters.
async fn assert_untouched(server: &Postgres) {
    let traces = "SELECT rolname FROM pg_roles WHERE rolname ~ 'untorn' UNION SELECT pubname FROM pg_publication
        UNION SELECT nspname FROM pg_namespace WHERE nspname ~ 'untorn'
        UNION SELECT relname FROM pg_class WHERE relreplident = 'f'
        UNION SELECT datname FROM pg_database WHERE oid >= 16384";
    assert_eq!(server.execute(traces).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_server_is_changed_unless_all_can_be_set_up() {
    let (source, replica) = start_pair().await;
    let (standby, undecodable) =
        tokio::join!(source.standby(), Postgres::start_with(&["wal_level=replica"]));
    source.execute("CREATE TABLE keyless (n int)").await;
    replica.execute("CREATE ROLE admin LOGIN CREATEROLE CREATEDB PASSWORD 'right'; CREATE ROLE ann LOGIN PASSWORD 'right'").await;
    replica.require_passwords().await;
    let login = |user: &str| replica.url("new").replace("postgres@", &format!("{user}@"));
    let good = source.url("postgres");

    // Each case has an optional second source, the replica's URL, and the expected error.
    for (second, to, phrase) in [
        (None, login("admin:wrong"), "password authentication failed"),
        (None, login("ann:right"), "this user may not create it"),
        (None, login("admin:right"), "set session_replication_role"),
        (None, "env:UNSET_URL".to_owned(), "env:UNSET_URL: environment variable not found"),
        (Some(standby.url("postgres")), login("postgres"), "the server is a standby"),
        (Some(undecodable.url("postgres")), login("postgres"), "ALTER SYSTEM SET wal_level"),
        (Some(good.replace("127.0.0.1", "localhost")), login("postgres"), "given twice"),
        (Some(source.url("absent")), login("postgres"), "the database does not exist"),
    ] {
        let trial = Trial::new([good.clone()].into_iter().chain(second), to);
        let printed = trial.init(&["--yes"], 1, &[phrase]);
        // These are the passwords.
        assert!(!printed.contains("right") && !printed.contains("wrong"), "{printed}");
        assert!(!trial.config().with_file_name("untorn_reader.password").exists());
        assert_untouched(&source).await;
        assert_untouched(&replica).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_is_killed_is_finished_by_the_next() {
    let (source, replica) = start_pair().await;
    let tables =
        "CREATE SCHEMA s; CREATE TABLE s.t (id serial PRIMARY KEY); CREATE TABLE keyless (n int);
        CREATE VIEW v AS TABLE s.t; INSERT INTO s.t DEFAULT VALUES";
    source.execute(tables).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{}\n", source.url("postgres"))).unwrap();
    let mut trial =
        Trial::new([format!("a=file:{}", file.path().display())], replica.url("postgres"));

    // Each obstacle makes a run wait at a later step: the source's identities, and the replica's
    // schema.
    for (server, obstacle, has_waited) in [
        (&source, "TABLE keyless", "SELECT 1 FROM pg_event_trigger"),
        (
            &replica,
            "CREATE SCHEMA s",
            "SELECT 1 FROM pg_stat_activity WHERE usename = 'untorn_writer' AND wait_event_type = 'Lock'",
        ),
    ] {
        let session = server.connect().await;
        execute(&session, &format!("BEGIN; {obstacle}")).await;
        let mut run = trial.command().arg("--yes").spawn().unwrap();
        server.until_rows(has_waited).await;
        run.kill().unwrap();
        run.wait().unwrap();
        execute(&session, "ROLLBACK").await;
        // The half-finished set-up must not make the table reject updates.
        source.execute("UPDATE keyless SET n = 1").await;
        assert!(!trial.config().exists());
    }

    trial.init(&["--yes"], 0, &["create 2 tables"]);
    assert_eq!(definitions(&replica), definitions(&source));
    trial.start();
    until_followed(&trial.daemon).await;
    assert_eq!(replica.execute("TABLE v").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_or_slot_that_is_in_use_is_refused() {
    let (source, replica) = start_pair().await;
    source.execute("CREATE TABLE orders (id int PRIMARY KEY)").await;
    let in_use =
        "CREATE ROLE app; CREATE TABLE orders AS SELECT 1 AS id; ALTER TABLE orders OWNER TO app";
    replica.execute(in_use).await;
    let mut trial = Trial::new([source.url("postgres")], replica.url("postgres"));
    trial.init(&["--yes"], 1, &[r#"table "public"."orders" has rows"#, "--take-over"]);
    assert_untouched(&source).await;
    assert_untouched(&replica).await;
    trial.init(&["--dry-run", "--take-over"], 0, &[r#"ALTER TABLE "public"."orders" OWNER TO"#]);

    replica.execute("DELETE FROM orders").await;
    source.execute("SELECT lo_create(0)").await;
    trial.init(&["--yes"], 1, &["has large objects", "--accept-large-objects"]);
    assert_untouched(&source).await;
    trial.init(&["--yes", "--accept-large-objects"], 0, &[]);
    // Only a new source is refused.
    trial.init(&["--yes"], 0, &["nothing to change"]);
    trial.start();
    until_followed(&trial.daemon).await;

    // A second replica may use neither the first one's configuration file nor its slot.
    trial.replica = replica.url("second");
    trial.init(&["--yes"], 1, &["for a second one, give another --config and --prefix"]);
    std::fs::remove_file(trial.config()).unwrap();
    trial.init(
        &["--yes"],
        1,
        &["slot untorn_source_1 exists, and belongs to another installation"],
    );
}
