//! Reading a page of rows at a read point.

use super::keyspace::version_key;
use super::page_cache::{Found, RowReader, Scan};
use super::shared::Shared;
use super::{local_read, read_history};
use crate::coordinator::ReadPoint;
use crate::limits::PAGE_BYTES;
use crate::mvcc::{Chain, Offer, Stamp, Truncations};
use crate::planted::{Bug, planted};
use crate::record::{Key, PackedRow, PackedRows, SourceTabletId, TableId};
use crate::tablet::format::{StoredVersion, decode, decode_row};
use crate::tablet::keys::{self, VersionKey};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{KeyRange, LocalRead, LocalRows, ReadPage, ReadRequest, Result, TabletError, VersionedRow};
use bytes::Bytes;
use std::sync::Arc;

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
    let reader = VersionReader::open(shared, request, shared.truncations(), only)?;
    let ((from, below), mut page) = (bounds(request), GrowingPage::up_to(request.max_bytes));
    if request.history {
        read_history::read(&reader, (&from, &below), request.key.is_some(), &mut page)?;
    } else {
        reader.each_row(from, &below, &mut page)?;
    }
    Ok(page.page)
}

/// As [`page`], of the newest versions.
pub(crate) fn packed<S: Store>(shared: &Shared<S>, request: &ReadRequest) -> Result<PackedRows> {
    let ReadRequest { table, at, key, after, history, max_bytes } = request.clone();
    if history {
        return Err(TabletError::Refused("no history is read of a table of one's own".into()));
    }
    if table.is_local() {
        let range = KeyRange { after, ..KeyRange::default() };
        let range = LocalRows::Range { range, max_rows: usize::MAX, max_bytes };
        let rows = key.map_or(range, |key| LocalRows::Keys { keys: vec![key], whole: true });
        return local_read::read(shared, &LocalRead { table, at, rows });
    }
    let (scan, max_bytes) = (Scan { table, at, truncations: shared.truncations() }, max_bytes.min(PAGE_BYTES));
    let open = || VersionReader::open(shared, request, Arc::clone(&scan.truncations), None);
    if key.is_none() && scan.truncations.are_all_seen(table, at) {
        return shared.store.pages.read(&scan, &after.unwrap_or_default().0, max_bytes, open);
    }
    let ((from, below), mut found) = (bounds(request), Found::up_to(max_bytes));
    open()?.rows(from, &below, &mut found).map(|()| found.rows)
}

/// As [`packed`], where the page cache has the one key that is asked for. It does not block.
pub(crate) fn cached<S>(shared: &Shared<S>, request: &ReadRequest) -> Option<PackedRows> {
    let (&ReadRequest { table, at, .. }, kept) = (request, shared.kept());
    let key = request.key.as_ref().filter(|_| !request.history && request.after.is_none() && !table.is_local())?;
    let is_kept = kept.position <= at.position && kept.time <= at.time;
    shared.store.pages.row(&Scan { table, at, truncations: shared.truncations() }, &key.0).filter(|_| is_kept)
}

/// Of the versions that a request asks for.
fn bounds(request: &ReadRequest) -> (Vec<u8>, Vec<u8>) {
    let (mut from, mut below) = keys::table_versions(request.table);
    if let Some(after) = &request.after {
        from = keys::past_row(request.table, &after.0);
    }
    if let Some(key) = &request.key {
        let (first, last) = keys::row_versions(request.table, &key.0, request.at.time);
        (from, below) = (from.max(first), last);
    }
    (from, below)
}

/// Where rows go.
trait Sink {
    /// Takes the row that a key shows; whether it is full.
    fn row(&mut self, key: &[u8], stamp: &Stamp, row: &[u8]) -> Result<bool>;

    /// The key has a version above the read point.
    fn changes_later(&mut self, _key: &[u8]) {}
}

impl Sink for Found {
    #[inline]
    fn row(&mut self, key: &[u8], stamp: &Stamp, row: &[u8]) -> Result<bool> {
        self.rows.push(PackedRow { key, row, time: stamp.time });
        Ok(self.is_full())
    }

    fn changes_later(&mut self, key: &[u8]) {
        if !planted(Bug::PageMissesLaterVersion) {
            self.changed.add(key);
        }
    }
}

pub(super) struct GrowingPage {
    pub(super) page: ReadPage,
    pub(super) bytes: usize,
    pub(super) max_bytes: usize,
}

impl GrowingPage {
    fn up_to(max_bytes: usize) -> Self {
        Self { page: ReadPage::default(), bytes: 0, max_bytes: max_bytes.min(PAGE_BYTES) }
    }

