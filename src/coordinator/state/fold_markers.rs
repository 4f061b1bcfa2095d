//! What markers do to the state.

use super::{MarkedPart, MarkerFault, Piece, State};
use crate::coordinator::log::Outcome;
use crate::record::{HybridTime, Marker, OpId, SourceTabletId, SourceTransactionId, TransactionId};

impl State {
    pub(super) fn fold_marked(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        at: OpId,
        marker: &Marker,
    ) {
        let Some(transaction) = self.transactions.find(source).filter(|id| self.is_undecided(*id)) else { return };
        if self.markers.heard() == 0 {
            // From now on their waits may close circles.
            self.wake_all();
        }
        let part = MarkedPart { number: 0, transaction, stream, at };
        if let Some((fault, what)) = self.markers.take(marker, part, &mut self.agenda) {
            self.agenda.marker_faults.push_back((fault, format!("transaction {source}: {what}")));
        }
    }

    pub(super) fn fold_parts_given_up(&mut self, upto: u64) {
        while let Some(marked) = self.markers.give_up_next(upto, &mut self.agenda) {
            // At the first start a part that does not come lies in the copy.
            if self.safe.is_none() || marked.id.is_none() {
                continue;
            }
            let parts = marked.parts.iter().filter_map(|part| self.transactions.get(part.transaction));
            let shown = Vec::from_iter(parts.map(|part| part.source.to_string())).join(", ");
            let what = format!("{}, which is given up; readers see the rest: {shown}", marked.lacks());
            self.incidents.note_partial(marked.id.clone().unwrap_or_default(), what.clone());
            self.agenda.marker_faults.push_back((MarkerFault::GivenUp, what));
        }
    }

    pub(super) fn fold_together(&mut self, transactions: &[TransactionId], time: HybridTime) {
        let wrote = transactions.iter().copied().filter(|id| self.decide(*id, Outcome::Commit(time)));
        let wrote: Box<[TransactionId]> = wrote.collect();
        if !wrote.is_empty() {
            self.work.push(self.position, Piece::Together(wrote));
        }
    }
}
