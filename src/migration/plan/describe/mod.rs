//! Reads a server's schema from its catalog, and describes again only what has changed.
//!
//! The description is a `Catalog`, which consists of *units*: objects with an OID, such as a table
//! with its columns and indexes. *Fingerprints* are hashes of catalog rows, and show which units
//! must be read again, with a statement from `query`. During a migration, a *focus* can replace the
//! fingerprints with a short list of relations.

mod query;

pub use query::trigger_queries;

use crate::catalog::Catalog;
use crate::citus_nodes::replace_extensions;
use crate::focus::Focus;
use crate::object::{Aspect, Facts, Id, Kind, Object};
use crate::tokens::with_quoted_json;
use crate::unit_id::UnitId;
use futures::future::join;
use query::{Kinds, PRESENT, Side};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde::de::value::{Error, StrDeserializer};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, Type};
use untorn_pg_client::catalog_changes::{Changes, Fingerprints, Observation, Summary};
use untorn_pg_client::lock_guard::GuardedName;
use untorn_pg_client::pipelined::try_join;
use untorn_pg_client::{Failure, Sql, Target, literal};

/// Makes the server qualify and quote every name. Rolling back to the savepoint undoes the
/// settings.
const BEGIN: &str = "SAVEPOINT described; SET LOCAL search_path = '';
    SET LOCAL quote_all_identifiers = on";
/// Undoes `BEGIN`, and returns the transaction's isolation level.
const END: &str = "ROLLBACK TO described; RELEASE described; SHOW transaction_isolation";

/// The planner settings for reading whole catalog tables. The catalog often has no statistics, and
/// the plans must not depend on them.
const FOR_ALL_UNITS: &str =
    "SET LOCAL enable_seqscan = on; SET LOCAL enable_nestloop = off; SET LOCAL work_mem = '64MB';
    SET LOCAL plan_cache_mode = force_custom_plan";
/// The planner settings for looking up a few units through indexes.
const FOR_SOME_UNITS: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_nestloop = on;
    SET LOCAL enable_mergejoin = off; SET LOCAL plan_cache_mode = force_generic_plan";

/// How many times a reading is tried under READ COMMITTED, where each try has a new snapshot.
const READ_ATTEMPTS: usize = 5;

/// A server's last description. It is valid in any session and after any rollback, because it is
/// compared with the catalog's rows before it is used.
#[derive(Clone, Default)]
pub struct Describer {
    side: Side,
    /// The role whose privileges are omitted, if that is not the session's.
    reader: Option<String>,
    /// The kinds of object in the statement for a few units. A kind is never removed, so that the
    /// session can keep its plan.
    planned_kinds: Kinds,
    fingerprints: Fingerprints,
    /// The OIDs of the units with a definition that could not be read.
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
    /// Before the first reading: the state of the server's catalog that `scanned` describes.
    offered: Option<Summary>,
}

impl Describer {
    /// Creates a describer that does not wait for the refresh of a materialized view.
    #[must_use]
    pub fn of_replica() -> Self {
        Self { side: Side::Replica, ..Self::default() }
    }

