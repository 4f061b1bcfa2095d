//! The connection to a server: a socket, optionally with TLS.
//!
//! `login` opens a `Wire` and hands it to a session. All of the session's bytes pass through the
//! wire, so it also enforces `require_auth`, ends a wait that would never end, and cancels what the
//! session abandons.

use super::chain;
use super::error::Failure;
use super::parameters::HostAddress;
use super::require_auth::RequireAuth;
use super::silence::SilenceWatch;
use super::tls::{Tls, Transport};
use crate::abandon::InFlight;
use crate::limits::CONNECTION_DEAD_AFTER;
use crate::read_gate::ReadGate;
use postgres_protocol::message::frontend;
use rustls::pki_types::ServerName;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::Host;
use tokio_postgres::tls::{ChannelBinding, TlsStream};
use tokio_rustls::TlsConnector;

/// A bidirectional byte stream.
pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// A failed connection attempt.
pub(crate) struct AttemptError {
    pub(crate) failure: Failure,
    /// Whether another transport to the same server may succeed.
    pub(crate) try_next_transport: bool,
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        Self { failure, try_next_transport: false }
    }
}

/// A connection on which TLS has been negotiated or declined, ready for a session to log in.
pub struct Wire {
    socket: Box<dyn Socket>,
    pub encrypted: bool,
    /// The gate that the session's `wrap_tcp` was given.
    pub gate: Arc<ReadGate>,
    /// The channel binding data: see `chain::server_end_point`.
    pub server_end_point: Option<Vec<u8>>,
    /// The authentication methods that the server may request, if they are restricted.
    pub require_auth: Option<RequireAuth>,
    /// The session's unanswered requests.
    pub in_flight: Arc<InFlight>,
    pub(crate) silence: SilenceWatch,
    /// Whether the last write found the socket's buffer full.
    is_blocked: bool,
}

impl Wire {
    /// Connects. `wrap_tcp` turns a TCP connection into a socket.
    pub(crate) async fn connect(
        host: &HostAddress,
        transport: Transport,
        tls: &Tls,
        wrap_tcp: &(dyn Fn(TcpStream) -> Box<dyn Socket> + Sync),
    ) -> Result<Self, AttemptError> {
        let tcp = match (&host.host, host.address) {
            // As in libpq, a Unix socket never uses TLS.
            (Host::Unix(dir), _) => {
                let socket = UnixStream::connect(dir.join(format!(".s.PGSQL.{}", host.port))).await;
                return Ok(Self::from_socket(socket.map_err(Failure::from)?));
            }
            (_, Some(address)) => TcpStream::connect((address, host.port)).await,
            (Host::Tcp(name), None) => TcpStream::connect((&name[..], host.port)).await,
        };
        let tcp = tcp.and_then(with_keepalive).map_err(Failure::from)?;
        let Host::Tcp(name) = &host.host else { return Ok(Self::plain(wrap_tcp(tcp))) };
        match &tls.client {
            Some(client) if transport != Transport::Plain => {
                let connector = TlsConnector::from(client.clone());
                Self::encrypt(wrap_tcp(tcp), name, connector, transport, tls.direct)
                    .await
                    .map_err(|failure| AttemptError { failure, try_next_transport: true })
            }
            _ => Ok(Self::plain(wrap_tcp(tcp))),
        }
    }

    /// Wraps an existing socket, without TLS.
    pub fn from_socket(socket: impl Socket + 'static) -> Self {
        Self::plain(Box::new(socket))
    }

    fn plain(socket: Box<dyn Socket>) -> Self {
        let silence = SilenceWatch::default();
        Self {
            socket,
            encrypted: false,
            server_end_point: None,
            require_auth: None,
            silence,
            gate: Arc::default(),
            in_flight: Arc::default(),
            is_blocked: false,
        }
    }

