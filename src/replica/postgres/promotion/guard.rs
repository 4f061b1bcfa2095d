//! Implements `replica.reject_writes`: a statement trigger on each table keeps applications from
//! writing before the promotion. It does not fire for untorn, whose sessions set
//! `session_replication_role` to `replica`.
//!
//! All triggers call one function. Writes are allowed again by replacing that function's body,
//! because dropping the triggers would have to wait for every reader.
//!
//! A dump contains the triggers, and one of single tables contains no function. So a trigger names
//! only built-in functions, and its condition calls `reject` by name, while PUBLIC may use that
//! function's schema. It raises an error only if the *inner* function `untorn.guard()` would too.
//! A restored dump thus accepts writes, and so does a replica that version 0.3.0 has promoted.
//!
//! The triggers that earlier releases have created call an *outer* function, which is like `reject`.
//! So do those on Citus, where the condition would not work on a shard. Citus creates a moved
//! shard's trigger as the table's owner, so PUBLIC may always use the outer function's schema there.

use super::begin_before_promotion;
use crate::error::sql_state;
use crate::limits::{GUARDS_PIPELINED, UNGUARDED_TABLES_NAMED};
use crate::tables::catalog_watch::CatalogWatch;
use futures::future::join_all;
use tokio_postgres::error::SqlState;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Sql, literal, quote};

/// The schema of `reject` and the outer function. No version of untorn replicates a schema with this
/// prefix. If the role may not create it, the triggers call the inner function.
const SCHEMA: &str = "untorn_notes_guard";

/// The body of both functions while writes are accepted.
const ACCEPT: &str = "BEGIN RETURN NULL; END";

/// Selects the tables that lack the trigger, among the tables $1 and their partition trees. It
/// locks none of them.
const UNGUARDED: &str = include_str!("unguarded_tables.sql");

/// What the triggers do with an application's writes.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Writes {
    Rejected,
    Accepted,
}

impl Writes {
    fn inner_body(self) -> String {
        match self {
            Self::Rejected => raise("TG_TABLE_NAME"),
            Self::Accepted => ACCEPT.to_owned(),
        }
    }

    fn outer_body(self) -> String {
        match self {
            Self::Rejected => raise_like_inner("TG_TABLE_NAME", "RETURN NULL"),
            Self::Accepted => ACCEPT.to_owned(),
        }
    }
}

/// Returns the block that rejects a write to the table whose name this expression gives.
fn raise(table: &str) -> String {
    format!(
        "BEGIN RAISE read_only_sql_transaction USING
    MESSAGE = pg_catalog.format('table %I is a replica', {table}),
    HINT = 'Write to its source, or run untorn promote.'; END"
    )
}

/// Like [`raise`], but the block runs the statement `accept` unless the inner function rejects.
fn raise_like_inner(table: &str, accept: &str) -> String {
    // A snapshot from before the switch sees no rejecting function, and must not write either.
    format!(
        "BEGIN IF ARRAY(SELECT nspname FROM pg_catalog.pg_proc
    JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    WHERE proname = 'guard' AND nspname IN ('untorn', '{SCHEMA}') AND prosrc <> '{ACCEPT}'
) = '{{{SCHEMA}}}' THEN {accept}; END IF; {}; END",
        raise(table)
    )
}

/// The functions, as the catalog shows them.
struct Functions {
    /// `None` if the function does not exist. Writes are accepted then.
    inner_body: Option<String>,
    outer_body: Option<String>,
    may_create_schema: bool,
    /// Whether the triggers' conditions call `reject`.
    is_schema_public: bool,
    has_citus: bool,
}

impl Functions {
    async fn read(sql: &Sql) -> Result<Self, Failure> {
        let rows = sql.query_cached(include_str!("guard_function.sql"), &[&SCHEMA]).await?;
        let row = rows.first().ok_or_else(|| Failure::connection("the server returned no row"))?;
        Ok(Self {
            inner_body: row.try_get("inner_body")?,
            outer_body: row.try_get("outer_body")?,
            may_create_schema: row.try_get("may_create_schema")?,
            is_schema_public: row.try_get("is_schema_public")?,
            has_citus: row.try_get("has_citus")?,
        })
    }

    /// Whether the triggers treat writes this way.
    fn make(&self, writes: Writes) -> bool {
        let must_be_public = writes == Writes::Rejected || self.has_citus;
        let is_outer_right = |body: &String| {
            *body == self.wanted_outer_body(writes) && self.is_schema_public == must_be_public
        };
        self.inner_body.as_deref().unwrap_or(ACCEPT) == writes.inner_body()
            && self.outer_body.as_ref().is_none_or(is_outer_right)
    }

    fn wanted_outer_body(&self, writes: Writes) -> String {
        let body = writes.outer_body();
        // Citus gives its workers the inner function only when that is defined. With another text,
        // both functions are defined again in a database that has got Citus since.
        if self.has_citus && writes == Writes::Rejected {
            return format!("{body} -- with Citus");
        }
        body
    }

    /// Whether new triggers name only built-in functions.
    fn uses_condition(&self) -> bool {
        self.has_schema() && !self.has_citus
    }

    /// Whether [`SCHEMA`] is untorn's, or will be.
    fn has_schema(&self) -> bool {
        self.may_create_schema || self.outer_body.is_some()
    }

