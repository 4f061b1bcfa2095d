//! Table definitions from streams and publications: which changes require a copy, and which hide
//! the rows until it is finished.

use super::copy_requests::OldRows;
use super::distributed::{self, Hide};
use super::{Coordinator, Promise};
use crate::coordinator::Awaited;
use crate::coordinator::log::{
    Bindings, CdcItem, CommitOrder, CopyState, Item, PublishedColumn, PublishedTable, RelationInfo,
    Scope,
};
use crate::coordinator::state::{Refused, TableCopy};
use crate::limits::TRUNCATION_KEPT_SECONDS;
use crate::planted::{Bug, planted};
use crate::record::LogPosition;
use crate::record::{Column, Epoch, HybridTime, OpId, SourceTabletId, TableId, TableSchema};
use std::collections::BTreeSet;

/// A puller's report of its stream's tables.
#[derive(Clone, Copy)]
pub struct PullerTables<'a> {
    pub stream: SourceTabletId,
    pub puller: Epoch,
    /// The server had flushed this position after their last change.
    pub flushed: OpId,
    pub tables: &'a [PublishedTable],
    /// Whether they were read after the last such report. Otherwise they are those at the stream's position, and
    /// do not show that the server lacks a table which another one has added.
    pub is_newest: bool,
}

/// What a publication check requires for one table.
struct CopyRequirement {
    /// Whether the table must be copied.
    needs_copy: bool,
    /// Why, unless that is known already or the table is new.
    reason: Option<String>,
    /// Whether the existing rows have their values under other names.
    has_other_columns: bool,
    /// Whether the existing rows must be hidden until then.
    must_hide: bool,
    /// Whether the existing rows have wrong values, so that readers are held until then.
    is_outdated: bool,
}

