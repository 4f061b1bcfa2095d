//! Follows changed columns without a copy. `log/binding.rs` explains the idea, `column_changes` has
//! the rules, and `renaming` does the same for the names of tables.
//!
//! A *reading* is the result of querying one server's catalog, and a *part* is one server's rows of
//! a table. To *follow* a change is to alter the replica's table in place. `publication` calls this
//! module for each reading, before it decides which tables need a copy.
//!
//! A reading of the catalog may be ahead of the stream. So readers are held from the entry that
//! alters a table until the stream has passed that reading, and get the change with its rows.
//!
//! # Example
//!
//! Servers A and B share a table, and each runs `ALTER TABLE t RENAME name TO title`.
//!
//! 1. A reading of A shows the known attribute number under the new name. The log gets a step that
//!    renames the replica's column, and the alias `name → title`.
//! 2. B's rows, and A's rows from before the migration, still say `name`. The alias leads their
//!    values to `title`.
//! 3. A later reading of B shows the same change. Both names already mean `title`, so the replica
//!    has nothing to do.

use super::attribution::newly_dropped;
use super::column_changes::{ColumnChange, Reason};
use super::lagging_names::EndedNames;
use super::replacing::was_visible;
use super::reused_names::FreedNames;
use super::{Coordinator, Settings};
use crate::coordinator::Awaited;
use crate::coordinator::log::{
    Alteration, BindingItem, Bindings, ColumnHistory, CopyState, Item, LaggingName,
    PublishedColumn, PublishedTable, Scope, Step,
};
use crate::coordinator::state::{State, TableCopy};
use crate::definition::PROVISIONAL_PREFIX;
use crate::record::{HybridTime, OpId, SourceTabletId, TableId};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the parts of a table in all live streams, including those that are joining.
pub(super) fn all_parts<'a>(
    state: &'a State,
    table: &'a str,
) -> impl Iterator<Item = (SourceTabletId, &'a TableCopy)> {
    let streams = state.live_streams().map(|record| record.stream);
    streams.filter_map(move |stream| Some((stream, state.table_copy(stream, table)?)))
}

/// Returns a part's columns without the dropped ones.
pub(super) fn live_columns<'a>(
    state: &'a State,
    stream: SourceTabletId,
    copy: &'a TableCopy,
) -> impl Iterator<Item = &'a PublishedColumn> {
    let dropped = Scope::parse(state.scope(stream, &copy.table)).dropped_columns();
    let columns = copy.published.columns.iter();
    columns.filter(move |column| column.number > 0 && !dropped.contains(&column.number))
}

/// The names of a table's columns at all servers but one.
#[derive(Default)]
pub(super) struct OtherColumns<'a> {
    /// The columns that exist now.
    pub(super) live: BTreeSet<&'a str>,
    /// The same, and the dropped columns that the log still remembers.
    pub(super) known: BTreeSet<&'a str>,
}

impl<'a> OtherColumns<'a> {
    pub(super) fn of(state: &'a State, stream: SourceTabletId, table: &'a str) -> Self {
        let mut columns = Self::default();
        for (other, copy) in all_parts(state, table).filter(|(other, _)| *other != stream) {
            columns.live.extend(live_columns(state, other, copy).map(|column| &*column.name));
            columns.known.extend(copy.published.columns.iter().map(|column| &*column.name));
        }
        columns
    }
}

/// Returns a copy of a table's bindings, which are empty if it has none.
pub(super) fn bindings_of(state: &State, table: &str) -> Bindings {
    state.bound.get(table).cloned().unwrap_or_else(|| Bindings::new(table))
}

/// The changes that one reading of a catalog makes without a copy. They are logged in one entry,
/// because the replica alters a partitioned table for all its partitions at once.
#[derive(Default)]
pub(super) struct Changes {
    /// The parts that their servers have dropped, and whose names the alterations need.
    pub(super) dropped: Vec<(SourceTabletId, String)>,
    pub(super) alterations: Vec<Alteration>,
    /// Further items for the same entry. They use the tables' new names.
    pub(super) items: Vec<Item>,
    /// The tables for which readers are held, besides those with steps.
    pub(super) held: Vec<String>,
    /// The streams that must describe their tables again, so that their rows have the names of a
    /// later copy.
    pub(super) reopened: Vec<SourceTabletId>,
}

impl Changes {
    /// Adds the history by which `attribution` interprets a stream's rows from before a migration.
    fn add_history(&mut self, stream: SourceTabletId, table: &str, history: ColumnHistory) {
        // Attribution by number relies on notes, which are checked before readers see the rows.
        if history.is_numbered {
            self.held.push(table.to_owned());
        }
        let item = BindingItem::History { stream, table: table.to_owned(), history };
        self.items.push(Item::Binding(item));
    }

