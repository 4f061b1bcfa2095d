//! Runs migrations in transactions of their own, and preserves the cached information about the
//! tables that a migration has not touched.
//!
//! A migration or the end of a hold clears the cache of tables, and looking a table up takes five
//! queries. With hundreds of busy tables, those lookups would delay rows far longer than the
//! migration does. So the caller takes a snapshot with `known_tables` beforehand, and
//! `keep_untouched` restores the entries that are still valid.

use super::{Follower, Outcomes, Schemas};
use crate::error::ReplicaError;
use crate::sessions::take_over::to_bigint;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use crate::state::history::Span;
use crate::state::incomplete::IncompleteTables;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use crate::state::tables::ReplicaTables;
use crate::tables::info::TableCache;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::{Sources, TabletError};
use untorn_core::record::TableId;
use untorn_pg_client::{Failure, literal};
use untorn_schema::{Catalog, Stage};
use untorn_store::staging::Staging;

/// The cache before a migration, and what it depends on.
pub(crate) struct KnownTables {
    cache: TableCache,
    /// Each server's schema after its last migration.
    catalogs: Vec<Arc<Catalog>>,
    sources: Arc<Sources>,
    /// A hash of each server's triggers.
    triggers: Vec<i64>,
}

/// Runs migrations between the transactions that write rows, and keeps the cache of tables valid
/// across migrations.
pub(crate) struct Migrator {
    staging: Arc<dyn Staging>,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    large_transactions: Arc<LargeTransactions>,
    tables: Arc<ReplicaTables>,
    connection: Arc<Connection>,
}

impl Migrator {
    pub(crate) fn new(shared: &Shared, connection: &Arc<Connection>) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            large_transactions: Arc::clone(&shared.large_transactions),
            tables: Arc::clone(&shared.tables),
            connection: Arc::clone(connection),
        }
    }

    /// Migrates in a transaction of its own, if this process still owns the server.
    pub(super) async fn migrate(
        &self,
        follower: &Follower,
        server: &mut ServerState,
        sources: &Schemas,
        stage: &Stage,
    ) -> Result<Outcomes, TabletError> {
        let owner = server.owner()?;
        let known = self.known_tables(server);
        let mut session = self.connection.take_sessions(server).await?;

        // The lock on the progress row keeps another process from taking over before the commit.
        let begin = format!(
            "BEGIN; SET LOCAL synchronous_commit = on;
             SELECT true FROM untorn.progress WHERE log_id = {} AND epoch = {} FOR UPDATE",
            literal(&owner.log_id),
            to_bigint(owner.epoch.0)
        );

        // Abandon early writes, whose open transaction holds locks that the migration may need.
        self.large_transactions.clear();
        let migrated = async {
            for index in 0..session.count() {
                let is_owned = session.at(index).sql.text(&begin).await?;
                is_owned.ok_or_else(|| Failure::connection("another process owns the server"))?;
                session.at(index).set_up_workers().await?;
            }
            follower.lock_if_contended(&mut session, Some(sources), &[]).await?;
            let outcome = follower.migrate(&mut session, sources, stage).await?;
            session.commit(&owner, server.progress.position).await?;
            follower.guard.lock().commit();
            self.incomplete.refresh_findings(&mut session, &self.sources.current()).await?;
            Ok(outcome)
        };
        let result = migrated.await.map_err(|error| match error {
            ReplicaError::Tablet(error) => error,
            ReplicaError::Server(error) => session.tablet_error(&error.failure),
            ReplicaError::Copy(copy) => session.tablet_error(&copy.failure),
            ReplicaError::ProgressMoved => {
                TabletError::Indeterminate("untorn.progress has changed unexpectedly".into())
            }
        });
        self.tables.clear_cache();

        // A session that cannot roll back is closed, and the next call opens a new one.
        if result.is_ok() || session.roll_back().await.is_ok() {
            server.session = Some(session);
        }
        if result.is_err() {
            // These descriptions may include changes that were rolled back.
            for server in &follower.servers {
                server.schema.lock().migrated = Arc::default();
            }
        } else if let Some(known) = &known
            && matches!(stage, Stage::CaughtUp)
        {
            let position = server.progress.position;
            self.keep_untouched(server, known, (position, position));
        }
        result
    }

    /// Takes a snapshot of the cache for [`Self::keep_untouched`]. Returns `None` if no cached
    /// table may outlive a migration.
    pub(crate) fn known_tables(&self, server: &mut ServerState) -> Option<KnownTables> {
        let follower = self.follower.as_ref()?;
        let has_concessions = follower.state.lock().concessions.tables().next().is_some();
        if has_concessions || !self.incomplete.emptied().is_empty() {
            return None;
        }

        let catalogs = follower
            .servers
            .iter()
            .map(|server| Arc::clone(&server.schema.lock().migrated))
            .collect();
        Some(KnownTables {
            sources: self.sources.current(),
            cache: self.tables.cache(),
            catalogs,
            triggers: server
                .session
                .as_mut()?
                .iter_mut()
                .map(|session| session.triggers_hash())
                .collect::<Option<_>>()?,
        })
    }

    /// Restores the cache entries of `before` for the tables that were neither changed nor copied.
    /// Call it after the span's transaction has committed.
    pub(crate) fn keep_untouched(
        &self,
        server: &mut ServerState,
        before: &KnownTables,
        (from, to): Span,
    ) {
        let Some(after) = self.known_tables(server) else { return };
        if before.triggers != after.triggers || before.sources != after.sources {
            return;
        }

        let mut changed = BTreeSet::new();
        for (old, new) in before.catalogs.iter().zip(&after.catalogs) {
            // A column's information also depends on its type's definition.
            if old.has_other_types_than(new) {
                return;
            }
            changed.extend(old.changed_names(new));
        }

        let switches =
            self.staging.switches().into_iter().filter(|(.., switch)| switch.position > from);
        let mut touched: BTreeSet<TableId> = switches.map(|(table, ..)| table).collect();
        touched.extend(
            self.staging.alterations(from, to).iter().map(|(_, alteration)| alteration.table),
        );
        let mut kept = (*before.cache).clone();
        kept.retain(|(table, _), info| {
            // Only plain tables are kept. The other entries also depend on partitions, functions or
            // a pending copy.
            let is_plain = !info.partitioned && !info.has_check_functions && !info.awaits_copy;
            is_plain && !touched.contains(table) && !changed.contains(&info.quoted)
        });
        self.tables.set_cache(Arc::new(kept));
    }
}
