//! The entry points for applying decisions: an owner's announcement, its batches, and its requests
//! to skip a transaction or to rebuild the replica.
//!
//! The *owner* is the process that currently leads the transaction log, identified by its epoch. It
//! announces itself before it sends decisions, which fences out earlier owners.

use super::batch::{BatchApplier, resend};
use super::volatile::Intake;
use crate::checks::skip::mark_to_skip;
use crate::copies::direct::LostCopyCheck;
use crate::follow::{
    AccessGuard, Ask, Follower, RejectionAdapter, UnalteredTables, drop_unused_records,
    take_over_notes,
};
use crate::locks;
use crate::locks::Worker;
use crate::options::ReplicaOptions;
use crate::servers::Servers;
use crate::sessions::take_over::Owner;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use crate::state::incomplete::IncompleteTables;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use crate::state::tables::ReplicaTables;
use std::pin::pin;
use std::sync::Arc;
use untorn_api::tablet::{
    Announced, Applied, ApplyBatch, SkipEffects, StreamWatermark, TabletError,
};
use untorn_core::problem::Kind;
use untorn_core::record::{Epoch, LogPosition, ReplicaTabletId, SourceTabletId, TransactionId};
use untorn_follow::rejections::Adaptations;
use untorn_pg_client::Target;
use untorn_store::staging::Staging;

/// Serves the owner's calls that change the server's position. Each call locks the [`ServerState`]
/// while it uses the server.
pub(crate) struct ServerApplier {
    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    large_transactions: Arc<LargeTransactions>,
    intake: Arc<Intake>,
    tables: Arc<ReplicaTables>,
    unaltered: Arc<UnalteredTables>,
    connection: Arc<Connection>,
    access: Arc<AccessGuard>,
    rejections: RejectionAdapter,
    lost_copies: Arc<LostCopyCheck>,
    batches: BatchApplier,
}

