//! The interface of a replica tablet.
//!
//! A tablet stores the writes of undecided transactions as **provisional records**, keyed by
//! branch, and turns them into **versions** when it receives the decision. Neither carries a
//! "committed" flag. Instead, the tablet receives decisions in log order, and each read names the
//! transaction log position that it must see ([`ReadPoint`]) and waits until the tablet has
//! received the log up to there. A read point that is fixed before the first tablet is read
//! therefore sees, on every tablet, exactly the transactions decided at or before it
//! (rule "one commit").
//!
//! A tablet's input is ordered in two ways. The writes of one stream arrive in stream order, and
//! each batch names the position that it follows (rule "exactly once"). Decisions arrive in log
//! order, and each batch names the log position that it follows.
//!
//! The built-in store implements `TabletLeader`, in this process or behind gRPC. So does a whole
//! PostgreSQL replica, which counts as one tablet. That replica stores no versions, and its readers
//! bypass untorn by querying the server. Many methods with defaults exist only for it. The *owner*
//! is the process that owns the transaction log.

pub mod change_log;
mod error;
mod local;
pub mod positions;
pub mod schema;
mod sources;
pub mod volatile;

pub use error::{RefusedWrite, TabletError};
pub use local::{KeyRange, LocalRead, LocalRows, TrimStep, Trimmed};
pub use sources::Sources;
pub use untorn_core::coordinator::{
    Applied, Decided, HoldChange, JointCommitId, ReadPoint, TableSwitch, Work,
};
pub use untorn_core::record::{
    Adopt, BranchWrites, ChunkBatch, Conflict, DropChunks, FillRequest, ProvisionalBatch,
};

use crate::comparisons::Comparisons;
use crate::direct_copy::DirectCopies;
use crate::presentation::ReplicaPresentation;
use crate::promotion::Promotable;
use crate::ranges::RangeAccess;
use async_trait::async_trait;
use bytes::Bytes;
use std::sync::Arc;
use untorn_core::record::{
    Epoch, HybridTime, Key, LocalBatch, LogPosition, OpId, PackedRows, ReplicaTabletId, Row,
    SourceTabletId, TableId, TableSchema, TransactionId, XidSnapshot,
};

/// The result of most tablet calls.
pub type Result<T = (), E = TabletError> = std::result::Result<T, E>;

/// A stream's watermark: how far a tablet has stored the stream, and its highest puller epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamWatermark {
    pub stream: SourceTabletId,
    /// The highest durably stored position. Records at or before it are ignored.
    pub stored: OpId,
    /// The highest puller epoch seen. Batches with a lower epoch are rejected.
    pub puller: Epoch,
}

/// A tablet's response to a new owner's announcement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Announced {
    /// One watermark for each stream that has ever written to the tablet, sorted by stream.
    pub watermarks: Vec<StreamWatermark>,
    /// The tablet has received the transaction log up to this position, so reads up to it do not
    /// wait.
    pub received: LogPosition,
    /// The tablet has *durably* applied the transaction log up to this position.
    pub applied: LogPosition,
}

/// The transaction log that a tablet belongs to, and how much of it the tablet has received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogBinding {
    pub log_id: String,
    /// The highest owner epoch seen.
    pub owner: Epoch,
    pub received: LogPosition,
}

/// The confirmation that a provisional batch is durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// The position up to which the stream is now stored.
    pub watermark: OpId,
    /// The batch's conflicts, if they were requested.
    pub conflicts: Vec<Conflict>,
}

/// A batch of copied rows for one tablet. The rows become versions immediately, at the copy's base
/// time, and stay hidden until the tablet receives [`TableSwitch::Visible`]. Each attempt has its
/// own base, so a copier that has been replaced does no harm.
#[derive(Clone, PartialEq, Debug)]
pub struct CopyBatch {
    /// The stream whose source server the rows were read from.
    pub stream: SourceTabletId,
    pub owner: Epoch,
    /// The hybrid time of the rows.
    pub base: HybridTime,
    /// Whether the base is a time of the source's clock. If so, a transaction may have committed at
    /// exactly that time, and a restarted copy reuses the base because its rows are the same.
    pub at_source_time: bool,
    /// Whether this is the copy's last batch for this tablet. If so, cells that were waiting for
    /// the copied rows are filled.
    pub last: bool,
    /// How many rows of this copy were sent to the tablet before this batch, or `None` if the
    /// sender does not count them.
    pub follows: Option<u64>,
    /// Which of the stream's transactions the copy's snapshot includes. Their writes are not
    /// applied on top of the copy.
    pub seen: XidSnapshot,
    pub schema: TableSchema,
    pub rows: Vec<(Key, Row)>,
}

