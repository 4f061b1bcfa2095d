//! What the applier calls to let the schema catch up with the rows.

use super::with_rows::Due;
use super::{Follower, Outcomes, Schemas, Settled};
use crate::error::ReplicaError;
use crate::locks::Worker;
use crate::sessions::take_over::to_bigint;
use crate::state::{PostgresReplica, ServerState};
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
use untorn_core::problem::Problem;
use untorn_core::record::LogPosition;
use untorn_pg_client::{Failure, literal};
use untorn_schema::{Outcome, Stage};
use untorn_store::staging::RecordChanges;

impl PostgresReplica {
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
        let mut session = self.take_sessions(server).await?;
        let begin = format!(
            "BEGIN; SET LOCAL synchronous_commit = on;
             SELECT true FROM untorn.progress WHERE log_id = {} AND epoch = {} FOR UPDATE",
            literal(&owner.log_id),
            to_bigint(owner.epoch.0)
        );
        self.large_transactions.clear();
        let migrated = async {
            for index in 0..session.count() {
                let is_owned = session.at(index).sql.text(&begin).await?;
                is_owned.ok_or_else(|| Failure::connection("another process owns the server"))?;
                session.at(index).set_up_workers().await?;
            }
            let outcome = follower.migrate(&mut session, sources, stage).await?;
            session.commit(&owner, server.progress.position).await?;
            follower.guard.lock().commit();
            self.incomplete.refresh_overlaps(&mut session, &self.sources()).await?;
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
        self.clear_table_cache();
        if result.is_ok() || session.roll_back().await.is_ok() {
            server.session = Some(session);
        }
        if result.is_err() {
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
}

#[async_trait]
impl SchemaFollower for PostgresReplica {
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
        let Some(follower) = &self.follower else { return Ok(None) };
        let pending = follower.notes.lock().restart(server, after);
        follower.save_notes().await?;
        Ok(pending)
    }

    async fn forget_notes(&self, server: &str, cause: &str) -> Result<(), TabletError> {
        let Some(follower) = &self.follower else { return Ok(()) };
        if follower.notes.lock().forget(server) {
            info!(parent: None, stream = server, cause, "discarded the stored definitions");
        }
        follower.save_notes().await
    }

    async fn resume_notes(&self, server: &str, are_reliable: bool) -> Result<(), TabletError> {
        let Some(follower) = &self.follower else { return Ok(()) };
        // Notes may arrive before the first reading of the catalog, and must not continue the known schema then.
        let is_known =
            follower.notes.lock().timeline(server).is_some_and(|timeline| timeline.is_known());
        if is_known && !are_reliable {
            self.forget_notes(
                server,
                "the event triggers are off, or another role can read their key",
            )
            .await?;
        }
        follower.notes.lock().open(server);
        Ok(())
    }

    fn add_notes(
        &self,
        server: &str,
        position: LogPosition,
        changes: &[SchemaChange],
    ) -> NotedChange {
        let Some(follower) = &self.follower else { return NotedChange::Undescribed };
        let published = Arc::clone(&follower.state.lock().published);
        follower.notes.lock().announce(server, position, changes, published)
    }

    async fn save_notes(&self) -> Result<(), TabletError> {
        let Some(follower) = &self.follower else { return Ok(()) };
        follower.save_notes().await
    }

    async fn advance_notes(&self, reached: &SourcePositions) -> Result<(), TabletError> {
        let Some(follower) = &self.follower else { return Ok(()) };
        follower.notes.lock().advance(reached);
        follower.save_notes().await
    }

    async fn catch_up_with_notes(
        &self,
        decided: &DecidedRows,
        published: Option<&[Arc<[TableDefinition]>]>,
    ) -> Readiness {
        let Some(follower) = &self.follower else { return Readiness::Unknown };
        let copying = decided.copying.iter().map(|table| quoted(table)).collect();
        let published = published.map(|tables| follower.state.lock().published_in(tables));
        let readiness = follower.notes.lock().make_due(decided, &copying, published);
        // A failed store ends the process.
        if readiness == Readiness::Due && follower.save_notes().await.is_err() {
            return Readiness::Unknown;
        }
        readiness
    }

    async fn has_moved_rows(&self) -> Result<bool, Problem> {
        let Some(follower) = &self.follower else { return Ok(false) };
        follower.has_moved_rows().await
    }

    fn builds(&self) -> usize {
        let servers = self.follower.iter().flat_map(|follower| &follower.servers);
        servers.map(|server| server.builds.running().len()).sum()
    }

    fn catch_up_with_rows(
        &self,
        position: LogPosition,
        version: u64,
        tables: &[Arc<[TableDefinition]>],
    ) {
        let Some(follower) = &self.follower else { return };
        let catalogs = {
            let mut state = follower.state.lock();
            state.due = Some(Due { position, version, tables: tables.to_vec() });
            (state.version == version).then(|| state.sources.clone())
        };
        if let Some(catalogs) = catalogs {
            let published = follower.state.lock().published_in(tables);
            follower.notes.lock().keep_reading(position, catalogs, published);
        }
    }

    async fn version(&self, freshness: Freshness) -> Result<(u64, bool), Problem> {
        let Some(follower) = &self.follower else { return Ok((0, true)) };
        // A failed store ends the process.
        Box::pin(self.sync_description(follower)).await.ok();
        follower.notes.lock().begin_reading();
        let replica = self.read_replica(follower).await;
        let version = follower.poll_sources(freshness).await;
        let is_settled = replica.as_ref().is_ok_and(|replica| follower.is_settled(replica));
        self.guard_after_poll(follower, is_settled).await;
        let version = version?;
        replica?;
        if is_settled {
            follower.migration_locks.clear();
        }
        Ok((version, is_settled))
    }

    async fn catch_up(
        &self,
        version: u64,
        tables: &[Arc<[TableDefinition]>],
    ) -> Result<(), Problem> {
        let Some(follower) = &self.follower else { return Ok(()) };
        let building: Vec<_> =
            follower.servers.iter().map(|server| server.builds.running()).collect();
        let replica = self.read_replica(follower).await?;
        let mut server = self.server.lock().await;
        // No rows are applied now, so if the version is unchanged, none is newer than it.
        if server.is_held() || !follower.is_unchanged(version).await? {
            return Ok(());
        }
        let published = follower.state.lock().published_in(tables);
        follower.state.lock().catch_up(published);
        let sources = Schemas::read(follower.state.lock().sources.clone());
        let migrated = {
            let migration = pin!(self.migrate(follower, &mut server, &sources, &Stage::CaughtUp));
            follower.migration_locks.attempt(Worker::Owner, migration).await
        };
        drop(server);
        follower.cancel_blocking_build(&follower.migration_locks);
        let outcomes = migrated.map_err(|error| error.problem(follower.first().target.name()))?;
        if outcomes.has_changed() {
            // That causes another migration, which finds what remains.
            info!(parent: None, "migrated the replica's schema");
        }
        if std::mem::take(&mut follower.state.lock().are_sequences_changed) {
            follower.sequences_changed.notify_one();
        }
        follower.state.lock().settled = Some(Settled { version, replica, at: Instant::now() });
        for (server, outcome) in follower.servers.iter().zip(outcomes.0) {
            let Outcome { mut builds, refusal, comparison, baseline, .. } = outcome;
            if let Some(comparison) = comparison {
                server.summarize(comparison, refusal);
            }
            if let Some(baseline) = baseline {
                server.schema.lock().baseline = Some(Arc::new(baseline));
            }
            // Those may have finished since the migration saw them.
            builds.retain(|build| !building[server.index].contains(build));
            server.builds.start(builds);
        }
        Ok(())
    }

    fn lock_conflict(&self) -> Option<Problem> {
        let follower = self.follower.as_ref()?;
        follower
            .migration_locks
            .problem()
            .or_else(|| follower.servers.iter().find_map(|server| server.build_locks.problem()))
    }

    fn access_problem(&self) -> Option<Problem> {
        self.follower.as_ref()?.access_problem()
    }

    fn warning(&self) -> Option<String> {
        let follower = self.follower.as_ref()?;
        follower
            .servers
            .iter()
            .find_map(|server| Some(follower.attribute(server, server.warning()?)))
    }
}
