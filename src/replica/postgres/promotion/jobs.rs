//! Keeps the sources' pg_cron jobs from running on the replica, which already receives their
//! effects.
//!
//! Their rows are stored in `untorn.cron_job`, and a promotion moves them to `cron.job`. Jobs that
//! were scheduled on the replica itself are not affected.

use crate::tables::names::quoted;
use untorn_pg_client::{Failure, Sql, own_schema};
use untorn_schema::roles::Obstacle;

/// The table's name in the transaction log.
pub(crate) const TABLE: &str = "cron.job";

/// The extension's quoted name.
pub(crate) const EXTENSION: &str = "\"pg_cron\"";

/// The jobs that would connect to their own server, and not find their role or database there.
const BROKEN: &str = include_str!("broken_jobs.sql");

const MOVE_OUT: &str =
    "WITH moved AS (DELETE FROM cron.job RETURNING *) INSERT INTO untorn.cron_job TABLE moved";

/// Makes pg_cron notice the moved jobs. The scheduler reloads its jobs when a statement trigger
/// fires, which untorn's sessions disable. If the table rejects writes, the statement fails and the
/// jobs stay loaded until the server restarts.
const RELOAD: &str = "
    DO $$ DECLARE former text := pg_catalog.current_setting('session_replication_role'); BEGIN
        SET LOCAL session_replication_role = origin;
        DELETE FROM cron.job WHERE false;
        PERFORM pg_catalog.set_config('session_replication_role', former, true);
    EXCEPTION WHEN read_only_sql_transaction OR insufficient_privilege THEN NULL;
    END $$";

/// Moves the suspended jobs to `cron.job`. A job that connected to its own server keeps doing so.
/// One whose ID is taken gets a new one, and one whose name is taken replaces the replica's.
const MOVE_BACK: &str = include_str!("resume_jobs.sql");

/// Whether the sources' jobs are stored in `untorn.cron_job`.
async fn is_suspended(sql: &Sql) -> Result<bool, Failure> {
    own_schema::has_table(sql, "cron_job").await
}

/// Returns the quoted name of the table that stores a source table's rows.
pub(crate) async fn stored_in(sql: &mut Sql, table: &str) -> Result<String, Failure> {
    let is_suspended = table == TABLE && is_suspended(sql).await?;
    Ok(quoted(if is_suspended { "untorn.cron_job" } else { table }))
}

/// Creates `untorn.cron_job` if the server has pg_cron. `has_rows` is whether `cron.job` contains
/// the sources' jobs.
pub(crate) async fn suspend(sql: &mut Sql, has_rows: bool) -> Result<(), Failure> {
    let has_extension = "SELECT true FROM pg_catalog.pg_extension WHERE extname = 'pg_cron'";
    if sql.text(has_extension).await?.is_some() && !is_suspended(sql).await? {
        let fill = if has_rows { format!("{MOVE_OUT}; {RELOAD}") } else { String::new() };
        sql.text(&format!(
            "CREATE TABLE untorn.cron_job (LIKE cron.job INCLUDING INDEXES); {fill}"
        ))
        .await?;
    }
    Ok(())
}

/// Lets the jobs run once the open transaction commits. A failure must not prevent a promotion, so
/// it is returned as a warning.
pub(super) async fn resume(sql: &mut Sql) -> Result<Option<String>, Failure> {
    if !is_suspended(sql).await? {
        return Ok(None);
    }
    let Err(failure) = sql.attempt(&format!("{MOVE_BACK}; {RELOAD}")).await? else {
        return Ok(None);
    };
    Ok(Some(format!(
        "the pg_cron jobs do not run ({}); move them from untorn.cron_job to cron.job",
        failure.message
    )))
}

/// Returns why suspended jobs would fail after a promotion.
pub(crate) async fn obstacles(sql: &mut Sql) -> Result<Vec<Obstacle>, Failure> {
    if !is_suspended(sql).await? {
        return Ok(Vec::new());
    }
    let remedy = "create that, or change the job with cron.alter_job after the promotion";
    let descriptions = sql.rows(BROKEN).await?.into_iter().flatten().flatten();
    Ok(descriptions.map(|description| Obstacle { description, remedy, sql: None }).collect())
}
