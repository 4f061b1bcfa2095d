//! One server's schema at the position of its stream. It is pure.
//!
//! A reading of the catalog is ahead of the stream, and can be used only once the stream has passed
//! it. From then on, notes keep it current. A transaction without definitions makes the schema
//! unknown, until the stream passes a reading that has seen that transaction.

use crate::catalog::{Catalog, Unit};
use crate::describe::Reading;
use crate::note::Note;
use crate::object::{Id, Kind, Object};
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
    /// The schema after it is unknown.
    Unknown,
    Known {
        /// The old and new names of the changed objects, or `None` if the schema was unknown before.
        names: Option<BTreeSet<String>>,
        /// Whether it may matter for the rows of a published table.
        affects_rows: bool,
    },
}

struct Transaction {
    xid: u32,
    /// `None` if a statement has no definitions.
    notes: Option<Vec<Note>>,
    bytes: usize,
}

/// A schema, with what is needed to detect a note that is older than a part of it.
struct Known {
    catalog: Arc<Catalog>,
    /// The WAL position of the last reading that showed more than the notes had.
    read_at: u64,
    /// The transaction that last described each unit.
    writers: BTreeMap<u32, u32>,
    /// The last one that renamed an object. A concurrent transaction may have used the old name.
    renamer: Option<u32>,
}

impl Known {
    /// A note is written before its transaction commits. If another transaction changed one of its
    /// units meanwhile, as two concurrent `CREATE INDEX` do, neither note has the result.
    fn after(mut self, Transaction { xid, notes, .. }: &Transaction) -> Option<Self> {
        for Note { began, snapshot, units, objects } in notes.as_ref()? {
            let writers = units.iter().filter_map(|unit| self.writers.get(unit));
            let mut writers = writers.chain(&self.renamer);
            if *began < self.read_at
                || writers.any(|writer| writer != xid && !snapshot.contains(*writer))
            {
                return None;
            }
            if objects.iter().any(|object| is_renamed(&self.catalog, object)) {
                self.renamer = Some(*xid);
            }
            Arc::make_mut(&mut self.catalog).update(Some(units), objects.iter().cloned());
            self.writers.extend(units.iter().map(|unit| (*unit, *xid)));
        }
        Some(self)
    }
}

#[derive(Default)]
pub struct Timeline {
    known: Option<Known>,
    /// The readings that the stream has not passed, oldest first.
    ahead: VecDeque<Reading>,
    /// The transactions that the last reading which it passed had not seen.
    unread: Vec<Transaction>,
    unread_bytes: usize,
    /// The end of the last transaction in the WAL.
    end: u64,
    newest: Option<Reading>,
    /// The newest reading that a migration may have used.
    used: Option<Reading>,
}

impl Timeline {
    pub fn add_reading(&mut self, reading: &Reading) {
        self.newest = Some(reading.clone());
        if !reading.has_notes {
            self.known = None;
            self.ahead.clear();
            self.forget_unread(&reading.snapshot);
        } else if self.ahead.back().is_none_or(|last| last.snapshot != reading.snapshot) {
            // The oldest stays, or a stream that always lags would never pass one.
            if self.ahead.len() == READINGS_MAX {
                self.ahead.remove(1);
            }
            self.ahead.push_back(reading.clone());
        }
    }

