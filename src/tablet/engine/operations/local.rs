//! Tables of one's own: their provisional records, and what the log says of them.

use crate::coordinator::{Decided, LocalItem, Work};
use crate::planted::{Bug, planted};
use crate::record::{
    HybridTime, LocalBatch, LocalHorizon, LocalTransactionId, LocalWrite, LogPosition, OpId, ReplicaTabletId,
    SourceTabletId, TableId,
};
use crate::tablet::engine::parts::keyspace::put_one;
use crate::tablet::engine::parts::row_cache::RowVersion;
use crate::tablet::engine::parts::runs::missing;
use crate::tablet::engine::parts::step::{Step, WalPosition};
use crate::tablet::engine::parts::wal::WalTransaction;
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{ProvisionalRecord, Raw, StoredOp, StoredVersion, StoredWrite, encode};
use crate::tablet::store::{Space, Store, StoreBatch};
use crate::tablet::{ApplyBatch, Result, TabletError, keys};

/// A large transaction that is being applied, a record with each call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartlyApplied {
    records: u32,
    /// Where the WAL ended before it.
    pub(crate) wal_before: WalPosition,
}

/// The decision on a transaction, as far as it concerns one tablet.
#[derive(Clone, Copy)]
struct LocalCommit {
    transaction: LocalTransactionId,
    position: LogPosition,
    time: HybridTime,
    records: u32,
}

impl<S: Store> TabletState<S> {
    pub(crate) fn store_local(&mut self, LocalBatch { transaction, follows, last, writes }: LocalBatch) -> Result {
        self.fencing.admit_decisions(&self.store, transaction.node)?;
        if transaction < self.local.horizon.ended_below {
            return Err(TabletError::Refused("the transaction has ended".into()));
        }
        let id = transaction.branch();
        let held = self.branches.get(id).map_or(0, |branch| branch.records);
        if held > follows {
            return Ok(());
        }
        if held < follows && !planted(Bug::LostRecordsUnnoticed) {
            return Err(TabletError::ChunksLost(format!(
                "it has {held} of the transaction's {follows} earlier records"
            )));
        }
        let stored: Vec<_> = writes.iter().map(stored_write).collect();
        let (writes, record) = (stored.len() as u64, ProvisionalRecord::Writes(stored));
        let may_share = last && follows == 0 && self.shared.runs().are_below(id);
        let bytes = match if may_share { self.local_run.take(id.opened, &record)? } else { None } {
            Some(bytes) => bytes,
            None => {
                let value = encode(&record)?;
                let bytes = value.len() as u64;
                put_one(&self.store, keys::provisional(id, held), value).map(|()| bytes)?
            }
        };
        self.branches.change(id, |branch| {
            (branch.records, branch.writes, branch.bytes) = (held + 1, branch.writes + writes, branch.bytes + bytes);
            Ok(())
        })
    }

    /// Stores the small records that have gathered. They wait for one barrier, so they may share a key.
    pub(crate) fn write_local_run(&mut self) -> Result {
        if self.local_run.is_empty() {
            return Ok(());
        }
        let mut changes = StoreBatch::default();
        let new_runs = std::mem::take(&mut self.local_run).write(SourceTabletId::LOCAL, &mut changes)?;
        self.write_with_runs(changes, new_runs)
    }

    fn commit_here(&self, Decided { position, work }: &Decided) -> Option<LocalCommit> {
        let Work::Local(LocalItem::Committed { transaction, time, records }) = work else { return None };
        let (_, records) = records.iter().find(|(tablet, _)| Some(*tablet) == self.fencing.tablet())?;
        Some(LocalCommit { transaction: *transaction, position: *position, time: *time, records: *records })
    }

    /// Keeps a call short: cuts the batch off before a large transaction, or applies one record of the one that it begins with.
    /// Whether that is all for this call.
    pub(crate) fn apply_large_local(&mut self, batch: &mut ApplyBatch) -> Result<bool> {
        let is_large = |commit: &LocalCommit| commit.records > 1 && commit.time > self.local_applied;
        let commits = batch.work.iter().enumerate().filter_map(|(place, work)| Some((place, self.commit_here(work)?)));
        let mut large = commits.filter(|(_, commit)| is_large(commit));
        let first = large.next();
        let later = first.filter(|(place, _)| *place > 0).or_else(|| large.next());
        if let Some((place, commit)) = later.filter(|(place, commit)| batch.work[place - 1].position < commit.position)
        {
            batch.work.truncate(place);
            (batch.through, batch.safe) = (LogPosition(commit.position.0 - 1), None);
        }
        let Some((0, commit)) = first else { return Ok(false) };
        let part = self.partly_applied.unwrap_or(PartlyApplied { records: 0, wal_before: self.wal.at() });
        if part.records + 1 >= commit.records || !self.holds(commit) {
            return Ok(false);
        }
        let mut step = Step::default();
        self.apply_local_record(&mut step, commit, part.records)?;
        self.finish(&mut step)?;
        self.partly_applied = Some(PartlyApplied { records: part.records + 1, ..part });
        Ok(true)
    }

