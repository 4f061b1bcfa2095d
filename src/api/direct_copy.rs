//! Direct copies: the output of a source's COPY goes to the replica's COPY without being decoded.
//!
//! The applier asks `DirectCopies` whether the replica accepts a table this way. If so, it moves
//! the bytes from the source's `RawReader`s to the replica's `RawWriter`. Otherwise the rows are
//! decoded and sent with `TabletLeader::copy_rows`.

use crate::source::SourceError;
use crate::tablet::{CopyBatch, Result};
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeSet;
use tokio::sync::watch;
use untorn_core::definition::column_types::ColumnTypes;
use untorn_core::record::{LogPosition, TableSchema};

/// How the rows of a direct copy are encoded.
#[derive(Clone)]
pub struct RawFormat {
    /// For each column, a built-in type that preserves its text.
    pub types: Vec<String>,
    /// Whether the rows use COPY's binary format instead of its text format.
    pub is_binary: bool,
    /// The types that the columns have at the source.
    pub exact_types: ColumnTypes,
}

/// A table that is being read.
pub struct RawCopy {
    pub schema: TableSchema,
    pub format: RawFormat,
    /// The readers of the table's ranges, each with its own connection. Every row is in exactly one
    /// range.
    pub ranges: Vec<Box<dyn RawReader>>,
}

/// The source's end of a direct copy, for one range of a table.
#[async_trait]
pub trait RawReader: Send {
    /// Returns about this many bytes of complete rows, without the format's header and trailer.
    /// Returns `None` after the last row.
    async fn next_raw(&mut self, bytes: usize) -> Result<Option<Bytes>, SourceError>;
}

/// The tables whose copies were lost, each with the position at which they were to become visible.
pub type LostCopies = BTreeSet<(String, LogPosition)>;

/// A replica that can take the output of a source's COPY as it is.
#[async_trait]
pub trait DirectCopies: Send + Sync {
    /// Whether to copy a table of this size directly.
    async fn accepts(&self, table: &str, bytes: u64) -> bool;

    /// Begins a copy. `copy` has no rows, and gives the stream, the table's schema and the base
    /// time.
    ///
    /// `named` is the batch's schema under the replica's names.
    async fn begin(
        &self,
        copy: CopyBatch,
        named: &TableSchema,
        format: RawFormat,
    ) -> Result<Box<dyn RawWriter + '_>>;

    /// Subscribes to the tables whose direct copies were lost. Readers stay at the last consistent
    /// point until the owner has copied these tables again.
    fn lost(&self) -> watch::Receiver<LostCopies>;
}

/// The replica's end of a direct copy. After any error, the copy must be restarted with a new base.
#[async_trait]
pub trait RawWriter: Send + Sync {
    /// Writes complete rows, and returns their number. It may be called concurrently.
    async fn write(&self, rows: Bytes) -> Result<u64>;

    /// Completes the copy, as the last [`CopyBatch`] does for an ordinary one. `rows` is the total
    /// number of rows written.
    async fn finish(&self, rows: u64) -> Result;
}
