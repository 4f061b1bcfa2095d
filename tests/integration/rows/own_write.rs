//! Read-your-writes: `scan --after`, and `untorn.wait_for` on a PostgreSQL replica.

use tokio_postgres::Client;
use untorn_support::daemon::{Daemon, postgres_replica, source_of};
use untorn_support::installation::init;
use untorn_support::postgres::{Postgres, execute};

/// Starts servers with one published row each.
async fn sources(count: usize) -> Vec<Postgres> {
    let servers = futures::future::join_all((0..count).map(|_| Postgres::start())).await;
    for (id, server) in servers.iter().enumerate() {
        let tables =
            "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE unpublished (pad text)";
        server
            .execute(&format!(
                "{tables}; INSERT INTO t VALUES ({id}, 0); CREATE PUBLICATION untorn FOR TABLE t"
            ))
            .await;
    }
    servers
}

/// Starts such servers and a daemon with these keys for `[replica]`, and waits until it is ready.
async fn start(count: usize, replica: &str) -> (Vec<Postgres>, Daemon) {
    let servers = sources(count).await;
    let mut daemon = Daemon::new(&format!("{}[replica]\n{replica}\n", source_of(&servers)));
    daemon.start();
    daemon.until_ready().await;
    (servers, daemon)
}

/// Runs `sql` and returns the WAL position after it.
async fn write(session: &Client, sql: &str) -> String {
    execute(session, sql).await;
    execute(session, "SELECT pg_current_wal_insert_lsn()").await.remove(0)
}

/// Statements whose positions follow no replicated change, lie in WAL that nothing flushes, or
/// follow the header of an empty page.
const WITHOUT_ROWS: [&str; 4] = [
    "INSERT INTO unpublished VALUES ('')",
    "BEGIN; INSERT INTO unpublished VALUES ('')",
    "ROLLBACK",
    "SELECT pg_switch_wal()",
];

