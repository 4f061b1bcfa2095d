//! Runs a migration in the transaction that ends a hold, so that readers get a source's new
//! definitions and its rows in one step.
//!
//! The caller gets the definitions from `due_migration`, writes the rows, calls
//! `migrate_with_rows`, commits, and calls `end_migration`.
//!
//! If the migration fails, the rows are committed without it, and access is restricted until it
//! succeeds. The rows wait only for a migration that changes what a table or a view shows (see
//! `moved_rows`), or that only some servers accept.

use super::{Definitions, Follower, Schemas, State};
use crate::error::ReplicaError;
use crate::limits::WRITE_LOCK_TIMEOUT_MS;
use crate::sessions::all_servers::Sessions;
use crate::state::history::Span;
use crate::tables::names::quoted;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::info;
use untorn_core::record::LogPosition;
use untorn_follow::Plan;
use untorn_follow::locks::{Attempts, Next, Setback};
use untorn_pg_client::Failure;
use untorn_schema::{Published, Stage};

impl Follower {
    /// Returns the schemas that belong to the rows being applied, provided that they cover all of
    /// the quoted `tables`. Otherwise reads the sources' catalogs.
    pub(super) async fn schemas_for(&self, tables: &[&String]) -> Schemas {
        let noted = self.machine().of_rows().cloned();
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
        let State { machine, publications, changed_for_copies, .. } = &mut *self.state.lock();
        machine
            .after_rows(definitions, changed_for_copies, |tables| publications.merge(tables))
            .ok()
    }

    /// Migrates after the savepoint `migrated`, and retries a few times after a lock conflict.
    /// Returns whether the schema has caught up. Otherwise nothing has changed since the savepoint.
    async fn try_migration(
        &self,
        session: &mut Sessions,
        schemas: &Schemas,
    ) -> Result<bool, Failure> {
        let mut attempts = Attempts::default();
        loop {
            let failure = match self.migrate(session, schemas, &Stage::CaughtUp).await {
                Ok(outcome) => {
                    if self.state.lock().are_sequences_changed {
                        self.sequences_changed.notify_one();
                    }
                    for (server, done) in self.servers.iter().zip(&outcome.0) {
                        let refills = done.builds.iter().filter(|build| build.is_refill());
                        server.schema.lock().refills = refills.cloned().collect();
                    }
                    let refusal = outcome.0.into_iter().find_map(|done| done.refusal);
                    let Some(cause) = refusal else { return Ok(true) };
                    if self.alters_rows(session, schemas).await? {
                        let message = format!("rows wait for their migration: {cause}");
                        return Err(Failure::new(SqlState::OBJECT_IN_USE.code(), message));
                    }
                    return Ok(false);
                }
                Err(failure) if failure.code == super::SERVERS_DISAGREE.code() => {
                    return Err(failure);
                }
                Err(failure) => failure,
            };
            // The rollback releases the migration's locks, so that queued readers can go first.
            session.run_on_all("ROLLBACK TO migrated").await?;
            let mut next = attempts.fail(Setback {
                is_lock_conflict: failure.is_lock_conflict(),
                is_deadlock: failure.code == SqlState::T_R_DEADLOCK_DETECTED.code(),
                can_wait_longer: session.first().ddl_lock_timeout_ms < WRITE_LOCK_TIMEOUT_MS,
            });
            if next == Next::CheckBlocking {
                next = attempts.resume(session.is_blocking_others().await?);
            }
            match next {
                Next::Retry | Next::CheckBlocking => {}
                Next::LockAndRetry => {
                    self.lock_affected(session, schemas, &[], WRITE_LOCK_TIMEOUT_MS / 2).await?;
                }
                Next::Postpone if !self.alters_rows(session, schemas).await? => {
                    info!(
                        parent: None,
                        cause = failure.message,
                        "the schema will be migrated after its rows"
                    );
                    return Ok(false);
                }
                Next::Postpone | Next::Fail => return Err(failure),
            }
        }
    }

    /// Forgets the migration that was due. Call it when the transaction of [`Self::due_migration`]
    /// has committed at this position.
    pub(crate) fn end_migration(&self, position: LogPosition) {
        self.machine().end_span(position);
        self.guard.lock().commit();
        // Readers get errors until then, and a series of migrations can delay the next poll.
        for server in &self.servers {
            let refills = std::mem::take(&mut server.schema.lock().refills);
            if !refills.is_empty() {
                server.builds.start(refills);
            }
        }
    }

    /// Returns the definitions that belong to the rows of a span, or `None` if none are known to
    /// match.
    pub(crate) async fn due_migration(&self, (from, to): Span) -> Option<Definitions> {
        let plan = self.machine().begin_span(from, to);
        match plan {
            Plan::Use(definitions) => definitions,
            Plan::Read(unconfirmed) => {
                let is_read = self.read_sources().await.is_ok();
                self.machine().confirm(unconfirmed, is_read)
            }
        }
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
            state.machine.unsettle();
            state.catch_up(published);
        }

        // Rows must not become visible under the old privileges (rule "fail closed").
        if !self.try_migration(session, &schemas).await? {
            self.migrate(session, &schemas, &Stage::Access).await?;
        }
        Ok(self.check_exposure()?)
    }
}
