//! The operations of a PostgreSQL source that backup cuts and promotions need. Positions in this
//! module are LSNs in the server's WAL.

use super::SourceError;
use crate::promotion::{SequenceValue, UnsentData};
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

/// The operations that only a PostgreSQL source supports.
#[async_trait]
pub trait Wal: Send + Sync {
    /// Writes a record after everything that has committed. The stream will pass it.
    async fn write_point(&self) -> Result<WalPoint, SourceError>;

    /// Returns the current end of the WAL. The stream will reach it, even on an idle server.
    async fn flush(&self) -> Result<u64, SourceError>;

    /// Returns the current values of the database's sequences, which the stream does not carry.
    async fn sequences(&self) -> Result<Vec<SequenceValue>, SourceError>;

    /// Lists the data that no publication can cover.
    async fn unsent(&self) -> Result<UnsentData, SourceError>;

    /// Describes the other data in the database that the publication does not cover.
    async fn unpublished(&self) -> Result<Vec<String>, SourceError>;

    /// Returns the roles of the other clients that are connected to the database.
    async fn other_clients(&self) -> Result<Vec<String>, SourceError>;

    /// Fails with a remedy if [`Self::wait_for_archive`] could wait forever.
    async fn check_archiving(&self) -> Result<(), SourceError>;

    /// Waits until the WAL is archived up to `point`.
    async fn wait_for_archive(
        &self,
        point: &WalPoint,
        deadline: Instant,
    ) -> Result<(), SourceError>;
}
