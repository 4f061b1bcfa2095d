//! How the sources' rows of a table map to the replica's table (rule "column IDs").
//!
//! A version of a table lists its columns by [`ColumnId`], so a stored row means the same whatever
//! its columns are called by now. The [`TableMapping`] says what the replica calls them.

use super::Labels;
use crate::coordinator::released::EarlierNames;
use crate::definition::PROVISIONAL_PREFIX;
use crate::definition::TableDefinition;
use crate::planted::{Bug, planted};
use crate::record::{Column, HybridTime, LogPosition, SourceTabletId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Identifies a column within its table, on all servers and for good.
///
/// It is the name under which the column first appeared, with a suffix such as `#2` if another
/// column had that name before. So a table that never reuses or changes a name needs no mapping.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub struct ColumnId(pub(crate) String);

impl From<&str> for ColumnId {
    fn from(id: &str) -> Self {
        Self(id.to_owned())
    }
}

/// The value of a column in the rows that were written without it.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Fill {
    /// See [`Column::type_name`].
    pub type_name: String,
    /// The type in SQL, with its schema and modifiers.
    pub sql_type: String,
    /// The value's text form.
    pub value: String,
}

/// A column at one server.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Attribute {
    pub number: i16,
    /// `None` once the server has dropped it.
    pub name: Option<String>,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct MappedColumn {
    /// Its name at the replica.
    pub name: String,
    /// Every name that a server has had for it.
    pub source_names: BTreeSet<String>,
    /// The column at each server. Empty while its only name is its ID.
    pub attributes: BTreeMap<SourceTabletId, Attribute>,
    /// Whether no server has the column any more.
    pub is_dropped: bool,
    /// Whether one of several servers has dropped it from a table without a key. That server no
    /// longer says which value a changed row had, and may so have removed another server's row in
    /// place of its own. It is also set if the values may have labels that were renamed unseen.
    pub(crate) has_abandoned_values: bool,
    /// What the rows of a server contain until it adds the column. `None` is NULL.
    pub(crate) fill: Option<Fill>,
    /// Whether those rows may contain something else, so that such a server needs a copy.
    pub(crate) has_stray_values: bool,
    /// The servers that were copied with a type which may not accept the fill.
    pub(crate) retyped_at: BTreeSet<SourceTabletId>,
    /// The column that an earlier server added for the same migration, and had already dropped
    /// again.
    pub(crate) repeats: Option<ColumnId>,
    /// Unused, but part of the stored format.
    pub(crate) guessed_at: Option<HybridTime>,
}

impl MappedColumn {
    pub(crate) fn named(name: &str) -> Self {
        Self { name: name.to_owned(), source_names: [name.to_owned()].into(), ..Self::default() }
    }

    fn is_being_dropped(&self) -> bool {
        self.is_dropped || self.has_abandoned_values && !planted(Bug::AbandonedValuesCompared)
    }
}

/// The key with which a stream now writes, if it has changed since the stream's part was copied.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct ChangedKey {
    pub stream: SourceTabletId,
    /// The base of that copy. A later copy has its own key.
    pub base: HybridTime,
    /// The key's columns, in the order of their attribute numbers.
    pub columns: Vec<ColumnId>,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct TableMapping {
    /// The table's name in the transaction log and at the replica.
    pub name: String,
    /// The other names that any server has had for it.
    pub(crate) former_names: BTreeSet<String>,
    /// The table's name at each server where it differs from `name`.
    pub source_names: BTreeMap<SourceTabletId, String>,
    /// A column that is not listed is called by its ID everywhere, and is NULL in rows that lack
    /// it.
    pub columns: BTreeMap<ColumnId, MappedColumn>,
    /// Set if an enum label that the table's columns use was renamed since its last copy.
    pub labels: Option<Labels>,
    /// Set if a change of the key was followed without a copy.
    pub key: Option<ChangedKey>,
    /// Unused, but part of the stored format.
    pub(crate) disputed_since: Option<HybridTime>,
    pub(crate) earlier: EarlierNames,
}

impl TableMapping {
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Returns the replica's name for a column.
    #[must_use]
    pub fn name_of(&self, id: &ColumnId) -> String {
        let id = self.earlier.id(&id.0);
        match self.columns.get(&id) {
            Some(column) => column.name.clone(),
            // Rows that could not be attributed may have any ID, and must not reach another column.
            None if self.columns.values().any(|other| other.name == id.0) => {
                format!("{PROVISIONAL_PREFIX}{:x}", crc32fast::hash(id.0.as_bytes()))
            }
            None => id.0,
        }
    }

    #[must_use]
    pub fn names_of(&self, ids: &[ColumnId]) -> Vec<String> {
        ids.iter().map(|id| self.name_of(id)).collect()
    }

    /// Returns the replica's name for the column that had this name in a server's last reading.
    #[must_use]
    pub fn name_at_replica(&self, stream: SourceTabletId, name: &str) -> String {
        self.name_of(&self.id_at(stream, name))
    }

    /// Returns the column that has this name at the replica.
    #[must_use]
    pub fn id_at_replica(&self, name: &str) -> ColumnId {
        self.find(name, |column| column.name == name)
    }

    /// Returns the column that had this name in a server's last reading.
    pub(super) fn id_at(&self, stream: SourceTabletId, name: &str) -> ColumnId {
        self.find(name, |column| {
            column.attributes.get(&stream).is_some_and(|own| own.name.as_deref() == Some(name))
        })
    }

