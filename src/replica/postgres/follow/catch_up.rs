//! What the applier calls to let the schema catch up with the rows.
//!
//! The applier polls `version`. Once the rows of a version of the sources' schemas are applied, it
//! calls `catch_up`, which migrates in a transaction of its own. `catch_up_with_notes` and
//! `catch_up_with_rows` only schedule a migration for the transaction that ends a hold.

use super::guard::AccessGuard;
use super::migrator::Migrator;
use super::{Ask, FollowedServer, Follower, Schemas, State};
use crate::locks::Worker;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use crate::tables::catalog_watch::CatalogWatches;
use crate::tables::names::quoted;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;
use tracing::info;
use untorn_api::source::SchemaChange;
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::{
    DecidedRows, Freshness, NotedChange, Readiness, RecordKind, SchemaFollower,
};
use untorn_core::coordinator::SourcePositions;
use untorn_core::definition::TableDefinition;
use untorn_core::problem::{Details, Kind, Problem};
use untorn_core::record::{HybridTime, LogPosition};
use untorn_follow::{Due, Input, Output, Pace, Permission, Wait};
use untorn_schema::{Outcome, Stage};
use untorn_store::staging::{RecordChanges, Staging};

/// Implements [`SchemaFollower`] for a replica whose schema follows.
pub(crate) struct CatchUp {
    staging: Arc<dyn Staging>,
    follower: Arc<Follower>,
    catalogs: Arc<CatalogWatches>,
    connection: Arc<Connection>,
    migrator: Arc<Migrator>,
    access: Arc<AccessGuard>,
}

impl CatchUp {
    pub(crate) fn new(
        shared: &Shared,
        follower: &Arc<Follower>,
        catalogs: &Arc<CatalogWatches>,
        connection: &Arc<Connection>,
        migrator: &Arc<Migrator>,
        access: &Arc<AccessGuard>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            follower: Arc::clone(follower),
            catalogs: Arc::clone(catalogs),
            connection: Arc::clone(connection),
            migrator: Arc::clone(migrator),
            access: Arc::clone(access),
        }
    }
}

impl CatchUp {
    /// Migrates the objects that nobody has locked, if the machine allows it.
    async fn migrate_around_locks(
        &self,
        server: &mut ServerState,
        sources: &Schemas,
        version: u64,
    ) {
        // Several servers must keep the same schema, and have different locks.
        let [only] = &self.follower.servers[..] else { return };
        if !self.follower.machine().may_migrate_around_locks(version) {
            return;
        }
        let sources = Schemas { skips_locked: true, ..sources.clone() };
        let migration = self.migrator.migrate(&self.follower, server, &sources, &Stage::CaughtUp);
        // The next attempt at the whole migration reports an error.
        for outcome in Box::pin(migration).await.map(|outcomes| outcomes.0).unwrap_or_default() {
            only.builds.start(outcome.builds);
        }
    }
}

#[async_trait]
impl SchemaFollower for CatchUp {
    fn decide(&self, now: HybridTime, input: Input) -> Output {
        self.follower.machine().pacer.handle(now, input)
    }

    fn pace(&self) -> Pace {
        self.follower.machine().pacer.pace().clone()
    }

    async fn save_records(
        &self,
        server: &str,
        kind: RecordKind,
        changes: Vec<(u64, Option<Bytes>)>,
    ) -> Result<(), TabletError> {
        let mut all = RecordChanges::default();
        for (id, value) in changes {
            all.set(server, kind, id, value.map(Vec::from));
        }
        self.staging.save_records(all).await
    }

    async fn load_records(
        &self,
        server: &str,
        kind: RecordKind,
    ) -> Result<BTreeMap<u64, Bytes>, TabletError> {
        self.staging.load_records(server, kind).await
    }

    async fn restart_notes(
        &self,
        server: &str,
        after: u64,
    ) -> Result<Option<NotedChange>, TabletError> {
        let pending = self.follower.machine().notes.restart(server, after);
        self.follower.save_notes().await?;
        Ok(pending)
    }

    async fn forget_notes(&self, server: &str, cause: &str) -> Result<(), TabletError> {
        if self.follower.machine().notes.forget(server) {
            info!(parent: None, stream = server, cause, "discarded the stored definitions");
        }
        self.follower.save_notes().await
    }

    async fn resume_notes(&self, server: &str, are_reliable: bool) -> Result<(), TabletError> {
        // Notes may arrive before the first reading of the catalog, and must not continue the known
        // schema then.
        let is_known =
            self.follower.machine().notes.schema(server).is_some_and(|schema| schema.is_known());
        if is_known && !are_reliable {
            self.forget_notes(
                server,
                "the event triggers are off, or another role can read their key",
            )
            .await?;
        }
        self.follower.machine().notes.open(server);
        self.follower.forget_covered_wal(server);
        Ok(())
    }

    fn add_notes(
        &self,
        server: &str,
        position: LogPosition,
        changes: &[SchemaChange],
    ) -> NotedChange {
        let State { machine, published, .. } = &mut *self.follower.state.lock();
        machine.notes.announce(server, position, changes, Arc::clone(published))
    }

    async fn save_notes(&self) -> Result<(), TabletError> {
        self.follower.save_notes().await
    }

    async fn read_rules(
        &self,
        server: &str,
        upto: u64,
        xids: &[u32],
        prepared: &[u32],
    ) -> Result<(), Problem> {
        self.follower.read_rules_for_report(server, upto, xids, prepared).await
    }

    async fn advance_notes(&self, reached: &SourcePositions) -> Result<(), TabletError> {
        self.follower.machine().notes.advance(reached);
        self.follower.save_notes().await
    }

