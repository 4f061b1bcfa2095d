//! `untorn.unlogged` has a row for each UNLOGGED table that was written to. A server crash empties
//! it together with those tables.

use super::names::quoted;
use crate::sessions::session::ReplicaSession;
use std::collections::BTreeMap;
use untorn_core::record::{TableId, TableSchema};
use untorn_pg_client::Failure;

/// The tables that lost their rows, with their names.
pub(crate) type EmptiedTables = BTreeMap<TableId, String>;

impl ReplicaSession {
    /// Records that a table has rows which a crash would remove, in the open transaction.
    pub(crate) async fn note_unlogged(&mut self, table: TableId) -> Result<(), Failure> {
        let insert = "INSERT INTO untorn.unlogged (table_id) VALUES ($1) ON CONFLICT DO NOTHING";
        self.execute(insert, &[&i64::from(table.0)]).await.map(|_| ())
    }

    /// Returns those of `tables` that a crash has emptied.
    pub(crate) async fn emptied_tables(
        &mut self,
        tables: &[TableSchema],
    ) -> Result<EmptiedTables, Failure> {
        let ids: Vec<i64> = tables.iter().map(|table| i64::from(table.table.0)).collect();
        let names: Vec<String> = tables.iter().map(|table| quoted(&table.name)).collect();
        let emptied = "SELECT t.id FROM ROWS FROM (pg_catalog.unnest($1::int8[]), pg_catalog.unnest($2::text[])) AS t (id, name)
                       WHERE EXISTS (SELECT FROM untorn.writers w WHERE w.table_id = t.id)
                         AND NOT EXISTS (SELECT FROM untorn.unlogged u WHERE u.table_id = t.id)
                         AND EXISTS (SELECT FROM pg_catalog.pg_class c WHERE c.relpersistence = 'u' AND c.relkind = 'r'
                                     AND (c.oid = pg_catalog.to_regclass(t.name)
                                          OR pg_catalog.to_regclass(t.name) IN (SELECT relid FROM pg_catalog.pg_partition_ancestors(c.oid))))";
        let found: Vec<i64> =
            self.query(emptied, &[&ids, &names]).await?.iter().map(|row| row.get(0)).collect();
        let lost = tables.iter().filter(|table| found.contains(&i64::from(table.table.0)));
        Ok(lost.map(|table| (table.table, table.name.clone())).collect())
    }
}
