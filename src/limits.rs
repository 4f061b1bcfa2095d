//! Every bound, with its unit and its reason.

use std::time::Duration;

/// Bytes of one gRPC message, either way. tonic's default of 4 MiB is below one batch with a row of a few megabytes.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Bytes of one gRPC message that carries rows to a tablet, or from one to whoever scans: PostgreSQL's rows go up to
/// 1 GiB, and a row is never cut. What a sender gathers is far smaller ([`BATCH_BYTES`], [`PAGE_BYTES`]).
pub const GRPC_ROWS_BYTES_MAX: usize = (1 << 30) + GRPC_MESSAGE_BYTES_MAX;
/// Bytes that one gRPC stream may have in flight before the receiver has read them, and a connection four times that.
/// HTTP/2's default of 64 KiB would hold a batch to 0.6 MB/s over 100 ms of distance.
pub const GRPC_WINDOW_BYTES: u32 = 4 << 20;
/// Milliseconds until a gRPC connection attempt counts as failed.
pub const GRPC_CONNECT_MS: u64 = 5_000;
/// Milliseconds between a gRPC connection's pings, and until an unanswered one ends the connection: bounds how long a
/// peer that vanished goes unnoticed.
pub const GRPC_KEEPALIVE_MS: u64 = 5_000;
/// Calls in work on one gRPC connection; more wait at the caller. A puller's connection to the leader carries a few reports
/// of each of its streams.
pub const GRPC_STREAMS_MAX: u32 = 4_096;
/// Bytes of one call's headers. gRPC's own take a few hundred.
pub const GRPC_HEADER_BYTES_MAX: u32 = 16 << 10;
/// Milliseconds until a server gives up a call that it has not begun to answer: far above every deadline of untorn's own
/// callers, so that only a caller without one meets it. Also how long a client waits for an answer to end.
pub const GRPC_CALL_MS_MAX: u64 = 120_000;
/// Milliseconds between looks at the authorities for connections that stand: whoever takes an authority away wants its
/// peers gone at once, and three small files a second are read by nobody's notice.
pub const AUTHORITIES_LOOK_MS: u64 = 1_000;
/// Connections that one listener holds; more wait at the kernel. Every stream of a daemon has one of its own.
pub const CONNECTIONS_MAX: usize = 4_096;
/// TLS handshakes in work at one listener: what strangers can make it hold. Each costs a fraction of a millisecond.
pub const HANDSHAKES_MAX: usize = 256;
/// Milliseconds that a caller may take for its TLS handshake: a few round trips over a bad network.
pub const HANDSHAKE_MS: u64 = 5_000;
/// Sessions of the console: ten times PostgreSQL's default, and a quarter of [`CONNECTIONS_MAX`], so that a cancel request gets in.
pub const CONSOLE_SESSIONS_MAX: usize = 1_024;
/// Bytes of one message or request to the console: a statement with its parameters, or a script.
pub const CONSOLE_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Bytes of a message before its sender has logged in; PostgreSQL's own limit.
pub const CONSOLE_STARTUP_BYTES_MAX: usize = 10_000;
/// Bytes of one statement's text. Its tree and plan take a hundred times that.
pub const CONSOLE_STATEMENT_BYTES_MAX: usize = 1 << 20;
/// Statements in one string: all are read before the first runs.
pub const CONSOLE_STATEMENTS_MAX: usize = 65_536;
/// Prepared statements of one session. Drivers keep a few hundred.
pub const CONSOLE_PREPARED_MAX: usize = 4_096;
/// Savepoints that a transaction can return to: older ones are forgotten.
pub const CONSOLE_SAVEPOINTS_MAX: usize = 1_024;
/// Values of a `COPY FROM`, and bytes of them, that one `INSERT` writes.
pub const CONSOLE_COPY_BATCH: (usize, usize) = (4_096, 1 << 20);
/// Cursors and portals of one session. Each may hold a running query.
pub const CONSOLE_PORTALS_MAX: usize = 256;
/// Bytes of the texts of a session's prepared statements, and of the texts and parameters of its portals.
pub const CONSOLE_KEPT_BYTES_MAX: usize = 32 << 20;
/// Settings that one session has changed or made up.
pub const CONSOLE_SETTINGS_MAX: usize = 256;
/// Bytes of one setting's name and value.
pub const CONSOLE_SETTING_BYTES_MAX: usize = 4_096;
/// Bytes of answers that gather before they are written, and of messages that are read ahead.
pub const CONSOLE_BUFFER_BYTES: usize = 64 << 10;
/// Bytes of each buffer that an idle session keeps.
pub const CONSOLE_IDLE_BUFFER_BYTES: usize = 2 << 10;
/// Bytes of an answer to `POST /sql`, which is held whole.
pub const CONSOLE_ANSWER_BYTES_MAX: usize = 64 << 20;
/// Bytes that all queries together may hold where the configuration does not say, and the least that it may say.
pub const CONSOLE_QUERY_MEMORY: u64 = 256 << 20;
/// See [`CONSOLE_QUERY_MEMORY`].
pub const CONSOLE_QUERY_MEMORY_MIN: u64 = 16 << 20;
/// Commands whose results `SHOW COMMANDS` has; the audit lines have all.
pub const CONSOLE_COMMANDS_KEPT: usize = 100;
/// How long a client may take to say what it wants, and again to log in: a few round trips over a bad network.
pub const CONSOLE_LOGIN: Duration = Duration::from_secs(10);
/// How long a client may stand still within a message, or take nothing of an answer. Meanwhile it holds a transaction.
pub const CONSOLE_STALL: Duration = Duration::from_secs(60);
/// How long a statement goes on after its client has closed the connection: one may send a write and leave at once. Also how long
/// a client that is sent away has to read why.
pub const CONSOLE_ORPHAN: Duration = Duration::from_secs(1);
/// How long a daemon that stops waits for its sessions' commits and last words; below [`DRAIN_MS`].
pub const CONSOLE_DRAIN: Duration = Duration::from_secs(2);
/// Tokens of one statement at the console: an `INSERT` of some ten thousand rows. Each takes about 200 bytes until it is planned.
pub const SQL_TOKENS_MAX: usize = 500_000;
/// Expressions and columns of one statement's plan. Above its tokens, because a `WITH` query is planned wherever it is named.
pub const SQL_NODES_MAX: usize = 1_000_000;
/// Levels of a statement: parentheses, operators in a row, joins, `UNION`s. Everything that walks it is recursive.
pub const SQL_DEPTH_MAX: usize = 500;
/// Lines of an `EXPLAIN`; the rest is left out.
pub const SQL_EXPLAINED_LINES: usize = 1_000;
/// Numbers of a sequence that one commit reserves, at least: a restart leaves them out.
pub const SQL_SEQUENCE_RESERVED: i64 = 32;
/// Bytes of stack of a statement's thread: several times what [`SQL_DEPTH_MAX`] takes in a debug build. Only what is used is memory.
pub const SQL_STACK_BYTES: usize = 64 << 20;
/// Bytes, levels and nodes of a statement that is planned on its session's own thread: quick, and safe on a stack of 2 MiB.
pub const SQL_SMALL_BYTES: usize = 1 << 10;
/// See [`SQL_SMALL_BYTES`].
pub const SQL_SMALL_DEPTH: usize = 6;
/// See [`SQL_SMALL_BYTES`].
pub const SQL_SMALL_NODES: usize = 500;
/// Columns of a query's result or a table of one's own; PostgreSQL's bound for the first.
pub const SQL_COLUMNS_MAX: usize = 1_664;
/// Statements that run at once, with the portals that wait for their clients: each has a thread.
pub const SQL_THREADS_MAX: usize = 256;
/// Rows that a query's operators hand each other at a time: enough that the handing costs nothing.
pub const SQL_CHUNK_ROWS: usize = 1_024;
/// Bytes of such rows where a join repeats a wide one: then they are fewer.
pub const SQL_CHUNK_BYTES: usize = 16 << 20;
/// Bytes that an operator holds before it tells the shared account, which takes a lock.
pub const SQL_UNCOUNTED_BYTES: usize = 32 << 10;
/// Rows of `ORDER BY … LIMIT` up to which only those are kept; above, sorting all is quicker.
pub const SQL_TOP_ROWS_MAX: usize = 100_000;
/// Bytes of a value that a statement computes. Values of tables pass at any size.
pub const SQL_VALUE_BYTES_MAX: usize = 64 << 20;
/// Elements of an array that is written to a table of one's own, or that a statement looks into: each takes some 70 bytes meanwhile.
pub const ARRAY_ELEMENTS_MAX: usize = 1 << 20;
/// Levels of a JSON document that is rewritten as `jsonb`: each reads those below it again.
pub const JSONB_DEPTH_MAX: usize = 128;
/// Bytes of a regular expression: compiling one cannot be cancelled.
pub const SQL_PATTERN_BYTES_MAX: usize = 32 << 10;
/// Compiled regular expressions that a statement keeps; one may take 10 MiB.
pub const SQL_PATTERNS_MAX: usize = 16;
/// Milliseconds that a statement runs at full speed: what somebody waits for at a prompt is not slowed down.
pub const SQL_UNPACED_MS: u64 = 1_000;
/// Milliseconds that it then runs at a time.
pub const SQL_SLICE_MS: u64 = 10;
/// Milliseconds that it rests after a slice in which processors were scarce: it takes a twentieth, and leaves replication the rest.
pub const SQL_REST_MS: u64 = 190;
/// Milliseconds until a call on a tablet or on the transaction leader counts as not answered: far above a slow
/// durability barrier, short enough that a hung server shows.
pub const CALL_MS: u64 = 30_000;
/// Milliseconds that a server which shuts down waits for calls in work: above a durability barrier, below what an
/// orchestrator allows a process to end (10 s and more).
pub const DRAIN_MS: u64 = 5_000;
/// Milliseconds between polls of a CDC service that answers empty pages without waiting: it must not be asked in a loop.
pub const EMPTY_POLL_PAUSE_MS: u64 = 10;
/// That pause doubles up to this, which is then what a record may wait: an idle stream costs five calls a second.
pub const EMPTY_POLL_PAUSE_MS_MAX: u64 = 200;
/// Milliseconds after which a CDC service counts as not answering: several long polls. Also how long a tablet that moves may be
/// at no server before its stream stops.
pub const CDC_SILENT_MS: u64 = 3_000;
/// Milliseconds between two questions for a CDC service's tablets and servers.
pub const CDC_LIST_EVERY_MS: u64 = 10_000;

