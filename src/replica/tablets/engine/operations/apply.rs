//! Applying decisions: provisional records become versions, or are discarded.
//!
//! Versions are written in atomic steps of bounded size. A branch's records are deleted in the step
//! that writes its last version or in a later one, never earlier (after a crash in between, the
//! branch is applied again and produces the same versions). `received` advances only in the very
//! last step, so no reader sees a partial transaction.
//!
//! A *branch* is one stream's share of a transaction. This module handles batches and transactions,
//! and `apply_write.rs` handles each write. Both run on the write worker.

use crate::engine::parts::branch::StoredBranch;
use crate::engine::parts::copies::TablePart;
use crate::engine::parts::runs::missing_record;
use crate::engine::parts::step::{ApplyContext, FillContext, Step, WalPosition};
use crate::engine::parts::wal::WalTransaction;
use crate::engine::state::TabletState;
use crate::format::{AppliedThrough, ProvisionalRecord, StoredOp, decode, encode};
use crate::keys::{self, KeyKind};
use crate::store::{Read, Space, Store};
use std::sync::Arc;
use untorn_api::tablet::{ApplyBatch, Result, TabletError};
use untorn_core::coordinator::{Applied, Decided, TableSwitch, Work};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{BranchId, HybridTime, Key, ReplicaTabletId, SourceTabletId, TableId};

/// Returns the time at which a decision changes the rows of replicated tables, if it does.
fn time_of_change(work: &Work) -> Option<HybridTime> {
    match work {
        Work::Commit { time, .. }
        | Work::TableSwitch {
            switch: TableSwitch::Visible { time, .. } | TableSwitch::Hidden { time },
            ..
        } => Some(*time),
        _ => None,
    }
}

impl<S: Store> TabletState<S> {
    /// Applies a batch of decisions, and returns how far the tablet has come. A large local
    /// transaction may make it stop before the batch's end.
    pub(crate) fn apply(&mut self, mut batch: ApplyBatch) -> Result<Applied> {
        self.fencing.admit_decisions(&self.store, batch.owner)?;
        // A repeated batch and a gap are both rejected. The error says where to resume.
        if batch.follows != self.received.position {
            return Err(TabletError::ApplyOutOfOrder {
                received: self.received.position,
                follows: batch.follows,
            });
        }

        check_positions(&batch)?;
        // The batch may commit local transactions whose records are still buffered.
        self.write_local_run()?;
        self.copies.set_awaited(&batch.awaited);
        self.writers.is_held = batch.is_held;
        let applied = self.apply_batch_prefix(&mut batch);
        self.copies.set_awaited(&[]);
        if let Err(error) = applied {
            // The WAL's position may count records of a step that was never written.
            self.wal.rewind();
            self.partly_applied = None;
            return Err(error);
        }
        Ok(self.applied())
    }

    /// Applies as much of the batch as one call should. Only a large local transaction makes that
    /// less than the whole batch.
    fn apply_batch_prefix(&mut self, batch: &mut ApplyBatch) -> Result {
        // An owner that has just started may not have resent the partly applied transaction yet.
        // Finishing an empty batch could advance the WAL's end into that transaction.
        let is_behind = self.partly_applied.is_some() && batch.work.is_empty();
        if is_behind {
            return Ok(());
        }

        let is_call_finished = self.apply_large_local(batch)?;
        if is_call_finished {
            return Ok(());
        }

        self.apply_work(batch)?;
        self.collector().collect(batch.safe)
    }

    /// Applies all of the batch's decisions, and advances the received position.
    fn apply_work(&mut self, batch: &ApplyBatch) -> Result {
        // The WAL is trimmed in proportion to its growth, which includes the earlier calls for a
        // large local transaction.
        let wal_before = self.partly_applied.map_or(self.wal.at(), |part| part.wal_before);
        let mut step = Step::default();
        let last_time = batch.work.iter().rev().find_map(|decided| time_of_change(&decided.work));
        for decided in &batch.work {
            self.apply_decision(&mut step, decided, batch)?;
            if let Some(until) = last_time
                && !self.copies.is_staging()
            {
                self.distrust_past_rows(&mut step, until)?;
            }
            self.write_step_if_full(&mut step)?;
        }
        self.check_duplicates(&mut step)?;
        self.finish_batch(step, batch, wal_before)
    }

