//! The state of the table parts. Its methods are those of `State`, because a part's progress is
//! measured by the positions of the streams, and reaches the replica tablets among the decisions.

mod apply;
mod copies;
mod hold;
mod incidents;
mod membership;
mod notes;
mod removal;

pub use copies::TableCopy;
pub use hold::{Hold, Holds};
pub use incidents::{TableEvent, TableIncident, TableIncidents};
pub use membership::Absence;
pub(crate) use notes::DROPPED_TABLES;
pub use removal::Removals;

use crate::coordinator::log::PartNote;
use crate::record::{HybridTime, LogPosition, SourceTabletId, TableId};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub struct PartState {
    /// The parts of each stream that has any, sorted by table name.
    pub(crate) copies: BTreeMap<SourceTabletId, Vec<TableCopy>>,
    pub(crate) notes: BTreeMap<(SourceTabletId, String), PartNote>,
    /// When readers were held, and what they wait for now.
    pub holds: Holds,
    /// The periods during which the rows of rejoining streams were missing, oldest first.
    pub absences: Vec<Absence>,
    /// The entry and time at which each table last became visible after it had no part, or an
    /// unsent one. The time is `MAX` while such a part awaits its copy. Snapshots of untorn 0.5 lack
    /// this.
    pub(crate) appeared: BTreeMap<TableId, (LogPosition, HybridTime)>,
    /// Removed servers, the rows that they left behind, and dropped tables.
    pub removals: Removals,
    pub incidents: TableIncidents,
}

impl PartState {
    /// Moves everything that is recorded under a table's name.
    fn rename_table(&mut self, from: &str, to: &str) {
        for (&stream, copies) in &mut self.copies {
            if let Ok(index) = copies.binary_search_by(|copy| copy.table.as_str().cmp(from)) {
                let copy = TableCopy { table: to.to_owned(), ..copies.remove(index) };
                copies.insert(copies.partition_point(|other| *other.table < *to), copy);
            }
            if let Some(note) = self.notes.remove(&(stream, from.to_owned())) {
                self.notes.insert((stream, to.to_owned()), note);
            }
        }
        // Only a dropped table that makes room for another can have an incident.
        self.incidents.tables.retain(|(_, table), _| table != from);
        self.holds.rename_table(from, to);
    }
}
