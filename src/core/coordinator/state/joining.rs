//! The state of streams that join a log after its start phase, and of streams that leave it.
//! `coordinator/mod.rs` describes the protocol.
//!
//! A joining stream stays hidden while it goes through the phases of `Joining`. A stream that
//! cannot resume *rejoins*: it leaves, and a stream with the same name and a new ID joins. The time
//! in between, when its rows are missing, is an `Absence`.

use super::{Branch, OpenFence, StartPhase, State, StreamRecord, TableSwitch, WorkItem};
use crate::coordinator::log::{CommitOrder, Fence};
use crate::planted::{Bug, planted};
use crate::record::{BranchId, HybridTime, OpId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};

/// The progress of a joining stream.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub enum Joining {
    /// The initial phase; waits until the stream's slot exists and all of its tables are copied.
    /// Rounds do not include its server.
    Copying,
    /// Rounds now include its server. Waits for its start fence to be taken.
    Counted,
    /// Set by the fence; waits until every stream has passed it, and everything that was prepared
    /// on any server has ended: a transaction that committed on the joining server before its slot
    /// existed may not have committed elsewhere yet.
    Fenced(OpenFence),
    /// Set when the fence is passed; waits until everything that any stream had carried by then is
    /// decided.
    Passed {
        /// The position that each stream had reached.
        upto: Vec<(SourceTabletId, OpId)>,
    },
}

/// A period during which the rows of a rejoining stream are missing.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// The stream's previous ID.
    pub stream: SourceTabletId,
    /// Its rows are hidden from this time on.
    pub from: HybridTime,
    /// The new stream of the same name makes them visible again from this time on; `MAX` until it
    /// does.
    pub until: HybridTime,
}

impl State {
    /// Checks whether a read of the table at this time would miss the rows of a rejoining stream.
    /// If so, returns that stream's old record and its absence. Streams that leave permanently do
    /// not count.
    #[must_use]
    pub fn absent(&self, table: &str, time: HybridTime) -> Option<(&StreamRecord, Absence)> {
        self.absences
            .iter()
            .filter(|absence| (absence.from..absence.until).contains(&time))
            .find_map(|absence| {
                let record = self.stream(absence.stream)?;
                let is_awaited = absence.until < HybridTime::MAX
                    || self.stream_named(&record.name).is_some_and(|s| !s.left);
                let had_table = record.copies.iter().any(|copy| copy.table == table);
                (is_awaited && had_table).then_some((record, *absence))
            })
    }

    /// Whether a stream that is new to the log must stay hidden until it has finished joining.
    pub(crate) fn joins_late(&self) -> bool {
        self.start != StartPhase::Slots && self.commit_order != CommitOrder::CommonClock
    }

