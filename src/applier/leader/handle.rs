//! What the transaction leader of this process is told and asked.

use super::contract::{
    CopyFinished, CreatedSlot, Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId, Reported, StreamOpened,
    StreamState,
};
use crate::applier::local::LocalCommand;
use crate::coordinator::Promise;
use crate::coordinator::{
    Applied, Coordinator, Fence, GivenUp, Noted, Notice, PublishedTable, ReleaseId, Report, Spoken,
};
use crate::problem::Problem;
use crate::record::{
    Column, Epoch, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId, TableId,
    TableSchema, TransactionId,
};
use tokio::sync::{mpsc, oneshot};

/// Changes the machine, and promises a function that sends the reply.
type Update = Box<dyn FnOnce(&mut Coordinator, HybridTime) -> Promise<Box<dyn FnOnce() + Send>> + Send>;

/// Where an answer goes.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, LeaderError>>;

/// A question to the machine.
pub(crate) type Query = Box<dyn FnOnce(&Coordinator, HybridTime) + Send>;

/// The way to the transaction leader of this process. It is a [`crate::applier::leader::TransactionLeader`].
#[derive(Clone)]
pub struct LeaderHandle(pub(crate) mpsc::Sender<LeaderCommand>);

/// What the leader is told or asked.
pub(crate) enum LeaderCommand {
    OpenStream {
        name: String,
        request: OpenStreamRequest,
        reply: Reply<StreamOpened>,
    },
    Report {
        report: Report,
        reply: Reply<Reported>,
    },
    Table {
        name: String,
        columns: Vec<Column>,
        spoken: Option<(SourceTabletId, Spoken)>,
        reply: Reply<TableSchema>,
    },
    Slot {
        puller: PullerId,
        slot: CreatedSlot,
        reply: Reply<HybridTime>,
    },
    Published {
        puller: PullerId,
        flushed: OpId,
        tables: Vec<PublishedTable>,
        reply: Reply<Vec<String>>,
    },
    CopyBegun {
        puller: PullerId,
        tables: Vec<String>,
        reply: Reply<HybridTime>,
    },
    Copied {
        puller: PullerId,
        copied: CopyFinished,
        reply: Reply<()>,
    },
    LeaveOut {
        puller: PullerId,
        left_out: LeftOut,
        reply: Reply<()>,
    },
    /// A replica tablet lacks a row that the stream changes. Answered with where the log says that the table is copied again.
    LacksRow {
        stream: SourceTabletId,
        table: TableId,
        reply: Reply<LogPosition>,
    },
    Notify {
        puller: PullerId,
        notice: Notice,
        reply: Reply<Noted>,
    },
    GiveUp {
        transaction: String,
        reply: Reply<Option<GivenUp>>,
    },
    /// Changes the machine. The answer is sent once that is durable.
    Update(Update),
    /// Answered with the tables asked for, by stream and name, or why there are none.
    Recopy {
        stream: Option<String>,
        table: Option<String>,
        reply: Reply<Result<Vec<(String, String)>, String>>,
    },
    State {
        stream: SourceTabletId,
        puller: Epoch,
        state: StreamState,
        reply: Reply<Directives>,
    },
    Fence(Option<Fence>),
    FenceResolved {
        stream: SourceTabletId,
        transactions: Vec<SourceTransactionId>,
        position: OpId,
    },
    Round {
        begun_after: LogPosition,
        positions: Option<Vec<(SourceTabletId, OpId)>>,
    },
    Applied {
        tablet: ReplicaTabletId,
        applied: Applied,
    },
    Refused {
        tablet: ReplicaTabletId,
        position: LogPosition,
        transaction: Option<TransactionId>,
        cause: Problem,
    },
    /// Every server of a replica tablet has prepared a release.
    Prepared {
        tablet: ReplicaTabletId,
        release: ReleaseId,
        through: LogPosition,
        reply: Reply<()>,
    },
    LastRelease {
        tablet: ReplicaTabletId,
        reply: Reply<Option<ReleaseId>>,
    },
    Local(LocalCommand),
    Query(Query),
    /// A cut for backups begins, or is over.
    KeepForgotten(bool),
    /// Answered once everything said before is durable and its outputs are handed over.
    Settle {
        reply: oneshot::Sender<()>,
    },
    /// Append what there is to say, then end.
    Stop,
}

impl LeaderHandle {
    pub(crate) fn new(sender: mpsc::Sender<LeaderCommand>) -> Self {
        Self(sender)
    }

    /// Hands an input over. One that comes after the leader's end is lost, as everything then is.
    pub(crate) async fn send(&self, input: LeaderCommand) {
        self.0.send(input).await.ok();
    }

    /// Tells how far a replica tablet is.
    pub(crate) async fn applied(&self, tablet: ReplicaTabletId, applied: Applied) {
        self.send(LeaderCommand::Applied { tablet, applied }).await;
    }

    /// Tells that a replica tablet refuses the decisions of an entry, or one of them where it is known which.
    pub(crate) async fn refused(
        &self,
        tablet: ReplicaTabletId,
        position: LogPosition,
        transaction: Option<TransactionId>,
        cause: Problem,
    ) {
        self.send(LeaderCommand::Refused { tablet, position, transaction, cause }).await;
    }

    /// Changes the machine between two commands, and returns the answer once the change is durable.
    pub(crate) async fn update<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Coordinator, HybridTime) -> Promise<T> + Send + 'static,
    ) -> Result<T, LeaderError> {
        self.ask(|reply| {
            LeaderCommand::Update(Box::new(move |coordinator, now| {
                let Promise { after, value } = update(coordinator, now);
                Promise { after, value: Box::new(move || drop(reply.send(Ok(value)))) }
            }))
        })
        .await
    }

    /// Asks the machine, between two commands.
    ///
    /// # Errors
    /// The leader has ended.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator, HybridTime) -> T + Send + 'static,
    ) -> Result<T, LeaderError> {
        let (reply, answer) = oneshot::channel();
        self.send(LeaderCommand::Query(Box::new(move |coordinator, now| {
            reply.send(query(coordinator, now)).ok();
        })))
        .await;
        answer.await.map_err(|_| ended())
    }

    /// Waits until everything that was said before is durable, and its outputs have been handed over.
    pub(crate) async fn settle(&self) {
        let (reply, answer) = oneshot::channel();
        self.send(LeaderCommand::Settle { reply }).await;
        answer.await.ok();
    }

    /// Hands an input over and waits for its answer.
    pub(crate) async fn ask<T>(&self, input: impl FnOnce(Reply<T>) -> LeaderCommand) -> Result<T, LeaderError> {
        let (reply, answer) = oneshot::channel();
        self.send(input(reply)).await;
        answer.await.unwrap_or_else(|_| Err(ended()))
    }
}

fn ended() -> LeaderError {
    LeaderError::Unavailable("it has ended".into())
}
