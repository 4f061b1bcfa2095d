//! A statement ends when its session is dropped (rule "nothing left running").

use super::connections::Pooler;
use std::time::Duration;
use untorn_pg_client::{Sql, Target};
use untorn_source::postgres::SourceSessions;
use untorn_support::authority::TestCa;
use untorn_support::postgres::Postgres;

const SLEEP: &str = "SELECT pg_sleep(3600)";
const SLEEPING: &str = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

fn target(url: &str) -> Target {
    Target::parse("a", url, None).unwrap()
}

/// Runs a statement until the query `running` finds it, and then stops waiting for it.
async fn abandon(server: &Postgres, running: &str, statement: impl Future) {
    tokio::select! {
        _ = statement => panic!("the statement has ended by itself"),
        _ = server.until_rows(running) => {}
    }
}

async fn until_none_sleeps(server: &Postgres) {
    server.until_rows(&format!("SELECT 1 WHERE NOT EXISTS ({SLEEPING})")).await;
}

/// Opens a source's session as on a platform where only a cancel request ends a statement.
async fn without_connection_check(target: &Target) -> Sql {
    let mut sql = target.session().await.unwrap();
    sql.text("SET client_connection_check_interval = 0").await.unwrap();
    sql
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_s_statements_have_ended_before_its_next_session_opens() {
    let server = Postgres::start().await;
    let dir = tempfile::tempdir().unwrap();
    TestCa::new().issue(dir.path(), "server", &["localhost"], 2099);
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
    server.offer_tls(&read("server.crt"), &read("server.key")).await;
    server.until_rows("SELECT 1 WHERE current_setting('ssl') = 'on'").await;

    let port = server.port();
    let socket_dir = server.socket_dir().display();
    for address in [
        "host=127.0.0.1 sslmode=disable",
        "host=localhost sslmode=require",
        &format!("host={socket_dir}"),
    ] {
        let target = target(&format!("{address} port={port} user=postgres"));

        // One cancel request ends only the first statement of a pipeline.
        let sql = without_connection_check(&target).await;
        let pipeline = futures::future::join(sql.shared_text(SLEEP), sql.shared_text(SLEEP));
        abandon(&server, SLEEPING, pipeline).await;
        drop(sql);
        let mut sql = without_connection_check(&target).await;
        assert_eq!(sql.text(SLEEPING).await.unwrap(), None, "{address}");

        // Nobody waits for a response between two reads of a COPY. The first row fills the server's
        // buffer, so that it is sent.
        let rows = "SELECT repeat('x', 20000), pg_sleep(s) FROM unnest('{0, 3600}'::int[]) AS s";
        let copy = sql.copy_out(&format!("COPY ({rows}) TO STDOUT")).await.unwrap();
        server.until_rows(SLEEPING).await;
        drop((copy, sql));
        let mut sql = target.session().await.unwrap();
        assert_eq!(sql.text(SLEEPING).await.unwrap(), None, "{address}");

        let mut replication = target.replication(Duration::ZERO).await.unwrap();
        abandon(&server, SLEEPING, replication.command(SLEEP)).await;
        replication.close();
        until_none_sleeps(&server).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_end_behind_a_pooler_too() {
    let server = Postgres::start().await;
    let pooler = Pooler::start(&server, "session").await;
    let target = target(&pooler.url());
    for mut sql in [target.sql().await.unwrap(), without_connection_check(&target).await] {
        abandon(&server, SLEEPING, sql.text(SLEEP)).await;
        drop(sql);
        until_none_sleeps(&server).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_rolled_back_but_a_commit_keeps_waiting_for_its_standby() {
    let server = Postgres::start().await;
    server.execute("CREATE TABLE events (id int)").await;
    server.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'").await;
    server.execute("SELECT pg_reload_conf()").await;
    server.execute("CHECKPOINT").await;
    let target = target(&server.url("postgres"));
    let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

    let mut sql = target.sql().await.unwrap();
    abandon(&server, waiting, sql.text("INSERT INTO events VALUES (1)")).await;
    drop(sql);
    let mut sql = target.sql().await.unwrap();
    abandon(&server, SLEEPING, sql.text(&format!("INSERT INTO events VALUES (2); {SLEEP}"))).await;
    drop(sql);

    until_none_sleeps(&server).await;
    assert_eq!(server.execute(waiting).await.len(), 1);
    assert_eq!(server.execute("SELECT count(*) FROM events").await, ["0"]);
}