    /// Negotiates TLS. Returns a plain connection if the server declines and `transport` allows
    /// that. With `direct`, the handshake starts without an `SSLRequest`.
    async fn encrypt(
        mut socket: Box<dyn Socket>,
        host: &str,
        connector: TlsConnector,
        transport: Transport,
        direct: bool,
    ) -> Result<Self, Failure> {
        if !direct {
            let mut out = bytes::BytesMut::new();
            frontend::ssl_request(&mut out);
            socket.write_all(&out).await?;
            // The response is a single byte. Reading no further ensures that no plaintext is
            // mistaken for encrypted data.
            if socket.read_u8().await? != b'S' {
                return match transport {
                    Transport::Encrypted => Err(Failure::connection(
                        "the server does not offer TLS, which sslmode requires",
                    )),
                    _ => Ok(Self::plain(socket)),
                };
            }
        }

        let name = ServerName::try_from(host.to_owned())
            .map_err(|e| Failure::connection(format!("TLS to {host}: {e}")))?;
        let stream = connector
            .connect(name, socket)
            .await
            .map_err(|e| Failure::connection(format!("TLS: {e}{}", tls_hint(&e))))?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let server_end_point = certificate.and_then(chain::server_end_point);
        let mut wire = Self::from_socket(stream);
        wire.encrypted = true;
        wire.server_end_point = server_end_point;
        Ok(wire)
    }

    /// Drops the connection, even if the server is still sending, and abandons its statements.
    pub fn close(&mut self) {
        let socket = std::mem::replace(&mut self.socket, Box::new(tokio::io::empty()));
        self.in_flight.close(socket);
        self.silence = SilenceWatch::default();
    }

    /// Turns a wait for the socket into an error once the session is known to be lost.
    fn unless_lost<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        let error = std::task::ready!(self.silence.poll(cx));
        self.close();
        Poll::Ready(Err(error))
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns a hint on how to fix a TLS error whose own message gives none.
fn tls_hint(error: &io::Error) -> &'static str {
    let tls_error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    match tls_error {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            " (the server's certificate is not issued by a trusted CA; specify its CA, or the \
             certificate itself, in sslrootcert)"
        }
        Some(rustls::Error::AlertReceived(
            rustls::AlertDescription::HandshakeFailure | rustls::AlertDescription::ProtocolVersion,
        )) => {
            " (untorn supports TLS 1.3, and 1.2 with ECDHE; the server's key must be RSA of at \
             least 2048 bits, ECDSA P-256 or P-384, or Ed25519)"
        }
        _ => "",
    }
}

/// Enables TCP keepalives, so that a peer that disappears silently is detected.
fn with_keepalive(socket: TcpStream) -> io::Result<TcpStream> {
    socket.set_nodelay(true)?;
    let options = socket2::SockRef::from(&socket);
    options
        .set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(CONNECTION_DEAD_AFTER / 2))?;
    #[cfg(target_os = "linux")]
    options.set_tcp_user_timeout(Some(CONNECTION_DEAD_AFTER))?;
    Ok(socket)
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(cx, buf);
        if read.is_ready() {
            self.silence.on_received();
        }

        // Fail the read if the authentication method is not allowed, so that no password is sent.
        match self.require_auth.as_mut().map(|methods| methods.inspect(&buf.filled()[before..])) {
            Some(Err(refused)) => Poll::Ready(Err(refused)),
            _ => self.unless_lost(read, cx),
        }
    }
}

impl AsyncWrite for Wire {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.silence.on_sending();
        let written = Pin::new(&mut self.socket).poll_write(cx, buf);
        if self.is_blocked && written.is_ready() {
            self.silence.on_unblocked();
        }
        self.is_blocked = written.is_pending();

        // A caller that only writes would leave the search's login half done between its writes,
        // which delays the server's shutdown.
        if written.is_ready() && self.silence.is_searching() {
            return written;
        }
        // Poll the silence watch now, to start its timer. The caller may not poll again until a
        // response arrives.
        match self.unless_lost(Poll::Pending, cx) {
            Poll::Pending => written,
            lost => lost,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        self.unless_lost(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// Provides the channel binding data to tokio-postgres.
impl TlsStream for Wire {
    fn channel_binding(&self) -> ChannelBinding {
        self.server_end_point
            .clone()
            .map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}
