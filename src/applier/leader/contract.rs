//! The transaction leader as pullers see it: in this process, or over gRPC.

use crate::coordinator::{CommitOrder, Noted, Notice, PublishedTable, Report, Spoken, TabletMap, Terms};
use crate::problem::Problem;
use crate::proto::transaction::TransactionRecord;
use crate::record::{
    Column, Epoch, HybridTime, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId, TableId, TableSchema,
    TransactionId,
};
use crate::source::Resume;
use async_trait::async_trait;

/// What a puller learns when it opens its stream.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamOpened {
    /// The log's number of the stream.
    pub stream: SourceTabletId,
    /// The puller epoch, above every one given out for this stream before.
    pub puller: Epoch,
    /// The owner's epoch, which every call to a tablet carries.
    pub owner: Epoch,
    /// The log's id, which tablets are bound to.
    pub log_id: String,
    /// The key → tablet map.
    pub map: TabletMap,
    /// Every stream by name: Commit records name the involved ones.
    pub streams: Vec<(String, SourceTabletId)>,
    /// How the log decides; [`CommitOrder::Atomic`] needs the tablets' conflicts.
    pub commit_order: CommitOrder,
    /// Whether the stream's slot stands already.
    pub slot_stands: bool,
    pub resume: Resume,
    /// What the log says was stored at each tablet: a tablet that holds less has lost acknowledged writes (rule "map in the log").
    pub stored: Vec<(ReplicaTabletId, OpId)>,
}

/// Who takes a stream, and what it finds there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenStreamRequest {
    /// Which process, for people.
    pub puller: String,
    /// The epoch under which it had the stream before: where another took it since and lives, this one is fenced, so that
    /// two who pull one stream do not take it from each other for ever.
    pub held: Option<Epoch>,
    /// The slot that is there before this process has asked for one, or why that cannot be known now. One that the log
    /// never asked for may be another untorn's: it is neither read nor dropped.
    pub found: Result<Option<String>, Problem>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PullerId {
    pub stream: SourceTabletId,
    pub epoch: Epoch,
}

/// A slot that stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreatedSlot {
    /// It carries what commits above this position.
    pub start: OpId,
    /// See [`crate::source::NewSlot::identity`].
    pub identity: String,
    /// What its snapshot holds.
    pub tables: Vec<PublishedTable>,
}

/// A table's copy whose rows are all durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyFinished {
    /// `schema.table`.
    pub table: String,
    /// Where its rows stand.
    pub base: HybridTime,
    /// Transactions whose commit lies at or below this position are in it.
    pub snapshot: OpId,
    /// How many there are.
    pub rows: u64,
}

/// Changes of a table that its source cannot tell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeftOut {
    /// `schema.table`.
    pub table: String,
    /// The end of their transaction; `None` where it is only prepared.
    pub end: Option<OpId>,
    /// Why they cannot be told.
    pub cause: Problem,
    /// A copy is asked for, unless there is one that has them.
    pub asks: bool,
}

/// A report is durable in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reported {
    pub checkpoint: OpId,
    /// What may be acknowledged to the source.
    pub acknowledge: OpId,
}

/// Why a call on the leader did not do what was asked.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum LeaderError {
    /// Determinate: the report does not follow the checkpoint that is held. Open the stream again.
    #[error("the log holds {held}, the report follows {follows}")]
    OutOfOrder {
        held: OpId,
        /// What the report follows.
        follows: OpId,
    },
    /// Determinate: another puller has this stream, or another owner the log.
    #[error("fenced: {0}")]
    Fenced(String),
    /// The report says what cannot be true: the stream stops by name until somebody mends it.
    #[error("{0}")]
    Stop(Problem),
    /// The stream stands still until something outside of it is mended: a replica tablet refuses what it carried, or its
    /// slot is another's. Ask again soon.
    #[error("{0}")]
    Refused(Problem),
    /// The leader cannot be reached, or does not know yet; open the stream again.
    #[error("the transaction leader is unavailable: {0}")]
    Unavailable(String),
}

