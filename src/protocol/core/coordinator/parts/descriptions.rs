//! Takes the columns with which streams and copies are about to send rows, and the notes that
//! explain them.

use crate::coordinator::log::{Awaited, Item};
use crate::coordinator::tables::{CopiedRelation, DropNote, RelationInfo};
use crate::coordinator::{Coordinator, Promise};
use crate::planted::{Bug, planted};
use crate::record::{Column, HybridTime, SourceTabletId, TableSchema};

impl Coordinator {
    /// Returns the version of a table under which rows with these columns are stored. `sent`
    /// identifies the stream that is about to send changes, and has its description of the table.
    pub fn handle_table(
        &mut self,
        now: HybridTime,
        name: &str,
        columns: Vec<Column>,
        sent: Option<(SourceTabletId, RelationInfo)>,
    ) -> Promise<TableSchema> {
        // The last message of a stream that has left may arrive late, and no copier would act on
        // it.
        if let Some((stream, info)) = &sent
            && self.copies_per_stream()
            && self.commits().active_stream(*stream).is_ok()
        {
            return self.handle_sent(now, *stream, name, columns, info);
        }

        let (schema, version) = self.state().tables.version_at_replica(name, columns);
        let mut items = Vec::from_iter(version);
        // For a CDC service, `info.relation` is the service's version of the columns.
        if let Some((_, info)) = sent
            && !self.copies_per_stream()
        {
            items.extend(self.state().tables.newest_of_service(
                &schema,
                info.relation,
                !items.is_empty(),
            ));
        }
        self.log.add_unsplit(now, items);
        self.log.promise(schema)
    }

    fn handle_sent(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        columns: Vec<Column>,
        info: &RelationInfo,
    ) -> Promise<TableSchema> {
        self.check_drop_notes(now);
        let (schema, verdict) = self.judge().judge_sent(stream, name, columns, info);
        let is_repeatable = verdict.copies.is_empty()
            && !verdict.items.iter().any(|item| matches!(item, Item::Table { .. }));
        let early = self.log.promise(schema);
        if verdict.holds_readers
            && self.state().stream(stream).is_some_and(|record| record.joining.is_none())
        {
            self.log.hold_for(now, Awaited::Table(early.value.name.clone()));
        }
        self.carry_out_unread(now, verdict);
        // The stream need not wait for items that it would cause again after a crash.
        if is_repeatable { early } else { self.log.promise(early.value) }
    }

    /// Like [`Self::handle_table`], for a copy from this stream's server. Without `copied`, the
    /// columns are those of the last reading.
    pub fn handle_copied_table(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        columns: Vec<Column>,
        copied: Option<&CopiedRelation>,
    ) -> Promise<TableSchema> {
        let (schema, verdict) = self.judge().judge_copied(stream, name, columns, copied);
        self.carry_out_unread(now, verdict);
        self.log.promise(schema)
    }

    /// Records that every source now has these columns, so that readers get them without waiting
    /// for the table's next change. Returns `false`, and records nothing, if the report that shows
    /// them has yet to arrive.
    pub fn handle_current_columns(
        &mut self,
        now: HybridTime,
        name: &str,
        columns: Vec<Column>,
    ) -> Promise<bool> {
        if self.judge().is_ahead_of_readings(name, &columns) && !planted(Bug::UnreadColumnsLogged) {
            return self.log.promise(false);
        }
        let TableSchema { table, version, .. } = self.handle_table(now, name, columns, None).value;
        self.log.add(now, Item::CurrentColumns { table, version });
        self.log.promise(true)
    }

    /// Records the notes about dropped columns in the transactions that a stream is about to
    /// report.
    pub fn handle_dropped_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        notes: &[DropNote],
    ) -> Promise<()> {
        self.check_drop_notes(now);
        if self.settings.follows_schema && self.commits().active_stream(stream).is_ok() {
            for item in self.judge().record_drops(stream, notes) {
                self.log.add(now, item);
            }
        }
        self.log.promise(())
    }

    /// Copies the awaited parts whose rows relied on notes that have turned out to be missing or
    /// forged.
    pub(super) fn check_drop_notes(&mut self, now: HybridTime) {
        let judge = self.judge();
        let mut verdicts = Vec::new();
        for awaited in &self.state().parts.holds.awaited {
            if let Awaited::Table(table) = awaited {
                verdicts.extend(
                    Some(judge.judge_drop_notes(table))
                        .filter(|verdict| !verdict.copies.is_empty()),
                );
            }
        }
        for verdict in verdicts {
            self.carry_out_unread(now, verdict);
        }
    }
}
