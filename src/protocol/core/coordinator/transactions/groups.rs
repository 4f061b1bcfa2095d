//! Transactions that wait for each other are decided together (rule "markers").
//!
//! A transaction **needs** the earlier writers of its rows, and the other parts of its marked
//! transactions. Parts commit at different times, so these dependencies can form cycles: T wrote a
//! row before U on one server, and U before T on another. A **group** is a strongly connected
//! component of the dependency graph. It is decided when every member's own gate is open, and all
//! its dependencies are decided.
//!
//! A group waits for one dependency at a time, so the waits form trees. A wait that would lead back
//! to the group itself closes a cycle, and the groups on that cycle are merged. None of this is in
//! the log: a new leader finds the same groups again.

use super::state::{Branch, CommitState, Missing};
use crate::record::{BranchId, SourceTabletId, TransactionId};
use smallvec::SmallVec;
use std::collections::BTreeMap;

pub(super) type Members = SmallVec<TransactionId, 2>;

/// Whether a transaction can be committed, or what it waits for.
pub(super) enum Readiness {
    /// These transactions may be committed, but only together.
    Ready(Members),
    /// It needs the decision on this transaction.
    Needs(TransactionId),
    /// This member of its group lacks something other than a decision.
    Lacks(TransactionId, Missing),
}

/// The groups that have been examined and could not be committed yet.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(crate) struct Groups {
    /// Groups by name. A group's name is the ID of one of its members.
    waiting: BTreeMap<TransactionId, WaitingGroup>,
    /// Maps the other members of each group to its name.
    names: BTreeMap<TransactionId, TransactionId>,
}

#[derive(Clone, Debug, Hash, PartialEq)]
struct WaitingGroup {
    members: Members,
    /// Dependencies that have yet to be waited for.
    needs: Members,
    /// The dependency that the group last waited for. It may have been decided since.
    awaited: Option<AwaitedNeed>,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
struct AwaitedNeed {
    need: TransactionId,
    /// The end of the chain of waits when it was last followed. Avoids walking long chains
    /// repeatedly.
    root: TransactionId,
}

impl Groups {
    /// Evaluates an undecided transaction's group. A group that is ready is removed.
    pub(super) fn examine(&mut self, state: &CommitState, id: TransactionId) -> Readiness {
        let mut name = self.name(id);
        if let Some(awaited) = self.awaited(state, name) {
            return Readiness::Needs(awaited.need);
        }

        // The group is out of the map while it is examined, so a chain of waits that reaches it
        // ends there.
        let alone =
            || WaitingGroup { members: Members::from([id]), needs: Members::new(), awaited: None };
        let mut group = self.waiting.remove(&name).unwrap_or_else(alone);
        let readiness = loop {
            let Some(need) = group.needs.pop() else {
                // The list of dependencies may have been partial, and merging adds members. So the
                // group is ready only when a fresh search finds none.
                match self.needs(state, name, &group.members) {
                    Ok(needs) if needs.is_empty() => return self.dissolve(group.members),
                    Ok(needs) => group.needs = needs,
                    // A single transaction has no membership that would need to be remembered.
                    Err(lacks) if group.members.len() == 1 => return lacks,
                    Err(lacks) => break lacks,
                }
                continue;
            };
            if !state.is_undecided(need) {
                continue;
            }

            let root = self.root(state, need);
            if root != name {
                self.compress_path(state, need, root);
                group.awaited = Some(AwaitedNeed { need, root });
                break Readiness::Needs(need);
            }
            // The chain of waits leads back to this group, so waiting would be a deadlock.
            name = self.merge_cycle(name, &mut group, need);
        };

        self.waiting.insert(name, group);
        readiness
    }

    /// Returns the name of the group that a transaction ultimately waits for.
    pub(super) fn root(&self, state: &CommitState, id: TransactionId) -> TransactionId {
        let mut name = self.name(id);
        while let Some(next) = self.next(state, name) {
            name = next;
        }
        name
    }

    /// Forgets the groups of transactions that are decided with everything they need (`cuts.rs`).
    pub(super) fn forget(&mut self, members: &[TransactionId]) {
        for member in members {
            self.waiting.remove(member);
            self.names.remove(member);
        }
    }

