//! Pulling an open stream: records in, parts out to the tablets, reports out to the leader.

use super::pacing::{IdleReports, Pacing};
use super::puller::{Puller, SessionEnd, drain_requested};
use super::work::{HeldBytes, Staging, Storing, ToStage, store};
use crate::applier::exit::SessionError;
use crate::applier::leader::{LeaderError, PullerId, Reported, StreamOpened, StreamState};
use crate::applier::tablets::Tablet;
use crate::coordinator::{CommitOrder, Notice};
use crate::flow::{BatchRouter, RoutedRun, Window};
use crate::limits::{BATCH_BYTES, REPORTS_IN_FLIGHT};
use crate::metrics::{STREAM, STREAM_BATCHES, STREAM_BYTES, STREAM_RECORDS};
use crate::planted::{Bug, planted};
use crate::source::{SourceError, Stream, StreamEvent};
use ::metrics::counter;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt};
use tokio::time::sleep_until;
use tracing::info;

/// An open stream that is being pulled.
///
/// One loop, no task of its own for any part of it: while one run is being stored, the next gathers, and the reports of
/// those before are on their way to the log.
pub(crate) struct Pull<'a> {
    puller: &'a Puller,
    opened: &'a StreamOpened,
    tablets: &'a [Tablet],
    /// The run that gathers.
    router: BatchRouter,
    window: Window,
    storing: Storing<'a>,
    staging: Staging<'a>,
    reports: FuturesOrdered<BoxFuture<'a, Result<Reported, LeaderError>>>,
    pacing: Pacing,
    idle: IdleReports,
    /// What the leader has the stream pause for.
    paused_for: Option<String>,
    held: HeldBytes<'a>,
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
        Self {
            puller,
            opened,
            tablets,
            router,
            window: Window::new(opened.resume.after, REPORTS_IN_FLIGHT),
            storing: Storing::default(),
            staging: Staging::default(),
            reports: FuturesOrdered::new(),
            pacing: Pacing::new(),
            idle: IdleReports::new(),
            paused_for: None,
            held: HeldBytes::new(puller),
            stream,
        }
    }

    /// Pulls until the stream fails, or everything has drained as was asked.
    pub(crate) async fn run(mut self) -> Result<SessionEnd, SessionError> {
        let Puller { context, budget, backlog, index, .. } = self.puller;
        let mut draining = self.puller.draining.clone();
        loop {
            self.follow_leader().await?;
            let drain = *draining.borrow();
            // Only while something may still join the run.
            let gathers = !(drain || self.staging.is_full()) && self.has_room() && self.pacing.gathers();
            if !gathers {
                self.store_next();
            }
            // A chunk that begins with a row to be filled waits until everything before it is stored.
            self.staging.begin_next(self.tablets, !self.storing.is_busy() && self.router.is_empty());
            if drain && self.window.is_empty() && self.staging.is_over() {
                return Ok(SessionEnd::Drained);
            }
            let (freed, stalls) = (budget.freed(), self.storing.stalls());
            let paused = self.paused_for.is_some();
            let slowly = backlog.is_long() && self.pacing.is_paced();
            let may_pull =
                !(drain || self.staging.is_full() || paused || slowly) && self.has_room() && budget.may_pull(*index);
            tokio::select! {
                biased;
                Some(stored) = &mut self.storing.job => self.on_stored(stored).await?,
                Some(reported) = self.reports.next() => self.on_reported(reported?)?,
                Some(staged) = &mut self.staging.job => {
                    self.held.give_back(self.staging.end());
                    staged?;
                }
                // A source that answers that nothing came must not put this off.
                () = sleep_until(self.idle.until), if self.window.is_empty() && (may_pull || paused) => {
                    if self.idle.is_news(self.stream.acknowledged()) {
                        self.router.push_nothing();
                    }
                }
                event = self.stream.next(), if may_pull => match self.on_event(event) {
                    Ok(None) => {}
                    Ok(Some(notice)) => self.notify(notice).await?,
                    Err(error) => return Err(self.report_stored().await.err().unwrap_or(error)),
                },
                () = sleep_until(self.pacing.gathers_until), if gathers => {}
                () = freed, if !may_pull => {}
                () = backlog.shortened(), if slowly => {}
                () = sleep_until(self.pacing.paced_until), if slowly => {}
                () = context.woken() => {}
                () = drain_requested(&mut draining), if !drain => {}
                () = stalls, if self.storing.is_busy() => {
                    self.storing.is_told();
                    self.report_state(StreamState::BackPressure { tablet: self.tablet_names() }).await?;
                }
            }
        }
    }

    /// Does what the transaction leader asked for: ends, pauses, or reports what the source does not know as running.
    async fn follow_leader(&mut self) -> Result<(), SessionError> {
        let context = &self.puller.context;
        if let Some(error) = context.take_end() {
            return Err(error.into());
        }
        let pause_for = context.pause_for();
        if pause_for != self.paused_for {
            self.paused_for.clone_from(&pause_for);
            let state = pause_for.map_or(StreamState::Running, |tablet| StreamState::BackPressure { tablet });
            self.report_state(state).await?;
        }
        for transactions in context.take_not_running(self.router.passed()) {
            self.router.push_not_running(transactions);
        }
        Ok(())
    }

    /// Whether the run that gathers may grow.
    fn has_room(&self) -> bool {
        self.router.bytes() < BATCH_BYTES
    }

    /// Begins to store the run that gathered, if none is being stored. What is being staged may belong to it.
    fn store_next(&mut self) {
        if !(self.storing.is_busy() || self.staging.is_busy())
            && self.window.may_store()
            && let Some(run) = self.router.take()
        {
            self.window.received(run.report.upto);
            self.window.storing(run.report.upto, run.bytes);
            self.pacing.begin_run();
            self.storing.begin(store(self.tablets, run));
        }
    }

    /// A run is durable at its tablets: its report goes out.
    async fn on_stored(&mut self, stored: Result<RoutedRun, SessionError>) -> Result<(), SessionError> {
        let was_stalled = self.storing.end();
        let mut run = stored?;
        self.window.stored();
        if was_stalled {
            self.report_state(StreamState::Running).await?;
        }
        if planted(Bug::AcknowledgedWhenStored) {
            self.stream.acknowledge(run.report.upto);
        }
        let acknowledged = self.stream.acknowledged();
        self.window.acknowledged(acknowledged);
        run.report.acknowledged = acknowledged;
        self.reports.push_back(self.puller.leader.report(run.report));
        self.idle.reports(acknowledged);
        self.note_positions();
        Ok(())
    }

    /// A report is durable in the log: the source may forget what it covers.
    fn on_reported(&mut self, reported: Reported) -> Result<(), SessionError> {
        self.held
            .give_back(self.window.reported(reported.checkpoint).map_err(|cause| SessionError::Retry(cause.into()))?);
        self.stream.acknowledge(reported.acknowledge);
        self.note_positions();
        Ok(())
    }

    /// Takes what the source sent into the run that gathers, or has it staged before anything else is pulled. Answers what is for
    /// the leader.
    fn on_event(&mut self, event: Result<StreamEvent, SourceError>) -> Result<Option<Notice>, SessionError> {
        let event = event?;
        let answered_at = self.puller.clock.now();
        self.puller.context.update_progress(|progress| {
            progress.answered_at = answered_at;
            // With a common clock, safe time says how late a stream is.
            if let StreamEvent::Batch(batch) = &event
                && self.opened.commit_order != CommitOrder::CommonClock
            {
                progress.note_lateness(batch);
            }
        });
        self.staging.next = match event {
            StreamEvent::Batch(batch) => {
                self.count(batch.records.len(), batch.bytes);
                self.held.take(batch.bytes);
                self.pacing.took_batch(&batch);
                self.window.received(batch.upto);
                self.router.push(batch).map_err(SessionError::Stop)?;
                let came_again = self.router.take_came_again();
                (!came_again.is_empty()).then_some(ToStage::Dropped(came_again))
            }
            StreamEvent::Chunk(chunk) => {
                self.count(chunk.writes.len(), chunk.bytes);
                let bytes = chunk.bytes;
                self.held.take(bytes);
                self.pacing.took(bytes);
                Some(ToStage::Chunk(self.router.chunk(chunk).map_err(|cause| SessionError::Stop(cause.into()))?, bytes))
            }
            StreamEvent::Dropped(dropped) => Some(ToStage::Dropped(self.router.dropped(dropped))),
            StreamEvent::Notice(notice) => return Ok(Some(notice)),
        };
        Ok(None)
    }

    async fn notify(&mut self, notice: Notice) -> Result<(), SessionError> {
        let stream = &self.puller.context.name;
        match &notice {
            Notice::Children(_, new) => info!(stream, tablets = new.names.join(", "), "the service names new tablets"),
            Notice::RowsChanged => info!(stream, "the service asks for a new copy"),
            _ => {}
        }
        self.report_stored().await?;
        let puller = PullerId { stream: self.opened.stream, epoch: self.opened.puller };
        self.router.learn(self.puller.leader.notify(puller, notice).await?.streams);
        // The answer has what follows from it.
        Ok(self.report_state(StreamState::Running).await?)
    }

    /// Has the log hear of all that is stored of a CDC service's stream. Whoever fixes the service may change what was not
    /// taken, and the replica tablets would pass over what they hold already.
    async fn report_stored(&mut self) -> Result<(), SessionError> {
        while self.opened.commit_order == CommitOrder::CommonClock {
            tokio::select! {
                biased;
                Some(stored) = &mut self.storing.job => self.on_stored(stored).await?,
                Some(reported) = self.reports.next() => self.on_reported(reported?)?,
                else => break,
            }
        }
        Ok(())
    }

    /// Tells the leader what the stream does. Not by a borrow of the stream, which one thread at a time may use.
    fn report_state(&self, state: StreamState) -> impl Future<Output = Result<(), LeaderError>> + use<'a> {
        let (puller, opened) = (self.puller, self.opened);
        async move { puller.report_state(opened.stream, opened.puller, state).await }
    }

    fn count(&self, records: usize, bytes: usize) {
        let name = || self.puller.context.name.clone();
        self.puller.context.update_progress(|progress| progress.records += records as u64);
        counter!(STREAM_BATCHES, STREAM => name()).increment(1);
        counter!(STREAM_RECORDS, STREAM => name()).increment(records as u64);
        counter!(STREAM_BYTES, STREAM => name()).increment(bytes as u64);
    }

    fn note_positions(&self) {
        let [received, durable, checkpointed] = self.window.positions();
        self.puller.context.update_progress(|progress| {
            (progress.received, progress.durable, progress.checkpointed) = (received, durable, checkpointed);
        });
    }

    /// The tablets that the run in work goes to.
    fn tablet_names(&self) -> String {
        self.tablets.iter().map(|tablet| tablet.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}
