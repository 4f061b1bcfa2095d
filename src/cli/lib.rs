//! The command-line interface.
//!
//! **Owns** the commands, which assemble a daemon from the other crates. **Uses** any of them.
//!
//! Exit codes: 0 for success; 1 for a failure, a difference, an unknown transaction or a daemon
//! that is not ready; 2 for a usage error; 64 for an invalid configuration. With `--format json`,
//! standard output carries only JSON, and everything else goes to standard error.

mod administrator;
mod certificates;
mod check;
mod commands;
mod components;
mod confirm;
mod cut;
mod daemon;
mod data_dir;
mod direction;
mod import;
mod init;
mod kubernetes_secret;
mod limits;
mod log;
mod program;
mod promote;
mod remote;
mod run;
mod signals;
mod source;
mod staging;
mod switchover;
mod tablet;
mod uninstall;
mod verify;
mod version;

pub use check::check;
pub use confirm::ConfirmArgs;
pub use daemon::AdminArgs;
pub use program::program;
pub use remote::{explain, log_level, recopy, retry, scan, skip, status, top, trim};
pub use run::run;
pub use source::drop_slots;
pub use tablet::tablet;
pub use untorn_daemon::admin::Format;
pub use verify::verify;

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Uri;
use untorn_api::proto::admin::ServerPosition;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_daemon::admin::scan::ScanAt;
use untorn_daemon::config::ConfigErrors;
use untorn_tools::bench::Bench;
use untorn_tools::demo::DemoArgs;

/// The exit code for an invalid configuration (`EX_USAGE` in sysexits). A usage error on the
/// command line is 2.
pub const BAD_CONFIGURATION: u8 = 64;

const SYSTEM_CONFIG_FILE: &str = "/etc/untorn/untorn.toml";

const FIRST_STEPS: &str =
    "To get started: untorn init SOURCE_URL... --to REPLICA_URL, then untorn run.
The manual is in the docs directory of untorn's source code; start with README.md.";

/// Replicates PostgreSQL servers into one consistent replica, where every transaction becomes
/// visible atomically.
#[derive(Parser, Debug)]
#[command(name = "untorn", version, arg_required_else_help = true, after_help = FIRST_STEPS)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a demo with a source, a replica and an auditor in one process; needs no setup
    Demo(DemoArgs),
    /// Set up roles, publications, the replica's schema and a configuration. Shows its plan and asks first
    Init {
        #[command(flatten)]
        secret: kubernetes_secret::SecretArgs,
        #[command(flatten)]
        args: init::InitArgs,
    },
    /// Remove what untorn has created on the servers, and keep the replicated data. Shows its SQL and asks first
    Uninstall {
        #[command(flatten)]
        secret: kubernetes_secret::SecretArgs,
        #[command(flatten)]
        args: uninstall::UninstallArgs,
    },
    /// Run the daemon. SIGTERM stops it after the work in progress; a second one stops it
    /// immediately
    Run(RunArgs),
    /// Run a tablet server, which stores replica tablets for a remote daemon
    Tablet(ConfigArgs),
    /// Check a configuration and, with --connect, its servers. Reports all errors at once, with the
    /// SQL that fixes them
    Check(CheckArgs),
    /// Show the state of each stream, and the replication lag
    Status(WaitArgs),
    /// Show a live view of the status
    Top(StatusArgs),
    /// Explain what a transaction is waiting for
    Explain(ExplainArgs),
    /// Print all rows of a table from one consistent snapshot
    Scan(ScanArgs),
    /// Copy tables again from their source servers while replication continues
    Recopy(RecopyArgs),
    /// Skip a transaction that the replica rejects, or accept a difference that status reports
    Skip(SkipArgs),
    /// Immediately retry everything that was rejected or has stopped
    Retry(AdminArgs),
    /// Garbage-collect old row versions of local tables now, and report what retains the rest
    Trim(StatusArgs),
    /// Benchmark untorn against a baseline in a single run
    #[command(subcommand)]
    Bench(Bench),
    /// Show or change the log filter of a running daemon
    LogLevel(LogLevelArgs),
    /// Compare the replica with its sources, row by row, while writes continue
    Verify(VerifyArgs),
    /// Save a consistent cut, for restoring the backups of all source servers to the same point in
    /// time
    Cut(cut::CutArgs),
    /// End replication for good, so that applications can write to the PostgreSQL replica
    Promote(promote::PromoteArgs),
    /// Make the PostgreSQL replica the primary without loss, and replicate back to its sources
    Switchover(switchover::SwitchoverArgs),
    /// After a promotion: save the old primary's lost commits, and make it the replica
    Rejoin(switchover::RejoinArgs),
    /// Print, verify or move the transaction log
    #[command(subcommand)]
    Log(log::LogTool),
    /// Manage untorn's replication slots on the source servers
    #[command(subcommand)]
    Source(SourceCommand),
    /// Print a sample configuration with every key, or one converted from PgDog's: untorn config >
    /// untorn.toml
    Config(import::ImportArgs),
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

