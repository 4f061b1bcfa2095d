//! Every limit, with its unit and its rationale.

use std::time::Duration;

/// Maximum size of a gRPC message in either direction. tonic's default of 4 MiB is too small for a
/// batch with a row of a few megabytes.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a gRPC message that carries rows to a tablet, or from a tablet to a scanning
/// client. A PostgreSQL row can reach 1 GiB and is never split. Senders normally batch far less
/// ([`BATCH_BYTES`], [`PAGE_BYTES`]).
pub const GRPC_ROWS_BYTES_MAX: usize = (1 << 30) + GRPC_MESSAGE_BYTES_MAX;
/// The flow-control window of one gRPC stream; a connection gets four times as much. HTTP/2's
/// default of 64 KiB would limit throughput to 0.6 MB/s at a round-trip time of 100 ms.
pub const GRPC_WINDOW_BYTES: u32 = 4 << 20;
/// Timeout of a gRPC connection attempt.
pub const GRPC_CONNECT_MS: u64 = 5_000;
/// Interval between gRPC keepalive pings, and the timeout after which an unanswered ping closes the
/// connection. Bounds how long a lost peer goes unnoticed.
pub const GRPC_KEEPALIVE_MS: u64 = 5_000;
/// Maximum concurrent calls on one gRPC connection; further calls wait at the client. A puller's
/// connection to the leader carries a few reports for each of its streams.
pub const GRPC_STREAMS_MAX: u32 = 4_096;
/// Maximum size of one call's headers. gRPC's own headers take a few hundred bytes.
pub const GRPC_HEADER_BYTES_MAX: u32 = 16 << 10;
/// Timeout after which a server cancels a call that it has not started to respond to. It is far
/// above every deadline that untorn's own clients set, so only a client without a deadline reaches
/// it. Also how long a client waits for a response to finish.
pub const GRPC_CALL_MS_MAX: u64 = 120_000;
/// How often established connections are checked against the CA certificates. Removing a CA should
/// disconnect its peers promptly, and reading three small files per second is negligible.
pub const CA_POLL_MS: u64 = 1_000;
/// Maximum connections per listener; further ones wait in the kernel's backlog. Each stream of a
/// daemon has its own connection.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Maximum concurrent TLS handshakes per listener, which bounds the resources that unauthenticated
/// peers can tie up. Each costs a fraction of a millisecond.
pub const HANDSHAKES_MAX: usize = 256;
/// Timeout of a client's TLS handshake: a few round trips over a bad network.
pub const HANDSHAKE_MS: u64 = 5_000;
/// Maximum console sessions: ten times PostgreSQL's default, and a quarter of [`CONNECTIONS_MAX`]
/// so that a cancel request can still connect.
pub const CONSOLE_SESSIONS_MAX: usize = 1_024;
/// Maximum size of one message or request to the console: a statement with its parameters, or a
/// script.
pub const CONSOLE_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a message before its sender has logged in. PostgreSQL has the same limit.
pub const CONSOLE_STARTUP_BYTES_MAX: usize = 10_000;
/// Maximum size of one statement's text. Its syntax tree and plan take a hundred times as much.
pub const CONSOLE_STATEMENT_BYTES_MAX: usize = 1 << 20;
/// Maximum statements in one query string. All are parsed before the first one runs.
pub const CONSOLE_STATEMENTS_MAX: usize = 65_536;
/// Maximum prepared statements per session. Drivers cache a few hundred.
pub const CONSOLE_PREPARED_MAX: usize = 4_096;
/// Maximum savepoints that a transaction can roll back to. Older ones are discarded.
pub const CONSOLE_SAVEPOINTS_MAX: usize = 1_024;
/// The number of values and of bytes that `COPY FROM` writes with one `INSERT`.
pub const CONSOLE_COPY_BATCH: (usize, usize) = (4_096, 1 << 20);
/// Maximum cursors and portals per session. Each may have a running query.
pub const CONSOLE_PORTALS_MAX: usize = 256;
/// Maximum total size of a session's prepared statement texts, and of the texts and parameters of
/// its portals.
pub const CONSOLE_RETAINED_BYTES_MAX: usize = 32 << 20;
/// Maximum settings that one session may change or define.
pub const CONSOLE_SETTINGS_MAX: usize = 256;
/// Maximum size of one setting's name and value.
pub const CONSOLE_SETTING_BYTES_MAX: usize = 4_096;
/// Bytes of responses that are buffered before they are written, and bytes of messages that are
/// read ahead.
pub const CONSOLE_BUFFER_BYTES: usize = 64 << 10;
/// Capacity that each buffer of an idle session retains.
pub const CONSOLE_IDLE_BUFFER_BYTES: usize = 2 << 10;
/// Maximum size of a response to `POST /sql`, which is buffered completely.
pub const CONSOLE_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Default memory limit of all queries together, in bytes.
pub const CONSOLE_QUERY_MEMORY: u64 = 256 << 20;
/// The smallest configurable value of [`CONSOLE_QUERY_MEMORY`].
pub const CONSOLE_QUERY_MEMORY_MIN: u64 = 16 << 20;
/// Number of commands whose results `SHOW COMMANDS` lists. The audit log has all of them.
pub const CONSOLE_COMMANDS_KEPT: usize = 100;
/// How long a client may take to send its first message, and again to log in: a few round trips
/// over a bad network.
pub const CONSOLE_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may stall in the middle of a message, or not read a response. Its transaction
/// stays open meanwhile.
pub const CONSOLE_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a statement keeps running after its client has closed the connection, since a client
/// may send a write and disconnect at once. Also how long a client that is being disconnected has
/// to read the reason.
pub const CONSOLE_ORPHAN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a daemon that is shutting down waits for its sessions' commits and final messages. Less
/// than [`DRAIN_MS`].
pub const CONSOLE_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum tokens in one console statement: an `INSERT` of some tens of thousands of rows. Each
/// token takes about 200 bytes until the statement is planned.
pub const SQL_TOKENS_MAX: usize = 500_000;
/// Maximum expressions and columns in one statement's plan. Higher than the token limit, because a
/// `WITH` query is planned once per reference.
pub const SQL_NODES_MAX: usize = 1_000_000;
/// Maximum nesting depth of a statement: parentheses, chained operators, joins, `UNION`s. Every
/// traversal of it is recursive.
pub const SQL_DEPTH_MAX: usize = 500;
/// Maximum lines of `EXPLAIN` output; the rest is omitted.
pub const SQL_EXPLAINED_LINES: usize = 1_000;
/// Minimum number of sequence values that one commit reserves. A restart skips the unused ones.
pub const SQL_SEQUENCE_RESERVED: i64 = 32;
/// Stack size of a statement's thread: several times what [`SQL_DEPTH_MAX`] needs in a debug build.
/// Only the used part takes memory.
pub const SQL_STACK_BYTES: usize = 64 << 20;
/// Maximum size, depth and node count of a statement that is planned on its session's own thread.
/// Such a statement is quick to plan and safe on a 2 MiB stack.
pub const SQL_SMALL_BYTES: usize = 1 << 10;
/// See [`SQL_SMALL_BYTES`].
pub const SQL_SMALL_DEPTH: usize = 6;
/// See [`SQL_SMALL_BYTES`].
pub const SQL_SMALL_NODES: usize = 500;
/// Maximum columns of a query result or a local table. This is PostgreSQL's limit for results.
pub const SQL_COLUMNS_MAX: usize = 1_664;
/// Maximum concurrently running statements, including portals that wait for their clients. Each has
/// a thread.
pub const SQL_THREADS_MAX: usize = 256;
/// Rows that query operators pass to each other at a time: enough to make the overhead negligible.
pub const SQL_CHUNK_ROWS: usize = 1_024;
/// Byte limit of such a chunk. It has fewer rows if a join repeats a wide row.
pub const SQL_CHUNK_BYTES: usize = 16 << 20;
/// Bytes that an operator may allocate before it updates the shared memory account, which takes a
/// lock.
pub const SQL_UNCOUNTED_BYTES: usize = 32 << 10;
/// The largest limit for which `ORDER BY … LIMIT` retains only the top rows. Above it, a full sort
/// is faster.
pub const SQL_TOP_ROWS_MAX: usize = 100_000;
/// Maximum size of a value that a statement computes. Values read from tables may have any size.
pub const SQL_VALUE_BYTES_MAX: usize = 64 << 20;
/// Maximum elements of an array that is written to a local table or that a statement parses. Each
/// takes about 70 bytes meanwhile.
pub const ARRAY_ELEMENTS_MAX: usize = 1 << 20;
/// Maximum depth of a JSON document that is normalized to `jsonb`. Each level reads the levels
/// below it again.
pub const JSONB_DEPTH_MAX: usize = 128;
/// Maximum size of a regular expression, because compiling one cannot be canceled.
pub const SQL_PATTERN_BYTES_MAX: usize = 32 << 10;
/// Maximum compiled regular expressions that a statement caches. One may take 10 MiB.
pub const SQL_PATTERNS_MAX: usize = 16;
/// How long a statement runs unthrottled, so that interactive queries are not slowed down.
pub const SQL_UNPACED_MS: u64 = 1_000;
/// The time slice for which a statement runs after that.
pub const SQL_SLICE_MS: u64 = 10;
/// How long a statement sleeps after a slice in which the CPUs were contended. It then uses 5% of a
/// CPU and leaves the rest to replication.
pub const SQL_REST_MS: u64 = 190;
/// Timeout of a call to a tablet or to the transaction leader: far longer than a slow sync, and
/// short enough to detect a hung server.
pub const CALL_MS: u64 = 30_000;
/// How long a server that is shutting down waits for calls in progress: longer than a sync, and
/// shorter than an orchestrator's grace period (10 s or more).
pub const DRAIN_MS: u64 = 5_000;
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
/// Maximum Commit records below safe time that are tracked. One is enough to detect a clock that
/// went back.
pub const REPEATED_COMMITS_MAX: usize = 1_024;
/// Maximum histories that a tablet server remembers, one per start. A reader that missed more of
/// them needs a new copy.
pub const WAL_HISTORIES_MAX: usize = 1_024;
/// Maximum length of a source's transaction ID. IDs are stored in transaction log entries.
pub const SOURCE_TRANSACTION_ID_BYTES_MAX: usize = 1_024;
/// How long a report that arrived out of order waits at the transaction leader for its predecessor.
/// After that, the predecessor counts as lost and the stream is reopened.
pub const REPORT_ORDER_MS: u64 = 2_000;
/// Maximum size of one CDC record. After routing, it must fit in a message together with its
/// batch's schemas. A larger record stops the stream with an explicit error.
pub const CDC_RECORD_BYTES_MAX: usize = 32 << 20;
/// The longest that a CDC service lets a poll wait, whatever the reader requests. An abandoned poll
/// is released after that.
pub const LONG_POLL_MS_MAX: u64 = 30_000;
/// Maximum concurrent polls at one CDC service. A reader has one per tablet, so this many (tablet,
/// reader) pairs can be served.
pub const CDC_POLLS_MAX: usize = 4_096;
/// Maximum length of a reader's name at a CDC service, which stores a position for each reader.
pub const CDC_READER_BYTES_MAX: usize = 255;
/// Maximum transactions in one `CheckTransactions` request.
pub const CHECK_TRANSACTIONS_MAX: usize = 10_000;
/// Bytes of records that a puller requests at once: large enough to amortize the cost of a batch,
/// and small enough that the current and the prefetched batch fit in a stream's share of the memory
/// budget.
pub const BATCH_BYTES: usize = 1 << 20;
/// Bytes of a PostgreSQL transaction that are buffered before it is staged in chunks. A smaller
/// transaction is stored in one step with its position. Without the limit, memory would grow with
/// the transaction.
pub const CHUNK_BYTES: usize = 1 << 20;
/// How long a source may wait before it returns an empty batch. Bounds how late a stop request is
/// noticed.
pub const LONG_POLL_MS: u64 = 500;
/// Bytes of log entries after which a snapshot is due, or the size of the last snapshot if that is
/// larger. Writing snapshots thus costs at most as much as writing the log.
pub const SNAPSHOT_AFTER_BYTES: usize = 8 << 20;
/// Size at which a log entry is closed and the next one is started. etcd rejects requests above 1.5
/// MiB.
pub const ENTRY_BYTES: usize = 1 << 20;
/// How long opening a log or tablet storage waits for its previous owner to exit. A process that
/// was just killed holds its locks until the kernel has torn it down. A process that holds them for
/// longer is a live owner.
pub const OWNER_WAIT_MS: u64 = 3_000;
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
/// Timeout of one request to a shared log's server: longer than a leader election there.
pub const LOG_REQUEST_MS: u64 = 10_000;
/// How long a takeover waits for the lock on a PostgreSQL log's head before it terminates the
/// session that holds the lock.
pub const LOG_LOCK_MS: u64 = 500;
/// How long one write to the transaction log may take before `status` reports that streams are
/// waiting for it: longer than writing a 100 MiB snapshot.
pub const LOG_STALLED_AFTER: Duration = Duration::from_secs(5);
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
/// Size of one object of a snapshot: few requests, each well within [`LOG_REQUEST_MS`].
pub const LOG_OBJECT_BYTES: usize = 4 << 20;
/// Objects that are read concurrently.
pub const LOG_OBJECTS_AT_ONCE: usize = 32;
/// Heartbeats that etcd and Kafka retain before older ones are removed: several minutes' worth.
pub const LOG_HEARTBEATS_KEPT: i64 = 1_024;
/// Size of the reserve file in a data directory. Recovery writes an epoch and flushes a memtable
/// before it can free any space.
pub const RESERVE_BYTES: usize = 32 << 20;
/// Bytes of a page of rows.
pub const PAGE_BYTES: usize = 1 << 20;
/// The smallest memory budget, in bytes: one current and one prefetched batch for each of 16
/// streams.
pub const MEMORY_BUDGET_MIN: u64 = 32 << 20;
/// Maximum streams per daemon. Each takes a connection, a few tasks, and a label value in about a
/// dozen metrics.
pub const STREAMS_MAX: usize = 1024;
/// Maximum embedded tablets per daemon. Each is a directory with its own file handles.
pub const TABLETS_MAX: u32 = 256;
/// Maximum scans that one process serves concurrently. Each buffers a page of rows for every
/// tablet.
pub const SCANS_MAX: usize = 16;

