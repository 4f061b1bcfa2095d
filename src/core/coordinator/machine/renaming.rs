//! Follows renamed tables without a copy. A table of the log is bound to each server's table by
//! its OID. It gets a new name with the first server, and the others stay bound to it.
//!
//! # Example
//!
//! Servers A and B each run `ALTER TABLE orders RENAME TO purchases`.
//!
//! 1. A's reading shows the known OID under the new name. The log and the replica rename the table,
//!    and its bindings record that B calls it `orders` (`rename_table`).
//! 2. B's readings and rows still say `orders`, and are treated as `purchases` (`keep_name`).
//! 3. Once B has migrated too, its own name is forgotten (`forget_source_names`).

use super::Coordinator;
use super::binding::{Changes, all_parts, bindings_of};
use crate::coordinator::log::{
    Alteration, BindingItem, Bindings, ColumnHistory, Item, PublishedTable, Scope, Step,
};
use crate::coordinator::state::TableCopy;
use crate::record::{HybridTime, OpId, SourceTabletId, TableId};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// One reading of a stream's catalog.
struct Reading<'a> {
    stream: SourceTabletId,
    /// The server's flush position after the reading.
    flushed: OpId,
    /// The server's names for its published tables.
    names: BTreeSet<&'a str>,
    /// The OIDs of those tables.
    relations: BTreeSet<u32>,
}

impl Coordinator {
    /// Returns the log's name for the table that a stream calls `name`.
    pub(super) fn bound_name(&self, stream: SourceTabletId, name: &str, relation: u32) -> String {
        let state = self.state();
        // The stream may use an older or a newer name than the log, so the OID decides.
        let has_same_oid = |copy: &&TableCopy| copy.published.relation == relation;
        let mut part = state.table_copy(stream, name).filter(has_same_oid);
        if part.is_none() && self.settings.follows_schema {
            part = state.copies(stream).iter().find(has_same_oid);
        }
        let Some(part) = part else { return name.to_owned() };

        // A part whose rename cannot be followed keeps the stream's name, and is copied under it.
        let is_bound = state.bound.get(&part.table).is_some()
            || self.settled_part(stream, &part.table).is_some();
        if is_bound { part.table.clone() } else { name.to_owned() }
    }

    /// Returns how often a stream's table has lost its binding to a table of the log. The stream
    /// must then describe its tables again, or it would keep writing to the old one.
    #[must_use]
    pub fn lost_bindings(&self, stream: SourceTabletId) -> u64 {
        self.lost_bindings.get(&stream).copied().unwrap_or_default()
    }

