//! Reads a server's schema from its catalog, and describes again only what has changed.

use crate::catalog::Catalog;
use crate::object::{Id, Kind, LOCKED, Object};
use crate::roles::{PolledRoles, Roles};
use crate::tokens::with_quoted_json;
use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use tokio_postgres::Row;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::catalog_changes::{Changes, Fingerprints, WAL};
use untorn_pg_client::lock_guard::GuardedName;
use untorn_pg_client::triggers::notes::ARE_RELIABLE;
use untorn_pg_client::{Failure, Sql, Target};

const BEGIN: &str = "SAVEPOINT described; SET LOCAL search_path = '';
    SET LOCAL quote_all_identifiers = on";

// The catalog often has no statistics, and the plans must not depend on them.
const ALL_UNITS: &str = include_str!("describe.sql");
const FOR_ALL_UNITS: &str =
    "SET LOCAL enable_seqscan = on; SET LOCAL enable_nestloop = off; SET LOCAL work_mem = '64MB'";
/// Planning this takes ten times as long as running it, so each session keeps one plan.
pub(crate) static SOME_UNITS: LazyLock<String> =
    LazyLock::new(|| ALL_UNITS.replace(" OR $2 IS NULL", ""));
const FOR_SOME_UNITS: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_nestloop = on;
    SET LOCAL plan_cache_mode = force_generic_plan";

/// A server's last description. It is valid in any session and after any rollback, because it is
/// compared with the catalog's rows before it is used.
#[derive(Clone, Default)]
pub struct Describer {
    /// A source's definitions must be complete, so only a replica's may be [`LOCKED`].
    is_replica: bool,
    fingerprints: Fingerprints,
    /// The units with a definition that could not be read.
    locked: BTreeSet<u32>,
    catalog: Arc<Catalog>,
}

impl Describer {
    /// Such a describer does not wait for the refresh of a materialized view.
    #[must_use]
    pub fn of_replica() -> Self {
        Self { is_replica: true, ..Self::default() }
    }

    /// Returns the last description.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Describes the server, in an open transaction. Returns the same `Arc` while nothing changes.
    pub async fn describe(&mut self, sql: &mut Sql) -> Result<Arc<Catalog>, Failure> {
        if let Some(changes) = self.fingerprints.changes(sql).await? {
            self.update(sql, changes).await?;
        }
        Ok(Arc::clone(&self.catalog))
    }

    async fn update(&mut self, sql: &mut Sql, changes: Changes) -> Result<(), Failure> {
        let mut oids = changes.affected(sql).await?;
        let rows = if let Some(oids) = &mut oids {
            oids.extend(&self.locked);
            sql.text(&format!("{BEGIN}; {FOR_SOME_UNITS}")).await?;
            sql.query_cached(&SOME_UNITS, &[&self.is_replica, oids]).await?
        } else {
            sql.text(&format!("{BEGIN}; {FOR_ALL_UNITS}")).await?;
            sql.query(ALL_UNITS, &[&self.is_replica, &oids]).await?
        };
        sql.text("ROLLBACK TO described; RELEASE described").await?;
        // The server's functions return NULL for an object that is dropped meanwhile.
        let object = |row| Described::from_row(row).ok()?.into_object();
        let objects: Vec<_> = rows.iter().map(object).collect::<Option<_>>().ok_or_else(|| {
            Failure::connection(
                "the schema changed while it was read, or has names that are not UTF-8",
            )
        })?;
        let locked = objects.iter().filter(|(_, _, object)| object.definition == LOCKED);
        self.locked = locked.map(|(unit, ..)| *unit).collect();
        let mut catalog = Catalog::clone(&self.catalog);
        catalog.update(oids.as_deref(), objects);
        if catalog != *self.catalog {
            self.catalog = Arc::new(catalog);
        }
        self.fingerprints = changes.fingerprints;
        Ok(())
    }
}

/// A row of describe.sql.
#[derive(Deserialize)]
pub(crate) struct Described {
    kind: String,
    parent: String,
    name: String,
    definition: String,
    removal: String,
    parts: Vec<String>,
    owner: String,
    origin: String,
    rank: i64,
    unit: i64,
}

impl Described {
    fn from_row(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            kind: row.try_get("kind")?,
            parent: row.try_get("parent")?,
            name: row.try_get("name")?,
            definition: row.try_get("definition")?,
            removal: row.try_get("removal")?,
            parts: row.try_get("parts")?,
            owner: row.try_get("owner")?,
            origin: row.try_get("origin")?,
            rank: row.try_get("rank")?,
            unit: row.try_get("unit")?,
        })
    }

    /// Returns the object with the OID of its unit.
    pub(crate) fn into_object(self) -> Option<(u32, Id, Object)> {
        let Self { kind, parent, name, definition, removal, mut parts, owner, origin, rank, unit } =
            self;
        let kind = Kind::deserialize(StrDeserializer::<Error>::new(&kind)).ok()?;
        let [parent, name, definition, removal] =
            [parent, name, definition, removal].map(with_quoted_json);
        let maintain = if kind == Kind::Privileges { parts.pop() } else { None };
        let object = Object { definition, removal, parts, maintain, owner, origin, rank };
        Some((unit.try_into().ok()?, Id { parent, kind, name }, object))
    }
}

