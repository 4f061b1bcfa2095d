//! Decides when the transaction leader learns of a change to the published tables, without I/O
//! (rule "published tables").
//!
//! The leader must learn of each migration at its place among the rows, so the tables come from a
//! [`Timeline`]. The output is a [`Due`], which the caller reports and acknowledges with
//! [`Reporter::on_reported`]. The module `records` saves the tables for the next process.

mod new_files;
mod records;
#[cfg(test)]
mod tests;

use super::described::Tables;
use super::history::Base;
use super::note::{Note, Reading, units_of};
use super::rules::TableRules;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::record::XidSnapshot;
use untorn_core::timeline::{Place, Timeline, Transaction};

pub use records::{ReadTables, Saved, Version};

/// How many names of dropped tables are remembered. The server is asked about the others.
const DROPPED_MAX: usize = 10_000;

/// How the tables relate to a committed transaction that may have changed the schema.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// The tables include the transaction's changes.
    Included,
    /// Only a reading can show what the transaction has changed.
    Unknown,
}

/// Tables by their OIDs, each with the highest attribute number that it had before.
pub type Extended = BTreeMap<u32, i16>;

/// What the transaction leader has not acted on yet.
#[derive(Default)]
struct Unreported {
    /// The OIDs of the tables that notes have changed.
    changed: BTreeSet<u32>,
    /// The tables among `changed` that were newly created.
    created: BTreeSet<u32>,
    /// The tables among `changed` that were rewritten only to fill new columns.
    extended: Extended,
    /// The changes precede this position.
    until: u64,
}

/// A report that is due to the transaction leader.
pub struct Due {
    pub tables: Arc<Tables>,
    /// The OIDs of the tables for which the stream carries every row since their creation.
    pub created: BTreeSet<u32>,
    /// The tables that were rewritten since the last report, but only to fill new columns.
    pub extended: Extended,
    /// No change that the tables show ends after this position.
    pub until: u64,
    /// The reading that is new in this report, or `None` if only notes are new.
    pub reading: Option<Arc<Reading>>,
}

/// Tracks what has changed in a publication since it was last reported and saved.
#[derive(Default)]
pub struct Reporter {
    timeline: Timeline<Tables>,
    /// The identity of the server that the timeline describes.
    server: String,
    /// Whether the stream passes on its notes.
    follows_notes: bool,
    connection: u64,
    unreported: Option<Unreported>,
    /// Whether [`Self::unreported`] has grown since the last [`Due`].
    has_grown: bool,
    /// The replica's names for the tables that notes have dropped.
    dropped: BTreeSet<String>,
    saved: Saved,
    /// The tables of the last reading, which may be an earlier process's. It is `None` if notes
    /// cannot keep them current.
    pub read: Option<ReadTables>,
    /// Counts how often the tables have changed, to detect unsaved changes.
    changes: u64,
}

impl Reporter {
    /// Returns a number that changes whenever the stream is opened.
    pub fn connection(&self) -> u64 {
        self.connection
    }

    /// Records that the stream is being opened at this server.
    pub fn on_opened(&mut self, server: &str, has_notes: bool) {
        self.connection += 1;
        self.follow_server(server);
        if !has_notes {
            self.distrust_notes();
        }
    }

    fn follow_server(&mut self, server: &str) {
        if self.server != server {
            // A replacement server reuses XIDs and WAL positions, so the known ones mean nothing.
            server.clone_into(&mut self.server);
            self.timeline = Timeline::default();
            self.forget();
        }
    }

    /// Forgets the tables, so that the next reading is not held back.
    pub fn forget(&mut self) {
        self.timeline.restore(None, Place::default());
        self.unreported = None;
        self.dropped.clear();
    }

    /// Uses no notes until the next reading.
    pub fn distrust_notes(&mut self) {
        self.timeline.distrust_notes();
    }

    /// Returns the tables if they include every transaction that the stream has passed on.
    fn current(&self) -> Option<&Arc<Tables>> {
        if self.follows_notes { self.timeline.current() } else { None }
    }

    /// Returns the tables from which a new connection's history can start, if they are current.
    pub fn base(&self) -> Option<Base> {
        let tables = Some(Arc::clone(self.current()?));
        let position = self.timeline.place().shows_until();
        Some(Base { tables, snapshot: XidSnapshot::default(), position })
    }

    /// Returns the tables if they are current, and the transaction leader has acted on them.
    pub fn reported(&self) -> Option<&Arc<Tables>> {
        if self.unreported.is_none() { self.current() } else { None }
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
        self.unreported.as_ref().is_some_and(|known| !known.changed.is_disjoint(&units_of(notes)))
    }

