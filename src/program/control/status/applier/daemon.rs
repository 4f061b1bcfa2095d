//! Assembles the status of a whole process: a leader, or a puller for a remote leader.
//!
//! A leader's status combines one snapshot of the coordinator with what the pullers and the replica
//! report. A process that only pulls has no coordinator, so it reports just its own streams.

use super::remedies;
use super::snapshot::CoordinatorSnapshot;
use super::stream::{copy_status, stream_condition};
use super::view::ApplierView;
use crate::limits::SILENT_AFTER;
use crate::status::model::{
    DaemonRole, FailoverStatus, HoldStatus, Status, StreamStatus, TransactionCounts,
};
use crate::status::servers::log_problem;
use untorn_api::tablet::schema::TableProblems;
use untorn_applier::StreamProgress;
use untorn_core::coordinator::{CommitOrder, ReadPoint, TableCopy};
use untorn_core::problem::{Kind, Problem, ServerState};
use untorn_core::record::HybridTime;

impl ApplierView {
    /// Returns the process's status.
    pub(crate) async fn status(&self) -> Status {
        let mut status = match self.inspector.query(CoordinatorSnapshot::of).await {
            Ok(snapshot) => self.leader_status(snapshot).await,
            Err(_) => self.puller_status(),
        };
        self.notices.servers().add_to(&mut status);

        // The positions of a stream that cannot pass its commits on say nothing about its lag.
        let mut stalls = Vec::new();
        for stream in &mut status.streams {
            let Some(cause) = &stream.cause else { continue };
            if matches!(cause.kind, Kind::ReplicaUnavailable | Kind::LogUnavailable) {
                stream.lag_seconds =
                    stream.lag_seconds.max(stream.visible_as_of_seconds.unwrap_or(0.0));
                status.safe_time_lag_seconds = status.safe_time_lag_seconds.max(stream.lag_seconds);
            } else if cause.kind == Kind::Stalled {
                stalls.push(cause.clone());
            }
        }
        // After a start, an outage or a hold may keep the safe point unknown. The replica has not
        // advanced since then.
        let is_blocked = status.hold.is_some()
            || status.servers.iter().any(|server| server.state != ServerState::Ok);
        if is_blocked && status.role == DaemonRole::Leader {
            let at_least =
                self.started_at.elapsed().as_secs_f64().max(status.safe_time_lag_seconds);
            status.data_age_seconds.get_or_insert(at_least);
        }
        self.notices.set("stalls", stalls);
        status.problems.retain(|problem| problem.kind != Kind::Stalled);
        status
    }

