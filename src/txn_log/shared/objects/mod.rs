//! The object-store engine. The only conditional operation it needs is put-if-absent.
//!
//! The manifest is stored in numbered **roots**, of which the highest is current. An entry is an
//! object named by epoch and position. Nothing prevents a fenced owner from creating either, even
//! under a name that a trim has freed. Therefore:
//!
//! - A write is valid only if its writer's root is still the highest afterward.
//! - A takeover has two steps. A first root increments the epoch. Then the old epoch's entries are
//!   listed, and a second root records where the new epoch starts, so anything that arrives later
//!   under the old epoch is never read. Any process that finds only the first step done performs
//!   the second.
//!
//! The objects are `root/NUMBER`, `entry/POSITION-EPOCH`, `part/NAME` and `heartbeat/DAEMON`. The
//! module `shared::format` explains manifests and parts.

mod bucket;
mod connect;
mod refusal;

use super::format::{Manifest, decode, encode, not_a_log};
use super::store::{LogStore, contended};
use crate::limits::{LOG_OBJECT_BYTES, LOG_OBJECT_OVERHEAD_BYTES, LOG_RACE_ATTEMPTS};
use crate::{Hazard, ObjectStoreConfig, SharedConfig};
use async_trait::async_trait;
use bucket::Bucket;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use untorn_api::txn_log::{LogError, LogWatch, WatchState};
use untorn_core::record::{Epoch, LogPosition};

/// The number of roots that a sweep retains.
///
/// A listing is not atomic: it may miss a root that is being created, so it must not also miss all
/// older ones because they were deleted.
const ROOTS_KEPT: u64 = 4;

/// A manifest, together with the ranges of positions that belong to each epoch.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Root {
    number: u64,
    /// `None` only in the placeholder for a log that has no root yet.
    manifest: Option<Manifest>,
    /// For each start position, the epoch whose entries are valid from there on.
    starts: BTreeMap<u64, Epoch>,
}

impl Root {
    /// Returns the epoch whose entry is the valid one at this position.
    fn epoch_at(&self, position: u64) -> Option<Epoch> {
        self.starts.range(..=position).next_back().map(|(_, epoch)| *epoch)
    }

    /// Returns the newest epoch whose takeover has completed its second step.
    fn newest_started_epoch(&self) -> Option<Epoch> {
        self.starts.values().next_back().copied()
    }

    /// Returns the log's last position, given the stored entries in position order.
    fn last_position(&self, stored: &[(Epoch, u64)]) -> LogPosition {
        // Without a manifest every entry counts, so that the caller notices the manifest's loss.
        let last_valid = stored.iter().rfind(|(epoch, position)| {
            self.manifest.is_none() || self.epoch_at(*position) == Some(*epoch)
        });
        let last_stored = last_valid.map_or(0, |(_, position)| *position);

        // The log reached the position before the newest epoch's start, even if that entry is gone.
        let newest_start = self.starts.keys().next_back().copied().unwrap_or(0);
        LogPosition(last_stored.max(newest_start.saturating_sub(1)))
    }

    /// Returns the next root, which stores `manifest`.
    fn successor(&self, manifest: &Manifest) -> Self {
        // Epochs whose entries have all been trimmed are dropped.
        let first = self
            .starts
            .range(..=manifest.trimmed.next().0)
            .next_back()
            .map_or(0, |(first, _)| *first);
        Self {
            number: self.number + 1,
            manifest: Some(manifest.clone()),
            starts: self.starts.clone().split_off(&first),
        }
    }
}

fn root_name(number: u64) -> String {
    format!("root/{number:020}")
}

fn entry_name(epoch: Epoch, position: u64) -> String {
    format!("entry/{position:020}-{}", epoch.0)
}

pub(super) struct BucketStore {
    bucket: Bucket,
    /// The root that was most recently read or written.
    root: Root,
}

impl BucketStore {
    pub(super) fn new(store: &ObjectStoreConfig, config: &SharedConfig) -> Self {
        Self { bucket: Bucket::new(store, config), root: Root::default() }
    }

    /// Lists the numbers of the stored roots, in ascending order.
    async fn roots(&mut self) -> Result<Vec<u64>, LogError> {
        self.bucket
            .list("root")
            .await?
            .iter()
            .map(|name| name.parse().map_err(|_| not_a_log()))
            .collect()
    }

    async fn is_highest(&mut self, number: u64) -> Result<bool, LogError> {
        Ok(self.roots().await?.pop().unwrap_or(0) == number)
    }

    /// Reads the highest root into `self.root`, and returns its manifest.
    async fn read_root(&mut self) -> Result<Option<Manifest>, LogError> {
        self.root = match self.roots().await?.pop() {
            None => Root::default(),
            Some(number) => {
                // A root that has vanished since the listing was superseded and swept.
                decode(&self.bucket.get(root_name(number)).await?.ok_or_else(contended)?)?
            }
        };
        Ok(self.root.manifest.clone())
    }

    /// Creates a root, and returns whether it is now the current one.
    async fn write_root(&mut self, root: Root) -> Result<bool, LogError> {
        let is_created = self.bucket.create(root_name(root.number), encode(&root)?).await?;
        if !is_created {
            return Ok(false);
        }
        // Creating the root proves nothing by itself, because a sweep may have freed its name.
        let is_current = self.is_highest(root.number).await?;
        if is_current {
            self.root = root;
        }
        Ok(is_current)
    }

