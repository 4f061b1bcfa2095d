//! The notes of table parts: how they are being copied, and which alteration their streams must
//! pass.

use super::TableCopy;
use crate::coordinator::State;
use crate::coordinator::log::{Awaited, CopyState, KeptKeys, PartNote};
use crate::coordinator::transactions::state::Undecided;
use crate::record::SourceTabletId;

/// The name under which a stream has one note for all the tables that have left its publication.
pub(crate) const DROPPED_TABLES: &str = "";

impl State {
    pub(crate) fn note(&self, stream: SourceTabletId, table: &str) -> PartNote {
        self.parts.notes.get(&(stream, table.to_owned())).copied().unwrap_or_default()
    }

    pub(super) fn apply_note(&mut self, stream: SourceTabletId, table: &str, note: PartNote) {
        if note.kept_keys != Some(KeptKeys::OnlyKeys) {
            self.discard_key_copy(stream, table);
        }
        self.parts.notes.insert((stream, table.to_owned()), note);
    }

    /// Forgets a note that a copy or the part's removal makes irrelevant.
    pub(super) fn forget_note(&mut self, stream: SourceTabletId, table: &str) {
        self.discard_key_copy(stream, table);
        self.parts.notes.remove(&(stream, table.to_owned()));
    }

    /// Whether a part waits for a copy that has only its keys.
    pub(crate) fn copies_only_keys(&self, stream: SourceTabletId, table: &str) -> bool {
        self.table_copy(stream, table).is_some_and(|copy| !copy.is_complete())
            && self.note(stream, table).kept_keys == Some(KeptKeys::OnlyKeys)
    }

    /// Returns the parts that wait for a copy that has only their keys.
    pub(crate) fn key_copies(&self) -> impl Iterator<Item = (SourceTabletId, &TableCopy)> {
        let marked =
            self.parts.notes.iter().filter(|(_, note)| note.kept_keys == Some(KeptKeys::OnlyKeys));
        let parts = marked
            .filter_map(|((stream, table), _)| Some((*stream, self.table_copy(*stream, table)?)));
        parts.filter(|(_, copy)| !copy.is_complete())
    }

    /// Restarts a copy that has only keys. This must be called before the part's `OnlyKeys` mark is
    /// removed, or the copied keys would be taken for complete rows.
    fn discard_key_copy(&mut self, stream: SourceTabletId, table: &str) {
        if self.copies_only_keys(stream, table)
            && let Some(copy) = self.table_copy_mut(stream, table)
        {
            copy.state = CopyState::Pending;
        }
    }

    /// Whether the replica has a part's rows, and no copy is going to replace them.
    pub(crate) fn keeps_rows(&self, stream: SourceTabletId, copy: &TableCopy) -> bool {
        copy.is_complete() || self.copies_only_keys(stream, &copy.table)
    }

    /// Whether any transaction that wrote to a since dropped table may still be undecided.
    pub(crate) fn is_drop_undecided(&self) -> bool {
        self.live_streams()
            .any(|record| self.is_alteration_undecided(record.stream, DROPPED_TABLES))
    }

    /// Whether the transaction that last altered a part may still be undecided.
    pub(super) fn is_alteration_undecided(&self, stream: SourceTabletId, table: &str) -> bool {
        self.commits.undecided_upto(stream, self.note(stream, table).until) != Undecided::None
    }

    /// Whether readers may be waiting for a stream to pass a change of its tables.
    pub(crate) fn is_behind_alteration(&self, stream: SourceTabletId) -> bool {
        let is_behind =
            |table| self.head(stream).is_some_and(|head| head < self.note(stream, table).until);
        self.parts.holds.awaited.iter().any(|awaited| match awaited {
            Awaited::Table(table) => is_behind(table),
            Awaited::Schema => is_behind(DROPPED_TABLES),
            Awaited::Server(_) | Awaited::Parts => false,
        })
    }
}
