//! A local table with its parsed column types. Converts a client's text values to keys and rows.

use super::value::ColumnType;
use super::{LocalError, Reason};
use crate::limits::{
    LOCAL_COLUMNS_MAX, LOCAL_DEFAULTS_BYTES_MAX, LOCAL_KEY_BYTES_MAX, LOCAL_NAME_BYTES_MAX,
    LOCAL_ROW_BYTES_MAX,
};
use crate::record::{Key, LocalColumn, LocalTable, LocalWrite, PackedCells, TableId, pack_row};
use bytes::Bytes;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// One text value per column; `None` is NULL.
pub type Values = Vec<Option<Bytes>>;

type Cells<'a> = SmallVec<[Option<Cow<'a, str>>; 8]>;

/// A local table with its parsed column types.
#[derive(PartialEq, Eq, Debug)]
pub struct LocalLayout {
    pub table: LocalTable,
    types: Vec<ColumnType>,
}

impl LocalLayout {
    /// # Errors
    /// A column has a type that this version does not know.
    pub fn of(table: LocalTable) -> Result<Self, LocalError> {
        let types = table.columns.iter().map(|column| ColumnType::named(&column.type_name));
        Ok(Self { types: types.collect::<Result<_, _>>()?, table })
    }

    /// Validates the columns of a new table, and returns them in the normalized form that the
    /// transaction log stores.
    ///
    /// # Errors
    /// The name or a column is invalid.
    pub fn validate_columns(
        name: &str,
        mut columns: Vec<LocalColumn>,
    ) -> Result<Vec<LocalColumn>, LocalError> {
        let bad = |what: String| Err(Reason::BadRequest.error(what));
        check_name("table", name)?;
        if columns.len() > LOCAL_COLUMNS_MAX {
            return bad(format!(
                "table {name} has {} columns; at most {LOCAL_COLUMNS_MAX} are allowed",
                columns.len()
            ));
        }
        if !columns.iter().any(|column| column.key) {
            return bad(format!("table {name} needs a key: mark at least one column"));
        }
        if columns
            .iter()
            .filter_map(|column| column.default.as_ref())
            .map(String::len)
            .sum::<usize>()
            > LOCAL_DEFAULTS_BYTES_MAX
        {
            return bad(format!(
                "the defaults of table {name} have more than {LOCAL_DEFAULTS_BYTES_MAX} bytes"
            ));
        }
        let mut names = BTreeSet::new();
        for column in &mut columns {
            check_name("column", &column.name)?;
            if !names.insert(column.name.clone()) {
                return bad(format!("table {name} has two columns named {:?}", column.name));
            }
            let column_type = ColumnType::named(&column.type_name)?;
            if column.key && !column_type.has_order() {
                return bad(format!(
                    "column {:?} cannot be part of the key: untorn does not order values of type \
                     {column_type}",
                    column.name
                ));
            }
            (column.type_name, column.not_null) =
                (column_type.to_string(), column.not_null || column.key);
        }
        Ok(columns)
    }

    #[must_use]
    pub fn id(&self) -> TableId {
        self.table.id
    }

