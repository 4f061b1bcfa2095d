//! Checkpoints, safe time, epochs and log positions only increase, and each transaction is decided
//! once.

use crate::universe::world::World;
use std::collections::{BTreeMap, BTreeSet};
use untorn_core::coordinator::{Entry, Fact, GuessItem, Item, ReadPoint};
use untorn_core::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId, TransactionId};

/// The notable state that is reached when a stream leaves.
pub const STREAM_LEAVES: &str = "a stream leaves";

/// The log position and the time from which a table part is visible (true) or hidden (false).
type VisibilityChange = (LogPosition, HybridTime, bool);

/// Observes every entry of the log.
#[derive(Default)]
pub struct LogWatch {
    last: LogPosition,
    epoch: Epoch,
    safe_time: HybridTime,
    streams: BTreeMap<SourceTabletId, (String, OpId, Epoch)>,
    decided: BTreeSet<TransactionId>,
    slots: BTreeSet<SourceTabletId>,
    /// The visibility changes, by stream and table.
    switches: BTreeMap<(String, String), Vec<VisibilityChange>>,
}

impl LogWatch {
    /// Returns a stream's checkpoint in the log.
    pub fn checkpoint(&self, name: &str) -> OpId {
        self.streams
            .values()
            .rev()
            .find(|(stream_name, _, _)| stream_name == name)
            .map_or(OpId::ZERO, |(_, checkpoint, _)| *checkpoint)
    }

    /// The position of the last appended entry.
    pub fn last(&self) -> LogPosition {
        self.last
    }

    /// Whether the stream's part of the table is visible at this read point.
    pub fn is_visible(&self, stream: &str, table: &str, at: ReadPoint) -> bool {
        let switches =
            self.switches.get(&(stream.to_owned(), table.to_owned())).into_iter().flatten();
        let switch =
            switches.rev().find(|(position, time, _)| *position <= at.position && *time <= at.time);
        switch.is_some_and(|(_, _, visible)| *visible)
    }

    fn record_visibility(
        &mut self,
        world: &World,
        stream: SourceTabletId,
        table: &str,
        (time, visible): (HybridTime, bool),
    ) {
        let Some((name, _, _)) = self.streams.get(&stream) else { return };
        let last = self.last;
        let label = if visible { "visible" } else { "hidden" };
        world.event((last, time, visible), || {
            format!("{table} of {stream} {name} is {label} as of {last} and {time}")
        });
        let switches = self.switches.entry((name.clone(), table.to_owned())).or_default();
        let reached = match (switches.last().is_some_and(|(_, _, visible)| *visible), visible) {
            (true, true) => "a recopied table becomes visible",
            (true, false) => "a visible table is hidden",
            (false, true) if switches.iter().any(|(_, _, visible)| *visible) => {
                "a hidden table becomes visible again"
            }
            _ => "",
        };
        if !reached.is_empty() {
            world.reached(reached);
            world.notify_visibility_change();
        }
        switches.push((self.last, time, visible));
    }

    /// Whether the replica has become readable.
    pub fn has_safe_time(&self) -> bool {
        self.safe_time > HybridTime::MIN
    }

    /// The number of streams whose slots are recorded in the log.
    pub fn slots(&self) -> usize {
        self.slots.len()
    }

    /// Checks and records an appended entry.
    pub fn on_append(&mut self, world: &World, at: LogPosition, epoch: Epoch, bytes: &[u8]) {
        let check_increases = |what: &str, increases: bool| {
            if !increases {
                world.report_violation(format!(
                    "monotone: {what} moves backward in the entry at {at}"
                ));
            }
        };
        check_increases("the log position", at == self.last.next());
        check_increases("the epoch", epoch >= self.epoch);
        (self.last, self.epoch) = (at, epoch);
        let entry = match Entry::decode(bytes) {
            Ok(entry) => entry,
            Err(error) => {
                return world
                    .report_violation(format!("the entry at {at} cannot be read: {error}"));
            }
        };
        for item in &entry.items {
            match item {
                Item::StreamJoined { stream, name, .. } => {
                    self.streams.insert(*stream, (name.clone(), OpId::ZERO, Epoch(0)));
                }
                Item::PullerOpened { stream, epoch } => {
                    if let Some((_, _, current)) = self.streams.get_mut(stream) {
                        check_increases("a puller's epoch", *epoch > *current);
                        *current = *epoch;
                    }
                }
                Item::Slot { stream, start, .. } => {
                    self.slots.insert(*stream);
                    if let Some((_, checkpoint, _)) = self.streams.get_mut(stream) {
                        *checkpoint = (*start).max(*checkpoint);
                    }
                }
                Item::Report(report) => {
                    let is_shared = |fact: &Fact| matches!(fact, Fact::Span { commits, .. } if commits.len() > 1);
                    if report.facts.iter().any(is_shared) {
                        world.reached("several transactions form a span");
                    }
                    if let Some((_, checkpoint, _)) = self.streams.get_mut(&report.stream) {
                        check_increases(
                            "a checkpoint",
                            report.follows == *checkpoint && report.upto >= *checkpoint,
                        );
                        *checkpoint = report.upto;
                    }
                }
                Item::CopyShown { stream, table, time, .. } => {
                    self.record_visibility(world, *stream, table, (*time, true))
                }
                Item::CopyHidden { stream, table, time, .. } => {
                    self.record_visibility(world, *stream, table, (*time, false))
                }
                Item::StreamShown { .. } => {
                    world.reached("a newly added stream becomes active");
                    world.notify_visibility_change();
                }
                Item::StreamLeft { .. } => world.reached(STREAM_LEAVES),
                Item::Guess(GuessItem::Forced) => {
                    world.reached("transactions are decided without proof");
                }
                Item::CommittedTogether { transactions, .. } => {
                    world.reached("several transactions are decided together");
                    if !transactions.iter().all(|member| self.decided.insert(*member)) {
                        world.report_violation(format!("monotone: {at} repeats a decision"));
                    }
                }
                Item::SafeTime { time } => {
                    check_increases("safe time", *time > self.safe_time);
                    self.safe_time = *time;
                }
                Item::Decision { transaction, .. } if !self.decided.insert(*transaction) => {
                    world.report_violation(format!(
                        "monotone: {transaction} is decided again at {at}"
                    ));
                }
                _ => {}
            }
        }
    }
}
