//! Promotion: ending replication for good, so that applications can write to the replica.

pub use crate::proto::admin::{
    Gap, PromoteAction, PromoteRequest, PromoteResponse as Report, PromotedSequence,
    PromotedSource, RemainingStep,
};
use crate::tablet::Sources;
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use untorn_core::coordinator::Transaction;
use untorn_core::problem::Problem;
use untorn_core::record::LogPosition;

/// A sequence on a source server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SequenceValue {
    /// `schema.name`, as the replica calls it.
    pub name: String,
    /// The value before the next one, if untorn may read it.
    pub last: Option<i64>,
    pub is_readable: bool,
}

/// What the transaction leader has received.
pub struct Received {
    /// The transactions that are not aborted, except those that it knows to be applied.
    pub transactions: Vec<Transaction>,
    pub sources: Sources,
    /// The entry that made the last copy visible, and its table.
    pub last_copy: Option<(LogPosition, String)>,
    /// Has the sources, and the risks and warnings so far.
    pub report: Report,
}

impl Report {
    /// Whether the replica provably has everything that the sources committed.
    #[must_use]
    pub fn is_lossless(&self) -> bool {
        self.missing_committed + self.missing_prepared == 0 && self.risks.is_empty()
    }
}

#[async_trait]
pub trait Promotable: Send + Sync {
    /// Stores the values of a source server's sequences, for the day on which it does not respond.
    /// Those that are not given are unchanged.
    async fn record_sequences(&self, source: &str, values: &[SequenceValue])
    -> Result<(), Problem>;

    /// Stops holding rows back for that long because of who could read them. A promotion would lose them.
    fn waive_access(&self, duration: Duration);

    /// Returns the report of the promotion, if there has been one.
    async fn promotion(&self) -> Result<Option<Report>, Problem>;

    /// `received` is awaited once the replica has stopped applying transactions.
    async fn promote(
        &self,
        request: PromoteRequest,
        received: BoxFuture<'_, Result<Received, Problem>>,
    ) -> Result<Report, Problem>;

    /// Does for a promoted replica what would have delayed its promotion, and may be repeated. It adds
    /// what remains to the report.
    async fn finish(&self, report: &mut Report) -> Result<(), Problem>;

    /// Compares the replica with the last known state of its sources, and adds the gaps to a report.
    async fn find_gaps(&self, report: &mut Report);

    /// Updates [`Self::known_gaps`] if anything has changed.
    async fn update_gaps(&self);

    /// `None` if the schema does not follow, or has not been compared yet.
    fn known_gaps(&self) -> Option<Arc<[Gap]>>;

    /// Refreshes the materialized views that the sources have refreshed. If there are any, it first awaits
    /// `caught_up`, which must wait until the sources' commits up to then are visible.
    async fn refresh_views(&self, caught_up: BoxFuture<'_, ()>);
}
