//! Rows become visible only under access rules that were read after their commit.

use super::{LOG, count_as};
use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use crate::operations::green::until_true;
use untorn_support::daemon::Daemon;
use untorn_support::postgres::{Postgres, execute};

const DOCS: &str = "CREATE ROLE staff; CREATE ROLE ann LOGIN IN ROLE staff;
    CREATE TABLE docs (tenant text PRIMARY KEY); GRANT SELECT ON docs TO staff";

/// Lists the settings of the roles and the database.
const SETTINGS: &str = "SELECT setting FROM pg_db_role_setting, unnest(setconfig) setting
    WHERE setting ~ '^app' ORDER BY 1";

#[tokio::test(flavor = "multi_thread")]
async fn memberships_and_settings_precede_the_rows_of_their_transaction() {
    let notes = "ALTER ROLE ann SET app.tenant = 'a'; CREATE TABLE notes AS SELECT 1 AS id;
        GRANT SELECT ON notes TO ann; ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
        CREATE FUNCTION is_barred() RETURNS boolean RETURN current_setting('app.bar', true) > '';
        CREATE POLICY open ON notes USING (is_barred() IS NOT TRUE)";
    let mut site = Site::start_beside(&format!("{DOCS}; {notes}"), "").await;

    // No poll has time to notice the first login, which is the replica's own.
    site.deliver(0, "SELECT").await;
    site.replica.execute("CREATE ROLE visitor LOGIN IN ROLE ann").await;
    for round in 0..2 {
        site.deliver(0, &format!("REVOKE staff FROM ann; INSERT INTO docs VALUES ('{round}')"))
            .await;
        assert_eq!(count_as(&site.replica, "visitor", "docs").await, None);
        site.deliver(0, "GRANT staff TO ann").await;
        assert_eq!(count_as(&site.replica, "visitor", "docs").await, Some(round + 1));
    }

    // A reading between PREPARE and the commit is too early.
    let prepared = "BEGIN; REVOKE staff FROM ann; INSERT INTO docs VALUES ('prepared');
        PREPARE TRANSACTION 'later'";
    site.sources[0].execute(prepared).await;
    site.deliver(0, "SELECT").await;
    site.sources[0].execute("COMMIT PREPARED 'later'").await;
    site.replica.until_rows("SELECT 1 FROM docs WHERE tenant = 'prepared'").await;
    assert_eq!(count_as(&site.replica, "ann", "docs").await, None);

    // A migration's rows take another path.
    site.deliver(0, "GRANT staff TO ann").await;
    site.deliver(0, "REVOKE staff FROM ann; ALTER TABLE docs ADD note text").await;
    assert_eq!(count_as(&site.replica, "ann", "docs").await, None);

    site.replica.execute("ALTER ROLE ann LOGIN").await;
    for change in [r#"ann SET app.tenant = 'it''s {"b"} \'"#, "ann RESET app.tenant"] {
        site.deliver(0, &format!("ALTER ROLE {change}")).await;
        assert_eq!(site.replica.execute(SETTINGS).await, site.sources[0].execute(SETTINGS).await);
    }
    assert!(!site.daemon.log().contains("denied access"), "{}", site.daemon.log());

    // Only `init` may copy a setting with a new name.
    site.deliver(0, "ALTER ROLE ann SET app.bar = 'yes'").await;
    assert_eq!(count_as(&site.replica, "ann", "notes").await, None);
    let problem = site.until_trouble("access-denied").await;
    assert!(problem.to_string().contains("untorn init"), "{problem}");
    site.init_again().await;
    assert_eq!(site.replica.execute(SETTINGS).await, ["app.bar=yes"]);
    assert!(count_as(&site.replica, "ann", "notes").await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_event_triggers_policies_and_privileges_precede_their_rows() {
    let site = Site::start_with(1, &format!("{LOG}; {DOCS}"), POLLING).await;
    site.replica.execute("ALTER ROLE ann LOGIN").await;
    let hide =
        "ALTER TABLE docs ENABLE ROW LEVEL SECURITY; CREATE POLICY none ON docs USING (false)";
    let restrictions = [
        ("REVOKE ALL ON docs FROM staff", "GRANT SELECT ON docs TO staff"),
        (hide, "ALTER TABLE docs DISABLE ROW LEVEL SECURITY"),
    ];
    for (round, (restriction, reversal)) in (1..).zip(restrictions) {
        site.deliver(0, &format!("{restriction}; INSERT INTO docs VALUES ('{round}')")).await;
        assert_eq!(count_as(&site.replica, "ann", "docs").await.unwrap_or(0), 0, "{restriction}");
        site.deliver(0, reversal).await;
        until_followed(&site.daemon).await;
        assert_eq!(count_as(&site.replica, "ann", "docs").await, Some(round));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_rows_with_readers_wait_for_their_own_source_until_a_promotion() {
    let mut site = Site::start(2, &format!("{LOG}; {DOCS}")).await;
    // Of all that rows depend on, only the reading of the rules calls this function.
    let function = "FUNCTION has_column_privilege(text, text, text)";
    let fail_readings = &format!("REVOKE ALL ON {function} FROM PUBLIC");
    site.replica.execute("CREATE ROLE analyst LOGIN IN ROLE pg_read_all_data").await;
    site.deliver(0, fail_readings).await;

    site.replica.execute("GRANT staff TO analyst").await;
    site.deliver(1, "SELECT").await;
    let arrived = site.commit_logged(0, "SELECT").await;
    site.until_trouble("access-exceeded").await;
    site.deliver(1, "SELECT").await;
    assert!(site.replica.execute(&arrived).await.is_empty());
    site.sources[0].execute(&format!("GRANT ALL ON {function} TO PUBLIC")).await;
    site.replica.until_rows(&arrived).await;
    until_followed(&site.daemon).await;

    // A REVOKE would announce a migration, for whose definitions all rows wait.
    let fail_silently = "UPDATE pg_proc SET proacl = '{}'
        WHERE oid = 'has_column_privilege(text, text, text)'::regprocedure";
    let arrived = site.commit_logged(0, fail_silently).await;
    site.until_trouble("access-exceeded").await;
    site.sources[0].kill();
    site.deliver(1, "SELECT").await;
    assert!(site.replica.execute(&arrived).await.is_empty());
    let promoted = site.daemon.admin_command(&["promote", "--accept-loss"]);
    assert_eq!(site.replica.execute(&arrived).await, ["1"], "{promoted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_that_waits_for_a_synchronous_standby_precedes_its_rows() {
    let site = Site::start_beside(DOCS, "").await;
    let source = &site.sources[0];
    site.replica.execute("ALTER ROLE ann LOGIN").await;
    let set_standbys = async |names: &str| {
        source.execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await;
        source.execute("SELECT pg_reload_conf()").await;
    };

    // The first rows may arrive before untorn knows of the login.
    for key in ["plain", "prepared"] {
        let mut commit = format!("REVOKE staff FROM ann; INSERT INTO docs VALUES ('{key}')");
        if key == "prepared" {
            site.deliver(0, "GRANT staff TO ann").await;
            until_followed(&site.daemon).await;
            source.execute(&format!("BEGIN; {commit}; PREPARE TRANSACTION 'later'")).await;
            commit = "COMMIT PREPARED 'later'".to_owned();
        }
        set_standbys("absent").await;
        until_true(source, "SELECT current_setting('synchronous_standby_names') = 'absent'").await;
        // A commit waits only once the checkpointer has loaded the setting too.
        source.execute("CHECKPOINT").await;

        let arrived = format!("SELECT 1 FROM docs WHERE tenant = '{key}'");
        let release = async {
            let problem = site.until_trouble("access-exceeded").await.to_string();
            let causes = ["is changing roles", "waits for a synchronous standby"];
            assert!(causes.iter().any(|cause| problem.contains(cause)), "{problem}");
            assert!(site.replica.execute(&arrived).await.is_empty());
            set_standbys("").await;
        };
        tokio::join!(source.execute(&commit), release);
        site.replica.until_rows(&arrived).await;
        assert_eq!(count_as(&site.replica, "ann", "docs").await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_part_that_changes_roles_waits_for_its_own_commit() {
    let site = Site::start(2, &format!("{LOG}; {DOCS}")).await;
    site.replica.execute("ALTER ROLE ann LOGIN").await;
    site.deliver(1, "REVOKE staff FROM ann").await;
    site.deliver(1, "GRANT staff TO ann").await;
    until_followed(&site.daemon).await;

    // These gids have the form of Citus's, which decide at the first commit.
    let parts =
        ["INSERT INTO docs VALUES ('a')", "REVOKE staff FROM ann; INSERT INTO docs VALUES ('b')"];
    for (index, part) in parts.into_iter().enumerate() {
        let prepare = format!("BEGIN; {part}; PREPARE TRANSACTION 'citus_0_1_1_{index}'");
        site.sources[index].execute(&prepare).await;
    }
    site.sources[0].execute("COMMIT PREPARED 'citus_0_1_1_0'").await;
    let problem = site.until_trouble("access-exceeded").await.to_string();
    assert!(problem.contains("is changing roles"), "{problem}");
    assert_eq!(count_as(&site.replica, "ann", "docs").await, Some(0));

    site.sources[1].execute("COMMIT PREPARED 'citus_0_1_1_1'").await;
    until_true(&site.replica, "SELECT count(*) = 2 FROM docs").await;
    assert_eq!(count_as(&site.replica, "ann", "docs").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_of_the_server_that_a_policy_reads_follows() {
    let (source, replica) = tokio::join!(
        Postgres::start_with(&["app.unread=secret", "app.later=on"]),
        Postgres::start_replica()
    );
    let bar = async |source: &Postgres, tenant: &str| {
        // ALTER SYSTEM accepts only a name that the session knows.
        let session = source.connect().await;
        execute(&session, "SET app.barred = ''").await;
        execute(&session, &format!("ALTER SYSTEM SET app.barred = '{tenant}'")).await;
        source.execute("SELECT pg_reload_conf()").await;
        let loaded = format!("SELECT 1 WHERE current_setting('app.barred', true) = '{tenant}'");
        source.until_rows(&loaded).await;
    };
    let policy = "ALTER TABLE docs ENABLE ROW LEVEL SECURITY; INSERT INTO docs VALUES ('a');
        CREATE POLICY open ON docs
        USING (tenant IS DISTINCT FROM current_setting('app.barred', true))";
    source.execute(&format!("{LOG}; {DOCS}; {policy}")).await;
    bar(&source, "a").await;
    let mut site = Site { daemon: Daemon::new(""), sources: vec![source], replica };
    site.init().await;
    site.replica.execute("ALTER ROLE ann LOGIN").await;
    assert_eq!(count_as(&site.replica, "ann", "docs").await, Some(0));

    bar(&site.sources[0], "b").await;
    site.deliver(0, "INSERT INTO docs VALUES ('b')").await;
    assert_eq!(site.replica.execute(SETTINGS).await, ["app.barred=b"]);
    assert_eq!(count_as(&site.replica, "ann", "docs").await, Some(1));

    // No poll has time to find the setting that a new policy names.
    let policy = "CREATE POLICY later ON docs AS RESTRICTIVE
        USING (current_setting('app.later', true) IS NULL)";
    site.deliver(0, policy).await;
    assert_eq!(count_as(&site.replica, "ann", "docs").await.unwrap_or(0), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_is_closed_while_it_lacks_the_setting_of_a_source_with_its_own_schema() {
    let policy = "ALTER TABLE docs ENABLE ROW LEVEL SECURITY; INSERT INTO docs VALUES ('a'), ('b');
        ALTER ROLE ann SET app.barred = 'a'; CREATE POLICY open ON docs
        USING (tenant IS DISTINCT FROM current_setting('app.barred', true))";
    let site = Site::start_with(1, &format!("{DOCS}; {policy}"), &["--schema-per-source"]).await;
    let may_read = "has_table_privilege('ann', oid, 'SELECT') FROM pg_class
        WHERE relname = 'docs' AND relkind = 'r'";
    until_true(&site.replica, &format!("SELECT {may_read}")).await;

    site.replica.execute("ALTER ROLE ann LOGIN").await;
    until_true(&site.replica, &format!("SELECT NOT {may_read}")).await;
    site.until_trouble("access-denied").await;
    site.replica.execute("ALTER ROLE ann SET app.barred = 'a'").await;
    until_true(&site.replica, &format!("SELECT {may_read}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_passwords_and_their_expiry_follow() {
    let logins =
        "ALTER ROLE ann PASSWORD 'first'; CREATE ROLE bob LOGIN PASSWORD 'first' IN ROLE staff";
    let site = Site::start_with(1, &format!("{LOG}; {DOCS}; {logins}"), &["--with-logins"]).await;
    let password_of = |role: &str| {
        format!(
            "SELECT rolpassword, coalesce(rolvaliduntil, 'infinity') FROM pg_authid
             WHERE rolname = '{role}'"
        )
    };
    site.replica.execute("ALTER ROLE bob PASSWORD 'own'").await;
    let own = site.replica.execute(&password_of("bob")).await;

    for change in ["PASSWORD 'second'", "VALID UNTIL '2001-02-03 04:05+06'", "PASSWORD NULL"] {
        site.deliver(0, &format!("ALTER ROLE ann {change}; ALTER ROLE bob {change}")).await;
        let ann = password_of("ann");
        assert_eq!(site.replica.execute(&ann).await, site.sources[0].execute(&ann).await);
        assert_eq!(site.replica.execute(&password_of("bob")).await, own);
    }
    assert!(!site.daemon.log().contains("SCRAM"), "{}", site.daemon.log());
}
