//! Warns about what a changed configuration would do to an existing installation, as its
//! transaction log and its running daemon describe it.

use super::grpc::RESPONSE_TIMEOUT;
use super::report::ConnectReport;
use crate::admin::client::AdminClient;
use crate::config::{DaemonConfig, ReplicaConfig, SourceConfig};
use crate::limits::PROBLEMS_PRINTED;
use crate::status::{Status, StreamHealth};
use tokio::time::timeout;
use untorn_api::access::{Address, Token};
use untorn_applier::limits::DOUBTFUL_LISTED;
use untorn_core::coordinator::Coordinator;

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
            if matches!(config.replica, ReplicaConfig::Postgres(_)) {
                let what = format!(
                    "source server {name} is no longer configured: its rows remain on the \
                     replica, and an automatic copy of their table waits for permission to delete \
                     them"
                );
                let remedy = "save the rows that you need in another table, then run untorn skip \
                              --table '*'";
                self.warnings.push(key, what, remedy);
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
    /// its stopped streams, and the source tablets that this configuration would remove. If the
    /// daemon is not running or refuses this user, these are reported at startup instead.
    pub(super) async fn check_running_daemon(&mut self, config: &DaemonConfig) {
        let listen = &config.admin;
        if listen.tls.is_some() || config.source.names().is_empty() {
            return;
        }
        let url = format!("http://{}", listen.address);
        let daemon = Address::from(&url).with_token_file(Token::file_in(&config.data_dir));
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

    /// Warns about the streams that the daemon would remove if it were restarted with `config`.
    fn warn_about_removed_streams(&mut self, config: &DaemonConfig, url: &str, status: &Status) {
        if matches!(config.source, SourceConfig::Cdc(_)) {
            // Streams of a CDC source are never removed.
            return;
        }
        let rows_remain = matches!(config.replica, ReplicaConfig::Postgres(_));
        let rows = if rows_remain {
            "remain unchanged until their table is copied again"
        } else {
            "become invisible"
        };
        let names = config.source.names();
        for removed in status.streams.iter().filter(|stream| !names.contains(&stream.name.as_str()))
        {
            self.warnings.push(
                config.source.key(),
                format!(
                    "the daemon at {url} has source tablet {:?}, which is not in this \
                     configuration: at the next start it is removed, and its rows {rows}; its \
                     slot remains on its server",
                    removed.name
                ),
                format!(
                    "keep the entry, or stop the daemon and run `untorn source drop --config FILE \
                     --server {}` before removing it",
                    removed.name
                ),
            );
        }
    }
}
