//! Tracks which parts of marked transactions have arrived (rule "markers").
//!
//! Each part is an ordinary transaction with its own record. A marked transaction is **open** from
//! its first part on. It is **closed** when it has as many distinct parts as any of them declares,
//! or when the missing parts are abandoned. Until then its parts wait; after that they wait for
//! each other, and so are decided together (`groups.rs`).
//!
//! The ID of a closed transaction is remembered for a while. A part that arrives after its ID was
//! abandoned is treated as a standalone transaction. One that has arrived before opens another
//! *use* of the ID, and each part joins the oldest use that lacks its number. Only a repeated part
//! without writes stands alone, because an application that retries a commit sends those.

use super::recent_ids::RecentIds;
use super::{Agenda, Marked, MarkedPart, MarkerError};
use crate::planted::{Bug, planted};
use crate::record::{Marker, TransactionId};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// The undecided marked transactions. They are numbered from 1, in order of first arrival.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct Markers {
    /// The last number assigned.
    last_number: u64,
    /// The transactions that still lack a part, by number.
    open: BTreeMap<u64, Marked>,
    open_by_id: OpenUses,
    /// The transactions that wait only for their decision, by number.
    closed: BTreeMap<u64, Marked>,
    by_part: BTreeMap<TransactionId, PartOf>,
    /// The IDs that recently got all their parts. A further part is repeated.
    completed: RecentIds,
    /// The IDs that were recently given up. A further part is late.
    abandoned: RecentIds,
}

/// The numbers of the open transactions by the ID in their markers, oldest first. Snapshots store
/// them as pairs, like the map of the releases that had one number for each ID.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<(String, u64)>", into = "Vec<(String, u64)>")]
struct OpenUses(BTreeMap<String, VecDeque<u64>>);

impl OpenUses {
    fn push(&mut self, id: String, number: u64) {
        self.0.entry(id).or_default().push_back(number);
    }

    fn remove(&mut self, id: &str, number: u64) {
        let Some(uses) = self.0.get_mut(id) else { return };
        if let Ok(index) = uses.binary_search(&number) {
            uses.remove(index);
        }
        if uses.is_empty() {
            self.0.remove(id);
        }
    }
}

impl From<Vec<(String, u64)>> for OpenUses {
    fn from(pairs: Vec<(String, u64)>) -> Self {
        let mut all = Self::default();
        for (id, number) in pairs {
            all.push(id, number);
        }
        all
    }
}

impl From<OpenUses> for Vec<(String, u64)> {
    fn from(all: OpenUses) -> Self {
        let mut pairs = Self::new();
        for (id, uses) in all.0 {
            pairs.extend(uses.into_iter().map(|number| (id.clone(), number)));
        }
        pairs
    }
}

/// The marked transactions that one single-server transaction is a part of.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
struct PartOf {
    numbers: SmallVec<u64, 1>,
    /// How many of them are open.
    open: u32,
}

impl Markers {
    /// Returns how many marked transactions the log has ever recorded.
    pub(crate) fn total(&self) -> u64 {
        self.last_number
    }

    pub(crate) fn oldest_open(&self) -> Option<u64> {
        self.open.keys().next().copied()
    }

    /// Returns the marked transactions that lack a part, with their numbers, oldest first.
    pub(crate) fn open(&self) -> impl Iterator<Item = (u64, &Marked)> {
        self.open.iter().map(|(number, marked)| (*number, marked))
    }

    pub(crate) fn undecided(&self) -> impl Iterator<Item = &Marked> {
        self.open.values().chain(self.closed.values())
    }

    /// Whether the transaction is a part of a marked transaction that lacks other parts, and whose
    /// number is above `forced`.
    pub(super) fn lacks_parts(&self, id: TransactionId, forced: u64) -> bool {
        let Some(part) = self.by_part.get(&id).filter(|part| part.open > 0) else { return false };
        !planted(Bug::PartsNotAwaited)
            && part.numbers.iter().any(|number| *number > forced && self.open.contains_key(number))
    }

    /// Whether all marked transactions up to this number are decided.
    pub(crate) fn are_decided_upto(&self, number: u64) -> bool {
        self.open.range(..=number).chain(self.closed.range(..=number)).next().is_none()
    }

    /// Returns the first open marked transaction that this transaction is a part of.
    pub(crate) fn open_of(&self, id: TransactionId) -> Option<&Marked> {
        self.by_part.get(&id)?.numbers.iter().find_map(|number| self.open.get(number))
    }

    /// Returns the other undecided parts of the closed marked transactions that this transaction is
    /// a part of.
    pub(crate) fn other_parts(&self, id: TransactionId) -> impl Iterator<Item = TransactionId> {
        let numbers = self.by_part.get(&id).into_iter().flat_map(|part| &part.numbers);
        let parts =
            numbers.filter_map(|number| self.closed.get(number)).flat_map(|marked| &marked.parts);
        let others = parts.map(|part| part.transaction);
        others.filter(move |other| *other != id && self.by_part.contains_key(other))
    }

