//! The commit gate: what a transaction still lacks before it may be decided. This is the only place
//! that makes that check; the machine calls it before deciding, and `explain` calls it to report
//! why a transaction waits.

use super::counts::{Counts, Tally};
use super::{Branch, CommitState, CutEvent, StartPhase, Transaction};
use crate::coordinator::log::CommitOrder;
use crate::planted::{Bug, planted};
use crate::record::{BranchId, HybridTime, OpId, SourceTabletId, TransactionId};

/// What a transaction lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Missing {
    /// Its Commit record. The stream is one that is still sending writes, or else the one expected
    /// to carry the record, if known.
    Commit(Option<SourceTabletId>),
    /// An involved source tablet's Applying record (rule "gate").
    Applying(SourceTabletId),
    /// Nothing is offered to readers before the start fence is passed; the stream is one that has
    /// not passed it.
    StartFence(Option<SourceTabletId>),
    /// Proof that all branches have been seen. The stream is the one that has not advanced far
    /// enough, or `None` until a round is taken.
    Discovery(Option<SourceTabletId>),
    /// An earlier use of the same ID has not ended in this stream.
    GidInUse(SourceTabletId),
    /// It is beyond the consistent cut: something precedes it in this stream.
    Cut(SourceTabletId, Option<TransactionId>),
    /// An undecided transaction wrote one of its keys before it (`release = "atomic"`).
    EarlierWrite(TransactionId),
    /// It is a part of a marked transaction that lacks another part.
    Part,
    /// It is decided together with this other part.
    OtherPart(TransactionId),
    /// The outcome of its branch in this stream, which may belong to another transaction.
    Outcome(SourceTabletId),
    /// It is ambiguous, and so is decided together with the transactions that overlap it.
    Overlap,
}

impl Missing {
    /// Returns the stream that the transaction waits for, if known.
    #[must_use]
    pub fn stream(self) -> Option<SourceTabletId> {
        match self {
            Self::Applying(stream)
            | Self::GidInUse(stream)
            | Self::Cut(stream, _)
            | Self::Outcome(stream) => Some(stream),
            Self::Commit(stream) | Self::StartFence(stream) | Self::Discovery(stream) => stream,
            Self::EarlierWrite(_) | Self::Part | Self::OtherPart(_) | Self::Overlap => None,
        }
    }
}

/// Returns the position after this one.
fn next(at: OpId) -> OpId {
    OpId::new(at.term, at.index.saturating_add(1))
}

impl CommitState {
    /// Returns what the transaction lacks, or `None` if it may be decided.
    #[must_use]
    pub fn missing(&self, transaction: &Transaction) -> Option<Missing> {
        let other_part = || self.markers.other_parts(transaction.id).next().map(Missing::OtherPart);
        self.missing_except_decisions(transaction).or_else(|| match self.commit_order {
            CommitOrder::CommonClock => None,
            CommitOrder::Ordered => other_part().or_else(|| self.outside_cut(transaction)),
            CommitOrder::Atomic => {
                self.earlier_writer(transaction).map(Missing::EarlierWrite).or_else(other_part)
            }
        })
    }

    /// Returns what the transaction lacks, apart from decisions on the transactions that precede
    /// it, and on the other parts that its markers name.
    pub(crate) fn missing_except_decisions(&self, transaction: &Transaction) -> Option<Missing> {
        self.missing_records(transaction)
            .or_else(|| self.is_ambiguous(transaction).then_some(Missing::Overlap))
    }

    /// Returns what the transaction lacks, apart from decisions on any other transactions.
    pub(crate) fn missing_records(&self, transaction: &Transaction) -> Option<Missing> {
        // Without a Commit record, name the stream that is most likely to be awaited.
        let Some(commit) = &transaction.commit else {
            let incomplete =
                transaction.branches.iter().find(|b| !b.applying && !b.bystander).map(|b| b.stream);
            return Some(Missing::Commit(
                incomplete
                    .or(transaction.carrier())
                    .or(transaction.branches.first().map(|b| b.stream)),
            ));
        };

        // With a common clock, the Commit record lists the involved streams and their counts.
        if let Some(listed) = &commit.listed {
            let counts = Counts::of(self, transaction);
            let mut lacking =
                listed.iter().filter(|involved| counts.tally(involved, listed) != Tally::Match);
            if planted(Bug::GateIgnoresOneStream) {
                lacking.next();
            }
            return match lacking.next() {
                Some(involved) => Some(Missing::Applying(counts.awaited_stream(involved.stream))),
                None => self.missing_for_fill(transaction, commit.time),
            };
        }

        // PostgreSQL lists nothing. The known branches are all there are only once the start fence
        // is passed and discovery has finished.
        if matches!(self.start, StartPhase::Slots | StartPhase::Fenced(_)) {
            return Some(Missing::StartFence(self.fence_laggard()));
        }
        let mut is_discovered = commit.discovered;
        if planted(Bug::NoDiscovery) {
            is_discovered = true;
        }
        if !is_discovered {
            return Some(Missing::Discovery(self.discovery.laggard(|stream| self.head(stream))));
        }

        if let Some(branch) = transaction.branches.iter().find(|b| !b.applying) {
            return Some(Missing::Applying(branch.stream));
        }

        if let Some(branch) = self.unended_branch(transaction) {
            return Some(Missing::Outcome(branch.stream));
        }

        // A later use of a gid waits until the earlier uses have ended in every stream. For a
        // guessed one, `is_ambiguous` covers that.
        if transaction.guess.is_none()
            && let Some(earlier) = self.earlier_use(transaction)
        {
            let open = earlier.branches.iter().find(|b| !b.ended).map(|b| b.stream);
            return open.map(Missing::GidInUse);
        }

        let forced = self.guesses.forced.as_ref().map_or(0, |forced| forced.marked);
        self.markers.lacks_parts(transaction.id, forced).then_some(Missing::Part)
    }