    pub(super) fn contains(&self, id: TransactionId) -> bool {
        self.waiting.contains_key(&self.name(id))
    }

    /// Returns the name of a transaction's group, which is its own ID if it is alone.
    fn name(&self, id: TransactionId) -> TransactionId {
        self.names.get(&id).copied().unwrap_or(id)
    }

    /// Returns the dependency that a group waits for, unless that has been decided.
    fn awaited(&self, state: &CommitState, name: TransactionId) -> Option<AwaitedNeed> {
        self.waiting.get(&name)?.awaited.filter(|awaited| state.is_undecided(awaited.need))
    }

    /// Takes one step towards the root. While the cached root is undecided, so is everything on the
    /// path to it.
    fn next(&self, state: &CommitState, name: TransactionId) -> Option<TransactionId> {
        let AwaitedNeed { need, root } = self.awaited(state, name)?;
        Some(self.name(if state.is_undecided(root) { root } else { need }))
    }

    /// Caches the root in every group on the way to it.
    fn compress_path(&mut self, state: &CommitState, from: TransactionId, root: TransactionId) {
        let mut name = self.name(from);
        while let Some(next) = self.next(state, name) {
            if let Some(WaitingGroup { awaited: Some(awaited), .. }) = self.waiting.get_mut(&name) {
                awaited.root = root;
            }
            name = next;
        }
    }

    /// Merges the groups on the path from a dependency back to this group. Returns the new name,
    /// which is that of the larger group.
    fn merge_cycle(
        &mut self,
        mut name: TransactionId,
        group: &mut WaitingGroup,
        need: TransactionId,
    ) -> TransactionId {
        let mut next = Some(need);
        while let Some((other_name, mut other)) =
            next.and_then(|next| self.waiting.remove_entry(&self.name(next)))
        {
            next = other.awaited.take().map(|awaited| awaited.need);
            // Only the members of the smaller group need a new name.
            if other.members.len() > group.members.len() {
                std::mem::swap(group, &mut other);
                name = other_name;
            }
            self.names.extend(other.members.iter().map(|member| (*member, name)));
            group.members.append(&mut other.members);
            group.needs.append(&mut other.needs);
        }
        name
    }

    /// Forgets a group that is ready, and returns its members in the order of their IDs.
    fn dissolve(&mut self, mut members: Members) -> Readiness {
        for member in &members {
            self.names.remove(member);
        }
        members.sort_unstable();
        Readiness::Ready(members)
    }

    /// Returns some of a group's dependencies on other transactions. The list is empty only if
    /// there are none. Fails with `Readiness::Lacks` if a member's own gate is closed.
    fn needs(
        &self,
        state: &CommitState,
        name: TransactionId,
        members: &[TransactionId],
    ) -> Result<Members, Readiness> {
        let is_outside = |id: &TransactionId| self.name(*id) != name;
        let mut needs = Members::new();
        // Among the branches that wait for every earlier branch, the last one in each stream covers
        // the others.
        let mut last: BTreeMap<SourceTabletId, &Branch> = BTreeMap::new();
        for member in members.iter().filter_map(|id| state.transactions.get(*id)) {
            if let Some(missing) = state.missing_except_decisions(member) {
                return Err(Readiness::Lacks(member.id, missing));
            }
            needs.extend(state.markers.other_parts(member.id).filter(is_outside));
            for branch in member.branches.iter().filter(|branch| !branch.inside_cut) {
                for &after in branch.after() {
                    if after != BranchId::every_earlier(branch.stream) {
                        needs.extend(state.writers(after, branch).filter(is_outside));
                    } else if last
                        .get(&branch.stream)
                        .is_none_or(|last| last.opened < branch.opened)
                    {
                        last.insert(branch.stream, branch);
                    }
                }
            }
        }

        // Such a branch may depend on a whole backlog, so only the nearest writers are listed. The
        // caller asks again when those are decided.
        for (stream, branch) in last {
            let earlier = state.writers(BranchId::every_earlier(stream), branch).rev();
            needs.extend(earlier.filter(is_outside).take(members.len()));
        }
        Ok(needs)
    }
}
