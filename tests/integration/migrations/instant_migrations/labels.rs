//! With one source, a renamed enum label needs no copy, although rows with its old name are on
//! their way.

use crate::migrations::follow_schema::{Site, until_followed};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use untorn_support::schema::definitions;

/// The label `a` is also the text of other columns and attributes.
const TABLES: &str = "
    CREATE TYPE state AS ENUM ('a', 'b', 'c'); CREATE DOMAIN known AS state CHECK (VALUE <> 'c');
    CREATE TYPE pair AS (note text, states state[]);
    CREATE TABLE t (id int PRIMARY KEY, state state DEFAULT 'a', note text DEFAULT 'a', known known, pairs pair[]);
    CREATE INDEX ON t (id) WHERE state = 'a'; CREATE VIEW first AS SELECT id FROM t WHERE state = 'a';
    CREATE TABLE keyed (state state, pair pair, body text, n int, PRIMARY KEY (state, pair));
    ALTER TABLE keyed ALTER body SET STORAGE EXTERNAL;
    CREATE TABLE lines (state state, n int);
    INSERT INTO t VALUES (1, 'a', 'a', 'a', ARRAY[('a', '{a,b}')::pair]), (2, 'b', 'a', 'b', NULL);
    INSERT INTO keyed SELECT 'a', (i, '{a}')::pair, repeat('x', 9000), i FROM generate_series(1, 9) i;
    INSERT INTO lines SELECT 'a', i FROM generate_series(1, 9) i";

/// Returns changes of all tables that use the first label, whatever its name is.
fn writes(n: i32) -> String {
    let label = "enum_first(NULL::state)";
    format!(
        "INSERT INTO t (id, known, pairs) VALUES (10 + {n}, {label}, ARRAY[('a', ARRAY[{label}, NULL])::pair, NULL]);
         DELETE FROM keyed WHERE n = {n}; UPDATE keyed SET pair.note = 'moved ' || n WHERE n = {n} + 1;
         INSERT INTO keyed VALUES ({label}, ('new {n}', ARRAY[{label}]), 'y', {n} + 1);
         DELETE FROM lines WHERE n = {n}; INSERT INTO lines VALUES ({label}, {n} + 1);"
    )
}

fn rename(from: &str, to: &str) -> String {
    format!("ALTER TYPE state RENAME VALUE '{from}' TO '{to}';")
}

impl Site {
    /// Runs transactions while the daemon is stopped, and returns whether they cause a copy.
    async fn is_copied_after(&mut self, transactions: &[String]) -> bool {
        let before = self.copies();
        self.daemon.kill();
        for transaction in transactions {
            self.sources[0].execute(transaction).await;
        }
        self.daemon.start();
        self.until_same(&transactions.join("\n")).await;
        self.copies() > before
    }

