//! Finds out whether the writers wait for the disk, by sampling their wait events.
//!
//! It measures only on request: after a slow slice, or to confirm that prefetching is still useful.
//! Its sessions close when nobody has asked for a while.

use super::pool::{APPLICATION_NAME, Pool};
use crate::limits::{
    DISK_BOUND_FOR, DISK_MEASURED_EVERY, DISK_SAMPLE_INTERVAL, DISK_SAMPLES, PREFETCH_IDLE_MAX,
    PREFETCH_PAUSE,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::debug;
use untorn_pg_client::{Failure, Sql};

/// Returns a row if one of the backends `$1`, or a session named `$2`, waits for a page.
const IS_WAITING: &str = "
    SELECT FROM pg_catalog.pg_stat_get_activity(NULL)
    WHERE (pid = ANY ($1) OR application_name = $2)
      AND wait_event IN ('DataFileRead', 'AioIoCompletion', 'BufferIO', 'BufferIo')
    LIMIT 1";

pub(super) struct Monitor {
    pools: Vec<Arc<Pool>>,
    state: Mutex<State>,
    requested: Notify,
}

#[derive(Default)]
struct State {
    /// For each writer that is writing a slice, its process ID on each server.
    writers: Vec<Vec<i32>>,
    is_running: bool,
    /// Requests before this time are ignored.
    due_at: Option<Instant>,
    disk_bound_until: Option<Instant>,
}

/// Removes a writer from the monitor when it is dropped.
pub(super) struct Writer<'a> {
    monitor: &'a Monitor,
    backends: Vec<i32>,
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.monitor.state.lock().writers.retain(|backends| *backends != self.backends);
    }
}

impl Monitor {
    pub(super) fn new(pools: Vec<Arc<Pool>>) -> Arc<Self> {
        Arc::new(Self { pools, state: Mutex::default(), requested: Notify::new() })
    }

    pub(super) fn add_writer(&self, backends: Vec<i32>) -> Writer<'_> {
        self.state.lock().writers.push(backends.clone());
        Writer { monitor: self, backends }
    }

    /// Whether the writers have recently waited for the disk.
    pub(super) fn is_disk_bound(&self) -> bool {
        self.state.lock().disk_bound_until.is_some_and(|time| Instant::now() < time)
    }

    /// Starts a measurement, unless there has just been one.
    pub(super) fn measure(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let is_too_early = state.due_at.is_some_and(|due_at| now < due_at);
        if is_too_early || !self.pools.iter().all(|pool| pool.is_enabled()) {
            return;
        }
        state.due_at = Some(now + DISK_MEASURED_EVERY);
        self.requested.notify_one();
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::spawn(Arc::clone(self).run());
        }
    }

    async fn run(self: Arc<Self>) {
        let result = self.serve_requests().await;
        let mut state = self.state.lock();
        state.is_running = false;
        if let Err(failure) = result {
            debug!(cause = failure.message, "could not measure the replica's waits for its disk");
            state.due_at = Some(Instant::now() + PREFETCH_PAUSE);
        }
    }

    async fn serve_requests(&self) -> Result<(), Failure> {
        let mut sessions = Vec::new();
        for pool in &self.pools {
            sessions.push(pool.connect().await?);
        }
        let mut pause = DISK_MEASURED_EVERY;
        while timeout(PREFETCH_IDLE_MAX, self.requested.notified()).await.is_ok() {
            if !self.finds_waits(&sessions).await? {
                // The slices may be slow for a lasting reason, such as a synchronous standby.
                self.state.lock().due_at = Some(Instant::now() + pause);
                pause = (pause * 3 / 2).min(PREFETCH_PAUSE);
                continue;
            }
            pause = DISK_MEASURED_EVERY;
            for (pool, sql) in self.pools.iter().zip(&sessions) {
                pool.update_limit(sql).await?;
            }
            self.state.lock().disk_bound_until = Some(Instant::now() + DISK_BOUND_FOR);
        }
        Ok(())
    }

    /// Whether somebody waits for a page in half of the samples. Samples are taken only during
    /// writes, which may pause between the groups of a steady load.
    async fn finds_waits(&self, sessions: &[Sql]) -> Result<bool, Failure> {
        let started_at = Instant::now();
        let mut waiting = 0;
        let mut working = 0;
        while waiting < DISK_SAMPLES / 2 && working <= DISK_SAMPLES / 2 {
            match self.sample(sessions).await? {
                Some(true) => waiting += 1,
                Some(false) => working += 1,
                None if started_at.elapsed() > DISK_MEASURED_EVERY => return Ok(false),
                None => {}
            }
            sleep(DISK_SAMPLE_INTERVAL).await;
        }
        Ok(waiting >= DISK_SAMPLES / 2)
    }

    /// Returns whether somebody waits for a page now, or `None` if nothing is being written.
    async fn sample(&self, sessions: &[Sql]) -> Result<Option<bool>, Failure> {
        let writers = self.state.lock().writers.clone();
        if writers.is_empty() {
            return Ok(None);
        }
        for (server, sql) in sessions.iter().enumerate() {
            let backends = Vec::from_iter(writers.iter().filter_map(|all| all.get(server)));
            let rows = sql.query_cached(IS_WAITING, &[&backends, &APPLICATION_NAME]).await?;
            if !rows.is_empty() {
                return Ok(Some(true));
            }
        }
        Ok(Some(false))
    }
}
