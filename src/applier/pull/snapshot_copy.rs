//! Copies tables from one snapshot of a source to the replica tablets, for the copier.
//!
//! Small tables are read together (`small_tables`), and the others in parallel. A table goes from
//! COPY to COPY if the replica accepts that (`direct_copy`). Otherwise its rows are decoded and
//! routed here. A large table is read last, under snapshots of its own (`stepwise_copy`). Each table
//! is reported to the leader as soon as it is durable.

use super::catalog::LeaderCatalog;
use super::copier::Copier;
use super::puller::puller_id;
use super::stepwise_copy::SteppedCopy;
use crate::exit::SessionError;
use crate::limits::{COPY_PAGES_AHEAD, PUBLICATION_POLL_MS};
use crate::tablets::Tablet;
use ::metrics::counter;
use futures::future::{BoxFuture, FutureExt, join_all, try_join_all};
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tracing::info;
use untorn_api::leader::{CopyFinished, StreamOpened};
use untorn_api::limits::COPY_PAGE_BYTES;
use untorn_api::metrics::{STREAM, STREAM_COPIED_ROWS};
use untorn_api::source::{CopyReader, SourceError, SourceSnapshot};
use untorn_api::tablet::{CopyBatch, TabletError};
use untorn_core::coordinator::{CommitOrder, TableNames};
use untorn_core::flow::RateLimiter;
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{HybridTime, Key, OpId, Row, TableId, TableSchema};
use untorn_core::router::Router;

/// Rows of a table and their approximate size on the wire; `None` after the last page.
type CopiedPage = Option<(Vec<(Key, Row)>, usize)>;

/// The interrupted copies that continue, each with its table and its base.
pub(super) type Resumed = BTreeMap<String, (TableId, HybridTime)>;

/// A copy whose rows are durable.
#[derive(Clone, Copy)]
pub(super) struct Copied {
    pub(super) rows: u64,
    /// See [`SourceSnapshot::position`].
    pub(super) position: OpId,
}

/// Held by the tables that may still need the snapshot, which ends with the last of them.
struct SnapshotUse<'a> {
    snapshot: &'a dyn SourceSnapshot,
    is_released: &'a AtomicBool,
    /// Queues the copies that go on without it.
    stepped: futures::channel::mpsc::UnboundedSender<SteppedCopy<'a>>,
}

impl Drop for SnapshotUse<'_> {
    fn drop(&mut self) {
        self.snapshot.release();
        self.is_released.store(true, Ordering::Relaxed);
    }
}

/// Tables that are copied from one snapshot.
pub(super) struct SnapshotCopy<'a> {
    pub(super) copier: &'a Copier,
    pub(super) snapshot: Box<dyn SourceSnapshot>,
    /// Translates the transaction log's table names, which this type's methods take, to the
    /// server's names, which the snapshot uses.
    pub(super) names: Arc<TableNames>,
    /// The tables of which only the keys are read.
    only_keys: Vec<String>,
    /// The hybrid time at which the rows are stored. It also identifies this attempt to the leader.
    pub(super) base: HybridTime,
    pub(super) resumed: Resumed,
    pub(super) opened: Arc<StreamOpened>,
    pub(super) tablets: Vec<Tablet>,
    /// The maximum number of connections to the source.
    pub(super) parallel: usize,
    /// Has one permit for each of those connections. A direct copy may take several.
    pub(super) connections: Semaphore,
    /// Whether the snapshot has ended, so that only copies in steps remain.
    pub(super) is_released: AtomicBool,
    router: Router,
    /// Limits the bytes per second of all tables together.
    pace: Mutex<RateLimiter>,
    started_at: Instant,
    /// Whether the error of a table has been logged. Only the first one is.
    has_logged_error: AtomicBool,
}

impl<'a> SnapshotCopy<'a> {
    /// Prepares to copy `tables`, and asks the leader which of them need only their keys.
    pub(super) async fn new(
        copier: &'a Copier,
        opened: Arc<StreamOpened>,
        base: HybridTime,
        mut snapshot: Box<dyn SourceSnapshot>,
        tables: &[String],
        resumed: Resumed,
    ) -> Result<Self, SessionError> {
        let parallel = copier.options.parallel.max(1);
        let names = copier.context.reports.names();
        let only_keys = copier.leader.key_copies(opened.stream, tables.to_vec()).await?;
        for table in &only_keys {
            snapshot.omit_values(names.at_source(table));
        }

        Ok(Self {
            parallel,
            connections: Semaphore::new(parallel),
            copier,
            names,
            only_keys,
            base,
            resumed,
            tablets: copier.tablets.resolve(&opened.map).map_err(SessionError::Stop)?,
            router: Router::new(opened.map.clone()),
            pace: Mutex::new(RateLimiter::new(copier.options.rate)),
            started_at: Instant::now(),
            has_logged_error: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            snapshot,
            opened,
        })
    }

