//! A connection to one of a log's addresses, which repeats requests that get no response.
//!
//! A request first gets a short timeout. After that, or after a transient error, it is sent again
//! on a new connection, beginning with the next address, and gets a long timeout.
//!
//! The abandoned request may still take effect, at any later time. Every write of an engine must
//! therefore be safe to repeat and to delay. There are three such kinds: writes that are
//! conditional on a manifest or position that never recurs, writes to a name that always has the
//! same bytes, and deletions of data that no later manifest needs. Heartbeats are exempt, because
//! they affect only timing.

use super::store::{CHECK_ADDRESS, unavailable};
use crate::limits::{LOG_REQUEST_ATTEMPTS, LOG_REQUEST_MAX, LOG_RETRY_PAUSE};
use crate::{Observed, SharedConfig};
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use untorn_api::txn_log::LogError;
use untorn_pg_client::hosts::Search;

/// The failure of one attempt.
#[derive(Debug)]
pub(super) enum AttemptError {
    /// Another connection, or a later attempt, may well succeed.
    Transient(String),
    /// Repeating the request would not help, so the caller gets this error at once.
    Final(LogError),
}

impl From<LogError> for AttemptError {
    fn from(error: LogError) -> Self {
        Self::Final(error)
    }
}

/// How an engine connects.
#[async_trait]
pub(super) trait Connector: Send + Sync {
    type Session: Send;

    /// The configured addresses, for messages.
    fn addresses(&self) -> Vec<String>;

    /// Connects to the address with this index. If there are several addresses, this must also
    /// verify that the server can serve requests, because the first successful connection is used.
    async fn connect(&self, index: usize) -> Result<Self::Session, AttemptError>;
}

pub(super) struct Connection<C: Connector> {
    connector: C,
    observed: Observed,
    /// The idle session, and the index of its address. Each request takes it out, so a failed or
    /// cancelled request drops it.
    session: Option<(usize, C::Session)>,
    /// The index of the address at which the last request did not succeed. The next search for a
    /// server begins after it.
    suspect: Option<usize>,
    request_timeout: Duration,
    /// How long the last successful attempt took. The next request gets twice as long, so that a
    /// slow link does not cause every request to be sent twice.
    last_duration: Duration,
    /// How many requests have been repeated.
    pub(super) repeats: u64,
}

impl<C: Connector> Connection<C> {
    pub(super) fn new(connector: C, config: &SharedConfig) -> Self {
        Self {
            connector,
            observed: config.observed.clone(),
            session: None,
            suspect: None,
            request_timeout: config.timing.request_timeout,
            last_duration: Duration::ZERO,
            repeats: 0,
        }
    }

    /// Calls `send` with a session and `request`, repeatedly if necessary.
    pub(super) async fn request<R: Sync + ?Sized, T>(
        &mut self,
        request: &R,
        send: impl for<'a> Fn(&'a mut C::Session, &'a R) -> BoxFuture<'a, Result<T, AttemptError>>
        + Sync,
    ) -> Result<T, LogError> {
        let started_at = Instant::now();
        let mut attempts = 0;
        let longest = LOG_REQUEST_MAX.max(2 * self.request_timeout);
        let mut limit = (2 * self.last_duration).clamp(self.request_timeout, longest);
        loop {
            let result = match self.session().await {
                Ok((index, mut session)) => {
                    // This is set before the request, so that it stays set if the future is
                    // dropped.
                    self.suspect = Some(index);
                    let sent_at = Instant::now();
                    let result = within(limit, send(&mut session, request)).await;
                    if result.is_ok() {
                        self.session = Some((index, session));
                        self.suspect = None;
                        self.last_duration = sent_at.elapsed();
                    }
                    result
                }
                Err(failure) => Err(failure),
            };
            let cause = match result {
                Ok(response) => return Ok(response),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Transient(cause)) => cause,
            };

            attempts += 1;
            if attempts == LOG_REQUEST_ATTEMPTS || started_at.elapsed() >= longest {
                return Err(unavailable(cause));
            }

            tracing::debug!(cause, "repeating a request");
            self.repeats += 1;
            limit = longest;

            // The first repetition is immediate, because a new connection may be all that is
            // needed.
            if attempts > 1 {
                sleep(LOG_RETRY_PAUSE).await;
            }
        }
    }

    /// Makes the next request connect again.
    #[cfg(feature = "object-store")]
    pub(super) fn close(&mut self) {
        self.session = None;
    }

    /// Returns the idle session or a new one, with the index of its address.
    async fn session(&mut self) -> Result<(usize, C::Session), AttemptError> {
        // If another connection of this process has switched addresses, the idle session is
        // dropped. This saves waiting for a timeout at the old address.
        let current = self.observed.address();
        if let Some(session) = self.session.take().filter(|(index, _)| *index == current) {
            return Ok(session);
        }

        let addresses = self.connector.addresses();
        let connector = &self.connector;
        let search = Search {
            count: addresses.len(),
            first: if self.suspect == Some(current) { current + 1 } else { current },
            next_after: LOG_RETRY_PAUSE,
            repeat_for: LOG_REQUEST_MAX,
        };
        let found = search.run(
            |index| within(LOG_REQUEST_MAX, connector.connect(index)),
            |failure| matches!(failure, AttemptError::Transient(_)),
        );
        let (index, session) = found.await.map_err(|failures| combine(&addresses, failures))?;
        self.observed.set_address(index);
        Ok((index, session))
    }
}

/// Runs a request with a timeout, which counts as a transient failure.
async fn within<T>(
    limit: Duration,
    request: BoxFuture<'_, Result<T, AttemptError>>,
) -> Result<T, AttemptError> {
    let silence =
        |_| AttemptError::Transient(format!("no response within {limit:?}; {CHECK_ADDRESS}"));
    timeout(limit, request).await.map_err(silence)?
}

/// Merges the failures of all addresses. The result is transient if any of them is.
fn combine(addresses: &[String], failures: BTreeMap<usize, AttemptError>) -> AttemptError {
    let is_transient =
        failures.values().any(|failure| matches!(failure, AttemptError::Transient(_)));
    let mut causes = Vec::new();
    for (index, failure) in failures {
        match failure {
            AttemptError::Transient(cause) | AttemptError::Final(LogError::Unavailable(cause)) => {
                causes.push((&addresses[index], cause));
            }
            // Any other error concerns the log itself, so it is returned unchanged.
            AttemptError::Final(_) => return failure,
        }
    }

    let message = match &causes[..] {
        // A cause that all addresses have in common is reported only once.
        [(_, first), rest @ ..] if rest.iter().all(|(_, cause)| cause == first) => first.clone(),
        _ => {
            let messages: Vec<_> =
                causes.iter().map(|(address, cause)| format!("{address}: {cause}")).collect();
            messages.join(". ")
        }
    };
    if is_transient { AttemptError::Transient(message) } else { unavailable(message).into() }
}
