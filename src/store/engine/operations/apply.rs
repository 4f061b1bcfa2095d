//! Applying decisions: provisional records become versions, or are discarded.
//!
//! Versions are written in atomic steps of bounded size. A branch's records are deleted in the step
//! that writes its last version or in a later one, never earlier (after a crash in between, the
//! branch is applied again and produces the same versions). `received` advances only in the very
//! last step, so no reader sees a partial transaction.

use crate::engine::parts::branch::StoredBranch;
use crate::engine::parts::copies::TablePart;
use crate::engine::parts::fill::FilledRow;
use crate::engine::parts::lookup::Lookup;
use crate::engine::parts::runs::missing_record;
use crate::engine::parts::schemas::MissingColumn;
use crate::engine::parts::step::{ApplyContext, FillContext, Step};
use crate::engine::parts::wal::WalTransaction;
use crate::engine::parts::writers::WriteEffect;
use crate::engine::state::TabletState;
use crate::format::{
    AppliedThrough, ProvisionalRecord, Raw, StoredOp, StoredVersion, StoredWrite, decode, encode,
};
use crate::keys::{self, KeyKind};
use crate::limits::APPLY_BYTES;
use crate::store::{Read, Space, Store};
use std::sync::Arc;
use untorn_api::tablet::{ApplyBatch, Result, TabletError};
use untorn_core::coordinator::{Applied, Decided, TableSwitch, Work};
use untorn_core::mvcc::Truncation;
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{BranchId, HybridTime, Key, ReplicaTabletId, TableId};

impl<S: Store> TabletState<S> {
    pub(crate) fn apply(&mut self, mut batch: ApplyBatch) -> Result<Applied> {
        self.fencing.admit_decisions(&self.store, batch.owner)?;
        if batch.follows != self.received.position {
            return Err(TabletError::ApplyOutOfOrder {
                received: self.received.position,
                follows: batch.follows,
            });
        }
        check_positions(&batch)?;
        self.write_local_run()?;
        self.copies.set_awaited(&batch.awaited);
        let applied = self.apply_batch_prefix(&mut batch);
        self.copies.set_awaited(&[]);
        applied.inspect_err(|_| {
            self.wal.rewind();
            self.partly_applied = None;
        })?;
        Ok(self.applied())
    }

    fn apply_batch_prefix(&mut self, batch: &mut ApplyBatch) -> Result {
        // An owner that has just started may send fewer decisions than the previous one did.
        let is_behind = self.partly_applied.is_some() && batch.work.is_empty();
        if is_behind || self.apply_large_local(batch)? {
            return Ok(());
        }
        self.apply_work(batch)?;
        self.collector().collect(batch.safe)
    }

    fn apply_work(&mut self, batch: &ApplyBatch) -> Result {
        let wal_before = self.partly_applied.map_or(self.wal.at(), |part| part.wal_before);
        let mut step = Step::default();
        for decided @ Decided { position, work } in &batch.work {
            match work {
                Work::Local(item) => self.apply_local(&mut step, decided, item)?,
                Work::TableSwitch { stream, table, switch } => {
                    // The switch reads pending entries that earlier decisions may have added to
                    // this step.
                    self.write_step(&mut step)?;
                    if self.keeps_wal()
                        && self.changes_rows((*table, *stream), *switch, batch.one_writer)
                    {
                        self.wal.recopy(&mut step)?;
                    }
                    self.switch(&mut step, *position, (*table, *stream), *switch)?;
                    // Later decisions must see the switch.
                    self.write_step(&mut step)?;
                }
                Work::Commit { transaction, time, branches, tablets } => {
                    let applying = ApplyContext::new(
                        &mut step,
                        *transaction,
                        *time,
                        *position,
                        branches,
                        batch.one_writer,
                    );
                    self.commit(applying, branches, tablets)?;
                }
                Work::Discard { branches } => {
                    for &branch in branches {
                        if planted(Bug::AbortedStays) {
                            continue;
                        }
                        if let Some(records) =
                            self.branches.get(branch).map(|branch| branch.records)
                        {
                            self.delete_branch(&mut step, branch, records)?;
                        }
                    }
                }
                Work::Hold(_) | Work::Alter(_) => {}
                Work::Left { stream, retained } => {
                    self.remove_stream(&mut step, *stream, retained)?
                }
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.write_step(&mut step)?;
            }
        }
        let safe_time = batch
            .safe
            .map_or(self.received.safe_time, |safe| self.received.safe_time.max(safe.time));
        let received = AppliedThrough { position: batch.through, safe_time };
        if planted(Bug::PositionBeforeVersions) {
            let mut first = Step::default();
            first.batch.put(Space::Undecided, KeyKind::Applied.single_key(), encode(&received)?);
            self.write_step(&mut first)?;
        }
        step.batch.put(Space::Undecided, KeyKind::Applied.single_key(), encode(&received)?);
        if self.keeps_wal() {
            if safe_time > self.received.safe_time {
                self.wal.safe_time(&mut step, safe_time)?;
            }
            self.wal.trim(
                &mut step,
                &self.store,
                wal_before,
                self.needs_copy(),
                self.options.wal_bytes,
            )?;
        }
        self.write_step(&mut step)?;
        self.received = received;
        self.shared.received.send_replace(received.position);
        Ok(())
    }

