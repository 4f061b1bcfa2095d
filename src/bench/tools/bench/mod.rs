//! `untorn bench`: repeatable benchmarks, each of which measures its baseline in the same run.
//!
//! [`race`] applies one workload to a PostgreSQL server, with a native subscription and with
//! untorn, and reports how fast the source can stream it ([`ceiling`]). Results are comparable only
//! within one run, where both competitors share the machine. [`torn`] has both replicate two-phase
//! transfers between several servers, and checks at the replica a sum that no transfer may change.
//! [`embedded`] applies multi-tablet transactions to embedded tablets, compared with writing the
//! same rows directly to the store. [`scale`] compares untorn with itself at a tenth of the
//! size.

pub mod backlog;
pub mod cdc;
pub mod ceiling;
pub mod changes;
pub mod contest;
pub mod daemon;
mod dispatch;
pub mod embedded;
pub mod impact;
pub mod latency;
mod line;
pub mod process;
pub mod race;
pub mod report;
pub mod scale;
pub mod server;
pub mod servers;
pub mod sessions;
pub mod takeover;
pub mod torn;
mod transfers;
mod wait;
pub mod workload;

pub use dispatch::run;

use clap::{Args, Subcommand, ValueEnum};
use scale::Dimension;
use std::path::PathBuf;
use untorn_control::terminal::Format;
use workload::RaceWorkload;

/// The benchmark to run.
#[derive(Subcommand, Debug)]
pub enum Bench {
    /// Apply the same changes to a PostgreSQL server with a native subscription and with untorn
    Race(RaceArgs),
    /// Replicate two-phase transfers between several servers with native subscriptions and with
    /// untorn, and count the replica reads that see a partial transfer
    Torn(TornArgs),
    /// Measure the elapsed and CPU time of the first copy, backlogs and a steady load from several
    /// servers, with native subscriptions and with untorn
    Servers(servers::ServersArgs),
    /// Drain a web application's backlog from several servers, in memory and on a slow disk, with
    /// native subscriptions and with untorn
    Application(servers::ApplicationArgs),
    /// Time a backlog that is already staged, with one session at the replica and with several
    Sessions(sessions::SessionsArgs),
    /// Count what migrations cost at a PostgreSQL replica, and what untorn runs at an idle source,
    /// compared with the required values
    Changes(changes::ChangesArgs),
    /// Measure how long untorn makes DDL and readers wait, compared with the same statements
    /// without it
    Impact(impact::ImpactArgs),
    /// Apply transactions from gRPC sources to embedded tablets, compared with writing to the store
    /// directly
    Embedded(EmbeddedArgs),
    /// Read from a CDC service that replays generated records, compared with a client that discards
    /// them
    Cdc(CdcArgs),
    /// Kill, freeze and disconnect the leader, and measure how soon its standby makes a new commit
    /// visible
    Takeover(takeover::TakeoverArgs),
    /// Repeat a task at ten times the size, and compare the cost
    Scale(ScaleArgs),
}

/// Options common to all benchmarks.
#[derive(Args, Debug)]
pub struct CommonArgs {
    /// Directory under which servers and stores keep their data during the run [default: a
    /// temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Output format: human-readable text, or one JSON object per line
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub format: Format,
}

impl CommonArgs {
    /// Returns the working directory for one benchmark run.
    fn scratch_dir(&self, benchmark: &str) -> server::ScratchDir {
        let parent = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        let path = parent.join(format!("untorn-{benchmark}-{}", std::process::id()));
        server::ScratchDir { path }
    }
}

/// `untorn bench cdc`.
#[derive(Args, Debug)]
pub struct CdcArgs {
    /// Transactions per measurement, each with four rows
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200_000,
        value_parser = clap::value_parser!(u64).range(100..)
    )]
    pub transactions: u64,
    /// Numbers of streams; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_values_t = [1, 64],
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub streams: Vec<u16>,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench scale`.
#[derive(Args, Debug)]
pub struct ScaleArgs {
    /// Dimensions to scale
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = Dimension::value_variants().to_vec()
    )]
    pub only: Vec<Dimension>,
    /// Size of the large run, as a multiple of the small one
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(2..=100)
    )]
    pub times: u64,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench embedded`.
#[derive(Args, Debug)]
pub struct EmbeddedArgs {
    /// Transactions per measurement, each with four rows; proportionally fewer when --rows is
    /// larger
    #[arg(
        long,
        value_name = "N",
        default_value_t = 50_000,
        value_parser = clap::value_parser!(u64).range(100..)
    )]
    pub transactions: u64,
    /// Numbers of source tablets; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        num_args = 0..,
        default_values_t = [2, 4, 16, 64],
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub tablets: Vec<u16>,
    /// Numbers of transactions that stay undecided throughout; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        num_args = 0..,
        default_values_t = [10_000, 100_000, 1_000_000]
    )]
    pub waiting: Vec<u64>,
    /// Rows per transaction; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        num_args = 0..,
        default_values_t = [1, 10, 100, 1_000],
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    pub rows: Vec<u64>,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench torn`.
#[derive(Args, Debug)]
pub struct TornArgs {
    /// Numbers of source servers; each value is one run
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [2, 4],
        value_parser = clap::value_parser!(u16).range(2..=8)
    )]
    pub servers: Vec<u16>,
    /// How long to run transfers, in seconds
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    pub seconds: u64,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// `untorn bench race`.
#[derive(Args, Debug)]
pub struct RaceArgs {
    /// Workloads to run
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = [
            RaceWorkload::Small,
            RaceWorkload::Hot,
            RaceWorkload::Rows,
            RaceWorkload::Inserts,
        ]
    )]
    pub points: Vec<RaceWorkload>,
    /// Rows changed by each workload
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200_000,
        value_parser = clap::value_parser!(u64).range(1_000..)
    )]
    pub rows: u64,
    /// Seconds to measure latency after `small`: each competitor at half of its own throughput, and
    /// untorn also at half of the subscription's; 0 skips this
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(..=3600)
    )]
    pub latency_seconds: u64,
    /// Set untorn up with `init --local-log`
    #[arg(long)]
    pub local_log: bool,
    /// Has no effect: `init` keeps the transaction log and staged rows on the replica's server
    #[arg(long, hide = true, conflicts_with = "local_log")]
    pub no_data_dir: bool,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}
