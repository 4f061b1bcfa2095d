//! Promotes a PostgreSQL replica, so that applications can write to it. `untorn promote` and
//! switchovers call this through the admin API.
//!
//! A promotion reads the sources that still respond to their end, and applies every complete
//! transaction. The replica lists the incomplete ones in `untorn.missing`. The streams continue
//! afterward: what a returning source sends is staged but never applied, and can be added to that
//! list.
//!
//! In the report, a *risk* is a reason why data may be lost. A *gap* is a reason why an application
//! would not work on the replica. This module also has the background work that keeps the replica
//! ready for a promotion.

mod losses;

use self::losses::received;
use crate::inspector::{Inspector, LeaderView};
use crate::limits::{
    CUT_POLL_INTERVAL, GAPS_PAUSE_FACTOR, PROMOTION_CHECK_TIMEOUT, PROMOTION_NOTICE_TIMEOUT,
    PROMOTION_PROBE_TIMEOUT, PROMOTION_SAFE_TIME_TIMEOUT, READINESS_POLL_INTERVAL,
    SEQUENCES_READ_EVERY,
};
use crate::pull::StreamContext;
use crate::schema_driver::{awaited_change, end_hold};
use crate::tablets::ApplyFailure;
use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use untorn_api::leader::{LeaderError, StreamState};
use untorn_api::promotion::{Promotable, PromoteAction, PromoteRequest, Report, UnsentData};
use untorn_api::source::SourceError;
use untorn_api::tablet::Sources;
use untorn_core::coordinator::Coordinator;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{HybridTime, LogPosition, OpId};

fn leader_problem(error: LeaderError) -> Problem {
    error.to_string().into()
}

/// Returns a source's response, or `None` after an error or a timeout. The source then counts as
/// gone.
async fn probe<T>(request: impl Future<Output = Result<T, SourceError>>) -> Option<T> {
    timeout(PROMOTION_PROBE_TIMEOUT, request).await.ok()?.ok()
}

/// Pauses between two checks of a condition, or fails if the deadline has passed. `what` names the
/// activity in the error.
async fn pause(deadline: Instant, what: &str) -> Result<(), Problem> {
    if Instant::now() >= deadline {
        return Err(format!("timed out {what}; see untorn status, or raise --timeout").into());
    }
    sleep(CUT_POLL_INTERVAL).await;
    Ok(())
}

impl Inspector {
    /// Returns `None` unless this process leads and the replica is a PostgreSQL server.
    pub(super) fn promotable(&self) -> Option<&dyn Promotable> {
        self.local_leader.as_ref()?.reader.tablets.named().first()?.leader.promotable()
    }

