//! Keeps the description of a source's schema current, as its [watcher](Target::watcher) finds
//! changes.

use crate::catalog::Catalog;
use crate::describe::Describer;
use crate::object::Kind;
use crate::roles::{PolledRoles, Roles};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use untorn_core::record::XidSnapshot;
use untorn_pg_client::catalog_changes::{Observation, WAL};
use untorn_pg_client::{Failure, Sql, Target};

/// A source's objects as of one snapshot. The server prints names and definitions from its newest
/// catalog, so they may include a commit that the snapshot does not see.
#[derive(Clone)]
pub struct Reading {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) snapshot: XidSnapshot,
    /// Every transaction that the snapshot sees ends at or before this position.
    pub(crate) wal: u64,
    /// See [`Observation::has_notes`].
    pub(crate) has_notes: bool,
    /// The total of the catalog's fingerprints.
    pub(crate) total: Option<i64>,
}

/// The populated materialized views by their quoted names. Each has the XID that has last written
/// its row in `pg_class`, as every refresh does, also a concurrent one.
pub type ViewVersions = BTreeMap<String, i64>;

async fn view_versions(sql: &Sql, catalog: &Catalog) -> Result<ViewVersions, Failure> {
    let views = catalog.units().filter(|(_, unit)| unit.kind() == Some(Kind::MaterializedView));
    let oids: Vec<u32> = views.map(|(oid, _)| oid).collect();
    let mut versions = ViewVersions::new();
    if oids.is_empty() {
        return Ok(versions);
    }
    let query = "SELECT oid, xmin::text::int8 AS version FROM pg_class \
                 WHERE oid = ANY ($1) AND relispopulated";
    for row in sql.query_cached(query, &[&oids]).await? {
        if let Some(name) = catalog.unit(row.try_get("oid")?).and_then(|unit| unit.name.clone()) {
            versions.insert(name, row.try_get("version")?);
        }
    }
    Ok(versions)
}

/// A server's schema, with a session in which it is described. That may wait for a lock, so no
/// stream shares it.
pub struct Watch {
    pub target: Target,
    sql: Option<Sql>,
    describer: Describer,
    /// The newest observation for which the description is valid, and a time after its snapshot was
    /// taken.
    observed: Option<(Arc<Observation>, Instant)>,
    roles: PolledRoles,
    /// `None` until they have been read for the current description.
    views: Option<Arc<ViewVersions>>,
}

impl Watch {
    #[must_use]
    pub fn new(target: Target) -> Self {
        target.watcher().include_roles();
        Self {
            target,
            sql: None,
            describer: Describer::default(),
            observed: None,
            roles: PolledRoles::default(),
            views: None,
        }
    }

    /// See [`Describer::of_replica`].
    #[must_use]
    pub fn of_replica(target: Target) -> Self {
        Self { describer: Describer::of_replica(), ..Self::new(target) }
    }

    /// Supplies an earlier process's description, which is used if the catalog has not changed
    /// since.
    pub fn offer(&mut self, catalog: &Arc<Catalog>, total: i64) {
        self.describer.offer(catalog, total);
    }

    /// Returns the last result of [`Self::read`] with its place in the WAL.
    #[must_use]
    pub fn reading(&self) -> Option<Reading> {
        let (observation, _) = self.observed.as_ref()?;
        Some(Reading {
            catalog: Arc::clone(self.describer.catalog()),
            snapshot: observation.snapshot.clone(),
            wal: observation.wal_end,
            has_notes: observation.has_notes,
            total: observation.fingerprints.total(),
        })
    }

    /// Returns the server's roles. [`Self::read`] updates them even if a lock keeps it from the
    /// schema.
    #[must_use]
    pub fn roles(&self) -> Option<Arc<Roles>> {
        self.roles.roles.clone()
    }

    /// Returns the materialized views, as of the last [`Self::read`].
    #[must_use]
    pub fn views(&self) -> Option<Arc<ViewVersions>> {
        self.views.clone()
    }

    /// Like [`Self::read`], but asks the server nothing if its watcher has found it unchanged
    /// within this time.
    pub async fn read_unless_observed(&mut self, age: Duration) -> Result<Arc<Catalog>, Failure> {
        if let Some(recent) = self.target.watcher().recent(age)
            && let Some((_, read_at)) = self.observed
            && self.describer.is_current(&recent)
            && self.roles.are_current(&recent)
        {
            // Of two concurrent observations, either may have the older snapshot.
            if recent.began_at >= read_at {
                self.observed = Some((recent, Instant::now()));
            }
            return Ok(Arc::clone(self.describer.catalog()));
        }
        self.read().await
    }

    /// Returns the same `Arc` while the schema is unchanged. An object that is being changed may be
    /// described inconsistently, but never twice in a row.
    pub async fn read(&mut self) -> Result<Arc<Catalog>, Failure> {
        // A call that fails or is canceled may leave a description that is newer than this.
        let observed = self.observed.take();
        let mut sql = match self.sql.take().and_then(Sql::if_alive) {
            Some(sql) => sql,
            None => self.target.sql_with(&[("search_path", ""), ("lock_timeout", "300ms")]).await?,
        };
        // If the server has written nothing, its catalog cannot have changed.
        let observation = match observed {
            Some((last, _)) if sql.text(WAL).await?.as_ref() == Some(&last.activity) => last,
            _ => self.observe(&mut sql).await?,
        };
        self.target.watcher().confirm(&observation.activity);
        self.observed = Some((observation, Instant::now()));
        self.sql = Some(sql);
        Ok(Arc::clone(self.describer.catalog()))
    }

    async fn observe(&mut self, sql: &mut Sql) -> Result<Arc<Observation>, Failure> {
        let observation = self.target.watcher().begin(sql).await?;
        self.roles.update(sql, &observation).await?;
        if !self.describer.is_current(&observation) {
            self.views = None;
            self.describer.catch_up(sql, &self.target, &observation).await?;
        }
        if self.views.is_none() {
            self.views = Some(Arc::new(view_versions(sql, self.describer.catalog()).await?));
        }
        sql.text("COMMIT").await?;
        Ok(observation)
    }
}
