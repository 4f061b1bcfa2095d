//! The entries of the transaction log: facts and decisions, IDs, counts, tablets and times, but
//! never rows.
//!
//! The state is a pure function of the entries' items, applied in order
//! ([`crate::coordinator::State`]). An item's meaning must depend only on that state: not on a
//! clock, and not on the process that applies it.

use super::{CdcItem, GuessItem, HoldItem, IncidentItem, LocalItem, PartNote, RemovalItem, Report};
use crate::coordinator::released::ReleasedItem;
use crate::coordinator::tables::{PublishedTable, TableItem};
use crate::record::codec::{self, CodecError};
use crate::record::{
    Column, Epoch, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId,
    SourceTransactionId, TableId, TransactionId,
};
use serde::{Deserialize, Serialize};

/// The version byte of entries. Increase it when an older build could misread what is written.
pub const FORMAT_VERSION: u8 = 4;

/// A difference between clocks that is so large that their times prove nothing.
pub const CLOCKS_UNRELATED: u64 = u64::MAX;

/// How a transaction ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The transaction becomes visible at this hybrid time.
    Commit(HybridTime),
    Abort,
}

/// The assignment of keys to replica tablets: tablet `i` of `n` stores the keys whose 64-bit hash
/// falls in the `i`th of `n` equal ranges, or an explicit key range if the configuration specifies
/// one.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default, Serialize, Deserialize)]
pub struct TabletMap {
    /// Incremented with every change; 0 is the empty map.
    pub version: u64,
    /// The tablets in order, with their names.
    pub tablets: Vec<MappedTablet>,
}

impl TabletMap {
    /// Returns a tablet's name in the configuration.
    #[must_use]
    pub fn name(&self, tablet: ReplicaTabletId) -> &str {
        self.tablets.iter().find(|t| t.id == tablet).map_or("?", |t| &t.name)
    }
}

/// One tablet of the map.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct MappedTablet {
    pub id: ReplicaTabletId,
    /// Its name in the configuration.
    pub name: String,
    /// The tablet's first key, if the map is partitioned by key range. `None` for all tablets means
    /// hash partitioning.
    pub from_key: Option<Vec<u8>>,
}

/// How transactions of this log are decided. Fixed by the log's first entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default, Serialize, Deserialize)]
pub enum CommitOrder {
    /// The source has a common clock: a transaction is decided when its gate opens, at the source's
    /// commit time.
    #[default]
    CommonClock,
    /// No common clock: the largest consistent cut is decided, repeatedly.
    Ordered,
    /// No common clock: a transaction is decided when its gate opens; two writes of one key are
    /// never reordered.
    Atomic,
}

/// A start fence: nothing from a stream becomes visible before the stream has passed its part of
/// the fence.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// Each stream's flush position, read after the last slot was created and before `prepared` was
    /// read. A branch that ends at or before this position had already ended, so it is a different
    /// use of its ID.
    pub before: Vec<(SourceTabletId, OpId)>,
    /// The branches that were prepared on each server at that time, by the transaction IDs that its
    /// stream uses.
    pub prepared: Vec<(SourceTabletId, SourceTransactionId)>,
    /// Each stream's flush position, read after `prepared`.
    pub positions: Vec<(SourceTabletId, OpId)>,
}

impl Fence {
    /// Returns the stream's flush position from before the prepared transactions were listed.
    #[must_use]
    pub fn before_of(&self, stream: SourceTabletId) -> OpId {
        self.before.iter().find(|(s, _)| *s == stream).map_or(OpId::ZERO, |(_, at)| *at)
    }
}

