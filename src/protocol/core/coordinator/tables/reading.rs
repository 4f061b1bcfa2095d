//! Judges one table in a reading of a server's catalog.
//!
//! A reading may be ahead of the stream. So readers are held from the entry that alters a table
//! until the stream has passed the reading, and get the change together with its rows.

use super::columns::{Columns, ServerColumn, live};
use super::{
    Alteration, ColumnHistory, ColumnId, CopyNeed, Damage, Judge, MigrationWindow, Progress,
    PublishedColumn, PublishedTable, Reason, Scope, Search, SourceTable, Step, TableMapping,
    Verdict,
};
use crate::coordinator::log::Item;
use crate::planted::{Bug, planted};
use crate::record::{OpId, SourceTabletId};
use std::collections::BTreeSet;

/// Where the description of a table comes from.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) stream: SourceTabletId,
    /// The server's flush position after the last change that the reading shows.
    pub(crate) flushed: OpId,
    /// Whether it comes from the stream's notes, which show every transaction by itself.
    pub(crate) is_noted: bool,
}

/// The judgment of one table, while it is being made.
pub(super) struct Change<'a> {
    pub(super) judge: &'a Judge<'a>,
    pub(super) reading: Reading,
    pub(super) known: &'a SourceTable,
    pub(super) table: &'a PublishedTable,
    /// The known scope, with the changes that the replica can make in place.
    pub(super) explained: Scope,
    pub(super) mapping: TableMapping,
    pub(super) history: ColumnHistory,
    pub(super) steps: Vec<Step>,
    /// Why the columns need a copy, whatever the scope says.
    pub(super) reason: Option<Reason>,
    /// The new columns whose values the replica lacks, each with the reason for a copy.
    pub(super) unfilled: Vec<(ColumnId, Reason)>,
    /// Whether the stream's rows may have arrived under the wrong IDs.
    is_misattributed: bool,
    pub(super) verdict: Verdict,
}

/// Returns a server's columns as the log stores them, with the dropped ones last.
///
/// A column that the table still has, but no longer sends, is left out as if it had never been
/// sent. Otherwise it would count as live, and take the values of the column after it.
fn logged(columns: &[ServerColumn], scope: &Scope) -> Vec<PublishedColumn> {
    let is_dropped = |column: &&ServerColumn| {
        let is_unsent = !scope.traces.dropped_columns.contains(&column.read.number);
        !column.is_live && (!is_unsent || planted(Bug::ExcludedColumnStaysLive))
    };
    let dropped = columns.iter().filter(is_dropped);
    live(columns).chain(dropped).map(|column| column.read.clone()).collect()
}

impl Judge<'_> {
    /// Judges a table that has the log's name.
    pub(crate) fn judge_reading(&self, reading: Reading, table: &PublishedTable) -> Verdict {
        let known = self.tables.source(reading.stream, &table.name);
        if known.is_some_and(|known| self.is_unchanged(known, table)) {
            return Verdict::default();
        }
        let unknown = SourceTable::named(&table.name);
        let known = known.unwrap_or(&unknown);
        let change = Change {
            judge: self,
            reading,
            known,
            table,
            explained: known.scope().clone(),
            mapping: self.tables.mappings.of(&table.name),
            history: self.current_history(reading.stream, known),
            steps: Vec::new(),
            reason: None,
            unfilled: Vec::new(),
            is_misattributed: false,
            verdict: Verdict::default(),
        };
        change.decide()
    }

    fn is_unchanged(&self, known: &SourceTable, table: &PublishedTable) -> bool {
        let mapping = self.tables.mappings.get(&table.name);
        known.read.relation == table.relation
            && !known.history.has_unplaced_rows
            && known.read.columns.iter().filter(|column| known.is_live(column)).eq(&table.columns)
            && known.scope().is_confirmed_by(&table.scope)
            && !mapping.is_some_and(TableMapping::has_disputed_name)
    }

    /// Whether a new table can start with an empty copy. Its first rows may lack a column, and must
    /// not get another server's value for it.
    pub(crate) fn allows_empty_copy(&self, table: &PublishedTable) -> bool {
        let columns = self
            .tables
            .mappings
            .get(&table.name)
            .into_iter()
            .flat_map(|mapping| mapping.columns.values());
        let mut filled = columns.filter(|column| column.fill.is_some());
        table.is_new
            && !filled.any(|filled| {
                table.columns.iter().any(|own| filled.source_names.contains(&own.name))
            })
    }
}

