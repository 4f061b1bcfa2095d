//! `untorn bench`: the benchmarks with which users evaluate untorn on their own machines. Each
//! measures its baseline in the same run, because results are comparable only there.
//!
//! The public modules start and measure servers and daemons. The contributors' benchmarks in
//! `tests/bench/system` use them too.

pub(crate) mod contest;
pub mod daemon;
pub mod line;
pub mod process;
pub mod server;
pub mod servers;
mod sessions;
mod takeover;
mod torn;
mod transfers;
pub mod wait;

use clap::{Args, Subcommand};
use futures::future::LocalBoxFuture;
use std::io::{self, Write};
use std::path::PathBuf;
use untorn_control::terminal::Format;

/// The benchmark to run.
#[derive(Subcommand, Debug)]
pub enum Bench {
    /// Drain a web application's backlog from several servers, in memory and on a slow disk, with
    /// native subscriptions and with untorn
    Application(servers::ApplicationArgs),
    /// Measure the elapsed and CPU time of the first copy, backlogs and a steady load from several
    /// servers, with native subscriptions and with untorn
    Servers(servers::ServersArgs),
    /// Time a backlog that is already staged, with one session at the replica and with several
    Sessions(sessions::SessionsArgs),
    /// Replicate two-phase transfers between several servers with native subscriptions and with
    /// untorn, and count the replica reads that see a partial transfer
    Torn(torn::TornArgs),
    /// Kill, freeze and disconnect the leader, and measure how soon its standby makes a new commit
    /// visible
    Takeover(takeover::TakeoverArgs),
}

/// Runs a benchmark, and prints its results to `out`.
pub fn run(bench: Bench, mut out: &mut (dyn Write + Send)) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move {
        let out = &mut out;
        match bench {
            Bench::Application(args) => Box::pin(servers::application(&args, out)).await,
            Bench::Servers(args) => servers::servers(&args, out).await,
            Bench::Sessions(args) => Box::pin(sessions::sessions(&args, out)).await,
            Bench::Torn(args) => torn::torn(&args, out).await,
            Bench::Takeover(args) => Box::pin(takeover::takeover(&args, out)).await,
        }
    })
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
    #[must_use]
    pub fn scratch_dir(&self, benchmark: &str) -> server::ScratchDir {
        let parent = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        let path = parent.join(format!("untorn-{benchmark}-{}", std::process::id()));
        server::ScratchDir { path }
    }
}
