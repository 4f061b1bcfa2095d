//! The first copy is written once, into tables that replace the empty ones.

use super::setup::Setup;
use super::site::{Site, until_true};
use crate::migrations::follow_schema::until_followed;
use tokio_postgres::Client;
use untorn_support::postgres::execute;
use untorn_support::schema::definitions;

/// Money is in the large table `accounts` and in the small table `cash`: 10,000 over both sources.
/// untorn may not read `gate` until `open_gate` is called, so the first cut waits until then.
const TABLES: &str = "
    CREATE TABLE cash (id int PRIMARY KEY, amount int NOT NULL);
    CREATE TABLE accounts (id serial PRIMARY KEY, amount numeric(9, 2) NOT NULL, pad char(200));
    ALTER SEQUENCE accounts_id_seq INCREMENT 65536; SELECT setval('accounts_id_seq', inet_server_port());
    CREATE INDEX ON accounts (amount);
    CREATE TABLE gate (id int PRIMARY KEY);
    INSERT INTO cash VALUES (inet_server_port(), 1000);
    INSERT INTO accounts SELECT inet_server_port() * 10000 + i, 1, i FROM generate_series(1, 4000) i";
const TRANSFER: &str = "UPDATE accounts SET amount = amount + 1 WHERE id % 10000 BETWEEN 1 AND 10; UPDATE cash SET amount = amount - 10";
const TOTAL: &str = "SELECT coalesce(sum(amount), 0)::int FROM (SELECT amount FROM accounts UNION ALL SELECT amount FROM cash) t";
const REPLACED: &str = "the loaded tables have replaced the empty ones";
/// Whether a hidden replacement table has its indexes, which it gets shortly before the first cut.
const IS_PREPARED: &str =
    "SELECT EXISTS (SELECT FROM pg_index WHERE indrelid::regclass::text ~ 'copy_.*_rows')";

async fn site(more: &str) -> Site {
    let setup = Setup {
        sources: 2,
        source_role: "reader",
        replica_keys: "direct_copy_from = '100kB'",
        ..Setup::default()
    };
    let mut site = Site::uncached(setup).await;
    site.at_sources(&format!(
        "{TABLES}; {more}; CREATE ROLE reader LOGIN REPLICATION;
         GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader; GRANT SELECT ON ALL SEQUENCES IN SCHEMA public TO reader;
         REVOKE SELECT ON gate FROM reader"
    ))
    .await;
    site.configure();
    site
}

fn copies(site: &Site) -> usize {
    let log = site.daemon.log();
    log.lines()
        .filter(|line| line.contains("finished copying") && line.contains("public.accounts"))
        .count()
}

/// Starts the daemon, and makes a transfer that the copies lack.
async fn load(site: &mut Site) {
    site.start();
    site.daemon.until("the copies", || (copies(site) >= 2).then_some(())).await;
    site.at_sources(TRANSFER).await;
}

async fn open_gate(site: &Site) {
    site.at_sources("GRANT SELECT ON gate TO reader").await;
    site.daemon.admin_command(&["retry"]);
}

