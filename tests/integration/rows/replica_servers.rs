//! Several PostgreSQL servers as one replica: changes become visible on all of them or on none,
//! whichever process is killed, and no transaction is left prepared.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_support::bank::{ACCOUNTS, BALANCE, Tellers, audit, bank};
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, source_of};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{Auditor, empty_bank, until_equal, until_equal_over, until_stream};

/// Returns the configuration sections that replicate `servers` into two replica servers: `legs` to
/// the second, everything else to the first.
fn into_both(first: &Postgres, second: &Postgres, servers: &[Postgres]) -> String {
    format!(
        "{}[replica]\nkind = \"postgres\"\n[[replica.tablets]]\nname = \"first\"\nurl = \"{}\"\n\
         [[replica.tablets]]\nname = \"second\"\nurl = \"{}\"\ntables = [\"public.legs\"]\n",
        source_of(servers),
        first.url("postgres"),
        second.url("postgres")
    )
}

/// Waits until exactly the `expected` gids are prepared on `server`.
async fn until_prepared(daemon: &Daemon, server: &Postgres, expected: &[&str]) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let prepared = server.execute("SELECT gid FROM pg_prepared_xacts ORDER BY gid").await;
        if prepared == expected {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{prepared:?} is prepared, not {expected:?}\n{}",
            daemon.log()
        );
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn servers_commit_together_and_nothing_stays_prepared() {
    let bank = bank(2, 200).await;
    let mut first = empty_bank(&[]).await;
    let mut second = empty_bank(&["max_prepared_transactions=0"]).await;
    let sections = into_both(&first, &second, &bank);
    let mut daemon = Daemon::new(&sections);
    // A server that cannot prepare transactions is reported.
    let checked = daemon.config_command(&["check", "--connect"]);
    let text = String::from_utf8_lossy(&checked.stderr).into_owned()
        + &String::from_utf8_lossy(&checked.stdout);
    assert!(!checked.status.success() && text.contains("max_prepared_transactions is 0"), "{text}");
    daemon.start();
    daemon
        .until("the status names the server that cannot prepare", || {
            daemon.log().contains("max_prepared_transactions is 0").then_some(())
        })
        .await;
    second.set("max_prepared_transactions=1");
    second.restart().await;
    first
        .execute(
            "CREATE TABLE theirs (id int); BEGIN; INSERT INTO theirs VALUES (1); PREPARE \
             TRANSACTION 'theirs'",
        )
        .await;
    daemon.until_ready().await;

    let tellers = Tellers::start(&bank, 2);
    let audit = |server: &Postgres| Auditor::start(server.url("postgres"), ACCOUNTS * 2);
    let auditors = (audit(&first), audit(&second));
    let mut rng = SmallRng::seed_from_u64(5);
    for round in 0..9 {
        sleep(Duration::from_millis(rng.random_range(200..1200))).await;
        let server = if round % 2 == 0 { &mut first } else { &mut second };
        match round % 3 {
            0 => {
                server.kill();
                sleep(Duration::from_millis(rng.random_range(0..500))).await;
                server.start_server().await;
            }
            _ => {
                daemon.kill();
                daemon.start();
            }
        }
    }
    // The second server refuses to prepare: the joint commit is rolled back on the first, reported,
    // and retried.
    let blocker = second.connect().await;
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let theirs = "CREATE TABLE IF NOT EXISTS theirs (id int); BEGIN; INSERT INTO theirs VALUES (1); \
         PREPARE TRANSACTION 'hers'";
    while blocker.simple_query(theirs).await.is_err() {
        execute(&blocker, "ROLLBACK").await;
        assert!(
            Instant::now() < deadline,
            "the only slot for a prepared transaction never became free"
        );
    }
    until_stream(&daemon, "waiting", "maximum number of prepared transactions").await;
    daemon.kill();
    daemon.start();
    until_stream(&daemon, "waiting", "maximum number of prepared transactions").await;
    execute(&blocker, "COMMIT PREPARED 'hers'").await;

    let moved = tellers.stop().await;
    until_equal(&daemon, &first, &bank, &["accounts", "filler"]).await;
    until_equal(&daemon, &second, &bank, &["legs"]).await;
    assert_eq!(first.execute("SELECT count(*) FROM legs").await, ["0"]);
    let (seen, _) = (auditors.0.stop().await, auditors.1.stop().await);
    until_prepared(&daemon, &first, &["theirs"]).await;
    until_prepared(&daemon, &second, &[]).await;
    let position = "SELECT position FROM untorn.progress";
    assert_eq!(first.execute(position).await, second.execute(position).await);
    // A scan reads a table from the server that stores it.
    assert!(moved > 0 && seen > 0);
    assert_eq!(
        daemon.scan("public.legs", "latest", "csv").expect("a scan").lines().count(),
        second.execute("SELECT FROM legs").await.len()
    );
    assert!(daemon.terminate().success(), "{}", daemon.log());
    // A table that exists on one server cannot be reassigned to another.
    daemon.reconfigure(&sections.replace("public.legs", "public.filler"));
    daemon.start();
    bank[0].execute("INSERT INTO legs VALUES ('last', 0, 1)").await;
    until_stream(&daemon, "stopped", "is already stored on this server").await;
}

