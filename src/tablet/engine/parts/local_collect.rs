//! Dropping versions of the tables of one's own, by [`crate::mvcc::LocalRetention`]: a sweep in short steps, which runs when
//! enough may have become due, and for `untorn trim`.

use super::keyspace::{damaged, scan, version_key};
use super::local_read::LocalKept;
use super::shared::Shared;
use crate::limits::{APPLY_BYTES, READER_IDLE_LOOKS};
use crate::mvcc::{LocalFate, LocalRetention};
use crate::record::{HybridTime, LocalHorizon, LogPosition, SourceTabletId, TableId};
use crate::tablet::format::{StoredVersion, decode, encode};
use crate::tablet::keys::{self, KeyKind, KeyReader};
use crate::tablet::store::{Read, Space, Store, StoreBatch};
use crate::tablet::{Result, Trimmed};
use std::collections::BTreeMap;

/// Versions that one step looks at, and bytes of them: a millisecond or two, for which commits wait.
const STEP: (u64, usize) = (2_048, 1 << 20);
/// Pinned versions of a key that are stepped over one by one before the first that may go is searched for.
const STEPS_BEFORE_SEARCH: u64 = 16;
/// A round runs at once when one in so many versions may be due.
const WORTH_A_ROUND: u64 = 2;
/// And for one in so many when all of them have aged.
const WORTH_A_LATE_ROUND: u64 = 1_024;

#[derive(Default, Debug)]
pub(crate) struct LocalCollection {
    pub(crate) horizon: LocalHorizon,
    /// When tables were dropped.
    pub(crate) dropped: BTreeMap<TableId, HybridTime>,
    /// Times at which a next replica copies, each with the looks since it asked last.
    copies: BTreeMap<HybridTime, u32>,
    /// Versions written since the last round began.
    written: u64,
    /// The round that runs, and where it goes on.
    round: Option<(Swept, Vec<u8>)>,
    /// The last whole round; `None` since the start, and since a drop.
    last: Option<Swept>,
}

/// What a round, or a step of it, has found.
#[derive(Clone, Default, Debug)]
pub(crate) struct Swept {
    pub(crate) trimmed: Trimmed,
    looked_at: u64,
    stubs: u64,
    /// The newest time at which something ended that was left, stubs too.
    newest_left: HybridTime,
    /// The oldest time that was pinned meanwhile.
    pinned: HybridTime,
}

impl LocalCollection {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<(Self, LocalKept)> {
        let stored = store.get(Space::Undecided, &KeyKind::LocalHorizon.only())?;
        let stored = stored.map(|value| decode("the local horizon", value.as_ref())).transpose()?;
        let (horizon, from) = stored.unwrap_or_default();
        let mut dropped = BTreeMap::new();
        for entry in scan(store, KeyKind::LocalDropped) {
            let (key, value) = entry?;
            let table = KeyReader(&key.as_ref()[1..]).u32().ok_or_else(|| damaged("dropped table's"))?;
            dropped.insert(TableId(table), decode("when a table was dropped", value.as_ref())?);
        }
        // Nothing says how far their collection had come.
        let kept = LocalKept { from, emptied: dropped.clone() };
        Ok((Self { horizon, dropped, ..Self::default() }, kept))
    }

    pub(crate) fn hear_horizon<S>(
        &mut self,
        shared: &Shared<S>,
        batch: &mut StoreBatch,
        horizon: LocalHorizon,
    ) -> Result {
        self.horizon = horizon;
        batch.put(Space::Undecided, KeyKind::LocalHorizon.only(), encode(&(horizon, shared.local_kept.read().from))?);
        Ok(())
    }

    pub(crate) fn hear_drop(&mut self, batch: &mut StoreBatch, table: TableId, time: HybridTime) -> Result {
        self.dropped.insert(table, time);
        (self.round, self.last) = (None, None);
        batch.put(Space::Undecided, keys::local_dropped(table), encode(&time)?);
        Ok(())
    }

    pub(crate) fn count_version(&mut self) {
        self.written += 1;
    }

    /// The rows of this time stay for a while.
    pub(crate) fn pin(&mut self, time: HybridTime) {
        self.copies.insert(time, 0);
    }

    /// Time has passed.
    pub(crate) fn look(&mut self) {
        self.copies.values_mut().for_each(|looks| *looks += 1);
        self.copies.retain(|_, looks| *looks <= READER_IDLE_LOOKS);
    }

