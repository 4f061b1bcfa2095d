//! The list of the commands. The first line of each one's comment is its summary in `untorn
//! --help`, where `help.rs` assigns it to a group.

use crate::args::{AdminArgs, ConfigArgs};
use crate::commands::{
    check, config, cut, init, log, promote, repair, run, scan, source, status, switchover,
    uninstall, verify,
};
use crate::examples;
use clap::{Parser, Subcommand};
use clap_complete::Shell;
use untorn_tools::bench::Bench;
use untorn_tools::demo::DemoArgs;

/// Replicates PostgreSQL servers into one consistent replica, where every transaction becomes
/// visible atomically.
#[derive(Parser, Debug)]
#[command(name = "untorn", version, arg_required_else_help = true)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Try untorn without any setup
    ///
    /// By default, it runs a simulated source, a replica and an auditor in one process.
    Demo(DemoArgs),
    /// Set up the servers, and write a configuration
    ///
    /// It creates roles, publications and the replica's schema. It shows its plan and asks first.
    #[command(after_help = examples::INIT)]
    Init(Box<init::InitArgs>),
    /// Print a sample configuration, or convert PgDog's
    ///
    /// The sample has every key. Save it with: untorn config > untorn.toml
    Config(config::ImportArgs),
    /// Check a configuration and, with --connect, its servers
    ///
    /// It reports all errors at once, with the SQL that fixes them.
    #[command(after_help = examples::CHECK)]
    Check(check::CheckArgs),
    /// Remove untorn from the servers, and keep the data
    ///
    /// It shows its SQL and asks first.
    #[command(after_help = examples::UNINSTALL)]
    Uninstall(uninstall::UninstallArgs),
    /// Run the daemon
    ///
    /// SIGTERM stops it after the work in progress; a second one stops it immediately.
    #[command(after_help = examples::RUN)]
    Run(run::RunArgs),
    /// Run a tablet server, which stores rows for a remote daemon
    Tablet(ConfigArgs),
    /// Show the state of each stream, and the replication lag
    #[command(after_help = examples::STATUS)]
    Status(status::WaitArgs),
    /// Show a live view of the status
    Top(status::StatusArgs),
    /// Explain what a transaction is waiting for
    #[command(after_help = examples::EXPLAIN)]
    Explain(status::ExplainArgs),
    /// Compare the replica with its sources while writes continue
    #[command(after_help = examples::VERIFY)]
    Verify(verify::VerifyArgs),
    /// Print all rows of a table from one consistent snapshot
    #[command(after_help = examples::SCAN)]
    Scan(scan::ScanArgs),
    /// Show or change the log filter of a running daemon
    LogLevel(status::LogLevelArgs),
    /// Print the daemon's token, which is also the console's password
    ///
    /// Whoever has it can read every row, and run every command.
    Token(AdminArgs),
    /// Immediately retry everything that was rejected or has stopped
    Retry(AdminArgs),
    /// Skip a rejected transaction, or accept a reported difference
    #[command(after_help = examples::SKIP)]
    Skip(repair::SkipArgs),
    /// Copy tables again while replication continues
    #[command(after_help = examples::RECOPY)]
    Recopy(repair::RecopyArgs),
    /// Make the replica the primary without loss, and replicate back
    #[command(after_help = examples::SWITCHOVER)]
    Switchover(switchover::SwitchoverArgs),
    /// End replication, so that applications can write to the replica
    ///
    /// This needs a PostgreSQL replica, and cannot be undone.
    #[command(after_help = examples::PROMOTE)]
    Promote(promote::PromoteArgs),
    /// Make the old primary the replica after a promotion
    ///
    /// It first saves the old primary's commits that never reached the new one.
    #[command(after_help = examples::REJOIN)]
    Rejoin(switchover::RejoinArgs),
    /// Save a point to which all sources can be restored together
    ///
    /// A consistent cut lets you restore the backups of all source servers to the same point in
    /// time.
    #[command(after_help = examples::CUT)]
    Cut(cut::CutArgs),
    /// Manage untorn's replication slots on the source servers
    #[command(subcommand)]
    Source(source::SourceCommand),
    /// Print, verify or move the transaction log
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Remove old row versions of local tables now
    ///
    /// It also reports what retains the remaining versions.
    Trim(status::StatusArgs),
    /// Benchmark untorn against a baseline in a single run
    #[command(subcommand)]
    Bench(Bench),
    /// Print shell completions
    Completions {
        #[arg(value_name = "SHELL")]
        shell: Shell,
    },
    /// Print the manual page: untorn man | man -l -
    Man,
    /// Print the version, commit, features and storage formats
    Version,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_read_point_is_validated_before_any_request() {
        let cli =
            |at: &str| Cli::try_parse_from(["untorn", "scan", "--table", "public.t", "--at", at]);
        assert!(cli("latest").is_ok() && cli("7").is_ok() && cli("2026-12-23T07:40:11Z").is_ok());
        assert_eq!(cli("noon").unwrap_err().exit_code(), 2);
    }

    #[test]
    fn timeout_requires_wait_and_a_unit() {
        let cli = |args: &[&str]| Cli::try_parse_from(["untorn", "status"].iter().chain(args));
        assert!(cli(&["--wait", "--timeout", "30s"]).is_ok());
        assert!(
            cli(&["--timeout", "30s"]).is_err() && cli(&["--wait", "--timeout", "30"]).is_err()
        );
    }
}
