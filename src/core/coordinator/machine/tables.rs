//! Handles the description of a table that a stream sends before its changes to that table.
//!
//! Each distinct list of columns becomes a version of the table in the log. A description can also
//! show that the copied rows are no longer valid, before any reading of the publication does
//! (`publication`).
//!
//! For example, after `DROP TABLE t; CREATE TABLE t (...)` and an insert, the stream describes `t`
//! with another OID. Readers are held, and the part is hidden and copied again.

use super::copy_requests::OldRows;
use super::{Coordinator, Promise};
use crate::coordinator::log::{
    Awaited, Bindings, CdcItem, CommitOrder, CopyState, Item, PublishedColumn, RelationInfo, Scope,
};
use crate::limits::TRUNCATION_KEPT_SECONDS;
use crate::planted::{Bug, planted};
use crate::record::{Column, HybridTime, LogPosition, OpId, SourceTabletId, TableId, TableSchema};

/// The version under which the log has a list of columns.
struct RegisteredVersion {
    table: TableId,
    version: u32,
    /// Whether the log had this version already.
    is_known: bool,
}

/// How a stream's description of a table differs from what the log knows about its part.
struct RelationChange {
    /// Whether the OID is not the known one. It may also be that of a table which the server has
    /// dropped since.
    is_replacement: bool,
    /// Whether the changes cannot apply to the copied rows, as with another OID or key.
    is_different_table: bool,
    /// Whether rows without a key are identified by other columns.
    is_content_changed: bool,
    /// Whether the values cannot be attributed to the replica's columns.
    is_ambiguous: bool,
}

impl RelationChange {
    fn needs_copy(&self) -> bool {
        self.is_different_table || self.is_content_changed || self.is_ambiguous
    }
}

impl Coordinator {
    /// Registers a table's schema. `relation_info` identifies the stream that is about to send
    /// changes to it, and its description of the table. The table is hidden before the first change
    /// if that stream has no copy of it yet, if it is a different relation than before, or if its
    /// rows are identified differently.
    pub fn handle_table(
        &mut self,
        now: HybridTime,
        name: &str,
        mut columns: Vec<Column>,
        mut relation_info: Option<(SourceTabletId, RelationInfo)>,
    ) -> Promise<TableSchema> {
        // Translate the stream's names for the table and its columns into the log's names, before
        // the columns are registered as a version.
        let bound = relation_info
            .as_ref()
            .map(|(stream, info)| self.bound_name(*stream, name, info.relation));
        let name = bound.as_deref().unwrap_or(name);
        self.check_drop_notes(now);
        let mut is_ambiguous = false;
        if let Some((stream, info)) = &mut relation_info
            && self.state().active_stream(*stream).is_ok()
        {
            is_ambiguous = !self.translate_and_attribute(now, *stream, name, &mut columns, info);
        }

        let RegisteredVersion { table, version, is_known } =
            self.register_version(now, name, &columns);

        // For a CDC service, `info.relation` is the service's version of the columns.
        if let Some((_, info)) = &relation_info
            && self.state().commit_order == CommitOrder::CommonClock
        {
            self.update_newest_columns(now, table, info.relation, version, is_known);
        }

        let promise =
            self.log.promise(TableSchema { table, name: name.to_owned(), version, columns });
        // The last message of a stream that has left may arrive late: no copier would make the copy
        // that it requests.
        if let Some((stream, info)) = relation_info
            && self.copies_per_stream()
            && self.state().active_stream(stream).is_ok()
        {
            let has_requested_copy =
                self.handle_relation_info(now, stream, name, (table, version), &info, is_ambiguous);
            if has_requested_copy {
                // The first promise does not cover the request, which was logged after it.
                return self.log.promise(promise.value);
            }
        }
        promise
    }

    /// Finds the version of a table that has these columns, or logs a new one.
    fn register_version(
        &mut self,
        now: HybridTime,
        name: &str,
        columns: &[Column],
    ) -> RegisteredVersion {
        // Once a name has passed to another column, the same list of columns needs a new version.
        let outdated = self.state().bound.get(name).map_or(0, Bindings::outdated_versions);
        let tables = &self.state().tables;
        let (table, version, is_known) = match tables.find(name) {
            Some((table, known)) => {
                let version = known.version_of(columns, outdated);
                (table, version, known.columns(version).is_some())
            }
            None => (tables.next_id(), 1, false),
        };
        if !is_known {
            self.log.add(
                now,
                Item::Table { table, name: name.to_owned(), version, columns: columns.to_vec() },
            );
        }

        RegisteredVersion { table, version, is_known }
    }

