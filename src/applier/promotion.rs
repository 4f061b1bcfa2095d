//! Promotes the replica: reads the sources that still respond, applies everything that is complete,
//! and hands the rest to the replica, which lists it.
//!
//! The streams continue afterward. What a returning source sends is staged and never applied, so the
//! list can be completed from it.

use crate::Inspector;
use crate::limits::{
    CUT_POLL_INTERVAL, GAPS_PAUSE_FACTOR, PROMOTION_CHECK_TIMEOUT, PROMOTION_PROBE_TIMEOUT,
    PROMOTION_SAFE_TIME_TIMEOUT, READINESS_POLL_INTERVAL, SEQUENCES_READ_EVERY,
};
use crate::pull::StreamContext;
use crate::schema_pacer::{awaited_change, end_hold};
use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use untorn_api::leader::{LeaderError, StreamState};
use untorn_api::promotion::{
    Gap, Promotable, PromoteAction, PromoteRequest, PromotedSource, Received, Report,
};
use untorn_api::source::SourceError;
use untorn_api::tablet::Sources;
use untorn_core::coordinator::{CommitOrder, Coordinator, CopyState, TransactionStatus};
use untorn_core::pg_text::timestamp;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{HybridTime, OpId};

fn leader_problem(error: LeaderError) -> Problem {
    error.to_string().into()
}

/// Returns a source's response, unless the source counts as gone.
async fn probe<T>(request: impl Future<Output = Result<T, SourceError>>) -> Option<T> {
    timeout(PROMOTION_PROBE_TIMEOUT, request).await.ok()?.ok()
}

/// Pauses between two checks of a condition.
async fn pause(deadline: Instant, what: &str) -> Result<(), Problem> {
    if Instant::now() >= deadline {
        return Err(format!("timed out {what}; see untorn status, or raise --timeout").into());
    }
    sleep(CUT_POLL_INTERVAL).await;
    Ok(())
}

impl Inspector {
    pub(super) fn promotable(&self) -> Option<&dyn Promotable> {
        self.local_leader.as_ref()?.reader.tablets.named().first()?.leader.promotable()
    }

    /// `differences` yields the problems of tables, and is awaited last. `limit` applies to each step.
    ///
    /// # Errors
    /// Why the replica cannot be promoted, whatever loss is accepted.
    pub async fn promote(
        &self,
        request: PromoteRequest,
        differences: impl Future<Output = Vec<String>>,
        limit: Duration,
    ) -> Result<Report, Problem> {
        self.leader_view()?;
        let replica = self.promotable().ok_or("only a PostgreSQL replica can be promoted")?;
        let mut report =
            Box::pin(self.account_for_rows(replica, request, differences, limit)).await?;
        let is_promoted = !report.promoted_at.is_empty();
        // The rest comes after the promotion, so that it can neither prevent nor delay one.
        match request.action() {
            PromoteAction::UpdateMissing => {}
            PromoteAction::Check if is_promoted => {}
            PromoteAction::Check => {
                if request.is_switchover {
                    timeout(limit, replica.refresh_views(self.until_caught_up().boxed()))
                        .await
                        .map_err(
                            |_| "timed out refreshing the materialized views; raise --timeout",
                        )?;
                }
                replica.find_gaps(&mut report).await;
            }
            _ if request.is_switchover => {}
            _ => {
                if is_promoted && let Err(problem) = replica.finish(&mut report).await {
                    report.warnings.push(format!(
                        "the promotion is unfinished, so run this command again: {problem}"
                    ));
                }
                replica.find_gaps(&mut report).await;
            }
        }
        Ok(report)
    }

    /// Returns why an application would not work on the replica, as of a few seconds ago.
    #[must_use]
    pub fn promotion_gaps(&self) -> Option<Arc<[Gap]>> {
        self.promotable()?.known_gaps()
    }

    /// Waits until everything is visible that the sources have committed so far.
    async fn until_caught_up(&self) {
        let now = self.clock.now();
        self.request_check();
        loop {
            let visible = self.table_checks().visible_as_of;
            if self.streams.iter().all(|context| visible.get(&context.name) >= Some(&now)) {
                return;
            }
            sleep(10 * CUT_POLL_INTERVAL).await;
        }
    }

