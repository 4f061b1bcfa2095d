//! Measures how long a stream has lagged behind its server's flush position.
//!
//! The source records each flush position that it learns. The lag is the age of the oldest recorded
//! position that the stream has not reached, so it does not depend on the server's clock.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The minimum interval between samples, which bounds their number.
const RESOLUTION: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 4096;

/// Flush positions that the stream has not reached, with the time at which each was first seen;
/// oldest first.
#[derive(Default)]
pub struct FlushHistory(VecDeque<(u64, Instant)>);

impl FlushHistory {
    pub fn record(&mut self, flushed: u64, now: Instant) {
        // After a failover or an upgrade, the server may continue from a lower position.
        while self.0.pop_back_if(|(position, _)| *position > flushed).is_some() {}
        if self.0.back().is_none_or(|(position, at)| *position < flushed && now - *at >= RESOLUTION)
        {
            // Dropping every second sample keeps the oldest, which determines the lag.
            if self.0.len() == SAMPLES_MAX {
                self.0 = self.0.iter().copied().step_by(2).collect();
            }
            self.0.push_back((flushed, now));
        }
    }

    /// Returns the lag of a stream that has read everything up to `reached`.
    pub fn lag(&mut self, reached: u64, now: Instant) -> Duration {
        while self.0.pop_front_if(|(position, _)| *position <= reached).is_some() {}
        self.0.front().map_or(Duration::ZERO, |(_, at)| now - *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_oldest_position_that_is_not_reached() {
        let mut history = FlushHistory::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        [(100, 0), (100, 2), (200, 4)]
            .into_iter()
            .for_each(|(flushed, time)| history.record(flushed, at(time)));
        assert_eq!(
            [99, 100, 200].map(|reached| history.lag(reached, at(10)).as_secs()),
            [10, 6, 0]
        );
        history.record(300, at(10));
        history.record(50, at(12));
        assert_eq!(
            history.lag(50, at(20)),
            Duration::ZERO,
            "the server continues from a lower position"
        );
    }
}