    /// Returns the listed column that matches, or else the one that has never had another name.
    pub(super) fn find(&self, name: &str, matches: impl Fn(&MappedColumn) -> bool) -> ColumnId {
        let listed = self.columns.iter().find(|(_, column)| matches(column));
        listed.map_or_else(|| self.earlier.id(name), |(id, _)| id.clone())
    }

    /// Whether two servers mean different columns by one name. Only a stored mapping can have that
    /// state, which the next reading ends.
    pub(super) fn has_disputed_name(&self) -> bool {
        let mut ids = BTreeMap::new();
        for (id, column) in &self.columns {
            for name in column.attributes.values().filter_map(|own| own.name.as_ref()) {
                if *ids.entry(name).or_insert(id) != id {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the values for rows that lack a column, each with the replica's name of the column.
    pub fn fills(&self) -> impl Iterator<Item = (&str, &Fill)> {
        let live = self.columns.values().filter(|column| !column.is_dropped);
        live.filter_map(|column| Some((&*column.name, column.fill.as_ref()?)))
    }

    #[must_use]
    pub fn fill_of(&self, name: &str) -> Option<&Fill> {
        self.fills().find(|(column, _)| *column == name).map(|(_, fill)| fill)
    }

    /// Whether the replica's column of this name is about to be dropped. Its values may then differ
    /// from the servers', so a row without a key must be found by its other columns.
    #[must_use]
    pub fn is_being_dropped(&self, name: &str) -> bool {
        let listed = self.columns.values().find(|column| column.name == name);
        listed.map_or(name.starts_with(PROVISIONAL_PREFIX), MappedColumn::is_being_dropped)
    }

    /// Returns the renamed labels, with their columns under the replica's names.
    #[must_use]
    pub fn replica_labels(&self) -> Option<Labels> {
        let labels = self.labels.clone()?;
        let shapes =
            labels.shapes.into_iter().map(|(id, shape)| (self.name_of(&ColumnId(id)), shape));
        Some(Labels { shapes: shapes.collect(), ..labels })
    }

    /// Returns a version of the table under the replica's names. The columns that its rows lack are
    /// appended if they have a fill.
    #[must_use]
    pub fn bind(&self, schema: &TableSchema) -> TableSchema {
        self.bind_with(schema, |stored| self.earlier.id_in(schema.version, stored))
    }

    /// Like [`Self::bind`], for columns that have a server's current names instead of IDs.
    #[must_use]
    pub fn bind_current(&self, stream: SourceTabletId, schema: &TableSchema) -> TableSchema {
        self.bind_with(schema, |name| self.id_at(stream, name))
    }

    fn bind_with(&self, schema: &TableSchema, id_of: impl Fn(&str) -> ColumnId) -> TableSchema {
        let mut columns = schema.columns.clone();
        for column in &mut columns {
            column.name = self.name_of(&id_of(&column.name));
        }
        for (name, Fill { type_name, .. }) in self.fills() {
            if columns.iter().all(|column| column.name != name) {
                columns.push(Column {
                    name: name.to_owned(),
                    type_name: type_name.clone(),
                    key: false,
                });
            }
        }
        TableSchema { name: self.name.clone(), columns, ..*schema }
    }
}

/// The mappings of all tables that have one.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Mappings {
    /// By table name, each with the entry that last changed it.
    pub(crate) tables: BTreeMap<String, (Arc<TableMapping>, LogPosition)>,
}

impl Mappings {
    #[must_use]
    pub fn get(&self, table: &str) -> Option<&TableMapping> {
        self.tables.get(table).map(|(mapping, _)| &**mapping)
    }

    /// Returns a copy of a table's mapping, which is empty if it has none.
    pub(crate) fn of(&self, table: &str) -> TableMapping {
        self.get(table).cloned().unwrap_or_else(|| TableMapping::new(table))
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

    /// Whether a server other than this stream's still uses the name for another table than this
    /// one.
    pub(super) fn is_used_besides(&self, stream: SourceTabletId, table: &str, name: &str) -> bool {
        let others = self.tables.values().filter(|(mapping, _)| mapping.name != table);
        others
            .flat_map(|(mapping, _)| &mapping.source_names)
            .any(|(other, used)| *other != stream && used == name)
    }

    /// Returns the tables that have another name at a stream's server.
    #[must_use]
    pub fn names_at(&self, stream: SourceTabletId) -> TableNames {
        let mut names = TableNames::default();
        for (name, (mapping, _)) in &self.tables {
            if let Some(source_name) = mapping.source_names.get(&stream) {
                names.at_source.insert(name.clone(), source_name.clone());
                names.in_log.insert(source_name.clone(), name.clone());
            }
        }
        names
    }

    /// Returns a stream's definitions under the replica's names. They are shared if no name
    /// changes.
    #[must_use]
    pub fn bind_definitions(
        &self,
        stream: SourceTabletId,
        definitions: &Arc<[TableDefinition]>,
    ) -> Arc<[TableDefinition]> {
        let names = self.names_at(stream);
        let mut bound = Arc::clone(definitions);
        for (index, definition) in definitions.iter().enumerate() {
            let Some(mapping) = self.get(names.in_log(&definition.name)) else { continue };
            if mapping.name != definition.name {
                Arc::make_mut(&mut bound)[index].name.clone_from(&mapping.name);
            }
            for (at, defined) in definition.columns.iter().enumerate() {
                let name = mapping.name_at_replica(stream, &defined.column.name);
                if name != defined.column.name {
                    Arc::make_mut(&mut bound)[index].columns[at].column.name = name;
                }
            }
        }
        bound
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
