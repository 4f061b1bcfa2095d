//! Polls a publication. Describing thousands of tables takes the server a second, so only those whose
//! catalog rows have changed are described again. Even that check is skipped if the server has
//! written no WAL since.

use super::column_watch::ColumnWatch;
use super::hazards::Hazards;
use super::new_tables::NewTables;
use super::relation::{self, PublishedRelation, Relation};
use super::rules::TableRules;
use super::{definitions, old_values, shards, type_parts};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Mutex;
use untorn_core::coordinator::{NAMES, NOW, PublishedTable, Scope};
use untorn_core::definition::TableDefinition;
use untorn_pg_client::catalog_changes::{Changes, Fingerprints, WAL};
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

/// A published table, which may be an excluded one.
struct Described {
    relation: PublishedRelation,
    /// `None` if it is excluded.
    replicated: Option<(PublishedTable, TableDefinition)>,
}

impl Described {
    /// See [`Scope::types`].
    fn type_parts(&self) -> impl Iterator<Item = &str> {
        Scope::parse(&self.relation.scope).types.split(',')
    }

    /// Returns the next XID at the time of the reading, if `ALTER TYPE` can change its values' text.
    fn next_xid(&self) -> Option<u64> {
        self.type_parts().find_map(|part| part.strip_prefix(NOW)?.split_once('.')?.1.parse().ok())
    }
}

/// Tables whose values may have got another text form while transactions were running.
#[derive(Clone)]
struct OpenWriters {
    tables: BTreeSet<u32>,
    /// Transactions before this XID may still write the old form. Once they have ended, the tables'
    /// scopes record that.
    below: u64,
}

struct CachedPublication {
    wal: Option<String>,
    fingerprints: Fingerprints,
    /// Empty unless the server has Citus.
    placements: String,
    /// The names of the objects that the tables' values may refer to.
    names: BTreeSet<String>,
    open: Option<OpenWriters>,
    /// By schema and name.
    tables: BTreeMap<(String, String), Arc<Described>>,
    result: Result<Publication, PublicationError>,
}

/// What has to be read again.
enum Outdated {
    Nothing,
    Tables(Vec<u32>),
    Everything,
}

impl CachedPublication {
    async fn outdated(
        &self,
        sql: &mut Sql,
        changes: Option<&Changes>,
        placements: &str,
    ) -> Result<Outdated, Failure> {
        if placements != self.placements || !type_parts::are_current(sql, &self.names).await? {
            return Ok(Outdated::Everything);
        }
        let mut oids = Vec::new();
        if let Some(OpenWriters { tables, below }) = &self.open {
            let oldest =
                "SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text";
            let oldest = sql.text(oldest).await?.and_then(|text| text.parse::<u64>().ok());
            if oldest.is_none_or(|oldest| oldest >= *below) {
                oids.extend(tables);
            }
        }
        if changes.is_none() && oids.is_empty() {
            return Ok(Outdated::Nothing);
        }
        // A distributed table is described by its shards, and any object may be what a value names.
        let is_distributed = self.tables.values().any(|table| table.relation.distributed.is_some());
        if is_distributed || !placements.is_empty() || !self.names.is_empty() {
            return Ok(Outdated::Everything);
        }
        let Some(changes) = changes else { return Ok(Outdated::Tables(oids)) };
        let affected =
            if changes.has_publications() { None } else { changes.affected(sql).await? };
        let Some(affected) = affected else { return Ok(Outdated::Everything) };
        // The catalog has no trace of a dropped partition in its parent. The number of renamed
        // labels is counted for all enums together.
        let others = self.tables.values().filter(|table| {
            table.relation.partitioned || changes.has_enums() && table.next_xid().is_some()
        });
        oids.extend(affected.into_iter().chain(others.map(|table| table.relation.relation.id)));
        Ok(Outdated::Tables(oids))
    }
}

