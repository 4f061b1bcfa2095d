//! Measures what changes of tables and servers cost at a PostgreSQL replica.

mod catalog;
mod delay;
mod figure;
mod join;
mod migrations;
mod operations;
mod site;

use clap::{Args, ValueEnum};
use figure::Printer;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;
use untorn_tools::bench::CommonArgs;

/// The options of `changes`.
#[derive(Args, Debug)]
pub struct ChangesArgs {
    /// Parts to run
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = Part::value_variants().to_vec()
    )]
    pub only: Vec<Part>,
    /// Numbers of source servers; each value is one run
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_values_t = [1, 3],
        value_parser = clap::value_parser!(u32).range(1..=8)
    )]
    pub servers: Vec<u32>,
    /// Rows of the changed table on all sources together, about 110 bytes each
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u32).range(100..)
    )]
    pub rows: u32,
    /// Tables, each with a sequence, for the parts catalog and idle; partitions for the part join
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3000,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub tables: u32,
    /// Seconds of each measurement of the parts catalog, idle and delay
    #[arg(
        long,
        value_name = "N",
        default_value_t = 15,
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    pub seconds: u64,
    /// Round-trip times to the sources for the part delay, in milliseconds; each value is one run
    #[arg(
        long,
        value_name = "MS",
        value_delimiter = ',',
        default_values_t = [0, 80],
        value_parser = clap::value_parser!(u64).range(0..=1000)
    )]
    pub distance: Vec<u64>,
    /// Single-row transactions during the hold; the default is ten minutes at 5,000 per second
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3_000_000,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub transactions: u32,
    /// Set untorn up with `init --no-event-triggers`, except for the part operations
    #[arg(long)]
    pub no_event_triggers: bool,
    /// For `delay`: add and drop columns and indexes, and no tables
    #[arg(long)]
    pub keep_tables: bool,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// A part of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Part {
    /// Rows copied and WAL written for changes that leave the rows as they are
    Instant,
    /// Rows copied for a rewrite that runs on one source after the other
    Rewrite,
    /// Statements and CPU time of one DDL statement among few and among many tables
    Catalog,
    /// Statements and connections at an idle source
    Idle,
    /// The delay of another table's rows during ten DDL statements a second
    Delay,
    /// A new partition, a rebuild and a hold, with one source
    Operations,
    /// CPU time of adding a source with many partitions, and with a tenth of them
    Join,
}

impl ChangesArgs {
    fn has(&self, part: Part) -> bool {
        self.only.contains(&part)
    }
}

const NAME: &str = "changes";

/// Runs the selected parts. A missed requirement is printed, but is not an error.
///
/// # Errors
/// Fails if a server or the daemon fails, or if the replica's rows differ.
pub async fn changes(args: &ChangesArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    for &servers in &args.servers {
        let mut printer = Printer { format: args.output.format, servers, out };
        if args.has(Part::Instant) || args.has(Part::Rewrite) {
            Box::pin(migrations::run(args, servers, &mut printer)).await?;
        }
        if args.has(Part::Catalog) || args.has(Part::Idle) {
            Box::pin(catalog::run(args, servers, &mut printer)).await?;
        }
        if args.has(Part::Delay) {
            for &distance in &args.distance {
                let distance = Duration::from_millis(distance);
                Box::pin(delay::run(args, servers, distance, &mut printer)).await?;
            }
        }
    }
    if args.has(Part::Join) {
        let mut printer = Printer { format: args.output.format, servers: 2, out };
        Box::pin(join::run(args, &mut printer)).await?;
    }
    if args.has(Part::Operations) {
        Box::pin(operations::run(args, out)).await?;
    }
    Ok(())
}
