//! The state that is needed to follow schema changes without a copy.
//!
//! A table's [`Bindings`] map the names in the sources' rows to the replica's names. Each *part*
//! (one stream's rows of a table) may also have a *column history*, which describes the migrations
//! that the catalog has shown but the stream may not have passed. `machine/binding.rs` computes
//! both.

use super::{State, TableCopy, Undecided, WorkItem};
use crate::coordinator::log::{
    Alteration, Awaited, BindingItem, Bindings, ColumnHistory, CopyState, KeptKeys,
};
use crate::definition::TableDefinition;
use crate::record::{LogPosition, OpId, SourceTabletId, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The bindings of all tables that have any.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct BoundTables {
    /// By table name, each with the entry that last changed them.
    tables: BTreeMap<String, (Arc<Bindings>, LogPosition)>,
}

/// The history of each table part's columns, by stream and table name.
pub(super) type ColumnHistories = BTreeMap<(SourceTabletId, String), ColumnHistory>;

/// The name under which a stream has one history for all the tables that have left its publication.
pub(crate) const DROPPED_TABLES: &str = "";

impl BoundTables {
    #[must_use]
    pub fn get(&self, table: &str) -> Option<&Bindings> {
        self.tables.get(table).map(|(bindings, _)| &**bindings)
    }

    /// Returns the last entry that altered a table without a copy.
    #[must_use]
    pub fn altered_at(&self, table: &str) -> LogPosition {
        self.tables.get(table).map_or(LogPosition(0), |(_, position)| *position)
    }

    /// Returns the last entry that altered any table without a copy.
    #[must_use]
    pub fn last_altered_at(&self) -> LogPosition {
        self.tables.values().map(|(_, position)| *position).max().unwrap_or_default()
    }

    /// Whether a server other than this stream's still uses the name for a renamed table.
    pub(crate) fn is_used_besides(&self, stream: SourceTabletId, name: &str) -> bool {
        let mut names = self.tables.values().flat_map(|(bindings, _)| &bindings.source_names);
        names.any(|(other, used)| *other != stream && used == name)
    }

    /// Returns the tables that have another name at a stream's server.
    #[must_use]
    pub fn names_at(&self, stream: SourceTabletId) -> TableNames {
        let mut names = TableNames::default();
        for (name, (bindings, _)) in &self.tables {
            if let Some(source_name) = bindings.source_names.get(&stream) {
                names.at_source.insert(name.clone(), source_name.clone());
                names.in_log.insert(source_name.clone(), name.clone());
            }
        }
        names
    }

    /// Returns a stream's definitions under the replica's names.
    #[must_use]
    pub fn bind_definitions(
        &self,
        stream: SourceTabletId,
        definitions: &Arc<[TableDefinition]>,
    ) -> Arc<[TableDefinition]> {
        let names = self.names_at(stream);
        let bindings_of = |definition: &TableDefinition| self.get(names.in_log(&definition.name));
        let is_changed = |definition: &TableDefinition| {
            bindings_of(definition).is_some_and(|bindings| {
                let mut columns = definition.logged_columns();
                bindings.name != definition.name
                    || !bindings.lagging.is_empty()
                    || columns.any(|column| bindings.aliases.contains_key(&column.name))
            })
        };

        // Share the definitions instead of cloning them if no name changes.
        if !definitions.iter().any(is_changed) {
            return Arc::clone(definitions);
        }

        let bind = |definition: &TableDefinition| match bindings_of(definition) {
            Some(bindings) => bindings.bind_definition(stream, definition),
            None => definition.clone(),
        };
        definitions.iter().map(bind).collect()
    }
}

/// The names of the tables that one server calls differently than the transaction log does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableNames {
    /// Maps the log's names to the server's.
    at_source: BTreeMap<String, String>,
    /// Maps the server's names to the log's.
    in_log: BTreeMap<String, String>,
}

impl TableNames {
    /// Returns the log's names for these tables.
    pub fn tables(&self) -> impl Iterator<Item = &String> {
        self.at_source.keys()
    }

    /// Returns the server's name for a table of the log.
    #[must_use]
    pub fn at_source<'a>(&'a self, name: &'a str) -> &'a str {
        self.at_source.get(name).map_or(name, String::as_str)
    }

    /// Returns the log's name for a table of the server.
    #[must_use]
    pub fn in_log<'a>(&'a self, name: &'a str) -> &'a str {
        self.in_log.get(name).map_or(name, String::as_str)
    }
}

impl State {
    pub(super) fn apply_binding(&mut self, item: &BindingItem) {
        match item {
            BindingItem::Altered(alterations) => {
                for Alteration { table, bindings, .. } in alterations {
                    self.rename_table(*table, &bindings.name);
                    let entry = (Arc::new(bindings.clone()), self.position);
                    self.bound.tables.insert(bindings.name.clone(), entry);
                    self.agenda.schema_changed(*table);
                }
                self.work.push(self.position, WorkItem::Alter(alterations.clone()));
            }
            BindingItem::History { stream, table, history } => {
                if history.upsert != Some(KeptKeys::OnlyKeys) {
                    self.discard_key_copy(*stream, table);
                }
                self.column_histories.insert((*stream, table.clone()), history.clone());
            }
        }
    }

