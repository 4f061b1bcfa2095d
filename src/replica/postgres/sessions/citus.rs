//! Support for a Citus coordinator as the replica server.
//!
//! Citus commits the coordinator's part, including `untorn.progress`, and then the workers' parts
//! one by one. There is no snapshot across all nodes. Each commit therefore locks readers out
//! (`citus_locks`). Nothing is written while a worker has not committed its part, because a DELETE
//! would miss the rows that are only prepared there.

use super::citus_locks::{ADVISORY_LOCK, TableLocks};
use tokio_postgres::error::SqlState;
use untorn_pg_client::{Failure, Sql, Target};

const BLOCK_COMMITS: &str = "SELECT pg_catalog.pg_advisory_lock_shared(1970173039, 2)";

/// Citus needs a statement's array values to plan it. And unless the coordinator's commit is
/// flushed before the workers commit, a crash could undo it alone. Without local execution, a
/// join with untorn's tables would run in another session, and miss this one's writes.
const SETTINGS: &str = "SET plan_cache_mode = force_custom_plan; SET synchronous_commit = on;
    SET citus.enable_local_execution = on";

/// Returns a message if a worker still has a prepared part of a transaction, or does not answer.
const UNFINISHED: &str = "
    SELECT pg_catalog.format('the Citus worker %s:%s %s', nodename, nodeport, CASE WHEN success
        THEN 'has not ended ' || result || '; Citus does that within citus.recover_2pc_interval, \
              or at once by SELECT recover_prepared_transactions();'
        ELSE 'does not answer: ' || result END)
    FROM pg_catalog.pg_dist_local_group, pg_catalog.run_command_on_workers(pg_catalog.format(
        'SELECT min(gid) FROM pg_prepared_xacts \
         WHERE owner = current_user AND database = current_database() AND gid ^@ %L',
        'citus_' || groupid || '_'))
    WHERE NOT success OR result <> '' LIMIT 1";

/// The state of a session on a Citus coordinator.
pub struct CitusSession {
    /// Citus only warns if a worker misses a commit, so the workers are checked again after each
    /// warning. This is the session's warning count at the last successful check.
    verified_warnings: Option<u64>,
    /// `None` if only the advisory lock is taken.
    table_locks: Option<Box<TableLocks>>,
}

impl CitusSession {
    /// Configures the session for Citus. Returns `None` if Citus is not installed.
    pub async fn set_up(
        sql: &mut Sql,
        target: &Target,
        locks_tables: bool,
    ) -> Result<Option<Self>, Failure> {
        sql.adapt_to_citus().await?;
        if !sql.has_citus() {
            return Ok(None);
        }
        sql.text(SETTINGS).await?;
        let table_locks = locks_tables.then(|| Box::new(TableLocks::new(target)));
        Ok(Some(Self { verified_warnings: None, table_locks }))
    }

    /// Sets up a transaction that has just started.
    pub async fn on_begin(&mut self, sql: &mut Sql, lock_timeout: &str) -> Result<(), Failure> {
        if self.verified_warnings != Some(sql.warnings()) {
            check_finished(sql).await?;
            self.verified_warnings = Some(sql.warnings());
        }
        // Send this as a separate message, because Citus forwards the whole message text to the
        // workers.
        let for_workers = format!(
            "SET LOCAL citus.propagate_set_commands = local;
             SET LOCAL session_replication_role = replica;
             SET LOCAL row_security = off; SET LOCAL lock_timeout = '{lock_timeout}';
             SET LOCAL citus.propagate_set_commands = none"
        );
        sql.text(&for_workers).await.map(drop)
    }

    /// Commits while no reader can see a part of it. New queries may be held back for
    /// `brief_ms`.
    pub async fn commit(&mut self, sql: &mut Sql, brief_ms: u64) -> Result<(), Failure> {
        sql.text("SET CONSTRAINTS ALL IMMEDIATE").await?;
        if let Some(table_locks) = &mut self.table_locks {
            Box::pin(table_locks.take(sql, brief_ms)).await?;
        }
        sql.text(&format!("{ADVISORY_LOCK}; COMMIT")).await.map(drop)
    }
}

/// Keeps the shards' triggers from firing in the open transaction, in a session that has no
/// [`CitusSession`]. Does nothing without Citus.
pub async fn act_as_replica_on_workers(sql: &mut Sql) -> Result<(), Failure> {
    if sql.has_citus() {
        let for_workers = "SET LOCAL citus.propagate_set_commands = local;
            SET LOCAL session_replication_role = replica;
            SET LOCAL citus.propagate_set_commands = none";
        sql.text(for_workers).await?;
    }
    Ok(())
}

/// Blocks commits, which keeps all nodes at the same cut, until the session closes.
pub async fn block_commits(sql: &mut Sql) -> Result<(), Failure> {
    sql.text(BLOCK_COMMITS).await?;
    check_finished(sql).await
}

/// Like [`block_commits`], until the open transaction ends.
pub async fn block_commits_in_transaction(sql: &mut Sql) -> Result<(), Failure> {
    sql.text("SELECT pg_catalog.pg_advisory_xact_lock_shared(1970173039, 2)").await?;
    check_finished(sql).await
}

/// Fails unless all workers have ended their parts of earlier transactions.
async fn check_finished(sql: &mut Sql) -> Result<(), Failure> {
    match sql.text(UNFINISHED).await? {
        // This SQLSTATE is treated as transient.
        Some(message) => Err(Failure::new(SqlState::OBJECT_IN_USE.code(), message)),
        None => Ok(()),
    }
}

/// Whether Citus manages the table with this quoted name.
pub async fn is_distributed(sql: &mut Sql, table: &str) -> Result<bool, Failure> {
    let query =
        "SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = pg_catalog.to_regclass($1)";
    Ok(!sql.query(query, &[&table]).await?.is_empty())
}
