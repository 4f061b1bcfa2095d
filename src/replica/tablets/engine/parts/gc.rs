//! Garbage collection of versions that no reader can see any more.
//!
//! The *sweep* scans the versions of all replicated tables in short steps, and one complete pass is
//! a *round*. It advances with every apply call that writes, and in the background
//! (`maintenance.rs`) while there is enough garbage. After a round, truncations that no longer hide
//! any version are deleted.
//!
//! The *horizon* is the oldest read point that can still be read: the safe read point of `keep_age`
//! ago. While a source is idle, the newest safe read point stays the same and eventually becomes
//! the horizon. Reads before the horizon are rejected as soon as it advances
//! ([`untorn_api::tablet::TabletError::TooOld`]), and only then are versions deleted.

use super::copies::Copies;
use super::keyspace::version_key;
use super::shared::Shared;
use crate::format::{StoredVersion, decode, encode};
use crate::keys::{self, KeyKind};
use crate::store::{Read, Space, Store, StoreBatch};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use untorn_api::tablet::Result;
use untorn_core::coordinator::ReadPoint;
use untorn_core::mvcc::{Truncation, Truncations, VersionMeta, collectable};
use untorn_core::record::{HybridTime, SourceTabletId, TableId};

/// Versions scanned per version written. Greater than 1, so that the sweep outpaces the writes.
const SCANNED_PER_WRITE: usize = 2;
/// Versions scanned in one background step, regardless of the write rate. This takes a few
/// milliseconds.
const STEP_VERSIONS: usize = 4_096;
/// The row bytes after which a step ends. Rows are read even if they are only skipped.
const STEP_BYTES: usize = 1 << 20;
/// How many newer versions of a key are skipped one by one before seeking to those at or before the
/// horizon.
const STEPS_BEFORE_SEEK: usize = 16;
/// How many read points between now and the horizon are remembered. The horizon advances in steps
/// of `keep_age` divided by this.
const HORIZON_STEPS: u64 = 64;

/// A background round runs only if at least one in this many versions may be garbage. Scanning
/// every version costs more than retaining a few old ones.
const ROUND_THRESHOLD_DIVISOR: u64 = 8;

/// A safe read point that the tablet has received.
#[derive(Clone, Copy, Debug)]
struct SafePoint {
    at: ReadPoint,
    /// The number of versions written by then.
    written: u64,
}

/// The progress of garbage collection.
#[derive(Default, Debug)]
pub(crate) struct GcState {
    /// The minimum number of versions to retain for a key that is not deleted.
    keep_versions: usize,
    /// The key at which the sweep resumes. Empty at the start of a round.
    cursor: Vec<u8>,
    /// The current round.
    round: SweepRound,
    /// Received safe read points, ascending.
    points: VecDeque<SafePoint>,
    /// The last safe read point received.
    newest: Option<SafePoint>,
    /// The time of the last table switch, as long as versions that it replaced may remain.
    switched: Option<HybridTime>,
    /// Versions written since the last call of [`GarbageCollector::collect`].
    new: usize,
    /// Versions written since startup, plus one if the restart interrupted a sweep.
    written: u64,
    /// How many of the written versions the horizon has passed.
    expired: u64,
    /// The value of `expired` at the start of the last complete round.
    swept: u64,
    /// How many versions remained after the last complete round.
    remaining: u64,
    /// The time up to which collection was complete when this process started.
    swept_at_startup: HybridTime,
    /// The times at which downstream replicas are copying, each with the safe time of its last
    /// request.
    pinned: BTreeMap<HybridTime, HybridTime>,
}

impl GcState {
    /// Creates the state at startup. `swept` is the time up to which collection was complete, and
    /// the number of versions that remained then.
    pub(crate) fn recover(
        keep_versions: usize,
        swept: Option<(HybridTime, u64)>,
        horizon: HybridTime,
        safe_time: HybridTime,
    ) -> Self {
        let (swept_at_startup, remaining) = swept.unwrap_or_default();
        Self {
            keep_versions,
            // The counts are not stored, so one version stands for all that were left unswept.
            written: if swept_at_startup < safe_time { 1 } else { 0 },
            expired: if swept_at_startup < horizon { 1 } else { 0 },
            remaining,
            swept_at_startup,
            ..Self::default()
        }
    }

    /// Holds the horizon at or before `time`, until that time has not been requested for a full
    /// retention period.
    pub(crate) fn pin(&mut self, time: HybridTime, safe_time: HybridTime) {
        self.pinned.insert(time, safe_time);
    }

    /// Returns the last safe read point received.
    pub(crate) fn safe(&self) -> Option<ReadPoint> {
        self.newest.map(|point| point.at)
    }

