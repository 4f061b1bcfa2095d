//! Recognizes tables that have moved to a new file with the same values, and so need no copy.
//!
//! The transaction leader copies a table whose file and columns change in the same report, because
//! a rewrite may have changed its values. If the notes prove that it has not, the new file is
//! reported first, by itself (rule "exact casts").

use super::Reporter;
use crate::postgres::tables::described::Described;
use crate::postgres::tables::entry::Entry;
use crate::postgres::tables::note::Note;
use crate::postgres::tables::rules::TableRules;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::coordinator::RewriteNote;

impl Reporter {
    /// Applies only the harmless file changes in a transaction's notes. The caller adds the
    /// transaction itself afterward.
    ///
    /// A file change is harmless if it comes from an earlier `VACUUM FULL` or `TRUNCATE`, which
    /// write no note, or if the transaction rewrites the table only to widen integers. Returns the
    /// OIDs of the widened tables.
    pub fn add_new_files(
        &mut self,
        end: u64,
        notes: &[Note],
        rewrites: &BTreeSet<RewriteNote>,
        rules: &TableRules,
    ) -> Vec<u32> {
        let Some(known) = self.current() else { return Vec::new() };
        if !self.timeline.accepts(notes) {
            return Vec::new();
        }

        // Collect each table's entries, in the order of the statements.
        let mut noted: BTreeMap<u32, Vec<&Entry>> = BTreeMap::new();
        for table in notes.iter().flat_map(|note| &note.contents.published) {
            noted.entry(table.entry.oid).or_default().push(&table.entry);
        }

        let mut moved = Vec::new();
        for (oid, entries) in &noted {
            let Some(last) = entries.last() else { continue };
            let Some(table) = known.get(*oid) else { continue };
            let before = &table.entry;
            if !before.has_file_of(last) && keeps_values(before, entries, rewrites) {
                moved.push(Described::of_noted(before.with_file_of(last), rules));
            }
        }

        if !moved.is_empty() {
            let tables = Arc::new(known.replacing([], moved.iter().cloned()));
            self.timeline.amend(tables);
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
    // A column change without a note could have been any rewrite.
    if !entries.iter().all(|entry| before.has_notes_until(entry)) {
        return false;
    }

    let own: Vec<_> = rewrites.iter().filter(|note| note.relation == last.oid).collect();
    if own.is_empty() {
        // The table must have had the new file since the transaction's first note.
        return entries.iter().all(|entry| entry.has_file_of(last));
    }

    // Every step must be exact. A column could be rounded, and then get its old type back.
    let mut previous = before;
    for entry in entries {
        if !previous.casts_exactly_to(entry) {
            return false;
        }
        previous = entry;
    }
    own.iter().all(|note| note.is_cast)
}
