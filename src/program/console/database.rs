//! The console's interface for reading and writing tables. Values are in PostgreSQL's text format.
//!
//! Sessions and the SQL engine use these traits, and the module `replica` implements them. A
//! *replicated* table comes from a source, and is read-only. A *local* table exists only in the
//! replica, and clients may write to it. Five-character codes such as 23505 are SQLSTATEs.

use super::error::Result;
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use std::sync::Arc;
use tokio::sync::watch;
use untorn_control::admin::scan::ScanAt;
pub use untorn_core::local::Savepoint;
use untorn_core::record::{HybridTime, Key, TableId};

/// The local table in which the engine stores its sequences. It is omitted from table listings.
pub const SEQUENCES: &str = "untorn_sequences";

/// One value per column; `None` is NULL.
pub type Values = Vec<Option<Bytes>>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    pub id: TableId,
    pub schema: String,
    pub name: String,
    pub columns: Vec<TableColumn>,
    /// Whether this is a local table. Otherwise it is replicated from a source, and rejects writes.
    pub is_local: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableColumn {
    pub name: String,
    /// PostgreSQL's name for the type: `int8`, `_text`. In a local table it includes the type
    /// modifier: `numeric(12,2)`, `varchar(20)`.
    pub type_name: String,
    /// Whether the column is part of the key. A table may have no key.
    pub key: bool,
    pub not_null: bool,
    /// The default value, as an SQL expression.
    pub default: Option<String>,
}

/// A batch of a table's rows, with only the requested columns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The number of rows, which is known even if no column was requested.
    pub rows: usize,
    /// The keys by which a [`Change`] identifies each row. Filled only for a local table, and only
    /// on request.
    pub keys: Vec<Key>,
    pub columns: Vec<TextColumn>,
}

/// The values of one column, stored contiguously as in Arrow.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TextColumn {
    pub text: Vec<u8>,
    /// The end offset of each value in `text`.
    pub ends: Vec<usize>,
    pub is_null: Vec<bool>,
}

impl TextColumn {
    #[inline]
    pub fn push(&mut self, value: Option<&[u8]>) {
        self.text.extend_from_slice(value.unwrap_or_default());
        self.ends.push(self.text.len());
        self.is_null.push(value.is_none());
    }

    pub fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let starts = std::iter::once(&0).chain(&self.ends);
        let values = starts.zip(&self.ends).map(|(start, end)| &self.text[*start..*end]);
        values.zip(&self.is_null).map(|(value, is_null)| (!is_null).then_some(value))
    }
}

pub type Pages = BoxStream<'static, Result<Page>>;

/// A write to a local table. Values are checked against their types, and may use any input syntax
/// that PostgreSQL accepts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Fails with 23505 if a row with this key exists.
    Insert(Values),
    /// Inserts the row, replacing any existing row with the same key.
    Put(Values),
    /// Replaces the row with this key. The new values may change the key, which must then be
    /// unused.
    Update(Key, Values),
    Delete(Key),
}

/// An event of a subscription: first the table's existing rows, then complete transactions in
/// commit order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Update {
    /// Rows of the table's snapshot at the subscription's start time.
    Rows { time: HybridTime, rows: Vec<Values> },
    /// What one transaction changed in the table.
    Transaction { time: HybridTime, changes: Vec<RowChange> },
    /// Every change at or before this time has been delivered.
    Progress(HybridTime),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RowChange {
    /// The row's new contents.
    Upsert(Values),
    /// The row was deleted. Only the key columns are filled, or all columns if the table has no
    /// key.
    Delete(Values),
}

/// The replica, including its local tables.
#[async_trait]
pub trait Database: Send + Sync {
    /// Returns the schema that contains the local tables.
    fn local_schema(&self) -> String;

    /// Returns the current definitions of all tables.
    fn tables(&self) -> Vec<Arc<Table>>;

    fn table(&self, schema: &str, name: &str) -> Option<Arc<Table>>;

    /// Subscribes to the time at which a source's catalog was last found to have changed.
    fn catalog_changes(&self) -> watch::Receiver<HybridTime>;

    /// Begins a transaction and fixes its snapshot: replicated tables are read at `at`, and local
    /// tables as they are now, or at `at` if that is an explicit time. The call is cheap. Dropping
    /// the transaction rolls it back.
    fn begin(&self, at: ScanAt) -> Result<Arc<dyn Transaction>>;

    /// Creates a local table immediately, outside any transaction. Fails with 42P07 if the table
    /// exists.
    async fn create_table(&self, name: &str, columns: Vec<TableColumn>) -> Result;

    /// Drops a local table. Like [`Self::create_table`], it takes effect immediately.
    async fn drop_table(&self, table: &Table) -> Result;

    /// Subscribes to a table's changes. The stream ends with an error if the subscriber lags too
    /// far behind, or the table is recopied or dropped.
    async fn subscribe(
        &self,
        table: &Table,
        with_rows: bool,
    ) -> Result<BoxStream<'static, Result<Update>>>;
}

/// A snapshot of all tables, plus the transaction's own writes.
#[async_trait]
pub trait Transaction: Send + Sync {
    /// Scans all rows, in no particular order, and returns the columns at the given ascending
    /// indexes. The scan does not see writes made after this call.
    fn scan(&self, table: &Table, columns: &[usize], with_keys: bool) -> Result<Pages>;

    /// Returns the row whose key columns have these values, given in the table's column order. For
    /// a replicated table the values must be formatted exactly as PostgreSQL outputs them.
    async fn get(&self, table: &Table, key: &[Bytes]) -> Result<Option<(Key, Values)>>;

    /// Applies all changes or none. A write conflict fails with 40001 and aborts the transaction.
    async fn write(&self, table: &Table, changes: Vec<Change>) -> Result;

    /// Marks the writes so far, so that `roll_back_to` can undo later ones.
    fn savepoint(&self) -> Savepoint;

    /// Undoes the writes made after a savepoint, and returns the handle with which the transaction
    /// continues. This handle is invalidated, so a canceled statement that still holds it can no
    /// longer write.
    async fn roll_back_to(&self, savepoint: Savepoint) -> Result<Arc<dyn Transaction>>;

    async fn commit(&self) -> Result;
}
