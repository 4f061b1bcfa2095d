//! A publication's tables at the position of its stream. It is pure.
//!
//! Notes carry the entries of the tables that their statements change. So the transaction leader
//! learns of each migration at its place among the rows, without a query. A reading of the catalog
//! that shows something else is held back until the stream has passed it, and then adds only what
//! no note has said.
//!
//! After a transaction without usable notes, the tables are unknown until a reading has seen it.
//! That reading may be ahead of the stream, and the notes of the transactions that it has seen are
//! skipped.

mod records;
#[cfg(test)]
mod tests;

pub use records::{ReadTables, Saved};

use super::described::{Described, Tables};
use super::entry::Entry;
use super::new_tables::Rules;
use super::note::Note;
use super::rules::TableRules;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::coordinator::{RewriteNote, Scope};
use untorn_core::record::{HybridTime, XidSnapshot};

/// How many transactions in a row are taken from their notes. Each may cost a report and a
/// migration, so the rest of a longer backlog is read from the catalog at once.
const NOTED_MAX: usize = 1000;
/// How many names of dropped tables are remembered. The server is asked about the others.
const DROPPED_MAX: usize = 10_000;

/// One reading of the catalog.
#[derive(Clone)]
pub struct Reading {
    pub tables: Arc<Tables>,
    pub rules: Arc<Rules>,
    /// Tells its server from a replacement, which reuses XIDs and WAL positions.
    pub server: String,
    pub seen: XidSnapshot,
    /// The end of the WAL afterward, and how far that was flushed.
    pub wal_end: u64,
    pub flushed: u64,
    /// Whether every change is announced by notes that nobody can forge.
    pub has_notes: bool,
    pub began_at: HybridTime,
    /// The result of [`Timeline::connection`] before it began.
    pub connection: u64,
}

/// How the tables relate to a committed transaction that may have changed the schema.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// They include its changes.
    Included,
    /// Only a reading can show those.
    Unknown,
}

/// A transaction whose notes were used, and that no reading has seen.
#[derive(Clone, Serialize, Deserialize)]
struct Noted {
    xid: u32,
    end: u64,
    units: Vec<u32>,
}

/// Where in the server's history the tables are.
#[derive(Clone, Serialize, Deserialize)]
struct Place {
    server: String,
    has_notes: bool,
    /// The transactions that the last reading has seen. A crash may reuse the XIDs of those that
    /// end after `seen_until`.
    seen: XidSnapshot,
    seen_until: u64,
    /// The end of the last transaction whose notes were used.
    position: u64,
    /// A note that was written before this position may lack a change that the tables have.
    notes_from: u64,
    noted: Vec<Noted>,
}

struct Known {
    tables: Arc<Tables>,
    place: Place,
}

/// What the transaction leader has not acted on yet.
#[derive(Default)]
struct Unreported {
    /// The tables that notes have changed, and those of them that they have created.
    changed: BTreeSet<u32>,
    created: BTreeSet<u32>,
    /// The changes precede this position.
    until: u64,
}

/// What to report.
pub struct Due {
    pub tables: Arc<Tables>,
    /// The stream has sent every row of these since their creation.
    pub created: BTreeSet<u32>,
    /// No change that the tables show ends after this position.
    pub until: u64,
    /// The reading that they include for the first time.
    pub reading: Option<Reading>,
}

/// Combines the readings of a publication with the notes in its stream, and decides which tables
/// are reported to the transaction leader, and when.
#[derive(Default)]
pub struct Timeline {
    /// Whether the stream passes on its notes.
    follows_notes: bool,
    connection: u64,
    known: Option<Known>,
    /// The transactions without usable notes that no reading has seen.
    unread: BTreeSet<u32>,
    /// The readings that are held back. The oldest stays, or a stream that always lags would never
    /// pass one.
    oldest: Option<Reading>,
    newest: Option<Reading>,
    unreported: Option<Unreported>,
    /// Whether [`Self::unreported`] has grown since the last [`Due`].
    has_grown: bool,
    /// The replica's names for the tables that notes have dropped.
    dropped: BTreeSet<String>,
    saved: Saved,
    /// The last reading, perhaps an earlier process's, if its entries say everything about the
    /// tables.
    pub read: Option<ReadTables>,
    /// How often the tables have changed, or have ceased to be current.
    changes: u64,
}

impl Place {
    fn includes(&self, xid: u32, end: u64) -> bool {
        end <= self.position || end <= self.seen_until && self.seen.contains(xid)
    }

    /// Whether a note still describes its objects. It is written before its transaction commits, so
    /// another one may have changed its objects since.
    fn accepts(&self, note: &Note) -> bool {
        let is_missed =
            |other: &Noted| other.end > note.began || !note.snapshot.contains(other.xid);
        note.began >= self.notes_from
            && !self.noted.iter().any(|other| is_missed(other) && note.depends_on(&other.units))
    }
}

impl Known {
    /// Returns a reading's tables, with what the notes of later transactions have said.
    fn merged_with(&self, reading: &Reading) -> Arc<Tables> {
        let later = self.place.noted.iter().filter(|noted| !reading.seen.contains(noted.xid));
        let units = later.flat_map(|noted| noted.units.iter().copied());
        let units: Vec<u32> =
            units.filter(|oid| !self.tables.agrees_on(&reading.tables, *oid)).collect();
        if units.is_empty() {
            return Arc::clone(&reading.tables);
        }
        let kept = units.iter().filter_map(|oid| self.tables.get(*oid)).cloned();
        Arc::new(reading.tables.replacing(units.iter().copied(), kept))
    }

