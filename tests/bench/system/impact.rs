//! Measures what untorn costs the application: the time of the event triggers, and the longest
//! waits for its locks at a source and at the replica.

use crate::ratio::Ratio;
use clap::Args;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;
use untorn_harness::init::{Init, with_keys};
use untorn_tools::bench::CommonArgs;
use untorn_tools::bench::daemon::{Daemon, Installation, program, write_sections};
use untorn_tools::bench::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use untorn_tools::bench::wait::{POLL_INTERVAL, median, until_true};

/// The options of `impact`.
#[derive(Args, Debug)]
pub struct ImpactArgs {
    /// Other tables in the database in which DDL is timed
    #[arg(long, value_name = "N", default_value_t = 3000)]
    pub tables: u32,
    /// Migrations during a copy, and seconds for which the replica is read
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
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

const NAME: &str = "impact";
/// The statements that are timed. They drop what they create, so they can be repeated.
const STATEMENTS: [&str; 9] = [
    "CREATE TABLE keyed (id int PRIMARY KEY)",
    "ALTER TABLE keyed ADD n int",
    "INSERT INTO keyed SELECT generate_series(1, 1000); UPDATE keyed SET n = 1",
    "CREATE INDEX by_n ON keyed (n)",
    "DROP INDEX by_n",
    "CREATE TABLE keyless (id int)",
    "ALTER TABLE keyless ADD PRIMARY KEY (id)",
    "ALTER TABLE keyless DROP CONSTRAINT keyless_pkey",
    "DROP TABLE keyed, keyless",
];
/// At [`COPY_RATE`], copying `items` takes ten seconds.
const TABLES: &str = "
    CREATE TABLE customers (id int PRIMARY KEY); CREATE TABLE orders (id int PRIMARY KEY);
    CREATE TABLE items (id int PRIMARY KEY, body text);
    INSERT INTO items SELECT n, repeat(md5(n::text), 30) FROM generate_series(1, 40000) n";
const COPY_RATE: &str = "copy_rate = '4MiB'";
const IS_COPYING: &str = "
    SELECT EXISTS (
        SELECT FROM pg_stat_progress_copy JOIN pg_locks USING (pid)
        WHERE relation = 'items'::regclass
    )";
/// A migration of two tables, of which a long report at the replica has locked the second.
const BLOCKED_MIGRATION: &str = "
    ALTER TABLE customers ADD n int DEFAULT 1;
    ALTER TABLE orders ADD n int DEFAULT 1;
    INSERT INTO orders VALUES (1)";

/// The milliseconds of each run of one statement.
#[derive(Default)]
struct StatementTimes {
    with_untorn: Vec<f64>,
    without_untorn: Vec<f64>,
}

/// Runs `impact`, and prints its results to `out`.
///
/// # Errors
/// Fails if a server or the daemon fails.
pub async fn impact(args: &ImpactArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let mut report = |ratio: Ratio<'_>| ratio.print(args.output.format, out);
    let dir = args.output.scratch_dir(NAME);
    // Syncs would hide the differences.
    let settings = [&PUBLISHER_SETTINGS[..], &["fsync=off"]].concat();
    let start =
        async |name: &str| BenchServer::start(&args.pg_bin, &dir.path.join(name), &settings).await;
    let sources = [start("source").await?];

    // First measurement: what the event triggers add to each statement.
    let all_times = statement_times(args, &sources[0], &dir.path).await?;
    for (statement, mut times) in STATEMENTS.iter().zip(all_times) {
        report(Ratio {
            name: statement,
            value: median(&mut times.with_untorn),
            baseline_name: "without untorn",
            baseline: median(&mut times.without_untorn),
            unit: "ms",
        })?;
    }

    // Second: how long a migration at the source waits for the lock of a running copy.
    let replica_server = start("replica").await?;
    let source = sources[0].connect("postgres").await?;
    source.run(TABLES).await?;
    let sections = Installation::new(NAME, &sources, &replica_server).init(&dir.path).await?;
    write_sections(NAME, &with_keys(&sections, "source", COPY_RATE), &dir.path)?;
    let alone = longest_migration(&source, "SELECT true", args.turns).await?;
    let _daemon = Daemon::start(NAME, &dir.path)?;
    let during_copy = longest_migration(&source, IS_COPYING, args.turns).await?;
    report(Ratio {
        name: "longest migration during a copy",
        value: during_copy,
        baseline_name: "without one",
        baseline: alone,
        unit: "ms",
    })?;

    // Third: how long the replica's readers wait while untorn tries to lock a table that a long
    // transaction is using.
    let replica = replica_server.connect(NAME).await?;
    until_true(&replica, "SELECT EXISTS (TABLE items)").await?;
    let long_report = replica_server.connect(NAME).await?;
    long_report.run("BEGIN; TABLE orders").await?;
    let undisturbed = longest_read(&replica, args.turns).await?;
    source.run(BLOCKED_MIGRATION).await?;
    let blocked = longest_read(&replica, args.turns).await?;
    long_report.run("COMMIT").await?;
    until_true(&replica, "SELECT EXISTS (TABLE orders)").await?;
    report(Ratio {
        name: "longest read while a report blocks a migration",
        value: blocked,
        baseline_name: "before",
        baseline: undisturbed,
        unit: "ms",
    })
}

async fn milliseconds(session: &BenchSession, statement: &str) -> io::Result<f64> {
    let started_at = Instant::now();
    session.run(statement).await?;
    Ok(started_at.elapsed().as_secs_f64() * 1e3)
}

/// Creates a database with this many tables, and connects to it.
async fn create_database(
    server: &BenchServer,
    name: &str,
    tables: u32,
) -> io::Result<BenchSession> {
    server.connect("postgres").await?.run(&format!("CREATE DATABASE {name}")).await?;
    let session = server.connect(name).await?;
    for table in 0..tables {
        let create = format!("CREATE TABLE other_{table} (id serial PRIMARY KEY, body text)");
        session.run(&create).await?;
    }
    Ok(session)
}

/// Times each of the [`STATEMENTS`] in two equal databases, one of which `untorn init` has set up.
async fn statement_times(
    args: &ImpactArgs,
    server: &BenchServer,
    dir: &Path,
) -> io::Result<Vec<StatementTimes>> {
    let published = create_database(server, "published", args.tables).await?;
    let twin = create_database(server, "twin", args.tables).await?;
    let sources = vec![server.url("published")];
    Init { program: program()?, pg_bin: &args.pg_bin, sources, replica: None, options: &[] }
        .run(dir)?
        .checked()?;

    let mut all_times: Vec<_> = STATEMENTS.iter().map(|_| StatementTimes::default()).collect();
    for _ in 0..10 * args.turns {
        for (statement, times) in STATEMENTS.iter().zip(&mut all_times) {
            times.with_untorn.push(milliseconds(&published, statement).await?);
            times.without_untorn.push(milliseconds(&twin, statement).await?);
        }
    }
    Ok(all_times)
}

/// Runs an instant migration `turns` times, each time as soon as the query `condition` returns
/// true. Returns the milliseconds of the slowest.
async fn longest_migration(source: &BenchSession, condition: &str, turns: u32) -> io::Result<f64> {
    let mut longest = 0.0;
    for _ in 0..turns {
        until_true(source, condition).await?;
        longest =
            milliseconds(source, "ALTER TABLE items ALTER body DROP DEFAULT").await?.max(longest);
    }
    Ok(longest)
}

/// Reads the migrated tables for this many seconds, and returns the slowest read's milliseconds.
async fn longest_read(replica: &BenchSession, seconds: u32) -> io::Result<f64> {
    let started_at = Instant::now();
    let mut longest = 0.0;
    while started_at.elapsed().as_secs() < seconds.into() {
        for query in ["TABLE customers", "TABLE orders"] {
            longest = milliseconds(replica, query).await?.max(longest);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(longest)
}
