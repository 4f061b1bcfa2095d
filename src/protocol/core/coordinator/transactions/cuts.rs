//! Finds sets of transactions that can be decided only together (rule "guesses").
//!
//! A transaction *needs* those that precede it, the other parts that its markers name and, if it is
//! ambiguous, all that overlap it (`state/guesses.rs`). These needs can form cycles, so the gate
//! opens for none of the transactions alone. A search follows the needs from one transaction. If it
//! finds a set that needs nothing else, and lacks no record, that set is a safe *cut*.
//!
//! Unlike `groups.rs`, a search keeps nothing for the next one, because an overlap ends when a gid
//! turns out to be matched, or its branch is rolled back.

use super::state::{Branch, CommitState, CutEvent, Transaction};
use crate::coordinator::log::CommitOrder;
use crate::limits::CUT_SEARCH_SIZES;
use crate::record::{BranchId, OpId, SourceTabletId, TransactionId};
use byteview::ByteView;
use rustc_hash::FxHashSet;
use std::collections::{BTreeMap, VecDeque};

/// The transactions that may have branches of each other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Unmatched,
    Gid(ByteView),
}

/// The undecided branches of a class by stream, in the order in which they opened.
type ClassBranches = BTreeMap<SourceTabletId, VecDeque<(OpId, TransactionId)>>;

/// Searches for cuts. Between its searches, the state may change only by decisions.
#[derive(Default)]
pub(super) struct CutFinder {
    /// The classes that a search has needed so far.
    classes: BTreeMap<Class, ClassBranches>,
    /// With `release = "atomic"`: the transactions that a failed search has reached.
    blocked: FxHashSet<TransactionId>,
}

/// Why a search has found no cut.
#[derive(PartialEq, Eq)]
enum Failure {
    /// A transaction of the set lacks a record.
    Blocked,
    /// The set has exceeded the size that was asked for.
    TooLarge,
}

/// Returns the undecided commits at the fronts of the cut queues.
pub(super) fn fronts(state: &CommitState) -> impl Iterator<Item = &Transaction> {
    state.streams.iter().filter_map(|record| match record.cut_queue.front()? {
        CutEvent::Commit { transaction } => state.transactions.get(*transaction),
        CutEvent::Prepare { .. } => None,
    })
}

impl CutFinder {
    /// With `release = "ordered"`: returns a cut that begins at the front of some stream.
    pub(super) fn next_in_order(&mut self, state: &CommitState) -> Option<Vec<TransactionId>> {
        let is_complete = |front: &&Transaction| state.missing_records(front).is_none();
        let mut seeds: Vec<&Transaction> = fronts(state).filter(is_complete).collect();

        // A large cut may contain a small one, after which the rest needs no common decision.
        for size in CUT_SEARCH_SIZES {
            for seed in std::mem::take(&mut seeds) {
                let mut search = Search::new(state, &mut self.classes);
                match search.run(seed, size) {
                    Ok(()) => return Some(search.into_members()),
                    Err(Failure::TooLarge) => seeds.push(seed),
                    Err(Failure::Blocked) => {}
                }
            }
        }
        None
    }

    /// With `release = "atomic"`: returns a cut that contains this transaction.
    pub(super) fn around(
        &mut self,
        state: &CommitState,
        id: TransactionId,
    ) -> Option<Vec<TransactionId>> {
        // Searching again from each member of a long chain would take quadratic time.
        let is_candidate = |t: &&Transaction| t.decision.is_none() && !self.blocked.contains(&t.id);
        let seed = state.transactions.get(id).filter(is_candidate)?;
        let mut search = Search::new(state, &mut self.classes);
        search.blocked = Some(&self.blocked);
        let result = search.run(seed, usize::MAX);
        let members = search.into_members();
        if result.is_ok() {
            return Some(members);
        }
        self.blocked.extend(members);
        None
    }
}

