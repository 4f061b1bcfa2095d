//! Incoming connections: the connection limit, the TLS handshake, and the peer's identity.
//!
//! `serve` takes its connections from a `Listener`. Each connection has a `Peer`, which tonic
//! attaches to every request. This module only identifies the peer; `serve` checks its role.

use super::keys::ServerKeys;
use super::peer::Peer;
use super::role::Grant;
use super::token::Token;
use super::trusted::Trusted;
use crate::limits::{CONNECTIONS_MAX, HANDSHAKE_MS, HANDSHAKES_MAX, RETRY_FIRST_MS};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use rustls::server::Acceptor;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_util::either::Either;
use tonic::transport::server::Connected;

/// A TLS connection that stays open while the client's certificate is trusted.
pub type TlsConnection = Trusted<TlsStream<TcpStream>>;

/// A TCP listener with optional client authentication.
pub struct Listener {
    tcp: TcpListener,
    auth: ClientAuth,
}

/// How a listener identifies its clients.
#[derive(Clone)]
pub(super) enum ClientAuth {
    /// All clients are admins.
    Open,
    /// Each request must present the token.
    Token(Arc<Token>),
    Tls {
        keys: Arc<ServerKeys>,
        grants: Arc<[Grant]>,
    },
}

impl From<TcpListener> for Listener {
    /// Creates an open listener.
    fn from(tcp: TcpListener) -> Self {
        Self { tcp, auth: ClientAuth::Open }
    }
}

impl Listener {
    /// Creates a TLS listener that serves only the clients named in `grants`.
    #[must_use]
    pub fn with_tls(tcp: TcpListener, keys: Arc<ServerKeys>, grants: &[Grant]) -> Self {
        Self { tcp, auth: ClientAuth::Tls { keys, grants: grants.into() } }
    }

    /// Creates a listener that serves only the clients that present `token`.
    #[must_use]
    pub fn with_token(tcp: TcpListener, token: Token) -> Self {
        Self { tcp, auth: ClientAuth::Token(Arc::new(token)) }
    }

    pub(super) fn auth(&self) -> ClientAuth {
        self.auth.clone()
    }

    /// Returns the address that the listener is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Yields each connection once its handshake is complete. A slow handshake does not delay the
    /// others.
    pub fn incoming(self) -> impl Stream<Item = io::Result<AcceptedConnection>> {
        let incoming = Incoming {
            listener: self,
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            handshakes: FuturesUnordered::new(),
        };
        futures::stream::unfold(incoming, |mut incoming| async move {
            let connection = incoming.next_connection().await;
            Some((Ok(connection), incoming))
        })
    }
}

/// A listener with the handshakes that are in progress.
struct Incoming {
    listener: Listener,
    /// Each connection holds one permit until it closes.
    permits: Arc<Semaphore>,
    handshakes: FuturesUnordered<BoxFuture<'static, Option<AcceptedConnection>>>,
}

impl Incoming {
    /// Accepts connections and drives their handshakes, until one handshake succeeds.
    async fn next_connection(&mut self) -> AcceptedConnection {
        loop {
            // Anyone can start a handshake, so no more connections are accepted while too many
            // handshakes are in progress.
            let has_capacity = self.handshakes.len() < HANDSHAKES_MAX;
            let accepting = accept(&self.listener.tcp, &self.permits);
            tokio::select! {
                Some(outcome) = self.handshakes.next(), if !self.handshakes.is_empty() => {
                    if let Some(connection) = outcome {
                        return connection;
                    }
                }
                accepted = accepting, if has_capacity => match accepted {
                    Ok((permit, tcp, address)) => {
                        let auth = self.listener.auth.clone();
                        self.handshakes.push(Box::pin(handshake(tcp, address, auth, permit)));
                    }
                    Err(error) => {
                        // The likely cause is too many open files, so accepting can resume once
                        // some are closed.
                        tracing::warn!(%error, "could not accept a connection");
                        sleep(Duration::from_millis(RETRY_FIRST_MS)).await;
                    }
                },
            }
        }
    }
}

/// Accepts the next connection once a permit is free. Excess connections wait in the kernel's
/// backlog.
async fn accept(
    tcp: &TcpListener,
    permits: &Arc<Semaphore>,
) -> io::Result<(OwnedSemaphorePermit, TcpStream, SocketAddr)> {
    let permit = Arc::clone(permits).acquire_owned().await.map_err(io::Error::other)?;
    let (stream, address) = tcp.accept().await?;
    Ok((permit, stream, address))
}

/// Identifies the client of a new connection. Returns `None` if the TLS handshake fails.
async fn handshake(
    tcp: TcpStream,
    address: SocketAddr,
    auth: ClientAuth,
    permit: OwnedSemaphorePermit,
) -> Option<AcceptedConnection> {
    tcp.set_nodelay(true).ok();
    let (io, peer) = match auth {
        ClientAuth::Open => (Either::Left(tcp), Peer::anonymous_admin(address)),
        ClientAuth::Token(_) => (Either::Left(tcp), Peer::unauthenticated(address)),
        ClientAuth::Tls { keys, grants } => {
            let (tls, peer) = accept_tls(tcp, address, keys, &grants, None).await?;
            (Either::Right(Box::new(tls)), peer)
        }
    };
    Some(AcceptedConnection { io, peer, _permit: permit })
}

/// Performs the TLS handshake and identifies the peer. On failure, logs the reason and returns
/// `None`. `protocol` is the ALPN protocol to offer instead of HTTP/2 and HTTP/1.1.
pub async fn accept_tls(
    tcp: TcpStream,
    address: SocketAddr,
    keys: Arc<ServerKeys>,
    grants: &[Grant],
    protocol: Option<&str>,
) -> Option<(TlsConnection, Peer)> {
    let accepting = async {
        // The client has read its own files by the time it sends ClientHello. Read ours only after
        // that, so that they are sure to include the CA of a certificate that the client was just
        // issued.
        let hello = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
        let mut config = keys.current();
        if let Some(protocol) = protocol {
            // This clones the shared configuration, so other connections are not affected.
            Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into()];
        }
        hello.into_stream(config).await
    };
    let tls = match timeout(Duration::from_millis(HANDSHAKE_MS), accepting).await {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => {
            tracing::info!(%address, %error, "rejected a client: the TLS handshake failed");
            return None;
        }
        Err(_) => {
            tracing::info!(%address, "rejected a client: the TLS handshake timed out");
            return None;
        }
    };

    let (_, session) = tls.get_ref();
    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    // A client gets here without a certificate only if the listener also accepts passwords.
    let Some(leaf) = chain.first() else {
        return Some((Trusted::new(tls, std::future::pending()), Peer::unauthenticated(address)));
    };
    let peer = Peer::from_certificate(address, leaf, grants);
    let who = peer.to_string();
    let distrusted =
        async move { format!("the certificate of {who}: {}", keys.until_distrusted(&chain).await) };
    Some((Trusted::new(tls, distrusted), peer))
}

/// A connection that may send requests. With TLS, it stays open while the client's certificate is
/// trusted.
pub struct AcceptedConnection {
    io: Either<TcpStream, Box<TlsConnection>>,
    peer: Peer,
    /// Counts the connection against `CONNECTIONS_MAX` until it is dropped.
    _permit: OwnedSemaphorePermit,
}

impl Connected for AcceptedConnection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
