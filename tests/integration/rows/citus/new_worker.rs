//! A real Citus replica that gets another worker.

use super::bank::until_status_contains;
use crate::migrations::follow_schema::until_followed;
use crate::migrations::unreadable::error_of;
use crate::tablets::cdc_source::output_text;
use untorn_harness::init::Init;
use untorn_support::citus;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

const SCHEMA: &str = "
    CREATE ROLE shop LOGIN; ALTER DATABASE postgres OWNER TO shop; SET ROLE shop;
    CREATE TABLE accounts (tenant_id int PRIMARY KEY, balance int);
    CREATE TABLE sessions (tenant_id int PRIMARY KEY);
    INSERT INTO sessions VALUES (1);
    INSERT INTO accounts SELECT generate_series(1, 20), 0";

/// Lists the functions that run as the administrator, with their privileges.
const PRIVILEGED: &str = "SELECT concat(proname, ' ', proacl) FROM pg_proc
    WHERE prosecdef AND pronamespace::regnamespace::text IN ('untorn', 'untorn_notes_own')
    ORDER BY 1";

/// Returns a statement that makes Citus distribute a function, as it did with version 0.5.0.
const DISTRIBUTE: &str = "SELECT pg_get_functiondef('untorn.change_role'::regproc)";

const WRITE: &str = "UPDATE accounts SET balance = 100 WHERE tenant_id = 1";

async fn assert_rejects_writes(coordinator: &Postgres) {
    for statement in [WRITE, "TRUNCATE accounts"] {
        let error = error_of(coordinator, statement).await;
        assert!(error.ends_with("is a replica"), "{statement}: {error}");
    }
}

/// Moves the shard that [`WRITE`] changes.
async fn move_shard(coordinator: &Postgres, to: &Postgres) {
    let statement = format!(
        "SELECT citus_move_shard_placement(
            shardid, nodename, nodeport, '127.0.0.1', {}, 'block_writes')
         FROM pg_dist_shard_placement
         WHERE shardid = get_shard_id_for_distribution_column('accounts', 1)",
        to.port()
    );
    coordinator.execute(&statement).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn a_new_worker_takes_guarded_shards_and_no_privileged_functions() {
    let programs = citus::programs().expect("set UNTORN_CITUS: the imitation cannot add workers");
    let (nodes, new_worker, source) =
        tokio::join!(citus::start(2), citus::start_node(programs), Postgres::start());
    let nodes = nodes.unwrap();
    let coordinator = &nodes[0];
    let first_worker = &nodes[1];
    source.execute(SCHEMA).await;
    let sources = [source];
    let set_up = |daemon: &Daemon| {
        let init = Init {
            options: &["--distribute-by", "tenant_id", "--with-logins"],
            ..init_of(daemon, &sources, coordinator)
        };
        assert_eq!(run_init(daemon, init).errors, None);
    };
    let mut daemon = Daemon::new("");
    set_up(&daemon);
    daemon.start();
    until_followed(&daemon).await;
    let guarded = "SELECT 1 FROM pg_trigger WHERE tgname = 'untorn_guard' HAVING count(*) = 2";
    coordinator.until_rows(guarded).await;

    let functions = coordinator.execute(PRIVILEGED).await;
    assert!(!functions.is_empty());
    for function in &functions {
        let privileges = "{postgres=X/postgres,untorn_writer=X/postgres}";
        assert!(function.ends_with(privileges), "{function}");
    }
    let add = format!("SELECT citus_add_node('127.0.0.1', {})", new_worker.port());
    coordinator.execute(&add).await;
    assert_eq!(new_worker.execute(PRIVILEGED).await, [""; 0]);

    // A repeated init removes what has been distributed, and changes nothing at the coordinator.
    let definition = coordinator.execute(DISTRIBUTE).await.concat();
    coordinator.execute(&definition).await;
    assert_eq!(new_worker.execute(PRIVILEGED).await.len(), 1);
    set_up(&daemon);
    assert_eq!(coordinator.execute(PRIVILEGED).await, functions);
    for worker in [first_worker, &new_worker] {
        assert_eq!(worker.execute(PRIVILEGED).await, [""; 0]);
    }

    let may_create = "SELECT has_database_privilege('untorn_writer', 'postgres', 'CREATE')";
    assert_eq!(new_worker.execute(may_create).await, ["t"]);

    assert_rejects_writes(coordinator).await;
    move_shard(coordinator, &new_worker).await;
    assert_rejects_writes(coordinator).await;
    sources[0].execute("UPDATE accounts SET balance = 1").await;
    coordinator.until_rows("SELECT 1 FROM accounts HAVING sum(balance) = 20").await;

    // The promotion empties a table that is no longer replicated, despite its trigger.
    sources[0].execute("DELETE FROM sessions; ALTER TABLE sessions SET UNLOGGED").await;
    let marks = "SELECT 1 FROM pg_statistic_ext WHERE stxrelid = 'sessions'::regclass";
    coordinator.until_rows(marks).await;
    until_status_contains(&daemon, "skip --table public.sessions").await;
    let output = daemon.admin_command(&["skip", "--table", "public.sessions"]);
    assert!(output.status.success(), "{}", output_text(&output));
    until_followed(&daemon).await;

    // The triggers outlast a promotion.
    let output = daemon.admin_command(&["promote", "--yes"]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert_eq!(coordinator.execute("SELECT count(*) FROM sessions").await, ["0"]);
    coordinator.execute(WRITE).await;
    move_shard(coordinator, first_worker).await;
    coordinator.execute(WRITE).await;
    assert_eq!(coordinator.execute("SELECT sum(balance) FROM accounts").await, ["119"]);
}
