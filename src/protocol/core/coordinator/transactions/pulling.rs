//! Inputs from pullers: opening a stream, and reporting its progress.
//!
//! A puller reports a run of records once their writes are durable on the replica. The report is
//! checked, logged together with the stream's new checkpoint, and followed by the decisions that it
//! allows. A report that only advances the stream's head is logged only if something waits for that
//! head, so that idle streams do not fill the log.

use super::state::{CommitState, ForeignSlot, Refused, StartPhase, StreamRecord};
use crate::coordinator::log::{Awaited, CopyState, Item, Report};
use crate::coordinator::output::{OpenBranchView, StreamOpening};
use crate::coordinator::parts::state::TableCopy;
use crate::coordinator::pending_log::PendingLog;
use crate::coordinator::{Coordinator, Promise};
use crate::problem::Problem;
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId};
use std::collections::BTreeMap;

/// Information from pullers that is not in the log.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(crate) struct Pullers {
    /// The position that each stream has reached, including reports that were not worth a log
    /// entry.
    heads: BTreeMap<SourceTabletId, OpId>,
    /// Streams whose pullers stopped, and why.
    stopped: BTreeMap<SourceTabletId, Problem>,
    /// When each stream last reported its publication.
    publications: BTreeMap<SourceTabletId, PublicationTimes>,
}

/// The log's newest time at a stream's last two reports of its publication.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
struct PublicationTimes {
    previous: HybridTime,
    last: HybridTime,
}

impl Pullers {
    /// Records that a stream has reported its publication when the log had reached this time.
    pub(crate) fn note_publication(&mut self, stream: SourceTabletId, time: HybridTime) {
        let times = self.publications.entry(stream).or_default();
        times.previous = times.last;
        times.last = time;
    }

    /// Whether the stream's publication was read after the log had reached this time.
    ///
    /// The first report after that time may come from a read that began earlier. So this takes two
    /// reports.
    pub(crate) fn has_read_publication(&self, stream: SourceTabletId, after: HybridTime) -> bool {
        self.publications.get(&stream).is_some_and(|times| times.previous >= after)
    }

    /// Returns why the stream's puller stopped, if it did.
    pub(crate) fn why_stopped(&self, stream: SourceTabletId) -> Option<&Problem> {
        self.stopped.get(&stream)
    }

    /// Logs the heads that were not worth an entry so far, because something now waits for them.
    pub(crate) fn flush_heads(&self, log: &mut PendingLog, now: HybridTime) {
        for (&stream, &head) in &self.heads {
            let Some(record) = log.commits().stream(stream).filter(|record| record.head < head)
            else {
                continue;
            };

            // An empty report that repeats the checkpoint changes nothing but the head.
            let report = Report {
                stream,
                puller: record.puller,
                follows: record.checkpoint,
                upto: record.checkpoint,
                head,
                acknowledged: record.acknowledged,
                ..Report::default()
            };
            log.add(now, Item::Report(report));
        }
    }
}

impl Coordinator {
    /// Returns the ID of a configured stream, joining it first if the log does not know it.
    pub fn handle_stream_joined(&mut self, now: HybridTime, name: &str) -> SourceTabletId {
        if let Some(known) = self.commits().stream_named(name) {
            let stream = known.stream;
            // A stream that was split keeps its ID: it may still have something to acknowledge.
            if !known.is_removed() {
                return stream;
            }

            // The server is back before its removal has finished. It joins as a new stream.
            if self.state().parts.removals.leaving.contains_key(&stream) {
                self.finish_removal(now, stream);
            }
        }

        // A server that returns replaces the rows that it left behind.
        let tables_with_rows: Vec<String> = self
            .state()
            .parts
            .removals
            .kept_rows
            .iter()
            .filter(|(_, server)| server == name)
            .map(|(table, _)| table.clone())
            .collect();
        for table in &tables_with_rows {
            self.copy_requests().request_all_parts(now, table);
        }

        let state = self.commits();
        let stream = SourceTabletId(state.streams.len() as u32);
        let at = state.safe.map_or(HybridTime::MIN, |(_, time)| time);
        // An undecided transaction may have a branch on the new server. For those that commit
        // later, `hold_for_joining` begins the hold.
        let needs_hold =
            !tables_with_rows.is_empty() || !state.undecided.is_empty() || state.safe.is_none();
        if state.joins_late() && needs_hold {
            self.log.hold_for(now, Awaited::Server(name.to_owned()));
        }
        self.log.add(now, Item::StreamJoined { stream, name: name.to_owned(), at });
        stream
    }

