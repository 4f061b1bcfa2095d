//! Counts marker errors and writes them to the daemon's log, with a rate limit.

use crate::limits::MARKER_ERRORS_LOGGED;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::metrics::{CAUSE, MARKER_FAULTS};
use untorn_core::coordinator::MarkerError;

/// For each kind of marker error: when its current minute started, and the count since then.
#[derive(Default)]
pub(super) struct MarkerErrorLog(BTreeMap<MarkerError, (Instant, u32)>);

impl MarkerErrorLog {
    pub(super) fn record(&mut self, error: MarkerError, message: &str) {
        ::metrics::counter!(MARKER_FAULTS, CAUSE => error.to_string()).increment(1);
        self.0.retain(|_, (started_at, _)| started_at.elapsed() < Duration::from_secs(60));
        let (_, count) = self.0.entry(error).or_insert_with(|| (Instant::now(), 0));
        *count += 1;
        // All ignored markers produce the same message.
        if *count <= if error == MarkerError::Ignored { 1 } else { MARKER_ERRORS_LOGGED } {
            tracing::warn!(cause = %error, "{message}");
        }
    }
}
