//! The console's two listeners, and a task for each connection.

use super::{Console, http, wire};
use crate::limits::{CONSOLE_DRAIN_TIMEOUT, CONSOLE_STALL_TIMEOUT};
use socket2::{SockRef, TcpKeepalive};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use untorn_api::limits::{CONNECTIONS_MAX, RETRY_FIRST_MS};

#[derive(Default)]
pub struct Listeners {
    /// The listener for the PostgreSQL wire protocol.
    pub postgres: Option<TcpListener>,
    pub http: Option<TcpListener>,
}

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
        serve: fn(Arc<Self>, TcpStream, SocketAddr) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(listener) = listener else { return };
        let mut connections = JoinSet::new();
        loop {
            let has_room = connections.len() < CONNECTIONS_MAX;
            tokio::select! {
                () = self.stopping.cancelled() => break,
                Some(_) = connections.join_next() => {}
                // Connections beyond the limit wait in the kernel's backlog.
                accepted = listener.accept(), if has_room => match accepted {
                    Ok((tcp, address)) => {
                        tcp.set_nodelay(true).ok();
                        // Without keepalives, a subscriber whose machine has failed would occupy
                        // its connection slot forever.
                        let keepalive = TcpKeepalive::new().with_time(CONSOLE_STALL_TIMEOUT);
                        SockRef::from(&tcp).set_tcp_keepalive(&keepalive).ok();
                        connections.spawn(serve(Arc::clone(self), tcp, address));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "could not accept a console connection");
                        sleep(Duration::from_millis(RETRY_FIRST_MS)).await;
                    }
                },
            }
        }
        drop(listener);
        let _ = timeout(CONSOLE_DRAIN_TIMEOUT, async {
            while connections.join_next().await.is_some() {}
        })
        .await;
    }
}
