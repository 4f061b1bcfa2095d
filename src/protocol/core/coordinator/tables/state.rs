//! The log's tables: each has an ID, a name, every version of its columns, and its last description
//! by each server.
//!
//! Stored rows refer to their columns by version, so versions are never removed. The *current*
//! version is the one that readers get. It is the newest, unless the source has *reverted* to
//! earlier columns.

use super::{Alteration, ColumnHistory, Mappings, PublishedColumn, PublishedTable, Scope};
use crate::coordinator::log::{CdcItem, Item};
use crate::record::{Column, LogPosition, SourceTabletId, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A log item about a migration.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum TableItem {
    /// The replica makes these changes in order, in one transaction.
    Altered(Vec<Alteration>),
    /// Replaces the history of a server's table.
    History { stream: SourceTabletId, table: String, history: Box<ColumnHistory> },
    /// How the stream's publication sends a table, from this item on.
    Scope { stream: SourceTabletId, table: String, scope: Arc<Scope> },
}

/// A table at one server.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(crate) struct SourceTable {
    /// The last reading, under the log's name for the table. Its columns are followed by dropped
    /// ones.
    pub(crate) read: PublishedTable,
    /// The OID and the version with which the stream last described the table, or zeros.
    pub(crate) sent_relation: u32,
    pub(crate) sent_version: u32,
    pub(crate) history: ColumnHistory,
}

impl SourceTable {
    pub(crate) fn named(name: &str) -> Self {
        Self {
            read: PublishedTable { name: name.to_owned(), ..PublishedTable::default() },
            ..Self::default()
        }
    }

    /// Whether a reading has shown the table. A stream may mention it earlier.
    pub(crate) fn is_read(&self) -> bool {
        self.read.relation != 0 || !self.read.columns.is_empty()
    }

    pub(crate) fn scope(&self) -> &Scope {
        &self.read.scope
    }

    pub(super) fn is_live(&self, column: &PublishedColumn) -> bool {
        column.number > 0 && !self.scope().traces.dropped_columns.contains(&column.number)
    }

    pub(super) fn scope_item(stream: SourceTabletId, table: &str, scope: Scope) -> Item {
        Item::Tables(TableItem::Scope { stream, table: table.to_owned(), scope: scope.into() })
    }

    /// Returns the item that records this history, unless the table has it already.
    pub(super) fn history_item(
        &self,
        stream: SourceTabletId,
        history: ColumnHistory,
    ) -> Option<Item> {
        let table = self.read.name.clone();
        (history != self.history)
            .then(|| Item::Tables(TableItem::History { stream, table, history: history.into() }))
    }
}

/// A table as the log knows it.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub name: String,
    /// The columns of version 1, 2, ….
    versions: Vec<Vec<Column>>,
}

impl Table {
    pub(crate) fn columns(&self, version: u32) -> Option<&[Column]> {
        self.versions.get((version as usize).checked_sub(1)?).map(Vec::as_slice)
    }

    pub(crate) fn newest(&self) -> Option<&[Column]> {
        self.versions.last().map(Vec::as_slice)
    }

    pub(crate) fn last_version(&self) -> u32 {
        self.versions.len() as u32
    }

    /// Returns the first version after `outdated` that has these columns, or else the next unused
    /// version number.
    pub(crate) fn version_of(&self, columns: &[Column], outdated: u32) -> u32 {
        let mut usable = outdated + 1..=self.last_version();
        usable
            .find(|version| self.columns(*version) == Some(columns))
            .unwrap_or(self.last_version() + 1)
    }
}

/// All tables that the log has ever had. A table's ID is its index.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub struct Tables {
    pub(crate) list: Vec<Table>,
    ids: BTreeMap<String, TableId>,
    /// Each server's tables, by the log's names.
    pub(crate) sources: BTreeMap<SourceTabletId, BTreeMap<String, SourceTable>>,
    pub mappings: Mappings,
    /// Tables that have reverted to the columns of an earlier version, and that version.
    pub(crate) reverted: BTreeMap<TableId, u32>,
    /// For a CDC service's tables: the service's highest version, and the log's version of the same
    /// columns.
    pub(crate) source_versions: BTreeMap<TableId, (u32, u32)>,
}

impl Tables {
    /// Adds a table with the next ID.
    pub(crate) fn push(&mut self, table: Table) {
        self.ids.insert(table.name.clone(), self.next_id());
        self.list.push(table);
    }

