//! Removes the rows of a table that one of several servers has dropped.
//!
//! If the rows record their server, the replica deletes them in the transaction that ends the hold.
//! Otherwise it needs the other servers' keys to find them (`key_copies`). Readers wait for those
//! keys, because the source's transaction may have moved the rows to another table.
//!
//! For example, server A copies its rows from `orders` to `archive` and drops `orders`, which
//! server B still has. Without the hold, readers would see A's rows in both tables.

use super::replacing::parts;
use super::state::TableEvent;
use crate::coordinator::log::{Awaited, CopyState, IncidentItem, Item};
use crate::coordinator::tables::{Alteration, Step, TableItem};
use crate::coordinator::{Coordinator, Promise};
use crate::record::{HybridTime, LogPosition, SourceTabletId};
use std::collections::BTreeSet;

/// What is known about the parts that have left their publications. Not logged: a new leader
/// examines them again, and assumes that they had rows.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct Departures {
    /// The parts whose servers have said whether they were dropped or only unpublished.
    examined: BTreeSet<(SourceTabletId, String)>,
    /// The parts of which the replica has no row.
    empty: BTreeSet<(SourceTabletId, String)>,
}

impl Coordinator {
    /// Remembers whether a part that has left its publication is empty. It must be called before
    /// the part is hidden, which removes its state.
    pub(super) fn note_leaving_part(&mut self, stream: SourceTabletId, table: &str) {
        let state = self.log.state();
        let Departures { examined, empty } = &mut self.parts.departures;

        // Forget the departures whose incidents are closed, and any earlier departure of this part.
        let is_open = |part: &(SourceTabletId, String)| {
            let (other_stream, other_table) = part;
            let is_leaving_again = *other_stream == stream && other_table == table;
            !is_leaving_again
                && state.parts.incidents.tables.get(part).is_some_and(|incident| incident.is_open)
        };
        examined.retain(is_open);
        empty.retain(is_open);
        let Some(copy) = state.table_copy(stream, table) else { return };

        // A stream describes a table before it sends the first change to it.
        let is_unwritten =
            state.tables.source(stream, table).is_none_or(|source| source.sent_relation == 0);
        if is_unwritten
            && copy.is_complete()
            && matches!(copy.state, CopyState::Done { rows: 0, .. })
        {
            empty.insert((stream, table.to_owned()));
        }
    }

    /// Returns the parts whose servers must be asked whether they dropped the table or only
    /// unpublished it. These parts left their publications during the current hold. When the hold
    /// ends, their rows would still be visible beside those of other servers.
    #[must_use]
    pub fn leftover_parts(&self) -> Vec<(SourceTabletId, String)> {
        let state = self.state();
        let Some(hold) = state.parts.holds.current() else {
            return Vec::new();
        };

        let mut leftover = Vec::new();
        for (part @ (stream, table), incident) in &state.parts.incidents.tables {
            let has_left = incident.is_open
                && !self.parts.departures.examined.contains(part)
                && incident.position > hold.at
                && incident.event == TableEvent::Left { was_visible: true };
            if !has_left {
                continue;
            }

            // With a source column, the rows are deleted by an alteration. One that was logged
            // after the incident is taken to be that deletion.
            let is_left_over = if state.parts.removals.has_source_column {
                self.alters_in_place()
                    && state.tables.mappings.altered_at(table) <= incident.position
                    && parts(state, table).next().is_some()
            } else {
                self.has_removable_rows(table)
            };
            if is_left_over {
                leftover.push((*stream, table.clone()));
            }
        }
        leftover
    }

    /// Whether a copy of a table's remaining parts is the way to remove the rows of one that has
    /// left.
    pub(super) fn has_removable_rows(&self, table: &str) -> bool {
        let state = self.state();
        // That copy would also delete the rows of a removed server, which needs an operator.
        !state.parts.removals.has_source_column
            && !state.parts.removals.has_kept_rows(table)
            && parts(state, table).any(|(_, copy)| copy.visible_at > LogPosition(0))
    }

    /// Records that one of the tables of [`Self::leftover_parts`] still exists, and so keeps its
    /// rows.
    pub fn handle_unpublished_part(&mut self, stream: SourceTabletId, table: &str) -> Promise<()> {
        self.parts.departures.examined.insert((stream, table.to_owned()));
        self.log.promise(())
    }

    /// Records that a server has dropped a table that others still have. Returns whether its rows
    /// are gone, or leave with the current hold.
    pub fn handle_dropped_part(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
    ) -> Promise<bool> {
        let part = (stream, table.to_owned());
        let left = self.state().parts.incidents.tables.get(&part);
        // The server may have created the table again since it was asked.
        let Some(left_at) = left.filter(|left| left.event.is_left()).map(|left| left.position)
        else {
            return self.log.promise(true);
        };

        let mut is_handled = true;
        if self.state().parts.removals.has_source_column {
            self.log_deletion(now, stream, table);
        } else if !self.alters_in_place() || !self.has_removable_rows(table) {
            is_handled = false;
        } else if self.parts.departures.empty.contains(&part) {
            // The replica has no row of this part, so there is nothing to remove.
            let closed = IncidentItem::TableClosed { stream, table: table.to_owned() };
            self.log.add(now, Item::Incident(closed));
        } else if parts(self.state(), table)
            .any(|(_, copy)| copy.is_complete() && copy.visible_at <= left_at)
        {
            // No copy has replaced the table since the part left, so its rows are still there.
            self.log.hold_for(now, Awaited::Table(table.to_owned()));
            self.parts.copy_reasons.note(table, "one of the servers that share it dropped it");
            self.request_other_keys(now, stream, table);
        } else if parts(self.state(), table).any(|(_, copy)| !copy.is_complete()) {
            // The copy that is under way will remove the rows.
            self.log.hold_for(now, Awaited::Table(table.to_owned()));
        }

        self.parts.departures.examined.insert(part);
        self.settle(now);
        self.log.promise(is_handled)
    }

    /// Lets the replica delete the rows that a server has left behind in a table that it dropped.
    /// Either the rows must record their server, or the table must have no other rows. Returns the
    /// log position at which they are gone.
    pub fn delete_dropped_rows(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
    ) -> Promise<LogPosition> {
        self.log_deletion(now, stream, table);
        self.settle(now);
        self.log.promise(self.state().tables.mappings.altered_at(table))
    }

    /// Logs the step that makes the replica delete this stream's rows of a table.
    fn log_deletion(&mut self, now: HybridTime, stream: SourceTabletId, table: &str) {
        let state = self.state();
        let Some((id, _)) = state.tables.find(table) else { return };
        let steps = vec![Step::DeleteRows { stream }];
        let alteration = Alteration { table: id, steps, mapping: state.tables.mappings.of(table) };
        self.log.hold_for(now, Awaited::Table(table.to_owned()));
        self.log.add_together(now, [Item::Tables(TableItem::Altered(vec![alteration]))]);
    }

    /// Holds readers, and copies the parts that a table still has, which removes all other rows.
    pub(super) fn copy_remaining_parts(&mut self, now: HybridTime, table: &str, reason: &str) {
        self.log.hold_for(now, Awaited::Table(table.to_owned()));
        self.parts.copy_reasons.note(table, reason);
        self.copy_requests().request_kept_parts(now, table);
    }
}
