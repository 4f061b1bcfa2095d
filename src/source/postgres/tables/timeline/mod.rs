//! Tracks the definitions of a publication's tables at the position of its stream, without I/O.
//!
//! The transaction leader must learn of each migration at its place among the rows. The timeline
//! combines two inputs for that:
//!
//! - A *note* is a message that an event trigger writes into the WAL, with the entries of the
//!   tables that a statement has changed. Notes arrive in order with the rows and cost no query,
//!   but not every change has a usable one. The module `transactions` applies them.
//! - A *reading* is the result of querying the catalog. It is complete, but shows the server's
//!   present state, which may be ahead of the stream. The module `readings` applies them.
//!
//! The tables are *current* while they include every transaction that the stream has passed on.
//! After a transaction without usable notes, they are not current until a reading has seen it.
//! The notes of any later transactions that this reading has also seen are then skipped.
//!
//! The output is a [`Due`], which the caller reports to the transaction leader and acknowledges
//! with [`Timeline::on_reported`]. The module `records` saves the tables for the next process.

mod new_files;
mod readings;
mod records;
#[cfg(test)]
mod tests;
mod transactions;

pub use records::{ReadTables, Saved};

use super::described::Tables;
use super::new_tables::Rules;
use super::note::Note;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_core::record::{HybridTime, XidSnapshot};

/// One reading of the catalog.
#[derive(Clone)]
pub struct Reading {
    pub tables: Arc<Tables>,
    pub rules: Arc<Rules>,
    /// The server's identity. A replacement server reuses XIDs and WAL positions.
    pub server: String,
    /// The transactions whose changes the reading shows.
    pub seen: XidSnapshot,
    /// The end of the WAL after the reading.
    pub wal_end: u64,
    /// How far the WAL was flushed after the reading.
    pub flushed: u64,
    /// Whether every change is announced by notes that nobody can forge.
    pub has_notes: bool,
    pub began_at: HybridTime,
    /// The result of [`Timeline::connection`] before the reading began.
    pub connection: u64,
}

/// How the tables relate to a committed transaction that may have changed the schema.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// The tables include the transaction's changes.
    Included,
    /// Only a reading can show what the transaction has changed.
    Unknown,
}

/// A transaction whose notes were used, and that no reading has seen.
#[derive(Clone, Serialize, Deserialize)]
struct Noted {
    xid: u32,
    /// The WAL position at which the transaction ends.
    end: u64,
    /// The OIDs of the objects that its notes describe.
    units: Vec<u32>,
}

/// Where in the server's history the tables are.
#[derive(Clone, Serialize, Deserialize)]
struct Place {
    server: String,
    /// Whether the server's notes can be trusted.
    has_notes: bool,
    /// The transactions that the last reading has seen.
    seen: XidSnapshot,
    /// The flush position of that reading. `seen` applies only to transactions that end by then,
    /// because a crash may reuse the XIDs of later ones.
    seen_until: u64,
    /// The end of the last transaction whose notes were used.
    position: u64,
    /// A note that was written before this position may lack a change that the tables have.
    notes_from: u64,
    /// The transactions whose notes were applied on top of the last reading, in commit order.
    noted: Vec<Noted>,
}

/// The tables, and the place in the server's history at which they had these definitions.
struct Known {
    tables: Arc<Tables>,
    place: Place,
}

/// What the transaction leader has not acted on yet.
#[derive(Default)]
struct Unreported {
    /// The OIDs of the tables that notes have changed.
    changed: BTreeSet<u32>,
    /// The tables among `changed` that were newly created.
    created: BTreeSet<u32>,
    /// The changes precede this position.
    until: u64,
}

/// A report that is due to the transaction leader.
pub struct Due {
    pub tables: Arc<Tables>,
    /// The OIDs of the tables for which the stream carries every row since their creation.
    pub created: BTreeSet<u32>,
    /// No change that the tables show ends after this position.
    pub until: u64,
    /// The reading that is new in this report, or `None` if only notes are new.
    pub reading: Option<Reading>,
}

/// Combines the readings of a publication with the notes in its stream, and decides which tables
/// are reported to the transaction leader, and when.
#[derive(Default)]
pub struct Timeline {
    /// Whether the stream passes on its notes.
    follows_notes: bool,
    connection: u64,
    /// `None` until the first reading or restore, and after `forget`.
    known: Option<Known>,
    /// The transactions without usable notes that no reading has seen.
    unread: BTreeSet<u32>,
    /// A reading that is held back until the stream has passed it. Newer readings do not replace
    /// it, or a stream that always lags would never pass one.
    oldest: Option<Reading>,
    /// The latest reading, until it is used.
    newest: Option<Reading>,
    unreported: Option<Unreported>,
    /// Whether [`Self::unreported`] has grown since the last [`Due`].
    has_grown: bool,
    /// The replica's names for the tables that notes have dropped.
    dropped: BTreeSet<String>,
    saved: Saved,
    /// The tables of the last reading, which may be an earlier process's. It is `None` if notes
    /// cannot keep them current.
    pub read: Option<ReadTables>,
    /// Counts how often the tables have changed or ceased to be current, to detect unsaved changes.
    changes: u64,
}

