//! What a transaction reads.

use super::reach::{Reach, patiently, tablet_error};
use super::scan::{PageOf, RowScan};
use super::table::AnyTable;
use super::transaction::LocalTransaction;
use crate::coordinator::ReadPoint;
use crate::limits::{LOCAL_KEYS_AT_ONCE, READ_PATIENCE_MS, SCAN_PAGE_BYTES};
use crate::local::{LocalError, Lookup, Reason};
use crate::planted::{Bug, planted};
use crate::record::{Key, LogPosition, PackedRow, PackedRows, TableId};
use crate::tablet::{KeyRange, LocalRead, LocalRows, ReadRequest};
use bytes::Bytes;
use byteview::ByteView;
use futures::FutureExt;
use futures::future::{try_join, try_join_all};
use std::sync::Arc;
use std::time::Duration;

impl LocalTransaction {
    /// The packed row of a key: see [`AnyTable::values`].
    ///
    /// # Errors
    /// The transaction has ended, or the row's tablet cannot serve its snapshot.
    pub async fn get(&self, table: &AnyTable, key: &Key) -> Result<Option<ByteView>, LocalError> {
        if let AnyTable::Local(_) = table {
            return Ok(self.rows_of(table.id(), &[&key.0], true).await?.pop().flatten());
        }
        let place = self.reach.place_of(table.id(), &key.0)?;
        let read = |at| {
            let key = Some(key.clone());
            self.read_replicated(
                place,
                ReadRequest { table: table.id(), at, key, after: None, history: false, max_bytes: 0 },
            )
        };
        let likely = self.fixed.get().copied().map_or_else(|| self.replicated.clone(), Ok)?;
        let (at, page) = try_join(self.replicated_point(table), read(likely)).await?;
        let page = if at == likely { page } else { read(at).await? };
        Ok(page.get(0).map(|found| found.row.into()))
    }

