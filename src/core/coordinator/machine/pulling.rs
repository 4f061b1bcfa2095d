//! Inputs from pullers: opening a stream, and reporting its progress.

use super::pending_log::PendingLog;
use super::{Coordinator, OpenBranchView, Promise, StreamOpening};
use crate::coordinator::Awaited;
use crate::coordinator::log::{CopyState, Item, Report};
use crate::coordinator::state::{ForeignSlot, Refused, StartPhase, StreamRecord, TableCopy};
use crate::problem::Problem;
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId};
use std::collections::BTreeMap;

/// Information from pullers that is not in the log.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct Pullers {
    /// The position that each stream has reached, including reports that were not worth a log
    /// entry.
    heads: BTreeMap<SourceTabletId, OpId>,
    /// Streams whose pullers stopped, and why.
    stopped: BTreeMap<SourceTabletId, Problem>,
    /// The log's newest time at each stream's last two publication reports, the older one first.
    publications: BTreeMap<SourceTabletId, [HybridTime; 2]>,
}

impl Pullers {
    pub(super) fn note_publication(&mut self, stream: SourceTabletId, time: HybridTime) {
        let times = self.publications.entry(stream).or_default();
        *times = [times[1], time];
    }

    /// Whether the stream's publication was read after the log had reached this time. Only a read that
    /// follows a later report is known to have begun after it.
    pub(super) fn has_read_publication(&self, stream: SourceTabletId, after: HybridTime) -> bool {
        self.publications.get(&stream).is_some_and(|[previous, _]| *previous >= after)
    }

    /// Returns why the stream's puller stopped, if it did.
    pub(super) fn why_stopped(&self, stream: SourceTabletId) -> Option<&Problem> {
        self.stopped.get(&stream)
    }

    /// Logs the heads that were not worth an entry so far, because something now waits for them.
    pub(super) fn flush_heads(&self, log: &mut PendingLog, now: HybridTime) {
        for (&stream, &head) in &self.heads {
            let Some(record) = log.state().stream(stream).filter(|record| record.head < head)
            else {
                continue;
            };
            let puller = record.puller;
            let at = record.checkpoint;
            let acknowledged = record.acknowledged;
            let report = Report {
                stream,
                puller,
                follows: at,
                upto: at,
                head,
                acknowledged,
                ..Report::default()
            };
            log.add(now, Item::Report(report));
        }
    }
}

impl Coordinator {
    /// Returns the ID of a configured stream, joining it first if the log does not know it.
    pub fn handle_stream_joined(&mut self, now: HybridTime, name: &str) -> SourceTabletId {
        // A stream that was split keeps its ID: it may still have something to acknowledge.
        if let Some(known) = self.state().stream_named(name).filter(|known| !known.is_removed()) {
            return known.stream;
        }
        let before = self.state().stream_named(name).map(|known| known.stream);
        if let Some(before) =
            before.filter(|known| self.state().removals.leaving.contains_key(known))
        {
            self.finish_removal(now, before);
        }
        // A server that returns replaces the rows that it left behind.
        let kept = self.state().removals.kept_rows.iter().filter(|(_, server)| server == name);
        let kept: Vec<_> = kept.map(|(table, _)| table.clone()).collect();
        kept.iter().for_each(|table| self.copy_requests().request_all_parts(now, table));
        let stream = SourceTabletId(self.state().streams.len() as u32);
        let at = self.state().safe.map_or(HybridTime::MIN, |(_, time)| time);
        let is_late = self.state().joins_late();
        if is_late
            && (!kept.is_empty()
                || !self.state().undecided.is_empty()
                || self.state().safe.is_none())
        {
            self.log.hold_for(now, Awaited::Server(name.to_owned()));
        }
        self.log.add(now, Item::StreamJoined { stream, name: name.to_owned(), at });
        stream
    }

