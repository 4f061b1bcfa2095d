//! Reads the CPU time of processes from `/proc`.

use std::fs;
use untorn_harness::process::{children, stat};

/// The unit of CPU time in `/proc`: 1/100 s on all common Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;

/// The index of `utime` among the fields that [`stat`] returns. `stime` follows it.
const OWN_TIME: usize = 11;
/// The index of `cutime`, the time of children that have exited. `cstime` follows it.
const EXITED_CHILDREN_TIME: usize = 13;

/// Returns the sum of the user time at `index` and the system time after it.
fn ticks(fields: &[String], index: usize) -> f64 {
    fields.iter().skip(index).take(2).filter_map(|field| field.parse::<f64>().ok()).sum()
}

/// Returns the CPU seconds of a process and its children, including those that have exited.
#[must_use]
pub fn cpu_seconds(pid: u32) -> f64 {
    loop {
        let Some(own) = stat(pid) else { return 0.0 };
        let running = children(pid)
            .into_iter()
            .filter_map(stat)
            .map(|fields| ticks(&fields, OWN_TIME))
            .sum::<f64>();
        // Retry if a child exited in the meantime: its time would be counted twice or not at all.
        let exited = |fields: &[String]| ticks(fields, EXITED_CHILDREN_TIME);
        if stat(pid).is_none_or(|again| exited(&again) == exited(&own)) {
            return (ticks(&own, OWN_TIME) + exited(&own) + running) / TICKS_PER_SECOND;
        }
    }
}

/// Returns the CPU seconds of a process's children that have exited.
pub(super) fn exited_children_seconds(pid: u32) -> f64 {
    stat(pid).map_or(0.0, |fields| ticks(&fields, EXITED_CHILDREN_TIME) / TICKS_PER_SECOND)
}

/// Returns the CPU seconds of a process with one thread, or `None` if it has exited. Ticks are too
/// coarse for a sum over many processes, so the scheduler's count is preferred.
pub(super) fn thread_seconds(pid: u32) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/schedstat")).unwrap_or_default();
    let nanoseconds = text.split(' ').next().and_then(|field| field.parse::<f64>().ok());
    nanoseconds
        .map(|time| time / 1e9)
        .or_else(|| Some(ticks(&stat(pid)?, OWN_TIME) / TICKS_PER_SECOND))
}

/// Returns the children of a process with one thread. Where the kernel lists them, this is much
/// faster than examining every process.
pub(super) fn thread_children(pid: u32) -> Vec<u32> {
    match fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")) {
        Ok(list) => list.split_whitespace().filter_map(|child| child.parse().ok()).collect(),
        Err(_) => children(pid),
    }
}

/// Returns the command line of a process, where PostgreSQL describes what the process does.
pub(super) fn title(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}
