//! Reads the pages of coming rows in read-only sessions, while a writer would wait for the disk.
//!
//! A PostgreSQL backend reads one page at a time, whereas a volume serves many reads at once. So a
//! run is written in [slices](crate::rows::slices), and the rows of the next slices are looked up
//! in many sessions meanwhile. The distance is a small part of the server's cache, so that the
//! pages are still there when they are written.
//!
//! [`monitor`] finds out whether the writers wait for the disk. [`pool`] has the sessions, and
//! [`lookup`] their statements. A writer never waits for any of them, so their failures only cost
//! time. Citus has no generic plans for distributed tables, so nothing is prefetched there.

mod lookup;
mod monitor;
mod pool;

use crate::limits::{
    LOOKUP_ROWS_MAX, LOOKUPS_PER_DISTANCE, PREFETCH_PAGES_PER_ROW, PREFETCH_ROWS, SLICE_ROWS_MIN,
    SLICE_ROWS_ON_DISK, SLICE_TIME, SLOW_ROW, SLOW_SLICE, SLOW_SLICE_ROWS_MIN,
};
use crate::rows::changes::Changes;
use crate::rows::slices::Slicer;
use crate::servers::Servers;
use monitor::Monitor;
use parking_lot::Mutex;
use pool::Pool;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Whether others wait for a writer.
#[derive(Clone, Copy)]
pub(crate) enum Urgency {
    /// Nothing can commit before it has finished.
    InTurn,
    /// It is one of several that write ahead of their turn, and shares the cache with them.
    Ahead,
}

/// The prefetching for all of the replica's servers.
pub(crate) struct Prefetcher {
    /// The sessions of each server.
    pools: Vec<Arc<Pool>>,
    monitor: Arc<Monitor>,
    /// The size of a slice while nothing is prefetched.
    slice_rows: Mutex<u64>,
    /// A token of each run that is being written in slices, the oldest first.
    runs: Mutex<Vec<Weak<()>>>,
}

impl Prefetcher {
    /// With zero `sessions`, nothing is ever prefetched.
    pub(crate) fn new(servers: &Servers, sessions: usize) -> Self {
        let pools = Vec::from_iter(servers.targets().map(|target| Pool::new(target, sessions)));
        let monitor = Monitor::new(pools.clone());
        Self { pools, monitor, slice_rows: Mutex::new(SLICE_ROWS_MIN), runs: Mutex::default() }
    }

    /// Whether the writers have recently waited for the disk.
    pub(crate) fn is_disk_bound(&self) -> bool {
        self.monitor.is_disk_bound()
    }

    /// Returns a run's slices.
    pub(crate) fn slices(&self, changes: Changes, urgency: Urgency) -> Slices<'_> {
        let token = Arc::new(());
        let mut runs = self.runs.lock();
        runs.retain(|run| run.strong_count() > 0);
        runs.push(Arc::downgrade(&token));
        let slicer = Slicer::new(changes);
        Slices { prefetcher: self, urgency, token, slicer, ready: VecDeque::new() }
    }

    /// Whether a run needs no slicing.
    pub(crate) fn is_one_slice(&self, changes: &Changes) -> bool {
        let distance = self.distance();
        changes.row_count() <= distance.unwrap_or_else(|| self.slice_rows(None))
    }

    /// Starts to prefetch a run that is [one slice](Self::is_one_slice), if that is useful.
    pub(crate) fn prefetch(&self, changes: &Changes) -> Stopwatch<'_> {
        // Even a few rows are spread over the sessions.
        self.look_up(changes, self.distance().map(|_| changes.row_count()))
    }

    /// Queues a slice's lookups, if `distance` says how many rows are prefetched at once.
    fn look_up(&self, slice: &Changes, distance: Option<u64>) -> Stopwatch<'_> {
        let rows = slice.row_count();
        let mut lookups = None;
        if let Some(distance) = distance
            && rows >= SLOW_SLICE_ROWS_MIN
        {
            let size = (distance / LOOKUPS_PER_DISTANCE).clamp(2, LOOKUP_ROWS_MAX);
            let wanted = lookups.insert(Arc::new(()));
            for (server, pool) in self.pools.iter().enumerate() {
                pool.queue(lookup::of_slice(slice, server, size as usize), wanted);
            }
        }
        let has_citus = slice.first_changed().is_some_and(|table| table.info.has_citus);
        Stopwatch { prefetcher: self, rows, has_citus, lookups }
    }

    fn slice_rows(&self, distance: Option<u64>) -> u64 {
        match distance {
            Some(distance) => (distance / 4).max(SLICE_ROWS_MIN / 2),
            // The last writer of a window must soon reach a slice that can be prefetched.
            None if self.is_disk_bound() => SLICE_ROWS_ON_DISK,
            None => *self.slice_rows.lock(),
        }
    }

    /// Returns how many prefetched rows the server's cache has room for, if prefetching is useful now.
    fn distance(&self) -> Option<u64> {
        if !self.is_disk_bound() {
            return None;
        }
        let pages = self.pools.iter().map(|pool| pool.cached_pages()).min()?;
        Some((pages / PREFETCH_PAGES_PER_ROW).clamp(PREFETCH_ROWS.start, PREFETCH_ROWS.end))
    }

    /// Returns the part of that distance for the run with this token, which is written ahead.
    fn share_of(&self, token: &Arc<()>) -> Option<u64> {
        let distance = self.distance()?;
        let mut runs = self.runs.lock();
        runs.retain(|run| run.strong_count() > 0);
        let is_oldest = runs.first().is_some_and(|run| run.ptr_eq(&Arc::downgrade(token)));
        share(distance, runs.len() as u64, is_oldest)
    }
}

