//! Dropping versions that no reader can see any more: a sweep through all keys, a little with every apply that writes, and on
//! while there is nothing else to do (`tidy.rs`) until nothing is left that is worth it. Once it has been through all of
//! them, truncations that no version lies below any more are forgotten.
//!
//! The horizon is the safe point of `keep_age` ago, so that the newest one never lies below it: while a source is idle, that
//! point stays, and comes to be of `keep_age` ago.
//! Readers below it are refused from the moment it rises ([`crate::tablet::TabletError::TooOld`]), and only then is anything dropped.

use super::copies::Copies;
use super::keyspace::version_key;
use super::shared::Shared;
use crate::coordinator::ReadPoint;
use crate::mvcc::{Stamp, Truncation, Truncations, collectable};
use crate::record::{HybridTime, SourceTabletId, TableId};
use crate::tablet::Result;
use crate::tablet::format::{StoredVersion, decode, encode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Read, Space, Store, StoreBatch};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Versions looked at for each version written. Above 1, so that the sweep is faster than what it sweeps up.
const LOOKED_AT_FOR_EACH: usize = 2;
/// Versions looked at at once, however little is written, while the sweep goes on by itself: some milliseconds.
const LOOKED_AT_ONCE: usize = 4_096;
/// Bytes of rows after which such a look ends: they are read to be passed over.
const LOOKED_AT_BYTES: usize = 1 << 20;
/// Newer versions of a key that are stepped over one by one before the ones below the horizon are searched for.
const STEPS_BEFORE_SEARCH: usize = 16;
/// How many points between now and the horizon are remembered: the horizon rises in steps of `keep_age` by this.
const POINTS: u64 = 64;

/// What may have become invisible is a part of all versions by which the sweep goes on without writes: a look at each version costs
/// more than a few old ones do.
const WORTH_A_ROUND: u64 = 8;

/// How far the sweep is.
#[derive(Default, Debug)]
pub(crate) struct Collection {
    keep_versions: usize,
    /// Where it goes on; empty is the start.
    cursor: Vec<u8>,
    /// The round that it is in.
    round: SweepRound,
    /// Safe points that were told, rising, each with how many versions had been written then.
    points: VecDeque<(ReadPoint, u64)>,
    /// The last one that was told.
    newest: Option<(ReadPoint, u64)>,
    /// When what is seen of a table changed last, while what was seen before may be left.
    switched: Option<HybridTime>,
    /// Versions written since the last call of [`Collector::collect`].
    new: usize,
    /// Versions written since the start; one more where a sweep was cut off by it.
    written: u64,
    /// How many of these the horizon has passed.
    settled: u64,
    /// How many of those the last whole round has seen.
    swept: u64,
    /// How many versions that round left.
    left: u64,
    /// Up to which time nothing was left when this process began.
    found: HybridTime,
    /// Times at which a next replica copies, each with the safe time at which it asked last.
    pinned: BTreeMap<HybridTime, HybridTime>,
}

impl Collection {
    /// As it is found at a start: up to which time all was swept, and what was left then.
    pub(crate) fn found(
        keep_versions: usize,
        swept: Option<(HybridTime, u64)>,
        horizon: HybridTime,
        safe_time: HybridTime,
    ) -> Self {
        let (found, left) = swept.unwrap_or_default();
        Self {
            keep_versions,
            written: u64::from(found < safe_time),
            settled: u64::from(found < horizon),
            left,
            found,
            ..Self::default()
        }
    }

    /// The horizon stays at or below this time, until nobody has asked for it for as long as versions are kept.
    pub(crate) fn pin(&mut self, time: HybridTime, safe_time: HybridTime) {
        self.pinned.insert(time, safe_time);
    }

    /// The last safe point that was told here.
    pub(crate) fn safe(&self) -> Option<ReadPoint> {
        self.newest.map(|(point, _)| point)
    }

    pub(crate) fn count_version(&mut self) {
        self.new += 1;
    }

    /// What is seen of a table changes at this time.
    pub(crate) fn switched(&mut self, time: HybridTime) {
        self.switched = self.switched.max(Some(time));
    }

    /// A safe point was told, after so many more versions were written.
    fn observe(&mut self, safe: Option<ReadPoint>, written: usize, keep_micros: u64) {
        self.written += written as u64;
        let Some(safe) = safe else { return };
        // What was written before the start, and not covered by a safe point then.
        self.written += u64::from(self.written == 0 && safe.time > self.found);
        let is_news = self
            .points
            .back()
            .is_none_or(|(last, _)| safe.time.micros().saturating_sub(last.time.micros()) > keep_micros / POINTS);
        if is_news {
            self.points.push_back((safe, self.written));
        }
        self.newest = Some((safe, self.written));
    }

