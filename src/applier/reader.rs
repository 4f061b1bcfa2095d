//! Reading the replica: a read point first, then tablet by tablet (rule "one commit").

use super::ScanAt;
use super::leader::{LeaderError, LeaderHandle};
use super::read_state::{ReadState, SchemaVersions};
use super::tablets::{Tablet, Tablets};
use crate::coordinator::{Absence, ReadPoint, TabletMap};
use crate::limits::{PAGE_BYTES, READ_PATIENCE_MS, SHOWN_COPY_PATIENCE};
use crate::problem::Kind;
use crate::record::{HybridTime, Key, LogPosition, TableId, TableSchema, means_table};
use crate::router::Router;
use crate::tablet::schema::ReplicaSchema;
use crate::tablet::{ReadPage, ReadRequest, TabletError, TabletSnapshot, VersionedRow};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How soon a page is asked for again, if its tablet did not take time to answer.
pub(super) const ASKED_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Reads of a running applier's replica. Clones are cheap.
#[derive(Clone)]
pub struct Reader {
    pub(super) shown: watch::Receiver<ReadState>,
    pub(super) tablets: Tablets,
    pub(super) queues: Arc<[Arc<super::tablets::ApplyQueue>]>,
}

/// Why there is no read point.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// Nothing may be shown before the start is over: every initial copy, and the start fence.
    #[error("nothing may be shown before every initial copy is done and the start fence is passed")]
    Start,
    /// There is no safe point yet: some stream has not said how far it is.
    #[error("there is no safe point yet: not every stream has said how far it is")]
    NoSafePoint,
    /// The replica's server has not been given the first cut yet.
    #[error("{tablet} shows nothing yet: the first cut is being written to it")]
    FirstCut {
        /// The replica tablet that shows nothing.
        tablet: String,
    },
    /// A crash of the replica's server emptied tables.
    #[error(
        "{tablet} lost the rows of {tables} with a crash of its server, because they are UNLOGGED there: they are copied again"
    )]
    Emptied { tablet: String, tables: String },
    /// The replica keeps no versions.
    #[error("the replica keeps one moment of every row: it is read at safe or latest, and both are what it shows now")]
    OneMoment,
    /// The time lies above safe time.
    #[error("{asked} lies above safe time, which is {safe}; ask later, or read at safe time")]
    AboveSafeTime {
        /// What was asked for.
        asked: HybridTime,
        safe: HybridTime,
    },
    #[error("table {table} is being copied from {stream}, and not shown yet")]
    Copying { table: String, stream: String },
    /// The replica lacks rows of that time, and why.
    #[error("{0}")]
    Incomplete(String),
    #[error(transparent)]
    Leader(#[from] LeaderError),
}

impl NotReady {
    /// Whether the same may be read after a while.
    #[must_use]
    pub fn passes(&self) -> bool {
        !matches!(self, Self::OneMoment | Self::AboveSafeTime { .. } | Self::Incomplete(_))
    }
}

impl LeaderHandle {
    /// That a replicated table is whole at a read point.
    ///
    /// # Errors
    /// See [`NotReady`].
    pub async fn check_readable(&self, table: &str, ReadPoint { position, time }: ReadPoint) -> Result<(), NotReady> {
        let table = table.to_owned();
        let missed = self.query(move |coordinator, _| {
            let state = coordinator.state();
            if let Some(stream) = state.unreadable(&table, position) {
                return Some(NotReady::Copying { stream: state.stream_name(stream).to_owned(), table });
            }
            if let Some((from, until)) = state.generation.gap_around(time) {
                return Some(NotReady::Incomplete(format!(
                    "the replica has no state of {time}: the source was copied at {until}, and nothing was read between {from} \
                     and then; ask for a time outside of these"
                )));
            }
            let (record, Absence { from, until, .. }) = state.absent(&table, time)?;
            Some(NotReady::Incomplete(format!(
                "there is no complete {table} at {time}: {} was being copied again, and its rows are missing from {from} until \
                 {until}; ask for an earlier or later time",
                record.name
            )))
        });
        missed.await?.map_or(Ok(()), Err)
    }

    /// `at`, if the table is whole there. Safe time is a moment behind a copy that has just been shown: who `may_wait` gets the first
    /// safe point that has the copy.
    ///
    /// # Errors
    /// See [`NotReady`].
    pub async fn readable_point(
        &self,
        reader: &Reader,
        table: &str,
        mut at: ReadPoint,
        may_wait: bool,
    ) -> Result<ReadPoint, NotReady> {
        let begun = Instant::now();
        while let Err(refusal) = self.check_readable(table, at).await {
            // Even the latest point that readers know may be behind the log.
            let at_the_end = ReadPoint { position: LogPosition(u64::MAX), ..reader.latest()? };
            let is_patient = may_wait && refusal.passes() && begun.elapsed() < SHOWN_COPY_PATIENCE;
            if !is_patient || self.check_readable(table, at_the_end).await.is_err() {
                return Err(refusal);
            }
            tokio::time::sleep(ASKED_AGAIN_AFTER).await;
            at = reader.safe()?;
        }
        Ok(at)
    }
}

