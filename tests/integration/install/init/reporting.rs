//! `untorn init` for a reporting database: a schema for each source, a union, excluded columns and
//! the source column. The sources are databases of one server.

use super::{Trial, in_database, start_pair};
use crate::migrations::follow_schema::until_followed;
use crate::migrations::row_history::excluded::assert_nowhere;
use crate::rows::source_settings::{EVENTS, insert_sql};
use crate::tablets::cdc_source::output_text;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use untorn_support::postgres::{Postgres, execute};

/// Creates the databases `db0`, `db1`, … with these scripts, as sources with these names.
async fn trial_of(server: &Postgres, replica: &Postgres, sources: &[(&str, &str)]) -> Trial {
    let mut urls = Vec::new();
    for (index, (name, script)) in sources.iter().enumerate() {
        let database = format!("db{index}");
        server.execute(&format!("CREATE DATABASE {database}")).await;
        in_database(server, &database, script).await;
        urls.push(format!("{name}={}", server.url(&database)));
    }
    Trial::new(urls, replica.url("postgres"))
}

impl Trial {
    async fn until_verified(&self) {
        until_followed(&self.daemon).await;
        let verified = self.daemon.config_command(&["verify"]);
        assert!(verified.status.success(), "{}", output_text(&verified));
    }
}

const SERVICE: &str = r#"CREATE EXTENSION pg_trgm; CREATE SCHEMA "Audit";
    CREATE TYPE status AS ENUM ('new');
    CREATE TABLE users (id int PRIMARY KEY, mail text, s status, balance int, origin regclass);
    CREATE INDEX ON users USING gin (mail gin_trgm_ops);
    CREATE FUNCTION domain_of(text) RETURNS text LANGUAGE sql AS 'SELECT split_part($1, ''@'', 2)';
    CREATE INDEX by_domain ON users (domain_of(mail));
    CREATE TABLE "Audit".log (id int GENERATED ALWAYS AS IDENTITY, who int REFERENCES users);
    CREATE FUNCTION total() RETURNS bigint LANGUAGE plpgsql
        AS 'BEGIN RETURN (SELECT count(*) FROM users) + (SELECT count(*) FROM "Audit".log); END';
    CREATE VIEW report AS SELECT total();
    INSERT INTO users VALUES (1, current_database(), 'new', 0, 'users')"#;

