//! The limits of this crate, with their units and reasons.

use std::ops::Range;
use std::time::Duration;
use untorn_api::limits::APPLY_BATCH_DECISIONS;

/// Limit on the number of source transactions in one transaction on the replica. A group may exceed
/// it to avoid splitting a log entry, or to include a small remainder of its batch.
pub const REPLICA_GROUP_DECISIONS: usize = 2 * APPLY_BATCH_DECISIONS;

/// Target number of rows changed by one transaction on a PostgreSQL replica, estimated from the
/// previous ones. It is a tenth of a second of work, so that readers do not lag much, and few
/// enough that most updates find space on their own page.
pub const REPLICA_GROUP_ROWS: usize = 1 << 13;

/// The fewest rows that a group aims at, when a batch is divided among sessions that wait for the
/// disk. Fewer would not be worth a session.
pub const GROUP_ROWS_MIN: u64 = 1 << 10;

/// Decisions per group when a hold ends. The server cannot prune a row's old versions within that
/// one transaction, so each group makes the next slower.
pub const HELD_GROUP_DECISIONS: usize = 1 << 14;

/// The number of runs that must update a row before the end of a hold leaves updates out.
pub const HOT_ROW_RUNS_MIN: u32 = 4;
/// How many rows that are updated repeatedly the end of a hold keeps track of. It needs up to 400
/// bytes for each.
pub const HOT_ROWS_MAX: usize = 100_000;

/// Minimum number of rows for which a table is compared with its new copy, so that only the
/// differences are written.
pub const COMPARED_ROWS_MIN: usize = 1000;

/// Maximum number of tables that one transaction compares with their copies. Each takes several
/// entries in the server's lock table, which has 6,400 by default. Further tables are rewritten.
pub const COMPARED_TABLES_MAX: usize = 250;

/// Bytes of writes that are prepared for a PostgreSQL replica at once. Two such runs are in memory,
/// each in staged form, as text and as the server's values, plus two more while a large transaction
/// is written before its end.
pub const REPLICA_RUN_BYTES: usize = 4 << 20;

/// The staged bytes that count as one row of a group. A group then fills half of a run, which leaves
/// room for errors of the estimate.
pub const GROUP_BYTES_PER_ROW: usize = REPLICA_RUN_BYTES / 2 / REPLICA_GROUP_ROWS;

/// The least number of values that a promotion skips after a loss. It covers a burst that began
/// after the last reading.
pub const SEQUENCE_MARGIN_MIN: i128 = 1_000_000;

/// How far a sequence may have moved since it was last read, whatever its rate: half of `integer`'s
/// range.
pub const SEQUENCE_JUMP_MAX: i128 = 1 << 30;

/// How much faster than ever before a source may have used a sequence since it was last read.
pub const SEQUENCE_RATE_FACTOR: f64 = 10.0;

/// Minimum interval between two advances of the replica's sequences, if the replica follows the
/// sources' schemas.
pub const SEQUENCES_ADVANCE_EVERY: Duration = Duration::from_secs(5);

/// How long reading a source's schema may take.
pub const SCHEMA_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The shortest pause between two searches for the rows that violate a constraint.
pub const PROBE_PAUSE_MIN: Duration = Duration::from_secs(5);

/// How many times as long as such a search the following pause is.
pub const PROBE_PAUSE_FACTOR: u32 = 20;

/// Interval between attempts to change a role. Another database may have stopped using it.
pub const ROLES_RETRY_AFTER: Duration = Duration::from_secs(60);

/// How long a change that polling has found may wait for its migration, before access is
/// restricted.
pub const ACCESS_POLL_GRACE: Duration = Duration::from_secs(2);

/// How many times as long as a source has worked on a reading of its catalog the next rows wait,
/// before they cause another.
pub const RULES_PAUSE_FACTOR: u32 = 3;

/// The longest such pause. A reading that describes changed objects is much slower than the next.
pub const RULES_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Interval between readings of a source's rules, while they may miss a commit.
pub const RULES_REPEAT_AFTER: Duration = Duration::from_millis(20);

/// How long such readings are repeated before the wait is reported.
pub const RULES_REPEAT_MAX: Duration = Duration::from_secs(2);

/// How long rows wait for a source to confirm its settings, before they are written under the last
/// known ones.
pub const SETTINGS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Rows wait for a source's settings during at most one part in this many of the time.
pub const SETTINGS_CHECK_SHARE: u32 = 20;

