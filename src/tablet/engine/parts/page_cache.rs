//! Pages that scans have read, kept for the next scan. The store takes ten times as long for a row, and longer the more versions it has.
//!
//! A page holds the rows of a range of keys at a read point, and knows the keys that may show something else at a later one: those
//! that had a version above it, and those that were written since. A later reader asks the store for these alone. Where they are
//! many, or a truncation or switch has come, the page is read anew.
//!
//! No write is missed. A reader claims its range *before* it takes its view of the store, and a writer names its keys *after* it has
//! written them, before the tablet says that it has heard them.

use crate::coordinator::ReadPoint;
use crate::limits::{PAGE_CACHE_IDLE_LOOKS, SCAN_PAGE_BYTES};
use crate::mvcc::Truncations;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, PackedRows, SourceTabletId, TableId};
use crate::tablet::Result;
use crate::tablet::keys::{self, VersionKey};
use byteview::ByteView;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

/// A search for one key costs as much as a scan of so many.
const ROWS_FOR_A_SEARCH: usize = 32;
/// Changed keys that a page of any size puts up with, and one that is being read.
const CHANGED_MAX: (usize, usize) = (8, 4_096);
/// What a page takes of the memory beside its rows.
const PAGE_OVERHEAD_BYTES: usize = 1 << 10;

/// Reads one table at one read point, in one view of the store.
pub(crate) trait RowReader {
    /// Adds the rows whose versions lie within these bounds, until `found` is full.
    fn rows(&self, from: Vec<u8>, below: &[u8], found: &mut Found) -> Result;
}

pub(crate) struct Found {
    pub(crate) rows: PackedRows,
    pub(crate) max_rows: usize,
    pub(crate) max_bytes: usize,
    /// The keys that have a version above the read point.
    pub(crate) changed: ChangedKeys,
}

impl Found {
    pub(crate) fn up_to(max_bytes: usize) -> Self {
        Self { rows: PackedRows::default(), max_rows: usize::MAX, max_bytes, changed: ChangedKeys::default() }
    }

    #[inline]
    pub(crate) fn is_full(&mut self) -> bool {
        self.rows.more = self.rows.len() >= self.max_rows || self.rows.bytes() >= self.max_bytes;
        self.rows.more
    }
}

#[derive(Default)]
pub(crate) struct ChangedKeys {
    keys: BTreeSet<ByteView>,
    /// There are more than these.
    are_too_many: bool,
}

impl ChangedKeys {
    pub(crate) fn add(&mut self, key: &[u8]) {
        self.are_too_many |= self.keys.len() >= CHANGED_MAX.1;
        if !self.are_too_many && !self.keys.contains(key) {
            self.keys.insert(key.into());
        }
    }

    fn are_few_for(&self, rows: &PackedRows) -> bool {
        !self.are_too_many && self.keys.len() <= CHANGED_MAX.0.max(rows.len() / ROWS_FOR_A_SEARCH)
    }
}

/// What a scan reads.
pub(crate) struct Scan {
    pub(crate) table: TableId,
    pub(crate) at: ReadPoint,
    /// A page is kept only where the read point sees all of the table's.
    pub(crate) truncations: Arc<Truncations>,
}

/// The keys of a table above one, which is empty for all; up to another, or to the end.
#[derive(Clone)]
struct Range {
    after: ByteView,
    through: Option<ByteView>,
}

impl Range {
    fn versions(&self, table: TableId) -> (Vec<u8>, Vec<u8>) {
        let (first, end) = keys::table_versions(table);
        let from = if self.after.is_empty() { first } else { keys::past_row(table, &self.after) };
        (from, self.through.as_ref().map_or(end, |through| keys::past_row(table, through)))
    }
}

struct Page {
    through: Option<ByteView>,
    /// `None` while a reader has claimed it.
    held: Option<Held>,
    changed: ChangedKeys,
}

struct Held {
    rows: Arc<PackedRows>,
    at: ReadPoint,
    truncations: Arc<Truncations>,
    /// When it was read last.
    look: u64,
}

impl Held {
    fn is_before(&self, scan: &Scan) -> bool {
        self.at.position <= scan.at.position && self.at.time <= scan.at.time
    }

    fn has_truncations_of(&self, scan: &Scan) -> bool {
        Arc::ptr_eq(&self.truncations, &scan.truncations)
    }

    fn bytes(&self) -> usize {
        PAGE_OVERHEAD_BYTES + self.rows.memory()
    }
}

/// A range that one reader reads, and its page unless it is new.
struct Claim {
    range: Range,
    before: Option<(Held, ChangedKeys)>,
}

