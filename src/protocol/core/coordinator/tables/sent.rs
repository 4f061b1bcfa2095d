//! Judges the columns with which a stream or a copy is about to send a table's rows.
//!
//! Each distinct list of column IDs, types and keys is a version of the table. A stream's
//! description can also show that the copied rows are no longer valid, before any reading does. For
//! example, after `DROP TABLE t; CREATE TABLE t (...)` and an insert, the stream describes `t` with
//! another OID.

use super::attribution::attribute;
use super::columns::{Columns, live};
use super::history::MigrationWindow;
use super::{
    ColumnHistory, ColumnId, CopiedRelation, CopyNeed, Damage, Judge, PartStatus, Progress,
    PublishedColumn, Reason, RelationInfo, Search, SourceTable, Tables, Verdict,
};
use crate::coordinator::log::{CdcItem, Item};
use crate::definition::PROVISIONAL_PREFIX;
use crate::planted::{Bug, planted};
use crate::record::{Column, SourceTabletId, TableSchema};
use crate::timeline::columns::ColumnNumbers;

impl Tables {
    /// Finds the version of a table that has these columns. Also returns its item if it is new.
    pub(crate) fn version_with(
        &self,
        name: &str,
        columns: Vec<Column>,
    ) -> (TableSchema, Option<Item>) {
        let unusable = self.mappings.get(name).map_or(0, |mapping| mapping.earlier.last_version());
        let found = self.find(name);
        let table = found.map_or(self.next_id(), |(id, _)| id);
        let version = found.map_or(1, |(_, known)| known.version_of(&columns, unusable));
        let is_new = found.is_none_or(|(_, known)| known.columns(version).is_none());
        let item = is_new.then(|| Item::Table {
            table,
            name: name.to_owned(),
            version,
            columns: columns.clone(),
        });
        (TableSchema { table, name: name.to_owned(), version, columns }, item)
    }

    /// Like `version_with`, for columns that have the replica's names.
    pub(crate) fn version_at_replica(
        &self,
        name: &str,
        mut columns: Vec<Column>,
    ) -> (TableSchema, Option<Item>) {
        if let Some(mapping) = self.mappings.get(name) {
            for column in &mut columns {
                column.name = mapping.id_at_replica(&column.name).0;
            }
        }
        self.version_with(name, columns)
    }

    /// Returns the item that keeps the columns of a CDC service's highest version current, in
    /// whatever order its versions arrive. `is_new` says that the log has just added `schema`.
    pub(crate) fn newest_of_service(
        &self,
        schema: &TableSchema,
        source_version: u32,
        is_new: bool,
    ) -> Option<Item> {
        let TableSchema { table, version, .. } = *schema;
        let newest = self.source_versions.get(&table).copied();
        // Most tables only ever have their first version, which needs no item.
        if source_version > newest.map_or(1, |(highest, _)| highest) {
            return Some(Item::Cdc(CdcItem::Columns { table, source_version, version }));
        }
        // Adding the older columns to the log has made them current, which must be undone.
        let (source_version, version) = newest?;
        is_new.then_some(Item::Cdc(CdcItem::Columns { table, source_version, version }))
    }
}

/// Records that an open transaction's rows need a copy once a reading shows its migration. Returns
/// `false` unless they have a column that no reading has shown. Nothing else proves that a
/// migration is open, and that a later reading will differ.
fn postpone_copy(
    source: &SourceTable,
    history: &mut ColumnHistory,
    numbers: &ColumnNumbers,
) -> bool {
    let ColumnNumbers::Known(numbers) = numbers else {
        return planted(Bug::DoubtAwaitsMigration);
    };
    // No column gets this ID, so the assumption fails with the first reading that has one of the new
    // columns. If the transaction rolls back, other readings cost no copy.
    let unplaced = ColumnId(format!("{PROVISIONAL_PREFIX}unplaced"));
    let highest = source.scope().traces.highest_column.unwrap_or_default();
    let new = numbers.iter().filter(|number| **number > highest);
    history.assumed.extend(new.map(|number| (*number, unplaced.clone())));
    numbers.iter().any(|number| *number > highest)
}

