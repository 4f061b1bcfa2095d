//! The admin API, through which a daemon exposes its state and its rows. One model ([`status`],
//! [`explain`]) is served over gRPC and HTTP on a single port ([`server`]) and read by the command
//! line ([`client`]).
//!
//! The server reaches the applier only through [`Inspect`].

mod changes;
pub mod client;
pub mod connect;
pub mod elected;
pub mod explain;
mod gauges;
pub mod health;
pub mod history;
pub mod inspected;
pub mod installation;
pub mod local;
pub mod notices;
mod page;
pub mod replication;
#[cfg(any(test, feature = "testing"))]
pub mod sample_status;
pub mod scan;
pub mod screen;
pub mod server;
pub mod status;
mod status_text;
pub mod summary;
mod table;
pub mod top;
pub mod verify;
mod wal;
mod wire;

use async_trait::async_trait;
use explain::Explanation;
use futures::stream::BoxStream;
use scan::{Scan, ScanAt, ScanError};
use status::Status;
pub use untorn_api::tablet::Trimmed;
use untorn_applier::local::LocalTables;
use untorn_applier::{Inspector, Retried, Skipped};
use untorn_core::local::{LocalError, Reason};
use verify::{Event, VerifyError};

/// The output format of a command.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// JSON, for scripts.
    Json,
}

/// Why a recopy request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecopyError {
    /// Nothing has that name, or this daemon makes no copies.
    #[error("{0}")]
    Refused(String),
    /// Another process is the leader, or the leader has exited.
    #[error("{0}")]
    NotLeader(String),
}

/// The queries and commands that a running daemon supports. Every call is answered from the
/// process's own state, without waiting for a server.
#[async_trait]
pub trait Inspect: Send + Sync + 'static {
    /// Returns the daemon's current status.
    async fn status(&self) -> Status;

    /// Checks whether the process is ready, and returns the text for the readiness probe.
    ///
    /// # Errors
    /// Describes why the process is not ready.
    async fn readiness(&self) -> Result<String, String> {
        let status = self.status().await;
        if status.ready { Ok(status.readiness()) } else { Err(status.readiness()) }
    }

    /// Updates this process's gauges. Called on every metrics scrape.
    async fn set_gauges(&self) {
        gauges::set(&self.status().await);
    }

    /// Returns the bytes of WAL that source servers retain for each stream that this process pulls,
    /// if they report it.
    fn wal_retained(&self) -> Vec<(String, u64)> {
        Vec::new()
    }

    /// Returns where to send queries about transactions and streams, if this process cannot answer
    /// them.
    fn redirect(&self) -> Option<String> {
        None
    }

    /// Explains every transaction that matches `transaction`, which is untorn's ID, the source's
    /// ID, or `tablet:xid`. Empty if none matches.
    async fn explain(&self, transaction: &str) -> Vec<Explanation>;

    /// Returns the transactions that have waited longest to commit, oldest first, up to
    /// [`WAITING_LISTED`](untorn_core::limits::WAITING_LISTED).
    async fn waiting(&self) -> Vec<Explanation>;

    /// Scans all rows of a table at a single read point, which is fixed before this returns.
    async fn scan(&self, table: &str, at: ScanAt) -> Result<Scan, ScanError>;

    /// Returns a handle to the applier, for calls that wait for its servers.
    ///
    /// # Errors
    /// Explains why this process has no applier.
    fn applier(&self) -> Result<Inspector, String> {
        Err("this process does not replicate".into())
    }

    /// Returns the handle for transactions over replicated and local tables.
    ///
    /// # Errors
    /// Explains why this process does not offer them.
    fn local_tables(&self) -> Result<LocalTables, LocalError> {
        self.applier().map_err(|reason| Reason::Unavailable.error(reason))?.local_tables()
    }

    /// Garbage-collects old row versions of local tables now.
    async fn trim(&self) -> Result<Trimmed, String> {
        async { self.local_tables()?.trim().await }.await.map_err(|error| error.to_string())
    }

    /// Skips a transaction that the replica rejects.
    ///
    /// # Errors
    /// The replica is not rejecting that transaction.
    async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        Err(format!("{transaction} was not rejected: this process does not replicate"))
    }

    /// Immediately retries everything that is waiting or stopped, and returns the names.
    async fn retry(&self) -> Retried {
        Retried::default()
    }

    /// Requests a recopy of currently visible data: of one source tablet, of one table on all
    /// source tablets, or of one table on one source tablet; with neither, a rebuild.
    /// Returns the requested copies as
    /// (source tablet, table) pairs.
    async fn recopy(
        &self,
        _tablet: Option<&str>,
        _table: Option<&str>,
    ) -> Result<Vec<(String, String)>, RecopyError> {
        Err(RecopyError::Refused("this process does not replicate".into()))
    }

    /// Returns the names of the tables that can be compared with their sources.
    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError>;

    /// Compares a table with its sources. The last event is the result.
    fn verify(&self, table: &str) -> BoxStream<'static, Result<Event, VerifyError>>;
}
