//! Restores the order of reports that arrive over the network.
//!
//! Several reports of a stream may be in flight, and the server handles each call in a separate
//! task, so they can overtake each other. Each report names the position that it follows, and waits
//! here until its predecessor has been submitted.

use crate::limits::REPORT_ORDER_MS;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::watch;
use untorn_api::leader::{LeaderError, Reported, TransactionLeader};
use untorn_core::coordinator::Report;
use untorn_core::record::{Epoch, OpId, SourceTabletId};

/// Submits the reports of each stream that was opened here in order.
#[derive(Default)]
pub struct ReportOrder(Mutex<BTreeMap<SourceTabletId, StreamOrder>>);

/// How far the reports of a stream's newest puller have been submitted.
struct StreamOrder {
    puller: Epoch,
    /// The position up to which the puller's reports have been submitted.
    submitted: watch::Sender<OpId>,
}

impl ReportOrder {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<SourceTabletId, StreamOrder>> {
        // No code that holds the lock can leave the map partially updated.
        self.0.lock()
    }

    /// Records that a puller opened the stream. Its first report follows `after`.
    pub fn opened(&self, stream: SourceTabletId, puller: Epoch, after: OpId) {
        let mut streams = self.lock();

        // Concurrent calls may get here in any order. The puller with the highest epoch wins.
        if streams.get(&stream).is_none_or(|order| order.puller < puller) {
            streams.insert(stream, StreamOrder { puller, submitted: watch::Sender::new(after) });
        }
    }

    /// Submits a report after its predecessor, and returns the leader's response.
    pub async fn submit(
        &self,
        leader: &dyn TransactionLeader,
        report: Report,
    ) -> Result<Reported, LeaderError> {
        self.wait_for_predecessor(&report).await;
        let stream = report.stream;
        let puller = report.puller;
        let upto = report.upto;
        let mut call = leader.report(report);

        // The first poll hands the report to the leader. The next report may follow from then on,
        // without waiting until this report is durable.
        let first = futures::poll!(call.as_mut());
        self.record_submitted(stream, puller, upto);
        match first {
            Poll::Ready(result) => result,
            Poll::Pending => call.await,
        }
    }

    /// Waits until the report's predecessor has been submitted.
    ///
    /// After a timeout, the predecessor counts as lost, and the leader will reject the report as
    /// out of order. A report that is not from the stream's newest puller does not wait.
    async fn wait_for_predecessor(&self, report: &Report) {
        let submitted = self
            .lock()
            .get(&report.stream)
            .filter(|order| order.puller == report.puller)
            .map(|order| order.submitted.subscribe());
        if let Some(mut submitted) = submitted {
            let predecessor = submitted.wait_for(|position| *position >= report.follows);
            let _ = tokio::time::timeout(Duration::from_millis(REPORT_ORDER_MS), predecessor).await;
        }
    }

    /// Records that a puller's report up to this position was submitted.
    fn record_submitted(&self, stream: SourceTabletId, puller: Epoch, upto: OpId) {
        if let Some(order) = self.lock().get(&stream).filter(|order| order.puller == puller) {
            // A duplicate or late report must not move the position back.
            order.submitted.send_if_modified(|current| {
                let advances = upto > *current;
                *current = upto.max(*current);
                advances
            });
        }
    }
}