/// How long connecting to a server may take, TLS and login included.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long sent data may stay unacknowledged by the peer's kernel before the connection counts as
/// dead.
pub const CONNECTION_DEAD_AFTER: Duration = Duration::from_secs(60);
/// How often a PostgreSQL server is sent the acknowledged position and asked for its own, even
/// while the applier is stalled. The age of its last reply is the lag of an idle stream, and its
/// `wal_sender_timeout` (60 s by default) must not expire.
pub const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stream may be silent before it is reported as holding back safe time, even if no
/// transaction is waiting. An idle server replies every second.
pub const SILENT_AFTER: Duration = Duration::from_secs(5);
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
/// The upper bound of that timeout as it grows with each failed attempt, so that the reported cause
/// is never older than this. Also the longest that a lagging stream keeps streaming before it tries
/// block reads again after they failed to help.
pub const GROWING_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// How long a transaction must have been prepared before `check` reports it. Transaction managers
/// finish theirs within seconds.
pub const PREPARED_OLD: Duration = Duration::from_secs(60);
/// How often a server is queried for the WAL that it retains for a stream: often enough for a
/// forecast, and rarely enough to add no noticeable load.
pub const RETENTION_EVERY: Duration = Duration::from_secs(10);
/// For how many distinct contents of keyless rows a tablet remembers the last removed row. Each
/// hint takes about 200 bytes, and evicting one only makes a search longer.
pub const REMOVAL_HINTS_MAX: usize = 4_096;
/// Default of `replica.parts_within`: how long a part of a marked transaction may take to arrive.
pub const PARTS_WITHIN: Duration = Duration::from_secs(10);
/// Maximum parts of one marked transaction. Each part is compared with the earlier ones.
pub const MARKER_PARTS_MAX: u32 = 1024;
/// Maximum length of a marker's ID, which is stored in the transaction log. A gid has the same
/// limit.
pub const MARKER_ID_BYTES_MAX: usize = 200;
/// How many IDs of complete marked transactions are remembered, and likewise of abandoned ones.
/// Each takes 9 bytes in a snapshot.
pub const MARKER_IDS_REMEMBERED: usize = 1 << 16;
/// Maximum log lines per minute about one kind of marker error. The metrics count all of them.
pub const MARKER_ERRORS_LOGGED: u32 = 1000;
/// Maximum finished two-phase transactions that are retained while `cut` waits for the streams: a
/// few seconds' worth, about 40 MiB.
pub const CUT_TRANSACTIONS_MAX: usize = 100_000;
/// How often `cut` polls the streams' progress. The sooner it finishes, the less is retained.
pub const CUT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often `cut` polls a server's archiver: about as long as copying a WAL file takes.
pub const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long `cut` waits before it switches to another WAL file if the archiver does not report
/// which file it archived last. Each switch costs 16 MiB.
pub const ARCHIVE_SWITCH_AGAIN: Duration = Duration::from_secs(30);
/// How often positions are polled while readers are waiting for one: a fraction of the time that a
/// commit takes to become visible.
pub const POSITIONS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Added to that interval for each undecided commit, because a poll visits all of them: about 50
/// times the cost of one visit.
pub const POSITIONS_PAUSE_PER_UNDECIDED: Duration = Duration::from_micros(2);
/// How often a PostgreSQL replica is polled for waiting readers while it has none. The first reader
/// waits up to this much longer.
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
/// The rate, in bytes per millisecond, from which a server's socket is read in bursts: about five
/// thousand small transactions per second. Below it, each transaction is read as it arrives.
pub const BURST_BYTES_PER_MS: usize = 2 << 10;
/// How long data accumulates in such a socket between reads: tens of packets at ten thousand
/// transactions per second, and negligible compared to a durable commit.
pub const BURST_PAUSE: Duration = Duration::from_millis(2);
/// Bytes of WAL by which a stream must lag for the WAL to be read in blocks, and the minimum size
/// of a block. At this size the fixed cost of a query is negligible.
pub const BLOCK_BYTES_MIN: u64 = 4 << 20;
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

