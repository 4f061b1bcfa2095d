//! The event triggers put a statement's new definitions into the stream, and the replica applies them with
//! their transaction's rows. Whenever they are missing or doubtful, untorn reads the catalog instead.

use crate::migrations::follow_schema::{Site, until_followed};
use untorn_support::postgres::execute;
use untorn_support::schema::definitions;

const TABLES: &str =
    "CREATE ROLE app; CREATE TABLE log (id serial PRIMARY KEY); GRANT SELECT ON log TO app;
    CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 1)";
const LOG: &str = "INSERT INTO log DEFAULT VALUES";
const PREFIX: &str = "untorn_notes_untorn_reader";

impl Site {
    /// Counts the transactions whose definitions came from the stream, and from the catalog.
    pub fn announced(&self) -> (usize, usize) {
        let log = self.daemon.log();
        (log.matches("from the stream").count(), log.matches("from the catalog").count())
    }

    /// Counts the migrations that polling has made after their rows.
    pub fn late_migrations(&self) -> usize {
        self.daemon.log().matches("migrated the replica's schema").count()
    }

    /// Waits until the replica has the source's last row of `log`.
    pub async fn until_logged_row(&self) {
        let last = self.sources[0].execute("SELECT max(id) FROM log").await.remove(0);
        self.replica.until_rows(&format!("SELECT 1 FROM log WHERE id = {last}")).await;
    }

    /// Asserts that the transaction which was just committed made untorn read the catalog.
    async fn assert_fallback(&self, (_, before): (usize, usize), case: &str) {
        until_followed(&self.daemon).await;
        assert!(self.announced().1 > before, "{case}\n{}", self.daemon.log());
        assert_eq!(definitions(&self.replica), definitions(&self.sources[0]), "{case}");
    }
}