impl CopyRequirement {
    const FIRST: Self = Self {
        needs_copy: true,
        reason: None,
        has_other_columns: false,
        must_hide: true,
        is_outdated: false,
    };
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
        let bound = relation_info
            .as_ref()
            .map(|(stream, info)| self.bound_name(*stream, name, info.relation));
        let name = bound.as_deref().unwrap_or(name);
        self.check_drop_notes(now);
        let is_ambiguous = relation_info.as_mut().is_some_and(|(stream, info)| {
            self.state().active_stream(*stream).is_ok()
                && !self.translate_and_attribute(now, (*stream, name), &mut columns, info)
        });
        let outdated = self.state().bound.get(name).map_or(0, Bindings::outdated_versions);
        let tables = &self.state().tables;
        let (table, version, is_known) = match tables.find(name) {
            Some((table, known)) => {
                let version = known.version_of(&columns, outdated);
                (table, version, known.columns(version).is_some())
            }
            None => (tables.next_id(), 1, false),
        };
        if !is_known {
            self.log.add(
                now,
                Item::Table { table, name: name.to_owned(), version, columns: columns.clone() },
            );
        }
        if let Some((_, info)) =
            relation_info.as_ref().filter(|_| self.state().commit_order == CommitOrder::CommonClock)
        {
            self.update_newest_columns(now, table, (info.relation, version), is_known);
        }
        let promise =
            self.log.promise(TableSchema { table, name: name.to_owned(), version, columns });
        // The last message of a stream that has left may arrive late: no copier would make the copy
        // that it requests.
        let is_relevant = |(stream, _): &(SourceTabletId, RelationInfo)| {
            self.copies_per_stream() && self.state().active_stream(*stream).is_ok()
        };
        match relation_info.filter(is_relevant) {
            Some((stream, info))
                if self.handle_relation_info(
                    now,
                    stream,
                    name,
                    (table, version),
                    &info,
                    is_ambiguous,
                ) =>
            {
                self.log.promise(promise.value)
            }
            _ => promise,
        }
    }

    /// A CDC service's table has the columns of its highest version, in whatever order versions
    /// arrive, even if it had those columns before.
    fn update_newest_columns(
        &mut self,
        now: HybridTime,
        table: TableId,
        reported @ (reported_version, _): (u32, u32),
        is_known: bool,
    ) {
        let newest = self.state().tables.source_versions.get(&table).copied();
        let (source_version, version) = match newest {
            // Most tables only ever have their first version.
            _ if reported_version > newest.map_or(1, |(highest, _)| highest) => reported,
            Some(newest) if !is_known => newest,
            _ => return,
        };
        self.log.add(now, Item::Cdc(CdcItem::Columns { table, source_version, version }));
    }

    /// Records that the stream is about to send changes to a table. Returns whether that requests a
    /// copy. If not, the caller need not wait for the log, because the stream repeats the
    /// information after a crash.
    fn handle_relation_info(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        (table, version): (TableId, u32),
        info @ RelationInfo { relation, content, .. }: &RelationInfo,
        is_ambiguous: bool,
    ) -> bool {
        let is_settled = self
            .settled_part(stream, name)
            .is_some_and(|copy| copy.published.relation == *relation);
        let copy = self.state().table_copy(stream, name);
        let mut is_content_changed = copy.is_some_and(|copy| {
            // On a server that is read directly, existing rows are located by the columns that they
            // actually have.
            let is_content = !self.replacement_rules().replaces_tables() || !copy.is_complete();
            is_content && copy.published.changes_row_content(content)
        });
        if planted(Bug::DroppedColumnIgnored) {
            is_content_changed = false;
        }
        let keys = |version| self.bound_key(table, version);
        let accepts_key = self.accepts_key(stream, name, (table, version), info);
        // A copy may have brought another key since the stream last described the table. One transaction can
        // then go back to the former key and forward again, which no publication check sees.
        let contradicts_copied_key = match accepts_key {
            Some(accepts) => !accepts,
            None => self.copied_key(stream, name).is_some_and(|known| Some(known) != keys(version)),
        };
        let is_key_changed = contradicts_copied_key
            && copy.is_some_and(|copy| !matches!(copy.state, CopyState::Pending));
        let before = copy.map(|copy| copy.relation_version);
        let is_changed = is_content_changed || is_key_changed || is_ambiguous;
        if before == Some((*relation, version)) && !is_changed {
            return false;
        }
        let copied = copy.map_or(0, |copy| copy.published.relation);
        // It may also be a table that the server has dropped since.
        let is_replacement =
            before.is_none_or(|(known, _)| known != 0 && known != *relation) || copied != *relation;
        let is_different_table = match before {
            None => true,
            Some((0, _)) if copied != 0 && copied != *relation => true,
            // The rows were copied, with the key that the publication reported.
            Some((0, _)) => contradicts_copied_key,
            Some((known, as_version)) => {
                known != *relation
                    || is_key_changed
                    || accepts_key.is_none() && keys(as_version) != keys(version)
            }
        };
        let is_different_table =
            is_different_table || self.contradicts_empty_copy(stream, name, (table, version));
        let needs_copy = is_different_table || is_content_changed || is_ambiguous;
        let was_visible = copy.is_some_and(|copy| copy.visible_base.is_some());
        let has_joined = self.state().stream(stream).is_some_and(|record| record.joining.is_none());
        if has_joined && (needs_copy || !was_visible) {
            self.log.hold_for(now, Awaited::Table(name.to_owned()));
        }
        if needs_copy && was_visible {
            let reason = match is_ambiguous {
                true => {
                    "rows were written between migrations that gave a name to different columns"
                }
                false => "it was replaced, or its rows are identified by other columns",
            };
            self.copy_reasons.note(name, reason);
        }
        if is_ambiguous {
            self.unbind_columns(now, name);
        }
        if is_different_table {
            self.copy_former_names(now, stream, name, *relation);
        }
        if needs_copy {
            if is_replacement {
                self.request_other_keys(now, stream, name);
            } else {
                self.copy_requests().request_other_parts(now, stream, name);
            }
            // The next publication check sets the position that the stream must reach first.
            let must_hide = is_different_table || !self.replacement_rules().replaces_tables();
            self.copy_requests().request_copy(
                now,
                stream,
                name,
                OpId::MAX,
                OldRows::hidden_if(must_hide),
            );
        }
        if is_ambiguous {
            self.drop_lagging_names(now, stream, name, |_| true);
        }
        let has_fills =
            self.state().bound.get(name).is_some_and(|bindings| !bindings.fills.is_empty());
        if !is_settled && !has_fills {
            self.add_columns(now, stream, name, content);
        }
        self.log.add(
            now,
            Item::Spoken { stream, table: name.to_owned(), relation: *relation, version },
        );
        needs_copy
    }

    /// Records that a stream is about to report a TRUNCATE. A replica that cannot tell which rows are
    /// that stream's would reject it, so one whose schema follows gets a copy of that part instead.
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

    /// Requests those copies. A table may also become shared while its TRUNCATE is undecided, as when
    /// servers run the same migrations one after the other.
    pub(super) fn copy_truncated(&mut self, now: HybridTime) {
        self.truncated_at.retain(|_, at| at.seconds_behind(now) < TRUNCATION_KEPT_SECONDS);
        for ((stream, name), at) in std::mem::take(&mut self.truncated_at) {
            if self.replacement_rules().is_shared(stream, &name) {
                self.log.hold_for(now, Awaited::Table(name.clone()));
                self.copy_reasons.note(&name, "one of the servers that share it truncated it");
                self.request_other_keys(now, stream, &name);
                self.copy_requests().request_copy(now, stream, &name, OpId::MAX, OldRows::Hide);
            } else {
                self.truncated_at.insert((stream, name), at);
            }
        }
    }

    /// Whether a stream's first changes to a new table show that an empty copy is not enough: they come
    /// before that copy has started, or have columns that the publication no longer listed.
    fn contradicts_empty_copy(
        &self,
        stream: SourceTabletId,
        name: &str,
        (table, version): (TableId, u32),
    ) -> bool {
        let state = self.state();
        let Some(copy) = state.table_copy(stream, name).filter(|copy| copy.relation_version.0 == 0)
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
        let found = key.iter().map(|number| columns.iter().find(|column| column.number == *number));
        found.map(|column| column.map(|column| self.bound_column(name, &column.name))).collect()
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
        if !new.is_empty() && !table.columns.is_empty() {
            table.columns.extend(new);
            self.log.add(now, Item::Published { stream, table });
        }
    }

    /// Handles the contents of the stream's publication, read before its server had flushed
    /// `flushed`. Returns the tables that may be copied now.
    ///
    /// # Errors
    /// The puller is fenced.
    pub fn handle_published(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        flushed: OpId,
        tables: &[PublishedTable],
    ) -> Result<Promise<Vec<String>>, Refused> {
        self.handle_tables(now, PullerTables { stream, puller, flushed, tables, is_newest: true })
    }

    /// Like [`Self::handle_published`], for tables that may be older than the publication's current ones.
    ///
    /// # Errors
    /// The puller is fenced.
    pub fn handle_tables(
        &mut self,
        now: HybridTime,
        PullerTables { stream, puller, flushed, tables, is_newest }: PullerTables<'_>,
    ) -> Result<Promise<Vec<String>>, Refused> {
        self.check_puller(stream, puller)?;
        if !self.copies_per_stream() {
            return Ok(self.log.promise(Vec::new()));
        }
        self.check_drop_notes(now);
        let mut tables = self.follow_tables(now, stream, flushed, tables);
        let ended = self.translate_tables(stream, &mut tables);
        let tables = &*tables;
        let mut unfollowed = self.follow_labels(now, stream, flushed, tables);
        unfollowed.extend(self.follow_columns(now, stream, flushed, tables, &ended));
        // The stream may have passed this reading already.
        self.check_drop_notes(now);
        let known = self.state().copies(stream);
        let published: BTreeSet<&str> = tables.iter().map(|table| table.name.as_str()).collect();
        let removed = known.iter().filter(|copy| !published.contains(copy.table.as_str()));
        let removed: Vec<_> = removed
            .map(|copy| {
                let is_awaited =
                    self.state().holds.awaited.contains(&Awaited::Table(copy.table.clone()));
                (
                    copy.table.clone(),
                    [copy.published.relation, copy.relation_version.0],
                    copy.visible_base.is_some() || is_awaited,
                )
            })
            .collect();
        for (name, relations, has_rows) in removed {
            // A renamed table keeps its old name for readers until its copy is visible under the new one.
            let renamed =
                tables.iter().find(|table| has_rows && relations.contains(&table.relation));
            if let Some(renamed) = renamed {
                self.log.hold_for(now, Awaited::Table(renamed.name.clone()));
                self.copy_reasons
                    .note(&renamed.name, &format!("it could not be renamed from {name}"));
            }
            if has_rows {
                self.hold_for_dropped_table(now, stream, flushed);
            }
            self.note_leaving_part(stream, &name);
            distributed::hide(&mut self.log, now, stream, &name, Hide::Permanently);
            // Its rows must disappear under the old name at the same time.
            if renamed.is_some() && self.alters_in_place() && self.has_removable_rows(&name) {
                self.copy_remaining_parts(
                    now,
                    &name,
                    "one of the servers that share it renamed it",
                );
            }
        }
        // The copier makes an empty copy of every new table that may begin. One for which that is
        // wrong gets an ordinary copy after the next report.
        let needs_rows = |table: &&PublishedTable| !self.may_copy_empty(stream, table);
        let not_empty: Vec<_> =
            tables.iter().filter(|table| table.is_new).filter(needs_rows).collect();
        for table in tables {
            let mut reason = unfollowed.remove(&table.name);
            let ended = ended
                .get(&table.name)
                .filter(|ended| self.has_ended_names(stream, &table.name, ended));
            if ended.is_some() {
                reason.get_or_insert_with(|| {
                    "a name that its rows use now means another column".to_owned()
                });
            }
            if reason.is_some() || !self.is_logged_as(stream, table) {
                self.handle_published_table(now, (stream, flushed), table, reason);
            }
            if let Some(ended) = ended {
                self.drop_lagging_names(now, stream, &table.name, |lagging| {
                    ended.contains(lagging)
                });
            }
            self.check_bindings(now, &table.name);
        }
        self.note_pending_copies(stream, flushed);
        if is_newest {
            self.pullers.note_publication(stream, self.log.state().last_time);
        }
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);
        let copies = self.state().copies(stream);
        let waiting = copies.iter().filter(|copy| {
            !matches!(copy.state, CopyState::Done { .. })
                && not_empty.iter().all(|table| table.name != copy.table)
        });
        let waiting: Vec<_> = waiting.map(|copy| (copy.table.clone(), copy.after)).collect();
        let may_begin = waiting
            .into_iter()
            .filter(|(_, after)| self.blockers.is_decided_upto(self.log.state(), stream, *after));
        let may_begin = may_begin.map(|(table, _)| table).collect();
        Ok(self.log.promise(may_begin))
    }

    /// Whether a copied table is exactly as the log describes it. Most are, in every reading.
    fn is_logged_as(&self, stream: SourceTabletId, table: &PublishedTable) -> bool {
        let state = self.state();
        state.table_copy(stream, &table.name).is_some_and(|copy| {
            copy.is_complete()
                && copy.published.relation == table.relation
                && copy.published.columns == table.columns
                && table.has_scope(state.scope(stream, &table.name))
        })
    }

    /// Whether the stream's rows alone make up a table. Those that lack a later column would get
    /// the value that another server's, or an earlier table's, old rows have in it.
    fn may_copy_empty(&self, stream: SourceTabletId, table: &PublishedTable) -> bool {
        let state = self.state();
        table.is_new
            && state.table_copy(stream, &table.name).is_none()
            && state.bound.get(&table.name).is_none_or(|bindings| bindings.fills.is_empty())
    }

    /// `unfollowed` is why the change of its columns needs a copy, if they were examined.
    fn handle_published_table(
        &mut self,
        now: HybridTime,
        (stream, flushed): (SourceTabletId, OpId),
        table: &PublishedTable,
        unfollowed: Option<String>,
    ) {
        self.check_key_copy(now, (stream, flushed), table);
        let known = self.state().table_copy(stream, &table.name);
        let is_replacement =
            known.map_or(table.is_new, |copy| copy.published.relation != table.relation);
        let scope = Scope::parse(self.state().scope(stream, &table.name));
        let unfollowed = unfollowed.or_else(|| self.wrongly_filled(known?, table));
        let required = match known {
            Some(copy) => copy_requirement(copy, &scope, table, unfollowed),
            None => CopyRequirement::FIRST,
        };
        // The replica's rows may still have values in the columns that were dropped.
        let keeps_rows = |copy: &TableCopy| {
            copy.state != CopyState::Pending || self.copies_only_keys(stream, &table.name)
        };
        // An altered type is shared by the other servers' rows.
        let changes_types = scope.is_text_form_changed(&Scope::parse(&table.scope));
        let described = match known {
            Some(copy) if !required.needs_copy && keeps_rows(copy) => {
                copy.published.succeeded_by(table)
            }
            _ => table.as_logged(),
        };
        let is_changed = known.is_none_or(|copy| copy.published != described);
        let after = if self.may_copy_empty(stream, table) { OpId::ZERO } else { flushed };
        if required.is_outdated {
            self.log.hold_for(now, Awaited::Table(table.name.clone()));
        }
        if let Some(reason) = &required.reason {
            self.copy_reasons.note(&table.name, reason);
        }
        let may_upsert = required.is_outdated && !is_replacement;
        let upsert = may_upsert.then(|| self.plan_upsert(stream, table)).flatten();
        if required.has_other_columns {
            self.rebind_for_copy(now, stream, table);
        }
        if required.needs_copy {
            self.forget_labels(now, stream, &table.name);
        }
        if let Some(Ok(kept)) = upsert {
            self.request_upsert(now, stream, &table.name, after, kept);
        } else if required.needs_copy {
            if !is_replacement && (changes_types || required.must_hide) {
                self.give_up_other_keys(now, stream, &table.name);
            }
            match upsert {
                _ if is_replacement => self.request_other_keys(now, stream, &table.name),
                Some(Err(cause)) if !changes_types && !required.must_hide => {
                    self.request_keys_for_rewrite(now, stream, &table.name, cause);
                }
                Some(Err(cause)) => {
                    self.note_all_servers(stream, &table.name, cause);
                    self.copy_requests().request_other_parts(now, stream, &table.name);
                }
                _ => self.copy_requests().request_other_parts(now, stream, &table.name),
            }
            self.copy_requests().request_copy(
                now,
                stream,
                &table.name,
                after,
                OldRows::hidden_if(required.must_hide),
            );
        } else {
            self.note_new_file(now, stream, table);
            self.note_dropped_columns(now, (stream, flushed), table);
        }
        if is_changed {
            self.log.add(now, Item::Published { stream, table: described });
        }
        self.add_scope(now, stream, table);
    }
}

