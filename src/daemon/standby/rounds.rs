//! The election's periodic inputs: heartbeat rounds on the log's server, and checks of the source
//! servers and of the log's server.

use super::candidate::until;
use super::election::Election;
use super::heartbeat::{Heartbeat, Profile};
use crate::limits::{HAZARD_CHECK_INTERVALS, LAST_HEARTBEAT_AFTER, SOURCE_CHECK_INTERVAL};
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;
use untorn_api::source::Source;
use untorn_api::txn_log::{LogError, LogWatch};
use untorn_applier::limits::PROBE_DEADLINE_MS;
use untorn_txn_log as txn_log;
use untorn_txn_log::{EngineConfig, SharedConfig};

fn not_shared(log: &EngineConfig) -> LogError {
    LogError::Unavailable(format!("{log} cannot be shared"))
}

pub(super) fn shared(log: &EngineConfig) -> Result<&SharedConfig, LogError> {
    if let EngineConfig::Shared(config) = log { Ok(config) } else { Err(not_shared(log)) }
}

pub(super) fn connect(log: &EngineConfig) -> Result<Box<dyn LogWatch>, LogError> {
    txn_log::watch(log)?.ok_or_else(|| not_shared(log))
}

/// Runs heartbeat rounds until this daemon's departure has been published.
pub(super) async fn run_rounds(
    mut log: Box<dyn LogWatch>,
    config: SharedConfig,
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
                let removed = log.remove_heartbeat(&expired).await;
                config.observed.record("delete a dead daemon's heartbeat", removed);
            }
            log.poll().await
        };
        let timed_out = |_| Err(LogError::Unavailable("it does not respond".into()));
        let result = timeout(round_timeout.unwrap_or(Duration::MAX), round)
            .await
            .unwrap_or_else(timed_out)
            .map_err(|error| error.to_string());
        if heartbeat.has_left {
            return;
        }
        let times = round_start - started..started.elapsed();
        election.send_modify(|election| election.handle_round(times, result));
        // An exiting daemon hands over without waiting out a long interval.
        let leaving = async {
            sleep(LAST_HEARTBEAT_AFTER).await;
            until(&election, |election| election.heartbeat().has_left.then_some(())).await;
        };
        timeout_at(round_start + config.timing.heartbeat_interval, leaving).await.ok();
    }
}

/// Periodically checks the settings of the log's server, and logs each new finding.
pub(super) async fn check_hazards(log: EngineConfig, warnings: watch::Sender<Vec<String>>) {
    let (interval, after_failure) = HAZARD_CHECK_INTERVALS;
    loop {
        let (found, pause) = match txn_log::hazards(&log).await {
            Ok(hazards) => (hazards.iter().map(ToString::to_string).collect(), interval),
            Err(error) => (vec![format!("could not check its server: {error}")], after_failure),
        };
        let known = warnings.send_replace(found.clone());
        for warning in found.iter().filter(|warning| !known.contains(warning)) {
            warn!("{}{warning}", txn_log::WARNING_PREFIX);
        }
        sleep(pause).await;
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

/// Returns a daemon that is running on a log, for a caller that is not one of them. Changes
/// nothing.
pub async fn running_daemon(log: &EngineConfig) -> Result<Option<Profile>, LogError> {
    let timing = shared(log)?.timing;
    let mut log = connect(log)?;
    let before = log.poll().await?.heartbeats;
    let started_at = Instant::now();
    let running = |(name, bytes): (&String, &Bytes)| {
        Some(Heartbeat::decode(name, bytes)).filter(|heartbeat| !heartbeat.has_left)
    };
    let longest_silence = before
        .iter()
        .filter_map(running)
        .map(|heartbeat| heartbeat.takeover_after.unwrap_or(timing.takeover_after));
    let longest_silence = longest_silence.max().unwrap_or_default();
    while started_at.elapsed() < longest_silence {
        sleep(timing.heartbeat_interval).await;
        let now = log.poll().await?.heartbeats;
        let mut changed = now.iter().filter(|(name, bytes)| before.get(*name) != Some(bytes));
        if let Some(heartbeat) = changed.find_map(running) {
            return Ok(Some(heartbeat.profile));
        }
    }
    Ok(None)
}
