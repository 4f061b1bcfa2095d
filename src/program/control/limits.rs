//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// Default memory limit of all queries together, in bytes.
pub const CONSOLE_QUERY_MEMORY: u64 = 256 << 20;

/// The smallest configurable value of [`CONSOLE_QUERY_MEMORY`].
pub const CONSOLE_QUERY_MEMORY_MIN: u64 = 16 << 20;

/// The smallest memory budget, in bytes: one current and one prefetched batch for each of 16
/// streams.
pub const MEMORY_BUDGET_MIN: u64 = 32 << 20;

/// Maximum embedded tablets per daemon. Each is a directory with its own file handles.
pub const TABLETS_MAX: u32 = 256;

/// Maximum scans that one process serves concurrently. Each buffers a page of rows for every
/// tablet.
pub const SCANS_MAX: usize = 16;

/// How long a stream may be silent before it is reported as holding back safe time, even if no
/// transaction is waiting. An idle server replies every second.
pub const SILENT_AFTER: Duration = Duration::from_secs(5);

/// The longest that an admin call waits, whatever its caller requests, so that the deadline cannot
/// overflow the clock.
pub const CALL_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum ranges of one table for which `verify` stores checksums: 20 MiB. With ten million rows,
/// a range has ten rows.
pub const VERIFY_RANGES_MAX: usize = 1 << 20;

/// Rows in differing ranges, on both sides together, that `verify` examines in one pass over a
/// table: about 30 MiB.
pub const VERIFY_SLICE_ROWS: u64 = 200_000;

/// Keys that `verify` rechecks at once, each with a hash of every column on both sides.
pub const VERIFY_KEYS: usize = 2_000;

/// Maximum differences that `verify` reports per table. A table with more needs a new copy rather
/// than a list.
pub const VERIFY_DIFFERENCES_MAX: usize = 1_000;

/// How long `verify` waits for the replica to catch up with the state read from the source. Shorter
/// than the tablets' retention of old versions.
pub const VERIFY_WAIT: Duration = Duration::from_secs(300);

/// How long `verify` waits for open transactions to end before it reads a differing row: longer
/// than ordinary transactions take. After that, it reports the rows that it could not resolve.
pub const VERIFY_QUIET: Duration = Duration::from_secs(2);

/// Default number of tables per server that are copied concurrently: one can be read while another
/// is stored, and the source has its own workload.
pub const COPY_PARALLEL: usize = 2;

/// Maximum tables per server that are copied concurrently. Each takes a connection to the server
/// and a page of rows in memory.
pub const COPY_PARALLEL_MAX: usize = 32;

/// Sampling interval of the status page's history, and thus the precision of an incident's start
/// time.
pub const HISTORY_INTERVAL: Duration = Duration::from_secs(5);

/// Samples that the history retains: one hour. They take 35 KiB, regardless of the number of
/// streams.
pub const HISTORY_SAMPLES: usize = 720;

/// Stream problems that the history retains, with their causes: 100 KiB.
pub const HISTORY_PROBLEMS_MAX: usize = 256;

/// The minimum of `log.takeover_after`, in heartbeat intervals.
///
/// It is also the fewest rounds in which a peer can be declared dead. One gap between rounds counts
/// for at most `takeover_after` divided by this number, because a longer gap means that the
/// observer or the log was stalled.
pub const TAKEOVER_ROUNDS_MIN: u32 = 3;

/// The maximum of `log.takeover_after`: half the time after which a heartbeat expires.
pub const TAKEOVER_AFTER_MAX: Duration = Duration::from_secs(30);

/// The minimum of the times in `[log]`. Less would only flood the server.
pub const LOG_TIME_MIN: Duration = Duration::from_millis(10);

/// The maximum of the times in `[log]`, which keeps arithmetic on them from overflowing.
pub const LOG_TIME_MAX: Duration = Duration::from_secs(3_600);

/// The minimum time between an exiting daemon's final heartbeat and the previous one. Some object
/// stores accept only one write per second to an object.
pub const LAST_HEARTBEAT_AFTER: Duration = Duration::from_millis(1_100);

/// How often a daemon checks the settings of the log's server.
pub const HAZARD_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How soon a failed check of the log's server is repeated.
pub const HAZARD_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a standby must reach more source servers than the leader before the leader hands over:
/// far longer than the difference in when they notice an outage.
pub const HAND_OVER_AFTER: Duration = Duration::from_secs(30);

/// How often a daemon on a shared log checks whether the source servers respond.
pub const SOURCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a takeover waits for a tablet to report which log it belongs to.
pub const TAKEOVER_TABLET_TIMEOUT: Duration = Duration::from_millis(500);

/// For how many aborted transactions the gRPC service remembers the reason.
pub const LOCAL_OUTCOMES_RETAINED: usize = 16_384;

/// The minimum of `replica.history` and `tablet.history`. A reader's safe read point must outlive
/// its first page.
pub const HISTORY_RETENTION_MIN: Duration = Duration::from_secs(1);

/// Age at which the result of a table check expires.
pub const TABLE_CHECK_EXPIRES: Duration = Duration::from_secs(30);

/// Maximum problems that `untorn status` prints as text. Its JSON output has all of them.
pub const PROBLEMS_PRINTED: usize = 20;

