//! Keeps the notes about dropped columns until the transaction leader has received them.
//!
//! The stream names columns but does not number them. If a column is dropped and its name reused,
//! these notes from the event triggers show which column a row means (rule "attribute numbers").

use std::collections::{BTreeMap, HashMap};
use untorn_core::coordinator::{DropNote, PassedDrops};

/// The maximum number of dropped columns that are kept per transaction. Any role can write notes,
/// so a limit is needed. A missing note only causes the table to be copied.
const COLUMNS_MAX: usize = 100_000;

/// The drop notes that one connection has received.
#[derive(Default)]
pub(crate) struct DropNotes {
    /// The notes of open transactions, by XID and then by table and attribute number. Only a
    /// column's first and last notes are kept, which is enough to show that it has several.
    open: HashMap<u32, BTreeMap<(u32, i16), Vec<DropNote>>>,
    /// The notes of committed or prepared transactions.
    pub(crate) ended: Vec<DropNote>,
    /// The WAL position up to which the notes of ended transactions have arrived.
    through: u64,
}

impl DropNotes {
    /// Creates the state for a connection that continues after this position in the WAL.
    pub(crate) fn after(through: u64) -> Self {
        Self { through, ..Self::default() }
    }

    pub(super) fn add(&mut self, xid: u32, note: DropNote) {
        let columns = self.open.entry(xid).or_default();
        let column = (note.relation, note.number);
        if columns.len() < COLUMNS_MAX || columns.contains_key(&column) {
            let notes = columns.entry(column).or_default();
            notes.truncate(1);
            notes.push(note);
        }
    }

    /// Moves a transaction's notes to `ended`, at the position of its COMMIT or PREPARE.
    pub(super) fn end(&mut self, xid: u32, end: u64) {
        if self.open.is_empty() {
            return;
        }
        let notes = self.open.remove(&xid).into_iter().flat_map(BTreeMap::into_values).flatten();
        self.ended.extend(notes.map(|note| DropNote { end, ..note }));
        self.through = self.through.max(end);
    }

    pub(super) fn abort(&mut self, xid: u32) {
        self.open.remove(&xid);
    }

    /// Returns the notes that precede a transaction's next changes to a table.
    pub(crate) fn passed(&self, xid: u32, relation: u32) -> PassedDrops {
        // A transaction sees its own drops and those of ended transactions, but not those of other
        // open transactions.
        let mut numbers = Vec::new();
        if let Some(columns) = self.open.get(&xid) {
            for (&(_, number), _) in columns.range((relation, 0)..=(relation, i16::MAX)) {
                numbers.push(number);
            }
        }
        for note in &self.ended {
            if note.relation == relation {
                numbers.push(note.number);
            }
        }
        PassedDrops { through: self.through, unreported: numbers.into_iter().collect() }
    }
}
