//! Provisional records of small branches stand together: one key for many.
//!
//! Most transactions are small, and are decided a moment after they came. Under keys of their own, their records would cost
//! the store a write, a look and a delete for each transaction and tablet, which is more than the versions cost that they
//! become. So the records of small branches that begin in one batch are one value, a **run**. It goes with the last of its
//! branches; until then a small key beside it says which of them are left, so that a crash brings none back. The newest runs
//! are in memory, too, and are read from there.
//!
//! A branch that waits for long would keep the whole run on disk. When a run leaves memory and little of it is left, that
//! gets keys of its own, and the run goes.

use super::keyspace::{branch_of, scan};
use crate::limits::{RUN_BYTES, RUN_RECORD_BYTES_MAX};
use crate::planted::{Bug, planted};
use crate::record::{BranchId, OpId, SourceTabletId};
use crate::tablet::format::{ProvisionalRecord, Raw, StoredRun, StoredWrite, decode, encode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Space, Store, StoreBatch};
use crate::tablet::{Result, TabletError};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Runs that went and still wait for their turn to leave memory, before they are looked for.
const IN_MEMORY_SLACK: usize = 64;

/// A provisional record as it is stored.
pub(crate) enum StoredRecord<T> {
    /// Under a key of its own.
    Alone(T),
    InRun(Bytes),
}

impl<T: AsRef<[u8]>> StoredRecord<T> {
    pub(crate) fn read(&self) -> Result<ProvisionalRecord<'_>> {
        match self {
            Self::Alone(value) => decode("a provisional record", value.as_ref()),
            Self::InRun(bytes) => ProvisionalRecord::in_run(bytes),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Alone(value) => value.as_ref().len(),
            Self::InRun(bytes) => bytes.len(),
        }
    }
}

/// Which branches of a run are left, a bit each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RemainingBranches(Vec<u8>);

impl RemainingBranches {
    fn all(branches: usize) -> Self {
        let mut bits = Self(vec![0; branches.div_ceil(8)]);
        (0..branches).for_each(|place| bits.0[place / 8] |= 1 << (place % 8));
        bits
    }

    fn has(&self, place: usize) -> bool {
        self.0.get(place / 8).is_some_and(|bits| bits & 1 << (place % 8) != 0)
    }

    fn remove(&mut self, place: usize) {
        if let Some(bits) = self.0.get_mut(place / 8) {
            *bits &= !(1 << (place % 8));
        }
    }

    fn is_empty(&self) -> bool {
        self.0.iter().all(|bits| *bits == 0)
    }
}

/// One run, as it is known in memory.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// Where each branch opened and where its record ends, both rising.
    branches: Vec<(OpId, u32)>,
    left: RemainingBranches,
    /// The records, while they are in memory.
    records: Option<Bytes>,
}

impl Run {
    fn place(&self, opened: OpId) -> Option<usize> {
        self.branches.binary_search_by_key(&opened, |(opened, _)| *opened).ok()
    }

    fn record(&self, place: usize) -> Range<usize> {
        let end = |place: usize| self.branches.get(place).map_or(0, |(_, end)| *end as usize);
        place.checked_sub(1).map_or(0, end)..end(place)
    }

    fn bytes(&self) -> usize {
        self.branches.last().map_or(0, |(_, end)| *end as usize)
    }

    fn left(&self) -> impl Iterator<Item = (OpId, Range<usize>)> {
        let opened = self.branches.iter().map(|(opened, _)| *opened).enumerate();
        opened.filter(|(place, _)| self.left.has(*place)).map(|(place, opened)| (opened, self.record(place)))
    }
}

/// The runs of a tablet, each under its last branch: those of one stream do not overlap, so the first one at or above a branch
/// is the only one that may have it.
#[derive(Default, Debug)]
pub(crate) struct Runs {
    runs: BTreeMap<BranchId, Run>,
    /// Branches that have more records than one.
    continued: BTreeSet<BranchId>,
    /// Those in memory, the oldest first.
    in_memory: VecDeque<BranchId>,
    bytes_in_memory: usize,
}

impl Runs {
    /// Where a branch's record is. One that has gone may come again, with other writes, and has a key of its own then.
    fn find(&self, branch: BranchId) -> Option<(BranchId, &Run, usize)> {
        let (&id, run) = self.runs.range(branch..).next().filter(|(id, _)| id.stream == branch.stream)?;
        let place = run.place(branch.opened).filter(|place| run.left.has(*place))?;
        Some((id, run, place))
    }

    /// Whether a branch's first record stands in a run.
    pub(crate) fn has(&self, branch: BranchId) -> bool {
        self.find(branch).is_some()
    }

