//! The life cycle of copies: requested, started, durable, visible. `state/copies.rs` has the rule
//! and its reasons.
//!
//! The copier reports its progress with `handle_slot`, `handle_copy_started` and `handle_copied`. A
//! copy's *base* is the hybrid time of its rows, and also identifies the attempt. A finished copy
//! is *ready* once every transaction in its snapshot is decided. `make_copies_visible` then shows
//! it to readers, unless it must wait for another server's part of the same table.

use super::copy_requests::OldRows;
use super::distributed;
use super::replacing::{ReadyCopy, parts, was_visible};
use crate::coordinator::log::{Awaited, CommitOrder, CopyState, Item};
use crate::coordinator::tables::{PublishedTable, Reading, TableItem};
use crate::coordinator::transactions::state::{Decided, Refused, StreamRecord, TableSwitch, Work};
use crate::coordinator::{Coordinator, Promise};
use crate::planted::{Bug, planted};
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId, TableId};

impl Coordinator {
    /// Whether each stream's tables are copied independently. With a common clock they are not (see
    /// `generations`).
    pub(super) fn copies_per_stream(&self) -> bool {
        self.state().commits.commit_order != CommitOrder::CommonClock
    }

    /// Whether clients read the replica directly, so that the rows of a stream that leaves stay in
    /// place.
    #[must_use]
    pub fn is_read_directly(&self) -> bool {
        self.settings.read_directly
    }

    /// Returns the check that a tablet must pass before this decision, if that shows copied rows.
    /// They do not pass through the log, so no position reveals that a restored directory lacks
    /// them. A tablet cannot check by itself, because a copy without rows may send nothing.
    #[must_use]
    pub fn check_before(&self, decided: &Decided) -> Option<Decided> {
        let Work::TableSwitch { stream, table, switch: TableSwitch::Visible { base, .. } } =
            decided.work
        else {
            return None;
        };
        let state = self.state();
        let copy = state.table_copy(stream, &state.tables.get(table)?.name)?;
        let has_rows =
            matches!(copy.state, CopyState::Done { base: done, rows: 1.., .. } if done == base);
        let work = Work::TableSwitch { stream, table, switch: TableSwitch::Sent { base } };
        (has_rows && !self.is_read_directly())
            .then_some(Decided { position: decided.position, work })
    }

    /// Records that a stream's slot exists and carries what commits after `start`. Its tables are
    /// being copied from the slot's snapshot; returns the base of those copies.
    ///
    /// # Errors
    /// The puller is fenced.
    pub fn handle_slot(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        start: OpId,
        identity: &str,
        tables: &[PublishedTable],
    ) -> Result<Promise<HybridTime>, Refused> {
        self.check_puller(stream, puller)?;
        // These copies use the slot's own snapshot, so they need not wait for any decision.
        for table in tables {
            self.copy_requests().request_copy(now, stream, &table.name, OpId::ZERO, OldRows::Hide);
            let reading = Reading { stream, flushed: start, is_noted: false };
            let mut verdict = self.judge().judge_reading(reading, table);
            verdict.copies.retain(|need| need.stream != stream);
            // Readers see nothing of this stream yet, so only a change of their table concerns
            // them.
            verdict.holds_readers =
                verdict.alteration.as_ref().is_some_and(|altered| !altered.steps.is_empty());
            self.carry_out(now, reading, vec![(&table.name, verdict)]);
        }

        let names: Vec<_> = tables.iter().map(|table| table.name.clone()).collect();
        let base = self.begin_copies(now, stream, &names);

        // A round in flight may have read its position from the server that was replaced.
        if self.state().stream(stream).is_some_and(|record| record.is_taken_over_by(identity)) {
            self.queries.invalidate_round();
        }
        self.log.add(now, Item::Slot { stream, start, identity: identity.to_owned() });
        self.settle(now);
        Ok(self.log.promise(base))
    }

    /// Whether a stream's last report of its publication had exactly these tables.
    #[must_use]
    pub fn has_published(&self, stream: SourceTabletId, tables: &[PublishedTable]) -> bool {
        self.state().tables.were_read(stream, tables)
    }

