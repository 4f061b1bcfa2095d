//! Notices that a table's columns have changed, in the stream or in the publication, whichever is
//! first. From then on the last comparison with the replica proves nothing: a column there may
//! already have rounded the new rows.

use super::relation::Relation;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The properties of a column that are compared.
#[derive(PartialEq, Eq)]
struct WatchedColumn {
    name: String,
    type_id: u32,
    modifier: i32,
}

#[derive(Clone, Default)]
pub struct ColumnWatch(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The columns by table OID, as of the last time the publication was read.
    tables: HashMap<u32, Vec<WatchedColumn>>,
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

impl State {
    fn compare(&mut self, table: &Relation) {
        if self.tables.get(&table.id).is_some_and(|known| *known != columns(table)) {
            self.altered_at = Some(Instant::now());
        }
    }
}

impl ColumnWatch {
    pub fn note_published<'a>(&self, tables: impl Iterator<Item = &'a Relation>) {
        let mut state = self.0.lock();
        let tables = tables
            .inspect(|table| state.compare(table))
            .map(|table| (table.id, columns(table)))
            .collect();
        state.tables = tables;
    }

    pub fn note_streamed(&self, table: &Relation) {
        self.0.lock().compare(table);
    }

    /// Whether the last reading of the publication had the table with these columns.
    pub fn is_published(&self, table: &Relation) -> bool {
        self.0.lock().tables.get(&table.id) == Some(&columns(table))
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
    use crate::postgres::decoding::tuple::ReplicaIdentity;

    fn table(modifier: i32) -> Relation {
        let price = RelationColumn {
            number: 1,
            filled: false,
            name: "price".into(),
            type_id: 1700,
            modifier,
            key: true,
        };
        Relation {
            id: 16384,
            namespace: "public".into(),
            name: "items".into(),
            replident: b'd',
            identity: ReplicaIdentity::Key,
            unreadable: None,
            columns: vec![price],
            later_columns: Vec::new(),
            uncommitted_types: HashMap::new(),
            is_committed: false,
        }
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
