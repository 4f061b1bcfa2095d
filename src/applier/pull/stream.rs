//! Pulls an open stream: receives records, writes them to the tablets, and reports them to the
//! leader.
//!
//! Each run passes through these steps in order (rule "durable first"):
//!
//! 1. `on_event` adds the source's batches to it.
//! 2. `store_next` sends it to the replica tablets.
//! 3. `report` sends it to the leader, once the tablets have it durably, and the replica has read
//!    the source's access rules.
//! 4. `on_reported` acknowledges it to the source, once the transaction log has the report.
//!
//! A *run* is the records that are stored and reported together. A large transaction may also
//! arrive in *chunks* before it ends. Those bypass the run, and are *staged* at the tablets at
//! once, so that the transaction need not fit in memory.

use super::pacing::{IdleReports, Throttle, Turn};
use super::puller::{Puller, SessionEnd, drain_requested, puller_id};
use super::rules::{RulesReading, RunXids};
use super::volatile::{VolatileReplica, Volatility};
use super::work::{ReservedBytes, Staging, Storing, ToStage};
use crate::exit::SessionError;
use crate::limits::{LOST_STREAM_DRAIN, REPORTS_IN_FLIGHT};
use crate::pace::AwaitedRun;
use crate::tablets::Tablet;
use ::metrics::counter;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesOrdered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tracing::info;
use untorn_api::leader::{LeaderError, Reported, StreamOpened, StreamState};
use untorn_api::limits::BATCH_BYTES;
use untorn_api::metrics::{STREAM, STREAM_BATCHES, STREAM_BYTES, STREAM_RECORDS};
use untorn_api::source::{SourceError, Stream, StreamEvent};
use untorn_core::coordinator::{CommitOrder, Notice, Report};
use untorn_core::flow::{BatchRouter, RoutedRun, Window};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::SourceBatch;

/// An open stream that is being pulled.
///
/// A single loop without subtasks pipelines the work: while one run is being stored, the next one
/// accumulates, and the reports of earlier runs are in flight to the transaction log.
pub(crate) struct Pull<'a> {
    puller: &'a Puller,
    opened: &'a StreamOpened,
    tablets: &'a [Tablet],
    /// The run that is accumulating.
    router: BatchRouter,
    /// The transactions of that run.
    xids: RunXids,
    /// The positions and sizes of the runs that are not acknowledged yet.
    window: Window,
    /// The run that is being written to the tablets.
    storing: Storing<'a>,
    rules: RulesReading<'a>,
    /// The chunk that is being written to the tablets, and the next one.
    staging: Staging<'a>,
    /// The reports that await the leader's reply, oldest first.
    reports: FuturesOrdered<BoxFuture<'a, Result<Reported, LeaderError>>>,
    volatility: Volatility<'a>,
    turn: Turn,
    awaited_run: Option<AwaitedRun<'a>>,
    throttle: Throttle,
    idle: IdleReports,
    /// The tablet or stream for which the leader has paused this stream.
    paused_for: Option<String>,
    /// This stream's use of the memory budget.
    reserved: ReservedBytes<'a>,
    stream: Box<dyn Stream>,
}

impl<'a> Pull<'a> {
    pub(crate) fn new(
        puller: &'a Puller,
        opened: &'a StreamOpened,
        tablets: &'a [Tablet],
        router: BatchRouter,
        stream: Box<dyn Stream>,
    ) -> Self {
        // Without notes, a transaction that is read again may meet other definitions of its tables.
        let may_be_volatile = stream.has_notes() && opened.commit_order == CommitOrder::Ordered;
        let mut replica = None;
        if may_be_volatile {
            replica = VolatileReplica::among(tablets, opened.stream);
        }
        Self {
            puller,
            opened,
            tablets,
            router,
            xids: RunXids::default(),
            window: Window::new(opened.resume.after, REPORTS_IN_FLIGHT),
            storing: Storing::default(),
            rules: RulesReading::default(),
            staging: Staging::default(),
            reports: FuturesOrdered::new(),
            volatility: Volatility::new(replica),
            turn: Turn::default(),
            awaited_run: None,
            throttle: Throttle::new(),
            idle: IdleReports::new(),
            paused_for: None,
            reserved: ReservedBytes::new(puller),
            stream,
        }
    }

