//! The transaction leader's queries to the source servers, called *probes*. The coordinator does no
//! I/O, so it requests them as outputs, and receives their results as commands.
//!
//! A *discovery round* reads every server's flush position. Once all streams have passed those
//! positions, every branch of the transactions that committed before the round has arrived.
//!
//! The *start fence* lists the transactions that were prepared while the slots were being created.
//! Nothing becomes visible until they have ended.
//!
//! A *nudge* writes an empty message to a server's WAL, so that a quiet stream reaches a position
//! that the coordinator waits for.

use crate::leader::{LeaderCommand, LeaderHandle};
use crate::pull::{StreamContext, probe_source, with_probe_timeout};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use untorn_core::coordinator::{Coordinator, Fence, Output};
use untorn_core::record::{LogPosition, OpId, SourceTabletId, SourceTransactionId};

/// Runs probes in the background. The coordinator requests one round and one fence at a time, so
/// few run concurrently.
pub(crate) struct Probes {
    streams: Vec<Arc<StreamContext>>,
    /// Where the results are sent.
    inputs: LeaderHandle,
    running: JoinSet<()>,
    /// The earliest time for the next discovery round.
    next_round_at: Instant,
    /// The task of each stream's last nudge. No other nudge starts while it runs, because the
    /// coordinator may request them faster than a distant server answers.
    nudges: BTreeMap<SourceTabletId, AbortHandle>,
}

impl Probes {
    pub(crate) fn new(streams: Vec<Arc<StreamContext>>, inputs: LeaderHandle) -> Self {
        Self {
            streams,
            inputs,
            running: JoinSet::new(),
            next_round_at: Instant::now(),
            nudges: BTreeMap::new(),
        }
    }

    /// Starts the probe that `output` requests, without waiting for it.
    pub(crate) fn run(&mut self, output: Output, coordinator: &Coordinator) {
        // A `JoinSet` keeps finished tasks until they are joined.
        while self.running.try_join_next().is_some() {}

        let inputs = self.inputs.clone();
        match output {
            Output::TakeRound { begun_after, streams } => {
                let due_at = self.next_round_at.max(Instant::now());
                self.next_round_at = due_at + coordinator.discovery_interval();
                let streams = self.prepare(&streams, coordinator);
                self.running.spawn(take_round(streams, inputs, begun_after, due_at));
            }
            Output::TakeFence { streams } => {
                let streams = self.prepare(&streams, coordinator);
                self.running.spawn(take_fence(streams, inputs));
            }
            Output::CheckPrepared { stream, transactions } => {
                let streams = self.prepare(&[stream], coordinator);
                self.running.spawn(check_prepared(streams, inputs, stream, transactions));
            }
            Output::Nudge { stream } => {
                if self.nudges.get(&stream).is_none_or(AbortHandle::is_finished) {
                    let streams = self.prepare(&[stream], coordinator);
                    let task = self.running.spawn(nudge(streams, stream));
                    self.nudges.insert(stream, task);
                }
            }
            // These are not probes. The leader's task handles them itself.
            Output::Apply { .. } | Output::CheckRunning { .. } => {}
        }
    }

    /// Finds the sources of these streams, and tells each which server to expect.
    fn prepare(&self, ids: &[SourceTabletId], coordinator: &Coordinator) -> Streams {
        let mut streams = Streams::new();
        for &id in ids {
            let Some(record) = coordinator.state().stream(id) else { continue };

            // Streams are matched by name, because a stream that rejoins gets a new ID.
            let context = self.streams.iter().find(|context| context.name == record.name);
            let Some(context) = context else { continue };

            // The identity comes from the transaction log, because this process may never have
            // opened the stream: another process may pull it.
            context.source.set_expected_identity(&record.identity);
            let head = coordinator.head(&context.name).unwrap_or_default();
            streams.insert(id, Probed { context: Arc::clone(context), head });
        }
        streams
    }
}

/// The streams to probe, limited to those that this process has a source for.
type Streams = BTreeMap<SourceTabletId, Probed>;

