//! Determines which transaction a branch belongs to, when a source may reuse an ID.
//!
//! With a common clock the source provides the incarnation itself. A PostgreSQL gid may be reused
//! as soon as it is resolved, and nothing in a stream says which use a PREPARE belongs to. Two
//! rules make a guess, and `guesses` keeps a wrong one from doing harm:
//!
//! - **Ended.** A transaction that is decided, has all its branches, or has an ended branch in this
//!   stream, accepts no further branch: the PREPARE belongs to a later use. Among the uses that
//!   accept it, it belongs to the oldest, because streams lag.
//! - **Rolled back.** A branch that is rolled back leaves its transaction. If the others roll back
//!   too, each ends and is discarded; if one commits, the rolled-back branch belonged to another
//!   use. So if a stream is still joining, and the decision therefore did not wait for its branches
//!   to end, the decision excludes that stream's open branches.
//!
//! The entries of untorn 0.5 and earlier were written under a third rule, **prepared later**: a
//! branch that was prepared after a commit, according to the servers' clocks, belongs to a later
//! use. Their decisions name the resulting records, so a replay must apply it. In later entries it
//! has no effect ([`crate::coordinator::CLOCKS_UNRELATED`]).

use super::later_uses::unended;
use super::{Branch, CommitRecord, CommitState, CutEvent, Joining, Transaction};
use crate::record::{
    BranchId, HybridTime, OpId, SourceTabletId, SourceTransactionId, TransactionId,
};

impl CommitState {
    /// Returns the first use of an ID, unless it has been evicted.
    fn first_use(&self, source: &SourceTransactionId) -> Option<TransactionId> {
        self.transactions.find(&SourceTransactionId { id: source.id.clone(), incarnation: 0 })
    }

    /// Returns the transaction with exactly this ID and incarnation, creating it if it is unknown
    /// (common clock).
    pub(super) fn find_or_create(&mut self, source: &SourceTransactionId) -> TransactionId {
        let found = self.transactions.find(source);
        found.unwrap_or_else(|| self.transactions.create(source.clone(), self.time))
    }

    /// Returns the transaction that contains this branch.
    pub(crate) fn find_by_branch(
        &self,
        source: &SourceTransactionId,
        stream: SourceTabletId,
        opened: OpId,
    ) -> Option<TransactionId> {
        let has_branch = |id: &TransactionId| {
            self.transactions.get(*id).is_some_and(|t| t.branch(stream, opened).is_some())
        };
        let later = self.reused.get(&source.id);
        let later = later.and_then(|later| {
            later.find_by_branch(&self.transactions, BranchId { stream, opened })
        });
        later.or_else(|| self.first_use(source).filter(has_branch))
    }

    /// Returns the transaction that a new branch belongs to, creating it if this is a new use of
    /// its ID. If `after` is given, only the uses after that one are considered.
    ///
    /// Chooses the oldest use that accepts the branch, because a lagging stream may deliver a
    /// branch of one use after later uses have started and finished.
    pub(super) fn assign_branch(
        &mut self,
        source: &SourceTransactionId,
        branch: BranchId,
        prepared_at: HybridTime,
        after: Option<TransactionId>,
    ) -> TransactionId {
        let all = &self.transactions;
        let skew_micros = self.clock_skew_micros;
        let first = self.first_use(source);
        let accepts_at =
            |id, at| all.get(id).is_some_and(|t| accepts_branch(t, branch.stream, at, skew_micros));
        let accepts = |id: &TransactionId| accepts_at(*id, prepared_at);
        let later = self.reused.get_mut(&source.id);
        let last = later.as_ref().and_then(|later| later.iter().next_back());

        // A use that refuses even the earliest PREPARE time refuses every branch of this stream, so
        // later searches can skip it.
        let is_closed = |id: &TransactionId| !accepts_at(*id, HybridTime::MIN);

        let mut found = None;
        if after.is_none() {
            found = first.filter(accepts);
        }

        if found.is_none()
            && let Some(later) = later
        {
            found = later.open_to(branch.stream, after, is_closed).find(accepts);
        }

        let id = match found {
            Some(id) => id,
            None => self.new_use(source, last.or(first)),
        };
        if let Some(later) = self.reused.get_mut(&source.id) {
            later.record_branch(&self.transactions, id, branch);
        }
        id
    }

    /// Creates a new use of an ID, ordered directly after `after`, which is `None` if there is no
    /// other use.
    fn new_use(
        &mut self,
        source: &SourceTransactionId,
        after: Option<TransactionId>,
    ) -> TransactionId {
        let newest = self.reused.get(&source.id).and_then(|later| later.newest(&self.transactions));
        let incarnation = match newest {
            Some(newest) => newest.source.incarnation + 1,
            None if after.is_some() => 1,
            None => 0,
        };
        let id = self
            .transactions
            .create(SourceTransactionId { id: source.id.clone(), incarnation }, self.time);

        // Incarnation 0 is found by its ID alone, so an ID that is used once needs no list.
        if incarnation > 0 {
            self.reused.entry(source.id.clone()).or_default().insert(id, after);
        }
        id
    }

