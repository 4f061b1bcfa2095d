//! Rows of the replica in the shape of a table's newest columns.

use crate::admin::scan::{Scan, ScanAt, ScanError, ScanRow};
use crate::applier::Reader;
use crate::applier::local::{AnyTable, LocalTables};
use crate::coordinator::ReadPoint;
use crate::local::{LocalError, Reason};
use crate::record::{Cell, TableSchema};
use crate::tablet::{KeyRange, TabletError, VersionedRow};
use futures::stream::{StreamExt, try_unfold};

/// A table's rows as a stream of pages, each row in the shape of the newest columns.
pub(super) fn rows(reader: Reader, schema: TableSchema, at: ReadPoint) -> Scan {
    let columns = schema.columns.clone();
    let shapes = Shapes { versions: reader.schemas().of(schema.table).to_vec(), newest: schema };
    let scan = reader.scan(shapes.newest.table, at, false);
    let pages = try_unfold((scan, shapes), |(mut scan, shapes)| async move {
        let page = scan.next().await.map_err(|error| match error {
            TabletError::TooOld { .. } => ScanError::NotServed(error.to_string()),
            error => ScanError::Failed(error.to_string()),
        })?;
        let Some(page) = page else { return Ok(None) };
        let rows: Vec<_> = page.into_iter().filter_map(|row| shapes.row(row)).collect();
        Ok(Some((rows, (scan, shapes))))
    });
    Scan { columns, rows: pages.boxed() }
}

/// Those of a table of one's own, in key order.
pub(super) fn local_rows(tables: &LocalTables, table: AnyTable, at: ScanAt) -> Result<Scan, ScanError> {
    let failed = |error: LocalError| match error.reason {
        Reason::TimeNotKept | Reason::Expired => ScanError::NotServed(error.message),
        _ => ScanError::Failed(error.message),
    };
    let scan = tables.begin(at).and_then(|transaction| transaction.scan(&table, KeyRange::default(), None));
    let columns = table.columns();
    let pages = try_unfold((scan.map_err(failed)?, table), move |(mut scan, table)| async move {
        let Some(page) = scan.next().await.map_err(failed)? else { return Ok(None) };
        let rows = page.iter().map(|row| ScanRow { cells: table.values(row.row), time: row.time }).collect();
        Ok(Some((rows, (scan, table))))
    });
    Ok(Scan { columns, rows: pages.boxed() })
}

/// A table's shapes: rows follow the one under which they were written.
struct Shapes {
    versions: Vec<TableSchema>,
    newest: TableSchema,
}

impl Shapes {
    /// A row in the newest shape: a column that it was written without is NULL, one that is gone is left out.
    fn row(&self, versioned: VersionedRow) -> Option<ScanRow> {
        let row = versioned.row?;
        let text = |cell: Option<&Cell>| match cell {
            Some(Cell::Text(text)) => Some(text.clone()),
            Some(Cell::Null | Cell::Unchanged) | None => None,
        };
        let written = |shape: &&TableSchema| shape.version == row.schema_version;
        let cells = match self.versions.iter().find(written).filter(|shape| shape.version != self.newest.version) {
            None => (0..self.newest.columns.len()).map(|place| text(row.cells.get(place))).collect(),
            Some(shape) => {
                let place = |name: &str| shape.columns.iter().position(|column| column.name == name);
                let columns = self.newest.columns.iter();
                columns.map(|column| text(place(&column.name).and_then(|place| row.cells.get(place)))).collect()
            }
        };
        Some(ScanRow { cells, time: versioned.time })
    }
}
