//! The times of ids and commits: they rise whatever the clock does.

use super::{LocalError, Reason};
use crate::limits::LOCAL_IDS_AHEAD;
use crate::record::HybridTime;
use std::time::Duration;

/// Now, by two clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Moment {
    pub wall: HybridTime,
    /// By one that nobody sets. Deadlines follow it.
    pub running: Duration,
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The wall clock while that goes forward. When it is set back, this one goes on at half speed until the two meet.
#[derive(Debug)]
pub(super) struct RisingClock {
    last: HybridTime,
    /// The running time that `last` accounts for.
    at: Duration,
}

impl RisingClock {
    pub(super) fn above(last: HybridTime, now: Moment) -> Self {
        Self { last, at: now.running }
    }

    pub(super) fn read(&mut self, now: Moment) -> HybridTime {
        let crept = micros(now.running.saturating_sub(self.at)) / 2;
        self.at += Duration::from_micros(crept * 2);
        self.last = now.wall.max(self.last.next()).max(HybridTime::from_micros(self.last.micros() + crept));
        self.last
    }

    /// # Errors
    /// The wall clock is behind by more than this.
    pub(super) fn check(&mut self, now: Moment, most: Duration) -> Result<(), LocalError> {
        // An owner begins that far ahead of the one before.
        let behind = self.read(now).micros().saturating_sub(now.wall.micros()).saturating_sub(micros(LOCAL_IDS_AHEAD));
        if behind <= micros(most) {
            return Ok(());
        }
        Err(Reason::ClockOffset.error(format!(
            "this node gives no transaction ids: its clock is {} s behind the times in the log, and local.max_clock_offset is {} s; set \
             the clock, or raise that key if it was the earlier clock that was wrong",
            behind / 1_000_000,
            most.as_secs()
        )))
    }
}
