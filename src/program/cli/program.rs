//! The program's entry point: parses the command line, runs the command, and turns its result into
//! an exit code.

use crate::command_line::{Cli, Command};
use crate::commands::{
    check, config, cut, init, log, promote, repair, run, scan, source, status, switchover,
    uninstall, verify, version,
};
use crate::error::CommandError;
use crate::runtime::{block_on, start_logging};
use crate::{documentation, help};
use clap::FromArgMatches;
use std::io::{self, Write};
use std::process::ExitCode;
use untorn_tools::bench;

/// Runs the command given on the command line, and returns the exit code. `revision` is the commit
/// that the program was built from.
pub fn program(revision: &str) -> ExitCode {
    // Two crypto providers are linked, so rustls cannot choose one by itself. This fails only if
    // one is already installed.
    let _ = untorn_api::access::crypto_provider().install_default();

    let cli =
        Cli::from_arg_matches(&help::command().get_matches()).unwrap_or_else(|error| error.exit());
    match execute(cli.command, revision) {
        Ok(exit_code) => exit_code,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(error.exit_code())
        }
    }
}

fn execute(command: Command, revision: &str) -> Result<ExitCode, CommandError> {
    // Dropping the buffer flushes it, so a command's output precedes its error.
    let out = &mut io::BufWriter::new(io::stdout());
    match command {
        Command::Demo(args) => return run::demo(args),
        Command::Init(args) => block_on(init::init(&args, out))?,
        Command::Config(args) => config::config(&args, out)?,
        Command::Check(args) => block_on(check::check(&args, out))?,
        Command::Uninstall(args) => block_on(uninstall::uninstall(&args, out))?,

        Command::Run(args) => run::daemon(&args)?,
        Command::Tablet(args) => run::tablet_server(&args)?,

        Command::Status(args) => block_on(status::status(&args, out))?,
        Command::Top(args) => block_on(status::top(&args))?,
        Command::Explain(args) => block_on(status::explain(&args, out))?,
        Command::Verify(args) => {
            let is_equal = block_on(verify::verify(&args, out))?;
            return Ok(if is_equal { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Scan(args) => block_on(scan::scan(&args, out))?,
        Command::Token(args) => status::token(&args, out)?,
        Command::LogLevel(args) => block_on(status::log_level(&args, out))?,

        Command::Retry(args) => block_on(repair::retry(&args, out))?,
        Command::Skip(args) => block_on(repair::skip(&args, out))?,
        Command::Recopy(args) => block_on(repair::recopy(&args, out))?,

        Command::Switchover(args) => switchover::switchover(&args, out)?,
        Command::Promote(args) => block_on(promote::promote(&args, out))?,
        Command::Rejoin(args) => switchover::rejoin(&args, out)?,

        Command::Cut(args) => block_on(cut::cut(&args, out))?,
        Command::Source(command) => {
            start_logging("warn")?;
            block_on(source::run(&command, out))?;
        }
        Command::Log(command) => {
            start_logging("warn")?;
            block_on(log::run(&command, out))?;
        }
        Command::Trim(args) => block_on(repair::trim(&args, out))?,

        Command::Bench(benchmark) => {
            let running = bench::run(benchmark, out);
            block_on(async { running.await.map_err(CommandError::other) })?;
        }
        Command::Completions { shell } => documentation::completions(shell, out)?,
        Command::Man => documentation::manual(out)?,
        Command::Version => write!(out, "{}", version::describe(revision))?,
    }
    out.flush()?;
    Ok(ExitCode::SUCCESS)
}
