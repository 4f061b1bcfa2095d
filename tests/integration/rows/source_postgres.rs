//! The PostgreSQL source against real servers.

use std::sync::Arc;
use std::time::Duration;
use untorn_api::source::{Probe, Source, SourceError};
use untorn_pg_client::Target;
use untorn_source::postgres::{
    GidPattern, Pattern, PostgresSource, Rename, SourceOptions, TableRules,
};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replay::Replay;

fn options(url: String) -> SourceOptions {
    SourceOptions {
        name: "a".into(),
        url,
        password_file: None,
        publication: "untorn".into(),
        slot: "untorn_a".into(),
        tables: Arc::default(),
        gids: GidPattern::default(),
        slot_lock_timeout: Duration::from_secs(20),
    }
}

/// Starts a server with `tables`, all published, and returns it with its source.
async fn server(tables: &str) -> (Postgres, PostgresSource) {
    let postgres = Postgres::start().await;
    postgres.execute(tables).await;
    postgres.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let source = PostgresSource::new(options(postgres.url("postgres"))).unwrap();
    (postgres, source)
}

/// Each attempt is canceled before the next one begins, and gets more time, although other queries
/// succeed in between.
#[tokio::test]
async fn a_slow_query_is_repeated_alone_and_with_more_time() {
    let (postgres, source) = server(
        "SET allow_system_table_mods = on;
         CREATE OR REPLACE VIEW pg_catalog.pg_prepared_xacts AS
         SELECT '1'::xid AS transaction, 'slow' AS gid, now() AS prepared, current_user AS owner,
             current_database() AS database
         FROM pg_advisory_xact_lock_shared(1)",
    )
    .await;
    let blocker = postgres.connect().await;
    execute(&blocker, "SELECT pg_advisory_lock(1)").await;
    let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'advisory'";
    let let_pass = async |seconds| {
        postgres.until_rows(waiting).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    };

    for seconds in [11, 21] {
        let (result, ()) = tokio::join!(source.prepared(), let_pass(seconds));
        assert!(result.unwrap_err().to_string().contains("does not respond"));
        source.flushed().await.unwrap();
        assert_eq!(postgres.execute(waiting).await, [""; 0]);
    }
    let release = async {
        let_pass(11).await;
        execute(&blocker, "SELECT pg_advisory_unlock(1)").await;
    };
    let (result, ()) = tokio::join!(source.prepared(), release);
    assert_eq!(result.unwrap()[0].gid, "slow");
}

const ACCOUNTS: &str = "CREATE TABLE accounts (id int PRIMARY KEY, balance int)";

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_and_prepared_transactions_come_with_their_ends() {
    let (postgres, source) = server(ACCOUNTS).await;
    postgres.execute("INSERT INTO accounts VALUES (1, 100), (2, 200)").await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    assert_eq!(replay.table("public.accounts"), ["1|100", "2|200"]);

    postgres
        .execute(
            "BEGIN; UPDATE accounts SET balance = 90 WHERE id = 1; INSERT INTO accounts VALUES \
             (3, 10); COMMIT",
        )
        .await;
    postgres
        .execute("BEGIN; UPDATE accounts SET balance = 0 WHERE id = 2; PREPARE TRANSACTION 'pay-1'")
        .await;
    postgres.execute("BEGIN; DELETE FROM accounts WHERE id = 3; PREPARE TRANSACTION 'pay-2'").await;
    postgres.execute("COMMIT PREPARED 'pay-1'").await;
    postgres.execute("ROLLBACK PREPARED 'pay-2'").await;
    replay.until("pay-2 aborted").await;
    let expected = [
        "a:# put public.accounts(1) 1|90",
        "a:# put public.accounts(3) 3|10",
        "a:# applying 2",
        "a:# commit OnlyThisStream",
        "pay-1 put public.accounts(2) 2|0",
        "pay-1 applying 1",
        "pay-2 delete public.accounts(3)",
        "pay-2 applying 1",
        "pay-1 commit Guessed",
        "pay-2 aborted",
    ];
    assert_eq!(replay.transcript, expected);
    assert_eq!(
        replay.positions.iter().map(|at| at.index).collect::<Vec<_>>(),
        [1, 2, 3, 4, 1, 2, 1, 2, 1, 1]
    );
    assert_eq!(replay.table("public.accounts"), ["1|90", "2|0", "3|10"]);
}

