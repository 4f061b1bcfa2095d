//! Tracks one source's schema at the position of its stream (rule "notes"). It is pure.
//!
//! A *reading* is the result of querying the source's catalog. A *note* is a message in the stream,
//! in which an event trigger gives the new definitions of some *units*, such as a table with its
//! columns and indexes. The replica adds both, and asks for the schema that fits its rows.
//!
//! A reading of the catalog is ahead of the stream, and can be used only once the stream has passed
//! it. From then on, notes keep it current. A transaction without definitions makes the schema
//! unknown, until the stream passes a reading that has seen that transaction. A stream that is
//! opened again continues from the timeline's [`Past`].
//!
//! For example, a reading at WAL position 100 becomes the known schema when the stream reaches 100.
//! A transaction that ends at 120 adds a column, and its note updates that table. One at 130
//! changes too many objects to describe them, so the schema is unknown until the stream passes the
//! next reading, at 150.

mod past;

pub use past::Past;

use crate::catalog::{Catalog, Unit};
use crate::note::Note;
use crate::object::{Id, Kind, Object};
use crate::watch::Reading;
use past::Milestone;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use untorn_core::record::XidSnapshot;

/// How many readings are kept for a stream that lags.
const READINGS_MAX: usize = 8;
/// For how many units the last writer is remembered, before a reading replaces that knowledge.
const WRITERS_MAX: usize = 100_000;
/// How many bytes of notes are kept until a reading has seen them.
const UNREAD_BYTES_MAX: usize = 64 << 20;

/// What a transaction has changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The schema after the transaction is unknown.
    Unknown,
    Known {
        /// The old and new names of the changed objects, or `None` if the schema was unknown
        /// before.
        names: Option<BTreeSet<String>>,
        /// Whether it may matter for the rows of a published table.
        affects_rows: bool,
    },
}

/// A source's transaction that has changed the schema.
#[cfg_attr(test, derive(Clone))]
struct Transaction {
    xid: u32,
    /// `None` if a statement has no definitions.
    notes: Option<Vec<Note>>,
    /// The size that counts toward `UNREAD_BYTES_MAX`.
    bytes: usize,
}

/// A known schema, with the state needed to detect a note that is older than a part of the schema.
struct Known {
    catalog: Arc<Catalog>,
    /// The WAL position of the last reading that showed more than the notes had.
    read_at: u64,
    /// Maps a unit's OID to the XID of the transaction that last described it.
    writers: BTreeMap<u32, u32>,
    /// The last transaction that renamed an object. A concurrent transaction's note may have the
    /// old name in any unit.
    renamer: Option<u32>,
    /// The transactions that no later note has seen. A commit is in the WAL before it is visible.
    recent: Vec<u32>,
    /// The `recent` transactions of the milestone from which this state was restored. Milestones do
    /// not keep `writers`, so these transactions may have changed any unit.
    inherited: Vec<u32>,
}

impl Known {
    fn new(catalog: Arc<Catalog>, read_at: u64, recent: Vec<u32>) -> Self {
        let inherited = recent.clone();
        Self { catalog, read_at, writers: BTreeMap::new(), renamer: None, recent, inherited }
    }

    /// Whether a transaction other than `xid` may have changed one of these units, without being
    /// visible in the snapshot in which `xid` described them.
    fn has_unseen_writer<'a>(
        &self,
        xid: u32,
        snapshot: &XidSnapshot,
        units: impl Iterator<Item = &'a u32>,
    ) -> bool {
        let of_these_units = units.filter_map(|unit| self.writers.get(unit));
        let of_any_unit = self.renamer.iter().chain(&self.inherited);
        of_these_units.chain(of_any_unit).any(|&writer| writer != xid && !snapshot.contains(writer))
    }

    /// Applies a transaction's notes, or returns `None` if they do not give the schema after it.
    ///
    /// A note is written before its transaction commits. If another transaction changed one of its
    /// units meanwhile, as two concurrent `CREATE INDEX` do, neither note has the result.
    fn after(mut self, Transaction { xid, notes, .. }: &Transaction) -> Option<Self> {
        for Note { began, snapshot, units, objects } in notes.as_ref()? {
            // Such a note could overwrite newer definitions with older ones.
            if *began < self.read_at || self.has_unseen_writer(*xid, snapshot, units.iter()) {
                return None;
            }
            if objects.iter().any(|object| is_renamed(&self.catalog, object)) {
                self.renamer = Some(*xid);
            }
            Arc::make_mut(&mut self.catalog).update(Some(units), objects.iter().cloned());
            self.writers.extend(units.iter().map(|unit| (*unit, *xid)));
            self.recent.retain(|earlier| !snapshot.contains(*earlier));
        }
        self.recent.push(*xid);
        Some(self)
    }
}