/// How far a record's time may lie ahead of its service's own clock. Safe time never goes back, so a leap would hold the replica.
pub const CDC_AHEAD_SECONDS_MAX: u64 = 300;
/// Bytes of the name of a history, or of a tablet that no configuration names: both stand in the log.
pub const CDC_NAME_BYTES_MAX: usize = 255;
/// Commit records below safe time that are kept in mind: one is enough to notice a clock that went back.
pub const REPEATED_COMMITS_MAX: usize = 1_024;
/// Histories that a tablet server remembers, one for each start: a reader that slept through more takes a new copy.
pub const WAL_HISTORIES_MAX: usize = 1_024;
/// Bytes of a source's transaction id: ids go into log entries.
pub const SOURCE_TRANSACTION_ID_BYTES_MAX: usize = 1_024;
/// Milliseconds that a report which overtook another on the network waits for it at the transaction leader; after that
/// the other is taken for lost, and its stream opens again.
pub const REPORT_ORDER_MS: u64 = 2_000;
/// Bytes of one CDC record. Routed on, it must fit in a message with its batch's schemas; what is larger stops the
/// stream by name.
pub const CDC_RECORD_BYTES_MAX: usize = 32 << 20;
/// Milliseconds that a CDC service lets one poll wait, whatever the reader asks: an abandoned poll is gone after that.
pub const LONG_POLL_MS_MAX: u64 = 30_000;
/// Polls in work at one CDC service. A reader has one a tablet, so this many (tablet, reader) pairs can be served.
pub const CDC_POLLS_MAX: usize = 4_096;
/// Bytes of a reader's name at a CDC service, which keeps a position for each.
pub const CDC_READER_BYTES_MAX: usize = 255;
/// Transactions of one CheckTransactions request.
pub const CHECK_TRANSACTIONS_MAX: usize = 10_000;
/// Bytes of records that a puller asks for at once: large enough that a batch costs little, small enough that the
/// prefetched one and the one in work stay within a stream's share of the memory budget.
pub const BATCH_BYTES: usize = 1 << 20;
/// Bytes of a PostgreSQL transaction that are held in memory before it is staged in chunks: below this a transaction is
/// stored with its position at once; above, memory would grow with the transaction.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Milliseconds that a source may wait before it answers that nothing came. Bounds how late a stop is noticed.
pub const LONG_POLL_MS: u64 = 500;
/// Bytes of log entries after which a snapshot is due, unless the last snapshot was larger: then that many. Writing
/// snapshots costs at most as much as writing the log.
pub const SNAPSHOT_AFTER_BYTES: usize = 8 << 20;
/// Bytes of one log entry before the next one is begun. etcd refuses requests above 1.5 MiB.
pub const ENTRY_BYTES: usize = 1 << 20;
/// Milliseconds that opening a log or tablets' storage waits for its owner to go away: a process that was killed a moment
/// ago still holds its locks until the kernel has torn it down. Anyone who lives longer than this is another owner.
pub const OWNER_WAIT_MS: u64 = 3_000;
/// Bytes of one value in sled. sled puts a page above 128 KiB into a file of its own, which it never syncs; a page holds
/// up to about 20 values.
pub const SLED_VALUE_BYTES: usize = 4_000;
/// Bytes of sled's page cache. The log is read once, at the start; more would only be held twice.
pub const SLED_CACHE_BYTES: u64 = 8 << 20;
/// Bytes of values written to sled between two barriers at most. With the pages that sled rewrites meanwhile (one for
/// every ten changes) that is less than one of its segments (512 KiB), so that no segment is reused before what moved
/// out of it is durable.
pub const SLED_UNSYNCED_BYTES: usize = 64 << 10;
/// Bytes of a snapshot in one row of SQLite, which refuses rows above 1 GB and copies each in memory.
pub const SQLITE_ROW_BYTES: usize = 1 << 20;
/// Bytes that SQLite's write-ahead file keeps after a checkpoint.
pub const SQLITE_WAL_BYTES: i64 = 4 << 20;
/// Milliseconds that one request to a shared log's server may take: longer than an election there.
pub const LOG_REQUEST_MS: u64 = 10_000;
/// Milliseconds that a takeover waits for the lock on a PostgreSQL log's head before it ends the session that holds it.
pub const LOG_LOCK_MS: u64 = 500;
/// Time for one write to the log after which `status` says that streams wait for it: longer than a snapshot of 100 MiB takes.
pub const LOG_STALLED_AFTER: Duration = Duration::from_secs(5);
/// How often a call on a shared log begins again because somebody else changed the log meanwhile.
pub const LOG_RACES: usize = 16;
/// Bytes of one value of a shared log; longer ones are cut. Kafka takes 1 MB by default, etcd 1.5 MiB.
pub const LOG_PART_BYTES: usize = 768 << 10;
/// Entries that one request reads from a shared log.
pub const LOG_READ_ENTRIES: usize = 1_024;
/// Bytes that an entry at a server counts beyond its own, towards the next snapshot: a takeover reads at most 8,192.
pub const LOG_ENTRY_OVERHEAD_BYTES: usize = 1 << 10;
/// The same in an object store, where each entry is a request: a takeover reads at most 256.
pub const LOG_OBJECT_OVERHEAD_BYTES: usize = 32 << 10;
/// Bytes of one object of a snapshot: few requests, each well within [`LOG_REQUEST_MS`].
pub const LOG_OBJECT_BYTES: usize = 4 << 20;
/// Objects that are read at once.
pub const LOG_OBJECTS_AT_ONCE: usize = 32;
/// Heartbeats after which etcd and Kafka are told to forget older ones: minutes of them.
pub const LOG_HEARTBEATS_KEPT: i64 = 1_024;
/// Bytes of the reserve file in a data folder: recovery writes an epoch and flushes a memtable before anything can be freed.
pub const RESERVE_BYTES: usize = 32 << 20;
/// Bytes of a page of rows.
pub const PAGE_BYTES: usize = 1 << 20;
/// The smallest memory budget, in bytes: one batch in work and one prefetched, for 16 streams.
pub const MEMORY_BUDGET_MIN: u64 = 32 << 20;
/// Streams of one daemon. Each is a connection, a few tasks and a label value of about a dozen metrics.
pub const STREAMS_MAX: usize = 1024;
/// Embedded tablets of one daemon. Each is a folder with file handles of its own.
pub const TABLETS_MAX: u32 = 256;
/// Scans that one process serves at the same time. Each holds a page of rows for every tablet.
pub const SCANS_MAX: usize = 16;