    pub(crate) fn count_version(&mut self) {
        self.new += 1;
    }

    /// Records a table switch at this time.
    pub(crate) fn record_switch(&mut self, time: HybridTime) {
        self.switched = self.switched.max(Some(time));
    }

    /// Records newly written versions, and the safe read point received after them.
    fn observe(&mut self, safe: Option<ReadPoint>, written: usize, keep_micros: u64) {
        self.written += written as u64;
        let Some(safe) = safe else { return };
        // Account for versions that were written before startup and that no safe read point covered
        // then.
        if self.written == 0 && safe.time > self.swept_at_startup {
            self.written = 1;
        }

        // Only a sample of the points is kept: about `HORIZON_STEPS` per retention period.
        let point = SafePoint { at: safe, written: self.written };
        let is_next_step = self.points.back().is_none_or(|last| {
            safe.time.micros().saturating_sub(last.at.time.micros()) > keep_micros / HORIZON_STEPS
        });
        if is_next_step {
            self.points.push_back(point);
        }
        self.newest = Some(point);
    }

    /// Advances `horizon` to the last received safe read point at or before `oldest`, and returns
    /// it.
    fn advance_horizon(&mut self, mut horizon: ReadPoint, oldest: HybridTime) -> ReadPoint {
        let mut pass = |point: SafePoint| {
            horizon.position = horizon.position.max(point.at.position);
            horizon.time = horizon.time.max(point.at.time);
            self.expired = self.expired.max(point.written);
        };

        while let Some(point) = self.points.pop_front_if(|point| point.at.time <= oldest) {
            pass(point);
        }
        // The newest point may have been too close to its predecessor to be added to `points`.
        if let Some(newest) = self.newest
            && newest.at.time <= oldest
        {
            pass(newest);
        }
        horizon
    }

    /// Whether rows that a copy replaced, or those of a hidden table, may be older than the
    /// horizon.
    fn has_replaced_rows(&self, horizon: ReadPoint) -> bool {
        self.switched.is_some_and(|switched| switched <= horizon.time)
    }

    /// Whether the sweep should continue even without writes.
    fn is_due(&self, horizon: ReadPoint) -> bool {
        // The garbage is estimated: each version that the horizon has passed may have replaced one.
        let unswept = self.expired - self.swept;
        let has_enough_garbage =
            unswept > 0 && unswept.saturating_mul(ROUND_THRESHOLD_DIVISOR) >= self.remaining;
        self.has_replaced_rows(horizon) || has_enough_garbage
    }

    /// Scans about `limit` more versions. Returns whether the round has reached the end.
    fn sweep<S: Store>(
        &mut self,
        batch: &mut StoreBatch,
        shared: &Shared<S>,
        copies: &Copies,
        horizon: ReadPoint,
        limit: usize,
    ) -> Result<bool> {
        if self.round.horizon.is_none() {
            self.round.horizon = Some(horizon);
            self.round.expired = self.expired;
        }

        let start = KeyKind::Version.single_key();
        // Local tables sort last, and have their own collector (`local_gc`).
        let (below, _) = keys::table_versions(TableId::FIRST_LOCAL);

        // A seek must not skip any of the newest `keep_versions`, because `collectable` counts
        // them.
        let steps_before_seek = STEPS_BEFORE_SEEK.max(self.keep_versions);
        let mut from =
            if self.cursor.is_empty() { start } else { std::mem::take(&mut self.cursor) };
        let mut versions = KeyVersions::default();
        let truncations = shared.truncations();
        let mut scanned = 0;
        let mut bytes = 0;
        'search: loop {
            for entry in shared.store.scan(Space::Versions, &from, &below) {
                let (key, value) = entry?;
                let parsed = version_key(key.as_ref())?;
                if parsed.table != versions.table || parsed.row != versions.row {
                    let is_kept = must_keep(shared, copies, &versions)?;
                    self.drop_versions(batch, &versions, horizon, &truncations, is_kept);
                    // A step ends only between keys, because a key's versions are judged together.
                    if scanned >= limit || bytes >= STEP_BYTES {
                        self.cursor = key.as_ref().to_vec();
                        return Ok(false);
                    }
                    versions = KeyVersions {
                        table: parsed.table,
                        row: parsed.row.to_vec(),
                        stamps: Vec::new(),
                    };
                }
                scanned += 1;
                bytes += value.as_ref().len();
                let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                versions.stamps.push(version.stamp(parsed.time, parsed.stream));

                // A frequently written key has many versions after the horizon, which readers still
                // need. Skip them by starting a new scan at the horizon.
                if parsed.time > horizon.time && versions.stamps.len() == steps_before_seek {
                    from = keys::version(
                        versions.table,
                        &versions.row,
                        horizon.time,
                        SourceTabletId(0),
                    );
                    continue 'search;
                }
            }
            let is_kept = must_keep(shared, copies, &versions)?;
            self.drop_versions(batch, &versions, horizon, &truncations, is_kept);
            return Ok(true);
        }
    }

    /// Deletes one key's collectable versions, and counts the others for the current round.
    fn drop_versions(
        &mut self,
        batch: &mut StoreBatch,
        versions: &KeyVersions,
        horizon: ReadPoint,
        truncations: &Truncations,
        is_kept: bool,
    ) {
        let dropped = if is_kept {
            Vec::new()
        } else {
            collectable(versions.table, &versions.stamps, horizon, self.keep_versions, truncations)
        };

        // `dropped` has ascending indexes into `stamps`, so one pass matches them up.
        let mut dropped = dropped.into_iter();
        self.round.remaining += (versions.stamps.len() - dropped.len()) as u64;
        let mut next = dropped.next();
        for (index, stamp) in versions.stamps.iter().enumerate() {
            if next == Some(index) {
                batch.delete(
                    Space::Versions,
                    keys::version(versions.table, &versions.row, stamp.time, stamp.stream),
                );
                next = dropped.next();
            } else if !truncations.is_empty() {
                // The oldest retained version determines which truncations are still needed.
                let oldest =
                    self.round.oldest.entry((versions.table, stamp.stream)).or_insert(stamp.time);
                *oldest = stamp.time.min(*oldest);
            }
        }
    }
}

