//! `untorn uninstall` leaves a source as it was before `untorn init`, and a replica with only its data.

use std::path::Path;
use std::process::{Command, Stdio};
use untorn_support::daemon::{Daemon, binary};
use untorn_support::installation::{init, init_of, run_init};
use untorn_support::postgres::{Postgres, execute, program};
use untorn_support::replica::until_equal;

/// Every kind of replica identity that untorn changes, and some that it does not.
const SCHEMA: &str = r#"CREATE ROLE app; CREATE SCHEMA shop AUTHORIZATION app; CREATE EXTENSION citext;
    CREATE TABLE accounts (id serial PRIMARY KEY, mail citext); INSERT INTO accounts VALUES (1, 'ada');
    CREATE VIEW mails AS SELECT mail FROM accounts; GRANT SELECT ON mails TO app;
    CREATE FUNCTION one() RETURNS int RETURN 1;
    CREATE TABLE shop."it's keyless" (a int); ALTER TABLE shop."it's keyless" OWNER TO app;
    CREATE TABLE own_full (a int); ALTER TABLE own_full REPLICA IDENTITY FULL;
    CREATE TABLE nothing (a int); ALTER TABLE nothing REPLICA IDENTITY NOTHING;
    CREATE TABLE keyed_nothing (a int PRIMARY KEY); ALTER TABLE keyed_nothing REPLICA IDENTITY NOTHING;
    CREATE TABLE computed (a int, b int NOT NULL GENERATED ALWAYS AS (a + 1) STORED);
    CREATE UNIQUE INDEX "by; b" ON computed (b); ALTER TABLE computed REPLICA IDENTITY USING INDEX "by; b";
    CREATE TABLE parts (a int) PARTITION BY LIST (a); CREATE TABLE part PARTITION OF parts DEFAULT"#;

/// What a server has of untorn, in the session's database and in the shared catalogs.
pub(crate) const TRACES: &str = "
    SELECT name FROM (
        SELECT rolname::text FROM pg_roles UNION ALL SELECT datname FROM pg_database
        UNION ALL SELECT slot_name FROM pg_replication_slots UNION ALL SELECT pubname FROM pg_publication
        UNION ALL SELECT nspname FROM pg_namespace UNION ALL SELECT relname FROM pg_class
        UNION ALL SELECT tgname FROM pg_trigger UNION ALL SELECT evtname FROM pg_event_trigger
        UNION ALL SELECT description FROM pg_description UNION ALL SELECT description FROM pg_shdescription
    ) AS names (name) WHERE name ~ 'untorn' ORDER BY name";

const NONE: [&str; 0] = [];

/// Returns the dumps of a database's schema and of its server's roles.
fn dumps(server: &Postgres, database: &str) -> String {
    let dump = |name, option| {
        let mut command = Command::new(program(name));
        untorn_harness::process::run(command.args([option, "--dbname", &server.url(database)]))
            .unwrap()
    };
    let text = dump("pg_dump", "--schema-only") + &dump("pg_dumpall", "--roles-only");
    // These lines have a random key.
    Vec::from_iter(text.lines().filter(|line| !line.starts_with('\\'))).join("\n")
}

fn command(config: &Path, arguments: &[&str]) -> Command {
    let mut command = binary();
    command.arg("uninstall").arg("--config").arg(config).args(arguments).stdin(Stdio::null());
    command
}

#[track_caller]
fn assert_ends(mut command: Command, code: i32, phrase: &str) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && text.contains(phrase), "{text}");
    text
}

/// Runs the command, after the sessions of a daemon that has exited have ended.
#[track_caller]
pub(crate) fn uninstall(config: &Path, arguments: &[&str], code: i32, phrase: &str) -> String {
    let mut command = command(config, arguments);
    command.args(["--timeout", "5m"]);
    assert_ends(command, code, phrase)
}

