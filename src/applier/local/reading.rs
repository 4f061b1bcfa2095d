//! The reads of a local transaction.
//!
//! A key of a local table is looked up in the transaction's own writes, then in the lock table's
//! recent commits, and only then at its tablet. A replicated table is always read at its tablets.

use super::context::{LocalContext, retry_tablet_call, tablet_error};
use super::scan::{PageReader, RowScan};
use super::table::AnyTable;
use super::transaction::LocalTransaction;
use crate::ScanAt;
use crate::limits::{LOCAL_KEYS_AT_ONCE, READ_RETRY_TIMEOUT_MS};
use bytes::Bytes;
use byteview::ByteView;
use futures::FutureExt;
use futures::future::{try_join, try_join_all};
use std::sync::Arc;
use std::time::Duration;
use untorn_api::limits::SCAN_PAGE_BYTES;
use untorn_api::tablet::{KeyRange, LocalRead, LocalRows, ReadRequest};
use untorn_core::coordinator::ReadPoint;
use untorn_core::local::{LocalError, Lookup, Reason};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{Key, LogPosition, PackedRow, PackedRows, TableId};

/// Whether a read by key returns the rows' cells, or only which rows exist.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cells {
    Include,
    Omit,
}

/// A key to read. Sorts by tablet, then by key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RoutedKey<'a> {
    tablet: usize,
    key: &'a [u8],
    /// The key's index in the request.
    index: usize,
}

impl LocalTransaction {
    /// Returns the packed row of a key; see [`AnyTable::values`].
    ///
    /// # Errors
    /// The transaction has ended, or the row's tablet cannot serve its snapshot.
    pub async fn get(&self, table: &AnyTable, key: &Key) -> Result<Option<ByteView>, LocalError> {
        if let AnyTable::Local(_) = table {
            return Ok(self.rows_of(table.id(), &[&key.0], Cells::Include).await?.pop().flatten());
        }
        let index = self.context.tablet_index(table.id(), &key.0)?;
        let read = |at| {
            let key = Some(key.clone());
            self.read_replicated(
                index,
                ReadRequest {
                    table: table.id(),
                    at,
                    key,
                    after: None,
                    history: false,
                    max_bytes: 0,
                },
            )
        };

        // To save a round trip, read the row while the leader checks the read point. The leader may
        // choose a later point, in which case the row is read again.
        let likely = match self.fixed.get() {
            Some(fixed) => *fixed,
            None => self.replicated.clone()?,
        };
        let (at, page) = try_join(self.replicated_point(table), read(likely)).await?;
        let page = if at == likely { page } else { read(at).await? };
        Ok(page.get(0).map(|found| found.row.into()))
    }

    /// Like [`Self::get`] for several keys. For a local table it makes one call per tablet.
    pub async fn get_all(
        &self,
        table: &AnyTable,
        keys: &[Key],
    ) -> Result<Vec<Option<ByteView>>, LocalError> {
        match table {
            AnyTable::Local(_) => {
                let keys: Vec<&[u8]> = keys.iter().map(|key| &key.0[..]).collect();
                self.rows_of(table.id(), &keys, Cells::Include).await
            }
            AnyTable::Replicated(_) => {
                try_join_all(keys.iter().map(|key| self.get(table, key))).await
            }
        }
    }

    /// Returns the rows of a local table in the order of `keys`, with `None` for a key without a
    /// row.
    pub(super) async fn rows_of(
        &self,
        table: TableId,
        keys: &[&[u8]],
        cells: Cells,
    ) -> Result<Vec<Option<ByteView>>, LocalError> {
        self.check_open()?;

        // Answer from memory where possible, and collect the keys that need a tablet.
        let mut rows = vec![None; keys.len()];
        let mut stored = Vec::new();
        let mut min_position = LogPosition(0);
        for (index, key) in keys.iter().enumerate() {
            match self.look_up_in_memory(table, key) {
                Lookup::Known(row) => rows[index] = row,
                Lookup::Stored(position) => {
                    min_position = min_position.max(position);
                    stored.push((index, *key));
                }
            }
        }

        let found = |index: usize, version: PackedRow<'_>| {
            // An empty version is a delete.
            if !version.row.is_empty() {
                rows[index] = Some(version.row.into());
            }
        };

