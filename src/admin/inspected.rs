//! The applier as its admin interface shows it: one look at the leader's machine, and what the pullers say.

mod explanation;
mod remedies;
mod rows;
mod tables;

use super::explain::Explanation;
use super::scan::{Scan, ScanAt, ScanError};
use super::status::{
    CopyPhase, CopyStatus, DaemonRole, Position, Status, StreamCondition, StreamStatus, TransactionCounts,
};
use super::verify::{Event, Verifier, VerifyError};
use super::{Inspect, RecopyError, gauges};
use crate::applier::leader::StreamState;
use crate::applier::local::AnyTable;
use crate::applier::{CopyProgress, Inspector, NotReady, Reader, Retried, Skipped, StreamProgress};
use crate::coordinator::{self, CommitOrder, Coordinator, CopyState, Incidents, StreamView, TableCopy};
use crate::limits::{COUNTED_TRANSACTIONS, SILENT_AFTER, TABLE_CHECK_EXPIRES, WAITING_LISTED};
use crate::postgres::timestamp;
use crate::problem::{Kind, Problem};
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId, means_table};
use async_trait::async_trait;
use explanation::explained;
use futures::stream::BoxStream;
use remedies::Installation;
use rows::{local_rows, rows};
use std::collections::{BTreeMap, BTreeSet};
use tables::Evidence;

/// A running applier, to be asked by people.
pub struct Inspected {
    inspector: Inspector,
    lsn: bool,
    gauges: gauges::Gauges,
}

/// What one look at the leader's machine finds.
struct Seen {
    now: HybridTime,
    commit_order: CommitOrder,
    /// A CDC service's streams wait for their copy.
    is_joining: bool,
    held_by: Option<SourceTabletId>,
    streams: Vec<StreamView>,
    /// Why a stream must stand still, where it must.
    stopped: BTreeMap<SourceTabletId, Problem>,
    given_up: BTreeSet<String>,
    incidents: Incidents,
    data_dir: String,
    config_file: Option<String>,
    counts: coordinator::CountsView,
    oldest_invisible: Option<HybridTime>,
}

impl Seen {
    fn of(coordinator: &Coordinator, now: HybridTime) -> Self {
        let streams = coordinator.streams();
        let must_stop = |view: &StreamView| Some((view.stream, coordinator.must_stop(view.stream)?));
        Self {
            now,
            commit_order: coordinator.state().commit_order,
            is_joining: coordinator.state().generation.is_joining(),
            held_by: coordinator.held_by(),
            stopped: coordinator.overdue().into_iter().chain(streams.iter().filter_map(must_stop)).collect(),
            given_up: coordinator.state().disputes.given_up().iter().map(ToString::to_string).collect(),
            incidents: coordinator.state().incidents.clone(),
            data_dir: coordinator.data_dir().to_owned(),
            config_file: coordinator.config_file().map(str::to_owned),
            streams,
            counts: coordinator.transaction_counts(),
            oldest_invisible: coordinator.oldest_invisible(),
        }
    }
}

impl Inspected {
    /// `lsn` says that positions are PostgreSQL's.
    #[must_use]
    pub fn new(inspector: Inspector, lsn: bool) -> Self {
        Self { inspector, lsn, gauges: gauges::Gauges::default() }
    }

    fn position(&self, at: OpId) -> Position {
        if self.lsn { Position::Lsn(at.term) } else { Position::OpId(at) }
    }

    /// Age of a stream's last answer, or, where none has come to this process, of what its puller says of one.
    fn answer_age(&self, stream: SourceTabletId, name: &str, now: HybridTime) -> f64 {
        let answered = self.inspector.progress(name).map(|progress| progress.answered_at);
        let here = answered.filter(|at| *at > HybridTime::MIN);
        here.or_else(|| self.inspector.answered(stream)).map_or(0.0, |at| at.seconds_behind(now))
    }

