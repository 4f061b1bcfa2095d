//! Throttling for loops that poll or read repeatedly.

use std::time::{Duration, Instant};

/// The minimum pause between two reads.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Sleeps for twice the time elapsed since `since`. A reader that never pauses takes the CPU from
/// the process that it observes.
pub async fn throttle(since: Instant) {
    tokio::time::sleep((since.elapsed() * 2).max(MIN_PAUSE)).await;
}

/// Sleeps before the next poll: at least as long as the last poll took, and longer the more time
/// has passed since `started_at`.
pub async fn back_off(started_at: Instant, polled_at: Instant) {
    let delay = (started_at.elapsed() / 5).clamp(Duration::from_millis(50), Duration::from_secs(1));
    tokio::time::sleep(polled_at.elapsed().max(delay)).await;
}
