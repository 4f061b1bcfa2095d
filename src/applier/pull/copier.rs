//! Copies a stream's tables concurrently with its puller: the initial copies from the slot's
//! snapshot, and any that the transaction leader requests later. Small tables are read together,
//! and the others in parallel. Only a table whose copy was interrupted is restarted.

use super::catalog::LeaderCatalog;
use super::context::StreamContext;
use super::puller::{Puller, drain_requested, puller_id};
use crate::exit::{ExitReason, SessionError};
use crate::host::{Clock, retry_backoff};
use crate::limits::{COPY_PAGES_AHEAD, PUBLICATION_POLL_MS, STOPPED_RETRY_MS};
use crate::tablets::{Tablet, Tablets};
use ::metrics::counter;
use futures::future::{BoxFuture, FutureExt, join_all, try_join_all};
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use untorn_api::leader::{CopyFinished, LeaderError, PullerId, StreamOpened, TransactionLeader};
use untorn_api::limits::{COPY_PAGE_BYTES, RETRY_FIRST_MS};
use untorn_api::metrics::{STREAM, STREAM_COPIED_ROWS};
use untorn_api::source::{CopyReader, SourceError, SourceSnapshot};
use untorn_api::tablet::{CopyBatch, TabletError};
use untorn_core::coordinator::{CommitOrder, Notice, StreamLifecycle, StreamTerms, TableNames};
use untorn_core::flow::RateLimiter;
use untorn_core::planted::{Bug, planted};
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, Key, OpId, Row, SourceTabletId, TableSchema};
use untorn_core::router::Router;

/// How copies are read.
#[derive(Clone, Copy, Debug)]
pub struct CopyOptions {
    /// Maximum bytes per second read from one server; `None` means unlimited.
    pub rate: Option<u64>,
    /// Connections that read from one server.
    pub parallel: usize,
}

pub(crate) struct Copier {
    pub(super) context: Arc<StreamContext>,
    pub(super) leader: Arc<dyn TransactionLeader>,
    pub(super) tablets: Tablets,
    options: CopyOptions,
    draining: watch::Receiver<bool>,
    pub(super) clock: Clock,
}

/// Rows of a table and their approximate size on the wire; `None` after the last page.
type CopiedPage = Option<(Vec<(Key, Row)>, usize)>;

/// A pending call to the leader.
type LeaderCall<T> = BoxFuture<'static, Result<T, LeaderError>>;

/// Whether the copier needs to run another round.
enum NextRound {
    Later,
    Never,
}

/// Tables that are copied from one snapshot.
pub(super) struct SnapshotCopy<'a> {
    copier: &'a Copier,
    pub(super) snapshot: Box<dyn SourceSnapshot>,
    /// The snapshot has the tables under the server's names.
    pub(super) names: Arc<TableNames>,
    /// The tables of which only the keys are read.
    only_keys: Vec<String>,
    base: HybridTime,
    opened: Arc<StreamOpened>,
    pub(super) tablets: Vec<Tablet>,
    pub(super) parallel: usize,
    pub(super) connections: Semaphore,
    router: Router,
    pace: Mutex<RateLimiter>,
    started_at: Instant,
}

impl Copier {
    pub(crate) fn for_puller(puller: &Puller, options: CopyOptions) -> Self {
        let Puller { context, leader, tablets, draining, clock, .. } = puller.clone();
        Self { context, leader, tablets, options, draining, clock }
    }

    /// Runs the requested copies until a drain is requested or the applier must exit.
    pub(crate) async fn run(self, seed: u64) -> Result<(), ExitReason> {
        let mut draining = self.draining.clone();
        tokio::select! {
            exit = self.run_rounds(seed) => exit,
            exit = Box::pin(self.report_publication_meanwhile()) => Err(exit),
            exit = Box::pin(self.report_notes_meanwhile()) => Err(exit),
            () = drain_requested(&mut draining) => Ok(()),
        }
    }

