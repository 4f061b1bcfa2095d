//! The newest versions of keys of the tables of one's own, as many as fit. A version that is here is read on the caller's own task;
//! the store would be searched in each of its files, on another thread.

use crate::planted::{Bug, planted};
use crate::record::{HybridTime, TableId};
use byteview::ByteView;
use quick_cache::Weighter;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use rustc_hash::FxBuildHasher;

/// What an entry takes of the memory beside its key and row.
const ENTRY_OVERHEAD_BYTES: usize = 128;

pub(crate) type RowKey = (TableId, ByteView);

#[derive(Clone)]
pub(crate) struct RowVersion {
    pub(crate) time: HybridTime,
    /// Empty for a delete.
    pub(crate) row: ByteView,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<RowKey, RowVersion> for ByBytes {
    fn weight(&self, (_, key): &RowKey, version: &RowVersion) -> u64 {
        (ENTRY_OVERHEAD_BYTES + key.len() + version.row.len()) as u64
    }
}

pub(crate) struct RowCache {
    rows: Cache<RowKey, RowVersion, ByBytes, FxBuildHasher>,
    /// Steps that have written versions.
    steps: u64,
}

impl RowCache {
    pub(crate) fn new(most_bytes: usize) -> Self {
        let (entries, lifecycle) = (most_bytes / (2 * ENTRY_OVERHEAD_BYTES), DefaultLifecycle::default());
        Self { rows: Cache::with(entries, most_bytes as u64, ByBytes, FxBuildHasher, lifecycle), steps: 0 }
    }

    pub(crate) fn get(&self, table: TableId, key: &[u8]) -> Option<&RowVersion> {
        self.rows.get(&(table, key.into()))
    }

    /// The store has these now; the tablet has not said yet that it has heard them.
    pub(crate) fn written(&mut self, versions: Vec<(RowKey, RowVersion)>) {
        self.steps += 1;
        for (key, version) in versions {
            if !planted(Bug::CachedRowStays) || !self.rows.contains_key(&key) {
                self.rows.insert(key, version);
            }
        }
    }

    /// What a reader notes before it takes its view of the store, for [`Self::found`].
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// This was a key's newest version in a reader's view.
    pub(crate) fn found(&mut self, steps: u64, key: RowKey, version: RowVersion) {
        if steps == self.steps {
            self.rows.insert(key, version);
        }
    }
}
