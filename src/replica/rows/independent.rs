//! Finds the rows of a group that can be written before earlier groups have committed.
//!
//! `apply::overlap` passes consecutive groups to `WrittenKeys::divide`, in log order. A row is
//! *independent* if no earlier group writes its key. If a table's rows can conflict in other ways,
//! as through a second unique index, all of them wait for the earlier groups.

use super::changes::{ColumnarRows, TableChanges};
use crate::tables::info::TableInfo;
use std::collections::HashSet;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::sync::Arc;
use untorn_core::record::TableId;

/// The hashes of the keys that some groups write. A collision only delays a row.
#[derive(Default)]
pub(crate) struct WrittenKeys {
    hashes: HashSet<u64>,
    state: RandomState,
    /// The tables with rows whose keys were not recorded.
    unrecorded: HashSet<TableId>,
    /// Whether any group has been divided yet.
    has_groups: bool,
}

/// A group's changes, which consist only of deletes, puts and patches.
#[derive(Default)]
pub(crate) struct Divided {
    /// The changes that can be written at once.
    pub(crate) independent: Vec<TableChanges>,
    /// The changes that must wait until the earlier groups have committed.
    pub(crate) dependent: Vec<TableChanges>,
}

/// Whether two rows can conflict only if their keys have the same text.
fn conflicts_only_by_key(info: &TableInfo) -> bool {
    !info.has_other_unique
        && !info.has_check_functions
        && info.ambiguous_keys.is_empty()
        && info.stream_keys.is_empty()
        && info.retyped.is_empty()
}

impl WrittenKeys {
    /// Divides the next group, and records its keys.
    pub(crate) fn divide(&mut self, tables: Vec<TableChanges>) -> Divided {
        let is_first = !self.has_groups;
        self.has_groups = true;
        let mut divided = Divided::default();
        for mut table in tables {
            let id = table.info.schema.table;
            if self.unrecorded.contains(&id)
                || !table.rows().all(|rows| conflicts_only_by_key(&rows.info))
            {
                // Any of these rows may conflict with an earlier group's, so all of them must wait
                // unless there is no earlier group.
                self.unrecorded.insert(id);
                let side = if is_first { &mut divided.independent } else { &mut divided.dependent };
                side.push(table);
                continue;
            }

            // Move the rows with known keys out of `table`. What remains there is independent.
            divided.dependent.push(TableChanges {
                server: table.server,
                info: Arc::clone(&table.info),
                streams: table.streams.clone(),
                truncated: false,
                overlap: None,
                moved: Vec::new(),
                removes: Vec::new(),
                deletes: table.deletes.as_mut().and_then(|rows| self.take_written(rows)),
                puts: table.puts.iter_mut().filter_map(|rows| self.take_written(rows)).collect(),
                patches: table
                    .patches
                    .iter_mut()
                    .filter_map(|rows| self.take_written(rows))
                    .collect(),
            });
            table.deletes.take_if(|rows| rows.count == 0);
            table.puts.retain(|rows| rows.count > 0);
            table.patches.retain(|rows| rows.count > 0);
            divided.independent.push(table);
        }
        divided
    }

    /// Takes out the rows whose keys have been recorded, and records the others.
    fn take_written(&mut self, rows: &mut ColumnarRows) -> Option<ColumnarRows> {
        // Without a key, these rows are only inserted.
        if rows.info.key.is_empty() {
            return None;
        }
        let mut of_table: DefaultHasher = self.state.build_hasher();
        rows.info.schema.table.hash(&mut of_table);
        let columns = rows.column_indexes().zip(&rows.columns);
        let key_columns = columns.filter(|(index, _)| rows.info.key.contains(index));
        let mut cells = Vec::from_iter(key_columns.map(|(_, column)| column.text().cells()));
        let mut is_written = Vec::new();
        for _ in 0..rows.count {
            let mut hasher = of_table.clone();
            for column in &mut cells {
                column.next().hash(&mut hasher);
            }
            is_written.push(!self.hashes.insert(hasher.finish()));
        }
        drop(cells);
        if !is_written.contains(&true) {
            return None;
        }

        let written = rows.subset(&is_written);
        *rows = rows.without(&is_written);
        Some(written)
    }
}
