//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// Maximum size of one value in sled. sled writes a page above 128 KiB to a separate file, which it
/// never syncs, and a page contains up to about 20 values.
pub const SLED_VALUE_BYTES: usize = 4_000;
/// Size of sled's page cache. The log is read only once, at startup, so a larger cache would only
/// duplicate data in memory.
pub const SLED_CACHE_BYTES: u64 = 8 << 20;
/// Maximum bytes of values written to sled between two syncs. Together with the pages that sled
/// rewrites meanwhile (one for every ten changes), this is less than one segment (512 KiB), so no
/// segment is reused before the data that moved out of it is durable.
pub const SLED_UNSYNCED_BYTES: usize = 64 << 10;
/// Bytes of a snapshot per SQLite row. SQLite rejects rows above 1 GB and copies each row in
/// memory.
pub const SQLITE_ROW_BYTES: usize = 1 << 20;
/// Size to which SQLite's write-ahead log is truncated after a checkpoint.
pub const SQLITE_WAL_BYTES: i64 = 4 << 20;
/// Timeout of connecting to a shared log's server, and of a repeated request: longer than a leader
/// election there.
pub const LOG_REQUEST_MAX: Duration = Duration::from_secs(10);
/// How many times one request is attempted. With the pauses, this outlasts a limit of one write per
/// second.
pub const LOG_REQUEST_ATTEMPTS: usize = 8;
/// The pause between attempts. It is also how long connecting to one address may take before the
/// next address is tried in parallel.
pub const LOG_RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long the status shows the failure of a background request: longer than the interval between
/// compactions.
pub const LOG_FAILURE_RETENTION: Duration = Duration::from_secs(600);
/// The size of a PostgreSQL log's heartbeat table at which vacuum is considered blocked: about two
/// minutes of heartbeats. The table normally has one page.
pub const LOG_HEARTBEAT_TABLE_BYTES: i64 = 128 << 10;
/// The age, in transactions, from which a snapshot is reported as the cause of a blocked vacuum.
pub const LOG_OLD_SNAPSHOT_AGE: i32 = 300;
/// Revisions after which etcd should have been compacted once: over an hour of heartbeats.
pub const LOG_ETCD_REVISIONS_MAX: i64 = 20_000;
/// Retained revisions that show that compaction has stopped: over a day of heartbeats.
pub const LOG_ETCD_RETAINED_MAX: i64 = 500_000;
/// Maximum size of a response from Kafka. A larger length means another protocol.
pub const LOG_KAFKA_RESPONSE_BYTES: usize = 100 << 20;
/// The longest wait for a broker's throttle time, in case it is absurd.
pub const LOG_KAFKA_THROTTLE_MAX: Duration = Duration::from_secs(60);
/// How often the owner checks that Kafka still retains the whole log.
pub const LOG_KAFKA_RETENTION_EVERY: Duration = Duration::from_secs(1);
/// How long a takeover waits for the lock on a PostgreSQL log's head before it terminates the
/// session that holds the lock.
pub const LOG_LOCK_MS: u64 = 500;
/// How many times a call on a shared log is attempted when another process changes the log
/// concurrently.
pub const LOG_RACE_ATTEMPTS: usize = 16;
/// Maximum size of one value in a shared log; longer values are split. Kafka accepts 1 MB by
/// default, etcd 1.5 MiB.
pub const LOG_PART_BYTES: usize = 768 << 10;
/// Entries that one request reads from a shared log.
pub const LOG_READ_ENTRIES: usize = 1_024;
/// Bytes added to the size of each entry on a log server when deciding whether a snapshot is due,
/// so that a takeover reads at most 8,192 entries.
pub const LOG_ENTRY_OVERHEAD_BYTES: usize = 1 << 10;
/// The same for an object store, where each entry takes a request, so that a takeover reads at most
/// 256 entries.
pub const LOG_OBJECT_OVERHEAD_BYTES: usize = 32 << 10;
/// Size of one object of a snapshot: few requests, each well within [`LOG_REQUEST_MAX`].
pub const LOG_OBJECT_BYTES: usize = 4 << 20;
/// Objects that are read concurrently.
pub const LOG_OBJECTS_AT_ONCE: usize = 32;
/// Heartbeats that etcd and Kafka retain before older ones are removed: several minutes' worth.
pub const LOG_HEARTBEATS_KEPT: i64 = 1_024;
/// Silence after which a daemon's last heartbeat is ignored.
pub const HEARTBEAT_EXPIRES_AFTER: Duration = Duration::from_secs(60);