    /// The age of what a stream sent last, of the oldest WAL that it has not read, or of the oldest commit that readers do
    /// not see if it `held` that one back.
    fn lag(
        &self,
        stream: SourceTabletId,
        name: &str,
        held: Option<(SourceTabletId, HybridTime)>,
        now: HybridTime,
    ) -> f64 {
        let held = held.filter(|(by, _)| *by == stream).map_or(0.0, |(_, time)| time.seconds_behind(now));
        let lateness = self.inspector.progress(name).unwrap_or_default().lateness;
        let unread = self.inspector.source_lag(name).as_secs_f64();
        (self.answer_age(stream, name, now) + lateness.as_secs_f64()).max(held).max(unread)
    }

    fn stream(
        &self,
        seen: &Seen,
        view: &StreamView,
        seen_at: Option<LogPosition>,
        problems: &mut Vec<Problem>,
    ) -> StreamStatus {
        let progress = self.inspector.progress(&view.name).unwrap_or_default();
        let (mut state, mut cause) = self.held(seen, view);
        let is_first = |copy: &TableCopy| copy.shown.is_none() && !matches!(copy.state, CopyState::Done { .. });
        let first = view.copies.iter().any(is_first) || seen.is_joining;
        if matches!(state, StreamCondition::Running | StreamCondition::Copying) {
            state = if first { StreamCondition::Copying } else { StreamCondition::Running };
        }
        if view.lacks_safe_time && cause.is_none() {
            cause = Some("its service has sent no SafeTime record yet, and safe time waits for one".into());
        }
        if !view.takes_part && cause.is_none() {
            cause = Some(
                "it joins: its tables appear when all are copied and earlier prepared transactions have ended".into(),
            );
        }
        let awaits_slot = !view.slot_stands && self.lsn && self.inspector.has_puller(view.stream);
        if awaits_slot && cause.as_ref().is_some_and(|cause| cause.kind == Kind::Starting) {
            let waits = Problem::new(
                Kind::Starting,
                "its slot is being created, which waits for the transactions that are open at its server",
            );
            cause =
                Some(waits.with_remedy(
                    "SELECT pid, xact_start FROM pg_stat_activity WHERE backend_xid IS NOT NULL names them",
                ));
        }
        let is_visible = |copy: &TableCopy| {
            copy.is_over()
                && seen_at.is_some_and(|seen_at| copy.shown_at <= seen_at)
                && self.inspector.shows(copy.shown_at)
        };
        let mut copied = copy(&view.copies, &progress.copy, view.slot_stands, seen_at.map(|_| &is_visible));
        copied.cause =
            copied.cause.or_else(|| view.copy_awaited.clone().map(|cause| Problem::new(Kind::CopyWaits, cause)));
        let checks = self.inspector.table_checks();
        let (check, needs_no_check) = (checks.streams.get(&view.name), !self.inspector.checks_tables(&view.name));
        let checked = check.map(|check| check.as_of.seconds_behind(seen.now));
        let valid_for = self.inspector.altered_ago(&view.name).unwrap_or(TABLE_CHECK_EXPIRES).min(TABLE_CHECK_EXPIRES);
        let has_check_expired = checked.is_some_and(|age| age > valid_for.as_secs_f64());
        // A stream that does not run says why itself.
        if state == StreamCondition::Running && (has_check_expired || check.is_none()) && !needs_no_check {
            problems.extend(progress.publication_error.clone().or_else(|| checks.error.clone()));
        }
        let open =
            seen.incidents.tables.iter().filter(|((stream, _), incident)| *stream == view.stream && incident.is_open);
        let incidents = open.map(|((_, table), incident)| (&**table, &incident.event)).collect();
        let blocking = cause.as_ref().and_then(|cause| cause.table.clone());
        let blocking = blocking.as_deref();
        let evidence = Evidence {
            blocking,
            copies: &view.copies,
            incidents,
            overlaps: &self.inspector.overlaps(),
            progress: &progress,
            needs_no_check,
            check,
            has_check_expired,
        };
        let installation = Installation {
            data_dir: &seen.data_dir,
            config_file: seen.config_file.as_deref(),
            reset_sql: self.inspector.reset_sql(),
        };
        StreamStatus {
            name: view.name.clone(),
            state,
            cause: cause.map(|cause| installation.complete(cause, &view.name)),
            tables: evidence.states(is_visible, problems),
            tables_checked_seconds: checked,
            received: self.position(view.received.max(progress.received)),
            durable: self.position(view.durable),
            checkpointed: self.position(view.checkpointed),
            lag_seconds: self.lag(view.stream, &view.name, seen.held_by.zip(seen.oldest_invisible), seen.now),
            backlog_bytes: progress.backlog_bytes(view.durable.max(progress.durable)),
            records_total: progress.records,
            copy: copied,
        }
    }