/// Waits until a walsender waits for this transaction to end.
async fn until_slot_waits_for(postgres: &Postgres, transaction: &str) {
    let waits = format!(
        "SELECT count(*) FROM pg_locks l JOIN pg_stat_activity a USING (pid)
         WHERE NOT l.granted AND l.transactionid = '{transaction}' AND a.backend_type = 'walsender'"
    );
    while postgres.execute(&waits).await != ["1"] {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_reports_that_a_table_was_published_during_its_creation() {
    let (postgres, source) = server(ACCOUNTS).await;
    postgres.execute("DROP PUBLICATION untorn; CREATE PUBLICATION untorn").await;
    let begin = "BEGIN; SELECT txid_current()";
    let first = postgres.connect().await;
    let second = postgres.connect().await;
    let writer = postgres.connect().await;
    let first_id = execute(&first, begin).await;
    let (slot, ()) = tokio::join!(source.create_slot(), async {
        until_slot_waits_for(&postgres, &first_id[0]).await;
        let second_id = execute(&second, begin).await;
        execute(&first, "COMMIT").await;
        until_slot_waits_for(&postgres, &second_id[0]).await;
        execute(&writer, "BEGIN; INSERT INTO accounts VALUES (1, 1)").await;
        postgres.execute("ALTER PUBLICATION untorn ADD TABLE accounts").await;
        execute(&second, "COMMIT").await;
    });
    let slot = slot.unwrap();
    assert!(slot.snapshot.as_ref().unwrap().may_miss_writes());

    // The first row is indeed in neither the snapshot nor the stream.
    let mut replay = Replay::new();
    replay.copy(slot).await;
    replay.open(&source).await.unwrap();
    execute(&writer, "COMMIT").await;
    postgres.execute("BEGIN; INSERT INTO accounts VALUES (2, 2); PREPARE TRANSACTION 'end'").await;
    postgres.execute("COMMIT PREPARED 'end'").await;
    replay.until("end commit").await;
    assert_eq!(replay.table("public.accounts"), ["2|2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_prepared_while_the_slot_was_created_comes_at_its_commit() {
    let (postgres, source) = server(ACCOUNTS).await;
    let source = Arc::new(source);
    let mut replay = Replay::new();
    // Creating a slot waits twice: for the transactions that run at first, and then for those that
    // have started in the meantime.
    let first = postgres.connect().await;
    let first_id =
        execute(&first, "BEGIN; INSERT INTO accounts VALUES (1, 1); SELECT txid_current()").await;
    let creating = tokio::spawn({
        let source = source.clone();
        async move { source.create_slot().await }
    });
    until_slot_waits_for(&postgres, &first_id[0]).await;
    let second = postgres.connect().await;
    let second_id =
        execute(&second, "BEGIN; INSERT INTO accounts VALUES (2, 2); SELECT txid_current()").await;
    execute(&first, "COMMIT").await;
    until_slot_waits_for(&postgres, &second_id[0]).await;
    // The slot does not wait for transactions that start now, and the server sends them only at
    // COMMIT PREPARED.
    postgres
        .execute("BEGIN; INSERT INTO accounts VALUES (3, 3); PREPARE TRANSACTION 'late-commit'")
        .await;
    postgres
        .execute("BEGIN; INSERT INTO accounts VALUES (4, 4); PREPARE TRANSACTION 'late-rollback'")
        .await;
    execute(&second, "COMMIT").await;
    let slot = creating.await.unwrap().unwrap();
    assert!(!slot.snapshot.as_ref().unwrap().may_miss_writes());
    replay.copy(slot).await;
    assert_eq!(replay.table("public.accounts"), ["1|1", "2|2"]);
    let prepared = source.prepared().await.unwrap();
    assert_eq!(
        prepared.iter().map(|p| p.gid.as_str()).collect::<Vec<_>>(),
        ["late-commit", "late-rollback"]
    );

    replay.open(source.as_ref()).await.unwrap();
    postgres.execute("INSERT INTO accounts VALUES (5, 5)").await;
    postgres.execute("ROLLBACK PREPARED 'late-rollback'").await;
    postgres.execute("COMMIT PREPARED 'late-commit'").await;
    replay.until("late-commit commit").await;
    let expected = [
        "a:# put public.accounts(5) 5|5",
        "a:# applying 1",
        "a:# commit OnlyThisStream",
        "late-commit put public.accounts(3) 3|3",
        "late-commit applying 1",
        "late-commit commit Guessed",
    ];
    assert_eq!(replay.transcript, expected);
    assert_eq!(replay.positions[3].index, 1, "the branch should take the position of its commit");
    assert_eq!(replay.table("public.accounts"), ["1|1", "2|2", "3|3", "5|5"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_transaction_that_changed_nothing_here_ends_nothing() {
    let (postgres, source) = server(ACCOUNTS).await;
    postgres.execute("INSERT INTO accounts VALUES (1, 1)").await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    // For a transaction that only locked rows, the server sends the COMMIT PREPARED but no PREPARE.
    postgres.execute("BEGIN; SELECT * FROM accounts FOR UPDATE; PREPARE TRANSACTION 'locks'").await;
    postgres.execute("COMMIT PREPARED 'locks'").await;
    postgres.execute("INSERT INTO accounts VALUES (2, 1)").await;
    replay.until("commit OnlyThisStream").await;
    assert_eq!(
        replay.transcript,
        ["a:# put public.accounts(2) 2|1", "a:# applying 1", "a:# commit OnlyThisStream"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_is_staged_and_leaves_out_its_savepoint() {
    let postgres = Postgres::start_with(&["logical_decoding_work_mem=64kB"]).await;
    postgres.execute("CREATE TABLE t (id int PRIMARY KEY, body text)").await;
    postgres.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let source = PostgresSource::new(options(postgres.url("postgres"))).unwrap();
    let mut replay = Replay::new();
    replay.begin(&source).await;
    let session = postgres.connect().await;
    let insert = |from: i32, to: i32| {
        format!("INSERT INTO t SELECT i, repeat('x', 500) FROM generate_series({from}, {to}) i")
    };
    execute(&session, "BEGIN").await;
    execute(&session, &insert(1, 4000)).await;
    execute(&session, "SAVEPOINT s").await;
    execute(&session, &insert(4001, 8000)).await;
    // A small transaction commits while the large one is being streamed.
    postgres.execute("INSERT INTO t VALUES (-1, 'small')").await;
    replay.until("commit OnlyThisStream").await;
    assert!(replay.chunks > 0, "the transaction should be streamed before it ends");
    execute(&session, "ROLLBACK TO s").await;
    execute(&session, &insert(8001, 12000)).await;
    execute(&session, "PREPARE TRANSACTION 'large'").await;
    // A transaction that is rolled back entirely leaves nothing.
    execute(&session, &format!("BEGIN; {}; ROLLBACK", insert(20000, 24000))).await;
    execute(&session, "COMMIT PREPARED 'large'").await;
    replay.take_transcript();
    replay.until("large commit").await;
    assert_eq!(replay.transcript, ["large applying 8000", "large commit Guessed"]);
    assert_eq!(
        replay.table("public.t"),
        postgres.execute("SELECT * FROM t ORDER BY concat_ws('|', id, body) COLLATE \"C\"").await
    );
    assert!(replay.largest < 2 << 20, "an event of {} bytes", replay.largest);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_every_kind_of_change_follow_the_server() {
    let (postgres, source) = server(
        "CREATE TABLE keyed (id int, part text, body text, note int, PRIMARY KEY (part, id));
         CREATE TABLE full_rows (id int PRIMARY KEY, body text); ALTER TABLE full_rows REPLICA IDENTITY FULL;
         CREATE TABLE by_index (id int NOT NULL, code text NOT NULL UNIQUE, body text);
         ALTER TABLE by_index REPLICA IDENTITY USING INDEX by_index_code_key;
         CREATE TABLE events (at int, what text);
         ALTER TABLE keyed ALTER body SET STORAGE EXTERNAL; ALTER TABLE full_rows ALTER body SET STORAGE EXTERNAL;
         INSERT INTO keyed VALUES (1, 'a', repeat('long', 2000), 0), (2, 'a', 'short', 0);
         INSERT INTO full_rows VALUES (1, repeat('long', 2000));
         INSERT INTO events VALUES (1, 'before'), (1, 'before')",
    )
    .await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    replay.take_transcript();
    postgres.execute("UPDATE keyed SET note = 1 WHERE id = 1").await;
    postgres.execute("UPDATE keyed SET part = 'b' WHERE id = 1").await;
    postgres.execute("UPDATE full_rows SET id = 2").await;
    postgres.execute("INSERT INTO by_index VALUES (1, 'x', 'one'), (1, 'y', 'two')").await;
    postgres.execute("UPDATE by_index SET code = 'z' WHERE code = 'x'; DELETE FROM by_index WHERE code = 'y'").await;
    postgres.execute("INSERT INTO events SELECT 2, 'after' FROM generate_series(1, 3)").await;
    postgres.execute("COPY events FROM PROGRAM 'echo 3,copied; echo 3,copied' CSV").await;
    replay.catch_up(&source).await;
    let writes: Vec<&String> = replay
        .transcript
        .iter()
        .filter(|told| told.contains(" put ") || told.contains("delete"))
        .collect();
    assert_eq!(
        writes[0], "a:# put public.keyed(1,a) 1|a|~|1",
        "unchanged columns should not be sent"
    );
    assert!(
        writes[1].starts_with("a:# put public.full_rows(2) 2|longlong"),
        "FULL sends the old row"
    );
    assert_eq!(replay.chunks, 1, "a row that is filled from another key should start a chunk");
    for table in ["keyed", "full_rows", "by_index", "events"] {
        let rows = postgres
            .execute(&format!("SELECT * FROM {table} t ORDER BY concat_ws('|', t.*) COLLATE \"C\""))
            .await;
        assert_eq!(replay.table(&format!("public.{table}")), rows);
    }
    postgres.execute("TRUNCATE events, by_index; INSERT INTO events VALUES (9, 'new')").await;
    replay.until("truncate").await;
    assert_eq!(replay.table("public.by_index"), [""; 0]);
    assert_eq!(replay.table("public.events"), ["9|new"]);
    assert!(replay.transcript.contains(&"a:# truncate public.events".to_owned()));
    assert!(replay.transcript.contains(&"a:# truncate public.by_index".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_row_and_a_streamed_one_have_the_same_text() {
    let (postgres, source) = server(
        "CREATE TYPE mood AS ENUM ('sad', 'ok'); CREATE TYPE pair AS (a int, b text); CREATE SCHEMA \"Odd\";
         CREATE TABLE \"Odd\".\"Every Type\" (
            id bigint PRIMARY KEY, b bool, i2 int2, f4 float4, f8 float8, n numeric, t text, v varchar(9), c char(4),
            ba bytea, d date, tm time, ts timestamp, tz timestamptz, iv interval, j json, jb jsonb, u uuid, ip inet,
            ia int[], ta text[], m mood, p pair, r int4range, \"drop me\" int, money_ text)",
    )
    .await;
    postgres
        .execute(
            "ALTER DATABASE postgres SET timezone = 'Asia/Tokyo'; ALTER DATABASE postgres SET \
             datestyle = 'SQL, DMY'",
        )
        .await;
    postgres.execute("ALTER TABLE \"Odd\".\"Every Type\" DROP \"drop me\"").await;
    let insert = |id: i32| {
        format!(
            "INSERT INTO \"Odd\".\"Every Type\" VALUES ({id}, true, -5, 0.1, 'NaN', 12345678901234567890.000100,
             E'tab\\t nl\\n back\\\\slash \\\\N ü', '', 'ab', '\\x00ff', '2024-02-29', '12:34:56.789', '2024-02-29 01:02:03',
             '2024-02-29 01:02:03.000001+09', '1 year 2 days -3:00', '{{\"a\": 1}}', '{{\"b\":  [2]}}',
             'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '10.0.0.1/8', '{{1,NULL,3}}', '{{\"a,b\",\"c\\\"d\"}}', 'ok',
             '(1,\"x y\")', '[1,5)', NULL)"
        )
    };
    postgres.execute(&insert(1)).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres.execute(&insert(2)).await;
    replay.until("commit").await;
    let rows: Vec<_> = replay.rows.values().map(|cells| cells[1..].to_vec()).collect();
    assert_eq!(rows.len(), 2);
    assert_eq!(rows[0], rows[1]);
    let text = &replay.table("Odd.Every Type")[0];
    for part in [
        "|2024-02-28 16:02:03.000001+00|",
        "|0.1|NaN|12345678901234567890.000100|",
        "|\\x00ff|",
        "tab\t nl\n back\\slash \\N ü||",
    ] {
        assert!(text.contains(part), "{part:?} in {text}");
    }
    let schema = replay.catalog.newest(untorn_core::record::TableId(1));
    let types: Vec<&str> = schema.columns.iter().map(|column| column.type_name.as_str()).collect();
    assert_eq!(types[..4], ["int8", "bool", "int2", "float4"]);
    assert_eq!(types[19..23], ["_int4", "_text", "mood", "pair"]);
    assert_eq!((schema.version, schema.columns[0].key, schema.columns[1].key), (1, true, false));
    assert_eq!(schema.columns.len(), 25);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_and_the_stream_after_it_reproduce_a_table_that_is_being_written() {
    let (postgres, source) = server("CREATE TABLE t (id int PRIMARY KEY, n int)").await;
    postgres.execute("INSERT INTO t SELECT i, 0 FROM generate_series(1, 5000) i").await;
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|writer| {
            let stop = stop.clone();
            let url = postgres.url("postgres");
            tokio::spawn(async move {
                let (client, connection) =
                    tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
                tokio::spawn(connection);
                let mut round = 0;
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    round += 1;
                    let id = 1 + round * 7 % 5000;
                    let fresh = 10_000 + writer * 100_000 + round;
                    let change = format!(
                        "UPDATE t SET n = n + 1 WHERE id = {id}; INSERT INTO t VALUES ({fresh}, \
                         1); DELETE FROM t WHERE id = {}",
                        fresh - 2
                    );
                    let end = match round % 4 {
                        0 => {
                            format!("PREPARE TRANSACTION 'w{writer}'; COMMIT PREPARED 'w{writer}'")
                        }
                        1 => format!(
                            "PREPARE TRANSACTION 'w{writer}'; ROLLBACK PREPARED 'w{writer}'"
                        ),
                        _ => "COMMIT".into(),
                    };
                    for statement in format!("BEGIN; {change}; {end}").split("; ") {
                        // Two writers may deadlock.
                        if client.batch_execute(statement).await.is_err() {
                            let _ = client.batch_execute("ROLLBACK").await;
                            break;
                        }
                    }
                }
            })
        })
        .collect();
    let mut replay = Replay::new();
    replay.begin(&source).await;
    for _ in 0..50 {
        replay.step().await.unwrap();
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    replay.catch_up(&source).await;
    assert_eq!(
        replay.table("public.t"),
        postgres.execute("SELECT * FROM t ORDER BY concat_ws('|', id, n) COLLATE \"C\"").await
    );
    assert!(replay.transcript.len() > 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_goes_on_where_it_was_left_over_a_crash_of_the_server() {
    let (mut postgres, _) = server(ACCOUNTS).await;
    let gids = GidPattern::parse("^(?<txn>.+)@.+$").unwrap();
    let source =
        PostgresSource::new(SourceOptions { gids, ..options(postgres.url("postgres")) }).unwrap();
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres
        .execute("BEGIN; INSERT INTO accounts VALUES (1, 1); PREPARE TRANSACTION 'pay@a'")
        .await;
    postgres.execute("INSERT INTO accounts VALUES (2, 2)").await;
    replay.until("commit OnlyThisStream").await;
    assert_eq!(replay.resume.open_branches[0].label.as_deref(), Some("pay@a"));
    let upto = replay.resume.after;
    replay.stream().acknowledge(upto);
    postgres.kill();
    let error = loop {
        if let Err(error) = replay.step().await {
            break error;
        }
    };
    assert!(
        matches!(&error, SourceError::Retry(text) if text.to_string().starts_with("a (127.0.0.1:")),
        "{error}"
    );
    assert!(matches!(source.flushed().await, Err(SourceError::Retry(_))));

    postgres.start_server().await;
    postgres.execute("INSERT INTO accounts VALUES (3, 3)").await;
    postgres.execute("COMMIT PREPARED 'pay@a'").await;
    replay.take_transcript();
    replay.reopen(&source).await;
    replay.until("pay commit").await;
    let expected = [
        "a:# put public.accounts(3) 3|3",
        "a:# applying 1",
        "a:# commit OnlyThisStream",
        "pay commit Guessed",
    ];
    assert_eq!(replay.transcript, expected);
    assert_eq!(replay.table("public.accounts"), ["1|1", "2|2", "3|3"]);

    // A server's shutdown does not wait for unacknowledged changes.
    postgres.stop();
    let error = loop {
        if let Err(error) = replay.step().await {
            break error;
        }
    };
    assert!(matches!(error, SourceError::Retry(_)), "{error}");
    postgres.start_server().await;
    postgres.execute("INSERT INTO accounts VALUES (4, 4)").await;
    replay.reopen(&source).await;
    replay.until("4|4").await;
}

/// Generates about 25 MiB of WAL. The test surrounds it with long-lived prepared transactions and a
/// schema change; it includes rollbacks.
const HISTORY: &str = "CREATE PROCEDURE history(rounds int) LANGUAGE plpgsql AS $$ DECLARE k int; BEGIN
      FOR i IN 1..rounds LOOP
        k := (i * 7919) % 500;
        INSERT INTO notes VALUES (k, i, repeat(md5(i::text), 20)) ON CONFLICT (id) DO UPDATE SET n = i, note = excluded.note;
        UPDATE accounts SET balance = balance - 1 WHERE id = k % 2 + 1;
        COMMIT;
        IF i % 100 = 0 THEN DELETE FROM notes WHERE id = k; ROLLBACK; DELETE FROM notes WHERE id = k + 1; COMMIT; END IF;
      END LOOP; END $$";

#[tokio::test(flavor = "multi_thread")]
async fn what_lies_far_behind_comes_in_blocks_as_it_would_in_a_stream() {
    let postgres = Postgres::start_with(&["shared_preload_libraries=pg_stat_statements"]).await;
    postgres.execute(ACCOUNTS).await;
    postgres
        .execute(
            "CREATE TABLE notes (id int PRIMARY KEY, n int, note text); CREATE EXTENSION \
             pg_stat_statements",
        )
        .await;
    postgres
        .execute(
            "INSERT INTO accounts VALUES (1, 0), (2, 0); CREATE PUBLICATION untorn FOR ALL TABLES",
        )
        .await;
    postgres.execute(HISTORY).await;
    let [streaming, mut behind, mut stalling] = ["untorn_a", "untorn_b", "untorn_c"].map(|slot| {
        let source = PostgresSource::new(SourceOptions {
            slot: slot.into(),
            ..options(postgres.url("postgres"))
        })
        .unwrap();
        (source, Replay::new())
    });
    let (source, mut live) = streaming;
    live.begin(&source).await;
    for (source, replay) in [&mut behind, &mut stalling] {
        replay.begin(source).await;
        replay.close();
    }
    postgres.execute("BEGIN; INSERT INTO accounts VALUES (3, 3); PREPARE TRANSACTION 'long'").await;
    postgres.execute("CALL history(8000)").await;
    postgres
        .execute("BEGIN; INSERT INTO accounts VALUES (4, 4); PREPARE TRANSACTION 'never'")
        .await;
    postgres.execute("ALTER TABLE notes ADD more text DEFAULT 'x'").await;
    postgres.execute("CALL history(8000)").await;
    for end in [
        "TRUNCATE notes",
        "COMMIT PREPARED 'long'",
        "ROLLBACK PREPARED 'never'",
        "CALL history(100)",
    ] {
        postgres.execute(end).await;
    }
    live.catch_up(&source).await;
    assert_eq!(
        live.transcript.iter().filter(|told| told.starts_with("long")).count(),
        3,
        "expected a write, an Applying record and a Commit record"
    );

    let blocks = async || {
        let query = "SELECT count(*) FROM pg_stat_statements WHERE query LIKE 'COPY %get_binary%'";
        postgres.execute(query).await[0].parse::<usize>().unwrap()
    };
    let (source, replay) = &mut behind;
    replay.reopen(source).await;
    let position = source.flushed().await.unwrap().unwrap();
    while replay.head.max(replay.resume.after) < position {
        replay.step().await.unwrap();
        let upto = replay.resume.after;
        replay.stream().acknowledge(upto);
    }
    assert!(blocks().await > 1, "{} blocks", blocks().await);
    assert!(
        replay.transcript == live.transcript && replay.positions == live.positions,
        "expected the same records at the same positions"
    );
    assert_eq!(replay.table("public.notes"), live.table("public.notes"));

    // A stalled consumer leaves no query running, holds the slot intermittently, and streams again
    // when it resumes. No record is delivered twice.
    replay.close();
    let expected = live.take_transcript();
    live.close();
    let (source, replay) = &mut stalling;
    replay.reopen(source).await;
    while !source.describe_slot().await.unwrap().unwrap().contains("in use by process") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let queries = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsender' AND query LIKE \
         'COPY %'";
    while postgres.execute(queries).await == ["0"] {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    while postgres.execute(queries).await != ["0"] {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let decoding_starts =
        || postgres.log().matches("starting logical decoding for slot \"untorn_c\"").count();
    let before = decoding_starts();
    while decoding_starts() == before {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let message = loop {
        if let Err(error) = replay.step().await {
            break error_text(error, true);
        }
    };
    assert!(message.contains("because the applier stalled"), "{message}");
    replay.reopen(source).await;
    replay.until_head(position).await;
    assert!(replay.transcript == expected, "expected the same records");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_acknowledged_is_forgotten_by_the_server_and_nothing_else() {
    let (postgres, source) = server(ACCOUNTS).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    let start = replay.resume.clone();
    postgres.execute("INSERT INTO accounts VALUES (1, 1)").await;
    replay.until("commit").await;
    let first = replay.resume.clone();
    postgres.execute("BEGIN; INSERT INTO accounts VALUES (2, 2); PREPARE TRANSACTION 'pay'").await;
    replay.until("pay applying").await;
    replay.stream().acknowledge(first.after);
    // A position is confirmed only after a poll.
    source.flushed().await.unwrap();
    while replay.stream().acknowledged() < first.after {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The PREPARE was not acknowledged, so it is sent again.
    replay.rewind(first);
    replay.reopen(&source).await;
    replay.until("pay applying").await;
    assert_eq!(replay.transcript, ["pay put public.accounts(2) 2|2", "pay applying 1"]);
    // Once acknowledged it is not sent again, and requesting it is an error.
    let upto = replay.resume.after;
    replay.stream().acknowledge(upto);
    source.flushed().await.unwrap();
    while replay.stream().acknowledged() < upto {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let last = replay.resume.clone();
    replay.rewind(start);
    let refused = loop {
        match replay.open(&source).await {
            Err(SourceError::Retry(_)) => tokio::time::sleep(Duration::from_millis(50)).await,
            refused => break refused.unwrap_err(),
        }
    };
    assert!(
        matches!(&refused, SourceError::Stop(problem) if problem.kind.needs_new_slot()),
        "{refused}"
    );
    let text = error_text(refused, false);
    assert!(
        text.contains("is older than the slot")
            && text.contains("restore the newest data directory"),
        "{text}"
    );
    replay.rewind(last);
    replay.reopen(&source).await;
    postgres.execute("INSERT INTO accounts VALUES (3, 3)").await;
    replay.until("commit OnlyThisStream").await;
    assert_eq!(replay.transcript[0], "a:# put public.accounts(3) 3|3");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_servers_slot_follows_what_carries_nothing() {
    let (postgres, source) = server(ACCOUNTS).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres.execute("CREATE UNLOGGED TABLE other (i int)").await;
    replay.catch_up(&source).await;
    let head = replay.head;
    source.flushed().await.unwrap();
    let passed = format!(
        "SELECT confirmed_flush_lsn >= '0/0'::pg_lsn + {} FROM pg_replication_slots",
        head.term
    );
    while postgres.execute(&passed).await != ["t"] {
        // Only a position that the stream has delivered as a resume position may be acknowledged.
        let upto = replay.resume.after;
        replay.stream().acknowledge(upto);
        replay.step().await.unwrap();
    }
    assert!(replay.resume.after >= head);
    assert_eq!(replay.transcript, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_reader_keeps_its_connection() {
    let postgres = Postgres::start_with(&["wal_sender_timeout=1s"]).await;
    postgres.execute("CREATE TABLE t (id int PRIMARY KEY, body text); CREATE PUBLICATION untorn FOR ALL TABLES").await;
    let source = PostgresSource::new(options(postgres.url("postgres"))).unwrap();
    let mut replay = Replay::new();
    replay.begin(&source).await;
    // Far more than the buffers between the server and a stalled reader can hold.
    postgres
        .execute("INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(1, 30000) i")
        .await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    replay.until("applying 30000").await;
    assert_eq!(replay.table("public.t").len(), 30000);
}

/// Returns the text of `error`, which must be one line, optionally followed by SQL. `retry` is
/// whether it must be retryable or must stop the stream.
fn error_text(error: SourceError, retry: bool) -> String {
    assert_eq!(matches!(error, SourceError::Retry(_)), retry, "{error}");
    let text = error.to_string();
    let sentence = text.split_once("; run there:\n").map_or(&*text, |(sentence, _sql)| sentence);
    assert!(!sentence.contains('\n') && text.starts_with("a ("), "{text}");
    text
}

async fn create_slot_error(source: &PostgresSource) -> SourceError {
    source.create_slot().await.err().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_orphaned_prepared_transaction_that_blocks_the_slot_is_named() {
    let (postgres, _) = server(ACCOUNTS).await;
    let hurried = SourceOptions {
        slot_lock_timeout: Duration::from_millis(200),
        ..options(postgres.url("postgres"))
    };
    let source = PostgresSource::new(hurried).unwrap();
    postgres
        .execute("BEGIN; INSERT INTO accounts VALUES (1, 1); PREPARE TRANSACTION 'or''phan'")
        .await;
    let text = error_text(create_slot_error(&source).await, true);
    for part in ["a (127.0.0.1:", "\"or'phan\"", " s old", "ROLLBACK PREPARED 'or''phan';"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    postgres.execute("ROLLBACK PREPARED 'or''phan'").await;
    let running = postgres.connect().await;
    execute(&running, "BEGIN; INSERT INTO accounts VALUES (1, 1)").await;
    assert!(
        error_text(create_slot_error(&source).await, true).contains("the transaction of process")
    );
    execute(&running, "ROLLBACK").await;
    Replay::new().begin(&source).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_whose_copy_was_interrupted_is_created_again_and_one_in_use_is_not() {
    let (postgres, source) = server(ACCOUNTS).await;
    drop(source.create_slot().await.unwrap());
    postgres.execute("INSERT INTO accounts VALUES (1, 1)").await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    assert_eq!(replay.table("public.accounts"), ["1|1"]);
    assert!(error_text(create_slot_error(&source).await, true).contains("is in use by process"));
    let error = replay_open(&source, &replay).await;
    assert!(error_text(error, true).contains("is in use by process"));
    replay.close();
    while postgres.execute("SELECT active FROM pg_replication_slots").await != ["f"] {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    postgres.execute("SELECT pg_drop_replication_slot('untorn_a')").await;
    assert!(error_text(replay_open(&source, &replay).await, false).contains("no longer exists"));
}

async fn replay_open(source: &PostgresSource, replay: &Replay) -> SourceError {
    source.open(replay.resume.clone(), replay.catalog.clone()).await.err().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_server_lacks_is_reported_with_its_remedy() {
    let (postgres, _) = server(ACCOUNTS).await;
    let source = |change: &dyn Fn(&mut SourceOptions)| {
        let mut options = options(postgres.url("postgres"));
        change(&mut options);
        PostgresSource::new(options).unwrap()
    };
    let missing = source(&|options| options.publication = "no \"one".into());
    assert!(
        error_text(create_slot_error(&missing).await, false)
            .contains("CREATE PUBLICATION \"no \"\"one\" FOR ALL TABLES;")
    );
    let database = source(&|options| options.url = postgres.url("nowhere"));
    assert!(error_text(create_slot_error(&database).await, false).contains("nowhere"));
    let unreachable_source =
        source(&|options| options.url = "postgres://postgres@127.0.0.1:1/postgres".into());
    assert!(error_text(create_slot_error(&unreachable_source).await, true).contains("refused"));

    postgres.execute("CREATE ROLE reader LOGIN PASSWORD 'right'").await;
    let port = postgres.port();
    postgres.require_passwords().await;
    let with = |password: &str| {
        format!("postgres://reader:{password}@127.0.0.1:{port}/postgres?sslmode=disable")
    };
    let wrong = source(&|options| options.url = with("wrong"));
    assert!(error_text(create_slot_error(&wrong).await, true).contains("password"));
    let right = source(&|options| options.url = with("right"));
    assert!(error_text(create_slot_error(&right).await, false).contains("needs REPLICATION"));

    // Over a Unix socket, with the password in a file.
    postgres.execute("ALTER ROLE reader REPLICATION; GRANT SELECT ON accounts TO reader").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "right\n").unwrap();
    let dir = postgres.socket_dir().to_str().unwrap().replace('/', "%2F");
    let reader = source(&|options| {
        options.url = format!("postgres://reader@{dir}:{port}/postgres");
        options.password_file = Some(file.path().to_owned());
    });
    Replay::new().begin(&reader).await;

    let physical = Postgres::start_with(&["wal_level=replica"]).await;
    let source = PostgresSource::new(options(physical.url("postgres"))).unwrap();
    assert!(
        error_text(create_slot_error(&source).await, false)
            .contains("ALTER SYSTEM SET wal_level = 'logical';")
    );
    let full = Postgres::start_with(&["max_replication_slots=1"]).await;
    full.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    full.execute("SELECT pg_create_physical_replication_slot('other')").await;
    let source = PostgresSource::new(options(full.url("postgres"))).unwrap();
    assert!(
        error_text(create_slot_error(&source).await, true).contains("raise max_replication_slots")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn another_server_behind_the_address_is_refused() {
    let (_postgres, source) = server(ACCOUNTS).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    replay.close();
    replay.resume.identity = "7000000000000000000/postgres".into();
    let error = loop {
        match replay_open(&source, &replay).await {
            SourceError::Retry(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            error => break error,
        }
    };
    assert!(error_text(error, false).contains("connected to a different server"));
    replay.resume.identity = String::new();
    replay.resume.after.term = 1 << 60;
    assert!(
        error_text(replay_open(&source, &replay).await, false).contains("it has lost transactions")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_without_a_key_are_known_by_their_content() {
    let (postgres, source) = server(ACCOUNTS).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres
        .execute("CREATE TABLE twins (a int, b text); ALTER TABLE twins REPLICA IDENTITY FULL")
        .await;
    postgres.execute("INSERT INTO twins VALUES (1), (1)").await;
    postgres.execute("UPDATE twins SET b = 'x' WHERE ctid = (SELECT max(ctid) FROM twins)").await;
    postgres.execute("DELETE FROM twins WHERE b IS NULL").await;
    postgres.execute("INSERT INTO accounts VALUES (1, 1)").await;
    replay.until("put public.accounts(1) 1|1").await;
    let of_twins = |line: &&String| line.contains(" public.twins(");
    let twins: Vec<String> = replay.transcript.iter().filter(of_twins).cloned().collect();
    let key = |line: &str| line.split_once('(').unwrap().1.split_once(')').unwrap().0.to_owned();
    let content = key(&twins[4]);
    assert_eq!(twins.iter().filter(|line| key(line).starts_with(&content)).count(), 4, "{twins:?}");
    assert_eq!(key(&twins[2]), content, "the update should match one of the two rows: {twins:?}");
    assert!(
        key(&twins[0]) != key(&twins[1])
            && twins[3].ends_with(" 1|x")
            && !twins[3].contains(&content),
        "{twins:?}"
    );
    // Once the table has a primary key, that identifies its rows.
    postgres.execute("ALTER TABLE twins ADD PRIMARY KEY (a)").await;
    postgres.execute("UPDATE twins SET b = 'y'").await;
    replay.until("put public.twins(1) 1|y").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_that_change_come_as_a_new_version() {
    let (postgres, source) = server(ACCOUNTS).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres.execute("INSERT INTO accounts VALUES (1, 1)").await;
    postgres
        .execute(
            "BEGIN; ALTER TABLE accounts ADD note text DEFAULT 'x'; INSERT INTO accounts VALUES \
             (2, 2); COMMIT",
        )
        .await;
    replay.until("2|2|x").await;
    let table = untorn_core::record::TableId(1);
    assert_eq!(replay.catalog.newest(table).version, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_walsender_is_a_silent_stream_until_it_goes_on() {
    let (postgres, source) = server(ACCOUNTS).await;
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres.signal_walsender("untorn_a", "STOP").await;
    postgres.execute("INSERT INTO accounts VALUES (1, 1)").await;
    let position = source.flushed().await.unwrap().unwrap();
    let silent = tokio::time::timeout(Duration::from_millis(300), replay.step()).await;
    assert!(silent.is_err() || replay.head < position);
    postgres.signal_walsender("untorn_a", "CONT").await;
    replay.until("commit").await;
    replay.catch_up(&source).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_verifies_what_its_mode_asks_for() {
    let new_ca = || {
        let mut parameters = rcgen::CertificateParams::new(vec![]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = parameters.self_signed(&key).unwrap().pem();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), pem).unwrap();
        (file, rcgen::Issuer::new(parameters, key))
    };
    let (ours, issuer) = new_ca();
    let (others, _) = new_ca();
    let (postgres, _) = server(ACCOUNTS).await;
    let with = |host: &str, parameters: &str| {
        let url = format!("postgres://postgres@{host}:{}/postgres?{parameters}", postgres.port());
        PostgresSource::new(options(url)).unwrap()
    };
    let error = with("127.0.0.1", "sslmode=require").check().await.unwrap_err();
    assert!(error_text(error, true).contains("TLS"), "the server does not offer TLS");
    Replay::new().begin(&with("127.0.0.1", "sslmode=prefer")).await;

    let key = rcgen::KeyPair::generate().unwrap();
    let parameters = rcgen::CertificateParams::new(vec!["localhost".into()]).unwrap();
    let certificate = parameters.signed_by(&key, &issuer).unwrap();
    postgres.offer_tls(&certificate.pem(), &key.serialize_pem()).await;
    let ours_file = ours.path().to_owned();
    let ours = ours_file.display();
    let others = others.path().display();
    while with("127.0.0.1", "sslmode=require").check().await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for (host, parameters) in [
        ("localhost", format!("sslmode=verify-full&sslrootcert={ours}")),
        ("127.0.0.1", format!("sslmode=verify-ca&sslrootcert={ours}")),
        ("127.0.0.1", "sslmode=require".into()),
    ] {
        let source = with(host, &parameters);
        let mut replay = Replay::new();
        let created = loop {
            match source.create_slot().await {
                Ok(created) => break created,
                // The previous session releases the slot only when its backend notices the
                // disconnect.
                Err(SourceError::Retry(text)) if text.message.contains("in use") => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{parameters}: {error}"),
            }
        };
        replay.copy(created).await;
        replay.open(&source).await.unwrap();
        let encrypted =
            "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_replication USING (pid) WHERE ssl";
        assert_eq!(postgres.execute(encrypted).await, ["1"], "{parameters}");
    }
    for (host, parameters) in [
        ("127.0.0.1", format!("sslmode=verify-full&sslrootcert={ours}")),
        ("localhost", format!("sslmode=verify-full&sslrootcert={others}")),
        ("localhost", format!("sslmode=verify-ca&sslrootcert={others}")),
    ] {
        let error = with(host, &parameters).check().await.unwrap_err();
        assert!(error_text(error, true).contains("certificate"), "{parameters}");
    }

    // A client with a certificate needs no password, and one without is rejected.
    postgres
        .execute(
            "CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON ALL TABLES IN SCHEMA public \
             TO reader",
        )
        .await;
    postgres.require_certificates(&std::fs::read_to_string(&ours_file).unwrap()).await;
    let mut parameters = rcgen::CertificateParams::new(vec![]).unwrap();
    parameters.distinguished_name.push(rcgen::DnType::CommonName, "reader");
    let key = rcgen::KeyPair::generate().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let [cert, key_file] = ["reader.crt", "reader.key"].map(|name| dir.path().join(name));
    std::fs::write(&cert, parameters.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    std::fs::write(&key_file, key.serialize_pem()).unwrap();
    let url = |client_cert: &str| {
        let port = postgres.port();
        format!(
            "postgres://reader@localhost:{port}/postgres?sslmode=verify-full&sslrootcert={ours}{client_cert}"
        )
    };
    let as_reader = |client_cert: &str| PostgresSource::new(options(url(client_cert))).unwrap();
    let cert_parameters = format!("&sslcert={}&sslkey={}", cert.display(), key_file.display());
    // The server reloads its authentication rules asynchronously.
    let refused = loop {
        match as_reader("").check().await {
            Ok(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            Err(error) => break error_text(error, true),
        }
    };
    assert!(refused.contains("certificate"), "{refused}");
    as_reader(&cert_parameters).check().await.expect("the server should have a certificate");

    // The certificate is renewed while the daemon runs.
    let server = Target::parse("shard-a", &url(&cert_parameters), None).unwrap();
    assert!(server.sql().await.is_ok());
    let renewed = std::fs::read(&cert).unwrap();
    parameters.not_after = rcgen::date_time_ymd(2020, 1, 1);
    std::fs::write(&cert, parameters.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    let expired =
        server.sql().await.err().expect("an expired certificate should be rejected").message;
    assert!(expired.contains("certificate") || expired.contains("alert"), "{expired}");
    std::fs::write(&cert, renewed).unwrap();
    assert!(server.sql().await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_are_left_out_and_renamed_as_the_rules_say() {
    let (postgres, _) = server(
        "CREATE SCHEMA shop; CREATE TABLE shop.kunden (id int PRIMARY KEY, name text, secret text);
         CREATE TABLE kept (id int PRIMARY KEY); CREATE TABLE tmp_1 (id int PRIMARY KEY);
         INSERT INTO shop.kunden VALUES (1, 'copied', 'x'), (-1, 'filtered', 'x'); INSERT INTO tmp_1 VALUES (1)",
    )
    .await;
    let some =
        "CREATE PUBLICATION untorn FOR TABLE shop.kunden (id, name) WHERE (id > 0), kept, tmp_1";
    postgres.execute(&format!("DROP PUBLICATION untorn; {some}")).await;
    let rules = TableRules {
        include: vec![Pattern::parse("shop.*").unwrap(), Pattern::parse("public.*").unwrap()],
        exclude: vec![
            Pattern::parse("public.tmp_*").unwrap(),
            Pattern::parse("public.nowhere").unwrap(),
        ],
        rename: vec![Rename::parse("shop.kunden -> public.customers").unwrap()],
        ..TableRules::default()
    };
    let with = |rules| {
        PostgresSource::new(SourceOptions {
            tables: Arc::new(rules),
            ..options(postgres.url("postgres"))
        })
        .unwrap()
    };
    let source = with(rules.clone());
    let findings = source.check().await.unwrap().findings;
    let texts: Vec<_> = findings.iter().map(|finding| finding.message.as_str()).collect();
    assert!(
        texts.iter().any(|text| text.contains("`exclude` has \"public.nowhere\"")),
        "{texts:?}"
    );
    let mut replay = Replay::new();
    replay.begin(&source).await;
    postgres
        .execute(
            "BEGIN; INSERT INTO tmp_1 VALUES (2); UPDATE tmp_1 SET id = 3 WHERE id = 2; DELETE FROM tmp_1; TRUNCATE tmp_1, kept;
             INSERT INTO shop.kunden VALUES (2, 'streamed', 'x'), (-2, 'filtered', 'x'); COMMIT;
             INSERT INTO kept VALUES (7)",
        )
        .await;
    replay.catch_up(&source).await;
    assert_eq!(
        replay.table("public.customers"),
        ["1|copied", "2|streamed"],
        "the publication's columns and its WHERE"
    );
    assert_eq!(replay.table("public.kept"), ["7"]);
    assert!(
        replay.rows.keys().all(|(table, _)| !table.contains("tmp")),
        "{:?}",
        replay.rows.keys()
    );
    let clash = TableRules { rename: vec![Rename::parse("*.* -> public.one").unwrap()], ..rules };
    let findings = with(clash).check().await.unwrap().findings;
    assert!(
        findings.iter().any(|finding| finding.is_error()
            && finding.message.contains("would both be named public.one"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_that_wakes_up_does_not_drop_the_slot_that_its_successor_created() {
    let (postgres, frozen) = server(ACCOUNTS).await;
    let successor = PostgresSource::new(options(postgres.url("postgres"))).unwrap();
    let start = async || postgres.execute("SELECT restart_lsn FROM pg_replication_slots").await;
    frozen.slot_sessions().await.unwrap();
    drop(successor.create_slot().await.unwrap());
    let created_at = start().await;
    // The server needs a short time to end the sessions that created the slot.
    while !error_text(create_slot_error(&frozen).await, true).contains("concurrently") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(start().await, created_at);
    frozen.slot_sessions().await.unwrap();
    while let Err(error) = frozen.create_slot().await {
        assert!(error.to_string().contains("another process is creating slot"), "{error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_ne!(start().await, created_at);
}
