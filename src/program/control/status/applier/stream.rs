//! Derives one stream's status from the coordinator's snapshot and its puller's progress.
//!
//! The snapshot says what the transaction log has recorded, and the progress says what the puller
//! is doing now. A stream's *cause* is the problem that explains why it is not running. A *check*
//! is the periodic comparison of the source's table definitions with the replica's.

use super::remedies::Installation;
use super::snapshot::CoordinatorSnapshot;
use super::tables::Evidence;
use super::view::ApplierView;
use crate::limits::{STALLED_AFTER, TABLE_CHECK_EXPIRES};
use crate::status::model::{CopyPhase, CopyStatus, StreamHealth, StreamStatus};
use crate::status::servers::log_problem;
use std::collections::BTreeMap;
use untorn_api::leader::StreamState;
use untorn_api::tablet::schema::TableProblems;
use untorn_applier::CopyProgress;
use untorn_core::coordinator::{CopyState, StreamView, TableCopy};
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::LogPosition;

impl ApplierView {
    /// Returns a stream's status, and adds the problems of its tables to `problems`.
    /// `read_position` is the position of the safe read point, once there is one.
    pub(super) fn stream_status(
        &self,
        snapshot: &CoordinatorSnapshot,
        view: &StreamView,
        read_position: Option<LogPosition>,
        conflicts: &TableProblems,
        problems: &mut Vec<Problem>,
    ) -> StreamStatus {
        let progress = self.inspector.progress(&view.name).unwrap_or_default();
        let (mut state, cause) = self.effective_state(snapshot, view);
        if matches!(state, StreamHealth::Running | StreamHealth::Copying) {
            // Only the initial copy counts here. A recopy shows in the state of its table.
            let is_copying =
                view.copies.iter().any(is_unfinished_first_copy) || snapshot.is_joining;
            state = if is_copying { StreamHealth::Copying } else { StreamHealth::Running };
        }
        let cause = self.with_startup_cause(view, cause);

        // A finished copy is visible once both the safe read point and the replica itself have
        // reached the log entry that publishes it.
        let is_visible = |copy: &TableCopy| {
            copy.is_complete()
                && read_position.is_some_and(|position| copy.visible_at <= position)
                && self.inspector.is_visible(copy.visible_at)
        };
        let mut copied = copy_status(
            &view.copies,
            &progress.copy,
            view.has_slot,
            read_position.map(|_| &is_visible),
        );
        if copied.cause.is_none()
            && let Some(awaited) = &view.copy_awaited
        {
            copied.cause = Some(Problem::new(Kind::CopyWaits, awaited.clone()));
        }

        if copied.state == CopyPhase::Running
            && copied.cause.is_none()
            && let Some(progress) = self.inspector.install_progress()
        {
            copied.cause = Some(Problem::new(Kind::CopyWaits, progress));
        }

        // An error in checking the tables is reported only if no recent check can stand in, or if
        // the publication cannot be read during a hold.
        let checks = self.inspector.table_checks();
        let check = checks.streams.get(&view.name);
        let needs_no_check = !self.inspector.checks_tables(&view.name);
        let check_age = check.map(|check| check.known_at.seconds_behind(snapshot.now));
        let has_check_expired =
            check_age.is_some_and(|age| self.has_check_expired(&view.name, age));
        let fails_during_hold = snapshot.hold.is_some() && progress.publication_error.is_some();
        let is_check_overdue = has_check_expired || check.is_none() || fails_during_hold;
        // A stream that is not running already reports its own cause.
        if state == StreamHealth::Running && is_check_overdue && !needs_no_check {
            problems.extend(progress.publication_error.clone().or_else(|| checks.error.clone()));
        }

        // Collect everything from which the states of the tables are derived.
        let mut incidents = BTreeMap::new();
        for ((stream, table), incident) in &snapshot.table_incidents.tables {
            if *stream == view.stream && incident.is_open {
                incidents.insert(&**table, &incident.event);
            }
        }
        let blocking_table = cause.as_ref().and_then(|cause| cause.table.clone());
        let evidence = Evidence {
            stream: view.stream,
            blocking: blocking_table.as_deref(),
            copies: &view.copies,
            copy_reasons: &view.copy_reasons,
            incidents,
            conflicts,
            row_findings: &self.inspector.row_findings(),
            tables_with_losses: &snapshot.tables_with_losses,
            progress: &progress,
            needs_no_check,
            check,
            has_check_expired,
        };

        let installation = Installation {
            data_dir: &snapshot.data_dir,
            config_file: snapshot.config_file.as_deref(),
            is_read_directly: self.inspector.is_read_directly(),
        };
        StreamStatus {
            name: view.name.clone(),
            state,
            cause: cause.map(|cause| installation.with_copy_remedy(cause, &view.name)),
            tables: evidence.states(is_visible, problems),
            tables_checked_seconds: check_age,
            visible_as_of_seconds: checks
                .visible_as_of
                .get(&view.name)
                .map(|at| at.seconds_behind(snapshot.now)),
            received: self.position(view.received.max(progress.received)),
            durable: self.position(view.durable),
            checkpointed: self.position(view.checkpointed),
            lag_seconds: self.lag(
                view.stream,
                &view.name,
                snapshot.held_by.zip(snapshot.oldest_invisible),
                snapshot.now,
            ),
            backlog_bytes: progress.backlog_bytes(view.durable.max(progress.durable)),
            records_total: progress.records,
            copy: copied,
        }
    }