    /// Moves everything that is recorded under a table's name.
    fn rename_table(&mut self, table: TableId, to: &str) {
        let Some(from) = self.tables.rename(table, to).filter(|from| from != to) else { return };
        self.bound.tables.remove(&from);
        for record in &mut self.streams {
            let stream = record.stream;
            let position =
                |name: &str| record.copies.binary_search_by(|copy| (*copy.table).cmp(name));
            if let Ok(index) = position(&from) {
                // The parts are sorted by name, so this one has to move.
                let mut copy = record.copies.remove(index);
                to.clone_into(&mut copy.table);
                to.clone_into(&mut copy.published.name);
                let index = record.copies.partition_point(|other| *other.table < *to);
                record.copies.insert(index, copy);
            }
            if let Some(scopes) = self.scopes.get_mut(&stream)
                && let Some(scope) = scopes.remove(&from)
            {
                scopes.insert(to.to_owned(), scope);
            }
            if let Some(history) = self.column_histories.remove(&(stream, from.clone())) {
                self.column_histories.insert((stream, to.to_owned()), history);
            }
            // Only a dropped table that makes room for another can have an incident.
            self.incidents.tables.remove(&(stream, from.clone()));
        }
        self.holds.rename_table(&from, to);
    }

    /// Forgets the history of a part's columns, which a copy or the part's removal makes
    /// irrelevant.
    pub(super) fn forget_column_history(&mut self, stream: SourceTabletId, table: &str) {
        if !self.column_histories.is_empty() {
            self.discard_key_copy(stream, table);
            self.column_histories.remove(&(stream, table.to_owned()));
        }
    }

    /// Whether a part waits for a copy that has only its keys.
    pub(crate) fn copies_only_keys(&self, stream: SourceTabletId, table: &str) -> bool {
        self.table_copy(stream, table).is_some_and(|copy| !copy.is_complete())
            && self.column_history(stream, table).and_then(|history| history.upsert)
                == Some(KeptKeys::OnlyKeys)
    }

    /// Returns the parts that wait for a copy that has only their keys.
    pub(crate) fn key_copies(&self) -> impl Iterator<Item = (SourceTabletId, &TableCopy)> {
        let histories = self.column_histories.iter();
        let marked = histories.filter(|(_, history)| history.upsert == Some(KeptKeys::OnlyKeys));
        let parts = marked
            .filter_map(|((stream, table), _)| Some((*stream, self.table_copy(*stream, table)?)));
        parts.filter(|(_, copy)| !copy.is_complete())
    }

    /// Restarts a copy that has only keys. This must be called before the part's `OnlyKeys` mark is
    /// removed, or the copied keys would be taken for complete rows.
    fn discard_key_copy(&mut self, stream: SourceTabletId, table: &str) {
        if self.copies_only_keys(stream, table)
            && let Some(copy) = self.table_copy_mut(stream, table)
        {
            copy.state = CopyState::Pending;
        }
    }

    /// Whether the replica has a part's rows, and no copy is going to replace them.
    pub(crate) fn keeps_rows(&self, stream: SourceTabletId, copy: &TableCopy) -> bool {
        copy.is_complete() || self.copies_only_keys(stream, &copy.table)
    }

    pub(crate) fn column_history(
        &self,
        stream: SourceTabletId,
        table: &str,
    ) -> Option<&ColumnHistory> {
        self.column_histories.get(&(stream, table.to_owned()))
    }

    /// Returns the part's history, if the stream may still send rows from before its last change.
    pub(crate) fn pending_history(
        &self,
        stream: SourceTabletId,
        table: &str,
    ) -> Option<&ColumnHistory> {
        let head = self.head(stream)?;
        self.column_history(stream, table).filter(|history| head < history.until)
    }

    /// Whether the transaction that last altered a part may still be undecided.
    pub(super) fn is_alteration_undecided(&self, stream: SourceTabletId, table: &str) -> bool {
        let until = self.column_history(stream, table).map_or(OpId::ZERO, |history| history.until);
        self.undecided_upto(stream, until) != Undecided::None
    }

    /// Whether any transaction that wrote to a since dropped table may still be undecided.
    pub(crate) fn is_drop_undecided(&self) -> bool {
        self.live_streams()
            .any(|record| self.is_alteration_undecided(record.stream, DROPPED_TABLES))
    }

    /// Whether readers may be waiting for a stream to pass a change of its tables.
    pub(crate) fn is_behind_alteration(&self, stream: SourceTabletId) -> bool {
        self.holds.awaited.iter().any(|awaited| match awaited {
            Awaited::Table(table) => self.pending_history(stream, table).is_some(),
            Awaited::Schema => self.pending_history(stream, DROPPED_TABLES).is_some(),
            Awaited::Server(_) => false,
        })
    }

    /// Returns every version of a table's schema under the replica's names, with the current one
    /// last.
    pub(crate) fn bound_schemas(&self, table: TableId) -> Vec<TableSchema> {
        let schemas = self.tables.schemas(table);
        match schemas.first().and_then(|schema| self.bound.get(&schema.name)) {
            Some(bindings) => schemas.iter().map(|schema| bindings.bind(schema)).collect(),
            None => schemas,
        }
    }
}