/// The operations on source servers.
#[derive(Subcommand, Debug)]
pub enum SourceCommand {
    /// Drop untorn's replication slots, when retiring untorn or removing a server
    Drop(SourceDropArgs),
    /// Drop only the slots that this installation created, once its daemons have exited. Drops none
    /// unless every server responds
    Retire(SourceRetireArgs),
    /// Stop trying to drop the slot of a server that was removed from the configuration
    Forget(SourceForgetArgs),
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    untorn_daemon::config::value::duration(text)
        .ok_or("expected a duration with a unit, such as 30s or 5m")
}

fn server_position(text: &str) -> Result<ServerPosition, &'static str> {
    let (server, lsn) = text.split_once('=').unwrap_or(("", text));
    let position = parse_lsn(lsn).ok_or(
        "expected SERVER=LSN, such as shard-a=0/1A2B3C8; get the LSN from the server's \
         pg_current_wal_insert_lsn()",
    )?;
    Ok(ServerPosition { server: server.trim().to_owned(), position })
}

fn http_url(text: &str) -> Result<Uri, &'static str> {
    let is_valid = |url: &Uri| url.scheme_str() == Some("http") && url.port().is_some();
    text.parse().ok().filter(is_valid).ok_or("expected http://host:port")
}

/// Returns the configuration file to use if none is given.
fn default_config_file() -> PathBuf {
    let local = PathBuf::from("untorn.toml");
    if local.exists() { local } else { PathBuf::from(SYSTEM_CONFIG_FILE) }
}

/// The arguments of a command that reads a configuration file.
#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// The configuration file [default: ./untorn.toml, else /etc/untorn/untorn.toml]
    #[arg(
        short,
        long,
        value_name = "FILE",
        env = "UNTORN_CONFIG",
        default_value_os_t = default_config_file(),
        hide_default_value = true
    )]
    pub config: PathBuf,
}

/// `untorn run`. The Helm chart sets these options in the environment, where an older image ignores
/// them.
#[derive(Args, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// Remember the source servers, and drop a server's slot once it is no longer configured
    #[arg(long, env = "UNTORN_DROP_REMOVED_SLOTS")]
    pub drop_removed_slots: bool,
    /// For the Helm chart without volumes: the slots of removed servers, as in slots.json
    #[arg(long, value_name = "JSON", env = "UNTORN_REMOVED_SLOTS", hide = true)]
    pub removed_slots: Option<String>,
    /// For the Helm chart: wait until the configuration file exists
    #[arg(long, env = "UNTORN_AWAIT_CONFIG", hide = true)]
    pub await_config: bool,
    /// Do not start while a tablet server behind this metrics address runs an older version
    #[arg(long, value_name = "URL", env = "UNTORN_AFTER_TABLETS", value_parser = http_url)]
    pub after_tablets: Option<Uri>,
    /// While leading, make this Kubernetes Service select the pod
    #[arg(long, value_name = "NAME", env = "UNTORN_LEADER_SERVICE", requires = "pod")]
    pub leader_service: Option<String>,
    /// With --leader-service: this pod's name
    #[arg(long, value_name = "NAME", env = "UNTORN_POD")]
    pub pod: Option<String>,
    /// With --leader-service: the directory with the service account's files
    #[arg(
        long,
        value_name = "DIR",
        env = "UNTORN_SERVICE_ACCOUNT",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    pub service_account: PathBuf,
}

/// `untorn check`.
#[derive(Args, Debug)]
pub struct CheckArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// Also connect to the configured servers and check them
    #[arg(long)]
    pub connect: bool,
    /// Check from another machine: instead of this one's directory and ports, check that the daemon
    /// with this metrics address is replicating
    #[arg(long, value_name = "URL", value_parser = http_url)]
    pub daemon: Option<Uri>,
    /// With --daemon: how long to wait for that
    #[arg(long, value_name = "DURATION", default_value = "30s", requires = "daemon", value_parser = duration)]
    pub timeout: Duration,
    /// Output format: text, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn status`.
#[derive(Args, Debug)]
pub struct WaitArgs {
    #[command(flatten)]
    pub status: StatusArgs,
    /// Wait until every stream is running and earlier commits are visible to readers; meanwhile,
    /// print what is missing to standard error
    #[arg(long)]
    pub wait: bool,
    /// With --wait: exit with 1 after this time, such as 30s or 5m. Without a timeout, --wait keeps
    /// waiting even while a stream is stopped at an error
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = duration)]
    pub timeout: Option<Duration>,
}

