//! The entries to be appended to the log next. Adding an item is the only way to change the state;
//! the change takes effect externally only once the applier has appended the entry.
//!
//! Items collect in the *open* entry while the previous append is in flight, so many inputs share
//! one append. An entry is *closed* when it is full, when the applier asks for it, or when the next
//! item must start a new entry.

use super::log::{Awaited, CommitOrder, Entry, Fact, HoldItem, Involvement, Item, LocalItem};
use super::tables::TableItem;
use super::transactions::state::{Agenda, CommitState};
use super::{Promise, Settings, State};
use crate::limits::{ENTRY_BYTES, ENTRY_DECISIONS, ENTRY_WRITES};
use crate::record::codec::CodecError;
use crate::record::{Epoch, HybridTime, LogPosition, Marker};
use std::collections::VecDeque;

/// The state, which already includes the entries that are not durable yet.
#[derive(Clone, Debug, Hash, PartialEq)]
pub(super) struct PendingLog {
    state: State,
    durable: LogPosition,
    /// Closed entries, which accept no more items.
    closed: VecDeque<Entry>,
    /// The entry that new items are added to; may be empty.
    open: Entry,
    /// The estimated size of `open` when it is encoded.
    open_bytes: usize,
    /// The number of transactions that `open` decides.
    open_decisions: usize,
    /// The number of writes in those transactions.
    open_writes: u64,
    /// See [`Settings::holds`].
    holds: bool,
    /// See [`Settings::read_directly`].
    read_directly: bool,
}

