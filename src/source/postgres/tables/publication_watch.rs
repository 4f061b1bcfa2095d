//! Polls a publication. Describing thousands of tables takes the server a second, so only those
//! whose catalog rows have changed are described again. Even that check is skipped if the server
//! has written no WAL since.
//!
//! A stream may be waiting, so independent queries are sent together. After an ordinary migration,
//! a reading takes four round trips: it finds the changed objects, finds their dependents,
//! describes the tables, and commits.
//!
//! A *reading* is the result of one poll. The source passes it to the `reporter`, which decides
//! when the transaction leader learns of it.

use super::activity::Activity;
use super::described::{Described, Tables};
use super::hazards::Hazards;
use super::new_tables::{Rules, read_rules};
use super::published::{self, NameClash, PublishedRelation};
use super::reporter::{ReadTables, Version};
use super::rules::TableRules;
use super::{shards, type_parts};
use crate::limits::CACHED_PLAN_OBJECTS_MAX;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Mutex;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::catalog_changes::HAS_RELIABLE_NOTES;
use untorn_pg_client::catalog_changes::{Changes, Fingerprints};
use untorn_pg_client::pipelined::{try_join, try_join3};
use untorn_pg_client::{Failure, Sql, Target};

/// What a publication consists of.
#[derive(Clone)]
pub struct Publication {
    pub tables: Arc<Tables>,
    pub rules: Arc<Rules>,
    /// Whether notes that nobody can forge announce every change of the tables.
    pub has_notes: bool,
    /// What a later process needs to continue from these tables. `None` without notes, which keep
    /// the stored tables current.
    pub version: Option<Version>,
}

/// One poll of a publication.
pub struct Poll {
    pub result: Result<Publication, PublicationError>,
    /// The transactions whose changes the result is certain to show.
    pub seen: XidSnapshot,
    /// The server's state afterward.
    pub after: Activity,
}

/// Why there is no [`Publication`].
#[derive(Clone)]
pub enum PublicationError {
    /// It does not exist, or was replaced while it was read.
    Missing,
    /// Two tables would have the same name on the replica.
    NameClash(NameClash),
}

/// Caches the publication while the catalog is unchanged.
#[derive(Default)]
pub struct PublicationWatch {
    /// The last reading. It stays locked during a poll, so polls do not overlap.
    last: Mutex<Option<CachedPublication>>,
    /// The hazards that the last reading has found.
    pub hazards: parking_lot::Mutex<Hazards>,
}

impl Described {
    /// Returns the server's next XID at the time when the table was described. Returns `None`
    /// unless `ALTER TYPE` can change the text of the table's values.
    fn next_xid(&self) -> Option<u64> {
        self.relation.scope.text_forms.running.as_ref().map(|xids| xids.end)
    }
}

/// Tables whose values may have changed their text form while transactions were running, for
/// example by a renamed enum label. They are described again after those transactions.
#[derive(Clone)]
struct OpenWriters {
    tables: BTreeSet<u32>,
    /// Transactions before this XID may still write the old form. Once they have ended, the tables'
    /// scopes record that.
    below: u64,
}

impl OpenWriters {
    /// Whether all transactions that may write the old form have ended.
    async fn have_ended(&self, sql: &Sql) -> Result<bool, Failure> {
        let query = "SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text";
        let oldest = sql.shared_text(query).await?.and_then(|text| text.parse::<u64>().ok());
        Ok(oldest.is_none_or(|oldest| oldest >= self.below))
    }
}

/// The last reading, with what is needed to find out which parts of it are outdated.
struct CachedPublication {
    /// The fingerprint of the server's [`Activity`]. While it is the same, nothing has changed.
    wal: String,
    /// See [`Version::selection`].
    selection: String,
    /// The state of the catalog. Comparing it with a later one finds the changed objects.
    fingerprints: Fingerprints,
    /// The fingerprint of Citus's shard placements. Empty unless the server has Citus.
    placements: String,
    /// The names of the objects that the tables' values may refer to.
    names: BTreeMap<String, type_parts::NameHashes>,
    open: Option<OpenWriters>,
    tables: Arc<Tables>,
    rules: Arc<Rules>,
    name_clash: Option<NameClash>,
    /// See [`HAS_RELIABLE_NOTES`].
    are_notes_reliable: bool,
}

