//! Advances the timeline by readings of the catalog.
//!
//! A reading may show migrations that the stream has not reached. Using it at once would report
//! them ahead of the rows that precede them. So a reading that differs from the current tables is
//! held back until the stream has passed it, and then adds only what no note has said.

use super::{Due, Known, Place, Reading, Timeline};
use crate::postgres::tables::described::Tables;
use std::sync::Arc;

impl Timeline {
    /// Stores a reading, which has no effect until [`Self::take_reading`] uses it.
    pub fn add_reading(&mut self, reading: Reading) {
        self.newest = Some(reading);
    }

    /// Applies the newest reading that need not be held back, and returns the resulting report, or
    /// `None` if there is no such reading. The stream has added all transactions up to `reached`.
    /// With `is_required`, no reading is held back.
    pub fn take_reading(&mut self, reached: u64, is_required: bool) -> Option<Due> {
        let newest = self.newest.clone()?;
        let flushed = newest.flushed;
        let reading = if !is_required && self.must_hold_back(&newest, reached) {
            // A stream that always lags never passes the newest reading. So one reading is set
            // aside until the stream has passed it, and only then replaced.
            let passed = self.oldest.take_if(|oldest| oldest.flushed <= reached);
            if self.oldest.is_none() {
                self.oldest = Some(newest);
            }
            passed?
        } else {
            self.oldest = None;
            self.newest.take()?
        };
        self.continue_from(&reading);
        // A copy that the stream has requested meanwhile begins after this position.
        let due = self.due()?;
        Some(Due { until: due.until.max(flushed), reading: Some(reading), ..due })
    }

    /// Whether a reading differs from the current tables, and notes that the stream has yet to send
    /// may explain why.
    fn must_hold_back(&self, reading: &Reading, reached: u64) -> bool {
        let Some(known) = self.current() else { return false };
        let is_ahead = reading.flushed > reached;
        let expects_notes = reading.has_notes && reading.server == known.place.server;
        is_ahead && expects_notes && !known.merged_with(reading).has_same_entries(&known.tables)
    }

    /// Replaces the tables with a reading's, except for noted changes that it has not seen.
    fn continue_from(&mut self, reading: &Reading) {
        let was_current = self.is_current();
        let mut tables = Arc::clone(&reading.tables);
        let mut place = Place::of_reading(reading);
        let mut is_same = false;
        // Nothing is kept from another server, whose XIDs and WAL positions are unrelated.
        if let Some(known) = self.known.take()
            && known.place.server == reading.server
        {
            tables = known.merged_with(reading);
            is_same = known.tables.has_same_entries(&tables);
            place.keep_progress_of(known.place);
        }

        // The tables become current again once readings have seen all transactions without usable
        // notes.
        self.unread.retain(|xid| !reading.seen.contains(*xid));
        if !is_same {
            self.dropped.clear();
            self.add_unreported(reading.flushed);
        }
        if !is_same || !was_current {
            // The reading may include changes that no note has announced. A note that was written
            // before the reading ended could lack them, and would undo them.
            place.notes_from = place.notes_from.max(reading.wal_end);
        }
        self.known = Some(Known { tables, place });
        if was_current != self.is_current() {
            self.changes += 1;
        }
    }
}

impl Known {
    /// Returns a reading's tables, updated with the notes of the transactions that it has not seen.
    fn merged_with(&self, reading: &Reading) -> Arc<Tables> {
        // A note that is newer than the reading prevails, or the reading would undo its change.
        let mut units = Vec::new();
        for noted in &self.place.noted {
            if reading.seen.contains(noted.xid) {
                continue;
            }
            for &oid in &noted.units {
                if !self.tables.agrees_on(&reading.tables, oid) {
                    units.push(oid);
                }
            }
        }
        if units.is_empty() {
            return Arc::clone(&reading.tables);
        }
        let kept = units.iter().filter_map(|oid| self.tables.get(*oid)).cloned();
        Arc::new(reading.tables.replacing(units.iter().copied(), kept))
    }
}

impl Place {
    /// Returns the place of a reading to which no notes have been applied.
    fn of_reading(reading: &Reading) -> Self {
        Self {
            server: reading.server.clone(),
            has_notes: reading.has_notes,
            seen: reading.seen.clone(),
            seen_until: reading.flushed,
            position: 0,
            notes_from: 0,
            noted: Vec::new(),
        }
    }

    /// Takes over the stream's progress from the place before this reading.
    fn keep_progress_of(&mut self, before: Place) {
        self.position = before.position;
        self.notes_from = before.notes_from;
        for noted in before.noted {
            if self.seen.contains(noted.xid) {
                // The transaction is forgotten, so `accepts` can no longer tell which notes have
                // missed its changes. It must refuse all that began before its end.
                self.notes_from = self.notes_from.max(noted.end);
            } else {
                self.noted.push(noted);
            }
        }
    }
}
