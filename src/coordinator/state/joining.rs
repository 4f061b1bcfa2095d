//! Streams that join a log whose start is over, and streams that leave it. `coordinator/mod.rs` has the protocol.

use super::{Branch, OpenFence, Piece, Start, State, StreamRecord, TableSwitch};
use crate::coordinator::log::{CommitOrder, Fence};
use crate::planted::Bug;
use crate::record::{HybridTime, OpId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};

/// How far a stream is on its way in.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub enum Joining {
    /// Set when it joins; waits until its slot stands and all of its tables are copied. Rounds do not ask its server.
    Copying,
    /// Set then: rounds ask its server. Waits for its start fence to be taken.
    Counted,
    /// Set by the fence; waits until every stream has passed it, and everything that was prepared on any server has ended:
    /// what committed on the joining one before its slot stood may not have committed elsewhere yet.
    Fenced(OpenFence),
    /// Set when the fence is passed; waits until everything is decided that any stream carried by then.
    Passed {
        /// How far each stream had come.
        upto: Vec<(SourceTabletId, OpId)>,
    },
}

/// Times at which readers miss the rows of a stream that had to join anew.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// The number that the stream had before.
    pub stream: SourceTabletId,
    /// Its rows are hidden from this time on.
    pub from: HybridTime,
    /// The stream of its name shows them again from this time on; `MAX` before.
    pub until: HybridTime,
}

impl State {
    /// The stream that was joining anew at this time with a part of the table, and when: a read there would miss rows.
    /// What leaves for good is not missed.
    #[must_use]
    pub fn absent(&self, table: &str, time: HybridTime) -> Option<(&StreamRecord, Absence)> {
        self.absences.iter().filter(|absence| (absence.from..absence.until).contains(&time)).find_map(|absence| {
            let record = self.stream(absence.stream)?;
            let is_awaited =
                absence.until < HybridTime::MAX || self.stream_named(&record.name).is_some_and(|s| !s.left);
            let had = record.copies.iter().any(|copy| copy.table == table);
            (is_awaited && had).then_some((record, *absence))
        })
    }

    /// Whether a stream that is new to the log has to be kept back until it was taken in.
    pub(super) fn joins_late(&self) -> bool {
        self.start != Start::Slots && self.commit_order != CommitOrder::CommonClock
    }

