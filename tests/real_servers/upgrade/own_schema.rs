//! The schema `untorn` that an older version has left becomes equal to a new one, whether this
//! version's `init` or its daemon migrates it.

use super::OldProgram;
use untorn_pg_client::{Target, own_schema};
use untorn_support::daemon::binary_path;
use untorn_support::installation::{Installation, Variant, init_of};
use untorn_support::postgres::{Postgres, execute};

/// Runs this version's `untorn init` beside the older daemon, as the Helm chart does.
pub async fn init_first(old: &OldProgram) {
    let sources = [Postgres::start().await];
    sources[0].execute("CREATE TABLE t (id int PRIMARY KEY); CREATE INDEX old ON t (id)").await;
    let Installation { mut daemon, replica, .. } =
        Installation::of_program(&old.path, Variant::Init, &sources).await;
    let replica = replica.expect("a PostgreSQL replica");
    daemon.start();
    daemon.until_green();

    daemon.set_program(&binary_path());
    let init = init_of(&daemon, &sources, &replica);
    let result = tokio::task::block_in_place(|| init.run(daemon.directory()));
    if old.has_usable_triggers {
        assert_eq!(result.unwrap().errors, None);
        assert_is_latest(&replica).await;
    } else {
        let error = result.err().expect("init has ignored the older daemon").to_string();
        assert!(error.contains("first stop that daemon, or upgrade it"), "{error}");
    }

    // The older daemon still follows, and the newer one finds that column in the ledger.
    sources[0]
        .execute("ALTER TABLE t ADD n int NOT NULL DEFAULT 1; INSERT INTO t VALUES (1)")
        .await;
    replica.until_rows("SELECT 1 FROM t WHERE to_jsonb(t) ? 'n'").await;
    daemon.kill();
    daemon.start();
    daemon.until_green();
    assert_is_latest(&replica).await;
    sources[0].execute("ALTER TABLE t ALTER n DROP NOT NULL; DROP INDEX old").await;
    let is_followed = "SELECT 1 FROM pg_attribute
        WHERE attrelid = 't'::regclass AND attname = 'n' AND NOT attnotnull
            AND to_regclass('old') IS NULL";
    replica.until_rows(is_followed).await;
}

/// Compares the replica's schema `untorn` with one that is created in an empty database.
pub async fn assert_is_latest(replica: &Postgres) {
    replica.execute("CREATE DATABASE new_schema TEMPLATE template0").await;
    let target = Target::parse("new", &replica.url("new_schema"), None).unwrap();
    own_schema::migrate(&mut target.sql().await.unwrap()).await.unwrap();

    let describe = include_str!("own_schema.sql");
    let expected = execute(&replica.connect_to("new_schema").await, describe).await;
    assert_eq!(replica.execute(describe).await, expected);
    replica.execute("DROP DATABASE new_schema WITH (FORCE)").await;
}
