//! The etcd engine: keys under one prefix.
//!
//! An append is one transaction that compares the manifest, and checks that its position is free
//! and the previous one is occupied. Heartbeats have a lease, so those of dead daemons expire;
//! nothing else depends on a lease. etcd retains every old value until compaction, which runs after
//! each trim.
//!
//! The keys under the prefix are `manifest`, `last`, `entry/POSITION`, `part/NAME` and
//! `heartbeat/DAEMON`. The module `shared::format` explains manifests and parts.

mod client;
mod wire;

use super::format::{Manifest, decode, encode};
use super::store::{LogStore, unavailable};
use crate::limits::{
    HEARTBEAT_EXPIRES_AFTER, LOG_ETCD_RETAINED_MAX, LOG_ETCD_REVISIONS_MAX, LOG_HEARTBEATS_KEPT,
};
use crate::{EtcdConfig, Hazard, Observed, SharedConfig};
use async_trait::async_trait;
use bytes::Bytes;
use client::{EtcdClient, GRANT_REMEDY, RANGE};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use tokio::time::Instant;
use tonic::Code;
use untorn_api::txn_log::{LogError, LogWatch, WatchState};
use untorn_core::record::LogPosition;
use wire::{
    CompactionRequest, Compare, KeySpan, LeaseGrantRequest, LeaseGrantResponse, RequestOp,
    TxnRequest, TxnResponse,
};

const TXN: &str = "/etcdserverpb.KV/Txn";

const MANIFEST: &str = "manifest";
/// The key that stores the last entry's position. etcd can find a range's last key only by reading
/// all of them.
const LAST: &str = "last";

const COMPACT_REMEDY: &str = "grant the user the role root, or run etcd with \
    --auto-compaction-retention=1h and set log.compact = false";

pub(super) struct EtcdStore {
    observed: Observed,
    client: EtcdClient,
    prefix: String,
    /// Whether untorn compacts the cluster's history (`log.compact`).
    compacts: bool,
    /// The cluster's revision in the last response.
    revision: i64,
    lease: Option<Lease>,
    heartbeats_sent: i64,
}

/// The lease with which heartbeats are stored.
struct Lease {
    id: i64,
    granted_at: Instant,
}

impl EtcdStore {
    pub(super) fn new(etcd: &EtcdConfig, config: &SharedConfig) -> Self {
        Self {
            observed: config.observed.clone(),
            client: EtcdClient::new(etcd, config),
            prefix: etcd.prefix.clone(),
            compacts: etcd.compact,
            revision: 0,
            lease: None,
            heartbeats_sent: 0,
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.prefix)
    }

    fn entry_key(&self, position: u64) -> String {
        // The padding makes the keys sort in position order, on which range requests rely.
        self.key(&format!("entry/{position:020}"))
    }

    fn part_key(&self, name: &str) -> String {
        self.key(&format!("part/{name}"))
    }

    fn heartbeat_key(&self, daemon: &str) -> String {
        self.key(&format!("heartbeat/{daemon}"))
    }

    /// Returns the condition that the stored manifest is still this one.
    fn is_current(&self, manifest: &Manifest) -> Result<Compare, LogError> {
        let key = self.key(MANIFEST);
        Ok(if manifest.is_empty() {
            Compare::is_absent(key)
        } else {
            Compare::has_value(key, encode(manifest)?)
        })
    }

    /// Runs the operations in `success` atomically, provided that all conditions in `compare` hold.
    async fn transaction(
        &mut self,
        compare: Vec<Compare>,
        success: Vec<RequestOp>,
    ) -> Result<TxnResponse, LogError> {
        let response: TxnResponse = self.client.call(TXN, TxnRequest { compare, success }).await?;
        self.revision = response.header.as_ref().map_or(0, |header| header.revision);
        Ok(response)
    }

    /// Runs all operations atomically, and returns the values read.
    async fn run(
        &mut self,
        operations: Vec<RequestOp>,
    ) -> Result<BTreeMap<String, Bytes>, LogError> {
        let response = self.transaction(Vec::new(), operations).await?;
        let ranges = response.responses.into_iter().filter_map(|op| op.range);
        Ok(ranges.flat_map(|range| range.kvs).map(|pair| (pair.key, pair.value)).collect())
    }

    /// Frees the space of old values, if that is untorn's job.
    async fn free_history(&mut self) {
        if !self.compacts {
            return;
        }
        let result = match self.compact(self.revision).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(unavailable(format!("permission denied; {COMPACT_REMEDY}"))),
            Err(error) => Err(error),
        };
        self.observed.record("compact etcd's history", result);
    }

    async fn grant_lease(&mut self) -> Result<Lease, LogError> {
        // A lease is replaced instead of renewed, and must outlive the last heartbeat that uses it.
        let seconds = 3 * HEARTBEAT_EXPIRES_AFTER.as_secs().cast_signed();
        let request = LeaseGrantRequest { seconds };
        let LeaseGrantResponse { id } =
            self.client.call("/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(Lease { id, granted_at: Instant::now() })
    }

    /// Compacts the history up to a revision, and returns whether the user was allowed to.
    /// The revision may have been compacted already.
    async fn compact(&mut self, revision: i64) -> Result<bool, LogError> {
        let request = CompactionRequest { revision };
        Ok(self.client.attempt("/etcdserverpb.KV/Compact", request).await?
            != Code::PermissionDenied)
    }

    /// Checks that untorn or something else compacts the history.
    async fn history_hazard(&mut self) -> Result<Option<Hazard>, LogError> {
        if self.compacts {
            // Every cluster counts as compacted up to revision -1, so this only tests access.
            let may_compact = self.compact(-1).await?;
            if may_compact {
                return Ok(None);
            }
            return Ok(Some(Hazard::warning(
                "the user may not compact etcd's history, which heartbeats will fill",
                COMPACT_REMEDY,
            )));
        }

        // Otherwise, try to read an old revision, which fails if it has been compacted. The load is
        // needed only to learn the current revision.
        self.load().await?;
        let revision = (self.revision - LOG_ETCD_RETAINED_MAX).max(1);
        let oldest = KeySpan { revision, ..self.key(MANIFEST).into() };
        let is_compacted = self.client.attempt(RANGE, oldest).await? == Code::OutOfRange;

        // A young cluster may not have had its first compaction yet.
        if is_compacted || self.revision <= LOG_ETCD_REVISIONS_MAX {
            return Ok(None);
        }
        Ok(Some(Hazard::warning(
            "etcd's history has never been compacted, or not for a long time, and heartbeats \
                 will fill it",
            "run etcd with --auto-compaction-retention=1h, or set log.compact = true",
        )))
    }
}