/// Rows of each table and server that a switchover compares with the sharding rule.
pub const PLACEMENT_SAMPLE_ROWS: usize = 10_000;

/// Default of `replica.direct_copy_from`. Staging a smaller table takes less time than creating a
/// table to receive its direct copy.
pub const DIRECT_COPY_FROM_BYTES: u64 = 1 << 20;

/// A table's size is estimated from one source's part, as if it had at most this many. A smaller
/// part is staged faster than its own copy can be set up.
pub const DIRECT_COPY_PARTS_MAX: usize = 8;

/// The size from which tables are copied directly doubles with every this many copy tables, because
/// one transaction may lock them all.
pub const COPY_TABLES_PER_DOUBLING: usize = 40;

/// Sessions that load copy tables, for all sources together.
pub const COPY_SESSIONS_MAX: usize = 8;

/// How long a transaction that writes rows waits for a lock. This is less than the default
/// `deadlock_timeout` of one second, so untorn gives up before a user's session that has begun to
/// wait for untorn can become the victim of a deadlock.
pub const WRITE_LOCK_TIMEOUT_MS: u64 = 800;

/// Interval at which an attempt to get a lock is observed. Even the shortest attempt is observed
/// several times.
pub const LOCK_OBSERVE_INTERVAL: Duration = Duration::from_millis(15);

/// The least time between two checks whether a lock is still held, and so between two attempts.
pub const LOCK_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The least time after which an attempt is repeated although its blockers are still there.
pub const LOCK_RETRY_ANYWAY: Duration = Duration::from_secs(60);

/// A lock conflict is forgotten if its work has not been retried for this long. This exceeds every
/// retry delay.
pub const LOCK_CONFLICT_EXPIRES: Duration = Duration::from_secs(30);

/// How long a lock conflict may last before the operator is asked to look at it. Nearly all end
/// sooner, by a retry or because untorn's own background work gives way.
pub const LOCK_REPORTED_AFTER: Duration = Duration::from_secs(5);
/// The same while only short queries are in the way, which untorn overcomes in a few attempts.
pub const LOCK_CONTENTION_REPORTED_AFTER: Duration = Duration::from_secs(60);

/// How long a commit on Citus tries to lock its tables before it is rolled back: as long as its
/// transaction has taken, within these limits.
pub const CITUS_PATIENCE_MIN: Duration = Duration::from_secs(3);
pub const CITUS_PATIENCE_MAX: Duration = Duration::from_secs(60);
/// How often it looks whether a table is free, while new queries are held back.
pub const CITUS_DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// How many tables get a session that holds new queries back, while a migration takes its locks.
pub const LOCK_GATES_MAX: usize = 16;
/// How often the locks are sampled to find the busiest of those tables.
pub const LOCK_SAMPLES_MIN: u32 = 10;

/// Reading this many rows to delete one from a table without a key counts as a scan.
pub const SCAN_ROWS_PER_DELETE: i64 = 100;

/// Reading fewer rows than this never counts as a scan, because it takes less than a millisecond.
pub const SCAN_ROWS_MIN: i64 = 5_000;

/// The number of such scans after which the table gets an index, which costs about as much as they
/// did.
pub const SCANS_BEFORE_INDEX: u32 = 3;

/// The largest dropped table whose rows are deleted while its migration is postponed. Deleting more
/// would delay the other tables, so a larger one is truncated, which waits for its readers.
pub const DELETED_TABLE_BYTES_MAX: u64 = 4 << 20;

/// The copied rows with shared keys that are read back from the server at once, and held in memory.
pub const SHARED_ROWS_AT_ONCE: usize = 1_000;

/// How long a materialized view whose refresh has failed is left alone, unless a source refreshes
/// it again.
pub const VIEW_RETRY_AFTER: Duration = Duration::from_secs(60);

/// How many steps of a promotion share a transaction. A server has room for about 6,000 locks by
/// default.
pub const STEPS_AT_ONCE: usize = 200;

/// How long the steps of a promotion are repeated while readers' locks are in their way.
pub const STEPS_WAIT_MAX: Duration = Duration::from_secs(3);

/// How long a former primary's open transactions may keep it from becoming the replica.
pub const WRITERS_WAIT_MAX: Duration = Duration::from_secs(30);

/// Delay between reading new values of the sources' sequences and advancing the replica's. Without
/// it, a promotion that has just read the values would have to wait for the advance.
pub const SEQUENCES_ADVANCE_DELAY: Duration = Duration::from_secs(1);

