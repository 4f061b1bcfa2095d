//! `replica.reject_writes`: a statement trigger that keeps applications from writing before the
//! promotion. Like every ordinary trigger, it does not fire for untorn.

use super::begin_before_promotion;
use crate::error::sql_state;
use crate::limits::GUARDS_PIPELINED;
use crate::tables::catalog_watch::CatalogWatch;
use futures::future::join_all;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::{Failure, Sql, literal, quote};

const REJECT: &str = "BEGIN RAISE read_only_sql_transaction USING
    MESSAGE = pg_catalog.format('table %I is a replica', TG_TABLE_NAME),
    HINT = 'Write to its source, or run untorn promote.'; END";
const ACCEPT: &str = "BEGIN RETURN NULL; END";

/// Those of these tables and their partition trees that lack the trigger. It locks none of them.
const UNGUARDED: &str = "
    WITH RECURSIVE below (part) AS (
        SELECT pg_catalog.unnest($1::oid[])
        UNION SELECT c.oid FROM below JOIN pg_catalog.pg_inherits ON inhparent = part
        JOIN pg_catalog.pg_class c ON c.oid = inhrelid AND c.relispartition)
    SELECT part::regclass::text FROM (
        TABLE below
        UNION SELECT relid::oid FROM pg_catalog.unnest($1::oid[]) AS t (oid), pg_catalog.pg_partition_ancestors(t.oid)) AS parts
    WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = part AND tgname = 'untorn_guard')";

/// Returns the statement that makes the triggers reject or accept writes, unless they do already.
/// Dropping them would have to wait for every reader.
pub(super) async fn switch_sql(sql: &mut Sql, rejects: bool) -> Result<Option<String>, Failure> {
    let body = if rejects { REJECT } else { ACCEPT };
    let query =
        "SELECT prosrc FROM pg_catalog.pg_proc WHERE oid = pg_catalog.to_regproc('untorn.guard')";
    let differs = sql.text(query).await?.as_deref().unwrap_or(ACCEPT) != body;
    let create = "CREATE OR REPLACE FUNCTION untorn.guard() RETURNS trigger LANGUAGE plpgsql";
    Ok(differs.then(|| format!("{create} AS {}", literal(body))))
}

impl CatalogWatch {
    /// Guards these tables, or none.
    pub(crate) async fn guard(&mut self, tables: Option<&[&str]>) -> Result<(), Problem> {
        let oids: Option<Vec<u32>> = tables.map(|names| {
            names.iter().filter_map(|name| Some(self.tables.get(*name)?.layout.oid)).collect()
        });
        let mut sql = self.take_session().await.map_err(|failure| self.problem(&failure))?;
        let denied = guard(&mut sql, oids).await.map_err(|failure| self.problem(&failure))?;
        self.sql = Some(sql);
        if denied.is_empty() {
            return Ok(());
        }
        let grant =
            format!("GRANT TRIGGER ON {} TO {};", denied.join(", "), quote(self.target.user()));
        Err(self
            .target
            .label()
            .problem(Kind::ReplicaPrivilege, "replica.reject_writes needs a trigger on each table")
            .with_sql(grant))
    }
}

/// Returns the tables on which the role may not create a trigger.
async fn guard(sql: &mut Sql, tables: Option<Vec<u32>>) -> Result<Vec<String>, Failure> {
    if let Some(switch) = switch_sql(sql, tables.is_some()).await? {
        if !begin_before_promotion(sql).await? {
            return sql.text("COMMIT").await.map(|_| Vec::new());
        }
        sql.text(&format!("{switch}; COMMIT")).await?;
    }
    match tables {
        Some(tables) => create_triggers(sql, &tables).await,
        None => Ok(Vec::new()),
    }
}

/// Returns the tables on which the role may not create one.
pub(super) async fn create_triggers(sql: &mut Sql, tables: &[u32]) -> Result<Vec<String>, Failure> {
    let mut denied = Vec::new();
    let tables: Vec<String> =
        sql.query(UNGUARDED, &[&tables]).await?.iter().map(|row| row.get(0)).collect();
    if !tables.is_empty() {
        sql.adapt_to_citus().await?;
    }
    for chunk in tables.chunks(GUARDS_PIPELINED) {
        let create = |table| {
            format!(
            "CREATE TRIGGER untorn_guard BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table}
             EXECUTE FUNCTION untorn.guard()"
        )
        };
        let statements: Vec<String> = chunk.iter().map(create).collect();
        let results = join_all(statements.iter().map(|statement| sql.shared_text(statement))).await;
        for (table, result) in chunk.iter().zip(results) {
            match result {
                Err(failure) if sql_state(&failure) == SqlState::INSUFFICIENT_PRIVILEGE => {
                    denied.push(table.clone())
                }
                result => drop(result?),
            }
        }
    }
    Ok(denied)
}
