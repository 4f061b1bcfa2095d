//! Only part of a transaction is visible on the replica, and the status reports that until an
//! operator dismisses it.

use super::setup::Setup;
use super::site::{Site, until_true};
use untorn_support::installation::Variant;

async fn stays_until_dismissed(site: &mut Site, transaction: &str) {
    site.until_problem("transaction-incomplete", None).await;
    site.restart();
    let problem = site.until_problem("transaction-incomplete", None).await;
    assert!(problem["message"].as_str().unwrap().contains(transaction), "{problem:#}");
    site.assert_wait_fails();
    site.apply_remedy(&problem).await;
    site.green("it is dismissed").await;
    site.restart();
    site.green("it stays dismissed").await;
}

on_both_replicas!(a_marked_transaction_is_given_up);
async fn a_marked_transaction_is_given_up(variant: Variant) {
    let replica_keys = "parts_within = '1s'";
    let mut site = Site::new(Setup { replica_keys, ..Setup::new(variant) }).await;
    site.everywhere("CREATE TABLE accounts (id int PRIMARY KEY, balance int)").await;
    site.at_source("INSERT INTO accounts VALUES (1, 50); CREATE PUBLICATION untorn FOR ALL TABLES")
        .await;
    site.start();
    site.green("the first copy").await;

    // The marker announces two parts, but the second never comes.
    site.at_source(
        r#"UPDATE accounts SET balance = 40;
           SELECT pg_logical_emit_message(true, 'untorn.part', '{"id": "pay-7", "part": 1, "of": 2}')"#,
    )
    .await;
    site.until_problem("transaction-undecided", None).await;
    site.restart();
    let problem = site.until_problem("transaction-undecided", None).await;
    assert!(problem["message"].as_str().unwrap().contains("pay-7"), "{problem:#}");
    site.apply_remedy(&problem).await;
    site.green("it is skipped").await;
}

on_both_replicas!(a_removed_server_had_a_part);
async fn a_removed_server_had_a_part(variant: Variant) {
    let mut site = Site::new(Setup { sources: 2, ..Setup::new(variant) }).await;
    site.everywhere("CREATE TABLE accounts (id int PRIMARY KEY, balance int)").await;
    site.at_sources("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    site.start();
    site.green("the first copy").await;

    for (source, id) in site.sources.iter().zip([1, 11]) {
        source
            .execute(&format!(
                "BEGIN; INSERT INTO accounts VALUES ({id}, 5); PREPARE TRANSACTION 'pay-7'"
            ))
            .await;
        // Once this later row is visible, untorn has received the prepared branch.
        source.execute(&format!("INSERT INTO accounts VALUES ({id} + 1, 0)")).await;
    }
    site.green("both parts are prepared").await;
    // Dropping the second server stops it, so discovery cannot finish.
    site.sources.pop();
    site.at_source("COMMIT PREPARED 'pay-7'").await;
    site.daemon.until_waits_for("pay-7", "discovery", None).await;

    // untorn cannot know whether the dead server had a part of this transaction.
    site.at_source("BEGIN; INSERT INTO accounts VALUES (3, 5); PREPARE TRANSACTION 'pay-8'").await;
    site.at_source("COMMIT PREPARED 'pay-8'").await;
    site.daemon.until_waits_for("pay-8", "discovery", None).await;

    // Remove the dead server from the configuration.
    site.stop();
    site.configure();
    let checked = site.daemon.config_command(&["check", "--connect"]);
    let text = String::from_utf8([checked.stdout, checked.stderr].concat()).unwrap();
    assert!(text.contains("pay-8") && !text.contains("pay-7"), "only one may lack a part: {text}");
    site.daemon.remove_source("shard-b");
    site.start();
    if let Some(replica) = site.replica_server() {
        until_true(replica, "SELECT array_agg(id ORDER BY id) = '{1,2,3,11,12}' FROM accounts")
            .await;
        // A PostgreSQL replica keeps the rows of a removed server.
        replica.tamper("DELETE FROM accounts WHERE id > 10").await;
    }
    match variant {
        Variant::Embedded => stays_until_dismissed(&mut site, "pay-7").await,
        _ => site.green("the server is removed").await,
    }
}
