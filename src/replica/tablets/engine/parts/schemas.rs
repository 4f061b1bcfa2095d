//! The table schemas that the tablet has received.
//!
//! A stored row names only its schema's version. The tablet needs the columns to describe rows in
//! its WAL, and to fill a row's unchanged cells from a row of another version.

use super::keyspace::{put_one, scan};
use crate::format::{decode, encode};
use crate::keys::{self, KeyKind};
use crate::store::{Space, Store, StoreBatch};
use std::collections::BTreeMap;
use untorn_api::tablet::{Result, TabletError};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{Cell, Column, Row, TableId, TableSchema};

#[derive(Default)]
pub(crate) struct Schemas {
    by_version: BTreeMap<(TableId, u32), TableSchema>,
}

impl Schemas {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut schemas = BTreeMap::new();
        for entry in scan(store, KeyKind::Schema) {
            let (_, value) = entry?;
            let schema: TableSchema = decode("a schema", value.as_ref())?;
            schemas.insert((schema.table, schema.version), schema);
        }
        Ok(Self { by_version: schemas })
    }

    /// Stores the schemas that are new or have changed. A replicated table keeps the name under
    /// which it first arrived, because a rename takes effect only at its position in the log.
    pub(crate) fn register<S: Store>(&mut self, store: &S, schemas: &[TableSchema]) -> Result {
        for schema in schemas {
            let id = (schema.table, schema.version);
            let name = match self.get(schema.table, None) {
                Some(known) if !schema.table.is_local() => &known.name,
                _ => &schema.name,
            };
            let is_stored =
                |stored: &TableSchema| stored.name == *name && stored.columns == schema.columns;
            if !self.by_version.get(&id).is_some_and(is_stored) {
                let schema = TableSchema { name: name.clone(), ..schema.clone() };
                put_one(store, keys::schema(schema.table, schema.version), encode(&schema)?)?;
                self.by_version.insert(id, schema);
            }
        }
        Ok(())
    }

    /// Deletes all schema versions of a table.
    pub(crate) fn remove(&mut self, batch: &mut StoreBatch, table: TableId) {
        let versions = self.by_version.extract_if((table, 0)..=(table, u32::MAX), |_, _| true);
        for ((_, version), _) in versions {
            batch.delete(Space::Undecided, keys::schema(table, version));
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &TableSchema> {
        self.by_version.values()
    }

    /// Returns the schema with this version, or the newest one if `version` is `None`.
    pub(crate) fn get(&self, table: TableId, version: Option<u32>) -> Option<&TableSchema> {
        match version {
            Some(version) => self.by_version.get(&(table, version)),
            None => self
                .by_version
                .range((table, 0)..=(table, u32::MAX))
                .next_back()
                .map(|(_, schema)| schema),
        }
    }

    /// Returns a table's human-readable name.
    pub(crate) fn name(&self, table: TableId) -> String {
        self.get(table, None).map_or_else(|| table.to_string(), |schema| schema.name.clone())
    }

    /// Whether two rows agree in the columns that both have.
    pub(crate) fn are_equal(&self, table: TableId, one: &Row, other: &Row) -> bool {
        let schema_of = |row: &Row| self.get(table, Some(row.schema_version));
        let (Some(schema), Some(other_schema)) = (schema_of(one), schema_of(other)) else {
            return one.cells == other.cells;
        };
        for (column, cell) in schema.columns.iter().zip(&one.cells) {
            let index = other_schema.columns.iter().position(|it| it.name == column.name);
            if index.and_then(|index| other.cells.get(index)).is_some_and(|other| other != cell) {
                return false;
            }
        }
        true
    }

    /// Fills unchanged cells from an earlier row, matching columns by name. Cells that are
    /// unchanged in that row too stay unchanged.
    pub(crate) fn fill_cells(
        &self,
        table: TableId,
        row: &mut Row,
        base: &Row,
        on_missing: MissingColumn,
    ) -> Result {
        let columns = |version: u32| self.get(table, Some(version)).map(|schema| &schema.columns);
        let new = columns(row.schema_version);
        let old = columns(base.schema_version);
        let same_schema = row.schema_version == base.schema_version;
        for (index, cell) in row.cells.iter_mut().enumerate() {
            if *cell != Cell::Unchanged {
                continue;
            }

            // Columns may have been added or dropped between two versions, which shifts indexes.
            let old_index = if same_schema {
                Some(index)
            } else {
                new.zip(old).and_then(|(new, old)| index_by_name(new, old, index))
            };
            let found = match old_index.and_then(|old_index| base.cells.get(old_index)) {
                Some(found) => found,
                None if on_missing == MissingColumn::Reject => {
                    return Err(missing_column(table, index, base.schema_version));
                }
                // The remaining cases supply a temporary value, which the next copy replaces.
                None if new.zip(old).is_some_and(|(new, old)| is_renamed(new, old, index)) => {
                    base.cells.get(index).unwrap_or(&Cell::Null)
                }
                None => &Cell::Null,
            };
            *cell = found.clone();
            if planted(Bug::UnchangedIsEmpty) {
                *cell = Cell::Text(Default::default());
            }
        }
        Ok(())
    }
}

fn missing_column(table: TableId, index: usize, version: u32) -> TabletError {
    let message = format!(
        "column {index} of a row of table {table} is unchanged since schema version {version}, \
         which has no such column on this tablet"
    );
    TabletError::Refused(message.into())
}

/// Returns the index of the old column that has the same name as the new one at this index.
fn index_by_name(new: &[Column], old: &[Column], index: usize) -> Option<usize> {
    let name = &new.get(index)?.name;
    old.iter().position(|column| column.name == *name)
}

/// Whether the column at this index was renamed, judging by names and types.
fn is_renamed(new: &[Column], old: &[Column], index: usize) -> bool {
    let Some(old_column) = old.get(index) else { return false };
    let Some(new_column) = new.get(index) else { return false };
    let old_name_remains = new.iter().any(|column| column.name == old_column.name);
    old_column.type_name == new_column.type_name && !old_name_remains
}

/// How to handle an unchanged cell whose column the earlier row lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MissingColumn {
    /// Fail, because the cell cannot be filled.
    Reject,
    /// The column was renamed, or added with values for the existing rows, and the table's next
    /// copy will supply its value. Until then, use the value at the same index if the column was
    /// renamed, and NULL otherwise.
    AwaitCopy,
}