    /// Streams whose servers rounds ask: the others are on their way in, and nothing of them is seen.
    pub(crate) fn counted(&self) -> impl Iterator<Item = SourceTabletId> + '_ {
        let counts = |joining: &Option<Joining>| !matches!(joining, Some(Joining::Copying));
        self.streams.iter().filter(move |s| !s.left && counts(&s.joining)).map(|s| s.stream)
    }

    pub(super) fn fold_join_fence(&mut self, streams: &[SourceTabletId], fence: &Fence) {
        for stream in streams {
            if let Some(record) = self.stream_mut(*stream) {
                record.joining = Some(Joining::Fenced(OpenFence::new(fence)));
            }
        }
        self.pass_joins();
    }

    /// Moves on every stream on its way in whose fence is passed.
    pub(super) fn pass_joins(&mut self) {
        for number in 0..self.streams.len() {
            if self.streams[number].joining.is_none() {
                continue;
            }
            let heads: Vec<OpId> =
                self.streams.iter().map(|record| if record.left { OpId::MAX } else { record.head }).collect();
            let head = |s: SourceTabletId| heads.get(s.0 as usize).copied().unwrap_or(OpId::MAX);
            let record = &mut self.streams[number];
            let Some(Joining::Fenced(fence)) = &mut record.joining else { continue };
            if fence.is_passed(head, Bug::JoinWithoutPrepared) {
                let upto = fence.fence().positions.iter().map(|(stream, _)| (*stream, head(*stream))).collect();
                record.joining = Some(Joining::Passed { upto });
            }
        }
    }

    /// The stream leaves for good: what it did not end will not be ended by it, and it acknowledges nothing any more.
    pub(super) fn fold_left(&mut self, stream: SourceTabletId) {
        let position = self.position;
        let (from, was_shown) = (self.last_time, self.joins_late());
        let Some(record) = self.stream_mut(stream) else { return };
        record.left = true;
        record.joining = None;
        record.unacknowledged.clear();
        if was_shown && !record.copies.is_empty() {
            // The entry hid them at the newest time of the log. Whoever leaves for good has none.
            self.absences.push(Absence { stream, from, until: HybridTime::MAX });
        }
        self.open_fences_mut().for_each(|fence| fence.leave(stream));
        self.open_names.remove(&stream);
        self.scopes.remove(&stream);
        self.incidents.forget_stream(stream);
        let ids: Vec<TransactionId> = {
            let touched = self.transactions.iter().filter(|t| t.branches.iter().any(|b| b.stream == stream));
            let mut ids: Vec<_> = touched.map(|t| t.id).collect();
            ids.sort_unstable();
            ids
        };
        for id in ids {
            let Some(found) = self.transactions.get_mut(id) else { continue };
            found.branches.iter_mut().filter(|b| b.stream == stream).for_each(|b| b.unacknowledged = false);
            if found.decision.is_none() && self.commit_order != CommitOrder::CommonClock {
                let lost: Vec<_> =
                    found.branches.iter().filter(|b| b.stream == stream && !b.ended).map(|b| b.id()).collect();
                // One that joins again brings its part with its copy.
                let is_removed = self.streams.get(stream.0 as usize).filter(|record| record.copies.is_empty());
                if let Some(record) =
                    is_removed.filter(|_| was_shown && !lost.is_empty() && found.branches.len() > lost.len())
                {
                    let message = format!(
                        "transaction {} had a part on the removed source server {}, and is applied without it",
                        found.source, record.name
                    );
                    self.incidents.note_partial(found.source.to_string(), message);
                }
                for branch in lost {
                    let Some(place) = found.branches.iter().position(|b| b.id() == branch) else { continue };
                    if found.branches.len() == 1 {
                        found.branches[place].ended = true;
                        found.doomed = true;
                    } else {
                        let branch = found.branches.remove(place);
                        self.by_branch.remove(&branch.id());
                        let (branch, tablets) = (branch.id(), branch.tablets);
                        self.work.push(position, Piece::Discarded { branch, tablets });
                    }
                }
                self.agenda.push(id);
            }
            self.wake_waiters(id);
            self.forget_if_finished(id);
        }
        // Those of a doomed one are discarded: it makes no difference whether now or then.
        let undecided = self.transactions.iter().filter(|t| t.decision.is_none() && !t.doomed);
        let known = undecided.flat_map(|t| &t.branches).filter(|branch| branch.stream == stream);
        let mut kept: Vec<_> = known.map(Branch::id).collect();
        kept.sort_unstable();
        self.work.push(position, Piece::Left { stream, kept });
        self.pass_rounds();
        self.pass_start();
        self.pass_joins();
    }

    pub(super) fn fold_shown(&mut self, stream: SourceTabletId, table: &str, base: HybridTime, time: HybridTime) {
        self.last_time = self.last_time.max(time);
        let (number, position) = (self.tables.number(table), self.position);
        if let Some(copy) = self.table_copy_mut(stream, table) {
            (copy.shown, copy.shown_at) = (Some(base), position);
            self.switched(stream, number, TableSwitch::Shown { base, time });
        }
    }

    pub(super) fn fold_stream_shown(&mut self, stream: SourceTabletId, time: HybridTime) {
        self.last_time = self.last_time.max(time);
        let Some(record) = self.stream_mut(stream) else { return };
        record.joining = None;
        let name = record.name.clone();
        let streams = &self.streams;
        let is_it = |absence: &&mut Absence| {
            let before = streams.get(absence.stream.0 as usize);
            absence.until == HybridTime::MAX && before.is_some_and(|before| before.name == name)
        };
        self.absences.iter_mut().filter(is_it).for_each(|absence| absence.until = time);
    }

    pub(super) fn switched(&mut self, stream: SourceTabletId, table: crate::record::TableId, switch: TableSwitch) {
        self.work.push(self.position, Piece::Switched { stream, table, switch });
    }

    /// Streams whose start fence is to be taken.
    pub(crate) fn to_be_fenced(&self) -> Vec<SourceTabletId> {
        let counted = self.streams.iter().filter(|s| !s.left && s.joining == Some(Joining::Counted));
        counted.map(|s| s.stream).collect()
    }
}