/// What the reader makes of it.
struct Renewed {
    held: Held,
    through: Option<ByteView>,
    changed: ChangedKeys,
}

#[derive(Default)]
struct Pages {
    /// By the key that each follows. They do not overlap.
    tables: BTreeMap<TableId, BTreeMap<ByteView, Page>>,
    bytes: usize,
    looks: u64,
}

pub(crate) struct PageCache {
    pages: Mutex<Pages>,
    most_bytes: usize,
}

/// The keys of a write, as far as their tables were scanned when it began.
pub(crate) struct Written {
    tables: Vec<TableId>,
    keys: Vec<(TableId, ByteView)>,
}

impl PageCache {
    pub(crate) fn new(most_bytes: usize) -> Self {
        Self { pages: Mutex::default(), most_bytes }
    }

    /// The next rows after a key. `open` takes a view of the store.
    pub(crate) fn read<R: RowReader>(
        &self,
        scan: &Scan,
        after: &[u8],
        max_bytes: usize,
        open: impl Fn() -> Result<R>,
    ) -> Result<PackedRows> {
        let mut after = ByteView::from(after);
        loop {
            let Some(claim) = self.pages.lock().claim(scan, &after) else {
                return Ok(read_range(&open()?, scan.table, &Range { after, through: None }, max_bytes)?.rows);
            };
            let start = claim.range.after.clone();
            let renewed = open().and_then(|reader| renew(&reader, scan, claim, max_bytes));
            let page = self.pages.lock().give_back(scan.table, &start, renewed, self.most_bytes);
            let (rows, through) = page?;
            let mut rows = PackedRows::following(rows, &after, max_bytes);
            match through {
                Some(through) if rows.is_empty() => after = through,
                through => {
                    rows.more |= through.is_some();
                    return Ok(rows);
                }
            }
        }
    }

    /// The row of one key, if a page can say that it has this one or none. It does not block.
    pub(crate) fn row(&self, scan: &Scan, key: &[u8]) -> Option<PackedRows> {
        let (pages, key) = (self.pages.try_lock()?, ByteView::from(key));
        let (_, page) = pages.tables.get(&scan.table)?.range::<ByteView, _>(..&key).next_back()?;
        let held = page.held.as_ref().filter(|held| held.is_before(scan) && held.has_truncations_of(scan))?;
        let is_unchanged = !page.changed.are_too_many && !page.changed.keys.contains(&key);
        (is_unchanged && page.through.as_ref().is_none_or(|last| key <= *last)).then(|| {
            let mut found = PackedRows::default();
            held.rows.find(&key).into_iter().for_each(|row| found.push(row));
            found
        })
    }

    /// Versions are about to be written or deleted; tell [`Self::written`] once they are.
    pub(crate) fn writing<'a>(&self, versions: impl Iterator<Item = &'a [u8]>) -> Written {
        let tables: Vec<_> = self.pages.lock().tables.keys().copied().collect();
        let versions = versions.take_while(|_| !tables.is_empty()).filter_map(VersionKey::parse);
        let scanned = versions.filter(|version| tables.binary_search(&version.table).is_ok());
        Written { keys: scanned.map(|version| (version.table, version.row.into())).collect(), tables }
    }

    pub(crate) fn written(&self, written: &Written) {
        let Pages { tables, bytes, .. } = &mut *self.pages.lock();
        for (_, pages) in tables.iter_mut().filter(|(table, _)| written.tables.binary_search(table).is_err()) {
            pages.values_mut().for_each(|page| page.changed.are_too_many = true);
        }
        for (table, key) in written.keys.iter().filter(|_| !planted(Bug::PageMissesWrite)) {
            let Some(pages) = tables.get_mut(table) else { continue };
            let Some((after, page)) = pages.range_mut::<ByteView, _>(..key).next_back() else { continue };
            if page.through.as_ref().is_none_or(|through| key <= through) {
                page.changed.add(key);
            }
            if let Some(held) = page.held.as_ref().filter(|held| !page.changed.are_few_for(&held.rows)) {
                *bytes -= held.bytes();
                let after = after.clone();
                pages.remove(&after);
            }
        }
    }

    /// About [`crate::limits::TIDY_LOOK_EVERY`] has passed.
    pub(crate) fn look(&self) {
        let mut pages = self.pages.lock();
        pages.looks += 1;
        // Where room is scarce, what is scanned now goes before what was.
        let is_full = pages.bytes + 2 * SCAN_PAGE_BYTES > self.most_bytes;
        pages.drop_idle(if is_full { PAGE_CACHE_IDLE_LOOKS.0 } else { PAGE_CACHE_IDLE_LOOKS.1 });
    }
}

