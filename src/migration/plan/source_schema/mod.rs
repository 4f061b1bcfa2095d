//! The schemas of one source that the replica may migrate to. It is pure.
//!
//! A [`Timeline`] has the schema at the position of the stream. This module adds what the replica
//! needs besides: the [`Past`] from which a reopened stream continues, and whether a migration has
//! already used a reading that is ahead of the stream.

mod notes;
mod past;

use crate::catalog::Catalog;
use crate::watch::Reading;
use notes::affects_rows;
use past::Milestone;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_core::timeline::{Timeline, Transaction};

pub use past::Past;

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

/// What is known about one source's schema.
#[derive(Default)]
pub struct SourceSchema {
    timeline: Timeline<Catalog>,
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
    /// What [`Self::latest`] returned before the stream was opened again, until a change arrives.
    before_restart: Option<Arc<Catalog>>,
    past: Past,
}

impl SourceSchema {
    #[must_use]
    pub fn past(&self) -> &Past {
        &self.past
    }

    /// Continues from the last schema of an earlier process. No transaction may have been added.
    pub fn restore(&mut self, past: Past) {
        if let Some(Milestone { place, catalog, .. }) = past.last().cloned() {
            self.timeline.restore(catalog, place);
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
        self.timeline.current().is_some()
    }

    /// Returns a schema that includes every transaction that was added, and perhaps later ones.
    #[must_use]
    pub fn latest(&self) -> Option<Arc<Catalog>> {
        match &self.newest {
            Some(read) if self.timeline.is_covered_by(read) => Some(Arc::clone(&read.definitions)),
            // Nothing has arrived since the restart, so the schema from before it is still the
            // newest.
            None if self.before_restart.is_some() => self.before_restart.clone(),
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
        Some(self.timeline.is_covered_by(newest))
    }

    /// Records a reading that may have begun before the last restart.
    pub fn add_early_reading(&mut self, reading: &Reading) {
        self.last_read = Some(reading.clone());
    }

    /// Records a reading, which is used once the stream has passed it.
    pub fn add_reading(&mut self, reading: &Reading) {
        self.last_read = Some(Arc::clone(reading));
        self.newest = Some(Arc::clone(reading));
        let is_repeated =
            self.timeline.newest_reading().is_some_and(|last| last.snapshot == reading.snapshot);
        if !reading.has_notes {
            // Changes may go unannounced, so no schema can be tied to a position of the stream.
            self.timeline.add_reading(Arc::clone(reading));
            self.timeline.skip_to_newest();
            self.past.forget_schemas();
        } else if self.is_open && !is_repeated {
            self.timeline.add_reading(Arc::clone(reading));
        }
    }

    /// Adds the transaction `xid`, which ends at the WAL position `end`. `definitions` has its
    /// notes as JSON, or is `None` if a statement has none. A repeated transaction is ignored.
    pub fn add_transaction(
        &mut self,
        (xid, end): (u32, u64),
        definitions: Option<&[impl AsRef<[u8]>]>,
    ) -> Effect {
        let notes = definitions
            .and_then(|all| all.iter().map(|json| notes::parse(json.as_ref())).collect());
        self.add(Transaction { xid, end, notes: notes.as_ref() })
    }

    fn add(&mut self, transaction: Transaction<'_, Catalog>) -> Effect {
        if transaction.end <= self.timeline.end() {
            return Effect::Known { names: Some(BTreeSet::new()), affects_rows: false };
        }
        self.before_restart = None;
        let was_known = self.is_known();
        // A reading at the transaction's end may include it, and so is not passed yet.
        self.pass(transaction.end - 1);
        let before = self.catalog();
        self.timeline.add_transaction(transaction);
        self.add_milestone();
        let Some((before, after)) = before.zip(self.timeline.current()) else {
            return Effect::Unknown;
        };

        // The schema has only just become known, so anything may have changed before this
        // transaction.
        if !was_known {
            return Effect::Known { names: None, affects_rows: true };
        }
        Effect::Known {
            names: Some(before.changed_names(after)),
            affects_rows: affects_rows(before.original(), after.original()),
        }
    }

    /// Returns the WAL position of the newest reading.
    #[must_use]
    pub fn read_at(&self) -> Option<u64> {
        self.newest.as_ref().map(|reading| reading.position)
    }

    /// Records that the replica has been changed according to the newest reading.
    pub fn mark_used(&mut self) {
        let Some(reading) = &self.last_read else { return };
        self.past.used_at = reading.position;
        self.used = Some(Arc::clone(&reading.definitions));
        self.is_used_ahead = self.lacks_used();
        if self.is_used_ahead {
            self.past.forget_schemas();
        }
    }

    /// Whether a migration has used a reading that is ahead of the stream and of the known schema.
    fn lacks_used(&self) -> bool {
        self.past.used_at > self.passed && self.timeline.current() != self.used.as_ref()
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
        self.timeline.end() <= position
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
        self.timeline.current().cloned()
    }

    /// Records the current state in the [`Past`], so that a reopened stream can continue from it.
    fn add_milestone(&mut self) {
        let catalog = if self.is_used_ahead { None } else { self.catalog() };
        let equal =
            self.last_read.as_ref().filter(|read| Some(&read.definitions) == catalog.as_ref());
        let summary = equal.and_then(|read| read.details.clone());
        self.past.push(Milestone {
            place: self.timeline.place().without_reading(),
            catalog,
            summary,
        });
    }

    /// Continues from the newest reading that has seen nothing after this WAL position.
    fn pass(&mut self, position: u64) {
        let Some(reading) = self.timeline.pass(position) else { return };
        self.passed = reading.position;
        self.is_used_ahead = self.is_used_ahead && self.lacks_used();
        self.add_milestone();
    }
}

#[cfg(test)]
mod tests;