/// How long connecting to a server may take, TLS and login included.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a peer may leave what was sent to it unacknowledged by its kernel before the connection counts as dead.
pub const CONNECTION_DEAD_AFTER: Duration = Duration::from_secs(60);
/// How often a PostgreSQL server is told what it may forget and asked where it is, even while the applier stalls: the age
/// of its last answer is the lag of an idle stream, and its `wal_sender_timeout` (60 s by default) must not pass.
pub const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a stream may say nothing before it is named as what holds safe time, though no transaction waits: an idle
/// server answers every second.
pub const SILENT_AFTER: Duration = Duration::from_secs(5);
/// Milliseconds between two checkpoints of a PostgreSQL stream that carries nothing: each is an entry in the log, and
/// between them the server keeps the WAL that it writes for others.
pub const CHECKPOINT_IDLE_MS: u64 = 10_000;
/// How often a PostgreSQL server is asked again for its position while its answer stays short of what somebody waits
/// for (the first time at once: it answers within a millisecond), and how long what it may forget is gathered.
pub const PING_INTERVAL: Duration = Duration::from_millis(50);
/// How long the creation of a slot waits for any one transaction before it is given up and tried again: long enough for
/// ordinary transactions to end, short enough that an orphaned prepared one is soon named.
pub const SLOT_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest that it waits once it was given up several times: whoever looks at its cause sees one that is no older. Also the longest
/// that a stream which is far behind goes on before blocks are tried again that were of no use.
pub const PATIENCE_MAX: Duration = Duration::from_secs(3600);
/// How long a transaction stays prepared before `check` mentions it: transaction managers end theirs within seconds.
pub const PREPARED_OLD: Duration = Duration::from_secs(60);
/// How often a server is asked what it keeps back for a stream: often enough for a forecast, too seldom to be felt.
pub const RETENTION_EVERY: Duration = Duration::from_secs(10);
/// Contents of rows without a key whose last removed row a tablet remembers: some 200 bytes each, and forgetting one costs a
/// longer search.
pub const REMOVAL_HINTS_MAX: usize = 4_096;
/// How long a part of a marked transaction may take, unless `replica.parts_within` says it.
pub const PARTS_WITHIN: Duration = Duration::from_secs(10);
/// Parts of one marked transaction: each is compared with those before it.
pub const MARKER_PARTS_MAX: u32 = 1024;
/// Bytes of a marker's id, which the log keeps. A gid may have as many.
pub const MARKER_ID_BYTES_MAX: usize = 200;
/// Ids of whole marked transactions that are remembered, and as many of those given up. Each takes 9 bytes of a snapshot.
pub const MARKER_IDS_REMEMBERED: usize = 1 << 16;
/// Log lines a minute about one kind of faulty marker. All are counted.
pub const MARKER_FAULTS_LOGGED: u32 = 1000;
/// Finished two-phase transactions that are kept while `cut` waits for the streams: some seconds' worth, about 40 MiB.
pub const CUT_TRANSACTIONS_MAX: usize = 100_000;
/// How often `cut` looks how far the streams are: less is kept the sooner it is over.
pub const CUT_LOOK_EVERY: Duration = Duration::from_millis(10);
/// How often `cut` asks a server's archiver: about as long as copying a WAL file takes.
pub const ARCHIVE_LOOK_EVERY: Duration = Duration::from_millis(200);
/// After how long `cut` ends another WAL file, if the archiver does not say which it archived last. Each takes 16 MiB.
pub const ARCHIVE_SWITCH_AGAIN: Duration = Duration::from_secs(30);
/// How often positions are looked at while readers wait for one: a fraction of what a commit takes to become visible.
pub const POSITIONS_LOOK_EVERY: Duration = Duration::from_millis(5);
/// How much longer for each undecided commit, all of which a look goes through: about 50 times what that takes.
pub const POSITIONS_PAUSE_PER_UNDECIDED: Duration = Duration::from_micros(2);
/// How often a PostgreSQL replica is asked for waiting readers while it has none: the first one waits as much longer.
pub const POSITIONS_IDLE_EVERY: Duration = Duration::from_millis(100);
/// How often positions are written there while nobody waits, so that an older write needs no wait; and a failure is tried again.
pub const POSITIONS_WRITE_EVERY: Duration = Duration::from_secs(1);
/// Positions that are kept until the replica shows their rows: five seconds' worth. Beyond, readers wait for a later one.
pub const POSITIONS_QUEUED_MAX: usize = 1_000;
/// How long a reader waits before source servers are made to flush their WAL: most waits are over sooner.
pub const POSITIONS_FLUSH_AFTER: Duration = Duration::from_millis(50);
/// How long an admin call waits at most, whatever its caller asks for: a deadline must fit the clock.
pub const CALL_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Ranges of one table that `verify` keeps checksums of: 20 MiB. Ten million rows make ranges of ten.
pub const VERIFY_RANGES_MAX: usize = 1 << 20;
/// Rows of ranges that differ, both sides together, that `verify` looks into in one pass over a table: about 30 MiB.
pub const VERIFY_SLICE_ROWS: u64 = 200_000;
/// Keys that `verify` settles at once, each with a hash of every column on both sides.
pub const VERIFY_KEYS: usize = 2_000;
/// Differences of one table that `verify` tells; a table that differs more needs a new copy, not a list.
pub const VERIFY_DIFFERENCES_MAX: usize = 1_000;
/// How long `verify` waits for the replica to show what the source showed, within what tablets keep of older versions.
pub const VERIFY_WAIT: Duration = Duration::from_secs(300);
/// How long `verify` waits for open transactions to end before it reads a row that differs: longer than ordinary ones
/// take; after that it says which rows it could not settle.
pub const VERIFY_QUIET: Duration = Duration::from_secs(2);
/// Bytes a millisecond from which on a server's socket is read in bursts: some five thousand small transactions a second.
/// Below that each is read when it comes.
pub const BURST_BYTES_PER_MS: usize = 2 << 10;
/// How long such a socket gathers before it is read again: tens of packets at ten thousand transactions a second, and too
/// short to be noticed beside a durable commit.
pub const BURST_PAUSE: Duration = Duration::from_millis(2);
/// Bytes of WAL that a server must be ahead of a stream for them to be read in blocks, and the least of one: what a query costs
/// by itself is then too little to matter.
pub const BLOCK_BYTES_MIN: u64 = 4 << 20;
/// Bytes of WAL up to which blocks grow by themselves: the first rows of one come when all of it is decoded.
pub const BLOCK_BYTES: u64 = 64 << 20;
/// Bytes of WAL in the largest block. The server gathers what it answers, in memory or in a temporary file of that size.
pub const BLOCK_BYTES_MAX: u64 = 256 << 20;
/// How long a connection streams before it is left for blocks, where it is a large block behind while the applier waits for it.
/// To open it again takes a fraction of a second.
pub const STREAMS_BEFORE_BLOCKS: Duration = Duration::from_secs(30);
/// How much WAL a server may read again for a block, in sizes of it. Reading it again takes it a tenth to a fifth of what decoding
/// it does, and to stream it more than three times that. Where decoding may begin moves at most every 15 s, so a server that
/// wrote 80 MB a second is still read in blocks.
pub const BLOCK_READS_AGAIN: u64 = 10;
/// Bytes of WAL after which a server that is read in blocks may remove them. It reads them again for that, which takes it a tenth of
/// what decoding them does.
pub const BLOCKS_RELEASE_BYTES: u64 = 512 << 20;
/// How often a server that is read in blocks is told what is stored. It takes a session of its own, and until then the
/// transaction leader keeps what may come again: 50,000 small transactions a second are 40 MB.
pub const BLOCKS_TELL_EVERY: Duration = Duration::from_secs(2);
/// How long a block waits for the applier to take more. Meanwhile its query keeps the server from removing dead rows. Once it is given
/// up, the slot is read for a moment as often, until somebody takes the reason.
pub const BLOCK_STALLS: Duration = Duration::from_secs(10);
/// How long a block may take, for the same reason: the largest at a MiB a second.
pub const BLOCK_LASTS: Duration = Duration::from_secs(240);
/// Groups of frames between a server's socket and the assembler. A group is what one read brought, up to 64 KiB unless
/// a row is larger, so this bounds what waits in memory while the applier stalls.
pub const FRAME_GROUPS: usize = 32;
/// Bytes of a group that is taken before the next one is read.
pub const FRAME_GROUP_BYTES_LARGE: usize = 4 << 20;