/// What has to be read again.
enum Outdated {
    Nothing,
    Tables(Vec<u32>),
    Everything,
}

impl CachedPublication {
    fn result(&self) -> Result<Publication, PublicationError> {
        if let Some(clash) = &self.name_clash {
            return Err(PublicationError::NameClash(clash.clone()));
        }
        // No note says that a shard has moved, or that an object which a value names was renamed.
        let has_notes =
            self.are_notes_reliable && self.placements.is_empty() && self.names.is_empty();
        let catalog = if has_notes { self.fingerprints.summary().cloned() } else { None };
        Ok(Publication {
            tables: Arc::clone(&self.tables),
            rules: Arc::clone(&self.rules),
            has_notes,
            version: catalog.map(|catalog| Version { selection: self.selection.clone(), catalog }),
        })
    }

    /// Determines which tables must be described again after these changes of the catalog.
    /// `admitted` has the tables with newly admitted columns.
    async fn outdated(
        &self,
        sql: &Sql,
        changes: Option<&Changes>,
        placements: &str,
        admitted: Vec<u32>,
    ) -> Result<Outdated, Failure> {
        if placements != self.placements || !type_parts::are_current(sql, &self.names).await? {
            return Ok(Outdated::Everything);
        }

        // These tables are described again even if the catalog is unchanged.
        let mut oids = admitted;
        if let Some(writers) = &self.open
            && writers.have_ended(sql).await?
        {
            oids.extend(&writers.tables);
        }
        if changes.is_none() && oids.is_empty() {
            return Ok(Outdated::Nothing);
        }

        // In two cases, a change cannot be traced to the tables that it affects: a distributed
        // table depends on its shards, and a value such as a `regclass` may name any object.
        let is_distributed = self.tables.iter().any(|table| table.relation.distributed.is_some());
        if is_distributed || !placements.is_empty() || !self.names.is_empty() {
            return Ok(Outdated::Everything);
        }
        Outdated::after(sql, &self.tables, changes, oids).await
    }
}

impl Outdated {
    /// Adds the tables that these changes of the catalog affect to `oids`.
    async fn after(
        sql: &Sql,
        tables: &Tables,
        changes: Option<&Changes>,
        mut oids: Vec<u32>,
    ) -> Result<Self, Failure> {
        let Some(changes) = changes else { return Ok(Self::Tables(oids)) };
        if changes.has_publications() {
            return Ok(Self::Everything);
        }
        let Some(affected) = changes.affected(sql).await? else { return Ok(Self::Everything) };
        oids.extend(affected);

        for table in tables.iter() {
            // The catalog has no trace of a dropped partition in its parent.
            let may_have_lost_partition = table.relation.partitioned;
            // The number of renamed labels is counted for all enums together.
            let may_count_labels = changes.has_enums() && table.next_xid().is_some();
            if may_have_lost_partition || may_count_labels {
                oids.push(table.relation.relation.id);
            }
        }
        Ok(Self::Tables(oids))
    }
}

/// What the server has said about the outdated tables.
struct Fetched {
    described: Vec<Arc<Described>>,
    hazards: Hazards,
    publication_rules: Rules,
}

