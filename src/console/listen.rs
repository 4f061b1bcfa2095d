//! The console's two listeners, and a task for each connection.

use super::{Console, http, wire};
use crate::limits::{CONNECTIONS_MAX, CONSOLE_DRAIN, CONSOLE_STALL, RETRY_FIRST_MS};
use socket2::{SockRef, TcpKeepalive};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

#[derive(Default)]
pub struct Listeners {
    /// For PostgreSQL's protocol.
    pub postgres: Option<TcpListener>,
    pub http: Option<TcpListener>,
}

impl Console {
    /// Serves until `stop` ends. Then statements are interrupted, and clients are told why.
    pub async fn serve(self: Arc<Self>, listeners: Listeners, stop: impl Future<Output = ()>) {
        let stop = async {
            stop.await;
            self.stopping.cancel();
        };
        tokio::join!(stop, self.accept(listeners.postgres, wire::serve), self.accept(listeners.http, http::serve));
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
            tokio::select! {
                () = self.stopping.cancelled() => break,
                Some(_) = connections.join_next() => {}
                // What is beyond waits at the kernel.
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((tcp, address)) => {
                        tcp.set_nodelay(true).ok();
                        // A subscriber whose machine is gone would hold its place for ever.
                        SockRef::from(&tcp).set_tcp_keepalive(&TcpKeepalive::new().with_time(CONSOLE_STALL)).ok();
                        connections.spawn(serve(Arc::clone(self), tcp, address));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "a connection to the console could not be accepted");
                        sleep(Duration::from_millis(RETRY_FIRST_MS)).await;
                    }
                },
            }
        }
        drop(listener);
        let _ = timeout(CONSOLE_DRAIN, async { while connections.join_next().await.is_some() {} }).await;
    }
}
