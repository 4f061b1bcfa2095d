//! The limits of this crate, with their units and reasons.

use std::time::Duration;
use untorn_api::limits::GRPC_MESSAGE_BYTES_MAX;

/// Initial pause between polls of a CDC service that returns empty pages without waiting. It avoids
/// a busy loop.
pub const EMPTY_POLL_PAUSE_MS: u64 = 10;
/// The pause doubles up to this value, which bounds the added latency of a record. An idle stream
/// then costs five calls per second.
pub const EMPTY_POLL_PAUSE_MS_MAX: u64 = 200;
/// Timeout after which a CDC service counts as unresponsive: several long polls. Also how long a
/// moving tablet may be on no server before its stream stops.
pub const CDC_SILENT_MS: u64 = 3_000;
/// Interval between requests for a CDC service's list of tablets and servers.
pub const CDC_LIST_EVERY_MS: u64 = 10_000;
/// How far a record's time may be ahead of its service's own clock. Safe time never goes back, so a
/// jump would stall the replica.
pub const CDC_AHEAD_SECONDS_MAX: u64 = 300;
/// Maximum length of the name of a history, or of a tablet that is not in the configuration. Both
/// are stored in the transaction log.
pub const CDC_NAME_BYTES_MAX: usize = 255;
/// Maximum length of a source's transaction ID. IDs are stored in transaction log entries.
pub const SOURCE_TRANSACTION_ID_BYTES_MAX: usize = 1_024;
/// Maximum size of one CDC record. After routing, it must fit in a message together with its
/// batch's schemas. A larger record stops the stream with an explicit error.
pub const CDC_RECORD_BYTES_MAX: usize = 32 << 20;
/// Bytes of a PostgreSQL transaction that are buffered before it is staged in chunks. A smaller
/// transaction is stored in one step with its position. Without the limit, memory would grow with
/// the transaction.
pub const CHUNK_BYTES: usize = 1 << 20;
/// How long a source may wait before it returns an empty batch. Bounds how late a stop request is
/// noticed.
pub const LONG_POLL_MS: u64 = 500;
/// How often a PostgreSQL server is sent the acknowledged position and asked for its own, even
/// while the applier is stalled. The age of its last reply is the lag of an idle stream, and its
/// `wal_sender_timeout` (60 s by default) must not expire.
pub const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checkpoints of an idle PostgreSQL stream. Each checkpoint is a transaction log
/// entry, and between them the server retains the WAL that unrelated activity writes.
pub const CHECKPOINT_IDLE_MS: u64 = 10_000;
/// How often a PostgreSQL server is asked again for its position while that is less than an awaited
/// position. The first request is immediate, since the server replies within a millisecond. Also
/// how long acknowledgments are batched.
pub const PING_INTERVAL: Duration = Duration::from_millis(50);
/// How long slot creation waits for any one transaction before it is canceled and retried: long
/// enough for ordinary transactions to end, and short enough that an orphaned prepared transaction
/// is reported soon.
pub const SLOT_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transaction must have been prepared before `check` reports it. Transaction managers
/// finish theirs within seconds.
pub const PREPARED_OLD: Duration = Duration::from_secs(60);
/// Maximum parts of one marked transaction. Each part is compared with the earlier ones.
pub const MARKER_PARTS_MAX: u32 = 1024;
/// Maximum length of a marker's ID, which is stored in the transaction log. A gid has the same
/// limit.
pub const MARKER_ID_BYTES_MAX: usize = 200;
/// How often `cut` polls a server's archiver: about as long as copying a WAL file takes.
pub const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long `cut` waits before it switches to another WAL file if the archiver does not report
/// which file it archived last. Each switch costs 16 MiB.
pub const ARCHIVE_SWITCH_AGAIN: Duration = Duration::from_secs(30);
/// The rate, in bytes per millisecond, from which a server's socket is read in bursts: about five
/// thousand small transactions per second. Below it, each transaction is read as it arrives.
pub const BURST_BYTES_PER_MS: usize = 2 << 10;
/// How long data accumulates in such a socket between reads: tens of packets at ten thousand
/// transactions per second, and negligible compared to a durable commit.
pub const BURST_PAUSE: Duration = Duration::from_millis(2);
/// Bytes of WAL by which a stream must lag for the WAL to be read in blocks, and the minimum size
/// of a block. At this size, a block saves more than copying the slot costs.
pub const BLOCK_BYTES_MIN: u64 = 512 << 10;
/// The WAL that a backlog's first block covers. Later blocks are larger.
pub const BLOCK_BYTES_FIRST: u64 = 4 << 20;
/// Streaming waits until the last block is stored, so that the slot can skip its WAL. It gives up
/// after this time without progress.
pub const BLOCKS_STORED_WAIT: Duration = Duration::from_secs(1);
/// Bytes of WAL up to which blocks grow automatically. A block's first rows arrive only after all
/// of it is decoded.
pub const BLOCK_BYTES: u64 = 64 << 20;
/// Bytes of WAL in the largest block. The server materializes the result, in memory or in a
/// temporary file of that size.
pub const BLOCK_BYTES_MAX: u64 = 256 << 20;
/// How long a connection streams before it switches to block reads, if it lags by a large block
/// while the applier is waiting for it. Reopening the connection takes a fraction of a second.
pub const STREAMS_BEFORE_BLOCKS: Duration = Duration::from_secs(30);
/// How much WAL a server may have to reread for a block, as a multiple of the block's size.
/// Rereading costs a tenth to a fifth of decoding, and streaming more than three times as much as
/// decoding. The point where decoding can restart advances at most every 15 s, so a server that
/// wrote 80 MB per second is still read in blocks.
pub const BLOCK_REREAD_FACTOR: u64 = 10;
/// Bytes of WAL after which a server that is read in blocks is allowed to remove them. It must
/// reread them for that, at a tenth of the cost of decoding.
pub const BLOCKS_RELEASE_BYTES: u64 = 512 << 20;
/// How often the stored position is confirmed to a server that is read in blocks. Confirming takes
/// a separate session, and until then the transaction leader retains whatever may be sent again: 40
/// MB at 50,000 small transactions per second.
pub const BLOCKS_CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// How long a block waits for the applier to consume more. Meanwhile, its query keeps the server
/// from removing dead rows. After the block is abandoned, the slot is read briefly at this interval
/// until the applier has received the error.
pub const BLOCK_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a block may take in total, for the same reason: the largest block at 1 MiB per second.
pub const BLOCK_TIMEOUT: Duration = Duration::from_secs(240);
/// Groups of frames queued between a server's socket and the assembler. A group is the result of
/// one read, up to 64 KiB unless a row is larger, so this bounds memory use while the applier is
/// stalled.
pub const FRAME_GROUPS: usize = 32;
/// A group larger than this must be consumed before the next one is read.
pub const FRAME_GROUP_BYTES_LARGE: usize = 4 << 20;

