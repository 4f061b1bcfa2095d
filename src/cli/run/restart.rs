//! Starts the daemon again in the same process when all that it knows is outdated: after the direction has been
//! reversed, and after a standby that may lack the last commits has replaced the replica's server.
//!
//! That is as safe as a crash, and a service manager does not notice it.

use crate::limits::{DIRECTION_POLL_INTERVAL, DIRECTION_READ_TIMEOUT};
use crate::signals::Signals;
use crate::{CommandError, direction};
use std::os::unix::process::CommandExt;
use std::process::Command;
use tokio::time::{sleep, timeout};
use untorn_daemon::config::{DaemonConfig, ReplicaConfig};
use untorn_pg_client::Sql;
use untorn_replica::side::Direction;
use untorn_txn_log::EngineConfig;

const FAILED_OVER: &str = "a standby has replaced the replica's server";

pub(super) struct Restart<'a> {
    configured: &'a DaemonConfig,
    /// `None` once the daemon has been asked to stop.
    signals: Option<Signals>,
}

impl<'a> Restart<'a> {
    pub(super) fn new(configured: &'a DaemonConfig) -> Result<Self, CommandError> {
        Ok(Self { configured, signals: Some(Signals::new()?) })
    }

    /// Waits until a server says in which direction the rows flow.
    pub(super) async fn current_config(&self) -> Result<DaemonConfig, CommandError> {
        loop {
            match direction::reversals(self.configured).await {
                Ok(reversals) => return direction::after(self.configured, reversals),
                Err(error) => tracing::warn!(%error, "waiting for a server"),
            }
            sleep(DIRECTION_READ_TIMEOUT).await;
        }
    }

    /// Returns only if the restart fails.
    pub(super) async fn when_outdated(&mut self, current: &DaemonConfig) -> CommandError {
        let failed_over = async {
            while !has_failed_over(current) {
                sleep(DIRECTION_POLL_INTERVAL).await;
            }
        };
        if let Some(signals) = &mut self.signals {
            tokio::select! {
                biased;
                () = signals.terminated() => self.signals = None,
                () = failed_over => return restart(FAILED_OVER),
                () = until_reversed(self.configured, current) => return restart("the direction has been reversed"),
            }
        }
        std::future::pending().await
    }

    /// Restarts if a failover explains why the daemon has ended, and returns the error if that fails.
    pub(super) fn after_failure(&self, current: &DaemonConfig) -> Option<CommandError> {
        (self.signals.is_some() && has_failed_over(current)).then(|| restart(FAILED_OVER))
    }
}

fn has_failed_over(config: &DaemonConfig) -> bool {
    let ReplicaConfig::Postgres(replica) = &config.replica else { return false };
    replica
        .servers
        .iter()
        .flat_map(|server| &server.timeline)
        .any(|timeline| timeline.has_failed_over())
        || matches!(&config.staging, Some(EngineConfig::Shared(log)) if log.observed.has_failed_over())
}

/// Asks the primary only while the replica does not respond.
async fn until_reversed(configured: &DaemonConfig, current: &DaemonConfig) {
    let writers = direction::writers(current).unwrap_or_default();
    let Some((way_back, replica)) = current.way_back.as_ref().zip(writers.first()) else {
        return std::future::pending().await;
    };
    let mut session: Option<Sql> = None;
    loop {
        sleep(DIRECTION_POLL_INTERVAL).await;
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
        if reversals > Some(way_back.reversals) {
            return;
        }
    }
}

fn restart(reason: &str) -> CommandError {
    tracing::info!(reason, "restarting");
    // An upgrade may have replaced the file. The running version then continues.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    let error = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .exec();
    CommandError::of(format!(
        "{reason}, and untorn could not restart itself: {error}; start it again"
    ))
}
