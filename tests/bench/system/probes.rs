//! Times *probes*: single-row commits to the table `probe`, until they are visible at the replica.

use std::io;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use untorn_tools::bench::server::BenchSession;

/// The interval between probe commits. Probes do not wait for earlier ones, so a stall counts
/// against every commit that it delays.
const PROBE_EVERY: Duration = Duration::from_millis(10);
/// The interval between polls of the replica.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The capacity for probes that are not visible yet: half a minute's worth.
const PROBES_WAITING: usize = 3_000;
/// How long a probe may take to become visible.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// Commits rows to the table `probe` for `seconds`, and returns the milliseconds until each was
/// visible.
pub async fn delays(
    source: &BenchSession,
    replica: &BenchSession,
    seconds: u64,
) -> io::Result<Vec<f64>> {
    let (committed, commits) = mpsc::channel(PROBES_WAITING);
    let started_at = Instant::now();
    let writing = async move {
        let mut due = tokio::time::interval(PROBE_EVERY);
        while started_at.elapsed() < Duration::from_secs(seconds) {
            due.tick().await;
            let id = commit(source).await?;
            committed.send((id, Instant::now())).await.map_err(io::Error::other)?;
        }
        // Closing the channel lets `watch` return after the last commit.
        drop(committed);
        Ok::<_, io::Error>(())
    };
    let (millis, ()) = tokio::try_join!(watch(replica, commits), writing)?;
    Ok(millis)
}

/// Returns, for each commit, the milliseconds from its acknowledgment until a poll of the replica
/// finds it.
async fn watch(
    replica: &BenchSession,
    mut commits: mpsc::Receiver<(u64, Instant)>,
) -> io::Result<Vec<f64>> {
    let mut millis = Vec::new();
    while let Some((id, at)) = commits.recv().await {
        while newest(replica).await? < id {
            if at.elapsed() > PROBE_TIMEOUT {
                return Err(io::Error::other("timed out waiting for a commit to become visible"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        millis.push(at.elapsed().as_secs_f64() * 1e3);
    }
    Ok(millis)
}

/// Commits a probe, and returns its ID.
pub async fn commit(source: &BenchSession) -> io::Result<u64> {
    query_u64(source, "INSERT INTO probe DEFAULT VALUES RETURNING id").await
}

/// Returns the ID of the newest probe that is visible.
pub async fn newest(replica: &BenchSession) -> io::Result<u64> {
    query_u64(replica, "SELECT max(id) FROM probe").await
}

async fn query_u64(session: &BenchSession, sql: &str) -> io::Result<u64> {
    Ok(session.run(sql).await?.and_then(|id| id.parse().ok()).unwrap_or_default())
}
