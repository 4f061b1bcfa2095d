//! `untorn check`.

mod log;
mod ports;
mod shared_log;

use super::components::tablet_names;
use super::data_dir::{self, Holder};
use super::{CheckArgs, CommandError, Format};
use crate::admin::connect::{self, ServerAnswers};
use crate::config::{
    self, Configuration, ConsoleConfig, DaemonConfig, Faults, LeaderConfig, ReplicaConfig, SourceConfig,
};
use crate::coordinator::Coordinator;
use crate::txn_log::EngineConfig;
use log::Unread;
use serde::Serialize;
use std::io::Write;
use std::path::Path;

/// What was found, as JSON.
#[derive(Serialize)]
struct CheckReport<'a> {
    ok: bool,
    faults: &'a Faults,
    warnings: &'a Faults,
    servers: &'a [String],
    /// The daemon of this configuration that runs; null where none does.
    runs: Option<&'a str>,
    /// What the configuration describes; null where it cannot be read.
    summary: Option<&'a str>,
}

/// What `run` would meet on this machine.
#[derive(Default)]
struct Found {
    faults: Faults,
    warnings: Faults,
    /// The daemon of this configuration that runs.
    runs: Option<String>,
    /// What the log knows; `None` where it is in use, kept elsewhere, or cannot be read.
    log: Option<Coordinator>,
}

/// Checks a configuration, the data folder and the ports, and with `--connect` the servers that it names; prints what it
/// describes. Nothing is changed.
///
/// # Errors
/// [`CommandError::Configuration`] with every fault; the report as JSON is then on `out` all the same.
pub async fn check(args: &CheckArgs, out: &mut (impl Write + Send)) -> Result<(), CommandError> {
    let mut found = Found::default();
    let (mut servers, mut summary) = (Vec::new(), None);
    match Configuration::load(&args.config, &config::process_vars()) {
        Ok(configuration) => {
            found.look(&configuration, args.connect).await;
            Box::pin(found.look_at_shared_log(&configuration, args.connect)).await;
            summary = Some(match &configuration {
                Configuration::Daemon(config) => self::summary(config),
                Configuration::TabletServer(config) => {
                    format!("a tablet server of {} on {}", config.names.join(", "), config.listen)
                }
            });
            if let Configuration::Daemon(config) = &configuration
                && args.connect
            {
                let ServerAnswers { faults, warnings, servers: answered } =
                    connect::ask(config, found.log.as_ref()).await;
                found.faults.extend(faults);
                found.warnings.extend(warnings);
                servers = answered;
            }
        }
        Err(faults) => found.faults = faults,
    }
    let Found { faults, warnings, runs, .. } = found;
    let ok = faults.list().is_empty();
    match args.format {
        Format::Json => {
            let (runs, summary) = (runs.as_deref(), summary.as_deref());
            let report = CheckReport { ok, faults: &faults, warnings: &warnings, servers: &servers, runs, summary };
            writeln!(out, "{}", serde_json::to_string(&report)?)?;
        }
        Format::Text => {
            warnings.list().iter().for_each(|warning| eprintln!("warning: {warning}"));
            for line in servers.iter().chain(&runs) {
                writeln!(out, "{line}")?;
            }
            if let Some(summary) = summary.filter(|_| ok) {
                writeln!(out, "no faults: {summary}")?;
            }
        }
    }
    out.flush()?;
    Ok(faults.or(())?)
}

