//! A timeout for waits whose length depends on the server, and is learned from failed attempts.

use crate::limits::GROWING_TIMEOUT_MAX;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A timeout that doubles after each failed attempt.
///
/// Creating a slot waits twice for all transactions that are running at the time. If long
/// transactions follow one another, a fixed timeout would expire on every attempt.
#[derive(Debug)]
pub struct GrowingTimeout {
    initial: Duration,
    failures: AtomicU32,
}

impl GrowingTimeout {
    /// Creates a timeout with this initial duration.
    #[must_use]
    pub fn new(initial: Duration) -> Self {
        Self { initial, failures: AtomicU32::new(0) }
    }

    /// Returns the current duration.
    pub fn current(&self) -> Duration {
        let times = 1_u32.checked_shl(self.failures.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        self.initial.saturating_mul(times).min(GROWING_TIMEOUT_MAX.max(self.initial))
    }

    /// Doubles the timeout after a failed attempt.
    pub fn grow(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Restores the initial duration after a successful attempt.
    pub fn reset(&self) {
        self.failures.store(0, Ordering::Relaxed);
    }
}
