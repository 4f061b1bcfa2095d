//! Storing the provisional records of many small branches under one key.
//!
//! Most transactions are small, and are decided shortly after they arrive. With individual keys,
//! their records would cost a write, a read and a delete per transaction and tablet, which is more
//! than the resulting versions cost. So the records of the small branches that start in one batch
//! are stored as one value, a **run**. A run is deleted with its last branch. Until then, a small
//! companion key lists the remaining branches, so that a crash restores no decided one. The newest
//! runs are also cached in memory.
//!
//! A branch that waits for a long time would keep its entire run on disk. So a run that is evicted
//! from memory with few branches remaining is *dissolved*: those branches get individual keys, and
//! the run is deleted.

use super::keyspace::{branch_of, scan};
use crate::format::{ProvisionalRecord, Raw, StoredRun, StoredWrite, decode, encode};
use crate::keys::{self, KeyKind};
use crate::limits::{RUN_BYTES, RUN_RECORD_BYTES_MAX};
use crate::store::{Space, Store, StoreBatch};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use untorn_api::tablet::{Result, TabletError};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{BranchId, OpId, SourceTabletId};

/// How many deleted runs may linger in the eviction queue before it is cleaned up.
const IN_MEMORY_SLACK: usize = 64;

/// A provisional record in its stored form.
pub(crate) enum StoredRecord<T> {
    /// Stored under its own key.
    Standalone(T),
    /// A slice of a run's records, which has no envelope of its own.
    InRun(Bytes),
}

impl<T: AsRef<[u8]>> StoredRecord<T> {
    pub(crate) fn read(&self) -> Result<ProvisionalRecord<'_>> {
        match self {
            Self::Standalone(value) => decode("a provisional record", value.as_ref()),
            Self::InRun(bytes) => ProvisionalRecord::decode_from_run(bytes),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Standalone(value) => value.as_ref().len(),
            Self::InRun(bytes) => bytes.len(),
        }
    }
}

/// The branches that remain in a run, one bit each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RemainingBranches(Vec<u8>);

impl RemainingBranches {
    fn all(branches: usize) -> Self {
        let mut bits = Self(vec![0; branches.div_ceil(8)]);
        for index in 0..branches {
            bits.0[index / 8] |= 1 << (index % 8);
        }
        bits
    }

    fn has(&self, index: usize) -> bool {
        self.0.get(index / 8).is_some_and(|bits| bits & (1 << (index % 8)) != 0)
    }

    fn remove(&mut self, index: usize) {
        if let Some(bits) = self.0.get_mut(index / 8) {
            *bits &= !(1 << (index % 8));
        }
    }

    fn is_empty(&self) -> bool {
        self.0.iter().all(|bits| *bits == 0)
    }
}

/// The in-memory state of one run.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// For each branch, the position at which it opened and the end offset of its record. Both are
    /// ascending.
    branches: Vec<(OpId, u32)>,
    remaining: RemainingBranches,
    /// The records, while they are cached in memory.
    records: Option<Bytes>,
}

impl Run {
    fn index_of(&self, opened: OpId) -> Option<usize> {
        self.branches.binary_search_by_key(&opened, |(opened, _)| *opened).ok()
    }

    /// Returns the byte range of a branch's record.
    fn record(&self, index: usize) -> Range<usize> {
        let end = |index: usize| self.branches.get(index).map_or(0, |(_, end)| *end as usize);
        let start = if index == 0 { 0 } else { end(index - 1) };
        start..end(index)
    }

    fn bytes(&self) -> usize {
        self.branches.last().map_or(0, |(_, end)| *end as usize)
    }

    /// Returns the opening position and the record's byte range for each remaining branch.
    fn remaining(&self) -> impl Iterator<Item = (OpId, Range<usize>)> {
        let opened = self.branches.iter().map(|(opened, _)| *opened).enumerate();
        opened
            .filter(|(index, _)| self.remaining.has(*index))
            .map(|(place, opened)| (opened, self.record(place)))
    }
}

/// A tablet's runs, each keyed by its last branch. The runs of one stream do not overlap, so only
/// the first run at or after a branch can contain it.
#[derive(Default, Debug)]
pub(crate) struct Runs {
    runs: BTreeMap<BranchId, Run>,
    /// Branches with more than one record.
    continued: BTreeSet<BranchId>,
    /// The eviction queue: the runs cached in memory, oldest first. It may still list deleted runs.
    in_memory: VecDeque<BranchId>,
    bytes_in_memory: usize,
}

