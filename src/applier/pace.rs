//! The [`Pace`] that an applier's pullers and its leader share (rule "pace").

use crate::activity::Activity;
use crate::limits::{CYCLE_SPREAD, PACE_SUSPENDED_FOR};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;
use untorn_core::flow::Pace;

pub(crate) struct SharedPace {
    pace: Mutex<Pace>,
    started_at: Instant,
    pub(crate) interval: Duration,
    changed: Notify,
    awaited_runs: AtomicUsize,
    pub(crate) activity: Activity,
}

/// A run of a cycle that is being stored. The leader's next log entry waits for its report.
pub(crate) struct AwaitedRun<'a>(&'a SharedPace);

impl Drop for AwaitedRun<'_> {
    fn drop(&mut self) {
        self.0.awaited_runs.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SharedPace {
    pub(crate) fn new(interval: Duration) -> Self {
        let pace = Mutex::new(Pace::new(interval));
        Self {
            pace,
            started_at: Instant::now(),
            interval,
            changed: Notify::new(),
            awaited_runs: AtomicUsize::new(0),
            activity: Activity::new(),
        }
    }

    pub(crate) fn await_run(&self) -> AwaitedRun<'_> {
        self.awaited_runs.fetch_add(1, Ordering::Relaxed);
        AwaitedRun(self)
    }

    /// Whether more reports of this cycle are about to arrive. A stream that needs more than half
    /// of the cycle does not delay the others.
    pub(crate) fn expects_reports(&self) -> bool {
        self.awaited_runs.load(Ordering::Relaxed) > 0
            && self.cycle().is_some_and(|cycle| cycle.start.elapsed() < self.interval / 2)
    }

    /// Returns the current cycle, or `None` if runs need not wait.
    pub(crate) fn cycle(&self) -> Option<Range<Instant>> {
        let cycle = self.pace.lock().cycle(self.started_at.elapsed())?;
        Some(self.started_at + cycle.began_at..self.started_at + cycle.ends_at)
    }

    /// Returns how long a step of a cycle waits for the other streams. A short interval is not
    /// worth that.
    pub(crate) fn spread(&self) -> Duration {
        if self.interval >= 16 * CYCLE_SPREAD { CYCLE_SPREAD } else { Duration::ZERO }
    }

    /// Completes when a cycle ends early, after this call.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// See [`Pace::record`].
    pub(crate) fn record(&self, commits: usize) {
        self.pace.lock().record(self.started_at.elapsed(), commits);
    }

    /// See [`Pace::restart_cycle`].
    pub(crate) fn restart_cycle(&self) {
        self.change(Pace::restart_cycle);
    }

    /// Lets no run wait for a while. Whoever waits for the replica calls this repeatedly.
    pub(crate) fn suspend(&self) {
        self.activity.record();
        self.change(|pace, now| pace.suspend(now + PACE_SUSPENDED_FOR));
    }

    /// Suspends the pace until `work` has completed.
    pub(crate) async fn suspended<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            self.suspend();
            if let Ok(result) = tokio::time::timeout(PACE_SUSPENDED_FOR / 2, &mut work).await {
                return result;
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut Pace, Duration)) {
        let now = self.started_at.elapsed();
        let mut pace = self.pace.lock();
        let before = pace.cycle(now);
        change(&mut pace, now);
        if pace.cycle(now) != before {
            self.changed.notify_waiters();
        }
    }
}