    /// Invalidates what depended on a use's branches, after some have moved to another use.
    fn branches_moved(&mut self, id: TransactionId) {
        if let Some(later) =
            self.transactions.get(id).and_then(|found| self.reused.get_mut(&found.source.id))
        {
            later.drop_bookmarks();
        }
        self.agenda.wake_waiters(id);
    }

    /// Given that one branch of the transaction (`by`, if known) committed at this time, moves the
    /// branches that were prepared too late to a later use ("prepared later"). Called at every
    /// COMMIT PREPARED, and when the time of a PREPARE becomes known only after the branch's first
    /// records.
    pub(super) fn split_off_later_use(
        &mut self,
        id: TransactionId,
        committed_at: HybridTime,
        by: Option<BranchId>,
    ) {
        let skew_micros = self.clock_skew_micros;
        let Some(found) = self.transactions.get_mut(id).filter(|t| t.decision.is_none()) else {
            return;
        };
        let source = found.source.clone();
        let is_later = |branch: &Branch| {
            Some(branch.id()) != by && is_later(branch.prepared_at, committed_at, skew_micros)
        };
        let later: Vec<Branch> = found.branches.iter().filter(|b| is_later(b)).cloned().collect();
        if later.is_empty() {
            return;
        }

        found.branches.retain(|branch| !is_later(branch));
        // If one of those branches has ended, the Commit record belongs to the later use, and
        // arrived first. Its discovery needs every stream to pass a position read after it, and
        // this branch ends before that position, so the transaction is not decided yet.
        let has_committed = later.iter().any(|branch| branch.ended);
        let commit = if has_committed { found.commit.take() } else { None };
        self.branches_moved(id);

        if let Some(commit) = commit {
            // The branches stay together with their Commit record, in a use of their own.
            let next = self.new_use(&source, Some(id));
            for branch in later {
                self.move_branch(branch, id, next);
            }
            self.move_commit(commit, id, next);
        } else {
            // Each branch is assigned as if it had just arrived.
            for branch in later {
                let next = self.assign_branch(&source, branch.id(), branch.prepared_at, Some(id));
                self.move_branch(branch, id, next);
            }
        }
    }

    /// Gives a Commit record to another use, with its place in discovery and in the first cut.
    fn move_commit(&mut self, commit: CommitRecord, from: TransactionId, to: TransactionId) {
        self.undecided.remove(&(commit.time, from));
        self.undecided.insert((commit.time, to));
        self.discovery.reassign(from, to);

        let mut in_first_cut = false;
        if let Some(earlier) = self.transactions.get_mut(from) {
            in_first_cut = std::mem::take(&mut earlier.in_first_cut);
        }
        if let Some(later) = self.transactions.get_mut(to) {
            later.commit = Some(commit);
            later.in_first_cut = in_first_cut;
        }
    }

    /// Whether a stream is joining, and decisions do not wait for its branches to end. Nothing of
    /// it is visible until they are all decided.
    pub(super) fn is_unfenced(&self, stream: SourceTabletId) -> bool {
        let joining = self.stream(stream).and_then(|record| record.joining.as_ref());
        matches!(joining, Some(Joining::Copying | Joining::Counted))
    }

    /// Moves the open branches of the selected streams to another use, because the transaction is
    /// committed without waiting for them. Such a branch may belong to another use, which only its
    /// outcome reveals ("rolled back"). If it commits, it is applied on its own.
    pub(super) fn split_off_open_branches(
        &mut self,
        id: TransactionId,
        is_selected: impl Fn(&Self, SourceTabletId) -> bool,
    ) {
        let Some(found) = self.transactions.get(id).filter(|t| t.decision.is_none()) else {
            return;
        };
        let must_move = |branch: &&Branch| {
            !branch.ended && !branch.bystander && is_selected(self, branch.stream)
        };
        let moved: Vec<Branch> = found.branches.iter().filter(must_move).cloned().collect();
        if moved.is_empty() {
            return;
        }

        let source = found.source.clone();
        if let Some(found) = self.transactions.get_mut(id) {
            found.branches.retain(|branch| !moved.iter().any(|other| other.id() == branch.id()));
        }
        let next = self.new_use(&source, Some(id));
        for branch in moved {
            self.move_branch(branch, id, next);
        }
    }