fn scan_after(daemon: &Daemon, after: &str, timeout: &str) -> Result<Vec<String>, String> {
    let output = daemon.admin_command(&[
        "scan",
        "--table",
        "public.t",
        "--format",
        "csv",
        "--after",
        after,
        "--timeout",
        timeout,
    ]);
    let mut rows: Vec<_> =
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    rows.sort();
    if output.status.success() { Ok(rows) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

/// Calls `untorn.wait_for`, and returns the table's values or the call's SQLSTATE.
async fn read_after(reader: &Client, lsn: &str, timeout: &str) -> Result<Vec<String>, String> {
    sqlstate(reader, &format!("SELECT untorn.wait_for('shard-a', '{lsn}', '{timeout}')"))
        .await
        .map_or(Ok(()), Err)?;
    Ok(execute(reader, "SELECT n FROM t").await)
}

async fn sqlstate(reader: &Client, sql: &str) -> Option<String> {
    reader.batch_execute(sql).await.err().map(|error| error.code().unwrap().code().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_waits_for_a_commit_that_later_ones_overtake() {
    let (mut servers, daemon) = start(2, "release = 'atomic'").await;
    let writer = servers[0].connect().await;
    for sql in ["UPDATE t SET n = 1"].iter().chain(&WITHOUT_ROWS) {
        let lsn = write(&writer, sql).await.to_lowercase();
        assert_eq!(scan_after(&daemon, &format!("shard-a={lsn}"), "2m").unwrap(), ["0,1", "1,0"]);
    }
    for (after, expected) in [
        ("0/1", "does not specify a server"),
        ("c=0/1", "source server \"c\" does not exist"),
        ("shard-b=FF/0", "ends at"),
        ("7", "SERVER=LSN"),
    ] {
        let stderr = scan_after(&daemon, after, "2m").unwrap_err();
        assert!(stderr.contains(expected), "{stderr}");
    }
    for server in &servers {
        server.execute("BEGIN; UPDATE t SET n = 2; PREPARE TRANSACTION 'both'").await;
    }
    servers[1].stop();
    let after = format!("shard-a={}", write(&writer, "COMMIT PREPARED 'both'").await);
    execute(&writer, "INSERT INTO t VALUES (2, 2)").await;
    daemon
        .until("the later commit", || {
            daemon.scan("public.t", "safe", "csv").ok().filter(|rows| rows.contains("2,2"))
        })
        .await;
    assert!(scan_after(&daemon, &after, "300ms").unwrap_err().contains("did not reach"));
    servers[1].start_server().await;
    servers[1].execute("COMMIT PREPARED 'both'").await;
    assert_eq!(scan_after(&daemon, &after, "2m").unwrap(), ["0,2", "1,2", "2,2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_of_a_postgresql_replica_never_misses_its_write() {
    let mut replica = Postgres::start_replica_with(&["wal_writer_delay=10s"]).await;
    let servers = sources(1).await;
    let mut daemon = init(&servers, &replica);
    daemon.add_keys("replica", "synchronous_commit = false");
    daemon.start();
    daemon.until_green();
    let writer = servers[0].connect().await;
    let reader = replica.connect().await;
    let grants = "CREATE ROLE app; GRANT USAGE ON SCHEMA untorn TO app; GRANT SELECT ON t TO app; SET \
         ROLE app";
    execute(&reader, &format!("{grants}; SET default_transaction_read_only = on")).await;
    for n in 1..=30 {
        let lsn = write(
            &writer,
            &format!("SET synchronous_commit = {}; UPDATE t SET n = {n}", n % 10 != 1),
        )
        .await;
        assert_eq!(read_after(&reader, &lsn, "2min").await.unwrap(), [n.to_string()]);
    }
    for sql in WITHOUT_ROWS {
        read_after(&reader, &write(&writer, sql).await, "2min").await.unwrap();
    }

    // A decision is not enough: the commit must be visible on the replica server.
    let locker = replica.connect().await;
    execute(&locker, "BEGIN; LOCK t IN SHARE MODE").await;
    let lsn = write(&writer, "UPDATE t SET n = 31").await;
    assert_eq!(read_after(&reader, &lsn, "500ms").await.unwrap_err(), "57014");
    assert!(scan_after(&daemon, &lsn, "300ms").unwrap_err().contains("did not reach"));
    execute(&locker, "COMMIT").await;
    assert_eq!(scan_after(&daemon, &lsn, "2m").unwrap(), ["0,31"]);
    assert_eq!(read_after(&reader, &lsn, "2min").await.unwrap(), ["31"]);

    for (sql, code) in [
        ("SELECT untorn.wait_for('it''s', '0/1')", "22023"),
        ("SELECT untorn.wait_for('shard-a', NULL)", "22004"),
        (
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT untorn.wait_for('shard-a', '0/1')",
            "25000",
        ),
    ] {
        assert_eq!(sqlstate(&reader, sql).await.as_deref(), Some(code), "{sql}");
    }

    // The crash loses what the replica server had not flushed.
    let lsn = write(&writer, "UPDATE t SET n = 32").await;
    read_after(&locker, &lsn, "2min").await.unwrap();
    replica.kill();
    replica.start_server().await;
    assert_eq!(read_after(&replica.connect().await, &lsn, "2min").await.unwrap(), ["32"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_of_a_replica_gets_the_function_also_after_an_upgrade() {
    let replica = Postgres::start().await;
    replica.execute("CREATE DATABASE second").await;
    let second = format!(
        "[[replica.servers]]\nname = 's'\nurl = '{}'\ntables = ['public.t']",
        replica.url("second")
    );
    let (servers, mut daemon) = start(1, &(postgres_replica(&replica) + &second)).await;
    daemon.terminate();
    let reader = replica.connect_to("second").await;
    let earlier =
        "DROP FUNCTION untorn.wait_for, untorn.schema_version; DROP TABLE untorn.positions";
    execute(&reader, earlier).await;
    daemon.start();
    daemon.until_ready().await;
    let writer = servers[0].connect().await;
    for (sql, n) in [("SELECT", "0"), ("UPDATE t SET n = 1", "1")] {
        assert_eq!(read_after(&reader, &write(&writer, sql).await, "2min").await.unwrap(), [n]);
    }
}
