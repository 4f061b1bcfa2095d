//! The commands and queries that this process's transaction leader accepts.
//!
//! One task owns the coordinator (see `leader_task`). All other tasks reach it by sending a
//! `LeaderCommand` through a `LeaderHandle`. A command that needs an answer carries a channel for
//! the reply, which is usually sent only once the command's effect is durable.

use crate::local::LocalCommand;
use crate::pace::SharedPace;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use untorn_api::leader::{
    CopyFinished, CreatedSlot, Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId,
    Reported, StreamOpened, StreamState,
};
use untorn_core::coordinator::CopiedRelation;
use untorn_core::coordinator::{
    Applied, Coordinator, Fence, JointCommitId, MissingRow, Notice, NoticeResult, Promise,
    PublishedTable, RelationInfo, Report, SkipResult,
};
use untorn_core::problem::Problem;
use untorn_core::record::{
    Column, Epoch, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId,
    SourceTransactionId, TableId, TableSchema, TransactionId,
};

/// A change to the coordinator. It returns a `Promise` with the function that sends the reply, and
/// the log position that must be durable before that function is called.
type Update =
    Box<dyn FnOnce(&mut Coordinator, HybridTime) -> Promise<Box<dyn FnOnce() + Send>> + Send>;

/// The channel for a command's reply.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, LeaderError>>;

/// The stream and the name of each table that will be copied, or the coordinator's refusal.
pub(crate) type RecopyResult = Result<Vec<(String, String)>, String>;

/// A read-only query on the coordinator.
pub(crate) type Query = Box<dyn FnOnce(&Coordinator, HybridTime) + Send>;

/// A handle to this process's transaction leader. It implements
/// [`untorn_api::leader::TransactionLeader`].
#[derive(Clone)]
pub struct LeaderHandle {
    commands: mpsc::Sender<LeaderCommand>,
    pub(crate) pace: Arc<SharedPace>,
}

/// An input of the leader's task.
pub(crate) enum LeaderCommand {
    /// Gives a puller ownership of a stream.
    OpenStream { name: String, request: OpenStreamRequest, reply: Reply<StreamOpened> },
    /// Reports a run that the replica tablets have stored.
    Report { report: Report, reply: Reply<Reported> },
    /// Requests the schema of a table with these columns.
    Table {
        stream: SourceTabletId,
        name: String,
        columns: Vec<Column>,
        /// What the stream says about the table, such as its OID. `None` for a copy.
        by: DescribedBy,
        reply: Reply<TableSchema>,
    },
    /// Records a stream's new slot, or a new identity of its server.
    Slot { puller: PullerId, slot: CreatedSlot, reply: Reply<HybridTime> },
    /// Reports a stream's published tables. The reply lists those that may be copied now.
    Published {
        puller: PullerId,
        flushed: OpId,
        tables: Vec<PublishedTable>,
        /// See [`untorn_core::coordinator::PullerTables::is_newest`].
        is_newest: bool,
        reply: Reply<Vec<String>>,
    },
    /// Begins copies of these tables. The reply is the base time of their rows.
    CopyStarted { puller: PullerId, tables: Vec<String>, reply: Reply<HybridTime> },
    /// Reports that a table's copy is durable.
    Copied { puller: PullerId, copied: CopyFinished, reply: Reply<()> },
    /// Asks to omit changes that a copy will contain.
    LeaveOut { puller: PullerId, left_out: LeftOut, reply: Reply<()> },
    /// A replica tablet lacks a row that the stream changes.
    LacksRow { stream: SourceTabletId, table: TableId, reply: Reply<MissingRow> },
    /// Passes on a CDC service's notice.
    Notify { puller: PullerId, notice: Notice, reply: Reply<NoticeResult> },
    /// Skips a CDC service's transaction for an operator.
    Skip { transaction: String, reply: Reply<Option<SkipResult>> },
    /// Modifies the coordinator. The reply is sent once the change is durable.
    Update(Update),
    /// Requests new copies of a stream's tables, of a table, or of a table part.
    Recopy {
        stream: Option<String>,
        table: Option<String>,
        /// Why untorn itself needs the copies. It is `None` if an operator has asked for them.
        reason: Option<&'static str>,
        reply: Reply<RecopyResult>,
    },
    /// A puller's heartbeat.
    State { stream: SourceTabletId, puller: Epoch, state: StreamState, reply: Reply<Directives> },
    /// The result of reading the start fence, or `None` if that failed.
    Fence(Option<Fence>),
    /// These transactions are no longer prepared, and their records precede `position`.
    FenceResolved {
        stream: SourceTabletId,
        transactions: Vec<SourceTransactionId>,
        /// The server's flush position, read after its prepared transactions.
        position: OpId,
    },
    /// The result of a discovery round, without positions if it failed.
    Round {
        /// The end of the transaction log before the first server was queried.
        started_after: LogPosition,
        /// Each server's flush position.
        positions: Option<Vec<(SourceTabletId, OpId)>>,
    },
    /// Reports a replica tablet's progress.
    Applied { tablet: ReplicaTabletId, applied: Applied },
    /// Reports that a replica tablet refuses a decision.
    Refused {
        tablet: ReplicaTabletId,
        position: LogPosition,
        transaction: Option<TransactionId>,
        cause: Problem,
    },
    /// Every server of a replica tablet has prepared a joint commit.
    Prepared {
        tablet: ReplicaTabletId,
        joint_commit: JointCommitId,
        through: LogPosition,
        reply: Reply<()>,
    },
    /// Requests the last joint commit that the transaction log has decided for a replica tablet.
    LastJointCommit { tablet: ReplicaTabletId, reply: Reply<Option<JointCommitId>> },
    /// A command that concerns local tables.
    Local(LocalCommand),
    /// Reads the coordinator's state, without waiting for the transaction log.
    Query(Query),
    /// Starts or stops retaining finished transactions for a backup cut.
    RetainFinished(bool),
    /// Replies once all earlier commands are durable and their outputs are dispatched.
    Flush { reply: oneshot::Sender<()> },
    /// Appends any pending entry, then exits.
    Stop,
}

