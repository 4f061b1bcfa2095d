//! Applies the facts of a puller's report to the records of their transactions.
//!
//! `check` has accepted the report before it was logged, so nothing here fails. Nothing here
//! decides either: a transaction whose gate may have opened is put on the agenda, which
//! `deciding.rs` works through.

use super::{CommitRecord, CommitState, CutEvent, Guess, Transaction, UnprovedCommit, WorkItem};
use crate::coordinator::log::{ApplyingFact, CommitOrder, Fact, Involvement, Outcome, Report};
use crate::planted::{Bug, planted};
use crate::record::{
    BranchId, HybridTime, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId, TransactionId,
};

/// The writes that one report adds to a branch. The fields are those of [`Fact::Branch`].
struct BranchWrites<'a> {
    records: u64,
    tablets: &'a [ReplicaTabletId],
    after: &'a [BranchId],
}

impl CommitState {
    /// Applies a fact of a skipped transaction. Only its writes matter, and they are discarded.
    pub(super) fn apply_skipped(&mut self, report: &Report, fact: &Fact) {
        let Fact::Branch { transaction, opened, tablets, .. } = fact else { return };
        let branch = BranchId { stream: report.stream, opened: *opened };
        // A transaction that was committed before it was skipped stays intact: its decision reaches
        // every tablet first.
        if !tablets.is_empty() {
            self.work
                .push(self.position, WorkItem::Discarded { branch, tablets: tablets[..].into() });
        }
        self.doom_by_source(transaction);
    }

    pub(super) fn apply_fact(&mut self, report: &Report, fact: &Fact) {
        let stream = report.stream;
        match fact {
            Fact::Created { transaction, at } => {
                let id = self.find_or_create(transaction);
                self.record_position(id, stream, None, *at);
                let found = self.transactions.get_mut(id);
                if let Some(branch) =
                    found.and_then(|t| t.branches.iter_mut().find(|b| b.stream == stream))
                {
                    // The stream with the Created record will also carry the Commit or Aborted
                    // record.
                    branch.carrier = true;
                }
            }
            Fact::Pending { transaction } => {
                let id = self.transactions.find(transaction);
                if let Some(found) = id.and_then(|id| self.transactions.get_mut(id)) {
                    found.pending = true;
                }
            }
            Fact::Branch { transaction, opened, records, tablets, after, applying } => {
                let writes = BranchWrites { records: *records, tablets, after };
                self.apply_branch(report, transaction, *opened, writes, applying.as_ref());
            }
            Fact::Commit { transaction, branch, at, time, involved } => {
                self.apply_commit(stream, transaction, *branch, *at, *time, involved);
            }
            Fact::Aborted { transaction, branch: None, at } => {
                if let Some(id) = self.transactions.find(transaction) {
                    self.record_position(id, stream, None, *at);
                    self.doom(id);
                }
            }
            Fact::Aborted { transaction, branch: Some(opened), at } => {
                self.apply_rolled_back(stream, transaction, *opened, *at);
            }
            Fact::Span { first, tablets, commits } => {
                self.apply_span(report, first, tablets, commits)
            }
            Fact::SafeTime { time } => {
                if let Some(record) = self.stream_mut(stream) {
                    record.safe_time = record.safe_time.max(*time);
                    record.has_safe_time = true;
                }
                self.drop_branch_names(stream, *time);
            }
            Fact::NotRunning { transactions } => {
                for source in transactions {
                    if let Some(id) = self.transactions.find(source) {
                        self.apply_not_running(stream, id);
                    }
                }
            }
            Fact::LastCommit(commit) => {
                self.incidents.last_commits.insert(stream, *commit);
            }
            Fact::Split { children, at: _ } => self.apply_split(stream, children),
            Fact::Marked { transaction, at, marker } => {
                self.apply_marked(stream, transaction, *at, marker)
            }
        }
    }