    /// Returns the tables after a transaction, unless only the server can say what it means for
    /// their rows.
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
        // Transactions that began after the note may still have written the old text of such
        // values.
        let has_other_values = tables.newer_than(&self.tables).any(|table| {
            self.tables.get(table.entry.oid).is_some_and(|known| {
                Scope::parse(&known.relation.scope)
                    .have_values_changed(&Scope::parse(&table.relation.scope))
            })
        });
        (!has_other_values).then_some(tables)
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

impl Timeline {
    /// Returns a number that changes whenever the stream is opened.
    pub fn connection(&self) -> u64 {
        self.connection
    }

    /// Records that the stream is being opened at this server.
    pub fn on_opened(&mut self, server: &str, has_notes: bool) {
        self.connection += 1;
        if self.known.as_ref().is_some_and(|known| known.place.server != server) {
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

    /// Like [`Self::current`], if the transaction leader has acted on them.
    pub fn reported(&self) -> Option<&Arc<Tables>> {
        match self.unreported {
            Some(_) => None,
            None => self.current().map(|known| &known.tables),
        }
    }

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
    /// follow two changes without a copy, but not their sum.
    pub fn changes_unreported(&self, notes: &[Note]) -> bool {
        let mut units = notes.iter().flat_map(|note| &note.units);
        self.unreported.as_ref().is_some_and(|known| units.any(|oid| known.changed.contains(oid)))
    }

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

    /// Adds a committed transaction that may have changed the schema. `notes` is `None` unless
    /// every statement has a usable one. Transactions must be added in order, and may be repeated.
    pub fn add_transaction(&mut self, xid: u32, end: u64, notes: Option<&[Note]>) -> Coverage {
        let was_current = self.is_current();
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

        let units: BTreeSet<u32> =
            notes.iter().flat_map(|note| note.units.iter().copied()).collect();
        let changed = units.iter().copied().filter(|oid| !tables.agrees_on(&known.tables, *oid));
        let changed: Vec<u32> = changed.collect();
        known.place.position = end;
        known.place.noted.push(Noted { xid, end, units: Vec::from_iter(units) });
        if !changed.is_empty() {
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
        let gone = changed.iter().filter(|oid| after.get(**oid).is_none());
        let gone = gone.filter_map(|oid| before.get(*oid));
        self.dropped.extend(gone.map(|table| table.relation.name.clone()));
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
        let unreported = self.add_unreported(end);
        unreported.created.retain(|oid| !changed.contains(oid));
        unreported.created.extend(created);
        unreported.changed.extend(changed);
    }

    fn add_unreported(&mut self, until: u64) -> &mut Unreported {
        self.changes += 1;
        self.has_grown = true;
        let unreported = self.unreported.get_or_insert_default();
        unreported.until = unreported.until.max(until);
        unreported
    }

    pub fn add_reading(&mut self, reading: Reading) {
        self.newest = Some(reading);
    }

    /// Continues from the newest reading that need not be held back. The stream has added all
    /// transactions up to `reached`. With `is_required`, no reading is held back.
    pub fn take_reading(&mut self, reached: u64, is_required: bool) -> Option<Due> {
        let newest = self.newest.clone()?;
        let may_be_explained = |known: &Known| {
            newest.has_notes
                && newest.server == known.place.server
                && !known.merged_with(&newest).has_same_entries(&known.tables)
        };
        let flushed = newest.flushed;
        // Notes that the stream has yet to send may explain why the reading differs.
        let is_held_back =
            !is_required && flushed > reached && self.current().is_some_and(may_be_explained);
        let reading = if is_held_back {
            let passed = self.oldest.take_if(|oldest| oldest.flushed <= reached);
            self.oldest.get_or_insert(newest);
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

    /// Replaces the tables with a reading's, except for noted changes that it has not seen.
    fn continue_from(&mut self, reading: &Reading) {
        let was_current = self.is_current();
        let known = self.known.take().filter(|known| known.place.server == reading.server);
        let tables =
            known.as_ref().map_or(Arc::clone(&reading.tables), |known| known.merged_with(reading));
        let is_same = known.as_ref().is_some_and(|known| known.tables.has_same_entries(&tables));
        let mut place = Place {
            server: reading.server.clone(),
            has_notes: reading.has_notes,
            seen: reading.seen.clone(),
            seen_until: reading.flushed,
            position: 0,
            notes_from: 0,
            noted: Vec::new(),
        };
        if let Some(Known { place: before, .. }) = known {
            let (seen, later): (Vec<Noted>, Vec<Noted>) =
                before.noted.into_iter().partition(|noted| reading.seen.contains(noted.xid));
            place.position = before.position;
            place.notes_from = seen.iter().map(|noted| noted.end).fold(before.notes_from, u64::max);
            place.noted = later;
        }
        self.unread.retain(|xid| !reading.seen.contains(*xid));
        if !is_same {
            self.dropped.clear();
            self.add_unreported(reading.flushed);
        }
        if !is_same || !was_current {
            place.notes_from = place.notes_from.max(reading.wal_end);
        }
        self.known = Some(Known { tables, place });
        if was_current != self.is_current() {
            self.changes += 1;
        }
    }

    /// Returns the tables, if notes have changed them since they were last reported.
    pub fn take_noted(&mut self) -> Option<Due> {
        if self.has_unreported() { self.due() } else { None }
    }

    fn due(&mut self) -> Option<Due> {
        self.has_grown = false;
        let unreported = self.unreported.as_mut();
        Some(Due {
            tables: Arc::clone(&self.known.as_ref()?.tables),
            until: unreported.as_ref().map_or(0, |unreported| unreported.until),
            created: unreported.map(|known| std::mem::take(&mut known.created)).unwrap_or_default(),
            reading: None,
        })
    }

    /// Records that the transaction leader has acted on the last [`Due`].
    pub fn on_reported(&mut self) {
        if !self.has_grown {
            self.unreported = None;
        }
    }
}
