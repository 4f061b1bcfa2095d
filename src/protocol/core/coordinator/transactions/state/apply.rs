//! Applying log items to the state. This never fails, whatever the log contains, because an item
//! that could do harm is rejected before it is appended (`check`).
//!
//! The leader applies each item when it adds it to an entry, and recovery applies the same items
//! again. The result must therefore depend on nothing but the log. `apply_facts` handles the
//! contents of reports.

use super::{
    Branch, CommitState, Decision, Guess, Joining, OpenFence, StartPhase, StreamRecord, WorkItem,
};
use crate::coordinator::log::{CommitOrder, Item, Outcome, Report};
use crate::planted::{Bug, planted};
use crate::record::{
    BranchId, HybridTime, LogPosition, OpId, SourceTabletId, SourceTransactionId, TransactionId,
};
use smallvec::SmallVec;
use std::sync::Arc;

impl CommitState {
    /// Starts an entry, which the items applied from now on belong to.
    pub(crate) fn begin_entry(&mut self, position: LogPosition, time: HybridTime) {
        self.position = position;
        self.time = self.time.max(time);
    }

    /// Applies one item of the current entry.
    pub(crate) fn apply(&mut self, item: &Item) {
        match item {
            Item::Opened { epoch, owner: _, clock_skew_micros } => {
                self.epoch = *epoch;
                self.clock_skew_micros = *clock_skew_micros;
            }
            Item::Created { release } => self.apply_created(*release),
            Item::Map(map) => {
                self.work.add_tablets(map.tablets.iter().map(|tablet| tablet.id));
                self.map = map.clone();
            }
            Item::StreamJoined { stream, name, at } => self.apply_joined(*stream, name, *at),
            Item::PullerOpened { stream, epoch } => {
                if let Some(record) = self.stream_mut(*stream) {
                    record.puller = *epoch;
                }
            }
            Item::Slot { stream, start, identity } => self.apply_slot(*stream, *start, identity),
            Item::StreamCounted { stream } => {
                if let Some(record) = self.stream_mut(*stream) {
                    record.joining = Some(Joining::Counted);
                }
            }
            Item::JoinFence { streams, fence } => self.apply_join_fence(streams, fence),
            Item::StreamShown { stream, time } => self.apply_stream_visible(*stream, *time),
            Item::Fence(fence) => {
                self.start = StartPhase::Fenced(OpenFence::new(fence));
                self.advance_start();
            }
            Item::FenceResolved { stream, transactions, position } => {
                for fence in self.open_fences_mut() {
                    fence.resolve_at(*stream, transactions, *position);
                }
                self.advance_start();
                self.advance_joins();
            }
            Item::Round { begun_after, positions } => {
                self.discovery.add_round(*begun_after, positions.clone());
                self.guesses.add_round(*begun_after, positions);
                self.pass_rounds();
            }
            Item::Discovered(transaction) => self.apply_discovered(*transaction),
            Item::Report(report) => self.apply_report(report),
            Item::Decision { transaction, outcome } => {
                let has_work = self.decide(*transaction, *outcome);
                if has_work {
                    self.work.push(self.position, WorkItem::Decided(*transaction));
                }
            }
            Item::CommittedTogether { transactions, time } => {
                self.apply_committed_together(transactions, *time)
            }
            Item::PartsGivenUp { upto } => self.apply_parts_abandoned(*upto),
            Item::Guess(item) => self.apply_guess(*item),
            Item::Applied { tablet, through } => self.apply_tablet_progress(*tablet, *through),
            Item::Released { tablet, release, .. } => {
                self.joint_commits.insert(*tablet, *release);
            }
            Item::Cdc(item) => self.apply_cdc(item),
            Item::Local(item) => self.apply_local(item),
            Item::Incident(item) => self.apply_incident(item),
            Item::SafeTime { time } => self.apply_safe_time(*time),
            // The other items belong to the other state machines.
            _ => {}
        }
    }

    /// Sets the commit order, in a new log or in one that has never had a stream.
    fn apply_created(&mut self, commit_order: CommitOrder) {
        self.commit_order = commit_order;
        // The safe time of a log without a source does not apply to a source that is added now.
        self.safe = None;
        self.last_time = self.last_time.max(self.local.last().time);
        self.start = match commit_order {
            CommitOrder::CommonClock => StartPhase::Complete,
            CommitOrder::Ordered | CommitOrder::Atomic => StartPhase::Slots,
        };
    }

