//! Reports a stream's publication to the transaction leader, which responds with the tables to
//! copy.
//!
//! That happens periodically, and before the stream sends changes that the last report does not
//! explain. So a new table is visible before its first row arrives, and a hold begins before the
//! first row with new columns. `noted_tables` reports what the stream itself says about its tables.
//!
//! A *reading* is the result of querying the source's catalog, and a *report* is the message to the
//! leader. A reading may be ahead of the stream. It is then *held back* until the stream passes it,
//! unless a request *requires* it now.
//!
//! Requests are numbered, and one reading answers all that were made before it began. A request is
//! *served* once the attempt has ended, and *reported* only if the leader has received the result.

use super::copier::Copier;
use crate::exit::{ExitReason, SessionError};
use crate::limits::{
    HELD_READING_ATTEMPTS, HELD_READING_POLL, PUBLICATION_POLL_MS, PUBLICATION_WAIT,
};
use futures::FutureExt;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info};
use untorn_api::leader::{CopyFinished, StreamOpened, StreamState};
use untorn_api::source::SourceError;
use untorn_api::source::publication::{Publication, Report};
use untorn_api::source::tables::SourceTables;
use untorn_api::tablet::CopyBatch;
use untorn_core::coordinator::{CommitOrder, PublishedTable, TableNames};
use untorn_core::definition::TableDefinition;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Column, HybridTime, OpId, XidSnapshot};

/// What a stream and its copier share about these reports.
#[derive(Default)]
pub(super) struct PublicationReports {
    /// Locked from the start of a reading until its report, so that readings are reported in order.
    reading: tokio::sync::Mutex<()>,
    /// Locked during any report. It is separate from `reading`, so that a report from notes need
    /// not wait for a distant server.
    lock: tokio::sync::Mutex<()>,
    last: Mutex<Reported>,
    /// The number of the newest request.
    requested: watch::Sender<u64>,
    /// The number of the newest request whose attempt has ended, successfully or not.
    served: watch::Sender<u64>,
    /// The newest request for which the leader has received a report.
    reported: AtomicU64,
    /// The newest request whose reading must not be held back.
    required: AtomicU64,
    /// See [`untorn_api::leader::TransactionLeader::table_names`].
    names: Mutex<Arc<TableNames>>,
}

/// The time and the contents of the last report.
#[derive(Default)]
struct Reported {
    at: Option<Instant>,
    definitions: Arc<[TableDefinition]>,
    /// Each table's OID, and its index in `definitions`.
    tables: HashMap<String, (u32, usize)>,
}

impl PublicationReports {
    /// Whether the last report lacks the table as the stream describes it.
    pub(super) fn is_unknown(&self, name: &str, relation: u32, columns: &[Column]) -> bool {
        !self.last.lock().has(name, relation, columns)
    }

    /// Returns the tables that had another name in the last report than in the transaction log.
    pub(super) fn names(&self) -> Arc<TableNames> {
        Arc::clone(&self.names.lock())
    }

    /// Requests a report, and returns the number of the request.
    pub(super) fn request(&self) -> u64 {
        self.requested.send_modify(|count| *count += 1);
        *self.requested.borrow()
    }

    /// Like [`Self::request`], for a reading that is reported even if it is ahead of the stream.
    pub(super) fn require(&self) -> u64 {
        let mut request = 0;

        // `required` is set inside the closure, so that it is visible when the copier wakes up.
        self.requested.send_modify(|count| {
            *count += 1;
            request = *count;
            self.required.store(request, Ordering::Release);
        });
        request
    }

    /// Excludes other reports of this stream while the guard is held.
    pub(super) async fn lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.lock.lock().await
    }

    /// Requests a report and waits for it, with a timeout. Returns whether the leader has received
    /// it.
    pub(super) async fn wait_for_new(&self) -> bool {
        let request = self.require();
        let deadline = Instant::now() + PUBLICATION_WAIT;

        let mut served = self.served.subscribe();
        timeout_at(deadline, served.wait_for(|served| *served >= request)).await.ok();
        self.reported() >= request
    }

    /// Returns the newest request for which the leader has received a report.
    pub(super) fn reported(&self) -> u64 {
        self.reported.load(Ordering::Acquire)
    }
}

