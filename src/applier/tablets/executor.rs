//! Delivers decisions to one replica tablet. This is the last step of a record in the applier.
//!
//! A tablet reports two positions of the transaction log: what it has *received*, and what it has
//! durably *applied*. A tablet that crashes may lose what lies between them, so the executor keeps
//! those decisions and can send them again.
//!
//! The executor works in *sessions*. Each begins with an *announcement*, which gives the tablet the
//! leader's epoch and returns the tablet's positions. After an error, a new session continues from
//! those positions. `rejections` handles the batches that a tablet does not accept.

mod rejections;

use super::{ApplyFailure, ApplyQueue, QueuedDecisions, Tablet};
use crate::exit::{ExitReason, SessionError};
use crate::host::{Clock, Host, retry_backoff};
use crate::leader::LeaderHandle;
use crate::limits::{
    ANNOUNCE_AGAIN_MS, STALL_REPORTED_AFTER_MS, SYNC_AFTER_MS, SYNC_AT_LEAST_EVERY_MS,
};
use ::metrics::histogram;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use untorn_api::limits::RETRY_FIRST_MS;
use untorn_api::metrics::COMMIT_TO_VISIBLE;
use untorn_api::tablet::{Applied, ApplyBatch, HoldChange, RefusedWrite, Sources, TabletError};
use untorn_core::coordinator::{CommitOrder, Coordinator, Decided, Work};
use untorn_core::flow::Backoff;
use untorn_core::planted::{Bug, planted};
use untorn_core::problem::Kind;
use untorn_core::record::{Epoch, LogPosition, OpId, ReplicaTabletId, SourceTabletId, TableId};

/// Sends every decision to one replica tablet in log order, one batch at a time, while the next
/// batch accumulates.
pub(crate) struct Executor {
    tablet: Tablet,
    queue: Arc<ApplyQueue>,
    leader: LeaderHandle,
    log_id: String,
    /// The epoch under which this process owns the transaction log.
    owner: Epoch,
    /// Whether each key must be written by a single stream. Without a common clock, the writes of
    /// two streams cannot be ordered.
    one_writer: bool,
    clock: Clock,
    /// Maximum decisions per batch. The decisions of one entry are never split.
    batch_limit: usize,
    /// Decisions that the tablet has not applied durably. They are resent if the tablet restarts.
    pending: VecDeque<Decided>,
    /// The log position up to which the tablet has received decisions.
    received: LogPosition,
    /// The end of the log when this owner took over; `None` after the first announcement. A tablet
    /// that has received more than this has seen a newer copy of the log.
    inherited: Option<LogPosition>,
    /// The position that the tablet has durably applied, initially according to the log. It must
    /// never report less (rule "map in the log").
    applied: LogPosition,
    /// The end of a refused batch. Entries up to this position are sent one at a time, to find the
    /// entry that the tablet refuses.
    search_through: LogPosition,
    /// The entry whose decisions the tablet refused.
    refused: Option<LogPosition>,
    /// The write that the last call refused, until it is published in an [`ApplyFailure`].
    refused_write: Option<RefusedWrite>,
    /// The table parts in which the tablet must tolerate missing rows.
    awaited: Vec<AwaitedCopy>,
    /// How far the log was durable at the last announcement.
    announced_at: LogPosition,
    /// Whether the last session failed before it could send anything.
    has_announcement_failed: bool,
}

/// A table part that lacks rows until a copy arrives.
#[derive(PartialEq)]
struct AwaitedCopy {
    table: TableId,
    stream: SourceTabletId,
    /// The log position up to which rows may be missing.
    until: LogPosition,
}

/// What the transaction log says at the time of an announcement.
struct LogState {
    /// The name and ID of each stream, and the position up to which the tablet has stored it.
    stored: Vec<(String, SourceTabletId, OpId)>,
    /// The position of the last entry, which may not be durable yet.
    end: LogPosition,
    durable: LogPosition,
    sources: Sources,
    /// The position of a pending rebuild.
    rebuild: Option<LogPosition>,
}

impl LogState {
    fn of(coordinator: &Coordinator, tablet: ReplicaTabletId) -> Self {
        let state = coordinator.state();
        Self {
            stored: state.commits.stored_at(tablet),
            end: state.commits.position,
            durable: coordinator.durable(),
            sources: Sources::of(state),
            rebuild: state.pending_rebuild(),
        }
    }
}

