//! Ends holds, and begins the holds for joining servers and rebuilds.
//!
//! During a *hold*, the leader keeps deciding, but readers stay at the last consistent point until
//! everything that the hold awaits is visible (`state/hold.rs`). A hold for a table begins in the
//! code that hides the table or requests its copy.

use super::recopying::{RecopiedTables, RecopyError};
use crate::coordinator::log::{Awaited, CommitOrder, Fact, HoldItem, Item, RemovalItem, Report};
use crate::coordinator::{Coordinator, Promise};
use crate::record::{Epoch, HybridTime};
use std::collections::BTreeSet;

impl Coordinator {
    /// Holds readers if the report commits a transaction that may have a part on a joining server.
    /// Ordinary commits cannot, so a replica that has only those stays current during the copy.
    pub(crate) fn hold_for_joining(&mut self, now: HybridTime, report: &Report) {
        let joining = self.state().live_streams().filter(|record| record.joining.is_some());
        let names: Vec<_> = joining.map(|record| record.name.clone()).collect();
        let spans_servers = |fact: &Fact| match fact {
            Fact::Commit { involved, .. } => involved.is_two_phase(),
            _ => matches!(fact, Fact::Marked { .. }),
        };
        if !names.is_empty() && report.facts.iter().any(spans_servers) {
            for name in names {
                self.log.hold_for(now, Awaited::Server(name));
            }
        }
    }

    /// Ends the hold once everything that it awaits is visible. With holds disabled, it ends once
    /// the streams have passed the alterations.
    pub(crate) fn end_hold(&mut self, now: HybridTime) {
        if self.decides_in_time_order() {
            // In time order, a hold ends with its generation's copy.
            return;
        }

        // This may request another copy, which the hold must then wait for.
        self.check_drop_notes(now);
        let state = self.log.state();
        let hold = self.log.state().parts.holds.current();
        let is_active = hold.is_some() || !state.parts.holds.awaited.is_empty();
        let is_unwanted = !self.settings.holds
            && hold.is_some_and(|hold| !hold.is_rebuild)
            && !state.awaits_alteration()
            && state.commits.guesses.forced.is_none();

        // `Awaited::Schema` is first only if nothing else is awaited.
        let other = state.still_awaited().find(|awaited| **awaited != Awaited::Schema);
        let first = other.or_else(|| state.still_awaited().next());
        let awaits_schema = first == Some(&Awaited::Schema) && !state.is_drop_undecided();
        if awaits_schema {
            // The time limit for the schema runs only while nothing else is awaited.
            self.parts.schema_hold.since.get_or_insert(now);
        }

        let is_over = first.is_none() || (awaits_schema && self.parts.schema_hold.is_ready());
        if is_over || !awaits_schema {
            self.parts.schema_hold.since = None;
        }
        if is_active && is_over {
            self.log.add(now, Item::Hold(HoldItem::Ended));
        } else if is_unwanted {
            self.release_readers(now);
        }
    }

    /// Ends the hold early. Its copies stay awaited, because reads may be incomplete without them.
    fn release_readers(&mut self, now: HybridTime) {
        let mut items = vec![HoldItem::Ended];
        let copies = self.state().still_awaited().filter(|awaited| **awaited != Awaited::Schema);
        items.extend(copies.cloned().map(HoldItem::Awaits));
        self.log.add_unsplit(now, items.into_iter().map(Item::Hold));
    }

    /// Copies every table again with new slots, and replaces all replicated rows in one step.
    /// Returns the known table parts.
    ///
    /// # Errors
    /// There is no source.
    pub fn handle_rebuild(
        &mut self,
        now: HybridTime,
    ) -> Result<Promise<RecopiedTables>, RecopyError> {
        let streams: Vec<_> =
            self.state().live_streams().map(|s| (s.stream, s.name.clone())).collect();
        let Some((_, first)) = streams.first() else {
            return Err(RecopyError::NoSource);
        };

        if self.decides_in_time_order() {
            self.rejoin_all(now, true);
            let tables = streams.into_iter().map(|(_, name)| (name, "every table".to_owned()));
            return Ok(self.log.promise(tables.collect()));
        }

        // The built-in store needs no hold for this: its readers stay at the previous generation.
        if self.state().commits.commit_order == CommitOrder::CommonClock {
            return self.handle_recopy(now, Some(first), None);
        }

        // With PostgreSQL sources, every stream rejoins under one hold. Pending removals can end
        // now, because the rebuild deletes those servers' rows anyway.
        self.log.begin_hold(now);
        let leaving: Vec<_> = self.state().parts.removals.leaving.keys().copied().collect();
        for stream in leaving {
            self.finish_removal(now, stream);
        }

        // The log forgets the tables of a server that rejoins before it was ever visible.
        let kept = self.state().parts.removals.kept_rows.iter().map(|(table, _)| table);
        let mut rebuilt: BTreeSet<String> =
            kept.filter(|table| self.state().is_provided(table, None)).cloned().collect();

        let mut tables = Vec::new();
        for (stream, name) in streams {
            let copies = self.state().copies(stream);
            tables.extend(copies.iter().map(|copy| (name.clone(), copy.table.clone())));
            self.log.hold_for(now, Awaited::Server(name.clone()));
            if !self.may_have_slot(&name) {
                // This claims the slot that a lost transaction log left behind.
                self.log.add(now, Item::PullerOpened { stream, epoch: Epoch(1) });
            }
            self.rejoin(now, stream);
        }

        // The rebuild is logged last, because the items above may span several entries, and a crash
        // between them must not make the replica replace its rows with only some servers' copies.
        let column = self.source_column_change();
        rebuilt.retain(|table| !self.state().is_provided(table, None));
        let mut items = vec![Item::Hold(HoldItem::Rebuild)];
        items.extend(column);
        items.extend(
            rebuilt.into_iter().map(|table| Item::Removal(RemovalItem::MayDelete { table })),
        );
        self.log.add_together(now, items);
        self.settle(now);
        Ok(self.log.promise(tables))
    }
}
