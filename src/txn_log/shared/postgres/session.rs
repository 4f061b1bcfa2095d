//! A session on the log's primary server.
//!
//! `Hosts` connects to the hosts in `log.url`, and accepts only the current primary. `LogSession`
//! runs the PostgreSQL engine's statements there, and classifies their errors as transient or
//! final.

use crate::Observed;
use crate::limits::{LOG_LOCK_MS, LOG_RACE_ATTEMPTS, LOG_REQUEST_MAX};
use crate::shared::connection::{AttemptError, Connector};
use crate::shared::format::not_a_log;
use crate::shared::store::{CHECK_ADDRESS, unavailable};
use async_trait::async_trait;
use std::collections::btree_map::{BTreeMap, Entry};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, Statement};
use untorn_pg_client::abandon::OnAbandon;
use untorn_pg_client::login::is_not_ready;
use untorn_pg_client::timeline::TIMELINE;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// Terminates stalled sessions. A statement keeps its locks until the last bytes of its request
/// arrive, which never happens if the owner is disconnected.
const TERMINATE_STALLED: &str = "
    SELECT pg_terminate_backend(pid) FROM pg_locks l JOIN pg_stat_activity a USING (pid)
    WHERE l.relation = ANY ('{head,entry,part,heartbeat}'::regclass[])
      AND l.mode <> 'AccessShareLock'
      AND a.datname = current_database() AND a.application_name = 'untorn'
      AND a.wait_event_type = 'Client'";

/// A row lock is written to the WAL, so this statement's commit waits for the standby as a write
/// does.
const AWAIT_STANDBY: &str = "SELECT FROM head FOR SHARE";

pub(super) const PRIVILEGES_REMEDY: &str =
    "make the user the owner of the schema: CREATE SCHEMA … AUTHORIZATION …";

