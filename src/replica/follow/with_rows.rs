//! The migration that runs in the transaction that ends a hold, so that readers get a source's new
//! definitions and its rows in one step. If it cannot, the rows go first, with only the revoked
//! privileges.

use super::Follower;
use super::alterations::Span;
use super::notes::Noted;
use crate::limits::MIGRATION_LOCK_ATTEMPTS;
use crate::sessions::session::ReplicaSession;
use crate::state::PostgresReplica;
use crate::tables::names::quoted;
use std::collections::BTreeSet;
use std::sync::Arc;
use tracing::info;
use untorn_core::definition::TableDefinition;
use untorn_core::record::LogPosition;
use untorn_pg_client::Failure;
use untorn_schema::{SourceCatalogs, Stage};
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
    /// Returns the definitions of the transaction that is being applied, if it changes all of these
    /// tables. Unlike the catalog, they are no newer than its rows.
    pub(super) fn noted_for<'a>(
        &self,
        mut tables: impl Iterator<Item = &'a String>,
    ) -> Option<Noted> {
        let noted = self.state.lock().noted.clone()?;
        let names = noted.names.as_ref()?;
        let is_defined = |table: &String| {
            names.contains(table) && noted.catalogs.values().any(|catalog| catalog.has_named(table))
        };
        tables.all(is_defined).then_some(noted)
    }

    /// Returns whether the schema has caught up. Otherwise nothing has changed since the savepoint.
    async fn try_migration(
        &self,
        session: &mut ReplicaSession,
        sources: &SourceCatalogs,
        names: Option<&BTreeSet<String>>,
    ) -> Result<bool, Failure> {
        let mut attempts = 0;
        loop {
            let failure = match self.migrate_named(session, sources, &Stage::CaughtUp, names).await
            {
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

    /// Call it when the transaction of [`PostgresReplica::due_migration`] has ended.
    pub(crate) fn end_migration(&self) {
        self.state.lock().noted = None;
    }
}

impl<S: Store> PostgresReplica<S> {
    /// Returns the migration that belongs to the rows of a span.
    pub(crate) async fn due_migration(&self, (from, to): Span) -> Option<Definitions> {
        let follower = self.follower.as_ref()?;
        let noted = follower.notes.lock().due_between(from, to);
        if let Some(noted) = noted {
            follower.state.lock().noted = Some(noted.clone());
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
        let (sources, mut names, published) = match definitions {
            Definitions::Stream(noted) => (noted.catalogs, noted.names, noted.published),
            Definitions::Catalog(due) => {
                let mut state = follower.state.lock();
                state.due.take_if(|known| known.position == due.position);
                if state.version != due.version {
                    return Ok(());
                }
                (state.sources.clone(), None, due.tables)
            }
        };
        session.sql.text("SAVEPOINT migrated").await?;
        // A migration would take the index that is being built for one that has failed.
        if follower.builds.borrow().is_empty() {
            {
                let mut state = follower.state.lock();
                if let Some(names) = &mut names {
                    let adapted = state.as_text.keys().chain(&state.outdated_copies);
                    names.extend(adapted.map(|table| quoted(table)));
                }
                state.settled = None;
                state.catch_up(&published);
            }
            if follower.try_migration(session, &sources, names.as_ref()).await? {
                return Ok(());
            }
        }
        follower
            .migrate_named(session, &sources, &Stage::Revocations, names.as_ref())
            .await
            .map(drop)
    }
}
