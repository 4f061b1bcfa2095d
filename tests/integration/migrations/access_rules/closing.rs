//! If the replica cannot apply an access rule, it denies access before any newer row is visible. An
//! object to which access is denied in this way is *closed*.

use super::{LOG, count_as};
use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use crate::operations::green::until_true;
use untorn_support::postgres::execute;

/// A table that `ann` may read. The server's port makes the key unique among the shards.
const PAY: &str =
    "CREATE ROLE ann; CREATE ROLE bob; CREATE TABLE pay (id int PRIMARY KEY, who text);
    INSERT INTO pay VALUES (inet_server_port(), 'ann'); GRANT SELECT ON pay TO ann";
const OWN_ROWS: &str = "ALTER TABLE pay ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON pay USING (who = session_user)";
/// A row that the policy `OWN_ROWS` hides from every role.
const SECRET: &str = "INSERT INTO pay VALUES (1, 'secret')";

#[tokio::test(flavor = "multi_thread")]
async fn the_objects_of_a_new_owner_are_closed_until_init_runs_again() {
    let mut site = Site::start_beside(
        &format!(
            "{PAY}; CREATE ROLE former; CREATE ROLE analyst IN ROLE pg_read_all_data; ALTER TABLE pay OWNER TO former;
             CREATE VIEW report AS TABLE pay; CREATE VIEW summary AS TABLE report; GRANT SELECT ON report, summary TO bob;
             CREATE FUNCTION listed() RETURNS SETOF text LANGUAGE sql SECURITY DEFINER AS 'SELECT who FROM REPORT'"
        ),
        "CREATE ROLE auditor BYPASSRLS",
    )
    .await;
    site.replica.execute("GRANT SELECT ON pay TO auditor").await;

    // untorn's role is not a member of the new owner, so it cannot follow this migration. No role
    // of the source may then read the rows, directly or indirectly.
    let migration = format!(
        "CREATE ROLE payroll; ALTER TABLE pay OWNER TO payroll, FORCE ROW LEVEL SECURITY;
         ALTER VIEW report OWNER TO payroll; {OWN_ROWS}; {SECRET}"
    );
    site.deliver(0, &migration).await;
    let reads = [
        ("ann", "pay"),
        ("former", "pay"),
        ("analyst", "pay"),
        ("analyst", "report"),
        ("analyst", "summary"),
        ("bob", "report"),
        ("bob", "summary"),
        ("bob", "listed()"),
    ];
    for (role, from) in reads {
        assert_eq!(
            count_as(&site.replica, role, from).await.unwrap_or(0),
            0,
            "{role} reads {from}"
        );
    }
    // A role that exists only at the replica keeps its access.
    assert_eq!(count_as(&site.replica, "auditor", "pay").await, Some(2));
    site.until_trouble("access-denied").await;

    // A migration of only the dependent view must not open it.
    site.deliver(0, "COMMENT ON VIEW summary IS 'all'").await;
    assert_eq!(count_as(&site.replica, "bob", "summary").await, None);
    site.until_warning("not a member of its owner").await;

    // After `init`, every role reads as much as at the source.
    site.init_again().await;
    for (role, from) in reads {
        assert_eq!(
            count_as(&site.replica, role, from).await,
            count_as(&site.sources[0], role, from).await,
            "{role} reads {from}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_blocks_a_migration_keeps_no_old_definition_open() {
    let objects = "CREATE VIEW narrowed AS TABLE pay; CREATE VIEW dropped AS TABLE pay; GRANT SELECT ON narrowed, dropped TO ann, bob;
        CREATE FUNCTION allowed() RETURNS boolean RETURN true; CREATE TABLE docs AS SELECT 1 AS id; GRANT SELECT ON docs TO bob;
        ALTER TABLE docs ENABLE ROW LEVEL SECURITY; CREATE POLICY allowed ON docs USING (allowed())";
    // With event triggers, the rows would wait for the reader.
    let tables = format!("{LOG}; {PAY}; {objects}; ALTER ROLE bob LOGIN");
    let site = Site::start_with(1, &tables, POLLING).await;
    site.replica.execute("ALTER ROLE bob LOGIN").await;

    // The reader's lock keeps the old, wider definitions in place while the secret row arrives.
    let reader = site.replica.connect().await;
    execute(&reader, "BEGIN; TABLE narrowed; TABLE dropped").await;
    let migration =
        "CREATE OR REPLACE VIEW narrowed AS SELECT * FROM pay WHERE who = 'ann'; DROP VIEW dropped;
        CREATE OR REPLACE FUNCTION allowed() RETURNS boolean RETURN false";
    site.deliver(0, &format!("{migration}; {SECRET}")).await;
    for from in ["narrowed", "dropped"] {
        assert_eq!(count_as(&site.replica, "bob", from).await, None, "{from}");
    }
    // The table is closed until its policy's function, which nobody has locked, is replaced.
    assert_eq!(count_as(&site.replica, "bob", "docs").await.unwrap_or(0), 0);
    // `ann` keeps the view, because she may read its table anyway.
    assert_eq!(count_as(&site.replica, "ann", "narrowed").await, Some(2));
    site.until_trouble("access-denied").await;

    // Without the lock, the new definitions apply.
    drop(reader);
    until_followed(&site.daemon).await;
    assert_eq!(count_as(&site.replica, "bob", "narrowed").await, Some(1));
    assert_eq!(count_as(&site.replica, "bob", "docs").await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_partition_is_not_read_through_its_former_parent() {
    let tables = "CREATE ROLE ann; CREATE TABLE pay (id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE open PARTITION OF pay FOR VALUES IN (1);
        CREATE TABLE secret PARTITION OF pay FOR VALUES IN (2);
        CREATE VIEW report AS TABLE pay; GRANT SELECT ON pay, report, open TO ann";
    let site = Site::start(2, &format!("{LOG}; {tables}")).await;

    // The replica detaches a partition with the last shard. `ann` may read the first one anyway.
    site.deliver(0, "ALTER TABLE pay DETACH PARTITION open").await;
    assert_eq!(count_as(&site.replica, "ann", "pay").await, Some(0));
    let detach = "ALTER TABLE pay DETACH PARTITION secret";
    site.deliver(0, &format!("{detach}; INSERT INTO secret VALUES (2)")).await;
    for from in ["pay", "report"] {
        assert_eq!(count_as(&site.replica, "ann", from).await, None, "{from}");
    }
    site.until_trouble("access-denied").await;

    site.deliver(1, &format!("{detach}; ALTER TABLE pay DETACH PARTITION open")).await;
    until_followed(&site.daemon).await;
    for from in ["pay", "report"] {
        assert_eq!(count_as(&site.replica, "ann", from).await, Some(0), "{from}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_privilege_on_an_extensions_table_is_revoked() {
    let table = "CREATE EXTENSION citext; CREATE TABLE config (id int PRIMARY KEY);
        CREATE FUNCTION listed() RETURNS int LANGUAGE sql SECURITY DEFINER AS 'SELECT 1';
        ALTER EXTENSION citext ADD TABLE config; ALTER EXTENSION citext ADD FUNCTION listed";
    let grants = "CREATE ROLE ann; CREATE ROLE bob; GRANT SELECT ON config TO ann, bob";
    let site = Site::start_beside(&format!("{table}; {grants}"), table).await;
    assert_eq!(count_as(&site.replica, "ann", "config").await, Some(0));

    let revoke = "REVOKE ALL ON config FROM ann; REVOKE ALL ON FUNCTION listed FROM PUBLIC";
    site.deliver(0, &format!("{revoke}; INSERT INTO config VALUES (1)")).await;
    assert_eq!(count_as(&site.replica, "ann", "config").await, None);
    assert_eq!(count_as(&site.replica, "ann", "listed()").await, None);
    assert_eq!(count_as(&site.replica, "bob", "config").await, Some(1));
    until_followed(&site.daemon).await;

    // Without the function, the rows wait for an administrator.
    site.replica.execute("DROP FUNCTION untorn.change_role").await;
    let arrived = site.commit_logged(0, "REVOKE ALL ON config FROM bob").await;
    let problem = site.until_trouble("access-exceeded").await;
    assert!(site.replica.execute(&arrived).await.is_empty());
    site.replica.execute(problem["sql"].as_str().unwrap()).await;
    site.replica.until_rows(&arrived).await;
    assert_eq!(count_as(&site.replica, "bob", "config").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_wait_for_the_lock_if_a_role_needs_no_privilege() {
    let site = Site::start_beside(&format!("{PAY}; GRANT pg_read_all_data TO bob"), "").await;

    // No revocation on the table can shut out a member of `pg_read_all_data`. The rows must
    // therefore wait until the policy can be created.
    let reader = site.replica.connect().await;
    execute(&reader, "BEGIN; TABLE pay").await;
    let arrived = site.commit_logged(0, &format!("{OWN_ROWS}; {SECRET}")).await;
    site.until_trouble("replica-unavailable").await;
    assert!(site.replica.execute(&arrived).await.is_empty());

    drop(reader);
    site.replica.until_rows(&arrived).await;
    assert_eq!(count_as(&site.replica, "bob", "pay").await, Some(0));
    until_followed(&site.daemon).await;
    assert_eq!(count_as(&site.replica, "ann", "pay").await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_restricts_access_while_a_migration_is_blocked() {
    let site = Site::start_with(1, PAY, POLLING).await;
    let reader = site.replica.connect().await;
    execute(&reader, "BEGIN; TABLE pay").await;
    site.sources[0].execute(OWN_ROWS).await;
    until_true(&site.replica, "SELECT NOT has_table_privilege('ann', 'pay', 'SELECT')").await;

    drop(reader);
    until_followed(&site.daemon).await;
    assert_eq!(count_as(&site.replica, "ann", "pay").await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_has_only_what_all_shards_give_it() {
    let mut site = Site::start(2, &format!("{LOG}; {PAY}; GRANT SELECT ON log TO bob")).await;
    site.deliver(0, "GRANT SELECT ON pay TO bob").await;
    assert_eq!(count_as(&site.replica, "bob", "pay").await, None);
    site.deliver(1, "GRANT SELECT (id) ON pay TO bob").await;
    until_true(&site.replica, "SELECT has_column_privilege('bob', 'pay', 'id', 'SELECT')").await;
    assert_eq!(count_as(&site.replica, "bob", "pay WHERE who > ''").await, None);

    // The migration cannot run without the other server, but the revocation must.
    site.sources[1].kill();
    site.deliver(0, &format!("REVOKE ALL ON pay FROM ann; {SECRET}")).await;
    assert_eq!(count_as(&site.replica, "ann", "pay").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_wait_for_a_revocation_that_untorn_may_not_make_until_a_promotion() {
    let mut site = Site::start_beside(&format!("{PAY}; GRANT SELECT ON pay TO bob"), "").await;

    // untorn no longer owns the table, so the rows wait until an administrator runs the remedy.
    site.replica
        .execute("ALTER TABLE pay OWNER TO postgres; GRANT ALL ON pay TO untorn_writer")
        .await;
    let arrived = site.commit_logged(0, &format!("REVOKE ALL ON pay FROM ann; {SECRET}")).await;
    let problem = site.until_trouble("access-exceeded").await;
    assert!(site.replica.execute(&arrived).await.is_empty());
    site.replica.execute(problem["sql"].as_str().unwrap()).await;
    site.replica.until_rows(&arrived).await;
    assert_eq!(count_as(&site.replica, "ann", "pay").await, None);
    until_followed(&site.daemon).await;

    // A promotion applies the waiting rows even without the revocation.
    let arrived = site.commit_logged(0, "REVOKE ALL ON pay FROM bob").await;
    site.until_trouble("access-exceeded").await;
    site.sources[0].kill();
    let promoted = site.daemon.admin_command(&["promote", "--accept-loss"]);
    assert_eq!(site.replica.execute(&arrived).await, ["1"], "{promoted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn default_privileges_and_other_grantors_leave_nothing_open() {
    let delegation =
        "GRANT SELECT ON pay TO lead WITH GRANT OPTION; SET ROLE lead; GRANT SELECT ON pay TO bob";
    let site = Site::start_beside(
        &format!("{PAY}; CREATE ROLE web; CREATE ROLE lead; {delegation}"),
        "CREATE ROLE web; CREATE ROLE reports; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO web, reports",
    )
    .await;
    site.replica.execute("ALTER DEFAULT PRIVILEGES FOR ROLE untorn_writer GRANT SELECT ON TABLES TO web, reports").await;
    // untorn's role has created the table, so the administrator's default privileges have not
    // applied.
    assert_eq!(count_as(&site.replica, "reports", "pay").await, None);
    site.replica.execute("GRANT SELECT ON pay TO reports").await;
    // Version 0.2.0 has restored privileges with their grantors.
    site.replica.execute(delegation).await;

    // `web` is a role of the source, so default privileges must give it nothing. `reports` exists
    // only at the replica, and keeps what it gets.
    let migration = "CREATE TABLE later (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY); INSERT INTO later DEFAULT VALUES;
        GRANT SELECT ON later_id_seq TO ann; SET ROLE lead; REVOKE SELECT ON pay FROM bob";
    site.deliver(0, migration).await;
    assert_eq!(count_as(&site.replica, "bob", "pay").await, None);
    for table in ["pay", "later"] {
        assert_eq!(count_as(&site.replica, "web", table).await, None, "{table}");
        assert_eq!(count_as(&site.replica, "reports", table).await, Some(1), "{table}");
    }
    until_followed(&site.daemon).await;
    assert_eq!(count_as(&site.replica, "ann", "later_id_seq").await, Some(1));

    // An administrator's explicit grant survives later migrations.
    site.replica.execute("GRANT SELECT ON later TO web").await;
    site.deliver(0, "GRANT SELECT ON later TO bob").await;
    until_followed(&site.daemon).await;
    assert_eq!(count_as(&site.replica, "web", "later").await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn untorns_own_tables_do_not_bypass_row_security() {
    let mut site =
        Site::start_beside(&format!("{PAY}; {OWN_ROWS}; GRANT pg_read_all_data TO bob"), "").await;

    // The prepared transaction keeps the secret row staged in the transaction log's database.
    site.sources[0].execute(&format!("BEGIN; {SECRET}; PREPARE TRANSACTION 'open'")).await;
    site.deliver(0, "SELECT").await;
    let log = site.replica.connect_to("untorn_log").await;
    let protected = "SET ROLE bob; SELECT count(*), bool_and(row_security_active(oid)), has_database_privilege('untorn_log', 'CONNECT')
        FROM pg_class WHERE relname IN ('entry', 'part')";
    assert_eq!(execute(&log, protected).await, ["4|t|f"]);

    // The promotion lists the lost row in `untorn.missing`, which takes an explicit grant to read.
    site.sources[0].kill();
    assert!(site.daemon.admin_command(&["promote", "--accept-loss"]).status.success());
    assert_eq!(count_as(&site.replica, "bob", "untorn.missing").await, Some(0));
    site.replica.execute("GRANT SELECT ON untorn.missing TO bob").await;
    assert_eq!(count_as(&site.replica, "bob", "untorn.missing").await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_without_its_owner_does_not_lend_the_privileges_of_untorn() {
    let view = "CREATE VIEW v AS TABLE pay; ALTER VIEW v OWNER TO ann";
    let site =
        Site::start_beside(&format!("{PAY}; {OWN_ROWS}; {view}"), "CREATE ROLE reports").await;
    site.replica.execute("GRANT SELECT ON v TO reports").await;
    site.deliver(0, &format!("ALTER VIEW v OWNER TO bob; {SECRET}")).await;
    assert_eq!(count_as(&site.replica, "reports", "v").await, None);
    site.until_trouble("access-denied").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_migration_closes_nothing() {
    let site = Site::start_beside(
        &format!("{PAY}; CREATE VIEW v AS TABLE pay; GRANT SELECT ON v TO bob"),
        "",
    )
    .await;
    for migration in [OWN_ROWS, "CREATE OR REPLACE VIEW v AS TABLE pay LIMIT 1", "DROP VIEW v"] {
        site.deliver(0, migration).await;
        until_followed(&site.daemon).await;
    }
    assert!(!site.daemon.log().contains("denied access"), "{}", site.daemon.log());
}