/// Discovery rounds kept while a stream lags. Each costs 24 bytes a stream; thinning them only makes a transaction wait for
/// a somewhat later one.
pub const ROUNDS_KEPT: usize = 256;

/// Milliseconds between two nudges of a stream that stays short of what its server has flushed. A ping is answered in
/// 0.1 ms, so whoever is still short by then needs the nudge.
pub const NUDGE_AFTER_MS: u64 = 100;
/// Microseconds within which every source tablet writes a new safe time into its WAL, with a common clock. The names of aborted
/// transactions' branches are kept for so long.
pub const SAFE_TIME_SAID_EVERY_MICROS: u64 = 10_000_000;
/// Names of a stream's aborted branches that are kept at most, at about 100 bytes: without the oldest, a tablet may keep some bytes that
/// nobody sees.
pub const OPEN_NAMES_MAX: usize = 1 << 14;
/// Milliseconds that a transaction is open before its source is asked whether it still knows it, and between two such
/// questions. Age only makes us ask (rule "aborts are facts").
pub const ORPHAN_CHECK_AFTER_MS: u64 = 10_000;
/// Transactions asked about at once: what fits in a small message.
pub const ORPHAN_CHECK_MAX: usize = 1000;

/// Branches of a stream whose Applying record was taken and is recognised when it comes again. A source repeats what it
/// sent a moment ago, not what it sent long ago.
pub const APPLIED_BRANCHES_REMEMBERED: usize = 1 << 14;
/// How late a source's commits may come without its stream's runs being held: walsenders wake up and send within that.
pub const LATE_AFTER: Duration = Duration::from_millis(4);
/// How long a stream's runs are held at most, so that each says more, while its source lags. A backlog then goes in
/// transactions of thousands of rows, and what comes late by less than twice this is held for less.
pub const GATHER_MAX: Duration = Duration::from_millis(60);
/// Reports of one stream that are on their way to the log at once: enough that tablets store while the log appends.
pub const REPORTS_IN_FLIGHT: usize = 4;
/// Inputs that wait for the transaction leader. Each stream has few on their way, so this bounds a burst, not work.
pub const LEADER_INPUTS: usize = 256;
/// Decisions on their way to one replica tablet: handed out, and not durably applied. A decision takes about 200 bytes
/// there; what waits behind it is held once, in the log's fold. More than a tablet applies between two barriers.
pub const APPLY_WINDOW: usize = 1 << 16;
/// Transactions held in memory beyond which streams that run ahead pause: a record takes about 400 bytes.
pub const TRANSACTIONS_HELD: usize = 1 << 20;
/// Decisions in one batch for a replica tablet: bounds how long one call keeps a tablet from others.
pub const APPLY_BATCH_DECISIONS: usize = 4096;
/// Decisions before a replica tablet that takes them beyond which streams pull slowly: two calls' worth, so that the next
/// one is there when one ends.
pub const DECISIONS_AHEAD: usize = 2 * APPLY_BATCH_DECISIONS;
/// Bytes a second that a stream pulls then. Not nothing: what is being applied may wait for a lock on the replica, and the
/// source keeps its WAL meanwhile.
pub const AHEAD_BYTES_PER_SECOND: u64 = 8 << 20;
/// Transactions that become one transaction of a PostgreSQL replica's, at most (more where one entry of the log decides
/// more): all that it is told at once.
pub const REPLICA_GROUP_DECISIONS: usize = 2 * APPLY_BATCH_DECISIONS;
/// Rows that one transaction of a PostgreSQL replica's is to change, by what those before it did: a tenth of a second of its
/// work, so that a reader is not far behind, and few enough that most updates find room on their own page.
pub const REPLICA_GROUP_ROWS: usize = 1 << 13;
/// Bytes of writes that are prepared for a PostgreSQL replica at once; two of these are in memory, each as staged, as texts
/// and as the server's values, and two more while a large transaction is written before its end.
pub const REPLICA_RUN_BYTES: usize = 4 << 20;
/// Milliseconds without new decisions after which a tablet is asked to make durable what it applied, so that
/// transactions are forgotten although nothing follows them.
pub const SYNC_AFTER_MS: u64 = 50;
/// Milliseconds that a busy tablet may go on without making durable what it applied.
pub const SYNC_AT_LEAST_EVERY_MS: u64 = 1_000;
/// Milliseconds of the first wait after a failure, and of the longest: a restarted server is met quickly, a dead one is
/// not pestered.
pub const RETRY_FIRST_MS: u64 = 50;
/// See [`RETRY_FIRST_MS`].
pub const RETRY_LAST_MS: u64 = 5_000;
/// Milliseconds that a stream must have run for the next attempt to wait the shortest again.
pub const RAN_WELL_MS: u64 = 1_000;
/// Milliseconds after which a stopped stream is tried again, so that a mended cause lets it go on by itself.
pub const STOPPED_RETRY_MS: u64 = 30_000;
/// Milliseconds between two words of a puller to the transaction leader: a leader that started again hears of it although
/// its source is silent.
pub const PULLER_SAYS_EVERY_MS: u64 = 1_000;
/// Milliseconds that a replica tablet with nothing to do is left alone before its owner announces itself again: an owner
/// that slept through a takeover hears of it, and a tablet that forgot what it had only heard hears it again.
pub const ANNOUNCE_AGAIN_MS: u64 = 5_000;
/// Bytes of a page of a table that is being copied: small, so that its rows stay in the processor's caches on their way.
pub const COPY_PAGE_BYTES: usize = 256 << 10;
/// Such pages that are read ahead while a tablet writes a table file. A row that takes as much as all of them is stored before the
/// next one is read.
pub const COPY_PAGES_AHEAD: usize = 16;
/// Milliseconds between two looks at a source's publication: how late a table that changes nothing is noticed. One whose
/// rows change is noticed at the first change.
pub const COPY_LOOK_EVERY_MS: u64 = 2_000;
/// Milliseconds between two lines of the log about how far a server's copies are.
pub const COPY_SAID_EVERY_MS: u64 = 10_000;
/// Tables of one server that are copied at once, unless the configuration says otherwise: one can be read while another
/// is stored, and a source has other things to do.
pub const COPY_PARALLEL: usize = 2;
/// The most tables of one server that are copied at once: each takes a connection there and a page of rows here.
pub const COPY_PARALLEL_MAX: usize = 32;
/// Milliseconds that a source has to answer a probe before it counts as silent.
pub const PROBE_DEADLINE_MS: u64 = 5_000;
/// Milliseconds without a word after which a stream counts as pulled by nobody: several words, and a slow network.
pub const PULLER_SILENT_MS: u64 = 5_000;
/// Milliseconds after which a batch that no tablet has stored shows as back-pressure.
pub const STALL_SHOWS_AFTER_MS: u64 = 1_000;
/// Transactions held beyond which the leader no longer counts, once a second, what each waits for: a look at so many takes
/// it a few milliseconds.
pub const COUNTED_TRANSACTIONS: usize = 50_000;
/// Waiting transactions that one answer lists, the oldest first: more than a screen shows. What waits behind each is counted,
/// so above [`COUNTED_TRANSACTIONS`] only the oldest is listed.
pub const WAITING_LISTED: usize = 20;
/// How often the status page's history takes a sample: an incident's beginning is known that well.
pub const HISTORY_EVERY: Duration = Duration::from_secs(5);
/// Samples that it keeps, an hour of them. They take 35 KiB, however many streams there are.
pub const HISTORY_SAMPLES: usize = 720;
/// Streams' troubles that it keeps, with their causes: 100 KiB.
pub const HISTORY_TROUBLES_MAX: usize = 256;
/// Milliseconds between the leader's ticks. No decision waits for one.
pub const TICK_MS: u64 = 100;
/// Milliseconds of silence after which a stream reports what was acknowledged, so that forgetting goes on.
pub const REPORT_IDLE_MS: u64 = 1_000;
/// Milliseconds that a drain may take before the process ends without it. What was not drained is resumed later.
pub const APPLIER_DRAIN_MS: u64 = 20_000;
/// How often a daemon on a shared log stores its heartbeat and looks at the others'.
pub const HEARTBEAT_EVERY: Duration = Duration::from_millis(200);
/// Silence after which a leader counts as dead. It leaves half of 3 s for taking over.
pub const TAKE_OVER_AFTER: Duration = Duration::from_millis(1_500);
/// The most that the time between two rounds counts as others' silence: in a longer gap the observer or the log stood still.
pub const ROUND_COUNTS_MAX: Duration = Duration::from_millis(500);
/// How long a standby waits for a round, which may have to connect.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without the log after which a leader gives its slots back.
pub const LOG_LOST_AFTER: Duration = Duration::from_secs(2);
/// Silence after which a daemon's last heartbeat says nothing any more.
pub const FORGET_AFTER: Duration = Duration::from_secs(60);
/// How long a standby must reach more source servers before the leader makes way: far longer than they differ in noticing an outage.
pub const HAND_OVER_AFTER: Duration = Duration::from_secs(30);
/// How often a daemon on a shared log asks whether the source servers answer.
pub const SOURCES_ASKED_EVERY: Duration = Duration::from_secs(1);
/// How often a standby folds the log's new entries. It has all of them before the leader counts as dead.
pub const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// How long a takeover waits for a tablet to say which log it belongs to.
pub const TABLETS_ASKED_AT_TAKEOVER: Duration = Duration::from_millis(500);
/// How long a puller waits for an answer before it asks whether another daemon leads.
pub const LEADER_SOUGHT_AFTER: Duration = Duration::from_millis(500);
/// Bytes of records that the demo's source keeps for readers that have not acknowledged them. Above it the source's
/// users wait, as they would for a disk that is full.
pub const DEMO_WAL_BYTES: usize = 32 << 20;
/// Bytes of version history that the demo's oracle keeps; its users stop when it is full, after about a quarter of an
/// hour. The comparison at the end needs every version.
pub const DEMO_HISTORY_BYTES: usize = 256 << 20;
/// Versions that the demo's books can undo to say what they held at an older time: several seconds of the workload, at
/// 48 bytes each. Times before that are audited by their sum alone.
pub const DEMO_UNDO_VERSIONS: usize = 1 << 18;