impl Place {
    /// Whether the tables already show the changes of the transaction that ends at `end`.
    fn includes(&self, xid: u32, end: u64) -> bool {
        let is_passed = end <= self.position;
        let is_seen_by_reading = end <= self.seen_until && self.seen.contains(xid);
        is_passed || is_seen_by_reading
    }

    /// Whether a note is still accurate. A note is written before its transaction commits, so
    /// another transaction may have changed the same objects in between.
    fn accepts(&self, note: &Note) -> bool {
        let is_missed =
            |other: &Noted| other.end > note.began || !note.snapshot.contains(other.xid);
        note.began >= self.notes_from
            && !self.noted.iter().any(|other| is_missed(other) && note.depends_on(&other.units))
    }
}

impl Timeline {
    /// Returns a number that changes whenever the stream is opened.
    pub fn connection(&self) -> u64 {
        self.connection
    }

    /// Records that the stream is being opened at this server.
    pub fn on_opened(&mut self, server: &str, has_notes: bool) {
        self.connection += 1;
        if self.known.as_ref().is_some_and(|known| known.place.server != server) {
            // A replacement server reuses XIDs and WAL positions, so the known ones mean nothing.
            self.forget();
            self.unread.clear();
        } else if !has_notes {
            self.distrust_notes();
        }
    }

    /// Forgets the tables, so that the next reading is not held back.
    pub fn forget(&mut self) {
        self.known = None;
        self.oldest = None;
        self.unreported = None;
        self.dropped.clear();
        self.changes += 1;
    }

    /// Uses no notes until the next reading.
    pub fn distrust_notes(&mut self) {
        if let Some(known) = &mut self.known {
            known.place.has_notes = false;
            self.changes += 1;
        }
    }

    /// Returns the tables if they include every transaction that the stream has passed on.
    fn current(&self) -> Option<&Known> {
        let known = self.known.as_ref()?;
        let is_current = self.follows_notes && known.place.has_notes && self.unread.is_empty();
        is_current.then_some(known)
    }

    /// Returns the tables if they are current, and the transaction leader has acted on them.
    pub fn reported(&self) -> Option<&Arc<Tables>> {
        match self.unreported {
            Some(_) => None,
            None => self.current().map(|known| &known.tables),
        }
    }

    /// Whether the tables include every transaction that the stream has passed on.
    pub fn is_current(&self) -> bool {
        self.current().is_some()
    }

    /// Whether the tables are current, and the transaction leader has yet to act on them.
    pub fn has_unreported(&self) -> bool {
        self.is_current() && self.unreported.is_some()
    }

    /// Whether something must be reported or saved.
    pub fn has_news(&self) -> bool {
        self.has_unreported() || self.has_unsaved()
    }

    /// Whether these notes change a table whose last change is unreported. The leader can often
    /// follow two separate changes without a copy, but not both at once.
    pub fn changes_unreported(&self, notes: &[Note]) -> bool {
        let mut units = notes.iter().flat_map(|note| &note.units);
        self.unreported.as_ref().is_some_and(|known| units.any(|oid| known.changed.contains(oid)))
    }

    /// Whether the tables are current, and show the changes of the transaction that ends at `end`.
    pub fn includes(&self, xid: u32, end: u64) -> bool {
        self.current().is_some_and(|known| known.place.includes(xid, end))
    }

    /// Whether the notes of a transaction show that it has dropped a table.
    pub fn is_dropped_by(&self, xid: u32, oid: u32) -> bool {
        let Some(Known { tables, place }) = self.current() else { return false };
        let is_own = |noted: &Noted| noted.xid == xid && noted.units.contains(&oid);
        tables.get(oid).is_none() && place.noted.last().is_some_and(is_own)
    }

    /// Whether notes have dropped the last table of this name.
    pub fn is_dropped(&self, name: &str) -> bool {
        self.dropped.contains(name)
    }

    /// Records that the tables have changed before this position, and must be reported and saved.
    fn add_unreported(&mut self, until: u64) -> &mut Unreported {
        self.changes += 1;
        self.has_grown = true;
        let unreported = self.unreported.get_or_insert_default();
        unreported.until = unreported.until.max(until);
        unreported
    }

    /// Returns the tables, if notes have changed them since they were last reported.
    pub fn take_noted(&mut self) -> Option<Due> {
        if self.has_unreported() { self.due() } else { None }
    }

    /// Builds the next report. The changes count as unreported until [`Self::on_reported`], but
    /// each created table is handed out only once.
    fn due(&mut self) -> Option<Due> {
        self.has_grown = false;
        let tables = Arc::clone(&self.known.as_ref()?.tables);
        let mut due = Due { tables, created: BTreeSet::new(), until: 0, reading: None };
        if let Some(unreported) = &mut self.unreported {
            due.until = unreported.until;
            due.created = std::mem::take(&mut unreported.created);
        }
        Some(due)
    }

    /// Records that the transaction leader has acted on the last [`Due`].
    pub fn on_reported(&mut self) {
        // Changes that arrived while the leader was acting need another report.
        if !self.has_grown {
            self.unreported = None;
        }
    }
}