/// Discovery rounds retained while a stream lags. Each costs 24 bytes per stream. Thinning them out
/// only makes a transaction wait for a slightly later round.
pub const ROUNDS_KEPT: usize = 256;

/// Interval between nudges of a stream that stays behind its server's flush position. A ping is
/// answered in 0.1 ms, so a stream that is still behind by then needs the nudge.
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
/// How late a source's commits may arrive before its stream's runs are delayed. A walsender wakes
/// up and sends within this time.
pub const LATE_AFTER: Duration = Duration::from_millis(4);
/// The longest that a stream's runs are delayed, to make each one larger, while its source lags. A
/// backlog is then applied in transactions of thousands of rows. Commits that are late by less than
/// twice this are delayed less.
pub const LINGER_MAX: Duration = Duration::from_millis(60);
/// Maximum reports per stream in flight to the transaction log: enough for the tablets to store
/// while the log appends.
pub const REPORTS_IN_FLIGHT: usize = 4;
/// Capacity of the transaction leader's input queue. Each stream has few inputs in flight, so this
/// limits bursts, not throughput.
pub const LEADER_INPUTS: usize = 256;
/// Maximum decisions in flight to one replica tablet, that is, handed out but not durably applied.
/// Each takes about 200 bytes; later decisions are stored only once, in the coordinator's state.
/// More than a tablet applies between two syncs.
pub const APPLY_WINDOW: usize = 1 << 16;
/// Number of transactions in memory above which streams that run ahead are paused. A record takes
/// about 400 bytes.
pub const TRANSACTIONS_HELD: usize = 1 << 20;
/// Maximum decisions in one batch for a replica tablet. Bounds how long one call blocks the tablet
/// for other calls.
pub const APPLY_BATCH_DECISIONS: usize = 4096;
/// Decisions queued for a working replica tablet above which streams are throttled: two calls'
/// worth, so that the next batch is ready when a call ends.
pub const DECISIONS_AHEAD: usize = 2 * APPLY_BATCH_DECISIONS;
/// The rate at which a throttled stream pulls. It is not zero, because the apply may be waiting for
/// a lock on the replica, and the source retains its WAL meanwhile.
pub const AHEAD_BYTES_PER_SECOND: u64 = 8 << 20;
/// Maximum transactions that are grouped into one transaction on a PostgreSQL replica (more if one
/// log entry decides more): all that it is sent at once.
pub const REPLICA_GROUP_DECISIONS: usize = 2 * APPLY_BATCH_DECISIONS;
/// Target number of rows changed by one transaction on a PostgreSQL replica, estimated from the
/// previous ones. It is a tenth of a second of work, so that readers do not lag much, and few
/// enough that most updates find space on their own page.
pub const REPLICA_GROUP_ROWS: usize = 1 << 13;
/// Bytes of writes that are prepared for a PostgreSQL replica at once. Two such runs are in memory,
/// each in staged form, as text and as the server's values, plus two more while a large transaction
/// is written before its end.
pub const REPLICA_RUN_BYTES: usize = 4 << 20;
/// Time without new decisions after which a tablet is asked to sync what it applied, so that
/// transactions are garbage-collected even if nothing follows them.
pub const SYNC_AFTER_MS: u64 = 50;
/// The longest that a busy tablet may go without syncing what it applied.
pub const SYNC_AT_LEAST_EVERY_MS: u64 = 1_000;
/// The first retry delay after a failure: short, so that a restarted server is reached quickly.
pub const RETRY_FIRST_MS: u64 = 50;
/// The longest retry delay, so that a dead server is not flooded with attempts.
pub const RETRY_LAST_MS: u64 = 5_000;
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
/// Size of a page of a table that is being copied: small, so that its rows stay in the CPU caches
/// as they are processed.
pub const COPY_PAGE_BYTES: usize = 256 << 10;
/// Copy pages that are read ahead while a tablet writes a table file. A row as large as all of them
/// together is stored before the next one is read.
pub const COPY_PAGES_AHEAD: usize = 16;
/// Interval between polls of a source's publication, which bounds how late an idle table is
/// noticed. A table whose rows change is noticed at the first change.
pub const PUBLICATION_POLL_MS: u64 = 2_000;
/// Interval between log lines about the progress of a server's copies.
pub const COPY_PROGRESS_LOG_MS: u64 = 10_000;
/// Default number of tables per server that are copied concurrently: one can be read while another
/// is stored, and the source has its own workload.
pub const COPY_PARALLEL: usize = 2;
/// Maximum tables per server that are copied concurrently. Each takes a connection to the server
/// and a page of rows in memory.
pub const COPY_PARALLEL_MAX: usize = 32;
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
/// Maximum waiting transactions in one response, oldest first: more than fit on a screen. The
/// transactions blocked by each one are counted, so above [`COUNTED_TRANSACTIONS`] only the oldest
/// is listed.
pub const WAITING_LISTED: usize = 20;
/// Sampling interval of the status page's history, and thus the precision of an incident's start
/// time.
pub const HISTORY_EVERY: Duration = Duration::from_secs(5);
/// Samples that the history retains: one hour. They take 35 KiB, regardless of the number of
/// streams.
pub const HISTORY_SAMPLES: usize = 720;
/// Stream problems that the history retains, with their causes: 100 KiB.
pub const HISTORY_PROBLEMS_MAX: usize = 256;
/// Interval between the leader's ticks. No decision waits for a tick.
pub const TICK_MS: u64 = 100;
/// Idle time after which a stream reports its acknowledged position, so that garbage collection
/// continues.
pub const REPORT_IDLE_MS: u64 = 1_000;
/// How long a drain may take before the process exits anyway. Unfinished work is resumed at the
/// next start.
pub const APPLIER_DRAIN_MS: u64 = 20_000;
/// How often a daemon on a shared log writes its heartbeat and reads those of the others.
pub const HEARTBEAT_EVERY: Duration = Duration::from_millis(200);
/// Time without a heartbeat after which a leader counts as dead. It leaves the other half of 3 s
/// for the takeover.
pub const TAKE_OVER_AFTER: Duration = Duration::from_millis(1_500);
/// The most that the gap between two rounds adds to the other daemons' silence. A longer gap means
/// that the observer or the log was stalled.
pub const ROUND_GAP_MAX: Duration = Duration::from_millis(500);
/// Timeout of a standby's heartbeat round, which may have to connect first.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a leader may be unable to reach the log before it releases its slots.
pub const LOG_LOST_AFTER: Duration = Duration::from_secs(2);
/// Silence after which a daemon's last heartbeat is ignored.
pub const HEARTBEAT_EXPIRES_AFTER: Duration = Duration::from_secs(60);
/// How long a standby must reach more source servers than the leader before the leader hands over:
/// far longer than the difference in when they notice an outage.
pub const HAND_OVER_AFTER: Duration = Duration::from_secs(30);
/// How often a daemon on a shared log checks whether the source servers respond.
pub const SOURCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a standby replays new log entries. It has all of them before the leader counts as
/// dead.
pub const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// How long a takeover waits for a tablet to report which log it belongs to.
pub const TAKEOVER_TABLET_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a puller waits for a response before it checks whether another daemon is the leader.
pub const LEADER_LOOKUP_AFTER: Duration = Duration::from_millis(500);
/// Bytes of unacknowledged records that the demo's source retains for its readers. Above this, the
/// source's users block, as they would on a full disk.
pub const DEMO_WAL_BYTES: usize = 32 << 20;
/// Bytes of version history that the demo's oracle retains. The workload stops when it is full,
/// after about 15 minutes, because the final comparison needs every version.
pub const DEMO_HISTORY_BYTES: usize = 256 << 20;
/// Versions that the demo's accounts can undo to compute their balances at an earlier time: several
/// seconds of the workload, at 48 bytes each. For earlier times, only the sum is audited.
pub const DEMO_UNDO_VERSIONS: usize = 1 << 18;

