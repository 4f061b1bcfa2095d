//! Chooses the schemas that each of the replica's transactions migrates to.
//!
//! The transaction that ends a hold calls `begin_span`, writes its rows, migrates to what
//! `after_rows` returns, commits, and calls `end_span`. A migration in a transaction of its own
//! asks `may_migrate_alone` first, and calls `settle` afterward.

use crate::limits::SCHEMA_RETRY_AFTER;
use crate::notes::{Noted, Notes};
use crate::planted::{Bug, planted};
use crate::{Catalogs, Freshness, Origin, Pacer, SchemaModel, Schemas, Wait};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;
use untorn_core::definition::TableDefinition;
use untorn_core::record::LogPosition;

/// Decides when the replica is migrated, and to which schemas.
#[derive(Default)]
pub struct Machine<M: SchemaModel> {
    pub pacer: Pacer,
    pub notes: Notes<M>,
    /// The last reading of each source's catalog.
    readings: Catalogs<M>,
    /// Increases whenever one of the `readings` changes.
    version: u64,
    /// The generation of the notes at which all sources were last read.
    read_generation: Option<u64>,
    /// The inputs of the last catch-up. `None` makes the next poll cause a migration.
    settled: Option<Settled<M>>,
    /// The reading to migrate to in the transaction that ends a hold.
    due: Option<Due>,
    /// The definitions that belong to the transaction which is being applied, or has just failed.
    of_rows: Option<Schemas<M>>,
    /// The replica has the types that the alterations up to this position need.
    pub prerequisites_through: LogPosition,
    /// The last version that has been migrated apart from the objects that somebody has locked.
    migrated_around_locks: Option<u64>,
}

/// The schemas with which the last migration began. While they are unchanged, another migration
/// would have the same result.
struct Settled<M: SchemaModel> {
    version: u64,
    replica: Vec<Arc<M::Catalog>>,
    at: Instant,
}

/// A version of the sources' schemas whose rows and copies are all decided at a position.
#[derive(Clone)]
pub struct Due {
    pub position: LogPosition,
    pub version: u64,
    /// The published tables of each source at that version.
    pub tables: Vec<Arc<[TableDefinition]>>,
}

/// Where a migration's definitions come from.
pub enum Definitions<M: SchemaModel> {
    /// The notes in the streams.
    Stream(Noted<M>),
    /// A reading of the catalogs, with the schemas to use instead if the sources change before the
    /// migration.
    Catalog(Due, Option<Noted<M>>),
}

/// How the transaction that ends a hold begins.
pub enum Plan<M: SchemaModel> {
    /// These definitions belong to its rows. `None` if none are known to match.
    Use(Option<Definitions<M>>),
    /// Read the sources, and call [`Machine::confirm`].
    Read(Unconfirmed<M>),
}

/// A reading that fits the rows only if the sources have not changed since.
pub struct Unconfirmed<M: SchemaModel> {
    due: Due,
    kept: Option<Noted<M>>,
}

/// Whether a migration may run in a transaction of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Permission {
    Migrate,
    /// Read the sources, and migrate if their version is still the same.
    ReadFirst,
    Wait(Wait),
}

/// The circumstances in which a reading of all sources began.
pub struct ReadingRound {
    /// Whether a source's last poll may stand in for a query.
    pub may_reuse: bool,
    restarts: u64,
    generation: u64,
}

impl<M: SchemaModel> Machine<M> {
    pub fn new(servers: impl Iterator<Item = String>) -> Self {
        Self { notes: Notes::new(servers), ..Self::default() }
    }

    /// Returns the last reading of each source's catalog.
    pub fn readings(&self) -> &Catalogs<M> {
        &self.readings
    }

    /// Returns a number that increases whenever one of the readings changes.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the newest schemas that are known without asking a source. The notes are preferred,
    /// because migrating to the last reading would undo what they have changed since.
    pub fn latest(&self) -> Catalogs<M> {
        self.notes.latest().unwrap_or_else(|| self.readings.clone())
    }

    /// Returns the schemas that belong to the rows being applied, if they are known.
    pub fn of_rows(&self) -> Option<&Schemas<M>> {
        self.of_rows.as_ref()
    }

    pub fn begin_round(&self, freshness: Freshness) -> ReadingRound {
        let generation = self.notes.generation();
        // An observation from before a stream was opened may be of another server, or older than
        // its slot.
        let may_reuse =
            freshness == Freshness::LastPoll && self.read_generation == Some(generation);
        ReadingRound { may_reuse, restarts: self.notes.restarts, generation }
    }

    /// Whether a stream was reopened during a round. It may then have passed a transaction that the
    /// round's readings have not seen.
    pub fn is_early(&self, round: &ReadingRound) -> bool {
        self.notes.restarts != round.restarts
    }

    /// Takes a round's readings, and returns the version. A source that has failed is omitted, and
    /// keeps its previous reading.
    pub fn end_round(&mut self, round: &ReadingRound, readings: Catalogs<M>) -> u64 {
        self.read_generation = Some(round.generation);
        self.add_readings(readings)
    }

    /// Takes readings of only some sources, and returns the version.
    pub fn add_readings(&mut self, readings: Catalogs<M>) -> u64 {
        for (server, catalog) in readings {
            let before = self.readings.insert(server, Arc::clone(&catalog));
            if before.is_none_or(|before| !Arc::ptr_eq(&before, &catalog)) {
                self.version += 1;
            }
        }
        self.version
    }

