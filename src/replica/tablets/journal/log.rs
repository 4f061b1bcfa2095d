//! Appends a store's batches to its journal on a server, and reads them back after a takeover.
//!
//! `Journaled` calls this module from the store's synchronous methods, so every call blocks on a
//! private runtime. While the server is unreachable, requests are retried indefinitely. Any other
//! error is permanent, and fails all later calls.

use super::format::{self, Change};
use crate::limits::{JOURNAL_ENTRY_BYTES, JOURNAL_READ_BYTES, JOURNAL_TRIM_BYTES};
use crate::store::{Space, StoreBatch, StoreFailed};
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use untorn_api::txn_log::{AppendOutcome, LogError, Snapshot, TransactionLog, read_back};
use untorn_core::flow::Backoff;
use untorn_core::record::{Epoch, LogPosition};

/// The owner's end of a journal, which buffers batches and appends them as log entries.
pub(super) struct Journal {
    log: Box<dyn TransactionLog>,
    /// Taken only when the journal is dropped.
    runtime: Option<Runtime>,
    /// The epoch that this owner received when it opened the journal.
    epoch: Epoch,
    /// The position of the last entry that was replayed or appended.
    last: LogPosition,
    /// Complete batches that have not been appended.
    pending: Vec<u8>,
    /// The keys in [`Space::Undecided`] whose values only the local store has.
    pub(super) volatile: BTreeSet<Vec<u8>>,
    /// The uncompressed size of the entries since the last compaction began.
    pub(super) bytes: usize,
    /// Positions about [`JOURNAL_TRIM_BYTES`] apart, which divide a trim into short requests.
    trim_points: VecDeque<LogPosition>,
    /// Wakes the compactor after an append, and ends it when the journal is dropped.
    pub(super) appended: Option<SyncSender<()>>,
    /// The first permanent failure, if there has been one.
    failure: Option<StoreFailed>,
    /// Tells the store's owner that the failure was a takeover by another process.
    is_fenced: Arc<AtomicBool>,
}

fn failed(cause: impl std::fmt::Display) -> StoreFailed {
    StoreFailed(format!("the staged rows: {cause}"))
}

impl Journal {
    /// Fences the previous owner, and passes the stored batches to `replay`.
    pub(super) fn open(
        log: Box<dyn TransactionLog>,
        is_fenced: Arc<AtomicBool>,
        mut replay: impl FnMut(StoreBatch) -> Result<(), StoreFailed>,
    ) -> Result<Self, StoreFailed> {
        let runtime = Some(Builder::new_current_thread().enable_all().build().map_err(failed)?);
        let mut journal = Self {
            log,
            runtime,
            epoch: Epoch::default(),
            last: LogPosition::default(),
            pending: Vec::new(),
            volatile: BTreeSet::new(),
            bytes: 0,
            trim_points: VecDeque::new(),
            appended: None,
            failure: None,
            is_fenced,
        };

        // The `Ok` keeps `call` from retrying. Opening takes the journal over, so a retry after an
        // outage might fence a daemon that was elected meanwhile.
        let opened = journal.call(async |log| Ok(log.open("staging").await))?.map_err(failed)?;

        // The snapshot has no contents. It only marks where the last complete compaction began.
        let start = journal.call(async |log| log.read_snapshot().await)?;
        journal.epoch = opened.epoch;
        journal.last = start.map(|start| start.position).unwrap_or_default();

        while journal.last < opened.last {
            let next = journal.last.next();
            for record in journal.call(async |log| log.read(next, JOURNAL_READ_BYTES).await)? {
                let unreadable = || {
                    failed(format!("entry {} is damaged, or needs a newer untorn", record.position))
                };
                let batch = format::decode(&record.entry).ok_or_else(unreadable)?;
                journal.count_entry(batch.bytes);
                replay(batch)?;
            }
        }
        Ok(journal)
    }

    /// Makes every later call fail (rule "failed barrier").
    pub(super) fn fail(&mut self, failure: StoreFailed) {
        self.failure.get_or_insert(failure);
    }

