//! The election's periodic inputs: heartbeat rounds on the log's server, and checks of the source
//! servers and of the log's server.
//!
//! In a *round*, the daemon stores its heartbeat, and then reads the log's owner and all
//! heartbeats. `Candidate::start` starts these loops, and they update the shared `Election` or the
//! status.

use super::election::Election;
use super::heartbeat::{Heartbeat, Profile};
use crate::limits::{
    HAZARD_CHECK_INTERVAL, HAZARD_RETRY_INTERVAL, LAST_HEARTBEAT_AFTER, SOURCE_CHECK_INTERVAL,
};
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;
use untorn_api::source::Source;
use untorn_api::txn_log::{LogError, LogWatch};
use untorn_applier::limits::PROBE_DEADLINE_MS;
use untorn_applier::{RecoveryError, StartError};
use untorn_txn_log as txn_log;
use untorn_txn_log::{EngineConfig, SharedConfig};

fn not_shared(log: &EngineConfig) -> LogError {
    LogError::Unavailable(format!("{log} cannot be shared"))
}

pub(super) fn shared(log: &EngineConfig) -> Result<&SharedConfig, LogError> {
    if let EngineConfig::Shared(config) = log { Ok(config) } else { Err(not_shared(log)) }
}

fn connect(log: &EngineConfig) -> Result<Box<dyn LogWatch>, LogError> {
    txn_log::watch(log)?.ok_or_else(|| not_shared(log))
}

/// What one round has to do. It is copied from the election, which must not stay locked during I/O.
struct RoundPlan {
    heartbeat: Heartbeat,
    round_timeout: Option<Duration>,
    /// A dead daemon whose heartbeat is to be removed.
    expired: Option<String>,
}

impl RoundPlan {
    fn of(election: &Election, now: Duration) -> Self {
        Self {
            heartbeat: election.heartbeat().clone(),
            round_timeout: election.round_timeout(now),
            expired: election.expired_peer(),
        }
    }
}

/// Runs heartbeat rounds until this daemon's departure has been published.
async fn run_rounds(
    mut log: Box<dyn LogWatch>,
    config: SharedConfig,
    election: watch::Sender<Election>,
    started: Instant,
) {
    loop {
        let round_start = Instant::now();
        let RoundPlan { heartbeat, round_timeout, expired } =
            RoundPlan::of(&election.borrow(), started.elapsed());
        let round = async {
            let watched = log.beat(&heartbeat.profile.name, heartbeat.encode()).await?;
            if let Some(expired) = expired {
                // A failed removal is reported as a warning, and does not fail the round.
                let removed = log.remove_heartbeat(&expired).await;
                config.observed.record("delete a dead daemon's heartbeat", removed);
            }
            Ok(watched)
        };
        let result = match timeout(round_timeout.unwrap_or(Duration::MAX), round).await {
            Ok(result) => result,
            Err(_) => Err(LogError::Unavailable("it does not respond".into())),
        };
        let result = result.map_err(|error| error.to_string());

        // Test the heartbeat that was sent, not the election's current one. If the daemon began to
        // exit during this round, another round is needed to publish that.
        if heartbeat.has_left {
            return;
        }
        let times = (round_start - started)..started.elapsed();
        election.send_if_modified(|election| {
            let was_quiet = election.leads_alone();
            election.handle_round(times, result);
            !(was_quiet && election.leads_alone())
        });

        // Wait for the next round. If the daemon exits meanwhile, start the last round early, so
        // that its successor need not wait for a whole interval.
        let leaving = async {
            sleep(LAST_HEARTBEAT_AFTER).await;
            until(&election, |election| election.heartbeat().has_left.then_some(())).await;
        };
        timeout_at(round_start + config.timing.heartbeat_interval, leaving).await.ok();
    }
}

/// Periodically checks the settings of the log's server, and logs each new finding.
pub(super) async fn check_hazards(log: EngineConfig, warnings: watch::Sender<Vec<String>>) {
    loop {
        let (found, pause) = match txn_log::hazards(&log).await {
            Ok(hazards) => {
                (hazards.iter().map(ToString::to_string).collect(), HAZARD_CHECK_INTERVAL)
            }
            Err(error) => {
                (vec![format!("could not check its server: {error}")], HAZARD_RETRY_INTERVAL)
            }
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
        let mut unreachable = Vec::new();
        for (source, result) in sources.iter().zip(join_all(pings).await) {
            if !matches!(result, Ok(Ok(()))) {
                unreachable.push(source.name().to_owned());
            }
        }
        election.send_if_modified(|election| election.handle_unreachable(unreachable));
        sleep(SOURCE_CHECK_INTERVAL).await;
    }
}

/// Returns a daemon that is running on the log, if there is one. This only watches the heartbeats,
/// without joining the election. It can take as long as `takeover_after`.
pub async fn running_daemon(log: &EngineConfig) -> Result<Option<Profile>, LogError> {
    let timing = shared(log)?.timing;
    let mut log = connect(log)?;
    let before = log.poll().await?.heartbeats;
    let started_at = Instant::now();
    let running = |(name, bytes): (&String, &Bytes)| {
        Some(Heartbeat::decode(name, bytes)).filter(|heartbeat| !heartbeat.has_left)
    };

    // A dead daemon's heartbeat remains, so only a change shows that a daemon is running.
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

/// Starts the heartbeat rounds on their own thread, because all the runtime's threads may be busy
/// for seconds. The returned channel is closed after the last round.
pub(super) fn start_rounds(
    log: &EngineConfig,
    shared: SharedConfig,
    election: watch::Sender<Election>,
    started: Instant,
) -> Result<oneshot::Receiver<()>, StartError> {
    let log = connect(log).map_err(RecoveryError::from)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (running, finished) = oneshot::channel();
    std::thread::Builder::new().name("heartbeat".into()).spawn(move || {
        runtime.block_on(run_rounds(log, shared, election, started));
        drop(running);
    })?;
    Ok(finished)
}

/// Waits until `check` returns a value for the election's state.
pub(super) async fn until<T>(
    election: &watch::Sender<Election>,
    check: impl Fn(&Election) -> Option<T>,
) -> T {
    let mut election = election.subscribe();
    loop {
        if let Some(value) = check(&election.borrow_and_update()) {
            return value;
        }
        // This cannot fail, because the sender is borrowed.
        election.changed().await.ok();
    }
}