impl Reported {
    /// Records the tables of a report. Their definitions are in the same order.
    fn replace(&mut self, tables: &[PublishedTable], definitions: Arc<[TableDefinition]>) {
        self.tables.clear();
        for (index, (table, definition)) in tables.iter().zip(definitions.iter()).enumerate() {
            if table.name == definition.name {
                self.tables.insert(table.name.clone(), (table.relation, index));
            }
        }
        self.definitions = definitions;
    }

    /// Whether the report has a table with this name, OID and columns.
    fn has(&self, name: &str, relation: u32, columns: &[Column]) -> bool {
        let Some(&(known_relation, index)) = self.tables.get(name) else { return false };
        if known_relation != relation {
            return false;
        }
        self.definitions
            .get(index)
            .is_some_and(|definition| definition.logged_columns().eq(columns))
    }
}

/// Returns the definitions of those `requested` tables that the source reports as new.
fn new_tables<'a>(
    tables: &[PublishedTable],
    definitions: &'a [TableDefinition],
    requested: &[String],
) -> Vec<&'a TableDefinition> {
    // The search below is quadratic, and most reports have no new table.
    if !tables.iter().any(|table| table.is_new) {
        return Vec::new();
    }
    let is_new = |name: &str| tables.iter().any(|table| table.is_new && table.name == name);
    definitions
        .iter()
        .filter(|definition| requested.contains(&definition.name) && is_new(&definition.name))
        .collect()
}

impl Copier {
    /// Reports the publication on request, and when the copier has not done so for a while,
    /// because it is busy or waits after an error. Returns only if the applier must exit.
    pub(super) async fn report_publication_meanwhile(&self) -> ExitReason {
        let reports = &self.context.reports;
        let every = Duration::from_millis(PUBLICATION_POLL_MS);
        let mut requests = reports.requested.subscribe();
        loop {
            let is_requested = timeout(every, requests.changed()).await.is_ok();
            let request = *requests.borrow_and_update();

            // The copier's rounds normally report once per interval. The extra half keeps this loop
            // from duplicating their readings.
            let is_late = reports.last.lock().at.is_none_or(|at| at.elapsed() > every + every / 2);
            let opened = self.context.opened().filter(|opened| {
                opened.slot_exists && opened.commit_order != CommitOrder::CommonClock
            });

            let is_due = is_requested || is_late && self.may_poll.clone().now_or_never().is_some();
            if is_due && let Some(opened) = opened {
                match self.report_publication(&opened).await {
                    Err(SessionError::Exit(exit)) => return exit,
                    Ok(Some(tables)) => self.wake_for_new_copies(&tables),
                    // The copier's next round reports the error.
                    Ok(None) | Err(_) => {}
                }
            }
            // The stream stops waiting even if there was no report.
            reports.served.send_replace(request);
        }
    }

    /// Starts a round of copies, unless all these tables are being copied or await a retry.
    fn wake_for_new_copies(&self, tables: &[String]) {
        let copy = self.context.progress().copy;
        let is_known = |table| copy.tables.contains_key(table) || copy.interrupted.contains(table);

        // A failure without tables means that no snapshot could be taken. Waking the copier would
        // defeat its retry delay.
        let lacks_snapshot = copy.cause.is_some() && copy.interrupted.is_empty();
        if !lacks_snapshot && !tables.iter().all(is_known) {
            self.context.wake_copier();
        }
    }

    /// Reads and reports the publication. Returns the tables that may be copied now, or `None` if
    /// the source has no publication.
    pub(super) async fn report_publication(
        &self,
        opened: &StreamOpened,
    ) -> Result<Option<Vec<String>>, SessionError> {
        let reports = &self.context.reports;
        let _reading = reports.reading.lock().await;
        self.restore_tables(opened).await?;

        // The loop repeats only if a reading became too old while it was held back.
        loop {
            let read_at = self.clock.now();
            // A later request may be about a change that this reading does not see.
            let request = *reports.requested.borrow();
            let Some(publication) = self.context.source.tables().map(SourceTables::publication)
            else {
                return self.report_without_definitions(opened, read_at, request).await;
            };
            if let Err(error) = publication.read(read_at).await {
                return self.on_read_error(error);
            }

            self.context.update_progress(|progress| progress.publication_error = None);
            if let Some(requested) =
                self.report_reading(opened, publication, read_at, request).await?
            {
                self.save_tables().await;
                return Ok(Some(requested));
            }
        }
    }