impl Reader {
    /// Whether readers of every replica tablet see the log up to here.
    pub(super) fn shows(&self, position: LogPosition) -> bool {
        self.tablets.named().iter().all(|tablet| tablet.leader.shows(position))
    }

    /// The catalog of a PostgreSQL replica.
    pub(super) fn replica_schema(&self) -> Option<&dyn ReplicaSchema> {
        self.tablets.named().iter().find_map(|tablet| tablet.leader.schema())
    }

    /// Every transaction that is decided.
    ///
    /// # Errors
    /// See [`NotReady`].
    pub fn latest(&self) -> Result<ReadPoint, NotReady> {
        let latest = self.shown.borrow().latest.ok_or(NotReady::Start)?;
        self.first_cut()?;
        Ok(latest)
    }

    /// The replica at safe time.
    ///
    /// # Errors
    /// See [`NotReady`].
    pub fn safe(&self) -> Result<ReadPoint, NotReady> {
        let (latest, safe) = {
            let shown = self.shown.borrow();
            (shown.latest, shown.safe)
        };
        let safe = latest.and(safe).ok_or(if latest.is_none() { NotReady::Start } else { NotReady::NoSafePoint })?;
        self.first_cut()?;
        Ok(safe)
    }

    /// # Errors
    /// See [`NotReady`].
    pub fn point(&self, at: ScanAt) -> Result<ReadPoint, NotReady> {
        match at {
            ScanAt::Safe => self.safe(),
            ScanAt::Latest => self.latest(),
            ScanAt::Time(time) => self.at(time),
        }
    }

    /// That every tablet serves its readers.
    fn first_cut(&self) -> Result<(), NotReady> {
        for tablet in self.tablets.named().iter() {
            if !tablet.leader.is_shown() {
                return Err(NotReady::FirstCut { tablet: tablet.name.clone() });
            }
            let emptied = tablet.leader.emptied_tables();
            if !emptied.is_empty() {
                return Err(NotReady::Emptied { tablet: tablet.name.clone(), tables: emptied.join(", ") });
            }
        }
        Ok(())
    }

    /// The replica at a hybrid time at or below safe time.
    ///
    /// # Errors
    /// See [`NotReady`].
    pub fn at(&self, time: HybridTime) -> Result<ReadPoint, NotReady> {
        if !self.keeps_versions() {
            return Err(NotReady::OneMoment);
        }
        let safe = self.safe()?;
        if time > safe.time {
            return Err(NotReady::AboveSafeTime { asked: time, safe: safe.time });
        }
        Ok(ReadPoint { time, ..safe })
    }

