//! Keeps a copy of what one replica server's catalog says about its tables, for `checks::schema`. A
//! table is read again when its catalog rows change. If the replica follows the sources' schemas, a
//! description of its whole schema is kept up to date in the same way.

use super::layout::{Attribute, Layout, StoredLayout};
use crate::dump_roles;
use crate::error::problem;
use std::collections::{BTreeMap, HashSet};
use tokio_postgres::Row;
use untorn_core::definition::column_types::ColumnTypes;
use untorn_core::problem::Problem;
use untorn_core::record::table_name;
use untorn_pg_client::catalog_changes::{Commits, Fingerprints, Observation};
use untorn_pg_client::column_types::read_column_types;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, Target};
use untorn_schema::Describer;
use untorn_schema::roles::PolledRoles;

const TABLES: &str = include_str!("watched_tables.sql");

/// Returns the names of all stored layouts, and the layouts of the tables $1, or all if it is NULL.
const LAYOUTS: &str = "
    SELECT ARRAY(SELECT name FROM untorn.layouts) AS all_names,
           coalesce(pg_catalog.array_agg(name), '{}') AS names,
           coalesce(pg_catalog.array_agg(layout), '{}') AS layouts
    FROM untorn.layouts WHERE $1::text[] IS NULL OR name = ANY ($1)";

/// A table as it was last read from the catalog.
pub(crate) struct WatchedTable {
    pub(crate) layout: Layout,
    pub(crate) is_partitioned: bool,
    /// The table that this one is a partition of.
    pub(crate) parent: Option<String>,
    /// Whether a parent shows its rows although it is not attached (rule "mirrors").
    pub(crate) is_mirrored: bool,
    /// Whether the sources have different partitions of it, as of the last comparison.
    pub(crate) has_disputed_bounds: bool,
    /// The columns that must be NOT NULL in a partition of this table.
    pub(crate) required: Vec<String>,
    /// The CHECK constraints that such a partition needs. The key is the constraint name.
    pub(crate) checks: BTreeMap<String, String>,
}

impl WatchedTable {
    /// Reads a row of [`TABLES`].
    fn from_row(row: &Row, types: ColumnTypes) -> Self {
        let names: Vec<String> = row.get("column_names");
        let numbers: Vec<i16> = row.get("column_numbers");
        let xmins: Vec<i64> = row.get("column_xmins");
        let attributes =
            numbers.into_iter().zip(xmins).map(|(number, xmin)| Attribute { number, xmin });
        let columns = names.into_iter().zip(attributes).collect();

        let parent: Option<Vec<&str>> = row.get("parent");
        let parent = match parent.as_deref() {
            Some([schema, name]) => Some(table_name(schema, name)),
            _ => None,
        };

        let checks: Vec<String> = row.get("checks");
        let definitions: Vec<String> = row.get("check_definitions");
        Self {
            layout: Layout { oid: row.get("oid"), file: row.get("file"), types, columns },
            is_partitioned: row.get("is_partitioned"),
            parent,
            is_mirrored: row.get("is_mirrored"),
            has_disputed_bounds: false,
            required: row.get("required"),
            checks: checks.into_iter().zip(definitions).collect(),
        }
    }
}

/// The description of a server's whole schema, for a replica that follows the sources' schemas.
pub(crate) struct WatchedSchema {
    pub(crate) describer: Describer,
    pub(crate) roles: PolledRoles,
    /// Why the description is outdated.
    pub(crate) failure: Option<Failure>,
}

impl Default for WatchedSchema {
    fn default() -> Self {
        Self { describer: Describer::of_replica(), roles: PolledRoles::default(), failure: None }
    }
}

/// One watch for each of the replica's servers, in their order.
pub(crate) type CatalogWatches = tokio::sync::Mutex<Vec<CatalogWatch>>;

/// The signs that a server's catalog has changed, which cost far less than reading it.
enum Activity {
    Commits(Commits),
    /// A replica commits all the time, so a large catalog relies on the statistics instead. They
    /// may show other sessions' changes a little later.
    CatalogWrites(String),
}

impl Activity {
    async fn read(sql: &Sql, known: &Fingerprints) -> Result<Self, Failure> {
        match known.writes_if_large(sql).await? {
            Some(writes) => Ok(Self::CatalogWrites(writes)),
            None => Commits::read(sql).await.map(Self::Commits),
        }
    }

