//! A service's tables, and the translation of its rows to the catalog's IDs and versions.
//!
//! A service names its tables and numbers their schema versions itself. The catalog in the
//! transaction log has its own IDs and versions. Streams and copies both use this module to
//! translate between the two, and to check each row against its schema.

use super::error::RecordError;
use super::key_format::{KeyFormat, added_column, added_value};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use untorn_api::proto::cdc as pb;
use untorn_api::proto::convert::Malformed;
use untorn_api::source::LoggedCatalog;
use untorn_core::coordinator::RelationInfo;
use untorn_core::record::{Column, Key, Row, TableId, TableSchema, split_table_name};

/// The tables whose Schema records have arrived.
pub(super) struct AnnouncedTables {
    catalog: Arc<dyn LoggedCatalog>,
    pub(super) key_format: KeyFormat,
    known: FxHashMap<String, KnownTable>,
}

/// A table, with every schema version that the service has announced.
pub(super) struct KnownTable {
    pub(super) id: TableId,
    name: String,
    key_format: KeyFormat,
    /// Keyed by the source's schema version.
    versions: FxHashMap<u32, KnownVersion>,
}

/// A version of a table's columns.
struct KnownVersion {
    /// The catalog's number for this version.
    version: u32,
    columns: Vec<pb::Column>,
    /// The indexes of the key columns.
    keys: Vec<usize>,
}

fn violation(message: String) -> RecordError {
    RecordError::Violation("rows", message)
}

fn is_in_own_schema(table: &str) -> bool {
    split_table_name(table)
        .is_some_and(|(schema, _)| schema == "untorn" || schema.starts_with("untorn_notes_"))
}

impl AnnouncedTables {
    pub(super) fn new(catalog: Arc<dyn LoggedCatalog>, key_format: KeyFormat) -> Self {
        Self { catalog, key_format, known: FxHashMap::default() }
    }

    /// Registers a table's schema. The catalog assigns its ID and version.
    pub(super) async fn register(
        &mut self,
        schema: pb::Schema,
    ) -> Result<TableSchema, RecordError> {
        let pb::Schema { table: name, version, columns } = schema;
        if name.is_empty() {
            return Err(Malformed::new("schema.table", "is empty").into());
        }

        if self.key_format == KeyFormat::Columns && is_in_own_schema(&name) {
            return Err(violation(format!(
                "table {name:?} is in a schema that untorn uses at a PostgreSQL replica, so the \
                 service must rename it"
            )));
        }

        // A version may be announced again, but its columns must be the same.
        let known = self.known.get(&name).and_then(|table| table.versions.get(&version));
        if known.is_some_and(|layout| layout.columns != columns) {
            return Err(violation(format!(
                "version {version} of table {name:?} was redefined with different columns"
            )));
        }

        // A PostgreSQL replica finds rows by their columns, so a key that is not among them needs a
        // column of its own.
        let mut catalog_columns: Vec<Column> = columns.iter().cloned().map(Column::from).collect();
        if self.key_format == KeyFormat::Columns && !columns.iter().any(|column| column.key) {
            catalog_columns.push(added_column());
        }
        let relation_info = RelationInfo::new(version, Vec::new());
        let registered = self
            .catalog
            .table(&name, catalog_columns, Some(relation_info))
            .await
            .map_err(RecordError::Catalog)?;

        let keys = columns
            .iter()
            .enumerate()
            .filter(|(_, column)| column.key)
            .map(|(index, _)| index)
            .collect();
        let table = self.known.entry(name.clone());
        let table = table.or_insert_with(|| KnownTable {
            id: registered.table,
            name,
            key_format: self.key_format,
            versions: FxHashMap::default(),
        });
        table.versions.insert(version, KnownVersion { version: registered.version, columns, keys });
        Ok(registered)
    }

    pub(super) fn get(&self, name: &str) -> Result<&KnownTable, RecordError> {
        let unknown =
            || violation(format!("no Schema record of table {name:?} precedes this Write record"));
        self.known.get(name).ok_or_else(unknown)
    }
}

