//! The limits of the commands, with their units and reasons.

use std::time::Duration;

/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;
/// How often the disk's free space is measured.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a daemon looks for a configuration that a Kubernetes job has yet to store.
pub const CONFIG_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long `untorn uninstall` waits without progress for the transactions that are in its way.
pub const UNINSTALL_WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause between its attempts. It is several times as long as one, so that few queries notice them.
pub const UNINSTALL_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How many of its transactions share a round trip. 3,000 tables that are 80 ms away then take ten
/// seconds. `join_all` polls up to 30 futures together, as a session requires.
pub const UNINSTALL_PIPELINE_MAX: usize = 25;
/// How often it plans for one server: to join untorn's role, to remove, to catch up with concurrent
/// migrations, and to find nothing left.
pub const UNINSTALL_PASSES_MAX: usize = 5;
/// How many statements or names of one kind it shows, so that its plan fits a screen.
pub const UNINSTALL_SHOWN_MAX: usize = 5;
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

/// How many warnings of one kind `untorn init` prints, so that its output fits on a screen.
pub const INIT_WARNINGS_PRINTED: usize = 6;
/// How many statements share a round trip when `untorn init` sets up roles and privileges.
pub const INIT_STEPS_AT_ONCE: usize = 100;
/// A sequence is taken to collide with another shard's if it comes this close to that one's first value.
pub const INIT_SEQUENCE_GAP_MIN: i128 = 100_000;
/// How long `untorn init` waits without progress for the transactions that are in its way at a source.
pub const INIT_WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause between its attempts. It is several times as long as one, so that few queries notice them.
pub const INIT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long `untorn init` waits for migrations that keep it from reading a schema.
pub const INIT_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may take to say which side is the primary. On the day of a failover, one of them is gone.
pub const DIRECTION_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a daemon checks whether the direction has been reversed, or the replica has failed over.
pub const DIRECTION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long `--lock-out` keeps the application out without a promotion, before it gives up.
pub const LOCK_OUT_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long the daemon may take to connect to a former primary that has returned.
pub const REJOIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a switchover waits for a daemon that is starting. That one may have to outlast its predecessor's lease.
pub const DAEMON_START_TIMEOUT: Duration = Duration::from_secs(20);
/// What each table adds to the timeout for creating the transaction log of the way back. It takes several round trips.
pub const FIRST_CUT_TIME_PER_TABLE: Duration = Duration::from_secs(2);
