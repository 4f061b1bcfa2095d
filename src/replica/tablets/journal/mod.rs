//! A store whose durable copy is a journal on a server, so its directory is only scratch space.
//!
//! Every batch is written to the local store and appended to the journal, and a sync waits for the
//! journal alone. A new owner replays the journal into an empty store. It then has a prefix of the
//! batches that includes all synced ones, exactly as after a crash with a directory. Only volatile
//! keys are omitted from the journal; see [`Store::write_volatile`].
//!
//! The journal is a second [`TransactionLog`], which provides fencing and known outcomes. To
//! compact it, the current value of every live key is appended again, between the other batches.
//! Those appends change nothing, so a crash during them is harmless. Afterward, a replay may start
//! where the compaction began, and an empty snapshot records that position.

mod format;
mod log;
#[cfg(test)]
mod tests;

use crate::limits::{JOURNAL_COMPACT_BYTES, JOURNAL_ENTRY_BYTES, JOURNAL_REPLAY_BYTES};
use crate::store::{Read, Scanned, Space, Store, StoreBatch, StoreFailed};
use format::SPACES;
use log::Journal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use untorn_api::txn_log::TransactionLog;

/// An upper bound for all keys, whose first byte is always a [`crate::keys::KeyKind`].
const END: &[u8] = &[u8::MAX];
/// Short, because the garbage of a backlog takes the server's space until it is noticed.
const COMPACT_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a search for garbage, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 10;

/// A store with or without a journal. One type serves both, so the engine is compiled once.
#[derive(Clone)]
pub struct Journaled<S> {
    store: S,
    /// `None` if the local store is itself durable. All calls then pass straight through.
    journal: Option<Arc<Mutex<Journal>>>,
}

impl<S: Store> Journaled<S> {
    pub(crate) fn without_journal(store: S) -> Self {
        Self { store, journal: None }
    }

    /// Takes the journal over, and replays it into an empty store. `is_fenced` is set when a write
    /// fails because another process has done the same. Every call blocks.
    pub(crate) fn replay(
        store: S,
        log: Box<dyn TransactionLog>,
        is_fenced: Arc<AtomicBool>,
    ) -> Result<Self, StoreFailed> {
        // The changes are merged in memory first. Most keys are deleted soon after they were
        // written, so their values need never reach the store.
        let mut changes = BTreeMap::new();
        let mut bytes = 0;
        let mut is_empty = true;
        let write = |changes: BTreeMap<_, _>, bytes| {
            let changes = changes.into_iter().map(|((space, key), value)| (space, key, value));
            store.write(StoreBatch { changes: changes.collect(), bytes })
        };
        let journal = Journal::open(log, is_fenced, |batch| {
            bytes += batch.bytes;
            for (space, key, value) in batch.changes {
                match value {
                    // While the store is empty, a delete only has to cancel a buffered put.
                    None if is_empty => changes.remove(&(space, key)),
                    value => changes.insert((space, key), value),
                };
            }
            if bytes >= JOURNAL_REPLAY_BYTES {
                is_empty = false;
                write(std::mem::take(&mut changes), std::mem::take(&mut bytes))?;
            }
            Ok(())
        })?;
        write(changes, bytes)?;
        Ok(Self { store, journal: Some(Arc::new(Mutex::new(journal))) })
    }

    /// Returns a loop that compacts the journal until this store and its clones are dropped.
    pub(crate) fn compactor(&self) -> impl FnOnce() + use<S> {
        let store = self.store.clone();
        let (sender, appended) = sync_channel(1);
        if let Some(journal) = &self.journal {
            journal.lock().appended = Some(sender);
        }
        let journal = self.journal.as_ref().map(Arc::downgrade);
        move || {
            if let Some(journal) = journal {
                run_compactor(&store, &journal, &appended);
            }
        }
    }

    /// Durably replaces the contents with those of another store. Not atomic.
    pub fn replace_with(&self, other: &Self) -> Result<(), StoreFailed> {
        let mut batch = StoreBatch::default();
        for space in SPACES {
            for entry in self.store.scan(space, &[], END) {
                let (key, _) = entry?;
                batch.delete(space, key.as_ref().into());
                self.write_if_full(&mut batch)?;
            }
            self.write(std::mem::take(&mut batch))?;

            for entry in other.store.scan(space, &[], END) {
                let (key, value) = entry?;
                batch.put(space, key.as_ref().into(), value.as_ref().into());
                self.write_if_full(&mut batch)?;
            }
            self.write(std::mem::take(&mut batch))?;
        }
        self.sync()
    }

    fn write_if_full(&self, batch: &mut StoreBatch) -> Result<(), StoreFailed> {
        if batch.bytes >= JOURNAL_ENTRY_BYTES {
            self.write(std::mem::take(batch))?;
        }
        Ok(())
    }
}

