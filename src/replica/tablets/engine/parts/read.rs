//! Reading a page of rows at a read point.
//!
//! A key's versions are stored together, newest first. A scan offers them to a [`Chain`], which
//! chooses the visible one, and seeks past long sequences of versions that cannot be visible.
//! Reads use a view of the store, and never involve the write worker.

use super::keyspace::version_key;
use super::page_cache::{RowReader, Scan, ScanOutput};
use super::schemas::Schemas;
use super::shared::Shared;
use super::{local_read, read_history};
use crate::format::{StoredVersion, decode, decode_row};
use crate::keys::{self, VersionKey};
use crate::store::{Read, Space, Store};
use bytes::Bytes;
use std::sync::Arc;
use untorn_api::limits::PAGE_BYTES;
use untorn_api::tablet::{
    KeyRange, LocalRead, LocalRows, ReadPage, ReadRequest, Result, TabletError, VersionedRow,
};
use untorn_core::coordinator::ReadPoint;
use untorn_core::mvcc::{Chain, Offer, Truncations, VersionMeta};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{Key, PackedRow, PackedRows, SourceTabletId, TableId};

/// How many irrelevant versions of a key are skipped one by one before seeking. A seek costs about
/// as much as this many steps. If keys keep needing seeks, fewer steps are tried first.
const STEPS_BEFORE_SEEK: usize = 16;

/// Reads a page. The tablet must have received the transaction log up to the read point. If `only`
/// is set, other streams' versions are ignored.
pub(crate) fn page<S: Store>(
    shared: &Shared<S>,
    request: &ReadRequest,
    only: Option<SourceTabletId>,
) -> Result<ReadPage> {
    if request.table.is_local() {
        return Ok(ReadPage::from(&packed(shared, request)?));
    }

    let reader = VersionReader::open(shared, request, shared.truncations(), only)?;
    let (from, below) = bounds(request);
    let mut page = PageBuilder::up_to(request.max_bytes);
    if request.history {
        read_history::read(&reader, (&from, &below), request.key.is_some(), &mut page)?;
    } else {
        reader.each_row(from, &below, &mut page)?;
    }
    Ok(page.page)
}

/// Like [`page`], but a key has a row for each stream that has one, not only the newest.
pub(crate) fn page_of_each_stream<S: Store>(
    shared: &Shared<S>,
    request: &ReadRequest,
) -> Result<ReadPage> {
    let VersionReader { view, table, at, truncations, .. } =
        VersionReader::open(shared, request, shared.truncations(), None)?;
    let (from, below) = bounds(request);
    let mut page = PageBuilder::up_to(request.max_bytes);

    // `finished_streams` has the streams whose newest visible version of the row key `current` has
    // been found.
    let mut current = Vec::new();
    let mut finished_streams = Vec::new();
    for entry in view.scan(Space::Versions, &from, &below) {
        let (key, value) = entry?;
        let VersionKey { row: key, time, stream, .. } = version_key(key.as_ref())?;
        if key != current {
            // A page ends only between keys, so that all rows of a key are on the same page.
            if page.is_full() {
                break;
            }
            key.clone_into(&mut current);
            finished_streams.clear();
        }
        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        let stamp = version.stamp(time, stream);

        // Each version gets its own chain, so that one stream's version cannot hide another's.
        let mut chain = Chain::new(table, at, &truncations);
        if !finished_streams.contains(&stream) && chain.offer(&stamp) == Offer::Best {
            finished_streams.push(stream);
            if let Some(row) = version.row
                && chain.has_row()
            {
                page.row(key, &stamp, row.0)?;
            }
        }
    }
    Ok(page.page)
}

/// Fails if two streams had different rows with one of a page's keys at its read point
/// (rule "no choice"). `last` is the page's last key, if more rows follow.
pub(crate) fn check_past_duplicates<S: Store>(
    shared: &Shared<S>,
    request: &ReadRequest,
    last: Option<&[u8]>,
) -> Result {
    let table = request.table;
    if request.history || !shared.may_have_had_duplicates(table, request.at.time) {
        return Ok(());
    }
    let mut request = request.clone();
    loop {
        let page = page_of_each_stream(shared, &request)?;
        let same_key = page.rows.windows(2).filter(|pair| pair[0].key == pair[1].key);
        let unlike = Vec::from_iter(same_key.filter(|pair| pair[0].row != pair[1].row));
        if !unlike.is_empty() {
            let schemas = Schemas::recover(&shared.store)?;
            for pair in unlike {
                if let (Some(one), Some(other)) = (&pair[0].row, &pair[1].row)
                    && !schemas.are_equal(table, one, other)
                {
                    let message = format!(
                        "several sources had a row with key {:?} in table {} at {}; read at a \
                         later time",
                        pair[0].key,
                        schemas.name(table),
                        request.at.time
                    );
                    return Err(TabletError::Refused(message.into()));
                }
            }
        }
        match page.more_after {
            Some(after) if last.is_none_or(|last| after.0[..] < *last) => {
                request.after = Some(after);
            }
            _ => return Ok(()),
        }
    }
}

