//! Finds out which side of an installation with `[way_back]` is the primary. The servers record that, so the
//! configuration never changes and the daemon needs no disk.
//!
//! One server's answer is enough. It is at most one reversal behind, and that direction has ended with a promotion,
//! so a daemon that runs it writes nothing.

use crate::CommandError;
use crate::administrator::error_at;
use crate::components::replica_servers;
use crate::limits::DIRECTION_READ_TIMEOUT;
use futures::future::join_all;
use std::path::Path;
use untorn_daemon::config::{self, Configuration, DaemonConfig, ReplicaConfig};
use untorn_pg_client::Target;
use untorn_replica::side::Direction;

/// Returns the logins of untorn's writing role at a PostgreSQL replica. They follow a failover.
pub(crate) fn writers(config: &DaemonConfig) -> Result<Vec<Target>, CommandError> {
    let ReplicaConfig::Postgres(replica) = &config.replica else { return Ok(Vec::new()) };
    Ok(replica_servers(replica)?.targets().map(|target| target.clone().on_timeline(None)).collect())
}

pub(crate) fn after(
    configured: &DaemonConfig,
    reversals: u32,
) -> Result<DaemonConfig, CommandError> {
    configured.after_reversals(reversals).map_err(CommandError::Failed)
}

async fn ask(target: &Target) -> Result<u32, CommandError> {
    let read = async { Direction::read(&target.sql().await?).await };
    match tokio::time::timeout(DIRECTION_READ_TIMEOUT, read).await {
        Ok(Ok(direction)) => Ok(direction.reversals),
        Ok(Err(failure)) => Err(error_at(target, &failure.message)),
        Err(_) => Err(error_at(target, "timed out")),
    }
}

/// Returns how often the direction has been reversed.
pub(crate) async fn reversals(configured: &DaemonConfig) -> Result<u32, CommandError> {
    if configured.way_back.is_none() {
        return Ok(0);
    }
    let targets = [writers(configured)?, writers(&after(configured, 1)?)?].concat();
    let answers = join_all(targets.iter().map(ask)).await;
    answers.iter().flatten().max().copied().ok_or_else(|| {
        let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
        let errors: Vec<String> = errors.map(ToString::to_string).collect();
        CommandError::of(format!("no server says which side is the primary: {}", errors.join("; ")))
    })
}

/// Returns the configuration of the direction in which the rows flow now.
pub(crate) async fn current(configured: &DaemonConfig) -> Result<DaemonConfig, CommandError> {
    after(configured, reversals(configured).await?)
}

/// Reads a file, and returns its [`current`] configuration.
pub(crate) async fn load(file: &Path) -> Result<DaemonConfig, CommandError> {
    let configured = Box::new(Configuration::load(file, &config::process_vars())?.daemon()?);
    current(&configured).await
}