/// Describes the tables with these OIDs, or else all, and commits the reading's transaction.
/// Returns the server's state afterward, and the results unless the publication is missing.
async fn fetch_and_commit(
    sql: &Sql,
    publication: &str,
    oids: Option<&[u32]>,
    rules: &TableRules,
    read_hazards: impl Future<Output = Result<Hazards, Failure>>,
) -> Result<(Activity, Option<Fetched>), Failure> {
    let (id_in_snapshot, entries, hazards) = try_join3(
        published::publication_id(sql, publication),
        published::entries(sql, publication, rules, oids),
        read_hazards,
    )
    .await?;

    // The ID is read again outside the snapshot, to notice a publication that was replaced.
    let (after, current_id, publication_rules) = try_join3(
        commit(sql),
        published::publication_id(sql, publication),
        read_rules(sql, publication),
    )
    .await?;
    if id_in_snapshot.is_none() || id_in_snapshot != current_id {
        return Ok((after, None));
    }

    let describe = |(entry, relation)| Arc::new(Described::new(entry, relation, rules));
    let described = entries.into_iter().map(describe).collect();
    Ok((after, Some(Fetched { described, hazards, publication_rules })))
}

impl PublicationWatch {
    /// Returns the OIDs that these tables had in the last reading. Returns `None` if there is no
    /// reading, or a table is distributed and so has its rows in other tables.
    pub async fn oids_of(&self, names: &[String]) -> Option<Vec<u32>> {
        let names = BTreeSet::from_iter(names);
        let last = self.last.lock().await;
        let mut oids = Vec::new();
        for table in last.as_ref()?.tables.iter().map(|table| &table.relation) {
            if !names.contains(&table.name) {
                continue;
            }
            if table.distributed.is_some() {
                return None;
            }
            oids.push(table.relation.id);
        }
        Some(oids)
    }

