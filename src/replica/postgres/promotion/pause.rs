//! The record of a switchover's *pause*, during which neither side accepts writes.
//!
//! The command adds a row to `untorn.pause` at the replica's first server before it locks the
//! application out, and holds an advisory lock there. The transaction that opens the server deletes
//! the row. So a row without the lock means that the command has died while nobody can write.

use super::side::Side;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Sql, own_schema};

/// Held by the command that is responsible for the pause. The first key is "unto" in ASCII.
const ATTENDED: &str = "1970173039, 4";
/// Held by the command that a daemon has started.
const BY_DAEMON: &str = "1970173039, 5";

/// Ends the pause, if there is one. A database that has never been the replica lacks the table.
pub(super) async fn end(sql: &mut Sql) -> Result<(), Failure> {
    if own_schema::has_table(sql, "pause").await? {
        sql.text("DELETE FROM untorn.pause").await?;
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq)]
pub struct Pause {
    /// Whether the application may connect to the old primary again afterward.
    pub unlocks: bool,
    /// Whether a command is still working on it.
    pub is_attended: bool,
}

impl Pause {
    pub async fn read(sql: &Sql) -> Result<Option<Self>, Failure> {
        let query = format!(
            "SELECT unlocks, NOT pg_catalog.pg_try_advisory_xact_lock_shared({ATTENDED}) \
             AS is_attended FROM untorn.pause"
        );
        let Some(row) = sql.query_cached(&query, &[]).await?.pop() else { return Ok(None) };
        Ok(Some(Self {
            unlocks: row.try_get("unlocks")?,
            is_attended: row.try_get("is_attended")?,
        }))
    }
}

impl Side {
    pub async fn begin_pause(&mut self, unlocks: bool) -> Result<(), Problem> {
        let begin = format!(
            "SELECT pg_advisory_lock({ATTENDED}); DELETE FROM untorn.pause;
             INSERT INTO untorn.pause VALUES ({unlocks})"
        );
        self.text(&begin).await.map(drop)
    }

    pub async fn is_paused(&mut self) -> Result<bool, Problem> {
        Ok(self.text("TABLE untorn.pause").await?.is_some())
    }

    /// Records that the application can use the old primary again.
    pub async fn cancel_pause(&mut self) -> Result<(), Problem> {
        let ended = end(&mut self.sql).await;
        self.check(ended)
    }

    /// Waits while a daemon is finishing a switchover. With `is_daemon`, others then wait for this
    /// session.
    pub async fn await_daemon(&mut self, is_daemon: bool) -> Result<(), Problem> {
        let lock = if is_daemon { "pg_advisory_lock" } else { "pg_advisory_xact_lock" };
        self.text(&format!("SET LOCAL lock_timeout = '10min'; SELECT {lock}({BY_DAEMON})")).await?;
        Ok(())
    }
}
