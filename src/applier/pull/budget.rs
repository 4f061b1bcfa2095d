//! The byte budget that all streams share. A stream acquires bytes when it receives records, and
//! releases them once they are durable (rule "bounded").

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use untorn_core::flow::Budget;

/// A [`Budget`] that tasks can share and wait for. Streams are identified by their index.
#[derive(Debug)]
pub(crate) struct SharedBudget {
    budget: Mutex<Budget>,
    /// The size of the budget in bytes.
    total: usize,
    freed: Notify,
}

impl SharedBudget {
    pub(crate) fn new(total: usize, streams: usize) -> Self {
        Self { budget: Mutex::new(Budget::new(total, streams)), total, freed: Notify::new() }
    }

    /// Registers a stream at this index.
    pub(crate) fn admit(&self, stream: usize) {
        self.budget.lock().admit(stream);
    }

    /// Returns the bytes in use and the total.
    pub(crate) fn in_use(&self) -> (usize, usize) {
        (self.budget.lock().in_use(), self.total)
    }

    /// Bytes that any stream may take beyond its own share.
    pub(crate) fn free(&self) -> usize {
        self.budget.lock().free()
    }

    /// Bytes that one stream has in use.
    pub(crate) fn used_by(&self, stream: usize) -> usize {
        self.budget.lock().used_by(stream)
    }

    /// Whether the budget allows the stream to receive more records.
    pub(crate) fn may_pull(&self, stream: usize) -> bool {
        self.budget.lock().may_pull(stream)
    }

    /// Counts bytes that the stream has already received. This never waits: the limit is enforced
    /// by checking `may_pull` beforehand.
    pub(crate) fn acquire(&self, stream: usize, bytes: usize) {
        self.budget.lock().acquire(stream, bytes);
    }

    pub(crate) fn release(&self, stream: usize, bytes: usize) {
        self.budget.lock().release(stream, bytes);
        self.freed.notify_waiters();
    }

    /// Completes when any stream releases bytes after this call.
    pub(crate) fn freed(&self) -> Notified<'_> {
        self.freed.notified()
    }
}
