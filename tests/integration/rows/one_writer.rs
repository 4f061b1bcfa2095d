//! Two servers write the same key. Without a common clock the writes have no order, so the second
//! stream stops with an explicit error.

use untorn_support::daemon::{Daemon, source_of};
use untorn_support::postgres::Postgres;
use untorn_support::tables::until_equal;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_second_of_two_servers_that_write_one_key_stops_with_an_error() {
    let servers = [Postgres::start().await, Postgres::start().await];
    for server in &servers {
        server
            .execute(
                "CREATE TABLE t (id int PRIMARY KEY, body text); CREATE PUBLICATION untorn FOR \
                 ALL TABLES",
            )
            .await;
    }
    let [a, b] = &servers;
    a.execute("INSERT INTO t VALUES (1, 'a'), (2, 'a')").await;
    let mut daemon = Daemon::new(&source_of(&servers));
    daemon.start();
    daemon.until_ready().await;
    let end = async |gid: &str| {
        for server in &servers {
            server.execute(&format!("COMMIT PREPARED '{gid}'")).await;
        }
    };
    // A row that moves from one server to the other is not a conflict.
    b.execute("BEGIN; INSERT INTO t VALUES (1, 'moved'); PREPARE TRANSACTION 'moves'").await;
    a.execute("BEGIN; DELETE FROM t WHERE id = 1; PREPARE TRANSACTION 'moves'").await;
    end("moves").await;
    until_equal(&daemon, &servers, "public.t").await;

    for server in &servers {
        server.execute("BEGIN; INSERT INTO t VALUES (7, 'both'); PREPARE TRANSACTION 'both'").await;
    }
    end("both").await;
    let stopped = |status: &serde_json::Value| {
        let streams = status["streams"].as_array().unwrap();
        streams.iter().find(|stream| stream["state"] == "stopped").cloned()
    };
    // A stream stops on its next write to the replica tablet that stores the key.
    let mut attempts = 0;
    let stream = loop {
        if let Some(stream) = daemon.status().as_ref().and_then(stopped) {
            break stream;
        }
        attempts += 1;
        assert!(attempts < 200, "no stream stops: {}", daemon.log());
        a.execute(&format!("INSERT INTO t VALUES ({}, 'a')", 1000 + attempts)).await;
        b.execute(&format!("INSERT INTO t VALUES ({}, 'b')", 2000 + attempts)).await;
    };
    let [second, cause] = ["name", "cause"].map(|what| stream[what].as_str().unwrap().to_owned());
    let (first, server) = if second == "shard-a" { ("shard-b", b) } else { ("shard-a", a) };
    assert!(
        cause.contains(&format!("key (7) of public.t was written here and on {first}")),
        "{cause}"
    );
    // The other stream continues, and once it deletes the row the stopped stream resumes too.
    server.execute("DELETE FROM t WHERE id = 7").await;
    until_equal(&daemon, &servers, "public.t").await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_fail_while_two_copies_have_different_rows_with_one_key() {
    let servers = [Postgres::start().await, Postgres::start().await];
    for server in &servers {
        server
            .execute(
                "CREATE TABLE t (id int PRIMARY KEY, port int); CREATE PUBLICATION untorn FOR ALL TABLES;
                 INSERT INTO t VALUES (1, inet_server_port()), (2, inet_server_port());
                 CREATE TABLE equal (id int PRIMARY KEY); INSERT INTO equal VALUES (1)",
            )
            .await;
    }
    let mut daemon = Daemon::new(&source_of(&servers));

    // Each server gives up one key, so that one of the deletes hits the row that hides the other.
    for (key, server) in (1..).zip(&servers) {
        daemon.start();
        let cause = "in table public.t, so reads of that table fail";
        let status = daemon.until_status(cause, |it| it.to_string().contains(cause)).await;
        assert_eq!(status["replication"]["state"], "degraded", "{status:#}");
        daemon.until("the equal rows", || daemon.scan("public.equal", "safe", "csv").ok()).await;
        assert!(daemon.scan("public.t", "safe", "csv").is_err());
        assert!(daemon.terminate().success());
        server.execute(&format!("DELETE FROM t WHERE id = {key}")).await;
    }
    daemon.start();
    until_equal(&daemon, &servers, "public.t").await;
    daemon.until_green();
}
