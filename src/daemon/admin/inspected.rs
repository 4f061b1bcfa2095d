//! The admin view of an applier, built from one snapshot of the coordinator and from the pullers'
//! progress.

mod explanation;
mod remedies;
mod rows;
mod tables;

use super::explain::Explanation;
use super::notices::Notices;
use super::scan::{Scan, ScanAt, ScanError};
use super::status::HoldStatus;
use super::status::{
    CopyPhase, CopyStatus, DaemonRole, Position, Status, StreamHealth, StreamStatus,
    TransactionCounts,
};
use super::verify::{Event, Verifier, VerifyError};
use super::{Inspect, RecopyError, gauges};
use crate::limits::{SILENT_AFTER, TABLE_CHECK_EXPIRES};
use async_trait::async_trait;
use explanation::transaction_snapshots;
use futures::stream::BoxStream;
use remedies::Installation;
use rows::{local_rows, rows};
use std::collections::{BTreeMap, BTreeSet};
use tables::Evidence;
use untorn_api::leader::StreamState;
use untorn_applier::limits::COUNTED_TRANSACTIONS;
use untorn_applier::local::AnyTable;
use untorn_applier::{CopyProgress, Inspector, NotReady, Reader, Retried, Skipped, StreamProgress};
use untorn_core::coordinator::Awaited;
use untorn_core::coordinator::{
    self, CommitOrder, Coordinator, CopyState, Incidents, StreamView, TableCopy,
};
use untorn_core::limits::WAITING_LISTED;
use untorn_core::pg_text::timestamp;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{HybridTime, LogPosition, OpId, SourceTabletId, matches_table};

/// The admin view of a running applier.
pub struct InspectedApplier {
    inspector: Inspector,
    uses_lsn: bool,
    gauges: gauges::Gauges,
    notices: Notices,
}

/// The coordinator's state at one point in time.
struct CoordinatorSnapshot {
    now: HybridTime,
    commit_order: CommitOrder,
    /// Whether a CDC service's streams are still waiting for their copy.
    is_joining: bool,
    held_by: Option<SourceTabletId>,
    streams: Vec<StreamView>,
    /// The streams that must stop, each with the reason.
    stopped: BTreeMap<SourceTabletId, Problem>,
    skipped: BTreeSet<String>,
    incidents: Incidents,
    data_dir: String,
    config_file: Option<String>,
    counts: coordinator::CountsView,
    oldest_invisible: Option<HybridTime>,
    hold: Option<HoldStatus>,
    /// The entry that ended the last hold, and that hold as it would be now.
    ended_hold: Option<(LogPosition, HoldStatus)>,
    removal_problems: Vec<Problem>,
    removal_warnings: Vec<String>,
}

impl CoordinatorSnapshot {
    fn of(coordinator: &Coordinator, now: HybridTime) -> Self {
        let streams = coordinator.streams();
        let holds = &coordinator.state().holds;
        let is_active = !holds.awaited.is_empty();
        let hold = |is_held, awaited| HoldStatus {
            seconds: holds.since.seconds_behind(now),
            is_held,
            awaited,
        };
        let awaited = coordinator.state().still_awaited().map(|awaited| match awaited {
            Awaited::Server(name) => format!("server {name}"),
            Awaited::Table(name) => format!("table {name}"),
            Awaited::Schema => "the schema".to_owned(),
        });
        let must_stop =
            |view: &StreamView| Some((view.stream, coordinator.must_stop(view.stream)?));
        Self {
            now,
            commit_order: coordinator.state().commit_order,
            is_joining: coordinator.state().generation.is_joining(),
            held_by: coordinator.safe_time_blocker(),
            stopped: coordinator
                .overdue()
                .into_iter()
                .chain(streams.iter().filter_map(must_stop))
                .collect(),
            skipped: coordinator
                .state()
                .disputes
                .skipped()
                .iter()
                .map(ToString::to_string)
                .collect(),
            incidents: coordinator.state().incidents.clone(),
            data_dir: coordinator.data_dir().to_owned(),
            config_file: coordinator.config_file().map(str::to_owned),
            streams,
            counts: coordinator.transaction_counts(),
            oldest_invisible: coordinator.oldest_invisible(),
            hold: is_active.then(|| hold(holds.current().is_some(), awaited.collect())),
            ended_hold: holds
                .last()
                .and_then(|last| last.end)
                .map(|(end, _)| (end, hold(true, Vec::new()))),
            removal_problems: coordinator.removal_problems(),
            removal_warnings: coordinator.removal_warnings(),
        }
    }
}

