//! Holds: decisions are queued in the staging store, and the server stays at its last consistent
//! point. When the hold ends, all of them are applied in one server transaction.
//!
//! That transaction is open only while the queue is applied, not during the whole hold, so it blocks
//! neither VACUUM nor a migration for long. Its groups are ordinary ones, with savepoints in place
//! of commits. If it fails, nothing has changed, and it is repeated from the queue.

use super::group::DecisionBatch;
use crate::error::ReplicaError;
use crate::follow::{Definitions, Follower};
use crate::limits::HELD_GROUP_DECISIONS;
use crate::sessions::all_servers::Sessions;
use crate::state::group_size::GroupSize;
use crate::state::table_parts::part_switches;
use crate::state::{PostgresReplica, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::{Decided, TabletError, Work};
use untorn_core::record::{LogPosition, TableId};
use untorn_store::store::Store;

impl<S: Store> PostgresReplica<S> {
    /// Queues decisions, and applies as much of the queue as readers may see.
    pub(super) async fn apply_held(
        &self,
        server: &mut ServerState,
        work: Vec<Decided>,
        through: LogPosition,
    ) -> Result<(), TabletError> {
        // The queue continues from the server's position, so the server must not lose that.
        self.sync_server(server).await?;
        self.large_transactions.clear();
        let work: Arc<[Decided]> = work.into();
        server.hold =
            self.staging.queue_held(Arc::clone(&work), through, server.progress.position).await?;
        let to = server.hold.consistent_through(server.hold.queued_through);
        if to > server.progress.position {
            let from = server.progress.position;
            let released = self.release(server, to).await;
            self.clear_table_cache();
            self.refresh_hidden_parts(server);
            released?;
            self.follower.iter().for_each(Follower::end_migration);
            self.log_alterations((from, server.progress.position));
            server.copies_applied_at = Some(server.progress.position);
            self.sync_server(server).await?;
        }
        self.note_applied(server, &work);
        server.note_durable();
        Self::wait_for_cleanup(server).await?;
        server.cleaned_up = self.start_cleanup(server)?.await?.applied;
        Ok(())
    }

    /// Applies the queue up to `to` in one transaction.
    async fn release(&self, server: &mut ServerState, to: LogPosition) -> Result<(), TabletError> {
        let mut session = self.take_sessions(server).await?;
        let Some(omitted) =
            self.check_copy_tables(&mut session, server.progress.position, to).await?
        else {
            server.session = Some(session);
            return Ok(());
        };
        // The groups record their progress here, because none of it counts before the commit.
        let mut trial = ServerState {
            owner: server.owner.clone(),
            progress: server.progress,
            group_size: GroupSize::UNLIMITED,
            is_copying: true,
            to_skip: server.to_skip.clone(),
            releasing_to: to,
            adaptations: server.adaptations,
            ..ServerState::default()
        };
        let mut attempted = [].into();
        if let Err(error) =
            self.write_held(&mut trial, &mut session, &omitted, &mut attempted).await
        {
            // Dropping the session with `trial` rolls back the earlier groups.
            let error = self.handle_failure(&mut trial, session, &attempted, error).await;
            server.refused = trial.refused;
            return Err(error);
        }
        (server.progress, server.to_skip) = (trial.progress, trial.to_skip);
        server.needs_sync = !self.options.synchronous_commit;
        server.session = Some(session);
        Ok(())
    }

    /// After an error, `attempted` has the decisions that may have caused it.
    async fn write_held(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        omitted: &BTreeSet<(TableId, LogPosition)>,
        attempted: &mut Arc<[Decided]>,
    ) -> Result<(), ReplicaError> {
        let to = trial.releasing_to;
        self.refresh_hidden_parts(trial);
        let due = Box::pin(self.due_migration((trial.progress.position, to))).await;
        session.begin_nesting().await?;
        Box::pin(self.alter_tables(session, (trial.progress.position, to), trial.adaptations > 0))
            .await?;
        let span = (trial.progress.position, to);
        let upserts = Box::pin(self.begin_upserts(session, span)).await?;
        if matches!(due, Some(Definitions::Stream(_))) {
            Box::pin(self.create_new_tables(session, span)).await?;
        }
        session.end_nested_group().await?;
        while trial.progress.position < to {
            let mut work = self
                .staging
                .held_decisions(trial.progress.position, to, HELD_GROUP_DECISIONS)
                .await?;
            let last = work.last().filter(|_| work.len() >= HELD_GROUP_DECISIONS);
            let (through, mut parts) =
                (last.map_or(to, |last| last.position), part_switches(&work));
            parts.retain(|part| {
                let is_lost = omitted.contains(&(part.table, part.position));
                !(part.is_visible && (is_lost || upserts.is_superseded(part)))
            });
            work.retain(|decided| !matches!(decided.work, Work::TableSwitch { .. }));
            self.discard_skipped(trial, &mut work);
            let batch = DecisionBatch { work: &work.into(), parts: &parts, through };
            let applied = self.apply_groups(trial, session, batch).await;
            applied.inspect_err(|_| *attempted = batch.attempted(trial.progress.position))?;
            trial.awaiting_cleanup.clear();
        }
        upserts.finish(session.first()).await?;
        Box::pin(self.delete_dropped_parts(session, span)).await?;
        Box::pin(self.migrate_with_rows(session.first(), due)).await?;
        session.commit_nested(&trial.owner()?, to).await
    }
}
