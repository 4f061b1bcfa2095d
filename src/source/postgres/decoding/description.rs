//! What a RELATION message has said, besides the layout of its table's rows. The assembler keeps both
//! with the transaction that has sent the message, so that they roll back with it.

use pg_walstream::protocol::{LogicalReplicationMessage as Message, TupleData};

#[derive(Default)]
pub struct Description {
    /// The table's OID in the reports, which is that of the distributed table for a Citus shard.
    pub table: u32,
    pub schema: String,
    pub name: String,
    /// The transaction in which the message arrived.
    pub xid: u32,
    /// The ascending positions of the values that are published, but not replicated. These are the
    /// excluded and withheld columns, and generated columns that are published only because the
    /// server would otherwise reject updates and deletes.
    pub omitted: Vec<usize>,
    /// The attribute numbers and names of the other columns. An unknown number is zero.
    pub kept: Vec<(i16, String)>,
    /// Whether a column is omitted only because it could not be identified.
    pub is_in_doubt: bool,
}

impl Description {
    /// Removes the omitted values from a row.
    pub(crate) fn remove_omitted(&self, tuple: &mut TupleData) {
        // The assembler reports a row that is too short.
        if self.omitted.last().is_some_and(|last| *last < tuple.columns.len()) {
            // Removing from the end keeps the remaining positions valid.
            for position in self.omitted.iter().rev() {
                tuple.columns.remove(*position);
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