    /// Returns a change of a table's bindings that leaves the replica's table as it is.
    pub(super) fn of_bindings(table: TableId, bindings: Bindings) -> Self {
        let alterations = vec![Alteration { table, steps: Vec::new(), bindings }];
        Self { alterations, ..Self::default() }
    }
}

/// The reasons why tables need a copy although their columns were examined, by table name.
pub(super) type Unfollowed = BTreeMap<String, Reason>;

/// What a reading shows about the migration of one table, besides its [`ColumnChange`].
struct Migration<'a> {
    stream: SourceTabletId,
    /// The server's flush position after the reading.
    flushed: OpId,
    /// The attribute numbers of the newly dropped columns.
    dropped: &'a BTreeSet<i16>,
    has_new_key: bool,
    /// The lagging names that the server no longer uses.
    ended: &'a [LaggingName],
}

impl Migration<'_> {
    /// Whether the server uses other names for its columns after this migration.
    fn has_new_names(&self, change: &ColumnChange<'_>) -> bool {
        change.has_new_names() || !self.ended.is_empty()
    }

    /// Returns the part's history with this migration added. The stream may not have passed
    /// earlier migrations either, so its next rows may predate any of them.
    fn extended_history(&self, change: &ColumnChange<'_>) -> ColumnHistory {
        let mut history = change.history.clone();
        history.has_new_names |= self.has_new_names(change);
        history.is_numbered |= !self.ended.is_empty();
        history.dropped.extend(self.dropped);
        history.has_new_key |= self.has_new_key;
        history
    }
}

/// Whether the other servers' parts of a table are complete, and their streams have passed all
/// known migrations. Until then, their rows may still use a column's name in its old meaning.
fn are_other_parts_current(state: &State, stream: SourceTabletId, table: &str) -> bool {
    all_parts(state, table)
        .filter(|(other, _)| *other != stream)
        .all(|(other, copy)| copy.is_complete() && state.pending_history(other, table).is_none())
}

/// Follows a change as if the columns that had the freed names had been renamed before it. Returns
/// all steps, and the new [`ColumnHistory::unadded`].
fn follow_after_freeing(
    change: ColumnChange<'_>,
    freed: &FreedNames,
    history: &ColumnHistory,
    bindings: &mut Bindings,
) -> Result<(Vec<Step>, BTreeSet<i16>), Reason> {
    let mut known = change.known.to_vec();
    freed.rename(&mut known);
    let other_known = change.other_known.iter().map(|name| freed.name_of(name)).collect();
    let other_live = change
        .other_live
        .iter()
        .map(|name| freed.name_of(name))
        .filter(|name| !name.starts_with(PROVISIONAL_PREFIX))
        .collect();
    let remaining = ColumnChange {
        known: &known,
        other_known: &other_known,
        other_live: &other_live,
        history,
        ..change
    };

    let (remaining_steps, unadded) = remaining.follow(bindings)?;
    let mut steps = freed.steps.clone();
    steps.extend(remaining_steps);
    Ok((steps, unadded))
}

impl Coordinator {
    /// Whether the replica can make changes without a copy.
    pub(super) fn alters_in_place(&self) -> bool {
        self.settings.follows_schema
            && self.settings.holds
            && self.replacement_rules().replaces_tables()
    }

    /// Returns a stream's part of a table, if the replica has all its rows, and keeps them.
    pub(super) fn settled_part(&self, stream: SourceTabletId, table: &str) -> Option<&TableCopy> {
        self.followed_part(stream, table)
            .filter(|copy| self.alters_in_place() && copy.is_complete())
    }

    /// Returns a stream's part of a table, if its changes may be followed without a copy. Its copy
    /// has begun but, unlike that of a [`Self::settled_part`], need not be complete.
    pub(super) fn followed_part(&self, stream: SourceTabletId, table: &str) -> Option<&TableCopy> {
        let Settings { follows_schema, holds, read_directly, .. } = self.settings;
        let state = self.state();
        let has_joined = state.stream(stream).is_some_and(|record| record.joining.is_none());
        let scope = Scope::parse(state.scope(stream, table));

        // The publication must send all rows and columns, the table must not be distributed, and
        // the scope must record its attribute numbers.
        let is_plain = scope.sent.is_empty()
            && scope.distribution().is_none()
            && scope.highest_column().is_some();
        let copy = state.table_copy(stream, table)?;
        let has_begun = copy.state != CopyState::Pending;
        let can_alter_replica = follows_schema && holds && read_directly;
        (can_alter_replica && has_joined && is_plain && has_begun).then_some(copy)
    }

