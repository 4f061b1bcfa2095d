//! Sends cancel requests in the background, and lets others wait for them.
//!
//! Each has a thread and a runtime of its own, because a session may be dropped outside of a
//! runtime, or by one that is shutting down.

use super::BackendKey;
use crate::Failure;
use crate::limits::{CANCEL_REPEAT_INTERVAL, CANCEL_TIMEOUT};
use crate::parameters::HostAddress;
use crate::socket::{Socket, Wire};
use crate::tls::{Tls, Transport};
use bytes::BytesMut;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Shared, join_all};
use parking_lot::Mutex;
use postgres_protocol::message::frontend;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, copy, sink};
use tokio::runtime::Builder;
use tokio::time::timeout;

/// How a session has reached its server.
#[derive(Clone)]
pub(crate) struct Route {
    /// See `Target::login_key`.
    pub(crate) login_key: Arc<str>,
    pub(crate) host: HostAddress,
    /// The address that was connected to. The host's name may resolve to another server by now.
    pub(crate) peer: Option<IpAddr>,
    pub(crate) tls: Tls,
    /// Whether the session uses TLS. Its key is then not sent without.
    pub(crate) is_encrypted: bool,
    /// Whether this is a plain SQL session, as opposed to one for replication.
    pub(crate) is_ordinary: bool,
}

/// A cancellation that may still be in progress.
struct Cancellation {
    login_key: Arc<str>,
    host: HostAddress,
    /// Completes when the thread drops the sender.
    ended: Shared<oneshot::Receiver<!>>,
}

/// The cancellations of this process.
static CANCELLATIONS: Mutex<Vec<Cancellation>> = Mutex::new(Vec::new());

/// Starts to cancel the statements of the session that has this socket.
pub(super) fn start(route: Route, key: BackendKey, socket: Box<dyn Socket>) {
    let (running, ended) = oneshot::channel();
    let cancellation = Cancellation {
        login_key: Arc::clone(&route.login_key),
        host: route.host.clone(),
        ended: ended.shared(),
    };
    let mut cancellations = CANCELLATIONS.lock();
    cancellations.retain(|earlier| earlier.ended.clone().now_or_never().is_none());
    cancellations.push(cancellation);
    drop(cancellations);

    // After any failure the socket is closed, which leaves the statement to the connection check.
    let work = move || {
        if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
            let limited = async { timeout(CANCEL_TIMEOUT, cancel(&route, key, socket)).await };
            runtime.block_on(limited).ok();
        }
        drop(running);
    };
    std::thread::Builder::new().name("cancel".into()).spawn(work).ok();
}

/// Cancels a session's statements, and waits until its backend has exited.
async fn cancel(
    route: &Route,
    key: BackendKey,
    mut socket: Box<dyn Socket>,
) -> Result<(), Failure> {
    send_request(route, key).await?;
    // A replication session's socket needs the timers of its own runtime. Its slot excludes another
    // attempt anyway.
    if !route.is_ordinary {
        return Ok(());
    }

    // The server closes its side when the backend exits. A request ends only the current statement
    // of a pipeline, and is ignored if it overtakes its statement, so it is repeated until then.
    socket.shutdown().await?;
    while timeout(CANCEL_REPEAT_INTERVAL, copy(&mut socket, &mut sink())).await.is_err() {
        send_request(route, key).await?;
    }
    Ok(())
}

/// Sends one cancel request, and waits until it has been processed.
async fn send_request(route: &Route, key: BackendKey) -> Result<(), Failure> {
    let host = HostAddress { address: route.peer, ..route.host.clone() };
    let transport = if route.is_encrypted { Transport::Encrypted } else { Transport::Plain };
    let connected = Wire::connect(&host, transport, &route.tls, &|tcp| Box::new(tcp)).await;
    let mut wire = connected.map_err(|error| error.failure)?;

    let mut request = BytesMut::new();
    frontend::cancel_request(key.process_id, key.secret, &mut request);
    wire.write_all(&request).await?;
    wire.flush().await?;

    // The only response is the end of the connection, which under TLS may look like an error.
    // PgBouncer discards a request whose client disconnects first.
    copy(&mut wire, &mut sink()).await.ok();
    Ok(())
}

/// Waits until the canceled statements of this login at this host have ended, for at most
/// [`CANCEL_TIMEOUT`].
pub(crate) async fn until_canceled(login_key: &str, host: &HostAddress) {
    until_ended(|found| *found.login_key == *login_key && found.host == *host).await;
}

/// Blocks until all cancel requests have been sent, for at most [`CANCEL_TIMEOUT`]. A program calls
/// this before it exits, once it has dropped its sessions.
pub fn wait_for_cancel_requests() {
    futures::executor::block_on(until_ended(|_| true));
}

async fn until_ended(is_awaited: impl Fn(&Cancellation) -> bool) {
    let mut awaited = Vec::new();
    for cancellation in CANCELLATIONS.lock().iter() {
        if is_awaited(cancellation) {
            awaited.push(cancellation.ended.clone());
        }
    }
    join_all(awaited).await;
}