    /// Adds a transaction that ends at a WAL position. One that was added before is ignored.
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
        let before = self.known.as_ref().map(|known| Arc::clone(&known.catalog));
        self.known = self.known.take().and_then(|known| known.after(&transaction));
        self.unread_bytes += transaction.bytes;
        if self.unread_bytes > UNREAD_BYTES_MAX {
            // Then only a reading that has seen this transaction can be used.
            self.unread = vec![Transaction { notes: None, bytes: 0, ..transaction }];
            self.unread_bytes = 0;
        } else {
            self.unread.push(transaction);
        }
        match before.zip(self.known.as_ref()) {
            None => Effect::Unknown,
            Some(_) if !was_known => Effect::Known { names: None, affects_rows: true },
            Some((before, Known { catalog, .. })) => Effect::Known {
                names: Some(before.changed_names(catalog)),
                affects_rows: affects_rows(&before, catalog),
            },
        }
    }

    /// Records that the replica has been changed according to the newest reading.
    pub fn mark_used(&mut self) {
        self.used.clone_from(&self.newest);
    }

    /// Returns the names of the objects for which the replica may have newer definitions than
    /// `catalog`, which is the schema at a WAL position.
    #[must_use]
    pub fn overtaken(&self, catalog: &Catalog, position: u64) -> BTreeSet<String> {
        let newer = self.used.as_ref().filter(|used| used.wal > position);
        newer.map(|used| used.catalog.changed_names(catalog)).unwrap_or_default()
    }

    /// Whether every transaction that was added ends at or before this WAL position.
    #[must_use]
    pub fn is_within(&self, position: u64) -> bool {
        self.end <= position
    }

    /// Returns the schema, if it is known. All transactions up to the WAL position must have been added.
    pub fn catalog(&mut self, position: u64) -> Option<Arc<Catalog>> {
        self.pass(position);
        self.known.as_ref().map(|known| Arc::clone(&known.catalog))
    }

    /// Continues from the newest reading that has seen nothing after this WAL position.
    fn pass(&mut self, position: u64) {
        let passed = self.ahead.partition_point(|reading| reading.wal <= position);
        let Some(Reading { catalog, snapshot, wal, .. }) = self.ahead.drain(..passed).next_back()
        else {
            return;
        };
        self.forget_unread(&snapshot);
        // If the reading only confirms the notes, they stay the basis. Starting from the reading would
        // reject the notes of every transaction that was running at its time.
        if let Some(known) = self.known.as_mut().filter(|known| known.writers.len() < WRITERS_MAX) {
            let mut expected = Catalog::clone(&catalog);
            for note in self.unread.iter().flat_map(|unread| unread.notes.iter().flatten()) {
                expected.update(Some(&note.units), note.objects.iter().cloned());
            }
            if expected == *known.catalog {
                // Units that are shared with the readings are compared without reading them.
                known.catalog = Arc::new(expected);
                return;
            }
        }
        let read = Known { catalog, read_at: wal, writers: BTreeMap::new(), renamer: None };
        self.known = self.unread.iter().try_fold(read, Known::after);
    }

    fn forget_unread(&mut self, seen: &XidSnapshot) {
        self.unread.retain(|transaction| !seen.contains(transaction.xid));
        self.unread_bytes = self.unread.iter().map(|transaction| transaction.bytes).sum();
    }
}

/// Whether other definitions can name an object, and it had another name or other labels before.
fn is_renamed(before: &Catalog, (unit, id, object): &(u32, Id, Object)) -> bool {
    let Some(Unit { objects: known, .. }) = before.unit(*unit) else { return false };
    let has_other_name = |(old, known): (&Id, &Object)| {
        old.kind == id.kind
            && known.origin == object.origin
            && (old.name != id.name || id.kind == Kind::Type && known.parts != object.parts)
    };
    (id.parent.is_empty() || id.kind == Kind::Column) && known.0.iter().any(has_other_name)
}

/// Whether the transaction leader may have to copy, alter, add or remove a table because of a change.
fn affects_rows(before: &Catalog, after: &Catalog) -> bool {
    let mut changed = before.differing_from(after).chain(after.differing_from(before));
    changed.any(|(oid, _)| match (before.unit(oid), after.unit(oid)) {
        // A value of a type such as `regclass` may name it.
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
        unit.objects.0.keys().any(|id| id.kind == kind && id.name.starts_with(name))
    };
    let is_sent = !has(Kind::Property, "UNLOGGED") || has(Kind::Parent, "");
    unit.objects.0.iter().filter(move |(id, _)| {
        is_sent
            && match id.kind {
                Kind::Type | Kind::Table | Kind::Column | Kind::Generated | Kind::Parent => true,
                Kind::Key | Kind::UniqueIndex => true,
                Kind::Restriction => !id.name.starts_with("CONSTRAINT"),
                Kind::Property => matches!(&*id.name, "REPLICA IDENTITY" | "UNLOGGED"),
                _ => false,
            }
    })
}

#[cfg(test)]
mod tests;
