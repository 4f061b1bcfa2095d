//! The interface of a source of change streams.
//!
//! A [`Source`] opens streams and answers queries about its server. A [`Stream`] yields what its
//! source tablet sent, in order. It keeps its connection alive even while it is not polled, because
//! a stalled applier must not look like a dead client. For this, `open` returns a future that the
//! applier spawns.
//!
//! There are two kinds of sources: PostgreSQL servers, and CDC services, which are read over gRPC.
//! The tablets of a CDC service have a *common clock*, so their commit times can be compared. Many
//! methods apply to only one kind, and have defaults for the other.

mod catalog;
pub mod publication;
mod snapshot;
pub mod tables;
pub mod wal;

pub use catalog::{LoggedCatalog, SchemaChange};
pub use snapshot::{CopyReader, SnapshotTable, SourceSnapshot};

use crate::ranges::RangeAccess;
use async_trait::async_trait;
use std::any::Any;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use untorn_core::coordinator::{Notice, PublishedTable, StreamTerms};
use untorn_core::flow::Retention;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{
    DroppedChunks, HybridTime, Key, LastCommit, OpId, SourceBatch, SourceTabletId,
    SourceTransactionId, StagedChunk,
};

/// Where and how to resume a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Resume {
    /// The stream's ID in the transaction log, which is part of its branch IDs.
    pub stream: SourceTabletId,
    /// [`NewSlot::identity`] as of the slot's creation, or empty if unknown. A different server at
    /// the same address is rejected. For a CDC service, it consists of the names of the reader and
    /// the history.
    pub identity: String,
    /// The stream resumes strictly after this position.
    pub after: OpId,
    /// The branches that are open at that position. The source must be able to identify them when
    /// they end.
    pub open_branches: Vec<OpenBranch>,
    /// The highest position that a replica tablet has stored. Greater than `after` if a report was
    /// interrupted.
    pub stored: OpId,
    /// The highest position of this server that the transaction log relies on. A server that takes
    /// over must have reached it.
    pub relied_on: OpId,
    /// The last commit at or before `after`, if the transaction log has recorded one.
    pub last_commit: Option<LastCommit>,
    /// The streams that records may refer to.
    pub streams: Vec<String>,
    /// What the transaction log says about a CDC stream, such as the time of its copy.
    pub terms: StreamTerms,
}

/// A branch that was reported and has not ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenBranch {
    /// The transaction's ID in the stream.
    pub transaction: SourceTransactionId,
    /// The name under which the source ends the branch, if that is not the transaction's ID. See
    /// [`untorn_core::record::Record::Applying`].
    pub label: Option<String>,
    /// The position of the branch's first record.
    pub opened: OpId,
    /// How many of its Write records have been processed.
    pub records: u64,
    /// Whether its Applying record has been processed.
    pub applying: bool,
}

/// An item that a stream yields.
#[derive(Clone, PartialEq, Debug)]
pub enum StreamEvent {
    /// Consecutive records, with their positions.
    Batch(SourceBatch),
    /// A chunk of a transaction that has not ended.
    Chunk(StagedChunk),
    /// Chunks that were yielded earlier and must be discarded.
    Dropped(DroppedChunks),
    /// Information that must be in the transaction log before the next batch.
    Notice(Notice),
}

/// Why a stream cannot continue.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum SourceError {
    /// A transient error: the server is down, the slot is in use, or a password is being changed.
    /// The problem says what failed, where, and how to fix it.
    #[error("{0}")]
    Retry(Problem),
    /// An error that an operator must fix: corrupt data, a lost checkpoint, a missing publication.
    /// The stream stops, and the problem says what failed, where, and how to fix it.
    #[error("{0}")]
    Stop(Problem),
}

impl SourceError {
    /// Returns the problem, with a general kind if it has no specific one.
    #[must_use]
    pub fn into_problem(self) -> Problem {
        match self {
            Self::Retry(problem) => problem.or_kind(Kind::SourceUnavailable),
            Self::Stop(problem) => problem.or_kind(Kind::SourceError),
        }
    }
}

/// The future that drives a stream's connection. The applier spawns it, and it ends when the stream
/// is dropped.
pub type ConnectionTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// How a stream receives from its source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reception {
    #[default]
    Continuously,
    /// It receives what has arrived, and then nothing until it is told to read again.
    Once,
}

/// An open change stream of one source tablet.
#[async_trait]
pub trait Stream: Send {
    /// Waits for the next event. Cancel-safe.
    async fn next(&mut self) -> Result<StreamEvent, SourceError>;

    /// Saves wakeups while the caller has no use for events. A stream may ignore this.
    fn read(&mut self, _reading: Reception) {}

    /// Whether a canceled `next` has left work in progress. Other tasks may wait for that work, so
    /// the caller must call `next` again, even if it wants no more events for now.
    fn is_decoding(&self) -> bool {
        false
    }

    /// Reports that everything up to this position is durable on the replica and in the transaction
    /// log, so the source may discard it.
    fn acknowledge(&mut self, upto: OpId);

