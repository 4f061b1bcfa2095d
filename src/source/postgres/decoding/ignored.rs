//! Removes the values of columns that are published but not replicated.
//!
//! These are the excluded columns, and generated columns that are published only because the server
//! would otherwise reject updates and deletes. The stream removes them before the assembler sees a row.

use pg_walstream::protocol::{LogicalReplicationMessage as Message, TupleData};
use std::collections::BTreeMap;

/// For each table's OID, the ascending positions of such columns in its rows.
#[derive(Default)]
pub(crate) struct IgnoredColumns(BTreeMap<u32, Vec<usize>>);

impl IgnoredColumns {
    pub(crate) fn set(&mut self, table: u32, positions: Vec<usize>) {
        if positions.is_empty() {
            self.0.remove(&table);
        } else {
            self.0.insert(table, positions);
        }
    }

    pub(crate) fn remove_from(&self, message: &mut Message) {
        let Some((table, tuples)) = tuples_of(message) else { return };
        let Some(positions) = self.0.get(&table) else { return };
        for tuple in tuples {
            // The assembler reports a row that is too short.
            if positions.last().is_some_and(|last| *last < tuple.columns.len()) {
                // Removing from the end keeps the remaining positions valid.
                for position in positions.iter().rev() {
                    tuple.columns.remove(*position);
                }
            }
        }
    }
}

/// Returns the table and the rows of an INSERT, UPDATE or DELETE.
pub(crate) fn tuples_of(
    message: &mut Message,
) -> Option<(u32, impl Iterator<Item = &mut TupleData>)> {
    let (table, old, new) = match message {
        Message::Insert { relation_id, tuple } => (*relation_id, None, Some(tuple)),
        Message::Update { relation_id, old_tuple, new_tuple, .. } => {
            (*relation_id, old_tuple.as_mut(), Some(new_tuple))
        }
        Message::Delete { relation_id, old_tuple, .. } => (*relation_id, Some(old_tuple), None),
        _ => return None,
    };
    Some((table, old.into_iter().chain(new)))
}
