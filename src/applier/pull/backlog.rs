//! Limits how far pulling may run ahead of the replica tablets.
//!
//! Records that are pulled long before they are applied are written to table files and read back,
//! which takes CPU time from the tablets and makes a backlog drain later. So streams are throttled
//! while a working tablet has many decisions queued. A tablet that is unreachable or refuses
//! decisions throttles nothing: its records take disk space, and the source need not retain its
//! WAL.

use crate::tablets::ApplyQueue;
use std::sync::Arc;
use untorn_core::problem::{Kind, Problem};

/// A puller's view of the replica tablets' queues. Empty if another process leads.
pub(crate) struct ApplyBacklog(Vec<Arc<ApplyQueue>>);

impl ApplyBacklog {
    pub(crate) fn of(queues: &[Arc<ApplyQueue>]) -> Arc<Self> {
        Arc::new(Self(queues.to_vec()))
    }

    /// Whether a tablet has so many decisions queued that streams must be throttled.
    pub(crate) fn is_long(&self) -> bool {
        self.long_queue().is_some()
    }

    /// Waits until the first queue that exceeds the limit is back within it.
    pub(crate) async fn shortened(&self) {
        if let Some(queue) = self.long_queue() {
            queue.shortened().await;
        }
    }

    /// Returns the problem of a tablet that has lost its data.
    pub(crate) fn lost_tablet(&self) -> Option<Problem> {
        let mut causes = self.0.iter().filter_map(|queue| Some(queue.failure()?.cause));
        causes.find(|cause| cause.kind == Kind::ReplicaLost)
    }

    fn long_queue(&self) -> Option<&ApplyQueue> {
        self.0.iter().map(Arc::as_ref).find(|queue| queue.is_long())
    }
}