    /// Lists all stored entries in position order, including invalid ones from fenced owners.
    async fn stored_entries(&mut self) -> Result<Vec<(Epoch, u64)>, LogError> {
        let parse = |name: &String| {
            let (position, epoch) = name.split_once('-')?;
            Some((Epoch(epoch.parse().ok()?), position.parse().ok()?))
        };
        self.bucket
            .list("entry")
            .await?
            .iter()
            .map(|name| parse(name).ok_or_else(not_a_log))
            .collect()
    }
}

#[async_trait]
impl LogStore for BucketStore {
    async fn load(&mut self) -> Result<(Option<Manifest>, LogPosition), LogError> {
        for _ in 0..LOG_RACE_ATTEMPTS {
            let manifest = self.read_root().await?;
            let stored = self.stored_entries().await?;
            let last = self.root.last_position(&stored);

            let is_current = match &manifest {
                // A takeover has done only its first step, so this process performs the second.
                Some(manifest) if self.root.newest_started_epoch() != Some(manifest.epoch) => {
                    let start = last.max(manifest.trimmed).next();
                    let mut second = self.root.successor(manifest);
                    second.starts.insert(start.0, manifest.epoch);
                    self.write_root(second).await?
                }
                // The listed entries match the root only if no newer root has appeared meanwhile.
                _ => self.is_highest(self.root.number).await?,
            };
            if is_current {
                return Ok((manifest, last));
            }
        }
        Err(contended())
    }

    async fn swap(&mut self, _: &Manifest, new: &Manifest) -> Result<bool, LogError> {
        self.write_root(self.root.successor(new)).await
    }

    async fn append(
        &mut self,
        manifest: &Manifest,
        position: LogPosition,
        value: Bytes,
    ) -> Result<bool, LogError> {
        // The cached root must have the caller's manifest, and its takeover must be complete.
        // Otherwise the caller reloads and tries again.
        let is_settled = self.root.manifest.as_ref() == Some(manifest)
            && self.root.epoch_at(position.0) == Some(manifest.epoch);
        if !is_settled {
            return Ok(false);
        }

        if !self.bucket.create(entry_name(manifest.epoch, position.0), value).await? {
            return Ok(false);
        }

        // If no newer root exists yet, any later takeover will find this entry in its listing.
        if self.is_highest(self.root.number).await? {
            return Ok(true);
        }

        // A newer root exists. The entry is valid if the takeover listed it, in which case its
        // position still belongs to this epoch. At a trimmed position, however, the put may have
        // succeeded only because a sweep had freed the name.
        let (Some(current), _) = self.load().await? else { return Ok(false) };
        let is_same_log = current.log_id == manifest.log_id && current.version >= manifest.version;
        Ok(is_same_log
            && current.trimmed < position
            && self.root.epoch_at(position.0) == Some(manifest.epoch))
    }

    async fn entries(&mut self, positions: RangeInclusive<u64>) -> Result<Vec<Bytes>, LogError> {
        let names = positions
            .filter_map(|position| Some(entry_name(self.root.epoch_at(position)?, position)))
            .collect();
        Ok(self.bucket.get_all(names).await?.into_iter().flatten().collect())
    }

    async fn put_part(&mut self, name: &str, bytes: Bytes) -> Result<(), LogError> {
        self.bucket.put(format!("part/{name}"), bytes).await
    }

    async fn part(&mut self, name: &str) -> Result<Option<Bytes>, LogError> {
        self.bucket.get(format!("part/{name}")).await
    }

    async fn sweep(&mut self, manifest: &Manifest) -> Result<(), LogError> {
        let roots = self.roots().await?;
        let entries = self.stored_entries().await?;
        let parts = self.bucket.list("part").await?;
        let obsolete = manifest.obsolete_parts();

        let mut names = Vec::new();
        for number in roots {
            if number + ROOTS_KEPT <= self.root.number {
                names.push(root_name(number));
            }
        }
        for (epoch, position) in entries {
            if position <= manifest.trimmed.0 {
                names.push(entry_name(epoch, position));
            }
        }
        for part in parts {
            if obsolete.iter().any(|range| range.contains(&part)) {
                names.push(format!("part/{part}"));
            }
        }
        self.bucket.delete(names).await
    }

    async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        self.bucket.hazards().await
    }

    fn repeats(&self) -> u64 {
        self.bucket.connection.repeats
    }

    fn part_bytes(&self) -> usize {
        LOG_OBJECT_BYTES
    }

    fn entry_overhead(&self) -> usize {
        LOG_OBJECT_OVERHEAD_BYTES
    }
}

#[async_trait]
impl LogWatch for BucketStore {
    async fn poll(&mut self) -> Result<WatchState, LogError> {
        let owner = self.read_root().await?.map(Manifest::into_owner);
        let daemons = self.bucket.list("heartbeat").await?;
        let values = self
            .bucket
            .get_all(daemons.iter().map(|daemon| format!("heartbeat/{daemon}")).collect())
            .await?;

        // A heartbeat may have been removed since the listing.
        let heartbeats =
            daemons.into_iter().zip(values).filter_map(|(daemon, value)| Some((daemon, value?)));
        Ok(WatchState { owner, heartbeats: heartbeats.collect() })
    }

    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError> {
        // This is the first write of a daemon or of `log copy`, so the check runs before either
        // changes a log.
        self.bucket.require_conditional_put().await?;
        self.bucket.put(format!("heartbeat/{daemon}"), heartbeat).await
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError> {
        self.bucket.delete(vec![format!("heartbeat/{daemon}")]).await
    }
}
