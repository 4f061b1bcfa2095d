//! The demo's console, for psql.

use crate::admin::Inspect;
use crate::config::ConsoleConfig;
use crate::console::{Console, Door, Listeners};
use std::io;
use std::sync::Arc;

/// Beside PostgreSQL's own.
const PORT: u16 = 5433;

/// Answers the command that connects to it, and what is to be run for as long as it shall be served.
pub(super) async fn serve(inspect: Arc<dyn Inspect>) -> io::Result<(String, impl Future<Output = ()>)> {
    let listener = super::listen(PORT).await?;
    let psql = format!("psql -h 127.0.0.1 -p {} untorn", listener.local_addr()?.port());
    let console = Console::new(&ConsoleConfig::default(), Door::default(), inspect).map_err(io::Error::other)?;
    Ok((psql, Box::pin(console.serve(Listeners { postgres: Some(listener), http: None }, std::future::pending()))))
}