    /// Returns the replica's names for the key columns in a version of a table.
    pub(super) fn bound_key(&self, table: TableId, version: u32) -> Option<Vec<&str>> {
        let logged = self.state().tables.get(table)?;
        let bindings = self.state().bound.get(&logged.name);
        let mut key = Vec::new();
        for column in logged.columns(version)?.iter().filter(|column| column.key) {
            key.push(match bindings {
                Some(bindings) => bindings.column_in(version, &column.name),
                None => &column.name,
            });
        }
        Some(key)
    }

    /// Returns the replica's name for a source's column.
    pub(super) fn bound_column<'a>(&'a self, table: &str, column: &'a str) -> &'a str {
        self.state().bound.get(table).map_or(column, |bindings| bindings.column(column))
    }

    /// Returns a part's history without the changes that its stream has passed.
    pub(super) fn current_history(&self, stream: SourceTabletId, table: &str) -> ColumnHistory {
        let state = self.state();
        if let Some(pending) = state.pending_history(stream, table) {
            return pending.clone();
        }

        // The stream has passed all known migrations. Keep only the notes about drops that no
        // reading has shown yet.
        let scope = Scope::parse(state.scope(stream, table));
        let mut known = state.column_history(stream, table).cloned().unwrap_or_default();
        let dropped = scope.dropped_columns();
        known.drop_notes.retain(|number, _| !dropped.contains(number));
        ColumnHistory {
            highest_before: scope.highest_column().unwrap_or_default(),
            has_new_names: false,
            has_new_key: false,
            dropped: BTreeSet::new(),
            is_numbered: false,
            ..known
        }
    }

    /// Holds readers for the changed tables, and then logs the changes.
    pub(super) fn log_changes(&mut self, now: HybridTime, changes: Changes) {
        let Changes { dropped, alterations, items, held, reopened } = changes;
        for stream in reopened {
            *self.lost_bindings.entry(stream).or_default() += 1;
        }
        for table in held {
            self.log.hold_for(now, Awaited::Table(table));
        }

        if alterations.is_empty() {
            for item in items {
                self.log.add(now, item);
            }
            return;
        }

        // The state still has the tables' old names. Applying a rename also renames the table that
        // the hold awaits.
        for Alteration { table, .. } in alterations.iter().filter(|one| !one.steps.is_empty()) {
            if let Some(name) = self.state().tables.get(*table).map(|table| table.name.clone()) {
                self.log.hold_for(now, Awaited::Table(name));
            }
        }

        let time = self.log.next_time(now);
        let mut entry = Vec::new();

        // Dropped parts are removed first, because a renamed table may take one of their names.
        for (stream, table) in dropped {
            entry.push(Item::CopyHidden { stream, table, time, gone: true });
        }
        entry.push(Item::Binding(BindingItem::Altered(alterations)));
        entry.extend(items);
        self.log.add_together(now, entry);
    }

