//! The table schemas that the tablet has received.

use super::keyspace::{put_one, scan};
use crate::format::{decode, encode};
use crate::keys::{self, KeyKind};
use crate::store::{Space, Store, StoreBatch};
use std::collections::BTreeMap;
use untorn_api::tablet::{Result, TabletError};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{Cell, Column, Row, TableId, TableSchema};

#[derive(Default)]
pub(crate) struct Schemas(BTreeMap<(TableId, u32), TableSchema>);

impl Schemas {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut schemas = BTreeMap::new();
        for entry in scan(store, KeyKind::Schema) {
            let schema: TableSchema = decode("a schema", entry?.1.as_ref())?;
            schemas.insert((schema.table, schema.version), schema);
        }
        Ok(Self(schemas))
    }

    /// Stores the schemas that are new or have changed. A replicated table keeps the name under
    /// which it first arrived, because a rename takes effect only at its position in the log.
    pub(crate) fn register<S: Store>(&mut self, store: &S, schemas: &[TableSchema]) -> Result {
        for schema in schemas {
            let id = (schema.table, schema.version);
            let known = self.get(schema.table, None).filter(|_| !schema.table.is_local());
            let name = known.map_or(&schema.name, |known| &known.name);
            let is_stored =
                |stored: &TableSchema| stored.name == *name && stored.columns == schema.columns;
            if !self.0.get(&id).is_some_and(is_stored) {
                let schema = TableSchema { name: name.clone(), ..schema.clone() };
                put_one(store, keys::schema(id.0, id.1), encode(&schema)?)?;
                self.0.insert(id, schema);
            }
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, batch: &mut StoreBatch, table: TableId) {
        let versions = self.0.extract_if((table, 0)..=(table, u32::MAX), |_, _| true);
        versions.for_each(|((_, version), _)| {
            batch.delete(Space::Undecided, keys::schema(table, version))
        });
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &TableSchema> {
        self.0.values()
    }

    /// Returns the schema with this version, or the newest one if `version` is `None`.
    pub(crate) fn get(&self, table: TableId, version: Option<u32>) -> Option<&TableSchema> {
        match version {
            Some(version) => self.0.get(&(table, version)),
            None => {
                self.0.range((table, 0)..=(table, u32::MAX)).next_back().map(|(_, schema)| schema)
            }
        }
    }

    /// Returns a table's human-readable name.
    pub(crate) fn name(&self, table: TableId) -> String {
        self.get(table, None).map_or_else(|| table.to_string(), |schema| schema.name.clone())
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
            let from = if same_schema {
                Some(index)
            } else {
                new.and_then(|new| new.get(index)).zip(old).and_then(|(column, old)| {
                    old.iter().position(|other| other.name == column.name)
                })
            };
            let found = from.and_then(|from| base.cells.get(from));
            let renamed_index =
                || new.zip(old).filter(|(new, old)| is_renamed(new, old, index)).map(|_| index);
            let found =
                match found {
                    Some(found) => found,
                    None if on_missing == MissingColumn::AwaitCopy => renamed_index()
                        .and_then(|index| base.cells.get(index))
                        .unwrap_or(&Cell::Null),
                    None => {
                        return Err(TabletError::Refused(format!(
                        "column {index} of a row of table {table} is unchanged since schema \
                         version {}, which has no such column on this tablet",
                        base.schema_version
                    ).into()));
                    }
                };
            *cell = found.clone();
            if planted(Bug::UnchangedIsEmpty) {
                *cell = Cell::Text(Default::default());
            }
        }
        Ok(())
    }
}

/// Whether the column at this index was renamed, judging by names and types.
fn is_renamed(new: &[Column], old: &[Column], index: usize) -> bool {
    let stays = |old: &Column| new.iter().any(|column| column.name == old.name);
    old.get(index)
        .zip(new.get(index))
        .is_some_and(|(old, new)| old.type_name == new.type_name && !stays(old))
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