/// The number of values between two sources' sequences from which their ranges count as separate.
pub const SEQUENCE_RANGES_APART: u64 = 100_000;

/// How often the sources' passwords are compared with those that the replica was given.
pub const PASSWORDS_READ_EVERY: Duration = Duration::from_secs(60);
/// How long a source may take to respond to that.
pub const PASSWORDS_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the workers of a Citus replica are probed.
pub const WORKERS_PROBED_EVERY: Duration = Duration::from_secs(10);

/// How many triggers that reject writes are created in one round trip. `join_all` polls up to 30
/// futures together, as a session requires.
pub const GUARDS_PIPELINED: usize = 25;

/// How many tables the warning about missing triggers names, so that it stays readable. The next
/// ones are named once those have their triggers.
pub const UNGUARDED_TABLES_NAMED: usize = 50;

/// For how long the last poll of a source's publication also serves as a poll of its schema. The
/// publication is polled every two seconds while the stream is open.
pub const OBSERVATION_AGE_MAX: Duration = Duration::from_secs(3);

/// An estimate of the locks that putting one copy in its table's place takes, beyond one for each
/// relation.
pub const LOCKS_PER_REPLACEMENT: i64 = 10;

/// How often replacing the tables with their copies is tried despite lost connections. Its
/// concurrent builds may be what crashes the server.
pub const REPLACEMENT_ATTEMPTS_MAX: u32 = 3;

/// Indexes of a first copy that are built concurrently. Each build may use `maintenance_work_mem`.
pub const INDEX_BUILDS_AT_ONCE: usize = 4;

/// The first cut waits for readers about as long as writing the rows again would take, within these
/// bounds.
pub const READERS_WAIT_BYTES_PER_SECOND: u64 = 100 << 20;
pub const READERS_WAIT_MIN: Duration = Duration::from_secs(3);
pub const READERS_WAIT_MAX: Duration = Duration::from_secs(600);

/// The default and the maximum of `replica.apply_sessions`.
pub const APPLY_SESSIONS_MAX: usize = 32;
/// How many batches of decisions one call takes, so that a window can be filled. The coordinator
/// hands out twice as many.
pub const CONCURRENT_BATCHES_MAX: usize = 8;
/// How many assistants log in at once. One after the other would take longer than their groups.
pub const ASSISTANTS_OPENED_AT_ONCE: usize = 4;
/// The memory of a group in a window, as a multiple of its staged size. Its values are kept as text
/// and in binary format, and once more while they are sent.
pub const RUN_MEMORY_FACTOR: usize = 4;
/// How long a group waits for a lock before its turn. It must give way well before the group whose
/// turn it is would give up.
pub const AHEAD_LOCK_TIMEOUT_MS: u64 = WRITE_LOCK_TIMEOUT_MS / 4;
/// How often a group that waits for its turn checks whether it blocks the one that has the turn.
pub const YIELD_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The free connections that no optional session takes, for copies, migrations and `verify`.
pub const CONNECTIONS_SPARED: usize = 4;

/// A session's prepared statements: some for untorn's own tables, and more for each replicated one.
/// A table usually needs three, and one more for each set of columns that updates leave unchanged.
pub const STATEMENTS_MIN: usize = 1_024;
pub const STATEMENTS_PER_TABLE: usize = 8;

/// The default and the maximum of `replica.prefetch_sessions`.
pub const PREFETCH_SESSIONS: usize = 32;
pub const PREFETCH_SESSIONS_MAX: usize = 256;
/// The prepared statements of such a session. Planning one takes about as long as reading a page.
pub const PREFETCH_STATEMENTS: usize = 256;
/// The pages of `shared_buffers` for each row that is prefetched. A row needs up to four, which the
/// server must not evict before the row is written.
pub const PREFETCH_PAGES_PER_ROW: u64 = 8;
/// The bounds for how many rows are prefetched.
pub const PREFETCH_ROWS: Range<u64> = 256..8_192;
/// The rows of one lookup, whose pages one session reads in turn.
pub const LOOKUP_ROWS_MAX: u64 = 16;
/// Lookups are smaller if there would otherwise be fewer than this many for a writer.
pub const LOOKUPS_PER_DISTANCE: u64 = 12;
/// How long a session that prefetches may be idle.
pub const PREFETCH_IDLE_MAX: Duration = Duration::from_secs(10);
/// How long such a session is not replaced after it has failed.
pub const PREFETCH_PAUSE: Duration = Duration::from_secs(5);
/// How long the description of a table's indexes is used for prefetching.
pub const INDEXES_READ_EVERY: Duration = Duration::from_secs(10);
/// If at least this share of at least this many updates of a table were HOT, the indexes are not
/// prefetched for the next ones.
pub const HOT_UPDATES_SHARE: f64 = 0.9;
pub const HOT_UPDATES_MIN: i64 = 100;

