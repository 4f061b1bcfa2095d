//! The main loop of the transaction leader, which connects the pure coordinator to the other tasks.
//!
//! Commands arrive from pullers, executors and the admin API. The entries that result from them go
//! to the log thread. Once an entry is durable, its replies are sent and its decisions are queued
//! for the replica tablets. `pullers` and `local` have the handlers of the longer commands.
//!
//! The coordinator applies each change to its state at once, and so runs ahead of the log. Its
//! handlers return a `Promise`: a value, and the log position that must be durable before the value
//! may be revealed (rule "durable first").

use super::log_thread::{LogCommand, LogEvent};
use super::marker_errors::MarkerErrorLog;
use super::probes::Probes;
use super::snapshots::SnapshotSchedule;
use super::wait_meter::WaitMeter;
use crate::exit::ExitReason;
use crate::host::Clock;
use crate::leader::{LeaderCommand, RecopyResult, Reply};
use crate::limits::{COUNTED_TRANSACTIONS, IDLE_POLL_INTERVAL, TICK_MS};
use crate::local::LocalShared;
use crate::pace::SharedPace;
use crate::read_state::{FinishedCounts, PullerStates, ReadState};
use crate::tablets::ApplyQueue;
use ::metrics::counter;
use bytes::Bytes;
use futures::future::OptionFuture;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};
use untorn_api::leader::{CopyFinished, CreatedSlot, PullerId, StreamState};
use untorn_api::metrics::{CAUSE, STATUS, STREAM, TRANSACTIONS_FINISHED, WAITED};
use untorn_api::txn_log::Snapshot;
use untorn_core::coordinator::{
    CommitOrder, Coordinator, Decided, Output, Promise, PullerTables, Refused, Work,
};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{
    Epoch, HybridTime, LogPosition, ReplicaTabletId, SourceTabletId, SourceTransactionId,
};

/// How many commands are handled before the task looks at the transaction log again.
const COMMANDS_AT_ONCE: usize = 64;

const TICK: Duration = Duration::from_millis(TICK_MS);

/// Collects a replica tablet's decisions, so that its queue is locked once for all of them.
pub(crate) struct Outbox {
    pub(crate) queue: Arc<ApplyQueue>,
    pub(crate) decisions: Vec<Decided>,
}

/// The task that owns the coordinator. It drains inputs, appends one entry at a time, replies once
/// entries are durable, and executes outputs. Facts accumulate while an append is in flight, which
/// gives group commit.
pub(crate) struct LeaderTask {
    pub(crate) coordinator: Coordinator,
    /// The lock table and the catalog of the local tables.
    pub(crate) local: Arc<LocalShared>,
    pub(crate) inputs: mpsc::Receiver<LeaderCommand>,
    pub(crate) log: mpsc::Sender<LogCommand>,
    pub(crate) log_events: mpsc::Receiver<LogEvent>,
    pub(crate) outboxes: BTreeMap<ReplicaTabletId, Outbox>,
    pub(crate) probes: Probes,
    /// Publishes the read points and schemas to every `Reader`.
    pub(crate) read_state: watch::Sender<ReadState>,
    /// Publishes the pullers' states to the status and the table checker.
    pub(crate) pullers: watch::Sender<PullerStates>,
    pub(crate) clock: Clock,
    /// The epoch under which this process owns the transaction log.
    pub(crate) owner: Epoch,
    pub(crate) log_id: String,
    pub(crate) commit_order: CommitOrder,
    /// Whether pullers in other processes may add streams, because this configuration names none.
    pub(crate) accepts_new_streams: bool,
    /// Whether the replica's tablets may be the source of another replica.
    pub(crate) is_a_source: bool,
    /// Replies that wait for the log to be durable up to a position.
    pub(crate) waiting: BTreeMap<LogPosition, Vec<Box<dyn FnOnce() + Send>>>,
    /// The size of the entry that is being appended, if there is one.
    pub(crate) appending_bytes: Option<usize>,
    pub(crate) pace: Arc<SharedPace>,
    /// Until when the next append waits for the other reports of a cycle.
    pub(crate) append_at: Option<Instant>,
    pub(crate) snapshots: SnapshotSchedule,
    pub(crate) wait_meter: WaitMeter,
    pub(super) marker_errors: MarkerErrorLog,
    /// Replies to `Flush` commands. They are sent once nothing is left to append.
    pub(crate) flush_waiters: Vec<oneshot::Sender<()>>,
    /// Transactions that each stream's puller must check with its source. They are sent in the
    /// reply to its next heartbeat.
    pub(crate) to_check: BTreeMap<SourceTabletId, Vec<SourceTransactionId>>,
    pub(crate) finished: Arc<FinishedCounts>,
}

