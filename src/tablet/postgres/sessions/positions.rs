//! The sessions that write the positions which `untorn.wait_for` reads. No row waits for them.

use super::take_over::{Owner, number};
use crate::coordinator::SourcePositions;
use crate::limits::CONNECT_TIMEOUT;
use crate::postgres::{Failure, Sql, Target, literal};
use crate::record::LogPosition;
use crate::tablet::positions::PositionTable;
use async_trait::async_trait;
use futures::future::try_join_all;
use tokio::sync::watch;

/// Those who wait hold this lock, shared. Its first number is "unto" in ASCII.
const IS_AWAITED: &str = "SELECT NOT pg_catalog.pg_try_advisory_xact_lock(1970173039, 1)";

/// A session at each server, with its label.
pub(crate) struct PositionSessions {
    sessions: Vec<(crate::problem::Server, Sql)>,
    /// A query with a row if the server is this owner's (rule "fencing"), and has not lost what it had applied.
    is_owned: String,
    shown: watch::Receiver<LogPosition>,
}

impl PositionSessions {
    /// `applied` is asked once the sessions stand. So a crash that takes commits back either ends them, or is seen by it.
    pub(crate) async fn open(
        targets: Vec<&Target>,
        applied: impl Future<Output = Option<(Owner, LogPosition)>>,
        shown: watch::Receiver<LogPosition>,
    ) -> Result<Self, String> {
        let settings =
            [("application_name", "untorn positions"), ("synchronous_commit", "off"), ("lock_timeout", "5s")];
        let mut sessions = Vec::new();
        for target in targets {
            let sql = target.sql_with(&settings).await;
            sessions.push((target.label(), sql.map_err(|failure| format!("{}: {}", target.label(), failure.message))?));
        }
        let (owner, applied) = applied.await.ok_or("the replica is being taken over")?;
        let (log_id, epoch, applied) = (literal(&owner.log_id), number(owner.epoch.0), number(applied.0));
        let is_owned = format!(
            "SELECT true FROM untorn.progress WHERE log_id = {log_id} AND epoch = {epoch} AND position >= {applied}"
        );
        Ok(Self { sessions, is_owned, shown })
    }

    /// Whether each server answers true.
    async fn ask(&mut self, question: &str) -> Result<Vec<bool>, String> {
        try_join_all(self.sessions.iter_mut().map(|(label, sql)| async move {
            let answer = tokio::time::timeout(CONNECT_TIMEOUT, sql.text(question)).await;
            let answer = answer.unwrap_or_else(|_| Err(Failure::lost("the server does not answer")));
            Ok(answer.map_err(|failure| format!("{label}: {}", failure.message))?.as_deref() == Some("t"))
        }))
        .await
    }
}

#[async_trait]
impl PositionTable for PositionSessions {
    fn shown(&self) -> LogPosition {
        *self.shown.borrow()
    }

    async fn is_awaited(&mut self) -> Result<bool, String> {
        Ok(self.ask(IS_AWAITED).await?.contains(&true))
    }

    async fn write(&mut self, positions: &SourcePositions) -> Result<(), String> {
        let servers =
            positions.iter().map(|(name, at)| (name.clone(), format!("{:X}/{:X}", at >> 32, at & 0xFFFF_FFFF)));
        let servers = literal(&serde_json::Value::from_iter(servers).to_string());
        let write = format!(
            "WITH owned AS ({}),
                  updated AS (UPDATE untorn.positions SET servers = {servers} FROM owned RETURNING true),
                  inserted AS (INSERT INTO untorn.positions SELECT {servers} FROM owned WHERE NOT EXISTS (TABLE updated))
             TABLE owned",
            self.is_owned
        );
        let is_refused = self.ask(&write).await?.contains(&false);
        if is_refused { Err("the replica has another owner, or has lost commits".into()) } else { Ok(()) }
    }
}
