//! Reads a server's tables as the replica has them. While a migration is rolled over the servers,
//! some still use a table's or a column's old name, or lack a column that has a default.

use super::error::VerifyError;
use super::window::ComparedServers;
use async_trait::async_trait;
use untorn_api::source::{CopyReader, Source, SourceError};
use untorn_core::coordinator::{Bindings, BoundTables, Coordinator, TableNames};
use untorn_core::record::{Cell, Key, Row, SourceTabletId, TableSchema};

impl ComparedServers {
    async fn bindings(
        &self,
        source: &dyn Source,
    ) -> Result<(BoundTables, TableNames, Option<SourceTabletId>), VerifyError> {
        let name = source.name().to_owned();
        let query = move |coordinator: &Coordinator, _| {
            let state = coordinator.state();
            let stream = state.stream_named(&name);
            let names = stream.map(|record| state.bound.names_at(record.stream));
            (state.bound.clone(), names.unwrap_or_default(), stream.map(|record| record.stream))
        };
        self.inspector.query(query).await.map_err(|error| VerifyError::NotReady(error.to_string()))
    }

    /// Returns the replica's names for the tables that a server publishes.
    pub(super) async fn tables_of(&self, source: &dyn Source) -> Result<Vec<String>, VerifyError> {
        let tables = source.published_tables().await?.ok_or(VerifyError::NotReadable)?;
        let (_, names, _) = self.bindings(source).await?;
        Ok(tables.iter().map(|table| names.in_log(table).to_owned()).collect())
    }

    /// Reads what a server has of the replica's table of this name: all rows, or those with these keys.
    pub(super) async fn rows_of(
        &self,
        source: &dyn Source,
        table: &str,
        keys: Option<&[Key]>,
    ) -> Result<Option<Box<dyn CopyReader>>, VerifyError> {
        let (bound, names, stream) = self.bindings(source).await?;
        let Some(rows) = source.rows(names.at_source(table), keys).await? else { return Ok(None) };
        let Some(bindings) = bound.get(table) else { return Ok(Some(rows)) };
        // These rows use each name in its newest meaning.
        let current = Bindings { reused: Vec::new(), ..bindings.clone() };
        let mut schema = rows.schema().clone();
        if let Some(stream) = stream {
            current.rename_lagging(stream, &mut schema.columns);
        }
        let missing = current.missing_from(&schema);
        let fills = missing.map(|(_, fill)| Cell::Text(fill.value.clone().into())).collect();
        Ok(Some(Box::new(BoundRows { schema: current.bind(&schema), fills, rows })))
    }
}

struct BoundRows {
    rows: Box<dyn CopyReader>,
    schema: TableSchema,
    /// The cells that every row lacks.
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

    async fn next(&mut self) -> Result<Option<(Vec<(Key, Row)>, usize)>, SourceError> {
        let mut page = self.rows.next().await?;
        for (_, row) in page.iter_mut().flat_map(|(rows, _)| rows) {
            row.cells.extend_from_slice(&self.fills);
        }
        Ok(page)
    }
}
