//! Implements the transaction log on any [`LogStore`].
//!
//! [`Head`] validates every change against the loaded state, and the change is stored on the
//! condition that this state is still current. If it is not, the call reloads and validates again.
//! An owner tracks its own changes, so an append is a single call to the store.
//!
//! The state consists of the last entry's position and the *manifest*, which names the owner and
//! the snapshot. Snapshots and large entries are stored as *blobs*, in several parts (see
//! `format`).

use super::format::{Blob, BlobOwner, EntryBody, Manifest, StoredEntry, decode, digest, encode};
use super::store::{LogStore, contended};
use crate::head::{Head, Page};
use crate::limits::{LOG_OBJECTS_AT_ONCE, LOG_RACE_ATTEMPTS, LOG_READ_ENTRIES};
use crate::{Hazard, Observed, SharedConfig};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use rand::RngExt;
use rand::rngs::SmallRng;
use untorn_api::txn_log::{
    LogError, LogRecord, LogWatch, Opened, Snapshot, TransactionLog, WatchState,
};
use untorn_core::record::{Epoch, LogPosition};

const RESTORE_REMEDY: &str = "restore the server's newest data, or reinitialize with an empty log \
    and an empty replica (`untorn recopy --all` rebuilds a PostgreSQL replica in place)";

/// One process's handle to a log on a server.
pub(crate) struct SharedLog {
    store: Box<dyn LogStore>,
    /// The log's location, for messages.
    location: String,
    observed: Observed,
    /// The newest manifest and last position that this handle has seen. The log must never be
    /// behind them.
    manifest: Manifest,
    last: LogPosition,
    /// The nonce for the next takeover. It changes only after a takeover succeeds, so a retried
    /// call recognizes its own manifest.
    nonce: u64,
}

impl SharedLog {
    pub(super) fn new(store: Box<dyn LogStore>, config: &SharedConfig) -> Self {
        Self {
            store,
            location: config.to_string(),
            observed: config.observed.clone(),
            manifest: Manifest::empty(),
            last: LogPosition(0),
            nonce: rand::make_rng::<SmallRng>().random(),
        }
    }

