//! Ends the statements of a session that is closed while they run (rule "nothing left running").
//!
//! A server does not read from its client during a statement, so closing the socket stops nothing
//! by default. There are two remedies, and neither needs anything from the code that drops a session.
//!
//! **The connection check.** A session sets `client_connection_check_interval`, so that the server
//! terminates it soon after its socket is closed. That also covers a killed process, and all
//! statements of a pipeline. It never interrupts a commit, so it is safe for every session. But not
//! every platform has it, and the end of a broken connection does not reach the server.
//!
//! **A cancel request** takes a new connection, and so has neither limit. But it also ends a commit's
//! wait for a synchronous standby, which shows readers a transaction that a failover could lose. And
//! if it hits a `BEGIN`, the rest of a pipeline runs without a transaction. So it is sent only for a
//! session that has chosen [`OnAbandon::Cancel`].
//!
//! A cancel request names a session, not a statement. It is therefore sent only when the session is
//! closed, which has no later statement to hit. The session's socket stays open until the request
//! has been processed, so that a pooler cannot give the backend to another client meanwhile.
//!
//! Either way, the statement may have completed, so its outcome is unknown (rule "known outcome").

mod cancel;

pub use cancel::wait_for_cancel_requests;
pub(crate) use cancel::{Route, until_canceled};

use crate::socket::Socket;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The setting of the connection check. A session overrides it with `0` to do without.
pub const CONNECTION_CHECK: &str = "client_connection_check_interval";

/// What happens to a statement whose session is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnAbandon {
    /// Only the connection check ends it. This is the default.
    Close,
    /// A cancel request is sent too. For statements that commit nothing which a standby must have.
    Cancel,
}

/// What a server has sent at login to identify the session in a cancel request.
#[derive(Clone, Copy)]
pub struct BackendKey {
    pub process_id: i32,
    pub secret: i32,
}

/// The requests of a session that the server has not answered, and how to cancel them. The session
/// keeps this up to date, and its `Wire` acts on it when it is closed.
#[derive(Default)]
pub struct InFlight {
    /// A request stays counted if its caller stops waiting. The cancel request may then find an idle
    /// backend, which ignores it.
    count: AtomicUsize,
    may_cancel: AtomicBool,
    key: OnceLock<BackendKey>,
    route: OnceLock<Route>,
}

impl InFlight {
    pub fn set_key(&self, key: BackendKey) {
        self.key.get_or_init(|| key);
    }

    pub(crate) fn set_route(&self, route: Route) {
        self.route.get_or_init(|| route);
    }

    pub fn set_on_abandon(&self, action: OnAbandon) {
        self.may_cancel.store(action == OnAbandon::Cancel, Ordering::Relaxed);
    }

    pub fn on_request(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub fn on_response(&self) {
        self.count.update(Ordering::Relaxed, Ordering::Relaxed, |count| count.saturating_sub(1));
    }

    /// Closes the session's socket, after a cancel request if one is due.
    pub(crate) fn close(&self, socket: Box<dyn Socket>) {
        let is_running = self.count.load(Ordering::Relaxed) > 0;
        // The flag is cleared, because a wire may be closed before it is dropped.
        let may_cancel = self.may_cancel.swap(false, Ordering::Relaxed);
        if is_running
            && may_cancel
            && let Some(key) = self.key.get()
            && let Some(route) = self.route.get()
        {
            cancel::start(route.clone(), *key, socket);
        }
    }
}
