//! Measures the append rate and the disk usage of the embedded log engines:
//! `cargo bench --bench txn_log [DIRECTORY]`.
//!
//! An entry for a group of transactions is assumed to take 100 bytes per transaction (IDs, counts
//! and times).

use bytes::Bytes;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use untorn_api::txn_log::Snapshot;
use untorn_core::record::LogPosition;
use untorn_txn_log::{EngineConfig, engine};

const TRANSACTION_BYTES: usize = 100;
const GROUPS: [usize; 5] = [1, 8, 64, 512, 4_096];
const MEASURE_FOR: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let parent = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let dir = match parent {
        Some(parent) => tempfile::tempdir_in(parent)?,
        None => tempfile::tempdir()?,
    };
    for (name, config) in [
        ("sled", EngineConfig::Sled { dir: dir.path().join("sled") }),
        ("sqlite", EngineConfig::Sqlite { file: dir.path().join("sqlite/log") }),
    ] {
        appends(name, &config).await?;
        disk_usage(name, &config, &dir.path().join(name)).await?;
        large_snapshot(name, &config).await?;
    }
    Ok(())
}

/// Returns pseudo-random bytes, which the file system cannot compress.
fn noise(length: usize) -> Bytes {
    (0..length as u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

async fn appends(name: &str, config: &EngineConfig) -> Result<(), Box<dyn Error>> {
    let mut log = engine(config.clone())?;
    let opened = log.open("bench").await?;
    let mut last = opened.last;
    for group in GROUPS {
        let entry = noise(group * TRANSACTION_BYTES);
        let mut times = Vec::new();
        let started_at = Instant::now();
        while started_at.elapsed() < MEASURE_FOR {
            let call = Instant::now();
            last = log.append(last.next(), opened.epoch, entry.clone()).await?;
            times.push(call.elapsed());
        }
        let rate = times.len() as f64 / started_at.elapsed().as_secs_f64();
        times.sort();
        println!(
            "{name:>6}: groups of {group:>4}: {rate:>7.0} appends/s, {:>9.0} transactions/s, p50 \
             {:>6} µs, p99 {:>6} µs",
            rate * group as f64,
            times[times.len() / 2].as_micros(),
            times[times.len() * 99 / 100].as_micros(),
        );
        log.write_snapshot(opened.epoch, Snapshot { position: last, state: Bytes::new() }).await?;
        log.trim(opened.epoch, last).await?;
    }
    Ok(())
}

async fn large_snapshot(name: &str, config: &EngineConfig) -> Result<(), Box<dyn Error>> {
    let mut log = engine(config.clone())?;
    let opened = log.open("bench").await?;
    let state = noise(100 << 20);
    let started_at = Instant::now();
    log.write_snapshot(opened.epoch, Snapshot { position: opened.last, state: state.clone() })
        .await?;
    let written = started_at.elapsed();
    let read = log.read_snapshot().await?.is_some_and(|stored| stored.state == state);
    println!(
        "{name:>6}: a snapshot of 100 MiB: written in {written:.1?}, read back {read} by {:.1?}",
        started_at.elapsed()
    );
    log.write_snapshot(opened.epoch, Snapshot { position: opened.last, state: Bytes::new() })
        .await?;
    Ok(())
}

/// Appends 100,000 entries of 16 KiB, with a snapshot after every 512 (8 MiB), and prints the size
/// on disk.
async fn disk_usage(name: &str, config: &EngineConfig, dir: &Path) -> Result<(), Box<dyn Error>> {
    let mut log = engine(config.clone())?;
    let opened = log.open("bench").await?;
    let bytes = noise(16 << 10);
    let state = noise(1 << 20);
    let mut last = opened.last;
    let started_at = Instant::now();
    for entry in 1..=100_000 {
        last = log.append(last.next(), opened.epoch, bytes.clone()).await?;
        if entry % 512 == 0 {
            log.write_snapshot(opened.epoch, Snapshot { position: last, state: state.clone() })
                .await?;
            log.trim(opened.epoch, LogPosition(last.0)).await?;
        }
        if entry % 10_000 == 0 {
            println!(
                "{name:>6}: {entry:>6} entries of 16 KiB in {:.0?}: {} MiB",
                started_at.elapsed(),
                size(dir)? >> 20
            );
        }
    }
    Ok(())
}

fn size(dir: &Path) -> std::io::Result<u64> {
    let mut total = 0;
    let mut dirs = vec![PathBuf::from(dir)];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                dirs.push(entry.path())
            } else {
                total += entry.metadata()?.len()
            }
        }
    }
    Ok(total)
}
