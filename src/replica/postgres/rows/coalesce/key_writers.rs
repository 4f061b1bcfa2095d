//! Keeps a row that one transaction moves between source servers.
//!
//! Such a transaction deletes a key in one stream and inserts it in another. If the inserting
//! stream is processed first, the delete would remove the new row, so it must be ignored.

use super::departures::{Departures, RowOfStream};
use super::{CellRef, RowRef, RunError, decode_row};
use crate::tables::info::{TableCache, newest};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeSet;
use untorn_core::record::{Key, SourceTabletId, TableId};
use untorn_store::format::{StoredOp, StoredWrite};
use untorn_store::staging::StagedWrites;

/// What a write means in its transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteRole {
    Ordinary,
    /// An insert that may find its key, because the row's old server has yet to delete it.
    Arrival,
    /// The old server's write to a row that has moved.
    Superseded,
    /// A write that leaves a row under a key which another stream has put.
    Duplicate,
}

/// Tracks which stream has put each key in the current multi-stream transaction.
///
/// The transaction's streams are processed one after another. A row that one stream has put and not
/// deleted has moved to that stream, so other streams' writes to its key are ignored. A table that
/// keeps each stream's version of a row needs no such rule.
#[derive(Clone, Default, Debug)]
pub struct KeyWriters {
    /// The index of the transaction's decision.
    decision: usize,
    keys: FxHashMap<(TableId, Key), SourceTabletId>,
    /// For tables whose sources have different keys: the rows that the transaction inserted in
    /// earlier runs, each under the key by which another stream would delete it.
    moved_earlier: FxHashSet<RowOfStream>,
    /// The same for the current run. These rows need no protection yet, because a run's deletes are
    /// executed before its inserts.
    moved_now: Vec<RowOfStream>,
    /// Covers all transactions of the group.
    pub departures: Departures,
}

impl KeyWriters {
    /// Starts a run. In the `mixed` tables, its deletes are executed before its inserts.
    pub(super) fn begin_run(
        &mut self,
        staged: &[StagedWrites<'_>],
        mixed: &BTreeSet<TableId>,
        order_sensitive: &BTreeSet<TableId>,
    ) {
        for table in mixed.difference(order_sensitive) {
            for item in staged {
                for write in &item.writes {
                    if write.table == *table && write.is_delete() {
                        self.departures.remove(&RowOfStream::of(item.decision, item.stream, write));
                    }
                }
            }
        }
    }

    /// Starts a decision, discarding the keys of the previous one.
    pub(super) fn begin(&mut self, decision: usize) {
        if self.decision != decision {
            let departures = std::mem::take(&mut self.departures);
            *self = Self { decision, departures, ..Self::default() };
        }
    }

    /// Ends a run, so that the rows that it has moved count for the following ones.
    pub(super) fn end_run(&mut self) {
        self.moved_earlier.extend(self.moved_now.drain(..));
    }

    /// Like [`Self::record_write`], for a table whose sources' keys differ.
    pub(super) fn record_mixed_write(
        &mut self,
        stream: SourceTabletId,
        write: &StoredWrite<'_>,
        cache: &TableCache,
    ) -> Result<WriteRole, RunError> {
        let table = write.table;
        let own = RowOfStream::of(self.decision, stream, write);
        if self.moved_earlier.contains(&own) {
            return Ok(self.role_of_ignored(&own, write));
        }
        if write.is_delete() {
            self.departures.remove(&own);
        }

        let StoredOp::Insert(row) = write.op else { return Ok(WriteRole::Ordinary) };
        let RowRef { version, cells } = decode_row(row.0)?;
        let info = cache
            .get(&(table, version))
            .ok_or_else(|| RunError::UnknownTables(vec![(table, version)]))?;
        let text_of = |name: &String| {
            let index = info.schema.columns.iter().position(|column| column.name == *name)?;
            match cells.get(index)? {
                CellRef::Text(text) => Some(*text),
                CellRef::Null | CellRef::Unchanged => None,
            }
        };

        // Record the key under which each other stream would delete this row.
        let mut others = Vec::new();
        for (&other, key) in &info.stream_keys {
            if other == stream || key.columns.is_empty() {
                continue;
            }
            let texts: Option<Vec<_>> = key.columns.iter().map(text_of).collect();
            if let Some(texts) = texts {
                others.push(RowOfStream { stream: other, key: Key::from_columns(texts), ..own });
            }
        }
        let role = self.role_of_insert(table, &others);
        if newest(cache, table).is_some_and(|info| info.is_order_sensitive) {
            self.moved_earlier.extend(others);
        } else {
            self.moved_now.extend(others);
        }
        Ok(role)
    }

    /// Records a stream's write, and returns what it means.
    pub(super) fn record_write(
        &mut self,
        stream: SourceTabletId,
        write: &StoredWrite<'_>,
    ) -> WriteRole {
        let own = RowOfStream::of(self.decision, stream, write);
        let row_key = (write.table, own.key.clone());
        let takes_effect = match write.op {
            // The row has moved to another stream, and this delete only removes it from its old
            // server.
            StoredOp::Delete if self.keys.get(&row_key).is_some_and(|by| *by != stream) => false,
            StoredOp::Delete => {
                self.keys.remove(&row_key);
                true
            }
            StoredOp::Put(_) | StoredOp::Insert(_) | StoredOp::Fill { .. } => {
                // The first stream that puts a key keeps it.
                *self.keys.entry(row_key).or_insert(stream) == stream
            }
            StoredOp::Truncate | StoredOp::Remove(_) => true,
        };
        if !takes_effect {
            return self.role_of_ignored(&own, write);
        }
        if !matches!(write.op, StoredOp::Insert(_)) {
            return WriteRole::Ordinary;
        }
        let mut others = Vec::new();
        for &other in self.departures.streams.iter().filter(|other| **other != stream) {
            others.push(RowOfStream { stream: other, ..own.clone() });
        }
        self.role_of_insert(write.table, &others)
    }

    /// `others` are the other streams' rows that the inserted one would be.
    fn role_of_insert(&mut self, table: TableId, others: &[RowOfStream]) -> WriteRole {
        if !self.departures.tables.contains(&table) {
            return WriteRole::Arrival;
        }
        for row in others {
            if self.departures.replace(row) {
                return WriteRole::Arrival;
            }
        }
        WriteRole::Ordinary
    }

    fn role_of_ignored(&self, row: &RowOfStream, write: &StoredWrite<'_>) -> WriteRole {
        let is_listed = self.departures.tables.contains(&row.table);
        if is_listed && !write.is_delete() && !self.departures.will_delete(row) {
            WriteRole::Duplicate
        } else {
            WriteRole::Superseded
        }
    }
}
