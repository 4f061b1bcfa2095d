//! Outgoing connections, with TLS if the server's URL uses `https`.
//!
//! gRPC clients get their channels from an `Address`. It performs the TLS handshake itself instead
//! of leaving it to tonic, so that every reconnection uses the current certificate files. Without
//! TLS, a channel presents the server's token, if this user can read it.

use super::channel::Channel;
use super::keys::ClientKeys;
use super::secret::Secret;
use super::token::{self, Token, TokenFile};
use super::trusted::Trusted;
use crate::limits::{GRPC_CONNECT_MS, GRPC_KEEPALIVE_MS, GRPC_WINDOW_BYTES};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use std::error::Error;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::InvalidUri;
use tonic::transport::Endpoint;
use tower::service_fn;

/// A server's URL, and the client keys to use if the server requires TLS.
#[derive(Clone, Debug)]
pub struct Address {
    url: String,
    keys: Option<Arc<ClientKeys>>,
    /// A file that may have the server's token, besides the link in the user's home directory.
    token_file: Option<TokenFile>,
}

/// An invalid server address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{url:?} is not a gRPC address ({reason}); use http://HOST:PORT, or https://HOST:PORT with TLS \
     files"
)]
pub struct BadAddress {
    url: String,
    reason: String,
}

/// Why [`Address::connect`] failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    BadAddress(#[from] BadAddress),
    #[error("{}", root_cause(.0))]
    Unreachable(tonic::transport::Error),
}

impl From<&str> for Address {
    fn from(url: &str) -> Self {
        Self::new(url, None)
    }
}

impl From<&String> for Address {
    fn from(url: &String) -> Self {
        url.as_str().into()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Address {
    /// Creates an address that connects with `keys`, or without TLS if there are none.
    #[must_use]
    pub fn new(url: &str, keys: Option<Arc<ClientKeys>>) -> Self {
        Self { url: url.to_owned(), keys, token_file: None }
    }

    /// Also presents the token in this file, unless the connection has TLS.
    #[must_use]
    pub fn with_token_file(self, file: PathBuf) -> Self {
        Self { token_file: Some(TokenFile::Given(file)), ..self }
    }

    /// Like [`Self::with_token_file`], for the token of a data directory while its process runs.
    #[must_use]
    pub fn with_data_dir(self, data_dir: &Path) -> Self {
        Self { token_file: Some(TokenFile::Own(Token::file_in(data_dir))), ..self }
    }

    /// Whether the host is `localhost` or a loopback IP address.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        is_loopback_host(bare_host(&self.url.parse().unwrap_or_default()))
    }

    /// Returns the URL's port.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        self.url.parse::<Uri>().ok()?.port_u16()
    }

    /// Returns the first token that a call would present if the server were running.
    #[must_use]
    pub fn token(&self) -> Option<Secret> {
        self.token_files().iter().find_map(|file| Token::read(file.path()))
    }

    fn token_files(&self) -> Vec<TokenFile> {
        if self.keys.is_some() {
            return Vec::new();
        }
        let uri = self.url.parse::<Uri>().unwrap_or_default();
        let links = token::links_for(bare_host(&uri), uri.port_u16().unwrap_or_default());
        self.token_file.iter().cloned().chain(links.into_iter().map(TokenFile::Listed)).collect()
    }

    /// Like [`Address::channel`], but connects immediately.
    ///
    /// # Errors
    /// The address is invalid, or the server is unreachable.
    pub async fn connect(&self) -> Result<Channel, ConnectError> {
        let endpoint = self.endpoint()?;
        let channel = match &self.keys {
            None => endpoint.connect().await,
            Some(keys) => {
                let name = self.server_name(endpoint.uri())?;
                let keys = Arc::clone(keys);
                let connect = service_fn(move |uri| connect(uri, Arc::clone(&keys), name.clone()));
                endpoint.connect_with_connector(connect).await
            }
        };
        Ok(Channel::new(channel.map_err(ConnectError::Unreachable)?, self.token_files()))
    }

