//! The demo's console, for psql.

use std::io;
use std::sync::Arc;
use untorn_api::access::Token;
use untorn_console::{Authenticator, Console, Listeners};
use untorn_control::admin::Inspect;
use untorn_control::config::ConsoleConfig;

/// One above PostgreSQL's default port.
const PORT: u16 = 5433;

/// Returns the psql command that connects to the console, and the future that serves it while it is
/// polled.
pub(super) async fn serve(
    inspect: Arc<dyn Inspect>,
    token: Token,
) -> io::Result<(String, impl Future<Output = ()>)> {
    let listener = super::endpoints::listen(PORT).await?;
    let port = listener.local_addr()?.port();
    // The token ends with the demo, whose rows are made up, so it may be shown.
    let psql = format!("PGPASSWORD={} psql -h 127.0.0.1 -p {port} untorn", token.secret().expose());
    let authenticator = Authenticator::with_token(&token);
    let console = Console::new(&ConsoleConfig::default(), authenticator, inspect)
        .map_err(io::Error::other)?;
    let listeners = Listeners { postgres: Some(listener), http: None };
    let server = console.serve(listeners, Box::pin(std::future::pending()));
    Ok((psql, server))
}
