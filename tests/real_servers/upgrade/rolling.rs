//! An upgrade in the middle of a rolling migration.
//!
//! The older version follows a migration on the first of three shards, and is killed. The second
//! shard migrates while no daemon runs, and the third after the upgrade. The event triggers are
//! replaced in the middle of another migration.
//!
//! With `replica.hold = false`, older versions have followed columns only by their names.

use super::{OldProgram, run_init_again};
use untorn_support::daemon::{Daemon, binary_path};
use untorn_support::installation::{Installation, Variant};
use untorn_support::postgres::Postgres;
use untorn_support::schema::definitions;

const TABLE: &str = "CREATE TABLE orders (id bigint PRIMARY KEY, note text)";
const MIGRATION: &str = "ALTER TABLE orders RENAME note TO memo;
    ALTER TABLE orders ADD paid boolean NOT NULL DEFAULT true";
const LATER_MIGRATION: &str = "ALTER TABLE orders RENAME memo TO label";
/// It names no column that migrates, and gives each shard its own keys.
const INSERT: &str = "INSERT INTO orders
    SELECT inet_server_port() * 1000 + count(*), md5(random()::text) FROM orders";

pub async fn run(old: &OldProgram, hold: bool) {
    let (first, second, third) =
        tokio::join!(Postgres::start(), Postgres::start(), Postgres::start());
    let shards = [first, second, third];
    for shard in &shards {
        shard.execute(&format!("{TABLE}; {INSERT}")).await;
    }
    let Installation { mut daemon, replica, .. } =
        Installation::of_program(&old.path, Variant::Init, &shards).await;
    let replica = replica.expect("a PostgreSQL replica");
    let migrate = async |index: usize, migration: &str| {
        shards[index].execute(&format!("{INSERT}; {migration}; {INSERT}")).await;
        for shard in &shards {
            shard.execute(INSERT).await;
        }
    };

    daemon.add_keys("replica", &format!("hold = {hold}"));
    daemon.start();
    daemon.until_green();
    migrate(0, MIGRATION).await;
    replica.until_rows("SELECT 1 FROM orders HAVING count(*) = 8").await;
    daemon.until_green();
    daemon.kill();
    migrate(1, MIGRATION).await;

    daemon.set_program(&binary_path());
    daemon.start();
    daemon.until_green();
    let log_start = daemon.log().len();
    migrate(2, MIGRATION).await;
    assert_equal(&daemon, &shards, &replica).await;
    if old.has_usable_triggers && hold {
        assert_eq!(daemon.copied_rows(), 0, "the upgrade has copied rows");
        let log = &daemon.log()[log_start..];
        assert!(log.contains("from the stream"), "the older triggers' notes were ignored\n{log}");
    }

    migrate(0, LATER_MIGRATION).await;
    run_init_again(&mut daemon, &shards, &replica);
    migrate(1, LATER_MIGRATION).await;
    migrate(2, LATER_MIGRATION).await;
    assert_equal(&daemon, &shards, &replica).await;
}

async fn assert_equal(daemon: &Daemon, shards: &[Postgres], replica: &Postgres) {
    daemon.until_green();
    let schema = definitions(&shards[0]);
    daemon.until("equal schemas", || (definitions(replica) == schema).then_some(())).await;

    let rows = "SELECT to_jsonb(orders) FROM orders";
    let mut expected = Vec::new();
    for shard in shards {
        expected.extend(shard.execute(rows).await);
    }
    let mut found = replica.execute(rows).await;
    expected.sort();
    found.sort();
    assert_eq!(found, expected);
}