    /// As [`Self::get`], with one call for each tablet of a table of one's own.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_all(&self, table: &AnyTable, keys: &[Key]) -> Result<Vec<Option<ByteView>>, LocalError> {
        match table {
            AnyTable::Local(_) => {
                self.rows_of(table.id(), &keys.iter().map(|key| &key.0[..]).collect::<Vec<_>>(), true).await
            }
            AnyTable::Replicated(_) => try_join_all(keys.iter().map(|key| self.get(table, key))).await,
        }
    }

    /// The rows of a table of one's own under these keys; without their cells unless `whole`.
    pub(super) async fn rows_of(
        &self,
        table: TableId,
        keys: &[&[u8]],
        whole: bool,
    ) -> Result<Vec<Option<ByteView>>, LocalError> {
        self.check_open()?;
        let (mut rows, mut stored, mut heard) = (vec![None; keys.len()], Vec::new(), LogPosition(0));
        for (place, key) in keys.iter().enumerate() {
            let own = self.progress.lock().writes.get(table, key).map(|own| Lookup::Known(own.shown().cloned()));
            let own = own.filter(|_| !planted(Bug::OwnWritesUnseen));
            match own.unwrap_or_else(|| self.reach.book.ledger().look_up(self.snapshot, table, key)) {
                Lookup::Known(row) => rows[place] = row,
                Lookup::Stored(position) => {
                    heard = heard.max(position);
                    stored.push((place, *key));
                }
            }
        }
        let found =
            |place: usize, version: PackedRow<'_>| rows[place] = (!version.row.is_empty()).then(|| version.row.into());
        self.versions_of(table, stored, ReadPoint { position: heard, ..self.snapshot }, whole, found).await?;
        Ok(rows)
    }

    /// Hands the version that each of these keys shows at its tablet to `found`, with the key's number.
    pub(super) async fn versions_of(
        &self,
        table: TableId,
        keys: Vec<(usize, &[u8])>,
        at: ReadPoint,
        whole: bool,
        mut found: impl FnMut(usize, PackedRow<'_>),
    ) -> Result<(), LocalError> {
        let routed = keys.into_iter().map(|(number, key)| Ok((self.reach.place_of(table, key)?, key, number)));
        let mut routed = routed.collect::<Result<Vec<_>, LocalError>>()?;
        routed.sort_unstable();
        let runs: Vec<_> =
            routed.chunk_by(|one, other| one.0 == other.0).flat_map(|run| run.chunks(LOCAL_KEYS_AT_ONCE)).collect();
        let read = |run: &&[(usize, &[u8], usize)]| {
            let keys = run.iter().map(|(_, key, _)| Key(Bytes::copy_from_slice(key))).collect();
            self.read_local(run[0].0, LocalRead { table, at, rows: LocalRows::Keys { keys, whole } })
        };
        let reads: Vec<_> = runs.iter().map(read).collect();
        for (run, page) in runs.into_iter().zip(try_join_all(reads).await?) {
            let mut versions = page.iter().peekable();
            for (_, key, number) in run {
                if let Some(version) = versions.next_if(|version| version.key == *key) {
                    found(*number, version);
                }
            }
        }
        Ok(())
    }

    /// The rows of a range, at most `limit`. Writes that follow the call are not seen.
    ///
    /// # Errors
    /// The transaction has ended, or a replicated table is given bounds.
    pub fn scan(
        self: &Arc<Self>,
        table: &AnyTable,
        range: KeyRange,
        limit: Option<usize>,
    ) -> Result<RowScan, LocalError> {
        let (transaction, id, tablets) = (Arc::clone(self), table.id(), self.reach.tablets.len());
        if let AnyTable::Replicated(_) = table {
            if range != KeyRange::default() {
                return Err(Reason::BadRequest.error(format!(
                    "{} is replicated, and not kept in its key's order: scan it without bounds",
                    table.name()
                )));
            }
            let table = table.clone();
            let pages: PageOf = Arc::new(move |place, after| {
                let (transaction, table) = (Arc::clone(&transaction), table.clone());
                async move { transaction.replicated_page(&table, place, after).await }.boxed()
            });
            return Ok(RowScan::new(pages, tablets, None, limit));
        }
        self.check_open()?;
        let own = self.progress.lock().writes.of(id).map(|writes| (Arc::clone(writes), range.clone()));
        let at = ReadPoint { position: self.reach.book.ledger().scanned_from(self.snapshot, id), ..self.snapshot };
        let pages: PageOf = Arc::new(move |place, after| {
            let (range, max_rows) = (KeyRange { after, ..range.clone() }, limit.unwrap_or(usize::MAX));
            let read =
                LocalRead { table: id, at, rows: LocalRows::Range { range, max_rows, max_bytes: SCAN_PAGE_BYTES } };
            let transaction = Arc::clone(&transaction);
            async move { transaction.read_local(place, read).await }.boxed()
        });
        Ok(RowScan::new(pages, tablets, own, limit))
    }

    async fn replicated_page(
        &self,
        table: &AnyTable,
        place: usize,
        after: Option<Key>,
    ) -> Result<PackedRows, LocalError> {
        let at = self.replicated_point(table).await?;
        let request =
            ReadRequest { table: table.id(), at, key: None, after, history: false, max_bytes: SCAN_PAGE_BYTES };
        self.read_replicated(place, request).await
    }

    /// Where replicated tables are read, if this one is whole there. The log cannot say so of a point before the table's last copy
    /// was shown, so it is asked once.
    async fn replicated_point(&self, table: &AnyTable) -> Result<ReadPoint, LocalError> {
        let at = *self.fixed.get_or_try_init(|| self.first_point(table)).await?;
        if !self.progress.lock().readable.contains(&table.id()) {
            self.reach.leader.check_readable(table.name(), at).await?;
            self.progress.lock().readable.push(table.id());
        }
        Ok(at)
    }

    /// The point of the transaction's begin, or a moment later: see [`crate::applier::leader::LeaderHandle::readable_point`].
    async fn first_point(&self, table: &AnyTable) -> Result<ReadPoint, LocalError> {
        let Reach { leader, reader, .. } = &*self.reach;
        let at = leader.readable_point(reader, table.name(), self.replicated.clone()?, self.is_at_safe).await?;
        self.progress.lock().readable.push(table.id());
        Ok(at)
    }

    async fn read_replicated(&self, place: usize, request: ReadRequest) -> Result<PackedRows, LocalError> {
        let tablet = &self.reach.tablets[place];
        let page =
            patiently(Duration::from_millis(READ_PATIENCE_MS), || tablet.leader.read_packed(request.clone())).await;
        // The tablet may have passed over a write while this waited for it.
        self.reach.reader.latest()?;
        page.map_err(|error| tablet_error(tablet, &error))
    }

    async fn read_local(&self, place: usize, request: LocalRead) -> Result<PackedRows, LocalError> {
        let (tablet, patience) = (&self.reach.tablets[place], self.reach.book.settings.max_transaction_duration);
        let page = patiently(patience, || tablet.leader.read_local(request.clone())).await;
        page.map_err(|error| match tablet_error(tablet, &error) {
            // Its snapshot is gone because it is.
            error if error.reason == Reason::TimeNotKept => self.check_open().err().unwrap_or(error),
            error => match self.check_open() {
                Ok(()) => error,
                Err(ended) => ended.reason.error(format!("{}; it waited for {}", ended.message, error.message)),
            },
        })
    }
}