/// Compares the publication's current description of a table with the known one.
fn copy_requirement(
    copy: &TableCopy,
    scope: &Scope,
    table: &PublishedTable,
    unfollowed: Option<String>,
) -> CopyRequirement {
    let now = Scope::parse(&table.scope);
    let is_different_table =
        copy.published.relation != 0 && copy.published.relation != table.relation;
    // If the stream reported the table first, the position that it must reach is not set yet.
    let lacks_position = !matches!(copy.state, CopyState::Done { .. }) && copy.after == OpId::MAX;
    // After DROP EXPRESSION a column looks new, but has values that were never sent.
    let was_generated = |column: &PublishedColumn| {
        scope.is_generated(column.number) && !now.is_generated(column.number)
    };
    let has_other_columns = unfollowed.is_some()
        || copy.published.needs_copy_for(&table.columns)
        || table.columns.iter().any(was_generated);
    let reason = if is_different_table {
        Some("another table has replaced it".to_owned())
    } else if let Some(reason) = scope.lack(&now) {
        Some(reason.to_owned())
    } else if has_other_columns {
        unfollowed.or_else(|| Some("its columns have changed".to_owned()))
    } else {
        None
    };
    CopyRequirement {
        needs_copy: lacks_position || reason.is_some(),
        reason: reason.filter(|_| copy.visible_base.is_some()),
        has_other_columns,
        must_hide: is_different_table || scope.is_rekeyed(&now),
        // A suspected gap holds nobody: it is often a false alarm, and otherwise readers have passed it.
        is_outdated: copy.visible_base.is_some()
            && (has_other_columns || scope.have_values_changed(&now)),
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