impl PendingLog {
    pub(super) fn new(state: State, settings: &Settings) -> Self {
        Self {
            durable: state.commits.position,
            state,
            closed: VecDeque::new(),
            open: Entry::default(),
            open_bytes: 0,
            open_decisions: 0,
            open_writes: 0,
            holds: settings.holds,
            read_directly: settings.read_directly,
        }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn commits(&self) -> &CommitState {
        &self.state.commits
    }

    pub(super) fn agenda(&mut self) -> &mut Agenda {
        &mut self.state.commits.agenda
    }

    pub(super) fn wake_all(&mut self) {
        self.state.commits.wake_all();
    }

    /// Returns the position up to which the log is durable.
    pub(super) fn durable(&self) -> LogPosition {
        self.durable
    }

    pub(super) fn handle_durable(&mut self, position: LogPosition) {
        self.durable = position;
    }

    /// Replays an entry from the log.
    pub(super) fn replay(&mut self, entry: &Entry) -> Result<(), CodecError> {
        let next = self.state.commits.position.next();
        if entry.position != next {
            let found = entry.position;
            return Err(CodecError::Damaged(format!(
                "expected entry {next} of the transaction log, found entry {found}"
            )));
        }
        self.state.apply_entry(entry);
        // Candidates are either decided by later entries, or evaluated again when the replay is
        // finished.
        self.state.commits.agenda = Agenda::default();
        self.durable = entry.position;
        Ok(())
    }

    /// Sets the epoch under which subsequent entries are written.
    pub(super) fn open(&mut self, epoch: Epoch) {
        self.state.commits.epoch = epoch;
    }

    /// Applies an item to the state and adds it to the open entry.
    pub(super) fn add(&mut self, now: HybridTime, item: Item) {
        // A tablet keeps one switch for each part and entry, so it would lose the copy's rows.
        if self.hides_new_copy(&item) {
            self.close_entry();
        }
        self.put(now, item);
        self.close_entry_if_full();
    }

    /// Whether an item hides a copy that the last entry has made visible.
    fn hides_new_copy(&self, item: &Item) -> bool {
        let Item::CopyHidden { stream, table, .. } = item else { return false };
        let copy = self.state.table_copy(*stream, table);
        copy.is_some_and(|copy| copy.visible_at == self.state.commits.position)
    }

    /// Adds items that must be in one entry, however large it becomes, so that no reader sees the
    /// state between them.
    pub(super) fn add_together(&mut self, now: HybridTime, items: impl IntoIterator<Item = Item>) {
        self.close_entry();
        self.add_unsplit(now, items);
    }

    /// Like [`Self::add_together`], but the items may share the open entry.
    pub(super) fn add_unsplit(&mut self, now: HybridTime, items: impl IntoIterator<Item = Item>) {
        for item in items {
            self.put(now, item);
        }
        self.close_entry_if_full();
    }

    /// Keeps readers where they are until `awaited` is visible. Must be called before the change
    /// that makes the replica inconsistent.
    pub(super) fn hold_for(&mut self, now: HybridTime, awaited: Awaited) {
        // With holds disabled, what is awaited is still logged, so that the status can say that
        // reads may be incomplete.
        self.add_awaited(now, awaited, self.holds);
    }

    /// Like [`Self::hold_for`], for a table that is about to be altered. This holds readers even if
    /// holds are disabled, because the replica must alter the table in the transaction that writes
    /// the rows from before the alteration.
    pub(super) fn hold_for_alteration(&mut self, now: HybridTime, table: &str) {
        self.add_awaited(now, Awaited::Table(table.to_owned()), true);
    }

    /// Holds readers for the other parts of transactions that are about to be forced. This happens
    /// even if holds are disabled, which accepts partial transactions only during a copy.
    pub(super) fn hold_for_parts(&mut self, now: HybridTime) {
        self.add_awaited(now, Awaited::Parts, true);
    }

    fn add_awaited(&mut self, now: HybridTime, awaited: Awaited, holds_readers: bool) {
        // The first cut waits for all tables anyway, but not for a server that joins late, or for
        // the parts of forced transactions.
        let is_needed = self.state.commits.safe.is_some()
            || matches!(awaited, Awaited::Server(_) | Awaited::Parts);
        if !is_needed || self.state.commits.commit_order == CommitOrder::CommonClock {
            return;
        }

        if holds_readers {
            self.begin_hold(now);
        }
        if !self.state.parts.holds.awaited.contains(&awaited) {
            self.add(now, Item::Hold(HoldItem::Awaits(awaited)));
        }
    }

    /// Begins a hold, unless one is in progress. It starts a new entry, because readers stay at the
    /// previous one.
    pub(super) fn begin_hold(&mut self, now: HybridTime) {
        if self.state.parts.holds.current().is_none() {
            self.close_entry();
            self.put(now, Item::Hold(HoldItem::Began { read_directly: self.read_directly }));
        }
    }

    fn close_entry_if_full(&mut self) {
        let is_full = self.open_bytes >= ENTRY_BYTES
            || self.open_decisions >= ENTRY_DECISIONS
            || self.read_directly && self.open_writes >= ENTRY_WRITES;
        if is_full {
            self.close_entry();
        }
    }

    /// Applies an item and adds it to the open entry, which stays open however large it is.
    fn put(&mut self, now: HybridTime, item: Item) {
        // An entry gets its position and time with its first item, so no entry is ever empty.
        if self.open.items.is_empty() {
            let position = self.state.commits.position.next();
            self.open = Entry {
                epoch: self.state.commits.epoch,
                position,
                time: now.max(self.state.commits.time),
                items: Vec::new(),
            };
            self.open_bytes = 0;
            self.open_decisions = 0;
            self.open_writes = 0;
            self.state.commits.begin_entry(position, now);
        }

        if let Item::Decision { transaction, .. } = item
            && let Some(decided) = self.state.commits.transactions.get(transaction)
        {
            self.open_decisions += decided.count();
            self.open_writes += decided.count_writes();
        }
        self.state.apply(&item);
        self.open_bytes += estimated_bytes(&item);
        self.open.items.push(item);
    }

    /// Closes the open entry, so that subsequent items go into a later one.
    pub(super) fn close_entry(&mut self) {
        if !self.open.items.is_empty() {
            self.closed.push_back(std::mem::take(&mut self.open));
        }
    }

    /// Returns the next entry to append. The open entry keeps collecting items until it is the
    /// next.
    pub(super) fn poll_entry(&mut self) -> Option<Entry> {
        if self.closed.is_empty() {
            self.close_entry();
        }
        self.closed.pop_front()
    }

    /// Returns a response that depends on everything added so far.
    pub(super) fn promise<T>(&self, value: T) -> Promise<T> {
        Promise { after: self.state.commits.position, value }
    }

    /// Returns a time after every time in the log, close to the leader's clock.
    pub(super) fn next_time(&self, now: HybridTime) -> HybridTime {
        self.state.commits.last_time.next().max(now)
    }
}

/// Estimates an item's encoded size, accurately enough to bound the size of entries.
fn estimated_bytes(item: &Item) -> usize {
    match item {
        Item::Report(report) => {
            let listed = |fact: &Fact| match fact {
                Fact::Commit { involved: Involvement::Listed(listed), .. } => listed.len() * 8,
                Fact::Span { commits, .. } => commits.len() * 20,
                Fact::NotRunning { transactions } => transactions.len() * 24,
                Fact::Marked {
                    marker: Marker::Part { id: text, .. } | Marker::Unreadable(text),
                    ..
                } => text.len(),
                _ => 0,
            };
            40 + report.facts.iter().map(|fact| 40 + listed(fact)).sum::<usize>()
        }
        Item::Published { table, .. } => 24 + table.name.len() + table.columns.len() * 24,
        Item::Tables(TableItem::Scope { table, scope, .. }) => {
            256 + table.len() + scope.filter.len()
        }
        Item::CopyAsked { table, .. }
        | Item::Copy { table, .. }
        | Item::CopyHidden { table, .. }
        | Item::CopyShown { table, .. } => 24 + table.len(),
        Item::Tables(TableItem::Altered(alterations)) => 256 * alterations.len(),
        Item::Round { positions, .. } => 16 + positions.len() * 16,
        Item::CommittedTogether { transactions, .. } => 16 + transactions.len() * 8,
        Item::Local(LocalItem::Committed { records, .. }) => 32 + records.len() * 4,
        Item::Local(LocalItem::Created(table)) => {
            let columns = table
                .columns
                .iter()
                .map(|column| 96 + column.default.as_ref().map_or(0, String::len));
            160 + columns.sum::<usize>()
        }
        _ => 24,
    }
}