pub(super) type Arguments<'a> = &'a [&'a (dyn ToSql + Sync)];

pub(super) struct Hosts {
    /// Each host's address for messages, and its connection parameters.
    pub(super) targets: Vec<(String, Target)>,
    pub(super) schema: String,
    pub(super) observed: Observed,
}

#[async_trait]
impl Connector for Hosts {
    type Session = LogSession;

    fn addresses(&self) -> Vec<String> {
        self.targets.iter().map(|(address, _)| address.clone()).collect()
    }

    async fn connect(&self, index: usize) -> Result<LogSession, AttemptError> {
        let path = quote(&self.schema);
        let lock = LOG_LOCK_MS.to_string();
        let statement = LOG_REQUEST_MAX.as_millis().to_string();
        let settings = [
            ("search_path", path.as_str()),
            ("synchronous_commit", "on"),
            ("client_min_messages", "warning"),
            ("lock_timeout", &lock),
            ("statement_timeout", &statement),
            // A plan created for a freshly trimmed table must also suit a full one.
            ("enable_seqscan", "off"),
            // The server would otherwise plan every append again, for its particular position.
            ("plan_cache_mode", "force_generic_plan"),
            // With `enable_seqscan` off, an unavoidable sequential scan gets a huge cost estimate,
            // which would make the planner start parallel workers.
            ("max_parallel_workers_per_gather", "0"),
        ];
        let (_, target) = &self.targets[index];
        let mut sql = target.sql_with(&settings).await.map_err(classify_connect)?;
        self.require_current_primary(&mut sql).await?;
        Ok(LogSession { sql, prepared: BTreeMap::new() })
    }
}

impl Hosts {
    /// Rejects a standby or a former primary, on which the log would appear to have gone backward.
    async fn require_current_primary(&self, sql: &mut Sql) -> Result<(), AttemptError> {
        if self.targets.len() == 1
            && sql.text("SELECT 1 WHERE pg_is_in_recovery()").await.map_err(classify)?.is_some()
        {
            let message =
                "the server is a standby; specify the primary, or all servers, in log.url";
            return Err(unavailable(message).into());
        }

        // Each promotion starts a higher timeline, which tells the current primary from a former
        // one.
        if self.targets.len() > 1 || self.observed.is_pinned() {
            let timeline = sql.text(TIMELINE).await.map_err(classify)?.unwrap_or_default();
            let timeline = u32::from_str_radix(&timeline, 16).map_err(unavailable)?;
            let usable = self.observed.usable_timeline(timeline);
            if timeline < usable {
                return Err(unavailable(format!(
                    "the server is a former primary, on timeline {timeline} instead of {usable}; \
                     make it a standby, or restart untorn if the cluster was replaced"
                ))
                .into());
            }

            // This happens only if the timeline is pinned; see `Observed::pin_timeline`.
            if timeline > usable {
                return Err(
                    unavailable("a standby has taken over, and may lack the last commits").into()
                );
            }
        }
        Ok(())
    }
}

pub(super) struct LogSession {
    sql: Sql,
    /// The statements prepared in this session, by their text.
    prepared: BTreeMap<&'static str, Statement>,
}

impl LogSession {
    /// Runs a statement. On a lock timeout, terminates other sessions of this log that are stalled
    /// with locks, and retries.
    pub(super) async fn query(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, AttemptError> {
        for _ in 1..LOG_RACE_ATTEMPTS {
            match self.query_once(text, parameters).await {
                Err(failure) if failure.code == SqlState::LOCK_NOT_AVAILABLE.code() => {
                    self.query_once(TERMINATE_STALLED, &[]).await.map_err(classify)?
                }
                result => return result.map_err(classify),
            };
        }

        // On the last attempt, a lock timeout is returned like any other error.
        self.query_once(text, parameters).await.map_err(classify)
    }

    /// Like [`Self::query`], for a write that must survive a failover. If the wait for a
    /// synchronous standby is cancelled, the server reports success with only a warning. Any
    /// warning is therefore treated as a failure.
    pub(super) async fn write(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, AttemptError> {
        let warnings = self.sql.warnings();
        let rows = self.query(text, parameters).await?;
        if self.sql.warnings() != warnings {
            let cause = "the server committed with a warning, so its synchronous standby may lack \
                         the write; see the server's log";
            return Err(AttemptError::Transient(cause.into()));
        }
        Ok(rows)
    }

    /// Waits until the synchronous standby has every earlier commit.
    ///
    /// An abandoned wait is canceled, or each attempt would leave a backend until the standby is
    /// back. A write is not, because other daemons would then read what the standby lacks. Its locks
    /// make later attempts fail instead.
    pub(super) async fn await_standby(&mut self) -> Result<(), AttemptError> {
        self.sql.set_on_abandon(OnAbandon::Cancel);
        let result = self.write(AWAIT_STANDBY, &[]).await;
        self.sql.set_on_abandon(OnAbandon::Close);
        result.map(drop)
    }

    pub(super) async fn run_script(&mut self, script: &str) -> Result<(), AttemptError> {
        self.sql.text(script).await.map(drop).map_err(classify)
    }

    async fn query_once(
        &mut self,
        text: &'static str,
        parameters: Arguments<'_>,
    ) -> Result<Vec<Row>, Failure> {
        let statement = match self.prepared.entry(text) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(new) => new.insert(self.sql.prepare(text).await?),
        };
        self.sql.query(statement, parameters).await
    }
}

/// Classifies a failure to connect, which is worth repeating only if the server is not ready yet.
fn classify_connect(failure: Failure) -> AttemptError {
    let may_become_ready = is_not_ready(&failure);
    match classify(failure) {
        AttemptError::Transient(cause) if !may_become_ready => unavailable(cause).into(),
        error => error,
    }
}

/// Decides whether a failed request is worth repeating, and adds the remedy to its message.
fn classify(Failure { code, message, .. }: Failure) -> AttemptError {
    let remedy = match SqlState::from_code(&code) {
        // An error without an SQLSTATE comes from the connection, not from the server.
        _ if code.is_empty() => {
            return AttemptError::Transient(format!("{message}; {CHECK_ADDRESS}"));
        }
        SqlState::ADMIN_SHUTDOWN | SqlState::CRASH_SHUTDOWN | SqlState::CANNOT_CONNECT_NOW => {
            return AttemptError::Transient(message);
        }
        SqlState::INVALID_AUTHORIZATION_SPECIFICATION | SqlState::INVALID_PASSWORD => {
            "check the user in log.url, log.password_file and the server's pg_hba.conf"
        }
        SqlState::INVALID_CATALOG_NAME => "create the database, or specify another in log.url",
        SqlState::INSUFFICIENT_PRIVILEGE => PRIVILEGES_REMEDY,
        SqlState::DISK_FULL => "free some space on the server",
        SqlState::READ_ONLY_SQL_TRANSACTION => "make the database writable",
        SqlState::LOCK_NOT_AVAILABLE => {
            "end the transaction that locks the log's tables (see pg_locks), or bring back the \
             synchronous standby that it waits for"
        }
        // The tables have the log's names, but other columns.
        SqlState::UNDEFINED_COLUMN => return not_a_log().into(),
        _ => return unavailable(message).into(),
    };
    unavailable(format!("{message}; {remedy}")).into()
}