    /// Whether a switch changes the visible rows. Without a common clock, a table part is hidden
    /// before its first row arrives.
    fn changes_rows(
        &self,
        (table, stream): TablePart,
        switch: TableSwitch,
        one_writer: bool,
    ) -> bool {
        match switch {
            TableSwitch::Started { .. } => false,
            TableSwitch::Visible { .. } => true,
            TableSwitch::Hidden { .. } => {
                !one_writer || self.shared.truncations().is_visible(table, stream)
            }
        }
    }

    /// Whether a stream's writes to a table go into the tablet's WAL. Writes to a hidden table part
    /// do not.
    fn is_in_wal(&self, (table, stream): TablePart) -> bool {
        self.keeps_wal() && !self.shared.truncations().is_hidden(table, stream)
    }

    /// Deletes a branch's provisional records and the chunks that they reference.
    pub(crate) fn delete_branch(&mut self, step: &mut Step, id: BranchId, records: u32) -> Result {
        let branch = self.branches.get(id);
        let (adopts, rolled_back) =
            branch.map_or((true, false), |branch| (branch.adopts, branch.rolled_back));
        // A record that is in a run is removed when the step is written.
        let first_standalone = u32::from(self.shared.runs().has(id));
        for number in first_standalone..records {
            let key = keys::provisional(id, number);
            // Only a record that adopts chunks references other keys, so the records need not be
            // read unless the branch has one.
            let value = if adopts {
                Some(self.store.get(Space::Undecided, &key)?.ok_or_else(missing_record)?)
            } else {
                None
            };
            if let Some(value) = value
                && let ProvisionalRecord::Adopted { connection, xid, chunks } =
                    decode("a provisional record", value.as_ref())?
            {
                for chunk in chunks {
                    step.batch
                        .delete(Space::Undecided, keys::chunk(id.stream, connection, xid, chunk));
                }
                self.chunks.release((id.stream, connection, xid));
            }
            step.batch.delete(Space::Undecided, key);
        }
        if rolled_back {
            step.batch.delete(Space::Undecided, keys::rolled_back(id));
        }
        step.finished.push(id);
        Ok(())
    }

    /// Turns a transaction's branches into versions. A branch that no longer exists has already
    /// been applied.
    fn commit(
        &mut self,
        mut applying: ApplyContext<'_>,
        branches: &[BranchId],
        tablets: &[ReplicaTabletId],
    ) -> Result {
        let present = self.branches.get_many(branches);
        if present.is_empty() {
            return Ok(());
        }
        if present.iter().any(|(_, branch)| branch.is_order_dependent) {
            applying.filling = Some(FillContext::default());
            self.undo_partial(applying.step, applying.time, &present)?;
            self.write_step(applying.step)?;
            applying.step.in_progress = present.iter().map(|(id, _)| *id).collect();
        }
        self.apply_writes(&mut applying, &present, &|_, _| true)?;
        if planted(Bug::RecordsDeletedFirst) {
            let versions = std::mem::take(applying.step);
            for (id, branch) in &present {
                self.delete_branch(applying.step, *id, branch.records)?;
            }
            self.write_step(applying.step)?;
            *applying.step = versions;
            return self.write_step(applying.step);
        }
        if self.keeps_wal() {
            self.wal.commit(
                applying.step,
                WalTransaction::Decided(applying.transaction),
                applying.time,
                tablets,
            )?;
            if applying.is_late {
                self.wal_remove_late(&mut applying, &present)?;
            }
        }
        // All branches are deleted in one step, which also advances the end of the tablet's WAL.
        applying.step.in_progress.clear();
        for (id, branch) in &present {
            if applying.filling.is_some() {
                applying.step.batch.delete(Space::Undecided, keys::partly_applied(*id));
            }
            self.delete_branch(applying.step, *id, branch.records)?;
        }
        if self.keeps_wal() { self.wal.advance_end(applying.step) } else { Ok(()) }
    }

