//! The console beside PostgreSQL: the same queries over the same rows, what a query that never ends costs replication, and what an
//! idle session takes.

use super::CommonArgs;
use super::daemon::{Daemon, write};
use super::process::memory_bytes;
use super::server::{BenchServer, BenchSession, Folder, PUBLISHER};
use super::wait::until;
use crate::admin::Format;
use crate::limits::SQL_UNPACED_MS;
use clap::Args;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// `untorn bench console`.
#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Rows of the table
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(100..=100_000_000))]
    pub rows: u32,
    /// Times that each is measured; of a query, the fastest counts
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    /// Where initdb and postgres are
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

const NAME: &str = "console";
const SUM: &str = "SELECT sum(balance) FROM accounts";
const AGGREGATES: [(&str, &str); 4] = [
    ("count", "SELECT count(*) FROM accounts"),
    ("sum of bigint", SUM),
    ("sum of numeric", "SELECT sum(price), avg(price) FROM accounts WHERE branch < 50"),
    ("100 groups", "SELECT branch, count(*), sum(balance) FROM accounts GROUP BY branch ORDER BY branch"),
];
const ENDLESS: &str = "SELECT count(*) FROM generate_series(1, 9000000000000) n, accounts WHERE branch + n < 0";
const IDLE_SESSIONS: u32 = 500;

/// Two times in milliseconds: the one that is asked about, and its baseline.
struct Point {
    name: &'static str,
    baseline: &'static str,
    times: [f64; 2],
}

/// # Errors
/// The server or the daemon fails, or their answers differ.
pub async fn console(args: &ConsoleArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let below = args.output.dir.clone().unwrap_or_else(std::env::temp_dir);
    let folder = Folder(below.join(format!("untorn-console-{}", std::process::id())));
    let server = BenchServer::start(&args.pg_bin, &folder.0.join("source"), &PUBLISHER).await?;
    let source = server.connect("postgres").await?;
    fill(&source, args.rows).await?;
    let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    write(NAME, &[server.url("postgres")], &format!("'embedded'\n[console]\nlisten = '127.0.0.1:{port}'"), &folder.0)?;
    let (daemon, url) = (Daemon::start(NAME, &folder.0)?, format!("postgres://bench@127.0.0.1:{port}/bench"));
    until(async || Ok(connect(&url).await.is_ok())).await?;
    let both = [connect(&url).await?, connect(&server.url("postgres")).await?];
    let last = format!("SELECT id FROM accounts WHERE id = {}", args.rows);
    until(async || Ok(values(&both[0], &last).await.is_ok_and(|found| !found.is_empty()))).await?;

    let session_bytes = idle_session_bytes(&daemon, &url).await?;
    print(args, &point_reads(args, &both, "prepared point read, not cached", true).await?, out)?;
    print(args, &aggregate(1, &both, "the first sum, of rows that are not cached", SUM).await?, out)?;
    for (name, query) in AGGREGATES {
        print(args, &aggregate(args.turns, &both, name, query).await?, out)?;
    }
    for (name, is_prepared) in [("prepared point read", true), ("point read", false)] {
        print(args, &point_reads(args, &both, name, is_prepared).await?, out)?;
    }
    source.run("UPDATE accounts SET balance = balance + 1 WHERE id % 100 = 0; INSERT INTO rounds VALUES (-1)").await?;
    round_is_seen(&both[0], -1).await?;
    print(args, &aggregate(1, &both, "a sum after one row in a hundred has changed", SUM).await?, out)?;
    print(args, &replication(args, &source, &both[0], &url).await?, out)?;
    match args.output.format {
        Format::Text => writeln!(out, "an idle session: {:.1} KiB", session_bytes as f64 / 1024.0),
        Format::Json => writeln!(out, "{}", serde_json::json!({"point": "idle session", "bytes": session_bytes})),
    }
}

