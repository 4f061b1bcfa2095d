//! Discovery and the start fence: determining when all branches of a transaction are known.
//!
//! At a transaction's first COMMIT PREPARED, every branch is already prepared, and therefore
//! flushed on its server. A **round** reads the flush position of every server. If the commit
//! happened before the round started, then every PREPARE is at or before the round's position for
//! its server; once every stream has reached that position, all branches have been seen. A commit
//! is known to precede a round if its record had been received by then, or if it is at or before
//! its own server's position in an *earlier* round. So a lagging stream does not have to catch up
//! with the present first. For a time without rounds, see `backlog.rs`.
//!
//! A round *covers* a commit that is at or before its position for that server. It *proves* a
//! commit that is known to have happened before the round started.
//!
//! A promoted standby reuses the positions that it had not received. A round that read such a
//! position on the old primary would mistake later commits for earlier ones, so it is **withdrawn**
//! when another server takes over a stream.
//!
//! A newly created stream may send a transaction that was prepared before its creation late, at its
//! COMMIT PREPARED. Therefore nothing is decided before the **start fence** is passed: every stream
//! has passed the position read after the last slot was created, and every transaction that was
//! prepared then has ended in its stream.

use super::{OpenFence, Transaction};
use crate::coordinator::log::Fence;
use crate::limits::ROUNDS_KEPT;
use crate::planted::{Bug, planted};
use crate::record::{LogPosition, OpId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// One reading of every server's flush position that some stream has not reached yet.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// Commits logged at or before this position happened before the round started.
    pub begun_after: LogPosition,
    /// The flush positions, by stream.
    pub positions: Vec<(SourceTabletId, OpId)>,
    /// Transactions whose branches are all known once the round is passed.
    pub waiting: Vec<TransactionId>,
}

impl Round {
    pub(crate) fn position(&self, stream: SourceTabletId) -> Option<OpId> {
        self.positions.iter().find(|(s, _)| *s == stream).map(|(_, at)| *at)
    }

    /// Whether the commit's server had flushed it when this round read that server's position.
    fn covers(&self, commit: &UnprovedCommit) -> bool {
        self.position(commit.stream).is_some_and(|flushed| commit.at <= flushed)
    }
}

/// A COMMIT PREPARED that no round proves yet.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnprovedCommit {
    pub transaction: TransactionId,
    /// The stream that carried it.
    pub stream: SourceTabletId,
    /// Its position in that stream.
    pub at: OpId,
    /// The log entry that recorded it.
    pub logged_at: LogPosition,
}

/// Rounds and the commits that wait for them.
#[derive(Clone, Debug, Hash, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discovery {
    /// Rounds that some stream has not passed, oldest first. Positions increase from one to the
    /// next.
    pub rounds: VecDeque<Round>,
    /// Commits that no round proves yet, in order of arrival.
    pub unproved: VecDeque<UnprovedCommit>,
}

impl Discovery {
    /// Adds a COMMIT PREPARED. It waits for the round after the first one that covers it.
    pub(crate) fn add_commit(&mut self, commit: UnprovedCommit) {
        // Positions increase with the rounds, so the rounds that cover the commit form a suffix.
        let covering = self.rounds.partition_point(|round| !round.covers(&commit));

        // The covering round is not enough: it may have read another server's position before the
        // branch there was prepared.
        let mut proving = covering + 1;
        if planted(Bug::RoundProvesItself) {
            proving = covering;
        }
        match self.rounds.get_mut(proving) {
            Some(round) => round.waiting.push(commit.transaction),
            None => self.unproved.push_back(commit),
        }
    }

    /// Removes the transactions that no longer wait for their round.
    pub(crate) fn retain(&mut self, waits: impl Fn(&TransactionId) -> bool) {
        for round in &mut self.rounds {
            round.waiting.retain(&waits);
        }
    }

    /// Reassigns a commit that turned out to belong to another transaction.
    pub(crate) fn reassign(&mut self, from: TransactionId, to: TransactionId) {
        let unproved = self.unproved.iter_mut().map(|commit| &mut commit.transaction);
        let waiting = self.rounds.iter_mut().flat_map(|round| &mut round.waiting);
        for id in unproved.chain(waiting).filter(|id| **id == from) {
            *id = to;
        }
    }