    /// Promotes the replica, or reports what a promotion would lose, as the request says.
    ///
    /// `differences` yields the problems of tables, and is awaited last. `limit` applies to each
    /// step.
    ///
    /// # Errors
    /// Why the replica cannot be promoted, whatever loss is accepted.
    pub async fn promote(
        &self,
        request: PromoteRequest,
        differences: impl Future<Output = Vec<String>>,
        limit: Duration,
    ) -> Result<Report, Problem> {
        let pace = &self.leader_view()?.leader.pace;
        let replica = self.promotable().ok_or("only a PostgreSQL replica can be promoted")?;
        replica.check_purpose()?;
        let accounted = Box::pin(self.account_for_rows(replica, request, differences, limit));
        let mut report = pace.suspended(accounted).await?;
        let is_promoted = !report.promoted_at.is_empty();
        if is_promoted && request.is_switchover {
            for context in self.streams.iter() {
                context.retire();
            }
        }

        // The remaining work comes after the promotion itself, so that it can neither prevent nor
        // delay it.
        match request.action() {
            PromoteAction::UpdateMissing => {}
            PromoteAction::Check if is_promoted => {}
            PromoteAction::Check => {
                if request.is_switchover {
                    let refresh = replica.refresh_views(self.until_caught_up().boxed());
                    if timeout(limit, refresh).await.is_err() {
                        return Err(
                            "timed out refreshing the materialized views; raise --timeout".into()
                        );
                    }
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
                if is_promoted {
                    timeout(PROMOTION_NOTICE_TIMEOUT, self.until_promotion_noticed()).await.ok();
                }
            }
        }
        Ok(report)
    }

    /// Waits until the status says that replication has ended. An idle executor would find that out
    /// only seconds later.
    async fn until_promotion_noticed(&self) {
        for queue in self.apply_queues() {
            queue.request_retry();
        }
        while !self.apply_failures().iter().any(|it| it.cause.kind == Kind::ReplicaPromoted) {
            sleep(CUT_POLL_INTERVAL).await;
        }
    }

    /// Returns why an application would not work on the replica, as of a few seconds ago.
    #[must_use]
    pub fn promotion_gaps(&self) -> Option<Arc<[Problem]>> {
        self.promotable()?.known_gaps()
    }

    /// See [`Promotable::cluster_problems`].
    #[must_use]
    pub fn cluster_problems(&self) -> Vec<Problem> {
        self.promotable().map(Promotable::cluster_problems).unwrap_or_default()
    }

    /// See [`Promotable::sequence_warning`].
    #[must_use]
    pub fn sequence_warning(&self) -> Option<String> {
        self.promotable()?.sequence_warning()
    }

    async fn report_removed_servers(&self, replica: &dyn Promotable) {
        if let Ok(servers) = self.query(|coordinator, _| coordinator.removed_with_rows()).await {
            replica.note_removed_servers(servers);
        }
    }

    /// Waits until everything that the sources have committed so far is visible.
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
                self.report_removed_servers(replica).await;
                replica.update_gaps().await;

                // A slow search is repeated less often, which limits the load that it causes.
                let pause = GAPS_PAUSE_FACTOR * started_at.elapsed();
                sleep(pause.clamp(READINESS_POLL_INTERVAL, 10 * READINESS_POLL_INTERVAL)).await;
            }
        };

        tokio::select! {
            () = views => {}
            () = gaps => {}
        }
    }

    /// Reads and applies what the sources still have, collects the risks, and passes the request on
    /// to the replica.
    async fn account_for_rows(
        &self,
        replica: &dyn Promotable,
        request: PromoteRequest,
        differences: impl Future<Output = Vec<String>>,
        limit: Duration,
    ) -> Result<Report, Problem> {
        // Whatever is left unread at a source would be lost.
        let _waiver = self.leader_view()?.staging_waiver.read().await;
        let view = self.leader_view()?;
        let action = request.action();
        let is_update = action == PromoteAction::UpdateMissing;
        match replica.promotion().await? {
            // Repeating a promotion returns the report of the first one.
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

        // Read every source that responds up to its end. `read` lists the PostgreSQL servers for
        // which that succeeds.
        let mut report = Report::default();
        let deadline = || Instant::now() + limit;
        if is_update || action == PromoteAction::AcceptLoss {
            self.release_withheld_rows(replica, limit).await?;
        }
        self.read_service_to_now(deadline()).await?;
        let read = self.read_to_end(self.streams.iter().collect(), deadline()).await?;
        let mut unsent = Vec::new();
        for context in &read {
            unsent.extend(self.examine(context, replica, request, &mut report).await?);
        }

        let examined_at = self.clock.now();
        if !request.is_catalog_unchanged {
            // The copiers read the publications, which the check of the tables will wait for.
            for context in &read {
                context.wake_copier();
            }
        }
        let read = self.take_last_round(read, action, limit).await?;

        // A replica that is already promoted applies nothing more.
        if !is_update {
            let risks = self.apply_remaining(request, &read, examined_at, limit).await?;
            report.risks.extend(risks);
        }
        report.risks.extend(differences.await);
        // Several servers can report the same problem of a table.
        let mut seen = BTreeSet::new();
        report.risks.retain(|risk| seen.insert(risk.clone()));

        // The query is passed as a future, so that the replica chooses when it runs.
        let received =
            self.query(move |coordinator, _| received(coordinator, &read, unsent, report));
        replica
            .promote(request, received.map(|received| received.map_err(leader_problem)).boxed())
            .await
    }

    /// Lets the streams report the rows that wait for their sources' access rules, and waits until
    /// they have done so.
    async fn release_withheld_rows(
        &self,
        replica: &dyn Promotable,
        limit: Duration,
    ) -> Result<(), Problem> {
        let deadline = Instant::now() + limit;
        replica.waive_access(limit);
        let withholds = |context: Arc<StreamContext>| match context.progress().state {
            StreamState::Waiting { cause } => cause.kind == Kind::AccessExceeded,
            _ => false,
        };
        while self.streams.iter().any(withholds) {
            pause(deadline, "releasing the rows that wait for access rules").await?;
        }
        Ok(())
    }

    /// Waits until the replica has applied what was read from these servers, including their
    /// migrations up to `examined_at`. Returns a risk for whatever has prevented that.
    async fn apply_remaining(
        &self,
        request: PromoteRequest,
        servers: &[String],
        examined_at: HybridTime,
        limit: Duration,
    ) -> Result<Vec<String>, Problem> {
        let mut risks = Vec::new();
        self.until_applied(request.action(), Instant::now() + limit).await?;
        if !request.is_catalog_unchanged {
            if let Some(risk) = self.unchecked_since(servers, examined_at).await {
                risks.push(risk);
            }
            // The check may have found a migration, which must be applied too.
            self.until_applied(request.action(), Instant::now() + limit).await?;
        }

        for backfill in &self.row_findings().backfills {
            risks.push(format!(
                "table {} loses values: its older rows keep NULL, or another source's default, \
                 because untorn is still {backfill}",
                backfill.name
            ));
        }
        for failure in self.apply_failures() {
            if failure.cause.kind != Kind::ReplicaPromoted {
                risks.push(failure.cause.to_string());
            }
        }
        Ok(risks)
    }

    /// Takes a last discovery round, among only the servers that respond. Returns the names of the
    /// streams that could be read.
    ///
    /// The first pass may have found a two-phase commit on one server, but have ended before its
    /// PREPARE on another. Reading the streams to their end once more finds those branches, so that
    /// the leader can decide the transactions.
    async fn take_last_round(
        &self,
        streams: Vec<Arc<StreamContext>>,
        action: PromoteAction,
        limit: Duration,
    ) -> Result<Vec<String>, Problem> {
        let mut committed = self
            .query(|coordinator, _| coordinator.undiscovered())
            .await
            .map_err(leader_problem)?;
        let read = self.read_to_end(streams, Instant::now() + limit).await?;
        let names: Vec<String> = read.iter().map(|context| context.name.clone()).collect();

        let passed = names.clone();
        self.leader_view()?
            .leader
            .update(move |coordinator, now| {
                if action == PromoteAction::Check {
                    coordinator.retain_certain(&mut committed);
                }
                coordinator.handle_last_round(now, committed, &passed)
            })
            .await
            .map_err(leader_problem)?;
        Ok(names)
    }

    /// Waits until a CDC service's safe time is the current time, or no longer advances. Unlike a
    /// WAL, its log has no known end.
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
        let reads = streams.into_iter().map(|context| self.read_stream_to_end(context, deadline));
        Ok(try_join_all(reads).await?.into_iter().flatten().collect())
    }

    /// Returns the stream once it has reached the end of its WAL, or `None` if it cannot.
    async fn read_stream_to_end(
        &self,
        context: Arc<StreamContext>,
        deadline: Instant,
    ) -> Result<Option<Arc<StreamContext>>, Problem> {
        let Some(wal) = context.source.wal() else { return Ok(None) };
        let Some(end) = probe(wal.flush()).await else { return Ok(None) };

        // The server responds, so a stream that waits for its next attempt should try now.
        context.request_retry();
        let mut reached = None;
        let mut advanced_at = Instant::now();
        loop {
            let head = self.head(&context).await?;
            if head >= Some(OpId::end_of_term(end)) {
                return Ok(Some(context));
            }

            // Give up only on a stream that neither advances nor runs. A running stream keeps its
            // position while it receives a large transaction.
            let may_advance =
                context.progress().state == StreamState::Running && Instant::now() < deadline;
            if head != reached {
                reached = head;
                advanced_at = Instant::now();
            } else if !may_advance && advanced_at.elapsed() > PROMOTION_PROBE_TIMEOUT {
                return Ok(None);
            }
            pause(deadline, &format!("reading {}", context.name)).await?;
        }
    }

    /// Returns the position that a stream has reached according to the leader.
    async fn head(&self, context: &StreamContext) -> Result<Option<OpId>, Problem> {
        let name = context.name.clone();
        self.query(move |coordinator, _| coordinator.head(&name)).await.map_err(leader_problem)
    }

    /// Looks for the clients of a source that responds, records its sequences, and returns what its
    /// stream cannot send.
    async fn examine(
        &self,
        context: &StreamContext,
        replica: &dyn Promotable,
        request: PromoteRequest,
        report: &mut Report,
    ) -> Result<Option<UnsentData>, Problem> {
        let name = &context.name;
        let Some(wal) = context.source.wal() else { return Ok(None) };

        // Connected clients may still write, which is a risk. The exception is a switchover's
        // preliminary check, because the switchover shuts clients out only after that.
        let is_handover = request.is_switchover && request.action() == PromoteAction::WithoutLoss;
        if !request.is_switchover {
            report
                .warnings
                .push(format!("{name} still accepts writes; keep applications away from it"));
        }

        // The lock keeps `watch_sequences_of` from recording older values after these.
        let _turn = context.sequence_turn.lock().await;
        let clients = probe(wal.other_clients()).await;
        let sequences = probe(wal.sequences()).await;
        let Some((clients, sequences)) = clients.zip(sequences) else {
            report.risks.push(format!("the sessions and sequences of {name} could not be read"));
            return Ok(None);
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
        replica.record_sequences(name, &sequences).await?;
        Ok(probe(wal.unsent()).await)
    }

    /// Waits until these servers' tables have been checked after `time`, because a migration may
    /// change rows without sending them. Returns a risk if they are not.
    async fn unchecked_since(&self, servers: &[String], time: HybridTime) -> Option<String> {
        // If a server is gone, do not wait: the check may never finish, and the operator has to
        // accept a loss anyway.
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

    /// Waits until the replica has applied the decisions so far, or all that it can without an
    /// operator.
    async fn until_applied(&self, action: PromoteAction, deadline: Instant) -> Result<(), Problem> {
        let is_forced = action == PromoteAction::AcceptLoss;

        // Rows are normally held back while the replica grants more access than the sources. A
        // promotion would lose those rows.
        if is_forced && let Some(replica) = self.promotable() {
            replica.waive_access(deadline.saturating_duration_since(Instant::now()));
        }
        let view = self.leader_view()?;
        end_schema_hold(view).await;

        let target = self.query(|coordinator, _| last_consistent_position(coordinator));
        let Some(target) = target.await.map_err(leader_problem)? else { return Ok(()) };

        let is_stuck = || {
            self.apply_failures().iter().any(|failure| is_lasting(failure, action, deadline))
                || view.reader.replica_schema().is_some_and(|it| !it.conflicts().is_empty())
        };

        // Do not wait for a copy that the replica has lost, because its source may be gone. The
        // report names the table.
        let tablets = view.reader.tablets.named();
        let lost = tablets.first().and_then(|only| Some(only.leader.direct_copies()?.lost()));
        let lacks_copy = || lost.as_ref().is_some_and(|lost| !lost.borrow().is_empty());
        while !self.is_visible(target) && !is_stuck() && !lacks_copy() {
            if is_forced {
                self.give_up_awaited().await?;
            }
            pause(deadline, "applying the last transactions").await?;
        }
        Ok(())
    }

    /// Discards a large transaction that the replica awaits from a stream that is not running. The
    /// other servers' transactions behind it would otherwise be lost too.
    async fn give_up_awaited(&self) -> Result<(), Problem> {
        let Some(tablet) = self.leader_view()?.reader.tablets.named().first() else {
            return Ok(());
        };
        let Some(replica) = tablet.leader.volatile_transactions() else { return Ok(()) };
        for ApplyFailure { cause, .. } in self.apply_failures() {
            let (Kind::TransactionAwaited, Some(server)) = (cause.kind, &cause.server) else {
                continue;
            };
            let sources = self.query(|coordinator, _| Sources::of(coordinator.state()));
            let stream = sources.await.map_err(leader_problem)?.stream_of(&server.name);
            if let Some(stream) = stream
                && self.stream_state(stream, &server.name) != StreamState::Running
            {
                replica.discard_lost(stream).await.map_err(|error| error.problem(&tablet.name))?;
            }
        }
        Ok(())
    }

    /// Keeps the replica informed of the sources' sequences. Runs for as long as it is polled.
    ///
    /// Logical replication does not carry sequences, and a source may be gone by the time that a
    /// promotion needs their values.
    pub(super) async fn watch_sequences(&self) {
        join_all(self.streams.iter().map(|context| self.watch_sequences_of(context))).await;

        // The caller would stop its other work if this future completed.
        std::future::pending().await
    }

    /// Periodically records one server's sequences, if its stream has advanced since the last time.
    async fn watch_sequences_of(&self, context: Arc<StreamContext>) {
        let Some(replica) = self.promotable() else { return };
        let Some(wal) = context.source.wal() else { return };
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
                    read_at = head;
                    recorded = values;
                }
                Ok::<_, Problem>(())
            };
            sleep(SEQUENCES_READ_EVERY).await;

            // No warning is needed, because the stream or the replica reports any lasting cause.
            // Older values only make a promotion advance the sequences by a larger margin.
            if let Err(cause) = refresh.await {
                debug!(stream = context.name, %cause, "could not record the sequences");
            }
        }
    }
}

