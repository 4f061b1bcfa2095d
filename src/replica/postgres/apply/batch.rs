//! Applies a batch of decisions to the server in groups, while deleting the staged records that are
//! already durable there.
//!
//! A batch takes one of three paths. Before the first cut, which makes the initial copy visible, it
//! is applied in the staging store. While readers are held at a consistent point, or tables must be
//! altered, it goes through a queue on disk. Otherwise it is written to the server at once.

use super::before_first_cut::InitialApplier;
use super::cleanup::Cleaner;
use super::failed::FailureHandler;
use super::group::{DecisionBatch, GroupWriter};
use super::held::HeldApplier;
use super::source_progress::reset_left_streams;
use super::volatile::Intake;
use crate::copies::direct::shows_direct_copy;
use crate::copies::swap_in::apply_to_copies;
use crate::error::ReplicaError;
use crate::follow::UnalteredTables;
use crate::limits::{CLEANUP_DECISIONS_MIN, CONFLICT_POLL_INTERVAL};
use crate::options::ReplicaOptions;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::applied::DurableProgress;
use crate::state::conflicts::is_conflict;
use crate::state::connection::Connection;
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::table_parts::{PartSwitch, part_switches};
use crate::state::tables::ReplicaTables;
use crate::state::{CLEANUP_BATCH_DECISIONS, ServerState, discard_skipped};
use std::pin::pin;
use std::sync::Arc;
use untorn_api::tablet::{ApplyBatch, TabletError};
use untorn_core::coordinator::{Decided, Work};
use untorn_core::record::LogPosition;
use untorn_store::staging::Staging;

/// Returns the error after which the caller resends a batch at once, without stopping a stream.
pub(super) fn resend(server: &ServerState, through: LogPosition) -> TabletError {
    TabletError::ApplyOutOfOrder { received: server.received, follows: through }
}

/// Chooses how a batch of decisions is applied: in the staging store, through the queue of a hold,
/// or directly.
pub(crate) struct BatchApplier {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    unaltered: Arc<UnalteredTables>,
    connection: Arc<Connection>,
    intake: Arc<Intake>,
    cleaner: Arc<Cleaner>,
    groups: Arc<GroupWriter>,
    failures: Arc<FailureHandler>,
    held: HeldApplier,
    initial: InitialApplier,
}

