//! Replica tablets: the contract, its engines, and how it is served.
//!
//! A tablet stores writes of undecided transactions as **provisional records**, keyed by branch, and turns them into
//! **versions** when it hears the decision. Nothing on a provisional record or version says "committed": the tablet
//! hears decisions in log order, and a read names the log position it is to see ([`ReadPoint`]), so a tablet that has
//! not heard the log up to there waits. Therefore a read point fixed before the first tablet is read shows every
//! tablet exactly the transactions decided at or below it (rule "one commit").
//!
//! Two orders meet here. Writes of one stream come in the stream's order, each batch naming the position that it
//! follows (rule "exactly once"). Decisions come in log order, each batch naming the log position that it follows.

pub mod cdc_service;
pub mod change_log;
#[cfg(test)]
pub mod conformance;
pub mod embedded;
pub mod engine;
pub mod format;
pub mod grpc;
pub mod keys;
mod local;
pub mod memory;
pub mod pieces;
pub mod positions;
pub mod postgres;
pub mod schema;
pub mod server;
pub mod store;

pub use crate::coordinator::{Applied, Decided, ReadPoint, ReleaseId, TableSwitch, Work};
use crate::problem::{Kind, Problem, Server};
pub use crate::record::{Adopt, BranchWrites, ChunkBatch, Conflict, DropChunks, FillRequest, ProvisionalBatch};
use crate::record::{
    Epoch, HybridTime, Key, LocalBatch, LogPosition, OpId, PackedRows, ReplicaTabletId, Row, Seen, SourceTabletId,
    TableId, TableSchema, TransactionId,
};
use async_trait::async_trait;
use bytes::Bytes;
pub use local::{KeyRange, LocalRead, LocalRows, TrimStep, Trimmed};
use std::sync::Arc;

/// How most calls on a tablet end.
pub(crate) type Result<T = (), E = TabletError> = std::result::Result<T, E>;

/// What a tablet holds of one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamMark {
    pub stream: SourceTabletId,
    /// The highest position stored durably; records at or below it are dropped.
    pub stored: OpId,
    /// The highest puller epoch seen; batches of a lower one are refused.
    pub puller: Epoch,
}

/// What a tablet answers to a new owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Announced {
    /// Its marks, one a stream that ever wrote to it, by stream.
    pub marks: Vec<StreamMark>,
    /// It has heard the log up to here; reads up to here do not wait.
    pub heard: LogPosition,
    /// It has applied the log up to here *durably*.
    pub applied: LogPosition,
}

/// The log that a tablet belongs to, and what it has seen of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogBinding {
    pub log_id: String,
    /// The highest epoch.
    pub owner: Epoch,
    pub heard: LogPosition,
}

/// A batch is durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// The position now held for the stream.
    pub mark: OpId,
    /// The conflicts asked for.
    pub conflicts: Vec<Conflict>,
}

/// Rows of a copy for one tablet: they become versions at once, at the copy's base, and stay unseen until the tablet hears
/// that they are shown ([`TableSwitch::Shown`]). Each attempt has a base of its own, so a copier that was replaced does no harm.
#[derive(Clone, PartialEq, Debug)]
pub struct CopyBatch {
    /// The stream whose server the rows come from.
    pub stream: SourceTabletId,
    pub owner: Epoch,
    /// The hybrid time of the rows.
    pub base: HybridTime,
    /// The base is a time of the source's. A transaction may have committed at it, and a copy that begins again keeps it: its rows
    /// are the same.
    pub at_source_time: bool,
    /// Last batch of the copy at this tablet: cells that waited for the rows of this copy are filled now.
    pub last: bool,
    /// How many rows of this copy the tablet was sent before; `None` from a sender that does not count them.
    pub follows: Option<u64>,
    /// What the copy's snapshot sees of the transactions that the stream carries: their writes do not count above it.
    pub seen: Seen,
    pub schema: TableSchema,
    pub rows: Vec<(Key, Row)>,
}

/// A run of decisions for one tablet, in log order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyBatch {
    pub owner: Epoch,
    /// The log position that this batch follows at this tablet: what it has heard before.
    pub follows: LogPosition,
    /// Every decision at or below this one that concerns this tablet is in this batch or an earlier one.
    pub through: LogPosition,
    /// The newest safe point at or below `through` that rests on nothing but what the tablet was told, for its own WAL and
    /// for collection.
    pub safe: Option<ReadPoint>,
    /// Whether a key has one writer, because no clock orders two. Then a stream that puts a row under a key where another
    /// stream's is, is refused from then on ([`TabletError::WrittenTwice`]), and a delete removes its own stream's row only.
    pub one_writer: bool,
    /// Parts of tables whose missing rows come with a copy that the log asks for in a later entry: nobody sees them before.
    pub awaited: Vec<(TableId, SourceTabletId)>,
    /// The work, positions rising.
    pub work: Vec<Decided>,
}