    /// Checks whether this log may have created a slot that was found on a server.
    ///
    /// A puller creates its slot after it has opened the stream, but before the log records the
    /// slot. So any slot counts as this log's once a stream of that name has been opened.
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
            is_new: self.commits().safe.is_none()
                || self.commits().streams.iter().all(|record| record.puller == Epoch(0)),
        }))
    }

    /// Whether the log may have created a slot for a stream of that name.
    #[must_use]
    pub fn may_have_slot(&self, name: &str) -> bool {
        self.commits().streams.iter().any(|record| record.name == name && record.puller > Epoch(0))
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
        let Some(record) = self.commits().stream_named(name).filter(|record| !record.is_removed())
        else {
            return Err(Refused::UnknownStream(name.to_owned()));
        };
        let stream = record.stream;

        // The new epoch fences the stream's previous puller (rule "fencing").
        let puller = Epoch(record.puller.0 + 1);
        self.pullers.stopped.remove(&stream);
        self.log.add(now, Item::PullerOpened { stream, epoch: puller });

        let state = self.log.commits();
        let record = &state.streams[stream.0 as usize];
        let opening = StreamOpening {
            stream,
            puller,
            checkpoint: record.checkpoint,
            last_commit: state.incidents.last_commits.get(&stream).copied(),
            relied_on: self.state().relied_on(record),
            stored: record.stored.clone(),
            open_branches: open_branches(state, stream),
            slot: record.slot,
            identity: last_identity(state, record).to_owned(),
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
        let record = self.log.commits().check_report(&report)?;
        let upto = report.upto;

        // The source will not resend what was acknowledged, so it must be checkpointed already
        // (rule "durable first").
        if report.acknowledged > upto {
            return Err(Refused::Inconsistent(format!(
                "stream {} reports that it acknowledged {} to its source, but its checkpoint is \
                 {upto}",
                record.name, report.acknowledged
            )));
        }

        // Remember the head even if the report is not logged; `flush_heads` may need it later.
        let head = self.pullers.heads.entry(report.stream).or_default();
        *head = report.head.max(*head);
        report.head = *head;

        let is_empty = report.facts.is_empty()
            && upto == report.follows
            && report.acknowledged <= record.acknowledged;
        if is_empty && !self.waits_for_head(report.stream, record.head) {
            // The checkpoint that the report repeats may be in an entry that is still in flight.
            return Ok(self.log.promise(upto));
        }

        // The hold must be in the log before any decision that this report leads to.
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
        match &self.commits().start {
            StartPhase::Slots => false,
            StartPhase::Fenced(fence) => fence.waits_for_head(stream, head),
            StartPhase::FirstCut { .. } | StartPhase::Complete => {
                // Positions increase from round to round, so a stream that has passed the last
                // round has passed all of them.
                self.commits()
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
        let state = self.commits();
        let mut fences = state.live_streams().filter_map(StreamRecord::open_fence);
        let mut awaited_positions = self
            .state()
            .copies(stream)
            .iter()
            .filter(|copy| !matches!(copy.state, CopyState::Running { .. }))
            .filter_map(TableCopy::waits_for);
        fences.any(|fence| fence.waits_for_head(stream, head))
            || self.state().is_behind_alteration(stream)
            || awaited_positions.any(|position| head < position)
    }

    /// Returns the position that a stream is known to have reached, whether or not it was logged.
    /// Everything that the stream carries up to that position has been reported.
    #[must_use]
    pub fn head(&self, name: &str) -> Option<OpId> {
        let record = self.commits().stream_named(name)?;
        match self.pullers.heads.get(&record.stream) {
            Some(&reported) => Some(reported.max(record.head)),
            None => Some(record.head),
        }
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

/// Returns the branches that a stream has reported and not ended, in the order in which they
/// opened.
fn open_branches(state: &CommitState, stream: SourceTabletId) -> Vec<OpenBranchView> {
    let mut views = Vec::new();
    for transaction in state.transactions.iter() {
        for branch in &transaction.branches {
            if branch.stream == stream && !branch.ended && !branch.bystander {
                views.push(OpenBranchView {
                    transaction: transaction.source.clone(),
                    label: branch.label().map(str::to_owned),
                    opened: branch.opened,
                    records: branch.records,
                    applying: branch.applying,
                });
            }
        }
    }

    // The new puller must also continue the branches of evicted transactions (`state/names.rs`).
    for name in state.open_names.get(&stream).into_iter().flatten() {
        views.push(OpenBranchView {
            transaction: name.transaction.clone(),
            label: None,
            opened: name.opened,
            records: 0,
            applying: false,
        });
    }

    // If an evicted branch has arrived again since, the stable sort keeps the view from its
    // transaction.
    views.sort_by_key(|view| view.opened);
    views.dedup_by_key(|view| view.opened);
    views
}

/// Returns the identity of a stream's server, or else the last one that an earlier generation has
/// recorded under the same name. It is empty if there is none.
fn last_identity<'a>(state: &'a CommitState, record: &'a StreamRecord) -> &'a str {
    if !record.identity.is_empty() {
        return &record.identity;
    }
    let earlier_streams = &state.streams[..state.generation.first.0 as usize];
    earlier_streams
        .iter()
        .rfind(|earlier| earlier.name == record.name && !earlier.identity.is_empty())
        .map_or("", |earlier| &earlier.identity)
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