impl PublicationWatch {
    /// Returns the publication, from the cache as far as that is current.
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
        // Otherwise a migration between two of the queries could look like one that needs a copy,
        // or hide one that does.
        sql.text("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
        let known = last.as_ref().map(|found| found.fingerprints.clone()).unwrap_or_default();
        let changes = known.changes(sql).await?;
        let outdated = match last.as_ref() {
            Some(found) => found.outdated(sql, changes.as_ref(), &placements).await?,
            None => Outdated::Everything,
        };
        let oids = match (outdated, last.as_mut()) {
            (Outdated::Nothing, Some(found)) => {
                sql.text("COMMIT").await?;
                found.wal = wal;
                return Ok(found.result.clone());
            }
            (Outdated::Tables(oids), _) => Some(oids),
            _ => None,
        };
        let before = relation::publication_id(sql, publication).await?;
        let read = relation::published_among(sql, publication, oids.as_deref()).await?;
        let details = old_values::load(sql, &read).await?;
        sql.text("COMMIT").await?;
        // A dropped publication, which may be about to be recreated, says nothing about its tables.
        // Treating them all as unpublished would remove their rows for readers.
        if before.is_none() || before != relation::publication_id(sql, publication).await? {
            *last = None;
            return Ok(Err(PublicationError::Missing));
        }
        let known_hazards = self.hazards.lock().clone();
        let hazards = match &oids {
            Some(oids) => known_hazards.update(sql, publication, oids).await?,
            None => Hazards::read(sql, role, publication).await?,
        };
        *self.hazards.lock() = hazards;
        let described = describe(sql, read, &details, rules).await?;

        let mut tables = BTreeMap::new();
        if let Some((found, oids)) = last.as_ref().zip(oids) {
            let oids = BTreeSet::from_iter(oids);
            tables.clone_from(&found.tables);
            tables.retain(|_, table| !oids.contains(&table.relation.relation.id));
        }
        // Without changes, this reading was made because those transactions have ended.
        let mut open = None;
        if changes.is_some() || last.as_ref().is_some_and(|found| found.placements != placements) {
            open = open_writers(last.as_ref().and_then(|found| found.open.clone()), &described);
        }
        for table in described {
            let Relation { namespace, name, .. } = &table.relation.relation;
            tables.insert((namespace.clone(), name.clone()), Arc::new(table));
        }
        let relations: Vec<&PublishedRelation> =
            tables.values().map(|table| &table.relation).collect();
        self.new_tables.update(sql, publication, &relations).await?;
        self.columns.note_published(relations.iter().map(|table| &table.relation));
        let result = match relation::name_clash(&relations, rules) {
            Some(clash) => Err(PublicationError::NameClash(clash)),
            None => {
                let replicated = || tables.values().filter_map(|table| table.replicated.as_ref());
                Ok(Publication {
                    tables: replicated().map(|(table, _)| table.clone()).collect(),
                    definitions: replicated().map(|(_, defined)| defined.clone()).collect(),
                })
            }
        };
        let parts = tables.values().flat_map(|table| table.type_parts());
        *last = Some(CachedPublication {
            wal,
            fingerprints: changes.map_or(known, |changes| changes.fingerprints),
            placements,
            names: parts.filter(|part| part.starts_with(NAMES)).map(str::to_owned).collect(),
            open,
            tables,
            result: result.clone(),
        });
        Ok(result)
    }
}

/// Adds the tables that were just read to those that wait for running transactions.
fn open_writers(mut open: Option<OpenWriters>, described: &[Described]) -> Option<OpenWriters> {
    for table in described {
        if let Some(next) = table.next_xid() {
            let open =
                open.get_or_insert_with(|| OpenWriters { tables: BTreeSet::new(), below: next });
            open.tables.insert(table.relation.relation.id);
            open.below = open.below.max(next);
        }
    }
    open
}

/// Adds what the transaction log and the replica need to know about the replicated ones of these tables.
async fn describe(
    sql: &mut Sql,
    tables: Vec<PublishedRelation>,
    details: &old_values::Details,
    rules: &TableRules,
) -> Result<Vec<Described>, Failure> {
    let (mut replicated, mut described) = (Vec::new(), Vec::new());
    for mut table in tables {
        match rules.name_of(&table.relation.namespace, &table.relation.name) {
            Some(name) => {
                table.name = name;
                replicated.push(table);
            }
            None => described.push(Described { relation: table, replicated: None }),
        }
    }
    let definitions = definitions::load(sql, &replicated, rules).await?;
    for (relation, definition) in replicated.into_iter().zip(definitions) {
        let details = details.get(&relation.relation.id).cloned();
        let table = PublishedTable { details, ..relation.to_published_table() };
        described.push(Described { relation, replicated: Some((table, definition)) });
    }
    Ok(described)
}
