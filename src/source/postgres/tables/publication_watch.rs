//! Reading a publication again and again. Describing its tables queries much of the catalog, which takes a server with
//! thousands of tables a quarter of a second. So a query that takes a tenth of that asks first whether the catalog has
//! changed, and not even that is run if the server has written no WAL since.

use super::column_watch::ColumnWatch;
use super::relation::{self, PublishedRelation};
use super::rules::TableRules;
use super::{definitions, shards, type_parts};
use crate::coordinator::{NAMES, NOW, PublishedTable, Scope};
use crate::postgres::catalog_version::{CATALOG, WAL};
use crate::postgres::definition::TableDefinition;
use crate::postgres::{Failure, Sql};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Mutex;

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
pub enum Unusable {
    /// It does not exist, or was replaced while it was read.
    Missing,
    /// Two tables would have one name at the replica.
    NameClash(String),
}

/// The last answer, while the catalog stays the same.
#[derive(Default)]
pub struct PublicationWatch {
    last: Mutex<Option<LastAnswer>>,
    pub columns: ColumnWatch,
}

struct LastAnswer {
    wal: Option<String>,
    catalog: Option<String>,
    /// What the tables' values name, which stands in no catalog above.
    names: BTreeSet<String>,
    /// The transactions below this number may still write texts from before the catalog changed: once they are over, the tables'
    /// scopes say so.
    open: Option<u64>,
    answer: Result<Publication, Unusable>,
}

impl LastAnswer {
    /// Whether a look would find the same.
    async fn is_current(&self, sql: &mut Sql, catalog: Option<&str>) -> Result<bool, Failure> {
        if self.catalog.as_deref() != catalog {
            return Ok(false);
        }
        if let Some(open) = self.open {
            let oldest = "SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text";
            let oldest = sql.text(oldest).await?.and_then(|text| text.parse::<u64>().ok());
            if oldest.is_none_or(|oldest| oldest >= open) {
                return Ok(false);
            }
        }
        type_parts::stand(sql, &self.names).await
    }
}

impl PublicationWatch {
    /// # Errors
    /// The server's error.
    pub async fn read(
        &self,
        sql: &mut Sql,
        publication: &str,
        rules: &TableRules,
    ) -> Result<Result<Publication, Unusable>, Failure> {
        let mut last = self.last.lock().await;
        // Before the tables: a change that comes meanwhile is found by the next call.
        let wal = sql.text(WAL).await?;
        if let Some(found) = last.as_ref().filter(|found| found.wal == wal) {
            return Ok(found.answer.clone());
        }
        let placements = shards::placements(sql).await?;
        let catalog = sql.text(CATALOG).await?.map(|catalog| catalog + &placements);
        if let Some(found) = last.as_mut()
            && found.is_current(sql, catalog.as_deref()).await?
        {
            found.wal = wal;
            return Ok(found.answer.clone());
        }
        let has_changed = last.take().is_none_or(|found| found.catalog != catalog);
        let before = relation::publication_id(sql, publication).await?;
        let mut tables = relation::published(sql, publication).await?;
        // A publication that is dropped, perhaps to be created anew, says nothing of its tables: had they all left it, readers would
        // lose their rows.
        if before.is_none() || before != relation::publication_id(sql, publication).await? {
            return Ok(Err(Unusable::Missing));
        }
        let parts = || tables.iter().flat_map(|table| Scope::read(&table.scope).types.split(','));
        let names = parts().filter(|part| part.starts_with(NAMES)).map(str::to_owned).collect();
        let next = |part: &str| part.strip_prefix(NOW)?.split_once('.')?.1.parse().ok();
        let open = parts().find_map(next).filter(|_| has_changed);
        let answer = match relation::keep(&mut tables, rules) {
            Ok(()) => Ok(Publication {
                tables: tables.iter().map(PublishedRelation::described).collect(),
                definitions: definitions::of(sql, &tables, rules).await?.into(),
            }),
            Err(clash) => Err(Unusable::NameClash(clash)),
        };
        self.columns.note_published(tables.iter().map(|table| &table.relation));
        *last = Some(LastAnswer { wal, catalog, names, open, answer: answer.clone() });
        Ok(answer)
    }
}