    /// Adds a completed round.
    pub(crate) fn add_round(
        &mut self,
        begun_after: LogPosition,
        positions: Vec<(SourceTabletId, OpId)>,
    ) {
        // The new round proves the commits that were logged before it began, and those that the
        // previous round covers.
        let mut waiting = Vec::new();
        let before = self.rounds.back();
        self.unproved.retain(|commit| {
            let mut proved =
                commit.logged_at <= begun_after || before.is_some_and(|round| round.covers(commit));
            if planted(Bug::RoundProvesTooMuch) {
                proved = true;
            }
            if proved {
                waiting.push(commit.transaction);
            }
            !proved
        });
        self.rounds.push_back(Round { begun_after, positions, waiting });
        self.thin_out();
    }

    /// Withdraws the rounds beyond a stream's `head` when another server continues from there.
    /// Their transactions need a new round.
    pub(crate) fn withdraw_beyond(&mut self, stream: SourceTabletId, head: OpId) {
        let beyond =
            self.rounds.iter().position(|round| round.position(stream).is_some_and(|at| at > head));
        let Some(first_withdrawn) = beyond else { return };
        let withdrawn = self.rounds.split_off(first_withdrawn);

        // The commits go to the front of the queue, so the last one goes first to keep their order.
        for Round { begun_after, waiting, .. } in withdrawn.into_iter().rev() {
            for transaction in waiting.into_iter().rev() {
                // The commit's position is no longer known, but it happened before that round
                // started.
                self.unproved.push_front(UnprovedCommit {
                    transaction,
                    stream,
                    at: OpId::MAX,
                    logged_at: begun_after,
                });
            }
        }
    }

    /// Bounds the number of rounds. Transactions that wait for a dropped round wait for the next
    /// one instead, which proves more.
    fn thin_out(&mut self) {
        if self.rounds.len() <= ROUNDS_KEPT {
            return;
        }

        // Drop every second round, but keep the last one, which has no successor to take its
        // transactions.
        let rounds = std::mem::take(&mut self.rounds);
        let last = rounds.len() - 1;
        let mut carried = Vec::new();
        for (index, mut round) in rounds.into_iter().enumerate() {
            if index % 2 == 1 && index != last {
                carried.append(&mut round.waiting);
            } else {
                round.waiting.append(&mut carried);
                self.rounds.push_back(round);
            }
        }
    }

    /// Removes and returns the rounds that every stream has passed.
    /// `head` returns `None` for a stream that has left, which is not waited for.
    pub(crate) fn take_passed(
        &mut self,
        head: impl Fn(SourceTabletId) -> Option<OpId>,
    ) -> Vec<Round> {
        let mut passed = Vec::new();
        while let Some(round) = self.rounds.front() {
            let is_behind = |(stream, at): &(SourceTabletId, OpId)| {
                head(*stream).is_some_and(|head| head < *at)
            };
            let mut waits = round.positions.iter().any(is_behind);
            if planted(Bug::RoundPassedByOne) {
                waits = round.positions.iter().all(is_behind);
            }
            if waits {
                break;
            }
            passed.extend(self.rounds.pop_front());
        }
        passed
    }

    /// Whether a stream at `head` has passed a round that proves every commit of a transaction.
    pub(crate) fn has_proved(
        &self,
        transaction: &Transaction,
        stream: SourceTabletId,
        head: Option<OpId>,
    ) -> bool {
        let is_passed = |round: &Round| round.position(stream).is_some_and(|at| Some(at) <= head);
        let passed = self.rounds.partition_point(is_passed);

        // A round proves the commits that an earlier one covers.
        let Some(earlier) = passed.checked_sub(2).and_then(|index| self.rounds.get(index)) else {
            return false;
        };
        transaction.branches.iter().all(|branch| {
            earlier.position(branch.stream).is_some_and(|at| branch.last_position <= at)
        })
    }

    /// Returns the stream with the lowest ID that the oldest round waits for.
    pub(crate) fn laggard(
        &self,
        head: impl Fn(SourceTabletId) -> Option<OpId>,
    ) -> Option<SourceTabletId> {
        let round = self.rounds.front()?;
        round
            .positions
            .iter()
            .find(|(stream, at)| head(*stream).is_some_and(|head| head < *at))
            .map(|(stream, _)| *stream)
    }
}

