//! The admin service and the console, through which a user can inspect the running demo.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::net::TcpListener;
use untorn_api::access::{Listener, Token};
use untorn_api::proto::admin::Installation;
use untorn_control::admin::health::Health;
use untorn_control::admin::{self, Inspect};

/// The port that `status`, `explain` and `scan` connect to by default.
const ADMIN_PORT: u16 = 7100;

/// Serves `status`, `explain` and `scan`, if the replica can be inspected. Returns the address and
/// the server future, which the caller must poll and which completes only on failure.
pub(super) async fn serve_admin(
    inspect: Option<Arc<dyn Inspect>>,
    token: Token,
) -> io::Result<(Option<String>, impl Future<Output = io::Error>)> {
    let mut address = None;
    let mut service = None;
    if let Some(inspect) = inspect {
        let listener = listen(ADMIN_PORT).await?;
        address = Some(format!("http://{}", listener.local_addr()?));
        token.lock()?;
        // The demo has no configuration, so commands find its token only by this link.
        if let Err(error) = token.link(listener.local_addr()?) {
            tracing::info!(%error, "could not link the token in ~/.untorn");
        }
        service = Some((Listener::with_token(listener, token), inspect));
    }

    let server = async move {
        if let Some((listener, inspect)) = service {
            let health = Health::default();
            health.set_running(Some(Arc::clone(&inspect)));
            let shutdown = std::future::pending();
            let result = admin::server::admin(
                listener,
                inspect,
                health,
                Installation::default(),
                Box::pin(shutdown),
            )
            .await;
            if let Err(error) = result {
                return error;
            }
        }

        // The caller treats completion as a failure, so wait forever if there is nothing to serve.
        std::future::pending().await
    };
    Ok((address, server))
}

/// Serves the console, if the replica can be inspected. Returns the command that connects to it,
/// and the server future, which the caller must poll.
#[cfg(feature = "sql")]
pub(super) async fn serve_console(
    inspect: Option<Arc<dyn Inspect>>,
    token: Token,
) -> io::Result<(Option<String>, impl Future<Output = !>)> {
    let started = match inspect {
        Some(inspect) => Some(super::console::serve(inspect, token).await?),
        None => None,
    };
    let (psql, console) = started.unzip();
    let server = async move {
        if let Some(console) = console {
            console.await;
        }
        std::future::pending().await
    };
    Ok((psql, server))
}

/// Serves nothing, because the console cannot run queries without the `sql` feature.
#[cfg(not(feature = "sql"))]
pub(super) async fn serve_console(
    _: Option<Arc<dyn Inspect>>,
    _: Token,
) -> io::Result<(Option<String>, impl Future<Output = !>)> {
    Ok((None, std::future::pending()))
}

/// Listens on this loopback port, or on any free one if it is taken.
pub(super) async fn listen(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await,
    }
}