    /// Logs which columns of a CDC service's table are current: those of the service's highest
    /// version, in whatever order versions arrive, even if the table had those columns before.
    fn update_newest_columns(
        &mut self,
        now: HybridTime,
        table: TableId,
        source_version: u32,
        version: u32,
        is_known: bool,
    ) {
        let newest = self.state().tables.source_versions.get(&table).copied();
        // Most tables only ever have their first version, which needs no item.
        let highest = newest.map_or(1, |(highest, _)| highest);
        if source_version > highest {
            self.log.add(now, Item::Cdc(CdcItem::Columns { table, source_version, version }));
        } else if !is_known && let Some((source_version, version)) = newest {
            // Adding the older columns to the log has made them current, which must be undone.
            self.log.add(now, Item::Cdc(CdcItem::Columns { table, source_version, version }));
        }
    }

    /// Records that the stream is about to send changes to a table, and returns whether a copy was
    /// requested. If none was, the caller need not wait for the log, because the stream repeats its
    /// description after a crash.
    fn handle_relation_info(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        (table, version): (TableId, u32),
        info: &RelationInfo,
        is_ambiguous: bool,
    ) -> bool {
        let Some(change) = self.relation_change(stream, name, table, version, info, is_ambiguous)
        else {
            return false;
        };

        let relation = info.relation;
        let state = self.state();
        let is_settled =
            self.settled_part(stream, name).is_some_and(|copy| copy.published.relation == relation);
        let is_visible =
            state.table_copy(stream, name).is_some_and(|copy| copy.visible_base.is_some());
        let has_joined = state.stream(stream).is_some_and(|record| record.joining.is_none());

        // A transaction that writes to this part is incomplete until its copy is visible
        // (rule "hold").
        if has_joined && (change.needs_copy() || !is_visible) {
            self.log.hold_for(now, Awaited::Table(name.to_owned()));
        }
        if change.needs_copy() {
            if is_visible {
                let reason = if is_ambiguous {
                    "rows were written between migrations that gave a name to different columns"
                } else {
                    "it was replaced, or its rows are identified by other columns"
                };
                self.copy_reasons.note(name, reason);
            }
            self.copy_changed_relation(now, stream, name, relation, &change);
        }

        let has_fills =
            self.state().bound.get(name).is_some_and(|bindings| !bindings.fills.is_empty());
        if !is_settled && !has_fills {
            self.add_columns(now, stream, name, &info.content);
        }
        self.log.add(now, Item::Spoken { stream, table: name.to_owned(), relation, version });
        change.needs_copy()
    }

    /// Compares a stream's description of a table with the log. Returns `None` if it says nothing
    /// new.
    fn relation_change(
        &self,
        stream: SourceTabletId,
        name: &str,
        table: TableId,
        version: u32,
        info: &RelationInfo,
        is_ambiguous: bool,
    ) -> Option<RelationChange> {
        // A table that the stream mentions before any reading does always needs a copy.
        let Some(copy) = self.state().table_copy(stream, name) else {
            return Some(RelationChange {
                is_replacement: true,
                is_different_table: true,
                is_content_changed: false,
                is_ambiguous,
            });
        };

        // On a server that is read directly, existing rows are located by the columns that they
        // actually have.
        let depends_on_content = !self.replacement_rules().replaces_tables() || !copy.is_complete();
        let mut is_content_changed =
            depends_on_content && copy.published.changes_row_content(&info.content);
        if planted(Bug::DroppedColumnIgnored) {
            is_content_changed = false;
        }

        // A copy may have brought another key since the stream last described the table. One
        // transaction can then go back to the former key and forward again, which no publication
        // check sees.
        let key_of = |version| self.bound_key(table, version);
        let accepts_key = self.accepts_key(stream, name, (table, version), info);
        let contradicts_copied_key = match accepts_key {
            Some(accepts) => !accepts,
            None => self.copied_key(stream, name).is_some_and(|key| Some(key) != key_of(version)),
        };
        let is_key_changed = contradicts_copied_key && copy.state != CopyState::Pending;

        let is_repeated = copy.relation_version == (info.relation, version);
        if is_repeated && !is_content_changed && !is_key_changed && !is_ambiguous {
            return None;
        }

        // An OID of zero is not known yet.
        let is_other = |known: u32| known != 0 && known != info.relation;
        let has_other_identity = if copy.sent_relation() == 0 {
            // The rows were copied, with the key that the publication reported.
            is_other(copy.published.relation) || contradicts_copied_key
        } else {
            is_other(copy.sent_relation())
                || is_key_changed
                || (accepts_key.is_none() && key_of(copy.sent_version()) != key_of(version))
        };
        Some(RelationChange {
            is_replacement: is_other(copy.sent_relation())
                || copy.published.relation != info.relation,
            is_different_table: has_other_identity
                || self.contradicts_empty_copy(stream, name, (table, version)),
            is_content_changed,
            is_ambiguous,
        })
    }

