//! The timing of a pull: when it stores a run, when it is throttled, and when it reports although
//! it is idle.
//!
//! These types only compute deadlines, on which the loop in `stream` sleeps. A *run* is the records
//! that are stored and reported together. Each run costs syncs, so the runs of a lagging source
//! *linger* to collect more records.

use crate::limits::{AHEAD_BYTES_PER_SECOND, REPORT_IDLE_MS};
use std::time::Duration;
use tokio::time::Instant;
use untorn_core::flow::{Linger, RateLimiter};
use untorn_core::record::{OpId, SourceBatch};

/// Lets a run accumulate briefly before it is stored, and throttles a stream that is far ahead.
pub(crate) struct Pacing {
    /// The origin of the times that are passed to `pace`.
    started_at: Instant,
    pace: RateLimiter,
    /// When the stream may pull again, if it is throttled.
    pub(crate) paced_until: Instant,
    linger: Linger,
    /// When the accumulating run has waited long enough to be stored.
    pub(crate) linger_until: Instant,
}

impl Pacing {
    pub(crate) fn new() -> Self {
        let started_at = Instant::now();
        let pace = RateLimiter::new(Some(AHEAD_BYTES_PER_SECOND));
        Self {
            started_at,
            pace,
            paced_until: started_at,
            linger: Linger::default(),
            linger_until: started_at,
        }
    }

    pub(crate) fn is_lingering(&self) -> bool {
        Instant::now() < self.linger_until
    }

    /// Whether the stream has exceeded the throttled rate. That matters only while a replica tablet
    /// has a long backlog.
    pub(crate) fn is_paced(&self) -> bool {
        Instant::now() < self.paced_until
    }

    /// Starts the time for which the next run accumulates.
    pub(crate) fn begin_run(&mut self) {
        self.linger_until = Instant::now() + self.linger.interval();
    }

    pub(crate) fn record_batch(&mut self, batch: &SourceBatch) {
        self.linger.observe(batch);
        self.record_bytes(batch.bytes);
    }

    pub(crate) fn record_bytes(&mut self, bytes: usize) {
        self.paced_until = Instant::now() + self.pace.consume(bytes, self.started_at.elapsed());
    }
}

/// Schedules reports while the stream is idle, so that the transaction log learns what has been
/// acknowledged to the source.
///
/// The leader can forget a finished transaction only after that (rule "forgetting").
pub(crate) struct IdleReports {
    /// When the next idle report is considered.
    pub(crate) until: Instant,
    /// The acknowledged position in the last report.
    acknowledged: OpId,
    /// Forces the first idle report. The previous puller may not have acknowledged what the log
    /// contains, and a tablet that was split sends nothing more.
    is_first: bool,
}

impl IdleReports {
    pub(crate) fn new() -> Self {
        Self { until: after_ms(REPORT_IDLE_MS), acknowledged: OpId::ZERO, is_first: true }
    }

    /// Records a report with this acknowledged position, and restarts the timer.
    pub(crate) fn record_report(&mut self, acknowledged: OpId) {
        *self = Self { until: after_ms(REPORT_IDLE_MS), acknowledged, is_first: false };
    }

    /// Restarts the timer, and returns whether the transaction log has yet to learn of this
    /// acknowledged position.
    pub(crate) fn take_due(&mut self, acknowledged: OpId) -> bool {
        self.until = after_ms(REPORT_IDLE_MS);
        let is_due = self.is_first || acknowledged > self.acknowledged;
        self.is_first = false;
        is_due
    }
}

pub(crate) fn after_ms(millis: u64) -> Instant {
    Instant::now() + Duration::from_millis(millis)
}
