//! A table that one of several servers has dropped.
//!
//! Unless the rows record their server, only a copy from the other servers removes that one's rows.
//! The transaction may have moved them to another table, so readers wait for that copy. If
//! they do record it, the replica deletes them in the transaction that ends the hold.

use super::binding::{Changes, bindings_of};
use super::copy_requests::OldRows;
use super::replacing::parts;
use super::{Coordinator, Promise};
use crate::coordinator::Awaited;
use crate::coordinator::log::{Alteration, Step};
use crate::coordinator::state::TableEvent;
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId};

impl Coordinator {
    /// Returns the parts that have left their publications during the current hold, and whose rows
    /// would be visible beside those of other servers when it ends.
    #[must_use]
    pub fn leftover_parts(&self) -> Vec<(SourceTabletId, String)> {
        let state = self.state();
        let Some(hold) = state.holds.current() else {
            return Vec::new();
        };
        let mut leftover = Vec::new();
        for ((stream, table), incident) in &state.incidents.tables {
            let has_left = incident.is_open
                && incident.position > hold.at
                && incident.event == TableEvent::Left { was_visible: true };
            let is_left_over = || {
                if state.removals.has_source_column {
                    self.alters_in_place()
                        && state.bound.altered_at(table) <= incident.position
                        && parts(state, table).next().is_some()
                } else {
                    !state.holds.awaited.contains(&Awaited::Table(table.clone()))
                        && self.has_removable_rows(table)
                }
            };
            if has_left && is_left_over() {
                leftover.push((*stream, table.clone()));
            }
        }
        leftover
    }

    /// Whether a copy of a table's remaining parts is the way to remove the rows of one that has left.
    pub(super) fn has_removable_rows(&self, table: &str) -> bool {
        let state = self.state();
        // That copy would also delete the rows of a removed server, which needs an operator.
        !state.removals.has_source_column
            && state.removals.servers_with_rows(table).next().is_none()
            && parts(state, table).any(|(_, copy)| copy.visible_at > LogPosition(0))
    }

    /// Records that a server has dropped one of the tables of [`Self::leftover_parts`].
    pub fn handle_dropped_part(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
    ) -> Promise<()> {
        let state = self.state();
        if !state.removals.has_source_column {
            self.copy_remaining_parts(now, table, "one of the servers that share it dropped it");
        } else if let Some((id, _)) = state.tables.find(table) {
            let steps = vec![Step::DeleteRows { stream }];
            let alteration = Alteration { table: id, steps, bindings: bindings_of(state, table) };
            self.log_changes(now, Changes { alterations: vec![alteration], ..Changes::default() });
        }
        self.settle(now);
        self.log.promise(())
    }

    pub(super) fn copy_remaining_parts(&mut self, now: HybridTime, table: &str, reason: &str) {
        self.log.hold_for(now, Awaited::Table(table.to_owned()));
        self.copy_reasons.note(table, reason);
        let complete = parts(self.state(), table).filter(|(_, copy)| copy.is_complete());
        let complete: Vec<(SourceTabletId, OpId)> =
            complete.map(|(record, copy)| (record.stream, copy.after)).collect();
        for (stream, after) in complete {
            self.copy_requests().request_copy(now, stream, table, after, OldRows::Keep);
        }
    }
}
