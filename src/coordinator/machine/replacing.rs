//! Copies of tables that people read by themselves ([`super::Settings::read_directly`]).
//!
//! What several streams wrote to a table stands there side by side, and nobody can tell it apart. So a copy takes the place of
//! the whole table, and the copies of one table stand together:
//!
//! - when one stream's part of a table needs a copy, every other part that is there is copied, too;
//! - none is shown before all that take the place of something can be, and then all are, in one entry. So a part that comes for
//!   the first time is neither thrown away by another's copy nor in its way; nobody waits for it.

use crate::coordinator::state::{State, StreamRecord, TableCopy, TableEvent};
use crate::record::{HybridTime, LogPosition, SourceTabletId};

/// A copy that can be shown: of whose part, of which table, and its base.
pub(super) type Showable = (SourceTabletId, String, HybridTime);

/// Whether readers have ever seen a part. Its rows stay where they are when it is hidden.
pub(super) fn is_there(copy: &TableCopy) -> bool {
    copy.shown_at > LogPosition(0)
}

/// What is said of a copy that waits for another stream's.
pub(super) fn waits_for(table: &str, other: &str) -> String {
    format!("{table} is shown once {other} has copied its part of it, too")
}

/// Streams that take part and have a part of the table, with what is known of it.
pub(super) fn parts<'a>(state: &'a State, table: &str) -> impl Iterator<Item = (&'a StreamRecord, &'a TableCopy)> {
    let live = state.streams.iter().filter(|stream| !stream.left && stream.joining.is_none());
    live.filter_map(move |stream| Some((stream, state.table_copy(stream.stream, table)?)))
}

/// Says which copies stand together.
#[derive(Clone, Copy)]
pub(super) struct Replacing<'a> {
    pub(super) state: &'a State,
    pub(super) read_directly: bool,
}

impl<'a> Replacing<'a> {
    /// Whether copies of one table stand together. Before the first cut nobody reads, and all tables are shown with it.
    pub(super) fn replaces_tables(&self) -> bool {
        self.read_directly && self.state.safe.is_some()
    }

    /// The streams whose parts must be copied with this one's, and are not on their way: none where nothing of it is there yet.
    pub(super) fn copied_with(&self, stream: SourceTabletId, table: &str) -> Vec<SourceTabletId> {
        // The rows of a part that has left the publication stay, too.
        let is_there = self.state.table_copy(stream, table).is_some_and(is_there)
            || self.state.incidents.event(stream, table) == Some(&TableEvent::Left);
        let others = parts(self.state, table).filter(|(other, copy)| other.stream != stream && copy.is_over());
        if is_there && self.replaces_tables() { others.map(|(other, _)| other.stream).collect() } else { Vec::new() }
    }

    /// A stream whose copy of the table all others wait for: it takes the place of what is there, and is not among these.
    pub(super) fn awaited(&self, table: &str, ready: &[Showable]) -> Option<&'a StreamRecord> {
        let is_ready = |stream| ready.iter().any(|(known, of, _)| (*known, of.as_str()) == (stream, table));
        let awaited = |(stream, copy): &(&StreamRecord, &TableCopy)| {
            is_there(copy) && !copy.is_over() && !is_ready(stream.stream)
        };
        let found = parts(self.state, table).find(awaited).map(|(stream, _)| stream);
        found.filter(|_| self.replaces_tables())
    }
}