    fn holds(&self, commit: LocalCommit) -> bool {
        self.branches.get(commit.transaction.branch()).is_some_and(|branch| branch.records == commit.records)
    }

    pub(crate) fn apply_local(&mut self, step: &mut Step, decided: &Decided, item: &LocalItem) -> Result {
        match item {
            LocalItem::Created(table) => self.schemas.learn(&self.store, &[table.schema()]),
            LocalItem::Horizon(horizon) => self.apply_horizon(step, *horizon),
            // A crash came between its step and the one that says how far the log is heard.
            LocalItem::Dropped { time, .. } | LocalItem::Committed { time, .. } if *time <= self.local_applied => {
                Ok(())
            }
            LocalItem::Dropped { table, time, tablets } => self.apply_drop(step, *table, *time, tablets),
            LocalItem::Committed { records, .. } => match self.commit_here(decided) {
                Some(commit) => self.apply_commit(step, commit, records),
                None => Ok(()),
            },
        }
    }

    fn apply_commit(&mut self, step: &mut Step, commit: LocalCommit, all: &[(ReplicaTabletId, u32)]) -> Result {
        if !self.holds(commit) {
            return Err(TabletError::Refused(format!(
                "it lacks provisional records of the local transaction that committed at {}: it lost acknowledged writes; bring \
                 its newest folder back",
                commit.time
            ).into()));
        }
        let done = self.partly_applied.take().map_or(0, |part| part.records);
        (done..commit.records).try_for_each(|number| self.apply_local_record(step, commit, number))?;
        self.forget(step, commit.transaction.branch(), commit.records)?;
        self.end_local(step, commit.time, all.iter().map(|(tablet, _)| *tablet))
    }

    fn apply_local_record(&mut self, step: &mut Step, commit: LocalCommit, number: u32) -> Result {
        let LocalCommit { transaction, position, time, .. } = commit;
        let record = self.shared.record(transaction.branch(), number)?.ok_or_else(missing)?;
        let ProvisionalRecord::Writes(writes) = record.read()? else { return Err(missing()) };
        for write in &writes {
            let (StoredOp::Put(row) | StoredOp::Remove(row)) = write.op else { return Err(missing()) };
            let version = StoredVersion { position, row: (!write.op.deletes()).then_some(row), number: 0 };
            let key = keys::version(write.table, write.key.0, time, SourceTabletId::LOCAL);
            step.batch.put(Space::Versions, key, encode(&version)?);
            let cached = RowVersion { time, row: version.row.map_or(&[][..], |row| row.0).into() };
            step.local_rows.push(((write.table, write.key.0.into()), cached));
            self.local.count_version();
            if self.keeps_wal() {
                self.wal.write(step, &self.schemas, WalTransaction::Local(time), write, Some(row))?;
            }
        }
        Ok(())
    }

    fn apply_drop(&mut self, step: &mut Step, table: TableId, time: HybridTime, tablets: &[ReplicaTabletId]) -> Result {
        self.local.hear_drop(&mut step.batch, table, time)?;
        if self.keeps_wal() {
            let truncate = StoredWrite { table, key: Raw(&[]), op: StoredOp::Truncate };
            self.wal.write(step, &self.schemas, WalTransaction::Local(time), &truncate, None)?;
        }
        self.end_local(step, time, tablets.iter().copied())
    }

    /// What happened at this time is whole once the step is written.
    fn end_local(
        &mut self,
        step: &mut Step,
        time: HybridTime,
        tablets: impl Iterator<Item = ReplicaTabletId>,
    ) -> Result {
        step.local_applied = Some(time);
        if !self.keeps_wal() {
            return Ok(());
        }
        self.wal.commit(step, WalTransaction::Local(time), time, &tablets.collect::<Vec<_>>())?;
        self.wal.end(step)
    }

    fn apply_horizon(&mut self, step: &mut Step, horizon: LocalHorizon) -> Result {
        // Those that committed before it leave with their step.
        self.finish(step)?;
        let below = horizon.ended_below.branch().opened;
        let held = self.branches.up_to(SourceTabletId::LOCAL, OpId::MAX).take_while(|id| id.opened < below);
        for id in held.filter(|_| !planted(Bug::EndedRecordsStay)).collect::<Vec<_>>() {
            let records = self.branches.get(id).map_or(0, |branch| branch.records);
            self.forget(step, id, records)?;
        }
        self.local.hear_horizon(&self.shared, &mut step.batch, horizon)
    }
}

fn stored_write(write: &LocalWrite) -> StoredWrite<'_> {
    let op = if write.deletes { StoredOp::Remove(Raw(&write.row)) } else { StoredOp::Put(Raw(&write.row)) };
    StoredWrite { table: write.table, key: Raw(&write.key), op }
}