/// Compacts the journal whenever it is mostly garbage. Returns once the journal has been dropped.
fn run_compactor(store: &impl Store, journal: &Weak<Mutex<Journal>>, appended: &Receiver<()>) {
    while let Some(journal) = journal.upgrade() {
        let started_at = Instant::now();
        let is_needed = is_mostly_garbage(store, &journal);
        // The search reads up to a quarter of the journal's size.
        let next_search =
            Instant::now() + (started_at.elapsed() * PAUSE_FACTOR).max(COMPACT_INTERVAL);

        let result = match is_needed {
            Ok(true) => compact(store, &journal),
            Ok(false) => Ok(()),
            Err(failure) => Err(failure),
        };
        if let Err(failure) = result {
            // This thread has no caller to tell, so the store's next sync reports the failure.
            journal.lock().fail(failure);
        }

        // The waiting compactor must not keep the journal of a dropped store open.
        drop(journal);
        // Only an append can make garbage.
        if appended.recv().is_err() {
            return;
        }
        std::thread::sleep(next_search.saturating_duration_since(Instant::now()));
    }
}

/// Whether a compaction would write less than a quarter of what it frees.
fn is_mostly_garbage(store: &impl Store, journal: &Mutex<Journal>) -> Result<bool, StoreFailed> {
    let total = journal.lock().bytes;
    let mut live = 0;
    if total < JOURNAL_COMPACT_BYTES {
        return Ok(false);
    }
    for entry in SPACES.into_iter().flat_map(|space| store.scan(space, &[], END)) {
        let (key, value) = entry?;
        live += key.as_ref().len() + value.as_ref().len();
        if live > total / 4 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Appends the current value of every key again, and then deletes the older entries.
fn compact(store: &impl Store, journal: &Mutex<Journal>) -> Result<(), StoreFailed> {
    let start = journal.lock().begin_compaction()?;
    for space in SPACES {
        for entry in store.scan(space, &[], END) {
            let (key, _) = entry?;
            // The scan runs without the lock, so its value may be outdated.
            let mut journal = journal.lock();
            let is_volatile = space == Space::Undecided && journal.volatile.contains(key.as_ref());
            if !is_volatile && let Some(value) = store.get(space, key.as_ref())? {
                journal.add([(space, key.as_ref(), Some(value.as_ref()))])?;
            }
        }
    }

    journal.lock().start_replays_after(start)?;
    // The lock is released after each step, so that writes need not wait for all of them.
    while journal.lock().trim_toward(start)? {}
    Ok(())
}

impl<S: Store> Read for Journaled<S> {
    type Slice = S::Slice;

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<S::Slice>, StoreFailed> {
        self.store.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        below: &[u8],
    ) -> impl Iterator<Item = Scanned<Self>> + use<'a, S> {
        self.store.scan(space, from, below)
    }
}

impl<S: Store> Store for Journaled<S> {
    type View = S::View;

    fn view(&self) -> S::View {
        self.store.view()
    }

    fn write(&self, batch: StoreBatch) -> Result<(), StoreFailed> {
        let Some(journal) = &self.journal else { return self.store.write(batch) };

        // The journal stays locked until the store has the batch too. Otherwise a compaction could
        // append an older value.
        let mut journal = journal.lock();
        let changes = batch.changes.iter();
        journal.add(changes.map(|(space, key, value)| (*space, &key[..], value.as_deref())))?;
        self.store.write(batch).inspect_err(|failure| journal.fail(failure.clone()))
    }

    fn write_volatile(&self, batch: StoreBatch) -> Result<(), StoreFailed> {
        let Some(journal) = &self.journal else { return self.store.write(batch) };

        // The keys are listed first, so that a compaction cannot take them for durable ones.
        journal.lock().volatile.extend(batch.changes.iter().map(|(_, key, _)| key.clone()));
        self.store.write(batch).inspect_err(|failure| journal.lock().fail(failure.clone()))
    }

    fn has_volatile(&self, prefix: &[u8]) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.lock().first_volatile(prefix).is_some())
    }

    fn persist(&self, prefix: &[u8], bytes: usize) -> Result<(), StoreFailed> {
        let Some(journal) = &self.journal else { return Ok(()) };
        let mut journal = journal.lock();
        let mut added = 0;
        while added < bytes
            && let Some(key) = journal.first_volatile(prefix)
        {
            let value = self.store.get(Space::Undecided, &key)?;
            let value = value.as_ref().map(AsRef::as_ref);
            added += value.map_or(0, <[u8]>::len);
            journal.add([(Space::Undecided, &key[..], value)])?;
        }
        Ok(())
    }

    fn run_bytes_in_memory(&self) -> usize {
        self.store.run_bytes_in_memory()
    }

    fn load_bytes(&self) -> usize {
        self.store.load_bytes()
    }

    fn load(&self, space: Space, entries: &[(&[u8], &[u8])]) -> Result<(), StoreFailed> {
        let Some(journal) = &self.journal else { return self.store.load(space, entries) };

        // As in `write`, the lock is held until the store has the entries. A load need not be
        // atomic, so they are added one by one and may span several journal entries.
        let mut journal = journal.lock();
        for &(key, value) in entries {
            journal.add([(space, key, Some(value))])?;
        }
        self.store.load(space, entries).inspect_err(|failure| journal.fail(failure.clone()))
    }

    fn sync(&self) -> Result<(), StoreFailed> {
        match &self.journal {
            Some(journal) => journal.lock().flush(),
            None => self.store.sync(),
        }
    }

    fn reclaim_space(&self) -> Result<(), StoreFailed> {
        self.store.reclaim_space()
    }

    fn bytes(&self) -> u64 {
        self.store.bytes()
    }
}
