//! Applying decisions: provisional records become versions, or go.
//!
//! Versions are written in atomic steps of bounded size. A branch's records go in the step that writes its last version
//! or a later one, never before (a crash in between applies the branch again, to the same versions), and `heard` moves
//! in the last step of all, so nobody sees a part.

use crate::coordinator::{Applied, Decided, TableSwitch, Work};
use crate::limits::APPLY_BYTES;
use crate::mvcc::Truncation;
use crate::planted::{Bug, planted};
use crate::record::{BranchId, HybridTime, Key, ReplicaTabletId, TableId};
use crate::tablet::engine::parts::branch::StoredBranch;
use crate::tablet::engine::parts::copies::TablePart;
use crate::tablet::engine::parts::fill::FilledRow;
use crate::tablet::engine::parts::lookup::Lookup;
use crate::tablet::engine::parts::runs::missing;
use crate::tablet::engine::parts::schemas::MissingColumn;
use crate::tablet::engine::parts::step::{Applying, FillContext, Step};
use crate::tablet::engine::parts::wal::WalTransaction;
use crate::tablet::engine::parts::writers::WriteEffect;
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{
    AppliedThrough, ProvisionalRecord, Raw, StoredOp, StoredVersion, StoredWrite, decode, encode,
};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{ApplyBatch, Result, TabletError};
use std::sync::Arc;

impl<S: Store> TabletState<S> {
    pub(crate) fn apply(&mut self, mut batch: ApplyBatch) -> Result<Applied> {
        self.fencing.admit_decisions(&self.store, batch.owner)?;
        if batch.follows != self.heard.position {
            return Err(TabletError::HeardOther { heard: self.heard.position, follows: batch.follows });
        }
        check_positions(&batch)?;
        self.write_local_run()?;
        self.copies.await_parts(&batch.awaited);
        let applied = self.apply_some(&mut batch);
        self.copies.await_parts(&[]);
        applied.inspect_err(|_| {
            self.wal.rewind();
            self.partly_applied = None;
        })?;
        Ok(self.applied())
    }