    /// Checks whether this log may have created a slot that was found before the stream's puller
    /// requested one. That is possible once a puller has opened a stream of that name, because
    /// slots are created after that and before the log records them.
    ///
    /// # Errors
    /// [`Refused::ForeignSlot`] if it cannot have.
    pub fn check_slot_owner(&self, name: &str, found: &str) -> Result<(), Refused> {
        if self.may_have_slot(name) {
            return Ok(());
        }
        Err(Refused::ForeignSlot(ForeignSlot {
            stream: name.to_owned(),
            found: found.to_owned(),
            data_dir: self.settings.data_dir.clone(),
            is_new: self.state().safe.is_none()
                || self.state().streams.iter().all(|record| record.puller == Epoch(0)),
        }))
    }

    /// Whether the log may have created a slot for a stream of that name.
    #[must_use]
    pub fn may_have_slot(&self, name: &str) -> bool {
        self.state().streams.iter().any(|record| record.name == name && record.puller > Epoch(0))
    }

    /// Opens a stream for a new puller.
    ///
    /// # Errors
    /// The stream is unknown, or has left.
    pub fn handle_open_stream(
        &mut self,
        now: HybridTime,
        name: &str,
    ) -> Result<Promise<StreamOpening>, Refused> {
        let Some(record) = self.state().stream_named(name).filter(|record| !record.is_removed())
        else {
            return Err(Refused::UnknownStream(name.to_owned()));
        };
        let stream = record.stream;
        let puller = Epoch(record.puller.0 + 1);
        self.pullers.stopped.remove(&stream);
        self.log.add(now, Item::PullerOpened { stream, epoch: puller });
        let state = self.log.state();
        let branches = state
            .transactions
            .iter()
            .flat_map(|t| t.branches.iter().map(move |branch| (t, branch)));
        let open = branches
            .filter(|(_, branch)| branch.stream == stream && !branch.ended && !branch.bystander);
        let open = open.map(|(transaction, branch)| OpenBranchView {
            transaction: transaction.source.clone(),
            label: branch.label().map(str::to_owned),
            opened: branch.opened,
            records: branch.records,
            applying: branch.applying,
        });
        let evicted =
            state.open_names.get(&stream).into_iter().flatten().map(|name| OpenBranchView {
                transaction: name.transaction.clone(),
                label: None,
                opened: name.opened,
                records: 0,
                applying: false,
            });
        let mut open_branches: Vec<_> = open.chain(evicted).collect();
        open_branches.sort_by_key(|branch| branch.opened);
        // If an evicted branch has arrived again since, the entry from its transaction is the one
        // to keep.
        open_branches.dedup_by_key(|branch| branch.opened);
        let record = &state.streams[stream.0 as usize];
        let before = state.streams[..state.generation.first.0 as usize]
            .iter()
            .filter(|before| before.name == name);
        let identified =
            before.chain([record]).rfind(|record| !record.identity.is_empty()).unwrap_or(record);
        let opening = StreamOpening {
            stream,
            puller,
            checkpoint: record.checkpoint,
            last_commit: state.incidents.last_commits.get(&stream).copied(),
            relied_on: state.relied_on(record),
            stored: record.stored.clone(),
            open_branches,
            slot: record.slot,
            identity: identified.identity.clone(),
            terms: self.terms(stream),
        };
        Ok(self.log.promise(opening))
    }

    /// Handles a puller's report. The promise's value is the checkpoint.
    pub fn handle_report(
        &mut self,
        now: HybridTime,
        mut report: Report,
    ) -> Result<Promise<OpId>, Refused> {
        let record = self.log.state().check_report(&report)?;
        let upto = report.upto;
        let head = self.pullers.heads.entry(report.stream).or_default();
        *head = report.head.max(*head);
        report.head = *head;
        if report.acknowledged > upto {
            return Err(Refused::Inconsistent(format!(
                "stream {} reports that it acknowledged {} to its source, but its checkpoint is \
                 {upto}",
                record.name, report.acknowledged
            )));
        }
        let is_empty = report.facts.is_empty()
            && upto == report.follows
            && report.acknowledged <= record.acknowledged;
        if is_empty && !self.waits_for_head(report.stream, record.head) {
            // The checkpoint that the report repeats may be in an entry that is still in flight.
            return Ok(self.log.promise(upto));
        }
        self.drop_ignored_markers(&mut report);
        self.hold_for_joining(now, &report);
        self.log.add(now, Item::Report(report));
        self.settle(now);
        Ok(self.log.promise(upto))
    }