/// Divides the rows that may be prefetched among the writers, and returns the part of one.
fn share(distance: u64, writers: u64, is_oldest: bool) -> Option<u64> {
    let equal_share = distance / writers.max(1);
    if equal_share >= SLICE_ROWS_MIN {
        return Some(equal_share);
    }
    // A small cache has room for only one of them. The one that began first usually commits first.
    is_oldest.then_some(distance)
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.pools.iter().for_each(|pool| pool.close());
    }
}

/// Returns the size of the next slice, after one of `rows` rows has taken this long.
///
/// A slice that is being written gets no help any more, so it must not take long. Where the pages
/// are in memory, slices soon grow beyond the size of a run.
fn next_slice_rows(current: u64, rows: u64, elapsed: Duration) -> u64 {
    let is_informative = rows >= current / 2 || elapsed > SLICE_TIME;
    if !is_informative {
        return current;
    }
    let fitting = rows as f64 * SLICE_TIME.div_duration_f64(elapsed);
    (fitting as u64).clamp(SLICE_ROWS_MIN, current * 8)
}

/// The slices of a run that remain to be written. Dropping them cancels their lookups.
pub(crate) struct Slices<'a> {
    prefetcher: &'a Prefetcher,
    urgency: Urgency,
    /// Counts the run among the prefetcher's, until this is dropped.
    token: Arc<()>,
    slicer: Slicer,
    /// The slices whose lookups have been queued.
    ready: VecDeque<(Changes, Stopwatch<'a>)>,
}

impl<'a> Iterator for Slices<'a> {
    type Item = (Changes, Stopwatch<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let Self { prefetcher, urgency, token, slicer, ready } = self;
        let distance = match urgency {
            Urgency::InTurn => prefetcher.distance(),
            Urgency::Ahead => prefetcher.share_of(token),
        };
        let mut rows: u64 = ready.iter().map(|(_, stopwatch)| stopwatch.rows).sum();
        while ready.is_empty() || distance.is_some_and(|it| rows < it || ready.len() < 2) {
            let Some(slice) = slicer.take(prefetcher.slice_rows(distance)) else { break };
            let stopwatch = prefetcher.look_up(&slice, distance);
            rows += stopwatch.rows;
            ready.push_back((slice, stopwatch));
        }
        ready.pop_front()
    }
}

/// Observes how one slice is written.
pub(crate) struct Stopwatch<'a> {
    prefetcher: &'a Prefetcher,
    rows: u64,
    has_citus: bool,
    /// Set if the slice is prefetched. Its lookups are skipped once this is dropped.
    lookups: Option<Arc<()>>,
}

impl Stopwatch<'_> {
    /// Awaits the future that writes the slice. `backends` has its process ID on each server.
    pub(crate) async fn time<T>(self, backends: Vec<i32>, write: impl Future<Output = T>) -> T {
        let Prefetcher { monitor, slice_rows, .. } = self.prefetcher;
        if self.rows < SLOW_SLICE_ROWS_MIN {
            return write.await;
        }
        let _writer = monitor.add_writer(backends);
        if self.lookups.is_some() {
            monitor.measure();
            *slice_rows.lock() = SLICE_ROWS_MIN;
            return write.await;
        }

        // Only a slice that is suspiciously slow is worth asking the server about.
        let started_at = Instant::now();
        let threshold = SLOW_SLICE + SLOW_ROW.mul_f64(self.rows as f64);
        let mut write = pin!(write);
        let result = match tokio::time::timeout(threshold, &mut write).await {
            Ok(result) => result,
            Err(_) => {
                if !self.has_citus {
                    monitor.measure();
                }
                write.await
            }
        };
        let mut slice_rows = slice_rows.lock();
        *slice_rows = next_slice_rows(*slice_rows, self.rows, started_at.elapsed());
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_that_is_too_small_for_all_writers_serves_the_oldest() {
        assert_eq!(share(8_192, 32, false), Some(256));
        assert_eq!(share(512, 4, true), Some(128));
        assert_eq!(share(512, 7, true), Some(512));
        assert_eq!(share(512, 7, false), None);
    }

    #[test]
    fn slices_grow_in_memory_and_shrink_on_a_slow_disk() {
        let after = |current, rows: u64, micros| {
            next_slice_rows(current, rows, Duration::from_micros(rows * micros))
        };
        assert_eq!(after(SLICE_ROWS_MIN, SLICE_ROWS_MIN, 10), SLICE_ROWS_MIN * 8);
        assert_eq!(after(8_192, 8_192, 10), 20_000);
        assert_eq!(after(20_000, 20, 500), 20_000, "a small group says little");
        assert_eq!(after(20_000, 8_192, 2_000), SLICE_ROWS_MIN);
    }
}