impl Change<'_> {
    fn decide(mut self) -> Verdict {
        let stream = self.reading.stream;
        let own = if self.judge.numbers_columns(&self.table.name) && self.table.scope.is_plain() {
            Some(self.follow_columns())
        } else {
            self.compare_names();
            None
        };
        let mut columns = own.as_deref().map(|own| logged(own, &self.table.scope));

        self.check_history();
        self.backfill_or_copy(&own.unwrap_or_default());
        let need = self.own_copy();
        if need.is_some() {
            self.forget_labels();
            self.steps.retain(|step| !matches!(step, Step::ChangeKey));
        } else if self.judge.progress(stream, &self.table.name) != Progress::Requested {
            self.verdict.has_new_file = self.explained.relies_on_notes(&self.table.scope);
        }
        if need.is_some() || self.judge.progress(stream, &self.table.name) == Progress::Requested {
            // All rows will be replaced, so the names of their former columns no longer matter.
            columns.get_or_insert_with(|| self.table.columns.clone());
        }
        self.verdict.copies.splice(..0, need);
        let columns = columns.unwrap_or_else(|| self.known.read.succeeded_by(self.table));
        self.record(columns)
    }

    /// Finds the changes that leave a stream's description as it was, so that only the table's history
    /// could have shown them in time.
    fn check_history(&mut self) {
        if !self.is_same_table() || self.reading.is_noted {
            return;
        }
        if self.explained.traces.is_key_recreated(&self.table.scope.traces) {
            self.reason.get_or_insert(Reason::KeyRecreated);
        }
        // After DROP EXPRESSION, rows had the column for a while, and no note marks that.
        if self.drops_unlisted() && self.has_new_names() {
            self.reason.get_or_insert(Reason::Unattributed);
            self.is_misattributed = true;
        }
    }

    /// Whether this reading is the first to show that a generated or excluded column was dropped.
    fn drops_unlisted(&self) -> bool {
        let dropped = &self.table.scope.traces.dropped_columns;
        let mut unlisted = self.known.scope().generated.intersection(dropped);
        unlisted.any(|number| self.known.read.column(*number).is_none())
    }

    fn has_new_names(&self) -> bool {
        !self.table.columns.iter().all(|column| self.is_known(column))
    }

    fn is_known(&self, column: &PublishedColumn) -> bool {
        self.known.read.column(column.number).is_some_and(|known| known.name == column.name)
    }

    /// Whether the log has an earlier reading of the same table.
    pub(super) fn is_same_table(&self) -> bool {
        self.known.is_read() && self.known.read.relation == self.table.relation
    }

    /// Whether the replica has all of this server's rows, and can alter their table.
    pub(super) fn is_settled(&self) -> bool {
        let name = &self.table.name;
        self.judge.can_alter(name)
            && self.judge.progress(self.reading.stream, name) == Progress::Complete
    }

    /// Follows the columns by their attribute numbers, and returns this server's.
    fn follow_columns(&mut self) -> Vec<ServerColumn> {
        let stream = self.reading.stream;
        let table = self.table;
        if self.is_same_table() {
            self.follow_labels();
        }
        let before = Columns::load(self.judge, stream, &self.mapping);
        let mut columns = before.clone();
        let dropped = self.newly_dropped();
        if self.is_same_table() {
            columns.update(table);
        } else {
            columns.appear(table);
        }
        let rematched = columns.settle_disputes();

        if self.is_same_table() {
            let reason = columns.follow_values(&before, &self.explained, table, &mut self.unfilled);
            self.reason = self.reason.take().or(reason);
            columns.abandon_values(table);
            self.follow_key(columns.own());
            self.extend_window(&columns, &dropped);
        } else {
            self.history = ColumnHistory::default();
            self.is_misattributed = self.has_sent_other_ids(columns.own());
        }
        columns.choose_names(self.reading);
        let steps = columns.steps_from(&before, table, self.reading, &mut self.history.unadded);
        columns.store(&mut self.mapping);
        self.place_labels(columns.own());

        for server in rematched {
            self.replace_rematched(server, &columns);
        }
        self.restart_affected_copies(&steps);
        if self.judge.can_alter(&table.name) {
            self.steps.extend(steps);
        }
        if !self.is_same_table() {
            self.history.unadded.clear();
        }
        columns.own().to_vec()
    }

    /// Returns the columns that this reading is the first to show as dropped, except those of
    /// [`Self::drops_unlisted`].
    fn newly_dropped(&self) -> BTreeSet<i16> {
        let known = self.known.scope();
        let mut dropped = &self.table.scope.traces.dropped_columns - &known.traces.dropped_columns;
        dropped.retain(|number| {
            !known.generated.contains(number) || self.known.read.column(*number).is_some()
        });
        dropped
    }

    /// Records what the stream's next rows may predate, and checks the assumptions about its past
    /// rows.
    fn extend_window(&mut self, columns: &Columns, dropped: &BTreeSet<i16>) {
        let table = self.table;
        let has_new_names = self.has_new_names();
        let drops_unlisted = self.drops_unlisted();
        let was_generated = table.columns.iter().any(|column| {
            !self.is_known(column) && self.explained.generated.contains(&column.number)
        });
        let has_unplaced_rows = std::mem::take(&mut self.history.has_unplaced_rows);
        if !has_new_names && dropped.is_empty() && !drops_unlisted && !has_unplaced_rows {
            return;
        }
        self.verdict.is_ahead_of_stream = true;
        let ColumnHistory { window, unexplained, assumed, .. } = &mut self.history;
        window.has_new_names |= has_new_names;
        window.has_unseen_values |= drops_unlisted;
        window.dropped.extend(dropped);
        // A column that came and went may have stood in for another dropped one, under any name.
        let is_unseen = |number: &i16| self.known.read.column(*number).is_none();
        window.has_new_names |=
            window.dropped.iter().any(is_unseen) && !window.dropped.iter().all(is_unseen);

        let lacks_notes = window.needs_notes()
            && !self.explained.has_notes(&table.scope)
            && !planted(Bug::DropWithoutNoteFollowed);
        let highest = table.scope.traces.highest_column.unwrap_or_default();
        let is_wrongly_assumed = assumed.iter().any(|(number, id)| {
            *number <= highest
                && !columns.own().iter().any(|own| own.read.number == *number && own.id == *id)
        });
        assumed.retain(|(number, _)| *number > highest);
        self.is_misattributed = lacks_notes
            || was_generated
            || has_unplaced_rows
            || is_wrongly_assumed
            || unexplained.is_some() && !dropped.is_empty()
            || columns.has_unaccounted_values();
        unexplained
            .take_if(|names| names.iter().eq(table.columns.iter().map(|column| &column.name)));

        window.is_given_up |= self.is_misattributed;
        if window.is_given_up {
            self.reason.get_or_insert(Reason::Unattributed);
        }
        // The notes are checked before readers see the rows that rely on them.
        self.verdict.holds_readers |= window.needs_notes();
    }

    /// Whether the stream has described this table before its first reading, and under other IDs.
    fn has_sent_other_ids(&self, own: &[ServerColumn]) -> bool {
        let sent = self
            .judge
            .tables
            .find(&self.table.name)
            .and_then(|(_, table)| table.columns(self.known.sent_version));
        self.known.sent_relation == self.table.relation
            && sent
                .unwrap_or_default()
                .iter()
                .map(|column| &column.name)
                .ne(own.iter().map(|column| &column.id.0))
    }

    fn replace_rematched(&mut self, stream: SourceTabletId, columns: &Columns) {
        if stream == self.reading.stream {
            self.reason = Some(Reason::Rematched);
            self.is_misattributed = true;
        } else if let Some(source) = self.judge.tables.source(stream, &self.table.name)
            && let Some(columns) = columns.servers.get(&stream)
        {
            let columns = logged(columns, source.scope());
            let table = PublishedTable { columns, ..source.read.as_logged() };
            self.verdict.items.push(Item::Published { stream, table });
            self.verdict.copies.push(CopyNeed::of_misplaced(
                stream,
                &self.table.name,
                Reason::Rematched,
            ));
        }
    }

    /// Restarts the copies that the replica has not installed, and could not adapt to the change.
    fn restart_affected_copies(&mut self, steps: &[Step]) {
        let name = &self.table.name;
        // A first copy is loaded under the replica's names, and no step can reach it.
        let is_rename =
            |step: &Step| matches!(step, Step::RenameColumn { .. } | Step::SetColumnAside { .. });
        let has_stale_names = !self.judge.can_alter(name) && steps.iter().any(is_rename);
        for (stream, _) in self.judge.sources(name) {
            let is_uninstalled = match self.judge.progress(stream, name) {
                Progress::Requested | Progress::ReadingKeys => false,
                Progress::Begun => true,
                Progress::Complete => !self.judge.replica.has_tables,
            };
            if stream == self.reading.stream {
                // Without a key, later changes find the copied rows by their content.
                let has_other_content =
                    self.table.scope.key_columns().is_empty() && self.verdict.is_ahead_of_stream;
                if is_uninstalled && (has_stale_names || has_other_content) {
                    self.reason.get_or_insert(Reason::ChangedDuringCopy);
                }
            } else if is_uninstalled && has_stale_names {
                let need = CopyNeed::of_misplaced(stream, name, Reason::ChangedDuringCopy);
                self.verdict.copies.push(CopyNeed { needs_reopening: false, ..need });
            }
        }
    }

    /// Compares columns that are identified by their names.
    fn compare_names(&mut self) {
        let table = self.table;
        let mut formerly_generated = self.explained.generated.difference(&table.scope.generated);
        if self.known.read.needs_copy_for(&table.columns)
            || formerly_generated.any(|number| table.column(*number).is_some())
        {
            self.reason = Some(Reason::OtherColumns);
        }

        // Rows have had a name that none of the new columns has, so one of those may have been renamed.
        if self.has_new_names()
            && let Some(names) = self.history.unexplained.take()
            && names.iter().any(|name| table.columns.iter().all(|column| column.name != *name))
        {
            self.reason = Some(Reason::OtherColumns);
        }

        // IDs from the time when the table was followed cannot be maintained any more.
        let is_same = self.is_same_table()
            && table.columns.iter().all(|column| self.known.read.columns.contains(column));
        if self.mapping.columns.is_empty() || is_same && !self.mapping.has_disputed_name() {
            return;
        }
        let source_names = std::mem::take(&mut self.mapping.source_names);
        let former_names = std::mem::take(&mut self.mapping.former_names);
        self.mapping =
            TableMapping { source_names, former_names, ..TableMapping::new(&table.name) };
        self.reason = Some(Reason::OtherColumns);
        self.is_misattributed = true;
        for (stream, source) in
            self.judge.sources(&table.name).filter(|(other, _)| *other != self.reading.stream)
        {
            let mut read = source.read.as_logged();
            read.columns.retain(|column| source.is_live(column));
            self.verdict.items.push(Item::Published { stream, table: read });
            self.verdict.copies.push(CopyNeed::of_misplaced(
                stream,
                &table.name,
                Reason::OtherColumns,
            ));
        }
    }

    /// Returns the copy that this server's rows need.
    fn own_copy(&self) -> Option<CopyNeed> {
        let stream = self.reading.stream;
        let PublishedTable { name, scope, is_new, .. } = self.table;
        let need = |reason, damage, search| {
            Some(CopyNeed {
                stream,
                table: name.clone(),
                reason,
                damage,
                search,
                needs_reopening: self.is_misattributed,
            })
        };
        if self.judge.others.part(stream, name).is_none() {
            let search = if *is_new { Search::OtherKeys(None) } else { Search::Impossible(None) };
            return need(Reason::New, Damage::Unusable, search);
        }
        if !self.known.is_read() {
            return need(Reason::New, Damage::Incomplete, Search::OtherKeys(None));
        }
        if !self.is_same_table() {
            return need(Reason::Replaced, Damage::Unusable, Search::OtherKeys(None));
        }

        let reason = self.explained.lack(scope).or_else(|| self.reason.clone())?;
        let damage = if self.known.scope().is_rekeyed(scope) {
            Damage::Unusable
        } else if self.reason.is_some() || self.explained.have_values_changed(scope) {
            Damage::Outdated
        } else {
            Damage::Incomplete
        };
        let search = match self.search_for_old_rows() {
            Search::OwnKeys { .. } if self.is_misattributed => {
                CopyNeed::of_misplaced(stream, name, Reason::Unattributed).search
            }
            // Reading the other servers' keys would hold readers, which a mere suspicion must not.
            Search::OtherKeys(_) if damage == Damage::Incomplete => Search::Impossible(None),
            search => search,
        };
        need(reason, damage, search)
    }

    /// Completes the verdict with what the log must store.
    fn record(self, columns: Vec<PublishedColumn>) -> Verdict {
        let Self { judge, known, table, mapping, steps, mut history, mut verdict, .. } = self;
        let Reading { stream, flushed, .. } = self.reading;

        let before = judge.tables.mappings.of(&table.name);
        if let Some((id, _)) = judge.tables.find(&table.name)
            && (mapping != before || !steps.is_empty())
        {
            verdict.holds_readers = true;
            verdict.alteration = Some(Alteration { table: id, steps, mapping });
        }
        if known.read.relation != table.relation || known.read.columns != columns {
            verdict.items.push(Item::Published {
                stream,
                table: PublishedTable { columns, ..table.as_logged() },
            });
        }
        let scope = self.explained.succeeded_by(&table.scope);
        if scope != *known.scope() {
            verdict.items.push(SourceTable::scope_item(stream, &table.name, scope));
        }
        if verdict.is_ahead_of_stream {
            history.window =
                MigrationWindow { until: flushed.max(history.window.until), ..history.window };
        }
        verdict.items.extend(known.history_item(stream, history));
        verdict
    }
}