    /// Whether anything waits for this stream to advance beyond `head`.
    fn waits_for_head(&self, stream: SourceTabletId, head: OpId) -> bool {
        let is_behind = |positions: &[(SourceTabletId, OpId)]| {
            positions.iter().any(|(s, at)| *s == stream && head < *at)
        };
        match &self.state().start {
            StartPhase::Slots => false,
            StartPhase::Fenced(fence) => fence.waits_for_head(stream, head),
            StartPhase::FirstCut { .. } | StartPhase::Complete => {
                // Positions increase from round to round, so a stream that has passed the last
                // round has passed all of them.
                self.state()
                    .discovery
                    .rounds
                    .back()
                    .is_some_and(|round| is_behind(&round.positions))
                    || self.copies_wait_for(stream, head)
            }
        }
    }

    /// Whether a copy, or a joining stream, waits for this stream to advance before it can start or
    /// become visible.
    fn copies_wait_for(&self, stream: SourceTabletId, head: OpId) -> bool {
        let mut fences = self.state().live_streams().filter_map(StreamRecord::open_fence);
        let waits = fences.any(|fence| fence.waits_for_head(stream, head));
        let copies = self.state().copies(stream);
        let blocks_start = |copy: &TableCopy| {
            copy.state == CopyState::Pending && copy.after < OpId::MAX && head < copy.after
        };
        waits
            || self.state().is_behind_alteration(stream)
            || copies.iter().any(|copy| {
                blocks_start(copy) || copy.as_ready().is_some_and(|(_, snapshot)| head < snapshot)
            })
    }

    /// Returns the position that a stream is known to have reached, whether or not it was logged.
    /// Everything that the stream carries up to that position has been reported.
    #[must_use]
    pub fn head(&self, name: &str) -> Option<OpId> {
        let record = self.state().stream_named(name)?;
        Some(
            self.pullers
                .heads
                .get(&record.stream)
                .map_or(record.head, |reported| record.head.max(*reported)),
        )
    }

    /// Records that the stream's puller stopped (or resumed), so that `explain` can report it for
    /// waiting transactions.
    pub fn handle_stream_stopped(&mut self, stream: SourceTabletId, cause: Option<Problem>) {
        match cause {
            Some(cause) => self.pullers.stopped.insert(stream, cause),
            None => self.pullers.stopped.remove(&stream),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::Settings;

    #[test]
    fn a_slot_is_owned_once_a_puller_opened_a_stream_of_that_name() {
        let now = HybridTime::from_micros(1);
        let settings = Settings { data_dir: "/data".into(), ..Settings::default() };
        let mut machine = Coordinator::restore(settings, None).unwrap();
        machine.handle_opened(now, Epoch(1), "leader", &[]).unwrap();
        machine.handle_configured(now, &["shard-a"]);
        let refused = machine.check_slot_owner("shard-a", "slot \"a\"").unwrap_err().to_string();
        assert_eq!(
            refused,
            "shard-a: slot \"a\" was not created by this untorn: its data in /data is new; the \
             slot probably belongs to another data directory: start untorn with that directory. \
             If that is lost, rebuild the replica with `untorn recopy --all`"
        );
        machine.handle_open_stream(now, "shard-a").unwrap();
        assert_eq!(machine.check_slot_owner("shard-a", "slot \"a\""), Ok(()));
        // The stream leaves and joins again: the existing slot still belongs to this log.
        machine.handle_configured(now, &[]);
        machine.handle_configured(now, &["shard-a"]);
        assert_eq!(machine.check_slot_owner("shard-a", "slot \"a\""), Ok(()));
    }
}