    /// Returns a channel that connects on first use and reconnects as needed. Must be called within
    /// a tokio runtime. Calls on the channel have no deadline of their own.
    pub fn channel(&self) -> Result<Channel, BadAddress> {
        let endpoint = self.endpoint()?;
        let channel = match &self.keys {
            None => endpoint.connect_lazy(),
            Some(keys) => {
                let keys = Arc::clone(keys);
                let name = self.server_name(endpoint.uri())?;
                let connect = service_fn(move |uri| connect(uri, Arc::clone(&keys), name.clone()));
                endpoint.connect_with_connector_lazy(connect)
            }
        };
        Ok(Channel::new(channel, self.token_files()))
    }

    /// Validates the URL, and returns an endpoint with untorn's timeouts and window sizes.
    fn endpoint(&self) -> Result<Endpoint, BadAddress> {
        let scheme = if self.keys.is_some() { "https" } else { "http" };
        // Accept a bare HOST:PORT as well.
        let url = if self.url.contains("://") {
            self.url.clone()
        } else {
            format!("{scheme}://{}", self.url)
        };
        let uri: Uri = url.parse().map_err(|error: InvalidUri| self.invalid(&error.to_string()))?;
        // The scheme must agree with the keys, so that an `https` URL is never used without TLS.
        match uri.scheme_str() {
            Some(found) if found == scheme => {}
            Some("https") => {
                return Err(self.invalid("https requires certificates, but none are configured"));
            }
            Some("http") => {
                return Err(self.invalid("certificates are configured, but http does not use them"));
            }
            _ => return Err(self.invalid("its scheme is not http or https")),
        }
        if uri.port().is_none() {
            return Err(self.invalid("it has no port"));
        }

        let keepalive = Duration::from_millis(GRPC_KEEPALIVE_MS);
        Ok(Endpoint::from(uri)
            .connect_timeout(Duration::from_millis(GRPC_CONNECT_MS))
            .http2_keep_alive_interval(keepalive)
            .keep_alive_timeout(keepalive)
            .initial_stream_window_size(GRPC_WINDOW_BYTES)
            .initial_connection_window_size(GRPC_WINDOW_BYTES * 4))
    }

    /// The name that the server's certificate must have.
    fn server_name(&self, uri: &Uri) -> Result<ServerName<'static>, BadAddress> {
        let host = bare_host(uri);
        let name = self.keys.as_ref().and_then(|keys| keys.server_name()).unwrap_or(host);
        ServerName::try_from(name.to_owned())
            .map_err(|error| self.invalid(&format!("invalid server name {name:?}: {error}")))
    }

    fn invalid(&self, reason: &str) -> BadAddress {
        BadAddress { url: self.url.clone(), reason: reason.to_owned() }
    }
}

/// Whether a host is `localhost` or a loopback IP address.
pub(super) fn is_loopback_host(host: &str) -> bool {
    let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Returns a URL's host, without the brackets around an IPv6 address.
fn bare_host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

/// Returns the innermost cause of a transport error, which is the informative one ("Connection
/// refused").
fn root_cause(error: &dyn Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Opens a mutually authenticated connection, which stays open while the server's certificate is
/// trusted.
///
/// If the TLS files change during the handshake, it can fail even though both the old and the new
/// files would work. It is then retried with the current files.
async fn connect(
    uri: Uri,
    keys: Arc<ClientKeys>,
    name: ServerName<'static>,
) -> io::Result<TokioIo<Trusted<tokio_rustls::client::TlsStream<TcpStream>>>> {
    let host = bare_host(&uri);
    let mut config = keys.current();
    loop {
        let tcp = TcpStream::connect((host, uri.port_u16().unwrap_or_default())).await?;
        tcp.set_nodelay(true)?;
        let error = match TlsConnector::from(Arc::clone(&config)).connect(name.clone(), tcp).await {
            Ok(tls) => {
                let (_, session) = tls.get_ref();
                let chain = session.peer_certificates().unwrap_or_default().to_vec();
                let distrusted = async move {
                    let reason = keys.until_distrusted(&chain, &name).await;
                    format!("the certificate of {uri}: {reason}")
                };
                return Ok(TokioIo::new(Trusted::new(tls, distrusted)));
            }
            Err(error) => error,
        };

        // The same `Arc` means that the files have not changed, so a retry would fail too.
        let latest = keys.current();
        if Arc::ptr_eq(&latest, &config) {
            return Err(error);
        }
        config = latest;
    }
}
