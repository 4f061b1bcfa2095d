//! Lets a running daemon drop the slots of servers that were removed from its configuration.
//!
//! Such a slot would retain WAL forever. It is dropped once the transaction log has durably removed
//! the server's stream. A server's *claim* is the log's evidence that this installation created the
//! slot.

use super::claim::Claim;
use super::error::{DropError, ListError};
use super::list::{ListedSlot, SlotList};
use crate::admin::Inspect;
use crate::config::DaemonConfig;
use crate::config::inventory::{Inventory, Remains};
use crate::limits::{LOG_BINDING_INTERVAL, REMOVED_SLOT_INTERVAL, TAKEOVER_TABLET_TIMEOUT};
use crate::standby::Removals;
use crate::status::DaemonRole;
use crate::status::notices::Notices;
use async_trait::async_trait;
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
    config_file: Option<PathBuf>,
    /// The names of the former sources in the inventory.
    former: Vec<String>,
    /// Those of them that `untorn init --reconcile` has removed. The others were never configured.
    removed_by_init: Vec<String>,
    /// The slots of those servers. They are determined once, because a daemon's configuration does
    /// not change while it runs.
    slots: Vec<ListedSlot>,
    /// Each server's claim, according to the transaction log that this daemon follows as a standby.
    followed: Mutex<Option<BTreeMap<String, Claim>>>,
}

impl RemovedServers {
    /// Adds the configured slots to `slots.json`, and finds the listed slots that are no longer
    /// configured. Must be called before any slot is created. If `is_enabled` is false, only the
    /// servers in the inventory count as removed.
    ///
    /// # Errors
    /// The list cannot be read or written.
    pub fn open(config: &DaemonConfig, is_enabled: bool) -> Result<Self, ListError> {
        let data_dir = config.data_dir.clone();
        let config_file = config.file.clone();
        let inventory = config_file.as_deref().map(Inventory::read).transpose()?.flatten();
        let has_list = is_enabled || inventory.is_some();
        let mut former = inventory.unwrap_or_default().former_sources;
        former.retain(|source| !config.source.names().contains(&source.name.as_str()));
        let names = Vec::from_iter(former.iter().map(|source| source.name.clone()));

        let removed = former.iter().filter(|source| source.rows.is_some());
        let removed_by_init = Vec::from_iter(removed.map(|source| source.name.clone()));

        let mut slots = Vec::new();
        if has_list {
            let configured = ListedSlot::configured(config);
            SlotList::update(&data_dir, |list| {
                list.add(&configured);
                // The list lacks these if the data directory is new.
                former
                    .retain(|it| it.remains == Remains::Slot && !list.released.contains(&it.name));
                let listed = |source| ListedSlot::former(source, config_file.as_ref()?);
                list.add(&Vec::from_iter(former.iter().filter_map(listed)));
            })?;
            slots = SlotList::read(&data_dir)?.removed(&configured);
            slots.retain(|slot| is_enabled || names.contains(&slot.server));
        }
        Ok(Self {
            data_dir,
            config_file,
            former: names,
            removed_by_init,
            slots,
            followed: Mutex::default(),
        })
    }

    #[must_use]
    pub fn removed_by_init(&self) -> &[String] {
        &self.removed_by_init
    }

    /// Takes the slots off the list that `untorn init` has dropped or given up. It may also have
    /// dropped the role with which this daemon could find that out.
    fn follow_inventory(&self) -> Option<()> {
        let inventory = Inventory::read(self.config_file.as_ref()?).ok()??;
        let is_gone = |slot: &ListedSlot| {
            let former = inventory.former(&slot.server);
            self.slots.contains(slot)
                && former.is_some_and(|it| it.slot == slot.slot && it.remains != Remains::Slot)
        };
        SlotList::update(&self.data_dir, |list| list.release(is_gone)).ok().map(drop)
    }

    /// Returns the slots that remain. `untorn source forget` also takes slots off the list.
    fn remaining(&self) -> Vec<ListedSlot> {
        self.follow_inventory();
        let mut remaining = self.slots.clone();
        if let Ok(list) = SlotList::read(&self.data_dir) {
            remaining.retain(|slot| list.slots.contains(slot));
        }
        remaining
    }

    fn claims(&self, log: &Coordinator) -> BTreeMap<String, Claim> {
        self.slots.iter().map(|slot| (slot.server.clone(), Claim::of(log, &slot.server))).collect()
    }

