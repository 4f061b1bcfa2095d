//! The sessions that write the positions which `untorn.wait_for` reads. Applying rows never waits
//! for them.
//!
//! A client calls that function to wait until its own writes are visible on the replica. The single
//! row of `untorn.positions` says up to which WAL position each source server is visible.

use super::take_over::{Owner, to_bigint};
use async_trait::async_trait;
use futures::future::try_join_all;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_postgres::types::ToSql;
use untorn_api::tablet::positions::{PositionTable, PositionTableError};
use untorn_core::coordinator::SourcePositions;
use untorn_core::limits::CONNECT_TIMEOUT;
use untorn_core::pg_text::lsn::lsn;
use untorn_core::problem::Server;
use untorn_core::record::LogPosition;
use untorn_pg_client::{Failure, Sql, Target, literal};

/// Waiting readers hold this lock in shared mode. Its first key is "unto" in ASCII.
const IS_AWAITED: &str = "SELECT NOT pg_catalog.pg_try_advisory_xact_lock(1970173039, 1)";

/// One session per server, with the server's label.
pub(crate) struct PositionSessions {
    sessions: Vec<(Server, Sql)>,
    /// A query that returns a row if the server belongs to this owner (rule "fencing") and has not
    /// lost applied commits.
    ownership_query: String,
    visible: watch::Receiver<LogPosition>,
}

impl PositionSessions {
    /// Opens a session on each server. `applied` yields the owner and the position that it has
    /// applied, or `None` during a takeover.
    ///
    /// `applied` is awaited after the sessions are open. A crash that loses commits therefore
    /// either closes the sessions, or makes the ownership query fail.
    pub(crate) async fn open(
        targets: Vec<&Target>,
        applied: impl Future<Output = Option<(Owner, LogPosition)>>,
        visible: watch::Receiver<LogPosition>,
    ) -> Result<Self, PositionTableError> {
        let settings = [
            ("application_name", "untorn positions"),
            ("synchronous_commit", "off"),
            ("lock_timeout", "5s"),
        ];
        let mut sessions = Vec::new();
        for target in targets {
            let label = target.label();
            let sql =
                target.sql_with(&settings).await.map_err(|failure| failed(&label, failure))?;
            sessions.push((label, sql));
        }

        let (owner, applied) = applied.await.ok_or(PositionTableError::TakingOver)?;
        let log_id = literal(&owner.log_id);
        let epoch = to_bigint(owner.epoch.0);
        let applied = to_bigint(applied.0);
        let ownership_query = format!(
            "SELECT true FROM (TABLE untorn.progress ORDER BY position DESC LIMIT 1) AS latest
             WHERE log_id = {log_id} AND epoch = {epoch} AND position >= {applied}"
        );
        Ok(Self { sessions, ownership_query, visible })
    }

    /// Runs a query on every server, and returns for each whether the result is true.
    async fn query_all(
        &self,
        query: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<bool>, PositionTableError> {
        try_join_all(self.sessions.iter().map(|(label, sql)| async move {
            let result = timeout(CONNECT_TIMEOUT, sql.query_cached(query, parameters)).await;
            let result =
                result.unwrap_or_else(|_| Err(Failure::connection("the server does not respond")));
            let rows = result.map_err(|failure| failed(label, failure))?;
            Ok(rows.first().is_some_and(|row| matches!(row.try_get(0), Ok(true))))
        }))
        .await
    }
}

fn failed(server: &Server, failure: Failure) -> PositionTableError {
    PositionTableError::Failed { server: server.clone(), message: failure.message }
}

#[async_trait]
impl PositionTable for PositionSessions {
    fn visible_position(&self) -> LogPosition {
        *self.visible.borrow()
    }

    async fn has_waiters(&mut self) -> Result<bool, PositionTableError> {
        Ok(self.query_all(IS_AWAITED, &[]).await?.contains(&true))
    }

    async fn write(&mut self, positions: &SourcePositions) -> Result<(), PositionTableError> {
        let servers = positions.iter().map(|(name, at)| (name.clone(), lsn(*at)));
        let servers = serde_json::Value::from_iter(servers).to_string();

        // One statement checks the ownership, and updates the row or inserts it if it is missing.
        let write = format!(
            "WITH owned AS ({}),
                  updated AS (UPDATE untorn.positions SET servers = $1::text::jsonb
                              FROM owned RETURNING true),
                  inserted AS (INSERT INTO untorn.positions SELECT $1::text::jsonb FROM owned
                               WHERE NOT EXISTS (TABLE updated))
             TABLE owned",
            self.ownership_query
        );
        let is_refused = self.query_all(&write, &[&servers]).await?.contains(&false);
        if is_refused { Err(PositionTableError::NotOwned) } else { Ok(()) }
    }
}
