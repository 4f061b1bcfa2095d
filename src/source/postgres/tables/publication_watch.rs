//! Polls a publication. Describing its tables queries much of the catalog, which takes a quarter of
//! a second with thousands of tables. So a query that takes a tenth of that time first checks
//! whether the catalog has changed, and even that is skipped if the server has written no WAL
//! since.

use super::column_watch::ColumnWatch;
use super::hazards::Hazards;
use super::new_tables::NewTables;
use super::relation::{self, PublishedRelation};
use super::rules::TableRules;
use super::{definitions, old_values, shards, type_parts};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Mutex;
use untorn_core::coordinator::{NAMES, NOW, PublishedTable, Scope};
use untorn_core::definition::TableDefinition;
use untorn_pg_client::catalog_version::{CATALOG, WAL};
use untorn_pg_client::{Failure, Sql};

/// The replicated tables of a publication.
#[derive(Clone)]
pub struct Publication {
    /// For the transaction log.
    pub tables: Arc<[PublishedTable]>,
    /// For the comparison with the replica.
    pub definitions: Arc<[TableDefinition]>,
}

/// Why there is no [`Publication`].
#[derive(Clone)]
pub enum PublicationError {
    /// It does not exist, or was replaced while it was read.
    Missing,
    /// Two tables would have the same name on the replica.
    NameClash(String),
}

/// Caches the publication while the catalog is unchanged.
#[derive(Default)]
pub struct PublicationWatch {
    last: Mutex<Option<CachedPublication>>,
    pub columns: ColumnWatch,
    pub new_tables: NewTables,
    /// As of the last reading.
    pub hazards: parking_lot::Mutex<Hazards>,
}

struct CachedPublication {
    wal: Option<String>,
    catalog: Option<String>,
    /// The names of the objects that the tables' values may refer to, which `catalog` does not
    /// cover.
    names: BTreeSet<String>,
    /// Transactions before this XID may still write values in their text form from before the
    /// catalog change. Once they have ended, the tables' scopes record that.
    open_below: Option<u64>,
    /// The tables' OIDs, until they are known to belong to `catalog`. One that was created after that was
    /// read leaves no trace in it once it is dropped.
    unconfirmed: Vec<u32>,
    result: Result<Publication, PublicationError>,
}

impl CachedPublication {
    /// Whether reading the publication again would give the same result.
    async fn is_current(&mut self, sql: &mut Sql, catalog: Option<&str>) -> Result<bool, Failure> {
        if self.catalog.as_deref() != catalog {
            return Ok(false);
        }
        if !self.unconfirmed.is_empty() {
            let dropped = "SELECT pg_catalog.unnest($1::oid[]) EXCEPT SELECT oid FROM pg_catalog.pg_class LIMIT 1";
            if !sql.query(dropped, &[&self.unconfirmed]).await?.is_empty() {
                return Ok(false);
            }
            self.unconfirmed.clear();
        }
        if let Some(open_below) = self.open_below {
            let oldest =
                "SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text";
            let oldest = sql.text(oldest).await?.and_then(|text| text.parse::<u64>().ok());
            if oldest.is_none_or(|oldest| oldest >= open_below) {
                return Ok(false);
            }
        }
        type_parts::are_current(sql, &self.names).await
    }
}

impl PublicationWatch {
    /// Returns the publication, from the cache if it is current.
    pub async fn read(
        &self,
        sql: &mut Sql,
        role: &str,
        publication: &str,
        rules: &TableRules,
    ) -> Result<Result<Publication, PublicationError>, Failure> {
        let mut last = self.last.lock().await;
        // Read before the tables, so that the next call detects a concurrent change.
        let wal = sql.text(WAL).await?;
        if let Some(found) = last.as_ref().filter(|found| found.wal == wal) {
            return Ok(found.result.clone());
        }
        let placements = shards::placement_fingerprint(sql).await?;
        let catalog = sql.text(CATALOG).await?.map(|catalog| catalog + &placements);
        if let Some(found) = last.as_mut()
            && found.is_current(sql, catalog.as_deref()).await?
        {
            found.wal = wal;
            return Ok(found.result.clone());
        }
        let has_changed = last.take().is_none_or(|found| found.catalog != catalog);
        let before = relation::publication_id(sql, publication).await?;
        // Otherwise a migration between two of the queries could look like one that needs a copy,
        // or hide one that does.
        sql.text("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
        let mut tables = relation::published(sql, publication).await?;
        let details = old_values::load(sql, &tables).await?;
        sql.text("COMMIT").await?;
        // A dropped publication, which may be about to be recreated, says nothing about its tables.
        // Treating them all as unpublished would remove their rows for readers.
        if before.is_none() || before != relation::publication_id(sql, publication).await? {
            return Ok(Err(PublicationError::Missing));
        }
        let hazards = Hazards::read(sql, role, publication).await?;
        *self.hazards.lock() = hazards;
        self.new_tables.update(sql, publication, &tables).await?;
        let parts = || tables.iter().flat_map(|table| Scope::parse(&table.scope).types.split(','));
        let names = parts().filter(|part| part.starts_with(NAMES)).map(str::to_owned).collect();
        let next = |part: &str| part.strip_prefix(NOW)?.split_once('.')?.1.parse().ok();
        let open_below = parts().find_map(next).filter(|_| has_changed);
        let describe = |table: &PublishedRelation| PublishedTable {
            details: details.get(&table.relation.id).cloned(),
            ..table.to_published_table()
        };
        let result = match relation::retain_replicated(&mut tables, rules) {
            Ok(()) => Ok(Publication {
                tables: tables.iter().map(describe).collect(),
                definitions: definitions::load(sql, &tables, rules).await?.into(),
            }),
            Err(clash) => Err(PublicationError::NameClash(clash)),
        };
        self.columns.note_published(tables.iter().map(|table| &table.relation));
        let unconfirmed = tables.iter().map(|table| table.relation.id).collect();
        *last = Some(CachedPublication {
            wal,
            unconfirmed,
            catalog,
            names,
            open_below,
            result: result.clone(),
        });
        Ok(result)
    }
}
