//! Planned switchovers with one source.

use super::Site;
use super::application::{connect, order};
use crate::migrations::unreadable::assert_unreadable;
use untorn_support::daemon::Daemon;
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::by_hand;

const AUDITED: &str = "CREATE TABLE audit (what text);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO public.audit VALUES (NEW.item); RETURN NULL; END';
    CREATE TRIGGER audit AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION audit();
    ALTER TABLE orders ENABLE ALWAYS TRIGGER audit;
    CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM orders";

/// A migration that the old primary runs after the promotion, so that it is not replicated.
const STRANDED: &str = "CREATE TABLE stranded (id serial PRIMARY KEY, n int REFERENCES orders); INSERT INTO stranded (n) VALUES (1)";

/// Counts the slots, active publications and enabled event triggers. Only a primary may have any.
const ACTIVITY: &str = "SELECT (SELECT count(*) FROM pg_replication_slots), (SELECT count(*) FROM pg_publication WHERE pubinsert),
    (SELECT count(*) FROM pg_event_trigger WHERE evtenabled <> 'D')";

async fn as_application(server: &Postgres, sql: &str) -> Vec<String> {
    execute(&connect(server.port()).await.unwrap(), sql).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_application_migrates_on_each_side_and_nothing_is_copied() {
    let mut site = Site::start(AUDITED).await;
    assert_eq!(site.replica.execute(ACTIVITY).await, ["0|0|0"]);
    assert_eq!(order(&site.sources[0]).await, Ok(1));

    for turn in 1..=3 {
        site.run(&format!("init {}", site.servers()), 0, "nothing to change");
        site.run("switchover --lock-out", 0, "done: the primary is");
        assert_eq!(site.daemon.copied_rows(), 0);
        // The direction is recorded on the servers, so it survives the loss of the data directory.
        if turn == 1 {
            site.daemon.kill();
            std::fs::remove_dir_all(site.daemon.data()).unwrap();
            site.launch();
        }

        // The sides have swapped their parts, and the IDs continue without a gap.
        let mut servers = [&site.sources[0], &site.replica];
        servers.rotate_left(turn % 2);
        let [primary, replica] = servers;
        assert_eq!(primary.execute(ACTIVITY).await, ["1|1|6"]);
        assert_eq!(replica.execute(ACTIVITY).await, ["0|0|0"]);
        assert_eq!(order(primary).await, Ok(i64::try_from(turn).unwrap() + 1));

        let migration = format!(
            "ALTER TABLE orders ADD c{turn} int DEFAULT 7; CREATE TABLE t{turn} (n int); INSERT INTO t{turn} VALUES (1);
             UPDATE t{turn} SET n = 2; DROP TABLE IF EXISTS t{}; UPDATE audit SET what = 'seen'; REFRESH MATERIALIZED VIEW totals",
            turn - 1
        );
        as_application(primary, &migration).await;
        site.verify();
        assert_eq!(site.daemon.copied_rows(), 0);
        replica.until_rows(&format!("SELECT count FROM totals WHERE count = {}", turn + 1)).await;

        // The primary has ENABLE ALWAYS and GENERATED ALWAYS, and the other side is locked.
        let details = "SELECT tgenabled, attidentity FROM pg_trigger JOIN pg_attribute ON (attrelid, attnum) = (tgrelid, 1) WHERE tgname = 'audit'";
        assert_eq!(primary.execute(details).await, ["A|a"]);
        assert!(order(replica).await.unwrap_err().contains("permission denied for database"));
    }

    // Unlocking the old primary must not undo a later revocation, or allow writes.
    site.replica.execute("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC").await;
    site.verify();
    site.run("switchover --unlock", 0, "no longer locked out of shard-a");
    assert_eq!(
        site.sources[0]
            .execute("SELECT has_database_privilege('public', 'postgres', 'CONNECT')")
            .await,
        ["f"]
    );
    assert_eq!(order(&site.sources[0]).await.unwrap_err(), "table orders is a replica");
    site.run("switchover --to nowhere", 1, "must name exactly one");

    // Uninstalling leaves nothing behind, and both sides writable.
    site.daemon.kill();
    site.run(&format!("uninstall {}", site.servers()), 0, "done");
    let remains = "SELECT name FROM (SELECT rolname FROM pg_roles UNION SELECT datname FROM pg_database
        UNION SELECT nspname FROM pg_namespace UNION SELECT pubname FROM pg_publication
        UNION SELECT slot_name FROM pg_replication_slots UNION SELECT tgname FROM pg_trigger) n (name) WHERE name ~ 'untorn'";
    for server in [&site.sources[0], &site.replica] {
        assert_eq!(server.execute(remains).await, [""; 0]);
        order(server).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_installation_gets_a_way_back_and_refusals_change_nothing() {
    let mut site =
        Site::prepare(&["RESET ROLE; CREATE TABLE rates (id int PRIMARY KEY)"], &[]).await;
    site.launch();

    // A way back needs another `init`, and then a restart.
    site.run("switchover", 1, "run `untorn init` again with --way-back");
    site.run(&format!("init {} --way-back", site.servers()), 0, "restart untorn afterward");
    assert_eq!(order(&site.sources[0]).await, Ok(1));
    site.verify();
    site.run("switchover", 1, "restart it");
    site.daemon.kill();
    site.launch();

    let source = &site.sources[0];
    let replica = &site.replica;
    let swapped = format!("init {} --to {} --yes", replica.url("postgres"), source.url("postgres"));
    site.run(&swapped, 1, "");
    site.run("switchover --check", 1, "add --administrator");
    site.run("rejoin", 0, "nothing to do");

    let switchover = format!(
        "switchover --administrator {} --administrator {}",
        source.url("postgres"),
        replica.url("postgres")
    );

    // Each of these prevents the switchover: a large object whose OID is taken, a superuser's
    // session, a client without `--lock-out`, and a prepared transaction.
    as_application(
        source,
        "SELECT lo_from_bytea(1, 'east'); CREATE UNLOGGED TABLE cache AS SELECT 'east' AS body",
    )
    .await;
    replica.execute("SELECT lo_create(1)").await;
    site.run(&switchover, 1, "SELECT lo_unlink(1)");
    replica.execute("SELECT lo_unlink(1)").await;
    let superuser = source.connect().await;
    site.run(&format!("{switchover} --lock-out"), 1, "an administrator cannot be locked out");
    drop(superuser);
    let client = connect(source.port()).await.unwrap();
    site.run(&format!("{switchover} --timeout 5s"), 1, "clients are connected to shard-a: app");
    execute(&client, "BEGIN; INSERT INTO orders DEFAULT VALUES; PREPARE TRANSACTION 'open'").await;
    site.run(
        &format!("{switchover} --timeout 5s --lock-out"),
        1,
        "the application can connect to shard-a again",
    );
    as_application(source, "COMMIT PREPARED 'open'").await;

    // An administrator's own lock-out reaches neither the new primary nor, after the return, the
    // old one.
    source.execute("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC, app").await;
    site.run(&switchover, 0, "done");
    assert_eq!(order(replica).await, Ok(3));
    let unsent = "SELECT body, encode(lo_get(1), 'escape') FROM cache";
    assert_eq!(replica.execute(unsent).await, ["east|east"]);
    as_application(replica, "SELECT lo_put(1, 0, 'we'); UPDATE cache SET body = 'west'").await;
    source.until_rows("SELECT 1 FROM pg_statistic_ext").await;
    assert_unreadable(source, "TABLE cache").await;
    site.run(&format!("{switchover} --to shard-a"), 0, "done");
    assert_eq!(source.execute(unsent).await, ["west|west"]);
    site.run(&format!("{switchover} --to shard-a"), 0, "the primary is already shard-a");
    assert_eq!(order(source).await, Ok(4));
    assert_eq!(order(replica).await.unwrap_err(), "table orders is a replica");
    assert_eq!(
        source.execute("SELECT tableowner FROM pg_tables WHERE tablename = 'rates'").await,
        ["postgres"]
    );
    site.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejoin_rewrites_only_what_differs_after_both_sides_have_migrated() {
    let mut site = Site::start(
        "INSERT INTO orders (item) SELECT 'pen' FROM generate_series(1, 2000);
        CREATE TABLE old (id int PRIMARY KEY); CREATE TABLE notes AS SELECT 'kept' AS body",
    )
    .await;

    site.sources[0].kill();
    site.run("promote --accept-loss", 0, "promoted at");
    site.run("rejoin", 1, "needs both sides");

    // The sides diverge: first the promoted replica changes, and then the returning old primary.
    as_application(
        &site.replica,
        "UPDATE orders SET item = 'ink' WHERE id = 1; ALTER TABLE orders ADD article text;
        ALTER TABLE notes RENAME body TO text;
        DROP TABLE old; CREATE TABLE new AS SELECT 1 AS n",
    )
    .await;
    site.sources[0].start_server().await;
    let source = &site.sources[0];
    as_application(source, &format!("DELETE FROM orders WHERE id = 2; {STRANDED}")).await;
    as_application(source, "BEGIN; DELETE FROM orders WHERE id = 3; PREPARE TRANSACTION 'open'")
        .await;

    // `xmin` and `ctid` will show that the rejoin has left the equal rows alone.
    let versions = "SELECT xmin, ctid FROM orders WHERE id > 3 ORDER BY id";
    let before = source.execute(versions).await;
    site.run("rejoin", 1, "ROLLBACK PREPARED 'open'");
    site.run("switchover --unlock", 1, "both sides would accept writes");
    source.execute("ROLLBACK PREPARED 'open'").await;
    site.run("rejoin", 0, "never arrived; shard-a keeps it as untorn.missing_table_");
    site.run(
        &format!("promote --administrator {}", site.replica.url("postgres")),
        1,
        "this would promote another one",
    );

    // The new primary can create the stranded table itself. The old primary's lost changes are
    // listed.
    as_application(&site.replica, STRANDED).await;
    site.verify();
    assert_eq!(source.execute(versions).await, before);
    let tables = |list: &str| format!("SELECT table_name FROM untorn.{list} ORDER BY 1");
    assert_eq!(
        site.replica.execute(&tables("missing")).await,
        ["public.orders", "public.stranded"]
    );

    // The list survives the switch back, under another name.
    site.run("switchover", 0, "done: the primary is shard-a");
    as_application(source, "UPDATE new SET n = 2; INSERT INTO orders (article) VALUES ('pad')")
        .await;
    site.verify();
    assert_eq!(site.replica.execute(&tables("missing_1")).await.len(), 2);

    site.run("promote", 0, "locked the application out of shard-a");
    assert!(order(source).await.unwrap_err().contains("permission denied for database"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_file_still_works_after_a_lock_out_by_hand() {
    let mut site = Site::prepare(&["INSERT INTO orders DEFAULT VALUES"], &["--with-logins"]).await;
    site.launch();
    let source = &site.sources[0];
    let replica = &site.replica;

    // Set up the way back by hand, with its own role and configuration file.
    replica.execute("CREATE ROLE back LOGIN REPLICATION BYPASSRLS IN ROLE pg_read_all_data; CREATE PUBLICATION untorn FOR ALL TABLES").await;
    source.execute("CREATE ROLE back LOGIN BYPASSRLS IN ROLE app; GRANT SET ON PARAMETER session_replication_role TO back;
        GRANT CONNECT ON DATABASE postgres TO untorn_reader; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC").await;
    replica
        .until_rows(
            "SELECT true FROM pg_database, aclexplode(datacl) WHERE grantee = 'back'::regrole",
        )
        .await;

    let sections = by_hand(source, std::slice::from_ref(replica), "follow_schema = true\n");
    let mut back = Daemon::new(&sections.replace("postgres@", "back@"));
    site.run(
        &format!("switchover --back {}", back.config().display()),
        0,
        "applications can write",
    );

    site.daemon.kill();
    back.start();
    as_application(
        replica,
        "ALTER TABLE orders ADD note text; INSERT INTO orders (note) VALUES ('new')",
    )
    .await;
    back.until_green();
    assert_eq!(source.execute("SELECT id FROM orders WHERE note = 'new'").await, ["2"]);
}