/// How much of a stream's cut queue a search has included.
#[derive(Clone, Copy, Default)]
struct QueueCursor {
    events: usize,
    /// Where the last included PREPARE opened.
    prepared: OpId,
}

/// One search. Its cursors only advance, so it takes time in proportion to its members.
struct Search<'a> {
    state: &'a CommitState,
    classes: &'a mut BTreeMap<Class, ClassBranches>,
    blocked: Option<&'a FxHashSet<TransactionId>>,
    members: FxHashSet<TransactionId>,
    /// The members whose needs have not all been followed. The last one is next.
    unfinished: Vec<&'a Transaction>,
    queues: BTreeMap<SourceTabletId, QueueCursor>,
    /// The transactions with a commit in the included part of a queue.
    at_cut: FxHashSet<TransactionId>,
    /// How many branches of each class and stream are included.
    overlapping: BTreeMap<(Class, SourceTabletId), usize>,
    /// With `release = "atomic"`: the position before which all of a stream's writers are included.
    written: BTreeMap<SourceTabletId, OpId>,
}

impl<'a> Search<'a> {
    fn new(state: &'a CommitState, classes: &'a mut BTreeMap<Class, ClassBranches>) -> Self {
        Self {
            state,
            classes,
            blocked: None,
            members: FxHashSet::default(),
            unfinished: Vec::new(),
            queues: BTreeMap::new(),
            at_cut: FxHashSet::default(),
            overlapping: BTreeMap::new(),
            written: BTreeMap::new(),
        }
    }

    fn into_members(self) -> Vec<TransactionId> {
        let mut members = Vec::from_iter(self.members);
        members.sort_unstable();
        members
    }

    /// Includes a transaction, and everything that it needs.
    fn run(&mut self, seed: &Transaction, size_max: usize) -> Result<(), Failure> {
        self.include(seed.id)?;
        while let Some(member) = self.unfinished.pop() {
            if self.members.len() > size_max {
                return Err(Failure::TooLarge);
            }

            // An obstacle is usually close to a front, so the needs of a new member come first.
            if self.state.commit_order == CommitOrder::Ordered {
                if let Some(earlier) = self.next_preceding(member)? {
                    self.unfinished.push(member);
                    self.include(earlier)?;
                    continue;
                }
            } else {
                self.include_writers(member)?;
            }

            let state = self.state;
            for part in state.markers.other_parts(member.id) {
                self.include(part)?;
            }
            if state.is_unmatched(member) {
                self.include_overlapping(member, &Class::Unmatched)?;
            }
            if state.is_reused(member) {
                self.include_overlapping(member, &Class::Gid(member.source.id.clone()))?;
            }
        }
        Ok(())
    }

    /// Makes a transaction a member, unless it is decided.
    fn include(&mut self, id: TransactionId) -> Result<(), Failure> {
        let state = self.state;
        let Some(transaction) = state.transactions.get(id).filter(|t| t.decision.is_none()) else {
            return Ok(());
        };
        if !self.members.insert(id) {
            return Ok(());
        }
        if transaction.doomed
            || self.blocked.is_some_and(|blocked| blocked.contains(&id))
            || state.missing_records(transaction).is_some()
        {
            return Err(Failure::Blocked);
        }
        self.unfinished.push(transaction);
        Ok(())
    }

    /// Advances in the cut queues until they include a member's PREPAREs and one of its commits.
    /// Stops at each commit on the way, and returns its transaction.
    fn next_preceding(&mut self, member: &Transaction) -> Result<Option<TransactionId>, Failure> {
        while let Some(stream) = self.stream_to_advance(member) {
            let cursor = self.queues.entry(stream).or_default();
            let record = self.state.stream(stream).ok_or(Failure::Blocked)?;
            let event = record.cut_queue.get(cursor.events).ok_or(Failure::Blocked)?;
            cursor.events += 1;
            match *event {
                CutEvent::Prepare { opened, .. } => cursor.prepared = opened,
                CutEvent::Commit { transaction } => {
                    self.at_cut.insert(transaction);
                    return Ok(Some(transaction));
                }
            }
        }
        Ok(None)
    }

