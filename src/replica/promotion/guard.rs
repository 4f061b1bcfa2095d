//! Implements `replica.reject_writes`: a statement trigger on each table keeps applications from
//! writing before the promotion. It does not fire for untorn, whose sessions set
//! `session_replication_role` to `replica`.
//!
//! All triggers call `untorn.guard()`. Writes are allowed again by replacing that function's body,
//! because dropping the triggers would have to wait for every reader.

use super::begin_before_promotion;
use crate::error::sql_state;
use crate::limits::GUARDS_PIPELINED;
use crate::tables::catalog_watch::CatalogWatch;
use futures::future::join_all;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::{Failure, Sql, literal, quote};

/// The body of `untorn.guard()` while writes are rejected.
const REJECT: &str = "BEGIN RAISE read_only_sql_transaction USING
    MESSAGE = pg_catalog.format('table %I is a replica', TG_TABLE_NAME),
    HINT = 'Write to its source, or run untorn promote.'; END";
/// The body of `untorn.guard()` while writes are accepted.
const ACCEPT: &str = "BEGIN RETURN NULL; END";

/// Selects the tables that lack the trigger, among the tables $1 and their partition trees. It
/// locks none of them.
const UNGUARDED: &str = include_str!("unguarded_tables.sql");

/// What the triggers do with an application's writes.
#[derive(Clone, Copy)]
pub(super) enum Writes {
    Rejected,
    Accepted,
}

/// Returns the statement that makes the triggers reject or accept writes, or `None` if they already
/// do.
pub(super) async fn switch_sql(sql: &mut Sql, writes: Writes) -> Result<Option<String>, Failure> {
    let body = match writes {
        Writes::Rejected => REJECT,
        Writes::Accepted => ACCEPT,
    };
    let query =
        "SELECT prosrc FROM pg_catalog.pg_proc WHERE oid = pg_catalog.to_regproc('untorn.guard')";

    // If the function does not exist, there are no triggers, and writes are accepted.
    let differs = sql.text(query).await?.as_deref().unwrap_or(ACCEPT) != body;
    let create = "CREATE OR REPLACE FUNCTION untorn.guard() RETURNS trigger LANGUAGE plpgsql";
    Ok(differs.then(|| format!("{create} AS {}", literal(body))))
}

impl CatalogWatch {
    /// Makes these tables reject writes. With `None`, all tables accept them.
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

/// Switches the trigger function, and creates the missing triggers. Returns the tables on which the
/// role may not create one.
async fn guard(sql: &mut Sql, tables: Option<Vec<u32>>) -> Result<Vec<String>, Failure> {
    let writes = if tables.is_some() { Writes::Rejected } else { Writes::Accepted };
    if let Some(switch) = switch_sql(sql, writes).await? {
        if !begin_before_promotion(sql).await? {
            // A promoted server must keep accepting writes.
            sql.text("COMMIT").await?;
            return Ok(Vec::new());
        }
        sql.text(&format!("{switch}; COMMIT")).await?;
    }
    match tables {
        Some(tables) => create_triggers(sql, &tables).await,
        None => Ok(Vec::new()),
    }
}

/// Creates the trigger on each table that lacks it. Returns the tables on which the role may not
/// create one.
pub(super) async fn create_triggers(sql: &mut Sql, tables: &[u32]) -> Result<Vec<String>, Failure> {
    let mut denied = Vec::new();
    let tables: Vec<String> =
        sql.query(UNGUARDED, &[&tables]).await?.iter().map(|row| row.get("name")).collect();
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

        // The statements are pipelined, but each has its own transaction. So a denied table does
        // not affect the others, and only one table is locked at a time.
        let results = join_all(statements.iter().map(|statement| sql.shared_text(statement))).await;
        for (table, result) in chunk.iter().zip(results) {
            match result {
                Err(failure) if sql_state(&failure) == SqlState::INSUFFICIENT_PRIVILEGE => {
                    denied.push(table.clone())
                }
                Err(failure) => return Err(failure),
                Ok(_) => {}
            }
        }
    }
    Ok(denied)
}
