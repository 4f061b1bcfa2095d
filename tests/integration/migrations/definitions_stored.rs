//! The definitions from a stream are as durable as its rows, and a stream that is opened again continues
//! from the schema at its position.

use crate::migrations::follow_schema::{Site, until_followed};
use std::process::Command;
use untorn_support::postgres::execute;
use untorn_support::schema::definitions;

const TABLES: &str =
    "CREATE ROLE app; CREATE TABLE log (id serial PRIMARY KEY); GRANT SELECT ON log TO app;
    CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 1)";

/// Returns the nth of a series of migrations that leave the published tables as they are.
fn migration(n: usize) -> String {
    match n % 3 {
        0 => format!("CREATE OR REPLACE VIEW v AS SELECT {n} AS n"),
        1 => format!("CREATE INDEX by_{n} ON t (n) WHERE n > {n}"),
        _ => format!("CREATE FUNCTION f{n}() RETURNS int RETURN {n}"),
    }
}

impl Site {
    async fn migrate(&self, migration: &str) {
        self.sources[0].execute(&format!("{migration}; INSERT INTO log DEFAULT VALUES")).await;
    }

    /// Runs a migration, and waits until the source will not send it again.
    async fn migrate_and_confirm(&self, migration: &str) {
        self.migrate(migration).await;
        self.until_confirmed().await;
    }

    async fn until_confirmed(&self) {
        let end = self.sources[0].execute("SELECT pg_current_wal_lsn()").await.remove(0);
        let confirmed =
            format!("SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{end}'");
        self.sources[0].until_rows(&confirmed).await;
    }

    async fn assert_same_definitions(&self) {
        self.until_logged_row().await;
        let log = self.daemon.log();
        assert_eq!(definitions(&self.replica), definitions(&self.sources[0]), "{log}");
    }

