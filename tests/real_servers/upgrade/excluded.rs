//! After an upgrade, and before `untorn init` is repeated, a column has an excluded name only within
//! one transaction. It must never reach the replica, whichever version has installed the triggers.

use super::{OldProgram, run_init_again};
use untorn_support::daemon::binary_path;
use untorn_support::installation::{Installation, Variant};
use untorn_support::postgres::Postgres;

const TABLE: &str = "CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users VALUES (1)";
const MIGRATION: &str = "BEGIN;
    ALTER TABLE users ADD password text;
    ALTER TABLE users RENAME password TO hash;
    INSERT INTO users VALUES (2, 'secret');
    COMMIT";

pub async fn run(old: &OldProgram) {
    let sources = [Postgres::start().await];
    sources[0].execute(TABLE).await;
    let Installation { mut daemon, replica, .. } =
        Installation::of_program(&old.path, Variant::Init, &sources).await;
    let replica = replica.expect("a PostgreSQL replica");
    let assert_only_ids = async |count: usize| {
        replica.until_rows(&format!("SELECT 1 FROM users HAVING count(*) = {count}")).await;
        let rows = replica.execute("SELECT to_jsonb(users) FROM users ORDER BY id").await;
        assert_eq!(rows, Vec::from_iter((1..=count).map(|id| format!(r#"{{"id": {id}}}"#))));
    };

    daemon.add_keys("source", "exclude_columns = ['users.password']");
    daemon.start();
    daemon.until_green();
    daemon.kill();

    daemon.set_program(&binary_path());
    daemon.start();
    daemon.until_green();
    sources[0].execute(MIGRATION).await;
    daemon.until_green();
    assert_only_ids(2).await;

    run_init_again(&mut daemon, &sources, &replica);
    sources[0].execute("INSERT INTO users VALUES (3, 'secret')").await;
    daemon.until_green();
    assert_only_ids(3).await;
}