    async fn run_rounds(&self, seed: u64) -> Result<(), ExitReason> {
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

    /// Records why a copy is restarted, and logs the cause if it is new.
    fn log_cause(&self, cause: Option<Problem>) {
        let mut progress = self.context.copy_progress();
        if let Some(cause) = cause.as_ref().filter(|_| progress.cause != cause) {
            warn!(
                parent: None,
                stream = %self.context.name,
                %cause,
                "a copy was interrupted; restarting it"
            );
        }
        if cause.is_none() {
            progress.interrupted.clear();
        }
        progress.cause = cause;
    }

    async fn round(&self) -> Result<NextRound, SessionError> {
        let Some(opened) = self.context.opened() else { return Ok(NextRound::Later) };
        if let Some((base, snapshot)) = self.context.take_snapshot() {
            // A stream that has rejoined is bound to no table yet.
            self.update_names(&opened).await?;
            let tables =
                snapshot.tables().iter().map(|table| table.published.name.clone()).collect();
            return self.copy(opened, base, snapshot, tables).await;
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
        let base = self.call_leader(opened.stream, |leader, puller| {
            let tables = requested.clone();
            async move { leader.copy_begun(puller, tables).await }.boxed()
        });
        let base = base.await?;
        let names = self.context.reports.names();
        let at_source: Vec<String> =
            requested.iter().map(|table| names.at_source(table).to_owned()).collect();
        let snapshot = self.context.source.snapshot(&at_source).await?;
        self.copy(opened, base, snapshot, requested).await
    }

    /// With a common clock, the leader chooses one time for the copies of all streams.
    async fn copy_at_common_time(
        &self,
        opened: Arc<StreamOpened>,
    ) -> Result<NextRound, SessionError> {
        let StreamTerms { to_copy, is_child, safe_time, .. } = *self.context.terms.borrow();
        // A child tablet learns its history from its first records.
        let has_started = !matches!(opened.resume.terms.phase, StreamLifecycle::Waiting(_))
            && (!is_child || safe_time > HybridTime::MIN);
        let Some(time) = to_copy.filter(|_| has_started) else { return Ok(NextRound::Later) };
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
            self.copy(opened, time, snapshot, requested).await
        };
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
            match call(Arc::clone(&self.leader), puller).await {
                Err(LeaderError::Fenced(_))
                    if self.context.opened().is_none_or(|now| now.puller != opened.puller) => {}
                result => return Ok(result?),
            }
        }
    }

    /// Copies tables, and reports each one when it is durable. Returns the first error, after all
    /// copies have ended.
    async fn copy(
        &self,
        opened: Arc<StreamOpened>,
        base: HybridTime,
        mut snapshot: Box<dyn SourceSnapshot>,
        tables: Vec<String>,
    ) -> Result<NextRound, SessionError> {
        let parallel = self.options.parallel.max(1);
        let names = self.context.reports.names();
        let only_keys = self.leader.key_copies(opened.stream, tables.clone()).await?;
        only_keys.iter().for_each(|table| snapshot.omit_values(names.at_source(table)));
        let copy = SnapshotCopy {
            parallel,
            connections: Semaphore::new(parallel),
            copier: self,
            names,
            only_keys,
            base,
            tablets: self.tablets.resolve(&opened.map).map_err(SessionError::Stop)?,
            router: Router::new(opened.map.clone()),
            pace: Mutex::new(RateLimiter::new(self.options.rate)),
            started_at: Instant::now(),
            snapshot,
            opened,
        };
        let estimates: BTreeMap<&str, Option<u64>> = copy
            .snapshot
            .tables()
            .iter()
            .map(|table| (&*table.published.name, table.estimate))
            .collect();
        for table in &tables {
            let estimate = estimates.get(copy.names.at_source(table)).copied().flatten();
            let rows = if copy.has_only_keys(table) { Some(0) } else { estimate };
            self.context.copy_progress().begin_table(table, rows);
        }
        self.context.copy_progress().interrupted.clear();
        let is_logged = AtomicBool::new(false);
        let table = async |table: &String, reader: Option<Box<dyn CopyReader>>| {
            copy.table(table, reader).await.inspect_err(|error| {
                self.context.copy_progress().interrupted.push(table.clone());
                // Log it now, because the other copies may take hours.
                if !is_logged.swap(true, Ordering::Relaxed) {
                    self.log_cause(error.clone().into_cause().ok());
                }
            })
        };
        let mut results = Vec::new();
        let mut finished = BTreeSet::new();
        // A batch is read at full speed, and so would exceed a limit on the rate.
        let batches = match self.options.rate {
            None => copy.batches_of_small(&tables).await,
            Some(_) => Vec::new(),
        };
        for batch in batches {
            let at_source: Vec<&str> =
                batch.iter().map(|name| copy.names.at_source(name)).collect();
            let mut readers = copy.snapshot.read_small(&at_source, copy.catalog()).await;
            let mut copies = Vec::new();
            for name in batch {
                if let Some(reader) = readers.remove(copy.names.at_source(name)) {
                    finished.insert(name);
                    copies.push(table(name, Some(reader)).boxed());
                }
            }
            results.extend(join_all(copies).await);
        }
        let mut copies = Vec::new();
        for name in &tables {
            if !finished.contains(name) {
                copies.push(table(name, None).boxed());
            }
        }
        results.extend(stream::iter(copies).buffer_unordered(parallel).collect::<Vec<_>>().await);
        let errors: Vec<SessionError> = results.into_iter().filter_map(Result::err).collect();
        let is_fatal = |error: &SessionError| matches!(error, SessionError::Exit(_));
        let first = errors.iter().find(|error| is_fatal(error)).or(errors.first());
        first.map_or(Ok(NextRound::Later), |error| Err(error.clone()))
    }
}