    fn stream_to_advance(&self, member: &Transaction) -> Option<SourceTabletId> {
        let is_outside = |branch: &&Branch| {
            let cursor = self.queues.get(&branch.stream);
            !branch.inside_cut && cursor.is_none_or(|cursor| cursor.prepared < branch.opened)
        };
        if let Some(branch) = member.branches.iter().find(is_outside) {
            return Some(branch.stream);
        }
        if self.at_cut.contains(&member.id) || self.state.is_at_cut(member) {
            return None;
        }
        member.branches.iter().find(|branch| branch.ended).map(|branch| branch.stream)
    }

    /// Includes the transactions that wrote one of a member's keys first.
    fn include_writers(&mut self, member: &Transaction) -> Result<(), Failure> {
        let state = self.state;
        for branch in member.branches.iter().filter(|branch| !branch.inside_cut) {
            for &after in branch.after() {
                if after == BranchId::every_earlier(branch.stream) {
                    let written = self.written.entry(branch.stream).or_default();
                    if branch.opened <= *written {
                        continue;
                    }
                    *written = branch.opened;
                }
                for writer in state.writers(after, branch) {
                    self.include(writer)?;
                }
            }
        }
        Ok(())
    }

    /// Includes the transactions of a class that have a branch in a member's last round.
    fn include_overlapping(&mut self, member: &Transaction, class: &Class) -> Result<(), Failure> {
        let state = self.state;
        let by_stream = self
            .classes
            .entry(class.clone())
            .or_insert_with(|| class_branches(state, class, member));

        let mut overlapping = Vec::new();
        for (&stream, branches) in by_stream {
            // Two gids on one server overlap only by way of a third on another server.
            if *class == Class::Unmatched && member.branches.iter().any(|b| b.stream == stream) {
                continue;
            }
            let limit = round_position(state, member, stream);
            let next = self.overlapping.entry((class.clone(), stream)).or_default();
            if *next == 0 {
                while branches.pop_front_if(|(_, id)| !state.is_undecided(*id)).is_some() {}
            }
            while let Some((_, id)) = branches.get(*next).filter(|(opened, _)| *opened <= limit) {
                overlapping.push(*id);
                *next += 1;
            }
        }
        overlapping.into_iter().try_for_each(|id| self.include(id))
    }
}

/// Returns the position after which a stream has no branch of this transaction.
pub(super) fn round_position(
    state: &CommitState,
    transaction: &Transaction,
    stream: SourceTabletId,
) -> OpId {
    let mut positions = transaction.last_round().into_iter().flatten();
    match positions.find(|(of, _)| *of == stream) {
        Some((_, position)) => *position,
        // Rounds omit a stream that has left, and one that is hidden while it joins.
        None if state.head(stream).is_none() => OpId::MAX,
        None => OpId::ZERO,
    }
}

/// Collects the undecided branches of a class, to which `member` belongs.
fn class_branches(state: &CommitState, class: &Class, member: &Transaction) -> ClassBranches {
    let transactions: Vec<&Transaction> = match class {
        Class::Unmatched => state.all_undecided().filter(|t| state.is_unmatched(t)).collect(),
        Class::Gid(_) => state.uses(&member.source).filter(|t| t.decision.is_none()).collect(),
    };
    let mut by_stream = ClassBranches::new();
    for transaction in transactions {
        // What only a removed server has prepared will never commit.
        let is_removed = |branch: &Branch| state.head(branch.stream).is_none();
        if transaction.commit.is_none() && transaction.branches.iter().all(is_removed) {
            continue;
        }
        for branch in &transaction.branches {
            by_stream.entry(branch.stream).or_default().push_back((branch.opened, transaction.id));
        }
    }
    for branches in by_stream.values_mut() {
        branches.make_contiguous().sort_unstable();
    }
    by_stream
}