    /// Returns the position that has actually been acknowledged to the source. Never greater than
    /// the last `acknowledge`.
    fn acknowledged(&self) -> OpId;

    /// Returns the [`NewSlot::identity`] of the connected server. It may differ from
    /// [`Resume::identity`] even though the stream continues, because a standby took over.
    fn identity(&self) -> Option<&str> {
        None
    }

    /// Returns where the stream starts, if that is after [`Resume::after`] with nothing in between:
    /// the server was upgraded and its positions jumped. The transaction log must record this
    /// before any record is processed.
    fn start(&self) -> Option<OpId> {
        None
    }

    /// Returns where the server's WAL ended when the stream was opened.
    fn backlog_end(&self) -> OpId {
        OpId::ZERO
    }

    /// Whether the stream's notes can be trusted: when the stream was opened, the server's event
    /// triggers were on, and no other role could read their key.
    fn has_notes(&self) -> bool {
        false
    }
}

/// A newly created slot, with the snapshot for copying the data that precedes it.
pub struct NewSlot {
    /// The stream carries every transaction that commits after this position. All others are in the
    /// copy.
    pub start: OpId,
    /// Distinguishes this server from a replacement, or (`cdc`) this replica from the server's
    /// other readers.
    pub identity: String,
    /// The server's data as of `start`. `None` if the stream carries everything.
    pub snapshot: Option<Box<dyn SourceSnapshot>>,
    /// Prevents other processes from recreating the slot. Until it is read, the slot looks as if an
    /// interrupted copy left it behind, so a former leader that has not noticed a takeover could
    /// recreate it.
    pub creation_guard: SlotCreationGuard,
}

/// See [`NewSlot::creation_guard`]. `None` if the slot cannot be mistaken for a leftover.
pub type SlotCreationGuard = Option<Box<dyn Any + Send>>;

/// A session that uses a stream's slot, as its server identifies it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotSession(pub String);

/// A prepared transaction on a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prepared {
    /// The name that was given to `PREPARE TRANSACTION`.
    pub gid: String,
    /// The transaction ID that the stream would derive from the gid.
    pub transaction: SourceTransactionId,
    /// When it was prepared.
    pub since: HybridTime,
}

/// Queries to a source server, outside of its stream.
#[async_trait]
pub trait Probe: Send + Sync {
    /// Returns the server's WAL, if it is a PostgreSQL server.
    fn wal(&self) -> Option<&dyn wal::Wal> {
        None
    }

    /// Returns a number that changes whenever the server may have lost commits that queries have
    /// seen, as in a crash or a failover. The stream's positions then no longer vouch for them.
    fn incarnation(&self) -> u64 {
        0
    }

    /// Checks that the server responds to this process.
    async fn ping(&self) -> Result<(), SourceError> {
        self.flushed().await.map(drop)
    }

    /// Returns a position that the server has flushed, for discovery rounds and fences. Returns
    /// `None` for sources with a common clock, which need neither.
    async fn flushed(&self) -> Result<Option<OpId>, SourceError> {
        Ok(None)
    }

    /// Returns the transactions that are currently prepared in this stream's database. Always empty
    /// with a common clock.
    async fn prepared(&self) -> Result<Vec<Prepared>, SourceError> {
        Ok(Vec::new())
    }

    /// Returns which of these transactions are no longer running at the source, and the stream's
    /// position at that time. Once the stream has passed that position, their Commit records can no
    /// longer arrive (rule "aborts are facts").
    ///
    /// A PostgreSQL source returns none, because its stream carries the end of every branch.
    async fn not_running(
        &self,
        transactions: Vec<SourceTransactionId>,
    ) -> Result<(Vec<SourceTransactionId>, OpId), SourceError>;

    /// Returns what the server retains for this stream, or `None` if there is nothing to report.
    async fn retention(&self) -> Result<Option<Retention>, SourceError> {
        Ok(None)
    }

    /// Returns why an open stream delivers nothing, if the cause is known. For example, the server
    /// may be holding changes back until a standby has them.
    fn stall_reason(&self) -> Option<Problem> {
        None
    }

