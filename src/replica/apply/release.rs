//! The transaction that ends a hold. It alters the tables, applies the queued decisions in groups
//! that end at savepoints, and migrates the rest of the schema before it commits.

use super::group::{DecisionBatch, GroupWriter};
use crate::copies::AheadCopies;
use crate::copies::upsert::UpsertWriter;
use crate::error::ReplicaError;
use crate::follow::{Alterations, CopyMigrations, Definitions, DroppedParts, Follower, KeyChanges};
use crate::limits::HELD_GROUP_DECISIONS;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::table_parts::part_switches;
use crate::state::tables::ReplicaTables;
use crate::state::{ServerState, discard_skipped};
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::{Decided, Work};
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
    upserts: Arc<UpsertWriter>,
    ahead: AheadCopies,
    groups: Arc<GroupWriter>,
}

impl ReleaseWriter {
    pub(crate) fn new(
        shared: &Shared,
        alterations: &Arc<Alterations>,
        copy_migrations: &Arc<CopyMigrations>,
        key_changes: KeyChanges,
        upserts: &Arc<UpsertWriter>,
        ahead: AheadCopies,
        groups: &Arc<GroupWriter>,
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
            upserts: Arc::clone(upserts),
            ahead,
            groups: Arc::clone(groups),
        }
    }

    /// Applies the queue up to `trial.releasing_to` in one transaction, and commits it.
    /// After an error, `attempted` has the decisions that may have caused it.
    pub(super) async fn write(
        &self,
        trial: &mut ServerState,
        session: &mut Sessions,
        omitted: &BTreeSet<(TableId, LogPosition)>,
        may_end_hold: bool,
        attempted: &mut Arc<[Decided]>,
    ) -> Result<(), ReplicaError> {
        let to = trial.releasing_to;
        self.tables.refresh_hidden_parts(trial);
        let span = (trial.progress.position, to);
        let due = match &self.follower {
            Some(follower) => Box::pin(follower.due_migration(span)).await,
            None => None,
        };
        session.begin_nesting().await?;
        if !trial.alters_first && trial.adaptations == 0 {
            trial.copied_ahead = Box::pin(self.ahead.write_copies_ahead(session, span)).await?;
        }
        Box::pin(self.alterations.alter_tables(session, span, trial.adaptations > 0)).await?;
        Box::pin(self.key_changes.change_keys(session, span, &trial.to_skip)).await?;
        let upserts = Box::pin(self.upserts.begin_upserts(session, span)).await?;
        if matches!(due, Some(Definitions::Stream(_))) {
            Box::pin(self.copy_migrations.create_new_tables(session, span, &trial.transient))
                .await?;
        }

        session.end_nested_group().await?;
        while trial.progress.position < to {
            let mut work = self
                .staging
                .held_decisions(trial.progress.position, to, HELD_GROUP_DECISIONS)
                .await?;
            let through = match work.last() {
                // The limit was reached, so more decisions may be queued.
                Some(last) if work.len() >= HELD_GROUP_DECISIONS => last.position,
                _ => to,
            };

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
            if let Err(error) = self.groups.apply_groups(trial, session, batch).await {
                *attempted = batch.attempted(trial.progress.position);
                return Err(error);
            }
            trial.awaiting_cleanup.clear();
        }
        upserts.finish(session).await?;
        Box::pin(self.dropped_parts.delete_dropped_parts(session, span)).await?;
        let dropped = Box::pin(self.dropped_parts.dropped_tables(session, span)).await?;
        if let Some(follower) = &self.follower {
            Box::pin(follower.migrate_with_rows(session, due, may_end_hold)).await?;
        }
        Box::pin(self.copy_migrations.accept_rewrites(session, span)).await?;
        for server in 0..session.count() {
            Box::pin(dropped.empty_remaining(&mut session.at(server).sql)).await?;
        }
        self.incomplete.refresh_overlaps(session, &self.sources.current()).await?;
        session.commit_nested(&trial.owner()?, to).await
    }
}
