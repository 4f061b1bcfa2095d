//! The limits of the commands, with their units and reasons.

/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;
