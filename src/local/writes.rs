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

#[derive(Clone, Debug)]
struct Undo {
    after: Savepoint,
    /// The place of the key's table.
    place: usize,
    key: ByteView,
    earlier: Option<Pending>,
}

#[derive(Clone, Debug, Default)]
pub struct Writes {
    tables: SmallVec<[(Arc<Shape>, TableWrites); 2]>,
    bytes: usize,
    last_savepoint: Savepoint,
    /// For each key's first write after a savepoint, oldest first.
    undos: Vec<Undo>,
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
        let (key, after) = (write.key, self.last_savepoint);
        let pending = Pending { row: write.row, deletes: write.deletes, after };
        self.bytes = match Arc::make_mut(&mut self.tables[place].1).insert(key.clone(), pending) {
            Some(earlier) if earlier.after == after => self.bytes + row_bytes - earlier.row.len(),
            earlier => {
                self.undos.extend((after > Savepoint::default()).then_some(Undo { after, place, key, earlier }));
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
        if savepoint == Savepoint::default() {
            *self = Self { last_savepoint: self.last_savepoint, ..Self::default() };
        }
        while let Some(Undo { place, key, earlier, .. }) = self.undos.pop_if(|undo| undo.after >= savepoint) {
            let (writes, key_bytes) = (Arc::make_mut(&mut self.tables[place].1), key.len());
            let gone = match earlier {
                Some(earlier) => writes.insert(key, earlier),
                None => writes.remove(&key),
            };
            self.bytes -= gone.map_or(0, |gone| LOCAL_WRITE_OVERHEAD_BYTES + key_bytes + gone.row.len());
        }
        // Tables stand in the order of their first writes.
        self.tables.truncate(self.tables.iter().take_while(|(_, writes)| !writes.is_empty()).count());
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
