//! The task that owns the coordinator.

use super::log_thread::{LogCommand, LogEvent};
use super::marker_errors::MarkerErrorLog;
use super::open_context::OpenContext;
use super::probes::Probes;
use super::snapshots::SnapshotSchedule;
use super::wait_meter::WaitMeter;
use crate::exit::ExitReason;
use crate::host::Clock;
use crate::leader::{LeaderCommand, Reply};
use crate::limits::{COUNTED_TRANSACTIONS, TICK_MS};
use crate::local::LocalShared;
use crate::read_state::{FinishedCounts, PullerStates, ReadState};
use crate::tablets::ApplyQueue;
use ::metrics::counter;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};
use untorn_api::leader::{
    CopyFinished, CreatedSlot, Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId,
    Reported, StreamOpened, StreamState,
};
use untorn_api::metrics::{CAUSE, STATUS, STREAM, TRANSACTIONS_FINISHED, WAITED};
use untorn_api::txn_log::Snapshot;
use untorn_core::coordinator::{
    CommitOrder, Coordinator, Decided, MarkerError, Output, Promise, PullerTables, Refused, Report,
    Work,
};
use untorn_core::planted::{Bug, planted};
use untorn_core::problem::Problem;
use untorn_core::record::{
    Epoch, HybridTime, LogPosition, ReplicaTabletId, SourceTabletId, SourceTransactionId,
};

/// The task that owns the coordinator. It drains inputs, appends one entry at a time, replies once
/// entries are durable, and executes outputs. Facts accumulate while an append is in flight, which
/// gives group commit.
pub(crate) struct LeaderTask {
    pub(crate) coordinator: Coordinator,
    pub(crate) local: Arc<LocalShared>,
    pub(crate) inputs: mpsc::Receiver<LeaderCommand>,
    pub(crate) log: mpsc::Sender<LogCommand>,
    pub(crate) log_events: mpsc::Receiver<LogEvent>,
    pub(crate) queues: BTreeMap<ReplicaTabletId, (Arc<ApplyQueue>, Vec<Decided>)>,
    pub(crate) probes: Probes,
    pub(crate) read_state: watch::Sender<ReadState>,
    pub(crate) pullers: watch::Sender<PullerStates>,
    pub(crate) clock: Clock,
    pub(crate) owner: Epoch,
    pub(crate) log_id: String,
    pub(crate) commit_order: CommitOrder,
    /// Whether pullers in other processes may add streams, because this configuration names none.
    pub(crate) accepts_new_streams: bool,
    /// Whether the replica's tablets may be the source of another replica.
    pub(crate) is_a_source: bool,
    /// Replies that wait for the log to be durable up to a position.
    pub(crate) waiting: BTreeMap<LogPosition, Vec<Box<dyn FnOnce() + Send>>>,
    /// The position and size of the append in flight.
    pub(crate) in_flight: Option<(LogPosition, usize)>,
    pub(crate) snapshots: SnapshotSchedule,
    pub(crate) wait_meter: WaitMeter,
    pub(super) marker_errors: MarkerErrorLog,
    pub(crate) flush_waiters: Vec<oneshot::Sender<()>>,
    /// Transactions that each stream's puller must check with its source. They are sent in the
    /// reply to its next heartbeat.
    pub(crate) to_check: BTreeMap<SourceTabletId, Vec<SourceTransactionId>>,
    pub(crate) finished: Arc<FinishedCounts>,
}

