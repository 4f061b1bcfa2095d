//! The migration that runs in the transaction that ends a hold, so that readers get a source's new
//! definitions and its rows in one step. If it cannot, the rows are committed without it, and only
//! privileges are revoked.

use super::alterations::Span;
use super::notes::Noted;
use super::{Follower, Schemas};
use crate::limits::MIGRATION_LOCK_ATTEMPTS;
use crate::sessions::session::ReplicaSession;
use crate::state::PostgresReplica;
use crate::tables::names::quoted;
use std::sync::Arc;
use tracing::info;
use untorn_core::definition::TableDefinition;
use untorn_core::record::LogPosition;
use untorn_pg_client::Failure;
use untorn_schema::Stage;
use untorn_store::store::Store;

/// A version of the sources' schemas whose rows and copies are all decided at a position.
#[derive(Clone)]
pub(crate) struct Due {
    pub(super) position: LogPosition,
    pub(super) version: u64,
    pub(super) tables: Vec<Arc<[TableDefinition]>>,
}

/// Where a migration's definitions come from.
pub(crate) enum Definitions {
    Stream(Noted),
    Catalog(Due),
}

impl Follower {
    /// Returns the schemas from the streams that belong to the rows at hand, if they change all of
    /// these tables. Otherwise it reads the catalogs.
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

    /// Returns whether the schema has caught up. Otherwise nothing has changed since the savepoint.
    async fn try_migration(
        &self,
        session: &mut ReplicaSession,
        schemas: &Schemas,
    ) -> Result<bool, Failure> {
        let mut attempts = 0;
        loop {
            let failure = match self.migrate(session, schemas, &Stage::CaughtUp).await {
                Ok(outcome) => {
                    if self.state.lock().are_sequences_changed {
                        self.sequences_changed.notify_one();
                    }
                    return Ok(outcome.refusal.is_none());
                }
                Err(failure) => failure,
            };
            // This lets the readers that have queued go first, unless they wait for an earlier
            // lock of this transaction.
            session.sql.text("ROLLBACK TO migrated").await?;
            attempts += 1;
            if !failure.is_lock_conflict()
                || attempts == MIGRATION_LOCK_ATTEMPTS
                || session.is_blocking_others().await?
            {
                info!(parent: None, cause = failure.message, "the schema will be migrated after its rows");
                return Ok(false);
            }
        }
    }

    /// Call it when the transaction of [`PostgresReplica::due_migration`] has committed.
    pub(crate) fn end_migration(&self) {
        self.state.lock().noted = None;
    }
}

impl<S: Store> PostgresReplica<S> {
    /// Returns the migration that belongs to the rows of a span.
    pub(crate) async fn due_migration(&self, (from, to): Span) -> Option<Definitions> {
        let follower = self.follower.as_ref()?;
        let noted = follower.notes.lock().due_between(from, to);
        follower.state.lock().noted = noted.as_ref().map(Noted::schemas);
        if let Some(noted) = noted {
            return Some(Definitions::Stream(noted));
        }
        let due = follower.state.lock().due.clone().filter(|due| due.position <= to)?;
        // If the version is unchanged, none of those rows is newer than it.
        if follower.read_sources().await.ok() == Some(due.version) {
            return Some(Definitions::Catalog(due));
        }
        follower.state.lock().due.take_if(|known| known.version == due.version);
        None
    }

    /// The next migration finds what remains, and starts any builds.
    pub(crate) async fn migrate_with_rows(
        &self,
        session: &mut ReplicaSession,
        definitions: Option<Definitions>,
    ) -> Result<(), Failure> {
        let Some((follower, definitions)) = self.follower.as_ref().zip(definitions) else {
            return Ok(());
        };
        let (mut schemas, published, is_overtaken) = match definitions {
            Definitions::Stream(noted) => {
                let is_overtaken = follower.notes.lock().postpone_if_overtaken(&noted);
                (noted.schemas(), noted.published, is_overtaken)
            }
            Definitions::Catalog(due) => {
                let mut state = follower.state.lock();
                state.due.take_if(|known| known.position == due.position);
                if state.version != due.version {
                    return Ok(());
                }
                (Schemas::read(state.sources.clone()), due.tables, false)
            }
        };
        session.sql.text("SAVEPOINT migrated").await?;
        // A migration would take the index that is being built for one that has failed.
        if !is_overtaken && follower.builds.borrow().is_empty() {
            {
                let mut state = follower.state.lock();
                if let Some(names) = &mut schemas.names {
                    let adapted = state.as_text.keys().chain(&state.outdated_copies);
                    names.extend(adapted.map(|table| quoted(table)));
                }
                state.settled = None;
                state.catch_up(&published);
            }
            if follower.try_migration(session, &schemas).await? {
                return Ok(());
            }
        }
        follower.migrate(session, &schemas, &Stage::Revocations).await.map(drop)
    }
}
