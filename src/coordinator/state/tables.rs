//! The tables of the log: a number and a name each, and every version of their columns.

use crate::record::{Column, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A table as the log knows it.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(crate) name: String,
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

    /// The version that has these columns; the next one where none has.
    pub(crate) fn version_of(&self, columns: &[Column]) -> u32 {
        self.versions.iter().position(|known| known == columns).unwrap_or(self.versions.len()) as u32 + 1
    }
}

#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tables {
    tables: Vec<Table>,
    /// Tables that have the columns of an earlier version again, and which. Beside the rest in a snapshot.
    #[serde(skip)]
    pub(super) returned: BTreeMap<TableId, u32>,
    /// See [`crate::coordinator::CdcItem::Columns`]. Beside the rest in a snapshot.
    #[serde(skip)]
    pub(crate) source_versions: BTreeMap<TableId, (u32, u32)>,
}

impl Tables {
    pub(crate) fn get(&self, table: TableId) -> Option<&Table> {
        self.tables.get(table.0 as usize)
    }

    pub(crate) fn find(&self, name: &str) -> Option<(TableId, &Table)> {
        let number = self.tables.iter().position(|table| table.name == name)?;
        Some((TableId(number as u32), &self.tables[number]))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = TableId> + use<> {
        (0..self.tables.len() as u32).map(TableId)
    }

    /// The number that the next new table gets.
    pub(crate) fn next(&self) -> TableId {
        TableId(self.tables.len() as u32)
    }

    /// A table's number, given to it now if it has none.
    pub(super) fn number(&mut self, name: &str) -> TableId {
        if let Some((known, _)) = self.find(name) {
            return known;
        }
        let new = self.next();
        self.tables.push(Table { name: name.to_owned(), versions: Vec::new() });
        new
    }

    /// A table has these columns from here on, which no version of it had.
    pub(super) fn reshape(&mut self, table: TableId, name: &str, columns: &[Column]) {
        if table == self.next() {
            self.tables.push(Table { name: name.to_owned(), versions: Vec::new() });
        }
        if let Some(known) = self.tables.get_mut(table.0 as usize) {
            known.versions.push(columns.to_vec());
        }
        self.returned.remove(&table);
    }

    /// A stream speaks of a table with the columns of this version, and of another one before. That is how the table is now,
    /// unless the stream is only not as far yet as another: it `leads` when it is the first to speak, or goes back by itself.
    pub(super) fn spoken(&mut self, table: TableId, version: u32, leads: bool) {
        if self.get(table).is_some_and(|known| known.versions.len() as u32 == version) {
            self.returned.remove(&table);
        } else if leads || self.returned.get(&table).is_some_and(|now| version > *now) {
            self.returned.insert(table, version);
        }
    }

    /// Every version of a table's shape; the last is how it is now.
    pub(crate) fn schemas(&self, table: TableId) -> Vec<TableSchema> {
        let Some(Table { name, versions }) = self.get(table) else { return Vec::new() };
        let schema = |(version, columns): (u32, &Vec<Column>)| TableSchema {
            table,
            name: name.clone(),
            version,
            columns: columns.clone(),
        };
        let mut schemas: Vec<_> = (1..).zip(versions).map(schema).collect();
        let now = self.returned.get(&table);
        schemas.sort_by_key(|schema| Some(&schema.version) == now);
        schemas
    }
}