struct Probed {
    context: Arc<StreamContext>,
    /// The position that the stream had reached before the probe began.
    head: OpId,
}

/// Reads every server's flush position concurrently. Sources with a common clock have none.
/// Returns `None` if a server does not respond, or has gone back in time.
async fn flushed(streams: &Streams) -> Option<Vec<(SourceTabletId, OpId)>> {
    let requests = streams.iter().map(|(&stream, Probed { context, head })| async move {
        let position = probe_source(context, "flush position", context.source.flushed()).await?;

        // A flush position before the stream's position means that the server has gone back in
        // time. Using it would suggest that the stream has already passed the server's new
        // branches.
        let is_rewound = position.is_some_and(|flushed| flushed.term < head.term);
        if is_rewound {
            return None;
        }
        Some(position.map(|position| (stream, position)))
    });
    let results: Option<Vec<_>> = join_all(requests).await.into_iter().collect();
    Some(results?.into_iter().flatten().collect())
}

/// Takes a discovery round, no earlier than `due_at`.
async fn take_round(
    streams: Streams,
    inputs: LeaderHandle,
    mut started_after: LogPosition,
    due_at: Instant,
) {
    if Instant::now() < due_at {
        sleep_until(due_at).await;

        // No server has been asked yet, so the round can also cover the commits that arrived during
        // the delay.
        let Ok(position) = inputs.update(|coordinator, _| coordinator.begin_delayed_round()).await
        else {
            return;
        };
        started_after = position;
    }
    let positions = flushed(&streams).await;
    inputs.send(LeaderCommand::Round { started_after, positions }).await;
}

async fn take_fence(streams: Streams, inputs: LeaderHandle) {
    let fence = fence(&streams).await;
    inputs.send(LeaderCommand::Fence(fence)).await;
}

/// Reads the prepared transactions of *every* server between two readings of every server's
/// position.
///
/// Returns `None` if any query fails. The first reading lets the coordinator recognize earlier uses
/// of a prepared transaction's ID.
async fn fence(streams: &Streams) -> Option<Fence> {
    let before = flushed(streams).await?;
    let requests = streams.iter().map(|(&stream, Probed { context, .. })| async move {
        let prepared =
            probe_source(context, "prepared transactions", context.source.prepared()).await?;
        Some(prepared.into_iter().map(move |prepared| (stream, prepared.transaction)))
    });
    let prepared: Option<Vec<_>> = join_all(requests).await.into_iter().collect();
    let prepared = prepared?.into_iter().flatten().collect();
    Some(Fence { before, prepared, positions: flushed(streams).await? })
}

/// Tells the leader which of these transactions are no longer prepared on a stream's server.
async fn check_prepared(
    streams: Streams,
    inputs: LeaderHandle,
    stream: SourceTabletId,
    transactions: Vec<SourceTransactionId>,
) {
    let Some(Probed { context, .. }) = streams.get(&stream) else { return };
    let request = async {
        let prepared =
            probe_source(context, "prepared transactions", context.source.prepared()).await?;
        let is_resolved =
            |t: &SourceTransactionId| !prepared.iter().any(|prepared| prepared.transaction == *t);
        let resolved: Vec<_> = transactions.into_iter().filter(is_resolved).collect();

        // The position is read after the transactions were resolved, so all their records are
        // before it.
        let mut positions = flushed(&streams).await?;
        let position = positions.pop().map_or(OpId::ZERO, |(_, position)| position);
        Some((resolved, position))
    };

    // An empty result must be sent too, so that the coordinator asks again.
    let (transactions, position) = request.await.unwrap_or((Vec::new(), OpId::ZERO));
    inputs.send(LeaderCommand::FenceResolved { stream, transactions, position }).await;
}

/// Nudges a stream. Nothing is sent to the leader, which sees the effect in the stream's reports.
async fn nudge(streams: Streams, stream: SourceTabletId) {
    let Some(Probed { context, .. }) = streams.get(&stream) else { return };
    if let Err(cause) = with_probe_timeout(context.source.nudge()).await {
        debug!(stream = %context.name, %cause, "could not nudge the stream");
    }
}