const DESCRIBED: [&str; 18] = [
    "CREATE INDEX by_n ON t (n) WHERE n > 0; COMMENT ON INDEX by_n IS 'Größe'",
    "CREATE SCHEMA shop; CREATE TYPE shop.mood AS ENUM ('calm'); CREATE DOMAIN shop.amount AS int CHECK (VALUE > 0)",
    "CREATE TABLE shop.orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, t int REFERENCES t, mood shop.mood);
     INSERT INTO shop.orders (t, mood) VALUES (1, 'calm')",
    "CREATE TABLE keyless (n serial); INSERT INTO keyless DEFAULT VALUES",
    "SET datestyle = 'German'; SET timezone = 'Asia/Tokyo'; SET intervalstyle = 'sql_standard'; SET search_path = shop, public;
     ALTER TABLE t ADD CHECK (n::text <> '2026-02-01 10:00+00'::timestamptz || '1 day 2 hours'::interval::text); RESET ALL",
    "CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE RETURN 2 * n; CREATE VIEW v AS SELECT twice(n) FROM t",
    "ALTER FUNCTION twice RENAME TO double; ALTER VIEW v RENAME TO w",
    "ALTER TABLE t ADD flag boolean NOT NULL DEFAULT true; INSERT INTO t VALUES (2, 2, false)",
    "ALTER TABLE t RENAME n TO number; ALTER TABLE t RENAME TO things; UPDATE things SET number = 3 WHERE id = 1",
    "CREATE FUNCTION noop() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
     CREATE TRIGGER g AFTER INSERT ON things EXECUTE FUNCTION noop();
     CREATE POLICY p ON things TO app USING (flag); ALTER TABLE things ENABLE ROW LEVEL SECURITY",
    "DO $$ BEGIN BEGIN DROP VIEW w; RAISE division_by_zero; EXCEPTION WHEN OTHERS THEN NULL; END;
     EXECUTE 'ALTER TYPE shop.mood ADD VALUE ''cross'''; END $$",
    "CREATE TABLE events (id int) PARTITION BY RANGE (id);
     CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (9); INSERT INTO events VALUES (1)",
    "CREATE TYPE span AS RANGE (subtype = int, multirange_type_name = spans)",
    "ALTER TYPE spans RENAME TO periods",
    "DROP INDEX by_n",
    "DROP FUNCTION noop CASCADE; DROP POLICY p ON things",
    "DROP TYPE shop.mood CASCADE; ALTER TABLE things DROP flag",
    "DROP SCHEMA shop CASCADE; DROP TABLE keyless",
];

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_is_visible_with_all_of_its_definitions() {
    let site = Site::start(1, TABLES).await;
    let late = site.late_migrations();
    for (count, migration) in (1..).zip(DESCRIBED) {
        site.sources[0].execute(&format!("{migration}; {LOG}")).await;
        site.until_logged_row().await;
        let found = definitions(&site.replica);
        let log = site.daemon.log();
        assert_eq!(found, definitions(&site.sources[0]), "{migration}\n{log}");
        assert_eq!(
            (site.announced(), site.late_migrations()),
            ((count, 0), late),
            "{migration}\n{log}"
        );
    }
    until_followed(&site.daemon).await;
    site.assert_rows("at the end").await;
    assert_eq!(site.late_migrations(), late, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_fifty_migrations_is_applied_after_its_source_has_died() {
    let mut site = Site::start(1, TABLES).await;
    site.sources[0].execute(LOG).await;
    site.until_logged_row().await;
    let blocker = site.replica.connect().await;
    execute(&blocker, "BEGIN; LOCK log").await;
    for n in 0..50 {
        let migration = match n % 3 {
            0 => format!("CREATE TABLE t{n} (id int PRIMARY KEY); INSERT INTO t{n} VALUES ({n})"),
            1 => format!("ALTER TABLE t ADD c{n} int DEFAULT {n}; CREATE INDEX ON t (c{n})"),
            _ => format!("CREATE OR REPLACE VIEW v AS SELECT {n} AS n"),
        };
        site.sources[0].execute(&format!("{migration}; {LOG}")).await;
        let is_announced = || (site.announced().0 + site.announced().1 > n).then_some(());
        site.daemon.until("the announcement", is_announced).await;
    }
    let flushed = site.sources[0].execute("SELECT pg_current_wal_lsn()").await.remove(0);
    let confirmed =
        format!("SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{flushed}'");
    site.sources[0].until_rows(&confirmed).await;
    let expected = definitions(&site.sources[0]);
    let row = site.sources[0].execute("TABLE t").await;
    site.sources[0].kill();
    execute(&blocker, "COMMIT").await;

    site.replica.until_rows("SELECT 1 FROM log WHERE id = 51").await;
    assert_eq!(definitions(&site.replica), expected, "{}", site.daemon.log());
    assert_eq!(site.replica.execute("TABLE t").await, row);
    assert_eq!(site.announced(), (50, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_several_servers_migrates_at_its_own_place() {
    let site = Site::start(
        2,
        "CREATE TABLE log (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, n int)",
    )
    .await;
    let late = site.late_migrations();
    let has = "SELECT (SELECT count(*) FROM pg_indexes WHERE indexname = 'by_n'), count(*) FROM pg_constraint WHERE conname = 'positive'";
    let add = "CREATE INDEX by_n ON t (n); ALTER TABLE t ADD CONSTRAINT positive CHECK (n > 0)";
    let remove = "DROP INDEX by_n; ALTER TABLE t DROP CONSTRAINT positive";
    let steps = [(0, add, "1|0"), (1, add, "1|1"), (1, remove, "1|0"), (0, remove, "0|0")];
    for (id, (server, migration, expected)) in steps.into_iter().enumerate() {
        site.sources[server].execute(&format!("{migration}; INSERT INTO log VALUES ({id})")).await;
        site.replica.until_rows(&format!("SELECT 1 FROM log WHERE id = {id}")).await;
        assert_eq!(site.replica.execute(has).await, [expected], "{id}\n{}", site.daemon.log());
    }
    assert_eq!((site.announced(), site.late_migrations()), ((4, 0), late));
}

#[tokio::test(flavor = "multi_thread")]
async fn doubtful_definitions_are_read_from_the_catalog() {
    let site = Site::start(1, TABLES).await;
    let source = &site.sources[0];
    let large = format!("CREATE VIEW large AS SELECT '{}' AS text", "x".repeat(1 << 20));
    for migration in [
        "GRANT SELECT ON t TO app",
        &large,
        "SET statement_timeout = '900ms'; CREATE VIEW hurried AS SELECT 1",
        "BEGIN ISOLATION LEVEL REPEATABLE READ; CREATE VIEW repeatable AS SELECT 1; COMMIT",
    ] {
        let before = site.announced();
        source.execute(migration).await;
        site.assert_fallback(before, &migration[..20]).await;
    }

    // Neither of two concurrent statements sees the other's index.
    let before = site.announced();
    let session = source.connect().await;
    execute(&session, "BEGIN; CREATE INDEX first ON t (n)").await;
    source.execute("CREATE INDEX second ON t (n, id)").await;
    until_followed(&site.daemon).await;
    let second = "SELECT 'second'::regclass::oid";
    let oid = site.replica.execute(second).await;
    execute(&session, "COMMIT").await;
    site.assert_fallback(before, "concurrent indexes").await;
    assert_eq!(site.replica.execute(second).await, oid);

    // Describing the view would wait for the lock on its other table.
    source.execute("CREATE TABLE other (id int PRIMARY KEY); CREATE VIEW joined AS SELECT * FROM t JOIN other USING (id)").await;
    until_followed(&site.daemon).await;
    let before = site.announced();
    execute(&session, "BEGIN; LOCK other").await;
    source.execute("ALTER TABLE t ADD unblocked int").await;
    let locks = "SELECT relation::regclass FROM pg_locks WHERE pid = pg_backend_pid() AND relation >= 16384";
    execute(&session, "COMMIT").await;
    site.assert_fallback(before, "a locked table").await;
    assert_eq!(
        execute(&session, &format!("BEGIN; ALTER TABLE t ADD more int; {locks}")).await,
        ["t"]
    );
    execute(&session, "COMMIT").await;
    until_followed(&site.daemon).await;

    // The server sends a large transaction before it knows which of its parts will be rolled back.
    source.execute("ALTER SYSTEM SET logical_decoding_work_mem = '64kB'").await;
    source.execute("SELECT pg_reload_conf()").await;
    let before = site.announced();
    let rows = "INSERT INTO other SELECT generate_series(1, 5000)";
    execute(
        &session,
        &format!("BEGIN; COMMENT ON TABLE t IS 'kept'; SAVEPOINT s; DROP INDEX second; {rows}"),
    )
    .await;
    source.execute(LOG).await;
    site.until_logged_row().await;
    execute(&session, "ROLLBACK TO s; COMMIT").await;
    site.assert_fallback(before, "a rolled-back statement").await;
    assert_eq!(site.replica.execute(second).await, oid);
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_count_only_with_a_signature_that_no_other_role_can_make() {
    let site = Site::start(1, TABLES).await;
    let source = &site.sources[0];
    assert_eq!(
        source
            .execute(&format!(
                "SET SESSION AUTHORIZATION app; SELECT {PREFIX}.signing_key() IS NULL"
            ))
            .await,
        ["t"]
    );
    // The message is what the trigger would write for a view that the source does not have.
    let forge = |key: &str| {
        format!(
            "DO $$ DECLARE body bytea; BEGIN
                BEGIN
                    CREATE VIEW forged AS SELECT 1;
                    body := convert_to(json_build_object('began', pg_current_wal_insert_lsn(),
                        'format', (SELECT substring(prosrc, 'format [0-9a-f]{{16}}') FROM pg_proc WHERE proname = 'definitions'),
                        'snapshot', pg_current_snapshot(), 'units', ARRAY['forged'::regclass::oid::int8],
                        'objects', {PREFIX}.describe(ARRAY['forged'::regclass::oid]))::text, 'UTF8');
                    RAISE division_by_zero;
                EXCEPTION WHEN division_by_zero THEN NULL; END;
                PERFORM pg_logical_emit_message(true, '{PREFIX}', substring(prosrc, '[-0-9a-f]{{36}}'))
                FROM pg_proc WHERE proname = 'write_note';
                PERFORM pg_logical_emit_message(true, '{PREFIX}', 'definitions ' || translate(encode(sha256({key} || sha256(body)) || body, 'base64'), E'\\n', ''));
             END $$"
        )
    };
    let key =
        "(SELECT sha256(textsend(rolpassword)) FROM pg_authid WHERE rolname = 'untorn_reader')";
    let before = site.announced();
    source.execute(&forge("sha256('guess')")).await;
    site.assert_fallback(before, "a wrong key").await;
    assert_eq!(site.announced().0, before.0);

    // With the key, the same message is accepted. Polling then removes what the catalog lacks.
    source.execute(&forge(key)).await;
    site.daemon.until("the accepted note", || (site.announced().0 > before.0).then_some(())).await;
    until_followed(&site.daemon).await;

    source
        .execute("CREATE ROLE analyst LOGIN IN ROLE pg_read_all_data; GRANT SELECT ON t TO app")
        .await;
    until_followed(&site.daemon).await;
    let before = site.announced();
    source.execute(&forge(key)).await;
    site.assert_fallback(before, "a role that can read the key").await;
    assert_eq!(site.announced().0, before.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoke_precedes_later_rows_although_a_reader_blocks_the_migration() {
    let site = Site::start(1, &format!("{TABLES}; GRANT SELECT, INSERT ON t TO app")).await;
    let reader = site.replica.connect().await;
    execute(&reader, "BEGIN; TABLE t").await;
    let migration = "ALTER TABLE t ENABLE ROW LEVEL SECURITY; REVOKE SELECT ON log FROM app;
        REVOKE INSERT ON t FROM app; GRANT SELECT ON t TO PUBLIC";
    site.sources[0].execute(&format!("{migration}; {LOG}")).await;
    site.until_logged_row().await;
    // The table is closed until it has its row security.
    let privileges = "SELECT has_table_privilege('app', 'log', 'SELECT'), has_table_privilege('app', 't', 'INSERT'),
        has_table_privilege('app', 't', 'SELECT'), has_table_privilege('public', 't', 'SELECT')";
    assert_eq!(site.replica.execute(privileges).await, ["f|f|f|f"], "{}", site.daemon.log());
    execute(&reader, "COMMIT").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.replica.execute(privileges).await, ["f|f|t|t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn older_definitions_undo_nothing_that_rows_have_needed() {
    let tables =
        "CREATE TYPE mood AS ENUM ('a'); CREATE TABLE moods (id serial PRIMARY KEY, m mood)";
    let site = Site::start(1, &format!("{TABLES}; {tables}")).await;
    let source = &site.sources[0];
    let storage = "SELECT 'mood'::regtype::oid, pg_relation_filenode('moods')";
    let before = site.replica.execute(storage).await;
    // The replica stays behind the catalog, and reaches several transactions at once.
    let blocker = site.replica.connect().await;
    for round in 0..3 {
        execute(&blocker, "BEGIN; LOCK log").await;
        source.execute(LOG).await;
        for label in 0..6 {
            source.execute(&format!("ALTER TYPE mood ADD VALUE '{round}{label}'")).await;
            source.execute(&format!("INSERT INTO moods (m) VALUES ('{round}{label}')")).await;
        }
        execute(&blocker, "COMMIT").await;
    }
    until_followed(&site.daemon).await;
    site.assert_rows("new labels").await;
    assert_eq!(site.replica.execute(storage).await, before, "{}", site.daemon.log());
}
