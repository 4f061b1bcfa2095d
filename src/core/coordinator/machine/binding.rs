//! Follows changed columns without a copy. `log/binding.rs` explains the idea, `column_changes` has
//! the rules, and `renaming` does the same for the names of tables.
//!
//! A reading of the catalog may be ahead of the stream. So readers are held from the entry that
//! alters a table until the stream has passed that reading, and get the change with its rows.

use super::Coordinator;
use super::column_changes::{ColumnChange, KnownColumns, Reason, SentColumns};
use crate::coordinator::Awaited;
use crate::coordinator::log::{
    Alteration, BindingItem, Bindings, ColumnHistory, Item, PublishedColumn, PublishedTable, Scope,
};
use crate::coordinator::state::{State, TableCopy};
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
fn live_columns<'a>(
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
    pub(super) live: BTreeSet<&'a str>,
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
    /// What is logged with them, under the tables' new names.
    pub(super) items: Vec<Item>,
}

impl Changes {
    /// Returns a change of a table's bindings that leaves the replica's table as it is.
    pub(super) fn of_bindings(table: TableId, bindings: Bindings) -> Self {
        let alterations = vec![Alteration { table, steps: Vec::new(), bindings }];
        Self { alterations, ..Self::default() }
    }
}

/// The reasons why tables need a copy although their columns were examined, by table name.
pub(super) type Unfollowed = BTreeMap<String, Reason>;

impl Coordinator {
    /// Whether the replica can make changes without a copy.
    pub(super) fn alters_in_place(&self) -> bool {
        self.settings.follows_schema
            && self.settings.holds
            && self.replacement_rules().replaces_tables()
    }

    /// Returns a stream's part of a table, if the replica has all its rows, and keeps them.
    pub(super) fn settled_part(&self, stream: SourceTabletId, table: &str) -> Option<&TableCopy> {
        let state = self.state();
        let has_joined = state.stream(stream).is_some_and(|record| record.joining.is_none());
        let scope = Scope::parse(state.scope(stream, table));
        let is_plain = scope.sent.is_empty()
            && scope.distribution().is_none()
            && scope.highest_column().is_some();
        let copy = state.table_copy(stream, table)?;
        (self.alters_in_place() && has_joined && is_plain && copy.is_complete()).then_some(copy)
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
        let scope = Scope::parse(state.scope(stream, table));
        let known = state.column_history(stream, table).cloned().unwrap_or_default();
        ColumnHistory {
            highest_before: scope.highest_column().unwrap_or_default(),
            has_new_names: false,
            has_drops: false,
            ..known
        }
    }

    pub(super) fn log_changes(&mut self, now: HybridTime, changes: Changes) {
        let Changes { dropped, alterations, items } = changes;
        if alterations.is_empty() {
            items.into_iter().for_each(|item| self.log.add(now, item));
            return;
        }
        // The state still has the old names, and moves what is awaited along with them.
        for Alteration { table, .. } in alterations.iter().filter(|one| !one.steps.is_empty()) {
            if let Some(name) = self.state().tables.get(*table).map(|table| table.name.clone()) {
                self.log.hold_for(now, Awaited::Table(name));
            }
        }
        let time = self.log.next_time(now);
        let hide = |(stream, table)| Item::CopyHidden { stream, table, time, gone: true };
        let altered = Item::Binding(BindingItem::Altered(alterations));
        self.log.add_together(now, dropped.into_iter().map(hide).chain([altered]).chain(items));
    }

