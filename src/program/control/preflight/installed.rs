//! Warns about what a changed configuration would do to an existing installation, as its
//! transaction log and its running daemon describe it.

use super::grpc::RESPONSE_TIMEOUT;
use super::report::ConnectReport;
use crate::admin::client::AdminClient;
use crate::config::inventory::Inventory;
use crate::config::{DaemonConfig, ReplicaConfig, SourceConfig};
use crate::limits::PROBLEMS_PRINTED;
use crate::status::{Status, StreamHealth};
use tokio::time::timeout;
use untorn_api::access::Address;
use untorn_applier::limits::DOUBTFUL_LISTED;
use untorn_core::coordinator::Coordinator;
use untorn_core::problem::command;

impl ConnectReport {
    /// Warns about the rows and transactions of source servers that are in the transaction log but
    /// no longer in the configuration.
    pub(super) fn warn_about_removed_sources(
        &mut self,
        config: &DaemonConfig,
        log: Option<&Coordinator>,
    ) {
        let names = config.source.names();
        let key = config.source.key();
        let Some(log) = log else { return };
        // A leader without sources of its own gets its streams from remote pullers.
        if names.is_empty() {
            return;
        }

        for (stream, name) in log.unconfigured(&names) {
            if !is_removed(config, &name) {
                let what = format!("source server {name} is no longer configured");
                self.warnings.push(key, what, removal_remedy(config, &name));
            }

            // A part that a removed server has not sent yet will never arrive.
            let doubtful: Vec<_> =
                log.state().may_lack_branch(stream).map(|t| t.source.to_string()).collect();
            if !doubtful.is_empty() {
                let what = format!(
                    "{} committed transactions may have a part on {name} that it has not sent, \
                     and would be applied without it; the oldest are {}",
                    doubtful.len(),
                    doubtful[..doubtful.len().min(DOUBTFUL_LISTED)].join(", ")
                );
                self.warnings.push(
                    key,
                    what,
                    "keep the server configured until it responds again, or check these at the \
                     other servers",
                );
            }
        }
    }

    /// Queries the running daemon that this configuration is meant for. Warns about its problems,
    /// its stopped streams, and the source tablets that this configuration lacks. If the
    /// daemon is not running or refuses this user, these are reported at startup instead.
    pub(super) async fn check_running_daemon(&mut self, config: &DaemonConfig) {
        let listen = &config.admin;
        if listen.tls.is_some() || config.source.names().is_empty() {
            return;
        }
        let url = format!("http://{}", listen.address);
        let daemon = Address::from(&url).with_data_dir(&config.data_dir);
        let status = async { AdminClient::connect(daemon).await?.status().await };
        let Ok(Ok(status)) = timeout(RESPONSE_TIMEOUT, status).await else { return };
        self.warn_about_problems(config, &url, &status);
        self.warn_about_removed_streams(config, &url, &status);
    }

    fn warn_about_problems(&mut self, config: &DaemonConfig, url: &str, status: &Status) {
        for warning in &status.warnings {
            self.warnings.push(
                "source",
                format!("the daemon at {url} reports: {warning}"),
                "see untorn status",
            );
        }

        for problem in status.problems.iter().take(PROBLEMS_PRINTED) {
            self.warnings.push(
                "source",
                format!("the daemon at {url} reports: {}", problem.description()),
                "see untorn status",
            );
        }

        for stream in status.streams.iter().filter(|stream| stream.state == StreamHealth::Stopped) {
            let cause = stream
                .cause
                .as_ref()
                .map_or_else(|| "no cause was reported".to_owned(), |cause| cause.description());
            self.warnings.push(
                config.source.key(),
                format!("the daemon at {url} has stopped {:?}: {cause}", stream.name),
                "see untorn status; untorn retry retries immediately",
            );
        }
    }

    /// Warns about the daemon's streams that `config` lacks.
    fn warn_about_removed_streams(&mut self, config: &DaemonConfig, url: &str, status: &Status) {
        if matches!(config.source, SourceConfig::Cdc(_)) {
            // Streams of a CDC source are never removed.
            return;
        }
        let names = config.source.names();
        for name in status.streams.iter().map(|stream| &stream.name) {
            if !names.contains(&name.as_str()) && !is_removed(config, name) {
                let what = format!(
                    "the daemon at {url} has source tablet {name:?}, which is not in this \
                     configuration"
                );
                self.warnings.push(config.source.key(), what, removal_remedy(config, name));
            }
        }
    }
}

/// Whether `untorn init --reconcile` has removed a source.
fn is_removed(config: &DaemonConfig, name: &str) -> bool {
    let inventory = config.file.as_deref().and_then(|file| Inventory::read(file).ok().flatten());
    inventory.is_some_and(|inventory| inventory.former(name).is_some_and(|it| it.rows.is_some()))
}

fn removal_remedy(config: &DaemonConfig, name: &str) -> String {
    let rows =
        if matches!(config.replica, ReplicaConfig::Postgres(_)) { "keeps" } else { "deletes" };
    format!(
        "restore its entry; otherwise untorn replicates only after `{}`, which {rows} its rows",
        command("run --remove", name)
    )
}
