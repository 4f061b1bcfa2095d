//! Reads the memory use of processes from `/proc`.

use std::fs;

/// Returns a process's resident private memory in bytes, excluding mapped files and shared memory.
pub fn memory_bytes(pid: u32) -> u64 {
    status_bytes(pid, "RssAnon:")
}

/// Returns a process's peak resident memory since [`reset_peak`], or since it started.
pub fn peak_memory_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

/// Resets a process's peak memory. If the kernel refuses, the old peak remains.
pub fn reset_peak(pid: u32) {
    // The value 5 selects the peak resident set size; see proc(5).
    fs::write(format!("/proc/{pid}/clear_refs"), "5").ok();
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix(field)?.trim().strip_suffix("kB")?.trim().parse().ok());
    kib.map_or(0, |kib: u64| kib << 10)
}
