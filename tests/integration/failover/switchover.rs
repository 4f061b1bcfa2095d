//! `untorn switchover`: from two shards to one server, and back.

use crate::tablets::cdc_source::output_text;
use tokio::task::block_in_place;
use untorn_core::record::{Column, TableId, TableSchema};
use untorn_pg_client::Target;
use untorn_replica::servers::sharding::{HashKind, Sharding};
use untorn_replica::way_back::Standstill;
use untorn_support::daemon::{Daemon, source_tablet};
use untorn_support::postgres::Postgres;
use untorn_support::replica::{by_hand, until_equal, until_equal_over};

const PAGE: &str = include_str!("../../../docs/guides/disaster-recovery.md");
const TABLES: &[&str] = &["accounts", "visits"];
const SCHEMA: &str = "CREATE TABLE accounts (id int8 PRIMARY KEY, balance int);
    CREATE TABLE visits (page text); ALTER TABLE visits REPLICA IDENTITY FULL;
    CREATE TABLE rule (id int8) PARTITION BY HASH (id); CREATE SEQUENCE ids;
    CREATE PUBLICATION untorn FOR ALL TABLES";

fn belongs_to(shard: usize) -> String {
    format!("satisfies_hash_partition('rule'::regclass, 2, {shard}, id)")
}

