//! A session that finds, describes and cancels the transactions that another session waits for.
//!
//! The waiting session is the *worker*, and the transactions are its *blockers*. `LockWait` opens
//! an observer on each server when it retries work that has failed on a lock.

use super::Worker;
use crate::error::tablet_error;
use crate::limits::LOCK_OBSERVE_INTERVAL;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tracing::warn;
use untorn_api::tablet::TabletError;
use untorn_core::problem::{Details, Kind};
use untorn_pg_client::limits::AUTOVACUUM_LOCK_TIMEOUT;
use untorn_pg_client::{Failure, Sql, Target};

/// The number of blockers that a message names.
const NAMED_MAX: usize = 3;

const BLOCKERS: &str = include_str!("blockers.sql");
const DESCRIPTIONS: &str = include_str!("descriptions.sql");

/// A transaction that the worker has waited for.
#[derive(Clone)]
pub(super) struct Blocker {
    /// Its virtual transaction ID.
    transaction: String,
    /// `None` for a prepared transaction.
    pub(super) process: Option<i32>,
    /// The OID of the locked relation, or `None` for another kind of lock.
    relation: Option<u32>,
    /// Whether its locks on that object are only ACCESS SHARE or ROW SHARE.
    is_reader: bool,
}

/// Observes one attempt on one server.
pub(super) struct Observer<'a> {
    target: &'a Target,
    sql: Sql,
    /// The known blockers. `LockWait` keeps them from one attempt to the next.
    blockers: &'a mut Vec<Blocker>,
    cancel_after: Option<Duration>,
    /// Whether the functions of [`super::install_sql`] exist.
    has_functions: bool,
    /// Why a reader could not be canceled.
    refusal: Option<String>,
}

impl<'a> Observer<'a> {
    pub(super) async fn open(
        target: &'a Target,
        blockers: &'a mut Vec<Blocker>,
        cancel_after: Option<Duration>,
    ) -> Result<Self, Failure> {
        let mut sql = target
            .sql_with(&[("search_path", ""), ("lock_timeout", AUTOVACUUM_LOCK_TIMEOUT)])
            .await?;
        let query = "SELECT true
            WHERE has_function_privilege(to_regproc('untorn.cancel_blocker'), 'EXECUTE')
            AND has_function_privilege(to_regproc('untorn.activity'), 'EXECUTE')";
        let has_functions = sql.text(query).await?.is_some();
        // Run the query once in advance. Otherwise the attempt may be over before this new session
        // has loaded its caches.
        sql.query_cached(BLOCKERS, &[&0_i32]).await?;
        Ok(Self { target, sql, blockers, cancel_after, has_functions, refusal: None })
    }

    /// Whether all blockers are readers that can be canceled. A prepared transaction cannot be.
    pub(super) fn has_only_readers(&self) -> bool {
        self.blockers.iter().all(|blocker| blocker.is_reader && blocker.process.is_some())
    }

    /// Makes any autovacuum among the blockers stop, by requesting its lock.
    ///
    /// An autovacuum gives way only to a session that has waited for `deadlock_timeout`. The
    /// observer can wait that long, because the lock that it requests blocks neither reads nor
    /// writes.
    pub(super) async fn cancel_autovacuum(&mut self) {
        let sql = &mut self.sql;
        // An autovacuum worker is recognized by having no user.
        let query = "SELECT $2::oid::regclass::text AS table_name
                     FROM pg_stat_get_activity(coalesce($1, 0)) WHERE usesysid IS NULL";
        for Blocker { process, relation, .. } in
            self.blockers.iter().filter(|blocker| !blocker.is_reader)
        {
            // After any error, the vacuum is reported like another blocker.
            let rows = sql.query(query, &[process, relation]).await.unwrap_or_default();
            let table: Option<&str> = rows.first().and_then(|row| row.get("table_name"));
            if let Some(table) = table {
                // LOCK needs a transaction block, which a second statement creates implicitly.
                let lock = format!("LOCK ONLY {table} IN SHARE UPDATE EXCLUSIVE MODE; SELECT");
                let _ = sql.text(&lock).await;
            }
        }
    }