/// Whether a promotion should stop waiting for the replica to recover from a failure.
fn is_lasting(failure: &ApplyFailure, action: PromoteAction, deadline: Instant) -> bool {
    if failure.stopped {
        return true;
    }
    match failure.cause.kind {
        Kind::ReplicaUnavailable => false,
        // A promotion that accepts loss has waived this check, so a retry can succeed.
        Kind::AccessExceeded => action != PromoteAction::AcceptLoss,
        // A promotion that accepts loss gives the transaction up, unless it is being read again.
        Kind::TransactionAwaited => action != PromoteAction::AcceptLoss,
        // The failure may be transient. Giving up just before the deadline makes it a risk in the
        // report instead of a timeout.
        Kind::Other => Instant::now() + CUT_POLL_INTERVAL >= deadline,
        _ => true,
    }
}

/// Waits briefly for a hold for a schema change to end, and then ends it. New definitions cannot be
/// read from a source that is gone, but its rows are complete.
async fn end_schema_hold(view: &LeaderView) {
    let started_at = Instant::now();
    while let Some(change) = awaited_change(view).await {
        if started_at.elapsed() >= PROMOTION_PROBE_TIMEOUT {
            end_hold(view, change).await;
            return;
        }
        sleep(CUT_POLL_INTERVAL).await;
    }
}

/// Returns the last position of the log that the replica may show. There is none before the first
/// cut, or during a rebuild.
fn last_consistent_position(coordinator: &Coordinator) -> Option<LogPosition> {
    let state = coordinator.state();
    state.commits.safe?;
    match state.parts.holds.current() {
        Some(hold) if hold.is_rebuild => None,
        Some(hold) => Some(hold.at),
        None => Some(coordinator.durable()),
    }
}
