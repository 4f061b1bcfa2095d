//! Determines the position that may be confirmed to a PostgreSQL server. Pure.
//!
//! A position passes three stages. The stream *delivers* it to the puller, the puller
//! *acknowledges* it once it is durable, and the connection *confirms* it to the server, which may
//! then remove the WAL before it.

use untorn_core::planted::{Bug, planted};
use untorn_core::record::{OpId, SourceBatch};

/// Tracks what a connection has delivered and how much of that is acknowledged.
///
/// A position within a transaction is never confirmed, because the server would not resend the
/// rest. Only acknowledged positions are confirmed, so a slot that is ahead of the transaction log
/// proves that the log is outdated (see `ServerInfo::check_resumable`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConfirmTracker {
    /// The furthest position that the stream was known to have reached when the last batch was
    /// delivered.
    head: OpId,
    /// The end of the delivered batches.
    delivered: OpId,
    acknowledged: OpId,
}

impl ConfirmTracker {
    /// Records that a batch was delivered.
    pub fn on_delivered(&mut self, batch: &SourceBatch) {
        self.head = self.head.max(batch.head);
        self.delivered = self.delivered.max(batch.upto);
    }

    /// Records that everything up to this position is durable on the replica and in the transaction
    /// log.
    pub fn acknowledge(&mut self, upto: OpId) {
        self.acknowledged = self.acknowledged.max(upto);
    }

    /// The highest position that was acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> OpId {
        self.acknowledged
    }

    /// Returns the position up to which nothing is in flight: all delivered batches are
    /// acknowledged, and the WAL had nothing else up to there.
    #[must_use]
    pub fn processed(&self) -> Option<OpId> {
        (self.acknowledged >= self.delivered).then_some(self.head)
    }

    /// Returns the position to confirm to the server, or `None` if there is none yet.
    #[must_use]
    pub fn confirmable(&self) -> Option<u64> {
        if planted(Bug::KeepaliveConfirms) {
            return Some(self.acknowledged.term.max(self.head.term));
        }

        // The highest index marks the end of a term, that is, of a whole transaction.
        (self.acknowledged.index == u64::MAX).then_some(self.acknowledged.term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_confirmed_before_it_is_acknowledged() {
        let batch = |upto, head| SourceBatch {
            upto: OpId::end_of_term(upto),
            head: OpId::end_of_term(head),
            ..SourceBatch::default()
        };
        let mut tracker = ConfirmTracker::default();
        tracker.on_delivered(&batch(20, 0));
        tracker.on_delivered(&batch(30, 40));
        assert_eq!((tracker.confirmable(), tracker.processed()), (None, None));
        tracker.acknowledge(OpId::end_of_term(20));
        assert_eq!(tracker.confirmable(), Some(20));
        tracker.acknowledge(OpId::end_of_term(30));
        assert_eq!(tracker.confirmable(), Some(30), "the keepalive at 40 is not logged");
        assert_eq!(tracker.processed(), Some(OpId::end_of_term(40)), "nothing is in flight");
        tracker.acknowledge(OpId::new(30, 2));
        assert_eq!(tracker.acknowledged(), OpId::end_of_term(30));
    }
}