    fn apply_decision(&mut self, step: &mut Step, decided: &Decided, batch: &ApplyBatch) -> Result {
        let position = decided.position;
        match &decided.work {
            Work::Local(item) => self.apply_local(step, decided, item),
            Work::TableSwitch { stream, table, switch } => {
                let part = (*table, *stream);
                // The switch reads pending entries that earlier decisions may have added to this
                // step.
                self.write_step(step)?;

                // A switch has no Write records, so the WAL's readers must take a new copy.
                if self.keeps_wal() && self.changes_rows(part, *switch, batch.one_writer) {
                    self.wal.recopy(step)?;
                }
                self.switch(step, position, part, *switch)?;
                let is_switched =
                    matches!(switch, TableSwitch::Visible { .. } | TableSwitch::Hidden { .. });
                if batch.one_writer && is_switched {
                    self.note_switched_rows(*table);
                }
                // Later decisions must see the switch.
                self.write_step(step)
            }
            Work::Commit { transaction, time, branches, tablets } => {
                let applying = ApplyContext::new(
                    step,
                    *transaction,
                    *time,
                    position,
                    branches,
                    batch.one_writer,
                );
                self.commit(applying, branches, tablets)
            }
            Work::Discard { branches } => self.discard_aborted(step, branches),
            // Only a PostgreSQL replica acts on these, through the staging interface.
            Work::Hold(_) | Work::Alter(_) => Ok(()),
            Work::Left { stream, retained } => self.remove_stream(step, *stream, retained),
        }
    }

    /// Has a table checked for duplicates after a switch. The whole table is read only once its last
    /// copy has ended.
    fn note_switched_rows(&mut self, table: TableId) {
        let is_last = self.copies.of_table(table).next().is_none();
        if is_last && self.writers.are_several(table) && !self.copies.is_staging() {
            self.duplicates.check_table(table);
        } else {
            self.duplicates.check_marks(table);
        }
    }

    fn discard_aborted(&mut self, step: &mut Step, branches: &[BranchId]) -> Result {
        for &id in branches {
            if planted(Bug::AbortedStays) {
                continue;
            }
            if let Some(branch) = self.branches.get(id) {
                self.delete_branch(step, id, branch.records)?;
            }
        }
        Ok(())
    }

    /// Writes a batch's last step, which advances the received position, and wakes the readers that
    /// wait for that position.
    fn finish_batch(
        &mut self,
        mut step: Step,
        batch: &ApplyBatch,
        wal_before: WalPosition,
    ) -> Result {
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

        // Readers are woken only once the store has every version up to the new position.
        self.write_step(&mut step)?;
        self.received = received;
        self.shared.received.send_replace(received.position);
        Ok(())
    }

    /// Whether a switch changes the visible rows.
    ///
    /// Without a common clock (`one_writer`), every table part is hidden before its first row
    /// arrives. So hiding a part changes rows only if a copy of it is visible.
    fn changes_rows(
        &self,
        (table, stream): TablePart,
        switch: TableSwitch,
        one_writer: bool,
    ) -> bool {
        match switch {
            TableSwitch::Started { .. } | TableSwitch::Sent { .. } => false,
            TableSwitch::Visible { .. } => true,
            TableSwitch::Hidden { .. } => {
                !one_writer || self.shared.truncations().is_visible(table, stream)
            }
        }
    }