    pub(super) fn is_full(&mut self) -> bool {
        let is_full = self.bytes >= self.max_bytes;
        if is_full {
            self.page.more_after = self.page.rows.last().map(|row| row.key.clone());
        }
        is_full
    }
}

impl Sink for GrowingPage {
    fn row(&mut self, key: &[u8], &Stamp { time, position, stream, .. }: &Stamp, row: &[u8]) -> Result<bool> {
        self.bytes += key.len() + row.len();
        let (key, row) = (Key(Bytes::copy_from_slice(key)), Some(decode_row(row)?));
        self.page.rows.push(VersionedRow { key, row, time, position, stream });
        Ok(self.is_full())
    }
}

/// A replicated table at a read point.
pub(super) struct VersionReader<V> {
    pub(super) view: V,
    pub(super) table: TableId,
    pub(super) at: ReadPoint,
    pub(super) truncations: Arc<Truncations>,
    only: Option<SourceTabletId>,
}

/// The version that a key shows so far.
struct Best<T> {
    value: T,
    /// The row is what the value ends with.
    row_bytes: usize,
    stamp: Stamp,
}

impl<V: Read> VersionReader<V> {
    /// The truncations come first: one that is forgotten later has removed nothing that the view still shows. Those of the read point
    /// are known, because it was heard. What was dropped before the view was taken lies below the horizon that is asked after it.
    fn open<S: Store<View = V>>(
        shared: &Shared<S>,
        &ReadRequest { table, at, .. }: &ReadRequest,
        truncations: Arc<Truncations>,
        only: Option<SourceTabletId>,
    ) -> Result<Self> {
        let view = shared.store.view();
        let kept = shared.kept();
        if at.position < kept.position || at.time < kept.time {
            return Err(TabletError::TooOld {
                asked: format!("{} at {}", at.position, at.time),
                kept: format!("{} at {}", kept.position, kept.time),
            });
        }
        Ok(Self { view, table, at, truncations, only })
    }

    /// The row that each key shows.
    fn each_row(&self, mut from: Vec<u8>, below: &[u8], sink: &mut impl Sink) -> Result {
        let (table, at, truncations) = (self.table, self.at, &*self.truncations);
        let mut row: Vec<u8> = Vec::new();
        let mut chain: Option<Chain<'_>> = None;
        let mut best: Option<Best<V::Slice>> = None;
        let (mut patience, mut searched) = (STEPS_BEFORE_SEARCH, false);
        'search: loop {
            let mut steps = 0;
            for entry in self.view.scan(Space::Versions, &from, below) {
                let (key, value) = entry?;
                let VersionKey { row: of, time, stream, .. } = version_key(key.as_ref())?;
                if chain.is_none() || of != row {
                    if settle(&row, chain.take(), best.take(), sink)? {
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
                    sink.changes_later(&row);
                    if steps > patience {
                        (patience, searched) = ((patience / 2).max(1), true);
                        from = keys::version(table, &row, at.time, SourceTabletId(0));
                        continue 'search;
                    }
                    continue;
                }
                let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                let (stamp, row_bytes) = (version.stamp(time, stream), version.row.map_or(0, |row| row.0.len()));
                match chain.offer(&stamp) {
                    Offer::Best => best = Some(Best { value, row_bytes, stamp }),
                    Offer::Passed if stamp.position > at.position => sink.changes_later(&row),
                    Offer::Settled if steps > patience => {
                        (patience, searched) = ((patience / 2).max(1), true);
                        from = keys::past_row(table, &row);
                        continue 'search;
                    }
                    Offer::Passed | Offer::Settled => {}
                }
            }
            settle(&row, chain.take(), best.take(), sink)?;
            return Ok(());
        }
    }
}

/// Hands over what a key shows; whether the sink is full.
#[inline]
fn settle(
    key: &[u8],
    chain: Option<Chain<'_>>,
    best: Option<Best<impl AsRef<[u8]>>>,
    sink: &mut impl Sink,
) -> Result<bool> {
    let Some(best) = best.filter(|_| chain.is_some_and(|chain| chain.shows_row())) else { return Ok(false) };
    let value = best.value.as_ref();
    sink.row(key, &best.stamp, &value[value.len() - best.row_bytes..])
}

impl<V: Read> RowReader for VersionReader<V> {
    fn rows(&self, from: Vec<u8>, below: &[u8], found: &mut Found) -> Result {
        self.each_row(from, below, found)
    }
}
