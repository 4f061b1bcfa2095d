//! Names a table in the queries that verify it.

use crate::tables::names::relation_expr;
use untorn_pg_client::planning::Planning;
use untorn_pg_client::{Failure, Sql, quote};
use untorn_schema::{UNFILLED_PREFIX, real_name};

const FIND: &str = "SELECT oid, relkind = 'p' AS is_partitioned,
        ARRAY(SELECT attname::text FROM pg_catalog.pg_attribute
              WHERE attrelid = c.oid AND pg_catalog.starts_with(attname, $2)) AS hidden
    FROM pg_catalog.pg_class c WHERE oid = pg_catalog.to_regclass($1)";

/// A table on one server.
pub(super) struct ReadRelation {
    table: String,
    /// The private names of the columns that are being backfilled.
    hidden: Vec<String>,
    planning: Planning,
}

impl ReadRelation {
    /// Looks up a quoted table. If it is missing, its query reports that.
    pub(super) async fn find(sql: &Sql, table: &str) -> Result<Self, Failure> {
        let rows = sql.query_cached(FIND, &[&table, &UNFILLED_PREFIX]).await?;
        let oids = Vec::from_iter(rows.iter().map(|row| row.get("oid")));
        let is_partitioned = rows.iter().any(|row| row.get("is_partitioned"));
        let planning = Planning::load(sql, &oids).await?;
        let hidden = rows.iter().flat_map(|row| row.get::<_, Vec<String>>("hidden")).collect();
        Ok(Self { table: relation_expr(table, is_partitioned), hidden, planning })
    }

    /// Makes a query of a backfilled column fail, as it does for the table's other readers.
    pub(super) fn omit_unfilled(&mut self) {
        self.hidden.clear();
    }

    /// Prepares the session for one query, and returns the item for its `FROM`. That needs an alias.
    pub(super) async fn prepare(&self, sql: &Sql) -> Result<String, Failure> {
        let mut expression = self.table.clone();
        for name in &self.hidden {
            let column = format!("{} AS {}", quote(name), quote(real_name(name)));
            expression = format!("(SELECT *, {column} FROM {expression} AS t)");
        }
        self.planning.prepare(sql, &expression).await
    }
}
