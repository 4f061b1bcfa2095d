//! `untorn init --reconcile` on the command line. `chart` tests it as the Helm chart's job.

use super::Trial;
use crate::migrations::follow_schema::until_followed;
use crate::migrations::unreadable::AS_UNTORN;
use crate::tablets::cdc_source::output_text;
use serde_json::Value;
use std::path::PathBuf;
use untorn_support::postgres::Postgres;

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_is_the_whole_installation() {
    let (a, b, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    for source in [&a, &b] {
        source.execute("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE cards (id int)").await;
        source.require_passwords().await;
    }
    let first = format!("a={}", a.url("postgres"));
    let second = format!("b={}", b.url("postgres"));
    let mut trial = Trial::new([first.clone(), second.clone()], replica.url("postgres"));
    trial.init(&["--yes", "--reconcile"], 0, &[]);
    let edited = format!("# Ours.\n{}", std::fs::read_to_string(trial.config()).unwrap());
    std::fs::write(trial.config(), &edited).unwrap();
    trial.start();
    until_followed(&trial.daemon).await;
    trial.init(&["--reconcile"], 0, &["nothing to change"]);

    // Without the option, a run only adds, and says what it ignores.
    trial.sources = vec![first];
    let ignored = ["--exclude=public.cards", "--local-log", "--no-event-triggers"];
    trial.init(
        &ignored,
        0,
        &["keeps its own selection", "does not follow --local-log", "no effect"],
    );

    trial.init(&["--yes", "--reconcile"], 1, &["the source b is not given", "nothing was changed"]);
    let removal = ["--reconcile", "--exclude=public.cards", "--remove", &second];
    let planned = ["remove b, drop its slot, and keep its rows", "set source.exclude"];
    trial.init(&[&removal[..], &["--dry-run"]].concat(), 0, &planned);
    assert_eq!(std::fs::read_to_string(trial.config()).unwrap(), edited);

    let removal = [&removal[..], &["--yes"]].concat();
    trial.init(&removal, 0, &planned);
    trial.init(&removal, 0, &["untorn reads it until its restart"]);
    assert!(std::fs::read_to_string(trial.config()).unwrap().starts_with("# Ours.\n"));

    // Without the inventory, the file looks like one from before the source was added.
    trial.daemon.terminate();
    trial.start();
    let remedy = "`untorn run --remove b`, which keeps its rows";
    let names_remedy =
        |status: &Value| status["replication"]["headline"].to_string().contains(remedy);
    trial.daemon.until_status(remedy, names_remedy).await;
    assert_eq!(b.execute("SELECT count(*) FROM pg_replication_slots").await, ["1"]);

    // The daemon drops the slot, and the next run everything else. That one also finds a password
    // file missing.
    trial.daemon.terminate();
    let inventory = |config: PathBuf| config.with_extension("inventory.json");
    std::fs::copy(inventory(trial.config()), inventory(trial.daemon.config())).unwrap();
    trial.start();
    b.until_rows("SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_replication_slots)").await;
    std::fs::remove_file(trial.config().with_file_name("untorn_reader.password")).unwrap();
    trial.init(&removal, 1, &["--reset-passwords"]);
    trial.init(&[&removal[..], &["--reset-passwords"]].concat(), 0, &["new passwords", "done"]);
    assert!(b.execute("SELECT 1 FROM pg_roles WHERE rolname = 'untorn_reader'").await.is_empty());

    a.execute("INSERT INTO t VALUES (1); INSERT INTO cards VALUES (1)").await;
    replica.until_rows("TABLE t").await;
    assert!(replica.execute(&format!("{AS_UNTORN} TABLE cards")).await.is_empty());
}

/// The chart's job mounts only the certificates that today's values name.
#[tokio::test(flavor = "multi_thread")]
async fn the_urls_are_revised_though_their_old_certificate_is_gone() {
    let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    source.execute("CREATE TABLE t (id int PRIMARY KEY)").await;
    let directory = tempfile::tempdir().unwrap();
    let authority = directory.path().join("authority.crt");
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(&authority, certified.cert.pem()).unwrap();
    let verified = |server: &Postgres| {
        let parameters = format!("prefer&sslrootcert={}", authority.display());
        server.url("postgres").replace("disable", &parameters)
    };
    let mut trial = Trial::new([verified(&source)], verified(&replica));
    trial.init(&["--yes", "--reconcile"], 0, &[]);
    let count = |trial: &Trial| {
        std::fs::read_to_string(trial.config()).unwrap().matches("authority.crt").count()
    };
    assert_eq!(count(&trial), 3, "the source, the replica and the log");

    std::fs::remove_file(&authority).unwrap();
    trial.sources = vec![source.url("postgres")];
    trial.replica = replica.url("postgres");
    trial.init(&["--yes", "--reconcile"], 0, &[]);
    assert_eq!(count(&trial), 0);
}

/// Runs `init --reconcile` for the first source alone, and restarts the daemon with the result.
fn keep_only_the_first_source(trial: &mut Trial, options: &[&str]) {
    trial.sources.truncate(1);
    trial.init(&[&["--yes", "--reconcile"], options].concat(), 0, &[]);
    trial.daemon.terminate();
    let inventory = |config: PathBuf| config.with_extension("inventory.json");
    std::fs::copy(inventory(trial.config()), inventory(trial.daemon.config())).unwrap();
    trial.start();
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_rows_are_deleted_only_by_a_command_that_says_so() {
    let (a, b, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    for (source, id) in [(&a, 1), (&b, 2)] {
        for table in ["orders", "items", "audit"] {
            let sql = format!(
                "CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} VALUES ({id})"
            );
            source.execute(&sql).await;
        }
    }
    a.execute("CREATE UNLOGGED TABLE cache (id int)").await;
    let sources = [format!("a={}", a.url("postgres")), format!("b={}", b.url("postgres"))];
    let mut trial = Trial::new(sources, replica.url("postgres"));
    trial.init(&["--yes"], 0, &["does not replicate unlogged tables", "cache"]);
    trial.start();
    b.execute("CREATE TABLE only_b (id int PRIMARY KEY); INSERT INTO only_b VALUES (2)").await;
    replica.until_rows("SELECT 1 FROM pg_tables WHERE tablename = 'only_b'").await;
    trial.daemon.until_green();
    keep_only_the_first_source(&mut trial, &["--remove=b"]);
    trial.daemon.until_green();

    // An excluded table is emptied, unless some of its rows may exist nowhere else.
    trial.daemon.kill();
    trial.daemon.add_keys("source", "exclude = ['public.audit']");
    trial.daemon.start();
    trial.daemon.until_green();
    let audit = "SET session_replication_role = replica; SELECT count(*) FROM audit";

    let run = |line: &str| trial.daemon.admin_command(&Vec::from_iter(line.split(' ')));
    assert!(!run("skip --table *").status.success(), "no copy waits for permission");
    for request in ["--table public.orders", "--server a", "--all"] {
        let refusal = output_text(&run(&format!("recopy {request}")));
        assert!(refusal.contains("rows of the removed source server b"), "{refusal}");
    }
    let counts = "SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM items), count(*)
        FROM only_b";
    assert_eq!(replica.execute(counts).await, ["2|2|1"]);
    assert_eq!(replica.execute(audit).await, ["2"]);

    for (request, left) in [("--table public.orders", "1|2|1"), ("--all", "1|1|0")] {
        let output = run(&format!("recopy {request} --delete-removed-rows"));
        assert!(output.status.success(), "{output:?}");
        trial.daemon.until_green();
        assert_eq!(replica.execute(counts).await, [left]);
    }
    assert_eq!(replica.execute(audit).await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_tenant_s_rows_are_deleted_without_a_copy() {
    let (a, b, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    let schema = "CREATE ROLE app; CREATE TABLE users (id int PRIMARY KEY);
        CREATE TABLE events (who int REFERENCES users) PARTITION BY LIST (who);
        CREATE TABLE events_1 PARTITION OF events DEFAULT;
        INSERT INTO users VALUES (1); INSERT INTO events VALUES (1);
        CREATE MATERIALIZED VIEW members AS TABLE users;
        ALTER TABLE users OWNER TO app, ENABLE ROW LEVEL SECURITY";
    tokio::join!(a.execute(schema), b.execute(schema));
    let sources = [format!("a={}", a.url("postgres")), format!("b={}", b.url("postgres"))];
    let mut trial = Trial::new(sources, replica.url("postgres"));
    trial.init(&["--yes", "--schema-per-source"], 0, &[]);
    trial.start();
    until_followed(&trial.daemon).await;
    // A relation that is gone, or cannot be read, has no rows either.
    let rows_of = |schema: &str| {
        format!(
            "SELECT coalesce(sum(CASE WHEN relispopulated THEN cardinality(xpath('//row',
                 query_to_xml('TABLE ' || oid::regclass, false, false, ''))) END), 0) AS count
             FROM pg_class
             WHERE relnamespace = to_regnamespace('{schema}') AND relkind IN ('r', 'm')"
        )
    };
    replica.until_rows(&format!("SELECT 1 FROM ({}) rows WHERE count = 3", rows_of("b"))).await;

    // A rebuild neither deletes nor forgets the rows of a tenant that were kept.
    keep_only_the_first_source(&mut trial, &["--schema-per-source", "--remove=b"]);
    trial.daemon.until_green();
    assert!(trial.daemon.admin_command(&["recopy", "--all"]).status.success());
    trial.daemon.until_green();
    assert_eq!(replica.execute("SELECT count(*) FROM b.users, b.events").await, ["1"]);

    keep_only_the_first_source(&mut trial, &["--schema-per-source", "--remove-with-rows=b"]);
    replica.until_rows(&format!("SELECT 1 FROM ({}) rows WHERE count = 0", rows_of("b"))).await;
    trial.daemon.until_green();
    assert_eq!(trial.daemon.copied_rows(), 0);
    assert_eq!(replica.execute("SELECT count(*) FROM a.users, a.events").await, ["1"]);
}
