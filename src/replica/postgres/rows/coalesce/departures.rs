//! Tells a row that one transaction moves between source servers from a duplicate key, in a table
//! that [has only one row for a key](crate::tables::info::TableInfo::may_overwrite_rows).
//!
//! Both begin with an insert of a key that the table has. Only a move also deletes it in another
//! stream, perhaps in a later run. So such transactions are read in full before they are written.

use crate::tables::info::TableCache;
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use untorn_core::record::{Key, SourceTabletId, TableId};
use untorn_store::format::{StoredOp, StoredWrite};
use untorn_store::staging::StagedWrites;

/// One stream's row in one decision's transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct RowOfStream {
    pub(super) decision: usize,
    pub(super) table: TableId,
    pub(super) stream: SourceTabletId,
    pub(super) key: Key,
}

impl RowOfStream {
    pub(super) fn of(decision: usize, stream: SourceTabletId, write: &StoredWrite<'_>) -> Self {
        Self { decision, table: write.table, stream, key: Key(Bytes::copy_from_slice(write.key.0)) }
    }
}

#[derive(Clone, Debug)]
struct History {
    /// Whether the row existed before the transaction, and no insert has taken its place yet.
    can_be_replaced: bool,
    /// Whether the transaction's last write deletes it.
    is_deleted: bool,
}

/// The rows that transactions over several streams have yet to delete.
#[derive(Clone, Default, Debug)]
pub struct Departures {
    /// The tables whose rows are listed.
    pub tables: BTreeSet<TableId>,
    pub(super) streams: BTreeSet<SourceTabletId>,
    rows: FxHashMap<RowOfStream, History>,
}

impl Departures {
    /// Returns an empty list for those cached tables that need one.
    #[must_use]
    pub fn new(cache: &TableCache) -> Self {
        let infos = cache.values().filter(|info| info.may_overwrite_rows());
        Self { tables: infos.map(|info| info.schema.table).collect(), ..Self::default() }
    }

    /// Adds the next writes of a transaction.
    pub fn add(&mut self, item: &StagedWrites<'_>) {
        self.streams.insert(item.stream);
        for write in &item.writes {
            if !self.tables.contains(&write.table) {
                continue;
            }
            let is_new =
                matches!(write.op, StoredOp::Insert(_) | StoredOp::Fill { from: Some(_), .. });
            let first = History { can_be_replaced: !is_new, is_deleted: false };
            let row = RowOfStream::of(item.decision, item.stream, write);
            self.rows.entry(row).or_insert(first).is_deleted = write.is_delete();
        }
    }

    pub(super) fn will_delete(&self, row: &RowOfStream) -> bool {
        self.rows.get(row).is_some_and(|history| history.is_deleted)
    }

    /// Lets an insert take the place of a row that will be deleted. That succeeds only once.
    pub(super) fn replace(&mut self, row: &RowOfStream) -> bool {
        match self.rows.get_mut(row) {
            Some(history) if history.is_deleted => std::mem::take(&mut history.can_be_replaced),
            _ => false,
        }
    }

    /// Forgets a row whose delete precedes all further inserts.
    pub(super) fn remove(&mut self, row: &RowOfStream) {
        self.rows.remove(row);
    }
}
