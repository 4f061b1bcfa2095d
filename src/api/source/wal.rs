//! A source whose positions are those of a PostgreSQL server's WAL.

use super::SourceError;
use async_trait::async_trait;
use tokio::time::Instant;

/// The end of a flushed WAL record, and the server that it belongs to.
#[derive(Clone, Debug)]
pub struct WalPoint {
    pub position: u64,
    pub system_identifier: i64,
    pub timeline: u32,
    pub database: String,
    pub database_oid: u32,
    /// Identifies the running server. Equal for all of its databases.
    pub cluster: String,
}

#[async_trait]
pub trait Wal: Send + Sync {
    /// Writes a record after everything that has committed. The stream will pass it.
    async fn write_point(&self) -> Result<WalPoint, SourceError>;

    /// Returns the current end of the WAL. The stream will reach it, even on an idle server.
    async fn flush(&self) -> Result<u64, SourceError>;

    /// Fails with a remedy if [`Self::wait_for_archive`] could wait forever.
    async fn check_archiving(&self) -> Result<(), SourceError>;

    /// Waits until the WAL is archived up to `point`.
    async fn wait_for_archive(
        &self,
        point: &WalPoint,
        deadline: Instant,
    ) -> Result<(), SourceError>;
}
