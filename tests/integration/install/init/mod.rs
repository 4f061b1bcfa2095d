//! `untorn init`, from URLs to a replica with the sources' schema.

mod connection_strings;
mod constraints;
mod database;
mod failures;
pub mod hosted;
mod own_objects;
mod reconcile;
mod reporting;
mod schema;
mod shards;

use crate::migrations::follow_schema::until_followed;
use crate::tablets::cdc_source::output_text;
use std::path::PathBuf;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::init_of;
use untorn_support::postgres::Postgres;
use untorn_support::postgres::execute;
use untorn_support::replica::until_equal;
use untorn_support::schema::definitions;

/// Runs `untorn init` as a user does, with a file that outlasts each run.
struct Trial {
    daemon: Daemon,
    sources: Vec<String>,
    replica: String,
}

impl Trial {
    fn new(sources: impl IntoIterator<Item = String>, replica: String) -> Self {
        Self { daemon: Daemon::new(""), sources: sources.into_iter().collect(), replica }
    }

    fn config(&self) -> PathBuf {
        self.daemon.directory().join("written.toml")
    }

    fn command(&self) -> std::process::Command {
        let init = Init {
            program: self.daemon.program(),
            // This directory has no PostgreSQL programs, which proves that `init` needs none.
            pg_bin: self.daemon.directory(),
            sources: self.sources.clone(),
            replica: Some(self.replica.clone()),
            options: &[],
        };
        init.command(&self.config())
    }

    /// Returns all output, after checking the exit code and these phrases.
    fn init(&self, options: &[&str], code: i32, phrases: &[&str]) -> String {
        let output = self.command().args(options).output().unwrap();
        let text = output_text(&output);
        assert_eq!(output.status.code(), Some(code), "{text}");
        for phrase in phrases {
            assert!(text.contains(phrase), "{phrase:?} is missing:\n{text}");
        }
        text
    }

    /// Starts the daemon with the file as it is now.
    fn start(&mut self) {
        let written = std::fs::read_to_string(self.config()).unwrap();
        let lines = written.lines().filter(|line| !line.starts_with("data_dir"));
        self.daemon.reconfigure(&String::from_iter(lines.flat_map(|line| [line, "\n"])));
        self.daemon.start();
    }

    fn schema_report(&self) -> String {
        output_text(&self.daemon.config_command(&["verify", "--schema"]))
    }
}

/// Runs statements in a database, and returns the last query's rows.
async fn in_database(server: &Postgres, database: &str, sql: &str) -> Vec<String> {
    execute(&server.connect_to(database).await, sql).await
}

async fn start_pair() -> (Postgres, Postgres) {
    tokio::join!(Postgres::start(), Postgres::start_replica())
}

const SCHEMA: &str = r#"CREATE ROLE app; CREATE SCHEMA "Sh op" AUTHORIZATION app; CREATE EXTENSION citext;
    CREATE TYPE state AS ENUM ('new', 'paid');
    CREATE TABLE "Sh op".users (id bigserial PRIMARY KEY, mail citext UNIQUE);
    CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, s state DEFAULT 'new',
        buyer bigint REFERENCES "Sh op".users, n int CHECK (n > 0)) PARTITION BY HASH (id);
    CREATE TABLE orders_0 PARTITION OF orders FOR VALUES WITH (MODULUS 1, REMAINDER 0);
    CREATE INDEX ON orders (buyer); CREATE VIEW paid AS SELECT * FROM orders WHERE s = 'paid';
    CREATE TABLE audit (what text);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit VALUES (NEW.mail); RETURN NULL; END';
    CREATE TRIGGER note AFTER INSERT ON "Sh op".users FOR EACH ROW EXECUTE FUNCTION note();
    ALTER TABLE "Sh op".users OWNER TO app, ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON "Sh op".users TO app USING (id = 1);
    ALTER DATABASE postgres SET search_path = public, "Sh op";
    GRANT SELECT ON paid TO app; COMMENT ON TABLE orders IS E'Zoë\n\\restrict x'"#;

#[tokio::test(flavor = "multi_thread")]
async fn it_sets_up_a_replica_with_the_schemas_of_all_sources() {
    let (a, b, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    let sources = [a, b];
    for (id, source) in (1..).zip(&sources) {
        source.execute(SCHEMA).await;
        for sequence in ["orders_id_seq", r#""Sh op".users_id_seq"#] {
            source.execute(&format!("ALTER SEQUENCE {sequence} INCREMENT 2 RESTART {id}")).await;
        }
        source
            .execute(&format!(r#"INSERT INTO "Sh op".users VALUES ({id}, '{id}@example.com')"#))
            .await;
    }
    sources[1]
        .execute("CREATE DOMAIN code AS text; CREATE TABLE extra (id code PRIMARY KEY)")
        .await;

    let mut daemon = Daemon::new("");
    let config = daemon.config().with_file_name("written.toml");
    let init = |options: &[&str], code, phrase: &str| {
        let mut command = init_of(&Daemon::new(""), &sources, &replica).command(&config);
        let output = command.current_dir(config.parent().unwrap()).args(options).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(phrase), "{text}");
        text
    };

    // Neither a dry run nor an unconfirmed run changes anything.
    let fix = "ALTER TABLE public.audit REPLICA IDENTITY FULL;";
    init(&["--dry-run"], 0, fix);
    for source in &sources {
        source.execute(fix).await;
    }
    init(&["--dry-run"], 0, r#"CREATE TABLE "public"."extra""#);
    init(&[], 1, "confirm with --yes");
    let roles = "SELECT rolname FROM pg_roles WHERE rolname ~ 'untorn'";
    assert!(!config.exists() && sources[0].execute(roles).await.is_empty());

    // The real run is brief, prints no password, and also creates what only the second source has.
    let printed = init(&["--yes"], 0, "to start: untorn run");
    let password = config.with_file_name("untorn_reader.password");
    assert!(!printed.contains(&std::fs::read_to_string(&password).unwrap()));
    assert!(printed.lines().count() < 40 && !printed.contains("CREATE "), "{printed}");
    assert_eq!(definitions(&replica), definitions(&sources[1]));
    init(&[], 0, "nothing to change");

    // The written configuration works, up to a promotion. The test uses its own `data_dir` in place
    // of the first line.
    let written = std::fs::read_to_string(&config).unwrap();
    daemon.reconfigure(written.split_once('\n').unwrap().1);
    daemon.start();
    daemon.until_ready().await;
    for server in &sources {
        server.execute("CREATE TABLE later (id serial PRIMARY KEY)").await;
    }
    sources[0].execute("INSERT INTO later DEFAULT VALUES").await;
    sources[0].execute("INSERT INTO orders (buyer) VALUES (1)").await;
    until_followed(&daemon).await;
    until_equal(&daemon, &replica, &sources, &["users", "orders", "audit", "later"]).await;

    let promoted = daemon.admin_command(&["promote", "--accept-loss"]);
    assert!(promoted.status.success(), "{promoted:?}");
    assert_eq!(
        replica.execute("INSERT INTO orders DEFAULT VALUES RETURNING id > 1, s").await,
        ["t|new"]
    );

    // Another run is refused if the password file is lost, or if the configuration is empty.
    std::fs::remove_file(password).unwrap();
    init(&["--yes"], 1, "role untorn_reader exists");
    std::fs::write(&config, "").unwrap();
    init(&["--yes"], 1, "has no source server");
}