    /// Creates a describer that shows a source as `reader` will see it. That role need not exist.
    #[must_use]
    pub fn for_reader(reader: &str) -> Self {
        Self { reader: Some(reader.to_owned()), ..Self::default() }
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
            let (catalog, locked) = self.read(sql, Arc::clone(&self.catalog), Some(oids)).await?;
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
            planned_kinds: std::mem::take(&mut self.planned_kinds),
            ..watcher.clone()
        };
    }

    /// Keeps the same `Arc` for an equal description.
    fn set_catalog(&mut self, catalog: Arc<Catalog>) {
        if catalog != self.catalog {
            self.catalog = catalog;
        }
    }

    /// Supplies an earlier process's description. [`Self::catch_up`] then describes only what
    /// has changed since.
    pub fn offer(&mut self, catalog: &Arc<Catalog>, summary: &Summary) {
        if self.fingerprints.total().is_none() {
            self.catalog = Arc::clone(catalog);
            self.scanned = Arc::clone(catalog);
            self.offered = Some(summary.clone());
        }
    }

    /// Returns what a later process can [offer](Self::offer), unless a definition could not be
    /// read.
    #[must_use]
    pub fn complete(&self) -> Option<(Arc<Catalog>, Summary)> {
        if !self.locked.is_empty() {
            return None;
        }
        let summary = self.fingerprints.summary()?;
        Some((Arc::clone(&self.scanned), summary.clone()))
    }

    /// Whether the last description is that of the observed catalog.
    #[must_use]
    pub fn is_current(&self, observation: &Observation) -> bool {
        self.fingerprints.total() == observation.fingerprints.total()
    }

    /// Whether the [offered](Self::offer) description is valid for this observation.
    #[must_use]
    pub fn has_offer_for(&self, observation: &Observation) -> bool {
        self.offered.is_some() && self.offered.as_ref() == observation.fingerprints.summary()
    }

    /// Describes what has changed, in the observation's transaction at `target`.
    pub async fn catch_up(
        &mut self,
        sql: &mut Sql,
        target: &Target,
        observation: &Observation,
    ) -> Result<(), Failure> {
        let observed = &observation.fingerprints;
        let changes = match self.offered.take() {
            Some(earlier) => {
                observed.changes_since(&earlier, self.scanned.units().map(|(id, _)| id.oid))
            }
            None => self.fingerprints.changes_until(observed),
        };
        let Some(changes) = changes else {
            self.fingerprints = observed.clone();
            return Ok(());
        };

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
        let mut oids = changes.affected_by_objects(sql).await?;
        let is_partial = oids.is_some();
        if let Some(oids) = &mut oids {
            oids.extend(&self.locked);
            if changes.has_roles() {
                oids.push(UnitId::ROLES.oid);
            }
        }
        let mut described = self.read(sql, Arc::clone(&self.scanned), oids).await?;
        // A new role appears only in changed objects, but any object may name a renamed one.
        if is_partial && !described.0.has_all_roles_of(&self.scanned) {
            described = self.read(sql, Arc::clone(&self.scanned), None).await?;
        }
        let (catalog, locked) = described;
        self.set_catalog(Arc::new(catalog));
        self.scanned = Arc::clone(&self.catalog);
        self.locked = locked;
        self.fingerprints = changes.fingerprints;
        self.offered = None;
        Ok(())
    }

    /// Returns a copy of `known` in which the units `oids` are up to date, or all units if `oids`
    /// is `None`. The second result has the units whose definitions were locked.
    async fn read(
        &mut self,
        sql: &Sql,
        known: Arc<Catalog>,
        oids: Option<Vec<u32>>,
    ) -> Result<(Catalog, BTreeSet<u32>), Failure> {
        let mut objects: Option<Vec<_>> = None;
        // The server's functions return NULL or fail for an object that is dropped meanwhile.
        for _ in 0..READ_ATTEMPTS {
            let (rows, isolation) = match &oids {
                Some(oids) => self.query_units(sql, oids).await?,
                None => self.query_all(sql).await?,
            };
            let parse = |row| Described::from_row(row).ok()?.into_object();
            objects = rows.as_ref().and_then(|rows| rows.iter().map(parse).collect());
            // At a stricter isolation level, another attempt would use the same snapshot.
            if objects.is_some() || isolation.as_deref() != Some("read committed") {
                break;
            }
        }

        let mut objects = objects.ok_or_else(|| {
            Failure::connection(
                "the schema changed while it was read, or has names that are not UTF-8",
            )
        })?;
        replace_extensions(sql, &mut objects, !matches!(self.side, Side::Replica)).await?;
        let locked = objects.iter().filter(|(_, _, object)| object.is_locked());
        let locked = locked.map(|(unit, ..)| *unit).collect();
        let mut catalog = Arc::unwrap_or_clone(known);
        catalog.update(oids.as_deref(), objects);
        Ok((catalog, locked))
    }

    /// Returns the rows of all units. A session seldom does this twice, so nothing is prepared.
    async fn query_all(&self, sql: &Sql) -> Result<Rows, Failure> {
        let begin = format!("{BEGIN}; {FOR_ALL_UNITS}");
        let all_units = [(&None::<Vec<u32>> as _, Type::OID_ARRAY)];
        let (_, present) =
            try_join(sql.shared_text(&begin), sql.query_typed(PRESENT, &all_units)).await?;
        let statement = self.statement(&kinds_of(&present)?);
        read_and_end(sql, sql.query_typed(&statement, &all_units)).await
    }

    /// Like [`Self::query_all`], for some units.
    async fn query_units(&mut self, sql: &Sql, oids: &[u32]) -> Result<Rows, Failure> {
        static PRESENT_IN_UNITS: LazyLock<String> =
            LazyLock::new(|| query::for_listed_units(PRESENT));
        let begin = format!("{BEGIN}; {FOR_SOME_UNITS}");
        let (_, present) =
            try_join(sql.shared_text(&begin), sql.query_cached(&PRESENT_IN_UNITS, &[&oids]))
                .await?;
        // Another session may create a further kind of object between the two statements. That
        // changes the fingerprints, which were read before, so the next description finds it.
        self.planned_kinds.extend(kinds_of(&present)?);
        let statement = query::for_listed_units(&self.statement(&self.planned_kinds));
        // `END` would overtake a statement that is not prepared yet.
        sql.prepare_variant("describe", &statement).await?;
        read_and_end(sql, sql.query_cached(&statement, &[&oids])).await
    }

    fn statement(&self, kinds: &Kinds) -> String {
        let statement = query::statement(kinds, self.side);
        match &self.reader {
            Some(reader) => statement.replace("current_user", &literal(reader)),
            None => statement,
        }
    }
}

