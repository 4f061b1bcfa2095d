//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// How many transactions of `untorn uninstall` share a round trip. With a round trip of 80 ms,
/// 3,000 tables then take ten seconds. The value must not exceed 30: a session needs its futures
/// polled together, and `join_all` does that only up to that number.
pub const UNINSTALL_PIPELINE_MAX: usize = 25;

/// How often `untorn uninstall` plans for one server: to join untorn's role, to remove, to catch up
/// with concurrent migrations, and to find nothing left.
pub const UNINSTALL_PASSES_MAX: usize = 5;

/// How many statements or names of one kind `untorn uninstall` shows, so that its plan fits a
/// screen.
pub const UNINSTALL_SHOWN_MAX: usize = 5;

/// How many warnings of one kind `untorn init` prints, so that its output fits on a screen.
pub const INIT_WARNINGS_PRINTED: usize = 6;

/// How many statements share a round trip when `untorn init` sets up roles and privileges.
pub const INIT_STEPS_AT_ONCE: usize = 100;

/// Two shards' sequences count as colliding if one is within this many steps of the other's first
/// value.
pub const INIT_SEQUENCE_GAP_MIN: i128 = 100_000;

/// How many rows of each table `untorn init` compares between the shards. Seed rows, and keys from
/// equal sequences, are among the lowest.
pub const INIT_SAMPLED_ROWS: usize = 1_000;

/// How many tables' rows `untorn init` requests in one round trip. They take about 5 MB for each
/// shard.
pub const INIT_TABLES_SAMPLED_AT_ONCE: usize = 32;

/// How many tables a refusal of `untorn init` names. The user has to decide about each.
pub const INIT_REFUSED_TABLES_PRINTED: usize = 30;

/// How long a command waits for migrations that keep it from reading a schema.
pub const SCHEMA_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `untorn init` and `untorn uninstall` wait without progress for the transactions that
/// are in their way.
pub const LOCK_WAIT_MAX: Duration = Duration::from_secs(60);

/// The pause between attempts to get a lock. It is several times as long as one attempt, so that
/// few queries notice them.
pub const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The longest wait for daemons to exit. An unlimited `--timeout` could overflow the deadline.
pub const DAEMON_EXIT_WAIT_MAX: Duration = Duration::from_secs(86_400);

/// How often `untorn uninstall` asks the servers whether a daemon is still connected.
pub const UNINSTALL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often `untorn source retire` checks whether a daemon still uses the data directory.
pub const RETIRE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many left-out objects `untorn init` lists before it asks. Each partition of a table with an
/// excluded column has some.
pub const INIT_OMISSIONS_PRINTED: usize = 20;

/// How long the daemon's sessions at a removed source may take to end, before `untorn init` gives up
/// on cleaning that source in this run.
pub const FORMER_SESSIONS_WAIT: Duration = Duration::from_secs(20);
