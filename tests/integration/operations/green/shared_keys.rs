//! Several source servers have rows with the same key, and the replica keeps each one's version.
//!
//! Equal versions are one row (rule "shared keys"). While they differ, readers are held, unless the
//! configuration names the server that counts (rule "no choice"). The tests use
//! `inet_server_port()` for a value that differs between servers.

use super::key_overlaps::TRIGGER;
use super::setup::Setup;
use super::site::{Site, until_true};
use crate::migrations::follow_schema::until_followed;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use untorn_support::postgres::execute;
use untorn_support::tables::query_rows;

/// An update that leaves `big` unchanged does not send it.
const TABLES: &str =
    "CREATE TABLE customers (id int PRIMARY KEY, email text UNIQUE, n int, big text);
    ALTER TABLE customers ALTER big SET STORAGE EXTERNAL; CREATE TABLE marks (id uuid PRIMARY KEY)";
const TABLE: Option<&str> = Some("public.customers");

/// Lets the first server's version of every key count.
const PREFERRED: &str = "preferred = [{ tables = ['public.*'], server = 'shard-a' }]";

/// Each server has this many customers of its own, and all have the same customer 0.
async fn site(setup: Setup, own: usize) -> Site {
    let site = Site::new(setup).await;
    site.at_sources(TABLES).await;
    for (source, first) in site.sources.iter().zip([100_000, 200_000, 300_000]) {
        let last = first + own - 1;
        source
            .execute(&format!("INSERT INTO customers SELECT generate_series({first}, {last})"))
            .await;
    }
    site.at_sources("INSERT INTO customers VALUES (0, '0', 0, repeat('x', 4000))").await;
    site
}

async fn start(sources: usize) -> Site {
    start_with(sources, "").await
}

async fn start_with(sources: usize, replica_keys: &'static str) -> Site {
    let mut site = site(Setup { sources, replica_keys, ..Setup::default() }, 3).await;
    site.start();
    site.green("the first copy").await;
    site
}

impl Site {
    /// Waits until the replica has everything that the sources have committed, even if it is not
    /// green.
    async fn caught_up(&self) {
        self.at_sources("INSERT INTO marks VALUES (gen_random_uuid())").await;
        let count = query_rows(&self.sources, "SELECT id FROM marks").await.len();
        until_true(self.replica(), &format!("SELECT count(*) = {count} FROM marks")).await;
    }

    /// Asserts that the replica's versions are exactly the sources' rows. If it would have to choose
    /// among them, asserts that it is held at a state without such a choice instead.
    async fn assert_versions(&self, table: &str, case: &str) {
        let of_row = |row| format!("SELECT ({row}).id, md5(ROW({row}.*)::text)");
        let mut expected =
            query_rows(&self.sources, &format!("{} FROM {table} t", of_row("t"))).await;
        expected.sort();
        let key = |row: &String| row.split(',').next().map(str::to_owned);
        let differ = expected.windows(2).any(|it| key(&it[0]) == key(&it[1]) && it[0] != it[1]);
        if differ && !self.setup.replica_keys.contains(PREFERRED) {
            self.until_problem("key-overlap", Some(&format!("public.{table}"))).await;
            let chosen = "SELECT key FROM untorn.shared_keys WHERE differences IS NOT NULL";
            assert_eq!(self.replica().execute(chosen).await, [""; 0], "{case}");
            return;
        }

        self.caught_up().await;
        let versions = format!(
            "{} FROM {table} t
             LEFT JOIN untorn.shared_keys s ON s.table_name = 'public.{table}' AND s.key = ROW(t.id)::text,
             jsonb_populate_record(t, coalesce(s.differences, '{{}}')) version",
            of_row("version")
        );
        let mut found = query_rows(std::slice::from_ref(self.replica()), &versions).await;
        found.sort();
        assert_eq!(found, expected, "{case}\n{}", self.daemon.log());
        if differ {
            self.run(&["status", "--wait"]);
        } else {
            self.green(case).await;
        }
    }

