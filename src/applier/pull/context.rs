//! What the applier's tasks share of one stream.

use super::progress::{CopyProgress, CopyProgressGuard, StreamProgress};
use crate::applier::leader::{Directives, LeaderError, StreamOpened, StreamState};
use crate::coordinator::{StreamPhase, Terms};
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId, SourceTransactionId};
use crate::source::{Source, SourceSnapshot};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, watch};

/// One stream: of the configuration, or adopted.
pub(crate) struct StreamContext {
    pub(crate) name: String,
    pub(crate) source: Arc<dyn Source>,
    progress: Mutex<StreamProgress>,
    not_running: Mutex<Vec<(OpId, Vec<SourceTransactionId>)>>,
    reply: Mutex<LeaderReply>,
    /// What the leader said last of a CDC service's stream.
    pub(crate) terms: watch::Sender<Terms>,
    /// Why the source did not answer a question the last time.
    unanswered: Mutex<BTreeMap<&'static str, String>>,
    opened: Mutex<Option<Arc<StreamOpened>>>,
    /// A new slot's snapshot, on its way from the puller to the copier, and the base of its rows.
    snapshot: Mutex<Option<(HybridTime, Box<dyn SourceSnapshot>)>>,
    /// There may be something to copy.
    to_copy: Notify,
    wake: Notify,
    again: Notify,
    pulled: AtomicBool,
    /// Another process' puller has the stream.
    elsewhere: AtomicBool,
}

/// What the transaction leader told this process' puller last.
#[derive(Default)]
struct LeaderReply {
    pause_for: Option<String>,
    to_check: Vec<SourceTransactionId>,
    /// Why the session must end.
    end: Option<LeaderError>,
}

impl StreamContext {
    pub(crate) fn new(source: Arc<dyn Source>) -> Self {
        crate::metrics::begin_stream(source.name());
        Self {
            name: source.name().to_owned(),
            source,
            progress: Mutex::default(),
            not_running: Mutex::default(),
            reply: Mutex::default(),
            terms: watch::Sender::default(),
            unanswered: Mutex::default(),
            opened: Mutex::default(),
            snapshot: Mutex::default(),
            to_copy: Notify::new(),
            wake: Notify::new(),
            again: Notify::new(),
            pulled: AtomicBool::new(false),
            elsewhere: AtomicBool::new(false),
        }
    }

    pub(crate) fn progress(&self) -> StreamProgress {
        let progress = self.progress.lock().clone();
        StreamProgress { state: self.unless_silent(progress.state), ..progress }
    }

    pub(crate) fn update_progress(&self, note: impl FnOnce(&mut StreamProgress)) {
        note(&mut self.progress.lock());
    }

    pub(crate) fn note_publication_read(&self, at: HybridTime) {
        self.update_progress(|progress| (progress.publication_read_at, progress.publication_error) = (Some(at), None));
    }

