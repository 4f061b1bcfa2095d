//! The limits of this crate, with their units and reasons.

use std::time::Duration;
use untorn_api::limits::GRPC_MESSAGE_BYTES_MAX;

/// Maximum size of a gRPC message that carries rows to a tablet, or from a tablet to a scanning
/// client. A PostgreSQL row can reach 1 GiB and is never split. Senders normally batch far less
/// (`BATCH_BYTES`, `PAGE_BYTES`).
pub const GRPC_ROWS_BYTES_MAX: usize = (1 << 30) + GRPC_MESSAGE_BYTES_MAX;
/// How long a server that is shutting down waits for calls in progress: longer than a sync, and
/// shorter than an orchestrator's grace period (10 s or more).
pub const DRAIN_MS: u64 = 5_000;
/// Maximum histories that a tablet server remembers, one per start. A reader that missed more of
/// them needs a new copy.
pub const WAL_HISTORIES_MAX: usize = 1_024;
/// The longest that a CDC service lets a poll wait, whatever the reader requests. An abandoned poll
/// is released after that.
pub const LONG_POLL_MS_MAX: u64 = 30_000;
/// Maximum concurrent polls at one CDC service. A reader has one per tablet, so this many (tablet,
/// reader) pairs can be served.
pub const CDC_POLLS_MAX: usize = 4_096;
/// Maximum length of a reader's name at a CDC service, which stores a position for each reader.
pub const CDC_READER_BYTES_MAX: usize = 255;
/// For how many distinct contents of keyless rows a tablet remembers the last removed row. Each
/// hint takes about 200 bytes, and evicting one only makes a search longer.
pub const REMOVAL_HINTS_MAX: usize = 4_096;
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
/// Maximum keys of one undecided branch that are tracked to detect conflicts. A branch with more
/// conflicts with every other branch.
pub const CONFLICT_KEYS_MAX: usize = 1 << 16;
/// Maximum keys written by two streams that a tablet tracks. One is enough to stop a stream; the
/// others keep it stopped when only the first is fixed.
pub const TWICE_WRITTEN_KEYS: usize = 1_024;
/// Maximum keys of one table that a batch remembers as possible duplicates. With more, all of the
/// table's marks are checked.
pub const UNCHECKED_KEYS_MAX: usize = 1 << 16;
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
/// Default of `read_cache`: the pages of about two million narrow rows, and a quarter of a million
/// individual rows.
pub const READ_CACHE_BYTES: u64 = 192 << 20;
/// For how many ticks of [`CLEANUP_INTERVAL`] an unused page stays cached.
pub const PAGE_CACHE_IDLE_TICKS: u64 = 900;
/// Replaces [`PAGE_CACHE_IDLE_TICKS`] while the cache is full.
pub const FULL_PAGE_CACHE_IDLE_TICKS: u64 = 60;
/// Ticks of [`CLEANUP_INTERVAL`] after which a tablet drops a subscriber or a copy that has sent no
/// further request.
pub const READER_IDLE_TICKS: u32 = 60;
/// Ticks after which an inactive downstream replica no longer causes old versions of local tables
/// to be retained, since it may never return.
pub const READER_INACTIVE_TICKS: u32 = 600;
/// Default of `replica.history` and `tablet.history`: how long a scan may take, and how far back a
/// reader may read.
pub const HISTORY_RETENTION: Duration = Duration::from_secs(600);
/// Buffered bytes at which a journal appends an entry without waiting for a sync. An entry of this
/// size usually takes one request.
pub const JOURNAL_ENTRY_BYTES: usize = 512 << 10;
/// Size from which a journal is compacted. A takeover replays about this much, besides live data.
pub const JOURNAL_COMPACT_BYTES: usize = 8 << 20;
/// Bytes that one request deletes from a journal, while writes wait.
pub const JOURNAL_TRIM_BYTES: usize = 32 << 20;
/// Bytes of a journal that a replay reads at once. A log on a server fetches up to 32 entries in
/// one request, and discards those that do not fit.
pub const JOURNAL_READ_BYTES: usize = 64 * JOURNAL_ENTRY_BYTES;
/// Bytes of a journal that a replay merges in memory.
pub const JOURNAL_REPLAY_BYTES: usize = 16 << 20;

/// Up to this many bytes of staged records are read on the caller's task, if they are in memory.
pub const INLINE_READ_BYTES: usize = 8 << 10;

/// How much of a large transaction is journaled as it arrives. A larger one makes its stream wait until
/// it has been applied (rule "volatile"), which would slow down a series of small ones.
pub const DURABLE_CHUNKS_BYTES: u64 = 8 << 20;

/// How many writes one call visits when it lists the values that updates have omitted.
pub const LISTED_WRITES_AT_ONCE: usize = 16_384;
