//! After `untorn promote`, every commit is in the tables, in `untorn.missing`, or beyond the
//! position that it names.

use super::setup::{Setup, WRITER_ROLE};
use super::site::{Site, until_true};
use serde_json::{Value, json};
use untorn_harness::server::DELAY_COPIES;
use untorn_support::installation::Variant;
use untorn_support::replica::until_equal;

const PAGE: &str = include_str!("../../../../docs/guides/disaster-recovery.md");
const TABLES: &str = "CREATE TABLE accounts (id serial PRIMARY KEY, balance int, note text);
    ALTER TABLE accounts ALTER note SET STORAGE EXTERNAL;
    CREATE TABLE visits (page json, is_new bool); ALTER TABLE visits REPLICA IDENTITY FULL;
    CREATE SEQUENCE countdown INCREMENT -1";
const TOTAL: &str = "SELECT count(*), sum(balance) FROM accounts";
const OPEN_ACCOUNT: &str = "INSERT INTO accounts (balance) VALUES (0) RETURNING id";

/// Account 1 is on the first server, and 1001 on the second.
async fn site(variant: Variant) -> Site {
    let mut site =
        Site::new(Setup { sources: 2, replica_role: "writer", ..Setup::new(variant) }).await;
    site.everywhere(TABLES).await;
    site.by_hand(&format!(
        "{WRITER_ROLE}; GRANT ALL ON accounts, visits, accounts_id_seq, countdown TO writer"
    ))
    .await;
    site.sources[1].execute("SELECT setval('accounts_id_seq', 1000)").await;
    site.at_sources(
        "INSERT INTO accounts (balance, note) VALUES (100, repeat('x', 5000));
         CREATE PUBLICATION untorn FOR ALL TABLES",
    )
    .await;
    site.start();
    site.green("the first copy").await;
    site
}

/// Runs one of the manual's commands, which must exit with `code`.
fn promote(site: &Site, option: &str, code: i32) -> Value {
    let line = format!("promote {option}");
    assert!(PAGE.contains(&format!("\nuntorn {}\n", line.trim())), "{line}");
    let arguments: Vec<_> = line.split_whitespace().chain(["--format", "json"]).collect();
    let output = site.daemon.admin_command(&arguments);
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| String::from_utf8_lossy(&output.stderr).into())
}

/// Runs the statements that the manual's query exports, which must make both sides equal.
async fn replay_missing(site: &Site) {
    let query = PAGE.split("```sql\n").nth(1).unwrap().split("```").next().unwrap();
    let mut script = Vec::new();
    for query in query.lines() {
        script.extend(site.replica().execute(query).await);
    }
    site.at_replica(&script.join("\n")).await;
    until_equal(&site.daemon, site.replica(), &site.sources, &["accounts", "visits"]).await;
}

async fn prepare(site: &Site, at: usize, gid: &str, sql: &str) {
    site.sources[at].execute(&format!("BEGIN; {sql}; PREPARE TRANSACTION '{gid}'")).await;
}

