//! Ends a session whose server is silent and has been replaced by another host of the URL.
//!
//! The kernel of a frozen server still acknowledges packets, and a statement may legitimately take
//! hours, so no timeout can end such a session. Instead, a session that has waited for some time
//! opens a second connection. If that finds the primary on another host, the session fails.
//!
//! Each `Wire` has a `FailoverWatch`, and polls it while the socket is not ready.

use super::connect::Target;
use super::limits::FAILOVER_CHECK_INTERVAL;
use super::sql::Sql;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tokio::sync::Mutex;

/// A query for the server's WAL timeline, which every promotion increases. The result has eight
/// hexadecimal digits, so timelines can be compared as strings.
pub const TIMELINE: &str =
    "SELECT pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8)";

/// The waker for polls that only check whether a session is open. Such polls start no search.
pub(crate) static IDLE: &Waker = Waker::noop();

/// Where a session has logged in.
pub(crate) struct Place {
    pub(crate) target: Target,
    /// An index into the target's hosts.
    pub(crate) host: usize,
    /// `None` if the server does not tell.
    pub(crate) timeline: Option<String>,
}

/// The part of a connection that looks for a new primary while the server is silent.
#[derive(Default)]
pub(crate) struct FailoverWatch {
    /// Set after the login, if the URL has several hosts.
    pub(crate) place: Arc<OnceLock<Place>>,
    /// Runs while the server is silent. The mutex only makes it `Sync`.
    search: Option<Mutex<BoxFuture<'static, io::Error>>>,
    /// Whether the server has sent anything since the last write.
    has_received: bool,
}

impl FailoverWatch {
    /// Cancels the search, because the server has responded.
    pub(crate) fn on_received(&mut self) {
        self.search = None;
        self.has_received = true;
    }

    /// Restarts the wait at the first request after a response, so that idle time does not count.
    pub(crate) fn on_sending(&mut self) {
        if self.has_received {
            self.has_received = false;
            self.search = None;
        }
    }

    /// Advances the search while the session waits for its server. Becomes ready, with the error
    /// that ends the session, once another host is the primary.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.place.get().is_none() || cx.waker().will_wake(IDLE) {
            return Poll::Pending;
        }
        let search =
            self.search.get_or_insert_with(|| successor(self.place.clone()).boxed().into());
        let error = std::task::ready!(search.get_mut().poll_unpin(cx));
        self.search = None;
        Poll::Ready(error)
    }
}

/// Waits until another host is the primary, and returns the error that names it.
async fn successor(place: Arc<OnceLock<Place>>) -> io::Error {
    loop {
        tokio::time::sleep(FAILOVER_CHECK_INTERVAL).await;
        let Some(Place { target, host, timeline }) = place.get() else { continue };
        let Ok((found, opened)) = target.search::<Sql>(*host).await else { continue };
        // A former primary that has woken up also accepts writes, but has an older timeline.
        if found != *host && opened.timeline >= *timeline {
            target.last_host.store(found, Ordering::Relaxed);
            let old = &target.hosts[*host];
            let new = &target.hosts[found];
            return io::Error::other(format!("{old} does not respond, and {new} accepts writes"));
        }
    }
}