impl Pages {
    /// `None` where another reader has the range, or a later one had.
    fn claim(&mut self, scan: &Scan, after: &ByteView) -> Option<Claim> {
        let pages = self.tables.entry(scan.table).or_default();
        let covering = pages.range_mut::<ByteView, _>((Unbounded, Included(after))).next_back();
        if let Some((start, page)) = covering.filter(|(_, page)| page.through.as_ref().is_none_or(|last| after < last))
        {
            let held = page.held.take_if(|held| held.is_before(scan))?;
            self.bytes -= held.bytes();
            let changed = std::mem::take(&mut page.changed);
            let is_good = held.has_truncations_of(scan)
                && changed.are_few_for(&held.rows)
                && held.rows.bytes() <= 2 * SCAN_PAGE_BYTES;
            if is_good {
                let range = Range { after: start.clone(), through: page.through.clone() };
                return Some(Claim { range, before: Some((held, changed)) });
            }
            let start = start.clone();
            pages.remove(&start);
        }
        let through = pages.range::<ByteView, _>((Excluded(after), Unbounded)).next().map(|(next, _)| next.clone());
        pages.insert(after.clone(), Page { through: through.clone(), held: None, changed: ChangedKeys::default() });
        Some(Claim { range: Range { after: after.clone(), through }, before: None })
    }

    /// Ends a claim, and keeps the page if it is worth it. Answers its rows and its last key.
    fn give_back(
        &mut self,
        table: TableId,
        start: &ByteView,
        renewed: Result<Renewed>,
        most_bytes: usize,
    ) -> Result<(Arc<PackedRows>, Option<ByteView>)> {
        let pages = self.tables.entry(table).or_default();
        let meanwhile = pages.remove(start).map(|claimed| claimed.changed).unwrap_or_default();
        let Renewed { held, through, mut changed } = renewed?;
        changed.are_too_many |= meanwhile.are_too_many;
        changed.keys.extend(meanwhile.keys);
        changed.keys.retain(|key| through.as_ref().is_none_or(|through| key <= through));
        let answer = (Arc::clone(&held.rows), through.clone());
        if changed.are_few_for(&held.rows) && self.bytes + held.bytes() <= most_bytes {
            self.bytes += held.bytes();
            pages.insert(start.clone(), Page { through, held: Some(Held { look: self.looks, ..held }), changed });
        }
        Ok(answer)
    }

    fn drop_idle(&mut self, looks: u64) {
        let is_idle = |held: &&Held| held.look + looks < self.looks;
        self.tables.retain(|_, pages| {
            pages.retain(|_, page| page.held.as_ref().filter(is_idle).map(|idle| self.bytes -= idle.bytes()).is_none());
            !pages.is_empty()
        });
    }
}

fn read_range(reader: &impl RowReader, table: TableId, range: &Range, max_bytes: usize) -> Result<Found> {
    let ((from, below), mut found) = (range.versions(table), Found::up_to(max_bytes));
    reader.rows(from, &below, &mut found).map(|()| found)
}

/// The claimed page at the scan's read point.
fn renew(reader: &impl RowReader, scan: &Scan, claim: Claim, max_bytes: usize) -> Result<Renewed> {
    let Claim { range, before } = claim;
    let Found { mut rows, changed, .. } = match before {
        Some((held, changed)) if changed.keys.is_empty() => {
            return Ok(Renewed { held, through: range.through, changed });
        }
        Some((held, changed)) => patched(reader, scan.table, &held.rows, &changed)?,
        None => read_range(reader, scan.table, &range, max_bytes)?,
    };
    let through = rows.last().filter(|_| rows.more).map(|last| last.key.into()).or(range.through);
    rows.more = false;
    rows.shrink_to_fit();
    let held = Held { rows: Arc::new(rows), at: scan.at, truncations: Arc::clone(&scan.truncations), look: 0 };
    Ok(Renewed { held, through, changed })
}

fn patched(reader: &impl RowReader, table: TableId, before: &PackedRows, changed: &ChangedKeys) -> Result<Found> {
    let (mut found, mut before) = (Found::up_to(usize::MAX), before.iter().peekable());
    for key in &changed.keys {
        while let Some(row) = before.next_if(|row| row.key < &key[..]) {
            found.rows.push(row);
        }
        before.next_if(|row| row.key == &key[..]);
        let newest = keys::version(table, key, HybridTime::MAX, SourceTabletId(0));
        reader.rows(newest, &keys::past_row(table, key), &mut found)?;
    }
    before.for_each(|row| found.rows.push(row));
    Ok(found)
}

#[cfg(test)]
mod tests;
