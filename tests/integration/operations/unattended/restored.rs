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
    let schema = "CREATE TABLE t (id int PRIMARY KEY); GRANT SELECT, UPDATE ON t TO PUBLIC";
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
    let restored = servers.restore(&site.replica, Scope::Table("t")).await.unwrap();
    execute(&restored, WRITE).await;
    // The application may not create a trigger on the table, so its code must not run as one.
    let imitation = "CREATE SCHEMA untorn_notes_guard;
        GRANT USAGE ON SCHEMA untorn_notes_guard TO PUBLIC;
        CREATE FUNCTION untorn_notes_guard.reject(oid) RETURNS void IMMUTABLE LANGUAGE plpgsql
            AS 'BEGIN RAISE division_by_zero; END'";
    execute(&restored, &format!("{imitation}; {WRITE}")).await;
    let restored = servers.restore(&site.replica, Scope::WithoutUntorn).await.unwrap();
    execute(&restored, WRITE).await;
    // The database may become a source with a way back, which has such a schema too.
    execute(&restored, &format!("CREATE SCHEMA untorn; {WRITE}")).await;

    execute(&replica, &format!("{ACCEPT_AS_IN_0_3_0}; {WRITE}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_gets_its_trigger_in_the_transaction_that_creates_it() {
    let site = Site::start(1, "CREATE TABLE t (id int PRIMARY KEY)").await;
    let watch = "CREATE TABLE created (xid xid8, kind text, name text);
        CREATE FUNCTION note() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO public.created SELECT pg_current_xact_id(), command_tag, object_identity
            FROM pg_event_trigger_ddl_commands(); END $$;
        CREATE EVENT TRIGGER note ON ddl_command_end EXECUTE FUNCTION note();
        ALTER EVENT TRIGGER note ENABLE ALWAYS";
    site.replica.execute(watch).await;
    let create = "CREATE TABLE empty (id int PRIMARY KEY);
        CREATE TABLE filled (id int PRIMARY KEY); INSERT INTO filled VALUES (1)";
    site.sources[0].execute(create).await;

    for table in ["public.empty", "public.filled"] {
        let xids = format!(
            "SELECT xid FROM created WHERE kind = 'CREATE TABLE' AND name = '{table}' LIMIT 1"
        );
        let xid = &site.replica.until_rows(&xids).await[0];
        let triggers = format!(
            "SELECT kind FROM created WHERE xid = '{xid}' AND name = 'untorn_guard on {table}'"
        );
        assert_eq!(site.replica.execute(&triggers).await, ["CREATE TRIGGER"], "{table}");
    }
}