impl ServerApplier {
    pub(crate) fn new(
        shared: &Shared,
        connection: &Arc<Connection>,
        access: &Arc<AccessGuard>,
        rejections: RejectionAdapter,
        lost_copies: &Arc<LostCopyCheck>,
        batches: BatchApplier,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            servers: Arc::clone(&shared.servers),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            large_transactions: Arc::clone(&shared.large_transactions),
            intake: Arc::clone(&shared.intake),
            tables: Arc::clone(&shared.tables),
            unaltered: Arc::clone(&shared.unaltered),
            connection: Arc::clone(connection),
            access: Arc::clone(access),
            rejections,
            lost_copies: Arc::clone(lost_copies),
            batches,
        }
    }

    /// Takes the staging store and the servers over for an owner.
    pub(crate) async fn announce(
        &self,
        log_id: &str,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced, TabletError> {
        Box::pin(take_over_notes(&self.staging, self.follower.as_deref(), owner)).await?;
        let announced = self.staging.announce(log_id, tablet, owner).await?;
        self.staging.mark_staging().await?;
        let mut server = self.connection.lock().await;
        let owner = Owner { log_id: log_id.to_owned(), tablet, epoch: owner, resets: false };

        // A new owner starts without sessions or cached state. The same owner may also announce
        // itself again, and then keeps them.
        if server.owner.as_ref() != Some(&owner) {
            drop_unused_records(&*self.staging, self.follower.as_deref()).await?;
            *server = ServerState { owner: Some(owner.clone()), ..ServerState::default() };
        }

        server.hold = self.staging.hold_state().await?;
        let mut session = self.connection.take_sessions(&mut server).await?;
        let owned = session.is_owned(&owner).await;
        match owned {
            Ok(true) => server.session = Some(session),
            // Opening a new session either takes the server over again or reports why it cannot.
            Ok(false) => server.session = Some(self.connection.take_sessions(&mut server).await?),
            Err(failure) => return Err(session.tablet_error(&failure)),
        }
        self.check_nothing_lost(server.progress.position).await?;
        self.follow_settings().await?;

        // The caller resumes from the staging store's position, so the state in memory is reset to
        // match.
        server.awaiting_cleanup.clear();
        // The response to a commit that changed the visible table parts may have been lost.
        self.tables.refresh_hidden_parts(&server);
        server.copies_applied_at = Some(server.progress.position);
        // A pending cleanup would overwrite `cleaned_up` with an older position.
        server.cleanup = None;
        server.cleaned_up = announced.applied;
        server.received = announced.received;
        server.is_copying = self.staging.is_copying().await?;
        self.connection.set_visible(server.visible_position());
        Ok(announced)
    }

    async fn follow_settings(&self) -> Result<(), TabletError> {
        if let Some(follower) = &self.follower {
            Box::pin(follower.follow_settings(&*self.staging, Ask::Relevant)).await?;
        }
        Ok(())
    }

    /// Refuses a server whose `position` is behind what it had durably applied. The staged records
    /// up to there may have been deleted, so they cannot be applied again.
    async fn check_nothing_lost(&self, position: LogPosition) -> Result<(), TabletError> {
        let durable_position = self.staging.applied_at_server().await?;
        if position >= durable_position {
            return Ok(());
        }

        let message = format!(
            "the server is at transaction log position {position}, but had durably reached \
             {durable_position}: it lost committed transactions, perhaps because it was \
             restored from a backup"
        );
        let label = self.servers.targets().next().map(Target::label).unwrap_or_default();
        Err(TabletError::Refused(label.problem(Kind::ReplicaLost, message)))
    }

    /// Admits a new puller of a stream, and returns how far that stream is stored.
    pub(crate) async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark, TabletError> {
        Box::pin(take_over_notes(&self.staging, self.follower.as_deref(), owner)).await?;
        let watermark = self.staging.announce_puller(stream, owner, puller).await?;
        self.large_transactions.puller_restarted(stream);
        Ok(watermark)
    }

    /// Applies a batch of decisions that continues the previous one.
    pub(crate) async fn apply(&self, mut batch: ApplyBatch) -> Result<Applied, TabletError> {
        let mut server = self.connection.lock().await;
        server.check_epoch(batch.owner)?;
        if batch.follows != server.received {
            return Err(TabletError::ApplyOutOfOrder {
                received: server.received,
                follows: batch.follows,
            });
        }

        let _applying = self.intake.admit(&mut batch, server.progress.position).await?;
        self.tables.await_rows(&batch.awaited);
        let through = batch.through;
        let applied = self
            .connection
            .lock_wait()
            .attempt(Worker::Owner, pin!(self.apply_or_adapt(&mut server, batch)))
            .await;
        if locks::conflict(&applied).is_some() {
            // untorn may be blocking itself, with a background build or with a large transaction
            // that is written early. Both give way, unless every commit locks its tables, because a
            // build would then never end.
            if let Some(follower) = &self.follower
                && !(self.options.citus_table_locks && follower.selection().is_for_citus)
            {
                follower.cancel_blocking_build(self.connection.lock_wait());
            }
            self.large_transactions.clear();
            server.adaptations = Adaptations::default();
        }

        // After a failure the caller resends the batch, and the decisions that were already applied
        // are recognized then.
        applied?;
        server.received = through;
        server.refused = None;
        server.adaptations = Adaptations::default();
        self.connection.set_visible(server.visible_position());

        // Synchronous commits are durable already, so their staged records may be deleted.
        if server.progress.started && self.options.synchronous_commit {
            server.note_durable();
        }
        Ok(server.applied())
    }

    /// Lets the next attempt omit the transaction that the server refuses.
    pub(crate) async fn skip(
        &self,
        transaction: TransactionId,
    ) -> Result<SkipEffects, TabletError> {
        let mut server = self.connection.lock().await;
        mark_to_skip(&*self.staging, &mut server, transaction).await
    }

    /// Keeps readers where they are until they can advance at least to this position.
    pub(crate) async fn extend_hold(&self, position: LogPosition) {
        let mut server = self.connection.lock().await;
        server.inconsistent_until = server.inconsistent_until.max(position);
    }

    /// Records a rebuild. If the server has not been reset for it yet, this also discards all that
    /// is known about the server.
    pub(crate) async fn begin_rebuild(&self, position: LogPosition) -> Result<(), TabletError> {
        let mut server = self.connection.lock().await;
        if self.staging.record_rebuild(position).await?.needs_reset {
            *server = ServerState::default();
            self.incomplete.clear();
            self.unaltered.clear();
            self.lost_copies.clear();
            self.connection.set_visible(LogPosition::default());
        }
        Ok(())
    }

    /// Applies a batch. If the server rejects a row and the schema follows the sources, tries to
    /// adapt the schema so that the next attempt succeeds.
    async fn apply_or_adapt(
        &self,
        server: &mut ServerState,
        batch: ApplyBatch,
    ) -> Result<(), TabletError> {
        self.follow_settings().await?;
        if let Some(follower) = &self.follower {
            follower.expect_rows(server, &batch, &self.sources.current());
            // Decisions that are only queued need no reading yet.
            if server.progress.started && !server.is_held() {
                follower.repeat_failed_reading().await?;
            }
        }
        self.access.guard_if_due(server).await?;
        let through = batch.through;
        let mut applied = self.batches.apply_batch(server, batch).await;
        if let Err(error) = &applied
            && Box::pin(self.find_remedy(server, error)).await?
        {
            return Err(resend(server, through));
        }

        if let Err(error) = &mut applied
            && let Some(follower) = &self.follower
        {
            follower.advise_on_keys(error);
        }
        applied
    }

    /// Returns whether anything has changed that may let a failed batch succeed.
    async fn find_remedy(
        &self,
        server: &mut ServerState,
        error: &TabletError,
    ) -> Result<bool, TabletError> {
        let Some(follower) = &self.follower else { return Ok(false) };
        if matches!(error, TabletError::ApplyOutOfOrder { .. }) {
            return Ok(false);
        }
        // A source may have accepted the row under a setting that it has just changed.
        let is_refused = matches!(error, TabletError::Refused(_) | TabletError::RefusedWrite(_));
        if is_refused && follower.follow_settings(&*self.staging, Ask::All).await? {
            return Ok(true);
        }
        follower.begin_remedies(server, error);
        Ok(self.rejections.migrate_for_rejected(server, error).await?.should_retry())
    }
}