/// Returns the shards, their replica, its running daemon, and the way back from the manual.
async fn site() -> ([Postgres; 2], [Postgres; 1], Daemon, String) {
    let (a, b, replica) = tokio::join!(Postgres::start(), Postgres::start(), Postgres::start());
    let shards = [a, b];
    replica.execute(SCHEMA).await;
    for (index, shard) in shards.iter().enumerate() {
        shard.execute(&format!(
            "{SCHEMA}; ALTER SEQUENCE ids INCREMENT 2 START {} RESTART; SELECT nextval('ids');
                 INSERT INTO accounts SELECT id, 100 FROM generate_series(1::int8, 100) id WHERE {}", index + 1, belongs_to(index))).await;
    }
    shards[0].execute("INSERT INTO visits VALUES ('home'), ('home'), ('shop')").await;
    let mut forward = Daemon::new(&by_hand(&replica, &shards, ""));
    start(&mut forward).await;
    let example = PAGE.split("```toml\n").nth(2).unwrap().split("```").next().unwrap();
    let back = example[example.find("[replica]").unwrap()..]
        .replace("postgres://untorn@127.0.0.1:5441/app", &shards[0].url("postgres"))
        .replace("postgres://untorn@127.0.0.1:5442/app", &shards[1].url("postgres"));
    let source = source_tablet("reports", &replica.url("postgres"));
    (shards, [replica], forward, format!("[source]\nkind = 'postgres'\n{source}{back}"))
}

async fn start(daemon: &mut Daemon) {
    daemon.start();
    daemon.until_ready().await;
    run(daemon, &["status", "--wait", "--timeout=120s"], 0);
}

#[track_caller]
fn run(daemon: &Daemon, arguments: &[&str], code: i32) -> String {
    let output = block_in_place(|| daemon.admin_command(arguments));
    assert_eq!(output.status.code(), Some(code), "{}", output_text(&output));
    output_text(&output)
}

#[track_caller]
fn switch(from: &Daemon, to: &Daemon, option: &str, code: i32, phrase: &str) {
    let [config, back] = [from, to].map(|daemon| daemon.config().display().to_string());
    let text = run(from, &["switchover", "--config", &config, "--back", &back, option], code);
    assert!(text.contains(phrase), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_direction_is_reversed_twice_without_a_copy() {
    let (shards, primary, mut forward, sections) = site().await;
    let mut back = Daemon::new(&sections.replace("hash = \"postgres\"", ""));
    switch(&forward, &back, "--check", 1, "places on another server");
    switch(&forward, &forward, "--check", 1, "with source and replica exchanged");
    back.reconfigure(&sections.replace("[source]\n", "[source]\nexclude = ['public.visits']\n"));
    switch(&forward, &back, "--check", 1, "in only one direction");
    back.reconfigure(&sections);
    let writer = shards[1].connect().await;
    switch(&forward, &back, "--timeout=20s", 1, "clients are connected to shard-b");
    writer.batch_execute("UPDATE accounts SET balance = 99").await.unwrap();
    drop(writer);
    // A copy would deliver this row.
    primary[0]
        .execute("SET session_replication_role = replica; INSERT INTO visits VALUES ('stray')")
        .await;
    switch(&forward, &back, "--timeout=120s", 0, "applications can write");
    assert!(shards[0].execute("SELECT 1 FROM pg_replication_slots").await.is_empty());
    assert!(forward.terminate().success() && !forward.log().contains("draining timed out"));

    primary[0]
        .execute(
            "DELETE FROM accounts WHERE id < 10; UPDATE accounts SET id = id + 1000 WHERE id > 80;
             DELETE FROM visits WHERE page = 'shop'; SELECT setval('ids', 100)",
        )
        .await;
    start(&mut back).await;
    assert_eq!(shards[0].execute("TABLE visits").await, ["home", "home"]);
    run(&back, &["recopy", "--table", "public.visits"], 0);
    until_equal_over(&back, &shards.each_ref(), &primary, TABLES).await;

    switch(&back, &forward, "--check", 1, "use a new data_dir");
    primary[0].execute("CREATE DATABASE log").await;
    let log = format!("[log]\nkind = 'postgres'\nurl = '{}'\n", primary[0].url("log"));
    let mut forward = Daemon::new(&(by_hand(&primary[0], &shards, "staging = 'log'\n") + &log));
    shards[0].execute("ALTER SEQUENCE ids INCREMENT 1").await;
    switch(&back, &forward, "--check", 1, "same values on several servers: public.ids");
    shards[0].execute("ALTER SEQUENCE ids INCREMENT 2").await;
    switch(&back, &forward, "--timeout=120s", 0, "applications can write");
    back.kill();
    for (index, shard) in shards.iter().enumerate() {
        let check = format!("SELECT bool_and({}), nextval('ids') FROM accounts", belongs_to(index));
        assert_eq!(shard.execute(&check).await, [["t|103", "t|102"][index]]);
        shard.execute("DELETE FROM accounts WHERE id % 3 = 0").await;
    }
    start(&mut forward).await;
    until_equal(&forward, &primary[0], &shards, TABLES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_an_interruption_the_way_back_is_rebuilt() {
    let (shards, primary, forward, sections) = site().await;
    let target = Target::parse("reports", &primary[0].url("postgres"), None).unwrap();
    let mut standstill = Standstill::begin(&target, &target).await.unwrap();
    run(&forward, &["promote", "--accept-loss"], 0);
    primary[0].execute("SET synchronous_commit = off; DELETE FROM accounts WHERE id < 10").await;
    let refusal = standstill.lock("untorn", &[], std::time::Instant::now()).await.unwrap_err();
    assert_eq!(refusal.message, "rows were written during the switchover");
    drop(standstill);

    let mut back = Daemon::new(&sections);
    switch(&forward, &back, "--timeout=120s", 1, "`untorn recopy --all`");
    back.start();
    back.until("the rebuild is accepted", || {
        back.admin_command(&["recopy", "--all"]).status.success().then_some(())
    })
    .await;
    until_equal_over(&back, &shards.each_ref(), &primary, TABLES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hash_is_that_of_hash_partitions() {
    let server = Postgres::start().await;
    let servers = Vec::from_iter((0..7).map(|at| (at, "")));
    for (name, value) in [
        ("int2", "n - 30"),
        ("int4", "(n - 30) * 70000000"),
        ("int8", "(-2::numeric) ^ n + n"),
        ("text", "left(repeat('Zoë ' || n, 20), n)"),
        ("varchar", "left(md5('') , n)"),
        ("uuid", "md5(n::text)"),
    ] {
        let columns = vec![Column { name: "id".into(), type_name: name.into(), key: true }];
        let table = TableSchema { table: TableId(1), name: name.into(), version: 1, columns };
        let sharding = Sharding::sharded(&table, &servers, &[], HashKind::Postgres).unwrap();
        let rows = server
            .execute(&format!(
                "CREATE TABLE of_{name} (id {name}) PARTITION BY HASH (id);
                 SELECT shard, id FROM generate_series(0, 60) n, generate_series(0, 6) shard,
                     CAST({value} AS {name}) id
                 WHERE satisfies_hash_partition('of_{name}'::regclass, 7, shard, id)"
            ))
            .await;
        assert_eq!(rows.len(), 61);
        for (shard, id) in rows.iter().map(|row| row.split_once('|').unwrap()) {
            assert_eq!(sharding.shard_of_value(id.as_bytes()).to_string(), shard, "{name} {id}");
        }
    }
}
