//! Applies the log items about marked transactions (rule "markers"): a part has arrived, missing
//! parts are abandoned, or a group commits. `markers` keeps track of the parts.

use super::{CommitState, Marked, MarkedPart, MarkerError, WorkItem};
use crate::coordinator::log::{CLOCKS_UNRELATED, Outcome};
use crate::record::{HybridTime, Marker, OpId, SourceTabletId, SourceTransactionId, TransactionId};

impl CommitState {
    /// Records that an undecided transaction is a part of the marked transaction that `marker`
    /// names.
    pub(super) fn apply_marked(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        at: OpId,
        marker: &Marker,
    ) {
        let Some(transaction) = self.transactions.find(source).filter(|id| self.is_undecided(*id))
        else {
            return;
        };
        if self.markers.total() == 0 {
            // With the first marker, waits can form cycles. Every waiting transaction must be
            // evaluated again, this time as a member of a group.
            self.wake_all();
        }

        // In the entries of untorn 0.5 and earlier, every repeated part was decided on its own.
        let may_reuse_id = self.clock_skew_micros == CLOCKS_UNRELATED
            && self.transactions.get(transaction).is_some_and(|found| !found.is_bare());

        // `add_part` takes the part's number from the marker.
        let part = MarkedPart { number: 0, transaction, stream, at };
        let error = self.markers.add_part(marker, part, may_reuse_id, &mut self.agenda);
        if let Some((error, message)) = error {
            self.agenda
                .marker_errors
                .push_back((error, format!("transaction {source}: {message}")));
        }
    }

    /// Stops waiting for the missing parts of the marked transactions up to this number, and
    /// records an incident for those that readers will see partially.
    pub(super) fn apply_parts_abandoned(&mut self, upto: u64) {
        while let Some(marked) = self.markers.abandon_next(upto, &mut self.agenda) {
            // On the first start, a part that does not arrive is contained in the copy. An
            // unreadable marker was already reported when it arrived.
            if self.safe.is_none() || marked.id.is_none() {
                continue;
            }
            let message = self.report_abandoned(&marked);
            self.incidents.record_partial(marked.id.unwrap_or_default(), message);
        }
    }

    /// Stops waiting for the missing parts of one marked transaction. There is no incident, because
    /// an operator has accepted that.
    pub(super) fn apply_parts_skipped(&mut self, number: u64) {
        if let Some(marked) = self.markers.abandon(number, &mut self.agenda) {
            self.report_abandoned(&marked);
        }
    }

    /// Reports that a marked transaction becomes visible without some parts. Returns the message.
    fn report_abandoned(&mut self, marked: &Marked) -> String {
        let parts = marked.parts.iter().filter_map(|part| self.transactions.get(part.transaction));
        let visible = Vec::from_iter(parts.map(|part| part.source.to_string())).join(", ");
        let message = format!(
            "{}, which is abandoned; readers see the rest: {visible}",
            marked.describe_missing()
        );
        self.agenda.marker_errors.push_back((MarkerError::GivenUp, message.clone()));
        message
    }

    /// Commits a group. Its members share one work item, so that the replica applies them as one.
    pub(super) fn apply_committed_together(
        &mut self,
        transactions: &[TransactionId],
        time: HybridTime,
    ) {
        let mut with_writes = Vec::new();
        for &id in transactions {
            let has_work = self.decide(id, Outcome::Commit(time));
            if has_work {
                with_writes.push(id);
            }
        }
        if !with_writes.is_empty() {
            self.work.push(self.position, WorkItem::Together(with_writes.into_boxed_slice()));
        }
    }
}