/// Combines the readings of a source's catalog with the notes in its stream.
#[derive(Default)]
pub struct Timeline {
    /// The schema after the last added transaction, or `None` if that is unknown.
    known: Option<Known>,
    /// The readings that the stream has not passed, oldest first.
    ahead: VecDeque<Reading>,
    /// The added transactions that the last passed reading had not seen.
    unread: Vec<Transaction>,
    unread_bytes: usize,
    /// The end of the last transaction in the WAL.
    end: u64,
    /// The WAL position of the last reading that the stream has passed.
    passed: u64,
    /// Until the stream is open, a reading may be of another server, or older than its slot.
    is_open: bool,
    /// The newest reading since the stream was opened again.
    newest: Option<Reading>,
    /// The newest of all readings, which is the one that a migration would use.
    last_read: Option<Reading>,
    /// The catalog of [`Past::used_at`], unless an earlier process has read it.
    used: Option<Arc<Catalog>>,
    /// Whether `used` may contain a change that had no note, and that the known schema lacks.
    /// Milestones then store no schema, because a later process would undo that change.
    is_used_ahead: bool,
    /// What [`Self::latest`] returned before the stream was opened again.
    before_restart: Option<Arc<Catalog>>,
    past: Past,
}

impl Timeline {
    #[must_use]
    pub fn past(&self) -> &Past {
        &self.past
    }

    /// Continues from the last schema of an earlier process. No transaction may have been added.
    pub fn restore(&mut self, past: Past) {
        if let Some(Milestone { end, catalog, read_at, recent, .. }) = past.last().cloned() {
            self.end = end;
            self.known = catalog.map(|catalog| Known::new(catalog, read_at, recent));
        }
        self.past = past;
    }

    /// Returns to the schema at the WAL position `after`, from which the stream will resume.
    pub fn restart(&mut self, after: u64) {
        let before_restart = self.latest();
        let Self { mut past, last_read, used, .. } = std::mem::take(self);
        *self = Self { last_read, used, before_restart, ..Self::default() };
        past.rewind(after);
        self.restore(past);
    }

    /// Forgets the schema, because the stream will skip transactions.
    pub fn forget(&mut self) {
        *self = Self { before_restart: self.latest(), ..Self::default() };
    }

    /// Records that the stream is open, so that it will pass the readings from now on.
    pub fn open(&mut self) {
        self.is_open = true;
    }

    #[must_use]
    pub fn is_known(&self) -> bool {
        self.known.is_some()
    }

    /// Returns a schema that includes every transaction that was added, and perhaps later ones.
    #[must_use]
    pub fn latest(&self) -> Option<Arc<Catalog>> {
        match &self.newest {
            Some(read) if self.is_covered_by(read) => Some(Arc::clone(&read.catalog)),
            // Nothing has arrived since the restart, so the schema from before it is still the
            // newest.
            None if self.unread.is_empty() && self.before_restart.is_some() => {
                self.before_restart.clone()
            }
            _ => self.catalog(),
        }
    }

    /// Whether the event triggers announce every change.
    #[must_use]
    pub fn has_notes(&self) -> bool {
        self.newest.as_ref().is_none_or(|reading| reading.has_notes)
    }

    /// Whether the newest reading has seen every change that the stream has sent. `None` if there
    /// is no reading, or if changes may lack notes.
    #[must_use]
    pub fn is_read(&self) -> Option<bool> {
        let newest = self.newest.as_ref().filter(|reading| reading.has_notes)?;
        Some(self.is_covered_by(newest))
    }

    /// Records a reading that may have begun before the last restart.
    pub fn add_early_reading(&mut self, reading: &Reading) {
        self.last_read = Some(reading.clone());
    }

    /// Records a reading, which is used once the stream has passed it.
    pub fn add_reading(&mut self, reading: &Reading) {
        self.last_read = Some(reading.clone());
        self.newest = Some(reading.clone());
        if !reading.has_notes {
            // Changes may go unannounced, so no schema can be tied to a position of the stream.
            self.known = None;
            self.ahead.clear();
            self.past.forget_schemas();
            self.forget_unread(&reading.snapshot);
        } else if self.is_open
            && self.ahead.back().is_none_or(|last| last.snapshot != reading.snapshot)
        {
            // The oldest stays, or a stream that always lags would never pass one.
            if self.ahead.len() == READINGS_MAX {
                self.ahead.remove(1);
            }
            self.ahead.push_back(reading.clone());
        }
    }

