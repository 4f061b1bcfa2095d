//! Implements `replica.reject_writes`: a statement trigger on each table keeps applications from
//! writing before the promotion. It does not fire for untorn, whose sessions set
//! `session_replication_role` to `replica`.
//!
//! All triggers call one function. Writes are allowed again by replacing that function's body,
//! because dropping the triggers would have to wait for every reader.
//!
//! A dump without the schema `untorn` contains the triggers. So they call an *outer* function, which
//! has a schema of its own. It rejects writes only if the *inner* function `untorn.guard()` does too.
//! A restored dump thus accepts writes, and so does a replica that version 0.3.0 has promoted.

use super::begin_before_promotion;
use crate::error::sql_state;
use crate::limits::{GUARDS_PIPELINED, UNGUARDED_TABLES_NAMED};
use crate::tables::catalog_watch::CatalogWatch;
use futures::future::join_all;
use tokio_postgres::error::SqlState;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Sql, literal, quote};

/// The outer function's schema. No version of untorn replicates a schema with this prefix. If the
/// role may not create it, the triggers call the inner function.
const SCHEMA: &str = "untorn_notes_guard";

/// The inner function's body while writes are rejected.
const REJECT: &str = "BEGIN RAISE read_only_sql_transaction USING
    MESSAGE = pg_catalog.format('table %I is a replica', TG_TABLE_NAME),
    HINT = 'Write to its source, or run untorn promote.'; END";
/// The body of both functions while writes are accepted.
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

impl Writes {
    fn inner_body(self) -> &'static str {
        match self {
            Self::Rejected => REJECT,
            Self::Accepted => ACCEPT,
        }
    }

    fn outer_body(self) -> String {
        // A snapshot from before the switch sees no rejecting function, and must not write either.
        match self {
            Self::Rejected => format!(
                "BEGIN IF ARRAY(SELECT nspname FROM pg_catalog.pg_proc
    JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    WHERE proname = 'guard' AND nspname IN ('untorn', '{SCHEMA}') AND prosrc <> '{ACCEPT}'
) = '{{{SCHEMA}}}' THEN RETURN NULL; END IF; {REJECT}; END"
            ),
            Self::Accepted => ACCEPT.to_owned(),
        }
    }
}

/// The functions, as the catalog shows them.
struct Functions {
    /// `None` if the function does not exist. Writes are accepted then.
    inner_body: Option<String>,
    outer_body: Option<String>,
    may_create_schema: bool,
}

impl Functions {
    async fn read(sql: &Sql) -> Result<Self, Failure> {
        let rows = sql.query_cached(include_str!("guard_function.sql"), &[&SCHEMA]).await?;
        let row = rows.first().ok_or_else(|| Failure::connection("the server returned no row"))?;
        Ok(Self {
            inner_body: row.try_get("inner_body")?,
            outer_body: row.try_get("outer_body")?,
            may_create_schema: row.try_get("may_create_schema")?,
        })
    }

    /// Whether the triggers treat writes this way.
    fn make(&self, writes: Writes) -> bool {
        self.inner_body.as_deref().unwrap_or(ACCEPT) == writes.inner_body()
            && self.outer_body.as_ref().is_none_or(|body| *body == writes.outer_body())
    }
}

pub(super) async fn rejects_writes(sql: &Sql) -> Result<bool, Failure> {
    Ok(Functions::read(sql).await?.inner_body.is_some_and(|body| body != ACCEPT))
}

/// Returns the statement that makes the triggers reject or accept writes, or `None` if they already
/// do.
pub(super) async fn switch_sql(sql: &mut Sql, writes: Writes) -> Result<Option<String>, Failure> {
    let functions = Functions::read(sql).await?;
    let lacks_outer = functions.may_create_schema && functions.inner_body.is_some();
    if functions.make(writes) && !lacks_outer {
        return Ok(None);
    }
    let define = |schema: &str, body: &str| {
        let body = literal(body);
        format!(
            "CREATE OR REPLACE FUNCTION {schema}.guard() RETURNS trigger LANGUAGE plpgsql AS {body}"
        )
    };

    let mut statements = Vec::new();
    if functions.may_create_schema {
        statements.push(format!("CREATE SCHEMA {SCHEMA}"));
    }
    if lacks_outer {
        // The existing triggers follow their function.
        statements.push(format!("ALTER FUNCTION untorn.guard() SET SCHEMA {SCHEMA}"));
    }
    if functions.may_create_schema || functions.outer_body.is_some() {
        statements.push(define(SCHEMA, &writes.outer_body()));
    }
    statements.push(define("untorn", writes.inner_body()));
    Ok(Some(statements.join("; ")))
}