    /// Adds writes to a branch, and completes it if its Applying record has arrived.
    fn apply_branch(
        &mut self,
        report: &Report,
        source: &SourceTransactionId,
        opened: OpId,
        writes: BranchWrites<'_>,
        applying: Option<&ApplyingFact>,
    ) {
        let stream = report.stream;
        let branch_id = BranchId { stream, opened };
        let has_common_clock = self.commit_order == CommitOrder::CommonClock;
        let prepared_at = applying.map_or(HybridTime::MIN, |applying| applying.prepared_at);

        // Without an Applying record, the last write's position is unknown, so the end of the
        // report stands in for it.
        let at = applying.map_or(report.upto, |applying| applying.at);

        let known = self.known(source);
        let received = writes.records + known.map_or(0, |known| known.carried_by(stream).records);
        let expected = applying.and_then(|applying| applying.records);
        let is_miscounted = has_common_clock && expected.is_some_and(|count| count != received);
        if is_miscounted && writes.records == 0 && known.is_none() {
            // An Applying record whose writes were not received is ignored. It repeats a record of
            // an evicted transaction (rule "any order"); if it does not, the transaction waits for
            // this stream, and is never partially visible.
            return;
        }

        // A source with a common clock says which use of an ID it means. PostgreSQL does not.
        let id = if has_common_clock {
            self.find_or_create(source)
        } else if let Some(id) = self.find_by_branch(source, stream, opened) {
            id
        } else {
            self.assign_branch(source, branch_id, prepared_at, None)
        };
        let Some(transaction) = self.transactions.get_mut(id) else { return };
        if has_common_clock
            && let Some(complete) =
                transaction.branches.iter().find(|b| b.stream == stream && b.applying)
        {
            // The Applying record is repeated, perhaps by a puller that does not know where the
            // branch opened.
            let opened = complete.opened;
            self.record_position(id, stream, Some(opened), at);
            return;
        }

        let outcome = transaction.decision.map(|decision| decision.outcome);
        let branch = transaction.branch_or_new(stream, opened);
        branch.prepared_at = branch.prepared_at.max(prepared_at);
        branch.add_writes(writes.records, writes.tablets, writes.after);
        let mut is_newly_complete = false;
        if let Some(applying) = applying {
            if has_common_clock {
                branch.ended = true;
            }

            // A miscounted branch ends without becoming complete, which keeps the gate closed.
            if !is_miscounted {
                is_newly_complete = branch.complete(applying);
            }
        }

        // Writes that arrive after the decision need a work item of their own.
        match outcome {
            None => {
                if self.commit_order == CommitOrder::Atomic {
                    self.by_branch.insert(branch_id, id);
                }
            }
            Some(_) if writes.tablets.is_empty() => {}
            Some(Outcome::Abort) => {
                let tablets = branch.tablets.clone();
                self.work.push(self.position, WorkItem::Discarded { branch: branch_id, tablets });
            }
            Some(Outcome::Commit(_)) => {
                let late = WorkItem::Late { transaction: id, branch: branch_id };
                self.work.push(self.position, late);
            }
        }

        self.record_position(id, stream, Some(opened), at);
        if is_newly_complete {
            self.apply_branch_complete(id, branch_id);
        }
    }

    /// Records that a stream has carried all of its branch.
    fn apply_branch_complete(&mut self, id: TransactionId, BranchId { stream, opened }: BranchId) {
        if self.commit_order == CommitOrder::Ordered {
            if let Some(record) = self.stream_mut(stream) {
                record.cut_queue.push_back(CutEvent::Prepare { transaction: id, opened });
            }
            self.advance_cut(stream);
        }
        self.schedule_with_branch(id);
        // The first records of a large branch arrived without the time of its PREPARE.
        let committed_at =
            self.transactions.get(id).and_then(|t| t.commit.as_ref()).map(|commit| commit.time);
        if let Some(committed_at) = committed_at {
            self.split_off_later_use(id, committed_at, None);
        }
    }

    /// Schedules a transaction that has got another branch.
    pub(super) fn schedule_with_branch(&mut self, id: TransactionId) {
        self.agenda.push(id);
        let is_uncommitted = |t: &Transaction| t.commit.is_none() && t.decision.is_none();
        if self.commit_order != CommitOrder::CommonClock
            && self.transactions.get(id).is_some_and(is_uncommitted)
        {
            self.agenda.uncommitted.insert(id);
        }
    }