/// Which rows to read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRequest {
    pub table: TableId,
    pub at: ReadPoint,
    pub key: Option<Key>,
    /// Only keys above this one: the last key of the page before.
    pub after: Option<Key>,
    /// Every version at or below the read point, newest first in each key, deletes included, instead of the newest. Of
    /// one key (`key`) only the newest that fit in `max_bytes`; then `more_after` says that there are older ones.
    pub history: bool,
    /// About how many bytes to answer at most; at least one row if there is one.
    pub max_bytes: usize,
}

/// A version as a reader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionedRow {
    pub key: Key,
    /// The row; `None` is a delete, which only a history shows.
    pub row: Option<Row>,
    /// The commit's hybrid time.
    pub time: HybridTime,
    /// The decision's log position; 0 for copied rows.
    pub position: LogPosition,
    /// The stream it came from.
    pub stream: SourceTabletId,
}

/// A page of rows in key order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadPage {
    pub rows: Vec<VersionedRow>,
    /// Set when there may be more: ask again with `after` set to this.
    pub more_after: Option<Key>,
}

/// What a tablet holds, for status and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TabletStats {
    /// Branches with provisional records.
    pub provisional_branches: u64,
    /// Provisional records (writes), those in staged chunks among them.
    pub provisional_records: u64,
    pub provisional_bytes: u64,
    /// Bytes on disk, all in all.
    pub disk_bytes: u64,
}

/// How a call on a tablet ended when it did not do what was asked.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum TabletError {
    /// Determinate: the batch does not follow what is held; nothing was stored. Send what follows this position.
    #[error("the tablet holds {held}, the batch follows {follows}")]
    OutOfOrder {
        held: OpId,
        /// The position that the batch follows.
        follows: OpId,
    },
    /// Determinate: the apply batch does not follow what was heard; nothing was done. Send what follows this position.
    #[error("the tablet has heard the log up to {heard}, the batch follows {follows}")]
    HeardOther {
        /// What it has heard.
        heard: LogPosition,
        /// What the batch follows.
        follows: LogPosition,
    },
    /// Determinate: a higher epoch (of an owner, or of this stream's puller) was seen; nothing was done.
    #[error("fenced: epoch {held} was seen")]
    Fenced { held: Epoch },
    /// Determinate: the chunk or the adoption does not match what is staged; the connection must start over.
    #[error("staged chunks do not match: {0}")]
    ChunksLost(String),
    /// Determinate: the tablet can never do this (bound to another log, a malformed batch, an unknown table, …).
    #[error("the tablet refuses: {0}")]
    Refused(Problem),
    /// Determinate: a write of a decided transaction is refused where it is to go. It is tried again with the same batch, and
    /// goes through once the cause is mended, or the transaction is skipped because somebody said so.
    #[error("{0}")]
    RefusedWrite(Box<RefusedWrite>),
    /// Determinate: the first copies are refused where they are to go, whichever decisions come with them.
    #[error("the tablet refuses: {0}")]
    RefusedCopies(Problem),
    /// Determinate: a write needs a row that is not here, as those are not that came with a partition or by a wider filter, which
    /// no source sends. A copy of the table has it, whose rows may then be waited for ([`ApplyBatch::awaited`]).
    #[error(
        "the row {key} of table {table} is not here, from which cells of stream {stream} are to be taken that did not change"
    )]
    LacksRow {
        stream: SourceTabletId,
        table: TableId,
        /// The row's key, for people.
        key: String,
    },
    /// Determinate: this stream put a row under a key where another stream's row was, and nothing says which came first.
    /// Nothing more is taken from it while that row is there.
    #[error("key {key} of {table} was written by stream {first} as well")]
    WrittenTwice {
        table: String,
        /// The key, for people.
        key: String,
        /// Whose row was there.
        first: SourceTabletId,
    },
    /// Determinate: the read point lies below what the tablet still keeps apart.
    #[error("the read point {asked} lies below {kept}, the oldest that is kept")]
    TooOld {
        /// What was asked for.
        asked: String,
        /// The oldest that can be asked for.
        kept: String,
    },
    /// It may have happened and it may not; ask again with the same batch, which the marks make harmless.
    #[error("the tablet did not answer: {0}")]
    Indeterminate(Problem),
    /// An I/O error or a failed barrier: final for the process that holds the tablet (rule "failed barrier").
    #[error("the tablet's storage failed: {0}")]
    Poisoned(String),
}