    /// Returns the streams whose servers rounds include. The others are still copying, and nothing
    /// of them is visible.
    pub(crate) fn counted_streams(&self) -> impl Iterator<Item = SourceTabletId> + '_ {
        let counts = |joining: &Option<Joining>| !matches!(joining, Some(Joining::Copying));
        self.streams.iter().filter(move |s| !s.left && counts(&s.joining)).map(|s| s.stream)
    }

    pub(super) fn apply_join_fence(&mut self, streams: &[SourceTabletId], fence: &Fence) {
        for stream in streams {
            if let Some(record) = self.stream_mut(*stream) {
                record.joining = Some(Joining::Fenced(OpenFence::new(fence)));
            }
        }
        self.advance_joins();
    }

    /// Advances every joining stream whose fence is passed.
    pub(super) fn advance_joins(&mut self) {
        for index in 0..self.streams.len() {
            if self.streams[index].joining.is_none() {
                continue;
            }

            // A stream that has left counts as having passed every position.
            let heads: Vec<OpId> = self
                .streams
                .iter()
                .map(|record| if record.left { OpId::MAX } else { record.head })
                .collect();
            let head = |s: SourceTabletId| heads.get(s.0 as usize).copied().unwrap_or(OpId::MAX);
            let record = &mut self.streams[index];
            let Some(Joining::Fenced(fence)) = &mut record.joining else { continue };
            let mut is_passed = fence.is_passed(head);
            if planted(Bug::JoinWithoutPrepared) {
                is_passed = fence.is_reached(head);
            }
            if is_passed {
                let upto = fence
                    .fence()
                    .positions
                    .iter()
                    .map(|(stream, _)| (*stream, head(*stream)))
                    .collect();
                record.joining = Some(Joining::Passed { upto });
            }
        }
    }

    /// Removes a stream permanently: its open branches will never end, and it acknowledges nothing
    /// more.
    pub(super) fn apply_left(&mut self, stream: SourceTabletId) {
        let Some(record) = self.stream(stream) else { return };
        // A stream that leaves permanently has no copies by now.
        let will_rejoin = !record.copies.is_empty();
        if will_rejoin && self.joins_late() {
            // The entry hid its copies at the log's newest time.
            self.absences.push(Absence { stream, from: self.last_time, until: HybridTime::MAX });
        }

        self.removals.leaving.remove(&stream);
        self.scopes.remove(&stream);
        self.incidents.remove_stream(stream, will_rejoin);
        // A stream that rejoins delivers its part of a transaction with its copy.
        self.detach(stream, |_| true, !will_rejoin);

        // The branches of a doomed transaction will be discarded anyway, so they need not be
        // retained.
        let undecided = self.transactions.iter().filter(|t| t.decision.is_none() && !t.doomed);
        let known = undecided.flat_map(|t| &t.branches).filter(|branch| branch.stream == stream);
        let mut retained: Vec<_> = known.map(Branch::id).collect();
        retained.sort_unstable();
        self.work.push(self.position, WorkItem::Left { stream, retained });
    }

    /// Stops waiting for a stream, and discards its open branches for which `is_lost` is true.
    /// `is_final` means that no copy will make up for them, so a transaction that continues without
    /// them is recorded as an incident.
    pub(super) fn detach(
        &mut self,
        stream: SourceTabletId,
        is_lost: impl Fn(&Branch) -> bool,
        is_final: bool,
    ) {
        let is_reported = is_final && self.joins_late();
        let Some(record) = self.stream_mut(stream) else { return };
        record.left = true;
        record.joining = None;
        record.unacknowledged.clear();
        let name = record.name.clone();
        for fence in self.open_fences_mut() {
            fence.leave(stream);
        }

        self.open_names.remove(&stream);
        let touched =
            self.transactions.iter().filter(|t| t.branches.iter().any(|b| b.stream == stream));
        let mut ids: Vec<TransactionId> = touched.map(|t| t.id).collect();

        // The order of the records in memory is unspecified, and every replay must give the same
        // state.
        ids.sort_unstable();
        for id in ids {
            let Some(found) = self.transactions.get_mut(id) else { continue };
            // The stream will acknowledge nothing more, so eviction must not wait for it.
            for b in found.branches.iter_mut().filter(|b| b.stream == stream) {
                b.unacknowledged = false;
            }
            if found.decision.is_none() && self.commit_order != CommitOrder::CommonClock {
                let open = found.branches.iter().filter(|b| b.stream == stream && !b.ended);
                let lost: Vec<_> = open.filter(|b| is_lost(b)).map(Branch::id).collect();
                if is_reported && !lost.is_empty() && found.branches.len() > lost.len() {
                    let message = format!(
                        "transaction {} had a part on the removed source server {name}, and is \
                         applied without it",
                        found.source
                    );
                    self.incidents.record_partial(found.source.to_string(), message);
                }
                for branch in lost {
                    self.discard_lost_branch(id, branch);
                }
                self.agenda.push(id);
            }
            self.wake_waiters(id);
            self.evict_if_finished(id);
        }

        // Rounds and fences may have been waiting for only this stream.
        self.pass_rounds();
        self.advance_start();
        self.advance_joins();
    }

    /// Takes a branch that will never end out of its transaction. If it is the last one, the
    /// transaction is aborted instead.
    fn discard_lost_branch(&mut self, id: TransactionId, branch: BranchId) {
        let Some(transaction) = self.transactions.get_mut(id) else { return };
        let Some(index) = transaction.branches.iter().position(|b| b.id() == branch) else {
            return;
        };
        if transaction.branches.len() == 1 {
            transaction.branches[index].ended = true;
            transaction.doomed = true;
            return;
        }
        let tablets = transaction.branches.remove(index).tablets;
        self.by_branch.remove(&branch);
        self.work.push(self.position, WorkItem::Discarded { branch, tablets });
    }

    /// Makes the copy with this base visible from `time` on, and tells the replica tablets.
    pub(super) fn apply_copy_visible(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        base: HybridTime,
        time: HybridTime,
    ) {
        self.last_time = self.last_time.max(time);
        let table_id = self.tables.get_or_assign_id(table);
        let position = self.position;
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.visible_base = Some(base);
            copy.visible_at = position;
            self.push_switch(stream, table_id, TableSwitch::Visible { base, time });
        }
    }

    /// Completes a stream's join, which ends the absences of earlier streams of its name.
    pub(super) fn apply_stream_visible(&mut self, stream: SourceTabletId, time: HybridTime) {
        self.last_time = self.last_time.max(time);
        let Some(record) = self.stream_mut(stream) else { return };
        record.joining = None;
        let name = record.name.clone();
        for absence in &mut self.absences {
            let absent = self.streams.get(absence.stream.0 as usize);
            if absence.until == HybridTime::MAX && absent.is_some_and(|absent| absent.name == name)
            {
                absence.until = time;
            }
        }
    }

    pub(super) fn push_switch(
        &mut self,
        stream: SourceTabletId,
        table: crate::record::TableId,
        switch: TableSwitch,
    ) {
        self.work.push(self.position, WorkItem::Switched { stream, table, switch });
    }

    /// Returns the streams that are waiting for a start fence to be taken.
    pub(crate) fn awaiting_fence(&self) -> Vec<SourceTabletId> {
        let counted =
            self.streams.iter().filter(|s| !s.left && s.joining == Some(Joining::Counted));
        counted.map(|s| s.stream).collect()
    }
}