    fn apply_joined(&mut self, stream: SourceTabletId, name: &str, at: HybridTime) {
        debug_assert_eq!(
            stream.0 as usize,
            self.streams.len(),
            "streams are numbered in the order they join"
        );

        let mut record = StreamRecord::new(stream, name.to_owned(), at);
        if self.joins_late() {
            record.joining = Some(Joining::Copying);
        }
        self.streams.push(record);
    }

    /// Records a stream's slot, and the identity of the server that has it.
    fn apply_slot(&mut self, stream: SourceTabletId, start: OpId, identity: &str) {
        // A promoted standby reuses the positions that it had not received, so the rounds that read
        // them on the old primary prove nothing.
        if let Some(record) = self.stream(stream)
            && record.is_taken_over_by(identity)
        {
            let head = record.head;
            self.discovery.withdraw_beyond(stream, head);
            self.guesses.withdraw_round();
        }

        if let Some(record) = self.stream_mut(stream) {
            record.slot = Some(start);
            identity.clone_into(&mut record.identity);

            // The item is also logged when a running stream gets a new identity, so the positions
            // must not move back.
            record.checkpoint = record.checkpoint.max(start);
            record.head = record.head.max(start);
            record.acknowledged = record.acknowledged.max(start);
        }
    }

    /// Completes a transaction's discovery although its round has not been passed.
    fn apply_discovered(&mut self, id: TransactionId) {
        self.settle_guess(id);

        // The rounds still list the transaction, once for each commit. Removing it takes a scan of
        // all rounds, so that is put off until most of their IDs are stale.
        let listed: usize = self.discovery.rounds.iter().map(|round| round.waiting.len()).sum();
        if listed > 2 * self.transactions.len() * self.live_streams().count() {
            self.discovery.retain(|id| self.transactions.undiscovered(*id).is_some());
        }
    }

    fn apply_safe_time(&mut self, time: HybridTime) {
        // Before the first safe time, the tables are empty, or only some of their copies are visible.
        if self.safe.is_none() && self.commit_order != CommitOrder::CommonClock {
            self.generation.gaps.push((HybridTime::MIN, time));
        }
        self.safe = Some((self.position, time));
        self.last_time = self.last_time.max(time);

        // A Commit record at or before safe time is recognized as a repeat by its time alone, so
        // these transactions are no longer needed.
        while let Some(&(committed_at, id)) = self.above_safe.first()
            && committed_at <= time
        {
            self.above_safe.remove(&(committed_at, id));
            self.evict_if_finished(id);
        }
    }

    /// Applies a report's facts, and advances its stream's positions.
    fn apply_report(&mut self, report: &Report) {
        for fact in &report.facts {
            if self.disputes.is_skipped(fact) {
                self.apply_skipped(report, fact);
            } else {
                self.apply_fact(report, fact);
            }
        }

        self.disputes.close_passed(report.stream, report.upto);
        let Some(record) = self.stream_mut(report.stream) else { return };
        record.checkpoint = report.upto;
        record.head = record.head.max(report.upto).max(report.head);
        for &(tablet, at) in &report.stored {
            record.record_stored(tablet, at);
        }

        self.apply_acknowledged(report.stream, report.acknowledged);

        // Rounds and fences wait for the streams' heads, and this one may have moved.
        self.pass_rounds();
        self.advance_start();
        self.advance_joins();
    }

    /// Ends a stream whose tablet was split. Its children inherit its safe time, and any doubt
    /// about its history.
    pub(super) fn apply_split(&mut self, parent: SourceTabletId, children: &[SourceTabletId]) {
        let Some(record) = self.stream_mut(parent) else { return };
        record.left = true;
        record.children = children.to_vec();
        let at = record.safe_time;
        for child in children {
            if let Some(child) = self.stream_mut(*child) {
                child.safe_time = child.safe_time.max(at);
            }
        }

        if self.generation.doubted.remove(&parent).is_some() {
            self.doubt(children);
        }

        // Like an Applying record, the end of a stream can open a gate (see `counts`).
        for (_, id) in &self.undecided {
            self.agenda.push(*id);
        }
        self.pass_rounds();
    }

    pub(super) fn doom_by_source(&mut self, source: &SourceTransactionId) {
        if let Some(id) = self.transactions.find(source) {
            self.doom(id);
        }
    }

    /// Marks an undecided transaction as one that will never commit. The machine then aborts it.
    pub(crate) fn doom(&mut self, id: TransactionId) {
        if let Some(found) = self.transactions.get_mut(id).filter(|t| t.decision.is_none()) {
            found.doomed = true;
            self.agenda.push(id);
        }
    }

