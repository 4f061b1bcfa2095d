//! Measures what untorn costs the application: the time of the event triggers, and the longest waits for
//! its locks at a source and at the replica.

use super::CommonArgs;
use super::daemon::{Daemon, Installation, program, write_sections};
use super::report::ratio_printer;
use super::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use super::wait::{POLL_INTERVAL, percentile, until_true};
use clap::Args;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;
use untorn_harness::init::{Init, with_keys};

/// `untorn bench impact`.
#[derive(Args, Debug)]
pub struct ImpactArgs {
    /// Other tables in the database in which DDL is timed
    #[arg(long, value_name = "N", default_value_t = 3000)]
    pub tables: u32,
    /// Migrations during a copy, and seconds for which the replica is read
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

const NAME: &str = "impact";
/// They leave nothing behind, and so can be repeated.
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
const IS_COPYING: &str = "SELECT EXISTS (SELECT FROM pg_stat_progress_copy JOIN pg_locks USING (pid) WHERE relation = 'items'::regclass)";

/// # Errors
/// Fails if a server or the daemon fails.
pub async fn impact(args: &ImpactArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let mut report = ratio_printer(args.output.format, out);
    let dir = args.output.scratch_dir(NAME);
    // Syncs would hide the differences.
    let settings = [&PUBLISHER_SETTINGS[..], &["fsync=off"]].concat();
    let start =
        async |name: &str| BenchServer::start(&args.pg_bin, &dir.path.join(name), &settings).await;
    let sources = [start("source").await?];
    let medians = statement_times(args, &sources[0], &dir.path).await?;
    for (statement, [with, without]) in STATEMENTS.iter().zip(medians) {
        report(statement, with, "without untorn", without, "ms")?;
    }

    let replica_server = start("replica").await?;
    let source = sources[0].connect("postgres").await?;
    source.run(TABLES).await?;
    let sections = Installation::new(NAME, &sources, &replica_server).init(&dir.path).await?;
    write_sections(NAME, &with_keys(&sections, "source", COPY_RATE), &dir.path)?;
    let alone = longest_migration(&source, "SELECT true", args.turns).await?;
    let _daemon = Daemon::start(NAME, &dir.path)?;
    let during_copy = longest_migration(&source, IS_COPYING, args.turns).await?;
    report("longest migration during a copy", during_copy, "without one", alone, "ms")?;

    let replica = replica_server.connect(NAME).await?;
    until_true(&replica, "SELECT EXISTS (TABLE items)").await?;
    let long_report = replica_server.connect(NAME).await?;
    long_report.run("BEGIN; TABLE orders").await?;
    let undisturbed = longest_read(&replica, args.turns).await?;
    source
        .run("ALTER TABLE customers ADD n int DEFAULT 1; ALTER TABLE orders ADD n int DEFAULT 1; INSERT INTO orders VALUES (1)")
        .await?;
    let blocked = longest_read(&replica, args.turns).await?;
    long_report.run("COMMIT").await?;
    until_true(&replica, "SELECT EXISTS (TABLE orders)").await?;
    report("longest read while a report blocks a migration", blocked, "before", undisturbed, "ms")
}

async fn milliseconds(session: &BenchSession, statement: &str) -> io::Result<f64> {
    let started_at = Instant::now();
    session.run(statement).await?;
    Ok(started_at.elapsed().as_secs_f64() * 1e3)
}

/// Returns the median time of each of the [`STATEMENTS`] in a database with `untorn init`, and in one without.
async fn statement_times(
    args: &ImpactArgs,
    server: &BenchServer,
    dir: &Path,
) -> io::Result<Vec<[f64; 2]>> {
    let mut sessions = Vec::new();
    for database in ["published", "twin"] {
        server.connect("postgres").await?.run(&format!("CREATE DATABASE {database}")).await?;
        let session = server.connect(database).await?;
        for table in 0..args.tables {
            session
                .run(&format!("CREATE TABLE other_{table} (id serial PRIMARY KEY, body text)"))
                .await?;
        }
        sessions.push(session);
    }
    let sources = vec![server.url("published")];
    Init { program: program()?, pg_bin: &args.pg_bin, sources, replica: None, options: &[] }
        .run(dir)?
        .checked()?;

    let mut samples = STATEMENTS.map(|_| [Vec::new(), Vec::new()]);
    for _ in 0..10 * args.turns {
        for (statement, samples) in STATEMENTS.iter().zip(&mut samples) {
            for (session, samples) in sessions.iter().zip(samples) {
                samples.push(milliseconds(session, statement).await?);
            }
        }
    }
    Ok(samples.map(|both| both.map(|mut samples| percentile(&mut samples, 0.5))).into())
}

/// Runs an instant migration whenever a condition holds.
async fn longest_migration(source: &BenchSession, condition: &str, turns: u32) -> io::Result<f64> {
    let mut longest = 0.0;
    for _ in 0..turns {
        until_true(source, condition).await?;
        longest =
            milliseconds(source, "ALTER TABLE items ALTER body DROP DEFAULT").await?.max(longest);
    }
    Ok(longest)
}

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
