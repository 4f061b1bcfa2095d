//! Binds the configured addresses of a daemon or a tablet server.
//!
//! Binding is separate from serving, so that a process finds a port in use before it opens its data
//! directory.

use crate::data_dir::open_token;
use crate::error::ServiceError;
use crate::limits::LISTEN_BACKLOG;
use std::net::SocketAddr;
use std::path::Path;
use tokio::net::{TcpListener, TcpSocket};
use untorn_api::access::{Keyring, Listener, Token};
use untorn_control::config::{DaemonConfig, LeaderConfig, Listen};

/// The listeners that a daemon has bound.
pub(crate) struct Listeners {
    pub(crate) admin: Listener,
    pub(crate) metrics: Listener,
    /// The listener for remote pullers.
    pub(crate) leader: Option<Listener>,
}

impl Listeners {
    pub(crate) async fn bind(
        config: &DaemonConfig,
        keys: &mut Keyring,
    ) -> Result<Self, ServiceError> {
        let admin = bind("admin.listen", &config.admin, keys).await?;
        let metrics = bind("metrics.listen", &config.metrics, keys).await?;
        let leader = match &config.leader {
            LeaderConfig::InProcess { listen: Some(listen), .. } => {
                Some(bind("leader.listen", listen, keys).await?)
            }
            _ => None,
        };
        Ok(Self { admin, metrics, leader })
    }
}

/// Binds a listener, with its TLS keys or its token. An error names the configuration `key`.
pub(crate) async fn bind(
    key: &'static str,
    listen: &Listen,
    keys: &mut Keyring,
) -> Result<Listener, ServiceError> {
    if let Some(data_dir) = &listen.token_dir {
        return bind_with_token(key, listen.address, data_dir);
    }
    let bound = bind_address(key, listen.address).await?;
    let Some(tls) = &listen.tls else { return Ok(bound.into()) };
    let loaded = keys.server(tls.files.clone()).map_err(ServiceError::other)?;
    Ok(Listener::with_tls(bound, loaded, &tls.grants))
}

/// Binds a listener that requires a data directory's token.
///
/// The token and its link are written once the address is known to be free, and before a client can
/// connect. So a client that is refused does not have the token, and need not try again.
fn bind_with_token(
    key: &'static str,
    address: SocketAddr,
    data_dir: &Path,
) -> Result<Listener, ServiceError> {
    let failed = |source| ServiceError::Listen { key, address, source };
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let socket = socket.map_err(failed)?;
    socket.set_reuseaddr(true).map_err(failed)?;
    socket.bind(address).map_err(failed)?;

    let token = open_token(data_dir)?;
    token.lock().map_err(ServiceError::in_file(&Token::file_in(data_dir)))?;
    if let Err(error) = token.link(socket.local_addr().map_err(failed)?) {
        // Commands also find the token by the configuration, so a home directory is optional.
        tracing::info!(key, %error, "could not link the token in ~/.untorn");
    }
    Ok(Listener::with_token(socket.listen(LISTEN_BACKLOG).map_err(failed)?, token))
}

/// Binds a plain TCP listener. An error names the configuration `key`.
pub(crate) async fn bind_address(
    key: &'static str,
    address: SocketAddr,
) -> Result<TcpListener, ServiceError> {
    TcpListener::bind(address).await.map_err(|source| ServiceError::Listen { key, address, source })
}