/// The owner of the transaction records.
#[async_trait]
pub trait TransactionLeader: Send + Sync {
    /// A puller takes a stream. The answer comes once its epoch is durable in the log.
    async fn open_stream(&self, name: &str, request: OpenStreamRequest) -> Result<StreamOpened, LeaderError>;

    /// Reports facts; answers once they are durable in the log with their checkpoint. Reports of one stream are handed
    /// in in order, and several may be on their way: a report is handed in when its future is first polled.
    async fn report(&self, report: Report) -> Result<Reported, LeaderError>;

    /// The catalog: see [`crate::source::Catalog`].
    async fn table(
        &self,
        stream: SourceTabletId,
        name: &str,
        columns: Vec<Column>,
        spoken: Option<Spoken>,
    ) -> Result<TableSchema, LeaderError>;

    /// The stream's slot stands, and these tables are being copied from its snapshot: answers the base of their rows.
    async fn slot(&self, puller: PullerId, slot: CreatedSlot) -> Result<HybridTime, LeaderError>;

    /// What the stream's publication has, read before its server had flushed this position. Answers the tables that may be
    /// copied now.
    async fn published(
        &self,
        puller: PullerId,
        flushed: OpId,
        tables: Vec<PublishedTable>,
    ) -> Result<Vec<String>, LeaderError>;

    /// Copies of these tables begin, from a snapshot that is taken once this has answered the base of their rows.
    async fn copy_begun(&self, puller: PullerId, tables: Vec<String>) -> Result<HybridTime, LeaderError>;

    /// Every row of a table's copy is durable at the replica tablets.
    async fn copied(&self, puller: PullerId, copied: CopyFinished) -> Result<(), LeaderError>;

    /// Whether changes may be left out, because a copy that was asked for has them; see [`crate::source::Catalog::leave_out`].
    async fn leave_out(&self, _puller: PullerId, left_out: LeftOut) -> Result<(), LeaderError> {
        Err(LeaderError::Stop(left_out.cause))
    }

    /// A replica tablet lacks a row that the stream changes: its table is copied again, once the answer is here.
    async fn lacks_row(&self, _stream: SourceTabletId, table: TableId) -> Result<(), LeaderError> {
        Err(LeaderError::Stop(
            format!("a row of table {table} is missing, and this transaction leader has no copies made").into(),
        ))
    }

    /// What a CDC service said beside its records; answers once the log has it.
    async fn notify(&self, _puller: PullerId, _notice: Notice) -> Result<Noted, LeaderError> {
        Err(LeaderError::Stop("this transaction leader takes only records of a CDC service".into()))
    }

    /// The stream runs, or why it does not: what `status` and `explain` show. The answer is what the leader wants of it;
    /// [`LeaderError::Refused`] where the stream must stand still.
    async fn stream_state(
        &self,
        stream: SourceTabletId,
        puller: Epoch,
        state: StreamState,
    ) -> Result<Directives, LeaderError>;

    /// The transaction record; `None` when the log never heard of it or has forgotten it.
    async fn transaction_record(&self, transaction: TransactionId) -> Result<Option<TransactionRecord>, LeaderError>;
}

/// What the leader wants of a stream's puller.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directives {
    /// Pull no more for now: the stream runs too far ahead of this replica tablet or stream (rule "bounded").
    pub pause_for: Option<String>,
    /// Ask the source whether it knows these transactions as running, and report what it does not know (rule "aborts are facts").
    pub check_running: Vec<SourceTransactionId>,
    pub terms: Terms,
}

/// What a stream's puller is doing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum StreamState {
    /// Set by the leader before a puller comes; waited for by readiness.
    #[default]
    NotPolled,
    /// Set by the copier while tables are copied and records come.
    Copying {
        rows: u64,
        /// Rows in all, where known.
        total: Option<u64>,
    },
    /// Set by the puller while records come.
    Running,
    /// Set by the puller while it tries to connect again.
    Waiting { cause: Problem },
    /// Set by the puller while a replica tablet does not take its writes, or while it runs too far ahead.
    BackPressure {
        /// The name of the replica tablet, or of the stream that is behind.
        tablet: String,
    },
    /// Set by the puller when somebody must mend it; it stays so until then.
    Stopped { cause: Problem },
}
