//! Merges the pages of all tablets and a transaction's own writes in key order.
//!
//! `LocalTransaction::scan` creates a `RowScan`, which has one cursor for each of these inputs. An
//! own write replaces the stored row with the same key, and an own delete hides it. If no merge is
//! needed, the tablets' pages are passed on as they are.

use bytes::Bytes;
use futures::future::{BoxFuture, MaybeDone, maybe_done, ready};
use futures::{FutureExt, poll};
use std::ops::Bound;
use std::pin::Pin;
use std::sync::Arc;
use untorn_api::limits::{SCAN_PAGE_BYTES, SCAN_THREADS};
use untorn_api::tablet::KeyRange;
use untorn_core::local::{LocalError, TableWrites};
use untorn_core::record::{HybridTime, Key, PackedRow, PackedRows};

/// A pending read of one page.
type Page = BoxFuture<'static, Result<PackedRows, LocalError>>;

/// Reads the page after a key from the tablet at an index.
pub(super) type PageReader = Arc<dyn Fn(usize, Option<Key>) -> Page + Send + Sync>;

/// A cursor over one tablet's rows, or over the transaction's own writes.
struct Cursor {
    read_page: PageReader,
    /// The index of the tablet.
    index: usize,
    page: PackedRows,
    /// The index of the current row in `page`.
    at: usize,
    /// The request for the next page, unless `page` is the last one.
    next: Option<MaybeDone<Page>>,
}

impl Cursor {
    fn new(read_page: PageReader, index: usize) -> Self {
        let next = Some(maybe_done(read_page(index, None)));
        Self { read_page, index, page: PackedRows::default(), at: 0, next }
    }

    #[inline]
    fn row(&self) -> Option<PackedRow<'_>> {
        self.page.get(self.at)
    }

    /// Starts the request for the next page.
    async fn prefetch(&mut self) {
        if let Some(next) = &mut self.next {
            // A future does nothing until it is polled. `MaybeDone` keeps an early result.
            let _ = poll!(next);
        }
    }

    /// Waits for the next page, and returns whether there was one. With `reads_ahead`, also
    /// requests the page after it.
    async fn next_page(&mut self, reads_ahead: bool) -> Result<bool, LocalError> {
        let Some(mut next) = self.next.take() else { return Ok(false) };
        (&mut next).await;
        self.page = Pin::new(&mut next).take_output().transpose()?.unwrap_or_default();
        self.at = 0;

        if self.page.more
            && let Some(last) = self.page.last()
        {
            let after = Key(Bytes::copy_from_slice(last.key));
            self.next = Some(maybe_done((self.read_page)(self.index, Some(after))));
        }
        if reads_ahead {
            self.prefetch().await;
        }
        Ok(!self.page.is_empty())
    }
}

/// A scan of a table in a local transaction.
pub struct RowScan {
    /// The cursor over the transaction's own writes comes first, so it wins when two keys are
    /// equal.
    cursors: Vec<Cursor>,
    /// Whether `cursors[0]` reads the transaction's own writes.
    has_own: bool,
    /// The indexes of the cursors that have a row, by descending key, so that the next row's cursor
    /// can be popped. `None` before the first page.
    order: Option<Vec<usize>>,
    /// How many more rows may be returned; `None` without a limit.
    remaining: Option<usize>,
    /// Whether several tablets' rows must be merged in key order.
    is_ordered: bool,
}

impl RowScan {
    /// Creates a scan of this many tablets. `own` has the transaction's writes to the table, if
    /// any, and the range of them to include.
    pub(super) fn new(
        pages: PageReader,
        tablets: usize,
        own: Option<(TableWrites, KeyRange)>,
        limit: Option<usize>,
    ) -> Self {
        let has_own = own.is_some();
        let mut cursors = Vec::with_capacity(tablets + 1);
        if let Some((writes, range)) = own {
            let own_pages: PageReader =
                Arc::new(move |_, after| ready(Ok(own_page(&writes, &range, after))).boxed());
            cursors.push(Cursor::new(own_pages, 0));
        }
        for index in 0..tablets {
            cursors.push(Cursor::new(Arc::clone(&pages), index));
        }
        Self { cursors, has_own, order: None, remaining: limit, is_ordered: tablets > 1 }
    }

    /// Skips the merge, for a reader that does not need key order.
    #[must_use]
    pub fn in_any_order(self) -> Self {
        Self { is_ordered: false, ..self }
    }

