//! Taking a server over, and the one row that says how far it is.
//!
//! `untorn.progress` is the truth about the server. It is compared and set by the same UPDATE, in the same transaction as
//! the rows: so a transaction of the source is applied once or not at all, whoever crashes, and whoever was taken over
//! finds another epoch there and changes nothing (rule "fencing").

use super::release;
use super::release::PreparedOutcome;
use crate::coordinator::ReleaseId;
use crate::postgres::{Failure, Sql, literal};
use crate::problem::{Kind, Problem, Server};
use crate::record::{Epoch, LogPosition, ReplicaTabletId};
use crate::tablet::TabletError;
use crate::tablet::postgres::error::ReplicaError;
use std::time::{Duration, SystemTime};
use tokio_postgres::Row;

/// The function for readers who wait for their own writes, and its table.
const WAIT_FOR: &str = include_str!("wait_for.sql");

/// What untorn keeps at the server.
const SETUP: &str = "CREATE TABLE IF NOT EXISTS untorn.progress (
    one boolean PRIMARY KEY DEFAULT true CHECK (one),
    format integer NOT NULL,
    log_id text NOT NULL,
    tablet bigint NOT NULL,
    epoch bigint NOT NULL,
    started boolean NOT NULL,
    position bigint NOT NULL,
    backend integer,
    backend_start timestamptz,
    streams jsonb NOT NULL DEFAULT '{}'
);
CREATE TABLE IF NOT EXISTS untorn.writers (
    table_id bigint NOT NULL,
    stream bigint NOT NULL,
    PRIMARY KEY (table_id, stream)
);
CREATE TABLE IF NOT EXISTS untorn.sharded (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    rule text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.relations (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    relation oid NOT NULL,
    made text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.layouts (
    name text PRIMARY KEY,
    layout text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.key_overlaps (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    key text NOT NULL
);
CREATE UNLOGGED TABLE IF NOT EXISTS untorn.unlogged (
    table_id bigint PRIMARY KEY
);
CREATE TABLE IF NOT EXISTS untorn.skipped (
    position bigint NOT NULL,
    transaction text NOT NULL,
    cause text NOT NULL,
    at timestamptz NOT NULL DEFAULT now()
);";

/// The format of `untorn.progress`.
pub const FORMAT: i32 = 1;

/// How long a lock is waited for before the transaction is tried again, and whoever holds it is named.
pub(crate) const LOCK_TIMEOUT: &str = "5s";
/// What sessions beside an owner's call themselves: whoever takes the server over ends them.
pub(crate) const EARLY: &str = "untorn early";
/// How long an old owner's backend may take to end.
const BACKEND_ENDS: Duration = Duration::from_secs(10);

/// Whose session it is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The log that the server is bound to.
    pub log_id: String,
    /// The tablet's number in it.
    pub tablet: ReplicaTabletId,
    pub epoch: Epoch,
}

/// How far the server is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProgressRow {
    /// The first cut was released.
    pub started: bool,
    /// It has applied the log up to here, durably when this was read.
    pub position: LogPosition,
}

/// What an owner before may have left prepared, where there are several servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leftovers {
    /// The last release that was decided: it is committed. Everything else is rolled back.
    pub last: Option<ReleaseId>,
}

/// Takes the server over from whoever had it before, and says how far it is.
///
/// # Errors
/// What the server said, or why it is not this owner's; [`ReplicaError::ProgressMoved`] where another one was quicker.
pub(crate) async fn take_over(
    sql: &mut Sql,
    owner: &Owner,
    label: &Server,
    leftovers: Option<(Leftovers, &str)>,
) -> Result<ProgressRow, ReplicaError> {
    sql.text(&settings(LOCK_TIMEOUT, true)).await?;
    create_tables(sql).await?;
    let Some(row) = progress_row(sql, owner).await? else {
        let empty = format!("{label}: untorn.progress is empty although a row was just put there");
        return Err(TabletError::Refused(empty.into()).into());
    };
    check_owner(sql, owner, label, &row).await?;
    if let (Some(backend), Some(started)) = (row.get::<_, Option<i32>>(4), row.get(5))
        && !end_backend(sql, backend, started).await?
    {
        let stays = format!("{label}: the session of the owner before this one, process {backend}, does not end");
        return Err(TabletError::Indeterminate(stays.into()).into());
    }
    sql.query(END_EARLY, &[&EARLY]).await?;
    if let Some((leftovers, gids)) = leftovers {
        end_prepared(sql, leftovers, gids, owner.epoch).await?;
        if sql.text("SHOW max_prepared_transactions").await?.as_deref() == Some("0") {
            return Err(TabletError::Refused(no_prepared_transactions(label)).into());
        }
    }
    let taken = "UPDATE untorn.progress SET epoch = $1, backend = pg_catalog.pg_backend_pid(), backend_start =
             (SELECT backend_start FROM pg_catalog.pg_stat_activity WHERE pid = pg_catalog.pg_backend_pid())
         WHERE log_id = $2 AND epoch <= $1 RETURNING started, position";
    let taken = sql.query(taken, &[&number(owner.epoch.0), &owner.log_id]).await?;
    let row = taken.first().ok_or(ReplicaError::ProgressMoved)?;
    match create_wait_for(sql).await {
        // Replication does without it.
        Err(Failure { code, message, .. }) if !code.is_empty() => {
            tracing::warn!(
                server = %label,
                cause = message,
                "untorn.wait_for cannot be created; fix the cause, and restart untorn"
            );
        }
        created => created?,
    }
    Ok(ProgressRow { started: row.get(0), position: LogPosition(unsigned(row.get(1))) })
}

