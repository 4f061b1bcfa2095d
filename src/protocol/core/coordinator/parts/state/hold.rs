//! Holds: readers stay at the last consistent point while a copy is needed to reach the next one.
//!
//! A transaction that writes to a hidden table part, or has a branch on a server that is still
//! joining, is incomplete until that copy is visible. It is decided and applied anyway, because
//! copies depend on decisions, and waiting transactions cost memory. But a hold begins first, and
//! no read point is offered until everything [`Awaited`] is visible. The built-in store keeps the
//! old row versions for its readers. A replica that is read directly is sent [`HoldChange`]s, and
//! applies all decisions between them as one transaction.

use super::TableCopy;
use crate::coordinator::State;
use crate::coordinator::log::{Awaited, CopyState, HoldItem};
use crate::coordinator::transactions::state::{HoldChange, StartPhase, StreamRecord, WorkItem};
use crate::limits::HOLDS_KEPT;
use crate::record::{HybridTime, LogPosition, TransactionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// One period during which readers see no new decisions.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The last entry that readers see during the hold.
    pub at: LogPosition,
    /// The newest time in the log at that entry.
    pub time: HybridTime,
    /// The entry that ended the hold, and the newest time in the log then. `None` while the hold is
    /// in progress.
    pub end: Option<(LogPosition, HybridTime)>,
    /// Whether clients read the replica directly, so that the replica must be told of the hold.
    read_directly: bool,
    /// Whether the hold's copies replace everything that the replica contains.
    pub is_rebuild: bool,
}

/// The recent holds, and what the current one waits for.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Holds {
    /// Also tracked if holds are disabled, so that status can say that reads may be incomplete.
    pub awaited: BTreeSet<Awaited>,
    /// When the first of them was awaited, by the leader's clock.
    pub since: HybridTime,
    /// Oldest first. Only the last one may be in progress.
    all: VecDeque<Hold>,
    /// The tables that were visible when the last hold began, and since which entry.
    readable: BTreeMap<String, LogPosition>,
}

impl Holds {
    /// Returns the newest hold, which may have ended.
    #[must_use]
    pub fn last(&self) -> Option<&Hold> {
        self.all.back()
    }

    #[must_use]
    pub fn current(&self) -> Option<&Hold> {
        self.last().filter(|hold| hold.end.is_none())
    }

    /// Returns the hold that is in progress at this entry.
    pub(crate) fn at(&self, position: LogPosition) -> Option<&Hold> {
        let hold = self.all.iter().rfind(|hold| hold.at < position)?;
        hold.end.is_none_or(|(end, _)| position < end).then_some(hold)
    }

    /// Returns the start and end time of the finished hold that contains this time, if any.
    #[must_use]
    pub fn around(&self, time: HybridTime) -> Option<(HybridTime, HybridTime)> {
        let hold = self.all.iter().rfind(|hold| hold.time < time)?;
        let (_, until) = hold.end?;
        (time < until).then_some((hold.time, until))
    }

    pub(super) fn rename_table(&mut self, from: &str, to: &str) {
        if self.awaited.remove(&Awaited::Table(from.to_owned())) {
            self.awaited.insert(Awaited::Table(to.to_owned()));
        }
        if let Some(since) = self.readable.remove(from) {
            self.readable.insert(to.to_owned(), since);
        }
    }

    /// Whether the table is visible at a position before the last hold, whatever happened to it
    /// since.
    pub(crate) fn was_readable(&self, table: &str, position: LogPosition) -> bool {
        let range = self.readable.get(table).zip(self.last());
        range.is_some_and(|(since, hold)| (*since..=hold.at).contains(&position))
    }
}

