//! Carries decisions to one replica tablet.

use super::{ApplyQueue, QueuedDecisions, Tablet};
use crate::applier::exit::{ExitReason, SessionError};
use crate::applier::host::{Clock, Host};
use crate::applier::leader::{LeaderCommand, LeaderHandle};
use crate::coordinator::{CommitOrder, Coordinator, Decided, Work};
use crate::flow::Backoff;
use crate::limits::{ANNOUNCE_AGAIN_MS, RETRY_FIRST_MS, RETRY_LAST_MS, SYNC_AFTER_MS, SYNC_AT_LEAST_EVERY_MS};
use crate::metrics::COMMIT_TO_VISIBLE;
use crate::planted::{Bug, planted};
use crate::problem::{Problem, Server};
use crate::record::{Epoch, LogPosition, OpId, SourceTabletId, TableId, TransactionId};
use crate::tablet::{Applied, ApplyBatch, TabletError};
use ::metrics::histogram;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// One replica tablet's executor: hands it every decision in log order, one batch at a time, while the next one gathers.
pub(crate) struct Executor {
    tablet: Tablet,
    queue: Arc<ApplyQueue>,
    leader: LeaderHandle,
    log_id: String,
    owner: Epoch,
    /// Whether a key has one writer: no clock orders two.
    one_writer: bool,
    clock: Clock,
    /// Decisions that the tablet is handed at once, but for those of one entry.
    most: usize,
    /// Decisions that the tablet has not applied durably: one that lost its memory is told again.
    kept: VecDeque<Decided>,
    /// How far the tablet has heard the log.
    heard: LogPosition,
    /// Where the log ended when this owner took it, until the tablet has answered: it cannot have heard more.
    inherited: Option<LogPosition>,
    /// What the tablet has durably applied, by the log at first: it can never hold less (rule "map in the log").
    applied: LogPosition,
    /// A batch up to here was refused, and it is not known which of its entries.
    search_through: LogPosition,
    /// The entry whose decisions the tablet refused.
    refused: Option<LogPosition>,
    /// Parts of tables that lack rows which a copy brings, and up to where in the log they may.
    awaited: Vec<(TableId, SourceTabletId, LogPosition)>,
}

impl Executor {
    pub(crate) fn new(
        tablet: Tablet,
        queue: Arc<ApplyQueue>,
        leader: LeaderHandle,
        coordinator: &Coordinator,
        (log_id, owner): (&str, Epoch),
        host: &Host,
    ) -> Self {
        let state = coordinator.state();
        Self {
            applied: state.work.applied(tablet.id).unwrap_or_default(),
            tablet,
            queue,
            leader,
            log_id: log_id.to_owned(),
            owner,
            one_writer: state.commit_order != CommitOrder::CommonClock,
            clock: host.clock.clone(),
            most: host.apply_batch,
            kept: VecDeque::new(),
            heard: LogPosition(0),
            inherited: Some(coordinator.durable()),
            search_through: LogPosition(0),
            refused: None,
            awaited: Vec::new(),
        }
    }

    /// Runs until the queue is closed and the tablet has applied all of it durably.
    pub(crate) async fn run(mut self, seed: u64) -> Result<(), ExitReason> {
        let mut backoff =
            Backoff::new(Duration::from_millis(RETRY_FIRST_MS), Duration::from_millis(RETRY_LAST_MS), seed);
        loop {
            let (cause, wait) = match self.session(&mut backoff).await {
                Ok(()) => return Ok(()),
                Err(SessionError::Ended(ended)) => return Err(ended),
                // What only somebody can mend is tried again, too: so it goes on by itself once it is mended.
                Err(SessionError::Retry(cause) | SessionError::Fenced(cause)) => ((cause, false), backoff.next_wait()),
                Err(SessionError::Stop(cause)) => ((cause, true), backoff.next_wait()),
                // The leader says which streams stand still for a decision that is refused.
                Err(SessionError::StandStill(cause) | SessionError::LacksRow(_, cause)) => {
                    ((cause, false), backoff.next_wait())
                }
            };
            // Once, not at every attempt.
            if self.queue.hold(&self.tablet.name, Some(cause.clone())) {
                warn!(tablet = %self.tablet.name, cause = %cause.0, "the replica tablet cannot apply transactions");
            }
            tokio::select! {
                () = sleep(wait) => {}
                () = self.queue.retry_requested() => {}
            }
        }
    }