    /// Adds a branch that was taken from one use to another, and redirects what refers to it.
    fn move_branch(&mut self, branch: Branch, from: TransactionId, to: TransactionId) {
        if let Some(record) = self.stream_mut(branch.stream) {
            for event in &mut record.cut_queue {
                let moved = match event {
                    CutEvent::Prepare { opened, .. } => *opened == branch.opened,
                    CutEvent::Commit { .. } => branch.ended,
                };
                let (CutEvent::Prepare { transaction, .. } | CutEvent::Commit { transaction }) =
                    event;
                if moved && *transaction == from {
                    *transaction = to;
                }
            }
        }

        if let Some(owner) = self.by_branch.get_mut(&branch.id()) {
            *owner = to;
        }

        // The stream's acknowledgement queue names the old use. Clearing the flag makes
        // `record_position` queue the branch again for the new one.
        let stream = branch.stream;
        let opened = branch.opened;
        let last_position = branch.last_position;
        if let Some(transaction) = self.transactions.get_mut(to) {
            transaction.branches.push(Branch { unacknowledged: false, ..branch });
        }
        self.record_position(to, stream, Some(opened), last_position);
        self.branches_moved(from);
        self.schedule_with_branch(to);
    }

    /// Returns every use of an ID that has not been evicted.
    pub(crate) fn uses(&self, source: &SourceTransactionId) -> impl Iterator<Item = &Transaction> {
        let later = self.reused.get(&source.id).into_iter().flat_map(|later| later.iter());
        self.first_use(source).into_iter().chain(later).filter_map(|id| self.transactions.get(id))
    }

    /// Returns an earlier use of the transaction's ID that has not ended in every stream.
    pub(crate) fn earlier_use(&self, transaction: &Transaction) -> Option<&Transaction> {
        if transaction.source.incarnation == 0 {
            return None;
        }
        let first =
            self.first_use(&transaction.source).and_then(|id| unended(&self.transactions, id));
        first.or_else(|| {
            self.reused
                .get(&transaction.source.id)?
                .unended_before(&self.transactions, transaction.id)
        })
    }
}

/// Whether a PREPARE was certainly later than a commit, although the times come from different
/// servers' clocks.
fn is_later(prepared_at: HybridTime, committed_at: HybridTime, skew_micros: u64) -> bool {
    prepared_at.micros() > committed_at.micros().saturating_add(skew_micros)
}

/// Whether a new branch may belong to this use, by the rules "ended" and "prepared later".
fn accepts_branch(
    transaction: &Transaction,
    stream: SourceTabletId,
    prepared_at: HybridTime,
    skew_micros: u64,
) -> bool {
    transaction.decision.is_none()
        && !transaction.doomed
        && !transaction.is_sealed()
        && !transaction.branches.iter().any(|b| b.stream == stream && b.ended)
        && !transaction.commit.as_ref().is_some_and(|c| is_later(prepared_at, c.time, skew_micros))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::log::{
        ApplyingFact, CLOCKS_UNRELATED, CommitOrder, Fact, Involvement, Item, Report,
    };
    use crate::record::Epoch;

    /// Replays a commit on one server, and a PREPARE on another whose clock shows a second more.
    /// Returns how many uses of the gid that makes.
    fn count_uses(clock_skew_micros: u64) -> usize {
        let mut state = CommitState::default();
        state.apply(&Item::Created { release: CommitOrder::Ordered });
        state.apply(&Item::Opened { epoch: Epoch(1), owner: String::new(), clock_skew_micros });
        let transaction = SourceTransactionId::first(b"gid");
        let opened = OpId::new(1, 1);
        for number in 0..2 {
            let stream = SourceTabletId(number);
            let time = HybridTime::from_micros(1 + u64::from(number) * 1_000_000);
            let applying = ApplyingFact { at: opened, prepared_at: time, ..Default::default() };
            let mut facts = vec![Fact::Branch {
                transaction: transaction.clone(),
                opened,
                records: 0,
                tablets: Vec::new(),
                after: Vec::new(),
                applying: Some(applying),
            }];
            if number == 0 {
                facts.push(Fact::Commit {
                    transaction: transaction.clone(),
                    branch: Some(opened),
                    at: OpId::new(2, 1),
                    time,
                    involved: Involvement::Discovered,
                });
            }
            let name = number.to_string();
            state.apply(&Item::StreamJoined { stream, name, at: HybridTime::MIN });
            state.apply(&Item::Report(Report { stream, facts, ..Report::default() }));
        }
        state.uses(&transaction).count()
    }

    #[test]
    fn only_the_entries_of_earlier_releases_are_split_by_clocks() {
        assert_eq!(count_uses(500_000), 2);
        assert_eq!(count_uses(CLOCKS_UNRELATED), 1);
    }
}
