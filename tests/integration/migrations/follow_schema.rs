//! `replica.follow_schema`: migrations at the sources need nobody at the replica.

use crate::migrations::unreadable::{AS_UNTORN, assert_unreadable};
use crate::tablets::cdc_source::output_text;
use serde_json::Value;
use untorn_support::daemon::{Daemon, binary};
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::prepared::Prepared;
use untorn_support::remedy;
use untorn_support::schema::definitions;

pub const POLLING: &[&str] = &["--no-event-triggers"];

pub struct Site {
    pub daemon: Daemon,
    pub sources: Vec<Postgres>,
    pub replica: Postgres,
}

/// Returns the report of `verify --schema`, unless a migration holds a lock.
fn verify(daemon: &Daemon) -> Option<Value> {
    let mut verify = binary();
    verify.args(["verify", "--schema", "--format=json", "--config"]).arg(daemon.config());
    serde_json::from_slice(&verify.output().unwrap().stdout).ok()
}

/// Waits with `status --wait`, and then compares the schemas.
pub async fn until_followed(daemon: &Daemon) {
    daemon.until_green();
    let equal_report = || verify(daemon).filter(|report| report["equal"] == true);
    if equal_report().is_none() {
        // Polled changes and concurrent index builds arrive after the rows.
        daemon.until("equal schemas", equal_report).await;
        daemon.until_green();
    }
}

impl Site {
    pub async fn start(count: usize, tables: &str) -> Self {
        Self::start_with(count, tables, &[]).await
    }

    pub async fn start_with(count: usize, tables: &str, options: &[&str]) -> Self {
        let Prepared { mut daemon, sources, replica } =
            Prepared::with_schema(count, tables, options).await;
        daemon.start();
        until_followed(&daemon).await;
        Self { daemon, sources, replica }
    }

    /// Asserts that the replica has each source's rows under that source's names, and no others.
    pub async fn assert_rows(&self, case: &str) {
        let queries = "SELECT format('SELECT ROW(%s)::text FROM ONLY %s',
                string_agg(quote_ident(attname), ', '), c.oid::regclass), c.oid::regclass
            FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
            WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384 GROUP BY c.oid";
        let mut surplus = std::collections::BTreeMap::new();
        let replica = self.replica.connect().await;
        for source in &self.sources {
            let source = source.connect().await;
            for line in execute(&source, queries).await {
                let (query, table) = line.split_once('|').unwrap();
                let expected = execute(&source, query).await;
                let mut found = execute(&replica, query).await;
                found.sort();
                assert!(
                    expected.iter().all(|row| found.binary_search(row).is_ok()),
                    "{case}: {query}: {found:?}"
                );
                *surplus.entry(table.to_owned()).or_insert(found.len()) -= expected.len();
            }
        }
        assert!(surplus.values().all(|count| *count == 0), "{case}: {surplus:?}");
    }

    pub async fn until_logged(&self, phrase: &str) {
        self.daemon.until(phrase, || self.daemon.log().contains(phrase).then_some(())).await;
    }

    /// Waits until the status lists a gap. A difference among the sources is no warning at first.
    pub async fn until_gap(&self, phrase: &str) {
        let has_gap = |status: &Value| status["failover"].to_string().contains(phrase);
        self.daemon.until_status(phrase, has_gap).await;
    }

    pub async fn until_warning(&self, phrase: &str) {
        self.daemon
            .until_status(phrase, |status| status["warnings"].to_string().contains(phrase))
            .await;
    }
}

