//! Starts logging and the async runtime, for the commands that need them.

use crate::error::CommandError;
use tokio::runtime::Builder;
use untorn_control::telemetry;
use untorn_pg_client::abandon::wait_for_cancel_requests;

/// Runs a future to completion on a new runtime.
pub fn block_on<T, E: Into<CommandError>>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, CommandError> {
    let runtime =
        Builder::new_multi_thread().enable_all().build().map_err(CommandError::Runtime)?;
    let result = runtime.block_on(future);
    // This drops the remaining tasks, and with them their sessions.
    drop(runtime);
    wait_for_cancel_requests();
    result.map_err(Into::into)
}

/// Starts logging for a command that takes no filter from a configuration. `RUST_LOG` overrides
/// `default_filter`.
pub fn start_logging(default_filter: &str) -> Result<(), CommandError> {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| default_filter.to_owned());
    telemetry::start(&filter, false).map_err(CommandError::other)
}
