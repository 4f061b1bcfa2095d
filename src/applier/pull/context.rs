//! The per-stream state that the applier's tasks share.
//!
//! The puller, its heartbeats and the copier communicate only through this state. The leader's
//! probes and the admin API also use it to reach a stream's source and progress.
//!
//! A context outlives the puller's *sessions*, each of which is one attempt to open and pull the
//! stream. The leader answers heartbeats with *directives*, which are kept here until the puller
//! acts on them.

use super::noted_tables::NotedTables;
use super::notes::Announcements;
use super::progress::{CopyProgress, CopyProgressGuard, StreamProgress};
use super::publication::PublicationReports;
use super::puller::puller_id;
use crate::exit::SessionError;
use crate::limits::REVERSAL_EXPECTED;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;
use tokio::sync::{Notify, watch};
use tracing::{Span, error_span};
use untorn_api::leader::{Directives, LeaderError, PullerId, StreamOpened, StreamState};
use untorn_api::source::{Source, SourceSnapshot};
use untorn_core::coordinator::{StreamLifecycle, StreamTerms};
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, OpId, SourceTransactionId};

/// The shared state of one stream, configured or adopted.
pub(crate) struct StreamContext {
    pub(crate) name: String,
    pub(crate) source: Arc<dyn Source>,
    /// Makes the puller ask for the leader's directives now.
    pub(crate) heartbeat_due: Notify,
    /// Tells the table checker that the publication is known for a later time.
    pub(crate) publication_known: Notify,
    /// Locked while the source's definitions are being read for the table checker.
    pub(crate) reading_turn: Arc<tokio::sync::Mutex<()>>,
    /// Requests to the copier to read the publication and report it to the leader.
    pub(super) reports: PublicationReports,
    /// Requests to the copier to report the tables as the stream's notes describe them.
    pub(super) noted_tables: NotedTables,
    /// The schema changes that the stream is announcing.
    pub(crate) notes: Announcements,
    /// Locked while the source's sequences are read and recorded, so that older values never
    /// replace newer ones.
    pub(crate) sequence_turn: tokio::sync::Mutex<()>,
    progress: Mutex<StreamProgress>,
    retired_at: Mutex<Option<Instant>>,
    not_running: Mutex<Vec<NotRunning>>,
    reply: Mutex<LeaderReply>,
    /// The leader's latest terms for a CDC service's stream.
    pub(crate) terms: watch::Sender<StreamTerms>,
    /// For each kind of query to the source, why it failed the last time.
    query_errors: Mutex<BTreeMap<&'static str, String>>,
    /// The leader's response that began the current session; `None` while the stream is not owned.
    opened: Mutex<Option<Arc<StreamOpened>>>,
    /// A new slot's snapshot and the base time of its rows, passed from the puller to the copier.
    snapshot: Mutex<Option<(HybridTime, Box<dyn SourceSnapshot>)>>,
    /// Signals that there may be something to copy.
    to_copy: Notify,
    /// Signals the puller that a response from the leader or the source needs handling.
    wake: Notify,
    /// Ends the puller's wait between two sessions.
    retry: Notify,
    checks_requested: AtomicU64,
    /// Whether the stream is being pulled, so that a drain must wait for its records.
    pulled: AtomicBool,
    /// Whether the replica has stored definitions for the stream's next batch.
    has_stored_definitions: AtomicBool,
    /// Whether another process's puller owns the stream.
    elsewhere: AtomicBool,
}

/// Transactions that the source no longer knows.
struct NotRunning {
    /// The position that the stream must pass before they are reported.
    passed_at: OpId,
    transactions: Vec<SourceTransactionId>,
}

/// The transaction leader's latest directives for this process's puller.
#[derive(Default)]
struct LeaderReply {
    /// The name of the tablet or stream for which this stream must pause.
    pause_for: Option<String>,
    /// Undecided transactions for which the source must be asked whether they are still running.
    to_check: Vec<SourceTransactionId>,
    /// Why the session must end.
    end: Option<SessionError>,
}