    /// Pulls until the stream fails or a requested drain completes.
    pub(crate) async fn run(mut self) -> Result<SessionEnd, SessionError> {
        let Puller { context, budget, backlog, pace, index, .. } = self.puller;
        let mut draining = self.puller.draining.clone();
        // A lost server may never send its records again, so those that have arrived are drained
        // before its error ends the session.
        let mut lost: Option<(SourceError, Instant)> = None;
        loop {
            self.follow_leader().await?;
            let drain = *draining.borrow() || lost.is_some();
            if drain {
                self.volatility.hurry();
            }
            if let Some((_, deadline)) = &mut lost
                && (!self.volatility.is_settled() || self.rules.is_busy())
            {
                *deadline = Instant::now() + LOST_STREAM_DRAIN;
            }

            // A run waits for its turn so that it collects more records. That is useless if it is
            // full, and harmful if a shutdown waits for it.
            let pace_changed = pace.changed();
            let cycle = if drain { None } else { pace.cycle() };
            self.turn.follow(cycle, pace.spread(), &mut *self.stream);
            let now = Instant::now();
            if self.turn.is_due(now) || !self.can_accept_event() || !budget.may_pull(*index) {
                self.store_next();
            }

            // A chunk's first row may omit unchanged values, which its tablet fills in from earlier
            // writes. Such a chunk waits until those writes are stored.
            let is_all_stored = !self.storing.is_busy() && self.router.is_empty();
            self.staging.begin_next(self.tablets, is_all_stored);
            let is_drained = drain
                && self.window.is_empty()
                && self.staging.is_idle()
                && self.volatility.is_settled();
            if let Some((error, _)) = lost.take_if(|(_, deadline)| is_drained || *deadline <= now) {
                return Err(error.into());
            }
            if is_drained {
                return Ok(SessionEnd::Drained);
            }

            // This future is created before the budget is checked, so that no release is missed.
            let freed = budget.freed();
            let stalls = self.storing.stalls();
            let paused = self.paused_for.is_some();
            let throttled = backlog.is_long() && now < self.throttle.until;
            let is_held_back = drain || paused || throttled;
            let may_pull = !is_held_back && self.can_accept_event() && budget.may_pull(*index);
            let is_idle = self.window.is_empty() && (may_pull || paused);

            // There was room for the event when its decoding began, and only events take room.
            let awaits_event = may_pull || self.stream.is_decoding() && lost.is_none();
            let wake_at =
                lost.as_ref().map(|(_, deadline)| *deadline).or(self.turn.changes_at(now));
            let is_postgres = self.opened.commit_order != CommitOrder::CommonClock;

            // Work in flight comes before new records, so that a busy source cannot starve it.
            tokio::select! {
                biased;
                Some(has_waited) = &mut self.rules.job => {
                    let has_waited = has_waited?;
                    if let Some(report) = self.rules.end() {
                        self.report(report);
                    }
                    // A lost stream keeps its state, by which a promotion waits for its drain.
                    if let Some((_, deadline)) = &mut lost {
                        *deadline = Instant::now() + LOST_STREAM_DRAIN;
                    } else if has_waited {
                        self.report_state(StreamState::Running).await?;
                    }
                }
                Some(stored) = &mut self.storing.job => self.on_stored(stored).await?,
                Some(reported) = self.reports.next() => self.on_reported(reported?)?,
                Some(staged) = &mut self.staging.job => {
                    self.reserved.release(self.staging.end());
                    staged?;
                }
                Some(lost) = &mut self.volatility.settling => {
                    self.stream.acknowledge(self.volatility.on_settled(lost?)?);
                    if self.volatility.stalls_at.take().is_none() {
                        self.report_state(StreamState::Running).await?;
                    }
                }
                // Empty responses from the source must not postpone the idle report.
                () = sleep_until(self.idle.until), if is_idle => {
                    if self.idle.take_due(self.stream.acknowledged()) {
                        self.router.force_report();
                    }
                }
                event = self.stream.next(), if awaits_event => match event {
                    Err(error @ SourceError::Retry(_)) if is_postgres => {
                        lost = Some((error, Instant::now() + LOST_STREAM_DRAIN));
                    }
                    event => self.handle_event(event).await?,
                },
                // The empty branches wake the loop when a condition above may have changed.
                Some(()) = OptionFuture::from(wake_at.map(sleep_until)) => {}
                () = pace_changed => {}
                () = freed, if !may_pull => {}
                () = backlog.shortened(), if throttled => {}
                () = sleep_until(self.throttle.until), if throttled => {}
                () = context.woken() => {}
                () = drain_requested(&mut draining), if !drain => {}
                Some(()) = OptionFuture::from(self.volatility.stalls_at.map(sleep_until)) => {
                    self.volatility.stalls_at = None;
                    let tablet = self.tablet_names();
                    self.report_state(StreamState::BackPressure { tablet }).await?;
                }
                () = stalls, if self.storing.is_busy() => {
                    self.storing.mark_stalled();
                    let tablet = self.tablet_names();
                    self.report_state(StreamState::BackPressure { tablet }).await?;
                }
            }
        }
    }

