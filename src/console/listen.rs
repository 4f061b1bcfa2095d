//! The console's two listeners, and a task for each connection.

use super::{Console, http, wire};
use crate::limits::{
    CONSOLE_CROWDED_LOGIN_TIMEOUT, CONSOLE_DRAIN_TIMEOUT, CONSOLE_FAILED_LOGIN_DELAY,
    CONSOLE_LOGIN_TIMEOUT, CONSOLE_LOGINS_MAX, CONSOLE_STALL_TIMEOUT,
};
use socket2::{SockRef, TcpKeepalive};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use untorn_api::limits::{CONNECTIONS_MAX, RETRY_FIRST_MS};

#[derive(Default)]
pub struct Listeners {
    /// The listener for the PostgreSQL wire protocol.
    pub postgres: Option<TcpListener>,
    pub http: Option<TcpListener>,
}

/// The signal by which a connection reports that its client has logged in.
pub(super) type LoggedIn = Arc<Notify>;

impl Console {
    /// Serves clients until `stop` completes, then interrupts running statements and tells the
    /// clients why.
    pub async fn serve(self: Arc<Self>, listeners: Listeners, stop: impl Future<Output = ()>) {
        let stop = async {
            stop.await;
            self.stopping.cancel();
        };
        tokio::join!(
            stop,
            self.accept(listeners.postgres, wire::serve),
            self.accept(listeners.http, http::serve)
        );
    }

    async fn accept<F>(
        self: &Arc<Self>,
        listener: Option<TcpListener>,
        serve: fn(Arc<Self>, TcpStream, SocketAddr, LoggedIn) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(listener) = listener else { return };
        let mut connections = JoinSet::new();
        let logins = Arc::new(Semaphore::new(CONSOLE_LOGINS_MAX));
        let accept = async || (Arc::clone(&logins).acquire_owned().await, listener.accept().await);
        loop {
            let has_room = connections.len() < CONNECTIONS_MAX;
            tokio::select! {
                () = self.stopping.cancelled() => break,
                Some(_) = connections.join_next() => {}
                // Connections beyond the limits wait in the kernel's backlog.
                (slot, accepted) = accept(), if has_room => match accepted {
                    Ok((tcp, address)) => {
                        configure_socket(&tcp);
                        let logged_in = LoggedIn::default();
                        let serving = serve(Arc::clone(self), tcp, address, logged_in.clone());
                        // An open console has no logins to limit.
                        let slot = if self.authenticator.is_open() { None } else { slot.ok() };
                        connections.spawn(admit(Box::pin(serving), logged_in, slot));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "could not accept a console connection");
                        sleep(Duration::from_millis(RETRY_FIRST_MS)).await;
                    }
                },
            }
        }

        drop(listener);
        let all_closed = async { while connections.join_next().await.is_some() {} };
        let _ = timeout(CONSOLE_DRAIN_TIMEOUT, all_closed).await;
    }
}

fn configure_socket(tcp: &TcpStream) {
    tcp.set_nodelay(true).ok();
    // Without keepalives, a subscriber whose machine has failed would occupy its connection slot
    // forever.
    let keepalive = TcpKeepalive::new().with_time(CONSOLE_STALL_TIMEOUT);
    SockRef::from(tcp).set_tcp_keepalive(&keepalive).ok();
}

/// Serves a connection, which occupies `slot` until its client has logged in. It is closed if that
/// takes too long, however many requests the client makes.
async fn admit(
    mut serving: impl Future<Output = ()> + Unpin,
    logged_in: LoggedIn,
    slot: Option<OwnedSemaphorePermit>,
) {
    if let Some(slot) = slot {
        let deadline = Instant::now() + 2 * CONSOLE_LOGIN_TIMEOUT;
        let expired = async {
            sleep(CONSOLE_CROWDED_LOGIN_TIMEOUT).await;
            while slot.semaphore().available_permits() > 0 && Instant::now() < deadline {
                sleep(CONSOLE_CROWDED_LOGIN_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            () = logged_in.notified() => {}
            // A client that disconnects instead of waiting for its refusal must gain nothing.
            () = &mut serving => return sleep(CONSOLE_FAILED_LOGIN_DELAY).await,
            () = expired => return,
        }
    }
    serving.await;
}
