//! A problem at a source server is reported in one clear line, and replication resumes once it is
//! fixed. Everything that PostgreSQL can send arrives as the server stores it.

use std::time::Duration;
use untorn_support::daemon::{Daemon, source_of, source_tablet};
use untorn_support::installation::{Installation, Variant};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::tables::until_equal;

const TABLE: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v text); CREATE PUBLICATION untorn FOR ALL TABLES";

/// Waits until the first stream is in `state` and its cause contains all of `parts`. The cause must
/// be one line, optionally followed by SQL.
async fn until_cause(daemon: &Daemon, state: &str, parts: &[&str]) {
    let status = daemon
        .until_status(&format!("{state} because of {parts:?}"), |status| {
            let stream = &status["streams"][0];
            let cause = stream["cause"].as_str().unwrap_or_default();
            stream["state"] == state && parts.iter().all(|part| cause.contains(part))
        })
        .await;
    let cause = status["streams"][0]["cause"].as_str().unwrap();
    let sentence = cause.split_once("; run there:\n").map_or(cause, |(sentence, _sql)| sentence);
    assert!(!sentence.contains('\n') && sentence.contains("shard-a"), "{cause}");
    assert_eq!(daemon.admin_command(&["status"]).status.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_reported_and_fixed() {
    let server = Postgres::start().await;
    server.execute(TABLE).await;
    server
        .execute(
            "CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'right'; GRANT SELECT ON t TO \
         replicator",
        )
        .await;
    server.require_passwords().await;
    let url = format!("postgres://replicator:wrong@127.0.0.1:{}/postgres", server.port());
    let mut daemon =
        Daemon::new(&format!("[source]\nkind = \"postgres\"\n{}", source_tablet("shard-a", &url)));
    daemon.start();
    until_cause(&daemon, "waiting", &["password authentication failed", "password_file"]).await;
    assert!(!daemon.log().contains("wrong"), "a password must never be logged");
    server.execute("ALTER ROLE replicator PASSWORD 'wrong'; INSERT INTO t VALUES (1, 'a')").await;
    daemon.until_ready().await;
    until_equal(&daemon, &[server], "public.t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_publication_and_a_low_wal_level_are_reported_and_fixed() {
    let mut server = Postgres::start_with(&["wal_level=replica"]).await;
    server
        .execute("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a')")
        .await;
    let mut daemon = Daemon::new(&source_of(std::slice::from_ref(&server)));
    daemon.start();
    until_cause(
        &daemon,
        "stopped",
        &["wal_level is replica", "ALTER SYSTEM SET wal_level = 'logical'"],
    )
    .await;
    server.stop();
    until_cause(&daemon, "waiting", &["no connection"]).await;
    server.set("wal_level=logical");
    server.start_server().await;
    until_cause(&daemon, "stopped", &["CREATE PUBLICATION \"untorn\" FOR ALL TABLES"]).await;
    server.execute("CREATE PUBLICATION untorn FOR ALL TABLES").await;
    daemon.until_ready().await;
    until_equal(&daemon, &[server], "public.t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_in_use_is_reported_and_waited_for() {
    let servers = [Postgres::start().await];
    let server = &servers[0];
    server.execute(TABLE).await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    daemon.signal("STOP");
    // Another consumer takes the slot, as a daemon running on a copy of this data directory would.
    let mut consumer = server.take_slot("shard_a").await;
    daemon.signal("CONT");
    until_cause(&daemon, "waiting", &["slot \"shard_a\" is in use by process"]).await;
    consumer.kill().unwrap();
    consumer.wait().unwrap();
    server.execute("INSERT INTO t VALUES (2, 'b')").await;
    until_equal(&daemon, &servers, "public.t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_slot_stops_the_stream() {
    let servers = [Postgres::start().await];
    let server = &servers[0];
    server.execute(TABLE).await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    assert!(daemon.terminate().success());
    server.drop_slot("shard_a").await;
    daemon.start();
    until_cause(
        &daemon,
        "stopped",
        &["slot \"shard_a\" no longer exists", "copy this source server again"],
    )
    .await;
}

/// Checks that the chunks of an in-progress transaction are removed from the tablets once the
/// source rolls them back.
async fn check_rolled_back_chunks_are_discarded(daemon: &Daemon, server: &Postgres) {
    let sum = |name: &str| -> Option<f64> {
        let text = daemon.metrics();
        let values = text
            .lines()
            .filter_map(|line| line.strip_prefix(name)?.split_once(' ')?.1.parse::<f64>().ok());
        (!text.is_empty()).then(|| values.sum())
    };
    let provisional = || sum("untorn_provisional_records{");
    daemon.until("no provisional record", || provisional().filter(|held| *held == 0.0)).await;
    let reconnects = sum("untorn_stream_reconnects_total").unwrap_or_default();
    let session = server.connect().await;
    execute(
        &session,
        "BEGIN; INSERT INTO t SELECT 50000 + n, repeat('z', 200) FROM generate_series(1, 20000) n",
    )
    .await;
    // The walsender sends a chunk whenever other activity makes it continue decoding.
    let staged = daemon
        .until("the transaction's provisional records", || provisional().filter(|held| *held > 0.0))
        .await;
    execute(
        &session,
        "SAVEPOINT s; INSERT INTO t SELECT 80000 + n, repeat('z', 200) FROM generate_series(1, \
         20000) n",
    )
    .await;
    daemon
        .until("more provisional records", || {
            provisional().filter(|held| *held > staged + 10_000.0)
        })
        .await;
    execute(&session, "ROLLBACK TO s").await;
    daemon
        .until("only the records before the savepoint", || {
            provisional().filter(|held| *held <= 20_000.0)
        })
        .await;
    execute(&session, "ROLLBACK").await;
    daemon
        .until("none of the transaction's provisional records", || {
            provisional().filter(|held| *held == 0.0)
        })
        .await;
    assert_eq!(
        sum("untorn_stream_reconnects_total").unwrap_or_default(),
        reconnects,
        "the stream should not have reconnected"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_that_a_server_can_send_arrives_as_it_is() {
    let servers = [Postgres::start_with(&["logical_decoding_work_mem=64kB"]).await];
    let server = &servers[0];
    let long = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 2000) n)";
    server
        .execute(
            "CREATE TABLE t (id int PRIMARY KEY, v text);
             CREATE TABLE toasted (id int PRIMARY KEY, n int, body text);
             ALTER TABLE toasted ALTER body SET STORAGE EXTERNAL;
             CREATE TABLE whole (id int PRIMARY KEY, n int, body text);
             ALTER TABLE whole REPLICA IDENTITY FULL; ALTER TABLE whole ALTER body SET STORAGE EXTERNAL;
             CREATE TABLE emptied (id int PRIMARY KEY);
             CREATE TABLE kinds (id int PRIMARY KEY, b bool, f float8, n numeric, j jsonb, bytes bytea, at timestamptz,
                                 words text[], empty text, nothing text);
             CREATE PUBLICATION untorn FOR ALL TABLES",
        )
        .await;
    server
        .execute(&format!(
            "INSERT INTO toasted SELECT n, n, {long} FROM generate_series(1, 6) n;
             INSERT INTO whole SELECT n, n, {long} FROM generate_series(1, 3) n;
             INSERT INTO emptied SELECT generate_series(1, 100)"
        ))
        .await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;

    // Large transactions that are streamed while in progress, with rolled-back savepoints. One is
    // rolled back entirely.
    for (gid, from, end) in [("large", 0, "COMMIT"), ("gone", 100_000, "ROLLBACK")] {
        let session = server.connect().await;
        let insert = |offset: u32| {
            format!(
                "INSERT INTO t SELECT {from} + {offset} + n, repeat('x', 100) FROM \
                 generate_series(1, 5000) n"
            )
        };
        execute(&session, "BEGIN").await;
        execute(&session, &insert(0)).await;
        execute(&session, "SAVEPOINT s").await;
        execute(&session, &insert(10_000)).await;
        execute(&session, "ROLLBACK TO s").await;
        execute(&session, &insert(20_000)).await;
        execute(&session, &format!("UPDATE t SET v = 'y' WHERE id % 3 = 0 AND id > {from}")).await;
        execute(&session, &format!("PREPARE TRANSACTION '{gid}'")).await;
        execute(&session, &format!("{end} PREPARED '{gid}'")).await;
    }
    check_rolled_back_chunks_are_discarded(&daemon, server).await;
    server
        .execute(
            "BEGIN; INSERT INTO t SELECT 50000 + n, repeat('z', 200) FROM generate_series(1, \
             5000) n; ROLLBACK",
        )
        .await;
    server
        .execute(
            "UPDATE toasted SET n = n + 1;
             BEGIN; UPDATE toasted SET body = body || 'new' WHERE id = 3; UPDATE toasted SET n = 9 WHERE id = 3; COMMIT;
             ALTER TABLE toasted ADD COLUMN extra int; UPDATE toasted SET n = n + 1 WHERE id > 4;
             BEGIN; INSERT INTO toasted VALUES (50, 1, 'short'); UPDATE toasted SET id = 51 WHERE id = 50;
             DELETE FROM toasted WHERE id = 1; INSERT INTO toasted VALUES (1, 0, 'again'); COMMIT;
             UPDATE whole SET n = n + 1; DELETE FROM whole WHERE id = 2; UPDATE whole SET id = 30 WHERE id = 3;
             BEGIN; INSERT INTO emptied VALUES (200); TRUNCATE emptied; INSERT INTO emptied VALUES (300); COMMIT;
             INSERT INTO kinds VALUES (1, true, 'NaN', 'NaN', '{\"a\": [1, \"b\\u00e9\"]}', '\\x00ff', '2024-02-29 12:00:00.5+02',
                                       ARRAY['a,b', NULL, '\"q\"'], '', NULL),
                                      (2, false, '-Infinity', 12345678901234567890.123, 'null', '', 'infinity', '{}',
                                       E'tab\\tline\\nquote\"comma,', NULL);
             ALTER TABLE toasted ADD COLUMN more int; UPDATE toasted SET n = n + 1 WHERE id = 2;
             ALTER TABLE toasted RENAME COLUMN body TO words; UPDATE toasted SET n = n + 1;
             ALTER TABLE whole ADD COLUMN passing int; UPDATE whole SET passing = 1; ALTER TABLE whole DROP COLUMN passing;
             UPDATE whole SET n = n + 1;
             ALTER TABLE t ADD COLUMN more int DEFAULT 7; INSERT INTO t VALUES (900001, 'wide', 1);
             ALTER TABLE t DROP COLUMN v; INSERT INTO t VALUES (900002, 2)",
        )
        .await;
    for table in ["toasted", "whole", "emptied"] {
        until_equal(&daemon, &servers, &format!("public.{table}")).await;
    }
    daemon
        .until("the rows of t", || {
            let rows = daemon.scan("public.t", "safe", "csv").ok()?;
            (rows.lines().count() == 10_002
                && rows.contains("900001,1\n")
                && rows.contains("900002,2\n"))
            .then_some(())
        })
        .await;
    let kinds = daemon.scan("public.kinds", "safe", "json").unwrap();
    let kinds: Vec<serde_json::Value> =
        kinds.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let one = kinds.iter().find(|row| row["id"] == 1).unwrap();
    assert_eq!(
        *one,
        serde_json::json!({"id": 1, "b": true, "f": "NaN", "n": "NaN", "j": {"a": [1, "bé"]}, "bytes": "\\x00ff",
            "at": "2024-02-29T10:00:00.5+00:00", "words": "{\"a,b\",NULL,\"\\\"q\\\"\"}", "empty": "", "nothing": null})
    );
    assert!(daemon.terminate().success());
}

on_both_replicas!(a_prepared_transaction_outlives_restarts_and_sigterm_drains);
async fn a_prepared_transaction_outlives_restarts_and_sigterm_drains(variant: Variant) {
    let mut servers = [Postgres::start().await, Postgres::start().await];
    for server in &servers {
        server.execute(TABLE).await;
    }
    let Installation { mut daemon, replica: _replica, .. } =
        Installation::new(variant, &servers).await;
    daemon.start();
    daemon.until_ready().await;
    for (server, id) in servers.iter().zip([1, 2]) {
        server
            .execute(&format!(
                "BEGIN; INSERT INTO t VALUES ({id}, 'open'); PREPARE TRANSACTION 'open'"
            ))
            .await;
        server.execute(&format!("INSERT INTO t VALUES (1{id}, 'after')")).await;
    }
    daemon.until_waits_for("open", "commit", None).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
    daemon.start();
    daemon.until_ready().await;
    daemon.until_waits_for("open", "commit", None).await;
    // A server's shutdown must not wait for the daemon. The daemon reconnects afterwards, as it
    // does after a crash.
    servers[1].stop();
    // Every server is queried for its position, because the transaction may have a branch there.
    servers[0]
        .execute("BEGIN; INSERT INTO t VALUES (31, 'alone'); PREPARE TRANSACTION 'alone'")
        .await;
    servers[0].execute("COMMIT PREPARED 'alone'").await;
    daemon
        .until("the server is reported as unreachable", || {
            daemon.log().contains("could not query the source").then_some(())
        })
        .await;
    // The stopped server is queried ten times a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let log = daemon.log();
    let mut warnings: Vec<_> =
        log.lines().filter_map(|line| line.split_once(" WARN ")).map(|(_, said)| said).collect();
    // With the transaction log on a server, each of the two starts warns about its settings.
    if let Some(first) = warnings.iter().position(|warning| warning.contains("fsync is off")) {
        warnings.remove(first);
    }
    let all = warnings.len();
    warnings.sort_unstable();
    warnings.dedup();
    assert_eq!(warnings.len(), all, "a warning is logged repeatedly\n{log}");
    servers[1].start_server().await;
    servers[0].kill();
    servers[0].start_server().await;
    for (server, id) in servers.iter().zip([21, 22]) {
        server.execute(&format!("INSERT INTO t VALUES ({id}, 'restarted')")).await;
    }
    daemon
        .until("both are pulled again", || {
            daemon
                .scan("public.t", "safe", "csv")
                .ok()
                .filter(|rows| rows.matches("restarted").count() == 2)
        })
        .await;
    daemon.kill();
    // One branch commits while the daemon is down, the other after it has started.
    servers[0].execute("COMMIT PREPARED 'open'").await;
    daemon.start();
    daemon.until_ready().await;
    daemon.until_waits_for("open", "commit", Some("shard-b")).await;
    daemon.kill();
    daemon.start();
    servers[1].execute("COMMIT PREPARED 'open'").await;
    daemon
        .until("the complete transaction is visible", || {
            let rows = daemon.scan("public.t", "safe", "csv").ok()?;
            let visible = rows.lines().filter(|row| row.ends_with("open")).count();
            assert_ne!(visible, 1, "torn: {rows}");
            (visible == 2).then_some(())
        })
        .await;
    until_equal(&daemon, &servers, "public.t").await;
    daemon.until_finished("open").await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_databases_of_one_server_are_two_tablets() {
    let server = Postgres::start().await;
    server.execute("CREATE DATABASE other").await;
    let tables =
        "CREATE TABLE t (id int PRIMARY KEY, v text); CREATE PUBLICATION untorn FOR ALL TABLES";
    let a = server.connect().await;
    let b = server.connect_to("other").await;
    for (session, rows) in [(&a, "(1, 'a'), (2, 'a')"), (&b, "(11, 'b'), (12, 'b')")] {
        execute(session, &format!("{tables}; INSERT INTO t VALUES {rows}")).await;
    }
    let tablets = source_tablet("shard-a", &server.url("postgres"))
        + &source_tablet("shard-b", &server.url("other"));
    let mut daemon = Daemon::new(&format!(
        "[source]\nkind = \"postgres\"\ngid_pattern = '^(?<txn>.+):[ab]$'\n{tablets}"
    ));
    daemon.start();
    daemon.until_ready().await;
    let sorted_lines = |rows: &str| {
        let mut rows: Vec<_> = rows.lines().map(str::to_owned).collect();
        rows.sort_unstable();
        rows
    };
    assert_eq!(
        sorted_lines(&daemon.scan("public.t", "safe", "csv").unwrap()),
        ["1,a", "11,b", "12,b", "2,a"]
    );
    // A gid is unique across the entire server, so each database's branch needs its own.
    execute(&a, "BEGIN; UPDATE t SET v = 'pay' WHERE id = 1; PREPARE TRANSACTION 'pay:a'").await;
    execute(&b, "BEGIN; UPDATE t SET v = 'pay' WHERE id = 11; PREPARE TRANSACTION 'pay:b'").await;
    execute(&b, "COMMIT PREPARED 'pay:b'").await;
    daemon.until_waits_for("pay", "commit", Some("shard-a")).await;
    assert_eq!(daemon.explain("pay").len(), 1);
    execute(&a, "COMMIT PREPARED 'pay:a'").await;
    let torn = |rows: &str| rows.matches("pay").count() == 1;
    daemon
        .until("the transaction is visible", || {
            let rows = daemon.scan("public.t", "safe", "csv").ok()?;
            assert!(!torn(&rows), "{rows}");
            rows.contains("pay").then_some(())
        })
        .await;
    // One tablet's TRUNCATE leaves the other's rows.
    execute(&a, "BEGIN; TRUNCATE t; INSERT INTO t VALUES (3, 'new'); COMMIT").await;
    daemon
        .until("only its own rows are gone", || {
            let rows = daemon.scan("public.t", "safe", "csv").ok()?;
            (sorted_lines(&rows) == ["11,pay", "12,b", "3,new"]).then_some(())
        })
        .await;
    daemon.kill();
    daemon.start();
    daemon.until_ready().await;
    assert_eq!(
        sorted_lines(&daemon.scan("public.t", "safe", "csv").unwrap()),
        ["11,pay", "12,b", "3,new"]
    );
}