    async fn leader_status(&self, snapshot: CoordinatorSnapshot) -> Status {
        let safe = self.inspector.reader().and_then(|reader| reader.safe().ok());
        let read_position = safe.map(|safe| safe.position);

        let mut problems = self.notices.all();
        problems.extend(self.inspector.log_stall().map(|(_, cause)| log_problem(cause)));
        // The built-in store has to be asked, which is of no use with a single stream.
        let mut conflicts = TableProblems::new();
        if snapshot.streams.len() > 1 || self.inspector.is_read_directly() {
            conflicts = self.inspector.conflicts().await;
        }
        problems.extend(conflicts.values().cloned());
        let mut streams = Vec::new();
        for view in &snapshot.streams {
            let stream =
                self.stream_status(&snapshot, view, read_position, &conflicts, &mut problems);
            streams.push(stream);
        }
        if self.inspector.is_reversing() {
            // The tables' problems only say that the old primary has stopped publishing.
            problems.retain(|problem| {
                problem.table.is_none() && problem.kind != Kind::PublicationRestricted
            });
        }
        problems.extend(logged_problems(&snapshot));

        let hold = self.hold(&snapshot, safe);
        let mut lag = self.safe_time_lag(&snapshot, safe, &streams);
        if let Some(hold) = &hold
            && hold.is_held
        {
            lag = lag.max(hold.seconds);
        }
        // The transaction leader counts the rows that a conflict holds as applied.
        if let Some(safe) = safe
            && self.inspector.is_read_directly()
            && !conflicts.is_empty()
        {
            lag = lag.max(self.data_age(&snapshot, safe, &streams));
        }
        let held_by = safe_time_blocker(&snapshot, &streams);

        // A replica that accepts nothing delays every stream. None of them is the cause, so their
        // lag is raised only after `held_by` has been chosen.
        if !self.inspector.apply_failures().is_empty() {
            for stream in &mut streams {
                stream.lag_seconds = stream.lag_seconds.max(oldest_invisible_age(&snapshot));
            }
        }

        let transactions = self.transaction_counts(&snapshot);
        let warnings = self.warnings(&snapshot).await;
        problems.extend(self.inspector.schema_problems());
        problems.extend(self.inspector.cluster_problems());
        let data_age_seconds = safe.map(|safe| self.data_age(&snapshot, safe, &streams).max(lag));
        Status {
            ready: safe.is_some(),
            role: DaemonRole::Leader,
            epoch: self.inspector.epoch().unwrap_or_default(),
            safe_time: safe.map(|safe| safe.time),
            safe_time_lag_seconds: lag,
            held_by,
            streams,
            transactions,
            warnings,
            log_warnings: Vec::new(),
            servers: Vec::new(),
            data_age_seconds,
            continuous_check: self.notices.check_status(),
            failover: self.inspector.promotion_gaps().as_deref().map(FailoverStatus::of),
            problems,
            leadership: None,
            hold,
        }
    }

    /// Returns the current hold, during which readers stay at the last consistent point
    /// (rule "hold").
    fn hold(&self, snapshot: &CoordinatorSnapshot, safe: Option<ReadPoint>) -> Option<HoldStatus> {
        if snapshot.hold.is_some() {
            return snapshot.hold.clone();
        }
        // A PostgreSQL replica applies the held transactions only after the hold has ended in the
        // transaction log. Until then, its readers are still held.
        let (end, hold) = snapshot.ended_hold.as_ref()?;
        let is_still_applying = safe.is_some() && !self.inspector.is_visible(*end);
        is_still_applying.then(|| hold.clone())
    }

    /// Returns how many seconds readers are behind the sources, apart from any hold.
    fn safe_time_lag(
        &self,
        snapshot: &CoordinatorSnapshot,
        safe: Option<ReadPoint>,
        streams: &[StreamStatus],
    ) -> f64 {
        let lag = match (snapshot.commit_order, safe) {
            // With a common clock, safe time follows the source's clock even when nothing is
            // committed.
            (CommitOrder::CommonClock, Some(safe)) if safe.time < HybridTime::MAX => {
                safe.time.seconds_behind(snapshot.now)
            }
            // Otherwise, safe time stands still while the sources are idle, so its age is not the
            // lag.
            _ => streams
                .iter()
                .map(|stream| stream.lag_seconds)
                .fold(oldest_invisible_age(snapshot), f64::max),
        };
        match self.inspector.log_stall() {
            Some((stalled_for, _)) => lag.max(stalled_for.as_secs_f64()),
            None => lag,
        }
    }

    /// Returns the age of the last proof that readers see everything from every PostgreSQL source.
    /// It grows whatever the obstacle is, whereas a lag covers only the delays that are measured.
    fn data_age(
        &self,
        snapshot: &CoordinatorSnapshot,
        safe: ReadPoint,
        streams: &[StreamStatus],
    ) -> f64 {
        // Until this process has a proof, only the time of the last visible commit is known.
        let unproved =
            if safe.time.micros() > 0 { safe.time.seconds_behind(snapshot.now) } else { 0.0 };
        let checked = streams.iter().filter(|stream| self.inspector.checks_tables(&stream.name));
        checked.map(|stream| stream.visible_as_of_seconds.unwrap_or(unproved)).fold(0.0, f64::max)
    }

