//! The election's periodic inputs: heartbeat rounds on the log's server, and checks of the source
//! servers.

use super::election::Election;
use super::heartbeat::{Heartbeat, Profile};
use crate::limits::{SOURCE_CHECK_INTERVAL, TAKE_OVER_AFTER};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use untorn_api::limits::HEARTBEAT_EVERY;
use untorn_api::source::Source;
use untorn_api::txn_log::{LogError, LogWatch};
use untorn_applier::limits::PROBE_DEADLINE_MS;
use untorn_txn_log as txn_log;
use untorn_txn_log::EngineConfig;

pub(super) fn connect(log: &EngineConfig) -> Result<Box<dyn LogWatch>, LogError> {
    txn_log::watch(log)?.ok_or_else(|| LogError::Unavailable(format!("{log} cannot be shared")))
}

/// Runs heartbeat rounds until this daemon's departure has been published.
pub(super) async fn run_rounds(
    mut log: Box<dyn LogWatch>,
    election: watch::Sender<Election>,
    started: Instant,
) {
    loop {
        let round_start = Instant::now();
        let (heartbeat, round_timeout, expired) = {
            let election = election.borrow();
            (
                election.heartbeat().clone(),
                election.round_timeout(started.elapsed()),
                election.expired_peer(),
            )
        };
        let round = async {
            log.put_heartbeat(&heartbeat.profile.name, heartbeat.encode()).await?;
            if let Some(expired) = expired {
                // A heartbeat that is not removed does no harm.
                log.remove_heartbeat(&expired).await.ok();
            }
            log.poll().await
        };
        let timed_out = |_| Err(LogError::Unavailable("it does not respond".into()));
        let result = timeout(round_timeout, round)
            .await
            .unwrap_or_else(timed_out)
            .map_err(|error| error.to_string());
        if heartbeat.has_left {
            return;
        }
        election.send_modify(|election| election.handle_round(started.elapsed(), result));
        sleep_until(round_start + HEARTBEAT_EVERY).await;
    }
}

/// Periodically checks which source servers respond.
pub(super) async fn check_sources(
    sources: Vec<Arc<dyn Source>>,
    election: watch::Sender<Election>,
) {
    loop {
        let pings = sources
            .iter()
            .map(|source| timeout(Duration::from_millis(PROBE_DEADLINE_MS), source.ping()));
        let results = sources.iter().zip(join_all(pings).await);
        let unreachable = results.filter(|(_, result)| !matches!(result, Ok(Ok(()))));
        let unreachable = unreachable.map(|(source, _)| source.name().to_owned()).collect();
        election.send_modify(|election| election.handle_unreachable(unreachable));
        sleep(SOURCE_CHECK_INTERVAL).await;
    }
}

/// Returns the daemons that are running on a log, for a caller that is not one of them. Changes
/// nothing.
pub async fn running_daemons(log: &EngineConfig) -> Result<Vec<Profile>, LogError> {
    let mut log = connect(log)?;
    let before = log.poll().await?.heartbeats;
    if before.is_empty() {
        return Ok(Vec::new());
    }
    sleep(TAKE_OVER_AFTER).await;
    let changed = log
        .poll()
        .await?
        .heartbeats
        .into_iter()
        .filter(|(name, bytes)| before.get(name) != Some(bytes));
    let heartbeats = changed.map(|(name, bytes)| Heartbeat::decode(&name, &bytes));
    Ok(heartbeats
        .filter(|heartbeat| !heartbeat.has_left)
        .map(|heartbeat| heartbeat.profile)
        .collect())
}