    /// Keeps recording the worker's blockers, and cancels readers if `cancels` is set. Returns only
    /// after an error.
    pub(super) async fn watch(&mut self, worker: Worker, cancels: bool) {
        let worker = match worker {
            Worker::Owner => None,
            Worker::Process(process) => Some(process),
        };
        let mut canceled = BTreeSet::new();
        self.blockers.clear();
        while let Ok(rows) = self.sql.query_cached(BLOCKERS, &[&worker]).await {
            // Keep the last blockers once the worker stops waiting, so that they can be reported.
            if !rows.is_empty() {
                let blocker = |row: &tokio_postgres::Row| Blocker {
                    transaction: row.get("virtualtransaction"),
                    process: row.get("pid"),
                    relation: row.get("relation"),
                    is_reader: row.get("is_reader"),
                };
                *self.blockers = rows.iter().map(blocker).collect();
                if cancels && self.has_only_readers() && self.refusal.is_none() {
                    let result = self.cancel_readers(&mut canceled).await;
                    self.refusal = result.err().map(|failure| failure.message);
                }
            }
            tokio::time::sleep(LOCK_OBSERVE_INTERVAL).await;
        }
    }

    /// Cancels the blockers' queries, and adds their transactions to `canceled`. A blocker that is
    /// already in that set was idle or has survived the cancellation, so its backend is terminated.
    async fn cancel_readers(&mut self, canceled: &mut BTreeSet<String>) -> Result<(), Failure> {
        let cancel = if self.has_functions {
            "SELECT untorn.cancel_blocker($1, $2)"
        } else {
            "SELECT CASE WHEN $2 THEN pg_terminate_backend($1) ELSE pg_cancel_backend($1) END"
        };
        for Blocker { transaction, process, .. } in self.blockers.iter() {
            let terminate = !canceled.insert(transaction.clone());
            self.sql.query_cached(cancel, &[process, &terminate]).await?;
            let server = self.target.name();
            warn!(
                parent: None,
                server,
                process,
                terminate,
                "canceled a reader that blocked replication"
            );
        }
        Ok(())
    }

    /// Like [`Self::require_released`], but waits for the blockers until the deadline.
    pub(super) async fn until_released(&mut self, deadline: Instant) -> Result<(), TabletError> {
        loop {
            match self.require_released().await {
                Err(_) if Instant::now() < deadline => {
                    tokio::time::sleep(4 * LOCK_OBSERVE_INTERVAL).await
                }
                result => return result,
            }
        }
    }

    /// Forgets the blockers that have released their locks, and fails with a description of any
    /// others.
    pub(super) async fn require_released(&mut self) -> Result<(), TabletError> {
        let server = self.target.label();
        let transactions: Vec<_> =
            self.blockers.iter().map(|blocker| &blocker.transaction).collect();
        let relations: Vec<_> = self.blockers.iter().map(|blocker| blocker.relation).collect();
        let activity = if self.has_functions { "untorn.activity" } else { "pg_stat_get_activity" };
        let query = DESCRIPTIONS.replace(":activity", activity);
        let rows = self.sql.query(&query, &[&transactions, &relations]).await;
        let rows = rows.map_err(|failure| tablet_error(&failure, &server, self.target.user()))?;
        let remaining: BTreeSet<&str> =
            rows.iter().map(|row| row.get("virtualtransaction")).collect();
        self.blockers.retain(|blocker| remaining.contains(blocker.transaction.as_str()));
        let Some(oldest) = rows.first() else { return Ok(()) };

        let text = |row: &tokio_postgres::Row, column: &str| {
            row.try_get::<_, String>(column).unwrap_or_default()
        };
        let mut names: Vec<String> =
            rows.iter().take(NAMED_MAX).map(|row| text(row, "description")).collect();
        if rows.len() > NAMED_MAX {
            names.push(format!("{} more", rows.len() - NAMED_MAX));
        }

        let message = format!(
            "untorn needs a lock on {}, which is held by {}",
            text(oldest, "locked_object"),
            names.join(", and ")
        );
        let alternative = match (&self.refusal, self.cancel_after) {
            _ if !self.has_only_readers() => String::new(),
            (Some(cause), _) => {
                format!("; untorn may not cancel it ({cause}), so run `untorn init` again")
            }
            (None, Some(delay)) => format!("; untorn cancels readers after {delay:?}"),
            (None, None) => "; replica.cancel_readers_after limits such waits".to_owned(),
        };

        // The statement goes into the remedy's text, because scripts may run a problem's SQL
        // without asking.
        let remedy = format!(
            "wait for its transaction, or end it with {}{alternative}",
            text(oldest, "end_statement")
        );
        let problem = server.problem(Kind::ReplicaUnavailable, message).with_remedy(remedy);
        Err(TabletError::Indeterminate(
            Details { is_lock_conflict: true, ..problem.into_details() }.into(),
        ))
    }
}