    /// Follows the changed columns in a reading of a stream's catalog. What is followed is logged
    /// as the part's description, so that comparing the two afterward finds no reason for a copy.
    pub(super) fn follow_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        tables: &[PublishedTable],
        ended: &EndedNames,
    ) -> Unfollowed {
        self.follow_each(now, tables, |coordinator, table, changes| {
            let ended = ended.get(&table.name).map_or(&[][..], Vec::as_slice);
            coordinator.follow_columns_of(stream, flushed, table, ended, changes)
        })
    }

    /// Calls `follow` for each table, and logs the changes that it collects. Returns the reasons
    /// for the tables on which it failed.
    pub(super) fn follow_each(
        &mut self,
        now: HybridTime,
        tables: &[PublishedTable],
        follow: impl Fn(&Self, &PublishedTable, &mut Changes) -> Result<(), Reason>,
    ) -> Unfollowed {
        let mut changes = Changes::default();
        let mut unfollowed = Unfollowed::new();
        for table in tables {
            if let Err(reason) = follow(self, table, &mut changes) {
                unfollowed.insert(table.name.clone(), reason);
            }
        }
        self.log_changes(now, changes);
        unfollowed
    }

    /// Adds the changes of one table's columns to `changes`. If the two descriptions cannot be
    /// compared column by column, it adds nothing, and `publication` decides about a copy.
    fn follow_columns_of(
        &self,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
        ended: &[LaggingName],
        changes: &mut Changes,
    ) -> Result<(), Reason> {
        let state = self.state();
        let name = &*table.name;
        let known_scope = state.scope(stream, name);
        if table.has_scope(known_scope) {
            return Ok(());
        }

        let Some(copy) = self.followed_part(stream, name) else {
            return Ok(());
        };
        let dropped = newly_dropped(known_scope, table);

        // If a new key can be followed, compare as if the old scope already had that key. Otherwise
        // `keeps_values` would reject the change.
        let rekeyed = self.rekeyed_scope(stream, table);
        let known_scope = Scope::parse(rekeyed.as_deref().unwrap_or(known_scope));
        let scope = Scope::parse(&table.scope);
        let is_comparable = copy.published.relation == table.relation
            && table.details.is_some()
            && !copy.published.columns.is_empty()
            && known_scope.keeps_values(&scope)
            && table.columns.iter().all(|column| !known_scope.is_generated(column.number));
        if !is_comparable {
            return Ok(());
        }

        let others = OtherColumns::of(state, stream, name);
        let change = ColumnChange {
            known: &copy.published.columns,
            known_scope,
            table,
            other_live: &others.live,
            other_known: &others.known,
            history: &self.current_history(stream, name),
        };

        // During a copy, the staging store matches copied rows with later changes by column name
        // and, without a key, by content. So the table needs a key, and no column may be renamed.
        let has_key = scope.key().is_some_and(|key| !key.is_empty());
        let can_follow_during_copy = has_key && change.renamed().next().is_none();
        if self.settled_part(stream, name).is_none() && !can_follow_during_copy {
            return Ok(());
        }

        let migration =
            Migration { stream, flushed, dropped: &dropped, has_new_key: rekeyed.is_some(), ended };
        self.follow_change(migration, change, changes)
    }

    /// Adds to `changes` what is needed to follow a migration without a copy:
    ///
    /// - the steps that alter the replica's table;
    /// - the bindings that lead each server's column names to the replica's columns;
    /// - the history, for the older rows that the stream has yet to send;
    /// - the parts' descriptions, with which the next reading is compared.
    ///
    /// If it returns a reason for a copy instead, `changes` is untouched.
    fn follow_change(
        &self,
        migration: Migration<'_>,
        change: ColumnChange<'_>,
        changes: &mut Changes,
    ) -> Result<(), Reason> {
        let Migration { stream, flushed, dropped, has_new_key, ended } = migration;
        let state = self.state();
        let name = &*change.table.name;
        let Some((id, logged)) = state.tables.find(name) else { return Ok(()) };

        // A "numbered" history identifies the columns of rows by position instead of by name.
        // If it is numbered already, this migration must allow that too.
        let mut history = migration.extended_history(&change);
        let can_number =
            self.settled_part(stream, name).is_some() && change.can_number(&history.dropped);
        if history.is_numbered && !can_number {
            return Err(Reason::SeveralChanges);
        }

        let before = bindings_of(state, name);
        let mut bindings = before.clone();
        bindings.lagging.retain(|lagging| !ended.contains(lagging));

        // If a name has passed to another column, its former column must give it up first.
        let mut freed = FreedNames::default();
        if can_number && are_other_parts_current(state, stream, name) {
            let transferable = self.transferable_names(stream, &change, &bindings);
            freed = FreedNames::free(
                &change,
                &transferable,
                &mut bindings,
                logged.last_version(),
                flushed,
            );
        }

        // Names no longer identify columns if one has passed to another column, or may have.
        let may_have_reused_name = history.has_new_names && !history.dropped.is_empty();
        if !freed.is_empty() || (can_number && may_have_reused_name) {
            history.is_numbered = true;
        }

        let (mut steps, unadded) = follow_after_freeing(change, &freed, &history, &mut bindings)?;
        freed.resolve(&bindings);
        changes.reopened.extend(self.add_lagging_names(stream, &freed, &mut bindings));

        if has_new_key {
            bindings.key = self.changed_key(stream, change.table, &bindings);
            steps.push(Step::ChangeKey);
            changes.items.push(Item::Scoped {
                stream,
                table: name.to_owned(),
                scope: change.known_scope.to_string(),
            });
        }

        // Before its first copy there is no table to alter: that copy gives it its columns.
        let has_replica_table =
            state.safe.is_some() && all_parts(state, name).any(|(_, copy)| was_visible(copy));
        if !has_replica_table {
            steps.clear();
        }

        if bindings != before || !steps.is_empty() {
            changes.alterations.push(Alteration { table: id, steps, bindings });
        }

        // Until the stream passes `flushed`, its rows may have the former names, key or columns.
        if migration.has_new_names(&change) || has_new_key || !dropped.is_empty() {
            history.until = flushed;
            history.unexplained.clear();
            history.unadded = unadded;
            changes.add_history(stream, name, history);
        }
        self.describe_parts(stream, change.table, &freed, changes);
        Ok(())
    }

    /// Adds the new descriptions of a table's parts. The freed names change in all of them, and
    /// this stream's part also gets the columns of the reading.
    fn describe_parts(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
        freed: &FreedNames,
        changes: &mut Changes,
    ) {
        for (owner, copy) in all_parts(self.state(), &table.name) {
            let mut described = copy.published.clone();
            freed.rename(&mut described.columns);
            if owner == stream {
                described = described.succeeded_by(table);
            }
            if described != copy.published {
                changes.items.push(Item::Published { stream: owner, table: described });
            }
        }
    }

    /// Returns the reason for a copy if this server has added a column for which the bindings have
    /// a fill, and that change was not followed. The server's old rows would get the fill's value,
    /// which may not be the value that they have at the source.
    pub(super) fn wrongly_filled(
        &self,
        copy: &TableCopy,
        table: &PublishedTable,
    ) -> Option<Reason> {
        let bindings = self.state().bound.get(&table.name)?;
        let known = &copy.published.columns;
        let column = table.columns.iter().find(|column| {
            bindings.fills.contains_key(bindings.column(&column.name))
                && !known.is_empty()
                && known.iter().all(|known| known.number != column.number)
        })?;
        Some(Reason::DoubtfulOldValues { column: column.name.clone() })
    }

    /// Drops the bindings of a table's columns if they no longer fit what the servers have.
    pub(super) fn check_bindings(&mut self, now: HybridTime, table: &str) {
        let state = self.state();
        let Some(bindings) = state.bound.get(table).filter(|found| found.binds_columns()) else {
            return;
        };

        // Collect the names in use, and detect two columns of one server that map to the same
        // column of the replica.
        let mut used = BTreeSet::new();
        let mut has_duplicates = false;
        for (stream, copy) in all_parts(state, table) {
            let names: Vec<&str> = live_columns(state, stream, copy).map(|c| &*c.name).collect();
            let distinct: BTreeSet<&str> = names.iter().map(|name| bindings.column(name)).collect();
            has_duplicates |= distinct.len() < names.len();
            used.extend(names);
        }

        // The replica's name for a column must be one that some server uses.
        let has_stale_alias = used.iter().any(|name| !used.contains(bindings.column(name)));
        if has_duplicates || has_stale_alias || !self.are_names_still_lagging(table, bindings) {
            self.unbind_columns(now, table);
            return;
        }

        // The aliases are valid. Only remove the fills of columns that no server has any more.
        if bindings.fills.keys().all(|name| used.contains(&**name)) {
            return;
        }

        let Some((id, _)) = state.tables.find(table) else { return };
        let mut bindings = bindings.clone();
        bindings.fills.retain(|name, _| used.contains(&**name));
        self.log_changes(now, Changes::of_bindings(id, bindings));
    }

    /// Drops the bindings of a table's columns, because a name now means another column. Any
    /// server's rows may rely on them, so all parts are copied while readers are held.
    pub(super) fn unbind_columns(&mut self, now: HybridTime, table: &str) {
        let state = self.state();
        let bindings = state.bound.get(table).filter(|found| found.binds_columns());
        let Some((bindings, (id, _))) = bindings.zip(state.tables.find(table)) else { return };
        let reopened = bindings.lagging.iter().map(|lagging| lagging.stream).collect();
        let bindings = Bindings {
            aliases: BTreeMap::new(),
            fills: BTreeMap::new(),
            lagging: Vec::new(),
            ..bindings.clone()
        };

        // A requested copy of all rows that has not begun yet need not be requested again.
        let mut items = Vec::new();
        for (stream, copy) in all_parts(state, table) {
            let awaits_full_copy =
                copy.state == CopyState::Pending && !state.copies_only_keys(stream, table);
            if !awaits_full_copy {
                items.push(Item::CopyAsked { stream, table: table.to_owned(), after: copy.after });
            }
        }

        self.copy_reasons.note(table, "a name that its rows use now means another column");
        self.log.hold_for(now, Awaited::Table(table.to_owned()));
        self.log_changes(now, Changes { items, reopened, ..Changes::of_bindings(id, bindings) });
    }
}