/// A sequence of decisions for one tablet, in log order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyBatch {
    pub owner: Epoch,
    /// The log position that this batch follows: how far the tablet must have received the
    /// transaction log.
    pub follows: LogPosition,
    /// Every decision for this tablet at or before this position is in this batch or an earlier
    /// one.
    pub through: LogPosition,
    /// The newest safe read point at or before `through` that depends only on decisions already
    /// sent to the tablet. Used for the tablet's WAL and for garbage collection.
    pub safe: Option<ReadPoint>,
    /// Whether each key may have only one writer, because no common clock orders two. If so, a
    /// stream that puts a row under a key where another stream has one is rejected from then on
    /// ([`TabletError::WrittenTwice`]), and a delete removes only its own stream's row.
    pub one_writer: bool,
    /// Whether readers are held. The parts of a transaction may then be applied apart, so a row that
    /// it moves can be on two streams. Neither is rejected, because the delete must still arrive.
    pub is_held: bool,
    /// Table parts whose missing rows will be supplied by a copy that a later log entry requests.
    /// No reader sees those rows before then.
    pub awaited: Vec<(TableId, SourceTabletId)>,
    /// The decisions, in ascending order of position.
    pub work: Vec<Decided>,
}

/// Which rows to read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRequest {
    pub table: TableId,
    pub at: ReadPoint,
    /// Restricts the read to one key. `None` scans the table.
    pub key: Option<Key>,
    /// Restricts the read to keys after this one, the last key of the previous page.
    pub after: Option<Key>,
    /// Whether to return every version up to the read point (newest first for each key, including
    /// deletes) instead of only the newest. For a single `key`, only the newest versions that fit
    /// in `max_bytes` are returned, and `more_after` indicates that older ones exist.
    pub history: bool,
    /// The approximate size limit of the response. At least one row is returned if there is one.
    pub max_bytes: usize,
}

/// A version as a reader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionedRow {
    pub key: Key,
    /// The row, or `None` for a delete, which only a history read returns.
    pub row: Option<Row>,
    /// The commit's hybrid time.
    pub time: HybridTime,
    /// The decision's log position; 0 for copied rows.
    pub position: LogPosition,
    /// The stream that wrote it.
    pub stream: SourceTabletId,
}

/// A page of rows in key order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadPage {
    pub rows: Vec<VersionedRow>,
    /// Set if there may be more rows. Pass it as `after` to read the next page.
    pub more_after: Option<Key>,
}

/// A tablet's storage statistics, for status and metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TabletStats {
    /// The tables in which several streams have different rows with one key, each with such a key.
    pub differing_keys: Vec<(String, String)>,
    /// Branches with provisional records.
    pub provisional_branches: u64,
    /// Provisional writes, including those in staged chunks.
    pub provisional_records: u64,
    pub provisional_bytes: u64,
    /// Total bytes on disk.
    pub disk_bytes: u64,
}

/// What a skipped transaction affects.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SkipEffects {
    /// The tables that it wrote to.
    pub tables: Vec<String>,
    /// Later transactions that wrote some of the same rows.
    pub dependents: Vec<TransactionId>,
}

/// A snapshot of a table, read page by page.
#[async_trait]
pub trait TabletSnapshot: Send {
    /// Returns a log position up to which the snapshot contains every committed transaction.
    fn position(&self) -> LogPosition;

    /// Makes [`Self::next`] fail if a user's query of the table would (rule "unreadable").
    async fn require_readable(&mut self) -> Result<(), TabletError>;

    /// Returns the next rows in key order, or none at the end.
    async fn next(&mut self) -> Result<Vec<VersionedRow>, TabletError>;
}

/// Access to the joint commit decisions in the transaction log. A joint commit is a two-phase
/// commit on several PostgreSQL replica servers (see [`JointCommitId`]).
#[async_trait]
pub trait JointCommitLog: Send + Sync {
    /// Returns the tablet's last decided joint commit. When it returns, everything submitted for
    /// the tablet earlier is durable.
    ///
    /// # Errors
    /// The transaction log has another owner, or is unreachable.
    async fn last(&self, tablet: ReplicaTabletId) -> Result<Option<JointCommitId>, TabletError>;

