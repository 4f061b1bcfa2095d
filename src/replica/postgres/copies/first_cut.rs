//! The first cut: the transaction that makes the initial copy visible on the server.
//!
//! Until then, the staging store acts as the replica. It stores the copied rows and all decided
//! changes as row versions, and reports the decisions as applied. A copy can therefore take days
//! without accumulating state in memory. The cut transfers all visible rows to the server in one
//! transaction, and later decisions are applied to the server.
//!
//! The transferred rows stay staged until they are durable on the server, and are transferred again
//! if it loses them. If the response to the cut is lost, the next session finds out whether it
//! committed, before any further versions are written to the staging store.

use super::CopyWriter;
use super::direct::LoadedCopy;
use super::reconcile::Reconciler;
use super::replacement::Prepared;
use super::transfer::Transfer;
use crate::SharedKeyRules;
use crate::error::ReplicaError;
use crate::follow::{Alterations, Copies, CopyMigrations, Follower};
use crate::sessions::advance::Advance;
use crate::sessions::all_servers::Sessions;
use crate::sessions::take_over::Owner;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::table_parts::visible_tables;
use crate::state::tables::ReplicaTables;
use crate::statements::change::PutMode;
use crate::statements::source_column::RowScope;
use crate::tables::policy::{CURRENT_VERSION, Incoming, LookupPolicy, MissingPolicy, OldRows};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::record::{LogPosition, TableId, TableSchema, table_name};
use untorn_schema::unreadable::UncopiedMarks;
use untorn_store::staging::Staging;

/// The plan for the transaction that makes the first rows visible.
pub(crate) struct FirstCut {
    owner: Owner,
    /// The update of `untorn.progress` that commits with the cut.
    advance: Advance,
    /// The position at which the rebuild began, or 0 if this cut does not end a rebuild.
    from: LogPosition,
    pub(super) to: LogPosition,
    pub(super) policy: LookupPolicy,
}

impl FirstCut {
    /// Plans the cut that advances the server to `to`.
    pub(crate) fn new(
        server: &ServerState,
        to: LogPosition,
        source_progress: String,
        missing: MissingPolicy,
    ) -> Result<Self, ReplicaError> {
        let owner = server.owner()?;
        let advance = Advance::new(&owner, server.progress, to, source_progress);
        let policy = LookupPolicy::new(missing, Incoming::FullCopy);
        let mut cut = Self { owner, advance, from: server.hold.rebuild_at, to, policy };
        if cut.is_rebuild() {
            cut.policy.old_rows = OldRows::Replaced;
        }
        Ok(cut)
    }

    /// Whether the cut ends a rebuild, so that the tables may still have their old rows.
    pub(crate) fn is_rebuild(&self) -> bool {
        self.from > LogPosition(0)
    }

    /// Describes the transfer of one table's rows as of the cut.
    pub(super) fn transfer(&self, table: TableId) -> Transfer {
        Transfer {
            table,
            position: self.to,
            policy: self.policy,
            put_mode: PutMode::Merge,
            may_overlap: false,
        }
    }

    /// Starts the cut's transaction. Fails if `untorn.progress` is not where the plan expects it.
    pub(super) async fn begin(&self, session: &mut Sessions) -> Result<(), ReplicaError> {
        if !session.begin(&self.advance).await? {
            session.roll_back().await?;
            return Err(ReplicaError::ProgressMoved);
        }
        Ok(())
    }
}

/// Takes the steps of the first cut's transaction.
pub(crate) struct CutWriter {
    staging: Arc<dyn Staging>,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    tables: Arc<ReplicaTables>,
    alterations: Arc<Alterations>,
    copy_migrations: Arc<CopyMigrations>,
    copy_writer: Arc<CopyWriter>,
    reconciler: Arc<Reconciler>,
    shared_keys: Arc<SharedKeyRules>,
    incomplete: Arc<IncompleteTables>,
}