/// One item of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum Item {
    /// A new owner acquired the log. The first item of that owner's first entry.
    Opened {
        epoch: Epoch,
        owner: String,
        /// Always [`CLOCKS_UNRELATED`], except in entries of untorn 0.5 and earlier. Their replay
        /// needs the difference that they assumed between the source servers' clocks.
        clock_skew_micros: u64,
    },
    /// The first item of a log: sets how transactions are decided.
    Created {
        /// `untorn log` prints this field's name, which matches the configuration key
        /// `replica.release`.
        release: CommitOrder,
    },
    /// The key → tablet map from this item on.
    Map(TabletMap),
    /// A stream was added. Its ID is the number of streams that the log had before.
    StreamJoined {
        stream: SourceTabletId,
        /// Its name in the configuration.
        name: String,
        /// The stream's initial safe time; never before the replica's safe time.
        at: HybridTime,
    },
    /// A stream left permanently (`source drop`, or the parent of a split).
    StreamLeft { stream: SourceTabletId },
    /// A puller opened a stream; lower epochs are rejected from this item on.
    PullerOpened { stream: SourceTabletId, epoch: Epoch },
    /// A table, or a new version of its columns.
    Table {
        table: TableId,
        /// `schema.table`.
        name: String,
        /// The version of the columns.
        version: u32,
        columns: Vec<Column>,
    },
    /// The stream's slot exists: it carries every transaction that commits after `start`.
    Slot {
        stream: SourceTabletId,
        start: OpId,
        /// Distinguishes this server from a replacement (PostgreSQL's system identifier), for
        /// `check`.
        identity: String,
    },
    /// The initial copy of a table from a stream's server.
    Copy {
        stream: SourceTabletId,
        /// `schema.table`.
        table: String,
        /// The progress of the copy.
        state: CopyState,
    },
    /// A start fence was taken.
    Fence(Fence),
    /// These transactions from the fence's list are no longer in `pg_prepared_xacts`. They are
    /// resolved once the stream has passed `position`, even if they never appeared in it (a
    /// prepared transaction without changes does not).
    FenceResolved {
        stream: SourceTabletId,
        transactions: Vec<SourceTransactionId>,
        /// A flush position read after they had disappeared.
        position: OpId,
    },
    /// The positions of all servers, read after everything in the log up to and including
    /// `begun_after` had happened.
    Round {
        /// The log position that was durable when the round started.
        begun_after: LogPosition,
        /// The flush position of each stream's server.
        positions: Vec<(SourceTabletId, OpId)>,
    },
    /// A puller's facts, and its stream's new checkpoint.
    Report(Report),
    /// The decision on a transaction. The first decision wins; a decision on a transaction that is
    /// not open has no effect.
    Decision { transaction: TransactionId, outcome: Outcome },
    /// A replica tablet has durably applied every decision up to and including this position.
    Applied { tablet: ReplicaTabletId, through: LogPosition },
    /// Reads at this time are complete at any tablet that has applied the log up to this entry.
    SafeTime {
        /// The safe time, which never decreases.
        time: HybridTime,
    },
    /// A copy of a table is requested while the stream is running.
    CopyAsked {
        stream: SourceTabletId,
        /// `schema.table`.
        table: String,
        /// The copy may start once every transaction that committed in the stream at or before this
        /// position is decided.
        after: OpId,
    },
    /// The server's description of a table in the stream's publication, from this item on.
    Published { stream: SourceTabletId, table: PublishedTable },
    /// The relation and column version under which the stream sends a table's changes, from this
    /// item on.
    Spoken {
        stream: SourceTabletId,
        /// `schema.table`.
        table: String,
        /// The relation's OID, which distinguishes it from another table of the same name.
        relation: u32,
        /// The version of the columns.
        version: u32,
    },
    /// From this entry and time on, this stream's rows of the table are hidden until a copy becomes
    /// visible.
    CopyHidden {
        stream: SourceTabletId,
        /// `schema.table`.
        table: String,
        time: HybridTime,
        /// Whether the table left the publication. If so, its state is removed.
        gone: bool,
    },
    /// From this entry and time on, the rows of the copy with this base are visible, as are the
    /// stream's writes after the base.
    CopyShown {
        stream: SourceTabletId,
        /// `schema.table`.
        table: String,
        /// The hybrid time assigned to the copied rows.
        base: HybridTime,
        time: HybridTime,
    },
    /// The stream's tables are copied, so discovery rounds include its server from this item on.
    StreamCounted { stream: SourceTabletId },
    /// The start fence for joining streams.
    JoinFence {
        streams: Vec<SourceTabletId>,
        /// The fence, over all servers.
        fence: Fence,
    },
    /// The stream has joined: its tables are visible from this entry and time on.
    StreamShown { stream: SourceTabletId, time: HybridTime },
    /// Every server of a multi-server replica tablet has prepared this joint commit, so it will be
    /// committed on all of them.
    Released {
        tablet: ReplicaTabletId,
        release: JointCommitId,
        /// The joint commit makes the decisions up to and including this position visible.
        through: LogPosition,
    },
    /// [`TableItem::Scope`], with the text that untorn stored up to 0.4. It is only read.
    Scoped { stream: SourceTabletId, table: String, scope: String },
    /// An item about a CDC service.
    Cdc(CdcItem),
    /// The decision to commit transactions that wait for each other. The replica applies them as
    /// one, under the first one's ID.
    CommittedTogether { transactions: Vec<TransactionId>, time: HybridTime },
    /// Marked transactions are numbered in order of first arrival. Those up to this number stop
    /// waiting for missing parts.
    PartsGivenUp { upto: u64 },
    /// An item about local tables.
    Local(LocalItem),
    /// A problem that must outlive a restart was found or closed.
    Incident(IncidentItem),
    /// Every source now has this version of a table's columns, even if no stream has sent a change
    /// under it yet.
    CurrentColumns { table: TableId, version: u32 },
    /// An item about holding readers at a consistent point.
    Hold(HoldItem),
    /// An item about removed source servers and their rows.
    Removal(RemovalItem),
    /// All branches of a transaction are known, although no round has shown that.
    Discovered(TransactionId),
    /// An item about a migration, in the format of untorn 0.3. It is only read.
    Binding(ReleasedItem),
    /// An item about a migration.
    Tables(TableItem),
    /// Replaces the note of a stream's part of a table.
    PartNoted { stream: SourceTabletId, table: String, note: PartNote },
    /// An item about transactions whose parts can only be guessed.
    Guess(GuessItem),
}