const _: () = assert!(CDC_RECORD_BYTES_MAX * 2 <= GRPC_MESSAGE_BYTES_MAX, "a record must fit in a batch's message");
const _: () = assert!(BATCH_BYTES * 4 < GRPC_MESSAGE_BYTES_MAX, "a batch must fit in a message with room to spare");
/// Bytes of a key. The embedded store writes a key's length in 16 bits; PostgreSQL's own index keys end below 3 KiB.
pub const KEY_BYTES_MAX: usize = 60 << 10;
/// Calls that wait for a tablet's worker before callers wait for a place. Each holds at most about one batch.
pub const TABLET_QUEUE: usize = 64;
/// Calls that one durability barrier of a tablet's storage covers at most: bounds how long the first of them waits.
pub const TABLET_GROUP: usize = 256;
/// Bytes of keys of staged rows that a tablet deletes at once while nobody waits for that: what comes meanwhile waits for it, so
/// a few milliseconds of work.
pub const DROPPED_AT_ONCE_BYTES: usize = 64 << 10;
/// How often a tablet with nothing to sweep up looks whether there is something.
pub const TIDY_LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often a tablet's storage is asked to give back the room of what was deleted.
pub const ROOM_LOOK_EVERY: Duration = Duration::from_secs(10);
/// Bytes of one kind of a tablet's data below which no room is given back, and above which it would take too long at once: then
/// what is merged by and by has to do.
pub const ROOM_BYTES: std::ops::Range<u64> = (4 << 20)..(1 << 30);
/// Bytes written since the last look above which a storage has other things to do than to give room back.
pub const ROOM_BUSY_BYTES: u64 = 16 << 20;
/// Bytes above which a tablet's storage holds a value in pieces.
pub const VALUE_BYTES_WHOLE: usize = 4 << 20;
/// Bytes of such a piece: what the storage has several times in memory then.
pub const VALUE_PIECE_BYTES: usize = 1 << 20;
/// Bytes of versions that are written in one atomic step when decisions are applied: a huge transaction takes several.
pub const APPLY_BYTES: usize = 1 << 20;
/// Bytes of provisional records that stand together in one run: a barrier's worth of a busy stream, and little enough to be read
/// for one transaction that waited.
pub const RUN_BYTES: usize = 64 << 10;
/// Bytes of a branch's writes above which its provisional record has a key of its own, which costs it little.
pub const RUN_RECORD_BYTES_MAX: usize = 4 << 10;
/// Milliseconds that a read waits for a tablet to hear the log before it says that it did not.
pub const READ_WAIT_MS: u64 = 5_000;
/// Milliseconds for which a page is asked for again while its tablet is behind or away: a transaction of a gigabyte takes
/// a tablet many seconds to apply, and who reads then rather waits than starts his scan again.
pub const READ_PATIENCE_MS: u64 = 120_000;
/// Keys of one undecided branch that are remembered to find conflicts; a branch with more conflicts with every other.
pub const CONFLICT_KEYS_MAX: usize = 1 << 16;
/// Keys that two streams wrote, remembered by a tablet. One is enough to stop a stream; the others are there so that it
/// does not go on when the first is mended.
pub const TWICE_WRITTEN_KEYS: usize = 1_024;
/// Keys of one staged transaction that are remembered while it asks for rows to fill others from (about 40 bytes each);
/// one with more has its chunks read through at each question.
pub const STAGED_KEYS_MAX: usize = 1 << 18;
/// Bytes of newest writes that the tablets of one folder gather in memory, together, before they go to table files.
pub const STORE_MEMTABLES_BYTES: u64 = 24 << 20;
/// Bytes of newest writes that the tablets of one folder hold in memory at most, written to table files or on their way
/// there. The store itself has no bound while its worker merges files: it once held 700 MiB of a transaction of 1 GiB,
/// and the daemon is to stay below 256 MiB then.
pub const STORE_UNWRITTEN_BYTES_MAX: u64 = 40 << 20;
/// Newest table files of one kind at which they are merged with the next level; some tablets take up to three more. Twice the store's
/// own number: that level is written again half as often. And more time is left for the levels below, because the store merges once
/// for each file of newest writes and lets nothing in where these pile up. A read looks into every one.
pub const STORE_MERGED_AT_FILES: u8 = 8;
/// Newest table files of one kind at which writes wait until they are merged: each read looks into every one, and the store lets
/// nothing in above 30.
pub const STORE_UNMERGED_FILES_MAX: usize = 20;
/// The least and the most that one tablet gathers of one kind: below, table files become many; above, nothing gets better.
pub const STORE_MEMTABLE_BYTES_MIN: u64 = 1 << 20;
/// See [`STORE_MEMTABLE_BYTES_MIN`].
pub const STORE_MEMTABLE_BYTES_MAX: u64 = 16 << 20;
/// Bytes of blocks of table files that the tablets of one folder hold in memory.
pub const STORE_CACHE_BYTES: u64 = 32 << 20;
/// Bytes of journals of the tablets of one folder; above, the oldest writes in memory go to table files.
pub const STORE_JOURNAL_BYTES: u64 = 256 << 20;
/// Bytes of records of a tablet's own WAL that are kept for readers that lag, where the configuration does not say.
pub const TABLET_WAL_BYTES: u64 = 1 << 30;