impl Runs {
    /// Returns the ID of the run that has a branch's first record, the run, and the branch's index
    /// in it.
    ///
    /// A branch that was removed from its run is not found. If it reappears with other writes,
    /// those have their own key.
    fn find(&self, branch: BranchId) -> Option<(BranchId, &Run, usize)> {
        let (&id, run) =
            self.runs.range(branch..).next().filter(|(id, _)| id.stream == branch.stream)?;
        let index = run.index_of(branch.opened).filter(|place| run.remaining.has(*place))?;
        Some((id, run, index))
    }

    /// Whether a branch's first record is in a run.
    pub(crate) fn has(&self, branch: BranchId) -> bool {
        self.find(branch).is_some()
    }

    /// Returns the size of a branch that has only one record, if that is in memory.
    pub(crate) fn size_in_memory(&self, branch: BranchId) -> Option<usize> {
        let (_, run, index) = self.find(branch)?;
        if run.records.is_none() || self.is_continued(branch) {
            return None;
        }
        Some(run.record(index).len())
    }

    /// Whether a run that starts with this branch would overlap no other run.
    pub(crate) fn can_start_at(&self, branch: BranchId) -> bool {
        self.runs.range(branch..).next().is_none_or(|(id, _)| id.stream != branch.stream)
    }

    /// Whether a branch has more than one record.
    pub(crate) fn is_continued(&self, branch: BranchId) -> bool {
        self.continued.contains(&branch)
    }

    /// Records that a branch has more than one record.
    pub(crate) fn mark_continued(&mut self, branch: BranchId) {
        self.continued.insert(branch);
    }

    /// Caches the records of a run that was read from the store.
    fn keep_in_memory(&mut self, id: BranchId, records: Bytes, max_bytes: usize) {
        // The lock was released during the read, so the run may be deleted or cached by now.
        let Some(run) = self.runs.get_mut(&id).filter(|run| run.records.is_none()) else { return };
        self.bytes_in_memory += records.len();
        run.records = Some(records);
        self.in_memory.push_back(id);
        // `evict` enforces the limit only when records are written. This looser limit bounds the
        // cache when many runs are read without any write, as may happen after a restart.
        while self.bytes_in_memory > 2 * max_bytes {
            if self.evict_oldest().is_none() {
                break;
            }
        }
    }

    /// Evicts the oldest cached run, and returns its records.
    fn evict_oldest(&mut self) -> Option<(BranchId, Bytes)> {
        while let Some(id) = self.in_memory.pop_front() {
            if let Some(records) = self.runs.get_mut(&id).and_then(|run| run.records.take()) {
                self.bytes_in_memory -= records.len();
                return Some((id, records));
            }
        }
        None
    }

    fn remove(&mut self, id: BranchId) {
        if let Some(Run { records: Some(records), .. }) = self.runs.remove(&id) {
            self.bytes_in_memory -= records.len();
        }
    }

