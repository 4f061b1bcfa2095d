//! The program's entry point: sets up arguments, configuration and logging first, then the async
//! runtime.

use super::source::retire;
use super::{Cli, Command, CommandError, SourceCommand, commands, kubernetes_secret};
use clap::Parser;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};
use untorn_daemon::config::{self, Configuration};
use untorn_daemon::telemetry;
use untorn_store::engine::Worker;
use untorn_tools::bench::{self, Bench};
use untorn_tools::demo;

/// The storage engine warns when a temporary directory is removed before its background work has ended.
const REVERSAL_LOG_FILTER: &str = "warn,lsm_tree=error";

/// Runs the command given on the command line, and returns the exit code. `revision` is the commit
/// that the program was built from.
#[must_use]
pub fn program(revision: &str) -> ExitCode {
    // Two crypto providers are linked, so rustls cannot choose one by itself. This fails only if
    // one is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    run(Cli::parse().command, revision).unwrap_or_else(|failure| {
        eprintln!("{failure}");
        ExitCode::from(failure.exit_code())
    })
}

fn run(command: Command, revision: &str) -> Result<ExitCode, CommandError> {
    let mut out = io::BufWriter::new(io::stdout());
    match command {
        Command::Demo(args) => {
            // Log only warnings and errors, and nothing while the screen is active, unless RUST_LOG
            // overrides that.
            let is_interactive = demo::output::is_interactive(args.format);
            match std::env::var("RUST_LOG") {
                Ok(filter) => start_logging(&filter)?,
                // Even the filter "off" lets audit events through, so a CREATE TABLE in psql would
                // write over the screen.
                Err(_) if is_interactive && io::stderr().is_terminal() => {}
                Err(_) => start_logging(if is_interactive { "off" } else { "warn" })?,
            }
            let start = async |plan| demo::pipeline::Pipeline::start(plan, spawn_worker).await;
            return Ok(runtime()?.block_on(demo::run(args, start)));
        }
        Command::Run(args) => {
            let file = &args.config.config;
            if args.await_config
                && !file.exists()
                && !runtime()?.block_on(kubernetes_secret::await_config(file))?
            {
                return Ok(ExitCode::SUCCESS);
            }
            let config = Configuration::load(file, &config::process_vars())?.daemon()?;
            telemetry::start(&config.tracing.filter, config.tracing.json)
                .map_err(CommandError::of)?;
            runtime()?.block_on(super::run(config, args, spawn_worker))?;
        }
        Command::Tablet(args) => {
            let config =
                Configuration::load(&args.config, &config::process_vars())?.tablet_server()?;
            telemetry::start(&config.tracing.filter, config.tracing.json)
                .map_err(CommandError::of)?;
            runtime()?.block_on(super::tablet(config, spawn_worker))?;
        }
        Command::Completions { shell } => commands::completions(shell, &mut out)?,
        Command::Config(args) => super::import::config(&args, &mut out)?,
        Command::Man => commands::manual(&mut out)?,
        Command::Version => write!(out, "{}", super::version::describe(revision))?,
        Command::Init { args, secret } => {
            let init = Box::pin(super::init::init(&args, &mut out));
            runtime()?.block_on(secret.around_init(init))?;
        }
        Command::Uninstall { args, secret } => {
            let uninstall = Box::pin(super::uninstall::uninstall(&args, &mut out));
            runtime()?.block_on(secret.around_uninstall(uninstall))?;
        }
        Command::Check(args) => runtime()?.block_on(super::check(&args, &mut out))?,
        Command::Status(args) => runtime()?.block_on(super::status(&args, &mut out))?,
        Command::Top(args) => runtime()?.block_on(super::top(&args))?,
        Command::LogLevel(args) => runtime()?.block_on(super::log_level(&args, &mut out))?,
        Command::Explain(args) => runtime()?.block_on(super::explain(&args, &mut out))?,
        Command::Skip(args) => runtime()?.block_on(super::skip(&args, &mut out))?,
        Command::Retry(args) => runtime()?.block_on(super::retry(&args, &mut out))?,
        Command::Trim(args) => runtime()?.block_on(super::trim(&args, &mut out))?,
        Command::Bench(bench) => {
            runtime()?.block_on(run_bench(bench, &mut out)).map_err(CommandError::of)?
        }
        Command::Scan(args) => runtime()?.block_on(super::scan(&args, &mut out))?,
        Command::Cut(args) => runtime()?.block_on(super::cut::cut(&args, &mut out))?,
        Command::Promote(args) => runtime()?.block_on(super::promote::promote(&args, &mut out))?,
        Command::Switchover(args) => {
            start_logging(
                &std::env::var("RUST_LOG").unwrap_or_else(|_| REVERSAL_LOG_FILTER.into()),
            )?;
            runtime()?.block_on(super::switchover::switchover(&args, &mut out))?;
        }
        Command::Rejoin(args) => {
            start_logging(
                &std::env::var("RUST_LOG").unwrap_or_else(|_| REVERSAL_LOG_FILTER.into()),
            )?;
            runtime()?.block_on(super::switchover::rejoin(&args, &mut out))?;
        }
        Command::Recopy(args) => runtime()?.block_on(super::recopy(&args, &mut out))?,
        Command::Log(tool) => {
            start_logging(&std::env::var("RUST_LOG").unwrap_or_else(|_| "warn".into()))?;
            runtime()?.block_on(super::log::log(&tool, &mut out))?;
        }
        Command::Source(command) => {
            start_logging(&std::env::var("RUST_LOG").unwrap_or_else(|_| "warn".into()))?;
            match command {
                SourceCommand::Drop(args) => {
                    runtime()?.block_on(super::drop_slots(&args, &mut out))?
                }
                SourceCommand::Retire(args) => {
                    runtime()?.block_on(retire::retire(&args, &mut out))?
                }
                SourceCommand::Forget(args) => retire::forget(&args, &mut out)?,
            }
        }
        Command::Verify(args) => {
            let equal = runtime()?.block_on(super::verify(&args, &mut out))?;
            return Ok(if equal { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
    }
    out.flush()?;
    Ok(ExitCode::SUCCESS)
}

async fn run_bench(bench: Bench, out: &mut (impl io::Write + Send)) -> io::Result<()> {
    match bench {
        Bench::Race(args) => bench::race::race(&args, out).await,
        Bench::Torn(args) => bench::torn::torn(&args, out).await,
        Bench::Servers(args) => bench::servers::servers(&args, out).await,
        Bench::Sessions(args) => Box::pin(bench::sessions::sessions(&args, out)).await,
        Bench::Clusters(args) => Box::pin(bench::clusters::clusters(&args, out)).await,
        Bench::Failover(args) => Box::pin(bench::failover::failover(&args, out)).await,
        Bench::Changes(args) => Box::pin(bench::changes::changes(&args, out)).await,
        Bench::Impact(args) => Box::pin(bench::impact::impact(&args, out)).await,
        Bench::Markers(args) => bench::markers::markers(&args, out).await,
        #[cfg(feature = "sql")]
        Bench::Console(args) => bench::console::console(&args, out).await,
        Bench::Embedded(args) => bench::embedded::embedded(&args, out, spawn_worker).await,
        Bench::Tablet(args) => Box::pin(bench::tablet::tablet(&args, out, spawn_worker)).await,
        Bench::Cdc(args) => bench::cdc::cdc(&args, out, spawn_worker).await,
        Bench::Copy(args) => bench::copy::copy(&args, out).await,
        #[cfg(feature = "shared-log")]
        Bench::Log(args) => bench::log::log(&args, out).await,
        Bench::Takeover(args) => Box::pin(bench::takeover::takeover(&args, out)).await,
        Bench::Scale(args) => bench::scale::scale(&args, out).await,
    }
}

/// Runs a storage worker on its own thread.
pub(super) fn spawn_worker(worker: Worker) -> io::Result<()> {
    std::thread::Builder::new().name(worker.name()).spawn(|| worker.run()).map(|_| ())
}

fn start_logging(filter: &str) -> Result<(), CommandError> {
    telemetry::start(filter, false).map_err(CommandError::of)
}

fn runtime() -> Result<Runtime, CommandError> {
    Builder::new_multi_thread().enable_all().build().map_err(|error| {
        CommandError::Failed(format!("could not start the async runtime: {error}"))
    })
}