    /// Runs until every removed server's slot is gone or forgotten, and reports those that are not.
    pub async fn drop_slots(self: Arc<Self>, daemon: Arc<dyn Inspect>, notices: Notices) {
        if self.slots.is_empty() {
            return;
        }
        let mut remaining = self.remaining();
        while !remaining.is_empty() {
            if let Some((claims, role)) = self.durable_claims(&*daemon).await {
                let attempts = remaining
                    .iter()
                    .filter_map(|slot| Some(self.attempt(slot, claims.get(&slot.server)?, role)));
                notices.set("slots", join_all(attempts).await.into_iter().flatten().collect());
            }
            sleep(REMOVED_SLOT_INTERVAL).await;
            remaining = self.remaining();
        }
        notices.set("slots", Vec::new());
    }

    /// Returns the claims and this daemon's role, or `None` if the transaction log is unavailable.
    async fn durable_claims(
        self: &Arc<Self>,
        daemon: &dyn Inspect,
    ) -> Option<(BTreeMap<String, Claim>, DaemonRole)> {
        let Ok(applier) = daemon.applier() else {
            return Some((self.followed.lock().clone()?, DaemonRole::Standby));
        };
        let removed = Arc::clone(self);
        let claims = applier.query(move |log, _| removed.claims(log)).await.ok()?;

        // A crash could undo a removal that is not durable, and the stream would need its slot
        // again.
        applier.flush_log().await.ok()?;
        Some((claims, DaemonRole::Leader))
    }

    /// Tries to drop a slot, and returns the problem to report if that fails.
    async fn attempt(&self, slot: &ListedSlot, claim: &Claim, role: DaemonRole) -> Option<Problem> {
        if claim.is_live && role == DaemonRole::Standby {
            // The leader still has the earlier configuration.
            return None;
        }
        let cause = self.release(slot, claim).await.err()?.to_string();
        if self.former.contains(&slot.server) {
            return Some(slot.left(&cause).with_remedy(format!(
                "untorn keeps trying. If you drop the slot yourself, or the server no longer \
                 exists, give `untorn init --reconcile` the option `--forget {}` (in the chart, \
                 `forget: true` in init.removedSources)",
                slot.server
            )));
        }
        Some(slot.left(&cause).with_remedy(format!(
            "untorn keeps trying (on Kubernetes, `helm upgrade` mounts the server's Secrets \
             again). If you drop the slot yourself, or the server no longer exists, run `untorn \
             source forget --server {}`",
            slot.server
        )))
    }

    /// Drops a slot if it is this installation's, and takes it off the list.
    async fn release(&self, slot: &ListedSlot, claim: &Claim) -> Result<(), DropError> {
        if claim.is_possible {
            let owner = claim.owner(slot).await?;
            if let SlotOwner::Logged { index, .. } = owner
                && claim.current == Some(index)
            {
                return Err(DropError::StreamRemains);
            }
            claim.release(slot, owner).await?;
        }
        SlotList::update(&self.data_dir, |list| {
            list.release(|other| other == slot);
            // Only the inventory could put a server back on the list.
            list.released.retain(|server| self.former.contains(server));
        })?;
        Ok(())
    }
}

#[async_trait]
impl Removals for RemovedServers {
    fn follow(&self, log: &Coordinator) {
        *self.followed.lock() = Some(self.claims(log));
    }

    async fn record_log(self: Arc<Self>, tablets: Tablets) {
        if tablets.named().is_empty() {
            return;
        }

        // New tablets belong to no log until a leader first uses them, so keep asking.
        loop {
            let bindings = tablets.named().iter().map(|tablet| async {
                match timeout(TAKEOVER_TABLET_TIMEOUT, tablet.leader.binding()).await {
                    Ok(Ok(binding)) => binding,
                    Ok(Err(_)) | Err(_) => None,
                }
            });
            if let Some(binding) = join_all(bindings).await.into_iter().flatten().next() {
                let record = |list: &mut SlotList| list.log_id = Some(binding.log_id);
                if let Err(error) = SlotList::update(&self.data_dir, record) {
                    let error = error.to_string();
                    warn!(error, "`untorn source retire` will not recognize this daemon's slots");
                }
                return;
            }
            sleep(LOG_BINDING_INTERVAL).await;
        }
    }
}
