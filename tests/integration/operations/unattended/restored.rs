//! A replica's dump has the triggers that reject writes. They must not outlive that replica.

use super::dumps::{RestoreServers, Scope};
use super::site::Site;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use untorn_support::postgres::execute;

const WRITE: &str = "UPDATE t SET id = id";
const ACCEPT_AS_IN_0_3_0: &str = "CREATE OR REPLACE FUNCTION untorn.guard() RETURNS trigger
    LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'";

async fn assert_rejected(session: &Client) {
    let error = session.batch_execute(WRITE).await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::READ_ONLY_SQL_TRANSACTION), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_replica_itself_rejects_writes() {
    let schema = "CREATE TABLE t (id int PRIMARY KEY); GRANT ALL ON t TO PUBLIC";
    let mut site = Site::start(1, schema).await;
    site.stop();
    let sections = site.daemon.sections();
    site.daemon.add_keys("replica", "reject_writes = false");
    site.launch();
    site.stop();
    let older = site.replica.connect().await;
    execute(&older, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    site.daemon.reconfigure(&sections);
    site.launch();
    site.stop();

    let replica = site.replica.connect().await;
    assert_rejected(&replica).await;
    // This snapshot shows the functions as they were while writes were accepted.
    assert_rejected(&older).await;

    let servers = RestoreServers::start([site.replica.programs().to_owned()].into()).await;
    let restored = servers.restore(&site.replica, Scope::WithoutUntorn).await.unwrap();
    execute(&restored, WRITE).await;
    // The database may become a source with a way back, which has such a schema too.
    execute(&restored, &format!("CREATE SCHEMA untorn; {WRITE}")).await;

    execute(&replica, &format!("{ACCEPT_AS_IN_0_3_0}; {WRITE}")).await;
}