impl LeaderTask {
    /// Runs until it is stopped or the log is lost.
    pub(crate) async fn run(mut self) -> ExitReason {
        let mut next_tick = pin!(sleep_until(Instant::now()));
        let mut ticked_at = Instant::now();
        let mut batch = Vec::new();
        let mut stopping = false;
        self.publish_read_state();
        loop {
            if stopping {
                self.snapshots.before_stop();
            }
            if let Err(exit) = self.advance().await {
                return exit;
            }

            // `advance` starts or schedules an append whenever an entry is pending. So if there is
            // no such append, the effects of all commands so far are durable.
            if self.may_append() {
                for waiter in self.flush_waiters.drain(..) {
                    waiter.send(()).ok();
                }
                if stopping && !self.snapshots.in_flight {
                    return ExitReason::Drained;
                }
            }

            // An entry may give the ticks work again.
            let soon = ticked_at + TICK;
            if self.appending_bytes.is_some() && soon < next_tick.deadline() {
                next_tick.as_mut().reset(soon);
            }

            // Commands come last, so that a flood of them cannot delay decisions or ticks.
            tokio::select! {
                biased;
                event = self.log_events.recv() => match event {
                    Some(LogEvent::Durable(position)) => self.on_durable(position),
                    Some(LogEvent::SnapshotStored) => self.snapshots.in_flight = false,
                    Some(LogEvent::SnapshotNeeded) => self.snapshots.is_needed = true,
                    Some(LogEvent::Exited(exit)) => return exit,
                    None => return log_thread_exited(),
                },
                Some(()) = OptionFuture::from(self.append_at.map(sleep_until)) => {
                    self.append_at = None;
                    if self.pace.expects_reports() {
                        self.await_other_reports();
                    }
                }
                () = &mut next_tick => {
                    ticked_at = Instant::now();
                    next_tick.as_mut().reset(ticked_at + self.tick());
                }
                count = self.inputs.recv_many(&mut batch, COMMANDS_AT_ONCE) => {
                    // The count is zero only if every handle has been dropped.
                    if count == 0 {
                        return ExitReason::Drained;
                    }
                    for input in batch.drain(..) {
                        if matches!(input, LeaderCommand::Stop) {
                            stopping = true;
                        }
                        self.handle(input);
                    }
                }
            }
        }
    }

    /// Does the periodic work, and returns how soon that must be repeated (rule "idle").
    fn tick(&mut self) -> Duration {
        if self.coordinator.state().is_held() {
            self.pace.suspend();
        }
        // This is tested first, so that work which ends in this tick counts too.
        let is_at_rest = self.coordinator.is_at_rest();
        self.coordinator.handle_tick(self.clock.now());
        self.tick_local();
        if self.wait_meter.is_due() {
            self.count_waiting();
        }

        if !is_at_rest {
            self.pace.activity.record();
        }
        if self.pace.activity.is_idle() { IDLE_POLL_INTERVAL } else { TICK }
    }

    fn may_append(&self) -> bool {
        self.appending_bytes.is_none() && self.append_at.is_none()
    }

    /// Delays the next append briefly, if other streams are about to report too (rule "pace").
    fn await_other_reports(&mut self) {
        if self.may_append() && !self.pace.spread().is_zero() && self.pace.cycle().is_some() {
            self.append_at = Some(Instant::now() + self.pace.spread());
        }
    }

    /// Starts the next append if none is in flight, and executes all outputs.
    async fn advance(&mut self) -> Result<(), ExitReason> {
        if self.may_append() {
            self.snapshot_if_due().await?;
            self.append_next_entry().await?;
        }

        self.log_marker_errors();
        while let Some(output) = self.coordinator.poll_output() {
            self.run_output(output);
        }
        self.hand_over_decisions();
        Ok(())
    }

    /// Sends the coordinator's next entry to the log thread, if there is one.
    async fn append_next_entry(&mut self) -> Result<(), ExitReason> {
        let Some(entry) = self.coordinator.poll_entry() else { return Ok(()) };
        let position = entry.position;
        let bytes = entry.encode().map_err(|error| {
            ExitReason::Failed(format!("could not encode entry {position}: {error}"))
        })?;
        self.appending_bytes = Some(bytes.len());
        self.send_to_log(LogCommand::Append { position, entry: Bytes::from(bytes) }).await
    }

