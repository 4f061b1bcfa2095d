//! Drops all slots of an installation whose daemons have exited.

use super::claim::Claim;
use super::{ListedSlot, SlotList};
use crate::config::{DaemonConfig, LeaderConfig};
use crate::limits::READER_EXIT_INTERVAL;
use crate::standby::{Follower, running_daemon};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use untorn_core::coordinator::Settings;
use untorn_source::postgres::SlotOwner;

/// What became of a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Dropped,
    /// The server has no such slot.
    Missing,
    /// This installation did not create it.
    Foreign,
    /// It remains, for this reason.
    Left(String),
}

/// Drops the slots that this installation created. Unless all of the configured ones can be
/// dropped, none is, so that replication can resume. Waits until `deadline` for the daemons and
/// their sessions to end. No process may be using the data directory.
///
/// # Errors
/// It cannot be determined which slots those are. Nothing was dropped.
pub async fn retire(
    config: &DaemonConfig,
    settings: Settings,
    deadline: Instant,
) -> Result<Vec<(ListedSlot, Outcome)>, String> {
    let list = SlotList::read(&config.data_dir)?;
    let configured = ListedSlot::configured(config);
    let log = own_log(config, settings, &list, deadline).await?;
    let slots = [configured.clone(), list.removed(&configured)].concat();
    let found = join_all(slots.into_iter().map(|slot| async {
        let log = log.as_ref().and_then(|follower| follower.replayed.as_ref());
        let claim = log.map(|log| Claim::of(&log.coordinator, &slot.server)).unwrap_or_default();
        let owner = idle_owner(&claim, &slot, deadline).await;
        (slot, claim, owner)
    }))
    .await;
    // Replication can resume without a removed server.
    let mut needed = found.iter().take(configured.len());
    let obstacle = needed.find(|(_, claim, owner)| claim.is_possible && owner.is_err());
    let obstacle = obstacle.map(|(slot, ..)| slot.server.clone());
    let mut outcomes = Vec::new();
    for (slot, claim, owner) in found {
        let outcome = match (owner, &obstacle) {
            (Err(_), _) if !claim.is_possible => Outcome::Foreign,
            (Err(cause), _) => Outcome::Left(cause),
            (Ok(SlotOwner::Nobody), _) => Outcome::Missing,
            (Ok(SlotOwner::Logged { .. } | SlotOwner::Abandoned), Some(server)) => Outcome::Left(
                format!("it is kept so that replication can resume, because of {server}"),
            ),
            (Ok(owner), _) => match claim.release(&slot, owner).await {
                Ok(true) => Outcome::Dropped,
                Ok(false) => Outcome::Foreign,
                Err(cause) => Outcome::Left(cause),
            },
        };
        if let (Outcome::Dropped, Ok(source)) = (&outcome, slot.source()) {
            source.drop_event_triggers().await;
        }
        outcomes.push((slot, outcome));
    }
    Ok(outcomes)
}

/// Replays the transaction log after its last daemon has exited. Returns `None` if it is another
/// installation's.
async fn own_log(
    config: &DaemonConfig,
    settings: Settings,
    list: &SlotList,
    deadline: Instant,
) -> Result<Option<Follower>, String> {
    let LeaderConfig::InProcess { log, .. } = &config.leader else {
        return Err("this process only pulls; use the leader's configuration".into());
    };
    let unreadable = |error: &dyn std::fmt::Display| format!("the transaction log: {error}");
    // Without a data directory, the log is all that identifies an installation.
    let may_be_foreign = log.is_shared() && config.staging.is_none();
    if log.is_shared() {
        if may_be_foreign && list.log_id.is_none() {
            return Ok(None);
        }
        while let Some(daemon) = running_daemon(log).await.map_err(|error| unreadable(&error))? {
            if Instant::now() >= deadline {
                return Err(format!("daemon {} is still running; stop it first", daemon.name));
            }
        }
    }
    let mut follower = Follower::new(log.clone(), settings);
    follower.catch_up().await.map_err(|error| unreadable(&error))?;
    let found = follower.replayed.as_ref().map(|replayed| &replayed.opened.log_id);
    Ok((!may_be_foreign || found == list.log_id.as_ref()).then_some(follower))
}

/// Asks the server until it has noticed that the slot's reader is gone. The session is not
/// terminated, because it may belong to a daemon with a copy of this data directory.
async fn idle_owner(
    claim: &Claim,
    slot: &ListedSlot,
    deadline: Instant,
) -> Result<SlotOwner, String> {
    loop {
        match claim.owner(slot).await? {
            SlotOwner::Logged { is_active: true, .. } if Instant::now() >= deadline => {
                return Err("a process is still reading it".into());
            }
            SlotOwner::Logged { is_active: true, .. } => sleep(READER_EXIT_INTERVAL).await,
            owner => return Ok(owner),
        }
    }
}