impl KnownTable {
    /// Converts a row to the catalog's schema version. Also returns its key, and the old key from
    /// which its unchanged columns are filled.
    pub(super) fn row(
        &self,
        key: &[Bytes],
        mut row: pb::Row,
    ) -> Result<(Key, Row, Option<Key>), RecordError> {
        let name = &self.name;
        let version = row.schema_version;
        let Some(layout) = self.versions.get(&version) else {
            return Err(violation(format!(
                "no Schema record of version {version} of table {name:?} precedes this row"
            )));
        };
        if row.values.len() != layout.columns.len() {
            let values = row.values.len();
            let columns = layout.columns.len();
            return Err(violation(format!(
                "`row.values` has {values} values, but table {name:?} has {columns} columns"
            )));
        }

        // `old_key` is empty unless the write has changed the row's key.
        let old_key = std::mem::take(&mut row.old_key);
        if !layout.accepts_key(key) {
            return Err(self.wrong_key(key));
        }
        if !old_key.is_empty() && !layout.accepts_key(&old_key) {
            return Err(self.wrong_key(&old_key));
        }
        if !layout.is_key_of(key, &row) {
            let row_key =
                Key::from_columns(layout.keys.iter().map(|index| &row.values[*index][..]));
            return Err(violation(format!(
                "the key {:?} of table {name:?} does not match the row's key {row_key:?}",
                key_of(key)
            )));
        }

        if self.key_format == KeyFormat::Columns {
            self.put_key_in_row(layout, key, &mut row)?;
        }
        let fill_from = (!old_key.is_empty() && old_key != key).then(|| self.key(layout, &old_key));
        Ok((
            self.key(layout, key),
            Row { schema_version: layout.version, ..row.try_into()? },
            fill_from,
        ))
    }

    /// Makes a row's key columns equal to its key; see [`KeyFormat::Columns`].
    fn put_key_in_row(
        &self,
        layout: &KnownVersion,
        key: &[Bytes],
        row: &mut pb::Row,
    ) -> Result<(), RecordError> {
        if layout.keys.is_empty() {
            row.values.push(added_value(key));
        }
        for (&index, text) in layout.keys.iter().zip(key) {
            // A key column that was omitted as unchanged gets its value from the key.
            if row.unchanged_columns.contains(&(index as u32)) {
                row.unchanged_columns.retain(|unchanged| *unchanged as usize != index);
                row.values[index] = text.clone();
            } else if row.values[index] != *text {
                return Err(violation(format!(
                    "the key {:?} of table {:?} does not list its columns in the order of the \
                     Schema record, which a PostgreSQL replica requires",
                    key_of(key),
                    self.name
                )));
            }
        }
        Ok(())
    }

    /// Returns the replica's form of a key that the service has sent.
    fn key(&self, layout: &KnownVersion, key: &[Bytes]) -> Key {
        if self.key_format == KeyFormat::Columns && layout.keys.is_empty() {
            key_of(&[added_value(key)])
        } else {
            key_of(key)
        }
    }

    /// Converts the key of a delete. A delete carries no schema version, so the newest version that
    /// fits the key is used.
    pub(super) fn deleted_key(&self, key: &[Bytes]) -> Result<Key, RecordError> {
        let fitting = self.versions.iter().filter(|(_, layout)| layout.accepts_key(key));
        match fitting.max_by_key(|(version, _)| **version) {
            Some((_, layout)) => Ok(self.key(layout, key)),
            None => Err(self.wrong_key(key)),
        }
    }

    fn wrong_key(&self, key: &[Bytes]) -> RecordError {
        violation(format!("a key of {} columns does not match table {:?}", key.len(), self.name))
    }
}

impl KnownVersion {
    /// Whether `key` has the right number of parts. Without key columns, any nonempty key does.
    fn accepts_key(&self, key: &[Bytes]) -> bool {
        !key.is_empty() && (self.keys.is_empty() || self.keys.len() == key.len())
    }

    /// Whether `key` is this row's key. A Schema record does not specify the order of the key
    /// columns, so any order is accepted.
    fn is_key_of(&self, key: &[Bytes], row: &pb::Row) -> bool {
        // The usual case is a key in the table's column order.
        if self.keys.iter().zip(key).all(|(index, text)| row.values[*index] == *text) {
            return true;
        }

        // Each key column that was sent must match a different part of the key.
        let mut unmatched: Vec<&Bytes> = key.iter().collect();
        for &index in &self.keys {
            if row.unchanged_columns.contains(&(index as u32)) {
                continue;
            }
            let Some(found) = unmatched.iter().position(|text| **text == row.values[index]) else {
                return false;
            };
            unmatched.swap_remove(found);
        }
        true
    }
}

pub(super) fn key_of(columns: &[Bytes]) -> Key {
    Key::from_columns(columns.iter().map(|column| &column[..]))
}
