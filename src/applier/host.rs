//! What an applier needs from the machine that it runs on. The simulator substitutes its own: a
//! clock that it controls, a seed, and the transaction log as an ordinary task, so that a run is
//! exactly reproducible.

use crate::limits::{RETRY_LAST_MS, SNAPSHOT_AFTER_BYTES};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use untorn_api::limits::{APPLY_BATCH_DECISIONS, RETRY_FIRST_MS};
use untorn_core::flow::Backoff;
use untorn_core::record::HybridTime;

/// The wall clock that an applier reads.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> HybridTime + Send + Sync>);

impl Clock {
    /// Creates a clock that reads the time from this function.
    #[must_use]
    pub fn new(now: impl Fn() -> HybridTime + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    #[must_use]
    pub fn now(&self) -> HybridTime {
        (self.0)()
    }
}

/// The machine that an applier runs on.
#[derive(Clone)]
pub struct Host {
    pub clock: Clock,
    /// The seed for the jitter of retry delays.
    pub seed: u64,
    /// Whether the transaction log runs on its own thread because its engine blocks. Otherwise it
    /// is a task on the runtime.
    pub log_blocks: bool,
    /// Bytes of log entries after which a snapshot is due; see [`SNAPSHOT_AFTER_BYTES`].
    pub snapshot_after_bytes: usize,
    /// Decisions that are sent to a replica tablet at once; see [`APPLY_BATCH_DECISIONS`].
    pub apply_batch: usize,
}

impl Default for Host {
    fn default() -> Self {
        let now = || {
            let since_epoch =
                SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            HybridTime::from_micros(u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX))
        };
        Self {
            clock: Clock::new(now),
            // The low bits are left free for the index of a task.
            seed: u64::from(std::process::id()) << 16,
            log_blocks: true,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
            apply_batch: APPLY_BATCH_DECISIONS,
        }
    }
}

impl Host {
    /// Returns the seed for the jitter of one task's retry delays.
    pub(super) fn seed(&self, index: usize) -> u64 {
        self.seed | index as u64
    }
}

/// Returns the retry delays of one task, with jitter from this seed.
pub(crate) fn retry_backoff(seed: u64) -> Backoff {
    Backoff::new(Duration::from_millis(RETRY_FIRST_MS), Duration::from_millis(RETRY_LAST_MS), seed)
}