    /// Whether a copy of one of a stream's tables has been requested, and is not finished.
    #[must_use]
    pub fn has_unfinished_copies(&self, stream: SourceTabletId) -> bool {
        let mut copies = self.state().copies(stream).iter();
        copies.any(|copy| !matches!(copy.state, CopyState::Done { .. }))
    }

    /// Starts copies of these tables, and returns the base of their rows. The snapshot is taken
    /// once the response is durable.
    ///
    /// # Errors
    /// The puller is fenced, or one of the copies was requested again after the publication check
    /// that allowed it to start, so that a snapshot taken now would not satisfy the request. Or one
    /// has finished, so that the call is a late duplicate.
    pub fn handle_copy_started(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        tables: &[String],
    ) -> Result<Promise<HybridTime>, Refused> {
        self.check_puller(stream, puller)?;
        for table in tables {
            let copy = self.state().table_copy(stream, table);
            // Only a request prepares a visible part for another copy, for example by hiding it.
            if copy.is_some_and(|copy| matches!(copy.state, CopyState::Done { .. })) {
                return Err(Refused::CopyFinished(table.clone()));
            }
            let after = copy.map_or(OpId::MAX, |copy| copy.after);
            if !self.blockers.is_decided_upto(self.log.commits(), stream, after) {
                return Err(Refused::CopyRequestedAgain(table.clone()));
            }
        }

        let base = self.begin_copies(now, stream, tables);
        self.settle(now);
        Ok(self.log.promise(base))
    }

    /// Marks the copies as running, and returns their base, which is after every time in the log.
    fn begin_copies(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        tables: &[String],
    ) -> HybridTime {
        let base = self.log.next_time(now);
        for table in tables {
            let state = CopyState::Running { base, snapshot: OpId::ZERO };
            self.log.add(now, Item::Copy { stream, table: table.clone(), state });
        }
        base
    }

    /// Whether the copy that began with this base is still the one that the table waits for.
    #[must_use]
    pub fn is_copying(&self, stream: SourceTabletId, table: &str, base: HybridTime) -> bool {
        let current = self.state().table_copy(stream, table).map(|copy| copy.state);
        matches!(current, Some(CopyState::Running { base: running, .. }) if running == base)
    }

    /// Returns the name, the table and the base of each copy of a stream that is running.
    #[must_use]
    pub fn running_copies(&self, stream: SourceTabletId) -> Vec<(String, TableId, HybridTime)> {
        let state = self.state();
        let running = state.copies(stream).iter().filter_map(|copy| {
            let CopyState::Running { base, .. } = copy.state else { return None };
            let (table, _) = state.tables.find(&copy.table)?;
            Some((copy.table.clone(), table, base))
        });
        running.collect()
    }

    /// Records that every row of a table's copy is durable at the replica tablets. Ignored if the
    /// copy has been restarted since.
    ///
    /// # Errors
    /// The puller is fenced.
    pub fn handle_copied(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        table: &str,
        (base, snapshot, rows): (HybridTime, OpId, u64),
    ) -> Result<Promise<()>, Refused> {
        self.check_puller(stream, puller)?;
        if self.is_copying(stream, table, base) {
            let state = CopyState::Done { base, snapshot, rows };
            self.log.add(now, Item::Copy { stream, table: table.to_owned(), state });

            // The copy now waits for its stream to reach `snapshot`. The stream may have done so in
            // a report that was not logged.
            self.pullers.flush_heads(&mut self.log, now);
            self.copy_truncated(now);
            self.make_copies_visible(now);
        }
        Ok(self.log.promise(()))
    }

    /// Returns the finished copies of joined streams whose snapshots contain only decided
    /// transactions.
    pub(super) fn ready_copies(&mut self) -> Vec<ReadyCopy> {
        let state = self.log.state();
        let mut ready = Vec::new();
        for record in state.live_streams().filter(|record| record.joining.is_none()) {
            let stream = record.stream;
            for copy in state.copies(record.stream) {
                let Some((base, snapshot)) = copy.as_ready() else { continue };
                let mut is_ready = self.blockers.is_decided_upto(&state.commits, stream, snapshot);
                if planted(Bug::CopyVisibleTooEarly) {
                    is_ready = true;
                }
                if is_ready && !self.is_unusable_key_copy(stream, &copy.table) {
                    ready.push(ReadyCopy { stream, table: copy.table.clone(), base });
                }
            }
        }
        ready
    }