/// The progress of a log's start phase.
#[derive(Clone, Debug, Default, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartPhase {
    /// The initial phase if there is no common clock; waits for every stream's slot, and then for
    /// the fence.
    Slots,
    /// Set by the fence; waits until every stream has passed it and every listed transaction has
    /// ended.
    Fenced(OpenFence),
    /// Set when the fence is passed; waits until everything committed by then is decided: the first
    /// cut.
    FirstCut {
        /// The fence. Commits from before its list was read need no round.
        fence: Fence,
        /// How many transactions are not decided.
        undecided: u64,
    },
    /// Set when the first cut is decided, or immediately if there is a common clock. Readers are
    /// served.
    #[default]
    Complete,
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SourceTabletId = SourceTabletId(0);
    const B: SourceTabletId = SourceTabletId(1);

    fn at(term: u64) -> OpId {
        OpId::new(term, 0)
    }

    fn proved(passed: Vec<Round>) -> Vec<TransactionId> {
        passed.into_iter().flat_map(|round| round.waiting).collect()
    }

    fn commit(id: u64, stream: SourceTabletId, term: u64, logged_at: u64) -> UnprovedCommit {
        UnprovedCommit {
            transaction: TransactionId(id),
            stream,
            at: at(term),
            logged_at: LogPosition(logged_at),
        }
    }

    #[test]
    fn a_lagging_stream_is_not_measured_against_now() {
        let mut discovery = Discovery::default();
        discovery.add_round(LogPosition(1), vec![(A, at(100)), (B, at(10))]);
        discovery.add_round(LogPosition(2), vec![(A, at(200)), (B, at(20))]);
        discovery.add_round(LogPosition(3), vec![(A, at(300)), (B, at(30))]);
        // B lags: its commit at 5 is covered by the first round, so the second one proves it.
        discovery.add_commit(commit(1, B, 5, 9));
        assert!(discovery.unproved.is_empty());
        let heads = |stream| Some(if stream == A { at(250) } else { at(25) });
        assert_eq!(proved(discovery.take_passed(heads)), [TransactionId(1)]);
        assert_eq!(discovery.laggard(heads), Some(A));
    }

    #[test]
    fn a_round_that_started_before_the_commit_arrived_proves_nothing() {
        let mut discovery = Discovery::default();
        discovery.add_commit(commit(1, A, 50, 9));
        discovery.add_round(LogPosition(8), vec![(A, at(40)), (B, at(10))]);
        assert_eq!(discovery.unproved.len(), 1);
        discovery.add_round(LogPosition(9), vec![(A, at(60)), (B, at(12))]);
        assert_eq!(proved(discovery.take_passed(|_| Some(at(60)))), [TransactionId(1)]);
    }

    #[test]
    fn a_round_of_the_old_primary_proves_no_commit_of_the_new_one() {
        let mut discovery = Discovery::default();
        discovery.add_commit(commit(1, B, 5, 1));
        discovery.add_round(LogPosition(1), vec![(A, at(900)), (B, at(10))]);
        discovery.withdraw_beyond(A, at(100));
        discovery.add_round(LogPosition(2), vec![(A, at(110)), (B, at(10))]);
        discovery.add_commit(commit(2, A, 120, 3));
        assert_eq!(
            proved(discovery.take_passed(|stream| Some(at(if stream == A { 900 } else { 10 })))),
            [TransactionId(1)]
        );
        assert_eq!(discovery.unproved, [commit(2, A, 120, 3)]);
    }

    #[test]
    fn thinning_loses_no_transaction() {
        let mut discovery = Discovery::default();
        for n in 0..=ROUNDS_KEPT as u64 {
            discovery.add_commit(commit(n, A, n, n));
            discovery.add_round(LogPosition(n), vec![(A, at(n))]);
        }
        assert!(discovery.rounds.len() <= ROUNDS_KEPT);
        assert_eq!(proved(discovery.take_passed(|_| Some(at(u64::MAX)))).len(), ROUNDS_KEPT + 1);
    }
}