async fn until_waiting(site: &Site, count: u64) {
    site.until("waiting transactions", |status| {
        (status["transactions"]["waiting_to_commit"] == count).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sources_roles_are_stored_as_soon_as_the_status_is_green() {
    let mut site = site(Variant::Init).await;
    site.stop();
    site.sources.iter_mut().for_each(|source| source.kill());
    site.start();
    site.until("the takeover", |status| status["streams"].get(0).map(drop)).await;
    assert_eq!(promote(&site, "--accept-loss", 0)["gaps"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn with_all_sources_dead_the_rest_is_listed_and_completed_when_they_return() {
    let mut site = site(Variant::Init).await;
    site.sources[1].execute("SELECT setval('accounts_id_seq', 5000000)").await;
    until_true(site.replica(), "SELECT max(last_value) = 5000000 FROM untorn.sequences").await;

    // Both parts of the transfer `whole` arrive, so the promotion can apply it.
    prepare(&site, 1, "whole", "UPDATE accounts SET balance = 130").await;
    until_waiting(&site, 1).await;
    prepare(&site, 0, "whole", "UPDATE accounts SET balance = 70").await;

    // The second server's part of the next transfer never arrives.
    site.stop();
    prepare(&site, 1, "half", "INSERT INTO accounts VALUES (1002, 5)").await;
    site.sources[1].kill();
    site.start();
    site.at_source("COMMIT PREPARED 'whole'").await;
    site.at_source(OPEN_ACCOUNT).await;
    prepare(&site, 0, "half", "UPDATE accounts SET balance = 65 WHERE id = 1").await;
    site.at_source("COMMIT PREPARED 'half'").await;

    // A commit behind `half`, with changed keys, quoting and identical rows for the exported
    // statements to get right. Then a transaction that is only prepared.
    site.at_source(r"UPDATE accounts SET id = 7 WHERE id = 1; UPDATE accounts SET id = 8, note = E'it''s\n\\' WHERE id = 2;
          INSERT INTO visits VALUES ('{ }', true), ('{ }', true), (NULL, NULL);
          DELETE FROM visits WHERE ctid <> '(0,1)'").await;
    prepare(&site, 0, "undecided", OPEN_ACCOUNT).await;
    until_waiting(&site, 5).await;

    // The first source dies too, and the daemon starts without any source.
    site.stop();
    site.sources[0].kill();
    site.start();
    site.until("the takeover", |status| status["streams"].get(0).map(drop)).await;

    // The promotion needs `--accept-loss`. It tears no transfer, lists what it leaves out, and sets
    // the sequence well beyond the last value seen.
    assert_eq!(promote(&site, "", 1)["promoted_at"], Value::Null);
    let report = promote(&site, "--accept-loss", 0);
    assert_eq!(
        json!([report["missing_committed"], report["missing_prepared"]]),
        json!([2, 1]),
        "{report:#}"
    );
    assert_eq!(site.replica().execute(TOTAL).await, ["3|200"]);
    let half = "SELECT source, columns ->> 'balance' FROM untorn.missing WHERE source_id = 'half' ORDER BY 1";
    assert_eq!(site.replica().execute(half).await, ["shard-a|65"]);
    assert_eq!(site.replica().execute("SELECT nextval('accounts_id_seq') > 6000000").await, ["t"]);

    // When the sources return, the replica stays promoted and refuses a rebuild.
    site.daemon.kill();
    for source in &mut site.sources {
        source.start_server().await;
    }
    site.start();
    site.until_problem("replica-promoted", None).await;
    assert_eq!(promote(&site, "", 0), report);
    assert!(!site.daemon.admin_command(&["recopy", "--all"]).status.success());

    // `--update-missing` completes the list, but changes no table.
    site.at_source("ROLLBACK PREPARED 'undecided'").await;
    for gid in ["whole", "half"] {
        site.sources[1].execute(&format!("COMMIT PREPARED '{gid}'")).await;
    }
    let is_complete = || {
        let report = promote(&site, "--update-missing", 0);
        [0, 1].iter().all(|&at| report["sources"][at]["is_read_to_end"] == true).then_some(report)
    };
    assert_eq!(site.daemon.until("the sources are read", is_complete).await["missing_prepared"], 0);
    assert_eq!(site.replica().execute(half).await, ["shard-a|65", "shard-b|5"]);
    site.at_replica("CREATE UNIQUE INDEX ON accounts (balance)").await;
    assert_eq!(site.replica().execute(TOTAL).await, ["3|200"]);
    replay_missing(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_needs_idle_sources_and_sets_exact_sequences() {
    let site = site(Variant::Init).await;

    // The refusal ends with the SQL that restores the privilege.
    site.at_replica("REVOKE UPDATE ON countdown FROM untorn_writer").await;
    let refusal = promote(&site, "--check", 1);
    site.at_replica(refusal.as_str().unwrap().split_once('\n').unwrap().1).await;

    // A connected client prevents a lossless promotion, and so does a prepared transaction.
    let client = site.sources[0].connect().await;
    assert_eq!(promote(&site, "", 1)["is_lossless"], false);
    drop(client);
    prepare(&site, 1, "open", &format!("SELECT setval('countdown', -10, false); {OPEN_ACCOUNT}"))
        .await;
    until_waiting(&site, 1).await;
    assert_eq!(promote(&site, "", 1)["missing_prepared"], 1);
    site.sources[1].execute("COMMIT PREPARED 'open'").await;
    let is_lossless = || (promote(&site, "--check", 0)["is_lossless"] == true).then_some(());
    site.daemon.until("the sessions have ended", is_lossless).await;

    // Two concurrent promotions return the same report. The sequences continue without a gap.
    let [one, other] = std::thread::scope(|scope| {
        [(); 2].map(|()| scope.spawn(|| promote(&site, "", 0))).map(|thread| thread.join().unwrap())
    });
    assert_eq!((&one, &one["is_lossless"]), (&other, &json!(true)));
    assert_eq!(
        site.replica().execute(&format!("{OPEN_ACCOUNT}, nextval('countdown')")).await,
        ["1003|-10"]
    );

    // An overlooked application still writes to the source. Its commit is listed, not applied.
    site.at_source("DELETE FROM accounts").await;
    site.until_problem("replica-promoted", None).await;
    assert_eq!(promote(&site, "--update-missing", 0)["missing_committed"], 1);
    assert_eq!(site.replica().execute(TOTAL).await, ["4|200"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_during_a_hold_lists_what_is_held() {
    // Where the schema follows, the replica lacks the new column, so the listed rows cannot be
    // replayed.
    let site = site(Variant::Manual).await;
    // The copy's snapshot waits for this transaction.
    prepare(&site, 1, "blocker", &format!("{DELAY_COPIES}; INSERT INTO visits DEFAULT VALUES"))
        .await;
    site.everywhere("ALTER TABLE accounts ADD fee int DEFAULT 1").await;
    site.until("a hold", |status| status.get("hold").map(drop)).await;
    site.at_source(OPEN_ACCOUNT).await;
    assert_eq!(promote(&site, "--accept-loss", 0)["missing_committed"], 1);
    assert_eq!(site.replica().execute(TOTAL).await, ["2|200"]);
    replay_missing(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_promoted_without_sources_and_data_directory() {
    let mut site = site(Variant::LocalLog).await;
    site.stop();
    site.sources.iter_mut().for_each(|source| source.kill());
    std::fs::remove_dir_all(site.daemon.data()).unwrap();
    site.start();
    site.until("a status", |_| Some(())).await;
    assert!(promote(&site, "", 1)["risks"].to_string().contains("cannot be listed"));
    promote(&site, "--accept-loss", 0);
    assert_eq!(site.replica().execute(&format!("{OPEN_ACCOUNT} > 1001")).await, ["t"]);
    assert_eq!(site.replica().execute(TOTAL).await, ["3|200"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_or_a_rejected_row_is_a_risk() {
    let site = site(Variant::Init).await;
    // The source sends none of these rows.
    site.at_sources(
        "SELECT lo_create(1); ALTER TABLE accounts ALTER balance TYPE int USING balance * 2",
    )
    .await;
    let report = promote(&site, "--check", 0);
    let risks = report["risks"].as_array().unwrap();
    assert!(risks.len() > 1 || site.replica().execute(TOTAL).await == ["2|400"], "{report:#}");
    assert!(report["risks"].to_string().contains("large objects"), "{report:#}");
    site.green("the migration").await;

    // A rejected row stops the stream. After the promotion, the stream continues into the list.
    site.at_replica("ALTER TABLE accounts ADD CONSTRAINT positive CHECK (balance > 0)").await;
    site.at_source(OPEN_ACCOUNT).await;
    site.until("a stop", |status| (status["streams"][0]["state"] == "stopped").then_some(())).await;
    site.at_source(OPEN_ACCOUNT).await;
    assert!(promote(&site, "--accept-loss", 0)["risks"].to_string().contains("positive"));
    let has_both =
        || (promote(&site, "--update-missing", 0)["missing_committed"] == 2).then_some(());
    site.daemon.until("the stream has continued", has_both).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_cannot_write_until_the_promotion() {
    let mut site = site(Variant::Manual).await;
    let application = site.replica().connect().await;
    let assert_rejected = async || {
        for statement in ["DELETE FROM accounts", "TRUNCATE visits"] {
            let error = application.batch_execute(statement).await.unwrap_err();
            assert_eq!(error.code().unwrap().code(), "25006", "{error:?}");
        }
    };
    assert_rejected().await;

    // An earlier release has neither created the triggers nor asked for the privilege. The lock is
    // that of VACUUM.
    site.daemon.terminate();
    site.at_replica(
        "DROP TRIGGER untorn_guard ON accounts; DROP TRIGGER untorn_guard ON visits;
         REVOKE TRIGGER ON accounts FROM writer",
    )
    .await;
    let vacuum = site.replica().connect().await;
    vacuum.batch_execute("BEGIN; LOCK visits IN SHARE UPDATE EXCLUSIVE MODE").await.unwrap();
    site.start();
    site.at_source(OPEN_ACCOUNT).await;
    site.green("untorn still writes").await;
    let warnings = site.daemon.status().unwrap()["warnings"].take();
    assert!(warnings.to_string().contains("visits at reports until untorn gets"), "{warnings}");
    let mut texts = warnings.as_array().unwrap().iter().filter_map(Value::as_str);
    let (_, grant) = texts.find_map(|text| text.split_once("run there: ")).unwrap();

    site.at_replica(grant).await;
    vacuum.batch_execute("COMMIT").await.unwrap();
    let is_guarded = |status: &Value| !status["warnings"].to_string().contains("can write");
    site.daemon.until_status("both triggers", is_guarded).await;
    assert_rejected().await;

    // A replica whose schema does not follow gets no unlogged rows.
    site.at_source("CREATE UNLOGGED TABLE carts AS SELECT 1 AS id").await;
    let report = promote(&site, "--accept-loss", 0);
    assert!(report["risks"].to_string().contains("such as public.carts"), "{report}");
    application.batch_execute(OPEN_ACCOUNT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sequences_of_a_lost_and_removed_source_get_a_margin() {
    let mut site = site(Variant::Init).await;
    site.replica().until_rows("SELECT 1 FROM untorn.sequences WHERE last_value = 1001").await;
    site.daemon.terminate();
    let mut lost = site.sources.pop().unwrap();
    lost.kill();
    site.daemon.remove_source("shard-b");
    site.start();
    site.daemon.until_ready().await;

    let report = promote(&site, "--accept-loss", 0);
    let next: u64 = site.replica().execute(OPEN_ACCOUNT).await[0].parse().unwrap();
    assert!(next > 1_000_000, "{report:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_one_source_dead_the_others_later_commits_are_counted() {
    let mut site = site(Variant::Init).await;
    site.sources[1].kill();
    // The dead server may have a part of this transaction, which holds back the two after it.
    prepare(&site, 0, "unproved", OPEN_ACCOUNT).await;
    for sql in ["COMMIT PREPARED 'unproved'", OPEN_ACCOUNT, OPEN_ACCOUNT] {
        site.at_source(sql).await;
    }

    let report = promote(&site, "", 1);
    assert_eq!(report["missing_committed"], 3, "{report:#}");
    assert_eq!([0, 1].map(|at| report["sources"][at]["is_read_to_end"] == true), [true, false]);
    assert_eq!(promote(&site, "--accept-loss", 0)["missing_committed"], 3);
    assert_eq!(site.replica().execute(TOTAL).await, ["2|200"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_during_a_rebuild_keeps_the_old_rows_and_drops_the_copies() {
    let mut site = site(Variant::Init).await;
    site.setup.replica_keys = "direct_copy_from = '0'";
    site.restart();
    site.green("a restart").await;

    // The second server's new slot waits for this transaction.
    prepare(&site, 1, "blocker", "INSERT INTO visits DEFAULT VALUES").await;
    site.run(&["recopy", "--all"]);
    let has_copies =
        "EXISTS (SELECT FROM pg_tables WHERE schemaname = 'untorn' AND tablename LIKE 'copy%')";
    until_true(site.replica(), &format!("SELECT {has_copies}")).await;
    site.at_source(OPEN_ACCOUNT).await;
    assert_eq!(promote(&site, "--accept-loss", 0)["is_lossless"], false);
    assert_eq!(site.replica().execute(TOTAL).await, ["2|200"]);
    until_true(site.replica(), &format!("SELECT NOT {has_copies}")).await;
}
