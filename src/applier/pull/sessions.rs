//! A puller's sessions: it creates its stream's slot, opens the stream and pulls it, again and again.

use super::catalog::LeaderCatalog;
use super::context::StreamContext;
use super::heartbeat::send_heartbeats;
use super::puller::{Puller, SessionEnd, drain_requested};
use super::retention;
use super::stream::Pull;
use crate::applier::exit::{ExitReason, SessionError};
use crate::applier::leader::{CreatedSlot, LeaderError, OpenStreamRequest, PullerId, StreamOpened, StreamState};
use crate::applier::tablets::Tablet;
use crate::coordinator::{CommitOrder, StreamPhase};
use crate::flow::{Backoff, BatchRouter, Opening};
use crate::limits::{PULLER_SAYS_EVERY_MS, RAN_WELL_MS, RETRY_FIRST_MS, RETRY_LAST_MS, STOPPED_RETRY_MS, TICK_MS};
use crate::metrics::{STREAM, STREAM_RECONNECTS};
use crate::problem::Kind;
use crate::record::{Epoch, OpId, ReplicaTabletId, SourceTabletId};
use crate::source::postgres::decoding::frame::lsn;
use crate::source::{NewSlot, Resume, SlotCreationGuard, SlotHolder, SourceError};
use ::metrics::counter;
use futures::future::try_join_all;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

impl Puller {
    /// Runs until it is told to drain, or the applier must end. Beside it this puller keeps in touch with the leader.
    pub(crate) async fn run(self, seed: u64) -> Result<(), ExitReason> {
        let (context, watched, leader) =
            (Arc::clone(&self.context), Arc::clone(&self.context), Arc::clone(&self.leader));
        tokio::select! {
            biased;
            ended = self.run_sessions(seed) => ended,
            () = send_heartbeats(context, leader) => Ok(()),
            () = retention::watch(&watched) => Ok(()),
        }
    }