/// Sets untorn up for one source, without a replica server.
fn init_source(url: &str, server: &Postgres) -> Daemon {
    let daemon = Daemon::new("");
    let mut init = init_of(&daemon, &[], server);
    init.sources = vec![url.to_owned()];
    init.replica = None;
    run_init(&daemon, init);
    daemon
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_is_as_before_and_the_replica_keeps_its_data() {
    let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    source.execute(SCHEMA).await;
    let before = dumps(&source, "postgres");
    let sources = [source];
    let [source] = &sources;
    let mut daemon = init(&sources, &replica);
    daemon.start();
    until_equal(&daemon, &replica, &sources, &["accounts"]).await;
    replica.until_rows("SELECT FROM pg_trigger WHERE tgname = 'untorn_guard'").await;

    // The configuration knows the name in the slot.
    let config = daemon.config();
    let urls = [&*source.url("postgres"), "--to", &replica.url("postgres")];
    let with = |option| [&urls[..], &[option]].concat();
    assert_ends(command(&config, &with("--yes")), 1, "untorn is running");
    let missing = config.with_file_name("missing.toml");
    assert_ends(command(&missing, &with("--yes")), 1, "untorn is connected as process");
    daemon.terminate();
    replica.execute("CREATE INDEX untorn_rows_1 ON nothing (a)").await;
    let installed = (source.execute(TRACES).await, replica.execute(TRACES).await);
    uninstall(&missing, &with("--yes"), 1, "slot untorn_shard_a may belong to another");
    uninstall(&config, &[&with("--yes")[..], &["--prefix", "x"]].concat(), 1, "--prefix untorn");
    uninstall(&config, &with("--dry-run"), 0, r#"DROP DATABASE "untorn_log";"#);
    uninstall(&config, &urls, 1, "confirm with --yes");
    replica.execute("CREATE VIEW lag AS TABLE untorn.progress").await;
    uninstall(&config, &with("--yes"), 1, "rule _RETURN on view public.lag");
    replica.execute("DROP VIEW lag").await;
    assert_eq!((source.execute(TRACES).await, replica.execute(TRACES).await), installed);

    // A server is recognized without its certificates, whatever the environment says about TLS.
    let original = std::fs::read_to_string(&config).unwrap();
    let urls_in_file = regex::Regex::new(r#"(?m)^(url = "[^"?]*)[^"]*""#).unwrap();
    let moved = urls_in_file.replace_all(&original, r#"$1?sslmode=verify-full&sslrootcert=/gone""#);
    assert_ne!(moved, original);
    std::fs::write(&config, &*moved).unwrap();
    let plain = [urls[0], urls[2]].map(|url| format!("{url}&sslrootcert=unused"));
    let mut dry_run = command(&config, &[&plain[0], "--to", &plain[1], "--dry-run"]);
    dry_run.env("PGSSLROOTCERT", "system");
    assert_ends(dry_run, 0, r#"DROP DATABASE "untorn_log";"#);
    std::fs::write(&config, original).unwrap();

    let text = uninstall(&config, &with("--yes"), 0, "untorn_reader.password");
    assert!(text.contains("not promoted") && text.contains("public.own_full"), "{text}");
    assert_eq!(dumps(source, "postgres"), before);
    assert_eq!(source.execute(TRACES).await, NONE);
    assert_eq!(replica.execute(TRACES).await, NONE);
    assert_eq!(replica.execute("SELECT count(*) FROM pg_default_acl").await, ["0"]);
    let used = "INSERT INTO accounts VALUES (2, 'alan'); SET ROLE app; SELECT *, one() FROM mails ORDER BY 1";
    assert_eq!(replica.execute(used).await, ["ada|1", "alan|1"]);
    assert!(config.exists() && daemon.data().exists());
    uninstall(&config, &urls, 0, "nothing to remove");
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_leave_the_identities_that_they_would_without_untorn() {
    let server = Postgres::start().await;
    server.execute("CREATE DATABASE plain").await;
    let daemon = init_source(&server.url("postgres"), &server);
    let migrations = [
        "CREATE TABLE keyless (a int)",
        "CREATE TABLE gains_key (a int); ALTER TABLE gains_key ADD PRIMARY KEY (a)",
        "CREATE TABLE wants_full (a int); ALTER TABLE wants_full REPLICA IDENTITY FULL",
        "CREATE TABLE silent (a int); ALTER TABLE silent REPLICA IDENTITY NOTHING; ALTER TABLE silent ADD PRIMARY KEY (a)",
        "CREATE TABLE back (a int PRIMARY KEY); ALTER TABLE back REPLICA IDENTITY NOTHING; ALTER TABLE back REPLICA IDENTITY DEFAULT",
        "CREATE TABLE twice (a int); ALTER TABLE twice REPLICA IDENTITY NOTHING; ALTER TABLE twice REPLICA IDENTITY DEFAULT",
        "CREATE TABLE lost (a int NOT NULL); CREATE UNIQUE INDEX i ON lost (a); ALTER TABLE lost REPLICA IDENTITY USING INDEX i; DROP INDEX i",
        "CREATE TABLE old (a int PRIMARY KEY); ALTER TABLE old REPLICA IDENTITY NOTHING; ALTER TABLE old DROP a; ALTER TABLE old RENAME TO new",
    ];
    for database in ["postgres", "plain"] {
        let session = server.connect_to(database).await;
        for statement in migrations.iter().flat_map(|migration| migration.split("; ")) {
            execute(&session, statement).await;
        }
    }
    // A table's owner can write the mark.
    server
        .execute(
            "ALTER EVENT TRIGGER untorn_notes_untorn_reader_identity_ddl DISABLE;
             COMMENT ON TYPE keyless[] IS 'untorn set REPLICA IDENTITY FULL instead of NOTHING; DROP TABLE back'",
        )
        .await;
    uninstall(&daemon.config(), &[&server.url("postgres"), "--yes"], 0, "done");
    assert_eq!(dumps(&server, "postgres"), dumps(&server, "plain"));
    assert_eq!(server.execute(TRACES).await, NONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_identity_stays_while_another_publication_needs_it() {
    let server = Postgres::start().await;
    server.execute(SCHEMA).await;
    let before = dumps(&server, "postgres");
    let url = server.url("postgres");
    let daemon = init_source(&url, &server);
    server
        .execute(
            "CREATE PUBLICATION other FOR TABLE parts, TABLES IN SCHEMA shop WITH (publish_via_partition_root);
             CREATE PUBLICATION inserts FOR ALL TABLES WITH (publish = 'insert')",
        )
        .await;
    uninstall(&daemon.config(), &[&url, "--yes"], 0, r#"public.part ("other")"#);
    let changed = r#"DELETE FROM parts; DELETE FROM shop."it's keyless";
        SELECT relreplident FROM pg_class WHERE relname = 'nothing'"#;
    assert_eq!(server.execute(changed).await, ["n"]);
    server.execute("DROP PUBLICATION other, inserts").await;
    uninstall(&daemon.config(), &[&url, "--yes"], 0, "done");
    assert_eq!(dumps(&server, "postgres"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_with_the_user_s_list_of_tables_stays() {
    let server = Postgres::start().await;
    server
        .execute("CREATE TABLE t (a int PRIMARY KEY); CREATE PUBLICATION untorn FOR TABLE t")
        .await;
    let before = dumps(&server, "postgres");
    let url = server.url("postgres");
    let daemon = init_source(&url, &server);
    uninstall(&daemon.config(), &[&url, "--yes"], 0, "publication untorn stays");
    assert_eq!(dumps(&server, "postgres"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn it_gives_way_and_a_second_run_finishes_an_interrupted_one() {
    let server = Postgres::start().await;
    server.execute(SCHEMA).await;
    server
        .execute("DO $$ BEGIN FOR i IN 1..60 LOOP EXECUTE format('CREATE TABLE t%s ()', i); END LOOP; END $$")
        .await;
    let before = dumps(&server, "postgres");
    let url = server.url("postgres");
    let daemon = init_source(&url, &server);
    let reader = server.connect().await;
    execute(&reader, "BEGIN; TABLE nothing").await;
    let mut run = command(&daemon.config(), &[&url, "--yes"]);
    let mut run = run.stdout(Stdio::null()).spawn().unwrap();
    let marks = "FROM pg_description WHERE description ~ 'untorn'";
    server.until_rows(&format!("SELECT {marks} HAVING count(*) = 1")).await;
    // Neither a request for the lock nor the publication is in the way.
    server.execute("DELETE FROM nothing; DELETE FROM t1").await;
    run.kill().unwrap();
    run.wait().unwrap();
    execute(&reader, "COMMIT").await;
    uninstall(&daemon.config(), &[&url, "--yes"], 0, r#"DROP ROLE "untorn_reader""#);
    assert_eq!(dumps(&server, "postgres"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_two_installations_share_stays_for_the_last() {
    let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    let mut daemons = [Daemon::new(""), Daemon::new("")];
    for (index, database) in ["one", "two"].into_iter().enumerate() {
        source.execute(&format!("CREATE DATABASE {database}")).await;
        replica.execute(&format!("CREATE DATABASE {database}")).await;
        let table =
            format!("CREATE TABLE t (a int); REVOKE CONNECT ON DATABASE {database} FROM PUBLIC");
        execute(&source.connect_to(database).await, &table).await;
        let daemon = &daemons[index];
        for file in ["untorn_reader.password", "untorn_writer.password"] {
            std::fs::write(daemon.directory().join(file), "shared").unwrap();
        }
        let mut init = init_of(daemon, &[], &replica);
        init.sources = vec![format!("{database}={}", source.url(database))];
        init.replica = Some(replica.url(database));
        run_init(daemon, init);
    }
    let remove = |daemon: &Daemon, database, phrase| {
        let arguments = [&*source.url(database), "--to", &replica.url(database), "--yes"];
        uninstall(&daemon.config(), &arguments, 0, phrase)
    };
    let [first, second] = &mut daemons;
    first.start();
    first.until_green();
    first.terminate();
    // The second has neither a slot nor a log yet.
    let text = remove(first, "one", "database untorn_log stays");
    assert!(text.contains(r#"role "untorn_reader" stays, because it is used in two"#), "{text}");
    let logs = "SELECT nspname FROM pg_namespace WHERE nspname ~ '^replica_'";
    assert_eq!(execute(&replica.connect_to("untorn_log").await, logs).await, NONE);
    remove(first, "one", "nothing to remove");

    second.start();
    let migration = "CREATE SCHEMA later; CREATE TABLE later.t AS SELECT 7 AS a";
    execute(&source.connect_to("two").await, migration).await;
    second.until_green();
    assert_eq!(execute(&replica.connect_to("two").await, "TABLE later.t").await, ["7"]);
    second.terminate();
    remove(second, "two", "done");
    assert_eq!(source.execute(TRACES).await, NONE);
    assert_eq!(replica.execute(TRACES).await, NONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_who_is_no_superuser_uninstalls_after_a_promotion() {
    let (source, replica) = tokio::join!(Postgres::start(), Postgres::start_replica());
    for server in [&source, &replica] {
        server
            .execute(
                "CREATE ROLE admin LOGIN SUPERUSER CREATEROLE CREATEDB; CREATE ROLE guest LOGIN;
                 ALTER DATABASE postgres OWNER TO admin",
            )
            .await;
    }
    source
        .execute("SET ROLE admin; CREATE TABLE t (a serial); INSERT INTO t DEFAULT VALUES; CREATE EXTENSION citext")
        .await;
    let definer = "SET ROLE admin; CREATE FUNCTION who() RETURNS text SECURITY DEFINER
        RETURN (SELECT current_user || ' sees ' || count(*) FROM t)";
    source.execute(definer).await;
    let url = |server: &Postgres, user| format!("{}&user={user}", server.url("postgres"));
    let before = dumps(&source, "postgres");
    let mut daemon = Daemon::new("");
    let mut init = init_of(&daemon, &[], &replica);
    init.sources = vec![url(&source, "admin")];
    init.replica = Some(url(&replica, "admin"));
    run_init(&daemon, init);
    daemon.start();
    daemon.until_green();
    let promoted = daemon.admin_command(&["promote", "--accept-loss"]);
    assert!(promoted.status.success(), "{promoted:?}");
    daemon.terminate();
    // The roles and grants are now as if such an administrator had made them.
    for (server, role) in [(&source, "untorn_reader"), (&replica, "untorn_writer")] {
        server
            .execute(&format!(
                "ALTER ROLE admin NOSUPERUSER; DO $$ BEGIN
                 IF current_setting('server_version_num')::int >= 160000 THEN
                    EXECUTE 'GRANT {role} TO admin WITH ADMIN TRUE, INHERIT FALSE, SET FALSE';
                 END IF; END $$"
            ))
            .await;
    }
    replica
        .execute(
            "REVOKE SET ON PARAMETER session_replication_role, deadlock_timeout FROM untorn_writer;
             GRANT SET ON PARAMETER session_replication_role TO admin WITH GRANT OPTION;
             SET ROLE admin; GRANT SET ON PARAMETER session_replication_role TO untorn_writer",
        )
        .await;

    // A failover's lost changes may exist nowhere else.
    replica
        .execute(
            "INSERT INTO untorn.missing VALUES ('x1', NULL, 'committed', NULL, 'a', '0/1',
                 'public.t', 'INSERT', '{}', 'lost');
             GRANT SELECT ON untorn.missing TO guest",
        )
        .await;

    let config = daemon.config();
    uninstall(&config, &[&url(&source, "guest"), "--yes"], 1, "this user may not drop");
    let mut without_source = command(&config, &["--to", "env:REPLICA", "--timeout", "5m", "--yes"]);
    without_source.env("REPLICA", url(&replica, "admin"));
    assert_ends(without_source, 0, "its slot untorn_source_1 retains WAL");
    let lost = "SET ROLE guest; SELECT statement FROM untorn_missing.missing";
    assert_eq!(replica.execute(lost).await, ["lost"]);
    replica.execute("SET ROLE admin; DROP SCHEMA untorn_missing CASCADE").await;
    assert_eq!(replica.execute(TRACES).await, NONE);
    let used = "SET ROLE admin; ALTER TABLE t ADD b citext; INSERT INTO t DEFAULT VALUES; SELECT count(DISTINCT a) FROM t";
    assert_eq!(replica.execute(used).await, ["2"]);
    let owner = "SELECT who(), rolcanlogin FROM pg_roles WHERE rolname = 'replicated_owner'";
    assert_eq!(replica.execute(owner).await, ["replicated_owner sees 2|f"]);

    uninstall(&config, &[&url(&source, "admin"), "--yes"], 0, "done");
    source.execute("ALTER ROLE admin SUPERUSER").await;
    assert_eq!(dumps(&source, "postgres"), before);
    assert_eq!(source.execute(TRACES).await, NONE);
}