    /// With a common clock and without a Created record, any stream may carry the Commit record. If
    /// that record is all that the transaction is known to lack, returns the stream that lags the
    /// most.
    pub(crate) fn commit_laggard(&self, transaction: &Transaction) -> Option<SourceTabletId> {
        let unannounced = self.commit_order == CommitOrder::CommonClock
            && transaction.commit.is_none()
            && transaction.branches.iter().all(|b| b.applying && !b.carrier);
        let streams = self.streams.iter().filter(|record| unannounced && !record.left);
        streams.min_by_key(|record| record.safe_time).map(|record| record.stream)
    }

    /// With a common clock, unchanged columns are filled in when a transaction is applied. So
    /// everything that committed earlier must be decided first, and the copy must be complete.
    fn missing_for_fill(&self, transaction: &Transaction, time: HybridTime) -> Option<Missing> {
        let stream = transaction.filling_stream()?;
        if let Some((_, first)) = self.undecided.first().filter(|(first, _)| *first < time) {
            return Some(Missing::Cut(stream, Some(*first)));
        }

        // A stream whose SafeTime is behind may still bring an earlier commit.
        let behind =
            self.streams.iter().find(|record| !record.left && record.safe_time < time.previous());
        let behind =
            behind.map(|record| record.stream).or(self.generation.is_joining().then_some(stream));
        behind.map(|stream| Missing::Cut(stream, None))
    }

    /// With `release = "ordered"`: returns why the cut cannot include the transaction yet. The cut
    /// must have passed all its PREPAREs, and have reached one of its commits.
    fn outside_cut(&self, transaction: &Transaction) -> Option<Missing> {
        let mut outside = transaction.branches.iter().find(|b| !b.inside_cut);
        if planted(Bug::CutWithoutPrepares) {
            outside = None;
        }
        if let Some(branch) = outside {
            return Some(self.cut_blocked_in(branch.stream));
        }
        if self.is_at_cut(transaction) {
            return None;
        }
        transaction.branches.iter().find(|b| b.ended).map(|b| self.cut_blocked_in(b.stream))
    }

    /// Returns the wait for the cut in this stream, with the commit at the front of its queue.
    fn cut_blocked_in(&self, stream: SourceTabletId) -> Missing {
        let first =
            self.stream(stream).and_then(|record| record.cut_queue.front()).and_then(|event| {
                match event {
                    CutEvent::Commit { transaction } => Some(*transaction),
                    CutEvent::Prepare { .. } => None,
                }
            });
        Missing::Cut(stream, first)
    }

    /// With `release = "atomic"`: returns an undecided transaction that wrote one of this
    /// transaction's keys first.
    pub(super) fn earlier_writer(&self, transaction: &Transaction) -> Option<TransactionId> {
        if planted(Bug::WritersReordered) {
            return None;
        }
        let first = |branch: &Branch| {
            branch.after().iter().find_map(|after| self.writers(*after, branch).next())
        };
        transaction.branches.iter().find_map(first)
    }

    /// Returns the undecided transactions that a branch waits for because of one entry of its
    /// [`Branch::after`], in stream order.
    pub(crate) fn writers(
        &self,
        after: BranchId,
        branch: &Branch,
    ) -> impl DoubleEndedIterator<Item = TransactionId> {
        // `after` names either one branch, or all of the stream's branches before this one.
        let every = after == BranchId::every_earlier(branch.stream);
        let end =
            if every { branch.id() } else { BranchId { opened: next(after.opened), ..after } };
        self.by_branch
            .range(after..end)
            .filter(|(other, id)| self.precedes(**id, **other, branch))
            .map(|(_, id)| *id)
    }

    /// Whether the branch `earlier`, of transaction `id`, must be decided before `branch`.
    ///
    /// Row locks block other writers until a branch ends. So if `earlier` had not ended when
    /// `branch` opened, the two wrote different keys, whatever the tablets reported. Waiting for it
    /// could deadlock the two transactions.
    fn precedes(&self, id: TransactionId, earlier: BranchId, branch: &Branch) -> bool {
        // Here `inside_cut` means that the branch was prepared before the slot existed. It has held
        // its locks since then, so nothing in the stream precedes it.
        if branch.inside_cut {
            return false;
        }

        // A transaction does not wait for its own branches.
        let found =
            self.transactions.get(id).filter(|t| t.branch(branch.stream, branch.opened).is_none());
        let earlier = found.and_then(|t| t.branch(earlier.stream, earlier.opened));
        earlier.is_some_and(|earlier| earlier.ended && earlier.last_position < branch.opened)
    }

    fn fence_laggard(&self) -> Option<SourceTabletId> {
        match &self.start {
            StartPhase::Slots => {
                self.streams.iter().find(|r| !r.left && r.slot.is_none()).map(|r| r.stream)
            }
            StartPhase::Fenced(fence) => fence.laggard(self),
            StartPhase::FirstCut { .. } | StartPhase::Complete => None,
        }
    }
}