    /// Hands decisions over until there are no more, or the tablet does not take them.
    async fn session(&mut self, backoff: &mut Backoff) -> Result<(), SessionError> {
        self.announce().await?;
        self.search_through = LogPosition(0);
        let mut synced = Instant::now();
        loop {
            let gathered = self.queue.take_into(&mut self.kept);
            self.queue.set_unheard(self.kept.len() - self.kept_through(self.heard));
            if gathered.through > self.heard {
                if self.apply(&gathered, backoff).await? {
                    synced = Instant::now();
                }
                if synced.elapsed() < Duration::from_millis(SYNC_AT_LEAST_EVERY_MS) {
                    continue;
                }
            } else if self.kept.is_empty() {
                self.release_hold();
                if gathered.closing {
                    return Ok(());
                }
                tokio::select! {
                    biased;
                    () = self.queue.moved() => {}
                    () = sleep(Duration::from_millis(ANNOUNCE_AGAIN_MS)) => self.announce().await?,
                }
                continue;
            } else if !gathered.closing {
                tokio::select! {
                    biased;
                    () = self.queue.moved() => continue,
                    () = sleep(Duration::from_millis(SYNC_AFTER_MS)) => {}
                }
            }
            synced = Instant::now();
            if !self.kept.is_empty() {
                let Applied { heard, applied } =
                    self.tablet.leader.sync().await.map_err(|error| self.session_error(&error))?;
                if !planted(Bug::HeardIsAssumed) {
                    self.heard = heard;
                }
                self.on_applied(applied).await?;
            }
        }
    }

    /// Hands the next batch over. Whether the tablet has durably applied more than before.
    async fn apply(&mut self, gathered: &QueuedDecisions, backoff: &mut Backoff) -> Result<bool, SessionError> {
        let most = if self.heard < self.search_through { 0 } else { self.most };
        let mut batch = ApplyBatch {
            one_writer: self.one_writer,
            awaited: self.may_lack(),
            ..batch(self.owner, &self.kept, self.heard, gathered, most)
        };
        if !self.one_writer && !batch.awaited.is_empty() {
            batch.safe = None;
        }
        let (first, through) = (batch.work.first().map(|decided| decided.position), batch.through);
        match self.tablet.leader.apply(batch).await {
            Ok(applied) => {
                backoff.reset();
                self.count(applied.heard);
                self.heard = applied.heard;
                let durable = if planted(Bug::DroppedWhenHeard) { applied.heard } else { applied.applied };
                let more = self.on_applied(durable).await?;
                if self.refused.take_if(|refused| *refused <= applied.heard).is_some() {
                    self.leader.applied(self.tablet.id, applied).await;
                }
                self.release_hold();
                return Ok(more);
            }
            // Entry by entry the one is found that it refuses.
            Err(TabletError::Refused(_) | TabletError::LacksRow { .. })
                if first.is_some_and(|first| first < through) =>
            {
                self.search_through = through;
            }
            Err(error @ (TabletError::Refused(_) | TabletError::RefusedCopies(_))) => {
                return Err(self.refuse(through, None, error.problem(&self.tablet.name)).await);
            }
            Err(TabletError::LacksRow { stream, table, key }) => {
                if let Some(cause) = self.without_copy(stream, table, &key).await? {
                    return Err(self.refuse(through, None, cause.into()).await);
                }
                self.await_copy(stream, table, &key).await?;
            }
            Err(TabletError::RefusedWrite(write)) => {
                let refused = self.refuse(write.position, Some(write.transaction), write.problem.clone()).await;
                self.queue.refuse(*write);
                return Err(refused);
            }
            // It holds less than before when it started again, and more when an answer was lost.
            Err(TabletError::HeardOther { heard, .. }) => {
                self.heard = if planted(Bug::HeardIsAssumed) { gathered.through } else { heard };
                self.check(heard)?;
            }
            Err(error) => return Err(self.session_error(&error)),
        }
        Ok(false)
    }