    /// Whether the tables are current, and show the changes of the transaction that ends at `end`.
    pub fn includes(&self, xid: u32, end: u64) -> bool {
        self.is_current() && self.timeline.has_passed(xid, end)
    }

    /// Whether the notes of a transaction show that it has dropped a table.
    pub fn is_dropped_by(&self, xid: u32, oid: u32) -> bool {
        self.current().is_some_and(|tables| tables.get(oid).is_none())
            && self.timeline.is_described_by(xid, oid)
    }

    /// Whether notes have dropped the last table of this name.
    pub fn is_dropped(&self, name: &str) -> bool {
        self.dropped.contains(name)
    }

    /// Adds a committed transaction that may have changed the schema. `notes` is `None` unless
    /// every statement has a usable one. Transactions must be added in order, and may be repeated.
    pub fn add_transaction(&mut self, xid: u32, end: u64, notes: Option<&Arc<[Note]>>) -> Coverage {
        let before = self.current().cloned();
        // Notes that were applied only later would change the tables without a report of their own.
        let notes = if before.is_some() { notes } else { None };
        self.timeline.add_transaction(Transaction { xid, end, notes });
        let Some((before, after)) = before.zip(self.current().cloned()) else {
            return Coverage::Unknown;
        };
        if let Some(notes) = notes
            && !Arc::ptr_eq(&before, &after)
        {
            self.record_changes(&before, &after, notes, end);
        }
        Coverage::Included
    }

    /// Records which tables a transaction has changed, created and dropped, for the next report.
    fn record_changes(&mut self, before: &Tables, after: &Tables, notes: &[Note], end: u64) {
        let mut changed = units_of(notes);
        changed.retain(|oid| !before.agrees_on(after, *oid));

        if self.dropped.len() >= DROPPED_MAX {
            self.dropped.clear();
        }
        for &oid in &changed {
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
            let was_unpublished = notes.iter().any(|note| note.contents.unpublished.contains(&oid));
            if is_created && !was_unpublished && before.get(oid).is_none() {
                created.push(oid);
            }
        }

        // A table that changes again before it is reported no longer counts as newly created.
        let unreported = self.add_unreported(end);
        unreported.created.retain(|oid| !changed.contains(oid));
        unreported.created.extend(created);
        unreported.extended.retain(|oid, _| !changed.contains(oid));
        unreported.changed.extend(changed);
    }

    /// Stores a reading of `server`, which has no effect until [`Self::take_reading`] uses it.
    pub fn add_reading(&mut self, server: &str, reading: Reading) {
        self.follow_server(server);
        self.timeline.add_reading(Arc::new(reading));
    }

    /// Uses the newest reading that need not be held back, and returns the resulting report, or
    /// `None` if there is no such reading. The stream has added all transactions up to `reached`.
    /// With `is_required`, no reading is held back.
    pub fn take_reading(
        &mut self,
        reached: u64,
        is_required: bool,
        rules: &TableRules,
    ) -> Option<Due> {
        let newest = Arc::clone(self.timeline.newest_reading()?);
        let before = self.timeline.definitions().cloned();

        // The notes that the stream has yet to send may explain what is new in the reading.
        let expects_notes = self.is_current() && newest.has_notes;
        let reading = if is_required || !expects_notes || self.timeline.is_confirmed_by(&newest) {
            self.timeline.skip_to_newest()?
        } else {
            self.timeline.pass(reached)?
        };
        let after = self.timeline.definitions()?.without_excluded(rules);
        self.timeline.amend(Arc::clone(&after));
        if before.as_ref().is_none_or(|before| !before.has_same_entries(&after)) {
            self.dropped.clear();
            // As after a note, a table that has changed again no longer counts as newly created.
            let is_same = |oid: &u32| before.as_ref().is_some_and(|it| it.agrees_on(&after, *oid));
            let unreported = self.add_unreported(reading.position);
            unreported.created.retain(is_same);
            unreported.extended.retain(|oid, _| is_same(oid));
        }

        // A copy that the stream has requested meanwhile begins after the newest reading.
        let due = self.due()?;
        Some(Due { until: due.until.max(newest.position), reading: Some(reading), ..due })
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
        let tables = Arc::clone(self.timeline.definitions()?);
        let (created, extended) = Default::default();
        let mut due = Due { tables, created, extended, until: 0, reading: None };
        if let Some(unreported) = &mut self.unreported {
            due.until = unreported.until;
            due.created = std::mem::take(&mut unreported.created);
            due.extended = std::mem::take(&mut unreported.extended);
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
