//! Reads the replica: fixes a read point first, then reads tablet by tablet (rule "one commit").
//!
//! A *read point* is a position in the transaction log and a hybrid time. Each tablet waits until
//! it has the decisions up to that position, so a read never sees part of a transaction.
//!
//! The built-in store keeps row versions, and can serve each page separately at the same point. A
//! PostgreSQL replica has only its current state, and is read through a snapshot that stays open
//! for the whole scan.

use super::ScanAt;
use super::leader::LeaderHandle;
use super::read_state::{ReadState, SchemaVersions};
use super::tablets::{Tablet, Tablets};
use crate::limits::{READ_RETRY_TIMEOUT_MS, UNSENT_REVIEW_WAIT, VISIBLE_COPY_TIMEOUT};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use untorn_api::comparisons::Comparisons;
use untorn_api::leader::LeaderError;
use untorn_api::limits::PAGE_BYTES;
use untorn_api::presentation::ReplicaPresentation;
use untorn_api::ranges::RangeAccess;
use untorn_api::tablet::schema::ReplicaSchema;
use untorn_api::tablet::{ReadPage, ReadRequest, TabletError, TabletSnapshot, VersionedRow};
use untorn_core::coordinator::{Absence, Coordinator, ReadPoint, TabletMap};
use untorn_core::problem::Kind;
use untorn_core::record::{HybridTime, Key, LogPosition, TableId, TableSchema, matches_table};
use untorn_core::router::Router;

/// The delay before a failed read is retried.
pub(super) const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A handle for reading a running applier's replica. Clones are cheap.
#[derive(Clone)]
pub struct Reader {
    pub(super) read_state: watch::Receiver<ReadState>,
    pub(super) tablets: Tablets,
    /// Used only to learn of the tablets' failures.
    pub(super) queues: Arc<[Arc<super::tablets::ApplyQueue>]>,
    /// When the table checker last found that a source's catalog had changed.
    pub(super) catalog_changed_at: watch::Sender<HybridTime>,
}

/// Why there is no read point.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// Nothing is visible until every initial copy has finished and the start fence is passed.
    #[error(
        "nothing is visible until every initial copy has finished and the start fence is passed"
    )]
    Start,
    /// There is no safe read point yet, because some stream has not reported its progress.
    #[error("there is no safe point yet: not every stream has reported its progress")]
    NoSafePoint,
    /// The first cut has not been written to the replica server yet.
    #[error("{tablet} has no visible data yet: the first cut is being written to it")]
    FirstCut {
        /// The replica tablet that has no visible data yet.
        tablet: String,
    },
    /// A crash of the replica server emptied UNLOGGED tables.
    #[error(
        "{tablet} lost the rows of {tables} in a crash of its server, because they are UNLOGGED \
         there, or their copies were; they are being copied again"
    )]
    Emptied { tablet: String, tables: String },
    /// The replica stores no old versions, so it cannot be read at a past time.
    #[error(
        "the replica stores no old row versions; read at safe or latest, which both return its \
         current state"
    )]
    NoVersions,
    /// The requested time is after safe time.
    #[error("{asked} is after safe time, which is {safe}; try again later, or read at safe time")]
    AboveSafeTime {
        /// The requested time.
        asked: HybridTime,
        safe: HybridTime,
    },
    #[error("table {table} is being copied from {stream} and is not visible yet")]
    Copying { table: String, stream: String },
    #[error("table {table} lacks the rows of {stream}, which has not sent them; see untorn status")]
    Unsent { table: String, stream: String },
    /// The replica lacks rows at that time. The message says why.
    #[error("{0}")]
    Incomplete(String),
    #[error(transparent)]
    Leader(#[from] LeaderError),
}

impl NotReady {
    /// Whether the same read may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !matches!(self, Self::NoVersions | Self::AboveSafeTime { .. } | Self::Incomplete(_))
    }
}