async fn create_tables(sql: &mut Sql) -> Result<(), Failure> {
    // Whoever may not create a schema may not say IF NOT EXISTS either.
    let no_schema = "SELECT pg_catalog.to_regnamespace('untorn') IS NULL";
    if sql.text(no_schema).await?.as_deref() == Some("t") {
        sql.text("CREATE SCHEMA untorn").await?;
    }
    let no_tables = "SELECT pg_catalog.to_regclass('untorn.progress') IS NULL
                         OR pg_catalog.to_regclass('untorn.writers') IS NULL
                         OR pg_catalog.to_regclass('untorn.sharded') IS NULL
                         OR pg_catalog.to_regclass('untorn.relations') IS NULL
                         OR pg_catalog.to_regclass('untorn.layouts') IS NULL
                         OR pg_catalog.to_regclass('untorn.key_overlaps') IS NULL
                         OR pg_catalog.to_regclass('untorn.unlogged') IS NULL
                         OR pg_catalog.to_regclass('untorn.skipped') IS NULL";
    if sql.text(no_tables).await?.as_deref() == Some("t") {
        sql.text(SETUP).await?;
    }
    Ok(())
}

/// The progress row as it is found, put there if there is none.
async fn progress_row(sql: &mut Sql, owner: &Owner) -> Result<Option<Row>, Failure> {
    let found = "SELECT log_id, tablet, epoch, format, backend, backend_start FROM untorn.progress";
    if let Some(row) = sql.query(found, &[]).await?.into_iter().next() {
        // A server that is read-only for now still takes what was decided before.
        return Ok(Some(row));
    }
    let (log_id, tablet, epoch) = (&owner.log_id, i64::from(owner.tablet.0), number(owner.epoch.0));
    sql.query(
        // Another owner may be as quick; where its row stands, ON CONFLICT would wait for whoever is changing it.
        "INSERT INTO untorn.progress (format, log_id, tablet, epoch, started, position)
         SELECT $1::int, $2::text, $3::bigint, $4::bigint, false, 0 WHERE NOT EXISTS (SELECT FROM untorn.progress) ON CONFLICT DO NOTHING",
        &[&FORMAT, log_id, &tablet, &epoch],
    )
    .await?;
    Ok(sql.query(found, &[]).await?.into_iter().next())
}

/// Refuses a server that belongs to another log or to a newer owner.
async fn check_owner(sql: &mut Sql, owner: &Owner, label: &Server, row: &Row) -> Result<(), ReplicaError> {
    let (log_id, tablet, epoch, format): (String, i64, i64, i32) = (row.get(0), row.get(1), row.get(2), row.get(3));
    if format > FORMAT {
        let newer =
            format!("{label}: untorn.progress has format {format}, this untorn reads {FORMAT}; run the newer one");
        return Err(TabletError::Refused(newer.into()).into());
    }
    if log_id != owner.log_id || tablet != i64::from(owner.tablet.0) {
        let left = sql.text(LEFT_PREPARED).await?.unwrap_or_default();
        let message = format!(
            "the database belongs to another untorn: it is bound to log {log_id} as r{tablet}, this one's log is {} and its \
             tablet {}",
            owner.log_id, owner.tablet
        );
        let other = (label.problem(Kind::ReplicaForeign, message))
            .with_remedy("start that one with its data folder; or stop it, and begin again with a new copy, which empties the replicated tables")
            .with_sql(format!("{left}{RESET}"));
        return Err(TabletError::Refused(other).into());
    }
    if unsigned(epoch) > owner.epoch.0 {
        return Err(TabletError::Fenced { held: Epoch(unsigned(epoch)) }.into());
    }
    Ok(())
}

/// What is the matter with a server that cannot prepare transactions.
pub(crate) fn no_prepared_transactions(server: &Server) -> Problem {
    (server.problem(Kind::Other, "the replica has several servers, and max_prepared_transactions is 0 at this one"))
        .with_remedy("change it, and restart the server")
        .with_sql("ALTER SYSTEM SET max_prepared_transactions = 10;")
}

