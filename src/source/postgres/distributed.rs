//! What comes before a copy or a stream of a Citus node.

use super::server::citus;
use super::source::{PostgresSource, SourceOptions};
use super::stream::citus::CitusStream;
use super::tables::relation::PublishedRelation;
use crate::postgres::Sql;
use crate::problem::Kind;
use crate::source::{Catalog, SourceError};

impl PostgresSource {
    /// The distributed tables that are replicated.
    ///
    /// # Errors
    /// The first reason why they cannot be.
    pub(super) async fn distributed_tables(&self, sql: &mut Sql) -> Result<Vec<PublishedRelation>, SourceError> {
        let SourceOptions { publication, tables: rules, gids, .. } = &self.options;
        let at = |failure| self.at(&failure);
        let tables = citus::replicated(sql, publication, rules).await.map_err(at)?;
        let faults = citus::faults(sql, publication, gids, &tables).await.map_err(at)?;
        let Some((cause, fix)) = faults.first() else { return Ok(tables) };
        Err(SourceError::Stop(self.target.label().problem(Kind::SourceError, cause).with_sql(fix)))
    }

    /// Asks where the shards are, and tells the log, which hides the tables that were copied under another placement.
    pub(super) async fn open_citus(&self, sql: &mut Sql, catalog: &dyn Catalog) -> Result<CitusStream, SourceError> {
        let stream = CitusStream::ask(sql).await.map_err(|failure| self.at(&failure))?;
        for table in self.distributed_tables(sql).await? {
            let spoken = table.distributed.map(|table| table.identity);
            table.relation.shape(sql, &self.target.label(), catalog, spoken).await?;
        }
        Ok(stream)
    }
}
