//! Recognizes tables that have moved to a new file with the same values, and so need no copy.

use super::{Known, Timeline};
use crate::postgres::tables::described::Described;
use crate::postgres::tables::entry::Entry;
use crate::postgres::tables::note::Note;
use crate::postgres::tables::rules::TableRules;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::coordinator::RewriteNote;

impl Timeline {
    /// Gives tables their new files ahead of a transaction, if those have the same values as the
    /// old ones. A new file together with altered columns would otherwise cause a copy.
    ///
    /// That is so after an earlier `VACUUM FULL` or `TRUNCATE`, which write no note, and if the
    /// transaction rewrites a table only to widen integers. Returns the OIDs of the tables of the
    /// second kind.
    pub fn add_new_files(
        &mut self,
        end: u64,
        notes: &[Note],
        rewrites: &BTreeSet<RewriteNote>,
        rules: &TableRules,
    ) -> Vec<u32> {
        let Some(known) = self.current() else { return Vec::new() };
        if !notes.iter().all(|note| known.place.accepts(note)) {
            return Vec::new();
        }

        let mut noted: BTreeMap<u32, Vec<&Entry>> = BTreeMap::new();
        for table in notes.iter().flat_map(|note| &note.tables) {
            noted.entry(table.entry.oid).or_default().push(&table.entry);
        }

        let mut moved = Vec::new();
        for (oid, entries) in &noted {
            let Some(last) = entries.last() else { continue };
            let Some(table) = known.tables.get(*oid) else { continue };
            let before = &table.entry;
            if !before.has_file_of(last) && keeps_values(before, entries, rewrites) {
                moved.push(Described::of_noted(before.with_file_of(last), rules));
            }
        }

        if !moved.is_empty() {
            let place = known.place.clone();
            let tables = Arc::new(known.tables.replacing([], moved.iter().cloned()));
            self.known = Some(Known { tables, place });
            self.add_unreported(end).changed.extend(moved.iter().map(|table| table.entry.oid));
        }
        let oids = moved.iter().map(|table| table.entry.oid);
        oids.filter(|oid| rewrites.iter().any(|note| note.relation == *oid)).collect()
    }
}

/// Whether a table's new file has the same values as the file in `before`. `entries` are the
/// table's entries in the notes of one transaction, and `rewrites` that transaction's rewrites.
fn keeps_values(before: &Entry, entries: &[&Entry], rewrites: &BTreeSet<RewriteNote>) -> bool {
    let Some(last) = entries.last() else { return false };
    if !entries.iter().all(|entry| before.has_notes_until(entry)) {
        return false;
    }

    let own: Vec<_> = rewrites.iter().filter(|note| note.relation == last.oid).collect();
    if own.is_empty() {
        // The table must have had the new file since the transaction's first note.
        return entries.iter().all(|entry| entry.has_file_of(last));
    }

    let mut previous = before;
    for entry in entries {
        if !previous.casts_exactly_to(entry) {
            return false;
        }
        previous = entry;
    }
    own.iter().all(|note| note.is_cast)
}
