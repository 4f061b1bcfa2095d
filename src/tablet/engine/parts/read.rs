//! Reading a page of rows at a read point.

use super::keyspace::version_key;
use super::local_read;
use super::shared::Shared;
use crate::limits::PAGE_BYTES;
use crate::mvcc::{Chain, KeyEvent, Offer, Stamp, Truncations, history};
use crate::record::{HybridTime, Key, PackedRow, PackedRows, SourceTabletId};
use crate::tablet::format::{StoredVersion, decode, decode_row};
use crate::tablet::keys::{self, VersionKey};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{KeyRange, LocalRead, LocalRows, ReadPage, ReadRequest, Result, TabletError, VersionedRow};
use bytes::Bytes;

/// Versions of a key that do not matter are stepped over one by one up to this many, then by a new search: a search
/// costs about as much as this many steps. Where keys keep needing searches, fewer steps are tried first.
const STEPS_BEFORE_SEARCH: usize = 16;

/// Reads a page; the tablet has heard the log up to the read point. With `only`, what other streams brought has never been.
pub(crate) fn page<S: Store>(
    shared: &Shared<S>,
    request: &ReadRequest,
    only: Option<SourceTabletId>,
) -> Result<ReadPage> {
    if request.table.is_local() {
        return Ok(ReadPage::from(&packed(shared, request)?));
    }
    read(shared, request, only, None).map(|(page, _)| page)
}

/// As [`page`], of the newest versions.
pub(crate) fn packed<S: Store>(shared: &Shared<S>, request: &ReadRequest) -> Result<PackedRows> {
    let ReadRequest { table, at, key, after, history, max_bytes } = request.clone();
    if history {
        return Err(TabletError::Refused("no history is read of a table of one's own".into()));
    }
    if !table.is_local() {
        return read(shared, request, None, Some(PackedRows::default())).map(|(_, packed)| packed.unwrap_or_default());
    }
    let range = LocalRows::Range { range: KeyRange { after, ..KeyRange::default() }, max_rows: usize::MAX, max_bytes };
    let rows = key.map_or(range, |key| LocalRows::Keys { keys: vec![key], whole: true });
    local_read::read(shared, &LocalRead { table, at, rows })
}

/// The rows go into `packed` where there is one.
fn read<S: Store>(
    shared: &Shared<S>,
    request: &ReadRequest,
    only: Option<SourceTabletId>,
    packed: Option<PackedRows>,
) -> Result<(ReadPage, Option<PackedRows>)> {
    // The truncations come first: one that is forgotten later has removed nothing that the view still shows. Those of
    // the read point are known, because it was heard. What was dropped before the view was taken lies below the horizon
    // that is asked after it.
    let truncations = shared.truncations();
    let view = shared.store.view();
    let kept = shared.kept();
    let at = request.at;
    if at.position < kept.position || at.time < kept.time {
        return Err(TabletError::TooOld {
            asked: format!("{} at {}", at.position, at.time),
            kept: format!("{} at {}", kept.position, kept.time),
        });
    }
    let mut reader = PageReader {
        view: &view,
        request,
        only,
        truncations: &truncations,
        page: ReadPage::default(),
        packed,
        bytes: 0,
    };
    let (mut from, mut below) = keys::table_versions(request.table);
    if let Some(after) = &request.after {
        from = keys::past_row(request.table, &after.0);
    }
    if let Some(key) = &request.key {
        let (first, last) = keys::row_versions(request.table, &key.0, at.time);
        (from, below) = (from.max(first), last);
    }
    if request.history {
        reader.histories(from, &below)?
    } else {
        reader.rows(from, &below)?
    }
    Ok((reader.page, reader.packed))
}

struct PageReader<'a, V> {
    view: &'a V,
    request: &'a ReadRequest,
    only: Option<SourceTabletId>,
    truncations: &'a Truncations,
    page: ReadPage,
    packed: Option<PackedRows>,
    bytes: usize,
}

/// The version that a key shows so far.
struct Best<T> {
    value: T,
    /// The row is what the value ends with.
    row_bytes: usize,
    time: HybridTime,
    stream: SourceTabletId,
}

