//! The tables as the console reads and writes them. Values are PostgreSQL's text forms.

use super::error::Result;
use crate::admin::scan::ScanAt;
pub use crate::local::Savepoint;
use crate::record::{HybridTime, Key, TableId};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use std::sync::Arc;

/// The table of one's own in which the engine keeps its sequences. It is not listed.
pub const SEQUENCES: &str = "untorn_sequences";

/// One value a column; `None` is NULL.
pub type Values = Vec<Option<Bytes>>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    pub id: TableId,
    pub schema: String,
    pub name: String,
    pub columns: Vec<TableColumn>,
    /// A table of one's own; else a source brings it, and it refuses writes.
    pub is_local: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableColumn {
    pub name: String,
    /// PostgreSQL's name of the type: `int8`, `_text`. In a table of one's own with its modifier: `numeric(12,2)`, `varchar(20)`.
    pub type_name: String,
    /// Whether it is part of the key. A table may have none.
    pub key: bool,
    pub not_null: bool,
    /// An expression in SQL.
    pub default: Option<String>,
}

/// A run of a table's rows, with the columns that were asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    pub rows: usize,
    /// What [`Change`] names each row by: of a table of one's own, where they were asked for.
    pub keys: Vec<Key>,
    pub columns: Vec<TextColumn>,
}

/// The values of one column, one behind the other, as Arrow has them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TextColumn {
    pub text: Vec<u8>,
    /// Where each value ends in `text`.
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

/// A write to a table of one's own. Values are checked against their types, in any spelling that PostgreSQL reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Refused (23505) where the key has a row.
    Insert(Values),
    /// Replaces the row that has its key, if there is one.
    Put(Values),
    /// Replaces the row of this key. The values may give it another key, which must be free.
    Update(Key, Values),
    Delete(Key),
}

/// What a subscriber hears: all rows, then whole transactions in commit order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Update {
    /// Rows that the table has at the subscription's first time.
    Rows { time: HybridTime, rows: Vec<Values> },
    /// What one transaction changed in the table.
    Transaction { time: HybridTime, changes: Vec<RowChange> },
    /// Everything at or below this time was told.
    Progress(HybridTime),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RowChange {
    /// The row is this now.
    Upsert(Values),
    /// The row is gone. Only its key's columns are filled; all of them in a table without a key.
    Delete(Values),
}

/// The replica, with the tables of one's own.
#[async_trait]
pub trait Database: Send + Sync {
    /// The schema of the tables of one's own.
    fn local_schema(&self) -> String;

    /// Every table, as it is now.
    fn tables(&self) -> Vec<Arc<Table>>;

    fn table(&self, schema: &str, name: &str) -> Option<Arc<Table>>;

    /// Fixes what a transaction sees: replicated tables at this read point, tables of one's own as they are now, or at the
    /// time if one is named. It is quick, and a transaction that is dropped is rolled back.
    fn begin(&self, at: ScanAt) -> Result<Arc<dyn Transaction>>;

    /// Takes effect at once, outside of every transaction. 42P07 where the table exists.
    async fn create_table(&self, name: &str, columns: Vec<TableColumn>) -> Result;

    /// As [`Self::create_table`].
    async fn drop_table(&self, table: &Table) -> Result;

    /// Ends with an error when the subscriber falls too far behind, or the table is copied again or dropped.
    async fn subscribe(&self, table: &Table, with_rows: bool) -> Result<BoxStream<'static, Result<Update>>>;
}

/// One moment of all tables, with the transaction's own writes on top.
#[async_trait]
pub trait Transaction: Send + Sync {
    /// The columns at these places, which rise, of all rows. Rows come in no order. Writes that follow the call are not seen.
    fn scan(&self, table: &Table, columns: &[usize], with_keys: bool) -> Result<Pages>;

    /// The row whose key columns have these values, in the order of the table's columns. In a replicated table they must be spelled
    /// as PostgreSQL prints them.
    async fn get(&self, table: &Table, key: &[Bytes]) -> Result<Option<(Key, Values)>>;

    /// All of them, or none. 40001 is a conflict, which ends the transaction.
    async fn write(&self, table: &Table, changes: Vec<Change>) -> Result;

    fn savepoint(&self) -> Savepoint;

    /// Takes back the writes after a savepoint. The transaction goes on as the answer: a cancelled statement that still holds this one
    /// writes nothing any more.
    async fn roll_back_to(&self, savepoint: Savepoint) -> Result<Arc<dyn Transaction>>;

    async fn commit(&self) -> Result;
}