/// Like [`page`], but returns packed rows and does not support history reads.
pub(crate) fn packed<S: Store>(shared: &Shared<S>, request: &ReadRequest) -> Result<PackedRows> {
    let ReadRequest { table, at, key, after, history, max_bytes } = request.clone();
    if history {
        return Err(TabletError::Refused(
            "history reads are not supported for local tables".into(),
        ));
    }

    if table.is_local() {
        let rows = match key {
            Some(key) => LocalRows::Keys { keys: vec![key], with_rows: true },
            None => {
                let range = KeyRange { after, ..KeyRange::default() };
                LocalRows::Range { range, max_rows: usize::MAX, max_bytes }
            }
        };
        return local_read::read(shared, &LocalRead { table, at, rows });
    }

    let scan = Scan { table, at, truncations: shared.truncations() };
    let max_bytes = max_bytes.min(PAGE_BYTES);
    let open = || VersionReader::open(shared, request, Arc::clone(&scan.truncations), None);

    // A cached page tracks only changes of single keys. It would miss a truncation or switch that
    // takes effect after its read point, so such a scan bypasses the cache.
    if key.is_none() && scan.truncations.are_all_visible(table, at) {
        return shared.store.pages.read(&scan, &after.unwrap_or_default().0, max_bytes, open);
    }

    let (from, below) = bounds(request);
    let mut found = ScanOutput::up_to(max_bytes);
    open()?.rows(from, &below, &mut found)?;
    Ok(found.rows)
}

/// Like [`packed`], but returns `None` unless the request is for one key that the page cache has.
/// Does not block.
pub(crate) fn cached<S>(shared: &Shared<S>, request: &ReadRequest) -> Option<PackedRows> {
    let &ReadRequest { table, at, .. } = request;
    let horizon = shared.horizon();
    let key = request.key.as_ref()?;
    if request.history || request.after.is_some() || table.is_local() {
        return None;
    }

    // A read before the horizon is left to the uncached path, which reports the error. So is one
    // that must compare rows.
    let is_retained = horizon.position <= at.position && horizon.time <= at.time;
    if !is_retained || shared.may_have_had_duplicates(table, at.time) {
        return None;
    }

    let scan = Scan { table, at, truncations: shared.truncations() };
    shared.store.pages.row(&scan, &key.0)
}

/// Returns the bounds of the version keys that a request covers.
fn bounds(request: &ReadRequest) -> (Vec<u8>, Vec<u8>) {
    let (mut from, mut below) = keys::table_versions(request.table);
    if let Some(after) = &request.after {
        from = keys::past_row(request.table, &after.0);
    }
    if let Some(key) = &request.key {
        let (first, last) = keys::row_versions(request.table, &key.0, request.at.time);
        from = from.max(first);
        below = last;
    }
    (from, below)
}

/// The destination of a scan's rows.
trait Sink {
    /// Accepts a key's visible row. Returns whether the sink is full.
    fn row(&mut self, key: &[u8], stamp: &VersionMeta, row: &[u8]) -> Result<bool>;

    /// Reports that the key has a version after the read point.
    fn changes_later(&mut self, _key: &[u8]) {}
}

impl Sink for ScanOutput {
    #[inline]
    fn row(&mut self, key: &[u8], stamp: &VersionMeta, row: &[u8]) -> Result<bool> {
        self.rows.push(PackedRow { key, row, time: stamp.time });
        Ok(self.is_full())
    }

    fn changes_later(&mut self, key: &[u8]) {
        if planted(Bug::PageMissesLaterVersion) {
            return;
        }
        self.changed.add(key);
    }
}

/// Collects decoded rows into a page of about `max_bytes`.
pub(super) struct PageBuilder {
    pub(super) page: ReadPage,
    pub(super) bytes: usize,
    pub(super) max_bytes: usize,
}

impl PageBuilder {
    fn up_to(max_bytes: usize) -> Self {
        Self { page: ReadPage::default(), bytes: 0, max_bytes: max_bytes.min(PAGE_BYTES) }
    }

    /// Whether the page is full. If so, also records the key after which the next page starts.
    pub(super) fn is_full(&mut self) -> bool {
        let is_full = self.bytes >= self.max_bytes;
        if is_full {
            self.page.more_after = self.page.rows.last().map(|row| row.key.clone());
        }
        is_full
    }
}

impl Sink for PageBuilder {
    fn row(
        &mut self,
        key: &[u8],
        &VersionMeta { time, position, stream, .. }: &VersionMeta,
        row: &[u8],
    ) -> Result<bool> {
        self.bytes += key.len() + row.len();
        let key = Key(Bytes::copy_from_slice(key));
        let row = Some(decode_row(row)?);
        self.page.rows.push(VersionedRow { key, row, time, position, stream });
        Ok(self.is_full())
    }
}

/// Reads a replicated table at a read point.
pub(super) struct VersionReader<V> {
    pub(super) view: V,
    pub(super) table: TableId,
    pub(super) at: ReadPoint,
    pub(super) truncations: Arc<Truncations>,
    /// If set, the versions of all other streams are ignored.
    only: Option<SourceTabletId>,
}