impl<V: Read> PageReader<'_, V> {
    /// The row that each key shows.
    fn rows(&mut self, mut from: Vec<u8>, below: &[u8]) -> Result {
        let (view, table, at, truncations) = (self.view, self.request.table, self.request.at, self.truncations);
        let mut row: Vec<u8> = Vec::new();
        let mut chain: Option<Chain<'_>> = None;
        let mut best: Option<Best<V::Slice>> = None;
        let (mut patience, mut searched) = (STEPS_BEFORE_SEARCH, false);
        'search: loop {
            let mut steps = 0;
            for entry in view.scan(Space::Versions, &from, below) {
                let (key, value) = entry?;
                let VersionKey { row: of, time, stream, .. } = version_key(key.as_ref())?;
                if chain.is_none() || of != row {
                    if self.settle(&row, chain.take(), best.take())? {
                        return Ok(());
                    }
                    if !std::mem::take(&mut searched) {
                        patience = (patience * 2).min(STEPS_BEFORE_SEARCH);
                    }
                    row.clear();
                    row.extend_from_slice(of);
                    chain = Some(Chain::new(table, at, truncations));
                    steps = 0;
                }
                let Some(chain) = &mut chain else { continue };
                steps += 1;
                if self.only.is_some_and(|only| only != stream) {
                    continue;
                }
                if time > at.time {
                    if steps > patience {
                        (patience, searched) = ((patience / 2).max(1), true);
                        from = keys::version(table, &row, at.time, SourceTabletId(0));
                        continue 'search;
                    }
                    continue;
                }
                let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                match chain.offer(&version.stamp(time, stream)) {
                    Offer::Best => {
                        let row_bytes = version.row.map_or(0, |row| row.0.len());
                        best = Some(Best { value, row_bytes, time, stream });
                    }
                    Offer::Settled if steps > patience => {
                        (patience, searched) = ((patience / 2).max(1), true);
                        from = keys::past_row(table, &row);
                        continue 'search;
                    }
                    Offer::Passed | Offer::Settled => {}
                }
            }
            self.settle(&row, chain.take(), best.take())?;
            return Ok(());
        }
    }

    /// Adds what a key shows to the page; whether the page is full.
    fn settle(&mut self, row: &[u8], chain: Option<Chain<'_>>, best: Option<Best<V::Slice>>) -> Result<bool> {
        let Some(Best { value, row_bytes, time, stream }) =
            best.filter(|_| chain.is_some_and(|chain| chain.shows_row()))
        else {
            return Ok(false);
        };
        if let Some(packed) = &mut self.packed {
            let value = value.as_ref();
            packed.push(PackedRow { key: row, row: &value[value.len() - row_bytes..], time });
            packed.more = packed.bytes() >= self.request.max_bytes.min(PAGE_BYTES);
            return Ok(packed.more);
        }
        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        let key = Key(Bytes::copy_from_slice(row));
        self.bytes += value.as_ref().len() + row.len();
        let row = version.row.map(|row| decode_row(row.0)).transpose()?;
        self.page.rows.push(VersionedRow { key, row, time, position: version.position, stream });
        Ok(self.is_full())
    }

    fn is_full(&mut self) -> bool {
        let full = self.bytes >= self.request.max_bytes.min(PAGE_BYTES);
        if full {
            self.page.more_after = self.page.rows.last().map(|row| row.key.clone());
        }
        full
    }

    /// Everything that happened to each key.
    fn histories(&mut self, from: Vec<u8>, below: &[u8]) -> Result {
        let mut row: Vec<u8> = Vec::new();
        let mut versions: Vec<(Stamp, V::Slice)> = Vec::new();
        let mut held = 0;
        let view = self.view;
        for entry in view.scan(Space::Versions, &from, below) {
            let (key, value) = entry?;
            let VersionKey { row: of, time, stream, .. } = version_key(key.as_ref())?;
            if of != row {
                if self.settle_history(&row, &mut versions)? {
                    return Ok(());
                }
                row.clear();
                row.extend_from_slice(of);
            }
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            // A row that is written all the time has more versions than anyone wants to hold at once.
            if self.request.key.is_some() {
                if version.position > self.request.at.position {
                    continue;
                }
                if held >= self.request.max_bytes.min(PAGE_BYTES) {
                    self.page.more_after = Some(Key(Bytes::copy_from_slice(&row)));
                    break;
                }
                held += key.as_ref().len() + value.as_ref().len();
            }
            versions.push((version.stamp(time, stream), value));
        }
        let cut = self.page.more_after.take();
        self.settle_history(&row, &mut versions)?;
        self.page.more_after = cut.or(self.page.more_after.take());
        Ok(())
    }

    fn settle_history(&mut self, row: &[u8], versions: &mut Vec<(Stamp, V::Slice)>) -> Result<bool> {
        let (chain, values): (Vec<_>, Vec<_>) = versions.drain(..).unzip();
        let key = Key(Bytes::copy_from_slice(row));
        let mut removed_from = None;
        for event in history(self.request.table, &chain, self.request.at, self.truncations) {
            match event {
                KeyEvent::Removed(by) => removed_from = Some(by),
                KeyEvent::Version(index) => {
                    let (Some(stamp), Some(value)) = (chain.get(index), values.get(index)) else { continue };
                    let of = |row, time, position| VersionedRow {
                        key: key.clone(),
                        row,
                        time,
                        position,
                        stream: stamp.stream,
                    };
                    if let Some(by) = removed_from.take() {
                        self.page.rows.push(of(None, by.time, by.position));
                    }
                    let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                    let cells = version.row.map(|row| decode_row(row.0)).transpose()?;
                    self.page.rows.push(of(cells, stamp.time, stamp.position));
                    self.bytes += value.as_ref().len() + row.len();
                }
            }
        }
        Ok(self.is_full())
    }
}
