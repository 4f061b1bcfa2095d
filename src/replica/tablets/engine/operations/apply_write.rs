//! Turning one write of a committed transaction into a version or a truncation.
//!
//! `apply` passes each write here in order. Most become a version directly. The others depend on
//! stored rows: they leave cells unchanged, remove a row that has no key, meet another stream's
//! row, or race with a copy.

use crate::engine::parts::copies::TablePart;
use crate::engine::parts::lookup::Lookup;
use crate::engine::parts::schemas::MissingColumn;
use crate::engine::parts::step::ApplyContext;
use crate::engine::parts::wal::WalTransaction;
use crate::engine::parts::writers::WriteEffect;
use crate::engine::state::TabletState;
use crate::format::{Raw, StoredOp, StoredVersion, StoredWrite, decode, encode};
use crate::keys;
use crate::store::{Read, Space, Store};
use untorn_api::tablet::Result;
use untorn_core::mvcc::Truncation;
use untorn_core::record::{Key, TableId};

impl<S: Store> TabletState<S> {
    /// Applies one write of a committed transaction.
    pub(super) fn apply_write(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
    ) -> Result {
        applying.xid = self.xid_during_copy(write.table, applying.branch);
        if applying.has_pending_fill {
            Self::supersede_pending_fill(applying, write);
        }

        match write.op {
            StoredOp::Put(row) | StoredOp::Insert(row) => {
                self.write_version(applying, write, Some(row))
            }
            StoredOp::Fill { .. } => {
                let Some(row) = self.fill_applied(applying, write)? else { return Ok(()) };
                self.write_version(applying, write, Some(Raw(&row)))
            }
            StoredOp::Truncate => self.apply_truncation(applying, write),
            // A row without a key is identified by its content, which several rows may share.
            StoredOp::Delete | StoredOp::Remove(_) if Key::is_content(write.key.0) => {
                let Some(key) = self.remove_one(applying, write)? else { return Ok(()) };
                self.apply_delete(applying, &StoredWrite { key: Raw(&key), ..*write })
            }
            StoredOp::Delete | StoredOp::Remove(_) => self.apply_delete(applying, write),
        }
    }

    /// Cancels any pending fill from the transaction's earlier writes to a row, if this write
    /// replaces or deletes the entire row.
    fn supersede_pending_fill(applying: &mut ApplyContext<'_>, write: &StoredWrite<'_>) {
        let replaces_row = matches!(write.op, StoredOp::Put(_) | StoredOp::Insert(_));
        if !replaces_row && !write.op.is_delete() {
            return;
        }

        let stream = applying.branch.stream;
        let pending_key = keys::pending_fill(write.table, stream, applying.time, write.key.0);
        applying.step.batch.delete(Space::Undecided, pending_key);
        // A deleted row stays in `waiting`, because the delete may be half of a key change.
        if replaces_row && let Some(filling) = &mut applying.filling {
            filling.waiting.remove(&(stream, write.table, write.key.0.to_vec()));
        }
    }

    fn apply_delete(&mut self, applying: &mut ApplyContext<'_>, write: &StoredWrite<'_>) -> Result {
        // All writes of a transaction have the same time, so a delete overwrites the transaction's
        // earlier version of the row. After a key change, the new key is filled from that version.
        if applying.filling.is_some() {
            self.write_step(applying.step)?;
            self.remember_deleted(applying, write)?;
        }
        self.write_version(applying, write, None)
    }

    /// Returns the filled row of a write that leaves cells unchanged, or `None` if a copy will
    /// supply it.
    fn fill_applied(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let stream = applying.branch.stream;
        let time = applying.time;
        if self.lookup().is_in_copy((write.table, stream), (time, applying.xid)) {
            return Ok(None);
        }

        // The row to fill from may be in the step that has not been written yet.
        self.write_step(applying.step)?;
        // Without a common clock (`one_writer`), a recopy will supply a column that the earlier row
        // lacks. With a common clock, no recopy starts automatically, so that is an error.
        let on_missing =
            if applying.one_writer { MissingColumn::AwaitCopy } else { MissingColumn::Reject };
        if !applying.one_writer
            && let Some(row) = self.lookup().fill_from_other_stream(time, stream, write)?
        {
            return Ok(Some(row));
        }

        let found = self.lookup().fill_for_readers(
            on_missing,
            time,
            applying.filling.as_ref(),
            stream,
            write,
        )?;

        // If the copy in progress may still supply or change the values, the write is recorded as a
        // pending fill, and is filled again later (see `unfilled.rs`).
        let is_final = found.as_ref().is_some_and(|found| found.is_final);
        if !is_final {
            applying.has_pending_fill = true;
            let filled_from = found.as_ref().map_or(time, |found| found.from);
            self.record_pending_fill(applying, filled_from, write)?;
        } else if let Some(filling) = &mut applying.filling {
            // A different row had this key earlier in the transaction.
            filling.waiting.remove(&(stream, write.table, write.key.0.to_vec()));
        }
        Ok(found.map(|found| found.row))
    }

    /// Records a truncation. No version is deleted here: readers ignore the stream's older
    /// versions, and garbage collection removes them later.
    fn apply_truncation(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
    ) -> Result {
        let ApplyContext { time, position, xid, .. } = *applying;
        let stream = applying.branch.stream;
        let truncation = Truncation { time, position, xid };

        // This stream's rows disappear, so other streams that collided with them may continue.
        self.writers
            .clear_keys(&mut applying.step.batch, stream, |(table, _)| *table == write.table);
        self.duplicates.check_marks(write.table);
        if self.is_in_wal((write.table, stream)) {
            self.wal_truncate(applying, write, truncation)?;
        }

        let value = if xid == 0 { Vec::new() } else { encode(&xid)? };
        applying.step.batch.put(
            Space::Undecided,
            keys::truncation(write.table, stream, truncation),
            value,
        );
        applying.step.truncations.push((write.table, stream, truncation));
        Ok(())
    }

