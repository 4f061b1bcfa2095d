//! Reads a server's schema from its catalog, and describes again only what has changed.
//!
//! The description is a `Catalog`, which consists of *units*: objects with an OID, such as a table
//! with its columns and indexes. *Fingerprints* are hashes of catalog rows, and show which units
//! must be read again with `describe.sql`. During a migration, a *focus* can replace the
//! fingerprints with a short list of relations.

use crate::catalog::Catalog;
use crate::focus::Focus;
use crate::object::{Id, Kind, LOCKED, Object};
use crate::tokens::with_quoted_json;
use futures::future::try_join;
use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use tokio_postgres::Row;
use untorn_pg_client::catalog_changes::{Changes, Fingerprints, Observation};
use untorn_pg_client::lock_guard::GuardedName;
use untorn_pg_client::{Failure, Sql, Target};

/// Makes the server qualify and quote every name. Rolling back to the savepoint undoes the
/// settings.
const BEGIN: &str = "SAVEPOINT described; SET LOCAL search_path = '';
    SET LOCAL quote_all_identifiers = on";

// The catalog often has no statistics, and the plans must not depend on them.
const ALL_UNITS: &str = include_str!("describe.sql");
/// The planner settings for `ALL_UNITS`, which reads whole catalog tables.
const FOR_ALL_UNITS: &str =
    "SET LOCAL enable_seqscan = on; SET LOCAL enable_nestloop = off; SET LOCAL work_mem = '64MB';
    SET LOCAL plan_cache_mode = force_custom_plan";
/// The query for the units `$2`. Planning it takes ten times as long as running it, so each session
/// keeps one plan.
pub(crate) static SOME_UNITS: LazyLock<String> =
    LazyLock::new(|| ALL_UNITS.replace(" OR $2 IS NULL", ""));
/// Like `SOME_UNITS`, but also describes the roles if their unit, 0, is among the OIDs.
static SOME_UNITS_OR_ROLES: LazyLock<String> = LazyLock::new(|| {
    SOME_UNITS.replace("pg_roles WHERE $2 IS NULL", "pg_roles WHERE 0 = ANY ($2)")
});
/// The planner settings for looking up a few units through indexes.
const FOR_SOME_UNITS: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_nestloop = on;
    SET LOCAL plan_cache_mode = force_generic_plan";

/// How many times a reading is tried under READ COMMITTED, where each try has a new snapshot.
const READ_ATTEMPTS: usize = 5;

/// A server's last description. It is valid in any session and after any rollback, because it is
/// compared with the catalog's rows before it is used.
#[derive(Clone, Default)]
pub struct Describer {
    /// A source's definitions must be complete, so only a replica's may be [`LOCKED`].
    is_replica: bool,
    fingerprints: Fingerprints,
    /// The units with a definition that could not be read.
    locked: BTreeSet<u32>,
    /// The newest description.
    catalog: Arc<Catalog>,
    /// The description that matches `fingerprints`. Unlike `catalog`, it lacks the changes that
    /// were read under a focus since then.
    scanned: Arc<Catalog>,
    /// The watcher's last description, and the one that it replaced. A unit that differs from the
    /// first may have been rolled back, and one that differs from the second may have been
    /// committed after the watcher's snapshot.
    earlier: [Arc<Catalog>; 2],
    focus: Option<Focus>,
    /// Before the first reading: the total of the fingerprints for which `catalog` is valid.
    offered_total: Option<i64>,
}

impl Describer {
    /// Creates a describer that does not wait for the refresh of a materialized view.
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
        // Try the focus first, because it avoids scanning the catalog.
        if let Some(focus) = &self.focus
            && self.locked.is_empty()
            && let Some(oids) = focus.units(sql, &self.catalog, &self.earlier).await?
        {
            let (catalog, locked) = self.read(sql, &self.catalog, Some(oids)).await?;
            if locked.is_empty() {
                self.set_catalog(Arc::new(catalog));
                return Ok(Arc::clone(&self.catalog));
            }
        }

