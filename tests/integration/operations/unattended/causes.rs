//! The status and `explain` name the row, the server or the transaction that is at fault.

use super::site::{Site, mentions};
use crate::operations::green::status::problems;
use serde_json::Value;

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, mail text UNIQUE, n int, padding text)";

#[tokio::test(flavor = "multi_thread")]
async fn the_rejected_row_of_a_large_transaction_is_named() {
    let site = Site::start(1, &format!("{TABLE}; INSERT INTO t VALUES (1, 'reused', 0)")).await;
    site.replica.until_rows("SELECT 1 FROM pg_constraint WHERE conname = 't_mail_key'").await;
    site.replica.execute("ALTER TABLE t ADD CONSTRAINT not_negative CHECK (n >= 0)").await;

    // Row 700001 is valid only after the DELETE, which is in an earlier batch.
    let transaction = "DELETE FROM t;
        INSERT INTO t SELECT n, n, 0, repeat('x', 100000) FROM generate_series(2, 100) n;
        INSERT INTO t VALUES (700001, 'reused', 0), (700002, 'new', -1)";
    site.sources[0].execute(transaction).await;
    let names_a_row = |one: &Value| one["kind"] == "row-refused" && mentions(one, "70000");
    let problem = site.until_problem("a row is named", names_a_row).await;
    assert!(mentions(&problem, "700002") && mentions(&problem, "not_negative"), "{problem:#}");
    // untorn may react to a wrongly blamed row by dropping a constraint, which hides the mistake.
    assert!(!site.daemon.log().contains("700001"), "the valid row was blamed first");
    assert_eq!(problem["needs_operator"], true, "{problem:#}");

    site.replica.execute("ALTER TABLE t DROP CONSTRAINT not_negative").await;
    site.run("retry");
    site.until_healthy().await;
    site.until_equal(&["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_unreachable_server() {
    let mut site = Site::start(2, TABLE).await;
    site.sources[1].stop();
    site.sources[0].execute("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'sale'").await;
    site.sources[0].execute("COMMIT PREPARED 'sale'").await;

    site.daemon.until_waits_for("sale", "discovery", Some("shard-b")).await;
    let explanation = site.run("explain sale");
    assert!(explanation.contains("shard-b"), "{explanation}");
}

#[tokio::test(flavor = "multi_thread")]
async fn skip_gives_up_only_the_named_marked_transaction() {
    let mut site = Site::prepare(1, TABLE).await;
    site.daemon.add_keys("replica", "release = 'atomic'\nparts_within = '1s'");
    site.launch();
    for id in 1..=3 {
        let first_part = format!(
            r#"INSERT INTO t VALUES ({id}); SELECT pg_logical_emit_message(
                true, 'untorn.part', '{{"id": "sale-{id}", "part": 1, "of": 2}}')"#
        );
        site.sources[0].execute(&first_part).await;
    }
    site.until_problem("the last is reported", |problem| mentions(problem, "sale-3")).await;

    // Neither an earlier nor a later skip covers the second, even after a restart.
    site.run("skip sale-1");
    site.run("skip sale-3");
    site.stop();
    site.daemon.start();
    let only_the_second = |status: &Value| {
        let is_reported = |name| problems(status).iter().any(|problem| mentions(problem, name));
        ["sale-1", "sale-2", "sale-3"].map(is_reported) == [false, true, false]
    };
    site.daemon.until_status("only the second is reported", only_the_second).await;
    site.run("skip sale-2");
    site.until_equal(&["t"]).await;
    site.until_healthy().await;
}
