//! When a server last responded to a source's queries.
//!
//! A process can have two `PostgresSource`s for one server. While the server answers the applier's
//! source, the other source can answer pings without a connection of its own.

use crate::limits::RESPONSE_VALID_FOR;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// The time of a server's last response. Clones share it, so that one source can rely on the
/// queries of another.
#[derive(Clone, Default)]
pub struct LastResponse(Arc<Mutex<Option<Instant>>>);

impl LastResponse {
    /// Records the outcome of a query. A failure cancels earlier responses.
    pub(crate) fn note(&self, has_responded: bool) {
        *self.0.lock() = has_responded.then(Instant::now);
    }

    pub(crate) fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < RESPONSE_VALID_FOR)
    }
}
