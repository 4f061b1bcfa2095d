//! The tables of one replica server, reloaded whenever its catalog changes.

use super::layout::{Attribute, Layout};
use crate::dump_roles;
use crate::error::problem;
use std::collections::BTreeMap;
use untorn_core::problem::Problem;
use untorn_core::record::table_name;
use untorn_pg_client::catalog_version::{CATALOG, WAL};
use untorn_pg_client::column_types::read_column_types;
use untorn_pg_client::{Failure, Sql, Target};

const TABLES: &str = "
    SELECT c.oid, n.nspname::text, c.relname::text, c.relkind = 'p',
           (SELECT ARRAY[s.nspname::text, p.relname::text] FROM pg_catalog.pg_inherits
            JOIN pg_catalog.pg_class p ON p.oid = inhparent JOIN pg_catalog.pg_namespace s ON s.oid = p.relnamespace
            WHERE c.relispartition AND inhrelid = c.oid),
           ARRAY(SELECT pg_catalog.format('ALTER COLUMN %I SET NOT NULL', attname) FROM pg_catalog.pg_attribute
                 WHERE c.relkind = 'p' AND attrelid = c.oid AND attnum > 0 AND attnotnull AND NOT attisdropped
                 UNION ALL
                 SELECT pg_catalog.format('DROP CONSTRAINT IF EXISTS %1$I, ADD CONSTRAINT %1$I %2$s', conname, pg_catalog.pg_get_constraintdef(oid))
                 FROM pg_catalog.pg_constraint WHERE c.relkind = 'p' AND conrelid = c.oid AND contype = 'c'),
           coalesce((SELECT p.relfilenode FROM pg_catalog.pg_inherits JOIN pg_catalog.pg_class p ON p.oid = inhrelid
                     WHERE c.relkind = 'p' AND inhparent = c.oid ORDER BY p.oid LIMIT 1), c.relfilenode),
           coalesce(a.names, '{}'), coalesce(a.numbers, '{}'), coalesce(a.xmins, '{}')
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace, LATERAL (
        SELECT pg_catalog.array_agg(attname::text), pg_catalog.array_agg(attnum), pg_catalog.array_agg(xmin::text::int8)
        FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) a (names, numbers, xmins)
    WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'";

pub(crate) struct WatchedTable {
    pub(crate) layout: Layout,
    pub(crate) is_partitioned: bool,
    /// The table that this one is a partition of.
    pub(crate) parent: Option<String>,
    /// The `ALTER TABLE` actions that a table needs before it can become a partition of this one.
    pub(crate) inherited: Vec<String>,
}

pub(crate) struct CatalogWatch {
    pub(crate) target: Target,
    /// A separate session, because the one that applies changes may be busy for hours.
    pub(crate) sql: Option<Sql>,
    wal: Option<String>,
    version: Option<String>,
    /// The tables, keyed by their names in the transaction log.
    pub(crate) tables: BTreeMap<String, WatchedTable>,
    /// The layouts that the replicated tables had when they were last compared, from
    /// `untorn.layouts`.
    pub(crate) stored_layouts: BTreeMap<String, Layout>,
    /// The layouts that differ from the stored ones and must be saved.
    pub(crate) changed_layouts: BTreeMap<String, Layout>,
}

impl CatalogWatch {
    pub(crate) fn new(target: Target) -> Self {
        let (tables, stored_layouts, changed_layouts) = Default::default();
        Self {
            target,
            sql: None,
            wal: None,
            version: None,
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
        let mut sql = self.take_session().await.map_err(|failure| self.problem(&failure))?;
        let rows = sql.rows(query).await.map_err(|failure| self.problem(&failure))?;
        self.sql = Some(sql);
        Ok(!rows.is_empty())
    }

    /// Reloads the tables if the catalog has changed, and returns whether it has.
    pub(crate) async fn refresh(&mut self) -> Result<bool, Failure> {
        let mut sql = self.take_session().await?;
        let wal = sql.text(WAL).await?;
        let query = format!("SELECT ({CATALOG}) || ({})", dump_roles::VERSION);
        let mut version =
            if wal == self.wal { self.version.clone() } else { sql.text(&query).await? };
        let has_changed = version != self.version;
        if has_changed {
            // One snapshot, because a table that is created and dropped leaves the version as it was.
            version = sql.text(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {query}")).await?;
            self.read(&mut sql).await?;
            sql.text("COMMIT; BEGIN").await?;
            // The next change repeats it. A concurrent one is the usual cause of a failure.
            if let Some(warning) = dump_roles::update(&mut sql).await? {
                tracing::warn!(parent: None, server = self.target.name(), "{warning}");
            }
            sql.text("COMMIT").await?;
        }
        (self.sql, self.wal, self.version) = (Some(sql), wal, version);
        Ok(has_changed)
    }

    async fn read(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        let tables = sql.query(TABLES, &[]).await?;
        let oids: Vec<u32> = tables.iter().map(|row| row.get(0)).collect();
        let mut types = read_column_types(sql, &oids).await?;
        let watched = tables.iter().map(|row| {
            let (names, numbers, xmins): (Vec<String>, Vec<i16>, Vec<i64>) =
                (row.get(7), row.get(8), row.get(9));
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
            let table =
                WatchedTable { layout, is_partitioned: row.get(3), parent, inherited: row.get(5) };
            (table_name(row.get(1), row.get(2)), table)
        });
        self.tables = watched.collect();
        let stored = sql.query("SELECT name, layout FROM untorn.layouts", &[]).await?;
        let parse =
            |row: &tokio_postgres::Row| Some((row.get(0), serde_json::from_str(row.get(1)).ok()?));
        self.stored_layouts = stored.iter().filter_map(parse).collect();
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