    /// Logs new marker errors.
    fn log_marker_errors(&mut self) {
        while let Some((kind, message)) = self.coordinator.poll_marker_error() {
            self.marker_errors.record(kind, &message);
        }
    }

    /// Moves the collected decisions to the replica tablets' queues.
    fn hand_over_decisions(&mut self) {
        let state = self.coordinator.state();
        let is_partial =
            |position| state.commits.generation.is_joining() || state.misses_rows(position);

        for (&tablet, outbox) in &mut self.outboxes {
            let mut safe = self.coordinator.delivered_safe(tablet);

            // Withhold a safe point at which rows are missing. The tablet would pass it on to a
            // downstream replica, which would take that state for complete.
            if self.is_a_source && safe.is_some_and(|safe| is_partial(safe.position)) {
                safe = None;
            }

            // A tablet without new decisions still needs the new position, because reads wait until
            // it has received the log up to their read point.
            let through = self.coordinator.delivered_through(tablet);
            outbox.queue.hand_over(
                &mut outbox.decisions,
                through,
                safe,
                self.coordinator.is_durably_held(),
            );
        }
    }

    /// Sends a command to the log thread, or returns why that thread has exited.
    async fn send_to_log(&mut self, command: LogCommand) -> Result<(), ExitReason> {
        if self.log.send(command).await.is_ok() {
            return Ok(());
        }
        // The thread sends its exit reason before it exits. Report that reason, because being
        // fenced is not a failure.
        while let Some(event) = self.log_events.recv().await {
            if let LogEvent::Exited(exit) = event {
                return Err(exit);
            }
        }
        Err(log_thread_exited())
    }

    /// Takes a snapshot if one is due. The snapshot includes entries that are not durable yet, so
    /// it is stored only once they are.
    async fn snapshot_if_due(&mut self) -> Result<(), ExitReason> {
        if self.snapshots.is_due() {
            let (position, state) = self.coordinator.snapshot().map_err(|error| {
                ExitReason::Failed(format!("could not encode the snapshot: {error}"))
            })?;
            self.snapshots.begin(Snapshot { position, state: state.into() });
        }

        let durable = self.coordinator.durable();
        let ready = self.snapshots.pending.take_if(|snapshot| snapshot.position <= durable);
        if let Some(snapshot) = ready {
            self.send_to_log(LogCommand::Snapshot(snapshot)).await?;
        }
        Ok(())
    }

    /// Counts a decision in the metrics. A commit goes to several replica tablets, and is counted
    /// only for the first.
    fn count_decision(&self, tablet: ReplicaTabletId, decided: &Decided) {
        match &decided.work {
            Work::Commit { tablets, .. } if tablets.first() == Some(&tablet) => {
                counter!(TRANSACTIONS_FINISHED, STATUS => "committed").increment(1);
                self.finished.committed.fetch_add(1, Ordering::Relaxed);
            }
            Work::Commit { .. }
            | Work::TableSwitch { .. }
            | Work::Left { .. }
            | Work::Local(_)
            | Work::Hold(_)
            | Work::Alter(_) => {}
            Work::Discard { branches } => {
                counter!(TRANSACTIONS_FINISHED, STATUS => "aborted")
                    .increment(branches.len() as u64);
                self.finished.aborted.fetch_add(branches.len() as u64, Ordering::Relaxed);
            }
        }
    }

    /// Counts the seconds that transactions wait, labeled by what the oldest one waits for.
    fn count_waiting(&mut self) {
        let seconds = self.wait_meter.take_elapsed();
        // Examining very many transactions would delay the work that they are waiting for.
        if self.coordinator.state().commits.transactions.len() > COUNTED_TRANSACTIONS {
            return;
        }
        let Some(oldest) = self.coordinator.oldest_waiting() else { return };
        let Some(wait) = oldest.waits_for else { return };
        let stream = wait
            .stream()
            .map_or("", |stream| self.coordinator.state().stream_name(stream))
            .to_owned();
        let waiting = self.coordinator.transaction_counts().waiting_to_commit;
        let waited = self.wait_meter.take_whole_seconds(seconds * waiting as f64);
        counter!(WAITED, CAUSE => wait.cause().to_string(), STREAM => stream).increment(waited);
    }

    /// Routes one of the coordinator's outputs to whoever carries it out.
    fn run_output(&mut self, output: Output) {
        match output {
            Output::Apply { tablet, decided } => {
                self.count_decision(tablet, &decided);
                if let Some(outbox) = self.outboxes.get_mut(&tablet) {
                    outbox.decisions.extend(self.coordinator.check_before(&decided));
                    outbox.decisions.push(decided);
                }
            }
            Output::CheckRunning { stream, transactions } => {
                // The stream's puller does the check, whichever process it runs in.
                self.to_check.insert(stream, transactions);
            }
            probe => self.probes.run(probe, &self.coordinator),
        }
    }