    /// Recovers the runs from disk, and calls `visit` for each remaining branch's record in them.
    pub(crate) fn recover<S: Store>(
        store: &S,
        visit: &mut dyn FnMut(BranchId, &ProvisionalRecord<'_>, usize) -> Result,
    ) -> Result<Self> {
        let mut runs = Self::default();
        let damaged = || TabletError::Poisoned("a run of provisional records is corrupt".into());
        for entry in scan(store, KeyKind::Run) {
            let (key, value) = entry?;
            let id = branch_of(key.as_ref()).ok_or_else(damaged)?;
            let StoredRun { branches, records } =
                decode("a run of provisional records", value.as_ref())?;
            let remaining = match store.get(Space::Undecided, &keys::run_remaining(id))? {
                Some(stored) => {
                    RemainingBranches(decode("a run's remaining branches", stored.as_ref())?)
                }
                // The companion key is written only when the first branch is removed.
                None => RemainingBranches::all(branches.len()),
            };
            let run = Run { branches, remaining, records: None };
            for (opened, record) in run.remaining() {
                let bytes = records.0.get(record).ok_or_else(damaged)?;
                visit(
                    BranchId { opened, ..id },
                    &ProvisionalRecord::decode_from_run(bytes)?,
                    bytes.len(),
                )?;
            }
            runs.runs.insert(id, run);
        }
        Ok(runs)
    }

    /// Evicts the oldest runs until at most `max_bytes` are cached. Runs with little remaining data
    /// are dissolved and returned: pass them to [`Runs::written`] once `changes` is stored.
    pub(crate) fn evict(
        &mut self,
        max_bytes: usize,
        changes: &mut StoreBatch,
    ) -> Result<Vec<BranchId>> {
        let mut dissolved = Vec::new();
        while self.bytes_in_memory > max_bytes
            && let Some((id, records)) = self.evict_oldest()
        {
            let Some(run) = self.runs.get(&id) else { continue };
            let remaining_bytes: usize = run.remaining().map(|(_, record)| record.len()).sum();
            let is_mostly_decided = 4 * remaining_bytes < run.bytes();
            if !is_mostly_decided {
                continue;
            }
            // A concurrent reader may see only a part of this batch, and looks for the individual
            // keys if the run is missing. They sort before the run's key, so they are written
            // before the run is deleted.
            for (opened, record) in run.remaining() {
                let record =
                    ProvisionalRecord::decode_from_run(records.get(record).unwrap_or_default())?;
                let standalone_key = keys::provisional(BranchId { opened, ..id }, 0);
                changes.put(Space::Undecided, standalone_key, encode(&record)?);
            }
            delete_run(changes, id);
            dissolved.push(id);
        }
        Ok(dissolved)
    }

    /// Updates the state after a batch that added and dissolved these runs has been stored.
    pub(crate) fn written(&mut self, new: Vec<(BranchId, Run)>, dissolved: Vec<BranchId>) {
        // A reader may have cached a dissolved run again.
        for id in dissolved {
            self.remove(id);
        }
        for (id, run) in new {
            self.bytes_in_memory += run.bytes();
            self.in_memory.push_back(id);
            self.runs.insert(id, run);
        }
    }

    /// Adds the removal of these branches to the batch. Returns what remains of their runs, for
    /// [`Runs::finish_removal`].
    pub(crate) fn prepare_removal(
        &self,
        removed: &[BranchId],
        batch: &mut StoreBatch,
    ) -> Result<BTreeMap<BranchId, RemainingBranches>> {
        // The changes are made to copies. The runs in memory change only once the batch is stored.
        let mut touched = BTreeMap::new();
        for (id, run, index) in removed.iter().filter_map(|branch| self.find(*branch)) {
            touched.entry(id).or_insert_with(|| run.remaining.clone()).remove(index);
        }

        for (id, remaining) in &touched {
            if remaining.is_empty() {
                delete_run(batch, *id);
                continue;
            }
            if planted(Bug::DecidedRecordsReappear) {
                continue;
            }
            batch.put(Space::Undecided, keys::run_remaining(*id), encode(&remaining.0)?);
        }
        Ok(touched)
    }

    /// Updates the state after the removal of these branches has been stored.
    pub(crate) fn finish_removal(
        &mut self,
        touched: BTreeMap<BranchId, RemainingBranches>,
        removed: &[BranchId],
    ) {
        for branch in removed {
            self.continued.remove(branch);
        }

        for (id, remaining) in touched {
            if remaining.is_empty() {
                self.remove(id);
            } else if let Some(run) = self.runs.get_mut(&id) {
                run.remaining = remaining;
            }
        }

        // Clear the eviction queue of runs that were deleted before they were evicted.
        if self.in_memory.len() > 2 * self.runs.len() + IN_MEMORY_SLACK {
            self.in_memory.retain(|id| self.runs.contains_key(id));
        }
    }
}

/// Collects the records of one batch that will be stored in runs.
#[derive(Default)]
pub(crate) struct RunBuilder {
    /// For each branch, the position at which it opened and its byte range in `records`.
    branches: Vec<(OpId, Range<usize>)>,
    records: Vec<u8>,
}

impl RunBuilder {
    pub(crate) fn is_empty(&self) -> bool {
        self.branches.is_empty()
    }

    /// Adds the record of a branch that starts in this batch, if it is small. Returns its size if
    /// it was added.
    pub(crate) fn try_add(
        &mut self,
        opened: OpId,
        record: &ProvisionalRecord<'_>,
    ) -> Result<Option<u64>> {
        let (ProvisionalRecord::Writes(writes) | ProvisionalRecord::WithXid(_, writes)) = record
        else {
            return Ok(None);
        };
        if writes.iter().map(StoredWrite::bytes).sum::<usize>() > RUN_RECORD_BYTES_MAX {
            return Ok(None);
        }
        let begin = self.records.len();
        record.append_to_run(&mut self.records)?;
        self.branches.push((opened, begin..self.records.len()));
        Ok(Some((self.records.len() - begin) as u64))
    }