    /// Repeats a request until its outcome is known.
    fn call<T>(
        &mut self,
        request: impl AsyncFn(&mut dyn TransactionLog) -> Result<T, LogError>,
    ) -> Result<T, StoreFailed> {
        let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_secs(1), 0);
        while self.failure.is_none()
            && let Some(runtime) = &self.runtime
        {
            match runtime.block_on(request(self.log.as_mut())) {
                Ok(response) => return Ok(response),
                Err(LogError::Unavailable(cause) | LogError::Indeterminate(cause)) => {
                    tracing::warn!(cause, "could not reach the staged rows; retrying");
                    std::thread::sleep(backoff.next_wait());
                }
                Err(error) => {
                    let is_fenced =
                        matches!(error, LogError::Fenced { .. } | LogError::Conflict { .. });
                    self.is_fenced.store(is_fenced, Ordering::SeqCst);
                    self.fail(failed(error));
                }
            }
        }
        Err(self.failure.clone().unwrap_or_else(|| failed("closed")))
    }

    /// Advances `last` past an entry with this uncompressed size.
    fn count_entry(&mut self, bytes: usize) {
        let before = self.bytes / JOURNAL_TRIM_BYTES;
        self.last = self.last.next();
        self.bytes += bytes + self.log.entry_overhead();
        if self.bytes / JOURNAL_TRIM_BYTES > before {
            self.trim_points.push_back(self.last);
        }
    }

    /// Returns the first volatile key with this prefix.
    pub(super) fn first_volatile(&self, prefix: &[u8]) -> Option<Vec<u8>> {
        let mut keys = self.volatile.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        keys.next().filter(|key| key.starts_with(prefix)).cloned()
    }

    /// Adds changes, which become durable together.
    pub(super) fn add<'a>(
        &mut self,
        batch: impl IntoIterator<Item = Change<'a>>,
    ) -> Result<(), StoreFailed> {
        for change @ (space, key, _) in batch {
            if space == Space::Undecided {
                self.volatile.remove(key);
            }
            format::push(&mut self.pending, change);
        }

        // Entries end only between batches, so a replay never sees a part of one.
        if self.pending.len() < JOURNAL_ENTRY_BYTES { Ok(()) } else { self.flush() }
    }

    /// Appends the pending batches as one entry, and waits until it is durable.
    pub(super) fn flush(&mut self) -> Result<(), StoreFailed> {
        let changes = std::mem::take(&mut self.pending);
        if changes.is_empty() {
            // A sync must report an earlier failure even if it has nothing to append.
            return self.failure.clone().map_or(Ok(()), Err);
        }

        let position = self.last.next();
        let epoch = self.epoch;
        let entry = format::encode(&changes);
        self.call(async |log| {
            let appended = log.append(position, epoch, entry.clone()).await;
            // The conflict may be with an earlier attempt of this append, whose response was lost.
            if matches!(appended, Err(LogError::Conflict { .. })) {
                let outcome = read_back(log, position, epoch, &entry).await?;
                if matches!(outcome, AppendOutcome::Stored) {
                    return Ok(position);
                }
            }
            appended
        })?;
        self.count_entry(changes.len());
        if let Some(appended) = &self.appended {
            // If the channel is full, the compactor has yet to see the last notification.
            appended.try_send(()).ok();
        }
        Ok(())
    }

    /// Flushes the pending batches and restarts the byte count. Returns the last position, up to
    /// which the compaction will make the entries obsolete.
    pub(super) fn begin_compaction(&mut self) -> Result<LogPosition, StoreFailed> {
        self.flush()?;
        self.bytes = 0;
        Ok(self.last)
    }

    /// Completes a compaction by recording that replays can skip the entries up to `position`.
    pub(super) fn start_replays_after(&mut self, position: LogPosition) -> Result<(), StoreFailed> {
        // The rewritten values must be durable before their older entries are skipped.
        self.flush()?;
        let epoch = self.epoch;
        let snapshot = Snapshot { position, state: Bytes::new() };
        self.call(async |log| log.write_snapshot(epoch, snapshot.clone()).await)
    }

    /// Deletes some entries, and returns whether more remain up to `end`.
    pub(super) fn trim_toward(&mut self, end: LogPosition) -> Result<bool, StoreFailed> {
        let epoch = self.epoch;
        let point = self.trim_points.pop_front_if(|point| *point < end);
        self.call(async |log| log.trim(epoch, point.unwrap_or(end)).await)?;
        Ok(point.is_some())
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // Simply dropping the runtime would panic on another runtime's thread.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