/// Returns the configuration sections that shard the bank's tables over two servers by hash, and
/// `notes` by range.
fn sharded(first: &Postgres, second: &Postgres, servers: &[Postgres]) -> String {
    format!(
        "{}[replica]\nkind = \"postgres\"\nmissing_tables = \"create\"\n[[replica.tablets]]\n\
         name = \"first\"\nurl = \"{}\"\n[[replica.tablets]]\nname = \"second\"\nurl = \"{}\"\n\
         tables = []\n[[replica.sharded]]\ntables = [\"public.accounts\", \"public.legs\"]\n\
         servers = [\"first\", \"second\"]\n[[replica.sharded]]\ntables = [\"public.notes\"]\n\
         servers = [\"second\", \"first\"]\nfrom_keys = [\"1000\"]\n",
        source_of(servers),
        first.url("postgres"),
        second.url("postgres")
    )
}

/// Returns the number of accounts, the total balance and the number of torn transfers, summed over
/// both servers. Returns `None` unless both are at the same position of the transaction log.
async fn combined_sums(sessions: &[tokio_postgres::Client; 2]) -> Option<[i64; 3]> {
    let sums =
        "SELECT position, (SELECT count(*) FROM accounts), (SELECT coalesce(sum(balance), 0)::int8 FROM accounts),
                       (SELECT count(*) FROM (SELECT FROM legs GROUP BY transfer HAVING count(*) <> max(of)) torn)
                FROM untorn.progress";
    let (first, second) = tokio::join!(sessions[0].query(sums, &[]), sessions[1].query(sums, &[]));
    let first = first.ok()?;
    let second = second.ok()?;
    let first = first.first()?;
    let second = second.first()?;
    let same = first.get::<_, i64>(0) == second.get::<_, i64>(0);
    same.then(|| [1, 2, 3].map(|column| first.get::<_, i64>(column) + second.get::<_, i64>(column)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "sustained load: tests/prove long"]
async fn a_table_over_two_servers_is_never_torn_whichever_process_is_killed() {
    let bank = bank(2, 200).await;
    let first = Postgres::start_with(&[]).await;
    let second = Postgres::start_with(&[]).await;
    bank[0]
        .execute(
            "CREATE TABLE notes (id int PRIMARY KEY, body text, large text);
             INSERT INTO notes SELECT id, 'note ' || id,
                    (SELECT string_agg(md5(n::text || id), '') FROM generate_series(1, 100) n)
                    FROM generate_series(800, 1200) id",
        )
        .await;
    let both = [&first, &second];
    let sections = sharded(&first, &second, &bank);
    let mut daemon = Daemon::new(&sections.replace("[\"1000\"]", "[\"m\"]"));
    let checked = daemon.config_command(&["check", "--connect"]);
    let text = String::from_utf8_lossy(&checked.stderr).into_owned();
    assert!(text.contains("replica.sharded[1].from_keys: [\"m\"] are not all integers"), "{text}");
    daemon.reconfigure(&sections);
    let checked = daemon.config_command(&["check", "--connect"]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    let tellers = Tellers::start(&bank, 2);
    daemon.start();
    daemon.until_ready().await;

    let sessions = [first.connect().await, second.connect().await];
    let expected = [2 * ACCOUNTS, 2 * ACCOUNTS * BALANCE, 0];
    let mut rng = SmallRng::seed_from_u64(6);
    let mut seen = 0;
    let mut scans = 0;
    for round in 0..8 {
        let until = Instant::now() + Duration::from_millis(rng.random_range(300..1500));
        while Instant::now() < until {
            if let Some(sums) = combined_sums(&sessions).await {
                assert_eq!(sums, expected, "a torn release");
                seen += 1;
            }
            // Rows move between the servers, along with their large values, which the source does
            // not send.
            let (by, condition) =
                if round % 2 == 0 { ("+ 1000", "< 1000") } else { ("- 1000", ">= 1800") };
            bank[0]
                .execute(&format!(
                    "UPDATE notes SET id = id {by}, body = 'round {round}' WHERE id {condition}"
                ))
                .await;
        }
        scans += audit(&daemon, 2);
        daemon.kill();
        daemon.start();
    }
    daemon.until_ready().await;
    let moved = tellers.stop().await;
    until_equal_over(&daemon, &both, &bank, &["accounts", "legs"]).await;
    until_equal_over(&daemon, &both, &bank[..1], &["notes"]).await;
    until_equal(&daemon, &first, &bank, &["filler"]).await;
    assert!(moved > 0 && seen > 0 && scans > 0, "{moved} transfers, {seen} sums, {scans} scans");

    // Every row is where the documentation says.
    let share = |column: &str| {
        format!("substr(sha256({column}::text::bytea)::text, 2, 9)::bit(32)::int8 % 2")
    };
    for (number, server) in both.iter().enumerate() {
        for (table, column) in [("accounts", "id"), ("legs", "transfer")] {
            let found =
                server.execute(&format!("SELECT DISTINCT {} FROM {table}", share(column))).await;
            assert_eq!(found, [number.to_string()], "{table}");
        }
    }
    assert_eq!(first.execute("SELECT count(*) FROM notes WHERE id < 1000").await, ["0"]);
    assert_eq!(second.execute("SELECT count(*) FROM notes WHERE id >= 1000").await, ["0"]);
    let verified = daemon.admin_command(&["verify"]);
    assert!(verified.status.success(), "{verified:?}");

    // The table is copied again, and later truncated, on both servers.
    first.tamper("DELETE FROM notes WHERE id = 1100").await;
    second.tamper("INSERT INTO notes VALUES (-1, 'nobody wrote this', NULL)").await;
    assert!(!daemon.admin_command(&["verify", "--table", "public.notes"]).status.success());
    let output = daemon.admin_command(&["recopy", "--table", "public.notes"]);
    assert!(output.status.success(), "{output:?}");
    until_equal_over(&daemon, &both, &bank[..1], &["notes"]).await;
    // One server rejects a row, and its transaction is skipped on both.
    second.execute("ALTER TABLE notes ADD CHECK (body <> 'bad')").await;
    bank[0]
        .execute(
            "BEGIN; INSERT INTO notes VALUES (5000, 'good'); INSERT INTO notes VALUES (5, \
             'bad'); COMMIT",
        )
        .await;
    until_stream(&daemon, "stopped", "row \"public\".\"notes\" (5)").await;
    let status = daemon.admin_command(&["status"]);
    let text = String::from_utf8_lossy(&status.stdout).into_owned();
    let transaction = text
        .split("untorn skip ")
        .nth(1)
        .and_then(|rest| rest.split('`').next())
        .expect("the remedy");
    assert!(daemon.admin_command(&["skip", transaction]).status.success());
    bank[0].execute("DELETE FROM notes WHERE id IN (5, 5000)").await;
    until_equal_over(&daemon, &both, &bank[..1], &["notes"]).await;
    bank[0].execute("TRUNCATE notes; INSERT INTO notes VALUES (1, 'one'), (1001, 'two')").await;
    until_equal_over(&daemon, &both, &bank[..1], &["notes"]).await;
    assert_eq!(second.execute("SELECT id FROM notes").await, ["1"]);

    // Each replica server records the source positions up to which changes are visible.
    let written = bank[0].execute("SELECT pg_current_wal_insert_lsn()").await.remove(0);
    bank[0].execute("INSERT INTO notes VALUES (2, 'last')").await;
    until_equal_over(&daemon, &both, &bank[..1], &["notes"]).await;
    let now = bank[0].execute("SELECT pg_current_wal_insert_lsn()").await.remove(0);
    for server in both {
        let in_range = format!(
            "SELECT (streams->>'shard-a')::pg_lsn > '{written}' AND \
             (streams->>'shard-a')::pg_lsn <= '{now}'"
        );
        let both_there = "AND streams ? 'shard-b' FROM untorn.progress";
        assert_eq!(server.execute(&format!("{in_range} {both_there}")).await, ["t"]);
    }
    assert!(daemon.terminate().success(), "{}", daemon.log());

    // A changed sharding is refused, because rows would be looked up on the wrong server.
    daemon.reconfigure(&sections.replace("[\"first\", \"second\"]", "[\"second\", \"first\"]"));
    daemon.start();
    bank[0].execute("UPDATE accounts SET balance = balance WHERE id = 1").await;
    until_stream(&daemon, "stopped", "it is sharded by hash over first, second").await;
}
