//! Restarts the daemon when its state in memory is outdated. That happens when a switchover has
//! reversed the direction of replication, when a standby that may lack the last commits has replaced
//! the replica's server, and when the Helm chart's job has stored another configuration.
//!
//! The restart is an `exec` without a drain, so the daemon recovers as it does after a crash. The
//! process keeps its ID, and a service manager notices nothing.

use crate::error::ServiceError;
use crate::limits::{DIRECTION_POLL_INTERVAL, DIRECTION_READ_TIMEOUT};
use crate::signals::Signals;
use crate::{crashes, direction};
use futures::FutureExt;
use futures::future::select_all;
use std::os::unix::process::CommandExt;
use std::process::Command;
use tokio::time::{sleep, timeout};
use untorn_control::config::{DaemonConfig, ReplicaConfig};
use untorn_control::kubernetes::ValuesWatch;
use untorn_pg_client::Sql;
use untorn_replica::side::Direction;
use untorn_txn_log::EngineConfig;

const REVERSED: &str = "the direction has been reversed";
const FAILED_OVER: &str = "a standby has replaced the replica's server";
const RECONFIGURED: &str = "the configuration has changed";

/// Watches for the reasons to restart.
pub(super) struct Restart<'a> {
    /// The configuration as it is in the file, before any reversal.
    configured: &'a DaemonConfig,
    /// `None` once the daemon has been asked to stop.
    signals: Option<Signals>,
    values: Option<ValuesWatch>,
}

impl<'a> Restart<'a> {
    pub(super) fn new(
        configured: &'a DaemonConfig,
        values: Option<ValuesWatch>,
    ) -> Result<Self, ServiceError> {
        Ok(Self { configured, signals: Some(Signals::new()?), values })
    }

    /// Restarts a daemon that has not started yet, as soon as it has another configuration. Returns
    /// only if the restart fails.
    pub(super) async fn when_reconfigured(&self) -> ServiceError {
        until_reconfigured(self.values.as_ref()).await;
        restart(RECONFIGURED)
    }

    /// Restarts the daemon as soon as `current` is outdated, unless a signal has asked it to stop.
    /// Returns only if the restart fails.
    pub(super) async fn when_outdated(&mut self, current: &DaemonConfig) -> ServiceError {
        if let Some(signals) = &mut self.signals {
            tokio::select! {
                biased;
                () = signals.terminated() => self.signals = None,
                () = until_failed_over(current) => return restart(FAILED_OVER),
                () = until_reversed(self.configured, current) => return restart(REVERSED),
                () = until_reconfigured(self.values.as_ref()) => return restart(RECONFIGURED),
            }
        }

        // The daemon is draining. A restart now would lose the request to stop.
        std::future::pending().await
    }

    /// Restarts the daemon if a failover explains why it has failed. Returns `None` if no restart
    /// is due, and the error if the restart fails.
    pub(super) fn after_failure(&self, current: &DaemonConfig) -> Option<ServiceError> {
        let is_stopping = self.signals.is_none();
        if is_stopping || until_failed_over(current).now_or_never().is_none() {
            return None;
        }
        Some(restart(FAILED_OVER))
    }
}

async fn until_reconfigured(values: Option<&ValuesWatch>) {
    match values {
        Some(values) => values.until_replaced().await,
        None => std::future::pending().await,
    }
}

/// Waits until a standby has replaced a server of the replica, or the server of its staged rows.
async fn until_failed_over(config: &DaemonConfig) {
    let mut failovers = vec![std::future::pending().boxed()];
    if let ReplicaConfig::Postgres(replica) = &config.replica {
        let timelines = replica.servers.iter().flat_map(|server| &server.timeline);
        failovers.extend(timelines.map(|timeline| timeline.until_failed_over().boxed()));
        if let Some(EngineConfig::Shared(log)) = &config.staging {
            failovers.push(log.observed.until_failed_over().boxed());
        }
    }
    select_all(failovers).await;
}

/// Waits until a server records a later direction than `current`. It polls the replica, and asks
/// the primary only while the replica does not respond.
async fn until_reversed(configured: &DaemonConfig, current: &DaemonConfig) {
    let writers = direction::writers(current).unwrap_or_default();
    let Some((way_back, replica)) = current.way_back.as_ref().zip(writers.first()) else {
        // Without `[way_back]`, the direction never changes.
        return std::future::pending().await;
    };
    let mut session: Option<Sql> = None;
    loop {
        sleep(DIRECTION_POLL_INTERVAL).await;

        // The session is put back only after a successful read, so a broken one is replaced.
        let read = async {
            let sql = match session.take() {
                Some(sql) => sql,
                None => replica.sql().await.ok()?,
            };
            let direction = Direction::read(&sql).await.ok()?;
            session = Some(sql);
            Some(direction.reversals)
        };
        let mut reversals = timeout(DIRECTION_READ_TIMEOUT, read).await.ok().flatten();
        if reversals.is_none() {
            sleep(DIRECTION_READ_TIMEOUT).await;
            reversals = direction::reversals(configured).await.ok();
        }
        if reversals.is_some_and(|reversals| reversals > way_back.reversals) {
            return;
        }
    }
}

pub(super) fn own_program() -> std::path::PathBuf {
    // If an upgrade has replaced the program's file, `current_exe` names a deleted file.
    // `/proc/self/exe` still executes the running version.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    program.unwrap_or_else(|| "/proc/self/exe".into())
}

/// Returns the command with which this process was started.
pub(super) fn own_command() -> Command {
    let mut arguments = std::env::args_os();
    let mut command = Command::new(own_program());
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}

/// Executes the program again with the same arguments. Returns only if that fails.
fn restart(reason: &str) -> ServiceError {
    tracing::info!(reason, "restarting");
    crashes::note_orderly_stop();
    let error = own_command().exec();
    ServiceError::other(format!(
        "{reason}, and untorn could not restart itself: {error}; start it again"
    ))
}
