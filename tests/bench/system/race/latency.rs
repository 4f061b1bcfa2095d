//! Measures how long a commit at the source takes to become visible at the replica under load. The
//! load is half of the competitor's throughput; untorn is also measured at half of the native
//! subscription's.
//!
//! `race` uses this for each *competitor*: untorn, or a native subscription.

use super::report::Latency;
use super::workload::paced;
use crate::probes::{commit, delays, newest};
use std::io;
use std::time::{Duration, Instant};
use untorn_tools::bench::server::{BenchServer, BenchSession};
use untorn_tools::bench::wait::until;

/// How long probes run back to back before the load starts.
const WARM_UP: Duration = Duration::from_secs(1);

/// Measures commit latency for `seconds`, under a load of two-update transactions at the given
/// rate. The competitor must be running.
///
/// # Errors
/// Fails if a server fails, or if a commit does not become visible in time.
pub async fn measure(
    competitor: &'static str,
    source: &BenchServer,
    replica: &BenchSession,
    transactions_per_second: u64,
    seconds: u64,
) -> io::Result<Latency> {
    let load = source.connect("postgres").await?;
    let probe = source.connect("postgres").await?;
    // Warm up. The first probe becomes visible only after any backlog, and the others give the
    // competitor time to leave its catch-up mode.
    let started_at = Instant::now();
    while started_at.elapsed() < WARM_UP {
        let id = commit(&probe).await?;
        until(async || Ok(newest(replica).await? >= id)).await?;
    }
    load.run("SET synchronous_commit = off").await?;
    let workload = paced(transactions_per_second, seconds);
    let (mut millis, _) = tokio::try_join!(delays(&probe, replica, seconds), load.run(&workload))?;
    millis.sort_unstable_by(f64::total_cmp);
    let quantile = |fraction: f64| {
        millis.get((millis.len() as f64 * fraction) as usize).copied().unwrap_or_default()
    };
    Ok(Latency {
        point: "latency",
        competitor,
        rows_per_second: 2 * transactions_per_second,
        commits: millis.len() as u64,
        p50_ms: quantile(0.50),
        p99_ms: quantile(0.99),
        max_ms: millis.last().copied().unwrap_or_default(),
    })
}
