//! Measures how fast a source streams a workload to a client that discards it: the upper bound for
//! any streaming consumer.

use std::io;
use std::time::{Duration, Instant};
use untorn_pg_client::Target;
use untorn_source::postgres::SourceSessions;
use untorn_tools::bench::server::BenchServer;

/// The replication slot. It must exist before the workload runs.
pub const SLOT: &str = "ceiling";

/// The size of the header of a WAL data message.
const HEADER_BYTES: usize = 25;

/// Returns the seconds needed to stream the workload, up to the transaction that marks its end.
pub async fn seconds(source: &BenchServer) -> io::Result<f64> {
    let target =
        Target::parse("source", &source.conninfo("postgres"), None).map_err(io::Error::other)?;
    let started_at = Instant::now();
    let mut session = target
        .replication(Duration::ZERO)
        .await
        .map_err(|error| io::Error::other(error.to_string()))?;
    let start = format!(
        "START_REPLICATION SLOT {SLOT} LOGICAL 0/0 (proto_version '2', publication_names \
         'untorn', streaming 'on')"
    );
    // This client sends no feedback, so the server would otherwise time the session out.
    let disabled = session.command("SET wal_sender_timeout = 0").await;
    disabled.map_err(|failure| io::Error::other(failure.message))?;
    session.start(&start).await.map_err(|failure| io::Error::other(failure.message))?;
    loop {
        let frames = session.read().await.map_err(|failure| io::Error::other(failure.message))?;
        let mut messages = frames.iter().filter_map(|frame| frame.get(HEADER_BYTES..));
        if messages.any(is_end_of_workload) {
            return Ok(started_at.elapsed().as_secs_f64());
        }
    }
}

/// Whether `message` is the Relation message for `over`, the table that the last transaction writes
/// to.
fn is_end_of_workload(message: &[u8]) -> bool {
    message.first() == Some(&b'R') && message.windows(6).any(|bytes| bytes == b"\0over\0")
}