    /// Whether a run that begins with this branch would overlap no other.
    pub(crate) fn are_below(&self, branch: BranchId) -> bool {
        self.runs.range(branch..).next().is_none_or(|(id, _)| id.stream != branch.stream)
    }

    /// Whether a branch has more records than one.
    pub(crate) fn is_continued(&self, branch: BranchId) -> bool {
        self.continued.contains(&branch)
    }

    /// A branch has more records than one.
    pub(crate) fn continues(&mut self, branch: BranchId) {
        self.continued.insert(branch);
    }

    fn keep_in_memory(&mut self, id: BranchId, records: Bytes, most: usize) {
        let Some(run) = self.runs.get_mut(&id).filter(|run| run.records.is_none()) else { return };
        self.bytes_in_memory += records.len();
        run.records = Some(records);
        self.in_memory.push_back(id);
        // Who reads all of them, as a restart may, does not keep them all.
        while self.bytes_in_memory > 2 * most && self.evict_oldest().is_some() {}
    }

    /// The oldest one in memory leaves it.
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

    /// Reads back what is on disk, and hands each branch's first record to `with`, where it stands in a run.
    pub(crate) fn recover<S: Store>(
        store: &S,
        with: &mut dyn FnMut(BranchId, &ProvisionalRecord<'_>, usize) -> Result,
    ) -> Result<Self> {
        let mut runs = Self::default();
        let damaged = || TabletError::Poisoned("a run of provisional records is damaged".into());
        for entry in scan(store, KeyKind::Run) {
            let (key, value) = entry?;
            let id = branch_of(key.as_ref()).ok_or_else(damaged)?;
            let StoredRun { branches, records } = decode("a run of provisional records", value.as_ref())?;
            let left = match store.get(Space::Undecided, &keys::run_left(id))? {
                Some(left) => RemainingBranches(decode("what is left of a run", left.as_ref())?),
                None => RemainingBranches::all(branches.len()),
            };
            let run = Run { branches, left, records: None };
            for (opened, record) in run.left() {
                let bytes = records.0.get(record).ok_or_else(damaged)?;
                with(BranchId { opened, ..id }, &ProvisionalRecord::in_run(bytes)?, bytes.len())?;
            }
            runs.runs.insert(id, run);
        }
        Ok(runs)
    }

    /// The oldest ones leave memory while there are more bytes than these. Those of which little is left are dissolved:
    /// tell [`Runs::written`] once that is stored.
    pub(crate) fn make_room(&mut self, most: usize, changes: &mut StoreBatch) -> Result<Vec<BranchId>> {
        let mut dissolved = Vec::new();
        while self.bytes_in_memory > most
            && let Some((id, records)) = self.evict_oldest()
        {
            let Some(run) = self.runs.get(&id) else { continue };
            let left: usize = run.left().map(|(_, record)| record.len()).sum();
            if 4 * left >= run.bytes() {
                continue;
            }
            // The single keys are written first, because they are the lower ones: a reader may see a part of the batch, and looks
            // for them where the run is gone.
            for (opened, record) in run.left() {
                let record = ProvisionalRecord::in_run(records.get(record).unwrap_or_default())?;
                let alone = keys::provisional(BranchId { opened, ..id }, 0);
                changes.put(Space::Undecided, alone, encode(&record)?);
            }
            delete_run(changes, id);
            dissolved.push(id);
        }
        Ok(dissolved)
    }

    /// A batch is stored, with these new runs and without the dissolved ones.
    pub(crate) fn written(&mut self, new: Vec<(BranchId, Run)>, dissolved: Vec<BranchId>) {
        // A reader may have brought one back into memory.
        dissolved.into_iter().for_each(|id| self.remove(id));
        for (id, run) in new {
            self.bytes_in_memory += run.bytes();
            self.in_memory.push_back(id);
            self.runs.insert(id, run);
        }
    }

    /// These branches are about to go: what that leaves of their runs, for [`Runs::shrink`].
    pub(crate) fn leave(
        &self,
        gone: &[BranchId],
        batch: &mut StoreBatch,
    ) -> Result<BTreeMap<BranchId, RemainingBranches>> {
        let mut touched = BTreeMap::new();
        for (id, run, place) in gone.iter().filter_map(|branch| self.find(*branch)) {
            touched.entry(id).or_insert_with(|| run.left.clone()).remove(place);
        }
        for (id, left) in &touched {
            if left.is_empty() {
                delete_run(batch, *id);
            } else if !planted(Bug::DecidedComesBack) {
                batch.put(Space::Undecided, keys::run_left(*id), encode(&left.0)?);
            }
        }
        Ok(touched)
    }

    /// They are gone, and that is what is left.
    pub(crate) fn shrink(&mut self, touched: BTreeMap<BranchId, RemainingBranches>, gone: &[BranchId]) {
        for branch in gone {
            self.continued.remove(branch);
        }
        for (id, left) in touched {
            if left.is_empty() {
                self.remove(id);
            } else if let Some(run) = self.runs.get_mut(&id) {
                run.left = left;
            }
        }
        // Those that went before their turn to leave memory.
        if self.in_memory.len() > 2 * self.runs.len() + IN_MEMORY_SLACK {
            self.in_memory.retain(|id| self.runs.contains_key(id));
        }
    }
}

/// The records of one batch that will stand in runs.
#[derive(Default)]
pub(crate) struct RunBuilder {
    branches: Vec<(OpId, Range<usize>)>,
    records: Vec<u8>,
}

impl RunBuilder {
    pub(crate) fn is_empty(&self) -> bool {
        self.branches.is_empty()
    }