/// Returns a session that holds a snapshot of the replica, but no lock on any table.
async fn snapshot(site: &Site) -> Client {
    let session = site.replica().connect().await;
    execute(&session, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    session
}

/// Waits for green, and asserts that the daemon has logged `message` and left no copy table.
async fn assert_green_with(site: &Site, message: &str) {
    site.green(message).await;
    assert!(site.daemon.log().contains(message), "{}", site.daemon.log());
    until_true(site.replica(), "SELECT count(*) = 0 FROM pg_class WHERE relname ~ '^copy_'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loaded_table_takes_the_place_of_the_empty_one_with_all_that_depends_on_it() {
    let mut site = site(
        r#"CREATE ROLE app; CREATE TYPE mood AS ENUM ('ok');
        CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN 2 * $1; ALTER FUNCTION twice OWNER TO app;
        ALTER TABLE accounts OWNER TO app, ADD till int REFERENCES cash, ADD "Odd ""name""" mood[] DEFAULT '{ok}',
            ADD double numeric GENERATED ALWAYS AS (amount * 2) STORED, ADD CHECK (amount > 0), ADD UNIQUE (id, till),
            SET (fillfactor = 80), ALTER pad SET STATISTICS 7, CLUSTER ON accounts_pkey;
        UPDATE accounts SET till = inet_server_port();
        CREATE INDEX ON accounts (twice(till)) WHERE amount > 1;
        ALTER TABLE cash OWNER TO app, ADD account int REFERENCES accounts;
        CREATE POLICY rich ON cash USING (account IN (SELECT id FROM accounts));
        CREATE VIEW inner_view AS SELECT id, pad FROM accounts GROUP BY id; ALTER VIEW inner_view OWNER TO app;
        CREATE VIEW outer_view AS TABLE inner_view; ALTER VIEW outer_view OWNER TO app;
        CREATE TRIGGER quiet BEFORE UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
        COMMENT ON COLUMN accounts.pad IS 'it''s padding';
        CREATE TABLE events (id int PRIMARY KEY, till int REFERENCES cash, pad char(200)) PARTITION BY HASH (id);
        CREATE TABLE events0 PARTITION OF events FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE events1 PARTITION OF events FOR VALUES WITH (MODULUS 2, REMAINDER 1);
        INSERT INTO events SELECT id, till, pad FROM accounts;
        CREATE TABLE tickets (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, pad char(200));
        ALTER TABLE tickets ALTER id SET INCREMENT 65536; SELECT setval('tickets_id_seq', inet_server_port());
        INSERT INTO tickets OVERRIDING SYSTEM VALUE SELECT id, pad FROM accounts;
        CREATE TABLE seeds (id int PRIMARY KEY); INSERT INTO seeds VALUES (1);
        CREATE TABLE catalog (id int PRIMARY KEY, pad char(200)); INSERT INTO catalog SELECT generate_series(1, 500), '';
        CREATE TABLE keyless (n int); INSERT INTO keyless VALUES (1), (1)"#,
    )
    .await;
    site.at_replica("CREATE ROLE analyst; GRANT SELECT (id) ON accounts TO analyst; CREATE INDEX own ON accounts (pad)").await;
    let before = definitions(site.replica());

    // The visible table must have the very file into which the copy was loaded.
    load(&mut site).await;
    let loaded = site
        .replica()
        .execute("SELECT relfilenode FROM pg_class WHERE relname ~ '^copy_.*_rows$'")
        .await;
    open_gate(&site).await;
    assert_green_with(&site, REPLACED).await;
    let file = site.replica().execute("SELECT pg_relation_filenode('accounts')").await;
    assert!(loaded.contains(&file[0]), "{}", site.daemon.log());
    // `catalog` is not among the replaced tables, because both servers have its keys.
    assert!(site.daemon.log().contains("tables=4"), "{}", site.daemon.log());

    // All definitions have survived, including those that only the replica had.
    until_true(site.replica(), "SELECT bool_and(convalidated) FROM pg_constraint").await;
    let after = definitions(site.replica());
    for (name, definition) in before.iter().filter(|(name, _)| !name.contains("gate")) {
        assert_eq!(after.get(name), Some(definition), "{name}");
    }

    // A later migration needs no copy.
    site.at_sources(&format!("ALTER TABLE accounts ADD flag bool DEFAULT true; {TRANSFER}")).await;
    site.green("a migration").await;
    assert_eq!(copies(&site), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_before_the_first_cut_sees_all_of_it() {
    let mut site = site("").await;
    load(&mut site).await;

    // `oldest` delays the first cut, so that `older` can take its snapshot between the last write
    // to the replacement table and the cut (rule "written once").
    let oldest = snapshot(&site).await;
    let older = site.replica().connect().await;
    let step_in = async {
        until_true(site.replica(), IS_PREPARED).await;
        // Until then, its xmin could be that of one of untorn's short transactions.
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        execute(&older, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
        execute(&oldest, "COMMIT").await;
    };
    tokio::join!(open_gate(&site), step_in);
    assert_green_with(&site, REPLACED).await;

    // The snapshot predates the cut, and yet sees both tables with the transfers.
    assert_eq!(execute(&older, "SELECT started FROM untorn.progress").await, ["f"]);
    assert_eq!(execute(&older, TOTAL).await, ["10000"]);
    assert_eq!(execute(&older, "SELECT sum(amount) FROM cash").await, ["1980"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_lasts_sees_none_of_it() {
    let mut site = site("").await;
    load(&mut site).await;
    let lasting = snapshot(&site).await;
    open_gate(&site).await;
    until_true(site.replica(), &format!("SELECT ({TOTAL}) = 10000")).await;
    assert_eq!(execute(&lasting, TOTAL).await, ["0"]);
    drop(lasting);
    assert_green_with(&site, "has an older snapshot").await;
    assert_eq!(copies(&site), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_and_a_crash_after_the_changes_were_applied_repeat_no_copy() {
    let mut site = site("").await;
    load(&mut site).await;
    site.at_sources("DELETE FROM accounts WHERE id % 10000 = 4000; UPDATE accounts SET id = -id, amount = 2 WHERE id % 10000 = 3999").await;

    // The snapshot delays the first cut, so that the crash comes just before it.
    let _delay = snapshot(&site).await;
    open_gate(&site).await;
    until_true(site.replica(), IS_PREPARED).await;
    site.daemon.kill();
    site.crash_replica().await;
    site.at_sources(TRANSFER).await;
    site.start();

    // The first state with any rows must be complete.
    let reader = site.replica().connect().await;
    execute(&reader, "SET default_transaction_isolation = 'repeatable read'").await;
    let mut total = execute(&reader, TOTAL).await;
    while total == ["0"] {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        total = execute(&reader, TOTAL).await;
    }
    assert_eq!(total, ["10000"]);
    assert_green_with(&site, REPLACED).await;
    assert_eq!(copies(&site), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_type_that_has_changed_since_init_rounds_nothing() {
    let mut site = site("").await;
    site.at_sources("ALTER TABLE accounts ALTER amount TYPE numeric(11, 4) USING amount + 0.0001")
        .await;
    load(&mut site).await;
    open_gate(&site).await;
    assert_green_with(&site, "its columns differ").await;
    until_followed(&site.daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_untorn_cannot_create_again_is_not_dropped() {
    let mut site = site("").await;
    load(&mut site).await;

    // This column depends on the row type of the empty table.
    site.at_replica(
        "CREATE SCHEMA own; CREATE TABLE own.notes AS SELECT ROW(1, 2, '')::accounts AS account",
    )
    .await;
    open_gate(&site).await;
    assert_green_with(&site, "could not create column account of table own.notes").await;
    assert_eq!(site.replica().execute("SELECT (account).id FROM own.notes").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_table_without_a_key_is_not_staged() {
    let mut site = site(
        r#"CREATE TABLE visits (n int, "Ü" bool, page text, tags inet[], body json);
        INSERT INTO visits SELECT i % 700, nullif(i % 2, 1) = 0, repeat('é', 200), '{::1}', '{ }' FROM generate_series(1, 2800) i"#,
    )
    .await;
    // Each round of changes removes some of several identical rows, which were copied or have
    // arrived since.
    let changes = "INSERT INTO visits SELECT * FROM visits ORDER BY n LIMIT 3;
        DELETE FROM visits WHERE ctid IN (SELECT ctid FROM visits ORDER BY n LIMIT 9);
        UPDATE visits SET page = '' WHERE ctid = (SELECT ctid FROM visits ORDER BY page DESC, n DESC LIMIT 1);
        SELECT pg_sleep(0.1)";
    let copies = |site: &Site| {
        site.daemon
            .log()
            .lines()
            .filter(|line| line.contains("finished copying") && line.contains("visits"))
            .count()
    };

    // Rows change during the throttled copy, after it, and while the daemon is down.
    site.setup.source_keys = "copy_rate = '700kB'";
    site.start();
    while copies(&site) < 2 {
        site.at_sources(changes).await;
    }
    site.at_sources(changes).await;
    site.daemon.kill();
    site.at_sources(changes).await;
    site.start();
    open_gate(&site).await;
    assert_green_with(&site, "tables=2").await;

    site.run(&["recopy", "--table", "public.visits"]);
    while copies(&site) < 4 {
        site.at_sources(changes).await;
    }
    site.green("a recopy").await;
    assert_eq!(copies(&site), 4, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_lacks_a_removed_row_is_repeated() {
    let mut site = site("CREATE TABLE visits AS SELECT id, pad FROM accounts").await;
    load(&mut site).await;
    until_true(site.replica(), "SELECT count(*) = 4 FROM pg_views WHERE viewname ~ '^copy_'").await;

    // Damage rows in the hidden copy of `visits`. The table has no key, so the deletes cannot find
    // them.
    let hidden =
        "SELECT oid::regclass FROM pg_class WHERE relname ~ '^copy_.*_rows$' AND relnatts = 3";
    let hidden = site.replica().execute(hidden).await.remove(0);
    site.at_replica(&format!("UPDATE {hidden} SET pad = 'damaged' WHERE id % 10000 = 1")).await;
    site.at_sources("DELETE FROM visits WHERE id % 10000 = 1").await;
    open_gate(&site).await;
    assert_green_with(&site, "lacks a row").await;
}

/// A table is not locked while it waits for another table's copy, and a query finds columns by their
/// present names.
#[tokio::test(flavor = "multi_thread")]
async fn columns_that_exchange_names_after_the_snapshot_are_not_mixed_up() {
    let source_keys = "copy_parallel = 1\ncopy_rate = \"1MiB\"";
    let mut site = Site::uncached(Setup { source_keys, ..Setup::default() }).await;
    site.at_source(
        "CREATE TABLE first (id int PRIMARY KEY, body text);
         INSERT INTO first SELECT n, repeat(md5(n::text), 50) FROM generate_series(1, 3000) n;
         CREATE TABLE pairs (id int PRIMARY KEY, a text, b text);
         INSERT INTO pairs SELECT n, 'a', 'b' FROM generate_series(1, 40000) n;
         CREATE TABLE small AS SELECT * FROM pairs LIMIT 3; ALTER TABLE small ADD PRIMARY KEY (id)",
    )
    .await;
    site.start();
    let is_copying = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'first'::regclass";
    until_true(&site.sources[0], is_copying).await;
    for table in ["pairs", "small"] {
        let rename = |(from, to)| format!("ALTER TABLE {table} RENAME {from} TO {to};");
        site.at_source(&[("a", "c"), ("b", "a"), ("c", "b")].map(rename).concat()).await;
    }
    site.green("the names were exchanged").await;
    assert!(site.daemon.log().contains("a column was renamed or dropped"));
}