/// The arguments of `untorn top`, which `untorn status` and `untorn trim` share.
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format: text, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn log-level`.
#[derive(Args, Debug)]
pub struct LogLevelArgs {
    /// The new log filter, such as info,untorn::source=debug; lasts until the daemon stops. If
    /// omitted, print the current filter
    #[arg(value_name = "FILTER")]
    pub filter: Option<String>,
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// `untorn explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// untorn's ID, the source's ID (a gid), or SERVER:xid; all matching transactions are printed
    #[arg(value_name = "TXN")]
    pub transaction: String,
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format: text, or one JSON object per line
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn recopy`.
#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("what").required(true).multiple(true).args(["tablet", "table", "all"]))
)]
pub struct RecopyArgs {
    /// Copy only from this source server: all its tables, unless --table is given. A CDC source is
    /// always copied from all its tablets
    #[arg(long = "server", visible_alias = "tablet", value_name = "NAME")]
    pub tablet: Option<String>,
    /// Copy only this table: from every source server that has it, unless --server is given
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub table: Option<String>,
    /// Rebuild the replica, after losing the data directory or restoring a server: create new slots,
    /// copy every table, and replace all its rows in one step. Readers see the old rows until then
    #[arg(long, conflicts_with_all = ["tablet", "table"])]
    pub all: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format: text, or one JSON object per line
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// The output format for rows.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowFormat {
    /// One JSON object per line.
    Json,
    /// CSV, as PostgreSQL's COPY writes it.
    Csv,
}

/// `untorn scan`.
#[derive(Args, Debug)]
pub struct ScanArgs {
    /// The table to print
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub table: String,
    /// The read point: safe (complete in the source's order), latest (with a CDC source, earlier
    /// transactions may be missing), a time such as '2026-12-23 08:40:11.5+01' (UTC if it has no
    /// offset), or a hybrid time
    #[arg(long, default_value = "safe", value_name = "safe|latest|TIME")]
    pub at: ScanAt,
    /// Wait until everything that a source server committed up to this WAL position is visible; may
    /// be repeated
    #[arg(long, value_name = "SERVER=LSN", value_parser = server_position)]
    pub after: Vec<ServerPosition>,
    /// With --after: exit with 1 after this time
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "30s",
        requires = "after",
        value_parser = duration
    )]
    pub timeout: Duration,
    /// Add each row's commit time as `_hybrid_time`; null for a PostgreSQL replica, which does not
    /// store it
    #[arg(long)]
    pub with_time: bool,
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format: JSON objects, or CSV as PostgreSQL's COPY writes it
    #[arg(long, value_enum, default_value = "json")]
    pub format: RowFormat,
}

/// `untorn skip`.
#[derive(Args, Debug)]
pub struct SkipArgs {
    /// The rejected transaction: untorn's ID, the source's ID (a gid), or SERVER:xid
    #[arg(value_name = "TXN", required_unless_present = "table")]
    pub transaction: Option<String>,
    /// Accept that this table was removed from the publication or lacks changes, as status reports;
    /// '*' for all tables
    #[arg(long, value_name = "NAME", conflicts_with = "transaction")]
    pub table: Option<String>,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// `untorn source drop`.
#[derive(Args, Debug)]
pub struct SourceDropArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// Drop only this source server's slot
    #[arg(long = "server", visible_alias = "tablet", value_name = "NAME")]
    pub tablet: Option<String>,
    /// Drop a slot even if it is in use, and disconnect its reader
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// Output format: text, or one JSON object per line
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// `untorn source retire`.
#[derive(Args, Debug)]
pub struct SourceRetireArgs {
    /// For the Helm chart without volumes: the slots of removed servers, as in slots.json
    #[arg(long, value_name = "JSON", env = "UNTORN_REMOVED_SLOTS", hide = true)]
    pub removed_slots: Option<String>,
    #[command(flatten)]
    pub config: ConfigArgs,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// How long to wait until the daemons and their sessions have ended
    #[arg(long, value_name = "DURATION", default_value = "90s", value_parser = duration)]
    pub timeout: Duration,
}

/// `untorn source forget`.
#[derive(Args, Debug)]
pub struct SourceForgetArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// The removed source server
    #[arg(long, value_name = "NAME")]
    pub server: String,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// `untorn verify`.
#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// Compare the schemas instead of the rows, without the daemon
    #[arg(long, conflicts_with_all = ["table", "resume"])]
    pub schema: bool,
    /// Verify only this table; may be repeated
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub table: Vec<String>,
    /// Save each table's result in this file, and skip the tables that it records as equal
    #[arg(long, value_name = "FILE")]
    pub resume: Option<PathBuf>,
    /// The connection to the daemon.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format: text, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The configuration has errors.
    #[error(transparent)]
    Configuration(#[from] ConfigErrors),
    /// The entries to read no longer exist.
    #[error(
        "the leader trimmed the transaction log while it was being read; run the command again"
    )]
    Trimmed,
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

impl From<untorn_core::problem::Problem> for CommandError {
    fn from(problem: untorn_core::problem::Problem) -> Self {
        Self::of(problem)
    }
}

impl CommandError {
    /// Returns a function that adds a file's path to an error about it.
    pub(crate) fn in_file(path: &std::path::Path) -> impl Fn(std::io::Error) -> Self {
        move |error| Self::Failed(format!("{}: {error}", path.display()))
    }

    /// Creates a failure with the message of `error`.
    pub(crate) fn of(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }

    /// Returns the process's exit code for this error.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Configuration(_) => BAD_CONFIGURATION,
            Self::Trimmed | Self::Failed(_) => 1,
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
