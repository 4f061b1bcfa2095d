//! The tables of one replica server, read again whenever its catalog changes.

use super::layout::{Attribute, Layout};
use crate::postgres::catalog_version::{CATALOG, WAL};
use crate::postgres::column_types;
use crate::postgres::{Failure, Sql, Target};
use crate::problem::Problem;
use crate::record::table_name;
use crate::tablet::postgres::error::problem;
use std::collections::BTreeMap;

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

pub(crate) struct HeldTable {
    pub(crate) layout: Layout,
    pub(crate) is_partitioned: bool,
    /// The table that it is a partition of.
    pub(crate) parent: Option<String>,
    /// What `ALTER TABLE` must do to a table before it can become a partition of this one.
    pub(crate) inherited: Vec<String>,
}

pub(crate) struct CatalogWatch {
    pub(crate) target: Target,
    /// A session of its own: the one that applies may be busy for hours.
    pub(crate) sql: Option<Sql>,
    wal: Option<String>,
    version: Option<String>,
    /// By the names that the log gives tables.
    pub(crate) tables: BTreeMap<String, HeldTable>,
    /// What `untorn.layouts` says that replicated tables had when they were last compared.
    pub(crate) remembered: BTreeMap<String, Layout>,
    /// Tables whose layouts differ from that.
    pub(crate) to_remember: BTreeMap<String, Layout>,
}

impl CatalogWatch {
    pub(crate) fn new(target: Target) -> Self {
        let (tables, remembered, to_remember) = Default::default();
        Self { target, sql: None, wal: None, version: None, tables, remembered, to_remember }
    }

    pub(crate) fn problem(&self, failure: &Failure) -> Problem {
        problem(failure, &self.target.label(), self.target.user())
    }

    /// The session, to be put back by whoever has used it without an error.
    pub(crate) async fn take_session(&mut self) -> Result<Sql, Failure> {
        match self.sql.take().and_then(Sql::alive) {
            Some(sql) => Ok(sql),
            // Readers queue up behind an ALTER TABLE that waits.
            None => self.target.sql_with(&[("lock_timeout", "500ms")]).await,
        }
    }

    /// Returns whether the catalog has changed.
    pub(crate) async fn refresh(&mut self) -> Result<bool, Failure> {
        let mut sql = self.take_session().await?;
        let wal = sql.text(WAL).await?;
        let version = if wal == self.wal { self.version.clone() } else { sql.text(CATALOG).await? };
        let has_changed = version != self.version;
        if has_changed {
            self.read(&mut sql).await?;
        }
        (self.sql, self.wal, self.version) = (Some(sql), wal, version);
        Ok(has_changed)
    }

    async fn read(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        let tables = sql.query(TABLES, &[]).await?;
        let oids: Vec<u32> = tables.iter().map(|row| row.get(0)).collect();
        let mut types = column_types::of_tables(sql, &oids).await?;
        let held = tables.iter().map(|row| {
            let (names, numbers, xmins): (Vec<String>, Vec<i16>, Vec<i64>) = (row.get(7), row.get(8), row.get(9));
            let attributes = numbers.into_iter().zip(xmins).map(|(number, xmin)| Attribute { number, xmin });
            let parent =
                row.get::<_, Option<Vec<&str>>>(4).and_then(|name| Some(table_name(name.first()?, name.get(1)?)));
            let layout = Layout {
                oid: row.get(0),
                file: row.get(6),
                types: types.remove(&row.get(0)).unwrap_or_default(),
                columns: names.into_iter().zip(attributes).collect(),
            };
            let table = HeldTable { layout, is_partitioned: row.get(3), parent, inherited: row.get(5) };
            (table_name(row.get(1), row.get(2)), table)
        });
        self.tables = held.collect();
        let remembered = sql.query("SELECT name, layout FROM untorn.layouts", &[]).await?;
        let parse = |row: &tokio_postgres::Row| Some((row.get(0), serde_json::from_str(row.get(1)).ok()?));
        self.remembered = remembered.iter().filter_map(parse).collect();
        self.to_remember.clear();
        Ok(())
    }

    pub(crate) async fn remember_layouts(&mut self) -> Result<(), Failure> {
        if self.to_remember.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = self.to_remember.keys().cloned().collect();
        let layouts = self.to_remember.values().map(serde_json::to_string).collect::<Result<Vec<_>, _>>();
        let store = "INSERT INTO untorn.layouts SELECT * FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[]))
                     ON CONFLICT (name) DO UPDATE SET layout = excluded.layout";
        let mut sql = self.take_session().await?;
        sql.query(store, &[&names, &layouts.map_err(Failure::lost)?]).await?;
        self.sql = Some(sql);
        self.remembered.append(&mut self.to_remember);
        Ok(())
    }
}