/// A write that a replica refuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedWrite {
    pub transaction: TransactionId,
    /// Where its decision stands.
    pub position: LogPosition,
    /// Table and key of the row; empty where no single row is refused.
    pub key: String,
    pub problem: Problem,
}

impl std::fmt::Display for RefusedWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.problem.fmt(f)
    }
}

/// What a skipped transaction affects.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SkipEffects {
    /// The tables that it wrote to.
    pub tables: Vec<String>,
    /// Later transactions that wrote rows which it wrote.
    pub dependents: Vec<TransactionId>,
}

impl TabletError {
    /// The error of the tablet with this name, as status reports it.
    #[must_use]
    pub fn problem(&self, tablet: &str) -> Problem {
        let tablet = Server::tablet(tablet);
        match self {
            Self::RefusedCopies(problem) => problem.clone(),
            Self::RefusedWrite(write) => write.problem.clone(),
            Self::Refused(problem) if problem.server.is_some() => problem.clone(),
            Self::Indeterminate(problem) if problem.server.is_some() => {
                problem.clone().or_kind(Kind::ReplicaUnavailable)
            }
            Self::Indeterminate(_) => tablet.problem(Kind::ReplicaUnavailable, self.to_string()),
            Self::Refused(problem) => problem.clone().at(&tablet),
            _ => tablet.problem(Kind::Other, self.to_string()),
        }
    }
}

/// One moment of a table, read page by page.
#[async_trait]
pub trait TabletSnapshot: Send {
    /// The next rows, in key order; none once all of them were given.
    async fn next(&mut self) -> Result<Vec<VersionedRow>, TabletError>;
}

/// The log's word on releases (see [`ReleaseId`]).
#[async_trait]
pub trait Releases: Send + Sync {
    /// The last release of a tablet that was decided; everything that was said of it before is durable then.
    ///
    /// # Errors
    /// The log has another owner, or is not reached.
    async fn last(&self, tablet: ReplicaTabletId) -> Result<Option<ReleaseId>, TabletError>;

    /// Decides a release that every server has prepared, and answers once that is durable.
    ///
    /// # Errors
    /// Indeterminate: [`Releases::last`] says what came of it.
    async fn decide(
        &self,
        tablet: ReplicaTabletId,
        release: ReleaseId,
        through: LogPosition,
    ) -> Result<(), TabletError>;
}

/// The leader of one replica tablet. Calls may come from many tasks at once; batches of one stream come one after
/// another, and so do apply batches. A call that its caller drops has happened whole or not at all.
#[async_trait]
pub trait TabletLeader: Send + Sync {
    /// A new owner announces its epoch, *before* it reads what the tablet holds (rule "fencing"). Binds a new tablet to the log; a
    /// tablet that is bound to another refuses.
    async fn announce(&self, log_id: &str, tablet: ReplicaTabletId, owner: Epoch) -> Result<Announced, TabletError>;

    /// A puller of a stream announces its epoch, before each connection, and learns the mark held for its stream. Chunks
    /// that earlier connections staged and nobody adopted are thrown away.
    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamMark, TabletError>;

    /// Stores provisional records; answers once they are durable, with the mark in the same atomic batch.
    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError>;

    /// Stages a chunk. Its writes are filled already.
    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError>;

    /// Throws staged chunks away; none may be there. Need not last: whatever a crash brings back, the next puller's
    /// announcement throws away.
    async fn drop_chunks(&self, drop: DropChunks) -> Result<(), TabletError>;

    /// The row with its unchanged cells filled. Everything that the stream carried before it must be stored here.
    async fn fill(&self, request: FillRequest) -> Result<Row, TabletError>;

    /// Stores rows of a copy; all of them are durable once the last batch is answered. A tablet that has lost some by then
    /// refuses the next batch by what it follows, and the copy begins again. Rows that a sender does not count are durable
    /// when they are answered, because nobody would notice.
    async fn copy_rows(&self, batch: CopyBatch) -> Result<(), TabletError>;