    async fn recorded_versions(&self) -> String {
        self.replica().execute("SELECT count(*) FROM untorn.shared_keys").await.remove(0)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_rows_are_one_row_that_stays_while_any_server_has_it() {
    let site = start(3).await;
    site.at_sources("INSERT INTO customers SELECT i, i FROM generate_series(1, 200) i").await;
    site.green("streamed rows").await;
    site.run(&["verify"]);
    for source in &site.sources {
        source.execute("DELETE FROM customers WHERE id BETWEEN 0 AND 199").await;
        site.green("a delete").await;
    }
    // Only key 200 is still shared, by all three servers.
    assert_eq!(site.recorded_versions().await, "3");
    site.run(&["promote"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_are_held_until_the_servers_agree() {
    let mut site = start(3).await;
    site.at_source("ALTER TABLE marks ENABLE ROW LEVEL SECURITY").await;
    site.green("row security").await;
    let set = |n| format!("UPDATE customers SET n = {n} WHERE id = 0");
    let shown = "SELECT n, (SELECT count(*) FROM marks) FROM customers WHERE id = 0";
    site.sources[1].execute(&set(1)).await;
    site.sources[1].execute("INSERT INTO marks VALUES (gen_random_uuid())").await;
    site.until_problem("key-overlap", TABLE).await;
    let status = site.daemon.status().unwrap();
    assert_eq!(status["safe_time_lag_seconds"], status["data_age_seconds"], "{status:#}");

    // The hold survives a restart, and its problem names the key and the column that differs.
    site.restart();
    let problem = site.until_problem("key-overlap", TABLE).await;
    let message = problem["message"].as_str().unwrap();
    assert!(message.contains("key (0)") && message.contains("columns: n;"), "{problem:#}");
    assert!(problem["remedy"].as_str().unwrap().contains("[[replica.preferred]]"), "{problem:#}");
    site.assert_wait_fails();
    assert_eq!(site.replica().execute(shown).await, ["0|0"]);
    // A source table has row security, so the recorded versions must be protected too.
    let is_hidden =
        "SELECT relrowsecurity FROM pg_class WHERE oid = 'untorn.shared_keys'::regclass";
    until_true(site.replica(), is_hidden).await;

    // Nobody asks for the status, so the daemon has to notice the agreement by itself.
    site.sources[0].execute("DELETE FROM customers WHERE id = 0").await;
    site.sources[2].execute(&set(1)).await;
    until_true(site.replica(), "SELECT n = 1 FROM customers WHERE id = 0").await;
    site.green("they agree").await;

    // A promotion counts the waiting transactions as a loss.
    site.sources[1].execute(&set(3)).await;
    site.until_problem("key-overlap", TABLE).await;
    let refused = site.daemon.admin_command(&["promote", "--yes"]);
    assert!(!refused.status.success(), "{refused:?}");
    site.run(&["promote", "--yes", "--accept-loss"]);
    assert_eq!(site.replica().execute(shown).await, ["1|1"]);
    assert_eq!(site.replica().execute("SELECT count(*) FROM untorn.missing").await, ["1"]);
}

/// Draws a write to one of a few keys. Some change a key, or pass a unique value to another row.
fn draw_write(rng: &mut SmallRng) -> String {
    let id = rng.random_range(0..5);
    let other = rng.random_range(0..5);
    let n = rng.random_range(0..2);
    match rng.random_range(0..10) {
        0..3 => format!(
            "INSERT INTO customers VALUES ({id}, {id}, {n}, repeat('{}', 4000)) ON CONFLICT DO NOTHING",
            rng.random_range(0..2)
        ),
        3..5 => format!("UPDATE customers SET n = {n} WHERE id = {id}"),
        5 => {
            format!("UPDATE customers SET n = NULL, big = repeat('y', {n} * 4000) WHERE id = {id}")
        }
        6 => format!("DELETE FROM customers WHERE id = {id}"),
        7 => format!(
            "UPDATE customers SET email = NULL WHERE email = inet_server_port()::text;
             UPDATE customers SET email = inet_server_port() WHERE id = {id}"
        ),
        _ => format!(
            "DELETE FROM customers WHERE id = {other};
             UPDATE customers SET id = {other}, email = {other} WHERE id = {id}"
        ),
    }
}

/// Three servers write the same few keys, through restarts and a recopy. After each round, the
/// replica must be held, or have the union of the sources' rows.
async fn random_writes(seed: u64, at_replica: &str) {
    let mut site = site(Setup { sources: 3, source_role: "reader", ..Setup::default() }, 3).await;
    // The first round arrives before the first cut, which waits for the table `marks`.
    site.at_sources("CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON customers TO reader")
        .await;
    site.configure();
    site.at_replica(at_replica).await;
    site.start();
    let is_copied = |line: &&str| line.contains("finished copying") && line.contains("customers");
    let are_copied = || (site.daemon.log().lines().filter(is_copied).count() >= 3).then_some(());
    site.daemon.until("the copies", are_copied).await;

    let sessions =
        futures::future::join_all(site.sources.iter().map(|source| source.connect())).await;
    let mut rng = SmallRng::seed_from_u64(seed);
    for round in 0..7 {
        // A backlog is applied in few transactions.
        if round == 2 || round == 5 {
            site.stop();
        }
        for step in 0..60 {
            let source = rng.random_range(0..3);
            if step % 10 == 9 {
                let both = [&sessions[source], &sessions[(source + 1) % 3]];
                for session in both {
                    let write = draw_write(&mut rng);
                    execute(
                        session,
                        &format!("BEGIN; {write}; PREPARE TRANSACTION 'g{round}_{step}'"),
                    )
                    .await;
                }
                for session in both {
                    execute(session, &format!("COMMIT PREPARED 'g{round}_{step}'")).await;
                }
            } else {
                execute(&sessions[source], &draw_write(&mut rng)).await;
            }
            match (round, step) {
                (3, 30) => {
                    site.daemon.kill();
                    site.start();
                }
                (4, 30) => site.run(&["recopy", "--table", "public.customers"]),
                _ => {}
            }
        }

        match round {
            0 => {
                site.at_sources("GRANT SELECT ON marks TO reader").await;
                site.daemon.admin_command(&["retry"]);
            }
            2 | 5 => site.start(),
            _ => {}
        }
        site.assert_versions("customers", &format!("seed {seed}, round {round}")).await;

        // Whichever server keeps a key, the replica must have kept that server's row.
        for (index, session) in sessions.iter().enumerate() {
            let others = format!("id < 9 AND (id + {round}) % 3 <> {index}");
            execute(session, &format!("DELETE FROM customers WHERE {others}")).await;
        }
        site.assert_versions("customers", &format!("seed {seed}, after round {round}")).await;
    }

    // Each version must also belong to the right server.
    for session in &sessions {
        execute(session, "DELETE FROM customers WHERE id < 9").await;
        site.assert_versions("customers", &format!("seed {seed}, a delete")).await;
    }
    assert_eq!(site.recorded_versions().await, "0");
    assert!(!site.daemon.log().contains("the stream stopped"), "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn random_writes_leave_each_server_its_version() {
    Box::pin(random_writes(1, "SELECT")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long"]
async fn random_writes_in_a_table_with_a_trigger() {
    Box::pin(random_writes(2, TRIGGER)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_follow_migrations_that_are_rolled_over_the_servers() {
    let site = start_with(3, PREFERRED).await;
    site.at_sources(
        "INSERT INTO customers VALUES (1, '1', inet_server_port(), inet_server_port())",
    )
    .await;
    site.assert_versions("customers", "before").await;

    // None of these migrations may cause a copy.
    let copies = || site.daemon.log().matches("finished copying a table").count();
    let before = copies();
    for (migration, table) in [
        ("ALTER TABLE customers RENAME n TO visits", "customers"),
        ("ALTER TABLE customers ADD active boolean NOT NULL DEFAULT true", "customers"),
        ("ALTER TABLE customers RENAME TO clients", "clients"),
        ("ALTER TABLE clients ALTER email TYPE varchar, DROP big", "clients"),
    ] {
        for source in &site.sources {
            // The others write before their migration, in the old form.
            source.execute(migration).await;
            let touch = "DO $$ BEGIN EXECUTE format('UPDATE %s SET email = email WHERE id < 2',
                coalesce(to_regclass('clients'), to_regclass('customers'))); END $$";
            site.at_sources(touch).await;
            site.caught_up().await;
        }
        let columns = format!(
            "SELECT string_agg(attname, ' ' ORDER BY attnum) FROM pg_attribute
             WHERE attrelid = to_regclass('{table}') AND attnum > 0 AND NOT attisdropped"
        );
        let wanted = site.sources[0].execute(&columns).await.remove(0);
        until_true(site.replica(), &format!("SELECT ({columns}) = '{wanted}'")).await;
        site.assert_versions(table, migration).await;
    }
    assert_eq!(copies(), before, "{}", site.daemon.log());

    // Each rewrite copies one server, which has also inserted, updated and deleted shared keys.
    site.at_sources("INSERT INTO clients VALUES (2), (3)").await;
    for source in &site.sources {
        let rewrite = "INSERT INTO clients VALUES (4); DELETE FROM clients WHERE id = 2;
            ALTER TABLE clients ALTER id TYPE bigint, ALTER visits TYPE numeric;
            UPDATE clients SET visits = 3 WHERE id = 3";
        source.execute(rewrite).await;
        site.assert_versions("clients", "a rewrite").await;
    }
    assert_eq!(copies(), before + 3, "{}", site.daemon.log());

    site.at_sources("ALTER TABLE clients DROP visits").await;
    until_followed(&site.daemon).await;
    site.assert_versions("clients", "the column that differs is dropped").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_empties_or_drops_its_table_takes_only_its_own_versions() {
    let site = start(3).await;
    site.at_sources("UPDATE customers SET n = inet_server_port() WHERE id = 0").await;
    site.sources[2].execute("TRUNCATE customers").await;
    site.assert_versions("customers", "TRUNCATE").await;
    site.sources[1].execute("DROP TABLE customers").await;
    site.green("DROP TABLE").await;

    // Each server's table gets its seed row before its last column.
    for source in &site.sources {
        let deploy = "CREATE TABLE roles (id int PRIMARY KEY, name text); INSERT INTO roles VALUES (1, 'admin');
            ALTER TABLE roles ADD active boolean DEFAULT true";
        source.execute(deploy).await;
        site.green("a new table").await;
    }
    assert_eq!(site.recorded_versions().await, "3");
    site.at_sources("DROP TABLE roles").await;
    until_followed(&site.daemon).await;
    assert_eq!(site.recorded_versions().await, "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_copies_share_keys_and_a_recopy_writes_only_what_differs() {
    let replica_keys = format!("direct_copy_from = '32kB'\n{PREFERRED}").leak();
    let setup = Setup { sources: 3, replica_keys, ..Setup::default() };
    let mut site = site(setup, 2000).await;
    // The row that differs is beyond those that `init` compares.
    site.at_sources("INSERT INTO customers SELECT i, i, CASE i WHEN 1100 THEN inet_server_port() END FROM generate_series(1, 1200) i").await;
    let third = site.sources.split_off(2);
    site.start();
    site.assert_versions("customers", "the first copy").await;
    site.sources.extend(third);
    site.restart();
    site.assert_versions("customers", "a joining server").await;

    // The recopy must repair the damaged row, and leave the `xmin` of unshared rows alone.
    let unwritten = "SELECT DISTINCT xmin::text FROM customers WHERE id >= 100000 ORDER BY 1";
    let before = site.replica().execute(unwritten).await;
    site.tamper("UPDATE customers SET n = -1 WHERE id = 1").await;
    site.run(&["recopy", "--table", "public.customers"]);
    until_true(site.replica(), "SELECT n IS NULL FROM customers WHERE id = 1").await;
    site.assert_versions("customers", "a recopy").await;
    assert_eq!(site.replica().execute(unwritten).await, before);
    site.at_sources("UPDATE customers SET n = 7 WHERE id = 1100").await;
    site.assert_versions("customers", "they agree").await;
    site.run(&["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_becomes_shared_while_a_large_transaction_is_written_early() {
    let mut site = site(Setup { sources: 2, ..Setup::default() }, 3).await;
    site.at_source("ALTER SYSTEM SET logical_decoding_work_mem = '64kB'").await;
    site.at_source("SELECT pg_reload_conf()").await;
    site.start();
    site.green("the first copy").await;
    until_followed(&site.daemon).await;

    let large = site.sources[0].connect().await;
    let rows = |first: usize| {
        format!("INSERT INTO customers SELECT generate_series({first}, {first} + 19999)")
    };
    execute(
        &large,
        &format!("BEGIN; UPDATE customers SET n = 1 WHERE id = 100000; {}", rows(400_000)),
    )
    .await;
    // The table grows, so the replica is writing the transaction before its commit.
    until_true(site.replica(), "SELECT pg_relation_size('customers') > 300000").await;
    // The new row equals the visible one, so it need not wait for the large transaction's row lock.
    site.sources[1].execute("INSERT INTO customers VALUES (100000)").await;
    site.caught_up().await;
    execute(&large, "COMMIT").await;
    site.assert_versions("customers", "a key that it has updated").await;
    site.sources[1].execute("DELETE FROM customers WHERE id = 100000").await;
    site.assert_versions("customers", "the first server keeps that key").await;

    let shared =
        "INSERT INTO customers VALUES (200000, NULL, 2); DELETE FROM customers WHERE id = 0";
    execute(&large, &format!("BEGIN; {shared}; {}; COMMIT", rows(500_000))).await;
    site.assert_versions("customers", "keys that another server has").await;
    site.sources[1].execute("UPDATE customers SET n = 2 WHERE id = 200000").await;
    site.assert_versions("customers", "they agree").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_keys_with_different_texts_are_one_key() {
    let site = start_with(2, "preferred = [{ tables = ['public.*'], server = 'shard-b' }]").await;
    site.at_sources("CREATE TABLE prices (id numeric PRIMARY KEY, n int)").await;
    for (source, sql, expected) in [
        (0, "INSERT INTO prices VALUES (1.0, 1)", "1.0|1"),
        (0, "UPDATE prices SET id = 1.00", "1.00|1"),
        (1, "INSERT INTO prices VALUES (1, 2)", "1|2"),
        (1, "UPDATE prices SET id = 1.000, n = 3", "1.000|3"),
        (1, "DELETE FROM prices", "1.00|1"),
    ] {
        site.sources[source].execute(sql).await;
        site.caught_up().await;
        assert_eq!(site.replica().execute("TABLE prices").await, [expected], "{sql}");
    }
    site.green("one server is left").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overlap_that_an_older_version_recorded_is_reported_until_a_recopy() {
    let mut site = start(2).await;
    site.stop();

    // Recreate the older version's state: a recorded overlap, but no versions.
    site.at_replica(
        "DROP TABLE untorn.shared_keys; DROP FUNCTION untorn.schema_version;
         INSERT INTO untorn.key_overlaps SELECT table_id, 'public.customers', '(0)' FROM untorn.relations
         WHERE relation = 'customers'::regclass",
    )
    .await;
    site.start();
    site.fix("key-overlap", "public.customers").await;
    assert_eq!(site.recorded_versions().await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_names_the_server_whose_rows_count() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TABLE history (version int PRIMARY KEY, port int DEFAULT inet_server_port() CHECK (port > 0));
         CREATE TABLE later (LIKE history INCLUDING ALL);
         CREATE TABLE uses (id int PRIMARY KEY, version int REFERENCES history)",
    )
    .await;
    site.configure();
    // `init` would have refused these rows.
    site.at_sources(
        "INSERT INTO history VALUES (1); INSERT INTO later VALUES (1);
         INSERT INTO uses VALUES (inet_server_port(), 1)",
    )
    .await;

    let add_rule = |site: &Site, table: &str| {
        let rule =
            format!("\n[[source.shared]]\ntables = ['public.{table}']\nserver = 'shard-b'\n");
        site.daemon.reconfigure(&(site.daemon.sections() + &rule));
    };
    add_rule(&site, "history");
    site.daemon.start();
    site.until_problem("key-overlap", Some("public.later")).await;

    assert_eq!(site.replica().tamper("TABLE later").await, [""; 0]);

    // Add a rule for the table, and copy it again.
    site.stop();
    add_rule(&site, "later");
    site.daemon.start();
    site.daemon.until_ready().await;
    site.run(&["recopy", "--table", "public.later"]);
    until_followed(&site.daemon).await;

    // The replica has the rows of `shard-b`, also after a migration.
    site.at_sources(
        "ALTER TABLE history ADD note text DEFAULT 'x'; INSERT INTO history VALUES (2)",
    )
    .await;
    until_followed(&site.daemon).await;
    for query in [
        "TABLE history ORDER BY 1",
        "TABLE later",
        "SELECT conname FROM pg_constraint WHERE connamespace = 'public'::regnamespace ORDER BY 1",
    ] {
        assert_eq!(site.replica().execute(query).await, site.sources[1].execute(query).await);
    }
    site.run(&["verify"]);
    site.run(&["promote"]);
}