/// Empties the replicated tables and unbinds the database from its log. The schema stays, with its owner and privileges.
/// `TRUNCATE` would be refused where another table has a foreign key to one of them.
pub(crate) const RESET: &str = "BEGIN;
SET LOCAL session_replication_role = replica;
DO $$ DECLARE t text; BEGIN FOR t IN SELECT CASE relkind WHEN 'r' THEN 'ONLY ' ELSE '' END || oid::regclass FROM pg_class \
WHERE oid IN (SELECT to_regclass(name) FROM untorn.relations) LOOP EXECUTE 'DELETE FROM ' || t; END LOOP; END $$;
DELETE FROM untorn.progress; DELETE FROM untorn.writers; DELETE FROM untorn.relations; DELETE FROM untorn.layouts;
DELETE FROM untorn.sharded; DELETE FROM untorn.unlogged; DELETE FROM untorn.skipped; DELETE FROM untorn.key_overlaps;
COMMIT;";

/// The SQL that ends what any untorn left prepared in this database. Until then that keeps its locks, and nobody can empty the
/// tables.
const LEFT_PREPARED: &str = "SELECT pg_catalog.string_agg(pg_catalog.format(E'ROLLBACK PREPARED %L;\n', gid), '')
     FROM pg_catalog.pg_prepared_xacts WHERE database = current_database() AND gid LIKE 'untorn %'";

/// Ends what owners before left prepared, as the log says. Such a transaction holds the progress row, so this comes before the
/// row is taken. Where a newer owner has prepared something, nothing is touched.
async fn end_prepared(sql: &mut Sql, leftovers: Leftovers, gids: &str, owner: Epoch) -> Result<(), ReplicaError> {
    let prepared = "SELECT gid FROM pg_catalog.pg_prepared_xacts WHERE database = current_database() ORDER BY prepared";
    let mut ends = Vec::new();
    for row in sql.query(prepared, &[]).await? {
        let gid: String = row.get(0);
        let Some(found) = release::release_of(gids, &gid) else { continue };
        ends.push(match release::outcome(found, leftovers.last, owner) {
            PreparedOutcome::Newer => return Err(TabletError::Fenced { held: found.epoch }.into()),
            PreparedOutcome::Committed => format!("COMMIT PREPARED {}", literal(&gid)),
            PreparedOutcome::RolledBack => format!("ROLLBACK PREPARED {}", literal(&gid)),
        });
    }
    for end in ends {
        sql.text(&end).await?;
    }
    Ok(())
}

/// Ends the sessions that were open beside the owner's before this one: what they wrote is written again.
const END_EARLY: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
     WHERE application_name = $1 AND datname = current_database() AND usename = current_user
       AND pid <> pg_catalog.pg_backend_pid()";

/// Ends a backend of an owner that is over, so that nothing of it is in work any more; whether it has ended.
async fn end_backend(sql: &mut Sql, backend: i32, started: SystemTime) -> Result<bool, Failure> {
    let still = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
                 WHERE pid = $1 AND backend_start = $2 AND pid <> pg_catalog.pg_backend_pid()";
    let deadline = tokio::time::Instant::now() + BACKEND_ENDS;
    while !sql.query(still, &[&backend, &started]).await?.is_empty() {
        if tokio::time::Instant::now() > deadline {
            return Ok(false);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(true)
}

/// What every session that writes sets. With `row_security` off, the server refuses a statement from which a policy would silently
/// hide rows. Plans are made once, perhaps while a table is small, and must look rows up by an index all the same. Without
/// sequential scans the planner has no choice, but its estimates would have every statement compiled: `jit` is off.
pub(crate) fn settings(lock_timeout: &str, durable: bool) -> String {
    let synchronous = if durable { "on" } else { "off" };
    format!(
        "SET session_replication_role = replica; SET row_security = off; SET lock_timeout = '{lock_timeout}'; \
         SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET jit = off; \
         SET synchronous_commit = {synchronous}"
    )
}

/// PostgreSQL has no unsigned numbers; ours stay far below its largest.
pub(crate) fn number(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or_default()
}

/// Creates `untorn.wait_for`, unless it is there as this version has it.
async fn create_wait_for(sql: &mut Sql) -> Result<(), Failure> {
    let is_current =
        "SELECT FROM pg_catalog.pg_proc WHERE proname = 'wait_for' AND pronamespace = 'untorn'::pg_catalog.regnamespace
         AND pg_catalog.strpos($1, prosrc) > 0 AND pg_catalog.to_regclass('untorn.positions') IS NOT NULL";
    if sql.query(is_current, &[&WAIT_FOR]).await?.is_empty() {
        sql.text(WAIT_FOR).await?;
    }
    Ok(())
}