impl InspectedApplier {
    /// `uses_lsn` is whether stream positions are PostgreSQL LSNs.
    #[must_use]
    pub fn new(inspector: Inspector, uses_lsn: bool) -> Self {
        Self { inspector, uses_lsn, gauges: gauges::Gauges::default(), notices: Notices::default() }
    }

    /// Adds these problems to the status.
    #[must_use]
    pub fn with_notices(self, notices: Notices) -> Self {
        Self { notices, ..self }
    }

    fn position(&self, at: OpId) -> Position {
        if self.uses_lsn { Position::Lsn(at.term) } else { Position::OpId(at) }
    }

    /// Returns the age of a stream's last response in seconds. If this process has received none,
    /// uses the time that the stream's puller reported.
    fn response_age(&self, stream: SourceTabletId, name: &str, now: HybridTime) -> f64 {
        let responded_at = self.inspector.progress(name).map(|progress| progress.responded_at);
        let local = responded_at.filter(|at| *at > HybridTime::MIN);
        local
            .or_else(|| self.inspector.source_responded_at(stream))
            .map_or(0.0, |at| at.seconds_behind(now))
    }

    /// Returns a stream's lag in seconds, which is the greatest of three ages: that of its last
    /// response, of the oldest WAL that it has not read, and of the oldest invisible commit if
    /// `held_back` names this stream as the cause.
    fn lag(
        &self,
        stream: SourceTabletId,
        name: &str,
        held_back: Option<(SourceTabletId, HybridTime)>,
        now: HybridTime,
    ) -> f64 {
        let held_back = held_back
            .filter(|(by, _)| *by == stream)
            .map_or(0.0, |(_, time)| time.seconds_behind(now));
        let lateness = self.inspector.progress(name).unwrap_or_default().lateness;
        let unread = self.inspector.source_lag(name).as_secs_f64();
        (self.response_age(stream, name, now) + lateness.as_secs_f64()).max(held_back).max(unread)
    }

