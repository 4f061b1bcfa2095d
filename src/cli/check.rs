//! `untorn check`.

mod daemon;
mod log;
mod ports;
mod shared_log;

use super::components::{source_targets, tablet_names};
use super::data_dir::{self, DataDirOwner};
use super::{CheckArgs, CommandError, Format, direction};
use log::LogReadError;
use serde::Serialize;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use untorn_core::coordinator::Coordinator;
use untorn_daemon::admin::connect::{self, ConnectReport};
use untorn_daemon::config::{
    self, ConfigErrors, Configuration, ConsoleConfig, DaemonConfig, LeaderConfig, ReplicaConfig,
    SourceConfig,
};
use untorn_txn_log::{EngineConfig, Hazard};

/// The JSON output.
#[derive(Serialize)]
struct CheckReport<'a> {
    ok: bool,
    faults: &'a ConfigErrors,
    warnings: &'a ConfigErrors,
    servers: &'a [String],
    /// A description of the daemon that is running with this configuration, or null if there is
    /// none.
    runs: Option<&'a str>,
    /// A summary of the configuration, or null if it cannot be read.
    summary: Option<&'a str>,
}

/// What `run` would encounter on this machine.
#[derive(Default)]
struct CheckFindings {
    errors: ConfigErrors,
    warnings: ConfigErrors,
    /// A description of the daemon that is running with this configuration, if any.
    running_daemon: Option<String>,
    /// The state of the transaction log. `None` if the log is in use, stored elsewhere, or
    /// unreadable.
    log: Option<Coordinator>,
}

/// Checks a configuration, the data directory, the ports and, with `--connect`, the configured
/// servers. Prints a summary of the configuration. Changes nothing, except that it writes and
/// deletes one object in a transaction log's bucket.
///
/// # Errors
/// [`CommandError::Configuration`] with every error. The JSON report is still written to `out`.
pub async fn check(args: &CheckArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    check_briefly(args, usize::MAX, out).await
}

/// Like [`check`], and only counts the warnings after the first `warnings_max`.
pub(super) async fn check_briefly(
    args: &CheckArgs,
    warnings_max: usize,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let mut findings = CheckFindings::default();
    let mut servers = Vec::new();
    let mut summary = None;
    match Configuration::load(&args.config.config, &config::process_vars()) {
        Ok(mut configuration) => {
            if let Configuration::Daemon(config) = &mut configuration
                && config.way_back.is_some()
                && args.connect
                && let Err(error) = Box::pin(findings.check_way_back(config, args)).await
            {
                findings.errors.push(
                    "way_back",
                    error.to_string(),
                    "see docs/guides/disaster-recovery.md",
                );
            }
            // A container for `untorn init` has neither the daemon's ports nor its locks.
            let runs_elsewhere = std::env::var_os("UNTORN_RUNS_ELSEWHERE").is_some();
            if args.daemon.is_none() && !runs_elsewhere {
                findings.check_local(&configuration, args.connect).await;
                Box::pin(findings.check_shared_log(&configuration, args.connect)).await;
            }
            summary = Some(match &configuration {
                Configuration::Daemon(config) => self::summary(config),
                Configuration::TabletServer(config) => {
                    format!(
                        "tablet server for {}, listening on {}",
                        config.names.join(", "),
                        config.listen
                    )
                }
            });
            if let Configuration::Daemon(config) = &configuration
                && args.connect
            {
                let mut config = (**config).clone();
                if args.daemon.is_some() {
                    config = daemon::reachable_from_here(&config, &config::process_vars());
                    if let LeaderConfig::InProcess { log: log @ EngineConfig::Shared(_), .. } =
                        &config.leader
                    {
                        findings.check_log_server(log).await;
                    }
                }
                let ConnectReport { faults, warnings, servers: summaries } =
                    connect::check_servers(&config, findings.log.as_ref()).await;
                findings.errors.extend(faults);
                findings.warnings.extend(warnings);
                servers = summaries;
            }
        }
        Err(errors) => findings.errors = errors,
    }
    if let Some(url) = &args.daemon {
        // Waiting would not help after an error.
        let timeout = if findings.errors.list().is_empty() { args.timeout } else { Duration::ZERO };
        match daemon::until_healthy(url, timeout).await {
            Ok(state) => findings.running_daemon = Some(state),
            Err(state) => {
                findings.errors.push("--daemon", state, "see `untorn status` and the log there")
            }
        }
    }
    let CheckFindings { errors, warnings, running_daemon, .. } = findings;
    let ok = errors.list().is_empty();
    match args.format {
        Format::Json => {
            let report = CheckReport {
                ok,
                faults: &errors,
                warnings: &warnings,
                servers: &servers,
                runs: running_daemon.as_deref(),
                summary: summary.as_deref(),
            };
            writeln!(out, "{}", serde_json::to_string(&report)?)?;
        }
        Format::Text => {
            for warning in warnings.list().iter().take(warnings_max) {
                eprintln!("warning: {warning}");
            }
            if let more @ 1.. = warnings.list().len().saturating_sub(warnings_max) {
                eprintln!("warning: `untorn check --connect` prints {more} more");
            }
            for line in servers.iter().chain(&running_daemon) {
                writeln!(out, "{line}")?;
            }
            if let Some(summary) = summary.filter(|_| ok) {
                writeln!(out, "no faults: {summary}")?;
            }
        }
    }
    out.flush()?;
    Ok(errors.or(())?)
}

