//! Watches one replica server's catalog. A table is read again when its catalog rows change, and so is the
//! description of a schema that follows.

use super::layout::{Attribute, Layout, StoredLayout};
use crate::dump_roles;
use crate::error::problem;
use std::collections::{BTreeMap, HashSet};
use untorn_core::problem::Problem;
use untorn_core::record::table_name;
use untorn_pg_client::catalog_changes::{Fingerprints, Observation};
use untorn_pg_client::column_types::read_column_types;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, Target};
use untorn_schema::Describer;
use untorn_schema::roles::PolledRoles;

const TABLES: &str = "
    SELECT c.oid, n.nspname::text, c.relname::text, c.relkind = 'p',
           (SELECT ARRAY[s.nspname::text, p.relname::text] FROM pg_catalog.pg_inherits
            JOIN pg_catalog.pg_class p ON p.oid = inhparent JOIN pg_catalog.pg_namespace s ON s.oid = p.relnamespace
            WHERE c.relispartition AND inhrelid = c.oid),
           ARRAY(SELECT attname::text FROM pg_catalog.pg_attribute
                 WHERE c.relkind = 'p' AND attrelid = c.oid AND attnum > 0 AND attnotnull AND NOT attisdropped) AS required,
           coalesce((SELECT p.relfilenode FROM pg_catalog.pg_inherits JOIN pg_catalog.pg_class p ON p.oid = inhrelid
                     WHERE c.relkind = 'p' AND inhparent = c.oid ORDER BY p.oid LIMIT 1), c.relfilenode),
           coalesce(a.names, '{}'), coalesce(a.numbers, '{}'), coalesce(a.xmins, '{}'),
           coalesce(k.names, '{}') AS checks, coalesce(k.definitions, '{}') AS check_definitions
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace, LATERAL (
        SELECT pg_catalog.array_agg(attname::text), pg_catalog.array_agg(attnum), pg_catalog.array_agg(xmin::text::int8)
        FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) a (names, numbers, xmins), LATERAL (
        SELECT pg_catalog.array_agg(conname::text), pg_catalog.array_agg(coalesce(pg_catalog.pg_get_constraintdef(oid), ''))
        FROM pg_catalog.pg_constraint WHERE c.relkind = 'p' AND conrelid = c.oid AND contype = 'c') k (names, definitions)
    WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
        AND ($1::oid[] IS NULL OR c.oid = ANY ($1))";

/// The names of all stored layouts, and those of the tables $1.
const LAYOUTS: &str = "
    SELECT ARRAY(SELECT name FROM untorn.layouts), coalesce(pg_catalog.array_agg(name), '{}'),
        coalesce(pg_catalog.array_agg(layout), '{}')
    FROM untorn.layouts WHERE $1::text[] IS NULL OR name = ANY ($1)";

pub(crate) struct WatchedTable {
    pub(crate) layout: Layout,
    pub(crate) is_partitioned: bool,
    /// The table that this one is a partition of.
    pub(crate) parent: Option<String>,
    /// The columns that must be NOT NULL in a partition of this table.
    pub(crate) required: Vec<String>,
    /// The CHECK constraints that such a partition needs. The key is the constraint name.
    pub(crate) checks: BTreeMap<String, String>,
}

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

pub(crate) struct CatalogWatch {
    pub(crate) target: Target,
    /// A separate session, because the one that applies changes may be busy for hours.
    pub(crate) sql: Option<Sql>,
    wal: Option<String>,
    fingerprints: Fingerprints,
    /// See [`Observation::roles`].
    roles: Option<String>,
    /// Whether the catalog has changed since the last call of [`Self::check`].
    has_changed: bool,
    /// Why `tables` is outdated. A lock may keep either them or the schema from being read, and the other is still needed.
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
        let (tables, stored_layouts, changed_layouts) = Default::default();
        Self {
            target,
            sql: None,
            wal: None,
            fingerprints: Fingerprints::default(),
            roles: None,
            has_changed: false,
            failure: None,
            schema: None,
            tables,
            stored_layouts,
            changed_layouts,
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
            // The check of all tables must not wait long for one.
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

    /// Like [`Self::refresh`], and returns whether the catalog has changed since the last call of this method.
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
        let mut wal = sql.text(self.fingerprints.replica_activity()).await?;
        if wal == self.wal {
            self.sql = Some(sql);
            return Ok(());
        }
        let observation = self.target.watcher().begin(&sql).await?;
        sql.text("SAVEPOINT tables").await?;
        self.failure = self.read_changed_tables(&mut sql, &observation).await.err();
        // This also releases the locks.
        sql.text("ROLLBACK TO tables").await?;
        if self.failure.is_some() {
            wal = None;
        }
        if let Some(WatchedSchema { describer, roles, failure }) = &mut self.schema {
            roles.update(&mut sql, &observation).await?;
            *failure = describer.catch_up(&mut sql, &self.target, &observation).await.err();
            if failure.is_some() {
                wal = None;
            }
        }
        sql.text("ROLLBACK").await?;
        self.sql = Some(sql);
        self.wal = wal;
        Ok(())
    }