    /// Copies the tables. A table that fails does not stop the others, so only the failed tables
    /// have to be copied again.
    pub(super) async fn run(&self, tables: &[String]) -> Result<(), SessionError> {
        self.begin_progress(tables);
        let mut results = Vec::new();
        let mut attempted = BTreeSet::new();

        // A batch is read at full speed, and so would exceed a limit on the rate.
        let batches = match self.copier.options.rate {
            None => self.batches_of_small(tables).await,
            Some(_) => Vec::new(),
        };
        for batch in batches {
            let at_source: Vec<&str> =
                batch.iter().map(|name| self.names.at_source(name)).collect();
            let mut readers = self.snapshot.read_small(&at_source, self.catalog()).await;
            let mut copies = Vec::new();
            for name in batch {
                if let Some(reader) = readers.remove(self.names.at_source(name)) {
                    attempted.insert(name);
                    copies.push(self.attempt(name, self.copy_table(name, Some(reader))).boxed());
                }
            }
            results.extend(join_all(copies).await);
        }

        // Copy the remaining tables in parallel, including small tables that their batch could not
        // read.
        let remaining = tables.iter().filter(|name| !attempted.contains(name)).collect();
        results.extend(self.copy_in_parallel(remaining).await);

        // An error that ends the applier must not be hidden by one that is merely retried.
        let errors: Vec<SessionError> = results.into_iter().filter_map(Result::err).collect();
        let fatal = errors.iter().find(|error| matches!(error, SessionError::Exit(_)));
        match fatal.or(errors.first()) {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Copies these tables. The copies in steps come last, so that the snapshot can end early.
    fn copy_in_parallel<'b>(
        &'b self,
        tables: Vec<&'b String>,
    ) -> BoxFuture<'b, Vec<Result<(), SessionError>>> {
        let (stepped, waiting) = futures::channel::mpsc::unbounded();
        let usage = Arc::new(SnapshotUse {
            snapshot: &*self.snapshot,
            is_released: &self.is_released,
            stepped,
        });
        let begin = |name: &'b String| {
            self.attempt(name, self.begin_table(name, Arc::clone(&usage))).boxed()
        };
        let first = Vec::from_iter(tables.into_iter().map(begin));
        let last = waiting.map(|copy| self.attempt(copy.table, self.copy_in_steps(copy)).boxed());
        stream::iter(first).chain(last).buffer_unordered(self.parallel).collect().boxed()
    }

    /// Adds the tables to the stream's progress, with their estimated numbers of rows.
    fn begin_progress(&self, tables: &[String]) {
        let context = &self.copier.context;
        let estimates: BTreeMap<&str, Option<u64>> = self
            .snapshot
            .tables()
            .iter()
            .map(|table| (&*table.published.name, table.estimate))
            .collect();
        for table in tables {
            let estimate = estimates.get(self.names.at_source(table)).copied().flatten();
            // Keys do not count as copied rows.
            let rows = if self.has_only_keys(table) { Some(0) } else { estimate };
            context.copy_progress().begin_table(table, rows);
        }
        context.copy_progress().interrupted.clear();
    }

    /// Awaits a table's copy, and records a failure in the stream's progress.
    async fn attempt(
        &self,
        table: &str,
        copy: impl Future<Output = Result<(), SessionError>>,
    ) -> Result<(), SessionError> {
        let result = copy.await;
        if let Err(error) = &result {
            self.copier.context.copy_progress().interrupted.push(table.to_owned());
            // The error is logged now, because the other copies may take hours.
            let is_first = !self.has_logged_error.swap(true, Ordering::Relaxed);
            if is_first {
                self.copier.log_cause(error.clone().into_cause().ok());
            }
        }
        result
    }

    /// Returns the catalog from which the snapshot's readers get their tables' schemas.
    pub(super) fn catalog(&self) -> Arc<LeaderCatalog> {
        let Copier { context, leader, .. } = self.copier;
        Arc::new(LeaderCatalog::new(leader, puller_id(&self.opened), context))
    }

    /// Waits as long as the rate limit requires after reading this many bytes.
    pub(super) async fn throttle(&self, bytes: usize) {
        let wait = self.pace.lock().consume(bytes, self.started_at.elapsed());

        // Even a sleep of zero would wait for the next tick of tokio's timer.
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

        // Rows may use other versions of the table's columns. A batch carries one schema, so each
        // of those versions is sent ahead in an empty batch.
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

                // Do not read ahead of a very large page, which would multiply its memory. Queue an
                // empty page behind it: `store` takes that only after it has stored the large page.
                if bytes >= COPY_PAGES_AHEAD * COPY_PAGE_BYTES {
                    if ahead.send(Vec::new()).await.is_err() {
                        break;
                    }
                    // The whole capacity can be reserved only when the channel is empty.
                    if ahead.reserve_many(COPY_PAGES_AHEAD).await.is_err() {
                        break;
                    }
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
    async fn superseded(&self, table: &str, base: HybridTime) {
        loop {
            sleep(Duration::from_millis(PUBLICATION_POLL_MS)).await;
            let is_needed = self.copier.leader.needs_copy(self.opened.stream, table, base).await;
            if matches!(is_needed, Ok(false)) {
                return;
            }
        }
    }

    /// Copies a table from the snapshot, or else queues its copy in steps.
    async fn begin_table<'b>(
        &'b self,
        table: &'b str,
        usage: Arc<SnapshotUse<'b>>,
    ) -> Result<(), SessionError> {
        let stepped = match (self.resumed.get(table), self.direct_copies()) {
            (Some(&copy), Some(direct)) => self.resume_steps(direct, table, copy).await?,
            _ => match self.begin_steps(table).await? {
                None => return self.copy_table(table, None).await,
                begun => begun,
            },
        };
        if let Some(copy) = stepped {
            // The queue is read until its last sender is gone.
            usage.stepped.unbounded_send(copy).ok();
        }
        Ok(())
    }

    async fn copy_in_steps(&self, copy: SteppedCopy<'_>) -> Result<(), SessionError> {
        self.report(copy.table, copy.base, Box::pin(self.run_steps(&copy))).await
    }

    /// Copies a table and reports it. `reader` has its rows if they have been read already.
    async fn copy_table(
        &self,
        table: &str,
        reader: Option<Box<dyn CopyReader>>,
    ) -> Result<(), SessionError> {
        let copy = async {
            if let Some(reader) = reader {
                return self.copy_rows(table, reader).await;
            }

            // A direct copy acquires its own connections.
            if let Some(rows) = self.copy_directly(table).await? {
                return Ok(rows);
            }

            let _connection = self.connections.acquire().await;
            let reader = self.snapshot.read(self.names.at_source(table), self.catalog()).await?;
            self.copy_rows(table, reader).await
        };
        let copied = async {
            let rows = copy.await?;
            Ok(Some(Copied { rows, position: self.snapshot.position() }))
        };
        self.report(table, self.base, Box::pin(copied)).await
    }

    /// Awaits a copy while the leader needs it, and reports it unless it must start again.
    async fn report(
        &self,
        table: &str,
        base: HybridTime,
        copy: impl Future<Output = Result<Option<Copied>, SessionError>>,
    ) -> Result<(), SessionError> {
        let copied = tokio::select! {
            biased;
            copied = copy => copied?,
            () = self.superseded(table, base) => {
                info!(
                    parent: None,
                    stream = %self.copier.context.name,
                    table,
                    "abandoned an outdated copy"
                );

                // This is not a failure. The next round makes the copy that the leader now wants.
                self.copier.context.wake_copier();
                return Ok(());
            }
        };

        // The rows are durable at the tablets now, so the leader may make them visible.
        let Some(Copied { rows, position }) = copied else { return Ok(()) };
        let done = CopyFinished { table: table.to_owned(), base, snapshot: position, rows };
        let reported = self.copier.call_leader(self.opened.stream, |leader, puller| {
            let done = done.clone();
            async move { leader.copied(puller, done).await }.boxed()
        });
        reported.await?;
        self.copier.needs_one_snapshot.lock().remove(table);
        let stream = &self.copier.context.name;
        if self.has_only_keys(table) {
            info!(parent: None, %stream, table, keys = rows, "finished reading a table's keys");
        } else {
            info!(parent: None, %stream, table, rows, "finished copying a table");
        }
        Ok(())
    }

    pub(super) fn has_only_keys(&self, table: &str) -> bool {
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
        // Hashed keys are spread roughly evenly, so an extra quarter avoids most reallocations.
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
        // The rows would vanish when the tablet's directory is restored, and the copy would count.
        if tablet.leader.keeps_versions()
            && let Some(problem) = self.copier.backlog.lost_tablet()
        {
            return Err(SessionError::Retry(problem));
        }
        tablet.leader.copy_rows(batch).await.map_err(|error| self.tablet_error(tablet, &error))
    }

    /// Converts a tablet's error. If the tablet has seen a newer leader, also has the stream
    /// reopened.
    pub(super) fn tablet_error(&self, tablet: &Tablet, error: &TabletError) -> SessionError {
        let stream = self.opened.stream;
        let is_same_stream = |now: Arc<StreamOpened>| now.stream == stream;
        if matches!(error, TabletError::Fenced { .. })
            && self.copier.context.opened().is_some_and(is_same_stream)
        {
            // The copier gets the new leader's epoch only when the stream is reopened, and an idle
            // puller would not notice the takeover by itself.
            self.copier
                .context
                .request_reopen(format!("replica tablet {}: {error}", tablet.name).into());
        }
        tablet.session_error(error)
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
