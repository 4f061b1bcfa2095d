//! Checks what `run` would encounter with a transaction log that is stored on a server. The log is
//! only read, not taken over.

use crate::components::{settings, tablets};
use crate::staging;
use untorn_api::access::Keyring;
use untorn_applier::RecoveryError;
use untorn_applier::limits::PEER_WAIT;
use untorn_core::coordinator::Coordinator;
use untorn_daemon::config::{ConfigErrors, DaemonConfig, ReplicaConfig};
use untorn_daemon::standby::{FollowError, Follower, Mismatch, running_daemon};
use untorn_txn_log::EngineConfig;

/// Returns the state of the transaction log. `is_running` is whether this configuration's daemon is
/// running.
pub(super) async fn read(
    config: &DaemonConfig,
    log: &EngineConfig,
    is_running: bool,
) -> Result<Option<Coordinator>, ConfigErrors> {
    let mut follower = Follower::new(log.clone(), settings(config));
    match Box::pin(compare(config, log, is_running, &mut follower)).await {
        Ok(()) => Ok(follower
            .replayed
            .map(|replayed| replayed.coordinator)
            .or_else(|| Coordinator::restore(settings(config), None).ok())),
        Err(FollowError::Mismatch(Mismatch { what, remedy })) => {
            Err(ConfigErrors::one("log", what, remedy))
        }
        Err(FollowError::Unreadable(error)) => Err(ConfigErrors::one(
            "log",
            error.to_string(),
            "see docs/reference/transaction-log.md",
        )),
    }
}

async fn compare(
    config: &DaemonConfig,
    log: &EngineConfig,
    is_running: bool,
    follower: &mut Follower,
) -> Result<(), FollowError> {
    follower.catch_up().await?;
    if matches!(config.replica, ReplicaConfig::Grpc(_)) {
        // Errors in the tablets' addresses are reported by `--connect`.
        let Ok(tablets) = tablets(config, &mut Keyring::default(), &|_| Ok(())) else {
            return Ok(());
        };
        return follower.compare(&tablets, PEER_WAIT).await.map(drop);
    }
    let has_rows = staging::exists(config).await.map_err(RecoveryError::from)?;
    let lacks_replica =
        !has_rows && follower.replayed.as_ref().is_some_and(|replayed| replayed.has_replica());
    let other = match is_running || config.staging.is_some() {
        true => None,
        false => {
            running_daemon(log).await.map_err(|error| FollowError::Unreadable(error.into()))?
        }
    };
    match other {
        Some(first) => Err(Mismatch::second_daemon(&first.name).into()),
        None if lacks_replica && config.staging.is_some() => {
            Err(Mismatch::of_empty_journal().into())
        }
        None if lacks_replica => Err(Mismatch::second_daemon("the first daemon").into()),
        None => Ok(()),
    }
}
