//! Roles, memberships and the privilege to connect.

use super::{LOG, count_as};
use crate::migrations::follow_schema::{Site, until_followed};
use crate::operations::green::until_true;

const STAFF: &str = "CREATE ROLE staff; CREATE ROLE ann LOGIN IN ROLE staff";
const DOCS: &str = "CREATE TABLE docs AS SELECT 1 AS id; GRANT SELECT ON docs TO staff";

#[tokio::test(flavor = "multi_thread")]
async fn roles_follow_and_the_administrators_grants_stay() {
    let site = Site::start_beside(
        &format!(
            "{STAFF}; {DOCS}; CREATE ROLE bob; CREATE ROLE unrelated; ALTER ROLE ann BYPASSRLS"
        ),
        &format!("{STAFF}; CREATE ROLE bob IN ROLE staff"),
    )
    .await;
    let source = &site.sources[0];

    // A new member arrives, but without LOGIN. Its name needs every kind of quoting.
    let odd = r#""Zoë's ""$$; role""#;
    source.execute(&format!("CREATE ROLE {odd} LOGIN IN ROLE staff")).await;
    site.replica
        .until_rows("SELECT 1 FROM pg_roles WHERE rolname ~ '^Zo' AND NOT rolcanlogin")
        .await;
    assert_eq!(count_as(&site.replica, odd, "docs").await, Some(1));

    // A blocked row does not delay a revocation.
    let blocker = site.replica.connect().await;
    blocker.batch_execute("BEGIN; LOCK log IN SHARE MODE").await.unwrap();
    site.commit_logged(0, "SELECT").await;
    source
        .execute(&format!(
            "REVOKE staff FROM ann; ALTER ROLE ann NOLOGIN NOBYPASSRLS; DROP ROLE {odd}"
        ))
        .await;
    until_true(&site.replica, "SELECT NOT pg_has_role('ann', 'staff', 'MEMBER')").await;
    let remaining = "SELECT rolname, rolcanlogin, rolbypassrls FROM pg_roles WHERE rolname ~ '^(ann|Zo|unrelated)'";
    assert_eq!(site.replica.execute(remaining).await, ["ann|f|f"]);
    // Only the replica's administrator made `bob` a member, so he remains one.
    assert_eq!(count_as(&site.replica, "bob", "docs").await, Some(1));

    drop(blocker);
    source.execute("ALTER ROLE ann LOGIN").await;
    let can_log_in = "rolcanlogin FROM pg_roles WHERE rolname = 'ann'";
    until_true(&site.replica, &format!("SELECT {can_log_in}")).await;

    source.execute("ALTER ROLE ann CONNECTION LIMIT 0").await;
    until_true(&site.replica, &format!("SELECT NOT {can_log_in}")).await;
    source.execute("ALTER ROLE ann CONNECTION LIMIT 5").await;
    until_true(&site.replica, &format!("SELECT {can_log_in}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_daemon_gives_no_role_access_outside_its_database() {
    let site = Site::start_beside(
        &format!("{STAFF}; CREATE ROLE admins; CREATE ROLE elsewhere"),
        "CREATE ROLE admins CREATEROLE; CREATE ROLE elsewhere; GRANT CREATE ON DATABASE template1 TO elsewhere;
         CREATE ROLE own; GRANT CREATE ON DATABASE template1 TO own; CREATE ROLE own_member IN ROLE own; CREATE ROLE ann",
    )
    .await;

    // As untorn's role, request changes that the function must refuse with
    // `insufficient_privilege`.
    let session = site.replica.connect().await;
    session.batch_execute("SET SESSION AUTHORIZATION untorn_writer").await.unwrap();
    let grants =
        ["postgres", "admins", "elsewhere", "own", "untorn_writer", "pg_read_server_files"]
            .map(|group| ("GRANT", "ann", group));
    let others = [
        ("REVOKE", "own_member", "own"),
        ("LOGIN", "own", "nothing"),
        ("NOLOGIN", "postgres", "nothing"),
        ("NOLOGIN", "postgres", "staff"),
        ("DROP", "ann", "nothing"),
        ("SUPERUSER", "ann", "nothing"),
        ("BYPASSRLS", "ann", "nothing"),
        (r#"SET {"name": "role", "value": "postgres"}"#, "ann", "nothing"),
        (r#"SET {"name": "pltcl.start_proc", "value": "f"}"#, "ann", "nothing"),
        (r#"PASSWORD {"replaces": "", "expiry": "infinity"}"#, "own", "nothing"),
        (r#"PASSWORD {"replaces": "", "expiry": "infinity"}"#, "ann", "nothing"),
    ];
    for (change, role, group) in grants.into_iter().chain(others) {
        let call = format!(
            r#"SELECT untorn.change_role('{change}', '"{role}"', '"{group}"', true, true)"#
        );
        let error = session.batch_execute(&call).await.expect_err(&call);
        assert_eq!(error.code().unwrap().code(), "42501", "{call}: {error:?}");
    }

    // When the source makes such a change, the status asks the administrator for it.
    site.sources[0].execute("GRANT elsewhere TO ann").await;
    site.until_warning("run `untorn init` again").await;
}

/// Version 0.2.0 did not install the function that changes roles.
#[tokio::test(flavor = "multi_thread")]
async fn a_membership_that_cannot_be_changed_closes_what_depends_on_it() {
    let notes =
        "CREATE ROLE limited; CREATE TABLE notes AS SELECT 1 AS id; GRANT SELECT ON notes TO ann;
        ALTER TABLE notes ENABLE ROW LEVEL SECURITY; CREATE POLICY base ON notes USING (true);
        CREATE POLICY limited ON notes AS RESTRICTIVE TO limited USING (false)";
    let mut site =
        Site::start_beside(&format!("{STAFF}; {DOCS}; {notes}; CREATE ROLE bob IN ROLE staff"), "")
            .await;
    site.replica.execute("DROP FUNCTION untorn.change_role; ALTER ROLE ann LOGIN").await;
    site.until_warning("cannot change the replica's roles").await;

    // Both changes take access from `ann`: the second one subjects her to a restrictive policy.
    site.sources[0].execute("REVOKE staff FROM ann; GRANT limited TO ann").await;
    let is_closed = "SELECT NOT has_table_privilege('ann', 'docs', 'SELECT') AND NOT has_table_privilege('ann', 'notes', 'SELECT')";
    until_true(&site.replica, is_closed).await;
    site.until_trouble("access-denied").await;

    // `init` installs the function again.
    site.init_again().await;
    assert_eq!(count_as(&site.replica, "bob", "docs").await, Some(1));
    assert_eq!(count_as(&site.replica, "ann", "docs").await, None);
    assert_eq!(count_as(&site.replica, "ann", "notes").await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_follows_but_a_lock_out_does_not_survive_a_promotion() {
    let site = Site::start_beside(
        &format!("{STAFF}; {DOCS}; CREATE ROLE other LOGIN; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC; GRANT CONNECT ON DATABASE postgres TO staff"),
        "CREATE ROLE other LOGIN; CREATE ROLE own LOGIN",
    )
    .await;
    let admitted = "SELECT role FROM unnest('{ann,other,own}'::name[]) role WHERE has_database_privilege(role, 'postgres', 'CONNECT')";
    assert_eq!(site.replica.execute(admitted).await, ["ann", "own"]);

    // The source locks the application out. The promoted replica must let it in again.
    site.sources[0].execute("REVOKE CONNECT ON DATABASE postgres FROM staff").await;
    until_true(&site.replica, "SELECT NOT has_database_privilege('ann', 'postgres', 'CONNECT')")
        .await;
    assert!(site.daemon.admin_command(&["promote", "--accept-loss"]).status.success());
    assert_eq!(site.replica.execute(admitted).await, ["ann", "own"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_role_is_not_mapped_to_a_superuser_of_its_name() {
    let objects = |schema: &str| {
        format!(
            "CREATE SCHEMA {schema} AUTHORIZATION admin; SET ROLE admin; SET LOCAL search_path = {schema}, public;
             CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t VALUES (1), (2);
             ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY one ON t TO admin, staff USING (id = 1);
             CREATE VIEW v AS TABLE t; GRANT USAGE ON SCHEMA {schema} TO ann; GRANT SELECT ON v TO ann"
        )
    };
    let site = Site::start_beside(
        &format!(
            "{STAFF}; CREATE ROLE admin; CREATE ROLE deputy IN ROLE admin; {}",
            objects("admin")
        ),
        "CREATE ROLE admin SUPERUSER",
    )
    .await;

    site.deliver(0, &objects("later")).await;
    until_followed(&site.daemon).await;
    for (role, from) in
        [("ann", "admin.v"), ("ann", "later.v"), ("deputy", "admin.t"), ("deputy", "later.t")]
    {
        assert_eq!(count_as(&site.replica, role, from).await, Some(1), "{role} reads {from}");
    }
    assert!(
        site.replica
            .execute("SELECT 1 FROM pg_auth_members WHERE roleid = 'admin'::regrole")
            .await
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_precedes_the_backlog_while_another_shard_is_down() {
    let mut site = Site::start(2, &format!("{LOG}; {STAFF}; {DOCS}")).await;
    // The role is created after `init`, so `untorn.change_role` does not know it from there.
    for server in site.sources.iter().chain([&site.replica]) {
        server.execute("CREATE ROLE analyst LOGIN IN ROLE pg_read_all_data").await;
    }
    site.replica
        .until_rows("SELECT 1 FROM untorn.role_ledger WHERE fact ~ 'pg_read_all_data'")
        .await;

    // The revocations must be in effect as soon as their transaction's row is visible.
    site.daemon.kill();
    site.sources[1].kill();
    let arrived = site.commit_logged(0, "REVOKE staff FROM ann; DROP ROLE analyst").await;
    site.daemon.start();
    site.replica.until_rows(&arrived).await;
    for role in ["ann", "analyst"] {
        assert_eq!(count_as(&site.replica, role, "docs").await, None, "{role}");
    }
}