    /// Moves everything that is recorded under a table's name.
    fn rename(&mut self, table: TableId, to: &str) {
        let Some(known) = self.list.get_mut(table.0 as usize).filter(|known| known.name != to)
        else {
            return;
        };
        let from = std::mem::replace(&mut known.name, to.to_owned());
        self.ids.remove(&from);
        self.ids.insert(to.to_owned(), table);
        self.mappings.tables.remove(&from);
        for tables in self.sources.values_mut() {
            if let Some(mut source) = tables.remove(&from) {
                to.clone_into(&mut source.read.name);
                tables.insert(to.to_owned(), source);
            }
        }
    }

    pub fn get(&self, table: TableId) -> Option<&Table> {
        self.list.get(table.0 as usize)
    }

    #[must_use]
    pub fn find(&self, name: &str) -> Option<(TableId, &Table)> {
        let id = *self.ids.get(name)?;
        Some((id, self.get(id)?))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = TableId> + use<> {
        (0..self.list.len() as u32).map(TableId)
    }

    /// Returns the ID that the next new table gets.
    pub(crate) fn next_id(&self) -> TableId {
        TableId(self.list.len() as u32)
    }

    /// Returns a table's ID, assigning one if it has none.
    pub(crate) fn get_or_assign_id(&mut self, name: &str) -> TableId {
        if let Some((known, _)) = self.find(name) {
            return known;
        }
        let new = self.next_id();
        self.push(Table { name: name.to_owned(), versions: Vec::new() });
        new
    }

    /// Adds a new version of a table's columns.
    pub(crate) fn add_version(&mut self, table: TableId, name: &str, columns: &[Column]) {
        if table == self.next_id() {
            self.push(Table { name: name.to_owned(), versions: Vec::new() });
        }
        if let Some(known) = self.list.get_mut(table.0 as usize) {
            known.versions.push(columns.to_vec());
        }
        self.reverted.remove(&table);
    }

    /// Records that a stream switched to this version of a table's columns.
    ///
    /// A version that is older than the current one becomes current only with `leads`, because the
    /// stream may merely lag behind another. A stream leads if it is the first to report the table,
    /// or has itself gone back to an earlier version.
    pub(crate) fn observe_version(&mut self, table: TableId, version: u32, leads: bool) {
        if self.get(table).is_some_and(|known| known.versions.len() as u32 == version) {
            self.reverted.remove(&table);
        } else if leads || self.reverted.get(&table).is_some_and(|now| version > *now) {
            self.reverted.insert(table, version);
        }
    }

    /// Returns every version of a table under the replica's names, with the current one last.
    pub(crate) fn schemas(&self, table: TableId) -> Vec<TableSchema> {
        let Some(Table { name, versions }) = self.get(table) else { return Vec::new() };
        let schema = |(version, columns): (u32, &Vec<Column>)| TableSchema {
            table,
            name: name.clone(),
            version,
            columns: columns.clone(),
        };
        let mut schemas: Vec<_> = (1..).zip(versions).map(schema).collect();
        if let Some(mapping) = self.mappings.get(name) {
            schemas = schemas.iter().map(|schema| mapping.bind(schema)).collect();
        }
        // The sort is stable, so it only moves the version to which the table has reverted to the
        // end.
        let current = self.reverted.get(&table);
        schemas.sort_by_key(|schema| Some(&schema.version) == current);
        schemas
    }
}

/// The tables at the servers.
impl Tables {
    pub(crate) fn source(&self, stream: SourceTabletId, table: &str) -> Option<&SourceTable> {
        self.sources.get(&stream)?.get(table)
    }