/// `local.max_transaction_duration` where nobody says otherwise: what a client that vanishes holds is free after it.
pub const LOCAL_TRANSACTION_DURATION: Duration = Duration::from_secs(60);
/// `local.max_versions` where nobody says otherwise.
pub const LOCAL_VERSIONS: u32 = 3;
/// `local.max_clock_offset` where nobody says otherwise: far above what a time server corrects in a step.
pub const LOCAL_CLOCK_OFFSET: Duration = Duration::from_secs(300);
/// `local.memory` where nobody says otherwise: above ten million small rows.
pub const LOCAL_MEMORY_BYTES: usize = 2 << 30;
/// What the leader's memory takes for a write beside its key and row: its place among the transaction's writes, and its claim.
pub const LOCAL_WRITE_OVERHEAD_BYTES: usize = 144;
/// Bytes of committed writes that the leader keeps in mind. An older snapshot's conflicts are looked up at the tablets.
pub const LOCAL_RECENT_BYTES: usize = 64 << 20;
/// Bytes of one provisional record of a local transaction. A tablet applies one at a time, in some milliseconds, and serves others
/// in between.
pub const LOCAL_RECORD_BYTES: usize = 64 << 10;
/// Bytes of a row of a table of one's own: it fits a record of the change stream.
pub const LOCAL_ROW_BYTES_MAX: usize = 16 << 20;
/// Bytes of the texts of its key columns: they fit [`KEY_BYTES_MAX`] also when every byte is escaped.
pub const LOCAL_KEY_BYTES_MAX: usize = 8 << 10;
/// Tables of one's own at a time: every snapshot of the log has them all.
pub const LOCAL_TABLES_MAX: usize = 10_000;
/// Columns of one, as in PostgreSQL.
pub const LOCAL_COLUMNS_MAX: usize = 1_600;
/// Bytes of the name of one, or of a column, as in PostgreSQL.
pub const LOCAL_NAME_BYTES_MAX: usize = 63;
/// Bytes of the defaults of all its columns: they stand in one entry of the log.
pub const LOCAL_DEFAULTS_BYTES_MAX: usize = 256 << 10;
/// Local transactions that are open at once: about 50 MB without their writes.
pub const LOCAL_OPEN_MAX: usize = 100_000;
/// Transactions that were aborted, of which the gRPC service still knows why.
pub const LOCAL_ENDED_KEPT: usize = 16_384;
/// How often the log hears of open transactions while there are any, and safe time moves where there is no source.
pub const LOCAL_HORIZON_EVERY: Duration = Duration::from_secs(1);
/// How far ahead the log allows ids: several times [`LOCAL_HORIZON_EVERY`], so that a busy leader never waits for it.
pub const LOCAL_IDS_AHEAD: Duration = Duration::from_secs(3);
/// Keys that a tablet is asked for in one call.
pub const LOCAL_KEYS_AT_ONCE: usize = 4_096;
/// Bytes of a page of an ordered scan. Each tablet has one in work and one on its way, and they should stay in the processor's cache.
pub const SCAN_PAGE_BYTES: usize = 128 << 10;
/// How long a read waits for safe time to reach a copy that has been shown.
pub const SHOWN_COPY_PATIENCE: Duration = Duration::from_secs(5);
/// Tablets of one storage that are scanned side by side.
pub const SCAN_THREADS: usize = 4;
/// `read_cache` where nobody says otherwise: the pages of about two million narrow rows, and a quarter of a million single rows.
pub const READ_CACHE_BYTES: u64 = 192 << 20;
/// Looks of [`TIDY_LOOK_EVERY`] for which a page that nobody scans is kept: in a full cache, and else.
pub const PAGE_CACHE_IDLE_LOOKS: (u64, u64) = (60, 900);
/// Looks of [`TIDY_LOOK_EVERY`] after which a tablet lets go of a subscriber or a copy that has not asked again.
pub const READER_IDLE_LOOKS: u32 = 60;
/// Looks after which a next replica that does not ask keeps no old versions of tables of one's own: it may never come back.
pub const READER_AWAY_LOOKS: u32 = 600;
/// Bytes of changes that a subscription holds until every tablet has passed their time.
pub const FEED_BYTES_MAX: usize = 256 << 20;
/// How long a commit tries a tablet that does not answer: longer than a tablet server takes to start again.
pub const LOCAL_STORE_PATIENCE: Duration = Duration::from_secs(10);
/// `replica.history` and `tablet.history` where nobody says otherwise: how long a scan may take, and how far back one may look.
pub const HISTORY_KEPT: Duration = Duration::from_secs(600);
/// The least of them: a reader's safe point must outlive its first page.
pub const HISTORY_KEPT_MIN: Duration = Duration::from_secs(1);

/// How often the table check looks whether there is something new to check.
pub const TABLE_CHECK_TICK: Duration = Duration::from_millis(200);

/// A check of the tables that is older than this proves nothing any more.
pub const TABLE_CHECK_EXPIRES: Duration = Duration::from_secs(30);

/// Problems that `untorn status` prints as text. Its JSON has all.
pub const PROBLEMS_PRINTED: usize = 20;
