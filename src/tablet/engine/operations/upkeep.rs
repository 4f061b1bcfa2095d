//! What is let go of as time passes: readers of the WAL that are gone, and old versions of the tables of one's own.

use crate::mvcc::LocalRetention;
use crate::tablet::engine::state::TabletState;
use crate::tablet::store::{Space, Store, StoreBatch};
use crate::tablet::{Result, Trimmed, keys};
use bytes::Bytes;

/// Records of a WAL without readers that are deleted at once.
const TRIMMED_AT_ONCE: u64 = 4_096;

impl<S: Store> TabletState<S> {
    /// About [`crate::limits::TIDY_LOOK_EVERY`] has passed.
    pub(crate) fn look_around(&mut self) -> Result {
        self.local.look();
        self.store.pages.look();
        // Its WAL must not end in the middle of a transaction.
        if self.partly_applied.is_some() {
            return Ok(());
        }
        let mut batch = StoreBatch::default();
        // Where the WAL is kept for its readers alone, one that cannot go on is none.
        self.wal.readers.look(&mut batch, if self.options.wal { 0 } else { self.wal.trimmed() });
        // A reader may ask for the shapes of records that it has not read yet.
        if self.wal.readers.is_empty() {
            for table in self.local.take_gone(&self.shared) {
                self.schemas.forget(&mut batch, table);
                batch.delete(Space::Undecided, keys::local_dropped(table));
            }
        }
        self.write_if_any(batch)
    }

    /// One short step; whether there is more to do.
    pub(crate) fn keep_up(&mut self) -> Result<bool> {
        let mut batch = StoreBatch::default();
        let has_more = !self.keeps_wal() && self.wal.trim_rest(&mut batch, TRIMMED_AT_ONCE);
        self.write_if_any(batch)?;
        let (retention, _) = self.local_retention();
        Ok(self.local.sweep_on(&self.shared, retention)? || has_more)
    }

    pub(crate) fn trim_local(&self, from: &[u8]) -> Result<(Trimmed, Option<Bytes>)> {
        let (retention, pinned_by) = self.local_retention();
        let (swept, next) = self.local.step(&self.shared, retention, from, true)?;
        let pinned_by = pinned_by.into_iter().filter(|_| swept.trimmed.pinned > 0).collect();
        Ok((Trimmed { pinned_by, ..swept.trimmed }, next.map(Bytes::from)))
    }

    fn local_retention(&self) -> (LocalRetention, Option<String>) {
        self.local.retention(self.wal.readers.slowest(self.wal.trimmed()))
    }

    fn write_if_any(&self, batch: StoreBatch) -> Result {
        if batch.changes.is_empty() { Ok(()) } else { Ok(self.store.write(batch)?) }
    }
}
