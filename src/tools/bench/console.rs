//! Compares the console with PostgreSQL on the same queries and rows. Also measures how much an
//! endless query slows replication, and the memory use of an idle session.

use super::CommonArgs;
use super::daemon::{Daemon, write};
use super::process::memory_bytes;
use super::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use super::wait::until;
use clap::Args;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};
use untorn_console::limits::SQL_UNPACED_MS;
use untorn_daemon::admin::Format;

/// `untorn bench console`.
#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Rows in the table
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u32).range(100..=100_000_000)
    )]
    pub rows: u32,
    /// Repetitions of each measurement; for a query, the fastest one is reported
    #[arg(
        long,
        value_name = "N",
        default_value_t = 4,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub turns: u32,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

const NAME: &str = "console";
const SUM: &str = "SELECT sum(balance) FROM accounts";
const AGGREGATES: [(&str, &str); 4] = [
    ("count", "SELECT count(*) FROM accounts"),
    ("sum of bigint", SUM),
    ("sum of numeric", "SELECT sum(price), avg(price) FROM accounts WHERE branch < 50"),
    (
        "100 groups",
        "SELECT branch, count(*), sum(balance) FROM accounts GROUP BY branch ORDER BY branch",
    ),
];
const ENDLESS: &str =
    "SELECT count(*) FROM generate_series(1, 9000000000000) n, accounts WHERE branch + n < 0";
const IDLE_SESSIONS: u32 = 500;

/// Two durations in milliseconds: the measured one and its baseline.
struct Comparison {
    name: &'static str,
    baseline: &'static str,
    times: [f64; 2],
}

/// # Errors
/// Fails if the server or the daemon fails, or if their query results differ.
pub async fn console(args: &ConsoleArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let dir = args.output.scratch_dir("console");
    let server =
        BenchServer::start(&args.pg_bin, &dir.path.join("source"), &PUBLISHER_SETTINGS).await?;
    let source = server.connect("postgres").await?;
    fill(&source, args.rows).await?;
    let port = untorn_harness::ports::free_port()?;
    write(
        NAME,
        &[server.url("postgres")],
        &format!("'embedded'\n[console]\nlisten = '127.0.0.1:{port}'"),
        &dir.path,
    )?;
    let daemon = Daemon::start(NAME, &dir.path)?;
    let url = format!("postgres://bench@127.0.0.1:{port}/bench");
    until(async || Ok(connect(&url).await.is_ok())).await?;
    let clients = [connect(&url).await?, connect(&server.url("postgres")).await?];
    let last = format!("SELECT id FROM accounts WHERE id = {}", args.rows);
    until(async || Ok(values(&clients[0], &last).await.is_ok_and(|found| !found.is_empty())))
        .await?;

    let session_bytes = idle_session_bytes(&daemon, &url).await?;
    print(
        args,
        &point_reads(args, &clients, "prepared point read, not cached", Protocol::Prepared).await?,
        out,
    )?;
    print(
        args,
        &aggregate(1, &clients, "the first sum, of rows that are not cached", SUM).await?,
        out,
    )?;
    for (name, query) in AGGREGATES {
        print(args, &aggregate(args.turns, &clients, name, query).await?, out)?;
    }
    for (name, protocol) in
        [("prepared point read", Protocol::Prepared), ("point read", Protocol::Simple)]
    {
        print(args, &point_reads(args, &clients, name, protocol).await?, out)?;
    }
    let update = "UPDATE accounts SET balance = balance + 1 WHERE id % 100 = 0; \
                  INSERT INTO rounds VALUES (-1)";
    source.run(update).await?;
    wait_for_round(&clients[0], -1).await?;
    print(
        args,
        &aggregate(1, &clients, "a sum after one row in a hundred has changed", SUM).await?,
        out,
    )?;
    print(args, &replication(args, &source, &clients[0], &url).await?, out)?;
    match args.output.format {
        Format::Text => {
            writeln!(out, "memory per idle session: {:.1} KiB", session_bytes as f64 / 1024.0)
        }
        Format::Json => writeln!(
            out,
            "{}",
            serde_json::json!({"point": "idle session", "bytes": session_bytes})
        ),
    }
}

fn print(args: &ConsoleArgs, point: &Comparison, out: &mut impl Write) -> io::Result<()> {
    let Comparison { name, baseline, times: [measured, baseline_ms] } = *point;
    let ratio = measured / baseline_ms;
    match args.output.format {
        Format::Text => writeln!(
            out,
            "{name}: {measured:.3} ms, {baseline} {baseline_ms:.3} ms, ratio {ratio:.2}"
        ),
        Format::Json => {
            writeln!(
                out,
                "{}",
                serde_json::json!({
                    "point": name,
                    "ms": measured,
                    "baseline_ms": baseline_ms,
                    "times": ratio,
                })
            )
        }
    }
}

async fn fill(source: &BenchSession, rows: u32) -> io::Result<()> {
    let tables = format!(
        "CREATE TABLE accounts (id int8 PRIMARY KEY, owner text, branch int4, balance int8, price numeric);
         INSERT INTO accounts SELECT n, 'owner ' || n, n % 100, n % 9973, n % 100000 * 0.01 FROM generate_series(1, {rows}) n;
         CREATE TABLE rounds (id int4 PRIMARY KEY); CREATE PUBLICATION untorn FOR ALL TABLES"
    );
    source.run(&tables).await?;
    source.run("VACUUM ANALYZE accounts").await.map(drop)
}

