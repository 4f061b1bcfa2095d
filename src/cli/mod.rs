//! The command line: what people and scripts call.
//!
//! Exit codes: 0 done; 1 failed, differs, unknown transaction or not ready; 2 usage; 64 bad configuration. With
//! `--format json` standard output carries JSON and nothing else; everything else goes to standard error.

mod ask;
mod check;
mod commands;
mod components;
mod cut;
mod data_dir;
mod import;
mod log;
mod program;
mod run;
mod signals;
mod source;
mod tablet;
mod verify;
mod version;

pub use crate::admin::Format;
pub use ask::{explain, log_level, recopy, retry, scan, skip, status, top, trim};
pub use check::check;
pub use program::program;
pub use run::run;
pub use source::drop_slots;
pub use tablet::tablet;
pub use verify::verify;

use crate::access::{Address, ClientFiles, ClientKeys};
use crate::admin::scan::ScanAt;
use crate::bench::Bench;
use crate::config::Faults;
use crate::demo::DemoArgs;
use crate::proto::admin::ServerPosition;
use crate::source::postgres::decoding::frame::parse_lsn;
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The exit code of a configuration with faults (sysexits' EX_USAGE; 2 is a wrong command line).
pub const BAD_CONFIGURATION: u8 = 64;

const FIRST_STEPS: &str = "To begin: untorn config > untorn.toml, edit it, untorn check --connect, untorn run.
The manual is the folder docs of untorn's sources; start with quickstart.md.";

/// Replicates PostgreSQL servers into one consistent replica: a transaction shows as a whole, or not at all.
#[derive(Parser, Debug)]
#[command(name = "untorn", version, arg_required_else_help = true, after_help = FIRST_STEPS)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show a source, a replica and an auditor in one process, without set-up
    Demo(DemoArgs),
    /// Run the daemon. SIGTERM finishes what is under way; a second one ends it at once
    Run(ConfigArgs),
    /// Run a tablet server, which stores replica tablets for a daemon elsewhere
    Tablet(ConfigArgs),
    /// Check a configuration, and with --connect the servers: all errors at once, with the SQL that fixes them
    Check(CheckArgs),
    /// Show what each stream does, and how far readers are behind
    Status(WaitArgs),
    /// Show the status live
    Top(StatusArgs),
    /// Explain why a transaction waits, and for what
    Explain(ExplainArgs),
    /// Print all rows of a table, as of one moment
    Scan(ScanArgs),
    /// Copy tables again from their servers, while replication continues
    Recopy(RecopyArgs),
    /// Skip a transaction that the replica refuses, or accept a difference that status reports
    Skip(SkipArgs),
    /// Try again at once whatever was refused or has stopped
    Retry(AdminArgs),
    /// Collect old versions of the tables of one's own now, and tell what keeps the rest
    Trim(StatusArgs),
    /// Measure untorn beside a baseline, in one run
    #[command(subcommand)]
    Bench(Bench),
    /// Show or change what a running daemon logs
    LogLevel(LogLevelArgs),
    /// Compare the replica with its sources, row by row, under load
    Verify(VerifyArgs),
    /// Keep what restores the backups of all source servers to one moment
    Cut(cut::CutArgs),
    /// Print, verify or move the transaction log
    #[command(subcommand)]
    Log(log::LogTool),
    /// Manage what untorn keeps at the source servers
    #[command(subcommand)]
    Source(SourceCommand),
    /// Print a sample configuration with every key, or one made from PgDog's: untorn config > untorn.toml
    Config(import::ImportArgs),
    /// Print completions for a shell
    Completions {
        #[arg(value_name = "SHELL")]
        shell: Shell,
    },
    /// Print the manual page: untorn man | man -l -
    Man,
    /// Print the version, commit, features and storage formats
    Version,
}

/// What to do at the source's servers.
#[derive(Subcommand, Debug)]
pub enum SourceCommand {
    /// Drop untorn's replication slots, because it will not run again or a server is removed
    Drop(SourceDropArgs),
}

