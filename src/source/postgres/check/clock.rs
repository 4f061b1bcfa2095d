//! Compares a server's clock with ours, and servers' clocks with each other.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use untorn_pg_client::{Failure, Sql};

/// How many times the clock is sampled. The sample with the shortest round trip is used.
const SAMPLES: usize = 5;

/// How far a server's clock is ahead of ours, to within the network latency.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServerClock {
    /// The offset in microseconds. Positive if the server is ahead.
    pub offset: i64,
    /// The maximum error of `offset` in either direction, in microseconds: half the round-trip
    /// time.
    pub uncertainty: i64,
}

impl ServerClock {
    /// Measures a server's clock.
    pub(super) async fn measure(sql: &mut Sql) -> Result<Self, Failure> {
        let mut best = Self { offset: 0, uncertainty: i64::MAX };
        for _ in 0..SAMPLES {
            let sent_at = SystemTime::now();
            let timer = Instant::now();
            let time = "SELECT (EXTRACT(EPOCH FROM clock_timestamp()) * 1000000)::int8::text";
            let server_time =
                sql.text(time).await?.and_then(|text| text.parse::<i64>().ok()).unwrap_or_default();

            // Assume that the server read its clock halfway through the round trip.
            let uncertainty = micros(timer.elapsed()) / 2;
            let local_time =
                micros(sent_at.duration_since(UNIX_EPOCH).unwrap_or_default()) + uncertainty;
            if uncertainty < best.uncertainty {
                best = Self { offset: server_time.saturating_sub(local_time), uncertainty };
            }
        }
        Ok(best)
    }

    /// Returns a lower bound on the difference between two clocks.
    #[must_use]
    pub fn min_difference(self, other: Self) -> Duration {
        let apart = self.offset.abs_diff(other.offset);
        let uncertainty =
            self.uncertainty.unsigned_abs().saturating_add(other.uncertainty.unsigned_abs());
        Duration::from_micros(apart.saturating_sub(uncertainty))
    }
}

fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_certain_counts_as_a_difference() {
        let clock = |offset, uncertainty| ServerClock { offset, uncertainty };
        assert_eq!(
            clock(-300_000, 1_000).min_difference(clock(400_000, 2_000)),
            Duration::from_millis(697)
        );
        assert_eq!(clock(5_000, 3_000).min_difference(clock(0, 3_000)), Duration::ZERO);
        assert_eq!(
            clock(i64::MIN, 0).min_difference(clock(i64::MAX, i64::MAX)).as_micros(),
            1 << 63
        );
    }
}
