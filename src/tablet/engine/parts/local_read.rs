//! Reading a table of one's own at a time: the answer is right, or it is [`TabletError::TooOld`].
//!
//! Where a key has lost versions that lie above the oldest time that is read at all, a **stub** stands behind those that are left,
//! at [`HybridTime::MIN`]. Who comes to it has asked for a time that was collected.

use super::keyspace::version_key;
use super::shared::Shared;
use crate::limits::PAGE_BYTES;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, Key, PackedRow, PackedRows, SourceTabletId, TableId};
use crate::tablet::format::{StoredVersion, decode};
use crate::tablet::keys::{self, VersionKey};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{KeyRange, LocalRead, LocalRows, Result, TabletError};
use std::collections::BTreeMap;

/// Versions of a key that are stepped over one by one before the next that matters is searched for.
const STEPS_BEFORE_SEARCH: usize = 16;

/// What is not read any more. Changed by the worker *before* it drops a version.
#[derive(Clone, Default, Debug)]
pub(crate) struct LocalKept {
    pub(crate) from: HybridTime,
    /// Dropped tables whose rows go, and when they were dropped.
    pub(crate) emptied: BTreeMap<TableId, HybridTime>,
}

/// The tablet has heard the log up to the read point's position.
pub(crate) fn read<S: Store>(shared: &Shared<S>, LocalRead { table, at, rows }: &LocalRead) -> Result<PackedRows> {
    // What was dropped before the view was taken lies below what is asked after it.
    let view = shared.store.view();
    let kept = shared.local_kept.read();
    let dropped = kept.emptied.get(table).copied();
    if dropped.is_some() || at.time < kept.from {
        return Err(too_old(at.time, dropped.unwrap_or(kept.from)));
    }
    drop(kept);
    let mut reader = LocalReader { view: &view, table: *table, at: at.time, page: PackedRows::default() };
    match rows {
        LocalRows::Keys { keys, whole } => keys.iter().try_for_each(|key| reader.key(key, *whole))?,
        LocalRows::Range { range, max_rows, max_bytes } => reader.range(range, *max_rows, *max_bytes)?,
    }
    Ok(reader.page)
}

fn too_old(asked: HybridTime, kept: HybridTime) -> TabletError {
    TabletError::TooOld { asked: asked.to_string(), kept: kept.to_string() }
}

struct LocalReader<'a, V> {
    view: &'a V,
    table: TableId,
    at: HybridTime,
    page: PackedRows,
}

impl<V: Read> LocalReader<'_, V> {
    fn key(&mut self, key: &Key, whole: bool) -> Result {
        let (from, below) = keys::row_versions(self.table, &key.0, self.at);
        let Some(entry) = self.view.scan(Space::Versions, &from, &below).next() else { return Ok(()) };
        let (stored, value) = entry?;
        let time = version_key(stored.as_ref())?.time;
        // Whether there is a row is all that a writer asks.
        let row = self.row(&key.0, time, value.as_ref())?.map(|row| if whole { row } else { &[0, 0][..] });
        self.page.push(PackedRow { key: &key.0, row: row.unwrap_or_default(), time });
        Ok(())
    }

    fn range(&mut self, range: &KeyRange, max_rows: usize, max_bytes: usize) -> Result {
        let (view, table, max_bytes) = (self.view, self.table, max_bytes.min(PAGE_BYTES));
        let first = || keys::before_rows(table, &range.from.0);
        let mut from = range.after.as_ref().map_or_else(first, |after| keys::past_row(table, &after.0));
        let end = || keys::table_versions(table).1;
        let below = range.below.as_ref().map_or_else(end, |below| keys::before_rows(table, &below.0));
        // The version that was shown last: older ones of its key follow it.
        let mut shown: Option<V::Slice> = None;
        'search: loop {
            let mut steps = 0;
            for entry in view.scan(Space::Versions, &from, &below) {
                let (key, value) = entry?;
                let VersionKey { row, time, .. } = version_key(key.as_ref())?;
                let is_older =
                    shown.as_ref().is_some_and(|shown| VersionKey::are_of_one_row(shown.as_ref(), key.as_ref()));
                if is_older || time > self.at {
                    steps += 1;
                    if steps > STEPS_BEFORE_SEARCH {
                        from = match is_older {
                            true => keys::past_row(table, row),
                            false => keys::version(table, row, self.at, SourceTabletId(0)),
                        };
                        continue 'search;
                    }
                    continue;
                }
                if let Some(bytes) = self.row(row, time, value.as_ref())? {
                    self.page.push(PackedRow { key: row, row: bytes, time });
                    if self.page.len() >= max_rows || self.page.bytes() >= max_bytes {
                        self.page.more = true;
                        return Ok(());
                    }
                }
                (shown, steps) = (Some(key), 0);
            }
            return Ok(());
        }
    }

    /// The row of the version that a key shows; `None` for a delete.
    fn row<'v>(&self, key: &[u8], time: HybridTime, value: &'v [u8]) -> Result<Option<&'v [u8]>> {
        if time == HybridTime::MIN && !planted(Bug::CollectedIsAbsent) {
            return Err(too_old(self.at, self.oldest_left(key)?));
        }
        Ok(decode::<StoredVersion<'_>>("a version", value)?.row.map(|row| row.0))
    }

    fn oldest_left(&self, key: &[u8]) -> Result<HybridTime> {
        let from = keys::before_rows(self.table, key);
        let stub = keys::version(self.table, key, HybridTime::MIN, SourceTabletId(0));
        let last = self.view.scan(Space::Versions, &from, &stub).last().transpose()?;
        last.map_or(Ok(self.at.next()), |(key, _)| Ok(version_key(key.as_ref())?.time))
    }
}