    /// With a common clock no copy comes by itself. Why the tablet must wait, unless somebody has asked for one.
    async fn without_copy(
        &self,
        stream: SourceTabletId,
        table: TableId,
        key: &str,
    ) -> Result<Option<String>, SessionError> {
        let key = key.to_owned();
        let asked = self.leader.query(move |coordinator, _| {
            let (state, name) = (coordinator.state(), coordinator.state().stream_name(stream));
            let table = state.tables.get(table).map_or("?", |table| &table.name);
            (state.commit_order == CommitOrder::CommonClock && !state.generation.is_joining()).then(|| {
                format!(
                    "stream {name} leaves out unchanged columns of row {key} of {table}, which the replica does not have; let \
                     the service send such rows whole, then copy the source again: `untorn recopy --server {name}`"
                )
            })
        });
        asked.await.map_err(|error| SessionError::Retry(error.to_string().into()))
    }

    /// A changed row is not at the tablet: its table is copied again, and may lack rows until then.
    async fn await_copy(&mut self, stream: SourceTabletId, table: TableId, key: &str) -> Result<(), SessionError> {
        let asked = self.leader.ask(|reply| LeaderCommand::LacksRow { stream, table, reply }).await;
        let until = asked.map_err(|error| SessionError::Retry(error.to_string().into()))?;
        if self.awaited.contains(&(table, stream, until)) {
            return Err(SessionError::Stop(
                format!(
                    "replica tablet {}: the row {key} of table {table} is not here, and its copy does not bring it",
                    self.tablet.name
                )
                .into(),
            ));
        }
        warn!(tablet = %self.tablet.name, %stream, %table, key, "a changed row is not here: its table is copied again");
        self.awaited.push((table, stream, until));
        Ok(())
    }

    /// The tablet takes decisions, unless it refused one that is still to come.
    fn release_hold(&self) {
        if self.refused.is_none() && self.queue.hold(&self.tablet.name, None) {
            info!(tablet = %self.tablet.name, "the replica tablet takes decisions again");
        }
    }

    /// How many of the kept decisions lie at or below a position.
    fn kept_through(&self, position: LogPosition) -> usize {
        self.kept.partition_point(|decided| decided.position <= position)
    }

    /// The parts of tables that may lack rows in what the tablet has not heard.
    fn may_lack(&mut self) -> Vec<(TableId, SourceTabletId)> {
        let heard = self.heard;
        self.awaited.retain(|(.., until)| *until > heard);
        self.awaited.iter().map(|(table, stream, _)| (*table, *stream)).collect()
    }

    /// Counts how long it took until the decisions up to here were visible, once for a transaction: at its first replica
    /// tablet.
    fn count(&self, through: LogPosition) {
        let now = self.clock.now();
        let visible = histogram!(COMMIT_TO_VISIBLE);
        let (from, to) = (self.kept_through(self.heard), self.kept_through(through.max(self.heard)));
        for Decided { work, .. } in self.kept.range(from..to) {
            if let Work::Commit { time, tablets, .. } = work
                && tablets.first() == Some(&self.tablet.id)
            {
                visible.record(time.seconds_behind(now));
            }
        }
    }

    /// Announces this owner, and learns how far the tablet has heard the log.
    async fn announce(&mut self) -> Result<(), SessionError> {
        let tablet = self.tablet.id;
        // Read first: the tablet stores more meanwhile, and never less.
        let look = self.leader.query(move |coordinator, _| {
            let state = coordinator.state();
            (state.stored_at(tablet), state.position)
        });
        let (stored, end) = look.await.map_err(|error| SessionError::Retry(error.to_string().into()))?;
        let announced = self.tablet.leader.announce(&self.log_id, self.tablet.id, self.owner).await;
        let announced = announced.map_err(|error| self.session_error(&error))?;
        let end = self.inherited.unwrap_or(end);
        if announced.heard > end {
            // What the log decides from here on would be taken for something that the tablet has.
            return Err(SessionError::Stop(format!(
                "replica tablet {} has heard the log up to {}, and the log ends at {end}: it is an older copy; bring the newest \
                 one back, or set up the replica again from a new copy",
                self.tablet.name, announced.heard
            ).into()));
        }
        self.inherited = None;
        for (name, stream, logged) in stored {
            // A decision about writes that are gone would be taken for one that was carried out before.
            let mark = announced.marks.iter().find(|mark| mark.stream == stream).map_or(OpId::ZERO, |mark| mark.stored);
            self.tablet.check_mark(&name, mark, logged)?;
        }
        self.on_applied(announced.applied).await?;
        self.heard = match self.kept.back() {
            Some(last) if planted(Bug::HeardIsAssumed) => last.position.max(announced.heard),
            _ => announced.heard,
        };
        Ok(())
    }