/// Whether sent names are in another order than in the last reading. Columns never move, so a name
/// then belongs to another column, which a reading misses if the rename is undone.
fn has_exchanged_names(source: &SourceTable, sent: &[Column]) -> bool {
    let number_of = |column: &Column| {
        let mut live = source.read.columns.iter().filter(|known| source.is_live(known));
        live.find(|known| known.name == column.name).map(|known| known.number)
    };
    !sent.iter().filter_map(number_of).is_sorted()
}

impl Judge<'_> {
    /// Returns a server's table, if its columns are identified by the attribute numbers of this
    /// relation.
    fn numbered(&self, stream: SourceTabletId, name: &str, relation: u32) -> Option<&SourceTable> {
        let source = self.tables.source(stream, name)?;
        (source.is_read() && source.read.relation == relation && self.numbers_columns(name))
            .then_some(source)
    }

    /// Replaces the columns' names with the IDs that those names had in the last reading.
    fn identify_by_name(&self, stream: SourceTabletId, name: &str, columns: &mut [Column]) {
        if let Some(mapping) = self.tables.mappings.get(name) {
            for column in columns {
                column.name = mapping.id_at(stream, &column.name).0;
            }
        }
    }

    /// Replaces the columns' names with the IDs of these attribute numbers. A column that is newer
    /// than the last reading gets the ID that the next one will probably give it. Returns whether
    /// the replica can store all values before that reading.
    fn identify_by_number(
        &self,
        stream: SourceTabletId,
        source: &SourceTable,
        history: &mut ColumnHistory,
        columns: &mut [Column],
        numbers: &[i16],
    ) -> bool {
        let mapping = self.tables.mappings.of(&source.read.name);
        let known = source.columns(stream, &mapping);
        let mut all = None;
        let mut is_storable = true;
        for (column, &number) in columns.iter_mut().zip(numbers) {
            if let Some(known) = known.iter().find(|known| known.read.number == number) {
                column.name.clone_from(&known.id.0);
            } else if source.scope().traces.dropped_columns.contains(&number) {
                column.name = format!("{PROVISIONAL_PREFIX}{stream}_{number}");
            } else {
                let read = PublishedColumn {
                    number,
                    name: column.name.clone(),
                    type_id: 0,
                    filled: false,
                };
                let id = all
                    .get_or_insert_with(|| Columns::load(self, stream, &mapping))
                    .add(&source.read, &read);
                is_storable &= id.0 == column.name || mapping.columns.contains_key(&id);
                column.name.clone_from(&id.0);
                history.assumed.insert((number, id));
            }
        }
        is_storable
    }

    /// Looks for names that no reading has shown, in a table whose columns are their names. Such a
    /// column may have been renamed before its first reading. Returns `false` if a reading has shown
    /// that already, and otherwise leaves the names to the next one.
    fn follow_unread_names(
        &self,
        stream: SourceTabletId,
        name: &str,
        sent: &[Column],
        info: &RelationInfo,
        verdict: &mut Verdict,
    ) -> bool {
        let is_complete = self.progress(stream, name) == Progress::Complete;
        let Some(source) = self.tables.source(stream, name) else { return true };
        if !self.replica.follows || !is_complete || source.read.relation != info.relation {
            return true;
        }
        let read = &source.read.columns;
        let unread =
            sent.iter().filter(|column| read.iter().all(|known| known.name != column.name));
        let unread = Vec::from_iter(unread.map(|column| column.name.clone()));
        if unread.is_empty() {
            return true;
        }
        if info.is_read {
            let mut live = read.iter().filter(|known| source.is_live(known));
            return live.all(|known| sent.iter().any(|column| column.name == known.name));
        }

        let mut history = source.history.clone();
        let names = history.unexplained.get_or_insert_default();
        names.extend(unread);
        names.sort_unstable();
        names.dedup();
        verdict.items.extend(source.history_item(stream, history));
        true
    }

    /// Whether these columns, which have the replica's names, may be newer than the last readings.
    /// As a version, they would look like rows whose values have arrived under the wrong IDs.
    pub(crate) fn is_ahead_of_readings(&self, name: &str, columns: &[Column]) -> bool {
        let mapping = self.tables.mappings.of(name);
        let ids = Vec::from_iter(columns.iter().map(|column| mapping.id_at_replica(&column.name)));
        let mut readings = self.sources(name).filter(|(_, source)| source.is_read()).peekable();
        self.numbers_columns(name)
            && readings.peek().is_some()
            && !readings.any(|(stream, source)| {
                live(&source.columns(stream, &mapping)).map(|column| &column.id).eq(&ids)
            })
    }

    /// Judges the columns of a copy, whose snapshot may be older or newer than the last reading.
    pub(crate) fn judge_copied(
        &self,
        stream: SourceTabletId,
        name: &str,
        mut columns: Vec<Column>,
        copied: Option<&CopiedRelation>,
    ) -> (TableSchema, Verdict) {
        let name = &*copied
            .map_or(name.to_owned(), |copied| self.logged_name(stream, name, copied.relation));
        let mut verdict = Verdict::default();
        if let Some(CopiedRelation { relation, numbers }) = copied
            && let Some(source) = self.numbered(stream, name, *relation)
            && !planted(Bug::CopyMatchedByName)
        {
            let mut history = source.history.clone();
            self.identify_by_number(stream, source, &mut history, &mut columns, numbers);
            // Only a reading can tell the replica where a new column belongs.
            let is_unread = |number: &i16| {
                source.read.column(*number).is_none()
                    && !source.scope().traces.dropped_columns.contains(number)
            };
            if numbers.iter().any(is_unread) {
                let need = CopyNeed::of_misplaced(stream, name, Reason::ChangedDuringCopy);
                verdict.copies.push(CopyNeed {
                    search: Search::OwnKeys { is_rewritten: false },
                    needs_reopening: false,
                    ..need
                });
            }
            verdict.items.extend(source.history_item(stream, history));
        } else {
            self.identify_by_name(stream, name, &mut columns);
        }
        let (schema, item) = self.tables.version_with(name, columns);
        verdict.items.extend(item);
        (schema, verdict)
    }

    /// Judges a stream's description of a table.
    pub(crate) fn judge_sent(
        &self,
        stream: SourceTabletId,
        name: &str,
        mut columns: Vec<Column>,
        info: &RelationInfo,
    ) -> (TableSchema, Verdict) {
        let name = &*self.logged_name(stream, name, info.relation);
        let mut verdict = Verdict::default();
        let mut is_attributed;
        if let Some(source) = self.numbered(stream, name, info.relation) {
            let mut history = self.current_history(stream, source);
            let names = Vec::from_iter(columns.iter().map(|column| &*column.name));
            if let Some(numbers) = attribute(source, &mut history, &names, info) {
                is_attributed =
                    self.identify_by_number(stream, source, &mut history, &mut columns, &numbers);
            } else {
                is_attributed = false;
                self.identify_by_name(stream, name, &mut columns);
            }

            // A copy would wait for the migration that is still open, and hold all readers
            // meanwhile. Its note causes a reading before its rows are committed.
            let is_open = !info.is_read
                && history.unexplained.is_some()
                && history.window == MigrationWindow::default();
            if !is_attributed && is_open && source.scope().traces.trigger.is_some() {
                is_attributed = postpone_copy(source, &mut history, &info.numbers);
            }
            verdict.items.extend(source.history_item(stream, history));
        } else {
            // Where a column is its name, only the values that the stream has removed are in doubt.
            is_attributed = info.numbers != ColumnNumbers::Unknown;
            let source = self.tables.source(stream, name).filter(|source| {
                source.read.relation == info.relation
                    && self.progress(stream, name) == Progress::Complete
            });
            is_attributed &= !source.is_some_and(|source| has_exchanged_names(source, &columns));
            is_attributed &= self.follow_unread_names(stream, name, &columns, info, &mut verdict);
            self.identify_by_name(stream, name, &mut columns);
        }
        let (schema, item) = self.tables.version_with(name, columns);
        verdict.items.extend(item);

        let unknown = SourceTable::named(name);
        let source = self.tables.source(stream, name).unwrap_or(&unknown);
        verdict.copies = self.copies_for_sent(stream, source, &schema, info, is_attributed);
        if !verdict.copies.is_empty()
            || source.sent_relation != info.relation
            || source.sent_version != schema.version
        {
            // A transaction that writes to this part is incomplete until its copy is visible.
            let is_visible =
                self.others.part(stream, name).is_some_and(|part| part.visible_base.is_some());
            verdict.holds_readers = !is_visible || !verdict.copies.is_empty();
            if !self.numbers_columns(name) {
                let extended = source.read.with_content(&info.content);
                verdict.items.extend(extended.map(|table| Item::Published { stream, table }));
            }
            verdict.items.push(Item::Spoken {
                stream,
                table: name.to_owned(),
                relation: info.relation,
                version: schema.version,
            });
        }
        (schema, verdict)
    }

    fn copies_for_sent(
        &self,
        stream: SourceTabletId,
        source: &SourceTable,
        schema: &TableSchema,
        info: &RelationInfo,
        is_attributed: bool,
    ) -> Vec<CopyNeed> {
        let name = &schema.name;
        // The stream may go on removing the wrong values until it describes the table again.
        let needs_reopening = info.numbers == ColumnNumbers::Unknown;
        let need = |table: &str, reason, damage, search| CopyNeed {
            stream,
            table: table.to_owned(),
            reason,
            damage,
            search,
            needs_reopening,
        };
        let part = self.others.part(stream, name);
        let Some(part) =
            part.filter(|part| !self.is_other_table(stream, *part, source, schema, info))
        else {
            // If the table is renamed back before the next reading, its former name would lack
            // these changes.
            let former = self.tables.sources_at(stream).map(|other| &other.read);
            let former = former.filter(|read| read.relation == info.relation && read.name != *name);
            let mut needs = Vec::from_iter(former.map(|read| {
                need(&read.name, Reason::OtherName, Damage::Incomplete, Search::Impossible(None))
            }));
            needs.push(need(
                name,
                Reason::OtherIdentity,
                Damage::Unusable,
                Search::OtherKeys(None),
            ));
            return needs;
        };

        let damage = if self.replica.has_tables { Damage::Outdated } else { Damage::Unusable };
        if !is_attributed {
            return vec![CopyNeed {
                damage,
                needs_reopening,
                ..CopyNeed::of_misplaced(stream, name, Reason::Unattributed)
            }];
        }
        // A server that has the rows finds them by the columns that they actually have.
        let depends_on_content = !self.replica.has_tables || part.progress != Progress::Complete;
        if depends_on_content
            && !self.numbers_columns(name)
            && source.read.changes_row_content(&info.content)
            && !planted(Bug::DroppedColumnIgnored)
        {
            return vec![need(name, Reason::OtherIdentity, damage, Search::Impossible(None))];
        }
        Vec::new()
    }

    /// Whether the stream's changes cannot apply to the copied rows, as with another OID or key.
    fn is_other_table(
        &self,
        stream: SourceTabletId,
        part: PartStatus,
        source: &SourceTable,
        schema: &TableSchema,
        info: &RelationInfo,
    ) -> bool {
        let mapping = self.tables.mappings.of(&schema.name);
        let key_of = |version, columns: &[Column]| -> Vec<ColumnId> {
            columns
                .iter()
                .filter(|column| column.key)
                .map(|column| mapping.earlier.id_in(version, &column.name))
                .collect()
        };
        let key = key_of(schema.version, &schema.columns);
        // One transaction can go back to a former key and forward again, which no reading sees.
        let accepts_key = self.accepts_key(stream, source, &key, info);
        let read_key = self.tables.key(stream, &schema.name);
        let has_other_key =
            !accepts_key.unwrap_or(read_key.as_ref().is_none_or(|read| *read == key));

        if source.sent_relation == 0 {
            // An empty copy is not enough if rows come before it, or have columns that were not
            // read.
            let known = source.columns(stream, &mapping);
            let is_read = |column: &Column| known.iter().any(|known| known.id.0 == column.name);
            let needs_rows = part.progress == Progress::Requested
                || !known.is_empty() && !schema.columns.iter().all(is_read);
            return source.read.relation != 0 && source.read.relation != info.relation
                || has_other_key
                || part.is_empty_copy && needs_rows;
        }
        let sent =
            self.tables.get(schema.table).and_then(|table| table.columns(source.sent_version));
        let has_sent_other_key = sent.is_none_or(|sent| key_of(source.sent_version, sent) != key);
        source.sent_relation != info.relation
            || has_other_key && part.progress != Progress::Requested
            || (read_key.is_none() || !self.numbers_columns(&schema.name)) && has_sent_other_key
    }
}
