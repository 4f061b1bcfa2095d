//! Counts marker errors and writes them to the daemon's log, with a rate limit.
//!
//! A *marker* is a message with which an application ties transactions on several servers together.
//! An application that gets its markers wrong can cause an error in every transaction.

use crate::limits::MARKER_ERRORS_LOGGED;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::metrics::{CAUSE, MARKER_FAULTS};
use untorn_core::coordinator::MarkerError;

/// The period to which the rate limit applies.
const WINDOW: Duration = Duration::from_secs(60);

/// Limits the log lines for each kind of marker error separately.
#[derive(Default)]
pub(super) struct MarkerErrorLog {
    windows: BTreeMap<MarkerError, Window>,
}

/// The errors of one kind in the current period.
struct Window {
    started_at: Instant,
    count: u32,
}

impl MarkerErrorLog {
    /// Counts an error in the metrics, and logs it unless its kind has reached the limit.
    pub(super) fn record(&mut self, error: MarkerError, message: &str) {
        ::metrics::counter!(MARKER_FAULTS, CAUSE => error.to_string()).increment(1);

        self.windows.retain(|_, window| window.started_at.elapsed() < WINDOW);
        let window = self
            .windows
            .entry(error)
            .or_insert_with(|| Window { started_at: Instant::now(), count: 0 });
        window.count += 1;

        if window.count <= MARKER_ERRORS_LOGGED {
            tracing::warn!(cause = %error, "{message}");
        }
    }
}