    /// Follows the changed columns in a reading of a stream's catalog. What is followed is logged
    /// as the part's description, so that comparing the two afterward finds no reason for a copy.
    pub(super) fn follow_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        tables: &[PublishedTable],
    ) -> Unfollowed {
        self.follow_each(now, tables, |coordinator, table, changes| {
            coordinator.follow_columns_of(stream, flushed, table, changes)
        })
    }

    /// Logs the changes that `follow` collects for the tables, and returns its reasons for the others.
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

    fn follow_columns_of(
        &self,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
        changes: &mut Changes,
    ) -> Result<(), Reason> {
        let state = self.state();
        let name = &*table.name;
        let known_scope = state.scope(stream, name);
        if known_scope == table.scope {
            return Ok(());
        }
        let Some(copy) = self.settled_part(stream, name) else {
            return Ok(());
        };
        let known_scope = Scope::parse(known_scope);
        let scope = Scope::parse(&table.scope);
        let is_comparable = copy.published.relation == table.relation
            && table.details.is_some()
            && !copy.published.columns.is_empty()
            && known_scope.keeps_values(&scope)
            && table.columns.iter().all(|column| !known_scope.is_generated(column.number));
        if !is_comparable {
            return Ok(());
        }
        let Some((id, _)) = state.tables.find(name) else {
            return Ok(());
        };

        let others = OtherColumns::of(state, stream, name);
        let history = self.current_history(stream, name);
        let change = ColumnChange {
            known: &copy.published.columns,
            known_scope,
            table,
            other_live: &others.live,
            other_known: &others.known,
            history: &history,
        };
        let before = bindings_of(state, name);
        let mut bindings = before.clone();
        let (steps, unadded) = change.follow(&mut bindings)?;
        if bindings != before || !steps.is_empty() {
            changes.alterations.push(Alteration { table: id, steps, bindings });
        }
        if change.has_new_names() || change.has_drops() {
            let history = ColumnHistory {
                until: flushed,
                has_new_names: history.has_new_names || change.has_new_names(),
                has_drops: history.has_drops || change.has_drops(),
                unexplained: BTreeSet::new(),
                unadded,
                ..history.clone()
            };
            changes.items.push(Item::Binding(BindingItem::History {
                stream,
                table: name.to_owned(),
                history,
            }));
        }
        let described = copy.published.succeeded_by(table);
        if described != copy.published {
            changes.items.push(Item::Published { stream, table: described });
        }
        Ok(())
    }

    /// Returns the reason for a copy if a part has a new column that was not followed, while its
    /// rows without that column get a value.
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
        Some(format!(
            "the servers' rows may have different values in the new column {}",
            column.name
        ))
    }

    /// Drops the bindings of a table's columns if they no longer fit what the servers have.
    pub(super) fn check_bindings(&mut self, now: HybridTime, table: &str) {
        let state = self.state();
        let Some(bindings) = state.bound.get(table).filter(|found| found.binds_columns()) else {
            return;
        };
        let mut used = BTreeSet::new();
        let mut has_duplicates = false;
        for (stream, copy) in all_parts(state, table) {
            let names: Vec<&str> = live_columns(state, stream, copy).map(|c| &*c.name).collect();
            let distinct: BTreeSet<&str> = names.iter().map(|name| bindings.column(name)).collect();
            has_duplicates |= distinct.len() < names.len();
            used.extend(names);
        }
        if has_duplicates || used.iter().any(|name| !used.contains(bindings.column(name))) {
            return self.unbind_columns(now, table);
        }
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
        let bindings =
            Bindings { aliases: BTreeMap::new(), fills: BTreeMap::new(), ..bindings.clone() };
        let requests =
            all_parts(state, table).filter(|(_, copy)| copy.is_complete()).map(|(stream, copy)| {
                Item::CopyAsked { stream, table: table.to_owned(), after: copy.after }
            });
        let items = requests.collect();
        self.copy_reasons.note(table, "a name that its rows use now means another column");
        self.log.hold_for(now, Awaited::Table(table.to_owned()));
        self.log_changes(now, Changes { items, ..Changes::of_bindings(id, bindings) });
    }

    /// Examines the columns with which a stream is about to send a table's rows. Returns whether
    /// their values can be attributed to the replica's columns.
    pub(super) fn attribute_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        (id, version): (TableId, u32),
        is_read: bool,
    ) -> bool {
        let state = self.state();
        let Some(logged) = state.tables.get(id) else { return true };
        let table = &*logged.name;
        let Some((copy, sent)) = state.table_copy(stream, table).zip(logged.columns(version))
        else {
            return true;
        };
        if copy.published.columns.is_empty() {
            return true;
        }
        let mut history = self.current_history(stream, table);
        let mut bindings = bindings_of(state, table);
        let live: Vec<i16> =
            live_columns(state, stream, copy).map(|column| column.number).collect();
        let known = KnownColumns {
            known: &copy.published.columns,
            live: &live,
            bindings: &bindings,
            other_known: &OtherColumns::of(state, stream, table).known,
            pending: state.pending_history(stream, table),
        };
        match known.classify(sent, is_read) {
            SentColumns::Known => {}
            SentColumns::Ambiguous => return false,
            SentColumns::Aliases(aliases) => {
                bindings.aliases.extend(aliases);
                self.log_changes(now, Changes::of_bindings(id, bindings));
            }
            // The replica gets these columns with their rows, so their names are no longer free.
            SentColumns::Unexplained(names) if is_read || history.has_drops => {
                let mut described = copy.published.clone();
                for name in names {
                    if described.columns.iter().all(|known| known.name != name) {
                        described.columns.push(PublishedColumn {
                            number: 0,
                            name,
                            type_id: 0,
                            filled: false,
                        });
                    }
                }
                if described != copy.published {
                    self.log.add(now, Item::Published { stream, table: described });
                }
            }
            SentColumns::Unexplained(names) => {
                history.unexplained.extend(names);
                if state.column_history(stream, table) != Some(&history) {
                    let item = BindingItem::History { stream, table: table.to_owned(), history };
                    self.log.add(now, Item::Binding(item));
                }
            }
        }
        true
    }
}