/// Where the daemon is.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    /// The daemon's admin address
    #[arg(long, value_name = "URL", env = "UNTORN_ADMIN", default_value = "http://127.0.0.1:7100")]
    pub admin: String,
    /// Authorities of the daemon's certificate (PEM), for an https address
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_CA", requires_all = ["tls_cert", "tls_key"])]
    pub tls_ca: Option<PathBuf>,
    /// The certificate to show to it (PEM)
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_CERT", requires = "tls_ca")]
    pub tls_cert: Option<PathBuf>,
    /// That certificate's private key (PEM)
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_KEY", requires = "tls_ca")]
    pub tls_key: Option<PathBuf>,
    /// The name that the daemon's certificate must have; the address' host by default
    #[arg(long, value_name = "NAME", env = "UNTORN_TLS_SERVER_NAME")]
    pub tls_server_name: Option<String>,
}

impl AdminArgs {
    /// Where the daemon is, with the certificates to reach it. Those in the environment do not get into the way of a
    /// daemon that is reached without.
    fn address(&self) -> Result<Address, CommandError> {
        let https = self.admin.starts_with("https://");
        let keys = match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(ca), Some(cert), Some(key)) if https => Some(ClientFiles {
                section: "--tls".into(),
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
                server_name: self.tls_server_name.clone(),
            }),
            _ if https => {
                let what = "needs --tls-ca, --tls-cert and --tls-key (or UNTORN_TLS_CA, …)";
                return Err(CommandError::Failed(format!("{} {what}", self.admin)));
            }
            _ => None,
        };
        let keys = keys.map(ClientKeys::load).transpose().map_err(CommandError::of)?;
        let scheme = if self.admin.contains("://") { "" } else { "http://" };
        Ok(Address::new(&format!("{scheme}{}", self.admin), keys.map(Arc::new)))
    }
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    crate::config::value::duration(text).ok_or("write a duration with its unit, as in 30s or 5m")
}

fn server_position(text: &str) -> Result<ServerPosition, &'static str> {
    let (server, lsn) = text.split_once('=').unwrap_or(("", text));
    let position =
        parse_lsn(lsn).ok_or("write it as in shard-a=0/1A2B3C8, with the server's pg_current_wal_insert_lsn()")?;
    Ok(ServerPosition { server: server.trim().to_owned(), position })
}

/// Where a configuration is looked for if none is named.
fn usual_file() -> PathBuf {
    let here = PathBuf::from("untorn.toml");
    if here.exists() { here } else { PathBuf::from("/etc/untorn/untorn.toml") }
}

/// A command that a configuration rules.
#[derive(Args, Debug)]
pub struct ConfigArgs {
    /// The configuration file [default: untorn.toml here, else /etc/untorn/untorn.toml]
    #[arg(short, long, value_name = "FILE", env = "UNTORN_CONFIG", default_value_os_t = usual_file(), hide_default_value = true)]
    pub config: PathBuf,
}

/// `untorn check`.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// The configuration file [default: untorn.toml here, else /etc/untorn/untorn.toml]
    #[arg(short, long, value_name = "FILE", env = "UNTORN_CONFIG", default_value_os_t = usual_file(), hide_default_value = true)]
    pub config: PathBuf,
    /// Also ask the servers that it names
    #[arg(long)]
    pub connect: bool,
    /// Lines, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn status`.
#[derive(Args, Debug)]
pub struct WaitArgs {
    #[command(flatten)]
    pub status: StatusArgs,
    /// Return once every stream runs and readers see what was committed before; until then, say on standard error what is missing
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up after this time, as in 30s or 5m, and exit with 1. Without it, --wait waits also while a stream is stopped
    /// at an error
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = duration)]
    pub timeout: Option<Duration>,
}

