//! `replica.follow_schema` for the objects other than tables: each changes as it did at the source.

use crate::migrations::follow_schema::{self, until_followed};
use crate::migrations::unreadable::{
    AS_UNTORN, assert_suspended, error_of, until_only_a_view_waits,
};
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::{Postgres, replica_programs, source_programs};
use untorn_support::schema::{definitions, listed_differences, unexplained};

struct Site {
    daemon: Daemon,
    sources: Vec<Postgres>,
    replica: Postgres,
}

impl Site {
    async fn start(schema: &str) -> Self {
        let follow_schema::Site { daemon, sources, replica } =
            follow_schema::Site::start(1, schema).await;
        Self { daemon, sources, replica }
    }

    async fn start_with(sources: Vec<Postgres>, schema: &str) -> Self {
        let replica = Postgres::start_replica().await;
        let mut daemon = Daemon::new("");
        for source in &sources {
            source.execute(schema).await;
        }
        assert_eq!(run_init(&daemon, init_of(&daemon, &sources, &replica)).errors, None);
        daemon.start();
        until_followed(&daemon).await;
        Self { daemon, sources, replica }
    }

    async fn migrate(&self, migration: &str) {
        for source in &self.sources {
            source.execute(migration).await;
        }
        until_followed(&self.daemon).await;
    }

    async fn assert_same(&self, query: &str) {
        assert_eq!(self.replica.execute(query).await, self.sources[0].execute(query).await);
    }

    fn assert_same_definitions(&self) {
        assert_eq!(definitions(&self.replica), definitions(&self.sources[0]));
    }

    /// Waits until `verify --schema` lists exactly one line for each phrase, and asserts that
    /// nothing else differs.
    async fn until_listed(&self, phrases: &[&str]) {
        let is_exact = || {
            let listed = listed_differences(&self.daemon)?;
            eprintln!("{listed:?}");
            let is_listed = |phrase: &&str| listed.iter().any(|line| line.contains(phrase));
            (phrases.iter().all(is_listed) && phrases.len() == listed.len()).then_some(())
        };
        self.daemon.until(&format!("only {phrases:?}"), is_exact).await;
        let [source, replica] = [&self.sources[0], &self.replica].map(definitions);
        let others = unexplained(&self.daemon, &source, &replica);
        assert!(others.is_empty(), "{others:?}");
    }