    /// Returns the next rows, at least one, or `None` at the end.
    ///
    /// # Errors
    /// A tablet cannot serve the snapshot. The rows returned so far are then incomplete.
    pub async fn next(&mut self) -> Result<Option<PackedRows>, LocalError> {
        // Only the merge applies the transaction's own writes and the limit.
        if self.is_ordered || self.has_own || self.remaining.is_some() {
            let page = self.merged().await?;
            return Ok(if page.is_empty() { None } else { Some(page) });
        }

        while !self.cursors.is_empty() {
            // Rotate through the first few cursors, so that their tablets read in parallel.
            let busy = self.cursors.len().min(SCAN_THREADS);
            self.cursors[..busy].rotate_left(1);
            for cursor in &mut self.cursors[..busy] {
                cursor.prefetch().await;
            }
            if self.cursors[0].next_page(true).await? {
                return Ok(Some(std::mem::take(&mut self.cursors[0].page)));
            }
            self.cursors.remove(0);
        }
        Ok(None)
    }

    /// Returns the next page in key order. It is empty at the end.
    async fn merged(&mut self) -> Result<PackedRows, LocalError> {
        let mut order = match self.order.take() {
            Some(order) => order,
            None => self.first_pages().await?,
        };
        let mut page = PackedRows::default();

        // The key of the last own write that the merge has passed. A tablet's row with the same key
        // comes next, and is skipped.
        let mut replaced = Vec::new();
        while let Some(&smallest) = order.last() {
            let cursor = &mut self.cursors[smallest];
            let Some(row) = cursor.row() else { break };
            if row.key != replaced {
                // The page may end only here, and never before a replaced row, because the next
                // call starts with an empty `replaced`.
                if self.remaining == Some(0) || page.bytes() >= SCAN_PAGE_BYTES {
                    break;
                }

                // An empty row is a delete.
                if !row.row.is_empty() {
                    page.push(row);
                    self.remaining = self.remaining.map(|remaining| remaining - 1);
                }
                if self.has_own && smallest == 0 {
                    row.key.clone_into(&mut replaced);
                }
            }

            // Advance the cursor, and reinsert it under its next key.
            cursor.at += 1;
            order.pop();
            let mut has_row = cursor.row().is_some();
            if !has_row && self.remaining != Some(0) {
                // A scan with a limit may never need the page after the next.
                let reads_ahead = self.remaining.is_none();
                has_row = cursor.next_page(reads_ahead).await?;
            }

            if has_row {
                self.enqueue(&mut order, smallest);
            }
        }
        self.order = Some(order);
        Ok(page)
    }

    /// Reads every cursor's first page concurrently, and returns the initial `order`.
    async fn first_pages(&mut self) -> Result<Vec<usize>, LocalError> {
        let mut order = Vec::with_capacity(self.cursors.len());
        for cursor in &mut self.cursors {
            cursor.prefetch().await;
        }
        for index in 0..self.cursors.len() {
            if self.cursors[index].next_page(self.remaining.is_none()).await? {
                self.enqueue(&mut order, index);
            }
        }
        Ok(order)
    }

    /// Inserts a cursor into `order` according to its current key.
    #[inline]
    fn enqueue(&self, order: &mut Vec<usize>, index: usize) {
        // Among equal keys the lowest index is taken first, which is that of the own writes.
        let rank = |index: usize| (self.cursors[index].row().map(|row| row.key), index);
        let own = rank(index);
        order.insert(order.partition_point(|other| rank(*other) > own), index);
    }
}

/// Returns a page of the transaction's own writes. A delete has an empty row.
fn own_page(writes: &TableWrites, range: &KeyRange, after: Option<Key>) -> PackedRows {
    let from = match &after {
        Some(after) => Bound::Excluded(&after.0[..]),
        None => Bound::Included(&range.from.0[..]),
    };
    let is_inside = |key: &[u8]| range.below.as_ref().is_none_or(|below| key < &below.0[..]);
    let mut page = PackedRows::default();
    for (key, write) in
        writes.range::<[u8], _>((from, Bound::Unbounded)).take_while(|(key, _)| is_inside(key))
    {
        page.push(PackedRow {
            key,
            row: write.visible_row().map_or(&[], |row| &row[..]),
            time: HybridTime::MAX,
        });
        page.more = page.bytes() >= SCAN_PAGE_BYTES;
        if page.more {
            break;
        }
    }
    page
}
