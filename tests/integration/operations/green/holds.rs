//! No read is torn or short while tables and servers change.
//!
//! A torn read shows a part of a transfer, and a short read lacks one that was visible before. The
//! tests make a hold last by revoking the privilege to copy the table `gate`. During the hold,
//! transfer 1 must stay visible, and later ones must not appear (rule "hold").

use super::setup::Setup;
use super::site::{Site, until_true};
use crate::migrations::unreadable::assert_unreadable;
use serde_json::Value;
use untorn_support::installation::Variant;
use untorn_support::legs::{self, Reader};
use untorn_support::postgres::Postgres;

/// The source's role, whose privileges decide whether a copy can finish.
const ROLE: &str = "CREATE ROLE replicator LOGIN REPLICATION;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO replicator";
const BLOCK_COPY: &str = "REVOKE SELECT ON gate FROM replicator";
const ALLOW_COPY: &str = "GRANT SELECT ON gate TO replicator";

/// Two replicating sources, and a reader.
struct Bank {
    reader: Reader,
    site: Site,
    /// The number of the latest transfer.
    transfers: u64,
}

fn schema() -> String {
    format!("{} CREATE TABLE gate (id int PRIMARY KEY)", legs::schema())
}

async fn set_up(source: &Postgres, published: &str) {
    source
        .execute(&format!("{ROLE}; {}; CREATE PUBLICATION untorn FOR {published}", schema()))
        .await;
}

impl Bank {
    async fn new(variant: Variant) -> Self {
        Self::with(Setup::new(variant), "ALL TABLES").await
    }

    async fn with(setup: Setup, published: &str) -> Self {
        let setup = Setup { sources: 2, source_role: "replicator", creates_tables: true, ..setup };
        let mut site = Site::new(setup).await;
        site.by_hand(&schema()).await;
        for source in &site.sources {
            set_up(source, published).await;
        }
        site.start();
        let tables = vec!["legs_1".to_owned(), "legs_2".to_owned()];
        let reader = Reader::start(&site.daemon, site.replica_server(), tables);
        let mut bank = Self { reader, site, transfers: 0 };
        bank.transfer(0, 1).await;
        bank.settle("the first copy").await;
        bank
    }

    /// Prepares a transfer between the sources with these indexes, and returns its number.
    async fn prepare(&mut self, from: usize, to: usize) -> u64 {
        self.transfers += 1;
        let transfer = self.transfers;
        for (at, other) in [(from, to), (to, from)] {
            let legs = legs::write(transfer, at as u64 + 1, other as u64 + 1);
            let sql = format!("BEGIN; {legs}; PREPARE TRANSACTION 'transfer-{transfer}'");
            self.site.sources[at].execute(&sql).await;
        }
        transfer
    }

    async fn end(&self, at: usize, verb: &str, transfer: u64) {
        self.site.sources[at].execute(&format!("{verb} PREPARED 'transfer-{transfer}'")).await;
    }

    async fn transfer(&mut self, from: usize, to: usize) -> u64 {
        let transfer = self.prepare(from, to).await;
        self.end(from, "COMMIT", transfer).await;
        self.end(to, "COMMIT", transfer).await;
        transfer
    }

    /// Waits for a read that begins after now, and returns whether it found a transfer.
    async fn sees(&self, transfer: u64) -> bool {
        let reads = self.reader.reads();
        self.site.daemon.until("a read", || (self.reader.reads() > reads + 1).then_some(())).await;
        assert_eq!(self.reader.violation(), None);
        self.reader.visible().contains(&transfer)
    }

    /// Waits for green, and asserts that the reader sees the latest transfer.
    async fn settle(&self, case: &str) {
        self.site.green(case).await;
        assert!(self.sees(self.transfers).await, "{case}");
    }

    async fn until_hold(&self) -> Value {
        self.site.until("a hold", |status| status.get("hold").cloned()).await
    }

    /// Adds a third source, whose copy cannot finish yet.
    async fn add_blocked_server(&mut self) {
        let source = Postgres::start().await;
        set_up(&source, "ALL TABLES").await;
        source.execute(BLOCK_COPY).await;
        self.site.sources.push(source);
        self.site.restart();
        self.site.until("three streams", |status| status["streams"].get(2).map(drop)).await;
    }

    async fn allow_copy(&self, at: usize) {
        self.site.sources[at].execute(ALLOW_COPY).await;
        self.site.run(&["retry"]);
    }