    fn lose_machine(&mut self) {
        self.daemon.kill();
        std::fs::remove_dir_all(self.daemon.data()).ok();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_during_a_stop_or_a_disconnection_come_from_the_stream() {
    let mut site = Site::start(1, TABLES).await;
    let late = site.late_migrations();
    site.migrate(&migration(0)).await;
    site.until_logged_row().await;
    site.lose_machine();
    for n in 1..7 {
        site.migrate(&migration(n)).await;
    }
    site.daemon.start();
    site.assert_same_definitions().await;

    site.sources[0].execute("ALTER ROLE untorn_reader NOREPLICATION").await;
    site.sources[0].restart().await;
    for n in 7..13 {
        site.migrate(&migration(n)).await;
    }
    site.sources[0].execute("ALTER ROLE untorn_reader REPLICATION").await;
    site.daemon.admin_command(&["retry"]);
    site.assert_same_definitions().await;
    assert_eq!(site.announced().1, 0, "{}", site.daemon.log());
    assert_eq!(site.late_migrations(), late, "{}", site.daemon.log());

    // A backlog arrives before the first reading of the catalog, which would show this role.
    site.daemon.kill();
    site.sources[0].execute("CREATE ROLE analyst LOGIN IN ROLE pg_read_all_data").await;
    site.migrate(&migration(13)).await;
    let before = site.announced();
    site.daemon.start();
    site.until_logged("another role can read their key").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.announced(), (before.0, 1), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_finds_the_migrations_that_a_lost_daemon_had_received() {
    let mut site = Site::start(1, TABLES).await;
    let blocker = site.replica.connect().await;
    execute(&blocker, "BEGIN; LOCK log").await;
    for n in 0..12 {
        let migration = match n % 4 {
            0 => format!("CREATE TABLE t{n} (id int PRIMARY KEY); INSERT INTO t{n} VALUES ({n})"),
            1 => format!("ALTER TABLE t ADD c{n} int DEFAULT {n}; CREATE INDEX ON t (c{n})"),
            _ => migration(n),
        };
        site.migrate_and_confirm(&migration).await;
    }
    let expected = definitions(&site.sources[0]);
    let rows = "SELECT *, (SELECT count(*) FROM log) FROM t, t8";
    let expected_rows = site.sources[0].execute(rows).await;
    site.sources[0].kill();
    site.lose_machine();
    execute(&blocker, "COMMIT").await;

    site.daemon.start();
    let promote = || site.daemon.admin_command(&["promote", "--accept-loss"]).status.success();
    site.daemon.until("a promotion", || promote().then_some(())).await;
    assert_eq!(definitions(&site.replica), expected, "{}", site.daemon.log());
    assert_eq!(site.replica.execute(rows).await, expected_rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_keeps_the_definitions_for_a_replica_that_is_down() {
    let mut site = Site::start_with(1, TABLES, &["--local-log"]).await;
    site.replica.execute("CREATE ROLE boss SUPERUSER").await;
    site.sources[0].execute("CREATE ROLE boss; GRANT SELECT ON t TO boss").await;
    site.replica.until_rows("SELECT 1 FROM pg_roles WHERE rolname = 'untorn_as_boss'").await;
    site.migrate(&migration(0)).await;
    site.until_logged_row().await;
    site.replica.stop();
    site.migrate_and_confirm("CREATE POLICY p ON t TO boss USING (n > 0)").await;

    // This copy lacks a migration without rows.
    site.daemon.kill();
    let staging = site.daemon.data().join("tablets");
    let outdated = site.daemon.directory().join("outdated");
    assert!(Command::new("cp").arg("-a").args([&staging, &outdated]).status().unwrap().success());
    site.daemon.start();
    site.sources[0].execute(&migration(3)).await;
    site.until_confirmed().await;
    site.sources[0].kill();
    site.daemon.kill();
    site.replica.start_server().await;
    let current = site.daemon.directory().join("current");
    std::fs::rename(&staging, &current).unwrap();
    std::fs::rename(&outdated, &staging).unwrap();
    site.daemon.start();
    site.until_logged("lost acknowledged writes").await;
    site.daemon.kill();
    std::fs::remove_dir_all(&staging).unwrap();
    std::fs::rename(&current, &staging).unwrap();

    site.daemon.start();
    site.replica.until_rows("SELECT 1 FROM v WHERE n = 3").await;
    let found =
        site.replica.execute("SELECT roles, (SELECT count(*) FROM log) FROM pg_policies").await;
    assert_eq!(found, ["{untorn_as_boss}|2"], "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_are_discarded_after_the_stream_has_run_without_them() {
    let mut site = Site::start(1, TABLES).await;
    site.migrate(&migration(0)).await;
    site.until_logged_row().await;
    site.daemon.kill();
    let following = site.daemon.sections();
    site.daemon.reconfigure(&following.replace("follow_schema = true", "follow_schema = false"));
    site.daemon.start();
    site.migrate_and_confirm(&migration(1)).await;
    site.until_logged_row().await;
    site.daemon.kill();
    site.daemon.reconfigure(&following);
    site.migrate(&migration(2)).await;
    site.daemon.start();
    site.until_logged("starting without stored definitions").await;
    site.assert_same_definitions().await;
    assert_eq!(site.announced(), (1, 1), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_at_any_step_keeps_each_definition_with_its_row() {
    let define =
        |n| format!("CREATE OR REPLACE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT {n}'");
    let mut site = Site::start(1, &format!("{TABLES}; {}", define(0))).await;
    // This records each transaction of the replica that has a row without its definition, or the reverse.
    let audit = "CREATE TABLE torn (definition text, last int);
        CREATE FUNCTION audit() RETURNS trigger SECURITY DEFINER SET search_path = public LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO torn SELECT prosrc, last FROM pg_proc, (SELECT count(*) AS last FROM log) log
            WHERE proname = 'f' AND prosrc <> 'SELECT ' || last;
            RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER audit AFTER UPDATE ON untorn.progress INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION audit();
        ALTER TABLE untorn.progress ENABLE ALWAYS TRIGGER audit";
    site.replica.execute(audit).await;
    site.migrate(&define(1)).await;
    site.until_logged_row().await;
    let mut count = 1;
    for round in 1..=6 {
        for _ in 0..round {
            count += 1;
            site.migrate(&define(count)).await;
        }
        site.daemon.kill();
        site.daemon.start();
        site.until_logged_row().await;
    }
    let log = site.daemon.log();
    assert_eq!(site.replica.execute("TABLE torn").await, [""; 0], "{log}");
    assert_eq!(site.replica.execute("SELECT f()").await, [count.to_string()], "{log}");
    assert_eq!(site.announced().1, 0, "{log}");
}
