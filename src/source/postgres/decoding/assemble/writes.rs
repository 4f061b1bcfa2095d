//! Turns the row changes of pgoutput into writes of the transaction that is being sent. Changes of
//! relations that are not replicated are ignored.
//!
//! A change that cannot be converted is not an error here, because its transaction may still roll
//! back. It is recorded with `leave_out`, and reported when the transaction ends.

use super::{Change, TransactionAssembler};
use crate::limits::CHUNK_BYTES;
use crate::postgres::decoding::error::ProtocolError;
use crate::postgres::decoding::transaction::{OpenTransaction, UnreplicableChange, begins_chunk};
use crate::postgres::decoding::tuple::{
    KeyedOp, RowOrigin, TableLayout, UnreadableChange, UpdateWrites,
};
use pg_walstream::protocol::TupleData;
use std::sync::Arc;
use untorn_core::record::{Key, WriteOp};

impl TransactionAssembler {
    pub(super) fn insert(
        &mut self,
        change: Change,
        relation: u32,
        tuple: &TupleData,
    ) -> Result<(), ProtocolError> {
        let Some(layout) = self.layout(relation)? else { return Ok(()) };
        let origin = self.transaction(&layout)?.next_origin(change.wal_at);
        match layout.insert(tuple, &self.name, origin, &mut self.encoder) {
            Ok(inserted) => self.write(change.sub_xid, &layout, inserted, None),
            Err(cause) => self.leave_out(change.sub_xid, &layout, cause),
        }
    }

    pub(super) fn update(
        &mut self,
        change: Change,
        relation: u32,
        old_tuple: Option<&TupleData>,
        new_tuple: &TupleData,
    ) -> Result<(), ProtocolError> {
        let Some(layout) = self.layout(relation)? else { return Ok(()) };
        // Unlike inserts, updates never share a WAL record.
        let origin = RowOrigin { wal_at: change.wal_at, ordinal: 0 };
        let UpdateWrites { old, new } =
            match layout.update(old_tuple, new_tuple, &self.name, origin, &mut self.encoder) {
                Ok(updated) => updated,
                Err(cause) => return self.leave_out(change.sub_xid, &layout, cause),
            };

        match old {
            // A row without a key is sent in full. Its old version is removed first, because it may
            // contain a value that is unique on the replica.
            Some((key, removal)) if Key::is_content(&key.0) => {
                self.write(change.sub_xid, &layout, (key, removal), Some(new))
            }
            // Otherwise the new row comes first. Its unchanged values are filled from the old key's
            // latest earlier write, which must not be this update's own delete.
            old => self.write(change.sub_xid, &layout, new, old),
        }
    }

    pub(super) fn delete(
        &mut self,
        change: Change,
        relation: u32,
        old_tuple: &TupleData,
    ) -> Result<(), ProtocolError> {
        let Some(layout) = self.layout(relation)? else { return Ok(()) };
        match layout.delete(old_tuple, &self.name, &mut self.encoder) {
            Ok(deleted) => self.write(change.sub_xid, &layout, deleted, None),
            Err(cause) => self.leave_out(change.sub_xid, &layout, cause),
        }
    }

    pub(super) fn truncate(
        &mut self,
        change: Change,
        relations: &[u32],
    ) -> Result<(), ProtocolError> {
        for &relation in relations {
            let Some(layout) = self.layout(relation)? else { continue };
            self.write(change.sub_xid, &layout, (Key::default(), WriteOp::Truncate), None)?;
        }
        Ok(())
    }

    /// Adds a write, and optionally a second one for the same row. Both stay in one chunk:
    /// otherwise a replica that applies chunk by chunk would briefly have the row under both keys,
    /// or under neither.
    fn write(
        &mut self,
        sub_xid: u32,
        layout: &Arc<TableLayout>,
        (key, op): KeyedOp,
        second: Option<KeyedOp>,
    ) -> Result<(), ProtocolError> {
        let in_block = self.block.is_some();
        let connection = self.connection;
        let transaction = self.transaction(layout)?;

        // Only streamed blocks name subtransactions. Otherwise the server has already removed the
        // changes that were rolled back.
        let sub_xid = if in_block { sub_xid } else { transaction.xid() };

        // A row that is filled from another key needs all earlier writes to be emitted first.
        let before =
            if begins_chunk(&op) { transaction.take_chunks(connection) } else { Vec::new() };
        transaction.push(sub_xid, layout, key, op);
        if let Some((key, op)) = second {
            transaction.push(sub_xid, layout, key, op);
        }

        // Emitting a large transaction in chunks bounds its memory (rule "bounded").
        let after = if transaction.bytes() >= CHUNK_BYTES {
            transaction.take_chunks(connection)
        } else {
            Vec::new()
        };
        self.emit_chunks(before);
        self.emit_chunks(after);
        Ok(())
    }

    /// Records an unreplicable change. Whether its transaction may continue without it is decided
    /// at its end. See [`TransactionAssembler::left_out`].
    pub(super) fn leave_out(
        &mut self,
        sub_xid: u32,
        layout: &TableLayout,
        unreadable: UnreadableChange,
    ) -> Result<(), ProtocolError> {
        let in_block = self.block.is_some();
        let transaction = self.transaction(layout)?;
        let sub_xid = if in_block { sub_xid } else { transaction.xid() };
        let table = layout.schema.name.clone();
        let message = format!("{table}: {}", unreadable.cause.message);
        let cause = unreadable.cause.with_message(message);
        transaction.leave_out(
            sub_xid,
            UnreplicableChange { cause, table, is_row_specific: unreadable.is_row_specific },
        );
        Ok(())
    }

    /// Returns the transaction that a change belongs to.
    fn transaction(&mut self, layout: &TableLayout) -> Result<&mut OpenTransaction, ProtocolError> {
        self.active_transaction().ok_or_else(|| ProtocolError::ChangeOutsideTransaction {
            table: layout.schema.name.clone(),
        })
    }
}