    /// Explains what a new stream waits for, unless it already has a more specific cause.
    fn with_startup_cause(&self, view: &StreamView, mut cause: Option<Problem>) -> Option<Problem> {
        if view.lacks_safe_time && cause.is_none() {
            cause = Some(
                "its service has sent no SafeTime record yet, and safe time waits for one".into(),
            );
        }
        if !view.has_joined && cause.is_none() {
            let message = "it is joining: its tables become visible when all are copied and earlier \
                           prepared transactions have ended";
            cause = Some(Problem::new(Kind::CopyWaits, message));
        }

        let awaits_slot = !view.has_slot && self.uses_lsn && self.inspector.has_puller(view.stream);
        if awaits_slot && cause.as_ref().is_some_and(|cause| cause.kind == Kind::Starting) {
            let problem = Problem::new(
                Kind::Starting,
                "its slot is being created, which waits for the transactions that are open on its \
                 server",
            );
            cause = Some(problem.with_remedy(
                "SELECT pid, xact_start FROM pg_stat_activity WHERE backend_xid IS NOT NULL lists \
                 them",
            ));
        }
        cause
    }

    /// Whether a check of a stream's tables is too old to rely on, or older than a change to one of
    /// their definitions.
    fn has_check_expired(&self, stream: &str, age_seconds: f64) -> bool {
        let valid_for = match self.inspector.altered_ago(stream) {
            Some(altered_ago) => altered_ago.min(TABLE_CHECK_EXPIRES),
            None => TABLE_CHECK_EXPIRES,
        };
        age_seconds > valid_for.as_secs_f64()
    }

    /// Returns a stream's state and cause, overridden if its data is not being accepted. A decision
    /// that the replica rejects stops the streams that carried it, and an unavailable transaction
    /// log or replica makes all streams wait.
    fn effective_state(
        &self,
        snapshot: &CoordinatorSnapshot,
        view: &StreamView,
    ) -> (StreamHealth, Option<Problem>) {
        if self.inspector.is_reversing() {
            let cause = Problem::new(Kind::Starting, "a switchover is reversing the direction");
            return (StreamHealth::Waiting, Some(cause));
        }
        if let Some(cause) = snapshot.stopped.get(&view.stream) {
            return (StreamHealth::Stopped, Some(cause.clone()));
        }

        let (state, cause) = match self.inspector.stream_state(view.stream, &view.name) {
            // The puller still reports a rejection that the coordinator no longer has. It is
            // hidden, because the user must not run its remedy a second time.
            StreamState::Stopped { cause }
                if cause.kind.is_table_mismatch()
                    && cause.server.as_ref().is_some_and(|server| server.name != view.name) =>
            {
                (StreamHealth::Waiting, Some(Problem::new(Kind::Starting, "it is resuming")))
            }
            StreamState::Waiting { cause } if self.is_outdated(&cause, &view.name) => {
                (StreamHealth::Waiting, Some(Problem::new(Kind::Starting, "it is reconnecting")))
            }
            state => stream_condition(state),
        };
        if let Some((_, stall)) = self.inspector.log_stall()
            && state != StreamHealth::Stopped
        {
            return (StreamHealth::Waiting, Some(log_problem(stall)));
        }

        let is_paused = cause.as_ref().is_some_and(|cause| cause.kind == Kind::BackPressure);
        if let Some(failure) = self.inspector.apply_failures().into_iter().next()
            && (state == StreamHealth::Running
                || is_paused
                || failure.cause.kind == Kind::ReplicaPromoted)
        {
            let state = if failure.stopped { StreamHealth::Stopped } else { StreamHealth::Waiting };
            return (state, Some(failure.cause));
        }
        if state == StreamHealth::Running && self.is_stalled(&view.name) {
            return (StreamHealth::Waiting, Some(stall_problem(&view.name)));
        }
        (state, cause)
    }

