//! What `run` would meet at a log that is kept at a server. The log is read, and not opened.

use crate::access::Keyring;
use crate::cli::components::{settings, tablets};
use crate::config::{DaemonConfig, Faults, ReplicaConfig};
use crate::coordinator::Coordinator;
use crate::limits::LOG_LOST_AFTER;
use crate::standby::{FollowError, Follower, Mismatch, living_daemons};
use crate::txn_log::EngineConfig;

/// What the log knows. `runs`: this configuration's daemon is running.
pub(super) async fn read(config: &DaemonConfig, log: &EngineConfig, runs: bool) -> Result<Option<Coordinator>, Faults> {
    let mut follower = Follower::new(log.clone(), settings(config));
    match Box::pin(compare(config, log, runs, &mut follower)).await {
        Ok(()) => {
            Ok(follower.fold.map(|fold| fold.coordinator).or_else(|| Coordinator::restore(settings(config), None).ok()))
        }
        Err(FollowError::Mismatch(Mismatch { what, remedy })) => Err(Faults::one("log", what, remedy)),
        Err(FollowError::Unread(error)) => Err(Faults::one("log", error.to_string(), "see docs/transaction-log.md")),
    }
}

async fn compare(
    config: &DaemonConfig,
    log: &EngineConfig,
    runs: bool,
    follower: &mut Follower,
) -> Result<(), FollowError> {
    follower.catch_up().await?;
    let living = living_daemons(log).await.map_err(|error| FollowError::Unread(error.into()))?;
    if matches!(config.replica, ReplicaConfig::Grpc(_)) {
        // What is wrong with their addresses, `--connect` says.
        let Ok(tablets) = tablets(config, &mut Keyring::default(), &|_| Ok(())) else { return Ok(()) };
        return follower.compare(&tablets, LOG_LOST_AFTER).await.map(drop);
    }
    let lacks_replica =
        follower.fold.as_ref().is_some_and(|fold| fold.has_replica()) && !config.data_dir.join("tablets").exists();
    match living.first().filter(|_| !runs) {
        Some(first) => Err(Mismatch::second_daemon(&first.name).into()),
        None if lacks_replica => Err(Mismatch::second_daemon("the first").into()),
        None => Ok(()),
    }
}