    /// The copies on their way, to be looked at or changed.
    pub(crate) fn copy_progress(&self) -> CopyProgressGuard<'_> {
        CopyProgressGuard(self.progress.lock())
    }

    /// This process' puller has the stream.
    pub(crate) fn set_opened(&self, opened: Arc<StreamOpened>) {
        self.elsewhere.store(false, Ordering::Release);
        self.terms.send_replace(opened.resume.terms.clone());
        *self.opened.lock() = Some(opened);
        self.to_copy.notify_one();
    }

    /// As what this process' puller has the stream, or had it last.
    pub(crate) fn opened(&self) -> Option<Arc<StreamOpened>> {
        self.opened.lock().clone()
    }

    /// Hands a new slot's snapshot to the copier.
    pub(crate) fn hand_over(&self, base: HybridTime, snapshot: Box<dyn SourceSnapshot>) {
        *self.snapshot.lock() = Some((base, snapshot));
        self.to_copy.notify_one();
    }

    /// What [`StreamContext::hand_over`] was given.
    pub(crate) fn take_snapshot(&self) -> Option<(HybridTime, Box<dyn SourceSnapshot>)> {
        self.snapshot.lock().take()
    }

    /// Waits until the stream is open, or a snapshot was handed over: whichever comes second lets the copy begin.
    pub(crate) async fn copy_requested(&self) {
        self.to_copy.notified().await;
    }

    /// What this process' puller does.
    pub(crate) fn report_state(&self, state: StreamState) {
        self.update_progress(|progress| progress.state = state);
    }

    /// This process' puller has the stream no longer.
    pub(crate) fn clear_opened(&self) {
        *self.opened.lock() = None;
    }

    /// The leader says that another process' puller has the stream: what is copied here is of no use to anybody, and its snapshot
    /// holds back VACUUM at the source.
    pub(crate) fn set_elsewhere(&self) {
        self.elsewhere.store(true, Ordering::Release);
        drop(self.take_snapshot());
    }

    /// Whether another process' puller has the stream, as far as is known.
    pub(crate) fn is_elsewhere(&self) -> bool {
        self.elsewhere.load(Ordering::Acquire)
    }

    fn reply(&self) -> MutexGuard<'_, LeaderReply> {
        self.reply.lock()
    }

    /// A session begins: nothing was told yet, and what is still answered to the one before counts no more.
    pub(crate) fn begin(&self) {
        self.clear_opened();
        *self.reply() = LeaderReply::default();
    }

    /// The leader answered the puller's word.
    pub(crate) fn on_reply(&self, puller: (SourceTabletId, Epoch), answer: Result<Directives, LeaderError>) {
        let current = self.last_state().is_some_and(|(stream, epoch, _)| (stream, epoch) == puller);
        let mut reply = self.reply();
        match answer {
            Ok(Directives { pause_for, check_running, terms }) => {
                if current {
                    self.take_terms(terms);
                }
                reply.pause_for = pause_for;
                reply.to_check.extend(check_running);
            }
            Err(error @ (LeaderError::Stop(_) | LeaderError::Refused(_) | LeaderError::Fenced(_))) if current => {
                reply.end = Some(error);
            }
            // Whoever could not be told is told the next time.
            Err(_) => {}
        }
        drop(reply);
        self.wake.notify_one();
    }

    fn take_terms(&self, terms: Terms) {
        if terms.phase == StreamPhase::Replaced {
            self.again.notify_waiters();
        }
        let to_copy = terms.to_copy;
        if self.terms.send_replace(terms).to_copy != to_copy {
            self.to_copy.notify_one();
        }
    }

    /// Waits until the leader has said such terms.
    pub(crate) async fn until(&self, are_such: impl FnMut(&Terms) -> bool) {
        self.terms.subscribe().wait_for(are_such).await.ok();
    }

    /// A stream whose server does not answer is open, and does not run.
    pub(crate) fn unless_silent(&self, state: StreamState) -> StreamState {
        let silence = self.source.silence().filter(|_| state == StreamState::Running);
        silence.map_or(state, |cause| StreamState::Waiting { cause })
    }

    /// What the stream is to pause for.
    pub(crate) fn pause_for(&self) -> Option<String> {
        self.reply().pause_for.clone()
    }

    /// Transactions that the source is to be asked about.
    pub(crate) fn take_to_check(&self) -> Vec<SourceTransactionId> {
        std::mem::take(&mut self.reply().to_check)
    }

    /// The session is to end and the stream to be opened again, because who leads has changed since.
    pub(crate) fn open_again(&self, cause: String) {
        self.reply().end.get_or_insert(LeaderError::Unavailable(cause));
        self.wake.notify_one();
    }

    /// Why the session must end.
    pub(crate) fn take_end(&self) -> Option<LeaderError> {
        self.reply().end.take()
    }

    /// Waits until the session must end, and why.
    pub(crate) async fn ends(&self) -> LeaderError {
        loop {
            if let Some(error) = self.take_end() {
                return error;
            }
            self.woken().await;
        }
    }

    /// What [`StreamContext::report_state`] was told last, and as whom; while tables are copied, how far they are.
    pub(crate) fn last_state(&self) -> Option<(SourceTabletId, Epoch, StreamState)> {
        let opened = self.opened()?;
        let StreamProgress { state, copy, .. } = self.progress();
        let state = match state {
            StreamState::Running if !copy.tables.is_empty() => {
                let (rows, total) = copy.rows();
                StreamState::Copying { rows, total }
            }
            state => state,
        };
        Some((opened.stream, opened.puller, state))
    }

    /// The source answered a question, or did not for this cause. Whether to say so: not again as long as the cause is the same.
    pub(crate) fn answered(&self, question: &'static str, cause: Option<&String>) -> bool {
        let mut unanswered = self.unanswered.lock();
        match cause {
            Some(cause) => unanswered.insert(question, cause.clone()).as_ref() != Some(cause),
            None => {
                unanswered.remove(question);
                false
            }
        }
    }

    /// The source does not know these transactions; they are reported once the stream has passed the position.
    pub(crate) fn not_running(&self, passed_at: OpId, transactions: Vec<SourceTransactionId>) {
        let mut waiting = self.not_running.lock();
        // Asked again, the source says the same of a later position: the earlier one is enough.
        if !waiting.iter().any(|(_, held)| *held == transactions) {
            waiting.push((passed_at, transactions));
        }
        drop(waiting);
        self.wake.notify_one();
    }

    /// Those whose position the stream has passed.
    pub(crate) fn take_not_running(&self, passed: OpId) -> Vec<Vec<SourceTransactionId>> {
        let mut waiting = self.not_running.lock();
        let taken = waiting.extract_if(.., |(at, _)| *at <= passed);
        taken.map(|(_, transactions)| transactions).collect()
    }

    /// Records of this stream are on their way from now on, or no longer.
    pub(crate) fn set_pulled(&self, pulled: bool) {
        self.pulled.store(pulled, Ordering::Release);
    }

    /// Whether records of this stream are on their way.
    pub(crate) fn is_pulled(&self) -> bool {
        self.pulled.load(Ordering::Acquire)
    }

    /// A stream that stopped, or waits for its next attempt, is to be tried again at once; whether it is one.
    pub(crate) fn request_retry(&self) -> bool {
        let state = self.progress().state;
        if matches!(state, StreamState::Stopped { .. }) {
            self.source.is_mended();
        }
        let waits = matches!(state, StreamState::Stopped { .. } | StreamState::Waiting { .. });
        if waits {
            self.again.notify_one();
        }
        waits
    }

    /// Copies that were cut off are to begin again at once; answers what they are of.
    pub(crate) fn request_copies(&self) -> Vec<String> {
        let CopyProgress { cause, cut_off, .. } = self.progress().copy;
        if cause.is_none() {
            return Vec::new();
        }
        self.to_copy.notify_one();
        if cut_off.is_empty() { vec!["its tables".to_owned()] } else { cut_off }
    }

    /// Waits for [`Self::request_retry`].
    pub(crate) async fn retry_requested(&self) {
        self.again.notified().await;
    }

    /// Waits until the leader or the source has answered something.
    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }
}
