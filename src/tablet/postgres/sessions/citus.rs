//! A Citus coordinator as the server.
//!
//! It commits its own part, with `untorn.progress`, and then those of its workers, one by one. There is no snapshot over all of
//! them. So a commit holds a lock that readers may share, and nothing is written while a worker has not committed its part: a DELETE
//! would miss the rows that are only prepared there.

use crate::postgres::{Failure, Sql, citus_version};

/// Citus keeps a transaction's locks until its workers have answered the commit.
const COMMIT: &str = "SET CONSTRAINTS ALL IMMEDIATE; SELECT pg_catalog.pg_advisory_xact_lock(1970173039, 2); COMMIT";
const HOLD_COMMITS: &str = "SELECT pg_catalog.pg_advisory_lock_shared(1970173039, 2)";

/// Citus cannot plan a statement without its arrays. Over several connections to a worker it refuses to write both ends of a foreign
/// key. And a crash would take back the coordinator's commit alone, unless that is on disk before the workers'.
const SETTINGS: &str = "SET plan_cache_mode = force_custom_plan; SET citus.multi_shard_modify_mode = sequential;
     SET citus.propagate_set_commands = local; SET synchronous_commit = on";

const UNFINISHED: &str = "
    SELECT pg_catalog.format('the Citus worker %s:%s %s', nodename, nodeport, CASE WHEN success
               THEN 'has not ended ' || result || '; Citus does that within citus.recover_2pc_interval, or at once by SELECT \
                    recover_prepared_transactions();'
               ELSE 'does not answer: ' || result END)
    FROM pg_catalog.pg_dist_local_group, pg_catalog.run_command_on_workers(pg_catalog.format(
        'SELECT min(gid) FROM pg_prepared_xacts WHERE owner = current_user AND database = current_database() AND gid ^@ %L',
        'citus_' || groupid || '_'))
    WHERE NOT success OR result <> '' LIMIT 1";

/// What a session at a Citus coordinator keeps.
pub struct CitusSession {
    /// How many warnings the session had heard when no worker had a part left. Citus only warns of a worker that misses a commit.
    settled_at: Option<u64>,
}

impl CitusSession {
    /// `None` without Citus.
    pub async fn set_up(sql: &mut Sql) -> Result<Option<Self>, Failure> {
        if citus_version(sql).await?.is_none() {
            return Ok(None);
        }
        sql.text(SETTINGS).await?;
        Ok(Some(Self { settled_at: None }))
    }

    /// Readies a transaction that has just begun.
    pub async fn begun(&mut self, sql: &mut Sql, lock_timeout: &str) -> Result<(), Failure> {
        if self.settled_at != Some(sql.warnings()) {
            check_finished(sql).await?;
            self.settled_at = Some(sql.warnings());
        }
        // In a message of its own: Citus passes all of its text on to the workers.
        let for_workers = format!(
            "SET LOCAL session_replication_role = replica; SET LOCAL row_security = off; SET LOCAL lock_timeout = '{lock_timeout}'"
        );
        sql.text(&for_workers).await.map(drop)
    }

    /// Commits while nobody reads who shares the lock.
    pub async fn commit(sql: &mut Sql) -> Result<(), Failure> {
        sql.text(COMMIT).await.map(drop)
    }
}

/// Keeps all nodes at one cut, for as long as the session lives.
pub async fn hold_commits(sql: &mut Sql) -> Result<(), Failure> {
    sql.text(HOLD_COMMITS).await?;
    check_finished(sql).await
}

async fn check_finished(sql: &mut Sql) -> Result<(), Failure> {
    // PostgreSQL's code for what is in use: it passes.
    sql.text(UNFINISHED).await?.map_or(Ok(()), |message| Err(Failure::new("55006", message)))
}

/// Whether Citus manages a table, by its quoted name.
pub async fn is_distributed(sql: &mut Sql, table: &str) -> Result<bool, Failure> {
    let listed = "SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = pg_catalog.to_regclass($1)";
    Ok(!sql.query(listed, &[&table]).await?.is_empty())
}