    /// Returns a stream that the first copy of a part waits for, or `None` if it need not wait.
    ///
    /// An added table appears in one step from all servers that have it. So the copy waits for a
    /// stream whose own part is not ready, or that has not yet reported whether it has the table.
    pub(crate) fn awaited_first_part(
        &self,
        copy: &ReadyCopy,
        ready: &[ReadyCopy],
    ) -> Option<&StreamRecord> {
        let state = self.state();
        let table = &copy.table;
        let own = state.table_copy(copy.stream, table)?;
        if state.commits.safe.is_none() || was_visible(own) {
            return None;
        }

        let (_, snapshot) = own.as_ready()?;
        let is_ready =
            |stream| ready.iter().any(|other| other.stream == stream && other.table == *table);
        let unready =
            parts(state, table).find(|(other, part)| !was_visible(part) && !is_ready(other.stream));

        // An empty copy of a newly created table has no snapshot. It is correct on its own, so it
        // does not wait for the other servers to report their tables.
        let is_unknown = |other: &&StreamRecord| {
            snapshot != OpId::ZERO
                && other.joining.is_none()
                && state.table_copy(other.stream, table).is_none()
                && !self.pullers.has_read_publication(other.stream, copy.base)
        };
        unready.map(|(other, _)| other).or_else(|| state.live_streams().find(is_unknown))
    }

    /// Makes every copy that is ready visible, for streams that have finished joining.
    pub(crate) fn make_copies_visible(&mut self, now: HybridTime) {
        // With a common clock, all streams share one copy (`generations`).
        if !self.copies_per_stream() {
            self.advance_source_copy(now);
            self.settle(now);
            return;
        }

        // An initial copy may contain only some parts of a marked transaction (`marked_parts`).
        if self.state().commits.safe.is_none() && self.first_copies_wait_for_parts() {
            self.settle(now);
            return;
        }

        // These steps come before the selection, because they may request further copies that the
        // ready ones must then wait for.
        self.give_up_key_copies(now);
        let mut ready = self.ready_copies();
        distributed::make_distributed_visible(&mut self.log, now, &mut ready);
        self.give_up_unproved_upserts(now, &ready);

        let mut eligible: Vec<_> = ready
            .iter()
            .filter(|copy| {
                let rules = self.replacement_rules();
                !rules.must_wait(&copy.table, &ready)
                    && rules.rejoining(&copy.table).is_none()
                    && self.awaited_first_part(copy, &ready).is_none()
            })
            .collect();

        // Bring each table's parts together, so that they share an entry below.
        let has_readers = self.state().commits.safe.is_some();
        if has_readers {
            eligible.sort_by_key(|copy| &copy.table);
        }

        // A replica whose schema follows examines its whole schema for each entry that shows a
        // copy. During a hold, readers wait for the last table anyway, so the awaited tables are
        // postponed and then shown in one entry.
        let is_migration =
            self.settings.follows_schema && self.state().parts.holds.current().is_some();
        if is_migration && self.state().is_copying_awaited() {
            eligible.retain(|copy| {
                !self.state().parts.holds.awaited.contains(&Awaited::Table(copy.table.clone()))
            });
        }

        for parts in eligible.chunk_by(|one, next| is_migration || one.table == next.table) {
            self.log_visible(now, parts);
        }
        self.settle(now);
    }

    /// Makes these copies visible, with the alterations that tell the replica how to apply them.
    fn log_visible(&mut self, now: HybridTime, parts: &[&ReadyCopy]) {
        let mut items = Vec::new();
        let mut time = self.log.next_time(now);
        for part in parts {
            items.push(part.visible_from(time));
            time = time.next();
        }

        let mut alterations = self.upsert_alterations(parts);
        alterations.extend(self.key_copy_alterations(parts));
        if !alterations.is_empty() {
            items.push(Item::Tables(TableItem::Altered(alterations)));
        }

        // Readers must not see one part without the others.
        let has_readers = self.state().commits.safe.is_some();
        if self.replacement_rules().replaces_tables() || (has_readers && parts.len() > 1) {
            self.log.add_together(now, items);
        } else {
            for item in items {
                self.log.add(now, item);
            }
        }
    }
}