    /// What a stream does, unless what it brought is not taken: a decision that the replica refuses stops the streams that
    /// brought it, and a log or replica that takes nothing has all of them wait.
    fn held(&self, seen: &Seen, view: &StreamView) -> (StreamCondition, Option<Problem>) {
        if let Some(cause) = seen.stopped.get(&view.stream) {
            return (StreamCondition::Stopped, Some(cause.clone()));
        }
        let (state, cause) = state(self.inspector.stream_state(view.stream, &view.name));
        if let Some((_, stall)) = self.inspector.log_stall().filter(|_| state != StreamCondition::Stopped) {
            return (StreamCondition::Waiting, Some(Problem::new(Kind::LogUnavailable, stall)));
        }
        match self.inspector.holds().into_iter().next() {
            Some(hold) if state == StreamCondition::Running => {
                (if hold.stopped { StreamCondition::Stopped } else { StreamCondition::Waiting }, Some(hold.cause))
            }
            _ => (state, cause),
        }
    }

    /// What one look at the leader's machine finds, in people's words; nothing where another process leads.
    async fn explanations(
        &self,
        look: impl FnOnce(&Coordinator) -> Vec<coordinator::TransactionView> + Send + 'static,
    ) -> Vec<Explanation> {
        let found = self.inspector.query(move |coordinator, now| explained(coordinator, now, look(coordinator))).await;
        found.unwrap_or_default().into_iter().map(|explained| self.explanation(explained)).collect()
    }

    /// Whether every stream that this process pulls comes, as far as the process can help.
    fn pulls(&self) -> bool {
        let states = self.inspector.all_progress().map(|(_, progress)| progress.state);
        // Those that others pull are not polled here.
        let mut here = states.filter(|state| *state != StreamState::NotPolled).peekable();
        here.peek().is_some()
            && here.all(|state| !matches!(state, StreamState::Waiting { .. } | StreamState::Stopped { .. }))
    }

    /// The status of a process that pulls for a leader elsewhere.
    fn follower(&self) -> Status {
        let progress: Vec<_> = self.inspector.all_progress().collect();
        let stream = |(name, progress): &(String, StreamProgress)| {
            let (state, cause) = state(progress.state.clone());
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
                copy: copy(&[], &progress.copy, true, None::<fn(&TableCopy) -> bool>),
                tables: Vec::new(),
                tables_checked_seconds: None,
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
            warnings: self.inspector.remarks(),
            problems: Vec::new(),
            leadership: None,
        }
    }
}

#[async_trait]
impl Inspect for Inspected {
    async fn set_gauges(&self) {
        self.gauges.set(&self.status().await);
        self.inspector.set_gauges().await;
    }

    async fn readiness(&self) -> Result<String, String> {
        let status = self.status().await;
        // Where another process leads, reads are its business; this one is ready when none of its streams lacks anything.
        if self.inspector.epoch().is_none() && self.pulls() {
            return Ok("ready: it pulls its streams for a leader elsewhere\n".into());
        }
        if status.ready { Ok(status.readiness()) } else { Err(status.readiness()) }
    }