    /// Applies the transaction's writes to the table parts that `is_included` selects, except those
    /// that a later truncation in the transaction removes.
    pub(crate) fn apply_writes(
        &mut self,
        applying: &mut ApplyContext<'_>,
        present: &[(BranchId, StoredBranch)],
        is_included: &dyn Fn(&Self, TablePart) -> bool,
    ) -> Result {
        let shared = Arc::clone(&self.shared);
        let truncating: Vec<_> = present
            .iter()
            .enumerate()
            .filter(|(_, (_, branch))| !branch.truncations.is_empty())
            .collect();
        for (index, (id, branch)) in present.iter().enumerate() {
            applying.branch = *id;
            // A truncation removes the earlier writes of the same transaction and stream: those
            // before it in its branch, and all those of earlier branches.
            let later = truncating.iter().filter(|(other_index, (other, _))| {
                *other_index > index && other.stream == id.stream
            });
            let truncated_later: Vec<TableId> = later
                .flat_map(|(_, (_, branch))| branch.truncations.iter().map(|(table, _)| *table))
                .collect();
            let mut number = 0;
            shared.each_write(*id, branch.records, &mut |write| {
                let is_truncated = truncated_later.contains(&write.table)
                    || branch
                        .truncations
                        .iter()
                        .any(|&(table, before)| table == write.table && number < before);
                number += 1;
                if is_truncated || !is_included(self, (write.table, id.stream)) {
                    return Ok(());
                }
                self.apply_write(applying, write)?;
                if applying.step.batch.bytes >= APPLY_BYTES {
                    self.write_step(applying.step)
                } else {
                    Ok(())
                }
            })?;
        }
        Ok(())
    }

    fn apply_write(&mut self, applying: &mut ApplyContext<'_>, write: &StoredWrite<'_>) -> Result {
        let stream = applying.branch.stream;
        applying.xid = self.xid_during_copy(write.table, applying.branch);
        if applying.has_pending_fill
            && (write.op.is_delete() || matches!(write.op, StoredOp::Put(_) | StoredOp::Insert(_)))
        {
            // This write supersedes any pending fill from the transaction's earlier writes to the
            // row.
            let pending_key = keys::pending_fill(write.table, stream, applying.time, write.key.0);
            applying.step.batch.delete(Space::Undecided, pending_key);
            if let (Some(filling), StoredOp::Put(_) | StoredOp::Insert(_)) =
                (&mut applying.filling, write.op)
            {
                filling.waiting.remove(&(stream, write.table, write.key.0.to_vec()));
            }
        }
        let (found, removal);
        let (write, row) = match write.op {
            StoredOp::Put(row) | StoredOp::Insert(row) => (write, Some(row)),
            StoredOp::Fill { .. } => {
                let Some(filled) = self.fill_applied(applying, write)? else { return Ok(()) };
                found = filled;
                (write, Some(Raw(&found)))
            }
            StoredOp::Truncate => return self.apply_truncation(applying, write),
            StoredOp::Delete | StoredOp::Remove(_) if Key::is_content(write.key.0) => {
                let Some(key) = self.remove_one(applying, write)? else { return Ok(()) };
                found = key;
                removal = StoredWrite { key: Raw(&found), ..*write };
                (&removal, None)
            }
            StoredOp::Delete | StoredOp::Remove(_) => (write, None),
        };
        if applying.filling.is_some() && row.is_none() {
            self.write_step(applying.step)?;
            self.remember_deleted(applying, write)?;
        }
        self.write_version(applying, write, row)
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
        // With a common clock, no recopy starts automatically.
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
        if found.as_ref().is_none_or(|found| !found.is_final) {
            applying.has_pending_fill = true;
            let filled_from = found.as_ref().map_or(time, |found| found.from);
            self.record_pending_fill(applying, filled_from, write)?;
        }
        if let (Some(filling), Some(FilledRow { is_final: true, .. })) =
            (&mut applying.filling, &found)
        {
            // A different row had this key earlier in the transaction.
            filling.waiting.remove(&(stream, write.table, write.key.0.to_vec()));
        }
        Ok(found.map(|found| found.row))
    }