impl Executor {
    pub(crate) fn new(
        tablet: Tablet,
        queue: Arc<ApplyQueue>,
        leader: LeaderHandle,
        coordinator: &Coordinator,
        log_id: &str,
        owner: Epoch,
        host: &Host,
    ) -> Self {
        let state = coordinator.state();
        Self {
            applied: state.commits.work.applied(tablet.id).unwrap_or_default(),
            tablet,
            queue,
            leader,
            log_id: log_id.to_owned(),
            owner,
            one_writer: state.commits.commit_order != CommitOrder::CommonClock,
            clock: host.clock.clone(),
            batch_limit: host.apply_batch,
            pending: VecDeque::new(),
            received: LogPosition(0),
            inherited: Some(coordinator.durable()),
            search_through: LogPosition(0),
            refused: None,
            refused_write: None,
            awaited: Vec::new(),
            announced_at: LogPosition(0),
            has_announcement_failed: false,
        }
    }

    /// Runs until the queue is closed and the tablet has applied all of it durably.
    pub(crate) async fn run(mut self, seed: u64) -> Result<(), ExitReason> {
        let mut backoff = retry_backoff(seed);
        // Errors that need an operator are retried too, so that the tablet resumes by itself once
        // they are fixed.
        while let Err(error) = self.session(&mut backoff).await {
            let is_promoted = match &error {
                SessionError::Stop(cause) | SessionError::Blocked(cause) => {
                    cause.kind == Kind::ReplicaPromoted
                }
                _ => false,
            };

            self.publish_failure(error)?;
            if is_promoted {
                // A promoted replica never accepts decisions again. Only wait for the queue to be
                // closed, so that a drain does not wait for the pending ones.
                while !self.queue.take_into(&mut self.pending).closing {
                    self.queue.changed().await;
                }
                break;
            }

            tokio::select! {
                () = sleep(backoff.next_wait()) => {}
                () = self.queue.retry_requested() => {}
            }
        }
        Ok(())
    }

    /// Publishes why a session failed, and logs the cause if it is new.
    ///
    /// # Errors
    /// The whole applier must exit.
    fn publish_failure(&mut self, error: SessionError) -> Result<(), ExitReason> {
        // A refused decision does not stop the tablet: the leader determines which streams it
        // blocks.
        let stopped = matches!(error, SessionError::Stop(_));
        let cause = error.into_cause()?;
        let failure = ApplyFailure {
            tablet: self.tablet.name.clone(),
            cause: cause.clone(),
            stopped,
            refused: self.refused_write.take(),
        };
        if !self.queue.set_failure(Some(failure)) {
            return Ok(());
        }
        if cause.kind.is_handled() || cause.kind == Kind::ReplicaPromoted {
            info!(parent: None, tablet = %self.tablet.name, cause = cause.message, "not applying");
        } else {
            warn!(
                parent: None,
                tablet = %self.tablet.name,
                %cause,
                "the replica tablet cannot apply transactions"
            );
        }
        Ok(())
    }

