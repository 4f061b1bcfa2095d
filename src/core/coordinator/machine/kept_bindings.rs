//! Decides whether a table's bindings survive the copy of one server's part with other columns.
//!
//! The bindings map old column names to the replica's columns (*aliases*), and give values to rows
//! that lack a column (*fills*). The other servers' rows rely on them, so dropping the bindings
//! means copying from all servers. All functions here must be called while the log still has the
//! part's former description.
//!
//! For example, servers A and B have renamed `name` to `title`, so `name` is an alias. If A's part
//! is copied because `price` has another type, the alias stays. If it is copied with a new column
//! called `name`, the alias would lead that column's values to `title`. The bindings are then
//! dropped, and B's part is copied too.

use super::Coordinator;
use super::binding::{Changes, OtherColumns, all_parts, bindings_of, live_columns};
use super::column_changes::always_needs_copy;
use super::upserts::{column, prints_alike};
use crate::coordinator::log::{PublishedColumn, PublishedTable};
use crate::record::{HybridTime, SourceTabletId};

impl Coordinator {
    /// Whether the other servers' rows and the table's bindings stay valid if only this part is
    /// copied with its new columns.
    pub(super) fn keeps_bindings(&self, stream: SourceTabletId, table: &PublishedTable) -> bool {
        let state = self.state();
        let name = &*table.name;
        let others = OtherColumns::of(state, stream, name);
        let Some(known) = state.table_copy(stream, name).map(|copy| &copy.published) else {
            return false;
        };
        let bindings = bindings_of(state, name);
        let keeps_meaning = |newer: &PublishedColumn| match column(known, newer.number) {
            Some(known) => known.name == newer.name && self.keeps_fill(stream, table, known, newer),
            // A new column must not take an alias, or a name that this part already uses. It may
            // share its name with a column that another server has now.
            None => {
                let new = &*newer.name;
                let is_used = others.known.contains(new)
                    || bindings.aliases.values().any(|target| target == new);
                let is_same = |known: &PublishedColumn| bindings.column(&known.name) == new;
                !bindings.aliases.contains_key(new)
                    && !known.columns.iter().any(is_same)
                    && (!is_used || others.live.contains(new))
            }
        };

        self.alters_in_place()
            && !others.known.is_empty()
            && known.relation == table.relation
            && !known.columns.is_empty()
            && table.columns.iter().all(keeps_meaning)
    }

    /// Drops the bindings that a part's new columns contradict.
    pub(super) fn rebind_for_copy(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &PublishedTable,
    ) {
        if self.keeps_bindings(stream, table) || self.changes_only_unbound_names(stream, table) {
            self.drop_outdated_fills(now, stream, table);
        } else {
            self.unbind_columns(now, &table.name);
        }
    }

    /// Whether a shared table's new and renamed columns only have names that no alias or fill
    /// mentions.
    fn changes_only_unbound_names(&self, stream: SourceTabletId, table: &PublishedTable) -> bool {
        let state = self.state();
        let Some(copy) = state.table_copy(stream, &table.name) else { return false };
        let known = &copy.published;
        let bindings = bindings_of(state, &table.name);
        let is_bound = |name: &String| {
            bindings.fills.contains_key(name)
                || bindings.aliases.iter().any(|(alias, target)| alias == name || target == name)
        };
        let is_harmless = |newer: &PublishedColumn| match column(known, newer.number) {
            Some(known) if known.name == newer.name => self.keeps_fill(stream, table, known, newer),
            Some(known) => !is_bound(&known.name) && !is_bound(&newer.name),
            None => !is_bound(&newer.name),
        };

        self.alters_in_place()
            && all_parts(state, &table.name).count() > 1
            && known.relation == table.relation
            && !known.columns.is_empty()
            && table.columns.iter().all(is_harmless)
    }

    /// Returns the type of a column at each of the other servers, or `None` for one that lacks it.
    pub(super) fn other_types(
        &self,
        stream: SourceTabletId,
        table: &str,
        name: &str,
    ) -> Vec<Option<u32>> {
        let state = self.state();
        let mut types = Vec::new();
        for (other, copy) in all_parts(state, table) {
            if other != stream {
                let found = live_columns(state, other, copy).find(|column| column.name == name);
                types.push(found.map(|column| column.type_id));
            }
        }
        types
    }

    /// Whether a column's fill, if it has one, can stay when the column's type changes. The fill
    /// fits the replica's column for as long as some server has the old type.
    fn keeps_fill(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
        known: &PublishedColumn,
        newer: &PublishedColumn,
    ) -> bool {
        let bindings = self.state().bound.get(&table.name);
        let has_fill = bindings
            .is_some_and(|bindings| bindings.fills.contains_key(bindings.column(&newer.name)));
        if !has_fill || prints_alike(known, newer) {
            return true;
        }

        // The fill can be dropped later only if every server is copied when it makes this change
        // (see `drop_outdated_fills`).
        if !always_needs_copy(table, known, newer) {
            return false;
        }

        let other_types = self.other_types(stream, &table.name, &newer.name);
        other_types
            .iter()
            .all(|&other| other == Some(known.type_id) || other == Some(newer.type_id))
    }

    /// Drops the value for the rows that lack a column, when the last server changes that column's
    /// type. Every part has then been copied with the column, or readers are held until it is, so
    /// no row without the column will be applied.
    fn drop_outdated_fills(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &PublishedTable,
    ) {
        let state = self.state();
        let Some(copy) = state.table_copy(stream, &table.name) else { return };
        let Some((id, _)) = state.tables.find(&table.name) else { return };

        let before = bindings_of(state, &table.name);
        let mut bindings = before.clone();
        for newer in &table.columns {
            let Some(known) = column(&copy.published, newer.number) else { continue };
            if !always_needs_copy(table, known, newer) {
                continue;
            }
            let other_types = self.other_types(stream, &table.name, &newer.name);
            let is_last_server = other_types.iter().all(|&other| other == Some(newer.type_id));
            if is_last_server {
                bindings.fills.remove(before.column(&newer.name));
            }
        }

        if bindings != before {
            self.log_changes(now, Changes::of_bindings(id, bindings));
        }
    }
}