fn print(args: &ConsoleArgs, point: &Point, out: &mut impl Write) -> io::Result<()> {
    let Point { name, baseline, times: [own, other] } = *point;
    let times = own / other;
    match args.output.format {
        Format::Text => writeln!(out, "{name}: {own:.3} ms, {baseline} {other:.3} ms, {times:.2} times"),
        Format::Json => {
            writeln!(out, "{}", serde_json::json!({"point": name, "ms": own, "baseline_ms": other, "times": times}))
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
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(client)
}

async fn values(client: &Client, query: &str) -> io::Result<Vec<String>> {
    let mut values = Vec::new();
    for message in client.simple_query(query).await.map_err(|error| io::Error::other(format!("{query}: {error:?}")))? {
        if let SimpleQueryMessage::Row(row) = message {
            values.extend((0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned()));
        }
    }
    Ok(values)
}

fn milliseconds(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

async fn aggregate(turns: u32, both: &[Client; 2], name: &'static str, query: &str) -> io::Result<Point> {
    let (mut times, mut answers) = ([f64::MAX; 2], [Vec::new(), Vec::new()]);
    for side in (0..turns).flat_map(|_| [0, 1]) {
        let begun = Instant::now();
        answers[side] = values(&both[side], query).await?;
        times[side] = times[side].min(milliseconds(begun));
    }
    if answers[0] != answers[1] {
        return Err(io::Error::other(format!("{query}: the answers differ: {answers:?}")));
    }
    Ok(Point { name, baseline: "PostgreSQL", times })
}

async fn point_reads(
    args: &ConsoleArgs,
    both: &[Client; 2],
    name: &'static str,
    is_prepared: bool,
) -> io::Result<Point> {
    let (mut times, reads) = ([f64::MAX; 2], args.rows.min(10_000));
    for side in (0..args.turns).flat_map(|_| [0, 1]) {
        let query = "SELECT owner, balance FROM accounts WHERE id = ";
        let prepared = both[side].prepare(&format!("{query}$1")).await.map_err(io::Error::other)?;
        let begun = Instant::now();
        for id in (0..reads).map(|read| i64::from(read) * 7_919 % i64::from(args.rows) + 1) {
            if is_prepared {
                both[side].query_one(&prepared, &[&id]).await.map_err(io::Error::other)?;
            } else {
                values(&both[side], &format!("{query}{id}")).await?;
            }
        }
        times[side] = times[side].min(milliseconds(begun) / f64::from(reads));
    }
    Ok(Point { name, baseline: "PostgreSQL", times })
}

async fn round_is_seen(watcher: &Client, round: i64) -> io::Result<()> {
    let seen = format!("SELECT id FROM rounds WHERE id = {round}");
    until(async || Ok(!values(watcher, &seen).await?.is_empty())).await
}

/// From the commit of an update of half of the rows until it is seen, on average. The store merges its files now and then, so the
/// fastest turn would say little; and each side goes first as often.
async fn replication(args: &ConsoleArgs, source: &BenchSession, watcher: &Client, url: &str) -> io::Result<Point> {
    let mut times = [0.0; 2];
    for (round, side) in (0..args.turns as usize).flat_map(|turn| [turn % 2, 1 - turn % 2]).enumerate() {
        let busy = connect(url).await?;
        let cancel = busy.cancel_token();
        let endless = (side == 0).then(|| tokio::spawn(async move { values(&busy, ENDLESS).await }));
        tokio::time::sleep(Duration::from_millis(SQL_UNPACED_MS)).await;
        let half = args.rows / 2;
        source
            .run(&format!(
                "UPDATE accounts SET balance = balance + 1 WHERE id <= {half}; INSERT INTO rounds VALUES ({round})"
            ))
            .await?;
        let begun = Instant::now();
        round_is_seen(watcher, round as i64).await?;
        times[side] += milliseconds(begun) / f64::from(args.turns);
        if let Some(endless) = endless {
            if endless.is_finished() {
                return Err(io::Error::other(format!("the endless query has ended: {:?}", endless.await?)));
            }
            cancel.cancel_query(NoTls).await.map_err(io::Error::other)?;
            endless.await?.ok();
        }
    }
    Ok(Point { name: "replication beside an endless query", baseline: "alone", times })
}

async fn idle_session_bytes(daemon: &Daemon, url: &str) -> io::Result<u64> {
    let mut sessions = Vec::new();
    // The first half takes up memory that the copy has left free, and what is made only once.
    let mut before = 0;
    for number in 0..IDLE_SESSIONS {
        if number == IDLE_SESSIONS / 2 {
            before = memory_bytes(daemon.pid());
        }
        let session = connect(url).await?;
        values(&session, "SELECT owner FROM accounts WHERE id = 1").await?;
        sessions.push(session);
    }
    Ok(memory_bytes(daemon.pid()).saturating_sub(before) / u64::from(IDLE_SESSIONS / 2))
}
