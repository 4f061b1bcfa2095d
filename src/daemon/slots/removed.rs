//! A daemon's part: lists its slots, and drops those of servers that left the configuration.

use super::claim::Claim;
use super::{ListedSlot, SlotList};
use crate::admin::Inspect;
use crate::admin::notices::Notices;
use crate::config::DaemonConfig;
use crate::limits::{LOG_BINDING_INTERVAL, REMOVED_SLOT_INTERVAL, TAKEOVER_TABLET_TIMEOUT};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::{sleep, timeout};
use tracing::warn;
use untorn_applier::Tablets;
use untorn_core::coordinator::Coordinator;
use untorn_core::problem::Problem;
use untorn_source::postgres::SlotOwner;

/// The source servers that this daemon's earlier configurations had, and whose slots may remain.
pub struct RemovedServers {
    data_dir: PathBuf,
    /// As of the start. The configuration does not change afterwards.
    slots: Vec<ListedSlot>,
    /// By server, from the log that a standby follows.
    followed: Mutex<Option<BTreeMap<String, Claim>>>,
}

impl RemovedServers {
    /// Lists the configured slots, which must happen before any of them is created. Without
    /// `is_enabled`, nothing is listed, so no server ever counts as removed.
    ///
    /// # Errors
    /// The list cannot be read or written.
    pub fn open(config: &DaemonConfig, is_enabled: bool) -> Result<Self, String> {
        let data_dir = config.data_dir.clone();
        let mut slots = Vec::new();
        if is_enabled {
            let configured = ListedSlot::configured(config);
            SlotList::update(&data_dir, |list| list.add(&configured))?;
            slots = SlotList::read(&data_dir)?.removed(&configured);
        }
        Ok(Self { data_dir, slots, followed: Mutex::default() })
    }

    /// Whether the server was removed on purpose. An outdated configuration never had it.
    pub(crate) fn contains(&self, server: &str) -> bool {
        self.slots.iter().any(|slot| slot.server == server)
    }

    /// Takes note of the log that a standby has replayed.
    pub(crate) fn follow(&self, log: &Coordinator) {
        *self.followed.lock() = Some(self.claims(log));
    }

    fn claims(&self, log: &Coordinator) -> BTreeMap<String, Claim> {
        self.slots.iter().map(|slot| (slot.server.clone(), Claim::of(log, &slot.server))).collect()
    }

    /// Records which shared log the tablets belong to, as soon as they belong to one.
    pub(crate) async fn record_log(self: Arc<Self>, tablets: Tablets) {
        while !tablets.named().is_empty() {
            let bindings = tablets.named().iter().map(|tablet| async {
                timeout(TAKEOVER_TABLET_TIMEOUT, tablet.leader.binding()).await.ok()?.ok()?
            });
            if let Some(binding) = join_all(bindings).await.into_iter().flatten().next() {
                let record = |list: &mut SlotList| list.log_id = Some(binding.log_id);
                if let Err(error) = SlotList::update(&self.data_dir, record) {
                    warn!(error, "`untorn source retire` will not recognize this daemon's slots");
                }
                return;
            }
            sleep(LOG_BINDING_INTERVAL).await;
        }
    }

    /// Runs until every removed server's slot is gone or forgotten, and reports those that are not.
    pub async fn drop_slots(self: Arc<Self>, daemon: Arc<dyn Inspect>, notices: Notices) {
        let mut remaining = self.slots.clone();
        while !remaining.is_empty() {
            if let Some((claims, is_leader)) = self.durable_claims(&*daemon).await {
                let attempts = remaining.iter().filter_map(|slot| {
                    Some(self.attempt(slot, claims.get(&slot.server)?, is_leader))
                });
                notices.set("slots", join_all(attempts).await.into_iter().flatten().collect());
            }
            sleep(REMOVED_SLOT_INTERVAL).await;
            if let Ok(list) = SlotList::read(&self.data_dir) {
                remaining.retain(|slot| list.slots.contains(slot));
            }
        }
        notices.set("slots", Vec::new());
    }

    /// Returns the claims, and whether this daemon leads. A removal that is not durable could be
    /// undone by a crash, and the stream would need its slot again.
    async fn durable_claims(
        self: &Arc<Self>,
        daemon: &dyn Inspect,
    ) -> Option<(BTreeMap<String, Claim>, bool)> {
        let Ok(applier) = daemon.applier() else {
            return Some((self.followed.lock().clone()?, false));
        };
        let removed = Arc::clone(self);
        let claims = applier.query(move |log, _| removed.claims(log)).await.ok()?;
        applier.flush_log().await.ok()?;
        Some((claims, true))
    }

    /// Tries to drop a slot and to take it off the list.
    async fn attempt(&self, slot: &ListedSlot, claim: &Claim, is_leader: bool) -> Option<Problem> {
        if claim.is_live && !is_leader {
            // The leader still has the earlier configuration.
            return None;
        }
        let released = async {
            if claim.is_possible {
                match claim.owner(slot).await? {
                    SlotOwner::Logged { index, .. } if claim.current == Some(index) => {
                        return Err("it is no longer configured, but its stream has not been \
                             removed: the last server cannot be, and another slot requires a recopy"
                            .to_owned());
                    }
                    owner => claim.release(slot, owner).await?,
                };
            }
            SlotList::update(&self.data_dir, |list| list.slots.retain(|other| other != slot))
        };
        let cause = released.await.err()?;
        Some(slot.left(&cause).with_remedy(format!(
            "untorn keeps trying (on Kubernetes, `helm upgrade` mounts the server's Secrets \
             again). If you drop the slot yourself, or the server no longer exists, run `untorn \
             source forget --server {}`",
            slot.server
        )))
    }
}