    /// Adds the transaction `xid`, which ends at the WAL position `end`. `definitions` has its
    /// notes as JSON, or is `None` if a statement has none. A repeated transaction is ignored.
    pub fn add_transaction(
        &mut self,
        (xid, end): (u32, u64),
        definitions: Option<&[impl AsRef<[u8]>]>,
    ) -> Effect {
        let notes =
            definitions.and_then(|all| all.iter().map(|json| Note::parse(json.as_ref())).collect());
        let lengths = definitions.into_iter().flatten().map(|json| json.as_ref().len());
        let bytes = size_of::<Transaction>() + lengths.sum::<usize>();
        self.add(end, Transaction { xid, notes, bytes })
    }

    fn add(&mut self, end: u64, transaction: Transaction) -> Effect {
        if end <= self.end {
            return Effect::Known { names: Some(BTreeSet::new()), affects_rows: false };
        }

        let was_known = self.known.is_some();
        // A reading at `end` itself may include this transaction, and so is not passed yet.
        self.pass(end - 1);
        self.end = end;
        let before = self.catalog();
        self.known = self.known.take().and_then(|known| known.after(&transaction));
        self.add_milestone();
        self.keep_unread(transaction);

        let Some(before) = before else { return Effect::Unknown };
        let Some(Known { catalog: after, .. }) = &self.known else { return Effect::Unknown };

        // The schema has only just become known, so anything may have changed before this
        // transaction.
        if !was_known {
            return Effect::Known { names: None, affects_rows: true };
        }
        Effect::Known {
            names: Some(before.changed_names(after)),
            affects_rows: affects_rows(&before, after),
        }
    }

    /// Keeps a transaction, so that its notes can be applied to a reading that has not seen it.
    fn keep_unread(&mut self, transaction: Transaction) {
        self.unread_bytes += transaction.bytes;
        if self.unread_bytes > UNREAD_BYTES_MAX {
            // Without the notes, only a reading that has seen this transaction can be used.
            self.unread = vec![Transaction { notes: None, bytes: 0, ..transaction }];
            self.unread_bytes = 0;
        } else {
            self.unread.push(transaction);
        }
    }

    /// Whether a reading has seen every transaction that was added.
    fn is_covered_by(&self, reading: &Reading) -> bool {
        self.unread.iter().all(|unread| reading.snapshot.contains(unread.xid))
    }

    /// Returns the WAL position of the newest reading.
    #[must_use]
    pub fn read_at(&self) -> Option<u64> {
        self.newest.as_ref().map(|reading| reading.wal)
    }

    /// Records that the replica has been changed according to the newest reading.
    pub fn mark_used(&mut self) {
        let Some(Reading { catalog, wal, .. }) = &self.last_read else { return };
        self.past.used_at = *wal;
        self.used = Some(Arc::clone(catalog));
        self.is_used_ahead = self.lacks_used();
        if self.is_used_ahead {
            self.past.forget_schemas();
        }
    }

    /// Whether a migration has used a reading that is ahead of the stream and of the known schema.
    fn lacks_used(&self) -> bool {
        self.past.used_at > self.passed
            && self.known.as_ref().map(|known| &known.catalog) != self.used.as_ref()
    }

    /// Returns the names of the objects for which the replica may have newer definitions than
    /// `catalog`, which is the schema at a WAL position. `None` stands for any.
    #[must_use]
    pub fn overtaken(&self, catalog: &Catalog, position: u64) -> Option<BTreeSet<String>> {
        if self.past.used_at <= position {
            return Some(BTreeSet::new());
        }
        self.used.as_ref().map(|used| used.changed_names(catalog))
    }

    /// Whether every transaction that was added ends at or before this WAL position.
    #[must_use]
    pub fn is_within(&self, position: u64) -> bool {
        self.end <= position
    }

    /// Records that all transactions up to a WAL position have been added, and will not be
    /// repeated.
    pub fn advance(&mut self, position: u64) {
        self.pass(position);
        self.past.forget_before(position);
    }

    /// Returns the schema after the last transaction, if it is known.
    #[must_use]
    pub fn catalog(&self) -> Option<Arc<Catalog>> {
        self.known.as_ref().map(|known| Arc::clone(&known.catalog))
    }

