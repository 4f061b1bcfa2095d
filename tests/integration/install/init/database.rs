//! The replica is the same database: its locale, owner, settings, logins and default privileges.

use super::{Trial, in_database, start_pair};
use crate::migrations::follow_schema::until_followed;
use untorn_support::postgres::Postgres;

/// A setting's value that must never appear in untorn's output.
const SECRET: &str = "Qz7Kw9Xj3";

/// Lists the database's locale, owner, privileges, settings and default privileges.
const PROPERTIES: &str = "
    SELECT concat_ws(' ', encoding, datcollate, datctype, datlocprovider, datdba::regrole,
        has_database_privilege('public', oid, 'CONNECT'), has_database_privilege('web', oid, 'CONNECT'))
    FROM pg_database WHERE datname = 'shop'
    UNION ALL SELECT concat_ws(' ', setrole::regrole, unnest(setconfig)) FROM pg_db_role_setting
    UNION ALL SELECT concat_ws(' ', defaclrole::regrole, defaclnamespace::regnamespace, defaclobjtype, privilege_type, grantee::regrole)
    FROM pg_default_acl, aclexplode(defaclacl)
    WHERE grantee <> defaclrole AND grantee::regrole::text <> 'untorn_writer'
    UNION ALL SELECT has_function_privilege('public', 'probe()', 'EXECUTE')::text
    UNION ALL SELECT count(*)::text FROM pg_default_acl WHERE defaclobjtype = 'f'
    ORDER BY 1";