/// The time that writing a slice should take, and its least size unless it is prefetched.
pub const SLICE_TIME: Duration = Duration::from_millis(200);
pub const SLICE_ROWS_MIN: u64 = 128;
/// The size of a slice that is not prefetched, although the writers wait for the disk. The previous
/// slice's time would be a poor guide, because its table may be in memory.
pub const SLICE_ROWS_ON_DISK: u64 = 256;
/// A slice that takes longer than `SLOW_SLICE` and `SLOW_ROW` for each row may be waiting for the
/// disk. In memory, a row takes a fifth of that time.
pub const SLOW_SLICE: Duration = Duration::from_millis(5);
pub const SLOW_ROW: Duration = Duration::from_micros(100);
/// Fewer rows than this gain little from prefetching, and are not observed.
pub const SLOW_SLICE_ROWS_MIN: u64 = 8;
/// How often the writers' waits are sampled for one measurement, and at which interval.
pub const DISK_SAMPLES: u32 = 6;
pub const DISK_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
/// The least time between two measurements.
pub const DISK_MEASURED_EVERY: Duration = Duration::from_millis(200);
/// How long prefetching goes on after the last measurement that has found waits for the disk.
pub const DISK_BOUND_FOR: Duration = Duration::from_secs(1);

/// Planning a table's statements in three more sessions costs as much as a quarter of these rows.
pub const ASSISTED_ROWS_PER_TABLE: u64 = 2_048;

/// How often in a row the groups of a batch may fail to overlap. The first attempt may fail merely
/// because a table was not cached yet. Attempts after the second would read groups in vain.
pub const OVERLAP_ATTEMPTS_MAX: u32 = 2;

/// How long groups are applied one by one after overlapping them has failed.
pub const ASSISTANTS_PAUSE: Duration = Duration::from_secs(5);

/// How long the additional sessions stay open after a backlog.
pub const ASSISTANTS_IDLE_MAX: Duration = Duration::from_secs(10);

/// Minimum number of applied decisions for which a batch starts a cleanup of staged records. Fewer
/// are left to the next sync, which comes within a second. A light load would otherwise wake the
/// store's writer once more, and cause another entry in the transaction log.
pub const CLEANUP_DECISIONS_MIN: usize = 1_024;

/// How often a transaction that writes many copies logs its progress, and after how long the status
/// shows that.
pub const INSTALL_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// How long a volatile transaction may keep its stream waiting while it is not being applied. This
/// includes the time until its staged records are deleted, which may be a second under load.
pub(crate) const VOLATILE_WAIT: Duration = Duration::from_secs(3);
/// How often its stream checks whether it has been applied.
pub(crate) const VOLATILE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long the continuous check or a repair waits for a lock. No group is applied meanwhile.
pub(crate) const COMPARISON_LOCK_TIMEOUT_MS: u64 = 100;
/// The size from which `untorn recopy --table` repairs a table online. The copy of a smaller one
/// delays the other tables for less than a second.
pub(crate) const ONLINE_REPAIR_BYTES_MIN: u64 = 16 << 20;

/// How often a copy checks whether its stream has read a lost volatile transaction again.
pub const LOST_TRANSACTION_POLL: Duration = Duration::from_millis(200);

/// While sources have different rows with one key, the pause between two attempts to apply the
/// waiting rows is this many times as long as an attempt. That limits the load on the replica.
pub(crate) const CONFLICT_PAUSE_FACTOR: u32 = 3;
/// How often a batch is resent during that pause.
pub(crate) const CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many large objects one statement creates or deletes. A deletion takes a lock for each, and a
/// server has room for about 6,000 locks by default.
pub(crate) const LARGE_OBJECTS_AT_ONCE: usize = 1000;

/// How many pages of large objects a promotion copies in one round trip. A page has 2 kB, so this
/// is 4 MB.
pub(crate) const LARGE_OBJECT_PAGES_AT_ONCE: i64 = 2000;
