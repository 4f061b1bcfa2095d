//! A service's tables, and its rows under the catalog's numbers.

use super::fault::RecordFault;
use crate::coordinator::Spoken;
use crate::proto::cdc as pb;
use crate::proto::wire::Malformed;
use crate::record::{Column, Key, Row, TableId, TableSchema};
use crate::source::Catalog;
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// The tables whose Schema records came.
pub(super) struct AnnouncedTables {
    catalog: Arc<dyn Catalog>,
    known: FxHashMap<String, KnownTable>,
}

pub(super) struct KnownTable {
    pub(super) id: TableId,
    name: String,
    /// By the source's version.
    versions: FxHashMap<u32, KnownShape>,
}

/// A version of a table's columns.
struct KnownShape {
    version: u32,
    columns: Vec<pb::Column>,
    /// Which of them are part of the key.
    keys: Vec<usize>,
}

fn breaks(fault: String) -> RecordFault {
    RecordFault::Breaks("rows", fault)
}

impl AnnouncedTables {
    pub(super) fn new(catalog: Arc<dyn Catalog>) -> Self {
        Self { catalog, known: FxHashMap::default() }
    }

    /// Takes a table's shape; the catalog numbers it.
    pub(super) async fn learn(&mut self, schema: pb::Schema) -> Result<TableSchema, RecordFault> {
        let pb::Schema { table: name, version, columns } = schema;
        if name.is_empty() {
            return Err(Malformed::new("schema.table", "is empty").into());
        }
        let known = self.known.get(&name).and_then(|table| table.versions.get(&version));
        if known.is_some_and(|shape| shape.columns != columns) {
            return Err(breaks(format!("version {version} of table {name:?} has other columns than before")));
        }
        let ours = columns.iter().cloned().map(Column::from).collect();
        let spoken = Spoken { relation: version, content: Vec::new() };
        let numbered = self.catalog.table(&name, ours, Some(spoken)).await.map_err(RecordFault::Catalog)?;
        let keys = columns.iter().enumerate().filter(|(_, column)| column.key).map(|(place, _)| place).collect();
        let table = self.known.entry(name.clone());
        let table = table.or_insert_with(|| KnownTable { id: numbered.table, name, versions: FxHashMap::default() });
        table.versions.insert(version, KnownShape { version: numbered.version, columns, keys });
        Ok(numbered)
    }

    pub(super) fn get(&self, name: &str) -> Result<&KnownTable, RecordFault> {
        let unknown = || breaks(format!("no Schema record of table {name:?} came before this Write record"));
        self.known.get(name).ok_or_else(unknown)
    }
}

impl KnownTable {
    /// A row under the catalog's version of its columns, and the other key that its unchanged columns come from.
    pub(super) fn row(&self, key: &[Bytes], mut row: pb::Row) -> Result<(Row, Option<Key>), RecordFault> {
        let (name, version) = (&self.name, row.schema_version);
        let Some(shape) = self.versions.get(&version) else {
            return Err(breaks(format!("no Schema record of version {version} of table {name:?} came before")));
        };
        if row.values.len() != shape.columns.len() {
            let (values, columns) = (row.values.len(), shape.columns.len());
            return Err(breaks(format!("`row.values` has {values} values, table {name:?} has {columns} columns")));
        }
        let old_key = std::mem::take(&mut row.old_key);
        if !shape.fits(key) {
            return Err(self.wrong_key(key));
        }
        if !old_key.is_empty() && !shape.fits(&old_key) {
            return Err(self.wrong_key(&old_key));
        }
        if !shape.is_key_of(key, &row) {
            let own = Key::from_columns(shape.keys.iter().map(|place| &row.values[*place][..]));
            return Err(breaks(format!("the key {:?} of table {name:?} is not its row's own, {own:?}", key_of(key))));
        }
        let fill_from = (!old_key.is_empty() && old_key != key).then(|| key_of(&old_key));
        Ok((Row { schema_version: shape.version, ..row.try_into()? }, fill_from))
    }

    /// A delete does not say which version of the columns it follows.
    pub(super) fn check_deleted(&self, key: &[Bytes]) -> Result<(), RecordFault> {
        if self.versions.values().any(|shape| shape.fits(key)) { Ok(()) } else { Err(self.wrong_key(key)) }
    }

    fn wrong_key(&self, key: &[Bytes]) -> RecordFault {
        breaks(format!("a key of {} columns is not that of table {:?}", key.len(), self.name))
    }
}

impl KnownShape {
    fn fits(&self, key: &[Bytes]) -> bool {
        !key.is_empty() && (self.keys.is_empty() || self.keys.len() == key.len())
    }

    /// A Schema record does not say the order of its key, so any will do.
    fn is_key_of(&self, key: &[Bytes], row: &pb::Row) -> bool {
        if self.keys.iter().zip(key).all(|(place, text)| row.values[*place] == *text) {
            return true;
        }
        let mut texts: Vec<&Bytes> = key.iter().collect();
        let mut sent = self.keys.iter().filter(|place| !row.unchanged_columns.contains(&(**place as u32)));
        sent.all(|place| {
            let found = texts.iter().position(|text| **text == row.values[*place]);
            found.map(|found| texts.swap_remove(found)).is_some()
        })
    }
}

pub(super) fn key_of(columns: &[Bytes]) -> Key {
    Key::from_columns(columns.iter().map(|column| &column[..]))
}
