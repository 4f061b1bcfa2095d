//! The limits of this crate, with their units and reasons.

use std::time::Duration;
use untorn_api::limits::APPLY_BATCH_DECISIONS;

/// How long a report that arrived out of order waits at the transaction leader for its predecessor.
/// After that, the predecessor counts as lost and the stream is reopened.
pub const REPORT_ORDER_MS: u64 = 2_000;

/// Bytes of log entries after which a snapshot is due, or the size of the last snapshot if that is
/// larger. Writing snapshots thus costs at most as much as writing the log.
pub const SNAPSHOT_AFTER_BYTES: usize = 8 << 20;

/// Replaces [`SNAPSHOT_AFTER_BYTES`] at a clean stop. Replaying this much takes about as long as
/// storing a snapshot.
pub const SNAPSHOT_AT_STOP_BYTES: usize = 256 << 10;

/// How long one write to the transaction log may take before `status` reports that streams are
/// waiting for it: longer than writing a 100 MiB snapshot.
pub const LOG_STALLED_AFTER: Duration = Duration::from_secs(5);

/// How often a server is queried for the WAL that it retains for a stream: often enough for a
/// forecast, and rarely enough to add no noticeable load.
pub const RETENTION_EVERY: Duration = Duration::from_secs(10);

/// Maximum log lines per minute about one kind of marker error. The metrics count all of them.
pub const MARKER_ERRORS_LOGGED: u32 = 1000;

/// How often `cut` polls the streams' progress. The sooner it finishes, the less is retained.
pub const CUT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long `cut` waits after an unsafe cut. Each attempt commits twice on every server, and must
/// hit a pause of the application's transactions.
pub const CUT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How often positions are polled while readers are waiting for one: a fraction of the time that a
/// commit takes to become visible.
pub const POSITIONS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Added to that interval for each undecided commit, because a poll visits all of them: about 50
/// times the cost of one visit.
pub const POSITIONS_PAUSE_PER_UNDECIDED: Duration = Duration::from_micros(2);

/// How often a PostgreSQL replica is polled for waiting readers while it has none. The first reader
/// waits up to this much longer. Readers wait for writes, so an idle applier polls less often.
pub const POSITIONS_IDLE_EVERY: Duration = Duration::from_millis(100);

/// How often positions are written to the replica while no reader is waiting, so that reading an
/// older write needs no wait. Also the retry interval after a failure.
pub const POSITIONS_WRITE_EVERY: Duration = Duration::from_secs(1);

/// Maximum positions that are queued until their rows are visible on the replica: five seconds'
/// worth. Beyond that, readers wait for a later position.
pub const POSITIONS_QUEUED_MAX: usize = 1_000;

/// How long a reader waits before the source servers are made to flush their WAL. Most waits end
/// sooner.
pub const POSITIONS_FLUSH_AFTER: Duration = Duration::from_millis(50);

/// Maximum reports per stream in flight to the transaction log: enough for the tablets to store
/// while the log appends.
pub const REPORTS_IN_FLIGHT: usize = 4;

/// Capacity of the transaction leader's input queue. Each stream has few inputs in flight, so this
/// limits bursts, not throughput.
pub const LEADER_INPUTS: usize = 256;

/// Decisions queued for a working replica tablet above which streams are throttled, for each batch
/// that it applies concurrently. It is two calls' worth, so that the next is ready when one ends.
pub const DECISIONS_AHEAD: usize = 2 * APPLY_BATCH_DECISIONS;

/// The rate at which a throttled stream pulls. It is not zero, because the apply may be waiting for
/// a lock on the replica, and the source retains its WAL meanwhile.
pub const AHEAD_BYTES_PER_SECOND: u64 = 8 << 20;

/// Time without new decisions after which a tablet is asked to sync what it applied, so that
/// transactions are garbage-collected even if nothing follows them.
pub const SYNC_AFTER_MS: u64 = 50;

/// The longest that a busy tablet may go without syncing what it applied.
pub const SYNC_AT_LEAST_EVERY_MS: u64 = 1_000;

/// The longest retry delay, so that a dead server is not flooded with attempts.
pub const RETRY_LAST_MS: u64 = 5_000;

/// The longest retry delay for the transaction log, which has one writer and delays every commit.
pub const LOG_RETRY_LAST_MS: u64 = 500;

/// How long a stream must have run for its retry delay to be reset to the shortest.
pub const RETRY_RESET_AFTER_MS: u64 = 1_000;

/// Delay after which a stopped stream is retried, so that it resumes by itself once the cause is
/// fixed.
pub const STOPPED_RETRY_MS: u64 = 30_000;