    /// Sends decisions until the queue is closed and empty, or the tablet fails.
    async fn session(&mut self, backoff: &mut Backoff) -> Result<(), SessionError> {
        let was_unreachable = std::mem::replace(&mut self.has_announcement_failed, true);
        self.announce().await?;
        self.has_announcement_failed = false;
        if was_unreachable {
            // That cause is gone, although the first batch after an outage may take long.
            self.clear_failure();
        }
        self.search_through = LogPosition(0);
        let mut synced_at = Instant::now();

        // Each turn sends a batch, or waits for decisions. A turn that reaches the end of the loop
        // also syncs the tablet, so that the pending decisions can be dropped.
        loop {
            let queued = self.queue.take_into(&mut self.pending);
            self.queue.set_undelivered(self.pending.len() - self.pending_through(self.received));
            let has_new_entries = queued.through > self.received;

            // After a refused first cut the replica has received every entry, but needs a retry.
            if has_new_entries || self.refused.is_some() {
                if !has_new_entries {
                    // A tablet that neither accepts nor refuses must not cause a busy loop.
                    sleep(Duration::from_millis(RETRY_FIRST_MS)).await;
                }
                let has_synced = self.apply(&queued, backoff).await?;
                if has_synced {
                    synced_at = Instant::now();
                }

                // Under constant load there is no pause in which to sync, so a timer forces it.
                if synced_at.elapsed() < Duration::from_millis(SYNC_AT_LEAST_EVERY_MS) {
                    continue;
                }
            } else if self.pending.is_empty() {
                self.clear_failure();
                if queued.closing {
                    return Ok(());
                }
                // An idle owner learns of a takeover, or of the tablet's restart, only by
                // announcing itself again.
                tokio::select! {
                    biased;
                    () = self.queue.changed() => {}
                    () = self.queue.retry_requested() => self.announce().await?,
                    () = sleep(Duration::from_millis(ANNOUNCE_AGAIN_MS)) => self.announce().await?,
                }
                continue;
            } else if !queued.closing {
                // The tablet has received everything, but not durably. The sync waits briefly,
                // because more decisions may follow, at the latest with the next cycle.
                let pause = Duration::from_millis(SYNC_AFTER_MS) + self.leader.pace.interval;
                tokio::select! {
                    biased;
                    () = self.queue.changed() => continue,
                    () = sleep(pause) => {}
                }
            }
            synced_at = Instant::now();
            if !self.pending.is_empty() {
                self.sync().await?;
            }
        }
    }

    /// Has the tablet make durable what it has received.
    async fn sync(&mut self) -> Result<(), SessionError> {
        let Applied { mut received, applied } =
            self.tablet.leader.sync().await.map_err(|error| self.session_error(&error))?;
        if planted(Bug::ReceiptAssumed) {
            received = self.received;
        }
        self.received = received;
        self.on_applied(applied).await?;
        Ok(())
    }

    /// Sends the next batch. Returns whether the tablet's durably applied position advanced.
    async fn apply(
        &mut self,
        queued: &QueuedDecisions,
        backoff: &mut Backoff,
    ) -> Result<bool, SessionError> {
        let batch = self.next_batch(queued);
        if self.must_announce_before(&batch) {
            // The announcement may change `received`, so the next turn builds a new batch.
            self.announce().await?;
            return Ok(false);
        }

        let first = batch.work.first().map(|decided| decided.position);
        let through = batch.through;
        match self.send(batch).await {
            Ok(progress) => {
                backoff.reset();
                self.on_accepted(progress).await
            }
            Err(error) => {
                self.on_rejected(error, first, through, queued).await?;
                Ok(false)
            }
        }
    }

    /// Sends a batch. The replica reports at once that it awaits a transaction, so that failure is
    /// over if the call takes longer, as applying a large transaction does.
    async fn send(&self, batch: ApplyBatch) -> Result<Applied, TabletError> {
        let mut applied = self.tablet.leader.apply(batch);
        if self.queue.failure().is_some_and(|it| it.cause.kind == Kind::TransactionAwaited) {
            match timeout(Duration::from_millis(STALL_REPORTED_AFTER_MS), &mut applied).await {
                Ok(result) => return result,
                Err(_) => self.clear_failure(),
            }
        }
        applied.await
    }

    /// Builds the batch that follows what the tablet has received.
    fn next_batch(&mut self, queued: &QueuedDecisions) -> ApplyBatch {
        // A limit of zero yields one entry at a time, as the search for a refused entry needs.
        let batch_limit = if self.received < self.search_through {
            0
        } else {
            self.batch_limit * self.tablet.leader.concurrency()
        };
        let mut batch = ApplyBatch {
            one_writer: self.one_writer,
            awaited: self.incomplete_parts(),
            ..batch(self.owner, &self.pending, self.received, queued, batch_limit)
        };

        // A safe point would declare the tablet complete, although it lacks rows.
        if !self.one_writer && !batch.awaited.is_empty() {
            batch.safe = None;
        }
        batch
    }