    /// Requests a copy of a part whose description has changed, and of what must be copied with it.
    fn copy_changed_relation(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        relation: u32,
        change: &RelationChange,
    ) {
        if change.is_ambiguous {
            self.unbind_columns(now, name);
        }
        if change.is_different_table {
            self.copy_former_names(now, stream, name, relation);
        }
        if change.is_replacement {
            self.request_other_keys(now, stream, name);
        } else {
            self.copy_requests().request_other_parts(now, stream, name);
        }

        let must_hide = change.is_different_table || !self.replacement_rules().replaces_tables();
        let old_rows = OldRows::hidden_if(must_hide);
        // The next publication check sets the position that the stream must reach first.
        self.copy_requests().request_copy(now, stream, name, OpId::MAX, old_rows);
        if change.is_ambiguous {
            self.drop_lagging_names(now, stream, name, |_| true);
        }
    }

    /// Records that a stream is about to report a TRUNCATE. A replica that cannot tell which rows
    /// are that stream's would reject it, so one whose schema follows gets a copy of that part
    /// instead.
    pub fn handle_truncated(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        tables: &[TableId],
    ) -> Promise<()> {
        if self.settings.follows_schema && self.replacement_rules().replaces_tables() {
            let known = tables.iter().filter_map(|table| self.log.state().tables.get(*table));
            self.truncated_at.extend(known.map(|table| ((stream, table.name.clone()), now)));
            self.copy_truncated(now);
        }
        self.log.promise(())
    }

    /// Requests copies of the recently truncated parts of shared tables. A table may also become
    /// shared while its TRUNCATE is undecided, as when servers run the same migrations one after
    /// the other.
    pub(super) fn copy_truncated(&mut self, now: HybridTime) {
        self.truncated_at.retain(|_, at| at.seconds_behind(now) < TRUNCATION_KEPT_SECONDS);
        for ((stream, name), at) in std::mem::take(&mut self.truncated_at) {
            if self.replacement_rules().is_shared(stream, &name) {
                self.log.hold_for(now, Awaited::Table(name.clone()));
                self.copy_reasons.note(&name, "one of the servers that share it truncated it");
                self.request_other_keys(now, stream, &name);
                self.copy_requests().request_copy(now, stream, &name, OpId::MAX, OldRows::Hide);
            } else {
                // Keep the truncation for a while, in case the table becomes shared.
                self.truncated_at.insert((stream, name), at);
            }
        }
    }

    /// Whether a stream's first changes to a new table show that an empty copy is not enough: they
    /// come before that copy has started, or have columns that the publication no longer listed.
    fn contradicts_empty_copy(
        &self,
        stream: SourceTabletId,
        name: &str,
        (table, version): (TableId, u32),
    ) -> bool {
        let state = self.state();
        let Some(copy) = state.table_copy(stream, name).filter(|copy| copy.sent_relation() == 0)
        else {
            return false;
        };

        let columns =
            state.tables.get(table).and_then(|table| table.columns(version)).unwrap_or_default();
        let is_listed = |column: &Column| {
            let sent = self.bound_column(name, &column.name);
            copy.published
                .columns
                .iter()
                .any(|listed| self.bound_column(name, &listed.name) == sent)
        };

        // An empty copy is requested with an `after` of zero, and finishes without a snapshot.
        match copy.state {
            CopyState::Pending => copy.after == OpId::ZERO && copy.visible_at == LogPosition(0),
            CopyState::Done { snapshot: OpId::ZERO, .. } => {
                !copy.published.columns.is_empty() && !columns.iter().all(is_listed)
            }
            CopyState::Running { .. } | CopyState::Done { .. } => false,
        }
    }

    /// Requests copies of a relation's former names when the stream sends its changes under a new
    /// name. If it is renamed back before the next publication check, the table of the old name
    /// would otherwise lack those changes.
    fn copy_former_names(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        relation: u32,
    ) {
        let copies = self.state().copies(stream);
        let former =
            copies.iter().filter(|copy| copy.published.relation == relation && copy.table != name);
        for table in former.map(|copy| copy.table.clone()).collect::<Vec<_>>() {
            self.copy_requests().request_other_parts(now, stream, &table);
            self.copy_requests().request_copy(now, stream, &table, OpId::MAX, OldRows::Keep);
        }
    }

