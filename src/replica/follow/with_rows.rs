//! Runs a migration in the transaction that ends a hold, so that readers get a source's new
//! definitions and its rows in one step.
//!
//! The caller gets the definitions from `due_migration`, writes the rows, calls
//! `migrate_with_rows`, commits, and calls `end_migration`.
//!
//! If the migration fails, the rows are committed without it, and access is restricted until it
//! succeeds. The rows wait only for a migration that itself moves rows (see `moved_rows`), or that
//! only some servers accept.

use super::notes::Noted;
use super::{Follower, Origin, Schemas};
use crate::error::ReplicaError;
use crate::limits::{MIGRATION_LOCK_ATTEMPTS, WRITE_LOCK_TIMEOUT_MS};
use crate::sessions::all_servers::Sessions;
use crate::state::history::Span;
use crate::tables::names::quoted;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::info;
use untorn_core::definition::TableDefinition;
use untorn_core::record::LogPosition;
use untorn_pg_client::Failure;
use untorn_schema::{Published, Stage};

/// A version of the sources' schemas whose rows and copies are all decided at a position.
#[derive(Clone)]
pub(crate) struct Due {
    pub(super) position: LogPosition,
    pub(super) version: u64,
    /// The published tables of each source at that version.
    pub(super) tables: Vec<Arc<[TableDefinition]>>,
}

/// Where a migration's definitions come from.
pub(crate) enum Definitions {
    /// The notes in the streams.
    Stream(Noted),
    /// A reading of the catalogs, with the schemas to use instead if the sources change before the
    /// migration.
    Catalog(Due, Option<Noted>),
}

impl Follower {
    /// Returns the schemas that belong to the rows being applied, provided that they cover all of
    /// the quoted `tables`. Otherwise reads the sources' catalogs.
    pub(super) async fn schemas_for(&self, tables: &[&String]) -> Schemas {
        let noted = self.state.lock().noted.clone();
        let has_all = |Schemas { catalogs, names, .. }: &Schemas| {
            tables.iter().all(|table| {
                names.as_ref().is_none_or(|names| names.contains(*table))
                    && catalogs.values().any(|catalog| catalog.has_named(table))
            })
        };
        match noted.filter(has_all) {
            Some(noted) => noted,
            None => self.recent_sources().await,
        }
    }

    /// Returns the schemas to migrate to, and the publications, unless they no longer fit the rows.
    fn take_schemas(&self, definitions: Definitions) -> Option<(Schemas, Arc<Published>)> {
        match definitions {
            Definitions::Stream(mut noted) => {
                let copied = self.state.lock().changed_for_copies.clone();
                let mut notes = self.notes.lock();
                if notes.postpone_if_overtaken(&noted) {
                    return None;
                }
                notes.add_unless_overtaken(&mut noted, &copied);
                Some((noted.schemas(), noted.published))
            }
            Definitions::Catalog(due, kept) => {
                let current = {
                    let state = self.state.lock();
                    (state.version == due.version).then(|| state.sources.clone())
                };
                match current {
                    Some(catalogs) => {
                        Some((Schemas::read(catalogs), self.state.lock().published_in(&due.tables)))
                    }
                    None => self.take_schemas(Definitions::Stream(kept?)),
                }
            }
        }
    }