    fn transaction_counts(&self, snapshot: &CoordinatorSnapshot) -> TransactionCounts {
        let [committed_total, aborted_total] = self.inspector.finished();
        let counts = &snapshot.counts;
        TransactionCounts {
            pending: counts.pending,
            waiting_to_commit: counts.waiting_to_commit,
            committed_not_applied: counts.committed_not_applied,
            oldest_waiting_seconds: counts
                .oldest_waiting
                .map_or(0.0, |at| at.seconds_behind(snapshot.now)),
            committed_total,
            aborted_total,
        }
    }

    async fn warnings(&self, snapshot: &CoordinatorSnapshot) -> Vec<String> {
        // Tablet problems normally appear as the cause of a stream. Without streams, they must be
        // reported as warnings.
        let mut warnings = if snapshot.streams.is_empty() {
            self.inspector.tablet_problems().await
        } else {
            self.inspector.source_warnings()
        };
        warnings.extend(self.inspector.sequence_warning());
        let checks = self.inspector.table_checks();
        warnings.extend(checks.schema_warning);
        warnings.extend(checks.guard_warnings);
        warnings.extend(snapshot.removal_warnings.iter().cloned());
        warnings
    }

    /// Returns the status of a process that pulls for a remote leader.
    fn puller_status(&self) -> Status {
        let progress: Vec<_> = self.inspector.all_progress().collect();
        let stream = |(name, progress): &(String, StreamProgress)| {
            let (state, cause) = stream_condition(progress.state.clone());
            StreamStatus {
                name: name.clone(),
                state,
                cause,
                received: self.position(progress.received),
                durable: self.position(progress.durable),
                checkpointed: self.position(progress.checkpointed),
                lag_seconds: 0.0,
                backlog_bytes: progress.backlog_bytes(progress.durable),
                records_total: progress.records,
                copy: copy_status(&[], &progress.copy, true, None::<fn(&TableCopy) -> bool>),
                tables: Vec::new(),
                tables_checked_seconds: None,
                visible_as_of_seconds: None,
            }
        };
        let epoch = progress.iter().map(|(_, progress)| progress.owner).max().unwrap_or_default();
        Status {
            streams: progress.iter().map(stream).collect(),
            warnings: self.inspector.source_warnings(),
            ..Status::standby(epoch)
        }
    }
}

/// Returns the problems that the transaction log remembers until an operator resolves them.
fn logged_problems(snapshot: &CoordinatorSnapshot) -> Vec<Problem> {
    let mut problems = remedies::partially_visible(&snapshot.incidents);
    problems.extend(snapshot.removal_problems.iter().cloned());
    problems.extend(snapshot.stalled.iter().cloned());

    let any_stream = snapshot.streams.first().map_or("NAME", |stream| &stream.name);
    for transaction in &snapshot.skipped {
        problems.push(remedies::skipped(transaction, any_stream));
    }
    problems
}

/// Returns the age in seconds of the oldest commit that readers cannot see yet, or 0.
fn oldest_invisible_age(snapshot: &CoordinatorSnapshot) -> f64 {
    snapshot.oldest_invisible.map_or(0.0, |time| time.seconds_behind(snapshot.now))
}

/// Returns the name of the stream that holds back safe time.
fn safe_time_blocker(snapshot: &CoordinatorSnapshot, streams: &[StreamStatus]) -> Option<String> {
    if let Some(view) = snapshot.streams.iter().find(|view| Some(view.stream) == snapshot.held_by) {
        return Some(view.name.clone());
    }
    // A silent server holds back safe time even when no transaction is waiting, because its writes
    // since then are unknown.
    streams
        .iter()
        .filter(|stream| stream.lag_seconds > SILENT_AFTER.as_secs_f64())
        .max_by(|a, b| a.lag_seconds.total_cmp(&b.lag_seconds))
        .map(|stream| stream.name.clone())
}
