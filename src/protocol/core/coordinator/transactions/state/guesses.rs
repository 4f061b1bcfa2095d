//! Transactions whose gid does not prove which branches belong together (rule "guesses").
//!
//! `uses` collects branches with equal gids in one record. Unless the gid is of a kind that is
//! known to be unique, that is a guess, and it can be wrong in three ways:
//!
//! - **A branch belongs to another transaction.** So the record waits for the outcome of each of
//!   its branches. Each commit needs a discovery round of its own, because it may be the first one
//!   of that other transaction.
//! - **The gid is reused**, and a branch is in the record of another use.
//! - **The gid is unmatched:** no other server has it, and the other branches have other gids.
//!
//! In the last two cases, the record is *ambiguous*. Every branch is prepared before any commits,
//! so its true branches precede its last round. It is decided together with all that could be among
//! them (`cuts.rs`).
//!
//! Waiting costs memory. When that is full, transactions are *forced*: decided without these waits,
//! while readers are held until everything that they could lack is decided too.

use super::{Branch, CommitState, Transaction, UnprovedCommit};
use crate::coordinator::log::{GidRules, GuessItem};
use crate::planted::{Bug, planted};
use crate::record::{LogPosition, OpId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A round's flush positions, shared by the transactions that it has proved.
pub(crate) type RoundPositions = Arc<Vec<(SourceTabletId, OpId)>>;

/// What is known about a committed transaction whose gid may not be unique.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub enum Guess {
    /// It waits for outcomes and rounds.
    Open {
        /// How many of its commits wait for a round to be passed.
        unproved: u32,
        /// The last round that has proved one of them.
        round: Option<RoundPositions>,
    },
    /// It waits for no further part, because of a backlog's evidence, a promotion or a hold.
    Settled,
}

/// The rules for guesses, and what the last forced transactions wait for.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct Guesses {
    pub(crate) rules: GidRules,
    pub(crate) forced: Option<Forced>,
}

/// The limit of the parts that forced transactions may lack.
#[derive(Clone, Debug, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct Forced {
    /// The entry that forced the last of them.
    logged_at: LogPosition,
    /// The number of the last marked transaction at that entry.
    pub(crate) marked: u64,
    /// The first round that began after that entry.
    pub(crate) round: Option<Vec<(SourceTabletId, OpId)>>,
}

impl Guesses {
    /// Whether forced transactions wait for a round to be taken.
    pub(crate) fn needs_round(&self) -> bool {
        self.forced.as_ref().is_some_and(|forced| forced.round.is_none())
    }

    pub(super) fn add_round(&mut self, begun_after: LogPosition, at: &[(SourceTabletId, OpId)]) {
        if let Some(forced) = self.forced.as_mut().filter(|forced| forced.logged_at <= begun_after)
        {
            forced.round.get_or_insert_with(|| at.to_vec());
        }
    }

    /// Forgets the round, because a server that it has read was replaced.
    pub(super) fn withdraw_round(&mut self) {
        if let Some(forced) = &mut self.forced {
            forced.round = None;
        }
    }
}

impl Transaction {
    /// Whether it has committed, and its branches are still a guess.
    pub(crate) fn is_guessed(&self) -> bool {
        matches!(self.guess, Some(Guess::Open { .. }))
    }

    /// Whether it is known that a further branch with its gid belongs to another transaction.
    pub(crate) fn is_sealed(&self) -> bool {
        match self.guess {
            None => false,
            Some(Guess::Settled) => true,
            Some(Guess::Open { unproved, .. }) => {
                unproved == 0 && self.branches.iter().all(|branch| branch.ended)
            }
        }
    }

    /// Returns the last round that has proved one of its commits.
    pub(crate) fn last_round(&self) -> Option<&[(SourceTabletId, OpId)]> {
        match &self.guess {
            Some(Guess::Open { round: Some(round), .. }) => Some(round),
            _ => None,
        }
    }
}

impl CommitState {
    /// Whether a transaction may have a branch on another server, under another gid.
    pub(crate) fn is_unmatched(&self, transaction: &Transaction) -> bool {
        let [branch] = &transaction.branches[..] else { return false };
        (transaction.is_guessed() || transaction.commit.is_none())
            && branch.label().is_none()
            && !self.guesses.rules.are_independent
            && self.has_several_streams()
            && !planted(Bug::UnmatchedDecidedApart)
    }

