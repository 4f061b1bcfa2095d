//! Table parts, and the log positions at which their visibility changes.
//!
//! A part is the rows of a table that come from one stream. It becomes visible when its copy is
//! complete. While it is hidden, the stream's writes to the table are not applied.

use std::collections::BTreeSet;
use untorn_core::coordinator::{Decided, TableSwitch, Work};
use untorn_core::record::{LogPosition, SourceTabletId, TableId};
use untorn_store::staging::Staging;

/// A set of parts, each identified by its table and its stream.
pub(crate) type TableParts = BTreeSet<(TableId, SourceTabletId)>;

/// A change in the visibility of a table part at a log position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartSwitch {
    pub(crate) position: LogPosition,
    pub(crate) table: TableId,
    pub(crate) stream: SourceTabletId,
    /// Whether a copy becomes visible. Otherwise the part becomes hidden.
    pub(crate) is_visible: bool,
}

impl PartSwitch {
    /// Whether this switch makes a copy of `table` visible.
    pub(crate) fn is_copy_of(&self, table: TableId) -> bool {
        self.is_visible && self.table == table
    }
}

/// Returns the part switches among these decisions, in order.
pub(crate) fn part_switches(work: &[Decided]) -> Vec<PartSwitch> {
    let switches = work.iter().filter_map(|Decided { position, work }| match work {
        Work::TableSwitch { stream, table, switch } => {
            let is_visible = match switch {
                TableSwitch::Started { .. } | TableSwitch::Sent { .. } => return None,
                TableSwitch::Visible { .. } => true,
                TableSwitch::Hidden { .. } => false,
            };
            Some(PartSwitch { position: *position, table: *table, stream: *stream, is_visible })
        }
        Work::Commit { .. }
        | Work::Discard { .. }
        | Work::Left { .. }
        | Work::Local(_)
        | Work::Hold(_)
        | Work::Alter(_) => None,
    });
    switches.collect()
}

/// Returns the tables that are or will be visible, but not those that only used to be.
pub(crate) fn visible_tables(staging: &dyn Staging) -> BTreeSet<TableId> {
    // The last switch of each part decides.
    let mut visible_parts = TableParts::new();
    for (table, stream, switch) in staging.switches() {
        if switch.base.is_some() {
            visible_parts.insert((table, stream));
        } else {
            visible_parts.remove(&(table, stream));
        }
    }
    visible_parts.into_iter().map(|(table, _)| table).collect()
}