    /// Does the work of [`Self::report_publication`] for a source that can only list its tables.
    async fn report_without_definitions(
        &self,
        opened: &StreamOpened,
        read_at: HybridTime,
        request: u64,
    ) -> Result<Option<Vec<String>>, SessionError> {
        let (tables, until) = match self.context.source.publication().await {
            Ok(Some(published)) => published,
            Ok(None) => return Ok(None),
            Err(error) => return self.on_read_error(error),
        };
        self.context.update_progress(|progress| progress.publication_error = None);

        let report = Report { tables, definitions: None, until, read_at: Some(read_at) };
        self.send_report(opened, report, Some(request)).await.map(Some)
    }

    /// Handles a failed reading. After a transient error, there is merely nothing to copy yet.
    fn on_read_error(&self, error: SourceError) -> Result<Option<Vec<String>>, SessionError> {
        // An error that needs an operator, such as tables that cannot be told apart, stops the
        // copier but not the stream.
        if let SourceError::Stop(_) = error {
            return Err(error.into());
        }
        // The stream's own connection reports the same error as a warning.
        debug!(parent: None, stream = %self.context.name, %error, "could not read the publication");
        self.context
            .update_progress(|progress| progress.publication_error = Some(error.into_problem()));
        Ok(Some(Vec::new()))
    }

    /// Reports the reading that has just ended. If the reading is ahead of the stream, waits
    /// briefly for the stream to pass it, and otherwise leaves it held back.
    ///
    /// Returns the tables that may be copied now, or `None` if a newer reading is needed.
    async fn report_reading(
        &self,
        opened: &StreamOpened,
        publication: &dyn Publication,
        read_at: HybridTime,
        request: u64,
    ) -> Result<Option<Vec<String>>, SessionError> {
        let reports = &self.context.reports;
        for attempt in 0..HELD_READING_ATTEMPTS {
            let lock = reports.lock().await;

            let is_required = self.is_reading_required(opened).await?;

            // A reading became required during the wait. It may have to show a change that was made
            // after this reading.
            if is_required && attempt > 0 {
                return Ok(None);
            }
            if let Some(report) = publication.take_reading(is_required) {
                // The report may have an earlier reading, which does not answer the request.
                let request = (report.read_at == Some(read_at)).then_some(request);
                let requested = self.send_report(opened, report, request).await?;
                self.context.record_publication(read_at, None);
                return Ok(Some(requested));
            }
            // The stream may have to report from its notes before it can pass the reading.
            drop(lock);
            sleep(HELD_READING_POLL).await;
        }

        // The stream still lags, so the last report remains valid at its position.
        reports.last.lock().at = Some(Instant::now());
        self.context.record_publication(read_at, None);
        Ok(Some(Vec::new()))
    }

    /// Whether a reading must be reported now, even if it is ahead of the stream.
    async fn is_reading_required(&self, opened: &StreamOpened) -> Result<bool, SessionError> {
        let reports = &self.context.reports;
        if reports.required.load(Ordering::Acquire) > reports.reported() {
            return Ok(true);
        }
        // An operator may have changed the catalog to get the stream going again.
        if matches!(self.context.progress().state, StreamState::Stopped { .. }) {
            return Ok(true);
        }
        // A copy is read from a current snapshot, and so needs current definitions.
        Ok(self.leader.has_unfinished_copies(opened.stream).await?)
    }

