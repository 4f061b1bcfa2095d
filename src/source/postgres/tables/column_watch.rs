//! A stream may bring rows of an altered table before the publication is read again. From then on the last comparison with
//! the replica proves nothing: a column there may already have rounded those rows.

use super::relation::Relation;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The name, type and type modifier of each column.
type Columns = Vec<(String, u32, i32)>;

#[derive(Clone, Default)]
pub struct ColumnWatch(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// By table OID, as of the last reading of the publication.
    tables: HashMap<u32, Columns>,
    altered_at: Option<Instant>,
}

fn columns(table: &Relation) -> Columns {
    table.columns.iter().map(|column| (column.name.clone(), column.type_id, column.modifier)).collect()
}

impl ColumnWatch {
    pub fn note_published<'a>(&self, tables: impl Iterator<Item = &'a Relation>) {
        self.0.lock().tables = tables.map(|table| (table.id, columns(table))).collect();
    }

    pub fn note_streamed(&self, table: &Relation) {
        let mut state = self.0.lock();
        if state.tables.get(&table.id).is_some_and(|published| *published != columns(table)) {
            state.altered_at = Some(Instant::now());
        }
    }

    /// How long ago the stream last described a table otherwise than the publication.
    #[must_use]
    pub fn altered_ago(&self) -> Option<Duration> {
        self.0.lock().altered_at.map(|at| at.elapsed())
    }
}
