//! Whether an applier has had work lately (rule "idle").
//!
//! Some loops poll for a condition that only replicated work can bring about. They pause here, so
//! that they poll often while there is such work, and rarely while there is none.

use crate::limits::IDLE_AFTER;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

pub(crate) struct Activity {
    active_at: Mutex<Instant>,
    resumed: Notify,
}

impl Activity {
    /// A start counts as work.
    pub(crate) fn new() -> Self {
        Self { active_at: Mutex::new(Instant::now()), resumed: Notify::new() }
    }

    /// Records that there is work now, and ends the long pauses.
    pub(crate) fn record(&self) {
        // The clock is read under the lock. Otherwise a pause could find the applier idle at a later
        // time than this call finds it active, and would not be woken.
        let mut active_at = self.active_at.lock();
        if active_at.elapsed() >= IDLE_AFTER {
            self.resumed.notify_waiters();
        }
        *active_at = Instant::now();
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.active_at.lock().elapsed() >= IDLE_AFTER
    }

    /// Sleeps for `short` if there has been work lately. Otherwise sleeps until there is work, but
    /// at most for `long`.
    pub(crate) async fn pause(&self, short: Duration, long: Duration) {
        // This future is created before the test, so that no notification is missed.
        let resumed = self.resumed.notified();
        if self.is_idle() {
            timeout(long, resumed).await.ok();
        } else {
            sleep(short).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(100);
    const LONG: Duration = Duration::from_secs(60);

    async fn length_of_pause(activity: &Activity) -> Duration {
        let began_at = Instant::now();
        activity.pause(SHORT, LONG).await;
        began_at.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_are_long_only_without_work() {
        let activity = Activity::new();
        assert_eq!(length_of_pause(&activity).await, SHORT);
        sleep(IDLE_AFTER).await;
        assert_eq!(length_of_pause(&activity).await, LONG);

        let work = async {
            sleep(LONG / 2).await;
            activity.record();
        };
        let (length, ()) = tokio::join!(length_of_pause(&activity), work);
        assert_eq!(length, LONG / 2);
        assert_eq!(length_of_pause(&activity).await, SHORT);
    }
}
