//! Which undecided branches of a stream wrote the same keys: those that wait for one another (`release = "atomic"`),
//! and those that a row is filled from.

use super::branches::Branches;
use super::keyspace::key_hash;
use super::shared::Shared;
use crate::limits::CONFLICT_KEYS_MAX;
use crate::record::{BranchId, Key, OpId, SourceTabletId, TableId};
use crate::tablet::format::{Chunk, ProvisionalRecord, StoredOp, StoredWrite, decode};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, keys};
use rustc_hash::FxHashMap;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Built when the first batch asks for conflicts, or the first row is to be filled.
#[derive(Default, Debug)]
pub(crate) struct Conflicts(Option<Index>);

/// Keys by hash: two keys of one hash only make a transaction wait that need not, or a branch be read in vain.
#[derive(Default, Debug)]
struct Index {
    writers: FxHashMap<(SourceTabletId, u64), KeyWriters>,
    keys: BTreeMap<BranchId, Vec<u64>>,
    /// Branches that truncate, or wrote too many keys to remember each: they conflict with every other.
    wide: BTreeSet<BranchId>,
}

/// The undecided branches of one stream that wrote one key. Mostly one; behind a transaction that waits, very many.
#[derive(Debug)]
struct KeyWriters {
    latest: BranchId,
    earlier: BTreeSet<BranchId>,
}

impl KeyWriters {
    fn latest_first(&self) -> impl Iterator<Item = BranchId> {
        std::iter::once(self.latest).chain(self.earlier.iter().rev().copied())
    }

    /// Whether it is new.
    fn insert(&mut self, branch: BranchId) -> bool {
        let earlier = self.latest.min(branch);
        self.latest = self.latest.max(branch);
        earlier != self.latest && self.earlier.insert(earlier)
    }

    /// Whether any is left.
    fn remove(&mut self, branch: BranchId) -> bool {
        self.earlier.remove(&branch);
        branch != self.latest || self.earlier.pop_last().map(|before| self.latest = before).is_some()
    }
}

impl Index {
    /// Notes a branch's writes; adds the earlier branches of its stream that it must wait for to `earlier`.
    fn note(
        &mut self,
        held: &Branches,
        branch: BranchId,
        writes: &[StoredWrite<'_>],
        earlier: &mut BTreeSet<BranchId>,
    ) {
        let same_stream = |other: &&BranchId| other.stream == branch.stream && **other != branch;
        earlier.extend(self.wide.iter().filter(same_stream));
        let keys = self.keys.entry(branch).or_default();
        let mut wide = self.wide.contains(&branch);
        for write in writes {
            if matches!(write.op, StoredOp::Truncate) || keys.len() >= CONFLICT_KEYS_MAX {
                wide = true;
                self.wide.insert(branch);
                continue;
            }
            let hash = key_hash(write.table, Key::shared(write.key.0));
            let writers = match self.writers.entry((branch.stream, hash)) {
                Entry::Occupied(writers) => writers.into_mut(),
                Entry::Vacant(first) => {
                    first.insert(KeyWriters { latest: branch, earlier: BTreeSet::new() });
                    keys.push(hash);
                    continue;
                }
            };
            if writers.insert(branch) {
                keys.push(hash);
                // A row's lock puts its writers in a line, so the last one waits for those before. Rows without a key share no lock.
                let most = if Key::has_content(write.key.0) { usize::MAX } else { 1 };
                let counts =
                    |other: &BranchId| *other < branch && held.get(*other).is_some_and(|other| !other.rolled_back);
                earlier.extend(writers.latest_first().filter(counts).take(most));
            }
        }
        if wide {
            earlier.extend(self.keys.keys().filter(same_stream));
        }
    }

    /// As [`Index::note`], of stored records; answers the earlier branches.
    fn note_records<S: Store>(
        &mut self,
        shared: &Shared<S>,
        held: &Branches,
        branch: BranchId,
        records: std::ops::Range<u32>,
    ) -> Result<BTreeSet<BranchId>> {
        let mut earlier = BTreeSet::new();
        for number in records {
            let Some(record) = shared.record(branch, number)? else { continue };
            match record.read()? {
                ProvisionalRecord::Writes(writes) | ProvisionalRecord::Numbered(_, writes) => {
                    self.note(held, branch, &writes, &mut earlier);
                }
                ProvisionalRecord::Adopted { connection, xid, chunks } => {
                    for chunk in chunks {
                        let key = keys::chunk(branch.stream, connection, xid, chunk);
                        let Some(value) = shared.store.get(Space::Undecided, &key)? else { continue };
                        let chunk: Chunk<'_> = decode("a chunk", value.as_ref())?;
                        self.note(held, branch, &chunk.writes, &mut earlier);
                    }
                }
            }
        }
        Ok(earlier)
    }

    fn forget(&mut self, branch: BranchId) {
        self.wide.remove(&branch);
        for hash in self.keys.remove(&branch).unwrap_or_default() {
            if let Entry::Occupied(mut writers) = self.writers.entry((branch.stream, hash))
                && !writers.get_mut().remove(branch)
            {
                writers.remove();
            }
        }
    }
}

impl Conflicts {
    pub(crate) fn are_known(&self) -> bool {
        self.0.is_some()
    }

    /// Forgets a branch that was decided.
    pub(crate) fn forget(&mut self, branch: BranchId) {
        if let Some(index) = &mut self.0 {
            index.forget(branch);
        }
    }

    /// Earlier branches that wrote a key of these, whose records from the given one on were written just now.
    pub(crate) fn of<S: Store>(
        &mut self,
        shared: &Shared<S>,
        branches: &Branches,
        written: &[(BranchId, u32)],
    ) -> Result<Vec<(BranchId, Vec<BranchId>)>> {
        let index = self.index(shared, branches, written)?;
        let mut conflicts = Vec::new();
        for &(branch, first_record) in written {
            let records = first_record..branches.get(branch).map_or(0, |held| held.records);
            let earlier = index.note_records(shared, branches, branch, records)?;
            if !earlier.is_empty() {
                conflicts.push((branch, earlier.into_iter().collect()));
            }
        }
        Ok(conflicts)
    }

    /// Undecided branches of a stream that opened at or below `upto` and may have written a key, the latest first.
    pub(crate) fn writers_before<S: Store>(
        &mut self,
        shared: &Shared<S>,
        branches: &Branches,
        (stream, upto): (SourceTabletId, OpId),
        table: TableId,
        key: &[u8],
    ) -> Result<Vec<BranchId>> {
        let index = self.index(shared, branches, &[])?;
        let writers = index.writers.get(&(stream, key_hash(table, key))).into_iter().flat_map(KeyWriters::latest_first);
        let earlier = |branch: &BranchId| branch.stream == stream && branch.opened <= upto;
        let found: BTreeSet<BranchId> = writers.chain(index.wide.iter().copied()).filter(earlier).collect();
        Ok(found.into_iter().rev().collect())
    }

    /// The index, with everything but these branches' records from their first one on.
    fn index<S: Store>(
        &mut self,
        shared: &Shared<S>,
        branches: &Branches,
        without: &[(BranchId, u32)],
    ) -> Result<&mut Index> {
        if self.0.is_none() {
            let mut index = Index::default();
            let first_new: BTreeMap<BranchId, u32> = without.iter().rev().copied().collect();
            for (branch, held) in branches.iter() {
                let old_records = first_new.get(&branch).copied().unwrap_or(held.records);
                index.note_records(shared, branches, branch, 0..old_records)?;
            }
            self.0 = Some(index);
        }
        Ok(self.0.get_or_insert_default())
    }
}
