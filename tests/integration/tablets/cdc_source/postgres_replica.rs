//! A CDC service into PostgreSQL, where a client keeps summing the balances.

use super::{World, cause, output_text};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio_postgres::NoTls;
use untorn_support::pace::throttle;
use untorn_support::postgres::Postgres;

const ACCOUNTS: &str =
    "CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL, stamp int8 NOT NULL)";

struct Site {
    world: World,
    replica: Postgres,
    /// The task that sums the balances. It ends only if it has seen a wrong total.
    auditor: JoinHandle<()>,
    audits: Arc<AtomicU64>,
}

async fn audit(url: String, audits: Arc<AtomicU64>) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let Ok((client, connection)) = tokio_postgres::connect(&url, NoTls).await else { continue };
        tokio::spawn(connection);
        let mut started_at = Instant::now();
        while let Ok(row) = client.query_one("SELECT sum(balance)::int8 FROM accounts", &[]).await {
            let total: Option<i64> = row.get("sum");
            // The table may be empty only until the first copy is visible.
            if total.is_some() || audits.load(Ordering::Relaxed) > 0 {
                assert_eq!(total, Some(60_000), "torn read");
                audits.fetch_add(1, Ordering::Relaxed);
            }
            throttle(started_at).await;
            started_at = Instant::now();
        }
    }
}

impl Site {
    /// In `sections`, `URL` stands for the replica's.
    async fn start(flaws: &str, entries: &str, sections: &str) -> Self {
        let replica = Postgres::start_replica().await;
        replica.execute(ACCOUNTS).await;
        let url = replica.url("postgres");
        let sections = format!(
            "[replica]\nkind = 'postgres'\nfollow_schema = true\nservers = [{{ name = 'reports', url = 'URL' }}]\n{sections}"
        );
        let mut world = World::with_sections(flaws, entries, &sections.replace("URL", &url));
        let audits = Arc::default();
        let auditor = tokio::spawn(audit(url, Arc::clone(&audits)));
        world.daemon.start();
        let mut site = Self { world, replica, auditor, audits };
        site.until_equal("at first").await;
        site
    }

    /// Waits until the replica equals the source, and the auditor has read another correct sum.
    async fn until_equal(&mut self, when: &str) {
        let before = self.audits.load(Ordering::Relaxed);
        self.world.until_equal(when).await;
        let has_read = || {
            (self.audits.load(Ordering::Relaxed) > before || self.auditor.is_finished())
                .then_some(())
        };
        self.world.daemon.until("a sum", has_read).await;
        assert!(!self.auditor.is_finished(), "{when}\n{}", self.world.daemon.log());
    }

    async fn until_stopped(&self, says: &str) -> String {
        let daemon = &self.world.daemon;
        daemon.until(says, || cause(&daemon.status()?, "stopped", says)).await
    }