    /// Follows the transaction leader's directives: ends the session, pauses, or reports
    /// transactions that are no longer running.
    async fn follow_leader(&mut self) -> Result<(), SessionError> {
        let context = &self.puller.context;
        if let Some(error) = context.take_end() {
            return Err(error);
        }
        let pause_for = context.pause_for();
        if pause_for != self.paused_for {
            self.paused_for.clone_from(&pause_for);
            let state = match pause_for {
                Some(tablet) => StreamState::BackPressure { tablet },
                None => StreamState::Running,
            };
            self.report_state(state).await?;
        }

        // The stream has passed the point up to which these transactions could have committed, so
        // the leader may now abort them (rule "aborts are facts").
        for transactions in context.take_not_running(self.router.reached()) {
            self.router.push_not_running(transactions);
        }
        Ok(())
    }

    /// Whether there is room for the source's next event, be it a chunk or a batch.
    fn can_accept_event(&self) -> bool {
        !self.staging.is_full() && self.router.bytes() < BATCH_BYTES && !self.volatility.ends_run()
    }

    /// Starts storing the accumulated run, unless the previous one is not reported yet, or a chunk,
    /// which may belong to this run, is being staged.
    fn store_next(&mut self) {
        let is_busy = self.storing.is_busy() || self.rules.is_busy() || self.staging.is_busy();
        if is_busy || !self.window.may_store() || !self.volatility.is_settled() {
            return;
        }
        if let Some(run) = self.router.take() {
            self.window.received(run.report.upto);
            self.window.storing(run.report.upto, run.bytes);
            self.turn.record_run();
            self.awaited_run = self.turn.is_light().then(|| self.puller.pace.await_run());
            let xids = std::mem::take(&mut self.xids);
            let follower = self.tablets.first().and_then(|first| first.leader.schema()?.follower());
            if let Some(follower) = follower
                && !run.report.facts.is_empty()
            {
                self.rules.begin(self.puller, self.opened, follower, run.report.upto.term, xids);
            }
            self.storing.begin(self.volatility.store(self.tablets, run));
        }
    }

    /// Handles a run that is now durable at its tablets.
    async fn on_stored(
        &mut self,
        stored: Result<RoutedRun, SessionError>,
    ) -> Result<(), SessionError> {
        let was_stalled = self.storing.end();
        let run = stored?;
        self.window.stored();
        self.volatility.on_stored();
        if was_stalled {
            self.report_state(StreamState::Running).await?;
        }
        if planted(Bug::AcknowledgedWhenStored) {
            self.stream.acknowledge(run.report.upto);
        }
        if let Some(report) = self.rules.admit(run.report) {
            self.report(report);
        }
        self.awaited_run = None;
        Ok(())
    }

    fn report(&mut self, mut report: Report) {
        // The leader keeps finished transactions until it learns that the source will not send
        // them again (rule "forgetting").
        let acknowledged = self.stream.acknowledged();
        self.window.acknowledged(acknowledged);
        report.acknowledged = acknowledged;
        self.reports.push_back(self.puller.leader.report(report));
        self.idle.record_report(acknowledged);
        self.publish_positions();
    }

    /// Acknowledges a report that is now durable in the transaction log, so that the source may
    /// discard its records.
    fn on_reported(&mut self, reported: Reported) -> Result<(), SessionError> {
        let run_bytes = self
            .window
            .reported(reported.checkpoint)
            .map_err(|cause| SessionError::Retry(cause.into()))?;
        self.reserved.release(run_bytes);
        self.stream.acknowledge(self.volatility.on_reported(reported.acknowledge));
        self.publish_positions();
        Ok(())
    }

    async fn handle_event(
        &mut self,
        event: Result<StreamEvent, SourceError>,
    ) -> Result<(), SessionError> {
        match self.on_event(event) {
            Ok(None) => Ok(()),
            Ok(Some(notice)) => self.notify(notice).await,
            Err(error) => {
                self.report_stored().await?;
                Err(error)
            }
        }
    }