/// `untorn top`, and what `untorn status` shares with it.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// A table, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn log-level`.
#[derive(Args, Debug)]
pub struct LogLevelArgs {
    /// The new log filter until the daemon stops, as in info,untorn::source=debug; without it, print the current one
    #[arg(value_name = "FILTER")]
    pub filter: Option<String>,
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// `untorn explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// untorn's id, the source's id (a gid), or SERVER:xid; all transactions that match are printed
    #[arg(value_name = "TXN")]
    pub transaction: String,
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Sentences, or one JSON object a line
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn recopy`.
#[derive(Args, Debug)]
#[command(group(clap::ArgGroup::new("what").required(true).multiple(true).args(["tablet", "table"])))]
pub struct RecopyArgs {
    /// Only from this source server; without --table all of its tables. A CDC source is copied from all of its tablets
    #[arg(long = "server", visible_alias = "tablet", value_name = "NAME")]
    pub tablet: Option<String>,
    /// Only this table; without --server from every source server that has it
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub table: Option<String>,
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Lines, or one JSON object a line
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// How rows are printed.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowFormat {
    /// One JSON object a line.
    Json,
    /// As COPY writes it.
    Csv,
}

/// `untorn scan`.
#[derive(Args, Debug)]
pub struct ScanArgs {
    /// The table
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub table: String,
    /// The read point: safe (complete in the source's order), latest (with a CDC source, earlier transactions may be missing), a time
    /// such as '2026-12-23 08:40:11.5+01' (UTC if it has no offset), or a hybrid time
    #[arg(long, default_value = "safe", value_name = "safe|latest|TIME")]
    pub at: ScanAt,
    /// Wait until what a source server had committed up to this WAL position is visible; may be given several times
    #[arg(long, value_name = "SERVER=LSN", value_parser = server_position)]
    pub after: Vec<ServerPosition>,
    /// With --after: give up after this time, and exit with 1
    #[arg(long, value_name = "DURATION", default_value = "30s", requires = "after", value_parser = duration)]
    pub timeout: Duration,
    /// Add each row's commit time, `_hybrid_time`; null at a PostgreSQL replica, which keeps none
    #[arg(long)]
    pub with_time: bool,
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// JSON objects, or CSV as PostgreSQL's COPY writes it
    #[arg(long, value_enum, default_value = "json")]
    pub format: RowFormat,
}

/// `untorn skip`.
#[derive(Args, Debug)]
pub struct SkipArgs {
    /// untorn's id, the source's id (a gid), or SERVER:xid of the refused transaction
    #[arg(value_name = "TXN", required_unless_present = "table")]
    pub transaction: Option<String>,
    /// Accept that this table has left the publication or lacks changes, as status reports; '*' for all
    #[arg(long, value_name = "NAME", conflicts_with = "transaction")]
    pub table: Option<String>,
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// `untorn source drop`.
#[derive(Args, Debug)]
pub struct SourceDropArgs {
    /// The configuration file [default: untorn.toml here, else /etc/untorn/untorn.toml]
    #[arg(short, long, value_name = "FILE", env = "UNTORN_CONFIG", default_value_os_t = usual_file(), hide_default_value = true)]
    pub config: PathBuf,
    /// Only this source server's slot
    #[arg(long = "server", visible_alias = "tablet", value_name = "NAME")]
    pub tablet: Option<String>,
    /// Drop a slot that is in use, and disconnect its reader
    #[arg(long)]
    pub force: bool,
    /// Lines, or a JSON object a line
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn verify`.
#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// Only this table; may be given several times
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub table: Vec<String>,
    /// Keep each table's result in this file, and skip those that it says are equal
    #[arg(long, value_name = "FILE")]
    pub resume: Option<PathBuf>,
    /// The daemon's configuration file, in place of its admin address
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Where the daemon is.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Lines, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// Why a command did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The configuration has faults.
    #[error(transparent)]
    Configuration(#[from] Faults),
    /// Anything else.
    #[error("{0}")]
    Failed(String),
}

impl CommandError {
    /// What an error says by itself.
    pub(crate) fn of(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }

    /// What the process exits with.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Configuration(_) => BAD_CONFIGURATION,
            Self::Failed(_) => 1,
        }
    }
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
    fn a_read_point_is_checked_before_anything_is_asked() {
        let cli = |at: &str| Cli::try_parse_from(["untorn", "scan", "--table", "public.t", "--at", at]);
        assert!(cli("latest").is_ok() && cli("7").is_ok() && cli("2026-12-23T07:40:11Z").is_ok());
        assert_eq!(cli("noon").unwrap_err().exit_code(), 2);
    }

    #[test]
    fn a_timeout_is_one_of_waiting() {
        let cli = |words: &[&str]| Cli::try_parse_from(["untorn", "status"].iter().chain(words));
        assert!(cli(&["--wait", "--timeout", "30s"]).is_ok());
        assert!(cli(&["--timeout", "30s"]).is_err() && cli(&["--wait", "--timeout", "30"]).is_err());
    }
}
