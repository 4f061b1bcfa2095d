//! Reads a source server's tables with the names and columns that they have on the replica.
//!
//! The servers run a migration at different times. Meanwhile, some still use a table's or a
//! column's old name, or lack a new column that has a default. A table's *mappings* in the
//! transaction log record those names and defaults (rule "column IDs"). Verification applies them
//! to the rows that it reads, so that an unfinished migration is not reported as a difference.

use super::error::VerifyError;
use super::window::ComparedServers;
use async_trait::async_trait;
use untorn_api::presentation::SourcePresentation;
use untorn_api::source::{CopyReader, Source, SourceError};
use untorn_core::coordinator::{Mappings, TableNames};
use untorn_core::record::{Cell, Key, Row, SourceTabletId, TableSchema};

/// How one server's tables and columns correspond to those of the replica.
struct ServerMappings {
    /// The mappings of each table, by the table's name on the replica.
    bound: Mappings,
    /// Translates table names between this server and the transaction log.
    names: TableNames,
    /// The server's stream, if the transaction log knows it.
    stream: Option<SourceTabletId>,
}

impl ComparedServers {
    async fn mappings(&self, source: &dyn Source) -> Result<ServerMappings, VerifyError> {
        let name = source.name().to_owned();
        self.query(move |coordinator| {
            let state = coordinator.state();
            let stream = state.stream_named(&name).map(|record| record.stream);
            let names =
                stream.map(|stream| state.tables.mappings.names_at(stream)).unwrap_or_default();
            ServerMappings { bound: state.tables.mappings.clone(), names, stream }
        })
        .await
    }

    /// Returns the replica's names for the tables that a server publishes.
    pub(super) async fn tables_of(&self, source: &dyn Source) -> Result<Vec<String>, VerifyError> {
        let tables = source.published_tables().await?.ok_or(VerifyError::NotReadable)?;
        let names = self.mappings(source).await?.names;
        Ok(tables.iter().map(|table| names.in_log(table).to_owned()).collect())
    }

    /// Starts to read one server's rows of a table: all rows, or only those with the given keys.
    /// `table` is the name on the replica. Returns `None` if the server does not publish it.
    pub(super) async fn rows_of(
        &self,
        source: &dyn Source,
        table: &str,
        keys: Option<&[Key]>,
        generated: &[String],
    ) -> Result<Option<Box<dyn CopyReader>>, VerifyError> {
        let ServerMappings { bound, names, stream } = self.mappings(source).await?;
        let Some(rows) = source.rows(names.at_source(table), keys, generated).await? else {
            return Ok(None);
        };
        let Some((mapping, stream)) = bound.get(table).zip(stream) else { return Ok(Some(rows)) };
        let schema = mapping.bind_current(stream, rows.schema());
        let missing = schema.columns.iter().skip(rows.schema().columns.len());
        let fills = missing.filter_map(|column| mapping.fill_of(&column.name));
        let fills = fills.map(|fill| Cell::Text(fill.value.clone().into())).collect();
        Ok(Some(Box::new(BoundRows { schema, fills, rows })))
    }
}

/// A server's rows, extended by the columns that the server does not have yet.
struct BoundRows {
    rows: Box<dyn CopyReader>,
    schema: TableSchema,
    /// The values of those columns, which are the same in every row.
    fills: Vec<Cell>,
}

#[async_trait]
impl CopyReader for BoundRows {
    fn schema(&self) -> &TableSchema {
        &self.schema
    }

    fn estimate(&self) -> Option<u64> {
        self.rows.estimate()
    }

    fn presentation(&self) -> SourcePresentation {
        self.rows.presentation()
    }

    async fn next(&mut self) -> Result<Option<(Vec<(Key, Row)>, usize)>, SourceError> {
        let mut page = self.rows.next().await?;
        if let Some((rows, _)) = &mut page {
            for (_, row) in rows {
                row.cells.extend_from_slice(&self.fills);
            }
        }
        Ok(page)
    }
}
