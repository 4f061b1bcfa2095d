//! The limits of this crate, with their units and reasons.

use std::time::Duration;

/// Maximum elements of an array that is written to a local table or that a statement parses. Each
/// element takes about 70 bytes while the array is parsed.
pub const ARRAY_ELEMENTS_MAX: usize = 1 << 20;
/// Maximum depth of a JSON document that is normalized to `jsonb`. Each level reads the levels
/// below it again.
pub const JSONB_DEPTH_MAX: usize = 128;
/// Maximum Commit records below safe time that are tracked. One is enough to detect a clock that
/// went back.
pub const REPEATED_COMMITS_MAX: usize = 1_024;
/// Size at which a log entry is closed and the next one is started. etcd rejects requests above 1.5
/// MiB.
pub const ENTRY_BYTES: usize = 1 << 20;
/// Maximum streams per daemon. Each takes a connection, a few tasks, and a label value in about a
/// dozen metrics.
pub const STREAMS_MAX: usize = 1024;
/// How long connecting to a server may take, TLS and login included.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Default of `replica.parts_within`: when a part of a marked transaction is overdue.
pub const PARTS_WITHIN: Duration = Duration::from_secs(10);
/// How many IDs of complete marked transactions are remembered, and likewise of abandoned ones.
/// Each takes 9 bytes in a snapshot.
pub const MARKER_IDS_REMEMBERED: usize = 1 << 16;
/// Maximum finished two-phase transactions that are retained while `cut` waits for the streams: a
/// few seconds' worth, about 40 MiB.
pub const CUT_TRANSACTIONS_MAX: usize = 100_000;
/// Past holds that are remembered separately, so that reads at a time within one are rejected.
pub const HOLDS_KEPT: usize = 256;
/// How long the leader remembers a TRUNCATE, in case a second server starts to share the table
/// before the TRUNCATE is decided. After this time, or after a restart, the replica may reject such
/// a TRUNCATE with a remedy.
pub const TRUNCATION_KEPT_SECONDS: f64 = 600.0;

/// Discovery rounds retained while a stream lags. Each costs 24 bytes per stream. Thinning them out
/// only makes a transaction wait for a slightly later round.
pub const ROUNDS_KEPT: usize = 256;
/// Interval between nudges of a stream that stays behind its server's flush position. A nudge
/// writes an empty message to the server's WAL, which makes the stream advance.
pub const NUDGE_AFTER_MS: u64 = 100;
/// With a common clock, every source tablet writes a new safe time to its WAL within this interval.
/// The branch names of aborted transactions are retained for this long.
pub const SAFE_TIME_INTERVAL_MICROS: u64 = 10_000_000;
/// Maximum names of aborted branches retained per stream, at about 100 bytes each. If the oldest is
/// evicted, a tablet may keep a few bytes of invisible data.
pub const OPEN_NAMES_MAX: usize = 1 << 14;
/// How long a transaction is open before its source is asked whether it still exists, and the
/// interval between such checks. Age only triggers the check (rule "aborts are facts").
pub const ORPHAN_CHECK_AFTER_MS: u64 = 10_000;
/// Maximum transactions per check: as many as fit in a small message.
pub const ORPHAN_CHECK_MAX: usize = 1000;
/// How many branches per stream are remembered after their Applying record was processed, to
/// recognize duplicates. A source repeats only what it sent recently.
pub const APPLIED_BRANCHES_REMEMBERED: usize = 1 << 14;
/// The default of `replica.batch_interval`. Under load, a commit waits for half of it on average.
pub const BATCH_INTERVAL: Duration = Duration::from_millis(80);
/// The interval for the built-in store, whose runs cost much less.
pub const BUILT_IN_BATCH_INTERVAL: Duration = Duration::from_millis(4);
/// The writes of a span with several transactions. A replica cannot commit a part of a span.
pub const SPAN_WRITES: usize = 2_000;
/// With more transactions than this in memory, discovery also uses the evidence of later ones.
pub const BACKLOG_TRANSACTIONS: usize = 4_096;
/// Maximum decisions in flight to one replica tablet, that is, handed out but not durably applied.
/// Each takes about 200 bytes; later decisions are stored only once, in the coordinator's state.
/// More than a tablet applies between two syncs.
pub const APPLY_WINDOW: usize = 1 << 16;
/// Default for the number of transactions in memory above which streams that run ahead are paused.
pub const TRANSACTIONS_HELD: usize = 1 << 20;
/// The bytes of the memory budget for which one more transaction may be held in memory. Its record
/// takes about 600 bytes, and twice that during recovery.
pub const TRANSACTION_BUDGET_BYTES: u64 = 3 << 10;
/// The average number of transactions examined per tick. A larger backlog is scanned less often.
pub const BACKLOG_SCANNED_PER_TICK: usize = 1 << 15;
/// The decisions after which a log entry is closed. A replica cannot split an entry, and overlaps
/// its groups only if there are several.
pub const ENTRY_DECISIONS: usize = 2_048;
/// The decided writes after which a log entry is closed, if the replica is a PostgreSQL server. A
/// full span thus ends its entry, and a backlog has enough entries for all sessions.
pub const ENTRY_WRITES: u64 = SPAN_WRITES as u64 * 3 / 4;
/// How many safe points are remembered, so that the time of a lagging replica's rows can be looked
/// up.
pub const SAFE_POINTS_KEPT: usize = 16_384;
/// With more undecided transactions than this, cuts are searched for only periodically.
pub const CUT_SEARCHED_AT_ONCE: usize = 256;
/// The average number of undecided transactions that one tick searches for cuts.
pub const CUT_SEARCHED_PER_TICK: usize = 1 << 13;
/// The sizes of the cuts that are searched for, one after the other, in transactions.
pub const CUT_SEARCH_SIZES: [usize; 3] = [64, 4_096, usize::MAX];
/// How long a transaction waits for its other parts before that is a problem. A healthy application
/// commits them within milliseconds.
pub const STALL_REPORTED_AFTER: Duration = Duration::from_secs(10);
/// Maximum waiting transactions in one response, oldest first: more than fit on a screen. The
/// transactions blocked by each one are counted, so above `COUNTED_TRANSACTIONS` only the oldest
/// is listed.
pub const WAITING_LISTED: usize = 20;
/// Default of `local.max_transaction_duration`. A lost client's row locks are released after this
/// time.
pub const LOCAL_TRANSACTION_DURATION: Duration = Duration::from_secs(60);
/// Default of `local.max_versions`.
pub const LOCAL_VERSIONS: u32 = 3;
/// Default of `local.max_clock_offset`: far more than a time server corrects in one step.
pub const LOCAL_CLOCK_OFFSET: Duration = Duration::from_secs(300);
/// Default of `local.memory`: enough for more than ten million small rows.
pub const LOCAL_MEMORY_BYTES: usize = 2 << 30;
/// The leader's memory overhead per write, in addition to the key and row: its entry in the
/// transaction's write set, and its row lock.
pub const LOCAL_WRITE_OVERHEAD_BYTES: usize = 144;
/// Bytes of recently committed writes that the leader caches. Conflicts with an older snapshot are
/// looked up at the tablets.
pub const LOCAL_RECENT_BYTES: usize = 64 << 20;
/// Size of one provisional record of a local transaction. A tablet applies one record at a time, in
/// a few milliseconds, and serves other calls in between.
pub const LOCAL_RECORD_BYTES: usize = 64 << 10;
/// Maximum size of a row of a local table, so that it fits in a change stream record.
pub const LOCAL_ROW_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the text of a row's key columns, so that they fit in `KEY_BYTES_MAX` even if
/// every byte is escaped.
pub const LOCAL_KEY_BYTES_MAX: usize = 8 << 10;
/// Maximum number of local tables. Every snapshot of the transaction log contains all of them.
pub const LOCAL_TABLES_MAX: usize = 10_000;
/// Maximum columns of a local table, as in PostgreSQL.
pub const LOCAL_COLUMNS_MAX: usize = 1_600;
/// Maximum length of the name of a local table or a column, as in PostgreSQL.
pub const LOCAL_NAME_BYTES_MAX: usize = 63;
/// Maximum total size of a local table's column defaults, which are stored in one transaction log
/// entry.
pub const LOCAL_DEFAULTS_BYTES_MAX: usize = 256 << 10;
/// Maximum open local transactions: about 50 MB without their writes.
pub const LOCAL_OPEN_MAX: usize = 100_000;
/// How often the horizon of open local transactions is written to the transaction log while there
/// are any, and how often safe time advances if there is no source.
pub const LOCAL_HORIZON_EVERY: Duration = Duration::from_secs(1);
/// How far ahead the transaction log reserves IDs: several times [`LOCAL_HORIZON_EVERY`], so that a
/// busy leader never waits for a reservation.
pub const LOCAL_IDS_AHEAD: Duration = Duration::from_secs(3);
/// How long readers wait for a source's new definitions, before they may get its rows without them.
pub const SCHEMA_HOLD_MAX: Duration = Duration::from_secs(10);