    /// Adds a source event to the accumulating run, or queues it for staging before anything else
    /// is pulled. Returns a notice that must go to the leader.
    fn on_event(
        &mut self,
        event: Result<StreamEvent, SourceError>,
    ) -> Result<Option<Notice>, SessionError> {
        let event = event?;
        let responded_at = self.puller.clock.now();
        self.puller.context.update_progress(|progress| {
            progress.responded_at = responded_at;
            if progress.note_activity(&event) {
                self.puller.pace.activity.record();
            }

            // With a common clock, safe time measures a stream's lag.
            if let StreamEvent::Batch(batch) = &event
                && self.opened.commit_order != CommitOrder::CommonClock
            {
                progress.update_lateness(batch);
            }
        });

        // Nothing is overwritten here, because events are pulled only while `next` is empty.
        self.staging.next = match event {
            StreamEvent::Batch(batch) => self.add_batch(batch)?,
            StreamEvent::Chunk(chunk) => {
                self.count(chunk.writes.len(), chunk.bytes);
                let bytes = chunk.bytes;
                let routed =
                    self.router.chunk(chunk).map_err(|cause| SessionError::Stop(cause.into()))?;
                Some(ToStage::Chunk(routed, bytes))
            }
            StreamEvent::Dropped(dropped) => Some(ToStage::Dropped(self.router.dropped(dropped))),
            StreamEvent::Notice(notice) => return Ok(Some(notice)),
        };
        Ok(None)
    }

    /// Adds a batch to the accumulating run. Returns the staged chunks that must be dropped because
    /// the batch shows them to be repeats.
    fn add_batch(&mut self, batch: SourceBatch) -> Result<Option<ToStage>, SessionError> {
        self.count(batch.record_count(), batch.bytes);
        self.puller.pace.record(batch.commit_times().count());
        self.window.received(batch.upto);

        self.volatility.on_batch(&batch);
        self.xids.add(&batch);
        self.router.push(batch).map_err(SessionError::Stop)?;

        // Advance the tablet's watermark even if the batch has no writes. If the tablet later loses
        // the definitions, its watermark is then behind the log's, and the loss is detected.
        if self.puller.context.take_stored_definitions() {
            self.router.force_watermark();
        }

        let repeated = self.router.take_repeated_chunks();
        if repeated.is_empty() {
            return Ok(None);
        }
        Ok(Some(ToStage::Dropped(repeated)))
    }

    /// Passes a CDC service's notice to the leader, after the reports of what is already stored.
    async fn notify(&mut self, notice: Notice) -> Result<(), SessionError> {
        let stream = &self.puller.context.name;
        match &notice {
            Notice::Children(_, new) => {
                info!(
                    parent: None,
                    stream,
                    tablets = new.names.join(", "),
                    "the service announced new tablets"
                )
            }
            Notice::RowsChanged => info!(parent: None, stream, "the service requested a new copy"),
            _ => {}
        }

        self.report_stored().await?;
        let puller = puller_id(self.opened);
        let result = self.puller.leader.notify(puller, notice).await?;
        self.router.add_streams(result.streams);
        // The reply carries the directives that result from the notice.
        Ok(self.report_state(StreamState::Running).await?)
    }

    /// Waits until the run that is being stored and all pending reports are in the transaction log.
    /// Does nothing for a PostgreSQL source.
    ///
    /// An operator who fixes a CDC service may change any record after the checkpoint. If a tablet
    /// had already stored such a record, it would skip the corrected version.
    async fn report_stored(&mut self) -> Result<(), SessionError> {
        if self.opened.commit_order != CommitOrder::CommonClock {
            return Ok(());
        }
        loop {
            tokio::select! {
                biased;
                Some(stored) = &mut self.storing.job => self.on_stored(stored).await?,
                Some(reported) = self.reports.next() => self.on_reported(reported?)?,
                else => break,
            }
        }
        Ok(())
    }

    /// Reports the stream's state to the leader. The future does not borrow `self`, because the
    /// stream is not `Sync`.
    fn report_state(
        &self,
        state: StreamState,
    ) -> impl Future<Output = Result<(), LeaderError>> + use<'a> {
        let puller = self.puller;
        let opened = self.opened;
        async move { puller.report_state(puller_id(opened), state).await }
    }

    /// Adds a received batch or chunk to the memory budget, the progress and the metrics.
    fn count(&mut self, records: usize, bytes: usize) {
        self.reserved.acquire(bytes);
        self.turn.record_bytes(bytes);
        self.throttle.record_bytes(bytes);
        let name = || self.puller.context.name.clone();
        self.puller.context.update_progress(|progress| progress.records += records as u64);
        counter!(STREAM_BATCHES, STREAM => name()).increment(1);
        counter!(STREAM_RECORDS, STREAM => name()).increment(records as u64);
        counter!(STREAM_BYTES, STREAM => name()).increment(bytes as u64);
    }

    fn publish_positions(&self) {
        let [received, durable, checkpointed] = self.window.positions();
        self.puller.context.update_progress(|progress| {
            progress.received = received;
            progress.durable = durable;
            progress.checkpointed = checkpointed;
        });
    }

    /// Returns the names of all replica tablets, since it is not known which of them has stalled.
    fn tablet_names(&self) -> String {
        self.tablets.iter().map(|tablet| tablet.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}