/// Checks that, according to the transaction log, a table lacks no rows at a read point.
fn check_complete(coordinator: &Coordinator, table: String, at: ReadPoint) -> Result<(), NotReady> {
    let ReadPoint { position, time } = at;
    let state = coordinator.state();

    if let Some(stream) = state.unreadable(&table, position) {
        return Err(NotReady::Copying { stream: state.stream_name(stream).to_owned(), table });
    }
    let has_kept_rows = state.parts.removals.has_kept_rows(&table);
    if !has_kept_rows && state.is_dropped(&table, position, time) {
        return Err(NotReady::Incomplete(format!(
            "table {table} was dropped or renamed at the source, or is no longer replicated"
        )));
    }
    // A PostgreSQL replica marks such tables itself (rule "unreadable").
    if !coordinator.is_read_directly()
        && let Some(stream) = state.unsent_part(&table, position)
    {
        return Err(NotReady::Unsent { stream: state.stream_name(stream).to_owned(), table });
    }

    // The remaining checks are for past periods for which the replica has no complete state.
    if let Some(since) = state.appears_later(&table, position, time) {
        return Err(NotReady::Incomplete(format!(
            "the replica has no data as of {time} in {table}: the table was created or first \
             copied at {since}; specify a later time"
        )));
    }
    if let Some((from, until)) = state.parts.holds.around(time) {
        return Err(NotReady::Incomplete(format!(
            "the replica has no consistent state as of {time}: it was held for a copy from \
             {from} until {until}; specify a time outside this range"
        )));
    }

    if let Some((from, until)) = state.commits.generation.gap_around(time) {
        return Err(NotReady::Incomplete(format!(
            "the replica has no data as of {time}: the source was copied at {until}, and \
             nothing was read between {from} and then; specify a time outside this range"
        )));
    }
    if let Some((record, Absence { from, until, .. })) = state.absent(&table, time) {
        return Err(NotReady::Incomplete(format!(
            "{table} is incomplete at {time}: {} was being copied again, and its rows are \
             missing from {from} until {until}; specify an earlier or later time",
            record.name
        )));
    }
    Ok(())
}

impl LeaderHandle {
    /// Checks that a replicated table is complete at a read point.
    pub async fn check_readable(&self, table: &str, at: ReadPoint) -> Result<(), NotReady> {
        let table = table.to_owned();
        self.query(move |coordinator, _| check_complete(coordinator, table, at)).await?
    }

    /// Returns `at` if the table is complete there. Safe time lags briefly behind a copy that has
    /// just become visible; with `may_wait`, this returns the first safe read point that includes
    /// the copy.
    pub async fn readable_point(
        &self,
        reader: &Reader,
        table: &str,
        mut at: ReadPoint,
        may_wait: bool,
    ) -> Result<ReadPoint, NotReady> {
        let started_at = Instant::now();
        while let Err(refusal) = self.check_readable(table, at).await {
            // Waiting helps only if the table is complete at the end of the transaction log. Ask
            // for that end explicitly, because even the `latest` read point may lag behind it.
            let at_the_end = ReadPoint { position: LogPosition(u64::MAX), ..reader.latest()? };
            let should_wait =
                may_wait && refusal.is_transient() && started_at.elapsed() < VISIBLE_COPY_TIMEOUT;
            // The table checker may be about to find that the server has dropped the table.
            let is_under_review = matches!(refusal, NotReady::Unsent { .. })
                && started_at.elapsed() < UNSENT_REVIEW_WAIT;
            if !should_wait
                || !is_under_review && self.check_readable(table, at_the_end).await.is_err()
            {
                return Err(refusal);
            }
            tokio::time::sleep(READ_RETRY_DELAY).await;
            at = reader.safe()?;
        }
        Ok(at)
    }
}

