//! How far a stream has come in announcing its schema changes. `noted_changes` continues from there.

use crate::limits::NOTED_CHANGE_WAIT;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

#[derive(Default)]
pub(crate) struct Announcements {
    state: Mutex<State>,
    arrived: Notify,
    /// How many announcements have been found decided, or given up.
    examined: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    /// The number of complete announcements with definitions.
    count: u64,
    /// Whether the leader may know of a change, and the replica not yet.
    is_open: bool,
    /// The deadline of the wait before the next one. The stream's calls are canceled and repeated.
    waits_until: Option<Instant>,
    /// The request for a report of the publication that must be served before a change is applied.
    report: u64,
}

impl Announcements {
    /// Begins an announcement. It first lets the previous change become visible, because otherwise
    /// a series of them would hold readers until the last.
    pub(super) async fn open(&self) {
        let (count, deadline) = {
            let state = &mut *self.state.lock();
            if state.is_open {
                return;
            }
            (state.count, *state.waits_until.get_or_insert(Instant::now() + NOTED_CHANGE_WAIT))
        };
        let mut examined = self.examined.subscribe();
        timeout_at(deadline, examined.wait_for(|examined| *examined >= count)).await.ok();
        let state = &mut *self.state.lock();
        (state.is_open, state.waits_until) = (true, None);
    }

    pub(super) fn require_report(&self, request: u64) {
        self.state.lock().report = request;
    }

    /// Ends an announcement, if one is open.
    pub(super) fn close(&self, has_definitions: bool) {
        let mut state = self.state.lock();
        state.is_open = false;
        if has_definitions {
            state.count += 1;
            self.arrived.notify_one();
        }
    }

    /// Has the changes examined that were announced before the stream was opened again.
    pub(super) fn examine_again(&self) {
        self.arrived.notify_one();
    }

    /// Whether the leader or the replica may lack something about a change. `reported` is the last
    /// request for which the leader has received a report.
    pub(super) fn is_incomplete(&self, reported: u64) -> bool {
        let state = self.state.lock();
        state.is_open || reported < state.report
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().is_open
    }

    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    pub(crate) fn count(&self) -> u64 {
        self.state.lock().count
    }

    pub(crate) fn set_examined(&self, count: u64) {
        self.examined.send_replace(count);
    }
}
