//! The leader's side of its conversation with the pullers: who owns a stream, what the owner
//! reports, and which directives it gets back. `task` dispatches these commands.
//!
//! Each time a stream is opened, its puller gets a new epoch, and calls under earlier epochs are
//! rejected (rule "fencing"). The leader never calls a puller. Its *directives*, such as to pause,
//! travel in the replies to the puller's heartbeats.

use super::open_context::OpenContext;
use super::task::LeaderTask;
use crate::leader::Reply;
use crate::leader::handle::DescribedBy;
use tracing::{info, warn};
use untorn_api::leader::{
    Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId, Reported, StreamOpened,
    StreamState,
};
use untorn_core::coordinator::{Promise, PullerTables, Refused, Report};
use untorn_core::problem::Problem;
use untorn_core::record::{Column, Epoch, HybridTime, SourceTabletId, TableSchema};

impl LeaderTask {
    /// Handles a puller's heartbeat, whether or not its state changed, and returns the directives
    /// for it.
    pub(super) fn on_puller_state(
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
        if let Some(problem) = &cause {
            self.coordinator.handle_stream_problem(now, stream, problem);
        }
        self.coordinator.handle_stream_stopped(stream, cause);

        // Every heartbeat is recorded, but only a new state wakes the watchers.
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
    pub(super) fn open_stream(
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

            // Opening counts as a heartbeat, so that the previous puller cannot take the stream
            // back at once.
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
            streams: self.coordinator.state().commits.current_streams(),
            commit_order: self.commit_order,
        };
        self.map_reply_when_durable(promised, reply, |opening| context.opened(opening));
    }

    /// Handles a puller's report. The reply lets the puller acknowledge the records to its source,
    /// so it is sent only once the report is durable (rule "durable first").
    pub(super) fn report(&mut self, now: HybridTime, report: Report, reply: Reply<Reported>) {
        if let Some(cause) = self.coordinator.must_stop(report.stream) {
            reply.send(Err(LeaderError::Refused(cause))).ok();
            return;
        }
        match self.coordinator.handle_report(now, report) {
            // The rejection is itself recorded in the log, so this error waits for an append.
            Err(Refused::Disputed(cause, dispute)) => {
                let Promise { after, value } =
                    self.coordinator.handle_disputed(now, &cause, *dispute);
                self.when_durable(after, move || {
                    reply.send(Err(LeaderError::Stop(value))).ok();
                });
            }
            promised => {
                self.map_reply_when_durable(promised, reply, |checkpoint| Reported {
                    checkpoint,
                    acknowledge: checkpoint,
                });
            }
        }
    }

    /// Handles a stream's request to omit changes that its source cannot send, because a copy will
    /// contain them.
    pub(super) fn leave_out(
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
            // The changes cannot be omitted, so the stream stops with its original problem.
            Err(Refused::Inconsistent(_)) => {
                reply.send(Err(LeaderError::Stop(left_out.cause))).ok();
            }
            promised => self.reply_when_durable(promised, reply),
        }
    }

    /// Checks that the slot found for a stream may belong to this log. If not, the error becomes
    /// the stream's state, even if no puller has opened the stream yet.
    ///
    /// `existing_slot` is the puller's description of the slot, `Ok(None)` if there is none to
    /// check, or why the source could not be asked.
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
            // The server's answer is needed only if this log cannot have created a slot there.
            Err(_) if self.coordinator.may_have_slot(name) => return Ok(()),
            Err(cause) => {
                (LeaderError::Unavailable(cause.to_string()), StreamState::Waiting { cause })
            }
        };

        if let Some(record) = self.coordinator.state().stream_named(name) {
            self.on_puller_state(now, record.stream, record.puller, state).ok();
        }
        Err(error)
    }

    /// Checks whether a puller may take a stream. `previous_epoch` is the epoch under which it last
    /// owned the stream. A newly started puller has none, and may displace a live owner.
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
        // Two live pullers would otherwise keep taking the stream from each other.
        let was_replaced = previous_epoch.is_some_and(|previous| previous < record.puller);
        if was_replaced && self.pullers.borrow().is_alive(record.stream, now) {
            return Err(LeaderError::Fenced(self.fenced_by(record.stream)));
        }
        Ok(())
    }

    /// Returns the message for a puller that has lost this stream.
    fn fenced_by(&self, stream: SourceTabletId) -> String {
        let pullers = self.pullers.borrow();
        let puller = pullers.names.get(&stream).map_or("another process", String::as_str);
        format!("{puller} is now pulling stream {}", self.coordinator.state().stream_name(stream))
    }

    /// Replies with the schema of a table that has these columns, after logging it if it is new.
    pub(super) fn register_table(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        columns: Vec<Column>,
        by: DescribedBy,
        reply: Reply<TableSchema>,
    ) {
        if let Some(cause) = self.coordinator.local_schema_conflict(name) {
            reply.send(Err(LeaderError::Refused(cause.into()))).ok();
            return;
        }

        let promise = match by {
            DescribedBy::Stream(info) => {
                self.coordinator.handle_table(now, name, columns, Some((stream, info)))
            }
            DescribedBy::Copy(copied) => {
                self.coordinator.handle_copied_table(now, stream, name, columns, copied.as_ref())
            }
        };
        // If the reply waits for an append, `on_durable` publishes the schema instead.
        if promise.after <= self.coordinator.durable() {
            self.publish_read_state();
        }
        self.reply_when_durable(Ok(promise), reply);
    }

    /// Handles the tables of a stream's publication, and replies with those that may be copied.
    pub(super) fn on_published(
        &mut self,
        now: HybridTime,
        tables: PullerTables<'_>,
        reply: Reply<Vec<String>>,
    ) {
        let PullerTables { stream, flushed, .. } = tables;
        let promised = self.coordinator.handle_tables(now, tables);
        if promised.is_ok() {
            // The table checker learns from these values that it has something new to check.
            self.pullers.send_modify(|pullers| {
                pullers.published.insert(stream, now);
                pullers.flushed.insert(stream, flushed);
            });
        }
        self.reply_when_durable(promised, reply);
    }
}