    /// Deletes a branch's provisional records and the chunks that they reference.
    pub(crate) fn delete_branch(&mut self, step: &mut Step, id: BranchId, records: u32) -> Result {
        let branch = self.branches.get(id);
        let adopts = branch.is_none_or(|branch| branch.adopts);
        let rolled_back = branch.is_some_and(|branch| branch.rolled_back);

        // A record that is in a run is removed when the step is written.
        let first_standalone = if self.shared.runs().has(id) { 1 } else { 0 };
        for number in first_standalone..records {
            let key = keys::provisional(id, number);
            // Only a record that adopts chunks references other keys, so the records need not be
            // read unless the branch has one.
            if adopts {
                self.delete_adopted_chunks(step, id.stream, &key)?;
            }
            step.batch.delete(Space::Undecided, key);
        }

        if rolled_back {
            step.batch.delete(Space::Undecided, keys::rolled_back(id));
        }
        step.finished.push(id);
        Ok(())
    }

    /// Deletes the chunks, if any, that the provisional record under `key` has adopted.
    fn delete_adopted_chunks(
        &mut self,
        step: &mut Step,
        stream: SourceTabletId,
        key: &[u8],
    ) -> Result {
        let value = self.store.get(Space::Undecided, key)?.ok_or_else(missing_record)?;
        let record = decode("a provisional record", value.as_ref())?;
        if let ProvisionalRecord::Adopted { connection, xid, chunks } = record {
            for chunk in chunks {
                step.batch.delete(Space::Undecided, keys::chunk(stream, connection, xid, chunk));
            }
            self.chunks.release((stream, connection, xid));
            self.shared.volatile.lock().unmark((stream, connection, xid), &mut step.batch);
        }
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

        // The writes of an order-dependent transaction read the stored rows, so they cannot simply
        // be repeated on top of what an interrupted attempt has written.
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

        if self.keeps_wal() {
            self.wal.advance_end(applying.step)?;
        }
        Ok(())
    }

    /// Applies the transaction's writes to the table parts that `is_included` selects, except those
    /// that a later truncation in the transaction removes.
    pub(crate) fn apply_writes(
        &mut self,
        applying: &mut ApplyContext<'_>,
        present: &[(BranchId, StoredBranch)],
        is_included: &dyn Fn(&Self, TablePart) -> bool,
    ) -> Result {
        // `each_write` borrows this clone, which leaves `self` free for the closure to change.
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
            let mut truncated_later: Vec<TableId> = Vec::new();
            for (other_index, (other_id, other)) in &truncating {
                if *other_index > index && other_id.stream == id.stream {
                    truncated_later.extend(other.truncations.iter().map(|(table, _)| *table));
                }
            }

            let mut number = 0;
            shared.each_write(*id, branch.records, &mut |write| {
                let is_truncated_in_branch = branch
                    .truncations
                    .iter()
                    .any(|&(table, before)| table == write.table && number < before);
                let is_truncated = is_truncated_in_branch || truncated_later.contains(&write.table);
                number += 1;
                if is_truncated || !is_included(self, (write.table, id.stream)) {
                    return Ok(());
                }
                self.apply_write(applying, write)?;
                self.write_step_if_full(applying.step)
            })?;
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

                // A delete by content wrote its version under the key of the row that it chose, so
                // that version has to be searched for.
                if write.op.is_delete() && Key::is_content(write.key.0) {
                    self.undo_removals(step, time, id.stream, write)?;
                } else if !matches!(write.op, StoredOp::Truncate) {
                    let key = keys::version(write.table, write.key.0, time, id.stream);
                    step.batch.delete(Space::Versions, key);
                }
                self.write_step_if_full(step)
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
            let message = format!(
                "malformed batch: a decision at {position} is not between {min_position} and \
                 {}",
                batch.through
            );
            return Err(TabletError::Refused(message.into()));
        }

        // One log entry can have several decisions, so a position may repeat.
        min_position = *position;
    }

    if batch.through < batch.follows {
        let message = format!("malformed batch: it moves backward from {}", batch.follows);
        return Err(TabletError::Refused(message.into()));
    }
    Ok(())
}
