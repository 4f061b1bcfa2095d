//! Direct copies: the output of a source's COPY goes to the replica's COPY without being decoded.

use crate::source::SourceError;
use crate::tablet::{CopyBatch, Result};
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeSet;
use tokio::sync::watch;
use untorn_core::definition::column_types::ColumnTypes;
use untorn_core::record::{LogPosition, TableSchema};

#[derive(Clone)]
pub struct RawFormat {
    /// For each column, a built-in type that preserves its text.
    pub types: Vec<String>,
    pub is_binary: bool,
    /// The types that the columns have at the source.
    pub exact_types: ColumnTypes,
}

/// A table that is being read.
pub struct RawCopy {
    pub schema: TableSchema,
    pub format: RawFormat,
    /// Each row is in exactly one of these. They have their own connections.
    pub ranges: Vec<Box<dyn RawReader>>,
}

#[async_trait]
pub trait RawReader: Send {
    /// Returns complete rows without the format's header and trailer, or `None` after the last.
    async fn next_raw(&mut self) -> Result<Option<Bytes>, SourceError>;
}

/// The tables whose copies were lost, each with the position at which they were to become visible.
pub type LostCopies = BTreeSet<(String, LogPosition)>;

#[async_trait]
pub trait DirectCopies: Send + Sync {
    /// Whether to copy a table of this size directly.
    async fn accepts(&self, table: &str, bytes: u64) -> bool;

    /// Begins the copy that an empty first batch describes.
    async fn begin(&self, copy: CopyBatch, format: RawFormat) -> Result<Box<dyn RawWriter + '_>>;

    /// Readers stay at the last consistent point until the owner has copied these tables again.
    fn lost(&self) -> watch::Receiver<LostCopies>;
}

/// After any error, the copy must be restarted with a new base.
#[async_trait]
pub trait RawWriter: Send + Sync {
    /// Returns the number of rows. May be called concurrently.
    async fn write(&self, rows: Bytes) -> Result<u64>;

    /// Takes the place of the last batch. `rows` is the total.
    async fn finish(&self, rows: u64) -> Result;
}
