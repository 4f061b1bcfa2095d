//! Decides when a snapshot of the coordinator is due.
//!
//! A snapshot lets the transaction log drop the entries before it, and so bounds the time that
//! recovery takes. The leader's task takes the snapshot, and the log thread stores it.

use super::replay::ReplayedLog;
use crate::limits::SNAPSHOT_AT_STOP_BYTES;
use untorn_api::txn_log::Snapshot;

/// Tracks when the next snapshot is due, and the one that is being stored.
pub(crate) struct SnapshotSchedule {
    /// Minimum bytes of entries between two snapshots.
    after_bytes: usize,
    /// Bytes appended since the last snapshot.
    appended: usize,
    /// See [`untorn_api::txn_log::TransactionLog::entry_overhead`].
    entry_overhead: usize,
    /// The size of the last snapshot. The next is due once the entries after it are larger.
    last_size: usize,
    /// Whether a snapshot has been taken, and is not durable yet.
    pub(super) in_flight: bool,
    /// Whether the log has asked for a snapshot, regardless of size.
    pub(super) is_needed: bool,
    /// A snapshot that waits until the entries that it covers are durable.
    pub(super) pending: Option<Snapshot>,
}

impl SnapshotSchedule {
    pub(super) fn new(after_bytes: usize, entry_overhead: usize, replayed: &ReplayedLog) -> Self {
        // The replayed entries count too, so that restarts do not postpone the snapshot.
        let entries = (replayed.position().0 - replayed.base.0) as usize;
        let appended = replayed.bytes + entry_overhead * entries;
        Self {
            after_bytes,
            appended,
            entry_overhead,
            last_size: replayed.snapshot_bytes,
            in_flight: false,
            is_needed: false,
            pending: None,
        }
    }

    pub(super) fn count_entry(&mut self, bytes: usize) {
        self.appended += bytes + self.entry_overhead;
    }

    /// Makes a snapshot due sooner, so that the next start has few entries to replay.
    pub(super) fn before_stop(&mut self) {
        self.after_bytes = self.after_bytes.min(SNAPSHOT_AT_STOP_BYTES);
    }

    pub(super) fn is_due(&self) -> bool {
        // Waiting for `last_size` bytes keeps a large state from costing more writes than the
        // entries do.
        let has_enough_entries = self.appended >= self.after_bytes.max(self.last_size);
        !self.in_flight && (self.is_needed || has_enough_entries)
    }

    /// Records a snapshot that has just been taken, and starts counting for the next.
    pub(super) fn begin(&mut self, snapshot: Snapshot) {
        *self = Self {
            appended: 0,
            last_size: snapshot.state.len(),
            in_flight: true,
            is_needed: false,
            pending: Some(snapshot),
            ..*self
        };
    }
}