    /// Handles the end of an append, and sends the replies that waited for it.
    fn on_durable(&mut self, position: LogPosition) {
        if let Some(bytes) = self.appending_bytes.take() {
            self.snapshots.count_entry(bytes);
        }
        self.coordinator.handle_durable(position);

        // The read state comes first, so that whoever has a reply can also read its effect.
        self.publish_read_state();

        // Take the replies that wait for `position` or an earlier entry, and send them in order.
        let later = self.waiting.split_off(&position.next());
        let due = std::mem::replace(&mut self.waiting, later);
        for respond in due.into_values().flatten() {
            respond();
        }
    }

    /// Publishes the current read points, schemas and map to readers.
    pub(super) fn publish_read_state(&mut self) {
        let latest = self.coordinator.latest();
        let safe = self.coordinator.safe();
        for (table, reason) in self.coordinator.take_copy_reasons() {
            info!(parent: None, table, reason, "a table needs a new copy");
        }

        let changed_schemas = self.coordinator.take_changed_schemas();
        let map = self.coordinator.map();

        // The message would be premature for a PostgreSQL replica, which is ready only once its
        // servers have applied the first cut.
        let is_first_safe_point = safe.is_some() && self.read_state.borrow().safe.is_none();
        if is_first_safe_point && !self.coordinator.is_read_directly() {
            info!("ready: serving reads");
        }

        self.read_state.send_modify(|state| {
            state.latest = latest;
            state.safe = safe;
            if !changed_schemas.is_empty() {
                // Readers may hold the current schemas, in which case `make_mut` copies the list.
                Arc::make_mut(&mut state.tables)
                    .update(changed_schemas, |table| self.coordinator.is_dropped(table));
            }
            if state.map.version != map.version {
                state.map = Arc::new(map.clone());
            }
        });
    }