    fn apply_truncation(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
    ) -> Result {
        let &mut ApplyContext { time, position, xid, branch: BranchId { stream, .. }, .. } =
            applying;
        let truncation = Truncation { time, position, xid };
        self.writers
            .clear_keys(&mut applying.step.batch, stream, |(table, _)| *table == write.table);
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

    /// Writes the version for a put or a delete.
    fn write_version(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
        row: Option<Raw<'_>>,
    ) -> Result {
        let &mut ApplyContext {
            transaction, time, position, xid, several_streams, one_writer, ..
        } = applying;
        let stream = applying.branch.stream;
        // A staging store keeps each stream's rows apart, and its replica resolves their keys.
        let (several_writers, is_new_writer) = if one_writer && !self.copies.is_staging() {
            self.writers.register(&mut applying.step.batch, write.table, stream)
        } else {
            (false, false)
        };
        if several_writers && is_new_writer {
            // The other stream's writes in this step were not tracked, so they must be in the store
            // for the lookup.
            self.write_step(applying.step)?;
        }
        let effect = if several_writers {
            let lookup = Lookup::new(&self.shared, &self.copies, &self.schemas);
            self.writers.evaluate(&lookup, applying, write, row.is_none())?
        } else {
            WriteEffect::Normal
        };
        if self.lookup().is_in_copy((write.table, stream), (time, xid)) {
            // The copy already reflects this write: it contains the row, or lacks it.
            if matches!(effect, WriteEffect::KeepsOther(_)) {
                return Ok(());
            }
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
        if let WriteEffect::KeepsOther(other) = effect {
            return self.reinsert_other_row(applying, other, write);
        }
        if !self.is_in_wal((write.table, stream)) {
            return Ok(());
        }
        applying.is_late |=
            !one_writer && row.is_some() && self.is_truncated_later(applying, write);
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

    fn remember_deleted(&self, applying: &mut ApplyContext<'_>, write: &StoredWrite<'_>) -> Result {
        let stream = applying.branch.stream;
        let key = keys::version(write.table, write.key.0, applying.time, stream);
        let (Some(filling), Some(value)) =
            (&mut applying.filling, self.store.get(Space::Versions, &key)?)
        else {
            return Ok(());
        };
        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        if let Some(row) = version.row {
            filling.deleted.insert((stream, write.table, write.key.0.to_vec()), row.0.to_vec());
        }
        Ok(())
    }

    /// Undoes the versions that a crash left of an order-dependent transaction, because they could
    /// be mistaken for its earlier writes.
    fn undo_partial(
        &mut self,
        step: &mut Step,
        time: HybridTime,
        branches: &[(BranchId, StoredBranch)],
    ) -> Result {
        let mut partly = Vec::new();
        for (id, branch) in branches {
            if self.store.get(Space::Undecided, &keys::partly_applied(*id))?.is_some() {
                partly.push((*id, branch.clone()));
            }
        }
        self.undo_writes(step, time, &partly, &|_, _| true)
    }

    /// Deletes the versions that these branches wrote to the table parts that `is_included`
    /// selects.
    pub(crate) fn undo_writes(
        &mut self,
        step: &mut Step,
        time: HybridTime,
        branches: &[(BranchId, StoredBranch)],
        is_included: &dyn Fn(&Self, TablePart) -> bool,
    ) -> Result {
        let shared = Arc::clone(&self.shared);
        for (id, branch) in branches {
            shared.each_write(*id, branch.records, &mut |write| {
                if !is_included(self, (write.table, id.stream)) {
                    return Ok(());
                }
                if write.op.is_delete() && Key::is_content(write.key.0) {
                    self.undo_removals(step, time, id.stream, write)?;
                } else if !matches!(write.op, StoredOp::Truncate) {
                    let key = keys::version(write.table, write.key.0, time, id.stream);
                    step.batch.delete(Space::Versions, key);
                }
                if step.batch.bytes >= APPLY_BYTES { self.write_step(step) } else { Ok(()) }
            })?;
        }
        self.write_step(step)
    }
}

/// Rejects decisions outside the range of positions that the batch covers.
fn check_positions(batch: &ApplyBatch) -> Result {
    let mut min_position = batch.follows.next();
    for Decided { position, .. } in &batch.work {
        if *position < min_position || *position > batch.through {
            return Err(TabletError::Refused(
                format!(
                    "malformed batch: a decision at {position} is not between {min_position} and \
                     {}",
                    batch.through
                )
                .into(),
            ));
        }
        min_position = *position;
    }
    if batch.through < batch.follows {
        return Err(TabletError::Refused(
            format!("malformed batch: it moves backward from {}", batch.follows).into(),
        ));
    }
    Ok(())
}