#[async_trait]
impl LogStore for EtcdStore {
    async fn load(&mut self) -> Result<(Option<Manifest>, LogPosition), LogError> {
        let found = self
            .run(vec![RequestOp::get(self.key(MANIFEST)), RequestOp::get(self.key(LAST))])
            .await?;
        let value = |name| found.get(&self.key(name)).map(|value| &value[..]);
        let manifest = value(MANIFEST).map(decode).transpose()?;
        let last = value(LAST).map(decode).transpose()?.unwrap_or_default();
        Ok((manifest, last))
    }

    async fn swap(&mut self, old: &Manifest, new: &Manifest) -> Result<bool, LogError> {
        let put = RequestOp::put(self.key(MANIFEST), encode(new)?, 0);
        Ok(self.transaction(vec![self.is_current(old)?], vec![put]).await?.succeeded)
    }

    async fn append(
        &mut self,
        manifest: &Manifest,
        position: LogPosition,
        value: Bytes,
    ) -> Result<bool, LogError> {
        let mut compare =
            vec![self.is_current(manifest)?, Compare::is_absent(self.entry_key(position.0))];

        // The log must have no gap, so the previous entry must exist unless it has been trimmed.
        if position > manifest.trimmed.next() {
            compare.push(Compare::exists(self.entry_key(position.0 - 1)));
        }
        let puts = vec![
            RequestOp::put(self.entry_key(position.0), value, 0),
            RequestOp::put(self.key(LAST), encode(&position)?, 0),
        ];
        Ok(self.transaction(compare, puts).await?.succeeded)
    }

    async fn entries(&mut self, positions: RangeInclusive<u64>) -> Result<Vec<Bytes>, LogError> {
        let keys = self.entry_key(*positions.start())..self.entry_key(positions.end() + 1);
        Ok(self.run(vec![RequestOp::get(keys)]).await?.into_values().collect())
    }

    async fn put_part(&mut self, name: &str, bytes: Bytes) -> Result<(), LogError> {
        self.run(vec![RequestOp::put(self.part_key(name), bytes, 0)]).await.map(drop)
    }

    async fn part(&mut self, name: &str) -> Result<Option<Bytes>, LogError> {
        Ok(self.run(vec![RequestOp::get(self.part_key(name))]).await?.into_values().next())
    }

    async fn sweep(&mut self, manifest: &Manifest) -> Result<(), LogError> {
        let parts = manifest
            .obsolete_parts()
            .map(|names| self.part_key(&names.start)..self.part_key(&names.end));
        let entries = self.entry_key(0)..self.entry_key(manifest.trimmed.next().0);
        self.run(parts.into_iter().chain([entries]).map(RequestOp::delete).collect()).await?;
        self.free_history().await;
        Ok(())
    }

    async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        // Writing and deleting are one permission. The log has no key of this name.
        let success = vec![RequestOp::delete(self.key("probe"))];
        match self.client.attempt(TXN, TxnRequest { compare: Vec::new(), success }).await? {
            Code::PermissionDenied => {
                Ok(vec![Hazard::error("the user cannot write to the prefix", GRANT_REMEDY)])
            }
            _ => Ok(Vec::from_iter(self.history_hazard().await?)),
        }
    }

    fn repeats(&self) -> u64 {
        self.client.repeats()
    }
}

#[async_trait]
impl LogWatch for EtcdStore {
    async fn poll(&mut self) -> Result<WatchState, LogError> {
        // One transaction reads the manifest and every key that starts with `heartbeat/`.
        let first = self.heartbeat_key("");
        let all = RequestOp::get(first.clone()..self.heartbeat_key(&char::MAX.to_string()));
        let mut found = self.run(vec![RequestOp::get(self.key(MANIFEST)), all]).await?;
        let manifest = found.remove(&self.key(MANIFEST)).map(|value| decode(&value)).transpose()?;
        let heartbeats = found
            .into_iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(&first)?.to_owned(), value)));
        Ok(WatchState {
            owner: manifest.map(Manifest::into_owner),
            heartbeats: heartbeats.collect(),
        })
    }

    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError> {
        // The lease is put back only after a success, so one that etcd has lost is not used again.
        let lease = match self.lease.take() {
            Some(lease) if lease.granted_at.elapsed() < HEARTBEAT_EXPIRES_AFTER => lease,
            _ => self.grant_lease().await?,
        };
        self.run(vec![RequestOp::put(self.heartbeat_key(daemon), heartbeat, lease.id)]).await?;
        self.lease = Some(lease);
        self.heartbeats_sent += 1;

        // An idle log is never trimmed, so compact here too.
        if self.heartbeats_sent % LOG_HEARTBEATS_KEPT == 0 {
            self.free_history().await;
        }
        Ok(())
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError> {
        self.run(vec![RequestOp::delete(self.heartbeat_key(daemon))]).await.map(drop)
    }
}