    /// Keeps the materialized views and the list of gaps current. Runs for as long as it is polled.
    pub(super) async fn keep_ready(&self) {
        let Some(replica) = self.promotable() else { return std::future::pending().await };
        let views = async {
            loop {
                sleep(READINESS_POLL_INTERVAL).await;
                replica.refresh_views(self.until_caught_up().boxed()).await;
            }
        };
        let gaps = async {
            loop {
                let started_at = Instant::now();
                replica.update_gaps().await;
                let pause = GAPS_PAUSE_FACTOR * started_at.elapsed();
                sleep(pause.clamp(READINESS_POLL_INTERVAL, 10 * READINESS_POLL_INTERVAL)).await;
            }
        };
        tokio::select! {
            () = views => {}
            () = gaps => {}
        }
    }

    /// Does the part of a promotion that concerns the transactions.
    async fn account_for_rows(
        &self,
        replica: &dyn Promotable,
        request: PromoteRequest,
        differences: impl Future<Output = Vec<String>>,
        limit: Duration,
    ) -> Result<Report, Problem> {
        let view = self.leader_view()?;
        let action = request.action();
        let is_update = action == PromoteAction::UpdateMissing;
        match replica.promotion().await? {
            Some(report) if !is_update => return Ok(report),
            None if is_update => return Err("the replica has not been promoted".into()),
            _ => {}
        }
        if is_update {
            // Streams that stopped at a rejected transaction may continue.
            view.leader
                .update(|coordinator, _| coordinator.handle_promoted())
                .await
                .map_err(leader_problem)?;
        }
        let mut report = Report::default();
        let deadline = || Instant::now() + limit;
        self.read_service_to_now(deadline()).await?;
        let read = self.read_to_end(self.streams.iter().collect(), deadline()).await?;
        for context in &read {
            self.examine(context, replica, request, &mut report).await?;
        }
        let examined_at = self.clock.now();
        if !request.is_catalog_unchanged {
            read.iter().for_each(|context| context.wake_copier());
        }
        // A second reading finds the other branches of what the first one found committed.
        let committed = self
            .query(|coordinator, _| coordinator.undiscovered())
            .await
            .map_err(leader_problem)?;
        let read = self.read_to_end(read, deadline()).await?;
        let read: Vec<String> = read.iter().map(|context| context.name.clone()).collect();
        let passed = read.clone();
        let decided = view
            .leader
            .update(move |coordinator, now| coordinator.handle_last_round(now, committed, &passed));
        decided.await.map_err(leader_problem)?;
        if !is_update {
            self.until_applied(action, deadline()).await?;
            if !request.is_catalog_unchanged {
                report.risks.extend(self.unchecked_since(&read, examined_at).await);
                self.until_applied(action, deadline()).await?;
            }
            let failures = self.apply_failures().into_iter().map(|failure| failure.cause);
            report.risks.extend(
                failures
                    .filter(|cause| cause.kind != Kind::ReplicaPromoted)
                    .map(|cause| cause.to_string()),
            );
        }
        report.risks.extend(differences.await);
        let received = self.query(move |coordinator, _| received(coordinator, &read, report));
        replica
            .promote(request, received.map(|received| received.map_err(leader_problem)).boxed())
            .await
    }

