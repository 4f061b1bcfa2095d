//! Holds: decisions are queued in the staging store, and the server stays at its last consistent
//! point. When the hold ends, all of them are applied in one server transaction.
//!
//! That transaction is open only while the queue is applied, not during the whole hold, so it blocks
//! neither VACUUM nor a migration for long. Its groups are ordinary ones, with savepoints in place
//! of commits. If it fails, nothing has changed, and it is repeated from the queue.

use super::group::DecisionBatch;
use crate::error::ReplicaError;
use crate::follow::{Definitions, Span};
use crate::limits::HELD_GROUP_DECISIONS;
use crate::rows::selection::SelectionReset;
use crate::sessions::all_servers::Sessions;
use crate::state::group_size::GroupSize;
use crate::state::table_parts::part_switches;
use crate::state::{PostgresReplica, ServerState, discard_skipped};
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::{Decided, HoldChange, TabletError, Work};
use untorn_core::record::{LogPosition, TableId};

impl PostgresReplica {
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
        // Otherwise the rows that can be applied precede the hold, and whatever has caused it.
        let may_end_hold = server.is_held()
            || work.iter().any(|decided| matches!(decided.work, Work::Hold(HoldChange::End)));
        server.hold =
            self.staging.queue_held(Arc::clone(&work), through, server.progress.position).await?;
        let to = server.hold.consistent_through(server.hold.queued_through);
        if to > server.progress.position {
            let from = server.progress.position;
            let known = self.known_tables(server);
            let released = self.release(server, to, may_end_hold).await;
            self.clear_table_cache();
            self.refresh_hidden_parts(server);
            released?;
            if let Some(known) = &known {
                self.keep_untouched(server, known, (from, to));
            }
            if let Some(follower) = &self.follower {
                follower.end_migration(server.progress.position);
            }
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
    async fn release(
        &self,
        server: &mut ServerState,
        to: LogPosition,
        may_end_hold: bool,
    ) -> Result<(), TabletError> {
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
            transient: self.transient_copies((server.progress.position, to)),
            adaptations: server.adaptations,
            alters_first: server.alters_first,
            ..ServerState::default()
        };
        let mut attempted = [].into();
        let _selection = SelectionReset(&self.selection);
        if let Err(error) =
            self.write_held(&mut trial, &mut session, &omitted, may_end_hold, &mut attempted).await
        {
            // Dropping the session with `trial` rolls back the earlier groups.
            let error = self.handle_failure(&mut trial, session, &attempted, error).await;
            server.refused = trial.refused;
            server.alters_first |= !trial.copied_ahead.is_empty();
            return Err(error);
        }
        (server.progress, server.to_skip) = (trial.progress, trial.to_skip);
        server.alters_first = false;
        server.needs_sync = !self.options.synchronous_commit;
        server.session = Some(session);
        Ok(())
    }

    /// Returns the copies that no reader would see, because all parts of their table are replaced or leave
    /// within the same span. The catalogs no longer describe them.
    fn transient_copies(&self, (from, to): Span) -> BTreeSet<(TableId, LogPosition)> {
        if self.follower.is_none() {
            return BTreeSet::new();
        }
        let mut switches = self.row_switches(from);
        switches.retain(|(.., switch)| switch.position <= to);
        let mut transient = BTreeSet::new();
        for of_table in switches.chunk_by(|(one, ..), (next, ..)| one == next) {
            let parts = of_table.chunk_by(|(_, one, _), (_, next, _)| one == next);
            let settled_at = parts.filter_map(|part| Some(part.last()?.2.position)).min();
            let within = of_table.iter().map(|(table, _, switch)| (*table, switch.position));
            transient.extend(within.filter(|(_, at)| from < *at && Some(*at) < settled_at));
        }
        transient
    }

    /// After an error, `attempted` has the decisions that may have caused it.
    async fn write_held(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        omitted: &BTreeSet<(TableId, LogPosition)>,
        may_end_hold: bool,
        attempted: &mut Arc<[Decided]>,
    ) -> Result<(), ReplicaError> {
        let to = trial.releasing_to;
        self.refresh_hidden_parts(trial);
        let span = (trial.progress.position, to);
        let due = Box::pin(self.due_migration(span)).await;
        session.begin_nesting().await?;
        if !trial.alters_first && trial.adaptations == 0 {
            trial.copied_ahead = Box::pin(self.write_copies_ahead(session, span)).await?;
        }
        Box::pin(self.alter_tables(session, span, trial.adaptations > 0)).await?;
        Box::pin(self.change_keys(session, span, &trial.to_skip)).await?;
        let upserts = Box::pin(self.begin_upserts(session, span)).await?;
        if matches!(due, Some(Definitions::Stream(_))) {
            Box::pin(self.create_new_tables(session, span, &trial.transient)).await?;
        }
        session.end_nested_group().await?;
        while trial.progress.position < to {
            let mut work = self
                .staging
                .held_decisions(trial.progress.position, to, HELD_GROUP_DECISIONS)
                .await?;
            let last = work.last().filter(|_| work.len() >= HELD_GROUP_DECISIONS);
            let through = last.map_or(to, |last| last.position);
            let mut parts = part_switches(&work);
            parts.retain(|part| {
                let is_lost = omitted.contains(&(part.table, part.position));
                !(part.is_visible
                    && (is_lost
                        || upserts.is_superseded(part)
                        || trial.transient.contains(&(part.table, part.position))))
            });
            work.retain(|decided| !matches!(decided.work, Work::TableSwitch { .. }));
            trial.skipped = discard_skipped(&trial.to_skip, &mut work);
            let batch = DecisionBatch { work: &work.into(), parts: &parts, through };
            let applied = self.apply_groups(trial, session, batch).await;
            applied.inspect_err(|_| *attempted = batch.attempted(trial.progress.position))?;
            trial.awaiting_cleanup.clear();
        }
        upserts.finish(session).await?;
        Box::pin(self.delete_dropped_parts(session, span)).await?;
        let dropped = Box::pin(self.dropped_tables(session, span)).await?;
        Box::pin(self.migrate_with_rows(session, due, may_end_hold)).await?;
        Box::pin(self.accept_rewrites(session, span)).await?;
        for server in 0..session.count() {
            Box::pin(dropped.empty_remaining(&mut session.at(server).sql)).await?;
        }
        self.incomplete.refresh_overlaps(session, &self.sources()).await?;
        session.commit_nested(&trial.owner()?, to).await
    }
}