impl CheckFindings {
    /// Tries the logins of the opposite direction, and replaces the configuration with that of the current one.
    async fn check_way_back(
        &mut self,
        config: &mut DaemonConfig,
        args: &CheckArgs,
    ) -> Result<(), CommandError> {
        let reversals = direction::reversals(config).await?;
        let mut opposite = direction::after(config, reversals + 1)?;
        if args.daemon.is_some() {
            opposite = daemon::reachable_from_here(&opposite, &config::process_vars());
        }
        for target in [source_targets(&opposite)?, direction::writers(&opposite)?].concat() {
            if let Err(failure) = target.sql().await {
                let what = format!(
                    "{} cannot log in to {}: {}",
                    target.user(),
                    target.label(),
                    failure.message
                );
                self.warnings.push(
                    "way_back",
                    what,
                    "a switchover needs that; check pg_hba.conf, or run `untorn init` again",
                );
            }
        }
        *config = direction::after(config, reversals)?;
        Ok(())
    }

    /// Checks the data directory, the ports and the transaction log.
    async fn check_local(&mut self, configuration: &Configuration, connect: bool) {
        let data_dir = match configuration {
            Configuration::Daemon(config) => &config.data_dir,
            Configuration::TabletServer(config) => &config.data_dir,
        };
        let unusable = data_dir::unusable_reason(data_dir);
        if let Some(free) = data_dir::low_free_space(data_dir) {
            let what = format!(
                "the disk that contains {} has only {} MiB free",
                display_path(data_dir),
                free >> 20
            );
            // Only a warning: the reserve file may allow recovery, so a service that runs this
            // check before starting must still start.
            self.warnings.push(
                "data_dir",
                what,
                "free some space: untorn stops when the disk is full",
            );
        }
        let owner = DataDirOwner::of(data_dir);
        let is_running = ports::check(configuration, owner.as_ref(), &mut self.errors);
        match (owner, unusable) {
            (Some(owner), _) if is_running => {
                self.running_daemon =
                    Some(format!("untorn is running with this data directory{owner}"))
            }
            (Some(owner), _) if needs_exclusive_dir(configuration) => {
                let what = format!(
                    "{} is in use by untorn{owner}, which listens on other ports",
                    display_path(data_dir)
                );
                self.errors.push("data_dir", what, "stop it, or specify another directory");
            }
            (Some(_), _) => {}
            // The user who checks a file need not be the one who runs untorn.
            (None, Some(what)) if !connect && data_dir::needs_other_user(data_dir) => {
                self.warnings.push("data_dir", what, data_dir::CREATE_DIR_REMEDY);
            }
            (None, Some(what)) => self.errors.push("data_dir", what, data_dir::CREATE_DIR_REMEDY),
            (None, None) => {
                if let Configuration::Daemon(config) = configuration {
                    self.check_log(config).await;
                }
            }
        }
        if let Configuration::Daemon(config) = configuration
            && matches!(
                (&config.source, &config.leader),
                (SourceConfig::None, LeaderConfig::InProcess { listen: None, .. })
            )
        {
            let remedy =
                "add a [[source.servers]] entry for each server, unless you use only local tables";
            self.warnings.push(
                "source",
                "no server is configured, so nothing is replicated",
                remedy,
            );
        }
    }

