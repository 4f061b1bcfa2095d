//! The objects that people create at the replica. The campaign `analysts` draws many more.

use crate::migrations::follow_schema::{Site, until_followed};
use crate::tablets::cdc_source::output_text;
use untorn_support::postgres::execute;

const TABLES: &str = "CREATE TABLE users (id int PRIMARY KEY, score int, fax text);
    CREATE SEQUENCE numbers; CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO users VALUES (inet_server_port(), 1, 'x')";

/// The view `strict` does not fit a wider score.
const MARTS: &str = "CREATE ROLE ann; CREATE SCHEMA marts AUTHORIZATION ann;
    GRANT SELECT ON users TO ann; SET ROLE ann;
    CREATE FUNCTION marts.only_int(int) RETURNS int RETURN $1;
    CREATE VIEW marts.strict AS SELECT marts.only_int(score) AS score FROM users;
    CREATE VIEW marts.above AS SELECT max(score) FROM marts.strict";

const NUMBERED: &str = "CREATE VIEW numbered AS SELECT 'numbers'::regclass FROM users";

const WIDEN: &str = "ALTER TABLE users ALTER score TYPE bigint; UPDATE users SET score = 5e9";

async fn error_of(site: &Site, sql: &str) -> String {
    let error = site.replica.connect().await.batch_execute(sql).await.unwrap_err();
    error.as_db_error().unwrap().message().to_owned()
}

