//! A replica of several servers with a distribution column, as `untorn init --distribute-by` sets
//! it up.

mod direct_copies;
mod placements;
mod resharding;

use crate::migrations::follow_schema::until_followed;
use crate::migrations::unreadable::AS_UNTORN;
use crate::tablets::cdc_source::output_text;
use futures::future::join_all;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

/// The distribution column `tenant_id` is second in the key of `accounts`, and outside the key of
/// `notes`. `events` has no key. `plans` and `pinned` lack the column.
const TABLES: &str = "
    CREATE TABLE plans (id int PRIMARY KEY, name text);
    CREATE TABLE accounts (id int, tenant_id int, balance int, plan int REFERENCES plans, PRIMARY KEY (id, tenant_id));
    CREATE TABLE notes (id int PRIMARY KEY, tenant_id int, body text, n int);
    ALTER TABLE notes ALTER body SET STORAGE EXTERNAL;
    CREATE TABLE events (tenant_id int, what text);
    CREATE TABLE pinned (note int PRIMARY KEY REFERENCES notes);
    INSERT INTO plans VALUES (1, 'free'), (2, 'paid')";
/// `@` stands for the source's first ID.
const ROWS: &str = "
    INSERT INTO accounts SELECT @ + i, i, 100, 1 FROM generate_series(1, 12) i;
    INSERT INTO notes SELECT @ + i, nullif(i, 12), repeat('x', 3000 * (i % 2)), 0 FROM generate_series(1, 12) i;
    INSERT INTO events SELECT i % 4, 'same' FROM generate_series(1, 12) i";

struct Cluster {
    daemon: Daemon,
    sources: Vec<Postgres>,
    replicas: Vec<Postgres>,
}

async fn sorted_rows(servers: &[Postgres], query: &str) -> Vec<String> {
    let mut rows = join_all(servers.iter().map(|server| server.execute(query))).await.concat();
    rows.sort();
    rows
}

/// Asserts that each row of a table is on the server of its tenant.
async fn assert_placed(servers: &[Postgres], table: &str) {
    for (index, server) in servers.iter().enumerate() {
        let query = format!(
            "SELECT tenant_id FROM {table} WHERE coalesce(tenant_id, 0) % {} <> {index}",
            servers.len()
        );
        assert_eq!(server.execute(&query).await, [""; 0], "{table} on server {index}");
    }
}

impl Cluster {
    async fn new(sources: usize, replicas: usize) -> Self {
        let settings = ["max_prepared_transactions=10", "wal_level=logical"];
        Self {
            daemon: Daemon::new(""),
            sources: join_all((0..sources).map(|_| Postgres::start())).await,
            replicas: join_all((0..replicas).map(|_| Postgres::start_replica_with(&settings)))
                .await,
        }
    }

    fn replica_options(&self) -> Vec<String> {
        let replicas = self.replicas.iter().enumerate();
        replicas
            .map(|(index, server)| format!("--to=new-{index}={}", server.url("postgres")))
            .collect()
    }

    /// Runs `untorn init`, starts the daemon, and returns what a dry run has printed before.
    async fn install(&mut self, more: &[&str]) -> String {
        let replicas = self.replica_options();
        let mut options = [&["--distribute-by", "tenant_id"], more].concat();
        if !more.contains(&"--hash") {
            options.extend(["--hash", "modulo"]);
        }
        options.extend(replicas.iter().map(String::as_str));
        let init = || Init {
            replica: None,
            options: &options,
            ..init_of(&self.daemon, &self.sources, &self.replicas[0])
        };
        let rehearsed = init()
            .command(&self.daemon.directory().join("unused.toml"))
            .arg("--dry-run")
            .output()
            .unwrap();
        assert_eq!(run_init(&self.daemon, init()).errors, None);
        self.daemon.start();
        until_followed(&self.daemon).await;
        output_text(&rehearsed)
    }