    /// Adds the runs to `changes`. Pass the result to [`Runs::written`] once they are stored.
    pub(crate) fn write(
        mut self,
        stream: SourceTabletId,
        changes: &mut StoreBatch,
    ) -> Result<Vec<(BranchId, Run)>> {
        // The branches were added in the order in which their transactions ended, but runs are
        // searched by the position at which a branch opened.
        self.branches.sort_unstable_by_key(|(opened, _)| *opened);
        let mut runs = Vec::new();
        let last = self.branches.last().map(|(opened, _)| *opened);
        let mut branches = Vec::new();
        let mut records = Vec::new();
        for (opened, record) in self.branches {
            records.extend_from_slice(&self.records[record]);
            branches.push((opened, records.len() as u32));
            let ends_run = records.len() >= RUN_BYTES || Some(opened) == last;
            if !ends_run {
                continue;
            }

            let id = BranchId { stream, opened };
            let stored =
                StoredRun { branches: std::mem::take(&mut branches), records: Raw(&records) };
            changes.put(Space::Undecided, keys::run(id), encode(&stored)?);
            let StoredRun { mut branches, .. } = stored;
            branches.shrink_to_fit();
            let remaining = RemainingBranches::all(branches.len());
            runs.push((
                id,
                Run { branches, remaining, records: Some(std::mem::take(&mut records).into()) },
            ));
        }
        Ok(runs)
    }
}

/// Returns a branch's first record, if it is in a run. The lock is not held while the store is
/// read.
pub(crate) fn record_in_run<S: Store>(
    runs: &Mutex<Runs>,
    store: &S,
    branch: BranchId,
) -> Result<Option<Bytes>> {
    let (id, record) = match runs.lock().find(branch) {
        Some((id, run, index)) => match &run.records {
            Some(records) => return Ok(Some(records.slice(run.record(index)))),
            None => (id, run.record(index)),
        },
        None => return Ok(None),
    };

    // If the run has been dissolved meanwhile, the record has its own key.
    let Some(value) = store.get(Space::Undecided, &keys::run(id))? else { return Ok(None) };
    let stored: StoredRun<'_> = decode("a run of provisional records", value.as_ref())?;
    let records = Bytes::copy_from_slice(stored.records.0);
    if records.len() < record.end {
        return Err(TabletError::Poisoned("a run of provisional records is too short".into()));
    }

    // Neighboring branches are usually decided together, so the whole run is cached.
    runs.lock().keep_in_memory(id, records.clone(), store.run_bytes_in_memory());
    Ok(Some(records.slice(record)))
}

pub(crate) fn missing_record() -> TabletError {
    TabletError::Poisoned("a provisional record is missing".into())
}

fn delete_run(batch: &mut StoreBatch, id: BranchId) {
    batch.delete(Space::Undecided, keys::run(id));
    batch.delete(Space::Undecided, keys::run_remaining(id));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use crate::engine::crash_tests::{S1, TABLE, batch, running, schema};
    use crate::memory::MemoryStore;
    use crate::store::Read;
    use untorn_api::tablet::{
        ApplyBatch, BranchWrites, ProvisionalBatch, ReadRequest, TabletLeader,
    };
    use untorn_core::coordinator::{Decided, ReadPoint, Work};
    use untorn_core::record::{
        Cell, Epoch, HybridTime, Key, LogPosition, ReplicaTabletId, Row, TransactionId, Write,
        WriteOp,
    };

    fn opened(term: u64, index: u64) -> BranchId {
        BranchId { stream: S1, opened: OpId::new(term, index) }
    }

    /// Returns a batch of branches that each put one row.
    fn branches(term: u64, count: u64) -> ProvisionalBatch {
        let branch = |index: u64| {
            let name = format!("{term}-{index}");
            let key = Key::from_columns([name.as_bytes()]);
            let cells = vec![Cell::Text(name.into()), Cell::Null];
            let op = WriteOp::Put {
                row: Row { schema_version: 1, cells }.into(),
                fill_from: None,
                is_insert: false,
            };
            let writes = vec![Write { at: OpId::new(term, index), table: TABLE, key, op }];
            BranchWrites { branch: opened(term, index), xid: 0, writes, adopt: None }
        };
        // The branches are deliberately out of order, and must still be found.
        let branches = (1..=count).rev().map(branch).collect();
        ProvisionalBatch { branches, schemas: vec![schema()], ..batch(S1, term, Vec::new(), None) }
    }

    /// Starts a tablet on the store and announces its owner.
    async fn announced(store: &MemoryStore) -> Engine<MemoryStore> {
        let tablet = running(store.clone());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        tablet
    }

    async fn with_branches(count: u64) -> (MemoryStore, Engine<MemoryStore>) {
        let store = MemoryStore::default();
        let tablet = announced(&store).await;
        tablet.write_provisional(branches(1, count)).await.unwrap();
        (store, tablet)
    }

    async fn commit(tablet: &dyn TabletLeader, position: u64, branch: BranchId) {
        let transaction = TransactionId(position);
        let time = HybridTime::from_u64(position);
        decide(
            tablet,
            position,
            Work::Commit { transaction, time, branches: vec![branch], tablets: vec![] },
        )
        .await;
    }

    async fn decide(tablet: &dyn TabletLeader, position: u64, work: Work) {
        let follows = LogPosition(position - 1);
        let position = LogPosition(position);
        let work = vec![Decided { position, work }];
        let batch = ApplyBatch {
            owner: Epoch(1),
            follows,
            through: position,
            safe: None,
            one_writer: false,
            is_held: false,
            awaited: Vec::new(),
            work,
        };
        tablet.apply(batch).await.unwrap();
    }

    async fn rows(tablet: &dyn TabletLeader, position: u64) -> usize {
        rows_of(tablet, position, None).await
    }

    async fn rows_of(tablet: &dyn TabletLeader, position: u64, key: Option<Key>) -> usize {
        let at = ReadPoint { position: LogPosition(position), time: HybridTime::MAX };
        let request =
            ReadRequest { table: TABLE, at, key, after: None, history: false, max_bytes: 1 << 20 };
        tablet.read(request).await.unwrap().rows.len()
    }

    fn keys_of(store: &MemoryStore, kind: KeyKind) -> usize {
        let (from, below) = kind.bounds();
        store.scan(Space::Undecided, &from, &below).count()
    }

    #[tokio::test]
    async fn a_restart_recovers_only_the_remaining_branches_of_a_run() {
        let (store, tablet) = with_branches(9).await;
        assert_eq!((keys_of(&store, KeyKind::Run), keys_of(&store, KeyKind::Provisional)), (1, 0));
        commit(&tablet, 1, opened(1, 3)).await;
        commit(&tablet, 2, opened(1, 9)).await;
        let tablet = announced(&store).await;
        assert_eq!(tablet.stats().await.unwrap().provisional_branches, 7);
        for (position, index) in (3..).zip([1, 2, 4, 5, 6, 7, 8]) {
            commit(&tablet, position, opened(1, index)).await;
            assert_eq!(rows(&tablet, position).await as u64, position);
        }
        assert_eq!((keys_of(&store, KeyKind::Run), keys_of(&store, KeyKind::RunRemaining)), (0, 0));
    }

    #[tokio::test]
    async fn a_discarded_branch_may_reappear() {
        let (store, tablet) = with_branches(3).await;
        let branch = opened(1, 2);
        decide(&tablet, 1, Work::Discard { branches: vec![branch] }).await;
        let mut again = branches(2, 1);
        again.branches[0].branch = branch;
        tablet.write_provisional(again).await.unwrap();
        commit(&tablet, 2, branch).await;
        let key = Some(Key::from_columns([&b"2-1"[..]]));
        assert_eq!(rows_of(&tablet, 2, key).await, 1, "the resent record counts");
        assert_eq!((rows(&tablet, 2).await, keys_of(&store, KeyKind::Provisional)), (1, 0));
    }

    #[tokio::test]
    async fn a_long_waiting_branch_does_not_keep_its_run_on_disk() {
        let (store, tablet) = with_branches(9).await;
        for index in 1..9 {
            commit(&tablet, index, opened(1, index)).await;
        }
        let mut term = 1;
        while keys_of(&store, KeyKind::Provisional) == 0 {
            term += 1;
            assert!(term < 1_000, "the run is never removed");
            tablet.write_provisional(branches(term, 9)).await.unwrap();
        }
        let tablet = announced(&store).await;
        commit(&tablet, 9, opened(1, 9)).await;
        assert_eq!((rows(&tablet, 9).await, keys_of(&store, KeyKind::Provisional)), (9, 0));
        for (position, index) in (10..).zip(1..=9) {
            commit(&tablet, position, opened(2, index)).await;
        }
        assert_eq!(rows(&tablet, 18).await, 18, "a run that left memory is read from disk");
    }
}