async fn assert_same(source: &Postgres, replica: &Postgres) {
    let expected = in_database(source, "shop", PROPERTIES).await;
    assert_eq!(in_database(replica, "shop", PROPERTIES).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_database_is_created_like_the_sources() {
    let (source, replica) = start_pair().await;
    source
        .execute(
            "CREATE ROLE app LOGIN PASSWORD 'of app'; CREATE ROLE web LOGIN CONNECTION LIMIT 7",
        )
        .await;
    source
        .execute("CREATE DATABASE shop OWNER app TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'")
        .await;
    let properties = format!(
        r#"REVOKE CONNECT ON DATABASE shop FROM PUBLIC; GRANT CONNECT ON DATABASE shop TO web;
        ALTER DATABASE shop SET app.jwt_secret = '{SECRET}'; ALTER DATABASE shop SET statement_timeout = 90000;
        ALTER ROLE web SET search_path = "Sh, op", public; ALTER ROLE app IN DATABASE shop SET datestyle = 'SQL, DMY';
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO web;
        SET ROLE app; CREATE SCHEMA "Sh, op";
        ALTER DEFAULT PRIVILEGES IN SCHEMA "Sh, op" GRANT USAGE ON SEQUENCES TO web WITH GRANT OPTION;
        ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
        CREATE FUNCTION probe() RETURNS int RETURN 1;
        CREATE TABLE towns (name char(6) PRIMARY KEY); INSERT INTO towns VALUES ('Zürich')"#
    );
    in_database(&source, "shop", &properties).await;
    let mut trial = Trial::new([source.url("shop")], replica.url("shop"));

    trial.init(
        &["--dry-run"],
        0,
        &[r#"CREATE DATABASE "shop" TEMPLATE template0 ENCODING 'LATIN1'"#],
    );
    assert!(replica.execute("SELECT 1 FROM pg_database WHERE datname = 'shop'").await.is_empty());
    let printed = trial.init(&["--yes"], 0, &["create the database"]);
    assert!(!printed.contains(SECRET), "{printed}");
    assert_same(&source, &replica).await;

    // Logins are copied only on request, and their password hashes are never printed.
    let logins = "SELECT rolname, rolpassword, rolconnlimit FROM pg_authid WHERE rolcanlogin AND rolname IN ('app', 'web') ORDER BY 1";
    assert!(replica.execute(logins).await.is_empty());
    let printed = trial.init(&["--with-logins", "--dry-run"], 0, &[r#"ALTER ROLE "app" LOGIN"#]);
    assert!(!printed.contains("SCRAM"), "{printed}");
    trial.init(&["--with-logins", "--yes"], 0, &["let 2 roles log in"]);
    assert_eq!(replica.execute(logins).await, source.execute(logins).await);
    trial.init(&["--with-logins"], 0, &["nothing to change"]);

    // The daemon follows the default privileges of the application's role by itself.
    trial.start();
    until_followed(&trial.daemon).await;
    assert_eq!(in_database(&replica, "shop", "TABLE towns").await, ["Zürich"]);
    let followed = r#"SET ROLE app; ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO PUBLIC;
        ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO web"#;
    in_database(&source, "shop", followed).await;
    until_followed(&trial.daemon).await;
    assert_same(&source, &replica).await;

    // Only the first change needs no administrator, so the status asks for another `init`.
    let left_to_init = format!(
        "ALTER DATABASE shop SET app.jwt_secret = 'new {SECRET}'; ALTER DATABASE shop RESET statement_timeout;
         ALTER DATABASE shop OWNER TO web;
         ALTER DEFAULT PRIVILEGES REVOKE SELECT ON TABLES FROM web; ALTER DEFAULT PRIVILEGES GRANT UPDATE ON TABLES TO web"
    );
    in_database(&source, "shop", &left_to_init).await;
    let asks =
        |status: &serde_json::Value| status["warnings"].to_string().contains("`untorn init` again");
    let status = trial.daemon.until_status("the request for init", asks).await;
    for text in [
        status.to_string(),
        trial.schema_report(),
        trial.init(&["--dry-run"], 0, &["statement_timeout"]),
    ] {
        assert!(!text.contains(SECRET), "{text}");
    }
    trial.init(&["--yes"], 0, &["give the database to the sources' owner"]);
    until_followed(&trial.daemon).await;
    assert_same(&source, &replica).await;

    // The replica's administrator may choose another value.
    replica.execute("ALTER ROLE web IN DATABASE shop SET search_path = own").await;
    until_followed(&trial.daemon).await;
    trial.init(&[], 0, &["nothing to change"]);
    let report = trial.schema_report();
    assert!(
        report.contains(r#"note: the setting search_path of role "web": has another value"#),
        "{report}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn another_encoding_or_locale_is_reported_and_cuts_no_value() {
    let (source, replica) = start_pair().await;
    source.execute("CREATE DATABASE shop TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C.utf8'").await;
    replica
        .execute("CREATE DATABASE shop TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'")
        .await;
    let tables = "CREATE TABLE towns (id int PRIMARY KEY, name char(6)); INSERT INTO towns VALUES (1, 'Zürich')";
    in_database(&source, "shop", tables).await;
    let mut trial = Trial::new([source.url("shop")], replica.url("shop"));
    let consequences = ["lengths count bytes", "ILIKE"];
    trial.init(&["--yes"], 1, &["another locale", "--accept-other-locale"]);
    trial.init(&["--yes", "--accept-other-locale"], 0, &consequences);

    // `Zürich` has seven bytes, so it would not fit `char(6)` under SQL_ASCII.
    trial.start();
    trial.daemon.until_ready().await;
    let remains = |status: &serde_json::Value| status["warnings"].to_string().contains("too long");
    trial.daemon.until_status("the column that stays text", remains).await;
    assert_eq!(in_database(&replica, "shop", "SELECT name FROM towns").await, ["Zürich"]);
    let report = trial.schema_report();
    assert!(consequences.iter().all(|phrase| report.contains(phrase)), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_roles_of_other_databases_gain_and_lose_nothing() {
    let (source, replica) = start_pair().await;
    // An earlier replica on this server has created two of the roles, and its administrator the
    // others.
    let others = "CREATE ROLE analyst; CREATE ROLE reader; CREATE ROLE auditor BYPASSRLS; CREATE ROLE ops CREATEROLE;
        CREATE TABLE secret (); GRANT INSERT ON secret TO analyst, auditor;
        DO $$ BEGIN EXECUTE format('COMMENT ON ROLE analyst IS %1$L; COMMENT ON ROLE reader IS %1$L',
            (SELECT 'created by untorn for database ' || oid FROM pg_database WHERE datname = 'postgres')); END $$";
    replica.execute(others).await;

    // The source has roles of the same names with more powers. Roles are shared by all databases of
    // a server, so the replica's must not get those powers.
    let namesakes = "CREATE ROLE analyst BYPASSRLS; CREATE ROLE everything IN ROLE pg_read_all_data; CREATE ROLE ops LOGIN;
        CREATE ROLE reader IN ROLE everything, pg_write_all_data; CREATE TABLE t (); GRANT SELECT ON t TO analyst, ops;
        ALTER DATABASE postgres SET session_preload_libraries = auto_explain";
    source.execute(namesakes).await;

    let powers = "SELECT rolname, rolbypassrls, rolcanlogin, has_table_privilege(oid, 'secret', 'SELECT, UPDATE')
        FROM pg_roles WHERE rolname IN ('analyst', 'reader', 'auditor', 'ops') ORDER BY 1";
    let before = replica.execute(powers).await;
    let trial = Trial::new([source.url("postgres")], replica.url("shop"));
    let phrases = [r#"left as they are: BYPASSRLS of role "analyst""#, "ops get no login"];
    trial.init(&["--yes", "--with-logins"], 0, &phrases);
    assert_eq!(replica.execute(powers).await, before);

    // A library that the server lacks would keep everybody out.
    assert!(replica.execute("TABLE pg_db_role_setting").await.is_empty());
}
