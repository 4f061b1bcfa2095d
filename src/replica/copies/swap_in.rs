//! Table copies while the server has readers: for an added table, an added source server, or a
//! recopy.
//!
//! Readers access the server directly and see every committed row. A copy is therefore built in the
//! staging store ([`untorn_store::staging::StagedCopies::apply_to_copies`]), from the copied rows and, on
//! top of them, whatever their stream writes to the table in the meantime. It becomes visible at a
//! position in the transaction log ([`untorn_core::coordinator::TableSwitch::Visible`]). A group of
//! decisions ends there, and its transaction also swaps in the complete part: the old rows are
//! deleted and the copy's current rows are inserted. So a reader never sees a partial copy, or a
//! transaction that is torn by one.
//!
//! From the position at which a stream's part of a table is hidden
//! ([`untorn_core::coordinator::TableSwitch::Hidden`]), the stream's writes to it are not applied
//! to the server. Existing rows, including those of a removed source server, stay unchanged until a
//! copy replaces them, because they cannot be hidden from readers.
//!
//! Unless rows record their source server, `untorn.writers` only records which streams wrote to a
//! table. Its visible rows are then replaced all at once: the
//! transaction leader makes the copies of all its parts visible at one position, unless one has
//! kept its keys ([`super::upsert`]). The others' copies may have only keys ([`super::kept_keys`]). The rows of a part
//! that becomes visible for the first time are added. If the schema follows, a row whose key
//! already exists becomes another version of it ([`super::shared_keys`]). Otherwise it is refused,
//! unless both parts replace the table: then the later row wins and the overlap is recorded.

use super::direct::LoadedCopy;
use super::transfer::Transfer;
use crate::error::ReplicaError;
use crate::follow::Copies;
use crate::sessions::all_servers::Sessions;
use crate::state::table_parts::{PartSwitch, TableParts};
use crate::state::{PostgresReplica, ServerState};
use crate::statements::change::PutMode;
use crate::statements::source_column::Scope;
use crate::tables::info::{StreamKey, TableInfo, newest};
use crate::tables::policy::{Incoming, LookupPolicy};
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Decided, Work};
use untorn_core::record::{LogPosition, SourceTabletId};
use untorn_store::staging::CopyId;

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

impl PostgresReplica {
    /// Applies decisions to the copies that are in progress.
    pub(crate) async fn apply_to_copies(
        &self,
        server: &mut ServerState,
        work: &[Decided],
    ) -> Result<(), TabletError> {
        if server.is_copying
            || work.iter().any(|decided| matches!(decided.work, Work::TableSwitch { .. }))
        {
            server.is_copying = self.staging.apply_to_copies(work.to_vec()).await?;
        }
        Ok(())
    }

    /// Recomputes the hidden parts and the bindings as of the server's position. Called when the server has passed a part
    /// switch, or may have done so before its session was opened.
    pub(crate) fn refresh_hidden_parts(&self, server: &ServerState) {
        self.refresh_bindings(server.progress.position.max(server.releasing_to));
        let mut hidden = TableParts::new();
        let mut bases = BTreeMap::new();
        let sources = self.sources();
        let mut replaced = TableParts::new();
        let key_copies = self.key_copies(LogPosition(0));
        for (table, stream, switch) in self.staging.switches() {
            let is_passed = switch.position <= server.progress.position;
            match switch.base {
                Some(base) if key_copies.contains(&(table, stream, switch.position)) => {
                    bases.extend(is_passed.then_some(((table, stream), base)));
                }
                Some(_) if server.transient.contains(&(table, switch.position)) => {
                    _ = hidden.insert((table, stream))
                }
                Some(base) if is_passed => {
                    hidden.remove(&(table, stream));
                    bases.insert((table, stream), base);
                }
                None if is_passed => _ = hidden.insert((table, stream)),
                // The same server transaction replaces the part, and its old table may reject the writes.
                Some(_) if switch.position <= server.releasing_to => {
                    // If the server has rejoined, that includes the parts of its former streams.
                    let name = sources.names.get(&stream);
                    let former = sources.names.range(..stream).filter(|(_, of)| Some(*of) == name);
                    replaced.extend(former.map(|(former, _)| (table, *former)));
                    hidden.insert((table, stream));
                }
                _ => {}
            }
        }
        hidden.extend(replaced);
        bases.retain(|part, _| !hidden.contains(part));
        if std::mem::replace(&mut *self.copied_bases.lock(), bases.clone()) != bases {
            // A part may have another key now.
            self.clear_table_cache();
        }
        // An early transaction may have written rows that are now hidden, or skipped rows that are
        // now visible.
        self.incomplete.set_hidden(hidden, || self.large_transactions.clear());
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
        parts.retain(|part| part.is_visible);
        Box::pin(self.take_key_copies(session, &mut parts)).await?;
        if parts.is_empty() {
            return Ok(());
        }
        for replica in session.iter_mut() {
            // These tables may have been dropped and created again since their OIDs were recorded.
            for part in &parts {
                replica.relations.remove(&part.table);
            }
        }
        // A user may have changed a column's type and requested the recopy for that reason.
        self.clear_table_cache();
        let mut hidden = TableParts::clone(&self.incomplete.hidden());
        hidden.extend(parts.iter().map(|part| (part.table, part.stream)));
        let stored_schemas =
            if parts.len() > 1 { self.staging.known_schemas().await? } else { Vec::new() };
        let schemas: BTreeMap<_, _> =
            stored_schemas.iter().map(|schema| (schema.table, schema)).collect();
        if let Some(known) = parts
            .iter()
            .map(|part| Some((*schemas.get(&part.table)?, *part)))
            .collect::<Option<Vec<_>>>()
            && !known.is_empty()
        {
            parts = self.in_load_order(session, known.into_iter()).await?;
        }
        if self.sources().has_common_clock {
            return Box::pin(self.swap_in_tables(session, &parts)).await;
        }
        // Tables whose rows are all written by this transaction, so that a user could not delete a
        // conflicting one.
        let mut replaced = BTreeSet::new();
        let mut done = BTreeSet::new();
        let mut streams: BTreeMap<_, Vec<_>> = BTreeMap::new();
        parts
            .iter()
            .for_each(|part| streams.entry(part.table).or_default().push(Some(part.stream)));
        Box::pin(self.migrate_for_copies(session, Copies::Parts(&streams))).await?;
        for part in parts {
            let may_overlap = replaced.contains(&part.table)
                || self.sources().has_column
                || self.may_share_keys(session, part).await?;
            let put_mode = may_overlap.then_some(put_mode);
            if !done.contains(&part.table) {
                match self
                    .swap_in_part(session, part, &streams[&part.table], &hidden, put_mode)
                    .await?
                {
                    Swapped::Added => {}
                    Swapped::Replaced => _ = replaced.insert(part.table),
                    Swapped::AllParts => _ = done.insert(part.table),
                }
            }
            hidden.remove(&(part.table, part.stream));
        }
        Ok(LoadedCopy::close_all(session).await?)
    }

