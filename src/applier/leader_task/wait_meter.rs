//! Measures how long transactions wait, for a counter metric.
//!
//! About once a second, the leader's task multiplies the elapsed time by the number of waiting
//! transactions, and adds the product to the counter.

use std::time::{Duration, Instant};

/// Counts the seconds that transactions wait.
pub(crate) struct WaitMeter {
    counted_at: Instant,
    /// The fraction of a second that has not been counted yet.
    remainder: f64,
}

impl WaitMeter {
    pub(crate) fn new() -> Self {
        Self { counted_at: Instant::now(), remainder: 0.0 }
    }

    pub(super) fn is_due(&self) -> bool {
        self.counted_at.elapsed() >= Duration::from_secs(1)
    }

    /// Returns the seconds since the last call.
    pub(super) fn take_elapsed(&mut self) -> f64 {
        std::mem::replace(&mut self.counted_at, Instant::now()).elapsed().as_secs_f64()
    }

    /// Adds these seconds and returns the whole seconds accumulated, since a counter takes only
    /// integers.
    pub(super) fn take_whole_seconds(&mut self, seconds: f64) -> u64 {
        self.remainder += seconds;
        let whole = self.remainder.trunc();
        self.remainder -= whole;
        whole as u64
    }
}
