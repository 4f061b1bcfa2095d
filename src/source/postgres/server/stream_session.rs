//! Opens and closes the SQL session in which a stream looks up its tables.
//!
//! It is separate from the source's cached session, so that neither waits for the other's queries.
//! An idle stream closes it. The server may have no connection left when the stream needs it again,
//! and the stream then borrows the cached one.

use super::failover::ServerIdentity;
use super::session::SourceSessions;
use crate::limits::{BORROW_SESSION_POLL, STREAM_SESSION_IDLE};
use crate::postgres::error::{SourceFailure, transient};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use untorn_api::source::SourceError;
use untorn_pg_client::{Sql, Target};

/// A source's session for recurring queries, and the identity of its server.
pub type CachedSession = Arc<Mutex<Option<(Sql, ServerIdentity)>>>;

/// A session, and the identity with which it was cached if it is borrowed.
type Opened = (Sql, Option<ServerIdentity>);

/// Manages a stream's SQL session. The stream holds the session itself.
pub struct StreamSessions {
    target: Target,
    /// The server that the stream is read from.
    server: ServerIdentity,
    cached: CachedSession,
    /// The login in progress. It is kept because the stream's calls are canceled and repeated more
    /// often than a distant server takes to log in.
    opening: Option<BoxFuture<'static, Result<Opened, SourceError>>>,
    /// The identity with which the stream's session was cached, if the session is borrowed.
    borrowed: Option<ServerIdentity>,
    /// Whether the stream has been active since `active_at`. Reading the clock for every row would
    /// cost too much.
    has_received: bool,
    active_at: Instant,
}

impl StreamSessions {
    #[must_use]
    pub fn new(target: Target, server: ServerIdentity, cached: CachedSession) -> Self {
        Self {
            target,
            server,
            cached,
            opening: None,
            borrowed: None,
            has_received: false,
            active_at: Instant::now(),
        }
    }

    /// Returns a session on the stream's server. May be canceled and repeated.
    pub async fn open(&mut self) -> Result<Sql, SourceError> {
        let Self { target, server, cached, opening, .. } = self;
        let start = || connect_or_borrow(target.clone(), server.clone(), cached.clone()).boxed();
        let opened = opening.get_or_insert_with(start).await;
        self.opening = None;
        let (sql, borrowed) = opened?;
        self.borrowed = borrowed;
        self.has_received = true;
        Ok(sql)
    }

    /// Records that the stream has received more than a keepalive.
    pub fn note_received(&mut self) {
        self.has_received = true;
    }

    /// Returns a borrowed session to the source, or closes the stream's own session if the stream
    /// is idle. The caller must have no unfinished query.
    pub fn release(&mut self, sql: &mut Option<Sql>) {
        if std::mem::take(&mut self.has_received) {
            self.active_at = Instant::now();
        }
        if self.borrowed.is_some()
            && let Ok(mut cached) = self.cached.try_lock()
        {
            let identity = self.borrowed.take();
            // If the source has opened another one meanwhile, the stream keeps this one.
            if cached.is_none() {
                *cached = sql.take().zip(identity);
            }
        }
        if self.borrowed.is_none() && self.active_at.elapsed() >= STREAM_SESSION_IDLE {
            *sql = None;
        }
    }
}

/// Opens a session, or else takes the source's cached one. If neither works, returns the error from
/// connecting.
async fn connect_or_borrow(
    target: Target,
    server: ServerIdentity,
    cached: CachedSession,
) -> Result<Opened, SourceError> {
    let error = match connect(&target, &server).await {
        Ok(sql) => return Ok((sql, None)),
        Err(error) => error,
    };
    // The lock is polled instead of awaited. This future is suspended between the stream's calls,
    // and a suspended waiter in the lock's queue would block the source.
    let deadline = Instant::now() + STREAM_SESSION_IDLE;
    while Instant::now() < deadline {
        if let Ok(mut cached) = cached.try_lock() {
            let usable =
                cached.take_if(|(sql, identity)| sql.is_alive() && server.is_same_server(identity));
            return usable.map(|(sql, identity)| (sql, Some(identity))).ok_or(error);
        }
        sleep(BORROW_SESSION_POLL).await;
    }
    Err(error)
}

async fn connect(target: &Target, server: &ServerIdentity) -> Result<Sql, SourceError> {
    let label = target.label();
    let mut sql = target.session().await?;
    let identity =
        ServerIdentity::query(&mut sql).await.map_err(|failure| failure.to_source_error(&label))?;
    // After a failover, the stream may still be connected to the old primary.
    if !server.is_same_server(&identity) {
        let message = format!(
            "connected to a different server than the stream follows: {identity} instead of \
             {server}"
        );
        return Err(transient(&label, message));
    }
    Ok(sql)
}