    async fn drop_slot(&self, at: usize) {
        let source = &self.site.sources[at];
        until_true(source, "SELECT NOT bool_or(active) FROM pg_replication_slots").await;
        source
            .execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
            .await;
    }
}

on_both_replicas!(a_new_table_or_partition_needs_no_copy);
async fn a_new_table_or_partition_needs_no_copy(variant: Variant) {
    let mut bank = Bank::new(variant).await;
    // Without this privilege, a copy would fail.
    bank.site.at_sources("ALTER DEFAULT PRIVILEGES REVOKE SELECT ON TABLES FROM replicator").await;
    let partition = "CREATE TABLE legs_1 PARTITION OF legs FOR VALUES IN (1)".to_owned();
    for sql in [partition, format!("CREATE TABLE legs_2 ({})", legs::COLUMNS)] {
        for at in 0..2 {
            bank.site.sources[at].execute(&sql).await;
            bank.transfer(0, 1).await;
        }
        bank.settle(&sql).await;
    }
    if let Some(replica) = bank.site.replica_server() {
        until_true(replica, "SELECT relispartition FROM pg_class WHERE relname = 'legs_1'").await;
    }
}

// In each case, rows are written before the publication covers the table, in the same transaction.
on_both_replicas!(a_table_that_was_filled_before_it_was_published_is_copied);
async fn a_table_that_was_filled_before_it_was_published_is_copied(variant: Variant) {
    let mut site = Site::new(Setup { creates_tables: true, ..Setup::new(variant) }).await;
    site.everywhere("CREATE SCHEMA app; CREATE SCHEMA attic").await;
    site.everywhere("CREATE TABLE parent (id int PRIMARY KEY) PARTITION BY LIST (id)").await;
    site.at_source(
        "CREATE TABLE app.first (id int PRIMARY KEY);
         CREATE PUBLICATION untorn FOR TABLE parent, TABLES IN SCHEMA app",
    )
    .await;
    site.start();
    site.green("the first copy").await;

    for (table, publish) in [
        ("listed", "ALTER PUBLICATION untorn ADD TABLE listed"),
        ("attic.moved", "ALTER TABLE attic.moved SET SCHEMA app"),
        ("attached", "ALTER TABLE parent ATTACH PARTITION attached FOR VALUES IN (1, 2)"),
    ] {
        site.at_source(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} VALUES (1); {publish}"
        ))
        .await;
        site.green(publish).await;
    }
    site.at_source(
        "CREATE UNLOGGED TABLE app.logged (id int PRIMARY KEY); INSERT INTO app.logged VALUES (1);
         ALTER TABLE app.logged SET LOGGED; CREATE TABLE app.selected AS SELECT 1 AS id;
         ALTER TABLE app.selected ADD PRIMARY KEY (id)",
    )
    .await;
    site.green("SET LOGGED, and CREATE TABLE AS").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_was_filled_under_an_excluded_name_is_copied() {
    let mut site =
        Site::new(Setup { excluded: Some("public.draft"), ..Setup::new(Variant::Embedded) }).await;
    site.at_source(
        "CREATE TABLE first (id int PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;
    site.at_source("CREATE TABLE draft (id int PRIMARY KEY); INSERT INTO draft VALUES (1); ALTER TABLE draft RENAME TO final").await;
    site.green("the renamed table").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_is_refused_while_another_untorn_runs() {
    let mut bank = Bank::new(Variant::Manual).await;
    let sources = untorn_support::daemon::source_of(&bank.site.sources);
    let replica = untorn_support::daemon::postgres_replica(bank.site.replica());
    let other_slots = sources.replace("shard_", "other_").replace("shard-", "other-");

    // A second daemon claims first the same slots, and then the same replica. The first daemon must
    // be unharmed each time.
    for (sections, conflict, refusal) in [
        (sources, "was not created by this untorn", "another process is reading the slot"),
        (
            format!("{other_slots}[replica]\n{replica}"),
            "belongs to another untorn",
            "that untorn is connected",
        ),
    ] {
        let mut second = untorn_support::daemon::Daemon::new(&sections);
        second.start();
        second.until("the conflict", || second.log().contains(conflict).then_some(())).await;
        let output = second.admin_command(&["recopy", "--all"]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(refusal), "{output:?}");
        bank.site.restart();
        bank.transfer(0, 1).await;
        bank.settle(refusal).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_table_appears_from_all_servers_at_once() {
    let bank = Bank::with(Setup::default(), "TABLE legs").await;
    let site = &bank.site;
    for (source, id) in site.sources.iter().zip(1..) {
        source.execute(&format!("INSERT INTO gate VALUES ({id})")).await;
    }

    // Only the first server's part can be copied, and it must stay hidden.
    site.sources[1].execute(BLOCK_COPY).await;
    site.at_sources("ALTER PUBLICATION untorn ADD TABLE gate").await;
    site.until_problem("copy-waits", None).await;
    assert_unreadable(site.replica(), "TABLE gate").await;
    assert_eq!(site.replica().tamper("SELECT count(*) FROM gate").await, ["0"]);
    bank.allow_copy(1).await;
    bank.settle("both parts are copied").await;
}

on_both_replicas!(readers_are_held_while_a_server_joins);
async fn readers_are_held_while_a_server_joins(variant: Variant) {
    let mut bank = Bank::new(variant).await;

    bank.add_blocked_server().await;
    let transfer = bank.transfer(0, 2).await;
    bank.transfer(0, 1).await;
    let hold = bank.until_hold().await;
    assert_eq!(hold["is_held"], true);
    assert!(hold["awaited"].to_string().contains("shard-c"), "{hold}");
    assert!(!bank.sees(transfer).await && bank.sees(1).await);
    let is_counted =
        |line: &str| line.strip_prefix("untorn_hold_seconds ").is_some_and(|n| n != "0");
    let metric = || bank.site.daemon.metrics().lines().any(is_counted).then_some(());
    bank.site.daemon.until("the metric", metric).await;

    // The hold survives a kill.
    bank.site.daemon.kill();
    bank.transfer(1, 2).await;
    bank.site.start();
    bank.until_hold().await;
    assert!(!bank.sees(transfer).await && bank.sees(1).await);

    bank.allow_copy(2).await;
    bank.settle("the server has joined").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_holds_the_status_says_that_reads_may_be_incomplete() {
    let setup = Setup { replica_keys: "hold = false", ..Setup::default() };
    let mut bank = Bank::with(setup, "ALL TABLES").await;
    bank.add_blocked_server().await;

    // Only the first server's two legs become visible.
    let transfer = bank.transfer(0, 2).await;
    until_true(bank.site.replica(), &format!("SELECT count(*) = 2 FROM legs WHERE n = {transfer}"))
        .await;
    assert_eq!(bank.until_hold().await["is_held"], false);
    let text = String::from_utf8(bank.site.daemon.admin_command(&["status"]).stdout).unwrap();
    assert!(text.contains("reads may be incomplete"), "{text}");
    bank.site.daemon.until("the torn read", || bank.reader.violation()).await;
    bank.allow_copy(2).await;
    bank.site.green("the server has joined").await;
}

on_both_replicas!(a_lost_slot_is_replaced_in_one_step);
async fn a_lost_slot_is_replaced_in_one_step(variant: Variant) {
    let mut bank = Bank::new(variant).await;

    // The second server's legs of this transfer can arrive only with a new copy.
    bank.site.stop();
    bank.drop_slot(1).await;
    let transfer = bank.transfer(0, 1).await;
    bank.site.sources[1].execute(BLOCK_COPY).await;
    bank.site.start();

    let problem = bank.site.until_problem("slot-lost", None).await;
    bank.site.apply_remedy(&problem).await;
    bank.transfer(1, 0).await;
    bank.until_hold().await;
    assert!(!bank.sees(transfer).await && bank.sees(1).await);
    bank.allow_copy(1).await;
    bank.settle("the server is copied again").await;
}

on_both_replicas!(a_rebuild_survives_a_kill);
async fn a_rebuild_survives_a_kill(variant: Variant) {
    let mut bank = Bank::new(variant).await;
    // The rebuild must remove this row, which no source has.
    bank.site.tamper("INSERT INTO gate VALUES (404)").await;
    bank.site.sources[1].execute(BLOCK_COPY).await;
    bank.site.run(&["recopy", "--all"]);
    bank.until_hold().await;
    let transfer = bank.transfer(0, 1).await;

    bank.site.daemon.kill();
    bank.site.start();
    bank.until_hold().await;
    assert!(!bank.sees(transfer).await && bank.sees(1).await);
    bank.allow_copy(1).await;
    bank.settle("the rebuild").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_recovers_from_a_lost_data_directory_and_writes_only_differences() {
    let mut bank = Bank::new(Variant::LocalLog).await;
    bank.site.at_source("INSERT INTO gate SELECT generate_series(1, 5000)").await;
    bank.settle("the rows").await;
    // A row that is written again gets another `xmin` and `ctid`.
    let versions = "SELECT string_agg(xmin || ' ' || ctid, ',' ORDER BY id) FROM gate WHERE id BETWEEN 11 AND 5000";
    let before = bank.site.replica().execute(versions).await;

    // In this variant, the transaction log is lost with the data directory.
    bank.site.daemon.kill();
    std::fs::remove_dir_all(bank.site.daemon.data()).unwrap();
    bank.site.at_source("UPDATE gate SET id = id + 5000 WHERE id <= 10").await;
    let transfer = bank.transfer(0, 1).await;
    bank.site.start();
    let rebuilds = |problem: &&Value| problem["commands"][0] == "untorn recopy --all";
    let find = |status: &Value| super::status::problems(status).iter().find(rebuilds).cloned();
    let problem = bank.site.until("the remedy", find).await;
    assert!(!bank.sees(transfer).await && bank.sees(1).await, "a rebuild never begins unasked");
    bank.site.apply_remedy(&problem).await;
    bank.settle("the rebuild").await;
    assert!(before == bank.site.replica().execute(versions).await, "equal rows were rewritten");

    bank.transfer(0, 1).await;
    bank.site.restart();
    bank.settle("after the rebuild").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_dead_server_tears_nothing_and_deletes_nothing() {
    let mut bank = Bank::new(Variant::Init).await;
    bank.site.sources[1].execute("INSERT INTO gate VALUES (2)").await;
    let committed = bank.prepare(0, 1).await;
    let aborted = bank.prepare(0, 1).await;
    let explained =
        || (!bank.site.daemon.explain(&format!("transfer-{aborted}")).is_empty()).then_some(());
    bank.site.daemon.until("the prepared branches", explained).await;
    // Once this later row is visible, untorn has the second server's prepared branches.
    bank.site.sources[1].execute("INSERT INTO gate VALUES (3)").await;
    until_true(bank.site.replica(), "SELECT count(*) = 2 FROM gate").await;

    // The second server dies and is removed. Only the first one tells how the transfers ended.
    bank.site.stop();
    bank.site.sources.pop().unwrap().kill();
    bank.site.daemon.remove_source("shard-b");
    bank.end(0, "COMMIT", committed).await;
    bank.end(0, "ROLLBACK", aborted).await;

    bank.site.start();
    bank.site.daemon.until_ready().await;
    bank.site.run(&["status", "--wait", "--timeout", "120s"]);
    assert!(bank.sees(committed).await && !bank.sees(aborted).await);

    // A rewrite needs a copy, which would delete the rows of the removed server.
    bank.site.at_source("ALTER TABLE gate ADD COLUMN ratio float8 DEFAULT random(); INSERT INTO gate VALUES (1)").await;
    let problem = bank.site.until_problem("server-removal", Some("public.gate")).await;
    until_true(bank.site.replica(), "SELECT count(*) = 2 FROM gate WHERE id > 1").await;
    bank.site.apply_remedy(&problem).await;
    until_true(bank.site.replica(), "SELECT array_agg(id) = '{1}' FROM gate").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_or_renamed_table_is_gone_from_embedded_tablets() {
    let mut site = Site::new(Setup::new(Variant::Embedded)).await;
    for table in ["dropped", "old"] {
        site.at_source(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} VALUES (1)"
        ))
        .await;
    }
    site.at_source("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("the first copy").await;
    let before = site.daemon.safe_time();
    site.at_source("DROP TABLE dropped; ALTER TABLE old RENAME TO new").await;
    site.green("the migration").await;

    // The old names are gone, except for reads at an earlier time.
    for table in ["public.dropped", "public.old"] {
        let refusal = || site.daemon.scan(table, "latest", "csv").err();
        let refusal = site.daemon.until("the table is gone", refusal).await;
        assert!(refusal.contains("has no table"), "{refusal}");
        assert_eq!(site.daemon.scan(table, &before, "csv").unwrap(), "1\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_data_directory_has_a_remedy_although_one_server_has_no_slot() {
    let mut bank = Bank::new(Variant::Embedded).await;
    bank.site.stop();
    std::fs::remove_dir_all(bank.site.daemon.data()).unwrap();
    bank.drop_slot(1).await;
    bank.site.start();
    until_true(&bank.site.sources[1], "SELECT count(*) > 0 FROM pg_replication_slots").await;
    bank.site.restart();
    let problem = bank.site.until_problem("slot-foreign", None).await;
    bank.site.apply_remedy(&problem).await;
    bank.settle("the rebuild").await;
}

on_both_replicas!(a_table_appears_with_the_transaction_that_creates_and_fills_it);
async fn a_table_appears_with_the_transaction_that_creates_and_fills_it(variant: Variant) {
    let mut site = Site::new(Setup { creates_tables: true, ..Setup::new(variant) }).await;
    site.at_source(
        "CREATE TABLE log (name text PRIMARY KEY); CREATE ROLE replicator LOGIN REPLICATION;
        GRANT SELECT ON log TO replicator; ALTER ROLE ALL SET logical_decoding_work_mem = '64kB';
        CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.setup.source_role = "replicator";
    site.start();
    site.green("the start").await;

    let session = site.sources[0].connect().await;
    for (name, created, rows, then, end) in [
        ("prepared", "prepared", 1, "PREPARE TRANSACTION 'p'", "COMMIT PREPARED 'p'"),
        ("streamed", "streamed", 3000, "", "COMMIT"),
        ("renamed", "draft", 1, "ALTER TABLE draft RENAME TO renamed; COMMIT", ""),
    ] {
        let sql = format!(
            "BEGIN; CREATE TABLE {created} (id int PRIMARY KEY); INSERT INTO log VALUES ('{name}');
             INSERT INTO {created} SELECT generate_series(1, {rows}); {then}"
        );
        session.batch_execute(&sql).await.unwrap();
        // A later commit makes the server send those rows. After the end, the table would need no
        // copy.
        let flush = "INSERT INTO log VALUES (random()) RETURNING pg_current_wal_insert_lsn()";
        let lsn = site.sources[0].execute(flush).await.concat();
        let is_read = format!(
            "SELECT confirmed_flush_lsn >= '{lsn}' FROM pg_replication_slots WHERE NOT temporary"
        );
        until_true(&site.sources[0], &is_read).await;
        // The publication is read meanwhile, without the table.
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        session.batch_execute(end).await.unwrap();

        // The table cannot be copied yet, so the other row must wait.
        let problem = site.until_problem("source-privilege", Some(&format!("public.{name}"))).await;
        let log = match site.replica_server() {
            Some(server) => server.execute("TABLE log").await.concat(),
            None => site.daemon.scan("public.log", "latest", "csv").unwrap(),
        };
        assert!(!log.contains(name), "{name}");
        site.apply_remedy(&problem).await;
        site.green(name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_server_does_not_duplicate_rows() {
    for keys in ["", "source_column = true"] {
        let mut site = Site::new(Setup {
            sources: 2,
            replica_keys: keys,
            creates_tables: true,
            ..Setup::default()
        })
        .await;
        site.at_sources(
            "CREATE TABLE visits AS SELECT 1 AS page; CREATE PUBLICATION untorn FOR ALL TABLES",
        )
        .await;
        site.start();
        site.green("the first copy").await;

        // Under a new name, the second server looks like one removed server and one added server.
        site.stop();
        let sections = site.daemon.sections();
        site.daemon.reconfigure(&sections.replace("shard-b", "east").replace("shard_b", "east"));
        site.daemon.remove_source("shard-b");
        site.daemon.start();

        let problem = site.until_problem("server-removal", None).await;
        site.daemon.admin_command(&["recopy", "--server", "east"]);
        site.assert_wait_fails();
        assert_eq!(site.replica().execute("SELECT count(*) FROM visits").await, ["2"]);
        site.apply_remedy(&problem).await;
        site.green("the rebuild").await;
    }
}

#[test]
fn the_reader_accepts_only_that_a_removed_server_leaves_a_whole_table() {
    // Checks two reads of two transfers. The second read lacks the rows that `is_deleted` selects.
    let accepts = |removed: &[u64], is_deleted: fn(&legs::Row) -> bool| {
        let mut rows = Vec::new();
        for (transfer, server) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            let id = server * 1_000_000 + transfer * 2;
            rows.extend([0, 1].map(|table| [id + table, 3 - server, transfer, table]));
        }
        let mut findings = legs::Findings::default();
        findings.removed.extend(removed);
        findings.check(&rows);
        rows.retain(|row| !is_deleted(row));
        findings.check(&rows);
        findings.violation.is_none()
    };

    // Server 2 may lose all its rows of table 1, but only if it was removed.
    assert!(accepts(&[2], |row| matches!(row, [2_000_000..3_000_000, _, _, 1])));
    assert!(!accepts(&[], |row| matches!(row, [2_000_000..3_000_000, _, _, 1])));
    // It may not lose a part of a table, and the other server may lose nothing.
    assert!(!accepts(&[2], |row| matches!(row, [2_000_000..3_000_000, _, 1, 1])));
    assert!(!accepts(&[2], |row| matches!(
        row,
        [2_000_000..3_000_000, _, _, 1] | [2_000_000..3_000_000, _, 1, 0]
    )));
    assert!(!accepts(&[2], |row| matches!(row, [_, _, _, 1])));
}

/// Moves rows between the servers in ways that depend on the order of their parts. The first server
/// must have the keys `first` and the next one.
async fn move_rows(site: &Site, first: u32) {
    let [a, b] = &site.sources[..] else { panic!("two sources") };
    let insert = |id: u32, name: &str| format!("INSERT INTO movers VALUES ({id}, '{name}')");
    let delete = |id: u32| format!("DELETE FROM movers WHERE id = {id}");
    let prepare =
        |sql: String, gid: &str| format!("BEGIN; {sql}; PREPARE TRANSACTION '{gid}-{first}'");
    let commit = |gid: &str| format!("COMMIT PREPARED '{gid}-{first}'");

    // There and back: the first move begins with its insert, and the second with its delete.
    b.execute(&prepare(insert(first, "there"), "there")).await;
    a.execute(&prepare(delete(first), "there")).await;
    b.execute(&commit("there")).await;
    a.execute(&commit("there")).await;
    b.execute(&prepare(delete(first), "back")).await;
    a.execute(&prepare(insert(first, "back"), "back")).await;
    site.at_sources(&commit("back")).await;

    // A move and a delete, which are decided together because their gids are unmatched.
    a.execute(&prepare(delete(first + 1), "left")).await;
    b.execute(&prepare(insert(first + 1, "arrived"), "arrived")).await;
    b.execute(&commit("arrived")).await;
    b.execute(&prepare(delete(first + 1), "deleted")).await;
    b.execute(&commit("deleted")).await;
    a.execute(&commit("left")).await;

    // The new server's insert precedes the old server's insert and delete.
    b.execute(&insert(first + 2, "new")).await;
    a.execute(&insert(first + 2, "old")).await;
    a.execute(&delete(first + 2)).await;
}

async fn rows_move_in_a_backlog_and_out_of_a_hidden_copy(setup: Setup) {
    let mut bank = Bank::with(setup, "ALL TABLES").await;
    bank.site.everywhere("CREATE TABLE movers (id int PRIMARY KEY, name text)").await;
    bank.site.at_source("INSERT INTO movers SELECT unnest('{1,2,11,12}'::int[]), 'first'").await;
    bank.site.sources[1].execute("INSERT INTO movers VALUES (99, 'stays')").await;
    bank.settle("the table").await;

    bank.site.stop();
    move_rows(&bank.site, 1).await;
    bank.site.start();
    bank.settle("a backlog").await;

    let is_copy = |line: &&str| {
        ["finished copying a table", "shard-a", "movers"].iter().all(|word| line.contains(word))
    };
    let copies = || bank.site.daemon.log().lines().filter(is_copy).count();
    let before = copies();
    bank.site.sources[1].execute(BLOCK_COPY).await;
    bank.site.run(&["recopy", "--all"]);
    bank.site.daemon.until("the hidden copy", || (copies() > before).then_some(())).await;
    move_rows(&bank.site, 11).await;
    bank.allow_copy(1).await;
    bank.settle("the copy is visible").await;
    let rows = bank.site.replica().execute("SELECT id, name FROM movers ORDER BY id").await;
    assert_eq!(rows, ["1|back", "3|new", "11|back", "13|new", "99|stays"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_rows_end_on_their_last_server() {
    Box::pin(rows_move_in_a_backlog_and_out_of_a_hidden_copy(Setup::default())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_rows_end_on_their_last_server_without_following() {
    Box::pin(rows_move_in_a_backlog_and_out_of_a_hidden_copy(Setup::new(Variant::Manual))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_rows_end_on_their_last_server_with_a_source_column() {
    let setup = Setup { replica_keys: "source_column = true", ..Setup::default() };
    Box::pin(rows_move_in_a_backlog_and_out_of_a_hidden_copy(setup)).await;
}
