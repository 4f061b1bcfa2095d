//! The pages of all tablets and a transaction's own writes, merged in key order.

use crate::limits::{SCAN_PAGE_BYTES, SCAN_THREADS};
use crate::local::{LocalError, TableWrites};
use crate::record::{HybridTime, Key, PackedRow, PackedRows};
use crate::tablet::KeyRange;
use bytes::Bytes;
use futures::future::{BoxFuture, MaybeDone, maybe_done, ready};
use futures::{FutureExt, poll};
use std::ops::Bound;
use std::pin::Pin;
use std::sync::Arc;

type Page = BoxFuture<'static, Result<PackedRows, LocalError>>;

/// Reads the page that follows a key at the tablet of a place.
pub(super) type PageOf = Arc<dyn Fn(usize, Option<Key>) -> Page + Send + Sync>;

/// One tablet's rows, or the transaction's own.
struct Cursor {
    page_of: PageOf,
    place: usize,
    page: PackedRows,
    at: usize,
    next: Option<MaybeDone<Page>>,
}

impl Cursor {
    fn new(page_of: PageOf, place: usize) -> Self {
        let next = Some(maybe_done(page_of(place, None)));
        Self { page_of, place, page: PackedRows::default(), at: 0, next }
    }

    #[inline]
    fn row(&self) -> Option<PackedRow<'_>> {
        self.page.get(self.at)
    }

    /// Sends the next page on its way.
    async fn ask(&mut self) {
        if let Some(next) = &mut self.next {
            let _ = poll!(next);
        }
    }

    /// Waits for the next page; the one after it is read meanwhile if it `reads_ahead`. Whether there was one.
    async fn turn(&mut self, reads_ahead: bool) -> Result<bool, LocalError> {
        let Some(mut next) = self.next.take() else { return Ok(false) };
        (&mut next).await;
        (self.page, self.at) = (Pin::new(&mut next).take_output().transpose()?.unwrap_or_default(), 0);
        let after = self.page.last().filter(|_| self.page.more).map(|last| Key(Bytes::copy_from_slice(last.key)));
        self.next = after.map(|after| maybe_done((self.page_of)(self.place, Some(after))));
        if reads_ahead {
            self.ask().await;
        }
        Ok(!self.page.is_empty())
    }
}

pub struct RowScan {
    /// The transaction's own writes come first: of two equal keys theirs counts.
    cursors: Vec<Cursor>,
    has_own: bool,
    /// The cursors that have a row, the smallest key last. `None` before the first page.
    order: Option<Vec<usize>>,
    left: Option<usize>,
    is_ordered: bool,
}

impl RowScan {
    pub(super) fn new(
        pages: PageOf,
        tablets: usize,
        own: Option<(TableWrites, KeyRange)>,
        limit: Option<usize>,
    ) -> Self {
        let own: Option<PageOf> = own
            .map(|(writes, range)| Arc::new(move |_, after| ready(Ok(own_page(&writes, &range, after))).boxed()) as _);
        let has_own = own.is_some();
        let cursors = own.map(|own| Cursor::new(own, 0)).into_iter();
        let cursors = cursors.chain((0..tablets).map(|place| Cursor::new(Arc::clone(&pages), place))).collect();
        Self { cursors, has_own, order: None, left: limit, is_ordered: tablets > 1 }
    }

    /// For a reader who needs no order: it saves the merging.
    #[must_use]
    pub fn in_any_order(self) -> Self {
        Self { is_ordered: false, ..self }
    }

    /// The next rows, at least one; `None` once all were given.
    ///
    /// # Errors
    /// A tablet cannot serve the snapshot. What was given before is then a part of the rows only.
    pub async fn next(&mut self) -> Result<Option<PackedRows>, LocalError> {
        if self.is_ordered || self.has_own || self.left.is_some() {
            return self.merged().await.map(|page| Some(page).filter(|page| !page.is_empty()));
        }
        while !self.cursors.is_empty() {
            // The first few take turns, so that their tablets read side by side.
            let busy = self.cursors.len().min(SCAN_THREADS);
            self.cursors[..busy].rotate_left(1);
            for cursor in &mut self.cursors[..busy] {
                cursor.ask().await;
            }
            if self.cursors[0].turn(true).await? {
                return Ok(Some(std::mem::take(&mut self.cursors[0].page)));
            }
            self.cursors.remove(0);
        }
        Ok(None)
    }

    async fn merged(&mut self) -> Result<PackedRows, LocalError> {
        let mut order = match self.order.take() {
            Some(order) => order,
            None => self.first_pages().await?,
        };
        let mut page = PackedRows::default();
        // The transaction's own write that came last: a tablet's row of that key follows it at once.
        let mut replaced = Vec::new();
        while let Some(&smallest) = order.last() {
            let cursor = &mut self.cursors[smallest];
            let Some(row) = cursor.row() else { break };
            if row.key != replaced {
                if self.left == Some(0) || page.bytes() >= SCAN_PAGE_BYTES {
                    break;
                }
                if !row.row.is_empty() {
                    page.push(row);
                    self.left = self.left.map(|left| left - 1);
                }
                if self.has_own && smallest == 0 {
                    row.key.clone_into(&mut replaced);
                }
            }
            cursor.at += 1;
            order.pop();
            if cursor.row().is_some() || self.left != Some(0) && cursor.turn(self.left.is_none()).await? {
                self.enqueue(&mut order, smallest);
            }
        }
        self.order = Some(order);
        Ok(page)
    }

    async fn first_pages(&mut self) -> Result<Vec<usize>, LocalError> {
        let mut order = Vec::with_capacity(self.cursors.len());
        for cursor in &mut self.cursors {
            cursor.ask().await;
        }
        for place in 0..self.cursors.len() {
            if self.cursors[place].turn(self.left.is_none()).await? {
                self.enqueue(&mut order, place);
            }
        }
        Ok(order)
    }

    #[inline]
    fn enqueue(&self, order: &mut Vec<usize>, place: usize) {
        let rank = |place: usize| (self.cursors[place].row().map(|row| row.key), place);
        let own = rank(place);
        order.insert(order.partition_point(|other| rank(*other) > own), place);
    }
}

/// Deletes among them have no row.
fn own_page(writes: &TableWrites, range: &KeyRange, after: Option<Key>) -> PackedRows {
    let from = after.as_ref().map_or(Bound::Included(&range.from.0[..]), |after| Bound::Excluded(&after.0[..]));
    let is_inside = |key: &[u8]| range.below.as_ref().is_none_or(|below| key < &below.0[..]);
    let mut page = PackedRows::default();
    for (key, write) in writes.range::<[u8], _>((from, Bound::Unbounded)).take_while(|(key, _)| is_inside(key)) {
        page.push(PackedRow { key, row: write.shown().map_or(&[], |row| &row[..]), time: HybridTime::MAX });
        page.more = page.bytes() >= SCAN_PAGE_BYTES;
        if page.more {
            break;
        }
    }
    page
}
