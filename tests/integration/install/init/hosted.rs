//! Imitations of hosted services, as source and replica: their roles, and an administrator who is
//! no superuser.
//!
//! A stock server cannot let such a role publish all tables, nor, before version 16, grant
//! REPLICATION. The services patch that in, so here the test does it in their place. There are no
//! event triggers.

use super::{Trial, in_database, start_pair};
use crate::migrations::follow_schema::until_followed;
use untorn_support::postgres::Postgres;

struct Service {
    /// What both servers have besides the role `admin`.
    roles: &'static str,
    /// Whether the administrator has BYPASSRLS. Before version 16, a stock server would not let it
    /// grant that.
    bypasses_row_security: bool,
    /// What a database has.
    objects: &'static str,
    /// Additional options for `untorn init`.
    options: &'static [&'static str],
    /// What the output must contain.
    phrases: &'static [&'static str],
}

pub const ADMINISTRATOR: &str =
    "CREATE ROLE admin LOGIN CREATEROLE CREATEDB REPLICATION; CREATE ROLE web;
    GRANT web TO admin WITH ADMIN OPTION";

pub const RDS_ROLES: &str = "CREATE ROLE rds_superuser ROLE admin; CREATE ROLE rds_replication;
    GRANT rds_replication, pg_read_all_data TO rds_superuser WITH ADMIN OPTION;
    GRANT SET ON PARAMETER session_replication_role TO rds_superuser WITH GRANT OPTION";

const APPLICATION: &str = "SET ROLE admin; CREATE EXTENSION citext; CREATE ROLE app; GRANT app TO admin;
    CREATE SCHEMA shop AUTHORIZATION app;
    CREATE TABLE notes (body citext); INSERT INTO notes VALUES ('a');
    CREATE FUNCTION is_administrator() RETURNS bool LANGUAGE sql SECURITY DEFINER
        AS 'SELECT rolsuper OR rolcreaterole FROM pg_roles WHERE rolname = current_user';
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO web;
    SET ROLE app; CREATE TABLE shop.users (id serial PRIMARY KEY);
    CREATE TABLE shop.orders (id int PRIMARY KEY, buyer int REFERENCES shop.users);
    GRANT USAGE ON SCHEMA shop TO web; GRANT SELECT ON shop.orders TO web; INSERT INTO shop.users DEFAULT VALUES";

pub fn as_administrator(server: &Postgres) -> String {
    server.url("shop").replace("postgres@", "admin@")
}