    /// The last safe point that was told at or before this time, beside what is the horizon already.
    fn horizon(&mut self, mut horizon: ReadPoint, oldest: HybridTime) -> ReadPoint {
        let newest = self.newest.filter(|(point, _)| point.time <= oldest);
        let passed = std::iter::from_fn(|| self.points.pop_front_if(|(point, _)| point.time <= oldest));
        for (point, written) in passed.chain(newest) {
            horizon = ReadPoint { position: point.position.max(horizon.position), time: point.time.max(horizon.time) };
            self.settled = self.settled.max(written);
        }
        horizon
    }

    /// Whether what a copy replaced, or a table that left, may lie below the horizon.
    fn is_replaced(&self, horizon: ReadPoint) -> bool {
        self.switched.is_some_and(|switched| switched <= horizon.time)
    }

    /// Whether the sweep is to go on although nothing is written.
    fn is_due(&self, horizon: ReadPoint) -> bool {
        let unseen = self.settled - self.swept;
        self.is_replaced(horizon) || unseen > 0 && unseen.saturating_mul(WORTH_A_ROUND) >= self.left
    }

    /// Sweeps on through about so many versions; whether it has come to the end.
    fn sweep<S: Store>(
        &mut self,
        batch: &mut StoreBatch,
        shared: &Shared<S>,
        copies: &Copies,
        horizon: ReadPoint,
        most: usize,
    ) -> Result<bool> {
        if self.round.horizon.is_none() {
            (self.round.horizon, self.round.settled) = (Some(horizon), self.settled);
        }
        let (start, below) = (KeyKind::Version.only(), keys::table_versions(TableId::FIRST_LOCAL).0);
        let steps_before_search = STEPS_BEFORE_SEARCH.max(self.keep_versions);
        let mut from = if self.cursor.is_empty() { start } else { std::mem::take(&mut self.cursor) };
        let mut of = KeyVersions::default();
        let truncations = shared.truncations();
        let context = (&*truncations, copies);
        let (mut looked_at, mut bytes) = (0, 0);
        'search: loop {
            for entry in shared.store.scan(Space::Versions, &from, &below) {
                let (key, value) = entry?;
                let parsed = version_key(key.as_ref())?;
                if (parsed.table, parsed.row) != (of.table, &of.row[..]) {
                    self.drop_versions(batch, &of, horizon, context);
                    if looked_at >= most || bytes >= LOOKED_AT_BYTES {
                        self.cursor = key.as_ref().to_vec();
                        return Ok(false);
                    }
                    of = KeyVersions { table: parsed.table, row: parsed.row.to_vec(), stamps: Vec::new() };
                }
                (looked_at, bytes) = (looked_at + 1, bytes + value.as_ref().len());
                let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                of.stamps.push(version.stamp(parsed.time, parsed.stream));
                if parsed.time > horizon.time && of.stamps.len() == steps_before_search {
                    from = keys::version(of.table, &of.row, horizon.time, SourceTabletId(0));
                    continue 'search;
                }
            }
            self.drop_versions(batch, &of, horizon, context);
            return Ok(true);
        }
    }

    fn drop_versions(
        &mut self,
        batch: &mut StoreBatch,
        of: &KeyVersions,
        horizon: ReadPoint,
        (truncations, copies): (&Truncations, &Copies),
    ) {
        // A delete above the base of a copy hides a row of it that may still come, and cells are taken from its rows until it
        // is shown.
        let dropped = if copies.of_table(of.table).next().is_some() {
            Vec::new()
        } else {
            collectable(of.table, &of.stamps, horizon, self.keep_versions, truncations)
        };
        let mut dropped = dropped.into_iter();
        self.round.left += (of.stamps.len() - dropped.len()) as u64;
        let mut next = dropped.next();
        for (index, stamp) in of.stamps.iter().enumerate() {
            if next == Some(index) {
                batch.delete(Space::Versions, keys::version(of.table, &of.row, stamp.time, stamp.stream));
                next = dropped.next();
            } else if !truncations.is_empty() {
                let oldest = self.round.oldest.entry((of.table, stamp.stream)).or_insert(stamp.time);
                *oldest = stamp.time.min(*oldest);
            }
        }
    }
}

/// One way of the sweep through all keys.
#[derive(Default, Debug)]
struct SweepRound {
    /// The horizon when it began.
    horizon: Option<ReadPoint>,
    /// How many versions that had passed then.
    settled: u64,
    /// Versions that it left.
    left: u64,
    /// The oldest version that it left, by table and stream.
    oldest: BTreeMap<(TableId, SourceTabletId), HybridTime>,
}

impl SweepRound {
    /// Whether nothing is left that a truncation removes, and nothing will come: what lies at or below the horizon was
    /// decided before the round began.
    fn has_done_away_with(&self, table: TableId, stream: SourceTabletId, truncation: Truncation) -> bool {
        let settled = |horizon: ReadPoint| truncation.time <= horizon.time && truncation.position <= horizon.position;
        let left = self.oldest.get(&(table, stream));
        self.horizon.is_some_and(settled) && left.is_none_or(|oldest| *oldest >= truncation.time)
    }
}

