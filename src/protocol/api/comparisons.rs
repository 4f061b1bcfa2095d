//! What a PostgreSQL replica offers to the continuous check, to online repairs and to backfills.
//!
//! The daemon compares a table range by range, and proves each difference under a watch (see
//! [`untorn_core::ranges::proof`]). The replica remembers how far each table has come, and writes
//! the repairs between two groups of transactions.

use crate::tablet::Result;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;
use untorn_core::ranges::proof::Watch;
use untorn_core::record::{Cell, Key, LogPosition, SourceTabletId, TableId, TableSchema};

/// One table's row in `untorn.comparisons`. A *pass* compares all of the table's ranges.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Comparison {
    pub table: TableId,
    pub name: String,
    /// A copy or an operator's request increases it, and so invalidates the work in progress.
    pub generation: i64,
    /// When the last complete pass began.
    pub compared_at: Option<SystemTime>,
    /// The position of the table's last copy or migration before that pass.
    pub changed_at: LogPosition,
    /// The number of rows that are known to differ, and a description of some.
    pub differing: u64,
    pub examples: Vec<String>,
    /// Whether an operator has accepted differences since the table's last copy.
    pub is_accepted: bool,
    pub needs_repair: bool,
    /// Where the pass in progress continues. Only the daemon interprets it.
    pub resume: Option<String>,
    /// Why the table is not compared, or how its repair is going.
    pub note: Option<String>,
}

/// One source's rows of a table that have yet to get their values in new columns. It is a row of
/// `untorn.backfills`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backfill {
    pub table: TableId,
    pub stream: SourceTabletId,
    pub name: String,
    pub columns: Vec<String>,
    /// The position of the last alteration of those columns, which invalidates the range in progress.
    pub position: LogPosition,
    /// Where it continues. Only the daemon interprets it.
    pub resume: Option<String>,
    /// How it is going.
    pub note: Option<String>,
    /// When the replica's server had started. After a crash or a failover, it may lack the values that
    /// were written since this row was read.
    pub server_start: String,
}

impl std::fmt::Display for Backfill {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let noun = if self.columns.len() == 1 { "column" } else { "columns" };
        write!(formatter, "backfilling {noun} {}", self.columns.join(", "))?;
        self.note.iter().try_for_each(|note| write!(formatter, "; {note}"))
    }
}

/// What a repair writes, with the names of the columns for which its rows have values.
#[derive(Clone, Copy)]
pub enum Written<'a> {
    Rows(&'a [String]),
    /// Only these columns of existing rows.
    Columns(&'a [String]),
}

/// A watch on some of a table's keys. It ends when this value is dropped.
pub struct Watched {
    pub table: TableSchema,
    /// A position that the replica had reached when the watch began.
    pub since: LogPosition,
    pub watch: Arc<Mutex<Watch>>,
}

/// Why a table cannot be compared or repaired in this way, as the end of a sentence.
pub type Cause = String;

/// What the replica should have under a key.
pub struct RepairedRow {
    pub key: Key,
    /// The name of its source server and its values, or `None` if no source has the key.
    pub row: Option<(String, Vec<Cell>)>,
}

/// The result of [`Comparisons::repair`].
pub enum Repaired {
    /// These keys were busy. All others have been written.
    AllBut(Vec<Key>),
    /// Nothing was written, because another row has one of the unique values.
    Conflict,
    /// Nothing was written, and only a copy can repair the table.
    Impossible(Cause),
}

#[async_trait]
pub trait Comparisons: Send + Sync {
    async fn load(&self) -> Result<Vec<Comparison>>;

    /// Stores a row, unless it has a newer generation by now. Returns whether it was stored.
    async fn save(&self, comparison: &Comparison) -> Result<bool>;

    /// Stores a backfill's progress, or ends it. Does nothing if its columns were altered, or the
    /// server has restarted, since it was read.
    async fn save_backfill(&self, backfill: &Backfill, is_finished: bool) -> Result;

    /// Durably requests a repair. Returns why not, if the table had better be copied.
    async fn request_repair(&self, table: &TableSchema) -> Result<Option<Cause>>;

    /// Deletes all rows of these tables in one transaction. No stream may provide them any more.
    async fn empty_tables(&self, names: &BTreeSet<String>) -> Result;

    /// Returns a table's size in bytes.
    async fn size(&self, table: &TableSchema) -> Result<u64>;

    /// Begins to watch these keys, whose values are in the order of `table`'s columns.
    async fn watch(&self, table: &TableSchema, keys: &[Key]) -> Result<Result<Watched, Cause>>;

    /// Interrupts a watch if its table may have changed in any other way than by the streams' writes.
    async fn confirm(&self, watched: &Watched) -> Result;

    /// Confirms a watch, and in one transaction writes the rows whose keys are not busy.
    async fn repair(
        &self,
        watched: &Watched,
        written: Written<'_>,
        rows: &[RepairedRow],
    ) -> Result<Repaired>;
}