    async fn until_same(&self, case: &str) {
        until_followed(&self.daemon).await;
        self.assert_rows(&format!("{case}\n{}", self.daemon.log())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_with_the_old_name_are_translated() {
    let mut site = Site::start(1, TABLES).await;
    let before = site.copies();
    let files = site.files().await;

    // This label, and `NULL` below, must be quoted inside arrays.
    let awkward = r#"it''s "x, \y""#;
    let live = [writes(1), rename("a", awkward), writes(2)].concat();
    site.sources[0].execute(&live).await;
    site.until_same(&live).await;

    // This transaction ends after the replica has renamed the label.
    let open = site.sources[0].connect().await;
    open.batch_execute(&format!("BEGIN; {}", writes(3))).await.unwrap();
    site.sources[0].execute(&rename(awkward, "NULL")).await;
    site.replica.until_rows("SELECT 1 FROM pg_enum WHERE enumlabel = 'NULL'").await;
    open.batch_execute(&format!("{} COMMIT", writes(4))).await.unwrap();
    site.until_same("an open transaction").await;
    site.assert_no_copy(before, "while it is running");

    let filled =
        "ALTER TABLE lines ADD other state DEFAULT 'b'; ALTER TABLE keyed RENAME state TO kind";
    for backlog in [
        [writes(5), rename("NULL", "a"), writes(6)],
        [writes(7), filled.to_owned(), rename("a", "first")],
        ["INSERT INTO lines VALUES ('b', 0)".to_owned(), rename("b", "second"), writes(8)],
    ] {
        assert!(!site.is_copied_after(&backlog).await, "{backlog:?}\n{}", site.daemon.log());
    }
    assert_eq!(definitions(&site.replica), definitions(&site.sources[0]));
    assert_eq!(site.files().await, files);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_could_mean_another_label_causes_a_copy() {
    let mut site = Site::start(1, TABLES).await;
    let swap = |one, other| [rename(one, "tmp"), rename(other, one), rename("tmp", other)].concat();
    let add = "ALTER TYPE state ADD VALUE 'a' BEFORE 'z'".to_owned();
    for (backlog, is_copied) in [
        (vec![writes(1), swap("a", "b"), writes(2)], true),
        (vec![swap("a", "b"), writes(3), rename("a", "x"), rename("b", "y")], true),
        // The catalog never shows the name that these rows have.
        (vec![rename("x", "w"), writes(4), rename("w", "a")], true),
        (vec![writes(5), rename("a", "z")], false),
        (vec![add, writes(6)], true),
    ] {
        let found = site.is_copied_after(&backlog).await;
        assert_eq!(found, is_copied, "{backlog:?}\n{}", site.daemon.log());
    }

    // This transaction's rows arrive when their label's old name is no longer translated.
    let open = site.sources[0].connect().await;
    open.batch_execute(&format!("BEGIN; {}", writes(7))).await.unwrap();
    for (from, to) in [("a", "first"), ("y", "last")] {
        site.sources[0].execute(&rename(from, to)).await;
        site.replica.until_rows(&format!("SELECT 1 FROM pg_enum WHERE enumlabel = '{to}'")).await;
    }
    open.batch_execute("COMMIT").await.unwrap();
    site.until_same("a late transaction").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_the_old_name_is_repeated() {
    let tables =
        "CREATE TYPE state AS ENUM ('a'); CREATE TABLE t (id int PRIMARY KEY, state state);
        INSERT INTO t VALUES (1, 'a')";
    let site = Site::start(1, tables).await;

    // The lock makes the copy and the rename wait for the same transaction at the replica.
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; LOCK t").await.unwrap();
    let before = site.copies();
    site.sources[0].execute("ALTER TABLE t ADD r float8 DEFAULT random()").await;
    site.daemon.until("the copy", || (site.copies() > before).then_some(())).await;
    let is_shown =
        |status: &serde_json::Value| status["streams"][0]["tables"][0]["copy_reason"].is_null();
    site.daemon.until_status("the end of the copy", is_shown).await;

    site.sources[0].execute(&rename("a", "b")).await;
    site.until_logged("its copy has an enum label that was renamed since").await;
    drop(reader);
    site.until_same("a rename after a copy").await;
}

/// `UNTORN_TEST_SEEDS=FROM..TO` selects other seeds.
#[tokio::test(flavor = "multi_thread")]
async fn every_history_of_labels_ends_with_the_sources_rows() {
    let seeds = std::env::var("UNTORN_TEST_SEEDS").unwrap_or_else(|_| "0..1".into());
    let (from, to) = seeds.split_once("..").unwrap();
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut site = Site::start(1, TABLES).await;
        // Few names, so that they are often used again.
        let mut used = ["a", "b"];
        let mut free = ["x", "y z", "w"];
        let mut history = format!("seed {seed}\n");

        for round in 0..6 {
            let is_stopped = random.random_bool(0.3);
            if is_stopped {
                site.daemon.kill();
            }
            for step in 0..random.random_range(1..4) {
                let from = &mut used[random.random_range(0..2)];
                let to = &mut free[random.random_range(0..3)];
                let transaction = rename(from, to) + &writes(3 * round + step);
                std::mem::swap(from, to);
                history += &format!("{to} to {from}, stopped: {is_stopped}\n");
                site.sources[0].execute(&transaction).await;
                tokio::time::sleep(Duration::from_millis(random.random_range(0..400))).await;
            }
            if is_stopped {
                site.daemon.start();
            }
            site.until_same(&history).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_a_copy_overtakes_is_left_out() {
    let site = Site::start(1, TABLES).await;

    // The lock makes all of these wait for the same transaction at the replica.
    let reader = site.replica.connect().await;
    reader.batch_execute("BEGIN; LOCK t").await.unwrap();
    site.sources[0].execute(&(rename("a", "x") + &writes(1))).await;
    site.until_logged("a transaction changed the schema").await;
    let is_read = |status: &serde_json::Value| status.to_string().contains("needs a lock on");
    site.daemon.until_status("the attempt to rename", is_read).await;

    // The first of these copies has a name that the source no longer has when it is written.
    for (n, transaction) in
        [(2, rename("b", "w") + &rename("x", "y")), (3, rename("w", "a") + &rename("y", "z"))]
    {
        let before = site.copies();
        site.sources[0].execute(&(transaction + &writes(n))).await;
        site.daemon.until("the copies", || (site.copies() >= before + 3).then_some(())).await;
    }

    drop(reader);
    site.until_same("a name is used again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_is_copied_if_its_first_rows_have_former_labels() {
    let site = Site::start(1, "CREATE TABLE first (id int PRIMARY KEY)").await;
    let create = |name: &str| {
        format!(
            "CREATE TYPE {name}_label AS ENUM ('a', 'b'); CREATE TABLE {name} (label {name}_label);
             INSERT INTO {name} VALUES ('a')"
        )
    };
    let before = site.copies();
    site.sources[0].execute(&create("kept")).await;
    until_followed(&site.daemon).await;
    site.assert_no_copy(before, "without a rename");

    let rename = "ALTER TYPE swapped_label RENAME VALUE";
    let migration = format!(
        "{}; {rename} 'a' TO 'c'; {rename} 'b' TO 'a'; {rename} 'c' TO 'b'",
        create("swapped")
    );
    site.sources[0].execute(&migration).await;
    until_followed(&site.daemon).await;
    site.assert_rows(&migration).await;
}