/// Identifies a joint commit: what the servers of one replica tablet commit together. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub struct JointCommitId {
    /// The epoch of the owner that prepares it.
    pub epoch: Epoch,
    /// The owner's attempt counter, starting at 1.
    pub number: u64,
}

/// The progress of one table's initial copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum CopyState {
    /// Requested. Set by the leader when it learns of a table without a copy; the copier waits for
    /// this state.
    Pending,
    /// Set when the copier starts an attempt; rows of earlier attempts are ignored. A copier that
    /// finds this state does not wait, but resumes that attempt or starts a new one.
    Running {
        /// The hybrid time assigned to the copied rows: after every time that was in the log when
        /// it was chosen.
        base: HybridTime,
        /// Transactions that committed at or before this position are in the copy; zero until the
        /// snapshot is taken.
        snapshot: OpId,
    },
    /// Set by the copier when every row is durable. The copy then waits to be made visible.
    Done {
        /// The base of the attempt that finished.
        base: HybridTime,
        /// Transactions that committed at or before this position are in the copy.
        snapshot: OpId,
        /// The number of rows copied.
        rows: u64,
    },
}

/// One append to the log.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default, Serialize, Deserialize)]
pub struct Entry {
    /// The epoch of the owner that wrote the entry (rule "fencing").
    pub epoch: Epoch,
    /// The position at which the entry must be stored. In a total-order log, replay accepts it only
    /// at that position.
    pub position: LogPosition,
    /// The owner's clock when it started the entry: the state's only source of time.
    pub time: HybridTime,
    /// The items, in order.
    pub items: Vec<Item>,
}

impl Entry {
    /// Encodes the entry for the log.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(FORMAT_VERSION, self)
    }

    /// Decodes an entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(FORMAT_VERSION, bytes)
    }
}