impl Reader {
    /// Whether the transaction log up to this position is visible on every replica tablet.
    pub(super) fn is_visible(&self, position: LogPosition) -> bool {
        self.tablets.named().iter().all(|tablet| tablet.leader.is_visible_through(position))
    }

    /// The catalog of a PostgreSQL replica.
    pub(super) fn replica_schema(&self) -> Option<&dyn ReplicaSchema> {
        self.tablets.named().iter().find_map(|tablet| tablet.leader.schema())
    }

    /// See [`untorn_api::tablet::TabletLeader::comparisons`].
    #[must_use]
    pub fn comparisons(&self) -> Option<&dyn Comparisons> {
        self.tablets.named().iter().find_map(|tablet| tablet.leader.comparisons())
    }

    /// Returns the read point that includes every decided transaction.
    pub fn latest(&self) -> Result<ReadPoint, NotReady> {
        let latest = self.read_state.borrow().latest.ok_or(NotReady::Start)?;
        self.check_tablets_ready()?;
        Ok(latest)
    }

    /// Returns the read point at safe time.
    pub fn safe(&self) -> Result<ReadPoint, NotReady> {
        let ReadState { latest, safe, .. } = *self.read_state.borrow();
        if latest.is_none() {
            return Err(NotReady::Start);
        }
        let safe = safe.ok_or(NotReady::NoSafePoint)?;
        self.check_tablets_ready()?;
        Ok(safe)
    }

    /// Resolves a requested read point.
    pub fn point(&self, at: ScanAt) -> Result<ReadPoint, NotReady> {
        match at {
            ScanAt::Safe => self.safe(),
            ScanAt::Latest => self.latest(),
            ScanAt::Time(time) => self.at(time),
        }
    }

    /// Checks that every tablet is ready to serve reads.
    fn check_tablets_ready(&self) -> Result<(), NotReady> {
        for tablet in self.tablets.named().iter() {
            if !tablet.leader.is_readable() {
                return Err(NotReady::FirstCut { tablet: tablet.name.clone() });
            }
            let emptied = tablet.leader.emptied_tables();
            if !emptied.is_empty() {
                return Err(NotReady::Emptied {
                    tablet: tablet.name.clone(),
                    tables: emptied.join(", "),
                });
            }
        }
        Ok(())
    }

    /// Returns the read point at a hybrid time, which must not be after safe time.
    pub fn at(&self, time: HybridTime) -> Result<ReadPoint, NotReady> {
        if !self.keeps_versions() {
            return Err(NotReady::NoVersions);
        }
        let safe = self.safe()?;
        if time > safe.time {
            return Err(NotReady::AboveSafeTime { asked: time, safe: safe.time });
        }
        Ok(ReadPoint { time, ..safe })
    }