    /// The tablet has durably applied the log up to here: what lies below need not be kept. Whether that is news.
    async fn on_applied(&mut self, applied: LogPosition) -> Result<bool, SessionError> {
        self.check(applied)?;
        self.kept.drain(..self.kept_through(applied));
        let news = applied > self.applied;
        if news {
            self.applied = applied;
            self.leader.applied(self.tablet.id, Applied { heard: applied, applied }).await;
        }
        Ok(news)
    }

    fn check(&self, held: LogPosition) -> Result<(), SessionError> {
        if held >= self.applied {
            return Ok(());
        }
        Err(self
            .tablet
            .lost(format!("it holds the log up to {held} only, but had durably applied it up to {}", self.applied)))
    }

    /// The tablet refuses an entry's decisions, or one transaction of it.
    async fn refuse(&mut self, at: LogPosition, transaction: Option<TransactionId>, cause: Problem) -> SessionError {
        let cause = cause.at(&Server::tablet(&self.tablet.name));
        self.refused = Some(at);
        self.leader.refused(self.tablet.id, at, transaction, cause.clone()).await;
        SessionError::StandStill(cause)
    }

    /// What an error means for this owner: a tablet that has seen a higher epoch ends it.
    fn session_error(&self, error: &TabletError) -> SessionError {
        match error {
            TabletError::Fenced { held } => SessionError::Ended(ExitReason::Fenced(format!(
                "replica tablet {} has seen owner epoch {held}, this one's is {}",
                self.tablet.name, self.owner
            ))),
            error => self.tablet.session_error(error),
        }
    }
}

/// What follows `heard`, cut at a position so that one call stays short: about `most` decisions, or one entry's.
fn batch(
    owner: Epoch,
    kept: &VecDeque<Decided>,
    heard: LogPosition,
    gathered: &QueuedDecisions,
    most: usize,
) -> ApplyBatch {
    let from = kept.partition_point(|decided| decided.position <= heard);
    let (mut to, mut through, mut safe) = (kept.len(), gathered.through, gathered.safe);
    if let Some(last) = kept.get(from + most) {
        through = last.position;
        to = kept.partition_point(|decided| decided.position <= through);
    }
    if to < kept.len() {
        // It rests on decisions that this batch leaves out: the tablet's own WAL would promise too much.
        safe = None;
    }
    let work = kept.range(from..to).cloned().collect();
    ApplyBatch { owner, follows: heard, through, safe, one_writer: false, awaited: Vec::new(), work }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::ReadPoint;
    use crate::limits::APPLY_BATCH_DECISIONS;
    use crate::record::HybridTime;

    #[test]
    fn a_batch_that_is_cut_does_not_tell_a_safe_time_that_it_has_not_reached() {
        let last = APPLY_BATCH_DECISIONS as u64 + 10;
        let decided = |at| Decided { position: LogPosition(at), work: Work::Discard { branches: Vec::new() } };
        let kept: VecDeque<_> = (1..=last).map(decided).collect();
        let safe = Some(ReadPoint { position: LogPosition(last), time: HybridTime::from_micros(100) });
        let gathered = QueuedDecisions { through: LogPosition(last), safe, ..QueuedDecisions::default() };
        let first = batch(Epoch(1), &kept, LogPosition(0), &gathered, APPLY_BATCH_DECISIONS);
        assert_eq!((first.work.len() as u64, first.safe), (first.through.0, None));
        assert!(first.through < gathered.through);
        let rest = batch(Epoch(1), &kept, first.through, &gathered, APPLY_BATCH_DECISIONS);
        assert_eq!((rest.through, rest.safe), (gathered.through, safe));
    }
}