    /// What may go, given the slowest `reader` of the WAL; and who pins the oldest time, unless that is a snapshot.
    pub(crate) fn retention(&self, reader: Option<(&str, HybridTime)>) -> (LocalRetention, Option<String>) {
        let LocalHorizon { pinned, aged, max_versions, .. } = self.horizon;
        let reader = reader.map(|(name, time)| (time, format!("{name}, which reads the change stream")));
        let copy = self.copies.keys().next().map(|time| {
            (*time, format!("a subscriber's or next replica's copy at {time}, until a minute after its last page"))
        });
        let other = reader.into_iter().chain(copy).min().filter(|(time, _)| *time < pinned);
        let (pinned, who) = other.map_or((pinned, None), |(time, who)| (time, Some(who)));
        (LocalRetention { pinned, aged, max_versions: max_versions as usize }, who)
    }

    fn is_due(&self, retention: &LocalRetention) -> bool {
        let Some(last) = &self.last else { return self.horizon != LocalHorizon::default() };
        let is_worth = |versions: u64, part: u64| versions > 0 && versions.saturating_mul(part) >= last.looked_at;
        let unpinned = if retention.pinned > last.pinned { last.trimmed.pinned } else { 0 };
        let left = self.written + last.trimmed.recent + last.trimmed.pinned + last.stubs;
        is_worth(self.written + unpinned, WORTH_A_ROUND)
            || retention.floor() >= last.newest_left && is_worth(left, WORTH_A_LATE_ROUND)
    }

    /// One step of the round that runs or is due; whether it has more.
    pub(crate) fn sweep_on<S: Store>(&mut self, shared: &Shared<S>, retention: LocalRetention) -> Result<bool> {
        if self.round.is_none() && self.is_due(&retention) {
            self.written = 0;
            self.round = Some((Swept { pinned: retention.pinned, ..Swept::default() }, Vec::new()));
        }
        let Some((mut round, from)) = self.round.take() else { return Ok(false) };
        let (swept, next) = self.step(shared, retention, &from, false)?;
        round.trimmed.add(swept.trimmed);
        round.looked_at += swept.looked_at;
        round.stubs += swept.stubs;
        round.newest_left = round.newest_left.max(swept.newest_left);
        match next {
            Some(next) => self.round = Some((round, next)),
            None => self.last = Some(round),
        }
        Ok(self.round.is_some())
    }

    /// Dropped tables of which nothing is left, and that nobody may ask for.
    pub(crate) fn take_gone<S: Store>(&mut self, shared: &Shared<S>) -> Vec<TableId> {
        let mut kept = shared.local_kept.write();
        let is_gone = |table: &TableId, time: &mut HybridTime| {
            let (from, below) = keys::table_versions(*table);
            *time <= kept.from && shared.store.scan(Space::Versions, &from, &below).next().is_none()
        };
        let gone: Vec<_> = self.dropped.extract_if(.., is_gone).map(|(table, _)| table).collect();
        kept.emptied.retain(|table, _| !gone.contains(table));
        gone
    }

    /// Sweeps from a key on; answers where to go on. `counts` is for people: it looks at every pinned version.
    pub(crate) fn step<S: Store>(
        &self,
        shared: &Shared<S>,
        retention: LocalRetention,
        from: &[u8],
        counts: bool,
    ) -> Result<(Swept, Option<Vec<u8>>)> {
        let (store, batch, swept) = (&shared.store, StoreBatch::default(), Swept::default());
        let mut sweep = Sweep { store, retention, floor: HybridTime::MIN, counts, batch, swept };
        {
            let mut kept = shared.local_kept.write();
            kept.emptied.extend(self.dropped.iter().filter(|(_, time)| **time <= retention.pinned));
            if retention.floor() > kept.from {
                kept.from = retention.floor();
                sweep.batch.put(Space::Undecided, KeyKind::LocalHorizon.only(), encode(&(self.horizon, kept.from))?);
            }
            sweep.floor = kept.from;
        }
        let first = keys::table_versions(TableId::FIRST_LOCAL).0;
        let next = sweep.run(from.max(&first[..]).to_vec(), &self.dropped)?;
        sweep.store.write(sweep.batch)?;
        Ok((sweep.swept, next))
    }
}

struct Sweep<'a, S> {
    store: &'a S,
    retention: LocalRetention,
    /// See [`LocalKept::from`].
    floor: HybridTime,
    counts: bool,
    batch: StoreBatch,
    swept: Swept,
}