    /// # Errors
    /// A value does not fit its column, or the row exceeds a size limit.
    pub fn put(&self, values: &[Option<Bytes>]) -> Result<LocalWrite, LocalError> {
        if values.len() != self.types.len() {
            let (name, columns) = (&self.table.name, self.types.len());
            return Err(Reason::BadRequest.error(format!(
                "{name} has {columns} columns, and the row has {} values",
                values.len()
            )));
        }
        let cells =
            values.iter().enumerate().map(|(index, value)| self.cell(index, value.as_deref()));
        self.write(&cells.collect::<Result<Cells<'_>, _>>()?, false)
    }

    /// # Errors
    /// The values do not match the key's columns.
    pub fn delete(&self, key: &[Bytes]) -> Result<LocalWrite, LocalError> {
        self.write(&self.key_cells(key, true)?, true)
    }

    /// # Errors
    /// The values do not match the key's columns.
    pub fn key(&self, key: &[Bytes]) -> Result<Key, LocalError> {
        self.encode_key(&self.key_cells(key, true)?)
    }

    /// Encodes the leading columns of a key as a bound of a scan.
    ///
    /// # Errors
    /// The values do not match the key's columns.
    pub fn bound(&self, columns: &[Bytes]) -> Result<Key, LocalError> {
        self.encode_key(&self.key_cells(columns, false)?)
    }

    /// Returns the text values of a packed row's key columns.
    #[must_use]
    pub fn key_texts(&self, row: &[u8]) -> Vec<Bytes> {
        let cells =
            self.table.columns.iter().zip(PackedCells::of(row)).filter(|(column, _)| column.key);
        cells.map(|(_, cell)| Bytes::copy_from_slice(cell.unwrap_or_default())).collect()
    }

    fn key_cells<'a>(&self, key: &'a [Bytes], is_complete: bool) -> Result<Cells<'a>, LocalError> {
        let columns = self.table.columns.iter().filter(|column| column.key).count();
        if key.len() > columns || is_complete && key.len() < columns {
            let name = &self.table.name;
            return Err(Reason::BadRequest.error(format!(
                "the key of {name} has {columns} columns, and {} values were given",
                key.len()
            )));
        }
        let mut values = key.iter();
        let cell = |(index, column): (usize, &LocalColumn)| {
            let value = if column.key { values.next() } else { None };
            value.map_or(Ok(None), |value| self.cell(index, Some(value)))
        };
        self.table.columns.iter().enumerate().map(cell).collect()
    }

    fn cell<'a>(
        &self,
        index: usize,
        value: Option<&'a [u8]>,
    ) -> Result<Option<Cow<'a, str>>, LocalError> {
        let (column, table) = (&self.table.columns[index], &self.table.name);
        let Some(value) = value else {
            let refused = || {
                Reason::NullValue.error(format!(
                    "null value in column {:?} of {table} violates not-null constraint",
                    column.name
                ))
            };
            return if column.not_null { Err(refused()) } else { Ok(None) };
        };
        let text = self.types[index].canonical(value, column.key);
        text.map(Some).map_err(|error| {
            error.reason.error(format!("{error}, in column {:?} of {table}", column.name))
        })
    }

    fn encode_key(&self, cells: &Cells<'_>) -> Result<Key, LocalError> {
        let columns = self
            .table
            .columns
            .iter()
            .zip(&self.types)
            .zip(cells)
            .filter(|((column, _), _)| column.key);
        let texts =
            columns.filter_map(|((_, column_type), cell)| Some((column_type, cell.as_deref()?)));
        self.check_size(
            "key",
            texts.clone().map(|(_, text)| text.len()).sum(),
            LOCAL_KEY_BYTES_MAX,
        )?;
        let sorted: SmallVec<[_; 2]> =
            texts.map(|(column_type, text)| column_type.sort_bytes(text)).collect();
        Ok(Key::from_columns(sorted.iter().map(|bytes| &bytes[..])))
    }

    fn write(&self, cells: &Cells<'_>, is_delete: bool) -> Result<LocalWrite, LocalError> {
        let bytes = cells.iter().flatten().map(|text| text.len()).sum();
        let key = self.encode_key(cells)?;
        self.check_size("row", bytes, LOCAL_ROW_BYTES_MAX)?;
        let mut row = Vec::with_capacity(bytes + 8 + 4 * cells.len());
        pack_row(
            self.table.version(),
            cells.iter().map(|cell| cell.as_deref().map(str::as_bytes)),
            &mut row,
        );
        Ok(LocalWrite { table: self.id(), key: key.0[..].into(), row: row[..].into(), is_delete })
    }

    fn check_size(&self, what: &str, bytes: usize, limit: usize) -> Result<(), LocalError> {
        if bytes <= limit {
            return Ok(());
        }
        Err(Reason::TooLarge.error(format!(
            "a {what} of {} has {bytes} bytes, above the limit of {limit}",
            self.table.name
        )))
    }
}

fn check_name(what: &str, name: &str) -> Result<(), LocalError> {
    if (1..=LOCAL_NAME_BYTES_MAX).contains(&name.len()) && !name.contains('\0') {
        return Ok(());
    }
    Err(Reason::BadRequest.error(format!(
        "the name of a {what} must have 1 to {LOCAL_NAME_BYTES_MAX} bytes and no zero byte; one \
         has {}",
        name.len()
    )))
}
