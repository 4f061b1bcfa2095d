//! Table copies while the server has readers: for an added table, an added source server, or a
//! recopy.
//!
//! Readers access the server directly and see every committed row. A copy is therefore built in the
//! staging store ([`untorn_store::staging::StagedCopies::apply_to_copies`]), from the copied rows
//! and, on top of them, whatever their stream writes to the table in the meantime. It becomes
//! visible at a position in the transaction log
//! ([`untorn_core::coordinator::TableSwitch::Visible`]). A group of decisions ends there, and its
//! transaction also swaps in the complete part: the old rows are deleted and the copy's current
//! rows are inserted. So a reader never sees a partial copy, or a transaction that is torn by one.
//!
//! From the position at which a stream's part of a table is hidden
//! ([`untorn_core::coordinator::TableSwitch::Hidden`]), the stream's writes to it are not applied
//! to the server. Existing rows, including those of a removed source server, stay unchanged until a
//! copy replaces them, because they cannot be hidden from readers.
//!
//! Without a source column, rows do not record their source server, and `untorn.writers` lists only
//! which streams have written to a table. All its rows are then replaced at once: the transaction
//! leader makes the copies of all its parts visible at one position, unless
//! [`super::reconcile`] can tell the servers' rows apart by their keys.
//!
//! The rows of a part that becomes visible for the first time are added to the table. With
//! PostgreSQL sources, a row whose key already exists becomes another version of that key
//! ([`super::shared_keys`]). Otherwise the row is refused, unless this transaction writes both
//! parts. In that case the later row wins, and the overlap is recorded.

use super::CopyWriter;
use super::direct::LoadedCopy;
use super::first_cut::in_load_order;

use super::reconcile::Reconciler;
use super::transfer::Transfer;
use crate::error::ReplicaError;
use crate::follow::{Copies, CopyMigrations, Follower};
use crate::options::ReplicaOptions;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::history::TableHistory;
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::table_parts::{PartSwitch, TableParts};
use crate::state::tables::ReplicaTables;
use crate::statements::change::PutMode;
use crate::statements::source_column::RowScope;
use crate::tables::info::newest;
use crate::tables::info::{StreamKey, TableInfo};
use crate::tables::policy::{CURRENT_VERSION, Incoming, LookupPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Decided, Work};
use untorn_core::record::SourceTabletId;
use untorn_pg_client::Failure;
use untorn_store::staging::{CopyId, Staging};

/// The result of swapping in a part.
#[derive(Clone, Copy)]
enum Swapped {
    /// The table also has rows of other streams.
    Added,
    /// The table has only this part's rows.
    Replaced,
    /// The table's other parts were swapped in as well.
    AllParts,
}

/// What happens to a copied row whose key the table already has.
#[derive(Clone, Copy)]
enum OnConflict {
    /// The copy is refused.
    Refuse,
    /// The parts may overlap, so the row is written in this mode.
    Write(PutMode),
}

/// Makes copies visible while the server has readers.
pub(crate) struct CopyInstaller {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    history: Arc<TableHistory>,
    tables: Arc<ReplicaTables>,
    copy_migrations: Arc<CopyMigrations>,
    copy_writer: Arc<CopyWriter>,
    reconciler: Arc<Reconciler>,
}

