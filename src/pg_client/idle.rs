//! Keeps a session between the requests of a long series, such as the tables of a verification.
//!
//! Nothing announces the end of such a series, so the session is closed once it has gone unused for
//! [`IDLE_SESSION`].

use crate::limits::IDLE_SESSION;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// A place for one unused session, and when it expires. Clones share it.
pub struct IdleSession<T>(Arc<Mutex<Option<(T, Instant)>>>);

impl<T> Default for IdleSession<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> Clone for IdleSession<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Send + 'static> IdleSession<T> {
    /// Returns the session, if there is one. The server may have closed it.
    pub fn take(&self) -> Option<T> {
        self.0.lock().take().map(|(session, _)| session)
    }

    /// Keeps a session for the next request. It must not be in a transaction.
    pub fn keep(&self, session: T) {
        let deadline = Instant::now() + IDLE_SESSION;
        *self.0.lock() = Some((session, deadline));

        let place = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep_until(deadline).await;
            if let Some(place) = place.upgrade() {
                place.lock().take_if(|(_, expiry)| *expiry <= deadline);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_session_is_kept_only_while_it_is_used() {
        let idle = IdleSession::default();
        for request in 0..5 {
            idle.keep(request);
            sleep(IDLE_SESSION * 2 / 3).await;
            assert_eq!(idle.take(), Some(request));
        }
        idle.keep(5);
        sleep(IDLE_SESSION * 2).await;
        assert_eq!(idle.take(), None);
    }
}