        // There is no usable focus, so the fingerprints decide what to read.
        self.focus = None;
        match self.fingerprints.changes(sql).await? {
            Some(changes) => self.update(sql, changes).await?,
            // The catalog is as it was at the last scan. Any change that was seen under a focus has
            // been rolled back.
            None => self.set_catalog(Arc::clone(&self.scanned)),
        }
        Ok(Arc::clone(&self.catalog))
    }

    /// Limits [`Self::describe`] to the relations of these quoted names, until `end_focus`. See
    /// `focus`.
    pub fn focus_on(&mut self, names: BTreeSet<String>) {
        // A focus only updates a description, so a full one must exist.
        if self.fingerprints.total().is_some() {
            self.focus = Some(Focus::new(names));
        }
    }

    pub(crate) fn end_focus(&mut self) {
        self.focus = None;
    }

    /// Ends the focus unless it covers `id`. Call this after changing an object, or the next
    /// description could miss the change.
    pub(crate) fn note_change(&mut self, id: &Id) {
        if self.focus.as_ref().is_some_and(|focus| !focus.includes(id)) {
            self.end_focus();
        }
    }

    /// Continues from the description of the server's watcher, which has only committed changes.
    pub fn continue_from(&mut self, watcher: &Self) {
        *self = Self {
            earlier: [Arc::clone(&watcher.catalog), Arc::clone(&self.catalog)],
            ..watcher.clone()
        };
    }

    /// Keeps the same `Arc` for an equal description.
    fn set_catalog(&mut self, catalog: Arc<Catalog>) {
        if catalog != self.catalog {
            self.catalog = catalog;
        }
    }

    /// Supplies an earlier process's description. It is used if the first reading finds the same
    /// fingerprints.
    pub fn offer(&mut self, catalog: &Arc<Catalog>, total: i64) {
        if self.fingerprints.total().is_none() {
            self.catalog = Arc::clone(catalog);
            self.scanned = Arc::clone(catalog);
            self.offered_total = Some(total);
        }
    }

    /// Returns what a later process can [offer](Self::offer), unless a definition could not be
    /// read.
    #[must_use]
    pub fn complete(&self) -> Option<(Arc<Catalog>, i64)> {
        if !self.locked.is_empty() {
            return None;
        }
        let total = self.fingerprints.total()?;
        Some((Arc::clone(&self.scanned), total))
    }

    /// Whether the last description is that of the observed catalog.
    #[must_use]
    pub fn is_current(&self, observation: &Observation) -> bool {
        self.fingerprints.total() == observation.fingerprints.total()
    }

    /// Describes what has changed, in the observation's transaction at `target`.
    pub async fn catch_up(
        &mut self,
        sql: &mut Sql,
        target: &Target,
        observation: &Observation,
    ) -> Result<(), Failure> {
        let Some(changes) = self.fingerprints.changes_until(&observation.fingerprints) else {
            return Ok(());
        };

        // The offered description is still valid, so nothing has to be read.
        if self.offered_total.take() == changes.fingerprints.total() {
            self.fingerprints = changes.fingerprints;
            return Ok(());
        }

        // Describing a view locks its tables until the statement ends. The lock timeout is below
        // the default `deadlock_timeout`, so this session is canceled before a migration can become
        // a deadlock victim.
        let name = GuardedName::random();
        let settings = format!("SET LOCAL lock_timeout = '300ms'; {}", name.set_sql());
        let update = try_join(sql.shared_text(&settings), self.update(sql, changes));
        name.read_catalog(target, update).await?;
        Ok(())
    }

    /// Describes the changed units, and those that were locked last time.
    async fn update(&mut self, sql: &Sql, changes: Changes) -> Result<(), Failure> {
        let mut oids = changes.affected(sql).await?;
        if let Some(oids) = &mut oids {
            oids.extend(&self.locked);
        }
        let (catalog, locked) = self.read(sql, &self.scanned, oids).await?;
        self.set_catalog(Arc::new(catalog));
        self.scanned = Arc::clone(&self.catalog);
        self.locked = locked;
        self.fingerprints = changes.fingerprints;
        Ok(())
    }

    /// Returns a copy of `known` in which the units `oids` are up to date, or all units if `oids`
    /// is `None`. The second result has the units whose definitions were locked.
    async fn read(
        &self,
        sql: &Sql,
        known: &Catalog,
        oids: Option<Vec<u32>>,
    ) -> Result<(Catalog, BTreeSet<u32>), Failure> {
        let (plans, query) = match oids {
            Some(_) => (FOR_SOME_UNITS, &**SOME_UNITS_OR_ROLES),
            None => (FOR_ALL_UNITS, ALL_UNITS),
        };
        let begin = format!("{BEGIN}; {plans}");

        let mut objects: Option<Vec<_>> = None;
        // The server's functions return NULL for an object that is dropped meanwhile.
        for _ in 0..READ_ATTEMPTS {
            let (_, rows) = try_join(
                sql.shared_text(&begin),
                sql.query_cached(query, &[&self.is_replica, &oids]),
            )
            .await?;
            let isolation = sql
                .shared_text("ROLLBACK TO described; RELEASE described; SHOW transaction_isolation")
                .await?;
            objects = rows.iter().map(|row| Described::from_row(row).ok()?.into_object()).collect();
            // At a stricter isolation level, another attempt would use the same snapshot.
            if objects.is_some() || isolation.as_deref() != Some("read committed") {
                break;
            }
        }

        let objects = objects.ok_or_else(|| {
            Failure::connection(
                "the schema changed while it was read, or has names that are not UTF-8",
            )
        })?;
        let locked = objects.iter().filter(|(_, _, object)| object.definition == LOCKED);
        let locked = locked.map(|(unit, ..)| *unit).collect();
        let mut catalog = known.clone();
        catalog.update(oids.as_deref(), objects);
        Ok((catalog, locked))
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

    /// Returns the OID of the object's unit, its ID and its description. `None` if the row is
    /// invalid.
    pub(crate) fn into_object(self) -> Option<(u32, Id, Object)> {
        let Self { kind, parent, name, definition, removal, mut parts, owner, origin, rank, unit } =
            self;
        let kind = Kind::deserialize(StrDeserializer::<Error>::new(&kind)).ok()?;
        let parent = with_quoted_json(parent);
        let name = with_quoted_json(name);
        let definition = with_quoted_json(definition);
        let removal = with_quoted_json(removal);

        // For privileges, the query returns the grants of MAINTAIN as a part.
        let maintain = if kind == Kind::Privileges { parts.pop() } else { None };
        let object = Object { definition, removal, parts, maintain, owner, origin, rank };
        Some((unit.try_into().ok()?, Id { parent, kind, name }, object))
    }
}