    pub(crate) async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        self.store.hazards().await.map_err(|error| self.with_location(error))
    }

    /// Returns the state that this handle last saw, without asking the server.
    fn head(&self) -> Head {
        let Manifest { ref log_id, epoch, trimmed, snapshot, .. } = self.manifest;
        Head {
            log_id: log_id.clone(),
            epoch,
            last: self.last,
            trimmed,
            snapshot: snapshot.map(|(position, _)| position),
        }
    }

    /// Loads the log's current state, and rejects a log that has lost data.
    async fn load(&mut self) -> Result<Head, LogError> {
        let (found, last) = self.store.load().await?;
        let Some(found) = found else {
            // A missing manifest is normal only if this handle never saw one, and there are no
            // entries.
            let is_new = self.manifest.is_empty() && last == LogPosition(0);
            return if is_new { Ok(self.head()) } else { Err(self.missing("its manifest")) };
        };
        if !self.manifest.is_empty() && found.log_id != self.manifest.log_id {
            let ours = &self.manifest.log_id;
            let theirs = found.log_id;
            return Err(LogError::Unusable(format!(
                "log {theirs} has replaced log {ours}; {RESTORE_REMEDY}"
            )));
        }

        // If every entry has been trimmed, only the manifest knows where the log ends.
        let last = last.max(found.trimmed);

        // Both this handle's last position and the snapshot's position prove how far the log once
        // reached.
        let reached = found.snapshot.map_or(self.last, |(position, _)| position.max(self.last));
        if found.version < self.manifest.version || last < reached {
            return Err(LogError::Damaged(format!(
                "it has moved backward, as after a restore from an old backup: it ends at {last}, \
                 but had reached {reached}; {RESTORE_REMEDY}"
            )));
        }

        self.manifest = found;
        self.last = last;
        Ok(self.head())
    }

    /// Replaces the manifest. Returns `false` if the stored manifest is no longer the cached one,
    /// in which case the caller must reload.
    async fn swap(&mut self, new: Manifest) -> Result<bool, LogError> {
        let swapped = self.store.swap(&self.manifest, &new).await.map_err(in_doubt)?;
        if swapped {
            self.last = self.last.max(new.trimmed);
            self.manifest = new;
        }
        Ok(swapped)
    }

    /// Increments the epoch. If `after` is given, does so only if that is the current epoch.
    async fn take_over(&mut self, owner: &str, after: Option<Epoch>) -> Result<Opened, LogError> {
        for _ in 0..LOG_RACE_ATTEMPTS {
            // A takeover needs two rounds. The first stores a manifest with this handle's nonce,
            // and the second finds that nonce. Only then is the log's end reliable, because the
            // previous owner could append until the manifest was replaced.
            let head = self.load().await?;
            if self.manifest.nonce == self.nonce {
                self.nonce = self.nonce.wrapping_add(1);
                return Ok(head.opened());
            }
            if let Some(after) = after {
                head.check_epoch(after)?;
            }

            // The result is ignored, because the nonce tells the next round whether this swap won.
            let epoch = Epoch(head.epoch.0 + 1);
            self.swap(Manifest {
                epoch,
                owner: owner.into(),
                nonce: self.nonce,
                ..self.manifest.successor()
            })
            .await?;
        }
        Err(contended())
    }

    /// Creates a log that has this ID and consists only of the snapshot.
    async fn put_restored(
        &mut self,
        log_id: &str,
        epoch: Epoch,
        snapshot: Snapshot,
    ) -> Result<(), LogError> {
        for _ in 0..LOG_RACE_ATTEMPTS {
            let Head { log_id, epoch, trimmed, .. } =
                self.load().await?.restored(log_id, epoch, snapshot.position)?;
            let new = Manifest { log_id, epoch, trimmed, ..self.successor_with(&snapshot).await? };
            if self.swap(new).await? {
                return self.load().await.map(drop);
            }
        }
        Err(contended())
    }

    /// Appends an entry, provided that `epoch` is current and `position` is the next position.
    async fn put_entry(
        &mut self,
        position: LogPosition,
        epoch: Epoch,
        entry: Bytes,
    ) -> Result<LogPosition, LogError> {
        // The cached state may be stale, so a refusal counts only after a reload.
        if self.head().check_append(position, epoch).is_err() {
            self.load().await?.check_append(position, epoch)?;
        }

        // A large entry's parts are stored first. Nothing refers to them until the append succeeds.
        let body = if entry.len() > self.store.part_bytes() {
            EntryBody::Parts(self.put_blob(BlobOwner::Entry(position.0), &entry).await?)
        } else {
            EntryBody::Inline(entry)
        };
        let value = encode(&StoredEntry { position, epoch, body })?;

        let repeats = self.store.repeats();
        for _ in 0..LOG_RACE_ATTEMPTS {
            if self.store.append(&self.manifest, position, value.clone()).await.map_err(in_doubt)? {
                self.last = position;
                return Ok(position);
            }

            // A repeated request may have been rejected because its own first attempt succeeded.
            let is_repeated = self.store.repeats() != repeats;
            if is_repeated {
                if self.has_entry(position, &value).await.map_err(in_doubt)? {
                    return Ok(position);
                }
            } else {
                self.load().await?;
            }

            // Both branches have reloaded the state. If it still allows the append, try again.
            self.head().check_append(position, epoch)?;
        }

        // If a request was repeated, its abandoned attempt may still arrive, so the outcome is
        // unknown.
        Err(if self.store.repeats() == repeats { contended() } else { in_doubt(contended()) })
    }

    /// Loads the log, and returns whether an earlier attempt of a rejected append has stored it.
    async fn has_entry(&mut self, position: LogPosition, value: &Bytes) -> Result<bool, LogError> {
        if self.load().await?.last < position {
            return Ok(false);
        }
        // If a new owner has trimmed the entry, there is no telling who wrote it, and the call
        // fails.
        let stored = self.store.entries(position.0..=position.0).await?.pop();
        Ok(stored.ok_or_else(contended)? == value)
    }

    /// Reads consecutive entries, starting at `from`, until they reach `max_bytes` or the log ends.
    async fn page(
        &mut self,
        from: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, LogError> {
        let mut next = self.load().await?.check_read(from)?;
        let mut page = Page::new(max_bytes);
        // Request few entries at first, then as many as would fill a page, judging by the largest
        // so far.
        let mut count = max_bytes.clamp(1, LOG_OBJECTS_AT_ONCE);
        let mut largest = 1;
        while next <= self.last {
            let first = next;
            let last = self.last.0.min(first.0 + count as u64 - 1);
            for value in self.store.entries(first.0..=last).await? {
                // The store omits missing entries, so each position has to be checked.
                let record = match self.record(&value).await? {
                    Some(record) if record.position == next => record,
                    _ => break,
                };
                if !page.push(record) {
                    return Ok(page.into_records());
                }
                next = next.next();
                largest = largest.max(value.len());
            }

            if next == first {
                // The entry could not be read. Reload to tell a concurrent trim, which is a
                // conflict, from damage.
                self.load().await?.check_read(next)?;
                return Err(self.missing(&format!("entry {next}")));
            }
            count = (max_bytes / largest).clamp(1, LOG_READ_ENTRIES);
        }
        Ok(page.into_records())
    }

    /// Decodes a stored entry, and fetches its parts if it has any. Returns `None` if a part is
    /// missing.
    async fn record(&mut self, value: &[u8]) -> Result<Option<LogRecord>, LogError> {
        let StoredEntry { position, epoch, body } = decode(value)?;
        let entry = match body {
            EntryBody::Inline(entry) => Some(entry),
            EntryBody::Parts(blob) => self.blob(blob).await?,
        };
        Ok(entry.map(|entry| LogRecord { position, epoch, entry }))
    }

    async fn put_snapshot(&mut self, epoch: Epoch, snapshot: Snapshot) -> Result<(), LogError> {
        for _ in 0..LOG_RACE_ATTEMPTS {
            self.load().await?.check_snapshot(epoch, snapshot.position)?;
            let new = self.successor_with(&snapshot).await?;
            if self.swap(new).await? {
                return Ok(());
            }
        }
        Err(contended())
    }

    /// Stores a snapshot's parts, and returns the manifest that would commit them.
    async fn successor_with(&mut self, snapshot: &Snapshot) -> Result<Manifest, LogError> {
        let new = self.manifest.successor();
        let blob = self.put_blob(BlobOwner::Snapshot(new.version), &snapshot.state).await?;
        Ok(Manifest { snapshot: Some((snapshot.position, blob)), ..new })
    }

    /// Reads the newest snapshot. Returns `None` if the log has none.
    async fn snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        let mut incomplete = None;
        for _ in 0..LOG_RACE_ATTEMPTS {
            self.load().await?;
            let Some((position, blob)) = self.manifest.snapshot else { return Ok(None) };
            // The owner may replace the snapshot while it is being read. It is damaged only if the
            // same one is incomplete twice.
            if incomplete == Some(blob) {
                return Err(self.missing("a part of its snapshot"));
            }
            if let Some(state) = self.blob(blob).await? {
                return Ok(Some(Snapshot { position, state }));
            }
            incomplete = Some(blob);
        }
        Err(contended())
    }

    /// Trims the log. The manifest records the trim before anything is deleted, so that readers
    /// never mistake trimmed entries for lost ones.
    async fn put_trimmed(&mut self, epoch: Epoch, trimmed: LogPosition) -> Result<(), LogError> {
        for _ in 0..LOG_RACE_ATTEMPTS {
            let advances = self.load().await?.check_trim(epoch, trimmed)?;
            if advances {
                let new = Manifest { trimmed, ..self.manifest.successor() };
                if !self.swap(new).await? {
                    continue;
                }
            }

            // A failure to free the space is only recorded, because commits do not depend on it.
            let swept = self.store.sweep(&self.manifest).await;
            self.observed.record("delete trimmed entries", swept);
            return Ok(());
        }
        Err(contended())
    }

    /// Stores bytes as parts, and returns the reference to put in an entry or a manifest.
    async fn put_blob(&mut self, owner: BlobOwner, bytes: &Bytes) -> Result<Blob, LogError> {
        let parts = bytes.chunks(self.store.part_bytes());
        let blob = Blob { owner, digest: digest(bytes), parts: parts.len() };
        for (index, part) in parts.enumerate() {
            self.store.put_part(&blob.part_name(index), bytes.slice_ref(part)).await?;
        }
        Ok(blob)
    }

    /// Reads a blob. Returns `None` if a part is missing.
    async fn blob(&mut self, blob: Blob) -> Result<Option<Bytes>, LogError> {
        let mut bytes = BytesMut::new();
        for index in 0..blob.parts {
            let Some(part) = self.store.part(&blob.part_name(index)).await? else {
                return Ok(None);
            };
            bytes.extend_from_slice(&part);
        }
        if digest(&bytes) != blob.digest {
            return Err(LogError::Damaged(format!(
                "the parts starting at {} do not match their checksum; {RESTORE_REMEDY}",
                blob.part_name(0)
            )));
        }
        Ok(Some(bytes.freeze()))
    }

    fn missing(&self, item: &str) -> LogError {
        LogError::Damaged(format!("{item} is missing{}; {RESTORE_REMEDY}", self.store.loss_cause()))
    }

    /// Prefixes an error's message with the log's location.
    fn with_location(&self, mut error: LogError) -> LogError {
        use LogError::{Damaged, Indeterminate, Unavailable, Unusable};
        if let Indeterminate(what) | Unavailable(what) | Damaged(what) | Unusable(what) = &mut error
        {
            *what = format!("{}: {what}", self.location);
        }
        error
    }
}

