//! The interface between a candidate and the code that drops the slots of removed source servers.

use async_trait::async_trait;
use std::sync::Arc;
use untorn_applier::Tablets;
use untorn_core::coordinator::Coordinator;

/// The source servers that were removed from this daemon's configuration.
#[async_trait]
pub trait Removals: Send + Sync {
    /// Takes note of the transaction log that a standby has replayed.
    fn follow(&self, log: &Coordinator);

    /// Records which shared log the tablets belong to, as soon as they belong to one.
    async fn record_log(self: Arc<Self>, tablets: Tablets);
}