impl StreamContext {
    pub(crate) fn new(source: Arc<dyn Source>) -> Self {
        untorn_api::metrics::init_stream(source.name());
        Self {
            name: source.name().to_owned(),
            source,
            heartbeat_due: Notify::new(),
            publication_known: Notify::new(),
            retired_at: Mutex::default(),
            reading_turn: Arc::default(),
            progress: Mutex::default(),
            sequence_turn: tokio::sync::Mutex::default(),
            reports: PublicationReports::default(),
            noted_tables: NotedTables::default(),
            notes: Announcements::default(),
            not_running: Mutex::default(),
            reply: Mutex::default(),
            terms: watch::Sender::default(),
            query_errors: Mutex::default(),
            opened: Mutex::default(),
            snapshot: Mutex::default(),
            to_copy: Notify::new(),
            wake: Notify::new(),
            retry: Notify::new(),
            checks_requested: AtomicU64::new(0),
            pulled: AtomicBool::new(false),
            has_stored_definitions: AtomicBool::new(false),
            elsewhere: AtomicBool::new(false),
        }
    }

    /// Records that a switchover is about to make the source a replica. It will take away the
    /// stream's slot, publication and event triggers, none of which is worth a warning then.
    pub(crate) fn retire(&self) {
        *self.retired_at.lock() = Some(Instant::now());
    }

    /// This expires, because a switchover that was interrupted needs an operator.
    pub(crate) fn is_retired(&self) -> bool {
        self.retired_at.lock().is_some_and(|at| at.elapsed() < REVERSAL_EXPECTED)
    }

    /// Creates the tracing span for one of this stream's tasks.
    pub(crate) fn span(&self) -> Span {
        error_span!(parent: None, "source", stream = %self.name)
    }

    /// Returns a copy of the progress, in which a stream with an unresponsive server is waiting.
    pub(crate) fn progress(&self) -> StreamProgress {
        let progress = self.progress.lock().clone();
        StreamProgress { state: self.unless_silent(progress.state), ..progress }
    }

    pub(crate) fn update_progress(&self, update: impl FnOnce(&mut StreamProgress)) {
        update(&mut self.progress.lock());
    }

    /// Records that, as of `now`, the leader knows the published tables at the stream's position.
    /// If the leader has just received a reading of the publication, `read_at` is when that reading
    /// began.
    pub(crate) fn record_publication(&self, now: HybridTime, read_at: Option<HybridTime>) {
        self.update_progress(|progress| {
            progress.publication_known_at = progress.publication_known_at.max(Some(now));
            if read_at.is_some() {
                progress.publication_read_at = read_at;
            }
        });
        self.publication_known.notify_one();
    }