    /// Migrates after the savepoint `migrated`, and retries a few times after a lock conflict.
    /// Returns whether the schema has caught up. Otherwise nothing has changed since the savepoint.
    async fn try_migration(
        &self,
        session: &mut Sessions,
        schemas: &Schemas,
    ) -> Result<bool, Failure> {
        let mut attempts = 0;
        loop {
            let failure = match self.migrate(session, schemas, &Stage::CaughtUp).await {
                Ok(outcome) => {
                    if self.state.lock().are_sequences_changed {
                        self.sequences_changed.notify_one();
                    }
                    return Ok(!outcome.is_refused());
                }
                Err(failure) if failure.code == super::SERVERS_DISAGREE.code() => {
                    return Err(failure);
                }
                Err(failure) => failure,
            };
            // The rollback releases the migration's locks, so that queued readers can go first.
            // Locks from before the savepoint remain, so there is no retry while those block
            // anybody.
            session.run_on_all("ROLLBACK TO migrated").await?;
            attempts += 1;
            let is_deadlock = failure.code == SqlState::T_R_DEADLOCK_DETECTED.code();
            if !failure.is_lock_conflict()
                || attempts == MIGRATION_LOCK_ATTEMPTS
                || session.is_blocking_others().await?
            {
                // After a lost deadlock, a later attempt takes all its locks first, and stays atomic.
                let may_win_later =
                    is_deadlock && session.first().ddl_lock_timeout_ms < WRITE_LOCK_TIMEOUT_MS;
                if may_win_later || self.alters_rows(session, schemas).await? {
                    return Err(failure);
                }
                info!(
                    parent: None,
                    cause = failure.message,
                    "the schema will be migrated after its rows"
                );
                return Ok(false);
            }
            if is_deadlock {
                self.lock_affected(session, schemas, &[], WRITE_LOCK_TIMEOUT_MS / 2).await?;
            }
        }
    }

    /// Forgets the migration that was due. Call it when the transaction of [`Self::due_migration`]
    /// has committed at this position.
    pub(crate) fn end_migration(&self, position: LogPosition) {
        {
            let mut state = self.state.lock();
            state.noted = None;
            state.due.take_if(|due| due.position <= position);
        }
        self.guard.lock().commit();
    }

    /// Returns the definitions that belong to the rows of a span, or `None` if none are known to
    /// match. They are also kept in `State::noted`, for the other migrations of this transaction.
    pub(crate) async fn due_migration(&self, (from, to): Span) -> Option<Definitions> {
        let noted = self.notes.lock().due_between(from, to);
        self.state.lock().noted = noted.as_ref().map(Noted::schemas);
        if let Some(noted) = noted {
            return Some(Definitions::Stream(noted));
        }

        // The notes do not cover this span, so fall back on a reading of the catalogs.
        let kept = self.notes.lock().read_between(from, to);
        let due = self.state.lock().due.clone().filter(|due| due.position <= to);
        if let Some(due) = due {
            // If the sources are still at this version, no row of the span was written under a
            // newer schema.
            let is_read = self.read_sources().await.is_ok();
            let mut state = self.state.lock();
            if is_read && state.version == due.version {
                let catalogs = state.sources.clone();
                state.noted = Some(Schemas { catalogs, names: None, origin: Origin::ExactReading });
                return Some(Definitions::Catalog(due, kept));
            }
            state.due.take_if(|known| known.version == due.version);
        }
        self.state.lock().noted = kept.as_ref().map(Noted::schemas);
        kept.map(Definitions::Stream)
    }

    /// Migrates to `definitions` in the open transaction, after its rows. If there are none or the
    /// migration is postponed, it only restricts access. Background builds are not started here,
    /// but by the separate migration that follows the next poll.
    pub(crate) async fn migrate_with_rows(
        &self,
        session: &mut Sessions,
        definitions: Option<Definitions>,
        may_end_hold: bool,
    ) -> Result<(), ReplicaError> {
        let Some((mut schemas, published)) = definitions.and_then(|due| self.take_schemas(due))
        else {
            // Rows from before the hold precede the schema change, so only their copies need a
            // check.
            if may_end_hold {
                return self.guard_rows(session).await;
            }
            return self.guard_copies(session).await;
        };

        session.run_on_all("SAVEPOINT migrated").await?;
        {
            let mut state = self.state.lock();

            // The migration must also undo the concessions, even in tables that the sources have
            // not changed.
            if let Some(names) = &mut schemas.names {
                names.extend(state.concessions.tables().map(|table| quoted(table)));
            }
            state.settled = None;
            state.catch_up(published);
        }

        // Rows must not become visible under the old privileges (rule "fail closed").
        if !self.try_migration(session, &schemas).await? {
            self.migrate(session, &schemas, &Stage::Access).await?;
        }
        Ok(self.check_exposure()?)
    }
}
