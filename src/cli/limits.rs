//! The limits of the commands, with their units and reasons.

/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;
/// How often the disk's free space is measured.
pub const DISK_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);
/// How often a switchover checks whether its next step can begin.
pub const SWITCHOVER_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(10);
/// How long a switchover makes writers wait before it leaves the way back to a rebuild.
pub const SWITCHOVER_LOCK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