    /// Sends a report to the leader, and returns the tables that may be copied now.
    ///
    /// If the report has the newest reading, `request` is the last request made before that reading
    /// began. Otherwise the report describes the tables at the stream's position.
    pub(super) async fn send_report(
        &self,
        opened: &StreamOpened,
        Report { tables, definitions, until, read_at }: Report,
        request: Option<u64>,
    ) -> Result<Vec<String>, SessionError> {
        let reports = &self.context.reports;

        // Give the replica new definitions first, because the report may make it create tables.
        // Unchanged definitions share their allocation, so comparing pointers is enough.
        let is_changed = |now: &Arc<[_]>| !Arc::ptr_eq(now, &reports.last.lock().definitions);
        let changed = definitions.clone().filter(is_changed);
        if let Some(changed) = &changed {
            for replica in self.tablets.named().iter().filter_map(|tablet| tablet.leader.schema()) {
                replica.define(changed);
            }
        }

        let requested = self.call_leader(opened.stream, |leader, puller| {
            let tables = tables.clone();
            let report = async move {
                match request {
                    Some(_) => leader.published(puller, until, tables).await,
                    None => leader.passed(puller, until, tables).await,
                }
            };
            report.boxed()
        });

        let mut requested = requested.await?;
        self.update_names(opened, until).await?;
        if let Some(request) = request {
            reports.reported.store(request, Ordering::Release);
        }

        // New tables need no snapshot, so they are finished here instead of being returned.
        let new = new_tables(&tables, definitions.as_deref().unwrap_or_default(), &requested);
        if !new.is_empty() {
            self.copy_empty(opened, &new).await?;
            let copied: HashSet<&String> = new.iter().map(|table| &table.name).collect();
            requested.retain(|table| !copied.contains(table));
        }
        if let Some(changed) = changed {
            reports.last.lock().replace(&tables, changed);
        }
        if let Some(source) = self.context.source.tables() {
            source.publication().on_reported();
        }

        if read_at.is_some() {
            reports.last.lock().at = Some(Instant::now());
        }
        self.context.record_publication(read_at.unwrap_or_else(|| self.clock.now()), read_at);
        Ok(requested)
    }

    /// Fetches from the leader which tables have another name at the server than in the log.
    /// `until` is a position that the server has reached.
    pub(super) async fn update_names(
        &self,
        opened: &StreamOpened,
        until: OpId,
    ) -> Result<(), SessionError> {
        let (names, must_reopen) = self.leader.table_names(opened.stream).await?;

        // The cause may be one of the stream's next changes. If it were reopened before it has
        // advanced, it would receive that change again, and be reopened forever.
        let after = opened.resume.after;
        let can_reopen = self.context.progress().durable > after || after >= until;
        if must_reopen && can_reopen {
            let message = "a table or column has another name at the replica now";
            self.context.request_reopen(Problem::new(Kind::Starting, message));
        }
        *self.context.reports.names.lock() = Arc::new(names);
        Ok(())
    }

    /// Makes the copies of new tables, whose rows all come from the stream. They need no snapshot,
    /// and so wait for no transaction at the source. They are reported together, so that the
    /// replica creates the tables in one migration.
    async fn copy_empty(
        &self,
        opened: &StreamOpened,
        definitions: &[&TableDefinition],
    ) -> Result<(), SessionError> {
        let StreamOpened { stream, owner, map, .. } = opened;
        let names: Vec<String> = definitions.iter().map(|table| table.name.clone()).collect();
        let base = self.call_leader(*stream, |leader, puller| {
            let tables = names.clone();
            async move { leader.copy_begun(puller, tables).await }.boxed()
        });
        let base = base.await?;
        let tablets = self.tablets.resolve(map).map_err(SessionError::Stop)?;
        // Each tablet gets one batch without rows, which both begins and ends the copy.
        for definition in definitions {
            let columns = definition.logged_columns().cloned().collect();
            let batch = CopyBatch {
                stream: *stream,
                owner: *owner,
                base,
                at_source_time: false,
                last: true,
                follows: Some(0),
                seen: XidSnapshot::default(),
                schema: self.leader.table(*stream, &definition.name, columns, None).await?,
                rows: Vec::new(),
            };

            let ends = tablets.iter().map(|tablet| async {
                let ended = tablet.leader.copy_rows(batch.clone()).await;
                ended.map_err(|error| tablet.session_error(&error))
            });
            try_join_all(ends).await?;
        }

        let reports = names.iter().map(|table| {
            let done = CopyFinished { table: table.clone(), base, snapshot: OpId::ZERO, rows: 0 };
            self.call_leader(*stream, move |leader, puller| {
                let done = done.clone();
                async move { leader.copied(puller, done).await }.boxed()
            })
        });
        try_join_all(reports).await?;
        for table in names {
            info!(parent: None, stream = %self.context.name, table, "replicating a new table");
        }
        Ok(())
    }
}
