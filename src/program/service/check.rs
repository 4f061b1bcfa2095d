//! Finds everything that would keep a configuration from running, for `untorn check`. All errors
//! are collected, each with its configuration key and a remedy.
//!
//! The check may run beside a daemon with the same configuration. So it never takes over the
//! transaction log, and does not count that daemon's ports and locks as errors.

mod daemon;
mod log;
mod ports;
mod set_up;
mod shared_log;

use crate::components::{source_targets, tablet_names};
use crate::data_dir::{self, DataDirOwner};
use crate::direction;
use crate::error::{REINITIALIZE_REMEDY, ServiceError};
use daemon::DaemonHealth;
use futures::future::LocalBoxFuture;
use log::LogReadError;
pub use set_up::SetUp;
use std::path::Path;
use std::time::Duration;
use tonic::transport::Uri;
use untorn_control::config::{
    self, ConfigErrors, Configuration, ConsoleConfig, DaemonConfig, LeaderConfig, ReplicaConfig,
    SourceConfig,
};
use untorn_control::preflight;
use untorn_core::coordinator::Coordinator;
use untorn_txn_log::{EngineConfig, Hazard};

/// The arguments of `untorn check`.
pub struct CheckOptions<'a> {
    pub config_file: &'a Path,
    /// Whether to connect to the configured servers, and check them too.
    pub connect: bool,
    /// Whether the warnings include advice about a setup that works as intended.
    pub with_advice: bool,
    /// Whether a missing slot is left for the daemon to report. It may belong to a source that was
    /// removed and is being added again, and otherwise only a running daemon can replace it.
    pub ignores_lost_slots: bool,
    /// The metrics address of a daemon on another machine. Its health is then checked instead of
    /// this machine's directory and ports.
    pub daemon: Option<&'a Uri>,
    /// How long that daemon may take to become healthy.
    pub timeout: Duration,
}

/// What `untorn run` would encounter.
#[derive(Default)]
pub struct CheckFindings {
    pub errors: ConfigErrors,
    pub warnings: ConfigErrors,
    /// A one-line summary of the configuration, or `None` if it cannot be read.
    pub summary: Option<String>,
    /// The supported set-up that it is closest to. It counts as advice.
    pub set_up: Option<SetUp>,
    /// One line for each server that was contacted.
    pub servers: Vec<String>,
    /// A description of the daemon that is running with this configuration, if any.
    pub running_daemon: Option<String>,
    /// The state of the transaction log, for the checks of the servers. `None` if it was not read.
    log: Option<Coordinator>,
}

/// Checks a configuration, the data directory, the ports and, if requested, the configured servers.
/// Changes nothing, except that it writes and deletes one object in a transaction log's bucket.
pub fn check<'a>(options: &'a CheckOptions<'a>) -> LocalBoxFuture<'a, CheckFindings> {
    Box::pin(async move {
        let mut findings = CheckFindings::default();
        match Configuration::load(options.config_file, &config::process_vars()) {
            Ok(configuration) => {
                Box::pin(findings.check_configuration(configuration, options)).await
            }
            Err(errors) => findings.errors = errors,
        }
        if let Some(url) = options.daemon {
            findings.check_daemon(url, options.timeout).await;
        }
        findings
    })
}

impl CheckFindings {
    async fn check_configuration(
        &mut self,
        mut configuration: Configuration,
        options: &CheckOptions<'_>,
    ) {
        // With `[way_back]`, a switchover may have swapped the source and the replica. Find the
        // current direction first, because all other checks depend on it.
        if let Configuration::Daemon(config) = &mut configuration
            && config.way_back.is_some()
            && options.connect
        {
            let checked = Box::pin(self.check_way_back(config, options)).await;
            if let Err(error) = checked {
                let remedy = "see docs/guides/disaster-recovery.md";
                self.errors.push("way_back", error.to_string(), remedy);
            }
        }

        // A container for `untorn init` has neither the daemon's ports nor its locks.
        let runs_elsewhere = std::env::var_os("UNTORN_RUNS_ELSEWHERE").is_some();
        if options.daemon.is_none() && !runs_elsewhere {
            self.check_local(&configuration, options.connect).await;
            Box::pin(self.check_shared_log(&configuration, options.connect)).await;
        }

        match &configuration {
            Configuration::Daemon(config) => {
                self.summary = Some(summary(config));
                if options.with_advice {
                    self.set_up = SetUp::of(config);
                }
                if options.connect {
                    self.check_servers(config, options).await;
                }
            }
            Configuration::TabletServer(config) => {
                let names = config.names.join(", ");
                self.summary =
                    Some(format!("tablet server for {names}, listening on {}", config.listen));
            }
        }
    }

