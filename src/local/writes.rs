//! What a transaction has written, by table and in key order.

use super::Shape;
use crate::limits::LOCAL_WRITE_OVERHEAD_BYTES;
use crate::record::{LocalWrite, TableId};
use byteview::ByteView;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// See [`LocalWrite`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pending {
    pub row: ByteView,
    pub deletes: bool,
    /// The last savepoint before it.
    after: Savepoint,
}

/// A place among a transaction's writes. The default is their beginning.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Savepoint(u32);

impl Pending {
    /// What a reader sees.
    #[must_use]
    pub fn shown(&self) -> Option<&ByteView> {
        (!self.deletes).then_some(&self.row)
    }
}

/// A scan holds them as they were when it began.
pub type TableWrites = Arc<BTreeMap<ByteView, Pending>>;

#[derive(Clone, Debug, Default)]
pub struct Writes {
    tables: SmallVec<[(Arc<Shape>, TableWrites); 2]>,
    bytes: usize,
    last_savepoint: Savepoint,
    /// The last one that has writes after it.
    last_written: Savepoint,
    /// Writes whose place was taken after a savepoint, and which that was.
    replaced: Vec<(Savepoint, TableId, ByteView, Pending)>,
}

impl Writes {
    /// What a write takes of the leader's memory.
    #[must_use]
    pub fn bytes_of(write: &LocalWrite) -> usize {
        LOCAL_WRITE_OVERHEAD_BYTES + write.key.len() + write.row.len()
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    #[must_use]
    pub fn of(&self, table: TableId) -> Option<&TableWrites> {
        self.tables.iter().find(|(shape, _)| shape.id() == table).map(|(_, writes)| writes)
    }

    #[must_use]
    pub fn get(&self, table: TableId, key: &[u8]) -> Option<&Pending> {
        self.of(table)?.get(key)
    }

    /// It takes the place of an earlier write of its key.
    pub fn insert(&mut self, shape: &Arc<Shape>, write: LocalWrite) {
        let place = self.tables.iter().position(|(known, _)| known.id() == shape.id()).unwrap_or(self.tables.len());
        if place == self.tables.len() {
            self.tables.push((Arc::clone(shape), TableWrites::default()));
        }
        let (bytes, row_bytes) = (Self::bytes_of(&write), write.row.len());
        let pending = Pending { row: write.row, deletes: write.deletes, after: self.last_savepoint };
        self.last_written = self.last_savepoint;
        self.bytes = match Arc::make_mut(&mut self.tables[place].1).insert(write.key.clone(), pending) {
            Some(earlier) if earlier.after == self.last_savepoint => self.bytes + row_bytes - earlier.row.len(),
            earlier => {
                self.replaced.extend(earlier.map(|earlier| (self.last_savepoint, write.table, write.key, earlier)));
                self.bytes + bytes
            }
        };
    }

    pub fn savepoint(&mut self) -> Savepoint {
        self.last_savepoint.0 = self.last_savepoint.0.saturating_add(1);
        self.last_savepoint
    }

    /// Takes back what was written after a savepoint.
    pub fn roll_back_to(&mut self, savepoint: Savepoint) {
        if self.last_written < savepoint {
            return;
        }
        self.last_written = Savepoint(savepoint.0.saturating_sub(1));
        let restored = self.replaced.split_off(self.replaced.partition_point(|(after, ..)| *after < savepoint));
        let is_gone = |key: &ByteView, write: &Pending, bytes: &mut usize| {
            *bytes -=
                if write.after < savepoint { 0 } else { LOCAL_WRITE_OVERHEAD_BYTES + key.len() + write.row.len() };
            write.after >= savepoint
        };
        for (_, writes) in &mut self.tables {
            Arc::make_mut(writes).retain(|key, write| !is_gone(key, write, &mut self.bytes));
        }
        for (_, table, key, write) in restored {
            let writes = self.tables.iter_mut().find(|(shape, _)| shape.id() == table);
            if let Some((_, writes)) = writes.filter(|_| !is_gone(&key, &write, &mut self.bytes)) {
                Arc::make_mut(writes).insert(key, write);
            }
        }
        self.tables.retain(|(_, writes)| !writes.is_empty());
    }

    pub fn tables(&self) -> impl Iterator<Item = &Arc<Shape>> {
        self.tables.iter().map(|(shape, _)| shape)
    }

    pub fn iter(&self) -> impl Iterator<Item = LocalWrite> + Send + '_ {
        self.tables.iter().flat_map(|(shape, writes)| {
            let table = shape.id();
            writes.iter().map(move |(key, Pending { row, deletes, .. })| LocalWrite {
                table,
                key: key.clone(),
                row: row.clone(),
                deletes: *deletes,
            })
        })
    }
}