    pub(crate) fn sources_at(&self, stream: SourceTabletId) -> impl Iterator<Item = &SourceTable> {
        self.sources.get(&stream).into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn sources_of(
        &self,
        table: &str,
    ) -> impl Iterator<Item = (SourceTabletId, &SourceTable)> {
        self.sources.iter().filter_map(move |(stream, tables)| Some((*stream, tables.get(table)?)))
    }

    /// Returns the replica's names for the columns that one server has dropped, and another still
    /// has. The rows of the former keep their last values there.
    #[must_use]
    pub fn partly_dropped_columns(&self, table: &str) -> BTreeSet<String> {
        let mapping = self.mappings.of(table);
        let mut kept = BTreeSet::new();
        let mut dropped = BTreeSet::new();
        // A server that has left has no scope, and so seems to have all its former columns.
        let sources = self.sources_of(table).filter(|(_, it)| *it.scope() != Scope::default());
        for (stream, source) in sources {
            let columns = source.columns(stream, &mapping);
            for column in &columns {
                if columns.iter().any(|other| other.is_live && other.id == column.id) {
                    kept.insert(mapping.name_of(&column.id));
                } else {
                    dropped.insert(mapping.name_of(&column.id));
                }
            }
        }
        &dropped & &kept
    }

    /// Whether a reading has shown a server's table.
    pub(crate) fn is_read(&self, stream: SourceTabletId, table: &str) -> bool {
        self.source(stream, table).is_some_and(SourceTable::is_read)
    }

    /// Whether a stream's last reading had exactly these tables. A scope changes with its table's
    /// name and columns.
    pub(crate) fn were_read(&self, stream: SourceTabletId, tables: &[PublishedTable]) -> bool {
        let scopes: BTreeMap<_, _> =
            self.sources_at(stream).map(|known| (known.read.relation, known.scope())).collect();
        scopes.len() == tables.len()
            && tables.iter().all(|table| {
                scopes.get(&table.relation).is_some_and(|known| known.is_confirmed_by(&table.scope))
            })
    }

    /// Changes a server's table. Only those of which something is known are kept.
    pub(crate) fn update_source(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        change: impl FnOnce(&mut SourceTable),
    ) {
        let tables = self.sources.entry(stream).or_default();
        let source = tables.entry(table.to_owned()).or_insert_with(|| SourceTable::named(table));
        change(source);
        if *source == SourceTable::named(table) {
            tables.remove(table);
        }
        if tables.is_empty() {
            self.sources.remove(&stream);
        }
    }

    /// Applies an item of the entry at `position`. Returns the tables whose schemas may have
    /// changed.
    pub(crate) fn apply(&mut self, position: LogPosition, item: &Item) -> Vec<TableId> {
        match item {
            Item::Table { table, name, version: _, columns } => {
                self.add_version(*table, name, columns);
                return vec![*table];
            }
            Item::CurrentColumns { table, version } => {
                self.observe_version(*table, *version, true);
                return vec![*table];
            }
            Item::Spoken { stream, table, relation, version } => {
                return Vec::from_iter(self.apply_sent(*stream, table, *relation, *version));
            }
            Item::Tables(TableItem::Altered(alterations)) => {
                for Alteration { table, mapping, .. } in alterations {
                    self.rename(*table, &mapping.name);
                    self.mappings
                        .tables
                        .insert(mapping.name.clone(), (Arc::new(mapping.clone()), position));
                }
                return alterations.iter().map(|alteration| alteration.table).collect();
            }
            Item::Tables(TableItem::History { stream, table, history }) => {
                self.update_source(*stream, table, |source| source.history.clone_from(history));
            }
            Item::Published { stream, table } => {
                self.update_source(*stream, &table.name, |source| {
                    source.read.relation = table.relation;
                    source.read.columns.clone_from(&table.columns);
                })
            }
            Item::Tables(TableItem::Scope { stream, table, scope }) => {
                self.update_source(*stream, table, |source| source.read.scope = Arc::clone(scope));
            }
            Item::CopyHidden { stream, table, gone: true, .. } => {
                self.update_source(*stream, table, |source| *source = SourceTable::named(table));
            }
            Item::Cdc(CdcItem::Columns { table, source_version, version }) => {
                self.source_versions.insert(*table, (*source_version, *version));
                self.observe_version(*table, *version, true);
                return vec![*table];
            }
            // The service may be a new one, whose version numbers start from the beginning.
            Item::Cdc(CdcItem::GenerationBegun { .. }) => self.source_versions.clear(),
            Item::StreamLeft { stream } => {
                for source in
                    self.sources.get_mut(stream).into_iter().flat_map(BTreeMap::values_mut)
                {
                    source.read.scope = Arc::default();
                }
            }
            _ => {}
        }
        Vec::new()
    }

    /// Records that a stream now sends a table with another version of its columns.
    fn apply_sent(
        &mut self,
        stream: SourceTabletId,
        name: &str,
        relation: u32,
        version: u32,
    ) -> Option<TableId> {
        let mut before = 0;
        self.update_source(stream, name, |source| {
            before = std::mem::replace(&mut source.sent_version, version);
            source.sent_relation = relation;
        });
        let (table, _) = self.find(name)?;
        let is_first =
            before == 0 && self.sources_of(name).all(|(_, other)| other.sent_version <= version);
        self.observe_version(table, version, is_first || version < before);
        Some(table)
    }
}