    async fn status(&self) -> Status {
        let Ok(seen) = self.inspector.query(Seen::of).await else { return self.follower() };
        let safe = self.inspector.reader().and_then(|reader| reader.safe().ok());
        let seen_at = safe.map(|safe| safe.position);
        let name = |stream| seen.streams.iter().find(|view| view.stream == stream).map(|view| view.name.clone());
        let mut problems = Vec::new();
        let streams: Vec<_> =
            seen.streams.iter().map(|view| self.stream(&seen, view, seen_at, &mut problems)).collect();
        problems.extend(seen.incidents.partial.as_ref().map(remedies::shown_in_part));
        let any_stream = streams.first().map_or("NAME", |stream| &stream.name);
        problems.extend(seen.given_up.iter().map(|transaction| remedies::given_up(transaction, any_stream)));
        let invisible = seen.oldest_invisible.map_or(0.0, |time| time.seconds_behind(seen.now));
        let lag = match (seen.commit_order, safe) {
            // With a common clock, safe time follows the source's clock even when nothing is committed.
            (CommitOrder::CommonClock, Some(safe)) if safe.time < HybridTime::MAX => safe.time.seconds_behind(seen.now),
            _ => streams.iter().map(|stream| stream.lag_seconds).fold(invisible, f64::max),
        };
        let lag = self.inspector.log_stall().map_or(lag, |(stalled, _)| lag.max(stalled.as_secs_f64()));
        // A server that is silent while nothing waits holds it, too: what it has written since is not known.
        let silent = streams.iter().filter(|stream| stream.lag_seconds > SILENT_AFTER.as_secs_f64());
        let silent = silent.max_by(|a, b| a.lag_seconds.total_cmp(&b.lag_seconds)).map(|stream| stream.name.clone());
        let [committed_total, aborted_total] = self.inspector.finished();
        // Streams say what holds them up; without any, nobody would.
        let mut warnings =
            if streams.is_empty() { self.inspector.tablet_troubles().await } else { self.inspector.remarks() };
        warnings.extend(self.inspector.ignored_markers());
        Status {
            ready: safe.is_some(),
            role: DaemonRole::Leader,
            epoch: self.inspector.epoch().unwrap_or_default(),
            safe_time: safe.map(|safe| safe.time),
            safe_time_lag_seconds: lag,
            held_by: seen.held_by.and_then(name).or(silent),
            streams,
            transactions: TransactionCounts {
                pending: seen.counts.pending,
                waiting_to_commit: seen.counts.waiting_to_commit,
                committed_not_applied: seen.counts.committed_not_applied,
                oldest_waiting_seconds: seen.counts.oldest_waiting.map_or(0.0, |at| at.seconds_behind(seen.now)),
                committed_total,
                aborted_total,
            },
            warnings,
            problems,
            leadership: None,
        }
    }

    fn wal_retained(&self) -> Vec<(String, u64)> {
        let retained = |(name, progress): (String, StreamProgress)| Some((name, progress.wal_retained?));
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

    async fn recopy(&self, tablet: Option<&str>, table: Option<&str>) -> Result<Vec<(String, String)>, RecopyError> {
        let asked = self.inspector.recopy(tablet, table).await;
        asked.map_err(|error| RecopyError::NotHere(error.to_string()))?.map_err(RecopyError::Refused)
    }

    async fn scan(&self, table: &str, at: ScanAt) -> Result<Scan, ScanError> {
        let reader = self.inspector.reader();
        let reader = reader.ok_or_else(|| ScanError::NotReady("another process leads; ask that one".into()))?;
        if let Ok(tables) = self.inspector.local_tables()
            && let Some(own) = tables.own().into_iter().find(|own| means_table(table, &own.table.name))
        {
            return local_rows(&tables, AnyTable::Local(own), at);
        }
        let point = reader.point(at).map_err(unread)?;
        let schema = reader.table(table).ok_or_else(|| unknown(&self.inspector, &reader, table))?;
        let point = self.inspector.readable_point(&schema.name, point, at == ScanAt::Safe).await.map_err(unread)?;
        Ok(rows(reader, schema, point))
    }

    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError> {
        Verifier::new(self.inspector.clone()).tables().await
    }

    fn verify(&self, table: &str) -> BoxStream<'static, Result<Event, VerifyError>> {
        Verifier::new(self.inspector.clone()).verify(table.to_owned())
    }
}