impl CopyInstaller {
    pub(crate) fn new(
        shared: &Shared,
        copy_migrations: &Arc<CopyMigrations>,
        copy_writer: &Arc<CopyWriter>,
        reconciler: &Arc<Reconciler>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            history: Arc::clone(&shared.history),
            tables: Arc::clone(&shared.tables),
            copy_migrations: Arc::clone(copy_migrations),
            copy_writer: Arc::clone(copy_writer),
            reconciler: Arc::clone(reconciler),
        }
    }

    /// Swaps in copies, in the open transaction. Parts that are still to be swapped in are treated
    /// as hidden, so the first copy of a table deletes their old rows.
    pub(crate) async fn swap_in_copies(
        &self,
        session: &mut Sessions,
        mut parts: Vec<PartSwitch>,
        put_mode: PutMode,
    ) -> Result<(), ReplicaError> {
        for server in 0..session.count() {
            self.forget_departed_keys(session.at(server), &parts).await?;
        }
        let leaving = Vec::from_iter(parts.iter().filter(|part| !part.is_visible).copied());
        Box::pin(session.forget_backfills(&leaving)).await?;
        if let Some(follower) = &self.follower {
            Box::pin(follower.mark_excluded(session, &parts)).await?;
        }

        parts.retain(|part| part.is_visible);
        // The copies may replace the rows that have kept a constraint from being created.
        if !parts.is_empty()
            && let Some(follower) = &self.follower
        {
            follower.retry_differences();
        }
        Box::pin(self.reconciler.take_key_copies(session, &mut parts)).await?;
        if parts.is_empty() {
            return Ok(());
        }

        let copied = Vec::from_iter(parts.iter().map(|part| (part.table, part.stream)));
        for replica in session.iter_mut() {
            replica.forget_missing_rows(&copied).await?;
        }
        Box::pin(session.forget_backfills(&parts)).await?;
        session.expect_copies(parts.iter().map(|part| part.table).collect());

        let mut hidden = TableParts::clone(&self.incomplete.hidden());
        hidden.extend(copied);
        let parts = self.sort_for_loading(session, parts).await?;
        if self.sources.current().has_common_clock {
            return Box::pin(self.swap_in_tables(session, &parts)).await;
        }

        // `replaced` has the tables whose rows are all written by this transaction. Refusing a
        // duplicate key there would be pointless, because a user could not delete the uncommitted
        // row. `done` has the tables whose parts have all been written.
        let mut replaced = BTreeSet::new();
        let mut done = BTreeSet::new();
        let mut streams: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for part in &parts {
            streams.entry(part.table).or_default().push(Some(part.stream));
        }

        let progress = self.tables.installing.begin(parts.len());
        Box::pin(self.copy_migrations.migrate_for_copies(session, Copies::Parts(&streams))).await?;
        for (written, part) in parts.into_iter().enumerate() {
            progress.set_written(written);
            let may_overlap = replaced.contains(&part.table)
                || self.sources.current().has_column
                || self.may_share_keys(session, part).await?;
            let on_conflict =
                if may_overlap { OnConflict::Write(put_mode) } else { OnConflict::Refuse };
            if !done.contains(&part.table) {
                match self
                    .swap_in_part(session, part, &streams[&part.table], &hidden, on_conflict)
                    .await?
                {
                    Swapped::Added => {}
                    Swapped::Replaced => {
                        replaced.insert(part.table);
                    }
                    Swapped::AllParts => {
                        done.insert(part.table);
                    }
                }
            }

            // The table's next part must keep the rows that were just written.
            hidden.remove(&(part.table, part.stream));
        }
        Ok(LoadedCopy::close_all(session).await?)
    }

    /// Sorts parts with [`in_load_order`]. They keep their order if a table's schema is unknown.
    async fn sort_for_loading(
        &self,
        session: &mut Sessions,
        parts: Vec<PartSwitch>,
    ) -> Result<Vec<PartSwitch>, ReplicaError> {
        if parts.len() <= 1 {
            return Ok(parts);
        }
        let stored_schemas = self.staging.known_schemas().await?;
        let schemas: BTreeMap<_, _> =
            stored_schemas.iter().map(|schema| (schema.table, schema)).collect();
        let mut with_schemas = Vec::new();
        for &part in &parts {
            let Some(&schema) = schemas.get(&part.table) else { return Ok(parts) };
            with_schemas.push((schema, part));
        }
        in_load_order(session, with_schemas.into_iter()).await
    }

    /// Swaps in whole tables. With a common clock, all parts of a table are copied together, and
    /// one stream may overwrite another's rows.
    async fn swap_in_tables(
        &self,
        session: &mut Sessions,
        parts: &[PartSwitch],
    ) -> Result<(), ReplicaError> {
        let policy = LookupPolicy::new(self.options.missing, Incoming::FullCopy);
        let mut done = BTreeSet::new();
        for &part in parts {
            let PartSwitch { table, position, .. } = part;
            if !done.insert(table) {
                continue;
            }
            let Some(version) = self.version_for(part).await? else { continue };
            let info = self.tables.info(session, table, version, policy).await?;
            let transfer =
                Transfer { table, position, policy, put_mode: PutMode::Merge, may_overlap: false };
            let is_written = self
                .reconciler
                .replace_rows(session, &info, &transfer, &[None], &RowScope::All)
                .await?;
            if !is_written {
                self.copy_writer.transfer_staged(session, &transfer, None, None).await?;
            }
        }
        Ok(())
    }

    /// Returns the schema version that a copy needs: the current one, unless that would create a
    /// newer key, which its rows may violate. Returns `None` for a table without a schema, which
    /// has no rows.
    async fn version_for(&self, part: PartSwitch) -> Result<Option<u32>, TabletError> {
        let PartSwitch { position, table, stream, .. } = part;
        let mut versions =
            self.staging.schemas_where(Box::new(move |other, _| other == table)).await?;
        let Some(newest) = versions.pop() else { return Ok(None) };

        // Only the versions with another key than the newest version matter.
        versions.retain(|schema| StreamKey::differs(schema, &newest));
        if self.follower.is_none() || versions.is_empty() {
            return Ok(Some(CURRENT_VERSION));
        }

        let base = self
            .staging
            .switches()
            .into_iter()
            .filter(|(of, by, switch)| *of == table && *by == stream && switch.position == position)
            .find_map(|(.., switch)| switch.base);
        let Some(base) = base else { return Ok(Some(CURRENT_VERSION)) };
        let copied = self.staging.schema_of_copy(CopyId { table, stream, base }).await?;
        let has_older_key = versions.iter().any(|old| Some(old.version) == copied);
        Ok(if has_older_key { copied } else { Some(CURRENT_VERSION) })
    }

    /// Swaps in one part. `streams` lists all parts of the table that become visible at this
    /// position. They may be written together, in which case the result is `AllParts`.
    async fn swap_in_part(
        &self,
        session: &mut Sessions,
        part: PartSwitch,
        streams: &[Option<SourceTabletId>],
        hidden: &TableParts,
        on_conflict: OnConflict,
    ) -> Result<Swapped, ReplicaError> {
        let PartSwitch { position, table, stream, .. } = part;
        let mut has_other_rows = false;
        for server in 0..session.count() {
            let writers = session.at(server).all_writers_of(table).await?;
            has_other_rows |= writers.iter().any(|other| !hidden.contains(&(table, *other)));
        }

        let swapped = if has_other_rows { Swapped::Added } else { Swapped::Replaced };
        // If no other stream has rows in the table, this copy supplies all of them.
        let incoming = if has_other_rows { Incoming::AddedPart } else { Incoming::FullCopy };
        let policy = LookupPolicy::new(self.options.missing, incoming);
        let transfer = Transfer {
            table,
            position,
            policy,
            put_mode: match on_conflict {
                OnConflict::Write(mode) => mode,
                OnConflict::Refuse => PutMode::Merge,
            },
            may_overlap: matches!(on_conflict, OnConflict::Write(_)),
        };

        let has_own_rows = session.first().is_writer(table, stream).await?;
        // The other streams' rows must stay, so this stream's old rows are found by their keys.
        if has_other_rows && has_own_rows && self.history.is_upsert(part) {
            Box::pin(self.reconciler.replace_by_keys(session, &transfer, stream)).await?;
            return Ok(swapped);
        }

        let cached = newest(&self.tables.cache(), table).cloned();
        let info = &match cached {
            Some(cached) => cached,
            None => {
                let Some(version) = self.version_for(part).await? else { return Ok(swapped) };
                self.tables.info(session, table, version, policy).await?
            }
        };

        // Old rows can be replaced if no others must stay, or if a source column tells them apart.
        // A table that no stream has written to must be empty.
        let mut has_old_rows = false;
        for &server in info.sharding.servers() {
            let replica = session.at(server);
            if replica.has_writers(table).await? {
                has_old_rows = !has_other_rows || info.sources.is_some();
            } else {
                replica.ensure_empty(info).await?;
            }
        }

        let scope = replaced_scope(info, streams, has_other_rows);
        let is_written = has_old_rows
            && self.reconciler.replace_rows(session, info, &transfer, streams, &scope).await?;

        // Choose the parts that remain to be written. With a source column, the old rows of all
        // `streams` were just deleted. Their copies are written together, because a call for the
        // next part would repeat that deletion.
        let (streams, swapped) = match &info.sources {
            _ if is_written => (&[][..], Swapped::AllParts),
            Some(_) => (streams, Swapped::AllParts),
            None => (&[Some(stream)][..], swapped),
        };
        for &stream in streams.iter().flatten() {
            for &server in info.sharding.servers() {
                session.at(server).note_writers(info, &BTreeSet::from([stream])).await?;
            }
            // Everything that the same log entry decided, before or after the switch, becomes
            // visible with the copy.
            Box::pin(self.copy_writer.transfer_rows(session, transfer, Some(stream))).await?;
        }

        // Displaced rows of other servers can return if the copy no longer has their keys.
        for &server in info.sharding.servers() {
            session.at(server).restore_all(info).await?;
        }
        Ok(swapped)
    }

    /// Whether a duplicate key in this part is kept as another version. That requires PostgreSQL
    /// sources, and that all rows in the table come from other source servers.
    async fn may_share_keys(
        &self,
        session: &mut Sessions,
        part: PartSwitch,
    ) -> Result<bool, Failure> {
        let names = &self.sources.current().names;
        let writers = session.first().all_writers_of(part.table).await?;
        let is_other = |writer| names.get(writer) != names.get(&part.stream);
        Ok(!self.sources.current().has_common_clock && writers.iter().all(is_other))
    }

    /// Deletes the versions of shared keys in the tables whose last parts these switches hide. The
    /// versions are not needed again, because such a table's next copy replaces all its rows.
    async fn forget_departed_keys(
        &self,
        session: &mut ReplicaSession,
        parts: &[PartSwitch],
    ) -> Result<(), ReplicaError> {
        let leaving = parts.iter().filter(|part| !part.is_visible);
        let leaving: TableParts = leaving.map(|part| (part.table, part.stream)).collect();
        session.forget_missing_rows(&Vec::from_iter(leaving.iter().copied())).await?;
        let hidden = self.incomplete.hidden();
        for &(table, _) in &leaving {
            let is_gone =
                |stream| leaving.contains(&(table, stream)) || hidden.contains(&(table, stream));
            if session.all_writers_of(table).await?.into_iter().all(is_gone) {
                session.forget_shared_keys(table).await?;
            }
        }
        Ok(())
    }
}

/// Applies decisions to the copies that are in progress.
pub(crate) async fn apply_to_copies(
    staging: &dyn Staging,
    server: &mut ServerState,
    work: &[Decided],
    one_writer: bool,
) -> Result<(), TabletError> {
    // Skip the call to the staging store unless a copy is running, or may start here.
    if server.is_copying
        || work.iter().any(|decided| matches!(decided.work, Work::TableSwitch { .. }))
    {
        server.is_copying = staging.apply_to_copies(work.to_vec(), one_writer).await?;
    }
    Ok(())
}

/// Returns the rows that these streams' copies replace.
fn replaced_scope(
    info: &TableInfo,
    streams: &[Option<SourceTabletId>],
    has_other_rows: bool,
) -> RowScope {
    let Some(sources) = &info.sources else { return RowScope::All };
    let names = streams.iter().flatten().filter_map(|stream| sources.names.get(stream)).cloned();
    if has_other_rows {
        return RowScope::Servers(names.collect());
    }
    // The copies supply all rows, so they also replace those that name no server.
    RowScope::Servers(names.chain([String::new()]).collect())
}