#[tokio::test(flavor = "multi_thread")]
async fn each_source_keeps_its_settings_and_its_tables() {
    let (server, replica) = start_pair().await;
    let script = |database: &str, zone: &str| {
        format!(
            "ALTER DATABASE {database} SET timezone = '{zone}'; SET timezone = '{zone}';
             CREATE TEXT SEARCH CONFIGURATION own (COPY = simple);
             ALTER DATABASE {database} SET default_text_search_config = 'public.own';
             SET default_text_search_config = 'public.own'; {EVENTS}; {};
             CREATE VIEW export AS SELECT query_to_xml('TABLE events', false, false, '')",
            insert_sql(1, 2)
        )
    };
    let [east, west] = [script("db0", "Asia/Tokyo"), script("db1", "America/Lima")];
    let mut trial = trial_of(&server, &replica, &[("east", &east), ("west", &west)]).await;
    trial.init(&["--yes", "--schema-per-source"], 0, &["TimeZone is Asia/Tokyo at east"]);
    trial.start();
    for database in ["db0", "db1"] {
        in_database(&server, database, &insert_sql(3, 4)).await;
    }
    trial.until_verified().await;
    for (database, schema) in [("db0", "east"), ("db1", "west")] {
        let query = "SELECT label FROM events ORDER BY n";
        let found = replica.execute(&format!("SET search_path = {schema}; {query}")).await;
        assert_eq!(found, in_database(&server, database, query).await);
    }
    let report = trial.schema_report();
    assert!(report.contains("looks up names with query_to_xml"), "{report}");
    assert_eq!(replica.execute("SELECT to_regclass('east.export') IS NULL").await, ["t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_source_gets_its_own_schemas() {
    let (server, replica) = start_pair().await;
    let support = format!(
        r#"{SERVICE}; INSERT INTO "Audit".log (who) VALUES (1); CREATE SCHEMA extensions;
        CREATE EXTENSION citext SCHEMA extensions; CREATE TABLE tags (tag extensions.citext PRIMARY KEY);
        INSERT INTO tags VALUES ('Urgent')"#
    );
    let billing = format!(
        "{SERVICE}; CREATE EXTENSION citext; CREATE TABLE tags (tag citext PRIMARY KEY);
        CREATE FUNCTION similarity(int) RETURNS int RETURN 1; CREATE VIEW unclear AS SELECT similarity(2)"
    );
    let mut trial =
        trial_of(&server, &replica, &[("billing", &billing), ("support", &support)]).await;
    let options = ["--yes", "--schema-per-source", "--union=everyone"];
    trial.init(&options, 0, &["extensions -> public", "unclear", "CREATE ROLE reports"]);
    trial.init(&options, 0, &["nothing to change"]);
    trial.start();
    trial.until_verified().await;

    // A function counts its own source's rows, whatever the reader's path is.
    let totals =
        "SET search_path = billing; SELECT a.total, b.total FROM report a, support.report b";
    assert_eq!(replica.execute(totals).await, ["1|2"]);
    assert_eq!(
        replica.execute("SELECT count(*) FROM support.tags WHERE tag = 'URGENT'").await,
        ["1"]
    );
    let indexes = "SELECT count(*) FROM pg_indexes WHERE indexname = 'by_domain'";
    assert_eq!(replica.execute(indexes).await, ["2"]);
    let users = "SELECT source, mail, s, origin FROM everyone.users ORDER BY 1, id";
    assert_eq!(
        replica.execute(users).await,
        ["billing|db0|new|public.users", "support|db1|new|public.users"]
    );

    // The daemon reads these migrations when the catalog no longer has the first type.
    trial.daemon.terminate();
    for migration in [
        "CREATE TYPE brief AS ENUM ('x'); CREATE TABLE later (id int PRIMARY KEY, b brief);
         INSERT INTO later VALUES (1, 'x')",
        "ALTER TABLE later ALTER b TYPE text; DROP TYPE brief",
        "ALTER TABLE users ALTER balance TYPE bigint, ADD age int DEFAULT 7, DROP origin",
        r#"ALTER SCHEMA "Audit" RENAME TO history"#,
    ] {
        in_database(&server, "db0", migration).await;
    }
    trial.daemon.start();
    trial.until_verified().await;
    let users = "SELECT source, balance, pg_typeof(balance), coalesce(age, 0) FROM everyone.users ORDER BY 1";
    assert_eq!(replica.execute(users).await, ["billing|0|bigint|7", "support|0|bigint|0"]);
    assert_eq!(replica.execute("TABLE everyone.later").await, ["billing|1|x"]);
    assert_eq!(replica.execute("SELECT count(*) FROM billing_history.log").await, ["0"]);

    // New columns are appended, so that an analyst's view does not stand in their way.
    replica
        .execute("CREATE VIEW public.mine AS SELECT id FROM everyone.tags, everyone.later")
        .await;
    in_database(&server, "db1", "ALTER TABLE tags ADD a int, ADD b numeric(5, 2)").await;
    until_followed(&trial.daemon).await;
    in_database(&server, "db0", "ALTER TABLE tags ADD source text").await;
    until_followed(&trial.daemon).await;
    let columns = "SELECT attname FROM pg_attribute WHERE attrelid = 'everyone.tags'::regclass ORDER BY attnum";
    assert_eq!(replica.execute(columns).await, ["source", "tag", "a", "b", "source_"]);

    let promoted = output_text(&trial.daemon.admin_command(&["promote", "--accept-loss"]));
    assert!(promoted.contains("is for reading, and cannot be promoted"), "{promoted}");

    trial.daemon.terminate();
    let edited = trial.daemon.sections().replace(r#"schema = "support""#, r#"schema = "billing""#);
    trial.daemon.reconfigure(&edited);
    let refused = output_text(&trial.daemon.config_command(&["run"]));
    assert!(refused.contains(r#"support in the schema "support", but"#), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_on_one_tenant_does_not_delay_the_migration_of_another() {
    let (server, replica) = start_pair().await;
    let orders = "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)";
    let mut trial = trial_of(&server, &replica, &[("east", orders), ("west", orders)]).await;
    trial.init(&["--yes", "--schema-per-source", "--union=everyone"], 0, &[]);
    trial.start();
    trial.until_verified().await;

    let report = replica.connect().await;
    execute(&report, "BEGIN; TABLE west.orders").await;
    // The dashboards overlap, so that the union is never free.
    let (stop, stopped) = watch::channel(false);
    let mut dashboards = JoinSet::new();
    for pause in ["0.07", "0.09", "0.11"] {
        let (session, stopped) = (replica.connect().await, stopped.clone());
        let query = format!(
            "SELECT json_agg(o) FILTER (WHERE id = 2), pg_sleep({pause}) FROM everyone.orders o"
        );
        dashboards.spawn(async move {
            while !*stopped.borrow() {
                let answer = execute(&session, &query).await.concat();
                assert!(answer == "NULL|" || answer.contains("new"), "{answer}");
            }
        });
    }
    let migration = "ALTER TABLE orders ADD note text; INSERT INTO orders VALUES (2, 'new')";
    in_database(&server, "db0", migration).await;
    replica.until_rows("SELECT 1 FROM east.orders WHERE id = 2").await;
    stop.send_replace(true);
    dashboards.join_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_verified_without_the_sources_that_cannot_have_it() {
    let ((server, replica), mut other) = tokio::join!(start_pair(), Postgres::start());
    let table = "CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users VALUES (1)";
    let mut trial = trial_of(&server, &replica, &[("shop", table)]).await;
    other.execute(table).await;
    trial.sources.push(format!("bank={}", other.url("postgres")));
    trial.init(&["--yes", "--schema-per-source"], 0, &[]);
    trial.start();
    trial.until_verified().await;

    other.stop();
    let verify = |table| trial.daemon.config_command(&["verify", "--table", table]);
    assert!(verify("shop.users").status.success(), "{}", output_text(&verify("shop.users")));
    assert!(!verify("bank.users").status.success());
    replica.tamper("DELETE FROM shop.users").await;
    let printed = output_text(&verify("shop.users"));
    assert!(printed.contains("missing"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_verified_although_its_index_needs_a_search_path() {
    let (server, replica) = start_pair().await;
    let script = "CREATE FUNCTION plain(text) RETURNS text IMMUTABLE RETURN lower($1);
        CREATE FUNCTION folded(text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT plain($1)';
        CREATE TABLE keyed (id int PRIMARY KEY, name text, origin regclass);
        CREATE TABLE keyless (LIKE keyed);
        CREATE INDEX ON keyed (folded(name)); CREATE INDEX ON keyless (folded(name));
        INSERT INTO keyed VALUES (1, 'Ada', 'keyed'); INSERT INTO keyless TABLE keyed";
    let mut trial = trial_of(&server, &replica, &[("shop", script)]).await;
    trial.init(&["--yes"], 0, &[]);
    trial.start();
    trial.until_verified().await;

    // A difference is narrowed down by other queries.
    replica.tamper("UPDATE keyed SET name = 'Bob'").await;
    let printed = output_text(&trial.daemon.config_command(&["verify"]));
    assert!(printed.contains("changed"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_over_shards_and_schemas_is_atomic() {
    // The parts of a transaction have the same name, which a server allows only once.
    let ((server, replica), other) = tokio::join!(start_pair(), Postgres::start());
    let accounts = |id| {
        format!(
            "CREATE TABLE accounts (id int PRIMARY KEY, balance int); INSERT INTO accounts VALUES ({id}, 0)"
        )
    };
    let mut trial =
        trial_of(&server, &replica, &[("shop", &accounts(1)), ("shop", &accounts(2))]).await;
    other.execute(&accounts(1)).await;
    trial.sources.push(format!("bank={}", other.url("postgres")));
    trial.init(&["--yes", "--schema-per-source", "--union=everyone"], 0, &["shop-2"]);
    trial.start();
    trial.until_verified().await;

    let parts = [(server.connect_to("db1").await, 1), (other.connect().await, -1)];
    let reader = replica.connect().await;
    let transfers = async {
        for number in 0..50 {
            for (session, amount) in &parts {
                let update = format!("UPDATE accounts SET balance = balance + {amount}");
                execute(session, &format!("BEGIN; {update}; PREPARE TRANSACTION 't{number}'"))
                    .await;
            }
            for (session, _) in &parts {
                execute(session, &format!("COMMIT PREPARED 't{number}'")).await;
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        }
    };
    let reads = async {
        let totals = "SELECT sum(balance), max(balance) FROM everyone.accounts";
        loop {
            let row = execute(&reader, totals).await.remove(0);
            assert!(row.starts_with("0|"), "a torn read: {row}");
            if row == "0|50" {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    let both = futures::future::join(transfers, reads);
    tokio::time::timeout(untorn_support::daemon::WAIT_TIMEOUT, both).await.unwrap();
    assert_eq!(replica.execute("TABLE shop.accounts ORDER BY id").await, ["1|0", "2|50"]);

    // Even without the configuration, the same arguments find all slots.
    trial.daemon.terminate();
    let mut uninstall = trial.daemon.program();
    uninstall.current_dir(trial.daemon.directory()).args(["uninstall", "--yes", "--config=none"]);
    let output = uninstall.args(&trial.sources).args(["--to", &trial.replica]).output().unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    assert_eq!(server.execute("SELECT count(*) FROM pg_replication_slots").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn it_suggests_options_and_refuses_what_cannot_work() {
    let (server, replica) =
        tokio::join!(Postgres::start_with(&["max_replication_slots=2"]), Postgres::start_replica());
    let common =
        "CREATE TABLE events (day int, id int, PRIMARY KEY (day, id)) PARTITION BY LIST (day)";
    let first =
        format!("{common}; CREATE TABLE a (id int PRIMARY KEY); CREATE SCHEMA {}", "s".repeat(60));
    let second = format!("{common}; CREATE TABLE b (id int PRIMARY KEY)");
    let mut trial = trial_of(&server, &replica, &[("a", &first), ("b", &second)]).await;
    trial.init(&["--dry-run"], 0, &["use --schema-per-source", "--source-column avoids that"]);

    for (option, phrase) in [
        ("--exclude-column=events.day", "cannot be excluded"),
        ("--exclude-column=a.missing", "matches no column"),
    ] {
        trial.init(&["--yes", option], 1, &[phrase, "nothing was changed"]);
    }
    let long_union = ["--yes", "--schema-per-source", "--union=everyone"];
    trial.init(&long_union, 1, &["a shorter name for the union", "nothing was changed"]);
    for (names, phrase) in [
        (&["billing", "b"][..], "which is longer than"),
        (&["a", "a_eu"], "collide"),
        (&["a", "public"], "is reserved"),
        (&["a", "b", "c"], "max_replication_slots is 2, but this server needs 3"),
    ] {
        let databases = names.iter().zip(["db0", "db1", "postgres"]);
        trial.sources = databases.map(|(name, it)| format!("{name}={}", server.url(it))).collect();
        trial.init(&["--yes", "--schema-per-source"], 1, &[phrase, "nothing was changed"]);
    }
    assert!(
        server.execute("SELECT rolname FROM pg_roles WHERE rolname ~ 'untorn'").await.is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_schema_includes_or_excludes_its_tables() {
    let (server, replica) = start_pair().await;
    let staging = "CREATE SCHEMA staging CREATE TABLE t (id int PRIMARY KEY)";
    let tables = format!("{staging}; CREATE TABLE other (id int PRIMARY KEY)");
    let mut trial = trial_of(&server, &replica, &[("shop", &tables)]).await;
    trial.init(&["--yes", "--exclude=staging.*"], 0, &[]);
    trial.start();
    trial.until_verified().await;

    let load = format!("{staging}; INSERT INTO staging.t VALUES (3)");
    let load_and_publish = format!("{load}; ALTER SCHEMA staging RENAME TO fresh");
    for transaction in [
        "INSERT INTO staging.t VALUES (1)",
        "ALTER SCHEMA staging RENAME TO live",
        "INSERT INTO live.t VALUES (2)",
        load_and_publish.as_str(),
        "INSERT INTO fresh.t VALUES (4); INSERT INTO live.t VALUES (5)",
        load.as_str(),
        "ALTER SCHEMA live RENAME TO x; ALTER SCHEMA staging RENAME TO live;
         ALTER SCHEMA x RENAME TO staging",
        "INSERT INTO live.t VALUES (6); INSERT INTO staging.t VALUES (7)",
    ] {
        in_database(&server, "db0", transaction).await;
        trial.until_verified().await;
    }
    assert_eq!(replica.execute("TABLE live.t ORDER BY id").await, ["3", "6"]);
}

/// Two schemas move among two replicated and two excluded names, while the daemon runs or is down.
/// `UNTORN_TEST_SEEDS=FROM..TO` selects other seeds.
#[tokio::test(flavor = "multi_thread")]
async fn drawn_renames_of_schemas_lose_no_rows() {
    let seeds = std::env::var("UNTORN_TEST_SEEDS").unwrap_or_else(|_| "0..1".into());
    let (from, to) = seeds.split_once("..").unwrap();
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        let mut random = SmallRng::seed_from_u64(seed);
        let (server, replica) = start_pair().await;
        let table = "CREATE TABLE t (id serial PRIMARY KEY, n int)";
        let tables = format!("{table}; CREATE SCHEMA a {table}; CREATE SCHEMA x {table}");
        let mut trial = trial_of(&server, &replica, &[("shop", &tables)]).await;
        trial.init(&["--yes", "--exclude=x.*", "--exclude=y.*"], 0, &[]);
        trial.start();
        trial.until_verified().await;

        let mut used = ["a", "x"];
        let mut free = ["b", "y"];
        for round in 0..6 {
            let is_down = random.random_bool(0.3);
            if is_down {
                trial.daemon.kill();
            }
            let mut renames = String::new();
            for _ in 0..random.random_range(1..4) {
                let old = &mut used[random.random_range(0..2)];
                let new = &mut free[random.random_range(0..2)];
                renames += &format!("ALTER SCHEMA {old} RENAME TO {new};");
                std::mem::swap(old, new);
            }
            eprintln!("seed {seed}, down: {is_down}: {renames}");
            in_database(&server, "db0", &renames).await;
            for (number, schema) in used.iter().enumerate() {
                let write = format!("INSERT INTO {schema}.t (n) VALUES ({round}{number})");
                in_database(&server, "db0", &write).await;
            }
            if is_down {
                trial.daemon.start();
            }
            trial.until_verified().await;
        }
    }
}

const SECRET: &str = "DoNotLeak";

#[tokio::test(flavor = "multi_thread")]
async fn an_excluded_column_stays_away_under_any_name() {
    let (server, replica) = start_pair().await;
    let application = format!(
        "CREATE TABLE users (id int PRIMARY KEY, mail text, password text NOT NULL, note text,
            hint text GENERATED ALWAYS AS (left(password, 20)) STORED);
        CREATE INDEX by_password ON users (password); CREATE VIEW logins AS SELECT id, password FROM users;
        CREATE TABLE visits (day int, page text, api_token text) PARTITION BY LIST (day);
        CREATE TABLE visits_1 PARTITION OF visits FOR VALUES IN (1);
        INSERT INTO users VALUES (1, 'a', '{SECRET}'); INSERT INTO visits VALUES (1, '/', '{SECRET}')"
    );
    let mut trial = trial_of(&server, &replica, &[("shop", &application)]).await;
    let options = ["--yes", "--exclude-column=users.password,*.*_token"];
    trial.init(&options, 0, &["by_password", "logins"]);
    trial.start();
    trial.until_verified().await;

    let source = server.connect_to("db0").await;
    for statements in [
        "ALTER TABLE users RENAME password TO hash; ALTER TABLE users ADD age int DEFAULT 3",
        "UPDATE users SET hash = $secret, note = 'changed'",
        "ALTER TABLE visits RENAME api_token TO key; CREATE TABLE visits_2 PARTITION OF visits FOR VALUES IN (2);
         INSERT INTO visits VALUES (2, '/new', $secret)",
        "UPDATE visits SET page = page || '?'; DELETE FROM visits WHERE day = 1",
        "CREATE TABLE later (id int PRIMARY KEY, reset_token text); INSERT INTO later VALUES (1, $secret)",
    ] {
        execute(&source, &statements.replace("$secret", &format!("'{SECRET}'"))).await;
    }
    trial.until_verified().await;
    assert_eq!(replica.execute("TABLE users").await, ["1|a|changed|3"]);
    assert_eq!(replica.execute("TABLE visits").await, ["2|/new?"]);
    assert_eq!(replica.execute("TABLE later").await, ["1"]);
    assert!(trial.schema_report().contains("logins"));

    // After the restart, the catalog has only a name that matches no pattern.
    trial.daemon.kill();
    let unseen = format!(
        "CREATE TABLE vault (id int PRIMARY KEY, api_token text); INSERT INTO vault VALUES (1, '{SECRET}')"
    );
    execute(&source, &unseen).await;
    execute(&source, "ALTER TABLE vault RENAME api_token TO code").await;
    execute(&source, &format!("INSERT INTO vault VALUES (2, '{SECRET}')")).await;
    trial.daemon.start();
    trial.until_verified().await;
    assert_eq!(replica.execute("TABLE vault ORDER BY id").await, ["1", "2"]);

    let gaps = output_text(&trial.daemon.admin_command(&["promote", "--check"]));
    assert!(gaps.contains("the replica lacks the excluded column"), "{gaps}");

    // The application may make the column its key. Only replication stops then.
    let rekey = format!(
        "ALTER TABLE later DROP CONSTRAINT later_pkey, ADD PRIMARY KEY (reset_token);
         INSERT INTO later VALUES (2, '{SECRET}2'); UPDATE later SET id = id + 1"
    );
    execute(&source, &rekey).await;
    let has_stopped = |status: &serde_json::Value| status.to_string().contains("part of its key");
    trial.daemon.until_status("the stream has stopped", has_stopped).await;
    assert_nowhere(&trial.daemon, &replica, SECRET);
}

/// The columns of `t` besides its key, in their order, and which of them is excluded.
struct Columns {
    names: Vec<String>,
    secret: String,
}

impl Columns {
    /// Draws a migration. Names are few, so columns often take those that others have had.
    fn migrate(&mut self, random: &mut SmallRng) -> Option<String> {
        let new = format!("c{}", random.random_range(0..6));
        let index = random.random_range(0..self.names.len());
        let old = self.names[index].clone();
        let action = match random.random_range(0..4) {
            0 if old != self.secret => format!("DROP {}", self.names.remove(index)),
            _ if self.names.contains(&new) => return None,
            1 => {
                self.names.push(new.clone());
                format!("ADD {new} text")
            }
            _ => {
                if old == self.secret {
                    self.secret.clone_from(&new);
                }
                self.names[index].clone_from(&new);
                format!("RENAME {old} TO {new}")
            }
        };
        Some(format!("ALTER TABLE t {action}"))
    }

    fn insert(&self, id: u32) -> String {
        let value = |name: &String| if *name == self.secret { SECRET } else { "public" };
        let values =
            String::from_iter(self.names.iter().map(|name| format!(", '{}'", value(name))));
        format!("INSERT INTO t VALUES ({id}{values})")
    }
}

/// untorn may stop at an ambiguous rename, and a copy must then get it going again.
async fn drawn_renames_never_leak(options: &[&str]) {
    let (server, replica) = start_pair().await;
    let table = "CREATE TABLE t (id int PRIMARY KEY, c0 text, secret text, c1 text)";
    let mut trial = trial_of(&server, &replica, &[("shop", table)]).await;
    trial.init(&[&["--yes", "--exclude-column=t.secret"], options].concat(), 0, &[]);
    // Without event triggers, the new columns would otherwise be withheld.
    if !options.is_empty() {
        trial.daemon.add_keys("source", "admit_columns = ['t.*']");
    }
    trial.start();
    trial.until_verified().await;

    let source = server.connect_to("db0").await;
    let mut random = SmallRng::seed_from_u64(1);
    let mut columns = Columns {
        names: ["c0", "secret", "c1"].map(str::to_owned).into(),
        secret: "secret".into(),
    };
    for round in 0..6 {
        let is_down = round % 2 == 1;
        if is_down {
            trial.daemon.kill();
        }
        for step in 0..6 {
            let Some(migration) = columns.migrate(&mut random) else { continue };
            eprintln!("{round}: {migration}");
            execute(&source, &format!("{migration}; {}", columns.insert(round * 10 + step))).await;
        }
        if is_down {
            trial.daemon.start();
        }

        let has_stopped_or_followed = || {
            let is_green = trial.daemon.admin_command(&["status", "--wait", "--timeout=2s"]);
            let has_stopped = trial.daemon.status()?.to_string().contains("leaves open whether");
            (has_stopped || is_green.status.success()).then_some(has_stopped)
        };
        if trial.daemon.until("a stop or a green status", has_stopped_or_followed).await {
            let copied = trial.daemon.admin_command(&["recopy", "--all"]);
            assert!(copied.status.success(), "{}", output_text(&copied));
        }
        trial.until_verified().await;
    }
    assert_nowhere(&trial.daemon, &replica, SECRET);
}

#[tokio::test(flavor = "multi_thread")]
async fn drawn_renames_never_leak_with_event_triggers() {
    drawn_renames_never_leak(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drawn_renames_never_leak_with_polling() {
    drawn_renames_never_leak(&["--no-event-triggers"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_source_column_a_shard_drops_and_truncates_alone() {
    let ((server, replica), mut other) = tokio::join!(start_pair(), Postgres::start());
    let shard = |first: u32| {
        format!(
            "CREATE TABLE events (day int, id int, PRIMARY KEY (day, id)) PARTITION BY LIST (day);
            CREATE TABLE events_1 PARTITION OF events FOR VALUES IN (1);
            CREATE TABLE jobs (id int PRIMARY KEY, n int); CREATE TABLE countries (code text PRIMARY KEY);
            INSERT INTO events VALUES (1, {first}); INSERT INTO countries VALUES ('fr');
            INSERT INTO jobs SELECT i, 0 FROM generate_series({first}, {first} + 999) i"
        )
    };
    let mut trial = trial_of(&server, &replica, &[("a", &shard(0))]).await;
    other.execute(&shard(5000)).await;
    trial.sources.push(format!("b={}", other.url("postgres")));
    trial.init(&["--yes", "--source-column"], 0, &[]);
    trial.start();
    trial.until_verified().await;
    let jobs = "SELECT untorn_source, count(*), sum(n) FROM jobs GROUP BY 1 ORDER BY 1";
    assert_eq!(replica.execute(jobs).await, ["a|1000|0", "b|1000|0"]);

    // A backlog of many transactions is applied in groups.
    trial.daemon.terminate();
    let backlog = "DO $$ DECLARE job int; BEGIN FOR job IN SELECT id FROM jobs LOOP
        UPDATE jobs SET n = 1 WHERE id = job; INSERT INTO jobs VALUES (job + 1000, 0); COMMIT;
        END LOOP; END $$";
    in_database(&server, "db0", backlog).await;
    other.execute(backlog).await;
    trial.daemon.start();
    trial.until_verified().await;
    assert_eq!(replica.execute(jobs).await, ["a|2000|1000", "b|2000|1000"]);

    other.stop();
    let nightly = "DROP TABLE events_1; TRUNCATE jobs, countries; INSERT INTO jobs VALUES (1, 9)";
    in_database(&server, "db0", nightly).await;
    replica.until_rows("SELECT 1 FROM jobs WHERE n = 9").await;
    assert_eq!(replica.execute(jobs).await, ["a|1|9", "b|2000|1000"]);
    assert_eq!(replica.execute("SELECT id FROM events").await, ["5000"]);
    assert_eq!(replica.execute("TABLE countries").await, ["fr|b"]);
}
