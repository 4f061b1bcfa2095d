//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;

/// How often the disk's free space is measured.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The first interval between the polls of `status --wait`, since most waits are short.
pub const WAIT_POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The interval that those polls slow down to.
pub const WAIT_POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// The least time between the checks that `status --wait` requests. It is longer than a check of
/// unchanged tables takes.
pub const WAIT_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(400);

/// How long a server may take to say which side is the primary. It is short because all servers are
/// waited for, and after a failover one of them is gone.
pub const DIRECTION_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a daemon checks whether the direction has been reversed, or the replica has failed
/// over.
pub const DIRECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often the daemon looks for a switchover whose command has died.
pub const PAUSE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long it waits after it has failed to finish one.
pub const SWITCHOVER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How often `check --daemon` asks a daemon that is not healthy yet.
pub const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a daemon reports the progress of its start and of the first copy.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long `untorn verify --schema` waits for a refresh that keeps it from comparing an object.
pub const REFRESH_WAIT: Duration = Duration::from_secs(30);
pub const REFRESH_POLL: Duration = Duration::from_millis(500);

/// How long a halted process waits before it tries the same configuration again. An attempt may
/// replay the transaction log beside the pod's database.
pub const HALTED_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How often it looks for another configuration.
pub const HALTED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The connections that may wait for a listener to accept them. It is tokio's default.
pub(crate) const LISTEN_BACKLOG: u32 = 1024;
