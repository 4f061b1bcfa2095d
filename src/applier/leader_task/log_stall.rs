//! Tracks how long the log thread has been busy with one write, and why. The coordinator runs ahead
//! of the transaction log, so it cannot detect a stall.

use crate::limits::LOG_STALLED_AFTER;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::txn_log::LogError;

/// The log thread's current write, or `None` while it is idle. The status reads it through
/// `Inspector::log_stall`.
#[derive(Default)]
pub(crate) struct LogStall(Mutex<Option<PendingWrite>>);

struct PendingWrite {
    since: Instant,
    /// Why the last attempt failed; `None` while the first attempt is running.
    last_error: Option<String>,
}

impl LogStall {
    pub(super) fn begin(&self) {
        *self.0.lock() = Some(PendingWrite { since: Instant::now(), last_error: None });
    }

    pub(super) fn record_error(&self, error: &LogError) {
        if let Some(write) = &mut *self.0.lock() {
            write.last_error = Some(error.to_string());
        }
    }

    pub(super) fn end(&self) {
        *self.0.lock() = None;
    }

    /// Returns the duration and cause if the current write is taking too long.
    pub(crate) fn current(&self) -> Option<(Duration, String)> {
        let write = self.0.lock();
        let write = write.as_ref().filter(|write| write.since.elapsed() >= LOG_STALLED_AFTER)?;
        let cause =
            write.last_error.as_deref().unwrap_or("it is not responding; check its disk or server");
        Some((
            write.since.elapsed(),
            format!("the transaction log is not accepting writes: {cause}"),
        ))
    }
}