/// The tables on which a trigger could not be created.
#[derive(Default)]
pub(super) struct Unguarded {
    /// The role lacks the privilege `TRIGGER` on these.
    pub(super) denied: Vec<String>,
    /// These were locked or dropped by another session.
    pub(super) busy: Vec<(String, Failure)>,
}

impl CatalogWatch {
    /// Makes these tables reject writes. With `None`, all tables accept them. Returns warnings
    /// about those that still accept them. Their rows are right, so replication continues.
    pub(crate) async fn guard(&mut self, tables: Option<&[&str]>) -> Result<Vec<String>, Problem> {
        if tables.unwrap_or_default().iter().any(|name| !self.tables.contains_key(*name)) {
            self.refresh().await.map_err(|failure| self.problem(&failure))?;
        }
        let oids: Option<Vec<u32>> = tables.map(|names| {
            names.iter().filter_map(|name| Some(self.tables.get(*name)?.layout.oid)).collect()
        });
        let mut sql = self.take_session().await.map_err(|failure| self.problem(&failure))?;
        let unguarded = guard(&mut sql, oids).await.map_err(|failure| self.problem(&failure))?;
        self.sql = Some(sql);

        let server = self.target.name();
        let mut warnings = Vec::new();
        if !unguarded.denied.is_empty() {
            let named = &unguarded.denied[..unguarded.denied.len().min(UNGUARDED_TABLES_NAMED)];
            warnings.push(format!(
                "other clients can write to replicated tables at {server}, because untorn may not \
                 create a trigger on them; run there: GRANT TRIGGER ON {} TO {};",
                named.join(", "),
                quote(self.target.user())
            ));
        }
        if let Some((table, _)) = unguarded.busy.first() {
            warnings.push(format!(
                "other clients can write to table {table} at {server} until untorn gets the lock \
                 to create a trigger on it"
            ));
        }
        Ok(warnings)
    }
}

/// Switches the trigger function, and creates the missing triggers.
async fn guard(sql: &mut Sql, tables: Option<Vec<u32>>) -> Result<Unguarded, Failure> {
    let writes = if tables.is_some() { Writes::Rejected } else { Writes::Accepted };
    if let Some(switch) = switch_sql(sql, writes).await? {
        if !begin_before_promotion(sql).await? {
            // A promoted server must keep accepting writes.
            sql.text("COMMIT").await?;
            return Ok(Unguarded::default());
        }
        sql.text(&format!("{switch}; COMMIT")).await?;
    }
    match tables {
        Some(tables) => create_triggers(sql, &tables).await,
        None => Ok(Unguarded::default()),
    }
}

/// Creates the trigger on each table that lacks it.
pub(super) async fn create_triggers(sql: &mut Sql, oids: &[u32]) -> Result<Unguarded, Failure> {
    let mut unguarded = Unguarded::default();
    let mut tables: Vec<String> = Vec::new();
    for row in sql.query(UNGUARDED, &[&oids]).await? {
        let list = if row.try_get("is_allowed")? { &mut tables } else { &mut unguarded.denied };
        list.push(row.try_get("name")?);
    }
    if tables.is_empty() {
        return Ok(unguarded);
    }
    sql.adapt_to_citus().await?;
    let schema = if Functions::read(sql).await?.outer_body.is_some() { SCHEMA } else { "untorn" };

    for chunk in tables.chunks(GUARDS_PIPELINED) {
        // The next synchronous commit flushes them all, and a lost one is created again.
        let create = |table| {
            format!(
                "SET LOCAL synchronous_commit = off;
             CREATE OR REPLACE TRIGGER untorn_guard
             BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table}
             EXECUTE FUNCTION {schema}.guard()"
            )
        };
        let statements: Vec<String> = chunk.iter().map(create).collect();

        // The statements are pipelined, but each has its own transaction. So a denied table does
        // not affect the others, and only one table is locked at a time.
        let results = join_all(statements.iter().map(|statement| sql.shared_text(statement))).await;
        for (table, result) in chunk.iter().zip(results) {
            let Err(failure) = result else { continue };
            match sql_state(&failure) {
                SqlState::INSUFFICIENT_PRIVILEGE => unguarded.denied.push(table.clone()),
                SqlState::LOCK_NOT_AVAILABLE
                | SqlState::T_R_DEADLOCK_DETECTED
                | SqlState::UNDEFINED_TABLE
                | SqlState::INVALID_SCHEMA_NAME => unguarded.busy.push((table.clone(), failure)),
                _ => return Err(failure),
            }
        }
    }
    Ok(unguarded)
}
