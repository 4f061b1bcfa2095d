//! The progress of a stream in this process, and of the copies of its tables.
//!
//! The puller and the copier update these values in their `StreamContext`. The status and the table
//! checker read them. A stream's *backlog* is the WAL that its server had already written when the
//! stream was opened.

use crate::limits::COPY_PROGRESS_LOG_MS;
use parking_lot::MutexGuard;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::leader::StreamState;
use untorn_api::source::StreamEvent;
use untorn_core::problem::Problem;
use untorn_core::record::{Epoch, HybridTime, OpId, SourceBatch};

/// The progress of a stream in this process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StreamProgress {
    /// The state of its puller.
    pub state: StreamState,
    /// When the puller last set its state, or received records or a new position.
    pub active_at: Option<Instant>,
    /// How far the source has read its own log, including what it had no reason to send.
    pub(super) head: OpId,
    /// The last position received from the source.
    pub received: OpId,
    /// The last position that is durable at the replica tablets and in the transaction log.
    pub durable: OpId,
    /// The last position acknowledged to the source.
    pub checkpointed: OpId,
    /// When the source last responded, by this process's clock; zero before the first response.
    pub responded_at: HybridTime,
    /// How old the last commit was when its server sent it; zero once the server has nothing more
    /// to send.
    pub lateness: Duration,
    /// The end of the server's WAL when the stream was last opened.
    pub backlog_end: OpId,
    /// The epoch of the transaction leader with which the stream was opened; zero before that.
    pub owner: Epoch,
    /// Records received since the process started.
    pub records: u64,
    /// Bytes of WAL that the server retained for the stream at the last check, if it has a WAL.
    pub wal_retained: Option<u64>,
    /// The start time of the last publication read that the leader has acted on.
    pub publication_read_at: Option<HybridTime>,
    /// When the leader was last confirmed to know the published tables at the stream's position.
    /// This can be later than `publication_read_at`: while the stream lags, newer reads are held
    /// back, and the stream's notes keep the leader informed.
    pub publication_known_at: Option<HybridTime>,
    /// Why the last read of the publication failed.
    pub publication_error: Option<Problem>,
    /// The copies in progress.
    pub copy: CopyProgress,
}

impl StreamProgress {
    /// Counts an event as activity, unless it only repeats the source's position. Returns whether
    /// it counts.
    pub(super) fn note_activity(&mut self, event: &StreamEvent) -> bool {
        if let StreamEvent::Batch(batch) = event {
            let head = batch.upto.max(batch.head);
            if batch.records.is_empty() && head == self.head {
                return false;
            }
            self.head = head;
        }
        self.active_at = Some(Instant::now());
        true
    }

    /// Updates the lateness from a batch. Within the backlog, a batch without commits does not mean
    /// that the stream has caught up.
    pub(super) fn update_lateness(&mut self, batch: &SourceBatch) {
        let without_commits =
            if batch.upto.term < self.backlog_end.term { self.lateness } else { Duration::ZERO };
        self.lateness = batch.lateness().unwrap_or(without_commits);

        // If the server has read past the backlog, the rest of it had nothing for this stream.
        if batch.head >= self.backlog_end {
            self.backlog_end = self.backlog_end.min(batch.upto);
        }
    }

    /// Returns the bytes of backlog WAL after this position, if there are any.
    #[must_use]
    pub fn backlog_bytes(&self, durable: OpId) -> Option<u64> {
        let bytes = self.backlog_end.term.saturating_sub(durable.term);
        (bytes > 0).then_some(bytes)
    }
}

/// The progress of a stream's running table copies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CopyProgress {
    /// For each table, the rows copied so far and the estimated total, if known.
    pub tables: BTreeMap<String, (u64, Option<u64>)>,
    /// Rows per second over the last few seconds.
    pub rate: u64,
    /// Why the last attempt was interrupted.
    pub cause: Option<Problem>,
    /// The tables that the last attempt failed to copy.
    pub interrupted: Vec<String>,
    /// When the rate was last computed.
    window_start: Duration,
    /// Rows copied since then.
    window_rows: u64,
    /// When the progress was last logged.
    logged_at: Duration,
}

/// The interval over which the rate is measured.
const RATE_WINDOW: Duration = Duration::from_secs(2);

impl CopyProgress {
    /// Registers a table whose copy is starting.
    pub(crate) fn begin_table(&mut self, table: &str, estimate: Option<u64>) {
        self.tables.insert(table.to_owned(), (0, estimate));
    }

    /// Counts the rows that an earlier attempt has copied. They do not add to the rate.
    pub(crate) fn resume_table(&mut self, table: &str, rows: u64) {
        self.tables.entry(table.to_owned()).or_default().0 = rows;
    }

    /// Counts copied rows of a table. `now` is the time since the copy started.
    pub(crate) fn add_rows(&mut self, table: &str, rows: u64, now: Duration) {
        let (copied, _) = self.tables.entry(table.to_owned()).or_default();
        *copied += rows;
        self.window_rows += rows;
        let elapsed = now.saturating_sub(self.window_start);

        // The first rate does not wait for a full window, so that an estimate is available early.
        let is_first_rate = self.rate == 0 && elapsed > Duration::ZERO;
        if elapsed >= RATE_WINDOW || is_first_rate {
            self.rate = (self.window_rows as f64 / elapsed.as_secs_f64()) as u64;
            self.window_start = now;
            self.window_rows = 0;
        }
    }

    /// Returns whether it is time to log the progress again, and if so restarts the interval.
    pub(crate) fn take_log_due(&mut self, now: Duration) -> bool {
        let due = now.saturating_sub(self.logged_at) >= Duration::from_millis(COPY_PROGRESS_LOG_MS);
        if due {
            self.logged_at = now;
        }
        due
    }

    /// Returns the remaining time at the current rate, if the total and the rate are known.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        let (rows, total) = self.rows();
        let left = total?.saturating_sub(rows);
        (self.rate > 0 && left > 0).then(|| left.div_ceil(self.rate))
    }

    /// Resets the progress when no copy is running, but keeps the last failure.
    pub(crate) fn end(&mut self) {
        *self = Self {
            cause: self.cause.take(),
            interrupted: std::mem::take(&mut self.interrupted),
            ..Self::default()
        };
    }

    /// Returns the rows copied so far, and the total if it is known for every table.
    #[must_use]
    pub fn rows(&self) -> (u64, Option<u64>) {
        let copied = self.tables.values().map(|(copied, _)| copied).sum();
        // A table may turn out to have more rows than its estimate.
        let total = self
            .tables
            .values()
            .map(|(copied, estimate)| estimate.map(|estimate| estimate.max(*copied)))
            .sum();
        (copied, total)
    }
}

/// A lock guard that gives access to the copy progress within a stream's progress.
pub(crate) struct CopyProgressGuard<'a>(pub(super) MutexGuard<'a, StreamProgress>);

impl std::ops::Deref for CopyProgressGuard<'_> {
    type Target = CopyProgress;

    fn deref(&self) -> &CopyProgress {
        &self.0.copy
    }
}

impl std::ops::DerefMut for CopyProgressGuard<'_> {
    fn deref_mut(&mut self) -> &mut CopyProgress {
        &mut self.0.copy
    }
}
