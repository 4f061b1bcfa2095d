//! Copies a stream's tables concurrently with its puller: the initial copies from the slot's
//! snapshot, and any that the transaction leader requests later. This module decides when to take
//! a snapshot, and retries interrupted copies. `snapshot_copy` moves the rows.
//!
//! The copier works in *rounds*. A round reports the source's publication to the leader, which
//! replies with the tables to copy. The leader also assigns each copy a *base*: the hybrid time at
//! which its rows are stored.

use super::backlog::ApplyBacklog;
use super::context::StreamContext;
use super::puller::{Puller, drain_requested, puller_id};
use super::snapshot_copy::{Resumed, SnapshotCopy};
use crate::exit::{ExitReason, SessionError};
use crate::host::{Clock, retry_backoff};
use crate::limits::{PUBLICATION_POLL_MS, STOPPED_RETRY_MS};
use crate::tablets::Tablets;
use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;
use untorn_api::leader::{LeaderError, PullerId, StreamOpened, TransactionLeader};
use untorn_api::limits::RETRY_FIRST_MS;
use untorn_api::source::SourceSnapshot;
use untorn_core::coordinator::{CommitOrder, Notice, StreamLifecycle, StreamTerms};
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, OpId, SourceTabletId};

/// How copies are read.
#[derive(Clone, Copy, Debug)]
pub struct CopyOptions {
    /// Maximum bytes per second read from one server; `None` means unlimited.
    pub rate: Option<u64>,
    /// Connections that read from one server.
    pub parallel: usize,
}

/// The task that copies one stream's tables.
pub(crate) struct Copier {
    pub(super) context: Arc<StreamContext>,
    pub(super) leader: Arc<dyn TransactionLeader>,
    pub(super) tablets: Tablets,
    pub(super) backlog: Arc<ApplyBacklog>,
    pub(super) options: CopyOptions,
    draining: watch::Receiver<bool>,
    pub(super) clock: Clock,
    /// See [`Puller::may_poll`].
    pub(super) may_poll: Shared<BoxFuture<'static, ()>>,
    /// The large tables whose copies in steps cannot succeed.
    pub(super) needs_one_snapshot: Mutex<BTreeSet<String>>,
}

/// A pending call to the leader.
type LeaderCall<T> = BoxFuture<'static, Result<T, LeaderError>>;

/// Whether the copier needs to run another round.
enum NextRound {
    Later,
    /// The source has no publication, so the leader will request no further copies.
    Never,
}

impl Copier {
    pub(crate) fn for_puller(puller: &Puller, options: CopyOptions) -> Self {
        let Puller { context, leader, tablets, backlog, draining, clock, may_poll, .. } =
            puller.clone();
        let needs_one_snapshot = Mutex::default();
        Self {
            context,
            leader,
            tablets,
            backlog,
            options,
            draining,
            clock,
            may_poll,
            needs_one_snapshot,
        }
    }

    /// Runs the requested copies until a drain is requested or the applier must exit.
    pub(crate) async fn run(self, seed: u64) -> Result<(), ExitReason> {
        let mut draining = self.draining.clone();

        // A round may copy for hours. The stream needs reports of its tables meanwhile, so those
        // are served concurrently.
        tokio::select! {
            exit = self.run_rounds(seed) => exit,
            exit = Box::pin(self.report_publication_meanwhile()) => Err(exit),
            exit = Box::pin(self.report_notes_meanwhile()) => Err(exit),
            () = drain_requested(&mut draining) => Ok(()),
        }
    }

    /// Runs one round after another, with a pause that depends on how the last one ended.
    async fn run_rounds(&self, seed: u64) -> Result<(), ExitReason> {
        self.may_poll.clone().await;
        let mut backoff = retry_backoff(seed);
        loop {
            let round = self.round().await;
            self.context.copy_progress().end();
            let (cause, wait) = match round {
                Ok(NextRound::Never) => return Ok(()),
                Ok(NextRound::Later) => {
                    backoff.reset();
                    (None, Duration::from_millis(PUBLICATION_POLL_MS))
                }
                Err(SessionError::Exit(exit)) => return Err(exit),
                Err(SessionError::Retry(cause) | SessionError::Fenced(cause)) => {
                    (Some(cause), backoff.next_wait())
                }
                // An immediate retry would not help. A slow one still resumes once the cause is
                // fixed.
                Err(
                    SessionError::Stop(cause)
                    | SessionError::Blocked(cause)
                    | SessionError::LacksRow(_, cause),
                ) => (Some(cause), Duration::from_millis(STOPPED_RETRY_MS)),
            };

            self.log_cause(cause);
            tokio::select! {
                () = sleep(wait) => {}
                () = self.context.copy_requested() => {}
            }
        }
    }

    /// Records why a copy is restarted, and logs the cause if it is new. `None` clears the failure.
    pub(super) fn log_cause(&self, cause: Option<Problem>) {
        let mut progress = self.context.copy_progress();
        if progress.cause != cause
            && let Some(cause) = &cause
        {
            warn!(
                parent: None,
                stream = %self.context.name,
                %cause,
                "a copy was interrupted; trying again"
            );
        }
        if cause.is_none() {
            progress.interrupted.clear();
        }
        progress.cause = cause;
    }