    /// Decides a joint commit that every server has prepared, and returns once the decision is
    /// durable.
    ///
    /// # Errors
    /// The outcome is indeterminate: [`JointCommitLog::last`] resolves it.
    async fn decide(
        &self,
        tablet: ReplicaTabletId,
        joint_commit: JointCommitId,
        through: LogPosition,
    ) -> Result<(), TabletError>;
}

/// The leader of one replica tablet. Many tasks may call it concurrently, but the batches of one
/// stream are sent sequentially, and so are apply batches. A call that is cancelled takes effect
/// completely or not at all.
#[async_trait]
pub trait TabletLeader: Send + Sync {
    /// Announces a new owner's epoch, which the owner must do *before* it reads the tablet's state
    /// (rule "fencing"). Binds a new tablet to the transaction log. A tablet that is bound to
    /// another log rejects the call.
    async fn announce(
        &self,
        log_id: &str,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced, TabletError>;

    /// Announces a puller's epoch, before each connection, and returns its stream's watermark.
    /// Discards unadopted chunks that earlier connections staged.
    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark, TabletError>;

    /// Stores provisional records and the watermark in one atomic batch, and returns once they are
    /// durable.
    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError>;

    /// Stages a chunk of an unfinished transaction. It need not be durable until a batch adopts it.
    /// A row that moves here from another tablet must already have been completed with `fill`.
    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError>;

    /// Discards staged chunks, if there are any. This need not be durable: the next puller's
    /// announcement discards whatever a crash restores.
    async fn drop_chunks(&self, drop: DropChunks) -> Result<(), TabletError>;

    /// Returns the row with its unchanged cells filled. All earlier records of the stream must
    /// already be stored.
    async fn fill(&self, request: FillRequest) -> Result<Row, TabletError>;

    /// Stores rows of a copy. All of them are durable once the call for the last batch returns. A
    /// tablet that loses some before then detects the gap in the row count and rejects the next
    /// batch, which restarts the copy. If the sender does not count rows, a loss would go
    /// unnoticed, so each batch is durable when its call returns.
    async fn copy_rows(&self, batch: CopyBatch) -> Result<(), TabletError>;

    /// Returns the interface for direct copies, if this tablet is a whole PostgreSQL replica.
    fn direct_copies(&self) -> Option<&dyn DirectCopies> {
        None
    }

    /// Returns the interface for the continuous check and for online repairs, if this tablet is a
    /// PostgreSQL replica of one server.
    fn comparisons(&self) -> Option<&dyn Comparisons> {
        None
    }

    /// Returns the interface for volatile transactions, if this tablet is a whole PostgreSQL replica.
    fn volatile_transactions(&self) -> Option<&dyn volatile::VolatileTransactions> {
        None
    }

    /// Applies decisions. They may not be durable until the next `sync`. Repeating a decision is
    /// harmless, because its provisional records no longer exist.
    ///
    /// The returned position may be before the end of the batch, in which case the caller resends
    /// the rest. A large local transaction takes many calls.
    async fn apply(&self, batch: ApplyBatch) -> Result<Applied, TabletError>;

    /// Reads a page of rows, after waiting until the tablet has received the transaction log up to
    /// the read point. A tablet that stores no versions rejects the call; use `snapshot` instead.
    async fn read(&self, request: ReadRequest) -> Result<ReadPage, TabletError>;

    /// Like [`Self::read`], but returns packed rows and does not support history reads.
    async fn read_packed(&self, request: ReadRequest) -> Result<PackedRows, TabletError> {
        self.read(request).await.map(PackedRows::from)
    }

    /// Stores a provisional record of a local transaction.
    async fn store_local(&self, _batch: LocalBatch) -> Result<(), TabletError> {
        Err(local::no_local_tables())
    }

    /// Reads a local table.
    async fn read_local(&self, _request: LocalRead) -> Result<PackedRows, TabletError> {
        Err(local::no_local_tables())
    }

    /// Runs one step of garbage collection on the local tables. Also returns the key to resume
    /// from, if there is more to do.
    async fn trim_local(&self, _step: TrimStep) -> Result<(Trimmed, Option<Bytes>), TabletError> {
        Err(local::no_local_tables())
    }

    /// Returns the applied changes as a change stream, if the tablet stores versions.
    fn change_log(&self) -> Option<Arc<dyn change_log::ChangeLog>> {
        None
    }

    /// Makes everything applied so far durable, and returns the position reached.
    async fn sync(&self) -> Result<Applied, TabletError>;

    /// Returns storage statistics.
    async fn stats(&self) -> Result<TabletStats, TabletError>;

    /// Returns the transaction log that the tablet belongs to, or `None` if no owner has announced
    /// itself yet. Read-only.
    async fn binding(&self) -> Result<Option<LogBinding>, TabletError> {
        Err(TabletError::Refused("it does not report which transaction log it belongs to".into()))
    }

    /// Skips the transaction that [`TabletError::RefusedWrite`] named, in the next [`Self::apply`].
    /// Returns the later transactions that wrote the same rows, among those that the tablet has
    /// been given so far.
    async fn skip(&self, transaction: TransactionId) -> Result<SkipEffects, TabletError> {
        Err(TabletError::Refused(
            format!("it has not refused any transaction, so {transaction} cannot be skipped")
                .into(),
        ))
    }

    /// Extends the hold that is in progress at this position back to what readers see now, because
    /// the tablet could not apply a decision in between correctly. This need not be durable: after
    /// a restart, that decision fails again.
    async fn extend_hold(&self, _position: LogPosition) {}

    /// Sets where joint commit decisions are recorded. An owner calls this before it announces
    /// itself. A tablet that makes rows visible on a single server has no joint commits.
    fn set_joint_commit_log(&self, _log: Arc<dyn JointCommitLog>) {}

    /// Describes the sources to a tablet whose readers bypass untorn. An owner calls this before it
    /// announces itself.
    fn set_sources(&self, _sources: Sources) {}

    /// Returns the interface for promotion, if applications can write to this tablet.
    fn promotable(&self) -> Option<&dyn Promotable> {
        None
    }

    /// Prepares a tablet that stores no versions for the rebuild that was requested at this log
    /// position. The new copies then replace all of its rows, even if the tablet has lost data or
    /// belonged to another log. An owner calls this before it announces itself. Idempotent.
    async fn begin_rebuild(&self, _position: LogPosition) -> Result<(), TabletError> {
        Ok(())
    }

    /// Runs background work for as long as the owner polls the future. Dropping the future loses
    /// only that work.
    async fn run_background_work(&self) {
        std::future::pending().await
    }

    /// Opens the table in which readers look up the sources' positions, waiting until the tablet
    /// has made something visible. Returns `None` if readers go through untorn.
    async fn position_table(
        &self,
    ) -> Option<Result<Box<dyn positions::PositionTable>, positions::PositionTableError>> {
        None
    }

    /// Whether readers see the transaction log up to this position. Always true if readers supply a
    /// read point, because they wait for it.
    fn is_visible_through(&self, _position: LogPosition) -> bool {
        true
    }

    /// Whether the tablet stores versions, so that [`Self::read`] serves any read point. Otherwise
    /// use [`Self::snapshot`].
    fn keeps_versions(&self) -> bool {
        true
    }

    /// Returns how many batches of the usual size the tablet can apply concurrently, if it gets
    /// them in one call.
    fn concurrency(&self) -> usize {
        1
    }

    /// Whether the tablet serves readers yet. One that stores no versions makes nothing visible
    /// before the first cut.
    fn is_readable(&self) -> bool {
        true
    }

    /// Returns the tables that a crash emptied, which must be copied again.
    fn emptied_tables(&self) -> Vec<String> {
        Vec::new()
    }

    /// Waits until the emptied tables differ from the known ones, and returns them.
    async fn wait_for_emptied_change(&self, _known: &[String]) -> Vec<String> {
        std::future::pending().await
    }

    /// Returns what readers see of a table beyond its rows, or `None` if the tablet has no catalog.
    /// `ancestors` are the tables that show its rows at the sources.
    async fn presentation(
        &self,
        _table: &TableSchema,
        _ancestors: &[String],
    ) -> Result<Option<ReplicaPresentation>, TabletError> {
        Ok(None)
    }

    /// Prepares to hash one range of a table, at or after a log position.
    async fn open_range(&self, _table: TableSchema, _at: LogPosition) -> Result<RangeAccess> {
        Ok(RangeAccess::Indivisible)
    }

    /// Takes a snapshot of a table at or after a log position, on a tablet that stores no versions.
    /// The snapshot covers all rows, or only the given keys.
    async fn snapshot(
        &self,
        table: TableSchema,
        at: LogPosition,
        _keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        Err(TabletError::Refused(
            format!(
                "table {} at {at}: the tablet stores row versions, and must be read page by page",
                table.name
            )
            .into(),
        ))
    }

    /// Returns access to the table definitions if they are managed externally, as on a PostgreSQL
    /// server.
    fn schema(&self) -> Option<&dyn schema::ReplicaSchema> {
        None
    }
}