    /// Starts replicating `TABLES` and `ROWS`. Also returns the output of `init --dry-run`.
    async fn start(sources: usize, replicas: usize) -> (Self, String) {
        let mut cluster = Self::new(sources, replicas).await;
        cluster.execute(&format!("{TABLES}; {ROWS}")).await;
        let plan = cluster.install(&[]).await;
        (cluster, plan)
    }

    /// Runs statements at every source, with that source's first ID in place of `@`.
    async fn execute(&self, statements: &str) {
        for (index, source) in self.sources.iter().enumerate() {
            source.execute(&statements.replace('@', &(index * 1000).to_string())).await;
        }
    }

    fn untorn(&self, arguments: &[&str]) -> String {
        let output = tokio::task::block_in_place(|| self.daemon.config_command(arguments));
        assert!(
            output.status.success(),
            "{arguments:?}: {}\n{}",
            output_text(&output),
            self.daemon.log()
        );
        output_text(&output)
    }

    /// Waits for the replica, and compares the rows of all tables and their places.
    async fn assert_equal(&self, case: &str) {
        until_followed(&self.daemon).await;
        let tables = "SELECT oid::regclass, EXISTS (SELECT FROM pg_attribute WHERE attrelid = oid AND attname = 'tenant_id')
            FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace";
        for line in self.sources[0].execute(tables).await {
            let (table, has_column) = line.split_once('|').unwrap();
            let query = format!("SELECT md5(to_jsonb(t)::text) FROM {table} t");
            let mut expected = sorted_rows(&self.sources, &query).await;
            // Each of these sets of servers must have all rows: all servers together for a
            // distributed table, and every server by itself for any other table.
            let mut complete: Vec<&[Postgres]> = vec![&self.replicas];
            if has_column == "t" {
                assert_placed(&self.replicas, table).await;
            } else {
                expected.dedup();
                complete = self.replicas.chunks(1).collect();
            }
            for servers in complete {
                assert_eq!(
                    sorted_rows(servers, &query).await,
                    expected,
                    "{table} after {case}\n{}",
                    self.daemon.log()
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_go_to_the_server_of_their_tenant() {
    let (mut cluster, plan) = Cluster::start(2, 3).await;

    // The plan names only the constraints that cannot hold across servers.
    let listed = |name: &str| {
        plan.lines().find(|line| line.contains(name) && line.contains("lacks tenant_id"))
    };
    assert!(
        listed("notes_pkey").is_some_and(|line| line.contains("only within each server")),
        "{plan}"
    );
    assert!(listed("pinned_note_fkey").is_some_and(|line| line.contains("is omitted")), "{plan}");
    assert_eq!((listed("accounts_pkey"), listed("accounts_plan_fkey")), (None, None));
    cluster.assert_equal("the first copy").await;

    // Half of the notes have a large value that updates do not send.
    let changes = "
        UPDATE accounts SET tenant_id = tenant_id + 1 WHERE id % 2 = 0; DELETE FROM accounts WHERE id = @ + 1;
        UPDATE notes SET tenant_id = coalesce(tenant_id, 0) + 1 WHERE id % 3 = 0; UPDATE notes SET n = n + 1;
        UPDATE notes SET id = id + 100, tenant_id = 0 WHERE id = @ + 5; DELETE FROM notes WHERE id = @ + 2;
        UPDATE events SET tenant_id = 5 WHERE tenant_id = 1; DELETE FROM events WHERE ctid = '(0,2)';
        INSERT INTO pinned VALUES (@ + 1); INSERT INTO plans VALUES (3, 'new'); DELETE FROM plans WHERE id = 2";
    cluster.execute(changes).await;
    cluster.assert_equal(changes).await;
    cluster.untorn(&["verify"]);
    cluster.untorn(&["recopy", "--all", "--yes"]);
    cluster.assert_equal("a rebuild").await;

    // The two rows would be on different servers, where no index could notice them.
    cluster.sources[1].execute("INSERT INTO notes VALUES (1, 2)").await;
    cluster
        .daemon
        .until_status("an overlap", |status| status.to_string().contains("key-overlap"))
        .await;

    // Uninstalling cleans up every server.
    cluster.daemon.terminate();
    let replicas = cluster.replica_options();
    cluster.untorn(
        &[vec!["uninstall", "--yes"], replicas.iter().map(String::as_str).collect()].concat(),
    );
    assert_eq!(
        sorted_rows(&cluster.replicas, "SELECT 1 FROM pg_namespace WHERE nspname = 'untorn'").await,
        [""; 0]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_reach_every_server() {
    let (mut cluster, _) = Cluster::start(2, 2).await;

    // Each migration comes with the most rows that it may copy, or `None` for no limit.
    for (migration, copied) in [
        ("ALTER TABLE accounts ADD paid boolean DEFAULT false; ALTER TABLE notes RENAME n TO m; UPDATE notes SET m = 1", Some(0)),
        ("CREATE TABLE bills (tenant_id int, id serial, PRIMARY KEY (tenant_id, id)); INSERT INTO bills SELECT @ + generate_series(1, 9);
          CREATE TABLE colors (id int PRIMARY KEY); INSERT INTO colors VALUES (@ + 1), (@ + 2);
          CREATE ROLE analyst; GRANT SELECT ON bills TO analyst; CREATE MATERIALIZED VIEW billed AS TABLE bills", Some(0)),
        ("ALTER TABLE accounts ALTER tenant_id TYPE bigint; ALTER TABLE events RENAME TO history", None),
        ("ALTER TABLE accounts ADD r float8 DEFAULT random(); ALTER TABLE notes ADD r float8 DEFAULT random()", Some(48)),
        ("TRUNCATE accounts; INSERT INTO accounts SELECT @ + i, i FROM generate_series(1, 4) i", Some(8)),
        ("ALTER TABLE colors ADD tenant_id int; UPDATE colors SET tenant_id = id", None),
        ("DROP TABLE history; ALTER TABLE notes DROP body", None),
    ] {
        let before = cluster.daemon.copied_rows();
        for (index, source) in cluster.sources.iter().enumerate() {
            source.execute(&migration.replace('@', &(index * 1000).to_string())).await;
            cluster.daemon.until_green();
        }
        cluster.assert_equal(migration).await;
        let found = cluster.daemon.copied_rows() - before;
        assert!(copied.is_none_or(|most| found <= most), "{found} rows for {migration}\n{}", cluster.daemon.log());
    }

    // This migration happens while the daemon is down.
    cluster.daemon.kill();
    cluster
        .execute(
            "ALTER TABLE bills ADD total int DEFAULT 1; UPDATE bills SET total = 2 WHERE id < 5",
        )
        .await;
    cluster.daemon.start();
    cluster.assert_equal("a backlog").await;
    assert_eq!(
        sorted_rows(&cluster.replicas, "SET ROLE analyst; SELECT 1 FROM bills").await.len(),
        18
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn all_servers_wait_for_one_that_is_down_or_rejects_a_migration() {
    let (mut cluster, _) = Cluster::start(1, 2).await;
    let state = "SELECT max(balance), to_regclass('rich') IS NOT NULL FROM accounts";

    // Only the second server rejects the view, but neither may show the transaction.
    let forbid = "CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no views here'; END $$;
        CREATE EVENT TRIGGER forbid ON ddl_command_start WHEN TAG IN ('CREATE VIEW') EXECUTE FUNCTION forbid();
        ALTER EVENT TRIGGER forbid ENABLE ALWAYS";
    cluster.replicas[1].execute(forbid).await;
    cluster.execute("CREATE VIEW rich AS TABLE accounts; UPDATE accounts SET balance = 200").await;
    let names = |status: &serde_json::Value, cause: &str| {
        let text = status.to_string();
        text.contains("new-1 (") && text.contains(cause)
    };
    cluster.daemon.until_status("the rejection", |status| names(status, "function forbid()")).await;
    assert_eq!(sorted_rows(&cluster.replicas, state).await, ["100|f"; 2]);
    cluster.replicas[1].execute("DROP FUNCTION forbid CASCADE").await;
    cluster.assert_equal("the fix").await;

    // The first server must not go ahead while the second is down.
    cluster.replicas[1].kill();
    cluster.execute("DROP VIEW rich; UPDATE accounts SET balance = 300").await;
    cluster.daemon.until_status("the outage", |status| names(status, "replica-unavailable")).await;
    assert_eq!(cluster.replicas[0].execute(state).await, ["200|t"]);
    cluster.replicas[1].start_server().await;
    cluster.assert_equal("the restart").await;
    assert_eq!(sorted_rows(&cluster.replicas, state).await, ["300|f"; 2]);
}

/// The replica alters the table into its successor, whose rows are not published.
#[tokio::test(flavor = "multi_thread")]
async fn the_third_table_of_a_name_does_not_inherit_rows() {
    let (cluster, _) = Cluster::start(1, 2).await;
    for migration in [
        "DROP TABLE events",
        "CREATE TABLE events (tenant_id int, what text); INSERT INTO events VALUES (1, 1), (2, 2)",
    ] {
        cluster.execute(migration).await;
        cluster.assert_equal(migration).await;
    }
    cluster.execute("DROP TABLE events; CREATE UNLOGGED TABLE events (tenant_id int, what int); INSERT INTO plans VALUES (9)").await;
    for replica in &cluster.replicas {
        replica.until_rows("SELECT 1 FROM plans WHERE id = 9").await;
    }
    assert_eq!(sorted_rows(&cluster.replicas, &format!("{AS_UNTORN} TABLE events")).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_move_when_the_column_is_replaced_or_lost() {
    let (cluster, _) = Cluster::start(1, 2).await;
    for migration in [
        "ALTER TABLE notes RENAME tenant_id TO former; ALTER TABLE notes RENAME n TO tenant_id",
        "ALTER TABLE notes DROP tenant_id; ALTER TABLE notes ADD tenant_id int DEFAULT 1",
    ] {
        cluster.execute(migration).await;
        cluster.assert_equal(migration).await;
    }

    // Without the column, every server needs all rows, which takes a copy.
    cluster.execute("ALTER TABLE notes DROP tenant_id").await;
    cluster
        .daemon
        .until_status("the loss", |status| status.to_string().contains("has lost that column"))
        .await;
    cluster.untorn(&["recopy", "--table", "public.notes"]);
    cluster.assert_equal("the copy").await;

    // `verify` notices if one server lacks a row of such a table.
    cluster.replicas[1].tamper("DELETE FROM notes WHERE id = 1").await;
    let verified = cluster.daemon.config_command(&["verify"]);
    assert!(
        !verified.status.success()
            && output_text(&verified).contains("has other rows than on new-0"),
        "{}",
        output_text(&verified)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_may_omit_the_distribution_value() {
    let mut cluster = Cluster::new(1, 2).await;
    cluster.execute("CREATE TABLE t (id int PRIMARY KEY, tenant_id text, n int); ALTER TABLE t ALTER tenant_id SET STORAGE EXTERNAL;
        INSERT INTO t SELECT i, repeat(i::text, 3000), 0 FROM generate_series(1, 9) i").await;
    cluster.install(&["--hash", "sha256"]).await;
    let tenants = "SELECT md5(tenant_id) FROM t ORDER BY 1";
    let before = cluster.replicas[1].execute(tenants).await;
    assert!((1..9).contains(&before.len()));

    // `tenant_id` is stored out of line, so these updates do not send it. No row may move.
    cluster.execute("UPDATE t SET n = id; UPDATE t SET id = -id WHERE id > 3; UPDATE t SET id = 13 + id WHERE id < 0").await;
    until_followed(&cluster.daemon).await;
    cluster.untorn(&["verify"]);
    assert_eq!(cluster.replicas[1].execute(tenants).await, before);
}