    fn stream_status(
        &self,
        snapshot: &CoordinatorSnapshot,
        view: &StreamView,
        read_position: Option<LogPosition>,
        problems: &mut Vec<Problem>,
    ) -> StreamStatus {
        let progress = self.inspector.progress(&view.name).unwrap_or_default();
        let (mut state, mut cause) = self.effective_state(snapshot, view);
        let is_first = |copy: &TableCopy| {
            copy.visible_base.is_none() && !matches!(copy.state, CopyState::Done { .. })
        };
        let is_first_copy = view.copies.iter().any(is_first) || snapshot.is_joining;
        if matches!(state, StreamHealth::Running | StreamHealth::Copying) {
            state = if is_first_copy { StreamHealth::Copying } else { StreamHealth::Running };
        }
        if view.lacks_safe_time && cause.is_none() {
            cause = Some(
                "its service has sent no SafeTime record yet, and safe time waits for one".into(),
            );
        }
        if !view.has_joined && cause.is_none() {
            cause = Some(
                "it is joining: its tables become visible when all are copied and earlier \
                 prepared transactions have ended"
                    .into(),
            );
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
        copied.cause = copied.cause.or_else(|| {
            let remedy = "wait, or fix what delays the other server's copy";
            view.copy_awaited
                .clone()
                .map(|cause| Problem::new(Kind::CopyWaits, cause).with_remedy(remedy))
        });
        let checks = self.inspector.table_checks();
        let check = checks.streams.get(&view.name);
        let needs_no_check = !self.inspector.checks_tables(&view.name);
        let check_age = check.map(|check| check.known_at.seconds_behind(snapshot.now));
        let valid_for = self
            .inspector
            .altered_ago(&view.name)
            .unwrap_or(TABLE_CHECK_EXPIRES)
            .min(TABLE_CHECK_EXPIRES);
        let has_check_expired = check_age.is_some_and(|age| age > valid_for.as_secs_f64());
        // A stream that is not running already reports its own cause.
        if state == StreamHealth::Running
            && (has_check_expired
                || check.is_none()
                || snapshot.hold.is_some() && progress.publication_error.is_some())
            && !needs_no_check
        {
            problems.extend(progress.publication_error.clone().or_else(|| checks.error.clone()));
        }
        let open = snapshot
            .incidents
            .tables
            .iter()
            .filter(|((stream, _), incident)| *stream == view.stream && incident.is_open);
        let incidents = open.map(|((_, table), incident)| (&**table, &incident.event)).collect();
        let blocking = cause.as_ref().and_then(|cause| cause.table.clone());
        let blocking = blocking.as_deref();
        let evidence = Evidence {
            blocking,
            copies: &view.copies,
            copy_reasons: &view.copy_reasons,
            incidents,
            overlaps: &self.inspector.overlaps(),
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

    /// Returns a stream's state and cause, overridden if its data is not being accepted. A decision
    /// that the replica rejects stops the streams that carried it, and an unavailable transaction
    /// log or replica makes all streams wait.
    fn effective_state(
        &self,
        snapshot: &CoordinatorSnapshot,
        view: &StreamView,
    ) -> (StreamHealth, Option<Problem>) {
        if let Some(cause) = snapshot.stopped.get(&view.stream) {
            return (StreamHealth::Stopped, Some(cause.clone()));
        }
        let (state, cause) = match self.inspector.stream_state(view.stream, &view.name) {
            // The puller repeats a rejection that has ended, whose remedy must not be run twice.
            StreamState::Stopped { cause }
                if cause.kind.is_table_mismatch()
                    && cause.server.as_ref().is_some_and(|server| server.name != view.name) =>
            {
                (StreamHealth::Waiting, Some(Problem::new(Kind::Starting, "it is resuming")))
            }
            state => stream_condition(state),
        };
        if let Some((_, stall)) =
            self.inspector.log_stall().filter(|_| state != StreamHealth::Stopped)
        {
            return (StreamHealth::Waiting, Some(Problem::new(Kind::LogUnavailable, stall)));
        }
        match self.inspector.apply_failures().into_iter().next() {
            Some(failure)
                if state == StreamHealth::Running
                    || failure.cause.kind == Kind::ReplicaPromoted =>
            {
                (
                    if failure.stopped { StreamHealth::Stopped } else { StreamHealth::Waiting },
                    Some(failure.cause),
                )
            }
            _ => (state, cause),
        }
    }

    /// Explains the transactions that `select` picks from the coordinator. Empty if another process
    /// is the leader.
    async fn explanations(
        &self,
        select: impl FnOnce(&Coordinator) -> Vec<coordinator::TransactionView> + Send + 'static,
    ) -> Vec<Explanation> {
        let found = self
            .inspector
            .query(move |coordinator, now| {
                transaction_snapshots(coordinator, now, select(coordinator))
            })
            .await;
        found.unwrap_or_default().into_iter().map(|explained| self.explanation(explained)).collect()
    }

    /// Whether this process pulls at least one stream, and none of its streams is waiting or
    /// stopped.
    fn is_pulling(&self) -> bool {
        let states = self.inspector.all_progress().map(|(_, progress)| progress.state);
        // Streams that other processes pull are `NotPolled` here.
        let mut local = states.filter(|state| *state != StreamState::NotPolled).peekable();
        local.peek().is_some()
            && local.all(|state| {
                !matches!(state, StreamState::Waiting { .. } | StreamState::Stopped { .. })
            })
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
        Status {
            ready: false,
            role: DaemonRole::Standby,
            epoch: progress.iter().map(|(_, progress)| progress.owner).max().unwrap_or_default(),
            safe_time: None,
            safe_time_lag_seconds: 0.0,
            held_by: None,
            streams: progress.iter().map(stream).collect(),
            transactions: TransactionCounts::default(),
            warnings: self.inspector.source_warnings(),
            log_warnings: Vec::new(),
            failover: None,
            problems: Vec::new(),
            leadership: None,
            hold: None,
        }
    }
}

#[async_trait]
impl Inspect for InspectedApplier {
    async fn set_gauges(&self) {
        self.gauges.set(&self.status().await);
        self.inspector.set_gauges().await;
    }

    async fn readiness(&self) -> Result<String, String> {
        let status = self.status().await;
        // If another process is the leader, it serves the reads. This process is then ready as long
        // as all its streams are being pulled.
        if self.inspector.epoch().is_none() && self.is_pulling() {
            return Ok("ready: pulling streams for a remote leader\n".into());
        }
        if status.ready { Ok(status.readiness()) } else { Err(status.readiness()) }
    }

    async fn status(&self) -> Status {
        let Ok(snapshot) = self.inspector.query(CoordinatorSnapshot::of).await else {
            return self.puller_status();
        };
        let safe = self.inspector.reader().and_then(|reader| reader.safe().ok());
        let read_position = safe.map(|safe| safe.position);
        let name = |stream| {
            snapshot.streams.iter().find(|view| view.stream == stream).map(|view| view.name.clone())
        };
        let mut problems = self.notices.all();
        let mut streams: Vec<_> = snapshot
            .streams
            .iter()
            .map(|view| self.stream_status(&snapshot, view, read_position, &mut problems))
            .collect();
        problems.extend(snapshot.incidents.partial.as_ref().map(remedies::partially_visible));
        problems.extend(snapshot.removal_problems.iter().cloned());
        // A PostgreSQL replica applies the held transactions only after the hold has ended in the log.
        let ended = snapshot
            .ended_hold
            .clone()
            .filter(|(end, _)| safe.is_some() && !self.inspector.is_visible(*end));
        let hold = snapshot.hold.clone().or(ended.map(|(_, hold)| hold));
        let any_stream = streams.first().map_or("NAME", |stream| &stream.name);
        problems.extend(
            snapshot.skipped.iter().map(|transaction| remedies::skipped(transaction, any_stream)),
        );
        let invisible =
            snapshot.oldest_invisible.map_or(0.0, |time| time.seconds_behind(snapshot.now));
        let lag = match (snapshot.commit_order, safe) {
            // With a common clock, safe time follows the source's clock even when nothing is
            // committed.
            (CommitOrder::CommonClock, Some(safe)) if safe.time < HybridTime::MAX => {
                safe.time.seconds_behind(snapshot.now)
            }
            _ => streams.iter().map(|stream| stream.lag_seconds).fold(invisible, f64::max),
        };
        let lag =
            self.inspector.log_stall().map_or(lag, |(stalled, _)| lag.max(stalled.as_secs_f64()));
        let lag =
            hold.iter().filter(|hold| hold.is_held).fold(lag, |lag, hold| lag.max(hold.seconds));
        // A silent server holds back safe time even when no transaction is waiting, because its
        // writes since then are unknown.
        let silent =
            streams.iter().filter(|stream| stream.lag_seconds > SILENT_AFTER.as_secs_f64());
        let silent = silent
            .max_by(|a, b| a.lag_seconds.total_cmp(&b.lag_seconds))
            .map(|stream| stream.name.clone());
        // A replica that accepts nothing delays every stream, although none of them is the cause.
        if !self.inspector.apply_failures().is_empty() {
            for stream in &mut streams {
                stream.lag_seconds = stream.lag_seconds.max(invisible);
            }
        }
        let [committed_total, aborted_total] = self.inspector.finished();
        // Tablet problems normally appear as the cause of a stream. Without streams, they must be
        // reported as warnings.
        let mut warnings = if streams.is_empty() {
            self.inspector.tablet_problems().await
        } else {
            self.inspector.source_warnings()
        };
        problems.extend(self.inspector.access_problem());
        warnings.extend(self.inspector.ignored_markers());
        warnings.extend(self.inspector.table_checks().schema_warning);
        warnings.extend(snapshot.removal_warnings.iter().cloned());
        Status {
            ready: safe.is_some(),
            role: DaemonRole::Leader,
            epoch: self.inspector.epoch().unwrap_or_default(),
            safe_time: safe.map(|safe| safe.time),
            safe_time_lag_seconds: lag,
            held_by: snapshot.held_by.and_then(name).or(silent),
            streams,
            transactions: TransactionCounts {
                pending: snapshot.counts.pending,
                waiting_to_commit: snapshot.counts.waiting_to_commit,
                committed_not_applied: snapshot.counts.committed_not_applied,
                oldest_waiting_seconds: snapshot
                    .counts
                    .oldest_waiting
                    .map_or(0.0, |at| at.seconds_behind(snapshot.now)),
                committed_total,
                aborted_total,
            },
            warnings,
            log_warnings: Vec::new(),
            failover: self
                .inspector
                .promotion_gaps()
                .as_deref()
                .map(super::status::FailoverStatus::of),
            problems,
            leadership: None,
            hold,
        }
    }

    fn wal_retained(&self) -> Vec<(String, u64)> {
        let retained =
            |(name, progress): (String, StreamProgress)| Some((name, progress.wal_retained?));
        self.inspector.all_progress().filter_map(retained).collect()
    }

    async fn explain(&self, transaction: &str) -> Vec<Explanation> {
        let transaction = transaction.to_owned();
        self.explanations(move |coordinator| coordinator.explain(&transaction)).await
    }

    async fn waiting(&self) -> Vec<Explanation> {
        let oldest = |coordinator: &Coordinator| {
            let few = coordinator.state().transactions.len() <= COUNTED_TRANSACTIONS;
            coordinator.longest_waiting(if few { WAITING_LISTED } else { 1 })
        };
        self.explanations(oldest).await
    }

    async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        self.inspector.skip(transaction).await
    }

    fn applier(&self) -> Result<Inspector, String> {
        Ok(self.inspector.clone())
    }

    async fn retry(&self) -> Retried {
        self.inspector.retry().await
    }

    async fn recopy(
        &self,
        tablet: Option<&str>,
        table: Option<&str>,
    ) -> Result<Vec<(String, String)>, RecopyError> {
        let result = self.inspector.recopy(tablet, table).await;
        result
            .map_err(|error| RecopyError::NotLeader(error.to_string()))?
            .map_err(RecopyError::Refused)
    }

    async fn scan(&self, table: &str, at: ScanAt) -> Result<Scan, ScanError> {
        let reader = self.inspector.reader();
        let reader = reader.ok_or_else(|| {
            ScanError::NotReady("another process is the leader; connect to it instead".into())
        })?;
        if let Ok(tables) = self.inspector.local_tables()
            && let Some(local) =
                tables.all_local().into_iter().find(|local| matches_table(table, &local.table.name))
        {
            return local_rows(&tables, AnyTable::Local(local), at);
        }
        let point = reader.point(at).map_err(scan_error)?;
        let schema = if matches!(at, ScanAt::Time(_)) {
            reader.table_ever(table)
        } else {
            reader.table(table)
        };
        let schema = schema.ok_or_else(|| unknown_table(&self.inspector, &reader, table))?;
        let point = self
            .inspector
            .readable_point(&schema.name, point, at == ScanAt::Safe)
            .await
            .map_err(scan_error)?;
        Ok(rows(reader, schema, point))
    }

    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError> {
        Verifier::new(self.inspector.clone()).tables().await
    }

    fn verify(&self, table: &str) -> BoxStream<'static, Result<Event, VerifyError>> {
        Verifier::new(self.inspector.clone()).verify(table.to_owned())
    }
}

fn scan_error(error: NotReady) -> ScanError {
    match error {
        NotReady::AboveSafeTime { asked, safe } => {
            let [asked, safe] =
                [asked, safe].map(|time| format!("{} ({time})", timestamp::utc(time.micros())));
            ScanError::NotServed(format!(
                "{asked} is after safe time, which is {safe}; --at safe reads the newest state"
            ))
        }
        error if error.is_transient() => ScanError::NotReady(error.to_string()),
        error => ScanError::NotServed(error.to_string()),
    }
}

/// Builds the error for an unknown table, and suggests a similar name: omitting the schema is the
/// likeliest mistake.
fn unknown_table(inspector: &Inspector, reader: &Reader, table: &str) -> ScanError {
    let schemas = reader.schemas();
    let local_tables =
        inspector.local_tables().map(|tables| tables.all_local()).unwrap_or_default();
    let mut names = schemas
        .existing()
        .filter_map(|versions| versions.last())
        .map(|schema| &schema.name)
        .chain(local_tables.iter().map(|local| &local.table.name));
    let suggestion = names.find(|name| name.rsplit('.').next() == table.rsplit('.').next());
    ScanError::UnknownTable(match suggestion {
        Some(name) => format!("{table}; did you mean {name}?"),
        None => table.to_owned(),
    })
}

fn stream_condition(state: StreamState) -> (StreamHealth, Option<Problem>) {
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

/// Returns the copy progress of a stream's tables, from each copy's state in the transaction log
/// and the row counts of the copies in progress. The tables are unknown until the stream's slot
/// exists. Once reads are served, a copy counts as done only when its rows are visible, because a
/// user who waits for it intends to read them.
fn copy_status(
    copies: &[TableCopy],
    progress: &CopyProgress,
    slot_exists: bool,
    is_visible: Option<impl Fn(&TableCopy) -> bool>,
) -> CopyStatus {
    let done = copies.iter().filter_map(|copy| match copy.state {
        CopyState::Done { rows, .. } if !progress.tables.contains_key(&copy.table) => Some(rows),
        _ => None,
    });
    let done: u64 = done.sum();
    let (rows, total) = progress.rows();
    let is_finished = |copy: &&TableCopy| match &is_visible {
        Some(is_visible) => is_visible(copy),
        None => matches!(copy.state, CopyState::Done { .. }),
    };
    let finished = copies.iter().filter(is_finished).count();
    let state = if slot_exists && finished == copies.len() && progress.tables.is_empty() {
        CopyPhase::Done
    } else if copies.iter().all(|copy| copy.state == CopyState::Pending)
        && progress.tables.is_empty()
    {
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