    /// Decides on a migration to `version`. The caller keeps further rows from being applied. If
    /// the sources are still at that version, no applied row is newer than their schemas.
    pub fn may_migrate_alone(&self, version: u64, is_held: bool) -> Permission {
        if is_held {
            return Permission::Wait(Wait::EndOfHold);
        }
        // Rows may be waiting, so the sources are asked only if their notes cannot tell.
        match self.notes.are_read() {
            _ if planted(Bug::NewerRowsIgnored) => Permission::Migrate,
            None => Permission::ReadFirst,
            Some(true) if self.version == version => Permission::Migrate,
            Some(_) => Permission::Wait(Wait::NewerSchema),
        }
    }

    /// Whether to migrate the objects that nobody has locked, so that a long query delays only the
    /// changes to its own tables. That is done once for each version.
    pub fn may_migrate_around_locks(&mut self, version: u64) -> bool {
        self.migrated_around_locks.replace(version) != Some(version)
    }

    /// Records the inputs of a migration, so that polls cause no other until one of them changes.
    pub fn settle(&mut self, now: Instant, version: u64, replica: Vec<Arc<M::Catalog>>) {
        self.settled = Some(Settled { version, replica, at: now });
    }

    /// Makes the next poll cause a migration.
    pub fn unsettle(&mut self) {
        self.settled = None;
    }

    /// Whether another migration would change nothing. `has_warning` says whether the last one has
    /// left differences.
    pub fn is_settled(&self, now: Instant, replica: &[Arc<M::Catalog>], has_warning: bool) -> bool {
        let Some(settled) = &self.settled else { return false };
        let is_same_replica =
            settled.replica.iter().map(Arc::as_ptr).eq(replica.iter().map(Arc::as_ptr));

        // The cause of a remaining difference may go away without a change to either catalog, so
        // such a migration is repeated from time to time.
        let is_retry_due = has_warning && now.duration_since(settled.at) >= SCHEMA_RETRY_AFTER;
        settled.version == self.version && is_same_replica && !is_retry_due
    }

    /// Schedules a migration for the transaction that ends a hold. `merge` merges publications.
    ///
    /// # Errors
    /// The sources have been read with another result since, so that version's catalogs are gone.
    /// The hold must then last until a later poll, or its rows would be visible without them.
    pub fn schedule(
        &mut self,
        due: Due,
        merge: impl FnOnce(&[Arc<[TableDefinition]>]) -> Arc<M::Published>,
    ) -> Result<(), Wait> {
        if self.version == due.version {
            self.notes.keep_reading(due.position, self.readings.clone(), merge(&due.tables));
        } else if !planted(Bug::HoldEndsWithoutSchemas) {
            return Err(Wait::NewerSchema);
        }
        self.due = Some(due);
        Ok(())
    }

    /// Looks for the definitions that belong to the transaction which takes the replica from `from`
    /// to `to`. They are also kept as [`Self::of_rows`], for its other migrations.
    pub fn begin_span(&mut self, from: LogPosition, to: LogPosition) -> Plan<M> {
        let noted = self.notes.due_between(from, to);
        if noted.is_some() {
            return Plan::Use(self.use_noted(noted));
        }

        // The notes do not cover this span, so fall back on a reading of the catalogs.
        self.of_rows = None;
        let kept = self.notes.read_between(from, to);
        match &self.due {
            Some(due) if due.position <= to => Plan::Read(Unconfirmed { due: due.clone(), kept }),
            _ => Plan::Use(self.use_noted(kept)),
        }
    }

    /// Continues after [`Plan::Read`]. `is_read` says whether all sources have responded.
    pub fn confirm(&mut self, reading: Unconfirmed<M>, is_read: bool) -> Option<Definitions<M>> {
        let Unconfirmed { due, kept } = reading;
        // If the sources are still at this version, no row of the span was written under a newer
        // schema.
        if is_read && self.version == due.version {
            let schemas = Schemas::read(self.readings.clone());
            self.of_rows = Some(Schemas { origin: Origin::ExactReading, ..schemas });
            return Some(Definitions::Catalog(due, kept));
        }
        self.due.take_if(|known| known.version == due.version);
        self.use_noted(kept)
    }

    fn use_noted(&mut self, noted: Option<Noted<M>>) -> Option<Definitions<M>> {
        self.of_rows = noted.as_ref().map(Noted::schemas);
        noted.map(Definitions::Stream)
    }

    /// Returns the schemas to migrate to after the span's rows, and the publications, unless they
    /// no longer fit. `copied` has the quoted tables that were migrated for their copies.
    pub fn after_rows(
        &mut self,
        definitions: Definitions<M>,
        copied: &BTreeSet<String>,
        merge: impl FnOnce(&[Arc<[TableDefinition]>]) -> Arc<M::Published>,
    ) -> Result<(Schemas<M>, Arc<M::Published>), Wait> {
        let mut noted = match definitions {
            Definitions::Catalog(due, _) if due.version == self.version => {
                return Ok((Schemas::read(self.readings.clone()), merge(&due.tables)));
            }
            Definitions::Catalog(_, kept) => kept.ok_or(Wait::NewerSchema)?,
            Definitions::Stream(noted) => noted,
        };
        if !planted(Bug::OvertakenNotesUsed) && self.notes.postpone_if_overtaken(&noted) {
            return Err(Wait::NewerSchema);
        }
        self.notes.add_unless_overtaken(&mut noted, copied);
        Ok((noted.schemas(), noted.published))
    }

    /// Forgets the migration that was due, because its transaction has committed at this position.
    pub fn end_span(&mut self, position: LogPosition) {
        self.of_rows = None;
        self.due.take_if(|due| due.position <= position);
    }
}
