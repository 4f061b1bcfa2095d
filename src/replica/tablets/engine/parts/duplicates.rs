//! The keys under which several streams have a row (rule "no choice").
//!
//! Each such key has a stored *mark*, which says whether the rows are equal. Equal rows are one row,
//! which stays while any stream has it. While they differ, reads of the table fail.
//!
//! A write that may concern such a key marks it as unchecked, in the same step. At the end of the
//! batch, `operations/duplicates.rs` compares the rows, and corrects or deletes the mark.
//!
//! Marks describe only the current rows. A read at a time before a table's last check compares the
//! rows itself (`read.rs`).

use super::keyspace::{damaged, scan};
use crate::format::decode;
use crate::keys::{self, KeyKind, KeyReader};
use crate::limits::UNCHECKED_KEYS_MAX;
use crate::store::{Space, Store, StoreBatch};
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::tablet::Result;
use untorn_core::record::{HybridTime, SourceTabletId, TableId};

/// The values of a mark.
pub(crate) const EQUAL: &[u8] = &[0];
pub(crate) const DIFFERENT: &[u8] = &[1];
const UNCHECKED: &[u8] = &[2];

/// One key of a table under which several streams have different rows.
#[derive(Clone)]
pub(crate) struct Difference {
    pub(crate) table: String,
    /// The key, in human-readable form.
    pub(crate) key: String,
    /// One of those streams.
    pub(crate) stream: SourceTabletId,
}

/// The keys of a table that have to be checked.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unchecked {
    Keys(BTreeSet<Vec<u8>>),
    /// All that have a mark.
    Marked,
    /// Also those without one, because a copy has become visible.
    All,
}

#[derive(Default, Debug)]
pub(crate) struct Duplicates {
    /// The tables that may have marks.
    tables: BTreeSet<TableId>,
    unchecked: BTreeMap<TableId, Unchecked>,
}

impl Duplicates {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut duplicates = Self::default();
        for entry in scan(store, KeyKind::Duplicate) {
            let (key, _) = entry?;
            let table = KeyReader(&key.as_ref()[1..]).u32().ok_or_else(|| damaged("duplicate"))?;
            duplicates.tables.insert(TableId(table));
        }
        duplicates.check_all_marks();
        Ok(duplicates)
    }

    /// Whether a key has a mark, or gets one in the current batch.
    pub(crate) fn is_marked<S: Store>(
        &self,
        store: &S,
        table: TableId,
        key: &[u8],
    ) -> Result<bool> {
        if !self.tables.contains(&table) {
            return Ok(false);
        }
        if matches!(self.unchecked.get(&table), Some(Unchecked::Keys(keys)) if keys.contains(key)) {
            return Ok(true);
        }
        Ok(store.get(Space::Undecided, &keys::duplicate(table, key))?.is_some())
    }

    /// Marks a key as unchecked.
    pub(crate) fn mark(&mut self, batch: &mut StoreBatch, table: TableId, key: &[u8]) {
        batch.put(Space::Undecided, keys::duplicate(table, key), UNCHECKED.to_vec());
        self.tables.insert(table);
        let unchecked = self.unchecked.entry(table).or_insert(Unchecked::Keys(BTreeSet::new()));
        if let Unchecked::Keys(keys) = unchecked {
            keys.insert(key.to_vec());
            if keys.len() > UNCHECKED_KEYS_MAX {
                *unchecked = Unchecked::Marked;
            }
        }
    }

    /// Records that some stream's rows of a table have disappeared.
    pub(crate) fn check_marks(&mut self, table: TableId) {
        if self.tables.contains(&table) && self.unchecked.get(&table) != Some(&Unchecked::All) {
            self.unchecked.insert(table, Unchecked::Marked);
        }
    }

    pub(crate) fn check_all_marks(&mut self) {
        for table in self.tables.clone() {
            self.check_marks(table);
        }
    }

    /// Records that any key of a table may have got another stream's row.
    pub(crate) fn check_table(&mut self, table: TableId) {
        self.unchecked.insert(table, Unchecked::All);
    }

    pub(crate) fn unchecked_tables(&self) -> impl Iterator<Item = TableId> {
        self.unchecked.keys().copied()
    }

    /// Returns a table that has to be checked, and counts it as checked.
    pub(crate) fn take_unchecked(&mut self) -> Option<(TableId, Unchecked)> {
        self.unchecked.pop_first()
    }

    /// Records whether a table that has just been checked has any marks.
    pub(crate) fn set_marked(&mut self, table: TableId, has_marks: bool) {
        if has_marks {
            self.tables.insert(table);
        } else {
            self.tables.remove(&table);
        }
    }
}

/// Reads the time before which each table may have had different rows with one key.
pub(crate) fn recover_times<S: Store>(store: &S) -> Result<BTreeMap<TableId, HybridTime>> {
    let mut times = BTreeMap::new();
    for entry in scan(store, KeyKind::DuplicatesUntil) {
        let (key, value) = entry?;
        let table = KeyReader(&key.as_ref()[1..]).u32().ok_or_else(|| damaged("duplicate"))?;
        let time: HybridTime = decode("the time of duplicates", value.as_ref())?;
        times.insert(TableId(table), time);
    }
    Ok(times)
}