    async fn run_sessions(mut self, seed: u64) -> Result<(), ExitReason> {
        let mut backoff =
            Backoff::new(Duration::from_millis(RETRY_FIRST_MS), Duration::from_millis(RETRY_LAST_MS), seed);
        let mut logged = None;
        let (mut held, mut making) = (None, None);
        loop {
            let mut opened = None;
            self.context.begin();
            let mut draining = self.draining.clone();
            let context = Arc::clone(&self.context);
            let session = tokio::select! {
                biased;
                session = self.session(held, &mut opened, &mut making, &mut backoff) => session,
                // What is still being opened or copied is not waited for; what is being pulled drains by itself.
                () = drained_before_pulling(&mut draining, &context) => {
                    self.abandon_slot().await;
                    return Ok(());
                }
            };
            held = opened.map_or(held, |(_, puller)| Some(puller));
            let (state, wait) = match session {
                Ok(SessionEnd::Drained) => return Ok(()),
                Ok(SessionEnd::Again) => continue,
                Err(error) => {
                    if matches!(error, SessionError::Fenced(_)) {
                        self.context.clear_opened();
                        opened = None;
                    }
                    self.after_error(error, opened, &mut backoff).await?
                }
            };
            self.context.update_progress(|progress| progress.state = state.clone());
            if let Some((stream, puller)) = opened {
                // Whoever cannot be told asks again when it opens.
                self.report_state(stream, puller, state.clone()).await.ok();
                if self.context.terms.borrow().phase == StreamPhase::Replaced {
                    self.context.report_state(StreamState::Waiting { cause: "it joins again, with a new copy".into() });
                    continue;
                }
            }
            self.log_news(&mut logged, &state);
            tokio::select! {
                biased;
                () = drain_requested(&mut self.draining) => return Ok(()),
                () = self.context.retry_requested() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// What the stream does after a session that failed, and for how long.
    ///
    /// # Errors
    /// The whole applier must end.
    async fn after_error(
        &self,
        error: SessionError,
        opened: Option<(SourceTabletId, Epoch)>,
        backoff: &mut Backoff,
    ) -> Result<(StreamState, Duration), ExitReason> {
        let stopped = |cause| (StreamState::Stopped { cause }, Duration::from_millis(STOPPED_RETRY_MS));
        Ok(match error {
            SessionError::Ended(ended) => return Err(ended),
            SessionError::Stop(cause) if cause.kind != Kind::SourceRewound => stopped(cause),
            // Asking costs nothing, and it is to go on as soon as it may.
            SessionError::Stop(cause) | SessionError::StandStill(cause) => {
                (StreamState::Stopped { cause }, Duration::from_millis(PULLER_SAYS_EVERY_MS))
            }
            SessionError::LacksRow(table, cause) => match (opened, self.context.is_elsewhere()) {
                (Some((stream, _)), false) => match self.leader.lacks_row(stream, table).await {
                    Err(LeaderError::Stop(_)) => stopped(cause),
                    _ => {
                        let cause = cause.with_remedy("the table is copied again");
                        (StreamState::Waiting { cause }, backoff.next_wait())
                    }
                },
                _ => (StreamState::Waiting { cause }, backoff.next_wait()),
            },
            SessionError::Retry(cause) => {
                counter!(STREAM_RECONNECTS, STREAM => self.context.name.clone()).increment(1);
                (StreamState::Waiting { cause }, backoff.next_wait())
            }
            SessionError::Fenced(cause) => (StreamState::Waiting { cause }, backoff.next_wait()),
        })
    }

    /// Logs a cause once, not at every attempt.
    fn log_news(&self, logged: &mut Option<StreamState>, state: &StreamState) {
        if logged.as_ref() == Some(state) {
            return;
        }
        match state {
            StreamState::Stopped { cause } => warn!(stream = %self.context.name, %cause, "the stream stops"),
            StreamState::Waiting { cause } => warn!(stream = %self.context.name, %cause, "the stream is opened again"),
            _ => {}
        }
        *logged = Some(state.clone());
    }

    async fn session(
        &self,
        held: Option<Epoch>,
        opened_as: &mut Option<(SourceTabletId, Epoch)>,
        making: &mut SlotCreationGuard,
        backoff: &mut Backoff,
    ) -> Result<SessionEnd, SessionError> {
        let holders = if self.has_rivals && making.is_none() { self.slot_holders().await } else { Vec::new() };
        let opened = Arc::new(self.take(held).await?);
        // The copier queries the source before the stream is open, and must not take an old primary's answers.
        self.context.source.follows(&opened.resume.identity);
        // The leader has lifted a stored stop, and would store it again.
        if matches!(self.context.progress().state, StreamState::Stopped { cause } if cause.kind == Kind::SourceRewound)
        {
            self.context.report_state(StreamState::NotPolled);
        }
        // Until there is news, the leader hears what it heard before.
        self.context.set_opened(Arc::clone(&opened));
        *opened_as = Some((opened.stream, opened.puller));
        self.context.update_progress(|progress| {
            progress.owner = opened.owner;
            if !opened.slot_stands {
                progress.received = OpId::ZERO;
            }
        });
        match opened.resume.terms.phase {
            StreamPhase::Finished => return self.stand_by(&opened, Duration::from_millis(PULLER_SAYS_EVERY_MS)).await,
            StreamPhase::Awaits(_) if opened.slot_stands => {
                return self.stand_by(&opened, Duration::from_millis(TICK_MS)).await;
            }
            _ => {}
        }
        let streams = opened.streams.iter().cloned().collect();
        let tablets = self.tablets.of(&opened.map).map_err(SessionError::Stop)?;
        let tablets: Vec<Tablet> = tablets.into_iter().map(|tablet| tablet.knowing(&streams)).collect();
        let marks = announce(&self.context.name, &tablets, &opened).await?;
        self.evict(&holders).await?;
        let catalog = Arc::new(LeaderCatalog {
            leader: Arc::clone(&self.leader),
            puller: PullerId { stream: opened.stream, epoch: opened.puller },
        });
        let made = making.take();
        if !opened.slot_stands {
            drop(made);
            *making = self.create_slot_while_ours(&opened).await?;
            return Ok(SessionEnd::Again);
        }
        let resume = Resume {
            stored: marks.iter().map(|(_, mark)| *mark).max().unwrap_or_default(),
            streams: opened.streams.iter().map(|(name, _)| name.clone()).collect(),
            ..opened.resume.clone()
        };
        let (stream, keeper) = self.context.source.open(resume, catalog).await?;
        drop(made);
        if let Some(identity) = stream.identity().filter(|identity| *identity != opened.resume.identity) {
            let (identity, start) = (identity.to_owned(), stream.start());
            self.report_identity(&opened, start.unwrap_or(opened.resume.after), identity).await?;
            if start.is_some() {
                // What comes now follows another position than the one that this session was opened with.
                return Ok(SessionEnd::Again);
            }
        }
        let mut keepers = JoinSet::new();
        keepers.spawn(keeper);
        self.context.update_progress(|progress| progress.backlog_end = stream.backlog_end());
        self.report_state(opened.stream, opened.puller, StreamState::Running).await?;
        let after = match opened.resume.after {
            after if opened.commit_order == CommitOrder::CommonClock => after.to_string(),
            after => lsn(after.term),
        };
        info!(stream = %self.context.name, puller = %opened.puller, %after, "the stream runs");
        let began = Instant::now();
        let router = BatchRouter::new(opening(&opened, marks));
        let pull = Pull::new(self, &opened, &tablets, router, stream);
        let ended = tokio::select! {
            ended = pull.run() => ended,
            never = self.track_identity(&opened) => match never {},
            () = self.context.until(|terms| terms.end_session_of(opened.puller)) => Ok(SessionEnd::Again),
        };
        // A stream that breaks as soon as it runs is no better than one that does not open.
        if began.elapsed() >= Duration::from_millis(RAN_WELL_MS) {
            backoff.reset();
        }
        ended
    }

    /// Keeps a stream that has nothing to pull now, until that changes.
    async fn stand_by(&self, opened: &StreamOpened, asks_every: Duration) -> Result<SessionEnd, SessionError> {
        loop {
            let state = match &self.context.terms.borrow().phase {
                StreamPhase::Awaits(cause) => StreamState::Waiting { cause: cause.clone().into() },
                StreamPhase::Finished => StreamState::NotPolled,
                _ => return Ok(SessionEnd::Again),
            };
            self.report_state(opened.stream, opened.puller, state).await?;
            tokio::time::sleep(asks_every).await;
        }
    }

    /// Has the log keep what the source knows of its server by now.
    async fn track_identity(&self, opened: &StreamOpened) -> Infallible {
        loop {
            tokio::time::sleep(Duration::from_millis(PULLER_SAYS_EVERY_MS)).await;
            if let Some(identity) = self.context.source.known() {
                // Who is not heard is asked again.
                self.report_identity(opened, opened.resume.after, identity).await.ok();
            }
        }
    }

    /// Has the log keep which server the stream is read from. Until it does, its questions name the server before.
    async fn report_identity(&self, opened: &StreamOpened, start: OpId, identity: String) -> Result<(), LeaderError> {
        let puller = PullerId { stream: opened.stream, epoch: opened.puller };
        let slot = CreatedSlot { start, identity: identity.clone(), tables: Vec::new() };
        self.leader.slot(puller, slot).await?;
        self.context.source.follows(&identity);
        Ok(())
    }

    /// Who is in the way at the slot. To be asked *before* the log gives this puller the stream, which fences all of them. So a
    /// process that was frozen in between never ends its successor's sessions.
    async fn slot_holders(&self) -> Vec<SlotHolder> {
        // Opening the stream says what ails a server that does not answer.
        self.context.source.slot_holders().await.unwrap_or_default()
    }

    async fn evict(&self, holders: &[SlotHolder]) -> Result<(), SessionError> {
        if !holders.is_empty() {
            self.context.source.evict(holders).await?;
            info!(stream = %self.context.name, "an earlier leader's sessions at the slot were ended");
        }
        Ok(())
    }

    /// With rivals the slot may be a successor's by now. One that is not is made anew by whoever takes the stream next.
    async fn abandon_slot(&self) {
        if !self.has_rivals {
            self.context.source.abandon_slot().await;
        }
    }

    /// Takes the stream. The first time in this process its slot may be one that this log never made.
    async fn take(&self, held: Option<Epoch>) -> Result<StreamOpened, SessionError> {
        let found = match held {
            Some(_) => Ok(None),
            None => self.context.source.found_slot().await.map_err(SourceError::into_problem),
        };
        let opened = self
            .leader
            .open_stream(&self.context.name, OpenStreamRequest { puller: self.puller.clone(), held, found })
            .await;
        if matches!(opened, Err(LeaderError::Fenced(_))) {
            self.context.set_elsewhere();
        }
        Ok(opened?)
    }

    /// Creates the stream's slot, unless another puller has the stream by then: it may wait for long, and what was begun is
    /// in the way of that one.
    async fn create_slot_while_ours(&self, opened: &StreamOpened) -> Result<SlotCreationGuard, SessionError> {
        let created = tokio::select! {
            biased;
            created = self.create_slot(opened) => created,
            error = self.context.ends() => Err(error.into()),
        };
        if created.is_err() {
            self.abandon_slot().await;
        }
        created
    }

    /// Creates the stream's slot, and hands its snapshot to the copier once the log says that it stands.
    async fn create_slot(&self, opened: &StreamOpened) -> Result<SlotCreationGuard, SessionError> {
        let puller = PullerId { stream: opened.stream, epoch: opened.puller };
        // One name at all tablets, so that a service can keep a child's log for its parent's readers.
        let (known, new) = (&opened.resume.identity, format!("untorn-{}", opened.log_id));
        if let Some(notice) = self.context.source.subscribe(if known.is_empty() { &new } else { known }).await? {
            return Ok(self.leader.notify(puller, notice).await.map(|_| None)?);
        }
        let NewSlot { start, identity, snapshot, making } = self.context.source.create_slot().await?;
        let tables = snapshot.iter().flat_map(|snapshot| snapshot.tables());
        let tables = tables.map(|table| table.published.clone()).collect();
        self.context.source.slot_stands();
        let base = self.leader.slot(puller, CreatedSlot { start, identity, tables }).await?;
        if let Some(snapshot) = snapshot {
            self.context.hand_over(base, snapshot);
        }
        Ok(making)
    }
}

/// Ends when draining is asked for while no records are on their way. What is being pulled drains by itself, and this
/// must not end before it.
async fn drained_before_pulling(draining: &mut watch::Receiver<bool>, context: &StreamContext) {
    drain_requested(draining).await;
    if context.is_pulled() {
        std::future::pending().await
    }
}

/// Every tablet hears of the new puller before its mark is read (rule "fencing"), and must hold what the log says it stored (rule "map in the log").
async fn announce(
    name: &str,
    tablets: &[Tablet],
    opened: &StreamOpened,
) -> Result<Vec<(ReplicaTabletId, OpId)>, SessionError> {
    let announced = tablets.iter().map(|tablet| async move {
        let mark = tablet.leader.announce_puller(opened.stream, opened.owner, opened.puller).await;
        let mark = mark.map_err(|error| tablet.session_error(&error))?.stored;
        let logged = opened.stored.iter().find(|(id, _)| *id == tablet.id).map_or(OpId::ZERO, |(_, at)| *at);
        tablet.check_mark(name, mark, logged)?;
        Ok((tablet.id, mark))
    });
    try_join_all(announced).await
}

fn opening(opened: &StreamOpened, marks: Vec<(ReplicaTabletId, OpId)>) -> Opening {
    let branches = |applying: bool| {
        let chosen = opened.resume.open_branches.iter().filter(move |branch| branch.applying == applying);
        chosen.map(|branch| (branch.transaction.clone(), branch.opened)).collect()
    };
    Opening {
        stream: opened.stream,
        owner: opened.owner,
        puller: opened.puller,
        map: opened.map.clone(),
        report_conflicts: opened.commit_order == CommitOrder::Atomic,
        streams: opened.streams.iter().cloned().collect(),
        checkpoint: opened.resume.after,
        open: branches(false),
        // Only where a branch is named by its transaction alone: a prepared one is ended by where it opened.
        applied: if opened.commit_order == CommitOrder::CommonClock { branches(true) } else { Vec::new() },
        marks,
        terms: (opened.commit_order == CommitOrder::CommonClock).then(|| opened.resume.terms.clone()),
    }
}