        // The tablets need the log only up to the last commit that wrote one of these keys. So the
        // read does not wait for unrelated commits to be applied.
        let at = ReadPoint { position: min_position, ..self.snapshot };
        self.versions_of(table, stored, at, cells, found).await?;
        Ok(rows)
    }

    /// Looks for a key in the transaction's own writes, and then in the lock table.
    fn look_up_in_memory(&self, table: TableId, key: &[u8]) -> Lookup {
        let mut own_write =
            self.progress.lock().writes.get(table, key).map(|write| write.visible_row().cloned());
        if planted(Bug::OwnWritesUnseen) {
            own_write = None;
        }
        match own_write {
            Some(row) => Lookup::Known(row),
            None => self.context.shared.lock_table().look_up(self.snapshot, table, key),
        }
    }

    /// Reads each key's visible version from its tablet, and passes it to `found` with the key's
    /// index.
    pub(super) async fn versions_of(
        &self,
        table: TableId,
        keys: Vec<(usize, &[u8])>,
        at: ReadPoint,
        cells: Cells,
        mut found: impl FnMut(usize, PackedRow<'_>),
    ) -> Result<(), LocalError> {
        // Group the keys into requests of limited size for one tablet each, which run concurrently.
        let routed = keys.into_iter().map(|(index, key)| {
            Ok(RoutedKey { tablet: self.context.tablet_index(table, key)?, key, index })
        });
        let mut routed = routed.collect::<Result<Vec<_>, LocalError>>()?;
        routed.sort_unstable();
        let runs: Vec<_> = routed
            .chunk_by(|one, other| one.tablet == other.tablet)
            .flat_map(|run| run.chunks(LOCAL_KEYS_AT_ONCE))
            .collect();
        let read = |run: &&[RoutedKey<'_>]| {
            let keys = run.iter().map(|routed| Key(Bytes::copy_from_slice(routed.key))).collect();
            let rows = LocalRows::Keys { keys, with_rows: cells == Cells::Include };
            self.read_local(run[0].tablet, LocalRead { table, at, rows })
        };

        let reads: Vec<_> = runs.iter().map(read).collect();
        for (run, page) in runs.into_iter().zip(try_join_all(reads).await?) {
            // A page has the keys in the order of the request, but omits those without a version.
            let mut versions = page.iter().peekable();
            for RoutedKey { key, index, .. } in run {
                if let Some(version) = versions.next_if(|version| version.key == *key) {
                    found(*index, version);
                }
            }
        }
        Ok(())
    }

    /// Scans a range, returning at most `limit` rows. Writes made after this call are not visible
    /// to the scan.
    ///
    /// # Errors
    /// The transaction has ended, or bounds were given for a replicated table.
    pub fn scan(
        self: &Arc<Self>,
        table: &AnyTable,
        range: KeyRange,
        limit: Option<usize>,
    ) -> Result<RowScan, LocalError> {
        match table {
            AnyTable::Replicated(_) => self.scan_replicated(table, range, limit),
            AnyTable::Local(_) => self.scan_local(table.id(), range, limit),
        }
    }

    fn scan_replicated(
        self: &Arc<Self>,
        table: &AnyTable,
        range: KeyRange,
        limit: Option<usize>,
    ) -> Result<RowScan, LocalError> {
        if range != KeyRange::default() {
            return Err(Reason::BadRequest.error(format!(
                "{} is replicated and not stored in key order; scan it without bounds",
                table.name()
            )));
        }
        let transaction = Arc::clone(self);
        let table = table.clone();
        let pages: PageReader = Arc::new(move |index, after| {
            let transaction = Arc::clone(&transaction);
            let table = table.clone();
            async move { transaction.replicated_page(&table, index, after).await }.boxed()
        });
        Ok(RowScan::new(pages, self.context.tablets.len(), None, limit))
    }

    fn scan_local(
        self: &Arc<Self>,
        id: TableId,
        range: KeyRange,
        limit: Option<usize>,
    ) -> Result<RowScan, LocalError> {
        let transaction = Arc::clone(self);
        self.check_open()?;

        // The scan keeps the writes as they are now. A later write copies the shared map.
        let own =
            self.progress.lock().writes.of(id).map(|writes| (Arc::clone(writes), range.clone()));
        let at = ReadPoint {
            position: self.context.shared.lock_table().scan_position(self.snapshot, id),
            ..self.snapshot
        };
        let pages: PageReader = Arc::new(move |index, after| {
            let range = KeyRange { after, ..range.clone() };
            let max_rows = limit.unwrap_or(usize::MAX);
            let read = LocalRead {
                table: id,
                at,
                rows: LocalRows::Range { range, max_rows, max_bytes: SCAN_PAGE_BYTES },
            };
            let transaction = Arc::clone(&transaction);
            async move { transaction.read_local(index, read).await }.boxed()
        });
        Ok(RowScan::new(pages, self.context.tablets.len(), own, limit))
    }

    /// Reads the page that follows the key `after` from the tablet at `index`.
    async fn replicated_page(
        &self,
        table: &AnyTable,
        index: usize,
        after: Option<Key>,
    ) -> Result<PackedRows, LocalError> {
        let at = self.replicated_point(table).await?;
        let request = ReadRequest {
            table: table.id(),
            at,
            key: None,
            after,
            history: false,
            max_bytes: SCAN_PAGE_BYTES,
        };
        self.read_replicated(index, request).await
    }

    /// Returns the read point for replicated tables, or an error if `table` is incomplete there.
    ///
    /// Each table is checked only once. The log knows only a table's latest copy, so after a new
    /// copy, a second check would reject a point that is still valid.
    async fn replicated_point(&self, table: &AnyTable) -> Result<ReadPoint, LocalError> {
        let at = *self.fixed.get_or_try_init(|| self.first_point(table)).await?;
        if !self.progress.lock().readable.contains(&table.id()) {
            self.context.leader.check_readable(table.name(), at).await?;
            self.progress.lock().readable.push(table.id());
        }
        Ok(at)
    }

    /// Returns the read point from the transaction's start, or a slightly later one; see
    /// [`crate::leader::LeaderHandle::readable_point`].
    async fn first_point(&self, table: &AnyTable) -> Result<ReadPoint, LocalError> {
        let LocalContext { leader, reader, .. } = &*self.context;
        let may_wait = self.requested == ScanAt::Safe;
        let at =
            leader.readable_point(reader, table.name(), self.replicated.clone()?, may_wait).await?;
        self.progress.lock().readable.push(table.id());
        Ok(at)
    }

    /// Reads a replicated table at the tablet at `index`, and retries while it does not respond.
    async fn read_replicated(
        &self,
        index: usize,
        request: ReadRequest,
    ) -> Result<PackedRows, LocalError> {
        let tablet = &self.context.tablets[index];
        let page = retry_tablet_call(Duration::from_millis(READ_RETRY_TIMEOUT_MS), || {
            tablet.leader.read_packed(request.clone())
        })
        .await;

        // While the read waited, the tablet may have skipped a write that a new copy will supply.
        // If there is no read point any more, the page must not be used.
        self.context.reader.latest()?;
        page.map_err(|error| tablet_error(tablet, &error))
    }

    /// Reads a local table at the tablet at `index`, and retries for as long as a transaction may
    /// last.
    async fn read_local(&self, index: usize, request: LocalRead) -> Result<PackedRows, LocalError> {
        let tablet = &self.context.tablets[index];
        let timeout = self.context.shared.settings.max_transaction_duration;
        let page = retry_tablet_call(timeout, || tablet.leader.read_local(request.clone())).await;
        page.map_err(|error| self.explain_failed_read(tablet_error(tablet, &error)))
    }

    /// Returns the error for a failed read, which says so if the transaction has ended meanwhile.
    fn explain_failed_read(&self, error: LocalError) -> LocalError {
        let Err(ended) = self.check_open() else { return error };
        if error.reason == Reason::TimeNotKept {
            // The snapshot is gone only because the transaction has ended.
            return ended;
        }
        ended.reason.error(format!("{}; it waited for {}", ended.message, error.message))
    }
}