/// Says which table may have been meant: the name without its schema is the likeliest slip.
fn unread(error: NotReady) -> ScanError {
    match error {
        NotReady::AboveSafeTime { asked, safe } => {
            let [asked, safe] = [asked, safe].map(|time| format!("{} ({time})", timestamp::utc(time.micros())));
            ScanError::NotServed(format!(
                "{asked} lies above safe time, which is {safe}; --at safe reads the newest state"
            ))
        }
        error if error.passes() => ScanError::NotReady(error.to_string()),
        error => ScanError::NotServed(error.to_string()),
    }
}

fn unknown(inspector: &Inspector, reader: &Reader, table: &str) -> ScanError {
    let (schemas, own) = (reader.schemas(), inspector.local_tables().map(|tables| tables.own()).unwrap_or_default());
    let mut names = schemas.iter().map(|schema| &schema.name).chain(own.iter().map(|own| &own.table.name));
    let meant = names.find(|name| name.rsplit('.').next() == table.rsplit('.').next());
    ScanError::UnknownTable(match meant {
        Some(name) => format!("{table}; there is {name}"),
        None => table.to_owned(),
    })
}

fn state(state: StreamState) -> (StreamCondition, Option<Problem>) {
    match state {
        StreamState::NotPolled => (StreamCondition::Waiting, Some(Problem::new(Kind::Starting, "nobody pulls it yet"))),
        StreamState::Copying { .. } => (StreamCondition::Copying, None),
        StreamState::Running => (StreamCondition::Running, None),
        StreamState::Waiting { cause } => (StreamCondition::Waiting, Some(cause)),
        StreamState::BackPressure { tablet } => {
            (StreamCondition::Waiting, Some(Problem::new(Kind::BackPressure, format!("its writes wait for {tablet}"))))
        }
        StreamState::Stopped { cause } => (StreamCondition::Stopped, Some(cause)),
    }
}

/// How far the copies of a stream's tables are: what the log knows of each, and the rows of those on their way.
/// Before the stream's slot stands, nobody knows its tables. Once readers are served, a copy is done when they
/// see its rows: whoever waits for it means to read them.
fn copy(
    copies: &[TableCopy],
    progress: &CopyProgress,
    slot_stands: bool,
    is_visible: Option<impl Fn(&TableCopy) -> bool>,
) -> CopyStatus {
    let done = copies.iter().filter_map(|copy| match copy.state {
        CopyState::Done { rows, .. } if !progress.tables.contains_key(&copy.table) => Some(rows),
        _ => None,
    });
    let done: u64 = done.sum();
    let (rows, total) = progress.rows();
    let is_over = |copy: &&TableCopy| match &is_visible {
        Some(is_visible) => is_visible(copy),
        None => matches!(copy.state, CopyState::Done { .. }),
    };
    let over = copies.iter().filter(is_over).count();
    let state = if slot_stands && over == copies.len() && progress.tables.is_empty() {
        CopyPhase::Done
    } else if copies.iter().all(|copy| copy.state == CopyState::Pending) && progress.tables.is_empty() {
        CopyPhase::Pending
    } else {
        CopyPhase::Running
    };
    let total = if state == CopyPhase::Pending { None } else { total.map(|total| done + total) };
    CopyStatus {
        state,
        rows: done + rows,
        total,
        tables_done: over as u64,
        tables: copies.len() as u64,
        rows_per_second: progress.rate,
        eta_seconds: progress.seconds_left(),
        cause: progress.cause.clone(),
    }
}