impl BatchApplier {
    pub(crate) fn new(
        shared: &Shared,
        connection: &Arc<Connection>,
        cleaner: &Arc<Cleaner>,
        groups: &Arc<GroupWriter>,
        failures: &Arc<FailureHandler>,
        held: HeldApplier,
        initial: InitialApplier,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            unaltered: Arc::clone(&shared.unaltered),
            connection: Arc::clone(connection),
            intake: Arc::clone(&shared.intake),
            cleaner: Arc::clone(cleaner),
            groups: Arc::clone(groups),
            failures: Arc::clone(failures),
            held,
            initial,
        }
    }

    /// Applies a batch in the way that the server's state allows.
    pub(super) async fn apply_batch(
        &self,
        server: &mut ServerState,
        batch: ApplyBatch,
    ) -> Result<(), TabletError> {
        let has_alterations = self.staging.record_alterations(&batch.work).await?;
        if !batch.work.is_empty() {
            self.incomplete.conflicts.note_decision();
        }
        // Only a batch causes an attempt, and idle sources may send no other. So the one that ends
        // the log, which is the one with a safe point, is resent until the attempt is due.
        if batch.safe.is_some() && self.incomplete.conflicts.is_attempt_postponed() {
            tokio::time::sleep(CONFLICT_POLL_INTERVAL).await;
            return Err(resend(server, batch.through));
        }
        if !server.progress.started && server.session.is_none() {
            // Opening a session reveals whether a first cut committed although its response was
            // lost.
            server.session = Some(self.connection.take_sessions(server).await?);
        }

        if !server.progress.started {
            self.intake.journal_all().await?;
            return self.initial.apply_before_first_cut(server, batch).await;
        }
        let ApplyBatch { through, work, one_writer, .. } = batch;
        reset_left_streams(&self.sources, &self.connection, server, &work).await?;
        apply_to_copies(&*self.staging, server, &work, one_writer).await?;

        // A direct copy may turn out to be lost, and then what follows it must be queued.
        let must_queue = server.is_held()
            || server.progress.position < server.inconsistent_until
            || self.incomplete.conflicts.exist()
            || has_alterations
            || !self.unaltered.is_empty()
            || work.iter().any(|decided| matches!(decided.work, Work::Hold(_)))
            || shows_direct_copy(&*self.staging, &work).await?;
        if must_queue {
            self.intake.journal_all().await?;
            return Box::pin(self.held.apply_held(server, work, through)).await;
        }
        match self.apply_directly(server, work, through).await {
            // The resent batch is queued.
            Err(error) if is_conflict(&error) => Err(resend(server, through)),
            applied => applied,
        }
    }

    /// Applies decisions to the server without queuing them, and advances it to `through`.
    async fn apply_directly(
        &self,
        server: &mut ServerState,
        mut work: Vec<Decided>,
        through: LogPosition,
    ) -> Result<(), TabletError> {
        // Part switches, which show or hide one stream's rows of a table, are passed separately.
        let mut parts = part_switches(&work);
        work.retain(|decided| !matches!(decided.work, Work::TableSwitch { .. }));
        self.remove_applied(server, &mut work, &mut parts);
        if work.is_empty() && parts.is_empty() {
            return Ok(());
        }

        server.skipped = discard_skipped(&server.to_skip, &mut work);
        let mut session = self.connection.take_sessions(server).await?;
        // A new session may have found a commit whose response was lost.
        self.remove_applied(server, &mut work, &mut parts);
        let batch = DecisionBatch { work: &work.into(), parts: &parts, through };
        if let Err(error) = self.apply_and_clean_up(server, &mut session, batch).await? {
            let tried = batch.attempted(server.progress.position);
            return Err(self.failures.handle(server, session, &tried, error).await);
        }

        if !self.options.synchronous_commit {
            // A crash of the server may still undo these commits, so their staged records must stay
            // until it has flushed its WAL up to here.
            let lsns = session.first().wal_positions().await;
            let (flushed, written) = lsns.map_err(|failure| session.tablet_error(&failure))?;
            server.awaiting_cleanup.durable_at(
                written,
                DurableProgress { through, progress: server.progress.position },
            );
            server.awaiting_cleanup.flushed(flushed);
        }
        server.session = Some(session);
        Ok(())
    }

    /// Applies decisions, and concurrently deletes some staged records of earlier ones. The inner
    /// error is from applying the decisions.
    async fn apply_and_clean_up(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        batch: DecisionBatch<'_>,
    ) -> Result<Result<(), ReplicaError>, TabletError> {
        // Continue an unfinished cleanup, or start one if enough decisions have accumulated.
        let mut cleanup = match server.cleanup.take() {
            Some(cleanup) => cleanup,
            None if server.awaiting_cleanup.len() < CLEANUP_DECISIONS_MIN => {
                return Ok(Box::pin(self.groups.apply_groups(server, session, batch)).await);
            }
            None => self.cleaner.start_cleanup(server)?,
        };

        // The decisions do not wait for the cleanup. If they finish first, the cleanup is kept for
        // the next call.
        let (done, cleaned_up) = {
            let mut groups = pin!(self.groups.apply_groups(server, session, batch));
            tokio::select! {
                biased;
                cleaned_up = &mut cleanup => (groups.await, Some(cleaned_up)),
                done = &mut groups => (done, None),
            }
        };
        match cleaned_up {
            Some(cleaned_up) => server.cleaned_up = cleaned_up?.applied,
            None => server.cleanup = Some(cleanup),
        }

        if server.awaiting_cleanup.len() > CLEANUP_BATCH_DECISIONS {
            // The cleanup is falling behind, and the staged data would keep growing.
            server.wait_for_cleanup().await?;
        }
        Ok(done)
    }

    /// Removes the decisions and part switches that the server has already applied. They are resent
    /// after a lost response, or after a crash of the staging store, so they are recorded as
    /// applied here.
    fn remove_applied(
        &self,
        server: &mut ServerState,
        work: &mut Vec<Decided>,
        parts: &mut Vec<PartSwitch>,
    ) {
        let part_count = parts.len();
        let server_position = server.progress.position;
        let applied = work.partition_point(|decided| decided.position <= server_position);
        let applied: Vec<Decided> = work.drain(..applied).collect();
        self.cleaner.note_applied(server, &applied);
        parts.retain(|part| part.position > server_position);
        if parts.len() < part_count {
            self.tables.refresh_hidden_parts(server);
            server.copies_applied_at = Some(server_position);
        }
    }
}