/// Goes through `init`, a migration, a promotion and `uninstall` as the service's administrator.
async fn replicates_between_two_servers_of(service: Service) {
    let (source, replica) = start_pair().await;
    for server in [&source, &replica] {
        server.execute(&format!("{ADMINISTRATOR}; {}", service.roles)).await;
        let may_grant = "SELECT 1 WHERE current_setting('server_version_num')::int >= 160000";
        if service.bypasses_row_security && !replica.execute(may_grant).await.is_empty() {
            server.execute("ALTER ROLE admin BYPASSRLS").await;
        }
    }

    // Without objects of the service, `init` creates the replica's database.
    for server in
        [&source, &replica].into_iter().take(if service.objects.is_empty() { 1 } else { 2 })
    {
        server.execute("CREATE DATABASE shop OWNER admin").await;
        in_database(server, "shop", service.objects).await;
    }
    in_database(&source, "shop", APPLICATION).await;
    let mut trial = Trial::new([as_administrator(&source)], as_administrator(&replica));
    let options = [service.options, &["--yes"]].concat();

    // The first run lists what the administrator may not do. The test then does that as a
    // superuser.
    trial.init(
        &options,
        1,
        &["public.notes REPLICA IDENTITY FULL", "FOR ALL TABLES", "nothing was changed"],
    );
    let provided = "ALTER TABLE notes REPLICA IDENTITY FULL; CREATE PUBLICATION untorn FOR ALL TABLES;
        CREATE ROLE untorn_reader LOGIN REPLICATION; GRANT untorn_reader TO admin WITH ADMIN OPTION";
    in_database(&source, "shop", provided).await;
    std::fs::write(trial.config().with_file_name("untorn_reader.password"), "provided").unwrap();
    trial.init(&options, 0, service.phrases);
    trial.init(service.options, 0, &["nothing to change"]);
    trial.start();
    until_followed(&trial.daemon).await;

    let migration = "SET ROLE admin; CREATE ROLE auditor; ALTER TABLE notes ADD seen bool DEFAULT true;
        CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (1); GRANT SELECT ON later TO auditor;
        SET ROLE app; REVOKE SELECT ON shop.orders FROM web; INSERT INTO shop.orders VALUES (1, 1)";
    in_database(&source, "shop", migration).await;
    until_followed(&trial.daemon).await;
    let state = "SELECT (SELECT count(*) FROM notes, later, shop.orders WHERE seen), has_table_privilege('web', 'shop.orders', 'SELECT'),
        has_table_privilege('web', 'later', 'SELECT'), has_table_privilege('auditor', 'later', 'SELECT')";
    assert_eq!(
        in_database(&replica, "shop", &format!("SET ROLE admin; {state}")).await,
        ["1|f|t|t"]
    );

    // Neither untorn's role nor a SECURITY DEFINER function may have an administrator's powers.
    let powers = "SELECT is_administrator(), bool_or(rolsuper OR rolcreaterole OR rolname ~ '^(rds_|cloudsql|azure_|supabase_)')
        FROM pg_roles WHERE pg_has_role('untorn_writer', oid, 'MEMBER')";
    assert_eq!(in_database(&replica, "shop", powers).await, ["f|f"]);

    // After the promotion, the administrator can still alter and write the tables.
    let promoted = trial.daemon.admin_command(&["promote", "--accept-loss"]);
    assert!(promoted.status.success(), "{promoted:?}");
    in_database(
        &replica,
        "shop",
        "SET ROLE admin; ALTER TABLE notes ADD more int; INSERT INTO shop.users DEFAULT VALUES",
    )
    .await;

    trial.daemon.terminate();
    let urls = [&*as_administrator(&source), "--to", &as_administrator(&replica), "--yes"];
    crate::install::uninstall::uninstall(&trial.config(), &urls, 0, "publication untorn stays");
    // The service drops what it has provided.
    in_database(&source, "shop", "DROP PUBLICATION untorn").await;
    for server in [&source, &replica] {
        let traces = in_database(server, "shop", crate::install::uninstall::TRACES).await;
        assert!(traces.iter().all(|name| name.starts_with("untorn_as_")), "{traces:?}");
    }
    let used = "SET ROLE admin; ALTER TABLE notes DROP more; INSERT INTO shop.users DEFAULT VALUES";
    in_database(&replica, "shop", used).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imitated_rds() {
    replicates_between_two_servers_of(Service {
        roles: RDS_ROLES,
        bypasses_row_security: true,
        objects: "",
        options: &[],
        phrases: &["create the database", "there will be no event triggers"],
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imitated_cloud_sql() {
    replicates_between_two_servers_of(Service {
        roles: "CREATE ROLE cloudsqlsuperuser ROLE admin; GRANT SET ON PARAMETER session_replication_role TO admin",
        bypasses_row_security: false,
        objects: "ALTER DATABASE shop OWNER TO cloudsqlsuperuser",
        options: &[],
        phrases: &["may not give untorn_writer BYPASSRLS"],
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imitated_azure() {
    replicates_between_two_servers_of(Service {
        roles: "CREATE ROLE azure_pg_admin ROLE admin; GRANT SET ON PARAMETER session_replication_role TO admin",
        bypasses_row_security: false,
        objects: "ALTER SCHEMA public OWNER TO azure_pg_admin",
        options: &[],
        phrases: &["may not give untorn_reader BYPASSRLS"],
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imitated_supabase() {
    replicates_between_two_servers_of(Service {
        roles: "CREATE ROLE supabase_admin SUPERUSER; CREATE ROLE supabase_auth_admin;
            GRANT pg_read_all_data TO admin WITH ADMIN OPTION; GRANT SET ON PARAMETER session_replication_role TO admin",
        bypasses_row_security: true,
        objects: "CREATE SCHEMA auth AUTHORIZATION supabase_auth_admin CREATE TABLE users (id int PRIMARY KEY);
            INSERT INTO auth.users VALUES (inet_server_port());
            ALTER DEFAULT PRIVILEGES FOR ROLE supabase_admin IN SCHEMA public GRANT ALL ON TABLES TO web",
        options: &["--exclude", "auth"],
        phrases: &["may not let untorn_writer set deadlock_timeout"],
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_services_own_setting_and_role_are_named() {
    let source = Postgres::start_with(&["wal_level=replica"]).await;
    let roles = "CREATE ROLE rds_superuser ROLE admin; CREATE ROLE rds_replication; GRANT rds_replication TO admin WITH ADMIN OPTION;
        CREATE TABLE keyless (n int); ALTER TABLE keyless ENABLE ROW LEVEL SECURITY";
    source.execute(&format!("{ADMINISTRATOR}; {roles}")).await;
    let url = source.url("postgres").replace("postgres@", "admin@");
    let phrases = [
        "rds.logical_replication = 1",
        "GRANT rds_replication TO untorn_reader;",
        "which it needs to copy public.keyless",
        "public.keyless would reject updates",
    ];
    let printed = Trial::new([url], source.url("new")).init(&["--dry-run"], 1, &phrases);
    assert!(!printed.contains("ALTER SYSTEM"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_who_owns_tables_switches_over_and_back() {
    let (source, replica) = start_pair().await;
    let sides = [(&source, "untorn"), (&replica, "untorn_reverse")];
    for (server, name) in sides {
        server.execute(&format!(
            "{ADMINISTRATOR}; GRANT pg_read_all_data TO admin WITH ADMIN OPTION;
             GRANT SET ON PARAMETER session_replication_role TO admin WITH GRANT OPTION;
             CREATE ROLE {name}_reader LOGIN REPLICATION; GRANT {name}_reader TO admin WITH ADMIN OPTION"
        )).await;
        server.execute("CREATE DATABASE shop OWNER admin").await;
        in_database(server, "shop", &format!("CREATE PUBLICATION {name} FOR ALL TABLES")).await;
    }
    in_database(&source, "shop", "SET ROLE admin; CREATE TABLE notes (id serial PRIMARY KEY)")
        .await;

    let urls = [as_administrator(&source), as_administrator(&replica)];
    let mut trial = Trial::new([urls[0].clone()], urls[1].clone());
    std::fs::write(trial.config().with_file_name("untorn_reader.password"), "provided").unwrap();
    trial.init(&["--way-back", "--yes"], 0, &["for the way back"]);
    trial.start();

    // After each switchover, a migration at the new primary must reach the other side.
    for (turn, primary, follower) in [("1", &replica, &source), ("2", &source, &replica)] {
        until_followed(&trial.daemon).await;
        let output = trial.daemon.config_command(&[
            "switchover",
            "--administrator",
            &urls[0],
            "--administrator",
            &urls[1],
        ]);
        assert!(output.status.success(), "{}", crate::tablets::cdc_source::output_text(&output));
        trial.init(&["--yes"], 0, &[]);
        let migration = format!(
            "SET ROLE admin; ALTER TABLE notes ADD c{turn} int; INSERT INTO notes (c{turn}) VALUES (7)"
        );
        in_database(primary, "shop", &migration).await;
        until_followed(&trial.daemon).await;
        assert_eq!(
            in_database(follower, "shop", &format!("SELECT id FROM notes WHERE c{turn} = 7")).await,
            [turn]
        );
    }
}