    fn has_catalog_of(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Commits(now), Self::Commits(earlier)) => now.has_catalog_of(earlier),
            (Self::CatalogWrites(now), Self::CatalogWrites(earlier)) => now == earlier,
            _ => false,
        }
    }
}

/// The cached catalog of one server.
pub(crate) struct CatalogWatch {
    pub(crate) target: Target,
    /// A separate session, because the one that applies changes may be busy for hours.
    pub(crate) sql: Option<Sql>,
    /// The server's activity at the last refresh. It is `None` after a failure, so that the next
    /// refresh tries again.
    activity: Option<Activity>,
    /// Identifies the state of the catalog that `tables` reflects.
    fingerprints: Fingerprints,
    /// See [`Observation::roles`].
    roles: Option<String>,
    /// Whether the catalog has changed since the last call of [`Self::check`].
    has_changed: bool,
    /// Why `tables` is outdated. The tables and the schema record their failures separately,
    /// because a lock may block reading one while the other is still needed.
    failure: Option<Failure>,
    /// `None` unless the schema follows.
    pub(crate) schema: Option<WatchedSchema>,
    /// The tables, keyed by their names in the transaction log.
    pub(crate) tables: BTreeMap<String, WatchedTable>,
    /// The layouts that the replicated tables had when they were last compared, from
    /// `untorn.layouts`.
    pub(crate) stored_layouts: BTreeMap<String, StoredLayout>,
    /// The layouts that differ from the stored ones and must be saved.
    pub(crate) changed_layouts: BTreeMap<String, StoredLayout>,
}

impl CatalogWatch {
    pub(crate) fn new(target: Target) -> Self {
        target.watcher().include_roles();
        Self {
            target,
            sql: None,
            activity: None,
            fingerprints: Fingerprints::default(),
            roles: None,
            has_changed: false,
            failure: None,
            schema: None,
            tables: BTreeMap::new(),
            stored_layouts: BTreeMap::new(),
            changed_layouts: BTreeMap::new(),
        }
    }

    pub(crate) fn problem(&self, failure: &Failure) -> Problem {
        problem(failure, &self.target.label(), self.target.user())
    }

    /// Takes the session, opening one if necessary. The caller puts it back unless an error
    /// occurred.
    pub(crate) async fn take_session(&mut self) -> Result<Sql, Failure> {
        match self.sql.take().and_then(Sql::if_alive) {
            Some(sql) => Ok(sql),
            // One locked table must not delay the check of all others for long.
            None => self.target.sql_with(&[("lock_timeout", "500ms")]).await,
        }
    }

    /// Whether a query returns any row.
    pub(crate) async fn has_rows(&mut self, query: &str) -> Result<bool, Problem> {
        let sql = self.take_session().await.map_err(|failure| self.problem(&failure))?;
        let rows = sql.rows(query).await.map_err(|failure| self.problem(&failure))?;
        self.sql = Some(sql);
        Ok(!rows.is_empty())
    }

    /// Like [`Self::refresh`], and returns whether the catalog has changed since the last call of
    /// this method.
    pub(crate) async fn check(&mut self) -> Result<bool, Failure> {
        self.refresh().await?;
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        if self.has_changed {
            self.update_dump_roles().await?;
        }
        Ok(std::mem::take(&mut self.has_changed))
    }

    /// Reads what has changed.
    pub(crate) async fn refresh(&mut self) -> Result<(), Failure> {
        let mut sql = self.take_session().await?;
        let now = Activity::read(&sql, &self.fingerprints).await?;
        let is_unchanged = self.activity.take().is_some_and(|earlier| now.has_catalog_of(&earlier));
        let mut activity = Some(now);
        if is_unchanged {
            self.sql = Some(sql);
            self.activity = activity;
            return Ok(());
        }

        // The tables and the schema are read in one transaction. The savepoint lets it continue if
        // reading the tables fails.
        let observation = self.target.watcher().begin(&sql).await?;
        sql.text("SAVEPOINT tables").await?;
        self.failure = self.read_changed_tables(&mut sql, &observation).await.err();
        // This also releases the locks.
        sql.text("ROLLBACK TO tables").await?;
        if self.failure.is_some() {
            activity = None;
        }

        if let Some(WatchedSchema { describer, roles, failure }) = &mut self.schema {
            roles.update(&mut sql, &observation).await?;
            *failure = describer.catch_up(&mut sql, &self.target, &observation).await.err();
            if failure.is_some() {
                activity = None;
            }
        }
        sql.text("ROLLBACK").await?;
        self.sql = Some(sql);
        self.activity = activity;
        Ok(())
    }