    /// Waits until a table's rows are these, in the text form of composite values.
    async fn until_table(&self, table: &str, rows: &str) {
        self.replica
            .until_rows(&format!("SELECT 1 FROM pg_tables WHERE tablename = '{table}'"))
            .await;
        let query = format!(
            "SELECT 1 FROM {table} t HAVING coalesce(string_agg(t::text, ' ' ORDER BY t), '') = '{rows}'"
        );
        self.replica.until_rows(&query).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_sum_is_wrong_through_splits_and_kills() {
    for (flaws, entries) in [("", "a"), ("released", "a b c")] {
        let mut site = Site::start(flaws, entries, "").await;
        for change in ["split a a1,a2", "split a2,b m"] {
            site.world.store(change);
            site.until_equal(change).await;
        }

        // This split happens while the daemon is down.
        site.world.daemon.kill();
        site.world.store("split m m1,m2");
        site.world.daemon.start();
        site.until_equal("after a restart").await;

        site.replica.kill();
        site.replica.start_server().await;
        site.until_equal("after a crash of the replica").await;

        site.world.daemon.until_green();
        let verified = output_text(&site.world.daemon.admin_command(&["verify"]));
        assert!(
            verified.contains(if flaws.is_empty() { "equal" } else { "implement GetRows" }),
            "{verified}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_complete_transaction_waits_for_an_earlier_one_in_a_silent_stream() {
    let mut site = Site::start("whole-rows", "a", "").await;

    // Both transfers write account 0, but only the earlier one needs the silent tablet `b`.
    for change in ["pause", "hang b", "transfer 0 1 b"] {
        site.world.store(change);
    }
    let later = site.world.store("transfer 0 2 a");
    site.world.until_cause("waiting", "has not responded for").await;
    let explained = site.world.daemon.explain(&later).pop().unwrap();
    assert_eq!(explained["status"], "WAITING_TO_COMMIT", "{explained}");
    assert_eq!(site.world.daemon.status().unwrap()["held_by"], "b");

    site.world.store("hang");
    site.world.store("resume");
    site.until_equal("b has responded").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_replace_the_rows_while_tablets_split() {
    for flaws in ["", "whole-rows"] {
        let mut site = Site::start(flaws, "a", "").await;
        site.world.store("slow_copies 0.3");

        site.replica.until_rows("SELECT FROM pg_trigger WHERE tgname = 'untorn_guard'").await;
        let write = site.replica.connect().await.batch_execute("DELETE FROM accounts").await;
        assert_eq!(write.unwrap_err().code().unwrap().code(), "25006");

        // Plant a row that the source lacks. `verify` finds it, and a copy between splits removes
        // it.
        site.replica.tamper("INSERT INTO accounts VALUES (100, 0, 0)").await;
        let verified = site.world.daemon.admin_command(&["verify"]);
        assert_eq!(verified.status.code(), Some(1), "{}", output_text(&verified));
        assert!(output_text(&verified).contains("100"), "{}", output_text(&verified));

        site.world.store("split a a1,a2");
        site.world.untorn("recopy --table public.accounts");
        site.world.store("split b,c m");
        site.replica.until_rows("SELECT 1 FROM accounts HAVING count(*) = 60").await;
        site.until_equal("one table").await;

        // A source that is restored from a backup stops the stream until it is copied again.
        site.world.store("back_up");
        site.until_equal("after the backup").await;
        site.world.store("restore");
        site.until_stopped("has a different history").await;
        site.world.untorn("recopy --server m");
        site.world.store("split m m1,m2");
        site.world.daemon.kill();
        site.world.daemon.start();
        site.until_equal("another history").await;

        // The source itself requests this copy.
        site.world.store("load announced");
        site.until_equal("a Recopy record").await;
        site.world.daemon.until_green();
    }
}

/// The source is quiet afterward, so that no later write of the same row can hide a lost one.
#[tokio::test(flavor = "multi_thread")]
async fn a_tablets_last_writes_are_kept_if_its_successor_copies_their_rows() {
    let mut site = Site::start("", "a", "").await;
    for split in ["split b,c m", "split a a1,a2", "split a1,m n1,n2"] {
        site.world.store("pause");
        site.world.store("slow_copies 1");
        site.replica.tamper("INSERT INTO accounts VALUES (100, 0, 0)").await;
        site.world.untorn("recopy --table public.accounts");

        // About half of these writes leave a column unchanged.
        for _ in 0..60 {
            site.world.store("step");
        }
        site.world.store(split);
        site.world.store("slow_copies 0");
        site.replica.until_rows("SELECT 1 FROM accounts HAVING count(*) = 60").await;
        assert_eq!(site.replica.execute("SELECT sum(balance) FROM accounts").await, ["60000"]);
        site.world.until_rows_match(split).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn schema_records_create_tables_and_columns() {
    let mut site = Site::start("", "a", "").await;
    let checked = site.world.daemon.config_command(&["check", "--connect"]);
    assert!(
        checked.status.success() && output_text(&checked).contains("1 of 1 tables exist"),
        "{}",
        output_text(&checked)
    );

    // A table without a key, which then gets another column.
    site.world.store("define public.events 1 kind:text");
    site.world.store("commit a/1/x a/2/x b/3/y");
    site.until_table("events", "(x,1) (x,2) (y,3)").await;
    site.world.store("define public.events 2 kind:text n:int4");
    site.world.store("commit a/1 b/3/z,7");
    site.until_table("events", "(x,2,) (z,3,7)").await;

    site.world.store("define public.pairs 1 x:int4:key y:int4:key");
    site.world.store("commit a/1,2/1,2 a/2,1/2,1");
    site.until_table("pairs", "(1,2) (2,1)").await;
    // The first row moves to another tablet.
    site.world.store("commit b/1,2/1,2 a/1,2 a/2,1");
    site.until_table("pairs", "(1,2)").await;

    // A truncate stops the stream until the tables are copied again.
    site.world.store("commit a b c");
    let stopped = site.until_stopped("truncated it").await;
    assert!(stopped.contains("untorn recopy --all"), "{stopped}");
    site.world.untorn("recopy --all");
    site.until_table("pairs", "").await;
    site.until_equal("after the truncate").await;

    // The record's key has the row's key columns in the wrong order.
    site.world.store("commit a/4,3/3,4");
    site.until_stopped("in the order of the Schema record").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_value_stops_with_its_row_and_a_remedy() {
    let mut site = Site::start("", "a", "").await;
    site.world.store("define public.readings 1 id:int4:key n:int4");
    site.world.store("commit a/1/1,1");
    site.until_table("readings", "(1,1)").await;

    // `many` is not an integer. The transaction's valid row must not become visible either.
    site.world.store("commit a/2/2,2 b/4711/4711,many");
    let stopped = site.until_stopped("invalid input syntax").await;
    assert!(stopped.contains("4711") && stopped.contains("untorn skip"), "{stopped}");
    assert_eq!(site.replica.execute("SELECT id FROM readings").await, ["1"]);

    let remedy = stopped.split('`').find_map(|part| part.strip_prefix("untorn skip ")).unwrap();
    site.world.untorn(&format!("skip {remedy}"));
    site.until_equal("after the skip").await;
    assert!(site.world.untorn("status").contains("was skipped"));
    site.world.untorn("recopy --server a");
    site.world.daemon.until_green();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_and_the_replica_is_promoted() {
    let sections = "staging = 'log'\n[log]\nkind = 'postgres'\nurl = 'URL'\n";
    let mut site = Site::start("", "a", sections).await;
    let mut standby = untorn_support::daemon::Daemon::new(&site.world.daemon.sections());
    standby.start();
    standby.until_status("a standby", |status| status["role"] == "standby").await;
    site.world.daemon.kill();
    site.world.daemon = standby;
    site.until_equal("after the takeover").await;

    // The promotion needs `--accept-loss`. Whatever the source commits afterward must not arrive.
    let expected = site.world.store("pause");
    let refused = site.world.daemon.admin_command(&["promote", "--yes"]);
    assert!(
        !refused.status.success()
            && output_text(&refused).contains("the CDC service was read up to"),
        "{}",
        output_text(&refused)
    );
    site.world.untorn("promote --yes --accept-loss");
    site.world.store("resume");
    site.until_stopped("promoted").await;
    let rows = site
        .replica
        .execute("SELECT concat_ws(',', id, balance, stamp) FROM accounts ORDER BY id")
        .await;
    assert_eq!(rows.join(" "), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_rows_that_are_taken_for_new_may_exist() {
    let mut site = Site::start("", "a", "").await;
    site.world.store("define public.readings 1 id:int4:key n:int4");

    // Each round writes 2,000 rows, half of which the next round writes again.
    for (round, sum) in [(1, 2000), (2, 5000), (3, 9000)] {
        let writes =
            Vec::from_iter((round * 1000..).take(2000).map(|id| format!("a/{id}/{id},{round}")));
        site.world.store(&format!("commit {}", writes.join(" ")));
        site.until_equal("the rows").await;
        assert_eq!(site.replica.execute("SELECT sum(n) FROM readings").await, [sum.to_string()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jsonb_is_compared_by_its_value_and_a_zero_byte_is_named() {
    let mut site = Site::start("", "a", "").await;
    site.world.store("define public.documents 1 id:int4:key body:jsonb");
    site.world.store(r#"commit a/1/1,{"a":1e1}"#);
    site.replica.until_rows("SELECT 1 FROM pg_tables WHERE tablename = 'documents'").await;
    site.replica.until_rows("TABLE documents").await;
    let verified = site.world.daemon.admin_command(&["verify"]);
    assert!(verified.status.success(), "{}", output_text(&verified));

    site.world.store(r#"commit a/2/2,"\u0000""#);
    site.until_stopped("jsonb cannot store").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_shares_its_name_with_no_other() {
    let mut site = Site::start("", "a", "").await;
    let start = "x".repeat(63);
    site.world.store(&format!("define public.{start}1 1 id:int4:key n:int4"));
    site.world.store("commit a/1/1,1");
    site.until_table(&start, "(1,1)").await;
    site.world.store(&format!("define public.{start}2 1 id:int4:key n:int4"));
    site.world.store("commit a/1/1,2");
    let daemon = &site.world.daemon;
    let phrase = "would be the same at the replica";
    daemon.until_status(phrase, |status| status.to_string().contains(phrase)).await;
    site.until_table(&start, "(1,1)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_in_untorn_s_schema_stops_the_stream() {
    let mut site = Site::start("", "a", "").await;
    site.world.store("define untorn.progress 1 id:int4:key");
    site.until_stopped("a schema that untorn uses").await;
}