    /// Whether the replica stores old versions, so that any read point can be read. Otherwise only
    /// its current state can.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        self.tablets.named().iter().all(|tablet| tablet.leader.keeps_versions())
    }

    /// Subscribes to the read points that are available to readers.
    #[must_use]
    pub fn read_state(&self) -> watch::Receiver<ReadState> {
        self.read_state.clone()
    }

    /// Returns every version of every table's schema.
    #[must_use]
    pub fn schemas(&self) -> Arc<SchemaVersions> {
        Arc::clone(&self.read_state.borrow().tables)
    }

    /// Returns a table's current schema, unless it was dropped.
    #[must_use]
    pub fn table(&self, name: &str) -> Option<TableSchema> {
        self.table_ever(name).filter(|schema| !self.schemas().is_dropped(schema.table))
    }

    /// Returns a table's last schema, even if it was dropped.
    #[must_use]
    pub fn table_ever(&self, name: &str) -> Option<TableSchema> {
        let schemas = self.schemas();

        // An exact name takes precedence. Searching backward finds the newest version.
        let exact = schemas.iter().rfind(|schema| schema.name == name);
        exact.or_else(|| schemas.iter().rfind(|schema| matches_table(name, &schema.name))).cloned()
    }

    /// How many replica tablets the map has.
    #[must_use]
    pub fn tablet_count(&self) -> usize {
        self.read_state.borrow().map.tablets.len()
    }

    /// Reads a page from the replica tablet at this index in the map. Retries for a while if the
    /// tablet is lagging or unreachable.
    pub async fn page(&self, tablet: usize, request: ReadRequest) -> Result<ReadPage, TabletError> {
        let tablet = self.mapped(tablet)?;
        let deadline = Instant::now() + Duration::from_millis(READ_RETRY_TIMEOUT_MS);
        loop {
            // Waiting does not bring back data that a tablet has lost.
            let mut failures = self.queues.iter().filter_map(|queue| queue.failure());
            if let Some(failure) = failures.find(|failure| {
                failure.tablet == tablet.name && failure.cause.kind == Kind::ReplicaLost
            }) {
                return Err(TabletError::Refused(failure.cause));
            }

            match tablet.leader.read(request.clone()).await {
                Err(TabletError::Indeterminate(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(READ_RETRY_DELAY).await;
                }
                // While the read waited, the tablet may have skipped a write that a new copy will
                // supply. There is no read point any more, so the page must not be used.
                Ok(_) if self.read_state.borrow().latest.is_none() => {
                    return Err(TabletError::Indeterminate(NotReady::Start.to_string().into()));
                }
                result => return result,
            }
        }
    }

    /// Returns the replica tablet at this index in the map.
    fn mapped(&self, tablet: usize) -> Result<Tablet, TabletError> {
        let map = Arc::clone(&self.read_state.borrow().map);
        let tablets = self.tablets.resolve(&map).map_err(TabletError::Refused)?;
        let not_found =
            || TabletError::Refused(format!("replica tablet {tablet} does not exist").into());
        tablets.into_iter().nth(tablet).ok_or_else(not_found)
    }

    /// Returns the versions of one key at or before a read point, newest first and including
    /// deletes: as many as fit in a page, and whether that is all of them.
    pub async fn history(
        &self,
        table: TableId,
        key: &Key,
        at: ReadPoint,
    ) -> Result<(Vec<VersionedRow>, bool), TabletError> {
        let map = Arc::clone(&self.read_state.borrow().map);
        let tablet_id = Router::new(TabletMap::clone(&map)).route(table, key);
        let index = map.tablets.iter().position(|tablet| Some(tablet.id) == tablet_id);
        let index = index.ok_or_else(|| TabletError::Refused("the tablet map is empty".into()))?;
        let key = Some(key.clone());
        let request =
            ReadRequest { table, at, key, after: None, history: true, max_bytes: PAGE_BYTES };
        let page = self.page(index, request).await?;
        Ok((page.rows, page.more_after.is_none()))
    }

    /// Reads these keys from a snapshot taken at or after a read point. For a replica that stores
    /// no old versions.
    pub async fn current_rows(
        &self,
        table: &TableSchema,
        keys: &[Key],
        at: ReadPoint,
    ) -> Result<Vec<VersionedRow>, TabletError> {
        let mut rows = Vec::new();
        for tablet in 0..self.tablet_count() {
            let tablet = self.mapped(tablet)?;
            let mut snapshot =
                tablet.leader.snapshot(table.clone(), at.position, Some(keys)).await?;
            loop {
                let page = snapshot.next().await?;
                if page.is_empty() {
                    break;
                }
                rows.extend(page);
            }
        }
        Ok(rows)
    }

    /// Returns what readers see of a table beyond its rows, or `None` for the built-in store.
    /// `ancestors` are the tables that show its rows at the sources.
    pub async fn presentation(
        &self,
        table: &TableSchema,
        ancestors: &[String],
    ) -> Result<Option<ReplicaPresentation>, TabletError> {
        // A PostgreSQL replica is always a single tablet.
        self.mapped(0)?.leader.presentation(table, ancestors).await
    }

    /// Prepares to hash one range of a table, at or after a read point.
    pub async fn open_range(
        &self,
        table: &TableSchema,
        at: ReadPoint,
    ) -> Result<RangeAccess, TabletError> {
        // A PostgreSQL replica is always a single tablet.
        self.mapped(0)?.leader.open_range(table.clone(), at.position).await
    }

    /// Like [`Self::scan`] for a replica that stores no old versions. Also returns the log position
    /// that the snapshot shows, which may be later than `at`.
    pub async fn scan_current(
        &self,
        table: &TableSchema,
        at: ReadPoint,
    ) -> Result<(TableScan, LogPosition), TabletError> {
        // A PostgreSQL replica is always a single tablet.
        let snapshot = self.mapped(0)?.leader.snapshot(table.clone(), at.position, None).await?;
        let position = snapshot.position();
        Ok((TableScan { snapshot: Some(snapshot), ..self.scan(table.table, at, false) }, position))
    }

    /// Scans all rows of a table at one read point, tablet by tablet, a page at a time.
    ///
    /// With `history`, the scan returns every version up to that point, including deletes.
    #[must_use]
    pub fn scan(&self, table: TableId, at: ReadPoint, history: bool) -> TableScan {
        TableScan {
            reader: self.clone(),
            table,
            at,
            history,
            tablet: 0,
            after: None,
            snapshot: None,
        }
    }
}