/// How often a daemon tries to drop a removed server's slot.
pub const REMOVED_SLOT_INTERVAL: Duration = Duration::from_secs(2);

/// How often a daemon on a shared log asks the tablets for their log, until they have one. The
/// first slot is created soon after that.
pub const LOG_BINDING_INTERVAL: Duration = Duration::from_millis(100);

/// How often `source retire` checks whether an exited daemon's session has ended.
pub const READER_EXIT_INTERVAL: Duration = Duration::from_millis(250);

/// How long a process may take to return its summary.
pub const SUMMARY_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a standby checks whether it has become the leader and must set the leader's Service.
pub const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How often the leader sets the leader's Service.
pub const LEADER_SERVICE_INTERVAL: Duration = Duration::from_secs(5);

/// How long the Kubernetes API may take to respond. A busy one takes a few seconds.
pub const KUBERNETES_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum bytes of a summary, or of an object as the Kubernetes API returns it.
pub const HTTP_RESPONSE_BYTES_MAX: usize = 2 << 20;

/// The default of `local.memory` is at most this fraction of `UNTORN_MEMORY_LIMIT`. With a limit of
/// 2 GiB, that leaves room for the defaults of all other budgets.
pub const LOCAL_MEMORY_DIVISOR: u64 = 4;

/// Maximum attempts to verify a table whose reads keep being interrupted.
pub const VERIFY_ATTEMPTS: u32 = 3;

/// How often each server's health record is examined, for a probe that is due or a change to log.
pub const HEALTH_TICK: Duration = Duration::from_millis(500);

/// How long a stream with input may make no progress before that is reported as a problem. It
/// exceeds every bounded wait on a record's path.
pub const STALLED_AFTER: Duration = Duration::from_secs(30);

/// The first and the longest interval at which the repetitions of a warning are summarized.
pub const REPEATS_SUMMARIZED_FIRST: Duration = Duration::from_secs(30);
pub const REPEATS_SUMMARIZED_LAST: Duration = Duration::from_secs(600);
/// How many different warnings are counted at once. Further ones are always logged.
pub const REPEATS_TRACKED_MAX: usize = 1000;

/// The default of `replica.staging_limit` on the log's server. untorn cannot see that server's free
/// space, so this is only what a busy replica needs at hand.
pub const STAGING_LIMIT_BYTES: u64 = 16 << 20;

/// The default of `replica.check_rate`, in rows per second.
pub const CHECK_RATE: usize = 5_000;
/// The most that `replica.check_rate` may be.
pub const CHECK_RATE_MAX: usize = 10_000_000;
/// A table is checked at most once in the time of this many rows: two minutes at [`CHECK_RATE`].
pub const CHECK_REST_ROWS: u64 = 600_000;
/// What each server's visit for a range counts as, in rows. It must look the table up.
pub const CHECK_VISIT_ROWS: u64 = 2_000;
/// What reading one row by its key counts as.
pub const CHECK_PROOF_ROWS: u64 = 10;
/// One range of the check has the rows of this many seconds.
pub const CHECK_RANGE_SECONDS: u64 = 8;
/// The limits of a table that the check compares although it cannot be divided.
pub const CHECK_WHOLE_ROWS_MAX: u64 = 100_000;
pub const CHECK_WHOLE_BYTES_MAX: u64 = 16 << 20;
/// How many differing rows of a table the status names.
pub const CHECK_EXAMPLES: usize = 5;
/// The check pauses while a stream is this late.
pub const CHECK_LAG_MAX: Duration = Duration::from_secs(5);
/// How often the check lists the tables.
pub const CHECK_PLAN_TIME: Duration = Duration::from_secs(30);
/// How often its task looks for work.
pub const CHECK_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same while nothing is replicated.
pub const CHECK_IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a proof is tried for a row that the stream keeps writing.
pub const PROOF_ROUNDS: usize = 3;
/// How long a proof waits for the transactions that are open at the sources.
pub const PROOF_QUIET: Duration = Duration::from_secs(60);
/// About how many bytes one transaction of a repair writes. No group is applied meanwhile.
pub const REPAIR_BYTES: usize = 4 << 20;
/// The rows in one range of a backfill. A range costs about twenty round trips to its source.
pub const BACKFILL_RANGE_ROWS: std::ops::Range<u64> = 2_000..50_000;
/// About how many bytes of values one such range has.
pub const BACKFILL_RANGE_BYTES: u64 = 16 << 20;
/// The rows that one transaction of a backfill writes. No group is applied meanwhile.
pub const BACKFILL_WRITE_ROWS: usize = 5_000;
/// The pause after a failure of a repair.
pub const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often a pod's daemon reads the Secret that the kubelet may have updated.
pub const MOUNTED_FILES_INTERVAL: Duration = Duration::from_secs(1);

/// During an outage of the transaction log, a source is named if it would lose its slot this soon.
pub const SLOT_LOSS_REPORTED_WITHIN: Duration = Duration::from_secs(24 * 3_600);

/// The longest text that a verification makes of a `jsonb` value, in which a short exponent can
/// expand to many digits. A longer one is compared as it was sent.
pub const VERIFY_JSONB_BYTES_MAX: usize = 64 << 20;
