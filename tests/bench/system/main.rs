//! The contributors' benchmarks of whole installations: `cargo bench --bench system -- NAME`.
//!
//! Each measures its baseline in the same run. They start their servers and daemons as
//! `untorn bench` does, which has the benchmarks for users.

mod backlog;
mod cdc;
mod changes;
mod embedded;
mod idle;
mod impact;
mod memory;
mod probes;
mod race;
mod ratio;
mod scale;

use clap::{CommandFactory, Parser, Subcommand};
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use untorn_tools::bench::daemon::choose_program;

/// The program's allocator, because `cdc` and `embedded` replicate in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks of whole installations, each against a baseline from the same run
#[derive(Parser)]
#[command(bin_name = "cargo bench --bench system --")]
struct Cli {
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
    /// The untorn program to measure. `cdc` and `embedded` always measure this checkout
    #[arg(long, global = true, value_name = "FILE", env = "UNTORN_PROGRAM")]
    #[arg(default_value = env!("CARGO_BIN_EXE_untorn"))]
    program: PathBuf,
    /// `cargo bench` passes this to every target
    #[arg(long = "bench", global = true, hide = true)]
    _bench: bool,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Measure the CPU time of a start and of an idle installation, with native subscriptions and
    /// with untorn
    Idle(idle::IdleArgs),
    /// Apply the same changes to a PostgreSQL server with a native subscription and with untorn
    Race(race::RaceArgs),
    /// Count what migrations cost at a PostgreSQL replica, and what untorn runs at an idle source,
    /// compared with the required values
    Changes(changes::ChangesArgs),
    /// Measure how long untorn makes DDL and readers wait, compared with the same statements
    /// without it
    Impact(impact::ImpactArgs),
    /// Repeat a task at ten times the size, and compare the cost
    Scale(scale::ScaleArgs),
    /// Read from a CDC service that replays generated records, compared with a client that discards
    /// them
    Cdc(cdc::CdcArgs),
    /// Apply transactions from gRPC sources to embedded tablets, compared with writing to the store
    /// directly
    Embedded(embedded::EmbeddedArgs),
}

#[tokio::main]
async fn main() -> ExitCode {
    // Two crypto providers are linked, so rustls cannot choose one by itself.
    let _ = untorn_api::access::crypto_provider().install_default();

    let cli = Cli::parse();
    choose_program(cli.program);
    let result = match cli.benchmark {
        Some(benchmark) => run(benchmark).await,
        // A plain `cargo bench` names none, and should continue with the other targets.
        None => Cli::command().print_help(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(benchmark: Benchmark) -> io::Result<()> {
    let out = &mut io::stdout();
    match benchmark {
        Benchmark::Idle(args) => Box::pin(idle::idle(&args, out)).await,
        Benchmark::Race(args) => Box::pin(race::race(&args, out)).await,
        Benchmark::Changes(args) => Box::pin(changes::changes(&args, out)).await,
        Benchmark::Impact(args) => Box::pin(impact::impact(&args, out)).await,
        Benchmark::Scale(args) => Box::pin(scale::scale(&args, out)).await,
        Benchmark::Cdc(args) => Box::pin(cdc::cdc(&args, out)).await,
        Benchmark::Embedded(args) => Box::pin(embedded::embedded(&args, out)).await,
    }
}