/// The versions of one key, as far as the sweep needs them.
#[derive(Default)]
struct KeyVersions {
    table: TableId,
    row: Vec<u8>,
    stamps: Vec<Stamp>,
}

/// The sweep, with what it borrows of its tablet.
pub(crate) struct Collector<'a, S> {
    pub(crate) collection: &'a mut Collection,
    pub(crate) shared: &'a Shared<S>,
    pub(crate) copies: &'a Copies,
    pub(crate) safe_time: HybridTime,
    pub(crate) keep_age: Option<Duration>,
}

impl<S: Store> Collector<'_, S> {
    /// Raises the horizon if it is time, and sweeps on.
    pub(crate) fn collect(&mut self, safe: Option<ReadPoint>) -> Result {
        let written = std::mem::take(&mut self.collection.new);
        let Some(keep_micros) = self.keep_micros() else { return Ok(()) };
        self.collection.observe(safe, written, keep_micros);
        let mut batch = StoreBatch::default();
        let horizon = self.raise(&mut batch, Duration::ZERO, keep_micros)?;
        let owed = written * LOOKED_AT_FOR_EACH;
        if owed > 0 {
            self.sweep_on(&mut batch, horizon, owed)?;
        }
        Ok(self.shared.store.write(batch)?)
    }

    /// Sweeps on without writes, `idle` after the last safe point was told; whether there is more to do.
    pub(crate) fn collect_more(&mut self, idle: Duration) -> Result<bool> {
        let Some(keep_micros) = self.keep_micros() else { return Ok(false) };
        let mut batch = StoreBatch::default();
        let horizon = self.raise(&mut batch, idle, keep_micros)?;
        let is_due = horizon.time > HybridTime::MIN && self.collection.is_due(horizon);
        if is_due && self.sweep_on(&mut batch, horizon, LOOKED_AT_ONCE)? && !self.collection.is_due(horizon) {
            // A start need not go through all of them again.
            batch.put(Space::Undecided, KeyKind::Swept.only(), encode(&(horizon.time, self.collection.left))?);
        }
        self.shared.store.write(batch)?;
        Ok(is_due)
    }

    /// For how long versions are kept, where they go at all and there is a time to count from.
    fn keep_micros(&self) -> Option<u64> {
        let keep_age = self.keep_age.filter(|_| self.safe_time > HybridTime::MIN && !self.copies.is_staging())?;
        Some(u64::try_from(keep_age.as_micros()).unwrap_or(u64::MAX))
    }

    fn raise(&mut self, batch: &mut StoreBatch, idle: Duration, keep_micros: u64) -> Result<ReadPoint> {
        let idle_micros = u64::try_from(idle.as_micros()).unwrap_or(u64::MAX);
        let now = self.safe_time.micros().saturating_add(idle_micros);
        let kept = self.shared.kept();
        let (pinned, safe) = (&mut self.collection.pinned, self.safe_time.micros());
        pinned.retain(|_, asked| asked.micros().saturating_add(keep_micros) >= safe);
        let oldest = pinned.keys().copied().fold(HybridTime::from_micros(now.saturating_sub(keep_micros)), Ord::min);
        let horizon = self.collection.horizon(kept, oldest);
        if horizon != kept {
            self.shared.keep_from(horizon);
            batch.put(Space::Undecided, KeyKind::Horizon.only(), encode(&(horizon.position, horizon.time))?);
        }
        Ok(horizon)
    }

    /// Sweeps on, and forgets truncations that it has done away with; whether a round has ended.
    fn sweep_on(&mut self, batch: &mut StoreBatch, horizon: ReadPoint, most: usize) -> Result<bool> {
        if horizon.time == HybridTime::MIN || !self.collection.sweep(batch, self.shared, self.copies, horizon, most)? {
            return Ok(false);
        }
        let round = std::mem::take(&mut self.collection.round);
        // A round that began before goes past what it has passed already.
        self.collection.switched.take_if(|switched| round.horizon.is_some_and(|horizon| *switched <= horizon.time));
        (self.collection.swept, self.collection.left) = (round.settled, round.left);
        let truncations = self.shared.truncations();
        // A copy on its way may still bring rows that one removes.
        let settled = truncations.iter().filter(|&(table, stream, _)| self.copies.get((table, stream)).is_none());
        let forgotten: Vec<_> =
            settled.filter(|&(table, stream, t)| round.has_done_away_with(table, stream, t)).collect();
        for &(table, stream, truncation) in &forgotten {
            batch.delete(Space::Undecided, keys::truncation(table, stream, truncation));
        }
        self.shared.store.write(std::mem::take(batch))?;
        for (table, stream, truncation) in forgotten {
            self.shared.change_truncations(|known| known.remove(table, stream, truncation));
        }
        Ok(true)
    }
}