const _: () = assert!(
    CDC_RECORD_BYTES_MAX * 2 <= GRPC_MESSAGE_BYTES_MAX,
    "a record must fit in a batch's message"
);

/// Sequences that one transaction reads. Each takes an entry in the server's lock table.
pub const SEQUENCES_AT_ONCE: usize = 500;
/// Sequences in one `UNION ALL` of that transaction. The time to plan one grows quadratically.
pub const SEQUENCES_PER_UNION: usize = 20;
/// How many times the sequences are listed at most, when listed ones keep being dropped before they
/// are read.
pub const SEQUENCE_LISTINGS_MAX: u32 = 5;

/// How long a stream keeps its SQL session after it last received a change. Opening another delays
/// the stream by several round trips.
pub const STREAM_SESSION_IDLE: Duration = Duration::from_secs(10);
/// How often a stream that cannot connect checks whether the source's cached session is free.
pub const BORROW_SESSION_POLL: Duration = Duration::from_millis(10);
/// How long a server's response to one source answers the pings of another: two polls of the
/// publication.
pub const RESPONSE_VALID_FOR: Duration = Duration::from_secs(4);

/// How long a stream waits for a schema change to become visible before it reports that.
pub const VISIBILITY_WAIT: Duration = Duration::from_secs(2);
/// How often a stream checks whether a schema change has become visible.
pub const VISIBILITY_POLL: Duration = Duration::from_millis(10);

/// How long a copy first waits for the open transactions that have written to its table. Then the
/// other tables are copied, and those transactions are reported.
pub const WRITERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The first and the longest pause between a copy's checks for open writers. Each check briefly
/// locks the server's lock table.
pub const WRITERS_POLL: (Duration, Duration) =
    (Duration::from_millis(5), Duration::from_millis(500));
/// The minimum size of a table whose copy resumes after it has given way to a user. For a smaller
/// table, starting again costs less.
pub const RESUMED_COPY_BYTES_MIN: u64 = 1 << 20;
/// The size of the first step through a range of a large table, with its large values.
pub const FIRST_STEP_BYTES: u64 = 4 << 20;
/// How many transactions a source may run during a copy in steps. The stream's XIDs have 32 bits, and
/// are compared with those of the copy's first snapshot.
pub const STEP_XIDS_MAX: i64 = 1 << 30;
/// How long a read whose session has ended waits to learn whether it has given way.
pub const GUARD_REPORT_WAIT: Duration = Duration::from_millis(300);

/// How much of a transaction is buffered to find its notes before its rows are decoded. A larger
/// one that changes a table needs a reading of the publication.
pub const READ_AHEAD_BYTES: usize = 16 << 20;

/// The maximum number of changed objects for which the publication's queries keep their cached
/// plans. A plan that was made for a few objects could take quadratic time for many.
pub const CACHED_PLAN_OBJECTS_MAX: usize = 100;

/// How long the slot of a switchover waits for any one transaction. The application cannot write
/// meanwhile.
pub const STARTING_POINT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the replica's standby is checked while a position waits for it.
pub const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a position waits for the replica's standby before the status warns.
pub const STANDBY_WARNING_AFTER: Duration = Duration::from_secs(5);

/// How long a position waits for the replica's standby at most: long enough for a restart. A
/// standby that is gone must not fill the sources' disks.
pub const STANDBY_WAIT_MAX: Duration = Duration::from_secs(600);

/// The maximum text size of the small tables that are read together. Compressed values can far
/// exceed their size on disk.
pub const SMALL_TABLES_TEXT_BYTES_MAX: u64 = 8 << 20;

/// How long a connection waits for its stream before it checks whether its server is shutting down,
/// and between two checks. A stalled stream delays a shutdown by about this long.
pub const SHUTDOWN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
