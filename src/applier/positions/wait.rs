//! Waits for a source position on behalf of a reader that asks the daemon.
//!
//! This gives read-your-writes: a client notes the source's WAL position after its commit, and
//! waits for that position before it reads the replica.

use super::poll_positions;
use crate::Inspector;
use crate::inspector::{LeaderView, NotLeader};
use crate::limits::{POSITIONS_FLUSH_AFTER, POSITIONS_POLL_INTERVAL, POSITIONS_WRITE_EVERY};
use crate::pull::StreamContext;
use std::sync::Arc;
use tokio::time::{Instant, sleep, sleep_until};
use untorn_api::leader::LeaderError;
use untorn_api::source::wal::Wal;
use untorn_core::pg_text::lsn::lsn;

/// Why a wait for a source position failed.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error(transparent)]
    Leader(#[from] LeaderError),
    #[error("the position does not specify a server; specify SERVER=LSN with one of {known:?}")]
    NoServer { known: Vec<String> },
    #[error("source server {server:?} does not exist; specify SERVER=LSN with one of {known:?}")]
    UnknownServer { server: String, known: Vec<String> },
    #[error("{server} is not a PostgreSQL server, and has no WAL positions")]
    NoWal { server: String },
    #[error(
        "the WAL of {server} ends at {}, before {}; specify the server that the position is from",
        lsn(*.end),
        lsn(*.position)
    )]
    BeyondWal { server: String, end: u64, position: u64 },
    #[error(
        "the replica did not reach {} of {server} in time; see untorn status, or raise --timeout",
        lsn(*.position)
    )]
    TimedOut { server: String, position: u64 },
}

impl Inspector {
    /// Waits until reads at `safe` and `latest` see every commit of a server up to a position. The
    /// name may be empty if there is only one server.
    ///
    /// # Errors
    /// The server does not exist or has not written that position, or the deadline has passed.
    pub async fn wait_for(
        &self,
        server: &str,
        position: u64,
        deadline: Instant,
    ) -> Result<(), WaitError> {
        let view = self.leader_view()?;
        let context = self.find_server(server)?;
        let server = context.name.clone();
        let Some(wal) = context.source.wal() else { return Err(WaitError::NoWal { server }) };

        let visible = view.leader.pace.suspended(until_visible(view, &context.name, position));
        tokio::select! {
            biased;
            result = visible => Ok(result?),
            end = wal_ends_before(wal, position) => {
                Err(WaitError::BeyondWal { server, end, position })
            }
            () = sleep_until(deadline) => Err(WaitError::TimedOut { server, position }),
        }
    }

    /// Returns the stream with this name, or the only stream if the name is empty.
    fn find_server(&self, server: &str) -> Result<Arc<StreamContext>, WaitError> {
        let is_only = server.is_empty() && self.streams.iter().count() == 1;
        let found = self.streams.iter().find(|context| is_only || context.name == server);
        if let Some(context) = found {
            return Ok(context);
        }

        let known = self.streams.iter().map(|context| context.name.clone()).collect();
        if server.is_empty() {
            Err(WaitError::NoServer { known })
        } else {
            Err(WaitError::UnknownServer { server: server.to_owned(), known })
        }
    }
}

/// Waits until the leader has a read point that includes a server's WAL up to `position`, and then
/// until readers see that point.
pub(super) async fn until_visible(
    view: &LeaderView,
    name: &str,
    position: u64,
) -> Result<(), LeaderError> {
    let started_at = Instant::now();
    let point = loop {
        let (polled, pause) = poll_positions(&view.leader).await?;
        if let Some(polled) = polled
            && polled.positions.get(name) >= Some(&position)
        {
            break polled.point;
        }

        // Polls get rarer over time, because many readers may be waiting during an outage.
        let backoff = (started_at.elapsed() / 20).min(POSITIONS_WRITE_EVERY);
        sleep(pause + backoff).await;
    };

    // The commits are decided now, but the replica may not have applied them yet.
    let is_readable = || {
        view.reader.safe().is_ok_and(|safe| safe.time >= point.time)
            && view.reader.is_visible(point.position)
    };
    while !is_readable() {
        sleep(POSITIONS_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Makes the server flush its WAL if the wait takes long. Returns the end of the WAL if that is
/// before the position, and otherwise never returns.
///
/// A stream receives only flushed WAL, and the position of an asynchronous commit may not be
/// flushed yet.
async fn wal_ends_before(wal: &dyn Wal, position: u64) -> u64 {
    loop {
        sleep(POSITIONS_FLUSH_AFTER).await;
        match wal.flush().await {
            Ok(end) if end < position => return end,
            Ok(_) => return std::future::pending().await,
            // The stream reports the server's problem.
            Err(_) => sleep(POSITIONS_WRITE_EVERY).await,
        }
    }
}
