//! Keeps the sources' pg_cron jobs from running on the replica, which already receives their effects.
//!
//! Their rows are stored in `untorn.cron_job`, and a promotion moves them to `cron.job`. Jobs that were
//! scheduled on the replica itself are not affected.

use crate::tables::names::quoted;
use untorn_pg_client::{Failure, Sql};

/// The table's name in the transaction log.
pub(crate) const TABLE: &str = "cron.job";

const IS_SUSPENDED: &str =
    "SELECT true FROM pg_catalog.pg_tables WHERE (schemaname, tablename) = ('untorn', 'cron_job')";

/// The scheduler reloads its jobs when a statement trigger fires, which untorn's sessions disable. With
/// `replica.reject_writes`, the statement fails and the jobs stay loaded until the server restarts.
const MOVE_OUT: &str = "
    WITH moved AS (DELETE FROM cron.job RETURNING *) INSERT INTO untorn.cron_job TABLE moved;
    DO $$ BEGIN
        SET LOCAL session_replication_role = origin;
        DELETE FROM cron.job WHERE false;
        SET LOCAL session_replication_role = replica;
    EXCEPTION WHEN read_only_sql_transaction OR insufficient_privilege THEN NULL;
    END $$";

/// A job that connected to its own server keeps doing so. One whose ID is taken gets a new
/// one, and one whose name is taken replaces the replica's.
const MOVE_BACK: &str = "
    DELETE FROM cron.job WHERE (jobname, username) IN (SELECT jobname, username FROM untorn.cron_job);
    SELECT pg_catalog.setval('cron.jobid_seq', greatest(pg_catalog.max(jobid), pg_catalog.pg_sequence_last_value('cron.jobid_seq')))
    FROM (SELECT jobid FROM cron.job UNION SELECT jobid FROM untorn.cron_job) AS jobs;
    INSERT INTO cron.job (jobid, schedule, command, nodename, nodeport, database, username, active, jobname)
    SELECT CASE WHEN jobid IN (SELECT jobid FROM cron.job) THEN pg_catalog.nextval('cron.jobid_seq') ELSE jobid END,
        schedule, command, nodename,
        CASE WHEN nodename ~ '^(localhost|127[.]0[.]0[.]1|::1|/.*|)$' THEN pg_catalog.current_setting('port')::int ELSE nodeport END,
        database, username, active, jobname
    FROM untorn.cron_job;
    DROP TABLE untorn.cron_job";

/// Returns the quoted name of the table that stores a source table's rows.
pub(crate) async fn stored_in(sql: &mut Sql, table: &str) -> Result<String, Failure> {
    let is_suspended = table == TABLE && sql.text(IS_SUSPENDED).await?.is_some();
    Ok(quoted(if is_suspended { "untorn.cron_job" } else { table }))
}

/// Creates `untorn.cron_job` if the server has pg_cron. `has_rows` is whether `cron.job` contains the
/// sources' jobs.
pub(crate) async fn suspend(sql: &mut Sql, has_rows: bool) -> Result<(), Failure> {
    let is_needed = format!(
        "SELECT true FROM pg_catalog.pg_extension WHERE extname = 'pg_cron' AND NOT EXISTS ({IS_SUSPENDED})"
    );
    if sql.text(&is_needed).await?.is_some() {
        let fill = if has_rows { MOVE_OUT } else { "" };
        sql.text(&format!(
            "CREATE TABLE untorn.cron_job (LIKE cron.job INCLUDING INDEXES); {fill}"
        ))
        .await?;
    }
    Ok(())
}

/// Suspends the jobs that an earlier version has written to `cron.job`.
pub(crate) async fn suspend_replicated(sql: &mut Sql) -> Result<(), Failure> {
    if sql
        .query("SELECT FROM untorn.relations WHERE name = $1", &[&quoted(TABLE)])
        .await?
        .is_empty()
    {
        return Ok(());
    }
    suspend(sql, true).await
}

/// Lets the jobs run once the open transaction commits. A failure must not prevent a promotion, so it is
/// returned as a warning.
pub(super) async fn resume(sql: &mut Sql) -> Result<Option<String>, Failure> {
    if sql.text(IS_SUSPENDED).await?.is_none() {
        return Ok(None);
    }
    let Err(failure) = sql.attempt(MOVE_BACK).await? else { return Ok(None) };
    Ok(Some(format!(
        "the pg_cron jobs do not run ({}); move them from untorn.cron_job to cron.job",
        failure.message
    )))
}
