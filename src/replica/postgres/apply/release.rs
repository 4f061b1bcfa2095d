//! The transaction that ends a hold. It alters the tables, applies the queued decisions in groups
//! that end at savepoints, and migrates the rest of the schema before it commits.
//!
//! `held` decides when to run it. The *span* is the range of log positions that it applies. The
//! *trial* is a scratch copy of the server's state, which counts only once the transaction commits.

use super::failed::{Described, FailureHandler};
use super::group::{DecisionBatch, GroupWriter};
use super::hot_rows::find_hot_rows;
use crate::copies::AheadCopies;
use crate::copies::reconcile::{Reconciler, Upserts};
use crate::error::ReplicaError;
use crate::follow::{Alterations, CopyMigrations, Definitions, DroppedParts, Follower, KeyChanges};
use crate::limits::HELD_GROUP_DECISIONS;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::history::Span;
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::table_parts::part_switches;
use crate::state::tables::ReplicaTables;
use crate::state::{ServerState, discard_skipped};
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::{TabletError, Work};
use untorn_core::coordinator::Step;
use untorn_core::record::{LogPosition, TableId};
use untorn_store::staging::Staging;

/// Writes the queued decisions of a hold, with their copies and schema changes.
pub(crate) struct ReleaseWriter {
    staging: Arc<dyn Staging>,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    alterations: Arc<Alterations>,
    copy_migrations: Arc<CopyMigrations>,
    key_changes: KeyChanges,
    dropped_parts: DroppedParts,
    reconciler: Arc<Reconciler>,
    ahead: AheadCopies,
    groups: Arc<GroupWriter>,
    failures: Arc<FailureHandler>,
}

/// Why the transaction cannot commit.
enum Stop {
    /// A group has failed, and its cause has been looked for.
    Group(TabletError),
    Other(ReplicaError),
}

impl<E: Into<ReplicaError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