impl State {
    /// Whether readers are held now.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.parts.holds.current().is_some()
    }

    pub(super) fn apply_hold(&mut self, item: &HoldItem) {
        let change = match item {
            HoldItem::Began { read_directly } => self.begin_hold(*read_directly),
            HoldItem::Awaits(awaited) => {
                if self.parts.holds.awaited.is_empty() {
                    self.parts.holds.since = self.commits.time;
                }
                self.parts.holds.awaited.insert(awaited.clone());
                return;
            }
            HoldItem::Rebuild => {
                // The new copies contain whatever these transactions commit.
                let mut all: Vec<TransactionId> =
                    self.commits.transactions.iter().map(|t| t.id).collect();
                all.sort_unstable();
                for id in all {
                    self.commits.doom(id);
                }
                self.forget_rebuilt_rows();
                self.commits.incidents.close_partials();
                HoldChange::Rebuild
            }
            HoldItem::Ended => {
                self.parts.holds.awaited.clear();
                // Tables that were dropped during the hold disappear for readers only now.
                for table in self.parts.removals.dropped.keys() {
                    self.commits.agenda.schema_changed(*table);
                }
                HoldChange::End
            }
        };

        // With holds disabled, things are awaited although there is no hold to update.
        let Some(hold) = self.parts.holds.all.back_mut().filter(|hold| hold.end.is_none()) else {
            return;
        };
        hold.is_rebuild |= change == HoldChange::Rebuild;
        if change == HoldChange::End {
            hold.end = Some((self.commits.position, self.commits.last_time));
        }
        if hold.read_directly {
            self.commits.work.push(self.commits.position, WorkItem::Hold(change));
        }
    }

    fn begin_hold(&mut self, read_directly: bool) -> HoldChange {
        // Readers can still read these tables during the hold, even if their parts are hidden
        // later.
        let mut readable = BTreeMap::new();
        let copies = self.live_streams().flat_map(|record| self.copies(record.stream));
        for copy in copies.filter(|copy| copy.visible_base.is_some()) {
            let since = readable.entry(copy.table.clone()).or_insert(copy.visible_at);
            *since = copy.visible_at.min(*since);
        }

        let all = &mut self.parts.holds.all;
        // To bound the list, merge the two oldest holds. Reads at the times between them are then
        // rejected, which is safe.
        if all.len() >= HOLDS_KEPT
            && let Some(oldest) = all.pop_front()
            && let Some(next) = all.front_mut()
        {
            next.at = oldest.at;
            next.time = oldest.time;
        }

        // A hold begins with the first item of an entry, so the previous entry is consistent.
        let at = LogPosition(self.commits.position.0.saturating_sub(1));
        let time = self.commits.last_time;
        all.push_back(Hold { at, time, end: None, read_directly, is_rebuild: false });
        self.parts.holds.readable = readable;
        HoldChange::Begin
    }

    /// Returns what is awaited and not visible yet.
    pub fn still_awaited(&self) -> impl Iterator<Item = &Awaited> {
        self.parts.holds.awaited.iter().filter(|awaited| match awaited {
            // The log does not record when the replica is ready (`schema_hold.rs`).
            Awaited::Schema => true,
            Awaited::Parts => self.commits.guesses.forced.is_some(),
            Awaited::Server(name) => self
                .live_streams()
                .any(|record| record.name == *name && !self.is_stream_visible(record)),
            Awaited::Table(table) => self.is_table_incomplete(table),
        })
    }

    fn is_stream_visible(&self, record: &StreamRecord) -> bool {
        record.joining.is_none()
            && self.commits.start == StartPhase::Complete
            && (self.commits.safe.is_some()
                || self.copies(record.stream).iter().all(TableCopy::is_complete))
    }

    /// Whether a joined stream's part of the table waits for a copy, or for the decision on its
    /// last alteration.
    fn is_table_incomplete(&self, table: &str) -> bool {
        let mut joined = self.live_streams().filter(|record| record.joining.is_none());
        joined.any(|record| {
            self.table_copy(record.stream, table).is_some_and(|copy| !copy.is_complete())
                || self.is_alteration_undecided(record.stream, table)
        })
    }

    /// Whether the last alteration of an awaited table is undecided in a joined stream.
    pub(crate) fn awaits_alteration(&self) -> bool {
        let is_undecided = |table: &str| {
            let mut joined = self.live_streams().filter(|record| record.joining.is_none());
            joined.any(|record| self.is_alteration_undecided(record.stream, table))
        };
        let mut awaited = self.parts.holds.awaited.iter();
        awaited.any(|awaited| matches!(awaited, Awaited::Table(table) if is_undecided(table)))
    }

    /// Whether the copy of an awaited table has begun and not finished.
    pub(crate) fn is_copying_awaited(&self) -> bool {
        let copies = self
            .live_streams()
            .filter(|record| record.joining.is_none())
            .flat_map(|record| self.copies(record.stream));
        let mut running = copies.filter(|copy| matches!(copy.state, CopyState::Running { .. }));
        running.any(|copy| self.parts.holds.awaited.contains(&Awaited::Table(copy.table.clone())))
    }

    /// Returns the entry of the last rebuild that the replica has not durably received.
    #[must_use]
    pub fn pending_rebuild(&self) -> Option<LogPosition> {
        if !self.parts.holds.all.iter().any(|hold| hold.is_rebuild) {
            return None;
        }
        let is_rebuild = |(_, item): &&(_, WorkItem)| *item == WorkItem::Hold(HoldChange::Rebuild);
        self.commits.work.all().iter().rfind(is_rebuild).map(|(position, _)| *position)
    }
}
