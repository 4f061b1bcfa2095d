//! Copies of tables that clients read directly ([`crate::coordinator::Settings::read_directly`]).
//!
//! A *part* is one stream's rows of a table. A PostgreSQL replica stores all parts in one table,
//! and usually cannot tell which server a row came from. So a copy replaces the whole table, and
//! the copies of its parts depend on each other:
//!
//! - when one stream's part of a table needs a copy, every other part that is present is copied
//!   too, unless the rows record their source server, or the part has kept its keys (`upserts`).
//!   Their keys may be enough (`key_copies`);
//! - none becomes visible until all copies that replace existing rows are ready, and then all
//!   become visible in one entry. So a part that is copied for the first time is not discarded by
//!   another part's copy, and does not block it either.

use super::state::{TableCopy, TableEvent};
use crate::coordinator::State;
use crate::coordinator::log::Item;
use crate::coordinator::transactions::state::StreamRecord;
use crate::record::{HybridTime, LogPosition, SourceTabletId};

/// A copy that is ready to be made visible.
pub(crate) struct ReadyCopy {
    pub(crate) stream: SourceTabletId,
    pub(crate) table: String,
    /// The hybrid time of the copied rows, which identifies this attempt.
    pub(crate) base: HybridTime,
}

impl ReadyCopy {
    /// Returns the item that makes the copy visible from this time on.
    pub(super) fn visible_from(&self, time: HybridTime) -> Item {
        Item::CopyShown { stream: self.stream, table: self.table.clone(), base: self.base, time }
    }
}

/// Whether a part was ever visible. Its rows stay in place when it is hidden.
pub(super) fn was_visible(copy: &TableCopy) -> bool {
    copy.visible_at > LogPosition(0)
}

/// Returns the message for a copy that waits for another stream's copy.
pub(crate) fn waiting_message(table: &str, other: &str) -> String {
    format!("{table} becomes visible once {other} has also copied its part of it")
}

/// Returns the fully joined streams that have a part of the table, each with the state of that
/// part.
pub(super) fn parts<'a>(
    state: &'a State,
    table: &str,
) -> impl Iterator<Item = (&'a StreamRecord, &'a TableCopy)> {
    let live =
        state.commits.streams.iter().filter(|stream| !stream.left && stream.joining.is_none());
    live.filter_map(move |stream| Some((stream, state.table_copy(stream.stream, table)?)))
}

/// Determines which copies must be made, and become visible, together.
#[derive(Clone, Copy)]
pub(crate) struct ReplacementRules<'a> {
    pub(crate) state: &'a State,
    pub(crate) read_directly: bool,
}

impl<'a> ReplacementRules<'a> {
    /// Whether a copy replaces the whole table. Not before the first cut: there are no readers yet,
    /// and all tables become visible with that cut.
    pub(super) fn replaces_tables(&self) -> bool {
        self.read_directly && self.state.commits.safe.is_some()
    }

    /// Whether the stream's rows of a table cannot be told from those of other streams.
    pub(super) fn is_shared(&self, stream: SourceTabletId, table: &str) -> bool {
        let state = self.state;
        let Some((_, own)) = parts(state, table).find(|(record, _)| record.stream == stream) else {
            return false;
        };
        // The rows of a server that has dropped the table stay until the next copy is visible.
        let may_have_rows = |other: &StreamRecord| {
            let event = state.parts.incidents.event(other.stream, table);
            let has_dropped = event == Some(&TableEvent::Left { was_visible: true });
            let is_being_replaced = own.visible_base.is_some() && !own.is_complete();
            other.stream != stream && (has_dropped || is_being_replaced)
        };
        self.replaces_tables()
            && !state.parts.removals.has_source_column
            && (parts(state, table).count() > 1 || state.live_streams().any(may_have_rows))
    }

    /// Returns the streams whose parts must be copied together with this stream's, and are not
    /// being copied already. Empty if this part has no rows at the replica yet.
    pub(super) fn copied_with(&self, stream: SourceTabletId, table: &str) -> Vec<SourceTabletId> {
        // The rows of a part that has left the publication also stay in place.
        let has_rows = self.state.table_copy(stream, table).is_some_and(was_visible)
            || self.state.parts.incidents.event(stream, table)
                == Some(&TableEvent::Left { was_visible: true });
        let others = parts(self.state, table)
            .filter(|(other, copy)| other.stream != stream && copy.is_complete());
        if has_rows && self.replaces_tables() && !self.state.parts.removals.has_source_column {
            others.map(|(other, _)| other.stream).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether the next copy of a table would delete rows of a removed server that an operator has
    /// not given up, or that may still be written to.
    pub(super) fn would_delete_kept_rows(&self, table: &str) -> bool {
        let removals = &self.state.parts.removals;
        let is_kept = removals.has_kept_rows(table)
            || removals
                .leaving
                .keys()
                .any(|stream| self.state.table_copy(*stream, table).is_some());

        // While some part is complete, the table as a whole is not being replaced.
        is_kept
            && !removals.has_source_column
            && self.replaces_tables()
            && !parts(self.state, table).any(|(_, copy)| copy.is_complete())
    }

    /// Whether no copy of the table may become visible yet, given those that are ready.
    pub(super) fn must_wait(&self, table: &str, ready: &[ReadyCopy]) -> bool {
        self.awaited(table, ready).is_some() || self.would_delete_kept_rows(table)
    }

    /// Returns a rejoining stream that has old rows in the table. The other streams' copies would
    /// delete those rows, so they wait and become visible together with that stream.
    pub(crate) fn rejoining(&self, table: &str) -> Option<&'a StreamRecord> {
        let state = self.state;
        if !self.replaces_tables() {
            return None;
        }
        let had_rows = |name: &str| {
            let mut before =
                state.commits.streams.iter().filter(|record| record.left && record.name == name);
            before.any(|record| state.table_copy(record.stream, table).is_some_and(was_visible))
        };
        let mut joining = state.live_streams().filter(|record| record.joining.is_some());
        joining.find(|record| had_rows(&record.name))
    }

    /// Returns a stream whose copy of the table all others must wait for: it replaces existing
    /// rows, and is not in `ready`.
    pub(crate) fn awaited(&self, table: &str, ready: &[ReadyCopy]) -> Option<&'a StreamRecord> {
        if !self.replaces_tables() {
            return None;
        }
        let is_ready =
            |stream| ready.iter().any(|copy| copy.stream == stream && copy.table == table);
        for (record, copy) in parts(self.state, table) {
            if was_visible(copy) && !copy.is_complete() && !is_ready(record.stream) {
                return Some(record);
            }
        }
        None
    }
}
