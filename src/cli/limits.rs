//! The limits of the commands, with their units and reasons.

/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;
/// How often the disk's free space is measured.
pub const DISK_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);