    fn apply_some(&mut self, batch: &mut ApplyBatch) -> Result {
        // An owner that has just begun may say less than the last one did.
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
                    // It looks at notes that what came before it may have left.
                    self.finish(&mut step)?;
                    if self.keeps_wal() && self.changes_rows((*table, *stream), *switch, batch.one_writer) {
                        self.wal.recopy(&mut step)?;
                    }
                    self.switch(&mut step, *position, (*table, *stream), *switch)?;
                    // What comes after it is looked at in its light.
                    self.finish(&mut step)?;
                }
                Work::Commit { transaction, time, branches, tablets } => {
                    let applying =
                        Applying::new(&mut step, (*transaction, *time, *position), branches, batch.one_writer);
                    self.commit(applying, branches, tablets)?;
                }
                Work::Discard { .. } if planted(Bug::AbortedStays) => {}
                Work::Discard { branches } => {
                    for &branch in branches {
                        if let Some(records) = self.branches.get(branch).map(|branch| branch.records) {
                            self.forget(&mut step, branch, records)?;
                        }
                    }
                }
                Work::Left { stream, kept } => self.remove_stream(&mut step, *stream, kept)?,
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(&mut step)?;
            }
        }
        let safe_time = batch.safe.map_or(self.heard.safe_time, |safe| self.heard.safe_time.max(safe.time));
        let heard = AppliedThrough { position: batch.through, safe_time };
        if planted(Bug::HeardBeforeVersions) {
            let mut first = Step::default();
            first.batch.put(Space::Undecided, KeyKind::Applied.only(), encode(&heard)?);
            self.finish(&mut first)?;
        }
        step.batch.put(Space::Undecided, KeyKind::Applied.only(), encode(&heard)?);
        if self.keeps_wal() {
            if safe_time > self.heard.safe_time {
                self.wal.safe_time(&mut step, safe_time)?;
            }
            self.wal.trim(&mut step, &self.store, wal_before, self.needs_copy(), self.options.wal_bytes)?;
        }
        self.finish(&mut step)?;
        self.heard = heard;
        self.shared.heard.send_replace(heard.position);
        Ok(())
    }

    /// Whether readers see other rows from a switch on. Without a common clock a part is hidden before its first row.
    fn changes_rows(&self, (table, stream): TablePart, switch: TableSwitch, one_writer: bool) -> bool {
        match switch {
            TableSwitch::Begun { .. } => false,
            TableSwitch::Shown { .. } => true,
            TableSwitch::Hidden { .. } => !one_writer || self.shared.truncations().is_shown(table, stream),
        }
    }

    /// Whether the tablet's own WAL carries what a stream writes to a table: what readers here do not see, it does not.
    fn is_in_wal(&self, (table, stream): TablePart) -> bool {
        self.keeps_wal() && !self.shared.truncations().is_hidden(table, stream)
    }

    /// Deletes a branch's records and the chunks that they name.
    pub(crate) fn forget(&mut self, step: &mut Step, id: BranchId, records: u32) -> Result {
        let branch = self.branches.get(id);
        let (adopts, rolled_back) = branch.map_or((true, false), |branch| (branch.adopts, branch.rolled_back));
        // What stands in a run goes with the step.
        let first_alone = u32::from(self.shared.runs().has(id));
        for number in first_alone..records {
            let key = keys::provisional(id, number);
            // Only a record that adopts chunks says what else goes: where there is none, nothing need be read.
            let value = if adopts { Some(self.store.get(Space::Undecided, &key)?.ok_or_else(missing)?) } else { None };
            if let Some(value) = value
                && let ProvisionalRecord::Adopted { connection, xid, chunks } =
                    decode("a provisional record", value.as_ref())?
            {
                for chunk in chunks {
                    step.batch.delete(Space::Undecided, keys::chunk(id.stream, connection, xid, chunk));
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

    /// Turns a transaction's branches into versions. A branch that is gone was applied before.
    fn commit(&mut self, mut applying: Applying<'_>, branches: &[BranchId], tablets: &[ReplicaTabletId]) -> Result {
        let here = self.branches.among(branches);
        if here.is_empty() {
            return Ok(());
        }
        if here.iter().any(|(_, branch)| branch.looks_back) {
            applying.filling = Some(FillContext::default());
            self.undo_part(applying.step, applying.time, &here)?;
            self.finish(applying.step)?;
            applying.step.part_of = here.iter().map(|(id, _)| *id).collect();
        }
        self.each_kept_write(&mut applying, &here, &|_, _| true)?;
        if planted(Bug::RecordsDeletedFirst) {
            let versions = std::mem::take(applying.step);
            for (id, branch) in &here {
                self.forget(applying.step, *id, branch.records)?;
            }
            self.finish(applying.step)?;
            *applying.step = versions;
            return self.finish(applying.step);
        }
        if self.keeps_wal() {
            self.wal.commit(applying.step, WalTransaction::Decided(applying.transaction), applying.time, tablets)?;
            if applying.is_late {
                self.wal_remove_late(&mut applying, &here)?;
            }
        }
        // All of them in one step, with the end of the tablet's own WAL.
        applying.step.part_of.clear();
        for (id, branch) in &here {
            if applying.filling.is_some() {
                applying.step.batch.delete(Space::Undecided, keys::partly_applied(*id));
            }
            self.forget(applying.step, *id, branch.records)?;
        }
        if self.keeps_wal() { self.wal.end(applying.step) } else { Ok(()) }
    }

    /// Applies every write of a transaction that is `wanted`, but for those which a truncation after them takes back.
    pub(crate) fn each_kept_write(
        &mut self,
        applying: &mut Applying<'_>,
        here: &[(BranchId, StoredBranch)],
        wanted: &dyn Fn(&Self, TablePart) -> bool,
    ) -> Result {
        let shared = Arc::clone(&self.shared);
        let truncating: Vec<_> =
            here.iter().enumerate().filter(|(_, (_, branch))| !branch.truncations.is_empty()).collect();
        for (place, (id, branch)) in here.iter().enumerate() {
            applying.branch = *id;
            // What a truncation of the same transaction and stream empties: up to it in this branch, all before it.
            let later = truncating.iter().filter(|(at, (other, _))| *at > place && other.stream == id.stream);
            let emptied_later: Vec<TableId> =
                later.flat_map(|(_, (_, branch))| branch.truncations.iter().map(|(table, _)| *table)).collect();
            let mut number = 0;
            shared.each_write(*id, branch.records, &mut |write| {
                let emptied = emptied_later.contains(&write.table)
                    || branch.truncations.iter().any(|&(table, before)| table == write.table && number < before);
                number += 1;
                if emptied || !wanted(self, (write.table, id.stream)) {
                    return Ok(());
                }
                self.apply_write(applying, write)?;
                if applying.step.batch.bytes >= APPLY_BYTES { self.finish(applying.step) } else { Ok(()) }
            })?;
        }
        Ok(())
    }

    fn apply_write(&mut self, applying: &mut Applying<'_>, write: &StoredWrite<'_>) -> Result {
        let stream = applying.branch.stream;
        applying.number = self.number_beside_copy(write.table, applying.branch);
        if applying.noted && (write.op.deletes() || matches!(write.op, StoredOp::Put(_) | StoredOp::Insert(_))) {
            // What the transaction wrote of the row before waits for nothing any more.
            let note = keys::unfilled(write.table, stream, applying.time, write.key.0);
            applying.step.batch.delete(Space::Undecided, note);
            if let (Some(filling), StoredOp::Put(_) | StoredOp::Insert(_)) = (&mut applying.filling, write.op) {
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
            self.finish(applying.step)?;
            self.remember_deleted(applying, write)?;
        }
        self.write_version(applying, write, row)
    }

    /// The row of a write that leaves cells unchanged; `None` where it comes with a copy.
    fn fill_applied(&mut self, applying: &mut Applying<'_>, write: &StoredWrite<'_>) -> Result<Option<Vec<u8>>> {
        let (stream, time) = (applying.branch.stream, applying.time);
        if self.lookup().is_in_copy((write.table, stream), (time, applying.number)) {
            return Ok(None);
        }
        // What it is filled from may stand in the step that is not written yet.
        self.finish(applying.step)?;
        // With a common clock no copy comes by itself.
        let lacking = if applying.one_writer { MissingColumn::Copied } else { MissingColumn::Refused };
        if !applying.one_writer
            && let Some(row) = self.lookup().fill_from_other_stream(time, stream, write)?
        {
            return Ok(Some(row));
        }
        let found = self.lookup().fill_for_readers(lacking, time, applying.filling.as_ref(), stream, write)?;
        if found.as_ref().is_none_or(|found| !found.settled) {
            applying.noted = true;
            let filled_from = found.as_ref().map_or(time, |found| found.from);
            self.note_unfilled(applying, filled_from, write)?;
        }
        if let (Some(filling), Some(FilledRow { settled: true, .. })) = (&mut applying.filling, &found) {
            // Another row had the key before, within the transaction.
            filling.waiting.remove(&(stream, write.table, write.key.0.to_vec()));
        }
        Ok(found.map(|found| found.row))
    }

    fn apply_truncation(&mut self, applying: &mut Applying<'_>, write: &StoredWrite<'_>) -> Result {
        let &mut Applying { time, position, number, branch: BranchId { stream, .. }, .. } = applying;
        let truncation = Truncation { time, position, number };
        self.writers.forget(&mut applying.step.batch, stream, |(table, _)| *table == write.table);
        if self.is_in_wal((write.table, stream)) {
            self.wal_truncate(applying, write, truncation)?;
        }
        let value = if number == 0 { Vec::new() } else { encode(&number)? };
        applying.step.batch.put(Space::Undecided, keys::truncation(write.table, stream, truncation), value);
        applying.step.truncations.push((write.table, stream, truncation));
        Ok(())
    }

    /// A row becomes a version, or its delete does.
    fn write_version(&mut self, applying: &mut Applying<'_>, write: &StoredWrite<'_>, row: Option<Raw<'_>>) -> Result {
        let &mut Applying { transaction, time, position, number, several_streams, one_writer, .. } = applying;
        let stream = applying.branch.stream;
        let (several_writers, is_news) =
            if one_writer { self.writers.note(&mut applying.step.batch, write.table, stream) } else { (false, false) };
        if several_writers && is_news {
            // Nobody has looked at what the other stream wrote in this step.
            self.finish(applying.step)?;
        }
        let verdict = if several_writers {
            let lookup = Lookup::new(&self.shared, &self.copies, &self.schemas);
            self.writers.judge(&lookup, applying, write, row.is_none())?
        } else {
            WriteEffect::Counts
        };
        if self.lookup().is_in_copy((write.table, stream), (time, number)) {
            // Its row is among the copied ones, or gone there.
            if matches!(verdict, WriteEffect::Beside(_)) {
                return Ok(());
            }
            if several_writers && row.is_some() {
                self.stand_in_copy(applying, stream, write)?;
            }
        } else {
            let key = keys::version(write.table, write.key.0, time, stream);
            applying.step.batch.put(Space::Versions, key, encode(&StoredVersion { position, row, number })?);
            self.collection.count_version();
            if one_writer && row.is_none() {
                self.keep_in_copies(applying, write)?;
            }
        }
        if let WriteEffect::Beside(other) = verdict {
            return self.put_anew(applying, other, write);
        }
        if !self.is_in_wal((write.table, stream)) {
            return Ok(());
        }
        applying.is_late |= !one_writer && row.is_some() && self.is_emptied_above(applying, write);
        if several_streams && row.is_none() {
            self.finish(applying.step)?;
            if self.is_beaten(time, stream, write)? {
                return Ok(());
            }
        }
        self.wal.write(applying.step, &self.schemas, WalTransaction::Decided(transaction), write, row)
    }

    fn remember_deleted(&self, applying: &mut Applying<'_>, write: &StoredWrite<'_>) -> Result {
        let stream = applying.branch.stream;
        let key = keys::version(write.table, write.key.0, applying.time, stream);
        let (Some(filling), Some(value)) = (&mut applying.filling, self.store.get(Space::Versions, &key)?) else {
            return Ok(());
        };
        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        if let Some(row) = version.row {
            filling.deleted.insert((stream, write.table, write.key.0.to_vec()), row.0.to_vec());
        }
        Ok(())
    }

    /// Takes back what a crash left of a transaction that looks back: those versions could be taken for earlier writes of
    /// the transaction.
    fn undo_part(&mut self, step: &mut Step, time: HybridTime, branches: &[(BranchId, StoredBranch)]) -> Result {
        let mut partly = Vec::new();
        for (id, branch) in branches {
            if self.store.get(Space::Undecided, &keys::partly_applied(*id))?.is_some() {
                partly.push((*id, branch.clone()));
            }
        }
        self.undo_writes(step, time, &partly, &|_, _| true)
    }

    /// Takes back every version of these branches of what is `wanted`.
    pub(crate) fn undo_writes(
        &mut self,
        step: &mut Step,
        time: HybridTime,
        branches: &[(BranchId, StoredBranch)],
        wanted: &dyn Fn(&Self, TablePart) -> bool,
    ) -> Result {
        let shared = Arc::clone(&self.shared);
        for (id, branch) in branches {
            shared.each_write(*id, branch.records, &mut |write| {
                if !wanted(self, (write.table, id.stream)) {
                    return Ok(());
                }
                if write.op.deletes() && Key::is_content(write.key.0) {
                    self.undo_removals(step, time, id.stream, write)?;
                } else if !matches!(write.op, StoredOp::Truncate) {
                    let key = keys::version(write.table, write.key.0, time, id.stream);
                    step.batch.delete(Space::Versions, key);
                }
                if step.batch.bytes >= APPLY_BYTES { self.finish(step) } else { Ok(()) }
            })?;
        }
        self.finish(step)
    }
}

/// Refuses work outside of what the batch says it covers.
fn check_positions(batch: &ApplyBatch) -> Result {
    let mut before = batch.follows.next();
    for Decided { position, .. } in &batch.work {
        if *position < before || *position > batch.through {
            return Err(TabletError::Refused(
                format!("malformed batch: a decision at {position} between {before} and {}", batch.through).into(),
            ));
        }
        before = *position;
    }
    if batch.through < batch.follows {
        return Err(TabletError::Refused(format!("malformed batch: it moves from {} back", batch.follows).into()));
    }
    Ok(())
}