impl CutWriter {
    pub(crate) fn new(
        shared: &Shared,
        alterations: &Arc<Alterations>,
        copy_migrations: &Arc<CopyMigrations>,
        copy_writer: &Arc<CopyWriter>,
        reconciler: &Arc<Reconciler>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            tables: Arc::clone(&shared.tables),
            alterations: Arc::clone(alterations),
            copy_migrations: Arc::clone(copy_migrations),
            copy_writer: Arc::clone(copy_writer),
            reconciler: Arc::clone(reconciler),
            shared_keys: Arc::clone(&shared.options.shared_keys),
            incomplete: Arc::clone(&shared.incomplete),
        }
    }

    /// Follows the sources' access rules. A cut begins with this, so that it writes nothing while
    /// a source cannot be asked.
    pub(crate) async fn follow_rules(&self, session: &mut Sessions) -> Result<(), ReplicaError> {
        if let Some(follower) = &self.follower {
            Box::pin(follower.follow_rules(session, &*self.staging)).await?;
        }
        Ok(())
    }

    /// Makes the cut by writing every table, without using replacements.
    pub(crate) async fn write_cut(
        &self,
        session: &mut Sessions,
        cut: &FirstCut,
    ) -> Result<(), ReplicaError> {
        self.defer_constraints(session, cut, &BTreeSet::new()).await?;
        cut.begin(session).await?;
        let visible = visible_tables(&*self.staging);
        let copies =
            if cut.is_rebuild() { Copies::Rebuild(&visible) } else { Copies::First(&visible) };
        self.migrate_for_cut(session, cut, copies).await?;
        self.write_tables(session, cut, &[]).await?;
        self.commit_cut(session, cut).await
    }

    /// Drops the constraints that may reject the rows of empty tables, before the cut begins.
    pub(super) async fn defer_constraints(
        &self,
        session: &mut Sessions,
        cut: &FirstCut,
        indexed: &BTreeSet<TableId>,
    ) -> Result<(), ReplicaError> {
        if cut.is_rebuild() || cut.policy.missing.adopts_rows {
            return Ok(());
        }
        Box::pin(self.copy_migrations.defer_constraints(session, indexed)).await
    }

    /// Gives the tables the names and definitions that they have at the cut.
    pub(super) async fn migrate_for_cut(
        &self,
        session: &mut Sessions,
        cut: &FirstCut,
        copies: Copies<'_>,
    ) -> Result<(), ReplicaError> {
        session.expect_copies(visible_tables(&*self.staging));
        self.tables.refresh_mappings(cut.to);
        Box::pin(self.alterations.alter_tables(session, (cut.from, cut.to), false)).await?;
        Box::pin(self.copy_migrations.migrate_for_copies(session, copies)).await
    }

    /// Writes the rows of all tables, except those in `replaced`, whose loaded replacements already
    /// have them.
    pub(super) async fn write_tables(
        &self,
        session: &mut Sessions,
        cut: &FirstCut,
        replaced: &[Prepared],
    ) -> Result<(), ReplicaError> {
        let policy = cut.policy;
        let visible = visible_tables(&*self.staging);
        let known = self.staging.known_schemas().await?;
        let mut schemas =
            BTreeMap::from_iter(known.into_iter().map(|schema| (schema.table, schema)));
        for one in replaced {
            schemas.remove(&one.info.schema.table);
        }

        for table in
            in_load_order(session, schemas.values().map(|schema| (schema, schema.table))).await?
        {
            // A table without columns is replicated only with `replica.follow_schema`.
            let is_needed = visible.contains(&table)
                && schemas
                    .get(&table)
                    .is_some_and(|schema| policy.missing.follows || !schema.columns.is_empty());
            let transfer = cut.transfer(table);

            // In a rebuild, the old rows must go first. Comparing them with the copy may already
            // write it.
            if policy.replaces_rows() && is_needed {
                let info = self.tables.info(session, table, CURRENT_VERSION, policy).await?;
                let is_written = self
                    .reconciler
                    .replace_rows(session, &info, &transfer, &[None], &RowScope::All)
                    .await?;
                if is_written {
                    continue;
                }
            }

            if policy.missing.adopts_rows && is_needed {
                self.adopt_rows(session, table, policy).await?;
            }
            Box::pin(self.copy_writer.transfer_rows(session, transfer, None)).await?;

            // Writing rows looks a table up, which creates it or adds its source column. A table
            // without rows needs an explicit lookup.
            let may_change_table =
                policy.missing.create_tables || self.sources.current().has_column;
            if may_change_table && is_needed {
                self.tables.any_info(session, table, CURRENT_VERSION, policy).await?;
            }
        }
        Ok(LoadedCopy::close_all(session).await?)
    }

    /// Restricts access to that of the sources, and commits unless the sources' rows conflict.
    pub(super) async fn commit_cut(
        &self,
        session: &mut Sessions,
        cut: &FirstCut,
    ) -> Result<(), ReplicaError> {
        // A rebuild replaces the backfills of the previous log.
        Box::pin(session.hide_unfilled()).await?;
        self.incomplete.refuse_conflicts(session, &self.sources.current()).await?;
        // A role may have got its login during the cut.
        self.follow_rules(session).await?;
        if let Some(follower) = &self.follower {
            Box::pin(follower.guard_rows(session)).await?;
        }
        let mut remaining = Vec::new();
        for server in session.iter_mut() {
            let mut marks = UncopiedMarks::load(&server.sql).await?;
            marks.drop_some(&mut server.sql).await?;
            remaining.push(marks);
        }
        session.commit(&cut.owner, cut.to).await?;

        for (server, mut marks) in session.iter_mut().zip(remaining) {
            // The cut stands, and a mark that an error leaves behind has no effect any more.
            while marks.drop_some(&mut server.sql).await.unwrap_or(false) {}
        }
        Ok(())
    }

    /// Records that a table's existing rows count as replicated.
    async fn adopt_rows(
        &self,
        session: &mut Sessions,
        table: TableId,
        policy: LookupPolicy,
    ) -> Result<(), ReplicaError> {
        let streams = BTreeSet::from_iter(self.staging.streams_of(table));
        let info = self.tables.info(session, table, CURRENT_VERSION, policy).await?;
        let shares_keys = self.shared_keys.complete_at_sources.contains(&info.schema.name)
            && streams.len() > 1
            && !info.key.is_empty();
        for &server in info.sharding.servers() {
            session.at(server).note_writers(&info, &streams).await?;
            if shares_keys {
                session.at(server).share_all_keys(&info, &streams).await?;
            }
        }
        Ok(())
    }
}

/// Sorts the items into the order in which their tables can be filled. Tables whose CHECK
/// constraints call functions come last, because the functions may read other tables.
pub(super) async fn in_load_order<'a, T>(
    session: &mut Sessions,
    items: impl Iterator<Item = (&'a TableSchema, T)>,
) -> Result<Vec<T>, ReplicaError> {
    let query = include_str!("checked_tables.sql");
    let mut items: Vec<_> = items.collect();
    let checked = session.first().query(query, &[]).await?;
    let checked: BTreeSet<String> =
        checked.iter().map(|row| table_name(row.get("schema"), row.get("name"))).collect();
    items.sort_by_key(|(schema, _)| checked.contains(&schema.name));
    Ok(items.into_iter().map(|(_, item)| item).collect())
}