impl Found {
    /// Looks at the folder, the ports and the log.
    async fn look(&mut self, configuration: &Configuration, connect: bool) {
        let data_dir = match configuration {
            Configuration::Daemon(config) => &config.data_dir,
            Configuration::TabletServer(config) => &config.data_dir,
        };
        let unusable = data_dir::unusable(data_dir);
        if let Some(free) = data_dir::little_space(data_dir) {
            let what = format!("the disk of {} has only {} MiB free", shown(data_dir), free >> 20);
            // No fault: the reserve may let it recover, and a service that checks before it starts must get that far.
            self.warnings.push("data_dir", what, "free some space: untorn stops when the disk is full");
        }
        let holder = Holder::of(data_dir);
        let is_known = ports::look(configuration, holder.as_ref(), &mut self.faults);
        match (holder, unusable) {
            (Some(holder), _) if is_known => self.runs = Some(format!("untorn runs with this data folder{holder}")),
            (Some(holder), _) if needs_all(configuration) => {
                let what = format!("{} is in use by untorn{holder}, which listens on other ports", shown(data_dir));
                self.faults.push("data_dir", what, "stop it, or name another folder");
            }
            (Some(_), _) => {}
            // Whoever checks a file need not be the user who runs untorn.
            (None, Some(what)) if !connect && data_dir::needs_other_user(data_dir) => {
                self.warnings.push("data_dir", what, data_dir::MAKE_IT);
            }
            (None, Some(what)) => self.faults.push("data_dir", what, data_dir::MAKE_IT),
            (None, None) => {
                if let Configuration::Daemon(config) = configuration {
                    self.look_at_log(config).await;
                }
            }
        }
        if let Configuration::Daemon(config) = configuration
            && matches!((&config.source, &config.leader), (SourceConfig::None, LeaderConfig::Here { listen: None, .. }))
        {
            let add = "name the servers in [source], each in a [[source.servers]] of its own, unless it is for tables of one's own alone";
            self.warnings.push("source", "names no server, so nothing is replicated", add);
        }
    }

    fn take_log(&mut self, config: &DaemonConfig, log: Coordinator) {
        for misfit in log.misfits(&tablet_names(config)) {
            self.faults.push("replica", misfit, super::run::BEGIN_ANEW);
        }
        self.log = Some(log);
    }

    /// Its server is asked like every other, and always where this might be a second daemon that cannot be.
    async fn look_at_shared_log(&mut self, configuration: &Configuration, connect: bool) {
        let Configuration::Daemon(config) = configuration else { return };
        let LeaderConfig::Here { log: log @ EngineConfig::Shared(_), .. } = &config.leader else { return };
        if !connect && matches!(config.replica, ReplicaConfig::Grpc(_)) {
            return;
        }
        match shared_log::read(config, log, self.runs.is_some()).await {
            Ok(log) => log.into_iter().for_each(|log| self.take_log(config, log)),
            Err(faults) => self.faults.extend(faults),
        }
        // A leader moves the slots beyond what was read here.
        self.log.take_if(|log| !log.state().streams.is_empty());
    }

    async fn look_at_log(&mut self, config: &DaemonConfig) {
        let LeaderConfig::Here { log, .. } = &config.leader else { return };
        if log.is_shared() {
            return;
        }
        match log::read(config, log).await {
            Ok(log) => self.take_log(config, log),
            Err(Unread::Fault(what)) => {
                let remedy = "run the untorn that wrote it, or restore the folder";
                self.faults.push("data_dir", what, remedy);
            }
            Err(Unread::NoCopy(what)) => {
                self.warnings.push("data_dir", what, "free some space for temporary files, and check again");
            }
        }
    }
}

/// Whether two processes cannot share the data folder.
fn needs_all(configuration: &Configuration) -> bool {
    let Configuration::Daemon(config) = configuration else { return true };
    let log = matches!(&config.leader, LeaderConfig::Here { log: EngineConfig::Sled { .. }, .. });
    log || !matches!(config.replica, ReplicaConfig::Grpc(_))
}

fn shown(path: &Path) -> String {
    data_dir::absolute(path).display().to_string()
}

/// What a configuration describes, in one line.
fn summary(config: &DaemonConfig) -> String {
    let replica = match &config.replica {
        ReplicaConfig::Embedded { tablet_count } => format!("{tablet_count} embedded tablets"),
        ReplicaConfig::Postgres(server) => format!("the PostgreSQL server {}", server.name()),
        ReplicaConfig::Grpc(tablets) => format!("{} tablets at tablet servers", tablets.len()),
    };
    let leader = match &config.leader {
        LeaderConfig::Here { .. } => "the transaction leader is here".to_owned(),
        LeaderConfig::At { urls, .. } => format!("the transaction leader is at {}", urls.join(" or ")),
    };
    let (streams, pulled) = (config.source.names().len(), config.poll.len());
    let console = config.console.iter().flat_map(ConsoleConfig::addresses);
    let console: String = console.map(|(key, address)| format!("; {key} is {address}")).collect();
    format!("{streams} streams, {pulled} of them pulled here, into {replica}; {leader}{console}")
}
