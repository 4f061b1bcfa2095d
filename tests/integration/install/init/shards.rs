//! Several shards of one application, and adding one.

use super::Trial;
use crate::migrations::follow_schema::until_followed;
use untorn_support::postgres::Postgres;

const TABLES: &str = "CREATE TABLE schema_migrations (version text PRIMARY KEY, at timestamptz DEFAULT clock_timestamp());
    CREATE TABLE plans (id serial PRIMARY KEY, port int DEFAULT inet_server_port());
    CREATE TABLE users (id serial PRIMARY KEY); CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
    CREATE TABLE options (name int UNIQUE); INSERT INTO options VALUES (inet_server_port());
    CREATE ROLE ann LOGIN; GRANT SELECT ON users TO ann;
    INSERT INTO schema_migrations VALUES ('1'); INSERT INTO plans DEFAULT VALUES; INSERT INTO users VALUES (inet_server_port())";

#[tokio::test(flavor = "multi_thread")]
async fn another_url_adds_a_shard_and_keeps_the_users_edits() {
    let (first, second, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    for (start, source) in [(1, &first), (2, &second)] {
        source
            .execute(&format!(
                "{TABLES}; ALTER TABLE orders ALTER id SET INCREMENT 2 RESTART {start}"
            ))
            .await;
    }
    second
        .execute(
            "CREATE ROLE app; CREATE TABLE extra AS SELECT 1 AS n; ALTER TABLE extra OWNER TO app",
        )
        .await;

    // Set up the first shard, and edit the file by hand.
    let mut trial = Trial::new([first.url("postgres")], replica.url("postgres"));
    first.execute("ALTER ROLE ann PASSWORD 'first'").await;
    second.execute("ALTER ROLE ann PASSWORD 'second'").await;
    trial.init(&["--yes", "--with-logins"], 0, &[]);
    let written = std::fs::read_to_string(trial.config()).unwrap();
    let edited = format!("# Ours.\n{}# No newline", written.replace("127.0.0.1", "localhost"));
    std::fs::write(trial.config(), &edited).unwrap();
    trial.start();
    until_followed(&trial.daemon).await;
    trial.init(&[], 0, &["nothing to change"]);

    // Add the second shard. Its name must not resemble the first one's.
    trial.sources = vec![format!("Source_1={}", second.url("postgres"))];
    trial.init(&["--yes"], 1, &["has another database of this or a similar name"]);
    trial.sources = vec![second.url("postgres")];
    let refusal = "give out the same keys for public.plans, public.users\n";
    trial.init(&["--yes"], 1, &[refusal, "--shared", "--schema-per-source", "nothing was changed"]);
    second.execute("UPDATE users SET id = setval('users_id_seq', 1000000)").await;
    let phrases = [
        "add source-2; restart untorn",
        "only source-1's rows of public.plans, public.schema_migrations",
        "once for each in public.options,",
    ];
    trial.init(&["--yes", "--with-logins", "--shared", "public.plans"], 0, &phrases);
    // The replica keeps the first shard's password, and the file keeps its edits.
    let password = "SELECT rolpassword FROM pg_authid WHERE rolname = 'ann'";
    assert_eq!(replica.execute(password).await, first.execute(password).await);
    assert!(std::fs::read_to_string(trial.config()).unwrap().starts_with(&edited));
    trial.sources.push(first.url("postgres"));
    trial.init(&["--shared", "public.plans"], 0, &["nothing to change"]);

    // Both shards' rows arrive, but those of the shared tables come only from the first.
    assert!(trial.daemon.terminate().success());
    trial.start();
    for source in [&first, &second] {
        source
            .execute(
                "INSERT INTO schema_migrations VALUES ('2'); INSERT INTO orders DEFAULT VALUES",
            )
            .await;
    }
    until_followed(&trial.daemon).await;
    let counts =
        "SELECT (SELECT count(*) FROM users), (SELECT count(*) FROM orders), (SELECT n FROM extra)";
    assert_eq!(replica.execute(counts).await, ["2|2|1"]);
    let shared = "SELECT * FROM schema_migrations, plans ORDER BY 1";
    assert_eq!(replica.execute(shared).await, first.execute(shared).await);
}

/// The tables of Django and Rails, and one with seed rows. `@` is the shard's number.
const FRAMEWORKS: &str = "
    CREATE TABLE django_migrations (id serial PRIMARY KEY, name text, applied timestamptz);
    CREATE TABLE django_content_type (id serial PRIMARY KEY, model text UNIQUE);
    CREATE TABLE schema_migrations (version text PRIMARY KEY);
    CREATE TABLE ar_internal_metadata (key text PRIMARY KEY, updated_at timestamp);
    INSERT INTO ar_internal_metadata VALUES ('environment', now());
    CREATE TABLE roles (name text PRIMARY KEY, created timestamptz DEFAULT now());
    CREATE TABLE sales (id serial PRIMARY KEY, price int, sold timestamptz DEFAULT now());
    CREATE TABLE notes (id int PRIMARY KEY, body text); INSERT INTO notes VALUES (7, '@')";

/// A migration with the name `@`.
const MIGRATION: &str = "
    INSERT INTO django_migrations (name, applied) VALUES ('@', now());
    INSERT INTO django_content_type (model) VALUES ('@');
    INSERT INTO schema_migrations VALUES ('@'); UPDATE ar_internal_metadata SET updated_at = now();
    INSERT INTO roles VALUES ('@'); ALTER TABLE sales ADD @ int";

#[tokio::test(flavor = "multi_thread")]
async fn colliding_keys_are_refused_and_seed_rows_outlast_a_migration() {
    let (first, second, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    let sources = [&first, &second];
    for (number, source) in ["1", "2"].into_iter().zip(sources) {
        source.execute(&FRAMEWORKS.replace('@', number)).await;
        source.execute(&MIGRATION.replace('@', "initial")).await;
        source.execute("INSERT INTO sales (price) VALUES (40)").await;
    }

    // The two sales look like seed rows, but their sequences show that they are not.
    let mut trial = Trial::new(sources.map(|it| it.url("postgres")), replica.url("postgres"));
    let causes =
        ["same keys for public.sales\n", "different rows with one key in public.notes (7)\n"];
    trial.init(&["--yes"], 1, &causes);
    assert!(!trial.config().exists());

    second
        .execute("UPDATE sales SET id = nextval('sales_id_seq') + 999999; DELETE FROM notes")
        .await;
    second.execute("SELECT setval('sales_id_seq', max(id)) FROM sales").await;
    trial.init(&["--yes"], 0, &["merge the seed rows of public.roles, even"]);
    trial.start();
    until_followed(&trial.daemon).await;
    for source in sources {
        source.execute(&MIGRATION.replace('@', "later")).await;
        trial.daemon.until_green();
    }
    until_followed(&trial.daemon).await;
    let counts = "SELECT (SELECT count(*) FROM roles), (SELECT count(*) FROM django_content_type),
        (SELECT count(*) FROM django_migrations), (SELECT sum(price) FROM sales)";
    assert_eq!(replica.execute(counts).await, ["2|2|2|80"]);
    assert!(trial.daemon.admin_command(&["verify"]).status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn frameworks_may_begin_to_migrate_after_init() {
    let (first, second, replica) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica());
    let sources = [&first, &second];
    let mut trial = Trial::new(sources.map(|it| it.url("postgres")), replica.url("postgres"));
    trial.init(&["--yes"], 0, &["only source-1's rows of *."]);
    trial.init(&[], 0, &["nothing to change"]);
    trial.start();
    until_followed(&trial.daemon).await;

    // The shard whose rows do not count migrates first. No rule covers the application's own times.
    let tables = FRAMEWORKS.replace("created timestamptz DEFAULT now()", "created timestamptz");
    for migration in [tables.replace('@', "equal"), MIGRATION.replace('@', "later")] {
        for source in [&second, &first] {
            source.execute(&migration).await;
        }
        until_followed(&trial.daemon).await;
    }
    for table in ["django_migrations", "django_content_type", "ar_internal_metadata"] {
        let rows = format!("TABLE {table}");
        assert_eq!(replica.execute(&rows).await, first.execute(&rows).await);
    }
    assert!(trial.daemon.admin_command(&["verify"]).status.success());
    let checked = trial.daemon.config_command(&["check", "--connect"]);
    assert!(!format!("{checked:?}").contains("matches no"), "{checked:?}");
}