impl LeaderHandle {
    pub(crate) fn new(commands: mpsc::Sender<LeaderCommand>, pace: Arc<SharedPace>) -> Self {
        Self { commands, pace }
    }

    /// Sends a command. If the leader has exited, the command is dropped.
    pub(crate) async fn send(&self, input: LeaderCommand) {
        self.commands.send(input).await.ok();
    }

    /// Sends a command without waiting. It is dropped if the leader's queue is full.
    pub(crate) fn try_send(&self, input: LeaderCommand) {
        self.commands.try_send(input).ok();
    }

    /// Reports a replica tablet's progress.
    pub(crate) async fn report_applied(&self, tablet: ReplicaTabletId, applied: Applied) {
        self.send(LeaderCommand::Applied { tablet, applied }).await;
    }

    /// Reports that a replica tablet refuses the decisions of an entry, or one specific transaction
    /// if that is known.
    pub(crate) async fn report_refused(
        &self,
        tablet: ReplicaTabletId,
        position: LogPosition,
        transaction: Option<TransactionId>,
        cause: Problem,
    ) {
        self.send(LeaderCommand::Refused { tablet, position, transaction, cause }).await;
    }

    /// Modifies the coordinator between two commands, and returns the result once the change is
    /// durable.
    pub(crate) async fn update<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Coordinator, HybridTime) -> Promise<T> + Send + 'static,
    ) -> Result<T, LeaderError> {
        self.request(|reply| {
            LeaderCommand::Update(Box::new(move |coordinator, now| {
                let Promise { after, value } = update(coordinator, now);
                Promise {
                    after,
                    value: Box::new(move || {
                        reply.send(Ok(value)).ok();
                    }),
                }
            }))
        })
        .await
    }

    /// Runs a query on the coordinator between two commands.
    ///
    /// # Errors
    /// The leader has exited.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator, HybridTime) -> T + Send + 'static,
    ) -> Result<T, LeaderError> {
        let (reply, response) = oneshot::channel();
        self.send(LeaderCommand::Query(Box::new(move |coordinator, now| {
            reply.send(query(coordinator, now)).ok();
        })))
        .await;
        response.await.map_err(|_| leader_exited())
    }

    /// Waits until all earlier commands are durable and their outputs are dispatched.
    pub(crate) async fn flush(&self) {
        let (reply, response) = oneshot::channel();
        self.send(LeaderCommand::Flush { reply }).await;
        response.await.ok();
    }

    /// Sends the command that `input` builds around a reply channel, and waits for the reply.
    pub(crate) async fn request<T>(
        &self,
        input: impl FnOnce(Reply<T>) -> LeaderCommand,
    ) -> Result<T, LeaderError> {
        let (reply, response) = oneshot::channel();
        self.send(input(reply)).await;

        // A leader that exits drops the channel. The command may still have taken effect.
        response.await.unwrap_or_else(|_| Err(leader_exited()))
    }
}

fn leader_exited() -> LeaderError {
    LeaderError::Unavailable("it has exited".into())
}

/// Who is about to send a table's rows, and what it knows about the table besides its columns.
pub(crate) enum DescribedBy {
    Stream(RelationInfo),
    Copy(Option<CopiedRelation>),
}