impl LeaderTask {
    /// Runs until it is stopped or the log is lost.
    pub(crate) async fn run(mut self) -> ExitReason {
        let mut tick = tokio::time::interval(Duration::from_millis(TICK_MS));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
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
            if self.in_flight.is_none() {
                self.flush_waiters.drain(..).for_each(|reply| {
                    reply.send(()).ok();
                });
            }
            if stopping && self.in_flight.is_none() && !self.snapshots.in_flight {
                return ExitReason::Drained;
            }
            tokio::select! {
                biased;
                event = self.log_events.recv() => match event {
                    Some(LogEvent::Durable(position)) => self.on_durable(position),
                    Some(LogEvent::SnapshotStored) => self.snapshots.in_flight = false,
                    Some(LogEvent::SnapshotNeeded) => self.snapshots.is_needed = true,
                    Some(LogEvent::Exited(exit)) => return exit,
                    None => return log_thread_exited(),
                },
                _ = tick.tick() => {
                    self.coordinator.handle_tick(self.clock.now());
                    self.tick_local();
                    if self.wait_meter.is_due() {
                        self.count_waiting();
                    }
                }
                count = self.inputs.recv_many(&mut batch, 64) => {
                    if count == 0 {
                        return ExitReason::Drained;
                    }
                    for input in batch.drain(..) {
                        stopping |= matches!(input, LeaderCommand::Stop);
                        self.handle(input);
                    }
                }
            }
        }
    }

    /// Starts the next append if none is in flight, and executes all outputs.
    async fn advance(&mut self) -> Result<(), ExitReason> {
        if self.in_flight.is_none() {
            self.snapshot_if_due().await?;
            if let Some(entry) = self.coordinator.poll_entry() {
                let position = entry.position;
                let bytes = entry.encode().map_err(|error| {
                    ExitReason::Failed(format!("could not encode entry {position}: {error}"))
                })?;
                self.in_flight = Some((position, bytes.len()));
                self.command(LogCommand::Append { position, entry: Bytes::from(bytes) }).await?;
            }
        }
        while let Some((kind, message)) = self.coordinator.poll_marker_error() {
            self.marker_errors.record(kind, &message);
            if kind == MarkerError::Ignored && self.pullers.borrow().ignored_markers.is_none() {
                self.pullers.send_modify(|pullers| pullers.ignored_markers = Some(message));
            }
        }
        while let Some(output) = self.coordinator.poll_output() {
            self.run_output(output);
        }
        for (tablet, (queue, work)) in &mut self.queues {
            // A downstream replica must not treat a state as complete that local readers are not
            // allowed to read.
            let state = self.coordinator.state();
            let is_partial =
                |position| state.generation.is_joining() || state.misses_rows(position);
            let safe = self
                .coordinator
                .delivered_safe(*tablet)
                .filter(|safe| !(self.is_a_source && is_partial(safe.position)));
            queue.hand_over(work, self.coordinator.delivered_through(*tablet), safe);
        }
        Ok(())
    }

    async fn command(&mut self, command: LogCommand) -> Result<(), ExitReason> {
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
        match self
            .snapshots
            .pending
            .take_if(|snapshot| snapshot.position <= self.coordinator.durable())
        {
            Some(snapshot) => self.command(LogCommand::Snapshot(snapshot)).await,
            None => Ok(()),
        }
    }

    /// Counts a decision in the metrics, once per transaction: at its first replica tablet.
    fn count(&self, tablet: ReplicaTabletId, decided: &Decided) {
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
        if self.coordinator.state().transactions.len() > COUNTED_TRANSACTIONS {
            return;
        }
        let Some(oldest) = self.coordinator.oldest_waiting() else { return };
        let Some(wait) = oldest.waits_for else { return };
        let stream = wait
            .stream()
            .map_or("", |stream| self.coordinator.state().stream_name(stream))
            .to_owned();
        let waited = self.wait_meter.take_whole_seconds(
            seconds * self.coordinator.transaction_counts().waiting_to_commit as f64,
        );
        counter!(WAITED, CAUSE => wait.cause().to_string(), STREAM => stream).increment(waited);
    }

    fn run_output(&mut self, output: Output) {
        match output {
            Output::Apply { tablet, decided } => {
                self.count(tablet, &decided);
                if let Some((_, work)) = self.queues.get_mut(&tablet) {
                    work.push(decided);
                }
            }
            Output::CheckRunning { stream, transactions } => {
                // The stream's puller does the check, whichever process it runs in.
                self.to_check.insert(stream, transactions);
            }
            probe => self.probes.run(probe, &self.coordinator),
        }
    }

    fn on_durable(&mut self, position: LogPosition) {
        if let Some((_, bytes)) = self.in_flight.take() {
            self.snapshots.count_entry(bytes);
        }
        self.coordinator.handle_durable(position);
        self.publish_read_state();
        let later = self.waiting.split_off(&position.next());
        for replies in std::mem::replace(&mut self.waiting, later).into_values() {
            replies.into_iter().for_each(|respond| respond());
        }
    }

    /// Handles a puller's heartbeat, whether or not its state changed, and returns the directives
    /// for it.
    fn on_puller_state(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        state: StreamState,
    ) -> Result<Directives, LeaderError> {
        let current_epoch = self.coordinator.state().stream(stream).map(|record| record.puller);
        if current_epoch != Some(puller) {
            return Err(LeaderError::Fenced(self.fenced_by(stream)));
        }
        let changed = self.pullers.borrow().states.get(&stream) != Some(&state);
        // Tell the coordinator even if the state is unchanged, because it assumes that a reopened
        // stream is running.
        let cause = match &state {
            StreamState::Stopped { cause } => Some(cause.clone()),
            _ => None,
        };
        cause
            .iter()
            .for_each(|problem| self.coordinator.handle_stream_problem(now, stream, problem));
        self.coordinator.handle_stream_stopped(stream, cause);
        self.pullers.send_if_modified(|pullers| {
            pullers.record_state(stream, &state, now);
            if changed {
                pullers.states.insert(stream, state);
            }
            changed
        });
        if let Some(cause) = self.coordinator.must_stop(stream) {
            return Err(LeaderError::Refused(cause));
        }
        Ok(Directives {
            terms: self.coordinator.terms(stream),
            pause_for: self.coordinator.must_pause(stream).map(str::to_owned),
            check_running: self.to_check.remove(&stream).unwrap_or_default(),
        })
    }

    /// Gives a puller ownership of a stream.
    fn open_stream(
        &mut self,
        now: HybridTime,
        name: &str,
        request: OpenStreamRequest,
        reply: Reply<StreamOpened>,
    ) {
        let OpenStreamRequest { puller, previous_epoch, existing_slot } = request;
        if let Err(error) = self.check_may_take(name, previous_epoch, now) {
            reply.send(Err(error)).ok();
            return;
        }
        if self.accepts_new_streams {
            self.coordinator.handle_stream_joined(now, name);
        }
        if let Err(error) = self.check_slot_owner(now, name, existing_slot) {
            reply.send(Err(error)).ok();
            return;
        }
        let promised = self.coordinator.handle_open_stream(now, name);
        if let Ok(promise) = &promised {
            let stream = promise.value.stream;
            // The current owner reopens the stream at every retry, so log only the first time.
            if previous_epoch.is_none() {
                info!(
                    stream = %name,
                    %puller,
                    epoch = %promise.value.puller,
                    "a puller acquired the stream"
                );
            }
            self.pullers.send_modify(|pullers| {
                pullers.heartbeat_at.insert(stream, now);
                pullers.responded_at.entry(stream).or_insert(now);
                pullers.names.insert(stream, puller);
            });
        }
        let context = OpenContext {
            owner: self.owner,
            log_id: self.log_id.clone(),
            map: self.coordinator.map().clone(),
            streams: self.coordinator.state().current_streams(),
            commit_order: self.commit_order,
        };
        self.reply_when_durable(promised, reply, |opening| context.opened(opening));
    }

    fn report(&mut self, now: HybridTime, report: Report, reply: Reply<Reported>) {
        if let Some(cause) = self.coordinator.must_stop(report.stream) {
            reply.send(Err(LeaderError::Refused(cause))).ok();
            return;
        }
        match self.coordinator.handle_report(now, report) {
            Err(Refused::Disputed(cause, dispute)) => {
                let Promise { after, value } =
                    self.coordinator.handle_disputed(now, &cause, *dispute);
                self.when_durable(after, move || drop(reply.send(Err(LeaderError::Stop(value)))));
            }
            promised => {
                self.reply_when_durable(promised, reply, |checkpoint| Reported {
                    checkpoint,
                    acknowledge: checkpoint,
                });
            }
        }
    }

    /// Handles a stream's request to omit changes that its source cannot send, because a copy will
    /// contain them.
    fn leave_out(
        &mut self,
        now: HybridTime,
        puller: PullerId,
        left_out: LeftOut,
        reply: Reply<()>,
    ) {
        let LeftOut { table, end, requests_copy, .. } = &left_out;
        let promised = self.coordinator.handle_omitted_changes(
            now,
            (puller.stream, puller.epoch),
            *end,
            table,
            *requests_copy,
        );
        if promised.is_ok() && *requests_copy {
            warn!(cause = %left_out.cause, "omitting changes to a table until it is copied");
        }
        match promised {
            Err(Refused::Inconsistent(_)) => {
                drop(reply.send(Err(LeaderError::Stop(left_out.cause))))
            }
            promised => self.reply_when_durable(promised, reply, |()| ()),
        }
    }

    /// Checks that the slot found for a stream may belong to this log. If not, the error becomes
    /// the stream's state, even if no puller has opened the stream yet.
    fn check_slot_owner(
        &mut self,
        now: HybridTime,
        name: &str,
        existing_slot: Result<Option<String>, Problem>,
    ) -> Result<(), LeaderError> {
        let (error, state) = match existing_slot {
            Ok(None) => return Ok(()),
            Ok(Some(existing_slot)) => {
                let Err(Refused::ForeignSlot(slot)) =
                    self.coordinator.check_slot_owner(name, &existing_slot)
                else {
                    return Ok(());
                };
                (LeaderError::Stop(slot.problem()), StreamState::Stopped { cause: slot.problem() })
            }
            Err(_) if self.coordinator.may_have_slot(name) => return Ok(()),
            Err(cause) => {
                (LeaderError::Unavailable(cause.to_string()), StreamState::Waiting { cause })
            }
        };
        if let Some((stream, puller)) =
            self.coordinator.state().stream_named(name).map(|s| (s.stream, s.puller))
        {
            self.on_puller_state(now, stream, puller, state).ok();
        }
        Err(error)
    }

    /// Checks whether a puller that owned the stream under this epoch may take it again.
    fn check_may_take(
        &self,
        name: &str,
        previous_epoch: Option<Epoch>,
        now: HybridTime,
    ) -> Result<(), LeaderError> {
        let Some(record) = self.coordinator.state().stream_named(name) else { return Ok(()) };
        if let Some(cause) = self.coordinator.must_stop(record.stream) {
            return Err(LeaderError::Refused(cause));
        }
        if previous_epoch.is_some_and(|previous| previous < record.puller)
            && self.pullers.borrow().is_alive(record.stream, now)
        {
            return Err(LeaderError::Fenced(self.fenced_by(record.stream)));
        }
        Ok(())
    }

    fn fenced_by(&self, stream: SourceTabletId) -> String {
        let pullers = self.pullers.borrow();
        let puller = pullers.names.get(&stream).map_or("another process", String::as_str);
        format!("{puller} is now pulling stream {}", self.coordinator.state().stream_name(stream))
    }

    /// Publishes the current read points, schemas and map to readers.
    fn publish_read_state(&mut self) {
        let latest = self.coordinator.latest();
        let safe = self.coordinator.safe();
        for (table, reason) in self.coordinator.take_copy_reasons() {
            info!(parent: None, table, reason, "a table needs a new copy");
        }
        let changed_schemas = self.coordinator.take_changed_schemas();
        let map = self.coordinator.map();
        // Readers of a PostgreSQL replica are served only once its servers have applied the first
        // cut.
        if safe.is_some()
            && self.read_state.borrow().safe.is_none()
            && !self.coordinator.is_read_directly()
        {
            info!("ready: serving reads");
        }
        self.read_state.send_modify(|state| {
            (state.latest, state.safe) = (latest, safe);
            if !changed_schemas.is_empty() {
                Arc::make_mut(&mut state.tables)
                    .update(changed_schemas, |table| self.coordinator.is_dropped(table));
            }
            if state.map.version != map.version {
                state.map = Arc::new(map.clone());
            }
        });
    }

    /// Replies once the log is durable up to the position that the reply depends on.
    fn reply_when_durable<T: Send + 'static, U: Send + 'static>(
        &mut self,
        promised: Result<Promise<T>, Refused>,
        reply: Reply<U>,
        into_reply: impl FnOnce(T) -> U + Send + 'static,
    ) {
        match promised {
            Err(refused) => {
                reply.send(Err(refused.into())).ok();
            }
            Ok(Promise { after, value }) => {
                self.when_durable(after, move || drop(reply.send(Ok(into_reply(value)))))
            }
        }
    }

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

    fn handle(&mut self, input: LeaderCommand) {
        let now = self.clock.now();
        match input {
            LeaderCommand::Report { report, reply } => self.report(now, report, reply),
            LeaderCommand::Notify { puller, notice, reply } => {
                let promised =
                    self.coordinator.handle_notice(now, (puller.stream, puller.epoch), notice);
                self.reply_when_durable(promised, reply, |result| result);
            }
            LeaderCommand::Skip { transaction, reply } => {
                let promise = self.coordinator.handle_skip(now, &transaction);
                self.reply_when_durable(Ok(promise), reply, |skipped| skipped);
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
                self.reply_when_durable(Ok(promise), reply, |()| ());
            }
            LeaderCommand::LastJointCommit { tablet, reply } => {
                let promise = self.coordinator.last_joint_commit(tablet);
                self.reply_when_durable(Ok(promise), reply, |last| last);
            }
            LeaderCommand::OpenStream { name, request, reply } => {
                self.open_stream(now, &name, request, reply)
            }
            LeaderCommand::Local(command) => self.handle_local(command),
            LeaderCommand::Table { stream, name, mut columns, relation_info, reply } => {
                if let Some(cause) = self.coordinator.local_schema_conflict(&name) {
                    return drop(reply.send(Err(LeaderError::Refused(cause.into()))));
                }
                if relation_info.is_none() {
                    self.coordinator.translate_copied_columns(stream, &name, &mut columns);
                }
                let promise = self.coordinator.handle_table(now, &name, columns, relation_info);
                if promise.after <= self.coordinator.durable() {
                    self.publish_read_state();
                }
                self.reply_when_durable(Ok(promise), reply, |schema| schema);
            }
            LeaderCommand::Slot { puller: PullerId { stream, epoch }, slot, reply } => {
                let CreatedSlot { start, identity, tables } = slot;
                let promised =
                    self.coordinator.handle_slot(now, stream, epoch, start, &identity, &tables);
                self.reply_when_durable(promised, reply, |base| base);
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
                let promised = self.coordinator.handle_tables(now, tables);
                if promised.is_ok() {
                    self.pullers.send_modify(|pullers| {
                        pullers.published.insert(stream, now);
                        pullers.flushed.insert(stream, flushed);
                    });
                }
                self.reply_when_durable(promised, reply, |tables| tables);
            }
            LeaderCommand::CopyStarted { puller: PullerId { stream, epoch }, tables, reply } => {
                let promised = self.coordinator.handle_copy_started(now, stream, epoch, &tables);
                self.reply_when_durable(promised, reply, |base| base);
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
                self.reply_when_durable(promised, reply, |()| ());
            }
            LeaderCommand::LeaveOut { puller, left_out, reply } => {
                self.leave_out(now, puller, left_out, reply)
            }
            LeaderCommand::LacksRow { stream, table, reply } => {
                let promise = self.coordinator.handle_missing_row(now, stream, table);
                self.reply_when_durable(Ok(promise), reply, |position| position);
            }
            LeaderCommand::Update(update) => {
                let Promise { after, value } = update(&mut self.coordinator, now);
                self.when_durable(after, value);
            }
            LeaderCommand::Recopy { stream, table, reply } => {
                // The coordinator assumes that a stream that is being reopened is running, so tell
                // it which ones are stopped.
                for (stream, state) in &self.pullers.borrow().states {
                    if let StreamState::Stopped { cause } = state {
                        self.coordinator.handle_stream_stopped(*stream, Some(cause.clone()));
                    }
                }
                match self.coordinator.handle_recopy(now, stream.as_deref(), table.as_deref()) {
                    Ok(promise) => self.reply_when_durable(Ok(promise), reply, Ok),
                    Err(refusal) => {
                        reply.send(Ok(Err(refusal))).ok();
                    }
                }
            }
            LeaderCommand::State { stream, puller, state, reply } => {
                reply.send(self.on_puller_state(now, stream, puller, state)).ok();
            }
            LeaderCommand::Fence(fence) => self.coordinator.handle_fence(now, fence),
            LeaderCommand::FenceResolved { stream, transactions, position } => {
                self.coordinator.handle_fence_resolved(now, stream, transactions, position);
            }
            LeaderCommand::Round { started_after, positions } => {
                self.coordinator.handle_round(now, started_after, positions)
            }
            LeaderCommand::Flush { reply } => self.flush_waiters.push(reply),
            LeaderCommand::Query(query) => query(&self.coordinator, now),
            LeaderCommand::RetainFinished(keep) => self.coordinator.retain_evicted(keep),
            LeaderCommand::Stop => {}
        }
    }
}

fn log_thread_exited() -> ExitReason {
    ExitReason::Failed("the transaction log thread has exited".into())
}