    /// Waits until `verify --schema` fails with this phrase, and returns what it printed.
    async fn until_difference(&self, phrase: &str) -> String {
        let printed = || {
            let output = self.daemon.config_command(&["verify", "--schema"]);
            let text = String::from_utf8(output.stdout).unwrap();
            (!output.status.success() && text.contains(phrase)).then_some(text)
        };
        self.daemon.until(phrase, printed).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_function_recomputes_only_what_changes() {
    let site = Site::start(
        "CREATE FUNCTION norm(t text) RETURNS text IMMUTABLE RETURN lower(t);
         CREATE TABLE users (id int PRIMARY KEY, plain text GENERATED ALWAYS AS (norm(mail)) STORED, mail text);
         CREATE INDEX by_mail ON users (norm(mail)); CREATE INDEX only_a ON users (id) WHERE norm(mail) = 'a';
         INSERT INTO users (id, mail) VALUES (1, 'A')",
    )
    .await;
    site.migrate("INSERT INTO users (id, mail) VALUES (2, 'B')").await;
    let table_file = "SELECT pg_relation_filenode('users')";
    let storage = "SELECT pg_relation_filenode('users'), pg_relation_filenode('by_mail'),
        pg_relation_filenode('only_a'), xmin FROM users WHERE id = 1";
    let indexed = |value| {
        format!(
            "SET enable_seqscan = off; SELECT id FROM users WHERE norm(mail) = '{value}' ORDER BY id + 0"
        )
    };
    let file = site.replica.execute(table_file).await;
    let before = site.replica.execute(storage).await;

    // The new body differs only for later rows, and needs a function that is newer than itself.
    site.migrate(
        "CREATE FUNCTION bare(t text) RETURNS text IMMUTABLE RETURN btrim(t);
         CREATE OR REPLACE FUNCTION norm(t text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower(public.bare(t))'",
    )
    .await;
    site.migrate("INSERT INTO users (id, mail) VALUES (3, ' B ')").await;
    assert_eq!(site.replica.execute(storage).await, before);
    assert_eq!(site.replica.execute(&indexed("b")).await, ["2", "3"]);

    site.migrate(
        "CREATE OR REPLACE FUNCTION norm(t text) RETURNS text IMMUTABLE RETURN upper(t);
         UPDATE users SET mail = mail; INSERT INTO users (id, mail) VALUES (4, 'a')",
    )
    .await;
    site.assert_same("SELECT * FROM users ORDER BY id").await;
    assert_eq!(site.replica.execute(&indexed("A")).await, ["1", "4"]);
    assert!(site.replica.execute(&indexed("a")).await.is_empty());
    assert_eq!(site.replica.execute(table_file).await, file);
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn extensions_are_moved_updated_and_dropped() {
    let site = Site::start(
        "CREATE EXTENSION citext; CREATE EXTENSION hstore; CREATE EXTENSION pg_trgm VERSION '1.4';
         CREATE TABLE users (id int PRIMARY KEY, mail citext UNIQUE); INSERT INTO users VALUES (1, 'A')",
    )
    .await;
    // A dump has the default version, which is newer. That is harmless.
    site.replica.execute("DROP EXTENSION pg_trgm; CREATE EXTENSION pg_trgm VERSION '1.3'").await;
    site.migrate(
        "CREATE SCHEMA extensions; ALTER EXTENSION citext SET SCHEMA extensions; DROP EXTENSION hstore;
         ALTER EXTENSION pg_trgm UPDATE TO '1.5'; INSERT INTO users VALUES (2, 'B');
         CREATE TABLE invites (id int PRIMARY KEY, mail extensions.citext); INSERT INTO invites VALUES (1, 'C')",
    )
    .await;
    site.replica.until_rows("SELECT 1 FROM pg_extension WHERE extversion = '1.5'").await;
    site.assert_same("TABLE users UNION TABLE invites ORDER BY 1, 2").await;
    site.assert_same_definitions();

    site.replica.execute("CREATE EXTENSION pageinspect").await;
    let refused = "SET SESSION AUTHORIZATION untorn_writer;
        SELECT untorn.change_extension('pageinspect', 'drop', NULL), untorn.change_extension('plpgsql', 'drop', NULL),
            untorn.change_extension('citext', 'move', 'pg_catalog')";
    assert_eq!(site.replica.execute(refused).await, ["f|f|f"]);

    // An earlier `init` did not install the function.
    site.replica.execute("DROP FUNCTION untorn.change_extension").await;
    site.sources[0].execute("ALTER EXTENSION pg_trgm SET SCHEMA extensions").await;
    let remedy = r#"ALTER EXTENSION "pg_trgm" SET SCHEMA "extensions";"#;
    site.until_difference(remedy).await;
    site.replica.execute(remedy).await;
    until_followed(&site.daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn text_search_operators_casts_and_aggregates_follow() {
    let site = Site::start(
        "CREATE ROLE app; CREATE SCHEMA app AUTHORIZATION app; CREATE EXTENSION unaccent;
         CREATE TEXT SEARCH CONFIGURATION docs (COPY = simple);
         CREATE TABLE docs (id int PRIMARY KEY, body text, words tsvector GENERATED ALWAYS AS (to_tsvector('docs', body)) STORED);
         CREATE AGGREGATE total(int) (SFUNC = int4pl, STYPE = int); CREATE OPERATOR <<< (RIGHTARG = int, FUNCTION = int4um)",
    )
    .await;
    for migration in [
        "CREATE TEXT SEARCH DICTIONARY stems (TEMPLATE = snowball, language = english, stopwords = english);
         ALTER TEXT SEARCH CONFIGURATION docs ALTER MAPPING FOR word, asciiword WITH unaccent, stems;
         ALTER TEXT SEARCH CONFIGURATION docs DROP MAPPING FOR url; INSERT INTO docs VALUES (1, 'the cafés');
         CREATE OR REPLACE AGGREGATE total(int) (SFUNC = int4pl, STYPE = int, INITCOND = 7); DROP OPERATOR <<< (NONE, int);
         SET LOCAL ROLE app; CREATE TYPE app.mood AS ENUM ('ok'); CREATE FUNCTION app.score(app.mood) RETURNS int RETURN 1;
         CREATE CAST (app.mood AS int) WITH FUNCTION app.score AS IMPLICIT; CREATE CAST (varchar AS app.mood) WITH INOUT;
         CREATE OPERATOR app.=== (LEFTARG = int, RIGHTARG = int, FUNCTION = int4eq, NEGATOR = OPERATOR(app.!==), HASHES);
         CREATE OPERATOR app.!== (LEFTARG = int, RIGHTARG = int, FUNCTION = int4ne, NEGATOR = OPERATOR(app.===), RESTRICT = neqsel);
         CREATE AGGREGATE app.rows(*) (SFUNC = int8inc, STYPE = int8, INITCOND = 0); COMMENT ON AGGREGATE app.rows(*) IS 'all';
         CREATE AGGREGATE app.top(int) (SFUNC = int4larger, STYPE = int, SORTOP = >, MSFUNC = int4pl, MINVFUNC = int4mi, MSTYPE = int);
         CREATE TEXT SEARCH CONFIGURATION app.own (COPY = english); COMMENT ON TEXT SEARCH CONFIGURATION app.own IS 'own';
         CREATE VIEW app.v AS SELECT app.rows(*), 'ok'::app.mood + 1 AS two WHERE 1 OPERATOR(app.===) 1",
        "ALTER TEXT SEARCH DICTIONARY stems (stopwords); UPDATE docs SET body = body;
         DROP CAST (varchar AS app.mood); CREATE CAST (varchar AS app.mood) WITH INOUT AS ASSIGNMENT;
         DROP AGGREGATE app.top(int); DROP TEXT SEARCH CONFIGURATION app.own",
    ] {
        site.migrate(migration).await;
        site.assert_same("TABLE docs").await;
        site.assert_same_definitions();
    }

    // This cast would change the values that untorn writes.
    let cast = "CREATE CAST (text AS app.mood) WITH FUNCTION app.parse(text)";
    let function = "CREATE FUNCTION app.parse(text) RETURNS app.mood RETURN 'ok'::app.mood";
    site.sources[0].execute(&format!("{function}; {cast}")).await;
    site.until_difference("is missing at the replica; create it by hand").await;
    site.replica.until_rows("SELECT 1 FROM pg_proc WHERE proname = 'parse'").await;
    site.replica.execute(&format!("{cast} AS IMPLICIT")).await;
    site.until_difference("differs at the replica; create it by hand").await;
}

/// The second source has the replica's version, which `tests/prove versions` varies.
#[tokio::test(flavor = "multi_thread")]
async fn equal_definitions_are_equal_in_every_version() {
    let (first, second) = tokio::join!(Postgres::start(), Postgres::start_replica());
    let objects = |schema| {
        format!(
            "CREATE SCHEMA {schema}; GRANT USAGE ON SCHEMA {schema} TO shop; SET LOCAL search_path = {schema};
             CREATE TABLE t (id int PRIMARY KEY, j json DEFAULT '[]', day date CHECK (extract(year FROM day) > 0));
             CREATE VIEW v AS SELECT id, (SELECT max(id) FROM t u WHERE u.id < t.id) FROM t ORDER BY day;
             CREATE MATERIALIZED VIEW m AS TABLE t; CREATE FUNCTION f(json) RETURNS json RETURN $1;
             GRANT ALL ON t, v TO shop"
        )
    };
    let schema = format!("CREATE ROLE shop; CREATE EXTENSION citext; {}", objects("old"));
    let site = Site::start_with(vec![first, second], &schema).await;
    site.migrate(&objects("new")).await;
    site.assert_same("SET ROLE shop; SELECT pg_typeof(new.f(max(j::text)::json)) FROM new.t").await;
    site.assert_same("SELECT count(*) FROM pg_constraint WHERE conname = 't_day_check'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_objects_keep_their_identity() {
    let site = Site::start(
        "CREATE SEQUENCE s; CREATE TYPE e AS ENUM ('a'); CREATE COLLATION c (locale = 'C');
         CREATE FUNCTION f(e) RETURNS int IMMUTABLE RETURN 1; CREATE TEXT SEARCH CONFIGURATION words (COPY = simple);
         CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int DEFAULT nextval('s'), e e, v text COLLATE c);
         CREATE INDEX i ON t (f(e), to_tsvector('words', v)); CREATE VIEW v AS SELECT n FROM t;
         CREATE MATERIALIZED VIEW m AS SELECT 1 AS one; INSERT INTO t (e) VALUES ('a')",
    )
    .await;
    site.replica.execute("REFRESH MATERIALIZED VIEW m; CREATE VIEW own AS TABLE v").await;
    let oids = "SELECT oid FROM (SELECT oid FROM pg_class UNION SELECT oid FROM pg_type UNION SELECT oid FROM pg_proc
        UNION SELECT oid FROM pg_collation UNION SELECT oid FROM pg_ts_config) o
        WHERE oid >= 16384 AND oid < 'own'::regclass ORDER BY 1";
    let before = site.replica.execute(oids).await;
    site.migrate(
        r#"CREATE SCHEMA "a.b"; ALTER SEQUENCE s RENAME TO "s"".2"; ALTER SEQUENCE t_id_seq RENAME TO ids;
         ALTER FUNCTION f RENAME TO g; ALTER FUNCTION g SET SCHEMA "a.b"; ALTER TYPE e RENAME TO e2; ALTER COLLATION c RENAME TO c2;
         ALTER TEXT SEARCH CONFIGURATION words SET SCHEMA "a.b"; ALTER VIEW v RENAME TO v2; ALTER VIEW v2 SET SCHEMA "a.b";
         ALTER MATERIALIZED VIEW m RENAME TO m2; INSERT INTO t (e) VALUES ('a')"#,
    )
    .await;
    assert_eq!(site.replica.execute(oids).await, before);
    assert_eq!(site.replica.execute("SELECT count(*) FROM own, m2; DROP VIEW own").await, ["2"]);
    site.assert_same("SELECT * FROM t ORDER BY id").await;
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn identities_inherited_checks_and_refreshes_stop_nothing() {
    let site = Site::start(
        "CREATE TABLE tickets (id int PRIMARY KEY, number int GENERATED BY DEFAULT AS IDENTITY);
         CREATE TABLE p (id int PRIMARY KEY, v int) PARTITION BY LIST (id); CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1);
         CREATE TABLE p2 PARTITION OF p FOR VALUES IN (2); ALTER TABLE p ADD CONSTRAINT positive CHECK (v > 0) NOT VALID",
    )
    .await;
    site.migrate(
        "ALTER TABLE tickets ALTER number DROP IDENTITY; ALTER TABLE tickets ALTER number DROP NOT NULL;
         INSERT INTO tickets VALUES (1)",
    )
    .await;
    site.assert_same("TABLE tickets").await;

    // A partition that is created for its rows has validated checks.
    site.replica.execute("ALTER TABLE p2 VALIDATE CONSTRAINT positive").await;
    site.migrate("ALTER TABLE p1 VALIDATE CONSTRAINT positive").await;
    site.assert_same(
        "SELECT convalidated FROM pg_constraint WHERE conrelid = 'p1'::regclass AND contype = 'c'",
    )
    .await;

    site.replica
        .execute("CREATE MATERIALIZED VIEW own AS SELECT 1 AS n; CREATE INDEX ON own (n); CREATE VIEW report AS TABLE own")
        .await;
    let refresh = site.replica.connect().await;
    refresh.batch_execute("BEGIN; REFRESH MATERIALIZED VIEW own").await.unwrap();
    site.migrate("CREATE TABLE refunds (id int PRIMARY KEY); INSERT INTO refunds VALUES (1)").await;
    site.assert_same("TABLE refunds").await;
    refresh.batch_execute("COMMIT").await.unwrap();
    assert_eq!(site.replica.execute("TABLE report").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_waits_for_the_refresh_of_a_materialized_view() {
    let site = Site::start("CREATE TABLE t (n int); CREATE MATERIALIZED VIEW m AS TABLE t").await;
    let refresh = site.replica.connect().await;
    refresh.batch_execute("BEGIN; REFRESH MATERIALIZED VIEW m").await.unwrap();
    let ended = tokio::spawn(async move { refresh.batch_execute("SELECT pg_sleep(5); END").await });
    let output = site.daemon.config_command(&["verify", "--schema"]);
    assert!(output.status.success(), "{output:?}");
    ended.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn another_order_of_columns_is_harmful_if_a_function_returns_the_rows() {
    let site = Site::start("CREATE TABLE items (id int PRIMARY KEY, price int, total int GENERATED ALWAYS AS (1) STORED, quantity int)").await;
    site.replica
        .execute("ALTER TABLE items DROP total, ADD total int GENERATED ALWAYS AS (1) STORED")
        .await;
    until_followed(&site.daemon).await;
    site.sources[0]
        .execute("CREATE FUNCTION offers() RETURNS SETOF items LANGUAGE sql AS 'SELECT 1, 2, 3, 4'")
        .await;
    site.until_difference("another order of columns at the replica, and function").await;

    let users = "INSERT INTO items (id, price, quantity) VALUES (1, 2, 3);
        CREATE FUNCTION listed() RETURNS SETOF items LANGUAGE sql AS 'SELECT * FROM public.items';
        CREATE VIEW renamed AS SELECT d FROM items AS i (a, b, c, d);
        CREATE TABLE history AS SELECT items AS item FROM items";
    site.sources[0].execute(users).await;
    site.replica.until_rows("TABLE items").await;
    site.assert_same("SELECT quantity FROM listed()").await;
    assert_suspended(&site.replica, "TABLE renamed").await;
    for (query, phrase) in
        [("SELECT offers()", "suspended this function"), ("TABLE history", "another order")]
    {
        let error = error_of(&site.replica, query).await;
        assert!(error.contains(phrase), "{query}: {error}");
    }

    // With the source's order, they work again.
    site.sources[0].execute("DROP TABLE history").await;
    site.replica.until_rows("SELECT true WHERE to_regclass('history') IS NULL").await;
    site.replica.execute("DROP TABLE items CASCADE").await;
    let recopy = site.daemon.admin_command(&["recopy", "--table", "public.items"]);
    assert!(recopy.status.success(), "{recopy:?}");
    site.replica.until_rows("SELECT true WHERE to_regclass('renamed') IS NOT NULL").await;
    until_followed(&site.daemon).await;
    site.assert_same("SELECT quantity, d FROM offers(), renamed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_narrower_type_of_another_source_changes_no_value() {
    let types = "CREATE DOMAIN code AS varchar(3); CREATE TYPE pair AS (a text, b varchar(3));
        CREATE DOMAIN price AS numeric(12, 3); CREATE TYPE stamp AS (at time(3))";
    let site = follow_schema::Site::start(2, types).await;
    let longer =
        format!("DROP DOMAIN code, price; DROP TYPE pair, stamp; {}", types.replace('3', "6"));
    site.sources[1].execute(&longer).await;
    // One rejection converts all columns of a table, so each kind of limit has its own.
    let tables = "CREATE TABLE t (id int PRIMARY KEY, c code, p pair);
        CREATE TABLE prices (id int PRIMARY KEY, n price);
        CREATE TABLE stamps (id int PRIMARY KEY, s stamp)";
    for source in &site.sources {
        source.execute(tables).await;
    }
    site.replica.until_rows("SELECT 1 FROM pg_tables WHERE tablename = 'stamps'").await;
    let rows = "INSERT INTO t VALUES (1, 'abc  ', ROW('x', 'abc  '));
        INSERT INTO prices VALUES (1, 1.23456);
        INSERT INTO stamps VALUES (1, ROW('10:00:00.12345'))";
    site.sources[1].execute(rows).await;
    site.replica.until_rows("TABLE t").await;

    // A migration tries to give the columns their types again.
    let comments = "COMMENT ON TABLE t IS 'later'; COMMENT ON TABLE prices IS 'later'";
    site.sources[0].execute(comments).await;
    site.daemon.until_green();
    site.assert_rows("a wider type").await;
    let digits = site.replica.execute("SELECT n::text, s::text FROM prices, stamps").await;
    assert_eq!(digits, ["1.234560|(10:00:00.12345)"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_without_columns_has_its_rows() {
    let site = Site::start("CREATE TABLE old (); INSERT INTO old DEFAULT VALUES; CREATE TABLE t (n int); INSERT INTO t VALUES (1), (2)").await;
    for migration in [
        "CREATE TABLE new (); CREATE TABLE child (c text) INHERITS (new)",
        "INSERT INTO new SELECT FROM generate_series(1, 3); INSERT INTO old DEFAULT VALUES",
        "DELETE FROM ONLY new WHERE ctid = '(0,1)'",
        "ALTER TABLE t DROP n; INSERT INTO t DEFAULT VALUES",
        "ALTER TABLE new ADD c text; INSERT INTO new VALUES ('x'); ALTER TABLE t ADD m int DEFAULT 7",
    ] {
        site.migrate(migration).await;
        for table in ["old", "new", "t"] {
            site.assert_same(&format!("SELECT r::text FROM {table} r ORDER BY 1")).await;
        }
    }
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_passes_between_a_plain_and_a_partitioned_table() {
    let mut site =
        Site::start("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    site.migrate("DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id)").await;
    site.assert_same("TABLE t").await;
    site.migrate(
        "CREATE TABLE t_1 PARTITION OF t FOR VALUES FROM (0) TO (9); INSERT INTO t VALUES (2)",
    )
    .await;
    site.assert_same("TABLE t").await;

    // The partition's last rows arrive when its parent's name is already known as a plain table's.
    assert!(site.daemon.terminate().success());
    site.sources[0].execute("INSERT INTO t VALUES (3)").await;
    site.sources[0]
        .execute("DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (4)")
        .await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_same("TABLE t").await;
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn children_inherit_and_domains_keep_their_constraints() {
    let site = Site::start("CREATE TABLE first (id int PRIMARY KEY)").await;
    site.migrate(
        "CREATE TABLE a (x int NOT NULL CHECK (x > 0)); CREATE TABLE b (y text);
         CREATE TABLE c (z int) INHERITS (b, a); CREATE TABLE d (x int) INHERITS (c); INSERT INTO d VALUES ('y', 1, 2);
         CREATE TABLE p (k int NOT NULL) PARTITION BY LIST (k); CREATE TABLE p_1 PARTITION OF p DEFAULT;
         CREATE DOMAIN positive AS int CONSTRAINT sign CHECK (VALUE > 0); CREATE TABLE lists (n positive[]);
         COMMENT ON CONSTRAINT sign ON DOMAIN positive IS 'above zero';
         CREATE INDEX doubled ON first ((2 * id)); ALTER INDEX doubled ALTER 1 SET STATISTICS 9;
         ALTER TABLE first CLUSTER ON doubled",
).await;
    site.migrate("ALTER TABLE b ADD CHECK (y <> '') NOT VALID").await;
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_replaced_by_one_that_it_cannot_be_altered_into() {
    let partitioned = |key: &str| {
        format!(
            "CREATE TABLE t (a {key}, b int) PARTITION BY LIST (a); CREATE TABLE part PARTITION OF t FOR VALUES IN ('1');
             INSERT INTO t VALUES ('1', 2)"
)
    };
    let plain = |columns: &str| format!("CREATE TABLE t ({columns}); INSERT INTO t VALUES (3, 4)");
    let mut site = Site::start(&partitioned("int")).await;
    let successors =
        [partitioned("text"), plain("a int, b int"), plain("b int, a int"), partitioned("int")];
    for successor in &successors {
        site.migrate(&format!("DROP TABLE t; {successor}")).await;
        site.assert_same("TABLE t").await;
        site.assert_same_definitions();
    }
    site.daemon.kill();
    for successor in &successors[..3] {
        site.sources[0].execute(&format!("DROP TABLE t; {successor}")).await;
    }
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_same("TABLE t").await;
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_snapshot_at_the_replica_delays_only_a_concurrent_build() {
    let site = Site::start(
        "CREATE TABLE large (id int PRIMARY KEY, body text); CREATE TABLE other (id int PRIMARY KEY);
         INSERT INTO large SELECT n, repeat('x', 1000) FROM generate_series(1, 6000) n",
).await;
    let report = site.replica.connect().await;
    report.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT").await.unwrap();
    let source = &site.sources[0];
    source.execute("CREATE INDEX ON large (length(body))").await;
    site.replica
        .until_rows("SELECT 1 FROM pg_stat_progress_create_index WHERE phase ~ 'old snapshots'")
        .await;
    source.execute("CREATE VIEW v AS TABLE other").await;
    site.replica.until_rows("SELECT 1 FROM pg_views WHERE viewname = 'v'").await;
    source.execute("ALTER TABLE large ADD n int DEFAULT 1; INSERT INTO other VALUES (1)").await;
    site.replica.until_rows("TABLE other").await;
    drop(report);
    until_followed(&site.daemon).await;
    site.assert_same_definitions();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_lacks_one_servers_values_is_suspended() {
    let sources = vec![Postgres::start().await, Postgres::start().await];
    let schema = "CREATE TABLE t (id int PRIMARY KEY, price int, new_price bigint, fee int);
        INSERT INTO t VALUES (inet_server_port(), 1, 100, 5); CREATE VIEW v AS SELECT id, new_price AS price FROM t;
        CREATE VIEW charged AS SELECT id FROM t WHERE fee IS NOT NULL";
    let site = Site::start_with(sources, schema).await;
    site.replica.execute("CREATE VIEW own AS SELECT count(*) FROM v").await;
    for replacement in [
        // The second server's view still reads a name that the first server has given up.
        "ALTER TABLE t DROP price; ALTER TABLE t RENAME new_price TO price",
        // The first server's view moves to a column that the second server lacks.
        "ALTER TABLE t ADD cents bigint; UPDATE t SET cents = price;
         CREATE OR REPLACE VIEW v AS SELECT id, cents AS price FROM t; ALTER TABLE t DROP price",
    ] {
        site.sources[0].execute(replacement).await;
        until_only_a_view_waits(&site.daemon).await;
        assert_suspended(&site.replica, "SELECT sum(price) FROM v").await;
        let verified = site.daemon.admin_command(&["verify"]);
        assert!(verified.status.success(), "{}", String::from_utf8_lossy(&verified.stdout));
        assert_suspended(&site.replica, "TABLE own").await;
        site.until_difference("suspended at the replica, because the sources read different").await;
        site.sources[1].execute(replacement).await;
        until_followed(&site.daemon).await;
        assert_eq!(site.replica.execute("SELECT sum(price) FROM v").await, ["200"]);
        assert_eq!(site.replica.execute("TABLE own").await, ["2"]);
    }

    // A view that only gives up a dropped column suits both servers.
    let removal = "CREATE OR REPLACE VIEW charged AS SELECT id FROM t; ALTER TABLE t DROP fee;
        INSERT INTO t VALUES (1, 100)";
    site.sources[0].execute(removal).await;
    site.daemon.until_green();
    assert_eq!(site.replica.execute("SELECT count(*) FROM charged").await, ["3"]);
    let verified = site.daemon.admin_command(&["verify"]);
    let report = String::from_utf8_lossy(&verified.stdout);
    assert!(verified.status.success(), "{report}");
    assert!(report.contains("column fee, which a source has dropped"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tables_of_an_extension_wait_for_it() {
    let site = Site::start("CREATE TABLE first (id int PRIMARY KEY)").await;
    site.replica.require_extension("postgis").await;
    let migration = "CREATE EXTENSION postgis; INSERT INTO spatial_ref_sys (srid) VALUES (990000);
        CREATE TABLE places (id int PRIMARY KEY, at geometry); INSERT INTO places VALUES (1, 'POINT(1 2)')";
    site.sources[0].execute(migration).await;
    let printed = site.until_difference("DROP TABLE").await;
    site.daemon.until_green();
    site.replica
        .execute(printed.lines().find(|line| line.contains("CREATE EXTENSION")).unwrap())
        .await;
    until_followed(&site.daemon).await;
    site.assert_same("SELECT ST_X(at) FROM places").await;
    site.assert_same("SELECT count(*), max(srid) FROM spatial_ref_sys").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trigger_is_disabled_on_single_partitions() {
    let site = Site::start(
        "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE a PARTITION OF t FOR VALUES IN (1); CREATE TABLE b PARTITION OF t DEFAULT;
         CREATE TRIGGER same BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    )
    .await;
    for migration in [
        "ALTER TABLE a DISABLE TRIGGER same",
        "ALTER TABLE t DISABLE TRIGGER same; ALTER TABLE b ENABLE TRIGGER same",
    ] {
        site.migrate(migration).await;
        site.assert_same("SELECT tgrelid::regclass::text, tgenabled FROM pg_trigger WHERE tgname = 'same' ORDER BY 1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn converting_a_column_cuts_no_value_short() {
    let site = Site::start(
        "CREATE UNLOGGED TABLE t (city char(3)); CREATE TABLE kept (id int PRIMARY KEY)",
    )
    .await;
    site.replica
        .execute(&format!(
            "{AS_UNTORN} ALTER TABLE t ALTER city TYPE text; INSERT INTO t VALUES ('Zurich')"
        ))
        .await;
    site.until_difference("value too long").await;
    assert_eq!(site.replica.execute(&format!("{AS_UNTORN} TABLE t")).await, ["Zurich"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_keeps_no_default_that_only_its_parent_has() {
    let site = Site::start("CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY LIST (id); CREATE TABLE a PARTITION OF t DEFAULT").await;
    site.migrate("ALTER TABLE ONLY t ALTER n SET DEFAULT 1").await;
    site.assert_same("SELECT count(*) FROM pg_attrdef WHERE adrelid = 'a'::regclass").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_and_checks_are_inherited_or_local_as_at_the_source() {
    // After the same statements, only the dump of version 18 shows that a child has its own NOT
    // NULL.
    let not_null = if source_programs() == replica_programs() { "NOT NULL" } else { "" };
    // No plain CREATE TABLE gives a child its own column before an inherited one.
    let family = |schema| {
        format!(
            "CREATE SCHEMA {schema}; SET LOCAL search_path = {schema};
             CREATE TABLE c (); CREATE TABLE p (a int {not_null} CONSTRAINT positive CHECK (a > 0), twice text);
             CREATE TABLE d (twice text, own int DEFAULT 1) INHERITS (p); CREATE TABLE e () INHERITS (d);
             ALTER TABLE c ADD a int {not_null} CONSTRAINT positive CHECK (a > 0), ADD twice text, INHERIT p;
             ALTER TABLE p ADD later int DEFAULT 2; ALTER TABLE ONLY d ALTER later DROP DEFAULT;
             INSERT INTO e VALUES (1, 'x', 3, 4)"
        )
    };
    let site = Site::start(&family("old")).await;
    for migration in [
        &family("new"),
        "ALTER TABLE old.p RENAME later TO latest",
        "ALTER TABLE old.e NO INHERIT old.d; ALTER TABLE old.e INHERIT old.d",
    ] {
        site.migrate(migration).await;
        site.until_listed(&[]).await;
    }
    site.assert_same("TABLE old.e UNION ALL TABLE new.e").await;
    assert!(!site.daemon.log().contains("copying table old.e again"), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn statistics_and_the_names_of_not_null_constraints_follow() {
    let site = Site::start(
        "CREATE ROLE app; CREATE TABLE t (a int NOT NULL, b int); ALTER TABLE t OWNER TO app;
         CREATE STATISTICS first ON a, b FROM t; ALTER STATISTICS first OWNER TO app",
    )
    .await;
    for migration in [
        "CREATE STATISTICS second ON (a + b) FROM t; ALTER STATISTICS second OWNER TO app;
         COMMENT ON STATISTICS second IS 'sum'; ALTER STATISTICS second SET STATISTICS 7",
        "COMMENT ON STATISTICS second IS NULL; ALTER STATISTICS second SET STATISTICS -1;
         ALTER STATISTICS second OWNER TO postgres; DROP STATISTICS first",
        "ALTER TABLE t ALTER a DROP NOT NULL; ALTER TABLE t RENAME a TO c; ALTER TABLE t ALTER c SET NOT NULL",
    ] {
        site.migrate(migration).await;
        site.until_listed(&[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_does_not_follow_is_listed() {
    let site = Site::start(
        "CREATE TABLE p (id int NOT NULL, v int) PARTITION BY LIST (id);
         CREATE TABLE a PARTITION OF p FOR VALUES IN (1); CREATE TABLE b PARTITION OF p DEFAULT;
         CREATE TABLE log (id int); CREATE TABLE t (id int PRIMARY KEY); CREATE TYPE pair AS (id int)",
    )
    .await;
    site.migrate(
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.log VALUES (1); RETURN NULL; END';
         CREATE TRIGGER note AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION note();
         CREATE RULE again AS ON INSERT TO t DO ALSO INSERT INTO log VALUES (2);
         ALTER TABLE t ENABLE ALWAYS TRIGGER note, ENABLE REPLICA RULE again, ADD n int GENERATED ALWAYS AS IDENTITY;
         CREATE FUNCTION nothing() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
         CREATE EVENT TRIGGER audit ON sql_drop EXECUTE FUNCTION nothing();
         ALTER TABLE log OF pair; REVOKE TRUNCATE ON log FROM postgres;
         ALTER TABLE ONLY p ADD PRIMARY KEY (id); ALTER TABLE a ADD PRIMARY KEY (id);
         ALTER INDEX p_pkey ATTACH PARTITION a_pkey; CREATE INDEX by_v ON ONLY p (v)",
    )
    .await;
    // The key does not hold in the other partition yet.
    site.migrate("INSERT INTO t VALUES (1); INSERT INTO b VALUES (2), (2)").await;
    site.assert_same("TABLE log").await;
    site.assert_same("TABLE b").await;
    let lasting = [
        r#"ENABLE ALWAYS of TRIGGER "note""#,
        r#"ENABLE REPLICA of RULE "again""#,
        r#"GENERATED ALWAYS of "n""#,
        r#"event trigger "audit""#,
        r#"the clause OF "public"."pair""#,
        r#"the owner's privileges of "public"."log""#,
    ];
    let invalid = [r#"key "p_pkey" of"#, r#"index "by_v" of"#, r#"of INDEX "a_pkey""#];
    site.until_listed(&[&lasting[..], &invalid].concat()).await;

    let file = "SELECT pg_relation_filenode('a_pkey')";
    let before = site.replica.execute(file).await;
    site.migrate(
        "DELETE FROM b; ALTER TABLE b ADD PRIMARY KEY (id); ALTER INDEX p_pkey ATTACH PARTITION b_pkey; DROP INDEX by_v",
    )
    .await;
    site.until_listed(&lasting).await;
    assert_eq!(site.replica.execute(file).await, before);

    let family = "CREATE OPERATOR FAMILY loose USING hash";
    let member = "ALTER OPERATOR FAMILY loose USING hash ADD OPERATOR 1 = (int, int)";
    site.sources[0].execute(&format!("{family}; {member}")).await;
    site.replica.execute(family).await;
    site.until_listed(&[&lasting[..], &["the content of operator family"]].concat()).await;
    site.replica.execute(member).await;
    site.until_listed(&lasting).await;
}

/// `pg_upgrade` keeps the OIDs of tables, also those of TOAST tables, and numbers functions anew.
#[tokio::test(flavor = "multi_thread")]
async fn objects_may_share_their_oids() {
    let mut source = Postgres::start().await;
    let mut schema = String::from(
        "CREATE TABLE a (id int PRIMARY KEY, v text); CREATE TABLE b (LIKE a INCLUDING ALL);
         CREATE TABLE c (LIKE a INCLUDING ALL); CREATE TABLE d (LIKE a INCLUDING ALL);
         INSERT INTO a VALUES (1); CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM a;",
    );
    for number in 0..60 {
        schema += &format!("CREATE FUNCTION f{number}() RETURNS int RETURN {number};");
    }
    source.execute(&schema).await;
    source.stop();
    source.upgrade();
    source.start_server().await;
    let namesake = async |relation: &str| {
        let query =
            format!("SELECT min(proname) FROM pg_proc JOIN pg_class USING (oid) {relation}");
        source.execute(&query).await.remove(0)
    };
    let of_view = namesake("WHERE relname = 'totals'").await;
    let of_toast = namesake("WHERE relkind = 't'").await;
    assert!(of_view.starts_with('f') && of_toast.starts_with('f'), "{of_view} {of_toast}");

    let site = Site::start_with(vec![source], "").await;
    site.replica.until_rows("SELECT 1 FROM pg_matviews WHERE ispopulated").await;
    site.migrate(&format!("ALTER FUNCTION {of_view} RENAME TO renamed")).await;
    site.migrate(&format!("GRANT EXECUTE ON FUNCTION {of_toast} TO pg_monitor")).await;
    site.migrate("DROP FUNCTION renamed").await;
    site.assert_same("TABLE totals").await;
    site.assert_same_definitions();
}