    /// Whether the tablet needs another announcement before this batch. Only an announcement tells
    /// a replica that is read directly about new streams and about a rebuild.
    fn must_announce_before(&self, batch: &ApplyBatch) -> bool {
        let is_unannounced = |Decided { position, work }: &Decided| {
            *position > self.announced_at
                && matches!(work, Work::Left { .. } | Work::Hold(HoldChange::Rebuild))
        };
        !self.tablet.leader.keeps_versions() && batch.work.iter().any(is_unannounced)
    }

    /// Records the tablet's progress after a batch. Returns whether its applied position advanced.
    async fn on_accepted(&mut self, progress: Applied) -> Result<bool, SessionError> {
        self.record_latency(progress.received);
        self.received = progress.received;

        let mut durable = progress.applied;
        if planted(Bug::DroppedWhenReceived) {
            durable = progress.received;
        }
        let advanced = self.on_applied(durable).await?;

        // The leader blocks streams until it learns that the refused entry has been accepted.
        if self.refused.is_some_and(|refused| refused <= progress.received) {
            self.refused = None;
            self.leader.report_applied(self.tablet.id, progress).await;
        }
        self.clear_failure();
        Ok(advanced)
    }

    /// Clears the tablet's failure, unless a decision that it refused is still pending.
    fn clear_failure(&self) {
        if self.refused.is_none() && self.queue.set_failure(None) {
            info!(
                parent: None,
                tablet = %self.tablet.name,
                "the replica tablet is applying transactions again"
            );
        }
    }

    /// Returns the number of pending decisions at or before a position.
    fn pending_through(&self, position: LogPosition) -> usize {
        self.pending.partition_point(|decided| decided.position <= position)
    }

    /// Returns the table parts that may lack rows for the decisions that the tablet has not
    /// received yet.
    fn incomplete_parts(&mut self) -> Vec<(TableId, SourceTabletId)> {
        self.awaited.retain(|copy| copy.until > self.received);
        self.awaited.iter().map(|copy| (copy.table, copy.stream)).collect()
    }

    /// Records the commit-to-visible latency of the decisions up to this position, once per
    /// transaction: at its first replica tablet.
    fn record_latency(&self, through: LogPosition) {
        let now = self.clock.now();
        let visible = histogram!(COMMIT_TO_VISIBLE);
        let from = self.pending_through(self.received);
        let to = self.pending_through(through.max(self.received));
        for Decided { work, .. } in self.pending.range(from..to) {
            if let Work::Commit { time, tablets, .. } = work
                && tablets.first() == Some(&self.tablet.id)
            {
                visible.record(time.seconds_behind(now));
            }
        }
    }

    /// Announces this owner to the tablet, and learns how much of the log the tablet has received.
    async fn announce(&mut self) -> Result<(), SessionError> {
        let tablet = self.tablet.id;

        // Read the log's state before the tablet's. Pullers keep writing meanwhile, so in the other
        // order the log could be ahead, and the tablet would seem to have lost data.
        let query = self.leader.query(move |coordinator, _| LogState::of(coordinator, tablet));
        let LogState { stored, end, durable, sources, rebuild } =
            query.await.map_err(|error| SessionError::Retry(error.to_string().into()))?;
        if rebuild.is_some_and(|at| at > durable) {
            // `sources` already reflects the rebuild, on which the tablet must not act before the
            // entry is durable.
            return Err(SessionError::Retry(untorn_core::problem::Problem::new(
                Kind::Starting,
                "a rebuild is beginning",
            )));
        }

        self.tablet.leader.set_sources(sources);
        if let Some(position) = rebuild {
            self.tablet
                .leader
                .begin_rebuild(position)
                .await
                .map_err(|error| self.session_error(&error))?;
        }

        self.announced_at = durable;

        let announced = self.tablet.leader.announce(&self.log_id, self.tablet.id, self.owner).await;
        let announced = announced.map_err(|error| self.session_error(&error))?;
        let end = self.inherited.unwrap_or(end);
        if announced.received > end {
            // The tablet would mistake new decisions for ones that it already has.
            return Err(SessionError::Stop(format!(
                "replica tablet {} has received the transaction log up to {}, but the log ends at \
                 {end}, so the log is an older copy; restore the newest one, or reinitialize the \
                 replica",
                self.tablet.name, announced.received
            ).into()));
        }

        self.inherited = None;

        for (name, stream, logged) in stored {
            // Check that the tablet has lost no provisional records. If a decision found none, the
            // tablet would assume that it had applied that decision already.
            let watermark = announced
                .watermarks
                .iter()
                .find(|watermark| watermark.stream == stream)
                .map_or(OpId::ZERO, |watermark| watermark.stored);
            self.tablet.check_watermark(&name, watermark, logged)?;
        }

        self.on_applied(announced.applied).await?;
        self.received = announced.received;
        if planted(Bug::ReceiptAssumed)
            && let Some(last) = self.pending.back()
        {
            self.received = self.received.max(last.position);
        }
        Ok(())
    }