    /// Whether a transaction may have a branch in the record of another use of its gid.
    pub(crate) fn is_reused(&self, transaction: &Transaction) -> bool {
        transaction.is_guessed()
            && self.may_confuse_uses()
            && self.reused.contains_key(&transaction.source.id)
    }

    /// Whether some gid has several uses, whose branches may be in each other's records.
    pub(crate) fn may_confuse_uses(&self) -> bool {
        !self.reused.is_empty()
            && !self.guesses.rules.are_reused_in_order
            && self.has_several_streams()
            && !planted(Bug::UsesDecidedApart)
    }

    /// Whether a transaction may have a branch in another record.
    pub(crate) fn is_ambiguous(&self, transaction: &Transaction) -> bool {
        self.is_unmatched(transaction) || self.is_reused(transaction)
    }

    fn has_several_streams(&self) -> bool {
        self.live_streams().nth(1).is_some()
    }

    /// Returns a branch of a guessed transaction whose own server has not ended it. That of a
    /// joining stream does not count, because the decision leaves it out. Neither does that of a
    /// removed server, which can only share the outcome of the others.
    pub(crate) fn unended_branch<'t>(&self, transaction: &'t Transaction) -> Option<&'t Branch> {
        if !transaction.is_guessed() || planted(Bug::OutcomeNotAwaited) {
            return None;
        }
        let is_awaited = |stream| self.head(stream).is_some() && !self.is_unfenced(stream);
        transaction.branches.iter().find(|branch| !branch.ended && is_awaited(branch.stream))
    }

    /// Returns the two-phase transactions without a commit, and all undecided ones with a commit.
    pub(crate) fn all_undecided(&self) -> impl Iterator<Item = &Transaction> {
        let committed = self.undecided.iter().map(|(_, id)| id);
        self.agenda.uncommitted.iter().chain(committed).filter_map(|id| self.transactions.get(*id))
    }

    /// Makes a commit of a guessed transaction wait for its round.
    pub(super) fn add_guessed_commit(&mut self, commit: UnprovedCommit) {
        let Some(found) = self.transactions.get_mut(commit.transaction) else { return };
        let Some(Guess::Open { unproved, .. }) = &mut found.guess else { return };
        if found.decision.is_some() {
            return;
        }
        let Some(record) = &mut found.commit else { return };
        *unproved += 1;
        record.discovered = false;
        self.discovery.add_commit(commit);
        self.pass_rounds();
    }

    /// Records that every stream has passed the round which proves a commit of this transaction.
    pub(super) fn prove_commit(&mut self, id: TransactionId, passed: &RoundPositions) {
        let Some(found) = self.transactions.get_mut(id) else { return };
        if let Some(Guess::Open { unproved, round }) = &mut found.guess {
            *unproved = unproved.saturating_sub(1);
            *round = Some(Arc::clone(passed));
            if *unproved > 0 {
                return;
            }
        }
        self.mark_discovered(id);
    }

    /// Ends a transaction's wait for further parts.
    pub(super) fn settle_guess(&mut self, id: TransactionId) {
        if let Some(guess) = self.transactions.get_mut(id).and_then(|found| found.guess.as_mut()) {
            *guess = Guess::Settled;
        }
        self.mark_discovered(id);
    }

    pub(super) fn apply_guess(&mut self, item: GuessItem) {
        match item {
            GuessItem::Rules(rules) => self.guesses.rules = rules,
            GuessItem::Forced => self.apply_forced(),
            GuessItem::Proved => self.guesses.forced = None,
            GuessItem::PartsSkipped { number } => self.apply_parts_skipped(number),
        }
    }

    fn apply_forced(&mut self) {
        let marked = self.markers.total();
        self.guesses.forced = Some(Forced { logged_at: self.position, marked, round: None });
        // A backup cut can no longer tell which branches belong together.
        self.agenda.evicted.set_retaining(false);

        let committed: Vec<TransactionId> = self.undecided.iter().map(|(_, id)| *id).collect();
        for id in committed {
            // A hold hides a missing part, but could not take back one that is rolled back.
            if self.transactions.get(id).is_some_and(Transaction::is_guessed) {
                self.split_off_open_branches(id, |state, stream| state.head(stream).is_some());
            }
            self.settle_guess(id);
        }
        self.discovery.retain(|_| false);
    }
}
