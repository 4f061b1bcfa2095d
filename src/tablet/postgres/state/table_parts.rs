//! Streams' parts of tables, and from which place in the log on they are seen otherwise.

use crate::coordinator::{Decided, TableSwitch, Work};
use crate::record::{LogPosition, SourceTabletId, TableId};
use crate::tablet::engine::Engine;
use crate::tablet::store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// Streams' parts of tables.
pub(crate) type TableParts = BTreeSet<(TableId, SourceTabletId)>;

/// A part of a table that is seen otherwise from a place in the log on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartSwitch {
    pub(crate) position: LogPosition,
    pub(crate) table: TableId,
    pub(crate) stream: SourceTabletId,
    /// Whether a copy is shown from there on, or nothing.
    pub(crate) shown: bool,
}

impl PartSwitch {
    /// Whether it is a copy of this table.
    pub(crate) fn brings(&self, table: TableId) -> bool {
        self.shown && self.table == table
    }
}

/// The changes of what is seen among these decisions, in order.
pub(crate) fn parts_shown(work: &[Decided]) -> Vec<PartSwitch> {
    let shown = work.iter().filter_map(|Decided { position, work }| match work {
        Work::TableSwitch { stream, table, switch } => {
            let shown = match switch {
                TableSwitch::Begun { .. } => return None,
                TableSwitch::Shown { .. } => true,
                TableSwitch::Hidden { .. } => false,
            };
            Some(PartSwitch { position: *position, table: *table, stream: *stream, shown })
        }
        Work::Commit { .. } | Work::Discard { .. } | Work::Left { .. } | Work::Local(_) => None,
    });
    shown.collect()
}

/// The tables that are seen, or will be; not those that were once.
pub(crate) fn seen_tables<S: Store>(staging: &Engine<S>) -> BTreeSet<TableId> {
    let last: BTreeMap<_, _> =
        staging.switches().into_iter().map(|(table, stream, switch)| ((table, stream), switch.base)).collect();
    last.into_iter().filter(|(_, base)| base.is_some()).map(|((table, _), _)| table).collect()
}
