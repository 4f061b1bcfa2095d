//! Receiving the copy of a table part: the rows of one table that come from one stream.
//!
//! The rows become versions immediately, all at one time, the copy's *base*. Decisions called
//! *switches* start the copy and later make it visible. Rows and decisions arrive independently, so
//! the rows may overtake the start. A copy is *complete* once all of its rows have arrived.
//!
//! While a copy is in progress, the stream's changes to the table are applied at times after the
//! copy's base. The cells that they leave unchanged may have to wait for the copied rows
//! (`unfilled`).

use crate::engine::parts::copies::TablePart;
use crate::engine::parts::load::EncodedRows;
use crate::engine::parts::step::Step;
use crate::engine::state::TabletState;
use crate::format::{ActiveCopy, StoredSwitch, encode};
use crate::keys;
use crate::store::{Space, Store, StoreBatch};
use std::sync::Arc;
use untorn_api::tablet::{CopyBatch, Result, TabletError};
use untorn_core::coordinator::TableSwitch;
use untorn_core::mvcc::SwitchAt;
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{BranchId, HybridTime, LogPosition, TableId};

impl<S: Store> TabletState<S> {
    /// Accepts a batch of copied rows. The last batch completes the copy.
    pub(crate) fn copy_rows(&mut self, copy: &CopyBatch, rows: EncodedRows) -> Result {
        self.fencing.admit_owner(&self.store, copy.owner)?;
        let part = (copy.schema.table, copy.stream);
        self.fencing.check_not_removed(copy.stream)?;

        let row_count = rows.len();
        self.loader.add(copy, rows)?;
        self.schemas.register(&self.store, std::slice::from_ref(&copy.schema))?;
        let mut batch = StoreBatch::default();
        self.record_snapshot(&mut batch, copy)?;
        self.writers.register(&mut batch, copy.schema.table, copy.stream);
        if !batch.changes.is_empty() {
            self.store.write(batch)?;
        }

        // Rows may stay buffered only if a later batch's row count would reveal their loss.
        let must_write = copy.last || copy.follows.is_none();
        self.loader.write(&self.store, must_write)?;
        self.abandoned.sweep(&self.shared, &self.copies, part, row_count)?;
        if copy.last { self.complete(part, copy.base) } else { Ok(()) }
    }

    /// Records which transactions a copy's snapshot includes, when its first rows arrive.
    fn record_snapshot(&self, batch: &mut StoreBatch, copy: &CopyBatch) -> Result {
        let table = copy.schema.table;
        let stream = copy.stream;
        let base = copy.base;
        if self.shared.truncations().snapshot(table, stream, base).is_some() {
            return Ok(());
        }

        // Drop the snapshots of abandoned attempts. The copy in progress keeps its snapshot,
        // because these rows may belong to a newer attempt whose start has not been received.
        self.discard_snapshots(
            batch,
            (table, stream),
            self.copies.base((table, stream)).unwrap_or(HybridTime::MIN),
        );
        batch.put(Space::Undecided, keys::copy_snapshot(table, stream, base), encode(&copy.seen)?);
        batch.put(
            Space::Undecided,
            keys::copy_schema(table, stream, base),
            encode(&copy.schema.version)?,
        );
        let snapshot = Arc::new(copy.seen.clone());
        self.shared.change_truncations(|truncations| {
            truncations.insert_snapshot(table, stream, base, snapshot)
        });
        Ok(())
    }

    /// Deletes the snapshots of copies with a base before `below` that never became visible.
    pub(crate) fn discard_snapshots(
        &self,
        batch: &mut StoreBatch,
        (table, stream): TablePart,
        below: HybridTime,
    ) {
        let removed_bases = self.shared.change_truncations(|truncations| {
            truncations.remove_unused_snapshots(table, stream, below)
        });
        for base in removed_bases {
            batch.delete(Space::Undecided, keys::copy_snapshot(table, stream, base));
            batch.delete(Space::Undecided, keys::copy_schema(table, stream, base));
        }
    }

    /// Whether versions written during a copy that starts now record their XID. They do unless
    /// readers see an earlier copy meanwhile.
    fn should_track_xids(&self, (table, stream): TablePart) -> bool {
        self.copies.is_staging() || !self.shared.truncations().is_visible(table, stream)
    }

    /// Returns a branch's XID if a copy in progress needs it to tell whether it includes the
    /// branch's writes to the table. Otherwise returns 0.
    pub(crate) fn xid_during_copy(&self, table: TableId, branch: BranchId) -> u32 {
        let copy = self.copies.get((table, branch.stream));
        if !copy.is_some_and(|copy| copy.tracks_xids) {
            return 0;
        }
        self.branches.get(branch).map_or(0, |branch| branch.xid)
    }

    /// Completes a copy whose rows have all arrived.
    fn complete(&mut self, part: TablePart, base: HybridTime) -> Result {
        let (table, stream) = part;
        let active_base = self.copies.base(part);
        // Ignore an outdated copy: either a newer attempt has started, or the table part has been
        // switched since this copy started.
        if active_base.is_some_and(|active| active > base)
            || self.shared.truncations().is_past(table, stream, base)
        {
            return Ok(());
        }

        let mut step = Step::default();
        if active_base == Some(base) {
            self.resolve_pending(&mut step, part, base)?;
        } else {
            // The copy's start has not been received yet. Decisions until then belong to the
            // previous copy.
            self.copies.record_early(&mut step.batch, part, base)?;
        }
        self.write_step(&mut step)
    }