/// Reads the next rows of a table.
async fn read_page(reader: &mut dyn CopyReader) -> Result<CopiedPage, SourceError> {
    let page = reader.next().await;
    if planted(Bug::InterruptedCopyCounts) {
        return Ok(page.unwrap_or_default());
    }
    page
}

impl SnapshotCopy<'_> {
    pub(super) fn catalog(&self) -> Arc<LeaderCatalog> {
        let Copier { context, leader, .. } = self.copier;
        Arc::new(LeaderCatalog::new(leader, puller_id(&self.opened), context))
    }

    pub(super) async fn throttle(&self, bytes: usize) {
        let wait = self.pace.lock().consume(bytes, self.started_at.elapsed());
        // Even a timer of zero waits for the next tick.
        if !wait.is_zero() {
            sleep(wait).await;
        }
    }

    /// Sends a table's decoded rows to their tablets, and returns their number.
    async fn copy_rows(
        &self,
        table: &str,
        mut reader: Box<dyn CopyReader>,
    ) -> Result<u64, SessionError> {
        let schema = reader.schema().clone();
        for other in reader.other_schemas().to_vec() {
            try_join_all(
                self.tablets.iter().map(|tablet| self.send(tablet, self.empty_batch(&other, 0))),
            )
            .await?;
        }
        // The next rows are read while the current ones are being stored.
        let (ahead, mut pages) = mpsc::channel(COPY_PAGES_AHEAD);
        let read = async move {
            while let Some((rows, bytes)) = read_page(reader.as_mut()).await? {
                self.throttle(bytes).await;
                if ahead.send(rows).await.is_err() {
                    break;
                }
                // After a large page, send an empty one. It is consumed once the large page is
                // stored, and only then is the next page read.
                if bytes >= COPY_PAGES_AHEAD * COPY_PAGE_BYTES
                    && (ahead.send(Vec::new()).await.is_err()
                        || ahead.reserve_many(COPY_PAGES_AHEAD).await.is_err())
                {
                    break;
                }
            }
            Ok::<_, SessionError>(())
        };
        let store = async {
            let mut sent = vec![0; self.tablets.len()];
            while let Some(rows) = pages.recv().await {
                self.add_rows(table, rows.len() as u64);
                self.send_rows(&schema, rows, &mut sent).await?;
            }
            Ok(sent)
        };
        let ((), sent) = tokio::try_join!(read, store)?;
        self.send_end(&schema, &sent).await?;
        Ok(sent.iter().sum())
    }

    /// Returns once the leader would ignore this copy, because it has requested another.
    async fn superseded(&self, table: &str) {
        loop {
            sleep(Duration::from_millis(PUBLICATION_POLL_MS)).await;
            let is_needed =
                self.copier.leader.needs_copy(self.opened.stream, table, self.base).await;
            if matches!(is_needed, Ok(false)) {
                return;
            }
        }
    }

    /// Copies a table and reports it. `reader` has its rows if they have been read already.
    async fn table(
        &self,
        table: &str,
        reader: Option<Box<dyn CopyReader>>,
    ) -> Result<(), SessionError> {
        let copy = async {
            if let Some(reader) = reader {
                return self.copy_rows(table, reader).await;
            }
            if let Some(rows) = self.copy_directly(table).await? {
                return Ok(rows);
            }
            let _connection = self.connections.acquire().await;
            let reader = self.snapshot.read(self.names.at_source(table), self.catalog()).await?;
            self.copy_rows(table, reader).await
        };
        let copied = tokio::select! {
            biased;
            copied = copy => copied?,
            () = self.superseded(table) => {
                info!(parent: None, stream = %self.copier.context.name, table, "abandoned an outdated copy");
                self.copier.context.wake_copier();
                return Ok(());
            }
        };
        let snapshot: OpId = self.snapshot.position();
        let done =
            CopyFinished { table: table.to_owned(), base: self.base, snapshot, rows: copied };
        let reported = self.copier.call_leader(self.opened.stream, |leader, puller| {
            let done = done.clone();
            async move { leader.copied(puller, done).await }.boxed()
        });
        reported.await?;
        let stream = &self.copier.context.name;
        if self.has_only_keys(table) {
            info!(parent: None, %stream, table, keys = copied, "finished reading a table's keys");
        } else {
            info!(parent: None, %stream, table, rows = copied, "finished copying a table");
        }
        Ok(())
    }

    fn has_only_keys(&self, table: &str) -> bool {
        self.only_keys.iter().any(|name| name == table)
    }

    /// Counts copied rows of a table, and periodically logs the progress of all copies.
    pub(super) fn add_rows(&self, table: &str, rows: u64) {
        if self.has_only_keys(table) {
            return;
        }
        let name = &self.copier.context.name;
        counter!(STREAM_COPIED_ROWS, STREAM => name.clone()).increment(rows);
        let mut progress = self.copier.context.copy_progress();
        progress.add_rows(table, rows, self.started_at.elapsed());
        if progress.take_log_due(self.started_at.elapsed()) {
            let (rows, total) = progress.rows();
            let rate = progress.rate;
            let left = progress.seconds_left();
            info!(
                parent: None,
                stream = %name,
                rows,
                about = total,
                rows_per_second = rate,
                seconds_left = left,
                "copying tables"
            );
        }
    }

    /// Sends rows to their tablets. `sent` counts the rows sent to each tablet.
    async fn send_rows(
        &self,
        schema: &TableSchema,
        rows: Vec<(Key, Row)>,
        sent: &mut [u64],
    ) -> Result<(), SessionError> {
        // Hashed keys are spread roughly evenly.
        let per_tablet = rows.len() / self.tablets.len().max(1) * 5 / 4;
        let mut routed: Vec<Vec<(Key, Row)>> =
            self.tablets.iter().map(|_| Vec::with_capacity(per_tablet)).collect();
        for (key, row) in rows {
            let id = self.router.route(schema.table, &key);
            let index = self.tablets.iter().position(|tablet| Some(tablet.id) == id);
            let Some(index) = index else {
                return Err(SessionError::Stop("the tablet map is empty".into()));
            };
            routed[index].push((key, row));
        }
        let parts =
            self.tablets.iter().zip(routed).zip(sent).map(|((tablet, rows), sent)| async move {
                if rows.is_empty() {
                    return Ok(());
                }
                let follows = *sent;
                *sent += rows.len() as u64;
                self.send(tablet, CopyBatch { rows, ..self.empty_batch(schema, follows) }).await
            });
        try_join_all(parts).await.map(|_| ())
    }

    /// Notifies every tablet of the end of the copy, even if it received no rows.
    async fn send_end(&self, schema: &TableSchema, sent: &[u64]) -> Result<(), SessionError> {
        if planted(Bug::CopyEndNotSent) {
            return Ok(());
        }
        let ends = self.tablets.iter().zip(sent).map(|(tablet, sent)| {
            self.send(tablet, CopyBatch { last: true, ..self.empty_batch(schema, *sent) })
        });
        try_join_all(ends).await.map(|_| ())
    }

    /// Returns a batch without rows, for a tablet that has been sent `follows` rows.
    pub(super) fn empty_batch(&self, schema: &TableSchema, follows: u64) -> CopyBatch {
        CopyBatch {
            stream: self.opened.stream,
            owner: self.opened.owner,
            base: self.base,
            at_source_time: self.opened.commit_order == CommitOrder::CommonClock,
            last: false,
            follows: Some(follows),
            seen: self.snapshot.visible_xids().clone(),
            schema: schema.clone(),
            rows: Vec::new(),
        }
    }

    async fn send(&self, tablet: &Tablet, batch: CopyBatch) -> Result<(), SessionError> {
        tablet.leader.copy_rows(batch).await.map_err(|error| self.tablet_error(tablet, &error))
    }

    pub(super) fn tablet_error(&self, tablet: &Tablet, error: &TabletError) -> SessionError {
        let stream = self.opened.stream;
        let is_same_stream = |now: Arc<StreamOpened>| now.stream == stream;
        if matches!(error, TabletError::Fenced { .. })
            && self.copier.context.opened().is_some_and(is_same_stream)
        {
            // A stream with nothing to store would not notice the new owner by itself. This
            // does not apply to a stream that has left, or to another one that has since joined
            // under its name.
            self.copier.context.request_reopen(format!("replica tablet {}: {error}", tablet.name));
        }
        tablet.session_error(error)
    }
}