    /// Lets the owners of the tables dump the database.
    async fn update_dump_roles(&mut self) -> Result<(), Failure> {
        let mut sql = self.take_session().await?;
        sql.text(&format!("BEGIN; {}", briefly(""))).await?;
        dump_roles::hide_values(&mut sql, false).await?;
        // The next change repeats it. A concurrent one is the usual cause of a failure.
        if let Some(warning) = dump_roles::update(&mut sql).await? {
            tracing::warn!(parent: None, server = self.target.name(), "{warning}");
        }
        sql.text("COMMIT").await?;
        self.sql = Some(sql);
        Ok(())
    }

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
        // A partitioned table's layout has the file of one of its partitions.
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
        let oids: Vec<u32> = tables.iter().map(|row| row.get(0)).collect();
        let mut types = read_column_types(sql, &oids).await?;
        let watched = tables.iter().map(|row| {
            let names: Vec<String> = row.get(7);
            let numbers: Vec<i16> = row.get(8);
            let xmins: Vec<i64> = row.get(9);
            let attributes =
                numbers.into_iter().zip(xmins).map(|(number, xmin)| Attribute { number, xmin });
            let parent = row
                .get::<_, Option<Vec<&str>>>(4)
                .and_then(|name| Some(table_name(name.first()?, name.get(1)?)));
            let layout = Layout {
                oid: row.get(0),
                file: row.get(6),
                types: types.remove(&row.get(0)).unwrap_or_default(),
                columns: names.into_iter().zip(attributes).collect(),
            };
            let checks: Vec<String> = row.get("checks");
            let definitions: Vec<String> = row.get("check_definitions");
            let table = WatchedTable {
                layout,
                is_partitioned: row.get(3),
                parent,
                required: row.get("required"),
                checks: checks.into_iter().zip(definitions).collect(),
            };
            (table_name(row.get(1), row.get(2)), table)
        });
        let watched: BTreeMap<String, WatchedTable> = watched.collect();
        let names = only.as_ref().map(|_| Vec::from_iter(watched.keys()));
        let stored = sql.query(LAYOUTS, &[&names]).await?;

        let only: Option<HashSet<u32>> = only.map(HashSet::from_iter);
        self.tables
            .retain(|_, table| only.as_ref().is_some_and(|only| !only.contains(&table.layout.oid)));
        self.tables.extend(watched);
        if let Some(row) = stored.first() {
            // A migration deletes the layouts of the tables that it replaces.
            let all = HashSet::<&str>::from_iter(row.get::<_, Vec<&str>>(0));
            self.stored_layouts.retain(|name, _| all.contains(&**name));
            let layouts = row.get::<_, Vec<String>>(1).into_iter().zip(row.get::<_, Vec<&str>>(2));
            let parse = |(name, layout)| Some((name, serde_json::from_str(layout).ok()?));
            self.stored_layouts.extend(layouts.filter_map(parse));
        }
        self.changed_layouts.clear();
        Ok(())
    }

    pub(crate) async fn save_layouts(&mut self) -> Result<(), Failure> {
        if self.changed_layouts.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = self.changed_layouts.keys().cloned().collect();
        let layouts =
            self.changed_layouts.values().map(serde_json::to_string).collect::<Result<Vec<_>, _>>();
        let store = "INSERT INTO untorn.layouts SELECT * FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[]))
                     ON CONFLICT (name) DO UPDATE SET layout = excluded.layout";
        let mut sql = self.take_session().await?;
        sql.query(store, &[&names, &layouts.map_err(Failure::connection)?]).await?;
        self.sql = Some(sql);
        self.stored_layouts.append(&mut self.changed_layouts);
        Ok(())
    }
}
