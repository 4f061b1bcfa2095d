//! Polling and timing helpers for benchmarks.

use super::server::BenchSession;
use std::io;
use std::time::{Duration, Instant};
use untorn_harness::init::awaits_first_copy;

/// How long one competitor may take for one workload.
pub const TIMEOUT: Duration = Duration::from_secs(1_200);
/// How often completion is checked and memory is sampled.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `done` until it returns true. Fails after [`TIMEOUT`], or if `done` fails for another
/// reason than a missing first copy.
pub async fn until(done: impl AsyncFnMut() -> io::Result<bool>) -> io::Result<()> {
    within(TIMEOUT, done).await
}

/// Like [`until`], with another timeout.
pub(super) async fn within(
    timeout: Duration,
    mut done: impl AsyncFnMut() -> io::Result<bool>,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        match done().await {
            Ok(true) => return Ok(()),
            Err(error) if !awaits_first_copy(&error.to_string()) => return Err(error),
            _ => {}
        }
        if Instant::now() > deadline {
            return Err(io::Error::other("timed out waiting for the system under test"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats a query until it returns true.
pub async fn until_true(session: &BenchSession, sql: &str) -> io::Result<()> {
    until(async || Ok(session.run(sql).await?.as_deref() == Some("t"))).await
}

/// Returns the value that `fraction` of the samples do not exceed, or 0 if there are none.
pub fn percentile(samples: &mut [f64], fraction: f64) -> f64 {
    samples.sort_by(f64::total_cmp);
    let rank = (samples.len() as f64 * fraction).ceil() as usize;
    samples.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

/// Returns the median of the samples, or 0 if there are none.
pub fn median(samples: &mut [f64]) -> f64 {
    percentile(samples, 0.5)
}

pub fn milliseconds_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}