    /// Records the current state in the [`Past`], so that a reopened stream can continue from it.
    fn add_milestone(&mut self) {
        let mut milestone =
            Milestone { end: self.end, catalog: None, read_at: 0, recent: Vec::new(), total: None };
        if let Some(known) = &self.known
            && !self.is_used_ahead
        {
            milestone.catalog = Some(Arc::clone(&known.catalog));
            // The writers of the units are not kept, so a note must be later than all of them.
            milestone.read_at = known.read_at.max(self.end);
            milestone.recent.clone_from(&known.recent);
            let equal = self.last_read.as_ref().filter(|read| read.catalog == known.catalog);
            milestone.total = equal.and_then(|read| read.total);
        }
        self.past.push(milestone);
    }

    /// Continues from the newest reading that has seen nothing after this WAL position.
    fn pass(&mut self, position: u64) {
        let passed = self.ahead.partition_point(|reading| reading.wal <= position);
        let Some(reading) = self.ahead.drain(..passed).next_back() else { return };
        self.passed = reading.wal;
        self.continue_from(reading);
        self.is_used_ahead = self.is_used_ahead && self.lacks_used();
        self.add_milestone();
    }

    /// Derives the known schema from a reading and the notes of the transactions that it missed.
    fn continue_from(&mut self, Reading { catalog, snapshot, wal, .. }: Reading) {
        self.forget_unread(&snapshot);
        // If the reading only confirms the known schema, keep the current state. Starting from the
        // reading would reject the notes of every transaction that was running at its time.
        if let Some(known) = self.known.as_mut().filter(|known| known.writers.len() < WRITERS_MAX) {
            let mut expected = Catalog::clone(&catalog);
            for note in self.unread.iter().flat_map(|unread| unread.notes.iter().flatten()) {
                expected.update(Some(&note.units), note.objects.iter().cloned());
            }
            if expected == *known.catalog {
                // The two are equal, but `expected` shares its units with the readings, so later
                // comparisons need only their addresses.
                known.catalog = Arc::new(expected);
                return;
            }
        }

        let read = Known::new(catalog, wal, Vec::new());
        self.known = self.unread.iter().try_fold(read, Known::after);
    }

    fn forget_unread(&mut self, seen: &XidSnapshot) {
        self.unread.retain(|transaction| !seen.contains(transaction.xid));
        self.unread_bytes = self.unread.iter().map(|transaction| transaction.bytes).sum();
    }
}

/// Whether a note renames a top-level object or a column, or changes an enum's labels. The
/// definitions in other units may mention any of these.
fn is_renamed(before: &Catalog, (unit, id, object): &(u32, Id, Object)) -> bool {
    let Some(Unit { objects: known, .. }) = before.unit(*unit) else { return false };
    let has_other_name = |(old, known): (&Id, &Object)| {
        old.kind == id.kind
            && known.origin == object.origin
            && (old.name != id.name || id.kind == Kind::Type && known.parts != object.parts)
    };
    (id.parent.is_empty() || id.kind == Kind::Column) && known.iter().any(has_other_name)
}

/// Whether the transaction leader may have to copy, alter, add or remove a table because of a
/// change.
fn affects_rows(before: &Catalog, after: &Catalog) -> bool {
    let mut changed = before.differing_from(after).chain(after.differing_from(before));
    changed.any(|(oid, _)| match (before.unit(oid), after.unit(oid)) {
        // A value of a type such as `regclass` may name the renamed object.
        (Some(old), Some(new)) if old.name != new.name => true,
        (None, Some(new)) if !is_table(new) => false,
        (old, new) => old.into_iter().flat_map(row_format).ne(new.into_iter().flat_map(row_format)),
    })
}

fn is_table(unit: &Unit) -> bool {
    unit.objects.of_kind("", Kind::Table).next().is_some()
}

/// Returns the objects that decide which rows a unit sends, or what its values look like.
fn row_format(unit: &Unit) -> impl Iterator<Item = (&Id, &Object)> {
    let has = |kind, name: &str| {
        unit.objects.ids().any(|id| id.kind == kind && id.name.starts_with(name))
    };

    // An unlogged table sends no rows. It still counts if it is a partition or a child.
    let is_sent = !has(Kind::Property, "UNLOGGED") || has(Kind::Parent, "");
    unit.objects.iter().filter(move |(id, _)| is_sent && is_part_of_row_format(id))
}

fn is_part_of_row_format(id: &Id) -> bool {
    match id.kind {
        Kind::Type | Kind::Table | Kind::Column | Kind::Generated | Kind::Parent => true,
        // These may identify the row of an update or a deletion.
        Kind::Key | Kind::UniqueIndex => true,
        // NOT NULL counts, but a domain's named constraints do not.
        Kind::Restriction => !id.name.starts_with("CONSTRAINT"),
        Kind::Property => matches!(&*id.name, "REPLICA IDENTITY" | "UNLOGGED"),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
