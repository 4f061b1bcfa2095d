//! Queries to a stream's source, outside of the stream itself.

use super::context::StreamContext;
use crate::limits::PROBE_DEADLINE_MS;
use futures::future::BoxFuture;
use std::future::Future;
use std::time::Duration;
use tokio::time::timeout;
use tracing::warn;
use untorn_api::source::SourceError;
use untorn_core::record::SourceTransactionId;

/// Waits for a server's response, with a timeout.
pub(crate) async fn with_probe_timeout<T>(
    request: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, String> {
    match timeout(Duration::from_millis(PROBE_DEADLINE_MS), request).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {PROBE_DEADLINE_MS} ms")),
    }
}

/// Runs a query that the caller repeats, many times per second, until it succeeds. Each cause of
/// failure is logged only once.
pub(crate) async fn probe_source<T>(
    context: &StreamContext,
    question: &'static str,
    request: impl Future<Output = Result<T, SourceError>>,
) -> Option<T> {
    let result = with_probe_timeout(request).await;
    let cause = result.as_ref().err();
    if context.record_query_result(question, cause) {
        let cause = cause.map_or("", String::as_str);
        warn!(
            parent: None,
            stream = %context.name,
            question,
            cause,
            "could not query the source; retrying"
        );
    }
    result.ok()
}

/// Asks a stream's source which of these transactions are no longer running
/// (rule "aborts are facts").
pub(crate) fn check_running(
    context: &StreamContext,
    transactions: Vec<SourceTransactionId>,
) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        match probe_source(
            context,
            "running transactions",
            context.source.not_running(transactions),
        )
        .await
        {
            Some((finished, passed_at)) if !finished.is_empty() => {
                context.record_not_running(passed_at, finished)
            }
            _ => {}
        }
    })
}