    /// Returns the statements that create a table's trigger.
    fn trigger_sql(&self, table: &str) -> String {
        let action = if self.uses_condition() {
            // The condition raises an error or is false, so this function is never called. A
            // promoted server parses the condition for each write, so keep it small. Role 0 is
            // PUBLIC. Where a dump was restored, any role may have created the schema, so its owner
            // must be one that could put a trigger on the table anyway. That needs a query of its
            // own, because merely planning a call can run code.
            format!(
                "WHEN (pg_catalog.has_schema_privilege(
                    '0'::oid, pg_catalog.to_regnamespace('{SCHEMA}'), 'USAGE') IS TRUE
                AND pg_catalog.query_to_xml(pg_catalog.concat(
                    'SELECT FROM pg_catalog.pg_namespace WHERE nspname = ''{SCHEMA}'' \
                     AND pg_catalog.has_table_privilege(nspowner, ', {0}::regclass::oid, \
                     ', ''TRIGGER'')'), false, true, '')::text <> ''
                AND pg_catalog.query_to_xml(
                    pg_catalog.concat('SELECT FROM {SCHEMA}.reject(', {0}::regclass::oid, ')'),
                    false, false, '') IS NULL)
                EXECUTE FUNCTION pg_catalog.suppress_redundant_updates_trigger()",
                literal(table)
            )
        } else if self.outer_body.is_some() {
            format!("EXECUTE FUNCTION {SCHEMA}.guard()")
        } else {
            "EXECUTE FUNCTION untorn.guard()".to_owned()
        };
        let create = |events: &str| {
            format!("CREATE OR REPLACE TRIGGER untorn_guard BEFORE {events} ON {table} {action}")
        };
        let complete = create("INSERT OR UPDATE OR DELETE OR TRUNCATE");
        if self.has_citus {
            // Only the shards' triggers fire for rows, but Citus does not pass a trigger on to the
            // shards if it includes TRUNCATE. So they keep the first form.
            return format!("{}; {complete}", create("INSERT OR UPDATE OR DELETE"));
        }
        complete
    }

    /// Returns those of these tables that lack the trigger: first the ones on which the role may
    /// create it, and then the others.
    async fn unguarded(&self, sql: &mut Sql, oids: &[u32]) -> Result<[Vec<String>; 2], Failure> {
        let mut allowed = Vec::new();
        let mut denied = Vec::new();
        for row in sql.query(UNGUARDED, &[&oids, &self.uses_condition()]).await? {
            let list = if row.try_get("is_allowed")? { &mut allowed } else { &mut denied };
            list.push(row.try_get("name")?);
        }
        Ok([allowed, denied])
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
        let create = format!("CREATE SCHEMA {SCHEMA}");
        statements.push(if functions.has_citus {
            // The role may not create schemas on a worker that was added later. Citus creates this
            // one there itself, once a function needs it.
            format!(
                "SET LOCAL citus.enable_ddl_propagation = off; {create};
                 SET LOCAL citus.enable_ddl_propagation = on"
            )
        } else {
            create
        });
    }
    if lacks_outer {
        // The existing triggers follow their function.
        statements.push(format!("ALTER FUNCTION untorn.guard() SET SCHEMA {SCHEMA}"));
    }
    if functions.has_schema() {
        statements.push(define(SCHEMA, &functions.wanted_outer_body(writes)));
        let table = "(SELECT relname FROM pg_catalog.pg_class WHERE oid = $1)";
        let publish_reject = |body: &str| {
            format!(
                "CREATE OR REPLACE FUNCTION {SCHEMA}.reject(oid) RETURNS void LANGUAGE plpgsql AS {};
                 GRANT USAGE ON SCHEMA {SCHEMA} TO PUBLIC",
                literal(body)
            )
        };
        statements.push(match writes {
            Writes::Rejected => publish_reject(&raise_like_inner(table, "RETURN")),
            // The schema stays public, so a trigger from before Citus still calls the function.
            Writes::Accepted if functions.has_citus => publish_reject("BEGIN END"),
            Writes::Accepted => format!("REVOKE USAGE ON SCHEMA {SCHEMA} FROM PUBLIC"),
        });
    }
    statements.push(define("untorn", &writes.inner_body()));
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
        sql.adapt_to_citus().await?;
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

/// Creates the trigger on these tables, which the open transaction has created, so that no client
/// finds them without it. Where that needs untorn's own function, it is left to [`guard`].
pub(crate) async fn guard_new_tables(sql: &mut Sql, quoted: &[String]) -> Result<(), Failure> {
    if quoted.is_empty() {
        return Ok(());
    }
    let functions = Functions::read(sql).await?;
    if functions.uses_condition() {
        let oids = find_tables(sql, quoted).await?;
        let [tables, _] = functions.unguarded(sql, &oids).await?;
        let statements = Vec::from_iter(tables.iter().map(|table| functions.trigger_sql(table)));
        sql.text(&statements.join(";")).await?;
    }
    Ok(())
}

/// Returns the OIDs of those of these tables that exist.
pub(super) async fn find_tables(sql: &mut Sql, quoted: &[String]) -> Result<Vec<u32>, Failure> {
    let find = "SELECT to_regclass(name)::oid AS oid FROM unnest($1::text[]) AS name";
    let rows = sql.query(find, &[&quoted]).await?;
    Ok(rows.iter().filter_map(|row| row.get("oid")).collect())
}

/// Creates the trigger on each table that lacks it.
pub(super) async fn create_triggers(sql: &mut Sql, oids: &[u32]) -> Result<Unguarded, Failure> {
    let functions = Functions::read(sql).await?;
    let [tables, denied] = functions.unguarded(sql, oids).await?;
    let mut unguarded = Unguarded { denied, ..Unguarded::default() };
    if tables.is_empty() {
        return Ok(unguarded);
    }
    sql.adapt_to_citus().await?;

    for chunk in tables.chunks(GUARDS_PIPELINED) {
        // The next synchronous commit flushes them all, and a lost one is created again.
        let create = |table: &String| {
            format!("SET LOCAL synchronous_commit = off; {}", functions.trigger_sql(table))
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