    /// Writes the version for a put, or for a delete if `row` is `None`, and its WAL record.
    fn write_version(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
        row: Option<Raw<'_>>,
    ) -> Result {
        let ApplyContext { time, position, xid, one_writer, .. } = *applying;
        let stream = applying.branch.stream;

        let several_writers = self.register_writer(applying, write.table)?;
        let effect = if several_writers {
            let lookup = Lookup::new(&self.shared, &self.copies, &self.schemas);
            let effect = self.writers.evaluate(&lookup, applying, write, row.is_none())?;
            self.note_duplicate(applying, write, row.is_none(), effect)?
        } else {
            WriteEffect::Normal
        };

        if self.lookup().is_in_copy((write.table, stream), (time, xid)) {
            // The copy already reflects this write: it contains the row, or lacks it.
            if matches!(effect, WriteEffect::KeepsOther(_)) {
                return Ok(());
            }

            // The copied row has the copy's older time, so another stream's version could hide it.
            if several_writers && row.is_some() {
                self.reinsert_copied_row(applying, stream, write)?;
            }
        } else {
            let key = keys::version(write.table, write.key.0, time, stream);
            applying.step.batch.put(
                Space::Versions,
                key,
                encode(&StoredVersion { position, row, xid })?,
            );
            self.gc.count_version();
            if one_writer && row.is_none() {
                self.protect_copied_rows(applying, write)?;
            }
        }

        // Readers take a key's newest version from any stream, so this delete would also hide the
        // other stream's row. That row is written again at the delete's time.
        if let WriteEffect::KeepsOther(other) = effect {
            return self.reinsert_other_row(applying, other, write);
        }
        if self.is_in_wal((write.table, stream)) {
            self.append_version_to_wal(applying, write, row)?;
        }
        Ok(())
    }

    /// Marks a key that another stream may have too, and returns the write's effect on that row.
    fn note_duplicate(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
        deletes: bool,
        effect: WriteEffect,
    ) -> Result<WriteEffect> {
        let key = write.key.0;
        if effect != WriteEffect::MeetsOther
            && !self.duplicates.is_marked(&self.store, write.table, key)?
        {
            return Ok(effect);
        }
        self.duplicates.mark(&mut applying.step.batch, write.table, key);
        if !deletes || effect != WriteEffect::Normal {
            return Ok(effect);
        }

        // The deleted row may have hidden another stream's, as after two copies. The delete is not
        // in the step yet, so the record of it must outlast this write.
        let unwritten = std::mem::take(&mut applying.step.unwritten);
        self.write_step(applying.step)?;
        applying.step.unwritten = unwritten;
        let mut streams = self.rows_by_stream(write.table, key)?.into_keys();
        let other = streams.find(|other| *other != applying.branch.stream);
        Ok(other.map_or(effect, WriteEffect::KeepsOther))
    }

    /// Records that the current branch's stream writes to a table. Returns whether its writes must
    /// be checked against those of other streams.
    fn register_writer(&mut self, applying: &mut ApplyContext<'_>, table: TableId) -> Result<bool> {
        // A staging store keeps each stream's rows apart, and its replica resolves their keys.
        if !applying.one_writer || self.copies.is_staging() {
            return Ok(false);
        }

        let writer = self.writers.register(&mut applying.step.batch, table, applying.branch.stream);
        if writer.shares_table && writer.is_new {
            // The other stream's writes in this step were not tracked, so they must be in the store
            // for the lookup.
            self.write_step(applying.step)?;
        }
        Ok(writer.shares_table)
    }

    fn append_version_to_wal(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
        row: Option<Raw<'_>>,
    ) -> Result {
        let ApplyContext { transaction, time, several_streams, one_writer, .. } = *applying;
        let stream = applying.branch.stream;

        // With a common clock, a transaction can be applied after a newer truncation. `commit` then
        // adds deletes for its rows to the WAL (see `truncate.rs`).
        if !one_writer && row.is_some() && self.is_truncated_later(applying, write) {
            applying.is_late = true;
        }

        // A WAL reader sees the tablet as one stream. If the transaction moves a row between
        // streams, the old stream's delete would remove the row that the new one has just put.
        if several_streams && row.is_none() {
            self.write_step(applying.step)?;
            if self.is_delete_overridden(time, stream, write)? {
                return Ok(());
            }
        }

        self.wal.write(
            applying.step,
            &self.schemas,
            WalTransaction::Decided(transaction),
            write,
            row,
        )
    }

    /// Saves the row, if any, that the transaction has written under a key that it now deletes.
    fn remember_deleted(&self, applying: &mut ApplyContext<'_>, write: &StoredWrite<'_>) -> Result {
        let stream = applying.branch.stream;
        let key = keys::version(write.table, write.key.0, applying.time, stream);
        let Some(value) = self.store.get(Space::Versions, &key)? else { return Ok(()) };
        let Some(filling) = &mut applying.filling else { return Ok(()) };

        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        if let Some(row) = version.row {
            filling.deleted.insert((stream, write.table, write.key.0.to_vec()), row.0.to_vec());
        }
        Ok(())
    }

    /// Whether a stream's writes to a table go into the tablet's WAL. Writes to a hidden table part
    /// do not.
    fn is_in_wal(&self, (table, stream): TablePart) -> bool {
        self.keeps_wal() && !self.shared.truncations().is_hidden(table, stream)
    }
}