    /// Lets the owners of the tables dump the database.
    async fn update_dump_roles(&mut self) -> Result<(), Failure> {
        let mut sql = self.take_session().await?;
        sql.text(&format!("BEGIN; {}", briefly(""))).await?;
        dump_roles::hide_values(&mut sql, false).await?;
        // A failure is usually caused by a concurrent catalog change. The update is repeated after
        // every change, so a warning is enough.
        if let Some(warning) = dump_roles::update(&mut sql).await? {
            tracing::warn!(parent: None, server = self.target.name(), "{warning}");
        }
        sql.text("COMMIT").await?;
        self.sql = Some(sql);
        Ok(())
    }

    /// Reads the tables whose catalog rows have changed since the last successful call.
    async fn read_changed_tables(
        &mut self,
        sql: &mut Sql,
        observation: &Observation,
    ) -> Result<(), Failure> {
        self.has_changed |= self.roles != observation.roles;
        self.roles.clone_from(&observation.roles);
        let Some(changes) = self.fingerprints.changes_until(&observation.fingerprints) else {
            return Ok(());
        };
        let mut oids = changes.affected(sql).await?;
        // A partitioned table's layout has the file of one of its partitions. That can change
        // without its own catalog rows changing, so these tables are always read.
        let partitioned = self.tables.values().filter(|table| table.is_partitioned);
        if let Some(oids) = &mut oids {
            oids.extend(partitioned.map(|table| table.layout.oid));
        }
        self.read(sql, oids).await?;
        self.fingerprints = changes.fingerprints;
        self.has_changed = true;
        Ok(())
    }

    /// Reads the tables of these OIDs, or all.
    async fn read(&mut self, sql: &mut Sql, only: Option<Vec<u32>>) -> Result<(), Failure> {
        let tables = sql.query(TABLES, &[&only]).await?;
        let oids: Vec<u32> = tables.iter().map(|row| row.get("oid")).collect();
        let mut types = read_column_types(sql, &oids).await?;
        let mut watched = BTreeMap::new();
        for (row, oid) in tables.iter().zip(&oids) {
            let name = table_name(row.get("schema_name"), row.get("name"));
            let column_types = types.remove(oid).unwrap_or_default();
            watched.insert(name, WatchedTable::from_row(row, column_types));
        }
        let names = only.as_ref().map(|_| Vec::from_iter(watched.keys()));
        let stored = sql.query(LAYOUTS, &[&names]).await?;

        // A requested table that the query did not return has been dropped.
        if let Some(requested) = only {
            let requested: HashSet<u32> = requested.into_iter().collect();
            self.tables.retain(|_, table| !requested.contains(&table.layout.oid));
        } else {
            self.tables.clear();
        }
        self.tables.extend(watched);

        if let Some(row) = stored.first() {
            self.update_stored_layouts(row);
        }
        self.changed_layouts.clear();
        Ok(())
    }

    /// Updates `stored_layouts` from the result of [`LAYOUTS`].
    fn update_stored_layouts(&mut self, row: &Row) {
        // A migration deletes the layouts of the tables that it replaces.
        let all_names: Vec<&str> = row.get("all_names");
        let all_names: HashSet<&str> = all_names.into_iter().collect();
        self.stored_layouts.retain(|name, _| all_names.contains(name.as_str()));

        let names: Vec<String> = row.get("names");
        let layouts: Vec<&str> = row.get("layouts");
        for (name, json) in names.into_iter().zip(layouts) {
            if let Ok(layout) = serde_json::from_str(json) {
                self.stored_layouts.insert(name, layout);
            }
        }
    }

    /// Writes the changed layouts to `untorn.layouts`.
    pub(crate) async fn save_layouts(&mut self) -> Result<(), Failure> {
        if self.changed_layouts.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = self.changed_layouts.keys().cloned().collect();
        let layouts =
            self.changed_layouts.values().map(serde_json::to_string).collect::<Result<Vec<_>, _>>();
        let store = "INSERT INTO untorn.layouts
            SELECT * FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[]))
            ON CONFLICT (name) DO UPDATE SET layout = excluded.layout";
        let mut sql = self.take_session().await?;
        sql.query(store, &[&names, &layouts.map_err(Failure::connection)?]).await?;
        self.sql = Some(sql);
        self.stored_layouts.append(&mut self.changed_layouts);
        Ok(())
    }
}
