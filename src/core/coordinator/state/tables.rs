//! The log's tables: each has an ID, a name, and every version of its columns.
//!
//! Stored rows refer to their columns by version, so versions are never removed. The *current*
//! version is the one that readers get. It is the newest, unless the source has *reverted* to
//! earlier columns, for example by undoing a rename.

use crate::record::{Column, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Tables {
    tables: Vec<Table>,
    /// Tables that have reverted to the columns of an earlier version, and that version. Serialized
    /// separately in a snapshot.
    #[serde(skip)]
    pub(super) reverted: BTreeMap<TableId, u32>,
    /// For a CDC service's tables: the service's highest version, and the log's version of the same
    /// columns. Serialized separately in a snapshot.
    #[serde(skip)]
    pub(crate) source_versions: BTreeMap<TableId, (u32, u32)>,
}

impl Tables {
    pub fn get(&self, table: TableId) -> Option<&Table> {
        self.tables.get(table.0 as usize)
    }

    pub(crate) fn find(&self, name: &str) -> Option<(TableId, &Table)> {
        let index = self.tables.iter().position(|table| table.name == name)?;
        Some((TableId(index as u32), &self.tables[index]))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = TableId> + use<> {
        (0..self.tables.len() as u32).map(TableId)
    }

    /// Returns the ID that the next new table gets.
    pub(crate) fn next_id(&self) -> TableId {
        TableId(self.tables.len() as u32)
    }

    /// Returns a table's ID, assigning one if it has none.
    pub(super) fn get_or_assign_id(&mut self, name: &str) -> TableId {
        if let Some((known, _)) = self.find(name) {
            return known;
        }
        let new = self.next_id();
        self.tables.push(Table { name: name.to_owned(), versions: Vec::new() });
        new
    }

    /// Changes a table's name, and returns the old one.
    pub(super) fn rename(&mut self, table: TableId, name: &str) -> Option<String> {
        let known = self.tables.get_mut(table.0 as usize)?;
        Some(std::mem::replace(&mut known.name, name.to_owned()))
    }

    /// Adds a new version of a table's columns.
    pub(super) fn add_version(&mut self, table: TableId, name: &str, columns: &[Column]) {
        if table == self.next_id() {
            self.tables.push(Table { name: name.to_owned(), versions: Vec::new() });
        }
        if let Some(known) = self.tables.get_mut(table.0 as usize) {
            known.versions.push(columns.to_vec());
        }
        self.reverted.remove(&table);
    }

    /// Records that a stream switched to this version of a table's columns.
    ///
    /// A version that is older than the current one becomes current only with `leads`, because the
    /// stream may merely lag behind another. A stream leads if it is the first to report the table,
    /// or has itself gone back to an earlier version.
    pub(super) fn observe_version(&mut self, table: TableId, version: u32, leads: bool) {
        if self.get(table).is_some_and(|known| known.versions.len() as u32 == version) {
            self.reverted.remove(&table);
        } else if leads || self.reverted.get(&table).is_some_and(|now| version > *now) {
            self.reverted.insert(table, version);
        }
    }

    /// Returns every version of a table's schema, with the current one last.
    pub(crate) fn schemas(&self, table: TableId) -> Vec<TableSchema> {
        let Some(Table { name, versions }) = self.get(table) else { return Vec::new() };
        let schema = |(version, columns): (u32, &Vec<Column>)| TableSchema {
            table,
            name: name.clone(),
            version,
            columns: columns.clone(),
        };
        let mut schemas: Vec<_> = (1..).zip(versions).map(schema).collect();
        // The sort is stable, so it only moves the version to which the table has reverted to the
        // end.
        let current = self.reverted.get(&table);
        schemas.sort_by_key(|schema| Some(&schema.version) == current);
        schemas
    }
}