impl ReleaseWriter {
    pub(crate) fn new(
        shared: &Shared,
        alterations: &Arc<Alterations>,
        copy_migrations: &Arc<CopyMigrations>,
        key_changes: KeyChanges,
        reconciler: &Arc<Reconciler>,
        ahead: AheadCopies,
        (groups, failures): (&Arc<GroupWriter>, &Arc<FailureHandler>),
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            alterations: Arc::clone(alterations),
            copy_migrations: Arc::clone(copy_migrations),
            key_changes,
            dropped_parts: DroppedParts::new(shared),
            reconciler: Arc::clone(reconciler),
            ahead,
            groups: Arc::clone(groups),
            failures: Arc::clone(failures),
        }
    }

    /// Applies the queue up to `trial.releasing_to` in one transaction, and commits it.
    ///
    /// `omitted` identifies lost copies, by table and position, that must not be made visible.
    pub(super) async fn write(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        omitted: &BTreeSet<(TableId, LogPosition)>,
        may_end_hold: bool,
    ) -> Result<(), TabletError> {
        match Box::pin(self.write_span(trial, session, omitted, may_end_hold)).await {
            Ok(()) => Ok(()),
            Err(Stop::Group(error)) => Err(error),
            Err(Stop::Other(error)) => {
                Err(self.failures.describe(trial, session, &[].into(), error).await.error)
            }
        }
    }

    async fn write_span(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        omitted: &BTreeSet<(TableId, LogPosition)>,
        may_end_hold: bool,
    ) -> Result<(), Stop> {
        let to = trial.releasing_to;
        self.tables.refresh_hidden_parts(trial);
        let span = (trial.progress.position, to);
        let due = match &self.follower {
            Some(follower) => {
                // The migration may need the new roles, and a source's failure wastes no work yet.
                Box::pin(follower.follow_rules(session, &*self.staging)).await?;
                Box::pin(follower.due_migration(span)).await
            }
            None => None,
        };

        session.begin_nesting().await?;
        let upserts = self.prepare_tables(trial, session, span, due.as_ref()).await?;

        let hot_rows =
            Box::pin(find_hot_rows(&*self.staging, session, span, &trial.to_skip)).await?;

        // A group that fails is rolled back, which must not undo the preparations.
        session.end_nested_group().await?;
        let thinning = self.groups.runs.thin_out(hot_rows);
        self.apply_queue(trial, session, span, omitted, &upserts).await?;
        drop(thinning);
        upserts.finish(session).await?;

        self.finish_tables(session, span, due, may_end_hold).await?;
        Ok(session.commit_nested(&trial.owner()?, to).await?)
    }

    /// Makes the changes that must precede the span's rows.
    async fn prepare_tables(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        span: Span,
        due: Option<&Definitions>,
    ) -> Result<Upserts, ReplicaError> {
        // Altered tables stay locked until the commit, so independent copies are written first. A
        // retry may skip this, so that it does not write them only to fail again.
        if !trial.alters_first && !trial.adaptations.is_retry() {
            trial.copied_ahead = Box::pin(self.ahead.write_copies_ahead(session, span)).await?;
        }

        let is_retry = trial.adaptations.is_retry();
        Box::pin(self.alterations.alter_tables(session, span, is_retry)).await?;
        Box::pin(self.dropped_parts.empty_displaced(session, span)).await?;
        Box::pin(self.key_changes.change_keys(session, span, &trial.to_skip)).await?;

        // This deletes the rows that upserted copies make obsolete. It precedes the decisions, in
        // which another server may take over those rows' keys or unique values.
        let upserts = Box::pin(self.reconciler.begin_upserts(session, span)).await?;

        // One migration creates all new tables. Otherwise each copy would run its own.
        if matches!(due, Some(Definitions::Stream(_))) {
            Box::pin(self.copy_migrations.create_new_tables(session, span, &trial.transient))
                .await?;
        }
        Ok(upserts)
    }

    /// Applies the queued decisions of a span, reading a limited number of them at a time.
    ///
    /// If a concession helps a rejected row, the transaction continues at that row. The groups then
    /// start small and double, so each rejection wastes about as much as was done since the last.
    async fn apply_queue(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        span @ (_, to): Span,
        omitted: &BTreeSet<(TableId, LogPosition)>,
        upserts: &Upserts,
    ) -> Result<(), Stop> {
        let mut limit = HELD_GROUP_DECISIONS;
        while trial.progress.position < to {
            let mut work = self.staging.held_decisions(trial.progress.position, to, limit).await?;
            // The last batch advances the server to the end of the span.
            let through = match work.last() {
                // The limit was reached, so more decisions may be queued.
                Some(last) if work.len() >= limit => last.position,
                _ => to,
            };

            // Switches are passed separately from the other decisions. A copy is left out if it is
            // lost, superseded by a later one, or transient.
            let mut parts = part_switches(&work);
            parts.retain(|part| {
                if !part.is_visible {
                    return true;
                }
                let copy = (part.table, part.position);
                !omitted.contains(&copy)
                    && !upserts.is_superseded(part)
                    && !trial.transient.contains(&copy)
            });
            work.retain(|decided| !matches!(decided.work, Work::TableSwitch { .. }));
            trial.skipped = discard_skipped(&trial.to_skip, &mut work);
            let batch = DecisionBatch { work: &work.into(), parts: &parts, through };
            limit = HELD_GROUP_DECISIONS.min(2 * limit);
            if let Err(error) = self.groups.apply_groups(trial, session, batch).await {
                let attempted = batch.attempted(trial.progress.position);
                let Described { error, is_rolled_back } =
                    Box::pin(self.failures.describe(trial, session, &attempted, error)).await;
                if !is_rolled_back || !self.concede(trial, span, &error) {
                    return Err(Stop::Group(error));
                }
                limit = 1;
            }

            // `held` schedules the cleanup of these decisions, so the trial need not accumulate
            // them.
            trial.awaiting_cleanup.clear();
        }
        Ok(())
    }

    /// Returns whether the table that has rejected a row is relaxed when it is next written.
    fn concede(&self, trial: &ServerState, (from, to): Span, error: &TabletError) -> bool {
        let TabletError::RefusedWrite(write) = error else { return false };
        // Such a table's rows are written under several keys, and it is copied if they do not fit.
        let is_rekeyed = self.staging.alterations(from, to).iter().any(|(_, alteration)| {
            alteration.steps.contains(&Step::ChangeKey)
                && write.problem.table.as_ref() == Some(&alteration.mapping.name)
        });
        let follower = self.follower.as_ref();
        !is_rekeyed
            && follower.is_some_and(|it| it.concede(&write.problem, trial.adaptations.is_retry()))
    }

    /// Removes what the sources have dropped and migrates the schema, after the span's rows.
    async fn finish_tables(
        &self,
        session: &mut Sessions,
        span: Span,
        due: Option<Definitions>,
        may_end_hold: bool,
    ) -> Result<(), ReplicaError> {
        // This follows the decisions, which include a server's last changes to a dropped part.
        Box::pin(self.dropped_parts.delete_dropped_parts(session, span)).await?;

        // After the migration, a dropped table cannot be told from a new one with the same name. So
        // the dropped tables are identified first.
        let dropped = Box::pin(self.dropped_parts.dropped_tables(session, span)).await?;
        if let Some(follower) = &self.follower {
            Box::pin(follower.migrate_with_rows(session, due, may_end_hold)).await?;
            Box::pin(follower.enforce_rules(session, &*self.staging)).await?;
        }

        // The migration may have rewritten copied tables, and may have left dropped ones in place.
        Box::pin(self.copy_migrations.accept_rewrites(session, span)).await?;
        for server in 0..session.count() {
            Box::pin(dropped.empty_remaining(&mut session.at(server).sql)).await?;
        }
        self.incomplete.refuse_conflicts(session, &self.sources.current()).await?;
        self.incomplete.refresh_findings(session, &self.sources.current()).await?;
        Ok(())
    }
}
