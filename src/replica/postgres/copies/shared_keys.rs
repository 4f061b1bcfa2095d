//! Writes those rows of a copy whose keys other source servers have too. They become versions of
//! these keys ([`crate::statements::shared_keys`]), and the other rows are written in bulk as
//! usual.
//!
//! For a copy that was loaded for a comparison, this takes two steps. `set_aside` removes those
//! rows from the loaded table before the bulk statement runs, and `write_set_aside` writes them
//! afterward.

use super::direct::scan;
use super::reconcile::COPY;
use crate::error::{ReplicaError, StatementError};
use crate::limits::SHARED_ROWS_AT_ONCE;
use crate::rows::changes::ColumnarRows;
use crate::rows::coalesce::{CellRef, Origin};
use crate::rows::versions::{Action, Value};
use crate::sessions::session::ReplicaSession;
use crate::statements::change::too_long;
use crate::statements::shared_keys::output;
use crate::tables::info::TableInfo;
use std::sync::Arc;
use untorn_core::record::{Cell, Row, SourceTabletId};
use untorn_pg_client::Failure;

/// The rows that were taken out of [`COPY`]. Exists only within the transaction.
const SET_ASIDE: &str = "untorn.copied_versions";

/// SQL expressions that select rows of [`COPY`], whose alias is `c`, and say where they come from.
pub(super) struct Selection {
    /// The USING and WHERE clauses of the DELETE that removes the rows.
    pub(super) rows: String,
    /// The expression for a row's stream ID.
    pub(super) stream: String,
    /// The expression for whether the row counts as an insert, rather than an update of the
    /// stream's existing version.
    pub(super) is_inserted: String,
}

/// Returns the SQL for a text array of these expressions' values.
pub(super) fn texts(values: impl Iterator<Item = String>) -> String {
    format!("ARRAY[{}]", Vec::from_iter(values.map(|value| output(&value))).join(", "))
}

/// Converts copied rows to a stream's inserts.
fn as_inserts<'a>(
    info: &Arc<TableInfo>,
    stream: SourceTabletId,
    rows: impl Iterator<Item = &'a Row>,
) -> Result<ColumnarRows, StatementError> {
    let cell = |cell: &'a Cell| match cell {
        Cell::Text(text) => CellRef::Text(text),
        Cell::Null | Cell::Unchanged => CellRef::Null,
    };
    let origin = Some(Origin::insert_by(stream));
    let rows = rows.map(|row| (row.cells.iter().map(cell).collect(), origin));
    ColumnarRows::from_cells(info, rows).ok_or_else(too_long)
}

impl ReplicaSession {
    /// Writes copied rows whose keys the table already has.
    pub(super) async fn add_versions<'a>(
        &mut self,
        info: &Arc<TableInfo>,
        stream: SourceTabletId,
        rows: impl Iterator<Item = &'a Row>,
    ) -> Result<(), StatementError> {
        self.write_versions(Action::Put, as_inserts(info, stream, rows)?).await
    }

    /// Takes rows out of [`COPY`], for [`Self::write_set_aside`].
    pub(super) async fn set_aside(
        &mut self,
        info: &TableInfo,
        Selection { rows, stream, is_inserted }: Selection,
    ) -> Result<(), Failure> {
        let texts = texts(info.columns.iter().map(|column| format!("c.{}", column.name)));
        let create = format!(
            "CREATE UNLOGGED TABLE {SET_ASIDE} AS WITH taken AS (
                 DELETE FROM {COPY} AS c {rows}
                 RETURNING {stream}::int8 AS stream, {is_inserted} AS is_inserted, {texts} AS texts)
             SELECT * FROM taken"
        );
        scan(&mut self.sql, &create).await
    }

    /// Writes the rows that were set aside as versions of their keys, and drops their table.
    pub(super) async fn write_set_aside(
        &mut self,
        info: &Arc<TableInfo>,
    ) -> Result<(), ReplicaError> {
        self.write_queried(info, Action::Put, &format!("SELECT * FROM {SET_ASIDE}")).await?;
        self.sql.text(&format!("DROP TABLE {SET_ASIDE}")).await?;
        Ok(())
    }

    /// Applies the writes that a query returns as `stream`, `is_inserted` and the `texts` of all
    /// columns.
    pub(super) async fn write_queried(
        &mut self,
        info: &Arc<TableInfo>,
        action: Action,
        query: &str,
    ) -> Result<(), ReplicaError> {
        scan(&mut self.sql, &format!("DECLARE versions NO SCROLL CURSOR FOR {query}")).await?;
        loop {
            let page =
                self.sql.query(&format!("FETCH {SHARED_ROWS_AT_ONCE} FROM versions"), &[]).await?;
            if page.is_empty() {
                self.sql.text("CLOSE versions").await?;
                return Ok(());
            }
            let texts: Vec<Vec<Value>> = page.iter().map(|row| row.get("texts")).collect();
            let rows = page.iter().zip(&texts).map(|(row, texts)| {
                let stream = u32::try_from(row.get::<_, i64>("stream")).unwrap_or_default();
                let origin = Origin {
                    stream: SourceTabletId(stream),
                    is_inserted: row.get("is_inserted"),
                    ..Origin::default()
                };
                (CellRef::of_texts(texts), Some(origin))
            });
            let rows = ColumnarRows::from_cells(info, rows).ok_or_else(too_long)?;
            self.write_versions(action, rows).await?;
        }
    }
}
