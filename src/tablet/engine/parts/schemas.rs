//! The shapes of tables that were learned here.

use super::keyspace::{put_one, scan};
use crate::planted::{Bug, planted};
use crate::record::{Cell, Column, Row, TableId, TableSchema};
use crate::tablet::format::{decode, encode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Space, Store, StoreBatch};
use crate::tablet::{Result, TabletError};
use std::collections::BTreeMap;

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

    /// Keeps those that are new here.
    pub(crate) fn learn<S: Store>(&mut self, store: &S, schemas: &[TableSchema]) -> Result {
        for schema in schemas {
            let id = (schema.table, schema.version);
            if self.0.get(&id) != Some(schema) {
                put_one(store, keys::schema(id.0, id.1), encode(schema)?)?;
                self.0.insert(id, schema.clone());
            }
        }
        Ok(())
    }

    pub(crate) fn forget(&mut self, batch: &mut StoreBatch, table: TableId) {
        let versions = self.0.extract_if((table, 0)..=(table, u32::MAX), |_, _| true);
        versions.for_each(|((_, version), _)| batch.delete(Space::Undecided, keys::schema(table, version)));
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &TableSchema> {
        self.0.values()
    }

    /// The shape of a version; without one, the newest.
    pub(crate) fn get(&self, table: TableId, version: Option<u32>) -> Option<&TableSchema> {
        match version {
            Some(version) => self.0.get(&(table, version)),
            None => self.0.range((table, 0)..=(table, u32::MAX)).next_back().map(|(_, schema)| schema),
        }
    }

    /// A table's name, for people.
    pub(crate) fn name(&self, table: TableId) -> String {
        self.get(table, None).map_or_else(|| table.to_string(), |schema| schema.name.clone())
    }

    /// Fills unchanged cells from an earlier row, by the names of columns. What is unchanged there stays so.
    pub(crate) fn fill_cells(&self, table: TableId, row: &mut Row, base: &Row, lacking: MissingColumn) -> Result {
        let columns = |version: u32| self.get(table, Some(version)).map(|schema| &schema.columns);
        let (new, old) = (columns(row.schema_version), columns(base.schema_version));
        let same_shape = row.schema_version == base.schema_version;
        for (place, cell) in row.cells.iter_mut().enumerate() {
            if *cell != Cell::Unchanged {
                continue;
            }
            let from = if same_shape {
                Some(place)
            } else {
                new.and_then(|new| new.get(place))
                    .zip(old)
                    .and_then(|(column, old)| old.iter().position(|other| other.name == column.name))
            };
            let found = from.and_then(|from| base.cells.get(from));
            let in_its_place = || new.zip(old).filter(|(new, old)| is_renamed(new, old, place)).map(|_| place);
            let found = match found {
                Some(found) => found,
                None if lacking == MissingColumn::Copied => {
                    in_its_place().and_then(|place| base.cells.get(place)).unwrap_or(&Cell::Null)
                }
                None => {
                    return Err(TabletError::Refused(format!(
                        "column {place} of a row of table {table} is unchanged since schema version {}, which has no such \
                         column here",
                        base.schema_version
                    ).into()));
                }
            };
            *cell = if planted(Bug::UnchangedIsEmpty) { Cell::Text(Default::default()) } else { found.clone() };
        }
        Ok(())
    }
}

/// Whether the column in this place has another name than before, as far as names and types tell.
fn is_renamed(new: &[Column], old: &[Column], place: usize) -> bool {
    let stays = |old: &Column| new.iter().any(|column| column.name == old.name);
    old.get(place).zip(new.get(place)).is_some_and(|(old, new)| old.type_name == new.type_name && !stays(old))
}

/// What becomes of an unchanged cell whose column the earlier row does not have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MissingColumn {
    /// It cannot be filled.
    Refused,
    /// The column was renamed, or added with values in the rows that stood: the next copy of the table says what it holds. Until then
    /// it has what stood in its place, or is NULL.
    Copied,
}