    /// Whether a puller's last error is about an outage that has ended since.
    fn is_outdated(&self, cause: &Problem, stream: &str) -> bool {
        let failed_at = self.inspector.progress(stream).and_then(|progress| progress.active_at);
        cause.kind == Kind::SourceUnavailable
            && failed_at
                .is_some_and(|at| self.notices.servers().has_recovered_since(stream, at.into_std()))
    }

    /// Whether a stream has long had WAL to read, and has received nothing of it.
    fn is_stalled(&self, stream: &str) -> bool {
        let active_at = self.inspector.progress(stream).and_then(|progress| progress.active_at);
        active_at.is_some_and(|at| at.elapsed() > STALLED_AFTER)
            && self.inspector.source_lag(stream) > STALLED_AFTER
    }
}

fn stall_problem(stream: &str) -> Problem {
    let message = "the server has changes, but the stream makes no progress";
    Server::named(stream).problem(Kind::Stalled, message).with_remedy(
        "check that untorn and the server's WAL sender get CPU time, and what the sender waits for \
         in pg_stat_activity; a very large transaction may only need time",
    )
}

/// Translates a puller's state into the state and the cause that users see.
pub(super) fn stream_condition(state: StreamState) -> (StreamHealth, Option<Problem>) {
    match state {
        StreamState::NotPolled => (
            StreamHealth::Waiting,
            Some(Problem::new(Kind::Starting, "no process is pulling it yet")),
        ),
        StreamState::Copying { .. } => (StreamHealth::Copying, None),
        StreamState::Running => (StreamHealth::Running, None),
        StreamState::Waiting { cause } => (StreamHealth::Waiting, Some(cause)),
        StreamState::BackPressure { tablet } => (
            StreamHealth::Waiting,
            Some(Problem::new(Kind::BackPressure, format!("its writes are waiting for {tablet}"))),
        ),
        StreamState::Stopped { cause } => (StreamHealth::Stopped, Some(cause)),
    }
}

/// Returns the copy progress of a stream's tables. `copies` has their states in the transaction
/// log, and `progress` has the row counts of the running copies. The tables are unknown until the
/// stream's slot exists.
///
/// `is_visible` is `None` until reads are served. From then on, a copy counts as done only when its
/// rows are visible, because a user who waits for the copy intends to read them.
pub(super) fn copy_status(
    copies: &[TableCopy],
    progress: &CopyProgress,
    slot_exists: bool,
    is_visible: Option<impl Fn(&TableCopy) -> bool>,
) -> CopyStatus {
    // A table that is still in the puller's progress must not be counted twice.
    let mut done = 0;
    for copy in copies {
        if let CopyState::Done { rows, .. } = copy.state
            && !progress.tables.contains_key(&copy.table)
        {
            done += rows;
        }
    }
    let (rows, total) = progress.rows();

    let is_finished = |copy: &&TableCopy| match &is_visible {
        Some(is_visible) => is_visible(copy),
        None => matches!(copy.state, CopyState::Done { .. }),
    };
    let finished = copies.iter().filter(is_finished).count();
    let is_idle = progress.tables.is_empty();
    let state = if is_idle && slot_exists && finished == copies.len() {
        CopyPhase::Done
    } else if is_idle && copies.iter().all(|copy| copy.state == CopyState::Pending) {
        CopyPhase::Pending
    } else {
        CopyPhase::Running
    };

    let total = if state == CopyPhase::Pending { None } else { total.map(|total| done + total) };
    CopyStatus {
        state,
        rows: done + rows,
        total,
        tables_done: finished as u64,
        tables: copies.len() as u64,
        rows_per_second: progress.rate,
        eta_seconds: progress.seconds_left(),
        cause: progress.cause.clone(),
    }
}

fn is_unfinished_first_copy(copy: &TableCopy) -> bool {
    copy.visible_base.is_none() && !matches!(copy.state, CopyState::Done { .. })
}
