//! The memory engine: for tests, and for `kind = "memory"`. Nothing outlives the process.

use super::head::{Head, Page};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::txn_log::{LogError, LogRecord, Opened, Snapshot, TransactionLog};
use untorn_core::record::{Epoch, LogPosition};

struct MemoryEntries {
    head: Head,
    entries: BTreeMap<LogPosition, LogRecord>,
    snapshot: Option<Snapshot>,
}

/// A log in memory. Clones share one store, so that one handle can fence another.
#[derive(Clone)]
pub struct MemoryLog(Arc<Mutex<MemoryEntries>>);

impl Default for MemoryLog {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(MemoryEntries {
            head: Head::create(),
            entries: BTreeMap::new(),
            snapshot: None,
        })))
    }
}

impl MemoryLog {
    /// Locks the store. Calls validate before they change anything, so the store is consistent even
    /// if a thread panicked while it held the lock.
    fn store(&self) -> MutexGuard<'_, MemoryEntries> {
        self.0.lock()
    }
}

#[async_trait]
impl TransactionLog for MemoryLog {
    async fn open(&mut self, _owner: &str) -> Result<Opened, LogError> {
        let head = &mut self.store().head;
        head.epoch.0 += 1;
        Ok(head.opened())
    }

    async fn inspect(&mut self) -> Result<Option<Opened>, LogError> {
        Ok(self.store().head.inspected())
    }

    async fn restore(
        &mut self,
        log_id: &str,
        epoch: Epoch,
        snapshot: Snapshot,
    ) -> Result<(), LogError> {
        let mut store = self.store();
        let head = store.head.restored(log_id, epoch, snapshot.position)?;
        *store = MemoryEntries { head, entries: BTreeMap::new(), snapshot: Some(snapshot) };
        Ok(())
    }

    async fn append(
        &mut self,
        expected: LogPosition,
        epoch: Epoch,
        entry: Bytes,
    ) -> Result<LogPosition, LogError> {
        let mut store = self.store();
        store.head.check_append(expected, epoch)?;
        store.head.last = expected;
        store.entries.insert(expected, LogRecord { position: expected, epoch, entry });
        Ok(expected)
    }

    async fn read(
        &mut self,
        from: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, LogError> {
        let store = self.store();
        let from = store.head.check_read(from)?;
        let mut page = Page::new(max_bytes);
        for record in store.entries.range(from..).map(|(_, record)| record) {
            if !page.push(record.clone()) {
                break;
            }
        }
        Ok(page.into_records())
    }

    async fn write_snapshot(&mut self, epoch: Epoch, snapshot: Snapshot) -> Result<(), LogError> {
        let mut store = self.store();
        store.head.check_snapshot(epoch, snapshot.position)?;
        store.head.snapshot = Some(snapshot.position);
        store.snapshot = Some(snapshot);
        Ok(())
    }

    async fn read_snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        Ok(self.store().snapshot.clone())
    }

    async fn trim(&mut self, epoch: Epoch, up_to: LogPosition) -> Result<(), LogError> {
        let mut store = self.store();
        if store.head.check_trim(epoch, up_to)? {
            store.head.trimmed = up_to;
            store.entries = store.entries.split_off(&up_to.next());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FaultRates;
    use crate::conformance::{self, Storage};

    struct Shared(MemoryLog);

    impl Storage for Shared {
        fn log(&self) -> Box<dyn TransactionLog> {
            Box::new(self.0.clone())
        }

        fn shared(&self) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn conforms() {
        conformance::run_all(|| Shared(MemoryLog::default()), FaultRates::NONE, 0).await;
    }

    #[tokio::test]
    async fn conforms_behind_a_bad_network() {
        for seed in 1..=20 {
            conformance::run_all(|| Shared(MemoryLog::default()), FaultRates::MANY, seed).await;
        }
    }
}