    fn set_log(&mut self, config: &DaemonConfig, log: Coordinator) {
        for mismatch in log.config_mismatches(&tablet_names(config)) {
            self.errors.push("replica", mismatch, super::run::REINITIALIZE_REMEDY);
        }
        self.log = Some(log);
    }

    /// Checks a shared transaction log. Like any other server, its server is contacted with
    /// `--connect`. It is also contacted whenever the replica allows only one daemon, because this
    /// might be a second one.
    async fn check_shared_log(&mut self, configuration: &Configuration, connect: bool) {
        let Configuration::Daemon(config) = configuration else { return };
        let LeaderConfig::InProcess { log: log @ EngineConfig::Shared(_), .. } = &config.leader
        else {
            return;
        };
        if !connect
            && (matches!(config.replica, ReplicaConfig::Grpc(_)) || config.staging.is_some())
        {
            return;
        }
        match shared_log::read(config, log, self.running_daemon.is_some()).await {
            Ok(log) => log.into_iter().for_each(|log| self.set_log(config, log)),
            Err(errors) => self.errors.extend(errors),
        }
        if connect {
            self.check_log_server(log).await;
        }
        if let Some(journal) = config.staging.as_ref().filter(|_| !self.errors.has("log")) {
            // The server's settings have been reported already.
            let hazards = untorn_txn_log::hazards(journal).await.into_iter().flatten();
            for Hazard { what, remedy, .. } in hazards.filter(|hazard| hazard.is_error) {
                self.errors.push("replica.staging", format!("{journal}: {what}"), remedy);
            }
        }
    }

    async fn check_log_server(&mut self, log: &EngineConfig) {
        match untorn_txn_log::hazards(log).await {
            Ok(hazards) => {
                for Hazard { is_error, what, remedy } in hazards {
                    let list = if is_error { &mut self.errors } else { &mut self.warnings };
                    list.push("log", what, remedy);
                }
            }
            // Reading the log has failed for the same reason.
            Err(_) if self.errors.has("log") => {}
            Err(error) => {
                self.errors.push("log", error.to_string(), "see docs/reference/transaction-log.md")
            }
        }
    }

    async fn check_log(&mut self, config: &DaemonConfig) {
        let LeaderConfig::InProcess { log, .. } = &config.leader else { return };
        if log.is_shared() {
            return;
        }
        match log::read(config, log).await {
            Ok(log) => self.set_log(config, log),
            Err(LogReadError::Unreadable(what)) => {
                let remedy = "run the untorn version that wrote it, or restore the directory";
                self.errors.push("data_dir", what, remedy);
            }
            Err(LogReadError::CopyFailed(what)) => {
                self.warnings.push(
                    "data_dir",
                    what,
                    "free some space for temporary files, and check again",
                );
            }
        }
    }
}

/// Whether the process needs the data directory to itself.
fn needs_exclusive_dir(configuration: &Configuration) -> bool {
    let Configuration::Daemon(config) = configuration else { return true };
    let has_sled_log =
        matches!(&config.leader, LeaderConfig::InProcess { log: EngineConfig::Sled { .. }, .. });
    has_sled_log || !matches!(config.replica, ReplicaConfig::Grpc(_))
}

fn display_path(path: &Path) -> String {
    data_dir::absolute(path).display().to_string()
}

/// Summarizes a configuration in one line.
fn summary(config: &DaemonConfig) -> String {
    let replica = match &config.replica {
        ReplicaConfig::Embedded { tablet_count } => format!("{tablet_count} embedded tablets"),
        ReplicaConfig::Postgres(server) => format!("the PostgreSQL server {}", server.name()),
        ReplicaConfig::Grpc(tablets) => format!("{} tablets on tablet servers", tablets.len()),
    };
    let leader = match &config.leader {
        LeaderConfig::InProcess { .. } => "this process is the transaction leader".to_owned(),
        LeaderConfig::Remote { urls, .. } => {
            format!("the transaction leader is at {}", urls.join(" or "))
        }
    };
    let streams = config.source.names().len();
    let pulled = config.poll.len();
    let console = config.console.iter().flat_map(ConsoleConfig::addresses);
    let console: String = console.map(|(key, address)| format!("; {key} is {address}")).collect();
    format!("{streams} streams ({pulled} pulled by this process) into {replica}; {leader}{console}")
}
