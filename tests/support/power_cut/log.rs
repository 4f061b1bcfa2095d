//! Cuts the power while a transaction log is appended to. Nothing that was acknowledged may be
//! missing afterwards.
//!
//! A process appends to a log on a small dedicated ext4 file system and reports each acknowledgment
//! over a pipe. Then the file system is shut down as in a power cut (`EXT4_IOC_SHUTDOWN` without
//! flushing its journal), the process exits, the file system is mounted again, and the log is
//! compared with what was acknowledged. This does not cover what a disk would lose in addition if
//! its cache ignored flushes.
//!
//! Only acknowledgments from before the shutdown request must hold. Unlike a power cut, a shutdown
//! leaves processes running, and an `fdatasync` that races with it may still return success. Later
//! acknowledgments are counted, but prove nothing.

use crate::embedded_log::log;
use crate::loop_disk::{Cut, LoopDisk};
use bytes::Bytes;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use untorn_api::txn_log::Snapshot;
use untorn_core::record::{Epoch, LogPosition};

/// Environment variables for the child process that appends: the engine's name and its directory.
const ENGINE: &str = "UNTORN_POWER_CUT_ENGINE";
const DIRECTORY: &str = "UNTORN_POWER_CUT_FOLDER";

/// The test name by which this program is started as the appending process.
pub const APPENDER: &str = "power_cut::appender";

/// Appends until the power goes off.
pub async fn append() {
    let mut log =
        log(&std::env::var(ENGINE).unwrap(), Path::new(&std::env::var(DIRECTORY).unwrap()));
    let opened = log.open("appender").await.unwrap();
    let report = |what: &str, number: u64| {
        let mut out = std::io::stdout().lock();
        writeln!(out, "\n{what} {number}").and_then(|()| out.flush()).unwrap();
    };
    report("entry", opened.last.0);
    report("epoch", opened.epoch.0);

    let mut position = opened.last;
    let mut snapshot = log.read_snapshot().await.unwrap().map_or(0, |stored| stored.position.0);
    loop {
        position = log.append(position.next(), opened.epoch, entry(position.next())).await.unwrap();
        report("entry", position.0);
        if position.0 % 40 == 0 {
            let state = entry(position).repeat(10).into();
            log.write_snapshot(opened.epoch, Snapshot { position, state }).await.unwrap();
            snapshot = position.0;
            report("snapshot", snapshot);
        }
        if position.0 % 80 == 60 {
            log.trim(opened.epoch, LogPosition(snapshot.saturating_sub(10))).await.unwrap();
            report("trim", snapshot.saturating_sub(10));
        }
    }
}

/// Returns the entry for `position`. Lengths vary, so that some entries span several of an engine's
/// pages.
fn entry(position: LogPosition) -> Bytes {
    let length = position.0 * 7_919 % 20_000;
    (0..length).map(|i| (i + position.0) as u8).collect()
}

/// What the appender reported before the power was cut.
#[derive(Clone, Default, Debug)]
struct Acknowledged {
    epoch: u64,
    entry: u64,
    snapshot: u64,
    trim: u64,
}

/// Cuts the power `cuts` times. The seed determines when.
pub async fn cut_power(name: &str, seed: u64, cuts: u64) {
    let disk = LoopDisk::new(256 << 20);
    // Counts the entries that were acknowledged during a shutdown and then lost.
    let mut overtaken = 0;
    for cut in seed * cuts + 1..=(seed + 1) * cuts {
        let (before, after) = append_until_cut(name, &disk, cut);
        disk.mount_again();
        let last = check(name, &disk.mounted, &before, &after).await;
        overtaken += after.entry.saturating_sub(last);
        println!("{name}: cut {cut}, {last} entries, nothing lost of {before:?}");
    }
    println!(
        "{name}: {cuts} cuts, nothing lost; {overtaken} acknowledgments were overtaken by the \
         shutdown"
    );
}

/// Runs the appender, and cuts the power after a number of acknowledgments that varies with `cut`.
/// Returns what was acknowledged before the cut began, and what was acknowledged in total.
fn append_until_cut(name: &str, disk: &LoopDisk, cut: u64) -> (Acknowledged, Acknowledged) {
    let mut power = disk.power_switch(Cut::NothingFlushed);
    let mut appender = Command::new(std::env::current_exe().unwrap())
        .args([APPENDER, "--exact", "--ignored", "--nocapture"])
        .env(ENGINE, name)
        .env(DIRECTORY, &disk.mounted)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut acknowledged = Acknowledged::default();
    let mut before = None;
    let mut report_count = 0;
    for line in BufReader::new(appender.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        // The test harness writes to the same pipe. Its lines are skipped.
        let Some((what, number)) = line.split_once(' ') else { continue };
        let Ok(number) = number.parse() else { continue };
        match what {
            "epoch" => acknowledged.epoch = number,
            "entry" => acknowledged.entry = number,
            "snapshot" => acknowledged.snapshot = number,
            "trim" => acknowledged.trim = number,
            _ => continue,
        }
        report_count += 1;
        if report_count > cut * 37 % 150 && before.is_none() {
            before = Some(acknowledged.clone());
            power.begin();
        }
    }
    power.cut();

    // The appender has hit an I/O error, which is fatal for a log. SQLite treats what it reads from
    // a dead disk as corruption.
    let output = appender.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_final = stderr.contains("Poisoned") || stderr.contains("Damaged");
    assert!(
        !output.status.success() && is_final,
        "the appender exited for another reason: {stderr}"
    );
    (before.unwrap_or_else(|| panic!("the appender exited unexpectedly: {stderr}")), acknowledged)
}

/// Checks the recovered log against the results of `append_until_cut`, and returns the position of
/// its last entry.
async fn check(name: &str, dir: &Path, before: &Acknowledged, after: &Acknowledged) -> u64 {
    let mut log = log(name, dir);
    let opened = log.open("check").await.unwrap();
    assert!(opened.epoch > Epoch(before.epoch), "the epoch moved backward: {opened:?}, {before:?}");
    let last = opened.last.0;
    assert!(last >= before.entry, "entries up to {last}, {before:?}, {after:?}");
    // One more entry may have become durable without being reported.
    assert!(
        last <= after.entry.max(before.entry) + 1,
        "entries that were never appended: {last}, {after:?}"
    );

    let stored = log.read_snapshot().await.unwrap();
    let at = stored.as_ref().map_or(0, |held| held.position.0);
    assert!(at >= before.snapshot, "the snapshot is at {at}, {before:?}");
    if let Some(stored) = stored {
        assert!(
            stored.state == entry(stored.position).repeat(10),
            "the snapshot's content differs"
        );
    }

    // The next trim may already have happened. It retains the entries after the snapshot's position
    // minus ten.
    let mut from = at.saturating_sub(10) + 1;
    while from <= last {
        for record in log.read(LogPosition(from), 1 << 20).await.unwrap() {
            assert_eq!(record.position.0, from);
            assert!(record.entry == entry(record.position), "entry {from} differs");
            from += 1;
        }
    }
    last
}
