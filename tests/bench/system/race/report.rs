//! The results of `race`, and their text tables.

use serde::Serialize;
use std::fmt::Write;

/// The result of one competitor draining one workload.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Drain {
    /// The name of the workload.
    pub point: &'static str,
    pub competitor: &'static str,
    /// Transactions in the workload.
    pub transactions: u64,
    /// Rows that the workload changes.
    pub rows: u64,
    /// Seconds from the competitor's start until its last transaction is visible.
    pub seconds: f64,
    pub transactions_per_second: f64,
    pub rows_per_second: f64,
    /// CPU seconds per million rows of all processes on the replica side, including untorn.
    pub cpu_seconds_per_million_rows: f64,
    /// The peak combined private memory of the applying processes.
    pub peak_memory_bytes: u64,
    /// The WAL that the replica's server wrote.
    pub wal_bytes: u64,
    /// Whether the replica's rows match the source's by count and hash. The timing is valid only if
    /// they do.
    pub equal: bool,
    /// Throughput as a multiple of the native subscription's with the same `synchronous_commit`.
    /// `None` for the subscription itself.
    pub times_native: Option<f64>,
    /// Throughput as a fraction of the rate at which the source streams to a client that applies
    /// nothing.
    pub times_source: f64,
}

/// How long commits at the source took to become visible at the replica.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Latency {
    /// Always `latency`.
    pub point: &'static str,
    pub competitor: &'static str,
    /// The load: half of this competitor's throughput, or half of the native subscription's.
    pub rows_per_second: u64,
    /// The number of probe commits.
    pub commits: u64,
    /// The median time in milliseconds from a commit's acknowledgment until it was visible.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    pub max_ms: f64,
}

/// Formats latencies as a table. Returns an empty string if there are none.
#[must_use]
pub fn latency_table(latencies: &[Latency]) -> String {
    if latencies.is_empty() {
        return String::new();
    }
    let mut out = format!(
        "\n{:<8} {:<14} {:>10} {:>12} {:>9} {:>9} {:>9}\n",
        "measure", "system", "commits", "rows/s", "p50 ms", "p99 ms", "max ms"
    );
    for Latency { point, competitor, rows_per_second, commits, p50_ms, p99_ms, max_ms } in latencies
    {
        // Writing to a string cannot fail.
        let _ = writeln!(
            out,
            "{point:<8} {competitor:<14} {commits:>10} {rows_per_second:>12} {p50_ms:>9.1} \
             {p99_ms:>9.1} {max_ms:>9.1}"
        );
    }
    out
}

/// Formats drain results as a table.
#[must_use]
pub fn table(drains: &[Drain]) -> String {
    let mut out = format!(
        "{:<8} {:<14} {:>10} {:>12} {:>9} {:>9} {:>14} {:>9} {:>8}  {}\n",
        "workload",
        "system",
        "txn/s",
        "rows/s",
        "× native",
        "× source",
        "CPU s/M rows",
        "peak MiB",
        "WAL MiB",
        "equal"
    );
    for drain in drains {
        let times = drain.times_native.map_or_else(String::new, |times| format!("{times:.2}"));
        // Writing to a string cannot fail.
        let _ = writeln!(
            out,
            "{:<8} {:<14} {:>10.0} {:>12.0} {:>9} {:>9.2} {:>14.1} {:>9.1} {:>8}  {}",
            drain.point,
            drain.competitor,
            drain.transactions_per_second,
            drain.rows_per_second,
            times,
            drain.times_source,
            drain.cpu_seconds_per_million_rows,
            drain.peak_memory_bytes as f64 / f64::from(1 << 20),
            drain.wal_bytes >> 20,
            drain.equal
        );
    }
    out
}