    /// Follows the renamed tables in a reading of a stream's catalog. Returns that reading under
    /// the log's names.
    pub(super) fn follow_tables<'a>(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        tables: &'a [PublishedTable],
    ) -> Cow<'a, [PublishedTable]> {
        if !self.settings.follows_schema {
            self.forget_source_names(now, stream, tables, &BTreeSet::new());
            return Cow::Borrowed(tables);
        }
        let mut renamed = self.renamed_tables(stream, tables);
        let mut bound = Cow::Borrowed(tables);
        let mut lagging = BTreeSet::new();

        // One rename may free the name that another needs, so they are logged in rounds.
        while !renamed.is_empty() {
            let reading = Reading {
                stream,
                flushed,
                names: tables.iter().map(|table| &*table.name).collect(),
                relations: tables.iter().map(|table| table.relation).collect(),
            };
            let mut changes = Changes::default();
            let count = renamed.len();
            for (index, name) in std::mem::take(&mut renamed) {
                let table = &tables[index];
                if self.keep_name(&reading, &name, table, &mut changes) {
                    bound.to_mut()[index].name.clone_from(&name);
                    lagging.insert(name);
                    continue;
                }
                let is_followed = self.rename_table(&reading, &name, table, &mut changes);
                if !is_followed {
                    renamed.push((index, name));
                }
            }
            self.log_changes(now, changes);

            // No rename succeeded in this pass, so another pass would not help.
            if renamed.len() == count {
                break;
            }
        }

        // The remaining tables are copied under their new names, where the stream must then write.
        if !renamed.is_empty() && self.replacement_rules().replaces_tables() {
            *self.lost_bindings.entry(stream).or_default() += 1;
        }
        self.catch_up_names(now, stream, flushed, tables);
        self.forget_source_names(now, stream, tables, &lagging);
        bound
    }

    /// Returns the index and the log's name of each table whose OID the log has under another name.
    fn renamed_tables(
        &self,
        stream: SourceTabletId,
        tables: &[PublishedTable],
    ) -> Vec<(usize, String)> {
        let copies = self.state().copies(stream);
        let logged_names: BTreeMap<u32, &str> =
            copies.iter().map(|copy| (copy.published.relation, copy.table.as_str())).collect();
        let mut renamed = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            if let Some(&name) = logged_names.get(&table.relation)
                && name != table.name
            {
                renamed.push((index, name.to_owned()));
            }
        }
        renamed
    }

    /// Keeps the log's `name` for a table that this server calls by one of its former names.
    /// Returns whether that is possible.
    fn keep_name(
        &self,
        reading: &Reading<'_>,
        name: &str,
        table: &PublishedTable,
        changes: &mut Changes,
    ) -> bool {
        let &Reading { stream, flushed, .. } = reading;
        let state = self.state();
        let Some(bindings) = state.bound.get(name) else { return false };

        // Some other server must use the log's name, and neither name may mean a different table.
        let mut others = all_parts(state, name).filter(|(other, _)| *other != stream);
        let is_in_use = others.any(|(other, _)| !bindings.source_names.contains_key(&other));
        let is_taken =
            reading.names.contains(name) || all_parts(state, &table.name).next().is_some();
        if !is_in_use || is_taken || !bindings.former_names.contains(&table.name) {
            return false;
        }

        if bindings.source_names.get(&stream) == Some(&table.name) {
            return true;
        }
        let Some((id, _)) = state.tables.find(name) else { return false };
        let mut bindings = bindings.clone();
        bindings.source_names.insert(stream, table.name.clone());
        changes.alterations.push(Alteration { table: id, steps: Vec::new(), bindings });
        changes.items.extend(self.explain_rename(stream, (name, name), table, flushed));
        true
    }

    /// Gives a table of the log the name that a server now uses. Returns whether that is possible.
    fn rename_table(
        &self,
        reading: &Reading<'_>,
        name: &str,
        table: &PublishedTable,
        changes: &mut Changes,
    ) -> bool {
        let &Reading { stream, flushed, .. } = reading;
        let state = self.state();
        if !self.can_give_up(reading, name) || !self.can_take(reading, &table.name) {
            return false;
        }

        let Some((id, _)) = state.tables.find(name) else { return false };

        let mut bindings = bindings_of(state, name);
        // The other servers keep the names that they use now. Only names that differ from the new
        // one are recorded.
        for (other, _) in all_parts(state, name) {
            bindings.source_names.entry(other).or_insert_with(|| name.to_owned());
        }
        bindings.source_names.retain(|other, used| *other != stream && *used != table.name);
        bindings.former_names.insert(name.to_owned());
        bindings.former_names.remove(&table.name);
        bindings.name.clone_from(&table.name);

        // If the schema's OID is unchanged, a different schema name means that the schema was
        // renamed, and not that the table was moved.
        let namespace = Scope::parse(state.scope(stream, name)).namespace();
        let step = Step::RenameTable {
            from: name.to_owned(),
            to: table.name.clone(),
            with_schema: namespace == Scope::parse(&table.scope).namespace(),
        };

        // If a part has the new name, `can_take` has found that the server dropped that table.
        if state.table_copy(stream, &table.name).is_some() {
            changes.dropped.push((stream, table.name.clone()));
        }
        if let Some((former_owner, _)) = state.tables.find(&table.name) {
            changes.alterations.push(retire(former_owner, &table.name));
        }
        changes.alterations.push(Alteration { table: id, steps: vec![step], bindings });
        changes.items.extend(self.explain_rename(stream, (name, &table.name), table, flushed));
        true
    }

    /// Whether a table of the log can lose its name.
    fn can_give_up(&self, reading: &Reading<'_>, name: &str) -> bool {
        let mut parts = all_parts(self.state(), name);
        // If the server has a new table of that name, the other servers' rows belong in it.
        let is_reused = reading.names.contains(name);
        !self.needs_attention(name)
            && parts.all(|(stream, _)| {
                self.settled_part(stream, name).is_some()
                    && (stream == reading.stream || !is_reused)
            })
    }

    /// Whether no table has the name, except one that this server alone had, and has dropped.
    fn can_take(&self, reading: &Reading<'_>, name: &str) -> bool {
        let mut parts = all_parts(self.state(), name);
        !self.needs_attention(name)
            && !self.state().bound.is_used_besides(reading.stream, name)
            && parts.all(|(stream, copy)| {
                stream == reading.stream
                    && !reading.relations.contains(&copy.published.relation)
                    && self.settled_part(stream, name).is_some()
            })
    }

    /// Whether an operator may have to act on a table, under this name.
    pub(super) fn needs_attention(&self, table: &str) -> bool {
        let state = self.state();
        let has_incident = state.streams.iter().any(|record| {
            let incident = state.incidents.tables.get(&(record.stream, table.to_owned()));
            incident.is_some_and(|incident| incident.is_open)
        });
        has_incident || state.removals.servers_with_rows(table).next().is_some()
    }

    /// Records that a server now uses the name which another one had already given the table.
    fn catch_up_names(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        tables: &[PublishedTable],
    ) {
        let state = self.state();
        let mut changes = Changes::default();
        for table in tables {
            let name = &*table.name;
            let was_lagging =
                state.bound.get(name).is_some_and(|b| b.source_names.contains_key(&stream));
            let copy = state.table_copy(stream, name);
            if was_lagging && copy.is_some_and(|copy| copy.published.relation == table.relation) {
                changes.items.extend(self.explain_rename(stream, (name, name), table, flushed));
            }
        }
        self.log_changes(now, changes);
    }

    /// Forgets the names under which a stream's server knew renamed tables.
    ///
    /// The names of the `lagging` tables are still in use, and stay. So do those of tables that
    /// have left the publication: they are needed to ask the server whether it has dropped them.
    fn forget_source_names(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        tables: &[PublishedTable],
        lagging: &BTreeSet<String>,
    ) {
        let state = self.state();
        let mut changes = Changes::default();
        let names = state.bound.names_at(stream);
        let has_left = |name: &str| {
            let relation = state.table_copy(stream, name).map(|copy| copy.published.relation);
            let is_listed = |table: &PublishedTable| {
                Some(table.relation) == relation
                    || table.name == name
                    || table.name == names.at_source(name)
            };
            (relation.is_some() || self.needs_attention(name)) && !tables.iter().any(is_listed)
        };
        for name in names.tables().filter(|name| !lagging.contains(*name) && !has_left(name)) {
            let Some((table, _)) = state.tables.find(name) else { continue };
            let mut bindings = bindings_of(state, name);
            bindings.source_names.remove(&stream);
            changes.alterations.push(Alteration { table, steps: Vec::new(), bindings });
        }
        self.log_changes(now, changes);
    }

    /// Returns the items that record a followed rename. The new scope keeps the rename from looking
    /// like a period without publication. The history says how far the stream must advance to pass
    /// the rename.
    fn explain_rename(
        &self,
        stream: SourceTabletId,
        (from, to): (&str, &str),
        table: &PublishedTable,
        flushed: OpId,
    ) -> [Item; 2] {
        let state = self.state();
        let scope = Scope::parse(state.scope(stream, from)).renamed_as(&Scope::parse(&table.scope));
        let history = ColumnHistory { until: flushed, ..self.current_history(stream, from) };
        [
            Item::Scoped { stream, table: to.to_owned(), scope },
            Item::Binding(BindingItem::History { stream, table: to.to_owned(), history }),
        ]
    }
}

/// Frees the name of a table that no server has any more, by giving it a placeholder name. Names
/// are unique in the log.
fn retire(table: TableId, name: &str) -> Alteration {
    let bindings = Bindings::new(&format!("{name} (dropped, {})", table.0));
    Alteration { table, steps: Vec::new(), bindings }
}