/// Marks a failed write as indeterminate, because it may still have reached the server
/// (rule "known outcome").
fn in_doubt(error: LogError) -> LogError {
    match error {
        LogError::Unavailable(message) => LogError::Indeterminate(message),
        other => other,
    }
}

#[async_trait]
impl TransactionLog for SharedLog {
    async fn open(&mut self, owner: &str) -> Result<Opened, LogError> {
        self.take_over(owner, None)
            .await
            .map_err(|error| self.with_location(error.for_idempotent_call()))
    }

    async fn open_after(&mut self, owner: &str, seen: Option<Epoch>) -> Result<Opened, LogError> {
        // `None` means that the caller saw no log, which is epoch 0. To `take_over`, it would mean
        // any epoch.
        self.take_over(owner, seen.or(Some(Epoch(0))))
            .await
            .map_err(|error| self.with_location(error.for_idempotent_call()))
    }

    async fn inspect(&mut self) -> Result<Option<Opened>, LogError> {
        self.load().await.map(|head| head.inspected()).map_err(|error| self.with_location(error))
    }

    async fn restore(
        &mut self,
        log_id: &str,
        epoch: Epoch,
        snapshot: Snapshot,
    ) -> Result<(), LogError> {
        self.put_restored(log_id, epoch, snapshot)
            .await
            .map_err(|error| self.with_location(error.for_idempotent_call()))
    }