    /// Resolves everything that was waiting for a copy whose rows have all arrived.
    fn resolve_pending(&mut self, step: &mut Step, part: TablePart, base: HybridTime) -> Result {
        // Removals are resolved before the copy is marked complete, so that a crash cannot leave a
        // complete copy whose removals were never tried.
        self.resolve_removals(step, part)?;
        let tracks_xids = match self.copies.get(part) {
            Some(active) if active.base == base => active.tracks_xids,
            _ => self.should_track_xids(part),
        };
        self.copies.save(
            &mut step.batch,
            part,
            ActiveCopy { base, complete: true, tracks_xids },
        )?;
        self.resolve_pending_fills(step, part)?;
        self.resolve_reinserts(step, part)
    }

    /// Applies a table switch at this position: a copy starts, a copy becomes visible, or the table
    /// part is hidden.
    pub(crate) fn switch(
        &mut self,
        step: &mut Step,
        position: LogPosition,
        part: TablePart,
        switch: TableSwitch,
    ) -> Result {
        match switch {
            TableSwitch::Started { base } => self.begin_copy(step, part, base),
            TableSwitch::Sent { base } => self.check_has_rows(part, base),
            TableSwitch::Visible { base, time } => {
                self.switch_to(step, part, SwitchAt { position, time, base: Some(base) })
            }
            TableSwitch::Hidden { time } => {
                if planted(Bug::LeftStreamStays) {
                    return Ok(());
                }
                self.switch_to(step, part, SwitchAt { position, time, base: None })
            }
        }
    }

    /// Fails if the copy with this base is in progress, and its last batch has not arrived.
    fn check_has_rows(&self, part: TablePart, base: HybridTime) -> Result {
        // A later copy that has also overtaken this one's start has replaced the record of its end.
        let is_missing = self.copies.is_partial(part) && !self.copies.has_early(part);
        if !is_missing || self.copies.base(part) != Some(base) {
            return Ok(());
        }
        let (table, _) = part;
        let message = format!(
            "copied rows of table {table} are missing: the tablet lost acknowledged writes; restore \
             its most recent data directory, or reinitialize"
        );
        Err(TabletError::Refused(message.into()))
    }

    /// Starts the copy with this base, and abandons any earlier attempt.
    fn begin_copy(&mut self, step: &mut Step, part: TablePart, base: HybridTime) -> Result {
        let (table, stream) = part;
        let known = self.copies.base(part).is_some_and(|known| known >= base);
        self.loader.discard(part, base);
        // A start that is resent after a crash may belong to a copy that is already over.
        if known || self.shared.truncations().is_past(table, stream, base) {
            return Ok(());
        }

        if self.copies.get(part).is_some() {
            self.abandoned.start_sweep(part);
        }

        // The pending removals and reinserts refer to rows that the new copy replaces.
        self.removals.discard_part(&self.store, &mut step.batch, part)?;
        self.discard_reinserts(step, part)?;

        // Rows do not travel with the decisions, so they may all have arrived before the start.
        let completed_early = self.copies.take_early(&mut step.batch, part, base);
        if completed_early == Some(base) {
            return self.resolve_pending(step, part, base);
        }
        let tracks_xids = self.should_track_xids(part);
        self.copies.save(&mut step.batch, part, ActiveCopy { base, complete: false, tracks_xids })
    }

    /// Makes the copy with the switch's base visible, or hides the table part if there is no base.
    fn switch_to(&mut self, step: &mut Step, part: TablePart, switched: SwitchAt) -> Result {
        let SwitchAt { position, time, base } = switched;
        let (table, stream) = part;
        if self.shared.truncations().has_switched(table, stream, (position, time)) {
            // The switch was resent. It was applied in one step, except for deleting the pending
            // fills. Any other pending entries were recorded after it.
            let unfinished = base.is_some() && self.copies.get(part).is_none();
            return if unfinished { self.discard_pending_fills(step, part) } else { Ok(()) };
        }

        match base {
            // Cells that were filled from the old visible rows must now agree with the copy.
            Some(base) if self.copies.base(part) == Some(base) => {
                // If the next copy's rows also overtook this one's start, its completion is not
                // recorded.
                if self.copies.is_partial(part) {
                    self.resolve_removals(step, part)?;
                }
                self.refill_from_copy(step, part, base, (time, position))?;
            }
            Some(_) => {}
            // The part is being hidden, so the rows that these entries wait for no longer matter.
            None => {
                self.removals.discard_part(&self.store, &mut step.batch, part)?;
                self.discard_reinserts(step, part)?;
            }
        }

        self.loader.discard(part, switched.cutoff());
        step.batch.put(
            Space::Undecided,
            keys::switch(table, stream, position),
            encode(&StoredSwitch { time, base })?,
        );
        self.discard_snapshots(&mut step.batch, part, switched.cutoff());

        // Only a copy up to the switch's cutoff ends. A copy with a later base stays in progress.
        self.copies.end(&mut step.batch, part, switched.cutoff());
        self.writers.clear_part(&mut step.batch, part);
        self.gc.record_switch(time);
        step.switches.push((table, stream, switched));
        if base.is_some() { self.discard_pending_fills(step, part) } else { Ok(()) }
    }
}
