//! What one process has learned about a shared log's servers, for all its connections to use.
//!
//! This includes the address that works, the timeline of a PostgreSQL server, and the failures of
//! background requests, which the status shows as warnings. PostgreSQL starts a new timeline
//! whenever a standby is promoted, so a higher timeline reveals a failover.

use crate::limits::LOG_FAILURE_RETENTION;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use tokio::sync::SetOnce;
use tokio::time::Instant;
use untorn_api::txn_log::LogError;

/// How a warning about the log's server begins, in the daemon's log and in `untorn status`.
pub const WARNING_PREFIX: &str = "transaction log: ";

/// The observations of one process. Clones share their state.
///
/// It travels inside a configuration but is not part of its value, so all instances compare equal.
#[derive(Clone, Debug, Default)]
pub struct Observed(Arc<State>);

#[derive(Debug, Default)]
struct State {
    address: AtomicUsize,
    /// The timeline to use, or 0 if none has been seen yet.
    timeline: AtomicU32,
    is_pinned: AtomicBool,
    survives_failover: AtomicBool,
    failed_over: SetOnce<()>,
    /// The last failure of each background task.
    failures: Mutex<BTreeMap<String, Failure>>,
}

#[derive(Debug)]
struct Failure {
    at: Instant,
    message: String,
}

impl Failure {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < LOG_FAILURE_RETENTION
    }
}

impl PartialEq for Observed {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Observed {}

impl Observed {
    /// The index of the address that last accepted a connection.
    #[must_use]
    pub fn address(&self) -> usize {
        self.0.address.load(Ordering::Relaxed)
    }

    pub fn set_address(&self, index: usize) {
        self.0.address.store(index, Ordering::Relaxed);
    }

    /// Records a PostgreSQL primary's timeline, and returns the only timeline that the process may
    /// use. That is the first one seen if the timeline is pinned, and otherwise the highest one
    /// seen.
    #[must_use]
    pub fn usable_timeline(&self, timeline: u32) -> u32 {
        let stored = &self.0.timeline;
        if !self.is_pinned() {
            return stored.fetch_max(timeline, Ordering::Relaxed).max(timeline);
        }

        // Timelines start at 1, so 0 means that none has been seen yet.
        let pinned = match stored.compare_exchange(0, timeline, Ordering::SeqCst, Ordering::SeqCst)
        {
            Ok(_) => timeline,
            Err(earlier) => earlier,
        };
        if timeline > pinned {
            self.0.failed_over.set(()).ok();
        }
        pinned
    }

    /// Makes the process use only the first timeline that it sees.
    ///
    /// In a failover, the log and a replica on the same server may both lose their last commits.
    /// This process would then be ahead of them, whereas a new process can continue from what
    /// remains.
    pub fn pin_timeline(&self) {
        self.0.is_pinned.store(true, Ordering::SeqCst);
    }

    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.0.is_pinned.load(Ordering::SeqCst)
    }

    /// Records whether the sources retain what the server's standby lacks, so that the standby may
    /// be asynchronous.
    pub fn set_survives_failover(&self, survives: bool) {
        self.0.survives_failover.store(survives, Ordering::SeqCst);
    }

    #[must_use]
    pub fn survives_failover(&self) -> bool {
        self.0.survives_failover.load(Ordering::SeqCst)
    }

    /// Waits until a server has had a later timeline than the pinned one.
    pub async fn until_failed_over(&self) {
        self.0.failed_over.wait().await;
    }

    /// Records the result of a background request. A success clears the task's earlier failure.
    /// `task` is a phrase that can follow "could not", such as "delete trimmed entries".
    pub fn record(&self, task: &str, result: Result<(), LogError>) {
        match result {
            Ok(()) => {
                self.0.failures.lock().remove(task);
            }
            Err(error) => self.record_failure(task, format!("could not {task}: {error}")),
        }
    }

    /// Records a failure, and logs it unless the same task has failed recently.
    pub fn record_failure(&self, task: &str, message: String) {
        let failure = Failure { at: Instant::now(), message: message.clone() };
        let previous = self.0.failures.lock().insert(task.into(), failure);
        if !previous.is_some_and(|failure| failure.is_recent()) {
            tracing::warn!("{WARNING_PREFIX}{message}");
        }
    }

    /// Returns the recent failures that no success has followed.
    #[must_use]
    pub fn failures(&self) -> Vec<String> {
        let failures = self.0.failures.lock();
        let recent = failures.values().filter(|failure| failure.is_recent());
        recent.map(|failure| failure.message.clone()).collect()
    }
}

/// Ends the message of every request that did not reach the log's server.
pub(crate) const CHECK_ADDRESS: &str = "check its address in [log], and that the server is running";

/// Whether an error's text says that the log's server was not reached. A heartbeat passes its
/// errors on only as text.
#[must_use]
pub fn is_unreachable(error: &str) -> bool {
    error.contains(CHECK_ADDRESS)
}