/// The rows of a description, unless an object was dropped meanwhile, and the result of `END`.
type Rows = (Option<Vec<Row>>, Option<String>);

async fn read_and_end(
    sql: &Sql,
    query: impl Future<Output = Result<Vec<Row>, Failure>>,
) -> Result<Rows, Failure> {
    let (rows, isolation) = join(query, sql.shared_text(END)).await;
    match rows {
        Err(failure) if is_concurrent_drop(&failure) => Ok((None, isolation?)),
        rows => Ok((Some(rows?), isolation?)),
    }
}

/// Whether a function that prints definitions has missed an object which its query could still see.
/// The server does not expect that, and reports an internal error.
pub(crate) fn is_concurrent_drop(failure: &Failure) -> bool {
    failure.code == SqlState::INTERNAL_ERROR.code()
        && ["could not open relation with OID", "cache lookup failed"]
            .iter()
            .any(|start| failure.message.starts_with(start))
}

/// Collects the rows of `present.sql`.
fn kinds_of(rows: &[Row]) -> Result<Kinds, tokio_postgres::Error> {
    rows.iter().map(|row| row.try_get("kind")).collect()
}

/// A row of `objects.sql`.
#[derive(Deserialize)]
pub(crate) struct Described {
    kind: String,
    parent: String,
    aspect: Option<Aspect>,
    name: String,
    definition: String,
    removal: String,
    facts: Option<Facts>,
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
            aspect: row.try_get::<_, Option<Json<_>>>("aspect")?.map(|json| json.0),
            name: row.try_get("name")?,
            definition: row.try_get("definition")?,
            removal: row.try_get("removal")?,
            facts: row.try_get::<_, Option<Json<_>>>("facts")?.map(|json| json.0),
            owner: row.try_get("owner")?,
            origin: row.try_get("origin")?,
            rank: row.try_get("rank")?,
            unit: row.try_get("unit")?,
        })
    }

    /// Returns the OID of the object's unit, its ID and its description. `None` if the row is
    /// invalid.
    pub(crate) fn into_object(self) -> Option<(u32, Id, Object)> {
        let Self {
            kind,
            parent,
            aspect,
            name,
            definition,
            removal,
            facts,
            owner,
            origin,
            rank,
            unit,
        } = self;
        let kind = Kind::deserialize(StrDeserializer::<Error>::new(&kind)).ok()?;
        let id = Id { parent, kind, aspect: aspect.unwrap_or_default(), name };
        let facts = facts.unwrap_or_default();
        let (id, object) =
            normalized(id, Object { definition, removal, facts, owner, origin, rank });
        Some((unit.try_into().ok()?, id, object))
    }
}

/// Spells the type `json` in the same way for all versions of PostgreSQL.
fn normalized(id: Id, object: Object) -> (Id, Object) {
    let id = id.renamed(&with_quoted_json(&id.parent), with_quoted_json);
    (id, object.rewritten(with_quoted_json))
}

/// A value of the type `json`.
struct Json<T>(T);

impl<T: DeserializeOwned> FromSql<'_> for Json<T> {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(serde_json::from_slice(raw)?))
    }

    fn accepts(sql_type: &Type) -> bool {
        *sql_type == Type::JSON
    }
}