/// Interval between a puller's heartbeats to the transaction leader, so that a restarted leader
/// learns of the puller even if its source is idle.
pub const PULLER_HEARTBEAT_MS: u64 = 1_000;

/// How long a replica tablet may be idle before its owner announces itself again. An owner that was
/// paused during a takeover thus learns of it, and a tablet that lost unsynced state receives it
/// again.
pub const ANNOUNCE_AGAIN_MS: u64 = 5_000;

/// Copy pages that are read ahead while a tablet writes a table file. A row as large as all of them
/// together is stored before the next one is read.
pub const COPY_PAGES_AHEAD: usize = 16;
/// The largest page of a direct copy. Each is a COPY statement, which costs the replica's server
/// about two milliseconds before its first row.
pub const DIRECT_PAGE_BYTES_MAX: usize = 4 << 20;
/// A page of a direct copy that takes longer is followed by a smaller one.
pub const DIRECT_PAGE_TIME: Duration = Duration::from_millis(200);
/// The memory that all streams' direct copies share for larger pages.
pub const DIRECT_PAGES_BYTES: usize = 24 << 20;

/// Interval between polls of a source's publication, which bounds how late an idle table is
/// noticed. A table whose rows change is noticed at the first change.
pub const PUBLICATION_POLL_MS: u64 = 2_000;

/// Interval between log lines about the progress of a server's copies.
pub const COPY_PROGRESS_LOG_MS: u64 = 10_000;

/// How long a source has to respond to a probe before it counts as unresponsive.
pub const PROBE_DEADLINE_MS: u64 = 5_000;

/// Time without a heartbeat after which a stream counts as having no puller: several heartbeats
/// plus a slow network.
pub const PULLER_SILENT_MS: u64 = 5_000;

/// How long a batch may wait for the tablets to store it before back-pressure is reported.
pub const STALL_REPORTED_AFTER_MS: u64 = 1_000;

/// Number of transactions in memory above which the leader stops counting, once per second, what
/// each one waits for. Examining this many takes a few milliseconds.
pub const COUNTED_TRANSACTIONS: usize = 50_000;

/// Interval between the leader's ticks. No decision waits for a tick.
pub const TICK_MS: u64 = 100;
/// After this long without work, an applier counts as idle. It is longer than the steps that follow
/// a commit, such as the replica's sync.
pub const IDLE_AFTER: Duration = Duration::from_millis(1_500);
/// How often an idle applier polls for conditions that it would normally be woken for.
pub const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Idle time after which a stream reports its acknowledged position, so that garbage collection
/// continues.
pub const REPORT_IDLE_MS: u64 = 1_000;

/// How long a drain may take before the process exits anyway. Unfinished work is resumed at the
/// next start.
pub const APPLIER_DRAIN_MS: u64 = 20_000;

/// How long to wait for another process where its response is useful but not required.
pub const PEER_WAIT: Duration = Duration::from_secs(2);

/// How long a puller waits for a response before it checks whether another daemon is the leader.
pub const LEADER_LOOKUP_AFTER: Duration = Duration::from_millis(500);

/// How long a page request is retried while its tablet is lagging or unreachable. A tablet takes
/// many seconds to apply a gigabyte transaction, and a reader would rather wait than restart its
/// scan.
pub const READ_RETRY_TIMEOUT_MS: u64 = 120_000;

/// Maximum keys requested from a tablet in one call.
pub const LOCAL_KEYS_AT_ONCE: usize = 4_096;

/// How long a read waits for the table checker to find out whether a server that has stopped
/// sending the table still has it: several of its ticks.
pub const UNSENT_REVIEW_WAIT: Duration = Duration::from_secs(1);

/// How long a read waits for safe time to reach a copy that has just become visible.
pub const VISIBLE_COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum bytes of changes that a subscription buffers until every tablet has passed their time.
pub const FEED_BYTES_MAX: usize = 256 << 20;

/// How long a commit retries an unresponsive tablet: longer than a tablet server takes to restart.
pub const LOCAL_STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the leader is asked whether a hold has waited too long for a schema change's
/// definitions.
pub const SCHEMA_OVERDUE_POLL: Duration = Duration::from_secs(1);

/// How often the table checker polls for something new to check.
pub const TABLE_CHECK_TICK: Duration = Duration::from_millis(200);

/// How long untorn waits before it tries again to make a table reject writes. An attempt can delay
/// that table's rows by half a second.
pub const GUARD_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// When a server is removed, the maximum number of transactions that are logged as possibly lacking
/// its part. The oldest are logged, because they are the likeliest to be affected.
pub const DOUBTFUL_LISTED: usize = 20;

