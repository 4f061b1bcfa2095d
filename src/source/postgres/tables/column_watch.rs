//! Notices that a table's columns have changed, in the stream or in the publication, whichever
//! shows it first.
//!
//! The stream uses this to decide whether a RELATION message needs a query. The time of the last
//! change also shows whether the last comparison with the replica's schema is outdated: a column
//! there may already be rounding the new values.

use super::relation::Relation;
use super::row_identity::sends_key;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// The properties of a column that are compared.
#[derive(PartialEq, Eq)]
struct WatchedColumn {
    name: String,
    type_id: u32,
    modifier: i32,
}

/// A table's key, as far as the stream shows it.
#[derive(PartialEq, Eq)]
struct WatchedKey {
    replident: u8,
    /// For each column, whether it is in the key.
    in_key: Vec<bool>,
}

/// Remembers the published columns and keys, to compare later descriptions of a table with them.
#[derive(Default)]
pub struct ColumnWatch(Mutex<State>);

#[derive(Default)]
struct State {
    /// The columns by table OID, as of the last time the publication was read.
    tables: HashMap<u32, Vec<WatchedColumn>>,
    /// The keys by table OID, as of the same time.
    keys: HashMap<u32, WatchedKey>,
    /// When a table was last seen with changed columns.
    altered_at: Option<Instant>,
}

fn columns(table: &Relation) -> Vec<WatchedColumn> {
    table
        .columns
        .iter()
        .map(|column| WatchedColumn {
            name: column.name.clone(),
            type_id: column.type_id,
            modifier: column.modifier,
        })
        .collect()
}

fn key(table: &Relation) -> WatchedKey {
    let is_sent = sends_key(table.replident);
    let in_key = table.columns.iter().map(|column| is_sent && column.key).collect();
    WatchedKey { replident: table.replident, in_key }
}

impl State {
    /// Updates `altered_at` if the table is known with other columns.
    fn compare(&mut self, table: &Relation) {
        if self.tables.get(&table.id).is_some_and(|known| *known != columns(table)) {
            self.altered_at = Some(Instant::now());
        }
    }
}

impl ColumnWatch {
    /// Records the tables that a reading has described again.
    pub fn note_published<'a>(&self, tables: impl Iterator<Item = &'a Relation>) {
        let mut state = self.0.lock();
        for table in tables {
            state.compare(table);
            state.keys.insert(table.id, key(table));
            state.tables.insert(table.id, columns(table));
        }
    }

    /// Forgets the tables that have left the publication, given all that remain.
    pub fn retain(&self, published: impl ExactSizeIterator<Item = u32>) {
        let mut state = self.0.lock();
        // Every published table has been recorded, so equal counts mean that none has left.
        if state.tables.len() != published.len() {
            let published: HashSet<u32> = published.collect();
            state.tables.retain(|id, _| published.contains(id));
            state.keys.retain(|id, _| published.contains(id));
        }
    }

    /// Compares the table of a RELATION message with the published one, which it does not replace.
    pub fn note_streamed(&self, table: &Relation) {
        self.0.lock().compare(table);
    }

    /// Whether the last reading of the publication had the table with these columns.
    pub fn is_published(&self, table: &Relation) -> bool {
        self.0.lock().tables.get(&table.id) == Some(&columns(table))
    }

    /// Whether the last reading of the publication lacked the table, or had another key or replica
    /// identity for it.
    pub fn has_other_key(&self, table: &Relation) -> bool {
        self.0.lock().keys.get(&table.id) != Some(&key(table))
    }

    /// Whether the last reading of the publication had all of the table's columns, and the same
    /// key. Returns false for a table whose key the stream does not show.
    pub fn confirms(&self, table: &Relation) -> bool {
        let state = self.0.lock();
        let Some(known) = state.tables.get(&table.id) else { return false };
        let Some(WatchedKey { replident, in_key }) = state.keys.get(&table.id) else {
            return false;
        };

        let known: HashMap<&String, &bool> =
            known.iter().map(|column| &column.name).zip(in_key).collect();
        let key_length = in_key.iter().filter(|is_key| **is_key).count();
        *replident == table.replident
            && key_length > 0
            && key_length == table.columns.iter().filter(|column| column.key).count()
            && table.columns.iter().all(|column| known.get(&column.name) == Some(&&column.key))
    }

    /// How long ago a table was last seen with changed columns.
    #[must_use]
    pub fn altered_ago(&self) -> Option<Duration> {
        self.0.lock().altered_at.map(|at| at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::super::relation::RelationColumn;
    use super::*;

    fn table(modifier: i32) -> Relation {
        let price = RelationColumn {
            number: 1,
            filled: false,
            name: "price".into(),
            type_id: 1700,
            modifier,
            key: true,
        };
        Relation::new(16384, "public", "items", b'd', vec![price])
    }

    #[test]
    fn a_change_is_noticed_by_the_stream_or_the_publication_alone() {
        for is_streamed in [true, false] {
            let watch = ColumnWatch::default();
            watch.note_published([table(1)].iter());
            watch.note_published([table(1)].iter());
            watch.note_streamed(&table(1));
            assert_eq!(watch.altered_ago(), None);
            if is_streamed {
                watch.note_streamed(&table(2));
            } else {
                watch.note_published([table(2)].iter());
            }
            assert!(watch.altered_ago().is_some(), "streamed: {is_streamed}");
        }
    }
}
