//! What pullers say: who takes a stream, and how far it has come.

use super::pending_log::PendingLog;
use super::{Coordinator, OpenBranchView, Promise, StreamOpening};
use crate::coordinator::log::{CopyState, Item, Report};
use crate::coordinator::state::{ForeignSlot, Refused, Start, StreamRecord, TableCopy};
use crate::problem::Problem;
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId};
use std::collections::BTreeMap;

/// What pullers said that the log does not know.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct Pullers {
    /// How far each stream is known to have come by reports that were not worth an entry.
    heads: BTreeMap<SourceTabletId, OpId>,
    /// Streams whose pullers stopped, and why.
    stopped: BTreeMap<SourceTabletId, Problem>,
}

impl Pullers {
    /// Why the stream's puller stopped, if it did.
    pub(super) fn why_stopped(&self, stream: SourceTabletId) -> Option<&Problem> {
        self.stopped.get(&stream)
    }

    /// Somebody waits for heads now: those that were heard and not worth an entry are.
    pub(super) fn flush_heads(&self, log: &mut PendingLog, now: HybridTime) {
        for (&stream, &head) in &self.heads {
            let Some(record) = log.state().stream(stream).filter(|record| record.head < head) else { continue };
            let (puller, at, acknowledged) = (record.puller, record.checkpoint, record.acknowledged);
            let report = Report { stream, puller, follows: at, upto: at, head, acknowledged, ..Report::default() };
            log.add(now, Item::Report(report));
        }
    }
}

impl Coordinator {
    /// A stream of the configuration; joins it if the log does not know it.
    pub fn handle_stream_joined(&mut self, now: HybridTime, name: &str) -> SourceTabletId {
        // One that was split stays: there may be something to acknowledge.
        if let Some(known) = self.state().stream_named(name).filter(|known| !known.is_gone()) {
            return known.stream;
        }
        let stream = SourceTabletId(self.state().streams.len() as u32);
        let at = self.state().safe.map_or(HybridTime::MIN, |(_, time)| time);
        self.log.add(now, Item::StreamJoined { stream, name: name.to_owned(), at });
        stream
    }

    /// A slot was found for a stream before its puller asked for one: whether this log may have made it. It may once a
    /// puller took a stream of that name, as slots are made after that and before the log hears of them.
    ///
    /// # Errors
    /// [`Refused::ForeignSlot`].
    pub fn owns_slot(&self, name: &str, found: &str) -> Result<(), Refused> {
        if self.may_have_slot(name) {
            return Ok(());
        }
        Err(Refused::ForeignSlot(ForeignSlot {
            stream: name.to_owned(),
            found: found.to_owned(),
            data_dir: self.settings.data_dir.clone(),
            is_new: self.state().streams.iter().all(|record| record.puller == Epoch(0)),
        }))
    }

    /// Whether the log may have made a slot for a stream of that name.
    #[must_use]
    pub fn may_have_slot(&self, name: &str) -> bool {
        self.state().streams.iter().any(|record| record.name == name && record.puller > Epoch(0))
    }

    /// A puller takes a stream.
    ///
    /// # Errors
    /// The stream is unknown, or it left.
    pub fn handle_open_stream(&mut self, now: HybridTime, name: &str) -> Result<Promise<StreamOpening>, Refused> {
        let Some(record) = self.state().stream_named(name).filter(|record| !record.is_gone()) else {
            return Err(Refused::UnknownStream(name.to_owned()));
        };
        let (stream, puller) = (record.stream, Epoch(record.puller.0 + 1));
        self.pullers.stopped.remove(&stream);
        self.log.add(now, Item::PullerOpened { stream, epoch: puller });
        let state = self.log.state();
        let branches = state.transactions.iter().flat_map(|t| t.branches.iter().map(move |branch| (t, branch)));
        let open = branches.filter(|(_, branch)| branch.stream == stream && !branch.ended && !branch.bystander);
        let open = open.map(|(transaction, branch)| OpenBranchView {
            transaction: transaction.source.clone(),
            label: branch.label().map(str::to_owned),
            opened: branch.opened,
            records: branch.records,
            applying: branch.applying,
        });
        let forgotten = state.open_names.get(&stream).into_iter().flatten().map(|name| OpenBranchView {
            transaction: name.transaction.clone(),
            label: None,
            opened: name.opened,
            records: 0,
            applying: false,
        });
        let mut open_branches: Vec<_> = open.chain(forgotten).collect();
        open_branches.sort_by_key(|branch| branch.opened);
        // One that came again since has its transaction.
        open_branches.dedup_by_key(|branch| branch.opened);
        let record = &state.streams[stream.0 as usize];
        let before = state.streams[..state.generation.first.0 as usize].iter().filter(|before| before.name == name);
        let identified = before.chain([record]).rfind(|record| !record.identity.is_empty()).unwrap_or(record);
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

    /// A puller's report. The promise's value is the checkpoint.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn handle_report(&mut self, now: HybridTime, mut report: Report) -> Result<Promise<OpId>, Refused> {
        let record = self.log.state().check_report(&report)?;
        let upto = report.upto;
        let head = self.pullers.heads.entry(report.stream).or_default();
        *head = report.head.max(*head);
        report.head = *head;
        if report.acknowledged > upto {
            return Err(Refused::Damage(format!(
                "stream {} says that it acknowledged {} to its source, and its checkpoint is {upto}",
                record.name, report.acknowledged
            )));
        }
        let says_nothing =
            report.facts.is_empty() && upto == report.follows && report.acknowledged <= record.acknowledged;
        if says_nothing && !self.waits_for_head(report.stream, record.head) {
            // The checkpoint that it repeats may stand in an entry that is still on its way.
            return Ok(self.log.promise(upto));
        }
        self.drop_ignored_markers(&mut report);
        self.log.add(now, Item::Report(report));
        self.settle(now);
        Ok(self.log.promise(upto))
    }

