//! The session in which a process queries a server's catalog.
//!
//! Most of a catalog query's time in a new session is spent on loading caches and on planning. So
//! the election's pings, the opening of the stream and all polling share one session.

use super::stream_session::CachedSession;
use crate::limits::RESPONSE_VALID_FOR;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// What the `PostgresSource`s of one server share.
#[derive(Clone, Default)]
pub struct CatalogSession {
    pub(crate) sql: CachedSession,
    /// When the server last answered the applier's source.
    pub(crate) applier_response: LastResponse,
}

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
