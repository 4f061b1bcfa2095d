//! Decisions that arrive before the first cut are applied in the staging store. `copies::first_cut`
//! explains why.
//!
//! The *first cut* is the server transaction that makes the initial copy visible, together with all
//! decisions so far. It is attempted with each batch that has a safe point.

use super::failed::FailureHandler;
use super::source_progress::source_progress;
use crate::copies::ReplacementPublisher;
use crate::copies::direct::{CopyCheck, LostCopyCheck};
use crate::copies::first_cut::{CutWriter, FirstCut};
use crate::error::ReplicaError;
use crate::options::ReplicaOptions;
use crate::sessions::all_servers::Sessions;
use crate::sessions::take_over::ProgressRow;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::conflicts::is_conflict;
use crate::state::connection::Connection;
use crate::state::incomplete::IncompleteTables;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use crate::state::tables::ReplicaTables;
use std::sync::Arc;
use std::time::Instant;
use untorn_api::tablet::{ApplyBatch, TabletError};
use untorn_core::coordinator::{Decided, ReadPoint, Work};
use untorn_core::record::LogPosition;
use untorn_store::staging::Staging;

/// Turns the commits up to a rebuild into discards. The rows that they changed are not in the
/// staging store, and the rebuild replaces them.
fn discard_commits_through(decisions: &mut [Decided], rebuild_at: LogPosition) {
    for Decided { position, work } in decisions {
        if *position <= rebuild_at
            && let Work::Commit { branches, .. } = work
        {
            *work = Work::Discard { branches: std::mem::take(branches) };
        }
    }
}

/// Applies decisions up to and including the first cut.
pub(crate) struct InitialApplier {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    incomplete: Arc<IncompleteTables>,
    large_transactions: Arc<LargeTransactions>,
    tables: Arc<ReplicaTables>,
    connection: Arc<Connection>,
    lost_copies: Arc<LostCopyCheck>,
    cut_writer: Arc<CutWriter>,
    replacements: ReplacementPublisher,
    failures: Arc<FailureHandler>,
}

impl InitialApplier {
    pub(crate) fn new(
        shared: &Shared,
        connection: &Arc<Connection>,
        lost_copies: &Arc<LostCopyCheck>,
        cut_writer: &Arc<CutWriter>,
        replacements: ReplacementPublisher,
        failures: &Arc<FailureHandler>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            incomplete: Arc::clone(&shared.incomplete),
            large_transactions: Arc::clone(&shared.large_transactions),
            tables: Arc::clone(&shared.tables),
            connection: Arc::clone(connection),
            lost_copies: Arc::clone(lost_copies),
            cut_writer: Arc::clone(cut_writer),
            replacements,
            failures: Arc::clone(failures),
        }
    }

    /// Applies decisions in the staging store, and makes the first cut once there is a safe point.
    pub(super) async fn apply_before_first_cut(
        &self,
        server: &mut ServerState,
        mut batch: ApplyBatch,
    ) -> Result<(), TabletError> {
        let safe = batch.safe;
        let received = self.staging.received();
        let source_progress = source_progress(&self.sources.current(), &batch.work);
        let commit_times = batch.work.iter().filter_map(|Decided { work, .. }| match work {
            Work::Commit { time, .. } => Some(*time),
            Work::TableSwitch { .. }
            | Work::Discard { .. }
            | Work::Left { .. }
            | Work::Local(_)
            | Work::Hold(_)
            | Work::Alter(_) => None,
        });
        let newest = commit_times.max();
        self.large_transactions.on_applied(&batch.work);

        // No reader has to be held back yet, but a hold postpones the first cut.
        if batch.work.iter().any(|decided| matches!(decided.work, Work::Hold(_))) {
            server.hold = self.staging.note_holds(&batch.work).await?;
        }
        discard_commits_through(&mut batch.work, server.hold.rebuild_at);
        if received < batch.through {
            // If an earlier cut failed after this step, its decisions are resent.
            batch.work.retain(|decided| decided.position > received);

            // A safe point would start garbage collection, but a direct copy needs the deletes.
            let remainder = ApplyBatch { follows: received, safe: None, ..batch };
            server.cleaned_up = self.staging.apply(remainder).await?.applied;
        }

        // The cut must be consistent. That requires a safe point, no hold, and no visible table
        // part that is being copied again, because such a part lacks recent writes.
        let Some(safe) = safe else { return Ok(()) };
        let to = self.staging.received();
        if server.hold.is_held
            || to < server.hold.changed_at
            || !self.incomplete.conflicts.allow_attempt()
            || self.staging.is_replacing_visible().await?
        {
            return Ok(());
        }

        let mut session = self.connection.take_sessions(server).await?;
        let reset = Box::pin(self.replacements.reset(&session.first().sql)).await;
        reset.map_err(|failure| session.tablet_error(&failure))?;

        // Direct copies are stored on the server, which may have lost them. In that case, the cut
        // waits until they have been repeated.
        let copies = self.lost_copies.check_copy_tables(&mut session, LogPosition(0), to).await?;
        if matches!(copies, CopyCheck::AwaitsCopies) {
            server.session = Some(session);
            return Ok(());
        }

        // Record this before the server commits, not after: if the response is lost or this process
        // exits, this code does not run again. It has no visible effect until the server has
        // committed.
        let time = newest.map_or(safe.time, |newest| newest.max(safe.time)).next();
        let sources = self.sources.current();
        let uncopied = if sources.has_common_clock {
            sources.names.keys().copied().collect()
        } else {
            Vec::new()
        };
        self.staging.mark_transferred(ReadPoint { position: to, time }, uncopied).await?;
        let began_at = Instant::now();
        if let Err(error) = self.first_cut(server, &mut session, to, source_progress).await {
            return match self.failures.handle(server, session, &[].into(), error).await {
                // The staging store has the batch, and only later ones can settle the conflict.
                error if is_conflict(&error) => {
                    self.incomplete.conflicts.pause(began_at);
                    Ok(())
                }
                // None of the log entries is the cause, and under load a search for the refused one
                // would never end.
                TabletError::Refused(problem) => Err(TabletError::RefusedCopies(problem)),
                error => Err(error),
            };
        }

        // The cut has committed. From now on, decisions are applied on the server.
        let overlaps =
            self.incomplete.refresh_findings(&mut session, &self.sources.current()).await;
        overlaps.map_err(|failure| session.tablet_error(&failure))?;
        server.session = Some(session);
        server.progress = ProgressRow { started: true, position: to };
        server.needs_sync = !self.options.synchronous_commit;
        server.is_copying = self.staging.is_copying().await?;
        self.tables.refresh_hidden_parts(server);
        server.copies_applied_at = Some(to);
        Ok(())
    }

    /// Transfers all rows that are visible in the staging store at `to` to the server, and advances
    /// the server to that position.
    async fn first_cut(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        to: LogPosition,
        source_progress: String,
    ) -> Result<(), ReplicaError> {
        let cut = FirstCut::new(server, to, source_progress, self.options.missing)?;
        self.cut_writer.follow_rules(session).await?;
        // Prefer to put the loaded replacement tables in place, which avoids writing their rows
        // twice (rule "written once"). A rebuild writes into the existing tables.
        if !cut.is_rebuild() {
            let is_published = Box::pin(self.replacements.try_to_publish(session, &cut)).await?;
            if is_published {
                return Ok(());
            }
        }
        self.cut_writer.write_cut(session, &cut).await
    }
}