/// The best candidate so far for a key's visible version.
struct Best<T> {
    value: T,
    /// The length of the row, which is at the end of the value.
    row_bytes: usize,
    stamp: VersionMeta,
}

/// How many versions of a key a scan steps over before it seeks. The limit halves with every seek,
/// and doubles with every key that needed none.
struct SeekPolicy {
    step_limit: usize,
    did_seek: bool,
}

impl SeekPolicy {
    #[inline]
    fn start_key(&mut self) {
        if !self.did_seek {
            self.step_limit = (self.step_limit * 2).min(STEPS_BEFORE_SEEK);
        }
        self.did_seek = false;
    }

    fn record_seek(&mut self) {
        self.step_limit = (self.step_limit / 2).max(1);
        self.did_seek = true;
    }
}

impl<V: Read> VersionReader<V> {
    /// Takes a view of the store, and checks that it still has the read point's versions.
    ///
    /// The order matters. The caller takes the truncations before this view, because garbage
    /// collection removes a truncation after the versions that it hides. In the opposite order, a
    /// reader could see those versions without their truncation. The horizon is checked after the
    /// view is taken, so that it covers every version that is missing from the view.
    fn open<S: Store<View = V>>(
        shared: &Shared<S>,
        &ReadRequest { table, at, .. }: &ReadRequest,
        truncations: Arc<Truncations>,
        only: Option<SourceTabletId>,
    ) -> Result<Self> {
        let view = shared.store.view();
        let horizon = shared.horizon();
        if at.position < horizon.position || at.time < horizon.time {
            return Err(TabletError::TooOld {
                requested: format!("{} at {}", at.position, at.time),
                oldest: format!("{} at {}", horizon.position, horizon.time),
            });
        }
        Ok(Self { view, table, at, truncations, only })
    }

    /// Passes each key's visible row to the sink.
    fn each_row(&self, mut from: Vec<u8>, below: &[u8], sink: &mut impl Sink) -> Result {
        let table = self.table;
        let at = self.at;
        let truncations = &*self.truncations;

        // These variables describe the current key, and survive a seek within its versions.
        let mut row: Vec<u8> = Vec::new();
        let mut chain: Option<Chain<'_>> = None;
        let mut best: Option<Best<V::Slice>> = None;
        let mut seeks = SeekPolicy { step_limit: STEPS_BEFORE_SEEK, did_seek: false };

        // The store's iterators cannot seek, so a seek starts a new scan.
        'search: loop {
            let mut steps = 0;
            for entry in self.view.scan(Space::Versions, &from, below) {
                let (key, value) = entry?;
                let VersionKey { row: row_key, time, stream, .. } = version_key(key.as_ref())?;

                // A new key begins, so the previous key's visible version is now known.
                if chain.is_none() || row_key != row {
                    let is_full = emit_row(&row, chain.take(), best.take(), sink)?;
                    if is_full {
                        return Ok(());
                    }
                    seeks.start_key();
                    row.clear();
                    row.extend_from_slice(row_key);
                    chain = Some(Chain::new(table, at, truncations));
                    steps = 0;
                }
                let Some(chain) = &mut chain else { continue };
                steps += 1;
                if self.only.is_some_and(|only| only != stream) {
                    continue;
                }

                // The version is too new. After many of those, seek to the read point's time.
                if time > at.time {
                    sink.changes_later(&row);
                    if steps > seeks.step_limit {
                        seeks.record_seek();
                        from = keys::version(table, &row, at.time, SourceTabletId(0));
                        continue 'search;
                    }
                    continue;
                }

                let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                let stamp = version.stamp(time, stream);
                let row_bytes = version.row.map_or(0, |row| row.0.len());
                match chain.offer(&stamp) {
                    Offer::Best => best = Some(Best { value, row_bytes, stamp }),
                    // The version's time is old enough, but it was decided after the read point.
                    Offer::Skipped if stamp.position > at.position => sink.changes_later(&row),
                    // All older versions are irrelevant, so seek to the next key.
                    Offer::Done if steps > seeks.step_limit => {
                        seeks.record_seek();
                        from = keys::past_row(table, &row);
                        continue 'search;
                    }
                    Offer::Skipped | Offer::Done => {}
                }
            }
            emit_row(&row, chain.take(), best.take(), sink)?;
            return Ok(());
        }
    }
}

/// Passes a key's visible row, if any, to the sink. Returns whether the sink is full.
#[inline]
fn emit_row(
    key: &[u8],
    chain: Option<Chain<'_>>,
    best: Option<Best<impl AsRef<[u8]>>>,
    sink: &mut impl Sink,
) -> Result<bool> {
    let Some(best) = best else { return Ok(false) };
    // The best version may be a delete, or a truncation may have removed it.
    if !chain.is_some_and(|chain| chain.has_row()) {
        return Ok(false);
    }
    let value = best.value.as_ref();
    sink.row(key, &best.stamp, &value[value.len() - best.row_bytes..])
}

impl<V: Read> RowReader for VersionReader<V> {
    fn rows(&self, from: Vec<u8>, below: &[u8], found: &mut ScanOutput) -> Result {
        self.each_row(from, below, found)
    }
}