    /// Takes the record of a branch that begins in the batch, if it is small; its bytes then.
    pub(crate) fn take(&mut self, opened: OpId, record: &ProvisionalRecord<'_>) -> Result<Option<u64>> {
        let (ProvisionalRecord::Writes(writes) | ProvisionalRecord::Numbered(_, writes)) = record else {
            return Ok(None);
        };
        if writes.iter().map(StoredWrite::bytes).sum::<usize>() > RUN_RECORD_BYTES_MAX {
            return Ok(None);
        }
        let begin = self.records.len();
        record.into_run(&mut self.records)?;
        self.branches.push((opened, begin..self.records.len()));
        Ok(Some((self.records.len() - begin) as u64))
    }

    /// Writes them as runs; tell [`Runs::written`] once they are stored.
    pub(crate) fn write(mut self, stream: SourceTabletId, changes: &mut StoreBatch) -> Result<Vec<(BranchId, Run)>> {
        // They come in the order in which their transactions ended.
        self.branches.sort_unstable_by_key(|(opened, _)| *opened);
        let (mut runs, last) = (Vec::new(), self.branches.last().map(|(opened, _)| *opened));
        let (mut branches, mut records) = (Vec::new(), Vec::new());
        for (opened, record) in self.branches {
            records.extend_from_slice(&self.records[record]);
            branches.push((opened, records.len() as u32));
            if records.len() < RUN_BYTES && Some(opened) != last {
                continue;
            }
            let id = BranchId { stream, opened };
            let stored = StoredRun { branches: std::mem::take(&mut branches), records: Raw(&records) };
            changes.put(Space::Undecided, keys::run(id), encode(&stored)?);
            let StoredRun { mut branches, .. } = stored;
            branches.shrink_to_fit();
            let left = RemainingBranches::all(branches.len());
            runs.push((id, Run { branches, left, records: Some(std::mem::take(&mut records).into()) }));
        }
        Ok(runs)
    }
}

/// A branch's first record, if it stands in a run. The lock is not held while the store is read.
pub(crate) fn record_in_run<S: Store>(runs: &Mutex<Runs>, store: &S, branch: BranchId) -> Result<Option<Bytes>> {
    let (id, record) = match runs.lock().find(branch) {
        Some((id, run, place)) => match &run.records {
            Some(records) => return Ok(Some(records.slice(run.record(place)))),
            None => (id, run.record(place)),
        },
        None => return Ok(None),
    };
    // Where it has gone since, the record has a key of its own.
    let Some(value) = store.get(Space::Undecided, &keys::run(id))? else { return Ok(None) };
    let stored: StoredRun<'_> = decode("a run of provisional records", value.as_ref())?;
    let records = Bytes::copy_from_slice(stored.records.0);
    if records.len() < record.end {
        return Err(TabletError::Poisoned("a run of provisional records is too short".into()));
    }
    runs.lock().keep_in_memory(id, records.clone(), store.run_bytes_in_memory());
    Ok(Some(records.slice(record)))
}

pub(crate) fn missing() -> TabletError {
    TabletError::Poisoned("a provisional record is gone".into())
}

fn delete_run(batch: &mut StoreBatch, id: BranchId) {
    batch.delete(Space::Undecided, keys::run(id));
    batch.delete(Space::Undecided, keys::run_left(id));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::{Decided, ReadPoint, Work};
    use crate::record::{
        Cell, Epoch, HybridTime, Key, LogPosition, ReplicaTabletId, Row, TransactionId, Write, WriteOp,
    };
    use crate::tablet::engine::Engine;
    use crate::tablet::engine::crash_tests::{S1, TABLE, batch, running, schema};
    use crate::tablet::memory::MemoryStore;
    use crate::tablet::store::Read;
    use crate::tablet::{ApplyBatch, BranchWrites, ProvisionalBatch, ReadRequest, TabletLeader};

    fn opened(term: u64, index: u64) -> BranchId {
        BranchId { stream: S1, opened: OpId::new(term, index) }
    }

    /// A batch of branches that put one row each.
    fn branches(term: u64, count: u64) -> ProvisionalBatch {
        let branch = |index: u64| {
            let name = format!("{term}-{index}");
            let (key, cells) = (Key::from_columns([name.as_bytes()]), vec![Cell::Text(name.into()), Cell::Null]);
            let op = WriteOp::Put { row: Row { schema_version: 1, cells }, fill_from: None, is_insert: false };
            let writes = vec![Write { at: OpId::new(term, index), table: TABLE, key, op }];
            BranchWrites { branch: opened(term, index), number: 0, writes, adopt: None }
        };
        // Not in order: it is found all the same.
        let branches = (1..=count).rev().map(branch).collect();
        ProvisionalBatch { branches, schemas: vec![schema()], ..batch(S1, term, Vec::new(), None) }
    }

    /// A tablet that holds the first batch, and its disk.
    async fn announced(store: &MemoryStore) -> Engine<MemoryStore> {
        let tablet = running(store.clone());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        tablet
    }

    async fn holding(count: u64) -> (MemoryStore, Engine<MemoryStore>) {
        let store = MemoryStore::default();
        let tablet = announced(&store).await;
        tablet.write_provisional(branches(1, count)).await.unwrap();
        (store, tablet)
    }

    async fn commit(tablet: &dyn TabletLeader, position: u64, branch: BranchId) {
        let (transaction, time) = (TransactionId(position), HybridTime::from_u64(position));
        decide(tablet, position, Work::Commit { transaction, time, branches: vec![branch], tablets: vec![] }).await;
    }

    async fn decide(tablet: &dyn TabletLeader, position: u64, work: Work) {
        let (position, follows) = (LogPosition(position), LogPosition(position - 1));
        let work = vec![Decided { position, work }];
        let batch = ApplyBatch {
            owner: Epoch(1),
            follows,
            through: position,
            safe: None,
            one_writer: false,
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
        let request = ReadRequest { table: TABLE, at, key, after: None, history: false, max_bytes: 1 << 20 };
        tablet.read(request).await.unwrap().rows.len()
    }

    fn keys_of(store: &MemoryStore, kind: KeyKind) -> usize {
        let (from, below) = kind.all();
        store.scan(Space::Undecided, &from, &below).count()
    }

    #[tokio::test]
    async fn a_restart_brings_back_what_is_left_of_a_run_and_no_more() {
        let (store, tablet) = holding(9).await;
        assert_eq!((keys_of(&store, KeyKind::Run), keys_of(&store, KeyKind::Provisional)), (1, 0));
        commit(&tablet, 1, opened(1, 3)).await;
        commit(&tablet, 2, opened(1, 9)).await;
        let tablet = announced(&store).await;
        assert_eq!(tablet.stats().await.unwrap().provisional_branches, 7);
        for (position, index) in (3..).zip([1, 2, 4, 5, 6, 7, 8]) {
            commit(&tablet, position, opened(1, index)).await;
            assert_eq!(rows(&tablet, position).await as u64, position);
        }
        assert_eq!((keys_of(&store, KeyKind::Run), keys_of(&store, KeyKind::RunLeft)), (0, 0));
    }

    #[tokio::test]
    async fn what_was_thrown_away_may_come_again() {
        let (store, tablet) = holding(3).await;
        let branch = opened(1, 2);
        decide(&tablet, 1, Work::Discard { branches: vec![branch] }).await;
        let mut again = branches(2, 1);
        again.branches[0].branch = branch;
        tablet.write_provisional(again).await.unwrap();
        commit(&tablet, 2, branch).await;
        let key = Some(Key::from_columns([&b"2-1"[..]]));
        assert_eq!(rows_of(&tablet, 2, key).await, 1, "what came again counts");
        assert_eq!((rows(&tablet, 2).await, keys_of(&store, KeyKind::Provisional)), (1, 0));
    }

    #[tokio::test]
    async fn what_waits_for_long_keeps_no_run_on_disk() {
        let (store, tablet) = holding(9).await;
        for index in 1..9 {
            commit(&tablet, index, opened(1, index)).await;
        }
        let mut term = 1;
        while keys_of(&store, KeyKind::Provisional) == 0 {
            term += 1;
            assert!(term < 1_000, "the run is left alone for ever");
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