    /// Applies a Commit record. If it ends one branch, as PostgreSQL's commits do, `branch` is the
    /// position at which that branch opened.
    fn apply_commit(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        branch: Option<OpId>,
        at: OpId,
        time: HybridTime,
        involved: &Involvement,
    ) {
        let id = match branch {
            Some(opened) => self.find_by_branch(source, stream, opened),
            None if self.is_repeated_commit(source, time) => {
                self.disputes.record_repeat(source, time);
                return;
            }
            None => Some(self.find_or_create(source)),
        };
        let Some(id) = id else { return };
        self.record_position(id, stream, branch, at);
        let listed = self.listed(stream, involved).map(Vec::into_boxed_slice);
        let Some(found) = self.transactions.get_mut(id) else { return };

        let mut was_prepared = true;
        if let Some(branch) = branch.and_then(|opened| found.branch_mut(stream, opened)) {
            branch.ended = true;
            // An ordinary transaction opens at the position of its commit, and has no PREPARE time.
            was_prepared = branch.opened.term != at.term || branch.prepared_at != HybridTime::MIN;
            // A PREPARE at the position of its COMMIT PREPARED was sent late: it was prepared
            // before the slot existed, and so precedes everything in the stream. Ordering it by its
            // position would create a cycle of waits.
            let is_sent_late =
                was_prepared && involved.is_two_phase() && branch.opened.term == at.term;
            if is_sent_late {
                branch.inside_cut = true;
            }
        }

        // In an old entry, the commit time may move some branches to a later use of the gid.
        if *involved == Involvement::Discovered {
            self.split_off_later_use(id, time, branch.map(|opened| BranchId { stream, opened }));
        }

        // The first Commit record sets the commit time. A two-phase commit also starts discovery.
        let Some(found) = self.transactions.get_mut(id) else { return };
        let unproved = UnprovedCommit { transaction: id, stream, at, logged_at: self.position };
        if found.commit.is_none() && found.decision.is_none() {
            let discovered = !involved.is_two_phase();
            found.commit = Some(CommitRecord { time, listed, discovered });
            self.undecided.insert((time, id));
            self.agenda.uncommitted.remove(&id);
            if *involved == Involvement::Guessed {
                found.guess = Some(Guess::Open { unproved: 0, round: None });
            } else if !discovered {
                self.discovery.add_commit(unproved);
                self.pass_rounds();
            }
        } else if let Some(commit) = &mut found.commit
            && found.decision.is_none()
            && listed.is_some()
        {
            // A second Commit record may correct the tablets and counts (rule "any order").
            commit.listed = listed;
        }

        if involved.is_two_phase() {
            self.add_guessed_commit(unproved);
        }

        // A fence waits only for prepared transactions.
        if was_prepared {
            for fence in self.open_fences_mut() {
                fence.resolve(stream, source, at);
            }
        }
        if self.commit_order == CommitOrder::Ordered {
            if let Some(record) = self.stream_mut(stream) {
                record.cut_queue.push_back(CutEvent::Commit { transaction: id });
            }
            self.advance_cut(stream);
        }

        self.agenda.push(id);
        self.wake_waiters(id);
        self.evict_if_finished(id);
    }

    /// Applies the rollback of one branch. The transaction is aborted only if it has no other.
    fn apply_rolled_back(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        opened: OpId,
        at: OpId,
    ) {
        // This comes first, because a fence may list a branch that the stream has never carried.
        for fence in self.open_fences_mut() {
            fence.resolve(stream, source, at);
        }
        let Some(id) = self.find_by_branch(source, stream, opened) else { return };
        self.record_position(id, stream, Some(opened), at);
        let position = self.position;
        let Some(found) = self.transactions.get_mut(id) else { return };
        if found.branches.len() == 1 {
            found.branches[0].ended = true;
            self.doom(id);
            return;
        }

        // The "Rolled back" rule in `uses`: the branch leaves its transaction, which continues with
        // the other branches.
        let mut index =
            found.branches.iter().position(|b| b.stream == stream && b.opened == opened);
        if planted(Bug::RolledBackBranchStays) {
            index = None;
        }
        if let Some(index) = index {
            let branch = found.branches.remove(index);
            self.by_branch.remove(&branch.id());
            self.work.push(
                position,
                WorkItem::Discarded { branch: branch.id(), tablets: branch.tablets },
            );
        }
        self.agenda.push(id);
        self.wake_waiters(id);
    }

    /// Records that the Commit record can no longer arrive on this stream. If no other stream could
    /// carry it, the transaction is aborted (rule "aborts are facts").
    fn apply_not_running(&mut self, stream: SourceTabletId, id: TransactionId) {
        let Some(found) = self.transactions.get(id) else { return };
        if found.commit.is_some() || found.decision.is_some() {
            return;
        }
        let cannot_commit = match self.carrier(found) {
            Some(carrier) => carrier == stream,
            None => {
                // Any stream could carry the Commit record, so all of them must rule it out.
                let passed = self.not_running.entry(id).or_default();
                passed.insert(stream);
                self.streams.iter().filter(|s| !s.left).all(|s| passed.contains(&s.stream))
            }
        };
        if cannot_commit {
            self.doom(id);
        }
    }
}