/// One key, as far as its versions have been looked at.
#[derive(Default)]
struct KeyChain {
    table: TableId,
    row: Vec<u8>,
    newer: usize,
    /// When the next version was replaced.
    replaced: Option<HybridTime>,
    oldest_left: Option<HybridTime>,
    pinned: u64,
    going: Vec<HybridTime>,
    has_stub: bool,
}

impl<S: Store> Sweep<'_, S> {
    fn run(&mut self, mut from: Vec<u8>, dropped: &BTreeMap<TableId, HybridTime>) -> Result<Option<Vec<u8>>> {
        let (store, below) = (self.store, KeyKind::Version.all().1);
        let (mut chain, mut bytes) = (KeyChain::default(), 0);
        'search: loop {
            for entry in store.scan(Space::Versions, &from, &below) {
                let (key, value) = entry?;
                let of = version_key(key.as_ref())?;
                if (of.table, of.row) != (chain.table, &chain.row[..]) {
                    self.settle(&chain)?;
                    if self.swept.looked_at >= STEP.0 || bytes >= STEP.1 {
                        return Ok(Some(key.as_ref().to_vec()));
                    }
                    // A drop replaces every row, and keeps none by count.
                    let replaced = dropped.get(&of.table).copied();
                    let newer = replaced.map_or(0, |_| self.retention.max_versions.max(1));
                    chain = KeyChain { table: of.table, row: of.row.to_vec(), newer, replaced, ..KeyChain::default() };
                }
                let size = key.as_ref().len() + value.as_ref().len();
                (self.swept.looked_at, bytes) = (self.swept.looked_at + 1, bytes + size);
                self.look_at(&mut chain, of.time, value.as_ref(), size)?;
                if !self.counts && chain.pinned == STEPS_BEFORE_SEARCH && of.time > self.retention.pinned {
                    from = keys::version(of.table, of.row, self.retention.pinned, SourceTabletId(0));
                    continue 'search;
                }
            }
            self.settle(&chain)?;
            return Ok(None);
        }
    }

    fn look_at(&mut self, chain: &mut KeyChain, time: HybridTime, value: &[u8], size: usize) -> Result {
        if time == HybridTime::MIN {
            chain.has_stub = true;
            return Ok(());
        }
        let is_delete = || decode::<StoredVersion<'_>>("a version", value).map(|version| version.row.is_none());
        let ended = if chain.replaced.is_none() && is_delete()? { Some(time) } else { chain.replaced };
        let (fate, trimmed) = (self.retention.fate(chain.newer, ended), &mut self.swept.trimmed);
        match fate {
            LocalFate::Current => {}
            LocalFate::Recent => trimmed.recent += 1,
            LocalFate::Pinned => (trimmed.pinned, chain.pinned) = (trimmed.pinned + 1, chain.pinned + 1),
            LocalFate::Goes => (trimmed.versions, trimmed.bytes) = (trimmed.versions + 1, trimmed.bytes + size as u64),
        }
        if fate == LocalFate::Goes {
            chain.going.push(time);
        } else {
            chain.oldest_left = Some(time);
            self.swept.newest_left = self.swept.newest_left.max(ended.unwrap_or_default());
        }
        (chain.newer, chain.replaced) = (chain.newer + 1, Some(time));
        Ok(())
    }

    /// Drops what goes of a key. The stub comes first and the oldest version next, so that nobody falls back to an older row,
    /// however many batches it takes.
    fn settle(&mut self, chain: &KeyChain) -> Result {
        let version = |time| keys::version(chain.table, &chain.row, time, SourceTabletId::LOCAL);
        let needs_stub = chain.oldest_left.is_some_and(|oldest| oldest > self.floor);
        if needs_stub && (chain.has_stub || !chain.going.is_empty()) {
            self.swept.stubs += 1;
            self.swept.newest_left = self.swept.newest_left.max(chain.oldest_left.unwrap_or_default());
        }
        if needs_stub && !chain.has_stub && !chain.going.is_empty() {
            let stub = StoredVersion { position: LogPosition(0), row: None, number: 0 };
            self.batch.put(Space::Versions, version(HybridTime::MIN), encode(&stub)?);
        } else if !needs_stub && chain.has_stub {
            self.batch.delete(Space::Versions, version(HybridTime::MIN));
        }
        for time in chain.going.iter().rev() {
            self.batch.delete(Space::Versions, version(*time));
            if self.batch.bytes >= APPLY_BYTES {
                self.store.write(std::mem::take(&mut self.batch))?;
            }
        }
        Ok(())
    }
}