    /// Records that every source now has these columns, so that readers get them without waiting
    /// for the table's next change.
    pub fn handle_current_columns(
        &mut self,
        now: HybridTime,
        name: &str,
        columns: Vec<Column>,
    ) -> Promise<()> {
        let TableSchema { table, version, .. } = self.handle_table(now, name, columns, None).value;
        self.log.add(now, Item::CurrentColumns { table, version });
        self.log.promise(())
    }

    /// Returns the names of the table's key columns as of the last publication check.
    pub(super) fn copied_key(&self, stream: SourceTabletId, name: &str) -> Option<Vec<&str>> {
        let key = Scope::parse(self.state().scope(stream, name)).key()?;
        let columns = &self.state().table_copy(stream, name)?.published.columns;
        let mut names = Vec::new();
        for number in key {
            let column = columns.iter().find(|column| column.number == number)?;
            names.push(self.bound_column(name, &column.name));
        }
        Some(names)
    }

    /// Records the columns that rows without a key are about to contain, because one of them may be
    /// dropped before the next publication check. A column that has values in older rows is left to
    /// that check, which requests a copy.
    fn add_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        content: &[PublishedColumn],
    ) {
        let Some(copy) = self.state().table_copy(stream, name) else { return };
        let mut table = copy.published.clone();
        let is_new = |column: &&PublishedColumn| {
            !column.filled && table.columns.iter().all(|known| known.name != column.name)
        };
        let new: Vec<_> = content.iter().filter(is_new).cloned().collect();

        // An empty list of columns means that the publication has not been checked yet, and must
        // stay empty until then.
        if !new.is_empty() && !table.columns.is_empty() {
            table.columns.extend(new);
            self.log.add(now, Item::Published { stream, table });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::Settings;
    use crate::record::Epoch;

    #[test]
    fn every_past_schema_is_found_by_the_version_in_its_rows() {
        let now = HybridTime::from_micros(1);
        let settings = Settings { commit_order: CommitOrder::Ordered, ..Settings::default() };
        let mut machine = Coordinator::restore(settings, None).unwrap();
        machine.handle_opened(now, Epoch(1), "leader", &[]).unwrap();
        let column =
            |name: &str| Column { name: name.into(), type_name: "text".into(), key: name == "id" };
        let registered = [vec![column("id")], vec![column("id"), column("later")]]
            .map(|columns| machine.handle_table(now, "public.t", columns, None).value);
        assert_eq!(registered.each_ref().map(|schema| schema.version), [1, 2]);
        let changed_schemas = |machine: &mut Coordinator| {
            machine.take_changed_schemas().into_iter().flat_map(|(_, versions)| versions).collect()
        };
        let of_table: Vec<TableSchema> = changed_schemas(&mut machine);
        assert_eq!(of_table, registered);

        // Servers that rename a column and rename it back return to an old version. Readers use the
        // last version, which is that of the most advanced server.
        let last = |machine: &Coordinator| {
            machine.state().tables.schemas(TableId(0)).last().map(|schema| schema.version)
        };
        let [a, b] = ["a", "b"].map(|name| {
            let stream = machine.handle_stream_joined(now, name);
            machine
                .log
                .add(now, Item::CopyAsked { stream, table: "public.t".into(), after: OpId::MAX });
            stream
        });
        for (stream, version, expected) in
            [(a, 1, 1), (a, 2, 2), (b, 1, 2), (a, 1, 1), (b, 2, 2), (b, 1, 1)]
        {
            let info = RelationInfo::new(7, Vec::new());
            let columns = registered[version - 1].columns.clone();
            machine.handle_table(now, "public.t", columns, Some((stream, info)));
            assert_eq!(last(&machine), Some(expected), "after version {version} of {stream:?}");
        }

        assert_eq!(machine.take_changed_schemas().len(), 1);
        // Registering a known schema again changes nothing, and is not reported as a change.
        machine.handle_table(now, "public.t", registered[0].columns.clone(), None);
        assert_eq!(machine.take_changed_schemas(), []);
        let (position, snapshot) = machine.snapshot().unwrap();
        let mut restored =
            Coordinator::restore(Settings::default(), Some((position, &snapshot))).unwrap();
        assert_eq!((last(&restored), changed_schemas(&mut restored).len()), (Some(1), 2));
    }
}