    /// Drops the pending decisions up to a position that the tablet has durably applied. Returns
    /// whether that position advanced.
    async fn on_applied(&mut self, applied: LogPosition) -> Result<bool, SessionError> {
        self.check_not_lost(applied)?;
        self.pending.drain(..self.pending_through(applied));
        let advanced = applied > self.applied;
        if advanced {
            self.applied = applied;
            self.leader
                .report_applied(self.tablet.id, Applied { received: applied, applied })
                .await;
        }
        Ok(advanced)
    }

    /// Fails if the tablet reports a position before one that it had durably applied.
    fn check_not_lost(&self, position: LogPosition) -> Result<(), SessionError> {
        if position >= self.applied {
            return Ok(());
        }
        Err(self.tablet.data_loss_error(format!(
            "it has the transaction log only up to {position}, but had durably applied it up to {}",
            self.applied
        )))
    }

    /// Converts a tablet error for this owner. If the tablet has seen a higher epoch, the applier
    /// must exit.
    fn session_error(&self, error: &TabletError) -> SessionError {
        match error {
            TabletError::Fenced { epoch } => SessionError::Exit(ExitReason::Fenced(format!(
                "replica tablet {} has seen owner epoch {epoch}, but this process has {}",
                self.tablet.name, self.owner
            ))),
            error => self.tablet.session_error(error),
        }
    }
}

/// Builds the batch that follows `received`. It ends at an entry boundary, and has about
/// `batch_limit` decisions or one entry's, so that the call stays short.
fn batch(
    owner: Epoch,
    pending: &VecDeque<Decided>,
    received: LogPosition,
    queued: &QueuedDecisions,
    batch_limit: usize,
) -> ApplyBatch {
    let from = pending.partition_point(|decided| decided.position <= received);
    let mut to = pending.len();
    let mut through = queued.through;
    let mut safe = queued.safe;
    if let Some(last) = pending.get(from + batch_limit) {
        // Extend the batch to the end of that decision's entry.
        through = last.position;
        to = pending.partition_point(|decided| decided.position <= through);
    }
    if to < pending.len() {
        // The safe point depends on decisions that this batch omits. The tablet would pass it on in
        // its own WAL, whose readers would take an incomplete state for complete.
        safe = None;
    }

    let work = pending.range(from..to).cloned().collect();
    ApplyBatch {
        owner,
        follows: received,
        through,
        safe,
        one_writer: false,
        is_held: queued.is_held,
        awaited: Vec::new(),
        work,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_api::limits::APPLY_BATCH_DECISIONS;
    use untorn_core::coordinator::ReadPoint;
    use untorn_core::record::HybridTime;

    #[test]
    fn a_truncated_batch_carries_no_safe_time() {
        let last = APPLY_BATCH_DECISIONS as u64 + 10;
        let decided = |at| Decided {
            position: LogPosition(at),
            work: Work::Discard { branches: Vec::new() },
        };
        let pending: VecDeque<_> = (1..=last).map(decided).collect();
        let safe =
            Some(ReadPoint { position: LogPosition(last), time: HybridTime::from_micros(100) });
        let queued =
            QueuedDecisions { through: LogPosition(last), safe, ..QueuedDecisions::default() };
        let first = batch(Epoch(1), &pending, LogPosition(0), &queued, APPLY_BATCH_DECISIONS);
        assert_eq!((first.work.len() as u64, first.safe), (first.through.0, None));
        assert!(first.through < queued.through);
        let rest = batch(Epoch(1), &pending, first.through, &queued, APPLY_BATCH_DECISIONS);
        assert_eq!((rest.through, rest.safe), (queued.through, safe));
    }
}