/// The default of `source.discovery_interval` for each server. It bounds the queries to all servers
/// at 500 a second.
pub const DISCOVERY_INTERVAL_PER_SERVER: Duration = Duration::from_millis(2);

/// For how many measurements, about 100 ms apart, decided rows may stay unapplied before the
/// staging limit pauses streams for the replica. A busy replica reports its progress once a second.
pub const STAGING_REPLICA_GRACE_TICKS: u32 = 25;
/// The same for a discovery round that has neither succeeded nor failed.
pub const STAGING_SERVERS_GRACE_TICKS: u32 = 10;

/// How many IDs of partially visible transactions are stored. Earlier ones are only counted.
pub const PARTIALS_NAMED_MAX: usize = 100;

/// How long a migration may take to reach all servers. Until then, differences between them are no
/// reason for a warning.
pub const ROLLING_MIGRATION_EXPECTED: Duration = Duration::from_secs(3600);

/// The rows that the leading side reads for a table's first range, and at most for any range. If a
/// range differs, the daemon holds about 200 bytes for each row of each side.
pub const RANGE_ROWS: std::ops::Range<u64> = 10_000..200_000;
/// From this many rows at one server, a new column is backfilled. A smaller table is copied within a
/// few seconds, and appears together with its migration.
pub const BACKFILL_ROWS_MIN: u64 = 250_000;
/// Ranges do not shrink below this, because their time may be spent on planning or on the network.
pub const RANGE_ROWS_MIN: u64 = 1_000;
/// How long reading one range should take. A server's snapshot and lock last about that long.
pub const RANGE_TIME: Duration = Duration::from_secs(1);
/// How often one range is read before its table counts as indivisible.
pub const RANGE_ATTEMPTS_MAX: u32 = 16;

/// How long one step of a large table's copy should take. Its snapshot and its lock last that long,
/// and it spends about eight round trips on other things than rows.
pub const COPY_STEP_TIME: Duration = Duration::from_secs(10);
/// How many times larger a step may be than the one before it.
pub const COPY_STEP_GROWTH_MAX: f64 = 8.0;
