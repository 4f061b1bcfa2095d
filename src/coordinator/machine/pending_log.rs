//! What goes into the log next. Adding an item is the only way in which the state changes; the runtime appends the entry, and only
//! then anything counts.

use super::Promise;
use crate::coordinator::log::{Entry, Fact, Involvement, Item, LocalItem};
use crate::coordinator::state::{Agenda, State};
use crate::limits::ENTRY_BYTES;
use crate::record::codec::CodecError;
use crate::record::{Epoch, HybridTime, LogPosition, Marker};
use std::collections::VecDeque;

/// The state, which already includes the entries that are not durable yet.
#[derive(Clone, Debug, Hash, PartialEq)]
pub(super) struct PendingLog {
    state: State,
    durable: LogPosition,
    /// Entries that take no more items.
    sealed: VecDeque<Entry>,
    /// The entry that items go into; empty while there is nothing to say.
    open: Entry,
    open_bytes: usize,
}

impl PendingLog {
    pub(super) fn new(state: State) -> Self {
        Self { durable: state.position, state, sealed: VecDeque::new(), open: Entry::default(), open_bytes: 0 }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn agenda(&mut self) -> &mut Agenda {
        &mut self.state.agenda
    }

    pub(super) fn wake_all(&mut self) {
        self.state.wake_all();
    }

    /// Everything up to here is durable.
    pub(super) fn durable(&self) -> LogPosition {
        self.durable
    }

    pub(super) fn handle_durable(&mut self, position: LogPosition) {
        self.durable = position;
    }

    /// Folds an entry that is in the log.
    pub(super) fn replay(&mut self, entry: &Entry) -> Result<(), CodecError> {
        let next = self.state.position.next();
        if entry.position != next {
            let found = entry.position;
            return Err(CodecError::Damaged(format!("the log's entry {next} says that it is entry {found}")));
        }
        self.state.fold_entry(entry);
        // Candidates were decided by later entries or will be looked at again when the replay is over.
        self.state.agenda = Agenda::default();
        self.durable = entry.position;
        Ok(())
    }

    /// Entries are written under this epoch from here on.
    pub(super) fn open(&mut self, epoch: Epoch) {
        self.state.epoch = epoch;
    }

    /// Folds an item and puts it into the open entry.
    pub(super) fn add(&mut self, now: HybridTime, item: Item) {
        self.put(now, item);
        self.seal_if_full();
    }

    /// Folds items that one entry must hold, however large it becomes: nobody reads between them.
    pub(super) fn add_together(&mut self, now: HybridTime, items: impl IntoIterator<Item = Item>) {
        self.seal();
        items.into_iter().for_each(|item| self.put(now, item));
        self.seal_if_full();
    }

    fn seal_if_full(&mut self) {
        if self.open_bytes >= ENTRY_BYTES {
            self.seal();
        }
    }

    fn put(&mut self, now: HybridTime, item: Item) {
        if self.open.items.is_empty() {
            let position = self.state.position.next();
            self.open = Entry { epoch: self.state.epoch, position, time: now.max(self.state.time), items: Vec::new() };
            self.open_bytes = 0;
            self.state.begin_entry(position, now);
        }
        self.state.fold(&item);
        self.open_bytes += about_bytes(&item);
        self.open.items.push(item);
    }

    /// What is appended from here on stands in a later entry.
    pub(super) fn seal(&mut self) {
        if !self.open.items.is_empty() {
            self.sealed.push_back(std::mem::take(&mut self.open));
        }
    }

    pub(super) fn poll_entry(&mut self) -> Option<Entry> {
        if self.sealed.is_empty() {
            self.seal();
        }
        self.sealed.pop_front()
    }

    /// An answer that rests on everything that was appended.
    pub(super) fn promise<T>(&self, value: T) -> Promise<T> {
        Promise { after: self.state.position, value }
    }

    /// A time above every one in the log, close to the leader's clock.
    pub(super) fn next_time(&self, now: HybridTime) -> HybridTime {
        self.state.last_time.next().max(now)
    }
}

/// About how many bytes an item takes in an entry: good enough to bound entries.
fn about_bytes(item: &Item) -> usize {
    match item {
        Item::Report(report) => {
            let listed = |fact: &Fact| match fact {
                Fact::Commit { involved: Involvement::Listed(listed), .. } => listed.len() * 8,
                Fact::NotRunning { transactions } => transactions.len() * 24,
                Fact::Marked { marker: Marker::Part { id: text, .. } | Marker::Unreadable(text), .. } => text.len(),
                _ => 0,
            };
            40 + report.facts.iter().map(|fact| 40 + listed(fact)).sum::<usize>()
        }
        Item::Published { table, .. } => 24 + table.name.len() + table.columns.len() * 24,
        Item::Scoped { table, scope, .. } => 24 + table.len() + scope.len(),
        Item::CopyAsked { table, .. }
        | Item::Copy { table, .. }
        | Item::CopyHidden { table, .. }
        | Item::CopyShown { table, .. } => 24 + table.len(),
        Item::Round { positions, .. } => 16 + positions.len() * 16,
        Item::CommittedTogether { transactions, .. } => 16 + transactions.len() * 8,
        Item::Local(LocalItem::Committed { records, .. }) => 32 + records.len() * 4,
        Item::Local(LocalItem::Created(table)) => {
            let columns = table.columns.iter().map(|column| 96 + column.default.as_ref().map_or(0, String::len));
            160 + columns.sum::<usize>()
        }
        _ => 24,
    }
}