    /// Applies a decision. Returns whether it creates work for the replica tablets.
    pub(super) fn decide(&mut self, id: TransactionId, outcome: Outcome) -> bool {
        let position = self.position;
        let commit_order = self.commit_order;

        // The commit did not wait for joining streams, so it must not include their open branches.
        if matches!(outcome, Outcome::Commit(_)) {
            self.split_off_open_branches(id, Self::is_unfenced);
        }

        // The first decision is final.
        let Some(found) = self.transactions.get_mut(id).filter(|t| t.decision.is_none()) else {
            return false;
        };
        found.decision = Some(Decision { outcome, position });
        // A snapshot would store the round's positions once for each transaction.
        if let Some(Guess::Open { round, .. }) = &mut found.guess {
            *round = None;
        }
        if let Some(span) = &mut found.span {
            span.decided_after = self.last_time;
        }
        let time = found.commit.as_ref().map(|c| c.time);
        let in_first_cut = found.in_first_cut;
        let branches: SmallVec<BranchId, 4> = found.branches.iter().map(Branch::id).collect();
        if let Some(time) = time {
            self.undecided.remove(&(time, id));
        }

        if let Outcome::Commit(time) = outcome {
            self.last_time = self.last_time.max(time);
        }
        self.not_running.remove(&id);
        self.agenda.uncommitted.remove(&id);
        let wrote = found.branches.iter().any(|branch| !branch.tablets.is_empty());

        // Release whatever was queued behind this transaction.
        match commit_order {
            CommitOrder::CommonClock => {}
            CommitOrder::Ordered => {
                for branch in &branches {
                    self.advance_cut(branch.stream);
                }
            }
            CommitOrder::Atomic => {
                for branch in &branches {
                    self.by_branch.remove(branch);
                }
            }
        }

        self.markers.remove_decided(id, &mut self.agenda);
        self.wake_waiters(id);
        // The start phase ends with the last decision of the first cut.
        if in_first_cut && let StartPhase::FirstCut { undecided, .. } = &mut self.start {
            *undecided -= 1;
            if *undecided == 0 {
                self.start = StartPhase::Complete;
            }
        }

        // No tablet is sent a transaction without writes, so none would report it as applied.
        if !wrote {
            self.mark_applied(id);
        }
        wrote
    }

    /// Completes discovery for the transactions whose rounds every stream has passed.
    pub(super) fn pass_rounds(&mut self) {
        if self.discovery.rounds.is_empty() {
            return;
        }
        let streams = &self.streams;
        let head =
            |s: SourceTabletId| streams.get(s.0 as usize).filter(|r| !r.left).map(|r| r.head);
        for round in self.discovery.take_passed(head) {
            let positions = Arc::new(round.positions);
            for id in round.waiting {
                self.prove_commit(id, &positions);
            }
        }
    }

    pub(super) fn mark_discovered(&mut self, id: TransactionId) {
        if let Some(commit) = self.transactions.get_mut(id).and_then(|t| t.commit.as_mut()) {
            commit.discovered = true;
            self.agenda.push(id);
        }
    }

    /// Advances the start phase if the fence is passed.
    pub(super) fn advance_start(&mut self) {
        let StartPhase::Fenced(fence) = &mut self.start else { return };
        let streams = &self.streams;

        // A stream that has left counts as having passed every position.
        let head = |s: SourceTabletId| {
            streams.get(s.0 as usize).filter(|r| !r.left).map_or(OpId::MAX, |r| r.head)
        };
        let mut is_passed = fence.is_passed(head);
        if planted(Bug::FenceWithoutPrepared) {
            is_passed = fence.is_reached(head);
        }
        if planted(Bug::StartFenceSkipped) {
            is_passed = true;
        }

        if !is_passed {
            return;
        }

        // The transactions that have committed by now form the first cut.
        let fence = fence.fence().clone();
        let waiting: Vec<TransactionId> = self.undecided.iter().map(|(_, id)| *id).collect();
        for &id in &waiting {
            let Some(found) = self.transactions.get_mut(id) else { continue };
            found.in_first_cut = true;
            // A transaction that committed before the prepared transactions were listed needs no
            // round: all of its branches were prepared by then, so each is in the list or ended
            // before the fence. One that committed later may have a branch after another stream's
            // fence position, and a guessed one may consist of several.
            let before = |branch: &Branch| {
                branch.ended && branch.last_position <= fence.before_of(branch.stream)
            };
            let before_list = !found.is_guessed() && found.branches.iter().any(before);
            if let Some(commit) = found.commit.as_mut() {
                commit.discovered |= before_list;
            }
            self.agenda.push(id);
        }

        self.start = match waiting.len() as u64 {
            0 => StartPhase::Complete,
            undecided => StartPhase::FirstCut { fence, undecided },
        };
    }
}