    async fn append(
        &mut self,
        expected: LogPosition,
        epoch: Epoch,
        entry: Bytes,
    ) -> Result<LogPosition, LogError> {
        self.put_entry(expected, epoch, entry).await.map_err(|error| self.with_location(error))
    }

    async fn read(
        &mut self,
        from: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, LogError> {
        self.page(from, max_bytes).await.map_err(|error| self.with_location(error))
    }

    async fn write_snapshot(&mut self, epoch: Epoch, snapshot: Snapshot) -> Result<(), LogError> {
        self.put_snapshot(epoch, snapshot).await.map_err(|error| self.with_location(error))
    }

    async fn read_snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        self.snapshot().await.map_err(|error| self.with_location(error))
    }

    async fn trim(&mut self, epoch: Epoch, up_to: LogPosition) -> Result<(), LogError> {
        self.put_trimmed(epoch, up_to).await.map_err(|error| self.with_location(error))
    }

    fn entry_overhead(&self) -> usize {
        self.store.entry_overhead()
    }

    fn needs_snapshot(&self) -> bool {
        self.store.needs_snapshot()
    }
}

#[async_trait]
impl LogWatch for SharedLog {
    async fn poll(&mut self) -> Result<WatchState, LogError> {
        self.store.poll().await.map_err(|error| self.with_location(error))
    }

    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError> {
        self.store.put_heartbeat(daemon, heartbeat).await.map_err(|error| self.with_location(error))
    }

    async fn beat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<WatchState, LogError> {
        self.store.beat(daemon, heartbeat).await.map_err(|error| self.with_location(error))
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError> {
        self.store.remove_heartbeat(daemon).await.map_err(|error| self.with_location(error))
    }
}