    /// Applies decisions. Idempotent by transaction: a branch that is gone was applied. It may answer that it has heard less than
    /// it was told, and is then told the rest again: a large local transaction takes many calls.
    async fn apply(&self, batch: ApplyBatch) -> Result<Applied, TabletError>;

    /// Reads a page of rows, waiting until the tablet has heard the log up to the read point.
    async fn read(&self, request: ReadRequest) -> Result<ReadPage, TabletError>;

    /// As [`Self::read`], without a history.
    async fn read_packed(&self, request: ReadRequest) -> Result<PackedRows, TabletError> {
        self.read(request).await.map(PackedRows::from)
    }

    /// Stores a provisional record of a local transaction.
    async fn store_local(&self, _batch: LocalBatch) -> Result<(), TabletError> {
        Err(local::no_local_tables())
    }

    /// Reads a table of one's own.
    async fn read_local(&self, _request: LocalRead) -> Result<PackedRows, TabletError> {
        Err(local::no_local_tables())
    }

    /// Collects some versions of the tables of one's own now; answers where to go on, if there are more.
    async fn trim_local(&self, _step: TrimStep) -> Result<(Trimmed, Option<Bytes>), TabletError> {
        Err(local::no_local_tables())
    }

    /// What it applies, as a change stream, if it keeps versions.
    fn change_log(&self) -> Option<Arc<dyn change_log::ChangeLog>> {
        None
    }

    /// Makes everything applied so far durable and says how far that is.
    async fn sync(&self) -> Result<Applied, TabletError>;

    /// What the tablet holds.
    async fn stats(&self) -> Result<TabletStats, TabletError>;

    /// The log that it belongs to; `None` before any owner has announced itself. Changes nothing.
    async fn binding(&self) -> Result<Option<LogBinding>, TabletError> {
        Err(TabletError::Refused("it does not say which log it belongs to".into()))
    }

    /// Gives up the transaction that [`TabletError::RefusedWrite`] named, with the next [`Self::apply`]; answers which of
    /// the transactions decided after it wrote rows that it wrote, as far as they were handed over.
    async fn skip(&self, transaction: TransactionId) -> Result<SkipEffects, TabletError> {
        Err(TabletError::Refused(format!("it refuses no transaction, and {transaction} is not to be skipped").into()))
    }

    /// Where the decisions on its releases are put; told by an owner before it announces itself. A tablet that makes visible
    /// at one place has none.
    fn release_through(&self, _releases: Arc<dyn Releases>) {}

    /// The names of the streams whose transactions it is told in their order; told by an owner before it announces itself. A
    /// tablet whose readers do not ask untorn tells them how far each is.
    fn name_streams(&self, _names: &[(SourceTabletId, String)]) {}

    /// Does what nobody waits for yet, for as long as its owner polls it; whoever drops it loses nothing but that work.
    async fn work_ahead(&self) {
        std::future::pending().await
    }

    /// Opens the table in which its readers look up the sources' positions, once it shows anything. `None` if they ask untorn.
    async fn position_table(&self) -> Option<Result<Box<dyn positions::PositionTable>, String>> {
        None
    }

    /// Whether its readers see the log up to here. Those who bring a read point always do: they wait for it.
    fn shows(&self, _position: LogPosition) -> bool {
        true
    }

    /// Whether it keeps versions, so that [`Self::read`] serves any read point; else it is read by [`Self::freeze`].
    fn keeps_versions(&self) -> bool {
        true
    }

    /// Whether its readers are served anything yet: one that keeps no versions shows nothing before the first cut.
    fn is_shown(&self) -> bool {
        true
    }

    /// Tables whose rows a crash took from its readers: they are to be copied again.
    fn emptied_tables(&self) -> Vec<String> {
        Vec::new()
    }

    /// Waits until these are others, and answers them.
    async fn other_emptied(&self, _known: &[String]) -> Vec<String> {
        std::future::pending().await
    }

    /// Holds one moment of a table at or after a log position, of a tablet that keeps no versions: all of its rows, or those
    /// of some keys.
    async fn freeze(
        &self,
        table: TableSchema,
        at: LogPosition,
        _keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        Err(TabletError::Refused(
            format!("table {} at {at}: it keeps versions, which are read page by page", table.name).into(),
        ))
    }

    /// Its tables, if somebody else defines them: those of a PostgreSQL server.
    fn schema(&self) -> Option<&dyn schema::ReplicaSchema> {
        None
    }
}
