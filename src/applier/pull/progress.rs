//! How far a stream of this process has come, and the copies of its tables.

use crate::applier::leader::StreamState;
use crate::limits::COPY_SAID_EVERY_MS;
use crate::problem::Problem;
use crate::record::{Epoch, HybridTime, OpId, SourceBatch};
use parking_lot::MutexGuard;
use std::collections::BTreeMap;
use std::time::Duration;

/// How far a stream of this process has come.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StreamProgress {
    /// What its puller does.
    pub state: StreamState,
    /// Received from the source.
    pub received: OpId,
    /// Durable at the replica tablets and in the log.
    pub durable: OpId,
    /// Acknowledged to the source.
    pub checkpointed: OpId,
    /// This process' clock when the source answered last; zero before the first answer.
    pub answered_at: HybridTime,
    /// How old the last commit was when its server sent it; zero once the server has nothing more to send.
    pub lateness: Duration,
    /// Where its server's WAL ended when it was opened last.
    pub backlog_end: OpId,
    /// The epoch of the transaction leader that it was opened with; zero before that.
    pub owner: Epoch,
    /// Records taken since the process started.
    pub records: u64,
    /// Bytes of WAL that its server kept for it when it was asked last, where it has any.
    pub wal_retained: Option<u64>,
    /// When the last reading of its publication began that the leader has acted on.
    pub publication_read_at: Option<HybridTime>,
    /// Why the reading after that one failed.
    pub publication_error: Option<Problem>,
    /// The copies on their way.
    pub copy: CopyProgress,
}

impl StreamProgress {
    /// A batch came. Within the backlog, one without commits does not say that there are no more.
    pub(super) fn note_lateness(&mut self, batch: &SourceBatch) {
        let without_commits = if batch.upto.term < self.backlog_end.term { self.lateness } else { Duration::ZERO };
        self.lateness = batch.lateness().unwrap_or(without_commits);
        // The rest of the backlog had nothing for this stream.
        if batch.head >= self.backlog_end {
            self.backlog_end = self.backlog_end.min(batch.upto);
        }
    }

    /// Bytes of that WAL behind this position, if there are any.
    #[must_use]
    pub fn backlog_bytes(&self, durable: OpId) -> Option<u64> {
        Some(self.backlog_end.term.saturating_sub(durable.term)).filter(|bytes| *bytes > 0)
    }
}

/// How far the copies of a stream's tables are that are on their way now.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CopyProgress {
    /// For each table the rows so far, and about how many there are, where known.
    pub tables: BTreeMap<String, (u64, Option<u64>)>,
    /// Rows a second over the last few seconds.
    pub rate: u64,
    /// Why the last attempt was cut off.
    pub cause: Option<Problem>,
    /// The tables that it did not copy.
    pub cut_off: Vec<String>,
    /// Rows since the rate was last looked at, and when that was.
    counted: (u64, Duration),
    /// When the log said how far they are.
    said: Duration,
}

/// How long rows are counted before they make a rate.
const RATE_OVER: Duration = Duration::from_secs(2);

impl CopyProgress {
    /// A table's rows are about to come.
    pub(crate) fn begin_table(&mut self, table: &str, estimate: Option<u64>) {
        self.tables.insert(table.to_owned(), (0, estimate));
    }

    /// Rows of a table came; `now` counts from the copy's beginning.
    pub(crate) fn add_rows(&mut self, table: &str, rows: u64, now: Duration) {
        self.tables.entry(table.to_owned()).or_default().0 += rows;
        self.counted.0 += rows;
        let over = now.saturating_sub(self.counted.1);
        if over >= RATE_OVER || self.rate == 0 && over > Duration::ZERO {
            self.rate = (self.counted.0 as f64 / over.as_secs_f64()) as u64;
            self.counted = (0, now);
        }
    }

    /// Whether the log is to say how far they are; once in a while.
    pub(crate) fn is_log_due(&mut self, now: Duration) -> bool {
        let due = now.saturating_sub(self.said) >= Duration::from_millis(COPY_SAID_EVERY_MS);
        if due {
            self.said = now;
        }
        due
    }

    /// How long the rest takes at the present rate, where both are known.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        let (rows, total) = self.rows();
        let left = total?.saturating_sub(rows);
        (self.rate > 0 && left > 0).then(|| left.div_ceil(self.rate))
    }

    /// No copy is on its way.
    pub(crate) fn end(&mut self) {
        *self = Self { cause: self.cause.take(), cut_off: std::mem::take(&mut self.cut_off), ..Self::default() };
    }

    /// Rows so far, and in all where that is known of every table.
    #[must_use]
    pub fn rows(&self) -> (u64, Option<u64>) {
        let total = self.tables.values().map(|(rows, total)| total.map(|total| total.max(*rows))).sum();
        (self.tables.values().map(|(rows, _)| rows).sum(), total)
    }
}

/// The copies' part of a stream's progress, while it is held.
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