    async fn catch_up_with_notes(
        &self,
        decided: &DecidedRows,
        published: Option<&[Arc<[TableDefinition]>]>,
    ) -> Readiness {
        let copying = decided.copying.iter().map(|table| quoted(table)).collect();
        let published =
            published.map(|tables| self.follower.state.lock().publications.merge(tables));
        let readiness = self.follower.machine().notes.make_due(
            decided.position,
            &decided.reached,
            &copying,
            published,
        );
        // The error needs no report, because a failure of the staging store ends the process.
        if readiness == Readiness::Due && self.follower.save_notes().await.is_err() {
            return Readiness::Unknown;
        }
        readiness
    }

    async fn has_moved_rows(&self) -> Result<bool, Problem> {
        self.follower.has_moved_rows().await
    }

    fn builds(&self) -> usize {
        let servers = self.follower.servers.iter();
        servers.map(|server| server.builds.running().len()).sum()
    }

    fn catch_up_with_rows(
        &self,
        position: LogPosition,
        version: u64,
        tables: &[Arc<[TableDefinition]>],
    ) -> Result<(), Wait> {
        let State { machine, publications, .. } = &mut *self.follower.state.lock();
        let due = Due { position, version, tables: tables.to_vec() };
        machine.schedule(due, |tables| publications.merge(tables))
    }

    async fn version(&self, freshness: Freshness) -> Result<(u64, bool), Problem> {
        // The error needs no report, because a failure of the staging store ends the process.
        Box::pin(self.follower.sync_description(&*self.staging, &self.catalogs)).await.ok();
        self.follower.machine().notes.begin_reading();
        let replica = self.follower.read_replica(&self.catalogs).await;
        let version = self.follower.poll_sources(freshness).await;
        self.follower.save_roles(&*self.staging).await.ok();
        // The next rows repeat this, and report its failure.
        Box::pin(self.follower.follow_settings(&*self.staging, Ask::None)).await.ok();
        let is_settled = replica.as_ref().is_ok_and(|replica| self.follower.is_settled(replica));

        // Access is guarded even if a reading has failed, so the errors are returned afterward.
        self.access.guard_after_poll(&self.follower, is_settled).await;
        let version = version?;
        replica?;
        if is_settled {
            self.follower.migration_locks.clear();
        }
        Ok((version, is_settled))
    }

    async fn catch_up(
        &self,
        version: u64,
        tables: &[Arc<[TableDefinition]>],
    ) -> Result<(), Problem> {
        let building: Vec<_> =
            self.follower.servers.iter().map(|server| server.builds.running()).collect();
        let replica = self.follower.read_replica(&self.catalogs).await?;
        let mut server = self.connection.lock().await;
        // The lock on the connection keeps further rows from being applied.
        let permission = self.follower.machine().may_migrate_alone(version, server.is_held());
        let may_migrate = match permission {
            Permission::Migrate => true,
            Permission::ReadFirst => self.follower.read_sources().await? == version,
            Permission::Wait(_) => false,
        };
        if !may_migrate {
            return Ok(());
        }

        let sources = {
            let mut state = self.follower.state.lock();
            let published = state.publications.merge(tables);
            state.catch_up(published);
            Schemas::read(state.machine.readings().clone())
        };
        let migrated = {
            let migration = pin!(self.migrator.migrate(
                &self.follower,
                &mut server,
                &sources,
                &Stage::CaughtUp
            ));
            self.follower.migration_locks.attempt(Worker::Owner, migration).await
        };
        if let Err(TabletError::Indeterminate(problem)) = &migrated
            && problem.is_lock_conflict
            && !problem.kind.is_handled()
        {
            self.migrate_around_locks(&mut server, &sources, version).await;
        }
        drop(server);

        // If a background build has blocked the migration, cancel it for the next attempt.
        self.follower.cancel_blocking_build(&self.follower.migration_locks);
        let outcomes =
            migrated.map_err(|error| error.problem(self.follower.first().target.name()))?;
        if outcomes.has_changed() {
            // The changed catalog causes another migration, which handles any remaining
            // differences.
            info!(parent: None, "migrated the replica's schema");
        }

        if std::mem::take(&mut self.follower.state.lock().are_sequences_changed) {
            self.follower.sequences_changed.notify_one();
        }

        self.follower.machine().settle(Instant::now(), version, replica);
        for (server, outcome) in self.follower.servers.iter().zip(outcomes.0) {
            let Outcome { mut builds, refusal, comparison, baseline, .. } = outcome;
            if let Some(comparison) = comparison {
                server.summarize(comparison, refusal);
            }
            if let Some(baseline) = baseline {
                server.schema.lock().baseline = Some(Arc::new(baseline));
            }
            // Builds that were already running may have finished since the migration saw them.
            builds.retain(|build| !building[server.index].contains(build));
            server.builds.start(builds);
        }
        Ok(())
    }

    fn lock_conflict(&self) -> Option<Problem> {
        self.follower.migration_locks.problem().or_else(|| {
            self.follower.servers.iter().find_map(|server| server.build_locks.problem())
        })
    }

    fn access_problem(&self) -> Option<Problem> {
        self.follower.access_problem()
    }

    fn migration_problem(&self) -> Option<Problem> {
        let waiting = self.follower.servers.iter().find_map(FollowedServer::migration_problem);
        waiting.or_else(|| {
            let conflict = self.follower.migration_locks.problem()?;
            let is_lasting = !conflict.kind.is_handled();
            is_lasting
                .then(|| Details { kind: Kind::MigrationWaits, ..conflict.into_details() }.into())
        })
    }

    fn warning(&self) -> Option<String> {
        self.follower
            .servers
            .iter()
            .find_map(|server| Some(self.follower.attribute(server, server.warning()?)))
    }
}
