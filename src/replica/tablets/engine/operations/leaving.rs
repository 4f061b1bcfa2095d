//! Removing a stream. Its records that were stored but never reported will never be decided, and
//! its copies will never become visible, so all of those are deleted. A puller or copier that does
//! not know about the removal is rejected from then on.
//!
//! An earlier switch has hidden the stream's rows. Versions that older readers may still see are
//! retained.

use crate::engine::parts::step::Step;
use crate::engine::state::TabletState;
use crate::store::Store;
use std::collections::BTreeSet;
use untorn_api::tablet::Result;
use untorn_core::record::{BranchId, HybridTime, SourceTabletId, TableId};

impl<S: Store> TabletState<S> {
    /// Discards a removed stream's undecided branches, except the `retained` ones, and rejects any
    /// further data from it.
    ///
    /// `retained` must be sorted. It lists the branches that the transaction log knows and will
    /// still decide.
    pub(crate) fn remove_stream(
        &mut self,
        step: &mut Step,
        stream: SourceTabletId,
        retained: &[BranchId],
    ) -> Result {
        self.fencing.fence_removed(&self.store, stream)?;
        self.forget_lost(stream)?;
        self.duplicates.check_all_marks();
        let discarded = self
            .branches
            .iter()
            .filter(|(id, _)| id.stream == stream && retained.binary_search(id).is_err());
        let discarded: Vec<_> = discarded.map(|(id, branch)| (id, branch.records)).collect();
        for (branch, records) in discarded {
            self.delete_branch(step, branch, records)?;
        }

        self.chunks.discard_unadopted(&self.store, stream)?;
        let tables: BTreeSet<TableId> = self.schemas.all().map(|schema| schema.table).collect();
        for table in tables {
            // Hiding the part kept its pending fills for a next copy, and a copier may have sent
            // rows since. No copy will become visible now, so this state is deleted.
            let part = (table, stream);
            self.discard_pending_fills(step, part)?;
            self.loader.discard(part, HybridTime::MAX);
            self.discard_snapshots(&mut step.batch, part, HybridTime::MAX);
            self.copies.take_early(&mut step.batch, part, HybridTime::MAX);
        }
        self.write_step(step)
    }
}
