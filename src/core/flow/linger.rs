//! The interval between a stream's runs. A run is a set of records that a puller stores and reports
//! together.

use crate::limits::{LATE_AFTER, LINGER_MAX};
use crate::record::SourceBatch;
use std::time::Duration;

/// Spaces out the runs of a lagging source. Every run costs syncs and wake-ups, however small it
/// is. While the source keeps up, each run is sent immediately. A lagging source already has more
/// to send, so its runs are spaced out: each carries more, which saves the resources that the
/// machine was short of. (If the source is itself a replica, its commits appear late by its own
/// replication delay.)
#[derive(Default, Debug)]
pub struct Linger {
    /// How old the newest commit was when the source sent it.
    lateness: Duration,
}

impl Linger {
    /// Records how late the commits of the stream's newest batch were.
    pub fn observe(&mut self, batch: &SourceBatch) {
        self.lateness = batch.lateness().unwrap_or_default();
    }

    /// Returns the minimum interval between the previous run and the next. It is half of the
    /// lateness beyond `LATE_AFTER`, and at most `LINGER_MAX`.
    #[must_use]
    pub fn interval(&self) -> Duration {
        (self.lateness.saturating_sub(LATE_AFTER) / 2).min(LINGER_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{HybridTime, Involved, OpId, Record, SourceTransactionId};

    fn committed_and_sent(committed: u64, sent: u64) -> SourceBatch {
        let time = HybridTime::from_micros(committed);
        let transaction = SourceTransactionId::first(b"t");
        let commit =
            Record::Commit { transaction, branch: None, time, involved: Involved::OnlyThisStream };
        SourceBatch {
            records: vec![(OpId::new(1, 2), commit)],
            sent_at: HybridTime::from_micros(sent),
            ..SourceBatch::default()
        }
    }

    #[test]
    fn runs_are_apart_by_half_of_their_lateness_and_not_by_more_than_a_bound() {
        let mut linger = Linger::default();
        assert_eq!(linger.interval(), Duration::ZERO);
        linger.observe(&committed_and_sent(1_000, 5_000));
        assert_eq!(linger.interval(), Duration::ZERO, "the delay is no longer than usual");
        linger.observe(&committed_and_sent(1_000, 9_000));
        assert_eq!(linger.interval(), Duration::from_millis(2));
        linger.observe(&SourceBatch::default());
        assert_eq!(linger.interval(), Duration::ZERO, "an entry without commits is not delayed");
        linger.observe(&committed_and_sent(1_000, 3_600_000_000));
        assert_eq!(linger.interval(), LINGER_MAX);
        linger.observe(&committed_and_sent(5_000, 1_000));
        assert_eq!(
            linger.interval(),
            Duration::ZERO,
            "a clock that went backwards causes no delay"
        );
    }
}