    /// Adds a part, taking its number from its marker. Returns the error in the marker, if any.
    /// If the part is repeated, it opens another use of its ID only with `may_reuse_id`.
    pub(crate) fn add_part(
        &mut self,
        marker: &Marker,
        part: MarkedPart,
        may_reuse_id: bool,
        agenda: &mut Agenda,
    ) -> Option<(MarkerError, String)> {
        let (id, number, of) = match marker {
            Marker::Part { id, number, of } => (id, *number, *of),
            Marker::Unreadable(why) => {
                // Without an ID it can never be complete, so it waits until it is abandoned.
                let sequence = self.begin(None, 0);
                self.add(sequence, part, agenda);
                return Some((
                    MarkerError::Wrong,
                    format!("{why}; the transaction waits until `untorn skip` names it"),
                ));
            }
        };

        let report = |error, what: &str| {
            Some((error, format!("part {number} of {of} of marked transaction {id:?} {what}")))
        };
        let twice = |effect: &str| {
            let what = format!("arrived twice and {effect}; give each transaction a unique id");
            report(MarkerError::Twice, &what)
        };

        let lacking = self.use_without(id, number);
        let is_open = self.open_by_id.0.contains_key(id);
        if !is_open && self.abandoned.contains(id) {
            return report(MarkerError::Late, "arrived late and becomes visible on its own");
        }
        let is_repeated = lacking.is_none() && (is_open || self.completed.contains(id));
        if is_repeated && (!may_reuse_id || self.is_marked_as(part.transaction, id, number)) {
            return twice("becomes visible on its own");
        }
        let sequence = lacking.unwrap_or_else(|| self.begin(Some(id), of));
        let marked = self.open.get_mut(&sequence)?;

        // If the parts disagree, wait for the largest count, so that nothing is shown too early.
        let is_count_valid = marked.expected_parts == of && (1..=of).contains(&number);
        marked.expected_parts = marked.expected_parts.max(of).max(number);
        let awaited = marked.expected_parts;
        self.add(sequence, MarkedPart { number, ..part }, agenda);
        if is_repeated {
            return twice("waits for other parts of its own");
        }
        if is_count_valid {
            return None;
        }

        let what = format!(
            "is numbered inconsistently, so {awaited} parts are expected; number the parts from \
             1, all with the same \"of\""
        );
        report(MarkerError::Wrong, &what)
    }

    /// Returns the oldest open use of an ID that lacks the part with this number.
    fn use_without(&self, id: &str, number: u32) -> Option<u64> {
        let uses = self.open_by_id.0.get(id)?;
        // The uses get each part in their order, so those that have it come first.
        let has_part = |sequence: &u64| self.open.get(sequence).is_some_and(|m| m.has_part(number));
        uses.get(uses.partition_point(has_part)).copied()
    }

    /// Whether a transaction has carried this marker already.
    fn is_marked_as(&self, transaction: TransactionId, id: &str, number: u32) -> bool {
        let is_same = |part: &MarkedPart| part.transaction == transaction && part.number == number;
        let sequences = self.by_part.get(&transaction).into_iter().flat_map(|part| &part.numbers);
        sequences
            .filter_map(|sequence| self.open.get(sequence).or_else(|| self.closed.get(sequence)))
            .any(|marked| marked.id.as_deref() == Some(id) && marked.parts.iter().any(is_same))
    }

    /// Opens a marked transaction, and returns its number.
    fn begin(&mut self, id: Option<&String>, expected_parts: u32) -> u64 {
        self.last_number += 1;
        self.open.insert(
            self.last_number,
            Marked { id: id.cloned(), expected_parts, parts: SmallVec::new() },
        );
        if let Some(id) = id {
            self.open_by_id.push(id.clone(), self.last_number);
        }
        self.last_number
    }

    /// Adds a part to the open transaction with the number `sequence`, and closes it if that was
    /// the last part.
    fn add(&mut self, sequence: u64, part: MarkedPart, agenda: &mut Agenda) {
        let Some(marked) = self.open.get_mut(&sequence) else { return };
        marked.parts.push(part);
        let part_of = self.by_part.entry(part.transaction).or_default();
        part_of.numbers.push(sequence);
        part_of.open += 1;
        if marked.is_complete() {
            self.close(sequence, agenda);
        }
    }

    /// Closes the oldest open marked transaction, if its number is at most `upto`.
    pub(super) fn abandon_next(&mut self, upto: u64, agenda: &mut Agenda) -> Option<Marked> {
        let oldest = self.oldest_open()?;
        if oldest > upto {
            return None;
        }
        self.abandon(oldest, agenda)
    }

    /// Closes the marked transaction with this number, if it is open.
    pub(super) fn abandon(&mut self, number: u64, agenda: &mut Agenda) -> Option<Marked> {
        let marked = self.open.get(&number)?.clone();
        self.close(number, agenda);
        Some(marked)
    }

    /// Stops waiting for further parts of a marked transaction, and schedules those that it has.
    fn close(&mut self, sequence: u64, agenda: &mut Agenda) {
        let Some(marked) = self.open.remove(&sequence) else { return };
        if let Some(id) = &marked.id {
            self.open_by_id.remove(id, sequence);
            if marked.is_complete() {
                self.completed.push(id);
            } else {
                self.abandoned.push(id);
            }
        }
        for part in &marked.parts {
            self.by_part.entry(part.transaction).and_modify(|part_of| part_of.open -= 1);
            agenda.push(part.transaction);
        }
        // If all its parts were forced, no decision would remove it.
        if marked.parts.iter().any(|part| self.by_part.contains_key(&part.transaction)) {
            self.closed.insert(sequence, marked);
        }
    }

    /// Removes a decided transaction, and the marked transactions that it is a part of.
    pub(super) fn remove_decided(&mut self, id: TransactionId, agenda: &mut Agenda) {
        let Some(part_of) = self.by_part.remove(&id) else { return };
        for number in &part_of.numbers {
            // A backup cut that is being taken must still be able to check its parts.
            if let Some(marked) = self.closed.remove(number) {
                agenda.evicted.push_marked(marked);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::codec::encode_payload_into;

    #[test]
    fn the_open_ids_of_an_earlier_snapshot_are_read() {
        let stored = BTreeMap::from([("x".to_owned(), 7_u64), ("y".to_owned(), 3)]);
        let mut bytes = Vec::new();
        encode_payload_into(&stored, &mut bytes).unwrap();
        let read: OpenUses = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(Vec::from(read), Vec::from_iter(stored));
    }
}
