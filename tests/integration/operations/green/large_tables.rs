//! Work on a large table costs what has changed, and not the table's size. The tests count rows in
//! the servers' statistics.

use super::setup::Setup;
use super::site::{Site, until_true};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};
use untorn_support::postgres::{Postgres, execute};

const READ: &str = "seq_tup_read + idx_tup_fetch";
const WRITTEN: &str = "n_tup_ins + n_tup_upd + n_tup_del";

/// Stops the daemon, so that its sessions report their statistics.
async fn stop(site: &mut Site) {
    site.stop();
    let is_alone = "SELECT count(*) = 0 FROM pg_stat_activity WHERE usename <> 'postgres'";
    for server in site.sources.iter().chain([site.replica()]) {
        until_true(server, is_alone).await;
    }
}

async fn reset_statistics(site: &mut Site) {
    stop(site).await;
    site.at_sources("SELECT pg_stat_reset()").await;
    site.at_replica("SELECT pg_stat_reset()").await;
}

async fn counted(server: &Postgres, table: &str, rows: &str) -> u64 {
    let query = format!("SELECT {rows} FROM pg_stat_user_tables WHERE relname = '{table}'");
    server.execute(&query).await[0].parse().unwrap()
}

/// Returns a site whose two shards have 30,000 orders each. The key's index has another order than
/// the columns.
async fn site_with_orders() -> Site {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TABLE orders (id int, note text, tenant text, total int, PRIMARY KEY (tenant, id))
             WITH (autovacuum_enabled = off)",
    )
    .await;
    for (shard, source) in site.sources.iter().enumerate() {
        let insert = format!(
            "INSERT INTO orders SELECT 2 * n + {shard}, CASE WHEN n % 2 = 0 THEN '' END,
                 E'o''\\\\é' || n / 4000, n FROM generate_series(1, 30000) n"
        );
        source.execute(&insert).await;
    }
    site.start();
    site.daemon.until_green();
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_reads_each_side_once_and_names_the_rows_that_differ() {
    let mut site = site_with_orders().await;
    site.at_replica(
        "SET session_replication_role = replica;
         UPDATE orders SET note = NULL WHERE id = 4; DELETE FROM orders WHERE id = 60001;
         INSERT INTO orders VALUES (7, NULL, 'zz', 0)",
    )
    .await;
    reset_statistics(&mut site).await;
    site.start();
    site.daemon.until_green();

    // Each range has rows that change while it is compared.
    let writer = site.sources[0].connect().await;
    let load = tokio::spawn(async move {
        let script = "DO $$ BEGIN FOR n IN 10..30000 BY 10 LOOP
            SET LOCAL synchronous_commit = off;
            UPDATE orders SET total = 0 WHERE tenant = E'o''\\\\é' || n / 4000 AND id = 2 * n;
            COMMIT; PERFORM pg_sleep(0.0005);
        END LOOP; END $$";
        execute(&writer, script).await;
    });
    let output = site.daemon.admin_command(&["verify"]);
    load.await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let reported = Vec::from_iter(report.lines().filter(|line| line.contains("tenant")));
    assert_eq!(reported.len(), 3, "{report}");
    for (kind, key) in [("changed", "id 4,"), ("missing", "id 60001,"), ("extra", "id 7,")] {
        assert!(reported.iter().any(|line| line.contains(kind) && line.contains(key)), "{report}");
    }

    site.daemon.until_green();
    stop(&mut site).await;
    for (server, rows) in
        site.sources.iter().map(|it| (it, 30_000)).chain([(site.replica(), 60_000)])
    {
        let read = counted(server, "orders", READ).await;
        assert!((rows..=rows * 3 / 2).contains(&read), "{read} rows of {rows}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_continues_after_a_migration_between_two_ranges() {
    let mut site = site_with_orders().await;
    reset_statistics(&mut site).await;
    site.start();
    site.daemon.until_green();

    // The lock stops the comparison within its first range, where it has locked the sources' tables.
    let blocker = site.replica().connect().await;
    execute(&blocker, "BEGIN; LOCK orders").await;
    let mut verify = site.daemon.program();
    verify.args(["verify", "--admin", &site.daemon.admin_url()]);
    let verify = tokio::task::spawn_blocking(move || verify.output().unwrap());
    let is_waiting = "SELECT count(*) > 0 FROM pg_stat_activity
        WHERE wait_event_type = 'Lock' AND query ~ 'DECLARE compared'";
    until_true(site.replica(), is_waiting).await;
    site.at_sources("ALTER TABLE orders RENAME total TO amount").await;
    execute(&blocker, "ROLLBACK").await;

    let output = verify.await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("equal, 60000 rows"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_starts_again_if_a_migration_commits_while_it_describes_the_table() {
    let mut site = Site::new(Setup::default()).await;
    site.at_source(
        "CREATE TABLE keyed (id int PRIMARY KEY, total int);
         CREATE TABLE keyless (id int, total int); ALTER TABLE keyless REPLICA IDENTITY FULL;
         INSERT INTO keyed VALUES (1, 1), (2, 2); INSERT INTO keyless TABLE keyed",
    )
    .await;
    site.start();
    let migrator = site.sources[0].connect().await;
    let mut failures = Vec::new();
    let changes =
        ["RENAME total TO amount", "ADD note text DEFAULT 'new'", "ADD empty int", "DROP amount"];
    for change in changes {
        for table in ["public.keyed", "public.keyless"] {
            site.daemon.until_green();
            execute(&migrator, &format!("BEGIN; ALTER TABLE {table} {change}")).await;
            let mut verify = site.daemon.program();
            verify.args(["verify", "--table", table, "--admin", &site.daemon.admin_url()]);
            let verify = tokio::task::spawn_blocking(move || verify.output().unwrap());
            let is_waiting = "SELECT count(*) > 0 FROM pg_stat_activity
                WHERE wait_event_type = 'Lock' AND query ~ 'untorn_lock'";
            until_true(&site.sources[0], is_waiting).await;
            execute(&migrator, "COMMIT").await;

            let output = verify.await.unwrap();
            if !String::from_utf8_lossy(&output.stdout).contains("equal, 2 rows") {
                failures.push(format!("{table} {change}: {output:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");

    // No row has followed the dropped column, and both ways of reading still find a difference.
    let is_dropped = "SELECT count(*) = 0 FROM pg_attribute WHERE attname = 'amount'";
    until_true(site.replica(), is_dropped).await;
    site.at_replica(
        "SET session_replication_role = replica;
         DELETE FROM keyed WHERE id = 1; DELETE FROM keyless WHERE id = 1",
    )
    .await;
    let output = site.daemon.admin_command(&["verify"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("2 of 2 tables differ"), "{output:?}");
}

/// Moves money between the shards in two-phase transactions, until `stop` is set.
async fn transfer(site: &Site, stop: &AtomicBool) -> usize {
    let sessions = [site.sources[0].connect().await, site.sources[1].connect().await];
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        count += 1;
        for (shard, (session, sign)) in sessions.iter().zip(["+", "-"]).enumerate() {
            let id = 2 * (1 + count * 997 % 30_000) + shard;
            let update = format!("UPDATE accounts SET balance = balance {sign} 1 WHERE id = {id}");
            execute(session, &format!("BEGIN; {update}; PREPARE TRANSACTION 't{count}'")).await;
        }
        for session in &sessions {
            execute(session, &format!("COMMIT PREPARED 't{count}'")).await;
        }
        sleep(Duration::from_millis(10)).await;
    }
    count
}

/// Returns a site whose two shards have 30,000 accounts each, in 24 MiB at the replica.
async fn site_with_accounts(replica_keys: &'static str) -> Site {
    let mut site = Site::new(Setup { sources: 2, replica_keys, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TABLE accounts (id int PRIMARY KEY, mail text UNIQUE, note text, balance int,
             twice int GENERATED ALWAYS AS (2 * id) STORED) WITH (autovacuum_enabled = off)",
    )
    .await;
    for (shard, source) in site.sources.iter().enumerate() {
        let insert = format!(
            "INSERT INTO accounts SELECT id, 'm' || id, repeat(E'\\té', 120), 0
             FROM generate_series(2 + {shard}, 60000 + {shard}, 2) id"
        );
        source.execute(&insert).await;
    }
    site.start();
    site.daemon.until_green();
    site
}

/// Changes ten accounts. Two of them swap a unique value, and lie in different ranges.
const DAMAGE: &str = "SET session_replication_role = replica;
    UPDATE accounts SET note = NULL WHERE id IN (4, 30001, 59998);
    DELETE FROM accounts WHERE id IN (5, 45000, 60001);
    INSERT INTO accounts VALUES (-1, 'a', NULL, 0), (70000, 'b', NULL, 0);
    UPDATE accounts SET mail = 'c' WHERE id = 10; UPDATE accounts SET mail = 'm10' WHERE id = 50000;
    UPDATE accounts SET mail = 'm50000' WHERE id = 10";

#[tokio::test(flavor = "multi_thread")]
async fn recopy_writes_only_the_rows_that_differ_and_continues_after_a_kill() {
    let mut site = site_with_accounts("source_column = true").await;
    site.at_replica(DAMAGE).await;
    reset_statistics(&mut site).await;
    site.start();
    site.daemon.until_green();

    // The open transaction keeps the first proof waiting, and the other tables go on meanwhile.
    let open = site.sources[1].connect().await;
    execute(&open, "BEGIN; SELECT pg_current_xact_id()").await;
    site.run(&["recopy", "--table", "public.accounts"]);
    site.assert_wait_fails();
    site.at_sources("CREATE TABLE beats (id int PRIMARY KEY)").await;
    site.at_source("INSERT INTO beats VALUES (1)").await;
    until_true(site.replica(), "SELECT to_regclass('beats') IS NOT NULL").await;
    execute(&open, "COMMIT").await;
    let has_begun = "SELECT count(resume) > 0 OR NOT bool_or(needs_repair) FROM untorn.comparisons";
    until_true(site.replica(), has_begun).await;
    site.daemon.kill();
    site.start();
    site.green("the repair").await;
    assert!(site.daemon.log().contains("finished repairing a table"), "{}", site.daemon.log());
    let sources = "SELECT count(DISTINCT untorn_source) FROM accounts GROUP BY id % 2";
    assert_eq!(site.replica().execute(sources).await, ["1", "1"]);

    stop(&mut site).await;
    let written = counted(site.replica(), "accounts", WRITTEN).await;
    assert!((10..=100).contains(&written), "{written}\n{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_beside_transfers_tears_none() {
    let site = site_with_accounts("").await;
    // Every seventh account is wrong, so the transfers keep meeting rows that are being repaired.
    let damage = "UPDATE accounts SET note = NULL WHERE id % 7 = 0";
    site.at_replica(&format!("SET session_replication_role = replica; {damage}")).await;
    let copied = site.daemon.copied_rows();

    let stop = AtomicBool::new(false);
    let repair = async {
        let reader = site.replica().connect().await;
        block_in_place(|| site.run(&["recopy", "--table", "public.accounts"]));
        let query = "SELECT sum(balance), (SELECT bool_or(needs_repair) FROM untorn.comparisons)
            FROM accounts";
        let deadline = Instant::now() + Duration::from_secs(300);
        loop {
            let seen = execute(&reader, query).await;
            assert!(seen[0].starts_with("0|"), "{seen:?}");
            assert!(Instant::now() < deadline, "{}", site.daemon.log());
            if seen == ["0|f"] {
                break stop.store(true, Ordering::Relaxed);
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    let (transfers, ()) = tokio::join!(transfer(&site, &stop), repair);
    assert!(transfers > 0);
    site.green("the repair").await;
    assert_eq!(site.daemon.copied_rows(), copied, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_always_busy_is_no_difference_and_ends_no_repair() {
    let site = site_with_accounts("").await;
    let writer = site.sources[0].connect().await;
    let load = tokio::spawn(async move {
        loop {
            let update = "UPDATE accounts SET balance = balance + 1 WHERE id = 2";
            execute(&writer, &format!("{update}; SELECT pg_sleep(0.001)")).await;
        }
    });
    let copied = site.daemon.copied_rows();
    block_in_place(|| {
        site.run(&["verify"]);
        site.run(&["recopy", "--table", "public.accounts"]);
        site.daemon.until_green();
    });
    load.abort();
    assert_eq!(site.daemon.copied_rows(), copied, "{}", site.daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_cannot_be_repaired_online_is_copied() {
    let site = site_with_accounts("").await;
    // The replica loses each source's row at once, so it never learns that they share the key.
    for source in &site.sources {
        source.execute("INSERT INTO accounts VALUES (0, 'zero', NULL, 0)").await;
        site.daemon.until_green();
        site.at_replica(
            "SET session_replication_role = replica; DELETE FROM accounts WHERE id = 0",
        )
        .await;
    }

    site.run(&["recopy", "--table", "public.accounts"]);
    site.green("the copy").await;
    assert!(
        site.daemon.log().contains("several sources have the same keys"),
        "{}",
        site.daemon.log()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_shards_rewrite_reads_only_its_own_rows() {
    let mut site = Site::new(Setup { sources: 2, ..Setup::default() }).await;
    site.at_sources(
        "CREATE TABLE orders (id int, name text COLLATE \"POSIX\", code varchar(20), total int,
             PRIMARY KEY (code, name))",
    )
    .await;
    site.at_source("INSERT INTO orders SELECT n, E'é\\001', n, n FROM generate_series(1, 2000) n")
        .await;
    let others = "INSERT INTO orders SELECT n, 'b', n, n FROM generate_series(1, 60000) n";
    site.sources[1].execute(others).await;
    site.start();
    site.daemon.until_green();
    reset_statistics(&mut site).await;

    // The changes around the rewrite are skipped, so their rows must be found by their keys too.
    site.at_source(
        "ALTER TABLE orders ALTER total TYPE int USING total * 100;
         UPDATE orders SET total = 0 WHERE id % 10 = 0; DELETE FROM orders WHERE id % 10 = 1",
    )
    .await;
    site.start();
    site.daemon.until_green();
    stop(&mut site).await;
    let read = counted(site.replica(), "orders", READ).await;
    assert!(read <= 6 * 2_000, "{read}\n{}", site.daemon.log());
    site.start();
    site.green("the rewrite").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_a_hold_writes_a_hot_row_a_few_times() {
    let mut site = Site::new(Setup::default()).await;
    site.at_source(
        "CREATE TABLE counters (id int PRIMARY KEY, name text, n int);
         CREATE UNIQUE INDEX ON counters (lower(name)) WHERE id > 0;
         INSERT INTO counters SELECT n, 'name ' || n, 0 FROM generate_series(1, 50) n;
         CREATE TABLE documents (id serial PRIMARY KEY, body text);
         CREATE TABLE prices (id int PRIMARY KEY, cents int); INSERT INTO prices VALUES (1, 1)",
    )
    .await;
    site.start();
    site.daemon.until_green();
    reset_statistics(&mut site).await;

    // The documents fill 20 runs. In the middle, a hot row hands its name to another row.
    site.at_source("ALTER TABLE prices ALTER cents TYPE int USING cents * 10").await;
    site.at_source(
        "DO $$ BEGIN FOR i IN 1..400 LOOP
             UPDATE counters SET n = n + 1 WHERE id <= 50;
             INSERT INTO documents (body) VALUES (repeat('text', 52000));
             IF i = 200 THEN UPDATE counters SET name = 'other' WHERE id = 1; END IF;
             IF i = 250 THEN INSERT INTO counters VALUES (99, 'NAME 1', 0); END IF;
             COMMIT;
         END LOOP; END $$",
    )
    .await;
    site.start();
    site.daemon.until_green();
    stop(&mut site).await;
    let written = counted(site.replica(), "counters", WRITTEN).await;
    assert!((50..=6 * 50).contains(&written), "{written}\n{}", site.daemon.log());
    let unique =
        "SELECT count(*) FROM pg_index WHERE indrelid = 'counters'::regclass AND indisunique";
    assert_eq!(site.replica().execute(unique).await, ["2"]);
    let sum = "SELECT sum(n), count(*) FROM counters";
    assert_eq!(site.replica().execute(sum).await, ["20000|51"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_rows_do_not_repeat_the_end_of_a_hold() {
    const TENANTS: u64 = 8;
    const EVENTS: u64 = 2_000;
    let for_each = |sql: &str| -> Vec<String> {
        (1..=TENANTS).map(|tenant| sql.replace('#', &tenant.to_string())).collect()
    };
    let mut site = Site::new(Setup::default()).await;
    let tables = for_each(
        "CREATE TABLE notes_# (id int PRIMARY KEY, body varchar(5));
         CREATE TABLE days_# (id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE early_# PARTITION OF days_# FOR VALUES FROM (0) TO (10);",
    );
    site.at_source(&tables.concat()).await;
    site.at_source(
        "CREATE TABLE events (id serial PRIMARY KEY);
         CREATE TABLE prices (id int PRIMARY KEY, cents int); INSERT INTO prices VALUES (1, 1)",
    )
    .await;
    site.start();
    site.daemon.until_green();
    reset_statistics(&mut site).await;
    site.start();
    site.daemon.until_green();

    // The prepared transaction delays the copy, so one hold has all migrations. Their rows fit
    // neither the tables' first definitions nor, in `notes`, their last.
    site.daemon.signal("STOP");
    site.at_source("ALTER TABLE prices ALTER cents TYPE int USING cents * 10").await;
    site.at_source("BEGIN; UPDATE prices SET cents = 5; PREPARE TRANSACTION 'open'").await;
    site.daemon.signal("CONT");
    let statements = [
        &format!("INSERT INTO events SELECT FROM generate_series(1, {EVENTS})"),
        "ALTER TABLE notes_# ALTER body TYPE varchar(50)",
        "INSERT INTO notes_# VALUES (1, 'a long text')",
        "ALTER TABLE notes_# DROP body",
        "ALTER TABLE days_# DETACH PARTITION early_#",
        "INSERT INTO early_# VALUES (50)",
        "ALTER TABLE days_# ATTACH PARTITION early_# FOR VALUES FROM (0) TO (100)",
    ];
    for migration in for_each(&statements.join(";")) {
        for statement in migration.split(';') {
            site.at_source(statement).await;
        }
    }
    site.at_source("COMMIT PREPARED 'open'").await;
    site.green("the end of the hold").await;
    assert_eq!(site.replica().execute(&format!("TABLE days_{TENANTS}")).await, ["50"]);

    stop(&mut site).await;
    let log = site.daemon.log();
    assert!(log.matches("relaxing a table").count() as u64 >= TENANTS, "{log}");
    let written = counted(site.replica(), "events", WRITTEN).await;
    assert!(written <= 8 * TENANTS * EVENTS, "{written}\n{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_converts_a_key_that_is_compared_as_text_once_for_each_read() {
    let mut site = Site::new(Setup::default()).await;
    site.at_source(
        "CREATE TYPE pair AS (x int, y int);
         CREATE FUNCTION to_text(pair) RETURNS text LANGUAGE plpgsql IMMUTABLE
             AS 'BEGIN RETURN format(''%s'', $1); END';
         CREATE CAST (pair AS text) WITH FUNCTION to_text;
         CREATE TABLE cells (id pair PRIMARY KEY, value int);
         INSERT INTO cells SELECT ROW(n, n)::pair, n FROM generate_series(1, 1000) n;
         ALTER DATABASE postgres SET track_functions = 'all'",
    )
    .await;
    site.start();
    site.daemon.until_green();
    site.at_replica(
        "SET session_replication_role = replica; UPDATE cells SET value = 0 WHERE value <= 80",
    )
    .await;
    let output = site.daemon.admin_command(&["verify"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");

    // The 80 rows are read a few times. One conversion for each row and key would make 80,000 each time.
    stop(&mut site).await;
    let calls = "SELECT calls FROM pg_stat_user_functions WHERE funcname = 'to_text'";
    let calls: u64 = site.sources[0].execute(calls).await[0].parse().unwrap();
    assert!(calls < 20_000, "{calls} calls");
}
