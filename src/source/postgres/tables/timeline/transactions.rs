//! Advances the timeline by the notes of committed transactions.
//!
//! A transaction's notes are used all together or not at all. If they are not, the timeline
//! remembers the transaction as unread, and waits for a reading that has seen it.

use super::{Coverage, Known, Noted, Timeline};
use crate::postgres::tables::described::Tables;
use crate::postgres::tables::note::Note;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How many transactions in a row are taken from their notes. Each may cost a report and a
/// migration, so the rest of a longer backlog is read from the catalog at once.
const NOTED_MAX: usize = 1000;
/// How many names of dropped tables are remembered. The server is asked about the others.
const DROPPED_MAX: usize = 10_000;

impl Timeline {
    /// Adds a committed transaction that may have changed the schema. `notes` is `None` unless
    /// every statement has a usable one. Transactions must be added in order, and may be repeated.
    pub fn add_transaction(&mut self, xid: u32, end: u64, notes: Option<&[Note]>) -> Coverage {
        let was_current = self.is_current();
        // The stream has repeated the transaction, or a reading was ahead of it.
        if self.known.as_ref().is_some_and(|known| known.place.includes(xid, end)) {
            return if was_current { Coverage::Included } else { Coverage::Unknown };
        }

        let coverage = match notes {
            Some(notes) if was_current => self.apply_notes(xid, end, notes),
            _ => Coverage::Unknown,
        };
        if coverage == Coverage::Unknown {
            self.unread.insert(xid);
            if was_current {
                self.changes += 1;
            }
        }
        coverage
    }

    /// Updates the current tables with a transaction's notes, unless those cannot be used.
    fn apply_notes(&mut self, xid: u32, end: u64, notes: &[Note]) -> Coverage {
        let Some(known) = &mut self.known else { return Coverage::Unknown };
        if known.place.noted.len() >= NOTED_MAX {
            return Coverage::Unknown;
        }
        let Some(tables) = known.after(notes) else { return Coverage::Unknown };

        // The transaction is recorded even if no table has changed, because later notes may depend
        // on its other objects.
        let units: BTreeSet<u32> =
            notes.iter().flat_map(|note| note.units.iter().copied()).collect();
        let changed = units.iter().copied().filter(|oid| !tables.agrees_on(&known.tables, *oid));
        let changed: Vec<u32> = changed.collect();
        known.place.position = end;
        known.place.noted.push(Noted { xid, end, units: Vec::from_iter(units) });
        if !changed.is_empty() {
            // Unchanged tables keep their `Arc`, by which `Tables::newer_than` skips them.
            let described = changed.iter().filter_map(|oid| tables.get(*oid)).cloned();
            let tables = Arc::new(known.tables.replacing(changed.iter().copied(), described));
            let before = std::mem::replace(&mut known.tables, Arc::clone(&tables));
            self.record_changes(&before, &tables, &changed, notes, end);
        }
        Coverage::Included
    }

    /// Records which tables a transaction has changed, created and dropped, for the next report.
    fn record_changes(
        &mut self,
        before: &Tables,
        after: &Tables,
        changed: &[u32],
        notes: &[Note],
        end: u64,
    ) {
        if self.dropped.len() >= DROPPED_MAX {
            self.dropped.clear();
        }
        for &oid in changed {
            if after.get(oid).is_none()
                && let Some(table) = before.get(oid)
            {
                self.dropped.insert(table.relation.name.clone());
            }
        }

        // This comes second, because a transaction may drop a table and reuse its name.
        let mut created = Vec::new();
        for table in changed.iter().filter_map(|oid| after.get(*oid)) {
            self.dropped.remove(&table.relation.name);
            let is_created = table.entry.creation().is_some_and(|creation| creation.is_own);
            let oid = table.entry.oid;
            // A transaction may fill a table before it attaches it to a published one.
            let was_unpublished = notes.iter().any(|note| note.lacks(oid));
            if is_created && !was_unpublished && before.get(oid).is_none() {
                created.push(oid);
            }
        }

        // A table that changes again before it is reported no longer counts as newly created.
        let unreported = self.add_unreported(end);
        unreported.created.retain(|oid| !changed.contains(oid));
        unreported.created.extend(created);
        unreported.changed.extend(changed);
    }
}

impl Known {
    /// Returns the tables after a transaction's notes, or `None` if a reading is needed instead.
    fn after(&self, notes: &[Note]) -> Option<Tables> {
        let mut tables = self.tables.replacing([], []);
        for note in notes {
            // The server is asked why a table that exists has left the publication.
            let has_left = |oid: &u32| tables.get(*oid).is_some() && note.lacks(*oid);
            if !self.place.accepts(note) || note.existing.iter().any(has_left) {
                return None;
            }
            tables = tables.replacing(note.units.iter().copied(), note.tables.iter().cloned());
        }

        // A change of a type can alter the text of existing values. Transactions that began after
        // the note may still have written the old text, which only a reading can account for.
        let has_other_values = tables.newer_than(&self.tables).any(|table| {
            self.tables.get(table.entry.oid).is_some_and(|known| {
                known.relation.scope.have_values_changed(&table.relation.scope)
            })
        });
        (!has_other_values).then_some(tables)
    }
}