    /// Locks the progress of the running copies for reading or updating.
    pub(crate) fn copy_progress(&self) -> CopyProgressGuard<'_> {
        CopyProgressGuard(self.progress.lock())
    }

    /// Records that this process's puller owns the stream.
    pub(crate) fn set_opened(&self, opened: Arc<StreamOpened>) {
        self.elsewhere.store(false, Ordering::Release);
        self.terms.send_replace(opened.resume.terms.clone());
        *self.opened.lock() = Some(opened);
        self.to_copy.notify_one();
    }

    /// Returns the leader's response from when this process's puller last opened the stream.
    pub(crate) fn opened(&self) -> Option<Arc<StreamOpened>> {
        self.opened.lock().clone()
    }

    /// Passes a new slot's snapshot to the copier.
    pub(crate) fn put_snapshot(&self, base: HybridTime, snapshot: Box<dyn SourceSnapshot>) {
        *self.snapshot.lock() = Some((base, snapshot));
        self.to_copy.notify_one();
    }

    /// Takes the snapshot from [`StreamContext::put_snapshot`].
    pub(crate) fn take_snapshot(&self) -> Option<(HybridTime, Box<dyn SourceSnapshot>)> {
        self.snapshot.lock().take()
    }

    /// Waits until there may be something to copy, for example because the stream was opened or a
    /// snapshot was passed.
    pub(crate) async fn copy_requested(&self) {
        self.to_copy.notified().await;
    }

    /// Wakes the copier, which reads the publication and makes the requested copies.
    pub(crate) fn wake_copier(&self) {
        self.to_copy.notify_one();
    }

    /// Has the publication read now. Unlike [`Self::wake_copier`], it does not repeat a failed
    /// copy.
    pub(crate) fn request_check(&self) {
        self.checks_requested.fetch_add(1, Ordering::AcqRel);
        self.reports.request();
    }

    /// Whether the leader or the replica has yet to learn something about a schema change.
    pub(crate) fn is_announcing(&self) -> bool {
        self.notes.is_incomplete(self.reports.reported())
    }

    /// Records that the replica has stored schema definitions that belong to the next batch.
    pub(super) fn note_stored_definitions(&self) {
        self.has_stored_definitions.store(true, Ordering::Release);
    }

    /// Whether [`Self::note_stored_definitions`] has been called since the last call.
    pub(super) fn take_stored_definitions(&self) -> bool {
        self.has_stored_definitions.swap(false, Ordering::AcqRel)
    }

    /// Returns how often [`Self::request_check`] has been called.
    pub(crate) fn checks_requested(&self) -> u64 {
        self.checks_requested.load(Ordering::Acquire)
    }

    /// Records the state of this process's puller.
    pub(crate) fn set_state(&self, state: StreamState) {
        self.update_progress(|progress| {
            progress.state = state;
            progress.active_at = Some(tokio::time::Instant::now());
        });
    }

    /// Records that this process's puller no longer owns the stream.
    pub(crate) fn clear_opened(&self) {
        *self.opened.lock() = None;
    }

    /// Records that another process's puller owns the stream, and drops the pending snapshot. A
    /// copy made here would be useless, and the snapshot holds back VACUUM at the source.
    pub(crate) fn set_elsewhere(&self) {
        self.elsewhere.store(true, Ordering::Release);
        drop(self.take_snapshot());
    }

    /// Whether another process's puller is known to own the stream.
    pub(crate) fn is_elsewhere(&self) -> bool {
        self.elsewhere.load(Ordering::Acquire)
    }

    fn reply(&self) -> MutexGuard<'_, LeaderReply> {
        self.reply.lock()
    }

    /// Starts a session: clears the leader's directives, and makes late replies to the previous
    /// session obsolete.
    pub(crate) fn begin_session(&self) {
        self.clear_opened();
        *self.reply() = LeaderReply::default();
    }

    /// Handles the leader's reply to a heartbeat.
    pub(crate) fn on_reply(&self, puller: PullerId, result: Result<Directives, LeaderError>) {
        // A late reply to an earlier session must not change or end the current one.
        let is_current = self.last_state().is_some_and(|(current, _)| current == puller);
        let mut reply = self.reply();
        match result {
            Ok(Directives { pause_for, check_running, terms }) => {
                if is_current {
                    self.update_terms(terms);
                }
                reply.pause_for = pause_for;
                reply.to_check.extend(check_running);
            }
            Err(
                error @ (LeaderError::Stop(_) | LeaderError::Refused(_) | LeaderError::Fenced(_)),
            ) if is_current => {
                reply.end = Some(error.into());
            }
            // A failed heartbeat is made up for by the next one.
            Err(_) => {}
        }
        drop(reply);
        self.wake.notify_one();
    }

    /// Publishes the leader's terms, and wakes the tasks that must act on them.
    fn update_terms(&self, terms: StreamTerms) {
        // Another stream has this name now, and the puller should open it without delay.
        if terms.phase == StreamLifecycle::Replaced {
            self.retry.notify_waiters();
        }
        let to_copy = terms.to_copy;
        let previous = self.terms.send_replace(terms);
        if previous.to_copy != to_copy {
            self.to_copy.notify_one();
        }
    }

    /// Waits until the leader's terms satisfy the condition.
    pub(crate) async fn until(&self, condition: impl FnMut(&StreamTerms) -> bool) {
        self.terms.subscribe().wait_for(condition).await.ok();
    }

    /// Turns `Running` into `Waiting` if the stream is open but its server does not respond.
    pub(crate) fn unless_silent(&self, state: StreamState) -> StreamState {
        match self.source.stall_reason() {
            Some(cause) if state == StreamState::Running => StreamState::Waiting { cause },
            _ => state,
        }
    }

    /// Returns the tablet or stream that this stream must pause for.
    pub(crate) fn pause_for(&self) -> Option<String> {
        self.reply().pause_for.clone()
    }

    /// Takes the transactions that must be checked with the source.
    pub(crate) fn take_to_check(&self) -> Vec<SourceTransactionId> {
        std::mem::take(&mut self.reply().to_check)
    }

    /// Requests that the session end and the stream be reopened. An earlier reason to end the
    /// session takes precedence.
    pub(crate) fn request_reopen(&self, cause: Problem) {
        self.reply().end.get_or_insert(SessionError::Retry(cause));
        self.wake.notify_one();
    }

    /// Takes the reason why the session must end, if there is one.
    pub(crate) fn take_end(&self) -> Option<SessionError> {
        self.reply().end.take()
    }

    /// Waits until the session must end, and returns the reason.
    pub(crate) async fn wait_for_end(&self) -> SessionError {
        loop {
            if let Some(error) = self.take_end() {
                return error;
            }
            self.woken().await;
        }
    }

    /// Returns the puller, and the state last passed to [`StreamContext::set_state`]. While tables
    /// are being copied, the state is their progress.
    ///
    /// Returns `None` if this process's puller does not own the stream.
    pub(crate) fn last_state(&self) -> Option<(PullerId, StreamState)> {
        let opened = self.opened()?;
        let StreamProgress { state, copy, .. } = self.progress();
        let state = match state {
            StreamState::Running if !copy.tables.is_empty() => {
                let (rows, total) = copy.rows();
                StreamState::Copying { rows, total }
            }
            state => state,
        };
        Some((puller_id(&opened), state))
    }

    /// Records why a query to the source failed, and returns whether the cause is new.
    pub(crate) fn record_query_error(&self, query: &'static str, cause: &str) -> bool {
        let previous = self.query_errors.lock().insert(query, cause.to_owned());
        previous.as_deref() != Some(cause)
    }

    /// Records that a query to the source succeeded.
    pub(crate) fn clear_query_error(&self, query: &'static str) {
        self.query_errors.lock().remove(query);
    }

    /// Records that these transactions are no longer running at the source. They are reported only
    /// once the stream has passed `passed_at`, because their Commit records may arrive until then
    /// (rule "aborts are facts").
    pub(crate) fn record_not_running(
        &self,
        passed_at: OpId,
        transactions: Vec<SourceTransactionId>,
    ) {
        let mut waiting = self.not_running.lock();
        // A repeated check returns the same transactions with a later position. The earlier
        // position is enough.
        if !waiting.iter().any(|known| known.transactions == transactions) {
            waiting.push(NotRunning { passed_at, transactions });
        }
        drop(waiting);
        self.wake.notify_one();
    }

    /// Takes the recorded transactions whose position the stream has passed.
    pub(crate) fn take_not_running(&self, passed: OpId) -> Vec<Vec<SourceTransactionId>> {
        let mut waiting = self.not_running.lock();
        let taken = waiting.extract_if(.., |entry| entry.passed_at <= passed);
        taken.map(|entry| entry.transactions).collect()
    }

    /// Sets whether records of this stream are in flight.
    pub(crate) fn set_pulled(&self, pulled: bool) {
        self.pulled.store(pulled, Ordering::Release);
    }

    /// Whether records of this stream are in flight.
    pub(crate) fn is_pulled(&self) -> bool {
        self.pulled.load(Ordering::Acquire)
    }

    /// Retries the stream immediately if it is stopped or waiting for its next attempt. Returns
    /// whether a retry was requested.
    pub(crate) fn request_retry(&self) -> bool {
        let state = self.progress().state;
        if matches!(state, StreamState::Stopped { .. }) {
            self.source.on_operator_retry();
        }
        let is_waiting = matches!(state, StreamState::Stopped { .. } | StreamState::Waiting { .. });

        // `Notify` remembers a notification, which would cut a running stream's next wait short.
        if is_waiting {
            self.retry.notify_one();
        }
        is_waiting
    }

    /// Restarts interrupted copies immediately, and returns the names of their tables.
    pub(crate) fn request_copies(&self) -> Vec<String> {
        let CopyProgress { cause, interrupted, .. } = self.progress().copy;
        if cause.is_none() {
            return Vec::new();
        }
        self.to_copy.notify_one();

        // No table is listed if the attempt failed before any copy began.
        if interrupted.is_empty() { vec!["its tables".to_owned()] } else { interrupted }
    }

    /// Waits for [`Self::request_retry`].
    pub(crate) async fn retry_requested(&self) {
        self.retry.notified().await;
    }

    /// Waits until a response from the leader or the source needs handling.
    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }
}