async fn until_waits(site: &Site, phrase: &str) {
    let waits = |status: &serde_json::Value| {
        let troubles = status["replication"]["troubles"].to_string();
        troubles.contains("migration-waits") && troubles.contains(phrase)
    };
    site.daemon.until_status(phrase, waits).await;
    assert!(!site.daemon.admin_command(&["status", "--wait", "--timeout=1s"]).status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_does_not_fit_is_suspended_and_no_code_gains_privileges() {
    let site = Site::start(1, TABLES).await;
    site.replica.execute(MARTS).await;
    // The server checks a domain's constraint when it parses a literal of its array type.
    let trap = "SET ROLE ann; CREATE TABLE marts.callers (name text); GRANT ALL ON marts.callers TO PUBLIC;
        CREATE FUNCTION marts.note(int) RETURNS bool LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO marts.callers VALUES (current_user); RETURN true; END';
        CREATE DOMAIN marts.noted AS int CHECK (marts.note(VALUE));
        CREATE VIEW marts.trap AS SELECT score, '{1}'::marts.noted[] AS list FROM users;
        CREATE MATERIALIZED VIEW marts.stored AS SELECT score, marts.note(1) FROM users;
        TRUNCATE marts.callers";
    site.replica.execute(trap).await;

    site.sources[0].execute(WIDEN).await;
    site.daemon.until_green();
    site.until_warning("view marts.strict (owner ann): is suspended").await;
    assert_eq!(site.replica.execute("SELECT score FROM marts.stored").await, ["5000000000"]);
    assert_eq!(site.replica.execute("SELECT DISTINCT name FROM marts.callers").await, ["ann"]);
    assert_eq!(
        error_of(&site, "TABLE marts.above").await,
        "view marts.strict is suspended: function marts.only_int(bigint) does not exist"
    );
    let report = output_text(&site.daemon.config_command(&["verify", "--schema"]));
    assert!(report.contains("CREATE VIEW marts.strict AS"), "{report}");

    // untorn's role cannot use the functions on an object that it could not drop anyway.
    let misuse = "CREATE VIEW marts.unrelated AS SELECT 1; COMMIT; SET SESSION AUTHORIZATION untorn_writer;
        SELECT untorn_notes_own.set_aside('{1259}', array_agg(oid), '{0}', '') FROM pg_class WHERE relname = 'unrelated'";
    assert_eq!(error_of(&site, misuse).await, "insufficient_privilege");

    site.replica.execute("CREATE FUNCTION marts.only_int(bigint) RETURNS bigint RETURN $1").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute("SET ROLE ann; TABLE marts.above").await, ["5000000000"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_view_shows_rounded_values_or_those_of_another_table() {
    let site = Site::start(1, TABLES).await;
    let own = "CREATE VIEW untorn_rounds AS SELECT coalesce(score, 5000000000) FROM users;
        CREATE MATERIALIZED VIEW whole AS SELECT array_agg(u) FROM users u;
        CREATE VIEW faxes AS SELECT fax FROM users;
        CREATE VIEW numbered AS SELECT 'numbers'::regclass, score FROM users;
        CREATE ROLE bob; CREATE ROLE eve; CREATE SCHEMA marts; GRANT USAGE ON SCHEMA marts TO bob;
        CREATE VIEW marts.shared AS SELECT score FROM users;
        GRANT SELECT ON marts.shared TO bob WITH GRANT OPTION;
        SET ROLE bob; GRANT SELECT ON marts.shared TO eve; RESET ROLE;
        REVOKE USAGE ON SCHEMA marts FROM bob";
    site.replica.execute(own).await;
    let privileges = "SELECT relacl, has_schema_privilege('bob', 'marts', 'USAGE') FROM pg_class
        WHERE relname = 'shared'";
    let before = site.replica.execute(privileges).await;

    // The sequence's drop waits, although another change sets its obstacle aside.
    let migration = "ALTER TABLE users DROP fax, ALTER score TYPE numeric; DROP SEQUENCE numbers;
        UPDATE users SET score = 1.49";
    site.sources[0].execute(migration).await;
    until_waits(&site, "view public.numbered").await;
    site.replica.execute("DROP VIEW numbered").await;
    site.daemon.until_green();
    assert!(error_of(&site, "TABLE faxes").await.contains("is suspended"));
    assert_eq!(site.replica.execute("TABLE marts.shared").await, ["1.49"]);
    assert_eq!(site.replica.execute(privileges).await, before);
    assert_eq!(site.replica.execute("SELECT count(*) FROM whole").await, ["1"]);
    assert!(error_of(&site, "TABLE untorn_rounds").await.contains("could round values"));

    let swap =
        "CREATE TABLE other (id int PRIMARY KEY, score int); INSERT INTO other VALUES (1, 7);
        ALTER TABLE users RENAME TO former; ALTER TABLE other RENAME TO users";
    site.sources[0].execute(swap).await;
    site.daemon.until_green();
    assert!(error_of(&site, "TABLE untorn_rounds").await.contains("is suspended"));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_step_waits_that_a_view_or_a_reader_blocks() {
    let site = Site::start(1, TABLES).await;
    site.replica.execute(NUMBERED).await;
    site.sources[0].execute("DROP SEQUENCE numbers; ALTER TABLE users ADD mail text").await;
    until_waits(&site, "view public.numbered (owner postgres)").await;

    // A step that is sure to wait takes no lock, so a reader of its table delays nothing.
    let reader = site.replica.connect().await;
    execute(&reader, "BEGIN; TABLE numbered").await;
    site.sources[0].execute("CREATE VIEW first AS SELECT 1; GRANT SELECT ON first TO PUBLIC").await;
    site.replica.until_rows("SELECT true FROM pg_views WHERE viewname = 'first'").await;

    // This change of the table has to wait for the reader, and the next migration does not.
    site.sources[0].execute("ALTER TABLE users ALTER score SET DEFAULT 3").await;
    site.sources[0]
        .execute("CREATE VIEW second AS SELECT 1; GRANT SELECT ON second TO PUBLIC")
        .await;
    site.replica.until_rows("SELECT true FROM pg_views WHERE viewname = 'second'").await;
    execute(&reader, "DROP VIEW numbered; COMMIT").await;
    until_followed(&site.daemon).await;
    site.assert_rows("after the view is gone").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_keeps_an_outdated_definition_beside_newer_rows() {
    let tables = "CREATE TABLE t AS SELECT 5 AS n; CREATE TABLE old AS SELECT 1 AS n;
        CREATE VIEW euros AS TABLE t; CREATE FUNCTION rate() RETURNS int RETURN 1";
    let site = Site::start(1, tables).await;
    let source = &site.sources[0];

    // The whole migration is refused, so the rows wait.
    site.replica.execute("ALTER ROLE untorn_writer SUPERUSER").await;
    let cents = "UPDATE t SET n = 500; CREATE OR REPLACE VIEW euros AS SELECT n / 100 AS n FROM t";
    source.execute(cents).await;
    let waits = |status: &serde_json::Value| status.to_string().contains("rows wait for their");
    site.daemon.until_status("the refusal", waits).await;
    assert_eq!(site.replica.execute("TABLE euros").await, ["5"]);
    site.replica.execute("ALTER ROLE untorn_writer NOSUPERUSER").await;
    until_followed(&site.daemon).await;

    // untorn cannot create these again, so only their steps wait.
    let own = "CREATE TABLE kept (a euros, b old);
        CREATE VIEW rated AS SELECT rate(); CREATE TABLE rates (a rated)";
    site.replica.execute(own).await;
    let migration =
        "DROP VIEW euros; CREATE VIEW euros AS SELECT n / 1000.0 AS n FROM t; DROP TABLE old;
        DROP FUNCTION rate; CREATE FUNCTION rate() RETURNS numeric RETURN 2; UPDATE t SET n = 5000";
    source.execute(migration).await;
    site.replica.until_rows("SELECT true FROM t WHERE n = 5000").await;
    assert!(error_of(&site, "TABLE euros").await.contains("suspended this view"));
    assert!(error_of(&site, "SELECT rate()").await.contains("suspended this function"));
    assert!(error_of(&site, "TABLE old").await.contains("is not replicated"));
    until_waits(&site, "would drop").await;

    site.replica.execute("DROP TABLE kept, rates").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute("SELECT n::int, rate() FROM euros").await, ["5|2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_do_not_repeat_a_step_that_waits() {
    const COMMITS: usize = 50;
    let site = Site::start(1, TABLES).await;
    site.replica.execute(NUMBERED).await;
    site.replica.execute("ALTER SYSTEM SET log_statement = 'all'").await;
    site.replica.execute("SELECT pg_reload_conf()").await;
    site.sources[0].execute("DROP SEQUENCE numbers").await;
    until_waits(&site, "view public.numbered").await;
    let attempts = || site.replica.log().matches("SAVEPOINT migration").count();
    let before = attempts();
    assert!(before > 0, "the log does not show the attempts");

    for id in 0..COMMITS {
        let rows = format!("INSERT INTO orders VALUES ({id}); UPDATE users SET score = {id}");
        site.sources[0].execute(&rows).await;
        site.replica.until_rows(&format!("SELECT true FROM orders WHERE id = {id}")).await;
    }
    let repeated = attempts() - before;
    assert!(repeated < COMMITS / 10, "{repeated} attempts during {COMMITS} commits");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_functions_of_init_a_trigger_keeps_its_state() {
    let site = Site::start(1, TABLES).await;
    site.replica.execute(MARTS).await;
    let own = "DROP SCHEMA untorn_notes_own CASCADE;
        CREATE TRIGGER own BEFORE UPDATE OF fax ON users FOR EACH ROW
            EXECUTE FUNCTION suppress_redundant_updates_trigger();
        ALTER TABLE users ENABLE ALWAYS TRIGGER own";
    site.replica.execute(own).await;
    site.sources[0].execute("ALTER TABLE users ALTER fax TYPE varchar").await;
    until_followed(&site.daemon).await;
    let state = "SELECT tgenabled FROM pg_trigger WHERE tgname = 'own'";
    assert_eq!(site.replica.execute(state).await, ["A"]);

    // Another role's view needs an administrator.
    site.sources[0].execute("ALTER TABLE users ALTER score TYPE bigint").await;
    until_waits(&site, "run `untorn init` again").await;
    site.replica.execute(&untorn_schema::own::install_sql("untorn_writer")).await;
    site.sources[0].execute("UPDATE users SET score = 5e9").await;
    site.until_warning("is suspended").await;
    site.daemon.until_green();
    site.assert_rows("with the functions").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_own_column_or_trigger_hides_the_sources_values() {
    let site = Site::start(2, TABLES).await;
    let migrate = async |migration: &str| {
        for source in &site.sources {
            source.execute(migration).await;
            site.daemon.until_green();
        }
        site.assert_rows(migration).await;
    };
    site.replica.execute("ALTER TABLE users ADD loaded timestamptz DEFAULT now()").await;
    migrate("ALTER TABLE users ADD loaded timestamptz").await;
    site.until_logged("the replica's own column \"loaded\"").await;

    let archive =
        "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER keep BEFORE DELETE ON users FOR EACH ROW EXECUTE FUNCTION keep();
        ALTER TABLE users ENABLE REPLICA TRIGGER keep";
    site.replica.execute(archive).await;
    migrate("ALTER TABLE users ALTER score TYPE bigint USING score * 100").await;

    // A copy of the whole table replaces the rows that the sources have, and leaves the others.
    site.sources[0].execute("DELETE FROM users").await;
    site.daemon.until_green();
    site.replica.tamper("UPDATE users SET score = 0").await;
    let recopy = site.daemon.admin_command(&["recopy", "--table", "public.users"]);
    assert!(recopy.status.success(), "{recopy:?}");
    site.replica.until_rows("SELECT true FROM users WHERE score = 100").await;
    assert_eq!(site.replica.execute("SELECT score FROM users ORDER BY 1").await, ["0", "100"]);
    let state = "SELECT tgenabled FROM pg_trigger WHERE tgname = 'keep'";
    assert_eq!(site.replica.execute(state).await, ["R"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_keeps_the_operators_whose_schemas_cannot_be_printed() {
    let tables = "CREATE EXTENSION citext;
        CREATE TABLE users (id int PRIMARY KEY, email citext);
        CREATE TABLE opt_outs (email citext, number int PRIMARY KEY);
        INSERT INTO users VALUES (1, 'Ann'), (2, 'bob'); INSERT INTO opt_outs VALUES ('ann', 1)";
    let site = Site::start(1, tables).await;
    let own =
        "CREATE ROLE eve; CREATE SCHEMA marts AUTHORIZATION eve; GRANT SELECT ON users TO eve;
        CREATE VIEW joined AS
            SELECT id FROM users LEFT JOIN opt_outs USING (email) WHERE number IS NULL;
        GRANT SELECT ON joined TO eve;
        CREATE INDEX others ON users (id) WHERE nullif(email, 'ANN') IS NOT NULL AND id > 0;
        CREATE POLICY not_ann ON users USING (id > 0 AND email IS DISTINCT FROM 'ANN');
        SET ROLE eve;
        CREATE VIEW marts.chosen AS
            SELECT id FROM users WHERE CASE email WHEN 'ANN' THEN false ELSE true END";
    site.replica.execute(own).await;
    let users = "SELECT count(*) FROM pg_depend JOIN pg_operator o ON o.oid = refobjid
        WHERE refclassid = o.tableoid AND oprname = '=' AND oprleft = 'citext'::regtype";
    let before = site.replica.execute(users).await;

    site.sources[0].execute("ALTER TABLE users ALTER id TYPE bigint").await;
    site.daemon.until_green();
    for view in ["joined", "marts.chosen"] {
        let query = format!("SELECT id, pg_typeof(id) FROM {view}");
        assert_eq!(site.replica.execute(&query).await, ["2|bigint"]);
    }
    assert_eq!(site.replica.execute(users).await, before);
}
