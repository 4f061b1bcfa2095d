//! The times of transaction IDs and commits, which increase regardless of what the wall clock does.

use super::{LocalError, Reason};
use crate::limits::LOCAL_IDS_AHEAD;
use crate::record::HybridTime;
use std::time::Duration;

/// The current time on the wall clock and on a monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClockReading {
    pub wall: HybridTime,
    /// The time on the monotonic clock, which deadlines use.
    pub monotonic: Duration,
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A clock that follows the wall clock while that moves forward. If the wall clock is set back,
/// this one continues at half speed until the two meet.
#[derive(Debug)]
pub(super) struct IncreasingClock {
    last: HybridTime,
    /// The monotonic time that `last` accounts for.
    at: Duration,
}

impl IncreasingClock {
    pub(super) fn starting_after(last: HybridTime, now: ClockReading) -> Self {
        Self { last, at: now.monotonic }
    }

    pub(super) fn read(&mut self, now: ClockReading) -> HybridTime {
        let advance = micros(now.monotonic.saturating_sub(self.at)) / 2;
        self.at += Duration::from_micros(advance * 2);
        self.last = now
            .wall
            .max(self.last.next())
            .max(HybridTime::from_micros(self.last.micros() + advance));
        self.last
    }

    /// # Errors
    /// The wall clock is behind this clock by more than `max_offset`.
    pub(super) fn check(
        &mut self,
        now: ClockReading,
        max_offset: Duration,
    ) -> Result<(), LocalError> {
        // A new owner starts that far ahead of the previous one.
        let behind = self
            .read(now)
            .micros()
            .saturating_sub(now.wall.micros())
            .saturating_sub(micros(LOCAL_IDS_AHEAD));
        if behind <= micros(max_offset) {
            return Ok(());
        }
        Err(Reason::ClockOffset.error(format!(
            "this node gives no transaction ids: its clock is {} s behind the times in the log, \
             and local.max_clock_offset is {} s; set the clock, or raise that key if it was the \
             earlier clock that was wrong",
            behind / 1_000_000,
            max_offset.as_secs()
        )))
    }
}
