//! The timing of a pull: when it stores a run, when it is throttled, and when it reports although
//! it is idle.

use crate::limits::{AHEAD_BYTES_PER_SECOND, REPORT_IDLE_MS};
use std::time::Duration;
use tokio::time::Instant;
use untorn_core::flow::{Linger, RateLimiter};
use untorn_core::record::{OpId, SourceBatch};

/// Lets a run accumulate briefly before it is stored, and throttles a stream that is far ahead.
pub(crate) struct Pacing {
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

    pub(crate) fn is_paced(&self) -> bool {
        Instant::now() < self.paced_until
    }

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
pub(crate) struct IdleReports {
    pub(crate) until: Instant,
    acknowledged: OpId,
    /// Forces the first idle report. The previous puller may not have acknowledged what the log
    /// contains, and a tablet that was split sends nothing more.
    is_first: bool,
}

impl IdleReports {
    pub(crate) fn new() -> Self {
        Self { until: after_ms(REPORT_IDLE_MS), acknowledged: OpId::ZERO, is_first: true }
    }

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