/// Whether none of a key's versions may be collected yet.
fn must_keep<S: Store>(
    shared: &Shared<S>,
    copies: &Copies,
    versions: &KeyVersions,
) -> Result<bool> {
    // Collect nothing during a copy: a delete after its base hides a row that may still arrive, and
    // cells are filled from its rows until it becomes visible.
    if copies.of_table(versions.table).next().is_some() {
        return Ok(true);
    }
    // An older version may be another stream's current row.
    if versions.stamps.windows(2).all(|pair| pair[0].stream == pair[1].stream) {
        return Ok(false);
    }
    let mark = keys::duplicate(versions.table, &versions.row);
    Ok(shared.store.get(Space::Undecided, &mark)?.is_some())
}

/// One pass of the sweep over all keys.
#[derive(Default, Debug)]
struct SweepRound {
    /// The horizon at the start of the round, or `None` before its first step.
    horizon: Option<ReadPoint>,
    /// How many written versions that horizon had passed.
    expired: u64,
    /// The number of versions that the round retained.
    remaining: u64,
    /// The time of the oldest retained version, by table and stream.
    oldest: BTreeMap<(TableId, SourceTabletId), HybridTime>,
}

impl SweepRound {
    /// Whether a truncation can be deleted after this round, because it hides no remaining version.
    ///
    /// The truncation must also be at or before the round's horizon. Everything up to there was
    /// decided before the round started, so no older version can still arrive.
    fn is_obsolete(&self, table: TableId, stream: SourceTabletId, truncation: Truncation) -> bool {
        let is_expired = |horizon: ReadPoint| {
            truncation.time <= horizon.time && truncation.position <= horizon.position
        };
        let oldest_remaining = self.oldest.get(&(table, stream));
        self.horizon.is_some_and(is_expired)
            && oldest_remaining.is_none_or(|oldest| *oldest >= truncation.time)
    }
}

/// The metadata of one key's versions.
#[derive(Default)]
struct KeyVersions {
    table: TableId,
    row: Vec<u8>,
    stamps: Vec<VersionMeta>,
}

/// The garbage collector, with the tablet state that it borrows.
pub(crate) struct GarbageCollector<'a, S> {
    pub(crate) gc: &'a mut GcState,
    pub(crate) shared: &'a Shared<S>,
    pub(crate) copies: &'a Copies,
    pub(crate) safe_time: HybridTime,
    pub(crate) keep_age: Option<Duration>,
}

