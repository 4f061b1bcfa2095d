//! The limits of the commands, with their units and reasons.

use std::time::Duration;

/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;
/// How often the disk's free space is measured.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a switchover checks whether its next step can begin.
pub const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a switchover makes writers wait before it leaves the way back to a rebuild.
pub const SWITCHOVER_LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// The first interval between the polls of `status --wait`, since most waits are short.
pub const WAIT_POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The interval that those polls slow down to.
pub const WAIT_POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// The least time between the checks that `status --wait` requests. It is longer than a check of
/// unchanged tables takes.
pub const WAIT_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(400);

/// How often `untorn init` starts `pg_dump` if that has to give way to migrations.
pub const INIT_DUMP_ATTEMPTS: usize = 5;
/// How long `untorn init` waits without progress for the transactions that are in its way at a source.
pub const INIT_WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause between its attempts. It is several times as long as one, so that few queries notice them.
pub const INIT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
