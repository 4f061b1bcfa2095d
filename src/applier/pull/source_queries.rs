//! Queries to a stream's source, outside of the stream itself.
//!
//! The leader's probes and the puller's heartbeats use these functions, which add a timeout and
//! keep a failing server from flooding the daemon's log.

use super::context::StreamContext;
use crate::limits::PROBE_DEADLINE_MS;
use futures::future::BoxFuture;
use std::future::Future;
use std::time::Duration;
use tokio::time::timeout;
use tracing::warn;
use untorn_api::source::SourceError;
use untorn_core::record::SourceTransactionId;

/// Why a query to a source has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error(transparent)]
    Source(SourceError),
    #[error("no response within {PROBE_DEADLINE_MS} ms")]
    TimedOut,
}

/// Waits for a server's response, with a timeout.
pub(crate) async fn with_probe_timeout<T>(
    request: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, ProbeError> {
    match timeout(Duration::from_millis(PROBE_DEADLINE_MS), request).await {
        Ok(result) => result.map_err(ProbeError::Source),
        Err(_) => Err(ProbeError::TimedOut),
    }
}

/// Runs a query that the caller repeats, many times per second, until it succeeds. Each cause of
/// failure is logged only once.
///
/// `question` names the query in the log. Returns `None` after an error or a timeout.
pub(crate) async fn probe_source<T>(
    context: &StreamContext,
    question: &'static str,
    request: impl Future<Output = Result<T, SourceError>>,
) -> Option<T> {
    let cause = match with_probe_timeout(request).await {
        Ok(response) => {
            context.clear_query_error(question);
            return Some(response);
        }
        Err(error) => error.to_string(),
    };

    let is_new = context.record_query_error(question, &cause);
    if is_new {
        warn!(
            parent: None,
            stream = %context.name,
            question,
            cause,
            "could not query the source; retrying"
        );
    }
    None
}

/// Asks a stream's source which of these transactions are no longer running
/// (rule "aborts are facts").
///
/// The answer is left in the context, from where the puller reports it.
pub(crate) fn check_running(
    context: &StreamContext,
    transactions: Vec<SourceTransactionId>,
) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let request = context.source.not_running(transactions);
        let response = probe_source(context, "running transactions", request).await;
        if let Some((finished, passed_at)) = response
            && !finished.is_empty()
        {
            context.record_not_running(passed_at, finished);
        }
    })
}
