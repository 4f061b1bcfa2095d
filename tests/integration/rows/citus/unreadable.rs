//! The rows that no stream carries, with a real Citus cluster on either side.

use super::cluster::Cluster;
use crate::migrations::follow_schema::until_followed;
use crate::migrations::unreadable::{assert_unreadable, error_of};
use crate::tablets::cdc_source::output_text;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

/// There are more tables than the first cut can unmark.
const SCHEMA: &str = "
    CREATE ROLE shop LOGIN; ALTER DATABASE postgres OWNER TO shop; SET ROLE shop;
    CREATE UNLOGGED TABLE sessions (tenant_id int PRIMARY KEY);
    CREATE TABLE plans (id int PRIMARY KEY);
    CREATE TABLE visits (tenant_id int, day int, PRIMARY KEY (tenant_id, day)) PARTITION BY RANGE (day);
    CREATE TABLE visits_rest PARTITION OF visits DEFAULT;
    DO $$ BEGIN FOR n IN 1..14 LOOP
        EXECUTE format('CREATE TABLE other_%s (id int PRIMARY KEY)', n);
    END LOOP; END $$";

const PARTITION: &str = "CREATE TABLE visits_0 PARTITION OF visits FOR VALUES FROM (0) TO (10)";

/// Citus plans the second query only at a worker.
fn queries(table: &str) -> [String; 2] {
    [format!("SELECT count(*) FROM {table}"), format!("SELECT * FROM {table} WHERE tenant_id = 1")]
}

async fn until_marked(coordinator: &Postgres, table: &str) {
    let marks = format!("SELECT 1 FROM pg_statistic_ext WHERE stxrelid = '{table}'::regclass");
    coordinator.until_rows(&marks).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn incomplete_tables_fail_on_every_shard() {
    let cluster = Cluster::start().await;
    assert!(cluster.is_real, "set UNTORN_CITUS: the imitation cannot distribute tables");
    let coordinator = &cluster.nodes[0];
    let sources = [Postgres::start().await, Postgres::start().await];
    for source in &sources {
        source.execute(SCHEMA).await;
    }
    let mut daemon = Daemon::new("");
    let init = Init {
        options: &["--distribute-by", "tenant_id", "--with-logins"],
        ..init_of(&daemon, &sources, coordinator)
    };
    assert_eq!(run_init(&daemon, init).errors, None);
    for query in queries("visits") {
        let error = error_of(coordinator, &query).await;
        assert!(error.ends_with("awaits the first copy"), "{query}: {error}");
    }
    daemon.start();
    until_followed(&daemon).await;
    assert_eq!(coordinator.execute("SELECT count(*) FROM visits").await, ["0"]);

    // A marked shard can be moved, and keeps its mark.
    let moved = "SELECT citus_move_shard_placement(shardid, '127.0.0.1', nodeport, '127.0.0.1',
            (SELECT min(n.nodeport) FROM pg_dist_node n WHERE groupid > 0 AND n.nodeport <> p.nodeport),
            'block_writes')
        FROM pg_dist_shard_placement p WHERE shardid = get_shard_id_for_distribution_column('sessions', 1)";
    coordinator.execute(moved).await;
    for query in queries("sessions") {
        assert_unreadable(coordinator, &query).await;
    }

    sources[0].execute("INSERT INTO plans VALUES (1)").await;
    coordinator.until_rows("TABLE plans").await;
    sources[0].execute("ALTER TABLE plans SET UNLOGGED; INSERT INTO plans VALUES (2)").await;
    until_marked(coordinator, "plans").await;
    assert_unreadable(coordinator, "TABLE plans").await;
    sources[0].execute("ALTER TABLE plans SET LOGGED").await;
    until_followed(&daemon).await;
    assert_eq!(coordinator.execute("SELECT count(*) FROM plans").await, ["2"]);

    // One source gets a partition for a row that the other has in its default partition.
    sources[1].execute("INSERT INTO visits VALUES (2, 2)").await;
    coordinator.until_rows("TABLE visits").await;
    let partition = format!("SET ROLE shop; {PARTITION}; INSERT INTO visits VALUES (1, 1)");
    sources[0].execute(&partition).await;
    coordinator.until_rows("SELECT 1 FROM pg_class WHERE relname = 'visits_0'").await;
    coordinator.until_rows("TABLE visits_0").await;
    for query in queries("visits") {
        let error = error_of(coordinator, &query).await;
        assert!(error.ends_with("lacks the rows of a detached partition"), "{query}: {error}");
    }
    sources[1]
        .execute(&format!(
            "SET ROLE shop; DELETE FROM visits; {PARTITION}; INSERT INTO visits VALUES (2, 2)"
        ))
        .await;
    until_followed(&daemon).await;
    assert_eq!(coordinator.execute("SELECT count(*) FROM visits").await, ["2"]);

    let output = daemon.admin_command(&["promote", "--yes"]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert_eq!(coordinator.execute("SELECT count(*) FROM sessions").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn a_promotion_copies_the_unlogged_rows_of_all_nodes_once() {
    let (cluster, replica) = tokio::join!(Cluster::start(), Postgres::start());
    assert!(cluster.is_real, "set UNTORN_CITUS: the imitation cannot query its shards");
    cluster.create("accounts", false).await;
    for table in ["spread", "everywhere", "local"] {
        cluster.ddl(&format!("CREATE UNLOGGED TABLE {table} (id int)")).await;
        cluster.ddl(&format!("INSERT INTO {table} SELECT generate_series(1, 20)")).await;
    }
    cluster
        .ddl(
            "SELECT create_distributed_table('spread', 'id'), create_reference_table('everywhere')",
        )
        .await;

    let mut daemon = Daemon::new("");
    assert_eq!(run_init(&daemon, init_of(&daemon, &cluster.nodes[..1], &replica)).errors, None);
    daemon.start();
    until_followed(&daemon).await;
    assert_unreadable(&replica, "TABLE spread").await;

    let output = daemon.admin_command(&["promote", "--yes"]);
    assert!(output.status.success(), "{}\n{}", output_text(&output), daemon.log());
    for table in ["spread", "everywhere", "local"] {
        assert_eq!(replica.execute(&format!("SELECT sum(id) FROM {table}")).await, ["210"]);
    }
}