impl<S: Store> GarbageCollector<'_, S> {
    /// Advances the horizon if it is due, and continues the sweep.
    ///
    /// Called after each batch of decisions, with that batch's safe read point.
    pub(crate) fn collect(&mut self, safe: Option<ReadPoint>) -> Result {
        let written = std::mem::take(&mut self.gc.new);
        let Some(keep_micros) = self.keep_micros() else { return Ok(()) };
        self.gc.observe(safe, written, keep_micros);
        let mut batch = StoreBatch::default();
        let horizon = self.raise_horizon(&mut batch, Duration::ZERO, keep_micros)?;
        let budget = written * SCANNED_PER_WRITE;
        if budget > 0 {
            self.continue_sweep(&mut batch, horizon, budget)?;
        }
        Ok(self.shared.store.write(batch)?)
    }

    /// Continues the sweep without writes, `idle` after the last safe read point was received.
    /// Returns whether there is more to do.
    pub(crate) fn collect_more(&mut self, idle: Duration) -> Result<bool> {
        let Some(keep_micros) = self.keep_micros() else { return Ok(false) };
        let mut batch = StoreBatch::default();
        let horizon = self.raise_horizon(&mut batch, idle, keep_micros)?;
        let is_due = horizon.time > HybridTime::MIN && self.gc.is_due(horizon);
        let mut has_round_ended = false;
        if is_due {
            has_round_ended = self.continue_sweep(&mut batch, horizon, STEP_VERSIONS)?;
        }

        if has_round_ended && !self.gc.is_due(horizon) {
            // Record the progress, so that a restart need not scan everything again.
            batch.put(
                Space::Undecided,
                KeyKind::Swept.single_key(),
                encode(&(horizon.time, self.gc.remaining))?,
            );
        }
        self.shared.store.write(batch)?;
        Ok(is_due)
    }

    /// Returns the retention period, or `None` if versions are never collected or there is no safe
    /// time to count from.
    fn keep_micros(&self) -> Option<u64> {
        let keep_age = self.keep_age?;
        // A staging store deletes versions when its server has them, not when they are old.
        if self.safe_time == HybridTime::MIN || self.copies.is_staging() {
            return None;
        }
        Some(u64::try_from(keep_age.as_micros()).unwrap_or(u64::MAX))
    }

    /// Advances the horizon as far as the retention period and the pins allow, and returns it.
    fn raise_horizon(
        &mut self,
        batch: &mut StoreBatch,
        idle: Duration,
        keep_micros: u64,
    ) -> Result<ReadPoint> {
        let idle_micros = u64::try_from(idle.as_micros()).unwrap_or(u64::MAX);
        let now = self.safe_time.micros().saturating_add(idle_micros);
        let current = self.shared.horizon();

        // A downstream replica's copy holds the horizon back, until it has sent no request for a
        // whole retention period.
        let pinned = &mut self.gc.pinned;
        let safe = self.safe_time.micros();
        pinned.retain(|_, requested_at| requested_at.micros().saturating_add(keep_micros) >= safe);
        let mut oldest = HybridTime::from_micros(now.saturating_sub(keep_micros));
        if let Some((&oldest_pin, _)) = pinned.first_key_value() {
            oldest = oldest.min(oldest_pin);
        }

        let horizon = self.gc.advance_horizon(current, oldest);
        if horizon != current {
            self.shared.set_horizon(horizon);
            batch.put(
                Space::Undecided,
                KeyKind::Horizon.single_key(),
                encode(&(horizon.position, horizon.time))?,
            );
        }
        Ok(horizon)
    }

    /// Continues the sweep, and deletes the truncations that it has made obsolete. Returns whether
    /// a round has ended.
    fn continue_sweep(
        &mut self,
        batch: &mut StoreBatch,
        horizon: ReadPoint,
        limit: usize,
    ) -> Result<bool> {
        if horizon.time == HybridTime::MIN {
            return Ok(false);
        }

        let has_round_ended = self.gc.sweep(batch, self.shared, self.copies, horizon, limit)?;
        if !has_round_ended {
            return Ok(false);
        }
        let round = std::mem::take(&mut self.gc.round);

        // A round that started before the horizon passed the switch has missed some replaced
        // versions, so another is needed.
        if round.horizon.is_some_and(|horizon| self.gc.has_replaced_rows(horizon)) {
            self.gc.switched = None;
        }

        self.gc.swept = round.expired;
        self.gc.remaining = round.remaining;

        self.delete_obsolete_truncations(batch, &round)?;
        Ok(true)
    }

    /// Deletes the truncations that a complete round has made obsolete, and writes the batch.
    fn delete_obsolete_truncations(&self, batch: &mut StoreBatch, round: &SweepRound) -> Result {
        let truncations = self.shared.truncations();
        // A copy in progress may still deliver rows that a truncation removes.
        let candidates = truncations
            .iter()
            .filter(|&(table, stream, _)| self.copies.get((table, stream)).is_none());
        let obsolete: Vec<_> =
            candidates.filter(|&(table, stream, t)| round.is_obsolete(table, stream, t)).collect();
        for &(table, stream, truncation) in &obsolete {
            batch.delete(Space::Undecided, keys::truncation(table, stream, truncation));
        }

        // Readers need a truncation until the versions that it hides have been deleted, so the
        // batch is written first.
        self.shared.store.write(std::mem::take(batch))?;
        for (table, stream, truncation) in obsolete {
            self.shared.change_truncations(|all| all.remove(table, stream, truncation));
        }
        Ok(())
    }
}
