//! `untorn bench`: measurements that anybody can repeat, each with its baseline in the same run.
//!
//! [`race`] drains one history into a PostgreSQL server by PostgreSQL's own subscription and by untorn, and says how fast the
//! source streams it ([`ceiling`]). Figures of two competitors are comparable within one run only: the machine is the same, and
//! nothing else is. [`torn`] has both follow two-phase transfers between several servers, and adds up at the replica what a
//! transfer must not change. [`embedded`] drains transactions over several tablets into embedded ones, beside the bare store
//! that writes the same rows. [`copy`] copies a server's rows beside `pg_dump | psql`, and drains a backlog beside
//! `pg_recvlogical`. [`scale`] has no competitor but itself at a tenth of the size.

pub mod backlog;
pub mod cdc;
pub mod ceiling;
#[cfg(feature = "sql")]
pub mod console;
pub mod copy;
pub mod daemon;
pub mod embedded;
pub mod history;
pub mod latency;
#[cfg(feature = "shared-log")]
pub mod log;
pub mod markers;
pub mod process;
pub mod race;
pub mod report;
pub mod scale;
pub mod server;
pub mod tablet;
pub mod takeover;
pub mod torn;
mod transfers;
mod wait;

use crate::admin::Format;
use clap::{Args, Subcommand, ValueEnum};
use history::Point;
use scale::Dimension;
use std::path::PathBuf;

/// What to measure.
#[derive(Subcommand, Debug)]
pub enum Bench {
    /// Apply the same changes to a PostgreSQL server, by its own subscription and by untorn
    Race(RaceArgs),
    /// Follow two-phase transfers between several servers, by PostgreSQL's own subscriptions and by untorn, and count the
    /// reads of the replica that see a part of one
    Torn(TornArgs),
    /// Drain the same transfers between two servers without and with markers
    Markers(markers::MarkersArgs),
    /// Apply transactions from gRPC sources to embedded tablets, compared with writing to the store directly
    Embedded(EmbeddedArgs),
    /// Commit and read tables of one's own, beside the bare store with the same durability
    Tablet(tablet::TabletArgs),
    /// Read a CDC service that only replays, beside a client that throws its records away
    Cdc(CdcArgs),
    /// Copy a server's rows into embedded tablets beside `pg_dump | psql`, then drain a backlog beside `pg_recvlogical`
    Copy(CopyArgs),
    /// Append to a transaction log at a server, beside the bare requests that it needs
    #[cfg(feature = "shared-log")]
    Log(log::LogBenchArgs),
    /// Kill, freeze and cut off the leader, and time how soon its standby shows a new commit
    Takeover(takeover::TakeoverArgs),
    /// Query the same rows at the console and in PostgreSQL, and replicate beside a query that never ends
    #[cfg(feature = "sql")]
    Console(console::ConsoleArgs),
    /// Repeat a task at ten times the size, and compare the cost
    Scale(ScaleArgs),
}

/// What all benchmarks are told.
#[derive(Args, Debug)]
pub struct CommonArgs {
    /// Keep the folders of servers and stores below this one while it runs [default: a temporary one]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// For people, or one JSON object a line
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub format: Format,
}

/// `untorn bench cdc`.
#[derive(Args, Debug)]
pub struct CdcArgs {
    /// Transactions of a point, of four rows each
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(100..))]
    pub transactions: u64,
    /// Streams, one point each
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1, 64], value_parser = clap::value_parser!(u16).range(1..=256))]
    pub streams: Vec<u16>,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench copy`.
#[derive(Args, Debug)]
pub struct CopyArgs {
    /// Rows to copy, of about 110 bytes
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub rows: u64,
    /// Rows of the backlog, two of five in transactions of their own and the others in one; 0: none
    #[arg(long, value_name = "N", default_value_t = 500_000)]
    pub changes: u64,
    /// Also copy the same rows from so many servers
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=16))]
    pub shards: Option<u64>,
    /// Where initdb, postgres, pg_dump, psql and pg_recvlogical are
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench scale`.
#[derive(Args, Debug)]
pub struct ScaleArgs {
    /// What grows
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Dimension::value_variants().to_vec())]
    pub only: Vec<Dimension>,
    /// How much larger the larger one is
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(2..=100))]
    pub times: u64,
    /// Where initdb and postgres are
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench embedded`.
#[derive(Args, Debug)]
pub struct EmbeddedArgs {
    /// Transactions of a point, of four rows each; fewer where each has more rows
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(100..))]
    pub transactions: u64,
    /// Source tablets, one point each
    #[arg(long, value_name = "N", value_delimiter = ',', num_args = 0.., default_values_t = [2, 4, 16, 64], value_parser = clap::value_parser!(u16).range(1..=256))]
    pub tablets: Vec<u16>,
    /// Transactions that wait all the while, one point each
    #[arg(long, value_name = "N", value_delimiter = ',', num_args = 0.., default_values_t = [10_000, 100_000, 1_000_000])]
    pub waiting: Vec<u64>,
    /// Rows of a transaction, one point each
    #[arg(long, value_name = "N", value_delimiter = ',', num_args = 0.., default_values_t = [1, 10, 100, 1_000], value_parser = clap::value_parser!(u64).range(1..))]
    pub rows: Vec<u64>,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench torn`.
#[derive(Args, Debug)]
pub struct TornArgs {
    /// How many source servers, one race each
    #[arg(long, value_delimiter = ',', default_values_t = [2, 4], value_parser = clap::value_parser!(u16).range(2..=8))]
    pub servers: Vec<u16>,
    /// How long transfers go on
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// Where initdb and postgres are
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench race`.
#[derive(Args, Debug)]
pub struct RaceArgs {
    /// The histories
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Point::Small, Point::Hot, Point::Rows, Point::Inserts])]
    pub points: Vec<Point>,
    /// Rows that change in each history
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    pub rows: u64,
    /// How long each competitor is then watched, after `small`, under half of the load that it drained, and untorn as long
    /// under half of what the subscription drained; 0: not at all
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(..=3600))]
    pub latency_seconds: u64,
    /// Where initdb and postgres are
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}
