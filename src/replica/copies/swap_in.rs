//! Table copies while the server has readers: for an added table, an added source server, or a
//! recopy.
//!
//! Readers access the server directly and see every committed row. A copy is therefore built in the
//! staging store ([`untorn_store::engine::Engine::apply_to_copies`]), from the copied rows and, on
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
//! The server does not record which rows came from which stream (`untorn.writers` only records
//! which streams wrote to a table). A table's visible rows are therefore replaced all at once: the
//! transaction leader makes the copies of all its parts visible at one position. The rows of a part
//! that becomes visible for the first time are added, and a row whose key already exists is
//! refused. If two parts that replace a table have the same key, the later row wins and the overlap
//! is recorded.

use crate::error::{ReplicaError, StatementError};
use crate::sessions::all_servers::Sessions;
use crate::state::table_parts::{PartSwitch, TableParts};
use crate::state::{PostgresReplica, ServerState};
use crate::statements::change::PutMode;
use crate::tables::find::MissingPolicy;
use crate::tables::info::newest;
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Decided, Work};
use untorn_core::record::{LogPosition, SourceTabletId};
use untorn_store::store::Store;

impl<S: Store> PostgresReplica<S> {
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

    /// Recomputes the hidden parts as of `through`. Called when the server has passed a part
    /// switch, or may have done so before its session was opened.
    pub(crate) fn refresh_hidden_parts(&self, through: LogPosition) {
        let mut hidden = TableParts::new();
        for (table, stream, switch) in self.staging.switches() {
            if switch.position > through {
                continue;
            }
            match switch.base {
                Some(_) => hidden.remove(&(table, stream)),
                None => hidden.insert((table, stream)),
            };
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
        let mut hidden = TableParts::clone(&self.incomplete.hidden());
        parts.retain(|part| part.is_visible);
        if !parts.is_empty() {
            // A user may have changed a column's type and requested the recopy for that reason.
            self.clear_table_cache();
        }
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
        // Tables whose rows are all written by this transaction, so that a user could not delete a
        // conflicting one.
        let mut replaced = BTreeSet::new();
        for part in parts {
            let put_mode = if replaced.contains(&part.table) { put_mode } else { PutMode::Merge };
            if self.swap_in_part(session, part, &hidden, put_mode).await? {
                replaced.insert(part.table);
            }
            hidden.remove(&(part.table, part.stream));
        }
        Ok(())
    }

    /// Swaps in one part. Returns whether the table now contains only this part's rows.
    async fn swap_in_part(
        &self,
        session: &mut Sessions,
        part: PartSwitch,
        hidden: &TableParts,
        put_mode: PutMode,
    ) -> Result<bool, ReplicaError> {
        let PartSwitch { position, table, stream, .. } = part;
        let is_shared = |writers: &[SourceTabletId]| {
            writers.iter().any(|other| *other != stream && !hidden.contains(&(table, *other)))
        };
        let mut has_other_rows = false;
        for server in 0..session.count() {
            has_other_rows |= is_shared(&session.at(server).all_writers_of(table).await?);
        }
        // If no other stream has rows in the table, this copy supplies all of them.
        let missing = MissingPolicy { is_full_copy: !has_other_rows, ..self.options.missing };
        if !self.table_cache().keys().any(|(known, _)| *known == table) {
            if !self.staging.known_schemas().await?.iter().any(|schema| schema.table == table) {
                // No schema was ever received for the table, so it has no rows.
                return Ok(!has_other_rows);
            }
            self.look_up_tables(session, &[(table, 0)], missing).await?;
        }
        let cache = self.table_cache();
        let Some(info) = newest(&cache, table) else { return Ok(!has_other_rows) };
        for &server in info.sharding.servers() {
            let replica = session.at(server);
            let writers = replica.all_writers_of(table).await?;
            if writers.is_empty() {
                replica.ensure_empty(info).await?;
            } else if !is_shared(&writers) {
                let statement = format!("DELETE FROM {}", info.relation_expr);
                let emptied = replica.execute(&statement, &[]).await;
                emptied.map_err(|failure| StatementError { failure, statement })?;
                replica.clear_writers_of(table).await?;
            }
            replica.note_writers(info, &BTreeSet::from([stream])).await?;
        }
        // Everything that the same log entry decided, before or after the switch, becomes visible
        // with the copy.
        self.transfer_rows(session, table, position, Some(stream), missing, put_mode).await?;
        Ok(!has_other_rows)
    }
}