/// A source's objects as of one snapshot. The server prints names and definitions from its newest
/// catalog, so they may include a commit that the snapshot does not see.
#[derive(Clone)]
pub struct Reading {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) snapshot: XidSnapshot,
    /// Every transaction that the snapshot sees ends at or before this position.
    pub(crate) wal: u64,
    /// See [`ARE_RELIABLE`].
    pub(crate) has_notes: bool,
}

impl Reading {
    fn new(catalog: &Arc<Catalog>, row: &[Option<String>]) -> Option<Self> {
        let [Some(snapshot), Some(wal), Some(has_notes)] = row else { return None };
        Some(Self {
            catalog: Arc::clone(catalog),
            snapshot: XidSnapshot::parse(snapshot)?,
            wal: parse_lsn(wal)?,
            has_notes: has_notes == "t",
        })
    }
}

/// The populated materialized views by their quoted names. Each has the XID that has last written its row in
/// `pg_class`, as every refresh does, also a concurrent one.
pub type ViewVersions = BTreeMap<String, i64>;

async fn view_versions(sql: &Sql, catalog: &Catalog) -> Result<ViewVersions, Failure> {
    let views = catalog.units().filter(|(_, unit)| unit.kind() == Some(Kind::MaterializedView));
    let oids: Vec<u32> = views.map(|(oid, _)| oid).collect();
    let mut versions = ViewVersions::new();
    if oids.is_empty() {
        return Ok(versions);
    }
    let query = "SELECT oid, xmin::text::int8 AS version FROM pg_class WHERE oid = ANY ($1) AND relispopulated";
    for row in sql.query_cached(query, &[&oids]).await? {
        if let Some(name) = catalog.unit(row.try_get("oid")?).and_then(|unit| unit.name.clone()) {
            versions.insert(name, row.try_get("version")?);
        }
    }
    Ok(versions)
}

/// Polls a server's schema in a session of its own.
pub struct Watch {
    pub target: Target,
    sql: Option<Sql>,
    wal: Option<String>,
    describer: Describer,
    reading: Option<Reading>,
    roles: PolledRoles,
    /// `None` until they have been read for the current description.
    views: Option<Arc<ViewVersions>>,
}

impl Watch {
    #[must_use]
    pub fn new(target: Target) -> Self {
        Self {
            target,
            sql: None,
            wal: None,
            describer: Describer::default(),
            reading: None,
            roles: PolledRoles::default(),
            views: None,
        }
    }

    /// See [`Describer::of_replica`].
    #[must_use]
    pub fn of_replica(target: Target) -> Self {
        Self { describer: Describer::of_replica(), ..Self::new(target) }
    }

    /// Returns the last reading, from which another session can continue.
    #[must_use]
    pub fn describer(&self) -> &Describer {
        &self.describer
    }

    /// Returns the last result of [`Self::read`] with its place in the WAL, unless this is a replica.
    #[must_use]
    pub fn reading(&self) -> Option<&Reading> {
        self.reading.as_ref()
    }

    /// Returns the server's roles. [`Self::read`] updates them even if a lock keeps it from the schema.
    #[must_use]
    pub fn roles(&self) -> Option<Arc<Roles>> {
        self.roles.roles.clone()
    }

    /// Returns a source's materialized views, as of the last [`Self::read`].
    #[must_use]
    pub fn views(&self) -> Option<Arc<ViewVersions>> {
        self.views.clone()
    }

    /// Returns the same `Arc` while the schema is unchanged. An object that is being changed may be
    /// described inconsistently, but never twice in a row.
    pub async fn read(&mut self) -> Result<Arc<Catalog>, Failure> {
        // The lock timeout is below the default `deadlock_timeout`, so this session is canceled
        // before a migration can become a deadlock victim.
        let settings = [("search_path", ""), ("lock_timeout", "300ms")];
        let mut sql = match self.sql.take().and_then(Sql::if_alive) {
            Some(sql) => sql,
            None => self.target.sql_with(&settings).await?,
        };
        let Describer { is_replica, fingerprints, .. } = &self.describer;
        let wal = sql.text(if *is_replica { fingerprints.replica_activity() } else { WAL }).await?;
        if wal != self.wal {
            // Describing a view locks its tables until the statement ends.
            let name = GuardedName::random();
            let mut begin = format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {}", name.set_sql());
            if !self.describer.is_replica {
                begin += &format!(
                    "; SELECT pg_current_snapshot(), pg_current_wal_insert_lsn(), {ARE_RELIABLE}"
                );
            }
            let mut place = sql.rows(&format!("{begin}; {}", self.roles.query())).await?;
            self.roles.update(&place.pop().unwrap_or_default())?;
            if let Some(changes) = self.describer.fingerprints.changes(&sql).await? {
                self.views = None;
                name.read_catalog(&self.target, self.describer.update(&mut sql, changes)).await?;
            }
            if self.views.is_none() && !self.describer.is_replica {
                self.views = Some(Arc::new(view_versions(&sql, &self.describer.catalog).await?));
            }
            self.reading = place.first().and_then(|row| Reading::new(&self.describer.catalog, row));
            sql.text("COMMIT").await?;
            self.wal = wal;
        }
        self.sql = Some(sql);
        Ok(Arc::clone(&self.describer.catalog))
    }
}