    /// Returns the publication, and describes only the tables whose cached entries are outdated.
    ///
    /// `has_news` says that the catalog has probably changed, which skips the check for an idle
    /// server. If nothing is cached, it continues from the `stored` tables of an earlier process.
    pub async fn read(
        &self,
        sql: &Sql,
        target: &Target,
        publication: &str,
        rules: &TableRules,
        has_news: bool,
        stored: Option<ReadTables>,
    ) -> Result<Poll, Failure> {
        let mut last = self.last.lock().await;
        let mut admitted = Vec::new();
        if let Some(found) = last.as_mut() {
            found.tables = found.tables.without_excluded(rules);
            admitted = found.tables.with_admitted(rules);
        }
        let has_admitted = !admitted.is_empty();

        // The catalog cannot have changed if the server has written nothing.
        if !has_news
            && !has_admitted
            && let Some(found) = last.as_ref()
        {
            let now = Activity::read(sql).await?;
            if now.fingerprint == found.wal {
                target.watcher().confirm(&found.wal);
                return Ok(Poll { result: found.result(), seen: now.snapshot.clone(), after: now });
            }
        }

        // Everything is read in the watcher's snapshot. Otherwise a migration between two of the
        // queries could look like one that needs a copy, or hide one that does.
        let (observation, placements) =
            try_join(target.watcher().begin(sql), shards::placement_fingerprint(sql)).await?;
        let known = last.as_ref().map(|found| found.fingerprints.clone()).unwrap_or_default();
        let changes = known.changes_until(&observation.fingerprints);
        let wal = observation.activity.clone();
        let seen = observation.snapshot.clone();
        let are_notes_reliable = observation.has_notes;
        let mut selection = publication.to_owned();
        // Stored entries have the effects of the rules with which they were read.
        if rules.excluded_columns.is_some() || !rules.schemas.is_identity() {
            selection += &format!(" {:?} {:?}", rules.excluded_columns, rules.schemas);
        }

        // Choose the tables to start from, and find out which of them are outdated.
        let (outdated, known_tables) = match (last.as_ref(), stored) {
            (Some(found), _) => (
                found.outdated(sql, changes.as_ref(), &placements, admitted).await?,
                Arc::clone(&found.tables),
            ),
            (None, Some(stored))
                if stored.version.selection == selection && placements.is_empty() =>
            {
                let ReadTables { version, tables } = stored;
                let known = tables.iter().map(|table| table.entry.oid);
                let changes = observation.fingerprints.changes_since(&version.catalog, known);
                // These entries also depend on the transactions that are running.
                let running = tables.iter().filter(|table| table.next_xid().is_some());
                let oids = running.map(|table| table.entry.oid).collect();
                (Outdated::after(sql, &tables, changes.as_ref(), oids).await?, tables)
            }
            (None, _) => (Outdated::Everything, Arc::default()),
        };

        // These are the tables to describe again. `None` stands for all.
        let oids = match (outdated, last.as_mut()) {
            (Outdated::Nothing, Some(found)) => {
                let after = commit(sql).await?;
                found.wal = wal;
                found.are_notes_reliable = are_notes_reliable;
                return Ok(Poll { result: found.result(), seen, after });
            }
            (Outdated::Tables(oids), _) => Some(oids),
            _ => None,
        };

        // A cached plan that was made for a few tables could take quadratic time for many.
        if oids.as_ref().is_none_or(|oids| oids.len() > CACHED_PLAN_OBJECTS_MAX) {
            sql.forget_plans();
        }

        // Stored tables come without hazards, so only those of a cached reading can be updated.
        let known_hazards = self.hazards.lock().clone();
        let hazards = async {
            match &oids {
                Some(oids) if last.is_some() => known_hazards.update(sql, publication, oids).await,
                _ => Hazards::read(sql, target.user(), publication).await,
            }
        };
        let (after, fetched) =
            fetch_and_commit(sql, publication, oids.as_deref(), rules, hazards).await?;
        let Some(Fetched { described, hazards, publication_rules }) = fetched else {
            // A dropped publication, which may be about to be recreated, says nothing about its
            // tables. Treating them all as unpublished would remove their rows for readers.
            *last = None;
            return Ok(Poll { result: Err(PublicationError::Missing), seen, after });
        };
        *self.hazards.lock() = hazards;

        // If nothing has changed, this reading was made because the open writers have ended, and
        // they are forgotten. Otherwise the tables that were just described join them.
        let mut open = None;
        let has_moved = last.as_ref().is_some_and(|found| found.placements != placements);
        if changes.is_some() || has_moved || has_admitted {
            open = open_writers(last.as_ref().and_then(|found| found.open.clone()), &described);
        }

        let tables = match oids {
            Some(oids) => known_tables.replacing(oids, described),
            None => Tables::default().replacing([], described),
        };
        let relations: Vec<&PublishedRelation> =
            tables.iter().map(|table| &table.relation).collect();
        let name_clash = published::name_clash(&relations, rules);
        let names = name_fingerprints(&tables);

        let found = last.insert(CachedPublication {
            wal,
            selection,
            fingerprints: observation.fingerprints.clone(),
            placements,
            names,
            open,
            tables: Arc::new(tables),
            rules: Arc::new(publication_rules),
            name_clash,
            are_notes_reliable,
        });
        Ok(Poll { result: found.result(), seen, after })
    }
}

/// See [`HAS_RELIABLE_NOTES`].
pub async fn are_notes_reliable(sql: &Sql) -> Result<bool, Failure> {
    Ok(sql.shared_text(&format!("SELECT {HAS_RELIABLE_NOTES}")).await?.as_deref() == Some("t"))
}

/// Returns the fingerprints of the object names that the values of these tables may refer to.
fn name_fingerprints(tables: &Tables) -> BTreeMap<String, type_parts::NameHashes> {
    tables.iter().flat_map(|table| table.relation.scope.text_forms.names.clone()).collect()
}

/// Ends the transaction of a reading, and returns the server's state after it.
async fn commit(sql: &Sql) -> Result<Activity, Failure> {
    let (_, after) = try_join(sql.shared_text("COMMIT"), Activity::read(sql)).await?;
    Ok(after)
}

/// Adds the tables that were just read to those that wait for running transactions.
fn open_writers(
    mut open: Option<OpenWriters>,
    described: &[Arc<Described>],
) -> Option<OpenWriters> {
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
