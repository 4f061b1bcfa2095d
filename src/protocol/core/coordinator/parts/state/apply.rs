//! Applies log items to the table parts, and tells the replica tablets what becomes visible.

use super::TableEvent;
use crate::coordinator::State;
use crate::coordinator::log::{CdcItem, CommitOrder, CopyState, IncidentItem, Item};
use crate::coordinator::tables::{Alteration, TableItem};
use crate::coordinator::transactions::state::{TableSwitch, WorkItem};
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId};

impl State {
    /// Applies an item before the other state machines do, so that it sees their former state.
    pub(crate) fn apply_to_parts(&mut self, item: &Item) {
        match item {
            Item::StreamJoined { name, .. } => {
                // A removed server that returns replaces the rows that it left behind.
                self.parts.removals.kept_rows.retain(|(_, server)| server != name);
            }
            Item::Slot { stream, .. } if self.commits.commit_order != CommitOrder::CommonClock => {
                self.inherit_unpublished(*stream)
            }
            Item::StreamShown { stream, time } => self.end_absences(*stream, *time),
            Item::StreamLeft { stream } => self.apply_left(*stream),
            Item::Round { begun_after, positions } => {
                self.parts.removals.add_round(*begun_after, positions)
            }
            Item::Removal(item) => self.apply_removal(item),
            Item::Hold(item) => self.apply_hold(item),

            Item::CopyAsked { stream, table, after } => {
                self.apply_copy_request(*stream, table, *after)
            }
            Item::Copy { stream, table, state } => self.apply_copy(*stream, table, *state),
            Item::CopyHidden { stream, table, time, gone } => {
                self.apply_hidden(*stream, table, *time, *gone)
            }
            Item::CopyShown { stream, table, base, time } => {
                self.apply_copy_visible(*stream, table, *base, *time)
            }
            Item::Cdc(CdcItem::CopyShown { time }) => self.apply_source_copy_visible(*time),
            Item::PartNoted { stream, table, note } => self.apply_note(*stream, table, *note),

            Item::Published { stream, table } => {
                // The table is back in the publication. A copy request does not show that, because
                // a lagging stream also requests copies of tables that have since left it.
                if let Some(left_at) = self.parts.incidents.unsent_since(*stream, &table.name)
                    && let Some((id, _)) = self.tables.find(&table.name)
                {
                    self.parts.appeared.insert(id, (left_at, HybridTime::MAX));
                }
                self.parts.incidents.end(*stream, &table.name, TableEvent::is_left);
                self.table_copy_mut(*stream, &table.name);
            }
            Item::Spoken { stream, table, .. } => {
                self.table_copy_mut(*stream, table);
            }
            Item::Tables(TableItem::Scope { stream, table, scope }) => {
                self.record_restriction(*stream, table, scope)
            }
            Item::Tables(TableItem::Altered(alterations)) => {
                for Alteration { table, mapping, .. } in alterations {
                    if let Some(known) =
                        self.tables.get(*table).filter(|known| known.name != mapping.name)
                    {
                        self.parts.rename_table(&known.name, &mapping.name);
                    }
                }
                self.commits.work.push(self.commits.position, WorkItem::Alter(alterations.clone()));
            }

            Item::Incident(IncidentItem::Skipped { transaction, tables }) => {
                self.record_skipped(transaction, tables)
            }
            Item::Incident(IncidentItem::Unsent { stream, table }) => {
                let event = TableEvent::Left { was_visible: false };
                self.parts.incidents.record(*stream, table, event, self.commits.position);
            }
            Item::Incident(IncidentItem::TableClosed { stream, table }) => {
                self.parts.incidents.relations.remove(&(*stream, table.clone()));
                if let Some(incident) =
                    self.parts.incidents.tables.get_mut(&(*stream, table.clone()))
                {
                    incident.is_open = false;
                }
            }
            _ => {}
        }
    }

    fn apply_copy_request(&mut self, stream: SourceTabletId, table: &str, after: OpId) {
        self.note_created(table);
        self.forget_note(stream, table);
        // The copy will contain the writes of a transaction that the replica has skipped.
        self.parts.incidents.end(stream, table, |event| matches!(event, TableEvent::Skipped(_)));
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.state = CopyState::Pending;
            copy.after = after;
        }
    }

    fn apply_copy(&mut self, stream: SourceTabletId, table: &str, state: CopyState) {
        let table_id = self.tables.get_or_assign_id(table);
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.state = state;
        }

        // Later decisions must get times after the base, so that they apply on top of the copy.
        if let CopyState::Running { base, .. } = state {
            self.commits.last_time = self.commits.last_time.max(base);
            self.push_switch(stream, table_id, TableSwitch::Started { base });
        }
    }

    /// Hides a stream's part of a table from `time` on. With `is_removed`, the part is also
    /// forgotten.
    fn apply_hidden(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        time: HybridTime,
        is_removed: bool,
    ) {
        let table_id = self.tables.get_or_assign_id(table);
        self.commits.last_time = self.commits.last_time.max(time);
        self.push_switch(stream, table_id, TableSwitch::Hidden { time });
        self.forget_note(stream, table);
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.visible_base = None;
        }
        if is_removed {
            self.remove_part(stream, table, time);
        }
    }

    /// Forgets a stream's part of a table, and records as an incident that it has left.
    fn remove_part(&mut self, stream: SourceTabletId, table: &str, time: HybridTime) {
        let copy = self.table_copy(stream, table);
        let was_visible = copy.is_some_and(|copy| copy.visible_at > LogPosition(0));
        // A lagging stream also mentions tables that the publication no longer listed.
        let was_listed = was_visible || self.tables.is_read(stream, table);
        if was_listed && self.commits.commit_order != CommitOrder::CommonClock {
            if let Some(source) = self.tables.source(stream, table) {
                self.parts
                    .incidents
                    .relations
                    .insert((stream, table.to_owned()), source.read.relation);
            }
            self.parts.incidents.record(
                stream,
                table,
                TableEvent::Left { was_visible },
                self.commits.position,
            );
        }
        if let Some(copies) = self.parts.copies.get_mut(&stream) {
            copies.retain(|copy| copy.table != table);
        }
        self.parts.copies.retain(|_, copies| !copies.is_empty());
        if self.commits.commit_order != CommitOrder::CommonClock {
            self.note_dropped(table, time);
        }
    }

    /// Makes the copy with this base visible from `time` on, and tells the replica tablets.
    pub(super) fn apply_copy_visible(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        base: HybridTime,
        time: HybridTime,
    ) {
        self.commits.last_time = self.commits.last_time.max(time);
        let table_id = self.tables.get_or_assign_id(table);
        let position = self.commits.position;
        let mut parts =
            self.commits.streams.iter().filter_map(|record| self.table_copy(record.stream, table));
        let is_first = parts.all(|copy| copy.visible_at == LogPosition(0));
        if is_first && self.commits.commit_order != CommitOrder::CommonClock {
            self.parts.appeared.insert(table_id, (position, time));
        }
        let is_completed = self.uncopied_parts(table).eq([stream]);
        if let Some((_, since)) = self.parts.appeared.get_mut(&table_id)
            && *since == HybridTime::MAX
            && is_completed
        {
            *since = time;
        }
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.visible_base = Some(base);
            copy.visible_at = position;
            self.push_switch(stream, table_id, TableSwitch::Visible { base, time });
        }
    }

    pub(super) fn push_switch(
        &mut self,
        stream: SourceTabletId,
        table: crate::record::TableId,
        switch: TableSwitch,
    ) {
        self.commits.work.push(self.commits.position, WorkItem::Switched { stream, table, switch });
    }
}
