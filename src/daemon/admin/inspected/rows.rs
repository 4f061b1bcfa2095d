//! Scans of the replica, with every row converted to the table's current columns.

use crate::admin::scan::{Scan, ScanAt, ScanError, ScanRow};
use futures::stream::{StreamExt, try_unfold};
use untorn_api::tablet::{KeyRange, TabletError, VersionedRow};
use untorn_applier::Reader;
use untorn_applier::local::{AnyTable, LocalTables};
use untorn_core::coordinator::ReadPoint;
use untorn_core::local::{LocalError, Reason};
use untorn_core::record::{Cell, TableSchema};

/// Returns a table's rows as a stream of pages, each row converted to the current columns.
pub(super) fn rows(reader: Reader, schema: TableSchema, at: ReadPoint) -> Scan {
    let columns = schema.columns.clone();
    let schemas =
        TableVersions { versions: reader.schemas().of(schema.table).to_vec(), newest: schema };
    let scan = reader.scan(schemas.newest.table, at, false);
    let pages = try_unfold((scan, schemas), |(mut scan, schemas)| async move {
        let page = scan.next().await.map_err(|error| match error {
            TabletError::TooOld { .. } => ScanError::NotServed(error.to_string()),
            error => ScanError::Failed(error.to_string()),
        })?;
        let Some(page) = page else { return Ok(None) };
        let rows: Vec<_> = page.into_iter().filter_map(|row| schemas.row(row)).collect();
        Ok(Some((rows, (scan, schemas))))
    });
    Scan { columns, rows: pages.boxed() }
}

/// Returns a local table's rows, in key order.
pub(super) fn local_rows(
    tables: &LocalTables,
    table: AnyTable,
    at: ScanAt,
) -> Result<Scan, ScanError> {
    let failed = |error: LocalError| match error.reason {
        Reason::TimeNotKept | Reason::Expired => ScanError::NotServed(error.message),
        _ => ScanError::Failed(error.message),
    };
    let scan = tables
        .begin(at)
        .and_then(|transaction| transaction.scan(&table, KeyRange::default(), None));
    let columns = table.columns();
    let pages = try_unfold((scan.map_err(failed)?, table), move |(mut scan, table)| async move {
        let Some(page) = scan.next().await.map_err(failed)? else { return Ok(None) };
        let rows = page
            .iter()
            .map(|row| ScanRow { cells: table.values(row.row), time: row.time })
            .collect();
        Ok(Some((rows, (scan, table))))
    });
    Ok(Scan { columns, rows: pages.boxed() })
}

/// A table's schema versions. A stored row has the layout of the version under which it was
/// written.
struct TableVersions {
    versions: Vec<TableSchema>,
    newest: TableSchema,
}

impl TableVersions {
    /// Converts a row to the newest schema. Columns added since it was written are NULL, and
    /// dropped ones are omitted.
    fn row(&self, versioned: VersionedRow) -> Option<ScanRow> {
        let row = versioned.row?;
        let text = |cell: Option<&Cell>| match cell {
            Some(Cell::Text(text)) => Some(text.clone()),
            Some(Cell::Null | Cell::Unchanged) | None => None,
        };
        let written = |schema: &&TableSchema| schema.version == row.schema_version;
        let cells = match self
            .versions
            .iter()
            .find(written)
            .filter(|schema| schema.version != self.newest.version)
        {
            None => {
                (0..self.newest.columns.len()).map(|index| text(row.cells.get(index))).collect()
            }
            Some(schema) => {
                let index_of =
                    |name: &str| schema.columns.iter().position(|column| column.name == name);
                let columns = self.newest.columns.iter();
                columns
                    .map(|column| {
                        text(index_of(&column.name).and_then(|index| row.cells.get(index)))
                    })
                    .collect()
            }
        };
        Some(ScanRow { cells, time: versioned.time })
    }
}