    /// A CDC service's log has no known end. Waits until safe time is the current time, or no longer advances.
    async fn read_service_to_now(&self, deadline: Instant) -> Result<(), Problem> {
        let now = self.clock.now();
        let is_read = |context: Arc<StreamContext>| {
            context.source.wal().is_none() && context.progress().state == StreamState::Running
        };
        let mut reached = None;
        let mut advanced_at = Instant::now();
        while self.streams.iter().all(is_read)
            && self.streams.iter().next().is_some()
            && reached < Some(now)
            && advanced_at.elapsed() < PROMOTION_SAFE_TIME_TIMEOUT
        {
            pause(deadline, "reading the CDC service").await?;
            let safe = self.query(|coordinator, _| coordinator.safe().map(|safe| safe.time));
            let safe = safe.await.map_err(leader_problem)?;
            if safe != reached {
                reached = safe;
                advanced_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Returns those of the streams that could be read up to the current end of their WAL.
    async fn read_to_end(
        &self,
        streams: Vec<Arc<StreamContext>>,
        deadline: Instant,
    ) -> Result<Vec<Arc<StreamContext>>, Problem> {
        let read = |context: Arc<StreamContext>| async move {
            let Some(wal) = context.source.wal() else { return Ok(None) };
            let Some(end) = probe(wal.flush()).await else { return Ok(None) };
            context.request_retry();
            let mut reached = None;
            let mut advanced_at = Instant::now();
            loop {
                let head = self.head(&context).await?;
                if head >= Some(OpId::end_of_term(end)) {
                    return Ok::<_, Problem>(Some(context));
                }
                // A running stream may be in the middle of a large transaction.
                let may_advance =
                    context.progress().state == StreamState::Running && Instant::now() < deadline;
                if head != reached {
                    (reached, advanced_at) = (head, Instant::now());
                } else if !may_advance && advanced_at.elapsed() > PROMOTION_PROBE_TIMEOUT {
                    return Ok(None);
                }
                pause(deadline, &format!("reading {}", context.name)).await?;
            }
        };
        Ok(try_join_all(streams.into_iter().map(read)).await?.into_iter().flatten().collect())
    }

    async fn head(&self, context: &StreamContext) -> Result<Option<OpId>, Problem> {
        let name = context.name.clone();
        self.query(move |coordinator, _| coordinator.head(&name)).await.map_err(leader_problem)
    }

    /// Looks for the clients of a source that responds, and records its sequences.
    async fn examine(
        &self,
        context: &StreamContext,
        replica: &dyn Promotable,
        request: PromoteRequest,
        report: &mut Report,
    ) -> Result<(), Problem> {
        let (name, Some(wal)) = (&context.name, context.source.wal()) else { return Ok(()) };
        // A switchover itself keeps the clients away, and its check precedes that.
        let is_handover = request.is_switchover && request.action() == PromoteAction::WithoutLoss;
        if !request.is_switchover {
            report
                .warnings
                .push(format!("{name} still accepts writes; keep applications away from it"));
        }
        let _turn = context.sequence_turn.lock().await;
        let Some((clients, sequences)) =
            probe(wal.other_clients()).await.zip(probe(wal.sequences()).await)
        else {
            report.risks.push(format!("the sessions and sequences of {name} could not be read"));
            return Ok(());
        };
        if !clients.is_empty() && (is_handover || !request.is_switchover) {
            report.risks.push(format!(
                "clients are connected to {name}, and may still write: {}",
                clients.join(", ")
            ));
        }
        if !is_handover {
            for what in probe(wal.unpublished()).await.unwrap_or_default() {
                report.warnings.push(format!("not replicated from {name}: {what}"));
            }
        }
        replica.record_sequences(name, &sequences).await
    }

    /// A migration may change rows without sending them. Waits until these servers' tables have been
    /// checked again, and returns a risk if they are not.
    async fn unchecked_since(&self, servers: &[String], time: HybridTime) -> Option<String> {
        // Without all servers a check may never finish, and the loss must be accepted anyway.
        let has_all = servers.len() == self.streams.iter().count();
        let deadline =
            Instant::now() + if has_all { PROMOTION_CHECK_TIMEOUT } else { Duration::ZERO };
        loop {
            let checks = self.table_checks().streams;
            let name = servers
                .iter()
                .find(|name| checks.get(*name).is_none_or(|check| check.as_of < time))?;
            if Instant::now() >= deadline || !self.apply_failures().is_empty() {
                return Some(format!("the tables of {name} could not be checked for migrations"));
            }
            sleep(CUT_POLL_INTERVAL).await;
        }
    }

    /// Waits until the replica has applied the decisions so far, or all that it can without an operator.
    async fn until_applied(&self, action: PromoteAction, deadline: Instant) -> Result<(), Problem> {
        let is_forced = action == PromoteAction::AcceptLoss;
        if is_forced && let Some(replica) = self.promotable() {
            replica.waive_access(deadline.saturating_duration_since(Instant::now()));
        }
        // New definitions cannot be read from a source that is gone, but its rows are complete.
        let view = self.leader_view()?;
        let started_at = Instant::now();
        while let Some(change) = awaited_change(view).await {
            if started_at.elapsed() >= PROMOTION_PROBE_TIMEOUT {
                end_hold(view, Some(change)).await;
                break;
            }
            sleep(CUT_POLL_INTERVAL).await;
        }
        let target = self.query(|coordinator, _| {
            let state = coordinator.state();
            state.safe?;
            match state.holds.current() {
                Some(hold) => (!hold.is_rebuild).then_some(hold.at),
                None => Some(coordinator.durable()),
            }
        });
        let Some(target) = target.await.map_err(leader_problem)? else { return Ok(()) };
        let is_stuck = || {
            self.apply_failures().iter().any(|failure| {
                match failure.cause.kind {
                    _ if failure.stopped => true,
                    Kind::ReplicaUnavailable => false,
                    Kind::AccessExceeded => !is_forced,
                    // It may be transient, and otherwise becomes a risk in the report.
                    Kind::Other => Instant::now() + CUT_POLL_INTERVAL >= deadline,
                    _ => true,
                }
            })
        };
        // The source of a lost copy may be gone. The report names the table.
        let tablets = view.reader.tablets.named();
        let lost = tablets.first().and_then(|only| Some(only.leader.direct_copies()?.lost()));
        let lacks_copy = || lost.as_ref().is_some_and(|lost| !lost.borrow().is_empty());
        while !self.is_visible(target) && !is_stuck() && !lacks_copy() {
            pause(deadline, "applying the last transactions").await?;
        }
        Ok(())
    }

    /// Keeps the replica informed of the sources' sequences. Runs for as long as it is polled.
    pub(super) async fn watch_sequences(&self) {
        let watch = |context: Arc<StreamContext>| async move {
            let (Some(replica), Some(wal)) = (self.promotable(), context.source.wal()) else {
                return;
            };
            let mut read_at = None;
            let mut recorded = Vec::new();
            loop {
                let refresh = async {
                    let head = self.head(&context).await?;
                    if head != read_at && context.opened().is_some() {
                        let _turn = context.sequence_turn.lock().await;
                        let values = wal.sequences().await.map_err(SourceError::into_problem)?;
                        let changed = if values == recorded { &[] } else { &values[..] };
                        replica.record_sequences(&context.name, changed).await?;
                        (read_at, recorded) = (head, values);
                    }
                    Ok::<_, Problem>(())
                };
                sleep(SEQUENCES_READ_EVERY).await;
                // The stream or the replica reports a lasting cause, and a promotion's margin grows.
                if let Err(cause) = refresh.await {
                    debug!(stream = context.name, %cause, "could not record the sequences");
                }
            }
        };
        join_all(self.streams.iter().map(watch)).await;
        std::future::pending().await
    }
}

/// `read` are the servers that were read to the end of their WAL.
fn received(coordinator: &Coordinator, read: &[String], mut report: Report) -> Received {
    let state = coordinator.state();
    let has_common_clock = state.commit_order == CommitOrder::CommonClock;
    if has_common_clock {
        let safe = state.safe.map_or(HybridTime::MIN, |(_, time)| time);
        report.risks.push(format!(
            "the CDC service was read up to {}, and cannot say whether anything commits later",
            timestamp::utc(safe.micros())
        ));
        if state.generation.is_copying() {
            report.risks.push("a copy from the CDC service is unfinished".to_owned());
        }
        report
            .warnings
            .push("a CDC service sends no sequences; set the replica's yourself".to_owned());
    }
    for record in state.streams.iter().filter(|record| !record.left && !has_common_clock) {
        let name = record.name.clone();
        let is_read_to_end = read.contains(&record.name);
        let head = coordinator.head(&name).filter(|_| record.joining.is_none()).unwrap_or_default();
        if !is_read_to_end {
            report
                .risks
                .push(format!("{name} was not read to its end, so its last commits are unknown"));
        }
        let copying = record.copies.iter().find(|copy| !copy.is_complete());
        if record.joining.is_some() || copying.is_some() {
            let what = copying.map_or("everything", |copy| &copy.table);
            report.risks.push(format!("the copy of {what} from {name} is unfinished"));
        }
        report.sources.push(PromotedSource {
            name,
            complete_through: head.last_complete_term(),
            is_read_to_end,
        });
    }
    let finished = [TransactionStatus::Applied, TransactionStatus::Aborted];
    let open = state.transactions.iter().filter(|t| !t.doomed && !finished.contains(&t.status()));
    let copies = state.streams.iter().flat_map(|record| &record.copies);
    // An empty copy stands for a new table, whose rows are all in the stream.
    let copies =
        copies.filter(|copy| !matches!(copy.state, CopyState::Done { snapshot: OpId::ZERO, .. }));
    let last_copy =
        copies.max_by_key(|copy| copy.visible_at).map(|copy| (copy.visible_at, copy.table.clone()));
    Received {
        transactions: open.cloned().collect(),
        last_copy,
        sources: Sources::of(state),
        report,
    }
}