    /// Returns how long the server has had flushed changes that the stream has not read.
    fn lag(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the server's tables, if it is a PostgreSQL server.
    fn tables(&self) -> Option<&dyn tables::SourceTables> {
        None
    }

    /// Checks that the server's tables can be recopied now.
    async fn check_copies(&self) -> Result<(), SourceError> {
        Ok(())
    }

    /// Returns warnings for operators, which do not stop the stream.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the names of the published tables, or `None` for sources whose rows can only be read
    /// as a stream.
    async fn published_tables(&self) -> Result<Option<Vec<String>>, SourceError> {
        Ok(None)
    }

    /// Returns the names of the tables that are not replicated because all of their columns are
    /// withheld.
    async fn withheld_tables(&self) -> Result<Vec<String>, SourceError> {
        Ok(Vec::new())
    }

    /// Reads a table's rows in one statement, and thus from one snapshot. With `keys`, reads only
    /// those rows. These `generated` columns follow the published ones. Returns `None` if the
    /// server does not publish the table.
    async fn rows(
        &self,
        _table: &str,
        _keys: Option<&[Key]>,
        _generated: &[String],
    ) -> Result<Option<Box<dyn CopyReader>>, SourceError> {
        Ok(None)
    }

    /// Prepares to hash one range of a table, with the columns that [`Self::rows`] would read.
    async fn open_range(
        &self,
        _table: &str,
        _generated: &[String],
    ) -> Result<RangeAccess, SourceError> {
        Ok(RangeAccess::Indivisible)
    }

    /// Returns the XID of the oldest open transaction, including prepared ones, and the XID
    /// after the newest one that has ended. An open transaction may have a higher one than that.
    async fn open_transactions(&self) -> Result<(u64, u64), SourceError> {
        Ok((0, 0))
    }

    /// Advances a stream that has not reached a requested position even though the server has
    /// flushed it. For PostgreSQL, writes an empty transactional message.
    async fn nudge(&self) -> Result<(), SourceError> {
        Ok(())
    }
}

/// The source of one stream. There is one for each configured source server or tablet.
#[async_trait]
pub trait Source: Probe {
    /// The source tablet's name in the configuration.
    fn name(&self) -> &str;

    /// Whether the configuration lets this source send a table with this name. That is known
    /// without asking the server.
    fn may_have_table(&self, _name: &str) -> bool {
        true
    }

    /// Returns a description of the stream's slot, if it exists. A slot that the transaction log
    /// never requested belongs to someone else.
    async fn describe_slot(&self) -> Result<Option<String>, SourceError> {
        Ok(None)
    }

    /// Whether some process is reading the stream's slot.
    async fn is_slot_active(&self) -> Result<bool, SourceError> {
        Ok(false)
    }

    /// Returns untorn's sessions that lock others out of the stream's slot. [`Source::create_slot`]
    /// never drops a slot that was created after this call.
    async fn slot_sessions(&self) -> Result<Vec<SlotSession>, SourceError> {
        Ok(Vec::new())
    }

    /// Terminates these sessions, if they still exist.
    async fn terminate_sessions(&self, _sessions: &[SlotSession]) -> Result<(), SourceError> {
        Ok(())
    }

    /// Ensures that the stream can be read from its start, and takes the snapshot for the initial
    /// copy. An existing slot that the transaction log has not recorded is dropped and recreated,
    /// because its creation was interrupted.
    async fn create_slot(&self) -> Result<NewSlot, SourceError>;

    /// With a common clock, the equivalent of creating a slot: asks the source to retain its log
    /// for the reader named in `identity`. Returns `None` if the source does not implement the
    /// call.
    async fn subscribe(&self, _identity: &str) -> Result<Option<Notice>, SourceError> {
        Ok(None)
    }

    /// With a common clock: returns the tablet's data as of this time.
    async fn snapshot_at(&self, _time: HybridTime) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        self.snapshot(&[]).await
    }

    /// Returns the source of a stream that is not configured, but was announced by this source's
    /// service.
    fn adopted_source(&self, _name: &str) -> Option<Arc<dyn Source>> {
        None
    }

    /// Takes a snapshot of these tables. It first waits, for a limited time, for the open
    /// transactions that have written to them. A table whose writers are still open by then cannot
    /// be read from this snapshot.
    async fn snapshot(&self, _tables: &[String]) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        Err(SourceError::Stop(
            format!("{} has nothing to copy: its stream carries everything", self.name()).into(),
        ))
    }

    /// Returns the publication's current tables, and a position that the server flushed after they
    /// were read. Returns `None` for sources whose streams carry everything from the first record.
    /// This method is not called for a source that provides [`Probe::tables`].
    async fn publication(&self) -> Result<Option<(Vec<PublishedTable>, OpId)>, SourceError> {
        Ok(None)
    }

    /// Opens the stream. The caller must spawn the returned task.
    async fn open(
        &self,
        resume: Resume,
        catalog: Arc<dyn LoggedCatalog>,
    ) -> Result<(Box<dyn Stream>, ConnectionTask), SourceError>;

    /// Sets the server that the transaction log follows, as given by [`NewSlot::identity`] or
    /// [`Stream::identity`]. Responses from any other server are rejected from then on: after a
    /// failover the old primary may still respond, and a transaction that is unknown to it may
    /// still be open.
    fn set_expected_identity(&self, _identity: &str) {}

    /// Returns an updated identity for the transaction log to store, as in [`Stream::identity`], or
    /// `None` if there is no update.
    fn identity_update(&self) -> Option<String> {
        None
    }

    /// Called when an operator retries the stopped stream, thereby confirming that the reported
    /// problem is fixed.
    fn on_operator_retry(&self) {}

    /// Called just before the slot from [`Source::create_slot`] is recorded in the transaction log.
    /// From then on, `abandon_slot` leaves the slot alone.
    fn keep_slot(&self) {}

    /// Drops the slot from [`Source::create_slot`] after its copy failed. Best effort.
    async fn abandon_slot(&self) {}
}
