//! A published table's rows as they are now, for whoever compares them with the replica's.

use super::source::PostgresSource;
use crate::coordinator::Spoken;
use crate::postgres::Failure;
use crate::postgres::{Sql, one_of, quote, settings};
use crate::problem::Kind;
use crate::record::{Column, Key, TableId, TableSchema};
use crate::source::postgres::tables::copy::TableReader;
use crate::source::postgres::tables::relation::{self, PublishedRelation};
use crate::source::{Catalog, CopyReader, SourceError};
use async_trait::async_trait;
use std::sync::Arc;

/// Gives shapes without the log: rows that are only looked at change nothing there.
struct UnloggedCatalog;

#[async_trait]
impl Catalog for UnloggedCatalog {
    async fn table(&self, name: &str, columns: Vec<Column>, _: Option<Spoken>) -> Result<TableSchema, SourceError> {
        Ok(TableSchema { table: TableId::default(), name: name.to_owned(), version: 0, columns })
    }
}

/// A key's columns as they are compared with a replica's texts. A label or a name that is not there any more is no value of its type,
/// and would be an error: there the texts are compared.
async fn comparable(sql: &mut Sql, table: u32, columns: &[&str]) -> Result<Vec<String>, Failure> {
    let question = "SELECT a.attname::text FROM pg_catalog.pg_attribute a
         JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
         JOIN pg_catalog.pg_type b ON b.oid = CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.oid END
         WHERE a.attrelid = $1 AND a.attnum > 0
           AND (b.oid >= 16384 AND (b.typtype <> 'b' OR b.typcategory = 'A') OR b.typname ~ '^_?reg' AND b.oid < 16384)";
    let rows = sql.query(question, &[&table]).await?;
    let in_words: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    let column = |name: &&str| quote(name) + if in_words.contains(name) { "::pg_catalog.text" } else { "" };
    Ok(columns.iter().map(column).collect())
}

impl PostgresSource {
    /// The names, at the replica, of the tables that are replicated.
    pub(super) async fn published_names(&self) -> Result<Vec<String>, SourceError> {
        let publication = self.options.publication.clone();
        let tables = self.ask(async |sql| relation::published(sql, &publication).await).await?;
        Ok(tables.iter().filter_map(|table| self.name_of(table)).collect())
    }

    /// The replicated tables as the replica is to have them.
    pub(super) async fn shapes(&self, sql: &mut Sql) -> Result<Vec<TableSchema>, SourceError> {
        let label = self.target.label();
        let catalog = self.renaming(Arc::new(UnloggedCatalog));
        let tables = relation::published(sql, &self.options.publication).await.map_err(|failure| failure.at(&label))?;
        let mut shapes = Vec::new();
        for table in tables {
            if self.name_of(&table).is_some() {
                shapes.push(table.relation.shape(sql, &label, catalog.as_ref(), None).await?.schema);
            }
        }
        Ok(shapes)
    }

    fn name_of(&self, table: &PublishedRelation) -> Option<String> {
        self.options.tables.name_of(&table.relation.namespace, &table.relation.name)
    }

    /// A table's rows in one statement, which sees one moment; with keys, only the rows of these.
    pub(super) async fn table_rows(
        &self,
        table: &str,
        keys: Option<&[Key]>,
    ) -> Result<Option<Box<dyn CopyReader>>, SourceError> {
        let at = |failure: Failure| failure.at(&self.target.label());
        let mut sql = self.target.session().await?;
        let tables = relation::published(&mut sql, &self.options.publication).await.map_err(at)?;
        let Some(mut found) = tables.into_iter().find(|published| self.name_of(published).as_deref() == Some(table))
        else {
            return Ok(None);
        };
        if let Some(keys) = keys {
            let columns = found.relation.columns.iter().filter(|column| column.key);
            let columns: Vec<&str> = columns.map(|column| &column.name[..]).collect();
            settings::compare(&mut sql, &found.relation.quoted(), &columns).await.map_err(at)?;
            let only = one_of(&comparable(&mut sql, found.relation.id, &columns).await.map_err(at)?, keys);
            found.filter = Some(found.filter.map_or(only.clone(), |filter| format!("({filter}) AND {only}")));
        }
        let catalog = self.renaming(Arc::new(UnloggedCatalog));
        Ok(Some(Box::new(TableReader::begin(self.target.clone(), sql, found, catalog.as_ref()).await?)))
    }

    /// The number of the oldest transaction that is open in the cluster, prepared ones among them, and of the next one.
    pub(super) async fn open_numbers(&self) -> Result<(u64, u64), SourceError> {
        let question = "SELECT pg_catalog.pg_snapshot_xmin(s)::text || ' ' || pg_catalog.pg_snapshot_xmax(s)::text
             FROM pg_catalog.pg_current_snapshot() s";
        let text = self.ask(async |sql| sql.text(question).await).await?.unwrap_or_default();
        let numbers = text.split_once(' ').and_then(|(oldest, next)| oldest.parse().ok().zip(next.parse().ok()));
        numbers.ok_or_else(|| {
            SourceError::Stop(self.target.label().problem(Kind::SourceError, format!("{text:?} is no snapshot")))
        })
    }
}