    /// Connects to the source and replica servers, and runs their preflight checks.
    async fn check_servers(&mut self, config: &DaemonConfig, options: &CheckOptions<'_>) {
        let mut config = config.clone();
        if options.daemon.is_some() {
            config = daemon::reachable_from_here(&config, &config::process_vars());
            // `check_shared_log`, which otherwise checks this server, has been skipped.
            if let LeaderConfig::InProcess { log, .. } = &config.leader
                && log.is_shared()
            {
                self.check_log_server(log).await;
            }
        }

        let report = preflight::check_servers(&config, self.log.as_ref()).await;
        self.errors.extend(report.faults);
        if !options.ignores_lost_slots {
            self.errors.extend(report.lost_slots);
        }
        self.warnings.extend(report.warnings);
        if options.with_advice {
            self.warnings.extend(report.advice);
        }
        self.servers = report.servers;
    }

    async fn check_daemon(&mut self, url: &Uri, timeout: Duration) {
        // If errors have been found already, ask once instead of waiting for the daemon.
        let timeout = if self.errors.list().is_empty() { timeout } else { Duration::ZERO };
        match daemon::until_healthy(url, timeout).await {
            DaemonHealth::Healthy(description) => self.running_daemon = Some(description),
            DaemonHealth::Unhealthy(description) => {
                self.errors.push("--daemon", description, "see `untorn status` and the log there");
            }
        }
    }

    /// Tries the logins that a switchover would need, and replaces `config` with the configuration
    /// of the current direction.
    async fn check_way_back(
        &mut self,
        config: &mut DaemonConfig,
        options: &CheckOptions<'_>,
    ) -> Result<(), ServiceError> {
        let reversals = direction::reversals(config).await?;
        let mut opposite = direction::after(config, reversals + 1)?;
        if options.daemon.is_some() {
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

        // A process that has locked the directory and listens on a configured port is taken to be
        // this configuration's own daemon.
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
            // Another process has locked the directory, but this configuration can share it.
            (Some(_), _) => {}
            // The user who checks a file need not be the one who runs untorn.
            (None, Some(what)) if !connect && data_dir::needs_other_user(data_dir) => {
                self.warnings.push("data_dir", what, data_dir::CREATE_DIR_REMEDY);
            }
            (None, Some(what)) => self.errors.push("data_dir", what, data_dir::CREATE_DIR_REMEDY),
            (None, None) => {
                // The log's files are copied for reading, which is safe only while nobody writes
                // them.
                if let Configuration::Daemon(config) = configuration {
                    self.check_local_log(config).await;
                }
            }
        }

        // With a leader listener, the sources may be configured at remote pullers.
        if let Configuration::Daemon(config) = configuration
            && matches!(config.source, SourceConfig::None)
            && matches!(config.leader, LeaderConfig::InProcess { listen: None, .. })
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

    /// Reports where the configuration contradicts the transaction log, and keeps the log for the
    /// checks of the servers.
    fn compare_with_log(&mut self, config: &DaemonConfig, log: Coordinator) {
        for mismatch in log.config_mismatches(&tablet_names(config)) {
            self.errors.push("replica", mismatch, REINITIALIZE_REMEDY);
        }
        self.log = Some(log);
    }

    /// Checks a shared transaction log.
    ///
    /// Its server is normally contacted only with `--connect`. If the replica allows no standbys,
    /// the server is always contacted, to find out whether another daemon already uses the log.
    async fn check_shared_log(&mut self, configuration: &Configuration, connect: bool) {
        let Configuration::Daemon(config) = configuration else { return };
        let LeaderConfig::InProcess { log: log @ EngineConfig::Shared(_), .. } = &config.leader
        else {
            return;
        };
        let allows_standbys =
            matches!(config.replica, ReplicaConfig::Grpc(_)) || config.staging.is_some();
        if !connect && allows_standbys {
            return;
        }

        match shared_log::read(config, log, self.running_daemon.is_some()).await {
            Ok(Some(log)) => self.compare_with_log(config, log),
            Ok(None) => {}
            Err(errors) => self.errors.extend(errors),
        }
        if connect {
            self.check_log_server(log).await;
        }

        if let Some(journal) = &config.staging
            && !self.errors.has("log")
        {
            // The journal is on the log's server, so its warnings would only repeat the log's.
            let hazards = untorn_txn_log::hazards(journal).await.into_iter().flatten();
            for Hazard { what, remedy, .. } in hazards.filter(|hazard| hazard.is_error) {
                self.errors.push("replica.staging", format!("{journal}: {what}"), remedy);
            }
        }
    }

    /// Reports unsafe settings and missing privileges at a shared log's server.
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

    /// Checks a transaction log that is stored in files on this machine.
    async fn check_local_log(&mut self, config: &DaemonConfig) {
        let LeaderConfig::InProcess { log, .. } = &config.leader else { return };
        if log.is_shared() {
            return;
        }
        match log::read(config, log).await {
            Ok(log) => self.compare_with_log(config, log),
            Err(LogReadError::Unreadable(what)) => {
                let remedy = "run the untorn version that wrote it, or restore the directory";
                self.errors.push("data_dir", what, remedy);
            }
            // This says nothing about the log itself, so it is only a warning.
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
    let noun = if streams == 1 { "stream" } else { "streams" };
    format!("{streams} {noun} ({pulled} pulled by this process) into {replica}; {leader}{console}")
}