async fn connect(url: &str) -> io::Result<Client> {
    let (client, connection) =
        tokio_postgres::connect(url, NoTls).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(client)
}

async fn values(client: &Client, query: &str) -> io::Result<Vec<String>> {
    let mut values = Vec::new();
    for message in client
        .simple_query(query)
        .await
        .map_err(|error| io::Error::other(format!("{query}: {error:?}")))?
    {
        if let SimpleQueryMessage::Row(row) = message {
            values.extend(
                (0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned()),
            );
        }
    }
    Ok(values)
}

fn milliseconds(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

async fn aggregate(
    turns: u32,
    clients: &[Client; 2],
    name: &'static str,
    query: &str,
) -> io::Result<Comparison> {
    let mut times = [f64::MAX; 2];
    let mut results = [Vec::new(), Vec::new()];
    for side in (0..turns).flat_map(|_| [0, 1]) {
        let started_at = Instant::now();
        results[side] = values(&clients[side], query).await?;
        times[side] = times[side].min(milliseconds(started_at));
    }
    if results[0] != results[1] {
        return Err(io::Error::other(format!("{query}: the results differ: {results:?}")));
    }
    Ok(Comparison { name, baseline: "PostgreSQL", times })
}

/// How a point read is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Prepared,
    Simple,
}

async fn point_reads(
    args: &ConsoleArgs,
    clients: &[Client; 2],
    name: &'static str,
    protocol: Protocol,
) -> io::Result<Comparison> {
    let mut times = [f64::MAX; 2];
    let reads = args.rows.min(10_000);
    for side in (0..args.turns).flat_map(|_| [0, 1]) {
        let query = "SELECT owner, balance FROM accounts WHERE id = ";
        let prepared =
            clients[side].prepare(&format!("{query}$1")).await.map_err(io::Error::other)?;
        let started_at = Instant::now();
        for id in (0..reads).map(|read| i64::from(read) * 7_919 % i64::from(args.rows) + 1) {
            if protocol == Protocol::Prepared {
                clients[side].query_one(&prepared, &[&id]).await.map_err(io::Error::other)?;
            } else {
                values(&clients[side], &format!("{query}{id}")).await?;
            }
        }
        times[side] = times[side].min(milliseconds(started_at) / f64::from(reads));
    }
    Ok(Comparison { name, baseline: "PostgreSQL", times })
}

async fn wait_for_round(watcher: &Client, round: i64) -> io::Result<()> {
    let query = format!("SELECT id FROM rounds WHERE id = {round}");
    until(async || Ok(!values(watcher, &query).await?.is_empty())).await
}

/// Measures the mean time from committing an update of half of the rows until it is visible. The
/// fastest repetition would be misleading, because the store compacts its files from time to time.
/// Each side goes first equally often.
async fn replication(
    args: &ConsoleArgs,
    source: &BenchSession,
    watcher: &Client,
    url: &str,
) -> io::Result<Comparison> {
    let mut times = [0.0; 2];
    for (round, side) in
        (0..args.turns as usize).flat_map(|turn| [turn % 2, 1 - turn % 2]).enumerate()
    {
        let busy = connect(url).await?;
        let cancel = busy.cancel_token();
        let endless =
            (side == 0).then(|| tokio::spawn(async move { values(&busy, ENDLESS).await }));
        tokio::time::sleep(Duration::from_millis(SQL_UNPACED_MS)).await;
        let half = args.rows / 2;
        source
            .run(&format!(
                "UPDATE accounts SET balance = balance + 1 WHERE id <= {half}; INSERT INTO \
                 rounds VALUES ({round})"
            ))
            .await?;
        let started_at = Instant::now();
        wait_for_round(watcher, round as i64).await?;
        times[side] += milliseconds(started_at) / f64::from(args.turns);
        if let Some(endless) = endless {
            if endless.is_finished() {
                return Err(io::Error::other(format!(
                    "the endless query ended unexpectedly: {:?}",
                    endless.await?
                )));
            }
            cancel.cancel_query(NoTls).await.map_err(io::Error::other)?;
            endless.await?.ok();
        }
    }
    Ok(Comparison { name: "replication beside an endless query", baseline: "alone", times })
}

async fn idle_session_bytes(daemon: &Daemon, url: &str) -> io::Result<u64> {
    let mut sessions = Vec::new();
    // The first half of the sessions absorbs the memory freed after the copy, and one-time
    // allocations.
    let mut before = 0;
    for index in 0..IDLE_SESSIONS {
        if index == IDLE_SESSIONS / 2 {
            before = memory_bytes(daemon.pid());
        }
        let session = connect(url).await?;
        values(&session, "SELECT owner FROM accounts WHERE id = 1").await?;
        sessions.push(session);
    }
    Ok(memory_bytes(daemon.pid()).saturating_sub(before) / u64::from(IDLE_SESSIONS / 2))
}
