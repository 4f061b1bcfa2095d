//! How fast those go who do the same again and again.

use std::time::{Duration, Instant};

/// The least that a reader waits between two reads.
const BREATH: Duration = Duration::from_millis(20);

/// Waits for twice as long as what began then has taken: whoever reads all the time takes the processor from what he is to watch.
pub async fn breathe(since: Instant) {
    tokio::time::sleep((since.elapsed() * 2).max(BREATH)).await;
}

/// Waits before something is asked again that was first asked at `begun`: for as long as asking takes, and the longer it has not come
/// about, the longer.
pub async fn ask_later(begun: Instant, asked: Instant) {
    let patience = (begun.elapsed() / 5).clamp(Duration::from_millis(50), Duration::from_secs(1));
    tokio::time::sleep(asked.elapsed().max(patience)).await;
}