fn migrations() -> impl Iterator<Item = &'static str> {
    include_str!("migrations.sql").split("\n\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_migration_arrives_by_event_triggers() {
    each_migration_arrives(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn each_migration_arrives_by_polling() {
    each_migration_arrives(POLLING).await;
}

async fn each_migration_arrives(options: &[&str]) {
    let mut site = Site::start_with(1, migrations().next().unwrap(), options).await;
    site.daemon.forbid_warnings();
    if options == POLLING {
        // A view is closed from its table's copy until its own new definition arrives.
        site.daemon.expect_warning(r#"denied access to an object object="\"public\".\"paid\"""#);
    }
    for migration in migrations().skip(1) {
        site.sources[0].execute(migration).await;
        until_followed(&site.daemon).await;
        site.assert_rows(migration).await;
    }
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
    assert!(!site.daemon.log().contains("the stream stopped"), "{}", site.daemon.log());
    crate::operations::green::until_true(
        &site.replica,
        "SELECT last_value > 1000000 FROM sales.orders_id_seq",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_arrive_together_after_a_kill() {
    let mut site = Site::start(1, migrations().next().unwrap()).await;
    site.daemon.kill();
    for migration in migrations().skip(1) {
        site.sources[0].execute(migration).await;
    }
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("all").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_migrate_at_different_times() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, a boolean, b int NOT NULL); CREATE TABLE u (id int PRIMARY KEY)";
    let site = Site::start(2, tables).await;
    for (id, source) in (1..).zip(&site.sources) {
        source
            .execute(&format!("INSERT INTO t VALUES ({id}, true, 5); INSERT INTO u VALUES ({id})"))
            .await;
    }
    let migration = "ALTER TABLE t ALTER a TYPE int USING a::int, ALTER id TYPE bigint,
            ADD c int NOT NULL DEFAULT 7, ADD CHECK (id < 100);
        ALTER TABLE t RENAME b TO d; DROP TABLE u";
    site.sources[0].execute(migration).await;
    site.until_gap("differs between shard-a and shard-b").await;
    site.sources[0].execute("INSERT INTO t VALUES (3, 9, 9)").await;
    site.sources[1].execute("INSERT INTO t VALUES (100, false, 6)").await;
    site.daemon.until_green();
    let rows = site.replica.execute("SELECT id, a, d, c FROM t ORDER BY id").await;
    assert_eq!(rows, ["1|1|5|7", "2|t|5|NULL", "3|9|9|7", "100|f|6|NULL"]);
    assert_eq!(site.replica.execute("TABLE u").await, ["2"]);

    site.sources[1].execute(&format!("DELETE FROM t WHERE id = 100; {migration}")).await;
    until_followed(&site.daemon).await;
    site.assert_rows("both have").await;

    for source in &site.sources {
        source.execute("ALTER TABLE t ADD code int UNIQUE").await;
    }
    until_followed(&site.daemon).await;
    for source in &site.sources {
        source.execute("UPDATE t SET code = 1 WHERE id < 3").await;
    }
    site.until_warning("could not create unique index").await;
    site.daemon.until_green();
    site.assert_rows("unique on each server only").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_server_truncates_a_shared_table() {
    let site = Site::start(
        2,
        "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE log (LIKE t INCLUDING ALL)",
    )
    .await;
    site.sources[0].execute("INSERT INTO t VALUES (-1)").await;
    let source = &site.sources[1];
    for (id, end) in ["COMMIT", "PREPARE TRANSACTION 'p'"].into_iter().enumerate() {
        source
            .execute(&format!(
                "INSERT INTO t VALUES (9); COMMIT; BEGIN; TRUNCATE t;
            INSERT INTO t VALUES ({id}); INSERT INTO log VALUES ({id}); {end}"
            ))
            .await;
        if end != "COMMIT" {
            source.execute("COMMIT PREPARED 'p'").await;
        }
        site.daemon.until_green();
        site.assert_rows(end).await;
        let together =
            "SELECT pg_xact_commit_timestamp(t.xmin) = pg_xact_commit_timestamp(log.xmin)
            FROM t JOIN log USING (id)";
        assert_eq!(site.replica.execute(together).await, ["t"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_must_be_trusted_and_the_replicas_own_objects_are_kept() {
    let site = Site::start(
        1,
        "CREATE TABLE t (id int PRIMARY KEY, a int, b int); INSERT INTO t VALUES (1, 2, 3)",
    )
    .await;
    let source = &site.sources[0];
    let replica = &site.replica;
    source
        .execute(
            "CREATE ROLE guest; GRANT CREATE ON SCHEMA public TO guest; SET LOCAL ROLE guest;
             CREATE FUNCTION f() RETURNS boolean RETURN true;
             CREATE TABLE g (id int PRIMARY KEY CHECK (f())); INSERT INTO g VALUES (1)",
        )
        .await;
    site.until_warning("not a member of its owner").await;
    site.assert_rows("an untrusted owner").await;
    assert_eq!(replica.execute("SELECT to_regproc('f') IS NULL").await, ["t"]);
    let report = site.daemon.until("the report", || verify(&site.daemon)).await;
    replica.execute(report["differences"][0]["sql"].as_str().unwrap()).await;
    until_followed(&site.daemon).await;
    assert_eq!(definitions(replica), definitions(source));

    replica.execute("CREATE VIEW report AS SELECT a FROM t; CREATE INDEX own ON t (b)").await;
    source.execute("ALTER TABLE t DROP a").await;
    site.until_warning("is suspended").await;
    replica.execute("DROP VIEW report").await;
    until_followed(&site.daemon).await;
    assert_eq!(replica.execute("SELECT to_regclass('own')").await, ["own"]);

    replica.execute("CREATE TABLE notes AS SELECT 'own' AS what").await;
    for migration in [
        "CREATE UNLOGGED TABLE notes (what text); CREATE VIEW v AS SELECT",
        "DROP TABLE notes; DROP VIEW v",
    ] {
        source.execute(&format!("{migration}; ALTER TABLE IF EXISTS g OWNER TO postgres")).await;
        site.daemon.until_green();
    }
    until_followed(&site.daemon).await;
    assert_eq!(
        replica
            .execute("SELECT what, has_table_privilege('guest', 'g', 'SELECT') FROM notes")
            .await,
        ["own|f"]
    );

    // A column must not return without its values.
    replica.execute("ALTER TABLE t DROP b").await;
    site.until_warning("is missing at the replica").await;
    site.daemon
        .until_status("the problem", |status| {
            status["replication"]["troubles"][0]["kind"] == "column-missing"
        })
        .await;

    replica.execute("ALTER ROLE untorn_writer SUPERUSER").await;
    site.until_warning("untorn's role is a superuser").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_the_replica_does_not_generate_is_a_problem() {
    let site = Site::start(2, "CREATE TABLE t (id int PRIMARY KEY, body text)").await;
    let until_problem = async |phrase: &str| {
        let is_reported = |status: &Value| {
            let problem = &status["replication"]["troubles"][0];
            problem["kind"] == "column-missing" && problem.to_string().contains(phrase)
        };
        site.daemon.until_status(phrase, is_reported).await;
        assert!(!site.daemon.admin_command(&["status", "--wait", "--timeout=3s"]).status.success());
    };
    let unfollowed = "CREATE TEXT SEARCH PARSER own (START = prsd_start, GETTOKEN = prsd_nexttoken,
        END = prsd_end, LEXTYPES = prsd_lextype)";
    for (id, source) in (1..).zip(&site.sources) {
        let migration = format!(
            "{unfollowed}; CREATE TEXT SEARCH CONFIGURATION own (PARSER = own);
             ALTER TEXT SEARCH CONFIGURATION own ADD MAPPING FOR asciiword WITH english_stem;
             INSERT INTO t VALUES ({id}, 'torn pages');
             ALTER TABLE t ADD words tsvector GENERATED ALWAYS AS (to_tsvector('own', body)) STORED"
        );
        source.execute(&migration).await;
    }
    until_problem("does not exist").await;
    site.replica.execute(unfollowed).await;
    until_followed(&site.daemon).await;
    site.assert_rows("generated by all").await;

    let ordinary = "ALTER TABLE t ALTER words DROP EXPRESSION";
    site.sources[0].execute(ordinary).await;
    until_problem("differs between").await;
    let error = super::unreadable::error_of(&site.replica, "TABLE t").await;
    assert!(error.contains("only some sources generate"), "{error}");
    site.sources[1].execute(&format!("INSERT INTO t VALUES (3, 'whole'); {ordinary}")).await;
    until_followed(&site.daemon).await;
    site.assert_rows("generated by none").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_policy_or_owner_reveals_no_rows() {
    let site = Site::start(1, "CREATE ROLE app; CREATE ROLE analyst; CREATE SCHEMA app AUTHORIZATION app;
         CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2); GRANT USAGE ON SCHEMA app TO analyst").await;
    // Now untorn can neither create a role nor give an object in this schema away.
    site.replica.execute("DROP FUNCTION untorn.change_role; ALTER SCHEMA public OWNER TO postgres; GRANT ALL ON SCHEMA public TO untorn_writer").await;
    site.sources[0].execute("CREATE ROLE later; ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY a ON t USING (true);
             CREATE POLICY b ON t AS RESTRICTIVE TO analyst, later USING (id = 1);
             CREATE VIEW v AS TABLE t; ALTER VIEW v OWNER TO app; GRANT SELECT ON t, v TO analyst").await;
    let visible =
        "SET LOCAL ROLE analyst; SELECT count(*), has_table_privilege('v', 'SELECT') FROM t";
    site.until_warning("does not exist").await;
    let privileges = "SELECT has_table_privilege('analyst', 't', 'SELECT'), has_table_privilege('analyst', 'v', 'SELECT')";
    assert_eq!(site.replica.execute(privileges).await, ["f|f"]);
    site.replica.execute("CREATE ROLE later; GRANT CREATE ON SCHEMA public TO app").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute(visible).await, ["1|t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn event_triggers_make_definitions_visible_with_their_rows() {
    let tables = "CREATE ROLE app; CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE log (id int PRIMARY KEY);
        INSERT INTO t VALUES (1, 1); GRANT SELECT ON log TO app";
    let mut site = Site::start(1, tables).await;
    let source = &site.sources[0];
    let session = site.sources[0].connect().await;
    let relation = |name| format!("pg_class WHERE relname = '{name}'");
    let cases = [
        ("REVOKE SELECT ON log FROM app", "COMMIT", relation("log")),
        ("DO 'BEGIN CREATE VIEW v AS SELECT 1; END'", "PREPARE TRANSACTION 'p'", relation("v")),
        (
            "SAVEPOINT s; DROP VIEW v; ROLLBACK TO s; ALTER TABLE t ALTER n TYPE int USING n + 1",
            "COMMIT",
            "t WHERE n = 2".into(),
        ),
    ];
    for (id, (ddl, end, changed)) in cases.into_iter().enumerate() {
        session
            .batch_execute(&format!("BEGIN; {ddl}; INSERT INTO log VALUES ({id}); {end}"))
            .await
            .unwrap();
        if end != "COMMIT" {
            source.execute("COMMIT PREPARED 'p'").await;
        }
        until_followed(&site.daemon).await;
        // Subtransactions have their parent's commit time.
        let committed = |from| format!("(SELECT pg_xact_commit_timestamp(xmin) FROM {from})");
        let query = format!(
            "SELECT {} = {}",
            committed(changed),
            committed(format!("log WHERE id = {id}"))
        );
        assert_eq!(site.replica.execute(&query).await, ["t"], "{ddl}\n{}", site.daemon.log());
    }

    let notes = || site.daemon.log().matches("a transaction changed the schema").count();
    assert_eq!(notes(), 3);
    source
        .execute(
            "SET ROLE app; CREATE TEMP TABLE scratch (id serial PRIMARY KEY); DROP TABLE scratch",
        )
        .await;
    source.execute("SET ROLE app; SELECT pg_logical_emit_message(true, 'untorn_notes_untorn_reader', gen_random_uuid()::text)").await;
    site.daemon.until_green();
    assert_eq!(notes(), 3);

    source.execute("ALTER EVENT TRIGGER untorn_notes_untorn_reader_ddl DISABLE; CREATE VIEW polled AS SELECT 1").await;
    site.until_warning("event triggers at shard-a").await;
    site.replica.until_rows("SELECT 1 FROM pg_views WHERE viewname = 'polled'").await;
    assert!(site.daemon.terminate().success());
    run_init(&site.daemon, init_of(&site.daemon, &site.sources, &site.replica));
    assert_eq!(verify(&site.daemon).unwrap()["equal"], true);
    assert!(site.daemon.config_command(&["source", "drop"]).status.success());
    // The publication outlives the slots, and its tables must stay writable.
    site.sources[0]
        .execute("CREATE TABLE keyless (n int); DELETE FROM keyless; DROP PUBLICATION untorn")
        .await;
    assert_eq!(site.sources[0].execute("SELECT count(*) FROM pg_event_trigger").await, ["0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_change_a_key_at_different_times() {
    let site = Site::start(2, "CREATE TABLE t (a int PRIMARY KEY, b int NOT NULL, pad text); CREATE TABLE late (x int); ALTER TABLE late REPLICA IDENTITY FULL").await;
    let both = async |first: &str, second: &str| {
        tokio::join!(site.sources[0].execute(first), site.sources[1].execute(second));
        site.daemon.until_green();
        site.assert_rows(&format!("{first}; {second}")).await;
    };
    // Each server's values of one key are the other's of the other.
    both(
        "INSERT INTO t VALUES (1, 4), (2, 5), (3, 6)",
        "INSERT INTO t VALUES (4, 1), (5, 2), (6, 3)",
    )
    .await;
    let migration = "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (b);
        ALTER TABLE late ADD id uuid PRIMARY KEY DEFAULT gen_random_uuid()";
    both(migration, "").await;
    both(
        "DELETE FROM t WHERE a = 1; INSERT INTO late VALUES (1)",
        "DELETE FROM t WHERE a = 5; INSERT INTO late VALUES (2)",
    )
    .await;
    // A move that takes several runs, in both orders of the streams.
    let insert = "INSERT INTO t SELECT i, -i, repeat('x', 1000000) FROM generate_series(10, 15) i";
    both("", insert).await;
    for (gid, to, from) in [("there", 0, 1), ("back", 1, 0)] {
        for (at, sql) in [(to, insert), (from, "DELETE FROM t WHERE b < 0")] {
            site.sources[at].execute(&format!("BEGIN; {sql}; PREPARE TRANSACTION '{gid}'")).await;
        }
        let commit = format!("COMMIT PREPARED '{gid}'");
        both(&commit, &commit).await;
    }
    // Without a delete, it is a duplicate.
    for source in &site.sources {
        let insert = "INSERT INTO t VALUES (20, 20, inet_server_port())";
        source.execute(&format!("BEGIN; {insert}; PREPARE TRANSACTION 'twice'")).await;
    }
    for source in &site.sources {
        source.execute("COMMIT PREPARED 'twice'").await;
    }
    site.daemon.until_status("the overlap", |it| it.to_string().contains("key-overlap")).await;
    assert_eq!(site.replica.execute("SELECT pad FROM t WHERE a = 20").await, [""; 0]);
    site.sources[0].execute("DELETE FROM t WHERE a = 20").await;
    assert!(site.daemon.admin_command(&["recopy", "--table", "public.t"]).status.success());
    site.replica.until_rows("SELECT 1 FROM t WHERE a = 20").await;
    both("CREATE TABLE new (x int, id int PRIMARY KEY); INSERT INTO new VALUES (1, 1)", "").await;
    both("", "CREATE TABLE new (x int); INSERT INTO new VALUES (2)").await;
    assert!(site.daemon.admin_command(&["recopy", "--all"]).status.success());
    both("", "").await;
    both("", &format!("{migration}; ALTER TABLE new ADD id int PRIMARY KEY DEFAULT 2; ALTER TABLE new ALTER id DROP DEFAULT")).await;
    until_followed(&site.daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_becomes_shared_while_its_truncation_is_undecided() {
    let site = Site::start_with(2, "CREATE TABLE kept (id int PRIMARY KEY)", POLLING).await;
    let first = &site.sources[0];
    let second = &site.sources[1];
    first.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    until_followed(&site.daemon).await;
    first.execute("BEGIN; TRUNCATE t; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'p'").await;
    first.execute("INSERT INTO kept VALUES (1)").await;
    site.replica.until_rows("TABLE kept").await;
    second.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (3)").await;
    site.until_logged("replicating a new table stream=shard-b").await;
    first.execute("COMMIT PREPARED 'p'").await;
    site.daemon.until_green();
    site.assert_rows("truncated").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_truncated_after_the_other_server_has_dropped_it() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE kept (id int PRIMARY KEY);
        INSERT INTO t VALUES (inet_server_port())";
    let site = Site::start_with(2, tables, POLLING).await;
    let first = &site.sources[0];
    let second = &site.sources[1];
    // The copy that would remove the first server's rows waits for this transaction.
    let open = second.delay_copies().await;
    first.execute("DROP TABLE t").await;
    second.until_rows("SELECT 1 FROM pg_locks WHERE NOT granted").await;
    second.execute("TRUNCATE t; INSERT INTO t VALUES (1)").await;
    site.daemon.until_status("the hold", |status| status.to_string().contains("are held")).await;
    drop(open);
    site.daemon.until_green();
    site.assert_rows("truncated").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_is_applied_after_the_next_key_is_known() {
    let tables = "CREATE TABLE t (url text PRIMARY KEY); CREATE TABLE gate (id int PRIMARY KEY)";
    let mut site = Site::start_with(2, tables, POLLING).await;
    site.sources[0].execute("INSERT INTO t VALUES ('a')").await;
    site.replica.until_rows("TABLE t").await;
    // The other server's copy waits for this transaction, so no copy supersedes the delete.
    let open = site.sources[1].delay_copies().await;
    let source = &site.sources[0];
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; LOCK gate IN SHARE MODE").await.unwrap();
    source.execute("INSERT INTO gate VALUES (1); DELETE FROM t").await;
    site.replica.until_rows("SELECT 1 FROM pg_locks WHERE NOT granted").await;
    source
        .execute("ALTER TABLE t DROP url, ADD id int PRIMARY KEY; INSERT INTO t VALUES (1), (2)")
        .await;
    site.until_logged("rows=2").await;
    site.daemon.kill();
    drop(reader);
    site.daemon.start();
    site.replica.until_rows("TABLE gate").await;
    drop(open);
    site.daemon.until_green();
    site.assert_rows("a new key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_applied_after_the_next_key_is_known() {
    let tables = "CREATE TABLE t (url text PRIMARY KEY); CREATE TABLE gate (id int PRIMARY KEY)";
    let site = Site::start_with(1, tables, POLLING).await;
    let source = &site.sources[0];
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; LOCK gate IN SHARE MODE").await.unwrap();
    source.execute("INSERT INTO gate VALUES (1); INSERT INTO t VALUES ('a')").await;
    site.replica.until_rows("SELECT 1 FROM pg_locks WHERE NOT granted").await;
    // The replica does not have the second table before its copy.
    source
        .execute(
            "ALTER TABLE t ADD n int DEFAULT random(); CREATE TABLE u (LIKE t INCLUDING ALL);
        INSERT INTO u VALUES ('a'); ALTER TABLE u ADD id int; ALTER TABLE u DROP n;
        INSERT INTO u VALUES ('b', 7), ('c', 7)",
        )
        .await;
    site.until_logged("rows=1").await;
    let is_decided =
        || output_text(&site.daemon.admin_command(&["status"])).find("applied everything since");
    site.daemon.until("the end of the first hold", is_decided).await;
    source
        .execute("ALTER TABLE t DROP url, ADD id serial PRIMARY KEY; INSERT INTO t DEFAULT VALUES;
             UPDATE u SET id = ascii(url); ALTER TABLE u DROP CONSTRAINT u_pkey, ADD PRIMARY KEY (id)")
        .await;
    site.until_logged("rows=2").await;
    drop(reader);
    until_followed(&site.daemon).await;
    site.assert_rows("a new key").await;
}

const NARROW_KEY: &str = "CREATE TABLE t (id int PRIMARY KEY, tenant int NOT NULL)";
const WIDER_KEY: &str = "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id, tenant)";

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_violates_another_servers_key_has_a_remedy() {
    let mut site = Site::start(2, NARROW_KEY).await;
    site.sources[1].execute("INSERT INTO t VALUES (2, 1)").await;
    site.sources[0].execute(&format!("{WIDER_KEY}; INSERT INTO t VALUES (1, 1), (1, 2)")).await;
    let has_remedy = |status: &Value| status.to_string().contains("the same primary key");
    let status = site.daemon.until_status("the remedy", has_remedy).await;
    site.sources[1].execute(WIDER_KEY).await;
    remedy::follow(&mut site.daemon, &[], &status["replication"]["troubles"][0]).await.unwrap();
    until_followed(&site.daemon).await;
    site.assert_rows("rebuilt").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_rejoins_with_a_new_key_during_a_hold() {
    let mut site = Site::start_with(2, NARROW_KEY, POLLING).await;
    let first = &site.sources[0];
    let second = &site.sources[1];
    // The copy waits for this transaction, so the hold lasts.
    let open = first.delay_copies().await;
    first.execute(&format!("{WIDER_KEY}; INSERT INTO t VALUES (1, 1), (1, 2)")).await;
    site.daemon.until_status("the hold", |status| status.to_string().contains("are held")).await;
    second.execute("INSERT INTO t VALUES (2, 1)").await;
    let end = second.execute("SELECT pg_current_wal_lsn()").await.remove(0);
    let slot = "FROM pg_replication_slots WHERE NOT temporary";
    second.until_rows(&format!("SELECT 1 {slot} AND confirmed_flush_lsn >= '{end}'")).await;
    site.daemon.kill();
    second
        .until_rows(&format!("SELECT pg_drop_replication_slot(slot_name) {slot} AND NOT active"))
        .await;
    second.execute(WIDER_KEY).await;
    site.daemon.start();
    site.until_logged("the stream stopped").await;
    assert!(site.daemon.admin_command(&["recopy", "--server", "shard-b"]).status.success());
    drop(open);
    until_followed(&site.daemon).await;
    site.assert_rows("rejoined").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_dropped_first_at_the_only_server_that_publishes_it() {
    let site = Site::start(2, "CREATE TABLE kept (id int PRIMARY KEY)").await;
    site.sources[1].execute("CREATE UNLOGGED TABLE t (id int PRIMARY KEY)").await;
    site.sources[0].execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    site.daemon.until_green();
    site.sources[0].execute("INSERT INTO kept TABLE t; DROP TABLE t").await;
    let left = format!("{AS_UNTORN} SELECT count(*) FROM t HAVING EXISTS (TABLE kept)");
    assert_eq!(site.replica.until_rows(&left).await, ["0"]);
    site.daemon.until_green();
    assert_unreadable(&site.replica, "TABLE t").await;
    site.assert_rows("dropped at one").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_applies_the_rows_that_only_wait_for_definitions() {
    let mut site = Site::start(2, "CREATE TABLE t (id int PRIMARY KEY)").await;
    site.sources[1].kill();
    site.sources[0].execute("COMMENT ON TABLE t IS 'x'; INSERT INTO t VALUES (1)").await;
    let promoted = site.daemon.admin_command(&["promote", "--accept-loss"]);
    assert_eq!(site.replica.execute("TABLE t").await, ["1"], "{}", output_text(&promoted));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_holds_on_each_shard_alone_gets_a_weaker_form() {
    let tables = "CREATE TABLE posts (id int PRIMARY KEY, slug text, parent int);
        INSERT INTO posts VALUES (inet_server_port(), 'welcome');
        ALTER TABLE posts ADD CHECK (id > 0) NOT VALID,
            ADD FOREIGN KEY (parent) REFERENCES posts NOT VALID;
        CREATE MATERIALIZED VIEW listing AS SELECT slug, id FROM posts;
        CREATE UNIQUE INDEX ON listing (slug); CREATE UNIQUE INDEX ON listing (id)";
    let site = Site::start(2, "").await;
    for source in &site.sources {
        source.execute(tables).await;
    }
    let indexes = "SELECT 1 FROM pg_index WHERE indrelid = to_regclass('listing')
        HAVING count(*) = 2 AND count(*) FILTER (WHERE indisunique) = 1";
    site.replica.until_rows(indexes).await;
    assert_eq!(site.replica.execute("SELECT count(*) FROM listing").await, ["2"]);

    let validate = "ALTER TABLE posts VALIDATE CONSTRAINT posts_id_check,
        VALIDATE CONSTRAINT posts_parent_fkey, ADD later int";
    site.sources[0].execute(validate).await;
    site.daemon.until_green();
    let validated = "SELECT convalidated FROM pg_constraint
        WHERE conrelid = 'posts'::regclass AND contype IN ('c', 'f')";
    assert_eq!(site.replica.execute(validated).await, ["f", "f"]);
}