    /// Replies once the log is durable up to the position that the reply depends on.
    pub(super) fn reply_when_durable<T: Send + 'static>(
        &mut self,
        promised: Result<Promise<T>, Refused>,
        reply: Reply<T>,
    ) {
        self.map_reply_when_durable(promised, reply, |value| value);
    }

    /// Like [`Self::reply_when_durable`], but converts the promised value with `into_reply`.
    pub(super) fn map_reply_when_durable<T: Send + 'static, U: Send + 'static>(
        &mut self,
        promised: Result<Promise<T>, Refused>,
        reply: Reply<U>,
        into_reply: impl FnOnce(T) -> U + Send + 'static,
    ) {
        match promised {
            Err(refused) => {
                reply.send(Err(refused.into())).ok();
            }
            Ok(Promise { after, value }) => self.when_durable(after, move || {
                reply.send(Ok(into_reply(value))).ok();
            }),
        }
    }

    /// Calls `respond` once the log is durable up to `after`, which may be at once.
    pub(super) fn when_durable(
        &mut self,
        after: LogPosition,
        respond: impl FnOnce() + Send + 'static,
    ) {
        if planted(Bug::ResponseBeforeDurable) {
            return respond();
        }
        if after <= self.coordinator.durable() {
            respond();
        } else {
            self.waiting.entry(after).or_default().push(Box::new(respond));
        }
    }

    /// Passes a command to the coordinator, and arranges for its reply.
    fn handle(&mut self, input: LeaderCommand) {
        let now = self.clock.now();
        match input {
            LeaderCommand::Report { report, reply } => {
                self.await_other_reports();
                self.report(now, report, reply);
            }
            LeaderCommand::Notify { puller, notice, reply } => {
                let promised =
                    self.coordinator.handle_notice(now, (puller.stream, puller.epoch), notice);
                self.reply_when_durable(promised, reply);
            }
            LeaderCommand::Skip { transaction, reply } => {
                let promise = self.coordinator.handle_skip(now, &transaction);
                self.reply_when_durable(Ok(promise), reply);
            }
            LeaderCommand::Refused { tablet, position, transaction, cause } => {
                // This happens at every attempt. The executor has already logged it once, as a
                // warning.
                debug!(
                    tablet = self.coordinator.map().name(tablet),
                    %cause,
                    "the replica tablet refuses a decision"
                );
                self.coordinator.handle_refused(tablet, position, transaction, cause);
            }
            LeaderCommand::Applied { tablet, applied } => {
                self.coordinator.handle_applied(tablet, applied)
            }
            LeaderCommand::Prepared { tablet, joint_commit, through, reply } => {
                let promise = self.coordinator.handle_prepared(now, tablet, joint_commit, through);
                self.reply_when_durable(Ok(promise), reply);
            }
            LeaderCommand::LastJointCommit { tablet, reply } => {
                let promise = self.coordinator.last_joint_commit(tablet);
                self.reply_when_durable(Ok(promise), reply);
            }
            LeaderCommand::OpenStream { name, request, reply } => {
                self.open_stream(now, &name, request, reply)
            }
            LeaderCommand::Local(command) => self.handle_local(command),
            LeaderCommand::Table { stream, name, columns, by, reply } => {
                self.register_table(now, stream, &name, columns, by, reply);
            }
            LeaderCommand::Slot { puller: PullerId { stream, epoch }, slot, reply } => {
                let CreatedSlot { start, identity, tables } = slot;
                let promised =
                    self.coordinator.handle_slot(now, stream, epoch, start, &identity, &tables);
                self.reply_when_durable(promised, reply);
            }
            LeaderCommand::Published {
                puller: PullerId { stream, epoch },
                flushed,
                tables,
                is_newest,
                reply,
            } => {
                let tables =
                    PullerTables { stream, puller: epoch, flushed, tables: &tables, is_newest };
                self.on_published(now, tables, reply);
            }
            LeaderCommand::CopyStarted { puller: PullerId { stream, epoch }, tables, reply } => {
                let promised = self.coordinator.handle_copy_started(now, stream, epoch, &tables);
                self.reply_when_durable(promised, reply);
            }
            LeaderCommand::Copied { puller: PullerId { stream, epoch }, copied, reply } => {
                let CopyFinished { table, base, snapshot, rows } = copied;
                let promised = self.coordinator.handle_copied(
                    now,
                    stream,
                    epoch,
                    &table,
                    (base, snapshot, rows),
                );
                self.reply_when_durable(promised, reply);
            }
            LeaderCommand::LeaveOut { puller, left_out, reply } => {
                self.leave_out(now, puller, left_out, reply)
            }
            LeaderCommand::LacksRow { stream, table, reply } => {
                let promise = self.coordinator.handle_missing_row(now, stream, table);
                self.reply_when_durable(Ok(promise), reply);
            }
            LeaderCommand::Update(update) => {
                let Promise { after, value } = update(&mut self.coordinator, now);
                self.when_durable(after, value);
            }
            LeaderCommand::Recopy { stream, table, reason, reply } => {
                self.recopy(now, stream.as_deref(), table.as_deref(), reason, reply);
            }
            LeaderCommand::State { stream, puller, state, reply } => {
                reply.send(self.on_puller_state(now, stream, puller, state)).ok();
            }
            LeaderCommand::Fence(fence) => self.coordinator.handle_fence(now, fence),
            LeaderCommand::FenceResolved { stream, transactions, position } => {
                self.coordinator.handle_fence_resolved(now, stream, transactions, position);
            }
            LeaderCommand::Round { started_after, positions } => {
                self.pace.restart_cycle();
                self.coordinator.handle_round(now, started_after, positions);
            }
            LeaderCommand::Flush { reply } => self.flush_waiters.push(reply),
            LeaderCommand::Query(query) => query(&self.coordinator, now),
            LeaderCommand::RetainFinished(keep) => self.coordinator.retain_evicted(keep),
            // `run` handles this command.
            LeaderCommand::Stop => {}
        }
    }

    /// Handles a request for new copies of a stream's tables, of a table, or of a table part.
    fn recopy(
        &mut self,
        now: HybridTime,
        stream: Option<&str>,
        table: Option<&str>,
        reason: Option<&str>,
        reply: Reply<RecopyResult>,
    ) {
        // The coordinator assumes that a stream that is being reopened is running, so tell it which
        // ones are stopped.
        for (stream, state) in &self.pullers.borrow().states {
            if let StreamState::Stopped { cause } = state {
                self.coordinator.handle_stream_stopped(*stream, Some(cause.clone()));
            }
        }

        match self.coordinator.handle_recopy_because(now, stream, table, reason) {
            Ok(promise) => self.map_reply_when_durable(Ok(promise), reply, Ok),
            Err(refusal) => {
                reply.send(Ok(Err(refusal.to_string()))).ok();
            }
        }
    }
}

fn log_thread_exited() -> ExitReason {
    ExitReason::Failed("the transaction log thread has exited".into())
}