/// A scan of one table at one read point; see [`Reader::scan`].
pub struct TableScan {
    reader: Reader,
    table: TableId,
    at: ReadPoint,
    history: bool,
    /// The index of the tablet that is being read.
    tablet: usize,
    /// The key after which that tablet's next page begins; `None` for its first page.
    after: Option<Key>,
    /// The snapshot of the current tablet, if that tablet stores no old versions.
    snapshot: Option<Box<dyn TabletSnapshot>>,
}

impl TableScan {
    /// Returns the next rows, in key order within each tablet, or `None` at the end.
    ///
    /// # Errors
    /// After an error, the rows returned so far are incomplete.
    pub async fn next(&mut self) -> Result<Option<Vec<VersionedRow>>, TabletError> {
        while self.tablet < self.reader.tablet_count() {
            if let Some(rows) = self.next_from_snapshot().await? {
                if rows.is_empty() {
                    self.tablet += 1;
                    self.snapshot = None;
                    continue;
                }
                return Ok(Some(rows));
            }

            let request = ReadRequest {
                table: self.table,
                at: self.at,
                key: None,
                after: self.after.take(),
                history: self.history,
                max_bytes: PAGE_BYTES,
            };
            let page = self.reader.page(self.tablet, request).await?;
            self.after = page.more_after;
            if self.after.is_none() {
                self.tablet += 1;
            }

            if !page.rows.is_empty() {
                return Ok(Some(page.rows));
            }
        }
        Ok(None)
    }

    /// Returns the next rows from the current tablet's snapshot, and an empty list at its end.
    /// Returns `None` if the tablet keeps versions, and so needs no snapshot.
    async fn next_from_snapshot(&mut self) -> Result<Option<Vec<VersionedRow>>, TabletError> {
        let tablet = self.reader.mapped(self.tablet)?;
        if tablet.leader.keeps_versions() {
            return Ok(None);
        }
        let snapshot = match &mut self.snapshot {
            Some(snapshot) => snapshot,
            None => {
                let schemas = self.reader.schemas();
                let unknown =
                    || TabletError::Refused(format!("unknown table {}", self.table).into());
                let schema = schemas.of(self.table).last().ok_or_else(unknown)?.clone();
                let mut snapshot = tablet.leader.snapshot(schema, self.at.position, None).await?;
                snapshot.require_readable().await?;
                self.snapshot.insert(snapshot)
            }
        };
        snapshot.next().await.map(Some)
    }
}