    /// Whether the replica keeps versions, so that any read point can be read; else only what it shows now.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        self.tablets.named().iter().all(|tablet| tablet.leader.keeps_versions())
    }

    /// How far readers may read, as it moves.
    #[must_use]
    pub fn shown(&self) -> watch::Receiver<ReadState> {
        self.shown.clone()
    }

    /// Every version of every table's shape.
    #[must_use]
    pub fn schemas(&self) -> Arc<SchemaVersions> {
        Arc::clone(&self.shown.borrow().tables)
    }

    /// A table's shape now.
    #[must_use]
    pub fn table(&self, name: &str) -> Option<TableSchema> {
        let schemas = self.schemas();
        let exact = schemas.iter().rfind(|schema| schema.name == name);
        exact.or_else(|| schemas.iter().rfind(|schema| means_table(name, &schema.name))).cloned()
    }

    /// How many replica tablets the map has.
    #[must_use]
    pub fn tablet_count(&self) -> usize {
        self.shown.borrow().map.tablets.len()
    }

    /// Reads a page from one replica tablet of the map; one that is behind or away is asked again for a while.
    ///
    /// # Errors
    /// See [`TabletError`].
    pub async fn page(&self, tablet: usize, request: ReadRequest) -> Result<ReadPage, TabletError> {
        let tablet = self.mapped(tablet)?;
        let patience = Instant::now() + Duration::from_millis(READ_PATIENCE_MS);
        loop {
            // Waiting does not bring back what a tablet has lost.
            let mut holds = self.queues.iter().filter_map(|queue| queue.hold_now());
            if let Some(hold) = holds.find(|hold| hold.tablet == tablet.name && hold.cause.kind == Kind::ReplicaLost) {
                return Err(TabletError::Refused(hold.cause));
            }
            match tablet.leader.read(request.clone()).await {
                Err(TabletError::Indeterminate(_)) if Instant::now() < patience => {
                    tokio::time::sleep(ASKED_AGAIN_AFTER).await;
                }
                // The tablet may have passed over a write while this waited for it.
                Ok(_) if self.shown.borrow().latest.is_none() => {
                    return Err(TabletError::Indeterminate(NotReady::Start.to_string().into()));
                }
                answer => return answer,
            }
        }
    }

    /// A replica tablet of the map.
    fn mapped(&self, tablet: usize) -> Result<Tablet, TabletError> {
        let map = Arc::clone(&self.shown.borrow().map);
        let tablets = self.tablets.of(&map).map_err(TabletError::Refused)?;
        let none = || TabletError::Refused(format!("no replica tablet {tablet}").into());
        tablets.into_iter().nth(tablet).ok_or_else(none)
    }

    /// The versions of one key at or below a read point, newest first, deletes included: as many as fit in a page, and
    /// whether that is all of them.
    ///
    /// # Errors
    /// See [`TabletError`].
    pub async fn history(
        &self,
        table: TableId,
        key: &Key,
        at: ReadPoint,
    ) -> Result<(Vec<VersionedRow>, bool), TabletError> {
        let map = Arc::clone(&self.shown.borrow().map);
        let holder = Router::new(TabletMap::clone(&map)).route(table, key);
        let place = map.tablets.iter().position(|tablet| Some(tablet.id) == holder);
        let place = place.ok_or_else(|| TabletError::Refused("the map names no replica tablets".into()))?;
        let key = Some(key.clone());
        let request = ReadRequest { table, at, key, after: None, history: true, max_bytes: PAGE_BYTES };
        let page = self.page(place, request).await?;
        Ok((page.rows, page.more_after.is_none()))
    }

    /// The rows of these keys at a moment at or after a read point, of a replica that keeps no versions.
    ///
    /// # Errors
    /// See [`TabletError`].
    pub async fn now(
        &self,
        table: &TableSchema,
        keys: &[Key],
        at: ReadPoint,
    ) -> Result<Vec<VersionedRow>, TabletError> {
        let mut rows = Vec::new();
        for tablet in 0..self.tablet_count() {
            let mut moment = self.mapped(tablet)?.leader.freeze(table.clone(), at.position, Some(keys)).await?;
            loop {
                match moment.next().await? {
                    page if page.is_empty() => break,
                    page => rows.extend(page),
                }
            }
        }
        Ok(rows)
    }

    /// All rows of a table at one read point, tablet by tablet, a page at a time.
    #[must_use]
    pub fn scan(&self, table: TableId, at: ReadPoint, history: bool) -> TableScan {
        TableScan { reader: self.clone(), table, at, history, tablet: 0, after: None, frozen: None }
    }
}

pub struct TableScan {
    reader: Reader,
    table: TableId,
    at: ReadPoint,
    history: bool,
    tablet: usize,
    after: Option<Key>,
    /// The moment of the tablet in work, where it keeps no versions.
    frozen: Option<Box<dyn TabletSnapshot>>,
}

impl TableScan {
    /// The next rows, in key order within each tablet; `None` once all of them were given.
    ///
    /// # Errors
    /// See [`TabletError`]. What was given before is then a part of the rows only.
    pub async fn next(&mut self) -> Result<Option<Vec<VersionedRow>>, TabletError> {
        while self.tablet < self.reader.tablet_count() {
            if let Some(rows) = self.next_frozen().await? {
                if rows.is_empty() {
                    (self.tablet, self.frozen) = (self.tablet + 1, None);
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

    /// Rows of a tablet that keeps no versions; `None` for one that does.
    async fn next_frozen(&mut self) -> Result<Option<Vec<VersionedRow>>, TabletError> {
        let tablet = self.reader.mapped(self.tablet)?;
        if tablet.leader.keeps_versions() {
            return Ok(None);
        }
        let frozen = match &mut self.frozen {
            Some(frozen) => frozen,
            None => {
                let schemas = self.reader.schemas();
                let unknown = || TabletError::Refused(format!("table {} is not known", self.table).into());
                let schema = schemas.of(self.table).last().ok_or_else(unknown)?.clone();
                self.frozen.insert(tablet.leader.freeze(schema, self.at.position, None).await?)
            }
        };
        frozen.next().await.map(Some)
    }
}