    /// With a common clock, all parts of a table are copied together, and one stream may overwrite another's rows.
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
            let info = self.table_info(session, table, version, policy).await?;
            let transfer =
                Transfer { table, position, policy, put_mode: PutMode::Merge, may_overlap: false };
            if !self.replace_rows(session, &info, &transfer, &[None], &Scope::All).await? {
                self.transfer_staged(session, &transfer, None, None).await?;
            }
        }
        Ok(())
    }

    /// Returns the schema version that a copy needs: 0, unless that would create a newer key, which
    /// its rows may violate. Without a schema, the table has no rows.
    async fn version_for(&self, part: PartSwitch) -> Result<Option<u32>, TabletError> {
        let PartSwitch { position, table, stream, .. } = part;
        let mut versions = self.staging.known_schemas().await?;
        versions.retain(|schema| schema.table == table);
        let Some(newest) = versions.pop() else { return Ok(None) };
        versions.retain(|schema| self.follower.is_some() && StreamKey::differs(schema, &newest));
        let switches = if versions.is_empty() { Vec::new() } else { self.staging.switches() };
        let base = switches.into_iter().find_map(|(of, by, switch)| {
            switch.base.filter(|_| (of, by, switch.position) == (table, stream, position))
        });
        let Some(base) = base else { return Ok(Some(0)) };
        let copied = self.staging.schema_of_copy(CopyId { table, stream, base }).await?;
        Ok(copied.filter(|copied| versions.iter().any(|old| old.version == *copied)).or(Some(0)))
    }

    /// Swaps in one part, or those of all these `streams` at once. Without a `put_mode`, a row whose key
    /// exists is refused.
    async fn swap_in_part(
        &self,
        session: &mut Sessions,
        part: PartSwitch,
        streams: &[Option<SourceTabletId>],
        hidden: &TableParts,
        put_mode: Option<PutMode>,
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
            put_mode: put_mode.unwrap_or(PutMode::Merge),
            may_overlap: put_mode.is_some(),
        };
        let has_own_rows = session.first().is_writer(table, stream).await?;
        if has_other_rows && has_own_rows && self.is_upsert(part) {
            Box::pin(self.upsert_part(session, &transfer, stream)).await?;
            return Ok(swapped);
        }
        if !self.table_cache().keys().any(|(known, _)| *known == table) {
            let Some(version) = self.version_for(part).await? else { return Ok(swapped) };
            self.look_up_tables(session, &[(table, version)], policy).await?;
        }
        let cache = self.table_cache();
        let Some(info) = newest(&cache, table) else { return Ok(swapped) };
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
        let is_written =
            has_old_rows && self.replace_rows(session, info, &transfer, streams, &scope).await?;
        // Another server's part must not delete these rows again, so the parts are written together.
        let (streams, swapped) = match &info.sources {
            _ if is_written => (&[][..], Swapped::AllParts),
            Some(_) => (streams, Swapped::AllParts),
            None => (&[Some(stream)][..], swapped),
        };
        for &stream in streams.iter().flatten() {
            for &server in info.sharding.servers() {
                session.at(server).note_writers(info, &BTreeSet::from([stream])).await?;
            }
            // Everything that the same log entry decided, before or after the switch, becomes visible
            // with the copy.
            Box::pin(self.transfer_rows(session, transfer, Some(stream))).await?;
        }
        for &server in info.sharding.servers() {
            session.at(server).restore_all(info).await?;
        }
        Ok(swapped)
    }
}

/// Returns the rows that these streams' copies replace.
fn replaced_scope(
    info: &TableInfo,
    streams: &[Option<SourceTabletId>],
    has_other_rows: bool,
) -> Scope {
    let Some(sources) = &info.sources else { return Scope::All };
    let names = streams.iter().flatten().filter_map(|stream| sources.names.get(stream)).cloned();
    Scope::Servers(names.chain((!has_other_rows).then(String::new)).collect())
}
