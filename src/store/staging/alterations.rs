//! The part of the staging interface that is about alterations.

use super::TableBindings;
use async_trait::async_trait;
use std::sync::Arc;
use untorn_api::tablet::{Decided, Result};
use untorn_core::coordinator::Alteration;
use untorn_core::record::LogPosition;

/// The alterations of tables, and the bindings by which rows with other names reach their columns.
#[async_trait]
pub trait StagedAlterations {
    /// Stores the alterations among these decisions, and returns whether there are any. They are
    /// durable before the server can make them.
    async fn record_alterations(&self, work: &[Decided]) -> Result<bool>;

    /// Returns the alterations after one position and up to another, in order.
    fn alterations(
        &self,
        after: LogPosition,
        through: LogPosition,
    ) -> Vec<(LogPosition, Alteration)>;

    /// Sets the position whose bindings [`Self::bindings`] and the known schemas use.
    fn bind_through(&self, position: LogPosition);

    /// Returns the same `Arc` while the bindings are unchanged.
    fn bindings(&self) -> Arc<TableBindings>;
}