/// How many times the copier checks whether its stream has passed a reading of the publication that
/// is held back. After that, the reading waits for the next poll.
pub const HELD_READING_ATTEMPTS: u32 = 15;

/// The interval between the [`HELD_READING_ATTEMPTS`].
pub const HELD_READING_POLL: Duration = Duration::from_millis(20);

/// How long a stream waits for its publication to be read before it sends an unknown table's
/// changes. After that the table is copied instead.
pub const PUBLICATION_WAIT: Duration = Duration::from_secs(5);

/// How long a promotion waits for a source server, before it counts as gone.
pub const PROMOTION_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a finished promotion waits for the status to show it. That takes one login, and the
/// old primary is closed only afterward.
pub const PROMOTION_NOTICE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a promotion waits for a check of the tables that follows the last commit.
pub const PROMOTION_CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between readings of an active source server's sequences. A promotion's margin covers
/// it.
pub const SEQUENCES_READ_EVERY: Duration = Duration::from_secs(5);

/// How long a stream waits for its previous schema change to become visible, before it adds the
/// next change to the same hold. The wait is bounded because the previous transaction may need
/// later records of this stream.
pub const NOTED_CHANGE_WAIT: Duration = Duration::from_millis(200);

/// The least size of the ranges in which a table is read over several connections, and of a table
/// that is copied in steps.
pub const COPY_RANGE_BYTES_MIN: u64 = 16 << 20;
/// How many rows of a copy one step reads again by their keys.
pub const COPY_KEYS_AT_ONCE: usize = 1_000;
/// How many of those keys are remembered, so that a row with many updates is read once.
pub const COPY_KEYS_REMEMBERED: usize = 100_000;
/// When a copy in steps first looks for the changes of keys that make it start again.
pub const KEY_CHANGES_CHECKED_AFTER: Duration = Duration::from_secs(2);
/// The first and the longest pause of a copy that waits for its stream.
pub const STREAM_POLL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// How often the materialized views and the gaps for a promotion are examined. That costs nothing
/// unless something has changed.
pub const READINESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after looking for gaps, as a multiple of the time that it took.
pub const GAPS_PAUSE_FACTOR: u32 = 50;

/// The size on disk below which a table is read together with others.
pub const SMALL_TABLE_BYTES: u64 = 1 << 20;

/// How many small tables are read together. The source holds a lock on each meanwhile.
pub const SMALL_TABLES_AT_ONCE: usize = 128;

/// The total size on disk of the small tables that are read together, and so kept in memory.
pub const SMALL_TABLES_BYTES_AT_ONCE: u64 = 2 << 20;

/// How long a promotion waits for a CDC service's next SafeTime, which is due every ten seconds.
pub const PROMOTION_SAFE_TIME_TIMEOUT: Duration = Duration::from_secs(12);

/// How long a table must differ from its source before that is reported, if the schema follows. The
/// source's catalog is polled meanwhile, which shows whether a migration is due.
pub const SCHEMA_LAG_REPORTED_AFTER: Duration = Duration::from_millis(PUBLICATION_POLL_MS * 3 / 2);

/// How long after its promotion a switchover may take to restart the daemon in the new direction.
pub const REVERSAL_EXPECTED: Duration = Duration::from_secs(60);

/// How long writing the positions may fail before that is logged. It fails briefly whenever the
/// replica changes its owner.
pub const POSITIONS_FAILURE_LOGGED_AFTER: Duration = Duration::from_secs(30);
/// How long the first stream of a cycle waits for the others, before a sync that they can share.
pub const CYCLE_SPREAD: Duration = Duration::from_millis(1);
/// How long no run waits for its cycle after somebody has waited for the replica.
pub const PACE_SUSPENDED_FOR: Duration = Duration::from_millis(250);
/// A stream that brings more than this in a cycle is read all the time, because its socket's buffer
/// would limit its throughput.
pub const CYCLE_BUFFERED_BYTES: usize = 64 << 10;
/// How long a stream that has lost its server may take to store what it has received.
pub const LOST_STREAM_DRAIN: Duration = Duration::from_secs(1);
/// How long a stream waits before it repeats a failed reading of its source's access rules.
pub const RULES_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest that a restart's backlog delays the first poll of the sources' catalogs.
pub const FIRST_ROWS_WAIT: Duration = Duration::from_secs(8);
/// More waiting transactions than this count as that backlog. A steady load always has a few.
pub const FIRST_ROWS_WAITING: usize = 1_000;
pub const FIRST_ROWS_POLL: Duration = Duration::from_millis(20);

/// How long a stream stands behind a volatile transaction before its state says that it waits for the
/// replica. A shorter wait is a part of applying that transaction.
pub const SETTLING_REPORTED_AFTER_MS: u64 = 10_000;
