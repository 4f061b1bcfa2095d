//! The migration that runs in the transaction that ends a hold, so that readers get a source's new
//! definitions and its rows in one step. If it cannot, the rows go first.

use crate::limits::MIGRATION_LOCK_ATTEMPTS;
use crate::sessions::session::ReplicaSession;
use crate::state::PostgresReplica;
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

impl<S: Store> PostgresReplica<S> {
    /// Returns the migration that belongs to the rows up to `to`.
    pub(crate) async fn due_migration(&self, to: LogPosition) -> Option<Due> {
        let follower = self.follower.as_ref()?;
        let due = follower.state.lock().due.clone().filter(|due| due.position <= to)?;
        // If the version is unchanged, none of those rows is newer than it.
        if follower.read_sources().await.ok() == Some(due.version) {
            return Some(due);
        }
        follower.state.lock().due.take_if(|known| known.version == due.version);
        None
    }

    /// The next migration finds what remains, and starts any builds.
    pub(crate) async fn migrate_with_rows(
        &self,
        session: &mut ReplicaSession,
        due: Option<Due>,
    ) -> Result<(), Failure> {
        let Some((follower, due)) = self.follower.as_ref().zip(due) else { return Ok(()) };
        let sources = {
            let mut state = follower.state.lock();
            state.due.take_if(|known| known.position == due.position);
            if state.version != due.version {
                return Ok(());
            }
            state.settled = None;
            state.catch_up(&due.tables)
        };
        session.sql.text("SAVEPOINT migrated").await?;
        for attempt in 1.. {
            let Err(failure) = follower.migrate(session, &sources, &Stage::CaughtUp).await else {
                follower.sequences_changed.notify_one();
                break;
            };
            // This lets the readers that have queued go first, unless they wait for an earlier
            // lock of this transaction.
            session.sql.text("ROLLBACK TO migrated").await?;
            if !failure.is_lock_conflict()
                || attempt == MIGRATION_LOCK_ATTEMPTS
                || session.is_blocking_others().await?
            {
                info!(parent: None, cause = failure.message, "the schema will be migrated after its rows");
                break;
            }
        }
        Ok(())
    }
}
