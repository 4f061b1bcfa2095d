//! The later uses of one ID, oldest first. A backlog may contain a million of them, so handling a
//! record must not scan them all.
//!
//! An application may reuse a gid as soon as its transaction has ended. Each such transaction is a
//! *use* of the ID, and `uses` has the rules that tell them apart. The first use is found directly
//! in `Transactions`, and the others are listed here. *Bookmarks* remember how much of the list a
//! search can skip.

use super::{Transaction, Transactions};
use crate::record::{BranchId, OpId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::hash::{Hash, Hasher};

/// Debug builds check the bookmarks of lists up to this length. Each check scans the list, which
/// would take quadratic time in a backlog.
const CHECKED_USES_MAX: usize = 64;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct LaterUses {
    ids: VecDeque<TransactionId>,
    #[serde(skip)]
    bookmarks: Bookmarks,
}

/// Starting points for searches. They do not affect the results, so they are not part of the state.
#[derive(Clone, Default)]
struct Bookmarks {
    /// The number of leading uses that have ended in every stream.
    ended: usize,
    /// For each stream, the number of leading uses that accept no branch from it.
    closed: BTreeMap<SourceTabletId, usize>,
    /// Where to look for each stream's latest branch.
    last_opened: BTreeMap<SourceTabletId, LastOpened>,
    /// The most recently created use, which has the highest incarnation.
    newest: Option<TransactionId>,
}

/// A bookmark for the branch that a stream opened last.
#[derive(Clone, Copy)]
struct LastOpened {
    /// No branch of the stream opened after this position, in any of the uses.
    position: OpId,
    /// The use that last got a branch from the stream. It is only a hint, and must be verified.
    likely_use: TransactionId,
}

impl LaterUses {
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = TransactionId> {
        self.ids.iter().copied()
    }

    fn is_long(&self) -> bool {
        self.ids.len() > CHECKED_USES_MAX
    }

    /// Returns the index of a use. The list is sorted, except for uses that were split off.
    fn index_of(&self, id: TransactionId) -> Option<usize> {
        self.ids.binary_search(&id).ok().or_else(|| self.iter().position(|other| other == id))
    }

    /// Returns the index after a use, or 0 if it is not in the list.
    fn index_after(&self, id: Option<TransactionId>) -> usize {
        id.and_then(|id| self.index_of(id)).map_or(0, |index| index + 1)
    }

    /// Adds a use directly after another, or at the front if that is not one of the later uses.
    pub(super) fn insert(&mut self, id: TransactionId, after: Option<TransactionId>) {
        let index = self.index_after(after);
        // The bookmarks count leading uses, so they stay valid only if the use is appended.
        if index < self.ids.len() {
            self.drop_bookmarks();
        }
        self.ids.insert(index, id);
        self.bookmarks.newest = Some(id);
    }

    pub(super) fn remove(&mut self, id: TransactionId) {
        let Some(index) = self.index_of(id) else { return };
        self.ids.remove(index);
        for count in self.bookmarks.closed.values_mut().chain([&mut self.bookmarks.ended]) {
            if index < *count {
                *count -= 1;
            }
        }
    }

    /// Forgets the bookmarks. It must be called when branches move between uses.
    pub(super) fn drop_bookmarks(&mut self) {
        self.bookmarks = Bookmarks::default();
    }

    /// Returns the use with the highest incarnation. It need not be the last in the list.
    pub(super) fn newest<'t>(&self, all: &'t Transactions) -> Option<&'t Transaction> {
        self.bookmarks.newest.and_then(|id| all.get(id)).or_else(|| all.get(self.iter().max()?))
    }

    /// Returns the use that contains a branch. No scan is needed for a new branch, or for the
    /// stream's latest one.
    pub(super) fn find_by_branch(
        &self,
        all: &Transactions,
        BranchId { stream, opened }: BranchId,
    ) -> Option<TransactionId> {
        let has_branch =
            |id: &TransactionId| all.get(*id).is_some_and(|t| t.branch(stream, opened).is_some());
        let found = match self.bookmarks.last_opened.get(&stream) {
            Some(last) if last.position < opened => None,
            Some(last) if has_branch(&last.likely_use) => Some(last.likely_use),
            _ => return self.iter().rfind(has_branch),
        };
        debug_assert!(self.is_long() || found == self.iter().rfind(has_branch));
        found
    }

    /// Updates the bookmarks before this use gets a new branch.
    pub(super) fn record_branch(
        &mut self,
        all: &Transactions,
        id: TransactionId,
        BranchId { stream, opened }: BranchId,
    ) {
        let Some(index) = self.index_of(id) else { return };
        // The new branch has not ended, so the leading ended uses stop before this one.
        self.bookmarks.ended = self.bookmarks.ended.min(index);

        let previous = match self.bookmarks.last_opened.get(&stream) {
            Some(last) => Some(last.position),
            // Bookmarks are not stored, and may be dropped, so there may be branches all the same.
            None => self.scan_last_opened(all, stream),
        };
        let position = previous.map_or(opened, |previous| previous.max(opened));
        self.bookmarks.last_opened.insert(stream, LastOpened { position, likely_use: id });
    }

    /// Scans all uses for the latest position at which a branch of the stream opened.
    fn scan_last_opened(&self, all: &Transactions, stream: SourceTabletId) -> Option<OpId> {
        let transactions = self.iter().filter_map(|id| all.get(id));
        let branches = transactions.flat_map(|transaction| &transaction.branches);
        branches.filter(|branch| branch.stream == stream).map(|branch| branch.opened).max()
    }

    /// Returns the uses after `after`, skipping the leading ones that are permanently closed to the
    /// stream.
    pub(super) fn open_to(
        &mut self,
        stream: SourceTabletId,
        after: Option<TransactionId>,
        is_closed: impl Fn(&TransactionId) -> bool,
    ) -> impl Iterator<Item = TransactionId> {
        let from = self.index_after(after);
        let is_long = self.is_long();
        let closed = self.bookmarks.closed.entry(stream).or_default();
        debug_assert!(is_long || self.ids.range(..*closed).all(&is_closed));
        *closed += self.ids.range(*closed..).copied().take_while(is_closed).count();
        self.ids.range(from.max(*closed)..).copied()
    }

    /// Advances the bookmark past the leading uses that have ended in every stream.
    pub(super) fn skip_ended(&mut self, all: &Transactions) {
        let rest = self.ids.range(self.bookmarks.ended..);
        self.bookmarks.ended += rest.take_while(|id| unended(all, **id).is_none()).count();
    }

    /// Returns the oldest use before this one that has not ended in every stream.
    pub(super) fn unended_before<'t>(
        &self,
        all: &'t Transactions,
        id: TransactionId,
    ) -> Option<&'t Transaction> {
        let from = self.bookmarks.ended;
        let to = self.index_of(id).unwrap_or(self.ids.len());
        debug_assert!(
            self.is_long() || self.ids.range(..from).all(|id| unended(all, *id).is_none())
        );
        self.ids.range(from.min(to)..to).find_map(|id| unended(all, *id))
    }
}

/// Returns a transaction if one of its branches has not ended.
pub(super) fn unended(all: &Transactions, id: TransactionId) -> Option<&Transaction> {
    all.get(id).filter(|found| found.branches.iter().any(|branch| !branch.ended))
}

impl PartialEq for LaterUses {
    fn eq(&self, other: &Self) -> bool {
        self.ids == other.ids
    }
}

impl Hash for LaterUses {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.ids.hash(state);
    }
}

impl fmt::Debug for LaterUses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ids.fmt(f)
    }
}