    /// Whether somebody waits for this stream to have come further than it is known to.
    fn waits_for_head(&self, stream: SourceTabletId, head: OpId) -> bool {
        let reached = |positions: &[(SourceTabletId, OpId)]| positions.iter().any(|(s, at)| *s == stream && head < *at);
        match &self.state().start {
            Start::Slots => false,
            Start::Fenced(fence) => fence.waits_for_head(stream, head),
            Start::FirstCut { .. } | Start::Over => {
                // Positions rise from round to round: whoever has passed the last one has passed all.
                self.state().discovery.rounds.back().is_some_and(|round| reached(&round.positions))
                    || self.copies_wait_for(stream, head)
            }
        }
    }

    /// Whether a copy is to begin or to be shown once this stream has come further, or a stream on its way in.
    fn copies_wait_for(&self, stream: SourceTabletId, head: OpId) -> bool {
        let mut fences = self.state().streams.iter().filter(|s| !s.left).filter_map(StreamRecord::open_fence);
        let waits = fences.any(|fence| fence.waits_for_head(stream, head));
        let copies = self.state().stream(stream).map_or(&[][..], |record| &record.copies);
        let asked = |copy: &TableCopy| copy.state == CopyState::Pending && copy.after < OpId::MAX && head < copy.after;
        waits || copies.iter().any(|copy| asked(copy) || copy.to_show().is_some_and(|(_, snapshot)| head < snapshot))
    }

    /// How far a stream is known to have come, whether that was worth an entry or not: everything that it carries up to
    /// there was reported.
    #[must_use]
    pub fn head(&self, name: &str) -> Option<OpId> {
        let record = self.state().stream_named(name)?;
        Some(self.pullers.heads.get(&record.stream).map_or(record.head, |heard| record.head.max(*heard)))
    }

    /// The puller of this stream stopped (or runs again): what `explain` says of whoever waits for it.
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
    fn a_slot_is_its_own_once_a_puller_took_a_stream_of_that_name() {
        let now = HybridTime::from_micros(1);
        let settings = Settings { data_dir: "/data".into(), ..Settings::default() };
        let mut machine = Coordinator::restore(settings, None).unwrap();
        machine.handle_opened(now, Epoch(1), "leader", &[]).unwrap();
        machine.handle_configured(now, &["shard-a"]);
        let refused = machine.owns_slot("shard-a", "slot \"a\"").unwrap_err().to_string();
        assert_eq!(
            refused,
            "shard-a: slot \"a\" was not made by this untorn: its data in /data is new; the slot probably belongs to the data of \
             another folder: start untorn where its data is. Only if nobody needs the slot, drop it: untorn source drop --config \
             FILE --server shard-a"
        );
        machine.handle_open_stream(now, "shard-a").unwrap();
        assert_eq!(machine.owns_slot("shard-a", "slot \"a\""), Ok(()));
        // It left, and comes again: what stands there is its own.
        machine.handle_configured(now, &[]);
        machine.handle_configured(now, &["shard-a"]);
        assert_eq!(machine.owns_slot("shard-a", "slot \"a\""), Ok(()));
    }
}