    /// Makes the copies that are due now, all from one snapshot.
    async fn round(&self) -> Result<NextRound, SessionError> {
        let Some(opened) = self.context.opened() else { return Ok(NextRound::Later) };

        // A new slot comes with a snapshot, from which all published tables are copied.
        if let Some((base, snapshot)) = self.context.take_snapshot() {
            // The cached names may be from before the stream rejoined, and no longer apply.
            self.update_names(&opened, OpId::ZERO).await?;
            let tables =
                snapshot.tables().iter().map(|table| table.published.name.clone()).collect();
            return self.copy(opened, base, snapshot, tables, Resumed::new()).await;
        }
        if !opened.slot_exists {
            return Ok(NextRound::Later);
        }
        if opened.commit_order == CommitOrder::CommonClock {
            return self.copy_at_common_time(opened).await;
        }

        let Some(requested) = self.report_publication(&opened).await? else {
            return Ok(NextRound::Never);
        };
        if requested.is_empty() {
            return Ok(NextRound::Later);
        }

        // The snapshot must be taken after the leader has logged the start of the copies.
        let resumed = self.resumable(&opened).await?;
        let base = self.call_leader(opened.stream, |leader, puller| {
            let mut tables = requested.clone();
            tables.retain(|table| !resumed.contains_key(table));
            async move { leader.copy_begun(puller, tables).await }.boxed()
        });
        let base = base.await?;

        // The leader uses the transaction log's names, which a server may have changed since.
        let names = self.context.reports.names();
        let at_source: Vec<String> =
            requested.iter().map(|table| names.at_source(table).to_owned()).collect();
        let snapshot = self.context.source.snapshot(&at_source).await?;
        self.copy(opened, base, snapshot, requested, resumed).await
    }

    /// Returns the interrupted copies whose progress the replica has recorded.
    async fn resumable(&self, opened: &StreamOpened) -> Result<Resumed, SessionError> {
        let tablets = self.tablets.resolve(&opened.map).map_err(SessionError::Stop)?;
        let direct = tablets.first().and_then(|only| Some((only, only.leader.direct_copies()?)));
        let Some((tablet, direct)) = direct else { return Ok(Resumed::new()) };
        let running = self.leader.running_copies(opened.stream).await?;
        if running.is_empty() {
            return Ok(Resumed::new());
        }
        let recorded = direct.resumable(opened.stream).await;
        let recorded = recorded.map_err(|error| tablet.session_error(&error))?;
        let running = running.into_iter().map(|(name, table, base)| (name, (table, base)));
        Ok(running.filter(|(_, copy)| recorded.contains(copy)).collect())
    }

    /// Copies a CDC service's tables as of the time that the leader has chosen for all streams.
    async fn copy_at_common_time(
        &self,
        opened: Arc<StreamOpened>,
    ) -> Result<NextRound, SessionError> {
        let StreamTerms { to_copy, is_child, safe_time, .. } = *self.context.terms.borrow();

        // A tablet that results from a split cannot be copied before its first records have
        // arrived, because they say which history it belongs to.
        let has_started = !matches!(opened.resume.terms.phase, StreamLifecycle::Waiting(_))
            && (!is_child || safe_time > HybridTime::MIN);
        if !has_started {
            return Ok(NextRound::Later);
        }

        let Some(time) = to_copy else { return Ok(NextRound::Later) };
        let stream = opened.stream;
        let copy = async {
            let snapshot = self.context.source.snapshot_at(time).await?;
            let tables: Vec<_> =
                snapshot.tables().iter().map(|table| table.published.name.clone()).collect();
            let response = self.call_leader(stream, |leader, puller| {
                let notice = Notice::Tables(time, tables.clone());
                async move { leader.notify(puller, notice).await }.boxed()
            });
            let requested = response.await?.tables;
            self.copy(opened, time, snapshot, requested, Resumed::new()).await
        };

        // Abandon the copy if the leader chooses another time.
        tokio::select! {
            biased;
            copied = copy => copied,
            () = self.context.until(|terms| terms.to_copy != Some(time)) => Ok(NextRound::Later),
        }
    }

    /// Calls the leader as this stream's puller. Retries if the puller's epoch changes while the
    /// call is in flight.
    pub(super) async fn call_leader<T>(
        &self,
        stream: SourceTabletId,
        call: impl Fn(Arc<dyn TransactionLeader>, PullerId) -> LeaderCall<T>,
    ) -> Result<T, SessionError> {
        loop {
            let Some(opened) = self.context.opened() else {
                if self.context.is_elsewhere() {
                    return Err(SessionError::Fenced(
                        "another process is now pulling the stream".to_owned().into(),
                    ));
                }
                // The stream is being reopened.
                sleep(Duration::from_millis(RETRY_FIRST_MS)).await;
                continue;
            };
            if opened.stream != stream {
                return Err(SessionError::Retry("the stream has since rejoined".to_owned().into()));
            }
            let puller = puller_id(&opened);
            let result = call(Arc::clone(&self.leader), puller).await;

            // If this process's own puller has reopened the stream, the call was fenced only
            // because of its old epoch. The copy is still valid, so repeat the call.
            let was_reopened = matches!(result, Err(LeaderError::Fenced(_)))
                && self.context.opened().is_none_or(|current| current.puller != opened.puller);
            if !was_reopened {
                return Ok(result?);
            }
        }
    }

    /// Copies tables, and reports each one when it is durable. Returns the first error, after all
    /// copies have ended.
    async fn copy(
        &self,
        opened: Arc<StreamOpened>,
        base: HybridTime,
        snapshot: Box<dyn SourceSnapshot>,
        tables: Vec<String>,
        resumed: Resumed,
    ) -> Result<NextRound, SessionError> {
        let copy = SnapshotCopy::new(self, opened, base, snapshot, &tables, resumed).await?;
        copy.run(&tables).await?;
        Ok(NextRound::Later)
    }
}
