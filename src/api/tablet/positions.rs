//! Source positions for readers that bypass untorn and wait for a position at the replica itself.

use async_trait::async_trait;
use untorn_core::coordinator::SourcePositions;
use untorn_core::record::LogPosition;

/// The table in which those readers look up positions. Unusable after an error.
#[async_trait]
pub trait PositionTable: Send {
    /// Returns the log position up to which transactions are visible to readers.
    fn visible_position(&self) -> LogPosition;

    /// Whether a reader is currently waiting.
    async fn has_waiters(&mut self) -> Result<bool, String>;

    async fn write(&mut self, positions: &SourcePositions) -> Result<(), String>;
}
