//! Ends a session whose response will never come.
//!
//! A proxy, or the kernel of a frozen server, still acknowledges packets, and a statement may
//! legitimately take hours. So no timeout can end such a session. Instead, a session that has waited
//! for some time opens a second connection. The session fails if that finds the primary on another
//! host, or finds that the session's backend is gone or is itself waiting.
//!
//! Each `Wire` has a `SilenceWatch`, and polls it while the socket is not ready.

use super::connect::Target;
use super::error::Failure;
use super::limits::{BACKEND_CHECK_INTERVAL, BACKEND_CHECKS_UNTIL_LOST, FAILOVER_CHECK_INTERVAL};
use super::sql::Sql;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// The waker for polls that only check whether a session is open. Such polls start no search.
pub(crate) static IDLE: &Waker = Waker::noop();

/// Where a session has logged in.
pub(crate) struct Place {
    pub(crate) target: Target,
    /// An index into the target's hosts.
    pub(crate) host: usize,
    /// `None` if the server does not tell.
    pub(crate) timeline: Option<String>,
    pub(crate) backend_pid: i32,
    pub(crate) opened_at: Instant,
}

/// The part of a connection that looks for the cause while the server is silent.
#[derive(Default)]
pub(crate) struct SilenceWatch {
    /// Set after the login.
    pub(crate) place: Arc<OnceLock<Place>>,
    /// Runs while the server is silent. The mutex only makes it `Sync`.
    search: Option<Mutex<BoxFuture<'static, io::Error>>>,
    /// Whether the server has sent anything since the last write.
    has_received: bool,
}

impl SilenceWatch {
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

    /// Restarts the wait, because the server has made room for more of a large request.
    pub(crate) fn on_unblocked(&mut self) {
        self.search = None;
    }

    pub(crate) fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Advances the search while the session waits for its server. Becomes ready, with the error
    /// that ends the session, once the session is known to be lost.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.place.get().is_none() || cx.waker().will_wake(IDLE) {
            return Poll::Pending;
        }
        let search =
            self.search.get_or_insert_with(|| until_lost(self.place.clone()).boxed().into());
        let error = std::task::ready!(search.get_mut().poll_unpin(cx));
        self.search = None;
        Poll::Ready(error)
    }
}

async fn until_lost(place: Arc<OnceLock<Place>>) -> io::Error {
    let Some(place) = place.get() else { return std::future::pending().await };
    // Nearly every wait ends before this, so the large futures below are rarely built.
    tokio::time::sleep(FAILOVER_CHECK_INTERVAL).await;
    tokio::select! {
        error = Box::pin(successor(place)), if place.target.hosts.len() > 1 => error,
        error = Box::pin(lost_backend(place)) => error,
    }
}

/// What a second session sees of a session's backend.
enum Backend {
    Working,
    WaitsForClient,
    Gone,
}

/// Waits until the session and its backend are cut off from each other.
async fn lost_backend(place: &Place) -> io::Error {
    let mut waits = 0;
    loop {
        tokio::time::sleep(BACKEND_CHECK_INTERVAL).await;
        let is_last_check = waits + 1 >= BACKEND_CHECKS_UNTIL_LOST;
        match examine_backend(place, is_last_check).await {
            Ok(Backend::Gone) => break,
            Ok(Backend::WaitsForClient) => waits += 1,
            // If the server does not respond to a new session either, the old one may yet continue.
            Ok(Backend::Working) | Err(_) => waits = 0,
        }
    }
    io::Error::other("a proxy or firewall has lost the session, although the server responds")
}

async fn examine_backend(place: &Place, terminates: bool) -> Result<Backend, Failure> {
    let Place { target, host, backend_pid, opened_at, .. } = place;
    let (found, mut opened) = target.log_in::<Sql>(*host, None).await?;
    if found != *host {
        return Err(Failure::connection("another host has responded"));
    }
    let age = opened_at.elapsed().as_secs_f64();
    let query = async {
        let query = include_str!("silent_backend.sql");
        opened.session.query(query, &[backend_pid, &age, &terminates]).await
    };
    let rows = timeout(BACKEND_CHECK_INTERVAL, query).await.map_err(Failure::connection)??;
    let Some(row) = rows.first() else { return Ok(Backend::Gone) };
    Ok(match row.try_get("waits_for_client")? {
        true if terminates => Backend::Gone,
        true => Backend::WaitsForClient,
        false => Backend::Working,
    })
}

/// Waits until another host is the primary, and returns the error that names it.
async fn successor(Place { target, host, timeline, .. }: &Place) -> io::Error {
    loop {
        // A former primary that has woken up also accepts writes, but has an older timeline.
        if let Ok((found, opened)) = target.search::<Sql>(*host, None).await
            && found != *host
            && opened.timeline >= *timeline
        {
            target.last_host.store(found, Ordering::Relaxed);
            let old = &target.hosts[*host];
            let new = &target.hosts[found];
            return io::Error::other(format!("{old} does not respond, and {new} accepts writes"));
        }
        tokio::time::sleep(FAILOVER_CHECK_INTERVAL).await;
    }
}
