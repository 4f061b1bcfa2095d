//! Source positions for readers that bypass untorn and wait for a position at the replica itself.

use async_trait::async_trait;
use untorn_core::coordinator::SourcePositions;
use untorn_core::record::LogPosition;

/// The table at the replica in which readers look up how far each source has been applied. It must
/// not be used again after an error.
#[async_trait]
pub trait PositionTable: Send {
    /// Returns the log position up to which transactions are visible to readers.
    fn visible_position(&self) -> LogPosition;

    /// Whether a reader is currently waiting.
    async fn has_waiters(&mut self) -> Result<bool, String>;

    /// Stores the position that each source has reached.
    async fn write(&mut self, positions: &SourcePositions) -> Result<(), String>;
}