const _: () = assert!(
    CDC_RECORD_BYTES_MAX * 2 <= GRPC_MESSAGE_BYTES_MAX,
    "a record must fit in a batch's message"
);
const _: () = assert!(
    BATCH_BYTES * 4 < GRPC_MESSAGE_BYTES_MAX,
    "a batch must fit in a message with room to spare"
);
/// Maximum size of a key. The embedded store encodes a key's length in 16 bits; PostgreSQL's own
/// index keys are limited to less than 3 KiB.
pub const KEY_BYTES_MAX: usize = 60 << 10;
/// Capacity of a tablet worker's call queue; further callers block. Each call carries at most about
/// one batch.
pub const TABLET_QUEUE: usize = 64;
/// Maximum calls covered by one sync of a tablet's storage. Bounds how long the first of them
/// waits.
pub const TABLET_GROUP: usize = 256;
/// Bytes of staged rows' keys that a tablet deletes in one background step. Calls that arrive
/// meanwhile must wait, so this is a few milliseconds of work.
pub const DROPPED_AT_ONCE_BYTES: usize = 64 << 10;
/// How often an idle tablet checks whether there is anything to clean up.
pub const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// How often a tablet's storage is asked to reclaim the space of deleted data.
pub const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// The sizes of one keyspace of a tablet for which space is reclaimed. A smaller keyspace is left
/// alone. A larger one would take too long in one step, so it relies on incremental compaction.
pub const RECLAIM_BYTES: std::ops::Range<u64> = (4 << 20)..(1 << 30);
/// Bytes written since the last check above which the storage counts as too busy to reclaim space.
pub const RECLAIM_BUSY_BYTES: u64 = 16 << 20;
/// Size above which a tablet's storage splits a value into fragments.
pub const VALUE_UNSPLIT_BYTES_MAX: usize = 4 << 20;
/// Size of one fragment. The storage has several copies of it in memory while writing it.
pub const VALUE_FRAGMENT_BYTES: usize = 1 << 20;
/// Bytes of versions written in one atomic step when decisions are applied. A huge transaction
/// takes several steps.
pub const APPLY_BYTES: usize = 1 << 20;
/// Bytes of provisional records stored together in one run: what a busy stream writes per sync, and
/// small enough to read for a single delayed transaction.
pub const RUN_BYTES: usize = 64 << 10;
/// Size of a branch's writes above which its provisional record gets its own key. At that size the
/// overhead is small.
pub const RUN_RECORD_BYTES_MAX: usize = 4 << 10;
/// How long a read waits for a tablet to receive the log up to the read point before it fails.
pub const READ_WAIT_MS: u64 = 5_000;
/// How long a page request is retried while its tablet is lagging or unreachable. A tablet takes
/// many seconds to apply a gigabyte transaction, and a reader would rather wait than restart its
/// scan.
pub const READ_RETRY_TIMEOUT_MS: u64 = 120_000;
/// Maximum keys of one undecided branch that are tracked to detect conflicts. A branch with more
/// conflicts with every other branch.
pub const CONFLICT_KEYS_MAX: usize = 1 << 16;
/// Maximum keys written by two streams that a tablet tracks. One is enough to stop a stream; the
/// others keep it stopped when only the first is fixed.
pub const TWICE_WRITTEN_KEYS: usize = 1_024;
/// Maximum keys of one staged transaction that are tracked (about 40 bytes each) while it looks up
/// rows to fill in unchanged values. With more keys, every lookup scans its chunks.
pub const STAGED_KEYS_MAX: usize = 1 << 18;
/// Total size of the memtables of the tablets in one directory, before they are flushed to table
/// files.
pub const STORE_MEMTABLES_BYTES: u64 = 24 << 20;
/// Maximum bytes of memtables, active or being flushed, of the tablets in one directory. The store
/// itself has no limit while its worker is compacting: it was seen to buffer 700 MiB of a 1 GiB
/// transaction, during which the daemon must stay below 256 MiB.
pub const STORE_UNWRITTEN_BYTES_MAX: u64 = 40 << 20;
/// Number of level-0 table files in a keyspace at which they are compacted into the next level;
/// some tablets use up to three more. It is twice the store's default, so that level is rewritten
/// half as often. It also leaves more time for the lower levels, because the store runs one
/// compaction per flushed file and blocks writes when those files pile up. A read checks every
/// level-0 file.
pub const STORE_MERGED_AT_FILES: u8 = 8;
/// Number of level-0 table files in a keyspace at which writes wait for compaction. A read checks
/// every one of them, and the store blocks all writes above 30.
pub const STORE_UNMERGED_FILES_MAX: usize = 20;
/// Minimum size of one keyspace's memtable in a tablet. A smaller one produces too many table
/// files.
pub const STORE_MEMTABLE_BYTES_MIN: u64 = 1 << 20;
/// Maximum size of such a memtable. A larger one brings no benefit.
pub const STORE_MEMTABLE_BYTES_MAX: u64 = 16 << 20;
/// Size of the block cache that the tablets in one directory share.
pub const STORE_CACHE_BYTES: u64 = 32 << 20;
/// Total size of the journals of the tablets in one directory. Above it, the oldest memtables are
/// flushed to table files.
pub const STORE_JOURNAL_BYTES: u64 = 256 << 20;
/// Default for the bytes of a tablet's own WAL that are retained for lagging readers.
pub const TABLET_WAL_BYTES: u64 = 1 << 30;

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
/// Maximum size of the text of a row's key columns, so that they fit in [`KEY_BYTES_MAX`] even if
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
/// For how many aborted transactions the gRPC service remembers the reason.
pub const LOCAL_ENDED_KEPT: usize = 16_384;
/// How often the horizon of open local transactions is written to the transaction log while there
/// are any, and how often safe time advances if there is no source.
pub const LOCAL_HORIZON_EVERY: Duration = Duration::from_secs(1);
/// How far ahead the transaction log reserves IDs: several times [`LOCAL_HORIZON_EVERY`], so that a
/// busy leader never waits for a reservation.
pub const LOCAL_IDS_AHEAD: Duration = Duration::from_secs(3);
/// Maximum keys requested from a tablet in one call.
pub const LOCAL_KEYS_AT_ONCE: usize = 4_096;
/// Size of a page of an ordered scan. Each tablet has one page being processed and one in flight,
/// and they should stay in the CPU cache.
pub const SCAN_PAGE_BYTES: usize = 128 << 10;
/// How long a read waits for safe time to reach a copy that has just become visible.
pub const VISIBLE_COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// Tablets of one storage that are scanned in parallel.
pub const SCAN_THREADS: usize = 4;
/// Default of `read_cache`: the pages of about two million narrow rows, and a quarter of a million
/// individual rows.
pub const READ_CACHE_BYTES: u64 = 192 << 20;
/// For how many ticks of [`CLEANUP_INTERVAL`] an unused page stays cached: when the cache is full,
/// and otherwise.
pub const PAGE_CACHE_IDLE_TICKS: (u64, u64) = (60, 900);
/// Ticks of [`CLEANUP_INTERVAL`] after which a tablet drops a subscriber or a copy that has sent no
/// further request.
pub const READER_IDLE_TICKS: u32 = 60;
/// Ticks after which an inactive downstream replica no longer causes old versions of local tables
/// to be retained, since it may never return.
pub const READER_INACTIVE_TICKS: u32 = 600;
/// Maximum bytes of changes that a subscription buffers until every tablet has passed their time.
pub const FEED_BYTES_MAX: usize = 256 << 20;
/// How long a commit retries an unresponsive tablet: longer than a tablet server takes to restart.
pub const LOCAL_STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default of `replica.history` and `tablet.history`: how long a scan may take, and how far back a
/// reader may read.
pub const HISTORY_RETENTION: Duration = Duration::from_secs(600);
/// The minimum of those settings. A reader's safe read point must outlive its first page.
pub const HISTORY_RETENTION_MIN: Duration = Duration::from_secs(1);

/// How often the table checker polls for something new to check.
pub const TABLE_CHECK_TICK: Duration = Duration::from_millis(200);

/// Age at which the result of a table check expires.
pub const TABLE_CHECK_EXPIRES: Duration = Duration::from_secs(30);

/// Maximum problems that `untorn status` prints as text. Its JSON output has all of them.
pub const PROBLEMS_PRINTED: usize = 20;
